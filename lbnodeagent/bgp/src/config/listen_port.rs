//! Decides which sessions need the routing daemon to listen on TCP port 179.
//!
//! The CNI plugin may need that port for its own BGP daemon, and may start later. The routing daemon therefore normally
//! only makes outgoing connections. It listens if its settings require that, or if a neighbor is trying to connect
//! while the outgoing connections fail.
//!
//! The second case is a heuristic, because a wrong password has the same symptoms. FRR is therefore never restarted for
//! it while a session is up. A neighbor is only remembered for the next Pod if it has really established an incoming
//! connection.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Instant;

use crds::Family;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::kernel_sockets::{TcpConnection, established_connections, has_listener};
use super::state_file::PersistedValue;
use super::{BgpSession, DaemonSettings, SessionPeer};
use crate::status::frr::family_keyword;
use crate::status::{BgpState, DaemonKind, REPORT_DELAY, SessionState};

const BGP_PORT: u16 = 179;
/// Limits the work that a SYN flood can cause.
const MAX_SYNS_PER_READ: usize = 1024;

pub(super) struct ListenPort {
    kind: DaemonKind,
    /// The Pod's shared directory. It contains one file for each IP family in which the daemon may listen, and FRR's
    /// start script reads those files.
    directory: PathBuf,
    /// Raw sockets that receive a copy of each SYN to port 179. Without `NET_RAW` there are none, and the daemon
    /// listens for all sessions.
    syn_sockets: Vec<UdpSocket>,
    /// The neighbors that have tried to connect, each with the time of its first SYN.
    attempts: BTreeMap<IpAddr, Instant>,
    /// The neighbors that seem to need the daemon to listen on port 179. They have to wait, because FRR would need a
    /// restart to start listening.
    deferred: BTreeSet<IpAddr>,
    /// The neighbors that try to connect while the daemon's own connections to them fail. The daemon listens for them
    /// for the life of the Pod, because a change would restart their sessions.
    detected: PersistedValue<BTreeSet<IpAddr>>,
    /// The neighbors that established incoming connections to an earlier Pod on this node.
    remembered: PersistedValue<BTreeSet<IpAddr>>,
    /// The IP families in which another program has been seen using port 179. The daemon never listens in these
    /// families, even while that program restarts.
    taken: BTreeSet<Family>,
    /// The peers whose sessions need port 179, but can't have it because another program uses it.
    blocked: Vec<SessionPeer>,
}

impl ListenPort {
    pub(super) fn new(kind: DaemonKind, directory: PathBuf, neighbors_file: PathBuf) -> Self {
        let sockets = [Family::V4, Family::V6].map(open_syn_socket);
        Self {
            kind,
            syn_sockets: sockets.into_iter().flatten().collect(),
            attempts: BTreeMap::new(),
            deferred: BTreeSet::new(),
            detected: PersistedValue::from_file(directory.join("detected-neighbors.json")),
            remembered: PersistedValue::from_file(neighbors_file),
            directory,
            taken: BTreeSet::new(),
            blocked: Vec::new(),
        }
    }

