//! Renews the lifetimes of VIPs in small batches, so that a failover never waits for many renewals.
//!
//! For each IPv6 renewal, the kernel visits all of the node's IPv6 addresses. Renewing 2,000 VIPs takes seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::reconcile_scope::LinkAddress;
use linux::kernel::{AddressChange, AddressLifetime, KernelAddress, KernelVips, VipAddress};

/// A batch takes about 5 ms on a node with 2,000 IPv6 VIPs.
const BATCH_SIZE: usize = 4;
/// The pause between batches, in which other programs can get the kernel's routing lock.
const BATCH_INTERVAL: Duration = Duration::from_millis(4);
/// A VIP with less time left than this is renewed without waiting.
const MIN_QUEUED_SECONDS: u32 = 20;
/// The longest time that a renewal waits, however much time its VIP has left.
const MAX_WAIT: Duration = Duration::from_mins(3);

#[derive(Debug, Default)]
pub(super) struct RenewalQueue {
    pending: BTreeMap<LinkAddress, PendingRenewal>,
    next_batch_at: Uptime,
    /// While full syncs fail, when all VIPs are queued again.
    requeue_at: Option<Uptime>,
}

#[derive(Clone, Copy, Debug)]
struct PendingRenewal {
    vip: VipAddress,
    /// From this time on, the VIP is renewed even if the batch is full.
    deadline: Uptime,
}

impl RenewalQueue {
    /// Replaces the queue with the renewals in a full sync's `changes` that can wait, and removes them from `changes`.
    pub(super) fn defer_renewals(&mut self, now: Uptime, changes: &mut Vec<AddressChange>, held: &KernelVips) {
        let previous = std::mem::take(&mut self.pending);
        self.requeue_at = None;
        if !changes.iter().any(|change| matches!(change, AddressChange::Refresh(_))) {
            return;
        }

        let waits = held.iter().filter_map(|it| Some(((it.link, it.ip), max_wait(it)?)));
        let waits: BTreeMap<LinkAddress, Duration> = waits.collect();
        changes.retain(|change| {
            let key = change.key();
            let (&AddressChange::Refresh(vip), Some(&wait)) = (change, waits.get(&key)) else {
                return true;
            };
            let deadline = previous.get(&key).map_or(now + wait, |it| it.deadline.min(now + wait));
            self.pending.insert(key, PendingRenewal { vip, deadline });
            false
        });
    }

    /// Drops the renewals that `changes` supersede. A renewal would restore a VIP that has been removed.
    pub(super) fn cancel_renewals(&mut self, changes: &[AddressChange]) {
        for change in changes {
            self.pending.remove(&change.key());
        }
    }

    /// Whether [`Self::queue_all`] is due after a failed full sync.
    pub(super) fn is_requeue_due(&self, now: Uptime) -> bool {
        self.requeue_at.is_none_or(|at| at <= now)
    }

    /// Queues all `vips` that have a lifetime, without knowing how much of it is left. That is about half or more,
    /// unless a VIP is already queued.
    pub(super) fn queue_all(&mut self, now: Uptime, vips: impl Iterator<Item = VipAddress>) {
        let mut interval = MAX_WAIT;
        for vip in vips {
            let AddressLifetime::Seconds(seconds) = vip.valid else {
                continue;
            };
            let quarter = Duration::from_secs(seconds.into()) / 4;
            interval = interval.min(quarter);

            let deadline = now + quarter.min(MAX_WAIT);
            let renewal = PendingRenewal { vip, deadline };
            self.pending.entry((vip.link, vip.ip)).or_insert(renewal);
        }
        self.requeue_at = Some(now + interval);
    }

    pub(super) fn next_deadline(&self) -> Option<Uptime> {
        (!self.pending.is_empty()).then_some(self.next_batch_at)
    }

