//! Collects the IP addresses that are allowed to contact this agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use decisions::placement::api_cache::PeerAddresses;

use super::member::LiveMembers;

/// The interface addresses that each node's agent has gossiped. They stay allowed for as long as the Node exists,
/// because a node that gossip has declared dead may still be running.
#[derive(Debug, Default)]
pub struct AllowedNodeAddresses(BTreeMap<String, BTreeSet<IpAddr>>);

impl AllowedNodeAddresses {
    /// Records the addresses that the members currently report. Returns all recorded addresses, together with the
    /// addresses in the Node objects.
    pub fn update(&mut self, nodes: &PeerAddresses, live_members: &LiveMembers) -> BTreeSet<IpAddr> {
        self.0
            .retain(|name, _| nodes.contains_key(name) || live_members.contains_key(name));

        for (name, member) in live_members {
            let reported = member.meta.subnets.iter().map(ipnet::IpNet::addr);
            let addresses = self.0.entry(name.clone()).or_default();
            // New addresses replace the old ones, unless the agent has just started and reports none yet.
            if !member.meta.subnets.is_empty() {
                addresses.clear();
            }
            addresses.extend(reported.chain([member.addr.ip()]));
        }

        let reported = self.0.values().flatten().copied();
        reported.chain(nodes.values().flatten().copied()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::{Member, NodeMeta};

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn member(name: &str, addr: &str, subnets: &[&str]) -> (String, Member) {
        let meta = NodeMeta {
            subnets: subnets.iter().map(|text| text.parse().unwrap()).collect(),
            ..NodeMeta::default()
        };
        Member::for_test(name, addr, meta).into_entry()
    }

    #[test]
    fn reported_addresses_last_while_node_exists() {
        let mut addresses = AllowedNodeAddresses::default();
        let nodes: PeerAddresses = [("a".into(), vec![ip("192.0.2.1")]), ("b".into(), vec![ip("192.0.2.2")])].into();
        let live_members: LiveMembers = [
            member("a", "192.0.2.1", &["198.51.100.1/24", "2001:db8::1/64"]),
            member("c", "192.0.2.3", &[]),
        ]
        .into();

        let expected: BTreeSet<IpAddr> = ["192.0.2.1", "192.0.2.2", "192.0.2.3", "198.51.100.1", "2001:db8::1"]
            .map(ip)
            .into();
        assert_eq!(
            addresses.update(&nodes, &live_members),
            expected,
            "a member that is no Node counts while it is one"
        );

        let gone = addresses.update(&nodes, &LiveMembers::new());
        assert!(gone.contains(&ip("198.51.100.1")), "gossip gave it up, its Node exists");
        assert!(!gone.contains(&ip("192.0.2.3")), "no Node and no member");

        let moved: LiveMembers = [member("a", "192.0.2.1", &["198.51.100.7/24"])].into();
        let moved = addresses.update(&nodes, &moved);
        assert!(moved.contains(&ip("198.51.100.7")) && !moved.contains(&ip("198.51.100.1")));

        let deleted = addresses.update(&PeerAddresses::new(), &LiveMembers::new());
        assert_eq!(deleted, BTreeSet::new());
    }
}
