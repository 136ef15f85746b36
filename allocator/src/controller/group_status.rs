//! Writes each ServiceGroup's status: its usage, detected subnets and warnings. A new warning also causes an event.

use std::collections::VecDeque;
use std::time::Duration;

use crds::event::{Notice, Reason};
use crds::record::ServiceRecord;
use crds::servicegroup::{DetectedSubnets, Group};
use crds::{Family, ServiceGroup, ServiceGroupStatus, ServiceKey};
use daemon::ApiError;
use decisions::allocation::addresses::subnet_detection::{detect_subnets, next_prefix_expiry};
use decisions::allocation::groups::validation::{GroupKey, GroupValidity, conflicting_routes};
use decisions::allocation::report::debouncer::AbsenceDebouncer;
use decisions::allocation::report::group_status::{
    EXCLUDED_CONDITION, GroupWarnings, NO_NODE_SELECTED, NO_ROUTING_DAEMON, OUT_OF_RANGE_CONDITION, REMOTE_IN_SUBNET,
    RESERVATIONS_UNMET, build_status, no_subnet_warning,
};
use decisions::allocation::report::out_of_range::OutOfRangeTracker;
use decisions::allocation::report::readiness::not_ready_reason;
use k8s_openapi::api::core::v1::Service;

use super::context::Context;
use super::effects::Effect;
use super::foreign_hosts::ForeignHostTracker;
use super::group_catalog::GroupCatalog;
use super::node_tracker::NodeTracker;
use super::status_writes::StatusWriteTracker;
use super::timer_key::TimerKey;

#[derive(Default)]
pub(super) struct GroupStatusWriter {
    writes: StatusWriteTracker<ServiceGroupStatus>,
    /// The statuses from the latest pass that are waiting for other writes to finish.
    backlog: VecDeque<(GroupKey, ServiceGroupStatus)>,
    /// Debounces the warning for ServiceGroups that have routed VIPs although no node reports a routing daemon.
    no_routing_daemon: AbsenceDebouncer<GroupKey>,
    out_of_range: OutOfRangeTracker,
}

impl GroupStatusWriter {
    pub(super) fn last_written(&self, key: &GroupKey) -> Option<&ServiceGroupStatus> {
        self.writes.last_written(key)
    }

    pub(super) fn forget_group(&mut self, key: &GroupKey) {
        self.writes.forget(key);
    }

    /// Tracks which of a Service's addresses are outside its ServiceGroup's ranges. Returns whether that affects any
    /// group's status.
    pub(super) fn track_out_of_range(&mut self, ctx: &Context, key: &ServiceKey, service: Option<&Service>) -> bool {
        let granted = service.and_then(|service| ServiceRecord::read(service).granted());
        self.out_of_range.update_service(key, granted.as_ref(), &ctx.ledger)
    }

    /// Writes the statuses that have changed. If any write has to wait, returns how soon to try again.
    pub(super) fn write_if_changed(
        &mut self,
        ctx: &mut Context,
        groups: &GroupCatalog,
        nodes: &NodeTracker,
        foreign_hosts: &ForeignHostTracker,
        has_namespaces: bool,
    ) -> Option<Duration> {
        self.no_routing_daemon
            .retain(|key| groups.validity_by_group().contains_key(key));
        let route_conflicts = conflicting_routes(groups.store().objects(), groups.validity_by_group());

        let awaits_agents = nodes.wait_for_first_reports(ctx).is_some();
        let mut not_ready = Vec::new();
        self.backlog.clear();
        for (key, object, validity) in groups.iter() {
            let previous = self.writes.last_written(key).or(object.status.as_ref()).cloned();
            let previous = previous.as_ref();
            let mut warnings = match validity {
                GroupValidity::Valid(group) => self.inspect_group(ctx, nodes, key, object, group, previous),
                _ => GroupWarnings::default(),
            };
            warnings.route_conflict = route_conflicts.get(key.1.as_str()).cloned();
            warnings.foreign_hosts = foreign_hosts.group_warning(&key.1);
            warnings.unreadable = ctx.spec_fault(groups.store(), key);
            warnings.awaits_agents = awaits_agents;
            warnings.lacks_namespaces = !has_namespaces && object.spec.namespace_selector.is_some();

            let now = ctx.now.wall_clock;
            let status = build_status(validity, object, &ctx.ledger, warnings, previous, now);
            let reason = not_ready_reason(status.conditions.as_deref()).filter(|_| key.0 == ctx.config.namespace);
            not_ready.extend(reason.map(|reason| [("pool", key.1.to_string()), ("reason", reason.to_owned())]));

            if previous != Some(&status) && !self.try_write(ctx, key, object, &status) {
                self.backlog.push_back((key.clone(), status));
            }
        }

        ctx.metrics.groups_not_ready.set_counts(not_ready);
        self.writes.take_retry()
    }

