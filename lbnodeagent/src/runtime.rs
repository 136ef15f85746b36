//! The agent's runtime on Linux, which feeds inputs to the agent and executes its effects. It makes no decisions
//! itself.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use bgp::expected_restart;
use crds::event::LBNODEAGENT;
use crds::state::AgentState;
use daemon::{
    EventRecorder, Readiness, StateRequest, StateRequestReceiver, WatchSelector, spawn_watch, spawn_watch_with_status,
};
use dataplane::dsr::DsrCheckResult;
use dataplane::dsr::health::HopProbe;
use dataplane::owned_table::OwnedTable;
use dataplane::port_filter::writer::PortFilterWriter;
use dataplane::return_routing::{arp_check, gateway_check};
use dataplane::table_change::{TableChange, read_fingerprint};
use dataplane::table_writer::WriteOutcome;
use dataplane::traffic::{TrafficMetrics, TrafficThread};
use dataplane::yielding::YieldChange;
use dataplane::yielding::nft::YieldLease;
use dataplane::{dsr, host_ports, kube_proxy, yielding};
use decisions::Uptime;
use decisions::placement::api_cache::{self, WatchEvent};
use futures::future::{FutureExt, LocalBoxFuture, OptionFuture};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kube::api::Api;
use linux::kernel::{
    AddressChange, AddressChangeResult, DummyLink, KernelAddress, KernelClient, KernelError, KernelSnapshot,
};
use linux::neighbor::{AnnounceSchedule, AnnounceTarget, NeighborAnnouncer};
use linux::reannounce::AnnouncedVips;
use linux::{conflict_probe, foreign_claims, router_solicitation, sysctl};
use liveness::allowlist::PeerAllowlist;
use liveness::dead_nodes::prober::probe_host;
use liveness::detector::packet::PacketKeys;
use liveness::detector::{DetectorConfig, DetectorHandle, PeerState, PeerStates, TargetTimings};
use liveness::gossip::{GOSSIP_PORT, GossipConfig, GossipKeys, LiveMembers, Membership, NodeMeta, PeerAddresses};
use liveness::health::round::{HealthReadings, HealthRound};
use liveness::health_prober::HealthProber;
use liveness::isolation;
use liveness::source_selector::SourceSelector;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, MissedTickBehavior, sleep_until};

use crate::agent::{Agent, AgentInput, AgentSettings, Effect, HostOperations, Job, JobResult, Now, PeerView};
use crate::report::bgp_monitor::DaemonSnapshot;
use crate::report::lbnode_status::write_status;
use crate::report::metrics::AgentMetrics;

/// How often the agent checks whether probes and gossip are still arriving from other nodes.
const INBOUND_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a stopping agent waits for its final status to be written.
const FINAL_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until `stop` resolves, and then hands over this node's VIPs and leaves the gossip.
///
/// # Errors
/// Fails if the gossip or netlink sockets can't be opened, or if an input stream ends unexpectedly.
pub fn run(
    client: Client,
    settings: AgentSettings,
    keys: GossipKeys,
    metrics: AgentMetrics,
    traffic: TrafficMetrics,
    http_handles: (Readiness, StateRequestReceiver),
    stop: LocalBoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    // The future is boxed so that the caller's crate doesn't have to compile it again.
    Box::pin(run_event_loop(
        client,
        settings,
        keys,
        metrics,
        traffic,
        http_handles,
        stop,
    ))
}