    /// Returns the peers to listen for, and claims port 179 in their IP families.
    pub(super) fn select_peers(&mut self, settings: &DaemonSettings) -> BTreeSet<SessionPeer> {
        let needed: Vec<SessionPeer> = settings
            .sessions
            .iter()
            .filter(|session| settings.is_mesh || self.needs_port(session))
            .map(|session| session.peer.clone())
            .collect();

        let (listening, blocked): (Vec<_>, _) = needed.into_iter().partition(|peer| self.claim_port(peer));
        self.blocked = blocked;
        listening.into_iter().collect()
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = String> {
        let blocked = self.blocked.first().map(|peer| {
            format!(
                "another program has TCP port {BGP_PORT}, which the session with {peer} needs: let the node connect to \
                 the neighbor, or free the port and restart the routing daemon's Pod"
            )
        });
        let deferred = self.deferred.first().map(|ip| {
            format!(
                "the neighbor {ip} tries to connect, but the node's own connections to it fail: check the password, \
                 or set passive: true if this neighbor accepts no connections"
            )
        });
        blocked.into_iter().chain(deferred)
    }

    /// Reads the SYNs that neighbors have sent. Returns whether the caller should now call [`Self::record_sessions`].
    pub(super) fn record_attempts(&mut self, settings: Option<&DaemonSettings>) -> bool {
        for socket in &self.syn_sockets {
            let senders = std::iter::from_fn(|| socket.recv_from(&mut [0]).ok());
            for ip in senders.take(MAX_SYNS_PER_READ).map(|(_, sender)| sender.ip()) {
                if settings.is_some_and(|settings| connects_to(settings, ip)) {
                    self.attempts.entry(ip).or_insert_with(Instant::now);
                }
            }
        }
        !self.blocked.is_empty() || !self.deferred.is_empty() || self.attempts.values().any(is_overdue)
    }

    /// Detects the neighbors that tried to connect a while ago, and that the daemon still can't connect to.
    pub(super) fn record_sessions(&mut self, settings: &DaemonSettings, sessions: &[SessionState]) {
        let session_with = |ip: IpAddr| {
            let has_ip = |session: &&SessionState| session.neighbor.split('%').next() == Some(&ip.to_string());
            sessions.iter().find(has_ip)
        };
        let is_up = |ip: IpAddr| session_with(ip).is_some_and(is_established);

        let overdue = self.attempts.extract_if(.., |_, since| is_overdue(since));
        let mut candidates: BTreeSet<IpAddr> = overdue.map(|(ip, _)| ip).collect();
        candidates.retain(|ip| session_with(*ip).is_some_and(fails_to_connect));
        candidates.append(&mut self.deferred);
        candidates.retain(|ip| connects_to(settings, *ip) && !is_up(*ip));

        // FRR only reads its listen addresses at startup. If no session is established, claim port 179 in all of the
        // sessions' IP families now, so that FRR needs only one restart.
        if self.kind == DaemonKind::Frr && !candidates.is_empty() {
            if sessions.iter().any(is_established) {
                let needs_restart = |ip: &IpAddr| !self.claim_file(Family::of(*ip)).exists();
                (self.deferred, candidates) = candidates.into_iter().partition(needs_restart);
            } else {
                for session in &settings.sessions {
                    self.claim_port(&session.peer);
                }
            }
        }

        // If a session has come up although another program has port 179, it doesn't need the port.
        let connected: BTreeSet<IpAddr> = self
            .blocked
            .iter()
            .filter_map(SessionPeer::ip)
            .filter(|ip| is_up(*ip))
            .collect();
        self.detected.set(&(&self.detected.value | &candidates) - &connected);
        self.remembered.set(&self.remembered.value - &connected);
    }

    /// Saves the neighbors that the next Pod should listen for from the start. Call this while the daemon's connections
    /// are still open.
    pub(super) fn remember_neighbors(&mut self, settings: &DaemonSettings) {
        if !self.detected.value.is_empty() || !self.remembered.value.is_empty() {
            let neighbors = self.neighbors_to_remember(settings, &established_connections());
            self.remembered.set(neighbors);
        }
    }

    /// Returns the neighbors that the next Pod should listen for. A neighbor that was detected trying to connect is
    /// added if it has an incoming connection. Any neighbor is dropped if it has an outgoing one. A neighbor without a
    /// connection is neither added nor dropped.
    fn neighbors_to_remember(&self, settings: &DaemonSettings, connections: &[TcpConnection]) -> BTreeSet<IpAddr> {
        let neighbors = settings.sessions.iter().filter_map(|session| {
            let ip = session.peer.ip()?;
            let mut connections = connections.iter().filter(|connection| connection.remote.ip() == ip);
            let is_incoming = connections
                .clone()
                .any(|connection| connection.local.port() == BGP_PORT);
            let is_outgoing =
                connections.any(|connection| connection.remote.port() == session.port.unwrap_or(BGP_PORT));

            let is_known = self.remembered.value.contains(&ip) || is_incoming && self.detected.value.contains(&ip);
            (is_known && !is_outgoing).then_some(ip)
        });
        neighbors.collect()
    }

    /// Whether the daemon must listen for a session. That includes unnumbered sessions, because BIRD can't connect to a
    /// neighbor whose address it doesn't know.
    fn needs_port(&self, session: &BgpSession) -> bool {
        let is_active = |ip| self.detected.value.contains(&ip) || self.remembered.value.contains(&ip);
        session.is_passive || self.syn_sockets.is_empty() || session.peer.ip().is_none_or(is_active)
    }

    fn claim_file(&self, family: Family) -> PathBuf {
        self.directory.join(format!("listen-{}", family_keyword(family)))
    }

    /// Claims port 179 in the peer's IP family, unless another program has it. Returns whether the daemon may listen.
    fn claim_port(&mut self, peer: &SessionPeer) -> bool {
        let family = peer.ip().map_or(Family::V6, Family::of);
        let claim = self.claim_file(family);
        if claim.exists() {
            return true;
        }
        if self.taken.contains(&family) || has_listener(family, BGP_PORT) {
            self.taken.insert(family);
            return false;
        }

        tracing::info!(%peer, "listening on port {BGP_PORT}");
        if let Err(error) = File::create(&claim) {
            tracing::warn!(file = %claim.display(), %error, "FRR will not listen");
        }
        true
    }
}

/// Whether the daemon makes outgoing connections to `ip`.
fn connects_to(settings: &DaemonSettings, ip: IpAddr) -> bool {
    settings
        .sessions
        .iter()
        .any(|session| session.peer.ip() == Some(ip) && !session.is_passive)
}

/// Whether enough time has passed that the daemon must have tried to connect at least once.
fn is_overdue(since: &Instant) -> bool {
    since.elapsed() >= REPORT_DELAY
}

fn is_established(session: &SessionState) -> bool {
    session.state == BgpState::Established
}

/// Whether the daemon's outgoing TCP connections fail. A wrong AS number doesn't count, because the connection succeeds
/// and the session only fails afterwards.
fn fails_to_connect(session: &SessionState) -> bool {
    matches!(session.state, BgpState::Active | BgpState::Connect) && !session.has_wrong_as
}

/// Opens a raw socket that receives SYNs to port 179. It is returned as a `UdpSocket`, whose methods also work on raw
/// sockets.
fn open_syn_socket(family: Family) -> io::Result<UdpSocket> {
    // The first instruction loads the offset of the TCP header. Raw IPv4 sockets include the IP header, but raw IPv6
    // sockets don't.
    let (domain, load_offset) = match family {
        Family::V4 => (Domain::IPV4, 0xb1),
        Family::V6 => (Domain::IPV6, 0x01),
    };
    let filter = [
        SockFilter::new(load_offset, 0, 0, 0),
        // Match the destination port.
        SockFilter::new(0x48, 0, 0, 2),
        SockFilter::new(0x15, 0, 4, BGP_PORT.into()),
        // Match packets with SYN set and ACK clear.
        SockFilter::new(0x50, 0, 0, 13),
        SockFilter::new(0x54, 0, 0, 0x12),
        SockFilter::new(0x15, 0, 1, 0x02),
        SockFilter::new(0x06, 0, 0, u32::MAX),
        SockFilter::new(0x06, 0, 0, 0),
    ];

    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::TCP))?;
    socket.attach_filter(&filter)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::tests::valid_config;
    use super::*;

    const FIRST: &str = "10.0.0.1";
    const SECOND: &str = "10.0.0.2";
    const FIRST_V6: &str = "fd00::1";

    /// A Pod whose daemon has three neighbors.
    struct TestPod {
        port: ListenPort,
        settings: DaemonSettings,
    }

    impl TestPod {
        fn new(kind: DaemonKind) -> Self {
            let thread = std::thread::current().id();
            let directory = std::env::temp_dir().join(format!("listen-port-{}-{thread:?}", std::process::id()));
            std::fs::create_dir_all(&directory).unwrap();
            let mut port = ListenPort::new(kind, directory.clone(), directory.join("neighbors.json"));
            // Use a UDP socket in place of the raw sockets, which would need `NET_RAW`.
            port.syn_sockets = vec![UdpSocket::bind("127.0.0.1:0").unwrap()];

            let neighbors: [Value; 3] = [FIRST, SECOND, FIRST_V6].map(|ip| json!({"address": ip, "as": 64512}));
            let settings = valid_config(&json!({"as": 64515, "neighbors": neighbors})).settings;
            Self { port, settings }
        }

        fn add_overdue_attempt(&mut self, ip: &str) {
            let since = Instant::now().checked_sub(REPORT_DELAY).unwrap();
            self.port.attempts.insert(ip.parse().unwrap(), since);
        }

        /// Records the session states, and returns the peers that the daemon then listens for.
        fn record(&mut self, sessions: &[SessionState]) -> Vec<String> {
            self.port.record_sessions(&self.settings, sessions);
            let peers = self.port.select_peers(&self.settings);
            peers.iter().map(ToString::to_string).collect()
        }

        fn claims(&self) -> [bool; 2] {
            [Family::V4, Family::V6].map(|family| self.port.claim_file(family).exists())
        }

        fn problems(&self) -> String {
            self.port.problems().collect()
        }
    }

    impl Drop for TestPod {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.port.directory);
        }
    }

    fn session(neighbor: &str, state: BgpState) -> SessionState {
        SessionState {
            neighbor: neighbor.to_owned(),
            family: Family::of(neighbor.parse().unwrap()),
            state,
            has_wrong_as: false,
            exported: Err(String::new()),
            since: None,
            error: None,
            is_bfd_up: None,
        }
    }

    fn only_first_is_up() -> [SessionState; 2] {
        [
            session(FIRST, BgpState::Established),
            session(SECOND, BgpState::Connect),
        ]
    }

    #[test]
    fn only_failing_connections_need_the_port() {
        for (state, has_wrong_as, expected) in [
            (BgpState::Active, false, true),
            (BgpState::Connect, false, true),
            (BgpState::Idle, false, false),
            (BgpState::OpenSent, false, false),
            (BgpState::Established, false, false),
            (BgpState::Active, true, false),
            (BgpState::Connect, true, false),
        ] {
            let mut pod = TestPod::new(DaemonKind::Bird);
            pod.add_overdue_attempt(FIRST);
            let session = SessionState {
                has_wrong_as,
                ..session(FIRST, state)
            };
            assert_eq!(pod.record(&[session]) == [FIRST], expected, "{state:?}, {has_wrong_as}");
        }
    }

    #[test]
    fn frr_with_a_session_reports_instead_of_restarting() {
        let mut pod = TestPod::new(DaemonKind::Frr);
        pod.add_overdue_attempt(SECOND);
        for _ in 0..2 {
            pod.record(&only_first_is_up());
            assert_eq!(pod.claims(), [false, false]);
            assert!(pod.problems().contains(SECOND), "{}", pod.problems());
        }

        pod.record(&[FIRST, SECOND].map(|ip| session(ip, BgpState::Established)));
        assert_eq!((pod.claims(), pod.problems()), ([false, false], String::new()));
    }

    #[test]
    fn passive_neighbor_gets_the_port_and_ends_the_report() {
        let mut pod = TestPod::new(DaemonKind::Frr);
        pod.add_overdue_attempt(SECOND);
        pod.record(&only_first_is_up());

        pod.settings.sessions[1].is_passive = true;
        assert_eq!(pod.record(&only_first_is_up()), [SECOND]);
        assert_eq!((pod.claims(), pod.problems()), ([true, false], String::new()));
    }

    #[test]
    fn frr_without_sessions_restarts_once_for_all_families() {
        let mut pod = TestPod::new(DaemonKind::Frr);
        pod.add_overdue_attempt(FIRST);
        pod.record(&[FIRST, FIRST_V6].map(|ip| session(ip, BgpState::Active)));
        assert_eq!(pod.claims(), [true, true]);

        pod.add_overdue_attempt(FIRST_V6);
        let peers = pod.record(&[
            session(FIRST, BgpState::Established),
            session(FIRST_V6, BgpState::Active),
        ]);
        assert_eq!(peers, [FIRST, FIRST_V6]);
        assert_eq!(pod.problems(), "");
    }

    #[test]
    fn bird_listens_beside_an_established_session() {
        let mut pod = TestPod::new(DaemonKind::Bird);
        pod.add_overdue_attempt(SECOND);
        assert_eq!(pod.record(&only_first_is_up()), [SECOND]);
        assert_eq!(pod.record(&[session(SECOND, BgpState::Established)]), [SECOND]);
    }

    #[test]
    fn next_pod_listens_only_for_neighbors_that_opened_their_session() {
        let ip: IpAddr = FIRST.parse().unwrap();
        let (incoming, outgoing, unrelated) = ((BGP_PORT, 40000), (40000, BGP_PORT), (22, 40000));

        for (was_remembered, (local_port, remote_port), expected) in [
            (false, incoming, true),
            (false, outgoing, false),
            (false, unrelated, false),
            (true, incoming, true),
            (true, outgoing, false),
            (true, unrelated, true),
        ] {
            let mut pod = TestPod::new(DaemonKind::Bird);
            pod.port.detected.value.insert(ip);
            pod.port.remembered.value.extend(was_remembered.then_some(ip));
            let connection = TcpConnection {
                local: ([10, 0, 0, 11], local_port).into(),
                remote: (ip, remote_port).into(),
            };

            let neighbors = pod.port.neighbors_to_remember(&pod.settings, &[connection]);
            assert_eq!(neighbors.contains(&ip), expected, "{was_remembered}, {connection:?}");
        }
    }
}
