//! Watches LBNodeAgents, and writes the status that [`decisions::allocation::lbnodeagent_status`] computes.

use std::time::Duration;

use crds::event::{LONGEST, cut};
use crds::lbnodeagent::LBNodeAgentSpec;
use crds::store::{ObjectKey, Store, StoreChange};
use crds::{LBNodeAgent, LBNodeAgentStatus};
use daemon::ApiError;
use decisions::allocation::lbnodeagent_status::build_agent_status;
use kube::runtime::watcher;

use super::context::Context;
use super::effects::Effect;
use super::node_tracker::NodeTracker;
use super::packed_service::strip_metadata;
use super::status_writes::StatusWriteTracker;

#[derive(Debug, Default)]
pub(super) struct AgentStatusWriter {
    store: Store<LBNodeAgent>,
    writes: StatusWriteTracker<LBNodeAgentStatus>,
}

impl AgentStatusWriter {
    pub(super) fn apply_event(&mut self, ctx: &mut Context, event: watcher::Event<LBNodeAgent>) {
        let event = event.modify(|agent| {
            strip_metadata(&mut agent.metadata);
            // An LBNodeAgent in another namespace gets an event, whatever it contains.
            if agent.metadata.namespace.as_ref() != Some(&ctx.config.namespace) {
                agent.spec = LBNodeAgentSpec::default();
                agent.status = agent.status.take().map(|status| LBNodeAgentStatus {
                    problem: status.problem.map(|problem| cut(&problem, LONGEST)),
                    ..LBNodeAgentStatus::default()
                });
            }
        });

        for change in self.store.apply_event(event) {
            if let StoreChange::Deleted(key, _) = change {
                self.writes.forget(&key);
            }
        }
        ctx.schedule_status_writes();
    }

    /// Writes the statuses that have changed. Returns when to try again for those that have to wait.
    pub(super) fn write_if_changed(&mut self, ctx: &mut Context, nodes: &NodeTracker) -> Option<Duration> {
        if !self.store.is_synced() || !nodes.reports.is_synced() {
            return None;
        }

        for (key, agent) in self.store.objects() {
            let (mut status, notice) =
                build_agent_status(agent, &ctx.config.namespace, &nodes.labels, &nodes.agent_usage);
            status.problem = ctx.spec_fault(&self.store, key).or(status.problem);
            let previous = self.writes.last_written(key).or(agent.status.as_ref());
            let is_new_problem = previous.and_then(|previous| previous.problem.as_ref()) != status.problem.as_ref();
            if previous == Some(&status) || !self.writes.try_begin(ctx, key, &status) {
                continue;
            }

            if let Some(notice) = notice.filter(|_| is_new_problem) {
                let message = &notice.message;
                tracing::info!(lbnodeagent = %key.1, namespace = %key.0, %message, "event for an LBNodeAgent");
                ctx.emit_event(agent.as_ref(), notice);
            }
            ctx.effects.push(Effect::WriteAgentStatus(key.clone(), status.into()));
        }
        self.writes.take_retry()
    }

    pub(super) fn finish_write(&mut self, ctx: &mut Context, key: &ObjectKey, result: Result<(), ApiError>) {
        if let Some(error) = self.writes.finish(ctx, key, result.err()) {
            tracing::warn!(lbnodeagent = %key.1, %error, "status of LBNodeAgent not written, will try again");
        }
    }
}
