//! The main loop of `api-address`. It feeds messages, health and kernel state to the election, and applies the result.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use decisions::Uptime;
use futures::FutureExt;
use linux::kernel::{KernelClient, KernelError};
use linux::neighbor::{Mac, NeighborAnnouncer};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::conflict_monitor::ConflictMonitor;
use crate::connections::{list_and_close, wake_clients};
use crate::election::{Election, ElectionInput};
use crate::flags::ControlPlaneVipFlags;
use crate::health_check::HealthReport;
use crate::holder_monitor::HolderMonitor;
use crate::message::{ClientConnection, MessageBody, MessageCodec};
use crate::peer_link::PeerLink;
use crate::segment::{Segment, SegmentState};
use crate::status::StatusReporter;
use crate::takeover_probe::{TakeoverProbe, find_neighbors};
use crate::wake_schedule::{CLIENT_LIST_INTERVAL, WakeSchedule};
use crate::{RETRY_DELAY, health_check};

/// The time between steps while a takeover is in progress.
const BUSY_STEP_INTERVAL: Duration = Duration::from_millis(10);
/// How often the VIP's lifetime is refreshed. The process can pause without losing the VIP, as long as the pause is
/// shorter than the lifetime minus this interval.
const LIFETIME_REFRESH_INTERVAL: Duration = Duration::from_millis(1500);
/// How many times a former holder sends its final client list to its successor.
const FORMER_LIST_REPEATS: u8 = 2;
/// The minimum time between kernel snapshots. On a node with many Pods and Services, changes are frequent and snapshots
/// are slow.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(500);
/// After a stop signal, the longest time to wait for a successor to take the VIP.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that is kept when the node's interface or IP changes.
struct Process<'a> {
    flags: &'a ControlPlaneVipFlags,
    codec: MessageCodec,
    kernel: KernelClient,
    announcer: Arc<NeighborAnnouncer>,
    health: watch::Receiver<HealthReport>,
    reporter: StatusReporter,
    wake_schedule: WakeSchedule,
    /// The clients that were connected when this node released the VIP, and how many more times to send that list.
    former_clients: (Vec<ClientConnection>, u8),
    started: Instant,
    /// When the stop signal arrived, if it has.
    stopping_since: watch::Receiver<Option<Instant>>,
}

/// Runs until a stop signal arrives. If the subnet is missing or a port is unavailable, it keeps retrying instead of
/// exiting, because the kubelet can take minutes to restart a crashed static Pod.
pub(crate) async fn run(flags: &ControlPlaneVipFlags) -> anyhow::Result<()> {
    let mut process = Process::start(flags).await?;
    while process.stopping_since.borrow().is_none() {
        match Participant::new(&mut process).await {
            Ok(participant) => participant.run().await,
            Err(error) => {
                let health = process.health.borrow();
                process.reporter.report(None, Some(format!("{error:#}")), &health);
            }
        }
        let _ = timeout(RETRY_DELAY, process.stopping_since.wait_for(Option::is_some)).await;
    }
    Ok(())
}

impl<'a> Process<'a> {
    async fn start(flags: &'a ControlPlaneVipFlags) -> anyhow::Result<Self> {
        let addresses = &flags.addresses;
        tracing::info!(version = env!("CARGO_PKG_VERSION"), addresses = ?addresses.all, "api-address starts");
        let codec = MessageCodec::new(addresses.first, &flags.read_keys()?)?;

        let kernel = KernelClient::connect()?;
        let announcer = NeighborAnnouncer::open().context("run it as root, with the capability NET_RAW")?;
        // No link has this index, so the request only tests whether the process has permission.
        let removal = kernel.request_remove(u32::MAX >> 1, addresses.first, 0);
        removal.context("run it as root, with the capability NET_ADMIN")?;

        let health = health_check::spawn(flags);
        let reporter = StatusReporter::new();
        let registry = reporter.registry();
        let readiness = reporter.readiness.subscribe();
        let address = flags.metrics_address;
        let port = flags.metrics_port;
        tokio::spawn(async move {
            if port != 0
                && let Err(error) = daemon::serve_status(address, port, registry, readiness).await
            {
                tracing::error!("cannot serve metrics and health on port {port}, see --metrics-port: {error:#}");
            }
        });

        let (stopping_tx, stopping_since) = watch::channel(None);
        tokio::spawn(async move {
            match daemon::shutdown_signal().await {
                Ok(signal) => {
                    tracing::info!(signal, "stopping");
                    stopping_tx.send_replace(Some(Instant::now()));
                }
                Err(error) => tracing::error!(%error, "cannot install signal handlers"),
            }
            stopping_tx.closed().await;
        });
        tokio::task::yield_now().await;

        Ok(Self {
            flags,
            codec,
            kernel,
            announcer: Arc::new(announcer),
            health,
            reporter,
            wake_schedule: WakeSchedule::default(),
            former_clients: (Vec::new(), 0),
            started: Instant::now(),
            stopping_since,
        })
    }

