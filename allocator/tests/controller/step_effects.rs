//! Single steps of the controller: their effects, order and timing.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use allocator::controller::{Effect, Input};
use allocator::ipam::{IpamError, IpamResponse};
use crds::ServiceKey;
use crds::record::ServiceRecord;
use crds::service::{annotation, ingress};
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::nodes::lbnodeagent_status::NodeLabels;
use decisions::allocation::nodes::reports::NodeReport;
use decisions::allocation::service_status::condition::allocated_condition;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use crate::fake_cluster::{FakeCluster, WriteFault};
use crate::fixtures::{
    MINUTE, clear_ingress, make_cluster_ip, manifest_in_group, node_report, numbered_key, provider_group_spec,
    provider_response, service_key, service_manifest,
};

/// Long enough for everything that waits for no timer.
const MINIMAL_RUN_TIME: Duration = Duration::from_millis(1);

fn web_key() -> ServiceKey {
    service_key("web")
}

fn local_group_spec(range: &str) -> Value {
    json!({"local": {"v4pools": [{"pool": range, "subnet": "10.0.0.0/24"}]}})
}

/// A synced cluster with a group of four addresses.
fn ready_cluster() -> FakeCluster {
    let mut cluster = FakeCluster::default();
    cluster.put_group("default", &local_group_spec("10.0.0.1-10.0.0.4"));
    cluster.restart();
    cluster.run_for(MINUTE);
    cluster
}

/// Short descriptions of effects.
fn describe_effects(effects: &[Effect]) -> Vec<String> {
    let descriptions = effects.iter().filter_map(|effect| {
        Some(match effect {
            Effect::WriteService { service, target, .. } => format!("write {service} {target:?}"),
            Effect::WriteGroupStatus(key, _) => format!("write group {}", key.1),
            Effect::EmitEvent(object, notice) => {
                format!("event {} {}", object.name.as_deref().unwrap_or_default(), notice.reason)
            }
            Effect::Allocate { query, .. } => format!("allocate from {} for {}", query.pool, query.service),
            Effect::Release { service, group, .. } => format!("release to {group} from {service}"),
            Effect::SetReady => "ready".to_owned(),
            _ => return None,
        })
    });
    descriptions.collect()
}

#[test]
fn grant_orders_write_event_group_status() {
    let mut cluster = ready_cluster();
    cluster.put_service(&web_key(), service_manifest());

    let mut steps = Vec::new();
    let until = cluster.uptime() + MINUTE;
    while let Some(effects) = cluster.step(until) {
        steps.push(describe_effects(&effects).join(", "));
        for effect in effects {
            cluster.execute_effect(effect);
        }
    }

    steps.retain(|step| !step.is_empty());
    assert_eq!(
        steps,
        [
            "write default/web Status",
            "event web AddressAssigned",
            "write group default"
        ]
    );
}

#[test]
fn refusal_event_precedes_status_write() {
    let mut cluster = ready_cluster();
    let manifest = manifest_in_group("none");
    cluster.put_service(&web_key(), manifest);
    assert_eq!(
        describe_effects(&cluster.run_for(MINIMAL_RUN_TIME)),
        ["event web AllocationFailed", "write default/web Status"]
    );
}

#[test]
fn startup_serves_oldest_first_then_is_ready() {
    let mut cluster = FakeCluster::default();
    cluster.put_group("default", &local_group_spec("10.0.0.1-10.0.0.1"));
    for name in ["b", "a"] {
        cluster.put_service(&service_key(name), service_manifest());
        cluster.advance_time(MINUTE);
    }

    cluster.restart();
    let log = describe_effects(&cluster.run_for(MINIMAL_RUN_TIME));

    let position_of = |entry: &str| log.iter().position(|line| line == entry);
    assert!(
        position_of("write default/b Status") < position_of("write default/a Status"),
        "{log:?}"
    );
    assert!(position_of("write default/a Status") < position_of("ready"), "{log:?}");
    assert_eq!(ingress(&cluster.services[&service_key("b")]).len(), 1);
}

