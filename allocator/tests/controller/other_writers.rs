//! Other clients that undo the allocator's writes of a Service.

use std::time::Duration;

use allocator::controller::{Effect, Input};
use crds::ServiceKey;
use crds::record::ServiceRecord;
use crds::service::{annotation, ingress};
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{
    MINUTE, event_lines, provider_group_spec, provider_response, report, restart_without_lbnodes, service_key,
    service_manifest,
};

const MOMENT: Duration = Duration::from_millis(1);

fn web_key() -> ServiceKey {
    service_key("web")
}

fn without_annotations() -> Value {
    json!({"metadata": {"annotations": null}})
}

/// The Service `web` has 10.0.0.1 of this group, and belongs to an operator.
fn cluster_with_group(spec: &Value) -> FakeCluster {
    let mut cluster = FakeCluster::default();
    cluster.put_group("default", spec);
    let mut manifest = service_manifest();
    manifest["metadata"] = json!({"managedFields": [{"manager": "gateway-operator"}]});
    cluster.put_service(&web_key(), manifest);
    run_with_operator(&mut cluster, MINUTE, None);
    cluster
}

fn cluster_with_pool() -> FakeCluster {
    cluster_with_group(&json!({"local": {"v4pool": {"pool": "10.0.0.1-10.0.0.9", "subnet": "10.0.0.0/24"}}}))
}

/// Runs the cluster with an operator that applies `undo` after each write of `web`. Returns the number of writes, and
/// the events.
fn run_with_operator(cluster: &mut FakeCluster, time: Duration, undo: Option<&Value>) -> (usize, Vec<String>) {
    let until = cluster.uptime() + time;
    let (mut writes, mut events) = (0, Vec::new());
    while let Some(effects) = cluster.step(until) {
        events.extend(event_lines(&effects));
        for effect in effects {
            let is_write = match &effect {
                Effect::WriteService { service, patch, .. } => {
                    *service == web_key() && cluster.is_patch_current(service, patch)
                }
                _ => false,
            };
            if let Effect::Allocate { query, .. } = effect {
                let response = Ok(provider_response("10.0.0.1"));
                cluster.push_input(Input::Allocated(query.service, query.pool, response));
            } else {
                cluster.execute_effect(effect);
            }

            writes += usize::from(is_write);
            if let Some(undo) = undo.filter(|_| is_write) {
                cluster.patch_service(&web_key(), undo);
            }
        }
    }
    cluster.advance_time(until.saturating_duration_since(cluster.uptime()));
    (writes, events)
}

#[test]
fn undone_writes_slow_down_to_one_a_minute() {
    let proxy_mode = json!({"ingress": [{"ip": "10.0.0.1", "ipMode": "Proxy"}]});
    let re_evaluate = json!({"metadata": {"annotations": {"purelb.io/re-evaluate": "true"}}});
    let forged = json!({"metadata": {"annotations": {"purelb.io/allocated-from": "other"}}});
    for (undo, part) in [
        (without_annotations(), "annotations"),
        (forged, "annotations"),
        (re_evaluate, "annotations"),
        (json!({"status": {"conditions": null}}), "status"),
        (json!({"status": {"loadBalancer": null}}), "status"),
        (json!({"status": {"loadBalancer": proxy_mode}}), "status"),
        (json!({"status": null, "metadata": {"annotations": null}}), "status"),
        (
            json!({"status": {"conditions": null}, "metadata": {"annotations": null}}),
            "status",
        ),
        (json!({"metadata": {"finalizers": null}}), "finalizers"),
        (
            json!({"metadata": {"finalizers": null, "annotations": null}}),
            "finalizers",
        ),
    ] {
        let mut cluster = match undo["metadata"].get("finalizers") {
            Some(_) => cluster_with_group(&provider_group_spec()),
            None => cluster_with_pool(),
        };
        let before = cluster.services[&web_key()].clone();
        cluster.patch_service(&web_key(), &undo);

        let (writes, mut events) = run_with_operator(&mut cluster, MINUTE, Some(&undo));
        assert!(writes <= 17, "{undo}: {writes} writes in the first minute");
        let (writes, later_events) = run_with_operator(&mut cluster, 10 * MINUTE, Some(&undo));
        assert_eq!(writes, 10, "{undo}");

        events.extend(later_events);
        events.retain(|event| event.starts_with("web WriteUndone"));
        let names_cause = |event: &String| event.contains(part) && event.contains("gateway-operator");
        assert!(
            matches!(&events[..], [event] if names_cause(event)),
            "{undo}: {events:?}"
        );

        // The operator ends.
        run_with_operator(&mut cluster, 3 * MINUTE, None);
        let after = &cluster.services[&web_key()];
        assert_eq!(
            (ingress(after), ServiceRecord::read(after).granted()),
            (ingress(&before), ServiceRecord::read(&before).granted()),
            "{undo}"
        );
        assert_eq!(after.metadata.annotations, before.metadata.annotations, "{undo}");
        assert_eq!(after.metadata.finalizers, before.metadata.finalizers, "{undo}");
    }
}

