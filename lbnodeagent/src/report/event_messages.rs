//! Builds the events about VIP announcements and LBNodeAgents. Events that PureLB also emits use PureLB's wording.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crds::event::{Notice, Reason};
use crds::source_ranges::{self, RangeOrigin};
use decisions::placement::config::ConfigError;
use decisions::placement::plan::{ReservedBy, UnreachableReason};

use crate::report::metrics::TakeoverCause;

/// Why this node has won a VIP from a live node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElectionReason {
    Rank,
    PodsMoved,
    /// This node has one of the Service's Pods, and the previous owner doesn't.
    HasPod,
    /// Like `HasPod`, but DSR has recently failed, so the VIP must be on a node with a Pod.
    NeedsPod,
}

impl ElectionReason {
    const fn description(self) -> &'static str {
        match self {
            Self::Rank => "this node is first in the election again",
            Self::PodsMoved => "the VIP follows the Service's Pods",
            Self::HasPod => "this node has one of the Service's Pods",
            Self::NeedsPod => "DSR failed recently, so the VIP needs a node with one of the Service's Pods",
        }
    }
}

/// Why a VIP moved to this node from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakeoverDetails {
    pub cause: TakeoverCause,
    /// Only used if the cause is [`TakeoverCause::Elected`].
    pub election: ElectionReason,
    /// How long the previous owner had been silent, if known.
    pub silence: Option<Duration>,
}

impl fmt::Display for TakeoverDetails {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.cause, self.silence) {
            (TakeoverCause::Silent, Some(silence)) => write!(f, "silent for {} ms", silence.as_millis()),
            (TakeoverCause::Silent, None) => f.write_str("silent"),
            (TakeoverCause::Departed, _) => f.write_str("agent left the gossip"),
            (TakeoverCause::HandedOver, _) => f.write_str("handed over"),
            (TakeoverCause::Elected, _) => write!(f, "elected: {}", self.election.description()),
        }
    }
}

/// Builds the events for a local VIP that this node has started to announce. If another node announced it before,
/// `previous_owner` has that node's name and, if known, why the VIP moved.
pub fn announcing_local(
    node: &str,
    ip: IpAddr,
    interface: &str,
    previous_owner: Option<(&str, Option<TakeoverDetails>)>,
) -> Vec<Notice> {
    let message = format!("Node {node} announcing {ip} on interface {interface}");
    let mut notices = vec![Notice::normal(Reason::AnnouncingLocal, message)];
    if let Some((owner, takeover)) = previous_owner {
        let detail = takeover.map(|takeover| format!(" ({takeover})")).unwrap_or_default();
        let message = format!("Node {node} took announcement of {ip} from node {owner}{detail}");
        notices.push(Notice::normal(Reason::AnnounceSlotSteal, message));
    }
    notices
}

/// Builds the event for a routed VIP that this node has added to its dummy interface.
pub fn announcing_routed(node: &str, ip: IpAddr, interface: &str) -> Notice {
    let message = format!("Announcing {ip} from node {node} interface {interface}");
    Notice::normal(Reason::AnnouncingNonLocal, message)
}

pub fn announcement_failed(node: &str, ip: IpAddr, interface: &str, error: &str) -> Notice {
    let message = format!("Node {node} could not announce {ip} on interface {interface}: {error}");
    Notice::warning(Reason::AnnouncementFailed, message)
}

/// Builds the warning for a foreign host that claims a VIP that this node announces. `mac` is that host's MAC address.
pub fn address_conflict(node: &str, ip: IpAddr, interface: &str, mac: &str) -> Notice {
    let message = format!(
        "{ip} is announced by node {node}, but host {mac} claims it too (interface {interface}): part of the traffic \
         goes there. Remove the address from that host, or give the Service another one"
    );
    Notice::warning(Reason::AddressConflict, message)
}

