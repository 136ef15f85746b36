//! Tracks the candidates for VIP elections: the current gossip members, and the nodes that have recently left.
//!
//! A node that gossip declares dead isn't forgotten immediately, for two reasons. It may be alive and still reply to
//! the failure detector: for example, a node that returns from isolation believes that all its peers are dead. Or only
//! its agent was killed, and its kernel still answers for its VIPs. These nodes are kept as *departed* candidates, and
//! the failure detector's results decide whether they take part in an election. A node that announced its shutdown is
//! dropped. This module doesn't read a clock: callers pass in the time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::lbnode::ElectionFlags;
use decisions::Uptime;
use decisions::placement::neighbor::Mac;
use decisions::placement::plan::{CandidateNode, DepartureAge, MemberState};

use crate::agent_exit::ExitProbe;
use crate::detector::{PeerState, PeerStates, has_peer_state};
use crate::gossip::{LiveMembers, NodeMeta};
use crate::timers::{AGENT_REPLACEMENT_GRACE, AGENT_RESTART_GRACE, DEPARTED_RETENTION, FIRST_PROBE_GRACE};

/// The last known metadata of each current or departed member.
#[derive(Debug, Default)]
pub struct MemberHistory {
    members: BTreeMap<String, MemberRecord>,
}

#[derive(Debug)]
struct MemberRecord {
    meta: NodeMeta,
    former_macs: BTreeSet<Mac>,
    gossip_address: IpAddr,
    /// When the node left the gossip. `None` while it is a member.
    departed_at: Option<Uptime>,
    /// Whether an exit probe has shown that the agent that published `meta` is gone.
    has_exited: bool,
}

impl MemberRecord {
    /// Computes [`CandidateNode::former_macs`] for a node that has just published `meta`.
    fn former_macs_after(&self, meta: &NodeMeta) -> BTreeSet<Mac> {
        let [before, after]: [BTreeSet<Mac>; 2] =
            [&self.meta, meta].map(|meta| meta.macs.values().chain(&meta.unnumbered_macs).copied().collect());
        if before.is_subset(&after) {
            &self.former_macs - &after
        } else {
            &before - &after
        }
    }

    /// An agent that shuts down gracefully removes its yield table.
    const fn yields_vips(&self) -> bool {
        self.meta.yields_vips && !self.meta.keeps_addresses
    }

    /// How long the node may keep its VIPs while its agent isn't running.
    const fn restart_grace(&self) -> Duration {
        if self.meta.keeps_addresses {
            AGENT_REPLACEMENT_GRACE
        } else {
            AGENT_RESTART_GRACE
        }
    }
}

