//! Chooses the takeover delay, and hides each failure from the other components until it has lasted that long.

use std::collections::BTreeSet;
use std::time::Duration;

use dataplane::kube_proxy::ProxyProbeResult;
use linux::kernel::KernelSnapshot;
use liveness::takeover_delay::{DELAY_WITHOUT_FLOW_QUERIES, TakeoverDelay};

use crate::agent::context::{AgentSettings, Context, PeerView};
use crate::agent::effect_queue::EffectQueue;

#[derive(Debug)]
pub(crate) struct TakeoverDelayController {
    filter: TakeoverDelay,
}

impl TakeoverDelayController {
    pub(crate) fn new(settings: &AgentSettings) -> Self {
        Self {
            filter: TakeoverDelay::new(settings.takeover_delay.unwrap_or_default()),
        }
    }

    /// The delay in effect, and the failures that it currently hides.
    pub(crate) const fn state(&self) -> &TakeoverDelay {
        &self.filter
    }

    /// Chooses the takeover delay, unless one is configured. Without flow queries, a failover resets all connections,
    /// so a node must be allowed a short pause.
    pub(crate) fn choose_delay(&mut self, ctx: &Context, lacks_proxy_rules: bool) {
        // A healthy kube-proxy is about to write its rules.
        let is_proxy_replaced = lacks_proxy_rules && ctx.job_results.proxy_answer != Some(ProxyProbeResult::Healthy);
        let has_flow_queries = ctx.settings.is_dsr_enabled && !is_proxy_replaced;
        let default = if has_flow_queries {
            Duration::ZERO
        } else {
            DELAY_WITHOUT_FLOW_QUERIES
        };

        let delay = ctx.settings.takeover_delay.unwrap_or(default);
        if delay != self.filter.delay() {
            tracing::info!(?delay, has_flow_queries, "the takeover delay has changed");
            self.filter.set_delay(delay);
        }
    }

    /// Returns a copy of `observed` that hides the failures whose takeover delay hasn't expired yet.
    pub(crate) fn withhold_peer_failures(
        &mut self,
        ctx: &Context,
        observed: &PeerView,
        effects: &mut EffectQueue,
    ) -> PeerView {
        let mut view = observed.clone();
        let (now, previous, filter) = (ctx.now.uptime, &ctx.peer_view, &mut self.filter);
        let was_waiting = filter.is_waiting_for_peer();
        filter.filter_states(now, &previous.peer_states, &mut view.peer_states);
        filter.filter_members(now, &previous.live_members, &mut view.live_members);

        if filter.is_waiting_for_peer() && !was_waiting {
            let delay = filter.delay();
            tracing::info!(?delay, "a peer does not answer: waiting for the takeover delay");
        }
        self.schedule_expiry(ctx, effects);
        view
    }

    /// Returns the links that have lost their carrier, but count as usable until the takeover delay has expired.
    pub(crate) fn withhold_carrier_losses(
        &mut self,
        ctx: &Context,
        kernel: &KernelSnapshot,
        effects: &mut EffectQueue,
    ) -> BTreeSet<u32> {
        let paused = self.filter.filter_links(ctx.now.uptime, &kernel.links);
        self.schedule_expiry(ctx, effects);
        paused
    }

    fn schedule_expiry(&self, ctx: &Context, effects: &mut EffectQueue) {
        if let Some(deadline) = self.filter.next_deadline(ctx.now.uptime) {
            effects.requeue_all(deadline);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_takeover_delay_applies_only_without_flow_queries() {
        use ProxyProbeResult::{Healthy, NoResponse, Replacement};

        // One node goes through all rows, as one that starts before its kube-proxy does through the first three.
        let mut ctx = Context::for_test();
        let mut controller = TakeoverDelayController::new(&ctx.settings);
        for (configured, forwards, lacks_rules, answer, expected) in [
            (None, true, true, NoResponse, 2),
            (None, true, true, Healthy, 0),
            (None, true, false, Healthy, 0),
            (None, true, false, NoResponse, 0),
            (None, true, true, Replacement, 2),
            (None, false, false, Healthy, 2),
            (Some(0), false, true, Replacement, 0),
            (Some(9), true, false, Healthy, 9),
        ] {
            ctx.settings.takeover_delay = configured.map(Duration::from_secs);
            ctx.settings.is_dsr_enabled = forwards;
            ctx.job_results.proxy_answer = Some(answer);
            controller.choose_delay(&ctx, lacks_rules);
            let case = (configured, forwards, lacks_rules, answer);
            assert_eq!(controller.state().delay().as_secs(), expected, "{case:?}");
        }
    }
}