#[test]
fn rejected_write_backs_off_with_one_event() {
    let mut cluster = ready_cluster();
    cluster.rejected.insert(web_key(), 403);
    cluster.put_service(&web_key(), service_manifest());

    let log = describe_effects(&cluster.run_for(5 * MINUTE));
    let count = |entry: &str| log.iter().filter(|line| *line == entry).count();
    assert!((5..=20).contains(&count("write default/web Status")), "{log:?}");
    assert_eq!(count("event web NotWritten"), 1, "{log:?}");

    // Others do not wait for it.
    let other = service_key("other");
    cluster.put_service(&other, service_manifest());
    cluster.run_for(MINIMAL_RUN_TIME);
    assert_eq!(ingress(&cluster.services[&other]).len(), 1);

    cluster.rejected.clear();
    let mut log = describe_effects(&cluster.run_for(2 * MINUTE));
    log.retain(|line| !line.starts_with("write group"));
    assert_eq!(log, ["write default/web Status", "event web AddressAssigned"]);
}

#[test]
fn api_outage_throttles_writes_then_recovers() {
    let mut cluster = ready_cluster();
    cluster.write_fault = WriteFault::RequestLost;
    let keys: Vec<ServiceKey> = (0..4).map(numbered_key).collect();
    for key in &keys {
        cluster.put_service(key, service_manifest());
    }

    let log = describe_effects(&cluster.run_for(MINUTE));
    let writes = log.iter().filter(|line| line.starts_with("write default/")).count();
    assert!((8..=30).contains(&writes), "{log:?}");
    assert!(!log.iter().any(|line| line.starts_with("event")), "{log:?}");

    cluster.write_fault = WriteFault::None;
    cluster.run_for(MINUTE);
    for key in &keys {
        assert_eq!(ingress(&cluster.services[key]).len(), 1, "{key}");
    }
}

#[test]
fn write_conflict_retries_with_one_event() {
    let mut cluster = ready_cluster();
    cluster.has_racing_writer = true;
    cluster.put_service(&web_key(), service_manifest());

    let log = describe_effects(&cluster.run_for(MINIMAL_RUN_TIME));
    assert_eq!(
        log,
        [
            "write default/web Status",
            "write default/web Status",
            "event web AddressAssigned"
        ]
    );

    let service = &cluster.services[&web_key()];
    assert_eq!(annotation(service, "example.org/edited"), Some("true"));
    assert_eq!(ingress(service).len(), 1);
}

#[test]
fn replaced_service_keeps_address_silently() {
    let mut cluster = ready_cluster();
    cluster.put_service(&web_key(), service_manifest());
    cluster.run_for(MINUTE);
    let before = cluster.services[&web_key()].clone();

    let mut replaced = service_manifest();
    replaced["status"] = json!(before.status);
    cluster.put_service(&web_key(), replaced);
    assert_eq!(describe_effects(&cluster.run_for(MINUTE)), ["write default/web Status"]);

    let after = &cluster.services[&web_key()];
    assert_eq!(ingress(after), ingress(&before));
    assert_eq!(after.metadata.annotations, before.metadata.annotations);
}

#[test]
fn recreated_service_gets_own_event() {
    let mut cluster = ready_cluster();
    let manifest = manifest_in_group("none");
    cluster.put_service(&web_key(), manifest.clone());
    cluster.run_for(MINUTE);

    cluster.is_watch_down = true;
    cluster.delete_service(&web_key());
    cluster.put_service(&web_key(), manifest);
    cluster.relist();

    assert_eq!(
        describe_effects(&cluster.run_for(MINUTE)),
        ["event web AllocationFailed", "write default/web Status"]
    );

    cluster.delete_service(&web_key());
    cluster.run_for(MINUTE);
    assert!(cluster.controller.is_idle());
}

#[test]
fn stale_service_is_written_once_while_watch_is_down() {
    let mut cluster = ready_cluster();
    cluster.put_service(&web_key(), manifest_in_group("default"));
    cluster.is_watch_down = true;
    cluster.delete_service(&web_key());
    cluster.put_service(&web_key(), manifest_in_group("default"));

    let effects = describe_effects(&cluster.run_for(MINUTE));
    let writes = effects.iter().filter(|effect| effect.starts_with("write default/web"));
    assert_eq!(writes.count(), 1, "{effects:?}");

    cluster.relist();
    cluster.run_for(MINUTE);
    let status = cluster.services[&web_key()].status.clone().unwrap();
    assert_eq!(status.load_balancer.unwrap().ingress.unwrap().len(), 1);
}

#[test]
fn deleted_service_cancels_its_timers() {
    let mut cluster = ready_cluster();
    cluster.rejected.insert(web_key(), 403);
    cluster.put_service(&web_key(), service_manifest());
    cluster.run_for(MINIMAL_RUN_TIME);
    assert!(!cluster.controller.is_idle());

    cluster.delete_service(&web_key());
    let log = describe_effects(&cluster.run_for(5 * MINUTE));
    assert!(!log.iter().any(|line| line.starts_with("write default/")), "{log:?}");
    assert!(cluster.controller.is_idle());
}

