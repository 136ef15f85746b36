//! Election of a VIP's owner: a pure function of the candidates and the address.
//!
//! Every agent computes it alone and all come to the same answer, without coordination and without the
//! API server. Only the address counts, so Services that share one agree.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;

use sha2::{Digest, Sha256};

/// The candidates in the order of their claim to a VIP: the first owns it, the second stands by.
///
/// The order is that of the SHA-256 digests of `<node>#<ip>`, smallest first, as `PureLB` has it.
pub fn order<'a>(candidates: impl IntoIterator<Item = &'a str>, ip: IpAddr) -> Vec<&'a str> {
    let mut nodes: Vec<&str> = candidates.into_iter().collect();
    sort(&mut nodes, |node| node, ip);
    nodes
}

/// Puts candidates into [`order`].
pub fn sort<T>(candidates: &mut [T], name: impl Fn(&T) -> &str, ip: IpAddr) {
    sort_by_key(candidates, name, &ip.to_string());
}

/// How many of each order are remembered: beyond, all of these nodes are out of the question.
const FIRSTS: usize = 8;
/// For how many VIPs, in some 40 bytes each. Beyond, all is forgotten and computed anew.
const MOST: usize = 1 << 16;

/// The [`order`] of some nodes for any VIP, whose beginning is remembered: to compute it takes a digest for each node.
#[derive(Debug, Default)]
pub struct Orders {
    nodes: Vec<String>,
    /// The first ones, as places in `nodes`; what is none stands for nobody.
    firsts: RefCell<HashMap<IpAddr, [u16; FIRSTS]>>,
}

impl Orders {
    /// Orders of these nodes.
    pub fn among<'a>(nodes: impl Iterator<Item = &'a String>) -> Self {
        Self {
            nodes: nodes.cloned().collect(),
            firsts: RefCell::default(),
        }
    }

    /// Forgets what is remembered, unless it is of these nodes.
    pub fn keep<'a>(&mut self, nodes: impl Iterator<Item = &'a String> + Clone) {
        if !nodes.clone().eq(&self.nodes) {
            *self = Self::among(nodes);
        }
    }

    /// The nodes in their order for a VIP. Whoever reads on after the first ones has all digests computed.
    pub fn of(&self, ip: IpAddr) -> impl Iterator<Item = &str> {
        let firsts = self.firsts(ip).into_iter();
        let firsts = firsts.filter_map(|place| self.nodes.get(usize::from(place)));
        let rest = (self.nodes.len() > FIRSTS).then_some(ip).into_iter();
        let rest = rest.flat_map(|ip| order(self.nodes.iter().map(String::as_str), ip));
        firsts.map(String::as_str).chain(rest.skip(FIRSTS))
    }

    fn firsts(&self, ip: IpAddr) -> [u16; FIRSTS] {
        let mut known = self.firsts.borrow_mut();
        if known.len() >= MOST && !known.contains_key(&ip) {
            known.clear();
        }
        *known.entry(ip).or_insert_with(|| {
            let mut all: Vec<(u16, &String)> = (0..u16::MAX).zip(&self.nodes).collect();
            sort(&mut all, |(_, node)| node, ip);
            let mut firsts = [u16::MAX; FIRSTS];
            for (first, (place, _)) in firsts.iter_mut().zip(all) {
                *first = place;
            }
            firsts
        })
    }
}

/// The first of [`order`].
pub fn owner<'a>(candidates: impl IntoIterator<Item = &'a str>, ip: IpAddr) -> Option<&'a str> {
    let key = ip.to_string();
    candidates.into_iter().min_by_key(|node| (digest(node, &key), *node))
}

fn sort_by_key<T>(candidates: &mut [T], name: impl Fn(&T) -> &str, key: &str) {
    // No two digests are equal.
    candidates.sort_by_cached_key(|candidate| digest(name(candidate), key));
}

fn digest(node: &str, key: &str) -> [u8; 32] {
    let mut hash = Sha256::new();
    hash.update(node.as_bytes());
    hash.update(b"#");
    hash.update(key.as_bytes());
    hash.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MASTER: &str = "tiny-cilium-master-188-1.k8s.tcinternal";
    const W11: &str = "tiny-cilium-worker-188-11.k8s.tcinternal";
    const W12: &str = "tiny-cilium-worker-188-12.k8s.tcinternal";

    #[test]
    fn the_order_is_that_of_a_known_cluster() {
        for (ip, expected) in [
            ("10.31.188.64", [W11, W12, MASTER]),
            ("10.31.188.65", [MASTER, W12, W11]),
            ("10.31.188.66", [W11, MASTER, W12]),
            ("10.31.188.100", [W12, W11, MASTER]),
        ] {
            assert_eq!(order([MASTER, W11, W12], ip.parse().unwrap()), expected, "{ip}");
        }
    }

    #[test]
    fn the_order_meets_the_vectors_of_the_upstream_project() {
        let nodes = ["test-node0", "test-node1", "test-node2"];
        for (key, winner) in [
            ("test-key", "test-node0"),
            ("test-key-nodeXX", "test-node1"),
            ("test-key-foo", "test-node2"),
        ] {
            let mut nodes = nodes;
            sort_by_key(&mut nodes, |node| node, key);
            assert_eq!(nodes.first(), Some(&winner), "{key}");
        }
    }

    proptest! {
        #[test]
        fn what_is_remembered_is_the_order(
            ips in prop::collection::vec(any::<std::net::Ipv4Addr>(), 1..4),
            rounds in prop::collection::vec(prop::collection::btree_set("[a-z]{1,4}", 0..20), 1..4),
        ) {
            let mut orders = Orders::default();
            for nodes in &rounds {
                orders.keep(nodes.iter());
                for ip in ips.iter().chain(&ips) {
                    let remembered: Vec<&str> = orders.of((*ip).into()).collect();
                    prop_assert_eq!(remembered, order(nodes.iter().map(String::as_str), (*ip).into()));
                }
            }
        }

        /// A node that leaves moves only the VIPs it owned, and each to its standby.
        #[test]
        fn only_the_vips_of_a_lost_node_move(ip: std::net::Ipv4Addr, nodes in prop::collection::btree_set("[a-z]{1,8}", 2..9)) {
            let ip = IpAddr::V4(ip);
            let all: Vec<&str> = nodes.iter().map(String::as_str).collect();
            let before = order(all.clone(), ip);
            prop_assert_eq!(owner(all.clone(), ip), before.first().copied());
            for lost in &all {
                let after = owner(all.iter().copied().filter(|node| node != lost), ip);
                let expected = before.iter().copied().find(|node| node != lost);
                prop_assert_eq!(after, expected);
            }
        }
    }
}
