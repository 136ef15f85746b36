//! Determines whether this node's routing daemon advertises the routed VIPs.
//!
//! A VIP on the dummy interface is unreachable until a router learns a route to it. The daemon's control socket shows
//! its sessions and the prefixes that it exports. From those, this module decides which VIPs aren't advertised, why,
//! and when to report that. It does no I/O: `report::bgp_monitor` runs the queries. It can't tell whether the routers
//! accept the prefixes.

pub mod bfd;
pub(crate) mod bird;
pub(crate) mod frr;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use crds::Family;
use crds::lbnode::{BgpSession, ESTABLISHED, RoutingDaemon, UnadvertisedReason};
use crds::list::join_first;
use decisions::Uptime;
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use strum::{EnumString, IntoStaticStr, VariantNames};

/// How long a problem must persist before it is reported, or be gone before the report is cleared. A restarted daemon,
/// for example in an upgrade, normally re-establishes its sessions within this time.
pub const REPORT_DELAY: Duration = Duration::from_secs(10);
/// Keeps an event readable on a node with many neighbors.
const MAX_LISTED_NEIGHBORS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "UPPERCASE")]
pub enum DaemonKind {
    /// BIRD 2 or 3, which is queried through its control socket.
    Bird,
    /// FRR, which is queried through bgpd's vtysh socket.
    Frr,
}

/// This node's routing daemon and its socket, specified as `bird=SOCKET` or `frr=SOCKET`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DaemonSocket {
    pub kind: DaemonKind,
    pub socket: PathBuf,
}

/// A routing daemon setting that can't be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} does not specify a routing daemon: use bird=PATH with the path of BIRD's control socket, or frr=PATH with \
     the path of bgpd.vty"
)]
pub struct InvalidDaemonSocket(String);

impl FromStr for DaemonSocket {
    type Err = InvalidDaemonSocket;

    fn from_str(text: &str) -> Result<Self, InvalidDaemonSocket> {
        let (kind, socket) = match text.split_once('=') {
            Some(("bird", path)) if Path::new(path).is_absolute() => (DaemonKind::Bird, path.into()),
            Some(("frr", path)) if Path::new(path).is_absolute() => (DaemonKind::Frr, path.into()),
            _ => return Err(InvalidDaemonSocket(text.to_owned())),
        };
        Ok(Self { kind, socket })
    }
}

/// The states of a BGP session (RFC 4271 section 8.2.2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "lowercase", ascii_case_insensitive)]
pub enum BgpState {
    Idle,
    Connect,
    Active,
    OpenSent,
    OpenConfirm,
    Established,
    /// A daemon-specific state, such as BIRD's `Passive` or FRR's `Clearing`.
    #[default]
    Other,
}

/// The state of one address family in a BGP session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionState {
    /// The neighbor's address, or the interface name for an unnumbered session.
    pub neighbor: String,
    pub family: Family,
    pub state: BgpState,
    /// Whether the last error was that one side rejected the other's AS number.
    pub(crate) has_wrong_as: bool,
    /// The exported prefixes, or the daemon's description of the state if the session isn't established.
    pub exported: Result<BTreeSet<IpNet>, String>,
    /// When the session last changed its state.
    pub since: Option<Timestamp>,
    /// The daemon's description of the last error.
    pub error: Option<String>,
    /// `None` if the session doesn't use BFD.
    pub(crate) is_bfd_up: Option<bool>,
}

/// The state to show for an address family that isn't in use although the session is established.
pub(crate) const FAMILY_NOT_NEGOTIATED: &str = "the neighbor has not enabled this address family";

fn is_down(state: &str) -> bool {
    ![ESTABLISHED, FAMILY_NOT_NEGOTIATED].contains(&state)
}

/// A daemon's sessions, or the reason why they couldn't be read.
pub type SessionQueryResult = Result<Vec<SessionState>, String>;
/// The number of prefixes sent to each neighbor, or `None` if it has no established session.
pub type SentPrefixCounts = BTreeMap<String, Option<usize>>;

