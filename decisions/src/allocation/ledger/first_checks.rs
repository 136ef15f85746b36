//! Tracks which addresses have *served*, meaning that a node has announced them. An address that has served may have
//! clients, so it is never replaced just because a node reports a conflict.
//!
//! An address that the allocator adopts from a Service's status has served too, under PureLB or another load balancer.
//!
//! There is one exception. If a node has probed an address in advance, it announces the address immediately and checks
//! for conflicts in parallel. This is the address's *first check*. If that node reports a conflict within
//! `FIRST_CHECK_TIME`, the address still counts as new and can be replaced.
//!
//! The Service's status lists the addresses that have served ([`ServiceRecord::served_addresses`]). First checks
//! are tracked only in memory, so the exception doesn't apply to addresses that were announced before the allocator
//! restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;

use crds::conflict::Conflict;
use crds::record::ServiceRecord;
use k8s_openapi::api::core::v1::Service;

use crate::Uptime;

/// For this long after an address is first announced, a conflict report can still get the address replaced. A conflict
/// check takes less than two seconds, unless `arpBurstRate` delays it. The rest is time for the report to arrive.
const FIRST_CHECK_TIME: Duration = Duration::from_secs(5);

/// The state of each address's first conflict check. Covers only addresses that were first announced or adopted after this
/// process started.
#[derive(Debug, Default)]
pub struct FirstChecks(BTreeMap<IpAddr, FirstCheck>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FirstCheck {
    /// A node has announced the address. `node` is a hash of the node's name, which saves memory because every address
    /// has an entry.
    Started {
        node: u64,
        at: Uptime,
    },
    Failed,
    /// The address is known to have been in use, so no check can make it count as new.
    Served,
}

impl FirstChecks {
    /// Updates the first checks of a Service's `addresses` from the nodes' reports. `conflicts` lists the addresses
    /// that nodes have found on other hosts.
    pub fn update<'a>(
        &mut self,
        now: Uptime,
        (service, addresses): (&Service, &[IpAddr]),
        announcing_node: impl Fn(IpAddr) -> Option<&'a str>,
        conflicts: &BTreeMap<IpAddr, Conflict>,
    ) {
        let served = self.served(service, addresses);
        for &ip in addresses {
            let check = self.0.get(&ip).copied();
            let conflict = conflicts.get(&ip);
            if let (Some(FirstCheck::Started { node, at }), Some(conflict)) = (check, conflict)
                && node == digest_of(&conflict.node)
                && now < at + FIRST_CHECK_TIME
            {
                self.0.insert(ip, FirstCheck::Failed);
            } else if !served.contains(&ip)
                && let Some(node) = announcing_node(ip).map(digest_of)
            {
                self.0.insert(ip, FirstCheck::Started { node, at: now });
            }
        }
    }

    /// Marks addresses as served, because they were adopted from a Service's status or their routes have worked.
    pub fn mark_served(&mut self, addresses: &[IpAddr]) {
        self.0.extend(addresses.iter().map(|ip| (*ip, FirstCheck::Served)));
    }

    /// Returns the `addresses` that a node has announced at some point, except those that failed their first conflict
    /// check.
    pub fn served(&self, service: &Service, addresses: &[IpAddr]) -> BTreeSet<IpAddr> {
        let recorded = ServiceRecord::read(service).served_addresses();
        let has_served = |ip: &IpAddr| match self.0.get(ip) {
            Some(check) => *check != FirstCheck::Failed,
            None => recorded.contains(ip),
        };
        addresses.iter().copied().filter(has_served).collect()
    }

    /// Forgets a released address, unless it failed its first check. The failure is remembered in case the status
    /// update that replaces the address fails, because the status would then still show the address as announced.
    pub(crate) fn forget(&mut self, ip: IpAddr) {
        if self.0.get(&ip) != Some(&FirstCheck::Failed) {
            self.0.remove(&ip);
        }
    }
}

fn digest_of(node: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    node.hash(&mut hasher);
    hasher.finish()
}
