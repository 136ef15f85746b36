//! An edit of MetalLB's or Cilium's static IP or pool annotation moves a running Service. Nothing else does.

use allocator::controller::{Effect, Input};
use crds::record;
use decisions::allocation::addresses::ipam_query::RequestedAddresses;
use proptest::prelude::*;
use serde_json::json;

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{MINUTE, proptest_settings, provider_group_spec, provider_response, service_key};
use crate::foreign_annotations::{RECORD, create, edit, edit_before_upgrade, expand, new_cluster};
use crate::service_edits::{addresses_of, agents_view, condition_of, parse_settings};

fn edit_while_down(cluster: &mut FakeCluster, name: &str, settings: &str) {
    cluster.patch_service(&service_key(name), &parse_settings(&expand(settings)));
    restart(cluster);
}

fn restart(cluster: &mut FakeCluster) {
    cluster.restart();
    cluster.run_for(MINUTE);
}

fn delete(cluster: &mut FakeCluster, name: &str) {
    cluster.delete_service(&service_key(name));
    cluster.run_for(MINUTE);
}

#[test]
#[rustfmt::skip]
fn edit_moves_a_running_service() {
    for (initial, edited, expected) in [
        ("", "IPS=10.0.0.3", "10.0.0.3"),
        ("IPS=10.0.0.2", "IPS=10.9.0.3", "10.9.0.3"),
        ("CILIUM=10.0.0.2", "CILIUM=10.0.0.3", "10.0.0.3"),
        ("OLD=10.0.0.2", "OLD= IPS=10.0.0.3", "10.0.0.3"),
        ("IPS=10.0.0.2 OLD=10.0.0.3", "IPS=10.0.0.3", "10.0.0.3"),
        ("IPS=10.0.0.2,10.0.0.3", "IPS=10.0.0.3", "10.0.0.3"),
        ("loadBalancerIP=10.0.0.2", "loadBalancerIP= IPS=10.0.0.3", "10.0.0.3"),
        ("IPS=10.0.0.2", "DUAL IPS=10.0.0.2,fd00::4", "10.0.0.2 fd00::4"),
        ("DUAL", "IPS=fd00::4", "10.0.0.1 fd00::4"),
        ("service-group=default IPS=10.0.0.2", "IPS=10.0.0.3", "10.0.0.3"),
        ("service-group=default,routed IPS=10.9.0.2", "IPS=10.9.0.3", "10.0.0.1 10.9.0.3"),
        ("LAST=10.0.0.5 IPS=10.0.0.2", "IPS=10.0.0.3", "10.0.0.3"),
        ("", "POOL=routed", "10.9.0.1"),
        ("POOL=routed", "POOL=default", "10.0.0.1"),
        ("LAST=10.0.0.5", "POOL=default", "10.0.0.5"),
        ("POOL=default IPS=10.0.0.2", "POOL=routed IPS=10.9.0.3", "10.9.0.3"),
        ("POOL=default IPS=10.0.0.2", "POOL=routed IPS=", "10.9.0.1"),
    ] {
        for is_down in [false, true] {
            let mut cluster = new_cluster();
            create(&mut cluster, "a", initial);
            if is_down {
                edit_while_down(&mut cluster, "a", edited);
            } else {
                let events = edit(&mut cluster, "a", edited);
                assert!(!events.contains("AddressKept"), "{initial}, then {edited}: {events}");
            }
            assert_eq!(addresses_of(&cluster, "a"), expected, "{initial}, then {edited}");
            assert!(condition_of(&cluster, "a").starts_with("from pool"), "{initial}, then {edited}");

            let before = cluster.services.clone();
            restart(&mut cluster);
            assert_eq!(cluster.services, before, "{initial}, then {edited}");
        }
    }
}