async fn run_event_loop(
    client: Client,
    settings: AgentSettings,
    keys: GossipKeys,
    metrics: AgentMetrics,
    traffic: TrafficMetrics,
    (readiness, mut state_requests): (Readiness, StateRequestReceiver),
    mut stop: LocalBoxFuture<'static, ()>,
) -> anyhow::Result<()> {
    let kernel = KernelClient::connect().context("reaching the kernel; the agent needs NET_ADMIN")?;
    let announcer = NeighborAnnouncer::open()
        .context("announcing addresses; the agent needs NET_RAW")?
        .with_counters_and_rate(metrics.announcements.clone(), settings.arp_burst_rate);
    let allowlist = PeerAllowlist::default();
    let sources = SourceSelector::new(allowlist.clone());
    let health_prober = HealthProber::open(PacketKeys::new(&keys), sources.clone(), dsr::hop_probe::probe_firewall)
        .context("checking the links; the agent needs NET_RAW")?;

    let (members, live_members) = Membership::start(GossipConfig {
        allowlist: allowlist.clone(),
        refused_streams: metrics.gossip.streams_refused.clone(),
        ..GossipConfig::new(&settings.node, settings.host, keys.clone())
    })
    .await?;
    let detector = DetectorHandle::start(&DetectorConfig {
        counters: metrics.detector.clone(),
        is_muted: true,
        is_paced: settings.arp_burst_rate > 0,
        allowlist: allowlist.clone(),
        sources: sources.clone(),
        ..DetectorConfig::new(&settings.node, keys)
    })?;

    let (input_tx, mut inputs) = mpsc::unbounded_channel();
    let events_dropped = metrics.client.events_dropped.clone();
    let mut host = LinuxHost {
        started: Instant::now(),
        kernel: &kernel,
        link_names: Vec::new(),
        members: &members,
        detector: &detector,
        announcer: Arc::new(announcer),
        health_prober,
        live_members,
        peer_states: detector.peer_states(),
        allowlist,
        sources,
        recorder: EventRecorder::new(client.clone(), LBNODEAGENT, &settings.node, events_dropped),
        readiness,
        inputs: input_tx,
        client,
        settings: Arc::new(settings.clone()),
        peers: watch::Sender::default(),
        announced_vips: watch::Sender::default(),
        status_write: None,
        port_filter: PortFilterWriter::new(metrics.port_filter_drops.clone()),
        yield_lease: YieldLease::default(),
        traffic: TrafficThread::start(&settings.node, settings.count_traffic, &traffic),
    };

    host.spawn_input_sources();
    host.spawn_table_upkeep();
    let mut join_loop = std::pin::pin!(members.keep_joined(host.peers.subscribe()));

    let gossip_metrics = metrics.gossip.clone();
    let mut agent = start_agent(&host, settings, metrics);

    let mut inbound_check = tokio::time::interval(INBOUND_CHECK_INTERVAL);
    inbound_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Check for the stop signal first, because `select!` picks a ready branch at random. Otherwise a busy agent could
    // keep running steps, and be killed before it has handed over its VIPs.
    while stop.as_mut().now_or_never().is_none() {
        let deadline = agent.next_deadline().map(|at| host.started + at.since_start());
        let mut is_full_sync = true;
        tokio::select! {
            input = inputs.recv() => {
                agent.handle_input(host.now(), input.context("the agent's inputs ended")?);
                is_full_sync = false;
            }
            Ok(()) = host.live_members.changed() => is_full_sync = agent.record_members(&host.live_members.borrow_and_update()),
            Ok(()) = host.peer_states.changed() => {}
            () = kernel.changed() => {}
            () = detector.wait_for_takeover_notice() => {
                agent.handle_input(host.now(), AgentInput::TakenOver);
                is_full_sync = false;
            }
            () = gossip_metrics.first_decrypt_failure() => {
                tracing::warn!("dropped a gossip packet that does not decrypt; further ones are not logged");
                continue;
            }
            _ = inbound_check.tick() => {
                if !agent.record_inbound_traffic(detector.probed_families(), gossip_metrics.received_bytes()) {
                    continue;
                }
            }
            request = state_requests.next() => {
                tokio::spawn(respond_with_state(request, agent.state(host.now()), detector.timings(), traffic.clone()));
                continue;
            }
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => is_full_sync = false,
            // Exit if gossip has stopped, because the nodes would otherwise consider each other dead.
            () = &mut join_loop => anyhow::bail!("gossip has ended"),
            () = &mut stop => break,
        }

        // Drain the queue, so that a single step handles all pending inputs.
        while let Ok(input) = inputs.try_recv() {
            agent.handle_input(host.now(), input);
        }
        if host.live_members.has_changed().unwrap_or(true) {
            is_full_sync |= agent.record_members(&host.live_members.borrow_and_update());
        }
        is_full_sync |= host.peer_states.has_changed().unwrap_or(false);
        agent.step(&mut host, is_full_sync).await;
    }

    shut_down(&mut agent, &mut host).await;
    Ok(())
}

