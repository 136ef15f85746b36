//! Reads Calico's autodetection method, and keeps VIPs where Calico won't adopt them as the node IP. The rules are in
//! [`decisions::placement::calico`], and [`identity_guard`](super::identity_guard) reacts to any adoption that remains.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use crds::lbnodeagent::CALICO_DUMMY_INTERFACE;
use crds::store::Store;
use daemon::{ApiError, WatchStatus};
use dataplane::return_routing::CalicoAddresses;
use decisions::Uptime;
use decisions::placement::calico::{
    self, AddressDetection, CalicoDaemonSet, CalicoDecision, CalicoInput, CalicoRead, CalicoSettings,
};
use decisions::placement::config::NodeConfig;
use decisions::placement::node_identity::IdentityProgram;
use kube::runtime::watcher;
use linux::kernel::KernelSnapshot;

use crate::agent::context::Context;
use crate::agent::effect::Effect;
use crate::agent::effect_queue::EffectQueue;

/// How long the first read may take, including its retries. A denial ends it at once.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the first read may keep a starting agent out of the elections.
const MAX_JOIN_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct CalicoGuard {
    daemon_sets: Store<CalicoDaemonSet>,
    watched_since: Option<Uptime>,
    /// When the agent stops waiting for the first read. `None` until the watch has started.
    read_deadline: Option<Uptime>,
    decision: CalicoDecision,
    ipv4: AddressDetection,
    ipv6: AddressDetection,
}

impl CalicoGuard {
    /// Starts the watch once all other objects have been read. It therefore can't delay them, and its first read doesn't
    /// fail just because the agent has started before the API server.
    pub(crate) fn start_watch(&mut self, ctx: &Context, effects: &mut EffectQueue) {
        if self.read_deadline.is_none() && ctx.cluster.is_synced() {
            self.watched_since = Some(ctx.now.uptime);
            self.read_deadline = Some(ctx.now.uptime + FIRST_READ_TIMEOUT);
            effects.push(Effect::WatchCalico);
        }
    }

    /// Whether the agent should wait for the first read before it joins the elections. It would otherwise hide new
    /// IPv6 VIPs as a precaution, even if Calico's method is harmless.
    pub(crate) fn delays_joining(&self, ctx: &Context, effects: &mut EffectQueue) -> bool {
        let has_ipv6 = calico_ips(ctx, ctx.node_name()).any(|ip| ip.is_ipv6());
        let until = self.join_deadline(ctx.now.uptime).filter(|_| has_ipv6);
        until.inspect(|until| effects.requeue_all(*until)).is_some()
    }

    /// When the wait for the first read ends, unless it has ended.
    fn join_deadline(&self, now: Uptime) -> Option<Uptime> {
        let until = self.watched_since? + MAX_JOIN_DELAY;
        (self.is_reading(now) && now < until).then_some(until)
    }

    pub(crate) fn apply_event(
        &mut self,
        now: Uptime,
        event: watcher::Event<CalicoDaemonSet>,
        effects: &mut EffectQueue,
    ) {
        let before: Vec<CalicoSettings> = self.settings().cloned().collect();
        let was_synced = self.daemon_sets.is_synced();
        self.daemon_sets.apply_event(event);

        // Most events only change the number of ready Pods.
        if self.daemon_sets.is_synced() != was_synced || !self.settings().eq(&before) {
            effects.requeue_all(now);
        }
    }

    pub(crate) fn handle_watch_status(&mut self, now: Uptime, status: &WatchStatus, effects: &mut EffectQueue) {
        if self.is_reading(now) && status.error.as_ref().is_some_and(ApiError::is_access_denied) {
            self.read_deadline = Some(now);
            effects.requeue_all(now);
        }
    }

    fn settings(&self) -> impl Iterator<Item = &CalicoSettings> {
        self.daemon_sets.objects().values().map(|set| set.settings())
    }

    fn is_reading(&self, now: Uptime) -> bool {
        !self.daemon_sets.is_synced() && self.read_deadline.is_none_or(|deadline| now < deadline)
    }

