//! Tells the links on which outside clients can reach a node from those that lead to its Pods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;
use linux::kernel::{KernelAddress, KernelSnapshot, Link};

/// Returns all links except loopback and the links of Pods. Any link that isn't recognised, such as a VPN's, counts as
/// a client link. So do `vip_links` and the links with a default route, because a node that runs in a container has
/// only veths.
///
/// `pod_networks` are the node's Pod CIDRs. They may be unused, if the CNI plugin assigns addresses itself.
pub fn client_links(kernel: &KernelSnapshot, pod_networks: &[IpNet], vip_links: &BTreeSet<u32>) -> BTreeSet<u32> {
    let default_links = kernel.default_routes.iter().map(|route| route.link);
    let uplinks: BTreeSet<u32> = default_links.chain(vip_links.iter().copied()).collect();

    let is_pod_gateway = |address: &&KernelAddress| pod_networks.iter().any(|net| net.contains(&address.ip));
    let in_subnets = kernel.addresses.iter().filter(|address| is_in_subnet(address));
    let (gateways, others): (Vec<&KernelAddress>, Vec<_>) = in_subnets.partition(is_pod_gateway);
    let [pod_gateways, numbered] =
        [gateways, others].map(|addresses| addresses.iter().map(|address| address.link).collect::<BTreeSet<u32>>());

    let is_pod_port = |link: &Link| link.has_pod_kind() && !numbered.contains(&link.index);
    let other_ports = kernel.links.iter().filter(|link| !is_pod_port(link));
    let bridged_to_outside: BTreeSet<u32> = other_ports.filter_map(|link| link.master).collect();
    let leads_to_pods = |link: &Link| {
        let is_pod_bridge = link.kind == "bridge" && !bridged_to_outside.contains(&link.index);
        is_pod_port(link) || is_pod_bridge || (pod_gateways.contains(&link.index) && !numbered.contains(&link.index))
    };

    let links = kernel.links.iter().filter(|link| !link.is_loopback);
    links
        .filter(|link| uplinks.contains(&link.index) || !leads_to_pods(link))
        .map(|link| link.index)
        .collect()
}

/// Whether an address connects its link to a subnet. Pod links have none, or only link-local and host addresses.
fn is_in_subnet(address: &KernelAddress) -> bool {
    let is_link_local = match address.ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !is_link_local && address.prefix_len < Family::of(address.ip).bits()
}

#[cfg(test)]
mod tests {
    use linux::kernel::{DefaultRoute, RouteOrigin};

    use super::*;

    #[test]
    fn only_pod_links_are_left_out() {
        // Each row has a link's kind, its address, the number of its bridge, and whether clients can arrive on it.
        // Links are numbered from 1. The first has the default route, and the second carries VIPs.
        let rows = [
            ("veth", None, None, true),
            ("veth", None, None, true),
            ("", Some("192.0.2.1/24"), None, true),
            ("vlan", None, None, true),
            ("wireguard", Some("100.64.0.1/32"), None, true),
            ("veth", Some("198.51.100.1/24"), None, true),
            ("bridge", Some("203.0.113.1/24"), None, true),
            ("", None, Some(7), true),
            ("veth", None, Some(7), false),
            ("bridge", Some("172.17.0.1/16"), None, false),
            ("veth", Some("fe80::1/64"), Some(10), false),
            ("veth", Some("10.1.0.1/32"), None, false),
            ("vxlan", Some("169.254.80.1/20"), None, true),
            ("netkit", None, None, false),
            ("openvswitch", Some("10.244.1.1/24"), None, false),
        ];

        let mut kernel = KernelSnapshot::default();
        kernel.default_routes.push(DefaultRoute {
            family: Family::V4,
            link: 1,
            metric: 0,
            gateway: None,
            origin: RouteOrigin::Other,
        });
        for ((kind, address, master, _), index) in rows.into_iter().zip(1..) {
            kernel.links.push(Link {
                index,
                kind: kind.to_owned(),
                master,
                ..Link::default()
            });
            let address = address.map(|text| text.parse::<IpNet>().unwrap());
            let address = address.map(|net| KernelAddress::new(index, net.addr(), net.prefix_len()));
            kernel.addresses.extend(address);
        }

        let links = client_links(&kernel, &["10.244.1.0/24".parse().unwrap()], &[2].into());
        for (row, index) in rows.iter().zip(1..) {
            assert_eq!(links.contains(&index), row.3, "{row:?}");
        }
    }
}
