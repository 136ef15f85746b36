//! Groups whose addresses come from elsewhere: when their providers are asked, and when something is given back.
//!
//! Nothing here waits: that a provider is to be asked is an effect, and its answer is an input of a later turn. So that
//! neither side keeps an address the other has forgotten,
//!
//! - a Service gets a finalizer that names the group *before* the provider is asked, and loses it when the
//!   provider has confirmed that it has nothing for the Service any more: who reserved what is known after any
//!   restart, and no Service is gone before its addresses are given back;
//! - an address is given back only when the Service does not show it any more, and is not taken again before the provider has said
//!   what became of it;
//! - of one Service and one provider there is one request at a time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crds::ServiceKey;
use crds::event::{Notice, Reason};
use crds::record::Granted;
use crds::service::{RESERVED, allocated_from, has_made_up_finalizers, ingress, reserved_in};
use crds::servicegroup::{Group, Source};
use decisions::allocation::decide::{AddressGrant, offered};
use decisions::allocation::events;
use decisions::allocation::groups::GroupValidity;
use decisions::allocation::ledger::Ledger;
use decisions::allocation::refusal::Refusal;
use decisions::allocation::request::{self, AddressRequest};
use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use super::service_state::ServiceState;
use super::{Controller, Effect, PatchTarget, Timer};
use crate::ipam::{self, IpamError, IpamQuery, IpamResponse, IpamStats, ReleaseTarget, RequestedAddresses};

/// First and longest wait before a provider is asked again that may be back in a moment.
const PASSING: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// The same for one that will say no again until somebody corrects something.
const LASTING: (Duration, Duration) = (Duration::from_secs(10), Duration::from_mins(5));
/// How often providers are asked how full they are, besides after each change of ours.
const STATS_EVERY: Duration = Duration::from_secs(30);

/// Kind of request to a provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Act {
    Allocate,
    Release,
}

/// Until when a provider is not asked again.
#[derive(Debug)]
struct Pause {
    failures: u32,
    until: Duration,
    /// The failure. Silence ends with any answer, and exhaustion when an address is given back.
    problem: Option<IpamError>,
}

/// Requests of a Service to the provider of a group.
#[derive(Debug, Default)]
pub(super) struct Errand {
    /// A request is under way.
    is_busy: bool,
    /// Allocating failed.
    allocate: Option<Pause>,
    /// Releasing failed.
    release: Option<Pause>,
}

impl Errand {
    pub(super) const fn is_over(&self) -> bool {
        !self.is_busy && self.allocate.is_none() && self.release.is_none()
    }

    const fn pause(&self, act: Act) -> Option<&Pause> {
        match act {
            Act::Allocate => self.allocate.as_ref(),
            Act::Release => self.release.as_ref(),
        }
    }

    const fn pause_mut(&mut self, act: Act) -> &mut Option<Pause> {
        match act {
            Act::Allocate => &mut self.allocate,
            Act::Release => &mut self.release,
        }
    }
}

/// Providers of all groups.
#[derive(Debug, Default)]
pub(super) struct External {
    /// The providers of groups; also of those that are gone, for what is to be given back there.
    providers: HashMap<String, Source>,
    /// Groups to be asked how full they are.
    stats_wanted: BTreeSet<String>,
}

/// Whether a Service is being deleted and stays until its addresses are given back.
pub(super) fn is_leaving(service: &Service) -> bool {
    service.metadata.deletion_timestamp.is_some() && reserved_in(service).next().is_some()
}

/// The remarks on a request that hold for what it was granted: a group that gave a pinned address was not ignored.
pub(super) fn remarks<'a>(
    ledger: &Ledger,
    request: &'a AddressRequest,
    grant: &AddressGrant,
) -> impl Iterator<Item = &'a Notice> + use<'a> {
    let is_external = grant
        .groups
        .iter()
        .any(|name| ledger.group(name).is_some_and(Group::is_elsewhere));
    let remarks = request.events.iter();
    remarks.filter(move |remark| !(is_external && remark.reason == Reason::ConfigurationWarning))
}

impl Controller {
    // ---- what is known ---------------------------------------------------------------------------

    /// Takes note of the groups' providers.
    pub(super) fn note_providers(&mut self, groups: &BTreeMap<String, Group>) {
        for (name, group) in groups.iter().filter(|(_, group)| group.is_elsewhere()) {
            let known = self.external.providers.get(name);
            if known.is_some_and(|known| ipam::is_same_provider(known, &group.source)) {
                continue;
            }
            self.external.providers.insert(name.clone(), group.source.clone());
            self.external.stats_wanted.insert(name.clone());
            let source = Box::new(group.source.clone());
            self.effects.push(Effect::SetProvider(name.clone(), source));
        }
    }

