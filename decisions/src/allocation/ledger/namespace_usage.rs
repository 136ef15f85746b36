//! Counts the addresses that each namespace holds from the groups that set `maxAddressesPerNamespace`.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use crds::{Family, ServiceKey};
use smol_str::SmolStr;

use super::Ledger;

/// The addresses that count against one limit, each with the number of the namespace's Services that hold it.
pub(crate) type CountedAddresses = HashMap<IpAddr, usize>;

/// A namespace, a group and an IP family.
pub type LimitKey = (SmolStr, SmolStr, Family);

#[derive(Debug, Default)]
pub(crate) struct NamespaceUsage {
    by_limit: HashMap<LimitKey, CountedAddresses>,
    by_service: HashMap<ServiceKey, Vec<(SmolStr, IpAddr)>>,
}

impl NamespaceUsage {
    /// Replaces a Service's counted addresses. Each comes with the name of its group.
    pub(crate) fn set(&mut self, service: &ServiceKey, addresses: BTreeSet<(SmolStr, IpAddr)>) {
        for (group, ip) in self.by_service.remove(service).unwrap_or_default() {
            let key = (service.namespace.clone(), group, Family::of(ip));
            let Entry::Occupied(mut counted) = self.by_limit.entry(key) else {
                continue;
            };
            if let Some(holders @ 2..) = counted.get_mut().remove(&ip) {
                counted.get_mut().insert(ip, holders - 1);
            }
            if counted.get().is_empty() {
                counted.remove();
            }
        }

        for (group, ip) in &addresses {
            let key = (service.namespace.clone(), group.clone(), Family::of(*ip));
            *self.by_limit.entry(key).or_default().entry(*ip).or_default() += 1;
        }
        if !addresses.is_empty() {
            self.by_service.insert(service.clone(), addresses.into_iter().collect());
        }
    }

    /// `None` if the namespace has no address from the group in this family.
    pub(crate) fn get(&self, namespace: &str, group: &str, family: Family) -> Option<&CountedAddresses> {
        self.by_limit.get(&(namespace.into(), group.into(), family))
    }
}

impl Ledger {
    /// The number of addresses that each namespace holds from each group with a limit, by IP family, in no order.
    pub fn limited_usage(&self) -> impl Iterator<Item = (&LimitKey, usize)> {
        let by_limit = self.namespace_usage.by_limit.iter();
        by_limit.map(|(key, counted)| (key, counted.len()))
    }
}
