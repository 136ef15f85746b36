//! Reports this node's state to users, through events on Services and LBNodeAgents, and through its LBNode status.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::conflict::Conflict;
use crds::event::{Notice, Reason};
use crds::lbnode::{LBNodeStatus, join_problems};
use crds::problem::{NodeProblem, ProblemReason};
use crds::{LBNodeAgent, ServiceKey};
use decisions::Uptime;
use decisions::lbnodeagents::namespaced_name;

use decisions::placement::election;
use decisions::placement::plan::{Placement, UnannouncedReason, routing_nodes};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;
use linux::kernel::KernelSnapshot;
use linux::neighbor::frame;

use super::context::Context;
use super::effect_queue::EffectQueue;
use super::tables::port_filter_controller::PortFilterController;
use super::vips::planner::{PlacementDecision, VipPlanner};
use crate::report::event_dedup::EventDedup;
use crate::report::event_messages::{self, TakeoverDetails};
use crate::report::lbnode_status::AnnouncementHistory;
use crate::report::metrics::{TakeoverCause, UNKNOWN_NODE_LABEL, gauge_value};
use crate::report::node_problems;

/// The minimum time between LBNode updates, except after a full sync.
const MIN_STATUS_INTERVAL: Duration = Duration::from_millis(300);
/// Added to the update interval for each VIP. Every LBNode update contains all VIPs, and the API server has to parse,
/// store and distribute it. With 10,000 VIPs on each of three nodes, these updates were most of the API server's load
/// while Services were being created.
const STATUS_INTERVAL_PER_VIP: Duration = Duration::from_micros(200);
/// How many nodes emit an event when they all add the same routed VIP.
const MAX_ROUTED_EVENT_NODES: usize = 10;

/// Deduplicates events, and rate-limits updates to the LBNode.
#[derive(Debug, Default)]
pub(crate) struct NodeReporter {
    /// The warnings that have been emitted. They are keyed by name for an LBNodeAgent, and by name and VIP for a
    /// Service.
    events: EventDedup,
    /// The history of VIP moves.
    history: AnnouncementHistory,
    /// The most recently built LBNode status.
    status: Option<Arc<LBNodeStatus>>,
    status_built_at: Option<Uptime>,
    status_deadline: Option<Uptime>,
    /// Whether this node has placed the VIPs since it joined the elections.
    has_placed_vips: bool,
}

impl NodeReporter {
    // ---- the LBNode -----------------------------------------------------------------------------

    pub(crate) const fn history(&self) -> &AnnouncementHistory {
        &self.history
    }

    pub(crate) const fn status(&self) -> Option<&Arc<LBNodeStatus>> {
        self.status.as_ref()
    }

    pub(crate) const fn take_status(&mut self) -> Option<Arc<LBNodeStatus>> {
        self.status.take()
    }

    /// Records when this node started to hold each local VIP and the control-plane VIP, and updates the conflict
    /// metric.
    pub(crate) fn record_local_addresses(&mut self, ctx: &Context, vips: &VipPlanner, kernel: &KernelSnapshot) {
        let local =
            vips.plan().placements.iter().filter(|(ip, placement)| {
                matches!(placement, Placement::Local(_)) && vips.kernel_error(**ip).is_none()
            });
        let api_addresses = kernel.api_addresses().map(|address| address.ip);
        let local = local.map(|(ip, _)| *ip).chain(api_addresses).collect();
        self.history.set_announced(ctx.now.wall_clock, &local);
        ctx.metrics.address_conflicts.set(gauge_value(count_conflicts(vips)));
    }

    /// Stores a new LBNode status. The `Arc` is only replaced if the status has changed, so callers can compare
    /// pointers.
    pub(crate) fn set_status(&mut self, now: Uptime, status: LBNodeStatus) {
        self.status_built_at = Some(now);
        self.status_deadline = None;
        if self.status.as_deref() != Some(&status) {
            self.status = Some(Arc::new(status));
        }
    }

    /// Replaces the problem with this reason in the last status, for an agent that can't rebuild its status.
    pub(crate) fn replace_problem(&mut self, ctx: &Context, reason: ProblemReason, problem: Option<NodeProblem>) {
        let mut status = self.status.as_deref().cloned().unwrap_or_else(|| LBNodeStatus {
            version: env!("CARGO_PKG_VERSION").into(),
            ..LBNodeStatus::default()
        });
        status.problems.retain(|other| other.known_reason() != Some(reason));
        status.problems.extend(problem.map(node_problems::truncate_message));
        status.problems.sort_by_key(NodeProblem::known_reason);
        status.problem = join_problems(status.problems.iter().map(|problem| problem.message.clone()));

        ctx.metrics.set_problems(&status.problems);
        self.set_status(ctx.now.uptime, status);
    }