    /// Takes note of what a Service itself says about what is reserved for it, before it is decided about.
    pub(super) fn note_reservations(&mut self, key: &ServiceKey, service: &Service) {
        self.set_awaited(key, &[]);
        for group in reserved_in(service) {
            self.ledger.offers_mut().account_mut(key, group);
        }
        let has_any = !self.external.providers.is_empty() || reserved_in(service).next().is_some();
        let granted = Granted::read(service);
        if !has_any || (granted.is_none() && self.states.get(key).is_foreign) {
            return;
        }
        // Without a record it is adopted, if it has any.
        let (addresses, from): (Vec<IpAddr>, Vec<&str>) = match &granted {
            Some(granted) => (granted.addresses.iter().map(|(ip, _)| *ip).collect(), granted.groups()),
            None => (ingress(service), allocated_from(service).collect()),
        };
        for ip in addresses {
            let is_own = self.ledger.pool_of(ip);
            let is_own = is_own.is_some_and(|(group, _)| from.contains(&group));
            if is_own || self.ledger.offers().group_of(key, ip).is_some() {
                continue;
            }
            // Also those that are gone or were rejected since.
            let is_elsewhere = |name: &&str| {
                let is_reserved = reserved_in(service).any(|group| group == *name);
                is_reserved || self.ledger.group(name).is_some_and(Group::is_elsewhere)
            };
            if let Some(group) = from.iter().copied().find(is_elsewhere) {
                let account = self.ledger.offers_mut().account_mut(key, group);
                account.addresses.push(ip);
                account.releasing.retain(|leaving| *leaving != ip);
                account.is_clear = false;
            }
        }
    }

    /// Takes note of the groups a Service waits for.
    pub(super) fn note_awaited(&mut self, key: &ServiceKey, decided: &Result<AddressGrant, Refusal>) {
        let refusal = match decided {
            Ok(grant) => grant.shortfall.as_ref(),
            Err(refusal) => Some(refusal),
        };
        let groups = refusal.map(Refusal::awaited_groups).unwrap_or_default();
        self.set_awaited(key, &groups);
    }

    fn set_awaited(&mut self, key: &ServiceKey, groups: &[&str]) {
        if self.states.get(key).awaited != groups {
            let groups = groups.iter().map(|group| (*group).to_owned()).collect();
            self.states.change(key, |state| state.awaited = groups);
        }
    }

    /// A Service that asks for something else is not held up by what became of the last.
    pub(super) fn forget_old_trouble(&mut self, request: &AddressRequest) {
        let key = &request.service;
        let asked = self.states.get(key).asked_as.as_deref();
        if asked.is_some_and(|asked| asked != request) {
            self.states.change(key, |state| state.asked_as = None);
            let groups: Vec<String> = self.ledger.offers().groups(key).map(ToOwned::to_owned).collect();
            for group in groups {
                self.ledger.offers_mut().account_mut(key, &group).error = None;
            }
        }
    }

    fn refusal(&self, group: &str, problem: IpamError) -> Refusal {
        let provider = self.external.providers.get(group);
        Refusal::Provider {
            group: group.to_owned(),
            provider: provider.map_or_else(String::new, |source| ipam::provider_name(source).to_owned()),
            error: problem,
        }
    }

    // ---- asking ----------------------------------------------------------------------------------

    /// Asks a group's provider for what a Service wants beside `current`, or sees to it that this can be done.
    pub(super) fn ask(&mut self, service: &Service, request: &AddressRequest, group: &str, current: &[IpAddr]) {
        let key = &request.service;
        self.set_waits(key, true);
        if self.is_busy(key, group) || service.metadata.deletion_timestamp.is_some() {
            return;
        }
        if !self.external.providers.contains_key(group) {
            return;
        }
        if reserved_in(service).all(|known| known != group) {
            if has_made_up_finalizers(service) {
                return self.tell_once(key, service, events::forged_finalizers());
            }
            return self.write_finalizers(key, service, &[format!("{RESERVED}{group}")], &[]);
        }
        let query = offered::build_query(&self.ledger, request, group, current);
        let offered = self.ledger.offers().offered_addresses(key, group).iter().copied();
        let kept: Vec<IpAddr> = offered.filter(|ip| current.contains(ip)).collect();
        self.ledger.offers_mut().account_mut(key, group).is_clear = false;
        self.states
            .change(key, |state| state.asked_as = Some(Box::new(request.clone())));
        self.set_busy(key, group, true);
        tracing::debug!(service = %key, group, want = ?query.requested, "asking");
        let query = Box::new(query);
        self.effects.push(Effect::Allocate { query, in_use: kept });
    }