/// Builds the warning for a VIP that is held by a node without a running agent. The stopped agent may have left it
/// there.
pub fn address_on_agentless_node(ip: IpAddr, mac: &str) -> Notice {
    let message = format!(
        "{ip} is not announced: the node with the MAC address {mac} has it, and no agent runs there. Start the agent \
         of that node, remove the address from it, or give the Service another one"
    );
    Notice::warning(Reason::AddressConflict, message)
}

/// Builds the warning for a VIP that no node announces, because the cluster already uses that address for something
/// else.
pub fn address_in_use(ip: IpAddr, user: ReservedBy) -> Notice {
    let user = match user {
        ReservedBy::Node => "it is a node IP",
        ReservedBy::ApiServer => "it is the control-plane VIP or an API server's IP",
        ReservedBy::ClusterIp => "it is a Service's cluster IP",
        ReservedBy::Broadcast => "it is the broadcast address of a node's subnet",
    };
    let message = format!(
        "{ip} is not announced: {user}. Remove it from the ServiceGroup's pool, or request another one with \
         the purelb.io/addresses annotation"
    );
    Notice::warning(Reason::AddressInUse, message)
}

/// Builds the warning for a VIP that this node announces although it can't reach any of the Service's Pods.
pub fn pods_unreachable(node: &str, ip: IpAddr, cause: UnreachableReason) -> Notice {
    let cause = cause.description();
    let message = format!(
        "Node {node} announces {ip} but reaches no Pod of this Service: {cause}, or set externalTrafficPolicy: Cluster"
    );
    Notice::warning(Reason::PodsOutOfReach, message)
}

pub fn no_source_range(node: &str, ip: IpAddr, origin: RangeOrigin, is_enforced: bool) -> Notice {
    let explanation = source_ranges::closed_vip_message(ip, origin, is_enforced);
    Notice::warning(Reason::NoSourceRange, format!("On node {node}: {explanation}"))
}

pub fn unenforced_ranges(node: &str) -> Notice {
    let explanation = source_ranges::unenforced_annotation_warning();
    Notice::warning(Reason::NoSourceRange, format!("On node {node}: {explanation}"))
}

pub fn truncated_ranges(node: &str, ip: IpAddr, origin: RangeOrigin) -> Notice {
    let message = source_ranges::truncated_ranges_message(node, ip, origin);
    Notice::warning(Reason::PortFilterFull, message)
}

pub fn port_filter_full(node: &str, ip: IpAddr) -> Notice {
    let message = format!(
        "The port filter of node {node} is full, so connections to {ip} can only reach the Service's endpoints, and \
         not a proxy on the node. Give Services fewer ports, or consecutive ones"
    );
    Notice::warning(Reason::PortFilterFull, message)
}

/// Builds the warning for a Service port that is left to kube-proxy, because that has helped a client whom a firewall
/// stopped.
pub(crate) fn port_fell_back(node: &str, port: SocketAddr) -> Notice {
    let message = format!(
        "A NetworkPolicy or firewall stopped a client's connection to {port}, but admitted it with the IP of node \
         {node}. kube-proxy therefore serves that port without direct server return (DSR) for five minutes. A policy \
         that admits nodes can't restrict this Service's clients. To restrict clients, use loadBalancerSourceRanges or \
         externalTrafficPolicy: Local. To keep DSR, allow all clients"
    );
    Notice::warning(Reason::ForwardingOff, message)
}

/// The event reasons that report an invalid LBNodeAgent.
pub(crate) const CONFIG_ERROR_REASONS: [Reason; 3] =
    [Reason::ConfigIgnored, Reason::InvalidNodeSelector, Reason::ConfigError];

pub fn config_accepted(node: &str) -> Notice {
    let message = format!("Node {node} accepts this LBNodeAgent again");
    Notice::normal(Reason::ConfigRight, message)
}

