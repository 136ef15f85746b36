//! Reports of this node: events for the authors of Services and LBNodeAgents, and the status of its LBNode.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::conflict::Conflict;
use crds::event::{Notice, Reason};
use crds::lbnode::LBNodeStatus;
use crds::{LBNodeAgent, ServiceKey};
use decisions::Uptime;
use decisions::placement::config::namespaced_name;
use decisions::placement::election;
use decisions::placement::plan::{Placement, UnannouncedReason};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;

use super::context::Context;
use super::effect_queue::EffectQueue;
use super::vip_planner::{PlacementDecision, VipPlanner};
use crate::bgp::status::UnadvertisedCause;
use crate::report::event_dedup::EventDedup;
use crate::report::event_messages::{self, TakeoverDetails};
use crate::report::lbnode_status::AnnouncementHistory;
use crate::report::metrics::{TakeoverCause, UNKNOWN_NODE_LABEL, gauge_value};
use crate::vips::kernel::KernelSnapshot;
use crate::vips::neighbor::frame;

/// Least time between updates of the LBNode while only single VIPs change.
const MIN_STATUS_INTERVAL: Duration = Duration::from_millis(300);
/// Added for each VIP. Every update of an LBNode contains all VIPs, and the API server parses, stores and distributes
/// all of it. With 10,000 VIPs on each of three nodes, that was most of its work while Services were created.
const STATUS_INTERVAL_PER_VIP: Duration = Duration::from_micros(200);

/// Emits each event once, and paces the updates of the LBNode.
#[derive(Debug, Default)]
pub(super) struct NodeReporter {
    /// Emitted warnings: those of an LBNodeAgent by its name, those of a Service by its name and address.
    events: EventDedup,
    /// Routed addresses that were reported as not advertised, with the name of the cause.
    unadvertised: BTreeMap<(ServiceKey, IpAddr), &'static str>,
    /// Past moves of VIPs.
    pub(super) history: AnnouncementHistory,
    /// The last status of the LBNode.
    pub(super) status: Option<Arc<LBNodeStatus>>,
    status_built_at: Option<Uptime>,
    status_deadline: Option<Uptime>,
}

impl NodeReporter {
    // ---- the LBNode -----------------------------------------------------------------------------

    /// Records since when this node has its local VIPs and the API address, and counts the conflicts.
    pub(super) fn record_local_addresses(&mut self, ctx: &Context, vips: &VipPlanner, kernel: &KernelSnapshot) {
        let local =
            vips.plan.placements.iter().filter(|(ip, placement)| {
                matches!(placement, Placement::Local(_)) && vips.kernel_error(**ip).is_none()
            });
        let api_addresses = kernel.api_addresses().map(|address| address.ip);
        let local = local.map(|(ip, _)| *ip).chain(api_addresses).collect();
        self.history.set_announced(ctx.now.wall_clock, &local);
        ctx.metrics.address_conflicts.set(gauge_value(count_conflicts(vips)));
    }

    /// Updates the status of the LBNode. Its pointer changes only if the status does.
    pub(super) fn set_status(&mut self, now: Uptime, status: LBNodeStatus) {
        self.status_built_at = Some(now);
        self.status_deadline = None;
        if self.status.as_deref() != Some(&status) {
            self.status = Some(Arc::new(status));
        }
    }

    pub(super) fn request_status_update(&mut self, now: Uptime) {
        self.status_deadline.get_or_insert(now);
    }

    /// Whether to rebuild the status now. Changes are batched, since a rebuild visits all VIPs.
    pub(super) fn is_status_due(&mut self, now: Uptime, vip_count: usize) -> bool {
        let interval = status_interval(vip_count);
        let earliest = self.status_built_at.map_or(Uptime::ZERO, |at| at + interval);
        self.status_deadline = self.status_deadline.map(|deadline| deadline.max(earliest));
        self.status_deadline.is_some_and(|deadline| deadline <= now)
    }

    pub(super) const fn next_deadline(&self) -> Option<Uptime> {
        self.status_deadline
    }

