//! The failure detector with real time and sockets. It has its own thread, so that other work in this process cannot
//! delay its probes and answers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, TryRecvError};
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use crds::Family as IpFamily;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use socket2::Type;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use super::packet::{DetectorPacket, PACKET_LEN, PacketKeys, PacketKind, node_id};
use super::replay_window::ReplayWindow;
use super::{
    DETECTOR_PORT, DetectorCounters, FailureDetector, IncomingProbe, NeighborProbe, OutgoingMessage, PeerState,
    PeerStates, ProbeAssignment, ProbeTarget, SUSPECT_PROBE_INTERVAL,
};
use crate::liveness::allowlist::PeerAllowlist;
use crate::liveness::members::GossipKeys;
use crate::liveness::sockets;
use crate::vips::neighbor::NeighborAnnouncer;
use crate::vips::neighbor::frame::{arp_probe, dad_solicitation, unicast_solicitation};
use crate::vips::neighbor::listen::{AddressClaim, ClaimListener};

/// The packet sockets for kernel probes are closed this long after the last probe.
const PACKET_SOCKET_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A node that probes this one does so several times within this window, even if it considers this one dead.
const RECENT_PROBE_WINDOW: Duration = Duration::from_secs(3);

/// Per socket, so that a flood of datagrams does not stop the detector.
const MAX_READS_PER_POLL: usize = 1024;

#[derive(Clone, Debug)]
pub struct DetectorConfig {
    pub node: String,
    pub keys: GossipKeys,
    pub counters: DetectorCounters,
    /// Addresses that get answers.
    pub allowlist: PeerAllowlist,
    /// Addresses to listen on. IPv6 ones are left out if the kernel has no IPv6.
    pub bind: Vec<SocketAddr>,
}

impl DetectorConfig {
    /// Listens on [`DETECTOR_PORT`] at every address of the node.
    pub fn new(node: impl Into<String>, keys: GossipKeys) -> Self {
        Self {
            node: node.into(),
            keys,
            counters: DetectorCounters::default(),
            allowlist: PeerAllowlist::default(),
            bind: vec![
                (Ipv4Addr::UNSPECIFIED, DETECTOR_PORT).into(),
                (Ipv6Addr::UNSPECIFIED, DETECTOR_PORT).into(),
            ],
        }
    }
}

