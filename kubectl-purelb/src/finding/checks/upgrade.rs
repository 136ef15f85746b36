//! Findings for a cluster that runs an earlier release of Bellwether.

use super::{cilium_node_ports, distributions};
use crate::cluster::snapshot::parse_version;
use crate::cluster::subject::Subject;
use crate::finding::codes::PLB125;
use crate::finding::model::Finding;
use crate::view::ClusterView;

const PLUGIN_VERSION: &str = env!("CARGO_PKG_VERSION");

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let is_older = |version: &String| parse_version(version) < parse_version(PLUGIN_VERSION);
    let Some(installed) = view.agent_versions().into_iter().next().filter(is_older) else {
        return Vec::new();
    };

    let message = format!(
        "{installed} is installed. Before you upgrade to {PLUGIN_VERSION}, read the upgrade steps in CHANGELOG.md, \
         because this check can't detect all of them"
    );
    let mut findings = vec![PLB125.finding(Subject::Software("Bellwether"), message)];
    findings.extend(distributions::check_talos_upgrade(view));
    findings.extend(cilium_node_ports::check_upgrade(view));
    findings
}
