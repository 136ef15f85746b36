//! Applies MetalLB's and Cilium's annotations (*foreign annotations*) to a Service's address request.
//!
//! A value that the allocator finds on a running Service may be stale, for example because an earlier release ignored
//! it. A value therefore replaces an existing address only if it was edited, if the Service is re-evaluated, or if the
//! Service has to move anyway. Bellwether's own settings take precedence over foreign annotations, and
//! `purelb.io/last-addresses` takes precedence over values that weren't edited.

pub(crate) mod edits;
mod remarks;

use std::net::IpAddr;

use crds::annotations::{self, ADDRESSES, ALLOW_SHARED_IP, ALLOW_SHARED_IP_NAMESPACES, LAST_ADDRESSES, SERVICE_GROUP};
use crds::prefix::host_part;
use crds::record::ServiceRecord;
use crds::service::{annotation, ingress_entries};
use crds::servicegroup::Group;
use crds::{Family, ServiceKey};
use k8s_openapi::api::core::v1::Service;

use super::addresses::claim::AddressClaim;
use crate::allocation::decide::decide_addresses;
use crate::allocation::ledger::{HolderConflict, Ledger};
use crate::allocation::refusal::Refusal;
use crate::allocation::request::{
    AddressRequest, SharingSettings, named_groups, parse_families, parse_pinned, requested_addresses,
};

#[derive(Clone, Copy, Debug)]
struct ForeignAnnotation<'a> {
    key: &'static str,
    value: &'a str,
}

impl ForeignAnnotation<'_> {
    fn is_from_cilium(self) -> bool {
        let mut keys = annotations::FOREIGN_KEYS.iter();
        keys.any(|(key, owner, _)| *key == self.key && *owner == "Cilium")
    }

    /// Parses the value as a list of static IPs. An empty `families` allows both families.
    fn parse_ips(self, families: &[Family]) -> Result<Vec<IpAddr>, Refusal> {
        let Self { key, value } = self;
        parse_pinned(Some(value), families, |text| Refusal::InvalidForeignAddress {
            key,
            text,
        })
    }
}

/// Returns the Service's MetalLB and Cilium counterparts of the Bellwether annotation `equivalent`, in order of
/// precedence.
fn foreign_annotations<'a>(
    service: &'a Service,
    equivalent: &'static str,
) -> impl Iterator<Item = ForeignAnnotation<'a>> {
    annotations::compatible_keys(equivalent).filter_map(move |key| {
        let value = annotation(service, key).filter(|value| !value.trim().is_empty())?;
        Some(ForeignAnnotation { key, value })
    })
}

/// Whether `pins` contains `ip`, either in full or as an IPv6 host part.
fn lists(pins: &[IpAddr], ip: IpAddr) -> bool {
    pins.contains(&ip) || pins.contains(&host_part(ip))
}

/// Whether `addresses` has the static IP `pin`, which may be an IPv6 host part.
fn has_pin(addresses: &[IpAddr], pin: IpAddr) -> bool {
    addresses.iter().any(|ip| lists(&[pin], *ip))
}

/// Whether `pins` has static IPs in the same family as `ip`, but doesn't include `ip`.
fn excludes(pins: &[IpAddr], ip: IpAddr) -> bool {
    pins.iter().any(|pin| Family::of(*pin) == Family::of(ip)) && !lists(pins, ip)
}

/// A Service's MetalLB and Cilium annotations. All are `None` if the installation is configured to ignore them.
#[derive(Debug)]
pub struct ForeignRequest<'a> {
    service: &'a Service,
    ledger: &'a Ledger,
    addresses: Option<ForeignAnnotation<'a>>,
    pool: Option<ForeignAnnotation<'a>>,
    sharing_key: Option<ForeignAnnotation<'a>>,
    namespaces: Option<ForeignAnnotation<'a>>,
}

