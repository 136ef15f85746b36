//! Remembers recently freed addresses.
//!
//! Clients keep using an address until their DNS answer expires. A freed address therefore *rests*: other namespaces
//! get it only if they request it, or if its group has nothing else free. A deleted Service's address rests
//! for the rest of its namespace too, so that a new Service with the same name can get it back. This state is kept only
//! in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::time::Duration;

use crds::{Family, ServiceKey};
use smol_str::SmolStr;

use crate::Uptime;

/// How long a freed address rests.
pub const REST_PERIOD: Duration = Duration::from_mins(10);

/// The maximum number of addresses that are remembered for deleted Services. A shared address counts once for each
/// Service. Beyond the limit, the oldest are forgotten.
const MAX_DELETED_ADDRESSES: usize = 20_000;

/// Why a Service gave up an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReleaseCause {
    /// The Service moved to another address, or another load balancer served it.
    Moved,
    /// The Service was deleted, or lost all its addresses in another way, such as a change of its type.
    Deleted,
}

/// The last use of a resting address.
#[derive(Debug)]
pub(crate) struct LastHolder {
    pub(crate) namespace: SmolStr,
    pub(crate) cause: ReleaseCause,
    /// The ledger's sequence number when the holder got the address.
    pub(crate) held_since: u64,
}

/// A map whose entries expire after [`REST_PERIOD`].
#[derive(Debug)]
struct ExpiringMap<K, V> {
    entries: BTreeMap<K, (Uptime, V)>,
    by_deadline: BTreeSet<(Uptime, K)>,
}

impl<K, V> Default for ExpiringMap<K, V> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            by_deadline: BTreeSet::new(),
        }
    }
}

impl<K: Clone + Ord, V> ExpiringMap<K, V> {
    fn insert(&mut self, now: Uptime, key: K, value: V) {
        self.remove(&key);
        self.by_deadline.insert((now + REST_PERIOD, key.clone()));
        self.entries.insert(key, (now + REST_PERIOD, value));
    }

    fn remove(&mut self, key: &K) -> Option<V> {
        let (deadline, value) = self.entries.remove(key)?;
        self.by_deadline.remove(&(deadline, key.clone()));
        Some(value)
    }

    /// Removes the oldest entries until at most `max_len` remain.
    fn truncate(&mut self, max_len: usize) {
        while self.entries.len() > max_len
            && let Some((_, key)) = self.by_deadline.pop_first()
        {
            self.entries.remove(&key);
        }
    }

    fn first_expired(&self, now: Uptime) -> Option<K> {
        let (deadline, key) = self.by_deadline.first()?;
        (*deadline <= now).then(|| key.clone())
    }
}

#[derive(Debug, Default)]
pub(crate) struct RestingAddresses {
    now: Uptime,
    last_holders: ExpiringMap<IpAddr, LastHolder>,
    by_namespace: BTreeSet<(SmolStr, ReleaseCause, IpAddr)>,
    /// The addresses of deleted Services, each with the ledger's sequence number at the deletion.
    deleted: ExpiringMap<(ServiceKey, IpAddr), u64>,
    /// The IP families in which a Service has a static IP. It gets such an address back only by requesting it again.
    static_families: BTreeSet<(ServiceKey, Family)>,
    /// The addresses that Services had from another load balancer until recently. `kubectl purelb move` makes that load
    /// balancer release an address, and then requests it from the allocator.
    handovers: ExpiringMap<(ServiceKey, IpAddr), ()>,
}

impl RestingAddresses {
    /// Advances the clock, and returns the addresses whose rest has ended.
    pub(crate) fn advance(&mut self, now: Uptime) -> Vec<IpAddr> {
        self.now = now;
        while let Some(key) = self.handovers.first_expired(now) {
            self.handovers.remove(&key);
        }
        while let Some(key) = self.deleted.first_expired(now) {
            self.deleted.remove(&key);
        }

        let mut ended = Vec::new();
        while let Some(ip) = self.last_holders.first_expired(now) {
            self.end_rest(ip);
            ended.push(ip);
        }
        ended
    }

    pub(crate) fn start_rest(&mut self, ip: IpAddr, holder: LastHolder) {
        self.end_rest(ip);
        self.by_namespace.insert((holder.namespace.clone(), holder.cause, ip));
        self.last_holders.insert(self.now, ip, holder);
    }

