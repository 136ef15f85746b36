//! `check --pre` on a cluster that already runs Bellwether.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::finding::preinstall_findings;
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::healthy_cluster;

fn codes_with_agents_of(version: &str, mut cluster: ClusterSnapshot) -> Vec<&'static str> {
    for status in cluster.lbnodes.iter_mut().flat_map(|lbnode| &mut lbnode.status) {
        version.clone_into(&mut status.version);
        status.default_interface_v4 = Some("eth0".to_owned());
    }
    let findings = preinstall_findings(&ClusterView::new(&cluster));
    let mut codes: Vec<_> = findings.iter().map(|finding| finding.code.name()).collect();
    codes.sort_unstable();
    codes
}

#[test]
fn only_changes_that_lie_ahead_are_listed() {
    for (version, expected) in [
        ("0.11.0", &["PLB118", "PLB124", "PLB125"][..]),
        ("0.12.0", &["PLB124", "PLB125"]),
        (env!("CARGO_PKG_VERSION"), &[]),
    ] {
        let mut cluster = healthy_cluster();
        let annotations = cluster.services[0].metadata.annotations.get_or_insert_default();
        let name = "service.beta.kubernetes.io/load-balancer-source-ranges";
        annotations.insert(name.to_owned(), "fd00::/8".to_owned());
        assert_eq!(codes_with_agents_of(version, cluster), expected, "{version}");
    }
}

#[test]
fn dummy_interface_that_the_agents_will_refuse_is_listed() {
    for (config, is_listed) in [
        (json!({"dummyInterface": "eth0"}), true),
        (json!({"dummyInterface": "eth1", "interfaces": ["eth1"]}), true),
        (json!({"dummyInterface": "eth1", "localInterface": "eth1"}), true),
        (json!({"dummyInterface": "extlb0", "localInterface": "^e"}), false),
        (json!({"dummyInterface": "vip0"}), false),
    ] {
        let mut cluster = healthy_cluster();
        cluster.agent_configs[0].spec.local = Some(serde_json::from_value(config.clone()).unwrap());
        let codes = codes_with_agents_of("0.12.0", cluster);
        let expected: &[_] = if is_listed { &["PLB125", "PLB126"] } else { &["PLB125"] };
        assert_eq!(codes, expected, "{config}");
    }
}
