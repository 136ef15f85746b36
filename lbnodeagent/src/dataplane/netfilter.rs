//! Messages to and from the kernel's packet filter: the part of `nfnetlink` that our tables and connection tracking need
//! (`linux/netfilter/nfnetlink.h`, `nf_tables.h`, `nfnetlink_conntrack.h`).

pub(crate) mod table;

use std::io;

use crds::Family;
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::sys::Socket;

use crate::vips::kernel::{IPVS_INTERFACE, connect_netlink};

/// `NETLINK_NETFILTER`.
const NETLINK_NETFILTER: isize = 12;
/// `nf_tables` in it.
const NF_TABLES: u16 = 10;
/// The first and last message of a batch.
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
/// Messages of `nf_tables`.
pub(crate) const NFT_MSG_NEWTABLE: u16 = NF_TABLES << 8;
pub(crate) const NFT_MSG_DELTABLE: u16 = (NF_TABLES << 8) | 0x2;
pub(crate) const NFT_MSG_NEWCHAIN: u16 = (NF_TABLES << 8) | 0x3;
pub(crate) const NFT_MSG_NEWRULE: u16 = (NF_TABLES << 8) | 0x6;
pub(crate) const NFT_MSG_GETRULE: u16 = (NF_TABLES << 8) | 0x7;
pub(crate) const DELETE_RULE: u16 = (NF_TABLES << 8) | 0x8;
pub(crate) const NEW_SET: u16 = (NF_TABLES << 8) | 0x9;
pub(crate) const NEW_ELEMENTS: u16 = (NF_TABLES << 8) | 0xc;
pub(crate) const GET_ELEMENTS: u16 = (NF_TABLES << 8) | 0xd;
pub(crate) const DELETE_ELEMENTS: u16 = (NF_TABLES << 8) | 0xe;
pub(crate) const NEW_OBJECT: u16 = (NF_TABLES << 8) | 0x12;
pub(crate) const GET_OBJECT: u16 = (NF_TABLES << 8) | 0x13;
/// Messages of connection tracking, which is subsystem 1.
pub(crate) const GET_CONNECTION: u16 = 0x101;
pub(crate) const DELETE_CONNECTION: u16 = 0x102;
/// Flags of a netlink message.
const REQUEST: u16 = 0x1;
const ACK: u16 = 0x4;
const DUMP: u16 = 0x300;
pub(crate) const CREATE: u16 = 0x400;
pub(crate) const APPEND: u16 = 0x800;
/// `NLMSG_ERROR`: an error, or an acknowledgement if its number is 0; `NLMSG_DONE`: the end of a list.
const ANSWER: u16 = 2;
const DONE: u16 = 3;
/// Length of a netlink message's header, after which an answer has its error number, and of `struct nfgenmsg`.
const HEADER: usize = 16;
const GENERAL: usize = 4;
const NESTED: u16 = 0x8000;
/// Elements in one message, whose attributes must not be longer than 64 KiB.
pub(crate) const TOGETHER: usize = 500;
/// Size of a read: the kernel puts no more into one answer of a list.
const BUFFER: usize = 64 << 10;

/// Register 0 takes verdicts. Sixteen registers of four bytes hold addresses and numbers.
pub(crate) const VERDICT: u32 = 0;

/// The register of four bytes with this number.
pub(crate) const fn register(number: u32) -> u32 {
    8 + number
}

/// Messages of which the kernel carries out all or none.
#[derive(Debug)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    sequence: u32,
}

impl Batch {
    pub(crate) fn new() -> Self {
        let mut batch = Self {
            bytes: Vec::new(),
            sequence: 0,
        };
        batch.push(BATCH_BEGIN, REQUEST, 0, NF_TABLES, &[]);
        batch
    }

    /// Adds a message. The kernel answers it only if it refuses it: acknowledgements of thousands of messages do not fit the socket's
    /// buffer.
    pub(crate) fn add(&mut self, kind: u16, flags: u16, family: u8, attributes: &[Vec<u8>]) {
        self.push(kind, REQUEST | flags, family, 0, attributes);
    }

    fn push(&mut self, kind: u16, flags: u16, family: u8, resource: u16, attributes: &[Vec<u8>]) {
        self.sequence += 1;
        let message = message(kind, flags, self.sequence, family, resource, &attributes.concat());
        self.bytes.extend(message);
    }

    /// Has the kernel carry out the batch.
    pub(crate) fn commit(mut self) -> io::Result<()> {
        self.push(BATCH_END, REQUEST, 0, NF_TABLES, &[]);
        let socket = open(self.bytes.len())?;
        socket.set_non_blocking(true)?;
        // An error then does not repeat the message that it is about.
        socket.set_cap_ack(true)?;
        socket.send(&self.bytes, 0)?;
        first_error(&socket)
    }
}

