//! Several teams in one cluster: `namespaceSelector`, `maxAddressesPerNamespace`, and the rest of freed addresses.

use std::time::Duration;

use allocator::controller::{Effect, Input};
use allocator::ipam::IpamResponse;
use crds::ServiceKey;
use crds::service::ingress;
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::message_parts::join_all;
use decisions::allocation::service_status::condition::allocated_condition;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use crate::fake_cluster::{FakeCluster, merge_patch};
use crate::fixtures::{MINUTE, event_lines, provider_group_spec};
use crate::service_edits::{manifest_with, parse_settings};

const SETTLE_TIME: Duration = Duration::from_secs(10);
const LIMIT_REACHED: &str = "NamespaceLimitReached";

/// A routed group with the addresses `10.0.NET.1` to `10.0.NET.SIZE`, and further `fields`.
fn group(net: u8, size: u8, fields: &str) -> Value {
    let pool = json!({"pool": format!("10.0.{net}.1-10.0.{net}.{size}"), "subnet": format!("10.0.{net}.0/24")});
    let mut spec = json!({"remote": {"v4pools": [pool]}});
    merge_patch(&mut spec, &serde_saphyr::from_str(&format!("{{{fields}}}")).unwrap());
    spec
}

fn key(name: &str) -> ServiceKey {
    let (namespace, name) = name.split_once('/').unwrap();
    ServiceKey::new(namespace, name)
}

struct Teams {
    cluster: FakeCluster,
}

impl Teams {
    /// A `default` group of nine addresses with these fields.
    fn new(fields: &str) -> Self {
        let mut teams = Self {
            cluster: FakeCluster::default(),
        };
        teams.put_group("default", &group(0, 9, fields));
        teams
    }

    /// Also has the group `shop` for namespaces with the label `team=shop`, and the unlabelled namespace `lab`.
    fn with_selector() -> Self {
        let mut teams = Self::new("");
        teams.cluster.put_namespace("lab", None);
        let fields = "namespaceSelector: {matchLabels: {team: shop}}, enforceNamespaces: true";
        teams.put_group("shop", &group(1, 9, fields));
        teams
    }

    fn settle(&mut self) -> Vec<Effect> {
        self.cluster.run_for(SETTLE_TIME)
    }

    fn put_group(&mut self, name: &str, spec: &Value) {
        self.cluster.put_group(name, spec);
        self.settle();
    }

    /// Creates a Service, and returns its [`Self::state`].
    fn create(&mut self, name: &str, settings: &str) -> String {
        self.cluster.put_service(&key(name), manifest_with(settings));
        self.settle();
        self.state(name)
    }

    fn edit(&mut self, name: &str, settings: &str) -> String {
        self.cluster.patch_service(&key(name), &parse_settings(settings));
        self.settle();
        self.state(name)
    }

    fn delete(&mut self, name: &str) {
        self.cluster.delete_service(&key(name));
        self.settle();
    }

    /// The Service's addresses without `10.0.`, followed by its condition's reason unless that is `Assigned`.
    fn state(&self, name: &str) -> String {
        let service = &self.cluster.services[&key(name)];
        let addresses = ingress(service)
            .into_iter()
            .map(|ip| ip.to_string().replace("10.0.", ""));
        let reason = allocated_condition(service).map(|condition| condition.reason.clone());
        join_all(addresses.chain(reason.filter(|reason| reason != "Assigned")), " ")
    }

    fn message(&self, name: &str) -> &str {
        &allocated_condition(&self.cluster.services[&key(name)]).unwrap().message
    }

    fn group_status(&self, name: &str) -> &crds::ServiceGroupStatus {
        let group = &self.cluster.groups[&("purelb".into(), name.into())];
        group.status.as_ref().unwrap()
    }

    /// Makes an address unusable by making it the API server's.
    fn reserve(&mut self, ip: &str) {
        let endpoints = ("kubernetes".to_owned(), vec![ip.parse().unwrap()]);
        self.cluster
            .push_input(Input::ApiServerEndpoints(Event::Apply(endpoints)));
        self.settle();
    }
}

// ---- namespaceSelector ----

