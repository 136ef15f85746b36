//! The allocator as a value: what has happened goes in, what is to be done comes out.
//!
//! The controller owns all state (Services, groups, ledger), so that decisions are serial and cheap; writes run beside it, many at
//! once. A PATCH of `services/status` carries address and ownership together and is guarded by the resourceVersion the decision was
//! made on, so nothing half-written exists to repair: after a crash the Services themselves say who holds what.
//!
//! Nothing here knows the API server, a clock or a channel. [`Controller::turn`] is told the time and what has happened
//! ([`Input`]), and returns what is to be done ([`Effect`]), in the order in which it was decided: what is told by an event about
//! a decision comes before the PATCH that carries the decision out, and what is told about an address that was given comes in the
//! turn in which that PATCH came back. [`crate::runtime`] does it, and hands in what becomes of it. When there is something to be
//! looked at though nothing happens, [`Controller::next_deadline`] says so.
//!
//! The state of one Service is a [`service_state::ServiceState`].

mod agents;
mod deaths;
mod effects;
mod external;
mod groups;
mod history;
mod nodes;
mod packed;
mod reminders;
mod reserved;
mod service_state;
mod showing;
mod strangers;
mod subnets;
mod writes;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::event::{Kind, Notice, Reason};
use crds::service::{ingress, is_load_balancer, unserved};
use crds::store::{Store, StoreChange};
use crds::{Classes, ServiceGroup, ServiceGroupStatus, ServiceKey, SlimService, class, record};
pub use daemon::Now;
use daemon::{Timers, WriteLimiter, WriteSlot};
use decisions::allocation::cluster_addresses::from_service;
use decisions::allocation::condition::ConditionText;
use decisions::allocation::decide::{AddressGrant, decide_addresses, keep_addresses};
use decisions::allocation::groups::{GroupKey, GroupValidity};
use decisions::allocation::history::AddressHistory;
use decisions::allocation::ledger::{AddressClaim, HolderConflict, Ledger};
use decisions::allocation::node_reports::NodeReports;
use decisions::allocation::out_of_range::OutOfRangeTracker;
use decisions::allocation::ownership::{Ownership, startup_priority};
use decisions::allocation::patch::{PatchContext, assignment_patch, cleanup_patch, status_patch};
use decisions::allocation::refusal::Refusal;
use decisions::allocation::request::{self, AddressRequest, ParsedService};
use decisions::allocation::reserved::ServiceAddresses;
use decisions::allocation::{events, lint};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use kube::runtime::watcher;

use crate::controller::effects::EffectQueue;
pub use crate::controller::effects::{Effect, Input, PatchTarget, WriteOutcome};
use crate::controller::external::{Act, External};
use crate::controller::packed::PackedService;
pub use crate::controller::reserved::{NamedEvent, to_named_event};
use crate::controller::service_state::{Granted, ServiceStates, Unmet};
pub use crate::controller::showing::standby_state;
use crate::dead_nodes::DeadNodeTracker;
use crate::ipam::NetboxCredentials;
use crate::metrics::AllocatorMetrics;
use decisions::allocation::debouncer::Debouncer;
use decisions::allocation::subnet_detection::SubnetVotes;

/// The allocator's settings.
#[derive(Clone, Debug)]
pub struct AllocatorConfig {
    /// The install namespace: ServiceGroups are read from here only.
    pub namespace: String,
    /// The load-balancer classes to serve.
    pub classes: Classes,
    /// Name of this instance, for events.
    pub instance: String,
    /// Token and certificates for Netbox.
    pub netbox: NetboxCredentials,
    /// Whether nodes have agents of ours, which say what they announce.
    pub has_agents: bool,
    /// Whether Pods of dead nodes are marked not ready.
    pub marks_dead_pods: bool,
}

/// Things to check again at a set time, each once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// A Service whose writes fail: it may be written again.
    Unpaused(ServiceKey),
    /// A Service that nobody announces.
    Silence(ServiceKey),
    /// A Service that keeps an address that a host outside the cluster has.
    Stranger(ServiceKey),
    /// All Services, since the nodes' subnets have changed.
    Subnets,
    /// The time of an old IPv6 prefix is over.
    OldPrefix,
    /// A Service that was told why it waits, so long ago that the event is about to expire.
    Reminder(ServiceKey),
    /// A group's provider that failed a Service.
    Provider(String, ServiceKey, Act),
    /// An address that a host outside the cluster had.
    Forget(IpAddr),
    /// Addresses that have gone from nodes' interfaces.
    Moving,
    /// How full providers are.
    Stats,
    /// Troubles of nodes.
    Troubles,
    /// Dead nodes.
    Deaths,
    /// The history is to be read.
    ReadHistory,
    /// The history is to be written.
    WriteHistory,
    /// The statuses of groups and LBNodeAgents are to be written.
    Statuses,
}

