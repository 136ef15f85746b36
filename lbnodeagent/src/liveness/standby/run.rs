//! The standby's watch on real time and real sockets: a thread of its own, so that no amount of other work in this
//! process makes an owner look silent, or this node to those who watch it.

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

use super::answered::Answered;
use super::packet::{Kind, PACKET_LEN, Packet, PacketKeys, node_id};
use super::{
    Assignment, Counters, DOUBT_INTERVAL, Inquiry, Message, PORT, Question, Standby, Verdict, Verdicts, Watched,
};
use crate::liveness::allowlist::PeerAllowlist;
use crate::liveness::members::Keys;
use crate::liveness::sockets;
use crate::vips::neighbor::Announcer;
use crate::vips::neighbor::frame::{arp_probe, dad_solicitation, solicitation};
use crate::vips::neighbor::listen::{Claim, Listener};

/// How long the sockets for kernels stay open after the last question: at rest there are none.
const IDLE: Duration = Duration::from_secs(5);

/// A node that watches this one asks several times in this time, also after it has given it up.
const ASKED_LATELY: Duration = Duration::from_secs(3);

/// Datagrams read from a socket before anything else is done: whoever floods it does not stop the watch.
const AT_A_TIME: usize = 1024;

/// Settings of [`Watcher::start`].
#[derive(Clone, Debug)]
pub struct Config {
    /// Name of this node.
    pub node: String,
    /// The gossip keys.
    pub keys: Keys,
    /// Counters to use.
    pub counters: Counters,
    /// Addresses that get answers.
    pub known: PeerAllowlist,
    /// Addresses to listen on. IPv6 ones are left out if the kernel has no IPv6.
    pub bind: Vec<SocketAddr>,
}

impl Config {
    /// As shipped: [`PORT`] on every address of the node.
    pub fn new(node: impl Into<String>, keys: Keys) -> Self {
        Self {
            node: node.into(),
            keys,
            counters: Counters::default(),
            known: PeerAllowlist::default(),
            bind: vec![
                (Ipv4Addr::UNSPECIFIED, PORT).into(),
                (Ipv6Addr::UNSPECIFIED, PORT).into(),
            ],
        }
    }
}

/// The watch could not begin.
#[derive(Debug, thiserror::Error)]
pub enum WatcherError {
    /// A port is taken.
    #[error("cannot listen on UDP {bind} for the standby watch")]
    Bind {
        /// The address wanted.
        bind: SocketAddr,
        /// The kernel's reason.
        #[source]
        source: io::Error,
    },
    /// No thread, no random numbers.
    #[error("cannot start the standby watch")]
    Start(#[source] io::Error),
}

/// The running watch. Dropping it ends it.
#[derive(Debug)]
pub struct Watcher {
    wanted: mpsc::Sender<Order>,
    /// Wakes the thread when there is an order. Stands behind `wanted` and is dropped after it: the thread, woken up by that, finds that
    /// no more orders will come, and ends.
    bell: UnixStream,
    verdicts: watch::Receiver<Verdicts>,
    taken_over: Arc<Notify>,
    last_signs: watch::Receiver<BTreeMap<Watched, Instant>>,
    asked: Arc<Asked>,
}

/// When this node was last asked by IPv4, and by IPv6.
#[derive(Debug, Default)]
struct Asked(Mutex<BTreeMap<IpFamily, Instant>>);

impl Asked {
    fn times(&self) -> std::sync::MutexGuard<'_, BTreeMap<IpFamily, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
enum Order {
    Watch(Assignment),
    /// Members to alert if a node does not answer.
    Members(Vec<IpAddr>),
    Forget(Watched),
    Tell(oneshot::Sender<Vec<Term>>),
}

/// How somebody is watched.
#[derive(Clone, Debug)]
pub struct Term {
    /// The watched node and its address.
    pub watched: Watched,
    /// Since when.
    pub since: Instant,
    /// How long it may give no sign of life before it is judged silent.
    pub patience: Duration,
}

impl Watcher {
    /// Opens the sockets, in the network namespace of the calling thread, and starts to answer.
    pub fn start(config: &Config) -> Result<Self, WatcherError> {
        let mut open = Vec::new();
        for bind in &config.bind {
            match sockets::bind(*bind, Type::DGRAM) {
                Ok(socket) => open.push(FamilySocket {
                    family: IpFamily::of(bind.ip()),
                    socket: socket.into(),
                }),
                Err(error) if sockets::is_without_ipv6(*bind, &error) => {}
                Err(source) => return Err(WatcherError::Bind { bind: *bind, source }),
            }
        }
        let session = getrandom::u64().map_err(|error| WatcherError::Start(io::Error::other(error.to_string())))?;
        let (wanted, orders) = mpsc::channel();
        let (bell, heard) = UnixStream::pair().map_err(WatcherError::Start)?;
        for end in [&bell, &heard] {
            end.set_nonblocking(true).map_err(WatcherError::Start)?;
        }
        let (publisher, verdicts) = watch::channel(Verdicts::new());
        let taken_over = Arc::new(Notify::new());
        let asked = Arc::new(Asked::default());
        let (last_signs_publisher, last_signs) = watch::channel(BTreeMap::new());
        let wire = Wire {
            node: node_id(&config.node),
            keys: PacketKeys::new(&config.keys),
            session,
            started: last_full_second(),
            counters: config.counters.clone(),
            known: config.known.clone(),
            last_signs: last_signs_publisher,
            taken_over: Arc::clone(&taken_over),
            asked: Arc::clone(&asked),
        };
        std::thread::Builder::new()
            .name("standby".into())
            .spawn(move || wire.run(&open, &orders, &heard, &publisher))
            .map_err(WatcherError::Start)?;
        Ok(Self {
            wanted,
            bell,
            verdicts,
            taken_over,
            last_signs,
            asked,
        })
    }