    async fn find_segment(&self) -> anyhow::Result<(Segment, SegmentState)> {
        Segment::find(self.kernel.snapshot().await?, &self.flags.addresses.all)
    }
}

/// This node's participation in the election on one network segment.
struct Participant<'p, 'a> {
    process: &'p mut Process<'a>,
    segment: Segment,
    state: SegmentState,
    election: Election,
    peer_link: PeerLink,
    holder_monitor: HolderMonitor,
    conflict_monitor: ConflictMonitor,
    takeover_probe: Option<TakeoverProbe>,
    /// When to refresh the VIP's lifetime. `None` while this node doesn't have the VIP.
    refresh_at: Option<Uptime>,
    kernel_error: Option<String>,
    list_at: Uptime,
}

impl<'p, 'a> Participant<'p, 'a> {
    async fn new(process: &'p mut Process<'a>) -> anyhow::Result<Self> {
        let (segment, state) = process.find_segment().await?;
        let node = segment.own_address.addr();
        if node.is_ipv4() {
            // If the VIP ever becomes the subnet's primary address, removing it would otherwise remove the node IP too.
            process.kernel.promote_secondaries(segment.link)?;
        }

        let addresses = &process.flags.addresses;
        let peer_link = PeerLink::open(&segment, process.codec.clone(), process.reporter.refused.clone())?;
        let holder_monitor = HolderMonitor::start(&segment, process.flags, process.codec.keys.clone())?;
        let conflict_monitor = ConflictMonitor::open(&segment, &addresses.all, Arc::clone(&process.announcer))?;

        tracing::info!(interface = segment.interface, %node, "listening for the other nodes");
        Ok(Self {
            election: Election::new(Uptime::ZERO + process.started.elapsed(), node, state.is_held),
            refresh_at: state.is_held.then_some(Uptime::ZERO),
            process,
            segment,
            state,
            peer_link,
            holder_monitor,
            conflict_monitor,
            takeover_probe: None,
            kernel_error: None,
            list_at: Uptime::ZERO,
        })
    }

    /// Runs until a stop signal arrives or the segment changes.
    async fn run(mut self) {
        let started = self.process.started;
        let mut next_snapshot_at = Instant::now();
        loop {
            let stopping_since = *self.process.stopping_since.borrow_and_update();
            let next_step_at = self
                .step(Uptime::ZERO + started.elapsed(), stopping_since.is_some())
                .await;

            let awaits_successor = self.refresh_at.is_some() && self.election.standbys().next().is_some();
            if stopping_since.is_some_and(|since| !awaits_successor || since.elapsed() > HANDOVER_TIMEOUT) {
                if self.refresh_at.is_some() {
                    tracing::info!("no other node takes the address: it expires in seconds, unless this restarts");
                }
                return;
            }

            let kernel_changed = sleep_until(next_snapshot_at).then(|()| self.process.kernel.changed());
            tokio::select! {
                () = sleep_until(started + next_step_at.since_start()) => {}
                () = self.peer_link.readable() => {}
                () = self.holder_monitor.changed() => {}
                Ok(()) = self.process.health.changed() => {}
                Ok(()) = self.process.stopping_since.changed() => {}
                result = self.conflict_monitor.probe_result() => {
                    self.conflict_monitor.finish_probe(Uptime::ZERO + started.elapsed(), result, &mut self.election);
                }
                () = kernel_changed => {
                    next_snapshot_at = Instant::now() + SNAPSHOT_INTERVAL;
                    if !self.read_kernel(Uptime::ZERO + started.elapsed()).await {
                        return;
                    }
                }
            }
        }
    }

