//! A cloud provider copies VIPs into the Node's addresses.

use std::time::Duration;

use allocator::controller::Input;
use crds::ServiceKey;
use crds::service::ingress;
use decisions::allocation::addresses::reserved::NodeAddresses;
use kube::runtime::watcher::Event;
use serde_json::json;

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{cluster_with_agents, report, service_manifest};

const NODE_IP: &str = "10.0.0.200";
const VIP: &str = "10.0.0.7";

fn node_event<L: Default>(addresses: &[&str]) -> Event<(String, (NodeAddresses, L))> {
    let node = NodeAddresses {
        addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
        ..NodeAddresses::default()
    };
    Event::Apply(("b".to_owned(), (node, L::default())))
}

fn list_addresses(cluster: &mut FakeCluster, addresses: &[&str]) {
    cluster.push_input(Input::Node(node_event(addresses)));
    cluster.run_for(Duration::from_secs(1));
}

/// Creates a Service that requests [`VIP`], and deletes it again. Returns whether it got the address.
fn can_request(cluster: &mut FakeCluster, namespace: &str) -> bool {
    let key = create_service(cluster, namespace);
    let is_assigned = !ingress(&cluster.services[&key]).is_empty();
    delete_service(cluster, &key);
    is_assigned
}

fn create_service(cluster: &mut FakeCluster, namespace: &str) -> ServiceKey {
    let key = ServiceKey::new(namespace, "web");
    let mut manifest = service_manifest();
    manifest["metadata"]["annotations"] = json!({"purelb.io/addresses": VIP});
    cluster.put_service(&key, manifest);
    cluster.run_for(Duration::from_secs(1));
    key
}

fn delete_service(cluster: &mut FakeCluster, key: &ServiceKey) {
    cluster.delete_service(key);
    cluster.run_for(Duration::from_secs(1));
}

fn restart_with_addresses(cluster: &mut FakeCluster, addresses: &[&str]) {
    cluster.restart();
    cluster.inputs.insert(1, Input::Node(node_event(addresses)));
    cluster.push_input(Input::LBNode(Event::Init));
    cluster.push_input(Input::LBNode(Event::InitDone));
    for node in ["a", "b", "c"] {
        report(cluster, node, json!({"members": 3}));
    }
    cluster.run_for(Duration::from_secs(1));
}

fn cluster_with_node() -> FakeCluster {
    let mut cluster = cluster_with_agents();
    let spec = json!({"local": {"v4pool": {"pool": "10.0.0.1-10.0.0.9", "subnet": "10.0.0.0/24"}}});
    cluster.put_group("default", &spec);
    list_addresses(&mut cluster, &[NODE_IP]);
    cluster
}

#[test]
fn listed_vip_returns_only_to_its_namespace() {
    for restarts in [false, true] {
        let mut cluster = cluster_with_node();
        let key = create_service(&mut cluster, "owner");
        list_addresses(&mut cluster, &[NODE_IP, VIP]);
        if restarts {
            restart_with_addresses(&mut cluster, &[NODE_IP, VIP]);
        }
        delete_service(&mut cluster, &key);

        assert!(!can_request(&mut cluster, "other"));
        assert!(can_request(&mut cluster, "owner"), "restarts: {restarts}");
        assert!(!can_request(&mut cluster, "other"));

        list_addresses(&mut cluster, &[NODE_IP]);
        assert!(can_request(&mut cluster, "other"));
    }
}

#[test]
fn address_that_was_free_when_listed_stays_reserved() {
    let mut cluster = cluster_with_node();
    assert!(can_request(&mut cluster, "owner"));

    list_addresses(&mut cluster, &[NODE_IP, VIP]);
    assert!(!can_request(&mut cluster, "owner"));
}

#[test]
fn listed_vip_that_became_the_nodes_own_stays_reserved() {
    let mut cluster = cluster_with_node();
    let key = create_service(&mut cluster, "owner");
    list_addresses(&mut cluster, &[NODE_IP, VIP]);
    report(&mut cluster, "b", json!({"members": 3, "addresses": [NODE_IP, VIP]}));
    delete_service(&mut cluster, &key);

    assert!(!can_request(&mut cluster, "owner"));
}

#[test]
fn vip_that_was_listed_at_startup_can_be_listed_again() {
    let mut cluster = cluster_with_node();
    restart_with_addresses(&mut cluster, &[NODE_IP, VIP]);
    list_addresses(&mut cluster, &[NODE_IP]);

    let key = create_service(&mut cluster, "owner");
    list_addresses(&mut cluster, &[NODE_IP, VIP]);
    assert_eq!(ingress(&cluster.services[&key]).len(), 1);
}

#[test]
fn held_vips_do_not_count_among_a_nodes_addresses() {
    for restarts in [false, true] {
        let mut cluster = cluster_with_node();
        let spec = json!({"local": {"v4pool": {"pool": "10.0.0.1-10.0.0.99", "subnet": "10.0.0.0/24"}}});
        cluster.put_group("default", &spec);
        let vips: Vec<String> = (20..40).map(|host| format!("10.0.0.{host}")).collect();
        for (number, vip) in vips.iter().enumerate() {
            let mut manifest = service_manifest();
            manifest["metadata"]["annotations"] = json!({"purelb.io/addresses": vip});
            cluster.put_service(&ServiceKey::new("owner", format!("web-{number}")), manifest);
        }
        cluster.run_for(Duration::from_secs(5));

        // The Node's last address is its own.
        let listed: Vec<&str> = vips.iter().map(String::as_str).chain([NODE_IP, VIP]).collect();
        list_addresses(&mut cluster, &listed);
        if restarts {
            restart_with_addresses(&mut cluster, &listed);
        }

        assert!(!can_request(&mut cluster, "other"), "restarts: {restarts}");
        assert!(cluster.services.values().all(|service| ingress(service).len() == 1));
    }
}
