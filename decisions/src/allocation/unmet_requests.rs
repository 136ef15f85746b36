//! Addresses that Services request and do not hold yet.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;

use crds::ServiceKey;
use crds::prefix::host_part;

/// Further requests of a Service are not tracked. That limits memory, and the search for a free address.
const MAX_ADDRESSES_PER_SERVICE: usize = 16;

/// Other Services get such an address only if their group has no other. So a request does not depend on the moment at
/// which its Service can be written, and a request that cannot be met blocks no address.
#[derive(Debug, Default)]
pub struct UnmetRequests {
    by_service: HashMap<ServiceKey, Vec<IpAddr>>,
    /// The number of Services that request each address or host part.
    counts: HashMap<IpAddr, usize>,
}

impl UnmetRequests {
    /// Replaces the requests of a Service.
    pub fn set(&mut self, service: &ServiceKey, addresses: &[IpAddr]) {
        for ip in self.by_service.remove(service).unwrap_or_default() {
            if let Entry::Occupied(mut count) = self.counts.entry(ip) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }

        let tracked: Vec<IpAddr> = addresses.iter().copied().take(MAX_ADDRESSES_PER_SERVICE).collect();
        for ip in &tracked {
            *self.counts.entry(*ip).or_default() += 1;
        }
        if !tracked.is_empty() {
            self.by_service.insert(service.clone(), tracked);
        }
    }

    pub fn has_service(&self, service: &ServiceKey) -> bool {
        self.by_service.contains_key(service)
    }

    /// Whether a Service requests an address, as a whole or by its host part.
    pub(crate) fn has_address(&self, ip: IpAddr) -> bool {
        self.counts.contains_key(&ip) || self.counts.contains_key(&host_part(ip))
    }

    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }
}
