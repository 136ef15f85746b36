//! The agent's access to Linux: it adds VIPs to the [`kernel`], announces them with ARP and NDP ([`neighbor`]), probes
//! for other hosts that use them ([`conflict_probe`]), and encodes [`netfilter`]'s messages.
//!
//! This is the lowest of the agent's crates, so it uses none of the others. It knows nothing about Services or peers.

pub mod conflict_probe;
pub mod foreign_claims;
pub mod host_vip;
pub mod kernel;
pub mod neighbor;
pub mod netfilter;
pub mod reannounce;
pub mod router_solicitation;
pub mod sysctl;
pub mod tcp;

use std::io;

/// Turns the error for a missing kernel object or file into `None`.
pub fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
