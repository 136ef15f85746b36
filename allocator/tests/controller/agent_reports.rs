//! When an agent counts as down, and when an LBNodeAgent counts as ready.

use std::time::Duration;

use allocator::controller::{Effect, Input};
use crds::record;
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::nodes::lbnodeagent_status::NodeLabels;
use decisions::allocation::report::readiness::ready_condition;
use kube::runtime::watcher::Event;
use serde_json::json;

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{
    MINUTE, cluster_with_agents, event_lines, report, restart_without_lbnodes, service_key, service_manifest,
};

#[test]
fn agent_is_down_after_missed_write() {
    // A report has the node, its members, and whether it is withdrawn.
    for (name, reports, seconds, expected) in [
        ("before the renewal is overdue", vec![], 85, ""),
        ("all are silent", vec![], 95, "abc"),
        ("one is killed", vec![("a", 2, false), ("b", 2, false)], 25, "c"),
        ("it may still report", vec![("a", 2, false), ("b", 2, false)], 15, ""),
        ("two are killed", vec![("a", 2, false), ("a", 1, false)], 25, "bc"),
        (
            "one stops",
            vec![("a", 2, false), ("b", 2, false), ("c", 3, true)],
            25,
            "c",
        ),
        ("one is drained", vec![("c", 3, true)], 85, ""),
        ("one restarts unnoticed", vec![("a", 1, false), ("a", 3, false)], 85, ""),
        (
            "one is cut off",
            vec![("a", 2, false), ("b", 2, false), ("c", 1, false)],
            85,
            "",
        ),
        (
            "it notices first",
            vec![("c", 1, false), ("a", 2, false), ("b", 2, false)],
            85,
            "",
        ),
        (
            "it notices in steps",
            vec![("a", 2, false), ("b", 2, false), ("c", 2, false), ("c", 1, false)],
            85,
            "",
        ),
    ] {
        let mut cluster = cluster_with_agents();
        for (node, members, withdrawn) in reports {
            report(&mut cluster, node, json!({"members": members, "withdrawn": withdrawn}));
        }

        let effects = cluster.run_for(Duration::from_secs(seconds));
        let marked = effects.iter().filter_map(|effect| match effect {
            Effect::MarkAgentDown(key, _) => Some(key.1.as_str()),
            _ => None,
        });
        assert_eq!(marked.collect::<String>(), expected, "{name}");
    }
}

/// Runs the controller, and returns the status and the reason of the condition that it writes.
fn next_readiness(cluster: &mut FakeCluster, seconds: u64) -> Option<String> {
    let (key, status) = cluster
        .run_for(Duration::from_secs(seconds))
        .into_iter()
        .find_map(|effect| match effect {
            Effect::WriteAgentStatus(key, status) => Some((key, status)),
            _ => None,
        })?;
    cluster.push_input(Input::AgentStatusWritten(key, Ok(())));
    let ready = status.conditions?.pop()?;
    Some(format!("{} {}", ready.status, ready.reason))
}

#[test]
fn lbnodeagent_is_ready_only_after_nodes_could_report() {
    let mut cluster = cluster_with_agents();
    for generation in [1, 2] {
        let object = json!({
            "metadata": {"namespace": "purelb", "name": "bgp", "generation": generation,
                "resourceVersion": generation.to_string()},
            "spec": {"bgp": {"as": 64515, "neighbors": []}},
        });
        cluster.push_input(Input::LBNodeAgent(Event::Apply(
            serde_json::from_value(object).unwrap(),
        )));
        assert_eq!(next_readiness(&mut cluster, 1).unwrap(), "Unknown Pending");
        assert_eq!(next_readiness(&mut cluster, 3), None);
        assert_eq!(next_readiness(&mut cluster, 3).unwrap(), "True Accepted");
    }

    let problem = json!({"reason": "Bgp", "message": "LBNodeAgent purelb/bgp: node a has no default gateway"});
    report(&mut cluster, "a", json!({"members": 3, "problems": [problem]}));
    assert_eq!(next_readiness(&mut cluster, 1).unwrap(), "False NodeProblem");

    // If the agent publishes the problem's source, the wording decides nothing.
    for (message, source, expected) in [
        ("LBNodeAgent purelb/bgp: is not to blame", json!({}), "True Accepted"),
        (
            "any wording",
            json!({"inLBNodeAgent": true, "name": "purelb/bgp"}),
            "False NodeProblem",
        ),
    ] {
        let problem = json!({"reason": "Bgp", "message": message, "source": source});
        report(&mut cluster, "a", json!({"members": 3, "problems": [problem]}));
        assert_eq!(next_readiness(&mut cluster, 1).unwrap(), expected);
    }
}

#[test]
fn group_usage_follows_while_lbnodeagent_is_pending() {
    let mut cluster = cluster_with_agents();
    let pool = json!({"pool": "10.0.0.1-10.0.0.9", "subnet": "10.0.0.0/24"});
    cluster.put_group("default", &json!({"remote": {"v4pool": pool}}));
    let object =
        json!({"metadata": {"namespace": "purelb", "name": "default", "generation": 1}, "spec": {"local": {}}});
    let agent = serde_json::from_value(object).unwrap();
    cluster.push_input(Input::LBNodeAgent(Event::Apply(agent)));
    assert_eq!(next_readiness(&mut cluster, 1).unwrap(), "Unknown Pending");

    cluster.put_service(&service_key("web"), service_manifest());
    cluster.run_for(Duration::from_secs(1));
    let status = json!(cluster.groups.values().next().unwrap().status);
    assert_eq!(status["allocatedIPv4"], 1);
    assert_eq!(next_readiness(&mut cluster, 4).unwrap(), "True Accepted");
}

