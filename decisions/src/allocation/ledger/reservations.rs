//! The addresses that ServiceGroups reserve for Services by name (`spec.reservations`).
//!
//! The first entry with an address *owns* it. Any other Service can only share the address while its owner has it.
//! That includes the Service of a later entry, so Services that share an address can all be listed.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use crds::ServiceKey;
use crds::event::sanitize_line;
use crds::prefix::is_host_part;
use crds::servicegroup::{Group, Reservation};
use smol_str::SmolStr;

use crate::allocation::message_parts::truncate_quoted;
use crate::lists::unique;

/// One address in a Service's reservations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservedAddress {
    /// An address, or the host part of one in a pool that follows the IPv6 prefix.
    pub ip: IpAddr,
    pub group: SmolStr,
    /// False if an earlier entry owns the address.
    pub is_first: bool,
}

/// The valid reservations of all groups, and the faults of the others.
#[derive(Debug, Default)]
pub struct Reservations {
    by_service: HashMap<ServiceKey, Vec<ReservedAddress>>,
    /// The Services that are listed with each address, the owner first. Host parts are expanded to the current prefix.
    by_address: BTreeMap<IpAddr, Vec<ServiceKey>>,
    /// Describes each group's invalid entries.
    faults: BTreeMap<String, Vec<String>>,
}

impl Reservations {
    pub(super) fn new(groups: &BTreeMap<String, Group>) -> Self {
        let mut reservations = Self::default();
        for (name, group) in groups {
            for entry in &group.reservations {
                if let Err(cause) = reservations.add(name, group, entry) {
                    let fault = format!(
                        "the reservation for {} is ignored, because {cause}",
                        quote(&entry.service)
                    );
                    reservations.faults.entry(name.clone()).or_default().push(fault);
                }
            }
        }
        reservations
    }

    fn add(&mut self, name: &str, group: &Group, entry: &Reservation) -> Result<(), String> {
        if group.is_external() {
            return Err("the group's IPAM provider chooses the addresses".to_owned());
        }
        let service = parse_service_name(&entry.service).ok_or("that is not a Service's NAMESPACE/NAME")?;
        if self.addresses_of(&service).iter().any(|earlier| earlier.group == name) {
            return Err("an earlier entry has that Service".to_owned());
        }
        let addresses = entry.addresses.iter().map(|text| parse_address(group, text));
        let addresses = unique(addresses.collect::<Result<Vec<_>, _>>()?);
        if addresses.is_empty() {
            return Err("it has no address".to_owned());
        }

        for ip in addresses {
            let current = is_host_part(ip).then(|| group.following.current_address(ip)).flatten();
            let listed = self.by_address.entry(current.unwrap_or(ip)).or_default();
            listed.push(service.clone());
            self.by_service
                .entry(service.clone())
                .or_default()
                .push(ReservedAddress {
                    ip,
                    group: name.into(),
                    is_first: listed.len() == 1,
                });
        }
        Ok(())
    }

    /// The addresses that all groups reserve for a Service.
    pub fn addresses_of(&self, service: &ServiceKey) -> &[ReservedAddress] {
        self.by_service.get(service).map_or(&[], Vec::as_slice)
    }

    pub fn owner_of(&self, ip: IpAddr) -> Option<&ServiceKey> {
        self.by_address.get(&ip)?.first()
    }

    /// The reserved addresses in a group's pools, each with the Services that list it, the owner first.
    pub fn in_group<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = (IpAddr, &'a [ServiceKey])> {
        let pools = group.pools().iter();
        let entries = pools.flat_map(|pool| self.by_address.range(pool.range.first()..=pool.range.last()));
        entries.map(|(ip, services)| (*ip, services.as_slice()))
    }

    pub(crate) fn faults(&self, group: &str) -> &[String] {
        self.faults.get(group).map_or(&[], Vec::as_slice)
    }
}

fn quote(text: &str) -> String {
    format!("\"{}\"", truncate_quoted(&sanitize_line(text)))
}

fn parse_service_name(text: &str) -> Option<ServiceKey> {
    let is_label = |part: &str| {
        (1..=63).contains(&part.len()) && part.chars().all(|letter| matches!(letter, 'a'..='z' | '0'..='9' | '-'))
    };
    let (namespace, name) = text.trim().split_once('/')?;
    (is_label(namespace) && is_label(name)).then(|| ServiceKey::new(namespace, name))
}

fn parse_address(group: &Group, text: &str) -> Result<IpAddr, String> {
    let ip: IpAddr = text
        .trim()
        .parse()
        .map_err(|_| format!("{} is not an IP address", quote(text)))?;
    let is_in_pools = group.pools().iter().any(|pool| pool.range.contains(ip));
    if is_in_pools || (is_host_part(ip) && group.following.pool_of(ip).is_some()) {
        return Ok(ip);
    }
    Err(format!("{ip} is outside the group's pools"))
}
