//! Listens on packet sockets (`packet(7)`) for *claims*: ARP and NDP packets that show that a host is using an address.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use decisions::placement::neighbor::frame::{DUMMY_ADDRESS, Mac, is_conflict_probe, parse_address_claim};
use nix::sys::socket::{LinkAddr, recvfrom};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_IPV6: u16 = 0x86dd;

// Classic BPF opcodes (`linux/filter.h`). The filters let the kernel drop irrelevant frames without waking the process.
const BPF_LOAD_BYTE: u16 = 0x30;
const BPF_JEQ_K: u16 = 0x15;
const BPF_RET: u16 = 0x06;
/// `SKF_AD_OFF + SKF_AD_PKTTYPE`, which loads the packet type: whether the frame is for this host, broadcast, and so
/// on.
const PKTTYPE_OFFSET: u32 = 0u32.wrapping_sub(0x1000) + 4;
/// The packet type of a frame that is addressed to another host (`linux/if_packet.h`). These frames can be frequent,
/// because all nodes probe a dead node at once, and a switch floods frames for an unknown host.
const PACKET_OTHERHOST: u32 = 3;
const ACCEPT_FRAME: u32 = 0x4_0000;
/// This is more frames than the smallest possible socket buffer can hold, so one read empties it.
const MAX_SENDER_FRAMES: usize = 16;

/// Accepts all ARP packets, except those addressed to another host.
const ARP_FILTER: [SockFilter; 4] = [
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, PKTTYPE_OFFSET),
    SockFilter::new(BPF_JEQ_K, 1, 0, PACKET_OTHERHOST),
    SockFilter::new(BPF_RET, 0, 0, ACCEPT_FRAME),
    SockFilter::new(BPF_RET, 0, 0, 0),
];

/// Accepts neighbour solicitations and advertisements (`ICMPv6` types 135 and 136) without extension headers, except
/// those addressed to another host.
const NEIGHBOR_DISCOVERY_FILTER: [SockFilter; 9] = [
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, PKTTYPE_OFFSET),
    SockFilter::new(BPF_JEQ_K, 6, 0, PACKET_OTHERHOST),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 14 + 6),
    SockFilter::new(BPF_JEQ_K, 0, 4, 58),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 14 + 40),
    SockFilter::new(BPF_JEQ_K, 1, 0, 135),
    SockFilter::new(BPF_JEQ_K, 0, 1, 136),
    SockFilter::new(BPF_RET, 0, 0, ACCEPT_FRAME),
    SockFilter::new(BPF_RET, 0, 0, 0),
];

const BPF_LOAD_WORD: u16 = 0x20;
const BPF_TAX: u16 = 0x07;
const BPF_JEQ_X: u16 = 0x1d;
const BPF_JSET_K: u16 = 0x45;

/// Accepts gratuitous ARP, in which the sender IP and the target IP are equal.
const GRATUITOUS_ARP_FILTER: [SockFilter; 8] = [
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, PKTTYPE_OFFSET),
    SockFilter::new(BPF_JEQ_K, 5, 0, PACKET_OTHERHOST),
    SockFilter::new(BPF_LOAD_WORD, 0, 0, 14 + 14),
    SockFilter::new(BPF_TAX, 0, 0, 0),
    SockFilter::new(BPF_LOAD_WORD, 0, 0, 14 + 24),
    SockFilter::new(BPF_JEQ_X, 0, 1, 0),
    SockFilter::new(BPF_RET, 0, 0, ACCEPT_FRAME),
    SockFilter::new(BPF_RET, 0, 0, 0),
];

/// Accepts neighbour advertisements that don't have the Solicited flag (RFC 4861 section 4.4).
const UNSOLICITED_NA_FILTER: [SockFilter; 10] = [
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, PKTTYPE_OFFSET),
    SockFilter::new(BPF_JEQ_K, 7, 0, PACKET_OTHERHOST),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 14 + 6),
    SockFilter::new(BPF_JEQ_K, 0, 5, 58),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 14 + 40),
    SockFilter::new(BPF_JEQ_K, 0, 3, 136),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 14 + 40 + 4),
    SockFilter::new(BPF_JSET_K, 1, 0, 0x40),
    SockFilter::new(BPF_RET, 0, 0, ACCEPT_FRAME),
    SockFilter::new(BPF_RET, 0, 0, 0),
];

