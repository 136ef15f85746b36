//! Quarantines the addresses that hosts outside the cluster are using. [`decisions::allocation::addresses::foreign_hosts`] defines
//! the limits.
//!
//! If a node detects a foreign host on a VIP, it reports the conflict instead of announcing the VIP. Unless a limit has
//! been reached, the Service then gets a replacement address in a single PATCH. This also works with an IPAM provider
//! (see [`crate::ipam`]). The quarantine expires after a while, because the host may have gone. If it hasn't, a node
//! will detect it again. A VIP that has already been serving traffic is never replaced: see
//! [`decisions::allocation::ledger::first_checks`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::ServiceKey;
use crds::conflict::{Conflict, Mac};
use crds::event::Notice;
use decisions::allocation::addresses::foreign_hosts::QUARANTINE_PERIOD;
use decisions::allocation::message_parts;
use decisions::allocation::nodes::reports::NodeReports;
use decisions::allocation::report::events;
use decisions::allocation::request::AddressRequest;
use k8s_openapi::api::core::v1::Service;

use super::context::Context;
use super::group_catalog::GroupCatalog;
use super::timer_key::TimerKey;

/// How often an unresolved conflict is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_mins(1);

/// An address that a Service keeps although a foreign host uses it, because a quarantine limit has been reached.
#[derive(Debug)]
struct UnresolvedConflict {
    group: String,
    ip: IpAddr,
    mac: Mac,
}

#[derive(Debug, Default)]
pub(super) struct ForeignHostTracker {
    unresolved: BTreeMap<ServiceKey, UnresolvedConflict>,
}

impl ForeignHostTracker {
    /// Quarantines each newly assigned address of a Service if a foreign host uses it, and ends the quarantine of the
    /// Service's other addresses. A static IP or an address that has already served traffic is never replaced, because
    /// only the Service's owner can make that choice. Most shared addresses aren't replaced either.
    pub(super) fn apply_reports(
        &mut self,
        ctx: &mut Context,
        groups: &GroupCatalog,
        service: &Service,
        request: &AddressRequest,
        reports: &NodeReports,
    ) {
        let key = &request.service;
        let addresses = ctx.ledger.addresses_of(key).to_vec();
        let mut conflicts = reports.conflicts(service, &addresses);
        let checks = ctx.ledger.first_checks_mut();
        checks.update(
            ctx.now.uptime,
            (service, &addresses),
            |ip| reports.announcing_node(ip),
            &conflicts,
        );
        conflicts.retain(|ip, _| !request.is_pinned(*ip) && checks.served(service, &[*ip]).is_empty());

        let mut is_resolved = true;
        for ip in addresses {
            let Some(conflict) = conflicts.get(&ip) else {
                if ctx.ledger.end_quarantine(ip) {
                    ctx.timers.cancel(&TimerKey::EndQuarantine(ip));
                    ctx.schedule_status_writes();
                }
                continue;
            };
            if let Some((unresolved, notice)) = try_quarantine(ctx, key, ip, conflict) {
                is_resolved = false;
                self.record_unresolved(ctx, groups, key, unresolved, notice);
            }
        }

        if is_resolved && self.forget(key).is_some() {
            ctx.timers.cancel(&TimerKey::RecheckForeignHost(key.clone()));
            ctx.schedule_status_writes();
        }
    }

    /// Records a conflict that couldn't be resolved. The ServiceGroup gets one event per foreign host.
    fn record_unresolved(
        &mut self,
        ctx: &mut Context,
        groups: &GroupCatalog,
        key: &ServiceKey,
        conflict: UnresolvedConflict,
        notice: Notice,
    ) {
        let is_new_host = self
            .unresolved_in(&conflict.group)
            .all(|other| other.mac != conflict.mac);
        let group_key = (ctx.config.namespace.as_str().into(), conflict.group.as_str().into());
        if is_new_host && let Some(group) = groups.store().get(&group_key) {
            ctx.emit_event(group.as_ref(), notice);
        }

        if self.unresolved.insert(key.clone(), conflict).is_none() {
            ctx.schedule_status_writes();
            ctx.set_timer(TimerKey::RecheckForeignHost(key.clone()), RECHECK_INTERVAL);
        }
    }

