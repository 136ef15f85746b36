//! The Service annotations that Bellwether reads and writes, and their fixed values. The keys use PureLB's prefix, so
//! Services that were written for PureLB work unchanged.

use smol_str::SmolStr;

use crate::event::sanitize_line;
use crate::selector;

/// Program that assigned the addresses: [`BRAND`] for the allocator. Written by the allocator.
pub const ALLOCATED_BY: &str = "purelb.io/allocated-by";
/// ServiceGroups that the addresses came from, separated by `, `. Written by the allocator.
pub const ALLOCATED_FROM: &str = "purelb.io/allocated-from";
/// `local` or `remote`, for `purelb.io/v2` groups only. Written by the allocator.
pub const POOL_TYPE: &str = "purelb.io/pool-type";
/// Who announces the IPv4 addresses: `NODE,INTERFACE`, or space-separated `NODE,INTERFACE,IP` entries. Written by the
/// allocator.
pub const ANNOUNCING_IPV4: &str = "purelb.io/announcing-IPv4";
/// Who announces the IPv6 addresses: `NODE,INTERFACE`, or space-separated `NODE,INTERFACE,IP` entries. Written by the
/// allocator.
pub const ANNOUNCING_IPV6: &str = "purelb.io/announcing-IPv6";
/// Comma-separated ServiceGroups to allocate from. The Service gets one address from each. An edit moves it.
pub const SERVICE_GROUP: &str = "purelb.io/service-group";
/// Comma-separated static IPs to assign to the Service.
pub const ADDRESSES: &str = "purelb.io/addresses";
/// Sharing key: Services with the same key can share one address on different ports.
pub const ALLOW_SHARED_IP: &str = "purelb.io/allow-shared-ip";
/// Comma-separated namespaces, or `*` for all, whose Services may share the address. Those Services must also list this
/// Service's namespace.
pub const ALLOW_SHARED_IP_NAMESPACES: &str = "purelb.io/allow-shared-ip-namespaces";
/// Accepted but ignored: `externalTrafficPolicy: Local` works on local (layer 2) VIPs without it.
pub const ALLOW_LOCAL: &str = "purelb.io/allow-local";
/// `true` requests one address from each of the group's ranges. Any other value requests a single address. Overrides
/// the group's `multiPool`.
pub const MULTI_POOL: &str = "purelb.io/multi-pool";
/// `true` makes the allocator re-evaluate the Service's addresses, for example after a range has changed. The
/// allocator removes the annotation when it is done, so set it once, with kubectl.
pub const RE_EVALUATE: &str = "purelb.io/re-evaluate";
/// `true` if the ServiceGroup has `skipIPv6DAD`. For information only. Written by the allocator.
pub const SKIP_IPV6_DAD: &str = "purelb.io/skip-ipv6-dad";

/// Preferred nodes for local (layer 2) VIPs: `service-endpoints` for nodes with a ready endpoint, or `LABEL=VALUE` for
/// nodes with that label. If you list several labels, separated by commas, a node must have all of them. Ignored for
/// shared addresses.
pub const NODE_AFFINITY: &str = "purelb.io/node-affinity";
/// `false` announces the addresses only while the Service has an endpoint.
pub const ANNOUNCE_WITHOUT_ENDPOINTS: &str = "purelb.io/announce-without-endpoints";
/// Addresses in use by a host outside the cluster, as `<ip>,<mac>,<node>`, separated by spaces and sorted by address.
/// They are not announced. Written by the allocator.
pub const ADDRESS_CONFLICT: &str = "purelb.io/address-conflict";
/// The Service's current or most recent addresses, separated by commas. A Service that is restored from a backup gets
/// them again if they are free. Written by the allocator.
pub const LAST_ADDRESSES: &str = "purelb.io/last-addresses";

/// The value that the allocator writes to the [`ALLOCATED_BY`] annotation. Setting the environment variable
/// `DEFAULT_ANNOUNCER` to this value makes the allocator also serve Services that have no load-balancer class.
pub const BRAND: &str = "PureLB";
/// The load-balancer classes that are served by default. There are two because PureLB renamed its class between v1 and
/// v2.
pub const LOAD_BALANCER_CLASSES: [&str; 2] = ["purelb.io/purelb", "purelb.io/purelbv2"];

