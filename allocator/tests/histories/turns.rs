//! Single turns: what comes out of them, in which order and when.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use allocator::controller::{Effect, Input};
use allocator::ipam::{Answer, Problem};
use crds::ServiceKey;
use crds::record::Granted;
use crds::service::{annotation, ingress};
use decisions::allocation::nodes::Report;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use crate::server::{Server, Trouble};

const MINUTE: Duration = Duration::from_mins(1);
/// Time in which everything is done that has no reason to wait.
const MOMENT: Duration = Duration::from_millis(1);

fn web() -> ServiceKey {
    ServiceKey::new("default", "web")
}

fn service() -> Value {
    json!({"spec": {
        "type": "LoadBalancer", "clusterIP": "10.96.0.1", "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack",
        "ports": [{"port": 80, "protocol": "TCP"}],
    }})
}

fn pool(range: &str) -> Value {
    json!({"local": {"v4pools": [{"pool": range, "subnet": "10.0.0.0/24"}]}})
}

/// A server with a group of four addresses, which the allocator knows.
fn server() -> Server {
    let mut server = Server::default();
    server.put_group("default", &pool("10.0.0.1-10.0.0.4"));
    server.restart();
    server.run(MINUTE);
    server
}

/// Short descriptions of effects.
fn shown(effects: &[Effect]) -> Vec<String> {
    let shown = effects.iter().filter_map(|effect| {
        Some(match effect {
            Effect::WriteService { service, part, .. } => format!("write {service} {part:?}"),
            Effect::WriteGroup(key, _) => format!("write group {}", key.1),
            Effect::Tell(about, notice) => {
                format!("tell {} {}", about.name.as_deref().unwrap_or_default(), notice.reason)
            }
            Effect::Ask { query, .. } => format!("ask {} for {}", query.pool, query.service),
            Effect::GiveBack { service, group, .. } => format!("give back to {group} from {service}"),
            Effect::BeReady => "ready".to_owned(),
            _ => return None,
        })
    });
    shown.collect()
}

#[test]
fn an_address_is_written_first_told_when_that_came_back_and_counted_last() {
    let mut server = server();
    server.put(&web(), service());
    let mut turns = Vec::new();
    let until = server.time() + MINUTE;
    while let Some(effects) = server.turn(until) {
        turns.push(shown(&effects).join(", "));
        for effect in effects {
            server.act(effect);
        }
    }
    turns.retain(|turn| !turn.is_empty());
    assert_eq!(
        turns,
        [
            "write default/web Status",
            "tell web AddressAssigned",
            "write group default"
        ]
    );
}

#[test]
fn what_stands_in_the_way_is_told_before_the_write_that_says_it() {
    let mut server = server();
    let mut wish = service();
    wish["metadata"] = json!({"annotations": {"purelb.io/service-group": "none"}});
    server.put(&web(), wish);
    assert_eq!(
        shown(&server.run(MOMENT)),
        ["tell web AllocationFailed", "write default/web Status"]
    );
}

#[test]
fn at_the_start_the_oldest_are_served_first_and_ready_is_said_when_all_is_decided() {
    let mut server = Server::default();
    server.put_group("default", &pool("10.0.0.1-10.0.0.1"));
    for name in ["b", "a"] {
        server.put(&ServiceKey::new("default", name), service());
        server.pass(MINUTE);
    }
    server.restart();
    let done = shown(&server.run(MOMENT));
    let place = |what: &str| done.iter().position(|done| done == what);
    assert!(
        place("write default/b Status") < place("write default/a Status"),
        "{done:?}"
    );
    assert!(place("write default/a Status") < place("ready"), "{done:?}");
    assert_eq!(ingress(&server.services[&ServiceKey::new("default", "b")]).len(), 1);
}