/// The failure detector could not start.
#[derive(Debug, thiserror::Error)]
pub enum DetectorError {
    /// A port is taken.
    #[error("cannot listen on UDP {bind} for the standby watch")]
    Bind {
        bind: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// The thread or its random session number could not be created.
    #[error("cannot start the standby watch")]
    Start(#[source] io::Error),
}

/// Controls the detector's thread. Dropping it ends the thread.
#[derive(Debug)]
pub struct DetectorHandle {
    commands: mpsc::Sender<Command>,
    /// Wakes the thread for a command. It must be dropped after `commands`: that wakes the thread, which finds the
    /// channel closed and ends.
    waker: UnixStream,
    peer_states: watch::Receiver<PeerStates>,
    taken_over: Arc<Notify>,
    last_seen: watch::Receiver<BTreeMap<ProbeTarget, Instant>>,
    last_probed: Arc<LastProbed>,
}

/// When this node was last probed, for each family.
#[derive(Debug, Default)]
struct LastProbed(Mutex<BTreeMap<IpFamily, Instant>>);

impl LastProbed {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<IpFamily, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
enum Command {
    SetTargets(ProbeAssignment),
    /// Members to alert if a node does not answer.
    SetAlertRecipients(Vec<IpAddr>),
    ResetTarget(ProbeTarget),
    ReportTimings(oneshot::Sender<Vec<TargetTiming>>),
}

/// Since when a target is probed, and its timeout.
#[derive(Clone, Debug)]
pub struct TargetTiming {
    pub target: ProbeTarget,
    pub since: Instant,
    /// The silence after which it counts as silent.
    pub timeout: Duration,
}

impl DetectorHandle {
    /// Opens the sockets, in the network namespace of the calling thread, and starts to answer.
    pub fn start(config: &DetectorConfig) -> Result<Self, DetectorError> {
        let mut udp_sockets = Vec::new();
        for bind in &config.bind {
            match sockets::bind(*bind, Type::DGRAM) {
                Ok(socket) => udp_sockets.push(FamilySocket {
                    family: IpFamily::of(bind.ip()),
                    socket: socket.into(),
                }),
                Err(error) if sockets::is_ipv6_unavailable(*bind, &error) => {}
                Err(source) => return Err(DetectorError::Bind { bind: *bind, source }),
            }
        }

        let session = getrandom::u64().map_err(|error| DetectorError::Start(io::Error::other(error.to_string())))?;
        let (command_tx, command_rx) = mpsc::channel();
        let (waker, wake_rx) = UnixStream::pair().map_err(DetectorError::Start)?;
        for end in [&waker, &wake_rx] {
            end.set_nonblocking(true).map_err(DetectorError::Start)?;
        }

        let (states_tx, peer_states) = watch::channel(PeerStates::new());
        let taken_over = Arc::new(Notify::new());
        let last_probed = Arc::new(LastProbed::default());
        let (last_seen_tx, last_seen) = watch::channel(BTreeMap::new());

        let worker = DetectorThread {
            node: node_id(&config.node),
            keys: PacketKeys::new(&config.keys),
            session,
            started: last_full_second(),
            counters: config.counters.clone(),
            allowlist: config.allowlist.clone(),
            last_seen: last_seen_tx,
            taken_over: Arc::clone(&taken_over),
            last_probed: Arc::clone(&last_probed),
        };
        std::thread::Builder::new()
            .name("standby".into())
            .spawn(move || worker.run(&udp_sockets, &command_rx, &wake_rx, &states_tx))
            .map_err(DetectorError::Start)?;

        Ok(Self {
            commands: command_tx,
            waker,
            peer_states,
            taken_over,
            last_seen,
            last_probed,
        })
    }

    fn order(&self, order: Command) {
        let _ = self.commands.send(order);
        // If the socket is full, the thread has a wakeup pending.
        let _ = (&self.waker).write(&[0]);
    }

    pub fn set_targets(&self, assignment: ProbeAssignment) {
        self.order(Command::SetTargets(assignment));
    }

    /// Sets the addresses that get an alert if a node does not answer: those of all other members.
    pub fn set_alert_recipients(&self, members: Vec<IpAddr>) {
        self.order(Command::SetAlertRecipients(members));
    }

    pub fn reset_target(&self, target: ProbeTarget) {
        self.order(Command::ResetTarget(target));
    }

    pub(crate) fn timings(&self) -> oneshot::Receiver<Vec<TargetTiming>> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.order(Command::ReportTimings(reply_tx));
        reply_rx
    }

    /// The receiver wakes on every change.
    pub fn peer_states(&self) -> watch::Receiver<PeerStates> {
        self.peer_states.clone()
    }

    /// Resolves when another node reports that it has announced this node's VIPs. Cancel-safe; for one waiter.
    pub async fn taken_over(&self) {
        self.taken_over.notified().await;
    }

    /// The families in which other nodes have probed this one in the last seconds.
    pub(crate) fn probed_families(&self) -> BTreeSet<IpFamily> {
        let last_probed = self.last_probed.lock();
        let recent = last_probed.iter().filter(|(_, at)| at.elapsed() < RECENT_PROBE_WINDOW);
        recent.map(|(family, _)| *family).collect()
    }

    /// The last answer of a target that is silent now.
    pub(crate) fn last_seen_at(&self, target: &ProbeTarget) -> Option<Instant> {
        self.last_seen.borrow().get(target).copied()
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
    counters: DetectorCounters,
    allowlist: PeerAllowlist,
    last_seen: watch::Sender<BTreeMap<ProbeTarget, Instant>>,
    taken_over: Arc<Notify>,
    last_probed: Arc<LastProbed>,
}

impl DetectorThread {
    /// Uses plain system calls, since tokio needs twice as many. This loop is most of an idle agent's work.
    fn run(
        &self,
        sockets: &[FamilySocket],
        command_rx: &mpsc::Receiver<Command>,
        mut wake_rx: &UnixStream,
        states_tx: &watch::Sender<PeerStates>,
    ) {
        let mut detector = FailureDetector::default();
        let mut replay_window = ReplayWindow::default();
        let mut kernel_prober = KernelProber::default();
        let mut members = Vec::new();
        let mut revision = 0;

        loop {
            let timeout = detector
                .next_deadline()
                .map(|at| at.saturating_sub(self.started.elapsed()));
            let udp_fds = sockets.iter().map(|socket| socket.socket.as_fd());
            let mut is_readable = wait_readable(
                [wake_rx.as_fd()]
                    .into_iter()
                    .chain(udp_fds)
                    .chain(kernel_prober.sockets()),
                timeout,
            )
            .into_iter();
            if is_readable.next() == Some(true) {
                let _ = wake_rx.read(&mut [0; 64]);
            }

            // Handle all input before any target can time out.
            loop {
                match command_rx.try_recv() {
                    Ok(command) => self.handle_command(&mut detector, &mut members, command),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }

            for (socket, _) in sockets.iter().zip(is_readable).filter(|(_, is_readable)| *is_readable) {
                self.read_packets(socket, &mut detector, &mut replay_window);
            }
            kernel_prober.read_claims(|(link, ip, mac)| {
                detector.handle_kernel_answer(self.started.elapsed(), link, ip, mac);
            });

            let now = self.started.elapsed();
            for message in detector.poll(now) {
                self.send_message(&message, sockets, &members, &mut kernel_prober, now);
            }
            kernel_prober.close_when_idle(now);

            if revision == detector.revision() {
                continue;
            }
            revision = detector.revision();
            self.counters.false_alarms.inc_by(detector.take_false_alarms());

            let last_seen = detector.last_seen();
            self.last_seen
                .send_replace(last_seen.map(|(target, at)| (target, self.started + at)).collect());
            states_tx.send_if_modified(|published| {
                let peer_states = detector.peer_states();
                let is_changed = *published != peer_states;
                if is_changed {
                    log_state_changes(published, &peer_states);
                    *published = peer_states;
                }
                is_changed
            });
        }
    }

    fn handle_command(&self, detector: &mut FailureDetector, members: &mut Vec<IpAddr>, command: Command) {
        let now = self.started.elapsed();
        match command {
            Command::SetAlertRecipients(recipients) => *members = recipients,
            Command::SetTargets(assignment) => detector.set_targets(now, &assignment),
            Command::ResetTarget(target) => detector.reset_target(now, &target),
            Command::ReportTimings(reply_tx) => {
                let timings = detector.timings().map(|(target, since, timeout)| TargetTiming {
                    target,
                    since: self.started + since,
                    timeout,
                });
                let _ = reply_tx.send(timings.collect());
            }
        }
    }

    fn read_packets(&self, socket: &FamilySocket, detector: &mut FailureDetector, replay_window: &mut ReplayWindow) {
        let mut buffer = [0; PACKET_LEN + 1];
        for _ in 0..MAX_READS_PER_POLL {
            match socket.socket.recv_from(&mut buffer) {
                Ok((length, from)) => {
                    let bytes = buffer.get(..length).unwrap_or_default();
                    self.handle_packet(bytes, from, detector, replay_window);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // A delayed error of an earlier send.
                Err(_) => {}
            }
        }
    }

    fn handle_packet(
        &self,
        bytes: &[u8],
        from: SocketAddr,
        detector: &mut FailureDetector,
        replay_window: &mut ReplayWindow,
    ) {
        let is_admitted = |replay_window: &mut ReplayWindow, packet: &DetectorPacket| {
            self.allowlist.allows_subnet(from.ip()) && replay_window.check_and_record(packet.session, packet.sequence)
        };

        match DetectorPacket::decode(bytes, &self.keys) {
            Some(packet) if packet.kind == PacketKind::Answer && packet.session == self.session => {
                detector.handle_agent_answer(self.started.elapsed(), packet.sequence);
            }
            // Anybody can replay a captured packet.
            Some(
                packet @ DetectorPacket {
                    kind: PacketKind::Probe(answer_interval),
                    ..
                },
            ) if packet.node == self.node && is_admitted(replay_window, &packet) => {
                let probe = IncomingProbe {
                    source: from,
                    session: packet.session,
                    sequence: packet.sequence,
                    answer_interval,
                };
                detector.asked(self.started.elapsed(), probe);
                self.last_probed.lock().insert(IpFamily::of(from.ip()), Instant::now());
                if packet.has_taken_over {
                    self.taken_over.notify_one();
                }
            }
            Some(
                packet @ DetectorPacket {
                    kind: PacketKind::Alert(silence),
                    ..
                },
            ) if is_admitted(replay_window, &packet) => {
                detector.handle_alert(self.started.elapsed(), &packet.node, silence)
            }
            _ => {
                if self.counters.count_packet("refused") == 0 {
                    tracing::warn!(%from, "dropped a standby packet: bad signature, unknown node or replay; further ones are not logged");
                }
            }
        }
    }

    fn send_message(
        &self,
        message: &OutgoingMessage,
        sockets: &[FamilySocket],
        members: &[IpAddr],
        kernel_prober: &mut KernelProber,
        now: Duration,
    ) {
        let send_to = |to: SocketAddr, bytes: &[u8]| {
            if let Some(socket) = sockets.iter().find(|socket| socket.family == IpFamily::of(to.ip())) {
                socket.send(bytes, to);
            }
        };

        match message {
            OutgoingMessage::Answer { to, session, sequence } => {
                let packet = DetectorPacket {
                    kind: PacketKind::Answer,
                    has_taken_over: false,
                    session: *session,
                    sequence: *sequence,
                    node: self.node,
                };
                send_to(*to, &packet.encode(&self.keys));
                self.counters.count_packet("answer");
            }
            OutgoingMessage::Probe {
                node,
                address,
                sequence,
                answer_interval,
                has_taken_over,
            } => {
                let packet = DetectorPacket {
                    kind: PacketKind::Probe(*answer_interval),
                    has_taken_over: *has_taken_over,
                    session: self.session,
                    sequence: *sequence,
                    node: node_id(node),
                };
                send_to((*address, DETECTOR_PORT).into(), &packet.encode(&self.keys));
                self.counters.count_packet("probe");
            }
            OutgoingMessage::Alert {
                node,
                sequence,
                silence,
            } => {
                tracing::info!(
                    node,
                    ?silence,
                    members = members.len(),
                    "node does not answer: alerting the other members"
                );
                let packet = DetectorPacket {
                    kind: PacketKind::Alert(*silence),
                    has_taken_over: false,
                    session: self.session,
                    sequence: *sequence,
                    node: node_id(node),
                };
                // Signed once for all members, since each of them waits for it.
                let bytes = packet.encode(&self.keys);
                for member in members {
                    send_to((*member, DETECTOR_PORT).into(), &bytes);
                    self.counters.count_packet("call");
                }
            }
            OutgoingMessage::KernelProbe { link, neighbor_probe } => {
                kernel_prober.send_probe(*link, neighbor_probe, now);
                self.counters.count_packet("kernel");
            }
        }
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
                tracing::warn!(%errno, "the kernel refuses to wait for packets: the standby watch looks for them every 10 ms");
            });
            std::thread::sleep(SUSPECT_PROBE_INTERVAL);
            vec![true; sockets.len()]
        }
    }
}

struct FamilySocket {
    family: IpFamily,
    socket: UdpSocket,
}

impl FamilySocket {
    /// Sends at once or not at all: a packet that cannot be sent counts as lost, and the next one follows soon.
    fn send(&self, bytes: &[u8], to: SocketAddr) {
        let _ = self.socket.send_to(bytes, to);
    }
}

fn log_state_changes(before: &PeerStates, current: &PeerStates) {
    for (target, verdict) in current {
        let previous = before.get(target);
        if previous == Some(verdict) {
            continue;
        }

        let ProbeTarget { node, link, address } = target;
        match (previous, verdict) {
            (_, PeerState::Silent) => tracing::warn!(node, link, %address, "neither agent nor kernel answers"),
            (_, PeerState::Node) => {
                tracing::warn!(node, link, %address, "the agent does not answer, its node does: was it stopped, or is UDP port 7935 closed?");
            }
            (Some(PeerState::Silent | PeerState::Node), PeerState::Agent) => {
                tracing::info!(node, link, %address, "the agent answers again");
            }
            _ => tracing::debug!(node, link, %address, ?verdict, "watched"),
        }
    }
}

/// Probes kernels by ARP and neighbour discovery. Its sockets are open only while a target is suspect.
#[derive(Default)]
struct KernelProber {
    announcer: Option<NeighborAnnouncer>,
    v4: Option<ClaimListener>,
    v6: Option<ClaimListener>,
    last_used: Duration,
}

impl KernelProber {
    fn send_probe(&mut self, link: u32, neighbor_probe: &NeighborProbe, now: Duration) {
        self.last_used = now;
        let slot = if neighbor_probe.ip.is_ipv4() {
            &mut self.v4
        } else {
            &mut self.v6
        };
        if slot.is_none() {
            *slot = ClaimListener::open(neighbor_probe.ip.is_ipv4()).ok();
        }
        if self.announcer.is_none() {
            self.announcer = NeighborAnnouncer::open().ok();
        }

        let NeighborProbe {
            ip,
            mac,
            own_mac,
            own_ip,
        } = *neighbor_probe;
        let frame = match (ip, own_ip) {
            (IpAddr::V4(ip), _) => arp_probe(own_mac, ip, Some(mac)).to_vec(),
            (IpAddr::V6(ip), IpAddr::V6(own)) => unicast_solicitation(own_mac, own, ip, mac).to_vec(),
            (IpAddr::V6(ip), IpAddr::V4(_)) => dad_solicitation(own_mac, ip, Some(mac)).to_vec(),
        };
        if let Some(announcer) = &self.announcer {
            // Frames that cannot be sent are as good as lost, and will be sent again.
            let _ = announcer.try_send(link, &frame);
        }
    }

    fn sockets(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.v4.iter().chain(&self.v6).map(ClaimListener::as_fd)
    }

    fn read_claims(&self, mut on_claim: impl FnMut(AddressClaim)) {
        for listener in self.v4.iter().chain(&self.v6) {
            for _ in 0..MAX_READS_PER_POLL {
                match listener.read_claim() {
                    Ok(Some(claim)) => on_claim(claim),
                    Ok(None) => {}
                    Err(_) => break,
                }
            }
        }
    }

    fn close_when_idle(&mut self, now: Duration) {
        if now.saturating_sub(self.last_used) > PACKET_SOCKET_IDLE_TIMEOUT {
            let closed = [self.v4.take(), self.v6.take()];
            // Closing a packet socket is slow, and must not delay this node's heartbeats.
            if closed.iter().any(Option::is_some) {
                let _ = std::thread::Builder::new().spawn(move || drop(closed));
            }
        }
    }
}
