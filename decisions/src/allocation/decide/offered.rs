//! Checks the addresses that external IPAM providers offer to a Service, and builds the queries that request them.

use std::net::IpAddr;

use crds::{AddressRange, Family, ServiceKey};

use crate::allocation::addresses::claim::AddressClaim;
use crate::allocation::addresses::ipam_query::{AvoidedAddresses, IpamError, IpamQuery, RequestedAddresses};
use crate::allocation::addresses::reserved::ReservedReason;
use crate::allocation::ledger::Ledger;
use crate::allocation::refusal::Refusal;
use crate::allocation::request::AddressRequest;

/// The maximum number of `externalIPs` that a query tells the provider to avoid. A limit is needed because anyone who
/// can create a Service can list external IPs.
const MAX_AVOIDED_EXTERNAL_IPS: usize = 256;

/// Takes the addresses that a group's IPAM provider offers to a Service. If `pin` is set, takes only that static IP.
/// Otherwise, takes every offered address in `family`.
///
/// # Errors
/// Returns [`Refusal::Awaited`] if the provider hasn't replied yet. Also fails if the provider reported an error or
/// offered an unusable address.
pub fn take_offered(
    ledger: &Ledger,
    request: &AddressRequest,
    group: &str,
    family: Family,
    pin: Option<IpAddr>,
) -> Result<Vec<IpAddr>, Refusal> {
    let service = &request.service;
    let mut offered = ledger.offers().offered_addresses(service, group).to_vec();
    offered.retain(|ip| match pin {
        // Accept a static IP even if it is quarantined. A node will check it for conflicts again.
        Some(pin) => pin == *ip,
        None => Family::of(*ip) == family && !ledger.foreign_hosts().by_address().contains_key(ip),
    });

    if offered.is_empty() {
        let account = ledger.offers().reservation(service, group);
        let error = account.and_then(|account| account.error.clone());
        return Err(error.unwrap_or_else(|| Refusal::Awaited { group: group.into() }));
    }

    for ip in &offered {
        check_offer(ledger, service, &request.claim, group, *ip)?;
    }
    Ok(offered)
}

fn provider_refusal(ledger: &Ledger, group: &str, error: IpamError) -> Refusal {
    Refusal::Provider {
        group: group.to_owned(),
        provider: ledger.provider_name(group),
        error,
    }
}

/// Returns the error for an offered address that a host outside the cluster is known to use, and `None` otherwise.
pub fn foreign_host_refusal(ledger: &Ledger, group: &str, ip: IpAddr) -> Option<Refusal> {
    let host = ledger.foreign_hosts().by_address().get(&ip)?;
    let error = IpamError::UsedByForeignHost(ip, host.clone());
    Some(provider_refusal(ledger, group, error))
}

/// Checks that a Service may take an address that a provider has offered. The address must be free or shareable, and
/// outside the pools of all other groups.
pub fn check_offer(
    ledger: &Ledger,
    service: &ServiceKey,
    claim: &AddressClaim,
    group: &str,
    ip: IpAddr,
) -> Result<(), Refusal> {
    let refuse = |error| provider_refusal(ledger, group, error);
    // If the Service already has the address, it was checked when it was assigned. A pool that was added later must not
    // revoke it.
    let is_control_plane_vip =
        ledger.reserved().reason_to_revoke(ip, service) == Some(&ReservedReason::ControlPlaneVip);
    if ledger.addresses_of(service).contains(&ip) && !is_control_plane_vip {
        return Ok(());
    }
    if let Some((other, _)) = ledger.pool_of(ip) {
        return Err(refuse(IpamError::InOtherGroup(ip, other.to_owned())));
    }
    match ledger.check_claim(ip, service, claim) {
        Err(Refusal::NotShared { holders, .. } | Refusal::ServedByOther { holders, .. }) => {
            Err(refuse(IpamError::UsedByService(ip, holders)))
        }
        other => other,
    }
}

/// Builds the query to a group's provider. `current` contains the Service's existing addresses.
pub fn build_query(ledger: &Ledger, request: &AddressRequest, group: &str, current: &[IpAddr]) -> IpamQuery {
    let foreign_hosts = ledger.foreign_hosts().by_address();
    let offered: Vec<IpAddr> = ledger
        .offers()
        .offered_addresses(&request.service, group)
        .iter()
        .copied()
        .filter(|ip| !foreign_hosts.contains_key(ip))
        .collect();
    let mut explicit = request.pinned.clone();
    explicit.retain(|ip| ledger.pool_of(*ip).is_none() && !current.contains(ip) && !offered.contains(ip));

    let remaining = if request.re_evaluate { &[] } else { current };
    let available: Vec<Family> = remaining
        .iter()
        .chain(&offered)
        .chain(&request.pinned)
        .map(|ip| Family::of(*ip))
        .collect();
    let families = if request.families.is_empty() {
        vec![Family::V4]
    } else {
        request.families.clone()
    };
    let mut missing = families.clone();
    missing.retain(|family| !available.contains(family));

    let shared = [Family::V4, Family::V6]
        .into_iter()
        .flat_map(|family| ledger.joinable_addresses(request, family));
    IpamQuery {
        pool: group.to_owned(),
        service: request.service.clone(),
        sharing_key: request.claim.sharing_key().map(ToOwned::to_owned),
        shared: shared.filter(|ip| ledger.source_group(*ip) == Some(group)).collect(),
        requested: if !explicit.is_empty() {
            RequestedAddresses::Explicit(explicit)
        } else if missing.is_empty() {
            // Nothing is missing, so ask for all families. The provider repeats its earlier reply.
            RequestedAddresses::Families(families)
        } else {
            RequestedAddresses::Families(missing)
        },
        is_held: false,
        may_degrade: request.may_degrade,
        avoid: avoided_addresses(ledger, request, group),
    }
}

/// Lists the addresses that the provider must skip. Providers keep offering their first free address, so a single
/// address that the allocator refuses would block the whole group.
fn avoided_addresses(ledger: &Ledger, request: &AddressRequest, group: &str) -> AvoidedAddresses {
    let AddressRequest { service, claim, .. } = request;
    let is_acceptable = |ip: &IpAddr| check_offer(ledger, service, claim, group, *ip).is_ok();

    let mut claimed: Vec<AddressRange> = ledger
        .reserved()
        .external_ips()
        .take(MAX_AVOIDED_EXTERNAL_IPS)
        .filter(|ip| !is_acceptable(ip))
        .map(Into::into)
        .collect();
    let mut exempt = ledger.addresses_of(service).to_vec();
    for family in [Family::V4, Family::V6] {
        claimed.extend(ledger.pools(family).map(|(_, pool)| pool.range));
        exempt.extend(ledger.shared_addresses(service, claim, family));
    }
    exempt.retain(is_acceptable);

    AvoidedAddresses {
        foreign_hosts: ledger.foreign_hosts().by_address().keys().copied().collect(),
        reserved: ledger.reserved().cluster_ranges(),
        claimed,
        exempt,
    }
}
