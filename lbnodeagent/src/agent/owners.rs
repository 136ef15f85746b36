//! Which node announces each VIP, and how VIPs move to this one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use decisions::placement::plan::{Candidate, Plan, Standing, Verdict};
use decisions::placement::scope::Scope;
use k8s_openapi::jiff::SignedDuration;

use super::agenda::Agenda;
use super::situation::Situation;
use crate::liveness::members::Meta;
use crate::liveness::standby::{Verdict as Direct, Watched};
use crate::report::lbnode::Memory;
use crate::report::metrics::Cause;

/// After this time, a node that loses an address has not informed the neighbours later than the new owner: agents see changes of objects at
/// nearly the same time.
const BRIEFLY: SignedDuration = SignedDuration::from_secs(5);

/// An address that this node takes over.
#[derive(Debug)]
pub(super) struct Takeover {
    /// The node that announced it.
    pub(super) from: String,
    /// Where that node was monitored.
    pub(super) watched: Option<Watched>,
    pub(super) cause: Cause,
}

/// The owners of VIPs, as far as this node knows.
#[derive(Debug, Default)]
pub(super) struct Owners {
    /// All of them, this node included.
    all: BTreeMap<IpAddr, String>,
    /// The owners from which VIPs came to this node because they seemed dead.
    thought_dead: BTreeMap<IpAddr, String>,
    /// See [`Meta::given_back`].
    given_back: u8,
}

impl Owners {
    /// See [`Meta::given_back`].
    pub(super) const fn given_back(&self) -> u8 {
        self.given_back
    }

    /// Whether a VIP has an owner.
    pub(super) fn has(&self, ip: IpAddr) -> bool {
        self.all.contains_key(&ip)
    }

    /// Updates the owners of the VIPs in `scope`, and returns which of them this node takes over.
    pub(super) fn decided(
        &mut self,
        known: &Situation,
        plan: &Plan,
        candidates: &BTreeMap<String, Candidate>,
        scope: &Scope,
        memory: &Memory,
        agenda: &mut Agenda,
    ) -> BTreeMap<IpAddr, Takeover> {
        let owners_before = scope.take(&mut self.all);
        let thought_dead = scope.take(&mut self.thought_dead);
        let mut gives_back = false;
        let mut takeovers = BTreeMap::new();
        let was_here_briefly = |ip: IpAddr| {
            let since = memory.since(ip);
            since.is_none_or(|since| known.now.clock.duration_since(since) < BRIEFLY)
        };
        for (ip, verdict) in &plan.verdicts {
            // Of two changes it may have seen the first one alone. The right owner never lost the address, and does not announce it again.
            let is_here = matches!(verdict, Verdict::Local(_) | Verdict::Unclear(_));
            let is_lost = !is_here && owners_before.get(ip).is_some_and(|owner| owner == known.node());
            gives_back |= is_lost && was_here_briefly(*ip);
            let (owner, link) = match verdict {
                Verdict::Local(placed) => (known.node(), Some(placed.address.link)),
                Verdict::Other(owner) => (owner.as_str(), None),
                // During the probe it is where it was: from there this node takes it over in the end.
                Verdict::Unclear(_) => {
                    if let Some(before) = owners_before.get(ip) {
                        self.all.insert(*ip, before.clone());
                    }
                    continue;
                }
                Verdict::Routed(_) | Verdict::Nobody(_) | Verdict::Taken(..) => continue,
            };
            self.all.insert(*ip, owner.to_owned());
            if let Some(from) = thought_dead.get(ip) {
                gives_back |= from == owner;
                if link.is_some() {
                    self.thought_dead.insert(*ip, from.clone());
                }
            }
            // The Service names the owner of the time before this process.
            let users = || known.cluster.announced().users(*ip);
            let said = users().find_map(|(_, service)| service.announcer(*ip));
            let before = owners_before.get(ip).map(String::as_str).or(said);
            let Some(before) = before.filter(|before| *before != owner) else {
                continue;
            };
            if let Some((service, _)) = users().next() {
                known.metrics.winner_changed(service);
            }
            let Some(link) = link else { continue };
            let candidate = candidates.get(before);
            let address = candidate.and_then(|candidate| candidate.address_near(*ip));
            let watched = address.map(|address| Watched {
                node: before.to_owned(),
                link,
                address,
            });
            let cause = cause(known, watched.as_ref(), candidate);
            if matches!(cause, Cause::Silent | Cause::Departed) {
                self.thought_dead.insert(*ip, before.to_owned());
            }
            let takeover = Takeover {
                from: before.to_owned(),
                watched,
                cause,
            };
            takeovers.insert(*ip, takeover);
        }
        if gives_back {
            self.given_back = (self.given_back + 1) % Meta::GIVEN_BACK;
            if *scope != Scope::All {
                // Only a look at everything informs the members.
                agenda.look_at_all(known.now.at);
            }
        }
        takeovers
    }

    /// Notes the owners of VIPs while this node does not take part yet: it takes over from them. The Service names them too, some time
    /// later. An agent that was killed owns the addresses that it finds on its node (`held`), whichever node else would have them.
    pub(super) fn look_around(&mut self, plan: Plan, held: &BTreeSet<IpAddr>) {
        for (ip, verdict) in plan.verdicts {
            if let Verdict::Other(owner) = verdict
                && !held.contains(&ip)
            {
                self.all.insert(ip, owner);
            }
        }
    }
}

fn cause(known: &Situation, from: Option<&Watched>, candidate: Option<&Candidate>) -> Cause {
    let verdict = from.and_then(|from| known.facts.heard.get(from));
    match candidate {
        Some(candidate) if candidate.is_withdrawn => Cause::HandedOver,
        _ if verdict == Some(&Direct::Silent) => Cause::Silent,
        Some(candidate) if candidate.standing == Standing::Member => Cause::Elected,
        _ => Cause::Departed,
    }
}
