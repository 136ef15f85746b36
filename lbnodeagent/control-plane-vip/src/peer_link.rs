//! The UDP socket that the nodes communicate over, and the checks that an incoming message must pass.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::Context;
use decisions::Uptime;
use linux::neighbor::Mac;
use liveness::detector::ReplayWindow;
use nix::sys::socket::{setsockopt, sockopt};
use prometheus_client::metrics::counter::Counter;
use socket2::{Domain, SockFilter, Socket, Type};

use crate::election::{BEACON_INTERVAL, NodeStatus};
use crate::message::{
    Beacon, ClientConnection, DecodeError, MAX_CLIENTS_PER_MESSAGE, MAX_MESSAGE_LEN, MessageBody, MessageCodec,
    PeerMessage,
};
use crate::segment::Segment;

pub(crate) const BEACON_PORT: u16 = 7937;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Messages are sent with this TTL, and only accepted with it. That proves that they haven't crossed a router (RFC
/// 5082).
const LINK_TTL: u32 = 255;
/// `SKF_NET_OFF` from `linux/filter.h`, which lets a socket filter read the IP header.
const NETWORK_HEADER_OFFSET: u32 = 0u32.wrapping_sub(0x10_0000);
/// The socket buffer size in bytes. The kernel doubles it, which leaves room for four full client lists.
const SOCKET_BUFFER_SIZE: usize = 1 << 20;
/// The maximum number of messages to read in one step, so that a flood can't stall the election.
const MAX_READS_PER_STEP: usize = 512;

const MAX_PEERS: usize = 16;
/// How long a peer stays verified after its last beacon. This is longer than the election's own timeout for a peer.
const PEER_RETENTION: Duration = Duration::from_secs(15);
pub(crate) const MAX_SESSIONS: usize = 32;
const SESSION_RETENTION: Duration = Duration::from_secs(2);
/// A warning is logged if this many consecutive beacons from a peer don't list this node's session.
const MAX_ONE_WAY_BEACONS: u32 = 20;
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// A peer that has proven that it receives this node's beacons.
#[derive(Clone, Copy, Debug)]
struct VerifiedPeer {
    session: u64,
    mac: Mac,
    beacon_at: Uptime,
    one_way_beacons: u32,
}

pub(crate) struct PeerLink {
    socket: tokio::net::UdpSocket,
    codec: MessageCodec,
    segment: Segment,
    session: u64,
    sequence: u64,
    replay_window: ReplayWindow,
    /// The session IDs of all recent beacons, including unverified ones, each with the time of its latest beacon.
    sessions: BTreeMap<u64, Uptime>,
    peers: BTreeMap<IpAddr, VerifiedPeer>,
    last_beacon: Option<(Beacon, Uptime)>,
    refused: Counter,
    next_warning_at: Uptime,
}

impl PeerLink {
    pub(crate) fn open(segment: &Segment, codec: MessageCodec, refused: Counter) -> anyhow::Result<Self> {
        let socket = open_link_socket(segment, BEACON_PORT)?;
        // Failures are ignored, because small buffers only cause very long client lists to lose some messages.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_SIZE);
        let _ = setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER_SIZE);

