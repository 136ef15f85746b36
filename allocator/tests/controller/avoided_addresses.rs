//! The addresses that an IPAM provider must skip.

use allocator::controller::{Effect, Input};
use allocator::ipam::IpamQuery;
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::nodes::lbnodeagent_status::NodeLabels;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{
    MINUTE, cluster_with_agents, manifest_in_group, provider_group_spec, provider_response, report, service_key,
};

fn cluster_with_provider() -> FakeCluster {
    let mut cluster = cluster_with_agents();
    cluster.put_group("ext", &provider_group_spec());
    cluster
}

/// Writes a Service, and returns its query, to which the provider responds with `offer`.
fn query_for(cluster: &mut FakeCluster, name: &str, manifest: Value, offer: &str) -> IpamQuery {
    cluster.put_service(&service_key(name), manifest);
    let until = cluster.uptime() + MINUTE / 60;
    let mut queries = Vec::new();
    while let Some(effects) = cluster.step(until) {
        for effect in effects {
            if let Effect::Allocate { query, .. } = effect {
                let response = Ok(provider_response(offer));
                cluster.push_input(Input::Allocated(query.service.clone(), query.pool.clone(), response));
                queries.push(*query);
            } else {
                cluster.execute_effect(effect);
            }
        }
    }
    queries.remove(0)
}

fn avoids(query: &IpamQuery, ip: &str) -> bool {
    query.avoid.contains(&ip.parse().unwrap())
}

#[test]
fn provider_skips_addresses_that_the_cluster_uses() {
    let mut cluster = cluster_with_provider();
    let pool = json!({"local": {"v4pool": {"pool": "10.0.0.64/26", "subnet": "10.0.0.0/24"}}});
    cluster.put_group("default", &pool);
    let node = NodeAddresses {
        addresses: vec!["10.0.0.2".parse().unwrap()],
        pod_networks: vec!["10.244.1.0/24".parse().unwrap()],
        is_control_plane: false,
    };
    cluster.push_input(Input::Node(Event::Apply(("b".into(), (node, NodeLabels::default())))));
    let status = json!({"members": 3, "gateways": ["10.0.0.1", "fd00::1"], "addresses": ["10.0.0.3"]});
    report(&mut cluster, "b", status);
    cluster.put_service(&service_key("other"), json!({"spec": {"externalIPs": ["10.0.0.4"]}}));

    let mut manifest = manifest_in_group("ext");
    manifest["spec"]["externalIPs"] = json!(["10.0.0.5"]);
    let query = query_for(&mut cluster, "web", manifest, "10.0.0.6");
    for (what, ip, is_avoided) in [
        ("a gateway", "10.0.0.1", true),
        ("an IPv6 gateway", "fd00::1", true),
        ("a node IP", "10.0.0.2", true),
        ("on a node's interface", "10.0.0.3", true),
        ("another Service's external IP", "10.0.0.4", true),
        ("in another group", "10.0.0.70", true),
        ("a broadcast address", "10.0.0.255", true),
        ("in a Pod network", "10.244.1.7", true),
        ("its own external IP", "10.0.0.5", false),
        ("free", "10.0.0.6", false),
    ] {
        assert_eq!(avoids(&query, ip), is_avoided, "{what}");
    }
}

#[test]
fn vip_that_is_a_gateway_stays_available_to_its_services() {
    let mut cluster = cluster_with_provider();
    let mut manifest = manifest_in_group("ext");
    manifest["metadata"]["annotations"]["purelb.io/allow-shared-ip"] = "key".into();
    query_for(&mut cluster, "egress", manifest.clone(), "10.0.0.7");
    report(&mut cluster, "b", json!({"members": 3, "gateways": ["10.0.0.7"]}));

    let mut dual_stack = json!(cluster.services[&service_key("egress")]);
    dual_stack["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
    dual_stack["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
    let query = query_for(&mut cluster, "egress", dual_stack, "fd00::7");
    assert!(!avoids(&query, "10.0.0.7"));

    manifest["spec"]["ports"] = json!([{"port": 5353, "protocol": "UDP"}]);
    let query = query_for(&mut cluster, "partner", manifest, "10.0.0.7");
    assert!(!avoids(&query, "10.0.0.7"));
}
