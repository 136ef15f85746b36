//! Applies the decision for each Service to the ledger, and builds the Service's status patch.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::ServiceKey;
use crds::event::{Notice, Reason};
use crds::record::ServiceRecord;
use crds::service::{ingress, is_load_balancer, non_vip_ingress};
use crds::servicegroup::Group;
use decisions::allocation::decide::{AddressGrant, keep_addresses};
use decisions::allocation::ledger::{AddressClaim, HolderConflict};
use decisions::allocation::nodes::reports::NodeReports;
use decisions::allocation::refusal::Refusal;
use decisions::allocation::report::events as notices;
use decisions::allocation::report::patch::{PatchContext, cleanup_patch, status_patch};
use decisions::allocation::report::unapplied::UnappliedSettings;
use decisions::allocation::request::last_addresses::former_addresses;
use decisions::allocation::request::{self, AddressRequest, ParsedService};
use decisions::allocation::service_request::read_claim;
use decisions::allocation::service_status::condition::AllocatedCondition;
use decisions::allocation::service_status::ingress_ownership::IngressOwnership;
use serde_json::Value;

use super::context::Context;
use super::deletion_retries::DeletionRetries;
use super::service_cache::KeyedService;
use super::service_decision::{AssignmentResult, ServiceDecision};
use super::service_events::ServiceEventEmitter;

#[derive(Debug, Default)]
pub(super) struct AddressAssigner {
    /// The Services that don't have all the addresses that they request.
    waiting: BTreeSet<ServiceKey>,
    /// The waiting Services that have no address at all.
    without_address: BTreeSet<ServiceKey>,
    /// The Services whose status is written by another controller.
    foreign: BTreeSet<ServiceKey>,
    /// The Services that have a setting that their current addresses don't satisfy. They are retried when other
    /// Services change, because that may remove the cause.
    unapplied: BTreeSet<ServiceKey>,
    deletions: DeletionRetries,
}

impl AddressAssigner {
    pub(super) const fn waiting_services(&self) -> &BTreeSet<ServiceKey> {
        &self.waiting
    }

    /// Returns the Services to reconcile because other Services' addresses, ports or sharing keys have changed. Returns
    /// `None` if nothing has changed since the last call.
    pub(super) fn take_services_to_retry(&mut self, ctx: &mut Context) -> Option<Vec<ServiceKey>> {
        let retries_all = ctx.take_retry_request();
        if !retries_all && !self.deletions.has_deletions() {
            return None;
        }

        let candidates = self.waiting.union(&self.unapplied);
        let keys = candidates.filter(|key| retries_all || self.deletions.may_help(key));
        let keys = keys.cloned().collect();
        self.deletions.clear_deletions();
        Some(keys)
    }

    /// Releases a deleted Service's addresses, and schedules a retry of the Services that this may help.
    pub(super) fn release_deleted(&mut self, ctx: &mut Context, key: &ServiceKey) {
        let had_unmet_request = ctx.ledger.set_requested_addresses(key, None);
        let addresses = ctx.ledger.addresses_of(key).to_vec();
        if !ctx.ledger.release(key) {
            return;
        }

        tracing::info!(service = %key, ?addresses, cause = "service deleted", "addresses released");
        let groups = addresses.iter().filter_map(|ip| Some(ctx.ledger.pool_of(*ip)?.0));
        self.deletions.record_deletion(key, groups);
        ctx.schedule_status_writes();
        // The addresses that were kept free for its request can be in any group.
        if had_unmet_request {
            ctx.retry_waiting();
        }
    }

    pub(super) const fn foreign_services(&self) -> &BTreeSet<ServiceKey> {
        &self.foreign
    }

    pub(super) const fn services_without_address(&self) -> &BTreeSet<ServiceKey> {
        &self.without_address
    }

