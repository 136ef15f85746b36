//! The failure detector with real time and sockets. It has its own thread, so that other work in this process cannot
//! delay its probes and replies.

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
use decisions::placement::peer_state::{NeighborProbeParams, PeerState, PeerStates, ProbeTarget};
use ipnet::IpNet;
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
use crate::liveness::allowlist::PeerAllowlist;
use crate::liveness::listen_sockets;
use crate::liveness::members::GossipKeys;
use crate::liveness::source_selector::SourceSelector;
use crate::vips::neighbor::NeighborAnnouncer;
use crate::vips::neighbor::claim_listener::ClaimListener;
use crate::vips::neighbor::frame::{Mac, arp_probe, arp_request, dad_solicitation, unicast_solicitation};

/// The packet sockets for kernel probes are closed this long after the last probe.
const PACKET_SOCKET_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A node that probes this one does so several times within this window, even if it considers this one dead.
const RECENT_PROBE_WINDOW: Duration = Duration::from_secs(3);

/// Per socket, so that a flood of datagrams does not stop the detector.
const MAX_READS_PER_POLL: usize = 1024;
/// Queues with bands send such packets first (`linux/pkt_sched.h`).
const TC_PRIO_CONTROL: u32 = 7;

#[derive(Clone, Debug)]
pub struct DetectorConfig {
    pub node: String,
    pub keys: GossipKeys,
    pub counters: DetectorCounters,
    /// Addresses that get replies.
    pub allowlist: PeerAllowlist,
    pub sources: SourceSelector,
    /// Addresses to listen on. IPv6 ones are left out if the kernel has no IPv6.
    pub bind: Vec<SocketAddr>,
    /// Whether probes get no reply until [`DetectorHandle::unmute`].
    pub is_muted: bool,
    /// See [`FailureDetector::new`].
    pub is_paced: bool,
}

impl DetectorConfig {
    /// Listens on [`DETECTOR_PORT`] at every address of the node.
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
    /// A port is taken.
    #[error("cannot listen on UDP {bind} for the failure detector")]
    Bind { bind: SocketAddr, source: io::Error },
    /// The thread or its random session number could not be created.
    #[error("cannot start the failure detector")]
    Start(#[source] io::Error),
}

/// Controls the detector's thread. Dropping it ends the thread.
#[derive(Debug)]
pub struct DetectorHandle {
    commands: mpsc::Sender<DetectorCommand>,
    /// Wakes the thread for a command. It must be dropped after `commands`: that wakes the thread, which finds the
    /// channel closed and ends.
    waker: UnixStream,
    peer_states: watch::Receiver<PeerStates>,
    findings: Arc<DetectorFindings>,
}

/// Takeover notices, penalties and packet times that the thread shares with the agent.
#[derive(Debug, Default)]
struct DetectorFindings {
    taken_over: Notify,
    last_seen: watch::Sender<BTreeMap<ProbeTarget, Instant>>,
    penalties: watch::Sender<BTreeMap<ProbeTarget, u8>>,
    /// When this node was last probed, for each family.
    last_probed: watch::Sender<BTreeMap<Family, Instant>>,
}

/// Runs on the detector's thread, and gets the time on the detector's clock.
type DetectorCommand = Box<dyn FnOnce(&mut DetectorThread, Uptime) + Send>;

/// By node and address: since when a target is probed, and the silence after which it counts as silent.
pub type TargetTimings = BTreeMap<(String, IpAddr), (Instant, Duration)>;

impl DetectorHandle {
    /// Opens the sockets, in the network namespace of the calling thread, and starts to reply.
    pub fn start(config: &DetectorConfig) -> Result<Self, DetectorError> {
        let mut udp_sockets = Vec::new();
        for bind in &config.bind {
            match listen_sockets::bind(*bind, Type::DGRAM) {
                Ok(socket) => {
                    // Without the priority, heartbeats only wait longer.
                    let _ = socket.set_priority(TC_PRIO_CONTROL);
                    udp_sockets.push((Family::of(bind.ip()), socket.into()));
                }
                Err(error) if listen_sockets::is_ipv6_unavailable(*bind, &error) => {}
                Err(source) => return Err(DetectorError::Bind { bind: *bind, source }),
            }
        }
        Self::start_with_sockets(config, udp_sockets)
    }

