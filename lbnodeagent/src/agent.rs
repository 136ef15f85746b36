//! The agent of a node as a value. Each change (of an object of the API, of a member, of the kernel) leads to a turn, and so does time.
//!
//! [`Agent::step`] has the order of all steps. It reaches the node only through a [`Host`]: [`crate::runtime`] is one, and so is a simulation.
//! Each part of the agent owns its state. No step waits for the API server: while it is away, the last known objects count.

mod announcements;
mod bypass;
mod config_selector;
mod conflicts;
mod context;
mod effect_queue;
mod forwarding;
mod host;
mod isolated_vips;
mod jobs;
mod liveness;
mod owners;
mod participation;
mod port_filter;
mod reporter;
mod shutdown;
mod stale_prefixes;
mod status;
mod vips;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
pub use daemon::Now;
use decisions::placement::api_cache::WatchEvent;
use decisions::placement::config::NodeConfig;
use decisions::placement::plan::AddressUser;
use decisions::placement::scope::{LinkAddress, ReconcileScope};
use kube::runtime::watcher;

use self::bypass::BypassController;
use self::config_selector::ConfigSelector;
use self::context::Context;
pub use self::context::{AgentSettings, PeerView};
use self::effect_queue::EffectQueue;
use self::forwarding::ForwardingController;
pub use self::host::{AnnouncedVipsDelta, Effect, ForwardingOutcome, Host};
pub use self::jobs::{Job, JobResult};
use self::jobs::{JobInputs, JobScheduler};
use self::liveness::{CandidateSet, PeerTracker};
use self::participation::ElectionParticipation;
use self::port_filter::PortFilterController;
use self::reporter::NodeReporter;
use self::stale_prefixes::StalePrefixDetector;
use self::vips::VipPlanner;
use crate::dataplane::port_filter::external_ips::ExternalIpService;
use crate::liveness::members::NodeMeta;
use crate::report::metrics::AgentMetrics;
use crate::vips::kernel::{KernelError, KernelSnapshot};
use crate::vips::neighbor::frame::Mac;
use crate::vips::routers::LinkPrefix;

/// Wait before a failed step is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time between looks at everything if no change is known.
const FULL_SYNC_INTERVAL: Duration = Duration::from_mins(5);

/// A single event.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per watch event")]
pub enum AgentInput {
    /// An object of the API came, changed or went.
    Watch(WatchEvent),
    /// A Service that is no load balancer came, changed or went.
    OtherService(watcher::Event<ExternalIpService>),
    /// The answer to an [`Effect::Ask`]: who has which of these addresses.
    ConflictProbeDone(Vec<LinkAddress>, io::Result<BTreeMap<IpAddr, Mac>>),
    /// A host told the neighbours on a link that an address lives there, though this node announces it.
    AddressClaimed(LinkAddress, Mac),
    /// The answer to an [`Effect::ProbeIsolatedVips`]: the host that answers for each address.
    IsolationProbeDone(BTreeMap<IpAddr, Mac>),
    /// The answer to an [`Effect::SolicitRouters`]: the advertised prefixes.
    PrefixesAdvertised(BTreeSet<LinkPrefix>),
    /// Another node considered this one dead, and has announced its VIPs meanwhile.
    TakenOver,
    /// A [`Job`] has ended.
    JobDone(JobResult),
}

/// Results of the last look at everything. Until the next one, single VIPs are decided by them.
#[derive(Debug)]
struct LastFullSync {
    config: NodeConfig,
    /// Links and addresses, without VIPs.
    kernel: KernelSnapshot,
    nodes: CandidateSet,
    /// Addresses that no Service may have.
    reserved: BTreeMap<IpAddr, AddressUser>,
}

