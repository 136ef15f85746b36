//! The work of an agent: effects of this turn, and the times of the next ones.

use std::net::IpAddr;
use std::time::Duration;

use crds::event::Notice;
use daemon::Alarms;
use decisions::placement::scope::Scope;

use super::Effect;

/// How long after it has changed addresses an agent gathers changes of Services, to decide about them together. To add an address the
/// kernel goes through all that the interface has: among 10,000 that takes a millisecond, and for those right behind it a third of that.
const GATHER: Duration = Duration::from_millis(100);

/// Effects in the order in which they are carried out, and the VIPs to decide about later.
#[derive(Debug, Default)]
pub(super) struct Agenda {
    effects: Vec<Effect>,
    /// Whether neighbours may send the VIPs of this node elsewhere.
    announces_again: bool,
    /// When to look at everything.
    all: Option<Duration>,
    /// When to look at single VIPs.
    vips: Alarms<IpAddr, Duration>,
    /// VIPs to look at in the next turn, beside those that Services touch.
    touched: Scope,
    /// Until when VIPs that Services touch are gathered.
    gathered: Duration,
}

impl Agenda {
    /// Adds an effect.
    pub(super) fn act(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    /// Creates an event about an object.
    pub(super) fn tell<K: kube::Resource<DynamicType = ()>>(&mut self, object: &K, notice: Notice) {
        self.act(Effect::EmitEvent(Box::new(object.object_ref(&())), notice));
    }

    /// Takes out all effects.
    pub(super) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Has all local VIPs announced again at the end of the turn.
    pub(super) const fn announce_again(&mut self) {
        self.announces_again = true;
    }

    /// Takes out the request of [`Self::announce_again`].
    pub(super) fn take_announce_again(&mut self) -> bool {
        std::mem::take(&mut self.announces_again)
    }

    /// Has everything looked at, at this time at the latest.
    pub(super) fn look_at_all(&mut self, at: Duration) {
        self.all = Some(self.all.map_or(at, |known| known.min(at)));
    }

    /// Has a VIP looked at, at this time at the latest.
    pub(super) fn look_at(&mut self, vip: IpAddr, at: Duration) {
        self.vips.hasten(vip, at);
    }

    /// Has VIPs looked at in the next turn.
    pub(super) fn touch(&mut self, vips: impl IntoIterator<Item = IpAddr>) {
        self.touched.add(vips);
    }

    /// Notes that addresses have changed just now: further changes of Services wait for each other.
    pub(super) fn gather(&mut self, now: Duration) {
        self.gathered = now + GATHER;
    }

    /// When the next look is due.
    pub(super) fn next_look(&self) -> Option<Duration> {
        self.all.into_iter().chain(self.vips.next()).min()
    }

    /// Takes out the VIPs that are due. `touched` are those that changes of Services touch.
    pub(super) fn due(&mut self, now: Duration, mut touched: Scope, is_about_all: bool) -> Scope {
        if now < self.gathered
            && let Scope::Vips(vips) = &mut touched
        {
            for vip in std::mem::take(vips) {
                self.vips.hasten(vip, self.gathered);
            }
        }
        let mut scope = touched;
        match std::mem::take(&mut self.touched) {
            Scope::Vips(vips) => scope.add(vips),
            Scope::All => scope = Scope::All,
        }
        scope.add(self.vips.due(now).copied());
        if is_about_all || self.all.is_some_and(|at| at <= now) {
            scope = Scope::All;
        }
        match &scope {
            Scope::All => {
                self.all = None;
                self.vips.clear();
            }
            Scope::Vips(vips) => vips.iter().for_each(|vip| self.vips.cancel(vip)),
        }
        scope
    }
}
