//! Retries and reports the kernel errors that make a full sync fail, or leave it without a dummy interface.

use std::time::Duration;

use crds::problem::{NodeProblem, ProblemReason};
use linux::kernel::KernelError;

use super::context::Context;
use super::effect_queue::{EffectQueue, RETRY_DELAY};

/// Each retry is a full sync, which can delay a failover.
const DUMMY_RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct SyncFailures {
    /// The problem of the latest full sync.
    problem: Option<NodeProblem>,
}

impl SyncFailures {
    /// Call this before each full sync. Returns whether the previous one had a problem.
    pub(crate) fn begin_sync(&mut self) -> bool {
        self.problem.take().is_some()
    }

    pub(crate) fn record_failed_sync(&mut self, ctx: &Context, error: &KernelError, effects: &mut EffectQueue) {
        tracing::error!(%error, "reconciling failed, will try again");
        effects.requeue_all(ctx.now.uptime + RETRY_DELAY);
        self.problem = Some(ProblemReason::SyncFailed.with_message(format!(
            "the agent cannot read the network state of node {} ({error}). The node keeps its VIPs, but neither takes \
             over nor releases any. Check the node's kernel log and security policies, or restart the agent",
            ctx.node_name()
        )));
    }

    pub(crate) fn record_missing_dummy(&mut self, ctx: &Context, error: &KernelError, effects: &mut EffectQueue) {
        tracing::error!(%error, "cannot set up the dummy interface, will try again");
        effects.requeue_all(ctx.now.uptime + DUMMY_RETRY_DELAY);
        self.problem = Some(ProblemReason::SyncFailed.with_message(format!(
            "node {} has no interface for routed VIPs, because {error}. Local VIPs are not affected. Load the dummy \
             kernel module, or set another dummyInterface in the LBNodeAgent",
            ctx.node_name()
        )));
    }

    pub(crate) fn problem(&self) -> Option<NodeProblem> {
        self.problem.clone()
    }
}