/// Runs the cluster with a provider that responds to its nth allocation with `respond(n)`. Returns the described
/// effects.
fn run_with_provider(
    cluster: &mut FakeCluster,
    time: Duration,
    mut respond: impl FnMut(usize) -> Result<IpamResponse, IpamError>,
) -> Vec<String> {
    let until = cluster.uptime() + time;
    let (mut log, mut allocate_calls) = (Vec::new(), 0);

    while let Some(effects) = cluster.step(until) {
        log.extend(describe_effects(&effects));
        for effect in effects {
            match effect {
                Effect::Allocate { query, .. } => {
                    let result = respond(allocate_calls);
                    allocate_calls += 1;
                    cluster.push_input(Input::Allocated(query.service, query.pool, result));
                }
                Effect::Release { service, group, scope } => {
                    cluster.push_input(Input::Released(service, group, scope, Ok(())));
                }
                other => cluster.execute_effect(other),
            }
        }
    }
    log.retain(|line| !line.starts_with("write group"));
    log
}

/// A cluster with a new Service whose group has a provider.
fn cluster_with_provider() -> FakeCluster {
    let mut cluster = FakeCluster::default();
    cluster.put_group("default", &provider_group_spec());
    cluster.run_for(MINIMAL_RUN_TIME);
    cluster.put_service(&web_key(), service_manifest());
    cluster
}

#[test]
fn finalizer_spans_provider_allocation() {
    let mut cluster = cluster_with_provider();
    let allocation = || provider_response("192.0.2.1");

    // The provider fails twice. Each retry comes a little later.
    let slow = |allocate_calls: usize| {
        if allocate_calls < 2 {
            Err(IpamError::Timeout)
        } else {
            Ok(allocation())
        }
    };
    let log = run_with_provider(&mut cluster, MINUTE, slow);

    let allocate_calls: Vec<usize> = (0..log.len())
        .filter(|n| log[*n] == "allocate from default for default/web")
        .collect();
    assert_eq!(
        (log[0].as_str(), allocate_calls.len()),
        ("write default/web Finalizers", 3),
        "{log:?}"
    );
    assert_eq!(log.last().unwrap(), "event web AddressAssigned", "{log:?}");
    assert_eq!(ingress(&cluster.services[&web_key()]), allocation().addresses);
    assert!(cluster.services[&web_key()].metadata.finalizers.is_some());

    cluster.edit_service(&web_key(), make_cluster_ip);
    let log = run_with_provider(&mut cluster, MINUTE, |_| Ok(allocation()));
    assert_eq!(
        log,
        [
            "event web AddressReleased",
            "write default/web Status",
            "release to default from default/web",
            "write default/web Finalizers"
        ]
    );

    assert_eq!(
        cluster.services[&web_key()]
            .metadata
            .finalizers
            .as_deref()
            .unwrap_or_default(),
        [""; 0]
    );

    cluster.delete_service(&web_key());
    cluster.run_for(MINUTE);
    assert!(cluster.controller.is_idle());
}

#[test]
fn late_allocation_for_deleted_service_is_released() {
    let mut cluster = cluster_with_provider();
    let mut pending_query = None;
    let until = cluster.uptime() + MINUTE;
    while let Some(effects) = cluster.step(until) {
        for effect in effects {
            match effect {
                Effect::Allocate { query, .. } => pending_query = Some(query),
                other => cluster.execute_effect(other),
            }
        }
    }

    // The finalizer is removed by force before the provider responds.
    cluster.force_delete_service(&web_key());
    cluster.run_for(MINIMAL_RUN_TIME);

    let pending_query = pending_query.unwrap();
    let response = provider_response("192.0.2.1");
    cluster.push_input(Input::Allocated(
        pending_query.service,
        pending_query.pool,
        Ok(response),
    ));

    let log = run_with_provider(&mut cluster, MINUTE, |_| Err(IpamError::Timeout));
    assert_eq!(log, ["release to default from default/web"]);
    assert!(cluster.controller.is_idle());
}