    /// Records the addresses in a Service's status in the ledger, even if another controller assigned them. Returns the
    /// other Services that hold one of these addresses but aren't allowed to share it.
    pub(super) fn adopt_addresses(&mut self, ctx: &mut Context, service: &KeyedService) -> Vec<ServiceKey> {
        let key = &service.key;
        let ownership = ownership_of(ctx, service);
        // Don't mark addresses as adopted if this allocator assigned them, and another client has merely removed the
        // status condition that records them.
        if let IngressOwnership::Adopted(addresses) = &ownership
            && (self.foreign.contains(key) || ctx.ledger.addresses_of(key) != addresses)
        {
            ctx.ledger.first_checks_mut().mark_served(addresses);
        }

        let ownership = match ownership {
            IngressOwnership::Foreign(entries) if self.has_lost_record(ctx, service, &entries) => {
                IngressOwnership::Adopted(ingress(service))
            }
            ownership => ownership,
        };
        let is_foreign = ownership.has_foreign_entries();
        let was_foreign = set_membership(&mut self.foreign, key, is_foreign);
        // If another client has cleared the addresses from the Service's status, keep them in the ledger so that they
        // are written back.
        if ownership == IngressOwnership::NoAddress && !was_foreign && !ctx.config.classes.excludes(service) {
            return Vec::new();
        }

        let addresses = ownership.addresses_in_use();
        let claim = AddressClaim {
            is_foreign,
            ..read_claim(service, &ctx.ledger)
        };
        let mut conflicting = Vec::new();
        for ip in &addresses {
            conflicting.extend(ctx.ledger.conflicting_services(*ip, key, &claim).cloned());
        }

        if ctx.ledger.hold_addresses(key, &addresses, &claim) && ctx.is_synced() {
            retry_partners(ctx, &mut self.unapplied, key, &claim);
        }
        ctx.schedule_status_writes();
        conflicting
    }

    /// Whether the status `entries` are really the allocator's own, although another client has removed the allocator's
    /// condition and annotations. That is the case if they match the addresses in the ledger.
    fn has_lost_record(&self, ctx: &Context, service: &KeyedService, entries: &[String]) -> bool {
        let assigned = ctx.ledger.addresses_of(&service.key);
        !self.foreign.contains(&service.key)
            && !ctx.config.classes.excludes(service)
            && entries.len() == assigned.len()
            && ingress(service) == assigned
    }

    /// Stops handling a Service that another installation serves. Its addresses stay marked as in use for as long as
    /// its type is LoadBalancer.
    pub(super) fn leave_to_other_installation(&mut self, ctx: &mut Context, service: &KeyedService) {
        self.set_waiting(ctx, &service.key, false);
        self.unapplied.remove(&service.key);
        if !is_load_balancer(service) && ctx.ledger.release(&service.key) {
            ctx.free_addresses_changed();
        }
    }

    /// Updates the ledger and emits the events for a decision. Returns the status patch, or `None` if the status is up
    /// to date.
    pub(super) fn apply_decision(
        &mut self,
        ctx: &mut Context,
        events: &mut ServiceEventEmitter,
        nodes: &NodeReports,
        service: &KeyedService,
        decision: &ServiceDecision<'_>,
        has_never_worked: bool,
    ) -> Option<Value> {
        self.unapplied.remove(&service.key);
        let mut update = StatusPatchBuilder {
            ctx,
            unapplied: &mut self.unapplied,
            events,
            nodes,
            service,
            has_never_worked,
        };
        let (is_waiting, patch) = match decision {
            ServiceDecision::Ignore => (false, None),
            ServiceDecision::Disown => (false, update.disown()),
            ServiceDecision::Release(notice) => {
                self.foreign.remove(&service.key);
                (false, update.release(notice))
            }
            // Don't fight another controller over the status, because that would never end. Only set a condition, and
            // only if that controller overwrote the allocator's addresses.
            ServiceDecision::YieldToForeign => match ownership_of(update.ctx, service) {
                IngressOwnership::Overwritten { managed, foreign } => {
                    (true, update.report_overwritten(managed, &foreign))
                }
                IngressOwnership::Foreign(foreign) => {
                    let notice = notices::status_has_foreign_entries(service, &foreign);
                    update.emit_unless_known(update.events.is_starting(), notice);
                    (false, None)
                }
                _ => (self.waiting.contains(&service.key), None),
            },
            ServiceDecision::RefuseInvalid(refusal) => (true, update.apply_refusal(refusal, update.held_addresses())),
            ServiceDecision::AwaitGroups | ServiceDecision::CallProvider(_) => (true, None),
            ServiceDecision::Assign(assignment) => match &assignment.result {
                Ok(grant) => (grant.shortfall.is_some(), update.grant(assignment, grant)),
                Err(refusal) => (true, update.refuse_assignment(assignment, refusal)),
            },
        };

        self.set_waiting(ctx, &service.key, is_waiting);
        if let ServiceDecision::Assign(assignment) = decision
            && let Err(refusal) = &assignment.result
            && self.without_address.contains(&service.key)
        {
            self.deletions.record_refusal(assignment.request, refusal);
        }
        patch
    }

