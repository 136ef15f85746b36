//! Separates the links that CNI plugins create for each Pod from the node's own links.
//!
//! A node can have thousands of Pod links, and they come and go all the time. None of them affects a VIP, so the agent
//! leaves them out of its snapshots and ignores their changes. The kind of a link isn't enough to recognise them,
//! because the uplink of a node that runs in a container is a veth too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use regex::Regex;

use super::{KernelAddress, KernelSnapshot, Link};
use crate::interface_pattern::is_plain_name;

/// Container runtimes name a container's NICs `eth0`, `eth1` and so on. Even without an address, such a NIC can answer
/// ARP requests for the node's VIPs.
const NIC_NAME_PREFIX: &str = "eth";

/// The links that count as the node's own, even if they look like Pod links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkSelection {
    /// Interface names and regular expressions.
    pub interfaces: BTreeSet<String>,
    pub node_ips: Vec<IpAddr>,
}

/// Removes Pod links from snapshots, and remembers the remaining links so that it can classify later changes.
///
/// A Pod link is a veth, netkit or ifb link that isn't selected, has no default route, isn't a port of an uplink, and
/// has only [Pod addresses](Self::is_pod_address). A link that was kept once is kept until it is deleted, so that an
/// uplink that loses its addresses doesn't appear to be gone.
#[derive(Debug, Default)]
pub struct PodLinkFilter {
    selection: LinkSelection,
    patterns: Vec<Regex>,
    kept: BTreeMap<u32, Link>,
    /// The links that are selected, or have had a default route, a node IP or a VIP.
    uplinks: BTreeSet<u32>,
    /// The /32 and /128 addresses of the kept links that are of a Pod link's kind.
    pod_gateways: BTreeSet<IpAddr>,
}

impl PodLinkFilter {
    /// Sets the selection for the next snapshot, and returns whether it has changed.
    pub fn select(&mut self, selection: LinkSelection) -> bool {
        if selection == self.selection {
            return false;
        }

        let patterns = selection.interfaces.iter().filter(|text| !is_plain_name(text));
        self.patterns = patterns.filter_map(|pattern| Regex::new(pattern).ok()).collect();
        self.selection = selection;
        true
    }

    /// Removes the Pod links and their addresses from a complete snapshot, and sorts the rest by link. The link
    /// `dummy`, which is for routed VIPs, is always kept.
    pub fn remove_pod_links(&mut self, kernel: &mut KernelSnapshot, dummy: u32) {
        let links = std::mem::take(&mut kernel.links);
        let mut links: BTreeMap<u32, Link> = links.into_iter().map(|link| (link.index, link)).collect();
        self.update_uplinks(kernel, &links);

        let is_kept = |link: &&Link| {
            let index = link.index;
            index == dummy || self.uplinks.contains(&index) || self.kept.contains_key(&index) || !self.may_be_pod(link)
        };
        let mut kept: BTreeSet<u32> = links.values().filter(is_kept).map(|link| link.index).collect();

        // Start with the addresses of the kept links, so that no further link is kept for an address that they have.
        self.pod_gateways.clear();
        let mut addresses: Vec<&KernelAddress> = kernel.addresses.iter().collect();
        addresses.sort_by_key(|address| (!kept.contains(&address.link), address.link));
        for address in addresses {
            if self.is_pod_address(address) {
                continue;
            }
            kept.insert(address.link);
            if address.is_host_prefix() && links.get(&address.link).is_some_and(Link::has_pod_kind) {
                self.pod_gateways.insert(address.ip);
            }
        }

        links.retain(|index, _| kept.contains(index));
        kernel.links = links.values().cloned().collect();
        kernel.addresses.retain(|address| links.contains_key(&address.link));
        kernel.addresses.sort_by_key(|it| (it.ip.is_ipv6(), it.link));
        self.kept = links;
    }

    fn update_uplinks(&mut self, kernel: &KernelSnapshot, links: &BTreeMap<u32, Link>) {
        let is_served = |it: &&KernelAddress| it.is_managed || self.selection.node_ips.contains(&it.ip);
        let with_address = kernel.addresses.iter().filter(is_served).map(|address| address.link);
        let with_route = kernel.default_routes.iter().map(|route| route.link);
        let selected = links.values().filter(|link| self.is_selected(link));

        let mut uplinks = self.uplinks.clone();
        uplinks.extend(with_address.chain(with_route).chain(selected.map(|link| link.index)));
        uplinks.retain(|index| links.contains_key(index));
        self.uplinks = uplinks;
    }

    /// The links in the last snapshot, by index.
    pub const fn kept_links(&self) -> &BTreeMap<u32, Link> {
        &self.kept
    }