/// The target of *beacons*, which are ARP probes that a node sends to show that it is present on a link where it has no
/// IP.
pub const BEACON_ADDRESS: Ipv4Addr = DUMMY_ADDRESS;
const PACKET_HOST: u32 = 0;

/// Accepts ARP requests for [`BEACON_ADDRESS`], and ARP replies to this host.
const ARP_ANSWER_FILTER: [SockFilter; 8] = [
    SockFilter::new(BPF_LOAD_WORD, 0, 0, 14 + 24),
    SockFilter::new(BPF_JEQ_K, 4, 0, BEACON_ADDRESS.to_bits()),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, PKTTYPE_OFFSET),
    SockFilter::new(BPF_JEQ_K, 0, 3, PACKET_HOST),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 14 + 7),
    SockFilter::new(BPF_JEQ_K, 0, 1, 2),
    SockFilter::new(BPF_RET, 0, 0, ACCEPT_FRAME),
    SockFilter::new(BPF_RET, 0, 0, 0),
];

/// Accepts neighbour advertisements to this host. The hop limit must be 255, which proves that the sender is on the
/// link.
const SOLICITED_NA_FILTER: [SockFilter; 10] = [
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 14 + 6),
    SockFilter::new(BPF_JEQ_K, 0, 7, 58),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 14 + 7),
    SockFilter::new(BPF_JEQ_K, 0, 5, 255),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 14 + 40),
    SockFilter::new(BPF_JEQ_K, 0, 3, 136),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, PKTTYPE_OFFSET),
    SockFilter::new(BPF_JEQ_K, 0, 1, PACKET_HOST),
    SockFilter::new(BPF_RET, 0, 0, ACCEPT_FRAME),
    SockFilter::new(BPF_RET, 0, 0, 0),
];

/// An ARP reply or a neighbour advertisement.
#[derive(Clone, Copy, Debug)]
pub struct NeighborReply {
    pub link: u32,
    pub ip: IpAddr,
    pub mac: Mac,
    /// Whether this is the reply to an ordinary ARP request rather than to a probe. Such a reply may come from a switch
    /// with ARP suppression.
    pub is_to_arp_request: bool,
}

/// Receives the ARP or NDP packets that show that a host is using an address. It covers one IP family, on all links in
/// its network namespace. A listener for all such packets would frequently wake an idle process, so only keep one open
/// during a probe.
#[derive(Debug)]
pub struct ClaimListener(Socket);

impl ClaimListener {
    /// Starts listening for all ARP packets if `is_v4` is set, or else for all neighbour solicitations and
    /// advertisements.
    ///
    /// # Errors
    /// Fails without the `NET_RAW` capability.
    pub fn open(is_v4: bool) -> io::Result<Self> {
        Self::with_filters(is_v4, &ARP_FILTER, &NEIGHBOR_DISCOVERY_FILTER)
    }

    /// Listens only for gratuitous ARP or unsolicited neighbour advertisements.
    ///
    /// # Errors
    /// Fails without the `NET_RAW` capability.
    pub fn open_unsolicited(is_v4: bool) -> io::Result<Self> {
        Self::with_filters(is_v4, &GRATUITOUS_ARP_FILTER, &UNSOLICITED_NA_FILTER)
    }

    /// Listens only for replies to this host, and for the ARP probes with which other nodes show that they are on a
    /// link.
    pub fn open_answers(is_v4: bool) -> io::Result<Self> {
        Self::with_filters(is_v4, &ARP_ANSWER_FILTER, &SOLICITED_NA_FILTER)
    }

    /// Listens for any IP packet from the host with this MAC address. The receive buffer is minimal, so the kernel only
    /// keeps a few.
    pub fn open_sender(is_v4: bool, mac: Mac) -> io::Result<Self> {
        let ethertype = if is_v4 { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 };
        let listener = Self::with_ethertype(ethertype, &sender_filter(mac))?;
        listener.0.set_recv_buffer_size(0)?;
        Ok(listener)
    }

    pub fn select_sender(&self, mac: Mac) -> io::Result<()> {
        self.0.attach_filter(&sender_filter(mac))
    }

    fn with_filters(is_v4: bool, arp_filter: &[SockFilter], ipv6_filter: &[SockFilter]) -> io::Result<Self> {
        if is_v4 {
            Self::with_ethertype(ETHERTYPE_ARP, arp_filter)
        } else {
            Self::with_ethertype(ETHERTYPE_IPV6, ipv6_filter)
        }
    }

