//! Tracks each Node's labels, and what its agent reports in its LBNode: announced VIPs, subnets and configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::ServiceKey;
use crds::servicegroup::Group;
use decisions::Uptime;
use decisions::allocation::addresses::subnet_detection::{NodeSubnetReports, SubnetVotes};
use decisions::allocation::nodes::agent_presence::AgentPresence;
use decisions::allocation::nodes::lbnodeagent_status::{AgentConfigReport, NodeLabels, unmatched_selector_problem};
use decisions::allocation::nodes::reports::{AddressesToRecheck, NodeReport, NodeReports};
use decisions::endpoint_slice::SlimEndpointSlice;
use ipnet::IpNet;
use kube::core::SelectorExt;
use kube::runtime::watcher;

use super::context::Context;
use super::name_tracker::{NamedWatchEvent, ObjectNameTracker};
use super::timer_key::TimerKey;

/// A change to the nodes' subnets reconciles all Services, but at most once in this interval. Nothing limits how often
/// a node can report different subnets.
const MIN_RECONCILE_ALL_INTERVAL: Duration = Duration::from_secs(1);

/// Changes to the nodes are batched for this long, because each batch checks all Services for outages.
const OUTAGE_CHECK_DELAY: Duration = Duration::from_secs(10);

/// How long a starting allocator waits for the LBNodes, which list addresses that must be reserved. After that, it
/// continues without them, so that it also works if it can't list them.
pub(super) const LBNODE_SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a cluster without any LBNodes is treated as a new installation, whose nodes may still be pulling the image.
const FIRST_AGENT_TIMEOUT: Duration = Duration::from_mins(5);
/// In a new installation, how long to wait for the remaining agents after the first one has reported.
const OTHER_AGENTS_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct NodeTracker {
    lbnodes: ObjectNameTracker,
    reports: NodeReports,
    presence: AgentPresence,
    /// The labels of every Node.
    labels: BTreeMap<String, NodeLabels>,
    agent_usage: BTreeMap<String, AgentConfigReport>,
    subnet_votes: NodeSubnetReports,
    reconcile_all_not_before: Uptime,
    /// In a new installation, the time until which agents may still be starting.
    agents_due_at: Uptime,
}

impl NodeTracker {
    pub(super) const fn reports(&self) -> &NodeReports {
        &self.reports
    }

    pub(super) const fn presence(&self) -> &AgentPresence {
        &self.presence
    }

    pub(super) const fn labels(&self) -> &BTreeMap<String, NodeLabels> {
        &self.labels
    }

    pub(super) const fn agent_usage(&self) -> &BTreeMap<String, AgentConfigReport> {
        &self.agent_usage
    }

    /// Returns the LBNodes that a watch event changes, to be passed to [`Self::apply_report`].
    pub(super) fn changed_lbnodes(&mut self, event: NamedWatchEvent<NodeReport>) -> Vec<(String, Option<NodeReport>)> {
        self.lbnodes.apply_event(event)
    }

    /// Returns the Services whose ready endpoints have changed.
    pub(super) fn apply_slice_event(&mut self, event: watcher::Event<SlimEndpointSlice>) -> BTreeSet<ServiceKey> {
        self.reports.endpoints.apply_event(event)
    }

    pub(super) const fn are_endpoints_synced(&self) -> bool {
        self.reports.endpoints.is_synced()
    }

    /// Returns the Services with a VIP that lost its owner and got no new one in time.
    pub(super) fn expire_moves(&mut self, ctx: &mut Context) -> Vec<ServiceKey> {
        let (abandoned, deadline) = self.reports.expire_moves(ctx.now.uptime);
        if let Some(deadline) = deadline {
            ctx.timers.set(TimerKey::ExpireMoves, deadline);
        }
        let services = abandoned.iter().flat_map(|ip| ctx.ledger.services_holding(*ip));
        services.cloned().collect()
    }

    /// Marks the agents that haven't renewed their LBNodes in time as down.
    pub(super) fn expire_agents(&mut self, ctx: &mut Context) {
        if let Some(deadline) = self.presence.expire(ctx.now.uptime) {
            ctx.timers.set(TimerKey::ExpireAgents, deadline);
        }
    }

    /// `labels` is `None` for a deleted Node.
    pub(super) fn set_labels(&mut self, ctx: &mut Context, node: &str, labels: Option<NodeLabels>) {
        if update_entry(&mut self.labels, node, labels) {
            self.reports.set_node_count(self.labels.len());
            ctx.schedule_status_writes();
            ctx.set_timer_if_unset(TimerKey::CheckOutages, OUTAGE_CHECK_DELAY);
        }
    }

