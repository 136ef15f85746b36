//! Extracts data from the messages of Services that were stored without the equivalent structured fields:
//!
//! - Releases before 0.3 wrote no `purelb.io/Owners` condition, so their owners and address conflicts are only in the
//!   messages. So is the placeholder owner that `kubectl purelb move` wrote up to 0.12.0.
//! - Up to 0.13.0, only the message showed which of a Service's VIPs are unannounced.
//!
//! The texts below are those of stored objects, and never change.

use std::net::IpAddr;

/// The `purelb.io/Allocated` message of a Service that kept its addresses after their group was deleted.
pub(super) const POOL_GONE_MESSAGE: &str = "addresses of a pool that is gone";

/// Parses the owners in the `purelb.io/Announced` condition's message. Each item is (VIP, node, interface).
pub(super) fn parse_owners(message: &str) -> impl Iterator<Item = (IpAddr, &str, &str)> {
    message.split("; ").filter_map(|entry| {
        let (ip, rest) = entry.split_once(' ')?;
        let (node, interface) = rest.strip_prefix("by ")?.strip_suffix(')')?.split_once(" (")?;
        // A node name can't contain a space (RFC 1123), so such a text is a cause, or the number of routing nodes.
        let is_node = !node.is_empty() && !node.contains(' ') && node != "nobody:";
        is_node.then_some((ip.parse().ok()?, node, interface))
    })
}

/// Parses the VIPs that the `purelb.io/Announced` condition's message lists as unannounced.
pub(super) fn parse_unannounced(message: &str) -> impl Iterator<Item = IpAddr> {
    message.split("; ").filter_map(|entry| {
        let (ip, rest) = entry.split_once(' ')?;
        ip.parse().ok().filter(|_| rest.starts_with("by nobody: "))
    })
}

/// Parses the `purelb.io/AddressConflict` condition's message. Each item is (VIP, node that detected the conflict,
/// conflicting host's MAC address).
pub(super) fn parse_conflicts(message: &str) -> impl Iterator<Item = (IpAddr, &str, &str)> {
    message.split("; ").filter_map(|sentence| {
        let (ip, rest) = sentence.split_once(" is not announced: node ")?;
        let (node, rest) = rest.split_once(" finds that the host ")?;
        let (mac, _) = rest.split_once(" has it already.")?;
        Some((ip.parse().ok()?, node, mac))
    })
}