/// Removes the sessions that are down and aren't in one of the `needed` IP families. With `address: gateway`, the node
/// tries both families, even if the router and the pools only use one.
///
/// Before the first routed VIP, the families that have an established session count as needed, or else both.
pub fn without_unneeded_sessions(mut sessions: Vec<SessionState>, needed: &BTreeSet<Family>) -> Vec<SessionState> {
    let established = sessions.iter().filter(|session| session.exported.is_ok());
    let working: BTreeSet<Family> = established.map(|session| session.family).collect();
    let needed = if needed.is_empty() { &working } else { needed };
    sessions.retain(|session| session.exported.is_ok() || needed.is_empty() || needed.contains(&session.family));
    sessions
}

/// Timestamps that differ by less than this are treated as equal, because some are calculated from the daemon's clock.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(2);

/// Combines a neighbor's address families into one status. A session that is still down keeps its state from
/// `previous`, because the daemon keeps cycling through states while it retries.
fn neighbor_status(
    sessions: &[SessionState],
    neighbor: &str,
    state: &str,
    previous: Option<&BgpSession>,
) -> BgpSession {
    let mut sessions = sessions.iter().filter(|session| session.neighbor == neighbor);
    let established = sessions.clone().filter(|session| session.exported.is_ok());
    let still_down = previous.filter(|previous| is_down(&previous.state) && is_down(state));

    let mut since = established.clone().filter_map(|session| session.since).min();
    if let (Some(new), Some(Time(old))) = (since, previous.and_then(|previous| previous.since.as_ref()))
        && new.duration_since(*old).unsigned_abs() < CLOCK_TOLERANCE
    {
        since = Some(*old);
    }

    let prefixes: BTreeSet<_> = established.flat_map(|session| &session.exported).flatten().collect();
    let is_up = sessions.clone().any(|session| session.exported.is_ok());
    BgpSession {
        neighbor: neighbor.to_owned(),
        state: still_down.map_or(state, |previous| &previous.state).to_owned(),
        since: since.map(Time),
        prefixes: u32::try_from(prefixes.len()).ok().filter(|_| is_up),
        last_error: sessions.find_map(|session| session.error.clone()),
    }
}

/// Builds the status of a daemon and its sessions. An ongoing problem keeps its message from `previous`.
pub fn daemon_status(kind: DaemonKind, result: &SessionQueryResult, previous: Option<&RoutingDaemon>) -> RoutingDaemon {
    let mut status = RoutingDaemon {
        name: kind.to_string(),
        queried: true,
        ..RoutingDaemon::default()
    };
    let sessions = match result {
        Ok(sessions) => sessions,
        Err(error) => {
            let previous_problem = previous.and_then(|previous| previous.problem.as_ref());
            status.problem = Some(previous_problem.unwrap_or(error).clone());
            return status;
        }
    };

    let neighbors = neighbor_states(sessions);
    if !neighbors.is_empty() {
        let established = neighbors.values().filter(|state| **state == ESTABLISHED).count();
        status.established = format!("{established}/{}", neighbors.len());
    }

    for (neighbor, state) in neighbors {
        let old = previous.and_then(|previous| previous.sessions.iter().find(|old| old.neighbor == neighbor));
        status.sessions.push(neighbor_status(sessions, neighbor, state, old));
    }
    status
}

/// Returns each neighbor's state. A neighbor counts as established if any of its address families is.
fn neighbor_states(sessions: &[SessionState]) -> BTreeMap<&str, &str> {
    let mut states: BTreeMap<&str, &str> = BTreeMap::new();
    for session in sessions {
        let state = session.exported.as_ref().map_or_else(String::as_str, |_| ESTABLISHED);
        let entry = states.entry(&session.neighbor).or_insert(state);
        if state == ESTABLISHED {
            *entry = state;
        }
    }
    states
}

/// Counts the neighbors in each state. A neighbor counts as established if any of its address families is.
pub fn count_peers_by_state(sessions: &[SessionState]) -> BTreeMap<&'static str, usize> {
    let mut states = BTreeMap::new();
    for session in sessions {
        let state = states.entry(&session.neighbor).or_insert(session.state);
        if session.state == BgpState::Established {
            *state = session.state;
        }
    }

    let mut counts: BTreeMap<_, _> = BgpState::VARIANTS.iter().map(|state| (*state, 0)).collect();
    for state in states.into_values() {
        *counts.entry(state.into()).or_default() += 1;
    }
    counts
}

