//! Assignment of watches: a few nodes watch each node, however many nodes and VIPs there are.
//!
//! The nodes of a subnet form a ring, in an order that each of them computes from gossip alone, and each watches the next ones. A node
//! without neighbours in its subnet is watched over routers, by the nodes before it in the ring of all nodes. All other nodes check a
//! node only after an alert. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::placement::plan::{Candidate, Since, Standing};
use ipnet::IpNet;

use crate::liveness::members::Living;
use crate::liveness::standby::packet::node_id;
use crate::liveness::standby::{Assignment, Pace, Verdict, Verdicts, Watched, Watches, Watching};
use crate::vips::kernel::Snapshot;

/// Number of nodes that watch a node over each of its subnets. If they die with it, the nodes before them in the ring notice its death a
/// tenth of a second later.
pub const WATCHERS: usize = 2;
/// Delay between neighbours in the ring when they check a node after an alert, unless they take over VIPs of it. A thousand simultaneous
/// probes to a dead node would go to every port of a switch, and delay the takeover.
const STEP: Duration = Duration::from_millis(5);
/// Link number of nodes in no subnet of this node.
pub(crate) const ELSEWHERE: u32 = 0;

/// Input of [`assign`].
#[derive(Clone, Copy, Debug)]
pub struct Nodes<'a> {
    /// Name of this node.
    pub this: &'a str,
    /// The subnets of this node, with its own address there, and their links.
    pub subnets: &'a [(u32, IpNet)],
    /// Families in which neighbours are probed all the time, not only after an alert.
    pub families: &'a BTreeSet<Family>,
    /// All nodes, this one included.
    pub candidates: &'a BTreeMap<String, Candidate>,
    /// Members of the gossip, with their addresses.
    pub living: &'a Living,
    /// Verdicts of the standby watch.
    pub heard: &'a Verdicts,
    /// This node's links and addresses.
    pub kernel: &'a Snapshot,
}

/// The watches of a node that do not depend on VIPs.
pub fn assign(nodes: &Nodes<'_>) -> Assignment {
    let mut all = Assignment::new();
    for (link, subnet) in nodes.subnets {
        let own = subnet.addr();
        let near = nodes.ring(*link, |_, candidate| {
            candidate.address_near(own).filter(|address| subnet.contains(address))
        });
        let is_steady = nodes.families.contains(&Family::of(own));
        all.extend(nodes.watching(near, |_| is_steady));
    }
    let near: BTreeSet<String> = all.keys().map(|watched| watched.node.clone()).collect();
    let lonely = nodes.lonely();
    let far = nodes.ring(ELSEWHERE, |name, _| Some(nodes.living.get(name)?.addr.ip()));
    let far = nodes.watching(far, |name| lonely.contains(name));
    all.extend(far.filter(|(watched, _)| !near.contains(&watched.node)));
    all
}

/// Adds the watches that VIPs need. This node informs owners whose VIPs it has taken over, and watches those that it does not watch yet.
pub fn extend(rounds: &Assignment, watches: &Watches) -> Assignment {
    let mut all = rounds.clone();
    for (watched, inquiry) in watches {
        let watching = all.entry(watched.clone()).or_insert(Watching {
            inquiry: None,
            pace: Pace::Steady,
            is_successor: true,
            wait: Duration::ZERO,
        });
        watching.inquiry = inquiry.or(watching.inquiry);
        watching.is_successor = true;
    }
    all
}

/// How often a node is probed. A node that gossip considers dead caused no alert while it answers.
const fn pace(candidate: &Candidate, is_next: bool) -> Pace {
    match candidate.standing {
        _ if is_next => Pace::Steady,
        Standing::Member => Pace::OnCall,
        Standing::Departed(_) => Pace::Slow,
    }
}

impl<'a> Nodes<'a> {
    fn others(&self) -> impl Iterator<Item = (&'a str, &'a Candidate)> {
        let others = self.candidates.iter().filter(|(name, _)| *name != self.this);
        others.map(|(name, candidate)| (name.as_str(), candidate))
    }

