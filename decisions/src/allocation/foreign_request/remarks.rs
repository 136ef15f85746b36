//! Warnings about MetalLB and Cilium annotations that have no effect. The suggested shell commands never include
//! annotation values, because those are untrusted input.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use crds::annotations::{
    ADDRESSES, ALLOW_SHARED_IP, ALLOW_SHARED_IP_NAMESPACES, MAX_USER_VALUE_BYTES, RE_EVALUATE, SERVICE_GROUP,
    is_too_long,
};
use crds::service::annotation;

use super::{ForeignAnnotation, ForeignRequest, foreign_annotations, has_pin, lists};
use crate::allocation::decide::{AddressGrant, check_group, decide_addresses};
use crate::allocation::message_parts::{join_limited, truncate_quoted};
use crate::allocation::refusal::Refusal;
use crate::allocation::request::{
    AddressRequest, SharingSettings, load_balancer_ip, named_groups, requested_addresses, requests_reevaluation,
    split_list,
};
use crate::lists::parse_valid;

fn is_same_list(first: &str, second: &str) -> bool {
    split_list(first).collect::<BTreeSet<_>>() == split_list(second).collect()
}

impl ForeignAnnotation<'_> {
    fn has_no_effect(self, cause: &str) -> String {
        let value = truncate_quoted(self.value);
        format!("{} is {value:?} and has no effect, because {cause}", self.key)
    }

    fn describe_mismatch(self, addresses: &[IpAddr]) -> String {
        let (addresses, value) = (join_limited(addresses, " and "), truncate_quoted(self.value));
        format!("The Service keeps {addresses}, although {} is {value:?}", self.key)
    }

    /// The warning for an annotation that is overridden by the setting `winner`. `command`, if given, is a shell
    /// command that makes the annotation take effect.
    fn is_overridden_by(self, winner: &str, command: Option<String>) -> String {
        let start = self.has_no_effect(&format!("{winner} takes precedence"));
        match command {
            Some(command) => format!("{start}. Remove it, or to use it, run this once: {command}"),
            None => format!("{start}. Remove it"),
        }
    }
}

