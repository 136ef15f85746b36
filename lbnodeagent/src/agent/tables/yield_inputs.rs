//! Tells the [`YieldPlanner`] which local VIPs this node holds, and which peers may take them over.

use std::net::IpAddr;

use dataplane::yielding::YieldPlanner;
use decisions::placement::plan::Placement;
use decisions::placement::reconcile_scope::ReconcileScope;

use crate::agent::context::Context;
use crate::agent::full_sync_result::FullSyncResult;
use crate::agent::vips::planner::PlacementDecision;

pub(crate) fn apply_plan(
    planner: &mut YieldPlanner,
    ctx: &Context,
    last_sync: &FullSyncResult,
    decision: &PlacementDecision,
) {
    let local = last_sync.nodes.candidates.get(ctx.node_name());
    let with_source = |vip: IpAddr| (vip, local.and_then(|local| local.address_in_subnet_of(vip)));
    let placements = decision.plan.placements.iter();
    let held = placements.filter(|(_, placement)| matches!(placement, Placement::Local(_)));
    planner.set_vips(&decision.scope, held.map(|(vip, _)| with_source(*vip)).collect());

    if decision.scope == ReconcileScope::All {
        let node_exists = |name: &str| ctx.cluster.node(name).is_some();
        planner.set_peers(ctx.node_name(), &ctx.peer_view.live_members, node_exists);
    }
}
