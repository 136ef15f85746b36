//! The allocator's state machine, which turns inputs into effects. It has no access to the API server, clocks or
//! channels.
//!
//! [`Controller::step`] defines the order of work in a step, and `Controller::reconcile` takes one Service from
//! observation to write. Each component owns its state, and receives everything else as parameters. [`crate::runtime`]
//! executes the effects concurrently, and feeds their results back as inputs.
//!
//! A Service's addresses are written together with their *record*, a condition that says which addresses the allocator
//! assigned. This is a single PATCH of `services/status`, conditional on the resourceVersion that the decision was
//! based on. Nothing is ever half written, so after a crash, the Services themselves show who holds which address. An
//! event about a refusal is emitted before its PATCH. An event about a new address is only emitted after its PATCH has
//! succeeded.

mod assigner;
mod context;
mod deletion_retries;
mod down_agents;
mod effects;
mod foreign_hosts;
mod group_catalog;
mod group_status;
mod history_recorder;
mod lbnodeagent_status;
mod name_tracker;
mod namespace_tracker;
mod node_health;
mod node_tracker;
mod outages;
mod packed_service;
mod providers;
mod repair_limiter;
mod reserved_sources;
mod service_cache;
mod service_decision;
mod service_events;
mod service_faults;
mod service_writer;
mod state_report;
mod status_writes;
mod timer_key;

use std::collections::BTreeSet;
use std::time::Duration;

use crds::record::ServiceRecord;
use crds::service::{is_load_balancer, is_traffic_local};
use crds::state::AllocatorState;
use crds::store::StoreChange;
use crds::{ServiceGroup, ServiceKey, SlimService};
use daemon::ApiError;
pub use daemon::Now;
use decisions::Uptime;
use decisions::allocation::addresses::reserved::ServiceSpecAddresses;
use decisions::allocation::cluster_addresses;
use decisions::allocation::ledger::Ledger;
use decisions::allocation::nodes::announcements::announcement_reports;
use decisions::allocation::nodes::reports::NodeReport;
use decisions::allocation::report::events;
use decisions::allocation::request::ParsedService;
use decisions::allocation::service_request::read_service;
use decisions::allocation::service_status::ingress_ownership::startup_priority;
use decisions::allocation::service_status::other_balancers::OtherBalancer;
use decisions::endpoint_slice::SlimEndpointSlice;
use kube::runtime::watcher;

use self::assigner::AddressAssigner;
pub use self::context::AllocatorConfig;
use self::context::Context;
use self::down_agents::DownAgentReporter;
pub use self::effects::{Effect, Input, NamespaceLabels, PatchTarget, ServiceWriteOutcome};
use self::foreign_hosts::ForeignHostTracker;
use self::group_catalog::{GroupCatalog, GroupChangeScope};
use self::group_status::GroupStatusWriter;
use self::history_recorder::HistoryRecorder;
use self::lbnodeagent_status::AgentStatusWriter;
pub use self::name_tracker::{NamedWatchEvent, to_named_event};
use self::namespace_tracker::NamespaceTracker;
use self::node_health::NodeHealthMonitor;
use self::node_tracker::{LBNODE_SYNC_TIMEOUT, NodeTracker};
use self::outages::OutageTracker;
use self::providers::ProviderReconciler;
use self::reserved_sources::ReservedAddressSources;
use self::service_cache::{KeyedService, ServiceCache};
use self::service_decision::{
    GROUP_WAIT, ServiceDecision, decide_service, is_finalizing, is_of_other_installation, regains_former_address,
};
use self::service_events::{ServiceEventEmitter, log_and_emit};
use self::service_faults::ServiceFaultCounter;
use self::service_writer::ServiceWriter;
pub use self::state_report::standby_state;
use self::timer_key::{ProviderMethod, TimerKey};
use crate::metrics::{AllocatorMetrics, gauge_value};

/// The kind of address that a Service is waiting for: a static IP, its former address, or any address. Services are
/// served in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ServingClass {
    Fixed,
    Former,
    Other,
}

#[derive(Default)]
pub struct Controller {
    ctx: Context,
    // The cached state of the cluster.
    reserved: ReservedAddressSources,
    groups: GroupCatalog,
    namespaces: NamespaceTracker,
    nodes: NodeTracker,
    services: ServiceCache,
    /// The other load balancer that was most recently detected on a Service.
    other_balancer: Option<&'static OtherBalancer>,
    // The stages of reconciling a Service.
    foreign_hosts: ForeignHostTracker,
    assigner: AddressAssigner,
    providers: ProviderReconciler,
    writer: ServiceWriter,
    events: ServiceEventEmitter,
    faults: ServiceFaultCounter,
    outages: OutageTracker,
    // Status and events for other kinds of object.
    group_status: GroupStatusWriter,
    agent_status: AgentStatusWriter,
    node_health: NodeHealthMonitor,
    down_agents: DownAgentReporter,
    history: HistoryRecorder,
}

