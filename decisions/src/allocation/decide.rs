//! Chooses a Service's addresses, as a pure function of its request, its current addresses and the [`Ledger`].
//!
//! The result is either a *grant*, which lists the addresses, or a *refusal*, which says why there are none. A grant
//! has a *shortfall* if some of the requested addresses are missing. A *pin* is a static IP that the Service requests.
//! A *former* address is one that the Service had before it was restored from a backup. *Re-evaluation* is what the
//! `purelb.io/re-evaluate` annotation triggers: the Service's addresses are checked against the current rules.

mod former;
mod namespace_limit;
pub mod offered;
mod recreated;
mod renumber;
mod sharing;

use std::net::IpAddr;

use crds::servicegroup::{Announce, Group};
use crds::{Family, ServiceKey};

pub use self::former::MissingFormer;
use super::groups::selection::{GroupCandidates, SelectionRule};
use crate::allocation::ledger::Ledger;
use crate::allocation::message_parts::{self, RedactedServices};
use crate::allocation::refusal::{AmbiguousDefaultGroup, Refusal};
use crate::allocation::request::AddressRequest;
use crate::lists::unique;

/// A Service's addresses in one IP family, or the reason why it gets none.
type AddressResult = Result<Vec<IpAddr>, Refusal>;

/// The addresses that a Service gets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressGrant {
    /// Ordered by requested IP family, then by group, then by range.
    pub addresses: Vec<IpAddr>,
    /// The group of each address; `None` if no group contains it.
    pub origins: Vec<Option<String>>,
    /// The addresses' groups in address order, without duplicates.
    pub groups: Vec<String>,
    /// The first group's announcement mode. `None` if no group contains the addresses.
    pub announce: Option<Announce>,
    /// Whether nodes skip IPv6 duplicate address detection (DAD) for these addresses.
    pub skip_ipv6_dad: bool,
    /// Whether the Service should have one address from every range in its group.
    pub is_multi_pool: bool,
    /// How the group for the new addresses was chosen. Set only if the Service doesn't name a group.
    pub selection: Option<GroupSelection>,
    /// Why some of the requested addresses are missing.
    pub shortfall: Option<Refusal>,
    pub missing_former: MissingFormer,
}

/// How a group was chosen for a Service that doesn't name one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSelection {
    pub rule: SelectionRule,
    /// Why each higher-priority group was skipped.
    pub skipped: Vec<Refusal>,
    /// Set if several groups serve the namespace and there is no single default among them.
    pub ambiguity: Option<AmbiguousDefaultGroup>,
}

/// A group that new addresses may come from.
#[derive(Clone)]
struct CandidateGroup<'a> {
    name: &'a str,
    group: &'a Group,
    /// The rule that selected the group. `None` if the Service named the group or requested a static IP in it.
    rule: Option<SelectionRule>,
    is_multi_pool: bool,
}

/// A Service's request, together with the groups that its new addresses may come from.
#[derive(Clone)]
struct AllocationContext<'a> {
    ledger: &'a Ledger,
    request: &'a AddressRequest,
    /// Never empty. An `Err` entry explains why that group cannot serve the Service.
    candidates: Vec<Result<CandidateGroup<'a>, Refusal>>,
    /// If true, the Service gets an address from every candidate group. Otherwise, it uses the first group that works.
    wants_each_group: bool,
    ambiguity: Option<AmbiguousDefaultGroup>,
    /// Addresses that make no room under a namespace's limit, because the Service may have to keep them.
    kept: &'a [IpAddr],
}

/// Explanations that are collected while addresses are chosen.
#[derive(Clone, Default)]
struct AllocationDetails {
    selection: Option<GroupSelection>,
    shortfall: Option<Refusal>,
    /// Why some of the requested groups or static IPs yielded no address.
    missing: Vec<Refusal>,
}

