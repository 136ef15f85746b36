//! A problem that a node agent reports about its node.

mod legacy_text;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::{Display, EnumIter, EnumString};

/// A problem on a node.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeProblem {
    /// `Configuration`, `Bgp`, `Ipvs`, `KubeProxy`, `PodNetwork`, `CannotServe`, `Calico`, `NodeAddress`, `ClosedPort`,
    /// `OpenPorts`, `ReplyRouting`, `Tunnel`, `WatchInterrupted`, `SyncFailed` or `LimitExceeded`.
    pub reason: String,
    /// The problem, its impact and a fix.
    pub message: String,
    /// Where the cause of a `Configuration` or `Bgp` problem lies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<ProblemSource>,
}

/// Where the cause of a problem lies.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProblemSource {
    /// True if an LBNodeAgent must be changed or created.
    #[serde(rename = "inLBNodeAgent")]
    pub in_lbnodeagent: bool,
    /// That LBNodeAgent, as `namespace/name`. If absent, it is the one that the node uses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

impl ProblemSource {
    /// The cause is in the LBNodeAgent `name`, or else in the one that the node uses.
    pub const fn lbnodeagent(name: Option<String>) -> Self {
        Self {
            in_lbnodeagent: true,
            name,
        }
    }
}

/// The known values of [`NodeProblem::reason`], in the order in which an LBNode lists its problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, EnumIter, EnumString)]
pub enum ProblemReason {
    /// Something is wrong with the node's LBNodeAgent, or with the interfaces that the LBNodeAgent names.
    Configuration,
    /// Something is wrong with the routing daemon's BGP configuration.
    Bgp,
    /// kube-proxy's IPVS mode makes the node reply to ARP requests for all VIPs, including those of other nodes.
    Ipvs,
    /// kube-proxy or its replacement does not work.
    KubeProxy,
    /// The Pod network doesn't work on this node.
    PodNetwork,
    /// The node fails a health check. For example, its gateway doesn't reply, or IP forwarding is off.
    CannotServe,
    /// Calico has mistaken a VIP for the node's own IP address.
    Calico,
    /// The kubelet or Flannel has mistaken a VIP for the node's own IP address.
    NodeAddress,
    /// Other agents don't reply on the heartbeat port, UDP 7935.
    ClosedPort,
    /// The node's own ports are reachable through the VIPs, in addition to the Services' ports, or a VLAN that
    /// should be closed isn't isolated.
    OpenPorts,
    /// The node can't route replies through the interface or gateway that is configured for a VIP's pool.
    ReplyRouting,
    /// The tunnel between racks doesn't work on this node, or doesn't reach some other nodes.
    Tunnel,
    /// The agent can't watch Services or EndpointSlices, so its list of Pods may be outdated.
    WatchInterrupted,
    /// The agent can't read the node's network state, or can't create the interface for routed VIPs.
    SyncFailed,
    /// The node exceeds one of the [limits](crate::limits).
    LimitExceeded,
}

impl NodeProblem {
    /// Reads a problem from an LBNode that has only `status.problem`. The reason is empty if it can't be inferred.
    pub(crate) fn from_stored_message(message: &str) -> Self {
        let reason = legacy_text::parse_reason(message);
        Self {
            reason: reason.map(|reason| reason.to_string()).unwrap_or_default(),
            message: message.to_owned(),
            source: None,
        }
    }

    /// A [`ProblemReason::Configuration`] problem in the LBNodeAgent `name`, or else in the one that the node uses.
    pub fn in_lbnodeagent(name: Option<String>, message: String) -> Self {
        Self {
            source: Some(ProblemSource::lbnodeagent(name)),
            ..ProblemReason::Configuration.with_message(message)
        }
    }

    /// Returns the problem's source, also if the agent that reported the problem didn't publish one.
    pub fn read_source(&self) -> ProblemSource {
        let stored = || legacy_text::parse_source(self.known_reason(), &self.message);
        self.source.clone().unwrap_or_else(stored)
    }

    /// Parses the `reason` field. Returns `None` if the field is empty or unknown, for example because a newer agent
    /// wrote it.
    pub fn known_reason(&self) -> Option<ProblemReason> {
        self.reason.parse().ok()
    }
}

impl ProblemReason {
    /// Builds a [`NodeProblem`] from this reason and `message`.
    pub fn with_message(self, message: impl Into<String>) -> NodeProblem {
        NodeProblem {
            reason: self.to_string(),
            message: message.into(),
            source: None,
        }
    }

    /// Builds a [`NodeProblem`] for each of `messages`.
    pub fn with_messages(self, messages: impl IntoIterator<Item = String>) -> Vec<NodeProblem> {
        messages.into_iter().map(|message| self.with_message(message)).collect()
    }

    /// Returns this reason's `kind` label in the agent's problem metric. Several reasons can share a label.
    pub const fn metric_label(self) -> &'static str {
        match self {
            Self::Configuration | Self::Bgp | Self::ReplyRouting => "configuration",
            Self::CannotServe => "cannot-serve",
            Self::Ipvs => "ipvs",
            Self::KubeProxy => "kube-proxy",
            Self::PodNetwork | Self::Calico | Self::NodeAddress => "pod-network",
            Self::ClosedPort => "closed-port",
            Self::OpenPorts => "open-ports",
            Self::Tunnel => "tunnel",
            Self::WatchInterrupted => "watch-interrupted",
            Self::SyncFailed => "sync-failed",
            Self::LimitExceeded => "limit-exceeded",
        }
    }
}