impl<'a> ForeignRequest<'a> {
    pub fn new(service: &'a Service, ledger: &'a Ledger) -> Self {
        let is_read = ledger.reads_foreign_annotations();
        let first = |equivalent| foreign_annotations(service, equivalent).find(|_| is_read);
        Self {
            service,
            ledger,
            addresses: first(ADDRESSES),
            pool: first(SERVICE_GROUP),
            sharing_key: first(ALLOW_SHARED_IP),
            namespaces: first(ALLOW_SHARED_IP_NAMESPACES),
        }
    }

    pub(crate) fn claim(&self) -> AddressClaim {
        let mut settings = SharingSettings::read(self.service);
        settings.addresses = settings.addresses.or(self.addresses.map(|foreign| foreign.value));
        settings.namespaces = settings.namespaces.or(self.namespaces.map(|foreign| foreign.value));
        if settings.key.is_none()
            && let Some(foreign) = foreign_annotations(self.service, ALLOW_SHARED_IP).next()
            && (self.has_sharing_key() || self.is_assigned_by_other())
        {
            settings.key = Some(foreign.value);
            settings.is_permissive = true;
        }
        settings.to_claim(self.service)
    }

    /// Whether the allocator didn't assign the addresses in the Service's status. The load balancer that did may have
    /// shared them by its own key, so that key counts even if the allocator would otherwise ignore it.
    fn is_assigned_by_other(&self) -> bool {
        ingress_entries(self.service).next().is_some() && ServiceRecord::read(self.service).granted().is_none()
    }

    /// Whether the Service has a MetalLB or Cilium sharing key that is in effect. The key takes effect together with a
    /// static IP, and then stays in effect without it. The IP isn't validated, so that a typo or a group change can't
    /// split up Services that share an address.
    pub(crate) fn has_sharing_key(&self) -> bool {
        let was_in_effect = || {
            ServiceRecord::read(self.service)
                .foreign_request()
                .is_some_and(|record| record.sharing)
        };
        self.sharing_key.is_some() && (self.has_static_ip() || was_in_effect())
    }

    fn has_static_ip(&self) -> bool {
        self.addresses.is_some()
            || requested_addresses(self.service).is_some()
            || !self.ledger.reservations().addresses_of(&self.key()).is_empty()
    }

    fn families(&self) -> Vec<Family> {
        self.service.spec.as_ref().map(parse_families).unwrap_or_default()
    }

    /// Parses the static IPs in the foreign annotation, even if another setting overrides them. An IP in a family that
    /// the Service lacks is an error for MetalLB. Cilium accepts such a list, so the IP is skipped.
    fn parse_addresses(&self) -> Option<Result<Vec<IpAddr>, Refusal>> {
        let foreign = self.addresses?;
        let families = self.families();
        if families.is_empty() || !foreign.is_from_cilium() {
            return Some(foreign.parse_ips(&families));
        }

        Some(foreign.parse_ips(&[]).map(|mut pins| {
            pins.retain(|pin| families.contains(&Family::of(*pin)));
            pins
        }))
    }

    /// The static IPs in the foreign annotation. Empty if one of Bellwether's own settings overrides them.
    fn static_ips(&self) -> Result<Vec<IpAddr>, Refusal> {
        match self.parse_addresses() {
            _ if requested_addresses(self.service).is_some() => Ok(Vec::new()),
            Some(Ok(pins)) if !self.is_outside_named_groups(&pins) => Ok(pins),
            Some(Err(refusal)) if named_groups(self.service).is_empty() => Err(refusal),
            _ => Ok(Vec::new()),
        }
    }

    /// Whether `purelb.io/service-group` is set, and at least one of `pins` is outside the groups that it names.
    fn is_outside_named_groups(&self, pins: &[IpAddr]) -> bool {
        let named = named_groups(self.service);
        let is_external = |name: &String| self.ledger.group(name).is_some_and(Group::is_external);
        let is_inside = |pin: &IpAddr| match self.group_of_pin(*pin) {
            Some(group) => named.iter().any(|name| name == group),
            None => named.iter().any(is_external),
        };
        !named.is_empty() && !pins.iter().all(is_inside)
    }