/// A new installation on the nodes `a` and `b`, with a local group in 10.0.0.0/24.
fn new_installation() -> FakeCluster {
    let mut cluster = FakeCluster::default();
    let pool = json!({"pool": "10.0.0.1-10.0.0.9", "subnet": "10.0.0.0/24"});
    cluster.put_group("default", &json!({"local": {"v4pool": pool}}));
    restart_without_lbnodes(&mut cluster);
    for node in ["a", "b"] {
        let contents = (NodeAddresses::default(), NodeLabels::new());
        cluster.push_input(Input::Node(Event::Apply((node.to_owned(), contents))));
    }
    cluster
}

fn report_subnet(cluster: &mut FakeCluster, node: &str, subnet: &str) {
    report(
        cluster,
        node,
        json!({"interfaces": [{"name": "eth0", "subnets": [subnet]}]}),
    );
}

fn group_readiness_after(cluster: &mut FakeCluster, seconds: u64) -> String {
    cluster.run_for(Duration::from_secs(seconds));
    let status = cluster.groups.values().next().unwrap().status.as_ref().unwrap();
    let ready = ready_condition(status.conditions.as_deref()).unwrap();
    format!("{} {}", ready.status, ready.reason)
}

#[test]
fn new_installation_is_pending_until_agents_report() {
    let mut cluster = new_installation();
    let object = json!({"metadata": {"namespace": "purelb", "name": "default"}, "spec": {"local": {}}});
    cluster.push_input(Input::LBNodeAgent(Event::Apply(
        serde_json::from_value(object).unwrap(),
    )));
    assert_eq!(next_readiness(&mut cluster, 200).unwrap(), "Unknown Pending");
    assert_eq!(group_readiness_after(&mut cluster, 1), "Unknown Pending");

    // The first agent is in another subnet.
    report_subnet(&mut cluster, "a", "10.1.0.1/24");
    assert_eq!(group_readiness_after(&mut cluster, 30), "Unknown Pending");
    report_subnet(&mut cluster, "b", "10.0.0.101/24");
    assert_eq!(group_readiness_after(&mut cluster, 1), "True Accepted");
}

#[test]
fn new_installation_reports_faults_in_time() {
    let mut cluster = new_installation();
    assert_eq!(group_readiness_after(&mut cluster, 302), "False NoAgent");
    restart_without_lbnodes(&mut cluster);
    assert_eq!(group_readiness_after(&mut cluster, 1), "False NoAgent");

    for (nodes, seconds) in [(&["a", "b"][..], 1), (&["a"], 62)] {
        let mut cluster = new_installation();
        cluster.run_for(MINUTE);
        for node in nodes {
            report_subnet(&mut cluster, node, "10.1.0.1/24");
        }
        assert_eq!(group_readiness_after(&mut cluster, seconds), "False NoSubnet");
    }
}

fn announced_condition(cluster: &FakeCluster) -> Option<String> {
    let condition = record::condition(&cluster.services[&service_key("web")], record::ANNOUNCED)?;
    Some(format!("{}: {}", condition.reason, condition.message))
}

/// The Service `web` has a routed address and the policy Local.
fn cluster_with_routed_service() -> FakeCluster {
    let mut cluster = cluster_with_agents();
    let pool = json!({"pool": "10.9.0.1-10.9.0.9", "subnet": "10.9.0.0/24"});
    cluster.put_group("default", &json!({"remote": {"v4pool": pool}}));
    let mut manifest = service_manifest();
    manifest["spec"]["externalTrafficPolicy"] = "Local".into();
    cluster.put_service(&service_key("web"), manifest);
    report(&mut cluster, "a", json!({"members": 3, "routed": 1}));
    cluster.run_for(MINUTE / 10);
    cluster
}

#[test]
fn misrouted_address_is_reported_while_a_node_drops_its_packets() {
    let mut cluster = cluster_with_routed_service();
    let entry = json!({"ip": "10.9.0.1", "reason": "PodsOutOfReach", "message": "set aggregation"});
    report(
        &mut cluster,
        "b",
        json!({"members": 3, "routed": 1, "unannounced": [entry]}),
    );
    let events = event_lines(&cluster.run_for(MINUTE / 10));
    assert!(
        events.contains(&"web PodsOutOfReach: 10.9.0.1: set aggregation".to_owned()),
        "{events:?}"
    );
    let expected = "PartlyAnnounced: 10.9.0.1 routed: on node b: set aggregation";
    assert_eq!(announced_condition(&cluster).unwrap(), expected);

    report(&mut cluster, "b", json!({"members": 3, "routed": 1}));
    cluster.run_for(MINUTE / 10);
    assert_eq!(announced_condition(&cluster).unwrap(), "Announced: 10.9.0.1 routed");
}

#[test]
fn reports_of_uninstalled_agents_are_removed() {
    let mut cluster = cluster_with_routed_service();
    assert!(announced_condition(&cluster).is_some());

    cluster.has_agents = false;
    cluster.restart();
    cluster.run_for(MINUTE);
    assert_eq!(announced_condition(&cluster), None);
}
