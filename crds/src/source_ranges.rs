//! Interprets a Service's `loadBalancerSourceRanges`, and the older annotation that applies if that field is empty.
//!
//! kube-proxy applies only the ranges in a VIP's own IP family, and admits every client if there are none. A list with
//! only IPv4 ranges would therefore leave the IPv6 VIP open, so the agents close that VIP.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use strum::Display;

use crate::list::join_first;
use crate::service::annotation;
use crate::{Family, limits};

/// The predecessor of `spec.loadBalancerSourceRanges`. kube-proxy ignores it, so the port filter enforces it.
pub const LEGACY_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The limit for both the field and the annotation.
pub(crate) const MAX_RANGES: usize = limits::SOURCE_RANGES.max;
/// Longer than any valid source range.
const MAX_RANGE_BYTES: usize = 64;
/// A message names this many ranges, and only counts the rest.
const MAX_NAMED_RANGES: usize = 4;
const MAX_DESCRIBED_RANGES: usize = 16;

/// The clients that one range can admit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeKind {
    /// A /0 in either IP family.
    Everyone,
    Within(Family),
}

impl RangeKind {
    /// Accepts everything that the API server does, which includes surrounding spaces and leading zeros.
    pub(crate) fn of(range: &str) -> Self {
        let (address, prefix_len) = range.trim().split_once('/').unwrap_or((range, ""));
        if prefix_len.parse() == Ok(0_u8) {
            return Self::Everyone;
        }

        Self::Within(match address.parse::<IpAddr>() {
            // kube-proxy counts an IPv4-mapped range as IPv4.
            Ok(ip) => Family::of(ip.to_canonical()),
            Err(_) if address.contains(':') => Family::V6,
            Err(_) => Family::V4,
        })
    }
}

/// Parses a range as Kubernetes does, which accepts leading zeros and host bits.
fn parse_range(range: &str) -> Option<IpNet> {
    let parse_number = |text: &str| text.parse::<u8>().ok().filter(|_| !text.starts_with('+'));
    let (address, prefix_len) = range.trim().split_once('/')?;
    let prefix_len = parse_number(prefix_len)?;
    let ip = address.parse::<IpAddr>().ok().or_else(|| {
        let octets: Vec<u8> = address.split('.').map(parse_number).collect::<Option<_>>()?;
        <[u8; 4]>::try_from(octets).ok().map(IpAddr::from)
    })?;

    let network = IpNet::new(ip, prefix_len).ok()?.trunc();
    match network.addr().to_canonical() {
        mapped if mapped != network.addr() => IpNet::new(mapped, prefix_len.checked_sub(96)?).ok(),
        _ => Some(network),
    }
}

/// Trims a range, and cuts one that is too long to be valid.
pub(crate) fn shorten_range(range: &str) -> &str {
    let range = range.trim();
    let end = range.floor_char_boundary(MAX_RANGE_BYTES);
    range.get(..end).unwrap_or_default()
}

/// Shortens the value of [`LEGACY_ANNOTATION`] without changing its meaning. One range more than the limit is kept, so
/// that callers can tell when it is exceeded.
pub(crate) fn shorten_annotation(value: &str) -> String {
    let kept: Vec<&str> = value.split(',').take(MAX_RANGES + 1).map(shorten_range).collect();
    kept.join(",")
}

fn field_ranges(service: &Service) -> &[String] {
    let spec = service.spec.as_ref();
    spec.and_then(|spec| spec.load_balancer_source_ranges.as_deref())
        .unwrap_or_default()
}

/// The entries of [`LEGACY_ANNOTATION`], up to one more than the limit. Empty if the field overrides the annotation.
fn annotation_ranges(service: &Service) -> Vec<&str> {
    match annotation(service, LEGACY_ANNOTATION) {
        Some(value) if field_ranges(service).is_empty() && !value.trim().is_empty() => {
            value.split(',').take(MAX_RANGES + 1).map(shorten_range).collect()
        }
        _ => Vec::new(),
    }
}

/// Where a Service lists its source ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display)]
pub enum RangeOrigin {
    /// kube-proxy enforces the field. The port filter repeats the check where a host port or `externalIPs` could
    /// bypass it.
    #[strum(serialize = "spec.loadBalancerSourceRanges")]
    Field,
    /// Only the port filter enforces the annotation.
    #[strum(serialize = "service.beta.kubernetes.io/load-balancer-source-ranges")]
    Annotation,
}