    /// Asks a group's provider for the very addresses that a Service has of it already.
    fn confirm(&mut self, key: &ServiceKey, service: &Service, group: &str) {
        let errand = self.states.get(key).providers.get(group);
        let pause = errand.and_then(|errand| errand.pause(Act::Allocate));
        if pause.is_some_and(|pause| pause.until > self.now.uptime) || !self.external.providers.contains_key(group) {
            return;
        }
        let kept = self.ledger.offers().offered_addresses(key, group).to_vec();
        let claim = request::parse_claim(service);
        let query = IpamQuery {
            pool: group.to_owned(),
            service: key.clone(),
            sharing_key: claim.sharing_key().map(ToOwned::to_owned),
            shared: kept
                .iter()
                .copied()
                .filter(|ip| self.ledger.holder_count(*ip) > 1)
                .collect(),
            requested: RequestedAddresses::Explicit(kept.clone()),
            is_held: true,
            may_degrade: false,
            avoid: BTreeSet::new(),
        };
        self.set_busy(key, group, true);
        tracing::info!(service = %key, group, addresses = ?kept, "confirming the Service's addresses with the provider");
        let query = Box::new(query);
        self.effects.push(Effect::Allocate { query, in_use: kept });
    }

    fn is_busy(&self, key: &ServiceKey, group: &str) -> bool {
        let errand = self.states.get(key).providers.get(group);
        errand.is_some_and(|errand| errand.is_busy)
    }

    fn set_busy(&mut self, key: &ServiceKey, group: &str, is_busy: bool) {
        let errand = |state: &mut ServiceState| state.providers.entry(group.to_owned()).or_default().is_busy = is_busy;
        self.states.change(key, errand);
    }

    pub(super) fn answered(&mut self, key: &ServiceKey, group: &str, result: Result<IpamResponse, IpamError>) {
        self.set_busy(key, group, false);
        let service = self.service(key);
        let trouble = match result {
            Ok(answer) => {
                let claim = service.as_ref().map(request::parse_claim).unwrap_or_default();
                let asked = self.states.get(key).asked_as.as_deref();
                let pinned = asked.map(|asked| asked.pinned.as_slice());
                let is_pinned = |ip: &IpAddr| pinned.is_some_and(|pinned| pinned.contains(ip));
                let examine = |ip: &IpAddr| {
                    let of_a_host = offered::foreign_host_refusal(&self.ledger, group, *ip).filter(|_| !is_pinned(ip));
                    of_a_host.or_else(|| offered::check_offer(&self.ledger, key, &claim, group, *ip).err())
                };
                let wrong = answer.addresses.iter().find_map(examine);
                let account = self.ledger.offers_mut().account_mut(key, group);
                account.is_unconfirmed = false;
                account.releasing.retain(|ip| !answer.addresses.contains(ip));
                for ip in answer.addresses {
                    if !account.addresses.contains(&ip) {
                        account.addresses.push(ip);
                    }
                }
                wrong.or_else(|| Some(self.refusal(group, answer.missing?)))
            }
            Err(problem) => Some(self.refusal(group, problem)),
        };
        if let Some(refusal) = trouble {
            tracing::debug!(service = %key, group, %refusal, "the provider gave no address");
            let problem = match &refusal {
                Refusal::Provider { error, .. } => Some(error.clone()),
                _ => None,
            };
            self.ledger.offers_mut().account_mut(key, group).error = Some(refusal);
            self.pause(key, group, Act::Allocate, problem.as_ref());
        } else {
            self.worked(key, group, Act::Allocate);
        }
        self.look_again(key);
    }

    // ---- giving back -----------------------------------------------------------------------------

