//! Delays the takeover of a VIP from another load balancer until this node can find the VIP's open connections.
//!
//! A node only writes its DSR table once a VIP exists, and its peers learn about that table through gossip. If the
//! cluster's first VIP were announced immediately, its owner would have no peers to send flow queries to, and would
//! reset the connections that other nodes serve.

use std::time::Duration;

use decisions::Uptime;
use decisions::placement::plan::{Placement, VipPlan};

use crate::agent::context::Context;
use crate::agent::effect_queue::EffectQueue;

/// The longest time to wait for the peers' DSR tables. Gossip is much faster than this, but a peer whose kernel rejects
/// the table will never report one.
const MAX_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct ForeignHandover {
    /// When to stop waiting for the peers' DSR tables. This is cleared once every peer has one.
    deadline: Option<Uptime>,
}

impl ForeignHandover {
    /// Whether this node must wait before it takes VIPs from another load balancer.
    pub(super) fn is_delayed(&self, ctx: &Context) -> bool {
        self.deadline.is_none_or(|deadline| ctx.now.uptime < deadline) && has_peer_without_table(ctx)
    }

    /// Starts the delay with the first VIP that waits, and plans each waiting VIP again when the delay ends.
    pub(super) fn record_plan(&mut self, ctx: &Context, plan: &VipPlan, effects: &mut EffectQueue) {
        if !has_peer_without_table(ctx) {
            self.deadline = None;
            return;
        }

        for (vip, placement) in &plan.placements {
            if matches!(placement, Placement::PendingHandover(_)) {
                effects.requeue_vip(*vip, *self.deadline.get_or_insert(ctx.now.uptime + MAX_DELAY));
            }
        }
    }
}

fn has_peer_without_table(ctx: &Context) -> bool {
    ctx.settings.is_dsr_enabled && ctx.other_members().any(|member| !member.meta.has_forwarding_table)
}