#[test]
fn a_write_that_is_refused_is_tried_again_at_its_pace_and_told_once() {
    let mut server = server();
    server.refused.insert(web(), 403);
    server.put(&web(), service());
    let done = shown(&server.run(5 * MINUTE));
    let count = |what: &str| done.iter().filter(|done| *done == what).count();
    assert!((5..=20).contains(&count("write default/web Status")), "{done:?}");
    assert_eq!(count("tell web NotWritten"), 1, "{done:?}");
    // Others do not wait for it.
    let other = ServiceKey::new("default", "other");
    server.put(&other, service());
    server.run(MOMENT);
    assert_eq!(ingress(&server.services[&other]).len(), 1);
    server.refused.clear();
    let mut done = shown(&server.run(2 * MINUTE));
    done.retain(|done| !done.starts_with("write group"));
    assert_eq!(done, ["write default/web Status", "tell web AddressAssigned"]);
}

#[test]
fn while_the_api_server_is_away_one_at_a_time_tries_and_then_all_are_served() {
    let mut server = server();
    server.trouble = Trouble::Lost;
    let all: Vec<ServiceKey> = (0..4).map(|n| ServiceKey::new("default", format!("s{n}"))).collect();
    for key in &all {
        server.put(key, service());
    }
    let done = shown(&server.run(MINUTE));
    let writes = done.iter().filter(|done| done.starts_with("write default/")).count();
    assert!((8..=30).contains(&writes), "{done:?}");
    assert!(!done.iter().any(|done| done.starts_with("tell")), "{done:?}");
    server.trouble = Trouble::None;
    server.run(MINUTE);
    for key in &all {
        assert_eq!(ingress(&server.services[key]).len(), 1, "{key}");
    }
}

#[test]
fn whoever_is_outrun_decides_again_on_what_the_service_is_and_tells_once() {
    let mut server = server();
    server.outruns = true;
    server.put(&web(), service());
    let done = shown(&server.run(MOMENT));
    assert_eq!(
        done,
        [
            "write default/web Status",
            "write default/web Status",
            "tell web AddressAssigned"
        ]
    );
    let service = &server.services[&web()];
    assert_eq!(annotation(service, "example.org/edited"), Some("true"));
    assert_eq!(ingress(service).len(), 1);
}

#[test]
fn a_service_that_its_manifest_replaces_keeps_its_address_and_is_told_nothing() {
    let mut server = server();
    server.put(&web(), service());
    server.run(MINUTE);
    let before = server.services[&web()].clone();
    let mut replaced = service();
    replaced["status"] = json!(before.status);
    server.put(&web(), replaced);
    assert_eq!(shown(&server.run(MINUTE)), ["write default/web Status"]);
    let after = &server.services[&web()];
    assert_eq!(ingress(after), ingress(&before));
    assert_eq!(after.metadata.annotations, before.metadata.annotations);
}

#[test]
fn one_of_the_same_name_that_comes_anew_unseen_is_told_for_itself() {
    let mut server = server();
    let mut wish = service();
    wish["metadata"] = json!({"annotations": {"purelb.io/service-group": "none"}});
    server.put(&web(), wish.clone());
    server.run(MINUTE);
    server.is_blind = true;
    server.delete(&web());
    server.put(&web(), wish);
    server.list();
    assert_eq!(
        shown(&server.run(MINUTE)),
        ["tell web AllocationFailed", "write default/web Status"]
    );
    server.delete(&web());
    server.run(MINUTE);
    assert!(server.controller.is_idle());
}

#[test]
fn a_service_that_is_gone_takes_with_it_what_waits_for_a_time() {
    let mut server = server();
    server.refused.insert(web(), 403);
    server.put(&web(), service());
    server.run(MOMENT);
    assert!(!server.controller.is_idle());
    server.delete(&web());
    let done = shown(&server.run(5 * MINUTE));
    assert!(!done.iter().any(|done| done.starts_with("write default/")), "{done:?}");
    assert!(server.controller.is_idle());
}

/// Answers what a provider is asked, and does all else. Returns what was done.
fn run_with_provider(
    server: &mut Server,
    time: Duration,
    mut answers: impl FnMut(usize) -> Result<Answer, Problem>,
) -> Vec<String> {
    let until = server.time() + time;
    let (mut all, mut asked) = (Vec::new(), 0);
    while let Some(effects) = server.turn(until) {
        all.extend(shown(&effects));
        for effect in effects {
            match effect {
                Effect::Ask { query, .. } => {
                    let answer = answers(asked);
                    asked += 1;
                    server.hand_in(Input::Answered(query.service, query.pool, answer));
                }
                Effect::GiveBack { service, group, what } => {
                    server.hand_in(Input::GivenBack(service, group, what, Ok(())));
                }
                other => server.act(other),
            }
        }
    }
    all.retain(|done| !done.starts_with("write group"));
    all
}