        Ok(Self {
            socket: tokio::net::UdpSocket::from_std(socket)?,
            codec,
            segment: segment.clone(),
            session: getrandom::u64().map_err(|error| anyhow::anyhow!("cannot generate a random number: {error}"))?,
            sequence: 0,
            replay_window: ReplayWindow::default(),
            sessions: BTreeMap::new(),
            peers: BTreeMap::new(),
            last_beacon: None,
            refused,
            next_warning_at: Uptime::ZERO,
        })
    }

    pub(crate) async fn readable(&self) {
        let _ = self.socket.readable().await;
    }

    /// Reads the pending messages, and returns those from verified peers.
    pub(crate) fn receive(&mut self, now: Uptime) -> Vec<PeerMessage> {
        self.sessions.retain(|_, at| now < *at + SESSION_RETENTION);
        self.peers.retain(|_, peer| now < peer.beacon_at + PEER_RETENTION);

        let mut messages = Vec::new();
        let mut buffer = [0; MAX_MESSAGE_LEN + 1];
        for _ in 0..MAX_READS_PER_STEP {
            let Ok((length, from)) = self.socket.try_recv_from(&mut buffer) else {
                break;
            };
            match self.codec.decode(buffer.get(..length).unwrap_or_default()) {
                Ok(message) => messages.extend(self.verify(now, &message).then_some(message)),
                Err(DecodeError::OtherAddress) => {}
                Err(error) => {
                    self.refused.inc();
                    if now >= self.next_warning_at {
                        self.next_warning_at = now + WARNING_INTERVAL;
                        tracing::warn!(from = %from.ip(), "dropped a message: {error}");
                    }
                }
            }
        }
        messages
    }

    /// Whether to accept a correctly signed message. It must not be a replay, and its sender must have listed this
    /// node's session in a beacon.
    fn verify(&mut self, now: Uptime, message: &PeerMessage) -> bool {
        let sender = message.sender;
        let session = message.session;
        let own = self.segment.own_address;
        let is_neighbor = sender != own.addr() && own.contains(&sender);
        if !is_neighbor || !self.replay_window.check_and_record(session, message.sequence) {
            return false;
        }

        let is_verified = self.peers.get(&sender).is_some_and(|peer| peer.session == session);
        let MessageBody::Beacon(beacon) = &message.body else {
            return is_verified;
        };
        if self.sessions.len() < MAX_SESSIONS || self.sessions.contains_key(&session) {
            self.sessions.insert(session, now);
        }

        let has_room = self.peers.len() < MAX_PEERS || self.peers.contains_key(&sender);
        let is_two_way = beacon.sessions.contains(&self.session);
        if !(is_verified || (has_room && is_two_way)) {
            return false;
        }

        let previous = self.peers.get(&sender).filter(|_| !is_two_way);
        let one_way_beacons = previous.map_or(0, |peer| peer.one_way_beacons.saturating_add(1));
        if one_way_beacons == MAX_ONE_WAY_BEACONS {
            tracing::warn!("the node {sender} does not receive this node's beacons: open UDP port {BEACON_PORT} there");
        }
        let peer = VerifiedPeer {
            session,
            mac: beacon.mac,
            beacon_at: now,
            one_way_beacons,
        };
        self.peers.insert(sender, peer);
        true
    }

    pub(crate) fn peer_mac(&self, peer: IpAddr) -> Option<Mac> {
        self.peers.get(&peer).map(|peer| peer.mac)
    }

    /// Broadcasts a beacon if its contents have changed or the interval has passed. Returns when the next one is due.
    pub(crate) fn send_beacon(&mut self, now: Uptime, status: NodeStatus) -> Uptime {
        let beacon = Beacon {
            status,
            mac: self.segment.mac,
            sessions: self.sessions.keys().copied().collect(),
        };
        if let Some((last, sent_at)) = &self.last_beacon
            && *last == beacon
            && now < *sent_at + BEACON_INTERVAL
        {
            return *sent_at + BEACON_INTERVAL;
        }

        let everyone = match self.segment.own_address.addr() {
            IpAddr::V4(_) => Ipv4Addr::BROADCAST.into(),
            IpAddr::V6(_) => ALL_NODES.into(),
        };
        self.send(MessageBody::Beacon(beacon.clone()), &[everyone]);
        self.last_beacon = Some((beacon, now));
        now + BEACON_INTERVAL
    }

    /// Sends the client list to each of `peers`. An empty list is sent too, as a single message.
    pub(crate) fn send_clients(&mut self, connections: &[ClientConnection], peers: &[IpAddr]) {
        let empty = connections.is_empty().then_some(connections);
        for part in connections.chunks(MAX_CLIENTS_PER_MESSAGE).chain(empty) {
            self.send(MessageBody::Clients(part.to_vec()), peers);
        }
    }

    /// Send errors are treated like packet loss and ignored, because every message is repeated later.
    fn send(&mut self, body: MessageBody, receivers: &[IpAddr]) {
        self.sequence += 1;
        let sender = self.segment.own_address.addr();
        let bytes = self.codec.encode(&PeerMessage {
            sender,
            session: self.session,
            sequence: self.sequence,
            body,
        });

        let socket = socket2::SockRef::from(&self.socket);
        for receiver in receivers {
            let _ = socket.send_to(&bytes, &SocketAddr::new(*receiver, BEACON_PORT).into());
        }
    }
}

/// Opens a non-blocking UDP socket that exchanges packets only with hosts on the segment's link.
pub(crate) fn open_link_socket(segment: &Segment, port: u16) -> anyhow::Result<UdpSocket> {
    bind_to_link(segment, port).with_context(|| format!("cannot listen on UDP port {port} of {}", segment.interface))
}

fn bind_to_link(segment: &Segment, port: u16) -> io::Result<UdpSocket> {
    let is_v4 = segment.own_address.addr().is_ipv4();
    let address = match segment.own_address.addr() {
        IpAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)),
        IpAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)),
    };

    // Classic BPF: load the TTL or hop limit, compare it, and accept or drop the packet.
    let ttl_filter = [
        SockFilter::new(0x30, 0, 0, NETWORK_HEADER_OFFSET + if is_v4 { 8 } else { 7 }),
        SockFilter::new(0x15, 0, 1, LINK_TTL),
        SockFilter::new(0x06, 0, 0, u32::MAX),
        SockFilter::new(0x06, 0, 0, 0),
    ];

    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
    socket.attach_filter(&ttl_filter)?;
    socket.bind_device(Some(segment.interface.as_bytes()))?;
    if is_v4 {
        socket.set_broadcast(true)?;
        socket.set_ttl_v4(LINK_TTL)?;
    } else {
        socket.set_only_v6(true)?;
        socket.set_unicast_hops_v6(LINK_TTL)?;
        socket.set_multicast_hops_v6(LINK_TTL)?;
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}