    /// The status of a node whose agent stops. The API address stays, because another program holds it.
    pub(super) fn take_final_status(&mut self, keeps_routes: bool) -> Option<Arc<LBNodeStatus>> {
        let mut status = Arc::unwrap_or_clone(self.status.take()?);
        status.withdrawn = true;
        status.local = 0;
        // `drain` must not succeed while routers still send traffic to the node.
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

    /// Emits events about LBNodeAgents. `warnings` are those about invalid ones.
    pub(super) fn emit_config_events(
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

        // A problem that was solved leads to another event if it comes back.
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

    /// Emits warnings about the VIPs of a decision, and events about their routes.
    pub(super) fn emit_vip_events(
        &mut self,
        ctx: &Context,
        vips: &VipPlanner,
        decision: &PlacementDecision,
        effects: &mut EffectQueue,
    ) {
        self.forget_resolved_warnings(ctx, vips, decision);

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
        }

        for ((ip, key), cause) in &decision.unreachable_pods {
            warn_service(key, *ip, event_messages::pods_unreachable(ctx.node_name(), *ip, *cause));
        }

        self.emit_route_events(ctx, vips, decision, effects);
    }

    /// Emits a warning about an object, unless it has this one already.
    fn emit_warning_once(&mut self, about: &str, object: ObjectReference, notice: Notice, effects: &mut EffectQueue) {
        if self.events.check_and_record(about, object.uid.as_deref(), &notice) {
            tracing::warn!(
                about, reason = %notice.reason, message = %notice.message,
                "emitting a warning event"
            );
            effects.emit_event(object, notice);
        }
    }

    /// Forgets events of addresses that have no Service, and of problems that are solved.
    fn forget_resolved_warnings(&mut self, ctx: &Context, vips: &VipPlanner, decision: &PlacementDecision) {
        // Nearly always empty.
        if self.events.is_empty() {
            return;
        }

        let services = ctx.cluster.managed_services();
        let detector = &vips.conflicts.detector;
        self.events.retain(|about, reason| {
            let address = about.rsplit_once(' ').and_then(|(_, ip)| ip.parse::<IpAddr>().ok());
            let is_decided =
                |ip: &IpAddr| decision.scope.contains(*ip) && !event_messages::CONFIG_ERROR_REASONS.contains(&reason);
            let Some(ip) = address.filter(is_decided) else {
                return true;
            };
            let Some(key) = services
                .services_with_vip(ip)
                .map(|(key, _)| key)
                .find(|key| event_key(key, ip) == about)
            else {
                return false;
            };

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

    /// Emits an event for each routed address that the routing daemon does not advertise, once per cause, and for each
    /// that it advertises again.
    fn emit_route_events(
        &mut self,
        ctx: &Context,
        vips: &VipPlanner,
        decision: &PlacementDecision,
        effects: &mut EffectQueue,
    ) {
        let Some(daemon) = &ctx.settings.routing_daemon else {
            return;
        };

        let is_decided = |(_, ip): &(ServiceKey, IpAddr), _: &mut &str| decision.scope.contains(*ip);
        let mut reported: BTreeMap<_, _> = self.unadvertised.extract_if(.., is_decided).collect();
        let node = ctx.node_name();

        for (ip, placement) in &decision.plan.placements {
            let Placement::Routed(placed) = placement else { continue };
            if vips.kernel_error(*ip).is_some() {
                continue;
            }

            let cause = ctx.job_results.unadvertised.get(ip);
            let name = cause.map(UnadvertisedCause::event_key);
            for (key, _) in ctx.cluster.managed_services().services_with_vip(*ip) {
                let entry_key = (key.clone(), *ip);
                let is_reported = reported.remove(&entry_key) == name;
                if let Some(name) = name {
                    self.unadvertised.insert(entry_key, name);
                }
                let Some(service) = ctx.cluster.service_reference(key).filter(|_| !is_reported) else {
                    continue;
                };

                let notice = if let Some(cause) = cause {
                    let explanation = cause.message(daemon, *ip);
                    let interface = &placed.interface;
                    let message =
                        format!("Node {node} advertises no route to {ip} on interface {interface}: {explanation}");
                    Notice::warning(Reason::NotAdvertised, message)
                } else {
                    let message = format!("Node {node} advertises a route to {ip} again");
                    Notice::normal(Reason::Advertised, message)
                };

                tracing::info!(service = %key, vip = %ip, cause = name, "{}", notice.reason);
                effects.emit_event(service, notice);
            }
        }
    }

    /// Called when this node has no routed addresses left.
    pub(super) fn forget_unadvertised(&mut self) {
        self.unadvertised.clear();
    }

    /// Counts and logs the VIPs that this node has taken over. `started_at` is the time of the decision.
    pub(super) fn record_takeovers(&mut self, ctx: &Context, decision: &PlacementDecision, started_at: Uptime) {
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

/// The number of this node's VIPs that a foreign host has, whether or not the node announces them.
fn count_conflicts(vips: &VipPlanner) -> usize {
    let detector = &vips.conflicts.detector;
    let conflicts = vips.plan.placements.iter().filter(|(ip, placement)| match placement {
        Placement::Local(placed) => detector.foreign_host((placed.address.link, **ip)).is_some(),
        other => matches!(other, Placement::Conflict(..)),
    });
    conflicts.count()
}

/// The warning that this node emits for the Services of a VIP, if any.
fn placement_warning(ctx: &Context, vips: &VipPlanner, ip: IpAddr, placement: &Placement) -> Option<Notice> {
    let node = ctx.node_name();
    let detector = &vips.conflicts.detector;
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
            // All nodes detect it, and one of them reports it.
            let members = ctx.peer_view.live_members.keys().map(String::as_str);
            let is_reporter = election::elect_owner(members, ip).is_none_or(|first| first == node);
            is_reporter.then(|| event_messages::address_in_use(ip, *user))
        }
        (Placement::PendingProbe(placed), _) => {
            let mac = detector.retaining_node((placed.address.link, ip))?;
            Some(event_messages::address_on_agentless_node(ip, &frame::format_mac(mac)))
        }
        (Placement::Routed(_) | Placement::OtherNode(_) | Placement::Unannounced(_), _) => None,
    }
}

/// Emits the events for an address of a Service that this node has begun to announce.
pub(super) fn emit_announcing_events(
    ctx: &Context,
    key: &ServiceKey,
    ip: IpAddr,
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
        return effects.emit_event(service, event_messages::announcing_routed(node, ip, interface));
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

/// Key of the events about an address of a Service.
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
    fn status_write_rate_is_bounded() {
        for addresses in [0, 1, 1_000, 10_000, 50_000, 1_000_000] {
            let per_second = f64::from(u32::try_from(addresses).unwrap()) / status_interval(addresses).as_secs_f64();
            assert!(per_second < 5_000.0, "{addresses}: {per_second} addresses a second");
        }
        assert!(status_interval(100) < 2 * MIN_STATUS_INTERVAL, "few are not held up");
    }
}