fn start_agent(host: &LinuxHost<'_>, settings: AgentSettings, metrics: AgentMetrics) -> Agent {
    let mut agent = Agent::new(settings, metrics, process_generation());
    // Check for kube-proxy's rules before joining the elections, or this node could take VIPs that it can't serve.
    let proxy_rules = JobResult::ProxyRules(kube_proxy::has_kernel_rules(host.settings.host));
    agent.handle_input(host.now(), AgentInput::JobDone(proxy_rules));
    // The first port filter would otherwise lack the previous agent's protection against host ports.
    let host_ports = JobResult::HostPorts(host_ports::has_host_ports());
    agent.handle_input(host.now(), AgentInput::JobDone(host_ports));
    agent.handle_input(host.now(), AgentInput::PreviousPeers(dsr::nft::read_peers()));

    // The node answers for its VIPs again at once, because the peers that took them may be gone too.
    let has_table = OwnedTable::Yield
        .read_fingerprint()
        .is_ok_and(|found| !found.0.is_empty());
    host.yield_lease.set_active(has_table);
    let yielded = yielding::nft::read_yielded().unwrap_or_default();
    agent.handle_input(host.now(), AgentInput::YieldedVips(yielded));
    agent
}

async fn shut_down(agent: &mut Agent, host: &mut LinuxHost<'_>) {
    let has_peers = host.members.snapshot().len() > 1;
    agent.shut_down(host, has_peers).await;
    if let Some(status_write) = host.status_write.take() {
        let _ = tokio::time::timeout(FINAL_STATUS_TIMEOUT, status_write).await;
    }
    host.members.leave().await;
    host.traffic.stop().await;
}

/// Adds the traffic counters and the failure detector's timings to a `/state` response, and sends it.
async fn respond_with_state(
    request: StateRequest,
    mut response: AgentState,
    timings: oneshot::Receiver<TargetTimings>,
    traffic: TrafficMetrics,
) {
    let (sums, by_family) = traffic.to_state_by_family();
    response.traffic = Some(sums);
    response.traffic_by_family = Some(by_family);

    let timings = timings.await.unwrap_or_default();
    for watch in &mut response.watches {
        let target = watch.address.parse().map(|address| (watch.node.clone(), address));
        if let Some((since, timeout)) = target.ok().and_then(|target| timings.get(&target)) {
            watch.since = Timestamp::now().checked_sub(since.elapsed()).ok().map(Time);
            watch.patience = u32::try_from(timeout.as_millis()).ok();
        }
    }

    request.reply(response);
}

/// Returns the current Unix time in seconds, which distinguishes this agent from earlier ones on the same node.
fn process_generation() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.map_or(1, |since_epoch| since_epoch.as_secs().max(1))
}

/// Returns the `interfaces` on which the kernel answers ARP requests for the addresses of other interfaces. The result
/// is empty unless kube-proxy runs in IPVS mode, which saves reading the settings in every full sync.
fn arp_flux_interfaces(interfaces: &[String]) -> BTreeSet<String> {
    if !kube_proxy::is_ipvs_mode() || !sysctl::answers_arp_for_any_address("all") {
        return BTreeSet::new();
    }
    let answering = interfaces
        .iter()
        .filter(|name| sysctl::answers_arp_for_any_address(name));
    answering.cloned().collect()
}

/// The implementation of [`HostOperations`] for the Linux node that this process runs on.
struct LinuxHost<'a> {
    started: Instant,
    settings: Arc<AgentSettings>,
    client: Client,
    kernel: &'a KernelClient,
    /// The links in the last snapshot.
    link_names: Vec<String>,
    members: &'a Membership,
    live_members: watch::Receiver<LiveMembers>,
    peers: watch::Sender<PeerAddresses>,
    detector: &'a DetectorHandle,
    peer_states: watch::Receiver<PeerStates>,
    announcer: Arc<NeighborAnnouncer>,
    health_prober: HealthProber,
    announced_vips: watch::Sender<AnnouncedVips>,
    /// Hosts that may contact this agent.
    allowlist: PeerAllowlist,
    sources: SourceSelector,
    recorder: EventRecorder,
    readiness: Readiness,
    inputs: mpsc::UnboundedSender<AgentInput>,
    /// The task that is performing the latest LBNode write.
    status_write: Option<JoinHandle<()>>,
    port_filter: PortFilterWriter,
    yield_lease: YieldLease,
    traffic: TrafficThread,
}