#[test]
#[rustfmt::skip]
fn other_changes_move_nothing() {
    for (found, changes) in [
        ("IPS=10.0.0.3,10.0.0.4", &["IPS=10.0.0.4,10.0.0.3,", "IPS=10.0.0.3,10.0.0.3,10.0.0.4"][..]),
        ("CILIUM=10.0.0.3,fd00::4", &["CILIUM=FD00:0::04,10.0.0.3"]),
        ("OLD=10.0.0.3", &["IPS=10.0.0.3", "OLD=", "IPS= CILIUM=10.0.0.3"]),
        ("IPS=10.0.0.3", &["IPS=", "IPS=10.0.0.3", "IPS=ten", "IPS=10.0.0.3"]),
        ("IPS=10.0.0.3 OLD=10.0.0.4", &["IPS=", "IPS=10.0.0.3"]),
        ("POOL=routed", &["POOL=", "POOL=routed", "POOL= metallb.universe.tf/address-pool=routed"]),
        ("addresses=10.0.0.1 IPS=10.0.0.3 POOL=routed", &["addresses=", "IPS="]),
        ("addresses=10.0.0.1 IPS=10.0.0.1", &["IPS=10.0.0.3", "addresses="]),
        ("loadBalancerIP=10.0.0.1", &["POOL=routed", "loadBalancerIP="]),
        ("service-group=default", &["POOL=routed IPS=10.9.0.3", "service-group="]),
        ("POOL=default service-group=routed", &["POOL="]),
    ] {
        for is_down in [false, true] {
            let mut cluster = new_cluster();
            create(&mut cluster, "a", "");
            edit_before_upgrade(&mut cluster, "a", found);
            for change in changes {
                if is_down {
                    edit_while_down(&mut cluster, "a", change);
                } else {
                    edit(&mut cluster, "a", change);
                }
                assert_eq!(addresses_of(&cluster, "a"), "10.0.0.1", "{found}, then {change}");
            }
        }
    }
}

#[test]
fn switching_foreign_annotations_moves_nothing() {
    let mut cluster = new_cluster();
    create(&mut cluster, "a", "IPS=10.0.0.2");
    for (is_ignored, change) in [(true, "IPS=10.0.0.3"), (false, "IPS=10.0.0.4"), (false, "")] {
        cluster.ignores_foreign_annotations = is_ignored;
        edit_while_down(&mut cluster, "a", change);
        assert_eq!(addresses_of(&cluster, "a"), "10.0.0.2", "{change}");
    }

    edit(&mut cluster, "a", "IPS=10.0.0.5");
    assert_eq!(addresses_of(&cluster, "a"), "10.0.0.5");
}

/// Removes the obstacles of [`blocked_edit_applies_once_it_can_unless_reverted`].
fn unblock(cluster: &mut FakeCluster) {
    for (name, net) in [("off", "10.5.0"), ("later", "10.1.1")] {
        let pool = json!({"pool": format!("{net}.1-{net}.9"), "subnet": format!("{net}.0/24")});
        cluster.put_group(name, &json!({"remote": {"v4pool": pool}}));
    }
    delete(cluster, "taken");
}

#[test]
#[rustfmt::skip]
fn blocked_edit_applies_once_it_can_unless_reverted() {
    let dual = "DUAL ipFamilyPolicy=PreferDualStack IPS=10.0.0.2";
    for (initial, edited, cause, reverted, expected) in [
        ("IPS=10.0.0.2", "IPS=10.0.0.9", "in use by default/taken", "IPS=10.0.0.2", "10.0.0.9"),
        ("LAST=10.0.0.5 IPS=10.0.0.2", "IPS=10.0.0.9", "in use by default/taken", "IPS=10.0.0.2", "10.0.0.9"),
        (dual, "IPS=10.0.0.9", "in use by default/taken", "IPS=10.0.0.2", "10.0.0.9 fd00::1"),
        ("", "IPS=10.1.1.3", "does not belong to any group", "IPS=", "10.1.1.3"),
        ("", "POOL=off", "is disabled", "POOL=", "10.5.0.1"),
        ("POOL=routed", "POOL=later", "unknown pool", "POOL=routed", "10.1.1.1"),
    ] {
        for is_reverted in [false, true] {
            let mut cluster = new_cluster();
            create(&mut cluster, "a", initial);
            let before = addresses_of(&cluster, "a");

            let events = edit(&mut cluster, "a", edited);
            restart(&mut cluster);
            let condition = condition_of(&cluster, "a");
            assert_eq!(addresses_of(&cluster, "a"), before, "{edited}");
            assert!(events.contains(cause) && condition.contains(cause), "{edited}: {condition}");
            assert!(condition.contains("metallb.io/"), "{edited}: {condition}");

            if is_reverted {
                edit(&mut cluster, "a", reverted);
            }
            unblock(&mut cluster);
            assert_eq!(addresses_of(&cluster, "a"), if is_reverted { &before } else { expected }, "{edited}");
        }
    }
}