/// The agent of one node.
#[derive(Debug)]
pub struct Agent {
    ctx: Context,
    effects: EffectQueue,
    jobs: JobScheduler,
    /// None while this node takes no part in elections.
    last_sync: Option<LastFullSync>,
    config_selector: ConfigSelector,
    participation: ElectionParticipation,
    stale_prefixes: StalePrefixDetector,
    liveness: PeerTracker,
    vips: VipPlanner,
    forwarding: ForwardingController,
    port_filter: PortFilterController,
    dataplane: BypassController,
    reporter: NodeReporter,
}

impl Agent {
    /// An agent that knows nothing yet. `generation` is greater than that of any process before it on this node, and no 0.
    pub fn new(settings: AgentSettings, metrics: AgentMetrics, generation: u64) -> Self {
        Self {
            ctx: Context::new(settings, metrics),
            effects: EffectQueue::default(),
            jobs: JobScheduler::default(),
            last_sync: None,
            config_selector: ConfigSelector::default(),
            participation: ElectionParticipation::new(generation),
            stale_prefixes: StalePrefixDetector::default(),
            liveness: PeerTracker::default(),
            vips: VipPlanner::default(),
            forwarding: ForwardingController::default(),
            port_filter: PortFilterController::default(),
            dataplane: BypassController::default(),
            reporter: NodeReporter::default(),
        }
    }

    /// Notes an event. The next [`Agent::step`] decides about all events since the last one.
    pub fn handle_input(&mut self, now: Now, input: AgentInput) {
        let Self { ctx, effects, .. } = self;
        ctx.now = now;
        match input {
            AgentInput::Watch(event) => {
                self.port_filter.apply_event(ctx, &event, effects);
                ctx.apply_event(event, effects);
                if self.last_sync.is_none() {
                    effects.requeue_all(now.uptime);
                }
            }
            AgentInput::OtherService(event) => self.port_filter.apply_other_event(ctx, &event, effects),
            AgentInput::TakenOver => effects.request_reannounce(),
            AgentInput::JobDone(result) => {
                if let JobResult::Forwarding(check) = &result {
                    self.forwarding.finish_check(ctx, check);
                }
                if self.jobs.handle_result(ctx, result) {
                    effects.requeue_all(now.uptime);
                }
            }
            AgentInput::ConflictProbeDone(addresses, result) => {
                self.vips.handle_conflict_probe(ctx, &addresses, result, effects)
            }
            AgentInput::IsolationProbeDone(hosts) => self
                .vips
                .isolated_mut()
                .handle_probe_result(now.uptime, &hosts, effects),
            AgentInput::PrefixesAdvertised(prefixes) => self
                .stale_prefixes
                .handle_advertisements(now.uptime, &prefixes, effects),
            AgentInput::AddressClaimed(address, mac) => {
                if let Some(last_sync) = &self.last_sync {
                    self.vips.handle_claim(ctx, last_sync, address, mac, effects);
                }
            }
        }
    }

    /// Notes the families in which other nodes probe this one, and the number of gossip bytes received since the start. Returns whether a
    /// turn about everything is necessary.
    pub(crate) fn record_inbound_traffic(&mut self, probed_families: BTreeSet<Family>, gossip_bytes: u64) -> bool {
        self.liveness.record_inbound_traffic(probed_families, gossip_bytes)
    }

    /// When the next turn is due if nothing happens.
    pub fn next_deadline(&self) -> Option<Duration> {
        // Only turns with a basis do these.
        let while_participating = [self.reporter.next_deadline(), self.vips.conflicts().next_deadline()]
            .map(|deadline| deadline.filter(|_| self.last_sync.is_some()));
        let others = [
            self.effects.next_deadline(),
            self.vips.next_reannounce(),
            self.jobs.next_deadline(),
        ];
        let deadlines = while_participating
            .into_iter()
            .chain(others)
            .chain([self.port_filter.next_deadline()]);
        deadlines.flatten().min()
    }

