//! Services that request each other's static IPs.

use std::time::Duration;

use crds::service::ingress;
use decisions::allocation::message_parts::join_all;
use decisions::allocation::service_status::condition::allocated_condition;
use serde_json::json;

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{event_lines, numbered_key, service_manifest};

/// Each Service has the address that ends in its number.
fn cluster_with_services(count: u8) -> FakeCluster {
    let mut cluster = FakeCluster::default();
    let spec = json!({"local": {"v4pool": {"pool": "10.0.0.1-10.0.0.9", "subnet": "10.0.0.0/24"}}});
    cluster.put_group("default", &spec);
    for number in 1..=count {
        cluster.put_service(&numbered_key(number), service_manifest());
        request_addresses(&mut cluster, number, &[number]);
    }
    cluster
}

/// Returns the events that follow.
fn request_addresses(cluster: &mut FakeCluster, service: u8, hosts: &[u8]) -> Vec<String> {
    let addresses = join_all(hosts.iter().map(|host| format!("10.0.0.{host}")), ",");
    let patch = json!({"metadata": {"annotations": {"purelb.io/addresses": addresses}}});
    cluster.patch_service(&numbered_key(service), &patch);
    event_lines(&cluster.run_for(Duration::from_secs(1)))
}

fn addresses(cluster: &FakeCluster) -> String {
    join_all(cluster.services.values().flat_map(ingress), " ")
}

fn deadlocked_services(cluster: &FakeCluster) -> String {
    let deadlocked = cluster
        .services
        .iter()
        .filter(|(_, service)| allocated_condition(service).unwrap().message.contains("deadlock"));
    join_all(deadlocked.map(|(key, _)| &key.name), " ")
}

#[test]
fn swap_is_named_and_works_through_a_spare_address() {
    let mut cluster = cluster_with_services(2);
    request_addresses(&mut cluster, 1, &[2]);
    let mut events = request_addresses(&mut cluster, 2, &[1]);
    events.retain(|event| event.contains("deadlock") && event.contains("spare address"));
    assert_eq!(events.len(), 2, "each Service gets an event: {events:?}");

    cluster.restart();
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(deadlocked_services(&cluster), "s1 s2");
    assert_eq!(addresses(&cluster), "10.0.0.1 10.0.0.2");

    request_addresses(&mut cluster, 1, &[9]);
    request_addresses(&mut cluster, 1, &[2]);
    assert_eq!(deadlocked_services(&cluster), "");
    assert_eq!(addresses(&cluster), "10.0.0.2 10.0.0.1");
}

#[test]
fn only_services_in_a_cycle_are_deadlocked() {
    type Edit = (u8, &'static [u8]);
    let cases: [(&str, &[Edit], &str); 5] = [
        ("a rotation", &[(1, &[2]), (2, &[3]), (3, &[1])], "s1 s2 s3"),
        ("a chain", &[(1, &[2]), (2, &[3])], ""),
        ("a bystander", &[(3, &[1]), (1, &[2]), (2, &[1])], "s1 s2"),
        ("one wants both addresses", &[(1, &[1, 2]), (2, &[1])], ""),
        ("one edit is reverted", &[(1, &[2]), (2, &[1]), (2, &[2])], ""),
    ];
    for (name, edits, expected) in cases {
        let mut cluster = cluster_with_services(3);
        for (service, hosts) in edits {
            request_addresses(&mut cluster, *service, hosts);
        }
        assert_eq!(deadlocked_services(&cluster), expected, "{name}");
    }
}
