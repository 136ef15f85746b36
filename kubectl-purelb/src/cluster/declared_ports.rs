//! The ports that the Services' Pods declare.
//!
//! Pods may listen on ports that they don't declare, as many gateways do. An undeclared `targetPort` is therefore only
//! a hint, unless connections to it were refused.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;

#[derive(Clone, Debug, Default)]
pub struct DeclaredPorts {
    /// The container ports of a sample of the Service's Pods, such as `80/TCP`.
    pub ports: BTreeSet<String>,
}

impl DeclaredPorts {
    pub(crate) fn from_pods(pods: &[Pod]) -> Self {
        let specs = pods.iter().filter_map(|pod| pod.spec.as_ref());
        let containers = specs.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        Self {
            ports: ports
                .map(|port| describe_port(port.container_port, port.protocol.as_deref()))
                .collect(),
        }
    }
}

pub(crate) fn describe_port(number: i32, protocol: Option<&str>) -> String {
    format!("{number}/{}", protocol.unwrap_or("TCP"))
}
