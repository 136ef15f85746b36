//! Addresses for a Service: a pure function of its request, its current addresses and the ledger.

pub mod offered;
mod renumber;

use std::net::IpAddr;

use crds::servicegroup::{Announce, Group};
use crds::{Family, ServiceKey};

use crate::allocation::ledger::Ledger;
use crate::allocation::namespaces::ChosenBy;
use crate::allocation::refusal::{Ambiguity, Refusal};
use crate::allocation::request::Request;
use crate::allocation::sentence::{self, Others};

/// The addresses a Service shall have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// In the order of the families asked for, and within a family in that of the groups and their ranges.
    pub addresses: Vec<IpAddr>,
    /// The group of each, `None` where no group has it any more.
    pub origins: Vec<Option<String>>,
    /// The groups they come from, each once, in the order of the addresses.
    pub groups: Vec<String>,
    /// How the first group announces; `None` when no group holds the addresses any more.
    pub announce: Option<Announce>,
    /// Whether nodes skip duplicate address detection for them.
    pub skip_ipv6_dad: bool,
    /// Whether it is to have one address of every range.
    pub is_multi_pool: bool,
    /// How the group of new addresses was chosen, if the Service names none.
    pub chosen: Option<Chosen>,
    /// Why something is missing, where a part was better than nothing.
    pub shortfall: Option<Refusal>,
}

/// How the group of a Service that names none was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// The rule by which it was chosen.
    pub by: ChosenBy,
    /// Why none of the groups before it.
    pub passed_over: Vec<Refusal>,
    /// Why the group is not the namespace's own, where the namespace should have had one.
    pub ambiguity: Option<Ambiguity>,
}

/// A group that new addresses may come from.
struct Home<'a> {
    name: &'a str,
    group: &'a Group,
    /// The rule by which it was chosen, if the Service names none.
    by: Option<ChosenBy>,
    is_multi_pool: bool,
}

/// A request with the groups that new addresses may come from.
struct Case<'a> {
    ledger: &'a Ledger,
    request: &'a Request,
    /// At least one. Some have a reason why they serve nobody, or not this Service.
    homes: Vec<Result<Home<'a>, Refusal>>,
    /// The Service is to have an address of each of them, not only of the first that can serve it.
    wants_each: bool,
    ambiguity: Option<Ambiguity>,
}

/// Results of a decision beside the addresses.
#[derive(Default)]
struct SideNotes {
    chosen: Option<Chosen>,
    shortfall: Option<Refusal>,
    /// Why some of several groups gave no address of a family.
    lacking: Vec<Refusal>,
}

/// Decides which addresses a Service shall have. `current` are those it has: they are kept for as long
/// as it asks for their families and does not insist on others, whatever became of their group; unless it
/// asks to be decided about again, which gives up those that its group would not give it today.
///
/// With multi-pool it gets one address of *every* range of the group. (Upstream leaves out ranges of a local
/// group whose subnet no live node advertises in its Lease. Here that is known to the agents' gossip alone,
/// which the allocator is no part of; a range more costs an address that nobody announces until a node of
/// its subnet joins, while an address that came and went with the nodes would change under the Service.)
///
/// # Errors
/// Why it gets none. What it has already is not taken away by an error.
pub fn decide(ledger: &Ledger, request: &Request, current: &[IpAddr]) -> Result<Grant, Refusal> {
    let Some(renumbered) = renumber::Renumbered::of(ledger, request, current) else {
        return choose(ledger, request, current);
    };
    let grant = choose(ledger, &renumbered.request, &renumbered.current)?;
    Ok(Grant {
        is_multi_pool: grant.is_multi_pool,
        chosen: grant.chosen,
        shortfall: grant.shortfall,
        ..keep(ledger, &request.service, renumbered.with_old(grant.addresses))
    })
}

/// Decides about a request without host parts, for a Service without addresses of old prefixes.
fn choose(ledger: &Ledger, request: &Request, current: &[IpAddr]) -> Result<Grant, Refusal> {
    let case = Case::new(ledger, request);
    if request.re_evaluate {
        // Without a group of its own there is nothing to move to.
        case.examine()?;
    }
    let mut addresses: Vec<IpAddr> = Vec::new();
    let mut findings = SideNotes::default();
    let families = case.wanted_families(current);
    for &family in &families {
        let of_family = |ip: &&IpAddr| Family::of(**ip) == family;
        let pins: Vec<IpAddr> = request.pinned.iter().filter(of_family).copied().collect();
        let held: Vec<IpAddr> = current.iter().filter(of_family).copied().collect();
        let found = if !pins.is_empty() {
            case.take_pinned(&pins, held, &mut findings)
        } else if case.wants_each {
            case.take_of_each(family, held, &mut findings)
        } else {
            case.take_of_first(family, held, &mut findings)
        };
        match found {
            Ok(found) => addresses.extend(found),
            // Not known yet: it is decided again when the answer is there.
            Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
            // A shortfall needs something to fall short of: another family that was had.
            Err(refusal) if request.may_degrade && families.len() > 1 => findings.shortfall = Some(refusal),
            Err(refusal) => return Err(refusal),
        }
    }
    if addresses.is_empty()
        && let Some(refusal) = findings.shortfall
    {
        return Err(refusal);
    }
    let lacks = |refusal: &Refusal| {
        // A group of one family does its part for a Service that has both.
        let serves_other = refusal.word() == "NoPoolOfFamily"
            && case
                .usable()
                .any(|home| refusal.group() == Some(home.name) && addresses.iter().any(|ip| case.has(home, *ip)));
        !serves_other
    };
    let lacking = findings.lacking.into_iter().find(lacks);
    let has_new = addresses.iter().any(|ip| !current.contains(ip));
    let is_of = |home: &&Home| addresses.iter().any(|ip| case.has(home, *ip));
    let home = case.usable().find(is_of).or_else(|| case.usable().next());
    Ok(Grant {
        is_multi_pool: home.is_some_and(|home| home.is_multi_pool),
        chosen: findings.chosen.filter(|_| has_new),
        shortfall: findings.shortfall.or(lacking),
        ..keep(ledger, &request.service, addresses)
    })
}

