//! Addresses that hosts outside the cluster have: what the controller makes of [`decisions::allocation::foreign_hosts`].
//!
//! A node that finds one says so and does not announce it. Within its budget the Service gets another address in one PATCH, and
//! nobody else gets this one; a provider of addresses is asked for another, too (see [`crate::ipam`]). After a while the host is
//! forgotten, since it may have gone; if it has not, a node finds it again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::ServiceKey;
use crds::conflict::{Conflict, Mac};
use crds::event::Notice;
use decisions::allocation::events;
use decisions::allocation::foreign_hosts::QUARANTINE_PERIOD;
use decisions::allocation::request::AddressRequest;
use k8s_openapi::jiff::Timestamp;

use super::{Controller, Timer};

/// How often a Service is looked at again that keeps an address since the budget is spent.
const LOOK_AGAIN: Duration = Duration::from_mins(1);

/// An address that a Service keeps for now though a host outside the cluster has it.
#[derive(Debug)]
pub(super) struct Unheeded {
    /// The ServiceGroup it comes from.
    pub(super) group: String,
    pub(super) ip: IpAddr,
    pub(super) mac: Mac,
}

impl Controller {
    /// Takes note of hosts that nodes found to have addresses of a Service. Addresses that the Service insists on or shares stay:
    /// its author has to choose. Where a node finds one no more, it is forgotten.
    pub(super) fn heed_strangers(
        &mut self,
        request: &AddressRequest,
        found: &BTreeMap<IpAddr, Conflict>,
        now: Timestamp,
    ) {
        let key = &request.service;
        let mut is_unheeded = false;
        for ip in self.ledger.addresses_of(key).to_vec() {
            let is_pinned = request.is_pinned(ip);
            let Some(conflict) = found.get(&ip).filter(|_| !is_pinned) else {
                if self.ledger.end_quarantine(ip) {
                    self.timers.cancel(&Timer::Forget(ip));
                    self.usage_changed();
                }
                continue;
            };
            // An address whose group is gone stays: there is nobody to give another.
            let group = self
                .ledger
                .source_group(ip)
                .filter(|name| self.ledger.group(name).is_some());
            let Some(group) = group.map(ToOwned::to_owned) else {
                continue;
            };
            let (mac, node) = (conflict.mac, conflict.node.as_str());
            if self.ledger.holder_count(ip) > 1 || !self.ledger.reserved().has_node(node) {
                continue;
            }
            let is_known = self.ledger.foreign_hosts().by_address().contains_key(&ip);
            match self.ledger.quarantine(key, (ip, mac, node), now) {
                Ok(()) => {
                    tracing::warn!(service = %key, %ip, %mac, node, "another host has an address of a Service");
                    if !is_known {
                        self.timers.set(Timer::Forget(ip), self.now.uptime + QUARANTINE_PERIOD);
                    }
                }
                Err(excess) => {
                    is_unheeded = true;
                    let notice = events::quarantine_limit_reached(ip, mac, node, excess);
                    self.leave_unheeded(key, Unheeded { group, ip, mac }, notice);
                }
            }
        }
        if !is_unheeded {
            self.forget_unheeded(key);
        }
    }

    /// Leaves a Service where it is, though a host has its address, and says so on the ServiceGroup.
    fn leave_unheeded(&mut self, key: &ServiceKey, unheeded: Unheeded, notice: Notice) {
        let is_news = self
            .states
            .unheeded()
            .all(|known| (&known.group, known.mac) != (&unheeded.group, unheeded.mac));
        let mut groups = self.verdicts.keys().filter(|(_, name)| *name == *unheeded.group);
        if is_news && let Some(object) = groups.find_map(|key| self.groups.get(key)) {
            self.effects.emit_event(object.as_ref(), notice);
        }
        let unheeded = Some(Box::new(unheeded));
        let before = self
            .states
            .change(key, |state| std::mem::replace(&mut state.unheeded, unheeded));
        if before.is_none() {
            self.usage_changed();
            let at = self.now.uptime + LOOK_AGAIN;
            self.timers.set(Timer::Stranger(key.clone()), at);
        }
    }

    pub(super) fn forget_unheeded(&mut self, key: &ServiceKey) {
        if self.states.get(key).unheeded.is_some() {
            self.states.change(key, |state| state.unheeded = None);
            self.timers.cancel(&Timer::Stranger(key.clone()));
            self.usage_changed();
        }
    }

    pub(super) fn look_at_stranger_again(&mut self, key: &ServiceKey) {
        if let Some(unheeded) = self.states.change(key, |state| state.unheeded.take()) {
            self.reconcile(key);
            // Still so: the group was told.
            if self.states.get(key).unheeded.is_none() {
                tracing::info!(service = %key, ip = %unheeded.ip, "the conflicting host is gone, or its address is now avoided");
                self.usage_changed();
            }
        }
    }

    /// Makes an address available again that a host had.
    pub(super) fn forget_stranger(&mut self, ip: IpAddr) {
        if self.ledger.end_quarantine(ip) {
            self.usage_changed();
            self.reconcile_waiting();
        }
    }
}
