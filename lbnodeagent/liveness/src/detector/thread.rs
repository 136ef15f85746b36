//! Runs the failure detector with a real clock and sockets. It has its own thread, so that other work in the process
//! can't delay its probes and replies.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, TryRecvError};
use std::sync::{Arc, Once};
use std::time::{Duration, UNIX_EPOCH};

use crds::Family;
use decisions::Uptime;
use decisions::placement::peer_state::{LinkProbe, NeighborProbeParams, PeerState, PeerStates, ProbeTarget};
use ipnet::IpNet;
use linux::neighbor::NeighborAnnouncer;
use linux::neighbor::claim_listener::ClaimListener;
use linux::neighbor::frame::{Mac, arp_request, unicast_solicitation};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use socket2::Type;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use super::counters::DetectorCounters;
use super::heartbeat::IncomingProbe;
use super::packet::{DETECTOR_PORT, DetectorPacket, PACKET_LEN, PacketKeys, PacketKind, node_id};
use super::replay_window::ReplayWindow;
use super::state_machine::FailureDetector;
use super::target_monitor::{OutgoingMessage, ProbeAssignment, SUSPECT_PROBE_INTERVAL};
use crate::allowlist::PeerAllowlist;
use crate::gossip::GossipKeys;
use crate::listen_sockets;
use crate::source_selector::SourceSelector;

/// The packet sockets for kernel probes are closed this long after the last probe.
const PACKET_SOCKET_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// If another node monitors this one, its probes arrive several times within this window, even if it considers this
/// node dead.
const RECENT_PROBE_WINDOW: Duration = Duration::from_secs(3);

/// The maximum number of packets to read from each socket per poll, so that a flood can't stall the detector.
const MAX_READS_PER_POLL: usize = 1024;
/// The socket priority for control traffic (`linux/pkt_sched.h`). Queueing disciplines with priority bands send these
/// packets first.
const TC_PRIO_CONTROL: u32 = 7;

#[derive(Clone, Debug)]
pub struct DetectorConfig {
    pub node: String,
    pub keys: GossipKeys,
    pub counters: DetectorCounters,
    /// The source addresses from which probes and alerts are accepted.
    pub allowlist: PeerAllowlist,
    pub sources: SourceSelector,
    /// The addresses to listen on. IPv6 addresses are skipped if the kernel doesn't support IPv6.
    pub bind: Vec<SocketAddr>,
    /// If set, probes aren't answered until [`DetectorHandle::unmute`] is called.
    pub is_muted: bool,
    /// Whether probes to peers' kernels are spread out to avoid bursts: see [`FailureDetector::new`].
    pub is_paced: bool,
}

impl DetectorConfig {
    /// Creates a configuration that listens on [`DETECTOR_PORT`] on all of the node's addresses.
    pub fn new(node: impl Into<String>, keys: GossipKeys) -> Self {
        Self {
            node: node.into(),
            keys,
            counters: DetectorCounters::default(),
            allowlist: PeerAllowlist::default(),
            sources: SourceSelector::default(),
            bind: listen_sockets::wildcard_addresses(DETECTOR_PORT),
            is_muted: false,
            is_paced: false,
        }
    }
}