impl MemberHistory {
    /// Updates the history, and returns all candidates except this node.
    ///
    /// If this node has only just started, other starting nodes count as candidates too. Otherwise every node would
    /// take every VIP when a cluster starts. If this node is already running, it uses a starting peer's metadata from
    /// before the restart, or ignores the peer if there is none. This ensures that a running node releases a VIP only
    /// after the peer has taken it.
    pub fn update_candidates(
        &mut self,
        now: Uptime,
        local_node: &str,
        is_newcomer: bool,
        live_members: &LiveMembers,
        peer_states: &PeerStates,
    ) -> BTreeMap<String, CandidateNode> {
        for record in self.members.values_mut() {
            record.departed_at.get_or_insert(now);
        }

        for (name, member) in live_members.iter().filter(|(name, _)| *name != local_node) {
            let is_candidate = member.meta.generation > 0 && (is_newcomer || !member.meta.is_starting);
            // A restarted agent doesn't publish its subnets at first, but its kernel still holds its VIPs. Keep the old
            // record.
            if !is_candidate && self.members.contains_key(name) {
                continue;
            }
            let meta = Some(&member.meta).filter(|_| is_candidate).cloned().unwrap_or_default();
            let previous = self.members.get(name);
            let record = MemberRecord {
                former_macs: previous.map(|it| it.former_macs_after(&meta)).unwrap_or_default(),
                meta,
                gossip_address: member.addr.ip(),
                departed_at: None,
                has_exited: false,
            };
            self.members.insert(name.clone(), record);
        }

        let answers = |name: &str| has_peer_state(peer_states, name, PeerState::Agent);
        self.members.retain(|name, record| match record.departed_at {
            Some(at) if !live_members.contains_key(name) => {
                let retention = DEPARTED_RETENTION.max(record.restart_grace());
                !record.meta.is_leaving && (now.saturating_duration_since(at) < retention || answers(name))
            }
            _ => true,
        });

        let unpublished = NodeMeta {
            has_no_daemon: true,
            ..NodeMeta::default()
        };
        let local = election_flags(live_members.get(local_node).map_or(&unpublished, |member| &member.meta));
        let candidates = self.members.iter().map(|(name, record)| {
            let candidate = CandidateNode {
                addresses: record.meta.subnets.clone(),
                gossip_address: Some(record.gossip_address),
                macs: record.meta.macs.clone(),
                unnumbered_subnets: record.meta.unnumbered_subnets.clone(),
                unnumbered_macs: record.meta.unnumbered_macs.clone(),
                former_macs: record.former_macs.clone(),
                is_withdrawn: record.meta.is_leaving || record.meta.is_drained,
                lacks_metadata: record.meta.generation == 0,
                health: record.meta.health.clone(),
                has_exited: record.has_exited || (record.meta.keeps_addresses && record.departed_at.is_some()),
                yields_vips: record.yields_vips(),
                anycast_subnets: record.meta.anycast_subnets.clone(),
                is_restarting: record.departed_at.is_some() && live_members.contains_key(name),
                state: record.departed_at.map_or(MemberState::Member, |at| {
                    MemberState::Departed(match now.saturating_duration_since(at) {
                        age if age < FIRST_PROBE_GRACE => DepartureAge::JustNow,
                        age if age < record.restart_grace() => DepartureAge::Recently,
                        _ => DepartureAge::LongAgo,
                    })
                }),
                ..CandidateNode::from_flags(election_flags(&record.meta), local)
            };
            (name.clone(), candidate)
        });
        candidates.collect()
    }

    /// Returns the probe for a node whose VIPs could move early if its agent has exited.
    pub fn exit_probe(&self, now: Uptime, name: &str) -> Option<ExitProbe> {
        let record = self.members.get(name).filter(|record| !record.has_exited)?;
        let meta = &record.meta;
        let has_table = record.yields_vips();
        let is_in_grace = now < record.departed_at? + record.restart_grace();
        (is_in_grace && (has_table || !meta.anycast_subnets.is_empty())).then(|| ExitProbe {
            node: name.to_owned(),
            generation: meta.generation,
            address: record.gossip_address,
            has_table,
        })
    }

    /// Records that a probe has found no agent, unless the node has rejoined meanwhile.
    pub fn record_exit(&mut self, probe: &ExitProbe) {
        if let Some(record) = self.members.get_mut(&probe.node) {
            record.has_exited |= record.departed_at.is_some() && record.meta.generation == probe.generation;
        }
    }

    /// Returns the name of a peer that has health ranking disabled. A departed peer counts only if its agent still
    /// replies to probes.
    pub fn agent_without_ranking(&self, peer_states: &PeerStates) -> Option<&str> {
        let answers = |name: &str| has_peer_state(peer_states, name, PeerState::Agent);
        let (name, _) = self
            .members
            .iter()
            .filter(|(_, record)| record.meta.takes_part() && !record.meta.ranks_by_health)
            .find(|(name, record)| record.departed_at.is_none() || answers(name))?;
        Some(name)
    }

    /// Returns the time until the next grace period of a departed node ends.
    pub fn next_change_in(&self, now: Uptime) -> Option<Duration> {
        let departures = self
            .members
            .values()
            .filter_map(|record| Some((record.departed_at?, record.restart_grace())));
        let grace_ends = departures.flat_map(|(at, restart_grace)| [at + FIRST_PROBE_GRACE, at + restart_grace]);
        let waits = grace_ends.map(|end| end.saturating_duration_since(now));
        waits.filter(|wait| !wait.is_zero()).min()
    }
}