#[test]
fn selected_namespace_is_confined_like_a_listed_one() {
    let mut teams = Teams::with_selector();
    // The group is closed even before it selects a namespace.
    assert_eq!(teams.create("lab/guest", "service-group=shop"), "NamespaceDenied");
    assert!(teams.message("lab/guest").contains("team=shop"));

    teams.cluster.put_namespace("review", Some("shop"));
    assert_eq!(teams.create("review/web", ""), "1.1");
    assert_eq!(teams.create("review/stray", "addresses=10.0.0.5"), "NamespaceDenied");
    assert_eq!(teams.create("lab/web", ""), "0.1");
    assert_eq!(teams.group_status("shop").bound_namespaces, Some(vec!["review".into()]));
}

#[test]
fn missing_namespace_label_is_named_as_the_cause() {
    let mut teams = Teams {
        cluster: FakeCluster::default(),
    };
    teams.cluster.put_namespace("lab", None);
    teams.put_group("shop", &group(1, 9, "namespaceSelector: {matchLabels: {team: shop}}"));
    assert_eq!(teams.create("lab/web", ""), "UnknownPool");
    assert!(teams.message("lab/web").contains("lists or selects namespace \"lab\""));
    assert_eq!(teams.create("lab/named", "service-group=default"), "UnknownPool");
    assert!(teams.message("lab/named").contains("unknown pool \"default\""));

    teams.cluster.put_namespace("lab", Some("shop"));
    teams.settle();
    assert_eq!(teams.state("lab/web"), "1.1");

    teams.cluster.put_namespace("other", None);
    assert_eq!(teams.create("other/web", ""), "UnknownPool");
    teams.put_group("default", &group(0, 9, ""));
    assert_eq!([teams.state("lab/named"), teams.state("other/web")], ["0.1", "0.2"]);
}

#[test]
fn label_change_serves_pending_services_and_takes_nothing_away() {
    let mut teams = Teams::with_selector();
    teams.create("lab/web", "");
    teams.create("lab/guest", "service-group=shop");

    for team in [Some("shop"), None] {
        teams.cluster.put_namespace("lab", team);
        teams.settle();
        assert_eq!([teams.state("lab/web"), teams.state("lab/guest")], ["0.1", "1.1"]);
    }
    assert_eq!(teams.group_status("shop").bound_namespaces, None);
}

#[test]
fn new_service_uses_current_labels_while_the_watch_lags() {
    let mut teams = Teams::with_selector();
    teams.cluster.put_namespace("old", Some("shop"));
    teams.settle();

    teams.cluster.delay_namespace_events();
    teams.cluster.put_namespace("new", Some("shop"));
    teams.cluster.put_namespace("lab", Some("shop"));
    teams.cluster.put_namespace("old", Some("shop"));
    teams.cluster.delete_namespace("old");
    teams.cluster.put_namespace("old", None);
    for name in ["new/web", "lab/web", "old/web"] {
        teams.cluster.put_service(&key(name), manifest_with(""));
    }
    let events = event_lines(&teams.settle());
    assert!(events.iter().all(|event| !event.contains("Failed")), "{events:?}");
    assert_eq!(
        ["new/web", "lab/web", "old/web"].map(|name| teams.state(name)),
        ["1.1", "1.2", "0.1"]
    );

    // The watch then replays the deleted namespace's labels.
    assert_eq!(teams.create("old/guest", "service-group=shop"), "NamespaceDenied");
    teams.cluster.deliver_namespace_events();
    teams.settle();
    assert_eq!(teams.state("old/guest"), "NamespaceDenied");
}

#[test]
fn failed_namespace_read_is_retried() {
    let mut teams = Teams::with_selector();
    teams.cluster.namespace_rejection = Some(503);
    assert_eq!(teams.create("lab/web", ""), "");

    teams.cluster.namespace_rejection = None;
    teams.settle();
    assert_eq!(teams.state("lab/web"), "0.1");
}

#[test]
fn forbidden_namespaces_matter_only_with_a_selector() {
    let mut teams = Teams::with_selector();
    teams.create("lab/web", "");
    teams.cluster.namespace_rejection = Some(403);
    teams.cluster.restart();

    assert_eq!(teams.create("lab/new", ""), "NamespaceUnknown");
    assert_eq!(teams.state("lab/web"), "0.1");
    assert!(
        teams
            .group_status("shop")
            .problem
            .as_ref()
            .unwrap()
            .contains("ClusterRole")
    );

    teams.cluster.namespace_rejection = None;
    teams.cluster.relist();
    teams.settle();
    assert_eq!(teams.state("lab/new"), "0.2");
    assert_eq!(teams.group_status("shop").problem, None);

    teams.cluster.delete_group("shop");
    teams.cluster.namespace_rejection = Some(403);
    teams.cluster.restart();
    teams.cluster.put_service(&key("lab/plain"), manifest_with(""));
    teams.cluster.run_for(Duration::ZERO);
    assert_eq!(teams.state("lab/plain"), "0.3");
}

