//! Determines who assigned the addresses in a Service's status. They are managed (listed in the allocator's record),
//! adopted, or foreign.
//!
//! Only the status counts ([`crds::record`]), since a Service's author can write everything else. A Service from
//! another release, from PureLB or from a migration has no record. Its addresses are *adopted* once, by the rules of
//! [`IngressOwnership::for_service`], and then recorded. After a rollback and another upgrade the record may be older
//! than the status: see [`stale_record_time`].

use std::net::IpAddr;

use crds::annotations::{self, BRAND};
use crds::record::{self, GRANTED, Granted};
use crds::service::{allocated_from, annotation, ingress, ingress_entries, reservation_groups};
use crds::servicegroup::Group;
use crds::{Classes, class};
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::allocation::condition;
use crate::allocation::ledger::Ledger;
use crate::lists::parse_valid;

/// Ownership of a Service's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IngressOwnership {
    /// The Service has no address.
    NoAddress,
    /// The addresses in the allocator's record. The ingress list contains all or some of them, and nothing else.
    Managed(Vec<IpAddr>),
    /// There is no record, but the addresses qualify for adoption.
    Adopted(Vec<IpAddr>),
    /// There is a record, and another controller has written other entries.
    Overwritten {
        /// The addresses in the allocator's record.
        managed: Vec<IpAddr>,
        /// The ingress entries that aren't in the record.
        foreign: Vec<String>,
    },
    /// The entries were written by another controller or by hand.
    Foreign(Vec<String>),
}

impl IngressOwnership {
    /// Classifies a Service's addresses. Set `may_adopt` if this installation serves the Service's class. Addresses
    /// without a record are adopted if all of these are true:
    ///
    /// - The annotation `allocated-by` is `PureLB`, or the condition `purelb.io/Allocated` is `True`, or
    ///   `purelb.io/Served` is the only condition left.
    /// - Every entry of the status is an IP address.
    /// - Each address that is in a pool belongs to a group that `allocated-from` names, if any of those has pools.
    /// - For each other address, one of these is true:
    ///   - A finalizer shows that an external group's provider reserves it.
    ///   - `allocated-from` names a group that is external, invalid or in another namespace: PureLB assigned it.
    ///   - The condition is `True`, which an earlier release wrote and no author can. So a Service keeps an address
    ///     whose group is gone.
    ///
    /// A class cannot be removed, so the addresses of a Service of another class are always foreign. If another
    /// installation serves it, or this one did, those of its record are in use as well.
    pub fn for_service(service: &Service, ledger: &Ledger, classes: &Classes, may_adopt: bool) -> Self {
        if classes.excludes(service) {
            let mut entries: Vec<String> = ingress_entries(service).map(ingress_entry_text).collect();
            let recorded = Granted::read(service).filter(|_| class::serving_namespace(service).is_some());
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
        if let Some(granted) = Granted::read(service) {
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

    /// The addresses that the Service uses, managed or foreign.
    pub fn addresses_in_use(&self) -> Vec<IpAddr> {
        match self {
            Self::NoAddress => Vec::new(),
            Self::Managed(managed) | Self::Adopted(managed) => managed.clone(),
            Self::Overwritten { managed, foreign } => managed.iter().copied().chain(parse_valid(foreign)).collect(),
            Self::Foreign(foreign) => parse_valid(foreign).collect(),
        }
    }

    /// Whether the status has entries of another controller.
    pub const fn has_foreign_entries(&self) -> bool {
        matches!(self, Self::Overwritten { .. } | Self::Foreign(_))
    }
}

/// Sort key for Services that claim the same address at allocator startup. The lowest key keeps the address, and the
/// older Service wins a tie. The criteria, in order of priority:
///
/// 1. the condition `Allocated` is not `False`,
/// 2. the status shows all addresses of the record,
/// 3. there is a record.
pub fn startup_priority(service: &Service) -> (bool, bool, bool) {
    let is_refused = condition::allocated_condition(service).is_some_and(|allocated| allocated.status == "False");
    let granted = Granted::read(service);
    let ingress_ips = ingress(service);
    let mut recorded = granted.iter().flat_map(|granted| &granted.addresses);
    let is_in_status = recorded.all(|(ip, _)| ingress_ips.contains(ip));
    (is_refused, !is_in_status, granted.is_none())
}

/// Returns the record's timestamp if the record is older than the rest of the status, and `None` if it is still valid.
///
/// Releases without a record keep the condition [`GRANTED`] as it is while they give the Service other addresses or
/// none. So a record that a rollback left behind is outdated if
///
/// - the status has other addresses, which can be adopted, and the allocator did not report them as another
///   controller's, or
/// - the status has no address, and the condition `Allocated` does not say that the Service has one.
///
/// This applies only at startup: while the allocator runs, no other release of it does.
pub fn stale_record_time(service: &Service, ledger: &Ledger) -> Option<Time> {
    Granted::read(service)?;
    let allocated = condition::allocated_condition(service);
    let is_stale = if ingress_entries(service).next().is_none() {
        allocated.is_none_or(|allocated| allocated.status != "True")
    } else {
        let ingress_ips = ingress(service);
        !foreign_entries(service).is_empty()
            && allocated.is_some_and(|allocated| allocated.reason != condition::REASON_OVERWRITTEN)
            && ingress_ips.len() == ingress_entries(service).count()
            && ingress_ips.iter().all(|ip| is_from_allocator(service, *ip, ledger))
            && is_adoptable(service, &ingress_ips, ledger)
    };

    let record = record::condition(service, GRANTED).filter(|_| is_stale);
    record.map(|record| record.last_transition_time.clone())
}

/// Invalidates a cached Service's record if its timestamp is `stale_time`. The condition is set to `False` rather than
/// removed, so that the next patch replaces it.
pub fn invalidate_record(service: &mut Service, stale_time: &Time) {
    let status = service.status.iter_mut();
    for condition in status.flat_map(|status| status.conditions.iter_mut().flatten()) {
        if condition.type_ == GRANTED && condition.last_transition_time == *stale_time {
            "False".clone_into(&mut condition.status);
        }
    }
}

/// Earlier releases stored exactly this text in Services, so it must not be reworded.
const STORED_POOL_GONE_MESSAGE: &str = "addresses of a pool that is gone";

/// Whether `ip` evidently came from this allocator: a pool contains it, a provider has a reservation for the Service,
/// or an earlier release reported that its group is gone.
fn is_from_allocator(service: &Service, ip: IpAddr, ledger: &Ledger) -> bool {
    ledger.pool_of(ip).is_some()
        || is_reserved_by_provider(service, ledger)
        || condition::allocated_condition(service)
            .is_some_and(|allocated| allocated.message == STORED_POOL_GONE_MESSAGE)
}

fn is_reserved_by_provider(service: &Service, ledger: &Ledger) -> bool {
    reservation_groups(service).any(|name| ledger.group(name).is_some_and(Group::is_external))
}

/// The entries of a Service's status that are not in the record.
pub fn foreign_entries(service: &Service) -> Vec<LoadBalancerIngress> {
    let granted = Granted::read(service);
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
    let is_allocated = condition::allocated_condition(service).is_some_and(|allocated| allocated.status == "True");
    // After a rollback to a release that doesn't serve the class, `Served` is the only remaining condition.
    let is_served = condition::allocated_condition(service).is_none() && class::serving_namespace(service).is_some();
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
