//! A VIP with `externalTrafficPolicy: Local` prefers a node with a Pod, where kube-proxy can serve it without DSR.

use std::collections::BTreeSet;

use smol_str::SmolStr;

use super::{DsrMode, GroupIndex, ManagedService, PlanInput, SharedVip};

/// Whether a Service's VIP prefers nodes that run the Service's Pods. With `directServerReturn: true`, the user has
/// declared that DSR works, so the VIP doesn't need to follow the Pods.
pub fn prefers_pod_node(groups: &GroupIndex, service: &ManagedService) -> bool {
    service.is_traffic_local && DsrMode::for_service(groups, service) != DsrMode::Always
}

/// Ranks nodes by the Pods that they run. It holds those of a VIP's Services that prefer a node with a Pod.
pub(super) struct PodPreference<'a>(Vec<&'a ManagedService>);

impl<'a> PodPreference<'a> {
    pub(super) fn for_vip(input: &PlanInput<'_>, shared: &SharedVip<'a>) -> Self {
        let prefers_pods = |service: &&ManagedService| prefers_pod_node(input.groups, service);
        Self(shared.services.iter().copied().filter(prefers_pods).collect())
    }

    /// The nodes that run a Pod for at least one of the Services.
    pub(super) fn nodes(&self) -> BTreeSet<&'a str> {
        self.0
            .iter()
            .flat_map(|service| service.pod_nodes())
            .map(SmolStr::as_str)
            .collect()
    }

    /// The number of Services that have no Pod on `node`. Lower is better.
    pub(super) fn count_missing(&self, node: &str) -> usize {
        self.0.iter().filter(|service| !service.has_pod_on(node)).count()
    }
}