impl Controller {
    pub fn new(config: AllocatorConfig, metrics: AllocatorMetrics) -> Self {
        let mut controller = Self::default();
        let is_read = !config.ignores_foreign_annotations;
        controller.ctx.ledger.set_reads_foreign_annotations(is_read);
        controller.ctx.config = config;
        controller.ctx.metrics = metrics;
        controller.ctx.set_timer(TimerKey::ReadHistory, Duration::ZERO);
        if controller.ctx.config.has_agents {
            controller.ctx.set_timer(TimerKey::EndLBNodeWait, LBNODE_SYNC_TIMEOUT);
        }
        controller
    }

    /// Processes the inputs and the expired timers, and returns the resulting effects in order.
    pub fn step(&mut self, now: Now, inputs: impl IntoIterator<Item = Input>) -> Vec<Effect> {
        self.ctx.now = now;
        self.ctx.ledger.advance_time(now.uptime);
        for input in inputs {
            self.apply_input(input);
        }
        let expired = self.ctx.timers.take_expired(now.uptime);
        if !self.ctx.timers.is_set(&TimerKey::EndGroupBatch) || expired.contains(&TimerKey::WriteStatuses) {
            self.reconcile_groups();
        }
        for timer in &expired {
            self.fire_timer(timer);
        }

        while let Some(waiting) = self.assigner.take_services_to_retry(&mut self.ctx) {
            self.reconcile_each(self.in_serving_order(waiting.into_iter()));
        }
        while let Some(key) = self.writer.pop_unblocked(&self.ctx) {
            self.reconcile(&key);
        }
        self.events.try_end_startup(self.writer.has_queued());

        // Write the statuses last, so that they show the pool usage after all of this step's decisions.
        if expired.contains(&TimerKey::WriteStatuses) {
            self.write_statuses();
        }
        let waiting = gauge_value(self.assigner.services_without_address().len());
        self.ctx.metrics.waiting.set(waiting);
        self.ctx.take_effects()
    }

    /// Returns when the next step is due, unless an input arrives earlier.
    pub fn next_deadline(&self) -> Option<Uptime> {
        self.ctx.timers.next_deadline()
    }

    /// Whether Services are waiting for a free write slot.
    pub fn has_queued_writes(&self) -> bool {
        self.writer.has_queued()
    }

    pub fn state(&self, now: Now) -> AllocatorState {
        let waiting = self
            .assigner
            .waiting_services()
            .iter()
            .filter_map(|key| self.services.get(key));
        let history = self.history.entries();
        let now = now.wall_clock;
        state_report::leader_state(&self.ctx, &self.groups, &self.group_status, waiting, history, now)
    }

    pub const fn ledger(&self) -> &Ledger {
        &self.ctx.ledger
    }

    /// Whether no component has any state or timer left for a Service. Tests use this to detect leaks.
    pub fn is_idle(&self) -> bool {
        self.services.is_idle()
            && self.namespaces.is_idle()
            && self.foreign_hosts.is_idle()
            && self.assigner.is_idle()
            && self.providers.is_idle()
            && self.writer.is_idle(self.services.keys())
            && self.events.is_idle()
            && self.faults.is_idle()
            && self.outages.is_idle()
            && self.ctx.ledger.unmet_requests().is_empty()
            && !self.ctx.has_retry_request()
            && !self.ctx.timers.keys().any(TimerKey::is_for_service)
    }