    fn set_waiting(&mut self, ctx: &mut Context, key: &ServiceKey, is_waiting: bool) {
        let is_pending = is_waiting && ctx.ledger.addresses_of(key).is_empty();
        self.deletions.forget_refusal(key);
        set_membership(&mut self.waiting, key, is_waiting);
        if set_membership(&mut self.without_address, key, is_pending) != is_pending {
            // This also updates the metrics.
            ctx.schedule_status_writes();
        }
    }

    pub(super) fn forget(&mut self, ctx: &mut Context, key: &ServiceKey) {
        self.set_waiting(ctx, key, false);
        self.foreign.remove(key);
        self.unapplied.remove(key);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
            && self.without_address.is_empty()
            && self.foreign.is_empty()
            && self.unapplied.is_empty()
            && self.deletions.is_idle()
    }
}

/// Builds the status patch for one Service. The methods that return a patch return `None` if the status is up to date.
struct StatusPatchBuilder<'a> {
    ctx: &'a mut Context,
    unapplied: &'a mut BTreeSet<ServiceKey>,
    events: &'a mut ServiceEventEmitter,
    nodes: &'a NodeReports,
    service: &'a KeyedService,
    has_never_worked: bool,
}

impl StatusPatchBuilder<'_> {
    fn grant(&mut self, assignment: &AssignmentResult<'_>, grant: &AddressGrant) -> Option<Value> {
        let service = self.service;
        let request = assignment.request;
        let ledger = &mut self.ctx.ledger;
        let is_changed = ledger.addresses_of(&service.key) != grant.addresses;
        let mut regained = request.former.clone();
        regained.retain(|ip| grant.addresses.contains(ip) && ledger.holder_count(*ip) == 0);
        regained.retain(|ip| ledger.pool_of(*ip).is_some());

        if ledger.hold_addresses(&service.key, &grant.addresses, &request.claim) {
            retry_partners(self.ctx, self.unapplied, &service.key, &request.claim);
        }
        for ip in regained {
            self.ctx.ledger.mark_former(ip);
        }
        if is_changed {
            self.ctx.schedule_status_writes();
        }
        self.report_contested(assignment, &grant.addresses);

        let condition = self.report_unapplied(request, grant);
        let is_reevaluated = request::requests_reevaluation(service);
        let Some(patch) = status_patch(service, grant, &condition, is_reevaluated, self.patch_context()) else {
            self.events.reset_reason(&service.key, Reason::AllocationFailed);
            return None;
        };
        self.report_grant_warnings(request, grant, &condition);

        // Only count and report new addresses. A restored status or a repeated write doesn't count.
        if is_changed {
            let group = grant.groups.first().and_then(|name| self.ctx.ledger.group(name));
            let is_balanced = group.is_some_and(|group| group.balance_pools) && request.claim.sharing.is_none();
            self.ctx.metrics.record_grant(grant, is_balanced);
        }
        if is_changed || (is_reevaluated && ingress(service) == grant.addresses) {
            let mut results = notices::addresses_assigned(service, request, grant);
            if is_reevaluated {
                results.extend(notices::addresses_kept(service, request, grant, &self.ctx.ledger));
            }
            results.extend(notices::former_addresses_lost(service, request, grant));
            self.events.defer_until_written(&service.key, grant, results);
        }
        Some(patch)
    }

    /// Reports the Service's settings that the granted addresses don't satisfy. Returns the condition to set on the
    /// Service.
    fn report_unapplied(&mut self, request: &AddressRequest, grant: &AddressGrant) -> AllocatedCondition {
        let service = self.service;
        // If other Services with the same sharing key have different addresses, keep retrying this Service. Only report
        // the mismatch once none of them shares this Service's address.
        let ledger = &self.ctx.ledger;
        if request.pinned.is_empty()
            && ledger
                .partners_elsewhere(&service.key, &request.claim, &grant.addresses)
                .next()
                .is_some()
        {
            self.unapplied.insert(service.key.clone());
        }

        let Some(unapplied) = UnappliedSettings::find(&self.ctx.ledger, service, request, grant) else {
            self.events.reset_reason(&service.key, Reason::AddressKept);
            return AllocatedCondition::for_grant(grant, None);
        };

        if unapplied.is_requested {
            self.unapplied.insert(service.key.clone());
        }
        let condition = AllocatedCondition::for_grant(grant, Some(&unapplied.message));
        self.emit_unless_known(condition.is_set_on(service), unapplied.to_event());
        condition
    }

    fn report_grant_warnings(
        &mut self,
        request: &AddressRequest,
        grant: &AddressGrant,
        condition: &AllocatedCondition,
    ) {
        let ctx = &mut *self.ctx;
        let events = &mut *self.events;
        let service = self.service;
        let unserved = non_vip_ingress(service);
        if !unserved.is_empty() {
            events.report_reverted_ip_mode(ctx, service, notices::ip_mode_changed(&unserved));
        }

        // Don't warn that the Service's named groups were ignored if its static IPs are in those groups, or came from
        // an IPAM provider.
        let is_in_named_groups = BTreeSet::from_iter(&grant.groups) == BTreeSet::from_iter(&request.groups);
        let is_external = grant
            .groups
            .iter()
            .filter_map(|name| ctx.ledger.group(name))
            .any(Group::is_external);
        for notice in &request.events {
            if !((is_in_named_groups || is_external) && notice.reason == Reason::ConfigurationWarning) {
                events.emit_once(ctx, service, notice.clone());
            }
        }

        if let Some(refusal) = &grant.shortfall
            && !condition.is_set_on(service)
        {
            events.emit_once(ctx, service, notices::allocation_incomplete(refusal));
        }
    }

    /// Emits an event for each address that the Service should give up, because it is reserved or belongs to another
    /// Service. `replacements` are the Service's new addresses.
    fn report_contested(&mut self, assignment: &AssignmentResult<'_>, replacements: &[IpAddr]) {
        let conflicts: Vec<_> = assignment
            .contested
            .iter()
            .map(|(ip, conflict)| notices::address_conflict(*ip, &conflict.refusal, replacements))
            .collect();
        self.events.emit_each_once(self.ctx, self.service, &conflicts);
    }

    /// Handles a refused request. If one of the Service's addresses is reserved or belongs to another Service, there is
    /// no replacement for it. The Service keeps it only if that harms no other Service.
    fn refuse_assignment(&mut self, assignment: &AssignmentResult<'_>, refusal: &Refusal) -> Option<Value> {
        self.report_contested(assignment, &[]);

        // A Service may only keep an address that another Service holds if the allocator has recorded a grant in its
        // status.
        let is_recorded = ServiceRecord::read(self.service).granted().is_some();
        let AssignmentResult { request, contested, .. } = assignment;
        let mut retained = self.held_addresses();
        let is_tolerable = |conflict: &HolderConflict| conflict.is_tolerable && is_recorded;
        retained.retain(|ip| contested.get(ip).is_none_or(is_tolerable));
        let key = &self.service.key;
        if self.ctx.ledger.hold_addresses(key, &retained, &request.claim) {
            self.ctx.free_addresses_changed();
            retry_partners(self.ctx, self.unapplied, key, &request.claim);
        }
        self.apply_refusal(refusal, retained)
    }

    /// Reports why a Service is waiting, unless its condition already says so.
    fn apply_refusal(&mut self, refusal: &Refusal, retained: Vec<IpAddr>) -> Option<Value> {
        let condition = AllocatedCondition::refused(refusal);
        if !condition.is_set_on(self.service) {
            let group = request::named_groups(self.service)
                .into_iter()
                .find(|name| self.ctx.ledger.group(name).is_some());
            self.ctx.metrics.record_rejection(refusal, group.as_deref());
        }
        self.set_failed_condition(&condition, notices::allocation_failed(self.service, refusal), retained)
    }

    fn report_overwritten(&mut self, managed: Vec<IpAddr>, foreign: &[String]) -> Option<Value> {
        let condition = AllocatedCondition::overwritten(self.service, foreign, &managed);
        let notice = notices::status_overwritten(self.service, foreign, &managed);
        self.set_failed_condition(&condition, notice, managed)
    }

    fn set_failed_condition(
        &mut self,
        text: &AllocatedCondition,
        notice: Notice,
        retained: Vec<IpAddr>,
    ) -> Option<Value> {
        self.emit_unless_known(text.is_set_on(self.service), notice);
        let mut retained = keep_addresses(&self.ctx.ledger, &self.service.key, retained);
        retained.missing_former.pending = former_addresses(self.service);
        status_patch(self.service, &retained, text, false, self.patch_context())
    }

    /// Removes the allocator's annotations and conditions from a Service of another class. Addresses that its own
    /// controller assigned stay marked as in use.
    fn disown(&mut self) -> Option<Value> {
        let patch = cleanup_patch(self.service, &self.ctx.config.classes)?;
        tracing::info!(service = %self.service.key, "removed annotations from a Service of another class");
        self.events.reset_all_reasons(&self.service.key);
        Some(patch)
    }

    /// Releases the addresses, and removes everything that the allocator wrote.
    fn release(&mut self, notice: &Notice) -> Option<Value> {
        let service = self.service;
        let held = self.held_addresses();
        if self.ctx.ledger.release(&service.key) {
            self.ctx.free_addresses_changed();
        }

        let patch = cleanup_patch(service, &self.ctx.config.classes)?;
        if !ingress(service).is_empty() || !held.is_empty() || ServiceRecord::read(service).granted().is_some() {
            tracing::info!(service = %service.key, addresses = ?held, cause = notice.message, "addresses released");
            self.ctx.emit_event(&service.object, notice.clone());
        }
        self.events.reset_all_reasons(&service.key);
        Some(patch)
    }

    fn emit_unless_known(&mut self, is_known: bool, notice: Notice) {
        self.events.emit_unless_known(is_known, self.ctx, self.service, notice);
    }

    fn held_addresses(&self) -> Vec<IpAddr> {
        self.ctx.ledger.addresses_of(&self.service.key).to_vec()
    }

    fn patch_context(&self) -> PatchContext<'_> {
        PatchContext {
            namespace: &self.ctx.config.namespace,
            nodes: self.nodes,
            has_agents: self.ctx.config.has_agents,
            has_never_worked: self.has_never_worked,
            ledger: &self.ctx.ledger,
            now: self.ctx.now.wall_clock,
        }
    }
}

/// Call this when a Service's addresses, ports or sharing key change. It schedules a retry of the waiting Services, and
/// of the Services that have the same sharing key but are on other addresses.
fn retry_partners(ctx: &mut Context, retried: &mut BTreeSet<ServiceKey>, key: &ServiceKey, claim: &AddressClaim) {
    let partners = ctx.ledger.partners_elsewhere(key, claim, ctx.ledger.addresses_of(key));
    retried.extend(partners.map(|(_, partner)| partner.clone()));
    ctx.retry_waiting();
}

fn ownership_of(ctx: &Context, service: &KeyedService) -> IngressOwnership {
    let classes = &ctx.config.classes;
    let is_served = !matches!(request::parse_service(service, classes), ParsedService::Unmanaged);
    IngressOwnership::for_service(service, &ctx.ledger, classes, is_served)
}

/// Inserts or removes a key, and returns whether it was in the set before.
fn set_membership(set: &mut BTreeSet<ServiceKey>, key: &ServiceKey, is_member: bool) -> bool {
    if is_member {
        !set.insert(key.clone())
    } else {
        set.remove(key)
    }
}
