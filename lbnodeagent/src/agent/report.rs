//! Reports of this node: events for the authors of Services and LBNodeAgents, and the status of its LBNode.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::conflict::Conflict;
use crds::event::{Notice, Reason as Why};
use crds::lbnode::LBNodeStatus;
use crds::{LBNodeAgent, ServiceKey};
use decisions::placement::plan::{Reason, Verdict};
use decisions::placement::{config, election};

use super::agenda::Agenda;
use super::owners::Takeover;
use super::situation::Situation;
use super::vips::{Decided, VipPlanner};
use crate::report::event_dedup::EventDedup;
use crate::report::lbnode::Memory;
use crate::report::metrics::{Cause, UNKNOWN};
use crate::report::notices::{self, Came};
use crate::report::routing;
use crate::vips::neighbor::frame;

/// Least time between updates of the LBNode while only single VIPs change.
const PAUSE: Duration = Duration::from_millis(300);
/// Addition for each VIP. An LBNode has all of them each time, and the API server reads, keeps and hands on all of it: with ten thousand on
/// each of three nodes that was most of its work while Services came.
const PAUSE_EACH: Duration = Duration::from_micros(200);

/// Sends reports, each of them once.
#[derive(Debug, Default)]
pub(super) struct NodeReport {
    /// The events that objects have: an LBNodeAgent by its title, a Service by its name and address.
    events: EventDedup,
    /// Routed addresses of Services whose authors know that they are not advertised, and the name of the cause.
    unadvertised: BTreeMap<(ServiceKey, IpAddr), &'static str>,
    /// Past moves of VIPs.
    memory: Memory,
    /// The last status of the LBNode, and when it was put together.
    status: Option<Arc<LBNodeStatus>>,
    written: Option<Duration>,
    /// When to put it together again.
    due: Option<Duration>,
}

impl NodeReport {
    // ---- the LBNode -----------------------------------------------------------------------------

    pub(super) const fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Notes which VIPs this node announces on its own interfaces.
    pub(super) fn note_announcing(&mut self, known: &Situation, vips: &VipPlanner) {
        let verdicts = vips.plan().verdicts.iter();
        let local =
            verdicts.filter(|(ip, verdict)| matches!(verdict, Verdict::Local(_)) && vips.refusal(**ip).is_none());
        let local = local.map(|(ip, _)| *ip).collect();
        self.memory.announcing(known.now.clock, &local);
    }

    /// The last status of the LBNode.
    pub(super) const fn status(&self) -> Option<&Arc<LBNodeStatus>> {
        self.status.as_ref()
    }

    /// Updates the status of the LBNode. Its pointer changes only if the status does.
    pub(super) fn write(&mut self, now: Duration, status: LBNodeStatus) {
        self.written = Some(now);
        self.due = None;
        if self.status.as_deref() != Some(&status) {
            self.status = Some(Arc::new(status));
        }
    }

    /// Has the status put together again soon.
    pub(super) fn write_soon(&mut self, now: Duration) {
        self.due.get_or_insert(now);
    }

    /// Whether the status has to be put together again now. That takes a look at all VIPs, so changes wait for each other.
    pub(super) fn is_due(&mut self, now: Duration, vips: usize) -> bool {
        let earliest = self.written.map_or(Duration::ZERO, |written| written + pause(vips));
        self.due = self.due.map(|due| due.max(earliest));
        self.due.is_some_and(|due| due <= now)
    }

    /// When the status has to be put together again.
    pub(super) const fn due(&self) -> Option<Duration> {
        self.due
    }

    /// The last status of a node that leaves: it announces nothing.
    pub(super) fn farewell(&mut self) -> Option<Arc<LBNodeStatus>> {
        let mut status = Arc::unwrap_or_clone(self.status.take()?);
        status.withdrawn = true;
        (status.local, status.routed) = (0, 0);
        status.announcing.clear();
        status.conflicts.clear();
        status.unannounced.clear();
        status.unadvertised.clear();
        Some(Arc::new(status))
    }

    // ---- events ---------------------------------------------------------------------------------

    /// Creates events about LBNodeAgents: `told` has those of invalid ones.
    pub(super) fn tell_of_configuration(
        &mut self,
        known: &Situation,
        told: Vec<(LBNodeAgent, Notice)>,
        agenda: &mut Agenda,
    ) {
        let is_wrong = |title: &str, reason: Why| {
            let mut told = told.iter();
            told.any(|(agent, notice)| notice.reason == reason && config::title(agent) == title)
        };
        // A problem that is over leads to another event if it comes back.
        let right = self
            .events
            .retain(|title, reason| !notices::OF_CONFIGURATION.contains(&reason) || is_wrong(title, reason));
        for title in right {
            if let Some(agent) = known.cluster.agents().find(|agent| config::title(agent) == title) {
                agenda.tell(agent, notices::configured(known.node()));
            }
        }
        for (agent, notice) in told {
            self.tell_once(&config::title(&agent), &agent, notice, agenda);
        }
    }