#[test]
fn webhook_that_drops_annotations_gets_one_write_a_minute() {
    let mut cluster = cluster_with_pool();
    cluster.webhook_patch = Some(without_annotations());
    cluster.patch_service(&web_key(), &without_annotations());

    run_with_operator(&mut cluster, MINUTE, None);
    assert_eq!(run_with_operator(&mut cluster, 10 * MINUTE, None).0, 10);
}

#[test]
fn slow_operator_gets_one_write_a_minute() {
    let mut cluster = cluster_with_pool();
    let writes = (0..60).map(|_| {
        cluster.patch_service(&web_key(), &without_annotations());
        run_with_operator(&mut cluster, MINUTE / 3, None).0
    });
    assert_eq!(writes.collect::<Vec<_>>()[30..].iter().sum::<usize>(), 10);
}

/// The agent of `node` reports whether it announces the address of `web`.
fn report_announcement(cluster: &mut FakeCluster, node: &str, is_announcing: bool) {
    let addresses = Vec::from_iter(is_announcing.then(|| json!({"ip": "10.0.0.1"})));
    let status = json!({
        "interfaces": [{"name": "eth0", "subnets": ["10.0.0.0/24"]}],
        "announcing": [{"interface": "eth0", "addresses": addresses}],
    });
    report(cluster, node, status);
}

fn report_move(cluster: &mut FakeCluster, from: &str, to: &str) {
    report_announcement(cluster, from, false);
    report_announcement(cluster, to, true);
}

/// The node `a` announces the address of `web`.
fn cluster_with_owner() -> FakeCluster {
    let mut cluster = cluster_with_pool();
    restart_without_lbnodes(&mut cluster);
    cluster.run_for(MOMENT);
    report_announcement(&mut cluster, "a", true);
    cluster.run_for(MOMENT);
    assert_eq!(owners_of_web(&cluster), ["a"]);
    cluster
}

fn owners_of_web(cluster: &FakeCluster) -> Vec<String> {
    let owners = ServiceRecord::read(&cluster.services[&web_key()]).owners();
    owners.into_values().map(|(node, _)| node).collect()
}

/// Runs an operator that applies one of `undos` each second, in turn. The agent of `a` announces the address while the
/// Service has its record. Returns the number of writes, and the events.
fn run_with_periodic_operator(cluster: &mut FakeCluster, minutes: usize, undos: &[Value]) -> (usize, Vec<String>) {
    let (mut writes, mut events) = (0, Vec::new());
    for undo in undos.iter().cycle().take(60 * minutes) {
        cluster.patch_service(&web_key(), undo);
        for _ in 0..2 {
            let has_record = ServiceRecord::read(&cluster.services[&web_key()]).granted().is_some();
            report_announcement(cluster, "a", has_record);
            let (new_writes, new_events) = run_with_operator(cluster, Duration::from_millis(500), None);
            writes += new_writes;
            events.extend(new_events);
        }
    }
    (writes, events)
}

#[test]
fn repairs_slow_down_while_agents_report() {
    let without_status = json!({"status": null});
    let without_conditions = json!({"status": {"conditions": null}});
    let without_ingress = json!({"status": {"loadBalancer": null}});
    for undos in [
        vec![without_annotations()],
        vec![without_annotations(), without_ingress.clone()],
        vec![without_status.clone()],
        vec![without_conditions.clone()],
        vec![without_annotations(), without_status],
        vec![without_ingress, without_conditions],
    ] {
        let mut cluster = cluster_with_owner();
        let (_, events) = run_with_periodic_operator(&mut cluster, 2, &undos);
        let (writes, _) = run_with_periodic_operator(&mut cluster, 10, &undos);

        assert!((9..=10).contains(&writes), "{undos:?}: {writes} writes");
        let warnings = events.iter().filter(|event| event.starts_with("web WriteUndone"));
        assert_eq!(warnings.count(), 1, "{undos:?}: {events:?}");
    }
}

