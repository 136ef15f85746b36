//! The address that `lbnodeagent api-address` holds, in the plugin's commands.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::SignedDuration;
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::{ip, status};
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{agent_status, cluster_with, codes_and_objects, finding_message, healthy_cluster, render_table};

/// Makes a node report an API address. The times are seconds before now.
fn report_address(cluster: &mut ClusterSnapshot, node: usize, address: &str, (since, renewed): (i64, i64)) {
    let [since, renewed] = [since, renewed].map(|seconds| Time(cluster.now - SignedDuration::from_secs(seconds)));
    let held = json!({"interface": "eth0", "addresses": [{"ip": address, "since": since}]});
    let status = agent_status(cluster, node);
    status.api_address = Some(serde_json::from_value(held).unwrap());
    status.renewed = Some(renewed);
}

#[test]
fn status_and_ip_show_holder() {
    let mut cluster = healthy_cluster();
    let summary = |cluster: &ClusterSnapshot| json!(status::summarize_cluster(&ClusterView::new(cluster)));
    assert_eq!(summary(&cluster).get("apiAddresses"), None);

    report_address(&mut cluster, 1, "10.0.0.100", (70, 10));
    assert_eq!(
        summary(&cluster)["apiAddresses"],
        json!([{"address": "10.0.0.100", "holders": ["b"]}])
    );
    assert_eq!(
        render_table(&ip::list_addresses(&ClusterView::new(&cluster), Some("10.0.0.100")).unwrap()),
        "NODE  INTERFACE  ADDRESS     USED BY         SINCE
b     eth0       10.0.0.100  the API server  1m10s
"
    );
    assert_eq!(codes_and_objects(&cluster), []);
}

#[test]
fn second_holder_counts_only_if_it_lasts() {
    for (name, on_a, on_b, expected) in [
        ("a died", (900, 50), (40, 1), "on b"),
        ("a's address has not expired yet", (900, 37), (40, 1), "on b"),
        ("a has it back, and b died", (5, 5), (900, 20), "on a"),
        ("a's agent is gone", (900, 200), (800, 1), "on b"),
        ("both have it", (900, 10), (40, 1), "on b and a"),
        ("no agent reports it now", (900, 600), (500, 190), "was on b 3m10s ago"),
    ] {
        let mut cluster = healthy_cluster();
        report_address(&mut cluster, 0, "10.0.0.100", on_a);
        report_address(&mut cluster, 1, "10.0.0.100", on_b);

        let text = render_table(&status::summarize_cluster(&ClusterView::new(&cluster)));
        let line = format!("\n  API server  10.0.0.100 {expected}\n");
        assert!(text.contains(&line), "{name}: {text}");
        let has_finding = codes_and_objects(&cluster).iter().any(|(code, _)| *code == "PLB220");
        assert_eq!(has_finding, name == "both have it", "{name}");
    }
}

#[test]
fn pool_and_external_ip_with_api_address_get_findings() {
    let service = "{kind: Service, metadata: {name: inner}, \
        spec: {type: ClusterIP, clusterIP: 10.96.0.2, externalIPs: [10.0.0.5], ports: [{port: 6443}]}}";
    let mut cluster = cluster_with(&[service]);
    assert_eq!(codes_and_objects(&cluster), []);

    report_address(&mut cluster, 1, "10.0.0.5", (70, 10));
    assert!(finding_message(&cluster, "PLB303").contains("10.0.0.5 is the control-plane VIP"));
    assert!(codes_and_objects(&cluster).contains(&("PLB423", "Service default/inner".to_owned())));
}
