//! `version`: prints the versions of the plugin, the allocator, the agents and the API server.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::cluster::snapshot::version_order;
use crate::output::render::{Report, TextStyle, add_line, join_all, pluralize};
use crate::view::ClusterView;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VersionReport {
    plugin: &'static str,
    namespace: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    kubernetes: Option<String>,
    /// The number of agents that run each version.
    agents: BTreeMap<String, usize>,
    /// The number of allocator Pods that run each image.
    allocators: BTreeMap<String, usize>,
}

pub fn collect_versions(view: &ClusterView<'_>) -> VersionReport {
    let mut agents: BTreeMap<String, usize> = BTreeMap::new();
    for status in view.agents.values().filter_map(|agent| agent.status) {
        *agents.entry(status.version.clone()).or_default() += 1;
    }

    let mut allocators: BTreeMap<String, usize> = BTreeMap::new();
    for pod in view.cluster.component_pods("allocator") {
        let image = pod
            .spec
            .iter()
            .flat_map(|spec| &spec.containers)
            .find(|container| container.name == "allocator");
        if let Some(image) = image.and_then(|container| container.image.clone()) {
            *allocators.entry(image).or_default() += 1;
        }
    }

    VersionReport {
        plugin: env!("CARGO_PKG_VERSION"),
        namespace: view.cluster.namespace.clone(),
        kubernetes: view.cluster.kubernetes_version.clone(),
        agents,
        allocators,
    }
}

impl Report for VersionReport {
    const KIND: &'static str = "Version";

    fn to_text(&self, _: TextStyle) -> String {
        let mut text = format!("plugin      {}\n", self.plugin);

        add_line!(text, "agents      {}", describe_counts(&self.agents, "node"));
        add_line!(text, "allocators  {}", describe_counts(&self.allocators, "Pod"));
        add_line!(text, "Kubernetes  {}", self.kubernetes.as_deref().unwrap_or("unknown"));
        text
    }
}

fn describe_counts(counts: &BTreeMap<String, usize>, noun: &str) -> String {
    if counts.is_empty() {
        return "unknown".to_owned();
    }
    let describe = |(version, count): (&String, &usize)| format!("{version} ({})", pluralize(*count, noun));
    let mut counts: Vec<_> = counts.iter().collect();
    counts.sort_by_cached_key(|(version, _)| version_order(version));
    join_all(counts.into_iter().map(describe), ", ")
}
