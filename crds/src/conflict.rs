//! Records address conflicts on a Service. In an address conflict, a host outside the cluster already uses one of the
//! Service's VIPs.
//!
//! The allocator stores conflicts in a status [condition](CONDITION), and reads them back from there. It also writes
//! the annotation `purelb.io/address-conflict` for other programs to read. Both are removed when the conflict ends.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;

use crate::status_conditions::{conditions, updated_condition};

/// The Service condition that is `True` while a VIP isn't announced because another host uses the address.
pub const CONDITION: &str = "purelb.io/AddressConflict";
/// The `reason` in the address conflict [condition](CONDITION).
pub const REASON: &str = "HeldByAnotherHost";

/// A MAC address, formatted as `02:00:00:00:00:01`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, rest @ ..] = self.0;
        write!(f, "{first:02x}")?;
        rest.iter().try_for_each(|byte| write!(f, ":{byte:02x}"))
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for a string that isn't a MAC address: six pairs of hexadecimal digits, separated by colons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no Ethernet address")]
pub struct ParseMacError;

impl FromStr for Mac {
    type Err = ParseMacError;

    fn from_str(text: &str) -> Result<Self, ParseMacError> {
        let mut bytes = [0; 6];
        let mut parts = text.split(':');
        for byte in &mut bytes {
            let part = parts.next().ok_or(ParseMacError)?;
            if part.len() != 2 || !part.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                return Err(ParseMacError);
            }
            *byte = u8::from_str_radix(part, 16).map_err(|_| ParseMacError)?;
        }
        parts.next().is_none().then_some(Self(bytes)).ok_or(ParseMacError)
    }
}

/// An address conflict: the host that already uses a VIP, and the node that detected that host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// MAC address of the conflicting host.
    pub mac: Mac,
    /// The node that detected the conflict when it probed the VIP before announcing it.
    pub node: String,
}

/// Formats the value of the `purelb.io/address-conflict` annotation. Returns `None` if there are no conflicts.
pub fn annotation_value(conflicts: &BTreeMap<IpAddr, Conflict>) -> Option<String> {
    let entries: Vec<String> = conflicts
        .iter()
        .map(|(ip, Conflict { mac, node })| format!("{ip},{mac},{node}"))
        .collect();
    (!entries.is_empty()).then(|| entries.join(" "))
}

/// Builds the condition that reports `conflicts`, or returns `None` if there are none. If `service` already reports a
/// conflict, the condition's `lastTransitionTime` is preserved.
pub fn condition(service: &Service, conflicts: &BTreeMap<IpAddr, Conflict>, now: Timestamp) -> Option<Condition> {
    let sentences: Vec<String> = conflicts.iter().map(|(ip, conflict)| conflict.message(*ip)).collect();
    let existing = conditions(service);
    (!sentences.is_empty()).then(|| updated_condition(existing, CONDITION, true, REASON, sentences.join("; "), now))
}

impl Conflict {
    /// Describes the conflict over `ip` and how to fix it.
    pub fn message(&self, ip: IpAddr) -> String {
        let Self { mac, node } = self;
        format!(
            "{ip} is not announced: node {node} finds that the host {mac} has it already. \
             Remove it from that host, or give \
             the Service another address"
        )
    }

    pub(crate) fn parse(node: &str, mac: &str) -> Option<Self> {
        Some(Self {
            mac: mac.parse().ok()?,
            node: node.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::record;

    fn read(service: &Service) -> BTreeMap<IpAddr, Conflict> {
        record::ServiceRecord::read(service).conflicts()
    }

    fn service(message: &str) -> Service {
        serde_json::from_value(json!({
            "metadata": {"annotations": {"purelb.io/address-conflict": "10.0.0.9,02:00:00:00:00:09,forged"}},
            "status": {"conditions": [
                {"type": "other", "status": "True", "reason": "Is", "message": "",
                    "lastTransitionTime": "2026-01-01T00:00:00Z"},
                {"type": CONDITION, "status": "True", "reason": "Was", "message": message,
                    "lastTransitionTime": "2026-01-02T00:00:00Z"},
            ]},
        }))
        .unwrap()
    }

    #[test]
    fn conflict_condition_round_trips() {
        let entry = |ip: &str, last: u8, node: &str| {
            let conflict = Conflict {
                mac: Mac([2, 0, 0, 0, 0, last]),
                node: node.into(),
            };
            (ip.parse().unwrap(), conflict)
        };
        let conflicts = BTreeMap::from([entry("10.0.0.1", 1, "w11"), entry("fd00::1", 2, "w12.example.org")]);
        let before = service("");
        assert_eq!(read(&before), BTreeMap::new());

        let reported = condition(&before, &conflicts, Timestamp::now()).unwrap();
        assert_eq!(
            reported.last_transition_time,
            conditions(&before)[1].last_transition_time
        );
        assert!(
            reported.message.contains("the host 02:00:00:00:00:01 has it"),
            "{}",
            reported.message
        );

        assert_eq!(read(&service(&reported.message)), conflicts);
        assert_eq!(
            read(&service(&format!(
                "nonsense; {}; x is not announced: node",
                reported.message
            ))),
            conflicts
        );

        assert_eq!(
            annotation_value(&conflicts).as_deref(),
            Some("10.0.0.1,02:00:00:00:00:01,w11 fd00::1,02:00:00:00:00:02,w12.example.org")
        );
        assert_eq!(
            (
                annotation_value(&BTreeMap::new()),
                condition(&before, &BTreeMap::new(), Timestamp::now())
            ),
            (None, None)
        );
    }
}
