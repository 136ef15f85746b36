//! Elects a VIP's owner, as a pure function of the candidates and the VIP.
//!
//! Each agent runs the election independently. All agents elect the same owner without coordinating or contacting the
//! API server. The ranking depends on the VIP rather than the Service, so Services that share a VIP get the same owner.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;

use sha2::{Digest, Sha256};

/// Ranks the candidates for a VIP. The first is the owner, and the second is the standby.
///
/// As in PureLB, nodes are sorted by the SHA-256 digest of `<node>#<ip>`, smallest first.
pub fn rank_nodes<'a>(candidates: impl IntoIterator<Item = &'a str>, ip: IpAddr) -> Vec<&'a str> {
    let mut nodes: Vec<&str> = candidates.into_iter().collect();
    sort_by_rank(&mut nodes, |node| node, ip);
    nodes
}

/// Sorts candidates into the order of [`rank_nodes`].
pub fn sort_by_rank<T>(candidates: &mut [T], name: impl Fn(&T) -> &str, ip: IpAddr) {
    let key = ip.to_string();
    // No tie-break is needed, because different nodes have different digests.
    candidates.sort_by_cached_key(|candidate| node_vip_digest(name(candidate), &key));
}

/// Number of top-ranked nodes that are cached per VIP. The rest of the ranking is needed only if no cached node is
/// eligible.
const CACHED_RANKS: usize = 8;
/// Maximum number of cached rankings, each of which takes about 40 bytes. The cache is cleared when it is full.
const MAX_CACHED_VIPS: usize = 1 << 16;

/// Caches the top of each VIP's ranking, because [`rank_nodes`] has to compute a SHA-256 digest for every node.
#[derive(Debug, Default)]
pub struct ElectionCache {
    nodes: Vec<String>,
    /// Each VIP's top-ranked nodes, as indexes into `nodes`. If there are too few nodes, the array is padded with
    /// `u16::MAX`.
    top_ranks: RefCell<HashMap<IpAddr, [u16; CACHED_RANKS]>>,
}

impl ElectionCache {
    pub fn for_nodes<'a>(nodes: impl Iterator<Item = &'a String>) -> Self {
        Self {
            nodes: nodes.cloned().collect(),
            top_ranks: RefCell::default(),
        }
    }

    /// Clears the cache if the nodes have changed.
    pub fn set_nodes<'a>(&mut self, nodes: impl Iterator<Item = &'a String> + Clone) {
        if !nodes.clone().eq(&self.nodes) {
            *self = Self::for_nodes(nodes);
        }
    }

    /// Iterates over the nodes in rank order for a VIP. Reading past the cached ranks computes every node's digest.
    pub fn ranked_nodes(&self, ip: IpAddr) -> impl Iterator<Item = &str> {
        let top = self
            .cached_top_ranks(ip)
            .into_iter()
            .filter_map(|index| self.nodes.get(usize::from(index)));
        let rest = (self.nodes.len() > CACHED_RANKS)
            .then_some(ip)
            .into_iter()
            .flat_map(|ip| rank_nodes(self.nodes.iter().map(String::as_str), ip));
        top.map(String::as_str).chain(rest.skip(CACHED_RANKS))
    }

    fn cached_top_ranks(&self, ip: IpAddr) -> [u16; CACHED_RANKS] {
        let mut cache = self.top_ranks.borrow_mut();
        if cache.len() >= MAX_CACHED_VIPS && !cache.contains_key(&ip) {
            cache.clear();
        }

        *cache.entry(ip).or_insert_with(|| {
            let mut indexed: Vec<(u16, &String)> = (0..u16::MAX).zip(&self.nodes).collect();
            sort_by_rank(&mut indexed, |(_, node)| node, ip);
            std::array::from_fn(|rank| indexed.get(rank).map_or(u16::MAX, |(index, _)| *index))
        })
    }
}

/// Returns the node that [`rank_nodes`] would put first.
pub fn elect_owner<'a>(candidates: impl IntoIterator<Item = &'a str>, ip: IpAddr) -> Option<&'a str> {
    let key = ip.to_string();
    let rank = |node: &&'a str| (node_vip_digest(node, &key), *node);
    candidates.into_iter().min_by_key(rank)
}

fn node_vip_digest(node: &str, key: &str) -> [u8; 32] {
    let hash = Sha256::new().chain_update(node).chain_update("#").chain_update(key);
    hash.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MASTER: &str = "tiny-cilium-master-188-1.k8s.tcinternal";
    const WORKER_11: &str = "tiny-cilium-worker-188-11.k8s.tcinternal";
    const WORKER_12: &str = "tiny-cilium-worker-188-12.k8s.tcinternal";

    #[test]
    fn ranking_matches_known_cluster() {
        for (ip, expected) in [
            ("10.31.188.64", [WORKER_11, WORKER_12, MASTER]),
            ("10.31.188.65", [MASTER, WORKER_12, WORKER_11]),
            ("10.31.188.66", [WORKER_11, MASTER, WORKER_12]),
            ("10.31.188.100", [WORKER_12, WORKER_11, MASTER]),
        ] {
            assert_eq!(
                rank_nodes([MASTER, WORKER_11, WORKER_12], ip.parse().unwrap()),
                expected,
                "{ip}"
            );
        }
    }

    #[test]
    fn ranking_matches_purelb_test_vectors() {
        let nodes = ["test-node0", "test-node1", "test-node2"];
        for (key, winner) in [
            ("test-key", "test-node0"),
            ("test-key-nodeXX", "test-node1"),
            ("test-key-foo", "test-node2"),
        ] {
            let first = nodes.into_iter().min_by_key(|node| node_vip_digest(node, key));
            assert_eq!(first, Some(winner), "{key}");
        }
    }

    proptest! {
        #[test]
        fn cached_ranking_equals_computed(
            ips in prop::collection::vec(any::<std::net::Ipv4Addr>(), 1..4),
            rounds in prop::collection::vec(prop::collection::btree_set("[a-z]{1,4}", 0..20), 1..4),
        ) {
            let mut cache = ElectionCache::default();
            for nodes in &rounds {
                cache.set_nodes(nodes.iter());
                for ip in ips.iter().chain(&ips) {
                    let cached: Vec<&str> = cache.ranked_nodes((*ip).into()).collect();
                    prop_assert_eq!(cached, rank_nodes(nodes.iter().map(String::as_str), (*ip).into()));
                }
            }
        }

        /// When a node is removed, each of its VIPs moves to that VIP's standby, and no other VIP moves.
        #[test]
        fn only_vips_of_lost_node_move(
            ip: std::net::Ipv4Addr,
            nodes in prop::collection::btree_set("[a-z]{1,8}", 2..9),
        ) {
            let ip = IpAddr::V4(ip);
            let names: Vec<&str> = nodes.iter().map(String::as_str).collect();
            let before = rank_nodes(names.clone(), ip);
            prop_assert_eq!(elect_owner(names.clone(), ip), before.first().copied());
            for lost in &names {
                let after = elect_owner(names.iter().copied().filter(|node| node != lost), ip);
                let expected = before.iter().copied().find(|node| node != lost);
                prop_assert_eq!(after, expected);
            }
        }
    }
}