#[test]
fn blocked_edit_of_an_own_static_ip_keeps_both_families() {
    let mut cluster = new_cluster();
    create(&mut cluster, "a", "DUAL ipFamilyPolicy=PreferDualStack");
    edit(&mut cluster, "a", "addresses=10.0.0.9");
    assert_eq!(addresses_of(&cluster, "a"), "10.0.0.1 fd00::1");
}

#[test]
fn reevaluation_into_a_full_family_releases_its_address_and_says_why() {
    let mut cluster = new_cluster();
    let spec = json!({"local": {
        "v4pool": {"pool": "10.44.0.1-10.44.0.9", "subnet": "10.44.0.0/24"},
        "v6pool": {"pool": "fd44::1-fd44::1", "subnet": "fd44::/64"},
    }});
    cluster.put_group("small", &spec);
    create(&mut cluster, "first", "DUAL service-group=small");
    create(&mut cluster, "a", "DUAL ipFamilyPolicy=PreferDualStack");

    edit(&mut cluster, "a", "service-group=small re-evaluate=true");
    let condition = condition_of(&cluster, "a");
    assert_eq!(addresses_of(&cluster, "a"), "10.44.0.2");
    assert!(condition.contains("exhausted"), "{condition}");
}

#[test]
fn reverting_a_partly_applied_edit_restores_the_addresses() {
    let mut cluster = new_cluster();
    create(
        &mut cluster,
        "a",
        "DUAL ipFamilyPolicy=PreferDualStack IPS=10.0.0.2,fd00::2",
    );
    edit(&mut cluster, "a", "IPS=10.0.0.9,fd00::3");
    assert_eq!(addresses_of(&cluster, "a"), "10.0.0.2 fd00::3");
    edit(&mut cluster, "a", "IPS=10.0.0.2,fd00::2");
    assert_eq!(addresses_of(&cluster, "a"), "10.0.0.2 fd00::2");
}

/// Flux and Argo CD apply the Services of one commit in any order.
#[test]
#[rustfmt::skip]
fn edits_of_two_services_work_in_either_order() {
    let pair = ["IPS=10.0.0.4 KEY=k"; 2];
    let apart = ["IPS=10.0.0.4", "IPS=10.0.0.5"];
    for (initial, edits, expected) in [
        (pair, ["KEY=", "KEY= IPS=10.0.0.5"], ["10.0.0.4", "10.0.0.5"]),
        (pair, ["KEY= IPS=10.0.0.5", "KEY="], ["10.0.0.5", "10.0.0.4"]),
        (pair, ["IPS=10.0.0.5"; 2], ["10.0.0.5"; 2]),
        (pair, ["KEY=l"; 2], ["10.0.0.4"; 2]),
        (pair, ["IPS="; 2], ["10.0.0.4"; 2]),
        (["loadBalancerIP=10.0.0.4 KEY=k"; 2], ["loadBalancerIP="; 2], ["10.0.0.4"; 2]),
        (["IPS=10.0.0.4 allow-shared-ip=k"; 2], ["IPS=10.0.0.5"; 2], ["10.0.0.5"; 2]),
        (apart, ["KEY=k", "KEY=k IPS=10.0.0.4"], ["10.0.0.4"; 2]),
        (apart, ["IPS=10.0.0.6", "IPS=10.0.0.4"], ["10.0.0.6", "10.0.0.4"]),
    ] {
        for order in [[0, 1], [1, 0]] {
            let names = ["a", "b"];
            let mut cluster = new_cluster();
            create(&mut cluster, "a", initial[0]);
            create(&mut cluster, "b", &format!("{} ports=[{{port:81}}]", initial[1]));

            for index in order {
                edit(&mut cluster, names[index], edits[index]);
            }
            assert_eq!(names.map(|name| addresses_of(&cluster, name)), expected, "{edits:?} in order {order:?}");
            restart(&mut cluster);
            assert_eq!(names.map(|name| addresses_of(&cluster, name)), expected, "{edits:?} after a restart");
        }
    }
}

