//! BGP sessions of other load balancers, as an LBNodeAgent and as the chart's values.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

use crds::Family;
use crds::bgp::{BfdTimers, BgpConfig, BgpNeighbor, RouteAttributes, SecretKey};
use crds::duration::parse_seconds_or_duration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::{Value, json};

use super::draft::{BgpSessionSettings, ForeignPool, ImportDraft, PoolMode};
use super::tracked_field::InputField;
use crate::render::join_first;

/// Hops to a neighbor for which the other load balancer only switches multihop on.
pub(super) const MAX_HOPS: u8 = 255;
const BGP_PORT: u16 = 179;
/// Timers of an LBNodeAgent that sets none.
const DEFAULT_BFD_INTERVAL: u16 = 300;
const DEFAULT_BFD_MULTIPLIER: u8 = 3;

impl BgpSessionSettings {
    /// Whether it carries routes of a family here. A session by interface or with the gateway carries both.
    fn carries(&self, family: Family) -> bool {
        let address = self.address.as_ref().and_then(|address| address.parse::<IpAddr>().ok());
        address.is_none_or(|address| Family::of(address) == family)
    }

    /// The name by which `spec.routes` refers to it.
    fn neighbor_name(&self) -> String {
        let names = [&self.name, &self.address, &self.interface].into_iter().flatten();
        names
            .map(|name| truncate_name(name))
            .find(|name| !name.is_empty())
            .unwrap_or_default()
    }

    fn learns(&self, pool: &ForeignPool) -> bool {
        let name = self.neighbor_name();
        let is_for_it = |entry: &RouteAttributes| entry.neighbors.as_ref().is_none_or(|names| names.contains(&name));
        pool.routes.as_ref().is_none_or(|entries| entries.iter().any(is_for_it))
    }

    /// The entries of `spec.bgp.neighbors`, one for each selector; none without a router or its AS number.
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

/// Adds a session, and a remark with the steps that remain for the user.
pub(super) fn add_session(draft: &mut ImportDraft, origin: &str, session: BgpSessionSettings) {
    if session.to_neighbors().is_empty() {
        let message = "it is a BGP session without a router or its AS number, and is left out";
        draft.add_failure(origin, message);
        return;
    }

    let mut message =
        "it becomes a neighbor of the LBNodeAgent bgp, which BIRD or FRR of the chart uses (bird.enabled: true)"
            .to_owned();
    if let Some(SecretKey { name, .. }) = &session.secret {
        let _ = write!(
            message,
            ". Copy the Secret {name} with its password into the namespace of the release, and name it in the chart's \
             bgp.passwordSecrets"
        );
    }
    if session.has_inline_password {
        message.push_str(
            ". Its password is not carried over: store it in a Secret, and name the Secret in passwordSecret of the \
             neighbor",
        );
    }
    draft.add_remark(origin, message);

    if !draft.sessions.contains(&session) {
        draft.sessions.push(session);
    }
}

/// Reports the routed pools with a family that no session carries, or that one of the routers may lose.
pub(super) fn report_missing_families(draft: &mut ImportDraft) {
    let mut remarks = Vec::new();
    for pool in draft.pools.iter().filter(|pool| pool.mode != PoolMode::Local) {
        let families: BTreeSet<Family> = pool.ranges.iter().map(|written| written.range.family()).collect();
        for family in families {
            let sessions = draft.sessions.iter().filter(|session| session.learns(pool));
            let (carriers, mut others): (Vec<_>, Vec<_>) = sessions.partition(|session| session.carries(family));
            // A session with the same AS counts as the router's other address.
            others.retain(|other| {
                let has_twin = carriers.iter().any(|carrier| carrier.peer_as == other.peer_as);
                carriers.is_empty() || (other.may_be_dual_stack && !has_twin)
            });

            if !others.is_empty() {
                let names = join_first(others.iter().map(|session| session.neighbor_name()), 4, ", ");
                let message = format!(
                    "its {family} addresses are not announced to {names}: a session with an address carries only the \
                     routes of its own family. Add a neighbor with the router's {family} address"
                );
                remarks.push((pool.origin.clone(), message));
            }
        }
    }

    for (origin, message) in remarks {
        draft.add_remark(origin, message);
    }
}

/// `spec.bgp` for all sessions.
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
        let message =
            "a session lacks the AS number of the nodes: write it into spec.bgp.as, or bgp.localAS of the chart";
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

/// The slowest BFD timers of all sessions: faster ones could end a session that was stable.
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

    let message = "the sessions have different BFD timers, but an LBNodeAgent has one set: the slowest are used";
    draft.add_remark("LBNodeAgent bgp", message);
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

/// `spec.bgp` as values of the chart, which has the same fields but calls `as` `localAS`.
pub(super) fn to_chart_values(config: &BgpConfig) -> Value {
    let mut bgp = json!(config);
    if let Some(fields) = bgp.as_object_mut()
        && let Some(asn) = fields.remove("as")
    {
        fields.insert("localAS".to_owned(), asn);
    }
    json!({"bird": {"enabled": true}, "bgp": bgp})
}

/// BFD timers from the fields for the receive interval, the transmit interval and the multiplier.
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
        let message =
            format!("{receive} and {transmit} differ, but an LBNodeAgent has one BFD interval: the longer is used");
        draft.add_remark(origin, message);
    }
    BfdTimers {
        interval: intervals.into_iter().flatten().max(),
        multiplier: settings.positive_number(multiplier),
    }
}

/// The key `password` of a Secret.
pub(super) fn password_secret_key(name: &str) -> SecretKey {
    SecretKey {
        name: name.to_owned(),
        key: "password".to_owned(),
    }
}

/// A hold time, as seconds or as a duration such as `1m30s`. 0 stands for the default.
pub(super) fn read_hold_time(settings: &InputField, path: &str) -> Option<u16> {
    let time = settings.parse_value(path, "a duration such as 90s", |text| {
        let time = parse_seconds_or_duration(if text.is_empty() { "0" } else { text })?;
        u16::try_from(time.as_secs()).ok().filter(|_| time.subsec_nanos() == 0)
    });
    time.filter(|seconds| *seconds > 0)
}

/// The address of a router, without the prefix length that Cilium has behind it.
pub(super) fn read_router_address(settings: &InputField, path: &str) -> Option<String> {
    let parse = |text: &str| text.split('/').next()?.trim().parse::<IpAddr>().ok();
    Some(settings.parse_value(path, "an IP address", parse)?.to_string())
}

/// The prefix lengths of routes for IPv4 and IPv6, where they are set.
pub(super) fn read_prefix_lengths(settings: &InputField, [v4, v6]: [&str; 2]) -> (Option<u8>, Option<u8>) {
    let length = |text: &str, longest: u8| text.parse().ok().filter(|length| (8..=longest).contains(length));
    (
        settings.parse_value(v4, "a number from 8 to 32", |text| length(text, 32)),
        settings.parse_value(v6, "a number from 8 to 128", |text| length(text, 128)),
    )
}

/// The name of a neighbor, as long as LBNodeAgents and ServiceGroups allow.
pub(super) fn truncate_name(name: &str) -> String {
    name.chars().take(63).collect()
}