#[test]
fn batch_of_services_needs_two_namespace_reads() {
    let mut teams = Teams::with_selector();
    for index in 0..9 {
        teams
            .cluster
            .put_service(&key(&format!("lab/s{index}")), manifest_with(""));
    }

    let effects = teams.settle();
    let reads = effects
        .iter()
        .filter(|effect| matches!(effect, Effect::ReadNamespace(_)));
    assert_eq!((reads.count(), teams.state("lab/s8").as_str()), (2, "0.9"));
}

// ---- maxAddressesPerNamespace ----

#[test]
fn service_beyond_the_limit_waits_for_room() {
    let mut teams = Teams::new("maxAddressesPerNamespace: 2");
    let states = ["a/one", "a/two", "a/three", "a/four", "b/one"].map(|name| teams.create(name, ""));
    assert_eq!(states, ["0.1", "0.2", LIMIT_REACHED, LIMIT_REACHED, "0.3"]);
    assert!(
        teams
            .message("a/three")
            .contains("allows 2 IPv4 addresses per namespace, and \"a\" has 2")
    );

    teams.cluster.restart();
    teams.delete("a/one");
    assert_eq!([teams.state("a/three"), teams.state("a/four")], ["0.4", LIMIT_REACHED]);

    teams.put_group("default", &group(0, 9, "maxAddressesPerNamespace: 3"));
    assert_eq!(teams.state("a/four"), "0.5");
}

#[test]
fn service_beyond_the_limit_tries_its_next_group() {
    let mut teams = Teams::new("maxAddressesPerNamespace: 1");
    teams.put_group("first", &group(1, 9, "order: 1, maxAddressesPerNamespace: 1"));

    let states = ["a/one", "a/two", "a/three"].map(|name| teams.create(name, ""));
    assert_eq!(states, ["1.1", "0.1", LIMIT_REACHED]);
    assert!(
        teams
            .message("a/three")
            .contains("maxAddressesPerNamespace 1 and the namespace has 1")
    );
}

#[test]
fn limit_applies_to_each_family() {
    let mut teams =
        Teams::new("maxAddressesPerNamespace: 1, remote: {v6pool: {pool: 'fd00::1-fd00::9', subnet: 'fd00::/64'}}");
    assert_eq!(teams.create("a/four", ""), "0.1");

    let dual_stack = "ipFamilies=[IPv4,IPv6] ipFamilyPolicy=PreferDualStack";
    assert_eq!(teams.create("a/both", dual_stack), "fd00::1 Incomplete");
    assert_eq!(teams.create("a/six", "ipFamilies=[IPv6]"), LIMIT_REACHED);
}

#[test]
fn limit_covers_every_kind_of_request() {
    for (settings, expected) in [
        ("addresses=10.0.0.5", LIMIT_REACHED),
        ("loadBalancerIP=10.0.0.5", LIMIT_REACHED),
        ("metallb.io/loadBalancerIPs=10.0.0.5", LIMIT_REACHED),
        ("metallb.io/address-pool=default", LIMIT_REACHED),
        ("purelb.io/last-addresses=10.0.0.5", LIMIT_REACHED),
        (
            "purelb.io/allocated-by=PureLB purelb.io/allocated-from=default",
            LIMIT_REACHED,
        ),
        ("multi-pool=true", LIMIT_REACHED),
        ("service-group=other,default", "1.1 Incomplete"),
        ("addresses=10.0.0.5,10.0.1.5", "1.5 Incomplete"),
        // Another namespace's address counts for both namespaces.
        (
            "allow-shared-ip=wide allow-shared-ip-namespaces=b ports=[{port:81}]",
            LIMIT_REACHED,
        ),
        ("allow-shared-ip=k ports=[{port:81}]", "0.1"),
        (
            "allow-shared-ip=k ports=[{port:81}] purelb.io/last-addresses=10.0.0.5",
            "0.1",
        ),
    ] {
        let mut teams = Teams::new("maxAddressesPerNamespace: 1");
        teams.put_group("other", &group(1, 9, ""));
        teams.create("a/first", "allow-shared-ip=k");
        teams.create("b/first", "allow-shared-ip=wide allow-shared-ip-namespaces=a");
        assert_eq!(teams.create("a/second", settings), expected, "{settings}");
    }
}

