//! Runs the agents, and executes their effects on the simulated nodes.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use crds::event::Reason;
use dataplane::dsr::DsrCheckResult;
use dataplane::dsr::counters::{CounterValues, FlowCounter};
use dataplane::dsr::health::ProbeFault;
use dataplane::owned_table::{OwnedTable, TableFingerprint};
use dataplane::return_routing::arp_check::LinkSysctls;
use dataplane::table_change::TableChange;
use dataplane::table_writer::WriteOutcome;
use decisions::Uptime;
use futures::FutureExt;
use kube::runtime::watcher;
use lbnodeagent::agent::{Agent, AgentInput, AgentSettings, Effect, HostOperations, Job, JobResult, Now, PeerView};
use lbnodeagent::report::metrics::AgentMetrics;
use linux::conflict_probe::AnsweringHost;
use linux::kernel::{
    AddAddressOutcome, AddressChange, AddressChangeResult, DummyKind, DummyLink, KernelAddress, KernelError,
    KernelSnapshot,
};
use linux::reannounce::AnnouncedVips;
use liveness::detector::FailureDetector;
use liveness::gossip::{LiveMembers, NodeMeta};
use liveness::health::round::{HealthReadings, HealthRound};

use super::event::SimEvent;
use super::inbound::InboundTraffic;
use super::node::{AgentProcess, DUMMY_LINK, ShutdownStep, agent_time, mac, to_kernel_address};
use super::scenario::{FAULT_WINDOW, Scenario};
use super::topology::{ROUTED_VIP, link_of};
use super::watches::ApiFault;
use super::{MS, SECOND, Simulation};

impl Simulation {
    /// Starts a node's agent, and its kernel if that is down. The agent joins the gossip before its first step.
    pub(crate) fn start_agent(&mut self, node: usize) {
        let topology = self.topology();
        let sim_node = &mut self.nodes[node];
        sim_node.is_up = true;
        sim_node.generation += 1;
        sim_node.detector = FailureDetector::new(self.options.scenario.is_paced());
        sim_node.meta = NodeMeta::default();
        sim_node.poll_at = None;
        sim_node.published_revision = 0;
        sim_node.answers_probes = false;

        let metrics = AgentMetrics::default();
        let settings = AgentSettings {
            node: sim_node.name.clone(),
            host: sim_node.addresses[0].addr(),
            api_server: None,
            namespace: "purelb".into(),
            state_key: daemon::StateKey::default(),
            route_withdrawal_delay: Duration::ZERO,
            routing_daemon: None,
            bypass_dead_nodes: true,
            count_traffic: false,
            rank_by_health: self.ranks_by_health,
            // The default would slow down the scenarios without kube-proxy.
            takeover_delay: (self.options.scenario != Scenario::LateProxy).then_some(topology.takeover_delay),
            arp_burst_rate: topology.arp_burst_rate,
            is_dsr_enabled: true,
            is_tunnel_enabled: false,
            reset_after_seconds: Some(0),
            proxy_port: None,
            return_routing: dataplane::return_routing::RoutingSettings::DEFAULT,
        };

        sim_node.process = Some(AgentProcess {
            agent: Some(Agent::new(settings, metrics.clone(), sim_node.generation)),
            started: self.now,
            deadline: None,
            is_leaving: false,
            busy_loops: 0,
            last_step_at: Uptime::ZERO,
            shutdown_steps: VecDeque::new(),
            is_ready: false,
            announced: AnnouncedVips::new(),
            reported: BTreeSet::new(),
            inbound: InboundTraffic::default(),
            watches: VecDeque::new(),
            are_watches_interrupted: false,
            chooses_pods: false,
            metrics,
        });
        if self.options.scenario == Scenario::LateAllocator && self.now > Uptime::ZERO {
            self.awaiting_adoption = Some(node);
        }

        let others = (0..self.nodes.len()).filter(|other| self.can_gossip(node, *other));
        let live_members = others.map(|other| (other, self.nodes[other].meta.clone())).collect();
        self.nodes[node].live_members = live_members;
        self.spread_membership_within(node, 300 * MS);

        let mut objects = self.initial_watch_events(node);
        objects.retain(|_| self.options.scenario != Scenario::RebootWithoutApi || self.now == Uptime::ZERO);
        let rules = JobResult::ProxyRules(Some(self.nodes[node].has_proxy_rules));
        let yielded = self.inherit_yield_table(node);
        let lists_all = !self.nodes[node].api_faults.contains(&ApiFault::UnlistedOtherServices);
        let process = self.nodes[node].process.as_mut().unwrap();
        if lists_all {
            process.handle_input(self.now, AgentInput::OtherService(watcher::Event::InitDone));
        }
        process.handle_input(self.now, AgentInput::JobDone(rules));
        process.handle_input(self.now, AgentInput::YieldedVips(yielded));
        process
            .watches
            .extend(objects.into_iter().map(|event| (self.now, event)));

        self.schedule(20 * MS, SimEvent::FlushWatches(node));
        self.schedule(20 * MS, SimEvent::CheckInbound(node, self.nodes[node].generation));

        self.schedule(20 * MS, SimEvent::Step(node, true));
    }

