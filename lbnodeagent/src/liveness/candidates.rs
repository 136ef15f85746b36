//! Candidates for VIPs: the members of the gossip, and nodes that have left it a short time ago.
//!
//! A node that gossip considers dead is not forgotten at once. It may be alive and answer the standby watch (a node that returns from
//! isolation considers all others dead), or its agent was killed while its kernel holds its VIPs and answers for them. Such nodes are
//! kept as *departed* candidates; `plan` decides whether one takes part in an election, from the results of the standby watch. A node
//! that announced that it leaves is not kept. Pure: time is a parameter.

use std::collections::BTreeMap;
use std::time::Duration;

use decisions::placement::plan::{Candidate, Since, Standing};

use crate::liveness::members::{Living, Meta};
use crate::liveness::standby::{Verdict, Verdicts};

/// How long a node that is gone from the gossip is remembered, unless its agent answers the standby watch. Gossip sends to one address of
/// each node, so a node may be reachable by the other family only.
const REMEMBERED: Duration = Duration::from_mins(10);
/// How long a node whose agent is gone keeps its VIPs while its kernel answers: an agent that was killed is back in seconds.
const KEPT_BY_KERNEL: Duration = Duration::from_secs(30);
/// How long it remains a candidate without an answer: longer than the standby watch needs for a verdict.
const IN_ABEYANCE: Duration = Duration::from_secs(1);

/// The members of the past.
#[derive(Debug, Default)]
pub struct Presence {
    known: BTreeMap<String, PastMember>,
}

#[derive(Debug)]
struct PastMember {
    meta: Meta,
    /// When it was first missed, if it is no member now.
    missed: Option<Duration>,
}

impl Presence {
    /// The candidates besides this node. If this node has just started (`is_new`), other starting nodes are candidates too, so that not
    /// every node takes every VIP when a cluster starts. Running nodes treat a starting node as before its restart, or ignore it if they
    /// never knew it: they release a VIP once the other node has it.
    pub fn candidates(
        &mut self,
        now: Duration,
        this: &str,
        is_new: bool,
        living: &Living,
        heard: &Verdicts,
    ) -> BTreeMap<String, Candidate> {
        for known in self.known.values_mut() {
            known.missed.get_or_insert(now);
        }
        for (name, member) in living.iter().filter(|(name, _)| *name != this) {
            let counts = member.meta.generation > 0 && (is_new || !member.meta.is_starting);
            // An agent that has just started sends no subnets yet. Its kernel still holds its VIPs.
            if !counts && self.known.contains_key(name) {
                continue;
            }
            let known = PastMember {
                meta: if counts { member.meta.clone() } else { Meta::default() },
                missed: None,
            };
            self.known.insert(name.clone(), known);
        }
        let is_heard = |name: &str| {
            let mut watches = heard.iter();
            watches.any(|(watched, verdict)| watched.node == name && *verdict == Verdict::Agent)
        };
        self.known.retain(|name, known| match known.missed {
            Some(at) if !living.contains_key(name) => {
                !known.meta.is_leaving && (now.saturating_sub(at) < REMEMBERED || is_heard(name))
            }
            _ => true,
        });
        // An agent that starts finds out whether its kernel forwards packets, and tells all others at once if not.
        let directs = |meta: &Meta| meta.directs || meta.generation == 0 || (meta.is_starting && meta.reads_selectors);
        let this_directs = living.get(this).is_none_or(|this| directs(&this.meta));
        let this_lacks_evidence = living.get(this).is_some_and(|this| this.meta.lacks_evidence);
        let candidates = self.known.iter().map(|(name, known)| {
            let candidate = Candidate {
                addresses: known.meta.subnets.clone(),
                macs: known.meta.macs.clone(),
                is_withdrawn: known.meta.is_leaving || known.meta.is_drained,
                ignores_selectors: !known.meta.reads_selectors,
                ignores_recorded_selectors: !known.meta.reads_recorded_selectors,
                is_apart: !(this_directs && directs(&known.meta)),
                ignores_evidence: !known.meta.answers_probes,
                lacks_evidence: this_lacks_evidence || known.meta.lacks_evidence,
                standing: known.missed.map_or(Standing::Member, |at| {
                    Standing::Departed(match now.saturating_sub(at) {
                        age if age < IN_ABEYANCE => Since::Now,
                        age if age < KEPT_BY_KERNEL => Since::Lately,
                        _ => Since::LongAgo,
                    })
                }),
            };
            (name.clone(), candidate)
        });
        candidates.collect()
    }

