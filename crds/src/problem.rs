//! A problem that a node agent reports about its node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::{Display, EnumIter, EnumString};

/// A problem on a node.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeProblem {
    /// `Configuration`, `Bgp`, `Ipvs`, `KubeProxy`, `PodNetwork`, `CannotServe`, `Calico`, `NodeAddress`, `ClosedPort`,
    /// `OpenPorts`, `ReplyRouting` or `WatchInterrupted`.
    pub reason: String,
    /// The problem, its impact and a fix.
    pub message: String,
}

/// Values of [`NodeProblem::reason`], in the order in which an LBNode lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, EnumIter, EnumString)]
pub enum ProblemReason {
    /// The LBNodeAgent that is to apply, or the interfaces that it names.
    Configuration,
    /// The configuration of the routing daemon.
    Bgp,
    /// kube-proxy in IPVS mode has the node answer for all addresses.
    Ipvs,
    /// kube-proxy or its replacement does not work.
    KubeProxy,
    /// Pods have no network.
    PodNetwork,
    /// The node fails a check of its link, its gateway or its forwarding of packets.
    CannotServe,
    /// Calico has taken an address of a Service for the node's own.
    Calico,
    /// Another program has done so, such as the kubelet or Flannel.
    NodeAddress,
    /// Other agents do not answer on UDP port 7935.
    ClosedPort,
    /// Addresses of Services open ports of the node.
    OpenPorts,
    /// Answers cannot leave by the link or the gateway of a range.
    ReplyRouting,
    /// The agent cannot follow the Services or EndpointSlices, so its Pod list may be outdated.
    WatchInterrupted,
}

impl NodeProblem {
    /// The reason, unless a later release has introduced it.
    pub fn known_reason(&self) -> Option<ProblemReason> {
        self.reason.parse().ok()
    }
}

impl ProblemReason {
    /// A problem with this reason.
    pub fn with_message(self, message: impl Into<String>) -> NodeProblem {
        NodeProblem {
            reason: self.to_string(),
            message: message.into(),
        }
    }

    /// The value of the label `kind` in the metric of problems.
    pub const fn metric_label(self) -> &'static str {
        match self {
            Self::Configuration | Self::Bgp | Self::ReplyRouting => "configuration",
            Self::CannotServe => "cannot-serve",
            Self::Ipvs => "ipvs",
            Self::KubeProxy => "kube-proxy",
            Self::PodNetwork | Self::Calico | Self::NodeAddress => "pod-network",
            Self::ClosedPort => "closed-port",
            Self::OpenPorts => "open-ports",
            Self::WatchInterrupted => "watch-interrupted",
        }
    }
}
