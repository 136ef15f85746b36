//! The node agent's state machine, which decides which VIPs this node holds, and announces them.
//!
//! The runtime passes events to [`Agent::handle_input`]. It calls [`Agent::step`] after each batch of events, and at
//! [`Agent::next_deadline`]. There are two kinds of step:
//!
//! - A *full sync* reads the kernel's state, evaluates all nodes, and places all VIPs. It runs after a change to the
//!   members, the kernel or the configuration.
//! - Any other step places only the VIPs that have changed, and reuses the results of the last full sync.
//!
//! This file defines the order of the work. Each field of [`Agent`] is a component that owns its state, reads its
//! inputs from `ctx`, and adds its actions and deadlines to `effects`. The agent accesses the node only through
//! [`HostOperations`], which [`crate::runtime`] implements for Linux and the simulation implements for virtual nodes. A
//! step never waits for the API server. While the API server is unreachable, the agent uses its cached objects.

mod config_selector;
mod context;
mod effect;
mod effect_queue;
mod full_sync_result;
mod guards;
mod host_operations;
mod job;
mod job_scheduler;
mod membership;
mod reporter;
mod shutdown;
mod state_endpoint;
mod sync_failures;
mod tables;
mod vips;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use crds::lbnode::{ElectionInputs, LBNodeStatus, MAX_OUTDATED_PEERS};
use crds::lbnodeagent::CALICO_DUMMY_INTERFACE;
use crds::problem::{NodeProblem, ProblemReason};
pub use daemon::Now;
use daemon::WatchStatus;
use dataplane::dsr::peers::DsrPeer;
use dataplane::owned_table::OwnedTable;
use dataplane::port_filter::external_ips::ExternalIpService;
use dataplane::return_routing::ReturnRouting;
use dataplane::table_change::TableChange;
use dataplane::table_writer::WriteOutcome;
use dataplane::traffic::Visibility;
use dataplane::yielding::YieldPlanner;
use decisions::Uptime;
use decisions::placement::api_cache::WatchEvent;
use decisions::placement::calico::CalicoDaemonSet;
use decisions::placement::config::NodeConfig;
use decisions::placement::eligibility::{Restriction, RestrictionReason, Scope};
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::reconcile_scope::{LinkAddress, ReconcileScope};
use kube::runtime::watcher;
use linux::conflict_probe::AnsweringHost;
use linux::kernel::{AddressChange, DummyLink, KernelError, KernelSnapshot, KernelVips, diff_addresses};
use linux::neighbor::frame::Mac;
use linux::router_solicitation::LinkPrefix;
use liveness::gossip::{HolderMessage, LiveMembers, NodeMeta};
use liveness::timers::YIELDED_START_TIMEOUT;

use self::config_selector::ConfigSelector;
use self::context::Context;
pub use self::context::{AgentSettings, PeerView};
pub use self::effect::{AnnouncedVipsDelta, Effect};
use self::effect_queue::EffectQueue;
use self::full_sync_result::FullSyncResult;
use self::guards::calico_guard::CalicoGuard;
use self::guards::hiding_guard::HidingGuard;
use self::guards::identity_guard::IdentityGuard;
use self::guards::stale_prefixes::StalePrefixDetector;
use self::guards::takeover_guard::TakeoverGuard;
pub use self::host_operations::HostOperations;
pub use self::job::{Job, JobResult};
use self::job_scheduler::{JobInputs, JobScheduler};
use self::membership::election_participation::{ElectionParticipation, LocalMember};
use self::membership::health_controller::HealthController;
use self::membership::peer_tracker::{CandidateSnapshot, PeerTracker};
use self::membership::takeover_delay_controller::TakeoverDelayController;
use self::reporter::NodeReporter;
use self::sync_failures::SyncFailures;
use self::tables::bypass_controller::PodBypassController;
use self::tables::dsr_controller::DsrController;
use self::tables::port_filter_controller::PortFilterController;
use self::tables::return_routing_controller::ReturnRoutingController;
use self::vips::inherited_vips::InheritedVips;
use self::vips::planner::VipPlanner;
use crate::report::lbnode_status::{self, StatusInput};
use crate::report::metrics::AgentMetrics;

/// Time between full syncs if nothing changes.
const FULL_SYNC_INTERVAL: Duration = Duration::from_mins(5);

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per watch event")]
pub enum AgentInput {
    /// An API object was created, changed or deleted.
    Watch(WatchEvent),
    /// A Service whose type isn't LoadBalancer was created, changed or deleted.
    OtherService(watcher::Event<ExternalIpService>),
    /// The watch on LoadBalancer Services or on EndpointSlices has failed or resumed.
    WatchStatus(WatchStatus),
    /// An event from [`Effect::WatchCalico`].
    Calico(watcher::Event<CalicoDaemonSet>),
    /// The watch on Calico's DaemonSet has failed or resumed.
    CalicoStatus(WatchStatus),
    /// The result of [`Effect::ProbeConflicts`]: the addresses that were probed, and the host that answered for each
    /// address in use.
    ConflictProbeDone(Vec<LinkAddress>, io::Result<BTreeMap<IpAddr, AnsweringHost>>),
    /// Another host has announced one of this node's VIPs.
    AddressClaimed(LinkAddress, Mac),
    /// The result of [`Effect::ProbeIsolatedVips`]: the MAC address of the host that answered for each contested VIP.
    IsolationProbeDone(BTreeMap<IpAddr, Mac>),
    /// The result of [`Effect::SolicitRouters`].
    PrefixesAdvertised(BTreeSet<LinkPrefix>),
    /// Another node believed that this node was dead, and announced this node's VIPs during that time.
    TakenOver,
    /// A peer reports the VIPs that it holds.
    HolderMessage(HolderMessage),
    /// The peers listed in the DSR table that the previous agent left behind.
    PreviousPeers(Vec<DsrPeer>),
    /// The previous agent's VIPs that peers have taken over. The agent must receive this before its first step.
    YieldedVips(BTreeSet<IpAddr>),
    /// The result of [`Effect::StartJob`].
    JobDone(JobResult),
}

