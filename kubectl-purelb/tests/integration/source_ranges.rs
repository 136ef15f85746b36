//! Source ranges that leave out an IP family, and the annotation that kube-proxy ignores.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::commands::check::{check_before_install, check_manifests};
use kubectl_purelb::commands::explain::explain_target;
use kubectl_purelb::migrate::plan::{MigrationPlan, plan_migration};
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{
    agent_status, cluster_with, codes_and_objects, finding_message, healthy_cluster, parse_input, render_table,
};
use crate::traffic::{add_traffic, with_counters};

const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges: 10.0.0.0/8";

/// The Service `web` has only an IPv4 VIP. The first `enforcing` of the three agents enforce source ranges.
fn cluster_with_ranges(ranges: &[&str], enforcing: usize) -> ClusterSnapshot {
    let mut cluster = healthy_cluster();
    let ranges = ranges.iter().map(ToString::to_string).collect();
    cluster.services[0].spec.as_mut().unwrap().load_balancer_source_ranges = Some(ranges);
    for index in 0..enforcing {
        agent_status(&mut cluster, index).enforces_source_ranges = true;
    }
    cluster
}

fn explain_web(cluster: &ClusterSnapshot) -> String {
    render_table(&explain_target(&ClusterView::new(cluster), "web", "default").unwrap())
}

/// The Service `old` has another load balancer's address.
fn cluster_with_foreign(annotations: &str, ranges: &str) -> ClusterSnapshot {
    cluster_with(&[&format!(
        "{{kind: Service, metadata: {{name: old, annotations: {{{annotations}}}}},
          spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{{port: 80}}], loadBalancerSourceRanges: {ranges}}},
          status: {{loadBalancer: {{ingress: [{{ip: 10.0.0.2}}]}}}}}}"
    )])
}

fn plan_all(cluster: &ClusterSnapshot) -> MigrationPlan {
    plan_migration(&ClusterView::new(cluster), &[], &[].into())
}

#[test]
fn vip_is_called_closed_only_if_all_agents_enforce_it() {
    let text = explain_web(&cluster_with_ranges(&["fd00::/8"], 3));
    assert!(text.contains("PLB453") && text.contains("10.0.0.1 refuses"), "{text}");

    for enforcing in [0, 2] {
        let text = explain_web(&cluster_with_ranges(&["fd00::/8"], enforcing));
        assert!(text.contains("PLB454") && !text.contains("refuses"), "{text}");
    }

    for ranges in [&["10.0.0.0/8"][..], &["::/0"], &["fd00::/8", "10.0.0.0/8"]] {
        assert_eq!(codes_and_objects(&cluster_with_ranges(ranges, 0)), [], "{ranges:?}");
    }
}

#[test]
fn closed_vip_is_listed_beforehand() {
    for (ranges, cilium_mode, expected) in [
        ("['fd00::/8']", None, Some("10.0.0.2 will refuse")),
        ("['fd00::/8']", Some("snat"), Some("10.0.0.2 will refuse")),
        ("[10.0.0.0/8]", None, None),
    ] {
        let mut cluster = cluster_with_foreign("", ranges);
        cluster.network_plugins.cilium_mode = cilium_mode.map(ToOwned::to_owned);
        let plan = plan_all(&cluster);
        assert!(plan.steps.len() == 1 && plan.is_safe(), "{}", plan.describe());

        let check = render_table(&check_before_install(&ClusterView::new(&cluster)));
        for text in [plan.describe(), check] {
            assert_eq!(text.contains("loadBalancerSourceRanges"), expected.is_some(), "{text}");
            assert!(text.contains(expected.unwrap_or_default()), "{text}");
        }
    }
}

#[test]
fn annotation_is_listed_beforehand_and_blocks_move_only_with_ebpf() {
    for (ranges, cilium_mode, expected) in [
        ("[]", None, Some(("PLB124", "clients in 10.0.0.0/8"))),
        ("[]", Some("snat"), Some(("PLB403", "restricts no client"))),
        ("[10.0.0.0/8]", None, None),
        ("[10.0.0.0/8]", Some("snat"), None),
    ] {
        let mut cluster = cluster_with_foreign(ANNOTATION, ranges);
        cluster.network_plugins.cilium_mode = cilium_mode.map(ToOwned::to_owned);
        let (code, message) = expected.unwrap_or_default();
        let plan = plan_all(&cluster);
        assert_eq!(plan.steps.is_empty() && !plan.is_safe(), code == "PLB403");

        let check = render_table(&check_before_install(&ClusterView::new(&cluster)));
        assert!(check.contains(code), "{check}");
        for text in [plan.describe(), check] {
            assert_eq!(
                text.contains("load-balancer-source-ranges"),
                expected.is_some(),
                "{text}"
            );
            assert!(text.contains(message), "{text}");
        }
    }
}

