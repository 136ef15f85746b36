//! This node's Linux bridges. With `br_netfilter`, the DSR rules also see frames that are only crossing a bridge on
//! their way to other hosts. To recognise those frames, the rules need to know which MAC addresses are local.

use std::collections::BTreeSet;

use linux::kernel::{KernelSnapshot, Link};
use linux::neighbor::frame::Mac;

/// Kinds of links that can be stacked on a bridge and have a MAC address of their own.
const STACKED_KINDS: [&str; 2] = ["vlan", "macvlan"];

/// A node's bridges, and the MAC addresses that identify bridged frames as meant for the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalBridges {
    /// The bridges' indices. A bridge without a node IP counts too, because it may be connected to the nodes' LAN.
    pub links: BTreeSet<u32>,
    /// The MAC addresses of the bridges, their ports, and any links that may be stacked on a bridge.
    pub macs: BTreeSet<Mac>,
    /// The MAC addresses of the external links, from which this node forwards packets.
    pub source_macs: BTreeSet<Mac>,
}

impl LocalBridges {
    /// Collects the bridges and their MAC addresses. `external_links` are the links on which clients reach the node. If
    /// a bridge isn't one of those links, its veth ports are left out. They belong to Pods, so each new Pod would
    /// otherwise change the DSR table.
    pub fn from_snapshot(kernel: &KernelSnapshot, external_links: &BTreeSet<u32>) -> Self {
        let bridges = kernel.links.iter().filter(|link| link.kind == "bridge");
        let links: BTreeSet<u32> = bridges.map(|link| link.index).collect();
        if links.is_empty() {
            return Self::default();
        }

        let is_local = |link: &&Link| match link.master.filter(|master| links.contains(master)) {
            Some(bridge) => link.kind != "veth" || external_links.contains(&bridge),
            None => links.contains(&link.index) || STACKED_KINDS.contains(&link.kind.as_str()),
        };
        let macs = kernel.links.iter().filter(is_local).filter_map(|link| link.mac);
        let external = external_links.iter().filter_map(|index| kernel.link(*index));
        Self {
            macs: macs.collect(),
            source_macs: external.filter_map(|link| link.mac).collect(),
            links,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each entry in `links` is a link's kind and master. Links are numbered from 1, and the number is used as the
    /// link's index and as every byte of its MAC address.
    fn bridges_of(links: &[(&str, Option<u32>)], external_link: u32) -> (Vec<u32>, Vec<u8>) {
        let links = links.iter().zip(1_u8..).map(|((kind, master), number)| Link {
            index: number.into(),
            kind: (*kind).to_owned(),
            mac: Some([number; 6]),
            master: *master,
            ..Link::default()
        });
        let kernel = KernelSnapshot {
            links: links.collect(),
            ..KernelSnapshot::default()
        };

        let bridges = LocalBridges::from_snapshot(&kernel, &[external_link].into());
        let macs = bridges.macs.iter().map(|[first, ..]| *first);
        (bridges.links.iter().copied().collect(), macs.collect())
    }

    #[test]
    fn node_without_bridge_has_no_addresses() {
        let links = [("bond", None), ("", Some(1)), ("vlan", None), ("veth", None)];
        assert_eq!(bridges_of(&links, 1), (vec![], vec![]));
    }

    #[test]
    fn bridge_has_addresses_of_ports_and_stacked_links() {
        let links = [
            ("bridge", None),
            ("", Some(1)),
            ("veth", Some(1)),
            ("vlan", None),
            ("macvlan", None),
            ("", None),
        ];
        assert_eq!(bridges_of(&links, 1), (vec![1], vec![1, 2, 3, 4, 5]));
    }

    #[test]
    fn pods_on_an_internal_bridge_change_nothing() {
        let links = [("", None), ("bridge", None), ("", Some(2)), ("veth", Some(2))];
        assert_eq!(bridges_of(&links, 1), (vec![2], vec![2, 3]));
    }
}