/// Returns the key of the annotation that names the announcing node for the IP family of `ip`.
///
/// If the Service has a single address from a v1 group, the annotation's value is `<node>,<interface>`. With a v2 group
/// or several addresses, the value is a list of `<node>,<interface>,<ip>` entries, separated by spaces and sorted by
/// address.
pub const fn announcing_key(ip: std::net::IpAddr) -> &'static str {
    match ip {
        std::net::IpAddr::V4(_) => ANNOUNCING_IPV4,
        std::net::IpAddr::V6(_) => ANNOUNCING_IPV6,
    }
}

/// The annotations that users set on their Services.
pub const USER_KEYS: [&str; 9] = [
    SERVICE_GROUP,
    ADDRESSES,
    ALLOW_SHARED_IP,
    ALLOW_SHARED_IP_NAMESPACES,
    ALLOW_LOCAL,
    MULTI_POOL,
    RE_EVALUATE,
    NODE_AFFINITY,
    ANNOUNCE_WITHOUT_ENDPOINTS,
];
/// The annotations that the allocator writes on a Service, and removes when the Service has no address.
/// [`LAST_ADDRESSES`] isn't listed, because that annotation stays after the addresses are released.
///
/// Anyone who can edit a Service can forge these annotations. If a Service's status has no [record](crate::record) of
/// an allocation, the annotations are only a hint that the Service may have been served before.
pub const MANAGED_KEYS: [&str; 7] = [
    ALLOCATED_BY,
    ALLOCATED_FROM,
    POOL_TYPE,
    SKIP_IPV6_DAD,
    ANNOUNCING_IPV4,
    ANNOUNCING_IPV6,
    ADDRESS_CONFLICT,
];
/// The prefix of Bellwether's own annotation keys.
pub const KEY_PREFIX: &str = "purelb.io/";
/// Other load balancers' annotations, as (key, load balancer's name, equivalent Bellwether key or setting).
pub const FOREIGN_KEYS: [(&str, &str, &str); 17] = [
    ("metallb.io/address-pool", "MetalLB", SERVICE_GROUP),
    ("metallb.io/loadBalancerIPs", "MetalLB", ADDRESSES),
    ("metallb.io/allow-shared-ip", "MetalLB", ALLOW_SHARED_IP),
    ("metallb.universe.tf/address-pool", "MetalLB", SERVICE_GROUP),
    ("metallb.universe.tf/loadBalancerIPs", "MetalLB", ADDRESSES),
    ("metallb.universe.tf/allow-shared-ip", "MetalLB", ALLOW_SHARED_IP),
    ("kube-vip.io/loadbalancerIPs", "kube-vip", ADDRESSES),
    (
        "kube-vip.io/serviceInterface",
        "kube-vip",
        "localInterface of an LBNodeAgent",
    ),
    ("lbipam.cilium.io/ips", "Cilium", ADDRESSES),
    ("lbipam.cilium.io/sharing-key", "Cilium", ALLOW_SHARED_IP),
    (
        "lbipam.cilium.io/sharing-cross-namespace",
        "Cilium",
        ALLOW_SHARED_IP_NAMESPACES,
    ),
    ("io.cilium/lb-ipam-ips", "Cilium", ADDRESSES),
    ("io.cilium/lb-ipam-sharing-key", "Cilium", ALLOW_SHARED_IP),
    (
        "io.cilium/lb-ipam-sharing-cross-namespace",
        "Cilium",
        ALLOW_SHARED_IP_NAMESPACES,
    ),
    ("projectcalico.org/loadBalancerIPs", "Calico", ADDRESSES),
    ("projectcalico.org/ipv4pools", "Calico", SERVICE_GROUP),
    ("projectcalico.org/ipv6pools", "Calico", SERVICE_GROUP),
];

/// The annotations that other load balancers write on the Services that they manage, as (key, load balancer's name).
pub const FOREIGN_MARKS: [(&str, &str); 3] = [
    ("metallb.io/ip-allocated-from-pool", "MetalLB"),
    ("metallb.universe.tf/ip-allocated-from-pool", "MetalLB"),
    ("kube-vip.io/vipHost", "kube-vip"),
];

