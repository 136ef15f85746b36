//! Kinds of problems of a node, as its LBNode and the metrics name them.

use std::fmt::Display;

/// Words that identify [`Problem::ClosedPort`] in an LBNode.
pub const CLOSED_PORT: &str = "answer this node on UDP port 7935";
/// Words that identify [`Problem::OpenPorts`] in an LBNode.
pub const OPEN_PORTS: &str = "all ports of this node are open";
/// Words that identify [`Problem::KubeProxy`] in an LBNode.
pub const KUBE_PROXY: &str = "kube-proxy of this node";

/// Kinds of problems of a node, in the order in which its LBNode lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Problem {
    /// The LBNodeAgent that is to apply, or the interfaces that it names.
    Configuration,
    /// kube-proxy in IPVS mode has the node answer for all addresses.
    Ipvs,
    /// kube-proxy does not work.
    KubeProxy,
    /// Pods have no network.
    PodNetwork,
    /// Other agents do not answer on UDP port 7935.
    ClosedPort,
    /// Addresses of Services open ports of the node.
    OpenPorts,
}

impl Problem {
    /// As a label's value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Configuration => "configuration",
            Self::Ipvs => "ipvs",
            Self::KubeProxy => "kube-proxy",
            Self::PodNetwork => "pod-network",
            Self::ClosedPort => "closed-port",
            Self::OpenPorts => "open-ports",
        }
    }
}

/// The first few of a list, or that there are none.
pub fn listed(items: &[impl Display]) -> String {
    const SHOWN: usize = 8;
    if items.is_empty() {
        return "none".to_owned();
    }
    let shown: Vec<String> = items.iter().take(SHOWN).map(ToString::to_string).collect();
    let more = if items.len() > SHOWN { ", …" } else { "" };
    format!("{}{more}", shown.join(", "))
}

/// Problem of kube-proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ailment {
    /// No longer answers.
    Silent,
    /// Its rules are in the kernel, and it has not answered since the agent's start.
    Absent,
    /// Reports that it does not work.
    Ill,
}

impl Ailment {
    /// The consequence, and the way out.
    pub fn sentence(self, node: &str, port: u16) -> String {
        let what = match self {
            Self::Silent => format!("no longer answers on port {port}"),
            Self::Absent => format!("has left its rules in the kernel, but does not answer on port {port}"),
            Self::Ill => format!("reports on port {port} that it does not work (503)"),
        };
        let port_elsewhere = match self {
            Self::Absent => {
                ". If it has another health port, set kubeProxyHealthPort of the chart to that port; if it has none, to 0"
            }
            Self::Silent | Self::Ill => "",
        };
        format!(
            "{KUBE_PROXY} {what}: connections to addresses that this node announces may fail. Check its Pod and its log: kubectl get pods \
             -n kube-system -o wide --field-selector spec.nodeName={node}{port_elsewhere}"
        )
    }
}