    /// Takes a turn: about everything if `is_full_sync`, or if an event or the time requires it, and else about single VIPs.
    ///
    /// # Errors
    /// If the connection to the kernel has ended. After other errors the agent tries again.
    pub async fn step(&mut self, host: &mut impl Host, is_full_sync: bool) -> Result<(), KernelError> {
        self.ctx.now = host.now();
        let changed_vips = self.ctx.cluster.take_dirty_scope();
        let scope = self
            .effects
            .take_due_scope(self.ctx.now.uptime, changed_vips, is_full_sync);
        let is_full_sync = scope == ReconcileScope::All;
        self.last_sync = match (scope, self.last_sync.take()) {
            (ReconcileScope::Vips(vips), Some(mut last_sync)) => {
                self.reconcile_vips(host, &mut last_sync, vips).await;
                if self
                    .reporter
                    .is_status_due(self.ctx.now.uptime, self.vips.plan().placements.len())
                {
                    self.update_status(&last_sync.kernel, Some(&last_sync.config));
                }
                Some(last_sync)
            }
            // This node takes no part in elections: only jobs are due.
            (ReconcileScope::Vips(_), None) => None,
            (ReconcileScope::All, last_sync) => {
                let dead_nodes = self.ctx.update_peer_view(host.peer_view(), &mut self.effects);
                if let Some(last_sync) = last_sync.filter(|_| !dead_nodes.is_empty()) {
                    self.fail_over(host, last_sync, &dead_nodes).await;
                }
                self.reconcile_all(host)
                    .await
                    .or_else(|error| self.schedule_retry(error))?
            }
        };
        self.update_dataplane(host, is_full_sync).await;
        self.sync_port_filter(host).await;
        self.start_jobs();
        self.flush_effects(host).await;
        Ok(())
    }

    /// Replaces nodes that have just died, by the last look at everything: clients wait for this.
    async fn fail_over(&mut self, host: &mut impl Host, mut last_sync: LastFullSync, dead_nodes: &BTreeSet<String>) {
        self.reconcile_vips(host, &mut last_sync, self.vips.vips_owned_by(dead_nodes))
            .await;
        self.dataplane.update_suspects(&self.ctx);
        self.mark_dead_peers();
        self.sync_forwarding(host).await;
    }

    /// Decides about single VIPs by the last look at everything.
    async fn reconcile_vips(&mut self, host: &mut impl Host, last_sync: &mut LastFullSync, vips: BTreeSet<IpAddr>) {
        if vips.is_empty() {
            return;
        }
        self.ctx.metrics.record_reconcile("some");
        last_sync.kernel.addresses.extend(host.cached_addresses(&vips));
        if self.place_vips(host, last_sync, ReconcileScope::Vips(vips)).await {
            self.effects.start_batching(self.ctx.now.uptime);
        }
        self.reporter.request_status_update(self.ctx.now.uptime);
        last_sync.kernel.addresses.retain(|address| !address.is_managed);
    }

