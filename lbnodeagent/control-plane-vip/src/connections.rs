//! Manages TCP connections to the control-plane VIP. It lists and closes local sockets with `sock_diag(7)`, and *wakes*
//! a former holder's clients so that they notice their connections are dead.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Once;

use linux::ignore_not_found;
use linux::kernel::{connect_netlink, send_and_receive, split_messages};
use linux::netfilter::table::address_bytes;
use linux::netfilter::uapi::{IPPROTO_TCP, NLMSG_HDRLEN};
use linux::tcp::tcp_segment;
use nix::libc::{AF_INET, AF_INET6};
use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR};
use rtnetlink::sys::protocols::NETLINK_SOCK_DIAG;
use socket2::{Domain, Protocol, Socket, Type};

use crate::message::ClientConnection;
use crate::wake_schedule::MAX_CLIENTS;

/// Constants from `linux/sock_diag.h`, `linux/inet_diag.h` and `net/tcp_states.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const INET_DIAG_REQ_BYTECODE: u16 = 1;
const INET_DIAG_BC_S_COND: u8 = 7;
const TCPF_ESTABLISHED: u32 = 1 << 1;
const TCPF_LISTEN: u32 = 1 << 10;

/// The TCP flags of the segment that is sent to a former holder's clients, so that they notice that their connections
/// are dead. Stateful firewalls accept a SYN-ACK on a known connection regardless of its sequence number, but would
/// drop a plain ACK.
const TCP_SYN_ACK: u8 = 0x12;
const WAKE_WINDOW: u16 = 1024;

/// A TCP socket on this node, as reported by `sock_diag`.
#[derive(Clone, Copy, Debug)]
struct LocalSocket {
    local_ip: IpAddr,
    connection: ClientConnection,
    family: u8,
    /// `struct inet_diag_sockid`.
    id: [u8; 48],
}

impl LocalSocket {
    /// Parses `struct inet_diag_msg`.
    fn parse(payload: &[u8]) -> Option<Self> {
        let ([family, ..], rest) = payload.split_first_chunk::<4>()?;
        let id = *rest.first_chunk::<48>()?;
        let ip_at = |offset: usize| {
            let bytes = id.get(offset..)?;
            Some(if i32::from(*family) == AF_INET {
                IpAddr::from(*bytes.first_chunk::<4>()?)
            } else {
                Ipv6Addr::from(*bytes.first_chunk::<16>()?).to_canonical()
            })
        };

        let client = SocketAddr::new(ip_at(20)?, u16::from_be_bytes([id[2], id[3]]));
        Some(Self {
            local_ip: ip_at(4)?,
            connection: ClientConnection(client, u16::from_be_bytes([id[0], id[1]])),
            family: *family,
            id,
        })
    }

    /// Aborts the connection. The kernel needs `CONFIG_INET_DIAG_DESTROY`.
    fn close(&self) -> io::Result<()> {
        let result = send_request(SOCK_DESTROY, 0, self.family, TCPF_ESTABLISHED, &self.id, |_| {});
        ignore_not_found(result).map(drop)
    }
}

/// Closes the connections to `addresses` for which `should_close` returns true. Returns the remote clients of all
/// connections, whether or not they were closed.
pub(crate) fn list_and_close(
    addresses: &[IpAddr],
    should_close: impl Fn(&ClientConnection) -> bool,
) -> Vec<ClientConnection> {
    static WARNED: Once = Once::new();

    let mut connections = Vec::new();
    let mut result = Ok(());
    for address in addresses {
        result = result.and(list_sockets(*address).and_then(|sockets| {
            connections.extend(sockets.iter().map(|socket| socket.connection));
            sockets
                .iter()
                .filter(|socket| should_close(&socket.connection))
                .try_for_each(LocalSocket::close)
        }));
    }

    if let Err(error) = result {
        WARNED.call_once(|| {
            tracing::warn!(
                %error,
                "cannot list or close connections, so some clients notice a move only by their own timeouts: the \
                 kernel needs tcp_diag and CONFIG_INET_DIAG_DESTROY"
            );
        });
    }
    connections.retain(|connection| !addresses.contains(&connection.0.ip()));
    select_clients(connections)
}

/// Returns the local addresses of the sockets that listen on `port` and can accept connections in the IP family of
/// `address`.
pub(crate) fn list_listeners(address: IpAddr, port: u16) -> io::Result<Vec<IpAddr>> {
    // A socket ID starts with the local port, which the kernel uses as a filter.
    let request = [&port.to_be_bytes()[..], &[0; 46]].concat();
    let sockets = dump_sockets(address, TCPF_LISTEN, &request)?;
    Ok(sockets.iter().map(|socket| socket.local_ip).collect())
}