    fn apply_input(&mut self, input: Input) {
        let ctx = &mut self.ctx;
        match input {
            Input::Service(event) => self.apply_service_event(event),
            Input::ServiceGroup(event) => self.apply_group_event(event),
            Input::Namespace(event) => self.apply_namespace_event(event),
            Input::LBNode(event) => self.apply_lbnode_event(event),
            Input::LBNodeAgent(event) => self.agent_status.apply_event(ctx, event),
            Input::EndpointSlice(event) => self.apply_slice_event(event),

            Input::Node(event) => {
                self.reserved.apply_node_event(ctx, &mut self.nodes, event);
                self.apply_reserved_addresses();
            }
            Input::ApiServerEndpoints(event) => {
                self.reserved.apply_api_server_event(ctx, event);
                self.apply_reserved_addresses();
            }
            Input::ServiceCidr(event) => {
                self.reserved.apply_service_cidr_event(ctx, event);
                self.apply_reserved_addresses();
            }
            Input::ServiceCidrsUnsupported => {
                self.reserved.skip_service_cidrs();
                self.apply_reserved_addresses();
            }

            Input::ServiceWritten(key, result) => self.finish_service_write(&key, result),
            Input::WritersRead(key, part, writers) => {
                if let Some(service) = self.services.get(&key) {
                    let balancer = OtherBalancer::likely_writer(&service, self.other_balancer);
                    log_and_emit(ctx, &service, writers.to_event(part, balancer));
                }
            }
            Input::NamespaceRead(name, result) => self.finish_namespace_read(&name, result),
            Input::GroupStatusWritten(key, result) => self.group_status.finish_write(ctx, &self.groups, &key, result),
            Input::AgentStatusWritten(key, result) => self.agent_status.finish_write(ctx, &key, result),
            Input::AgentMarkedDown(key, result) => self.down_agents.finish_write(ctx, &key, result),
            Input::HistoryRead(result) => self.history.finish_read(ctx, result),
            Input::HistoryWritten(results) => self.history.finish_write(ctx, results),
            Input::PodsMarked(dead_node, result) => {
                self.node_health.finish_marking(ctx, &dead_node, result);
                self.node_health.mark_dead_nodes(ctx, &self.nodes);
            }

            Input::Allocated(key, group, result) => {
                let call = ProviderMethod::Allocate.call_for(&key, &group);
                let service = self.services.get(&key);
                self.providers.finish_allocate(ctx, call, service.as_ref(), result);
                self.reconcile_after_provider_call(&key);
                while let Some(next) = self.providers.pop_queued(&key, &group) {
                    self.reconcile(&next);
                }
            }
            Input::Released(key, group, scope, result) => {
                let call = ProviderMethod::Release.call_for(&key, &group);
                let service = self.services.get(&key);
                self.providers
                    .finish_release(ctx, &mut self.events, call, service.as_ref(), result.map(|()| scope));
                self.reconcile_after_provider_call(&key);
            }
            Input::StatsFetched(group, result) => providers::apply_provider_stats(ctx, &group, result),
        }
    }

    fn fire_timer(&mut self, timer: &TimerKey) {
        let ctx = &mut self.ctx;
        match timer {
            TimerKey::RetryWrite(key) | TimerKey::ReportUnannounced(key) | TimerKey::ConfirmRoutes(key) => {
                self.reconcile(key);
            }
            TimerKey::EndRepairs(key) => self.writer.end_repairs(key),
            TimerKey::RecheckForeignHost(key) => self.recheck_foreign_host(key),
            TimerKey::EndLBNodeWait | TimerKey::EndNamespaceWait => self.apply_reserved_addresses(),
            TimerKey::RetryNamespaceRead(name) => self.namespaces.retry_read(ctx, name),
            TimerKey::EndGroupWait => ctx.retry_waiting(),
            TimerKey::ReconcileAll => {
                self.nodes.throttle_reconcile_all(ctx);
                self.reconcile_all();
            }
            TimerKey::RepeatEvents(key) => {
                if let Some(service) = self.services.get(key) {
                    self.events.repeat_ongoing(ctx, &service);
                }
            }
            TimerKey::RetryProviderCall(call) => {
                providers::clear_call_error(ctx, call);
                self.reconcile_after_provider_call(&call.service);
            }

            TimerKey::EndQuarantine(ip) => {
                if ctx.ledger.end_quarantine(*ip) {
                    ctx.free_addresses_changed();
                }
            }
            TimerKey::ExpireOldPrefix | TimerKey::ExpireAgents | TimerKey::EndAgentWait => ctx.schedule_status_writes(),
            TimerKey::ExpireNodeAddresses => self.expire_node_addresses(),
            TimerKey::ExpireMoves => self.expire_moves(),
            TimerKey::CheckOutages => self.recheck_outages(self.services.keys().collect()),
            TimerKey::FetchProviderStats => self.providers.fetch_all_stats(ctx),
            TimerKey::ReportNodeHealth => self.node_health.report_health(ctx, &self.nodes),
            TimerKey::MarkDeadNodes => self.node_health.mark_dead_nodes(ctx, &self.nodes),
            TimerKey::ReadHistory => ctx.push_effect(Effect::ReadHistory),
            TimerKey::WriteHistory => self.history.write_unsaved(ctx),
            // `step` handles these timers.
            TimerKey::EndGroupBatch | TimerKey::WriteStatuses => {}
        }
    }

    // ---- Reconciling a Service ----