impl ForeignRequest<'_> {
    /// Warnings about invalid or overridden annotations. Empty while another controller serves the Service, because
    /// that controller still uses the annotations.
    pub fn warnings(&self) -> Vec<String> {
        let annotations = [self.addresses, self.pool, self.sharing_key, self.namespaces];
        if annotations.iter().all(Option::is_none) || self.ledger.is_served_by_another(&self.key()) {
            return Vec::new();
        }

        let warnings = [
            self.static_ip_warning(),
            self.skipped_ip_warning(),
            self.pool_warning(),
            self.sharing_key_warning(),
            self.namespaces_warning(),
        ];
        let repeated = [ADDRESSES, SERVICE_GROUP, ALLOW_SHARED_IP, ALLOW_SHARED_IP_NAMESPACES].map(|equivalent| {
            let mut all = foreign_annotations(self.service, equivalent);
            let first = all.next()?;
            let other = all.find(|other| !is_same_list(other.value, first.value))?;
            Some(other.is_overridden_by(first.key, None))
        });
        warnings.into_iter().chain(repeated).flatten().collect()
    }

    /// The kubectl command that removes the `removed` annotations and triggers a re-evaluation.
    fn reevaluate_command(&self, removed: &[&str]) -> String {
        let present = removed.iter().filter(|key| annotation(self.service, key).is_some());
        let removals: Vec<String> = present.map(|key| format!("{key}- ")).collect();
        self.annotate_command(&format!("{}{RE_EVALUATE}=true", removals.concat()))
    }

    fn annotate_command(&self, changes: &str) -> String {
        let key = self.key();
        format!(
            "kubectl annotate service -n {} {} --overwrite {changes}",
            key.namespace, key.name
        )
    }

    fn static_ip_warning(&self) -> Option<String> {
        let foreign = self.addresses?;
        let pins = match self.parse_addresses()? {
            Ok(pins) => pins,
            Err(refusal) => return Some(format!("{} cannot be used: {refusal}", foreign.key)),
        };
        let is_outside = self.is_outside_named_groups(&pins);

        let Some(own) = requested_addresses(self.service) else {
            return is_outside.then(|| {
                let start = foreign.has_no_effect(&format!("that is outside the ServiceGroups in {SERVICE_GROUP}"));
                let command = self.reevaluate_command(&[SERVICE_GROUP]);
                format!("{start}. Remove it, or to use it, run this once: {command}")
            });
        };
        let own: Vec<IpAddr> = parse_valid(split_list(own)).collect();
        if pins.iter().all(|pin| lists(&own, *pin)) {
            return None;
        }

        let removed: &[&str] = if is_outside {
            &[ADDRESSES, SERVICE_GROUP]
        } else {
            &[ADDRESSES]
        };
        let mut command = self.reevaluate_command(removed);
        if load_balancer_ip(self.service).is_some() {
            let key = self.key();
            let patch = r#"'{"spec":{"loadBalancerIP":null}}'"#;
            command = format!(
                "kubectl patch service -n {} {} -p {patch} && {command}",
                key.namespace, key.name
            );
        }

        let has_annotation = annotation(self.service, ADDRESSES).is_some();
        let winner = if has_annotation {
            ADDRESSES
        } else {
            "spec.loadBalancerIP"
        };
        Some(foreign.is_overridden_by(winner, Some(command)))
    }

    fn skipped_ip_warning(&self) -> Option<String> {
        let (foreign, used) = (self.addresses?, self.parse_addresses()?.ok()?);
        let skipped = foreign.parse_ips(&[]).ok()?.into_iter().find(|ip| !used.contains(ip))?;
        Some(format!(
            "{} lists {skipped}, which is skipped because spec.ipFamilies has no {}: remove it, or add the family",
            foreign.key,
            Family::of(skipped)
        ))
    }

    fn pool_warning(&self) -> Option<String> {
        let foreign = self.pool?;
        let named = named_groups(self.service);
        let Some(pool) = self.existing_pool() else {
            // Don't warn if `purelb.io/service-group` is set. When a pool was renamed during migration,
            // `kubectl purelb move` writes the new name there.
            let cause = format!("no ServiceGroup has that name: correct it, or use {SERVICE_GROUP}");
            return named.is_empty().then(|| foreign.has_no_effect(&cause));
        };

        let outside = self.static_ip_outside(pool);
        if named.is_empty() {
            let (ip, group) = outside?;
            return Some(foreign.has_no_effect(&format!("the static IP {ip} is in ServiceGroup {group}: remove one")));
        }

        let removed: &[&str] = if outside.is_some() {
            &[ADDRESSES, SERVICE_GROUP]
        } else {
            &[SERVICE_GROUP]
        };
        let is_named = named.iter().any(|name| name == pool);
        (!is_named).then(|| foreign.is_overridden_by(SERVICE_GROUP, Some(self.reevaluate_command(removed))))
    }

    fn sharing_key_warning(&self) -> Option<String> {
        let foreign = self.sharing_key?;
        let key = foreign.key;
        match SharingSettings::read(self.service).key {
            Some(own) if own == foreign.value => None,
            Some(_) => {
                let command = self.annotate_command(&format!("{ALLOW_SHARED_IP}-"));
                Some(foreign.is_overridden_by(ALLOW_SHARED_IP, self.has_static_ip().then_some(command)))
            }
            None if !self.has_static_ip() && self.has_sharing_key() => Some(format!(
                "{key} will be ignored if the Service is recreated, because it is read only together with a static IP: \
                 request one, or use {ALLOW_SHARED_IP}"
            )),
            None if !self.has_static_ip() => Some(format!(
                "{key} is read only together with a static IP: request one, or use {ALLOW_SHARED_IP}"
            )),
            None => is_too_long(foreign.value)
                .then(|| format!("{key} is longer than {MAX_USER_VALUE_BYTES} bytes: shorten it")),
        }
    }

    fn namespaces_warning(&self) -> Option<String> {
        let foreign = self.namespaces?;
        let own = SharingSettings::read(self.service);
        match own.namespaces {
            Some(namespaces) if is_same_list(namespaces, foreign.value) => None,
            Some(_) => {
                let command = self.annotate_command(&format!("{ALLOW_SHARED_IP_NAMESPACES}-"));
                Some(foreign.is_overridden_by(ALLOW_SHARED_IP_NAMESPACES, Some(command)))
            }
            None if own.key.is_some() || self.sharing_key.is_some() => None,
            None => Some(format!("{} has no effect without a sharing key", foreign.key)),
        }
    }

    /// If the Service keeps its addresses even though its foreign annotations request others, returns a message that
    /// explains how to apply the annotations.
    pub(crate) fn describe_unapplied(&self, request: &AddressRequest, grant: &AddressGrant) -> Option<String> {
        let addresses = &grant.addresses;
        // The shortfall explains a blocked edit, which needs no re-evaluation.
        let is_blocked = grant.shortfall.is_some() && (self.is_edited(ADDRESSES) || self.is_edited(SERVICE_GROUP));
        if requests_reevaluation(self.service) || addresses.is_empty() || is_blocked {
            return None;
        }

        if let Some(foreign) = self.pool
            && self.is_edited(SERVICE_GROUP)
            && self.existing_pool().is_none()
            && named_groups(self.service).is_empty()
        {
            let start = foreign.describe_mismatch(addresses);
            return Some(format!(
                "{start}, an unknown pool. It moves once a ServiceGroup has that name"
            ));
        }

        let (foreign, obstacle) = self
            .unapplied_static_ip(request, addresses)
            .or_else(|| self.unapplied_pool(request, addresses))?;
        let start = foreign.describe_mismatch(addresses);
        let command = self.reevaluate_command(&[]);
        Some(match obstacle {
            Some(refusal) => format!(
                "{start}: {}. Correct that, and then run this once: {command}",
                refusal.cause()
            ),
            None => format!("{start}. To move it, run this once: {command}"),
        })
    }

    /// If the Service doesn't have the static IP that a foreign annotation requests, returns that annotation. The
    /// second value is the reason why a re-evaluation would fail, if any.
    fn unapplied_static_ip(
        &self,
        request: &AddressRequest,
        addresses: &[IpAddr],
    ) -> Option<(ForeignAnnotation<'_>, Option<Refusal>)> {
        let (foreign, pins) = (self.addresses?, self.static_ips().ok()?);
        // Skip static IPs in a family in which the Service has no address, because that problem has its own message.
        let is_replaced = |pin: &IpAddr| {
            let has_family = addresses.iter().any(|ip| Family::of(*ip) == Family::of(*pin));
            has_family && !has_pin(addresses, *pin)
        };
        if !pins.iter().any(is_replaced) {
            return None;
        }

        let mut reevaluated = AddressRequest {
            groups: named_groups(self.service),
            ..request.clone()
        };
        self.add_choice(&mut reevaluated, pins, self.group());
        let obstacle = decide_addresses(self.ledger, &reevaluated, addresses).err();
        let obstacle = obstacle.filter(|refusal| !matches!(refusal, Refusal::Awaited { .. }));
        Some((foreign, obstacle))
    }

    fn unapplied_pool(
        &self,
        request: &AddressRequest,
        addresses: &[IpAddr],
    ) -> Option<(ForeignAnnotation<'_>, Option<Refusal>)> {
        let (foreign, group) = (self.pool?, self.group()?);
        let is_outside = |ip: &IpAddr| self.origin_of(*ip).is_some_and(|origin| origin != group);
        let obstacle = || check_group(self.ledger, request, group).err();
        addresses.iter().any(is_outside).then(|| (foreign, obstacle()))
    }
}