/// The grant of a Service that keeps these addresses, whatever it requests.
pub fn keep(ledger: &Ledger, service: &ServiceKey, addresses: Vec<IpAddr>) -> Grant {
    let origin = |ip: &IpAddr| {
        let reserved = ledger.offers().group_of(service, *ip);
        let origin = reserved.or_else(|| ledger.group_of(*ip));
        origin.map(ToOwned::to_owned)
    };
    let origins: Vec<Option<String>> = addresses.iter().map(origin).collect();
    let mut groups: Vec<String> = Vec::new();
    for name in origins.iter().flatten() {
        if !groups.contains(name) {
            groups.push(name.clone());
        }
    }
    let first = groups.first().and_then(|name| ledger.group(name));
    Grant {
        announce: first.map(|group| group.announce),
        skip_ipv6_dad: first.is_some_and(|group| group.skip_ipv6_dad),
        addresses,
        origins,
        groups,
        is_multi_pool: false,
        chosen: None,
        shortfall: None,
    }
}

/// A group by name, if this Service may use it. `pin` is the address that made it this group.
fn home<'a>(
    ledger: &'a Ledger,
    request: &Request,
    (name, by): (&'a str, Option<ChosenBy>),
    pin: Option<IpAddr>,
) -> Result<Home<'a>, Refusal> {
    ledger.namespaces().permit(&request.service.namespace, name, pin)?;
    let Some(group) = ledger.group(name) else {
        if let Some(why) = ledger.rejected(name) {
            return Err(Refusal::Rejected {
                group: name.to_owned(),
                why: why.to_owned(),
            });
        }
        return Err(Refusal::UnknownGroup {
            group: name.to_owned(),
            known: ledger.group_names().map(ToOwned::to_owned).collect(),
        });
    };
    // A provider knows its ranges and decides how many addresses there are to be.
    let has_ranges = request.pinned.is_empty() && !group.is_elsewhere();
    let is_multi_pool = has_ranges && request.multi_pool.unwrap_or(group.multi_pool);
    if is_multi_pool && group.balance_pools {
        return Err(Refusal::MultiPoolBalanced(name.to_owned()));
    }
    if is_multi_pool && request.claim.sharing.is_some() {
        return Err(Refusal::MultiPoolShared);
    }
    Ok(Home {
        name,
        group,
        by,
        is_multi_pool,
    })
}

impl<'a> Case<'a> {
    /// Finds the groups: that of the pinned address, those named, or those for the Service's labels and namespace.
    fn new(ledger: &'a Ledger, request: &'a Request) -> Self {
        let mut case = Self {
            ledger,
            request,
            homes: Vec::new(),
            wants_each: false,
            ambiguity: None,
        };
        let pin = request.pinned.iter().find_map(|ip| Some((*ip, ledger.pool_of(*ip)?.0)));
        if let Some((ip, group)) = pin {
            case.homes = vec![home(ledger, request, (group, None), Some(ip))];
        } else if !request.groups.is_empty() {
            let named = request.groups.iter();
            case.homes = named.map(|name| home(ledger, request, (name, None), None)).collect();
            case.wants_each = case.homes.len() > 1;
        } else {
            let namespaces = ledger.namespaces();
            match namespaces.choose(&request.service.namespace, &request.labels) {
                Ok(choice) => {
                    let groups = choice.groups.into_iter();
                    let homes = groups.map(|(name, by)| home(ledger, request, (name, Some(by)), None));
                    case.homes = homes.collect();
                    case.ambiguity = choice.ambiguity;
                    // There need not be a group `default` behind others.
                    if case.homes.len() > 1 {
                        case.homes
                            .pop_if(|last| matches!(last, Err(Refusal::UnknownGroup { .. })));
                    }
                }
                Err(refusal) => case.homes = vec![Err(refusal)],
            }
        }
        case
    }