    fn try_write(
        &mut self,
        ctx: &mut Context,
        key: &GroupKey,
        object: &ServiceGroup,
        status: &ServiceGroupStatus,
    ) -> bool {
        let previous = self.writes.last_written(key).or(object.status.as_ref()).cloned();
        if !self.writes.try_begin(ctx, key, status) {
            return false;
        }
        self.emit_new_warnings(ctx, key, object, previous.as_ref(), status);
        ctx.push_effect(Effect::WriteGroupStatus(key.clone(), status.clone().into()));
        true
    }

    /// Starts one write from the backlog. Any status that can't be written now is left to the next pass, which is
    /// already scheduled.
    fn write_next(&mut self, ctx: &mut Context, groups: &GroupCatalog) {
        while let Some((key, status)) = self.backlog.pop_front() {
            let object = groups.store().get(&key);
            if object.is_some_and(|object| self.try_write(ctx, &key, object, &status)) {
                return;
            }
        }
    }

    fn inspect_group(
        &mut self,
        ctx: &mut Context,
        nodes: &NodeTracker,
        key: &GroupKey,
        object: &ServiceGroup,
        group: &Group,
        previous: Option<&ServiceGroupStatus>,
    ) -> GroupWarnings {
        let stored = object.status.as_ref().and_then(|status| status.detected.as_ref());
        let last_detected = previous.and_then(|status| status.detected.as_ref()).or(stored);
        let detected = update_detected_subnets(ctx, nodes, key, group, last_detected);

        // Keep the previous values of these warnings until all LBNodes have been read.
        let mut remote_in_subnet = condition_message(previous, REMOTE_IN_SUBNET).map(ToOwned::to_owned);
        let mut no_routing_daemon = condition_message(previous, NO_ROUTING_DAEMON).map(ToOwned::to_owned);
        if !ctx.config.has_agents || nodes.reports().is_synced() {
            remote_in_subnet = nodes.reports().remote_in_subnet_warning(group);
            no_routing_daemon = self.check_routing_daemon(ctx, nodes, key, group, no_routing_daemon.is_some());
        }

        let has_reports = ctx.config.has_agents && nodes.reports().is_synced();
        let subnets = nodes.announcing_subnets(group).filter(|_| has_reports);
        GroupWarnings {
            lacks_agents: has_reports && subnets.is_none(),
            no_subnet: subnets.and_then(|subnets| no_subnet_warning(group, &subnets)),
            // Don't report a missing prefix if a newly detected one is about to be written to the status.
            no_prefix: group.prefix_problem(stored).filter(|_| detected.as_ref() == stored),
            detected,
            no_node_selected: nodes.no_node_selected_warning(group),
            out_of_range: self.out_of_range.warning(&key.1),
            remote_in_subnet,
            no_routing_daemon,
            ..GroupWarnings::default()
        }
    }

    /// Returns the warning for a ServiceGroup that has routed VIPs although no agent has found a routing daemon. The
    /// warning is debounced, unless it is already in the status.
    fn check_routing_daemon(
        &mut self,
        ctx: &Context,
        nodes: &NodeTracker,
        key: &GroupKey,
        group: &Group,
        is_reported: bool,
    ) -> Option<String> {
        let is_used = [Family::V4, Family::V6].map(|family| ctx.ledger.usage(&key.1, family).used > 0) != [false; 2];
        let warning = nodes.reports().no_routing_daemon_warning(group).filter(|_| is_used);
        match self.no_routing_daemon.update(key, warning.is_some(), ctx.now.uptime) {
            Err(remaining) if !is_reported => {
                self.writes.request_retry(remaining);
                None
            }
            _ => warning,
        }
    }

