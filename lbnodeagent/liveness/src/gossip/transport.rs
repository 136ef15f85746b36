//! The gossip sockets, which listen for UDP and TCP on all of the node's IPv4 and IPv6 addresses.
//!
//! memberlist knows each member by the address that its agent started with. [`AddressBook`] translates that to the
//! member's current address, and falls back to the other IP family if there is no route to it.
//!
//! The sockets stay open when the memberlist instance is replaced (see [`super::compaction`]). Each instance uses them
//! through its own [`GossipTransport`].

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket as StdUdpSocket};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use memberlist::agnostic::RuntimeLite;
use memberlist::bytes::Bytes;
use memberlist::proto::{EncryptionAlgorithm, Message, Payload, ProtoEncoder};
use memberlist::tokio::{TokioRuntime, TokioSocketAddrResolver};
use memberlist::transport::{
    Packet, PacketProducer, PacketSubscriber, StreamProducer, StreamSubscriber, Transport, TransportError,
    packet_stream, promised_stream,
};
use prometheus_client::metrics::counter::Counter;
use smol_str::SmolStr;
use socket2::Type;
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout_at};

use super::GossipConfig;
use super::member::{LiveMembers, Member};
use super::stream_limits::{GossipStream, StreamLimiter};
use crate::listen_sockets::{bind, is_ipv6_unavailable};

/// The TCP and UDP port for gossip. PureLB uses the same port.
pub const GOSSIP_PORT: u16 = 7934;

/// A pseudo-address for the memberlist instance that currently receives from the sockets. A stream to this address
/// never leaves the process.
pub(super) const ACTIVE_LIST_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// A packet from any sender can be up to 64 KiB, so the queue can use up to 8 MiB. When it is full, further packets
/// wait in the kernel's socket buffer.
const MAX_QUEUED_PACKETS: usize = 128;
/// The requested size of each UDP socket's receive buffer, in bytes. The kernel may grant less.
const RECEIVE_BUFFER_SIZE: usize = 2 << 20;
/// The largest UDP payload that memberlist may send: the Ethernet MTU minus the IPv6 and UDP headers.
const MAX_PACKET_SIZE: usize = 1500 - 40 - 8;
/// The delay between telling a peer about a new stream and connecting, which gives the peer time to reserve a slot for
/// it.
const RESERVATION_DELAY: Duration = Duration::from_millis(10);
/// The delay after `accept` fails, for example because the process has too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

type Instant = <TokioRuntime as RuntimeLite>::Instant;

/// An I/O error from a gossip socket.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct SocketError(#[from] pub(super) io::Error);

impl TransportError for SocketError {
    fn is_remote_failure(&self) -> bool {
        matches!(
            self.0.kind(),
            ErrorKind::ConnectionRefused
                | ErrorKind::ConnectionReset
                | ErrorKind::ConnectionAborted
                | ErrorKind::BrokenPipe
                | ErrorKind::TimedOut
                | ErrorKind::NotConnected
        )
    }

    fn custom(error: Cow<'static, str>) -> Self {
        Self(io::Error::other(error.into_owned()))
    }
}

/// The members' current addresses, and this node's source addresses. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct AddressBook(Arc<RwLock<AddressBookEntries>>);

#[derive(Debug, Default)]
struct AddressBookEntries {
    /// This node's addresses. An outgoing stream uses the first one in its IP family, which is the address that peers
    /// know.
    local: Vec<IpAddr>,
    /// Maps a member's initial address, which memberlist uses, to the addresses to try, in order of preference. There
    /// is one list per member that started with that address. Two members can have the same initial address if one
    /// changed its IP, and the other then got the old IP.
    members: HashMap<SocketAddr, Vec<Vec<SocketAddr>>>,
}