pub(crate) fn config_rejected(node: &str, error: &ConfigError) -> Notice {
    match error {
        ConfigError::Ignored(_) => Notice::warning(Reason::ConfigIgnored, format!("{error} on node {node}")),
        ConfigError::InvalidSelector(_) => Notice::warning(Reason::InvalidNodeSelector, error.to_string()),
        ConfigError::InvalidPattern { .. } | ConfigError::NoMatchingInterface { .. } => Notice::warning(
            Reason::ConfigError,
            format!(
                "invalid configuration: node {node} keeps its last valid configuration, if any, until this is fixed: \
                 {error}"
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use crds::event::Kind;
    use decisions::placement::config::NodeConfig;

    use super::*;

    #[test]
    fn event_messages_match_purelb() {
        let ip = "10.0.0.1".parse().unwrap();
        let pattern = serde_json::from_str(r#"{"localInterface": "eth("}"#).unwrap();
        let unreadable = NodeConfig::from_spec(&pattern).unwrap_err();
        let takeover = |cause, silence| {
            Some(TakeoverDetails {
                cause,
                election: ElectionReason::Rank,
                silence,
            })
        };
        let stolen = announcing_local("w11", ip, "bond0", Some(("m", None)));

        for (takeover, detail) in [
            (
                takeover(TakeoverCause::Silent, Some(Duration::from_micros(112_700))),
                " (silent for 112 ms)",
            ),
            (takeover(TakeoverCause::Silent, None), " (silent)"),
            (takeover(TakeoverCause::Departed, None), " (agent left the gossip)"),
            (takeover(TakeoverCause::HandedOver, None), " (handed over)"),
            (
                takeover(TakeoverCause::Elected, None),
                " (elected: this node is first in the election again)",
            ),
        ] {
            let notices = announcing_local("w11", ip, "bond0", Some(("m", takeover)));
            assert_eq!(notices[1].message, format!("{}{detail}", stolen[1].message));
        }

        assert_eq!(announcing_local("w11", ip, "bond0", None), stolen[..1]);
        for (notice, kind, reason, message) in [
            (
                stolen[0].clone(),
                Kind::Normal,
                "AnnouncingLocal",
                "Node w11 announcing 10.0.0.1 on interface bond0",
            ),
            (
                stolen[1].clone(),
                Kind::Normal,
                "AnnounceSlotSteal",
                "Node w11 took announcement of 10.0.0.1 from node m",
            ),
            (
                announcing_routed("w11", ip, "kube-lb0"),
                Kind::Normal,
                "AnnouncingNonLocal",
                "Announcing 10.0.0.1 from node w11 interface kube-lb0",
            ),
            (
                announcement_failed(
                    "w11",
                    ip,
                    "bond0",
                    "the kernel refuses to add 10.0.0.1/24 on link 2: why",
                ),
                Kind::Warning,
                "AnnouncementFailed",
                "Node w11 could not announce 10.0.0.1 on interface bond0: the kernel refuses to add 10.0.0.1/24 on \
                 link 2: why",
            ),
            (
                address_conflict("w11", ip, "bond0", "02:00:00:00:00:01"),
                Kind::Warning,
                "AddressConflict",
                "10.0.0.1 is announced by node w11, but host 02:00:00:00:00:01 claims it too (interface bond0): part \
                 of the traffic goes there. Remove the address from that host, or give the Service another one",
            ),
            (
                config_rejected("w11", &ConfigError::Ignored("purelb/a".into())),
                Kind::Warning,
                "ConfigIgnored",
                "LBNodeAgent purelb/a takes precedence on node w11",
            ),
            (
                config_rejected("w11", &ConfigError::InvalidSelector("no operator Near".into())),
                Kind::Warning,
                "InvalidNodeSelector",
                "nodeSelector could not be evaluated (no operator Near); this LBNodeAgent applies to no node",
            ),
            (
                config_rejected("w11", &unreadable),
                Kind::Warning,
                "ConfigError",
                "invalid configuration: node w11 keeps its last valid configuration, if any, until this is fixed: \
                 localInterface \"eth(\" is neither default nor a regular expression (error: unclosed group)",
            ),
        ] {
            assert_eq!((notice.kind, notice.reason.name()), (kind, reason), "{message}");
            assert_eq!(notice.message, message);
        }
    }
}