/// If `key` is one of the [`FOREIGN_MARKS`], returns `key` as a static string.
pub fn foreign_mark(key: &str) -> Option<&'static str> {
    FOREIGN_MARKS.iter().map(|(mark, _)| *mark).find(|mark| *mark == key)
}

/// The load balancers whose annotations the allocator accepts as aliases for Bellwether's own. [`FOREIGN_KEYS`] lists
/// their keys.
const COMPATIBLE_OWNERS: [&str; 2] = ["MetalLB", "Cilium"];

/// If `key` is another load balancer's annotation that the allocator accepts as an alias, returns `key` as a static
/// string.
pub fn compatible_key(key: &str) -> Option<&'static str> {
    let (key, owner, _) = FOREIGN_KEYS.iter().find(|(foreign, ..)| *foreign == key)?;
    COMPATIBLE_OWNERS.contains(owner).then_some(key)
}

/// Returns other load balancers' annotation keys that are [accepted as aliases](compatible_key) for the Bellwether key
/// `equivalent`. The key with the highest precedence comes first.
pub fn compatible_keys(equivalent: &'static str) -> impl Iterator<Item = &'static str> {
    FOREIGN_KEYS
        .iter()
        .filter(move |(_, owner, ours)| *ours == equivalent && COMPATIBLE_OWNERS.contains(owner))
        .map(|(key, ..)| *key)
}

/// Maximum length in bytes of an annotation value that a user sets. Longer values are truncated when they are read.
pub const MAX_USER_VALUE_BYTES: usize = 1024;
/// Maximum length in bytes of an annotation value that the allocator writes. This is more than
/// [`MAX_USER_VALUE_BYTES`], because the value may list addresses from many pools.
pub const MAX_MANAGED_VALUE_BYTES: usize = 8 * 1024;

/// Returns `key` as a static string if it is one of Bellwether's own annotation keys.
pub fn known_key(key: &str) -> Option<&'static str> {
    USER_KEYS
        .into_iter()
        .chain(MANAGED_KEYS)
        .chain([LAST_ADDRESSES])
        .find(|known| *known == key)
}

/// Parses a [`NODE_AFFINITY`] value as comma-separated `LABEL=VALUE` pairs. Returns an empty list if any entry isn't a
/// valid pair, for example `service-endpoints`.
pub fn node_labels(value: &str) -> Vec<(SmolStr, SmolStr)> {
    let parts = value.split(',').map(str::trim).filter(|part| !part.is_empty());
    let labels = parts.map(|part| {
        let (name, value) = part.split_once('=')?;
        let name = name.trim();
        let value = value.trim();
        (selector::is_label_name(name) && selector::is_label_value(value)).then(|| (name.into(), value.into()))
    });
    labels.collect::<Option<_>>().unwrap_or_default()
}

/// A guess at what the user meant by an annotation key that Bellwether doesn't recognise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoredAnnotation {
    /// The key is, or resembles, another load balancer's key.
    Foreign {
        /// Name of the load balancer.
        whose: &'static str,
        /// The equivalent Bellwether key or setting.
        ours: &'static str,
    },
    /// The key looks like a misspelt Bellwether key.
    Misspelt {
        /// The key that the user probably meant, or `None` if no key is similar enough.
        meant: Option<&'static str>,
    },
}

/// A known key is suggested for an unknown `purelb.io/` key only if their Jaro-Winkler similarity is at least this
/// high. Identical names score 1.
const MIN_SIMILARITY: f64 = 0.8;
/// Annotation keys longer than this aren't checked for typos, because edit distances are expensive to compute for long
/// strings.
const MAX_COMPARED_KEY_BYTES: usize = 96;