    fn with_ethertype(ethertype: u16, filter: &[SockFilter]) -> io::Result<Self> {
        // `packet(7)` expects the protocol in network byte order.
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
        socket.attach_filter(filter)?;
        Ok(Self(socket))
    }

    /// Reads up to `max_frames` pending frames, and yields the link index, IP and MAC address of each claim among them.
    pub fn read_claims(&self, max_frames: usize) -> impl Iterator<Item = (u32, IpAddr, Mac)> {
        let claims = self.read_frames(max_frames, parse_address_claim);
        claims.map(|(link, (ip, mac))| (link, ip, mac))
    }

    /// Like [`Self::read_claims`], but skips conflict probes from `senders`.
    pub(crate) fn read_claims_except_probes(
        &self,
        max_frames: usize,
        senders: &BTreeSet<Mac>,
    ) -> impl Iterator<Item = (u32, IpAddr, Mac)> {
        let claims = self.read_frames(max_frames, |frame| {
            parse_address_claim(frame).filter(|(_, mac)| !(is_conflict_probe(frame) && senders.contains(mac)))
        });
        claims.map(|(link, (ip, mac))| (link, ip, mac))
    }

    /// Like [`Self::read_claims`], but also reports which ARP replies answer an ordinary request.
    pub fn read_replies(&self, max_frames: usize) -> impl Iterator<Item = NeighborReply> {
        let replies = self.read_frames(max_frames, |frame| {
            // The reply's target IP is the request's sender IP.
            let has_target_ip = frame.get(14 + 24..14 + 28).is_some_and(|ip| ip != [0; 4]);
            Some((parse_address_claim(frame)?, has_target_ip))
        });
        replies.map(|(link, ((ip, mac), has_target_ip))| NeighborReply {
            link,
            ip,
            mac,
            is_to_arp_request: ip.is_ipv4() && has_target_ip,
        })
    }

    /// Reads the pending frames from a listener created by [`Self::open_sender`], and yields each frame's link index
    /// and source MAC address.
    pub fn read_senders(&self) -> impl Iterator<Item = (u32, Mac)> {
        self.read_frames(MAX_SENDER_FRAMES, |frame| frame.get(6..12)?.try_into().ok())
    }

    fn read_frames<T>(&self, max_frames: usize, parse: impl Fn(&[u8]) -> Option<T>) -> impl Iterator<Item = (u32, T)> {
        let frames = std::iter::from_fn(move || {
            let mut buffer = [0; 128];
            let (length, from) = recvfrom::<LinkAddr>(self.0.as_raw_fd(), &mut buffer).ok()?;
            let link = from.and_then(|from| u32::try_from(from.ifindex()).ok());
            Some(link.zip(buffer.get(..length).and_then(&parse)))
        });
        frames.take(max_frames).flatten()
    }
}

/// Builds a filter that accepts frames from one MAC address.
fn sender_filter(mac: Mac) -> [SockFilter; 6] {
    let ([head @ .., _, _], [_, _, tail @ ..]) = (mac, mac);
    [
        SockFilter::new(BPF_LOAD_WORD, 0, 0, 6),
        SockFilter::new(BPF_JEQ_K, 0, 3, u32::from_be_bytes(head)),
        SockFilter::new(BPF_LOAD_WORD, 0, 0, 8),
        SockFilter::new(BPF_JEQ_K, 0, 1, u32::from_be_bytes(tail)),
        SockFilter::new(BPF_RET, 0, 0, 14),
        SockFilter::new(BPF_RET, 0, 0, 0),
    ]
}

/// Waits until one of the sockets is readable.
#[expect(
    deprecated,
    reason = "its successor is unsafe, and borrowed descriptors outlive their registration"
)]
pub async fn wait_for_any<'a>(sockets: impl Iterator<Item = BorrowedFd<'a>>) -> io::Result<()> {
    let sockets = sockets
        .map(|socket| AsyncFd::with_interest(socket, Interest::READABLE))
        .collect::<io::Result<Vec<_>>>()?;
    let waits = sockets.iter().map(|socket| Box::pin(socket.readable()));
    futures::future::select_all(waits).await.0.map(drop)
}

impl AsFd for ClaimListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