/// Decides which addresses a Service gets.
///
/// The Service keeps its `current` addresses, even if their group is changed or deleted. The exceptions are addresses
/// in an IP family that it no longer requests, and addresses that a different static IP replaces. With `re-evaluate`,
/// the Service also releases addresses that its group would no longer assign. When a restored Service needs an address
/// from a pool, it gets the address that it had before the restore, if that address is available.
///
/// With multi-pool, the Service gets one address from *every* range in the group. This differs from PureLB, which skips
/// a local group's range if no live node lists the subnet in its Lease. In Bellwether, only gossip members know which
/// nodes are live, and the allocator is not a member. Skipping ranges would also change the Service's addresses as
/// nodes come and go. The cost is one extra address per range, which stays unannounced until a node in that subnet
/// joins.
///
/// # Errors
/// Returns why the Service gets no address. An error never releases the Service's current addresses.
pub fn decide_addresses(
    ledger: &Ledger,
    request: &AddressRequest,
    current: &[IpAddr],
) -> Result<AddressGrant, Refusal> {
    let mut grant = renumber_and_choose(ledger, request, current).map_err(|refusal| request.name_source(refusal))?;
    grant.shortfall = grant.shortfall.map(|refusal| request.name_source(refusal));
    Ok(grant)
}

fn renumber_and_choose(ledger: &Ledger, request: &AddressRequest, current: &[IpAddr]) -> Result<AddressGrant, Refusal> {
    let Some(renumbered) = renumber::RenumberedRequest::new(ledger, request, current) else {
        return choose_addresses(ledger, request, current);
    };
    let grant = choose_addresses(ledger, &renumbered.request, &renumbered.current)?;
    let addresses = renumbered.append_old_addresses(grant.addresses);
    Ok(AddressGrant {
        is_multi_pool: grant.is_multi_pool,
        selection: grant.selection,
        shortfall: grant.shortfall,
        missing_former: grant.missing_former,
        ..keep_addresses(ledger, &request.service, addresses)
    })
}

/// Chooses a Service's addresses. The caller must first expand IPv6 host parts to full addresses, and translate
/// addresses from old IPv6 prefixes to the current prefix.
fn choose_addresses(ledger: &Ledger, request: &AddressRequest, current: &[IpAddr]) -> Result<AddressGrant, Refusal> {
    let ctx = AllocationContext::new(ledger, request);
    if request.re_evaluate {
        // Refuse to re-evaluate if there is no enabled group that the Service could move to.
        ctx.check_any_enabled()?;
    }

    let mut addresses: Vec<IpAddr> = Vec::new();
    let mut notes = AllocationDetails::default();
    let mut has_served_family = false;
    let families = ctx.wanted_families(current);
    for &family in &families {
        let pins = of_family(&request.pinned, family);
        match ctx.take_within_limits(family, &pins, &of_family(current, family), &mut notes) {
            Ok(taken) => {
                has_served_family |= !taken.is_empty();
                addresses.extend(taken);
            }
            // The provider hasn't replied yet. Its reply triggers another reconciliation.
            Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
            // With `PreferDualStack`, a missing family is tolerated as long as the other family succeeds. The
            // Service keeps its addresses in the refused family, unless it moves to a group that lacks the family, or
            // the user has asked for a re-evaluation.
            Err(refusal) if request.may_degrade && families.len() > 1 => {
                let is_edit = request.is_changing_groups || request.group_source.is_some();
                let is_released = request.re_evaluate && pins.is_empty() && !is_edit;
                if !is_released && refusal.condition_reason() != "NoPoolOfFamily" {
                    addresses.extend(of_family(current, family));
                }
                notes.shortfall = Some(refusal);
            }
            Err(refusal) => return Err(refusal),
        }
    }

    if !has_served_family && let Some(refusal) = notes.shortfall {
        return Err(refusal);
    }

    let missing = notes
        .missing
        .into_iter()
        .find(|refusal| !ctx.serves_other_family(refusal, &addresses));
    let has_new = addresses.iter().any(|ip| !current.contains(ip));
    let candidate = ctx.group_for(&addresses);

    let mut grant = AddressGrant {
        is_multi_pool: candidate.is_some_and(|candidate| candidate.is_multi_pool),
        selection: notes.selection.filter(|_| has_new),
        shortfall: notes.shortfall.or(missing),
        ..keep_addresses(ledger, &request.service, addresses)
    };
    grant.missing_former = ctx.missing_former(&grant);
    Ok(grant)
}

