//! Extracts data from the messages of Services that were stored without the equivalent structured fields:
//!
//! - Releases before 0.3 wrote no `purelb.io/Owners` condition, so their owners and address conflicts are only in the
//!   messages. So is the placeholder owner that `kubectl purelb move` wrote up to 0.12.0.
//! - Up to 0.12.0, only the message showed that a Service has a working route beside an unannounced address.
//!
//! The texts below are those of stored objects, and never change.

use std::net::IpAddr;

/// The `purelb.io/Allocated` message of a Service that kept its addresses after their group was deleted.
pub(super) const POOL_GONE_MESSAGE: &str = "addresses of a pool that is gone";

/// How one VIP is announced, according to the message of the `purelb.io/Announced` condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnnouncedEntry<'a> {
    /// The VIP is local (layer 2). The fields name the node and the interface that announce it.
    Local(&'a str, &'a str),
    /// The VIP is routed (BGP). The field describes the problem if a node has reported one.
    Routed(Option<&'a str>),
    /// No node announces the VIP. The field explains why.
    Nobody(&'a str),
}

/// Parses the `purelb.io/Announced` condition's message into one entry per VIP, skipping entries that it doesn't
/// recognise.
pub(super) fn parse_announced(message: &str) -> impl Iterator<Item = (IpAddr, AnnouncedEntry<'_>)> {
    message.split("; ").filter_map(|text| {
        let (ip, rest) = text.split_once(' ')?;
        let entry = if let Some(cause) = rest.strip_prefix("by nobody: ") {
            AnnouncedEntry::Nobody(cause)
        } else if let Some(remark) = rest.strip_prefix("routed") {
            AnnouncedEntry::Routed(remark.strip_prefix(": "))
        } else {
            parse_announcing_nodes(rest)?
        };
        Some((ip.parse().ok()?, entry))
    })
}

fn parse_announcing_nodes(text: &str) -> Option<AnnouncedEntry<'_>> {
    let owner = text.strip_prefix("by ")?.strip_suffix(')');
    Some(match owner.and_then(|owner| owner.split_once(" (")) {
        Some((node, interface)) if !node.is_empty() && !node.contains(' ') => AnnouncedEntry::Local(node, interface),
        // A node name can't contain a space (RFC 1123), so this is the number of nodes that route the VIP.
        _ => AnnouncedEntry::Routed(None),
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