#[test]
fn list_and_multi_pool_get_as_many_addresses_as_fit() {
    let pools = [0, 1, 2].map(|net| group(net, 9, "")["remote"]["v4pools"][0].clone());
    let mut teams = Teams::new(&format!(
        "maxAddressesPerNamespace: 2, remote: {{v4pools: {}}}",
        json!(pools)
    ));

    assert_eq!(
        teams.create("a/list", "addresses=10.0.0.5,10.0.0.6,10.0.0.7"),
        "0.5 0.6 Incomplete"
    );
    assert_eq!(teams.create("b/wide", "multi-pool=true"), "0.1 1.1 Incomplete");
    assert!(
        teams
            .message("b/wide")
            .contains("allows 2 IPv4 addresses per namespace, and \"b\" has 2")
    );
}

#[test]
fn edits_cannot_exceed_the_limit() {
    for (created, edit, expected) in [
        ("service-group=other", "addresses=10.0.0.5", "1.1 NamespaceLimitReached"),
        (
            "service-group=other",
            "service-group=default re-evaluate=true",
            "1.1 NamespaceLimitReached",
        ),
        (
            "allow-shared-ip=k ports=[{port:81}]",
            "allow-shared-ip=",
            "0.1 NamespaceLimitReached",
        ),
        (
            "allow-shared-ip=k ports=[{port:81}]",
            "allow-shared-ip=l addresses=10.0.0.5",
            "0.1 NamespaceLimitReached",
        ),
        (
            "allow-shared-ip=k ports=[{port:81}]",
            "ports=[{port:80}]",
            "PortConflict",
        ),
    ] {
        let mut teams = Teams::new("maxAddressesPerNamespace: 1");
        teams.put_group("other", &group(1, 9, ""));
        teams.create("a/first", "allow-shared-ip=k");
        teams.create("a/second", created);
        assert_eq!(teams.edit("a/second", edit), expected, "{edit}");
        assert_eq!(teams.state("a/first"), "0.1");
    }
}

/// A Service keeps its old address while some of its static IPs are missing.
#[test]
fn incomplete_list_cannot_exceed_the_limit() {
    let mut teams = Teams::new("maxAddressesPerNamespace: 1");
    teams.create("a/web", "");
    teams.create("b/web", "");

    assert_eq!(
        teams.edit("a/web", "addresses=10.0.0.5,10.0.0.6"),
        "0.1 NamespaceLimitReached"
    );
    assert_eq!(
        teams.edit("a/web", "addresses=10.0.0.2,10.0.0.5"),
        "0.1 SharingKeyConflict"
    );
    assert_eq!(teams.edit("a/web", "addresses=10.0.0.5"), "0.5");
}

#[test]
fn lowered_limit_takes_nothing_away_and_blocks_no_exchange() {
    let mut teams = Teams::new("");
    teams.create("a/static", "addresses=10.0.0.7");
    teams.create("a/plain", "");
    teams.create("a/tcp", "allow-shared-ip=k");
    teams.create("a/udp", "allow-shared-ip=k ports=[{port:53}]");
    teams.put_group("default", &group(0, 9, "maxAddressesPerNamespace: 1"));
    teams.cluster.restart();
    assert_eq!(teams.create("a/new", ""), LIMIT_REACHED);
    assert!(
        teams
            .message("a/new")
            .contains("allows 1 IPv4 address per namespace, and \"a\" has 3")
    );

    assert_eq!(teams.edit("a/static", "addresses=10.0.0.8"), "0.8");
    assert_eq!(teams.edit("a/plain", "re-evaluate=true"), "0.1");

    teams.reserve("10.0.0.2");
    assert_eq!([teams.state("a/tcp"), teams.state("a/udp")], ["0.3", "0.3"]);

    teams.edit("a/tcp", "addresses=10.0.0.6");
    teams.edit("a/udp", "addresses=10.0.0.6");
    let states = ["a/tcp", "a/udp", "a/new"].map(|name| teams.state(name));
    assert_eq!(states, ["0.6", "0.6", LIMIT_REACHED]);
}