    pub(crate) fn deliver_input(&mut self, node: usize, input: AgentInput) {
        let now = self.now;
        if let Some(process) = &mut self.nodes[node].process {
            process.handle_input(now, input);
            self.schedule(Duration::ZERO, SimEvent::Step(node, false));
        }
    }

    /// Ends a conflict probe. Nodes that have replied at its start or reply now are identified by a second question.
    /// That question is lost in every other probe, as if the cable was cut right after the first reply.
    pub(crate) fn deliver_probe_result(&mut self, node: usize, number: u64) {
        let (generation, mut result) = self.probe_results.remove(&number).unwrap();
        if generation != self.nodes[node].generation {
            return;
        }

        if let AgentInput::ConflictProbeDone(addresses, Ok(hosts)) = &mut result {
            let late = addresses
                .iter()
                .filter_map(|(_, ip)| Some((*ip, self.find_holder(node, *ip)?)));
            hosts.extend(late.map(|(ip, holder)| (ip, self.to_answering_host(holder))));

            for (ip, host) in hosts {
                let holder = (0..self.nodes.len()).find(|other| mac(*other) == host.mac).unwrap();
                let answers =
                    number.is_multiple_of(2) && self.are_connected(node, holder, link_of(*ip), Family::of(*ip));
                host.node_address = host.node_address.filter(|_| answers);
                if self.rules.unmet_peers.contains(&(node, holder)) {
                    self.rules.answers_of_unmet_peers.insert((node, *ip, holder));
                }
            }
        }
        self.deliver_input(node, result);
    }

    fn to_answering_host(&self, node: usize) -> AnsweringHost {
        AnsweringHost {
            mac: mac(node),
            node_address: Some(self.nodes[node].addresses[0].addr()),
        }
    }

    /// Passes changed metadata to an agent, as the runtime does.
    pub(crate) fn deliver_members(&mut self, node: usize) {
        let members = self.live_members(node);
        let agent = self.nodes[node]
            .process
            .as_mut()
            .and_then(|process| process.agent.as_mut());
        if agent.is_some_and(|agent| agent.record_members(&members)) {
            self.schedule(Duration::ZERO, SimEvent::Step(node, true));
        }
    }

    pub(crate) fn run_step(&mut self, node: usize, is_full_sync: bool, event: SimEvent) {
        let now = self.now;
        let sim_node = &self.nodes[node];
        if sim_node.process.as_ref().is_none_or(|process| process.is_leaving) {
            return;
        }

        let wait = sim_node.paused_until.saturating_duration_since(now);
        if !wait.is_zero() {
            let retry = SimEvent::Step(node, is_full_sync || matches!(event, SimEvent::Step(_, true)));
            return self.schedule(wait, retry);
        }

        self.with_host(node, async |agent, host| agent.step(host, is_full_sync).await);
        self.schedule_next_step(node);
        self.poll_detector(node);
    }