/// Extracts the flags that elections use. A starting agent is assumed to support DSR, because it tests its kernel and
/// immediately notifies all members if the test fails.
pub const fn election_flags(meta: &NodeMeta) -> ElectionFlags {
    ElectionFlags {
        reaches_pods: meta.reaches_pods || meta.generation == 0 || meta.is_starting,
        dsr_failed: meta.has_forwarding_failed,
        no_routing_daemon: meta.has_no_daemon,
        advertises_nothing: meta.advertises_nothing,
        advertises_all: meta.advertises_all,
    }
}

#[cfg(test)]
mod tests {
    use decisions::placement::conflict::RETAINED_ADDRESS_SECONDS;

    use super::*;
    use crate::detector::ProbeTarget;
    use crate::gossip::Member;

    const NOW: Uptime = Uptime::from_secs(10);

    /// Builds the members from (name, generation, is leaving) tuples.
    fn live_members(metas: &[(&str, u64, bool)]) -> LiveMembers {
        metas
            .iter()
            .map(|(name, generation, is_leaving)| {
                let meta = NodeMeta {
                    generation: *generation,
                    is_leaving: *is_leaving,
                    subnets: (*generation > 0)
                        .then(|| "10.0.0.1/24".parse().unwrap())
                        .into_iter()
                        .collect(),
                    ..NodeMeta::default()
                };
                Member::for_test(name, "10.0.0.1", meta).into_entry()
            })
            .collect()
    }

    /// Updates the candidates of node "me", with no failure detector results.
    fn update(
        departed: &mut MemberHistory,
        now: Uptime,
        is_newcomer: bool,
        metas: &[(&str, u64, bool)],
    ) -> BTreeMap<String, CandidateNode> {
        departed.update_candidates(now, "me", is_newcomer, &live_members(metas), &PeerStates::new())
    }

    #[test]
    fn dead_member_is_retained_but_leaver_is_not() {
        let mut departed = MemberHistory::default();
        update(
            &mut departed,
            NOW,
            false,
            &[("me", 1, false), ("dead", 1, false), ("left", 1, true)],
        );

        let later = NOW + Duration::from_millis(10);
        let candidates = update(&mut departed, later, false, &[("me", 1, false)]);
        let names: Vec<_> = candidates.keys().map(String::as_str).collect();
        assert_eq!(names, ["dead"]);
        assert_eq!(candidates["dead"].state, MemberState::Departed(DepartureAge::JustNow));
        assert_eq!(
            departed.next_change_in(NOW + FIRST_PROBE_GRACE),
            Some(Duration::from_millis(10))
        );

        let candidates = update(&mut departed, later + FIRST_PROBE_GRACE, false, &[]);
        assert_eq!(candidates["dead"].state, MemberState::Departed(DepartureAge::Recently));
        let candidates = update(&mut departed, later + AGENT_RESTART_GRACE, false, &[]);
        assert_eq!(candidates["dead"].state, MemberState::Departed(DepartureAge::LongAgo));

        let target = ProbeTarget {
            node: "dead".into(),
            link: 2,
            address: "10.0.0.1".parse().unwrap(),
        };
        for (state, is_retained) in [
            (PeerState::Node, false),
            (PeerState::Agent, true),
            (PeerState::Silent, false),
        ] {
            let mut departed = MemberHistory::default();
            update(&mut departed, NOW, false, &[("dead", 1, false)]);
            let peer_states = PeerStates::from([(target.clone(), state)]);
            departed.update_candidates(later, "me", false, &live_members(&[]), &peer_states);
            let candidates = departed.update_candidates(
                later + DEPARTED_RETENTION,
                "me",
                false,
                &live_members(&[]),
                &peer_states,
            );
            assert_eq!(candidates.contains_key("dead"), is_retained, "{state:?}");
        }

        assert!(update(&mut departed, later + DEPARTED_RETENTION, false, &[]).is_empty());
    }

