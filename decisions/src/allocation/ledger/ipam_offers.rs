//! Addresses that external IPAM providers have reserved for Services.
//!
//! A group with `spec.external` or `spec.netbox` gets its addresses from a provider. The provider is queried outside
//! the reconcile loop (see [`crate::allocation::addresses::ipam_query`]), and its response is stored here as an *offer*. This
//! keeps address selection ([`crate::allocation::decide::offered`]) a pure function, which either takes an offer or
//! returns [`Refusal::Awaited`] to wait for one. Offered addresses that no Service uses are returned to the provider.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use crds::{Family, ServiceKey};

use super::pool_usage::PoolUsage;
use crate::allocation::addresses::ipam_query::IpamStats;
use crate::allocation::refusal::Refusal;

/// Addresses that one provider reserves for one Service.
#[derive(Debug, Default)]
pub struct IpamReservation {
    /// The reserved addresses, in the provider's order.
    pub addresses: Vec<IpAddr>,
    /// Addresses that were released without confirmation from the provider. The provider may have assigned them to
    /// another client by now, so the Service doesn't use them. The release is retried.
    pub releasing: Vec<IpAddr>,
    /// The provider's last error. No queries are sent while this is set.
    pub error: Option<Refusal>,
    /// True if the provider still has to confirm the Service's addresses. This happens when a Service has addresses but
    /// no finalizer, for example after a migration from PureLB.
    pub is_unconfirmed: bool,
    /// True if the provider has confirmed that it has no reservation for the Service, and hasn't been queried since.
    pub is_clear: bool,
}

/// The reservations at all external providers, by Service and group.
#[derive(Debug, Default)]
pub struct IpamOffers {
    reservations: HashMap<ServiceKey, BTreeMap<String, IpamReservation>>,
    /// The latest statistics from each group's provider.
    stats: BTreeMap<String, IpamStats>,
}

impl IpamOffers {
    pub fn reservation(&self, service: &ServiceKey, group: &str) -> Option<&IpamReservation> {
        self.reservations.get(service)?.get(group)
    }

    /// Returns a Service's reservation at a group's provider, creating an empty one if necessary.
    pub fn reservation_mut(&mut self, service: &ServiceKey, group: &str) -> &mut IpamReservation {
        let reservations = self.reservations.entry(service.clone()).or_default();
        reservations.entry(group.to_owned()).or_default()
    }

    /// Forgets a Service's reservation at a group's provider.
    pub fn remove_reservation(&mut self, service: &ServiceKey, group: &str) {
        if let Some(reservations) = self.reservations.get_mut(service) {
            reservations.remove(group);
            if reservations.is_empty() {
                self.reservations.remove(service);
            }
        }
    }

    /// The groups that have a reservation entry for the Service, including empty entries.
    pub fn groups(&self, service: &ServiceKey) -> impl Iterator<Item = &str> {
        self.reservations
            .get(service)
            .into_iter()
            .flatten()
            .map(|(group, _)| group.as_str())
    }

    /// The group whose provider reserves this address for a Service.
    pub fn group_of(&self, service: &ServiceKey, ip: IpAddr) -> Option<&str> {
        self.reservations
            .get(service)?
            .iter()
            .find_map(|(group, reservation)| reservation.addresses.contains(&ip).then_some(group.as_str()))
    }

    /// Addresses that a group's provider reserves for a Service.
    pub fn offered_addresses(&self, service: &ServiceKey, group: &str) -> &[IpAddr] {
        self.reservation(service, group)
            .map_or(&[], |reservation| reservation.addresses.as_slice())
    }

    /// A group's usage in one IP family, from the provider's statistics if available, and otherwise from reservations.
    pub fn usage(&self, group: &str, family: Family) -> PoolUsage {
        let for_family = |[v4, v6]: [u64; 2]| if family == Family::V4 { v4 } else { v6 };
        let stats = self.stats.get(group);
        let used = stats.map_or_else(|| self.reserved_count(group, family), |stats| for_family(stats.in_use));
        let size = stats.and_then(|stats| stats.size).map_or(0, for_family);
        PoolUsage {
            used,
            free: size.saturating_sub(used),
            excluded: 0,
        }
    }

    fn reserved_count(&self, group: &str, family: Family) -> u64 {
        let addresses: BTreeSet<IpAddr> = self
            .reservations
            .values()
            .filter_map(|by_group| by_group.get(group))
            .flat_map(|reservation| reservation.addresses.iter().chain(&reservation.releasing).copied())
            .filter(|ip| Family::of(*ip) == family)
            .collect();
        addresses.len().try_into().unwrap_or(u64::MAX)
    }

    /// The latest statistics from a group's provider.
    pub fn stats(&self, group: &str) -> Option<&IpamStats> {
        self.stats.get(group)
    }

    /// Stores a provider's statistics. Returns whether they changed.
    pub fn set_stats(&mut self, group: &str, stats: IpamStats) -> bool {
        self.stats.insert(group.to_owned(), stats.clone()) != Some(stats)
    }
}
