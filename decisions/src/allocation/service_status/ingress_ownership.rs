//! Determines who assigned the addresses in a Service's status.
//!
//! The allocator lists the addresses that it assigns in a status condition, called the *record* ([`crds::record`]).
//! Only the status is trusted, because a Service's author can edit every other field. Addresses in the record are
//! *managed*, and addresses that someone else assigned are *foreign*.
//!
//! A Service has no record if its addresses came from an older release, from PureLB or from a migration. If those
//! addresses meet the rules in [`IngressOwnership::for_service`], the allocator *adopts* them by adding a record. After
//! a rollback followed by an upgrade, the record may be older than the rest of the status: see [`stale_record_time`].

use std::net::IpAddr;

use crds::annotations::{self, BRAND};
use crds::record::{GRANTED, ServiceRecord};
use crds::service::{allocated_from, annotation, ingress, ingress_entries, reservation_groups};
use crds::servicegroup::Group;
use crds::{Classes, class};
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::condition;
use crate::allocation::ledger::Ledger;
use crate::lists::parse_valid;

/// The origin of the addresses in a Service's status, which decides whether the allocator may manage them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IngressOwnership {
    /// The Service has no address.
    NoAddress,
    /// The allocator assigned these addresses and recorded them in a status condition. The ingress list contains no
    /// other entries.
    Managed(Vec<IpAddr>),
    /// The allocator has no record of these addresses, but may take them over.
    Adopted(Vec<IpAddr>),
    /// The allocator has assigned addresses to the Service, but another controller has written different ingress
    /// entries.
    Overwritten {
        /// The addresses that the allocator assigned.
        managed: Vec<IpAddr>,
        /// The ingress entries that the allocator didn't write.
        foreign: Vec<String>,
    },
    /// The entries were written by another controller or by hand.
    Foreign(Vec<String>),
}

impl IngressOwnership {
    /// Classifies a Service's addresses. Set `may_adopt` if this installation serves the Service's class.
    ///
    /// If the allocator has no record of the addresses, it adopts them when all of the following are true:
    ///
    /// - The `allocated-by` annotation is `PureLB`, or the `purelb.io/Allocated` condition is `True`, or only the
    ///   `purelb.io/Served` condition is left.
    /// - Every ingress entry is an IP address.
    /// - If the `allocated-from` annotation names groups that have pools, every address that is in a pool belongs to
    ///   one of those groups.
    /// - For every address outside the pools, one of the following is true:
    ///   - A finalizer shows that an external provider has a reservation for the Service.
    ///   - `allocated-from` names a group that is external, invalid or in another namespace. This means that PureLB
    ///     assigned the address.
    ///   - The `Allocated` condition is `True`. A Service's author can't write conditions, so an earlier release must
    ///     have assigned the address. This lets a Service keep an address whose group is gone.
    ///
    /// If this installation doesn't serve the Service's class, the addresses are always foreign, because a Service's
    /// class can't be removed. If another installation serves that Service, or this installation used to, the addresses
    /// in its record also count as in use.
    pub fn for_service(service: &Service, ledger: &Ledger, classes: &Classes, may_adopt: bool) -> Self {
        if classes.excludes(service) {
            let mut entries: Vec<String> = ingress_entries(service).map(ingress_entry_text).collect();
            let recorded = ServiceRecord::read(service)
                .granted()
                .filter(|_| class::serving_namespace(service).is_some());
            let recorded = recorded.into_iter().flat_map(|granted| granted.addresses);
            for ip in recorded.map(|(ip, _)| ip.to_string()) {
                if !entries.contains(&ip) {
                    entries.push(ip);
                }
            }

            return if entries.is_empty() {
                Self::NoAddress
            } else {
                Self::Foreign(entries)
            };
        }

        let ingress_ips = ingress(service);
        let foreign: Vec<String> = foreign_entries(service).iter().map(ingress_entry_text).collect();
        if let Some(granted) = ServiceRecord::read(service).granted() {
            let managed = granted.addresses.iter().map(|(ip, _)| *ip).collect();
            return if foreign.is_empty() {
                Self::Managed(managed)
            } else {
                Self::Overwritten { managed, foreign }
            };
        }

        if foreign.is_empty() {
            Self::NoAddress
        } else if may_adopt && ingress_ips.len() == foreign.len() && is_adoptable(service, &ingress_ips, ledger) {
            Self::Adopted(ingress_ips)
        } else {
            Self::Foreign(foreign)
        }
    }

    /// All addresses that the Service uses, regardless of who assigned them.
    pub fn addresses_in_use(&self) -> Vec<IpAddr> {
        match self {
            Self::NoAddress => Vec::new(),
            Self::Managed(managed) | Self::Adopted(managed) => managed.clone(),
            Self::Overwritten { managed, foreign } => managed.iter().copied().chain(parse_valid(foreign)).collect(),
            Self::Foreign(foreign) => parse_valid(foreign).collect(),
        }
    }

    /// Whether the status has ingress entries that the allocator neither wrote nor adopted.
    pub const fn has_foreign_entries(&self) -> bool {
        matches!(self, Self::Overwritten { .. } | Self::Foreign(_))
    }
}