#[test]
fn forged_finalizers_cause_one_event() {
    let mut cluster = cluster_with_provider();
    run_with_provider(&mut cluster, MINUTE, |_| Err(IpamError::Timeout));
    cluster.force_delete_service(&web_key());
    run_with_provider(&mut cluster, MINUTE, |_| Err(IpamError::Timeout));

    let others = ["example.org/a", "example.org/b"].map(ToOwned::to_owned);
    let forged = (0..10_000).map(|n| format!("ipam.purelb.io/x{n}"));
    let finalizers: Vec<String> = forged.chain(others.clone()).collect();
    let mut manifest = service_manifest();
    manifest["metadata"] = json!({"finalizers": finalizers});
    cluster.put_service(&web_key(), manifest);
    let allocation = || provider_response("192.0.2.1");

    let log = run_with_provider(&mut cluster, MINUTE, |_| Ok(allocation()));
    assert_eq!(log, ["event web AllocationFailed"]);

    // The remaining forged finalizer names a group that does not exist.
    cluster.edit_service(&web_key(), |service| {
        service
            .metadata
            .finalizers
            .as_mut()
            .unwrap()
            .drain(1..10_000)
            .for_each(drop);
    });
    run_with_provider(&mut cluster, MINUTE, |_| Ok(allocation()));

    let service = &cluster.services[&web_key()];
    assert_eq!(ingress(service), allocation().addresses);
    let remaining = service.metadata.finalizers.as_deref().unwrap_or_default();
    assert_eq!(
        remaining,
        [&others[..], &["ipam.purelb.io/default".to_owned()]].concat()
    );
}

#[test]
fn out_of_scope_group_is_reported() {
    let mut cluster = ready_cluster();
    let manifest = manifest_in_group("x7");
    cluster.put_service(&web_key(), manifest);
    cluster.put_service(&service_key("served"), service_manifest());
    cluster.run_for(MINUTE);

    for n in 0..50 {
        cluster.put_group_in_namespace("team", &format!("x{n}"), &local_group_spec("10.0.0.1-10.0.0.4"));
    }

    let log = describe_effects(&cluster.run_for(MINUTE));
    let count = |prefix: &str| log.iter().filter(|line| line.starts_with(prefix)).count();
    assert_eq!(
        (
            count("event x"),
            count("write group x"),
            count("write default/web"),
            count("write default/served")
        ),
        (50, 50, 1, 0),
        "{log:?}"
    );

    let status = serde_json::to_string(&cluster.services[&web_key()].status).unwrap();
    assert!(status.contains("it is in namespace \\\"team\\\""), "{status}");

    // A group of the install namespace takes precedence over its namesakes.
    cluster.put_group("x7", &local_group_spec("10.0.0.4-10.0.0.9"));
    cluster.run_for(MINUTE);
    let status = serde_json::to_string(&cluster.services[&web_key()].status).unwrap();
    assert!(status.contains("overlaps"), "{status}");
}

#[test]
fn waiting_event_repeats_before_it_expires() {
    let mut cluster = ready_cluster();
    let manifest = manifest_in_group("late");
    cluster.put_service(&web_key(), manifest);

    let mut event_minutes = Vec::new();
    for minute in 0..300 {
        // Another allocator takes over.
        if minute == 100 || minute == 130 {
            cluster.restart();
        }
        if describe_effects(&cluster.run_for(MINUTE)).contains(&"event web AllocationFailed".to_owned()) {
            event_minutes.push(minute);
        }
    }

    let gaps: Vec<i32> = event_minutes.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(
        gaps.len() >= 5 && gaps.iter().all(|gap| (30..60).contains(gap)),
        "{event_minutes:?}"
    );

    cluster.put_group("late", &local_group_spec("10.0.0.7-10.0.0.7"));
    let log = describe_effects(&cluster.run_for(180 * MINUTE));
    assert_eq!(
        log,
        [
            "event late Parsed",
            "write default/web Status",
            "event web AddressAssigned",
            "write group late"
        ]
    );
    assert!(cluster.controller.is_idle());
}

fn true_condition(type_: &str, message: &str) -> Value {
    json!({
        "type": type_, "status": "True", "reason": "Local", "message": message,
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    })
}

