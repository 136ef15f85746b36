//! Addresses for a Service: a pure function of its request, its current addresses and the ledger.

pub mod offered;
mod renumber;

use std::net::IpAddr;

use crds::servicegroup::{Announce, Group};
use crds::{Family, ServiceKey};

use crate::allocation::ledger::Ledger;
use crate::allocation::namespaces::SelectionRule;
use crate::allocation::refusal::{AmbiguousDefault, Refusal};
use crate::allocation::request::AddressRequest;
use crate::allocation::text::{self, OtherServices};

/// The addresses a Service shall have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressGrant {
    /// In the order of the families asked for, and within a family in that of the groups and their ranges.
    pub addresses: Vec<IpAddr>,
    /// The group of each address; `None` if no group contains it.
    pub origins: Vec<Option<String>>,
    /// The groups they come from, each once, in the order of the addresses.
    pub groups: Vec<String>,
    /// How the first group announces; `None` if no group contains the addresses.
    pub announce: Option<Announce>,
    /// Whether nodes skip duplicate address detection for them.
    pub skip_ipv6_dad: bool,
    /// Whether it is to have one address of every range.
    pub is_multi_pool: bool,
    /// How the group of new addresses was chosen, if the Service names none.
    pub selection: Option<GroupSelection>,
    /// Why some of the requested addresses are missing.
    pub shortfall: Option<Refusal>,
}

/// How the group of a Service that names none was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSelection {
    pub rule: SelectionRule,
    /// Why each group before it was skipped.
    pub skipped: Vec<Refusal>,
    /// Why the group is not the namespace's own, where the namespace should have had one.
    pub ambiguity: Option<AmbiguousDefault>,
}

/// A group that new addresses may come from.
struct CandidateGroup<'a> {
    name: &'a str,
    group: &'a Group,
    /// The rule by which it was chosen, if the Service names none.
    rule: Option<SelectionRule>,
    is_multi_pool: bool,
}

/// A request with the groups that new addresses may come from.
struct AllocationContext<'a> {
    ledger: &'a Ledger,
    request: &'a AddressRequest,
    /// At least one. An error says why a group cannot serve this Service.
    candidates: Vec<Result<CandidateGroup<'a>, Refusal>>,
    /// Whether the Service gets an address of each group, not only of the first that can serve it.
    wants_each_group: bool,
    ambiguity: Option<AmbiguousDefault>,
}

/// Results of a decision beside the addresses.
#[derive(Default)]
struct AllocationNotes {
    selection: Option<GroupSelection>,
    shortfall: Option<Refusal>,
    /// Why some of several groups gave no address of a family.
    missing: Vec<Refusal>,
}

/// Decides which addresses a Service gets. It keeps its `current` addresses while it requests their families and pins
/// no others, whatever happens to their group. With `re-evaluate` it releases those that its group would not assign
/// today.
///
/// With multi-pool it gets one address of *every* range of the group. PureLB skips ranges of a local group whose subnet
/// no live node advertises in its Lease. Here only the agents' gossip knows that, and the allocator is no member. An
/// extra range costs an address that is not announced until a node of its subnet joins. The alternative would change
/// the Service's addresses as nodes come and go.
///
/// # Errors
/// Why it gets no address. An error releases none of its current addresses.
pub fn decide_addresses(
    ledger: &Ledger,
    request: &AddressRequest,
    current: &[IpAddr],
) -> Result<AddressGrant, Refusal> {
    let Some(renumbered) = renumber::RenumberedRequest::new(ledger, request, current) else {
        return choose_addresses(ledger, request, current);
    };
    let grant = choose_addresses(ledger, &renumbered.request, &renumbered.current)?;
    Ok(AddressGrant {
        is_multi_pool: grant.is_multi_pool,
        selection: grant.selection,
        shortfall: grant.shortfall,
        ..keep_addresses(
            ledger,
            &request.service,
            renumbered.append_old_addresses(grant.addresses),
        )
    })
}

/// Decides about a request without host parts, for a Service without addresses of old prefixes.
fn choose_addresses(ledger: &Ledger, request: &AddressRequest, current: &[IpAddr]) -> Result<AddressGrant, Refusal> {
    let ctx = AllocationContext::new(ledger, request);
    if request.re_evaluate {
        // Without a group of its own there is nothing to move to.
        ctx.check_any_enabled()?;
    }

    let mut addresses: Vec<IpAddr> = Vec::new();
    let mut notes = AllocationNotes::default();
    let families = ctx.wanted_families(current);
    for &family in &families {
        let of_family = |ip: &&IpAddr| Family::of(**ip) == family;
        let pins: Vec<IpAddr> = request.pinned.iter().filter(of_family).copied().collect();
        let held: Vec<IpAddr> = current.iter().filter(of_family).copied().collect();
        let result = if !pins.is_empty() {
            ctx.take_pinned(&pins, held, &mut notes)
        } else if ctx.wants_each_group {
            ctx.take_from_each_group(family, held, &mut notes)
        } else {
            ctx.take_from_first_group(family, held, &mut notes)
        };
        match result {
            Ok(taken) => addresses.extend(taken),
            // The provider has not answered yet: the Service is reconciled again when it does.
            Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
            // A missing family is only a shortfall if the Service requests another one too.
            Err(refusal) if request.may_degrade && families.len() > 1 => notes.shortfall = Some(refusal),
            Err(refusal) => return Err(refusal),
        }
    }

    if addresses.is_empty()
        && let Some(refusal) = notes.shortfall
    {
        return Err(refusal);
    }

    let is_shortfall = |refusal: &Refusal| {
        // A group of one family does its part for a Service that has both.
        let serves_other = refusal.condition_reason() == "NoPoolOfFamily"
            && ctx.usable_groups().any(|candidate| {
                refusal.group() == Some(candidate.name) && addresses.iter().any(|ip| ctx.contains(candidate, *ip))
            });
        !serves_other
    };
    let missing = notes.missing.into_iter().find(is_shortfall);

    let has_new = addresses.iter().any(|ip| !current.contains(ip));
    let has_address = |candidate: &&CandidateGroup| addresses.iter().any(|ip| ctx.contains(candidate, *ip));
    let candidate = ctx
        .usable_groups()
        .find(has_address)
        .or_else(|| ctx.usable_groups().next());

    Ok(AddressGrant {
        is_multi_pool: candidate.is_some_and(|candidate| candidate.is_multi_pool),
        selection: notes.selection.filter(|_| has_new),
        shortfall: notes.shortfall.or(missing),
        ..keep_addresses(ledger, &request.service, addresses)
    })
}

/// The grant of a Service that keeps these addresses, whatever it requests.
pub fn keep_addresses(ledger: &Ledger, service: &ServiceKey, addresses: Vec<IpAddr>) -> AddressGrant {
    let origin = |ip: &IpAddr| {
        let offered_by = ledger.offers().group_of(service, *ip);
        let origin = offered_by.or_else(|| ledger.group_of(*ip));
        origin.map(ToOwned::to_owned)
    };
    let origins: Vec<Option<String>> = addresses.iter().map(origin).collect();
    let mut groups: Vec<String> = Vec::new();
    for name in origins.iter().flatten() {
        if !groups.contains(name) {
            groups.push(name.clone());
        }
    }

    let first_group = groups.first().and_then(|name| ledger.group(name));
    AddressGrant {
        announce: first_group.map(|group| group.announce),
        skip_ipv6_dad: first_group.is_some_and(|group| group.skip_ipv6_dad),
        addresses,
        origins,
        groups,
        is_multi_pool: false,
        selection: None,
        shortfall: None,
    }
}