#[test]
fn owner_is_reported_after_the_last_removal_of_the_record() {
    let mut cluster = cluster_with_owner();
    run_with_periodic_operator(&mut cluster, 2, &[json!({"status": null})]);

    // One minute for the record, and one for its owner.
    run_with_periodic_operator(&mut cluster, 2, &[json!({})]);
    assert_eq!(owners_of_web(&cluster), ["a"]);

    report_move(&mut cluster, "a", "b");
    cluster.run_for(MOMENT);
    assert_eq!(owners_of_web(&cluster), ["b"]);
}

#[test]
fn single_removal_of_the_record_delays_no_owner() {
    let mut cluster = cluster_with_owner();
    cluster.patch_service(&web_key(), &json!({"status": null}));
    for is_announcing in [false, true] {
        report_announcement(&mut cluster, "a", is_announcing);
        cluster.run_for(MOMENT);
    }
    assert_eq!(owners_of_web(&cluster), ["a"]);
}

#[test]
fn restored_owner_is_corrected_at_once() {
    let mut cluster = cluster_with_owner();
    let undo = json!({"status": null});
    cluster.patch_service(&web_key(), &undo);
    run_with_operator(&mut cluster, MINUTE / 6, Some(&undo));
    run_with_operator(&mut cluster, MINUTE / 3, None);
    assert_eq!(owners_of_web(&cluster), ["a"]);

    report_move(&mut cluster, "a", "b");
    cluster.run_for(MOMENT);
    assert_eq!(owners_of_web(&cluster), ["b"]);
}

#[test]
fn new_owner_does_not_wait_for_repairs() {
    let mut cluster = cluster_with_owner();
    run_with_periodic_operator(&mut cluster, 2, &[without_annotations()]);

    for (from, to) in [("a", "b"), ("b", "a")].repeat(20) {
        report_move(&mut cluster, from, to);
        run_with_operator(&mut cluster, MOMENT, Some(&without_annotations()));
        assert_eq!(owners_of_web(&cluster), [to]);
    }
}

#[test]
fn new_address_and_other_services_do_not_wait_for_repairs() {
    let mut cluster = cluster_with_pool();
    let undo = without_annotations();
    cluster.patch_service(&web_key(), &undo);
    run_with_operator(&mut cluster, 5 * MINUTE, Some(&undo));

    cluster.patch_service(&web_key(), &json!({"spec": {"loadBalancerIP": "10.0.0.5"}}));
    cluster.put_service(&service_key("other"), service_manifest());
    run_with_operator(&mut cluster, MOMENT, Some(&undo));
    let addresses = ["web", "other"].map(|name| json!(ingress(&cluster.services[&service_key(name)])));
    assert_eq!(addresses, [json!(["10.0.0.5"]), json!(["10.0.0.1"])]);

    for name in ["web", "other"] {
        cluster.delete_service(&service_key(name));
    }
    cluster.run_for(MOMENT);
    assert!(cluster.controller.is_idle());
}

#[test]
fn occasional_replace_is_repaired_at_once_without_event() {
    let mut cluster = cluster_with_pool();
    for _ in 0..10 {
        for _ in 0..12 {
            cluster.patch_service(&web_key(), &without_annotations());
            assert_eq!(run_with_operator(&mut cluster, MOMENT, None), (1, Vec::new()));
            assert!(annotation(&cluster.services[&web_key()], "purelb.io/allocated-by").is_some());
        }
        cluster.run_for(5 * MINUTE);
    }
}

/// MetalLB removes its own annotation together with an address that is outside its pools.
#[test]
fn undone_status_names_the_other_load_balancer() {
    let mark = "metallb.io/ip-allocated-from-pool";
    let clear = json!({"metadata": {"annotations": {mark: null}}, "status": {"loadBalancer": null}});
    for (annotation, undo, is_named) in [
        (mark, &clear, true),
        ("metallb.universe.tf/address-pool", &clear, true),
        ("example.org/other", &clear, false),
        (mark, &without_annotations(), false),
    ] {
        let mut cluster = cluster_with_pool();
        cluster.patch_service(
            &web_key(),
            &json!({"metadata": {"annotations": {annotation: "default"}}}),
        );
        run_with_operator(&mut cluster, MINUTE, None);

        cluster.patch_service(&web_key(), undo);
        let (_, events) = run_with_operator(&mut cluster, MINUTE, Some(undo));
        let event = events.iter().find(|event| event.contains("WriteUndone")).unwrap();
        assert_eq!(event.contains("MetalLB"), is_named, "{annotation}: {event}");
    }
}
