//! Encodes and parses netfilter's netlink messages. This covers the part of `nfnetlink` that `nf_tables` and conntrack
//! need.
//!
//! [`table`] and [`expr`] use these messages to build tables and rules. [`uapi`] has the constants from the kernel's
//! headers.

#![allow(clippy::wildcard_imports, reason = "for the vocabulary of nf_tables")]

pub mod expr;
pub mod table;
pub mod uapi;

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use crds::Family;
use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::packet_core::NetlinkBuffer;
use rtnetlink::sys::Socket;

use self::uapi::*;
use crate::kernel::{connect_netlink, split_messages};

/// Size of `struct nfgenmsg`, which follows the header of each message.
pub const NFGENMSG_BYTES: usize = 4;
/// The maximum size of one reply to a dump request.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;
/// How long [`close_later`] keeps a socket open: several RCU grace periods.
const CLOSE_DELAY: Duration = Duration::from_millis(100);
const MAX_CLOSING_SOCKETS: usize = 64;

thread_local! {
    /// The socket and buffer from this thread's last completed request. They are reused, because even an idle agent
    /// makes twenty requests per second.
    static REQUEST_SOCKET: Cell<Option<(Socket, Vec<u8>)>> = const { Cell::new(None) };
}

/// The family of a netfilter table or request: an IP family, or ARP.
#[derive(Clone, Copy, Debug)]
pub struct NftFamily(u8);

impl From<Family> for NftFamily {
    fn from(family: Family) -> Self {
        Self(nfproto(family))
    }
}

/// An encoded netlink attribute: `struct nlattr` and its value, padded to a multiple of four bytes.
#[derive(Clone, Debug)]
pub struct NetlinkAttr(Vec<u8>);

pub fn bytes_attr(kind: u16, value: &[u8]) -> NetlinkAttr {
    let length = u16::try_from(NLA_HDRLEN + value.len()).unwrap_or(u16::MAX);
    let mut bytes = Vec::with_capacity(usize::from(length).next_multiple_of(4));
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    NetlinkAttr(bytes)
}

fn string_attr(kind: u16, value: &str) -> NetlinkAttr {
    bytes_attr(kind, &[value.as_bytes(), b"\0"].concat())
}

fn be32_attr(kind: u16, value: impl Into<u32>) -> NetlinkAttr {
    bytes_attr(kind, &value.into().to_be_bytes())
}

fn nested_attr(kind: u16, children: &[NetlinkAttr]) -> NetlinkAttr {
    bytes_attr(kind | NLA_F_NESTED, &concat_attrs(children))
}

/// Encodes a `struct nft_data`, which holds a constant, or a set element's key or value.
fn data_attr(kind: u16, value: &[u8]) -> NetlinkAttr {
    nested_attr(kind, &[bytes_attr(NFTA_DATA_VALUE, value)])
}

/// Copies the attributes of the given kinds from a netlink entry.
fn copy_attrs(entry: &[u8], kinds: &[u16]) -> Vec<NetlinkAttr> {
    let wanted = parse_attrs(entry).filter(|(kind, _)| kinds.contains(kind));
    wanted.map(|(kind, value)| bytes_attr(kind, value)).collect()
}

fn concat_attrs(attrs: &[NetlinkAttr]) -> Vec<u8> {
    attrs.iter().map(|attr| &attr.0[..]).collect::<Vec<_>>().concat()
}

/// Iterates over the attributes in `bytes`, and yields each one's kind (without flags) and value.
pub fn parse_attrs(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*bytes.first_chunk()?));
        let kind = u16::from_ne_bytes(*bytes.get(2..)?.first_chunk()?);
        let value = bytes.get(NLA_HDRLEN..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & !(NLA_F_NESTED | NLA_F_NET_BYTEORDER), value))
    })
}

/// Finds the value of a nested attribute. `path` gives the attribute kind at each level of nesting. If a kind occurs
/// more than once, the first occurrence is used.
pub fn find_attr<'a>(bytes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(bytes, |bytes, wanted| {
        parse_attrs(bytes).find_map(|(kind, value)| (kind == *wanted).then_some(value))
    })
}

/// Like [`find_attr`], for a value of exactly `N` bytes.
pub fn find_array_attr<const N: usize>(bytes: &[u8], path: &[u16]) -> Option<[u8; N]> {
    find_attr(bytes, path)?.try_into().ok()
}

/// Like [`find_attr`], for a NUL-terminated string.
pub fn find_string_attr<'a>(bytes: &'a [u8], path: &[u16]) -> Option<&'a str> {
    str::from_utf8(find_attr(bytes, path)?.strip_suffix(b"\0")?).ok()
}

/// Parses the first four bytes as a number in host byte order.
pub fn parse_u32(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}