/// The failure detector could not start.
#[derive(Debug, thiserror::Error)]
pub enum DetectorError {
    /// The port couldn't be bound, usually because it is in use.
    #[error("cannot listen on UDP {bind} for the failure detector")]
    Bind { bind: SocketAddr, source: io::Error },
    /// The thread couldn't be started, or its random session ID couldn't be generated.
    #[error("cannot start the failure detector")]
    Start(#[source] io::Error),
}

/// Controls the detector's thread. Dropping the handle stops the thread.
#[derive(Debug)]
pub struct DetectorHandle {
    commands: mpsc::Sender<DetectorCommand>,
    /// Wakes the thread when a command is sent. This field must be declared after `commands`, so that it is dropped
    /// last. Closing it wakes the thread, which then finds the channel closed and exits.
    waker: UnixStream,
    peer_states: watch::Receiver<PeerStates>,
    findings: Arc<DetectorFindings>,
}

/// The takeover notices, penalties and timestamps that the detector's thread shares with the agent.
#[derive(Debug, Default)]
struct DetectorFindings {
    taken_over: Notify,
    last_seen: watch::Sender<BTreeMap<ProbeTarget, Instant>>,
    penalties: watch::Sender<BTreeMap<ProbeTarget, u8>>,
    /// When another node last probed this one, for each IP family.
    last_probed: watch::Sender<BTreeMap<Family, Instant>>,
}

/// A closure that runs on the detector's thread, and receives the current time on the detector's clock.
type DetectorCommand = Box<dyn FnOnce(&mut DetectorThread, Uptime) + Send>;

/// For each node name and address, when monitoring started and the current failure timeout.
pub type TargetTimings = BTreeMap<(String, IpAddr), (Instant, Duration)>;

impl DetectorHandle {
    /// Opens the sockets in the calling thread's network namespace, and starts the detector's thread.
    pub fn start(config: &DetectorConfig) -> Result<Self, DetectorError> {
        let mut udp_sockets = Vec::new();
        for bind in &config.bind {
            match listen_sockets::bind(*bind, Type::DGRAM) {
                Ok(socket) => {
                    // Ignore errors. Without the priority, heartbeats may just be queued for longer.
                    let _ = socket.set_priority(TC_PRIO_CONTROL);
                    udp_sockets.push((Family::of(bind.ip()), socket.into()));
                }
                Err(error) if listen_sockets::is_ipv6_unavailable(*bind, &error) => {}
                Err(source) => return Err(DetectorError::Bind { bind: *bind, source }),
            }
        }
        Self::start_with_sockets(config, udp_sockets)
    }

    /// Starts the detector on the caller's non-blocking sockets, ignoring [`DetectorConfig::bind`]. All peers must use
    /// the same port.
    pub fn start_with_sockets(
        config: &DetectorConfig,
        udp_sockets: Vec<(Family, UdpSocket)>,
    ) -> Result<Self, DetectorError> {
        let local = udp_sockets.first().and_then(|(_, socket)| socket.local_addr().ok());
        let session = getrandom::u64().map_err(|error| DetectorError::Start(io::Error::other(error.to_string())))?;
        let (command_tx, command_rx) = mpsc::channel();
        let (waker, wake_rx) = UnixStream::pair().map_err(DetectorError::Start)?;
        for end in [&waker, &wake_rx] {
            end.set_nonblocking(true).map_err(DetectorError::Start)?;
        }

        let (states_tx, peer_states) = watch::channel(PeerStates::new());
        let findings = Arc::new(DetectorFindings::default());

        let worker = DetectorThread {
            node: node_id(&config.node),
            keys: PacketKeys::new(&config.keys),
            session,
            started: last_full_second(),
            config: config.clone(),
            findings: Arc::clone(&findings),
            peer_states: states_tx,
            sockets: udp_sockets,
            port: local.map_or(DETECTOR_PORT, |local| local.port()),
            detector: FailureDetector::new(config.is_paced),
            replay_window: ReplayWindow::default(),
            kernel_prober: ArpNdProber {
                // Opening it at the first missed heartbeat would delay the failover.
                announcer: NeighborAnnouncer::open().ok(),
                ..ArpNdProber::default()
            },
            alert_recipients: Vec::new(),
        };
        std::thread::Builder::new()
            .name("standby".into())
            .spawn(move || worker.run(&command_rx, &wake_rx))
            .map_err(DetectorError::Start)?;

        Ok(Self {
            commands: command_tx,
            waker,
            peer_states,
            findings,
        })
    }

    fn send_command(&self, command: impl FnOnce(&mut DetectorThread, Uptime) + Send + 'static) {
        let _ = self.commands.send(Box::new(command));
        // If the socket is full, the thread already has a wakeup pending.
        let _ = (&self.waker).write(&[0]);
    }

    pub fn set_targets(&self, assignment: ProbeAssignment) {
        self.send_command(move |thread, now| thread.detector.set_targets(now, &assignment));
    }

    /// Sets the addresses to alert when a target stops replying. These should be the addresses of all other members.
    pub fn set_alert_recipients(&self, members: Vec<IpAddr>) {
        self.send_command(|thread, _| thread.alert_recipients = members);
    }

    pub fn set_own_penalties(&self, penalties: BTreeMap<IpNet, u8>) {
        self.send_command(|thread, _| thread.detector.set_own_penalties(penalties));
    }

    /// Returns the penalties that the targets report. A change also notifies the receivers from [`Self::peer_states`].
    pub fn peer_penalties(&self) -> BTreeMap<ProbeTarget, u8> {
        self.findings.penalties.borrow().clone()
    }