pub fn count_prefixes_sent(sessions: &[SessionState]) -> SentPrefixCounts {
    let mut counts = SentPrefixCounts::new();
    for session in sessions {
        let count = counts.entry(session.neighbor.clone()).or_default();
        if let Ok(prefixes) = &session.exported {
            let in_family = prefixes.iter().filter(|net| Family::of(net.addr()) == session.family);
            *count.get_or_insert(0) += in_family.count();
        }
    }
    counts
}

/// Why a routed VIP isn't advertised. In an outage, thousands of VIPs share the details.
#[derive(Clone, Debug, PartialEq, Eq, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum UnadvertisedCause {
    /// The daemon doesn't respond. The string is the error.
    NoAnswer(String),
    /// No session is established for the VIP's IP family. The map has each neighbor's state.
    NoSession(Arc<BTreeMap<String, String>>),
    /// Sessions with these neighbors are established, but none of them exports a prefix that covers the VIP.
    NotExported(Arc<BTreeSet<String>>),
}

impl UnadvertisedCause {
    /// The cause's name, as used in metric labels.
    pub fn name(&self) -> &'static str {
        self.into()
    }

    /// The reason to report in the LBNode status.
    pub const fn reason(&self) -> UnadvertisedReason {
        match self {
            Self::NoAnswer(_) => UnadvertisedReason::NoAnswer,
            Self::NoSession(_) => UnadvertisedReason::NoSession,
            Self::NotExported(_) => UnadvertisedReason::NotExported,
        }
    }

    /// Whether two causes are the same, ignoring error messages and the exact states of sessions that are down.
    pub fn is_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::NoAnswer(_), Self::NoAnswer(_)) => true,
            (Self::NoSession(left), Self::NoSession(right)) => {
                left.keys().eq(right.keys())
                    && left
                        .values()
                        .zip(right.values())
                        .all(|(left, right)| is_down(left) == is_down(right))
            }
            _ => self == other,
        }
    }

    /// Builds a message for users that explains why a VIP isn't advertised.
    pub fn message(&self, daemon: &DaemonSocket, ip: IpAddr) -> String {
        let kind = daemon.kind;
        let family = Family::of(ip);
        match self {
            Self::NoAnswer(error) => format!("{kind} does not answer at {}: {error}", daemon.socket.display()),
            Self::NoSession(sessions) if sessions.is_empty() => format!("{kind} has no BGP neighbor for {family}"),
            Self::NoSession(sessions) => {
                let states = sessions.iter().map(|(neighbor, state)| format!("{neighbor}: {state}"));
                let states = join_first(states, MAX_LISTED_NEIGHBORS, ", ");
                format!("{kind} has no established {family} BGP session ({states})")
            }
            Self::NotExported(neighbors) => format!(
                "{kind} doesn't advertise it to {}: check its interface list and export filters",
                join_first(neighbors.iter(), MAX_LISTED_NEIGHBORS, ", ")
            ),
        }
    }
}

/// Maps each VIP to the reason why it isn't advertised, or to `None` if an exported prefix covers it. A default route
/// doesn't count.
pub fn unadvertised_causes(
    vips: &BTreeSet<IpAddr>,
    result: &SessionQueryResult,
) -> BTreeMap<IpAddr, Option<UnadvertisedCause>> {
    let [ipv4, ipv6] = [Family::V4, Family::V6].map(|family| unadvertised_cause(family, result));
    let causes = vips.iter().map(|ip| {
        let sessions = result
            .iter()
            .flatten()
            .filter(|session| session.family == Family::of(*ip));
        let mut exported = sessions.flat_map(|session| &session.exported);
        let is_advertised = exported.any(|prefixes| has_covering_prefix(prefixes, *ip));
        let cause = if ip.is_ipv4() { &ipv4 } else { &ipv6 };
        (*ip, (!is_advertised).then(|| cause.clone()))
    });
    causes.collect()
}