/// Parses 4 bytes as an IPv4 address, or 16 bytes as an IPv6 address.
pub fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// `nf_tables` messages that the kernel applies atomically.
#[derive(Debug)]
pub struct NftBatch {
    bytes: Vec<u8>,
    sequence: u32,
}

impl Default for NftBatch {
    fn default() -> Self {
        Self::new()
    }
}

impl NftBatch {
    pub fn new() -> Self {
        Self::begin(&[])
    }

    /// The encoded messages.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// A batch that fails if any program changes the ruleset between this call and the commit.
    pub fn for_current_ruleset() -> io::Result<Self> {
        let reply = read_entry((NFNL_SUBSYS_NFTABLES, NFT_MSG_GETGEN), Family::V4, &[])?;
        let generation = find_attr(&reply, &[NFTA_GEN_ID]).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self::begin(&[bytes_attr(NFNL_BATCH_GENID, generation)]))
    }

    fn begin(attrs: &[NetlinkAttr]) -> Self {
        let bytes = Vec::new();
        let sequence = 0;
        let mut batch = Self { bytes, sequence };
        batch.push(NFNL_MSG_BATCH_BEGIN, 0, NFPROTO_UNSPEC, NFNL_SUBSYS_NFTABLES, attrs);
        batch
    }

    /// Adds a message without `NLM_F_ACK`, because the acknowledgements for thousands of messages wouldn't fit in the
    /// socket's receive buffer.
    fn add(&mut self, message: u16, flags: u16, family: NftFamily, attrs: &[NetlinkAttr]) {
        self.push(NFNL_SUBSYS_NFTABLES << 8 | message, flags, family.0, 0, attrs);
    }

    fn push(&mut self, kind: u16, flags: u16, family: u8, res_id: u16, attrs: &[NetlinkAttr]) {
        self.sequence += 1;
        let message = encode_request(kind, flags, self.sequence, family, res_id, attrs);
        self.bytes.extend(message);
    }

    pub fn commit(self) -> io::Result<()> {
        let socket = connect_netlink(NETLINK_NETFILTER)?;
        let result = self.commit_on(&socket);
        close_later(socket);
        result
    }

    fn commit_on(mut self, socket: &Socket) -> io::Result<()> {
        self.push(NFNL_MSG_BATCH_END, 0, NFPROTO_UNSPEC, NFNL_SUBSYS_NFTABLES, &[]);

        // The send buffer must hold the whole batch, plus the kernel's overhead.
        if self.bytes.len() > RECEIVE_BUFFER_BYTES {
            let size = 2 * self.bytes.len();
            // A process in a user namespace may not exceed `net.core.wmem_max`.
            setsockopt(socket, sockopt::SndBufForce, &size).or_else(|_| setsockopt(socket, sockopt::SndBuf, &size))?;
        }
        socket.set_non_blocking(true)?;
        // Keep the kernel from echoing the failed message in each error.
        socket.set_cap_ack(true)?;

        socket
            .send(&self.bytes, 0)
            .map_err(|error| explain_send_error(error, self.bytes.len()))?;
        read_first_error(socket)
    }
}

/// The socket that owns the tables with the `owner` flag that it has created. No other socket can change them, a
/// ruleset flush skips them, and the kernel deletes them when this socket is closed.
#[derive(Debug)]
pub struct OwnerSocket(Socket);

impl OwnerSocket {
    pub fn open() -> io::Result<Self> {
        connect_netlink(NETLINK_NETFILTER).map(Self)
    }

    /// Commits a batch. After an error, the socket may still hold further errors from that batch, so this discards them.
    pub fn commit(&self, batch: NftBatch) -> io::Result<()> {
        let result = batch.commit_on(&self.0);
        if result.is_err() && self.0.set_non_blocking(true).is_ok() {
            while self.0.recv_from_full().is_ok() {}
        }
        result
    }
}

fn explain_send_error(error: io::Error, batch_bytes: usize) -> io::Error {
    if error.raw_os_error() != Some(Errno::EMSGSIZE as i32) {
        return error;
    }
    let size = batch_bytes.next_power_of_two();
    io::Error::other(format!(
        "in a user namespace, a table of this size needs net.core.wmem_max={size} on the host"
    ))
}

/// Closes a socket after a delay, which gives the kernel time to free the rules and elements that recent batches have
/// removed.
///
/// Until the kernel has freed them, closing any netfilter socket waits for an RCU grace period, and blocks other
/// batches meanwhile (`nft_rcv_nl_event`). That takes 10 to 20 ms. It would delay a failover, which commits one batch
/// before adding the VIP and another right after.
fn close_later(socket: Socket) {
    static QUEUE: LazyLock<SyncSender<(Socket, Instant)>> = LazyLock::new(|| {
        let (sender, sockets) = sync_channel::<(Socket, Instant)>(MAX_CLOSING_SOCKETS);
        let _ = thread::Builder::new().name("netfilter-close".into()).spawn(move || {
            for (_socket, close_at) in sockets {
                thread::sleep(close_at.saturating_duration_since(Instant::now()));
            }
        });
        sender
    });

    // If the queue is full, or its thread couldn't be started, the socket is closed right here.
    let _ = QUEUE.try_send((socket, Instant::now() + CLOSE_DELAY));
}