    pub fn unmute(&self) {
        self.send_command(|thread, _| thread.config.is_muted = false);
    }

    pub fn reset_target(&self, target: ProbeTarget) {
        self.send_command(move |thread, now| thread.detector.reset_target(now, &target));
    }

    pub fn timings(&self) -> oneshot::Receiver<TargetTimings> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.send_command(|thread, _| {
            let mut timings = TargetTimings::new();
            for (target, since, timeout) in thread.detector.timings() {
                timings.insert(
                    (target.node, target.address),
                    (thread.started + since.since_start(), timeout),
                );
            }
            let _ = reply_tx.send(timings);
        });
        reply_rx
    }

    /// Returns a receiver that is notified whenever a target's state changes.
    pub fn peer_states(&self) -> watch::Receiver<PeerStates> {
        self.peer_states.clone()
    }

    /// Waits until another node reports that it has announced this node's VIPs. This method is cancel-safe, and only
    /// one task should wait on it.
    pub async fn wait_for_takeover_notice(&self) {
        self.findings.taken_over.notified().await;
    }

    /// Returns the IP families in which another node has probed this one in the last few seconds.
    pub fn probed_families(&self) -> BTreeSet<Family> {
        let last_probed = self.findings.last_probed.borrow();
        let recent = last_probed.iter().filter(|(_, at)| at.elapsed() < RECENT_PROBE_WINDOW);
        recent.map(|(family, _)| *family).collect()
    }

    /// If a target is currently silent, returns when it last replied.
    pub fn last_seen_at(&self, target: &ProbeTarget) -> Option<Instant> {
        self.findings.last_seen.borrow().get(target).copied()
    }
}

/// Returns the instant at which the current wall clock second began. All nodes align their heartbeats to this. If their
/// clocks agree, each node wakes up once to both send and receive heartbeats, instead of once per heartbeat.
fn last_full_second() -> Instant {
    let past = UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    let now = Instant::now();
    now.checked_sub(Duration::from_nanos(past.into())).unwrap_or(now)
}

struct DetectorThread {
    node: [u8; 16],
    keys: PacketKeys,
    session: u64,
    started: Instant,
    config: DetectorConfig,
    findings: Arc<DetectorFindings>,
    peer_states: watch::Sender<PeerStates>,
    sockets: Vec<(Family, UdpSocket)>,
    port: u16,
    detector: FailureDetector,
    replay_window: ReplayWindow,
    kernel_prober: ArpNdProber,
    alert_recipients: Vec<IpAddr>,
}

impl DetectorThread {
    fn now(&self) -> Uptime {
        Uptime::ZERO + self.started.elapsed()
    }