#[test]
fn service_of_other_installation_is_untouched() {
    for (namespace, class) in [("second", "example.org/second"), ("purelb", "example.org/removed")] {
        let mut cluster = ready_cluster();
        let mut foreign = service_manifest();
        let finalizers = if namespace == "second" {
            json!(["ipam.purelb.io/default"])
        } else {
            json!([])
        };
        foreign["metadata"] = json!({"annotations": {"purelb.io/allocated-by": "PureLB"}, "finalizers": finalizers});
        foreign["spec"]["loadBalancerClass"] = class.into();
        foreign["status"] = json!({"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}, "conditions": [
            true_condition("purelb.io/Served", &format!("{class} by the installation in namespace {namespace}")),
            true_condition("purelb.io/Granted", "10.0.0.1 from default"),
            true_condition("purelb.io/Allocated", "from pool default"),
        ]});
        cluster.put_service(&web_key(), foreign);

        let mut log = describe_effects(&cluster.run_for(MINUTE));
        cluster.restart();
        log.extend(describe_effects(&cluster.run_for(MINUTE)));

        // Its address is in use, also while its status has none.
        cluster.edit_service(&web_key(), clear_ingress);
        let managed = service_key("own");
        cluster.put_service(&managed, service_manifest());
        log.extend(describe_effects(&cluster.run_for(MINUTE)));
        assert_eq!(
            ingress(&cluster.services[&managed]),
            parse_ips(&["10.0.0.2"]),
            "{class}"
        );

        if namespace == "second" {
            cluster.edit_service(&web_key(), |service| {
                let spec = service.spec.as_mut().unwrap();
                (spec.type_, spec.load_balancer_class) = (Some("ClusterIP".into()), None);
            });
            log.extend(describe_effects(&cluster.run_for(MINUTE)));
            assert_eq!(cluster.controller.ledger().addresses_of(&web_key()), parse_ips(&[]));
            cluster.delete_service(&web_key());
            log.extend(describe_effects(&cluster.run_for(MINUTE)));
        }

        log.retain(|line| line.contains("web"));
        assert_eq!(log, [""; 0], "{class}");
    }
}

/// Writes what a release without the condition `Granted` writes, which keeps that condition as it is.
fn write_as_older_release(cluster: &mut FakeCluster, key: &ServiceKey, addresses: &[&str], allocated: Option<&str>) {
    let ingress: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
    cluster.edit_service(key, |service| {
        let status = service.status.get_or_insert_default();
        status.load_balancer = serde_json::from_value(json!({"ingress": ingress})).unwrap();

        let conditions = status.conditions.get_or_insert_default();
        conditions.retain(|existing| existing.type_ != "purelb.io/Allocated");
        if let Some(reason) = allocated {
            let truth = if reason == "Assigned" { "True" } else { "False" };
            let condition = json!({
                "type": "purelb.io/Allocated", "status": truth, "reason": reason, "message": "from pool default",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            });
            conditions.push(serde_json::from_value(condition).unwrap());
        }

        let annotations = service.metadata.annotations.get_or_insert_default();
        annotations.insert("purelb.io/allocated-by".into(), "PureLB".into());
        annotations.insert("purelb.io/allocated-from".into(), "default".into());
    });
}

/// Changes to the Service `web`, which had 10.0.0.1, while an older release runs.
struct RollbackCase {
    name: &'static str,
    /// Annotations and families that its author gives it.
    annotations: Value,
    families: &'static [&'static str],
    /// Status that the older release writes: the addresses, and the reason of the condition `Allocated`.
    status_addresses: &'static [&'static str],
    allocated: Option<&'static str>,
    /// The addresses that it has after the upgrade.
    expected: &'static [&'static str],
}

fn rollback_cases() -> Vec<RollbackCase> {
    let moved = RollbackCase {
        name: "decided about again",
        annotations: json!({}),
        families: &["IPv4"],
        status_addresses: &["10.0.0.4"],
        allocated: Some("Assigned"),
        expected: &["10.0.0.4"],
    };

    vec![
        RollbackCase {
            name: "pinned to another address",
            annotations: json!({"purelb.io/addresses": "10.0.0.3"}),
            status_addresses: &["10.0.0.3"],
            expected: &["10.0.0.3"],
            ..moved
        },
        RollbackCase {
            name: "with another family",
            annotations: json!({}),
            families: &["IPv4", "IPv6"],
            status_addresses: &["10.0.0.4", "fd00::2"],
            expected: &["10.0.0.4", "fd00::2"],
            ..moved
        },
        RollbackCase {
            name: "with another family, and its old address",
            annotations: json!({}),
            families: &["IPv4", "IPv6"],
            status_addresses: &["10.0.0.1", "fd00::2"],
            expected: &["10.0.0.1", "fd00::2"],
            ..moved
        },
        RollbackCase {
            name: "moved, and then refused an address that no group has",
            annotations: json!({"purelb.io/addresses": "10.9.9.9"}),
            allocated: Some("AddressNotInPool"),
            ..moved
        },
        RollbackCase {
            name: "refused all",
            annotations: json!({"purelb.io/service-group": "none"}),
            status_addresses: &[],
            allocated: Some("UnknownPool"),
            expected: &[],
            ..moved
        },
        RollbackCase {
            name: "of another type for a while",
            annotations: json!({}),
            status_addresses: &[],
            allocated: None,
            expected: &["10.0.0.4"],
            ..moved
        },
        moved,
    ]
}