impl HostOperations for LinuxHost<'_> {
    fn now(&self) -> Now {
        Now::since(self.started)
    }

    fn peer_view(&mut self) -> PeerView {
        let peer_states = self.peer_states.borrow_and_update().clone();
        let silent = peer_states.iter().filter(|(_, state)| **state == PeerState::Silent);
        let last_seen = silent.filter_map(|(target, _)| {
            let seen_at = self.detector.last_seen_at(target)?;
            let since_start = seen_at.saturating_duration_since(self.started);
            Some((target.clone(), Uptime::ZERO + since_start))
        });

        PeerView {
            last_seen: last_seen.collect(),
            live_members: self.live_members.borrow_and_update().clone(),
            join_refusal: self.members.join_refusal(),
            peer_states,
            peer_penalties: self.detector.peer_penalties(),
            arp_flux_interfaces: arp_flux_interfaces(&self.link_names),
        }
    }

    async fn snapshot(&mut self) -> Result<KernelSnapshot, KernelError> {
        let snapshot = self.kernel.snapshot().await?;
        self.kernel.correct_routed_vips(&snapshot);
        self.kernel.correct_hidden_vips(&snapshot);
        self.link_names = snapshot.links.iter().map(|link| link.name.clone()).collect();
        Ok(snapshot)
    }

    fn cached_addresses(&mut self, vips: &BTreeSet<IpAddr>) -> Vec<KernelAddress> {
        self.kernel.cached_addresses(vips.iter().copied())
    }

    fn ensure_dummy(&mut self, name: &str) -> Result<DummyLink, KernelError> {
        self.kernel.ensure_dummy(name)
    }

    fn ensure_veth_pair(&mut self, name: &str) -> Result<DummyLink, KernelError> {
        self.kernel.ensure_veth_pair(name)
    }

    fn ensure_hidden_link(&mut self, alias: &str) -> Result<u32, KernelError> {
        self.kernel.ensure_hidden_link(alias)
    }

    fn breaks_arp(&mut self, interface: &str, is_numbered: bool) -> bool {
        sysctl::breaks_arp_for_hidden_vips(interface, is_numbered)
    }

    async fn write_table(&mut self, change: TableChange) -> WriteOutcome {
        let keeps_table = match &change {
            TableChange::Yield(change) => Some(*change != YieldChange::Remove),
            _ => None,
        };
        let outcome = write_table(change, self.port_filter.clone()).await;
        if let Some(keeps_table) = keeps_table {
            self.yield_lease
                .set_active(keeps_table && matches!(outcome, WriteOutcome::Written(_)));
        }
        outcome
    }

    async fn change_addresses(&mut self, changes: Vec<AddressChange>) -> Vec<AddressChangeResult> {
        self.kernel.apply(&changes).await
    }

    fn read_health(&mut self, round: &HealthRound) -> HealthReadings {
        self.health_prober.read_round(&self.announcer, round)
    }

    fn send_health_requests(&mut self, round: &HealthRound) {
        self.health_prober.send_requests(&self.announcer, round);
    }

    async fn ask_hosts(&mut self, round: &HealthRound, wait: Duration) -> bool {
        self.health_prober.ask_hosts(&self.announcer, round, wait).await
    }

    async fn expects_restart(&mut self) -> bool {
        expected_restart::is_restart_expected(&self.client, &self.settings.namespace).await
    }

    async fn is_rolling_out(&mut self) -> Option<bool> {
        expected_restart::is_rolling_out(&self.client, &self.settings.namespace).await
    }

    async fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::RemoveDummy(name) => {
                if let Err(error) = self.kernel.remove_dummy(&name) {
                    tracing::warn!(interface = name, %error, "dummy interface not removed");
                }
            }
            Effect::WatchCalico => self.spawn_calico_watch(),
            Effect::SelectLinks(selection) => self.kernel.ignore_pod_links(selection).await,
            Effect::UpdateAnnouncedVips(change) => self.announced_vips.send_modify(|announced| change.apply(announced)),
            Effect::Announce {
                target,
                schedule,
                verify_ownership,
            } => self.spawn_announcement(target, schedule, verify_ownership),
            Effect::Reannounce(targets) => self.spawn_reannouncement(targets),
            Effect::ProbeConflicts(addresses, probe) => {
                let announcer = self.announcer.clone();
                self.spawn_input(async move {
                    let result = conflict_probe::find_hosts(&announcer, &probe).await;
                    AgentInput::ConflictProbeDone(addresses, result)
                });
            }
            Effect::ProbeIsolatedVips(probe) => {
                let announcer = self.announcer.clone();
                self.spawn_input(async move {
                    let result = conflict_probe::find_foreign_hosts(&announcer, &probe).await;
                    AgentInput::IsolationProbeDone(unanswered_if_failed(result))
                });
            }
            Effect::SolicitRouters(prefixes) => {
                self.spawn_input(async move {
                    let result = router_solicitation::solicit_prefixes(&prefixes).await;
                    AgentInput::PrefixesAdvertised(unanswered_if_failed(result))
                });
            }

            Effect::SetPeers(peers) => _ = self.peers.send_replace(peers),
            Effect::SetAllowlist(addresses) => self.allowlist.set(addresses),
            Effect::UpdateMeta(meta) => self.publish_meta(meta).await,
            Effect::SendHolderMessage(to, message) => {
                self.members.send_holder_message((to, GOSSIP_PORT).into(), &message);
            }
            Effect::AnswerProbes => self.detector.unmute(),
            Effect::SetProbeTargets(assignment) => self.detector.set_targets(assignment),
            Effect::SetOwnPenalties(penalties) => self.detector.set_own_penalties(penalties),
            Effect::SetAlertRecipients(members) => self.detector.set_alert_recipients(members),
            Effect::ResetPeerState(target) => self.detector.reset_target(target),
            Effect::CountTraffic(inputs) => self.traffic.send(inputs),
            Effect::EmitEvent(object, notice) => self.recorder.emit_event_for_ref(*object, &notice),
            Effect::SetReady(result) => self.readiness.set(result),
            Effect::StartJob(job) => self.spawn_job(job),
            Effect::Sleep(pause) => tokio::time::sleep(pause).await,
        }
    }
}