    #[test]
    fn node_that_keeps_addresses_outlasts_their_lifetime() {
        let mut members = live_members(&[("replaced", 1, false)]);
        members.get_mut("replaced").unwrap().meta.keeps_addresses = true;
        let mut history = MemberHistory::default();
        history.update_candidates(NOW, "me", false, &members, &PeerStates::new());
        update(&mut history, NOW, false, &[]);

        let expiry = NOW + Duration::from_secs(RETAINED_ADDRESS_SECONDS.into());
        let candidates = update(&mut history, expiry, false, &[]);
        assert_eq!(
            candidates["replaced"].state,
            MemberState::Departed(DepartureAge::Recently)
        );

        let end = expiry + history.next_change_in(expiry).unwrap();
        assert!(update(&mut history, end, false, &[]).is_empty());
    }

    #[test]
    fn restarted_agent_keeps_old_meta_until_update() {
        let mut departed = MemberHistory::default();
        update(&mut departed, NOW, false, &[("w11", 1, false), ("new", 0, false)]);

        let later = NOW + Duration::from_secs(1);
        let candidates = update(&mut departed, later, false, &[("w11", 0, false), ("new", 0, false)]);
        assert_eq!(candidates["w11"].state, MemberState::Departed(DepartureAge::JustNow));
        assert_eq!(candidates["w11"].addresses.len(), 1);
        assert_eq!(candidates["new"].addresses.len(), 0);

        let candidates = update(&mut departed, later, false, &[("w11", 2, false)]);
        assert_eq!(candidates["w11"].state, MemberState::Member);
    }

    #[test]
    fn forwarding_needs_support_on_both_nodes() {
        let member = |name, meta| Member::for_test(name, "10.0.0.1", meta).into_entry();
        let meta = |generation, is_starting, reaches_pods| NodeMeta {
            is_starting,
            reaches_pods,
            generation,
            ..NodeMeta::default()
        };
        let (forwards, no_forwarding) = (meta(1, false, true), meta(1, false, false));
        let starting = meta(1, true, false);

        for (name, local, other, expected) in [
            ("both forward", &forwards, &forwards, false),
            ("the other one does not", &forwards, &no_forwarding, true),
            ("this one does not", &no_forwarding, &forwards, true),
            ("this one has just started", &NodeMeta::default(), &forwards, false),
            ("both start", &starting, &starting, false),
        ] {
            let live_members = LiveMembers::from([member("me", local.clone()), member("other", other.clone())]);
            let candidates =
                MemberHistory::default().update_candidates(NOW, "me", true, &live_members, &PeerStates::new());
            assert_eq!(candidates["other"].lacks_dsr, expected, "{name}");
        }
    }

    #[test]
    fn only_newcomers_count_starting_agents() {
        let starting = || {
            let mut live_members = live_members(&[("back", 2, false), ("new", 1, false)]);
            for member in live_members.values_mut() {
                member.meta.is_starting = true;
            }
            live_members
        };

        let later = NOW + Duration::from_millis(10);
        for (is_newcomer, expected_state, expected_subnets) in [
            (false, MemberState::Departed(DepartureAge::JustNow), 0),
            (true, MemberState::Member, 1),
        ] {
            let mut departed = MemberHistory::default();
            update(&mut departed, NOW, is_newcomer, &[("back", 1, false)]);
            let candidates = departed.update_candidates(later, "me", is_newcomer, &starting(), &PeerStates::new());
            assert_eq!(candidates["back"].state, expected_state, "{is_newcomer}");
            assert_eq!(candidates["back"].addresses.len(), 1, "{is_newcomer}");
            assert_eq!(candidates["new"].addresses.len(), expected_subnets, "{is_newcomer}");

            // Both agents have finished starting.
            let candidates = update(
                &mut departed,
                later,
                is_newcomer,
                &[("back", 2, false), ("new", 1, false)],
            );
            assert_eq!(candidates["back"].state, MemberState::Member, "{is_newcomer}");
            assert_eq!(candidates["new"].addresses.len(), 1, "{is_newcomer}");
        }
    }
}