    /// The other nodes with an address, by name.
    fn ring(&self, link: u32, address: impl Fn(&str, &Candidate) -> Option<IpAddr>) -> BTreeMap<&'a str, Watched> {
        let others = self.others();
        let ring = others.filter_map(|(name, candidate)| {
            let (node, address) = (name.to_owned(), address(name, candidate)?);
            Some((name, Watched { node, link, address }))
        });
        ring.collect()
    }

    /// The watches of a ring. The next nodes are watched steadily if `may_be_steady` allows it.
    fn watching(
        &self,
        ring: BTreeMap<&'a str, Watched>,
        may_be_steady: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = (Watched, Watching)> {
        let after = self.after(&ring);
        let next = self.next(&ring, &after);
        let later = after.iter().skip(WATCHERS).zip(1..);
        let waits: BTreeMap<&str, Duration> = later.map(|(name, steps)| (*name, STEP * steps)).collect();
        ring.into_iter().filter_map(move |(name, watched)| {
            let candidate = self.candidates.get(name)?;
            let watching = Watching {
                inquiry: candidate.inquiry(self.kernel, watched.link, watched.address, watched.address),
                pace: pace(candidate, next.contains(name) && may_be_steady(name)),
                is_successor: false,
                wait: waits.get(name).copied().unwrap_or_default(),
            };
            Some((watched, watching))
        })
    }

    /// The nodes of a ring in their order, starting after this node.
    fn after<'b>(&self, ring: &BTreeMap<&'b str, Watched>) -> Vec<&'b str> {
        let this = node_id(self.this);
        let mut ring: Vec<([u8; 16], &str)> = ring.keys().map(|name| (node_id(name), *name)).collect();
        ring.sort_unstable();
        let first = ring.partition_point(|(id, _)| *id <= this);
        ring.rotate_left(first);
        ring.into_iter().map(|(_, name)| name).collect()
    }

    /// The next nodes after this one, without silent nodes and those that are gone for long: they watch no node.
    fn next<'b>(&self, ring: &BTreeMap<&'b str, Watched>, after: &[&'b str]) -> BTreeSet<&'b str> {
        let is_there = |name: &&str| {
            let standing = self.candidates.get(*name).map(|candidate| candidate.standing);
            let is_gone = matches!(standing, None | Some(Standing::Departed(Since::LongAgo)));
            let verdict = ring.get(name).and_then(|watched| self.heard.get(watched));
            !is_gone && verdict != Some(&Verdict::Silent)
        };
        after.iter().copied().filter(is_there).take(WATCHERS).collect()
    }

    /// Nodes with fewer neighbours in any subnet than are to watch them.
    fn lonely(&self) -> BTreeSet<&'a str> {
        let mut sizes: BTreeMap<IpNet, usize> = BTreeMap::new();
        for candidate in self.candidates.values() {
            let nets: BTreeSet<IpNet> = candidate.addresses.iter().map(IpNet::trunc).collect();
            for net in nets {
                *sizes.entry(net).or_default() += 1;
            }
        }
        let is_full = |net: &IpNet| sizes.get(&net.trunc()).is_some_and(|size| *size > WATCHERS);
        let lonely = self
            .others()
            .filter(|(_, candidate)| !candidate.addresses.iter().any(is_full));
        lonely.map(|(name, _)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::liveness::members::{Member, Meta};

    /// Nodes n0, n1, …, each with these addresses; the first one is where it gossips.
    struct World {
        candidates: BTreeMap<String, Candidate>,
        living: Living,
        heard: Verdicts,
        families: BTreeSet<Family>,
    }

    fn name(index: usize) -> String {
        format!("n{index:03}")
    }

    impl World {
        fn new(addresses: impl IntoIterator<Item = Vec<IpNet>>) -> Self {
            let mut world = Self {
                candidates: BTreeMap::new(),
                living: Living::new(),
                heard: Verdicts::new(),
                families: BTreeSet::from([Family::V4, Family::V6]),
            };
            for (index, addresses) in addresses.into_iter().enumerate() {
                let host = addresses.first().map_or(IpAddr::from([192, 0, 2, 1]), IpNet::addr);
                let member = Member {
                    name: name(index),
                    addr: (host, 7934).into(),
                    meta: Meta::default(),
                };
                world.living.insert(name(index), member);
                let candidate = Candidate {
                    addresses: addresses.into_iter().collect(),
                    ..Candidate::default()
                };
                world.candidates.insert(name(index), candidate);
            }
            world
        }

        fn of(&self, this: &str) -> Assignment {
            let own = self.candidates[this].addresses.iter().zip(2..);
            let subnets: Vec<(u32, IpNet)> = own.map(|(net, link)| (link, *net)).collect();
            assign(&Nodes {
                this,
                subnets: &subnets,
                families: &self.families,
                candidates: &self.candidates,
                living: &self.living,
                heard: &self.heard,
                kernel: &Snapshot::default(),
            })
        }

        /// The nodes that watch each address steadily.
        fn watchers(&self) -> BTreeMap<IpAddr, BTreeSet<String>> {
            let mut watchers: BTreeMap<IpAddr, BTreeSet<String>> = BTreeMap::new();
            for this in self.candidates.keys() {
                for (watched, watching) in self.of(this) {
                    if watching.pace == Pace::Steady {
                        watchers.entry(watched.address).or_default().insert(this.clone());
                    }
                }
            }
            watchers
        }
    }

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn segment(size: usize) -> Vec<Vec<IpNet>> {
        let hosts = 0..size;
        hosts
            .map(|host| {
                let (high, low) = (host / 250, host % 250 + 1);
                vec![
                    net(&format!("10.0.{high}.{low}/16")),
                    net(&format!("fd00::{high:x}:{low:x}/64")),
                ]
            })
            .collect()
    }

    #[test]
    fn each_address_is_watched_by_two_and_each_node_watches_two_in_each_subnet_at_any_size() {
        for size in [2, 3, 4, 5, 30, 300] {
            let world = World::new(segment(size));
            let expected = (size - 1).min(WATCHERS);
            let watchers = world.watchers();
            assert_eq!(watchers.len(), 2 * size, "{size} nodes");
            assert!(watchers.values().all(|by| by.len() == expected), "{size} nodes");
            for this in world.candidates.keys() {
                let all = world.of(this);
                assert_eq!(all.len(), 2 * (size - 1), "all others are there on call");
                let steady = all.values().filter(|watching| watching.pace == Pace::Steady);
                assert_eq!(steady.count(), 2 * expected, "{size} nodes");
            }
        }
    }

    #[test]
    fn over_a_family_that_no_vip_has_nobody_is_asked_unless_called_missing() {
        let mut world = World::new(segment(30));
        world.families.remove(&Family::V6);
        for this in world.candidates.keys() {
            let all = world.of(this);
            let (v4, v6): (Vec<_>, Vec<_>) = all.iter().partition(|(watched, _)| watched.address.is_ipv4());
            assert!(v6.len() == 29 && v6.iter().all(|(_, watching)| watching.pace == Pace::OnCall));
            let steady = v4.iter().filter(|(_, watching)| watching.pace == Pace::Steady);
            assert_eq!(steady.count(), WATCHERS);
        }
    }

    #[test]
    fn of_those_that_take_nothing_over_one_more_looks_to_a_missing_node_every_few_milliseconds() {
        for size in [3, 4, 5, 30, 300] {
            let world = World::new(segment(size));
            let missing = name(1);
            let others = world.candidates.keys().filter(|this| **this != missing);
            let waits = others.map(|this| {
                let all = world.of(this);
                let of_missing = all.iter().filter(|(watched, _)| watched.node == missing);
                let waits: BTreeSet<Duration> = of_missing.map(|(_, watching)| watching.wait).collect();
                assert_eq!(waits.len(), 1, "at all its addresses at once");
                waits.into_iter().next().unwrap()
            });
            let mut waits: Vec<Duration> = waits.collect();
            waits.sort_unstable();
            let (watchers, others) = waits.split_at(WATCHERS.min(size - 1));
            assert!(watchers.iter().all(Duration::is_zero));
            let expected: Vec<Duration> = (1..).map(|steps| STEP * steps).take(others.len()).collect();
            assert_eq!(others, expected, "{size} nodes");
        }
    }

    #[test]
    fn whoever_dies_is_passed_over_so_that_the_next_one_is_watched() {
        let mut world = World::new(segment(30));
        let this = name(7);
        let before: Vec<Watched> = steady(&world.of(&this));
        for watched in &before {
            world.heard.insert(watched.clone(), Verdict::Silent);
        }
        let after = steady(&world.of(&this));
        assert_eq!(after.len(), before.len());
        assert!(after.iter().all(|watched| !before.contains(watched)), "{after:?}");
    }

    fn steady(all: &Assignment) -> Vec<Watched> {
        let steady = all.iter().filter(|(_, watching)| watching.pace == Pace::Steady);
        steady.map(|(watched, _)| watched.clone()).collect()
    }

    #[test]
    fn whoever_gossip_has_given_up_is_asked_slowly_by_those_who_do_not_watch_it() {
        let mut world = World::new(segment(30));
        for (since, watchers) in [(Since::Now, WATCHERS), (Since::Lately, WATCHERS), (Since::LongAgo, 0)] {
            let gone = name(3);
            world.candidates.get_mut(&gone).unwrap().standing = Standing::Departed(since);
            world.living.remove(&gone);
            let paces = |pace: Pace| {
                let all = world.candidates.keys().filter(|this| **this != gone);
                let of = |this: &String| world.of(this).iter().any(|(w, it)| w.node == gone && it.pace == pace);
                all.filter(|this| of(this)).count()
            };
            assert_eq!(paces(Pace::Steady), watchers, "{since:?}");
            assert_eq!(paces(Pace::Steady) + paces(Pace::Slow), 29, "{since:?}");
        }
    }

    #[test]
    fn a_node_without_neighbours_enough_is_watched_from_elsewhere() {
        let mut racks = segment(10);
        racks.push(vec![net("10.7.0.1/24")]);
        racks.push(vec![net("10.8.0.1/24")]);
        racks.push(vec![net("10.8.0.2/24")]);
        racks.push(vec![]);
        let world = World::new(racks);
        let watchers = world.watchers();
        for address in ["10.7.0.1", "10.8.0.1", "10.8.0.2", "192.0.2.1"] {
            let by = &watchers[&address.parse::<IpAddr>().unwrap()];
            assert!(by.len() >= WATCHERS, "{address} by {by:?}");
        }
        let far: Vec<Watched> = world.of(&name(10)).into_keys().collect();
        assert_eq!(far.len(), 13, "all others");
        assert!(far.iter().all(|watched| watched.link == ELSEWHERE));
    }

    #[test]
    fn what_vips_ask_for_is_added_and_takes_nobody_out_of_the_rounds() {
        let world = World::new(segment(30));
        let rounds = world.of(&name(0));
        let on_call = rounds.iter().find(|(_, watching)| watching.pace == Pace::OnCall);
        let near = on_call.map(|(watched, _)| watched.clone()).unwrap();
        let elsewhere = Watched {
            link: 9,
            ..near.clone()
        };
        let watches = Watches::from([(near.clone(), None), (elsewhere.clone(), None)]);
        let all = extend(&rounds, &watches);
        assert_eq!(all.len(), rounds.len() + 1);
        assert_eq!((all[&near].pace, all[&near].is_successor), (Pace::OnCall, true));
        assert_eq!(
            (all[&elsewhere].pace, all[&elsewhere].is_successor),
            (Pace::Steady, true)
        );
        assert_eq!(all.values().filter(|watching| watching.is_successor).count(), 2);
    }
}