impl LinuxHost<'_> {
    fn spawn_input_sources(&self) {
        self.spawn_api_watches();
        self.spawn_claim_listener();
        self.spawn_holder_listener();
    }

    /// Starts the tasks that keep the rule order and the tables' leases intact between steps.
    fn spawn_table_upkeep(&self) {
        tokio::spawn(host_ports::keep_services_first());
        tokio::spawn(self.port_filter.clone().keep_lease(self.announcer.clone()));
        tokio::spawn(self.yield_lease.clone().renew_forever(self.announcer.clone()));
    }

    /// Starts all watches. The agent only emits events about unreadable fields in EndpointSlices, because the allocator
    /// already does so for the other kinds of object.
    fn spawn_api_watches(&self) {
        let inputs = &self.inputs;
        let namespace = self.settings.namespace.as_str();
        let client = || self.client.clone();
        let all = WatchSelector::default();
        let to_status = AgentInput::WatchStatus;

        let other_services = WatchSelector::OTHER_SERVICES;
        spawn_watch(Api::all(client()), other_services, inputs, AgentInput::OtherService);
        let to_input = |event| AgentInput::Watch(WatchEvent::Service(event));
        spawn_watch_with_status(
            client(),
            WatchSelector::LOAD_BALANCERS,
            None,
            inputs,
            to_input,
            to_status,
        );
        let to_input = |event| AgentInput::Watch(WatchEvent::Node(event));
        spawn_watch(Api::all(client()), all, inputs, to_input);

        let labels = Some(api_cache::SLICE_LABEL_SELECTOR);
        let slices = WatchSelector { labels, ..all };
        let to_input = |event| AgentInput::Watch(WatchEvent::Slice(event));
        spawn_watch_with_status(client(), slices, Some(&self.recorder), inputs, to_input, to_status);

        let to_input = |event| AgentInput::Watch(WatchEvent::Group(event));
        spawn_watch(Api::namespaced(client(), namespace), all, inputs, to_input);
        let to_input = |event| AgentInput::Watch(WatchEvent::Agent(event));
        spawn_watch(Api::namespaced(client(), namespace), all, inputs, to_input);
    }

    fn spawn_calico_watch(&self) {
        let selector = WatchSelector {
            fields: Some("metadata.name=calico-node"),
            labels: None,
        };
        let (to_input, to_status) = (AgentInput::Calico, AgentInput::CalicoStatus);
        spawn_watch_with_status(self.client.clone(), selector, None, &self.inputs, to_input, to_status);
    }

    fn spawn_announcement(&self, target: AnnounceTarget, schedule: AnnounceSchedule, verify_ownership: bool) {
        let announcer = self.announcer.clone();
        let vips_rx = self.announced_vips.subscribe();
        tokio::spawn(async move {
            let is_owner = || !verify_ownership || is_announced(&vips_rx, &target);
            announcer.announce_repeatedly(target, schedule, is_owner).await;
        });
    }

    async fn publish_meta(&self, meta: NodeMeta) {
        match self.members.set_meta(&meta).await {
            Ok(0) => {}
            Ok(left_out) => tracing::warn!(left_out, "too many subnets for the gossip: the last ones are left out"),
            Err(error) => tracing::warn!(%error, "metadata not sent to the members"),
        }
        self.sources.set_published(meta.subnets);
    }

    fn spawn_reannouncement(&self, targets: Vec<AnnounceTarget>) {
        let announcer = self.announcer.clone();
        let vips_rx = self.announced_vips.subscribe();
        tokio::spawn(async move {
            for target in targets {
                // The VIP may move away while this task waits for its turn to send.
                let is_owner = || is_announced(&vips_rx, &target);
                let is_wanted = announcer.wait_for_turn(target.frames().len(), is_owner).await;
                if is_wanted && let Err(error) = announcer.announce(&target).await {
                    tracing::debug!(vip = %target.ip, link = target.link, %error, "repeated announcement not sent");
                }
                // Yield regularly, because there can be thousands of targets and gossip runs on the same threads.
                tokio::task::consume_budget().await;
            }
        });
    }

    /// Starts a task that reports when another host claims one of this node's VIPs.
    fn spawn_claim_listener(&self) {
        let announced = self.announced_vips.subscribe();
        let inputs = self.inputs.clone();
        let report = move |address, mac| _ = inputs.send(AgentInput::AddressClaimed(address, mac));
        tokio::spawn(async move {
            let Err(error) = foreign_claims::watch_claims(announced, report).await;
            tracing::error!(%error, "cannot detect whether other hosts claim addresses of Services");
        });
    }

    fn spawn_holder_listener(&self) {
        let mut messages = self.members.holder_messages();
        let inputs = self.inputs.clone();
        tokio::spawn(async move {
            loop {
                match messages.recv().await {
                    Ok(message) => _ = inputs.send(AgentInput::HolderMessage(message)),
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                }
            }
        });
    }

    /// Runs `work` in a separate task, and passes its result to the agent as an input.
    fn spawn_input(&self, work: impl Future<Output = AgentInput> + Send + 'static) -> JoinHandle<()> {
        let inputs = self.inputs.clone();
        tokio::spawn(async move { _ = inputs.send(work.await) })
    }

    fn spawn_job(&mut self, job: Job) {
        let client = self.client.clone();
        let settings = self.settings.clone();
        let announcer = self.announcer.clone();
        let port_filter = self.port_filter.clone();
        let is_write = matches!(job, Job::WriteLbNode(..));
        // Wait for the previous write, so that it can't overwrite a stopping agent's final status.
        let previous_write = self.status_write.take_if(|_| is_write);

        let task = self.spawn_input(async move {
            if let Some(previous_write) = previous_write {
                let _ = previous_write.await;
            }
            AgentInput::JobDone(run_job(job, &client, &settings, &announcer, port_filter).await)
        });
        if is_write {
            self.status_write = Some(task);
        }
    }
}

