//! Keeps a sample of each Service's Pods: their declared ports, and the nodes that they can run on.
//!
//! Pods may listen on ports that they don't declare, as many gateways do. An undeclared `targetPort` is therefore only
//! a hint, unless connections to it were refused.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::jiff::Timestamp;

#[derive(Clone, Debug, Default)]
pub struct PodSample {
    /// The container ports of a sample of the Service's Pods, such as `80/TCP`.
    pub ports: BTreeSet<String>,
    /// The Pods' distinct scheduling constraints. All other fields are empty.
    pub placements: Vec<PodSpec>,
    /// When the first of the ready Pods became ready.
    pub ready_since: Option<Timestamp>,
}

impl PodSample {
    pub(crate) fn from_pods(pods: &[Pod]) -> Self {
        let specs = pods.iter().filter_map(|pod| pod.spec.as_ref());
        let mut placements: Vec<_> = specs.clone().map(scheduling_constraints).collect();
        placements.dedup();

        let statuses = pods.iter().filter_map(|pod| pod.status.as_ref());
        let conditions = statuses.flat_map(|status| status.conditions.iter().flatten());
        let ready = conditions.filter(|it| it.type_ == "Ready" && it.status == "True");

        let containers = specs.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        Self {
            ports: ports
                .map(|port| describe_port(port.container_port, port.protocol.as_deref()))
                .collect(),
            placements,
            ready_since: ready.filter_map(|it| Some(it.last_transition_time.as_ref()?.0)).min(),
        }
    }
}

fn scheduling_constraints(spec: &PodSpec) -> PodSpec {
    PodSpec {
        node_selector: spec.node_selector.clone(),
        affinity: spec.affinity.clone(),
        tolerations: spec.tolerations.clone(),
        ..PodSpec::default()
    }
}

pub(crate) fn describe_port(number: i32, protocol: Option<&str>) -> String {
    format!("{number}/{}", protocol.unwrap_or("TCP"))
}