/// The source ranges that the port filter can enforce for a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceRanges {
    /// Decides on which nodes the filter applies the ranges.
    pub origin: RangeOrigin,
    /// The networks of both IP families, in the listed order.
    pub networks: Box<[IpNet]>,
}

impl SourceRanges {
    /// Returns `None` if the Service has no ranges, or if a part of its field can't be read. The filter must not drop
    /// clients that kube-proxy admits. In contrast, the annotation's unreadable and excess ranges admit nobody.
    pub fn read(service: &Service) -> Option<Self> {
        let field = field_ranges(service);
        if field.is_empty() {
            return Self::from_annotation(service);
        }
        if exceeds_field_limit(service) {
            return None;
        }

        Some(Self {
            origin: RangeOrigin::Field,
            networks: field.iter().map(|range| parse_range(range)).collect::<Option<_>>()?,
        })
    }

    /// Returns `None` unless [`LEGACY_ANNOTATION`] applies.
    pub fn from_annotation(service: &Service) -> Option<Self> {
        let listed = annotation_ranges(service);
        (!listed.is_empty()).then(|| Self {
            origin: RangeOrigin::Annotation,
            networks: listed.into_iter().take(MAX_RANGES).filter_map(parse_range).collect(),
        })
    }

    /// The only networks from which outside clients may reach a VIP in `family`, or `None` if all clients may. A /0
    /// opens its own IP family, and also the other one if that has no range.
    pub fn admitted_networks(&self, family: Family) -> Option<Vec<IpNet>> {
        let mut admitted = self.networks.to_vec();
        admitted.retain(|network| Family::of(network.addr()) == family);
        let deciding = if admitted.is_empty() {
            &*self.networks
        } else {
            &admitted
        };
        let is_open = deciding.iter().any(|network| network.prefix_len() == 0);
        (!is_open).then_some(admitted)
    }

    /// Names the clients that the ranges admit.
    pub fn describe_clients(&self) -> String {
        if self.networks.is_empty() {
            return "the cluster's Pods and nodes".to_owned();
        }
        let ranges = join_first(&self.networks, MAX_NAMED_RANGES, ", ");
        format!("the cluster's Pods and nodes, and clients in {ranges}")
    }
}

/// Where the Service lists its source ranges, if it has any.
pub fn range_origin(service: &Service) -> Option<RangeOrigin> {
    if field_ranges(service).is_empty() {
        (!annotation_ranges(service).is_empty()).then_some(RangeOrigin::Annotation)
    } else {
        Some(RangeOrigin::Field)
    }
}

/// Lists a Service's first source ranges as they are written, and says where they are.
pub fn describe_ranges(service: &Service) -> Option<String> {
    let origin = range_origin(service)?;
    let field = field_ranges(service).iter().map(String::as_str);
    let ranges = field.chain(annotation_ranges(service)).map(str::trim);
    Some(format!("{} ({origin})", join_first(ranges, MAX_DESCRIBED_RANGES, ", ")))
}

/// Whether `loadBalancerSourceRanges` has more distinct ranges than the limit.
pub fn exceeds_field_limit(service: &Service) -> bool {
    let ranges = field_ranges(service);
    ranges.len() > MAX_RANGES && ranges.iter().map(|it| it.trim()).collect::<BTreeSet<_>>().len() > MAX_RANGES
}

/// Whether [`LEGACY_ANNOTATION`] applies, and has more ranges than the limit.
pub fn exceeds_annotation_limit(service: &Service) -> bool {
    annotation_ranges(service).len() > MAX_RANGES
}

/// The IP family in which the Service admits no outside client, because all of its ranges are in the other family.
pub fn closed_family(service: &Service) -> Option<Family> {
    let annotated = annotation_ranges(service).into_iter().take(MAX_RANGES);
    let readable = annotated.filter(|range| parse_range(range).is_some());
    let ranges = field_ranges(service).iter().map(String::as_str).chain(readable);

    let mut kinds = ranges.map(RangeKind::of);
    let first = kinds.next().filter(|first| kinds.all(|kind| kind == *first))?;
    match first {
        RangeKind::Everyone => None,
        RangeKind::Within(Family::V4) => Some(Family::V6),
        RangeKind::Within(Family::V6) => Some(Family::V4),
    }
}

