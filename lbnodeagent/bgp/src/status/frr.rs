//! Parses the JSON replies from the vtysh socket of FRR's bgpd.
//!
//! A command ends with a NUL byte, and a reply ends with three NUL bytes and a status byte. A new connection starts in
//! FRR's view mode, which is read-only.

use std::collections::BTreeSet;

use crds::Family;
use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;
use serde_json::Value;

use super::{BgpState, FAMILY_NOT_NEGOTIATED, SessionQueryResult, SessionState};

pub(crate) const SHOW_NEIGHBORS: &str = "show bgp neighbors json";

pub(crate) const fn family_keyword(family: Family) -> &'static str {
    match family {
        Family::V4 => "ipv4",
        Family::V6 => "ipv6",
    }
}

/// Returns the command that lists the routes advertised to a neighbor.
pub(crate) fn show_advertised_command(family: Family, neighbor: &str) -> String {
    let family = family_keyword(family);
    format!("show bgp {family} unicast neighbors {neighbor} advertised-routes json")
}

/// These reset reasons aren't errors. They only mean that the session has never been up.
const INITIAL_RESET_REASONS: [&str; 2] = ["Waiting for peer OPEN", "No AFI/SAFI activated for peer"];
/// The error code and subcode of the "Bad Peer AS" notification (RFC 4271 section 4.5).
const BAD_PEER_AS: &str = "0202";

/// Parses a reply to [`SHOW_NEIGHBORS`] into one entry per neighbor and address family. The reply doesn't include the
/// exported prefixes.
///
/// # Errors
/// If the reply isn't JSON, returns an error that quotes it.
pub(crate) fn parse_neighbors(reply: &str) -> SessionQueryResult {
    let reply = parse_json(reply)?;
    let mut sessions = Vec::new();
    for (name, neighbor) in reply.as_object().into_iter().flatten() {
        let text_of = |key: &str| neighbor.get(key).and_then(Value::as_str);
        let reason = text_of("lastResetDueTo");
        let Some(state_text) = text_of("bgpState") else {
            continue;
        };
        let state = state_text.parse().unwrap_or_default();
        let exported = match (state, reason) {
            (BgpState::Established, _) => Ok(BTreeSet::new()),
            (_, Some(reason)) => Err(format!("{state_text}, {reason}")),
            (_, None) => Err(state_text.to_owned()),
        };

        let error = text_of("lastNotificationReason").or(reason);
        let error = error.filter(|reason| !INITIAL_RESET_REASONS.contains(reason));
        let since = neighbor.get("bgpTimerUpEstablishedEpoch").and_then(Value::as_i64);
        let bfd = neighbor.pointer("/peerBfdInfo/status").and_then(Value::as_str);

        let family_info = neighbor.get("addressFamilyInfo");
        for (key, family) in [("ipv4Unicast", Family::V4), ("ipv6Unicast", Family::V6)] {
            sessions.extend(family_info.and_then(|info| info.get(key)).map(|_| SessionState {
                neighbor: name.clone(),
                family,
                state,
                has_wrong_as: text_of("lastErrorCodeSubcode") == Some(BAD_PEER_AS),
                exported: if exported.is_ok() && lacks_family(neighbor, key) {
                    Err(FAMILY_NOT_NEGOTIATED.to_owned())
                } else {
                    exported.clone()
                },
                since: since.and_then(|second| Timestamp::from_second(second).ok()),
                error: error.map(ToOwned::to_owned),
                is_bfd_up: bfd.map(|status| status == "Up"),
            }));
        }
    }
    Ok(sessions)
}

/// Whether a neighbor has negotiated other address families, but not this one.
fn lacks_family(neighbor: &Value, family_key: &str) -> bool {
    let Some(Value::Object(families)) = neighbor.pointer("/neighborCapabilities/multiprotocolExtensions") else {
        return false;
    };
    let is_negotiated = |family: &Value| family.get("advertisedAndReceived").is_some();
    families.values().any(is_negotiated) && !families.get(family_key).is_some_and(is_negotiated)
}

