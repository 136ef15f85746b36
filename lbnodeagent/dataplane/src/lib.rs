//! The data plane: the nftables rules and routes that handle Service traffic. These are direct server return ([`dsr`]),
//! the [`port_filter`], [`return_routing`], the [`pod_bypass`], the [`traffic`] counters and [`yielding`]. It also
//! checks the state of [`kube_proxy`].
//!
//! Of the agent's crates, it uses `linux` and `liveness`. The agent gives it the Services and the nodes, and decides when
//! a table is written.

#![allow(clippy::wildcard_imports, reason = "for the vocabulary of nf_tables")]

/// Appends rules to a chain. A rule is a list of expressions, and each expression runs only if the previous one
/// matched. Instead of a table and a batch, the caller can pass any struct with the fields `table` and `batch`.
macro_rules! rules {
    ($writer:ident, $chain:expr; $($rules:tt)+) => {
        rules! { $writer.table, &mut $writer.batch, $chain; $($rules)+ }
    };
    ($table:expr, $batch:expr, $chain:expr; $($($expression:expr),+;)+) => {
        $(
            let expressions = [$($expression),+];
            $table.add_rule($batch, $chain.as_ref(), expressions);
        )+
    };
}

pub mod dsr;
mod endpoint_lookup;
pub mod host_ports;
pub mod kube_proxy;
pub mod lease;
pub mod owned_table;
pub mod pod_bypass;
pub mod port_filter;
pub mod return_routing;
pub mod table_change;
pub mod table_writer;
pub mod traffic;
pub mod yielding;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;

/// Returns the IP families of the VIPs. Only the first and last key are read, because IPv4 addresses sort before IPv6
/// addresses.
fn vip_families<T>(vips: &BTreeMap<IpAddr, T>) -> BTreeSet<Family> {
    let first_and_last = vips.keys().take(1).chain(vips.keys().next_back());
    first_and_last.map(|ip| Family::of(*ip)).collect()
}