/// Reads the errors of a batch; the kernel has sent all when `send` returns. If they did not fit the buffer, `ENOBUFS` comes before the
/// first of them.
fn first_error(socket: &Socket) -> io::Result<()> {
    let mut result = Ok(());
    loop {
        match socket.recv_from_full() {
            Ok((answers, _)) => messages(&answers).try_for_each(|message| message.check())?,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return result,
            Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => result = Err(error),
            Err(error) => return Err(error),
        }
    }
}

/// Sends a single request and reads whether it succeeded.
pub(crate) fn request(kind: u16, family: u8, attributes: &[Vec<u8>]) -> io::Result<()> {
    let socket = open(0)?;
    socket.send(&message(kind, REQUEST | ACK, 1, family, 0, &attributes.concat()), 0)?;
    let (answers, _) = socket.recv_from_full()?;
    messages(&answers).try_for_each(|message| message.check())
}

/// Requests a list and passes the attributes of each entry to `each`.
pub(crate) fn dump(kind: u16, family: u8, attributes: &[Vec<u8>], mut each: impl FnMut(&[u8])) -> io::Result<()> {
    let socket = open(0)?;
    socket.send(&message(kind, REQUEST | DUMP, 1, family, 0, &attributes.concat()), 0)?;
    let mut buffer = vec![0; BUFFER];
    loop {
        let length = socket.recv(&mut &mut buffer[..], 0)?;
        for message in messages(buffer.get(..length).unwrap_or_default()) {
            message.check()?;
            if message.kind == DONE {
                return Ok(());
            }
            each(message.body.get(GENERAL..).unwrap_or_default());
        }
    }
}

fn open(to_send: usize) -> io::Result<Socket> {
    let socket = connect_netlink(NETLINK_NETFILTER)?;
    // The whole batch has to fit the buffer, with the kernel's own data beside it.
    if to_send > BUFFER {
        setsockopt(&socket, sockopt::SndBufForce, &(2 * to_send))?;
    }
    Ok(socket)
}

fn message(kind: u16, flags: u16, sequence: u32, family: u8, resource: u16, attributes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER + GENERAL + attributes.len()).unwrap_or(u32::MAX);
    let mut bytes = Vec::with_capacity(HEADER + GENERAL + attributes.len());
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.extend(sequence.to_ne_bytes());
    bytes.extend(0_u32.to_ne_bytes());
    // struct nfgenmsg: family, version, and for batches the subsystem.
    bytes.extend([family, 0]);
    bytes.extend(resource.to_be_bytes());
    bytes.extend(attributes);
    bytes
}

/// A message of the kernel.
struct Message<'a> {
    kind: u16,
    body: &'a [u8],
}

impl Message<'_> {
    /// Fails if the message is an error.
    fn check(&self) -> io::Result<()> {
        let error = parse_u32(self.body).filter(|error| self.kind == ANSWER && *error != 0);
        error.map_or(Ok(()), |error| {
            Err(io::Error::from_raw_os_error(error.cast_signed().saturating_neg()))
        })
    }
}

fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = usize::try_from(parse_u32(bytes)?).ok()?;
        let kind = bytes.get(4..6)?.try_into().map(u16::from_ne_bytes).ok()?;
        let body = bytes.get(HEADER..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind, body })
    })
}

/// The number that these bytes begin with, in the order of this machine.
pub(crate) fn parse_u32(bytes: &[u8]) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?))
}

/// The attributes one after the other: the kind of each, without its flags, and its value.
pub(crate) fn parse_attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(bytes.get(..2)?.try_into().map(u16::from_ne_bytes).ok()?);
        let kind = bytes.get(2..4)?.try_into().map(u16::from_ne_bytes).ok()?;
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & 0x3fff, value))
    })
}

/// Whether this node tracks connections. Any rule that looks at their state turns tracking on, such as kube-proxy's.
pub(crate) fn is_conntrack_active() -> bool {
    let count = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count");
    count.is_ok_and(|count| count.trim().parse().is_ok_and(|count: u64| count > 0))
}

/// Whether kube-proxy runs in mode IPVS here.
pub(crate) fn is_ipvs_mode() -> bool {
    if_nametoindex(IPVS_INTERFACE).is_ok()
}

/// The value of the first attribute of a kind, within that of another, and so on.
pub(crate) fn find_attribute<'a>(bytes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(bytes, |bytes, wanted| {
        parse_attributes(bytes).find_map(|(kind, value)| (kind == *wanted).then_some(value))
    })
}

/// `NFPROTO_IPV4` and `NFPROTO_IPV6`.
pub(crate) const fn protocol(family: Family) -> u8 {
    match family {
        Family::V4 => 2,
        Family::V6 => 10,
    }
}

/// An expression of a rule.
pub(crate) fn expression(name: &[u8], data: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[attribute(1, name), nested(2, data)])
}

pub(crate) fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NESTED, &parts.concat())
}

/// `struct nlattr` and its value, filled up to a multiple of four.
pub(crate) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = Vec::with_capacity(usize::from(length).next_multiple_of(4));
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// A number as an attribute, in the order of the network.
pub(crate) fn be32(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}