    fn apply_service_event(&mut self, event: watcher::Event<SlimService>) {
        self.ctx.metrics.client.updates.inc();
        self.reconcile_groups();
        for change in self.services.apply_event(event) {
            match change {
                StoreChange::Set((namespace, name), _) => self.adopt_and_reconcile(&ServiceKey::new(namespace, name)),
                StoreChange::Deleted((namespace, name), _) => self.remove_service(&ServiceKey::new(namespace, name)),
                StoreChange::Synced => self.try_finish_initial_sync(),
            }
        }
    }

    fn adopt_and_reconcile(&mut self, key: &ServiceKey) {
        if self.ctx.is_synced() {
            let conflicting = self.adopt_service(key);
            self.reconcile_each(conflicting);
            if self.needs_namespace_read(key) {
                self.namespaces.await_read(&mut self.ctx, key);
            }
            self.reconcile(key);
        }
    }

    /// Records a Service's current and requested addresses in the ledger. Returns the other Services that conflict with
    /// it.
    fn adopt_service(&mut self, key: &ServiceKey) -> Vec<ServiceKey> {
        let Some(service) = self.services.get(key) else {
            return Vec::new();
        };
        self.services.clear_stale_record(&service);
        self.other_balancer = OtherBalancer::managing(&service).or(self.other_balancer);
        self.history.record_addresses(&mut self.ctx, key, Some(&service));
        self.reserve_service_addresses(key, cluster_addresses::from_service(&service, &self.ctx.ledger));

        let conflicting = if self.writer.is_in_flight(key) || !is_load_balancer(&service) {
            Vec::new()
        } else {
            self.assigner.adopt_addresses(&mut self.ctx, &service)
        };

        self.record_request(&service);
        conflicting
    }

    /// Records the addresses that a Service requests, so that they aren't given to other Services while it waits.
    fn record_request(&mut self, service: &KeyedService) {
        let ctx = &mut self.ctx;
        let request = match read_service(service, &ctx.config.classes, &ctx.ledger) {
            ParsedService::Request(request) => Some(request),
            _ => None,
        };
        if ctx.ledger.set_requested_addresses(&service.key, request.as_ref()) {
            ctx.retry_waiting();
        }
    }

    /// While nodes report ranges of unadvertised VIPs, the endpoints decide which `Local` Services are affected.
    fn apply_slice_event(&mut self, event: watcher::Event<SlimEndpointSlice>) {
        let was_synced = self.nodes.are_endpoints_synced();
        let keys = self.nodes.apply_slice_event(event);

        if self.nodes.are_endpoints_synced() && self.nodes.reports().has_ranges() {
            if !was_synced {
                // This completes the initial sync for the Services that had to wait.
                self.events.begin_startup();
                self.reconcile_all();
                self.events.try_end_startup(self.writer.has_queued());
                return;
            }
            for key in &keys {
                if self.services.get(key).is_some_and(|service| is_traffic_local(&service)) {
                    self.reconcile(key);
                }
            }
        }
        self.recheck_outages(keys);
    }

    fn recheck_outages(&mut self, keys: BTreeSet<ServiceKey>) {
        for key in keys {
            let Some(service) = self.services.get(&key) else {
                continue;
            };
            if self.outages.recheck(&mut self.ctx, &self.nodes, &service) {
                self.reconcile(&key);
            }
        }
    }