/// Treats a probe that couldn't be sent as one that got no reply.
fn unanswered_if_failed<T: Default>(result: io::Result<T>) -> T {
    let result = result.inspect_err(|error| tracing::warn!(%error, "cannot probe the segment"));
    result.unwrap_or_default()
}

/// Whether this node is still announcing the VIP on the same link and with the same MAC address.
fn is_announced(announced: &watch::Receiver<AnnouncedVips>, target: &AnnounceTarget) -> bool {
    announced.borrow().get(&target.ip) == Some(target)
}

async fn run_job(
    job: Job,
    client: &Client,
    settings: &AgentSettings,
    announcer: &NeighborAnnouncer,
    port_filter: PortFilterWriter,
) -> JobResult {
    let host = settings.host;
    match job {
        Job::WriteLbNode(node_uid, status) => {
            let AgentSettings { namespace, node, .. } = settings;
            let key = &settings.state_key;
            JobResult::LbNode(write_status(client, namespace, node, node_uid.as_deref(), &status, key).await)
        }
        Job::ProbeSuspect(name, suspect) => JobResult::Suspect(name, suspect, probe_host(suspect.address).await),
        Job::ProbeExit(probe) => {
            let has_exited = probe.run().await;
            JobResult::Exit(probe, has_exited)
        }
        Job::WriteTable(change) => JobResult::TableWritten(change.table(), write_table(change, port_filter).await),
        Job::CheckTables(mut tables, probes) => {
            let forwarding = OptionFuture::from(probes.map(|probes| check_dsr(announcer, probes))).await;
            let read = spawn_blocking(move || {
                port_filter.update_drop_metric();
                // Ignore tables that can't be read, because a failed dump doesn't prove that a table is gone.
                tables.retain(|(table, expected)| read_fingerprint(*table).is_ok_and(|actual| actual != *expected));
                (tables, kube_proxy::has_kernel_rules(host), host_ports::has_host_ports())
            });
            let (mismatches, has_proxy_rules, has_host_ports) = read.await.unwrap_or_default();
            JobResult::TablesChecked {
                mismatches,
                forwarding,
                has_proxy_rules,
                has_host_ports,
            }
        }
        Job::CheckGateways(gateways, turn) => {
            JobResult::UnresolvedGateways(gateway_check::find_unresolved(&gateways, turn))
        }
        Job::ProbeApiServer => JobResult::ApiServer(isolation::probe_api_server(client).await),
        Job::ProbeProxy(port) => {
            let answer = kube_proxy::probe_health(port).await;
            let is_kube_proxy = answer == kube_proxy::ProxyProbeResult::Healthy && kube_proxy::is_running().await;
            JobResult::Proxy { answer, is_kube_proxy }
        }
        Job::CheckArp(subnets, turn) => {
            let check = spawn_blocking(move || arp_check::check_subnets(&subnets, turn));
            JobResult::LinkSysctls(check.await.unwrap_or_default())
        }
        Job::ReadProxyRules => {
            let read = spawn_blocking(move || kube_proxy::has_kernel_rules(host));
            JobResult::ProxyRules(read.await.unwrap_or_default())
        }
        Job::ReadRoutes(daemon, vips, families) => {
            JobResult::Routes(DaemonSnapshot::read(&daemon, vips, &families).await)
        }
    }
}