#[test]
fn limit_does_not_block_replacing_a_foreign_hosts_address() {
    let mut teams = Teams {
        cluster: crate::fixtures::cluster_with_agents(),
    };
    let node = ("a".to_owned(), (NodeAddresses::default(), [].into()));
    teams.cluster.push_input(Input::Node(Event::Apply(node)));
    let pool = json!({"pool": "10.0.0.1-10.0.0.9", "subnet": "10.0.0.0/24"});
    teams.put_group(
        "default",
        &json!({"local": {"v4pool": pool}, "maxAddressesPerNamespace": 1}),
    );
    teams.create("a/web", "");

    let status = json!({
        "interfaces": [{"name": "eth0", "subnets": ["10.0.0.0/24"]}],
        "conflicts": [{"ip": "10.0.0.1", "mac": "02:00:00:00:00:66", "interface": "eth0"}],
    });
    crate::fixtures::report(&mut teams.cluster, "a", status);
    teams.settle();
    assert_eq!(teams.state("a/web"), "0.9");
}

#[test]
fn limit_blocks_neither_adoption_nor_move() {
    let mut teams = Teams::new("maxAddressesPerNamespace: 1");
    teams.create("a/own", "");
    for (name, ip, settings) in [
        ("a/adopted", "10.0.0.5", "purelb.io/allocated-by=PureLB"),
        ("a/moved", "10.0.0.6", ""),
    ] {
        let mut service = manifest_with(settings);
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": ip}]}});
        teams.cluster.put_service(&key(name), service);
    }
    teams.settle();
    assert_eq!(teams.state("a/adopted"), "0.5");

    // `move` changes the type, so that the other load balancer releases the address.
    let release = |teams: &mut Teams| {
        teams.cluster.patch_service(
            &key("a/moved"),
            &json!({"spec": {"type": "NodePort"}, "status": {"loadBalancer": null}}),
        );
        teams.settle();
    };
    release(&mut teams);
    assert_eq!(teams.edit("a/moved", "type=LoadBalancer addresses=10.0.0.6"), "0.6");

    // The exception applies only to an address from another load balancer.
    release(&mut teams);
    assert_eq!(teams.edit("a/moved", "type=LoadBalancer"), LIMIT_REACHED);
}

#[test]
fn batch_of_services_reserves_no_more_than_the_limit_at_a_provider() {
    let mut teams = Teams::new("");
    let mut spec = provider_group_spec();
    spec["maxAddressesPerNamespace"] = 3.into();
    teams.put_group("default", &spec);
    for index in 0..20 {
        teams
            .cluster
            .put_service(&key(&format!("a/s{index:02}")), manifest_with(""));
    }

    // The provider returns two addresses for each Service.
    let mut calls = 0;
    for _ in 0..20 {
        for effect in teams.settle() {
            match effect {
                Effect::Allocate { query, .. } => {
                    calls += 1;
                    let addresses = [1, 2].map(|last| [10, 0, calls, last].into()).into();
                    let response = IpamResponse {
                        addresses,
                        missing: None,
                    };
                    teams
                        .cluster
                        .push_input(Input::Allocated(query.service, query.pool, Ok(response)));
                }
                Effect::Release { service, group, scope } => {
                    teams.cluster.push_input(Input::Released(service, group, scope, Ok(())));
                }
                _ => {}
            }
        }
    }

    let states = ["a/s00", "a/s01", "a/s02", "a/s19"].map(|name| teams.state(name));
    assert_eq!(states, ["1.1 1.2", "2.1", LIMIT_REACHED, LIMIT_REACHED]);
    assert_eq!(calls, 2);
}

// ---- Resting ----

#[test]
fn freed_address_rests_for_ten_minutes() {
    let mut teams = Teams::new("");
    teams.create("shop/web", "");
    teams.delete("shop/web");
    // The rest survives a change to the group.
    teams.put_group("default", &group(0, 8, ""));

    teams.cluster.run_for(9 * MINUTE);
    assert_eq!(teams.create("edge/early", ""), "0.2");
    teams.cluster.run_for(MINUTE);
    assert_eq!(teams.create("edge/late", ""), "0.1");
}