/// A group by name, if this Service may use it. `pin` is the address that made it this group.
fn candidate_group<'a>(
    ledger: &'a Ledger,
    request: &AddressRequest,
    (name, rule): (&'a str, Option<SelectionRule>),
    pin: Option<IpAddr>,
) -> Result<CandidateGroup<'a>, Refusal> {
    ledger
        .namespaces()
        .check_access(&request.service.namespace, name, pin)?;
    let Some(group) = ledger.group(name) else {
        if let Some(reason) = ledger.rejection_reason(name) {
            return Err(Refusal::Rejected {
                group: name.to_owned(),
                reason: reason.to_owned(),
            });
        }
        return Err(Refusal::UnknownGroup {
            group: name.to_owned(),
            existing: ledger.group_names().map(ToOwned::to_owned).collect(),
        });
    };

    // An external provider has its own ranges, and decides the number of addresses.
    let has_ranges = request.pinned.is_empty() && !group.is_elsewhere();
    let is_multi_pool = has_ranges && request.multi_pool.unwrap_or(group.multi_pool);
    if is_multi_pool && group.balance_pools {
        return Err(Refusal::MultiPoolBalanced(name.to_owned()));
    }
    if is_multi_pool && request.claim.sharing.is_some() {
        return Err(Refusal::MultiPoolShared);
    }

    Ok(CandidateGroup {
        name,
        group,
        rule,
        is_multi_pool,
    })
}

impl<'a> AllocationContext<'a> {
    /// Finds the groups: that of the pinned address, those named, or those for the Service's labels and namespace.
    fn new(ledger: &'a Ledger, request: &'a AddressRequest) -> Self {
        let mut ctx = Self {
            ledger,
            request,
            candidates: Vec::new(),
            wants_each_group: false,
            ambiguity: None,
        };

        let pin = request.pinned.iter().find_map(|ip| Some((*ip, ledger.pool_of(*ip)?.0)));
        if let Some((ip, group)) = pin {
            ctx.candidates = vec![candidate_group(ledger, request, (group, None), Some(ip))];
        } else if !request.groups.is_empty() {
            let named = request.groups.iter();
            ctx.candidates = named
                .map(|name| candidate_group(ledger, request, (name, None), None))
                .collect();
            ctx.wants_each_group = ctx.candidates.len() > 1;
        } else {
            let namespaces = ledger.namespaces();
            match namespaces.candidate_groups(&request.service.namespace, &request.labels) {
                Ok(choice) => {
                    let groups = choice.groups.into_iter();
                    let candidates =
                        groups.map(|(name, rule)| candidate_group(ledger, request, (name, Some(rule)), None));
                    ctx.candidates = candidates.collect();
                    ctx.ambiguity = choice.ambiguity;
                    // The group `default` need not exist if there are other candidates.
                    if ctx.candidates.len() > 1 {
                        ctx.candidates
                            .pop_if(|last| matches!(last, Err(Refusal::UnknownGroup { .. })));
                    }
                }
                Err(refusal) => ctx.candidates = vec![Err(refusal)],
            }
        }

        ctx
    }