    /// Creates events about the VIPs that were decided. `begun` are those that this node announces newly, with their Services.
    pub(super) fn tell(
        &mut self,
        known: &Situation,
        vips: &VipPlanner,
        decided: &Decided,
        begun: &BTreeMap<IpAddr, Vec<ServiceKey>>,
        agenda: &mut Agenda,
    ) {
        self.forget_what_is_over(known, vips, decided);
        let node = known.node();
        for (ip, verdict) in &decided.plan.verdicts {
            let notice = match verdict {
                Verdict::Local(placed) | Verdict::Routed(placed) => {
                    if let Some(error) = vips.refusal(*ip) {
                        Some(notices::failed(node, *ip, &placed.interface, error))
                    } else {
                        let host = vips.conflicts().foreign_host((placed.address.link, *ip));
                        let host = host.filter(|_| matches!(verdict, Verdict::Local(_)));
                        host.map(|mac| notices::shared(node, *ip, &placed.interface, &frame::shown(mac)))
                    }
                }
                Verdict::Taken(placed, mac) => {
                    let conflict = Conflict {
                        mac: crds::conflict::Mac(*mac),
                        node: node.to_owned(),
                    };
                    let message = format!("{} (interface {})", conflict.sentence(*ip), placed.interface);
                    Some(Notice::warning(Why::AddressConflict, message))
                }
                Verdict::Nobody(Reason::InUse(user)) => {
                    // All nodes see it: one of them reports it.
                    let members = known.facts.living.keys().map(String::as_str);
                    let is_speaker = election::owner(members, *ip).is_none_or(|first| first == node);
                    is_speaker.then(|| notices::in_use(*ip, *user))
                }
                Verdict::Unclear(_) | Verdict::Other(_) | Verdict::Nobody(_) => None,
            };
            if let Some(notice) = notice {
                for (key, _) in known.cluster.announced().users(*ip) {
                    if let Some(service) = known.cluster.service(key) {
                        self.tell_once(&about(key, *ip), &service, notice.clone(), agenda);
                    }
                }
            }
            for key in begun.get(ip).into_iter().flatten() {
                tell_begun(known, key, *ip, verdict, decided.takeovers.get(ip), agenda);
            }
        }
        for ((ip, key), cause) in &decided.out_of_reach {
            if let Some(service) = known.cluster.service(key) {
                self.tell_once(
                    &about(key, *ip),
                    &service,
                    notices::out_of_reach(node, *ip, *cause),
                    agenda,
                );
            }
        }
        self.tell_of_routes(known, vips, decided, agenda);
    }

    /// Creates an event about an object, unless it has this one already.
    fn tell_once<K: kube::Resource<DynamicType = ()>>(
        &mut self,
        about: &str,
        object: &K,
        notice: Notice,
        agenda: &mut Agenda,
    ) {
        if self.events.is_news(about, object.meta().uid.as_deref(), &notice) {
            tracing::warn!(about, reason = %notice.reason, message = %notice.message, "an event warns of a configuration or an address");
            agenda.tell(object, notice);
        }
    }

    /// Forgets events of addresses that have no Service, and of problems that are solved.
    fn forget_what_is_over(&mut self, known: &Situation, vips: &VipPlanner, decided: &Decided) {
        // Nearly always empty.
        if self.events.is_empty() {
            return;
        }
        let services = known.cluster.announced();
        self.events.retain(|about, reason| {
            let address = about.rsplit_once(' ').and_then(|(_, ip)| ip.parse::<IpAddr>().ok());
            let is_decided = |ip: &IpAddr| decided.scope.has(*ip) && !notices::OF_CONFIGURATION.contains(&reason);
            let Some(ip) = address.filter(is_decided) else {
                return true;
            };
            let Some((key, _)) = services.users(ip).find(|(key, _)| self::about(key, ip) == about) else {
                return false;
            };
            match decided.plan.verdicts.get(&ip) {
                Some(Verdict::Local(placed) | Verdict::Routed(placed)) => match reason {
                    Why::AnnouncementFailed => vips.refusal(ip).is_some(),
                    Why::AddressConflict => vips.conflicts().foreign_host((placed.address.link, ip)).is_some(),
                    Why::PodsOutOfReach => decided.out_of_reach.contains_key(&(ip, key.clone())),
                    _ => false,
                },
                Some(_) => reason != Why::PodsOutOfReach,
                None => false,
            }
        });
    }