    /// Removes and returns the next batch, if it is due. Call [`Self::finish_batch`] after applying it.
    pub(super) fn take_batch(&mut self, now: Uptime) -> Vec<AddressChange> {
        if now < self.next_batch_at {
            return Vec::new();
        }

        let overdue = self.pending.extract_if(.., |_, renewal| renewal.deadline <= now);
        let mut batch: Vec<_> = overdue.map(|(_, it)| AddressChange::Refresh(it.vip)).collect();
        while batch.len() < BATCH_SIZE
            && let Some((_, renewal)) = self.pending.pop_first()
        {
            batch.push(AddressChange::Refresh(renewal.vip));
        }
        batch
    }

    pub(super) fn finish_batch(&mut self, now: Uptime) {
        self.next_batch_at = now + BATCH_INTERVAL;
    }
}

/// How long the renewal of an address can wait. An adopted address can't, because its renewal marks it as managed.
fn max_wait(address: &KernelAddress) -> Option<Duration> {
    let seconds = address.expires_in.unwrap_or(u32::MAX);
    let half = Duration::from_secs(seconds.into()) / 2;
    (address.is_managed && seconds >= MIN_QUEUED_SECONDS).then(|| half.min(MAX_WAIT))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    const START: Uptime = Uptime::ZERO;
    const SECOND: Duration = Duration::from_secs(1);

    fn vip(number: u16) -> VipAddress {
        VipAddress {
            valid: AddressLifetime::Seconds(60),
            ..VipAddress::local(2, Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number).into(), 64)
        }
    }

    fn held_vip(number: u16, seconds_left: u32) -> KernelAddress {
        KernelAddress {
            expires_in: Some(seconds_left),
            ..vip(number).to_kernel_address()
        }
    }

    /// Runs a full sync that finds 2,000 VIPs to renew.
    fn queue_vips(queue: &mut RenewalQueue, now: Uptime, seconds_left: u32) {
        let held: Vec<_> = (0..2_000).map(|number| held_vip(number, seconds_left)).collect();
        let mut changes = (0..2_000).map(vip).map(AddressChange::Refresh).collect();
        queue.defer_renewals(now, &mut changes, &held.into());
        assert_eq!(changes, []);
    }

    #[test]
    fn idle_agent_renews_all_vips_in_small_batches() {
        let mut queue = RenewalQueue::default();
        queue_vips(&mut queue, START, 29);

        let mut renewed = 0;
        while let Some(now) = queue.next_deadline() {
            let batch = queue.take_batch(now);
            assert_eq!(batch.len(), BATCH_SIZE, "at {now:?}");
            renewed += batch.len();
            queue.finish_batch(now + Duration::from_millis(10));
            assert_eq!(queue.take_batch(now), []);
        }
        assert_eq!(renewed, 2_000);
    }

    #[test]
    fn busy_agent_renews_all_vips_before_they_expire() {
        let mut queue = RenewalQueue::default();
        queue_vips(&mut queue, START, 29);
        queue_vips(&mut queue, START + 8 * SECOND, 21);
        assert_eq!(queue.take_batch(START + 15 * SECOND).len(), 2_000);
    }

    #[test]
    fn urgent_and_adopting_renewals_do_not_wait() {
        let adopted = KernelAddress {
            is_managed: false,
            ..held_vip(1, 50)
        };
        let expected = [0, 1].map(vip).map(AddressChange::Refresh);

        let mut changes = expected.to_vec();
        RenewalQueue::default().defer_renewals(START, &mut changes, &vec![held_vip(0, 5), adopted].into());
        assert_eq!(changes, expected);
    }

    #[test]
    fn removed_vip_is_not_renewed() {
        let mut queue = RenewalQueue::default();
        queue_vips(&mut queue, START, 29);
        queue.cancel_renewals(&[AddressChange::for_removal(&held_vip(0, 29))]);
        assert!(!queue.take_batch(START).contains(&AddressChange::Refresh(vip(0))));

        queue.defer_renewals(START, &mut Vec::new(), &KernelVips::default());
        assert_eq!(queue.next_deadline(), None);
    }
}
