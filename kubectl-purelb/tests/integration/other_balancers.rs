//! The plugin beside another load balancer, and with Services that were written for one.

use std::collections::BTreeSet;

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::check::{check_before_install, check_cluster};
use kubectl_purelb::migrate::pin::list_pins;
use kubectl_purelb::migrate::plan::plan_migration;
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::file_fixes::{cluster_of, group, running, service};
use crate::fixtures::{cluster_with, codes_and_objects, finding_message, healthy_cluster, render_table};

/// Gives a Service an address from another load balancer.
fn served_by_another(service: &str, ip: &str) -> String {
    let start = service.strip_suffix('}').unwrap();
    format!("{start}, status: {{loadBalancer: {{ingress: [{{ip: {ip}}}]}}}}}}")
}

fn turn_off_in_allocator(cluster: &mut ClusterSnapshot, variable: &str) {
    let container = json!({"name": "allocator", "env": [{"name": variable, "value": "false"}]});
    let deployment = json!({"spec": {"selector": {}, "template": {"spec": {"containers": [container]}}}});
    cluster.allocator_deployment = Some(serde_json::from_value(deployment).unwrap());
}

/// The codes of the findings, except for missing endpoints.
fn codes(cluster: &ClusterSnapshot) -> Vec<&'static str> {
    let codes = codes_and_objects(cluster).into_iter().map(|(code, _)| code);
    codes.filter(|code| *code != "PLB435").collect()
}

#[test]
fn check_sees_another_load_balancer_by_its_services() {
    for spec in ["", "loadBalancerClass: metallb.io/metallb"] {
        let cluster = cluster_of(&[served_by_another(&service("s", "", spec), "10.0.0.5")]);
        let view = ClusterView::new(&cluster);
        for report in [check_cluster(&view), check_before_install(&view)] {
            let text = render_table(&report);
            assert!(!text.contains("no other load balancer"), "{spec}: {text}");
        }
    }
}

#[test]
fn summary_counts_services_without_endpoints() {
    let mut cluster = healthy_cluster();
    cluster.slices.clear();
    let report = check_cluster(&ClusterView::new(&cluster));
    let text = render_table(&report);
    assert!(text.ends_with("but 1 Service has no ready endpoint\n"), "{text}");
    assert!(report.is_healthy(true) && !text.contains("all is well"));
}

#[test]
fn routed_vip_with_a_placeholder_owner_is_no_error() {
    let routed = group(
        "g",
        "remote: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24, aggregation: /32}}",
    );
    let placeholder = "conditions: [{type: purelb.io/Announced, status: 'True', reason: Announced, \
                       message: 10.9.0.1 by another-load-balancer (unknown), \
                       lastTransitionTime: '2026-01-01T11:00:00Z'}, ";
    let moved = running(&service("s", "purelb.io/addresses: 10.9.0.1", ""), "10.9.0.1", "g");
    let moved = moved.replace("reason: Local", "reason: Remote");

    let cluster = cluster_of(&[routed, moved.replace("conditions: [", placeholder)]);
    let view = ClusterView::new(&cluster);
    let vips = &view.services[&crds::ServiceKey::new("default", "s")].vips;
    assert!(format!("{vips:?}").contains("Routed"), "{vips:?}");
}

#[test]
fn move_without_agents_needs_no_announcing_node() {
    let mut cluster = cluster_of(&[served_by_another(&service("s", "", ""), "10.0.0.5")]);
    cluster.lbnodes.clear();
    turn_off_in_allocator(&mut cluster, "PURELB_AGENTS");
    let plan = plan_migration(&ClusterView::new(&cluster), &[], &BTreeSet::new());
    assert_eq!(plan.steps.len(), 1, "{}", plan.describe());
}

#[test]
fn only_annotations_without_effect_are_reported() {
    for (annotations, expected) in [
        (
            "metallb.io/loadBalancerIPs: 10.0.0.5, metallb.io/allow-shared-ip: k",
            &[][..],
        ),
        ("metallb.io/address-pool: default", &[]),
        ("metallb.io/loadBalancerIPs: 10.0.0.6", &["PLB424"]),
        ("metallb.io/address-pool: lan", &["PLB402"]),
        (
            "metallb.io/loadBalancerIPs: 10.0.0.6, purelb.io/addresses: 10.0.0.5",
            &["PLB402"],
        ),
    ] {
        let service = service("s", annotations, "");
        let mut cluster = cluster_of(&[running(&service, "10.0.0.5", "default")]);
        assert_eq!(codes(&cluster), expected, "{annotations}");

        turn_off_in_allocator(&mut cluster, "PURELB_FOREIGN_ANNOTATIONS");
        let is_unread = !annotations.contains("purelb.io");
        assert_eq!(codes(&cluster) == ["PLB402"], is_unread, "{annotations}");

        // The other load balancer reads them.
        let cluster = cluster_of(&[served_by_another(&service, "10.0.0.5")]);
        assert_eq!(codes(&cluster), ["PLB421"], "{annotations}");
    }
}

#[test]
fn pin_leaves_out_a_service_that_has_its_static_ip() {
    for (requested, is_pinned) in [("10.0.0.5", false), ("10.0.0.6", true)] {
        let service = service("s", &format!("metallb.io/loadBalancerIPs: {requested}"), "");
        let cluster = cluster_of(&[running(&service, "10.0.0.5", "default")]);
        let text = render_table(&list_pins(&ClusterView::new(&cluster), None));
        assert_eq!(text.contains("purelb.io/addresses=10.0.0.5"), is_pinned, "{text}");
    }
}

#[test]
fn missing_consent_names_both_commands() {
    let dns = service(
        "tcp",
        "metallb.io/loadBalancerIPs: 10.0.0.5, metallb.io/allow-shared-ip: k",
        "",
    );
    let holder = dns.replace("metadata: {name: tcp", "metadata: {namespace: dns, name: tls");
    let holder = running(&holder.replace("port: 80", "port: 853"), "10.0.0.5", "default");

    let message = finding_message(&cluster_of(&[dns, holder]), "PLB415");
    for command in [
        "-n default tcp --overwrite purelb.io/allow-shared-ip-namespaces=dns",
        "-n dns tls --overwrite purelb.io/allow-shared-ip-namespaces=default",
    ] {
        assert!(message.contains(command), "{message}");
    }
}

#[test]
fn permissions_for_purelb_agents_are_noted_after_the_rollout() {
    let is_noted = |mut cluster: ClusterSnapshot| {
        cluster.old_agent_bindings.push("purelb:old-agents".to_owned());
        codes_and_objects(&cluster).contains(&("PLB119", "ClusterRoleBinding purelb:old-agents".to_owned()))
    };
    assert!(is_noted(cluster_with(&[])));

    let old_pod = "{kind: Pod, metadata: {name: old, namespace: purelb}, \
        spec: {containers: [{name: lbnodeagent, env: [{name: PURELB_LEASE_DURATION}]}]}}";
    assert!(!is_noted(cluster_with(&[old_pod])));

    // The plugin doesn't list Pods with other labels, but their nodes have no LBNode.
    let mut unfinished = cluster_with(&[]);
    unfinished.lbnodes.pop();
    assert!(!is_noted(unfinished));
}