/// A Service has just come whose group has a provider.
fn server_with_a_provider() -> Server {
    let mut server = Server::default();
    server.put_group(
        "default",
        &json!({"external": {"provider": "book", "announce": "remote"}}),
    );
    server.run(MOMENT);
    server.put(&web(), service());
    server
}

#[test]
fn a_provider_is_asked_after_the_finalizer_is_there_and_given_back_before_it_goes() {
    let mut server = server_with_a_provider();
    let given = || Answer {
        addresses: vec!["192.0.2.1".parse().unwrap()],
        missing: None,
    };
    // The provider fails twice. Each retry comes a little later.
    let slow = |asked: usize| if asked < 2 { Err(Problem::Slow) } else { Ok(given()) };
    let done = run_with_provider(&mut server, MINUTE, slow);
    let asked: Vec<usize> = (0..done.len())
        .filter(|n| done[*n] == "ask default for default/web")
        .collect();
    assert_eq!(
        (done[0].as_str(), asked.len()),
        ("write default/web Finalizers", 3),
        "{done:?}"
    );
    assert_eq!(done.last().unwrap(), "tell web AddressAssigned", "{done:?}");
    assert_eq!(ingress(&server.services[&web()]), given().addresses);
    assert!(server.services[&web()].metadata.finalizers.is_some());
    server.edit(&web(), |service| {
        service.spec.as_mut().unwrap().type_ = Some("ClusterIP".into());
    });
    let done = run_with_provider(&mut server, MINUTE, |_| Ok(given()));
    assert_eq!(
        done,
        [
            "tell web AddressReleased",
            "write default/web Status",
            "give back to default from default/web",
            "write default/web Finalizers"
        ]
    );
    assert_eq!(
        server.services[&web()]
            .metadata
            .finalizers
            .as_deref()
            .unwrap_or_default(),
        [""; 0]
    );
    server.delete(&web());
    server.run(MINUTE);
    assert!(server.controller.is_idle());
}

#[test]
fn what_a_provider_has_for_a_service_that_is_gone_is_given_back() {
    let mut server = server_with_a_provider();
    let mut question = None;
    let until = server.time() + MINUTE;
    while let Some(effects) = server.turn(until) {
        for effect in effects {
            match effect {
                Effect::Ask { query, .. } => question = Some(query),
                other => server.act(other),
            }
        }
    }
    // Somebody takes the finalizer off by force, and the answer comes after that.
    server.remove(&web());
    server.run(MOMENT);
    let question = question.unwrap();
    let answer = Answer {
        addresses: vec!["192.0.2.1".parse().unwrap()],
        missing: None,
    };
    server.hand_in(Input::Answered(question.service, question.pool, Ok(answer)));
    let done = run_with_provider(&mut server, MINUTE, |_| Err(Problem::Slow));
    assert_eq!(done, ["give back to default from default/web"]);
    assert!(server.controller.is_idle());
}

#[test]
fn thousands_of_finalizers_that_somebody_made_up_are_told_once_and_those_of_others_stay() {
    let mut server = server_with_a_provider();
    run_with_provider(&mut server, MINUTE, |_| Err(Problem::Slow));
    server.remove(&web());
    run_with_provider(&mut server, MINUTE, |_| Err(Problem::Slow));
    let others = ["example.org/a", "example.org/b"].map(ToOwned::to_owned);
    let made_up = (0..10_000).map(|n| format!("ipam.purelb.io/x{n}"));
    let all: Vec<String> = made_up.chain(others.clone()).collect();
    let mut wish = service();
    wish["metadata"] = json!({"finalizers": all});
    server.put(&web(), wish);
    let given = || Answer {
        addresses: vec!["192.0.2.1".parse().unwrap()],
        missing: None,
    };
    let done = run_with_provider(&mut server, MINUTE, |_| Ok(given()));
    assert_eq!(done, ["tell web AllocationFailed"]);
    // The last that there is room for is of a group that is gone.
    server.edit(&web(), |service| {
        service
            .metadata
            .finalizers
            .as_mut()
            .unwrap()
            .drain(1..10_000)
            .for_each(drop);
    });
    run_with_provider(&mut server, MINUTE, |_| Ok(given()));
    let service = &server.services[&web()];
    assert_eq!(ingress(service), given().addresses);
    let left = service.metadata.finalizers.as_deref().unwrap_or_default();
    assert_eq!(left, [&others[..], &["ipam.purelb.io/default".to_owned()]].concat());
}