/// The cause for any VIP of this family that no exported prefix covers.
fn unadvertised_cause(family: Family, result: &SessionQueryResult) -> UnadvertisedCause {
    let sessions = match result {
        Ok(sessions) => sessions.iter().filter(|session| session.family == family),
        Err(error) => return UnadvertisedCause::NoAnswer(error.clone()),
    };

    let mut down = BTreeMap::new();
    let mut up = BTreeSet::new();
    for session in sessions {
        match &session.exported {
            Ok(_) => _ = up.insert(session.neighbor.clone()),
            Err(state) => _ = down.insert(session.neighbor.clone(), state.clone()),
        }
    }

    if up.is_empty() {
        UnadvertisedCause::NoSession(down.into())
    } else {
        UnadvertisedCause::NotExported(up.into())
    }
}

fn has_covering_prefix(prefixes: &BTreeSet<IpNet>, ip: IpAddr) -> bool {
    // Do one lookup per prefix length rather than scanning the prefixes, because there can be 10,000 VIPs and as many
    // prefixes.
    let mut supernets = (1..=Family::of(ip).bits())
        .rev()
        .filter_map(|length| IpNet::new(ip, length).ok());
    supernets.any(|net| prefixes.contains(&net.trunc()))
}

/// Tracks why VIPs aren't advertised, but only reports a change after it has lasted for [`REPORT_DELAY`].
#[derive(Debug, Default)]
pub struct UnadvertisedDebouncer {
    causes: BTreeMap<IpAddr, UnadvertisedCause>,
    /// The changes that haven't been reported yet, each with the new cause's name and the time of the change.
    pending: BTreeMap<IpAddr, (Option<&'static str>, Uptime)>,
}

impl UnadvertisedDebouncer {
    /// Records why each VIP currently isn't advertised. Returns the causes to report, if those have changed. While the
    /// same sessions stay down, a cause keeps the details from its first report, because those sessions keep cycling
    /// through states.
    pub fn update(
        &mut self,
        now: Uptime,
        current: BTreeMap<IpAddr, Option<UnadvertisedCause>>,
    ) -> Option<&BTreeMap<IpAddr, UnadvertisedCause>> {
        let previous_count = self.causes.len();
        self.causes.retain(|ip, _| current.contains_key(ip));
        self.pending.retain(|ip, _| current.contains_key(ip));
        let mut has_changed = self.causes.len() != previous_count;

        for (ip, cause) in current {
            let name = cause.as_ref().map(UnadvertisedCause::name);
            let is_reported = match (&cause, self.causes.get(&ip)) {
                (Some(cause), Some(reported)) => cause.is_like(reported),
                (cause, reported) => cause.is_none() && reported.is_none(),
            };
            if is_reported {
                self.pending.remove(&ip);
                continue;
            }

            let pending = self.pending.entry(ip).or_insert((name, now));
            if pending.0 != name {
                *pending = (name, now);
            }
            if now.saturating_duration_since(pending.1) >= REPORT_DELAY {
                has_changed = true;
                self.pending.remove(&ip);
                match cause {
                    Some(cause) => _ = self.causes.insert(ip, cause),
                    None => _ = self.causes.remove(&ip),
                }
            }
        }
        has_changed.then_some(&self.causes)
    }