fn parse_ips(texts: &[&str]) -> Vec<IpAddr> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

#[test]
fn status_overrides_stale_record_after_rollback() {
    for case in rollback_cases() {
        let name = case.name;
        let mut cluster = FakeCluster::default();
        let pools = json!({"local": {
            "v4pool": {"pool": "10.0.0.1-10.0.0.4", "subnet": "10.0.0.0/24"},
            "v6pool": {"pool": "fd00::1-fd00::4", "subnet": "fd00::/64"},
        }});
        cluster.put_group("default", &pools);
        cluster.put_service(&web_key(), service_manifest());
        cluster.run_for(MINUTE);
        assert_eq!(
            ingress(&cluster.services[&web_key()]),
            parse_ips(&["10.0.0.1"]),
            "{name}"
        );

        cluster.is_watch_down = true;
        cluster.edit_service(&web_key(), |service| {
            let existing = service.metadata.annotations.get_or_insert_default();
            existing.extend(serde_json::from_value::<BTreeMap<String, String>>(case.annotations).unwrap());
            let families = case.families.iter().map(|family| (*family).to_owned());
            service.spec.as_mut().unwrap().ip_families = Some(families.collect());
        });
        write_as_older_release(&mut cluster, &web_key(), case.status_addresses, case.allocated);

        // Another Service gets the address that has become free.
        let other = service_key("other");
        let is_free = !case.status_addresses.contains(&"10.0.0.1");
        if is_free {
            cluster.put_service(&other, service_manifest());
            write_as_older_release(&mut cluster, &other, &["10.0.0.1"], Some("Assigned"));
        }

        for has_conflict in [true, false] {
            cluster.restart();
            cluster.has_racing_writer = has_conflict;
            cluster.run_for(MINUTE);

            let stored = &cluster.services[&web_key()];
            assert_eq!(ingress(stored), parse_ips(case.expected), "{name}");
            let granted = ServiceRecord::read(stored)
                .granted()
                .map(|granted| granted.addresses)
                .unwrap_or_default();
            let recorded: Vec<IpAddr> = granted.into_iter().map(|(ip, _)| ip).collect();
            assert_eq!(recorded, parse_ips(case.expected), "{name}: the record");
            if is_free {
                let addresses = ingress(&cluster.services[&other]);
                assert_eq!(addresses, parse_ips(&["10.0.0.1"]), "{name}: the other Service");
            }
        }
    }
}

#[test]
fn foreign_address_survives_restart() {
    let mut cluster = ready_cluster();
    cluster.put_service(&web_key(), service_manifest());
    cluster.run_for(MINUTE);

    let overwrite = |cluster: &mut FakeCluster, ip: &str| {
        cluster.edit_service(&web_key(), |service| {
            let ingress = json!({"ingress": [{"ip": ip}]});
            service.status.as_mut().unwrap().load_balancer = serde_json::from_value(ingress).unwrap();
        });
        cluster.run_for(MINUTE);
    };

    let reason_and_addresses = |cluster: &FakeCluster| {
        let condition = allocated_condition(&cluster.services[&web_key()]).cloned().unwrap();
        (condition.reason, ingress(&cluster.services[&web_key()]))
    };
    let expected = |ip: &str| ("StatusOverwritten".to_owned(), vec![ip.parse::<IpAddr>().unwrap()]);

    // First with an address outside all groups while no allocator runs, then with one of the pool while it runs.
    cluster.is_watch_down = true;
    overwrite(&mut cluster, "192.168.1.77");
    cluster.restart();
    cluster.run_for(MINUTE);
    assert_eq!(reason_and_addresses(&cluster), expected("192.168.1.77"));

    cluster.push_input(Input::LBNode(Event::Init));
    cluster.push_input(Input::LBNode(Event::InitDone));
    cluster.run_for(MINUTE);
    let announced = crds::record::condition(&cluster.services[&web_key()], crds::record::ANNOUNCED).unwrap();
    assert_eq!([&announced.status, &announced.reason], ["False", "StatusOverwritten"]);

    overwrite(&mut cluster, "10.0.0.3");
    cluster.restart();
    cluster.run_for(MINUTE);
    assert_eq!(reason_and_addresses(&cluster), expected("10.0.0.3"));
}

