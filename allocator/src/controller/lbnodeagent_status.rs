//! Watches LBNodeAgents, and writes the status that [`decisions::allocation::nodes::lbnodeagent_status`] computes.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::event::{MAX_MESSAGE_BYTES, truncate};
use crds::lbnodeagent::LBNodeAgentSpec;
use crds::store::{ObjectKey, Store, StoreChange};
use crds::{LBNodeAgent, LBNodeAgentStatus};
use daemon::ApiError;
use decisions::Uptime;
use decisions::allocation::nodes::lbnodeagent_status::{AgentProblem, build_agent_status, select_bgp_configs};
use decisions::allocation::report::readiness::{ObjectReadiness, not_ready_reason, ready_condition, strip_conditions};
use kube::runtime::watcher;

use super::context::Context;
use super::effects::Effect;
use super::node_tracker::NodeTracker;
use super::packed_service::strip_metadata;
use super::status_writes::StatusWriteTracker;

/// How long to wait for nodes to report problems after an LBNodeAgent's spec has changed. The LBNodeAgent only counts
/// as ready after that.
const REPORT_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct AgentStatusWriter {
    store: Store<LBNodeAgent>,
    writes: StatusWriteTracker<LBNodeAgentStatus>,
    /// Each LBNodeAgent's latest generation, and when its [`REPORT_WAIT`] ends.
    generations: BTreeMap<ObjectKey, (Option<i64>, Uptime)>,
}

impl AgentStatusWriter {
    pub(super) fn apply_event(&mut self, ctx: &mut Context, event: watcher::Event<LBNodeAgent>) {
        let event = event.modify(|agent| {
            strip_metadata(&mut agent.metadata);
            // An LBNodeAgent outside the installation namespace only gets a warning, so its spec doesn't need to be
            // cached.
            if agent.metadata.namespace.as_ref() != Some(&ctx.config.namespace) {
                agent.spec = LBNodeAgentSpec::default();
                agent.status = agent.status.take().map(|status| LBNodeAgentStatus {
                    problem: status.problem.map(|problem| truncate(&problem, MAX_MESSAGE_BYTES)),
                    observed_generation: status.observed_generation,
                    conditions: strip_conditions(status.conditions.as_deref()),
                    ..LBNodeAgentStatus::default()
                });
            }
        });

        for change in self.store.apply_event(event) {
            if let StoreChange::Deleted(key, _) = change {
                self.writes.forget(&key);
                self.generations.remove(&key);
            }
        }
        ctx.schedule_status_writes();
    }

    /// Writes the statuses that have changed. If any write has to wait, returns how soon to try again.
    pub(super) fn write_if_changed(&mut self, ctx: &mut Context, nodes: &NodeTracker) -> Option<Duration> {
        if !self.store.is_synced() || !nodes.reports().is_synced() {
            return None;
        }

        let awaits_agents = nodes.wait_for_first_reports(ctx).is_some();
        let mut not_ready = Vec::new();
        let objects = self.store.objects().clone();
        let agents: Vec<&LBNodeAgent> = objects.values().map(AsRef::as_ref).collect();
        let bgp_configs = select_bgp_configs(&agents, nodes.labels(), nodes.agent_usage());
        for (key, agent) in &objects {
            let (mut status, problem) = build_agent_status(
                agent,
                &ctx.config.namespace,
                nodes.labels(),
                nodes.agent_usage(),
                &bgp_configs,
            );
            status.problem = ctx.spec_fault(&self.store, key).or(status.problem);
            let mut readiness = self.decide_readiness(ctx, nodes, key, agent, problem.as_ref());

            let previous = self.writes.last_written(key).or(agent.status.as_ref());
            let old = previous.and_then(|previous| previous.conditions.as_deref());
            if awaits_agents {
                readiness = readiness.until_agents_report(old);
            }

            let generation = agent.metadata.generation;
            status.observed_generation = generation;
            status.conditions = Some(vec![readiness.to_condition(generation, old, ctx.now.wall_clock)]);
            let reason = not_ready_reason(status.conditions.as_deref()).filter(|_| key.0 == ctx.config.namespace);
            not_ready.extend(reason.map(|reason| [("name", key.1.to_string()), ("reason", reason.to_owned())]));

            let is_new_problem = previous.and_then(|previous| previous.problem.as_ref()) != status.problem.as_ref();
            if previous == Some(&status) || !self.writes.try_begin(ctx, key, &status) {
                continue;
            }

            if is_new_problem && let Some(notice) = problem.and_then(|problem| problem.warning) {
                let message = &notice.message;
                tracing::info!(lbnodeagent = %key.1, namespace = %key.0, %message, "event for an LBNodeAgent");
                ctx.emit_event(agent.as_ref(), notice);
            }
            ctx.push_effect(Effect::WriteAgentStatus(key.clone(), status.into()));
        }

        ctx.metrics.lbnodeagents_not_ready.set_counts(not_ready);
        self.writes.take_retry()
    }

    fn decide_readiness(
        &mut self,
        ctx: &Context,
        nodes: &NodeTracker,
        key: &ObjectKey,
        agent: &LBNodeAgent,
        problem: Option<&AgentProblem>,
    ) -> ObjectReadiness {
        let wait = self.remaining_wait(ctx.now.uptime, key, agent);
        if let Some(fault) = ctx.spec_fault(&self.store, key) {
            ObjectReadiness::NotReady("Invalid", fault)
        } else if let Some(problem) = problem {
            ObjectReadiness::NotReady(problem.cause.as_str(), problem.message.clone())
        } else if !nodes.presence().has_running_agent() {
            ObjectReadiness::without_agents()
        } else if wait.is_zero() {
            ObjectReadiness::Ready
        } else {
            self.writes.request_retry(wait);
            ObjectReadiness::Pending
        }
    }

    /// Returns how much of [`REPORT_WAIT`] is left. There is no wait if an earlier allocator has already marked this
    /// generation as ready.
    fn remaining_wait(&mut self, now: Uptime, key: &ObjectKey, agent: &LBNodeAgent) -> Duration {
        let generation = agent.metadata.generation;
        if let Some((_, end)) = self.generations.get(key).filter(|(known, _)| *known == generation) {
            return end.saturating_duration_since(now);
        }

        let stored = ready_condition(agent.status.as_ref().and_then(|status| status.conditions.as_deref()));
        let was_ready = stored.is_some_and(|ready| ready.status == "True" && ready.observed_generation == generation);
        let wait = if was_ready { Duration::ZERO } else { REPORT_WAIT };
        self.generations.insert(key.clone(), (generation, now + wait));
        wait
    }

    pub(super) fn finish_write(&mut self, ctx: &mut Context, key: &ObjectKey, result: Result<(), ApiError>) {
        if let Some(error) = self.writes.finish(ctx, key, result.err()) {
            tracing::warn!(lbnodeagent = %key.1, %error, "status of LBNodeAgent not written, will try again");
        }
    }
}
