//! Creates separate listening sockets for IPv4 and IPv6, so that the agent also works on a node without IPv6.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::errno::Errno;
use socket2::{Domain, Socket, Type};

const LISTEN_BACKLOG: i32 = 1024;

/// Returns the IPv4 and IPv6 wildcard addresses with this port.
pub fn wildcard_addresses(port: u16) -> Vec<SocketAddr> {
    vec![
        (Ipv4Addr::UNSPECIFIED, port).into(),
        (Ipv6Addr::UNSPECIFIED, port).into(),
    ]
}

/// Binds a non-blocking socket. A stream socket also starts listening.
pub fn bind(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;

    if kind == Type::STREAM {
        // The previous agent's connections may still be in `TIME_WAIT`.
        socket.set_reuse_address(true)?;
    }
    socket.bind(&address.into())?;
    if kind == Type::STREAM {
        socket.listen(LISTEN_BACKLOG)?;
    }
    Ok(socket)
}

/// Whether a bind failed because IPv6 isn't available in the kernel.
pub(crate) fn is_ipv6_unavailable(address: SocketAddr, error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    address.is_ipv6() && matches!(errno, Some(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL))
}