/// Extracts the prefixes from a reply to [`show_advertised_command`].
///
/// # Errors
/// If the reply isn't JSON, returns an error that quotes it.
pub(crate) fn parse_prefixes(reply: &str) -> Result<BTreeSet<IpNet>, String> {
    let reply = parse_json(reply)?;
    let routes = reply.get("advertisedRoutes").and_then(Value::as_object);
    let prefixes = routes.into_iter().flatten();
    Ok(prefixes.filter_map(|(prefix, _)| prefix.parse().ok()).collect())
}

fn parse_json(reply: &str) -> Result<Value, String> {
    serde_json::from_str(reply).map_err(|_| {
        let first_line = reply.trim().lines().next().unwrap_or_default();
        format!("it says {first_line:?}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ESTABLISHED_REPLY: &str = include_str!("recorded/frr-established.json");
    const ACTIVE_REPLY: &str = include_str!("recorded/frr-active.json");
    const ADVERTISED_REPLY: &str = include_str!("recorded/frr-advertised.json");

    #[test]
    fn frr_neighbors_are_parsed() {
        let neighbor = |name: &str, family, state: Result<(), &str>| SessionState {
            neighbor: name.into(),
            family,
            state: state.map_or(BgpState::Active, |()| BgpState::Established),
            has_wrong_as: false,
            exported: state.map(|()| BTreeSet::new()).map_err(str::to_owned),
            since: None,
            error: None,
            is_bfd_up: None,
        };
        let never = Err("Active, Waiting for peer OPEN");
        let reset = Err("Active, BGP Notification received");

        for (name, reply, state) in [
            ("established", ESTABLISHED_REPLY, Ok(())),
            ("down", ACTIVE_REPLY, reset),
        ] {
            let expected = [
                neighbor("10.31.254.251", Family::V4, state),
                neighbor("10.31.254.252", Family::V4, never),
                neighbor("fd00:10:31::254:251", Family::V6, state),
            ];
            let parsed = parse_neighbors(reply).unwrap().into_iter().map(|parsed| SessionState {
                since: None,
                error: None,
                ..parsed
            });
            assert_eq!(parsed.collect::<Vec<_>>(), expected, "{name}");
        }

        assert!(parse_neighbors("{}").unwrap().is_empty());
        let error = parse_neighbors("% No BGP process is configured\n").unwrap_err();
        assert_eq!(error, "it says \"% No BGP process is configured\"");
    }

    #[test]
    fn frr_neighbor_has_uptime_and_last_error() {
        let first = |reply: &str| parse_neighbors(reply).unwrap().into_iter().next().unwrap();
        let up = first(ESTABLISHED_REPLY);
        assert_eq!(
            (up.since.map(Timestamp::as_second), up.error),
            (Some(1_795_265_316), None)
        );
        let down = first(ACTIVE_REPLY);
        assert_eq!(
            (down.since, down.error.as_deref()),
            (None, Some("Cease/Administrative Shutdown"))
        );
    }

    #[test]
    fn frr_reports_wrong_as() {
        let reply = ACTIVE_REPLY.replace(r#""0602""#, r#""0202""#);
        assert!(parse_neighbors(&reply).unwrap()[0].has_wrong_as);
    }

    #[test]
    fn frr_advertised_prefixes_are_parsed() {
        let expected = ["10.200.0.1/32", "10.200.16.0/20"].map(|net| net.parse().unwrap());
        assert_eq!(parse_prefixes(ADVERTISED_REPLY).unwrap(), expected.into());
        for empty_reply in [
            r#"{"advertisedRoutes":{},"totalPrefixCounter":0,"filteredPrefixCounter":0}"#,
            r#"{"warning":"No such neighbor in this view/vrf"}"#,
        ] {
            assert!(parse_prefixes(empty_reply).unwrap().is_empty(), "{empty_reply}");
        }
    }
}