#[test]
fn groups_of_other_namespaces_are_told_to_their_authors_and_to_who_asks_for_them() {
    let mut server = server();
    let mut wish = service();
    wish["metadata"] = json!({"annotations": {"purelb.io/service-group": "x7"}});
    server.put(&web(), wish);
    server.put(&ServiceKey::new("default", "served"), service());
    server.run(MINUTE);
    for n in 0..50 {
        server.put_group_in("team", &format!("x{n}"), &pool("10.0.0.1-10.0.0.4"));
    }
    let done = shown(&server.run(MINUTE));
    let count = |what: &str| done.iter().filter(|done| done.starts_with(what)).count();
    assert_eq!(
        (
            count("tell x"),
            count("write group x"),
            count("write default/web"),
            count("write default/served")
        ),
        (50, 50, 1, 0),
        "{done:?}"
    );
    let said = serde_json::to_string(&server.services[&web()].status).unwrap();
    assert!(said.contains("it is in namespace \\\"team\\\""), "{said}");
    // One that counts has the say about its name.
    server.put_group("x7", &pool("10.0.0.4-10.0.0.9"));
    server.run(MINUTE);
    let said = serde_json::to_string(&server.services[&web()].status).unwrap();
    assert!(said.contains("overlaps"), "{said}");
}

#[test]
fn why_a_service_waits_is_told_again_before_the_event_expires_and_not_when_it_waits_no_more() {
    let mut server = server();
    let mut wish = service();
    wish["metadata"] = json!({"annotations": {"purelb.io/service-group": "late"}});
    server.put(&web(), wish);
    let mut told = Vec::new();
    for minute in 0..300 {
        // Another allocator takes over.
        if minute == 100 || minute == 130 {
            server.restart();
        }
        if shown(&server.run(MINUTE)).contains(&"tell web AllocationFailed".to_owned()) {
            told.push(minute);
        }
    }
    let gaps: Vec<i32> = told.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(
        gaps.len() >= 5 && gaps.iter().all(|gap| (30..60).contains(gap)),
        "{told:?}"
    );
    server.put_group("late", &pool("10.0.0.7-10.0.0.7"));
    let done = shown(&server.run(180 * MINUTE));
    assert_eq!(
        done,
        [
            "tell late Parsed",
            "write default/web Status",
            "tell web AddressAssigned",
            "write group late"
        ]
    );
    assert!(server.controller.is_idle());
}

