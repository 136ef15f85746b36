//! Converts other load balancers' BGP sessions to an LBNodeAgent and to chart values.

use std::net::IpAddr;

use crds::bgp::{BfdTimers, BgpConfig, BgpNeighbor, RouteAttributes, SecretKey};
use crds::duration::parse_seconds_or_duration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::{Value, json};

use super::draft::{BgpSessionSettings, ForeignPool, ImportDraft};
use super::tracked_field::InputField;

/// The hop limit to use if the other load balancer enables multihop without giving a limit.
pub(super) const MAX_HOPS: u8 = 255;
const BGP_PORT: u16 = 179;
/// These three timers are an LBNodeAgent's defaults.
const DEFAULT_BFD_INTERVAL: u16 = 300;
const DEFAULT_BFD_MULTIPLIER: u8 = 3;
const DEFAULT_HOLD_TIME: u16 = 9;

impl BgpSessionSettings {
    /// Returns the name by which `spec.routes` refers to this neighbor.
    pub(super) fn neighbor_name(&self) -> String {
        [&self.name, &self.address, &self.interface]
            .into_iter()
            .flatten()
            .map(|name| truncate_name(name))
            .find(|name| !name.is_empty())
            .unwrap_or_default()
    }

    pub(super) fn learns(&self, pool: &ForeignPool) -> bool {
        let name = self.neighbor_name();
        let is_for_it = |entry: &RouteAttributes| entry.neighbors.as_ref().is_none_or(|names| names.contains(&name));
        pool.routes.as_ref().is_none_or(|entries| entries.iter().any(is_for_it))
    }

    /// Returns the session's entries for `spec.bgp.neighbors`, one for each node selector. The list is empty if the
    /// router or its AS number is missing.
    fn to_neighbors(&self) -> Vec<BgpNeighbor> {
        let has_router = self.address.is_some() || self.interface.is_some();
        let Some(asn) = self.peer_as.filter(|_| has_router) else {
            return Vec::new();
        };

        let neighbor = |selector: Option<&LabelSelector>| BgpNeighbor {
            name: self.name.as_deref().filter(|name| !name.is_empty()).map(truncate_name),
            address: self.address.clone(),
            interface: self.interface.clone(),
            local_as: self.local_as,
            node_selector: selector.cloned(),
            port: self.port.filter(|port| *port != BGP_PORT),
            multihop: self.multihop,
            bfd: self.bfd.is_some().then_some(true),
            password_secret: self.secret.clone(),
            families: self.neighbor_families(),
            source_address: self.source_address.map(|ip| ip.to_string()),
            hold_time: self.hold_time,
            graceful_restart: self.has_graceful_restart.then_some(true),
            ..BgpNeighbor::new(asn)
        };
        if self.selectors.is_empty() {
            return vec![neighbor(None)];
        }
        self.selectors.iter().map(Some).map(neighbor).collect()
    }
}

/// Adds a session to the draft, with remarks about the steps that are left for the user.
pub(super) fn add_session(draft: &mut ImportDraft, origin: &str, session: BgpSessionSettings) {
    if session.to_neighbors().is_empty() {
        let message = "it is a BGP session without a router or its AS number, and is left out";
        draft.add_failure(origin, message);
        return;
    }

    let router = session.address.as_deref().and_then(|text| text.parse::<IpAddr>().ok());
    if let Some(ip) = router.filter(|ip| ip.to_canonical().is_loopback()) {
        let message = format!(
            "its peer {ip} is the node's own routing daemon, so the session is left out. Have that daemon advertise \
             the addresses on kube-lb0: see \"Use your own routing daemon\" \
             (docs/routing-reference.md#use-your-own-routing-daemon)"
        );
        draft.add_warning(origin, message);
        return;
    }

    draft.add_note(
        origin,
        "it becomes a neighbor of the LBNodeAgent bgp, which configures the chart's BIRD or FRR (bird.enabled: true)",
    );
    if let Some(SecretKey { name, .. }) = &session.secret {
        let message = format!(
            "the session needs a password. Copy the Secret {name} into Bellwether's namespace, and list it in the \
             chart's bgp.passwordSecrets"
        );
        draft.add_warning(origin, message);
    }
    if session.has_inline_password {
        let message = "the session will not come up. Its password is not carried over: store it in a Secret, and set \
                       the neighbor's passwordSecret";
        draft.add_warning(origin, message);
    }
    if let Some(ip) = session.source_address
        && session.selectors.is_empty()
    {
        let message = format!(
            "only the node with the source address {ip} can open this session. Add a nodeSelector to the neighbor, or \
             set sourceAddress to a CIDR that contains an address of each node"
        );
        draft.add_warning(origin, message);
    }
    if session.multihop.is_some() && session.source_address.is_none() {
        let message = "if this multihop peer is outside the node's subnets, the session's source IP is the node's \
                       InternalIP, whichever NIC leads there. If the router expects another IP, set the neighbor's \
                       sourceAddress (docs/routing-reference.md#source-ip)";
        draft.add_note(origin, message);
    }

    if !draft.sessions.contains(&session) {
        draft.sessions.push(session);
    }
}

/// Builds `spec.bgp` from all sessions.
pub(super) fn build_bgp_config(draft: &mut ImportDraft) -> Option<BgpConfig> {
    let mut neighbors: Vec<BgpNeighbor> = draft
        .sessions
        .iter()
        .flat_map(BgpSessionSettings::to_neighbors)
        .collect();
    if neighbors.is_empty() {
        return None;
    }

    let asn = neighbors.iter().find_map(|neighbor| neighbor.local_as);
    if neighbors.iter().any(|neighbor| neighbor.local_as.is_none()) {
        let message = "a session lacks the nodes' AS number. Set spec.bgp.as, or the chart's bgp.localAS";
        draft.add_failure("LBNodeAgent bgp", message);
    }
    for neighbor in &mut neighbors {
        neighbor.local_as = neighbor.local_as.filter(|number| Some(*number) != asn);
    }

    Some(BgpConfig {
        asn,
        neighbors: Some(neighbors),
        bfd: slowest_bfd_timers(draft).filter(|timers| *timers != BfdTimers::default()),
        ..BgpConfig::default()
    })
}

