//! Services that `kubectl purelb move` hands over. It records another load balancer as the owner of their VIPs.

use crds::record::{self, ANNOUNCED};
use serde_json::json;

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{MINUTE, cluster_with_agents, event_lines, report, service_key};
use crate::service_edits::{addresses_of, condition_of, manifest_with, put_groups};

fn cluster_with_subnet() -> FakeCluster {
    let mut cluster = cluster_with_agents();
    put_groups(&mut cluster);
    let interfaces = json!([{"name": "eth0", "subnets": ["10.0.0.101/24", "10.9.1.101/24", "fd00::101/64"]}]);
    report(&mut cluster, "a", json!({"members": 3, "interfaces": interfaces}));
    cluster
}

/// Creates a Service as `move` of release 0.9 leaves it.
fn put_moved(cluster: &mut FakeCluster, name: &str, settings: &str, addresses: &[&str]) {
    let owners = addresses
        .iter()
        .map(|ip| format!("{ip} by another-load-balancer (unknown)"));
    let condition = json!({
        "type": ANNOUNCED, "status": "True", "reason": "Announced", "message": owners.collect::<Vec<_>>().join("; "),
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    });
    let ingress: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();

    let mut service = manifest_with(&format!("purelb.io/allocated-by=PureLB {settings}"));
    service["status"] = json!({"loadBalancer": {"ingress": ingress}, "conditions": [condition]});
    cluster.put_service(&service_key(name), service);
}

fn announced_text<'a>(cluster: &'a FakeCluster, name: &str) -> &'a str {
    let condition = record::condition(&cluster.services[&service_key(name)], ANNOUNCED);
    &condition.unwrap().message
}

#[test]
fn only_local_vips_wait_for_an_agent() {
    let routed = "10.9.0.1 routed";
    let mixed = "10.9.0.1 routed; fd00::1 by another-load-balancer (unknown)";
    for (settings, addresses, expected) in [
        ("", &["10.9.0.1"][..], routed),
        ("", &["10.0.0.1"], "10.0.0.1 by another-load-balancer (unknown)"),
        // The group is remote, but a node has the subnet.
        ("", &["10.9.1.1"], "10.9.1.1 by another-load-balancer (unknown)"),
        ("ipFamilies=[IPv4,IPv6]", &["10.9.0.1", "fd00::1"], mixed),
        ("ipFamilies=[IPv6,IPv4]", &["fd00::1", "10.9.0.1"], mixed),
    ] {
        let mut cluster = cluster_with_subnet();
        put_moved(&mut cluster, "web", settings, addresses);
        cluster.run_for(MINUTE);
        assert_eq!(announced_text(&cluster, "web"), expected);
    }
}

#[test]
fn routed_services_with_local_policy_keep_sharing() {
    let mut cluster = cluster_with_subnet();
    cluster.is_one_input_per_step = true;
    let settings = "allow-shared-ip=k externalTrafficPolicy=Local selector={app:dns}";
    put_moved(&mut cluster, "a", settings, &["10.9.0.5"]);
    put_moved(
        &mut cluster,
        "b",
        &format!("{settings} ports=[{{port:81}}]"),
        &["10.9.0.5"],
    );

    let events = event_lines(&cluster.run_for(MINUTE));
    assert!(events.iter().all(|event| !event.contains("Conflict")), "{events:?}");
    for name in ["a", "b"] {
        assert_eq!(addresses_of(&cluster, name), "10.9.0.5");
        assert_eq!(announced_text(&cluster, name), "10.9.0.5 routed");
    }
}

#[test]
fn moved_annotations_are_not_reported_as_ignored() {
    let mut cluster = cluster_with_subnet();
    let settings = "addresses=10.0.0.5 service-group=default metallb.io/loadBalancerIPs=10.0.0.5 \
                    metallb.io/address-pool=lan";
    put_moved(&mut cluster, "web", settings, &["10.0.0.5"]);

    let events = event_lines(&cluster.run_for(MINUTE));
    assert!(events.iter().all(|event| !event.contains("gnored")), "{events:?}");
    assert_eq!(addresses_of(&cluster, "web"), "10.0.0.5");
    assert_eq!(condition_of(&cluster, "web"), "from pool default");
}