/// Returns a batch's first error, if any. The kernel has queued all errors by the time `send` returns. If they overflow
/// the receive buffer, `ENOBUFS` is read first, and is returned only if no other error follows.
fn read_first_error(socket: &Socket) -> io::Result<()> {
    let mut result = Ok(());
    loop {
        match socket.recv_from_full() {
            Ok((replies, _)) => split_messages(&replies).try_for_each(|reply| check_error(&reply))?,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return result,
            Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => result = Err(error),
            Err(error) => return Err(error),
        }
    }
}

/// A netfilter subsystem ID, and a message type within that subsystem.
type MessageType = (u16, u16);

/// Sends a request, and calls `on_entry` with the attributes of each reply. Returns when the kernel sends an error, an
/// acknowledgement or the end of a dump.
pub fn exchange(
    kind: MessageType,
    flags: u16,
    family: impl Into<NftFamily>,
    attrs: &[NetlinkAttr],
    mut on_entry: impl FnMut(&[u8]),
) -> io::Result<()> {
    let (socket, mut buffer) = match REQUEST_SOCKET.take() {
        Some(reused) => reused,
        None => (connect_netlink(NETLINK_NETFILTER)?, vec![0; RECEIVE_BUFFER_BYTES]),
    };
    let request = encode_request(kind.0 << 8 | kind.1, flags, 1, family.into().0, 0, attrs);
    socket.send(&request, 0)?;

    let result = 'replies: loop {
        let length = socket.recv(&mut &mut buffer[..], 0)?;
        for reply in split_messages(buffer.get(..length).unwrap_or_default()) {
            if matches!(reply.message_type(), NLMSG_DONE | NLMSG_ERROR) {
                break 'replies check_error(&reply);
            }
            on_entry(reply.payload().get(NFGENMSG_BYTES..).unwrap_or_default());
        }
    };

    REQUEST_SOCKET.set(Some((socket, buffer)));
    result
}

/// Requests a single entry, and returns its attributes.
fn read_entry(kind: MessageType, family: impl Into<NftFamily>, attrs: &[NetlinkAttr]) -> io::Result<Vec<u8>> {
    let mut found = None;
    exchange(kind, NLM_F_ACK, family, attrs, |entry| found = Some(entry.to_vec()))?;
    found.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn encode_request(kind: u16, flags: u16, sequence: u32, family: u8, res_id: u16, attrs: &[NetlinkAttr]) -> Vec<u8> {
    let attrs = concat_attrs(attrs);
    let length = NLMSG_HDRLEN + NFGENMSG_BYTES + attrs.len();
    let mut bytes = Vec::with_capacity(length);

    // struct nlmsghdr
    bytes.extend(u32::try_from(length).unwrap_or(u32::MAX).to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    bytes.extend(sequence.to_ne_bytes());
    bytes.extend(0_u32.to_ne_bytes());

    // struct nfgenmsg: family, version, and for batches the subsystem.
    bytes.extend([family, 0]);
    bytes.extend(res_id.to_be_bytes());
    bytes.extend(attrs);
    bytes
}

/// Returns the error that a reply reports, if any. `NLMSG_ERROR` with the number 0 is an acknowledgement. A dump that
/// fails after it has begun reports its error in `NLMSG_DONE`.
fn check_error(reply: &NetlinkBuffer<&[u8]>) -> io::Result<()> {
    match (reply.message_type(), parse_u32(reply.payload()).map(u32::cast_signed)) {
        (NLMSG_ERROR | NLMSG_DONE, Some(code @ ..0)) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        _ => Ok(()),
    }
}

const fn nfproto(family: Family) -> u8 {
    match family {
        Family::V4 => NFPROTO_IPV4,
        Family::V6 => NFPROTO_IPV6,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dump_that_ends_with_an_error_fails() {
        let no_memory = Errno::ENOMEM as i32;
        for (kind, code, expected) in [
            (NLMSG_DONE, -no_memory, Some(no_memory)),
            (NLMSG_DONE, 0, None),
            (NLMSG_ERROR, -no_memory, Some(no_memory)),
            (NLMSG_ERROR, 0, None),
            (NFNL_SUBSYS_NFTABLES << 8, -1, None),
        ] {
            let header = [&20_u32.to_ne_bytes()[..], &kind.to_ne_bytes(), &[0; 10]].concat();
            let message = [&header[..], &code.to_ne_bytes()].concat();
            let error = check_error(&NetlinkBuffer::new(&message[..])).err();
            assert_eq!(error.and_then(|error| error.raw_os_error()), expected, "{kind}");
        }
    }
}