    /// Gives back what is reserved for a Service and not needed, and takes the finalizer off when all is.
    pub(super) fn settle(&mut self, key: &ServiceKey) {
        if !self.is_started || self.writes.is_in_flight(key) {
            return;
        }
        let groups: Vec<String> = self.ledger.offers().groups(key).map(ToOwned::to_owned).collect();
        if groups.is_empty() {
            return;
        }
        let service = self.service(key);
        let mut in_use = self.ledger.addresses_of(key).to_vec();
        in_use.extend(service.iter().flat_map(ingress));
        let (mut new, mut gone) = (Vec::new(), Vec::new());
        for group in groups {
            let finalizer = format!("{RESERVED}{group}");
            let has_finalizer = service.iter().flat_map(reserved_in).any(|known| known == group);
            if self.is_busy(key, &group) {
                continue;
            }
            let Some(account) = self.ledger.offers().account(key, &group) else {
                continue;
            };
            let mut reserved = account.releasing.iter().chain(&account.addresses);
            let surplus = reserved.find(|ip| !in_use.contains(ip)).copied();
            let is_used = account.addresses.iter().any(|ip| in_use.contains(ip));
            let is_awaited = self.states.get(key).awaited.contains(&group);
            if is_used || is_awaited {
                if let Some(ip) = surplus {
                    self.release(key, &group, ReleaseTarget::One(ip.to_string()));
                } else if is_used && !has_finalizer && service.as_ref().is_some_and(may_be_marked) {
                    self.ledger.offers_mut().account_mut(key, &group).is_unconfirmed = true;
                    new.push(finalizer);
                } else if is_used
                    && account.is_unconfirmed
                    && let Some(service) = &service
                {
                    self.confirm(key, service, &group);
                }
            } else if !account.is_clear {
                self.release(key, &group, ReleaseTarget::All);
            } else if has_finalizer {
                gone.push(finalizer);
            } else {
                self.ledger.offers_mut().close_account(key, &group);
                self.states.change(key, |state| state.providers.remove(&group));
                for act in [Act::Allocate, Act::Release] {
                    self.timers.cancel(&Timer::Provider(group.clone(), key.clone(), act));
                }
            }
        }
        if let Some(service) = service
            && !(new.is_empty() && gone.is_empty())
        {
            self.write_finalizers(key, &service, &new, &gone);
        }
    }

    fn release(&mut self, key: &ServiceKey, group: &str, what: ReleaseTarget) {
        let errand = self.states.get(key).providers.get(group);
        let pause = errand.and_then(|errand| errand.pause(Act::Release));
        if pause.is_some_and(|pause| pause.until > self.now.uptime) {
            return;
        }
        if !self.external.providers.contains_key(group) {
            return self.release_nowhere(key, group);
        }
        let account = self.ledger.offers_mut().account_mut(key, group);
        let returned = account.addresses.extract_if(.., |ip| what.includes(*ip));
        account.releasing.extend(returned);
        self.set_busy(key, group, true);
        self.effects.push(Effect::Release {
            service: key.clone(),
            group: group.to_owned(),
            scope: what,
        });
    }

    /// The group is not there, or is not what it was, so that nobody knows where to give back. While it is there
    /// and was rejected it may yet become good.
    fn release_nowhere(&mut self, key: &ServiceKey, group: &str) {
        let place = (self.config.namespace.as_str().into(), group.into());
        let is_rejected = matches!(
            self.verdicts.get(&place),
            Some(GroupValidity::Invalid(_) | GroupValidity::Overlaps { .. })
        );
        if let Some(service) = self.service(key) {
            let notice = events::release_impossible(group, is_rejected, &format!("{RESERVED}{group}"));
            self.tell_once(key, &service, notice);
        }
        if !is_rejected {
            self.ledger.offers_mut().account_mut(key, group).is_clear = true;
            let again = Timer::Provider(group.to_owned(), key.clone(), Act::Release);
            self.timers.set(again, self.now.uptime);
        }
    }

    pub(super) fn given_back(
        &mut self,
        key: &ServiceKey,
        group: &str,
        what: &ReleaseTarget,
        result: Result<(), IpamError>,
    ) {
        self.set_busy(key, group, false);
        match result {
            Ok(()) => {
                tracing::info!(service = %key, group, ?what, "addresses returned to their provider");
                let account = self.ledger.offers_mut().account_mut(key, group);
                account.releasing.retain(|ip| !what.includes(*ip));
                account.is_clear |= *what == ReleaseTarget::All;
                self.worked(key, group, Act::Release);
            }
            Err(problem) => {
                if let Some(service) = self.service(key) {
                    let refusal = self.refusal(group, problem.clone());
                    self.tell_once(key, &service, events::release_failed(&refusal, is_deleted(&service)));
                }
                self.pause(key, group, Act::Release, Some(&problem));
            }
        }
        self.look_again(key);
    }

    /// Puts finalizers on a Service, and takes others off.
    fn write_finalizers(&mut self, key: &ServiceKey, service: &Service, new: &[String], gone: &[String]) {
        let version = &service.metadata.resource_version;
        let patch = json!({"metadata": {
            "resourceVersion": version, "finalizers": new, "$deleteFromPrimitiveList/finalizers": gone,
        }});
        self.write(key, PatchTarget::Finalizers, patch);
    }

