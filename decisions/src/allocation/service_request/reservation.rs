//! Turns a Service's reservation into static IPs, unless the Service asks for something else.

use std::net::IpAddr;

use crds::prefix::host_part;
use crds::{Family, ServiceKey};
use k8s_openapi::api::core::v1::Service;

use crate::allocation::foreign_request::ForeignRequest;
use crate::allocation::ledger::Ledger;
use crate::allocation::ledger::reservations::ReservedAddress;
use crate::allocation::request::{AddressRequest, RESERVATION, parse_families};

/// The additions that reservations make to a Service's request.
#[derive(Default)]
pub(crate) struct ReservedRequest {
    pub(super) pins: Vec<IpAddr>,
    /// Whether the Service requests static IPs itself, in other IP families.
    has_own_pins: bool,
    /// Explains why the Service doesn't get one of its reserved addresses.
    pub(crate) warning: Option<String>,
}

impl ReservedRequest {
    pub(crate) fn new(service: &Service, ledger: &Ledger) -> Self {
        let key = ServiceKey::of(service);
        let reserved = ledger.reservations().addresses_of(&key);
        if reserved.is_empty() {
            return Self::default();
        }

        let foreign = ForeignRequest::new(service, ledger);
        let (written, groups) = (foreign.written_ips(), foreign.written_groups());
        let families = service.spec.as_ref().map(parse_families).unwrap_or_default();
        let is_same = |pin: IpAddr, ip: IpAddr| pin == ip || pin == host_part(ip) || host_part(pin) == ip;
        let is_other_address = |pin: &IpAddr| {
            let in_family = || reserved.iter().filter(|it| Family::of(it.ip) == Family::of(*pin));
            in_family().next().is_some() && !in_family().any(|it| is_same(*pin, it.ip))
        };
        let requests_other_address = written.iter().any(is_other_address);

        // Unless the Service names several groups, one group serves each IP family. The current one goes first.
        let chosen_group = |family| {
            let in_family = reserved.iter().filter(|it| Family::of(it.ip) == family);
            let is_held = |it: &&ReservedAddress| ledger.addresses_of(&key).iter().any(|held| is_same(it.ip, *held));
            in_family.min_by_key(|it| !is_held(it)).map(|it| &it.group)
        };

        let mut result = Self {
            has_own_pins: !written.is_empty(),
            ..Self::default()
        };
        for ReservedAddress { ip, group, is_first } in reserved {
            let family = Family::of(*ip);
            let cause = if written.iter().any(|pin| is_same(*pin, *ip)) {
                continue;
            } else if requests_other_address || written.iter().any(|pin| Family::of(*pin) == family) {
                "it requests another address, which takes precedence"
            } else if written.is_empty() && !groups.is_empty() && groups.iter().all(|name| name != group) {
                "it names another group, which takes precedence"
            } else if groups.is_empty() && chosen_group(family) != Some(group) {
                "another group has one for it too"
            } else if !families.is_empty() && !families.contains(&family) {
                "spec.ipFamilies lacks that IP family"
            } else if !is_first && foreign.claim().sharing.is_none() {
                "an earlier entry has that address too, and the Service has no sharing key"
            } else {
                result.pins.push(*ip);
                continue;
            };
            result.warning.get_or_insert_with(|| {
                format!(
                    "ServiceGroup {group} has a reservation of {ip} for this Service, but {cause}. Change the Service \
                     or the reservation"
                )
            });
        }
        result
    }

    pub(super) fn apply_to(self, request: &mut AddressRequest) {
        if self.pins.is_empty() {
            return;
        }
        if !self.has_own_pins {
            request.pin_source = Some(RESERVATION);
        }

        let is_reserved_family = |ip: &IpAddr| self.pins.iter().any(|pin| Family::of(*pin) == Family::of(*ip));
        request.pinned.retain(|ip| !is_reserved_family(ip));
        request.pinned.extend(self.pins);
        request.drop_overridden_former();
    }
}