    /// Creates an event about each routed address that the routing daemon does not advertise, once for each cause, and about each that it
    /// advertises again.
    fn tell_of_routes(&mut self, known: &Situation, vips: &VipPlanner, decided: &Decided, agenda: &mut Agenda) {
        let Some(daemon) = &known.settings.routing_daemon else {
            return;
        };
        let is_decided = |(_, ip): &(ServiceKey, IpAddr), _: &mut &str| decided.scope.has(*ip);
        let mut told: BTreeMap<_, _> = self.unadvertised.extract_if(.., is_decided).collect();
        let node = known.node();
        for (ip, verdict) in &decided.plan.verdicts {
            let Verdict::Routed(placed) = verdict else { continue };
            if vips.refusal(*ip).is_some() {
                continue;
            }
            let cause = known.observed.unadvertised.get(ip);
            let name = cause.map(routing::Cause::name);
            for (key, _) in known.cluster.announced().users(*ip) {
                let slot = (key.clone(), *ip);
                let is_told = told.remove(&slot) == name;
                if let Some(name) = name {
                    self.unadvertised.insert(slot, name);
                }
                let Some(service) = known.cluster.service(key).filter(|_| !is_told) else {
                    continue;
                };
                let notice = if let Some(cause) = cause {
                    let why = cause.sentence(daemon, *ip);
                    let interface = &placed.interface;
                    let message = format!("Node {node} advertises no route to {ip} on interface {interface}: {why}");
                    Notice::warning(Why::NotAdvertised, message)
                } else {
                    Notice::normal(Why::Advertised, format!("Node {node} advertises a route to {ip} again"))
                };
                tracing::info!(service = %key, vip = %ip, cause = name, "{}", notice.reason);
                agenda.tell(&service, notice);
            }
        }
    }

    /// Forgets which routes were not advertised: this node has no routed addresses.
    pub(super) fn forget_routes(&mut self) {
        self.unadvertised.clear();
    }

    /// Counts and logs the VIPs that this node has taken over. `began` is when they were decided.
    pub(super) fn count_takeovers(
        &mut self,
        known: &Situation,
        takeovers: &BTreeMap<IpAddr, Takeover>,
        began: Duration,
    ) {
        for (ip, takeover) in takeovers {
            let silence = silence(known, takeover);
            let time = silence.unwrap_or(known.now.at.saturating_sub(began));
            let (from, cause) = (&takeover.from, takeover.cause.name());
            let milliseconds = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            tracing::info!(vip = %ip, from, cause, milliseconds, "taken over");
            known.metrics.taken_over(takeover.cause, time);
            let silence = (takeover.cause == Cause::Silent).then_some(time);
            self.memory.moved(known.now.clock, *ip, from, cause, silence);
        }
    }
}

/// Creates events about an address of a Service that this node announces newly.
fn tell_begun(
    known: &Situation,
    key: &ServiceKey,
    ip: IpAddr,
    verdict: &Verdict,
    takeover: Option<&Takeover>,
    agenda: &mut Agenda,
) {
    let (Verdict::Local(placed) | Verdict::Routed(placed)) = verdict else {
        return;
    };
    let (node, interface) = (known.node(), placed.interface.as_str());
    let is_local = matches!(verdict, Verdict::Local(_));
    tracing::info!(service = %key, vip = %ip, interface, local = is_local, "announcing");
    let Some(service) = known.cluster.service(key) else {
        return;
    };
    let told = if is_local {
        let said = known.cluster.announced().get(key);
        let before = said.and_then(|said| said.announcer(ip)).filter(|other| *other != node);
        if let Some(other) = before {
            let is_node = known.cluster.node(other).is_some();
            known.metrics.stolen(if is_node { other } else { UNKNOWN }, node);
        }
        let came = takeover.map(|takeover| Came {
            cause: takeover.cause,
            silence: silence(known, takeover),
        });
        notices::local(node, ip, interface, before.map(|before| (before, came)))
    } else {
        vec![notices::routed(node, ip, interface)]
    };
    for notice in told {
        agenda.tell(&service, notice);
    }
}

/// How long the owner of a VIP was silent until now, if that is why the VIP was taken over.
fn silence(known: &Situation, takeover: &Takeover) -> Option<Duration> {
    let watched = takeover.watched.as_ref().filter(|_| takeover.cause == Cause::Silent)?;
    let last = known.facts.last_signs.get(watched)?;
    Some(known.now.at.saturating_sub(*last))
}

/// Key of the events about an address of a Service.
fn about(key: &ServiceKey, ip: IpAddr) -> String {
    format!("{key} {ip}")
}

/// Least time between updates of an LBNode with so many VIPs.
fn pause(vips: usize) -> Duration {
    PAUSE + PAUSE_EACH.saturating_mul(u32::try_from(vips).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_written_each_second_are_bounded_however_many_there_are() {
        for addresses in [0, 1, 1_000, 10_000, 50_000, 1_000_000] {
            let a_second = f64::from(u32::try_from(addresses).unwrap()) / pause(addresses).as_secs_f64();
            assert!(a_second < 5_000.0, "{addresses}: {a_second} addresses a second");
        }
        assert!(pause(100) < 2 * PAUSE, "few are not held up");
    }
}