    /// Judges all nodes, and decides about all VIPs. Returns no basis while this node takes no part in elections.
    async fn reconcile_all(&mut self, host: &mut impl Host) -> Result<Option<LastFullSync>, KernelError> {
        self.liveness.update_allowlist(&self.ctx, &mut self.effects);
        if !self.ctx.cluster.is_ready() || !self.participation.try_join(&self.ctx, &mut self.effects) {
            return Ok(None);
        }
        let Some((config, mut kernel)) = self.load_config(host).await? else {
            return Ok(None);
        };
        let Self { ctx, effects, .. } = self;
        ctx.metrics.record_reconcile("all");
        self.config_selector.add_fallback_interfaces(ctx, &mut kernel);
        self.vips.adopt_leftovers(ctx, &config, &mut kernel);
        self.stale_prefixes.deprecate_stale(ctx, &config, &mut kernel, effects);
        self.liveness.damp_links(ctx, &mut kernel, effects);
        let Some(local) = self.participation.build_meta(ctx, &kernel, &config, effects) else {
            let others = self.liveness.peer_candidates(ctx, false);
            self.vips.record_current_owners(ctx, &kernel, &config, &others);
            return Ok(None);
        };
        let families = self.vips.families_in_use(ctx);
        let nodes = self
            .liveness
            .evaluate_nodes(ctx, &kernel, &config, &local, families, effects);
        self.forwarding.update_peers(ctx, &kernel, &config, &local);
        let reserved = self.vips.prepare_election(ctx, &kernel, &nodes);
        let mut last_sync = LastFullSync {
            config,
            kernel,
            nodes,
            reserved,
        };
        self.place_vips(host, &last_sync, ReconcileScope::All).await;
        self.update_status(&last_sync.kernel, Some(&last_sync.config));
        // The members come last: they release the addresses that have moved here.
        let meta = NodeMeta {
            is_starting: false,
            handback_count: self.vips.handback_count(),
            ..local.meta.with_forwarding(self.forwarding.flags(&self.ctx))
        };
        self.participation.publish_meta(meta, &mut self.effects);
        self.effects.requeue_all(self.ctx.now.uptime + FULL_SYNC_INTERVAL);
        last_sync.kernel.addresses.retain(|address| !address.is_managed);
        Ok(Some(last_sync))
    }

    /// Lists the kernel's state, and selects the settings of this node. Withdraws everything if no LBNodeAgent applies.
    async fn load_config(&mut self, host: &mut impl Host) -> Result<Option<(NodeConfig, KernelSnapshot)>, KernelError> {
        self.flush_effects(host).await;
        let mut kernel = host.snapshot().await?;
        self.ctx.now = host.now();
        let (config, warnings) = self.config_selector.select_config(&self.ctx, &kernel);
        self.reporter.emit_config_events(&self.ctx, warnings, &mut self.effects);
        let Some(config) = config else {
            self.withdraw_all(host, &kernel).await;
            return Ok(None);
        };
        if !self.config_selector.is_dummy_ready(&config, &kernel) {
            let link = host.ensure_dummy(&config.dummy_interface).await?;
            self.config_selector
                .use_dummy(&config.dummy_interface, &link, &mut self.effects);
            self.flush_effects(host).await;
            kernel = host.snapshot().await?;
            self.ctx.now = host.now();
        }
        Ok(Some((config, kernel)))
    }

    /// Decides about VIPs, has the kernel hold them, and informs neighbours and users. Returns whether any address was changed.
    async fn place_vips(&mut self, host: &mut impl Host, last_sync: &LastFullSync, scope: ReconcileScope) -> bool {
        let Self { ctx, effects, .. } = self;
        let started_at = ctx.now.uptime;
        let (decision, changes) = self
            .vips
            .plan_vips(ctx, last_sync, scope, self.reporter.history(), effects);
        self.liveness
            .update_probe_targets(&decision.plan, &decision.scope, &last_sync.nodes, effects);
        // Open connections need their rules before the first packet arrives.
        self.forwarding.apply_plan(ctx, &decision);
        self.sync_forwarding(host).await;
        if self
            .port_filter
            .reconcile(&self.ctx, &last_sync.kernel, &decision.scope)
        {
            self.sync_port_filter(host).await;
        }
        let applied = host.change_addresses(changes).await;

        let Self { ctx, effects, .. } = self;
        ctx.now = host.now();
        let announced = self.vips.handle_applied(ctx, last_sync, &decision, &applied, effects);
        self.flush_effects(host).await;

        let Self { ctx, effects, .. } = self;
        self.reporter
            .emit_vip_events(ctx, &self.vips, &decision, &announced, effects);
        self.reporter.record_takeovers(ctx, &decision.takeovers, started_at);
        self.vips.commit_decision(ctx, decision);
        if !self
            .vips
            .families_in_use(ctx)
            .is_subset(&last_sync.nodes.probed_families)
        {
            // The first VIP of its family: from now on nodes monitor each other by that family all the time.
            effects.requeue_all(ctx.now.uptime);
        }
        !applied.is_empty()
    }

