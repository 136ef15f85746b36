//! The gateways that agents report are not assigned.

use std::time::Duration;

use allocator::controller::Input;
use crds::service::ingress;
use decisions::allocation::message_parts::join_all;
use decisions::allocation::service_status::condition::allocated_condition;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{cluster_with_agents, node_report, report, service_key, service_manifest};

fn cluster_with_pool(pool: &str) -> FakeCluster {
    let mut cluster = cluster_with_agents();
    let spec = json!({"local": {"v4pool": {"pool": pool, "subnet": "10.0.0.0/24"}}});
    cluster.put_group("default", &spec);
    cluster
}

fn addresses_of(cluster: &mut FakeCluster, name: &str) -> String {
    cluster.run_for(Duration::from_secs(1));
    join_all(ingress(&cluster.services[&service_key(name)]), " ")
}

/// Creates a Service, and returns its addresses.
fn create_service(cluster: &mut FakeCluster, name: &str, annotations: Value) -> String {
    let mut manifest = service_manifest();
    manifest["metadata"]["annotations"] = annotations;
    cluster.put_service(&service_key(name), manifest);
    addresses_of(cluster, name)
}

#[test]
fn gateway_is_not_assigned_while_a_node_reports_it() {
    let mut cluster = cluster_with_pool("10.0.0.1-10.0.0.254");
    report(&mut cluster, "b", json!({"members": 3, "gateways": ["10.0.0.1"]}));
    assert_eq!(create_service(&mut cluster, "web", json!({})), "10.0.0.2");

    let pin = json!({"purelb.io/addresses": "10.0.0.1"});
    assert_eq!(create_service(&mut cluster, "pinned", pin), "");
    let condition = allocated_condition(&cluster.services[&service_key("pinned")]).unwrap();
    assert!(condition.message.contains("the gateway of Node b"), "{condition:?}");

    cluster.push_input(Input::LBNode(Event::Delete(("b".to_owned(), node_report(&json!({}))))));
    assert_eq!(addresses_of(&mut cluster, "pinned"), "10.0.0.1");
}

#[test]
fn allocation_waits_for_no_gateway_and_a_report_revokes_nothing() {
    let mut cluster = cluster_with_pool("10.0.0.1-10.0.0.254");
    assert_eq!(create_service(&mut cluster, "web", json!({})), "10.0.0.1");

    report(&mut cluster, "b", json!({"members": 3, "gateways": ["10.0.0.1"]}));
    assert_eq!(addresses_of(&mut cluster, "web"), "10.0.0.1");
}

#[test]
fn one_node_cannot_empty_a_pool_with_gateways() {
    let gateways: Vec<String> = (1..=254).map(|host| format!("10.0.0.{host}")).collect();
    for (pool, expected) in [("10.0.0.1-10.0.0.4", "10.0.0.2"), ("10.0.0.1-10.0.0.254", "10.0.0.13")] {
        let mut cluster = cluster_with_pool(pool);
        report(&mut cluster, "b", json!({"members": 3, "gateways": gateways}));
        assert_eq!(create_service(&mut cluster, "web", json!({})), expected);
    }
}

#[test]
fn vip_that_is_a_gateway_can_still_be_shared() {
    let mut cluster = cluster_with_pool("10.0.0.1-10.0.0.254");
    let annotations = json!({"purelb.io/addresses": "10.0.0.7", "purelb.io/allow-shared-ip": "key"});
    assert_eq!(create_service(&mut cluster, "egress", annotations.clone()), "10.0.0.7");
    report(&mut cluster, "b", json!({"members": 3, "gateways": ["10.0.0.7"]}));

    let mut partner = service_manifest();
    partner["metadata"]["annotations"] = annotations;
    partner["spec"]["ports"] = json!([{"port": 5353, "protocol": "UDP"}]);
    cluster.put_service(&service_key("partner"), partner);
    assert_eq!(addresses_of(&mut cluster, "partner"), "10.0.0.7");
}