/// Guesses what the user intended with an annotation key. Returns `None` if the key is [known](known_key) or looks
/// unrelated to load balancing.
///
/// The key is compared with [`FOREIGN_KEYS`] and [`USER_KEYS`], ignoring case and separators and allowing up to two
/// typos in the name. A Bellwether key is also recognised if its prefix is misspelt or missing. An unknown key with the
/// prefix `purelb.io/` always counts as misspelt.
pub fn diagnose_ignored_key(key: &str) -> Option<IgnoredAnnotation> {
    if known_key(key).is_some() {
        return None;
    }

    let (prefix, name) = match key.rsplit_once('/') {
        Some((prefix, name)) => (Some(prefix.to_lowercase()), name),
        None => (None, key),
    };
    let has_purelb_prefix = prefix.as_deref() == KEY_PREFIX.strip_suffix('/');
    if key.len() > MAX_COMPARED_KEY_BYTES {
        return has_purelb_prefix.then_some(IgnoredAnnotation::Misspelt { meant: None });
    }

    let foreign = similar_foreign_keys(name).find(|(foreign_prefix, ..)| Some(*foreign_prefix) == prefix.as_deref());
    if let Some((_, whose, ours)) = foreign {
        return Some(IgnoredAnnotation::Foreign { whose, ours });
    }

    let meant = match prefix {
        Some(_) if has_purelb_prefix => suggest_key(name),
        Some(prefix) if resembles_purelb(&prefix) => similar_key(name),
        Some(_) => None,
        None => suggest_key_without_prefix(name),
    };
    (has_purelb_prefix || meant.is_some()).then_some(IgnoredAnnotation::Misspelt { meant })
}

/// Finds other load balancers' annotations whose name (the part after the slash) resembles `name`. Each item is (key
/// prefix, load balancer's name, equivalent Bellwether key or setting).
fn similar_foreign_keys(name: &str) -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    FOREIGN_KEYS.into_iter().filter_map(move |(key, owner, equivalent)| {
        let (prefix, foreign_name) = key.rsplit_once('/')?;
        is_similar_name(name, foreign_name).then_some((prefix, owner, equivalent))
    })
}

fn similar_key(name: &str) -> Option<&'static str> {
    USER_KEYS
        .into_iter()
        .find(|key| is_similar_name(name, strip_purelb_prefix(key)))
}

fn resembles_purelb(prefix: &str) -> bool {
    let prefix = normalize_name(prefix);
    prefix.contains("purelb") || strsim::osa_distance(&prefix, &normalize_name(KEY_PREFIX)) <= 2
}

/// Suggests a known key for the unknown key `purelb.io/<name>`. If `name` is borrowed from another load balancer, such
/// as MetalLB's `address-pool`, the suggestion is Bellwether's equivalent.
fn suggest_key(name: &str) -> Option<&'static str> {
    let mut equivalents = similar_foreign_keys(name).map(|(.., equivalent)| equivalent);
    similar_key(name)
        .or_else(|| equivalents.find(|key| key.starts_with(KEY_PREFIX)))
        .or_else(|| nearest_key(name))
}

fn nearest_key(name: &str) -> Option<&'static str> {
    let name = normalize_name(name);
    let scores = USER_KEYS.map(|key| {
        let known = normalize_name(strip_purelb_prefix(key));
        (strsim::jaro_winkler(&known, &name), key)
    });
    let (similarity, key) = scores.into_iter().max_by(|(a, _), (b, _)| a.total_cmp(b))?;
    (similarity >= MIN_SIMILARITY).then_some(key)
}

fn suggest_key_without_prefix(name: &str) -> Option<&'static str> {
    let name = normalize_name(name);
    if let Some(rest) = name.strip_prefix("purelbio").or_else(|| name.strip_prefix("purelb")) {
        return similar_key(rest);
    }

    // A key without a prefix could belong to any program, so allow no typos here.
    USER_KEYS
        .into_iter()
        .find(|key| name == normalize_name(strip_purelb_prefix(key)))
}

/// Whether `name` matches `expected`, ignoring case and separators. Two typos are allowed, or only one if `expected`
/// has fewer than eight letters and digits.
fn is_similar_name(name: &str, expected: &str) -> bool {
    let expected = normalize_name(expected);
    let max_distance = if expected.len() < 8 { 1 } else { 2 };
    strsim::osa_distance(&normalize_name(name), &expected) <= max_distance
}

/// Converts `text` to lower case and keeps only ASCII letters and digits, for fuzzy comparison.
pub fn normalize_name(text: &str) -> String {
    text.chars()
        .filter(char::is_ascii_alphanumeric)
        .map(|letter| letter.to_ascii_lowercase())
        .collect()
}

