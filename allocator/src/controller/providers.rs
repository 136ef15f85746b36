//! Decides when to call the ServiceGroups' external IPAM providers. Each call is an effect, and its response is an
//! input to a later step. The ledger keeps an *account* of what each provider has allocated to each Service.
//!
//! These rules make sure that neither side keeps an address that the other has forgotten:
//!
//! - A Service gets a finalizer with the group's name *before* the provider is called. The finalizer is only removed
//!   once the provider has confirmed that the Service has no addresses left. This way, allocations survive an allocator
//!   restart, and a deleted Service stays until its addresses are released.
//! - An address is only released after it has been removed from the Service's status, and it isn't reused until the
//!   provider has responded.
//! - Each Service has at most one call in flight per group.
//! - If a group limits its addresses per namespace, each namespace requests one Service's addresses at a time. Otherwise,
//!   a batch of new Services would reserve any number of addresses before the first ones count against the limit.

mod allocation_accounts;
mod backoff;

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use crds::ServiceKey;
use crds::service::{IPAM_FINALIZER_PREFIX, has_forged_finalizers, ingress, reservation_groups};
use crds::servicegroup::{Group, Source};
use decisions::allocation::addresses::ipam_query::AvoidedAddresses;
use decisions::allocation::decide::offered;
use decisions::allocation::refusal::Refusal;
use decisions::allocation::report::events as notices;
use decisions::allocation::request::AddressRequest;
use decisions::allocation::service_request::read_claim;
use serde_json::{Value, json};

use self::allocation_accounts::{AllocationAccountAction, adopt_into_accounts, has_finalizer, next_account_action};
use self::backoff::ProviderBackoffs;
use super::context::Context;
use super::effects::Effect;
use super::group_catalog::GroupCatalog;
use super::service_cache::KeyedService;
use super::service_decision::ProviderRequest;
use super::service_events::ServiceEventEmitter;
use super::timer_key::ProviderMethod::{Allocate, Release};
use super::timer_key::{ProviderCallKey, TimerKey};
use crate::ipam::{self, IpamError, IpamQuery, IpamResponse, IpamStats, ReleaseTarget, RequestedAddresses};

/// How often usage statistics are fetched. They are also fetched after each successful call.
const STATS_INTERVAL: Duration = Duration::from_secs(30);

/// One namespace's requests for addresses from a group with `maxAddressesPerNamespace`.
#[derive(Debug, Default)]
struct CallQueue {
    in_flight: Option<ServiceKey>,
    waiting: VecDeque<ServiceKey>,
}

#[derive(Debug, Default)]
pub(super) struct ProviderReconciler {
    /// Each ServiceGroup's provider. Entries for deleted groups are kept, so that their addresses can still be
    /// released.
    sources: HashMap<String, Source>,
    /// The ServiceGroups whose statistics need to be fetched.
    stale_stats: BTreeSet<String>,
    /// The ServiceGroups whose providers each Service is waiting for.
    awaited: HashMap<ServiceKey, Vec<String>>,
    /// Each Service's request at the time of its last provider call.
    last_requests: HashMap<ServiceKey, AddressRequest>,
    /// The calls in flight, by Service and group name. Calls and backoffs continue after a Service is deleted, until
    /// its addresses are released.
    in_flight: HashSet<(ServiceKey, String)>,
    /// The requests to groups with a limit, by namespace and group name.
    limited_calls: HashMap<(String, String), CallQueue>,
    backoffs: ProviderBackoffs,
}

impl ProviderReconciler {
    pub(super) fn update_sources(&mut self, ctx: &mut Context, groups: &GroupCatalog) {
        for (name, group) in groups.valid_groups().filter(|(_, group)| group.is_external()) {
            let previous = self.sources.get(name);
            if previous.is_none_or(|previous| !ipam::is_same_provider(previous, &group.source)) {
                self.sources.insert(name.to_owned(), group.source.clone());
                self.stale_stats.insert(name.to_owned());
                let source = Box::new(group.source.clone());
                ctx.push_effect(Effect::SetProvider(name.to_owned(), source));
            }
        }
    }

