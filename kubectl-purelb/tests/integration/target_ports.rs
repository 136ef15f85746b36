//! A numeric `targetPort` that no Pod declares.

use std::time::Duration;

use crds::traffic::PortOutcome;
use kubectl_purelb::cluster::pod_sample::PodSample;
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::dashboard::data::build_dashboard;
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{cluster_with, codes_and_objects};
use crate::traffic::{add_traffic, explain_web, second_line, with_counters};

/// A node, a port, the age of its last answer, and the number and age of its refusals.
type Outcome = (&'static str, u16, Option<u64>, Option<(u64, u64)>);

const REFUSED: Outcome = ("a", 80, None, Some((30, 600)));

/// Port 80 of `web` has the `targetPort` 8081.
fn cluster_with_ports(protocol: &str, declared: &[&str], outcomes: &[Outcome]) -> ClusterSnapshot {
    let slice = json!({
        "kind": "EndpointSlice", "metadata": {"name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
        "ports": [{"port": 8081, "protocol": protocol}],
        "endpoints": [{"nodeName": "a", "addresses": ["10.244.0.2"], "conditions": {"ready": true}}],
    });
    let mut cluster = with_counters(cluster_with(&[&slice.to_string()]));
    cluster.services[0].spec.as_mut().unwrap().ports.as_mut().unwrap()[0].protocol = Some(protocol.to_owned());
    let sample = PodSample {
        ports: declared.iter().map(ToString::to_string).collect(),
        ..PodSample::default()
    };

    cluster.pod_samples = [(crds::ServiceKey::new("default", "web"), sample)].into();

    for &(node, port, answered_seconds_ago, refusals) in outcomes {
        let state = cluster.program_states.agents.get_mut(node).unwrap();
        state.traffic.as_mut().unwrap().outcomes.push(PortOutcome {
            service: "default/web".to_owned(),
            port,
            answered_seconds_ago,
            refused: refusals.map_or(0, |(count, _)| count),
            refused_seconds_ago: refusals.map(|(_, age)| age),
        });
    }
    cluster
}

fn vip_state(cluster: &ClusterSnapshot) -> String {
    let vip = json!(build_dashboard(&ClusterView::new(cluster), "test").vips[0]);
    format!("{} {}", vip["health"], vip["state"]).replace('"', "")
}

#[test]
fn undeclared_target_port_is_a_problem_only_after_refusals() {
    for declared in [&["8081/TCP"][..], &[]] {
        assert_eq!(
            vip_state(&cluster_with_ports("TCP", declared, &[REFUSED])),
            "unknown ok"
        );
    }

    // An idle gateway that declares only its metrics port looks like this too.
    let cluster = cluster_with_ports("TCP", &["8080/TCP"], &[]);
    assert_eq!(vip_state(&cluster), "unknown announced");
    let text = explain_web(&cluster);
    let hint =
        "If clients fail, check that the Pods listen on 8081/TCP (targetPort), because they declare only 8080/TCP";
    assert!(second_line(&text).starts_with(hint), "{text}");

    let mut cluster = cluster_with_ports("TCP", &["8080/TCP"], &[REFUSED]);
    assert_eq!(vip_state(&cluster), "degraded no Pod has the targetPort");
    let text = explain_web(&cluster);
    assert!(
        second_line(&text).starts_with("PLB448") && !text.contains("switch"),
        "{text}"
    );

    add_traffic(&mut cluster, "a", [60, 60, 0]);
    assert_eq!(vip_state(&cluster), "healthy ok");
}

#[test]
fn refusals_count_unless_clients_were_served_since_or_a_scanner_explains_them() {
    let other_port: Outcome = ("a", 443, Some(100), None);
    let some = |node, age| (node, 80, None, Some((10, age)));
    let rows: [(&str, &[Outcome], bool); 7] = [
        ("never served", &[("a", 80, None, Some((3, 600)))], true),
        ("served before", &[REFUSED, ("b", 80, Some(900), None)], true),
        (
            "served since, by another node",
            &[REFUSED, ("b", 80, Some(300), None)],
            false,
        ),
        ("a scan of a spare port", &[some("a", 600), other_port], false),
        ("a few during a restart", &[("a", 80, Some(900), Some((3, 600)))], false),
        (
            "clients on two nodes",
            &[some("a", 600), some("b", 604), other_port],
            true,
        ),
        ("two scans", &[some("a", 600), some("b", 2_000), other_port], false),
    ];
    for (name, outcomes, is_reported) in rows {
        let findings = codes_and_objects(&cluster_with_ports("TCP", &["8080/TCP"], outcomes));
        let expected = is_reported.then(|| ("PLB448", "Service default/web".to_owned()));
        assert_eq!(findings, Vec::from_iter(expected), "{name}");
    }
}

#[test]
fn undeclared_udp_port_has_the_state_that_vips_shows() {
    assert_eq!(vip_state(&cluster_with_ports("UDP", &["80/TCP"], &[])), "unknown ok");
}

#[test]
fn refusals_before_the_first_pod_was_ready_are_ignored() {
    for (ready_for, is_reported) in [(300, false), (900, true)] {
        let mut cluster = cluster_with_ports("TCP", &["8080/TCP"], &[REFUSED]);
        for sample in cluster.pod_samples.values_mut() {
            sample.ready_since = Some(cluster.now - Duration::from_secs(ready_for));
        }
        assert_eq!(codes_and_objects(&cluster).len(), usize::from(is_reported));
    }
}
