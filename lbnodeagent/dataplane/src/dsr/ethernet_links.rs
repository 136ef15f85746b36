//! Finds the links on which a LAN client can reach a VIP that is announced on another link. By default, Linux answers
//! ARP requests for a VIP on every NIC, so a client may learn the MAC address of a second NIC on the same switch.

use std::collections::BTreeSet;

use linux::kernel::{KernelSnapshot, Link};

/// The kinds of link that connect a node to a switch. A physical NIC has no kind, and a node in a container has veths.
/// VPNs and overlay networks are left out, because a peer may have no path to their clients.
const LAN_KINDS: [&str; 9] = ["", "bond", "bridge", "dsa", "ipvlan", "macvlan", "team", "veth", "vlan"];

/// Returns those of the [`client_links`](crate::port_filter::client_links) that are connected to an Ethernet LAN.
pub fn ethernet_links(kernel: &KernelSnapshot, client_links: &BTreeSet<u32>) -> BTreeSet<u32> {
    let is_ethernet = |link: &&Link| link.is_running() && link.mac.is_some() && LAN_KINDS.contains(&link.kind.as_str());
    let links = kernel.links.iter().filter(is_ethernet).map(|link| link.index);
    links.filter(|index| client_links.contains(index)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vpn_overlay_and_pod_links_are_left_out() {
        // Each row has a link's kind, whether it has a MAC address, and whether clients can arrive on it.
        let rows = [
            (("", true, true), true),
            (("bond", true, true), true),
            (("vlan", true, true), true),
            (("macvlan", true, true), true),
            (("", false, true), false),
            (("wireguard", false, true), false),
            (("tun", true, true), false),
            (("vxlan", true, true), false),
            (("veth", true, false), false),
            (("bridge", true, false), false),
        ];
        for ((kind, has_mac, is_client_link), expected) in rows {
            let mut kernel = KernelSnapshot::default();
            kernel.links.push(Link {
                index: 2,
                kind: kind.to_owned(),
                mac: has_mac.then_some([2, 0, 0, 0, 0, 1]),
                is_up: true,
                has_carrier: true,
                ..Link::default()
            });
            let client_links = is_client_link.then_some(2).into_iter().collect();
            assert_eq!(ethernet_links(&kernel, &client_links).contains(&2), expected, "{kind}");
        }
    }
}