    fn order(&self, order: Order) {
        let _ = self.wanted.send(order);
        // If there is no room for another byte, the thread has not read the last one yet.
        let _ = (&self.bell).write(&[0]);
    }

    /// Sets whom to watch, and how.
    pub fn watch(&self, wanted: Assignment) {
        self.order(Order::Watch(wanted));
    }

    /// Sets who is told when somebody is missing: the addresses of all other members.
    pub fn tell(&self, members: Vec<IpAddr>) {
        self.order(Order::Members(members));
    }

    /// See [`Standby::forget`].
    pub fn forget(&self, watched: Watched) {
        self.order(Order::Forget(watched));
    }

    /// Asks how everybody is watched.
    pub(crate) fn terms(&self) -> oneshot::Receiver<Vec<Term>> {
        let (answer, answered) = oneshot::channel();
        self.order(Order::Tell(answer));
        answered
    }

    /// The current verdicts. The receiver wakes on every change.
    pub fn verdicts(&self) -> watch::Receiver<Verdicts> {
        self.verdicts.clone()
    }

    /// Resolves when another node says that it has announced this node's VIPs meanwhile. Cancel-safe; for one waiter.
    pub async fn taken_over(&self) {
        self.taken_over.notified().await;
    }

    /// The families in which other nodes have asked this one in the last seconds.
    pub(crate) fn asked_in(&self) -> BTreeSet<IpFamily> {
        let asked = self.asked.times();
        let lately = asked.iter().filter(|(_, at)| at.elapsed() < ASKED_LATELY);
        lately.map(|(family, _)| *family).collect()
    }

