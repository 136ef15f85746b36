//! Messages about problems of a node that the agent and the plugin share.

use std::fmt::Display;

use crds::legacy_text::{CILIUM_MARKER, KUBE_PROXY_MARKER};

use crate::allocation::message_parts::join_limited;

/// Joins the first few items, or returns `none`.
pub fn join_or_none(items: &[impl Display]) -> String {
    if items.is_empty() {
        return "none".to_owned();
    }
    join_limited(items, ", ")
}

/// The program that passes connections on to Pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServiceProxy {
    #[default]
    KubeProxy,
    Cilium,
}

/// Problem of kube-proxy or its replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KubeProxyFault {
    /// No longer answers.
    StoppedAnswering,
    /// Its rules are in the kernel, and it has not answered since the agent's start.
    NeverAnswered,
    /// Reports that it does not work.
    Unhealthy,
}

impl KubeProxyFault {
    /// The message, with the consequence and the fix.
    pub fn message(self, proxy: ServiceProxy, node: &str, port: u16) -> String {
        let subject = match proxy {
            ServiceProxy::KubeProxy => KUBE_PROXY_MARKER,
            ServiceProxy::Cilium => CILIUM_MARKER,
        };
        let symptom = match self {
            Self::StoppedAnswering => format!("no longer answers on port {port}"),
            Self::NeverAnswered => format!("has left its rules in the kernel, but does not answer on port {port}"),
            Self::Unhealthy => format!("reports on port {port} that it does not work (503)"),
        };
        let port_advice = match self {
            Self::NeverAnswered => {
                ". If it has another health port, set kubeProxyHealthPort in the chart to that port; if it has none, \
                 to 0"
            }
            Self::StoppedAnswering | Self::Unhealthy => "",
        };

        format!(
            "{subject} {symptom}: connections to addresses that this node announces may fail. Check its Pod \
             and its log: kubectl get pods -n kube-system -o wide --field-selector spec.nodeName={node}{port_advice}"
        )
    }
}