    /// The groups that this Service may use.
    fn usable_groups(&self) -> impl Iterator<Item = &CandidateGroup<'a>> {
        self.candidates.iter().flatten()
    }

    /// Checks that there is a group that may serve this Service.
    fn check_any_enabled(&self) -> Result<(), Refusal> {
        let is_enabled = |candidate: &Result<CandidateGroup, Refusal>| {
            candidate.as_ref().is_ok_and(|candidate| !candidate.group.is_disabled)
        };
        if self.candidates.iter().any(is_enabled) {
            return Ok(());
        }
        match self.candidates.first() {
            Some(Err(refusal)) => Err(refusal.clone()),
            Some(Ok(candidate)) => Err(Refusal::Disabled(candidate.name.to_owned())),
            None => Ok(()),
        }
    }

    /// Whether an address belongs to a group, by its ranges or by an offer of its provider.
    fn contains(&self, candidate: &CandidateGroup, ip: IpAddr) -> bool {
        let is_offered = self.ledger.offers().group_of(&self.request.service, ip) == Some(candidate.name);
        is_offered || candidate.group.pools().iter().any(|pool| pool.range.contains(ip))
    }

    /// The families to serve, in order. A Service that names none gets those of its pinned addresses, or that of its
    /// current address. Otherwise it gets IPv6 if the group has a free address, else IPv4.
    fn wanted_families(&self, current: &[IpAddr]) -> Vec<Family> {
        if !self.request.families.is_empty() {
            return self.request.families.clone();
        }

        let mut pinned_families: Vec<Family> = Vec::new();
        for family in self.request.pinned.iter().map(|ip| Family::of(*ip)) {
            if !pinned_families.contains(&family) {
                pinned_families.push(family);
            }
        }
        if !pinned_families.is_empty() {
            return pinned_families;
        }

        if let Some(ip) = current.first() {
            return vec![Family::of(*ip)];
        }

        let has_free = |family: &Family| {
            self.usable_groups()
                .any(|candidate| self.take_new(candidate, *family, &mut None).is_ok())
        };
        vec![
            [Family::V6, Family::V4]
                .into_iter()
                .find(has_free)
                .unwrap_or(Family::V4),
        ]
    }

    /// Takes the pinned addresses. While one of several is unavailable, the Service also keeps its other addresses.
    fn take_pinned(
        &self,
        pins: &[IpAddr],
        held: Vec<IpAddr>,
        notes: &mut AllocationNotes,
    ) -> Result<Vec<IpAddr>, Refusal> {
        let (mut taken, mut missing) = (Vec::new(), None);
        for pin in pins {
            let result = if held.contains(pin) {
                Ok(())
            } else {
                self.check_pinned(*pin)
            };
            match result {
                Ok(()) => taken.push(*pin),
                Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
                Err(refusal) => missing = missing.or(Some(refusal)),
            }
        }

        if let Some(refusal) = missing {
            if taken.is_empty() {
                return Err(refusal);
            }
            notes.missing.push(refusal);
            taken.extend(held.into_iter().filter(|ip| !pins.contains(ip)));
        }
        Ok(taken)
    }

    fn check_pinned(&self, ip: IpAddr) -> Result<(), Refusal> {
        let Self { ledger, request, .. } = self;
        let Some((group, _)) = ledger.pool_of(ip) else {
            if let Some(group) = ledger.group_of_host_part(ip) {
                return Err(Refusal::NoPrefix(group.to_owned()));
            }
            let Some(candidate) = self.usable_groups().find(|candidate| candidate.group.is_elsewhere()) else {
                let pools = ledger.pools(Family::of(ip));
                return Err(Refusal::NotInAnyGroup {
                    ip,
                    pools: pools.map(|(group, pool)| format!("{} ({group})", pool.text)).collect(),
                });
            };
            check_enabled(candidate.name, candidate.group)?;
            return offered::take_offered(ledger, request, candidate.name, Family::of(ip), Some(ip)).map(drop);
        };

        let namespaces = ledger.namespaces();
        namespaces.check_access(&request.service.namespace, group, Some(ip))?;
        if let Some(key) = request.claim.sharing_key() {
            let mut bound = ledger.shared_addresses(&request.service, &request.claim, Family::of(ip));
            if let Some(first) = bound.next()
                && first != ip
                && bound.all(|bound| bound != ip)
            {
                return Err(Refusal::KeyBoundElsewhere {
                    key: key.to_owned(),
                    bound: first,
                    requested: ip,
                });
            }
        }

        ledger.check_claim(ip, &request.service, &request.claim)?;
        ledger
            .group(group)
            .map_or(Ok(()), |config| check_enabled(group, config))
    }

    /// Takes an address of every group. Addresses of groups that the Service does not name come last, and stay until it
    /// is re-evaluated.
    fn take_from_each_group(
        &self,
        family: Family,
        held: Vec<IpAddr>,
        notes: &mut AllocationNotes,
    ) -> Result<Vec<IpAddr>, Refusal> {
        let (mut taken, mut refusals): (Vec<IpAddr>, Vec<Refusal>) = (Vec::new(), Vec::new());
        for candidate in &self.candidates {
            let result = candidate.as_ref().map_err(Clone::clone).and_then(|candidate| {
                let mut held_in_group: Vec<IpAddr> = held
                    .iter()
                    .copied()
                    .filter(|ip| self.contains(candidate, *ip))
                    .collect();
                if self.request.re_evaluate && !candidate.is_multi_pool {
                    held_in_group.truncate(1);
                }
                if held_in_group.is_empty() {
                    self.take_new(candidate, family, &mut notes.shortfall)
                } else {
                    self.take_missing_ranges(candidate, family, held_in_group, &mut notes.shortfall)
                }
            });
            match result {
                Ok(addresses) => taken.extend(
                    addresses
                        .into_iter()
                        .filter(|ip| !taken.contains(ip))
                        .collect::<Vec<_>>(),
                ),
                Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
                Err(refusal) => refusals.push(refusal),
            }
        }

        if !self.request.re_evaluate {
            let others = held.into_iter().filter(|ip| !taken.contains(ip));
            taken.extend(others.collect::<Vec<_>>());
        }

        if taken.is_empty() {
            return Err(self.combine_refusals(refusals));
        }
        notes.missing.extend(refusals);
        Ok(taken)
    }

    /// Takes an address of the first group that can serve the Service, unless it has one.
    fn take_from_first_group(
        &self,
        family: Family,
        mut held: Vec<IpAddr>,
        notes: &mut AllocationNotes,
    ) -> Result<Vec<IpAddr>, Refusal> {
        if self.request.re_evaluate {
            held = self.kept_on_reevaluation(family, &held);
        }

        if !held.is_empty() {
            let has_address = |candidate: &&CandidateGroup| held.iter().any(|ip| self.contains(candidate, *ip));
            let candidate = self
                .usable_groups()
                .find(has_address)
                .or_else(|| self.usable_groups().next());
            return match candidate {
                Some(candidate) => self.take_missing_ranges(candidate, family, held, &mut notes.shortfall),
                None => Ok(held),
            };
        }

        let mut refusals: Vec<Refusal> = Vec::new();
        for candidate in &self.candidates {
            let result = candidate
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|candidate| Ok((candidate.rule, self.take_new(candidate, family, &mut notes.shortfall)?)));
            match result {
                Ok((rule, addresses)) => {
                    if let (Some(rule), None) = (rule, &notes.selection) {
                        notes.selection = Some(GroupSelection {
                            rule,
                            skipped: refusals,
                            ambiguity: self.ambiguity.clone(),
                        });
                    }
                    return Ok(addresses);
                }
                Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
                Err(refusal) => refusals.push(refusal),
            }
        }

        Err(self.combine_refusals(refusals))
    }

    /// The addresses that survive a re-evaluation: those of the first group that can serve the Service today. A shared
    /// address stays until the other Services have left it.
    fn kept_on_reevaluation(&self, family: Family, held: &[IpAddr]) -> Vec<IpAddr> {
        let Self { ledger, request, .. } = self;
        for candidate in self.usable_groups().filter(|candidate| !candidate.group.is_disabled) {
            let stays = |ip: &IpAddr| {
                self.contains(candidate, *ip) || ledger.has_sharing_partners(*ip, &request.service, &request.claim)
            };
            let limit = if candidate.is_multi_pool { usize::MAX } else { 1 };
            let remaining: Vec<IpAddr> = held.iter().copied().filter(stays).take(limit).collect();
            let result = self.take_new(candidate, family, &mut None);
            if !remaining.is_empty() || matches!(result, Ok(_) | Err(Refusal::Awaited { .. })) {
                return remaining;
            }
        }
        Vec::new()
    }

    /// The refusal if no group can serve the Service.
    fn combine_refusals(&self, mut refusals: Vec<Refusal>) -> Refusal {
        let mut seen: Vec<Refusal> = Vec::new();
        refusals.retain(|refusal| {
            let is_new = !seen.contains(refusal);
            seen.push(refusal.clone());
            is_new
        });
        match refusals.pop() {
            Some(only) if refusals.is_empty() => only,
            last => Refusal::AllGroupsFailed {
                service: self.request.service.clone(),
                refusals: refusals.into_iter().chain(last).collect(),
            },
        }
    }

    /// New addresses of a group: one, or one of every range.
    fn take_new(
        &self,
        candidate: &CandidateGroup,
        family: Family,
        shortfall: &mut Option<Refusal>,
    ) -> Result<Vec<IpAddr>, Refusal> {
        check_enabled(candidate.name, candidate.group)?;
        if candidate.is_multi_pool {
            self.take_from_each_range(candidate, family, Vec::new(), shortfall)
        } else {
            self.take_one(candidate, family)
        }
    }

    /// The addresses that a Service has, and new ones of ranges that it has none of, if it is to have one of each.
    fn take_missing_ranges(
        &self,
        candidate: &CandidateGroup,
        family: Family,
        held: Vec<IpAddr>,
        shortfall: &mut Option<Refusal>,
    ) -> Result<Vec<IpAddr>, Refusal> {
        if candidate.is_multi_pool && !candidate.group.is_disabled {
            self.take_from_each_range(candidate, family, held, shortfall)
        } else {
            Ok(held)
        }
    }

    fn take_one(&self, candidate: &CandidateGroup, family: Family) -> Result<Vec<IpAddr>, Refusal> {
        let Self { ledger, request, .. } = self;
        let bound = || ledger.shared_addresses(&request.service, &request.claim, family);

        // With several groups there is an address of each to share.
        let bound_elsewhere = || bound().next().filter(|_| !self.wants_each_group);
        if let Some(bound) = bound()
            .find(|ip| self.contains(candidate, *ip))
            .or_else(bound_elsewhere)
        {
            if let Some((group, _)) = ledger.pool_of(bound) {
                let namespaces = ledger.namespaces();
                namespaces.check_access(&request.service.namespace, group, Some(bound))?;
            }
            ledger.check_claim(bound, &request.service, &request.claim)?;
            let origin = ledger.source_group(bound);
            if let Some((name, group)) = origin.and_then(|name| Some((name, ledger.group(name)?))) {
                check_enabled(name, group)?;
                if group.is_elsewhere() {
                    // The provider must record each Service that shares the address. The query names the shared
                    // address.
                    return offered::take_offered(ledger, request, name, family, None);
                }
            }
            return Ok(vec![bound]);
        }

        if candidate.group.is_elsewhere() {
            return offered::take_offered(ledger, request, candidate.name, family, None);
        }

        let free = ledger.lowest_free(candidate.name, family);
        let free = free.ok_or_else(|| self.no_free_address(candidate, family))?;
        Ok(vec![free])
    }

    /// Takes one address of every range, and prefers those in `held`. Held addresses outside of all ranges come last.
    /// `shortfall` is set if a range has no free address.
    fn take_from_each_range(
        &self,
        candidate: &CandidateGroup,
        family: Family,
        held: Vec<IpAddr>,
        shortfall: &mut Option<Refusal>,
    ) -> Result<Vec<IpAddr>, Refusal> {
        let (mut taken, mut full_ranges) = (Vec::new(), Vec::new());
        for (pool, free) in self.ledger.pools_with_lowest_free(candidate.name, family) {
            let before = taken.len();
            taken.extend(held.iter().copied().filter(|ip| pool.range.contains(*ip)));
            if taken.len() == before {
                match free {
                    Some(ip) => taken.push(ip),
                    None => full_ranges.push(pool.text.clone()),
                }
            }
        }

        taken.extend(
            held.into_iter()
                .filter(|ip| !candidate.group.pools().iter().any(|pool| pool.range.contains(*ip))),
        );

        if taken.is_empty() {
            return Err(self.no_free_address(candidate, family));
        }
        if !full_ranges.is_empty() {
            *shortfall = Some(Refusal::RangesFull {
                group: candidate.name.to_owned(),
                ranges: full_ranges,
            });
        }

        Ok(taken)
    }

    fn no_free_address(&self, candidate: &CandidateGroup, family: Family) -> Refusal {
        let Self { ledger, request, .. } = self;
        let (group, service) = (candidate.name.to_owned(), request.service.clone());
        if candidate.group.pools().iter().all(|pool| pool.range.family() != family) {
            if family == Family::V6 && !candidate.group.following.pools.is_empty() {
                return Refusal::NoPrefix(group);
            }
            return Refusal::NoFamily { group, family, service };
        }

        let usage = ledger.usage(candidate.name, family);
        let holders = ledger.holders_in(candidate.name, family, text::MAX_LISTED + 1);
        Refusal::Exhausted {
            family,
            used: usage.used,
            holders: OtherServices::visible_to(&service, &holders).into(),
            excluded: usage.excluded,
            foreign_hosts: ledger
                .foreign_hosts_in(candidate.name, family, text::MAX_LISTED + 1)
                .into(),
            group,
            service,
        }
    }
}

