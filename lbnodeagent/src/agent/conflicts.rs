//! Foreign hosts that have addresses of Services: neighbours are probed before a VIP is announced for the first time, and now and then after.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use decisions::placement::conflict::{Finding, Findings};
use decisions::placement::plan::Plan;
use decisions::placement::scope::{Place, Scope};

use super::agenda::Agenda;
use super::situation::Situation;
use super::{Basis, Effect};
use crate::vips::neighbor::frame::Mac;
use crate::vips::neighbor::{Repetition, Target};
use crate::vips::probe::Question;
use crate::vips::refresh::Held;

/// Announcement in defence of an address.
const DEFENCE: Repetition = Repetition {
    initial_delay: Duration::ZERO,
    count: 1,
    interval: Duration::ZERO,
};
/// Wait after a change until the addresses that Services will get next are probed.
const AHEAD: Duration = Duration::from_millis(100);

/// Findings about addresses, and the next probes.
#[derive(Debug, Default)]
pub(super) struct Conflicts {
    findings: Findings,
    /// When to probe the addresses that Services will get next.
    ahead: Option<Duration>,
}

impl Conflicts {
    pub(super) const fn findings(&self) -> &Findings {
        &self.findings
    }

    /// The foreign host that has an address on a link.
    pub(super) fn foreign_host(&self, (link, ip): Place) -> Option<Mac> {
        match self.findings.of(link, ip)? {
            Finding::Taken(mac) => Some(mac),
            Finding::Free => None,
        }
    }

    /// Forgets findings that are too old.
    pub(super) fn expire(&mut self, now: Duration) {
        self.findings.expire(now);
    }

    /// Starts to probe for addresses that were never announced, and now and then for those that are. The answer comes as an
    /// [`Input::Asked`](super::Input::Asked).
    pub(super) fn probe(&mut self, known: &Situation, plan: &Plan, basis: &Basis, scope: &Scope, agenda: &mut Agenda) {
        if !basis.config.detects_conflicts {
            return;
        }
        let (here, unclear) = plan.asked_about();
        let (due, look_again) = self.findings.due(known.now.at, scope, &here, &unclear);
        for (vip, wait) in look_again {
            agenda.look_at(vip, known.now.at + wait);
        }
        ask(known, due, BTreeMap::new(), basis, agenda);
    }

    /// Probes the addresses that Services will get next soon: a change may have made them others.
    pub(super) fn look_ahead_soon(&mut self, now: Duration) {
        let soon = now + AHEAD;
        self.ahead = Some(self.ahead.map_or(soon, |at| at.min(soon)));
    }

    /// When [`Self::probe_ahead`] is due.
    pub(super) const fn ahead(&self) -> Option<Duration> {
        self.ahead
    }

    /// Starts to probe for the addresses that Services will get next, so that no Service has to wait for the answer.
    pub(super) fn probe_ahead(
        &mut self,
        known: &Situation,
        upcoming: &BTreeSet<Place>,
        basis: &Basis,
        agenda: &mut Agenda,
    ) {
        self.ahead = None;
        if basis.config.detects_conflicts {
            let (due, look_again) = self.findings.ahead(known.now.at, upcoming);
            self.ahead = look_again.map(|wait| known.now.at + wait);
            ask(known, due, BTreeMap::new(), basis, agenda);
        }
    }

    /// Handles that a host claims an address that this node announces. If the host is no node, the address is defended, and the author of
    /// the Service gets an event: see [`Self::answered`]. Nodes claim the addresses that they take over.
    pub(super) fn claimed(
        &mut self,
        known: &Situation,
        place: Place,
        mac: Mac,
        held: &Held,
        basis: &Basis,
        agenda: &mut Agenda,
    ) {
        let (link, ip) = place;
        let is_here = held
            .get(&ip)
            .is_some_and(|target| target.link == link && target.mac != mac);
        let mut macs = basis.electorate.candidates.values().flat_map(|node| node.macs.values());
        let is_foreign = is_here && macs.all(|of_node| *of_node != mac);
        if basis.config.detects_conflicts && is_foreign && self.findings.claimed(known.now.at, place) {
            ask(known, vec![place], BTreeMap::from([(ip, mac)]), basis, agenda);
        }
    }

    /// Handles the result of a probe.
    pub(super) fn answered(
        &mut self,
        known: &Situation,
        asked: &[Place],
        answer: io::Result<BTreeMap<IpAddr, Mac>>,
        held: &Held,
        agenda: &mut Agenda,
    ) {
        let taken = answer.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot check addresses for conflicts: announcing them unchecked");
            BTreeMap::new()
        });
        self.findings.answered(known.now.at, asked, &taken);
        agenda.touch(asked.iter().map(|(_, ip)| *ip));
        for ip in self.findings.taken(asked) {
            // One announcement: both hosts would go on for ever with more (RFC 5227 section 2.4).
            if let Some(target) = held.get(&ip).copied() {
                let (repetition, verifies) = (DEFENCE, true);
                agenda.act(Effect::Announce {
                    target,
                    repetition,
                    verifies,
                });
            }
        }
    }
}

fn ask(known: &Situation, due: Vec<Place>, claims: BTreeMap<IpAddr, Mac>, basis: &Basis, agenda: &mut Agenda) {
    if due.is_empty() {
        return;
    }
    let kernel = &basis.kernel;
    let targets = due
        .iter()
        .filter_map(|(link, ip)| Target::new(kernel.link(*link)?, *ip));
    let others = basis.electorate.candidates.iter();
    let others = others.filter(|(name, _)| *name != known.node());
    let others = others.flat_map(|(_, other)| other.addresses.iter().map(ipnet::IpNet::addr));
    // A Node may list an address of a Service. Its former owner is no foreign host for that.
    let listed = known
        .peers
        .values()
        .flatten()
        .filter(|ip| !known.cluster.announced().has(**ip));
    let question = Question {
        targets: targets.collect(),
        claims,
        own: kernel.links.iter().filter_map(|link| link.mac).collect(),
        nodes: others.chain(listed.copied()).collect(),
    };
    agenda.act(Effect::Ask(due, question));
}
