//! A VIP and the Services that share it: what they ask of the nodes.

use std::net::IpAddr;

use smol_str::SmolStr;

use super::{Announced, ClusterForwarding};

/// A VIP and the Services that share it: one verdict for all, since they have one address.
pub(super) struct Vip<'a> {
    pub(super) ip: IpAddr,
    pub(super) users: Vec<&'a Announced>,
    /// Whether it is elected by the labels of nodes.
    pub(super) heeds_labels: bool,
    pub(super) forwarding: ClusterForwarding,
}

impl Vip<'_> {
    /// Whether all its Services want it announced only while they have endpoints, and none has.
    pub(super) fn is_unwanted(&self) -> bool {
        self.users
            .iter()
            .all(|service| service.needs_endpoints && !service.has_endpoints)
    }

    /// Whether it was ever announced by anybody.
    pub(super) fn was_announced(&self) -> bool {
        self.announcer().is_some()
    }

    /// Node that announces the VIP, according to its Services.
    pub(super) fn announcer(&self) -> Option<&str> {
        self.users.iter().find_map(|service| service.announcer(self.ip))
    }

    /// Leaves those names that serve its Services well: with endpoints of all that ask for them, else of any; all of
    /// them if none has any. A Service that has no endpoints asks for nothing.
    pub(super) fn retain_served<T>(
        &self,
        nodes: &mut Vec<T>,
        name: impl Fn(&T) -> &str,
        asks: impl Fn(&Announced) -> bool,
    ) {
        let users = self.users.iter().copied();
        let asking: Vec<&Announced> = users
            .filter(|service| asks(service) && !service.endpoint_nodes.is_empty())
            .collect();
        if asking.is_empty() {
            return;
        }
        let serves_all = |node: &T| asking.iter().all(|service| service.has_endpoint_on(name(node)));
        let serves_any = |node: &T| asking.iter().any(|service| service.has_endpoint_on(name(node)));
        if nodes.iter().any(serves_all) {
            nodes.retain(serves_all);
        } else if nodes.iter().any(serves_any) {
            nodes.retain(serves_any);
        }
    }

    /// Whether a node may route it: one with a ready endpoint where the traffic policy is Local. Endpoints without a node exclude no node.
    pub(super) fn is_routed_by(&self, node: &str) -> bool {
        let needs_endpoint = |service: &&&Announced| service.is_traffic_local && !service.are_endpoints_nodeless;
        let local = || self.users.iter().filter(needs_endpoint);
        if local().next().is_none() {
            return true;
        }
        let mut nodes: Vec<&str> = local()
            .flat_map(|service| &service.endpoint_nodes)
            .map(SmolStr::as_str)
            .collect();
        if nodes.is_empty() {
            return local().count() < self.users.len();
        }
        self.retain_served(&mut nodes, |name| name, |service| service.is_traffic_local);
        nodes.contains(&node)
    }
}