    /// Counts the unadvertised VIPs by cause.
    pub fn counts(&self) -> BTreeMap<&'static str, usize> {
        let mut counts: BTreeMap<_, _> = UnadvertisedCause::VARIANTS.iter().map(|name| (*name, 0)).collect();
        for cause in self.causes.values() {
            *counts.entry(cause.name()).or_default() += 1;
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(text: &str) -> BTreeSet<IpAddr> {
        text.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    pub(crate) fn session(neighbor: &str, family: Family, exported: Result<&str, &str>) -> SessionState {
        let nets = |text: &str| text.split_whitespace().map(|net| net.parse().unwrap()).collect();
        let parse_state = |text: &str| text.split(',').next().unwrap().parse().unwrap_or_default();
        SessionState {
            neighbor: neighbor.into(),
            family,
            state: exported.map_or_else(parse_state, |_| BgpState::Established),
            has_wrong_as: false,
            exported: exported.map(nets).map_err(str::to_owned),
            since: None,
            error: None,
            is_bfd_up: None,
        }
    }

    #[test]
    fn down_session_keeps_first_reported_state() {
        let (v4, v6) = (Family::V4, Family::V6);
        let states = |status: &RoutingDaemon| {
            status
                .sessions
                .iter()
                .map(|session| format!("{} {}", session.neighbor, session.state))
                .collect::<Vec<_>>()
        };

        let first = daemon_status(
            DaemonKind::Bird,
            &Ok(vec![session("r", v4, Err("Active")), session("s", v4, Ok(""))]),
            None,
        );
        assert_eq!(states(&first), ["r Active", "s Established"]);

        let later = Ok(vec![session("r", v4, Err("Connect")), session("s", v4, Err("Idle"))]);
        assert_eq!(
            states(&daemon_status(DaemonKind::Bird, &later, Some(&first))),
            ["r Active", "s Idle"]
        );
        let up = Ok(vec![session("r", v4, Err("Connect")), session("r", v6, Ok(""))]);
        assert_eq!(
            states(&daemon_status(DaemonKind::Bird, &up, Some(&first))),
            ["r Established"]
        );
        assert_eq!(
            (
                first.established.as_str(),
                daemon_status(DaemonKind::Bird, &up, None).established.as_str()
            ),
            ("1/2", "1/1")
        );

        let unreachable = daemon_status(DaemonKind::Frr, &Err("connection refused".into()), None);
        assert_eq!(unreachable.problem.as_deref(), Some("connection refused"));
        assert_eq!(
            daemon_status(DaemonKind::Frr, &Err("no such file".into()), Some(&unreachable)),
            unreachable
        );
    }

    #[test]
    fn sessions_report_time_prefixes_and_error() {
        let timestamp = |second| Some(Timestamp::from_second(second).unwrap());
        let with_details = |session: SessionState, since, error: &str| SessionState {
            since,
            error: Some(error.to_owned()).filter(|error| !error.is_empty()),
            ..session
        };
        let sessions = |second| {
            Ok(vec![
                with_details(
                    session("r", Family::V4, Ok("10.0.0.1/32 10.0.0.2/32")),
                    timestamp(second),
                    "Hold timer expired",
                ),
                with_details(session("r", Family::V6, Ok("fd00::1/128")), timestamp(second + 5), ""),
                with_details(
                    session("s", Family::V4, Err("Active")),
                    timestamp(second),
                    "Socket: Connection refused",
                ),
            ])
        };

        let first = daemon_status(DaemonKind::Bird, &sessions(100), None);
        let summarize = |daemon: &RoutingDaemon| {
            let summaries = daemon.sessions.iter().map(|session| {
                let since = session.since.as_ref().map(|since| since.0.as_second());
                (since, session.prefixes, session.last_error.clone().unwrap_or_default())
            });
            summaries.collect::<Vec<_>>()
        };

        let up = |since| (Some(since), Some(3), "Hold timer expired".to_owned());
        let down = (None, None, "Socket: Connection refused".to_owned());
        assert_eq!(summarize(&first), [up(100), down.clone()]);
        // A small error in reading the daemon's clock must not change the status.
        assert_eq!(daemon_status(DaemonKind::Bird, &sessions(101), Some(&first)), first);
        assert_eq!(
            summarize(&daemon_status(DaemonKind::Bird, &sessions(110), Some(&first))),
            [up(110), down]
        );
    }

    #[test]
    fn neighbors_are_counted_once_by_state() {
        let (v4, v6) = (Family::V4, Family::V6);
        let sessions = [
            session("r", v4, Ok("")),
            session("r", v6, Err("Idle")),
            session("s", v4, Err("Active, Socket: Connection refused")),
            session("s", v6, Err("Active, Socket: Connection refused")),
            session("t", v4, Err("OpenSent")),
            session("u", v4, Err("Passive")),
            session("w", v4, Err("")),
        ];

        let counts = count_peers_by_state(&sessions);
        let nonzero: Vec<_> = counts.iter().filter(|(_, count)| **count > 0).collect();
        assert_eq!(
            nonzero,
            [(&"active", &1), (&"established", &1), (&"opensent", &1), (&"other", &2)]
        );
        assert_eq!(counts.len(), BgpState::VARIANTS.len());
        assert!(count_peers_by_state(&[]).values().all(|count| *count == 0));
    }

    #[test]
    fn vip_is_advertised_by_covering_prefix() {
        let (v4, v6) = (Family::V4, Family::V6);
        let daemon: DaemonSocket = "bird=/run/bird.ctl".parse().unwrap();
        for (name, ip, sessions, expected) in [
            ("itself", "10.0.0.1", vec![session("r", v4, Ok("10.0.0.1/32"))], ""),
            (
                "an aggregate",
                "10.0.0.1",
                vec![session("r", v4, Ok("10.0.0.0/24"))],
                "",
            ),
            (
                "IPv6",
                "fd00::1",
                vec![session("r", v6, Ok("fd00::/64 fd01::1/128"))],
                "",
            ),
            (
                "one of two sessions",
                "10.0.0.1",
                vec![session("r", v4, Err("Idle")), session("s", v4, Ok("10.0.0.1/32"))],
                "",
            ),
            (
                "a neighbour of it, and a default route",
                "10.0.0.1",
                vec![session("r", v4, Ok("10.0.0.2/32 0.0.0.0/0"))],
                "BIRD doesn't advertise it to r: check its interface list and export filters",
            ),
            (
                "a session that sends nothing, another that is down",
                "10.0.0.1",
                vec![session("r", v4, Ok("")), session("s", v4, Err("Idle"))],
                "BIRD doesn't advertise it to r: check its interface list and export filters",
            ),
            (
                "sessions that are down",
                "fd00::1",
                vec![session("r", v6, Err("Active")), session("s", v6, Err("Idle"))],
                "BIRD has no established IPv6 BGP session (r: Active, s: Idle)",
            ),
            (
                "sessions of the other family only",
                "fd00::1",
                vec![session("r", v4, Ok("10.0.0.1/32"))],
                "BIRD has no BGP neighbor for IPv6",
            ),
        ] {
            let causes = unadvertised_causes(&ips(ip), &Ok(sessions));
            let ip = ip.parse().unwrap();
            let message = causes[&ip].as_ref().map(|cause| cause.message(&daemon, ip));
            assert_eq!(message.unwrap_or_default(), expected, "{name}");
        }

        let causes = unadvertised_causes(&ips("10.0.0.1"), &Err("connection refused".into()));
        let ip = "10.0.0.1".parse().unwrap();
        assert_eq!(
            causes[&ip].as_ref().unwrap().message(&daemon, ip),
            "BIRD does not answer at /run/bird.ctl: connection refused"
        );
    }

    #[test]
    fn cause_is_reported_and_cleared_after_delay() {
        let silent = || Some(UnadvertisedCause::NoAnswer("connection refused".into()));
        let idle = |state: &str| {
            Some(UnadvertisedCause::NoSession(
                BTreeMap::from([("r".to_owned(), state.to_owned())]).into(),
            ))
        };
        let ip: IpAddr = "10.0.0.1".parse().unwrap();
        let mut debouncer = UnadvertisedDebouncer::default();

        for (second, current, expected) in [
            (0, None, None),
            (1, silent(), None),
            // The daemon is back but its sessions aren't. This is a new cause, so the delay starts again.
            (5, idle("Idle"), None),
            (10, None, None),
            (20, idle("Idle"), None),
            (25, idle("Active"), None),
            (30, idle("Connect"), Some("no-session")),
            (35, idle("Idle"), None),
            (36, None, None),
            (40, idle("Idle"), None),
            (41, None, None),
            (51, None, Some("")),
            (90, None, None),
        ] {
            let current = [(ip, current)].into();
            let reported = debouncer.update(Uptime::from_secs(second), current);
            let reported = reported.map(|causes| causes.get(&ip).map_or("", UnadvertisedCause::name));
            assert_eq!(reported, expected, "after {second} s");
        }
    }

    #[test]
    fn reports_follow_a_session_that_comes_up_without_the_family() {
        let mut debouncer = UnadvertisedDebouncer::default();
        let mut status = None;
        for (minute, state) in (0..).zip(["Active", FAMILY_NOT_NEGOTIATED, "Idle"]) {
            let result = Ok(vec![session("r", Family::V6, Err(state))]);
            let causes = unadvertised_causes(&ips("fd00::1"), &result);
            let now = Uptime::from_secs(60 * minute);
            assert_eq!(debouncer.update(now, causes.clone()), None);
            let reported = debouncer.update(now + REPORT_DELAY, causes.clone()).unwrap();
            assert!(reported.values().eq(causes.values().flatten()), "{reported:?}");

            let current = daemon_status(DaemonKind::Bird, &result, status.as_ref());
            assert_eq!(current.sessions[0].state, state);
            status = Some(current);
        }
    }

    #[test]
    fn cause_follows_a_change_of_neighbors() {
        let vips = ips("10.0.0.1");
        for exported in [Err("Idle"), Ok("")] {
            let causes = |neighbor| unadvertised_causes(&vips, &Ok(vec![session(neighbor, Family::V4, exported)]));
            let mut debouncer = UnadvertisedDebouncer::default();
            for (step, neighbor) in (0..).zip(["old", "old", "new", "new"]) {
                debouncer.update(Uptime::ZERO + step * REPORT_DELAY, causes(neighbor));
            }
            assert!(
                debouncer.causes.values().eq(causes("new").values().flatten()),
                "{debouncer:?}"
            );
        }
    }

    #[test]
    fn down_session_is_kept_only_if_its_family_is_needed() {
        for (ipv4, needed, expected) in [
            (Ok(""), &[Family::V4][..], "first second"),
            (Ok(""), &[Family::V6], "first link-local"),
            (Ok(""), &[], "first second"),
            (Err("Idle"), &[], "first second link-local"),
        ] {
            let sessions = vec![
                session("first", Family::V4, ipv4),
                session("second", Family::V4, Err("Idle")),
                session("link-local", Family::V6, Err("Idle")),
            ];
            let kept = without_unneeded_sessions(sessions, &needed.iter().copied().collect());
            let neighbors: Vec<_> = kept.into_iter().map(|session| session.neighbor).collect();
            assert_eq!(neighbors.join(" "), expected, "{needed:?}");
        }
    }

    #[test]
    fn removed_vip_loses_its_cause() {
        let mut debouncer = UnadvertisedDebouncer::default();
        let current = || unadvertised_causes(&ips("10.0.0.1 10.0.0.2"), &Err("no such file".into()));
        assert!(debouncer.update(Uptime::ZERO, current()).is_none());
        assert_eq!(
            debouncer.update(Uptime::ZERO + REPORT_DELAY, current()).unwrap().len(),
            2
        );
        assert_eq!(debouncer.counts()["no-answer"], 2);
        assert!(debouncer.update(Uptime::ZERO + REPORT_DELAY, current()).is_none());
        let single = unadvertised_causes(&ips("10.0.0.2"), &Err("no such file".into()));
        assert_eq!(debouncer.update(Uptime::ZERO + REPORT_DELAY, single).unwrap().len(), 1);
        assert!(
            debouncer
                .update(Uptime::ZERO + REPORT_DELAY, BTreeMap::new())
                .unwrap()
                .is_empty()
        );
        assert_eq!(debouncer.counts()["no-answer"], 0);
    }

    #[test]
    fn daemon_flag_needs_kind_and_absolute_path() {
        for text in [
            "bird",
            "bird=",
            "bird=run/bird.ctl",
            "gobgp=/run/gobgp",
            "=/run/bird.ctl",
        ] {
            let error = text.parse::<DaemonSocket>().unwrap_err().to_string();
            assert!(error.contains(text) && error.contains("bird=PATH"), "{error}");
        }

        let daemon: DaemonSocket = "frr=/run/frr/bgpd.vty".parse().unwrap();
        assert_eq!(
            (daemon.kind, daemon.socket.to_str()),
            (DaemonKind::Frr, Some("/run/frr/bgpd.vty"))
        );
    }
}