/// Returns the slowest BFD timers of all sessions, because faster timers could break a session that used to be stable.
fn slowest_bfd_timers(draft: &mut ImportDraft) -> Option<BfdTimers> {
    let all_timers: Vec<BfdTimers> = draft
        .sessions
        .iter()
        .filter_map(|session| session.bfd.clone())
        .collect();
    let first = all_timers.first()?;
    if all_timers.iter().all(|timers| timers == first) {
        return Some(first.clone());
    }

    let message = "the sessions have different BFD timers, but an LBNodeAgent has only one set, so the slowest are \
                   used";
    draft.add_note("LBNodeAgent bgp", message);
    Some(BfdTimers {
        interval: all_timers
            .iter()
            .map(|timers| timers.interval.unwrap_or(DEFAULT_BFD_INTERVAL))
            .max(),
        multiplier: all_timers
            .iter()
            .map(|timers| timers.multiplier.unwrap_or(DEFAULT_BFD_MULTIPLIER))
            .max(),
    })
}

/// Converts `spec.bgp` to chart values. The chart has the same fields, except that `as` is called `localAS`.
pub(super) fn to_chart_values(config: &BgpConfig) -> Value {
    let mut bgp = json!(config);
    if let Some(fields) = bgp.as_object_mut()
        && let Some(asn) = fields.remove("as")
    {
        fields.insert("localAS".to_owned(), asn);
    }
    json!({"bird": {"enabled": true}, "bgp": bgp})
}

/// Reads BFD timers. `paths` names the fields for the receive interval, the transmit interval and the multiplier.
pub(super) fn read_bfd_timers(
    origin: &str,
    settings: &InputField,
    paths: [&str; 3],
    draft: &mut ImportDraft,
) -> BfdTimers {
    let [receive, transmit, multiplier] = paths;
    let intervals: [Option<u16>; 2] = [settings.positive_number(receive), settings.positive_number(transmit)];
    if let [Some(a), Some(b)] = intervals
        && a != b
    {
        let message = format!(
            "{receive} and {transmit} differ, but an LBNodeAgent has a single BFD interval, so the longer one is used"
        );
        draft.add_note(origin, message);
    }
    BfdTimers {
        interval: intervals.into_iter().flatten().max(),
        multiplier: settings.positive_number(multiplier),
    }
}

/// Refers to the key `password` in a Secret.
pub(super) fn password_secret_key(name: &str) -> SecretKey {
    SecretKey {
        name: name.to_owned(),
        key: "password".to_owned(),
    }
}

/// Reads a hold time, given in seconds or as a duration such as `1m30s`. A value of 0 means the default.
pub(super) fn read_hold_time(settings: &InputField, path: &str) -> Option<u16> {
    let time = settings.parse_value(path, "a duration such as 90s", |text| {
        let time = parse_seconds_or_duration(if text.is_empty() { "0" } else { text })?;
        u16::try_from(time.as_secs()).ok().filter(|_| time.subsec_nanos() == 0)
    });
    time.filter(|seconds| *seconds > 0)
}

/// Marks a keepalive interval as converted if it is a third of the hold time, which is what the routing daemons use.
pub(super) fn accept_default_keepalive(settings: &InputField, path: &str, hold_time: Option<u16>) {
    let Some(field) = settings.get_path(path) else { return };
    let interval = field.peek_text("").and_then(parse_seconds_or_duration);
    if interval.is_some_and(|interval| interval.as_secs() == u64::from(hold_time.unwrap_or(DEFAULT_HOLD_TIME) / 3)) {
        field.mark_read();
    }
}

/// Reads the source IP of the session with `router`. A value that isn't valid for this neighbor is left unread, so that
/// it gets reported.
pub(super) fn read_source_address(settings: &InputField, path: &str, router: Option<&str>) -> Option<IpAddr> {
    let source: IpAddr = settings.peek_text(path)?.trim().parse().ok()?;
    if router?
        .parse::<IpAddr>()
        .is_ok_and(|router| router.is_ipv4() != source.is_ipv4())
    {
        return None;
    }

    settings.get_path(path)?.mark_read();
    (!source.is_unspecified()).then_some(source)
}

/// Reads a router's address, and drops the prefix length that Cilium appends to it.
pub(super) fn read_router_address(settings: &InputField, path: &str) -> Option<String> {
    let parse = |text: &str| text.split('/').next()?.trim().parse::<IpAddr>().ok();
    Some(settings.parse_value(path, "an IP address", parse)?.to_string())
}

/// Reads the prefix lengths of the IPv4 and IPv6 routes, if they are set.
pub(super) fn read_prefix_lengths(settings: &InputField, [v4, v6]: [&str; 2]) -> (Option<u8>, Option<u8>) {
    let length = |text: &str, longest: u8| text.parse().ok().filter(|length| (8..=longest).contains(length));
    (
        settings.parse_value(v4, "a number from 8 to 32", |text| length(text, 32)),
        settings.parse_value(v6, "a number from 8 to 128", |text| length(text, 128)),
    )
}

/// Truncates a neighbor's name to the length that LBNodeAgents and ServiceGroups allow.
pub(super) fn truncate_name(name: &str) -> String {
    name.chars().take(63).collect()
}