    /// Directs connections to living nodes, and new ones away from Pods of dead nodes.
    async fn update_dataplane(&mut self, host: &mut impl Host, is_full_sync: bool) {
        let Self {
            ctx,
            effects,
            dataplane,
            ..
        } = self;
        let changed_services = ctx.cluster.take_changed_services();
        self.forwarding
            .reconcile_services(ctx, &changed_services, &self.vips.plan().placements);
        let has_joined = self.participation.has_joined();
        if is_full_sync && has_joined {
            dataplane.update_suspects(ctx);
        }
        if !ctx.settings.bypass_dead_nodes {
            dataplane.remove_stale_table();
        } else if has_joined && dataplane.bypass_dead_pods(ctx, is_full_sync, &changed_services, effects) {
            self.reporter.request_status_update(ctx.now.uptime);
        }
        if is_full_sync {
            self.mark_dead_peers();
        }
        self.sync_forwarding(host).await;
        self.forwarding.report_status(&self.ctx, &mut self.effects);
        let flags = self.forwarding.flags(&self.ctx);
        self.participation.update_forwarding(flags, &mut self.effects);
    }

    fn mark_dead_peers(&mut self) {
        let is_dead = |node: &str| self.dataplane.seems_dead(&self.ctx, node);
        self.forwarding.mark_dead(&self.ctx, is_dead);
    }

    /// Updates the kernel's table that closes other ports of VIPs.
    async fn sync_port_filter(&mut self, host: &mut impl Host) {
        if self.port_filter.write_table(&mut self.ctx, host).await {
            self.reporter.request_status_update(self.ctx.now.uptime);
        }
    }

    /// Starts the work that is due, and for which no turn waits.
    fn start_jobs(&mut self) {
        let Self { ctx, effects, .. } = self;
        if let Some(last_sync) = &self.last_sync {
            self.vips.probe_upcoming_if_due(ctx, last_sync, effects);
        }
        self.vips.announcements_mut().reannounce_due(ctx.now.uptime, effects);
        let job_inputs = JobInputs {
            status: self.reporter.status(),
            suspects: self.dataplane.suspects(),
            bypassed: self.dataplane.bypassed_ports(),
            routed: self.vips.announcements_mut().routed_vips(),
            is_isolated: self.liveness.is_isolated(),
            port_filter: self.port_filter.fingerprint(),
        };
        let has_table = self.forwarding.flags(ctx).has_table;
        if self.jobs.start_forwarding_check(ctx.now.uptime, has_table) {
            effects.push(Effect::StartJob(Job::CheckForwarding(self.forwarding.begin_check(ctx))));
        }
        for job in self.jobs.start_due_jobs(ctx, &job_inputs) {
            effects.push(Effect::StartJob(job));
        }
    }

    /// Carries out the effects so far, and updates the nodes to which the kernel forwards packets.
    async fn sync_forwarding(&mut self, host: &mut impl Host) {
        self.flush_effects(host).await;
        if let Some(update) = self.forwarding.next_update(&self.ctx, &mut self.effects) {
            let result = host.update_forwarding(update).await;
            self.ctx.now = host.now();
            self.forwarding.finish_update(&self.ctx, result, &mut self.effects);
        }
    }

    /// Carries out the effects so far.
    async fn flush_effects(&mut self, host: &mut impl Host) {
        for effect in self.effects.take_effects() {
            host.execute(effect).await;
        }
    }

    /// Has a failed look at everything repeated, if that can help.
    fn schedule_retry(&mut self, error: KernelError) -> Result<Option<LastFullSync>, KernelError> {
        if matches!(error, KernelError::Closed) {
            return Err(error);
        }
        tracing::error!(%error, "reconciling failed, will try again");
        self.effects.requeue_all(self.ctx.now.uptime + RETRY_DELAY);
        Ok(None)
    }
}