/// Returns the established sockets whose local address is `address`.
fn list_sockets(address: IpAddr) -> io::Result<Vec<LocalSocket>> {
    // Build a kernel filter with a single instruction: a `struct inet_diag_bc_op`, followed by a
    // `struct inet_diag_hostcond` that matches this address on any port.
    let (family, bits, length) = match address {
        IpAddr::V4(_) => (AF_INET, 32, 16),
        IpAddr::V6(_) => (AF_INET6, 128, 28),
    };
    let family = u8::try_from(family).map_err(io::Error::other)?;
    let with_header = (u16::from(length) + 4).to_ne_bytes();
    let attribute = [with_header, INET_DIAG_REQ_BYTECODE.to_ne_bytes()].concat();
    let operation = [[INET_DIAG_BC_S_COND, length], with_header].concat();
    let condition = [&[family, bits, 0, 0][..], &[0xff; 4], &address_bytes(address)].concat();
    let request = [&[0; 48][..], &attribute, &operation, &condition].concat();
    dump_sockets(address, TCPF_ESTABLISHED, &request)
}

fn dump_sockets(address: IpAddr, states: u32, request: &[u8]) -> io::Result<Vec<LocalSocket>> {
    // For IPv4, also list the IPv6 sockets, because dual-stack servers accept IPv4 connections on them.
    let mut sockets = Vec::new();
    for family in [AF_INET, AF_INET6].into_iter().skip(address.is_ipv6().into()) {
        let family = u8::try_from(family).map_err(io::Error::other)?;
        send_request(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, family, states, request, |entry| {
            sockets.extend(LocalSocket::parse(entry));
        })?;
    }
    Ok(sockets)
}

/// Sends a `struct inet_diag_req_v2`. `rest` holds the socket ID and any attributes.
fn send_request(
    kind: u16,
    flags: u16,
    family: u8,
    states: u32,
    rest: &[u8],
    mut on_entry: impl FnMut(&[u8]),
) -> io::Result<()> {
    let body = [&[family, IPPROTO_TCP, 0, 0][..], &states.to_ne_bytes(), rest].concat();
    let length = u32::try_from(NLMSG_HDRLEN + body.len()).map_err(io::Error::other)?;
    let kind_and_flags = [kind, NLM_F_REQUEST | flags].map(u16::to_ne_bytes).concat();
    let request = [&length.to_ne_bytes()[..], &kind_and_flags, &[0; 8], &body].concat();

    let socket = connect_netlink(NETLINK_SOCK_DIAG)?;
    socket.set_non_blocking(true)?;
    send_and_receive(&socket, &request, |datagram| {
        for message in split_messages(datagram) {
            let payload = message.payload();
            let code = payload.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
            match message.message_type() {
                NLMSG_ERROR | NLMSG_DONE if code < 0 => return Err(io::Error::from_raw_os_error(-code)),
                SOCK_DIAG_BY_FAMILY => on_entry(payload),
                _ => {}
            }
        }
        Ok(())
    })
}

/// Selects up to [`MAX_CLIENTS`] connections. It takes one from each client host in turn, so that a single host can't
/// crowd out the others.
fn select_clients(connections: impl IntoIterator<Item = ClientConnection>) -> Vec<ClientConnection> {
    let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
    let mut numbered = Vec::new();
    for connection in connections {
        let count = counts.entry(connection.0.ip()).or_default();
        *count += 1;
        numbered.push((*count, connection));
    }

    numbered.sort_unstable();
    numbered.truncate(MAX_CLIENTS);
    numbered.iter().map(|(_, connection)| *connection).collect()
}

/// Sends a SYN-ACK on each connection in the same IP family as `address`, and returns how many were sent. The client
/// replies with a challenge ACK (RFC 5961 section 4), which makes this node's kernel send a reset with a valid sequence
/// number.
pub(crate) fn wake_clients(address: IpAddr, connections: &[ClientConnection]) -> io::Result<u64> {
    let source = SocketAddr::new(address, 0);
    let domain = Domain::for_address(source);
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::TCP))?;
    socket.bind(&source.into())?;

    let mut sent = 0;
    let has_family = |connection: &&ClientConnection| connection.0.is_ipv4() == address.is_ipv4();
    for ClientConnection(client, port) in connections.iter().filter(has_family) {
        let segment = tcp_segment((address, *port).into(), *client, [[0; 4]; 2], TCP_SYN_ACK, WAKE_WINDOW);
        let destination = SocketAddr::new(client.ip(), 0);
        sent += u64::from(socket.send_to(&segment, &destination.into()).is_ok());
    }
    Ok(sent)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connections_from(host: u8, count: usize) -> impl Iterator<Item = ClientConnection> {
        let clients = (1..).map(move |port| SocketAddr::from(([10, 0, 0, host], port)));
        clients.map(|client| ClientConnection(client, 6443)).take(count)
    }

    #[test]
    fn few_clients_are_all_selected() {
        let connections: Vec<_> = connections_from(1, 3).chain(connections_from(2, 1)).collect();
        let mut selected = select_clients(connections.clone());
        selected.sort();
        assert_eq!(selected, connections);
    }

    #[test]
    fn busy_host_does_not_displace_other_clients() {
        let others: Vec<_> = (2..=200).flat_map(|host| connections_from(host, 10)).collect();
        let selected = select_clients(connections_from(1, 2 * MAX_CLIENTS).chain(others.clone()));
        assert_eq!(selected.len(), MAX_CLIENTS);
        assert!(others.iter().all(|connection| selected.contains(connection)));
    }
}
