//! Gossip's sockets: UDP and TCP on every address of the node, IPv4 and IPv6.
//!
//! memberlist knows each member by the one address that its agent had at start, and that address never changes for it. Where a member
//! is reached now, [`Routes`] says: at the address that it has changed to, or at one of the other family if there is no route to the
//! first.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket as StdUdpSocket};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use memberlist::agnostic::RuntimeLite;
use memberlist::bytes::Bytes;
use memberlist::proto::{EncryptionAlgorithm, Message, Payload, ProtoEncoder, SecretKey};
use memberlist::tokio::{TokioRuntime, TokioSocketAddrResolver};
use memberlist::transport::{
    Packet, PacketProducer, PacketSubscriber, StreamProducer, StreamSubscriber, Transport, TransportError,
    packet_stream, promised_stream,
};
use prometheus_client::metrics::counter::Counter;
use smol_str::SmolStr;
use socket2::Type;
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout_at};

use super::admission::{Admission, Refused, Stream};
use super::{Living, Member};
use crate::liveness::sockets::{bind, is_without_ipv6};

/// Packets that wait to be read. Each may have 64 KiB, whoever sent it, so all of them have 8 MiB; the kernel keeps more.
const PACKETS_WAITING: usize = 128;
/// Size of a socket's receive buffer, if the kernel allows that much.
const RECEIVE_BUFFER: usize = 2 << 20;
/// Payload of the largest packet that memberlist sends: an Ethernet frame without the headers of IPv6 and UDP.
const MAX_PACKET: usize = 1500 - 40 - 8;
/// Time for a peer to read the announcement of a stream before the stream comes.
const ANNOUNCED: Duration = Duration::from_millis(10);
/// Pause after a connection could not be accepted, as when there are too many open files.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

type Instant = <TokioRuntime as RuntimeLite>::Instant;

/// A socket operation that failed.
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

/// Where members are reached, and from which addresses this node calls them. Cheap to clone; all clones are one.
#[derive(Clone, Debug, Default)]
pub(super) struct Routes(Arc<RwLock<Table>>);

#[derive(Debug, Default)]
struct Table {
    /// This node's addresses. Streams come from the first one of their family, by which peers know this node.
    own: Vec<IpAddr>,
    /// By the address that memberlist knows: for each member that started with it, the addresses to try, in this order. There are
    /// two such members if one has changed its address and another node has it now.
    members: HashMap<SocketAddr, Vec<Vec<SocketAddr>>>,
}

impl Routes {
    /// Sets this node's addresses.
    pub(super) fn set_own(&self, own: Vec<IpAddr>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).own = own;
    }

    /// Takes note of the members. `known_by` are the addresses that memberlist knows.
    pub(super) fn set_members<'a>(&self, living: &Living, known_by: impl Iterator<Item = (&'a str, SocketAddr)>) {
        let mut members: HashMap<SocketAddr, Vec<Vec<SocketAddr>>> = HashMap::new();
        for (name, address) in known_by {
            if let Some(member) = living.get(name) {
                members.entry(address).or_default().push(addresses(member));
            }
        }
        self.0.write().unwrap_or_else(PoisonError::into_inner).members = members;
    }

    /// The addresses to try for each member that memberlist knows by this one.
    fn to(&self, address: SocketAddr) -> Vec<Vec<SocketAddr>> {
        let table = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let known = table.members.get(&address);
        known.cloned().unwrap_or_else(|| vec![vec![address]])
    }

    fn source(&self, to: SocketAddr) -> Option<IpAddr> {
        let table = self.0.read().unwrap_or_else(PoisonError::into_inner);
        table.own.iter().copied().find(|own| own.is_ipv4() == to.is_ipv4())
    }
}

/// Where a member gossips, then its addresses of the other family.
fn addresses(member: &Member) -> Vec<SocketAddr> {
    let others = member.meta.subnets.iter().map(ipnet::IpNet::addr);
    let others = others.filter(|ip| ip.is_ipv4() != member.addr.is_ipv4());
    let others = others.map(|ip| SocketAddr::new(ip, member.addr.port()));
    std::iter::once(member.addr).chain(others).collect()
}

/// Whether this node has an address, as far as the kernel's routes say.
pub(super) fn is_own(address: IpAddr) -> bool {
    let source = || {
        let any = SocketAddr::new(unspecified(address.is_ipv4()), 0);
        let socket = StdUdpSocket::bind(any)?;
        // Sends nothing.
        socket.connect((address, super::PORT))?;
        socket.local_addr()
    };
    // Sources of loopback are all one.
    address.is_loopback() || source().is_ok_and(|source| source.ip() == address)
}

fn unspecified(is_ipv4: bool) -> IpAddr {
    if is_ipv4 {
        IpAddr::from([0; 4])
    } else {
        IpAddr::from([0_u16; 8])
    }
}