    pub(crate) fn request_status_update(&mut self, now: Uptime) {
        self.status_deadline.get_or_insert(now);
    }

    /// Whether the status should be rebuilt now. Changes are batched, because a rebuild has to visit every VIP.
    pub(crate) fn is_status_due(&mut self, now: Uptime, vip_count: usize) -> bool {
        let interval = status_interval(vip_count);
        let earliest = self.status_built_at.map_or(Uptime::ZERO, |at| at + interval);
        self.status_deadline = self.status_deadline.map(|deadline| deadline.max(earliest));
        self.status_deadline.is_some_and(|deadline| deadline <= now)
    }

    pub(crate) const fn next_deadline(&self) -> Option<Uptime> {
        self.status_deadline
    }

    /// Returns the status to write when the agent stops. The control-plane VIP stays listed, because a separate process
    /// manages it.
    pub(crate) fn take_final_status(&mut self, keeps_routes: bool) -> Option<Arc<LBNodeStatus>> {
        let mut status = Arc::unwrap_or_clone(self.status.take()?);
        status.withdrawn = true;
        status.local = 0;
        // If the routes stay, keep their count. `kubectl purelb drain` must not succeed while routers still send
        // traffic to this node.
        if !keeps_routes {
            status.routed = 0;
        }
        status.announcing.clear();
        status.conflicts.clear();
        status.duplicates.clear();
        status.unannounced.clear();
        status.unadvertised.clear();
        Some(Arc::new(status))
    }

    // ---- events ---------------------------------------------------------------------------------

    /// Emits events for LBNodeAgents that have become invalid or valid again. `warnings` lists the ones that are
    /// currently invalid.
    pub(crate) fn emit_config_events(
        &mut self,
        ctx: &Context,
        warnings: Vec<(LBNodeAgent, Notice)>,
        effects: &mut EffectQueue,
    ) {
        let is_still_invalid = |name: &str, reason: Reason| {
            warnings
                .iter()
                .any(|(agent, notice)| notice.reason == reason && namespaced_name(agent) == name)
        };

        // Forget resolved problems, so that they are reported again if they recur.
        let fixed = self.events.retain(|name, reason| {
            !event_messages::CONFIG_ERROR_REASONS.contains(&reason) || is_still_invalid(name, reason)
        });
        for name in fixed {
            if let Some(agent) = ctx.cluster.agents().find(|agent| namespaced_name(agent) == name) {
                effects.emit_event(agent.object_ref(&()), event_messages::config_accepted(ctx.node_name()));
            }
        }

        for (agent, notice) in warnings {
            self.emit_warning_once(&namespaced_name(&agent), agent.object_ref(&()), notice, effects);
        }
    }

    /// Whether the other holders of a routed VIP are adding it now too, because its Service is new or has got its first
    /// endpoint. `vips` must still have the previous plan.
    pub(crate) fn is_new_on_all_nodes(&self, vips: &VipPlanner, ip: IpAddr) -> bool {
        self.has_placed_vips
            && matches!(
                vips.plan().placements.get(&ip),
                None | Some(Placement::Routed(_) | Placement::Unannounced(UnannouncedReason::NoEndpoint))
            )
    }

    /// Call this when the node leaves the elections.
    pub(crate) const fn forget_placements(&mut self) {
        self.has_placed_vips = false;
    }

    /// Emits warnings for the VIPs in `decision`.
    pub(crate) fn emit_vip_events(
        &mut self,
        ctx: &Context,
        vips: &VipPlanner,
        port_filter: &PortFilterController,
        decision: &PlacementDecision,
        effects: &mut EffectQueue,
    ) {
        self.has_placed_vips = true;
        self.forget_resolved_warnings(ctx, vips, port_filter, decision);

        let mut warn_service = |key: &ServiceKey, ip: IpAddr, warning: Notice| {
            if let Some(service) = ctx.cluster.service_reference(key) {
                self.emit_warning_once(&event_key(key, ip), service, warning, effects);
            }
        };
        for (ip, placement) in &decision.plan.placements {
            if let Some(warning) = placement_warning(ctx, vips, *ip, placement) {
                for (key, _) in ctx.cluster.managed_services().services_with_vip(*ip) {
                    warn_service(key, *ip, warning.clone());
                }
            }

            if matches!(placement, Placement::Local(_) | Placement::Routed(_)) {
                for (key, service) in ctx.cluster.managed_services().services_with_vip(*ip) {
                    for warning in port_filter.warnings(ctx, *ip, key, service) {
                        warn_service(key, *ip, warning);
                    }
                }
            }
        }

        for ((ip, key), cause) in &decision.unreachable_pods {
            warn_service(key, *ip, event_messages::pods_unreachable(ctx.node_name(), *ip, *cause));
        }
    }

