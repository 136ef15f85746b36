//! Finds settings that don't match a Service's addresses, and explains how to apply them.
//!
//! A Service keeps its addresses until it requests different ones, so changing its labels, sharing key or
//! `purelb.io/multi-pool` may have no effect. The Service's condition, its event and the kubectl plugin all show the
//! explanation that this module builds.

use std::net::IpAddr;

use crds::event::{Notice, Reason};
use crds::service::{allocated_from, annotation};
use crds::{Family, annotations, source_ranges};
use k8s_openapi::api::core::v1::Service;

use super::patch::grant_record;
use crate::allocation::decide::{AddressGrant, check_group};
use crate::allocation::foreign_request::ForeignRequest;
use crate::allocation::groups::selection::SelectionRule;
use crate::allocation::ledger::Ledger;
use crate::allocation::message_parts::{join_all, join_limited};
use crate::allocation::refusal::Refusal;
use crate::allocation::request::AddressRequest;
use crate::allocation::service_request::group_edit::GroupAnnotation;
use crate::allocation::service_request::reservation::ReservedRequest;
use crate::lists::parse_valid;

/// The settings of a Service that have no effect on its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnappliedSettings {
    /// Explains why the settings have no effect, and how to apply them.
    pub message: String,
    /// True if a setting that the user wrote has no effect. False if the only finding is that an identical new Service
    /// would get different addresses.
    pub is_requested: bool,
}

impl UnappliedSettings {
    /// Compares a request with the addresses granted to the Service. Returns `None` if they agree.
    pub fn find(ledger: &Ledger, service: &Service, request: &AddressRequest, grant: &AddressGrant) -> Option<Self> {
        let ctx = ComparedService {
            ledger,
            service,
            request,
            grant,
        };
        let foreign = ForeignRequest::new(service, ledger).describe_unapplied(request, grant);
        // The implied checks don't take an unapplied or removed annotation into account.
        let mismatch = foreign.or_else(|| ctx.check_removed_group());
        let implied = match mismatch {
            Some(_) => [None, None],
            None => [ctx.check_selected_groups(), ctx.check_surplus()],
        };
        let requested = [
            mismatch,
            ReservedRequest::new(service, ledger).warning,
            ctx.check_named_groups(),
            ctx.check_multi_pool(),
            ctx.check_sharing_key(),
            ctx.check_node_affinity(),
            ctx.check_external_ips(),
            ctx.check_restricted_external_ip(),
        ];
        let is_requested = requested.iter().any(Option::is_some);

        let message = join_all(requested.into_iter().chain(implied).flatten(), ". ");
        (!message.is_empty()).then_some(Self { message, is_requested })
    }

    pub fn to_event(&self) -> Notice {
        if self.is_requested {
            Notice::warning(Reason::AddressKept, &self.message)
        } else {
            Notice::normal(Reason::AddressKept, &self.message)
        }
    }
}

struct ComparedService<'a> {
    ledger: &'a Ledger,
    service: &'a Service,
    request: &'a AddressRequest,
    grant: &'a AddressGrant,
}