    /// The groups that this Service may use.
    fn usable(&self) -> impl Iterator<Item = &Home<'a>> {
        self.homes.iter().flatten()
    }

    /// Checks that there is a group that may serve this Service.
    fn examine(&self) -> Result<(), Refusal> {
        let is_open = |home: &Result<Home, Refusal>| home.as_ref().is_ok_and(|home| !home.group.is_disabled);
        if self.homes.iter().any(is_open) {
            return Ok(());
        }
        match self.homes.first() {
            Some(Err(refusal)) => Err(refusal.clone()),
            Some(Ok(home)) => Err(Refusal::Disabled(home.name.to_owned())),
            None => Ok(()),
        }
    }

    /// Whether an address is one of a group, by its ranges or as its provider says.
    fn has(&self, home: &Home, ip: IpAddr) -> bool {
        let is_offered = self.ledger.offers().group_of(&self.request.service, ip) == Some(home.name);
        is_offered || home.group.pools().iter().any(|pool| pool.range.contains(ip))
    }

    /// The families to serve, in order. A Service that names none gets one address: of a pinned address's
    /// family, of what it has, or else of IPv6 before IPv4, whichever the group can give.
    fn wanted_families(&self, current: &[IpAddr]) -> Vec<Family> {
        if !self.request.families.is_empty() {
            return self.request.families.clone();
        }
        let mut told: Vec<Family> = Vec::new();
        for family in self.request.pinned.iter().map(|ip| Family::of(*ip)) {
            if !told.contains(&family) {
                told.push(family);
            }
        }
        if !told.is_empty() {
            return told;
        }
        if let Some(ip) = current.first() {
            return vec![Family::of(*ip)];
        }
        let can = |family: &Family| {
            self.usable()
                .any(|home| self.take_new(home, *family, &mut None).is_ok())
        };
        vec![[Family::V6, Family::V4].into_iter().find(can).unwrap_or(Family::V4)]
    }

    /// Takes the requested addresses. While one of several cannot be had, the Service keeps what it has besides.
    fn take_pinned(
        &self,
        pins: &[IpAddr],
        held: Vec<IpAddr>,
        findings: &mut SideNotes,
    ) -> Result<Vec<IpAddr>, Refusal> {
        let (mut taken, mut missing) = (Vec::new(), None);
        for pin in pins {
            let found = if held.contains(pin) {
                Ok(())
            } else {
                self.take_one_pinned(*pin)
            };
            match found {
                Ok(()) => taken.push(*pin),
                Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
                Err(refusal) => missing = missing.or(Some(refusal)),
            }
        }
        if let Some(refusal) = missing {
            if taken.is_empty() {
                return Err(refusal);
            }
            findings.lacking.push(refusal);
            taken.extend(held.into_iter().filter(|ip| !pins.contains(ip)));
        }
        Ok(taken)
    }

    fn take_one_pinned(&self, ip: IpAddr) -> Result<(), Refusal> {
        let Self { ledger, request, .. } = self;
        let Some((group, _)) = ledger.pool_of(ip) else {
            if let Some(group) = ledger.group_of_host_part(ip) {
                return Err(Refusal::NoPrefix(group.to_owned()));
            }
            let Some(home) = self.usable().find(|home| home.group.is_elsewhere()) else {
                let pools = ledger.pools(Family::of(ip));
                return Err(Refusal::NotInAnyGroup {
                    ip,
                    pools: pools.map(|(group, pool)| format!("{} ({group})", pool.text)).collect(),
                });
            };
            open(home.name, home.group)?;
            return offered::take(ledger, request, home.name, Family::of(ip), Some(ip)).map(drop);
        };
        let namespaces = ledger.namespaces();
        namespaces.permit(&request.service.namespace, group, Some(ip))?;
        if let Some(key) = request.claim.sharing_key() {
            let mut bound = ledger.all_bound_by_others(&request.service, &request.claim, Family::of(ip));
            if let Some(first) = bound.next()
                && first != ip
                && bound.all(|bound| bound != ip)
            {
                return Err(Refusal::BoundElsewhere {
                    key: key.to_owned(),
                    bound: first,
                    asked: ip,
                });
            }
        }
        ledger.check(ip, &request.service, &request.claim)?;
        ledger.group(group).map_or(Ok(()), |found| open(group, found))
    }

    /// Takes an address of every group. Addresses of groups that the Service does not name now stay behind the others, until it asks to
    /// be decided about again.
    fn take_of_each(
        &self,
        family: Family,
        held: Vec<IpAddr>,
        findings: &mut SideNotes,
    ) -> Result<Vec<IpAddr>, Refusal> {
        let (mut taken, mut refusals): (Vec<IpAddr>, Vec<Refusal>) = (Vec::new(), Vec::new());
        for home in &self.homes {
            let found = home.as_ref().map_err(Clone::clone).and_then(|home| {
                let mut own: Vec<IpAddr> = held.iter().copied().filter(|ip| self.has(home, *ip)).collect();
                if self.request.re_evaluate && !home.is_multi_pool {
                    own.truncate(1);
                }
                if own.is_empty() {
                    self.take_new(home, family, &mut findings.shortfall)
                } else {
                    self.take_more(home, family, own, &mut findings.shortfall)
                }
            });
            match found {
                Ok(found) => taken.extend(found.into_iter().filter(|ip| !taken.contains(ip)).collect::<Vec<_>>()),
                Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
                Err(refusal) => refusals.push(refusal),
            }
        }
        if !self.request.re_evaluate {
            let others = held.into_iter().filter(|ip| !taken.contains(ip));
            taken.extend(others.collect::<Vec<_>>());
        }
        if taken.is_empty() {
            return Err(self.none_of(refusals));
        }
        findings.lacking.extend(refusals);
        Ok(taken)
    }

    /// Takes an address of the first group that can serve the Service, unless it has one.
    fn take_of_first(
        &self,
        family: Family,
        mut held: Vec<IpAddr>,
        findings: &mut SideNotes,
    ) -> Result<Vec<IpAddr>, Refusal> {
        if self.request.re_evaluate {
            held = self.settled(family, &held);
        }
        if !held.is_empty() {
            let is_of = |home: &&Home| held.iter().any(|ip| self.has(home, *ip));
            let home = self.usable().find(is_of).or_else(|| self.usable().next());
            return match home {
                Some(home) => self.take_more(home, family, held, &mut findings.shortfall),
                None => Ok(held),
            };
        }
        let mut refusals: Vec<Refusal> = Vec::new();
        for home in &self.homes {
            let found = home
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|home| Ok((home.by, self.take_new(home, family, &mut findings.shortfall)?)));
            match found {
                Ok((by, found)) => {
                    if let (Some(by), None) = (by, &findings.chosen) {
                        findings.chosen = Some(Chosen {
                            by,
                            passed_over: refusals,
                            ambiguity: self.ambiguity.clone(),
                        });
                    }
                    return Ok(found);
                }
                Err(refusal @ Refusal::Awaited { .. }) => return Err(refusal),
                Err(refusal) => refusals.push(refusal),
            }
        }
        Err(self.none_of(refusals))
    }

    /// The addresses that stay though they are decided about again: those of the first group that can serve the Service today. The
    /// address of a sharing key stays until the last of the others has left it.
    fn settled(&self, family: Family, held: &[IpAddr]) -> Vec<IpAddr> {
        let Self { ledger, request, .. } = self;
        for home in self.usable().filter(|home| !home.group.is_disabled) {
            let stays = |ip: &IpAddr| self.has(home, *ip) || ledger.has_mates(*ip, &request.service, &request.claim);
            let most = if home.is_multi_pool { usize::MAX } else { 1 };
            let own: Vec<IpAddr> = held.iter().copied().filter(stays).take(most).collect();
            let found = self.take_new(home, family, &mut None);
            if !own.is_empty() || matches!(found, Ok(_) | Err(Refusal::Awaited { .. })) {
                return own;
            }
        }
        Vec::new()
    }

    /// The refusal if no group can serve the Service.
    fn none_of(&self, mut refusals: Vec<Refusal>) -> Refusal {
        let mut known: Vec<Refusal> = Vec::new();
        refusals.retain(|refusal| {
            let is_new = !known.contains(refusal);
            known.push(refusal.clone());
            is_new
        });
        match refusals.pop() {
            Some(only) if refusals.is_empty() => only,
            last => Refusal::NoneOf {
                service: self.request.service.clone(),
                refusals: refusals.into_iter().chain(last).collect(),
            },
        }
    }

    /// New addresses of a group: one, or one of every range.
    fn take_new(&self, home: &Home, family: Family, full: &mut Option<Refusal>) -> Result<Vec<IpAddr>, Refusal> {
        open(home.name, home.group)?;
        if home.is_multi_pool {
            self.take_each(home, family, Vec::new(), full)
        } else {
            self.take_any(home, family)
        }
    }

    /// The addresses that a Service has, and new ones of ranges that it has none of, if it is to have one of each.
    fn take_more(
        &self,
        home: &Home,
        family: Family,
        held: Vec<IpAddr>,
        full: &mut Option<Refusal>,
    ) -> Result<Vec<IpAddr>, Refusal> {
        if home.is_multi_pool && !home.group.is_disabled {
            self.take_each(home, family, held, full)
        } else {
            Ok(held)
        }
    }

    fn take_any(&self, home: &Home, family: Family) -> Result<Vec<IpAddr>, Refusal> {
        let Self { ledger, request, .. } = self;
        let bound = || ledger.all_bound_by_others(&request.service, &request.claim, family);
        // With several groups there is an address of each to share.
        let elsewhere = || bound().next().filter(|_| !self.wants_each);
        if let Some(bound) = bound().find(|ip| self.has(home, *ip)).or_else(elsewhere) {
            if let Some((group, _)) = ledger.pool_of(bound) {
                let namespaces = ledger.namespaces();
                namespaces.permit(&request.service.namespace, group, Some(bound))?;
            }
            ledger.check(bound, &request.service, &request.claim)?;
            let origin = ledger.origin(bound);
            if let Some((name, group)) = origin.and_then(|name| Some((name, ledger.group(name)?))) {
                open(name, group)?;
                if group.is_elsewhere() {
                    // Its provider is told of each Service that shares it, and says where the others are.
                    return offered::take(ledger, request, name, family, None);
                }
            }
            return Ok(vec![bound]);
        }
        if home.group.is_elsewhere() {
            return offered::take(ledger, request, home.name, family, None);
        }
        let free = ledger.lowest_free(home.name, family);
        let free = free.ok_or_else(|| self.none_free(home, family))?;
        Ok(vec![free])
    }

    /// One address of every range that has one, those it holds where it holds them. Addresses that no range has
    /// any more stay behind the others. `full` tells of the ranges without a free one.
    fn take_each(
        &self,
        home: &Home,
        family: Family,
        held: Vec<IpAddr>,
        full: &mut Option<Refusal>,
    ) -> Result<Vec<IpAddr>, Refusal> {
        let (mut taken, mut ranges) = (Vec::new(), Vec::new());
        for (pool, free) in self.ledger.ranges(home.name, family) {
            let before = taken.len();
            taken.extend(held.iter().copied().filter(|ip| pool.range.contains(*ip)));
            if taken.len() == before {
                match free {
                    Some(ip) => taken.push(ip),
                    None => ranges.push(pool.text.clone()),
                }
            }
        }
        taken.extend(
            held.into_iter()
                .filter(|ip| !home.group.pools().iter().any(|pool| pool.range.contains(*ip))),
        );
        if taken.is_empty() {
            return Err(self.none_free(home, family));
        }
        if !ranges.is_empty() {
            *full = Some(Refusal::RangesFull {
                group: home.name.to_owned(),
                ranges,
            });
        }
        Ok(taken)
    }

    fn none_free(&self, home: &Home, family: Family) -> Refusal {
        let Self { ledger, request, .. } = self;
        let (group, service) = (home.name.to_owned(), request.service.clone());
        if home.group.pools().iter().all(|pool| pool.range.family() != family) {
            if family == Family::V6 && !home.group.following.pools.is_empty() {
                return Refusal::NoPrefix(group);
            }
            return Refusal::NoFamily { group, family, service };
        }
        let usage = ledger.usage(home.name, family);
        let holders = ledger.holders_in(home.name, family, sentence::LISTED + 1);
        Refusal::Exhausted {
            family,
            used: usage.used,
            holders: Others::seen_by(&service, &holders).into(),
            left_out: usage.left_out,
            strangers: ledger.strangers_in(home.name, family, sentence::LISTED + 1).into(),
            group,
            service,
        }
    }
}