    pub(crate) fn end_rest(&mut self, ip: IpAddr) {
        if let Some(holder) = self.last_holders.remove(&ip) {
            self.by_namespace.remove(&(holder.namespace, holder.cause, ip));
        }
    }

    pub(crate) fn set_static_ips(&mut self, service: &ServiceKey, ips: &[IpAddr]) {
        for family in [Family::V4, Family::V6] {
            if ips.iter().any(|ip| Family::of(*ip) == family) {
                self.static_families.insert((service.clone(), family));
            } else {
                self.static_families.remove(&(service.clone(), family));
            }
        }
    }

    /// Remembers a deleted Service's addresses, instead of those of an earlier Service with its name.
    pub(crate) fn record_deletion(&mut self, service: &ServiceKey, addresses: &[IpAddr], sequence: u64) {
        let earlier: Vec<IpAddr> = self.deleted_addresses(service).map(|(ip, _)| ip).collect();
        for ip in earlier {
            self.deleted.remove(&(service.clone(), ip));
        }
        for &ip in addresses {
            if !self.static_families.contains(&(service.clone(), Family::of(ip))) {
                self.deleted.insert(self.now, (service.clone(), ip), sequence);
            }
        }
        self.deleted.truncate(MAX_DELETED_ADDRESSES);
    }

    fn deleted_addresses(&self, service: &ServiceKey) -> impl Iterator<Item = (IpAddr, u64)> {
        let first = (service.clone(), IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let last = (service.clone(), IpAddr::V6(Ipv6Addr::from_bits(u128::MAX)));
        let entries = self.deleted.entries.range(first..=last);
        entries.map(|((_, ip), (_, sequence))| (*ip, *sequence))
    }

    /// The resting addresses that a deleted Service with this name had. An address is left out if another Service has
    /// got and freed it since.
    pub(crate) fn left_by(&self, service: &ServiceKey) -> impl Iterator<Item = IpAddr> {
        self.deleted_addresses(service).filter_map(|(ip, deleted_at)| {
            let (_, holder) = self.last_holders.entries.get(&ip)?;
            (holder.held_since <= deleted_at).then_some(ip)
        })
    }

    pub(crate) fn is_resting(&self, ip: IpAddr) -> bool {
        self.last_holders.entries.contains_key(&ip)
    }

    pub(crate) fn in_range(&self, range: RangeInclusive<IpAddr>) -> impl Iterator<Item = IpAddr> {
        self.last_holders.entries.range(range).map(|(ip, _)| *ip)
    }

    /// The resting addresses in `range` that `namespace` held last and gave up for `cause`, in ascending order.
    pub(crate) fn freed_by(
        &self,
        namespace: &str,
        cause: ReleaseCause,
        range: RangeInclusive<IpAddr>,
    ) -> impl DoubleEndedIterator<Item = IpAddr> {
        let (first, last) = range.into_inner();
        let bounds = (SmolStr::from(namespace), cause, first)..=(SmolStr::from(namespace), cause, last);
        self.by_namespace.range(bounds).map(|(_, _, ip)| *ip)
    }

    pub(crate) fn start_handover(&mut self, service: &ServiceKey, ip: IpAddr) {
        self.handovers.insert(self.now, (service.clone(), ip), ());
    }

    pub(crate) fn end_handover(&mut self, service: &ServiceKey, ip: IpAddr) {
        self.handovers.remove(&(service.clone(), ip));
    }

    pub(crate) fn is_handed_over(&self, service: &ServiceKey, ip: IpAddr) -> bool {
        self.handovers.entries.contains_key(&(service.clone(), ip))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_services_take_bounded_memory() {
        let mut resting = RestingAddresses::default();
        let shared = [IpAddr::from([10, 0, 0, 1])];
        let service = |number: usize| ServiceKey::new("shop", format!("web-{number}"));
        for number in 0..=MAX_DELETED_ADDRESSES {
            resting.advance(resting.now + Duration::from_millis(1));
            resting.record_deletion(&service(number), &shared, 1);
        }
        assert_eq!(resting.deleted.by_deadline.len(), MAX_DELETED_ADDRESSES);
        assert_eq!([0, 1].map(|it| resting.deleted_addresses(&service(it)).count()), [0, 1]);

        resting.advance(resting.now + REST_PERIOD);
        assert!(resting.deleted.entries.is_empty() && resting.deleted.by_deadline.is_empty());
    }
}