/// The sort key that decides between Services that have the same address at allocator startup. The Service with the
/// lowest key keeps the address, and the older Service wins a tie. In order of priority, a Service is preferred if:
///
/// 1. its `Allocated` condition is not `False`,
/// 2. its ingress list contains every address that the allocator recorded for it,
/// 3. the allocator has recorded addresses for it.
pub fn startup_priority(service: &Service) -> (bool, bool, bool) {
    let record = ServiceRecord::read(service);
    let is_refused = record.refused_since().is_some();
    let granted = record.granted();
    let ingress_ips = ingress(service);
    let mut recorded = granted.iter().flat_map(|granted| &granted.addresses);
    let is_in_status = recorded.all(|(ip, _)| ingress_ips.contains(ip));
    (is_refused, !is_in_status, granted.is_none())
}

/// Checks whether the allocator's record (the [`GRANTED`] condition) is older than the rest of the Service's status.
/// Returns the record's timestamp if so, and `None` otherwise.
///
/// After a rollback, a release that predates the record can change the Service's addresses without updating the record.
/// The record is therefore stale in either of these cases:
///
/// - The status has different addresses that can be adopted, and the allocator hasn't attributed them to another
///   controller.
/// - The status has no address, and the `Allocated` condition isn't `True`.
///
/// This check is needed only at startup, because no other release runs at the same time as this allocator.
pub fn stale_record_time(service: &Service, ledger: &Ledger) -> Option<Time> {
    let record = ServiceRecord::read(service);
    record.granted()?;
    let is_stale = if ingress_entries(service).next().is_none() {
        !record.is_allocated()
    } else {
        let ingress_ips = ingress(service);
        !foreign_entries(service).is_empty()
            && record
                .allocated()
                .is_some_and(|allocated| allocated.reason != condition::REASON_OVERWRITTEN)
            && ingress_ips.len() == ingress_entries(service).count()
            && ingress_ips.iter().all(|ip| is_from_allocator(service, *ip, ledger))
            && is_adoptable(service, &ingress_ips, ledger)
    };

    record.granted_since().filter(|_| is_stale).map(Time)
}

/// Invalidates the allocator's record in a cached Service, if the record's timestamp is `stale_time`. The condition is
/// set to `False` rather than removed, so that the next patch replaces it.
pub fn invalidate_record(service: &mut Service, stale_time: &Time) {
    let status = service.status.iter_mut();
    for condition in status.flat_map(|status| status.conditions.iter_mut().flatten()) {
        if condition.type_ == GRANTED && condition.last_transition_time == *stale_time {
            "False".clone_into(&mut condition.status);
        }
    }
}

/// Whether there is a sign that this allocator assigned `ip`: a pool contains the address, a provider has a reservation
/// for the Service, or an earlier release reported that the address's group is gone.
fn is_from_allocator(service: &Service, ip: IpAddr, ledger: &Ledger) -> bool {
    ledger.pool_of(ip).is_some()
        || is_reserved_by_provider(service, ledger)
        || ServiceRecord::read(service).has_outlived_group()
}

fn is_reserved_by_provider(service: &Service, ledger: &Ledger) -> bool {
    reservation_groups(service).any(|name| ledger.group(name).is_some_and(Group::is_external))
}

/// The Service's ingress entries that the allocator hasn't recorded as its own.
pub fn foreign_entries(service: &Service) -> Vec<LoadBalancerIngress> {
    let granted = ServiceRecord::read(service).granted();
    let foreign = ingress_entries(service).filter(|entry| {
        let ip: Option<IpAddr> = entry.ip.as_deref().and_then(|ip| ip.parse().ok());
        !ip.is_some_and(|ip| granted.as_ref().is_some_and(|granted| granted.contains(ip)))
    });
    foreign.cloned().collect()
}

fn ingress_entry_text(entry: &LoadBalancerIngress) -> String {
    let address = entry.ip.as_ref().or(entry.hostname.as_ref());
    address.map_or_else(|| "an empty entry".to_owned(), |text| text.chars().take(253).collect())
}

fn is_adoptable(service: &Service, addresses: &[IpAddr], ledger: &Ledger) -> bool {
    let record = ServiceRecord::read(service);
    let is_allocated = record.is_allocated();
    // After a rollback to a release that doesn't serve the class, `Served` is the only remaining condition.
    let is_served = record.allocated().is_none() && class::serving_namespace(service).is_some();
    if !is_allocated && !is_served && annotation(service, annotations::ALLOCATED_BY) != Some(BRAND) {
        return false;
    }

    let named: Vec<&str> = allocated_from(service)
        .filter(|name| ledger.group(name).is_some_and(|group| !group.is_external()))
        .collect();
    let is_from_purelb = allocated_from(service)
        .any(|name| ledger.group(name).is_some_and(Group::is_external) || ledger.rejection_reason(name).is_some());
    let is_reserved = is_reserved_by_provider(service, ledger) || is_from_purelb;

    addresses.iter().all(|ip| match ledger.pool_of(*ip) {
        Some((group, _)) => named.is_empty() || named.contains(&group),
        None => is_reserved || is_allocated,
    })
}

#[cfg(test)]
mod tests;
