//! Clients for BIRD's and FRR's control sockets, and the queries that read the state of their BGP sessions.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use crate::status::{DaemonKind, DaemonSocket, FAMILY_NOT_NEGOTIATED, SessionQueryResult, SessionState, bird, frr};

/// The maximum size of a reply, which is enough for about 100,000 routes.
const MAX_REPLY_BYTES: u64 = 32 * 1024 * 1024;
/// How long to keep retrying if access to the socket is denied. When FRR starts, it creates the socket first, and a
/// script then changes its group.
const PERMISSION_TIMEOUT: Duration = Duration::from_secs(3);
const PERMISSION_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A client for BIRD's control socket.
pub(crate) struct BirdClient<S>(BufReader<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> BirdClient<S> {
    /// Reads BIRD's greeting.
    pub(crate) async fn new(socket: S) -> Result<Self, String> {
        let mut bird = Self(BufReader::new(socket));
        bird.read_reply().await?;
        Ok(bird)
    }

    /// Sends a command and returns BIRD's reply, or its error.
    pub(crate) async fn query(&mut self, command: &str) -> Result<String, String> {
        send_command(&mut self.0, &format!("{command}\n")).await?;
        self.read_reply().await
    }

    async fn read_reply(&mut self) -> Result<String, String> {
        let mut reply = String::new();
        let mut limited = (&mut self.0).take(MAX_REPLY_BYTES);
        loop {
            let start = reply.len();
            let bytes_read = limited.read_line(&mut reply).await.map_err(describe_io_error)?;
            if bytes_read == 0 {
                return Err(describe_io_error(io::ErrorKind::UnexpectedEof.into()));
            }
            if let Some(end) = reply.get(start..).and_then(bird::parse_reply_end) {
                return end.map(|()| reply).map_err(|error| format!("it says {error:?}"));
            }
        }
    }
}

/// A client for the vtysh socket of one FRR daemon.
pub(crate) struct FrrClient<S>(BufReader<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> FrrClient<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self(BufReader::new(socket))
    }

    /// Sends a command and returns the daemon's reply.
    pub(crate) async fn query(&mut self, command: &str) -> Result<String, String> {
        self.execute(command).await.map(|(reply, _)| reply)
    }

    /// Sends a command. Returns the daemon's reply, and whether the command succeeded.
    pub(crate) async fn execute(&mut self, command: &str) -> Result<(String, bool), String> {
        send_command(&mut self.0, &format!("{command}\0")).await?;

        let mut reply = Vec::new();
        let mut limited = (&mut self.0).take(MAX_REPLY_BYTES);
        if limited.read_until(0, &mut reply).await.map_err(describe_io_error)? == 0 || reply.pop() != Some(0) {
            return Err(describe_io_error(io::ErrorKind::UnexpectedEof.into()));
        }

        // The reply ends with two more NUL bytes and a status byte, where 0 means success and 1 means a warning.
        let mut trailer = [0; 3];
        limited.read_exact(&mut trailer).await.map_err(describe_io_error)?;
        let reply = String::from_utf8(reply).map_err(|_| "its response is not text".to_owned())?;
        Ok((reply, matches!(trailer, [_, _, 0 | 1])))
    }
}

/// Returns the state of all of the daemon's IPv4 and IPv6 unicast BGP sessions.
pub async fn query_daemon(daemon: &DaemonSocket) -> SessionQueryResult {
    let socket = retry_while_denied(|| UnixStream::connect(&daemon.socket)).await;
    query_sessions(daemon.kind, socket.map_err(describe_io_error)?).await
}

