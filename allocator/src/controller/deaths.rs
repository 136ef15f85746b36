//! Pods of dead nodes are marked not ready, where that is asked for: what the controller makes of [`crate::deaths`].

use daemon::ApiError;
use decisions::allocation::events;
use decisions::allocation::node_reports::NodeReport;

use super::{Controller, Effect, Timer};
use crate::dead_nodes::DeadNode;

impl Controller {
    /// Takes note of which nodes a node's agent believes dead, or that it has none any more.
    pub(super) fn note_deaths(&mut self, node: &str, report: Option<&NodeReport>) {
        match report {
            Some(report) => self
                .deaths
                .record_report(self.now.uptime, node, report.dead_nodes().iter().cloned()),
            None => self.deaths.remove_agent(node),
        }
    }

    /// Marks the Pods of nodes that have died.
    pub(super) fn look_at_deaths(&mut self) {
        if !self.config.marks_dead_pods || !self.nodes.is_synced() {
            return;
        }
        let now = self.now.uptime;
        let (deaths, again) = self.deaths.nodes_to_mark(now, |node| self.agents.is_node(node));
        for death in deaths {
            tracing::warn!(
                node = death.node,
                by = death.votes,
                of = death.voters,
                "a node is dead: its Pods are to be marked not ready"
            );
            self.effects.push(Effect::MarkPodsNotReady(death));
        }
        if let Some(wait) = again {
            self.timers.set(Timer::Deaths, now + wait);
        }
    }

    pub(super) fn pods_marked(&mut self, death: &DeadNode, result: &Result<usize, ApiError>) {
        let node = &death.node;
        let is_news = self.deaths.finish_marking(self.now.uptime, node, result.as_ref().err());
        match result {
            Ok(0) => {}
            Ok(pods) => {
                self.metrics
                    .pods_marked
                    .inc_by(u64::try_from(*pods).unwrap_or(u64::MAX));
                tracing::warn!(node, pods, "the Pods of a dead node were marked not ready");
                self.tell_of_node(
                    node,
                    events::pods_marked_not_ready(node, death.votes, death.voters, *pods),
                );
            }
            Err(error) => {
                self.metrics.client.update_errors.inc();
                if is_news {
                    tracing::warn!(node, %error, "Pods of a dead node not marked, will try again");
                }
            }
        }
        self.look_at_deaths();
    }
}