/// Settings of [`Sockets`].
#[derive(Debug)]
pub(super) struct Options {
    /// Name of this node.
    pub(super) name: SmolStr,
    /// The address by which memberlist knows this node.
    pub(super) address: SocketAddr,
    /// Addresses to listen on. IPv6 ones are left out if the kernel has no IPv6.
    pub(super) bind: Vec<SocketAddr>,
    pub(super) routes: Routes,
    pub(super) admission: Admission,
    /// Counts streams that were refused.
    pub(super) refused: Counter,
    /// Encrypts announcements of streams.
    pub(super) key: SecretKey,
}

/// The open sockets.
pub(super) struct Sockets {
    options: Options,
    packets: PacketSubscriber<SocketAddr, Instant>,
    streams: StreamSubscriber<SocketAddr, Stream>,
    /// Empty after the end.
    udp: RwLock<Vec<Arc<UdpSocket>>>,
    tasks: tokio::sync::Mutex<JoinSet<()>>,
}

impl Sockets {
    async fn send(&self, to: SocketAddr, packet: &[u8]) -> io::Result<usize> {
        let socket = {
            let sockets = self.udp.read().unwrap_or_else(PoisonError::into_inner);
            let is_fit = |socket: &&Arc<UdpSocket>| socket.local_addr().is_ok_and(|own| own.is_ipv4() == to.is_ipv4());
            sockets.iter().find(is_fit).cloned()
        };
        match socket {
            Some(socket) => socket.send_to(packet, to).await,
            None => Err(ErrorKind::NetworkUnreachable.into()),
        }
    }

    /// Connects from the address by which peers know this node, and announces the stream before, so that it gets in however many
    /// others come from there.
    async fn connect(&self, to: SocketAddr) -> io::Result<Stream> {
        let new = || {
            if to.is_ipv4() {
                TcpSocket::new_v4()
            } else {
                TcpSocket::new_v6()
            }
        };
        let mut socket = new()?;
        if let Some(source) = self.options.routes.source(to) {
            match socket.bind(SocketAddr::new(source, 0)) {
                Ok(()) => self.announce(socket.local_addr()?, to).await,
                // The address has just gone: the kernel chooses another one.
                Err(_) => socket = new()?,
            }
        }
        Ok(Stream::new(socket.connect(to).await?, None))
    }

    async fn announce(&self, stream: SocketAddr, to: SocketAddr) {
        let message: Message<SmolStr, SocketAddr> = Message::UserData(stream.to_string().into_bytes().into());
        let encoder = ProtoEncoder::new(MAX_PACKET)
            .with_messages([message])
            .with_encryption(EncryptionAlgorithm::NoPadding, self.options.key);
        for packet in encoder.encode().flatten() {
            if self.send(to, packet.as_slice()).await.is_ok() {
                sleep(ANNOUNCED).await;
            }
        }
    }
}

impl Transport for Sockets {
    type Error = SocketError;
    type Id = SmolStr;
    type Address = SocketAddr;
    type ResolvedAddress = SocketAddr;
    type Resolver = TokioSocketAddrResolver;
    type Connection = Stream;
    type Runtime = TokioRuntime;
    type Options = Options;

    async fn new(options: Options) -> Result<Self, SocketError> {
        let (packet_sender, packets) = packet_stream::<Self>(PACKETS_WAITING);
        let (stream_sender, streams) = promised_stream::<Self>();
        let (mut udp, mut tasks) = (Vec::new(), JoinSet::new());
        for address in &options.bind {
            let tcp = match bind(*address, Type::STREAM) {
                Err(error) if is_without_ipv6(*address, &error) => continue,
                bound => TcpListener::from_std(bound?.into())?,
            };
            let socket = bind(*address, Type::DGRAM)?;
            let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER);
            let socket = Arc::new(UdpSocket::from_std(socket.into())?);
            udp.push(socket.clone());
            tasks.spawn(receive(socket, packet_sender.clone()));
            let (admission, refused) = (options.admission.clone(), options.refused.clone());
            tasks.spawn(accept(tcp, admission, refused, stream_sender.clone()));
        }
        Ok(Self {
            options,
            packets,
            streams,
            udp: RwLock::new(udp),
            tasks: tokio::sync::Mutex::new(tasks),
        })
    }

    async fn resolve(&self, address: &SocketAddr) -> Result<SocketAddr, SocketError> {
        Ok(*address)
    }

    fn local_id(&self) -> &SmolStr {
        &self.options.name
    }

    fn local_address(&self) -> &SocketAddr {
        &self.options.address
    }

    fn advertise_address(&self) -> &SocketAddr {
        &self.options.address
    }

    fn max_packet_size(&self) -> usize {
        MAX_PACKET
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
        for member in self.options.routes.to(*to) {
            for address in member {
                let result = self.send(address, packet.as_slice()).await;
                // A packet that a filter rejects must not go by the other family: this node is cut off in this one, and has to notice.
                let has_route = result.as_ref().map_err(io::Error::kind) != Err(ErrorKind::NetworkUnreachable);
                sent = sent.or(result);
                if has_route {
                    break;
                }
            }
        }
        Ok((sent?, now))
    }

    async fn open(&self, to: &SocketAddr, deadline: Instant) -> Result<Stream, SocketError> {
        let mut last = ErrorKind::NetworkUnreachable.into();
        for address in self.options.routes.to(*to).into_iter().flatten() {
            match timeout_at(deadline, self.connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last = error,
                Err(_) => return Err(SocketError(ErrorKind::TimedOut.into())),
            }
        }
        Err(SocketError(last))
    }

    fn packet(&self) -> PacketSubscriber<SocketAddr, Instant> {
        self.packets.clone()
    }

    fn stream(&self) -> StreamSubscriber<SocketAddr, Stream> {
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

    /// Returns when the ports are free.
    async fn shutdown(&self) -> Result<(), SocketError> {
        self.udp.write().unwrap_or_else(PoisonError::into_inner).clear();
        self.tasks.lock().await.shutdown().await;
        Ok(())
    }
}

