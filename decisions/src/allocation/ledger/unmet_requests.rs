//! Tracks the addresses that Services are waiting for. These are requested static IPs (*pinned* addresses), and the
//! addresses that a Service had before it was restored from a backup (*former* addresses).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;

use crds::ServiceKey;
use crds::prefix::host_part;

/// Maximum number of addresses that are tracked in each of a Service's lists. This bounds memory use and the time that
/// it takes to find a free address.
const MAX_ADDRESSES_PER_SERVICE: usize = crds::limits::STATIC_IPS.max;

/// The addresses that one Service wants but doesn't hold yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnmetRequest {
    pub pinned: Vec<IpAddr>,
    pub former: Vec<IpAddr>,
    pub sharing_key: Option<String>,
    /// The addresses that the Service will release once it gets its static IPs.
    pub outgoing: Vec<IpAddr>,
}

/// The addresses that Services are waiting for. Another Service gets one of them only if its group has no other free
/// address. As a result, the outcome of a request doesn't depend on the order in which Services are updated, and a
/// request that can't be met doesn't block an address.
#[derive(Debug, Default)]
pub struct UnmetRequests {
    by_service: HashMap<ServiceKey, UnmetRequest>,
    pinned: ServicesByAddress,
    former: ServicesByAddress,
}

impl UnmetRequests {
    /// Replaces a Service's unmet request. Returns whether the change may start or end a deadlock, in which Services
    /// wait for each other's addresses.
    pub fn set(&mut self, service: &ServiceKey, mut request: UnmetRequest) -> bool {
        request.pinned.truncate(MAX_ADDRESSES_PER_SERVICE);
        request.former.truncate(MAX_ADDRESSES_PER_SERVICE);
        request.outgoing.truncate(MAX_ADDRESSES_PER_SERVICE);

        let old = self.by_service.remove(service).unwrap_or_default();
        self.pinned.remove(service, &old.pinned);
        self.former.remove(service, &old.former);
        let affects_deadlocks = old != request && !(old.outgoing.is_empty() && request.outgoing.is_empty());

        if !request.pinned.is_empty() || !request.former.is_empty() {
            self.pinned.insert(service, &request.pinned);
            self.former.insert(service, &request.former);
            self.by_service.insert(service.clone(), request);
        }
        affects_deadlocks
    }

    /// Whether `service` will release `ip` once it gets the static IPs that it requests.
    pub fn is_leaving(&self, service: &ServiceKey, ip: IpAddr) -> bool {
        self.get(service).is_some_and(|request| request.outgoing.contains(&ip))
    }

    pub fn get(&self, service: &ServiceKey) -> Option<&UnmetRequest> {
        self.by_service.get(service)
    }

    /// The Services that request `ip`, either in full or by its IPv6 host part.
    pub(crate) fn services_pinning(&self, ip: IpAddr) -> impl Iterator<Item = &ServiceKey> {
        [ip, host_part(ip)]
            .into_iter()
            .filter_map(|key| self.pinned.0.get(&key))
            .flatten()
    }

    /// The Services that request `ip`, or had it before a restore.
    pub(crate) fn services_wanting(&self, ip: IpAddr) -> impl Iterator<Item = &ServiceKey> {
        self.services_pinning(ip)
            .chain(self.former.0.get(&ip).into_iter().flatten())
    }

    pub(crate) fn is_pinned(&self, ip: IpAddr) -> bool {
        self.services_pinning(ip).next().is_some()
    }

    pub(crate) fn is_former(&self, ip: IpAddr) -> bool {
        self.former.0.contains_key(&ip)
    }

    /// Whether any Service is still waiting for an address that it had before it was restored from a backup.
    pub fn has_former(&self) -> bool {
        !self.former.0.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.by_service.is_empty() && self.pinned.0.is_empty() && self.former.0.is_empty()
    }
}

#[derive(Debug, Default)]
struct ServicesByAddress(HashMap<IpAddr, Vec<ServiceKey>>);

impl ServicesByAddress {
    fn insert(&mut self, service: &ServiceKey, addresses: &[IpAddr]) {
        for ip in addresses {
            self.0.entry(*ip).or_default().push(service.clone());
        }
    }

    fn remove(&mut self, service: &ServiceKey, addresses: &[IpAddr]) {
        for ip in addresses {
            if let Entry::Occupied(mut services) = self.0.entry(*ip) {
                services.get_mut().retain(|other| other != service);
                if services.get().is_empty() {
                    services.remove();
                }
            }
        }
    }
}
