//! Counts Service problems for the metrics. The only label is the reason, so users can't create new time series by
//! creating Services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::ServiceKey;
use decisions::allocation::nodes::agent_presence::AgentPresence;
use decisions::allocation::nodes::reports::AnnouncementReports;
use decisions::allocation::refusal::Refusal;

use super::context::Context;
use super::service_decision::ServiceDecision;

#[derive(Debug, Default, PartialEq, Eq)]
struct ServiceFaults {
    /// The VIPs that make the `Announced` condition false, each with the reason.
    unannounced: Vec<(IpAddr, &'static str)>,
    /// Why the Service's addresses differ from the ones that it requests.
    refusal: Option<&'static str>,
}

/// To save memory, these maps have no entry for a Service whose value is the default.
#[derive(Debug, Default)]
pub(super) struct ServiceFaultCounter {
    faults: BTreeMap<ServiceKey, ServiceFaults>,
    is_write_rejected: BTreeMap<ServiceKey, bool>,
    is_misspelt: BTreeMap<ServiceKey, bool>,
    external_ips: BTreeMap<ServiceKey, Vec<IpAddr>>,
}

impl ServiceFaultCounter {
    pub(super) fn record_decision(
        &mut self,
        ctx: &mut Context,
        key: &ServiceKey,
        decision: &ServiceDecision<'_>,
        reports: &AnnouncementReports,
    ) {
        let refusal = match decision {
            ServiceDecision::RefuseInvalid(refusal) => Some(refusal.condition_reason()),
            ServiceDecision::Assign(assignment) => assignment.result.as_ref().err().map(Refusal::condition_reason),
            // Keep the previous refusal while the provider call is being retried.
            ServiceDecision::CallProvider(_) => self.faults.get(key).and_then(|faults| faults.refusal),
            _ => None,
        };
        // A Service with no address at all is counted as waiting instead.
        let refusal = refusal.filter(|_| !ctx.ledger.addresses_of(key).is_empty());
        let unannounced = reports.unannounced().map(|(ip, reason, _)| (ip, reason)).collect();
        set_entry(ctx, &mut self.faults, key, ServiceFaults { unannounced, refusal });
    }

    pub(super) fn set_write_rejected(&mut self, ctx: &mut Context, key: &ServiceKey, is_rejected: bool) {
        set_entry(ctx, &mut self.is_write_rejected, key, is_rejected);
    }

    pub(super) fn set_misspelt(&mut self, ctx: &mut Context, key: &ServiceKey, is_misspelt: bool) {
        set_entry(ctx, &mut self.is_misspelt, key, is_misspelt);
    }

    pub(super) fn set_external_ips(&mut self, ctx: &mut Context, key: &ServiceKey, ips: &[IpAddr]) {
        set_entry(ctx, &mut self.external_ips, key, ips.to_vec());
    }

    /// Forgets the problems of a Service that was deleted or belongs to another installation.
    pub(super) fn clear_faults(&mut self, ctx: &mut Context, key: &ServiceKey) {
        set_entry(ctx, &mut self.faults, key, ServiceFaults::default());
        self.set_write_rejected(ctx, key, false);
        self.set_misspelt(ctx, key, false);
    }

    pub(super) fn update_metrics(&self, ctx: &Context, presence: &AgentPresence) {
        let to_labels = |reason: &str| [("reason", reason.to_owned())];

        // Count a shared VIP only once.
        let unannounced: BTreeSet<_> = self.faults.values().flat_map(|faults| &faults.unannounced).collect();
        let unannounced = unannounced.into_iter().map(|(_, reason)| to_labels(reason));
        ctx.metrics.unannounced.set_counts(unannounced);

        let api_addresses = presence.api_address_holders();
        let on_api_address = self
            .external_ips
            .values()
            .filter(|ips| ips.iter().any(|ip| api_addresses.contains_key(ip)));
        let refusals = self.faults.values().filter_map(|faults| faults.refusal);
        let reasons = refusals
            .chain(self.is_write_rejected.keys().map(|_| "NotWritten"))
            .chain(self.is_misspelt.keys().map(|_| "Misspelt"))
            .chain(on_api_address.map(|_| "ApiAddressInExternalIPs"));
        ctx.metrics.service_problems.set_counts(reasons.map(to_labels));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.faults.is_empty()
            && self.is_write_rejected.is_empty()
            && self.is_misspelt.is_empty()
            && self.external_ips.is_empty()
    }
}

/// Sets a Service's value. If it has changed, this schedules a status write, which also updates the metrics.
fn set_entry<V: Default + PartialEq>(ctx: &mut Context, map: &mut BTreeMap<ServiceKey, V>, key: &ServiceKey, value: V) {
    if map.remove(key).unwrap_or_default() != value {
        ctx.schedule_status_writes();
    }
    if value != V::default() {
        map.insert(key.clone(), value);
    }
}