async fn check_dsr(announcer: &NeighborAnnouncer, probes: Vec<HopProbe>) -> DsrCheckResult {
    let (result, filter_probes) = tokio::join!(
        dsr::hop_probe::run_probes(announcer, &probes),
        dsr::tunnel::filter_probe::run(&probes)
    );
    let result = result.inspect_err(|error| tracing::debug!(%error, "cannot run the DSR probes"));

    let counters = dsr::nft::read_all_counters();
    for family in counters.keys() {
        dsr::lease::renew(announcer, *family);
    }

    // Finding the masquerade mark means reading all of kube-proxy's chains, which is slow in a large cluster.
    let families: Vec<_> = counters.keys().copied().collect();
    let read_mark = |family| Some((family, kube_proxy::masquerade_mark(family)?));
    let marks = spawn_blocking(move || families.into_iter().filter_map(read_mark).collect());
    DsrCheckResult {
        probes: result.unwrap_or_default(),
        marks: marks.await.unwrap_or_default(),
        fallback_answers: counters
            .keys()
            .copied()
            .flat_map(dsr::nft::read_fallback_answers)
            .collect(),
        counters,
        filter_probes,
    }
}

/// Writes an nftables table on a blocking thread, so that gossip isn't held up.
async fn write_table(change: TableChange, port_filter: PortFilterWriter) -> WriteOutcome {
    let outcome = spawn_blocking(move || change.apply(&port_filter)).await;
    outcome.unwrap_or_else(|error| WriteOutcome::Refused(error.into()))
}
