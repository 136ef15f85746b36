//! How the plugin shows reservations, and checks edits of a Service's group.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::commands::check::{CheckReport, check_manifests};
use kubectl_purelb::commands::explain::explain_target;
use kubectl_purelb::commands::pools::{PoolsArgs, list_pools};
use kubectl_purelb::migrate::pin::list_reservations;
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{cluster_with, finding_message, healthy_cluster, parse_input, render_table};

const MAIL: &str = "{service: shop/mail, addresses: [10.0.0.2]}";
const DMZ: &str = "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: dmz, namespace: purelb}, \
    spec: {local: {v4pool: {pool: 10.0.1.1-10.0.1.1, subnet: 10.0.0.0/16}}}}";

fn default_group(entries: &str) -> String {
    format!(
        "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: default, namespace: purelb}}, spec: \
         {{local: {{v4pool: {{pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}}}}, reservations: [{entries}]}}}}"
    )
}

fn service(name: &str, annotations: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, annotations: {{{annotations}}}}}, \
         spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}}}"
    )
}

fn check_files(cluster: &ClusterSnapshot, documents: &[&str]) -> CheckReport {
    let text = format!("---\n{}", documents.join("\n---\n"));
    let manifests = CheckedManifests::from_documents(&parse_input(&text).unwrap());
    check_manifests(&ClusterView::new(cluster), &manifests, "default")
}

fn codes(report: &CheckReport) -> Vec<&str> {
    report.findings.iter().map(|finding| finding.code.name()).collect()
}

#[test]
fn pools_and_explain_know_reservations() {
    let cluster = cluster_with(&[&default_group(MAIL)]);
    let view = ClusterView::new(&cluster);
    let options = PoolsArgs {
        map: true,
        free: true,
        services: true,
        ..PoolsArgs::default()
    };

    let report = list_pools(&view, &options);
    assert_eq!(json!(report)["groups"][0]["families"][0]["free"], 7);
    let text = render_table(&report);
    for part in [
        "█r·······",
        "next free: 10.0.0.3",
        "10.0.0.2  reserved for shop/mail",
        "not yet in use: 1",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let text = render_table(&explain_target(&view, "10.0.0.2", "default").unwrap());
    assert!(text.contains("reserved for Service shop/mail"), "{text}");
}

#[test]
fn printed_reservations_can_be_applied_and_keep_existing_entries() {
    let cluster = cluster_with(&[&default_group(MAIL)]);
    let text = render_table(&list_reservations(&ClusterView::new(&cluster), None));

    let manifests = CheckedManifests::from_documents(&parse_input(&text).unwrap());
    let expected = json!([
        {"service": "shop/mail", "addresses": ["10.0.0.2"]},
        {"service": "default/web", "addresses": ["10.0.0.1"]},
    ]);
    assert_eq!(json!(manifests.groups[0].spec.reservations), expected, "{text}");
    assert_eq!(codes(&check_files(&cluster, &[&text])), [""; 0]);

    let applied = manifests.apply_to(&cluster, "default");
    assert_eq!(
        render_table(&list_reservations(&ClusterView::new(&applied), None)),
        text
    );
}

#[test]
fn blocked_reservation_is_reported_and_not_printed_twice() {
    let cluster = cluster_with(&[&default_group("{service: shop/mail, addresses: [10.0.0.1]}")]);
    assert!(finding_message(&cluster, "PLB317").contains("default/web has it"));

    let text = render_table(&list_reservations(&ClusterView::new(&cluster), None));
    assert!(
        text.contains("# default/web: it has 10.0.0.1") && !text.contains("service: default/web"),
        "{text}"
    );
}

#[test]
fn stale_annotation_that_would_override_a_reservation_gets_a_remark() {
    for (key, value) in [
        ("metallb.io/loadBalancerIPs", "10.0.0.5"),
        ("metallb.io/address-pool", "dmz"),
    ] {
        let mut cluster = cluster_with(&[DMZ]);
        cluster.services[0].metadata.annotations = Some([(key.to_owned(), value.to_owned())].into());
        let text = render_table(&list_reservations(&ClusterView::new(&cluster), None));
        assert!(text.contains("would take precedence"), "{key}: {text}");
    }
}

#[test]
fn check_of_files_suggests_a_reservation_for_a_static_ip_in_an_automatic_pool() {
    let cluster = healthy_cluster();
    let pinned = service("ingress", "purelb.io/addresses: 10.0.0.5");
    let report = check_files(&cluster, &[&pinned]);
    assert!(codes(&report) == ["PLB504"] && report.is_healthy(true), "{report:?}");

    let (_, entry) = report.findings[0].message.split_once("default: ").unwrap();
    assert_eq!(
        codes(&check_files(&cluster, &[&pinned, &default_group(entry)])),
        [""; 0]
    );
    let in_manual_pool = service("ingress", "purelb.io/addresses: 10.0.1.1");
    assert!(!codes(&check_files(&cluster, &[&in_manual_pool, DMZ])).contains(&"PLB504"));
}

#[test]
fn check_of_files_finds_bad_and_violated_reservations() {
    let cluster = healthy_cluster();
    let thief = service("chat", "purelb.io/addresses: 10.0.0.2");
    assert_eq!(
        codes(&check_files(&cluster, &[&default_group(MAIL), &thief])),
        ["PLB414"]
    );
    let outside = default_group("{service: shop/mail, addresses: [10.0.9.9]}");
    assert_eq!(codes(&check_files(&cluster, &[&outside])), ["PLB317"]);
}

#[test]
fn check_of_files_predicts_a_group_edit() {
    let mut cluster = cluster_with(&[DMZ]);
    let record = json!({"type": "purelb.io/ForeignRequest", "status": "True", "reason": "Recorded",
        "message": r#"{"groups":""}"#, "lastTransitionTime": "2026-01-01T11:00:00Z"});
    let status = cluster.services[0].status.as_mut().unwrap();
    status
        .conditions
        .as_mut()
        .unwrap()
        .push(serde_json::from_value(record).unwrap());

    let moved = service("web", "purelb.io/service-group: dmz");
    assert!(check_files(&cluster, &[&moved]).is_healthy(true));
    assert_eq!(
        codes(&check_files(
            &cluster,
            &[&service("web", "purelb.io/service-group: dzm")]
        )),
        ["PLB424"]
    );
    let full = DMZ.replace(
        "16}}",
        "16}}, reservations: [{service: shop/mail, addresses: [10.0.1.1]}]",
    );
    assert!(codes(&check_files(&cluster, &[&moved, &full])).contains(&"PLB412"));
}
