//! The Services with managed addresses, by name and by address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::ServiceKey;

use super::ManagedService;

/// The Services with managed addresses. Each change returns the VIPs that must be planned again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceIndex {
    by_key: BTreeMap<ServiceKey, ManagedService>,
    /// Services of each VIP, sorted.
    by_vip: BTreeMap<IpAddr, Vec<ServiceKey>>,
    /// How many Services have a cluster address.
    cluster_ips: BTreeMap<IpAddr, usize>,
}

impl FromIterator<(ServiceKey, ManagedService)> for ServiceIndex {
    fn from_iter<I: IntoIterator<Item = (ServiceKey, ManagedService)>>(entries: I) -> Self {
        let mut services = Self::default();
        for (key, service) in entries {
            services.insert(key, service);
        }
        services
    }
}

impl ServiceIndex {
    pub fn get(&self, key: &ServiceKey) -> Option<&ManagedService> {
        self.by_key.get(key)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&ServiceKey, &ManagedService)> {
        self.by_key.iter()
    }

    /// All VIPs, in order.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.by_vip.keys().copied()
    }

    /// The VIPs from this one on, in order.
    pub(crate) fn vips_from(&self, first: IpAddr) -> impl Iterator<Item = IpAddr> {
        self.by_vip.range(first..).map(|(vip, _)| *vip)
    }

    /// Whether a Service has this VIP.
    pub fn has_vip(&self, vip: IpAddr) -> bool {
        self.by_vip.contains_key(&vip)
    }

    /// The Services that have a VIP, in the order of their names.
    pub fn services_with_vip(&self, vip: IpAddr) -> impl Iterator<Item = (&ServiceKey, &ManagedService)> {
        let keys = self.by_vip.get(&vip).into_iter().flatten();
        keys.filter_map(|key| Some((key, self.by_key.get(key)?)))
    }

    /// Whether it is the cluster address of one of them.
    pub(crate) fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        self.cluster_ips.contains_key(&ip)
    }

    /// Adds or updates a Service, and returns the affected VIPs.
    pub fn insert(&mut self, key: ServiceKey, service: ManagedService) -> BTreeSet<IpAddr> {
        if self.by_key.get(&key) == Some(&service) {
            return BTreeSet::new();
        }

        let mut affected = self.remove(&key);
        for vip in &service.vips {
            let keys = self.by_vip.entry(*vip).or_default();
            if let Err(index) = keys.binary_search(&key) {
                // Nearly all have one.
                keys.reserve_exact(1);
                keys.insert(index, key.clone());
            }
        }

        for ip in &service.cluster_ips {
            *self.cluster_ips.entry(*ip).or_default() += 1;
        }

        affected.extend(&service.vips);
        affected.extend(service.cluster_ips.iter().filter(|ip| self.has_vip(**ip)));
        self.by_key.insert(key, service);
        affected
    }

    /// Removes a Service, and returns the affected VIPs.
    pub fn remove(&mut self, key: &ServiceKey) -> BTreeSet<IpAddr> {
        let Some(before) = self.by_key.remove(key) else {
            return BTreeSet::new();
        };

        for vip in &before.vips {
            if let Some(keys) = self.by_vip.get_mut(vip) {
                keys.retain(|other| other != key);
                if keys.is_empty() {
                    self.by_vip.remove(vip);
                }
            }
        }

        for ip in &before.cluster_ips {
            if let Some(count) = self.cluster_ips.get_mut(ip) {
                *count -= 1;
                if *count == 0 {
                    self.cluster_ips.remove(ip);
                }
            }
        }

        let mut affected: BTreeSet<IpAddr> = before.vips.into_iter().collect();
        affected.extend(before.cluster_ips.into_iter().filter(|ip| self.has_vip(*ip)));
        affected
    }
}