#[derive(Debug)]
pub struct Agent {
    /// Settings, time, cached API objects, and the state of the other nodes.
    ctx: Context,
    /// The actions for the host to execute, and the deadlines for later steps.
    effects: EffectQueue,
    /// Schedules slow background work, such as writing the LBNode.
    jobs: JobScheduler,
    /// The configuration, links and candidates from the last full sync, which later steps reuse to place individual
    /// VIPs. `None` while this node isn't taking part in elections.
    last_sync: Option<FullSyncResult>,
    /// Retries and reports failed full syncs.
    sync_failures: SyncFailures,
    /// Selects the LBNodeAgent that applies to this node.
    config_selector: ConfigSelector,
    /// Decides whether this node takes part in elections, and gossips its metadata.
    participation: ElectionParticipation,
    /// Detects IPv6 prefixes that routers have stopped advertising.
    stale_prefixes: StalePrefixDetector,
    /// Keeps VIPs off this node if the kubelet or the CNI plugin has mistaken a VIP for the node IP.
    identity: IdentityGuard,
    /// Keeps VIPs where Calico won't mistake them for the node IP.
    calico: CalicoGuard,
    /// Hides local VIPs from the programs that would mistake them for the node IP.
    hiding: HidingGuard,
    /// Decides which other nodes are candidates for VIPs, and which ones to probe.
    peers: PeerTracker,
    /// Hides the failures of peers and links until they have lasted for the takeover delay.
    takeover_delay: TakeoverDelayController,
    /// Runs the health checks that test whether this node can serve clients.
    health: HealthController,
    /// Blocks takeovers on links where no other host responds.
    takeovers: TakeoverGuard,
    /// Keeps the previous agent's VIPs from expiring until this agent joins the elections.
    inherited: InheritedVips,
    /// Elects the owner of each VIP, and computes this node's addresses and announcements.
    vips: VipPlanner,
    /// Implements DSR, which forwards packets to the node that serves their connection.
    dsr: DsrController,
    /// Blocks traffic to VIP ports that no Service uses.
    port_filter: PortFilterController,
    /// Steers new connections away from the Pods of dead nodes.
    bypass: PodBypassController,
    /// Routes replies from a VIP through the interface and gateway that its ServiceGroup specifies.
    return_routing: ReturnRoutingController,
    /// Lets peers take over this node's local VIPs if this agent is killed.
    yielding: YieldPlanner,
    /// Emits events, and rate-limits updates to the LBNode.
    reporter: NodeReporter,
}

impl Agent {
    /// `generation` must be nonzero, and greater than the generation of every earlier agent on this node.
    pub fn new(settings: AgentSettings, metrics: AgentMetrics, generation: u64) -> Self {
        Self {
            participation: ElectionParticipation::new(generation, settings.rank_by_health),
            takeover_delay: TakeoverDelayController::new(&settings),
            ctx: Context::new(settings, metrics),
            effects: EffectQueue::default(),
            jobs: JobScheduler::default(),
            last_sync: None,
            sync_failures: SyncFailures::default(),
            config_selector: ConfigSelector::default(),
            stale_prefixes: StalePrefixDetector::default(),
            identity: IdentityGuard::default(),
            calico: CalicoGuard::default(),
            hiding: HidingGuard::default(),
            peers: PeerTracker::default(),
            health: HealthController::default(),
            takeovers: TakeoverGuard::default(),
            inherited: InheritedVips::default(),
            vips: VipPlanner::default(),
            dsr: DsrController::default(),
            port_filter: PortFilterController::default(),
            bypass: PodBypassController::default(),
            return_routing: ReturnRoutingController::default(),
            yielding: YieldPlanner::default(),
            reporter: NodeReporter::default(),
        }
    }

    /// Records an event. The next [`Agent::step`] acts on all events recorded since the previous step.
    pub fn handle_input(&mut self, now: Now, input: AgentInput) {
        let Self { ctx, effects, .. } = self;
        let uptime = now.uptime;
        ctx.now = now;

        match input {
            AgentInput::Watch(event) => {
                self.port_filter.apply_event(ctx, &event, effects);
                ctx.apply_event(event, effects);
                if self.last_sync.is_none() {
                    effects.requeue_all(uptime);
                }
            }
            AgentInput::OtherService(event) => self.port_filter.apply_non_lb_event(ctx, &event, effects),
            AgentInput::WatchStatus(status) => {
                if ctx.interrupted_watches.update(uptime, status) {
                    effects.requeue_all(uptime);
                }
            }
            AgentInput::Calico(event) => self.calico.apply_event(uptime, event, effects),
            AgentInput::CalicoStatus(status) => self.calico.handle_watch_status(uptime, &status, effects),
            AgentInput::TakenOver => self.vips.handle_takeover_notice(uptime, effects),
            AgentInput::HolderMessage(message) => self.vips.handle_holder_message(ctx, message, effects),
            AgentInput::PreviousPeers(peers) => {
                self.dsr.set_previous_peers(peers);
                effects.requeue_all(uptime);
            }
            AgentInput::YieldedVips(vips) => self.vips.set_yielded(vips),
            AgentInput::JobDone(result) => {
                // Probes always fail if the DSR table is missing or was modified, so ignore their results in that case.
                if let JobResult::TablesChecked {
                    mismatches,
                    forwarding: Some(check),
                    ..
                } = &result
                    && mismatches.iter().all(|(table, _)| *table != OwnedTable::Dsr)
                    && self.dsr.finish_check(ctx, self.takeover_delay.state(), check, effects)
                {
                    self.health.request_firewall_probes();
                }
                if let JobResult::Exit(probe, true) = &result {
                    self.peers.record_exit(probe);
                }
                if self.jobs.handle_result(ctx, result) {
                    effects.requeue_all(uptime);
                }
            }
            AgentInput::ConflictProbeDone(addresses, result) => {
                self.vips
                    .handle_conflict_probe(ctx, &addresses, result, self.last_sync.as_ref(), effects);
            }
            AgentInput::IsolationProbeDone(hosts) => {
                self.vips.handle_isolation_probe(uptime, &hosts, effects);
            }
            AgentInput::PrefixesAdvertised(prefixes) => {
                self.stale_prefixes.handle_advertisements(uptime, &prefixes, effects);
            }
            AgentInput::AddressClaimed(address, mac) => {
                if let Some(last_sync) = &self.last_sync {
                    self.vips.handle_claim(ctx, address, mac, last_sync, effects);
                }
            }
        }
    }