    /// Brings one Service to its desired state. Does nothing if it is in that state already.
    fn reconcile(&mut self, key: &ServiceKey) {
        let ctx = &mut self.ctx;
        let events = &mut self.events;
        let reports = self.nodes.reports();
        if !ctx.is_synced() || self.namespaces.is_awaiting_read(key) || self.writer.defer_if_blocked(ctx, key) {
            return;
        }
        let Some(service) = &self.services.get(key) else { return };
        if is_of_other_installation(ctx, service) {
            self.faults.clear_faults(ctx, key);
            self.outages.forget(ctx, key);
            return self.assigner.leave_to_other_installation(ctx, service);
        }

        // Observe the current state. Read the allocations from IPAM providers first. They determine each address's
        // group, and the other checks depend on the group.
        let is_foreign = self.assigner.foreign_services().contains(key);
        self.providers.adopt_allocations(ctx, service, is_foreign);
        if self.group_status.track_out_of_range(ctx, key, Some(service)) {
            ctx.schedule_status_writes();
        }
        let mut parsed = read_service(service, &ctx.config.classes, &ctx.ledger);
        if let ParsedService::Request(request) = &parsed
            && !is_foreign
            && !is_finalizing(service)
        {
            let was_quarantined = ctx.ledger.has_quarantined_address(key);
            self.foreign_hosts
                .apply_reports(ctx, &self.groups, service, request, reports);
            self.providers.clear_errors_if_changed(ctx, request);
            // Parse the request again. Another load balancer's annotations have a different effect if the Service's
            // address is quarantined.
            if was_quarantined || ctx.ledger.has_quarantined_address(key) {
                parsed = read_service(service, &ctx.config.classes, &ctx.ledger);
            }
        }
        events.report_limits(ctx, service, &parsed);
        events.report_node_ports(ctx, service, &parsed);
        let is_misspelt = events.report_lints(ctx, service, &parsed);
        self.faults.set_misspelt(ctx, key, is_misspelt);

        let granted = ServiceRecord::read(service).granted();
        let announcements = granted.and_then(|granted| announcement_reports(reports, &ctx.ledger, service, &granted));
        let announcements = announcements.unwrap_or_default();
        self.outages.check(ctx, &self.nodes, service, &announcements);
        let has_never_worked = self.outages.has_never_worked(key);

        let is_waiting = self.assigner.waiting_services().contains(key);
        let decision = decide_service(ctx, service, &parsed, is_foreign, is_waiting);

        // Apply the decision. It produces a status patch or a finalizer patch, but never both.
        let patch = self
            .assigner
            .apply_decision(ctx, events, reports, service, &decision, has_never_worked);
        self.writer.write(ctx, service, PatchTarget::Status, patch);
        self.providers.set_awaited_groups(key, &decision.awaited_groups());
        if let ServiceDecision::CallProvider(request) = &decision {
            let patch = self.providers.allocate(ctx, events, service, request);
            self.writer.write(ctx, service, PatchTarget::Finalizers, patch);
        }

        self.faults.record_decision(ctx, key, &decision, &announcements);
        events.report_unannounced(ctx, service, &announcements);
        events.report_misrouted(ctx, service, &announcements);
        events.report_missing_routes(ctx, service, &announcements);
        events.schedule_repeat(ctx, service);
        self.reconcile_provider_accounts(key);
        if !self.writer.is_in_flight(key) {
            // There is nothing left to write, so any earlier rejection no longer applies.
            self.faults.set_write_rejected(&mut self.ctx, key, false);
        }
    }

    /// Releases the addresses that IPAM providers hold for a Service but that it no longer needs, and updates its
    /// finalizers.
    fn reconcile_provider_accounts(&mut self, key: &ServiceKey) {
        let ctx = &mut self.ctx;
        let events = &mut self.events;
        let groups = &self.groups;
        let has_account = ctx.ledger.offers().groups(key).next().is_some();
        if ctx.is_synced() && has_account && !self.writer.is_in_flight(key) {
            let service = self.services.get(key);
            let service = service.as_ref();
            let patch = self.providers.reconcile_accounts(ctx, events, groups, key, service);
            if let Some(service) = service {
                self.writer.write(ctx, service, PatchTarget::Finalizers, patch);
            }
        }
    }

    fn finish_service_write(&mut self, key: &ServiceKey, result: Result<ServiceWriteOutcome, ApiError>) {
        let was_deferred = self.writer.finish_write(&mut self.ctx, key, &result);
        let Some(cached) = self.services.get(key) else {
            self.writer.forget(key);
            return self.reconcile_provider_accounts(key);
        };

        match result {
            // The Service was deleted and recreated with the same name. Wait for the watch to deliver the new one,
            // because another write would just fail again.
            Ok(ServiceWriteOutcome::Applied(service) | ServiceWriteOutcome::Conflict(service))
                if service.0.metadata.uid != cached.metadata.uid =>
            {
                if was_deferred {
                    self.adopt_and_reconcile(key);
                }
            }
            Ok(ServiceWriteOutcome::Applied(service)) => {
                self.faults.set_write_rejected(&mut self.ctx, key, false);
                self.events.report_written(&mut self.ctx, key, &service.0);
                if self.services.record_write(*service) || was_deferred {
                    self.adopt_and_reconcile(key);
                } else {
                    self.reconcile_provider_accounts(key);
                }
            }
            Ok(ServiceWriteOutcome::Conflict(service)) => {
                self.services.record_write(*service);
                self.adopt_and_reconcile(key);
            }
            Err(error) if error.is_not_found() => self.reconcile_provider_accounts(key),
            Err(error) => {
                if !error.is_outage() {
                    self.faults.set_write_rejected(&mut self.ctx, key, true);
                    self.events
                        .emit_once(&mut self.ctx, &cached, events::update_failed(&error));
                }
                self.reconcile(key);
            }
        }
    }