impl ComparedService<'_> {
    /// The Service's addresses that belong to a valid group, each with the group's name.
    fn grouped_addresses(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.grant
            .addresses
            .iter()
            .zip(&self.grant.origins)
            .filter_map(|(ip, origin)| Some((*ip, origin.as_deref()?)))
    }

    /// Tells the user how to move the Service from `ip` to the address that it would get today.
    fn next_step(&self, ip: IpAddr) -> &'static str {
        if self.request.claim.sharing.is_some() && !self.ledger.is_in_unnamed_group(ip, self.request) {
            "give all Services that share it a new key in purelb.io/allow-shared-ip, together with \
             purelb.io/re-evaluate=true. Set that annotation once, with kubectl"
        } else {
            "set the annotation purelb.io/re-evaluate=true once, with kubectl"
        }
    }

    /// Returns a message if the Service has an address from a group that isn't listed in its `purelb.io/service-group`
    /// annotation.
    fn check_named_groups(&self) -> Option<String> {
        let Self { ledger, request, .. } = self;
        let is_named = |group: &String| request.groups.contains(group);
        if request.groups.is_empty()
            || request.group_source.is_some()
            || self
                .grant
                .origins
                .iter()
                .all(|origin| origin.as_ref().is_some_and(is_named))
        {
            return None;
        }

        // If an address is no longer in any group, take the group's name from the Service's status. For an address
        // that was adopted from an earlier installation, take it from the `allocated-from` annotation.
        let adopted_from = || allocated_from(self.service).next().map(ToOwned::to_owned);
        let mut recorded = grant_record(self.service, self.grant)
            .addresses
            .into_iter()
            .map(|(ip, group)| (ip, group.or_else(adopted_from)));
        let (ip, origin) = recorded.find(|(_, group)| !group.as_ref().is_some_and(is_named))?;

        let origin = origin.map(|group| format!(" of ServiceGroup {group}"));
        let start = format!(
            "{ip}{} stays, although {} names {}",
            origin.unwrap_or_default(),
            annotations::SERVICE_GROUP,
            join_limited(&request.groups, ", ")
        );
        if !request.pinned.is_empty() && !request.has_reserved_pins() {
            let advice = "change or remove purelb.io/addresses or spec.loadBalancerIP, which take precedence";
            return Some(format!("{start}. To move it, {advice}"));
        }

        let mut refusals = request
            .groups
            .iter()
            .filter_map(|name| check_group(ledger, request, name).err());
        let annotation = GroupAnnotation::new(self.service, ledger);
        let is_edited = annotation.is_edited();
        Some(match refusals.next() {
            Some(refusal) if is_edited => format!("{start}: {refusal}. The Service moves once that is corrected"),
            None if is_edited && annotation.awaits_partners(request) => format!(
                "{start}, because other Services share it. They move together once that annotation has changed in \
                 all of them, and all can use the group. To move only this one, {}",
                self.next_step(ip)
            ),
            None if is_edited => format!("{start}. It is released once the Service has its new addresses"),
            Some(refusal) => format!("{start}: {refusal}. Correct that, and then {}", self.next_step(ip)),
            None => format!("{start}. To move it, {}", self.next_step(ip)),
        })
    }

    /// Returns a message if `purelb.io/service-group` was removed, and the Service can't get its group without it.
    fn check_removed_group(&self) -> Option<String> {
        let Self { ledger, request, .. } = self;
        let names_nothing = request.groups.is_empty() && request.pinned.is_empty();
        if !names_nothing || !GroupAnnotation::new(self.service, ledger).is_removed() {
            return None;
        }

        let groups = ledger.namespace_rules().group_names_for(request);
        let (ip, origin) = self
            .grouped_addresses()
            .find(|(_, origin)| groups.iter().all(|name| name != origin))?;
        Some(format!(
            "{ip} of ServiceGroup {origin} stays, although {} was removed, and the Service can't get that group \
             without it. Restore the annotation, or name another group there to move the Service",
            annotations::SERVICE_GROUP
        ))
    }

    /// Returns a message if the Service names no group, and has an address from a group that would no longer be
    /// selected for it.
    fn check_selected_groups(&self) -> Option<String> {
        let Self { ledger, request, .. } = self;
        if !request.groups.is_empty() || !request.pinned.is_empty() || ledger.group_names().nth(1).is_none() {
            return None;
        }

        let rules = ledger.namespace_rules();
        let candidates = rules.candidate_groups(&request.service.namespace, &request.labels);
        let mut groups = candidates.ok()?.groups;
        // Groups whose `serviceSelector` matches take precedence over all other groups.
        if matches!(groups.first(), Some((_, SelectionRule::Selector))) {
            groups.retain(|(_, rule)| *rule == SelectionRule::Selector);
        }

        let mut others = self.grouped_addresses().filter(|(ip, origin)| {
            groups.iter().all(|(name, _)| name != origin)
                && !ledger.has_sharing_partners(*ip, &request.service, &request.claim)
        });
        others.find_map(|(ip, origin)| {
            let first = groups
                .iter()
                .map(|(name, _)| *name)
                .find(|name| self.can_serve(name, Family::of(ip)))?;
            Some(format!(
                "{ip} of ServiceGroup {origin} stays, although the Service would use {first} today. To move it, {}",
                self.next_step(ip)
            ))
        })
    }

    fn can_serve(&self, name: &str, family: Family) -> bool {
        let has_family = self
            .ledger
            .group(name)
            .is_some_and(|group| group.is_external() || group.pools().iter().any(|pool| pool.range.family() == family));
        has_family && check_group(self.ledger, self.request, name).is_ok()
    }

    /// Returns a message if `purelb.io/multi-pool: "true"` can't add any addresses. Services with static IPs are
    /// skipped, because the `lint` module warns about them.
    fn check_multi_pool(&self) -> Option<String> {
        let Self { ledger, request, .. } = self;
        if request.multi_pool != Some(true) || !request.pinned.is_empty() {
            return None;
        }

        let (_, group) = self.grouped_addresses().next()?;
        let cause = match check_group(ledger, request, group) {
            Ok(true) => return None,
            Ok(false) => format!("the provider of ServiceGroup {group} decides the number of addresses"),
            Err(refusal) => refusal.to_string(),
        };
        Some(format!("{} has no effect: {cause}", annotations::MULTI_POOL))
    }

    /// Returns a message if the Service has several addresses from the same group and IP family, although it would get
    /// only one today.
    fn check_surplus(&self) -> Option<String> {
        let Self { ledger, request, .. } = self;
        if self.grant.addresses.len() < 2 {
            return None;
        }

        let mut seen = Vec::new();
        let mut in_pools = self.grouped_addresses().filter(|(ip, _)| ledger.pool_of(*ip).is_some());
        let (ip, group) = in_pools.find(|&(ip, group)| {
            let is_repeated = seen.contains(&(group, Family::of(ip)));
            seen.push((group, Family::of(ip)));
            is_repeated
                && !request.is_pinned(ip)
                && matches!(
                    check_group(ledger, request, group),
                    Ok(false) | Err(Refusal::MultiPoolShared)
                )
        })?;
        Some(format!(
            "{ip} stays, although the Service would get only one address of ServiceGroup {group} today. To release \
             it, set the annotation purelb.io/re-evaluate=true once, with kubectl"
        ))
    }

    /// Returns a message if another Service has the same sharing key but a different address. There is no message if
    /// this Service's static IP or named group explains the difference, or if it already shares its address.
    fn check_sharing_key(&self) -> Option<String> {
        let Self { ledger, request, .. } = self;
        let key = request.claim.binding_key()?;
        if !request.pinned.is_empty() {
            return None;
        }

        let could_replace = |own: IpAddr, other: IpAddr| {
            let groups = ledger.source_group(own).zip(ledger.source_group(other));
            Family::of(own) == Family::of(other)
                && (request.groups.is_empty() || groups.is_none_or(|(own_group, other_group)| own_group == other_group))
                && !ledger.has_sharing_partners(own, &request.service, &request.claim)
        };
        let (other, _) = ledger
            .partners_elsewhere(&request.service, &request.claim, &self.grant.addresses)
            .find(|(other, _)| self.grant.addresses.iter().any(|own| could_replace(*own, *other)))?;
        Some(format!(
            "Another Service with the sharing key \"{key}\" has {other}, and each keeps its address. If that is \
             intended, use different keys. To share one, request it in {} of all these Services",
            annotations::ADDRESSES
        ))
    }

    /// Returns a message if the node affinity annotation has no effect because the Service shares an address.
    fn check_node_affinity(&self) -> Option<String> {
        annotation(self.service, annotations::NODE_AFFINITY)?;
        let ip = self
            .grant
            .addresses
            .iter()
            .find(|ip| self.ledger.holder_count(**ip) > 1)?;
        Some(format!(
            "{} has no effect while other Services share {ip}: set preferredNodes in the ServiceGroup",
            annotations::NODE_AFFINITY
        ))
    }

    /// Returns a message if a Service with source ranges has its address only because `spec.externalIPs` lists it.
    fn check_restricted_external_ip(&self) -> Option<String> {
        let mut listed = parse_valid(self.service.spec.as_ref()?.external_ips.as_ref()?);
        let ip = listed.find(|ip: &IpAddr| self.grant.addresses.contains(ip) && !self.request.is_pinned(*ip))?;
        source_ranges::range_origin(self.service)?;
        Some(format!(
            "spec.externalIPs has {ip}, and proxies can skip the source ranges for that field. Request the address in \
             {} instead",
            annotations::ADDRESSES
        ))
    }

    /// Returns a message if `spec.externalIPs` lists a pool address that the Service neither holds nor requests.
    fn check_external_ips(&self) -> Option<String> {
        let listed = parse_valid(self.service.spec.as_ref()?.external_ips.as_ref()?);
        let mut missing =
            listed.filter(|ip: &IpAddr| !self.grant.addresses.contains(ip) && !self.request.is_pinned(*ip));
        let (ip, group) = missing.find_map(|ip| {
            // A node's own address is a valid external IP, and needs no announcement.
            let is_in_use = self.ledger.reserved().is_on_node(ip);
            Some((ip, self.ledger.pool_of(ip).filter(|_| !is_in_use)?.0))
        })?;
        Some(format!(
            "spec.externalIPs has {ip} of ServiceGroup {group}, but no node announces an address for that field. To \
             get it, request it in {}",
            annotations::ADDRESSES
        ))
    }
}
