//! Retries the address changes that the kernel has rejected, with a backoff for each VIP.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use decisions::placement::reconcile_scope::ReconcileScope;
use decisions::{Uptime, backoff_delay};
use linux::kernel::{AddressChange, AddressChangeResult};

use crate::agent::effect_queue::{EffectQueue, RETRY_DELAY};

/// The maximum backoff for retrying an address change that the kernel has rejected.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct KernelRetries {
    refused: BTreeMap<IpAddr, RefusedAddressChange>,
}

#[derive(Clone, Debug)]
struct RefusedAddressChange {
    change: AddressChange,
    error: String,
    /// How often the kernel had rejected the same change before.
    earlier_failures: u32,
    retry_at: Uptime,
}

impl KernelRetries {
    /// Whether the kernel rejected the latest change to this VIP.
    pub(super) fn has_failed(&self, ip: IpAddr) -> bool {
        self.refused.contains_key(&ip)
    }

    /// Whether the kernel refused to add this VIP.
    pub(super) fn is_missing(&self, ip: IpAddr) -> bool {
        let refused = self.refused.get(&ip);
        refused.is_some_and(|refused| matches!(refused.change, AddressChange::Add(_)))
    }

    pub(super) fn error(&self, ip: IpAddr) -> Option<&str> {
        self.refused.get(&ip).map(|refused| refused.error.as_str())
    }

    pub(super) fn errors(&self) -> BTreeMap<IpAddr, String> {
        let refused = self.refused.iter();
        refused.map(|(ip, refused)| (*ip, refused.error.clone())).collect()
    }

    /// Whether `change` may be applied now. One that the kernel rejected earlier waits until its backoff has expired.
    pub(super) fn is_due(&self, now: Uptime, change: &AddressChange) -> bool {
        let refused = self.refused.get(&change.key().1);
        refused.is_none_or(|refused| refused.change != *change || refused.retry_at <= now)
    }

    /// Records which of the `applied` changes failed, and schedules the retries of the VIPs in `scope`.
    pub(super) fn record_results(
        &mut self,
        now: Uptime,
        applied: &[AddressChangeResult],
        scope: &ReconcileScope,
        effects: &mut EffectQueue,
    ) {
        let refused_before = self.refused.clone();
        // Keep the rejected changes that are out of scope or still in backoff.
        let is_tried = |refused: &RefusedAddressChange| applied.iter().any(|outcome| outcome.change == refused.change);
        self.refused
            .retain(|ip, refused| !scope.contains(*ip) || (refused.retry_at > now && !is_tried(refused)));

        for AddressChangeResult { change, result } in applied {
            let Err(error) = result else { continue };
            let (_, ip) = change.key();
            let before = refused_before.get(&ip).filter(|before| before.change == *change);
            let earlier_failures = before.map_or(0, |before| before.earlier_failures.saturating_add(1));
            let refused = RefusedAddressChange {
                change: *change,
                error: error.to_string(),
                earlier_failures,
                retry_at: now + backoff_delay(RETRY_DELAY, MAX_RETRY_DELAY, earlier_failures),
            };
            self.refused.insert(ip, refused);
        }

        for (ip, refused) in self.refused.iter().filter(|(ip, _)| scope.contains(**ip)) {
            effects.requeue_vip(*ip, refused.retry_at);
        }
    }
}
