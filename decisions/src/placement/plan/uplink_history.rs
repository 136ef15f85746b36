//! Remembers which links have led to the rest of the network, because a link loses its routes when it goes down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;

use crate::placement::kernel::KernelAddress;
use crate::placement::node_network::{NodeNetwork, Uplinks};

/// Remembers the last interface that had each IP family's default route, so that VIPs don't move when a router
/// disappears.
#[derive(Clone, Debug, Default)]
pub struct UplinkHistory {
    by_family: BTreeMap<Family, u32>,
    known_uplinks: BTreeSet<(Family, u32)>,
    /// The subnets of the working links that have a node IP. If there are no such links, the previous value is kept.
    node_subnets: BTreeSet<(u32, IpNet)>,
}

impl UplinkHistory {
    /// Returns the subnets of links that had a node IP and have been deleted.
    ///
    /// When its node IP's link is deleted, a node also loses contact with its peers. Their subnets then no longer show
    /// which VIPs are local. Without this record, the node would treat those VIPs as routed, and their prefix on the
    /// dummy interface would conflict with the link once it is recreated.
    fn update_deleted_subnets(&mut self, network: &NodeNetwork, node_ips: &[IpAddr]) -> BTreeSet<IpNet> {
        let kernel = &network.kernel;
        let current: BTreeSet<_> = kernel
            .addresses
            .iter()
            .filter(|address| node_ips.contains(&address.ip))
            .filter_map(|address| kernel.link(address.link).filter(|link| network.is_usable(link)))
            .flat_map(|link| std::iter::repeat(link.index).zip(kernel.usable_subnets(link.index)))
            .collect();
        if !current.is_empty() {
            self.node_subnets = current;
        }

        let deleted = self
            .node_subnets
            .iter()
            .filter(|(link, _)| kernel.link(*link).is_none());
        deleted.map(|(_, subnet)| *subnet).collect()
    }

    /// Records the current default routes, and finds the fallback interfaces. An interface is a fallback if it has one
    /// of the `node_ips`, which rules out Pod bridges and tunnels, and isn't loopback. If a default route has
    /// disappeared, the interface that last had it is also a fallback.
    ///
    /// As a result, no VIP moves when a VPN or a second network adds a new default route.
    pub fn update(&mut self, network: &NodeNetwork, node_ips: &[IpAddr]) -> Uplinks {
        let kernel = &network.kernel;
        self.known_uplinks
            .extend(kernel.default_routes.iter().map(|route| (route.family, route.link)));
        self.known_uplinks.retain(|(_, link)| kernel.link(*link).is_some());

        let node_addresses = kernel.addresses.iter().filter(|address| node_ips.contains(&address.ip));
        let (on_loopback, on_uplinks): (Vec<&KernelAddress>, Vec<_>) =
            node_addresses.partition(|address| kernel.link(address.link).is_some_and(|link| link.is_loopback));

        let mut fallbacks = Vec::new();
        for family in [Family::V4, Family::V6] {
            let route = kernel.default_interface(family).map(|link| link.index);
            if let Some(link) = route {
                self.by_family.insert(family, link);
            }

            let last = self.by_family.get(&family).copied().filter(|_| route.is_none());
            let links = last.into_iter().chain(on_uplinks.iter().map(|address| address.link));
            fallbacks.extend(links.map(|link| (family, link)));
        }

        Uplinks {
            fallbacks,
            known: self.known_uplinks.clone(),
            deleted_subnets: self.update_deleted_subnets(network, node_ips),
            loopback_ips: on_loopback.iter().map(|address| address.ip).collect(),
        }
    }
}