/// Returns a warning that says who is admitted, if [`LEGACY_ANNOTATION`] applies and has an unreadable range.
pub fn unreadable_annotation_warning(service: &Service) -> Option<String> {
    let mut listed = annotation_ranges(service).into_iter().take(MAX_RANGES);
    let unreadable = listed.find(|range| parse_range(range).is_none())?;
    let clients = SourceRanges::from_annotation(service)?.describe_clients();
    Some(format!(
        "{LEGACY_ANNOTATION} has the unreadable range {unreadable:?}, so it admits only {clients}: list CIDRs such \
         as 192.0.2.0/24, separated by commas"
    ))
}

/// The warning for a Service that relies on [`LEGACY_ANNOTATION`] where the port filter may not see its traffic.
pub fn unenforced_annotation_warning() -> String {
    format!(
        "{LEGACY_ANNOTATION} restricts no client with an eBPF proxy, or without a working port filter: list the \
         ranges in spec.loadBalancerSourceRanges"
    )
}

/// Says what happens to a VIP in the Service's [`closed_family`], and how to admit clients. `is_enforced` is false
/// unless all nodes that can receive the VIP's traffic are known to refuse it.
pub fn closed_vip_message(vip: IpAddr, origin: RangeOrigin, is_enforced: bool) -> String {
    let family = Family::of(vip);
    let cause = format!("{origin} has no {family} range");
    if is_enforced {
        let remedy = how_to_admit_clients(family);
        format!("{cause}, so {vip} refuses all clients outside the cluster. {remedy}")
    } else {
        format!(
            "{cause}, so {vip} may be open to every client. Closing it requires a working port filter, or Cilium's \
             kube-proxy replacement. Add your clients' {family} ranges"
        )
    }
}

/// Says that the port filter of `nodes` has no room for all of a Service's ranges, and how to avoid the filter.
pub fn truncated_ranges_message(nodes: &str, vip: IpAddr, origin: RangeOrigin) -> String {
    let fix = match origin {
        RangeOrigin::Annotation => "Move the ranges to spec.loadBalancerSourceRanges",
        RangeOrigin::Field => "Remove the address from spec.externalIPs",
    };
    format!("The port filter of node {nodes} is full, so {vip} denies some clients that {origin} lists. {fix}")
}