#[test]
fn resting_address_goes_to_its_namespace_or_on_request() {
    for (name, settings, expected) in [
        ("shop/next", "", "0.1"),
        ("edge/web", "", "0.2"),
        ("edge/web", "multi-pool=true", "0.2"),
        ("edge/web", "addresses=10.0.0.1", "0.1"),
        ("edge/web", "purelb.io/last-addresses=10.0.0.1", "0.1"),
    ] {
        let mut teams = Teams::new("");
        teams.create("shop/web", "");
        teams.edit("shop/web", "addresses=10.0.0.9");
        assert_eq!(teams.create(name, settings), expected, "{name} {settings}");
    }
}

#[test]
fn resting_address_is_the_last_resort() {
    let mut teams = Teams::new("");
    teams.put_group("default", &group(0, 3, "maxAddressesPerNamespace: 1"));
    teams.create("shop/web", "");
    // This Service is waiting for the only other free address, but its namespace can't have it.
    assert_eq!(
        teams.create("lab/many", "addresses=10.0.0.2,10.0.0.3"),
        "0.2 Incomplete"
    );
    teams.delete("shop/web");

    assert_eq!(
        [teams.create("edge/web", ""), teams.create("hr/web", "")],
        ["0.3", "0.1"]
    );
}

// ---- Services that are deleted and applied again ----

impl Teams {
    /// Creates Services, deletes them all, and creates them again in the opposite order. Before that, it creates one
    /// more Service in their namespace. Every Service must get its own addresses back.
    #[track_caller]
    fn assert_addresses_return(&mut self, services: &[(&str, &str)]) {
        for (name, settings) in services {
            self.create(name, settings);
        }
        let before: Vec<String> = services.iter().map(|(name, _)| self.state(name)).collect();
        assert!(before.iter().all(|state| state.starts_with('0')), "{before:?}");

        for (name, _) in services {
            self.delete(name);
        }
        self.create("shop/newcomer", "");
        for (index, (name, settings)) in services.iter().enumerate().rev() {
            assert_eq!(self.create(name, settings), before[index], "{name}");
        }
    }
}

#[test]
fn recreated_services_get_their_own_addresses() {
    Teams::new("").assert_addresses_return(&[("shop/db", ""), ("shop/mqtt", ""), ("shop/web", "")]);
    Teams::new("maxAddressesPerNamespace: 3").assert_addresses_return(&[("shop/db", ""), ("shop/web", "")]);
}

#[test]
fn recreated_services_get_every_family_range_and_group_back() {
    let mut spec = group(0, 9, "");
    spec["remote"]["v4pools"]
        .as_array_mut()
        .unwrap()
        .push(json!({"pool": "10.0.1.1-10.0.1.9", "subnet": "10.0.1.0/24"}));
    spec["remote"]["v6pools"] = json!([{"pool": "fd00::1-fd00::9", "subnet": "fd00::/64"}]);

    for settings in [
        "ipFamilyPolicy=RequireDualStack ipFamilies=[IPv4,IPv6]",
        "multi-pool=true",
        "service-group=default,second",
    ] {
        let mut teams = Teams::new("");
        teams.put_group("default", &spec);
        teams.put_group("second", &group(2, 9, ""));
        teams.assert_addresses_return(&[("shop/db", settings), ("shop/web", settings)]);
    }
}

#[test]
fn any_recreated_partner_brings_a_shared_address_back() {
    for first in ["shop/tcp", "shop/udp"] {
        let mut teams = Teams::new("");
        let partners = [
            ("shop/tcp", "allow-shared-ip=dns"),
            ("shop/udp", "allow-shared-ip=dns ports=[{port:53}]"),
        ];
        teams.create("shop/web", "");
        for (name, settings) in partners {
            assert_eq!(teams.create(name, settings), "0.2");
        }
        for name in ["shop/web", "shop/tcp", "shop/udp"] {
            teams.delete(name);
        }

        let (early, late): (Vec<_>, Vec<_>) = partners.into_iter().partition(|(name, _)| *name == first);
        for (name, settings) in early.into_iter().chain(late) {
            assert_eq!(teams.create(name, settings), "0.2", "{name} after {first}");
        }
    }
}