    fn remove_service(&mut self, key: &ServiceKey) {
        self.services.forget(key);
        self.namespaces.forget(key);
        self.assigner.forget(&mut self.ctx, key);
        self.providers.forget(key);
        self.writer.forget(key);
        self.events.forget(key);
        self.faults.clear_faults(&mut self.ctx, key);
        self.outages.forget(&mut self.ctx, key);
        if self.foreign_hosts.forget(key).is_some() {
            self.ctx.schedule_status_writes();
        }
        for timer in TimerKey::all_for_service(key) {
            self.ctx.timers.cancel(&timer);
        }

        self.group_status.track_out_of_range(&self.ctx, key, None);
        self.history.record_addresses(&mut self.ctx, key, None);
        self.reserve_service_addresses(key, ServiceSpecAddresses::default());

        self.assigner.release_deleted(&mut self.ctx, key);
        self.reconcile_provider_accounts(key);
    }

    // ---- Other reasons to reconcile Services ----

    /// Sorts Services by [`ServingClass`], and from oldest to newest within each class.
    fn in_serving_order(&self, keys: impl Iterator<Item = ServiceKey>) -> Vec<ServiceKey> {
        let mut keys = self.services.oldest_first(keys);
        keys.sort_by_cached_key(|key| self.serving_class(key));
        keys
    }

    fn serving_class(&self, key: &ServiceKey) -> ServingClass {
        let regains_former = |service: KeyedService| regains_former_address(&self.ctx, &service);
        match self.ctx.ledger.unmet_requests().get(key) {
            Some(unmet) if !unmet.pinned.is_empty() => ServingClass::Fixed,
            Some(_) if self.services.get(key).is_some_and(regains_former) => ServingClass::Former,
            _ => ServingClass::Other,
        }
    }

    fn reconcile_each(&mut self, keys: impl IntoIterator<Item = ServiceKey>) {
        for key in keys {
            self.reconcile(&key);
        }
    }

    fn reconcile_all(&mut self) {
        self.ctx.schedule_status_writes();
        self.reconcile_each(self.in_serving_order(self.services.keys()));
    }

    fn reconcile_after_provider_call(&mut self, key: &ServiceKey) {
        if self.services.get_packed(key).is_some() {
            self.reconcile(key);
        } else {
            self.reconcile_provider_accounts(key);
        }
    }

    fn recheck_foreign_host(&mut self, key: &ServiceKey) {
        let Some(ip) = self.foreign_hosts.forget(key) else {
            return;
        };
        self.reconcile(key);
        if !self.foreign_hosts.has_unresolved(key) {
            tracing::info!(service = %key, %ip, "the conflicting host is gone, or its address is now avoided");
            self.ctx.schedule_status_writes();
        }
    }

    /// If all watches have synced, fills the ledger from the existing Services, and then reconciles them all.
    fn try_finish_initial_sync(&mut self) {
        let is_listed = self.services.is_synced() && self.groups.store().is_synced() && self.reserved.is_synced();
        if !is_listed || self.nodes.is_awaiting_lbnodes(&self.ctx) {
            return;
        }
        if self.namespaces.delays_initial_sync(&mut self.ctx, &self.groups) {
            return;
        }

        self.validate_groups();
        self.ctx.ledger.apply_reserved_addresses();
        let keys = self.services.oldest_first(self.services.keys());
        self.adopt_all_services(&keys);
        self.track_all_out_of_range();
        tracing::info!(
            services = keys.len(),
            groups = self.groups.validity_by_group().len(),
            "ready"
        );

        self.ctx.finish_initial_sync();
        self.events.begin_startup();
        self.reconcile_each(self.in_serving_order(keys.into_iter()));
        self.try_finish_node_sync();
        self.history.load_if_synced(&mut self.ctx);
        self.events.try_end_startup(self.writer.has_queued());

        self.ctx.push_effect(Effect::SetReady);
        self.ctx.metrics.client.config_loaded.set(1);
        self.ctx.schedule_status_writes();
        self.ctx.set_timer(TimerKey::FetchProviderStats, Duration::ZERO);
    }

    /// Records every Service's addresses in the ledger. `keys` must list all Services, oldest first.
    fn adopt_all_services(&mut self, keys: &[ServiceKey]) {
        self.services.find_stale_records(&self.ctx.ledger, keys);
        let mut by_priority = keys.to_vec();
        by_priority.sort_by_cached_key(|key| self.services.get(key).map(|service| startup_priority(&service)));
        for key in &by_priority {
            self.adopt_service(key);
        }
        self.ctx.ledger.finish_initial_sync();
        self.adopt_limited_allocations();

        let records = self
            .services
            .iter()
            .filter_map(|service| ServiceRecord::read(&service).granted());
        let recorded = records.flat_map(|granted| granted.addresses).map(|(ip, _)| ip);
        self.ctx.ledger.reserved_mut().exempt_assigned_vips(&recorded.collect());
        self.ctx.ledger.apply_reserved_addresses();
    }