    /// Emits a warning event for an object, unless the same warning has already been emitted for it.
    fn emit_warning_once(&mut self, about: &str, object: ObjectReference, notice: Notice, effects: &mut EffectQueue) {
        if self.events.check_and_record(about, object.uid.as_deref(), &notice) {
            tracing::warn!(
                about, reason = %notice.reason, message = %notice.message,
                "emitting a warning event"
            );
            effects.emit_event(object, notice);
        }
    }

    /// Forgets the warnings whose problem has been resolved, or whose VIP no longer belongs to the Service.
    fn forget_resolved_warnings(
        &mut self,
        ctx: &Context,
        vips: &VipPlanner,
        port_filter: &PortFilterController,
        decision: &PlacementDecision,
    ) {
        // Fast path: there are usually no warnings.
        if self.events.is_empty() {
            return;
        }

        let services = ctx.cluster.managed_services();
        let detector = vips.conflict_detector();
        self.events.retain(|about, reason| {
            let address = about.rsplit_once(' ').and_then(|(_, ip)| ip.parse::<IpAddr>().ok());
            let is_decided =
                |ip: &IpAddr| decision.scope.contains(*ip) && !event_messages::CONFIG_ERROR_REASONS.contains(&reason);
            let Some(ip) = address.filter(is_decided) else {
                return true;
            };
            let mut vip_services = services.services_with_vip(ip);
            let Some((key, service)) = vip_services.find(|(key, _)| event_key(key, ip) == about) else {
                return false;
            };
            if matches!(reason, Reason::NoSourceRange | Reason::PortFilterFull) {
                let warnings = port_filter.warnings(ctx, ip, key, service);
                return warnings.iter().any(|warning| warning.reason == reason);
            }

            match decision.plan.placements.get(&ip) {
                Some(Placement::Local(placed) | Placement::Routed(placed)) => match reason {
                    Reason::AnnouncementFailed => vips.kernel_error(ip).is_some(),
                    Reason::AddressConflict => detector.foreign_host((placed.address.link, ip)).is_some(),
                    Reason::PodsOutOfReach => decision.unreachable_pods.contains_key(&(ip, key.clone())),
                    _ => false,
                },
                Some(_) => reason != Reason::PodsOutOfReach,
                None => false,
            }
        });
    }

    /// Logs the VIPs that this node has taken over, and records them in the metrics and the history. `started_at` is
    /// when the election began.
    pub(crate) fn record_takeovers(&mut self, ctx: &Context, decision: &PlacementDecision, started_at: Uptime) {
        for (ip, takeover) in &decision.takeovers {
            let silence = takeover.owner_silent_for(ctx);
            let time = silence.unwrap_or(ctx.now.uptime.saturating_duration_since(started_at));
            let from = &takeover.previous_owner;
            let cause: &str = takeover.cause.into();
            let milliseconds = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            tracing::info!(vip = %ip, from, cause, milliseconds, "taken over");

            ctx.metrics.record_takeover(takeover.cause, time);
            let silence = (takeover.cause == TakeoverCause::Silent).then_some(time);
            self.history.record_move(ctx.now.wall_clock, *ip, from, cause, silence);
        }
    }
}

/// Counts the VIPs that this node has won and that a foreign host is using, whether or not this node announces them.
fn count_conflicts(vips: &VipPlanner) -> usize {
    let detector = vips.conflict_detector();
    let conflicts = vips.plan().placements.iter().filter(|(ip, placement)| match placement {
        Placement::Local(placed) => detector.foreign_host((placed.address.link, **ip)).is_some(),
        other => matches!(other, Placement::Conflict(..)),
    });
    conflicts.count()
}

/// Returns the warning that this node should emit for the Services that use a VIP, if any.
fn placement_warning(ctx: &Context, vips: &VipPlanner, ip: IpAddr, placement: &Placement) -> Option<Notice> {
    let node = ctx.node_name();
    let detector = vips.conflict_detector();
    match (placement, vips.kernel_error(ip)) {
        (Placement::Local(placed) | Placement::Routed(placed), Some(error)) => {
            Some(event_messages::announcement_failed(node, ip, &placed.interface, error))
        }
        (Placement::Local(placed), None) => {
            let mac = frame::format_mac(detector.foreign_host((placed.address.link, ip))?);
            Some(event_messages::address_conflict(node, ip, &placed.interface, &mac))
        }
        (Placement::Conflict(placed, mac), _) => {
            let mac = crds::conflict::Mac(*mac);
            let node = node.to_owned();
            let sentence = Conflict { mac, node }.message(ip);
            let message = format!("{sentence} (interface {})", placed.interface);
            Some(Notice::warning(Reason::AddressConflict, message))
        }
        (Placement::Unannounced(UnannouncedReason::InUse(user)), _) => {
            // Every node detects this conflict, so elect one node to report it.
            let members = ctx.peer_view.live_members.keys().map(String::as_str);
            let is_reporter = election::elect_owner(members, ip).is_none_or(|first| first == node);
            is_reporter.then(|| event_messages::address_in_use(ip, *user))
        }
        (Placement::PendingProbe(placed), _) => {
            let mac = detector.retaining_node((placed.address.link, ip))?;
            Some(event_messages::address_on_agentless_node(ip, &frame::format_mac(mac)))
        }
        (
            Placement::PendingHandover(_) | Placement::Routed(_) | Placement::OtherNode(_) | Placement::Unannounced(_),
            _,
        ) => None,
    }
}