    /// The thread's main loop. It calls `ppoll` directly, because Tokio would need twice as many system calls, and this
    /// loop is most of an idle agent's work.
    fn run(mut self, command_rx: &mpsc::Receiver<DetectorCommand>, mut wake_rx: &UnixStream) {
        let mut published_revision = 0;
        loop {
            let deadline = self.detector.next_deadline();
            let timeout = deadline.map(|at| at.saturating_duration_since(self.now()));
            let udp_fds = self.sockets.iter().map(|(_, socket)| socket.as_fd());
            let fds = std::iter::once(wake_rx.as_fd())
                .chain(udp_fds)
                .chain(self.kernel_prober.listeners.values().map(AsFd::as_fd))
                .chain(self.awaited_check_replies().map(AsFd::as_fd));
            let mut is_readable = wait_readable(fds, timeout).into_iter();
            if is_readable.next() == Some(true) {
                let _ = wake_rx.read(&mut [0; 64]);
            }

            // Process all pending input before checking whether any target has timed out.
            loop {
                match command_rx.try_recv() {
                    Ok(command) => {
                        let now = self.now();
                        command(&mut self, now);
                    }
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
            for index in 0..self.sockets.len() {
                if is_readable.next() == Some(true) {
                    self.read_packets(index);
                }
            }
            for listener in self.kernel_prober.listeners.values() {
                for reply in listener.read_replies(MAX_READS_PER_POLL) {
                    let now = self.now();
                    if reply.is_to_arp_request {
                        self.detector.handle_request_reply(now, reply.link, reply.ip, reply.mac);
                    } else {
                        self.detector.handle_kernel_answer(now, reply.link, reply.ip, reply.mac);
                    }
                }
            }

            let now = self.now();
            for (family, (listener, _)) in &self.kernel_prober.traffic {
                for (link, mac) in listener.read_senders() {
                    self.detector.handle_peer_traffic(now, link, *family, mac);
                }
            }
            for message in self.detector.poll(now) {
                self.send_message(message, now);
            }
            self.run_arp_checks(now);
            self.kernel_prober.close_when_idle(now);

            if published_revision != self.detector.revision() {
                published_revision = self.detector.revision();
                self.publish_states();
            }
        }
    }

    /// Returns the listener for the ARP checks, but only while a reply is expected, because it also receives the ARP
    /// replies for other programs.
    fn awaited_check_replies(&self) -> Option<&ClaimListener> {
        let listener = self.kernel_prober.check_replies.as_ref()?;
        self.detector.arp_checks.awaits_reply().then_some(listener)
    }

    fn run_arp_checks(&mut self, now: Uptime) {
        let listener = self.awaited_check_replies().into_iter();
        let replies: Vec<_> = listener.flat_map(|it| it.read_replies(MAX_READS_PER_POLL)).collect();
        for reply in replies {
            let checks = &mut self.detector.arp_checks;
            if reply.is_to_arp_request {
                checks.handle_request_reply(now, reply.link, reply.ip, reply.mac);
            } else {
                checks.handle_probe_reply(now, reply.link, reply.ip, reply.mac);
            }
        }
        self.kernel_prober.send_checks(&self.detector.poll_arp_checks(now));
    }

    fn publish_states(&mut self) {
        let false_alarms = self.detector.take_false_alarms();
        self.config.counters.false_alarms.inc_by(false_alarms);
        let last_seen = self.detector.last_seen();
        let last_seen = last_seen.map(|(target, at)| (target, self.started + at.since_start()));
        self.findings.last_seen.send_replace(last_seen.collect());

        let penalties = self.detector.peer_penalties();
        let has_new_penalty = self.findings.penalties.send_replace(penalties.clone()) != penalties;
        self.peer_states.send_if_modified(|published| {
            let peer_states = self.detector.peer_states();
            let is_changed = *published != peer_states;
            if is_changed {
                log_state_changes(published, &peer_states, self.port);
                *published = peer_states;
            }
            is_changed || has_new_penalty
        });
    }

    fn read_packets(&mut self, socket_index: usize) {
        // The kernel truncates a long probe to this buffer's size, which discards its padding.
        let mut buffer = [0; PACKET_LEN];
        for _ in 0..MAX_READS_PER_POLL {
            let Some((_, socket)) = self.sockets.get(socket_index) else {
                return;
            };
            match socket.recv_from(&mut buffer) {
                Ok((length, from)) => {
                    let packet = DetectorPacket::decode(buffer.get(..length).unwrap_or_default(), &self.keys);
                    let is_accepted = packet.is_some_and(|packet| self.accept_packet(&packet, from));
                    if !is_accepted && self.config.counters.count_packet("refused") == 0 {
                        tracing::warn!(
                            %from,
                            "dropped a packet of the failure detector: bad signature, unknown node or replay; further \
                             ones are not logged"
                        );
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // This is a delayed error from an earlier send, so it can be ignored.
                Err(_) => {}
            }
        }
    }

    /// Passes an authenticated packet to the detector. Returns false if the packet is rejected.
    fn accept_packet(&mut self, packet: &DetectorPacket, from: SocketAddr) -> bool {
        let now = self.now();
        let session = packet.session;
        let sequence = packet.sequence;
        // A valid signature isn't enough, because anyone can replay a captured packet.
        let allowlist = &self.config.allowlist;
        let mut admit = || allowlist.allows_subnet(from.ip()) && self.replay_window.check_and_record(session, sequence);

        match packet.kind {
            PacketKind::Answer(penalty) if session == self.session => {
                self.detector.handle_agent_answer(now, sequence, penalty);
            }
            PacketKind::Probe(_) if self.config.is_muted => {}
            PacketKind::Probe(answer_interval) if packet.node == self.node && admit() => {
                let probe = IncomingProbe {
                    source: from,
                    session,
                    sequence,
                    answer_interval,
                };
                self.detector.handle_probe(now, probe);
                let family = Family::of(from.ip());
                let last_probed = &self.findings.last_probed;
                last_probed.send_modify(|times| _ = times.insert(family, Instant::now()));
                if packet.has_taken_over {
                    self.findings.taken_over.notify_one();
                }
            }
            PacketKind::Alert(silence) if admit() => self.detector.handle_alert(now, &packet.node, silence),
            _ => return false,
        }
        true
    }

    fn send_message(&mut self, message: OutgoingMessage, now: Uptime) {
        let new_packet = |kind, sequence, node| DetectorPacket {
            kind,
            has_taken_over: false,
            session: self.session,
            sequence,
            node,
        };

        match message {
            OutgoingMessage::Answer { to, session, sequence } => {
                let penalty = self.detector.own_penalty(to.ip());
                let mut packet = new_packet(PacketKind::Answer(penalty), sequence, self.node);
                packet.session = session;
                self.send_answer(&packet.encode(&self.keys), to);
            }
            OutgoingMessage::Probe {
                node,
                address,
                sequence,
                answer_interval,
                has_taken_over,
            } => {
                let mut packet = new_packet(PacketKind::Probe(answer_interval), sequence, node_id(&node));
                packet.has_taken_over = has_taken_over;
                self.send_packet(&packet.encode(&self.keys), (address, self.port).into(), "probe");
            }
            OutgoingMessage::Alert { .. } if self.alert_recipients.is_empty() => {}
            OutgoingMessage::Alert {
                node,
                sequence,
                silence,
            } => {
                let members = self.alert_recipients.len();
                tracing::info!(
                    node,
                    ?silence,
                    members,
                    "node does not answer: alerting the other members"
                );
                // Sign the alert only once, to minimise the delay until all members have it.
                let bytes = new_packet(PacketKind::Alert(silence), sequence, node_id(&node)).encode(&self.keys);
                for member in &self.alert_recipients {
                    self.send_packet(&bytes, (*member, self.port).into(), "call");
                }
            }
            OutgoingMessage::KernelProbe { link, neighbor_probe } => {
                self.kernel_prober.send_probe(link, &neighbor_probe, now);
                self.config.counters.count_packet("kernel");
            }
        }
    }

    /// Sends a packet without blocking or retrying. A send error is treated like packet loss, because the next packet
    /// follows soon.
    fn send_packet(&self, bytes: &[u8], to: SocketAddr, kind_label: &'static str) {
        if let Some(socket) = self.socket_for(to) {
            let _ = self.config.sources.send_to(socket, bytes, to);
        }
        self.config.counters.count_packet(kind_label);
    }

    /// Sends a reply. The source IP doesn't matter, because peers recognise replies by their session ID.
    fn send_answer(&self, bytes: &[u8], to: SocketAddr) {
        if let Some(socket) = self.socket_for(to) {
            let _ = socket.send_to(bytes, to);
        }
        self.config.counters.count_packet("answer");
    }

    fn socket_for(&self, to: SocketAddr) -> Option<&UdpSocket> {
        let found = self.sockets.iter().find(|(family, _)| *family == Family::of(to.ip()));
        found.map(|(_, socket)| socket)
    }
}

/// Waits until a socket is readable or has an error, or until `timeout` expires. Returns, for each socket, whether it
/// should be read.
fn wait_readable<'a>(sockets: impl Iterator<Item = BorrowedFd<'a>>, timeout: Option<Duration>) -> Vec<bool> {
    let mut sockets: Vec<PollFd> = sockets.map(|socket| PollFd::new(socket, PollFlags::POLLIN)).collect();
    match ppoll(&mut sockets, timeout.map(Into::into), None) {
        // `EINTR` only means that a signal for the process interrupted the call.
        Ok(_) | Err(Errno::EINTR) => sockets.iter().map(|socket| socket.any() == Some(true)).collect(),
        // `ppoll` can fail, for example if the kernel is out of memory. Fall back to sleeping, and then reading every
        // socket.
        Err(errno) => {
            static LOGGED: Once = Once::new();
            LOGGED.call_once(|| {
                tracing::warn!(
                    %errno,
                    "cannot wait for packets: the failure detector polls its sockets every 10 ms"
                );
            });
            std::thread::sleep(SUSPECT_PROBE_INTERVAL);
            vec![true; sockets.len()]
        }
    }
}

fn log_state_changes(before: &PeerStates, current: &PeerStates, port: u16) {
    for (target, verdict) in current {
        let previous = before.get(target);
        if previous == Some(verdict) {
            continue;
        }

        let ProbeTarget { node, link, address } = target;
        match (previous, verdict) {
            (_, PeerState::Silent) => tracing::warn!(node, link, %address, "neither agent nor kernel answers"),
            (_, PeerState::Node) => {
                tracing::warn!(
                    node, link, %address,
                    "the agent does not answer, its node does: was it stopped, or is UDP port {port} closed?"
                );
            }
            (Some(PeerState::Silent | PeerState::Node), PeerState::Agent) => {
                tracing::info!(node, link, %address, "the agent answers again");
            }
            _ => tracing::debug!(node, link, %address, ?verdict, "probe target has a new state"),
        }
    }
}

/// Probes peers' kernels with ARP and NDP. Most of its sockets are only open while a target is suspect.
#[derive(Default)]
struct ArpNdProber {
    announcer: Option<NeighborAnnouncer>,
    listeners: BTreeMap<Family, ClaimListener>,
    /// Listeners for any IP packet from the most recently probed node. They are only polled, and never wake the thread.
    traffic: BTreeMap<Family, (ClaimListener, Mac)>,
    last_used: Uptime,
    /// Receives the replies to [`Self::send_checks`]. It stays open.
    check_replies: Option<ClaimListener>,
}

impl ArpNdProber {
    fn send_probe(&mut self, link: u32, probe: &NeighborProbeParams, now: Uptime) {
        self.last_used = now;
        let is_v4 = probe.ip.is_ipv4();
        let family = Family::of(probe.ip);
        if !self.listeners.contains_key(&family) {
            // For IPv4, only listen for replies. An ARP request also shows its sender's address, but a node that can't
            // receive packets still sends requests.
            let listener = if is_v4 {
                ClaimListener::open_answers(is_v4)
            } else {
                ClaimListener::open(is_v4)
            };
            self.listeners.extend(listener.map(|listener| (family, listener)));
        }

        let mac = probe.mac;
        match self.traffic.get_mut(&family) {
            Some((_, sender)) if *sender == mac => {}
            Some((listener, sender)) => *sender = listener.select_sender(mac).map_or(*sender, |()| mac),
            None => {
                let listener = ClaimListener::open_sender(is_v4, mac);
                self.traffic.extend(listener.map(|listener| (family, (listener, mac))));
            }
        }

        self.send_frame(link, probe);
    }

    /// Sends ARP requests and probes to live peers.
    fn send_checks(&mut self, packets: &[LinkProbe]) {
        if packets.is_empty() {
            return;
        }

        match &self.check_replies {
            // Replies to earlier requests prove nothing, and may have filled the buffer.
            Some(listener) => listener.read_claims(MAX_READS_PER_POLL).for_each(drop),
            None => self.check_replies = ClaimListener::open_answers(true).ok(),
        }
        for (link, packet) in packets {
            self.send_frame(*link, packet);
        }
    }

    fn send_frame(&mut self, link: u32, probe: &NeighborProbeParams) {
        let (own_mac, mac) = (probe.own_mac, probe.mac);
        let frame = match (probe.ip, probe.own_ip) {
            (IpAddr::V4(ip), IpAddr::V4(own)) => arp_request(own_mac, own, ip, Some(mac)).to_vec(),
            (IpAddr::V6(ip), IpAddr::V6(own)) => unicast_solicitation(own_mac, own, ip, mac).to_vec(),
            _ => return,
        };

        if self.announcer.is_none() {
            self.announcer = NeighborAnnouncer::open().ok();
        }
        if let Some(announcer) = &self.announcer {
            // A send error is treated like packet loss, because the probe will be repeated.
            let _ = announcer.try_send(link, &frame);
        }
    }

    fn close_when_idle(&mut self, now: Uptime) {
        if now.saturating_duration_since(self.last_used) > PACKET_SOCKET_IDLE_TIMEOUT {
            let closed = (std::mem::take(&mut self.listeners), std::mem::take(&mut self.traffic));
            // Close the sockets on another thread, because closing a packet socket is slow and would delay this node's
            // heartbeats.
            if !closed.0.is_empty() {
                let _ = std::thread::Builder::new().spawn(move || drop(closed));
            }
        }
    }
}