    /// Records which addresses came from IPAM providers, if those addresses count against a limit. Reconciling a Service
    /// does that too, but a pending Service may be reconciled first.
    fn adopt_limited_allocations(&mut self) {
        let mut groups = self.groups.valid_groups();
        if !groups.any(|(_, group)| group.is_external() && group.namespace_limit.is_some()) {
            return;
        }
        for service in self.services.iter() {
            if !is_of_other_installation(&self.ctx, &service) {
                let is_foreign = self.assigner.foreign_services().contains(&service.key);
                self.providers.adopt_allocations(&mut self.ctx, &service, is_foreign);
            }
        }
    }

    // ---- Namespaces ----

    fn apply_namespace_event(&mut self, event: NamedWatchEvent<NamespaceLabels>) {
        for name in self.namespaces.apply_event(&mut self.ctx, event) {
            self.reconcile_namespace(&name);
        }
        if !self.ctx.is_synced() && self.namespaces.is_synced() {
            self.try_finish_initial_sync();
        }
    }

    /// Whether a Service is about to get its first decision, and that depends on its namespace's labels.
    fn needs_namespace_read(&self, key: &ServiceKey) -> bool {
        let Context { ledger, config, .. } = &self.ctx;
        let wants_address = |service: KeyedService| {
            !is_finalizing(&service)
                && matches!(
                    read_service(&service, &config.classes, ledger),
                    ParsedService::Request(_)
                )
        };
        ledger.namespace_rules().bindings().has_selectors()
            && ledger.addresses_of(key).is_empty()
            && !self.assigner.waiting_services().contains(key)
            && self.services.get(key).is_some_and(wants_address)
    }

    fn finish_namespace_read(&mut self, name: &str, result: Result<NamespaceLabels, ApiError>) {
        self.reconcile_groups();
        let (services, is_changed) = self.namespaces.finish_read(&mut self.ctx, name, result);
        if is_changed {
            self.reconcile_namespace(name);
        } else {
            self.reconcile_each(self.in_serving_order(services.into_iter()));
        }
    }

    /// Call this when other groups serve a namespace than before.
    fn reconcile_namespace(&mut self, name: &str) {
        let keys: Vec<ServiceKey> = self.services.keys_in(name).collect();
        for key in &keys {
            if let Some(service) = self.services.get(key) {
                self.record_request(&service);
            }
        }
        self.reconcile_each(self.in_serving_order(keys.into_iter()));
    }

    // ---- Reserved addresses ----

    fn apply_reserved_addresses(&mut self) {
        if !self.ctx.is_synced() {
            self.try_finish_initial_sync();
        } else if self.ctx.ledger.apply_reserved_addresses() {
            self.reconcile_holders_of_reserved();
        }
    }

    /// Reserves the addresses in a Service's spec, such as its cluster IPs, so that they aren't assigned as VIPs.
    fn reserve_service_addresses(&mut self, key: &ServiceKey, addresses: ServiceSpecAddresses) {
        self.faults
            .set_external_ips(&mut self.ctx, key, &addresses.external_ips);
        if self.ctx.ledger.reserve_service_addresses(key, addresses) && self.ctx.is_synced() {
            self.reconcile_holders_of_reserved();
        }
    }

    fn expire_moves(&mut self) {
        let abandoned = self.nodes.expire_moves(&mut self.ctx);
        self.reconcile_each(abandoned);
    }

    fn expire_node_addresses(&mut self) {
        if let Some(deadline) = self.ctx.ledger.reserved_mut().expire_removed(self.ctx.now.uptime) {
            self.ctx.timers.set(TimerKey::ExpireNodeAddresses, deadline);
        }
        self.apply_reserved_addresses();
    }

    /// Call this when the reserved addresses change. Any Service whose VIP is now reserved gets a new one.
    fn reconcile_holders_of_reserved(&mut self) {
        self.ctx.free_addresses_changed();
        self.reconcile_each(self.ctx.ledger.holders_of_reserved());
    }

    // ---- ServiceGroups ----

    fn apply_group_event(&mut self, event: watcher::Event<ServiceGroup>) {
        self.ctx.metrics.client.updates.inc();
        for change in self.groups.apply_event(&self.ctx, event) {
            match change {
                StoreChange::Set(..) if self.ctx.is_synced() => self.ctx.schedule_status_writes(),
                StoreChange::Set(..) => {}
                StoreChange::Deleted(key, _) => self.group_status.forget_group(&key),
                StoreChange::Synced => self.try_finish_initial_sync(),
            }
        }
    }