impl Timer {
    /// All alarms about a Service, except those about providers.
    fn of(key: &ServiceKey) -> [Self; 4] {
        [Self::Unpaused, Self::Silence, Self::Stranger, Self::Reminder].map(|alarm| alarm(key.clone()))
    }
}

/// Input of a decision, besides the Service and the ledger.
struct Observed {
    reading: ParsedService,
    /// The addresses that it is to give up, each with why.
    contested: BTreeMap<IpAddr, HolderConflict>,
}

/// Decision about a Service.
struct Decision {
    /// Event about its annotations or its class.
    remark: Option<Notice>,
    outcome: Outcome,
}

enum Outcome {
    /// We do not serve it.
    Leave,
    /// Another controller handles it: remove everything that we wrote.
    Disown,
    /// Release its addresses, for this reason.
    GiveBack(Notice),
    /// Another controller has a say in its status.
    StandAside,
    /// Refuse an invalid request. The Service keeps these addresses.
    Refuse(Refusal, Vec<IpAddr>),
    /// Assign addresses.
    Serve(Box<Served>),
}

/// Addresses for a Service that requests some.
struct Served {
    request: AddressRequest,
    contested: BTreeMap<IpAddr, HolderConflict>,
    /// The addresses it has that nobody contests.
    left: Vec<IpAddr>,
    grant: Result<AddressGrant, Refusal>,
}

/// The allocator.
pub struct Controller {
    config: AllocatorConfig,
    metrics: AllocatorMetrics,
    /// The time of this turn, and its effects so far.
    now: Now,
    effects: EffectQueue,
    /// Pending alarms.
    timers: Timers<Timer, Duration>,

    services: Store<SlimService, PackedService>,
    groups: Store<ServiceGroup>,
    verdicts: BTreeMap<GroupKey, GroupValidity>,
    ledger: Ledger,
    external: External,

    /// The writes of Services.
    writes: WriteLimiter<ServiceKey>,
    /// State of each Service.
    states: ServiceStates,
    /// Whether there may be room for a Service that waits.
    made_room: bool,
    statuses: BTreeMap<GroupKey, ServiceGroupStatus>,
    status_writes: WriteLimiter<GroupKey>,
    /// Groups whose addresses are routed while no routing daemon is known of.
    unrouted: Debouncer<GroupKey>,
    /// Other addresses in the cluster.
    others: reserved::Sources,
    /// Reports of the nodes about addresses, and their LBNodes.
    nodes: NodeReports,
    lbnodes: reserved::NameTracker,
    /// When all Services may be looked at again for the sake of the nodes' subnets.
    subnets_due: Duration,
    /// Subnets of the nodes, for pools that name none.
    votes: SubnetVotes,
    /// LBNodeAgents, and what nodes say of themselves.
    agents: agents::Agents,
    /// Which nodes are dead.
    deaths: DeadNodeTracker,
    /// Services on addresses outside of the ranges of their group.
    outside: OutOfRangeTracker,
    /// Address history, and how much of it is written.
    history: AddressHistory,
    recording: history::Progress,

    /// Whether the first decisions are being made, and whether they are behind us.
    is_starting: bool,
    is_started: bool,
}

impl Controller {
    /// An allocator that knows nothing yet.
    pub fn new(config: AllocatorConfig, metrics: AllocatorMetrics) -> Self {
        let mut timers = Timers::default();
        timers.set(Timer::ReadHistory, Duration::ZERO);
        Self {
            config,
            metrics,
            now: Now::START,
            effects: EffectQueue::default(),
            timers,
            services: Store::default(),
            groups: Store::default(),
            verdicts: BTreeMap::new(),
            ledger: Ledger::default(),
            external: External::default(),
            writes: WriteLimiter::default(),
            states: ServiceStates::default(),
            made_room: false,
            statuses: BTreeMap::new(),
            status_writes: WriteLimiter::default(),
            unrouted: Debouncer::default(),
            others: reserved::Sources::default(),
            nodes: NodeReports::default(),
            lbnodes: reserved::NameTracker::default(),
            subnets_due: Duration::ZERO,
            votes: SubnetVotes::default(),
            agents: agents::Agents::default(),
            deaths: DeadNodeTracker::default(),
            outside: OutOfRangeTracker::default(),
            history: AddressHistory::default(),
            recording: history::Progress::default(),
            is_starting: false,
            is_started: false,
        }
    }

