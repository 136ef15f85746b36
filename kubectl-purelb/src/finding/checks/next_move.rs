//! Finds what works now, but would fail at the next drain or failover.

use std::collections::BTreeSet;

use crds::Family;

use crate::cluster::subject::Subject;
use crate::finding::codes::{PLB233, PLB234};
use crate::finding::model::{Finding, Scope};
use crate::finding::severity::Severity;
use crate::view::{AgentView, ClusterView, NodeGap};

/// The allocator marks Pods only if a majority of the agents report their node as dead.
const MIN_NODES_FOR_MARKING: usize = 3;

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    // PLB209 and PLB210 report the sessions that are down.
    for risk in view.move_risks().iter().filter(|risk| risk.gap != NodeGap::BgpSession) {
        let finding = PLB234.finding(Subject::group(&view.cluster.namespace, risk.group), risk.describe());
        // No setting of the group could end this finding.
        let is_intended = matches!(risk.gap, NodeGap::OtherRange(_));
        findings.push(if is_intended {
            finding.with_severity(Severity::Note)
        } else {
            finding
        });
    }
    findings.extend(check_partial_tunnel(view));
    findings.extend(check_pod_marking(view));
    findings
}

/// Finds nodes that have the tunnel off although they advertise the same VIPs as nodes that have it on.
fn check_partial_tunnel(view: &ClusterView<'_>) -> Option<Finding> {
    view.active_agents().find(|(_, agent)| agent.has_tunnel())?;

    let mut seen = BTreeSet::new();
    let vips = view.services.values().flat_map(|managed| &managed.vips);
    let samples = vips.filter(|vip| vip.announcement.is_routed() && seen.insert((&vip.group, Family::of(vip.ip))));
    let mut nodes: BTreeSet<&str> = samples
        .filter_map(|vip| view.nodes_without_tunnel(vip.ip))
        .flatten()
        .collect();
    nodes.retain(|name| !view.agents.get(*name).is_some_and(AgentView::has_tunnel_problem));

    let message = "the tunnel between racks is off here, but on for other nodes, so open connections can break when \
                   routers move them. Turn it on for all agents, and finish their rollout";
    let scope = Scope::DataPath(nodes.iter().map(ToString::to_string).collect());
    (!nodes.is_empty()).then(|| PLB233.finding(Subject::nodes(nodes), message).with_scope(scope))
}

/// The agents' bypass of dead nodes needs kube-proxy, so with Cilium's replacement only the allocator can help.
pub(crate) fn check_pod_marking(view: &ClusterView<'_>) -> Option<Finding> {
    let cluster = view.cluster;
    let is_needed = cluster.network_plugins.cilium_mode.is_some() && cluster.nodes.len() >= MIN_NODES_FOR_MARKING;
    let is_on = cluster.allocator_env("PURELB_MARK_PODS_OF_DEAD_NODES") == Some("true");
    let message = "after a node dies, Cilium's kube-proxy replacement keeps sending new connections to that node's \
                   Pods for about 50 s. Install or upgrade the chart with --set allocator.markPodsOfDeadNodes=true";
    (is_needed && !is_on && cluster.has_agents() && cluster.was_read("deployments")).then(|| {
        PLB234
            .finding(Subject::Software("Cilium"), message)
            .with_scope(Scope::NoService)
    })
}
