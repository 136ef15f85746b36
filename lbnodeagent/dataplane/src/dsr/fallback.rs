//! Decides whether a whole port is left to kube-proxy, after a firewall has stopped one of its clients.
//!
//! Falling back helps if a network policy admits only nodes and Pods. It breaks the port if the policy admits only some
//! clients, because the other nodes then see this node's IP instead of theirs. The two cases differ in whether a Pod on
//! another node answers the stopped client through kube-proxy.

use std::collections::BTreeSet;
use std::net::IpAddr;

use decisions::endpoint_slice::{NodeNameHash, SliceEndpoints};

/// Whether kube-proxy can serve a port, given the Pods that have `answered` its stopped clients. This node's own Pods
/// prove nothing, because a policy always admits a Pod's own node. Nor does a Pod that isn't listed in `slices`.
pub fn is_proven<'a>(
    answered: &BTreeSet<IpAddr>,
    slices: impl Iterator<Item = &'a SliceEndpoints>,
    local_node: NodeNameHash,
) -> bool {
    let mut endpoints = slices.flat_map(|slice| &slice.endpoints);
    endpoints.any(|endpoint| endpoint.node != Some(local_node) && answered.contains(&endpoint.address))
}

#[cfg(test)]
mod tests {
    use decisions::endpoint_slice::Endpoint;

    use super::*;

    #[test]
    fn only_an_answer_from_another_node_proves_the_fallback() {
        let pod = |host: u8| IpAddr::from([10, 244, 0, host]);
        let endpoints = [(1, Some("a")), (2, Some("b")), (3, None)].map(|(host, node)| Endpoint {
            address: pod(host),
            node: node.map(NodeNameHash::from_name),
            is_ready: true,
        });
        let slices = [SliceEndpoints {
            endpoints: endpoints.into(),
            ..SliceEndpoints::default()
        }];

        let rows: [(&[u8], bool); 5] = [
            (&[], false),
            (&[1], false),
            (&[1, 2], true),
            (&[3], true),
            (&[9], false),
        ];
        for (hosts, expected) in rows {
            let answered = hosts.iter().copied().map(pod).collect();
            let is_proven = is_proven(&answered, slices.iter(), NodeNameHash::from_name("a"));
            assert_eq!(is_proven, expected, "{hosts:?}");
        }
    }
}