#[test]
fn a_service_of_another_installation_is_left_alone_whatever_becomes_of_it() {
    for (namespace, class) in [("second", "example.org/second"), ("purelb", "example.org/removed")] {
        let mut server = server();
        let condition = |type_: &str, message: String| json!({"type": type_, "status": "True", "reason": "Local", "message": message, "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let mut theirs = service();
        let finalizers = if namespace == "second" {
            json!(["ipam.purelb.io/default"])
        } else {
            json!([])
        };
        theirs["metadata"] = json!({"annotations": {"purelb.io/allocated-by": "PureLB"}, "finalizers": finalizers});
        theirs["spec"]["loadBalancerClass"] = class.into();
        theirs["status"] = json!({"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}, "conditions": [
            condition("purelb.io/Served", format!("{class} by the installation in namespace {namespace}")),
            condition("purelb.io/Granted", "10.0.0.1 from default".into()),
            condition("purelb.io/Allocated", "from pool default".into()),
        ]});
        server.put(&web(), theirs);
        let mut done = shown(&server.run(MINUTE));
        server.restart();
        done.extend(shown(&server.run(MINUTE)));
        // Its address is in use, also while its status has none.
        server.edit(&web(), |service| service.status.as_mut().unwrap().load_balancer = None);
        let own = ServiceKey::new("default", "own");
        server.put(&own, service());
        done.extend(shown(&server.run(MINUTE)));
        assert_eq!(ingress(&server.services[&own]), ips(&["10.0.0.2"]), "{class}");
        if namespace == "second" {
            server.edit(&web(), |service| {
                let spec = service.spec.as_mut().unwrap();
                (spec.type_, spec.load_balancer_class) = (Some("ClusterIP".into()), None);
            });
            done.extend(shown(&server.run(MINUTE)));
            assert_eq!(server.controller.ledger().addresses_of(&web()), ips(&[]));
            server.delete(&web());
            done.extend(shown(&server.run(MINUTE)));
        }
        done.retain(|done| done.contains("web"));
        assert_eq!(done, [""; 0], "{class}");
    }
}

/// Writes what a release without the condition `Granted` writes, which keeps that condition as it is.
fn written_by_an_older_release(server: &mut Server, key: &ServiceKey, addresses: &[&str], allocated: Option<&str>) {
    let ingress: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
    server.edit(key, |service| {
        let status = service.status.get_or_insert_default();
        status.load_balancer = serde_json::from_value(json!({"ingress": ingress})).unwrap();
        let conditions = status.conditions.get_or_insert_default();
        conditions.retain(|known| known.type_ != "purelb.io/Allocated");
        if let Some(reason) = allocated {
            let is_true = if reason == "Assigned" { "True" } else { "False" };
            let said = json!({
                "type": "purelb.io/Allocated", "status": is_true, "reason": reason, "message": "from pool default",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            });
            conditions.push(serde_json::from_value(said).unwrap());
        }
        let annotations = service.metadata.annotations.get_or_insert_default();
        annotations.insert("purelb.io/allocated-by".into(), "PureLB".into());
        annotations.insert("purelb.io/allocated-from".into(), "default".into());
    });
}

/// Changes to the Service `web`, which had 10.0.0.1, while an older release runs.
struct Rollback {
    what: &'static str,
    /// Annotations and families that its author gives it.
    annotations: Value,
    families: &'static [&'static str],
    /// Status that the older release writes: the addresses, and the reason of the condition `Allocated`.
    shown: &'static [&'static str],
    allocated: Option<&'static str>,
    /// The addresses that it has after the upgrade.
    expected: &'static [&'static str],
}

fn rollbacks() -> Vec<Rollback> {
    let moved = Rollback {
        what: "decided about again",
        annotations: json!({}),
        families: &["IPv4"],
        shown: &["10.0.0.4"],
        allocated: Some("Assigned"),
        expected: &["10.0.0.4"],
    };
    vec![
        Rollback {
            what: "pinned to another address",
            annotations: json!({"purelb.io/addresses": "10.0.0.3"}),
            shown: &["10.0.0.3"],
            expected: &["10.0.0.3"],
            ..moved
        },
        Rollback {
            what: "with another family",
            annotations: json!({}),
            families: &["IPv4", "IPv6"],
            shown: &["10.0.0.4", "fd00::2"],
            expected: &["10.0.0.4", "fd00::2"],
            ..moved
        },
        Rollback {
            what: "with another family, and its old address",
            annotations: json!({}),
            families: &["IPv4", "IPv6"],
            shown: &["10.0.0.1", "fd00::2"],
            expected: &["10.0.0.1", "fd00::2"],
            ..moved
        },
        Rollback {
            what: "moved, and then refused an address that no group has",
            annotations: json!({"purelb.io/addresses": "10.9.9.9"}),
            allocated: Some("AddressNotInPool"),
            ..moved
        },
        Rollback {
            what: "refused all",
            annotations: json!({"purelb.io/service-group": "none"}),
            shown: &[],
            allocated: Some("UnknownPool"),
            expected: &[],
            ..moved
        },
        Rollback {
            what: "of another type for a while",
            annotations: json!({}),
            shown: &[],
            allocated: None,
            expected: &["10.0.0.2"],
            ..moved
        },
        moved,
    ]
}

