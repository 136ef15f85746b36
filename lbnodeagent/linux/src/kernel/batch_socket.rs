//! The rtnetlink socket, which supports single requests, dumps, and batches of requests in one system call.

use std::io;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};

use crds::Family;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NetlinkMessage,
    NetlinkPayload,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rtnetlink::sys::{Socket, SocketAddr};

/// The maximum number of requests per system call. Even if they all fail, the errors fit in the default socket buffer
/// of 208 KiB.
const MAX_BATCH_SIZE: usize = 64;
/// The kernel never sends a dump datagram that is larger than this.
const DUMP_BUFFER_BYTES: usize = 64 << 10;

/// The netlink value of an IP family.
pub const fn address_family(family: Family) -> AddressFamily {
    match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    }
}

/// A netlink socket and its next sequence number. The kernel queues its response before the `send` call returns, so
/// reads never have to wait.
#[derive(Debug)]
pub struct BatchSocket(Mutex<(Socket, u32)>);

impl BatchSocket {
    /// Opens the socket in the network namespace of this thread.
    pub fn open() -> io::Result<Self> {
        let socket = connect_netlink(NETLINK_ROUTE)?;
        socket.set_non_blocking(true)?;
        // This is only an optimisation, which makes the kernel dump just the requested routing table.
        let _ = socket.set_netlink_get_strict_chk(true);
        Ok(Self(Mutex::new((socket, 1))))
    }

    /// Sends one request, and returns the entry in its response, if any.
    pub fn request(&self, flags: u16, request: RouteNetlinkMessage) -> io::Result<Option<RouteNetlinkMessage>> {
        let mut found = None;
        self.exchange(flags | NLM_F_ACK, request, |entry| found = Some(entry))?;
        Ok(found)
    }

    /// Looks up the route to `ip`, like `ip route get`.
    pub fn query_route(&self, ip: IpAddr, flags: RouteFlags) -> Option<RouteMessage> {
        let mut request = RouteMessage::default();
        (request.header.address_family, request.header.destination_prefix_length) = match ip {
            IpAddr::V4(_) => (AddressFamily::Inet, 32),
            IpAddr::V6(_) => (AddressFamily::Inet6, 128),
        };
        request.header.flags = flags;
        request.attributes.push(RouteAttribute::Destination(ip.into()));

        match self.request(0, RouteNetlinkMessage::GetRoute(request)) {
            Ok(Some(RouteNetlinkMessage::NewRoute(route))) => Some(route),
            _ => None,
        }
    }

    /// Sends a list of requests, and returns the result of each. The kernel executes them in order, and continues after
    /// a failure.
    pub(super) fn send_batched(
        &self,
        flags: u16,
        requests: impl IntoIterator<Item = RouteNetlinkMessage>,
    ) -> Vec<io::Result<()>> {
        let mut guard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (socket, next_sequence) = &mut *guard;
        let first_sequence = *next_sequence;

        let mut results = Vec::new();
        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() {
            let batch_start = results.len();
            let mut bytes = Vec::new();
            for request in requests.by_ref().take(MAX_BATCH_SIZE) {
                append_request(&mut bytes, request, NLM_F_REQUEST | flags, *next_sequence);
                results.push(Ok(()));
                *next_sequence = next_sequence.wrapping_add(1);
            }

            let sent = send_and_receive(socket, &bytes, |response| {
                let response =
                    NetlinkMessage::<RouteNetlinkMessage>::deserialize(response).map_err(io::Error::other)?;
                // A leftover response to an earlier call has a sequence number outside this range, and is ignored.
                let index = usize::try_from(response.header.sequence_number.wrapping_sub(first_sequence)).ok();
                if let (NetlinkPayload::Error(error), Some(index)) = (response.payload, index)
                    && let Some(result) = results.get_mut(index)
                {
                    *result = Err(error.to_io());
                }
                Ok(())
            });

            if let Err(error) = sent {
                // It is unknown whether the kernel executed these requests, so report them as failed. They will be
                // retried.
                for result in results.iter_mut().skip(batch_start).filter(|result| result.is_ok()) {
                    *result = Err(clone_error(&error));
                }
            }
        }
        results
    }

    /// Sends a dump request, or a request that asks for an acknowledgement. Passes each entry in the response to
    /// `on_entry`, and returns whether a concurrent change interrupted the dump.
    ///
    /// The kernel only generates the next datagram after the previous one has been read, so only one is in memory at a
    /// time.
    pub fn exchange(
        &self,
        flags: u16,
        request: RouteNetlinkMessage,
        on_entry: impl FnMut(RouteNetlinkMessage),
    ) -> io::Result<bool> {
        self.exchange_filtered(flags, request, |_| true, on_entry)
    }

