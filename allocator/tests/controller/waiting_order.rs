//! Among Services that wait together, requests for fixed addresses are met first.

use std::time::Duration;

use crds::service::ingress;
use decisions::allocation::message_parts::join_all;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{MINUTE, event_lines, proptest_settings, service_key, service_manifest};

const SECOND: Duration = Duration::from_secs(1);

/// A group with the first `size` addresses of 10.0.0.0/24.
fn group_spec(size: usize) -> Value {
    json!({"remote": {"v4pool": {"pool": format!("10.0.0.1-10.0.0.{size}"), "subnet": "10.0.0.0/24"}}})
}

fn manifest_with_address(address: &str) -> Value {
    let mut manifest = service_manifest();
    manifest["metadata"] = json!({"annotations": {"purelb.io/addresses": address}});
    manifest
}

/// Creates a Service that is older than all that follow.
fn create(cluster: &mut FakeCluster, name: &str, manifest: Value) {
    cluster.put_service(&service_key(name), manifest);
    cluster.advance_time(SECOND);
}

fn addresses_of(cluster: &FakeCluster, name: &str) -> String {
    join_all(ingress(&cluster.services[&service_key(name)]), " ")
}

#[derive(Clone, Copy, Debug)]
enum Arrival {
    Group,
    /// The allocator is still writing why the Services wait.
    GroupDuringWrites,
    Allocator,
}

proptest! {
    #![proptest_config(proptest_settings())]

    /// The Services are created in the order of `numbers`. Those up to `fixed` request the address of their number.
    #[test]
    fn requests_are_met_in_every_order_of_creation(
        (numbers, fixed) in prop_oneof![2..8_usize, 20..40_usize]
            .prop_flat_map(|count| (Just((1..=count).collect::<Vec<_>>()).prop_shuffle(), 1..count)),
        arrival in prop::sample::select(vec![Arrival::Group, Arrival::GroupDuringWrites, Arrival::Allocator]),
    ) {
        let mut cluster = FakeCluster::default();
        cluster.run_for(SECOND);
        for &number in &numbers {
            let address = format!("10.0.0.{number}");
            let mut manifest = service_manifest();
            if number <= fixed && number % 2 == 0 {
                manifest["spec"]["loadBalancerIP"] = address.into();
            } else if number <= fixed {
                manifest = manifest_with_address(&address);
            }
            create(&mut cluster, &format!("s{number}"), manifest);
        }

        if matches!(arrival, Arrival::Group) {
            cluster.run_for(MINUTE);
        }
        cluster.put_group("default", &group_spec(numbers.len()));
        if matches!(arrival, Arrival::Allocator) {
            cluster.restart();
        }
        cluster.run_for(MINUTE);

        for number in numbers {
            let addresses = addresses_of(&cluster, &format!("s{number}"));
            prop_assert!(!addresses.is_empty(), "s{number} waits");
            prop_assert!(number > fixed || addresses == format!("10.0.0.{number}"), "s{number} has {addresses}");
        }
    }
}

#[test]
fn freed_address_goes_to_the_service_that_requests_it() {
    let mut cluster = FakeCluster::default();
    cluster.put_group("default", &group_spec(1));
    create(&mut cluster, "holder", service_manifest());
    cluster.run_for(SECOND);
    create(&mut cluster, "any", service_manifest());
    create(&mut cluster, "fixed", manifest_with_address("10.0.0.1"));
    cluster.run_for(MINUTE);

    cluster.delete_service(&service_key("holder"));
    cluster.run_for(MINUTE);
    assert_eq!(addresses_of(&cluster, "fixed"), "10.0.0.1");
}

#[test]
fn sharing_partner_follows_the_younger_fixed_request() {
    let mut cluster = FakeCluster::default();
    for (name, port, address) in [("any", 80, ""), ("fixed", 81, "10.0.0.5")] {
        let mut manifest = manifest_with_address(address);
        manifest["metadata"]["annotations"]["purelb.io/allow-shared-ip"] = "key".into();
        manifest["spec"]["ports"][0]["port"] = port.into();
        create(&mut cluster, name, manifest);
    }
    cluster.run_for(MINUTE);

    cluster.put_group("default", &group_spec(9));
    cluster.run_for(MINUTE);
    let addresses = ["any", "fixed"].map(|name| addresses_of(&cluster, name));
    assert_eq!(addresses, ["10.0.0.5"; 2]);
}

#[test]
fn request_survives_the_wait_for_its_other_family() {
    let mut cluster = FakeCluster::default();
    let mut manifest = manifest_with_address("10.0.0.1,fd00::1");
    manifest["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
    manifest["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
    create(&mut cluster, "any", service_manifest());
    create(&mut cluster, "fixed", manifest);
    cluster.put_group("default", &group_spec(9));
    cluster.run_for(MINUTE);

    let pool = json!({"pool": "fd00::1-fd00::9", "subnet": "fd00::/64"});
    cluster.put_group("six", &json!({"remote": {"v6pool": pool}}));
    cluster.run_for(MINUTE);
    assert_eq!(addresses_of(&cluster, "fixed"), "10.0.0.1 fd00::1");
}

#[test]
fn request_that_cannot_be_met_keeps_no_service_waiting() {
    let mut cluster = FakeCluster::default();
    cluster.put_group("default", &group_spec(3));
    for (name, address) in [("stuck", "10.0.0.1"), ("deleted", "10.0.0.2")] {
        let mut manifest = manifest_with_address(address);
        manifest["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
        manifest["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
        create(&mut cluster, name, manifest);
    }
    cluster.run_for(MINUTE);
    cluster.delete_service(&service_key("deleted"));

    for (name, expected) in [("a", "10.0.0.2"), ("b", "10.0.0.3"), ("c", "10.0.0.1")] {
        create(&mut cluster, name, service_manifest());
        cluster.run_for(SECOND);
        assert_eq!(addresses_of(&cluster, name), expected);
    }
}

#[test]
fn refusal_names_no_sharing_key_if_there_is_none() {
    let mut cluster = FakeCluster::default();
    cluster.put_group("default", &group_spec(9));
    create(&mut cluster, "holder", service_manifest());
    cluster.run_for(SECOND);

    create(&mut cluster, "late", manifest_with_address("10.0.0.1"));
    let events = event_lines(&cluster.run_for(SECOND)).concat();
    let expected = "can't assign 10.0.0.1 to \"default/late\", address also in use by default/holder";
    assert!(events.contains(expected), "{events}");
}