    /// Whether a link is a Pod link, provided that it has neither a default route nor an address of the node. The ports
    /// of an uplink aren't, because DSR needs their MAC addresses.
    pub fn may_be_pod(&self, link: &Link) -> bool {
        link.has_pod_kind()
            && !link.name.starts_with(NIC_NAME_PREFIX)
            && !self.is_selected(link)
            && link.master.is_none_or(|master| !self.uplinks.contains(&master))
    }

    /// Whether a Pod link can have this address: an IPv6 link-local address, or a host address that a kept link has
    /// too. The `ptp` CNI plugin adds the same gateway address to the links of all Pods.
    pub fn is_pod_address(&self, address: &KernelAddress) -> bool {
        let is_link_local = matches!(address.ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let is_gateway = address.is_host_prefix() && self.pod_gateways.contains(&address.ip);
        (is_link_local || is_gateway) && !address.is_managed && !self.selection.node_ips.contains(&address.ip)
    }

    fn is_selected(&self, link: &Link) -> bool {
        self.selection.interfaces.contains(&link.name)
            || (!link.has_cni_name() && self.patterns.iter().any(|pattern| pattern.is_match(&link.name)))
    }
}

#[cfg(test)]
mod tests {
    use crds::Family;
    use ipnet::IpNet;

    use super::*;
    use crate::placement::kernel::{DefaultRoute, RouteOrigin};

    /// A link's name, kind, address and master, and whether it is kept. Links are numbered from 1.
    const LINKS: [(&str, &str, &str, Option<u32>, bool); 20] = [
        ("uplink", "veth", "fe80::1/64", None, true),
        ("kube-lb0", "veth", "", None, true),
        ("br0", "bridge", "192.0.2.1/24", None, true),
        ("veth1", "veth", "", Some(3), true),
        ("cni0", "bridge", "10.244.0.1/24", None, true),
        ("veth2", "veth", "fe80::2/64", Some(5), false),
        ("cali1", "veth", "fe80::3/64", None, false),
        ("lxc1", "netkit", "", None, false),
        ("ptp1", "veth", "10.245.0.1/32", None, true),
        ("ptp2", "veth", "10.245.0.1/32", None, false),
        ("numbered", "veth", "169.254.0.1/31", None, true),
        ("eth1", "veth", "", None, true),
        ("veth3", "veth", "", None, true),
        ("dmz7", "veth", "", None, true),
        ("vethdmz", "veth", "", None, false),
        ("ens3.10", "vlan", "", None, true),
        ("swp1", "veth", "192.0.2.1/32", None, true),
        ("swp2", "veth", "192.0.2.1/32", None, true),
        ("bwp1", "ifb", "fe80::4/64", None, false),
        ("bwpdmz", "ifb", "", None, false),
    ];

    fn snapshot() -> KernelSnapshot {
        let mut kernel = KernelSnapshot::default();
        for (index, (name, kind, address, master, _)) in (1..).zip(LINKS) {
            kernel.links.push(Link {
                index,
                name: name.into(),
                kind: kind.into(),
                master,
                ..Link::default()
            });
            let to_address = |net: IpNet| KernelAddress::new(index, net.addr(), net.prefix_len());
            kernel.addresses.extend(address.parse().map(to_address));
        }
        kernel.default_routes.push(DefaultRoute {
            family: Family::V4,
            link: 1,
            metric: 0,
            gateway: None,
            origin: RouteOrigin::Other,
        });
        kernel
    }

    fn kept_names(filter: &mut PodLinkFilter, mut kernel: KernelSnapshot) -> Vec<String> {
        filter.remove_pod_links(&mut kernel, 2);
        assert!(kernel.addresses.iter().all(|it| kernel.link(it.link).is_some()));
        kernel.links.into_iter().map(|link| link.name).collect()
    }

    #[test]
    fn only_pod_links_are_removed_even_after_others_lose_their_addresses() {
        let mut filter = PodLinkFilter::default();
        filter.select(LinkSelection {
            interfaces: ["veth3", "dmz.*", "("].map(String::from).into(),
            node_ips: vec!["192.0.2.1".parse().unwrap()],
        });
        let expected: Vec<&str> = LINKS.iter().filter(|row| row.4).map(|row| row.0).collect();
        assert_eq!(kept_names(&mut filter, snapshot()), expected);

        let bare = KernelSnapshot {
            links: snapshot().links,
            ..KernelSnapshot::default()
        };
        assert_eq!(kept_names(&mut filter, bare), expected);
    }

    #[test]
    fn pod_gateway_stays_on_one_link_when_its_pod_stops() {
        let mut filter = PodLinkFilter::default();
        kept_names(&mut filter, snapshot());

        let mut kernel = snapshot();
        kernel.links.retain(|link| link.index != 9);
        kernel.addresses.retain(|address| address.link != 9);
        assert!(kept_names(&mut filter, kernel).contains(&"ptp2".to_owned()));
    }
}
