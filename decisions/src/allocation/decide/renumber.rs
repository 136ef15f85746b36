//! Renumbers Services when the IPv6 prefix changes. A Service gets an address in the new prefix with the same *host
//! part* (the bits after the prefix), and keeps its old address for a grace period.

use std::net::IpAddr;

use crds::Family;
use crds::prefix::{host_part, is_host_part};

use crate::allocation::ledger::Ledger;
use crate::allocation::request::AddressRequest;
use crate::lists::unique;

/// A Service's request and addresses, translated to the current IPv6 prefixes.
pub(super) struct RenumberedRequest {
    /// The request, with host parts expanded to full addresses.
    pub(super) request: AddressRequest,
    /// The Service's addresses. Each address in an old prefix is replaced by its equivalent in the new prefix.
    pub(super) current: Vec<IpAddr>,
    /// The Service's addresses in old prefixes. The flag is true if the Service should keep the address for now.
    old_addresses: Vec<(IpAddr, bool)>,
}

impl RenumberedRequest {
    /// Returns `None` if the Service neither requests a host part nor holds an address in an old prefix.
    pub(super) fn new(ledger: &Ledger, request: &AddressRequest, held: &[IpAddr]) -> Option<Self> {
        // A static IP is never renumbered if the Service requests the full address rather than just a host part.
        let retired = |ip: &IpAddr| ledger.old_prefix_address(*ip).filter(|_| !request.pinned.contains(ip));
        if !request.pinned.iter().any(|ip| is_host_part(*ip)) && held.iter().all(|ip| retired(ip).is_none()) {
            return None;
        }

        let staying: Vec<IpAddr> = held.iter().copied().filter(|ip| retired(ip).is_none()).collect();
        let mut current = staying.clone();
        let mut old_addresses = Vec::new();
        // The (new pool, old prefix) pairs that have been renumbered. Each pool takes addresses only from the most
        // recent old prefix.
        let mut followed = Vec::new();
        for (ip, retired) in held.iter().filter_map(|ip| Some((*ip, retired(ip)?))) {
            old_addresses.push((ip, retired.keeps_old && !request.re_evaluate));
            let pool = ledger.pool_of(retired.successor);
            let has_followed = staying.iter().any(|ip| ledger.pool_of(*ip) == pool)
                || followed.iter().any(|(to, from)| *to == pool && *from != retired.prefix);
            if !has_followed && ledger.is_available(retired.successor, &request.service, &request.claim) {
                current.push(retired.successor);
                followed.push((pool, retired.prefix));
            }
        }

        // If a host part can't be expanded because its group or prefix is gone, keep the existing address.
        let mut request = request.clone();
        request.pinned = unique(request.pinned.iter().map(|&pin| {
            let held_address = held.iter().copied().find(|ip| host_part(*ip) == pin);
            ledger.complete_host_part(pin).or(held_address).unwrap_or(pin)
        }));

        Some(Self {
            request,
            current,
            old_addresses,
        })
    }

    /// Appends the old-prefix addresses that the Service keeps. If the Service has no new IPv6 address, it keeps them
    /// even after the grace period.
    pub(super) fn append_old_addresses(&self, mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
        if self.request.accepts(Family::V6) {
            let has_new = addresses.iter().any(IpAddr::is_ipv6);
            for (ip, keeps_old) in &self.old_addresses {
                if (*keeps_old || !has_new) && !addresses.contains(ip) {
                    addresses.push(*ip);
                }
            }
        }
        addresses
    }
}
