//! Detects peers that respond to gossip but not to the failure detector, usually because a firewall blocks its port.
//!
//! Gossip and the failure detector use the same network. If a member still gossips from the probed address, it must be
//! alive, so the failure detector's result is overruled. If this continues, the agent reports a problem. This module
//! doesn't read a clock: callers pass in the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::health::HealthCheck;
use decisions::placement::node_problem::join_or_none;

use crate::detector::{DETECTOR_PORT, PeerState, PeerStates, ProbeTarget};
use crate::gossip::LiveMembers;
use crate::timers::OVERRULE_DELAY;

/// How long a peer's agent must fail to reply before it is reported. It must also reply for this long before the report
/// is cleared.
const REPORT_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct BlockedPortDetector {
    silent: BTreeMap<ProbeTarget, SilentTarget>,
    blocked: BTreeMap<ProbeTarget, BlockedTarget>,
}

#[derive(Debug)]
struct SilentTarget {
    since: Uptime,
    is_overruled: bool,
}

#[derive(Debug)]
struct BlockedTarget {
    since: Uptime,
    is_reported: bool,
    has_kernel_answer: bool,
    /// When the peer's agent started to reply again.
    recovered_at: Option<Uptime>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct OverruledTargets {
    /// The targets that the failure detector must reset. A target is listed only once each time it goes silent.
    pub overruled: Vec<ProbeTarget>,
    pub recheck_in: Option<Duration>,
}

impl BlockedPortDetector {
    /// Changes a `Silent` state to `Unknown` if gossip shows that the peer is alive, and updates the list of peers
    /// whose probe port is blocked. Only continuously probed targets are put on that list, so that only a few nodes
    /// report each peer.
    pub fn review_peer_states(
        &mut self,
        now: Uptime,
        members: &LiveMembers,
        states: &mut PeerStates,
        is_continuous: impl Fn(&ProbeTarget) -> bool,
    ) -> OverruledTargets {
        let report_change_in = self.update_blocked(now, members, states, is_continuous);
        let mut review = self.overrule_by_gossip(now, members, states);
        review.recheck_in = review.recheck_in.into_iter().chain(report_change_in).min();
        review
    }

    fn overrule_by_gossip(&mut self, now: Uptime, members: &LiveMembers, states: &mut PeerStates) -> OverruledTargets {
        let mut review = OverruledTargets::default();
        let is_silent = |target: &ProbeTarget| states.get(target) == Some(&PeerState::Silent);
        self.silent
            .retain(|target, _| is_silent(target) && is_known_to_work(target, members));
        for (target, state) in states {
            if *state != PeerState::Silent || !is_known_to_work(target, members) {
                continue;
            }

            let silence = self.silent.entry(target.clone()).or_insert(SilentTarget {
                since: now,
                is_overruled: false,
            });

            let age = now.saturating_duration_since(silence.since);
            if age < OVERRULE_DELAY {
                let wait = OVERRULE_DELAY.saturating_sub(age);
                review.recheck_in = review.recheck_in.into_iter().chain([wait]).min();
                continue;
            }

            if !std::mem::replace(&mut silence.is_overruled, true) {
                review.overruled.push(target.clone());
            }
            *state = PeerState::Unknown;
        }
        review
    }

    /// Updates the list of peers whose agents don't reply to probes. Returns the time until the next report is raised
    /// or cleared.
    fn update_blocked(
        &mut self,
        now: Uptime,
        members: &LiveMembers,
        states: &PeerStates,
        is_continuous: impl Fn(&ProbeTarget) -> bool,
    ) -> Option<Duration> {
        let is_running = |node: &str| members.get(node).is_some_and(|member| member.meta.takes_part());
        let is_tracked = |target: &ProbeTarget| is_running(&target.node) && is_continuous(target);
        self.blocked
            .retain(|target, _| is_tracked(target) && states.contains_key(target));

        let mut waits = Vec::new();
        for (target, state) in states.iter().filter(|(target, _)| is_tracked(target)) {
            match state {
                PeerState::Unknown => {}
                PeerState::Agent => waits.extend(self.record_answer(now, target)),
                PeerState::Node => waits.extend(self.record_no_answer(now, target, true)),
                PeerState::Silent | PeerState::Unheard if has_gossip_address(target, members) => {
                    waits.extend(self.record_no_answer(now, target, false));
                }
                // The peer doesn't gossip from this address, so nothing shows that only the probe port is blocked.
                PeerState::Silent | PeerState::Unheard => _ = self.blocked.remove(target),
            }
        }
        waits.into_iter().min()
    }