fn of_family(ips: &[IpAddr], family: Family) -> Vec<IpAddr> {
    ips.iter().copied().filter(|ip| Family::of(*ip) == family).collect()
}

/// Builds a grant for exactly these addresses, regardless of what the Service requests.
pub fn keep_addresses(ledger: &Ledger, service: &ServiceKey, addresses: Vec<IpAddr>) -> AddressGrant {
    let origin = |ip: &IpAddr| ledger.origin_of(service, *ip).map(str::to_owned);
    let origins: Vec<Option<String>> = addresses.iter().map(origin).collect();
    let groups = unique(origins.iter().flatten().cloned());

    let first_group = groups.first().and_then(|name| ledger.group(name));
    AddressGrant {
        announce: first_group.map(|group| group.announce),
        skip_ipv6_dad: first_group.is_some_and(|group| group.skip_ipv6_dad),
        addresses,
        origins,
        groups,
        ..AddressGrant::default()
    }
}

/// Checks that a group may serve a Service, and returns whether multi-pool applies.
///
/// # Errors
/// Returns why the group would not assign an address to the Service.
pub(crate) fn check_group(ledger: &Ledger, request: &AddressRequest, name: &str) -> Result<bool, Refusal> {
    let candidate = candidate_group(ledger, request, (name, None), None)?;
    check_group_enabled(name, candidate.group)?;
    Ok(candidate.is_multi_pool)
}

