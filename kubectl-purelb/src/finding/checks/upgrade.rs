//! Findings for a cluster that runs an earlier release of Bellwether.

use std::collections::BTreeMap;

use crds::lbnodeagent::DUMMY_INTERFACE;

use crate::cluster::snapshot::parse_version;
use crate::cluster::subject::Subject;
use crate::finding::codes::{PLB125, PLB126};
use crate::finding::model::Finding;
use crate::view::{AgentView, ClusterView};

const PLUGIN_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Whether the changes of a release, given as its major and minor version, still lie ahead of this cluster. They do
/// if it has no agents yet, or an older one.
pub(crate) fn is_upcoming(view: &ClusterView<'_>, release: (u32, u32)) -> bool {
    let oldest = view.agent_versions().first().and_then(|version| parse_version(version));
    oldest.is_none_or(|oldest| oldest < release)
}

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let is_newer = parse_version(PLUGIN_VERSION).is_some_and(|release| is_upcoming(view, release));
    let Some(installed) = view.agent_versions().into_iter().next().filter(|_| is_newer) else {
        return Vec::new();
    };

    let message = format!(
        "{installed} is installed. Before you upgrade to {PLUGIN_VERSION}, read the upgrade steps in CHANGELOG.md, \
         because this check can't detect all of them"
    );
    let mut findings = check_dummy_interfaces(view);
    findings.push(PLB125.finding(Subject::Software("Bellwether"), message));
    findings
}

fn check_dummy_interfaces(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut nodes_by_interface: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (node, agent) in view.reporting_agents() {
        if let Some(interface) = misused_interface(agent) {
            nodes_by_interface.entry(interface).or_default().push(node);
        }
    }

    let findings = nodes_by_interface.into_iter().map(|(interface, nodes)| {
        let message = format!(
            "dummyInterface {interface:?} is one of the node's own interfaces, so routed VIPs will move to \
             {DUMMY_INTERFACE}. If it is a physical NIC, choose an unused name first. Otherwise, change the field \
             only after the upgrade, because the old agents would delete the interface. The VIPs are then down until \
             the routing daemon reads {DUMMY_INTERFACE}"
        );
        PLB126.finding(Subject::nodes(nodes), message)
    });
    findings.collect()
}

/// Returns a node's `dummyInterface` if it has a default route, or is named for local VIPs. A match with a pattern in
/// `localInterface` doesn't count, because no object shows whether the interface is a real dummy, which agents accept.
fn misused_interface<'a>(agent: &AgentView<'a>) -> Option<&'a str> {
    let (config, status) = (agent.config?.spec.local.as_ref()?, agent.status?);
    let dummy = config.dummy_interface();

    let uplinks = status.default_interface_v4.iter().chain(&status.default_interface_v6);
    let mut listed = uplinks.chain(config.interfaces.iter().flatten());
    let is_in_use = config.local_interface() == dummy || listed.any(|name| name == dummy);
    (dummy != DUMMY_INTERFACE && is_in_use).then_some(dummy)
}
