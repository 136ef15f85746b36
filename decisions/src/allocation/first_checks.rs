//! Tracks which addresses have *served*, meaning that a node has announced them. Such an address may have clients, so
//! it is never replaced because of a conflict report.
//!
//! There is one exception. A node that has probed an address in advance announces it immediately, and checks for
//! conflicts in parallel. If that node reports a conflict within `FIRST_CHECK_TIME`, the address has failed its first
//! check and still counts as new.
//!
//! Served addresses are stored in the Service's status ([`Owners::served`]), so a restart loses only the exception.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;

use crds::conflict::Conflict;
use crds::record::Owners;
use k8s_openapi::api::core::v1::Service;

use crate::Uptime;

/// A conflict check takes less than two seconds, unless `arpBurstRate` delays it. The remaining time allows the node's
/// report to arrive.
const FIRST_CHECK_TIME: Duration = Duration::from_secs(5);

/// The state of the first conflict check for each address that was first announced while this process was running.
#[derive(Debug, Default)]
pub struct FirstChecks(BTreeMap<IpAddr, FirstCheck>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FirstCheck {
    /// A node has announced the address. `node` is a digest of its name, since there is an entry for each address.
    Started {
        node: u64,
        at: Uptime,
    },
    Failed,
}

impl FirstChecks {
    /// Updates the checks for a Service's `addresses` from node reports. `conflicts` lists those that other hosts use.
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

    /// Returns those `addresses` that a node has announced at some point and that didn't fail their first check.
    pub fn served(&self, service: &Service, addresses: &[IpAddr]) -> BTreeSet<IpAddr> {
        let recorded = Owners::served(service);
        let has_served = |ip: &IpAddr| match self.0.get(ip) {
            Some(check) => *check != FirstCheck::Failed,
            None => recorded.contains(ip),
        };
        addresses.iter().copied().filter(has_served).collect()
    }

    /// Forgets an address that no Service holds any more. A failed check is kept, because the write that replaces the
    /// address may fail, and the Service's status would then still show the address as announced.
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