/// Nodes implement the policy, so the allocator leaves it alone.
#[test]
fn local_traffic_policy_is_not_reverted() {
    let mut cluster = ready_cluster();
    cluster.put_service(&web_key(), service_manifest());
    cluster.run_for(MINUTE);
    cluster.edit_service(&web_key(), |service| {
        service.spec.as_mut().unwrap().external_traffic_policy = Some("Local".into());
    });
    assert_eq!(describe_effects(&cluster.run_for(MINUTE)), Vec::<String>::new());
    assert_eq!(ingress(&cluster.services[&web_key()]).len(), 1);
}

#[test]
fn foreign_ip_mode_is_reverted_with_one_event() {
    let mut cluster = ready_cluster();
    cluster.put_service(&web_key(), service_manifest());
    cluster.run_for(MINUTE);

    let mut event_count = 0;
    for _ in 0..10 {
        cluster.edit_service(&web_key(), |service| {
            let ingress = json!({"ingress": [{"ip": "10.0.0.1", "ipMode": "Proxy"}]});
            service.status.as_mut().unwrap().load_balancer = serde_json::from_value(ingress).unwrap();
        });

        let log = describe_effects(&cluster.run_for(MINIMAL_RUN_TIME));
        event_count += log.iter().filter(|line| *line == "event web StatusOverwritten").count();
        let status = cluster.services[&web_key()].status.clone().unwrap();
        let entry = status.load_balancer.unwrap().ingress.unwrap().remove(0);
        assert_eq!(
            (entry.ip.as_deref(), entry.ip_mode.as_deref()),
            (Some("10.0.0.1"), Some("VIP"))
        );
    }

    assert_eq!(event_count, 1);
}

