//! Objects and settings that several tests use.

use std::io::Write;
use std::sync::Once;
use std::time::Duration;

use allocator::controller::{Effect, Input};
use allocator::ipam::IpamResponse;
use crds::ServiceKey;
use decisions::allocation::nodes::reports::NodeReport;
use k8s_openapi::api::core::v1::Service;
use kube::runtime::watcher::Event;
use proptest::prelude::ProptestConfig;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;

pub(crate) const MINUTE: Duration = Duration::from_mins(1);

pub(crate) fn service_key(name: &str) -> ServiceKey {
    ServiceKey::new("default", name)
}

pub(crate) fn numbered_key(index: u8) -> ServiceKey {
    service_key(&format!("s{index}"))
}

/// A load balancer with one IPv4 address.
pub(crate) fn service_manifest() -> Value {
    json!({"spec": {
        "type": "LoadBalancer", "clusterIP": "10.96.0.1", "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack",
        "ports": [{"port": 80, "protocol": "TCP"}],
    }})
}

pub(crate) fn manifest_in_group(group: &str) -> Value {
    let mut manifest = service_manifest();
    manifest["metadata"] = json!({"annotations": {"purelb.io/service-group": group}});
    manifest
}

pub(crate) fn make_cluster_ip(service: &mut Service) {
    service.spec.as_mut().unwrap().type_ = Some("ClusterIP".into());
}

pub(crate) fn clear_ingress(service: &mut Service) {
    if let Some(status) = &mut service.status {
        status.load_balancer = None;
    }
}

pub(crate) fn provider_group_spec() -> Value {
    json!({"external": {"provider": "book", "announce": "remote"}})
}

pub(crate) fn provider_response(address: &str) -> IpamResponse {
    IpamResponse {
        addresses: vec![address.parse().unwrap()],
        missing: None,
    }
}

/// The events among some effects, each as `NAME REASON: MESSAGE`.
pub(crate) fn event_lines(effects: &[Effect]) -> Vec<String> {
    let lines = effects.iter().filter_map(|effect| match effect {
        Effect::EmitEvent(object, notice) => Some(format!(
            "{} {}: {}",
            object.name.as_ref()?,
            notice.reason,
            notice.message
        )),
        _ => None,
    });
    lines.collect()
}

/// The report of an LBNode with this status.
pub(crate) fn node_report(status: &Value) -> NodeReport {
    let lbnode = json!({"metadata": {}, "spec": {}, "status": status});
    NodeReport::from_lbnode(&serde_json::from_value(lbnode).unwrap())
}

/// Starts an allocator that finds no LBNode.
pub(crate) fn restart_without_lbnodes(cluster: &mut FakeCluster) {
    cluster.has_agents = true;
    cluster.restart();
    cluster.push_input(Input::LBNode(Event::Init));
    cluster.push_input(Input::LBNode(Event::InitDone));
    cluster.push_input(Input::LBNodeAgent(Event::Init));
    cluster.push_input(Input::LBNodeAgent(Event::InitDone));
}

/// The agents `a`, `b` and `c` have just reported.
pub(crate) fn cluster_with_agents() -> FakeCluster {
    let mut cluster = FakeCluster::default();
    restart_without_lbnodes(&mut cluster);
    for node in ["a", "b", "c"] {
        report(&mut cluster, node, json!({"members": 3}));
    }
    cluster
}

pub(crate) fn report(cluster: &mut FakeCluster, node: &str, mut status: Value) {
    status["renewed"] = cluster.wall_clock().to_string().into();
    cluster.push_input(Input::LBNode(Event::Apply((node.to_owned(), node_report(&status)))));
}

/// Histories are long, so a full run has only 64 per property, and the default is a fifth of that. `SIMULATION_PERCENT`
/// sets the percentage, and `PROPTEST_CASES` the number. With either variable, the number is printed.
pub(crate) fn proptest_settings() -> ProptestConfig {
    const FULL_RUN: u32 = 64;
    static PRINT_COUNT: Once = Once::new();

    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u32>().ok());
    let scale = |percent: u32| (FULL_RUN * percent).div_ceil(100);
    let Some(cases) = number("PROPTEST_CASES").or(number("SIMULATION_PERCENT").map(scale)) else {
        return ProptestConfig::with_cases(scale(20));
    };

    // The test harness would capture `eprintln!`.
    let line = format!("{cases} of {FULL_RUN} random histories per property\n");
    PRINT_COUNT.call_once(|| std::io::stderr().write_all(line.as_bytes()).unwrap());
    ProptestConfig::with_cases(cases)
}