    /// Records in the ledger what providers have allocated to a Service, based on its finalizers and its status.
    pub(super) fn adopt_allocations(&self, ctx: &mut Context, service: &KeyedService, is_foreign: bool) {
        for group in reservation_groups(service) {
            ctx.ledger.offers_mut().reservation_mut(&service.key, group);
        }
        if !self.sources.is_empty() || reservation_groups(service).next().is_some() {
            adopt_into_accounts(&mut ctx.ledger, service, is_foreign);
        }
    }

    /// If a Service's request has changed, clears the errors from its previous request, so that they don't delay the
    /// new one.
    pub(super) fn clear_errors_if_changed(&mut self, ctx: &mut Context, request: &AddressRequest) {
        let key = &request.service;
        if self.last_requests.get(key).is_some_and(|last| last != request) {
            self.last_requests.remove(key);
            for group in account_groups(ctx, key) {
                ctx.ledger.offers_mut().reservation_mut(key, &group).error = None;
            }
        }
    }

    pub(super) fn set_awaited_groups(&mut self, key: &ServiceKey, groups: &[&str]) {
        if groups.is_empty() {
            self.awaited.remove(key);
        } else {
            let groups = groups.iter().map(|group| (*group).to_owned());
            self.awaited.insert(key.clone(), groups.collect());
        }
    }

    /// Requests addresses from a provider. If the Service doesn't have the group's finalizer yet, this returns a patch
    /// to add it instead.
    pub(super) fn allocate(
        &mut self,
        ctx: &mut Context,
        events: &mut ServiceEventEmitter,
        service: &KeyedService,
        call: &ProviderRequest<'_>,
    ) -> Option<Value> {
        let key = &service.key;
        let group = call.group.as_str();
        let is_deleted = service.metadata.deletion_timestamp.is_some();
        if is_deleted || self.is_in_flight(key, group) || !self.sources.contains_key(group) {
            return None;
        }
        if !has_finalizer(service, group) {
            if has_forged_finalizers(service) {
                events.emit_once(ctx, service, notices::forged_finalizers());
                return None;
            }
            return finalizer_patch(service, &[finalizer_name(group)], &[]);
        }

        if ctx
            .ledger
            .group(group)
            .is_some_and(|group| group.namespace_limit.is_some())
        {
            let queue = self.limited_calls.entry(queue_key(key, group)).or_default();
            if queue.in_flight.get_or_insert_with(|| key.clone()) != key {
                queue.waiting.push_back(key.clone());
                return None;
            }
        }

        let query = offered::build_query(&ctx.ledger, call.request, group, &call.current);
        let mut in_use = ctx.ledger.offers().offered_addresses(key, group).to_vec();
        in_use.retain(|ip| call.current.contains(ip));
        ctx.ledger.offers_mut().reservation_mut(key, group).is_clear = false;
        self.last_requests.insert(key.clone(), call.request.clone());

        tracing::debug!(service = %key, group, want = ?query.requested, "requesting addresses from the provider");
        self.start_allocate(ctx, query, in_use);
        None
    }

    /// Asks the provider for exactly the addresses that a Service already has from it, to make sure that they are
    /// reserved there.
    fn confirm_addresses(&mut self, ctx: &mut Context, service: &KeyedService, group: &str) {
        let key = &service.key;
        if self.backoffs.is_delayed(ctx, &Allocate.call_for(key, group)) || !self.sources.contains_key(group) {
            return;
        }

        let addresses = ctx.ledger.offers().offered_addresses(key, group).to_vec();
        let shared = addresses.iter().filter(|ip| ctx.ledger.holder_count(**ip) > 1);
        let query = IpamQuery {
            pool: group.to_owned(),
            service: key.clone(),
            sharing_key: read_claim(service, &ctx.ledger).sharing_key().map(ToOwned::to_owned),
            shared: shared.copied().collect(),
            requested: RequestedAddresses::Explicit(addresses.clone()),
            is_held: true,
            may_degrade: false,
            avoid: AvoidedAddresses::default(),
        };

        tracing::info!(service = %key, group, ?addresses, "confirming the Service's addresses with the provider");
        self.start_allocate(ctx, query, addresses);
    }