    /// Runs a dump only until an entry matches, and returns whether one did. This consumes the socket, because the
    /// kernel allows no further dump on it while one is unfinished.
    pub fn dump_contains(
        self,
        request: RouteNetlinkMessage,
        is_match: impl Fn(RouteNetlinkMessage) -> bool,
    ) -> io::Result<bool> {
        let mut is_found = false;
        let on_entry = |entry| {
            is_found = is_match(entry);
            if is_found {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        self.exchange_until(NLM_F_DUMP, request, |_| true, on_entry)?;
        Ok(is_found)
    }

    /// Like [`Self::exchange`], but only parses the entries that `is_wanted` accepts.
    pub(super) fn exchange_filtered(
        &self,
        flags: u16,
        request: RouteNetlinkMessage,
        is_wanted: fn(&NetlinkBuffer<&[u8]>) -> bool,
        mut on_entry: impl FnMut(RouteNetlinkMessage),
    ) -> io::Result<bool> {
        self.exchange_until(flags, request, is_wanted, |entry| {
            on_entry(entry);
            ControlFlow::Continue(())
        })
    }

    fn exchange_until(
        &self,
        flags: u16,
        request: RouteNetlinkMessage,
        is_wanted: fn(&NetlinkBuffer<&[u8]>) -> bool,
        mut on_entry: impl FnMut(RouteNetlinkMessage) -> ControlFlow<()>,
    ) -> io::Result<bool> {
        let mut guard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (socket, next_sequence) = &mut *guard;
        let sequence = std::mem::replace(next_sequence, next_sequence.wrapping_add(1));
        let mut bytes = Vec::new();
        append_request(&mut bytes, request, NLM_F_REQUEST | flags, sequence);
        socket.send(&bytes, 0)?;

        let mut is_interrupted = false;
        let mut datagram = Vec::with_capacity(DUMP_BUFFER_BYTES);
        loop {
            datagram.clear();
            socket.recv(&mut datagram, 0)?;

            for message in split_messages(&datagram).filter(|message| message.sequence_number() == sequence) {
                is_interrupted |= message.flags() & NLM_F_DUMP_INTR != 0;
                if !matches!(message.message_type(), NLMSG_DONE | NLMSG_ERROR) && !is_wanted(&message) {
                    continue;
                }
                match NetlinkMessage::deserialize(message.into_inner()).map(|message| message.payload) {
                    Ok(NetlinkPayload::InnerMessage(entry)) => {
                        if on_entry(entry).is_break() {
                            return Ok(is_interrupted);
                        }
                    }
                    Ok(NetlinkPayload::Error(error)) if error.code.is_some() => return Err(error.to_io()),
                    Ok(NetlinkPayload::Done(done)) if done.code < 0 => {
                        return Err(io::Error::from_raw_os_error(done.code.saturating_neg()));
                    }
                    Ok(NetlinkPayload::Done(_) | NetlinkPayload::Error(_)) => return Ok(is_interrupted),
                    Ok(_) => {}
                    Err(error) => tracing::warn!(%error, "skipped an unreadable entry of a netlink dump"),
                }
            }
        }
    }
}

/// Opens a netlink socket in the network namespace of this thread.
pub fn connect_netlink(protocol: isize) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Sends requests on a non-blocking socket, and reads the responses. The kernel has queued all responses by the time
/// that `send` returns.
pub fn send_and_receive(
    socket: &Socket,
    requests: &[u8],
    mut on_response: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    socket.send(requests, 0)?;
    loop {
        match socket.recv_from_full() {
            Ok((response, _)) => on_response(&response)?,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

pub fn split_messages(mut datagram: &[u8]) -> impl Iterator<Item = NetlinkBuffer<&[u8]>> {
    std::iter::from_fn(move || {
        let length = usize::try_from(NetlinkBuffer::new_checked(datagram).ok()?.length()).ok()?;
        let message = datagram.get(..length)?;
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        NetlinkBuffer::new_checked(message).ok()
    })
}

fn append_request(bytes: &mut Vec<u8>, request: RouteNetlinkMessage, flags: u16, sequence: u32) {
    let mut message = NetlinkMessage::from(request);
    message.header.flags = flags;
    message.header.sequence_number = sequence;
    message.finalize();
    let start = bytes.len();
    let length = message.buffer_len();
    bytes.resize(start + length.next_multiple_of(4), 0);
    if let Some(buffer) = bytes.get_mut(start..start + length) {
        message.serialize(buffer);
    }
}

fn clone_error(error: &io::Error) -> io::Error {
    let errno = error.raw_os_error();
    errno.map_or_else(|| io::Error::other(error.to_string()), io::Error::from_raw_os_error)
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    /// The kernel notices the missing table only after the dump has begun.
    #[test]
    fn dump_that_ends_with_an_error_fails() {
        let mut request = RouteMessage::default();
        request.header.address_family = AddressFamily::Inet;
        request.attributes.push(RouteAttribute::Table(0x7fff_fff1));

        let socket = BatchSocket::open().unwrap();
        let result = socket.exchange(NLM_F_DUMP, RouteNetlinkMessage::GetRoute(request), drop);
        assert_eq!(result.unwrap_err().raw_os_error(), Some(Errno::ENOENT as i32));
    }
}
