//! Predictions for groups with `preempt: false`.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::explain;
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{agent_status, cluster_with, render_wide};

/// The VIP is on node b, although the hash prefers a.
fn cluster_with_versions(versions: [&str; 3]) -> ClusterSnapshot {
    let mut cluster = cluster_with(&["{kind: ServiceGroup, metadata: {name: default, namespace: purelb}, \
        spec: {preempt: false, local: {v4pool: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}}}}"]);
    agent_status(&mut cluster, 1).announcing = std::mem::take(&mut agent_status(&mut cluster, 0).announcing);
    for (index, version) in versions.into_iter().enumerate() {
        version.clone_into(&mut agent_status(&mut cluster, index).version);
    }
    cluster
}

fn explain_web(cluster: &ClusterSnapshot) -> String {
    render_wide(&explain::explain_target(&ClusterView::new(cluster), "web", "default").unwrap())
}

#[test]
fn holder_is_the_predicted_owner() {
    let cluster = cluster_with_versions(["0.6.0", "0.10.1", "1.0.0"]);
    let text = explain_web(&cluster);
    assert!(
        text.contains("→ b (preempt: false)") && text.contains("Standby:    a"),
        "{text}"
    );
}
