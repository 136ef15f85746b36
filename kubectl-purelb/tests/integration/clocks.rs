//! Agents and the allocator are judged by the API server's clock.

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kubectl_purelb::cluster::clock_offsets::RenewedObject;
use kubectl_purelb::cluster::snapshot::{ClockOffsets, ClusterSnapshot};
use serde_json::{Value, json};

use crate::fixtures::{NOW, agent_status, codes_and_objects, finding_message, healthy_cluster};

fn seconds_ago(seconds: i64) -> Timestamp {
    NOW.parse::<Timestamp>().unwrap() - SignedDuration::from_secs(seconds)
}

/// An object as the API server returns it. Someone has just added a label, which is no sign of life.
fn with_write(mut object: Value, manager: &str, age: i64, fields: &Value) -> RenewedObject {
    object["metadata"]["managedFields"] = json!([
        {"manager": "labeller", "time": NOW, "fieldsV1": {"f:metadata": {"f:labels": {}}}},
        {"manager": manager, "time": seconds_ago(age), "fieldsV1": fields},
    ]);
    serde_json::from_value(object).unwrap()
}

/// Node c wrote its report `age` seconds ago, with a clock that is `lag` seconds slow.
fn cluster_with_agent(age: i64, lag: i64, problems: &Value) -> ClusterSnapshot {
    let mut cluster = healthy_cluster();
    let status = agent_status(&mut cluster, 2);
    status.renewed = serde_json::from_value(json!(seconds_ago(age + lag))).unwrap();
    status.problems = serde_json::from_value(problems.clone()).unwrap();

    let fields = json!({"f:status": {"f:renewed": {}}});
    let lbnode = with_write(json!(cluster.lbnodes[2]), crds::lbnode::FIELD_MANAGER, age, &fields);
    ClockOffsets::from_objects(&[lbnode], &RenewedObject::default()).apply_to(&mut cluster);
    cluster
}

fn codes(cluster: &ClusterSnapshot) -> Vec<&'static str> {
    codes_and_objects(cluster).into_iter().map(|(code, _)| code).collect()
}

#[test]
fn agent_with_a_wrong_clock_is_dead_only_if_its_report_is_overdue() {
    for (age, lag, expected) in [
        (30, 0, &[][..]),
        (30, 10, &[]),
        (30, 180, &["PLB123"]),
        (30, -180, &["PLB123"]),
        (160, 0, &["PLB104"]),
        (160, 180, &["PLB104"]),
        (160, -180, &["PLB104"]),
    ] {
        assert_eq!(
            codes(&cluster_with_agent(age, lag, &json!([]))),
            expected,
            "{age} {lag}"
        );
    }
    assert!(finding_message(&cluster_with_agent(30, 180, &json!([])), "PLB123").contains("3m behind"));
}

#[test]
fn api_server_with_a_slow_clock_makes_nothing_look_dead() {
    // That server dates each write four minutes back.
    let mut cluster = cluster_with_agent(30 + 240, -240, &json!([]));
    let fields = json!({"f:spec": {"f:renewTime": {}}});
    assert_eq!(codes(&cluster), ["PLB123"]);
    assert!(finding_message(&cluster, "PLB123").contains("control plane"));
    assert_eq!(codes(&cluster_with_agent(160 + 240, -240, &json!([]))), ["PLB104"]);

    let lease = with_write(json!(cluster.lease), "allocator", 2 + 240, &fields);
    ClockOffsets::from_objects(&[], &lease).apply_to(&mut cluster);
    assert_eq!(codes(&cluster), ["PLB123"]);
}

#[test]
fn mark_of_the_allocator_is_no_sign_of_life() {
    let cluster = cluster_with_agent(1, 600, &json!([{"reason": crds::lbnode::AGENT_DOWN}]));
    assert_eq!(codes(&cluster), ["PLB104"]);
    assert!(finding_message(&cluster, "PLB104").contains("for 10m"));
}

#[test]
fn allocator_with_a_wrong_clock_is_active_while_it_renews() {
    const WEEK: i64 = 7 * 86_400;
    for (age, lag, expected) in [(2, WEEK, "PLB123"), (20, WEEK, "PLB102"), (20, -WEEK, "PLB102")] {
        let mut cluster = healthy_cluster();
        let lease = cluster.lease.as_mut().unwrap();
        lease.spec.as_mut().unwrap().renew_time.as_mut().unwrap().0 = seconds_ago(age + lag);

        let lease = with_write(json!(lease), "allocator", age, &json!({"f:spec": {"f:renewTime": {}}}));
        ClockOffsets::from_objects(&[], &lease).apply_to(&mut cluster);
        assert_eq!(codes(&cluster), [expected], "{age} {lag}");
    }
}