    /// When a departed node stops to count as there unheard, or by its kernel alone.
    pub(crate) fn wake_in(&self, now: Duration) -> Option<Duration> {
        let missed = self.known.values().filter_map(|known| known.missed);
        let ends = missed.flat_map(|at| [at + IN_ABEYANCE, at + KEPT_BY_KERNEL]);
        let waits = ends.map(|end| end.saturating_sub(now));
        waits.filter(|wait| !wait.is_zero()).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::liveness::members::Member;
    use crate::liveness::standby::Watched;

    const NOW: Duration = Duration::from_secs(10);

    fn living(metas: &[(&str, u64, bool)]) -> Living {
        metas
            .iter()
            .map(|(name, generation, is_leaving)| {
                let meta = Meta {
                    generation: *generation,
                    is_leaving: *is_leaving,
                    subnets: (*generation > 0)
                        .then(|| "10.0.0.1/24".parse().unwrap())
                        .into_iter()
                        .collect(),
                    ..Meta::default()
                };
                let member = Member {
                    name: (*name).to_owned(),
                    addr: "10.0.0.1:7934".parse().unwrap(),
                    meta,
                };
                ((*name).to_owned(), member)
            })
            .collect()
    }

    #[test]
    fn one_that_gossip_gave_up_is_remembered_and_one_that_left_is_not() {
        let mut presence = Presence::default();
        presence.candidates(
            NOW,
            "me",
            false,
            &living(&[("me", 1, false), ("dead", 1, false), ("left", 1, true)]),
            &Verdicts::new(),
        );
        let later = NOW + Duration::from_millis(10);
        let candidates = presence.candidates(later, "me", false, &living(&[("me", 1, false)]), &Verdicts::new());
        let names: Vec<_> = candidates.keys().map(String::as_str).collect();
        assert_eq!(names, ["dead"]);
        assert_eq!(candidates["dead"].standing, Standing::Departed(Since::Now));
        assert_eq!(presence.wake_in(NOW + IN_ABEYANCE), Some(Duration::from_millis(10)));
        let candidates = presence.candidates(later + IN_ABEYANCE, "me", false, &living(&[]), &Verdicts::new());
        assert_eq!(candidates["dead"].standing, Standing::Departed(Since::Lately));
        let candidates = presence.candidates(later + KEPT_BY_KERNEL, "me", false, &living(&[]), &Verdicts::new());
        assert_eq!(candidates["dead"].standing, Standing::Departed(Since::LongAgo));
        let watched = Watched {
            node: "dead".into(),
            link: 2,
            address: "10.0.0.1".parse().unwrap(),
        };
        for (verdict, is_known) in [(Verdict::Node, false), (Verdict::Agent, true), (Verdict::Silent, false)] {
            let mut presence = Presence::default();
            presence.candidates(NOW, "me", false, &living(&[("dead", 1, false)]), &Verdicts::new());
            let heard = Verdicts::from([(watched.clone(), verdict)]);
            presence.candidates(later, "me", false, &living(&[]), &heard);
            let candidates = presence.candidates(later + REMEMBERED, "me", false, &living(&[]), &heard);
            assert_eq!(candidates.contains_key("dead"), is_known, "{verdict:?}");
        }
        assert!(
            presence
                .candidates(later + REMEMBERED, "me", false, &living(&[]), &Verdicts::new())
                .is_empty()
        );
    }

    #[test]
    fn an_agent_that_comes_back_is_what_it_was_until_it_has_something_to_say() {
        let mut presence = Presence::default();
        presence.candidates(
            NOW,
            "me",
            false,
            &living(&[("w11", 1, false), ("new", 0, false)]),
            &Verdicts::new(),
        );
        let later = NOW + Duration::from_secs(1);
        let candidates = presence.candidates(
            later,
            "me",
            false,
            &living(&[("w11", 0, false), ("new", 0, false)]),
            &Verdicts::new(),
        );
        assert_eq!(candidates["w11"].standing, Standing::Departed(Since::Now));
        assert_eq!(candidates["w11"].addresses.len(), 1);
        assert_eq!(candidates["new"].addresses.len(), 0);
        let candidates = presence.candidates(later, "me", false, &living(&[("w11", 2, false)]), &Verdicts::new());
        assert_eq!(candidates["w11"].standing, Standing::Member);
    }

    #[test]
    fn nodes_are_apart_unless_both_forward_packets() {
        let member = |name: &str, meta: Meta| {
            let (name, addr) = (name.to_owned(), "10.0.0.1:7934".parse().unwrap());
            (name.clone(), Member { name, addr, meta })
        };
        let meta = |generation, is_starting, reads_selectors, directs| Meta {
            is_starting,
            reads_selectors,
            directs,
            generation,
            ..Meta::default()
        };
        let (forwards, does_not) = (meta(1, false, true, true), meta(1, false, true, false));
        let (starts, starts_old) = (meta(1, true, true, false), meta(1, true, false, false));
        for (name, this, other, expected) in [
            ("both forward", &forwards, &forwards, false),
            ("the other one does not", &forwards, &does_not, true),
            ("this one does not", &does_not, &forwards, true),
            ("this one has just started", &Meta::default(), &forwards, false),
            ("both start", &starts, &starts, false),
            ("an old agent starts", &starts, &starts_old, true),
        ] {
            let living = Living::from([member("me", this.clone()), member("other", other.clone())]);
            let candidates = Presence::default().candidates(NOW, "me", true, &living, &Verdicts::new());
            assert_eq!(candidates["other"].is_apart, expected, "{name}");
        }
    }

    #[test]
    fn agents_that_start_together_see_each_other_and_those_before_them_do_not() {
        let starting = || {
            let mut living = living(&[("back", 2, false), ("new", 1, false)]);
            for member in living.values_mut() {
                member.meta.is_starting = true;
            }
            living
        };
        let later = NOW + Duration::from_millis(10);
        for (is_new, back, new) in [(false, Standing::Departed(Since::Now), 0), (true, Standing::Member, 1)] {
            let mut presence = Presence::default();
            presence.candidates(NOW, "me", is_new, &living(&[("back", 1, false)]), &Verdicts::new());
            let candidates = presence.candidates(later, "me", is_new, &starting(), &Verdicts::new());
            assert_eq!(candidates["back"].standing, back, "{is_new}");
            assert_eq!(candidates["back"].addresses.len(), 1, "{is_new}");
            assert_eq!(candidates["new"].addresses.len(), new, "{is_new}");
            // They have started.
            let candidates = presence.candidates(
                later,
                "me",
                is_new,
                &living(&[("back", 2, false), ("new", 1, false)]),
                &Verdicts::new(),
            );
            assert_eq!(candidates["back"].standing, Standing::Member, "{is_new}");
            assert_eq!(candidates["new"].addresses.len(), 1, "{is_new}");
        }
    }
}