/// Says how to open a Service's [`closed_family`].
pub fn how_to_admit_clients(family: Family) -> String {
    let everyone = if family == Family::V4 { "0.0.0.0/0" } else { "::/0" };
    format!("To admit some, add their {family} ranges, or {everyone} for all")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::SlimService;

    /// Parses a Service in full, and as the allocator and the agent do.
    fn parse_both(object: Value) -> [Service; 2] {
        let SlimService(slim) = serde_json::from_value(object.clone()).unwrap();
        [serde_json::from_value(object).unwrap(), slim]
    }

    #[test]
    fn family_without_a_range_is_closed() {
        let after_many = |last| [vec!["10.0.0.0/8"; 5_000], vec![last]].concat();
        let padded = format!("{}::/0", " ".repeat(5_000));
        for (ranges, expected) in [
            (vec![], None),
            (vec!["10.0.0.0/8", "192.0.2.0/24"], Some(Family::V6)),
            (vec![" fd00::/8 "], Some(Family::V4)),
            (vec!["010.0.0.0/8"], Some(Family::V6)),
            (vec!["::ffff:10.0.0.0/104"], Some(Family::V6)),
            (vec!["10.0.0.0/8", "fd00::/8"], None),
            (vec!["0.0.0.0/0"], None),
            (vec!["::/0"], None),
            (vec!["10.0.0.0/8", "0.0.0.0/0 "], None),
            (vec!["10.0.0.0/8", &padded], None),
            (after_many("10.1.0.0/16"), Some(Family::V6)),
            (after_many("fd00::/8"), None),
            (after_many("0.0.0.0/0"), None),
        ] {
            let spec = json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges});
            let [full, slim] = parse_both(json!({"metadata": {}, "spec": spec}));
            assert_eq!(
                [closed_family(&full), closed_family(&slim)],
                [expected; 2],
                "{:?}",
                ranges.last()
            );
            assert!(field_ranges(&slim).concat().len() < 200);
            assert_eq!(field_ranges(&slim).is_empty(), ranges.is_empty());
        }
    }

    fn with_ranges(annotation: &str, field: &[String]) -> [Service; 2] {
        let spec = json!({"type": "LoadBalancer", "loadBalancerSourceRanges": field});
        parse_both(json!({"metadata": {"annotations": {LEGACY_ANNOTATION: annotation}}, "spec": spec}))
    }

    /// The admitted networks in both IP families, with `*` for all clients.
    fn admitted(service: &Service) -> [String; 2] {
        [Family::V4, Family::V6].map(|family| {
            let networks = SourceRanges::read(service).and_then(|ranges| ranges.admitted_networks(family));
            let names = networks.map(|networks| networks.iter().map(ToString::to_string).collect::<Vec<_>>());
            names.map_or("*".to_owned(), |names| names.join(" "))
        })
    }

    fn numbered_ranges(count: usize) -> Vec<String> {
        (0..count).map(|n| format!("10.{}.{}.0/24", n / 256, n % 256)).collect()
    }

    #[test]
    fn field_and_annotation_admit_the_same_clients() {
        for (listed, expected) in [
            ("10.0.0.0/8", ["10.0.0.0/8", ""]),
            (" 10.1.2.3/8 ,\n fd00::1/8", ["10.0.0.0/8", "fd00::/8"]),
            ("010.0.0.0/08", ["10.0.0.0/8", ""]),
            ("::ffff:10.0.0.0/104", ["10.0.0.0/8", ""]),
            ("10.0.0.0/8,0.0.0.0/0", ["*", "*"]),
            ("10.0.0.0/8,::/0", ["10.0.0.0/8", "*"]),
        ] {
            let field: Vec<String> = listed.split(',').map(ToOwned::to_owned).collect();
            for service in [with_ranges(listed, &[]), with_ranges("ignored", &field)].concat() {
                assert_eq!(admitted(&service), expected, "{listed}");
                assert_eq!(closed_family(&service).is_some(), expected.contains(&""), "{listed}");
                assert_eq!(unreadable_annotation_warning(&service), None);
            }
        }
        for service in with_ranges(" ", &[]) {
            assert_eq!((SourceRanges::read(&service), range_origin(&service)), (None, None));
        }
    }

    #[test]
    fn unreadable_annotation_range_admits_nobody() {
        for (listed, networks, clients) in [
            ("10.0.0.0/8, 192.0.2.1", "10.0.0.0/8", "and clients in 10.0.0.0/8:"),
            ("10.0.0.0/8 192.0.2.0/24", "", "only the cluster's Pods and nodes:"),
            ("office/0", "", "only the cluster's Pods and nodes:"),
            (",", "", "only the cluster's Pods and nodes:"),
        ] {
            for service in with_ranges(listed, &[]) {
                assert_eq!(admitted(&service), [networks, ""], "{listed}");
                let warning = unreadable_annotation_warning(&service).unwrap();
                assert!(warning.contains(clients), "{warning}");
            }
        }
    }

    #[test]
    fn excess_ranges_admit_nobody_in_the_annotation_and_leave_the_field_to_kube_proxy() {
        assert_eq!(limits::ANNOTATED_RANGES.max, MAX_RANGES);
        let allowed = numbered_ranges(MAX_RANGES);
        for excess in [vec![], vec!["0.0.0.0/0".to_owned()], numbered_ranges(5_000)] {
            let listed = [&allowed[..], &excess].concat();
            for service in with_ranges(&listed.join(", "), &[]) {
                assert_eq!(admitted(&service), [allowed.join(" "), String::new()]);
                assert_eq!(exceeds_annotation_limit(&service), !excess.is_empty());
            }
            for service in with_ranges("", &listed) {
                assert_eq!(SourceRanges::read(&service).is_some(), excess.is_empty());
                assert_eq!(exceeds_field_limit(&service), !excess.is_empty());
            }
        }

        let [_, slim] = with_ranges(&"x,".repeat(100_000), &numbered_ranges(50_000));
        assert!(serde_json::to_vec(&slim).unwrap().len() < 8_000);
    }
}
