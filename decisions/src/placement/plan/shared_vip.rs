//! Combines the node requirements of all Services that share a VIP.

use std::net::IpAddr;

use smol_str::SmolStr;

use super::{ClusterDsrState, GroupIndex, ManagedService, ServiceIndex, VipPolicy};

/// A VIP and the Services that use it. The VIP is placed once for all of them.
pub(super) struct SharedVip<'a> {
    pub(super) ip: IpAddr,
    pub(super) services: Vec<&'a ManagedService>,
    pub(super) policy: VipPolicy<'a>,
    /// False for a free address, which is only placed to find out which node should probe it for conflicts.
    pub(super) is_assigned: bool,
    pub(super) forwarding: ClusterDsrState,
}

impl<'a> SharedVip<'a> {
    pub(super) fn new(
        groups: &'a GroupIndex,
        services: &'a ServiceIndex,
        ip: IpAddr,
        forwarding: ClusterDsrState,
    ) -> Self {
        Self::for_services(groups, services.services_sharing(ip), ip, forwarding)
    }

    pub(super) fn for_services(
        groups: &'a GroupIndex,
        services: Vec<&'a ManagedService>,
        ip: IpAddr,
        forwarding: ClusterDsrState,
    ) -> Self {
        Self {
            ip,
            policy: VipPolicy::for_services(groups, &services, ip),
            services,
            is_assigned: true,
            forwarding,
        }
    }

    /// Builds a `SharedVip` for routing decisions, which don't depend on the other agents' state.
    pub(super) fn for_routing(groups: &'a GroupIndex, services: &'a ServiceIndex, ip: IpAddr) -> Self {
        Self::new(groups, services, ip, ClusterDsrState::Incomplete)
    }

    /// Builds a `SharedVip` for a free address, as if `service` had it.
    pub(super) fn unassigned(
        groups: &'a GroupIndex,
        service: &'a ManagedService,
        ip: IpAddr,
        forwarding: ClusterDsrState,
    ) -> Self {
        Self {
            is_assigned: false,
            ..Self::for_services(groups, vec![service], ip, forwarding)
        }
    }

    /// Whether the VIP must be withdrawn for lack of endpoints. That is the case if all its Services set
    /// `announce-without-endpoints: false` and none of them has an endpoint.
    pub(super) fn lacks_required_endpoints(&self) -> bool {
        self.services
            .iter()
            .all(|service| service.needs_endpoints && !service.has_endpoints)
    }

    /// The node labels that the VIP's Service prefers. Empty if several Services share the VIP.
    pub(super) fn preferred_labels(&self) -> &[(SmolStr, SmolStr)] {
        match self.services.as_slice() {
            [service] => &service.preferred_labels,
            _ => &[],
        }
    }

    /// The node that announces the VIP, according to its Services' status.
    pub(super) fn recorded_owner(&self) -> Option<&str> {
        self.services.iter().find_map(|service| service.recorded_owner(self.ip))
    }

    /// Narrows `nodes` to those that have an endpoint for every Service that needs one. If no node qualifies, an
    /// endpoint for any one of those Services is enough. If still no node qualifies, `nodes` is left unchanged.
    /// Services without endpoints are ignored.
    pub(super) fn retain_endpoint_nodes<T>(
        &self,
        nodes: &mut Vec<T>,
        name: impl Fn(&T) -> &str,
        needs_endpoint: impl Fn(&ManagedService) -> bool,
    ) {
        let demanding: Vec<&ManagedService> = self
            .services
            .iter()
            .copied()
            .filter(|service| needs_endpoint(service) && !service.endpoint_nodes.is_empty())
            .collect();
        if demanding.is_empty() {
            return;
        }

        let serves_all = |node: &T| demanding.iter().all(|service| service.has_endpoint_on(name(node)));
        let serves_any = |node: &T| demanding.iter().any(|service| service.has_endpoint_on(name(node)));
        if nodes.iter().any(serves_all) {
            nodes.retain(serves_all);
        } else if nodes.iter().any(serves_any) {
            nodes.retain(serves_any);
        }
    }

    /// Whether a node may route the VIP. With the `Local` traffic policy, the node needs an endpoint, unless the
    /// Service's endpoints name no nodes.
    pub(super) fn is_routed_by(&self, node: &str) -> bool {
        let needs_endpoint = |service: &&&ManagedService| service.is_traffic_local && !service.are_endpoints_nodeless;
        let local_services = || self.services.iter().filter(needs_endpoint);
        if local_services().next().is_none() {
            return true;
        }

        let mut nodes: Vec<&str> = local_services()
            .flat_map(|service| &service.endpoint_nodes)
            .map(SmolStr::as_str)
            .collect();
        if nodes.is_empty() {
            return local_services().count() < self.services.len();
        }

        self.retain_endpoint_nodes(&mut nodes, |name| name, |service| service.is_traffic_local);
        nodes.contains(&node)
    }
}