    /// Takes in what has happened and decides about all of it. Returns what is to be done, in this order.
    pub fn step(&mut self, now: Now, inputs: impl IntoIterator<Item = Input>) -> Vec<Effect> {
        self.now = now;
        for input in inputs {
            self.take(input);
        }
        let due = self.timers.take_expired(now.uptime);
        let is_status_due = due.contains(&Timer::Statuses);
        for alarm in due {
            self.ring(alarm);
        }
        self.serve_waiting();
        self.serve_queued();
        // How full the groups are is told when all else is decided.
        if is_status_due {
            self.write_statuses();
        }
        let waiting = i64::try_from(self.states.without()).unwrap_or(i64::MAX);
        self.metrics.waiting.set(waiting);
        self.effects.take()
    }

    /// When there is to be another turn even if nothing happens, counted from the start.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.timers.next_deadline()
    }

    /// The ledger: which Service holds which address.
    pub const fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Whether nothing is remembered about any Service, and nothing is to be looked at for the sake of one.
    pub fn is_idle(&self) -> bool {
        let is_of_services = |alarm: &Timer| {
            matches!(
                alarm,
                Timer::Unpaused(_) | Timer::Silence(_) | Timer::Stranger(_) | Timer::Reminder(_) | Timer::Provider(..)
            )
        };
        self.states.is_empty() && !self.made_room && !self.timers.keys().any(is_of_services)
    }

    /// Whether the whole picture is there: before that, no address is given out.
    const fn is_ready(&self) -> bool {
        self.services.is_synced() && self.groups.is_synced() && self.others.is_ready()
    }

    /// The unreadable field in the spec of an object. Objects of other namespaces are ignored as a whole.
    fn spec_fault<K: Resource<DynamicType = ()>>(
        &self,
        mirror: &Store<K>,
        key: &crds::store::ObjectKey,
    ) -> Option<String> {
        let fault = mirror.spec_fault(key).filter(|_| key.0 == self.config.namespace);
        fault.map(ToOwned::to_owned)
    }

    fn take(&mut self, input: Input) {
        if matches!(input, Input::Service(_) | Input::ServiceGroup(_)) {
            self.metrics.client.updates.inc();
        }
        match input {
            Input::Service(event) => self.service_event(event),
            Input::ServiceGroup(event) => self.group_event(event),
            Input::Node(event) => self.node_event(event),
            Input::ApiServerEndpoints(event) => self.api_server_event(event),
            Input::ServiceCidr(event) => self.service_network_event(event),
            Input::ServiceCidrsUnsupported => self.no_service_networks(),
            Input::LBNode(event) => self.lbnode_event(event),
            Input::LBNodeAgent(event) => self.agent_event(event),
            Input::ServiceWritten(key, result) => self.written(&key, result),
            Input::GroupStatusWritten(key, result) => self.group_written(&key, &result),
            Input::AgentStatusWritten(key, result) => self.agent_written(&key, &result),
            Input::PodsMarked(death, result) => self.pods_marked(&death, &result),
            Input::Allocated(key, group, result) => self.answered(&key, &group, result),
            Input::Released(key, group, what, result) => self.given_back(&key, &group, &what, result),
            Input::StatsFetched(group, result) => self.stats(&group, result),
            Input::HistoryRead(result) => self.history_read(result),
            Input::HistoryWritten(results) => self.history_written(results),
        }
    }

    fn ring(&mut self, alarm: Timer) {
        match alarm {
            Timer::Unpaused(key) | Timer::Silence(key) => self.reconcile(&key),
            Timer::Stranger(key) => self.look_at_stranger_again(&key),
            Timer::Subnets => self.look_at_subnets(),
            Timer::OldPrefix => self.usage_changed(),
            Timer::Reminder(key) => self.remind(&key),
            Timer::Provider(group, key, act) => self.again(&key, &group, act),
            Timer::Forget(ip) => self.forget_stranger(ip),
            Timer::Moving => self.forget_gone(),
            Timer::Stats => self.watch_stats(),
            Timer::Troubles => self.look_at_troubles(),
            Timer::Deaths => self.look_at_deaths(),
            Timer::ReadHistory => self.effects.push(Effect::ReadHistory),
            Timer::WriteHistory => self.write_history(),
            // Last of all in a turn.
            Timer::Statuses => {}
        }
    }

    // ---- Services -------------------------------------------------------------------------------

    fn service_event(&mut self, event: watcher::Event<SlimService>) {
        for change in self.services.apply_event(event) {
            match change {
                StoreChange::Set(key, _) => self.service_changed(&ServiceKey::new(key.0, key.1)),
                StoreChange::Deleted(key, _) => self.service_gone(&ServiceKey::new(key.0, key.1)),
                StoreChange::Synced => self.start(),
            }
        }
    }

    fn service_changed(&mut self, key: &ServiceKey) {
        if self.is_started {
            for rival in self.adopt(key) {
                self.reconcile(&rival);
            }
            self.reconcile(key);
        }
    }

    fn packed(&self, key: &ServiceKey) -> Option<&PackedService> {
        self.services.get(&(key.namespace.clone(), key.name.clone()))
    }

    /// A Service as it is, but for a record that is older than its status.
    fn service(&self, key: &ServiceKey) -> Option<Service> {
        let mut service = self.packed(key)?.unpack()?;
        if let Some(outdated) = &self.states.get(key).outdated {
            decisions::allocation::ownership::invalidate_record(&mut service, outdated);
        }
        Some(service)
    }

    /// Finds the records that a rollback to a release without records has left behind.
    fn find_outdated(&mut self, keys: &[ServiceKey]) {
        for key in keys {
            let service = self.service(key);
            let outdated =
                service.and_then(|service| decisions::allocation::ownership::stale_record_time(&service, &self.ledger));
            if outdated.is_some() {
                tracing::info!(service = %key, "the status is newer than the record of its addresses: using the status");
                self.states.change(key, |state| state.outdated = outdated);
            }
        }
    }

    /// Forgets that a record is outdated when there is another.
    fn forget_outdated(&mut self, key: &ServiceKey, service: &Service) {
        if self.states.get(key).outdated.is_some() && record::Granted::read(service).is_some() {
            self.states.change(key, |state| state.outdated = None);
        }
    }

    /// Keys, the oldest Service first.
    fn by_age(&self, mut keys: Vec<ServiceKey>) -> Vec<ServiceKey> {
        keys.sort_by_cached_key(|key| self.age(key));
        keys
    }

    fn all_by_age(&self) -> Vec<ServiceKey> {
        let keys = self.services.objects().keys().cloned();
        self.by_age(keys.map(|(namespace, name)| ServiceKey::new(namespace, name)).collect())
    }

    /// Sort key: the oldest Service first.
    fn age(&self, key: &ServiceKey) -> (Option<Timestamp>, ServiceKey) {
        (self.packed(key).and_then(|service| service.created_at), key.clone())
    }

    fn service_gone(&mut self, key: &ServiceKey) {
        let state = self.states.close(key);
        for alarm in Timer::of(key) {
            self.timers.cancel(&alarm);
        }
        self.writes.forget(key);
        self.outside.update_service(key, None, &self.ledger);
        self.note_held(key, None);
        if self.ledger.reserve_service_addresses(key, ServiceAddresses::default()) {
            self.reserved_changed();
        }
        let held = self.ledger.addresses_of(key).to_vec();
        let has_room = self.ledger.release(key);
        if has_room {
            tracing::info!(service = %key, addresses = ?held, cause = "service deleted", "released");
            self.reconcile_waiting();
        }
        if has_room || state.unheeded.is_some() {
            self.usage_changed();
        }
        self.settle(key);
    }

    /// The picture is complete: who holds what is read from all Services before the first decision, and
    /// the oldest Service is served first.
    fn start(&mut self) {
        if !self.is_ready() {
            return;
        }
        self.judge_groups();
        self.ledger.apply_reservations();
        let keys = self.all_by_age();
        self.find_outdated(&keys);
        let mut first = keys.clone();
        first.sort_by_cached_key(|key| self.service(key).map(|service| startup_priority(&service)));
        for key in &first {
            self.adopt(key);
        }
        self.ledger.finish_initial_sync();
        let records = keys.iter().filter_map(|key| record::Granted::read(&self.service(key)?));
        let recorded = records
            .flat_map(|granted| granted.addresses)
            .map(|(ip, _)| ip)
            .collect();
        self.ledger.reserved_mut().exempt_recorded(&recorded);
        self.ledger.apply_reservations();
        self.note_all_outside();
        tracing::info!(services = keys.len(), groups = self.verdicts.len(), "ready");
        (self.is_starting, self.is_started) = (true, true);
        for key in &keys {
            self.reconcile(key);
        }
        self.know_nodes();
        self.know_history();
        self.is_starting = self.states.first_in_queue().is_some();
        self.effects.push(Effect::SetReady);
        self.metrics.client.config_loaded.set(1);
        self.usage_changed();
        self.timers.set(Timer::Stats, self.now.uptime);
    }

    /// Writes into the ledger what a Service's own status says it holds. Another controller's addresses
    /// count as well: they are in use, whoever gave them. Returns the Services that hold one of them too
    /// though they may not share it: something is to be decided about them.
    fn adopt(&mut self, key: &ServiceKey) -> Vec<ServiceKey> {
        let Some(service) = self.service(key) else {
            return Vec::new();
        };
        self.forget_outdated(key, &service);
        self.note_held(key, Some(&service));
        let has = from_service(&service);
        if self.ledger.reserve_service_addresses(key, has) && self.is_started {
            self.reserved_changed();
        }
        if self.writes.is_in_flight(key) || !is_load_balancer(&service) {
            return Vec::new();
        }
        let standing = self.standing(&service);
        let was_foreign = self.set_foreign(key, standing.has_foreign_entries());
        // An address that is gone from record and status is still in the ledger, and is written again.
        if standing == Ownership::NoAddress && !was_foreign && !self.config.classes.is_another(&service) {
            return Vec::new();
        }
        let held = standing.addresses_in_use();
        let claim = AddressClaim {
            is_foreign: standing.has_foreign_entries(),
            ..request::parse_claim(&service)
        };
        let rivals = held
            .iter()
            .flat_map(|ip| self.ledger.conflicting_services(*ip, key, &claim));
        let rivals = rivals.cloned().collect();
        if self.ledger.hold(key, &held, &claim) && self.is_started {
            self.reconcile_waiting();
        }
        self.usage_changed();
        rivals
    }

    /// Takes note of whether another controller has a say in a Service's status. Returns whether one had.
    fn set_foreign(&mut self, key: &ServiceKey, is_foreign: bool) -> bool {
        let was_foreign = self.states.get(key).is_foreign;
        if was_foreign != is_foreign {
            self.states.change(key, |state| state.is_foreign = is_foreign);
        }
        was_foreign
    }

    /// Takes note of whether a Service unmet some of what it asks for.
    fn set_waits(&mut self, key: &ServiceKey, waits: bool) {
        let known = self.states.get(key).unmet;
        let unmet = match (waits, known) {
            (false, _) => Unmet::Nothing,
            (true, Unmet::Nothing) => Unmet::Some,
            (true, known) => known,
        };
        if unmet != known {
            self.states.change(key, |state| state.unmet = unmet);
        }
    }

    /// Takes note of whether a Service that waits has anything.
    fn note_unmet(&mut self, key: &ServiceKey) {
        let known = self.states.get(key).unmet;
        let unmet = match known {
            Unmet::Nothing => Unmet::Nothing,
            Unmet::Some | Unmet::All if self.ledger.addresses_of(key).is_empty() => Unmet::All,
            Unmet::Some | Unmet::All => Unmet::Some,
        };
        if unmet != known {
            self.states.change(key, |state| state.unmet = unmet);
        }
    }

    fn standing(&self, service: &Service) -> Ownership {
        let classes = &self.config.classes;
        let is_served = !matches!(request::parse_service(service, classes), ParsedService::Unmanaged);
        Ownership::for_service(service, &self.ledger, classes, is_served)
    }

    /// There may be room for those who wait: they are decided about, the oldest first, when what has piled up
    /// is taken in. Once for all of it, or a thousand Services that go would each look at a thousand that wait.
    const fn reconcile_waiting(&mut self) {
        self.made_room = true;
    }

    /// Goes on with Services whose turn had to wait for others' writes.
    fn serve_queued(&mut self) {
        while let Some(key) = self.states.first_in_queue() {
            if !self.writes.is_in_flight(&key) && self.turn_of(&key) == WriteSlot::Busy {
                break;
            }
            self.states.dequeue(&key);
            self.reconcile(&key);
        }
        self.is_starting &= self.states.first_in_queue().is_some();
    }

    fn serve_waiting(&mut self) {
        while std::mem::take(&mut self.made_room) {
            for key in self.by_age(self.states.waiting()) {
                self.reconcile(&key);
            }
        }
    }

    fn reconcile_all(&mut self) {
        for key in self.all_by_age() {
            self.reconcile(&key);
        }
    }

    /// Brings one Service to what it should have: observes it, decides, and reports the decision to the API server and to people. Does
    /// nothing when it has all of that already.
    fn reconcile(&mut self, key: &ServiceKey) {
        if self.has_to_wait(key) {
            return;
        }
        let Some(service) = self.service(key) else { return };
        if self.is_of_another_installation(&service) {
            return self.leave_to_others(key, &service);
        }
        let observed = self.observe(key, &service);
        let decision = self.decide(key, &service, observed);
        self.report(key, &service, decision);
    }

    /// Whether another installation in this cluster serves a Service, as its status says, and this one does not serve its class.
    fn is_of_another_installation(&self, service: &Service) -> bool {
        let AllocatorConfig { classes, namespace, .. } = &self.config;
        let is_served = is_load_balancer(service) && classes.serves(class::of(service));
        !is_served && class::served_from(service).is_some_and(|from| from != namespace)
    }

    /// Leaves a Service to the installation that serves it. Its addresses are in use as long as it is a load balancer.
    fn leave_to_others(&mut self, key: &ServiceKey, service: &Service) {
        self.set_waits(key, false);
        if !is_load_balancer(service) && self.ledger.release(key) {
            self.usage_changed();
            self.reconcile_waiting();
        }
    }

    /// Whether a Service is decided about later. Nothing is decided that cannot be written now: thousands of pending writes take memory.
    fn has_to_wait(&mut self, key: &ServiceKey) -> bool {
        if !self.is_started {
            return true;
        }
        if self.writes.is_in_flight(key) {
            self.states.change(key, |state| state.again = true);
            return true;
        }
        let turn = self.turn_of(key);
        self.wait_for_turn(key, turn);
        turn != WriteSlot::Ready
    }

    /// Takes note of everything that a decision about a Service depends on. The order matters: the group of an address is known when it
    /// is known what providers reserve, and a host's claim on an address is judged by the group.
    fn observe(&mut self, key: &ServiceKey, service: &Service) -> Observed {
        self.note_reservations(key, service);
        self.note_outside(key, service);
        let reading = request::parse_service(service, &self.config.classes);
        let mut contested = BTreeMap::new();
        if let ParsedService::Request(request) = &reading
            && !self.states.get(key).is_foreign
            && !external::is_leaving(service)
        {
            let conflicts = self.nodes.conflicts(service, self.ledger.addresses_of(key));
            self.heed_strangers(request, &conflicts, self.now.wall_clock);
            contested = self.ledger.contested_addresses(key, &request.claim);
            self.forget_old_trouble(request);
        }
        Observed { reading, contested }
    }

    /// Decides what is to become of a Service. Changes nothing.
    fn decide(&self, key: &ServiceKey, service: &Service, observed: Observed) -> Decision {
        let Observed { reading, contested } = observed;
        let remark = match &reading {
            ParsedService::Request(_) | ParsedService::Invalid(..) => lint::lint_annotations(service),
            ParsedService::Unmanaged => lint::lint_class(service, &self.config.classes),
            ParsedService::OtherType(_) => None,
        };
        let held = self.ledger.addresses_of(key);
        let outcome = match reading {
            _ if external::is_leaving(service) => Outcome::GiveBack(events::service_deleted()),
            // A Service keeps its addresses if its class, or that it has none, was served before the settings changed.
            ParsedService::Unmanaged
                if self.config.classes.is_another(service) && class::served_from(service).is_none() =>
            {
                Outcome::Disown
            }
            ParsedService::Unmanaged => Outcome::Leave,
            ParsedService::OtherType(type_) => Outcome::GiveBack(events::type_changed(&type_)),
            ParsedService::Invalid(..) | ParsedService::Request(_) if self.states.get(key).is_foreign => {
                Outcome::StandAside
            }
            ParsedService::Invalid(_, refusal) => Outcome::Refuse(refusal, held.to_vec()),
            ParsedService::Request(request) => {
                // A contested address is reserved, or belongs to another Service. This Service gets a new one in the same PATCH, so
                // that it is never without one.
                let left: Vec<IpAddr> = held.iter().copied().filter(|ip| !contested.contains_key(ip)).collect();
                let grant = decide_addresses(&self.ledger, &request, &left);
                Outcome::Serve(Box::new(Served {
                    request,
                    contested,
                    left,
                    grant,
                }))
            }
        };
        Decision { remark, outcome }
    }

    /// Writes a decision down, in the ledger and in the Service, and tells people of it.
    fn report(&mut self, key: &ServiceKey, service: &Service, decision: Decision) {
        match decision.remark {
            // Events from before this process started are not repeated.
            Some(remark) => self.tell_unless_starting(key, service, remark),
            None => self.states.forget_told(key, Reason::AnnotationIgnored),
        }
        match decision.outcome {
            Outcome::GiveBack(why) => self.give_back(key, service, why),
            Outcome::Leave => self.set_waits(key, false),
            Outcome::Disown => {
                self.set_waits(key, false);
                self.disown(key, service);
            }
            Outcome::StandAside => self.stand_aside(key, service),
            Outcome::Refuse(refusal, keeps) => self.refuse(key, service, &refusal, keeps),
            Outcome::Serve(served) => self.serve(service, *served),
        }
        self.note_unmet(key);
        self.tell_of_silence(key, service);
        self.plan_reminder(key, service);
        self.settle(key);
    }

    fn serve(&mut self, service: &Service, served: Served) {
        let Served {
            request,
            contested,
            left,
            grant,
        } = served;
        let (key, request) = (&request.service, &request);
        let held = self.ledger.addresses_of(key).to_vec();
        self.note_awaited(key, &grant);
        let grant = match grant {
            Ok(grant) => grant,
            Err(Refusal::Awaited { group }) => return self.ask(service, request, &group, &left),
            Err(refusal) => {
                // Where there is no other address, it keeps a contested one if that harms nobody, and gives it up and waits if it does.
                self.tell_of_conflicts(key, service, &contested, &[]);
                let mut current = held;
                // One that another has in its record is not adopted.
                let is_recorded = record::Granted::read(service).is_some();
                let is_bearable = |conflict: &HolderConflict| conflict.is_tolerable && is_recorded;
                current.retain(|ip| contested.get(ip).is_none_or(is_bearable));
                let made_room = self.ledger.hold(key, &current, &request.claim);
                self.refuse(key, service, &refusal, current);
                if made_room {
                    self.usage_changed();
                    self.reconcile_waiting();
                }
                return;
            }
        };
        self.set_waits(key, grant.shortfall.is_some());
        let made_room = self.ledger.hold(key, &grant.addresses, &request.claim);
        if held != grant.addresses {
            self.usage_changed();
        }
        self.tell_of_conflicts(key, service, &contested, &grant.addresses);
        if let Some(patch) = assignment_patch(service, request.re_evaluate, &grant, self.context()) {
            let unserved = unserved(service);
            if !unserved.is_empty() {
                self.tell_of_setting_back(key, service, events::ip_mode_changed(&unserved));
            }
            for remark in external::remarks(&self.ledger, request, &grant) {
                self.tell_once(key, service, remark.clone());
            }
            if let Some(refusal) = &grant.shortfall
                && !ConditionText::incomplete(refusal).is_set_on(service)
            {
                self.tell_once(key, service, events::allocation_incomplete(refusal));
            }
            // No event if a value is restored or a write is repeated.
            if held != grant.addresses {
                let group = grant.groups.first().and_then(|name| self.ledger.group(name));
                let is_balanced = group.is_some_and(|group| group.balance_pools) && request.claim.sharing.is_none();
                self.metrics.record_grant(&grant, is_balanced);
                let granted = Granted {
                    notices: events::addresses_assigned(service, request, &grant),
                    addresses: grant.addresses,
                };
                self.states.change(key, |state| state.granted = Some(Box::new(granted)));
            }
            self.write(key, PatchTarget::Status, patch);
        } else {
            self.states.forget_told(key, Reason::AllocationFailed);
        }
        if made_room {
            self.reconcile_waiting();
        }
    }

    /// Tells a Service of addresses that are an older Service's. `instead` are those it has from now on.
    fn tell_of_conflicts(
        &mut self,
        key: &ServiceKey,
        service: &Service,
        contested: &BTreeMap<IpAddr, HolderConflict>,
        instead: &[IpAddr],
    ) {
        let told = contested
            .iter()
            .map(|(ip, conflict)| events::address_conflict(*ip, &conflict.refusal, instead));
        self.tell_all_once(key, service, &told.collect::<Vec<_>>());
    }

    /// Leaves a Service waiting, and says why unless it says so already. `keeps` are the addresses it keeps.
    fn refuse(&mut self, key: &ServiceKey, service: &Service, refusal: &Refusal, keeps: Vec<IpAddr>) {
        self.set_waits(key, true);
        let saying = ConditionText::refused(refusal);
        let notice = events::allocation_failed(service, refusal);
        if saying.is_set_on(service) {
            self.states.note_told(key, &[notice]);
        } else {
            let mut asked = request::named_groups(service).into_iter();
            let asked = asked.find(|asked| self.ledger.group(asked).is_some());
            self.metrics.record_rejection(refusal, asked.as_deref());
            self.tell_once(key, service, notice);
        }
        let keeps = keep_addresses(&self.ledger, key, keeps);
        if let Some(patch) = status_patch(service, &keeps, &saying, false, self.context()) {
            self.write(key, PatchTarget::Status, patch);
        }
    }

    fn context(&self) -> PatchContext<'_> {
        PatchContext {
            namespace: &self.config.namespace,
            nodes: &self.nodes,
            ledger: &self.ledger,
            now: self.now.wall_clock,
        }
    }

    /// Leaves a Service alone in whose status another controller has a say: writing against it would go to and fro. Where ours
    /// were there the Service says so.
    fn stand_aside(&mut self, key: &ServiceKey, service: &Service) {
        match self.standing(service) {
            Ownership::Overwritten { managed, foreign } => {
                self.set_waits(key, true);
                let saying = ConditionText::overwritten(service, &foreign, &managed);
                let notice = events::status_overwritten(service, &foreign, &managed);
                if saying.is_set_on(service) {
                    self.states.note_told(key, &[notice]);
                } else {
                    self.tell_once(key, service, notice);
                }
                let keeps = keep_addresses(&self.ledger, key, managed);
                if let Some(patch) = status_patch(service, &keeps, &saying, false, self.context()) {
                    self.write(key, PatchTarget::Status, patch);
                }
            }
            Ownership::Foreign(others) => {
                self.set_waits(key, false);
                self.tell_unless_starting(key, service, events::foreign_status(service, &others));
            }
            Ownership::NoAddress | Ownership::Managed(_) | Ownership::Adopted(_) => {}
        }
    }

    /// Takes everything of ours off a Service of another class. What its own controller gave it stays in use.
    fn disown(&mut self, key: &ServiceKey, service: &Service) {
        if let Some(patch) = cleanup_patch(service, &self.config.classes) {
            tracing::info!(service = %key, "removed annotations from a Service of another class");
            self.states.change(key, |state| state.told.clear());
            self.write(key, PatchTarget::Status, patch);
        }
    }

    /// Takes everything of ours off a Service. `why` is what its author is told.
    fn give_back(&mut self, key: &ServiceKey, service: &Service, why: Notice) {
        self.set_waits(key, false);
        self.set_foreign(key, false);
        let held = self.ledger.addresses_of(key).to_vec();
        let made_room = self.ledger.release(key);
        if let Some(patch) = cleanup_patch(service, &self.config.classes) {
            if !ingress(service).is_empty() || !held.is_empty() || record::Granted::read(service).is_some() {
                tracing::info!(service = %key, addresses = ?held, cause = why.message, "released");
                self.effects.emit_event(service, why);
            }
            self.states.change(key, |state| state.told.clear());
            self.write(key, PatchTarget::Status, patch);
        }
        if made_room {
            self.usage_changed();
            self.reconcile_waiting();
        }
    }

    /// Tells a Service's author, unless the same was the last thing said for that reason.
    fn tell_once(&mut self, key: &ServiceKey, service: &Service, notice: Notice) {
        self.tell_all_once(key, service, &[notice]);
    }

    /// The same of several things that are told for one reason.
    fn tell_all_once(&mut self, key: &ServiceKey, service: &Service, notices: &[Notice]) {
        for notice in self.states.note_told(key, notices) {
            if notice.kind == Kind::Warning {
                tracing::warn!(service = %key, reason = %notice.reason, message = %notice.message, "warning event for a Service");
            }
            self.effects.emit_event(service, notice);
        }
    }

    /// The same, but for what was told before this process started.
    fn tell_unless_starting(&mut self, key: &ServiceKey, service: &Service, notice: Notice) {
        if self.is_starting {
            self.states.note_told(key, &[notice]);
        } else {
            self.tell_once(key, service, notice);
        }
    }
}
