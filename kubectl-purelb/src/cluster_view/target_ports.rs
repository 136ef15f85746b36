//! Named target ports that no Pod of a Service has. Kubernetes lists such Pods as ready endpoints without that port.

use crds::ServiceKey;
use decisions::placement::endpoint_slice::{NamedPort, protocol_number};
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::ClusterView;

impl ClusterView<'_> {
    /// The ports of a Service with ready Pods whose `targetPort` does not resolve, each with that name.
    pub(crate) fn unresolved_target_ports<'s>(&self, service: &'s Service) -> Vec<(i32, &'s str)> {
        let key = ServiceKey::of(service);
        let slices: Vec<_> = self
            .api_cache
            .endpoints(&key)
            .filter(|slice| slice.has_usable)
            .collect();
        // Endpoints without a node are no Pods, and kube-proxy may not be what serves them.
        if slices.iter().all(|slice| slice.ready.is_empty()) {
            return Vec::new();
        }

        let to_unresolved = |port: &'s ServicePort| {
            let Some(IntOrString::String(target)) = &port.target_port else {
                return None;
            };
            let wanted = NamedPort {
                name: port.name.as_deref().unwrap_or_default().into(),
                protocol: protocol_number(port.protocol.as_deref())?,
                port: u16::try_from(port.port).ok()?,
            };
            let is_missing = slices
                .iter()
                .all(|slice| slice.is_complete && slice.ports.find(&wanted).is_none());
            is_missing.then_some((port.port, target.as_str()))
        };
        service
            .spec
            .iter()
            .flat_map(|spec| spec.ports.iter().flatten())
            .filter_map(to_unresolved)
            .collect()
    }
}
