//! Extracts data from the problem messages of LBNodes that were stored without the equivalent structured fields:
//! `status.problems` before 0.3, and a problem's `source` up to 0.12.0.
//!
//! The texts below are those of stored objects, and never change.

use super::{ProblemReason, ProblemSource};

const REASON_MARKERS: [(&str, ProblemReason); 6] = [
    ("answer this node on UDP port 7935", ProblemReason::ClosedPort),
    ("kube-proxy of this node", ProblemReason::KubeProxy),
    ("Cilium of this node", ProblemReason::KubeProxy),
    ("Calico took", ProblemReason::Calico),
    ("all ports of this node are open", ProblemReason::OpenPorts),
    ("LBNodeAgent", ProblemReason::Configuration),
];

pub(super) fn parse_reason(message: &str) -> Option<ProblemReason> {
    let found = REASON_MARKERS.iter().find(|(marker, _)| message.contains(marker));
    found.map(|(_, reason)| *reason)
}

pub(super) fn parse_source(reason: Option<ProblemReason>, message: &str) -> ProblemSource {
    let in_lbnodeagent = match reason {
        Some(ProblemReason::Configuration) => true,
        Some(ProblemReason::Bgp) => parse_reason(message) == Some(ProblemReason::Configuration),
        _ => false,
    };
    let named = message
        .strip_prefix("LBNodeAgent ")
        .and_then(|rest| rest.split_once(':'));
    let name = named
        .map(|(name, _)| name)
        .filter(|name| in_lbnodeagent && !name.contains(' '));
    ProblemSource {
        in_lbnodeagent,
        name: name.map(ToOwned::to_owned),
    }
}