    /// Starts on non-blocking sockets of the caller, instead of [`DetectorConfig::bind`]. Peers must use the same port.
    pub(crate) fn start_with_sockets(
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
            kernel_prober: ArpNdProber::default(),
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
        // If the socket is full, the thread has a wakeup pending.
        let _ = (&self.waker).write(&[0]);
    }

    pub fn set_targets(&self, assignment: ProbeAssignment) {
        self.send_command(move |thread, now| thread.detector.set_targets(now, &assignment));
    }

    /// Sets the addresses that get an alert if a node does not reply: those of all other members.
    pub fn set_alert_recipients(&self, members: Vec<IpAddr>) {
        self.send_command(|thread, _| thread.alert_recipients = members);
    }

    pub(crate) fn set_own_penalties(&self, penalties: BTreeMap<IpNet, u8>) {
        self.send_command(|thread, _| thread.detector.set_own_penalties(penalties));
    }

    /// A change also wakes [`Self::peer_states`].
    pub(crate) fn peer_penalties(&self) -> BTreeMap<ProbeTarget, u8> {
        self.findings.penalties.borrow().clone()
    }

    pub fn unmute(&self) {
        self.send_command(|thread, _| thread.config.is_muted = false);
    }

    pub fn reset_target(&self, target: ProbeTarget) {
        self.send_command(move |thread, now| thread.detector.reset_target(now, &target));
    }

    pub(crate) fn timings(&self) -> oneshot::Receiver<TargetTimings> {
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

    /// The receiver wakes on every change.
    pub fn peer_states(&self) -> watch::Receiver<PeerStates> {
        self.peer_states.clone()
    }

    /// Resolves when another node reports that it has announced this node's VIPs. Cancel-safe; for one waiter.
    pub async fn wait_for_takeover_notice(&self) {
        self.findings.taken_over.notified().await;
    }

    /// The families in which other nodes have probed this one in the last seconds.
    pub(crate) fn probed_families(&self) -> BTreeSet<Family> {
        let last_probed = self.findings.last_probed.borrow();
        let recent = last_probed.iter().filter(|(_, at)| at.elapsed() < RECENT_PROBE_WINDOW);
        recent.map(|(family, _)| *family).collect()
    }

    /// The last reply of a target that is silent now.
    pub(crate) fn last_seen_at(&self, target: &ProbeTarget) -> Option<Instant> {
        self.findings.last_seen.borrow().get(target).copied()
    }
}

/// The last full second of this node's clock. All nodes align their heartbeats to it. If their clocks agree, each wakes
/// up once for sending and receiving, not once per heartbeat.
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

    /// Uses plain system calls, since tokio needs twice as many. This loop is most of an idle agent's work.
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

            // Handle all input before any target can time out.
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

    /// The listener for the ARP checks, while a reply is due. Other programs' ARP replies arrive there too.
    fn awaited_check_replies(&self) -> Option<&ClaimListener> {
        let listener = self.kernel_prober.check_replies.as_ref()?;
        self.detector.arp_checks.awaits_reply().then_some(listener)
    }