#[test]
#[rustfmt::skip]
fn service_that_has_to_move_gets_what_it_requests() {
    let (split, clash) = ("allow-shared-ip=", "allow-shared-ip= ports=[{port:80}]");
    for (found, change, expected) in [
        ("IPS=10.0.0.5", split, "10.0.0.5"),
        ("IPS=10.0.0.5", clash, "10.0.0.5"),
        ("POOL=routed", split, "10.9.0.1"),
        // If the requested address is taken, the Service waits on its old one.
        ("IPS=10.0.0.9", split, "10.0.0.1"),
        // If it can't stay there, a stale value must not leave it without an address, but an edit is binding.
        ("IPS=10.0.0.9", clash, "10.0.0.2"),
        ("", "allow-shared-ip= ports=[{port:80}] IPS=10.0.0.9", ""),
    ] {
        let mut cluster = new_cluster();
        create(&mut cluster, "a", "allow-shared-ip=k");
        create(&mut cluster, "b", "allow-shared-ip=k ports=[{port:81}]");
        edit_before_upgrade(&mut cluster, "b", found);

        edit(&mut cluster, "b", change);
        let addresses = ["a", "b"].map(|name| addresses_of(&cluster, name));
        assert_eq!(addresses, ["10.0.0.1", expected], "{found}, then {change}");
    }
}

/// Edits `a`, with a provider that assigns the requested address or 10.4.0.1. Returns the number of releases.
fn edit_with_provider(cluster: &mut FakeCluster, settings: &str) -> usize {
    cluster.patch_service(&service_key("a"), &parse_settings(&expand(settings)));

    let until = cluster.uptime() + MINUTE;
    let mut releases = 0;
    while let Some(effects) = cluster.step(until) {
        for effect in effects {
            match effect {
                Effect::Allocate { query, .. } => {
                    let response = match &query.requested {
                        RequestedAddresses::Explicit(ips) => provider_response(&ips[0].to_string()),
                        RequestedAddresses::Families(_) => provider_response("10.4.0.1"),
                    };
                    cluster.push_input(Input::Allocated(query.service, query.pool, Ok(response)));
                }
                Effect::Release { service, group, scope } => {
                    releases += 1;
                    cluster.push_input(Input::Released(service, group, scope, Ok(())));
                }
                other => cluster.execute_effect(other),
            }
        }
    }
    releases
}

#[test]
fn edits_move_a_service_to_and_from_a_provider() {
    let mut cluster = new_cluster();
    cluster.put_group("book", &provider_group_spec());
    create(&mut cluster, "a", "");

    for (edited, expected) in [
        ("POOL=book", ("10.4.0.1", 0)),
        ("IPS=10.4.0.7", ("10.4.0.7", 1)),
        ("POOL=routed IPS=", ("10.9.0.1", 1)),
    ] {
        let releases = edit_with_provider(&mut cluster, edited);
        assert_eq!((addresses_of(&cluster, "a").as_str(), releases), expected, "{edited}");
        assert!(condition_of(&cluster, "a").starts_with("from pool"), "{edited}");
    }
}

/// Cilium and MetalLB clear the status when their pools are deleted.
#[test]
fn cleared_status_is_restored_despite_a_stale_value() {
    for (status, is_down) in [
        (json!({"loadBalancer": null}), false),
        (json!({"loadBalancer": null}), true),
        (json!(null), false),
        (json!(null), true),
    ] {
        let mut cluster = new_cluster();
        create(&mut cluster, "a", "IPS=10.9.0.5");
        edit_before_upgrade(&mut cluster, "a", "IPS=10.0.0.3");

        cluster.patch_service(&service_key("a"), &json!({"status": status}));
        if is_down {
            cluster.restart();
        }
        cluster.run_for(MINUTE);
        assert_eq!(addresses_of(&cluster, "a"), "10.9.0.5", "{status}");
    }
}

#[test]
fn agents_store_nothing_of_the_record_or_the_marks() {
    let mut cluster = new_cluster();
    let marks = "metallb.io/ip-allocated-from-pool=lan kube-vip.io/vipHost=node";
    create(&mut cluster, "a", &format!("IPS=10.0.0.2 POOL=default {marks}"));
    let with_record = agents_view(&cluster).unwrap();

    let service = cluster.services.get_mut(&service_key("a")).unwrap();
    assert!(record::condition(service, RECORD).is_some());
    let conditions = service.status.as_mut().unwrap().conditions.as_mut().unwrap();
    conditions.retain(|condition| condition.type_ != RECORD);
    let annotations = service.metadata.annotations.as_mut().unwrap();
    annotations.retain(|key, _| key.starts_with("purelb.io/"));
    assert_eq!(agents_view(&cluster), Some(with_record));
}

