//! All that is remembered about one Service besides the Service itself and its addresses, in one place: what is about a Service that is
//! gone goes with it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crds::ServiceKey;
use crds::event::{Notice, Reason};
use decisions::allocation::request::AddressRequest;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::external::Errand;
use super::strangers::Unheeded;

/// Addresses that are being written, and the events that follow when that is done.
#[derive(Debug, Default)]
pub(super) struct Granted {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) notices: Vec<Notice>,
}

/// How much of its request a Service lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Unmet {
    #[default]
    Nothing,
    Some,
    All,
}

/// State of one Service besides its object and its addresses. Most Services have everything they request and no such state.
#[derive(Debug, Default)]
pub(super) struct ServiceState {
    /// Part of its request that it waits for.
    pub(super) unmet: Unmet,
    /// Another controller writes into its status.
    pub(super) is_foreign: bool,
    /// The time of its record, if that is older than its status: it counts as none until another is written.
    pub(super) outdated: Option<Time>,
    /// Decide again when the current write is done.
    pub(super) again: bool,
    /// Its place in the queue for writes.
    place: Option<u64>,
    /// New addresses whose write is under way.
    pub(super) granted: Option<Box<Granted>>,
    /// The last event for each reason, so that none is repeated for the same cause.
    pub(super) told: Vec<Notice>,
    /// Time of the last event about a change by others that was undone, by reason.
    pub(super) set_back: BTreeMap<Reason, Duration>,
    /// Since when no node announces one of its addresses.
    pub(super) silent: Option<Duration>,
    /// An address that it keeps for now, though a host outside the cluster has it.
    pub(super) unheeded: Option<Box<Unheeded>>,
    /// The groups with a provider that it waits for.
    pub(super) awaited: Vec<String>,
    /// Its request when a provider was asked last.
    pub(super) asked_as: Option<Box<AddressRequest>>,
    /// Pending requests to providers. They outlive the Service until all addresses are given back.
    pub(super) providers: BTreeMap<String, Errand>,
}

impl ServiceState {
    const NONE: Self = Self {
        unmet: Unmet::Nothing,
        is_foreign: false,
        outdated: None,
        again: false,
        place: None,
        granted: None,
        told: Vec::new(),
        set_back: BTreeMap::new(),
        silent: None,
        unheeded: None,
        awaited: Vec::new(),
        asked_as: None,
        providers: BTreeMap::new(),
    };

    fn is_empty(&self) -> bool {
        self.unmet == Unmet::Nothing
            && !self.is_foreign
            && self.outdated.is_none()
            && !self.again
            && self.place.is_none()
            && self.granted.is_none()
            && self.told.is_empty()
            && self.set_back.is_empty()
            && self.silent.is_none()
            && self.unheeded.is_none()
            && self.awaited.is_empty()
            && self.asked_as.is_none()
            && self.providers.is_empty()
    }
}

static NOTHING: ServiceState = ServiceState::NONE;

/// The states of all Services. What orders or counts them is derived from them, by [`ServiceStates::change`] alone.
#[derive(Debug, Default)]
pub(super) struct ServiceStates {
    all: HashMap<ServiceKey, ServiceState>,
    queue: BTreeMap<u64, ServiceKey>,
    /// The place of the next one in the queue.
    next_place: u64,
    waiting: BTreeSet<ServiceKey>,
    foreign: BTreeSet<ServiceKey>,
    unheeded: BTreeSet<ServiceKey>,
    without: usize,
}

impl ServiceStates {
    /// The state of a Service.
    pub(super) fn get(&self, key: &ServiceKey) -> &ServiceState {
        self.all.get(key).unwrap_or(&NOTHING)
    }