    fn start_allocate(&mut self, ctx: &mut Context, query: IpamQuery, in_use: Vec<IpAddr>) {
        self.in_flight.insert((query.service.clone(), query.pool.clone()));
        let query = Box::new(query);
        ctx.push_effect(Effect::Allocate { query, in_use });
    }

    pub(super) fn finish_allocate(
        &mut self,
        ctx: &mut Context,
        call: ProviderCallKey,
        service: Option<&KeyedService>,
        result: Result<IpamResponse, IpamError>,
    ) {
        let key = &call.service;
        let group = call.group.as_str();
        self.in_flight.remove(&(key.clone(), call.group.clone()));
        if let Some(queue) = self.limited_calls.get_mut(&queue_key(key, group)) {
            queue.in_flight.take_if(|current| current == key);
        }

        let refusal = match result {
            Ok(response) => self.accept_response(ctx, &call, service, response),
            Err(error) => Some(self.provider_refusal(group, error)),
        };
        let Some(refusal) = refusal else {
            return self.record_success(ctx, &call);
        };

        tracing::debug!(service = %key, group, %refusal, "the provider gave no address");
        let error = match &refusal {
            Refusal::Provider { error, .. } => Some(error.clone()),
            _ => None,
        };
        ctx.ledger.offers_mut().reservation_mut(key, group).error = Some(refusal);
        self.backoffs.record_failure(ctx, call, error);
    }

    /// Returns the next Service that waited for the call of `finished` to end, unless another call has started.
    pub(super) fn pop_queued(&mut self, finished: &ServiceKey, group: &str) -> Option<ServiceKey> {
        let key = queue_key(finished, group);
        let queue = self.limited_calls.get_mut(&key)?;
        if queue.in_flight.is_some() {
            return None;
        }

        let next = queue.waiting.pop_front();
        if next.is_none() {
            self.limited_calls.remove(&key);
        }
        next
    }

    /// Records the addresses in a provider's response as allocated to the Service. If an address is unusable or
    /// missing, returns the reason.
    fn accept_response(
        &self,
        ctx: &mut Context,
        call: &ProviderCallKey,
        service: Option<&KeyedService>,
        response: IpamResponse,
    ) -> Option<Refusal> {
        let key = &call.service;
        let group = call.group.as_str();
        let claim = service
            .map(|service| read_claim(service, &ctx.ledger))
            .unwrap_or_default();
        let pinned = self.last_requests.get(key).map_or(&[][..], |request| &request.pinned);
        let unusable = response.addresses.iter().find_map(|ip| {
            let foreign_host = offered::foreign_host_refusal(&ctx.ledger, group, *ip).filter(|_| !pinned.contains(ip));
            foreign_host.or_else(|| offered::check_offer(&ctx.ledger, key, &claim, group, *ip).err())
        });

        let account = ctx.ledger.offers_mut().reservation_mut(key, group);
        account.is_unconfirmed = false;
        account.releasing.retain(|ip| !response.addresses.contains(ip));
        for ip in response.addresses {
            if !account.addresses.contains(&ip) {
                account.addresses.push(ip);
            }
        }
        unusable.or_else(|| Some(self.provider_refusal(group, response.missing?)))
    }

