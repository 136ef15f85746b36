//! Lists the node's TCP sockets from `/proc/net/tcp` and `/proc/net/tcp6`.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

use crds::Family;

const TCP_ESTABLISHED: u8 = 1;
const TCP_LISTEN: u8 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TcpConnection {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
}

/// Whether any program is listening on `port`. The kernel lists listening sockets first, so the search stops at the
/// first other socket.
pub(super) fn has_listener(family: Family, port: u16) -> bool {
    let mut listeners = read_sockets(family).take_while(|(state, _)| *state == TCP_LISTEN);
    listeners.any(|(_, socket)| socket.local.port() == port)
}

pub(super) fn established_connections() -> Vec<TcpConnection> {
    let established = [Family::V4, Family::V6]
        .into_iter()
        .flat_map(read_sockets)
        .filter(|(state, _)| *state == TCP_ESTABLISHED);
    established.map(|(_, connection)| connection).collect()
}

/// Returns the TCP sockets in one IP family, each with its state.
fn read_sockets(family: Family) -> impl Iterator<Item = (u8, TcpConnection)> {
    let name = if family == Family::V4 { "tcp" } else { "tcp6" };
    let file = File::open(format!("/proc/net/{name}")).into_iter();
    file.flat_map(|file| BufReader::new(file).lines().map_while(Result::ok))
        .filter_map(|line| parse_socket(&line))
}

fn parse_socket(line: &str) -> Option<(u8, TcpConnection)> {
    let mut columns = line.split_whitespace().skip(1);
    let local = parse_endpoint(columns.next()?)?;
    let remote = parse_endpoint(columns.next()?)?;
    let state = u8::from_str_radix(columns.next()?, 16).ok()?;
    Some((state, TcpConnection { local, remote }))
}

/// Parses an address and port. The kernel prints the address as 32-bit hexadecimal words in host byte order.
fn parse_endpoint(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        let word = u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn listener_and_connection_on_loopback_are_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let remote = listener.local_addr().unwrap();
        let client = TcpStream::connect(remote).unwrap();
        let local = client.local_addr().unwrap();

        // A listing can skip sockets while other programs close theirs.
        assert!((0..10).any(|_| has_listener(Family::V4, remote.port())));
        assert!((0..10).any(|_| established_connections().contains(&TcpConnection { local, remote })));
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn ipv6_and_invalid_endpoints_are_parsed() {
        for (text, expected) in [
            ("000000FD000000000000000001000000:00B3", Some("[fd00::1]:179")),
            ("0000000000000000FFFF00000100000A:00B3", Some("10.0.0.1:179")),
            ("0100000:00B3", None),
            ("local_address", None),
        ] {
            assert_eq!(
                parse_endpoint(text),
                expected.map(|text| text.parse().unwrap()),
                "{text}"
            );
        }
    }
}
