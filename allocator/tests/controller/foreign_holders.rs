//! Addresses that another load balancer's Services hold.

use crds::ServiceKey;
use crds::service::ingress;
use serde_json::json;

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{MINUTE, event_lines, service_key};
use crate::foreign_annotations::{create, edit, manifest, new_cluster};
use crate::service_edits::{addresses_of, condition_of};

const SHARED: &str = "10.0.0.5";
const OTHER_CLASS: &str = "loadBalancerClass=metallb.io/metallb";

/// Creates a Service to which another load balancer has assigned [`SHARED`]. Returns the events.
fn put_foreign(cluster: &mut FakeCluster, key: &ServiceKey, settings: &str) -> String {
    let mut service = manifest(settings);
    service["status"] = json!({"loadBalancer": {"ingress": [{"ip": SHARED}]}});
    cluster.put_service(key, service);
    event_lines(&cluster.run_for(MINUTE)).join("\n")
}

fn adopt(cluster: &mut FakeCluster, key: &ServiceKey) {
    let patch = json!({"metadata": {"annotations": {"purelb.io/allocated-by": "PureLB"}}});
    cluster.patch_service(key, &patch);
    cluster.run_for(MINUTE);
}

#[test]
fn new_service_waits_until_the_holder_is_moved() {
    for settings in [
        "IPS=10.0.0.5 KEY=k",
        "addresses=10.0.0.5 allow-shared-ip=k",
        "allow-shared-ip=k",
    ] {
        for class in ["", OTHER_CLASS] {
            let mut cluster = new_cluster();
            let holder = service_key("holder");
            put_foreign(&mut cluster, &holder, &format!("{settings} {class}"));

            create(&mut cluster, "a", &format!("{settings} ports=[{{port:81}}]"));
            let condition = condition_of(&cluster, "a");
            assert_eq!(addresses_of(&cluster, "a"), "", "{settings} {class}");
            assert!(condition.contains("kubectl purelb move default/holder"), "{condition}");

            if class.is_empty() {
                adopt(&mut cluster, &holder);
            } else {
                cluster.delete_service(&holder);
                cluster.run_for(MINUTE);
            }
            assert_ne!(addresses_of(&cluster, "a"), "", "{settings} {class}");
        }
    }
}

#[test]
fn running_service_does_not_join_a_foreign_holder() {
    for change in ["IPS=10.0.0.5", "IPS=10.0.0.5 re-evaluate=true", "addresses=10.0.0.5"] {
        let mut cluster = new_cluster();
        put_foreign(&mut cluster, &service_key("holder"), "IPS=10.0.0.5 KEY=k");
        create(&mut cluster, "a", "KEY=k ports=[{port:81}]");

        edit(&mut cluster, "a", change);
        assert_eq!(addresses_of(&cluster, "a"), "10.0.0.1", "{change}");
        assert!(
            condition_of(&cluster, "a").contains("another load balancer"),
            "{change}"
        );
    }
}

#[test]
fn holder_in_another_namespace_is_not_named() {
    let mut cluster = new_cluster();
    put_foreign(&mut cluster, &ServiceKey::new("team2", "secret"), OTHER_CLASS);
    create(&mut cluster, "a", "addresses=10.0.0.5");

    let condition = condition_of(&cluster, "a");
    assert!(
        condition.contains("kubectl purelb move") && !condition.contains("secret"),
        "{condition}"
    );
}

#[test]
#[rustfmt::skip]
fn partners_are_adopted_one_at_a_time() {
    let consent = json!({"purelb.io/allow-shared-ip-namespaces": "*"});
    let own_key = json!({"purelb.io/allow-shared-ip": "k"});
    for (settings, namespace, added, ignores_foreign) in [
        ("IPS=10.0.0.5 KEY=k", "default", &json!({}), false),
        ("KEY=k", "default", &json!({}), false),
        ("KEY=k", "default", &own_key, false),
        ("IPS=10.0.0.5 KEY=k", "default", &own_key, true),
        ("IPS=10.0.0.5 KEY=k", "team2", &consent, false),
    ] {
        for is_restarted in [false, true] {
            let mut cluster = new_cluster();
            cluster.ignores_foreign_annotations = ignores_foreign;
            cluster.restart();
            let keys = [service_key("a"), ServiceKey::new(namespace, "b"), service_key("c")];
            for (port, key) in (81..).zip(&keys) {
                put_foreign(&mut cluster, key, &format!("{settings} ports=[{{port:{port}}}]"));
            }

            for key in &keys {
                cluster.patch_service(key, &json!({"metadata": {"annotations": added}}));
                adopt(&mut cluster, key);
                if is_restarted {
                    cluster.restart();
                    cluster.run_for(MINUTE);
                }
                for (key, service) in keys.iter().map(|key| (key, &cluster.services[key])) {
                    assert_eq!(json!(ingress(service)), json!([SHARED]), "{settings} {added}: {key}");
                }
                assert_eq!(condition_of(&cluster, "a"), "from pool default", "{settings} {added}");
            }
        }
    }
}

#[test]
fn reevaluation_keeps_an_address_that_is_shared_with_a_foreign_holder() {
    let mut cluster = new_cluster();
    put_foreign(&mut cluster, &service_key("a"), "IPS=10.0.0.5 KEY=k");
    put_foreign(&mut cluster, &service_key("b"), "IPS=10.0.0.5 KEY=k ports=[{port:81}]");
    adopt(&mut cluster, &service_key("a"));

    edit(&mut cluster, "a", "re-evaluate=true");
    assert_eq!(addresses_of(&cluster, "a"), SHARED);
    assert_eq!(condition_of(&cluster, "a"), "from pool default");
}

#[test]
fn events_name_the_load_balancer_that_wrote_the_status() {
    for (mark, expected) in [
        ("metallb.io/ip-allocated-from-pool=lan", "MetalLB manages"),
        ("metallb.universe.tf/ip-allocated-from-pool=lan", "MetalLB manages"),
        ("kube-vip.io/vipHost=node", "kube-vip manages"),
        ("", "--disable=servicelb"),
    ] {
        let mut cluster = new_cluster();
        let events = put_foreign(&mut cluster, &service_key("foreign"), mark);
        assert!(
            events.contains(expected) && !events.contains("AnnotationIgnored"),
            "{events}"
        );

        create(&mut cluster, "a", mark);
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.1.1.1"}]}}});
        cluster.patch_service(&service_key("a"), &status);
        cluster.run_for(MINUTE);
        assert!(condition_of(&cluster, "a").contains(expected), "{mark}");
    }
}