    /// Changes what is remembered about a Service.
    pub(super) fn change<R>(&mut self, key: &ServiceKey, how: impl FnOnce(&mut ServiceState) -> R) -> R {
        let mut state = self.all.remove(key).unwrap_or_default();
        let (place, before) = (state.place, state.unmet);
        let result = how(&mut state);
        state.providers.retain(|_, errand| !errand.is_over());
        if place != state.place {
            place.map(|place| self.queue.remove(&place));
            state.place.map(|place| self.queue.insert(place, key.clone()));
        }
        self.without += usize::from(state.unmet == Unmet::All);
        self.without -= usize::from(before == Unmet::All);
        for (set, has) in [
            (&mut self.waiting, state.unmet != Unmet::Nothing),
            (&mut self.foreign, state.is_foreign),
            (&mut self.unheeded, state.unheeded.is_some()),
        ] {
            if !has {
                set.remove(key);
            } else if !set.contains(key) {
                set.insert(key.clone());
            }
        }
        if !state.is_empty() {
            self.all.insert(key.clone(), state);
        }
        result
    }

    /// The Service is gone, and with it what was remembered about it, but for what is between it and providers. Returns what it was.
    pub(super) fn close(&mut self, key: &ServiceKey) -> ServiceState {
        self.change(key, |state| {
            let providers = std::mem::take(&mut state.providers);
            std::mem::replace(
                state,
                ServiceState {
                    providers,
                    ..ServiceState::NONE
                },
            )
        })
    }

    /// Forgets that a Service was told something for a reason, so that it is news again.
    pub(super) fn forget_told(&mut self, key: &ServiceKey, reason: Reason) {
        if !self.get(key).told.is_empty() {
            self.change(key, |state| state.told.retain(|notice| notice.reason != reason));
        }
    }

    /// Takes note of all that a Service is told for a reason, in the place of what it was told for that reason before. Returns what of
    /// it is news.
    pub(super) fn note_told(&mut self, key: &ServiceKey, notices: &[Notice]) -> Vec<Notice> {
        let told = &self.get(key).told;
        let news: Vec<Notice> = notices
            .iter()
            .filter(|notice| !told.contains(notice))
            .cloned()
            .collect();
        if !news.is_empty() {
            self.change(key, |state| {
                let is_told_for = |old: &Notice| notices.iter().any(|notice| notice.reason == old.reason);
                state.told.retain(|old| notices.contains(old) || !is_told_for(old));
                state.told.extend(news.iter().cloned());
            });
        }
        news
    }

    /// Has a Service wait for room for more writes, behind those that wait already.
    pub(super) fn enqueue(&mut self, key: &ServiceKey) {
        if self.get(key).place.is_none() {
            let place = self.next_place;
            self.next_place += 1;
            self.change(key, |state| state.place = Some(place));
        }
    }

    /// The Service that has waited longest for room for more writes.
    pub(super) fn first_in_queue(&self) -> Option<ServiceKey> {
        self.queue.values().next().cloned()
    }

    /// Removes a Service from the queue.
    pub(super) fn dequeue(&mut self, key: &ServiceKey) {
        self.change(key, |state| state.place = None);
    }

    /// The Services that lack some of what they ask for.
    pub(super) fn waiting(&self) -> Vec<ServiceKey> {
        self.waiting.iter().cloned().collect()
    }

    /// How many Services lack all of it.
    pub(super) const fn without(&self) -> usize {
        self.without
    }

    /// The Services in whose status another controller has a say.
    pub(super) fn foreign(&self) -> Vec<ServiceKey> {
        self.foreign.iter().cloned().collect()
    }

    /// The addresses that Services keep for now though hosts outside the cluster have them.
    pub(super) fn unheeded(&self) -> impl Iterator<Item = &Unheeded> {
        self.unheeded.iter().filter_map(|key| self.get(key).unheeded.as_deref())
    }

    /// Whether nothing is remembered about any Service.
    pub(super) fn is_empty(&self) -> bool {
        let has_index = !(self.queue.is_empty() && self.waiting.is_empty() && self.foreign.is_empty());
        self.all.is_empty() && !has_index && self.unheeded.is_empty() && self.without == 0
    }
}