    /// Releases the addresses that a Service no longer needs, and asks the provider to confirm the addresses that were
    /// adopted from the Service's status. Returns a patch if the Service's finalizers must change. `service` is `None`
    /// if it was deleted.
    pub(super) fn reconcile_accounts(
        &mut self,
        ctx: &mut Context,
        events: &mut ServiceEventEmitter,
        groups: &GroupCatalog,
        key: &ServiceKey,
        service: Option<&KeyedService>,
    ) -> Option<Value> {
        let mut in_use = ctx.ledger.addresses_of(key).to_vec();
        in_use.extend(service.iter().flat_map(|service| ingress(service)));

        let mut added = Vec::new();
        let mut removed = Vec::new();
        for group in &account_groups(ctx, key) {
            let account = ctx.ledger.offers().reservation(key, group);
            let Some(account) = account.filter(|_| !self.is_in_flight(key, group)) else {
                continue;
            };
            let is_awaited = self.awaited.get(key).is_some_and(|awaited| awaited.contains(group));

            match next_account_action(account, group, service, &in_use, is_awaited) {
                AllocationAccountAction::None => {}
                AllocationAccountAction::Release(_) if self.backoffs.is_delayed(ctx, &Release.call_for(key, group)) => {
                }
                AllocationAccountAction::Release(_) if !self.sources.contains_key(group) => {
                    release_without_provider(ctx, events, groups, Release.call_for(key, group), service);
                }
                AllocationAccountAction::Release(scope) => self.start_release(ctx, key, group, scope),
                AllocationAccountAction::AddFinalizer => {
                    ctx.ledger.offers_mut().reservation_mut(key, group).is_unconfirmed = true;
                    added.push(finalizer_name(group));
                }
                AllocationAccountAction::Confirm(service) => self.confirm_addresses(ctx, service, group),
                AllocationAccountAction::RemoveFinalizer => removed.push(finalizer_name(group)),
                AllocationAccountAction::Close => {
                    ctx.ledger.offers_mut().remove_reservation(key, group);
                    self.backoffs.cancel(ctx, Allocate.call_for(key, group));
                    self.backoffs.cancel(ctx, Release.call_for(key, group));
                }
            }
        }
        finalizer_patch(service?, &added, &removed)
    }

    fn start_release(&mut self, ctx: &mut Context, key: &ServiceKey, group: &str, scope: ReleaseTarget) {
        let account = ctx.ledger.offers_mut().reservation_mut(key, group);
        let released = account.addresses.extract_if(.., |ip| scope.includes(*ip));
        account.releasing.extend(released);

        let service = key.clone();
        let group = group.to_owned();
        self.in_flight.insert((service.clone(), group.clone()));
        ctx.push_effect(Effect::Release { service, group, scope });
    }

    pub(super) fn finish_release(
        &mut self,
        ctx: &mut Context,
        events: &mut ServiceEventEmitter,
        call: ProviderCallKey,
        service: Option<&KeyedService>,
        result: Result<ReleaseTarget, IpamError>,
    ) {
        let key = &call.service;
        let group = call.group.as_str();
        self.in_flight.remove(&(key.clone(), call.group.clone()));

        match result {
            Ok(scope) => {
                tracing::info!(service = %key, group, what = ?scope, "addresses returned to their provider");
                let account = ctx.ledger.offers_mut().reservation_mut(key, group);
                account.releasing.retain(|ip| !scope.includes(*ip));
                account.is_clear |= scope == ReleaseTarget::All;
                self.record_success(ctx, &call);
            }
            Err(error) => {
                if let Some(service) = service {
                    let refusal = self.provider_refusal(group, error.clone());
                    let is_deleted = service.metadata.deletion_timestamp.is_some();
                    events.emit_once(ctx, service, notices::release_failed(&refusal, is_deleted));
                }
                self.backoffs.record_failure(ctx, call, Some(error));
            }
        }
    }

    fn record_success(&mut self, ctx: &mut Context, call: &ProviderCallKey) {
        self.backoffs.record_success(ctx, call);
        self.stale_stats.insert(call.group.clone());
        ctx.schedule_status_writes();
    }

    fn is_in_flight(&self, key: &ServiceKey, group: &str) -> bool {
        self.in_flight.contains(&(key.clone(), group.to_owned()))
    }

    fn provider_refusal(&self, group: &str, error: IpamError) -> Refusal {
        let provider = self.sources.get(group).map_or("", ipam::provider_name).to_owned();
        let group = group.to_owned();
        Refusal::Provider { group, provider, error }
    }

