//! Addresses that Services request or had before a restore, and do not hold yet.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;

use crds::ServiceKey;
use crds::prefix::host_part;

/// Addresses beyond this limit aren't tracked, which bounds memory use and the search for a free address.
const MAX_ADDRESSES_PER_SERVICE: usize = 16;

/// What a Service wants and does not hold.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnmetRequest {
    pub pinned: Vec<IpAddr>,
    pub former: Vec<IpAddr>,
    pub sharing_key: Option<String>,
    /// The addresses that the Service will release once it gets its static IPs.
    pub outgoing: Vec<IpAddr>,
}

/// The addresses that Services are waiting for. Other Services get such an address only if their group has no other
/// free address. A request therefore doesn't depend on the order in which Services are updated, and a request that
/// can't be met doesn't block an address.
#[derive(Debug, Default)]
pub struct UnmetRequests {
    by_service: HashMap<ServiceKey, UnmetRequest>,
    pinned: ServicesByAddress,
    former: ServicesByAddress,
}

impl UnmetRequests {
    /// Replaces the request of a Service. Returns whether that may begin or end a deadlock.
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

    /// Whether a Service releases an address once it gets those that it requests.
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

    pub(crate) fn is_pinned(&self, ip: IpAddr) -> bool {
        self.services_pinning(ip).next().is_some()
    }

    pub(crate) fn is_former(&self, ip: IpAddr) -> bool {
        self.former.0.contains_key(&ip)
    }

    /// Whether any Service lacks a former address.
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