    /// When somebody who is silent now gave its last sign of life.
    pub(crate) fn last_sign(&self, watched: &Watched) -> Option<Instant> {
        self.last_signs.borrow().get(watched).copied()
    }
}

/// The last moment at which this node's clock showed a full second. All nodes send their heartbeats a multiple of some time after it: where
/// their clocks agree, each wakes up once for its own and for those of others, not for every one.
fn last_full_second() -> Instant {
    let past = UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    let now = Instant::now();
    now.checked_sub(Duration::from_nanos(past.into())).unwrap_or(now)
}

struct Wire {
    node: [u8; 16],
    keys: PacketKeys,
    session: u64,
    started: Instant,
    counters: Counters,
    known: PeerAllowlist,
    last_signs: watch::Sender<BTreeMap<Watched, Instant>>,
    taken_over: Arc<Notify>,
    asked: Arc<Asked>,
}

impl Wire {
    /// Plain system calls rather than tokio, which takes twice as many: this is most of what an agent does at rest.
    fn run(
        &self,
        sockets: &[FamilySocket],
        orders: &mpsc::Receiver<Order>,
        mut bell: &UnixStream,
        publisher: &watch::Sender<Verdicts>,
    ) {
        let mut standby = Standby::default();
        let mut answered = Answered::default();
        let mut kernels = Kernels::default();
        let mut members = Vec::new();
        let mut changes = 0;
        loop {
            let patience = standby.wake_at().map(|at| at.saturating_sub(self.started.elapsed()));
            let doors = sockets.iter().map(|door| door.socket.as_fd());
            let mut is_readable = wait(
                [bell.as_fd()].into_iter().chain(doors).chain(kernels.sockets()),
                patience,
            )
            .into_iter();
            if is_readable.next() == Some(true) {
                let _ = bell.read(&mut [0; 64]);
            }
            // Everything that has come in, before anybody is judged silent.
            loop {
                match orders.try_recv() {
                    Ok(order) => self.obey(&mut standby, &mut members, order),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
            for (door, _) in sockets.iter().zip(is_readable).filter(|(_, is_readable)| *is_readable) {
                self.read_all(door, &mut standby, &mut answered);
            }
            kernels.read_all(|(link, ip, mac)| {
                standby.kernel_answered(self.started.elapsed(), link, ip, mac);
            });
            let now = self.started.elapsed();
            for message in standby.poll(now) {
                self.send(&message, sockets, &members, &mut kernels, now);
            }
            kernels.close_when_idle(now);
            if changes == standby.changes() {
                continue;
            }
            changes = standby.changes();
            self.counters.false_alarms.inc_by(standby.take_false_alarms());
            let last_signs = standby.last_signs();
            self.last_signs
                .send_replace(last_signs.map(|(watched, at)| (watched, self.started + at)).collect());
            publisher.send_if_modified(|known| {
                let verdicts = standby.verdicts();
                let is_news = *known != verdicts;
                if is_news {
                    log_change(known, &verdicts);
                    *known = verdicts;
                }
                is_news
            });
        }
    }

    fn obey(&self, standby: &mut Standby, members: &mut Vec<IpAddr>, order: Order) {
        let now = self.started.elapsed();
        match order {
            Order::Members(all) => *members = all,
            Order::Watch(wanted) => standby.watch(now, &wanted),
            Order::Forget(watched) => standby.forget(now, &watched),
            Order::Tell(whom) => {
                let terms = standby.terms().map(|(watched, since, patience)| Term {
                    watched,
                    since: self.started + since,
                    patience,
                });
                let _ = whom.send(terms.collect());
            }
        }
    }

    fn read_all(&self, door: &FamilySocket, standby: &mut Standby, answered: &mut Answered) {
        let mut buffer = [0; PACKET_LEN + 1];
        for _ in 0..AT_A_TIME {
            match door.socket.recv_from(&mut buffer) {
                Ok((length, from)) => {
                    let bytes = buffer.get(..length).unwrap_or_default();
                    self.take(bytes, from, standby, answered);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // An error of an earlier send, told late.
                Err(_) => {}
            }
        }
    }

    fn take(&self, bytes: &[u8], from: SocketAddr, standby: &mut Standby, answered: &mut Answered) {
        let is_wanted = |answered: &mut Answered, packet: &Packet| {
            self.known.has_about(from.ip()) && answered.is_new(packet.session, packet.sequence)
        };
        match Packet::decode(bytes, &self.keys) {
            Some(packet) if packet.kind == Kind::Answer && packet.session == self.session => {
                standby.agent_answered(self.started.elapsed(), packet.sequence);
            }
            // Anybody can send again what was overheard.
            Some(
                packet @ Packet {
                    kind: Kind::Probe(every),
                    ..
                },
            ) if packet.node == self.node && is_wanted(answered, &packet) => {
                let question = Question {
                    by: from,
                    session: packet.session,
                    sequence: packet.sequence,
                    every,
                };
                standby.asked(self.started.elapsed(), question);
                self.asked.times().insert(IpFamily::of(from.ip()), Instant::now());
                if packet.has_taken_over {
                    self.taken_over.notify_one();
                }
            }
            Some(
                packet @ Packet {
                    kind: Kind::Call(silence),
                    ..
                },
            ) if is_wanted(answered, &packet) => standby.called(self.started.elapsed(), &packet.node, silence),
            _ => {
                if self.counters.count("refused") == 0 {
                    tracing::warn!(%from, "dropped a standby packet: bad signature, unknown node or replay; further ones are not logged");
                }
            }
        }
    }

    fn send(
        &self,
        message: &Message,
        sockets: &[FamilySocket],
        members: &[IpAddr],
        kernels: &mut Kernels,
        now: Duration,
    ) {
        let send_to = |to: SocketAddr, bytes: &[u8]| {
            if let Some(door) = sockets.iter().find(|door| door.family == IpFamily::of(to.ip())) {
                door.send(bytes, to);
            }
        };
        match message {
            Message::Answer { to, session, sequence } => {
                let packet = Packet {
                    kind: Kind::Answer,
                    has_taken_over: false,
                    session: *session,
                    sequence: *sequence,
                    node: self.node,
                };
                send_to(*to, &packet.encode(&self.keys));
                self.counters.count("answer");
            }
            Message::Probe {
                node,
                address,
                sequence,
                every,
                has_taken_over,
            } => {
                let packet = Packet {
                    kind: Kind::Probe(*every),
                    has_taken_over: *has_taken_over,
                    session: self.session,
                    sequence: *sequence,
                    node: node_id(node),
                };
                send_to((*address, PORT).into(), &packet.encode(&self.keys));
                self.counters.count("probe");
            }
            Message::Call {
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
                let packet = Packet {
                    kind: Kind::Call(*silence),
                    has_taken_over: false,
                    session: self.session,
                    sequence: *sequence,
                    node: node_id(node),
                };
                // Signed once, however many members there are: each of them waits for it.
                let bytes = packet.encode(&self.keys);
                for member in members {
                    send_to((*member, PORT).into(), &bytes);
                    self.counters.count("call");
                }
            }
            Message::Kernel { link, inquiry } => {
                kernels.ask(*link, inquiry, now);
                self.counters.count("kernel");
            }
        }
    }
}

/// Waits until one of these has something to read, or an error to tell, or this time is over, and says of each whether it has.
fn wait<'a>(sockets: impl Iterator<Item = BorrowedFd<'a>>, patience: Option<Duration>) -> Vec<bool> {
    let mut sockets: Vec<PollFd> = sockets.map(|socket| PollFd::new(socket, PollFlags::POLLIN)).collect();
    match ppoll(&mut sockets, patience.map(Into::into), None) {
        // Interrupted by a signal that is not for this thread.
        Ok(_) | Err(Errno::EINTR) => sockets.iter().map(|socket| socket.any() == Some(true)).collect(),
        // As where it has no memory for that. All may have something, and the watch goes on.
        Err(errno) => {
            static TOLD: Once = Once::new();
            TOLD.call_once(|| {
                tracing::warn!(%errno, "the kernel refuses to wait for packets: the standby watch looks for them every 10 ms");
            });
            std::thread::sleep(DOUBT_INTERVAL);
            vec![true; sockets.len()]
        }
    }
}

/// The socket of one family.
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

fn log_change(before: &Verdicts, now: &Verdicts) {
    for (watched, verdict) in now {
        let known = before.get(watched);
        if known == Some(verdict) {
            continue;
        }
        let Watched { node, link, address } = watched;
        match (known, verdict) {
            (_, Verdict::Silent) => tracing::warn!(node, link, %address, "neither agent nor kernel answers"),
            (_, Verdict::Node) => {
                tracing::warn!(node, link, %address, "the agent does not answer, its node does: was it stopped, or is UDP port 7935 closed?");
            }
            (Some(Verdict::Silent | Verdict::Node), Verdict::Agent) => {
                tracing::info!(node, link, %address, "the agent answers again");
            }
            _ => tracing::debug!(node, link, %address, ?verdict, "watched"),
        }
    }
}

/// The way to kernels: ARP and neighbour discovery, open while somebody is in doubt.
#[derive(Default)]
struct Kernels {
    announcer: Option<Announcer>,
    v4: Option<Listener>,
    v6: Option<Listener>,
    used: Duration,
}

impl Kernels {
    fn ask(&mut self, link: u32, inquiry: &Inquiry, now: Duration) {
        self.used = now;
        let slot = if inquiry.ip.is_ipv4() {
            &mut self.v4
        } else {
            &mut self.v6
        };
        if slot.is_none() {
            *slot = Listener::open(inquiry.ip.is_ipv4()).ok();
        }
        if self.announcer.is_none() {
            self.announcer = Announcer::open().ok();
        }
        let Inquiry { ip, mac, own_mac, own } = *inquiry;
        let frame = match (ip, own) {
            (IpAddr::V4(ip), _) => arp_probe(own_mac, ip, Some(mac)).to_vec(),
            (IpAddr::V6(ip), IpAddr::V6(own)) => solicitation(own_mac, own, ip, mac).to_vec(),
            (IpAddr::V6(ip), IpAddr::V4(_)) => dad_solicitation(own_mac, ip, Some(mac)).to_vec(),
        };
        if let Some(announcer) = &self.announcer {
            // Frames that cannot be sent are as good as lost, and will be sent again.
            let _ = announcer.try_send(link, &frame);
        }
    }

    fn sockets(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.v4.iter().chain(&self.v6).map(Listener::as_fd)
    }

    fn read_all(&self, mut heard: impl FnMut(Claim)) {
        for listener in self.v4.iter().chain(&self.v6) {
            for _ in 0..AT_A_TIME {
                match listener.next() {
                    Ok(Some(claim)) => heard(claim),
                    Ok(None) => {}
                    Err(_) => break,
                }
            }
        }
    }

    fn close_when_idle(&mut self, now: Duration) {
        if now.saturating_sub(self.used) > IDLE {
            let closed = [self.v4.take(), self.v6.take()];
            // The kernel takes its time to close a packet socket, in which those who watch this node must not wait.
            if closed.iter().any(Option::is_some) {
                let _ = std::thread::Builder::new().spawn(move || drop(closed));
            }
        }
    }
}