    /// Decides where new VIPs go, and removes `dummy-lb0` if it is no longer needed.
    pub(crate) fn decide(
        &mut self,
        ctx: &Context,
        config: &NodeConfig,
        kernel: &KernelSnapshot,
        effects: &mut EffectQueue,
    ) {
        let is_reading = self.is_reading(ctx.now.uptime);
        let read = match (is_reading, self.daemon_sets.is_synced()) {
            (true, _) => CalicoRead::Pending,
            (false, false) => CalicoRead::Failed,
            (false, true) => CalicoRead::Done(self.settings().collect()),
        };

        let own_ips: Vec<IpAddr> = calico_ips(ctx, ctx.node_name()).collect();
        let peer_ips: Vec<IpAddr> = ctx.peers.keys().flat_map(|name| calico_ips(ctx, name)).collect();
        let input = CalicoInput {
            read,
            previous_first_found: self.decision.first_found.as_ref(),
            dummy_interface: &config.dummy_interface,
            labels: ctx.cluster.local_labels(),
            own_ips: &own_ips,
            peer_ips: &peer_ips,
            kernel,
        };
        let decision = calico::avoid_adoption(&input);
        let detect = |family| calico::detect_address(&input, family, self.detection(family));
        (self.ipv4, self.ipv6) = (detect(Family::V4), detect(Family::V6));

        let is_replaced = self.uses_interface() && !config.is_dummy(CALICO_DUMMY_INTERFACE);
        if decision.has_unused_interface || is_replaced {
            effects.push(Effect::RemoveDummy(CALICO_DUMMY_INTERFACE.to_owned()));
        }
        if let Some(deadline) = self.read_deadline.filter(|_| self.ipv4.is_pending) {
            effects.requeue_all(deadline);
        }
        if decision.diverted != self.decision.diverted {
            let (new, existing) = (&decision.diverted.new, &decision.diverted.existing);
            tracing::info!(?new, ?existing, "these routed VIPs go to dummy-lb0, which Calico skips");
        }
        self.decision = decision;
    }

    pub(crate) const fn decision(&self) -> &CalicoDecision {
        &self.decision
    }

    pub(crate) const fn detection(&self, family: Family) -> &AddressDetection {
        match family {
            Family::V4 => &self.ipv4,
            Family::V6 => &self.ipv6,
        }
    }

    /// The IP families that Calico is known to detect with `first-found`.
    pub(crate) fn first_found(&self) -> BTreeSet<Family> {
        self.decision.first_found.clone().unwrap_or_default()
    }

    /// Whether routed VIPs go to `dummy-lb0`.
    pub(crate) fn uses_interface(&self) -> bool {
        !self.decision.diverted.new.is_empty()
    }

    pub(crate) fn remove_interface(&mut self, effects: &mut EffectQueue) {
        if self.uses_interface() {
            effects.push(Effect::RemoveDummy(CALICO_DUMMY_INTERFACE.to_owned()));
        }
        self.decision = CalicoDecision::default();
    }
}

/// Returns the IPv6 addresses that Calico has recorded on all Nodes.
pub(crate) fn ipv6_addresses(ctx: &Context) -> CalicoAddresses {
    let peers = ctx.peers.keys().flat_map(|name| calico_ips(ctx, name));
    CalicoAddresses {
        own: calico_ips(ctx, ctx.node_name()).find(IpAddr::is_ipv6),
        peers: peers.filter(IpAddr::is_ipv6).collect(),
    }
}

/// Returns the addresses that Calico has recorded on a Node.
pub(crate) fn calico_ips<'a>(ctx: &'a Context, node: &str) -> impl Iterator<Item = IpAddr> + use<'a> {
    let ips = ctx.cluster.node(node).into_iter().flat_map(|node| &node.plugin_ips);
    ips.filter_map(|(program, ip)| (*program == IdentityProgram::Calico).then_some(*ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_read_ends_with_a_list_a_denial_or_the_timeout() {
        let (start, deadline) = (Uptime::ZERO, Uptime::ZERO + FIRST_READ_TIMEOUT);
        for (code, is_listed, now, expected) in [
            (None, false, start, true),
            (None, true, start, false),
            (Some(403), false, start, false),
            (Some(429), false, start, true),
            (Some(500), false, deadline, false),
        ] {
            let mut guard = CalicoGuard {
                watched_since: Some(start),
                read_deadline: Some(deadline),
                ..CalicoGuard::default()
            };
            let effects = &mut EffectQueue::default();
            let error = code.map(|code| ApiError::Rejected {
                code,
                message: String::new(),
                retry_after: None,
            });
            let resource = "daemonsets".to_owned();

            guard.apply_event(start, watcher::Event::Init, effects);
            guard.handle_watch_status(start, &WatchStatus { resource, error }, effects);
            if is_listed {
                guard.apply_event(start, watcher::Event::InitDone, effects);
            }
            assert_eq!(guard.is_reading(now), expected, "{code:?}, listed: {is_listed}");
            assert_eq!(
                guard.join_deadline(now).is_some(),
                expected,
                "{code:?}, listed: {is_listed}"
            );
            assert_eq!(guard.join_deadline(start + MAX_JOIN_DELAY), None);
        }
    }
}