#[test]
fn requests_and_rules_come_before_a_resting_address() {
    for (settings, expected) in [
        ("", "0.1"),
        ("addresses=10.0.0.5", "0.5"),
        ("purelb.io/last-addresses=10.0.0.5", "0.5"),
        ("service-group=public", "1.1"),
        ("labels={tier:public}", "1.1"),
        ("allow-shared-ip=dns", "0.2"),
    ] {
        let mut teams = Teams::new("");
        let selector = "order: 1, serviceSelector: {matchLabels: {tier: public}}";
        teams.put_group("public", &group(1, 9, selector));
        teams.create("shop/web", "");
        teams.create("shop/dns", "allow-shared-ip=dns ports=[{port:53}]");
        teams.delete("shop/web");
        assert_eq!(teams.create("shop/web", settings), expected, "{settings}");
    }
}

#[test]
fn recreated_service_is_subject_to_limits_and_reservations() {
    let mut teams = Teams::new("maxAddressesPerNamespace: 1");
    teams.create("shop/web", "");
    teams.delete("shop/web");
    assert_eq!(teams.create("shop/other", ""), "0.2");
    assert_eq!(teams.create("shop/web", ""), LIMIT_REACHED);
    teams.delete("shop/other");
    assert_eq!(teams.state("shop/web"), "0.1");

    teams.delete("shop/web");
    teams.reserve("10.0.0.1");
    assert_eq!(teams.create("shop/web", ""), "0.3");
}

#[test]
fn recreated_service_returns_to_its_fallback_group() {
    for fields in ["order: 1", "order: 1, namespaces: [shop]"] {
        let mut teams = Teams::new("");
        teams.put_group("small", &group(1, 1, fields));
        assert_eq!(["shop/db", "shop/web"].map(|it| teams.create(it, "")), ["1.1", "0.1"]);

        teams.delete("shop/db");
        teams.delete("shop/web");
        assert_eq!(["shop/web", "shop/db"].map(|it| teams.create(it, "")), ["0.1", "1.1"]);
    }
}

#[test]
fn recreated_service_leaves_a_group_for_all_namespaces_for_its_own() {
    let all = "order: 2, namespaceSelector: {matchExpressions: [{key: team, operator: Exists}]}";
    let mut teams = Teams::new(all);
    teams.cluster.put_namespace("shop", Some("shop"));
    assert_eq!(teams.create("shop/web", ""), "0.1");

    teams.put_group("shop", &group(1, 9, "order: 1, namespaces: [shop]"));
    teams.delete("shop/web");
    assert_eq!(teams.create("shop/web", ""), "1.1");
}

#[test]
fn service_that_is_recreated_without_its_group_leaves_it() {
    let mut teams = Teams::new("order: 1");
    teams.put_group("public", &group(1, 9, "order: 2"));
    assert_eq!(teams.create("shop/web", "service-group=public"), "1.1");

    teams.delete("shop/web");
    assert_eq!(teams.create("shop/web", ""), "0.1");
}

#[test]
fn service_that_is_recreated_without_its_static_ip_leaves_it_to_another() {
    let mut teams = Teams::new("");
    assert_eq!(teams.create("shop/old", "addresses=10.0.0.5"), "0.5");

    teams.delete("shop/old");
    assert_eq!(teams.create("shop/old", ""), "0.1");
    assert_eq!(teams.create("shop/new", "addresses=10.0.0.5"), "0.5");
}

#[test]
fn deleted_services_address_is_taken_last_and_then_forgotten() {
    let mut teams = Teams::new("");
    teams.put_group("default", &group(0, 3, ""));
    for name in ["edge/web", "shop/web"] {
        teams.create(name, "");
    }
    for name in ["edge/web", "shop/web"] {
        teams.delete(name);
    }
    // A namespace's own resting address comes before another namespace's.
    assert_eq!(["shop/a", "shop/b"].map(|it| teams.create(it, "")), ["0.3", "0.2"]);

    teams.put_group("default", &group(0, 9, ""));
    teams.delete("shop/b");
    assert_eq!(["shop/web", "shop/b"].map(|it| teams.create(it, "")), ["0.4", "0.2"]);

    teams.delete("shop/web");
    teams.cluster.run_for(10 * MINUTE);
    assert_eq!(teams.create("shop/web", ""), "0.1");
}