/// Looks up a group and checks that the Service may use it. `pin` is the static IP that selected the group, if any.
fn candidate_group<'a>(
    ledger: &'a Ledger,
    request: &AddressRequest,
    (name, rule): (&'a str, Option<SelectionRule>),
    pin: Option<IpAddr>,
) -> Result<CandidateGroup<'a>, Refusal> {
    let namespace = &request.service.namespace;
    ledger.namespace_rules().check_access(namespace, name, pin)?;
    let Some(group) = ledger.group(name) else {
        let group = name.to_owned();
        if let Some(reason) = ledger.rejection_reason(name).map(ToOwned::to_owned) {
            return Err(Refusal::Rejected { group, reason });
        }
        let existing = ledger.group_names().map(ToOwned::to_owned).collect();
        if rule == Some(SelectionRule::Default) && ledger.namespace_rules().serves_only_others(namespace) {
            let namespace = namespace.to_string();
            return Err(Refusal::NamespaceUnserved { namespace, existing });
        }
        return Err(Refusal::UnknownGroup { group, existing });
    };

    // Multi-pool doesn't apply to an external provider, which has its own ranges and decides how many addresses to
    // assign.
    let has_ranges = request.pinned.is_empty() && !group.is_external();
    let is_multi_pool = has_ranges && request.multi_pool.unwrap_or(group.multi_pool);
    if is_multi_pool && group.balance_pools {
        return Err(Refusal::MultiPoolBalanced(name.to_owned()));
    }
    if is_multi_pool && request.claim.binding_key().is_some() {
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
    /// Determines the candidate groups. A static IP's group takes precedence, followed by the groups that the Service
    /// names, and then by the groups that match its labels and namespace.
    fn new(ledger: &'a Ledger, request: &'a AddressRequest) -> Self {
        let mut ctx = Self {
            ledger,
            request,
            candidates: Vec::new(),
            wants_each_group: false,
            ambiguity: None,
            kept: &[],
        };
        let candidate = |name, rule, pin| candidate_group(ledger, request, (name, rule), pin);

        let pin = request.pinned.iter().find_map(|ip| Some((*ip, ledger.pool_of(*ip)?.0)));
        let keeps_named_groups = request.pin_source.is_some() && request.groups.len() > 1;
        if let Some((ip, group)) = pin
            && !keeps_named_groups
        {
            ctx.candidates = vec![candidate(group, None, Some(ip))];
        } else if !request.groups.is_empty() {
            ctx.candidates = request.groups.iter().map(|name| candidate(name, None, None)).collect();
            ctx.wants_each_group = ctx.candidates.len() > 1;
        } else {
            let namespaces = ledger.namespace_rules();
            match namespaces.candidate_groups(&request.service.namespace, &request.labels) {
                Ok(GroupCandidates { groups, ambiguity }) => {
                    let candidates = groups.into_iter().map(|(name, rule)| candidate(name, Some(rule), None));
                    (ctx.candidates, ctx.ambiguity) = (candidates.collect(), ambiguity);
                    // If there are other candidates, it isn't an error that the `default` group doesn't exist.
                    if matches!(
                        ctx.candidates.as_slice(),
                        [
                            _,
                            ..,
                            Err(Refusal::UnknownGroup { .. } | Refusal::NamespaceUnserved { .. })
                        ]
                    ) {
                        ctx.candidates.pop();
                    }
                }
                Err(refusal) => ctx.candidates = vec![Err(refusal)],
            }
        }

        ctx
    }

    /// The first usable group that contains one of `addresses`, falling back to the first usable group.
    fn group_for(&self, addresses: &[IpAddr]) -> Option<&CandidateGroup<'a>> {
        let containing = self
            .usable_groups()
            .find(|candidate| addresses.iter().any(|ip| self.group_contains(candidate, *ip)));
        containing.or_else(|| self.usable_groups().next())
    }

    /// Whether `refusal` only says that a group lacks one IP family, while that group did supply an address in the
    /// other family. In that case, the Service isn't reported as missing an address.
    fn serves_other_family(&self, refusal: &Refusal, addresses: &[IpAddr]) -> bool {
        refusal.condition_reason() == "NoPoolOfFamily"
            && self.usable_groups().any(|candidate| {
                refusal.group() == Some(candidate.name)
                    && addresses.iter().any(|ip| self.group_contains(candidate, *ip))
            })
    }

    /// The groups that this Service may use.
    fn usable_groups(&self) -> impl Iterator<Item = &CandidateGroup<'a>> {
        self.candidates.iter().flatten()
    }

    /// Checks that at least one of the groups that this Service may use is enabled.
    fn check_any_enabled(&self) -> Result<(), Refusal> {
        if self.usable_groups().any(|candidate| !candidate.group.is_disabled) {
            return Ok(());
        }
        match self.candidates.first() {
            Some(Err(refusal)) => Err(refusal.clone()),
            Some(Ok(candidate)) => Err(Refusal::Disabled(candidate.name.to_owned())),
            None => Ok(()),
        }
    }

    /// Whether `ip` is in the group's ranges, or the group's provider has offered it to the Service.
    fn group_contains(&self, candidate: &CandidateGroup, ip: IpAddr) -> bool {
        let is_offered = self.ledger.offers().group_of(&self.request.service, ip) == Some(candidate.name);
        is_offered || is_in_ranges(candidate.group, ip)
    }

    /// The IP families to allocate, in order. If the Service specifies none, the families come from its static IPs, its
    /// current address or its address before a restore, in that order. Failing that, the result is IPv6 if an IPv6
    /// address is free, and IPv4 otherwise.
    fn wanted_families(&self, current: &[IpAddr]) -> Vec<Family> {
        if !self.request.families.is_empty() {
            return self.request.families.clone();
        }

        let pinned_families = unique(self.request.pinned.iter().map(|ip| Family::of(*ip)));
        if !pinned_families.is_empty() {
            return pinned_families;
        }

        let is_in_groups = |ip| self.usable_groups().any(|candidate| is_in_ranges(candidate.group, ip));
        if let Some(ip) = current.first().copied().or_else(|| self.available_former(is_in_groups)) {
            return vec![Family::of(ip)];
        }

        let can_use_ipv6 = self
            .usable_groups()
            .any(|candidate| self.take_new_addresses(candidate, Family::V6, &mut None).is_ok());
        vec![if can_use_ipv6 { Family::V6 } else { Family::V4 }]
    }

    /// Takes the Service's addresses in one IP family.
    ///
    /// The first attempt assumes that new addresses replace the `held` ones. If the Service has to keep those after
    /// all, and its namespace would exceed a limit, a second attempt counts them.
    fn take_within_limits(
        &self,
        family: Family,
        pins: &[IpAddr],
        held: &[IpAddr],
        notes: &mut AllocationDetails,
    ) -> AddressResult {
        let mut first_notes = notes.clone();
        match self.take_family(family, pins, held, &mut first_notes) {
            Ok(taken) if !self.is_within_limits(&taken) => {
                // Report what keeps the Service from giving up its old addresses.
                let cause = first_notes.missing.into_iter().nth(notes.missing.len());
                notes.missing.extend(cause.clone());
                let ctx = AllocationContext {
                    kept: held,
                    ..self.clone()
                };
                let result = ctx.take_family(family, pins, held, notes);
                result.map_err(|refusal| cause.unwrap_or(refusal))
            }
            result => {
                *notes = first_notes;
                result
            }
        }
    }

    fn take_family(
        &self,
        family: Family,
        pins: &[IpAddr],
        held: &[IpAddr],
        notes: &mut AllocationDetails,
    ) -> AddressResult {
        if !pins.is_empty() && self.wants_each_group && self.request.pin_source.is_some() {
            self.take_pinned_and_each_group(family, pins, held, notes)
        } else if !pins.is_empty() {
            self.take_pinned(pins, held.to_vec(), notes)
        } else if self.wants_each_group {
            self.take_from_each_group(family, held.to_vec(), notes)
        } else {
            self.take_from_first_group(family, held.to_vec(), notes)
        }
    }

    /// Takes the requested static IPs. If only some are available, the Service also keeps its existing addresses.
    fn take_pinned(&self, pins: &[IpAddr], held: Vec<IpAddr>, notes: &mut AllocationDetails) -> AddressResult {
        // Removing a reservation changes no address, even if the Service has another one.
        if self.request.has_reserved_pins() && !self.request.re_evaluate && pins.iter().all(|pin| held.contains(pin)) {
            return Ok(held);
        }

        let mut taken = Vec::new();
        let mut missing = None;
        // The static IPs that count against the namespace's limit so far.
        let mut counted: Vec<IpAddr> = pins.iter().copied().filter(|pin| held.contains(pin)).collect();
        for pin in pins {
            if held.contains(pin) {
                taken.push(*pin);
                continue;
            }
            match self.check_pinned(*pin, &held, &counted) {
                Ok(()) => {
                    taken.push(*pin);
                    counted.push(*pin);
                }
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

    /// Takes the static IPs, and an address from every other named group. A new static IP replaces the Service's other
    /// addresses in its group.
    fn take_pinned_and_each_group(
        &self,
        family: Family,
        pins: &[IpAddr],
        held: &[IpAddr],
        notes: &mut AllocationDetails,
    ) -> AddressResult {
        let taken = self.take_pinned(pins, held.to_vec(), notes)?;
        let is_replaced = |ip: &IpAddr| {
            let mut groups = self.usable_groups().filter(|group| self.group_contains(group, *ip));
            groups.any(|group| {
                taken
                    .iter()
                    .any(|new| !held.contains(new) && self.group_contains(group, *new))
            })
        };

        let kept = held.iter().filter(|ip| !is_replaced(ip));
        self.take_from_each_group(family, unique(taken.iter().chain(kept).copied()), notes)
    }

    fn check_pinned(&self, ip: IpAddr, held: &[IpAddr], counted: &[IpAddr]) -> Result<(), Refusal> {
        let Self { ledger, request, .. } = self;
        let Some((group, _)) = ledger.pool_of(ip) else {
            return self.check_pinned_outside_pools(ip, counted);
        };

        let namespaces = ledger.namespace_rules();
        namespaces.check_access(&request.service.namespace, group, Some(ip))?;
        self.check_partners_follow(held, ip)?;
        self.check_pinned_claim(ip)?;
        let config = ledger.group(group);
        config.map_or(Ok(()), |config| check_group_enabled(group, config))?;
        self.check_limit(group, ip, counted)
    }

    /// Like [`Ledger::check_claim`], but detects Services that are waiting for each other's addresses. This deadlock
    /// gets its own error, because the user needs different advice.
    fn check_pinned_claim(&self, ip: IpAddr) -> Result<(), Refusal> {
        let AddressRequest { service, claim, .. } = self.request;
        match self.ledger.check_claim(ip, service, claim) {
            Err(Refusal::Reserved { ip, reason }) => Err(Refusal::Reserved { ip, reason }),
            Err(_) if self.ledger.is_deadlocked(ip, service, claim) => {
                let holders =
                    RedactedServices::visible_to(service, self.ledger.conflicting_services(ip, service, claim));
                Err(Refusal::Deadlock { ip, holders })
            }
            result => result,
        }
    }

    /// Checks a static IP that is outside all pools. Only an external provider can assign such an address.
    fn check_pinned_outside_pools(&self, ip: IpAddr, counted: &[IpAddr]) -> Result<(), Refusal> {
        let Self { ledger, request, .. } = self;
        if let Some(group) = ledger.group_of_host_part(ip) {
            return Err(Refusal::NoPrefix(group.to_owned()));
        }
        let Some(candidate) = self.usable_groups().find(|candidate| candidate.group.is_external()) else {
            let pools = ledger
                .pools(Family::of(ip))
                .map(|(group, pool)| format!("{} ({group})", pool.text))
                .collect();
            return Err(Refusal::NotInAnyGroup { ip, pools });
        };

        check_group_enabled(candidate.name, candidate.group)?;
        self.check_limit(candidate.name, ip, counted)?;
        offered::take_offered(ledger, request, candidate.name, Family::of(ip), Some(ip)).map(drop)
    }

    /// Takes an address from every group that the Service names. If the Service has addresses from other groups, it
    /// keeps them until it is re-evaluated, and they are listed last.
    fn take_from_each_group(&self, family: Family, held: Vec<IpAddr>, notes: &mut AllocationDetails) -> AddressResult {
        let mut taken: Vec<IpAddr> = Vec::new();
        let mut refusals: Vec<Refusal> = Vec::new();
        for candidate in &self.candidates {
            let result = candidate.as_ref().map_err(Clone::clone).and_then(|candidate| {
                let mut held_in_group = held.clone();
                held_in_group.retain(|ip| self.group_contains(candidate, *ip));
                if self.request.re_evaluate && !candidate.is_multi_pool {
                    held_in_group.truncate(1);
                }
                if held_in_group.is_empty() {
                    self.take_new_addresses(candidate, family, &mut notes.shortfall)
                } else {
                    self.take_missing_ranges(candidate, family, held_in_group, &mut notes.shortfall)
                }
            });

            match result {
                Ok(mut addresses) => {
                    addresses.retain(|ip| !taken.contains(ip));
                    taken.extend(addresses);
                }
                Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
                Err(refusal) => refusals.push(refusal),
            }
        }

        let is_blocked = refusals
            .iter()
            .any(|refusal| refusal.condition_reason() != "NoPoolOfFamily");
        if !self.request.re_evaluate || (self.request.is_changing_groups && is_blocked) {
            let others = held.into_iter().filter(|ip| !taken.contains(ip));
            taken.extend(others.collect::<Vec<_>>());
        }

        if taken.is_empty() {
            return Err(self.combine_refusals(refusals));
        }
        notes.missing.extend(refusals);
        Ok(taken)
    }

    /// Takes an address from the first group that can serve the Service, unless the Service already has an address.
    ///
    /// For a restored Service, the group of its former address is tried first, even if that address is now taken. The
    /// higher-priority groups may have been full when the backup was made.
    fn take_from_first_group(
        &self,
        family: Family,
        mut held: Vec<IpAddr>,
        notes: &mut AllocationDetails,
    ) -> AddressResult {
        if self.request.re_evaluate {
            held = self.kept_on_reevaluation(family, &held);
        }

        if !held.is_empty() {
            return match self.group_for(&held) {
                Some(candidate) => self.take_missing_ranges(candidate, family, held, &mut notes.shortfall),
                None => Ok(held),
            };
        }

        let has_former = |candidate: &CandidateGroup| self.former_in_group(candidate, family).is_some();
        let was_used = |candidate: &CandidateGroup| {
            self.former_addresses()
                .any(|ip| Family::of(ip) == family && is_in_ranges(candidate.group, ip))
        };
        let mut candidates: Vec<_> = self.candidates.iter().collect();
        candidates.sort_by_cached_key(|candidate| {
            let candidate = candidate.as_ref();
            let returns = candidate.is_ok_and(|candidate| self.returns_to_group(candidate, family));
            (
                !candidate.is_ok_and(has_former),
                !candidate.is_ok_and(was_used),
                !returns,
            )
        });

        let mut refusals: Vec<Refusal> = Vec::new();
        for candidate in candidates {
            let result = candidate.as_ref().map_err(Clone::clone);
            match result.and_then(|group| self.take_new_addresses(group, family, &mut notes.shortfall)) {
                Ok(addresses) => {
                    if let (Ok(CandidateGroup { rule: Some(rule), .. }), None) = (candidate, &notes.selection) {
                        notes.selection = Some(GroupSelection {
                            rule: *rule,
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

    /// Returns the `held` addresses that the Service keeps when it is re-evaluated: those in the first group that can
    /// serve it now. If it has none there, the Service keeps a shared address while other Services use it, unless the
    /// Service names a different group.
    fn kept_on_reevaluation(&self, family: Family, held: &[IpAddr]) -> Vec<IpAddr> {
        let Self { ledger, request, .. } = self;
        for candidate in self.usable_groups().filter(|candidate| !candidate.group.is_disabled) {
            let has_address = held.iter().any(|ip| self.group_contains(candidate, *ip));
            let stays = |ip: &IpAddr| {
                self.group_contains(candidate, *ip)
                    || (!has_address
                        && ledger.has_sharing_partners(*ip, &request.service, &request.claim)
                        && !ledger.is_in_unnamed_group(*ip, request))
            };
            let limit = if candidate.is_multi_pool { usize::MAX } else { 1 };
            let remaining: Vec<IpAddr> = held.iter().copied().filter(stays).take(limit).collect();
            let result = self.take_new_addresses(candidate, family, &mut None);
            if !remaining.is_empty() || matches!(result, Ok(_) | Err(Refusal::Awaited { .. })) {
                return remaining;
            }
        }
        Vec::new()
    }

    /// Combines each candidate group's error into a single error, for when no group can serve the Service.
    fn combine_refusals(&self, refusals: Vec<Refusal>) -> Refusal {
        match <[Refusal; 1]>::try_from(unique(refusals)) {
            Ok([only]) => only,
            Err(refusals) => Refusal::AllGroupsFailed {
                service: self.request.service.clone(),
                refusals,
            },
        }
    }

    /// Takes one new address from a group, or one per range with multi-pool.
    fn take_new_addresses(
        &self,
        candidate: &CandidateGroup,
        family: Family,
        shortfall: &mut Option<Refusal>,
    ) -> AddressResult {
        check_group_enabled(candidate.name, candidate.group)?;
        if candidate.is_multi_pool {
            self.take_missing_ranges(candidate, family, Vec::new(), shortfall)
        } else {
            self.take_one_address(candidate, family)
        }
    }

    fn take_one_address(&self, candidate: &CandidateGroup, family: Family) -> AddressResult {
        let Self { ledger, request, .. } = self;
        if let Some(former) = self.former_in_group(candidate, family) {
            return Ok(vec![former]);
        }
        if let Some(ip) = self.address_to_share(candidate, family) {
            return self.take_shared_address(ip);
        }
        if let Some(ip) = self.resting_in_group(candidate, family) {
            return Ok(vec![ip]);
        }

        if candidate.group.is_external() {
            self.check_room(candidate.name, family, None, &[])?;
            return self.take_offered_within_limit(candidate.name, family);
        }

        let free = ledger.next_free_address(candidate.name, family, self.search_order(), &request.service.namespace);
        let free = free.ok_or_else(|| self.exhaustion_refusal(candidate, family))?;
        self.check_limit(candidate.name, free, &[])?;
        Ok(vec![free])
    }

    fn former_in_group(&self, candidate: &CandidateGroup, family: Family) -> Option<IpAddr> {
        self.available_former(|ip| Family::of(ip) == family && is_in_ranges(candidate.group, ip))
    }

    /// With multi-pool, adds an address from every range that has no address in `held` yet. Existing addresses that are
    /// outside all ranges are listed last. Sets `shortfall` if a range is full, or the namespace is at its limit.
    fn take_missing_ranges(
        &self,
        candidate: &CandidateGroup,
        family: Family,
        held: Vec<IpAddr>,
        shortfall: &mut Option<Refusal>,
    ) -> AddressResult {
        if !candidate.is_multi_pool || candidate.group.is_disabled {
            return Ok(held);
        }

        let mut taken = Vec::new();
        let mut full_ranges = Vec::new();
        let mut over_limit = None;
        let namespace = &self.request.service.namespace;
        for (pool, free) in self
            .ledger
            .pools_with_next_free(candidate.name, family, self.search_order(), namespace)
        {
            let before = taken.len();
            taken.extend(held.iter().copied().filter(|ip| pool.range.contains(*ip)));
            if taken.len() == before {
                let is_in_pool = |ip| pool.range.contains(ip);
                let former = self.available_former(is_in_pool);
                match former.or_else(|| self.available_resting(is_in_pool)).or(free) {
                    Some(ip) => match self.check_limit(candidate.name, ip, &[&held[..], &taken].concat()) {
                        Ok(()) => taken.push(ip),
                        Err(refusal) => over_limit = Some(refusal),
                    },
                    None => full_ranges.push(pool.text.clone()),
                }
            }
        }

        taken.extend(held.into_iter().filter(|ip| !is_in_ranges(candidate.group, *ip)));

        if taken.is_empty() {
            return Err(over_limit.unwrap_or_else(|| self.exhaustion_refusal(candidate, family)));
        }
        if over_limit.is_some() {
            *shortfall = over_limit;
        } else if !full_ranges.is_empty() {
            *shortfall = Some(Refusal::RangesFull {
                group: candidate.name.to_owned(),
                ranges: full_ranges,
            });
        }

        Ok(taken)
    }

    fn exhaustion_refusal(&self, candidate: &CandidateGroup, family: Family) -> Refusal {
        let Self { ledger, request, .. } = self;
        let group = candidate.name.to_owned();
        let service = request.service.clone();
        if candidate.group.pools().iter().all(|pool| pool.range.family() != family) {
            if family == Family::V6 && !candidate.group.following.pools.is_empty() {
                return Refusal::NoPrefix(group);
            }
            return Refusal::NoFamily { group, family, service };
        }
        // A free address wouldn't help a namespace that is at its limit.
        if let Err(refusal) = self.check_room(candidate.name, family, None, &[]) {
            return refusal;
        }

        let usage = ledger.usage(candidate.name, family);
        let holders = ledger.holders_in_group(candidate.name, family, message_parts::MAX_LISTED + 1);
        let foreign_hosts = ledger.foreign_hosts_in(candidate.name, family, message_parts::MAX_LISTED + 1);
        Refusal::Exhausted {
            family,
            used: usage.used,
            holders: RedactedServices::visible_to(&service, &holders).into(),
            excluded: usage.excluded,
            reservations: ledger
                .unused_reservations(candidate.name, family)
                .try_into()
                .unwrap_or(u32::MAX),
            foreign_hosts: foreign_hosts.into(),
            lacks_consent: ledger.lacks_consent_to_share(candidate.name, family, &service, &request.claim),
            group,
            service,
        }
    }
}

fn is_in_ranges(group: &Group, ip: IpAddr) -> bool {
    group.pools().iter().any(|pool| pool.range.contains(ip))
}

/// Fails if the group is disabled.
fn check_group_enabled(name: &str, group: &Group) -> Result<(), Refusal> {
    if group.is_disabled {
        return Err(Refusal::Disabled(name.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