fn ips(texts: &[&str]) -> Vec<IpAddr> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

#[test]
fn after_a_rollback_and_another_upgrade_the_status_counts_and_not_the_record_left_behind() {
    for case in rollbacks() {
        let what = case.what;
        let mut server = Server::default();
        let pools = json!({"local": {
            "v4pool": {"pool": "10.0.0.1-10.0.0.4", "subnet": "10.0.0.0/24"},
            "v6pool": {"pool": "fd00::1-fd00::4", "subnet": "fd00::/64"},
        }});
        server.put_group("default", &pools);
        server.put(&web(), service());
        server.run(MINUTE);
        assert_eq!(ingress(&server.services[&web()]), ips(&["10.0.0.1"]), "{what}");

        server.is_blind = true;
        server.edit(&web(), |service| {
            let known = service.metadata.annotations.get_or_insert_default();
            known.extend(serde_json::from_value::<BTreeMap<String, String>>(case.annotations).unwrap());
            let families = case.families.iter().map(|family| (*family).to_owned());
            service.spec.as_mut().unwrap().ip_families = Some(families.collect());
        });
        written_by_an_older_release(&mut server, &web(), case.shown, case.allocated);
        // Another Service gets the address that has become free.
        let other = ServiceKey::new("default", "other");
        let is_free = !case.shown.contains(&"10.0.0.1");
        if is_free {
            server.put(&other, service());
            written_by_an_older_release(&mut server, &other, &["10.0.0.1"], Some("Assigned"));
        }
        for is_outrun in [true, false] {
            server.restart();
            server.outruns = is_outrun;
            server.run(MINUTE);
            let found = &server.services[&web()];
            assert_eq!(ingress(found), ips(case.expected), "{what}");
            let granted = Granted::read(found)
                .map(|granted| granted.addresses)
                .unwrap_or_default();
            let recorded: Vec<IpAddr> = granted.into_iter().map(|(ip, _)| ip).collect();
            assert_eq!(recorded, ips(case.expected), "{what}: the record");
            if is_free {
                let has = ingress(&server.services[&other]);
                assert_eq!(has, ips(&["10.0.0.1"]), "{what}: the other Service");
            }
        }
    }
}

#[test]
fn an_address_of_another_controller_is_still_its_own_after_a_restart() {
    let mut server = server();
    server.put(&web(), service());
    server.run(MINUTE);
    let overwrite = |server: &mut Server, ip: &str| {
        server.edit(&web(), |service| {
            let ingress = json!({"ingress": [{"ip": ip}]});
            service.status.as_mut().unwrap().load_balancer = serde_json::from_value(ingress).unwrap();
        });
        server.run(MINUTE);
    };
    let said = |server: &Server| {
        let said = decisions::allocation::condition::ours(&server.services[&web()])
            .cloned()
            .unwrap();
        (said.reason, ingress(&server.services[&web()]))
    };
    let expected = |ip: &str| ("StatusOverwritten".to_owned(), vec![ip.parse::<IpAddr>().unwrap()]);
    // While no allocator runs, with one that no group has; and while it runs, with one of the pool.
    server.is_blind = true;
    overwrite(&mut server, "192.168.1.77");
    server.restart();
    server.run(MINUTE);
    assert_eq!(said(&server), expected("192.168.1.77"));
    overwrite(&mut server, "10.0.0.3");
    server.restart();
    server.run(MINUTE);
    assert_eq!(said(&server), expected("10.0.0.3"));
}

/// Nodes serve it as its author wants.
#[test]
fn the_traffic_policy_local_stays_on_a_local_address() {
    let mut server = server();
    server.put(&web(), service());
    server.run(MINUTE);
    server.edit(&web(), |service| {
        service.spec.as_mut().unwrap().external_traffic_policy = Some("Local".into());
    });
    assert_eq!(shown(&server.run(MINUTE)), Vec::<String>::new());
    assert_eq!(ingress(&server.services[&web()]).len(), 1);
}

