//! Requests that change addresses, many in one system call.

use std::io;
use std::sync::{Mutex, PoisonError};

use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rtnetlink::sys::{Socket, SocketAddr};

/// The errors for this many requests fit a socket's default buffer of 208 KiB.
const MAX_BATCH_SIZE: usize = 64;

/// A socket for requests that the kernel answers only with errors, and the next sequence number.
#[derive(Debug)]
pub(super) struct BatchSocket(Mutex<(Socket, u32)>);

impl BatchSocket {
    /// Opens the socket in the network namespace of this thread.
    pub(super) fn open() -> io::Result<Self> {
        let socket = connect_netlink(NETLINK_ROUTE)?;
        socket.set_non_blocking(true)?;
        Ok(Self(Mutex::new((socket, 1))))
    }

    /// Sends requests, which the kernel executes in order even if some fail. Returns the result of each.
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
                // A response to an earlier call has a sequence number out of range.
                let index = usize::try_from(response.header.sequence_number.wrapping_sub(first_sequence)).ok();
                if let (NetlinkPayload::Error(error), Some(index)) = (response.payload, index)
                    && let Some(result) = results.get_mut(index)
                {
                    *result = Err(error.to_io());
                }
                Ok(())
            });

            if let Err(error) = sent {
                // Whether the kernel did any of these is not known: they are tried again.
                for result in results.iter_mut().skip(batch_start).filter(|result| result.is_ok()) {
                    *result = Err(clone_error(&error));
                }
            }
        }
        results
    }
}

/// Opens a netlink socket in the network namespace of this thread.
pub(crate) fn connect_netlink(protocol: isize) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Sends requests through a non-blocking socket and reads the responses. The kernel has queued all of them when `send`
/// returns.
pub(crate) fn send_and_receive(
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

fn append_request(bytes: &mut Vec<u8>, request: RouteNetlinkMessage, flags: u16, sequence: u32) {
    let mut message = NetlinkMessage::from(request);
    message.header.flags = flags;
    message.header.sequence_number = sequence;
    message.finalize();
    let (start, length) = (bytes.len(), message.buffer_len());
    bytes.resize(start + length.next_multiple_of(4), 0);
    if let Some(buffer) = bytes.get_mut(start..start + length) {
        message.serialize(buffer);
    }
}

fn clone_error(error: &io::Error) -> io::Error {
    error
        .raw_os_error()
        .map_or_else(|| io::Error::other(error.to_string()), io::Error::from_raw_os_error)
}