    /// Refreshes the kernel state, and returns whether the segment is unchanged. If it has changed, the VIP is
    /// released.
    async fn read_kernel(&mut self, now: Uptime) -> bool {
        match self.process.find_segment().await {
            Ok((segment, state)) if segment == self.segment => {
                if state.vips != self.state.vips {
                    // The VIPs have changed, for example because the IPv6 subnet appeared late, so announce them again.
                    self.process.wake_schedule.repeat_rounds();
                }
                self.state = state;
            }
            Err(error) if error.is::<KernelError>() => tracing::warn!("cannot list the interfaces: {error:#}"),
            _ => {
                self.election.restart(now);
                self.update_address(now);
                self.peer_link.send_beacon(now, self.election.status());
                return false;
            }
        }

        if self.state.is_primary {
            self.remove_addresses(|ip| ip.is_ipv4());
        }
        // Refresh the VIP now, in case another program has removed it.
        self.refresh_at = self.refresh_at.map(|_| now);
        true
    }

    /// Returns when the next step is due.
    async fn step(&mut self, now: Uptime, is_stopping: bool) -> Uptime {
        self.holder_monitor.pass_results(now, &mut self.election);
        self.receive_messages(now);

        let input = ElectionInput {
            health: self.process.health.borrow_and_update().health,
            is_link_down: !self.state.has_carrier,
            is_blocked: self.state.foreign.is_some(),
            is_stopping,
        };
        self.election.step(now, input);

        let peer_macs: BTreeSet<Mac> = self
            .election
            .peers()
            .filter_map(|(peer, _)| self.peer_link.peer_mac(peer))
            .collect();
        let node_macs = peer_macs.iter().copied().chain([self.segment.mac]).collect();
        let held = self.refresh_at.map_or(&[][..], |_| &self.state.vips);
        let should_defend = self
            .conflict_monitor
            .handle_claims(now, &mut self.election, held, &node_macs);

        // Add and announce the VIP before sending the beacon, because the former holder removes the VIP as soon as it
        // receives that beacon.
        self.update_address(now);
        self.check_takeover(now, &peer_macs);
        self.announce_and_wake(now, should_defend).await;
        let next_beacon_at = self.peer_link.send_beacon(now, self.election.status());
        self.send_clients(now);

        self.conflict_monitor
            .update_probe(now, &self.election, &self.state, node_macs);
        self.holder_monitor.update(now, &self.election, &self.peer_link);
        self.report(now);

        // Closing a packet socket takes milliseconds, so do it after the announcement.
        self.takeover_probe.take_if(|_| !self.election.needs_takeover_check());
        let is_checking = self.takeover_probe.iter().any(|probe| probe.check.is_busy(now));
        let is_busy = is_checking || self.election.is_waiting_to_take() || self.process.wake_schedule.is_busy();
        if is_busy {
            now + BUSY_STEP_INTERVAL
        } else {
            next_beacon_at
        }
    }

    fn receive_messages(&mut self, now: Uptime) {
        let peer_count = self.election.peers().count();
        for message in self.peer_link.receive(now) {
            match message.body {
                MessageBody::Beacon(beacon) => self.election.handle_beacon(now, message.sender, beacon.status),
                MessageBody::Clients(connections) => self.process.wake_schedule.record_list(now, &connections),
            }
        }

        // A peer has returned. The clients that run on it missed the earlier attempts to reset their connections, so
        // try again.
        if self.election.peers().count() > peer_count {
            self.process.wake_schedule.repeat_rounds();
        }
    }

    fn update_address(&mut self, now: Uptime) {
        if !self.election.status().role.has_address() {
            if self.refresh_at.take().is_some() {
                self.release_address(now);
            }
            self.kernel_error.take_if(|_| self.election.holder().is_some());
            return;
        }
        if self.refresh_at.is_some_and(|at| now < at) {
            return;
        }

        let kernel = &self.process.kernel;
        let result = self
            .state
            .vips
            .iter()
            .try_for_each(|vip| kernel.add_control_plane_vip(vip));
        let is_takeover = self.refresh_at.replace(now + LIFETIME_REFRESH_INTERVAL).is_none();
        self.kernel_error = result.err().map(|error| error.to_string());
        if self.kernel_error.is_some() {
            self.election.restart(now);
            self.update_address(now);
        } else if is_takeover {
            self.process.reporter.takeovers.inc();
            (self.list_at, self.process.former_clients) = (now + CLIENT_LIST_INTERVAL, (Vec::new(), 0));
        }
    }