/// Emits the events for a Service's VIP that this node has just started to announce.
pub(crate) fn emit_announcing_events(
    ctx: &Context,
    key: &ServiceKey,
    ip: IpAddr,
    is_new_on_all_nodes: bool,
    decision: &PlacementDecision,
    effects: &mut EffectQueue,
) {
    let Some(placement @ (Placement::Local(placed) | Placement::Routed(placed))) = decision.plan.placements.get(&ip)
    else {
        return;
    };

    let node = ctx.node_name();
    let interface = placed.interface.as_str();
    let is_local = matches!(placement, Placement::Local(_));
    tracing::info!(service = %key, vip = %ip, interface, local = is_local, "announcing");

    let Some(service) = ctx.cluster.service_reference(key) else {
        return;
    };

    if !is_local {
        let should_hold = routing_nodes(ctx.cluster.managed_services(), ctx.cluster.groups(), ip);
        let should_emit = if is_new_on_all_nodes {
            let members = ctx.peer_view.live_members.values();
            let names = members.filter(|it| it.meta.takes_part()).map(|it| it.name.as_str());
            emits_routed_event(node, names.filter(|name| should_hold(name)))
        } else {
            // This node adds the VIP later than the others, and can't tell how many of them have emitted the event. So
            // it emits the event only if the VIP has so few nodes that all of them may. The count comes from the Node
            // objects, because a starting agent may not know all gossip members yet.
            let mut holders = ctx.cluster.nodes().filter(|(name, _)| should_hold(name));
            holders.nth(MAX_ROUTED_EVENT_NODES).is_none()
        };
        if should_emit {
            effects.emit_event(service, event_messages::announcing_routed(node, ip, interface));
        }
        return;
    }

    let cached = ctx.cluster.managed_services().get(key);
    let recorded_owner = cached.and_then(|cached| cached.recorded_owner(ip));
    let previous_owner = recorded_owner.filter(|owner| *owner != node);
    if let Some(owner) = previous_owner {
        let label = ctx.cluster.node(owner).map_or(UNKNOWN_NODE_LABEL, |_| owner);
        ctx.metrics.record_steal(label, node);
    }

    let reason = decision.takeovers.get(&ip).map(|takeover| TakeoverDetails {
        cause: takeover.cause,
        election: takeover.election,
        silence: takeover.owner_silent_for(ctx),
    });
    for notice in event_messages::announcing_local(node, ip, interface, previous_owner.map(|owner| (owner, reason))) {
        effects.emit_event(service.clone(), notice);
    }
}

/// Whether `node` is among the first few holders of a routed VIP. `holders` must be sorted.
fn emits_routed_event<'a>(node: &str, holders: impl Iterator<Item = &'a str>) -> bool {
    let earlier = holders.take_while(|holder| *holder < node);
    earlier.take(MAX_ROUTED_EVENT_NODES).count() < MAX_ROUTED_EVENT_NODES
}

/// Returns the deduplication key for events about one VIP of a Service.
fn event_key(key: &ServiceKey, ip: IpAddr) -> String {
    format!("{key} {ip}")
}

fn status_interval(vip_count: usize) -> Duration {
    MIN_STATUS_INTERVAL + STATUS_INTERVAL_PER_VIP.saturating_mul(u32::try_from(vip_count).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_ten_holders_emit_routed_event() {
        for (holders, expected) in [(1, 1), (3, 3), (10, 10), (200, 10)] {
            let names: Vec<String> = (0..holders).map(|number| format!("node{number:03}")).collect();
            let names = names.iter().map(String::as_str);
            let emitting = names.clone().filter(|node| emits_routed_event(node, names.clone()));
            assert_eq!(emitting.count(), expected);
        }
    }

    #[test]
    fn status_write_rate_is_bounded() {
        for addresses in [0, 1, 1_000, 10_000, 50_000, 1_000_000] {
            let per_second = f64::from(u32::try_from(addresses).unwrap()) / status_interval(addresses).as_secs_f64();
            assert!(per_second < 5_000.0, "{addresses}: {per_second} addresses a second");
        }
        assert!(status_interval(100) < 2 * MIN_STATUS_INTERVAL, "few are not held up");
    }
}
