//! Findings for a cluster that runs an earlier release of Bellwether.

use std::collections::BTreeMap;

use crds::lbnodeagent::DUMMY_INTERFACE;
use decisions::placement::config::NodeConfig;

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
             {DUMMY_INTERFACE}. If you configure your routing daemon yourself, add that interface. Don't change the \
             field before the upgrade, because the old agents would delete {interface:?} unless it is a physical NIC"
        );
        PLB126.finding(Subject::nodes(nodes), message)
    });
    findings.collect()
}

/// Returns a node's `dummyInterface` if it has a default route, or is selected for local VIPs.
fn misused_interface<'a>(agent: &AgentView<'a>) -> Option<&'a str> {
    let (spec, status) = (agent.config?.spec.local.as_ref()?, agent.status?);
    let (dummy, config) = (spec.dummy_interface(), NodeConfig::from_spec(spec).ok()?);

    let mut uplinks = status.default_interface_v4.iter().chain(&status.default_interface_v6);
    // A pattern such as `.*` also matches real dummy interfaces, which the agents accept.
    let is_selected = config.selects_by_name(dummy) && !config.selects_by_name(DUMMY_INTERFACE);
    (is_selected || uplinks.any(|name| name == dummy)).then_some(dummy)
}