    fn run_arp_checks(&mut self, now: Uptime) {
        let listener = self.awaited_check_replies().into_iter();
        let replies: Vec<_> = listener.flat_map(|it| it.read_replies(MAX_READS_PER_POLL)).collect();
        for reply in replies {
            let checks = &mut self.detector.arp_checks;
            if !reply.is_to_arp_request {
                checks.handle_probe_reply(now, reply.link, reply.ip, reply.mac);
            } else if let Some((link, probe)) = checks.handle_request_reply(now, reply.link, reply.ip, reply.mac) {
                self.kernel_prober.send_check(link, &probe);
                // The next poll would count this probe as lost before its reply can arrive.
                return;
            }
        }

        if let Some((link, probe)) = self.detector.poll_arp_checks(now) {
            self.kernel_prober.send_check(link, &probe);
        }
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
        // The kernel cuts the padding of long probes off.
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
                // A delayed error of an earlier send.
                Err(_) => {}
            }
        }
    }

    /// Passes an authenticated packet to the detector. Returns false if the packet is refused.
    fn accept_packet(&mut self, packet: &DetectorPacket, from: SocketAddr) -> bool {
        let now = self.now();
        let session = packet.session;
        let sequence = packet.sequence;
        // Anybody can replay a captured packet.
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
                // Signed once for all members, since each of them waits for it.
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

    /// Sends at once or not at all: a packet that cannot be sent counts as lost, and the next one follows soon.
    fn send_packet(&self, bytes: &[u8], to: SocketAddr, kind_label: &'static str) {
        if let Some(socket) = self.socket_for(to) {
            let _ = self.config.sources.send_to(socket, bytes, to);
        }
        self.config.counters.count_packet(kind_label);
    }

    /// Peers accept a reply from any address, by its session.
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

/// Waits until a socket is readable or has an error, or until the timeout. Returns for each socket whether to read it.
fn wait_readable<'a>(sockets: impl Iterator<Item = BorrowedFd<'a>>, timeout: Option<Duration>) -> Vec<bool> {
    let mut sockets: Vec<PollFd> = sockets.map(|socket| PollFd::new(socket, PollFlags::POLLIN)).collect();
    match ppoll(&mut sockets, timeout.map(Into::into), None) {
        // Interrupted by a signal that is not for this thread.
        Ok(_) | Err(Errno::EINTR) => sockets.iter().map(|socket| socket.any() == Some(true)).collect(),
        // For example, if the kernel is out of memory. Any socket may be readable then.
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

/// Probes kernels by ARP and neighbour discovery. Most of its sockets are open only while a target is suspect.
#[derive(Default)]
struct ArpNdProber {
    announcer: Option<NeighborAnnouncer>,
    listeners: BTreeMap<Family, ClaimListener>,
    /// Listeners for all packets of the node that was probed last. They wake no thread.
    traffic: BTreeMap<Family, (ClaimListener, Mac)>,
    last_used: Uptime,
    /// Receives the replies to [`Self::send_check`]. It stays open.
    check_replies: Option<ClaimListener>,
}

impl ArpNdProber {
    fn send_probe(&mut self, link: u32, probe: &NeighborProbeParams, now: Uptime) {
        self.last_used = now;
        let is_v4 = probe.ip.is_ipv4();
        let family = Family::of(probe.ip);
        if !self.listeners.contains_key(&family) {
            // An ARP request has its sender's address too, but a node that receives nothing still sends those.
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

    /// Sends an ARP request or probe to a live peer.
    fn send_check(&mut self, link: u32, probe: &NeighborProbeParams) {
        match &self.check_replies {
            // Replies to earlier requests prove nothing, and may have filled the buffer.
            Some(listener) => listener.read_claims(MAX_READS_PER_POLL).for_each(drop),
            None => self.check_replies = ClaimListener::open_answers(true).ok(),
        }
        self.send_frame(link, probe);
    }

    fn send_frame(&mut self, link: u32, probe: &NeighborProbeParams) {
        let (own_mac, mac) = (probe.own_mac, probe.mac);
        let frame = match (probe.ip, probe.own_ip) {
            (IpAddr::V4(ip), IpAddr::V4(own)) => arp_request(own_mac, own, ip, Some(mac)).to_vec(),
            (IpAddr::V4(ip), IpAddr::V6(_)) => arp_probe(own_mac, ip, Some(mac)).to_vec(),
            (IpAddr::V6(ip), IpAddr::V6(own)) => unicast_solicitation(own_mac, own, ip, mac).to_vec(),
            (IpAddr::V6(ip), IpAddr::V4(_)) => dad_solicitation(own_mac, ip, Some(mac)).to_vec(),
        };

        if self.announcer.is_none() {
            self.announcer = NeighborAnnouncer::open().ok();
        }
        if let Some(announcer) = &self.announcer {
            // Frames that cannot be sent are as good as lost, and will be sent again.
            let _ = announcer.try_send(link, &frame);
        }
    }

    fn close_when_idle(&mut self, now: Uptime) {
        if now.saturating_duration_since(self.last_used) > PACKET_SOCKET_IDLE_TIMEOUT {
            let closed = (std::mem::take(&mut self.listeners), std::mem::take(&mut self.traffic));
            // Closing a packet socket is slow, and must not delay this node's heartbeats.
            if !closed.0.is_empty() {
                let _ = std::thread::Builder::new().spawn(move || drop(closed));
            }
        }
    }
}
