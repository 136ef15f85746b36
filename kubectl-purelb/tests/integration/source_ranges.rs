//! Source ranges that leave out an IP family, and the annotation that kube-proxy ignores.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::check::check_before_install;
use kubectl_purelb::commands::explain::explain_target;
use kubectl_purelb::migrate::plan::{MigrationPlan, plan_migration};
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{agent_status, cluster_with, codes_and_objects, healthy_cluster, render_table};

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