    // ---- trying again ----------------------------------------------------------------------------

    /// Waits before the same is tried again, the longer the more often it failed.
    fn pause(&mut self, key: &ServiceKey, group: &str, act: Act, problem: Option<&IpamError>) {
        let is_passing = problem.is_some_and(IpamError::is_transient);
        let (first, longest) = if is_passing { PASSING } else { LASTING };
        let errand = self.states.get(key).providers.get(group);
        let failures = errand
            .and_then(|errand| errand.pause(act))
            .map_or(0, |pause| pause.failures);
        let wait = first.saturating_mul(1 << failures.min(10)).min(longest);
        let until = self.now.uptime + wait;
        let pause = Pause {
            failures: failures + 1,
            until,
            problem: problem.cloned(),
        };
        self.states.change(key, |state| {
            let errand = state.providers.entry(group.to_owned()).or_default();
            *errand.pause_mut(act) = Some(pause);
        });
        self.timers
            .set(Timer::Provider(group.to_owned(), key.clone(), act), until);
    }

    /// A pause is over.
    pub(super) fn again(&mut self, key: &ServiceKey, group: &str, act: Act) {
        if act == Act::Allocate && self.ledger.offers().account(key, group).is_some() {
            self.ledger.offers_mut().account_mut(key, group).error = None;
        }
        self.look_again(key);
    }

    /// A provider did what it was asked: some of those that wait need not wait any longer.
    fn worked(&mut self, key: &ServiceKey, group: &str, act: Act) {
        let now = self.now.uptime;
        self.states.change(key, |state| {
            let errand = state.providers.get_mut(group);
            errand.and_then(|errand| errand.pause_mut(act).take());
        });
        self.timers.cancel(&Timer::Provider(group.to_owned(), key.clone(), act));
        self.external.stats_wanted.insert(group.to_owned());
        self.usage_changed();
        let waits = |alarm: &&Timer| matches!(alarm, Timer::Provider(at, ..) if at == group);
        let waiting: Vec<Timer> = self.timers.keys().filter(waits).cloned().collect();
        for alarm in waiting {
            let Timer::Provider(_, of, waits_for) = &alarm else {
                continue;
            };
            let is_over = self.states.change(of, |state| {
                let errand = state.providers.get_mut(group);
                let Some(pause) = errand.and_then(|errand| errand.pause_mut(*waits_for).as_mut()) else {
                    return false;
                };
                let is_over = pause.problem.as_ref().is_some_and(|problem| {
                    let has_room = act == Act::Release && matches!(problem, IpamError::Exhausted(_));
                    has_room || problem.is_unanswered()
                });
                if is_over {
                    pause.until = now;
                }
                is_over
            });
            if is_over {
                self.timers.set(alarm, now);
            }
        }
    }

    fn look_again(&mut self, key: &ServiceKey) {
        if self.packed(key).is_some() {
            self.reconcile(key);
        } else {
            self.settle(key);
        }
    }

    // ---- how full they are -----------------------------------------------------------------------

    /// Has all providers asked how full they are, and again after a while.
    pub(super) fn watch_stats(&mut self) {
        let groups = self.ledger.group_names().map(ToOwned::to_owned);
        self.external.stats_wanted.extend(groups);
        self.ask_stats();
        self.timers.set(Timer::Stats, self.now.uptime + STATS_EVERY);
    }

    pub(super) fn ask_stats(&mut self) {
        for group in std::mem::take(&mut self.external.stats_wanted) {
            let is_elsewhere = self.ledger.group(&group).is_some_and(Group::is_elsewhere);
            if is_elsewhere && self.external.providers.contains_key(&group) {
                self.effects.push(Effect::FetchStats(group));
            }
        }
    }

    pub(super) fn stats(&mut self, group: &str, result: Result<Option<IpamStats>, IpamError>) {
        match result {
            Ok(Some(stats)) => {
                if self.ledger.offers_mut().set_stats(group, stats) {
                    self.usage_changed();
                }
            }
            Ok(None) => {}
            Err(problem) => tracing::debug!(group, %problem, "no stats"),
        }
    }
}

fn is_deleted(service: &Service) -> bool {
    service.metadata.deletion_timestamp.is_some()
}

/// Whether a finalizer can be put on a Service, and be seen there.
fn may_be_marked(service: &Service) -> bool {
    !is_deleted(service) && !has_made_up_finalizers(service)
}