    /// Applies the changes to ServiceGroups, if there are any. This takes a pass over all groups, so changes that follow
    /// closely are batched, unless a Service or a status depends on them first.
    fn reconcile_groups(&mut self) {
        if !self.ctx.is_synced() || !self.groups.is_stale() {
            return;
        }
        self.ctx.set_timer(TimerKey::EndGroupBatch, self.ctx.group_batch_time());

        match self.validate_groups() {
            // The generation may have changed, so update the statuses anyway.
            GroupChangeScope::None => self.ctx.schedule_status_writes(),
            // A waiting Service may name one of these groups, so its message may need to change.
            GroupChangeScope::OutOfScope => self.ctx.free_addresses_changed(),
            GroupChangeScope::InScope => {
                // An address that wasn't in any group may be in one now, in which case its Service is adopted.
                for key in self.assigner.foreign_services().clone() {
                    self.adopt_service(&key);
                }
                // Parse the waiting Services' requests again. The groups determine whether a static IP in another load
                // balancer's annotation applies.
                for key in self.assigner.waiting_services().clone() {
                    if let Some(service) = self.services.get(&key) {
                        self.record_request(&service);
                    }
                }
                self.track_all_out_of_range();
                self.adopt_limited_allocations();
                if self.ctx.ledger.unmet_requests().has_former() {
                    self.ctx.set_timer(TimerKey::EndGroupWait, GROUP_WAIT);
                }
                // Reconcile every Service, not only the waiting ones, because a multi-pool Service gets an extra
                // address from a new range.
                self.reconcile_all();
            }
        }
    }

    fn validate_groups(&mut self) -> GroupChangeScope {
        let change = self.groups.validate(&mut self.ctx);
        if change == GroupChangeScope::InScope {
            self.providers.update_sources(&mut self.ctx, &self.groups);
        }
        change
    }

    fn track_all_out_of_range(&mut self) {
        for service in self.services.iter() {
            self.group_status
                .track_out_of_range(&self.ctx, &service.key, Some(&service));
        }
    }

    fn write_statuses(&mut self) {
        let ctx = &mut self.ctx;
        let groups = &self.groups;
        self.nodes.expire_agents(ctx);
        let nodes = &self.nodes;
        let mark_retry = self.down_agents.report(ctx, nodes.presence());
        self.faults.update_metrics(ctx, nodes.presence());
        self.outages.update_metrics(ctx, nodes);
        ctx.metrics
            .set_services_pending(self.assigner.services_without_address().iter());
        groups.update_usage_metrics(ctx);
        self.providers.fetch_stale_stats(ctx);
        if let Some(wait) = nodes.wait_for_first_reports(ctx) {
            ctx.set_timer(TimerKey::EndAgentWait, wait);
        }

        let agent_retry = self.agent_status.write_if_changed(ctx, nodes);
        let group_retry =
            self.group_status
                .write_if_changed(ctx, groups, nodes, &self.foreign_hosts, self.namespaces.is_synced());
        if let Some(delay) = [mark_retry, agent_retry, group_retry].into_iter().flatten().min() {
            ctx.set_timer(TimerKey::WriteStatuses, delay);
        }
    }

    // ---- Nodes ----

    fn apply_lbnode_event(&mut self, event: NamedWatchEvent<NodeReport>) {
        for (node, report) in self.nodes.changed_lbnodes(event) {
            if let Some(report) = &report {
                // Ignore the update in which the allocator marked this agent as down, because it doesn't show that the
                // agent is alive.
                if !(report.presence().is_marked_down() && self.nodes.reports().is_synced()) {
                    self.node_health.apply_report(&self.ctx, &self.nodes, &node, report);
                }
                self.history.record_moves(&mut self.ctx, &node, report);
            } else {
                self.node_health.remove_node(&node);
                self.down_agents.remove_node(&self.ctx, &node);
            }
            let affected = self.nodes.apply_report(&mut self.ctx, &node, report);
            self.reconcile_each(affected);
        }

        self.expire_moves();
        self.expire_node_addresses();
        self.try_finish_node_sync();
        self.node_health.mark_dead_nodes(&mut self.ctx, &self.nodes);
        self.node_health.report_health(&mut self.ctx, &self.nodes);
    }

    fn try_finish_node_sync(&mut self) {
        if self.nodes.try_finish_initial_sync(&self.ctx) {
            self.node_health.finish_initial_sync(&self.ctx);
            self.reconcile_all();
        }
    }
}