    fn group_of_pin(&self, pin: IpAddr) -> Option<&'a str> {
        let ledger = self.ledger;
        ledger.group_of(pin).or_else(|| ledger.group_of_host_part(pin))
    }

    /// The pool name in the foreign annotation, if a group has that name. Invalid groups count too, so that a mistake
    /// in a group's spec can't give an internal Service an address from the default pool.
    fn existing_pool(&self) -> Option<&'a str> {
        let name = self.pool?.value.trim();
        (self.ledger.group(name).is_some() || self.ledger.rejection_reason(name).is_some()).then_some(name)
    }

    /// Finds a static IP, from any annotation, that belongs to a group other than `pool`. Returns the IP and its group.
    fn static_ip_outside(&self, pool: &str) -> Option<(IpAddr, &'a str)> {
        let mut pins = self.written_ips().into_iter();
        pins.find_map(|pin| Some((pin, self.group_of_pin(pin).filter(|group| *group != pool)?)))
    }

    /// The group that the foreign pool name selects, unless another setting overrides it.
    fn group(&self) -> Option<&'a str> {
        let pool = self.existing_pool()?;
        (named_groups(self.service).is_empty() && self.static_ip_outside(pool).is_none()).then_some(pool)
    }

    /// Returns the group that one of the Service's current addresses came from.
    pub(crate) fn origin_of(&self, ip: IpAddr) -> Option<String> {
        // Fall back to the Service's status, because the kubectl plugin's ledger doesn't contain addresses from
        // external providers.
        let recorded = || {
            let mut addresses = ServiceRecord::read(self.service).granted()?.addresses.into_iter();
            addresses.find(|(recorded, _)| *recorded == ip)?.1
        };
        self.ledger.source_group(ip).map(ToOwned::to_owned).or_else(recorded)
    }

    /// The static IPs that the Service's own settings request in any annotation, whether or not it has them.
    pub fn written_ips(&self) -> Vec<IpAddr> {
        let own = parse_pinned(requested_addresses(self.service), &[], Refusal::InvalidAddress);
        own.into_iter().chain(self.static_ips()).flatten().collect()
    }

    /// The groups that the Service names in any annotation.
    pub fn written_groups(&self) -> Vec<String> {
        self.group()
            .map_or_else(|| named_groups(self.service), |pool| vec![pool.to_owned()])
    }

    /// Adds the static IPs and the pool to the request.
    pub(crate) fn apply_to(&self, request: &mut AddressRequest) -> Result<(), Refusal> {
        self.apply_choice(request)
            .map_err(|refusal| refusal.requested_by(self.addresses.map(|addresses| addresses.key)))
    }

    fn apply_choice(&self, request: &mut AddressRequest) -> Result<(), Refusal> {
        if self.addresses.or(self.pool).is_none() {
            return Ok(());
        }

        let held = self.ledger.addresses_of(&request.service);
        let has_new_ips = self.is_edited(ADDRESSES) && self.static_ips().is_ok_and(|pins| !pins.is_empty());
        let has_new_pool = self.is_edited(SERVICE_GROUP) && self.group().is_some() && !self.is_in_pool(held);
        if request.re_evaluate || has_new_ips || has_new_pool {
            request.re_evaluate |= has_new_pool;
            self.add_choice(request, self.static_ips()?, self.group());
            request.drop_overridden_former();
        } else if held.is_empty() {
            self.choose_new_addresses(request)?;
        } else if let Some(moved) = self.request_for_forced_move(request, held) {
            *request = moved;
        } else {
            self.keep_addresses(request, held);
        }
        Ok(())
    }

    /// Whether there are `addresses`, and all of them come from the group that the foreign pool annotation names.
    fn is_in_pool(&self, addresses: &[IpAddr]) -> bool {
        let Some(pool) = self.existing_pool() else { return false };
        !addresses.is_empty() && addresses.iter().all(|ip| self.origin_of(*ip).as_deref() == Some(pool))
    }

    fn add_choice(&self, request: &mut AddressRequest, pins: Vec<IpAddr>, group: Option<&str>) {
        request.groups.extend(group.map(ToOwned::to_owned));
        if group.is_some() && group == self.group() {
            request.group_source = self.pool.map(|foreign| foreign.key);
        }
        if !pins.is_empty() {
            request.former.retain(|ip| !lists(&pins, *ip));
            request.pinned = pins;
            request.pin_source = self.addresses.map(|foreign| foreign.key);
        }
    }

    /// If the Service has to release an address, returns a request for what its annotations name, even if they weren't
    /// edited. Returns `None` if that request would fail and leave the Service without a working address.
    fn request_for_forced_move(&self, request: &AddressRequest, held: &[IpAddr]) -> Option<AddressRequest> {
        let contested = self.ledger.contested_addresses(&request.service, &request.claim);
        let is_moving = |pin: IpAddr| contested.keys().any(|ip| Family::of(*ip) == Family::of(pin));
        let mut pins = self.static_ips().unwrap_or_default();
        pins.retain(|pin| is_moving(*pin) || has_pin(held, *pin));
        if contested.is_empty() || (pins.is_empty() && self.group().is_none()) {
            return None;
        }

        let mut moved = request.clone();
        self.add_choice(&mut moved, pins, self.group());
        let mut current = held.to_vec();
        current.retain(|ip| !contested.contains_key(ip));
        let result = decide_addresses(self.ledger, &moved, &current);

        let refusal = result.as_ref().map_or_else(Some, |grant| grant.shortfall.as_ref());
        let awaits_provider = refusal.is_some_and(|refusal| !refusal.awaited_groups().is_empty());
        let is_replaced = |old: &IpAddr| {
            let mut granted = result.iter().flat_map(|grant| &grant.addresses);
            granted.any(|ip| Family::of(*ip) == Family::of(*old))
        };
        let still_works = |conflict: &HolderConflict| {
            conflict.is_tolerable && !matches!(conflict.refusal, Refusal::ForeignHost { .. })
        };
        let can_wait = result.is_err() && contested.values().all(still_works) && !self.is_assigned_by_other();
        (contested.keys().all(is_replaced) || awaits_provider || can_wait).then_some(moved)
    }

    /// Applies the foreign annotations to a Service that has no address yet. If the Service was restored from a backup
    /// and the annotations contradict its former addresses, the former addresses take precedence.
    fn choose_new_addresses(&self, request: &mut AddressRequest) -> Result<(), Refusal> {
        let (pins, group) = (self.static_ips(), self.group());
        let is_contradicted = |ip: &IpAddr| {
            // A static IP also selects the group of the Service's other addresses.
            let listed = pins.as_deref().unwrap_or_default();
            let pin_group = listed.iter().find_map(|pin| self.group_of_pin(*pin));
            let chosen = group.or(pin_group.filter(|_| !lists(listed, *ip)));
            let groups = chosen.zip(self.ledger.group_of(*ip));
            let is_in_other_group = groups.is_some_and(|(named, actual)| named != actual);
            is_in_other_group || pins.as_ref().map_or(true, |pins| excludes(pins, *ip))
        };
        if !request.former.iter().any(is_contradicted) {
            self.add_choice(request, pins?, group);
            return Ok(());
        }

        let mut former = request.former.clone();
        former.retain(|ip| self.can_assign(request, *ip));
        if former.is_empty() {
            // No former address is available, for example because the Service is a copy of another. Ignore the static
            // IPs if any is unavailable, so that a stale annotation can't leave the Service pending.
            let mut pins = pins.unwrap_or_default();
            if !pins.iter().all(|pin| self.can_assign(request, *pin)) {
                pins.clear();
            }
            self.add_choice(request, pins, group);
        } else if request.pinned.is_empty() && request.groups.is_empty() {
            // Request the former addresses as static IPs. Their group may have been selected by an earlier value of the
            // annotation, and wouldn't be selected now.
            request.pinned = former;
            request.pin_source = Some(LAST_ADDRESSES);
        }
        Ok(())
    }

    /// Whether `ip` is in a pool and can be assigned to the Service right now.
    fn can_assign(&self, request: &AddressRequest, ip: IpAddr) -> bool {
        let (ledger, AddressRequest { service, claim, .. }) = (self.ledger, request);
        let Some((name, _)) = ledger.pool_of(ip) else {
            return false;
        };

        let access = ledger.namespace_rules().check_access(&service.namespace, name, None);
        access.is_ok()
            && (request.groups.is_empty() || request.groups.iter().any(|named| named == name))
            && ledger.group(name).is_some_and(|group| !group.is_disabled)
            && ledger.is_available(ip, service, claim)
            && !ledger.is_requested_by_other(ip, service, claim)
    }

    /// Applies the foreign annotations to a Service that already has addresses. A setting takes effect only if it
    /// agrees with those addresses, or if it is a static IP in a family that the Service lacks.
    fn keep_addresses(&self, request: &mut AddressRequest, held: &[IpAddr]) {
        let listed = self.static_ips();
        let is_invalid = listed.is_err();
        let listed = listed.unwrap_or_default();

        let is_stale = held.iter().any(|ip| excludes(&listed, *ip));
        let is_compatible = |pin: &IpAddr| {
            let is_in_family = |ip: &&IpAddr| Family::of(**ip) == Family::of(*pin);
            let mut known = held.iter().chain(&request.former).filter(is_in_family);
            let is_held = has_pin(held, *pin);
            let adds_family = !is_stale && !held.iter().any(|ip| is_in_family(&ip));
            // Don't treat an address in an old IPv6 prefix as a static IP, because the Service would then not be
            // renumbered into the new prefix.
            let is_in_old_prefix = self.ledger.old_prefix_address(*pin).is_some();
            known.all(|ip| lists(&listed, *ip)) && (is_held || adds_family) && !is_in_old_prefix
        };
        let pins: Vec<IpAddr> = listed.iter().copied().filter(is_compatible).collect();
        let is_in = |group: &str| held.iter().all(|ip| self.origin_of(*ip).as_deref() == Some(group));

        // If an annotation is stale and doesn't match the Service's addresses, the Service must not gain extra
        // addresses, either from the default pool or through multi-pool.
        let has_unmet_pin = is_invalid || listed.iter().any(|pin| !has_pin(held, *pin));
        let has_several_ranges = held.len() > request.families.len().max(1);
        if has_unmet_pin && !has_several_ranges {
            request.multi_pool.get_or_insert(false);
        }
        let needs_group = self.group().is_some() || (has_unmet_pin && pins.is_empty() && request.groups.is_empty());
        let origin = held.first().and_then(|ip| self.origin_of(*ip));
        let is_usual = |origin: &str| self.group() != Some(origin) && self.is_candidate(request, origin);
        let group = origin.filter(|origin| needs_group && is_in(origin) && !is_usual(origin));

        self.add_choice(request, pins, group.as_deref());
    }

    /// Whether `group` could be selected automatically for the Service, based on its namespace and labels.
    fn is_candidate(&self, request: &AddressRequest, group: &str) -> bool {
        let rules = self.ledger.namespace_rules();
        let candidates = rules.candidate_groups(&request.service.namespace, &request.labels);
        candidates.is_ok_and(|candidates| candidates.groups.iter().any(|(name, _)| *name == group))
    }

    fn key(&self) -> ServiceKey {
        ServiceKey::of(self.service)
    }
}
