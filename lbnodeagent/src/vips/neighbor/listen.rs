//! Hearing which hosts claim which addresses: ARP and neighbour discovery, through packet sockets (`packet(7)`).

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::sys::socket::{LinkAddr, recvfrom};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::frame::{Mac, claim};

const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_IPV6: u16 = 0x86dd;

// Filter by which the kernel drops frames before it wakes us, in classic BPF (`linux/filter.h`): load a byte, jump if equal, return.
const LOAD_BYTE: u16 = 0x30;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
/// Where the kernel says for whom a frame is: `SKF_AD_OFF + SKF_AD_PKTTYPE`.
const PACKET_TYPE: u32 = 0u32.wrapping_sub(0x1000) + 4;
/// For another host: `PACKET_OTHERHOST` (`linux/if_packet.h`). A switch that does not know a host sends what is for it to everybody, and a
/// dead node is asked by all others at once.
const OTHER_HOST: u32 = 3;
const ALL_OF_IT: u32 = 0x4_0000;

/// ARP that is not for another host.
const ARP: [SockFilter; 4] = [
    SockFilter::new(LOAD_BYTE, 0, 0, PACKET_TYPE),
    SockFilter::new(JUMP_IF_EQUAL, 1, 0, OTHER_HOST),
    SockFilter::new(RETURN, 0, 0, ALL_OF_IT),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// `IPv6` frames that are not for another host, with an `ICMPv6` message of type 135 or 136 right behind the header.
const NEIGHBOUR_DISCOVERY: [SockFilter; 9] = [
    SockFilter::new(LOAD_BYTE, 0, 0, PACKET_TYPE),
    SockFilter::new(JUMP_IF_EQUAL, 6, 0, OTHER_HOST),
    SockFilter::new(LOAD_BYTE, 0, 0, 14 + 6),
    SockFilter::new(JUMP_IF_EQUAL, 0, 4, 58),
    SockFilter::new(LOAD_BYTE, 0, 0, 14 + 40),
    SockFilter::new(JUMP_IF_EQUAL, 1, 0, 135),
    SockFilter::new(JUMP_IF_EQUAL, 0, 1, 136),
    SockFilter::new(RETURN, 0, 0, ALL_OF_IT),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// Load a word, copy it, jump if it is equal to the copy or if any of some bits are set.
const LOAD_WORD: u16 = 0x20;
const COPY: u16 = 0x07;
const JUMP_IF_SAME: u16 = 0x1d;
const JUMP_IF_ANY: u16 = 0x45;

/// Gratuitous ARP: the sender's address is the one it is about.
const GRATUITOUS_ARP: [SockFilter; 8] = [
    SockFilter::new(LOAD_BYTE, 0, 0, PACKET_TYPE),
    SockFilter::new(JUMP_IF_EQUAL, 5, 0, OTHER_HOST),
    SockFilter::new(LOAD_WORD, 0, 0, 14 + 14),
    SockFilter::new(COPY, 0, 0, 0),
    SockFilter::new(LOAD_WORD, 0, 0, 14 + 24),
    SockFilter::new(JUMP_IF_SAME, 0, 1, 0),
    SockFilter::new(RETURN, 0, 0, ALL_OF_IT),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// Neighbour advertisements that nobody asked for: without the flag S (RFC 4861 section 4.4).
const UNSOLICITED_ADVERTISEMENTS: [SockFilter; 10] = [
    SockFilter::new(LOAD_BYTE, 0, 0, PACKET_TYPE),
    SockFilter::new(JUMP_IF_EQUAL, 7, 0, OTHER_HOST),
    SockFilter::new(LOAD_BYTE, 0, 0, 14 + 6),
    SockFilter::new(JUMP_IF_EQUAL, 0, 5, 58),
    SockFilter::new(LOAD_BYTE, 0, 0, 14 + 40),
    SockFilter::new(JUMP_IF_EQUAL, 0, 3, 136),
    SockFilter::new(LOAD_BYTE, 0, 0, 14 + 40 + 4),
    SockFilter::new(JUMP_IF_ANY, 1, 0, 0x40),
    SockFilter::new(RETURN, 0, 0, ALL_OF_IT),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// A claim to an address: the link it was heard on, the address, and whose it is to be.
pub type Claim = (u32, IpAddr, Mac);

/// A socket that hears claims to addresses of one family, on all links of the namespace it was opened in. One that hears all claims is to
/// exist only while something is asked, so that at rest few frames wake the process.
#[derive(Debug)]
pub struct Listener(Socket);

impl Listener {
    /// Begins to listen for IPv4, or for IPv6.
    ///
    /// # Errors
    /// Without `NET_RAW`.
    pub fn open(is_v4: bool) -> io::Result<Self> {
        Self::with_filter(is_v4, if is_v4 { &ARP } else { &NEIGHBOUR_DISCOVERY })
    }

    /// The same of claims that hosts make without having been asked: gratuitous ARP and unsolicited neighbour advertisements.
    ///
    /// # Errors
    /// Without `NET_RAW`.
    pub(crate) fn open_unasked(is_v4: bool) -> io::Result<Self> {
        Self::with_filter(
            is_v4,
            if is_v4 {
                &GRATUITOUS_ARP
            } else {
                &UNSOLICITED_ADVERTISEMENTS
            },
        )
    }

    fn with_filter(is_v4: bool, filter: &[SockFilter]) -> io::Result<Self> {
        let ethertype = if is_v4 { ETHERTYPE_ARP } else { ETHERTYPE_IPV6 };
        // `packet(7)` wants it in network byte order.
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
        socket.set_nonblocking(true)?;
        socket.attach_filter(filter)?;
        Ok(Self(socket))
    }

    /// Reads the next frame: what it claims, if it claims anything.
    ///
    /// # Errors
    /// `WouldBlock` where there is none.
    pub fn next(&self) -> io::Result<Option<Claim>> {
        let mut buffer = [0; 128];
        let (length, from) = recvfrom::<LinkAddr>(self.0.as_raw_fd(), &mut buffer).map_err(|errno| match errno {
            Errno::EAGAIN => io::ErrorKind::WouldBlock.into(),
            other => io::Error::from(other),
        })?;
        let link = from.and_then(|from| u32::try_from(from.ifindex()).ok());
        let claimed = buffer.get(..length).and_then(claim);
        Ok(link.zip(claimed).map(|(link, (ip, mac))| (link, ip, mac)))
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
