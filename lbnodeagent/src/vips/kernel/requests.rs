//! Requests that change addresses, many in one system call.

use std::io;
use std::sync::{Mutex, PoisonError};

use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rtnetlink::sys::{Socket, SocketAddr};

/// Requests in one system call: their refusals fit a socket's default buffer of 208 KiB.
const TOGETHER: usize = 64;

/// A socket for requests that the kernel answers only where it refuses them, and the number of the next one.
#[derive(Debug)]
pub(super) struct Requests(Mutex<(Socket, u32)>);

impl Requests {
    /// Opens the socket in the network namespace of this thread.
    pub(super) fn open() -> io::Result<Self> {
        let socket = connect(NETLINK_ROUTE)?;
        socket.set_non_blocking(true)?;
        Ok(Self(Mutex::new((socket, 1))))
    }

    /// Has the kernel carry out requests one after the other, whatever becomes of those before. Returns for each whether it did.
    pub(super) fn carry_out(
        &self,
        flags: u16,
        requests: impl IntoIterator<Item = RouteNetlinkMessage>,
    ) -> Vec<io::Result<()>> {
        let mut conversation = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (socket, next) = &mut *conversation;
        let first = *next;
        let mut results = Vec::new();
        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() {
            let begun = results.len();
            let mut bytes = Vec::new();
            for request in requests.by_ref().take(TOGETHER) {
                append(&mut bytes, request, NLM_F_REQUEST | flags, *next);
                results.push(Ok(()));
                *next = next.wrapping_add(1);
            }
            let sent = exchange(socket, &bytes, |answer| {
                let answer = NetlinkMessage::<RouteNetlinkMessage>::deserialize(answer).map_err(io::Error::other)?;
                // One that is left from before has another number.
                let place = usize::try_from(answer.header.sequence_number.wrapping_sub(first)).ok();
                if let (NetlinkPayload::Error(refusal), Some(place)) = (answer.payload, place)
                    && let Some(result) = results.get_mut(place)
                {
                    *result = Err(refusal.to_io());
                }
                Ok(())
            });
            if let Err(error) = sent {
                // Whether the kernel did any of these is not known: they are tried again.
                for result in results.iter_mut().skip(begun).filter(|result| result.is_ok()) {
                    *result = Err(again(&error));
                }
            }
        }
        results
    }
}

/// Opens a socket to a part of the kernel, in the network namespace of this thread.
pub(crate) fn connect(protocol: isize) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Sends requests through a socket that does not block, and reads the answers: the kernel has given all when `send` returns.
pub(crate) fn exchange(
    socket: &Socket,
    requests: &[u8],
    mut each: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    socket.send(requests, 0)?;
    loop {
        match socket.recv_from_full() {
            Ok((answer, _)) => each(&answer)?,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

fn append(bytes: &mut Vec<u8>, request: RouteNetlinkMessage, flags: u16, number: u32) {
    let mut message = NetlinkMessage::from(request);
    message.header.flags = flags;
    message.header.sequence_number = number;
    message.finalize();
    let (start, length) = (bytes.len(), message.buffer_len());
    bytes.resize(start + length.next_multiple_of(4), 0);
    if let Some(room) = bytes.get_mut(start..start + length) {
        message.serialize(room);
    }
}

/// The same error once more.
fn again(error: &io::Error) -> io::Error {
    error
        .raw_os_error()
        .map_or_else(|| io::Error::other(error.to_string()), io::Error::from_raw_os_error)
}