async fn retry_while_denied<T, F: Future<Output = io::Result<T>>>(mut connect: impl FnMut() -> F) -> io::Result<T> {
    let deadline = Instant::now() + PERMISSION_TIMEOUT;
    loop {
        match connect().await {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(PERMISSION_RETRY_DELAY).await;
    }
}

/// Queries a daemon for its sessions over `socket`.
///
/// # Errors
/// Returns a message for users if the daemon doesn't respond or rejects a command.
pub async fn query_sessions(kind: DaemonKind, socket: impl AsyncRead + AsyncWrite + Unpin) -> SessionQueryResult {
    match kind {
        DaemonKind::Bird => query_bird(BirdClient::new(socket).await?).await,
        DaemonKind::Frr => query_frr(FrrClient::new(socket)).await,
    }
}

async fn query_bird<S: AsyncRead + AsyncWrite + Unpin>(mut bird: BirdClient<S>) -> SessionQueryResult {
    bird.query(bird::RESTRICT_COMMAND).await?;
    let clock = bird::parse_server_time(&bird.query(bird::SHOW_STATUS).await?);
    let now = Timestamp::now();

    let mut sessions = Vec::new();
    for protocol in bird::parse_protocols(&bird.query(bird::SHOW_PROTOCOLS).await?) {
        // If the session carries both IP families, this set includes the prefixes of both.
        let mut prefixes = Ok(BTreeSet::new());
        let mut down = Err(protocol.state_text);
        if protocol.channels.iter().any(|(_, is_up)| *is_up) {
            down = Err(FAMILY_NOT_NEGOTIATED.to_owned());
            // The query can fail if the session has just gone down, so store the error instead of returning it.
            let reply = bird.query(&bird::show_export_command(&protocol.name)).await;
            prefixes = reply.map(|reply| bird::parse_prefixes(&reply));
        }

        let age = clock.and_then(|clock| bird::parse_age(clock, &protocol.since));
        let since = age.and_then(|age| now.checked_sub(age).ok());
        let neighbor = Some(protocol.neighbor).filter(|address| !address.is_empty());
        let neighbor = neighbor.unwrap_or(protocol.name);
        for (family, is_up) in protocol.channels {
            sessions.push(SessionState {
                neighbor: neighbor.clone(),
                family,
                state: protocol.state,
                has_wrong_as: protocol.has_wrong_as,
                exported: if is_up { prefixes.clone() } else { down.clone() },
                since,
                error: protocol.error.clone(),
                is_bfd_up: None,
            });
        }
    }

    let bfd_reply = bird.query(bird::SHOW_BFD_SESSIONS).await.unwrap_or_default();
    for session in &mut sessions {
        session.is_bfd_up = bird::parse_bfd_state(&bfd_reply, &session.neighbor);
    }
    Ok(sessions)
}

async fn query_frr<S: AsyncRead + AsyncWrite + Unpin>(mut frr: FrrClient<S>) -> SessionQueryResult {
    let mut sessions = frr::parse_neighbors(&frr.query(frr::SHOW_NEIGHBORS).await?)?;
    for session in sessions.iter_mut().filter(|session| session.exported.is_ok()) {
        let command = frr::show_advertised_command(session.family, &session.neighbor);
        session.exported = Ok(frr::parse_prefixes(&frr.query(&command).await?)?);
    }
    Ok(sessions)
}

pub(crate) async fn connect_to_daemon(socket: &Path) -> Result<UnixStream, String> {
    UnixStream::connect(socket).await.map_err(describe_io_error)
}

async fn send_command(socket: &mut (impl AsyncWrite + Unpin), command: &str) -> Result<(), String> {
    socket.write_all(command.as_bytes()).await.map_err(describe_io_error)
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn describe_io_error(error: io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "there is no such socket".to_owned(),
        io::ErrorKind::ConnectionRefused => "no program listens there".to_owned(),
        io::ErrorKind::PermissionDenied => {
            "the agent may not open it: the socket must belong to one of the agent's groups".to_owned()
        }
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
            "it hung up".to_owned()
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn denied_socket_is_retried_briefly() {
        use io::ErrorKind::{ConnectionRefused, PermissionDenied};

        for (kind, failures, expected) in [
            (PermissionDenied, 2, Ok(())),
            (PermissionDenied, u32::MAX, Err(PermissionDenied)),
            (ConnectionRefused, 2, Err(ConnectionRefused)),
        ] {
            let mut results = (0..failures).map(|_| Err(kind.into()));
            let connect = || std::future::ready(results.next().unwrap_or(Ok(())));
            let result = retry_while_denied(connect).await;
            assert_eq!(
                result.map_err(|error| error.kind()),
                expected,
                "{failures} times {kind}"
            );
        }
    }
}