impl AddressBook {
    pub(super) fn set_local(&self, local: Vec<IpAddr>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).local = local;
    }

    pub(super) fn set_members<'a>(
        &self,
        live_members: &LiveMembers,
        initial_addresses: impl Iterator<Item = (&'a str, SocketAddr)>,
    ) {
        let mut members: HashMap<SocketAddr, Vec<Vec<SocketAddr>>> = HashMap::new();
        for (name, address) in initial_addresses {
            if let Some(member) = live_members.get(name) {
                members.entry(address).or_default().push(member_addresses(member));
            }
        }
        self.0.write().unwrap_or_else(PoisonError::into_inner).members = members;
    }

    /// Returns the addresses to try for each member that memberlist knows as `address`.
    fn destinations(&self, address: SocketAddr) -> Vec<Vec<SocketAddr>> {
        let table = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let entry = table.members.get(&address);
        entry.cloned().unwrap_or_else(|| vec![vec![address]])
    }

    fn source_address(&self, to: SocketAddr) -> Option<IpAddr> {
        let table = self.0.read().unwrap_or_else(PoisonError::into_inner);
        table.local.iter().copied().find(|ip| ip.is_ipv4() == to.is_ipv4())
    }
}

/// Returns a member's gossip address, followed by its addresses in the other IP family.
fn member_addresses(member: &Member) -> Vec<SocketAddr> {
    let other_family = member
        .meta
        .subnets
        .iter()
        .map(ipnet::IpNet::addr)
        .filter(|ip| ip.is_ipv4() != member.addr.is_ipv4())
        .map(|ip| SocketAddr::new(ip, member.addr.port()));
    std::iter::once(member.addr).chain(other_family).collect()
}

/// Whether `address` is assigned to this node, according to the kernel's routes.
pub(super) fn is_local_address(address: IpAddr) -> bool {
    // The route lookup doesn't work for loopback addresses, because the kernel picks the same source for all of them.
    address.is_loopback() || kernel_source_address(address).is_ok_and(|source| source == address)
}

