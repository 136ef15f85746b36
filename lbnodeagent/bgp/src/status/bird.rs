//! Parses replies from BIRD's control socket. The protocol is described under "Remote control" in the BIRD 2.0 user's
//! guide, and the reply codes are in BIRD's `doc/reply_codes`.
//!
//! Each line starts with a four-digit code and `-`, or with a space if it continues the previous line's code. In the
//! last line of a reply, the code is followed by a space instead. Codes of 8000 and above are errors.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use ipnet::IpNet;
use k8s_openapi::jiff::ToSpan;
use k8s_openapi::jiff::civil::{DateTime, Time};

use super::BgpState;

/// Makes the connection read-only, so that BIRD rejects any later command that would change its state.
pub(crate) const RESTRICT_COMMAND: &str = "restrict";

/// Lists all protocols with their channels.
pub(crate) const SHOW_PROTOCOLS: &str = "show protocols all";

/// Returns the command that lists the routes exported to a session.
pub(crate) fn show_export_command(protocol: &str) -> String {
    format!("show route export '{protocol}'")
}

/// Parses the last line of a reply, which says whether the command succeeded. Returns `None` for any other line.
pub(crate) fn parse_reply_end(line: &str) -> Option<Result<(), String>> {
    let code = line.get(..4)?;
    let text = line.get(4..)?;
    let is_last = code.bytes().all(|byte| byte.is_ascii_digit()) && text.starts_with(' ');
    let is_error = code.starts_with(['8', '9']);
    is_last.then(|| if is_error { Err(text.trim().to_owned()) } else { Ok(()) })
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProtocolStatus {
    pub(crate) name: String,
    pub(crate) neighbor: String,
    /// Set if this protocol is a listener, which spawns a new protocol for each neighbor that connects from this range.
    range: Option<IpNet>,
    pub(crate) state: BgpState,
    /// BIRD's name for the state, followed by the last error if the session isn't established.
    pub(crate) state_text: String,
    pub(crate) has_wrong_as: bool,
    /// The protocol's address families, and whether each one's channel is up.
    pub(crate) channels: Vec<(Family, bool)>,
    /// When the state last changed, in BIRD's time format.
    pub(crate) since: String,
    pub(crate) error: Option<String>,
}

impl ProtocolStatus {
    fn has_spawned(&self, other: &Self) -> bool {
        let Some(range) = self.range else { return false };
        // The chart creates one listener per interface, all with the same range, so match by name rather than by range.
        // A spawned protocol has its listener's name followed by a number.
        if self.name.ends_with('-') {
            let suffix = other.name.strip_prefix(&self.name);
            return suffix.is_some_and(|number| number.parse::<u32>().is_ok());
        }

        let address = other.neighbor.split('%').next().unwrap_or_default();
        address.parse::<IpAddr>().is_ok_and(|ip| range.contains(&ip))
    }
}

/// Shows BIRD's status, which includes its current time.
pub(crate) const SHOW_STATUS: &str = "show status";

/// Extracts BIRD's current time from a reply to [`SHOW_STATUS`].
pub(crate) fn parse_server_time(reply: &str) -> Option<DateTime> {
    reply
        .lines()
        .find_map(|line| line.split_once("Current server time is ")?.1.trim().parse().ok())
}

/// Returns the age of the timestamp `since`, where `clock` is BIRD's current time. Depending on its `timeformat`
/// option, BIRD shows a date, a time or both.
pub(crate) fn parse_age(clock: DateTime, since: &str) -> Option<Duration> {
    let time: DateTime = if let Ok(time) = since.parse() {
        time
    } else {
        let today = clock.date().to_datetime(since.parse::<Time>().ok()?);
        let days_ago = i64::from(today > clock);
        today.checked_sub(days_ago.days()).ok()?
    };
    Duration::try_from(clock.duration_since(time)).ok()
}

/// Parses the BGP sessions in a reply to [`SHOW_PROTOCOLS`]. A protocol that listens for a range of neighbors is listed
/// as a down session until one of them connects.
pub(crate) fn parse_protocols(reply: &str) -> Vec<ProtocolStatus> {
    let protocols = parse_all_protocols(reply);
    let is_session = |protocol: &&ProtocolStatus| !protocols.iter().any(|other| protocol.has_spawned(other));
    protocols.iter().filter(is_session).cloned().collect()
}

fn parse_all_protocols(reply: &str) -> Vec<ProtocolStatus> {
    let mut protocols: Vec<ProtocolStatus> = Vec::new();
    let mut is_bgp = false;
    for line in reply.lines() {
        if let Some(summary) = line.strip_prefix("1002-") {
            let mut words = summary.split_whitespace();
            let name = words.next();
            let kind = words.next();
            is_bgp = kind == Some("BGP");
            // Skip the table and state columns. The timestamp after them can be one or two words.
            let is_time = |word: &&str| word.starts_with(|first: char| first.is_ascii_digit());
            let since: Vec<&str> = words.skip(2).take_while(is_time).collect();
            if let Some(name) = name.filter(|_| is_bgp) {
                protocols.push(ProtocolStatus {
                    name: name.to_owned(),
                    since: since.join(" "),
                    ..ProtocolStatus::default()
                });
            }
            continue;
        }

        let Some(protocol) = protocols.last_mut().filter(|_| is_bgp) else {
            continue;
        };
        let text = line.strip_prefix("1006-").unwrap_or(line).trim();
        match (text.split_once(':'), text.strip_prefix("Channel ")) {
            (_, Some("ipv4")) => protocol.channels.push((Family::V4, false)),
            (_, Some("ipv6")) => protocol.channels.push((Family::V6, false)),
            // Ignore other channel types, such as flow4, and the lines that follow them.
            (_, Some(_)) => is_bgp = false,
            (Some(("Neighbor address", address)), None) => address.trim().clone_into(&mut protocol.neighbor),
            (Some(("Neighbor range", range)), None) => protocol.range = range.trim().parse().ok(),
            (Some(("BGP state", state)), None) => {
                protocol.state = state.trim().parse().unwrap_or_default();
                state.trim().clone_into(&mut protocol.state_text);
            }
            (Some(("Last error", error)), None) => {
                let error = error
                    .trim()
                    .replace("No listening socket", "another program has its TCP port");
                protocol.state_text = format!("{}, {error}", protocol.state_text);
                protocol.has_wrong_as = error.ends_with("Bad peer AS");
                protocol.error = Some(error);
            }
            (Some(("State", state)), None) => {
                if let Some((_, is_up)) = protocol.channels.last_mut() {
                    *is_up = state.trim() == "UP";
                }
            }
            _ => {}
        }
    }
    protocols
}

/// Lists the BFD sessions. BIRD replies with an error if it isn't running BFD.
pub(crate) const SHOW_BFD_SESSIONS: &str = "show bfd sessions";

/// Reads a neighbor's BFD state from a reply to [`SHOW_BFD_SESSIONS`]. Returns `None` if the neighbor isn't listed.
pub(crate) fn parse_bfd_state(reply: &str, neighbor: &str) -> Option<bool> {
    // Match the interface too, because routers on different links can have the same link-local address.
    let (address, link) = neighbor.split_once('%').unwrap_or((neighbor, ""));
    let states = reply.lines().filter_map(|line| {
        let mut words = line.strip_prefix("1020-").unwrap_or(line).split_whitespace();
        let (ip, interface, state) = (words.next()?, words.next()?, words.next()?);
        (ip == address && (link.is_empty() || link == interface)).then_some(state == "Up")
    });
    states.max()
}

/// Extracts the prefixes from a reply to [`show_export_command`].
pub(crate) fn parse_prefixes(reply: &str) -> BTreeSet<IpNet> {
    let first_words = reply.lines().filter_map(|line| line.split_whitespace().next());
    first_words.filter_map(|word| word.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ESTABLISHED_REPLY: &str = include_str!("recorded/bird-established.txt");
    const ACTIVE_REPLY: &str = include_str!("recorded/bird-active.txt");
    const EXPORT_REPLY: &str = include_str!("recorded/bird-exported.txt");

    #[test]
    fn bird_protocols_are_parsed() {
        let refused = Some("Socket: Connection refused".to_owned());

        for (name, reply, (state, state_text), is_up, times, error) in [
            (
                "established",
                ESTABLISHED_REPLY,
                (BgpState::Established, "Established"),
                true,
                ["12:47:51.411", "12:47:51.378"],
                None,
            ),
            (
                "down",
                ACTIVE_REPLY,
                (BgpState::Active, "Active, Socket: Connection refused"),
                false,
                ["12:48:11.955"; 2],
                refused,
            ),
        ] {
            let expected = |protocol: &str, neighbor: &str, family, since: &str| ProtocolStatus {
                name: protocol.into(),
                neighbor: neighbor.into(),
                range: None,
                state,
                state_text: state_text.into(),
                has_wrong_as: false,
                channels: vec![(family, is_up)],
                since: since.into(),
                error: error.clone(),
            };
            let expected = [
                expected("router_4", "10.31.254.251", Family::V4, times[0]),
                expected("router_6", "fd00:10:31::254:251", Family::V6, times[1]),
            ];
            assert_eq!(parse_protocols(reply), expected, "{name}");
        }
        assert!(parse_protocols("").is_empty());
    }

    #[test]
    fn bird_reports_wrong_as_of_either_end() {
        for error in ["Received: Bad peer AS", "BGP Error: Bad peer AS"] {
            let reply = ACTIVE_REPLY.replace("Socket: Connection refused", error);
            assert!(parse_protocols(&reply)[0].has_wrong_as, "{error}");
        }
    }

    #[test]
    fn bird_times_are_parsed_in_each_format() {
        let reply = "1000-BIRD 2.0.12\n1011-Router ID is 10.0.0.1\n Current server time is 2026-12-21 \
                     10:00:00.500\n0013 Daemon is up and running\n";
        let clock = parse_server_time(reply).unwrap();

        for (since, seconds) in [
            ("09:59:50.500", Some(10)),
            ("10:00:01.500", Some(24 * 3600 - 1)),
            ("2026-12-20 10:00:00.500", Some(24 * 3600)),
            ("2026-12-21", Some(10 * 3600)),
            ("soon", None),
        ] {
            assert_eq!(parse_age(clock, since).map(|age| age.as_secs()), seconds, "{since}");
        }
    }

    #[test]
    fn bird_bfd_state_is_found_by_address_and_link() {
        let reply = "1020-bfd1:
 IP address                Interface  State      Since         Interval  Timeout
 10.0.0.1                  eth0       Up         12:00:00.000    0.300    0.900
 10.0.0.10                 ---        Init       12:00:00.000    1.000    3.000
 fe80::1                   eth1       Down       12:00:00.000    1.000    0.000
 fe80::1                   eth2       Up         12:00:00.000    0.300    0.900
0000 \n";
        let neighbors = ["10.0.0.1", "10.0.0.10", "fe80::1%eth1", "fe80::1%eth2", "10.0.0.2"];
        assert_eq!(
            neighbors.map(|neighbor| parse_bfd_state(reply, neighbor)),
            [Some(true), Some(false), Some(false), Some(true), None]
        );
    }

    #[test]
    fn bird_exported_prefixes_are_parsed() {
        let expected = ["10.200.0.1/32", "10.200.16.0/20"].map(|net| net.parse().unwrap());
        assert_eq!(parse_prefixes(EXPORT_REPLY), expected.into());
        assert!(parse_prefixes("0000 \n").is_empty(), "all was filtered");
    }

    #[test]
    fn reply_ends_at_code_followed_by_space() {
        for (line, expected) in [
            ("0001 BIRD 2.0.12 ready.", Some(Ok(()))),
            ("0000 ", Some(Ok(()))),
            ("1007-Table master4:", None),
            (" 10.200.0.1/32        unicast", None),
            ("\tdev kube-lb0", None),
            ("", None),
            ("9001 No valid tables", Some(Err("No valid tables".to_owned()))),
            ("8007 Access denied", Some(Err("Access denied".to_owned()))),
        ] {
            assert_eq!(parse_reply_end(line), expected, "{line:?}");
        }
    }

    #[test]
    fn listener_counts_as_session_until_it_spawns_one() {
        let reply = [
            ("eth1-", "range: fe80::/10"),
            ("eth2-", "range: fe80::/10"),
            ("eth1-1", "address: fe80::1%eth1"),
            ("rack1", "range: 10.1.0.0/24"),
            ("rack2", "range: 10.2.0.0/24"),
            ("dynbgp1", "address: 10.1.0.1"),
        ]
        .map(|(name, neighbor)| format!("1002-{name} BGP --- start 12:00:00\n1006-  Neighbor {neighbor}\n"));

        let names = parse_protocols(&reply.concat())
            .into_iter()
            .map(|protocol| protocol.name);
        assert_eq!(names.collect::<Vec<_>>(), ["eth2-", "eth1-1", "rack2", "dynbgp1"]);
    }
}
