//! Which addresses have served. A conflict never replaces such an address, whatever a node reports.
//!
//! An address has served once a node has announced it. There is one exception. A node announces an address at once if
//! it has probed it in advance, and checks it meanwhile. If that node reports a conflict within `FIRST_CHECK_TIME`,
//! the address has failed its first check, and is still new.
//!
//! The Service's record has the addresses that have served ([`Owners::served`]), so a restart loses only the exception.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;

use crds::conflict::Conflict;
use crds::record::Owners;
use k8s_openapi::api::core::v1::Service;

use crate::Uptime;

/// A check takes less than two seconds, unless `arpBurstRate` delays it. The rest is for the node's report.
const FIRST_CHECK_TIME: Duration = Duration::from_secs(5);

/// The first checks of the addresses whose first announcement this process has seen.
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
    /// Follows the reports about the `addresses` of a Service. `conflicts` are those among them.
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

    /// Selects the `addresses` of a Service that have served.
    pub fn served(&self, service: &Service, addresses: &[IpAddr]) -> BTreeSet<IpAddr> {
        let recorded = Owners::served(service);
        let has_served = |ip: &IpAddr| match self.0.get(ip) {
            Some(check) => *check != FirstCheck::Failed,
            None => recorded.contains(ip),
        };
        addresses.iter().copied().filter(has_served).collect()
    }

    /// Forgets that an address has served, since no Service has it. A failed check stays: the write that replaces the
    /// address may fail, and the record then still shows it as announced.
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