fn strip_purelb_prefix(key: &str) -> &str {
    key.strip_prefix(KEY_PREFIX).unwrap_or(key)
}

/// [Sanitises](sanitize_line) an untrusted annotation value and truncates it to the limit for `key`. An ellipsis is
/// appended to a truncated value. The result therefore still exceeds the limit, so [`is_too_long`] can detect the
/// truncation.
pub fn truncate_value(key: &str, value: &str) -> String {
    let limit = if MANAGED_KEYS.contains(&key) || key == LAST_ADDRESSES {
        MAX_MANAGED_VALUE_BYTES
    } else {
        MAX_USER_VALUE_BYTES
    };

    let value = sanitize_line(value);
    if value.len() <= limit {
        return value.into_owned();
    }
    let start = value.get(..value.ceil_char_boundary(limit)).unwrap_or_default();
    format!("{start}…")
}

/// Whether a user's annotation value exceeds [`MAX_USER_VALUE_BYTES`] bytes. The result is the same before and after
/// [`truncate_value`].
pub const fn is_too_long(value: &str) -> bool {
    value.len() > MAX_USER_VALUE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_declared_key_is_known() {
        let source = include_str!("annotations.rs");
        let keys: Vec<&str> = source
            .lines()
            .filter(|line| line.starts_with("pub const "))
            .filter_map(|line| line.split_once("= \"")?.1.split_once('"'))
            .map(|(key, _)| key)
            .filter(|key| key.len() > KEY_PREFIX.len() && key.starts_with(KEY_PREFIX))
            .collect();

        assert_eq!(keys.len(), USER_KEYS.len() + MANAGED_KEYS.len() + 1, "{keys:?}");
        for key in keys {
            assert_eq!(known_key(key), Some(key), "nothing reads it");
        }
    }

    #[test]
    fn node_affinity_labels_parse() {
        let hostname = ("kubernetes.io/hostname", "w11");
        for (value, expected) in [
            ("kubernetes.io/hostname=w11", vec![hostname]),
            (
                " kubernetes.io/hostname = w11 , zone=a, ",
                vec![hostname, ("zone", "a")],
            ),
            ("zone=", vec![("zone", "")]),
            ("service-endpoints", vec![]),
            ("zone=a,service-endpoints", vec![]),
            ("zone==a", vec![]),
            ("=a", vec![]),
            ("", vec![]),
        ] {
            let labels = node_labels(value);
            let labels: Vec<_> = labels
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str()))
                .collect();
            assert_eq!(labels, expected, "{value}");
        }
    }

    #[test]
    fn control_characters_become_spaces() {
        for (value, expected) in [
            ("g\n2026-01-01 ERROR all is lost", "g 2026-01-01 ERROR all is lost"),
            ("\u{1b}[2J\u{7}g\r", " [2J g "),
            ("\u{9b}31mg", " 31mg"),
            ("\u{202e}pool\u{2066}", " pool "),
            ("größe 池", "größe 池"),
        ] {
            assert_eq!(truncate_value(SERVICE_GROUP, value), expected);
        }
    }

    #[test]
    fn truncated_value_is_detected() {
        let addresses = format!("10.0.0.1{}10.0.0.123", " ".repeat(MAX_USER_VALUE_BYTES - 17));
        let truncated = truncate_value(ADDRESSES, &addresses);
        assert!(
            is_too_long(&truncated) && truncated.ends_with("10.0.0.12…"),
            "{truncated}"
        );
        assert_eq!(truncate_value(ADDRESSES, "10.0.0.1"), "10.0.0.1");
        assert!(!is_too_long(&truncate_value(
            ADDRESSES,
            &"x".repeat(MAX_USER_VALUE_BYTES)
        )));

        for letter in ["x", "é", "…", "🦀"] {
            for before in 0..4 {
                let value = "x".repeat(before) + &letter.repeat(MAX_USER_VALUE_BYTES);
                let truncated = truncate_value(SERVICE_GROUP, &value);
                assert_eq!(is_too_long(&truncated), is_too_long(&value), "{letter} after {before}");
                assert!(truncated.len() < MAX_USER_VALUE_BYTES + 8);
            }
        }
    }
}