    fn unresolved_in(&self, group: &str) -> impl Iterator<Item = &UnresolvedConflict> {
        self.unresolved.values().filter(move |conflict| conflict.group == group)
    }

    /// Builds the status warning that lists a ServiceGroup's unresolved conflicts.
    pub(super) fn group_warning(&self, group: &str) -> Option<String> {
        let hosts: BTreeSet<String> = self
            .unresolved_in(group)
            .map(|host| format!("{} has {}", host.mac, host.ip))
            .collect();
        let hosts: Vec<String> = hosts.into_iter().take(message_parts::MAX_LISTED + 1).collect();
        (!hosts.is_empty()).then(|| events::foreign_hosts_message(&message_parts::join_limited(&hosts, ", ")))
    }

    pub(super) fn has_unresolved(&self, key: &ServiceKey) -> bool {
        self.unresolved.contains_key(key)
    }

    /// Forgets a Service's unresolved conflict, and returns its address if there was one.
    pub(super) fn forget(&mut self, key: &ServiceKey) -> Option<IpAddr> {
        self.unresolved.remove(key).map(|conflict| conflict.ip)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.unresolved.is_empty()
    }
}

/// Quarantines an address if it can be replaced. If a quarantine limit prevents that, returns the conflict and its
/// event.
fn try_quarantine(
    ctx: &mut Context,
    key: &ServiceKey,
    ip: IpAddr,
    conflict: &Conflict,
) -> Option<(UnresolvedConflict, Notice)> {
    // Keep an address whose ServiceGroup is gone, because nothing could replace it.
    let group = ctx.ledger.source_group(ip)?.to_owned();
    let mac = conflict.mac;
    let node = conflict.node.as_str();
    if ctx.ledger.group(&group).is_none() || !ctx.ledger.is_replaceable(ip) || !ctx.ledger.reserved().has_node(node) {
        return None;
    }

    let was_quarantined = ctx.ledger.foreign_hosts().by_address().contains_key(&ip);
    if let Err(limit) = ctx.ledger.quarantine(key, (ip, mac, node), ctx.now.wall_clock) {
        let notice = events::quarantine_limit_reached(ip, mac, node, limit);
        return Some((UnresolvedConflict { group, ip, mac }, notice));
    }

    tracing::warn!(service = %key, %ip, %mac, node, "another host has an address of a Service");
    if !was_quarantined {
        ctx.set_timer(TimerKey::EndQuarantine(ip), QUARANTINE_PERIOD);
    }
    None
}

#[cfg(test)]
mod tests {
    use kube::runtime::watcher::Event;
    use serde_json::json;

    use super::*;
    use crate::controller::effects::Effect;

    #[test]
    fn quarantine_event_goes_to_install_namespace() {
        let mut ctx = Context::default();
        ctx.config.namespace = "purelb".into();
        let mut groups = GroupCatalog::default();
        for namespace in ["another", "purelb"] {
            let group = json!({
                "apiVersion": "purelb.io/v2", "kind": "ServiceGroup",
                "metadata": {"namespace": namespace, "name": "default"},
                "spec": {"local": {"v4pool": {"pool": "10.0.0.0/28", "subnet": "10.0.0.0/24"}}},
            });
            groups.apply_event(&ctx, Event::Apply(serde_json::from_value(group).unwrap()));
        }
        groups.validate(&mut ctx);
        ctx.take_effects();

        let conflict = UnresolvedConflict {
            group: "default".to_owned(),
            ip: "10.0.0.1".parse().unwrap(),
            mac: "02:00:00:00:00:01".parse().unwrap(),
        };
        let (key, notice) = (ServiceKey::new("default", "web"), events::service_deleted());
        ForeignHostTracker::default().record_unresolved(&mut ctx, &groups, &key, conflict, notice);

        let effects = ctx.take_effects();
        let [Effect::EmitEvent(object, _)] = effects.as_slice() else {
            panic!("{effects:?}");
        };
        assert_eq!(object.namespace.as_deref(), Some("purelb"));
    }
}