    /// Applies a node's LBNode, and returns the Services that must be reconciled. `report` is `None` if the LBNode was
    /// deleted.
    pub(super) fn apply_report(
        &mut self,
        ctx: &mut Context,
        node: &str,
        report: Option<NodeReport>,
    ) -> BTreeSet<ServiceKey> {
        let now = ctx.now.uptime;
        let had_reports = self.presence.has_reports();
        let has_new_presence = if let Some(report) = &report {
            self.presence.apply_report(now, node, report.presence())
        } else {
            self.presence.remove_node(node);
            true
        };
        match (had_reports, self.presence.has_reports()) {
            (true, false) => self.agents_due_at = now + FIRST_AGENT_TIMEOUT,
            (false, true) => self.agents_due_at = self.agents_due_at.min(now + OTHER_AGENTS_TIMEOUT),
            _ => {}
        }

        let usage = report.as_ref().map(|report| report.config_report().clone());
        let links = report.as_ref().map(NodeReport::links).cloned().unwrap_or_default();
        let has_new_subnets = self.subnet_votes.record_report(now, node, links);
        if update_entry(&mut self.agent_usage, node, usage) || has_new_subnets || has_new_presence {
            ctx.schedule_status_writes();
            ctx.set_timer_if_unset(TimerKey::CheckOutages, OUTAGE_CHECK_DELAY);
        }

        let addresses = report.as_ref().map(NodeReport::interface_addresses).unwrap_or_default();
        ctx.ledger.set_interface_addresses(now, node, addresses);
        let gateways = report.as_ref().map(NodeReport::gateways).unwrap_or_default();
        ctx.ledger.reserved_mut().set_gateways(node, gateways.to_vec());
        for ip in report.iter().flat_map(NodeReport::api_addresses) {
            // If a Service holds the control-plane VIP, schedule a reconcile explicitly. The address may have come from
            // an IPAM provider, in which case reserving it doesn't change any pool.
            if ctx.ledger.reserved_mut().add_control_plane_vip(node, *ip) && ctx.ledger.holder_count(*ip) > 0 {
                ctx.timers.set_if_earlier(TimerKey::ReconcileAll, now);
            }
        }

        let is_allocated = |ip| ctx.ledger.holder_count(ip) > 0;
        let affected = match report {
            Some(report) => self.reports.apply_report(node, report, is_allocated),
            None => self.reports.remove_node(node),
        };
        let AddressesToRecheck::Only(ips) = affected else {
            let deadline = self.reconcile_all_not_before.max(now);
            ctx.timers.set_if_earlier(TimerKey::ReconcileAll, deadline);
            return BTreeSet::new();
        };
        let services = ips.iter().flat_map(|ip| ctx.ledger.services_holding(*ip));
        services.cloned().collect()
    }

    pub(super) fn throttle_reconcile_all(&mut self, ctx: &Context) {
        self.reconcile_all_not_before = ctx.now.uptime + MIN_RECONCILE_ALL_INTERVAL;
    }

    /// Whether the allocator must keep waiting for the LBNodes before it assigns any address.
    pub(super) fn is_awaiting_lbnodes(&self, ctx: &Context) -> bool {
        ctx.config.has_agents && !self.lbnodes.is_synced() && ctx.now.uptime.since_start() < LBNODE_SYNC_TIMEOUT
    }

    /// Starts using the nodes' reports once all LBNodes and all Services' addresses are known. Returns true only the
    /// first time that this condition is met.
    pub(super) fn try_finish_initial_sync(&mut self, ctx: &Context) -> bool {
        let is_due = ctx.is_synced() && self.lbnodes.is_synced() && !self.reports.is_synced();
        if is_due {
            self.reports.finish_initial_sync(|ip| ctx.ledger.holder_count(ip) > 0);
            if !self.presence.has_reports() {
                self.agents_due_at = ctx.now.uptime + FIRST_AGENT_TIMEOUT;
            }
        }
        is_due
    }

    /// In a new installation, returns how much longer to wait for agents to report. Returns `None` if there is nothing
    /// to wait for.
    pub(super) fn wait_for_first_reports(&self, ctx: &Context) -> Option<Duration> {
        let remaining = self.agents_due_at.saturating_duration_since(ctx.now.uptime);
        let is_awaited = !remaining.is_zero()
            && (!self.presence.has_reports() || self.labels.keys().any(|node| !self.presence.has_report_of(node)));
        is_awaited.then_some(remaining)
    }

    /// Counts the subnets of the nodes that may announce a ServiceGroup's VIPs. The result is empty before the initial
    /// sync, because a partial list of LBNodes could give the wrong majority.
    pub(super) fn subnet_votes(&self, ctx: &Context, group: &Group) -> SubnetVotes {
        let is_selected = |labels| group.nodes.selector.iter().all(|selector| selector.matches(labels));
        self.subnet_votes.votes(group, ctx.ledger.reserved(), |node| {
            self.reports.is_synced() && self.labels.get(node).is_some_and(is_selected)
        })
    }

    /// Returns the subnets of the running nodes that may announce a ServiceGroup's VIPs, or `None` if there are no such
    /// nodes.
    pub(super) fn announcing_subnets(&self, group: &Group) -> Option<BTreeSet<IpNet>> {
        let is_selected = |node: &str| {
            let selector = group.nodes.selector.as_ref();
            selector.is_none_or(|selector| self.labels.get(node).is_some_and(|labels| selector.matches(labels)))
        };
        let mut nodes = self
            .presence
            .announcing_nodes()
            .filter(|(node, _)| is_selected(node))
            .peekable();
        nodes.peek()?;
        Some(nodes.flat_map(|(_, subnets)| subnets).map(IpNet::trunc).collect())
    }

    pub(super) fn no_node_selected_warning(&self, group: &Group) -> Option<String> {
        let selector = group.nodes.selector.as_ref()?;
        unmatched_selector_problem(selector, &self.labels, "no node announces its addresses")
    }
}

/// Sets or removes an entry. Returns whether that changed the map.
fn update_entry<V: PartialEq>(map: &mut BTreeMap<String, V>, node: &str, value: Option<V>) -> bool {
    let is_changed = map.remove(node) != value;
    map.extend(value.map(|value| (node.to_owned(), value)));
    is_changed
}