/// Returns the source IP that the kernel would use for packets to `to`.
pub(crate) fn kernel_source_address(to: IpAddr) -> io::Result<IpAddr> {
    let any = if to.is_ipv4() {
        IpAddr::from([0; 4])
    } else {
        IpAddr::from([0_u16; 8])
    };
    let socket = StdUdpSocket::bind((any, 0))?;
    // Connecting a UDP socket only looks up the route, and sends no packets.
    socket.connect((to, GOSSIP_PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// The queues that deliver packets and streams to one memberlist instance.
#[derive(Clone)]
pub(super) struct Inbox {
    packets: PacketProducer<SocketAddr, Instant>,
    streams: StreamProducer<SocketAddr, GossipStream>,
}

/// The inbox that currently receives the sockets' packets and streams. Clones share their state.
type ActiveInbox = watch::Sender<Option<Inbox>>;

/// Passes a stream to the active memberlist instance, or closes it if there is none.
async fn deliver_stream(inbox: &ActiveInbox, from: SocketAddr, stream: GossipStream) {
    let inbox = inbox.borrow().clone();
    if let Some(inbox) = inbox {
        let _ = inbox.streams.send(from, stream).await;
    }
}

pub(super) struct GossipSockets {
    name: SmolStr,
    pub(super) config: GossipConfig,
    pub(super) address_book: AddressBook,
    inbox: ActiveInbox,
    /// The UDP sockets. The list is empty after [`Self::close`].
    udp: RwLock<Vec<Arc<UdpSocket>>>,
    tasks: tokio::sync::Mutex<JoinSet<()>>,
}

impl GossipSockets {
    /// Opens the sockets. Incoming traffic is dropped until [`Self::deliver_to`] is called.
    pub(super) fn open(config: GossipConfig, limiter: &StreamLimiter) -> io::Result<Self> {
        let inbox = ActiveInbox::default();
        let mut udp = Vec::new();
        let mut tasks = JoinSet::new();
        for address in &config.bind {
            let tcp = match bind(*address, Type::STREAM) {
                Err(error) if is_ipv6_unavailable(*address, &error) => continue,
                bound => TcpListener::from_std(bound?.into())?,
            };

            let socket = bind(*address, Type::DGRAM)?;
            let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_SIZE);
            let socket = Arc::new(UdpSocket::from_std(socket.into())?);
            udp.push(socket.clone());
            tasks.spawn(receive_packets(socket, inbox.clone()));
            let refused_streams = config.refused_streams.clone();
            tasks.spawn(accept_streams(tcp, limiter.clone(), refused_streams, inbox.clone()));
        }

        let address_book = AddressBook::default();
        address_book.set_local(vec![config.address.ip()]);
        Ok(Self {
            name: SmolStr::new(&config.node_name),
            config,
            address_book,
            inbox,
            udp: RwLock::new(udp),
            tasks: tokio::sync::Mutex::new(tasks),
        })
    }

    pub(super) fn deliver_to(&self, inbox: Inbox) {
        self.inbox.send_replace(Some(inbox));
    }

    /// Closes the sockets, and waits until their ports are free.
    pub(super) async fn close(&self) {
        self.udp.write().unwrap_or_else(PoisonError::into_inner).clear();
        self.tasks.lock().await.shutdown().await;
    }

    async fn send(&self, to: SocketAddr, packet: &[u8]) -> io::Result<usize> {
        let socket = {
            let sockets = self.udp.read().unwrap_or_else(PoisonError::into_inner);
            let is_same_family =
                |socket: &&Arc<UdpSocket>| socket.local_addr().is_ok_and(|local| local.is_ipv4() == to.is_ipv4());
            sockets.iter().find(is_same_family).cloned()
        };
        match socket {
            Some(socket) => socket.send_to(packet, to).await,
            None => Err(ErrorKind::NetworkUnreachable.into()),
        }
    }

    /// Opens a TCP stream from the address that peers know for this node. The stream's source address and port are
    /// first sent in an encrypted packet, so that the peer accepts it even if this IP has reached its connection limit.
    async fn connect(&self, to: SocketAddr) -> io::Result<GossipStream> {
        let new_socket = if to.is_ipv4() {
            TcpSocket::new_v4
        } else {
            TcpSocket::new_v6
        };
        let mut socket = new_socket()?;
        if let Some(source) = self.address_book.source_address(to) {
            match socket.bind(SocketAddr::new(source, 0)) {
                Ok(()) => self.announce_stream(socket.local_addr()?, to).await,
                // The address has just been removed, so let the kernel choose the source.
                Err(_) => socket = new_socket()?,
            }
        }
        Ok(GossipStream::new(socket.connect(to).await?, None))
    }

    async fn announce_stream(&self, stream: SocketAddr, to: SocketAddr) {
        let message: Message<SmolStr, SocketAddr> = Message::UserData(stream.to_string().into_bytes().into());
        let encoder = ProtoEncoder::new(MAX_PACKET_SIZE)
            .with_messages([message])
            .with_encryption(EncryptionAlgorithm::NoPadding, self.config.keys.primary);
        for packet in encoder.encode().flatten() {
            if self.send(to, packet.as_slice()).await.is_ok() {
                sleep(RESERVATION_DELAY).await;
            }
        }
    }
}

/// Connects one memberlist instance to the shared sockets.
pub(super) struct GossipTransport {
    sockets: Arc<GossipSockets>,
    packets: PacketSubscriber<SocketAddr, Instant>,
    streams: StreamSubscriber<SocketAddr, GossipStream>,
}

impl GossipTransport {
    /// Creates a transport and its inbox. The transport can send immediately, but only receives once the inbox is
    /// passed to [`GossipSockets::deliver_to`].
    pub(super) fn with_inbox(sockets: Arc<GossipSockets>) -> (Self, Inbox) {
        let (packet_producer, packets) = packet_stream::<Self>(MAX_QUEUED_PACKETS);
        let (stream_producer, streams) = promised_stream::<Self>();
        let inbox = Inbox {
            packets: packet_producer,
            streams: stream_producer,
        };
        let transport = Self {
            sockets,
            packets,
            streams,
        };
        (transport, inbox)
    }
}

impl Transport for GossipTransport {
    type Error = SocketError;
    type Id = SmolStr;
    type Address = SocketAddr;
    type ResolvedAddress = SocketAddr;
    type Resolver = TokioSocketAddrResolver;
    type Connection = GossipStream;
    type Runtime = TokioRuntime;
    type Options = Self;

    async fn new(transport: Self) -> Result<Self, SocketError> {
        Ok(transport)
    }

    async fn resolve(&self, address: &SocketAddr) -> Result<SocketAddr, SocketError> {
        Ok(*address)
    }

    fn local_id(&self) -> &SmolStr {
        &self.sockets.name
    }

    fn local_address(&self) -> &SocketAddr {
        &self.sockets.config.address
    }

    fn advertise_address(&self) -> &SocketAddr {
        &self.sockets.config.address
    }

    fn max_packet_size(&self) -> usize {
        MAX_PACKET_SIZE
    }

    fn header_overhead(&self) -> usize {
        0
    }

    fn blocked_address(&self, _: &SocketAddr) -> Result<(), SocketError> {
        Ok(())
    }

    async fn send_to(&self, to: &SocketAddr, packet: Payload) -> Result<(usize, Instant), SocketError> {
        let now = TokioRuntime::now();
        let mut sent = Err(ErrorKind::NetworkUnreachable.into());
        for member in self.sockets.address_book.destinations(*to) {
            for address in member {
                let result = self.sockets.send(address, packet.as_slice()).await;
                // Fall back to the other IP family only if there is no route. If a firewall rejects the packet, a
                // fallback would hide that this node is isolated in this family.
                let has_route = result.as_ref().map_err(io::Error::kind) != Err(ErrorKind::NetworkUnreachable);
                sent = sent.or(result);
                if has_route {
                    break;
                }
            }
        }

        Ok((sent?, now))
    }

    async fn open(&self, to: &SocketAddr, deadline: Instant) -> Result<GossipStream, SocketError> {
        if *to == ACTIVE_LIST_ADDRESS {
            let [near_end, far_end] = GossipStream::pair();
            deliver_stream(&self.sockets.inbox, *to, far_end).await;
            return Ok(near_end);
        }

        let mut last_error = ErrorKind::NetworkUnreachable.into();
        for address in self.sockets.address_book.destinations(*to).into_iter().flatten() {
            match timeout_at(deadline, self.sockets.connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last_error = error,
                Err(_) => return Err(SocketError(ErrorKind::TimedOut.into())),
            }
        }
        Err(SocketError(last_error))
    }

    fn packet(&self) -> PacketSubscriber<SocketAddr, Instant> {
        self.packets.clone()
    }

    fn stream(&self) -> StreamSubscriber<SocketAddr, GossipStream> {
        self.streams.clone()
    }

    fn packet_reliable(&self) -> bool {
        false
    }

    fn packet_secure(&self) -> bool {
        false
    }

    fn stream_secure(&self) -> bool {
        false
    }

    /// Closes the queues, but leaves the sockets open for the next memberlist instance.
    async fn shutdown(&self) -> Result<(), SocketError> {
        self.packets.close();
        self.streams.close();
        Ok(())
    }
}

/// Receives UDP packets and passes them to the active memberlist instance.
async fn receive_packets(socket: Arc<UdpSocket>, inbox: ActiveInbox) {
    let received = metrics::counter!("memberlist.packet.received");
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        // An error here reports that an earlier outgoing packet wasn't delivered, so it can be ignored.
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        received.increment(length.try_into().unwrap_or_default());

        let Some(packet @ [_, ..]) = buffer.get(..length) else {
            continue;
        };
        let packet = Packet::new(from, TokioRuntime::now(), Bytes::copy_from_slice(packet));
        // If there is no active memberlist instance, the packet is dropped.
        let inbox = inbox.borrow().clone();
        if let Some(inbox) = inbox {
            let _ = inbox.packets.send(packet).await;
        }
    }
}

/// Accepts TCP connections. Those that the limiter admits are passed to memberlist, and the rest are closed
/// immediately.
async fn accept_streams(listener: TcpListener, limiter: StreamLimiter, refused_streams: Counter, inbox: ActiveInbox) {
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a gossip stream");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        match limiter.admit(from) {
            Ok(permit) => deliver_stream(&inbox, from, GossipStream::new(stream, Some(permit))).await,
            Err(reason) if refused_streams.inc() == 0 => {
                tracing::warn!(from = %from.ip(), "refused a gossip stream: {reason}; further ones are not logged");
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use memberlist::transport::Connection;

    use super::*;
    use crate::allowlist::PeerAllowlist;
    use crate::gossip::NodeMeta;

    fn member(name: &str, ip: &str, subnets: &[&str]) -> (String, Member) {
        let subnets = subnets.iter().map(|text| text.parse().unwrap()).collect();
        Member::for_test(
            name,
            ip,
            NodeMeta {
                subnets,
                ..NodeMeta::default()
            },
        )
        .into_entry()
    }

    #[test]
    fn destinations_follow_moved_member() {
        let address_book = AddressBook::default();
        let gossip_addr = |text: &str| SocketAddr::new(text.parse().unwrap(), 7934);
        let first = gossip_addr("192.0.2.1");
        assert_eq!(address_book.destinations(first), [[first]], "one that is no member yet");

        let live_members: LiveMembers = [
            // Node "a" started with 192.0.2.1, which now belongs to node "b".
            member("a", "192.0.2.7", &["192.0.2.7/24", "2001:db8::7/64"]),
            member("b", "192.0.2.1", &["192.0.2.1/24"]),
        ]
        .into();
        let initial_addresses = [("a", first), ("b", first), ("gone", gossip_addr("192.0.2.9"))];
        address_book.set_members(&live_members, initial_addresses.into_iter());
        let expected = [vec![gossip_addr("192.0.2.7"), gossip_addr("2001:db8::7")], vec![first]];
        assert_eq!(address_book.destinations(first), expected);
        assert_eq!(
            address_book.destinations(gossip_addr("192.0.2.9")),
            [[gossip_addr("192.0.2.9")]]
        );

        assert_eq!(address_book.source_address(first), None);
        address_book.set_local(
            ["2001:db8::3", "192.0.2.3", "2001:db8::4"]
                .map(|ip| ip.parse().unwrap())
                .into(),
        );
        assert_eq!(address_book.source_address(first), Some(gossip_addr("192.0.2.3").ip()));
        assert_eq!(
            address_book.source_address(gossip_addr("2001:db8::7")),
            Some(gossip_addr("2001:db8::3").ip())
        );
    }

    #[tokio::test]
    async fn stream_from_unknown_address_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (allowlist, refused_streams) = (PeerAllowlist::default(), Counter::default());
        let (producer, streams) = promised_stream::<GossipTransport>();
        let inbox = ActiveInbox::default();
        inbox.send_replace(Some(Inbox {
            packets: packet_stream::<GossipTransport>(1).0,
            streams: producer,
        }));
        tokio::spawn(accept_streams(
            listener,
            StreamLimiter::new(allowlist.clone()),
            refused_streams.clone(),
            inbox,
        ));

        let _caller = TcpSocket::new_v4().unwrap().connect(address).await.unwrap();
        streams.recv().await.unwrap();

        allowlist.set([].into());
        let caller = TcpSocket::new_v4().unwrap().connect(address).await.unwrap();
        let read = GossipStream::new(caller, None).read(&mut [0]).await;
        assert!(read.is_err(), "{read:?}");
        assert_eq!((refused_streams.get(), streams.len()), (1, 0));
    }
}