/// Something that happens to the Service `a`. A number is the last byte of an address.
#[derive(Clone, Copy, Debug)]
enum Change {
    /// Sets the static IP under one of the three keys, and removes the other two.
    Request(u8, &'static str),
    /// Removes the static IP, or makes it invalid.
    Withdraw(&'static str),
    /// Adds or removes a `purelb.io/addresses` annotation with the current address.
    Pin(bool),
    /// Creates or deletes the Service that has 10.0.0.9.
    Block(bool),
    Restart,
    /// Rolls back to a release that neither applies edits nor changes the record.
    RollBack,
    SwitchForeignAnnotations,
    /// Creates the Service again from a backup without its status.
    Restore,
}

fn arbitrary_change() -> impl Strategy<Value = Change> {
    let (addresses, keys) = (vec![1, 2, 3, 9], vec!["IPS", "OLD", "CILIUM"]);
    let request = (prop::sample::select(addresses), prop::sample::select(keys));
    prop_oneof![
        8 => request.prop_map(|(last, key)| Change::Request(last, key)),
        2 => prop::sample::select(vec!["", "ten"]).prop_map(Change::Withdraw),
        2 => prop::bool::weighted(0.3).prop_map(Change::Pin),
        3 => any::<bool>().prop_map(Change::Block),
        3 => Just(Change::Restart),
        1 => Just(Change::RollBack),
        1 => Just(Change::SwitchForeignAnnotations),
        1 => Just(Change::Restore),
    ]
}

/// The documented rules for edits, independent of the allocator's code.
#[derive(Debug, Default)]
struct EditModel {
    address: u8,
    requested: Option<u8>,
    /// The last value that isn't an edit.
    known: Option<u8>,
    is_pinned: bool,
    is_rolled_back: bool,
}

impl EditModel {
    fn apply(&mut self, cluster: &mut FakeCluster, change: Change) {
        let key = service_key("a");
        let patch = |cluster: &mut FakeCluster, settings: &str| {
            cluster.patch_service(&key, &parse_settings(&expand(settings)));
        };

        match change {
            Change::Request(last, name) => {
                patch(cluster, &format!("IPS= OLD= CILIUM= {name}=10.0.0.{last}"));
                self.requested = Some(last);
            }
            Change::Withdraw(text) => {
                patch(cluster, &format!("OLD= CILIUM= IPS={text}"));
                self.requested = None;
            }
            Change::Pin(is_pinned) => {
                let pin = is_pinned.then(|| format!("10.0.0.{}", self.address));
                patch(cluster, &format!("addresses={}", pin.unwrap_or_default()));
                self.is_pinned = is_pinned;
            }
            Change::RollBack => self.is_rolled_back = true,
            Change::Restart => {
                self.is_rolled_back = false;
                cluster.restart();
            }
            // The remaining changes need a running allocator.
            _ if self.is_rolled_back => {}
            Change::Block(true) if self.address != 9 && !cluster.services.contains_key(&service_key("taken")) => {
                create(cluster, "taken", "addresses=10.0.0.9");
            }
            Change::Block(true) => {}
            Change::Block(false) => delete(cluster, "taken"),
            Change::SwitchForeignAnnotations => {
                cluster.ignores_foreign_annotations ^= true;
                cluster.restart();
                self.known = self.requested;
            }
            Change::Restore => {
                let service = &cluster.services[&key];
                let backup = json!({"metadata": {"annotations": service.metadata.annotations}, "spec": service.spec});
                delete(cluster, "a");
                cluster.put_service(&key, backup);
                self.known = self.requested;
            }
        }
    }

    fn settle(&mut self, cluster: &mut FakeCluster) {
        cluster.run_for(MINUTE);
        let Some(edited) = self.requested.filter(|last| Some(*last) != self.known) else {
            return;
        };

        if self.is_pinned || cluster.ignores_foreign_annotations {
            self.known = Some(edited);
        } else if edited != 9 || !cluster.services.contains_key(&service_key("taken")) {
            (self.address, self.known) = (edited, Some(edited));
        }
    }
}

proptest! {
    #![proptest_config(proptest_settings())]

    #[test]
    fn only_edits_move_a_service(changes in prop::collection::vec(arbitrary_change(), 1..60)) {
        let mut cluster = new_cluster();
        create(&mut cluster, "a", "");
        let mut model = EditModel { address: 1, ..EditModel::default() };

        for change in changes {
            model.apply(&mut cluster, change);
            if !model.is_rolled_back {
                model.settle(&mut cluster);
            }
            prop_assert_eq!(addresses_of(&cluster, "a"), format!("10.0.0.{}", model.address), "{:?}", model);
        }
    }
}