/// Checks that a group assigns addresses.
fn open(name: &str, group: &Group) -> Result<(), Refusal> {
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

    const DUAL: &str = "{announce: Auto, local: {v4pool: {pool: 10.0.0.1-10.0.0.3, subnet: 10.0.0.0/24}, v6pool: {pool: fd00::1-fd00::3, subnet: fd00::/64}}}";
    const V4: &str = "remote: {v4pool: {pool: 10.1.0.1-10.1.0.1, subnet: 10.1.0.0/24}}";

    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        ledger.set_groups(groups(&[("default", DUAL), ("v4", V4)]));
        ledger
    }

    pub(crate) fn request(name: &str, group: &str, families: &[Family]) -> Request {
        Request {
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
            remarks: Vec::new(),
        }
    }

    fn ips(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| ip(text)).collect()
    }

    /// Decides and, on success, writes it into the ledger, as the controller does.
    fn run(ledger: &mut Ledger, request: &Request) -> Result<Vec<IpAddr>, String> {
        let current = ledger.addresses_of(&request.service).to_vec();
        let grant = decide(ledger, request, &current).map_err(|refusal| refusal.to_string())?;
        ledger.hold(&request.service, &grant.addresses, &request.claim);
        Ok(grant.addresses)
    }

    #[test]
    fn one_address_of_each_family_in_the_order_asked() {
        use Family::{V4, V6};
        for (families, expected) in [
            (vec![V4], vec!["10.0.0.1"]),
            (vec![V6], vec!["fd00::1"]),
            (vec![V4, V6], vec!["10.0.0.1", "fd00::1"]),
            (vec![V6, V4], vec!["fd00::1", "10.0.0.1"]),
            (vec![], vec!["fd00::1"]),
        ] {
            let got = decide(&ledger(), &request("a", "default", &families), &[]).unwrap();
            assert_eq!(got.addresses, ips(&expected), "{families:?}");
            assert_eq!(got.groups, ["default"]);
            assert_eq!(got.announce, Some(Announce::Auto));
        }
    }

    #[test]
    fn families_come_and_go_without_touching_the_other_address() {
        use Family::{V4, V6};
        let mut ledger = ledger();
        run(&mut ledger, &request("other", "default", &[V4, V6])).unwrap();
        assert_eq!(
            run(&mut ledger, &request("a", "default", &[V4])).unwrap(),
            ips(&["10.0.0.2"])
        );
        assert_eq!(
            run(&mut ledger, &request("a", "default", &[V4, V6])).unwrap(),
            ips(&["10.0.0.2", "fd00::2"])
        );
        assert_eq!(
            run(&mut ledger, &request("a", "default", &[V6])).unwrap(),
            ips(&["fd00::2"])
        );
        assert_eq!(ledger.lowest_free("default", V4), Some(ip("10.0.0.2")));
    }

    #[test]
    fn prefer_dual_stack_takes_what_there_is_and_says_what_is_missing() {
        let mut asked = request("a", "v4", &[Family::V4, Family::V6]);
        assert!(decide(&ledger(), &asked, &[]).is_err());
        asked.may_degrade = true;
        let grant = decide(&ledger(), &asked, &[]).unwrap();
        assert_eq!(grant.addresses, ips(&["10.1.0.1"]));
        assert!(grant.shortfall.unwrap().to_string().contains("no IPv6 range"));
        let mut full = ledger();
        run(&mut full, &request("b", "v4", &[Family::V4])).unwrap();
        assert!(decide(&full, &asked, &[]).is_err(), "nothing at all is no shortfall");
    }

    #[test]
    fn a_pinned_address_decides_the_group() {
        let mut asked = request("a", "default", &[Family::V4]);
        asked.pinned = ips(&["10.1.0.1"]);
        let grant = decide(&ledger(), &asked, &[]).unwrap();
        assert_eq!(
            (grant.addresses, grant.groups),
            (ips(&["10.1.0.1"]), vec!["v4".to_owned()])
        );
    }

    #[test]
    fn a_pinned_pair_and_a_pinned_half_both_work() {
        let mut ledger = ledger();
        let mut pair = request("pair", "default", &[Family::V4, Family::V6]);
        pair.pinned = ips(&["fd00::3", "10.0.0.3"]);
        assert_eq!(run(&mut ledger, &pair).unwrap(), ips(&["10.0.0.3", "fd00::3"]));
        let mut half = request("half", "v4", &[Family::V4, Family::V6]);
        half.pinned = ips(&["10.0.0.2"]);
        assert_eq!(run(&mut ledger, &half).unwrap(), ips(&["10.0.0.2", "fd00::1"]));
        assert_eq!(
            run(&mut ledger, &half).unwrap(),
            ips(&["10.0.0.2", "fd00::1"]),
            "and it stays so"
        );
    }

    #[test]
    fn a_changed_pin_moves_the_service_and_a_bad_one_does_not() {
        let mut ledger = ledger();
        let mut asked = request("a", "default", &[Family::V4]);
        assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&["10.0.0.1"]));
        asked.pinned = ips(&["10.0.0.3"]);
        assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&["10.0.0.3"]));
        asked.pinned = ips(&["192.0.2.1"]);
        assert_eq!(
            run(&mut ledger, &asked).unwrap_err(),
            "\"192.0.2.1\" does not belong to any group: request one of 10.0.0.1-10.0.0.3 (default), 10.1.0.1-10.1.0.1 (v4)"
        );
        assert_eq!(ledger.addresses_of(&asked.service), ips(&["10.0.0.3"]));
    }

    #[test]
    fn a_group_that_is_gone_takes_no_address_with_it() {
        let mut ledger = ledger();
        let asked = request("a", "v4", &[Family::V4]);
        run(&mut ledger, &asked).unwrap();
        ledger.set_groups(groups(&[]));
        let grant = decide(&ledger, &asked, &ips(&["10.1.0.1"])).unwrap();
        assert_eq!((grant.addresses, grant.groups.len()), (ips(&["10.1.0.1"]), 0));
    }

    #[test]
    fn re_evaluation_moves_what_the_group_would_not_give_today() {
        let mut ledger = ledger();
        let mut asked = request("a", "v4", &[Family::V4]);
        run(&mut ledger, &asked).unwrap();
        let other = [("v4", "remote: {v4pool: {pool: 10.2.0.5-10.2.0.9, subnet: 10.2.0.0/24}}")];
        ledger.set_groups(groups(&other));
        assert_eq!(
            run(&mut ledger, &asked).unwrap(),
            ips(&["10.1.0.1"]),
            "unasked it stays"
        );
        asked.re_evaluate = true;
        assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&["10.2.0.5"]));
        assert_eq!(
            run(&mut ledger, &asked).unwrap(),
            ips(&["10.2.0.5"]),
            "once there it stays"
        );
        ledger.set_groups(groups(&[]));
        assert!(run(&mut ledger, &asked).is_err());
        assert_eq!(
            ledger.addresses_of(&asked.service),
            ips(&["10.2.0.5"]),
            "nothing to move to"
        );
    }

    #[test]
    fn re_evaluation_goes_to_the_group_that_is_named_now() {
        let mut ledger = ledger();
        let mut asked = request("a", "default", &[Family::V4]);
        run(&mut ledger, &asked).unwrap();
        asked.groups = vec!["v4".into()];
        assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&["10.0.0.1"]));
        asked.re_evaluate = true;
        assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&["10.1.0.1"]));
        run(&mut ledger, &request("b", "default", &[Family::V4])).unwrap();
        let mut late = request("b", "v4", &[Family::V4]);
        late.re_evaluate = true;
        assert!(run(&mut ledger, &late).is_err(), "the other group is full");
        assert_eq!(ledger.addresses_of(&late.service), ips(&["10.0.0.1"]));
    }

    #[test]
    fn confinement_holds_for_new_addresses_and_takes_none_away() {
        let mut ledger = ledger();
        let asked = request("a", "v4", &[Family::V4]);
        run(&mut ledger, &asked).unwrap();
        let own = DUAL.replacen(
            "announce",
            "namespaces: [default], enforceNamespaces: true, announce",
            1,
        );
        ledger.set_groups(groups(&[("own", &own), ("v4", V4)]));
        assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&["10.1.0.1"]));
        let denied = "namespace denied: namespace \"default\" may only use [own], not ServiceGroup \"v4\"";
        assert_eq!(
            run(&mut ledger, &request("b", "v4", &[Family::V4])).unwrap_err(),
            denied
        );
        let mut unnamed = request("b", "v4", &[Family::V4]);
        unnamed.groups.clear();
        assert_eq!(run(&mut ledger, &unnamed).unwrap(), ips(&["10.0.0.1"]));
        unnamed.pinned = ips(&["10.1.0.1"]);
        assert_eq!(run(&mut ledger, &unnamed).unwrap_err(), format!("10.1.0.1: {denied}"));
    }

    const MANY: &str = "remote: {multiPool: true, v4pools: [{pool: 10.3.0.1, subnet: 10.3.0.0/24}, {pool: 10.4.0.1-10.4.0.9, subnet: 10.4.0.0/24}], v6pool: {pool: fd03::1, subnet: fd03::/64}}";

    #[test]
    fn multi_pool_gives_one_address_of_every_range() {
        let mut ledger = ledger();
        ledger.set_groups(groups(&[("many", MANY)]));
        let both = [Family::V4, Family::V6];
        let all = ips(&["10.3.0.1", "10.4.0.1", "fd03::1"]);
        assert_eq!(run(&mut ledger, &request("a", "many", &both)).unwrap(), all);
        let second = request("b", "many", &[Family::V4]);
        let grant = decide(&ledger, &second, &[]).unwrap();
        assert_eq!(grant.addresses, ips(&["10.4.0.2"]));
        assert!(
            grant
                .shortfall
                .unwrap()
                .to_string()
                .starts_with("no free address in 10.3.0.1 of pool \"many\"")
        );
        run(&mut ledger, &second).unwrap();
        ledger.release(&service("a"));
        assert_eq!(
            run(&mut ledger, &second).unwrap(),
            ips(&["10.3.0.1", "10.4.0.2"]),
            "it gets what came free"
        );
        ledger.set_groups(groups(&[("many", &MANY.replace("multiPool: true, ", ""))]));
        assert_eq!(
            run(&mut ledger, &second).unwrap().len(),
            2,
            "and keeps it when the group changes"
        );
        let again = Request {
            re_evaluate: true,
            ..second
        };
        assert_eq!(
            run(&mut ledger, &again).unwrap(),
            ips(&["10.3.0.1"]),
            "until it asks again"
        );
    }

    #[test]
    fn who_joins_a_sharing_key_moves_to_where_it_is_once_asked_to() {
        let mut ledger = ledger();
        let mut one = request("one", "default", &[Family::V4]);
        assert_eq!(run(&mut ledger, &one).unwrap(), ips(&["10.0.0.1"]));
        let two = Request {
            claim: claim("k", 81),
            ..request("two", "default", &[Family::V4])
        };
        assert_eq!(run(&mut ledger, &two).unwrap(), ips(&["10.0.0.2"]));
        one.claim = claim("k", 80);
        assert_eq!(
            run(&mut ledger, &one).unwrap(),
            ips(&["10.0.0.1"]),
            "addresses do not move"
        );
        one.groups = vec!["v4".into()];
        one.re_evaluate = true;
        assert_eq!(run(&mut ledger, &one).unwrap(), ips(&["10.0.0.2"]));
        // The last one on it may go where it likes.
        assert!(ledger.release(&service("two")));
        assert_ne!(run(&mut ledger, &one).unwrap(), ips(&["10.0.0.2"]));
    }

    #[test]
    fn multi_pool_is_switched_by_the_service_and_refused_where_it_cannot_be() {
        let mut ledger = ledger();
        let balanced = MANY.replace("multiPool", "balancePools");
        let plain = MANY.replace("multiPool: true, ", "");
        for (name, group, switch, key, expected) in [
            ("off by the Service", MANY, Some(false), "", Ok(1)),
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
                MANY,
                None,
                "k",
                Err(
                    "multi-pool allocation cannot be combined with IP sharing (annotation purelb.io/allow-shared-ip): remove it, or set purelb.io/multi-pool to \"false\"",
                ),
            ),
        ] {
            ledger.set_groups(groups(&[("many", group)]));
            let asked = Request {
                multi_pool: switch,
                claim: claim(key, 80),
                ..request("a", "many", &[Family::V4])
            };
            let got = decide(&ledger, &asked, &[]).map(|grant| grant.addresses.len());
            assert_eq!(
                got.map_err(|refusal| refusal.to_string()),
                expected.map_err(ToOwned::to_owned),
                "{name}"
            );
        }
    }

    #[test]
    fn a_key_keeps_its_services_on_one_address_and_reports_port_conflicts() {
        let mut ledger = ledger();
        let shared = |name: &str, port| Request {
            claim: claim("k", port),
            ..request(name, "default", &[Family::V4])
        };
        assert_eq!(run(&mut ledger, &shared("a", 80)).unwrap(), ips(&["10.0.0.1"]));
        assert_eq!(run(&mut ledger, &shared("b", 81)).unwrap(), ips(&["10.0.0.1"]));
        assert_eq!(
            run(&mut ledger, &shared("c", 80)).unwrap_err(),
            "port TCP/80 on \"10.0.0.1\" is already in use by default/a: use another port, or another key in purelb.io/allow-shared-ip"
        );
        let mut elsewhere = shared("c", 82);
        elsewhere.pinned = ips(&["10.0.0.2"]);
        assert_eq!(
            run(&mut ledger, &elsewhere).unwrap_err(),
            "sharing key \"k\" is bound to 10.0.0.1, cannot use 10.0.0.2: request 10.0.0.1, or use another key"
        );
    }

    /// Three small pools that are open to all, and the default.
    fn ordered(rules: [&str; 4]) -> Ledger {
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
    fn a_service_that_names_no_group_gets_the_next_pool_when_one_is_full_and_keeps_its_address() {
        let mut ledger = ordered(["order: 2", "order: 1", "order: 3, disabled: true", ""]);
        for (name, expected, passed_over) in [
            ("s1", "10.1.0.1", ""),
            ("s2", "10.0.0.1", "\"b\" is full"),
            ("s3", "10.3.0.1", "\"b\" is full, \"a\" is full"),
        ] {
            let asked = request(name, "", &[Family::V4]);
            let grant = decide(&ledger, &asked, &[]).unwrap();
            let chosen = grant.chosen.unwrap();
            assert_eq!((grant.addresses, chosen.ambiguity), (ips(&[expected]), None));
            assert_eq!(crate::allocation::refusal::brief(&chosen.passed_over), passed_over);
            run(&mut ledger, &asked).unwrap();
        }
        let last = decide(&ledger, &request("s4", "", &[Family::V4]), &[]).unwrap_err();
        assert_eq!((last.word(), last.reason()), ("PoolExhausted", "exhausted"));
        assert_eq!(
            last.to_string(),
            "no ServiceGroup can serve default/s4: \"b\" is full, \"a\" is full, \"default\" is full; name another one in \
             purelb.io/service-group, or add a range to one of these"
        );
        ledger.release(&service("s1"));
        let mut moved = request("s3", "", &[Family::V4]);
        assert_eq!(
            run(&mut ledger, &moved).unwrap(),
            ips(&["10.3.0.1"]),
            "unasked it stays"
        );
        moved.re_evaluate = true;
        assert_eq!(run(&mut ledger, &moved).unwrap(), ips(&["10.1.0.1"]));
    }

    #[test]
    fn each_family_comes_from_the_first_pool_that_has_it() {
        let mut ledger = Ledger::default();
        let v6 = "{order: 1, remote: {v6pool: {pool: fd01::1, subnet: fd01::/64}}}";
        ledger.set_groups(groups(&[("default", DUAL), ("v6", v6)]));
        let both = request("a", "", &[Family::V4, Family::V6]);
        assert_eq!(run(&mut ledger, &both).unwrap(), ips(&["10.0.0.1", "fd01::1"]));
        let both = request("b", "", &[Family::V4, Family::V6]);
        assert_eq!(run(&mut ledger, &both).unwrap(), ips(&["10.0.0.2", "fd00::1"]));
    }

    #[test]
    fn a_disabled_group_gives_out_nothing_and_takes_nothing_away() {
        let mut ledger = ordered(["", "", "", ""]);
        let named = request("old", "a", &[Family::V4]);
        run(&mut ledger, &named).unwrap();
        let unnamed = request("unnamed", "", &[Family::V4]);
        run(&mut ledger, &unnamed).unwrap();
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
        for (mut asked, address) in held {
            assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&[address]));
            asked.re_evaluate = true;
            let refused = run(&mut ledger, &asked).unwrap_err();
            assert!(refused.ends_with("is disabled: use another ServiceGroup, or remove spec.disabled from this one"));
            assert_eq!(ledger.addresses_of(&asked.service), ips(&[address]));
        }
        let mut pinned = request("new", "b", &[Family::V4]);
        for (asked, expected) in [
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
            let got = decide(&ledger, &asked, &[]).map(|grant| grant.addresses);
            match (got, expected) {
                (Ok(got), Ok(expected)) => assert_eq!(got, ips(&[expected])),
                (Err(got), Err(expected)) => assert!(got.to_string().starts_with(expected), "{got}"),
                other => panic!("{other:?}"),
            }
        }
        // A Service that names none moves out of a disabled group when asked to, if there is another.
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
        let again = Request {
            re_evaluate: true,
            ..unnamed
        };
        assert_eq!(run(&mut ledger, &again).unwrap(), ips(&["10.1.0.1"]));
    }

    #[test]
    fn a_service_with_several_groups_gets_an_address_of_each_and_new_ones_when_there_are_some() {
        let mut ledger = ordered(["", "", "", ""]);
        let named = |name: &str, names: &[&str]| Request {
            groups: names.iter().map(|name| (*name).to_owned()).collect(),
            ..request(name, "", &[Family::V4])
        };
        let asked = named("s1", &["b", "a"]);
        assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&["10.1.0.1", "10.0.0.1"]));
        assert_eq!(
            run(&mut ledger, &asked).unwrap(),
            ips(&["10.1.0.1", "10.0.0.1"]),
            "and keeps them"
        );
        // One is full, and one does not exist.
        for (groups, missing) in [(["c", "a"], "pool \"a\" exhausted"), (["c", "x"], "unknown pool \"x\"")] {
            let grant = decide(&ledger, &named("s2", &groups), &[]).unwrap();
            assert_eq!(grant.addresses, ips(&["10.2.0.1"]));
            assert!(grant.shortfall.unwrap().to_string().starts_with(missing));
        }
        run(&mut ledger, &named("s2", &["c", "a"])).unwrap();
        assert!(decide(&ledger, &named("s3", &["c", "a"]), &[]).is_err());
        ledger.release(&service("s1"));
        let both = ips(&["10.2.0.1", "10.0.0.1"]);
        assert_eq!(run(&mut ledger, &named("s2", &["c", "a"])).unwrap(), both);
        // An address stays until the Service asks to be decided about again.
        assert_eq!(run(&mut ledger, &named("s2", &["a"])).unwrap(), both);
        let again = Request {
            re_evaluate: true,
            ..named("s2", &["a", "b"])
        };
        assert_eq!(run(&mut ledger, &again).unwrap(), ips(&["10.0.0.1", "10.1.0.1"]));
    }

    #[test]
    fn groups_of_one_family_each_serve_a_service_with_both() {
        let mut ledger = Ledger::default();
        let v6 = "remote: {v6pool: {pool: fd01::1, subnet: fd01::/64}}";
        ledger.set_groups(groups(&[("v4", V4), ("v6", v6)]));
        let asked = |families: &[Family]| Request {
            groups: vec!["v4".into(), "v6".into()],
            ..request("a", "", families)
        };
        let both = decide(&ledger, &asked(&[Family::V4, Family::V6]), &[]).unwrap();
        assert_eq!((both.addresses, both.shortfall), (ips(&["10.1.0.1", "fd01::1"]), None));
        let one = decide(&ledger, &asked(&[Family::V4]), &[]).unwrap();
        assert!(
            one.shortfall
                .unwrap()
                .to_string()
                .starts_with("pool \"v6\" has no IPv4 range")
        );
    }

    #[test]
    fn services_share_an_address_of_each_of_their_groups() {
        let mut ledger = ordered(["", "", "", ""]);
        for (name, names, port, expected) in [
            ("s1", ["a", "b"], 80, ["10.0.0.1", "10.1.0.1"]),
            ("s2", ["b", "a"], 81, ["10.1.0.1", "10.0.0.1"]),
            ("s3", ["a", "c"], 82, ["10.0.0.1", "10.2.0.1"]),
        ] {
            let asked = Request {
                groups: names.map(ToOwned::to_owned).into(),
                claim: claim("k", port),
                ..request(name, "", &[Family::V4])
            };
            assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&expected), "{name}");
        }
        let one = Request {
            claim: claim("k", 83),
            ..request("s4", "b", &[Family::V4])
        };
        assert_eq!(run(&mut ledger, &one).unwrap(), ips(&["10.1.0.1"]));
        let pinned = Request {
            pinned: ips(&["10.2.0.1", "10.0.0.1"]),
            claim: claim("k", 84),
            ..request("s5", "", &[Family::V4])
        };
        assert_eq!(run(&mut ledger, &pinned).unwrap(), ips(&["10.2.0.1", "10.0.0.1"]));
    }

    #[test]
    fn several_addresses_are_pinned_and_one_that_is_taken_moves_nothing() {
        let mut ledger = ledger();
        run(&mut ledger, &request("other", "default", &[Family::V4])).unwrap();
        let mut asked = request("a", "", &[Family::V4]);
        asked.pinned = ips(&["10.0.0.3", "10.1.0.1"]);
        assert_eq!(run(&mut ledger, &asked).unwrap(), asked.pinned);
        asked.pinned = ips(&["10.0.0.3", "10.0.0.1"]);
        let grant = decide(&ledger, &asked, &ips(&["10.0.0.3", "10.1.0.1"])).unwrap();
        assert_eq!(grant.addresses, ips(&["10.0.0.3", "10.1.0.1"]), "it keeps what it has");
        assert_eq!(grant.shortfall.unwrap().word(), "SharingKeyConflict");
        ledger.release(&service("other"));
        assert_eq!(run(&mut ledger, &asked).unwrap(), asked.pinned);
    }

    #[test]
    fn a_rejected_group_is_told_from_one_that_is_not_there() {
        let mut ledger = ledger();
        ledger.set_rejected(
            [(
                "bad".to_owned(),
                "Pool overlaps with already defined pool \"v4\"".to_owned(),
            )]
            .into(),
        );
        assert_eq!(
            run(&mut ledger, &request("a", "bad", &[Family::V4])).unwrap_err(),
            "no usable pool: ServiceGroup \"bad\" assigns no addresses: Pool overlaps with already defined pool \"v4\""
        );
    }

    #[test]
    fn an_address_of_no_group_is_answered_with_what_there_is() {
        let mut ledger = ledger();
        for (pin, sentence) in [
            (
                "10.9.9.9",
                "\"10.9.9.9\" does not belong to any group: request one of 10.0.0.1-10.0.0.3 (default), 10.1.0.1-10.1.0.1 (v4)",
            ),
            (
                "fd09::",
                "\"fd09::\" does not belong to any group: request one of fd00::1-fd00::3 (default)",
            ),
        ] {
            let mut asked = request("a", "default", &[]);
            asked.pinned = ips(&[pin]);
            assert_eq!(run(&mut ledger, &asked).unwrap_err(), sentence);
        }
    }

    #[test]
    fn refusals_name_the_group_and_the_way_out() {
        let mut ledger = ledger();
        run(&mut ledger, &request("first", "v4", &[Family::V4])).unwrap();
        for (group, family, sentence) in [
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
            assert_eq!(run(&mut ledger, &request("a", group, &[family])).unwrap_err(), sentence);
        }
    }

    const EXT: &str = "external: {provider: Acme, announce: remote}";

    fn with_ext(offered: &[&str]) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.set_groups(groups(&[("default", DUAL), ("ext", EXT)]));
        ledger.offers_mut().account_mut(&service("a"), "ext").addresses = ips(offered);
        ledger
    }

    #[test]
    fn an_address_from_elsewhere_is_awaited_until_it_is_offered() {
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
                let asked = Request {
                    may_degrade,
                    ..request("a", "ext", families)
                };
                let got = decide(&with_ext(offered), &asked, &[]).map(|grant| {
                    assert_eq!(
                        (grant.groups, grant.announce),
                        (vec!["ext".to_owned()], Some(Announce::Remote))
                    );
                    grant.addresses
                });
                assert_eq!(
                    got,
                    expected.map(ips).ok_or_else(|| awaited.clone()),
                    "{offered:?} {families:?}"
                );
            }
        }
    }

    #[test]
    fn an_offer_that_is_anothers_is_not_taken() {
        let mut ledger = with_ext(&["10.9.0.1"]);
        ledger.hold(&service("b"), &ips(&["10.9.0.1"]), &claim("", 80));
        let asked = request("a", "ext", &[Family::V4]);
        assert_eq!(
            run(&mut ledger, &asked).unwrap_err(),
            "pool \"ext\": its provider \"Acme\" gave 10.9.0.1, which is in use by default/b; correct its records"
        );
        let mut ledger = with_ext(&["10.0.0.2"]);
        assert_eq!(
            run(&mut ledger, &asked).unwrap_err(),
            "pool \"ext\": its provider \"Acme\" gave 10.0.0.2, which is in a range of ServiceGroup \"default\"; \
             take it out of one of them"
        );
    }

    #[test]
    fn what_was_taken_from_elsewhere_stays_whatever_becomes_of_the_group() {
        let mut ledger = with_ext(&["10.9.0.1"]);
        let mut asked = request("a", "ext", &[Family::V4]);
        run(&mut ledger, &asked).unwrap();
        ledger.set_groups(groups(&[("default", DUAL)]));
        let grant = decide(&ledger, &asked, &ips(&["10.9.0.1"])).unwrap();
        assert_eq!((grant.addresses, grant.announce), (ips(&["10.9.0.1"]), None));
        ledger.set_groups(groups(&[("default", DUAL), ("ext", EXT)]));
        asked.re_evaluate = true;
        assert_eq!(
            run(&mut ledger, &asked).unwrap(),
            ips(&["10.9.0.1"]),
            "it is at home there"
        );
        asked.groups = vec!["default".into()];
        assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&["10.0.0.1"]));
    }

    #[test]
    fn a_stated_address_is_asked_for_where_no_range_has_it() {
        let mut ledger = with_ext(&["10.9.0.7"]);
        let mut asked = request("a", "ext", &[Family::V4]);
        asked.pinned = ips(&["10.9.0.7"]);
        assert_eq!(run(&mut ledger, &asked).unwrap(), ips(&["10.9.0.7"]));
        asked.pinned = ips(&["10.9.0.8"]);
        assert_eq!(
            decide(&ledger, &asked, &[]).unwrap_err(),
            Refusal::Awaited { group: "ext".into() }
        );
        asked.groups.clear();
        assert_eq!(
            run(&mut ledger, &asked).unwrap_err(),
            "\"10.9.0.8\" does not belong to any group: request one of 10.0.0.1-10.0.0.3 (default)"
        );
    }
}
