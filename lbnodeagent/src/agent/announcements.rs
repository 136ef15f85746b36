//! Announcements of VIPs: to neighbours by ARP and neighbour discovery, and to routers by their daemon.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use decisions::placement::plan::{Plan, Verdict};
use decisions::placement::scope::{Place, Scope};

use super::agenda::Agenda;
use super::{Basis, Effect, HeldChange};
use crate::vips::neighbor::Target;
use crate::vips::refresh::{Held, Refresh};

/// The VIPs that neighbours and routers know.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// Local VIPs, which are announced again and again.
    held: Held,
    refresh: Refresh,
    /// Routed VIPs, of which the routing daemon is asked.
    routed: BTreeSet<IpAddr>,
}

impl Announcements {
    /// The local VIPs, each with the link and the Ethernet address where it is announced.
    pub(super) const fn held(&self) -> &Held {
        &self.held
    }

    /// Informs the neighbours of local VIPs that are new on a link, or have another Ethernet address there, as on a bond that changed to its
    /// other port.
    pub(super) fn inform_neighbors(
        &mut self,
        basis: &Basis,
        plan: &Plan,
        scope: &Scope,
        added: &BTreeSet<Place>,
        agenda: &mut Agenda,
    ) {
        let Some(repetition) = basis.config.announcements else {
            self.hold(scope, Held::new(), agenda);
            return;
        };
        let target = |(ip, verdict): (&IpAddr, &Verdict)| match verdict {
            Verdict::Local(placed) => {
                let target = Target::new(basis.kernel.link(placed.address.link)?, *ip)?;
                Some((*ip, target))
            }
            _ => None,
        };
        let held: Held = plan.verdicts.iter().filter_map(target).collect();
        let moved = self.hold(scope, held.clone(), agenda);
        let is_new = |target: &&Target| moved.contains(&target.ip) || added.contains(&(target.link, target.ip));
        for target in held.values().filter(is_new) {
            agenda.act(Effect::Announce {
                target: *target,
                repetition,
                verifies: basis.config.verifies,
            });
        }
    }

    /// Updates the local VIPs. Returns those that were held elsewhere.
    fn hold(&mut self, scope: &Scope, held: Held, agenda: &mut Agenda) -> BTreeSet<IpAddr> {
        let before = scope.take(&mut self.held);
        let is_news = |(ip, target): &(&IpAddr, &Target)| before.get(ip) != Some(*target);
        let news = HeldChange {
            new: held.iter().filter(is_news).map(|(_, target)| *target).collect(),
            gone: before.keys().filter(|ip| !held.contains_key(ip)).copied().collect(),
        };
        let moved = news.new.iter().map(|target| target.ip);
        let moved = moved.filter(|ip| before.contains_key(ip)).collect();
        self.held.extend(held);
        if news != HeldChange::default() {
            agenda.act(Effect::SetHeldVips(news));
        }
        moved
    }

    /// Repeats the announcements that are due.
    pub(super) fn repeat(&mut self, now: Duration, agenda: &mut Agenda) {
        let targets = self.refresh.poll(now, &self.held, agenda.take_announce_again());
        if !targets.is_empty() {
            agenda.act(Effect::AnnounceAgain(targets));
        }
    }

    /// When [`Self::repeat`] is due.
    pub(super) const fn due(&self) -> Option<Duration> {
        self.refresh.due()
    }

    /// The routed VIPs.
    pub(super) const fn routed(&self) -> &BTreeSet<IpAddr> {
        &self.routed
    }

    /// Updates the routed VIPs.
    pub(super) fn route(&mut self, scope: &Scope, routed: impl IntoIterator<Item = IpAddr>) {
        match scope {
            Scope::All => self.routed.clear(),
            Scope::Vips(vips) => vips.iter().for_each(|vip| _ = self.routed.remove(vip)),
        }
        self.routed.extend(routed);
    }

    /// Ends the announcements to neighbours.
    pub(super) fn end_local(&mut self, agenda: &mut Agenda) {
        self.hold(&Scope::All, Held::new(), agenda);
    }
}
