//! Reports the agents that [`decisions::allocation::nodes::agent_presence`] considers down, both in their LBNodes and in the
//! metrics.

use std::time::Duration;

use crds::store::ObjectKey;
use daemon::ApiError;
use decisions::allocation::nodes::agent_presence::AgentPresence;
use k8s_openapi::jiff::Timestamp;

use super::context::Context;
use super::effects::Effect;
use super::status_writes::StatusWriteTracker;
use crate::metrics::gauge_value;

#[derive(Debug, Default)]
pub(super) struct DownAgentReporter {
    /// For each LBNode, the renewal time of the status that was marked as down.
    writes: StatusWriteTracker<Timestamp>,
}

impl DownAgentReporter {
    /// Updates the metrics, and marks the LBNodes of agents that are down. If any write has to wait, returns how soon
    /// to try again.
    pub(super) fn report(&mut self, ctx: &mut Context, presence: &AgentPresence) -> Option<Duration> {
        let metrics = &ctx.metrics;
        let down = presence.down_nodes().map(|node| [("node", node.to_owned())]);
        let holders = presence.api_address_holders().into_values().max();
        metrics.agents_down.set_counts(down);
        metrics
            .agents_partitioned
            .set(gauge_value(presence.count_partitioned()));
        metrics.api_address_holders.set(gauge_value(holders.unwrap_or(0)));

        for (node, renewed) in presence.nodes_to_mark() {
            let key = lbnode_key(ctx, node);
            if self.writes.last_written(&key) != Some(&renewed) && self.writes.try_begin(ctx, &key, &renewed) {
                ctx.push_effect(Effect::MarkAgentDown(key, renewed));
            }
        }
        self.writes.take_retry()
    }

    pub(super) fn finish_write(&mut self, ctx: &mut Context, key: &ObjectKey, result: Result<(), ApiError>) {
        if let Some(error) = self.writes.finish(ctx, key, result.err()) {
            tracing::warn!(node = %key.1, %error, "cannot mark an agent as down in its LBNode, will try again");
        }
    }

    pub(super) fn remove_node(&mut self, ctx: &Context, node: &str) {
        self.writes.forget(&lbnode_key(ctx, node));
    }
}

fn lbnode_key(ctx: &Context, node: &str) -> ObjectKey {
    (ctx.config.namespace.as_str().into(), node.into())
}
