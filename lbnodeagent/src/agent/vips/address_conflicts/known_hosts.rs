//! Remembers the hosts that have replied to conflict probes.
//!
//! To find out whether a host is one of the nodes, the agent *questions* it: it sends the host a request for a node IP.
//! Trying every node IP takes two frames each, which is too many to repeat with every probe. However, frames can be
//! lost and hosts can join the cluster later, so known hosts are still questioned slowly, with one node IP at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;
use linux::conflict_probe::AnsweringHost;
use linux::neighbor::frame::Mac;

/// The minimum time between two requests that check whether the same host has a node IP.
const HOST_QUESTION_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time between any two requests for node IPs, across all hosts.
const QUESTION_SPACING: Duration = Duration::from_secs(1);
/// How long a host is remembered after the last probe of its addresses.
const HOST_TTL: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct KnownHosts {
    hosts: BTreeMap<Mac, KnownHost>,
    node_addresses: BTreeSet<IpAddr>,
    next_question_at: Uptime,
}

#[derive(Debug)]
struct KnownHost {
    node_address: Option<IpAddr>,
    /// The number of requests for node IPs that have been sent so far. It selects the node IP for the next request.
    questions: usize,
    asked_at: Uptime,
    probed_at: Uptime,
}

impl KnownHosts {
    /// Returns the hosts in `expected` that are already known. At most one of them is paired with a node IP. The probe
    /// asks that host for the IP, to find out whether the host is a node.
    pub(super) fn plan_questions(
        &mut self,
        now: Uptime,
        expected: &BTreeSet<Mac>,
        node_addresses: &BTreeSet<IpAddr>,
    ) -> BTreeMap<Mac, Option<IpAddr>> {
        self.node_addresses.clone_from(node_addresses);
        self.hosts.retain(|_, host| {
            now < host.probed_at + HOST_TTL && host.node_address.is_none_or(|ip| node_addresses.contains(&ip))
        });

        let mut questions = BTreeMap::new();
        for (mac, host) in self.hosts.iter_mut().filter(|(mac, _)| expected.contains(*mac)) {
            host.probed_at = now;
            questions.insert(*mac, None);
        }

        // To avoid starvation, only the host that has waited longest may be asked for a node IP. If that host isn't
        // part of this probe, no host is asked.
        let foreign = self.hosts.iter_mut().filter(|(_, host)| host.node_address.is_none());
        if let Some((mac, host)) = foreign.min_by_key(|(_, host)| host.asked_at)
            && let Some(question) = questions.get_mut(mac)
            && now >= self.next_question_at.max(host.asked_at + HOST_QUESTION_INTERVAL)
        {
            let position = host.questions % node_addresses.len().max(1);
            *question = node_addresses.iter().nth(position).copied();
            host.questions += 1;
            host.asked_at = now;
            self.next_question_at = now + QUESTION_SPACING;
        }
        questions
    }

    /// Records the hosts that replied to a probe. If an earlier probe identified a host as a node, its node IP is added
    /// to the answer.
    pub(super) fn merge_answers(&mut self, now: Uptime, answers: &mut BTreeMap<IpAddr, AnsweringHost>) {
        for (ip, answer) in answers {
            let host = self.hosts.entry(answer.mac).or_insert(KnownHost {
                node_address: None,
                questions: 0,
                asked_at: now,
                probed_at: now,
            });
            host.node_address = answer.node_address.or(host.node_address);

            // If the VIP is itself a node IP, the reply must still count as a conflict.
            if !self.node_addresses.contains(ip) {
                answer.node_address = host.node_address;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = [2; 6];

    fn ip(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    fn plan(hosts: &mut KnownHosts, second: u64, nodes: [u8; 2]) -> BTreeMap<Mac, Option<IpAddr>> {
        hosts.plan_questions(Uptime::from_secs(second), &[MAC].into(), &nodes.map(ip).into())
    }

    fn merge(hosts: &mut KnownHosts, vip: IpAddr, node_address: Option<IpAddr>) -> Option<IpAddr> {
        let mut answers = [(vip, AnsweringHost { mac: MAC, node_address })].into();
        hosts.merge_answers(Uptime::ZERO, &mut answers);
        answers[&vip].node_address
    }

    #[test]
    fn foreign_host_is_slowly_asked_for_every_node_address() {
        let mut hosts = KnownHosts::default();
        assert!(plan(&mut hosts, 0, [1, 2]).is_empty());
        merge(&mut hosts, ip(9), None);

        let questions: Vec<_> = (1..20)
            .filter_map(|second| plan(&mut hosts, second, [1, 2])[&MAC])
            .collect();
        assert_eq!(questions, [1, 2, 1].map(ip));
        assert!(plan(&mut hosts, 90, [1, 2]).is_empty(), "it is forgotten");
    }

    #[test]
    fn node_stays_identified_until_it_leaves_the_cluster() {
        let mut hosts = KnownHosts::default();
        merge(&mut hosts, ip(9), Some(ip(1)));

        assert_eq!(plan(&mut hosts, 10, [1, 2])[&MAC], None);
        assert_eq!(merge(&mut hosts, ip(8), None), Some(ip(1)));
        assert_eq!(merge(&mut hosts, ip(1), None), None, "its own address");
        assert!(plan(&mut hosts, 20, [2, 3]).is_empty());
    }
}