    /// Fetches the stats of all providers, and schedules the next round.
    pub(super) fn fetch_all_stats(&mut self, ctx: &mut Context) {
        self.stale_stats.extend(ctx.ledger.group_names().map(ToOwned::to_owned));
        self.fetch_stale_stats(ctx);
        ctx.set_timer(TimerKey::FetchProviderStats, STATS_INTERVAL);
    }

    pub(super) fn fetch_stale_stats(&mut self, ctx: &mut Context) {
        for group in std::mem::take(&mut self.stale_stats) {
            if ctx.ledger.group(&group).is_some_and(Group::is_external) && self.sources.contains_key(&group) {
                ctx.push_effect(Effect::FetchStats(group));
            }
        }
    }

    /// Forgets a deleted Service. Its provider calls and their backoffs are kept, because its addresses must still be
    /// released.
    pub(super) fn forget(&mut self, key: &ServiceKey) {
        self.awaited.remove(key);
        self.last_requests.remove(key);
    }

    pub(super) fn is_idle(&self) -> bool {
        let has_calls = !self.in_flight.is_empty() || !self.limited_calls.is_empty() || !self.backoffs.is_empty();
        self.awaited.is_empty() && self.last_requests.is_empty() && !has_calls
    }
}

pub(super) fn apply_provider_stats(ctx: &mut Context, group: &str, result: Result<Option<IpamStats>, IpamError>) {
    match result {
        Ok(stats) => {
            if stats.is_some_and(|stats| ctx.ledger.offers_mut().set_stats(group, stats)) {
                ctx.schedule_status_writes();
            }
        }
        Err(problem) => tracing::debug!(group, %problem, "the provider returned no statistics"),
    }
}

/// Clears a failed allocation's error when its backoff ends, so that the next reconcile calls the provider again.
pub(super) fn clear_call_error(ctx: &mut Context, call: &ProviderCallKey) {
    let offers = ctx.ledger.offers_mut();
    if call.method == Allocate && offers.reservation(&call.service, &call.group).is_some() {
        offers.reservation_mut(&call.service, &call.group).error = None;
    }
}

/// Reports that addresses can't be released because their ServiceGroup has no provider. If the group exists but is
/// invalid, the addresses are kept in case it gets fixed. Otherwise they are abandoned.
fn release_without_provider(
    ctx: &mut Context,
    events: &mut ServiceEventEmitter,
    groups: &GroupCatalog,
    call: ProviderCallKey,
    service: Option<&KeyedService>,
) {
    let is_rejected = groups.is_rejected(ctx, &call.group);
    if let Some(service) = service {
        let problem = ctx.ledger.rejection_reason(&call.group).filter(|_| is_rejected);
        let notice = notices::release_impossible(&call.group, problem, &finalizer_name(&call.group));
        events.emit_once(ctx, service, notice);
    }
    if !is_rejected {
        let account = ctx.ledger.offers_mut().reservation_mut(&call.service, &call.group);
        account.is_clear = true;
        ctx.set_timer(TimerKey::RetryProviderCall(call), Duration::ZERO);
    }
}

/// Returns the ServiceGroups whose IPAM providers may hold addresses for this Service.
fn account_groups(ctx: &Context, key: &ServiceKey) -> Vec<String> {
    ctx.ledger.offers().groups(key).map(ToOwned::to_owned).collect()
}

fn queue_key(service: &ServiceKey, group: &str) -> (String, String) {
    (service.namespace.to_string(), group.to_owned())
}

fn finalizer_name(group: &str) -> String {
    format!("{IPAM_FINALIZER_PREFIX}{group}")
}

/// Builds a patch that adds and removes finalizers. Returns `None` if both lists are empty.
fn finalizer_patch(service: &KeyedService, added: &[String], removed: &[String]) -> Option<Value> {
    let version = &service.metadata.resource_version;
    (!added.is_empty() || !removed.is_empty()).then(|| {
        json!({"metadata": {
            "resourceVersion": version, "finalizers": added, "$deleteFromPrimitiveList/finalizers": removed,
        }})
    })
}
