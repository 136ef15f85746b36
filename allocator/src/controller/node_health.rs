//! Emits events about node problems ([`decisions::allocation::nodes::health`]), and marks the Pods of dead nodes as not
//! ready ([`crate::dead_nodes`]).

use std::collections::BTreeMap;

use crds::event::Notice;
use crds::{LBNode, LBNodeSpec};
use daemon::ApiError;
use decisions::allocation::nodes::health::NodeProblemTracker;
use decisions::allocation::nodes::reports::NodeReport;
use decisions::allocation::report::events;

use super::context::Context;
use super::effects::Effect;
use super::node_tracker::NodeTracker;
use super::timer_key::TimerKey;
use crate::dead_nodes::{DeadNode, DeadNodeTracker};

#[derive(Debug, Default)]
pub(super) struct NodeHealthMonitor {
    health: NodeProblemTracker,
    dead_nodes: DeadNodeTracker,
    /// Each node's LBNode UID, which events need for their object reference.
    lbnode_uids: BTreeMap<String, String>,
}

impl NodeHealthMonitor {
    pub(super) fn apply_report(&mut self, ctx: &Context, nodes: &NodeTracker, node: &str, report: &NodeReport) {
        if let Some(uid) = report.uid() {
            self.lbnode_uids.insert(node.to_owned(), uid.to_owned());
        }
        let now = ctx.now.uptime;
        let is_initial = !nodes.reports().is_synced();
        self.health.apply_report(now, node, report.health().clone(), is_initial);
        self.dead_nodes
            .record_report(now, node, report.dead_nodes().iter().cloned());
    }

    pub(super) fn remove_node(&mut self, node: &str) {
        self.lbnode_uids.remove(node);
        self.health.remove_node(node);
        self.dead_nodes.remove_agent(node);
    }

    pub(super) fn finish_initial_sync(&mut self, ctx: &Context) {
        self.health.finish_initial_sync(ctx.now.uptime);
    }

    /// Emits events for the problems that have persisted long enough to report, and for those that have ended.
    pub(super) fn report_health(&mut self, ctx: &mut Context, nodes: &NodeTracker) {
        if !nodes.reports().is_synced() {
            return;
        }
        for (node, notice) in self.health.due_events(ctx.now.uptime) {
            tracing::info!(node, reason = %notice.reason, message = %notice.message, "event for a node");
            self.emit_node_event(ctx, &node, notice);
        }
        if let Some(deadline) = self.health.next_deadline(ctx.now.uptime) {
            ctx.timers.set_if_earlier(TimerKey::ReportNodeHealth, deadline);
        }
    }

    pub(super) fn mark_dead_nodes(&mut self, ctx: &mut Context, nodes: &NodeTracker) {
        if !ctx.config.marks_dead_pods || !nodes.reports().is_synced() {
            return;
        }

        let is_node = |name: &str| nodes.labels().contains_key(name);
        let (dead_nodes, retry_after) = self.dead_nodes.nodes_to_mark(ctx.now.uptime, is_node);
        for dead in dead_nodes {
            let node = &dead.node;
            let by = dead.votes;
            let of = dead.agents;
            tracing::warn!(node, by, of, "a node is dead: marking its Pods not ready");
            ctx.push_effect(Effect::MarkPodsNotReady(dead));
        }
        if let Some(delay) = retry_after {
            ctx.set_timer(TimerKey::MarkDeadNodes, delay);
        }
    }

    pub(super) fn finish_marking(&mut self, ctx: &mut Context, dead: &DeadNode, result: Result<usize, ApiError>) {
        let node = &dead.node;
        let error = result.as_ref().err();
        let should_log = self.dead_nodes.finish_marking(ctx.now.uptime, node, error);

        match result {
            Ok(0) => {}
            Ok(pods) => {
                ctx.metrics.pods_marked.inc_by(u64::try_from(pods).unwrap_or(u64::MAX));
                tracing::warn!(node, pods, "the Pods of a dead node were marked not ready");
                let notice = events::pods_marked_not_ready(node, dead.votes, dead.agents, pods);
                self.emit_node_event(ctx, node, notice);
            }
            Err(error) => {
                ctx.metrics.client.update_errors.inc();
                if should_log {
                    tracing::warn!(node, %error, "cannot mark a dead node's Pods not ready, will try again");
                }
            }
        }
    }

    fn emit_node_event(&self, ctx: &mut Context, node: &str, notice: Notice) {
        let mut lbnode = LBNode::new(node, LBNodeSpec {});
        lbnode.metadata.namespace = Some(ctx.config.namespace.clone());
        lbnode.metadata.uid = self.lbnode_uids.get(node).cloned();
        ctx.emit_event(&lbnode, notice);
    }
}