/// Checks that a group assigns addresses.
fn check_enabled(name: &str, group: &Group) -> Result<(), Refusal> {
    if group.is_disabled {
        return Err(Refusal::Disabled(name.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::allocation::ledger::tests::{claim, groups, ip, service};

    const DUAL_STACK_SPEC: &str = "{announce: Auto, local: {v4pool: {pool: 10.0.0.1-10.0.0.3, subnet: 10.0.0.0/24}, v6pool: {pool: fd00::1-fd00::3, subnet: fd00::/64}}}";
    const IPV4_SPEC: &str = "remote: {v4pool: {pool: 10.1.0.1-10.1.0.1, subnet: 10.1.0.0/24}}";

    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        ledger.set_groups(groups(&[("default", DUAL_STACK_SPEC), ("v4", IPV4_SPEC)]));
        ledger
    }

    pub(crate) fn request(name: &str, group: &str, families: &[Family]) -> AddressRequest {
        AddressRequest {
            service: service(name),
            groups: Some(group.to_owned())
                .into_iter()
                .filter(|name| !name.is_empty())
                .collect(),
            labels: BTreeMap::new(),
            pinned: Vec::new(),
            families: families.to_vec(),
            may_degrade: false,
            multi_pool: None,
            re_evaluate: false,
            claim: claim("", 80),
            events: Vec::new(),
        }
    }

    fn ips(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| ip(text)).collect()
    }

    /// Decides and, on success, writes it into the ledger, as the controller does.
    fn allocate(ledger: &mut Ledger, request: &AddressRequest) -> Result<Vec<IpAddr>, String> {
        let current = ledger.addresses_of(&request.service).to_vec();
        let grant = decide_addresses(ledger, request, &current).map_err(|refusal| refusal.to_string())?;
        ledger.hold(&request.service, &grant.addresses, &request.claim);
        Ok(grant.addresses)
    }

    #[test]
    fn each_family_gets_one_address_in_order() {
        use Family::{V4, V6};
        for (families, expected) in [
            (vec![V4], vec!["10.0.0.1"]),
            (vec![V6], vec!["fd00::1"]),
            (vec![V4, V6], vec!["10.0.0.1", "fd00::1"]),
            (vec![V6, V4], vec!["fd00::1", "10.0.0.1"]),
            (vec![], vec!["fd00::1"]),
        ] {
            let result = decide_addresses(&ledger(), &request("a", "default", &families), &[]).unwrap();
            assert_eq!(result.addresses, ips(&expected), "{families:?}");
            assert_eq!(result.groups, ["default"]);
            assert_eq!(result.announce, Some(Announce::Auto));
        }
    }

    #[test]
    fn family_change_keeps_other_address() {
        use Family::{V4, V6};
        let mut ledger = ledger();
        allocate(&mut ledger, &request("other", "default", &[V4, V6])).unwrap();

        assert_eq!(
            allocate(&mut ledger, &request("a", "default", &[V4])).unwrap(),
            ips(&["10.0.0.2"])
        );
        assert_eq!(
            allocate(&mut ledger, &request("a", "default", &[V4, V6])).unwrap(),
            ips(&["10.0.0.2", "fd00::2"])
        );
        assert_eq!(
            allocate(&mut ledger, &request("a", "default", &[V6])).unwrap(),
            ips(&["fd00::2"])
        );
        assert_eq!(ledger.lowest_free("default", V4), Some(ip("10.0.0.2")));
    }

    #[test]
    fn prefer_dual_stack_reports_missing_family() {
        let mut req = request("a", "v4", &[Family::V4, Family::V6]);
        assert!(decide_addresses(&ledger(), &req, &[]).is_err());

        req.may_degrade = true;
        let grant = decide_addresses(&ledger(), &req, &[]).unwrap();
        assert_eq!(grant.addresses, ips(&["10.1.0.1"]));
        assert!(grant.shortfall.unwrap().to_string().contains("no IPv6 range"));

        let mut full = ledger();
        allocate(&mut full, &request("b", "v4", &[Family::V4])).unwrap();
        assert!(
            decide_addresses(&full, &req, &[]).is_err(),
            "nothing at all is no shortfall"
        );
    }

    #[test]
    fn pinned_address_selects_its_group() {
        let mut req = request("a", "default", &[Family::V4]);
        req.pinned = ips(&["10.1.0.1"]);
        let grant = decide_addresses(&ledger(), &req, &[]).unwrap();
        assert_eq!(
            (grant.addresses, grant.groups),
            (ips(&["10.1.0.1"]), vec!["v4".to_owned()])
        );
    }

    #[test]
    fn dual_stack_may_pin_one_or_both_families() {
        let mut ledger = ledger();
        let mut pair = request("pair", "default", &[Family::V4, Family::V6]);
        pair.pinned = ips(&["fd00::3", "10.0.0.3"]);
        assert_eq!(allocate(&mut ledger, &pair).unwrap(), ips(&["10.0.0.3", "fd00::3"]));

        let mut half = request("half", "v4", &[Family::V4, Family::V6]);
        half.pinned = ips(&["10.0.0.2"]);
        assert_eq!(allocate(&mut ledger, &half).unwrap(), ips(&["10.0.0.2", "fd00::1"]));
        assert_eq!(
            allocate(&mut ledger, &half).unwrap(),
            ips(&["10.0.0.2", "fd00::1"]),
            "and it stays so"
        );
    }

    #[test]
    fn changed_pin_moves_service_only_if_valid() {
        let mut ledger = ledger();
        let mut req = request("a", "default", &[Family::V4]);
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.0.0.1"]));

        req.pinned = ips(&["10.0.0.3"]);
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.0.0.3"]));

        req.pinned = ips(&["192.0.2.1"]);
        assert_eq!(
            allocate(&mut ledger, &req).unwrap_err(),
            "\"192.0.2.1\" does not belong to any group: request one of 10.0.0.1-10.0.0.3 (default), 10.1.0.1-10.1.0.1 (v4)"
        );
        assert_eq!(ledger.addresses_of(&req.service), ips(&["10.0.0.3"]));
    }

    #[test]
    fn deleted_group_releases_no_address() {
        let mut ledger = ledger();
        let req = request("a", "v4", &[Family::V4]);
        allocate(&mut ledger, &req).unwrap();
        ledger.set_groups(groups(&[]));
        let grant = decide_addresses(&ledger, &req, &ips(&["10.1.0.1"])).unwrap();
        assert_eq!((grant.addresses, grant.groups.len()), (ips(&["10.1.0.1"]), 0));
    }

    #[test]
    fn reevaluation_replaces_out_of_range_address() {
        let mut ledger = ledger();
        let mut req = request("a", "v4", &[Family::V4]);
        allocate(&mut ledger, &req).unwrap();

        let other = [("v4", "remote: {v4pool: {pool: 10.2.0.5-10.2.0.9, subnet: 10.2.0.0/24}}")];
        ledger.set_groups(groups(&other));
        assert_eq!(
            allocate(&mut ledger, &req).unwrap(),
            ips(&["10.1.0.1"]),
            "unasked it stays"
        );

        req.re_evaluate = true;
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.2.0.5"]));
        assert_eq!(
            allocate(&mut ledger, &req).unwrap(),
            ips(&["10.2.0.5"]),
            "once there it stays"
        );

        ledger.set_groups(groups(&[]));
        assert!(allocate(&mut ledger, &req).is_err());
        assert_eq!(
            ledger.addresses_of(&req.service),
            ips(&["10.2.0.5"]),
            "nothing to move to"
        );
    }

    #[test]
    fn reevaluation_moves_to_named_group() {
        let mut ledger = ledger();
        let mut req = request("a", "default", &[Family::V4]);
        allocate(&mut ledger, &req).unwrap();

        req.groups = vec!["v4".into()];
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.0.0.1"]));
        req.re_evaluate = true;
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.1.0.1"]));

        allocate(&mut ledger, &request("b", "default", &[Family::V4])).unwrap();
        let mut late = request("b", "v4", &[Family::V4]);
        late.re_evaluate = true;
        assert!(allocate(&mut ledger, &late).is_err(), "the other group is full");
        assert_eq!(ledger.addresses_of(&late.service), ips(&["10.0.0.1"]));
    }

    #[test]
    fn confinement_applies_only_to_new_addresses() {
        let mut ledger = ledger();
        let req = request("a", "v4", &[Family::V4]);
        allocate(&mut ledger, &req).unwrap();

        let enforced = DUAL_STACK_SPEC.replacen(
            "announce",
            "namespaces: [default], enforceNamespaces: true, announce",
            1,
        );
        ledger.set_groups(groups(&[("own", &enforced), ("v4", IPV4_SPEC)]));

        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.1.0.1"]));
        let denied = "namespace denied: namespace \"default\" may only use [own], not ServiceGroup \"v4\"";
        assert_eq!(
            allocate(&mut ledger, &request("b", "v4", &[Family::V4])).unwrap_err(),
            denied
        );

        let mut unnamed = request("b", "v4", &[Family::V4]);
        unnamed.groups.clear();
        assert_eq!(allocate(&mut ledger, &unnamed).unwrap(), ips(&["10.0.0.1"]));
        unnamed.pinned = ips(&["10.1.0.1"]);
        assert_eq!(
            allocate(&mut ledger, &unnamed).unwrap_err(),
            format!("10.1.0.1: {denied}")
        );
    }

    const MULTI_POOL_SPEC: &str = "remote: {multiPool: true, v4pools: [{pool: 10.3.0.1, subnet: 10.3.0.0/24}, {pool: 10.4.0.1-10.4.0.9, subnet: 10.4.0.0/24}], v6pool: {pool: fd03::1, subnet: fd03::/64}}";

    #[test]
    fn multi_pool_assigns_one_address_per_range() {
        let mut ledger = ledger();
        ledger.set_groups(groups(&[("many", MULTI_POOL_SPEC)]));

        let both = [Family::V4, Family::V6];
        let expected = ips(&["10.3.0.1", "10.4.0.1", "fd03::1"]);
        assert_eq!(allocate(&mut ledger, &request("a", "many", &both)).unwrap(), expected);

        let second = request("b", "many", &[Family::V4]);
        let grant = decide_addresses(&ledger, &second, &[]).unwrap();
        assert_eq!(grant.addresses, ips(&["10.4.0.2"]));
        assert!(
            grant
                .shortfall
                .unwrap()
                .to_string()
                .starts_with("no free address in 10.3.0.1 of pool \"many\"")
        );

        allocate(&mut ledger, &second).unwrap();
        ledger.release(&service("a"));
        assert_eq!(
            allocate(&mut ledger, &second).unwrap(),
            ips(&["10.3.0.1", "10.4.0.2"]),
            "it gets what came free"
        );

        ledger.set_groups(groups(&[("many", &MULTI_POOL_SPEC.replace("multiPool: true, ", ""))]));
        assert_eq!(
            allocate(&mut ledger, &second).unwrap().len(),
            2,
            "and keeps it when the group changes"
        );

        let reevaluated = AddressRequest {
            re_evaluate: true,
            ..second
        };
        assert_eq!(
            allocate(&mut ledger, &reevaluated).unwrap(),
            ips(&["10.3.0.1"]),
            "until it asks again"
        );
    }

    #[test]
    fn reevaluation_moves_to_shared_address() {
        let mut ledger = ledger();
        let mut first = request("one", "default", &[Family::V4]);
        assert_eq!(allocate(&mut ledger, &first).unwrap(), ips(&["10.0.0.1"]));
        let second = AddressRequest {
            claim: claim("k", 81),
            ..request("two", "default", &[Family::V4])
        };
        assert_eq!(allocate(&mut ledger, &second).unwrap(), ips(&["10.0.0.2"]));

        first.claim = claim("k", 80);
        assert_eq!(
            allocate(&mut ledger, &first).unwrap(),
            ips(&["10.0.0.1"]),
            "addresses do not move"
        );

        first.groups = vec!["v4".into()];
        first.re_evaluate = true;
        assert_eq!(allocate(&mut ledger, &first).unwrap(), ips(&["10.0.0.2"]));

        // The last holder is free to move.
        assert!(ledger.release(&service("two")));
        assert_ne!(allocate(&mut ledger, &first).unwrap(), ips(&["10.0.0.2"]));
    }

    #[test]
    fn multi_pool_annotation_overrides_or_is_refused() {
        let mut ledger = ledger();
        let balanced = MULTI_POOL_SPEC.replace("multiPool", "balancePools");
        let plain = MULTI_POOL_SPEC.replace("multiPool: true, ", "");
        for (name, group, switch, key, expected) in [
            ("off by the Service", MULTI_POOL_SPEC, Some(false), "", Ok(1)),
            ("on by the Service", &plain, Some(true), "", Ok(2)),
            ("off", &plain, None, "", Ok(1)),
            (
                "balanced",
                &balanced,
                Some(true),
                "",
                Err(
                    "multi-pool and balancePools allocation are mutually exclusive for pool many: unset balancePools there, or purelb.io/multi-pool here",
                ),
            ),
            (
                "shared",
                MULTI_POOL_SPEC,
                None,
                "k",
                Err(
                    "multi-pool allocation cannot be combined with IP sharing (annotation purelb.io/allow-shared-ip): remove it, or set purelb.io/multi-pool to \"false\"",
                ),
            ),
        ] {
            ledger.set_groups(groups(&[("many", group)]));
            let req = AddressRequest {
                multi_pool: switch,
                claim: claim(key, 80),
                ..request("a", "many", &[Family::V4])
            };

            let result = decide_addresses(&ledger, &req, &[]).map(|grant| grant.addresses.len());
            assert_eq!(
                result.map_err(|refusal| refusal.to_string()),
                expected.map_err(ToOwned::to_owned),
                "{name}"
            );
        }
    }

    #[test]
    fn sharing_key_binds_services_to_one_address() {
        let mut ledger = ledger();
        let shared = |name: &str, port| AddressRequest {
            claim: claim("k", port),
            ..request(name, "default", &[Family::V4])
        };

        assert_eq!(allocate(&mut ledger, &shared("a", 80)).unwrap(), ips(&["10.0.0.1"]));
        assert_eq!(allocate(&mut ledger, &shared("b", 81)).unwrap(), ips(&["10.0.0.1"]));
        assert_eq!(
            allocate(&mut ledger, &shared("c", 80)).unwrap_err(),
            "port TCP/80 on \"10.0.0.1\" is already in use by default/a: use another port, or another key in purelb.io/allow-shared-ip"
        );

        let mut bound_elsewhere = shared("c", 82);
        bound_elsewhere.pinned = ips(&["10.0.0.2"]);
        assert_eq!(
            allocate(&mut ledger, &bound_elsewhere).unwrap_err(),
            "sharing key \"k\" is bound to 10.0.0.1, cannot use 10.0.0.2: request 10.0.0.1, or use another key"
        );
    }

    /// Three small pools that are open to all, and the default.
    fn ledger_with_rules(rules: [&str; 4]) -> Ledger {
        let pool = |n: usize, rule: &str| {
            let separator = if rule.is_empty() { "" } else { ", " };
            format!("{{local: {{v4pool: {{pool: 10.{n}.0.1, subnet: 10.{n}.0.0/24}}}}{separator}{rule}}}")
        };
        let specs: Vec<String> = rules.iter().enumerate().map(|(n, rule)| pool(n, rule)).collect();
        let names = ["a", "b", "c", "default"];
        let specs: Vec<(&str, &str)> = names.into_iter().zip(specs.iter().map(String::as_str)).collect();
        let mut ledger = Ledger::default();
        ledger.set_groups(groups(&specs));
        ledger
    }

    #[test]
    fn full_group_falls_back_to_next_in_order() {
        let mut ledger = ledger_with_rules(["order: 2", "order: 1", "order: 3, disabled: true", ""]);
        for (name, expected, skipped) in [
            ("s1", "10.1.0.1", ""),
            ("s2", "10.0.0.1", "\"b\" is full"),
            ("s3", "10.3.0.1", "\"b\" is full, \"a\" is full"),
        ] {
            let req = request(name, "", &[Family::V4]);
            let grant = decide_addresses(&ledger, &req, &[]).unwrap();
            let selection = grant.selection.unwrap();
            assert_eq!((grant.addresses, selection.ambiguity), (ips(&[expected]), None));
            assert_eq!(crate::allocation::refusal::summarize(&selection.skipped), skipped);
            allocate(&mut ledger, &req).unwrap();
        }

        let last = decide_addresses(&ledger, &request("s4", "", &[Family::V4]), &[]).unwrap_err();
        assert_eq!(
            (last.condition_reason(), last.metric_label()),
            ("PoolExhausted", "exhausted")
        );
        assert_eq!(
            last.to_string(),
            "no ServiceGroup can serve default/s4: \"b\" is full, \"a\" is full, \"default\" is full; name another one in \
             purelb.io/service-group, or add a range to one of these"
        );

        ledger.release(&service("s1"));
        let mut moved = request("s3", "", &[Family::V4]);
        assert_eq!(
            allocate(&mut ledger, &moved).unwrap(),
            ips(&["10.3.0.1"]),
            "unasked it stays"
        );
        moved.re_evaluate = true;
        assert_eq!(allocate(&mut ledger, &moved).unwrap(), ips(&["10.1.0.1"]));
    }

    #[test]
    fn each_family_uses_first_group_that_has_it() {
        let mut ledger = Ledger::default();
        let v6 = "{order: 1, remote: {v6pool: {pool: fd01::1, subnet: fd01::/64}}}";
        ledger.set_groups(groups(&[("default", DUAL_STACK_SPEC), ("v6", v6)]));
        let both = request("a", "", &[Family::V4, Family::V6]);
        assert_eq!(allocate(&mut ledger, &both).unwrap(), ips(&["10.0.0.1", "fd01::1"]));
        let both = request("b", "", &[Family::V4, Family::V6]);
        assert_eq!(allocate(&mut ledger, &both).unwrap(), ips(&["10.0.0.2", "fd00::1"]));
    }

    #[test]
    fn disabled_group_neither_assigns_nor_releases() {
        let mut ledger = ledger_with_rules(["", "", "", ""]);
        let named = request("old", "a", &[Family::V4]);
        allocate(&mut ledger, &named).unwrap();
        let unnamed = request("unnamed", "", &[Family::V4]);
        allocate(&mut ledger, &unnamed).unwrap();

        let held = [(named.clone(), "10.0.0.1"), (unnamed.clone(), "10.3.0.1")];
        for service in ["old", "unnamed"] {
            assert!(
                !ledger
                    .addresses_of(&crate::allocation::ledger::tests::service(service))
                    .is_empty()
            );
        }

        let specs = ["a", "b", "default"].map(|name| {
            let n = if name == "default" { 3 } else { usize::from(name == "b") };
            let disabled = name != "b";
            let pool = format!("{{pool: 10.{n}.0.1-10.{n}.0.3, subnet: 10.{n}.0.0/24}}");
            (name, format!("{{disabled: {disabled}, local: {{v4pool: {pool}}}}}"))
        });
        let specs: Vec<(&str, &str)> = specs.iter().map(|(name, spec)| (*name, spec.as_str())).collect();
        ledger.set_groups(groups(&specs));

        for (mut req, address) in held {
            assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&[address]));
            req.re_evaluate = true;
            let refused = allocate(&mut ledger, &req).unwrap_err();
            assert!(refused.ends_with("is disabled: use another ServiceGroup, or remove spec.disabled from this one"));
            assert_eq!(ledger.addresses_of(&req.service), ips(&[address]));
        }

        let mut pinned = request("new", "b", &[Family::V4]);
        for (req, expected) in [
            (request("new", "a", &[Family::V4]), Err("pool \"a\" is disabled")),
            (request("new", "", &[Family::V4]), Err("pool \"default\" is disabled")),
            (request("new", "b", &[Family::V4]), Ok("10.1.0.1")),
            (
                {
                    pinned.pinned = ips(&["10.0.0.2"]);
                    pinned
                },
                Err("pool \"a\" is disabled"),
            ),
        ] {
            let result = decide_addresses(&ledger, &req, &[]).map(|grant| grant.addresses);
            match (result, expected) {
                (Ok(result), Ok(expected)) => assert_eq!(result, ips(&[expected])),
                (Err(result), Err(expected)) => assert!(result.to_string().starts_with(expected), "{result}"),
                other => panic!("{other:?}"),
            }
        }

        // On re-evaluation, a Service that names no group leaves a disabled group if there is another.
        let specs: Vec<(&str, String)> = specs
            .iter()
            .map(|(name, spec)| {
                (
                    *name,
                    if *name == "b" {
                        spec.replacen('{', "{order: 1, ", 1)
                    } else {
                        (*spec).to_owned()
                    },
                )
            })
            .collect();
        let specs: Vec<(&str, &str)> = specs.iter().map(|(name, spec)| (*name, spec.as_str())).collect();
        ledger.set_groups(groups(&specs));

        let reevaluated = AddressRequest {
            re_evaluate: true,
            ..unnamed
        };
        assert_eq!(allocate(&mut ledger, &reevaluated).unwrap(), ips(&["10.1.0.1"]));
    }

    #[test]
    fn several_groups_assign_one_address_each() {
        let mut ledger = ledger_with_rules(["", "", "", ""]);
        let named = |name: &str, names: &[&str]| AddressRequest {
            groups: names.iter().map(|name| (*name).to_owned()).collect(),
            ..request(name, "", &[Family::V4])
        };

        let req = named("s1", &["b", "a"]);
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.1.0.1", "10.0.0.1"]));
        assert_eq!(
            allocate(&mut ledger, &req).unwrap(),
            ips(&["10.1.0.1", "10.0.0.1"]),
            "and keeps them"
        );

        // One is full, and one does not exist.
        for (groups, missing) in [(["c", "a"], "pool \"a\" exhausted"), (["c", "x"], "unknown pool \"x\"")] {
            let grant = decide_addresses(&ledger, &named("s2", &groups), &[]).unwrap();
            assert_eq!(grant.addresses, ips(&["10.2.0.1"]));
            assert!(grant.shortfall.unwrap().to_string().starts_with(missing));
        }

        allocate(&mut ledger, &named("s2", &["c", "a"])).unwrap();
        assert!(decide_addresses(&ledger, &named("s3", &["c", "a"]), &[]).is_err());
        ledger.release(&service("s1"));
        let both = ips(&["10.2.0.1", "10.0.0.1"]);
        assert_eq!(allocate(&mut ledger, &named("s2", &["c", "a"])).unwrap(), both);

        // An address stays until the Service is re-evaluated.
        assert_eq!(allocate(&mut ledger, &named("s2", &["a"])).unwrap(), both);
        let reevaluated = AddressRequest {
            re_evaluate: true,
            ..named("s2", &["a", "b"])
        };
        assert_eq!(
            allocate(&mut ledger, &reevaluated).unwrap(),
            ips(&["10.0.0.1", "10.1.0.1"])
        );
    }

    #[test]
    fn single_family_groups_serve_dual_stack() {
        let mut ledger = Ledger::default();
        let v6 = "remote: {v6pool: {pool: fd01::1, subnet: fd01::/64}}";
        ledger.set_groups(groups(&[("v4", IPV4_SPEC), ("v6", v6)]));
        let req = |families: &[Family]| AddressRequest {
            groups: vec!["v4".into(), "v6".into()],
            ..request("a", "", families)
        };

        let both = decide_addresses(&ledger, &req(&[Family::V4, Family::V6]), &[]).unwrap();
        assert_eq!((both.addresses, both.shortfall), (ips(&["10.1.0.1", "fd01::1"]), None));

        let single_stack = decide_addresses(&ledger, &req(&[Family::V4]), &[]).unwrap();
        assert!(
            single_stack
                .shortfall
                .unwrap()
                .to_string()
                .starts_with("pool \"v6\" has no IPv4 range")
        );
    }

    #[test]
    fn sharing_works_across_several_groups() {
        let mut ledger = ledger_with_rules(["", "", "", ""]);

        for (name, names, port, expected) in [
            ("s1", ["a", "b"], 80, ["10.0.0.1", "10.1.0.1"]),
            ("s2", ["b", "a"], 81, ["10.1.0.1", "10.0.0.1"]),
            ("s3", ["a", "c"], 82, ["10.0.0.1", "10.2.0.1"]),
        ] {
            let req = AddressRequest {
                groups: names.map(ToOwned::to_owned).into(),
                claim: claim("k", port),
                ..request(name, "", &[Family::V4])
            };
            assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&expected), "{name}");
        }

        let single_group = AddressRequest {
            claim: claim("k", 83),
            ..request("s4", "b", &[Family::V4])
        };
        assert_eq!(allocate(&mut ledger, &single_group).unwrap(), ips(&["10.1.0.1"]));

        let pinned = AddressRequest {
            pinned: ips(&["10.2.0.1", "10.0.0.1"]),
            claim: claim("k", 84),
            ..request("s5", "", &[Family::V4])
        };
        assert_eq!(allocate(&mut ledger, &pinned).unwrap(), ips(&["10.2.0.1", "10.0.0.1"]));
    }

    #[test]
    fn unavailable_pin_keeps_current_addresses() {
        let mut ledger = ledger();
        allocate(&mut ledger, &request("other", "default", &[Family::V4])).unwrap();

        let mut req = request("a", "", &[Family::V4]);
        req.pinned = ips(&["10.0.0.3", "10.1.0.1"]);
        assert_eq!(allocate(&mut ledger, &req).unwrap(), req.pinned);

        req.pinned = ips(&["10.0.0.3", "10.0.0.1"]);
        let grant = decide_addresses(&ledger, &req, &ips(&["10.0.0.3", "10.1.0.1"])).unwrap();
        assert_eq!(grant.addresses, ips(&["10.0.0.3", "10.1.0.1"]), "it keeps what it has");
        assert_eq!(grant.shortfall.unwrap().condition_reason(), "SharingKeyConflict");

        ledger.release(&service("other"));
        assert_eq!(allocate(&mut ledger, &req).unwrap(), req.pinned);
    }

    #[test]
    fn rejected_group_refusal_has_the_reason() {
        let mut ledger = ledger();
        ledger.set_rejected(
            [(
                "bad".to_owned(),
                "Pool overlaps with already defined pool \"v4\"".to_owned(),
            )]
            .into(),
        );

        assert_eq!(
            allocate(&mut ledger, &request("a", "bad", &[Family::V4])).unwrap_err(),
            "no usable pool: ServiceGroup \"bad\" assigns no addresses: Pool overlaps with already defined pool \"v4\""
        );
    }

    #[test]
    fn pin_outside_groups_lists_the_ranges() {
        let mut ledger = ledger();
        for (pin, message) in [
            (
                "10.9.9.9",
                "\"10.9.9.9\" does not belong to any group: request one of 10.0.0.1-10.0.0.3 (default), 10.1.0.1-10.1.0.1 (v4)",
            ),
            (
                "fd09::",
                "\"fd09::\" does not belong to any group: request one of fd00::1-fd00::3 (default)",
            ),
        ] {
            let mut req = request("a", "default", &[]);
            req.pinned = ips(&[pin]);
            assert_eq!(allocate(&mut ledger, &req).unwrap_err(), message);
        }
    }

    #[test]
    fn refusals_name_group_and_fix() {
        let mut ledger = ledger();
        allocate(&mut ledger, &request("first", "v4", &[Family::V4])).unwrap();
        for (group, family, message) in [
            (
                "nowhere",
                Family::V4,
                "unknown pool \"nowhere\": the ServiceGroups are default, v4",
            ),
            (
                "v4",
                Family::V4,
                "pool \"v4\" exhausted: no available addresses for default/a (all 1 IPv4 addresses are in use, by default/first; add a range to the ServiceGroup or delete a Service)",
            ),
            (
                "v4",
                Family::V6,
                "pool \"v4\" has no IPv6 range for default/a: add one to the ServiceGroup, or change spec.ipFamilyPolicy or spec.ipFamilies",
            ),
        ] {
            assert_eq!(
                allocate(&mut ledger, &request("a", group, &[family])).unwrap_err(),
                message
            );
        }
    }

    const EXTERNAL_SPEC: &str = "external: {provider: Acme, announce: remote}";

    fn ledger_with_offers(offered: &[&str]) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.set_groups(groups(&[("default", DUAL_STACK_SPEC), ("ext", EXTERNAL_SPEC)]));
        ledger.offers_mut().account_mut(&service("a"), "ext").addresses = ips(offered);
        ledger
    }

    #[test]
    fn external_address_is_awaited_until_offered() {
        use Family::{V4, V6};
        let awaited = Refusal::Awaited { group: "ext".into() };

        for (offered, families, expected) in [
            (&[][..], &[V4][..], None),
            (&["10.9.0.1"], &[V4], Some(&["10.9.0.1"][..])),
            (&["10.9.0.1"], &[V4, V6], None),
            (&["fd09::1", "10.9.0.1"], &[V4, V6], Some(&["10.9.0.1", "fd09::1"])),
            (&["10.9.0.1", "10.9.0.2"], &[V4], Some(&["10.9.0.1", "10.9.0.2"])),
        ] {
            for may_degrade in [false, true] {
                let req = AddressRequest {
                    may_degrade,
                    ..request("a", "ext", families)
                };
                let result = decide_addresses(&ledger_with_offers(offered), &req, &[]).map(|grant| {
                    assert_eq!(
                        (grant.groups, grant.announce),
                        (vec!["ext".to_owned()], Some(Announce::Remote))
                    );
                    grant.addresses
                });
                assert_eq!(
                    result,
                    expected.map(ips).ok_or_else(|| awaited.clone()),
                    "{offered:?} {families:?}"
                );
            }
        }
    }

    #[test]
    fn offer_of_used_address_is_refused() {
        let mut ledger = ledger_with_offers(&["10.9.0.1"]);
        ledger.hold(&service("b"), &ips(&["10.9.0.1"]), &claim("", 80));
        let req = request("a", "ext", &[Family::V4]);
        assert_eq!(
            allocate(&mut ledger, &req).unwrap_err(),
            "pool \"ext\": its provider \"Acme\" gave 10.9.0.1, which is in use by default/b; correct its records"
        );

        let mut ledger = ledger_with_offers(&["10.0.0.2"]);
        assert_eq!(
            allocate(&mut ledger, &req).unwrap_err(),
            "pool \"ext\": its provider \"Acme\" gave 10.0.0.2, which is in a range of ServiceGroup \"default\"; \
             take it out of one of them"
        );
    }

    #[test]
    fn external_address_survives_group_changes() {
        let mut ledger = ledger_with_offers(&["10.9.0.1"]);
        let mut req = request("a", "ext", &[Family::V4]);
        allocate(&mut ledger, &req).unwrap();

        ledger.set_groups(groups(&[("default", DUAL_STACK_SPEC)]));
        let grant = decide_addresses(&ledger, &req, &ips(&["10.9.0.1"])).unwrap();
        assert_eq!((grant.addresses, grant.announce), (ips(&["10.9.0.1"]), None));

        ledger.set_groups(groups(&[("default", DUAL_STACK_SPEC), ("ext", EXTERNAL_SPEC)]));
        req.re_evaluate = true;
        assert_eq!(
            allocate(&mut ledger, &req).unwrap(),
            ips(&["10.9.0.1"]),
            "it is at home there"
        );

        req.groups = vec!["default".into()];
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.0.0.1"]));
    }

    #[test]
    fn pin_outside_ranges_goes_to_provider() {
        let mut ledger = ledger_with_offers(&["10.9.0.7"]);
        let mut req = request("a", "ext", &[Family::V4]);
        req.pinned = ips(&["10.9.0.7"]);
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.9.0.7"]));

        req.pinned = ips(&["10.9.0.8"]);
        assert_eq!(
            decide_addresses(&ledger, &req, &[]).unwrap_err(),
            Refusal::Awaited { group: "ext".into() }
        );

        req.groups.clear();
        assert_eq!(
            allocate(&mut ledger, &req).unwrap_err(),
            "\"10.9.0.8\" does not belong to any group: request one of 10.0.0.1-10.0.0.3 (default)"
        );
    }
}
