//! Compares a Service with its *accounts* in the ledger, which record what each IPAM provider has allocated to it.

use std::net::IpAddr;

use crds::record::ServiceRecord;
use crds::service::{allocated_from, has_forged_finalizers, ingress, reservation_groups};
use crds::servicegroup::Group;
use decisions::allocation::ledger::Ledger;
use decisions::allocation::ledger::ipam_offers::IpamReservation;

use crate::controller::service_cache::KeyedService;
use crate::ipam::ReleaseTarget;

/// The next step in bringing an IPAM provider's allocation in line with its Service.
pub(super) enum AllocationAccountAction<'a> {
    None,
    Release(ReleaseTarget),
    AddFinalizer,
    /// Ask the provider to confirm the addresses that were adopted from this Service's status.
    Confirm(&'a KeyedService),
    RemoveFinalizer,
    Close,
}

/// Decides what to do next with a Service's allocation at one IPAM provider. `in_use` are the Service's addresses in
/// the ledger and in its status. `is_awaited` says whether the Service is waiting for this group's provider.
pub(super) fn next_account_action<'a>(
    account: &IpamReservation,
    group: &str,
    service: Option<&'a KeyedService>,
    in_use: &[IpAddr],
    is_awaited: bool,
) -> AllocationAccountAction<'a> {
    let has_finalizer = service.is_some_and(|service| has_finalizer(service, group));
    let is_used = account.addresses.iter().any(|ip| in_use.contains(ip));
    if !is_used && !is_awaited {
        return match (account.is_clear, has_finalizer) {
            (false, _) => AllocationAccountAction::Release(ReleaseTarget::All),
            (true, true) => AllocationAccountAction::RemoveFinalizer,
            (true, false) => AllocationAccountAction::Close,
        };
    }

    let mut allocated = account.releasing.iter().chain(&account.addresses);
    if let Some(surplus) = allocated.find(|ip| !in_use.contains(ip)) {
        return AllocationAccountAction::Release(ReleaseTarget::One(surplus.to_string()));
    }

    match service.filter(|_| is_used) {
        Some(service) if !has_finalizer && can_add_finalizer(service) => AllocationAccountAction::AddFinalizer,
        Some(service) if account.is_unconfirmed => AllocationAccountAction::Confirm(service),
        _ => AllocationAccountAction::None,
    }
}

/// Records in the ledger which addresses a Service got from IPAM providers. If the Service has no condition that lists
/// its granted addresses, they are taken from its status, unless another controller wrote that status (`is_foreign`).
pub(super) fn adopt_into_accounts(ledger: &mut Ledger, service: &KeyedService, is_foreign: bool) {
    let granted = ServiceRecord::read(service).granted();
    let (addresses, mut groups): (Vec<IpAddr>, Vec<&str>) = match &granted {
        Some(granted) => (granted.addresses.iter().map(|(ip, _)| *ip).collect(), granted.groups()),
        None if is_foreign => return,
        None => (ingress(service), Vec::new()),
    };
    // The condition names no group if the Service was adopted from PureLB while its group was invalid.
    if groups.is_empty() {
        groups.extend(allocated_from(service));
    }
    let Some(group) = groups.iter().find(|group| has_provider(ledger, service, group)) else {
        return;
    };

    for ip in addresses {
        let is_from_pool = ledger.pool_of(ip).is_some_and(|(group, _)| groups.contains(&group));
        if !is_from_pool && ledger.offers().group_of(&service.key, ip).is_none() {
            let account = ledger.offers_mut().reservation_mut(&service.key, group);
            account.addresses.push(ip);
            account.releasing.retain(|releasing| *releasing != ip);
            account.is_clear = false;
            ledger.update_namespace_usage(&service.key);
        }
    }
}

/// Whether `group` uses an IPAM provider. The Service's finalizer shows that even if the group has since been deleted
/// or become invalid.
fn has_provider(ledger: &Ledger, service: &KeyedService, group: &str) -> bool {
    has_finalizer(service, group) || ledger.group(group).is_some_and(Group::is_external)
}

pub(super) fn has_finalizer(service: &KeyedService, group: &str) -> bool {
    reservation_groups(service).any(|name| name == group)
}

/// Whether a finalizer can be added to the Service. That isn't the case if the Service is being deleted, or if its IPAM
/// finalizers are ignored because a user has forged too many.
fn can_add_finalizer(service: &KeyedService) -> bool {
    service.metadata.deletion_timestamp.is_none() && !has_forged_finalizers(service)
}