    fn live_members(&self, node: usize) -> LiveMembers {
        let sim_node = &self.nodes[node];
        let members = sim_node
            .live_members
            .iter()
            .map(|(index, meta)| self.nodes[*index].to_member(meta.clone()));
        members.map(|member| (member.name.clone(), member)).collect()
    }

    fn peer_view(&self, node: usize, started: Uptime) -> PeerView {
        let sim_node = &self.nodes[node];
        PeerView {
            live_members: self.live_members(node),
            peer_states: sim_node.detector.peer_states(),
            peer_penalties: sim_node.detector.peer_penalties(),
            last_seen: sim_node
                .detector
                .last_seen()
                .map(|(target, at)| (target, Uptime::ZERO + at.saturating_duration_since(started)))
                .collect(),
            ..PeerView::default()
        }
    }

    /// Runs a node's agent. Its host replies at once, and its jobs end afterwards.
    pub(crate) fn with_host(&mut self, node: usize, run: impl AsyncFnOnce(&mut Agent, &mut SimHost<'_>)) {
        let process = self.nodes[node].process.as_mut().unwrap();
        let (mut agent, started) = (process.agent.take().unwrap(), process.started);
        let mut host = SimHost {
            sim: self,
            node,
            started,
            phase: 0,
            has_snapshot: false,
            results: Vec::new(),
        };
        run(&mut agent, &mut host).now_or_never().unwrap();

        let results = host.results;
        self.nodes[node].process.as_mut().unwrap().agent = Some(agent);
        for result in results {
            self.deliver_input(node, AgentInput::JobDone(result));
        }
    }

    /// Executes the steps of a stopping agent, up to its next pause.
    pub(crate) fn continue_shutdown(&mut self, node: usize) {
        while let Some(process) = self.nodes[node].process.as_mut().filter(|process| process.is_leaving) {
            match process.shutdown_steps.pop_front() {
                Some(ShutdownStep::Execute(Effect::Sleep(pause))) => {
                    return self.schedule(pause, SimEvent::ContinueShutdown(node));
                }
                Some(ShutdownStep::Execute(effect)) => _ = self.execute_effect(node, effect),
                Some(ShutdownStep::Apply(change)) => _ = self.apply_change(node, change),
                None => {
                    let reported = std::mem::take(&mut process.reported);
                    assert!(
                        reported.iter().all(|vip| self.nodes[node].holds(*vip)),
                        "seed {}: the last status lists only VIPs that stay",
                        self.seed
                    );
                    self.count_stale_entries(node);
                    self.nodes[node].process = None;
                    self.spread_leave(node);
                }
            }
        }
    }

    fn schedule_next_step(&mut self, node: usize) {
        let (now, process) = (self.now, self.nodes[node].process.as_mut().unwrap());
        let deadline = process
            .agent
            .as_ref()
            .unwrap()
            .next_deadline()
            .map(|at| process.started + at.since_start());
        // A step may leave work for the next one.
        let before = if process.last_step_at == now {
            process.busy_loops
        } else {
            0
        };
        process.busy_loops = deadline.filter(|deadline| *deadline <= now).map_or(0, |_| before + 1);
        process.last_step_at = now;
        assert!(process.busy_loops < 3, "seed {}: what was due is done", self.seed);

        let deadline = deadline.map(|deadline| deadline.max(now));
        if process.deadline != deadline {
            process.deadline = deadline;
            if let Some(deadline) = deadline {
                self.schedule(deadline.saturating_duration_since(now), SimEvent::DeadlineReached(node));
            }
        }
    }

    fn execute_effect(&mut self, node: usize, effect: Effect) -> Option<JobResult> {
        self.assert_no_conflict(node, &effect);
        if let Effect::EmitEvent(_, notice) = &effect {
            self.trace(|| format!("node{node} emits {:?}", notice.reason));
        }

        match effect {
            Effect::SendHolderMessage(address, message) => self.send_holder_message(node, address, message),
            Effect::AnswerProbes => self.nodes[node].answers_probes = true,
            Effect::RemoveDummy(_) => self.nodes[node].has_dummy = false,
            Effect::UpdateAnnouncedVips(delta) => {
                let announced = &mut self.nodes[node].process.as_mut().unwrap().announced;
                delta.apply(announced);
            }
            Effect::Announce {
                target,
                schedule,
                verify_ownership,
            } => {
                let mut wait = self.take_announcement_turn(node, target.frames().len());
                for delay in schedule.delays() {
                    wait += delay;
                    let (by, vip) = (node, target.ip);
                    self.schedule(
                        wait,
                        SimEvent::SendAnnouncement {
                            by,
                            vip,
                            verify_ownership,
                        },
                    );
                }
            }
            Effect::Reannounce(targets) => {
                for target in targets {
                    self.send_announcement(node, target.ip, true);
                }
            }

            Effect::SetReady(ready) => self.nodes[node].process.as_mut().unwrap().is_ready = ready.is_ok(),
            Effect::EmitEvent(_, notice) if notice.reason == Reason::AnnouncingNonLocal => {
                self.routed_announcers.insert(node);
            }
            Effect::EmitEvent(about, notice) if notice.reason == Reason::AnnouncingLocal => {
                self.announce_events
                    .push((about.uid.unwrap_or_default(), node, notice.message));
            }

            Effect::UpdateMeta(meta) => {
                self.trace(|| format!("node{node} says {meta:?}"));
                self.has_forwarding_failed |= meta.has_forwarding_failed;
                self.nodes[node].meta = meta.clone();
                self.schedule(Duration::ZERO, SimEvent::MetaUpdate { at: node, about: node });
                for at in (0..self.nodes.len()).filter(|at| *at != node) {
                    let wait = self.rng.between(MS, 200 * MS);
                    self.schedule(wait, SimEvent::MetaUpdate { at, about: node });
                }
            }
            Effect::SetProbeTargets(assignment) => self.nodes[node].detector.set_targets(self.now, &assignment),
            Effect::ResetPeerState(target) => self.nodes[node].detector.reset_target(self.now, &target),
            Effect::SetOwnPenalties(penalties) => self.nodes[node].detector.set_own_penalties(penalties),
            Effect::ProbeConflicts(addresses, probe) => {
                let holders = self
                    .probe_conflicts(node, &probe)
                    .into_iter()
                    .map(|(ip, holder)| (ip, self.to_answering_host(holder)))
                    .collect();
                self.end_probe(node, AgentInput::ConflictProbeDone(addresses, Ok(holders)));
            }
            Effect::ProbeIsolatedVips(probe) => {
                // An isolated node doesn't settle while its VIPs are contested.
                if probe.targets.len() > 1 {
                    self.rules.disturbed_at = self.now;
                }
                let holders = self
                    .probe_conflicts(node, &probe)
                    .into_iter()
                    .map(|(ip, holder)| (ip, mac(holder)));
                self.end_probe(node, AgentInput::IsolationProbeDone(holders.collect()));
            }
            Effect::StartJob(job) => return Some(self.run_job(node, job)),
            _ => {}
        }
        None
    }

    /// The wait for the first round of an announcement. Later rounds queue behind all first ones, and are left unpaced.
    fn take_announcement_turn(&mut self, node: usize, frames: usize) -> Duration {
        let spacing = SECOND.checked_div(self.topology().arp_burst_rate).unwrap_or_default();
        let turn = self.nodes[node].next_announcement_at.max(self.now);
        self.nodes[node].next_announcement_at = turn + spacing * u32::try_from(frames).unwrap();
        turn.saturating_duration_since(self.now)
    }

    fn count_stale_entries(&mut self, node: usize) {
        let stale = self
            .neighbor_cache
            .iter()
            .filter(|(vip, at)| **at == node && !self.nodes[node].holds(**vip));
        self.stale_entries_at_exit += stale.count();
    }

    fn run_job(&mut self, node: usize, job: Job) -> JobResult {
        match job {
            Job::WriteLbNode(_, status) => {
                let local = status
                    .announcing
                    .iter()
                    .filter(|entry| entry.interface.starts_with("eth"));
                let reported = local
                    .flat_map(|entry| &entry.addresses)
                    .map(|entry| entry.ip.parse().unwrap())
                    .collect();
                self.trace(|| format!("node{node} reports {reported:?}"));
                self.nodes[node].process.as_mut().unwrap().reported = reported;
                self.problems
                    .extend(status.problems.iter().map(|problem| (node, problem.message.clone())));
                if !status.conflicts.is_empty() || self.rules.reported_conflicts.contains_key(&node) {
                    self.rules.reported_conflicts.insert(node, status.conflicts.len());
                }
                self.dead_nodes.extend(status.dead_nodes.iter().cloned());
                self.lbnode_writes.push((node, status));
                let wait = self.rng.between(10 * MS, 150 * MS);
                self.schedule(wait, SimEvent::ReportArrives(node));
                JobResult::LbNode(Ok(()))
            }
            Job::ProbeSuspect(name, suspect) => {
                let other = self.nodes.iter().position(|other| other.name == name).unwrap();
                JobResult::Suspect(name, suspect, self.are_connected(node, other, 0, Family::V4))
            }
            Job::WriteTable(change) => JobResult::TableWritten(change.table(), WriteOutcome::Written(None)),
            Job::ProbeExit(probe) => {
                let has_exited = self.run_exit_probe(node, &probe);
                JobResult::Exit(probe, has_exited)
            }
            Job::CheckTables(mut tables, probes) => {
                let yield_table = self.nodes[node].yield_table.as_ref();
                let has_yielded = yield_table.is_some_and(|table| !table.yielded.is_empty());
                tables.retain(|(table, _)| *table == OwnedTable::Yield && has_yielded);

                // A network policy drops connections all the time.
                let counters = CounterValues::from_iter([(FlowCounter::BeforeFirewall, self.event_count)]);
                let is_cut_off = self.nodes[node].is_disconnected;
                let result = if is_cut_off { Err(ProbeFault::Dropped) } else { Ok(()) };
                let check = probes.map(|probes| DsrCheckResult {
                    counters: [Family::V4, Family::V6].map(|family| (family, counters.clone())).into(),
                    probes: probes.into_iter().map(|probe| (probe, result)).collect(),
                    ..DsrCheckResult::default()
                });
                JobResult::TablesChecked {
                    mismatches: tables,
                    forwarding: check,
                    has_proxy_rules: Some(self.nodes[node].has_proxy_rules),
                    has_host_ports: Some(false),
                }
            }
            Job::CheckArp(..) => JobResult::LinkSysctls(LinkSysctls::default()),
            Job::ProbeApiServer => JobResult::ApiServer(self.reaches_api(node)),
            Job::CheckGateways(mut gateways, _) => {
                gateways.retain(|(_, ip)| {
                    !self.are_connected(node, node, 0, Family::of(*ip)) || !self.reaches_router(node, *ip)
                });
                JobResult::UnresolvedGateways(gateways)
            }
            Job::ReadProxyRules => JobResult::ProxyRules(Some(self.nodes[node].has_proxy_rules)),
            Job::ProbeProxy(_) | Job::ReadRoutes(..) => panic!("{job:?} is not configured"),
        }
    }

    fn apply_change(&mut self, node: usize, change: AddressChange) -> AddressChangeResult {
        self.trace(|| format!("node{node}: {change:?}"));
        let sim_node = &mut self.nodes[node];
        let result = match change {
            AddressChange::Add(vip) => {
                let is_new = sim_node.vips.insert(change.key(), to_kernel_address(&vip)).is_none();
                Some(if is_new {
                    AddAddressOutcome::New
                } else {
                    AddAddressOutcome::Present
                })
            }
            AddressChange::Refresh(vip) | AddressChange::Replace { new: vip, .. } => {
                sim_node.vips.insert(change.key(), to_kernel_address(&vip));
                None
            }
            AddressChange::Remove { .. } => {
                sim_node.vips.remove(&change.key());
                None
            }
        };

        match sim_node.vips.get(&change.key()).and_then(|address| address.expires_in) {
            Some(seconds) => sim_node.expiries.insert(change.key(), self.now + seconds * SECOND),
            None => sim_node.expiries.remove(&change.key()),
        };

        if result == Some(AddAddressOutcome::New) || matches!(change, AddressChange::Remove { .. }) {
            self.rules.disturbed_at = self.now;
        }
        if result == Some(AddAddressOutcome::New) && change.key().0 != DUMMY_LINK {
            self.check_takeover(node, change.key().1);
        }
        AddressChangeResult {
            change,
            result: Ok(result),
        }
    }
}

/// A simulated node as the host of its agent, for one step.
pub(crate) struct SimHost<'a> {
    sim: &'a mut Simulation,
    node: usize,
    started: Uptime,
    phase: u32,
    has_snapshot: bool,
    results: Vec<JobResult>,
}