    /// Records the IP families in which other nodes probe this one, and the total number of gossip bytes received.
    /// Returns whether a full sync is needed.
    pub fn record_inbound_traffic(&mut self, probed_families: BTreeSet<Family>, gossip_bytes: u64) -> bool {
        self.peers.record_inbound_traffic(probed_families, gossip_bytes)
    }

    /// Records a change to the gossip members. Returns whether a full sync is needed.
    pub fn record_members(&mut self, members: &LiveMembers) -> bool {
        // During the takeover delay, an absent member is still listed as live, so its return doesn't look like a
        // change. A full sync is still needed to end the delay.
        self.takeover_delay.state().is_waiting_for_peer() || !self.ctx.update_passed_checks(members)
    }

    /// Returns when the next step is due, unless an event arrives earlier.
    pub fn next_deadline(&self) -> Option<Uptime> {
        let is_participating = self.last_sync.is_some();
        let deadlines = [
            self.reporter.next_deadline().filter(|_| is_participating),
            self.vips.next_deadline(is_participating),
            self.effects.next_deadline(),
            self.jobs.next_deadline(),
            self.hiding.next_deadline(),
            self.health.next_deadline(self.takeovers.has_cut_off_link()),
            self.ctx.tables.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Does all the work that is due. The step is a full sync if `force_full_sync` is set, or if an event or deadline
    /// requires one.
    pub async fn step(&mut self, host: &mut impl HostOperations, force_full_sync: bool) {
        self.ctx.now = host.now();
        let uptime = self.ctx.now.uptime;
        self.check_health(host);
        self.hiding.check_arp(uptime, host, &mut self.effects);
        self.ctx
            .set_reaches_gateway(self.health.reaches_gateway(), &mut self.effects);
        self.vips
            .begin_step(&self.ctx, self.takeover_delay.state(), &self.health, &mut self.effects);
        let changed_vips = self.ctx.cluster.take_dirty_scope();
        let scope = self.effects.take_due_scope(uptime, changed_vips, force_full_sync);
        let is_full_sync = scope == ReconcileScope::All;

        self.last_sync = match (scope, self.last_sync.take()) {
            (ReconcileScope::All, last_sync) => {
                let dead_nodes = self.observe_peers(host.peer_view());
                self.ctx.compare_watches_with_peers(&mut self.effects);
                self.takeovers.check_links(&self.ctx, &self.health, host).await;
                let may_fail_over = !dead_nodes.is_empty() && !self.takeovers.has_cut_off_link();
                if let Some(last_sync) = last_sync.filter(|_| may_fail_over) {
                    self.fail_over(host, last_sync, &dead_nodes).await;
                }
                self.run_full_sync(host).await
            }
            (ReconcileScope::Vips(vips), Some(mut last_sync)) => {
                self.reconcile_vips(host, &mut last_sync, vips).await;
                let vip_count = self.vips.plan().placements.len();
                if self.reporter.is_status_due(self.ctx.now.uptime, vip_count) {
                    self.update_status(&last_sync.network, Some(&last_sync.config));
                }
                Some(last_sync)
            }
            // This node isn't taking part in elections, so there are no VIPs to place.
            (ReconcileScope::Vips(_), None) => None,
        };
        self.ctx.cluster.forget_moved_pods(self.effects.batched_vips());
        self.renew_vips(host).await;

        if is_full_sync {
            let probes = self.peers.exit_probes(&self.ctx, self.vips.replaced_owners());
            self.jobs.set_exit_probes(probes);
        }
        self.sync_table(host, OwnedTable::Yield).await;
        self.update_dataplane(host, is_full_sync).await;
        self.sync_table(host, OwnedTable::Ports).await;
        let was_refused = self.ctx.tables.error(OwnedTable::ReturnRouting).is_some();
        self.sync_table(host, OwnedTable::ReturnRouting).await;
        let refuses_replies = self.ctx.tables.error(OwnedTable::ReturnRouting).is_some();
        if self.port_filter.update_problem(&self.ctx) || refuses_replies != was_refused {
            self.reporter.request_status_update(self.ctx.now.uptime);
        }
        self.start_jobs();
        let confirmed = self.vips.take_confirmed_announcements();
        if !confirmed.is_empty() {
            self.execute_effect(host, Effect::Reannounce(confirmed)).await;
        }
        self.flush_effects(host).await;

        // Send the requests for the peers' VIP lists last, because deferring an announcement above can make new
        // requests due.
        self.vips.send_holder_requests(self.ctx.now.uptime, &mut self.effects);
        self.flush_effects(host).await;
    }

    /// Updates the view of the peers, and returns the nodes whose failure has just become visible.
    fn observe_peers(&mut self, observed: PeerView) -> BTreeSet<String> {
        let Self { ctx, effects, .. } = self;
        let view = self.takeover_delay.withhold_peer_failures(ctx, &observed, effects);
        let view = self.peers.derive_view(ctx, observed, view, effects);
        ctx.update_peer_view(view, effects)
    }

    /// Runs a round of the health checks, if one is due.
    fn check_health(&mut self, host: &mut impl HostOperations) {
        let (ctx, effects, health) = (&self.ctx, &mut self.effects, &mut self.health);
        if !health.is_due(ctx.now.uptime) {
            return;
        }

        let before = (health.health(), health.describe_faults(ctx));
        let Some(mut round) = health.plan_round(ctx, self.takeovers.has_cut_off_link()) else {
            return;
        };
        round.listens_to_all = self.takeovers.awaits_any_frame();
        let readings = host.read_health(&round);
        self.takeovers.record_round(ctx, &readings, effects);

        let missed_since = health.record_round(ctx, self.takeover_delay.state(), &round, &readings);
        host.send_health_requests(&health.plan_requests(ctx));
        if missed_since.is_some_and(|since| self.vips.has_taken_over_since(since)) {
            // The gateway was unreachable during the last takeover, so it may have missed the announcements.
            effects.request_reannounce();
        }

        if health.describe_faults(ctx) != before.1 {
            self.reporter.request_status_update(ctx.now.uptime);
        }
        let current = health.health();
        if current != before.0 && (self.last_sync.is_none() || !self.participation.update_health(current, effects)) {
            effects.requeue_all(ctx.now.uptime);
        }
    }

    /// Takes over the VIPs of nodes that have just failed. Clients are waiting, so this fast path runs before the full
    /// sync reads the kernel's state.
    async fn fail_over(
        &mut self,
        host: &mut impl HostOperations,
        mut last_sync: FullSyncResult,
        dead_nodes: &BTreeSet<String>,
    ) {
        let vips = self.vips.vips_owned_by(dead_nodes);
        self.reconcile_vips(host, &mut last_sync, vips).await;

        self.bypass.update_suspects(&self.ctx);
        self.mark_dead_peers();
        self.sync_table(host, OwnedTable::Dsr).await;
    }

    /// Places the given VIPs, reusing the results of the last full sync.
    async fn reconcile_vips(
        &mut self,
        host: &mut impl HostOperations,
        last_sync: &mut FullSyncResult,
        vips: BTreeSet<IpAddr>,
    ) {
        if vips.is_empty() {
            return;
        }
        self.ctx.metrics.record_reconcile("some");

        last_sync.network.vips = host.cached_addresses(&vips).into();
        if self.place_vips(host, last_sync, ReconcileScope::Vips(vips)).await {
            self.effects.start_batching(self.ctx.now.uptime);
        }
        self.reporter.request_status_update(self.ctx.now.uptime);
        last_sync.network.vips = KernelVips::default();
    }

    /// Runs a full sync. If it fails, the node keeps the VIPs that it has, and reports the error.
    async fn run_full_sync(&mut self, host: &mut impl HostOperations) -> Option<FullSyncResult> {
        let had_problem = self.sync_failures.begin_sync();
        let result = self.reconcile_all(host).await;

        let Self { ctx, effects, .. } = self;
        if let Err(error) = &result {
            self.sync_failures.record_failed_sync(ctx, error, effects);
            self.vips.renew_without_sync(ctx.now.uptime, self.inherited.addresses());
        }

        // A full sync that ends early doesn't rebuild the status.
        let problem = self.sync_failures.problem();
        let last_sync = result.ok().flatten();
        if last_sync.is_none() && (had_problem || problem.is_some()) {
            self.reporter.replace_problem(ctx, ProblemReason::SyncFailed, problem);
        }
        last_sync
    }

    /// Renews the next batch of VIPs, if one is due.
    async fn renew_vips(&mut self, host: &mut impl HostOperations) {
        let renewals = self.vips.take_due_renewals(self.ctx.now.uptime);
        if !renewals.is_empty() {
            let applied = host.change_addresses(renewals).await;
            self.ctx.now = host.now();
            self.vips.handle_renewal_results(&self.ctx, &applied, &mut self.effects);
        }
    }

    /// Reads the kernel's state, and places all VIPs. Returns `None` if this node isn't taking part in elections.
    async fn reconcile_all(&mut self, host: &mut impl HostOperations) -> Result<Option<FullSyncResult>, KernelError> {
        if self.participation.is_first_step() {
            let (kernel, _) = self.read_kernel(host).await?;
            self.vips.start(&self.ctx, self.takeover_delay.state(), &kernel);
            self.inherited = InheritedVips::new(self.ctx.now.uptime, &kernel);
            let has_vips = kernel.managed_addresses().next().is_some();
            let is_answering = has_vips && !self.vips.has_yielded();
            self.participation.set_answering(is_answering, &mut self.effects);
        }
        if self.vips.has_yielded() {
            let deadline = Uptime::ZERO + YIELDED_START_TIMEOUT;
            if self.ctx.now.uptime < deadline {
                self.effects.requeue_all(deadline);
            } else {
                self.participation.set_answering(true, &mut self.effects);
            }
        }
        self.peers.update_allowlist(&self.ctx, &mut self.effects);
        self.calico.start_watch(&self.ctx, &mut self.effects);
        // A VIP that is added before the port filter knows its ports would expose the node's daemons.
        let has_listed_all = self.ctx.cluster.is_synced() && self.port_filter.has_listed_services();
        let is_informed = has_listed_all && !self.calico.delays_joining(&self.ctx, &mut self.effects);
        if !is_informed || !self.participation.try_join(&self.ctx, &mut self.effects) {
            return self.renew_inherited_vips(host).await.map(|()| None);
        }
        let Some((config, mut network)) = self.load_config(host).await? else {
            return Ok(None);
        };
        self.ctx.metrics.record_reconcile("all");
        self.inspect_node(host, &config, &mut network);

        // A node that has just started waits briefly for other nodes that are starting at the same time.
        let Self { ctx, effects, .. } = self;
        let Some(mut local) = self.participation.build_meta(ctx, &network, &config, effects) else {
            let peers = self.peers.peer_candidates(ctx, false);
            self.vips.record_current_owners(ctx, &network, &config, &peers);
            return Ok(None);
        };
        let nodes = self.inspect_cluster(&config, &mut network, &mut local);

        self.dsr.update_peers(&self.ctx, &network, &config, &local.meta);
        let ctx = &self.ctx;
        self.takeover_delay.choose_delay(ctx, self.dsr.lacks_kube_proxy(ctx));
        self.bypass.watch_nodes(ctx, self.dsr.adopt_previous_peers(ctx));
        self.dsr.update_health(ctx, &nodes.candidates);
        self.dsr.set_netmasks(&nodes.netmasks);
        self.bypass.update_health(ctx, &nodes.candidates);

        // Elect an owner for every VIP.
        self.inherited = InheritedVips::default();
        let reserved = self.vips.prepare_election(ctx, &network, &nodes);
        let mut last_sync = FullSyncResult {
            config,
            network,
            nodes,
            reserved,
        };
        self.place_vips(host, &last_sync, ReconcileScope::All).await;
        self.sync_table(host, OwnedTable::Yield).await;
        let visibility =
            tables::traffic_inputs::visibility(self.port_filter.has_kube_proxy(), &last_sync.network.kernel);
        tables::traffic_inputs::send_visibility(&self.ctx, visibility, &mut self.effects);

        // Publish this node's metadata last, because it makes the peers release the VIPs that have moved here.
        let routed_count = self.vips.routed_vips().len();
        let meta = NodeMeta {
            is_starting: false,
            handback_count: self.vips.handback_count(),
            advertises_nothing: self.ctx.job_results.unadvertised.len() >= routed_count.max(1),
            advertises_all: self.ctx.job_results.sessions.is_some() && self.ctx.job_results.unadvertised.is_empty(),
            ..complete_meta(&self.ctx, &self.dsr, local.meta)
        };
        self.participation.publish_meta(meta, &mut self.effects);
        self.update_status(&last_sync.network, Some(&last_sync.config));

        self.effects.requeue_all(self.ctx.now.uptime + FULL_SYNC_INTERVAL);
        last_sync.network.vips = KernelVips::default();
        Ok(Some(last_sync))
    }

    async fn renew_inherited_vips(&mut self, host: &mut impl HostOperations) -> Result<(), KernelError> {
        let now = self.ctx.now.uptime;
        if self.inherited.renew_at().is_some_and(|at| at <= now) {
            let (kernel, _) = self.read_kernel(host).await?;
            let applied = host.change_addresses(self.inherited.take_renewals(now, &kernel)).await;
            for error in applied.iter().filter_map(|outcome| outcome.result.as_ref().err()) {
                tracing::warn!(%error, "cannot renew a VIP of the previous agent");
            }
        }

        if let Some(at) = self.inherited.renew_at() {
            self.effects.requeue_all(at);
        }
        Ok(())
    }

    /// Finds the links and subnets that may carry VIPs, and runs the guards that look only at this node. Each part sees
    /// the results of those before it.
    fn inspect_node(&mut self, host: &mut impl HostOperations, config: &NodeConfig, network: &mut NodeNetwork) {
        let Self { ctx, effects, .. } = self;
        network.uplinks = self.config_selector.find_uplinks(ctx, network);
        network.stale_prefixes = self.stale_prefixes.find_stale(ctx, config, network, effects);
        let held_down = self.peers.damp_links(ctx, network, effects);
        network.eligibility.extend(held_down);

        network.assigned_ranges = self.config_selector.assign_ranges(ctx, config, network);
        network.eligibility.extend(self.calico.decision().restrictions.clone());
        network.hiding = self.hiding.decide(ctx, (network, config), &self.calico, host, effects);
        let exposed = network.restrict_exposed_ranges();
        network.eligibility.extend(exposed);
        let first_found = self.calico.first_found();
        let mistaken = self.identity.find_restrictions(ctx, network, &first_found, effects);
        network.eligibility.extend(mistaken);

        let proxy = self.participation.service_proxy(ctx, &network.kernel);
        let calico = guards::calico_guard::ipv6_addresses(ctx);
        let routing = ReturnRouting::for_network(network, ctx.cluster.groups(), proxy, &calico);
        self.dsr.set_closed_links(routing.closed_families());
        self.return_routing.set_routing(&mut ctx.tables, routing);
        self.health.update_subnets(ctx, network, config);
        network.eligibility.extend(self.health.restrictions());
        let withdrawn = self.participation.find_restrictions(ctx, network, effects);
        network.eligibility.extend(withdrawn);
    }

    /// Runs the guards that look at this node's contact with the others, and determines the election candidates.
    fn inspect_cluster(
        &mut self,
        config: &NodeConfig,
        network: &mut NodeNetwork,
        local: &mut LocalMember,
    ) -> CandidateSnapshot {
        let Self { ctx, effects, .. } = self;
        let gossip_link = self.takeovers.gossip_link(ctx, network);
        let families = self.vips.families_in_use(ctx);
        let eligibility = &mut network.eligibility;
        eligibility.extend(PeerTracker::detachment(ctx, gossip_link));
        eligibility.extend(self.peers.find_isolation(ctx, &families, effects));
        eligibility.extend(self.takeovers.find_restrictions(ctx.now.uptime, &self.health, effects));

        local.set_health(self.health.passed_checks(), eligibility);
        let nodes = self
            .peers
            .evaluate_nodes(ctx, network, config, local, families, effects);
        let partitioned = self.vips.find_partition(ctx, network, &nodes.candidates, gossip_link);
        network.eligibility.extend(partitioned);

        let has_dead_link = self.takeovers.has_cut_off_link() || gossip_link.is_some_and(|(_, is_working)| !is_working);
        self.vips.update_peers(ctx, &nodes, &self.health, has_dead_link);
        nodes
    }

    /// Reads the kernel's state, selects this node's configuration, and creates the dummy interface for routed VIPs. If
    /// no LBNodeAgent applies to this node, it withdraws all VIPs and returns `None`.
    async fn load_config(
        &mut self,
        host: &mut impl HostOperations,
    ) -> Result<Option<(NodeConfig, NodeNetwork)>, KernelError> {
        let (mut kernel, mut paused_links) = self.read_kernel(host).await?;
        let (config, warnings) = self.config_selector.select_config(&self.ctx, &kernel);
        self.reporter.emit_config_events(&self.ctx, warnings, &mut self.effects);
        let Some(config) = config else {
            self.withdraw_all(host, kernel.into()).await;
            return Ok(None);
        };

        let needs_veth_pair = self.config_selector.should_replace_dummy(&config, &kernel);
        if needs_veth_pair || !self.config_selector.is_dummy_ready(&config, &kernel) {
            let name = &config.dummy_interface;
            if let Some(link) = self.ensure_dummy(host, name, needs_veth_pair) {
                self.config_selector.use_dummy(name, &link, &mut self.effects);
            }
            (kernel, paused_links) = self.read_kernel(host).await?;
        }

        let used_interface = self.calico.uses_interface();
        self.calico.decide(&self.ctx, &config, &kernel, &mut self.effects);
        let is_up = kernel
            .link_by_name(CALICO_DUMMY_INTERFACE)
            .is_some_and(|link| link.is_up);
        if self.calico.uses_interface() && !(used_interface && is_up) {
            self.ensure_dummy(host, CALICO_DUMMY_INTERFACE, false);
            (kernel, paused_links) = self.read_kernel(host).await?;
        }

        let network = NodeNetwork {
            paused_links,
            diverted: self.calico.decision().diverted.clone(),
            ..self.vips.find_vips(&self.ctx, &config, kernel)
        };
        Ok(Some((config, network)))
    }

    /// Sets up an interface for routed VIPs. If that fails, the full sync continues, because local VIPs don't need it.
    fn ensure_dummy(&mut self, host: &mut impl HostOperations, name: &str, as_veth_pair: bool) -> Option<DummyLink> {
        let Self { ctx, effects, .. } = self;
        let record = |error: &KernelError| self.sync_failures.record_missing_dummy(ctx, error, effects);
        let result = if as_veth_pair {
            host.ensure_veth_pair(name)
        } else {
            host.ensure_dummy(name)
        };
        result.inspect_err(record).ok()
    }

    /// Elects the owners of the VIPs in `scope`, adds or removes this node's addresses, and announces the result.
    /// Returns whether any address change was attempted.
    async fn place_vips(
        &mut self,
        host: &mut impl HostOperations,
        last_sync: &FullSyncResult,
        scope: ReconcileScope,
    ) -> bool {
        let Self { ctx, effects, .. } = self;
        let started_at = ctx.now.uptime;
        let history = self.reporter.history();
        let (decision, changes) = self.vips.plan_vips(ctx, last_sync, scope, history, effects);
        let (nodes, eligibility) = (&last_sync.nodes, &last_sync.network.eligibility);
        self.peers
            .update_peer_vips(ctx, self.vips.plan(), &decision.plan, &decision.scope, effects);
        let delay = self.takeover_delay.state();
        self.peers
            .update_probe_targets(delay, &decision.plan, &decision.scope, nodes, eligibility, effects);

        // Write the nftables rules before adding addresses, because open connections need them as soon as the first
        // packet arrives.
        if self.dsr.apply_plan(ctx, &decision) {
            self.mark_dead_peers();
        }
        self.sync_table(host, OwnedTable::Dsr).await;
        self.sync_table(host, OwnedTable::Tunnel).await;
        let scope = &decision.scope;
        if self.port_filter.reconcile(&self.ctx, last_sync, scope) {
            self.sync_table(host, OwnedTable::Ports).await;
        }
        if self.return_routing.has_routes() {
            self.sync_table(host, OwnedTable::ReturnRouting).await;
        }

        // Apply the address changes, and announce them to the neighbours immediately.
        let applied = host.change_addresses(changes).await;
        let Self { ctx, effects, vips, .. } = self;
        ctx.now = host.now();
        self.return_routing.handle_address_changes(&mut ctx.tables, &applied);
        let announced = vips.handle_kernel_results(ctx, last_sync, &decision, &applied, effects);
        self.flush_effects(host).await;

        // Flush after each VIP, so that the events don't pile up in memory. A new node can announce thousands of VIPs,
        // and only the event recorder's queue is bounded.
        for (ip, service) in announced {
            let is_new = self.reporter.is_new_on_all_nodes(&self.vips, ip);
            reporter::emit_announcing_events(&self.ctx, &service, ip, is_new, &decision, &mut self.effects);
            self.flush_effects(host).await;
        }

        let Self { ctx, effects, vips, .. } = self;
        self.reporter
            .emit_vip_events(ctx, vips, &self.port_filter, &decision, effects);
        self.reporter.record_takeovers(ctx, &decision, started_at);
        tables::yield_inputs::apply_plan(&mut self.yielding, ctx, last_sync, &decision);
        vips.commit_decision(ctx, decision);
        if !vips.families_in_use(ctx).is_subset(&last_sync.nodes.probed_families) {
            // This is the first VIP in its IP family. A full sync starts the continuous probes in that family.
            effects.requeue_all(ctx.now.uptime);
        }
        !applied.is_empty()
    }

    /// Updates the DSR table and the table that bypasses dead nodes' Pods, so that connections only go to live nodes
    /// and their Pods.
    async fn update_dataplane(&mut self, host: &mut impl HostOperations, is_full_sync: bool) {
        let Self { ctx, effects, .. } = self;
        let changed = ctx.cluster.take_changed_services();
        tables::traffic_inputs::send_services(ctx, &changed, effects);
        self.port_filter.update_endpoints(ctx, &changed);
        self.dsr.record_pod_changes(ctx, &changed);
        let placements = &self.vips.plan().placements;
        let has_placed_all = is_full_sync && self.last_sync.is_some();
        if !has_placed_all {
            self.dsr.reconcile_services(ctx, &changed, placements);
        }

        let has_joined = self.participation.has_joined();
        if is_full_sync && has_joined {
            self.bypass.update_suspects(ctx);
        }
        if !ctx.settings.bypass_dead_nodes {
            self.bypass.remove_stale_table();
        } else if has_joined && self.bypass.bypass_dead_pods(ctx, is_full_sync, &changed, effects) {
            self.reporter.request_status_update(ctx.now.uptime);
        }

        if is_full_sync {
            self.mark_dead_peers();
        }
        self.sync_table(host, OwnedTable::Dsr).await;
        self.sync_table(host, OwnedTable::Tunnel).await;
        self.dsr.schedule_removals(&self.ctx, &mut self.effects);
        self.dsr.report_status(&self.ctx, &mut self.effects);
        let add_tables = |meta| complete_meta(&self.ctx, &self.dsr, meta);
        let flags = self.participation.election_flags();
        self.participation.amend_meta(add_tables, &mut self.effects);
        if self.participation.election_flags() != flags {
            self.reporter.request_status_update(self.ctx.now.uptime);
        }
    }

    /// Stops forwarding connections to nodes that don't respond.
    fn mark_dead_peers(&mut self) {
        let is_dead = |node: &str| self.bypass.seems_dead(&self.ctx, node);
        self.dsr.mark_dead(&self.ctx, is_dead, &mut self.effects);
    }

    /// Starts the periodic announcements, probes and background jobs that are due.
    fn start_jobs(&mut self) {
        if let Some(change) = self.next_table_change(OwnedTable::Bypass) {
            self.effects.push(Effect::StartJob(Job::WriteTable(change)));
        }

        let Self { ctx, effects, vips, .. } = self;
        vips.send_due_packets(ctx, self.last_sync.as_ref(), effects);

        let tables = ctx.tables.fingerprints();
        if self.jobs.start_table_check(ctx.now.uptime, !tables.is_empty()) {
            let has_flows = ctx.tables.has_table(OwnedTable::Dsr);
            let probes = has_flows.then(|| self.dsr.begin_check(ctx, self.takeover_delay.state()));
            effects.push(Effect::StartJob(Job::CheckTables(tables, probes)));
        }

        let job_inputs = JobInputs {
            status: self.reporter.status(),
            suspects: self.bypass.suspects(),
            routed: self.vips.routed_vips(),
            unnumbered: self.return_routing.unnumbered_subnets(self.vips.local_vips()),
            gateways: self.return_routing.gateways_in_use(self.vips.local_vips()),
            is_isolated: self.peers.is_isolated(),
        };
        for job in self.jobs.start_due_jobs(ctx, &job_inputs) {
            effects.push(Effect::StartJob(job));
        }
    }

    /// Withdraws this node from the elections, and removes all of the agent's addresses and rules.
    async fn withdraw_all(&mut self, host: &mut impl HostOperations, mut network: NodeNetwork) {
        let unconfigured = Restriction::release(Scope::Node, RestrictionReason::Unconfigured);
        let exclusion = ElectionParticipation::exclusion(&self.ctx);
        network.eligibility.extend(exclusion.into_iter().chain([unconfigured]));

        self.participation.leave_elections(&mut self.effects);
        self.inherited = InheritedVips::default();
        self.vips.withdraw_all(&self.ctx, &mut self.effects);
        self.reporter.forget_placements();
        self.remove_addresses(
            host,
            diff_addresses(&BTreeSet::new(), &network.vips),
            "no LBNodeAgent applies",
        )
        .await;

        self.dsr.clear();
        self.health = HealthController::default();
        self.port_filter.clear();
        self.yielding.clear();
        tables::traffic_inputs::send_visibility(&self.ctx, Visibility::Deselected, &mut self.effects);
        self.return_routing
            .set_routing(&mut self.ctx.tables, ReturnRouting::default());
        self.config_selector.remove_dummy(&mut self.effects);
        self.calico.remove_interface(&mut self.effects);
        self.hiding.remove_link(&network.kernel, &mut self.effects);
        self.ctx.metrics.local_subnets.set(0);

        self.update_status(&network, None);
    }

    /// Collects this node's LBNode status from all components. `config` is `None` if no LBNodeAgent applies.
    fn update_status(&mut self, network: &NodeNetwork, config: Option<&NodeConfig>) {
        let (ctx, kernel) = (&self.ctx, &network.kernel);
        let peer_view = &ctx.peer_view;
        self.reporter.record_local_addresses(ctx, &self.vips, kernel);
        let duplicates = self.vips.refresh_duplicates(ctx);

        let members = peer_view
            .live_members
            .keys()
            .map(String::as_str)
            .filter(|member| *member == ctx.node_name() || !self.peers.is_gossip_silent());
        let input = StatusInput {
            node: ctx.node_name(),
            members: members.collect(),
            dead_nodes: self.bypass.dead_nodes().collect(),
            configuration: self.config_selector.agent_name(),
            problems: &self.collect_problems(network, config),
            config,
            network,
            plan: self.vips.plan(),
            services: ctx.cluster.managed_services(),
            groups: ctx.cluster.groups(),
            duplicates: &duplicates,
            failed: &self.vips.kernel_errors(),
            unadvertised: &ctx.job_results.unadvertised,
            daemon: ctx.settings.routing_daemon.as_ref(),
            routing: ctx.job_results.sessions.as_ref(),
            history: self.reporter.history(),
        };

        let penalties = self.peers.own_penalties().iter().filter(|_| config.is_some());
        let penalties = penalties.map(|(subnet, penalty)| (subnet.to_string(), u32::from(*penalty)));
        let status = LBNodeStatus {
            demoted_subnets: penalties.clone().map(|(subnet, _)| subnet).collect(),
            election: Some(ElectionInputs {
                flags: self.participation.election_flags(),
                penalties: penalties.collect(),
            }),
            hiding: self.hiding.status(),
            forwarding: Some(self.dsr.status(ctx)),
            dsr_fallback_ports: self.dsr.list_fallback_ports(),
            outdated_peers: ctx
                .outdated_peers()
                .take(MAX_OUTDATED_PEERS)
                .map(ToOwned::to_owned)
                .collect(),
            enforces_source_ranges: self.port_filter.enforces_source_ranges(ctx),
            truncated_source_ranges: self.port_filter.list_truncated_vips(ctx),
            pod_affinity: Some(self.dsr.pod_affinity().to_owned()),
            ..lbnode_status::build_status(&input)
        };
        ctx.metrics.set_problems(&status.problems);
        self.reporter.set_status(ctx.now.uptime, status);
    }

    /// Asks each component for its problems.
    fn collect_problems(&self, network: &NodeNetwork, config: Option<&NodeConfig>) -> Vec<NodeProblem> {
        let ctx = &self.ctx;
        let proxy = self.participation.service_proxy(ctx, &network.kernel);

        let mut problems = ctx.problems();
        problems.extend(self.sync_failures.problem());
        problems.extend(self.config_selector.problems(ctx, network, config));
        problems.extend(self.participation.problems(ctx, network));
        problems.extend(self.identity.problem());
        problems.extend(self.hiding.problem(ctx.node_name()));
        problems.extend(self.peers.problems());
        problems.extend(self.health.problems(ctx, self.peers.agent_without_ranking(ctx)));
        problems.extend(self.dsr.problems(ctx));
        problems.extend(self.port_filter.problems());
        problems.extend(self.config_selector.node_port_problem(ctx, &network.kernel, proxy));
        problems.extend(self.bypass.problems());
        problems.extend(self.return_routing.problems(ctx, &network.kernel, &self.vips, proxy));
        problems
    }

    /// Executes the pending effects, and lists the kernel's links, addresses and default routes. Also returns the
    /// [paused links](NodeNetwork::paused_links).
    async fn read_kernel(
        &mut self,
        host: &mut impl HostOperations,
    ) -> Result<(KernelSnapshot, BTreeSet<u32>), KernelError> {
        self.config_selector.select_links(&self.ctx, &mut self.effects);
        self.flush_effects(host).await;
        let kernel = host.snapshot().await?;
        self.ctx.now = host.now();
        let paused_links = self
            .takeover_delay
            .withhold_carrier_losses(&self.ctx, &kernel, &mut self.effects);
        Ok((kernel, paused_links))
    }

    /// Executes the pending effects, and then applies the address removals in `changes`.
    async fn remove_addresses(&mut self, host: &mut impl HostOperations, changes: Vec<AddressChange>, cause: &str) {
        self.flush_effects(host).await;
        if !changes.is_empty() {
            let applied = host.change_addresses(changes).await;
            let failed = applied.iter().filter(|outcome| outcome.result.is_err()).count();
            tracing::info!(addresses = applied.len(), failed, cause, "addresses were withdrawn");
        }
    }

    /// Executes the pending effects, and then writes `table` if it needs an update.
    async fn sync_table(&mut self, host: &mut impl HostOperations, table: OwnedTable) {
        self.flush_effects(host).await;
        while let Some(change) = self.next_table_change(table) {
            let outcome = host.write_table(change).await;
            let is_refused = matches!(outcome, WriteOutcome::Refused(_));
            self.ctx.now = host.now();
            self.ctx.tables.finish_write(self.ctx.now.uptime, table, outcome);
            if !is_refused {
                break;
            }
        }
    }

    /// Asks the component that owns `table` for its next change.
    fn next_table_change(&mut self, table: OwnedTable) -> Option<TableChange> {
        let now = self.ctx.now.uptime;
        self.dsr.record_tunnel_refusal(&self.ctx);
        self.ctx.tables.begin_write(now, table, |mode| match table {
            OwnedTable::Dsr => {
                let is_enabled = self.ctx.settings.is_dsr_enabled;
                let update = self.dsr.next_update(now, is_enabled, mode)?;
                Some(TableChange::Dsr(Box::new(update)))
            }
            OwnedTable::Tunnel => self.dsr.next_tunnel_change(mode).map(TableChange::Tunnel),
            OwnedTable::Ports => self.port_filter.next_change(mode).map(TableChange::Ports),
            OwnedTable::Yield => self.yielding.next_change(mode).map(TableChange::Yield),
            OwnedTable::Bypass => self.bypass.next_change(mode).map(TableChange::Bypass),
            OwnedTable::ReturnRouting => {
                let routing = self.return_routing.next_change(mode)?;
                Some(TableChange::ReturnRouting(routing, self.ctx.settings.return_routing))
            }
        })
    }

    async fn flush_effects(&mut self, host: &mut impl HostOperations) {
        for mut effect in self.effects.take_effects() {
            self.vips.defer_announcements(&self.ctx, &mut effect);
            self.execute_effect(host, effect).await;
        }
    }

    async fn execute_effect(&mut self, host: &mut impl HostOperations, mut effect: Effect) {
        // Don't reannounce on a link where this node hears no other host. That would attract clients away from the node
        // that has taken over.
        if let (Effect::Reannounce(targets), Some(last_sync)) = (&mut effect, &self.last_sync) {
            targets.retain(|it| !last_sync.blocks_takeovers_on(it.link) || self.ctx.hears_peer_on(it.link));
        }
        host.execute(effect).await;
    }
}

/// Adds the state of the nftables tables to the metadata that this node gossips.
fn complete_meta(ctx: &Context, dsr: &DsrController, meta: NodeMeta) -> NodeMeta {
    NodeMeta {
        yields_vips: ctx.tables.has_table(OwnedTable::Yield),
        ..dsr.complete_meta(ctx, meta)
    }
}