    fn emit_new_warnings(
        &mut self,
        ctx: &mut Context,
        key: &GroupKey,
        object: &ServiceGroup,
        previous: Option<&ServiceGroupStatus>,
        status: &ServiceGroupStatus,
    ) {
        if let Some(message) = changed_message(previous, status, EXCLUDED_CONDITION) {
            ctx.emit_event(object, Notice::normal(Reason::AddressesLeftOut, message));
        }
        if let Some(message) = changed_message(previous, status, RESERVATIONS_UNMET) {
            ctx.emit_event(object, Notice::warning(Reason::ConfigurationWarning, message));
        }
        if let Some(message) = changed_message(previous, status, REMOTE_IN_SUBNET) {
            ctx.emit_event(object, Notice::warning(Reason::RemoteInSubnet, message));
        }
        if let Some(message) = changed_message(previous, status, NO_ROUTING_DAEMON) {
            ctx.emit_event(object, Notice::normal(Reason::NoRoutingDaemon, message));
        }
        if let Some(message) = changed_message(previous, status, NO_NODE_SELECTED) {
            ctx.emit_event(object, Notice::warning(Reason::NoNodeSelected, message));
        }

        let was_out_of_range = condition_message(previous, OUT_OF_RANGE_CONDITION).is_some();
        let is_new = self.out_of_range.mark_reported(&key.1, was_out_of_range);
        if is_new && let Some(message) = condition_message(Some(status), OUT_OF_RANGE_CONDITION) {
            ctx.emit_event(object, Notice::warning(Reason::AddressesOutside, message));
        }
    }

    pub(super) fn finish_write(
        &mut self,
        ctx: &mut Context,
        groups: &GroupCatalog,
        key: &GroupKey,
        result: Result<(), ApiError>,
    ) {
        ctx.metrics.record_status_write(&result);
        if let Some(error) = self.writes.finish(ctx, key, result.err()) {
            tracing::warn!(group = %key.1, %error, "status of ServiceGroup not written, will try again");
        }
        self.write_next(ctx, groups);
    }
}

/// Detects the subnets and IPv6 prefixes for a ServiceGroup whose pools don't specify them. The result is stored in its
/// status.
fn update_detected_subnets(
    ctx: &mut Context,
    nodes: &NodeTracker,
    key: &GroupKey,
    group: &Group,
    previous: Option<&DetectedSubnets>,
) -> Option<DetectedSubnets> {
    if !group.needs_detection() {
        return None;
    }
    let empty = DetectedSubnets::default();
    let previous = previous.unwrap_or(&empty);
    let detected = detect_subnets(group, previous, &nodes.subnet_votes(ctx, group), ctx.now.wall_clock);

    let old = &previous.prefix;
    let new = &detected.prefix;
    if old != new {
        tracing::info!(group = %key.1, old, new, "IPv6 prefix of the nodes changed");
    }
    if let Some(delay) = next_prefix_expiry(&detected, ctx.now.wall_clock) {
        ctx.set_timer_if_earlier(TimerKey::ExpireOldPrefix, delay);
    }
    (detected != empty).then_some(detected)
}

/// Returns a condition's message in the `new` status, unless it is unchanged from the `old` one.
fn changed_message<'a>(old: Option<&ServiceGroupStatus>, new: &'a ServiceGroupStatus, type_: &str) -> Option<&'a str> {
    condition_message(Some(new), type_).filter(|message| condition_message(old, type_) != Some(*message))
}

fn condition_message<'a>(status: Option<&'a ServiceGroupStatus>, type_: &str) -> Option<&'a str> {
    let condition = status?
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == type_)?;
    Some(&condition.message)
}