#[test]
fn purelb_provider_address_is_adopted() {
    for (name, is_rejected) in [("confirmed", false), ("refused", true)] {
        let mut cluster = FakeCluster::default();
        cluster.put_group("book", &provider_group_spec());
        let mut manifest = service_manifest();
        manifest["metadata"] = json!({"annotations": {
            "purelb.io/service-group": "book", "purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": "book",
        }});
        manifest["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}});
        cluster.put_service(&web_key(), manifest);
        cluster.restart();

        let ip: IpAddr = "192.0.2.7".parse().unwrap();
        let respond = |_| {
            if is_rejected {
                Err(IpamError::Refused("not today".into()))
            } else {
                Ok(provider_response("192.0.2.7"))
            }
        };

        let log = run_with_provider(&mut cluster, MINUTE, respond);
        let allocate_calls = log
            .iter()
            .filter(|line| *line == "allocate from book for default/web")
            .count();
        assert!(
            if is_rejected {
                allocate_calls > 1
            } else {
                allocate_calls == 1
            },
            "{name}: {log:?}"
        );

        let stored = &cluster.services[&web_key()];
        assert_eq!(ingress(stored), [ip], "{name}");
        assert_eq!(
            ServiceRecord::read(stored).granted().unwrap().groups(),
            ["book"],
            "{name}"
        );
        assert_eq!(
            stored.metadata.finalizers.as_deref().unwrap(),
            ["ipam.purelb.io/book"],
            "{name}"
        );

        // The address is released with the Service.
        cluster.delete_service(&web_key());
        let log = run_with_provider(&mut cluster, 10 * MINUTE, respond);
        assert!(
            log.contains(&"release to book from default/web".to_owned()),
            "{name}: {log:?}"
        );
        assert!(!cluster.services.contains_key(&web_key()), "{name}");
    }
}

#[test]
fn flapping_subnets_reconcile_once_a_second() {
    let mut cluster = FakeCluster::default();
    let pools = json!({"v4pool": {"pool": "10.0.0.1-10.0.0.4", "subnet": "10.0.0.0/24"}});
    cluster.put_group("default", &json!({"announce": "Auto", "local": pools}));
    for n in 0..4 {
        cluster.put_service(&numbered_key(n), service_manifest());
    }

    let report = |subnet: &str| {
        let status = json!({"interfaces": [{"name": "eth0", "subnets": [subnet]}]});
        ("n".to_owned(), node_report(&status))
    };

    cluster.push_input(Input::LBNode(Event::Init));
    cluster.push_input(Input::LBNode(Event::InitApply(report("10.0.0.0/24"))));
    cluster.push_input(Input::LBNode(Event::InitDone));
    cluster.run_for(MINUTE);

    // The subnet decides whether an address is routed, so each reconcile changes the Service's status.
    let mut writes = 0;
    for n in 0..200 {
        let subnet = if n % 2 == 0 { "10.9.0.0/24" } else { "10.0.0.0/24" };
        cluster.push_input(Input::LBNode(Event::Apply(report(subnet))));
        let log = describe_effects(&cluster.run_for(Duration::from_millis(10)));
        writes += log.iter().filter(|line| line.starts_with("write default/")).count();
    }
    assert!((4..=12).contains(&writes), "{writes}");
}

/// The report of a node that holds these API addresses.
fn api_address_report(node: &str, addresses: &[&str]) -> (String, NodeReport) {
    let held: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let status = json!({"addresses": addresses, "apiAddress": {"interface": "eth0", "addresses": held}});
    (node.to_owned(), node_report(&status))
}

fn list_lbnodes(cluster: &mut FakeCluster, report: (String, NodeReport)) {
    let node = NodeAddresses {
        is_control_plane: true,
        ..NodeAddresses::default()
    };
    cluster.push_input(Input::Node(Event::Apply((
        report.0.clone(),
        (node, NodeLabels::default()),
    ))));

    for event in [Event::Init, Event::InitApply(report), Event::InitDone] {
        cluster.push_input(Input::LBNode(event));
    }
}

#[test]
fn api_address_is_revoked_and_stays_reserved_without_holder() {
    let mut cluster = ready_cluster();
    cluster.put_service(&web_key(), service_manifest());
    cluster.run_for(MINUTE);
    assert_eq!(ingress(&cluster.services[&web_key()]), parse_ips(&["10.0.0.1"]));

    list_lbnodes(&mut cluster, api_address_report("n", &["10.0.0.1"]));
    cluster.run_for(MINIMAL_RUN_TIME);
    assert_eq!(ingress(&cluster.services[&web_key()]), parse_ips(&["10.0.0.2"]));

    // The address moves to a node whose agent is down.
    cluster.push_input(Input::LBNode(Event::Apply(api_address_report("n", &[]))));
    cluster.run_for(60 * MINUTE);
    let mut manifest = service_manifest();
    manifest["metadata"] = json!({"annotations": {"purelb.io/addresses": "10.0.0.1"}});
    cluster.put_service(&service_key("pinned"), manifest);
    cluster.run_for(MINUTE);

    let pinned = &cluster.services[&service_key("pinned")];
    let message = &allocated_condition(pinned).unwrap().message;
    assert!(message.contains("is the control-plane VIP"), "{message}");
    assert_eq!(ingress(pinned), parse_ips(&[]));
}

#[test]
fn api_address_from_provider_is_revoked() {
    let mut cluster = cluster_with_provider();
    cluster.run_for(MINIMAL_RUN_TIME);
    let response = Ok(provider_response("10.9.0.1"));
    cluster.push_input(Input::Allocated(web_key(), "default".into(), response));
    list_lbnodes(&mut cluster, api_address_report("n", &[]));
    cluster.run_for(MINUTE);
    assert_eq!(ingress(&cluster.services[&web_key()]), parse_ips(&["10.9.0.1"]));

    cluster.push_input(Input::LBNode(Event::Apply(api_address_report("n", &["10.9.0.1"]))));
    cluster.run_for(MINUTE);
    assert_eq!(ingress(&cluster.services[&web_key()]), parse_ips(&[]));
}

#[test]
fn startup_waits_briefly_for_lbnodes() {
    for (are_listed, expected) in [(true, "10.0.0.2"), (false, "10.0.0.1")] {
        let mut cluster = ready_cluster();
        cluster.put_service(&web_key(), service_manifest());
        cluster.has_agents = true;
        cluster.restart();
        cluster.run_for(Duration::from_secs(1));
        assert_eq!(ingress(&cluster.services[&web_key()]), parse_ips(&[]));

        if are_listed {
            list_lbnodes(&mut cluster, api_address_report("n", &["10.0.0.1"]));
        }
        cluster.run_for(if are_listed { MINIMAL_RUN_TIME } else { MINUTE });
        assert_eq!(ingress(&cluster.services[&web_key()]), parse_ips(&[expected]));
    }
}
