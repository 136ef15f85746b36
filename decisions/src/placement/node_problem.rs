//! Messages that describe problems on a node. The agent and the kubectl plugin both use them.

use std::fmt::Display;

use crate::allocation::message_parts::join_limited;

/// Joins the first few items with commas, or returns the word `none` if there are no items.
pub fn join_or_none(items: &[impl Display]) -> String {
    if items.is_empty() {
        return "none".to_owned();
    }
    join_limited(items, ", ")
}

/// The program that forwards Service connections to Pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServiceProxy {
    #[default]
    KubeProxy,
    Cilium,
}

/// A fault in kube-proxy or its replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KubeProxyFault {
    /// The health port used to respond, but no longer does.
    StoppedAnswering,
    /// kube-proxy's rules are in the kernel, but its health port hasn't responded since the agent started.
    NeverAnswered,
    /// The health port reports that the proxy is unhealthy.
    Unhealthy,
    /// kube-proxy reports that it is healthy, but its rules are not in the kernel.
    NoRules,
}

impl KubeProxyFault {
    /// Describes the fault, its consequence and the fix.
    pub fn message(self, proxy: ServiceProxy, node: &str, port: u16) -> String {
        let subject = match proxy {
            ServiceProxy::KubeProxy => "kube-proxy of this node",
            ServiceProxy::Cilium => "Cilium of this node",
        };
        let symptom = match self {
            Self::StoppedAnswering => format!("no longer answers on port {port}"),
            Self::NeverAnswered => format!("has left its rules in the kernel, but does not answer on port {port}"),
            Self::Unhealthy => format!("reports on port {port} that it does not work (503)"),
            Self::NoRules => "runs, but has no rules in the kernel".to_owned(),
        };
        let advice = match self {
            Self::NeverAnswered => {
                ". If it has another health port, set kubeProxyHealthPort in the chart to that port; if it has none, \
                 to 0"
            }
            Self::NoRules => ". If the ruleset was flushed, restart kube-proxy",
            Self::StoppedAnswering | Self::Unhealthy => "",
        };

        format!(
            "{subject} {symptom}: connections to addresses that this node announces may fail. Check its Pod \
             and its log: kubectl get pods -n kube-system -o wide --field-selector spec.nodeName={node}{advice}"
        )
    }
}