    /// Records that the target's agent replies. If the target is still reported as blocked, returns the time until the
    /// report is cleared.
    fn record_answer(&mut self, now: Uptime, target: &ProbeTarget) -> Option<Duration> {
        let entry = self.blocked.get_mut(target)?;
        let age = now.saturating_duration_since(*entry.recovered_at.get_or_insert(now));
        if entry.is_reported && age < REPORT_DELAY {
            return Some(REPORT_DELAY.saturating_sub(age));
        }
        self.blocked.remove(target);
        None
    }

    /// Records that the target's agent doesn't reply. If the target isn't reported as blocked yet, returns the time
    /// until it will be.
    fn record_no_answer(&mut self, now: Uptime, target: &ProbeTarget, has_kernel_answer: bool) -> Option<Duration> {
        let entry = self.blocked.entry(target.clone()).or_insert(BlockedTarget {
            since: now,
            is_reported: false,
            has_kernel_answer,
            recovered_at: None,
        });

        (entry.has_kernel_answer, entry.recovered_at) = (has_kernel_answer, None);
        let age = now.saturating_duration_since(entry.since);
        entry.is_reported |= age >= REPORT_DELAY;
        (!entry.is_reported).then(|| REPORT_DELAY.saturating_sub(age))
    }

    /// Returns a message that lists the blocked peers, explains the impact and says how to fix it.
    pub fn problem(&self) -> Option<String> {
        let reported = || self.blocked.iter().filter(|(_, entry)| entry.is_reported);
        let mut nodes: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for (target, _) in reported() {
            let addresses = nodes.entry(&target.node).or_default();
            addresses.insert(target.address.to_string());
        }

        let name = |(node, addresses): (&str, BTreeSet<String>)| {
            let addresses: Vec<String> = addresses.into_iter().collect();
            format!("{node} ({})", addresses.join(", "))
        };
        let names: Vec<String> = nodes.into_iter().map(name).collect();
        if names.is_empty() {
            return None;
        }

        let (does, them, subject, their, live) = match names.len() {
            1 => ("agent does", "it", "it", "its", "lives"),
            _ => ("agents do", "them", "they", "their", "live"),
        };
        let node_list = join_or_none(&names);
        let evidence = if reported().all(|(_, entry)| entry.has_kernel_answer) {
            "ARP or neighbour discovery"
        } else {
            "gossip"
        };

        Some(format!(
            "the {does} not answer this node on UDP port 7935, though gossip reaches {them}: {node_list}. \
             Only {evidence} \
             detects whether {subject} {live}, so {their} addresses move after about a second instead of a tenth. Open \
             UDP port {DETECTOR_PORT} between the nodes: a firewall or a network policy for hosts drops it"
        ))
    }
}

/// Whether gossip shows that the probed address works. It does if the member gossips from that address. It also does if
/// the member reports that it reaches its gateway from that address, which covers switches with port isolation.
fn is_known_to_work(target: &ProbeTarget, members: &LiveMembers) -> bool {
    let member = members.get(&target.node);
    let mut health = member.into_iter().flat_map(|member| &member.meta.health);
    has_gossip_address(target, members)
        || health.any(|(net, health)| net.addr() == target.address && health.passes(HealthCheck::Gateway))
}

fn has_gossip_address(target: &ProbeTarget, members: &LiveMembers) -> bool {
    let member = members.get(&target.node);
    member.is_some_and(|member| member.addr.ip() == target.address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::{Member, NodeMeta};

    const fn secs(seconds: u64) -> Uptime {
        Uptime::from_secs(seconds)
    }

    fn target(node: &str) -> ProbeTarget {
        let address = if node == "a" { "10.0.0.1" } else { "10.0.0.2" };
        ProbeTarget {
            node: node.to_owned(),
            link: 2,
            address: address.parse().unwrap(),
        }
    }

    fn member(node: &str, address: &str, is_leaving: bool) -> Member {
        Member::for_test(
            node,
            address,
            NodeMeta {
                generation: 1,
                is_leaving,
                ..NodeMeta::default()
            },
        )
    }

    fn live_members() -> LiveMembers {
        let to_entry = |node: &str| (node.to_owned(), member(node, &target(node).address.to_string(), false));
        ["a", "b"].map(to_entry).into()
    }

    /// Applies `changes` to the state of node "a", and returns the times, in seconds, at which its report is raised or
    /// cleared. A state of `None` means that the node isn't probed.
    fn report_changes(changes: &[(u64, Option<PeerState>)], members: &LiveMembers) -> Vec<(u64, bool)> {
        let mut detector = BlockedPortDetector::default();
        let (mut state, mut deadline, mut before) = (Some(PeerState::Agent), None, false);
        let mut transitions = Vec::new();
        for now in 0..100 {
            let change = changes.iter().find(|(at, _)| *at == now);
            state = change.map_or(state, |(_, state)| *state);
            if change.is_none() && deadline.is_none_or(|deadline| deadline > secs(now)) {
                continue;
            }

            let mut states: PeerStates = state.map(|state| (target("a"), state)).into_iter().collect();
            deadline = detector
                .review_peer_states(secs(now), members, &mut states, |_| true)
                .recheck_in
                .map(|wait| secs(now) + wait);

            let is_reported = detector.problem().is_some();
            if is_reported != before {
                transitions.push((now, is_reported));
            }
            before = is_reported;
        }
        transitions
    }

    #[test]
    fn blocked_peer_is_reported_until_it_answers() {
        use PeerState::{Agent, Node, Silent, Unheard, Unknown};

        // Each case lists the peer's state changes, and then when the report is raised or cleared. Times are in
        // seconds.
        let cases = [
            (
                "its kernel answers, then its agent again",
                vec![(10, Some(Node)), (40, Some(Agent))],
                vec![(20, true), (50, false)],
            ),
            (
                "nothing of it was ever heard",
                vec![(10, Some(Unknown)), (11, Some(Unheard))],
                vec![(21, true)],
            ),
            (
                "it is silent, and heard anew when that was overruled",
                vec![
                    (10, Some(Silent)),
                    (15, Some(Unknown)),
                    (16, Some(Unheard)),
                    (40, Some(Agent)),
                ],
                vec![(20, true), (50, false)],
            ),
            ("for nine seconds", vec![(10, Some(Node)), (19, Some(Agent))], vec![]),
            (
                "one answer in a while is no end",
                vec![
                    (10, Some(Node)),
                    (30, Some(Agent)),
                    (32, Some(Node)),
                    (45, Some(Agent)),
                    (50, Some(Unheard)),
                ],
                vec![(20, true)],
            ),
            (
                "others watch it from then on",
                vec![(10, Some(Node)), (30, None), (40, Some(Unknown)), (41, Some(Agent))],
                vec![(20, true), (30, false)],
            ),
            (
                "it is watched no more before it is told",
                vec![(10, Some(Node)), (15, None)],
                vec![],
            ),
        ];

        for (name, changes, expected) in cases {
            assert_eq!(report_changes(&changes, &live_members()), expected, "{name}");
        }
    }

    #[test]
    fn peer_without_gossip_is_not_reported() {
        let kernel_only = [(10, Some(PeerState::Node))];
        let silent = [(10, Some(PeerState::Silent))];
        for (name, member, expected_kernel_only, expected_silent) in [
            ("gone", None, 0, 0),
            ("leaving", Some(member("a", "10.0.0.1", true)), 0, 0),
            ("heard over another network", Some(member("a", "10.9.0.1", false)), 1, 0),
            ("heard there", Some(member("a", "10.0.0.1", false)), 1, 1),
        ] {
            let members = member.map(|member| ("a".to_owned(), member)).into_iter().collect();
            let counts = (
                report_changes(&kernel_only, &members).len(),
                report_changes(&silent, &members).len(),
            );
            assert_eq!(counts, (expected_kernel_only, expected_silent), "{name}");
        }
    }

    #[test]
    fn gossip_overrules_each_silence_once() {
        let mut detector = BlockedPortDetector::default();
        let mut review_at = |now, state| {
            let mut states = PeerStates::from([(target("a"), state)]);
            let review = detector.review_peer_states(secs(now), &live_members(), &mut states, |_| true);
            (review.overruled.len(), states[&target("a")])
        };
        let silent = PeerState::Silent;

        assert_eq!(review_at(0, silent), (0, silent));
        assert_eq!(review_at(4, silent), (0, silent));
        assert_eq!(review_at(5, silent), (1, PeerState::Unknown));
        // The state stays overruled until the detector has reset it.
        assert_eq!(review_at(5, silent), (0, PeerState::Unknown));
        assert_eq!(review_at(6, silent), (0, PeerState::Unknown));
        assert_eq!(review_at(7, PeerState::Unheard), (0, PeerState::Unheard));
        // If the peer goes silent again, it is overruled again.
        assert_eq!(review_at(8, silent), (0, silent));
        assert_eq!(review_at(13, silent), (1, PeerState::Unknown));

        let members = LiveMembers::new();
        let mut states = PeerStates::from([(target("a"), silent)]);
        let review = BlockedPortDetector::default().review_peer_states(secs(99), &members, &mut states, |_| true);
        assert_eq!(
            (review, states[&target("a")]),
            (OverruledTargets::default(), silent),
            "gossip has given it up"
        );
    }

    #[test]
    fn brief_membership_overrules_nothing() {
        let mut detector = BlockedPortDetector::default();
        for now in 0..30 {
            let members = if now % 6 < 2 {
                live_members()
            } else {
                LiveMembers::new()
            };
            let mut states = PeerStates::from([(target("a"), PeerState::Silent)]);
            detector.review_peer_states(secs(now), &members, &mut states, |_| true);
            assert_eq!(states[&target("a")], PeerState::Silent, "after {now} s");
        }
    }

    #[test]
    fn problem_names_peers_impact_and_remedy() {
        let mut detector = BlockedPortDetector::default();
        for now in [0, 10] {
            detector.review_peer_states(
                secs(now),
                &live_members(),
                &mut PeerStates::from([(target("a"), PeerState::Node)]),
                |_| true,
            );
        }

        assert_eq!(
            detector.problem().unwrap(),
            "the agent does not answer this node on UDP port 7935, though gossip reaches it: a (10.0.0.1). Only ARP \
             or neighbour discovery detects whether it lives, so its addresses move after about a second instead of a \
             tenth. Open UDP port 7935 between the nodes: a firewall or a network policy for hosts drops it"
        );

        let both = [(target("a"), PeerState::Node), (target("b"), PeerState::Unheard)];
        for now in [20, 30] {
            detector.review_peer_states(secs(now), &live_members(), &mut PeerStates::from(both.clone()), |_| {
                true
            });
        }
        let problem = detector.problem().unwrap();
        assert!(
            problem.starts_with(
                "the agents do not answer this node on UDP port 7935, though gossip reaches them: a (10.0.0.1), b \
                 (10.0.0.2). Only gossip detects whether they live, so their addresses move after about a second"
            ) && problem.contains(&format!("on UDP port {DETECTOR_PORT}")),
            "{problem}"
        );
        assert!(problem.contains("answer this node on UDP port 7935"));
    }
}
