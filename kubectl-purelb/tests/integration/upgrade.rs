//! `check --pre` on a cluster that already runs Bellwether.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::finding::preinstall_findings;
use kubectl_purelb::view::ClusterView;

use crate::fixtures::healthy_cluster;

fn codes_with_agents_of(version: &str, mut cluster: ClusterSnapshot) -> Vec<&'static str> {
    for status in cluster.lbnodes.iter_mut().flat_map(|lbnode| &mut lbnode.status) {
        version.clone_into(&mut status.version);
    }
    let findings = preinstall_findings(&ClusterView::new(&cluster));
    let mut codes: Vec<_> = findings.iter().map(|finding| finding.code.name()).collect();
    codes.sort_unstable();
    codes
}

#[test]
fn only_changes_that_lie_ahead_are_listed() {
    for (version, expected) in [("0.1.0", &["PLB125"][..]), (env!("CARGO_PKG_VERSION"), &[])] {
        let mut cluster = healthy_cluster();
        let annotations = cluster.services[0].metadata.annotations.get_or_insert_default();
        let name = "service.beta.kubernetes.io/load-balancer-source-ranges";
        annotations.insert(name.to_owned(), "fd00::/8".to_owned());
        assert_eq!(codes_with_agents_of(version, cluster), expected, "{version}");
    }
}