#[test]
fn annotation_gets_a_warning_only_if_it_is_unreadable_or_unenforced() {
    for (value, enforcing, expected) in [
        ("10.0.0.0/8", 3, None),
        ("0.0.0.0/0", 0, None),
        ("10.0.0.0/8", 2, Some("restricts no client")),
        ("10.0.0.0/8, office", 3, Some("admits only")),
        ("fd00::/8", 3, Some("10.0.0.1 refuses")),
    ] {
        let mut cluster = cluster_with_ranges(&[], enforcing);
        let annotations = cluster.services[0].metadata.annotations.get_or_insert_default();
        annotations.insert(crds::source_ranges::LEGACY_ANNOTATION.to_owned(), value.to_owned());

        let text = explain_web(&cluster).split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(text.contains("PLB4"), expected.is_some(), "{text}");
        assert!(text.contains(expected.unwrap_or_default()), "{text}");
    }
}

#[test]
fn node_ports_are_reported_only_if_the_ranges_restrict_clients() {
    for (ranges, is_reported) in [(&["10.0.0.0/8"][..], true), (&["0.0.0.0/0"], false), (&[], false)] {
        let mut cluster = cluster_with_ranges(ranges, 3);
        cluster.services[0].spec.as_mut().unwrap().ports.as_mut().unwrap()[0].node_port = Some(30_080);

        let text = explain_web(&cluster);
        let parts = ["PLB457", "port 30080", "/spec/ports/0/nodePort"];
        assert_eq!(parts.map(|part| text.contains(part)), [is_reported; 3], "{text}");
    }
}

#[test]
fn check_of_files_predicts_node_ports() {
    for (name, allocates, expected) in [
        ("new", true, Some("allocateLoadBalancerNodePorts: false")),
        ("new", false, None),
        ("web", false, Some("port 30080")),
    ] {
        let mut cluster = healthy_cluster();
        cluster.services[0].spec.as_mut().unwrap().ports.as_mut().unwrap()[0].node_port = Some(30_080);
        let file = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}},
              spec: {{type: LoadBalancer, ports: [{{port: 80}}],
              loadBalancerSourceRanges: [10.0.0.0/8], allocateLoadBalancerNodePorts: {allocates}}}}}"
        );
        let manifests = CheckedManifests::from_documents(&parse_input(&file).unwrap());

        let text = render_table(&check_manifests(&ClusterView::new(&cluster), &manifests, "default"));
        assert_eq!(text.contains("PLB457"), expected.is_some(), "{text}");
        assert!(text.contains(expected.unwrap_or_default()), "{text}");
    }
}

#[test]
fn explain_lists_the_ranges_and_expects_dropped_strangers() {
    let mut cluster = with_counters(cluster_with_ranges(&["10.0.0.0/8", "192.0.2.0/24"], 3));
    add_traffic(&mut cluster, "a", [90, 10, 0]);

    let text = explain_web(&cluster);
    assert!(text.contains("Allowed:    10.0.0.0/8, 192.0.2.0/24"), "{text}");
    assert!(
        text.contains("normal for clients outside the source ranges") && !text.contains("89%"),
        "{text}"
    );
}

#[test]
fn ranges_that_a_full_port_filter_cut_are_reported() {
    let mut cluster = cluster_with_ranges(&["10.0.0.0/8"], 3);
    agent_status(&mut cluster, 1).truncated_source_ranges = vec!["10.0.0.1".to_owned()];
    assert!(finding_message(&cluster, "PLB455").contains("node b is full, so 10.0.0.1 denies"));
}

#[test]
fn cilium_closes_the_family_without_a_range() {
    let mut cluster = cluster_with_ranges(&["fd00::/8"], 0);
    cluster.network_plugins.cilium_mode = Some("snat".to_owned());
    assert!(finding_message(&cluster, "PLB453").contains("10.0.0.1 refuses"));
}