impl SimHost<'_> {
    /// Checks the order of effects: rules for open connections, addresses, neighbours and events, members, and last the
    /// jobs.
    fn enter_phase(&mut self, phase: u32) {
        self.sim.misordered_effects += u32::from(phase < self.phase);
        self.phase = phase;
    }

    fn shutdown_steps(&mut self) -> Option<&mut VecDeque<ShutdownStep>> {
        let process = self.sim.nodes[self.node].process.as_mut()?;
        process.is_leaving.then_some(&mut process.shutdown_steps)
    }
}

fn refusal(operation: &str) -> KernelError {
    KernelError::Refused {
        operation: operation.into(),
        reason: std::io::ErrorKind::PermissionDenied.into(),
    }
}

impl HostOperations for SimHost<'_> {
    fn now(&self) -> Now {
        agent_time(self.sim.now, self.started)
    }

    fn peer_view(&mut self) -> PeerView {
        self.sim.full_syncs += u32::from(self.sim.now >= FAULT_WINDOW.1);
        self.sim.peer_view(self.node, self.started)
    }

    async fn snapshot(&mut self) -> Result<KernelSnapshot, KernelError> {
        // Only a failover precedes the first snapshot, and it does not notify the members.
        self.enter_phase(if self.has_snapshot { 0 } else { 3 });
        (self.phase, self.has_snapshot) = (0, true);
        if self.sim.nodes[self.node].refuses_snapshots {
            return Err(refusal("list routes"));
        }
        Ok(self.sim.nodes[self.node].snapshot(self.node, self.sim.now))
    }

    fn cached_addresses(&mut self, vips: &BTreeSet<IpAddr>) -> Vec<KernelAddress> {
        self.enter_phase(0);
        self.sim.nodes[self.node]
            .vips
            .values()
            .filter(|address| vips.contains(&address.ip))
            .copied()
            .collect()
    }

    fn ensure_dummy(&mut self, _: &str) -> Result<DummyLink, KernelError> {
        self.enter_phase(0);
        if self.sim.nodes[self.node].refuses_dummy {
            return Err(refusal("create dummy link kube-lb0"));
        }
        let is_new = !std::mem::replace(&mut self.sim.nodes[self.node].has_dummy, true);
        Ok(DummyLink {
            index: DUMMY_LINK,
            kind: DummyKind::Dummy,
            is_new,
        })
    }

    fn ensure_veth_pair(&mut self, name: &str) -> Result<DummyLink, KernelError> {
        let node = &mut self.sim.nodes[self.node];
        node.vips.retain(|(link, _), _| *link != DUMMY_LINK);
        (node.has_dummy, node.dummy_kind) = (false, "veth");
        self.ensure_dummy(name)
    }

    fn ensure_hidden_link(&mut self, _: &str) -> Result<u32, KernelError> {
        Err(refusal("create dummy link dummy-vip0"))
    }

    fn breaks_arp(&mut self, _: &str, _: bool) -> bool {
        false
    }

    async fn write_table(&mut self, change: TableChange) -> WriteOutcome {
        let update = match change {
            TableChange::Dsr(update) => update,
            TableChange::Yield(change) => return self.sim.write_yield_table(self.node, change),
            _ => return WriteOutcome::Written(None),
        };
        if update.added.values().any(|vip| vip.previous_owner.is_some()) {
            self.enter_phase(1);
        }
        if self.sim.nodes[self.node].cannot_forward {
            return WriteOutcome::Refused(std::io::ErrorKind::Unsupported.into());
        }
        if let Some(vip) = update.added.get(&ROUTED_VIP) {
            let process = self.sim.nodes[self.node].process.as_mut().unwrap();
            process.chooses_pods = vip.ports.iter().any(|port| !port.local_pods.is_empty());
        }
        let families = update.families.iter().map(|family| (*family, 1, 0, 1));
        WriteOutcome::Written(Some(TableFingerprint(families.collect())))
    }

    async fn change_addresses(&mut self, changes: Vec<AddressChange>) -> Vec<AddressChangeResult> {
        if let Some(steps) = self.shutdown_steps() {
            steps.extend(changes.into_iter().map(ShutdownStep::Apply));
            return Vec::new();
        }

        // A batch of renewals follows the step's announcements, so that it can't delay them.
        if changes.is_empty() || !changes.iter().all(|change| matches!(change, AddressChange::Refresh(_))) {
            self.enter_phase(2);
        }
        let sim = &mut *self.sim;
        if !changes.is_empty() {
            sim.address_changes.push((sim.now, changes.len()));
            if sim.now >= FAULT_WINDOW.0 {
                sim.snapshot_came_first.get_or_insert(self.has_snapshot);
            }
        }
        changes
            .into_iter()
            .map(|change| sim.apply_change(self.node, change))
            .collect()
    }

    fn read_health(&mut self, round: &HealthRound) -> HealthReadings {
        self.sim.read_health(self.node, round)
    }

    fn send_health_requests(&mut self, round: &HealthRound) {
        if self.sim.now >= FAULT_WINDOW.1 {
            self.sim.health_requests += u32::try_from(round.requests.len()).unwrap();
        }
        assert!(self.sim.ranks_by_health || (round.requests.is_empty() && round.echoes.is_empty()));
        let readings = self.sim.send_requests(self.node, round);
        let unread = &mut self.sim.nodes[self.node].health_answers;
        unread.answers.extend(readings.answers);
        unread.echoes = readings.echoes;
    }

    async fn ask_hosts(&mut self, round: &HealthRound, _: Duration) -> bool {
        let readings = self.sim.send_requests(self.node, round);
        !readings.answers.is_empty() || !readings.echoes.is_empty()
    }

    async fn expects_restart(&mut self) -> bool {
        true
    }

    async fn is_rolling_out(&mut self) -> Option<bool> {
        Some(true)
    }

    async fn execute(&mut self, effect: Effect) {
        if let Some(steps) = self.shutdown_steps() {
            return steps.push_back(ShutdownStep::Execute(effect));
        }

        match &effect {
            // The defense against a conflict concerns an address that the node already has.
            Effect::Announce { schedule, .. } if schedule.interval.is_zero() => {}
            Effect::UpdateAnnouncedVips(_) | Effect::Announce { .. } | Effect::EmitEvent(..) => self.enter_phase(3),
            // A starting agent announces itself before it takes any VIP.
            Effect::UpdateMeta(meta) if !meta.is_starting && self.has_snapshot => self.enter_phase(4),
            Effect::StartJob(_) => self.enter_phase(5),
            _ => {}
        }
        self.results.extend(self.sim.execute_effect(self.node, effect));
    }
}