    /// Removes the VIP from this node, and closes the connections to it.
    fn release_address(&mut self, now: Uptime) {
        // Close local connections first. A local IPv6 client also uses the VIP as its source address, so no other node
        // can reach it to reset its connection. Closing the server's end resets the connection instead.
        let flags = self.process.flags;
        let addresses = &flags.addresses.all;
        list_and_close(addresses, |ClientConnection(client, port)| {
            addresses.contains(&client.ip()) && (*port == flags.port || flags.check_ports.contains(port))
        });
        self.remove_addresses(|_| true);
        let clients = list_and_close(addresses, |_| true);

        tracing::info!(clients = clients.len(), "released the address");
        self.process.wake_schedule.record_release(&clients);
        (self.list_at, self.process.former_clients) = (now, (clients, FORMER_LIST_REPEATS));
    }

    fn remove_addresses(&self, should_remove: impl Fn(IpAddr) -> bool) {
        for vip in self.state.vips.iter().filter(|vip| should_remove(vip.ip)) {
            if let Err(error) = self.process.kernel.request_remove(vip.link, vip.ip, vip.prefix_len) {
                tracing::warn!(%error, "cannot remove the address: it expires in seconds");
            }
        }
    }

    fn check_takeover(&mut self, now: Uptime, peer_macs: &BTreeSet<Mac>) {
        if !self.election.needs_takeover_check() {
            return;
        }

        if self.takeover_probe.is_none() {
            let neighbors = if peer_macs.is_empty() {
                // Skip the last holder, which has failed and can't be expected to reply.
                let clients = self
                    .process
                    .wake_schedule
                    .client_hosts()
                    .into_iter()
                    .filter(|ip| Some(*ip) != self.election.last_holder());
                find_neighbors(&self.segment, clients)
            } else {
                BTreeSet::new()
            };
            let probe = TakeoverProbe::open(now, &self.segment, self.process.flags.addresses.first, neighbors);
            let probe = probe.inspect_err(|error| tracing::warn!(%error, "cannot check for another holder"));
            self.takeover_probe = probe.ok();
        }

        let probe = self.takeover_probe.as_mut();
        if probe.is_none_or(|probe| probe.poll(now, peer_macs, &self.process.announcer)) {
            self.election.confirm_takeover();
        }
    }

    async fn announce_and_wake(&mut self, now: Uptime, should_defend: bool) {
        let may_announce = self.refresh_at.is_some() && !self.election.needs_takeover_check();
        let should_defend = should_defend && may_announce;
        let has_rival = self.election.other_holder().is_some();
        let work = self.process.wake_schedule.poll(now, may_announce, has_rival);

        for vip in &self.state.vips {
            let target = self.segment.announce_target(vip.ip);
            if (work.should_announce || should_defend)
                && let Err(error) = self.process.announcer.announce(&target).await
            {
                tracing::warn!(address = %vip.ip, %error, "announcement not sent");
            }
            if !work.connections.is_empty() {
                match wake_clients(vip.ip, &work.connections) {
                    Ok(sent) => _ = self.process.reporter.wakeups.inc_by(sent),
                    Err(error) => tracing::debug!(address = %vip.ip, %error, "clients not woken"),
                }
            }
        }
    }

    fn send_clients(&mut self, now: Uptime) {
        let peers: Vec<IpAddr> = self.election.peers().map(|(peer, _)| peer).collect();
        if now < self.list_at || peers.is_empty() {
            return;
        }

        if self.refresh_at.is_some() {
            let clients = list_and_close(&self.process.flags.addresses.all, |_| false);
            self.peer_link.send_clients(&clients, &peers);
        } else if let (Some(holder), (clients, repeats @ 1..)) =
            (self.election.holder(), &mut self.process.former_clients)
        {
            *repeats -= 1;
            self.peer_link.send_clients(clients, &[holder]);
        } else {
            return;
        }
        self.list_at = now + CLIENT_LIST_INTERVAL;
    }

    fn report(&mut self, now: Uptime) {
        let conflict = self.conflict_monitor.describe_conflict(&self.election, &self.state);
        self.process.reporter.conflict.set(conflict.is_some().into());

        let interface = &self.segment.interface;
        let unplaced = self
            .process
            .flags
            .addresses
            .all
            .iter()
            .find(|ip| self.state.vips.iter().all(|vip| vip.ip != **ip));
        let problem = (!self.state.has_carrier).then(|| format!("{interface} is down or has no carrier"));
        let problem = problem.or(conflict).or_else(|| self.kernel_error.clone());
        let problem =
            problem.or(unplaced.map(|ip| format!("{ip} is not in any subnet of {interface}, so it is not held")));

        let health = self.process.health.borrow();
        self.process.reporter.report(Some(&self.election), problem, &health);
        self.process.reporter.warn_of_outage(now, &self.election, &health);
    }
}