#[test]
fn an_address_that_another_controller_has_kube_proxy_not_serve_is_served_again() {
    let mut server = server();
    server.put(&web(), service());
    server.run(MINUTE);
    let mut told = 0;
    for _ in 0..10 {
        server.edit(&web(), |service| {
            let ingress = json!({"ingress": [{"ip": "10.0.0.1", "ipMode": "Proxy"}]});
            service.status.as_mut().unwrap().load_balancer = serde_json::from_value(ingress).unwrap();
        });
        let done = shown(&server.run(MOMENT));
        told += done.iter().filter(|done| *done == "tell web StatusOverwritten").count();
        let status = server.services[&web()].status.clone().unwrap();
        let entry = status.load_balancer.unwrap().ingress.unwrap().remove(0);
        assert_eq!(
            (entry.ip.as_deref(), entry.ip_mode.as_deref()),
            (Some("10.0.0.1"), Some("VIP"))
        );
    }
    assert_eq!(told, 1);
}

#[test]
fn what_purelb_took_from_a_provider_is_kept_and_confirmed_there() {
    for (what, is_refused) in [("confirmed", false), ("refused", true)] {
        let mut server = Server::default();
        server.put_group("book", &json!({"external": {"provider": "book", "announce": "remote"}}));
        let mut left = service();
        left["metadata"] = json!({"annotations": {
            "purelb.io/service-group": "book", "purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": "book",
        }});
        left["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}});
        server.put(&web(), left);
        server.restart();
        let ip: IpAddr = "192.0.2.7".parse().unwrap();
        let answer = |_| {
            let addresses = vec![ip];
            let answer = Answer {
                addresses,
                missing: None,
            };
            if is_refused {
                Err(Problem::Refused("not today".into()))
            } else {
                Ok(answer)
            }
        };
        let done = run_with_provider(&mut server, MINUTE, answer);
        let asked = done.iter().filter(|done| *done == "ask book for default/web").count();
        assert!(if is_refused { asked > 1 } else { asked == 1 }, "{what}: {done:?}");
        let found = &server.services[&web()];
        assert_eq!(ingress(found), [ip], "{what}");
        assert_eq!(Granted::read(found).unwrap().groups(), ["book"], "{what}");
        assert_eq!(
            found.metadata.finalizers.as_deref().unwrap(),
            ["ipam.purelb.io/book"],
            "{what}"
        );
        // The address is given back with the Service.
        server.delete(&web());
        let done = run_with_provider(&mut server, 10 * MINUTE, answer);
        assert!(
            done.contains(&"give back to book from default/web".to_owned()),
            "{what}: {done:?}"
        );
        assert!(!server.services.contains_key(&web()), "{what}");
    }
}

#[test]
fn a_node_whose_subnets_change_without_end_has_all_services_looked_at_once_a_second() {
    let mut server = Server::default();
    let pools = json!({"v4pool": {"pool": "10.0.0.1-10.0.0.4", "subnet": "10.0.0.0/24"}});
    server.put_group("default", &json!({"announce": "Auto", "local": pools}));
    for n in 0..4 {
        server.put(&ServiceKey::new("default", format!("s{n}")), service());
    }
    let report = |subnet: &str| {
        let status = json!({"interfaces": [{"name": "eth0", "subnets": [subnet]}]});
        let object = json!({
            "apiVersion": "purelb.io/v2", "kind": "LBNode", "metadata": {"name": "n"}, "spec": {}, "status": status,
        });
        ("n".to_owned(), Report::of(&serde_json::from_value(object).unwrap()))
    };
    server.hand_in(Input::LBNode(Event::Init));
    server.hand_in(Input::LBNode(Event::InitApply(report("10.0.0.0/24"))));
    server.hand_in(Input::LBNode(Event::InitDone));
    server.run(MINUTE);
    // Whether an address is routed depends on it, so that each look at a Service changes what it says.
    let mut writes = 0;
    for n in 0..200 {
        let subnet = if n % 2 == 0 { "10.9.0.0/24" } else { "10.0.0.0/24" };
        server.hand_in(Input::LBNode(Event::Apply(report(subnet))));
        let done = shown(&server.run(Duration::from_millis(10)));
        writes += done.iter().filter(|done| done.starts_with("write default/")).count();
    }
    assert!((4..=12).contains(&writes), "{writes}");
}