/// Hands packets to memberlist, until that has ended.
async fn receive(socket: Arc<UdpSocket>, packets: PacketProducer<SocketAddr, Instant>) {
    let received = metrics::counter!("memberlist.packet.received");
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        // An error is one of an earlier packet that nobody took.
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        received.increment(length.try_into().unwrap_or_default());
        let Some(packet @ [_, ..]) = buffer.get(..length) else {
            continue;
        };
        let packet = Packet::new(from, TokioRuntime::now(), Bytes::copy_from_slice(packet));
        if packets.send(packet).await.is_err() {
            return;
        }
    }
}

/// Hands streams to memberlist that may come in, and closes all others at once.
async fn accept(
    listener: TcpListener,
    admission: Admission,
    refused: Counter,
    streams: StreamProducer<SocketAddr, Stream>,
) {
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a gossip stream");
                sleep(ACCEPT_AGAIN).await;
                continue;
            }
        };
        let pass = match admission.admit(from) {
            Ok(pass) => pass,
            Err(reason) => {
                if refused.inc() == 0 {
                    log_refused(from.ip(), reason);
                }
                continue;
            }
        };
        if streams.send(from, Stream::new(stream, Some(pass))).await.is_err() {
            return;
        }
    }
}

fn log_refused(from: IpAddr, reason: Refused) {
    match reason {
        Refused::Unknown => {
            tracing::warn!(%from, "refused a gossip stream: its address belongs to no Node; further ones are not logged");
        }
        Refused::Full => {
            tracing::warn!(%from, "refused a gossip stream: too many are open; further ones are not logged");
        }
    }
}

#[cfg(test)]
mod tests {
    use memberlist::transport::Connection;

    use super::*;
    use crate::liveness::allowlist::PeerAllowlist;
    use crate::liveness::members::Meta;

    fn member(address: &str, subnets: &[&str]) -> Member {
        Member {
            name: address.into(),
            addr: address.parse().unwrap(),
            meta: Meta {
                subnets: subnets.iter().map(|text| text.parse().unwrap()).collect(),
                ..Meta::default()
            },
        }
    }

    #[test]
    fn a_member_is_reached_where_it_is_now_and_by_the_other_family_if_there_is_no_route() {
        let routes = Routes::default();
        let port = |text: &str| SocketAddr::new(text.parse().unwrap(), 7934);
        let first = port("192.0.2.1");
        assert_eq!(routes.to(first), [[first]], "one that is no member yet");
        let living: Living = [
            // The node had the address 192.0.2.1, which the second one has now.
            (
                "a".into(),
                member("192.0.2.7:7934", &["192.0.2.7/24", "2001:db8::7/64"]),
            ),
            ("b".into(), member("192.0.2.1:7934", &["192.0.2.1/24"])),
        ]
        .into();
        let known_by = [("a", first), ("b", first), ("gone", port("192.0.2.9"))];
        routes.set_members(&living, known_by.into_iter());
        let expected = [vec![port("192.0.2.7"), port("2001:db8::7")], vec![first]];
        assert_eq!(routes.to(first), expected);
        assert_eq!(routes.to(port("192.0.2.9")), [[port("192.0.2.9")]]);
        assert_eq!(routes.source(first), None);
        routes.set_own(
            ["2001:db8::3", "192.0.2.3", "2001:db8::4"]
                .map(|ip| ip.parse().unwrap())
                .into(),
        );
        assert_eq!(routes.source(first), Some(port("192.0.2.3").ip()));
        assert_eq!(routes.source(port("2001:db8::7")), Some(port("2001:db8::3").ip()));
    }

    #[tokio::test]
    async fn a_stream_from_an_address_of_no_node_is_closed_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (known, refused) = (PeerAllowlist::default(), Counter::default());
        let (sender, streams) = promised_stream::<Sockets>();
        tokio::spawn(accept(listener, Admission::new(known.clone()), refused.clone(), sender));
        let _caller = TcpSocket::new_v4().unwrap().connect(address).await.unwrap();
        streams.recv().await.unwrap();
        known.set([].into());
        let caller = TcpSocket::new_v4().unwrap().connect(address).await.unwrap();
        let read = Stream::new(caller, None).read(&mut [0]).await;
        assert!(read.is_err(), "{read:?}");
        assert_eq!((refused.get(), streams.len()), (1, 0));
    }
}
