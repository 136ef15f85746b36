//! Which Services the allocator exports as down.

use std::time::Duration;

use allocator::controller::Input;
use crds::ServiceKey;
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::nodes::lbnodeagent_status::NodeLabels;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use crate::fake_cluster::{FakeCluster, merge_patch};
use crate::fixtures::{make_cluster_ip, manifest_in_group, node_report, report, service_key};
use crate::service_edits::{manifest_with, parse_settings};

const LOCAL_VIP: &str = "10.0.0.1";
const ROUTED_VIP: &str = "10.9.0.1";
const DUAL_VIPS: [&str; 2] = ["10.8.0.1", "fd00:8::1"];
const NODES: [&str; 2] = ["a", "b"];
const NONE: [&str; 0] = [];

/// A cluster whose agents renew their LBNodes, and whose EndpointSlices are listed again after a restart.
struct Site {
    cluster: FakeCluster,
    statuses: [Value; 2],
    dead_nodes: Vec<&'static str>,
    slices: Vec<Value>,
}

fn sessions(state: &str) -> Value {
    json!({"name": "BIRD", "sessions": [{"neighbor": "10.0.0.254", "state": state}]})
}

/// The report of a node whose only session is down.
fn session_down(ips: &[&str]) -> Value {
    let entries = ips
        .iter()
        .map(|ip| json!({"ip": ip, "reason": "NoSession", "message": "down"}));
    json!({"routingDaemon": sessions("Active"), "unadvertised": entries.collect::<Vec<_>>()})
}

fn announcing(ip: &str) -> Value {
    json!({"announcing": [{"interface": "eth0", "addresses": [{"ip": ip}]}]})
}

impl Site {
    fn new() -> Self {
        let mut cluster = FakeCluster::default();
        let local = json!({"pool": "10.0.0.1-10.0.0.9", "subnet": "10.0.0.0/24"});
        let routed = json!({"pool": "10.9.0.1-10.9.9.9", "subnet": "10.9.0.0/16"});
        cluster.put_group("local", &json!({"local": {"v4pool": local}}));
        cluster.put_group("routed", &json!({"remote": {"v4pool": routed}}));

        let statuses = ["10.0.0.101/24", "10.0.0.102/24"].map(|subnet| {
            json!({
                "members": 2, "routed": 1, "routingDaemon": sessions("Established"),
                "interfaces": [{"name": "eth0", "subnets": [subnet]}],
            })
        });
        let mut site = Self {
            cluster,
            statuses,
            dead_nodes: Vec::new(),
            slices: Vec::new(),
        };
        site.restart();
        site
    }

    /// The Service `web` has a Pod on node `a`, and has worked for a minute.
    fn with_service(group: &str, policy: &str) -> Self {
        let mut site = Self::new();
        site.create(&service_key("web"), group, policy);
        site.run_for(1);
        if group == "local" {
            site.change_status("a", &announcing(LOCAL_VIP));
        }
        assert_eq!(site.down_after(60), NONE);
        site
    }

    fn restart(&mut self) {
        self.cluster.has_agents = true;
        self.cluster.restart();
        self.cluster.push_input(Input::LBNodeAgent(Event::Init));
        self.cluster.push_input(Input::LBNodeAgent(Event::InitDone));
        self.cluster.push_input(Input::LBNode(Event::Init));
        for (node, mut status) in NODES.into_iter().zip(self.statuses.clone()) {
            let labels = NodeLabels::from([("name".to_owned(), node.to_owned())]);
            let event = Event::Apply((node.to_owned(), (NodeAddresses::default(), labels)));
            self.cluster.push_input(Input::Node(event));
            status["renewed"] = self.cluster.wall_clock().to_string().into();
            let event = Event::InitApply((node.to_owned(), node_report(&status)));
            self.cluster.push_input(Input::LBNode(event));
        }
        self.cluster.push_input(Input::LBNode(Event::InitDone));
        self.cluster.push_input(Input::EndpointSlice(Event::Init));
        for slice in &self.slices {
            let event = Event::InitApply(serde_json::from_value(slice.clone()).unwrap());
            self.cluster.push_input(Input::EndpointSlice(event));
        }
        self.cluster.push_input(Input::EndpointSlice(Event::InitDone));
        self.run_for(1);
    }

    fn create(&mut self, key: &ServiceKey, group: &str, policy: &str) {
        let mut manifest = manifest_in_group(group);
        manifest["spec"]["externalTrafficPolicy"] = policy.into();
        self.cluster.put_service(key, manifest);
        self.set_pod(key, true);
    }

    fn set_pod(&mut self, key: &ServiceKey, is_ready: bool) {
        self.set_pod_on(key, "a", is_ready);
    }

    fn set_pod_on(&mut self, key: &ServiceKey, node: &str, is_ready: bool) {
        let slice = json!({
            "metadata": {
                "namespace": key.namespace.as_str(), "name": format!("{}-{node}", key.name),
                "labels": {"kubernetes.io/service-name": key.name.as_str()},
            },
            "endpoints": [{"addresses": ["10.244.0.1"], "nodeName": node, "conditions": {"ready": is_ready}}],
        });
        let event = Event::Apply(serde_json::from_value(slice.clone()).unwrap());
        self.cluster.push_input(Input::EndpointSlice(event));
        self.slices.push(slice);
    }

    fn change_status(&mut self, node: &str, patch: &Value) {
        let status = &mut self.statuses[usize::from(node == "b")];
        merge_patch(status, patch);
        report(&mut self.cluster, node, status.clone());
    }

    fn lose_all_sessions(&mut self, ips: &[&str]) {
        for node in NODES {
            self.change_status(node, &session_down(ips));
        }
    }

    /// Silences an agent, and reports it as down, as the allocator's own write to the LBNode does.
    fn kill_agent(&mut self, node: &'static str) {
        self.dead_nodes.push(node);
        self.change_status(node, &json!({"problems": [{"reason": "AgentDown", "message": "down"}]}));
    }

    fn run_for(&mut self, seconds: u64) {
        for second in 1..=seconds {
            self.cluster.run_for(Duration::from_secs(1));
            for node in NODES {
                if second % 20 == 0 && !self.dead_nodes.contains(&node) {
                    self.change_status(node, &json!({}));
                }
            }
        }
    }

    /// Returns each outage as `NAMESPACE NAME REASON`, followed by the family if only one is down.
    fn down_after(&mut self, seconds: u64) -> Vec<String> {
        self.run_for(seconds);
        let series = self.series("purelb_allocator_service_down");
        series.into_iter().map(|(labels, _)| labels).collect()
    }

    /// Returns the label values and the value of each series, sorted.
    fn series(&self, metric: &str) -> Vec<(String, u32)> {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.cluster.metrics.registry()).unwrap();

        let lines = text.lines().filter(|line| line.starts_with(&format!("{metric}{{")));
        let series = lines.map(|line| {
            let labels = line.split('"').skip(1).step_by(2).collect::<Vec<_>>().join(" ");
            let (_, value) = line.rsplit_once(' ').unwrap();
            (labels.trim_end().to_owned(), value.parse().unwrap())
        });
        let mut series: Vec<_> = series.collect();
        series.sort();
        series
    }

    /// Creates or changes `web`, with routed VIPs in these families.
    fn set_families(&mut self, policy: &str, families: &[&str]) {
        let v4 = json!({"pool": "10.8.0.1-10.8.0.9", "subnet": "10.8.0.0/24"});
        let v6 = json!({"pool": "fd00:8::1-fd00:8::9", "subnet": "fd00:8::/64"});
        self.cluster
            .put_group("dual", &json!({"remote": {"v4pool": v4, "v6pool": v6}}));

        let key = service_key("web");
        if !self.cluster.services.contains_key(&key) {
            self.create(&key, "dual", policy);
        }
        let family_policy = if families.len() == 2 {
            "RequireDualStack"
        } else {
            "SingleStack"
        };
        let patch = json!({"spec": {"ipFamilies": families, "ipFamilyPolicy": family_policy}});
        self.cluster.patch_service(&key, &patch);
    }

    /// Each node has a working session, but none for `ips`. With the `Local` policy, only the Pod's node holds them.
    fn lose_routes(&mut self, policy: &str, ips: &[&str]) {
        let patch = json!({"unadvertised": session_down(ips)["unadvertised"]});
        self.change_status("a", &patch);
        if policy == "Cluster" {
            self.change_status("b", &patch);
        }
    }
}

#[test]
fn loss_of_all_sessions_is_an_outage_across_restarts() {
    for policy in ["Cluster", "Local"] {
        let mut site = Site::with_service("routed", policy);
        site.change_status("a", &session_down(&[ROUTED_VIP]));
        // With the Local policy, only the Pod's node holds the VIP.
        site.change_status("b", &session_down(if policy == "Local" { &[] } else { &[ROUTED_VIP] }));
        assert_eq!(site.down_after(1), ["default web NoSession"], "{policy}");
        site.restart();
        assert_eq!(site.down_after(1), ["default web NoSession"], "{policy}");

        // A short recovery doesn't make it a new Service.
        site.change_status(
            "a",
            &json!({"routingDaemon": sessions("Established"), "unadvertised": null}),
        );
        assert_eq!(site.down_after(1), NONE, "{policy}");
        site.change_status("a", &session_down(&[ROUTED_VIP]));
        assert_eq!(site.down_after(1), ["default web NoSession"], "{policy}");
    }
}

#[test]
fn outage_that_begins_without_an_allocator_is_found() {
    let mut site = Site::with_service("routed", "Cluster");
    for status in &mut site.statuses {
        merge_patch(status, &session_down(&[ROUTED_VIP]));
    }
    site.restart();
    assert_eq!(site.down_after(1), ["default web NoSession"]);
}

#[test]
fn one_lost_session_is_an_outage_only_if_no_other_node_holds_the_vip() {
    for (policy, selected, is_down) in [
        ("Cluster", None, false),
        ("Local", None, true),
        ("Cluster", Some("a"), true),
    ] {
        let mut site = Site::with_service("routed", policy);
        let mut spec = json!(site.cluster.groups[&("purelb".into(), "routed".into())].spec);
        spec["nodeSelector"] = json!(selected.map(|node| json!({"matchLabels": {"name": node}})));
        site.cluster.put_group("routed", &spec);
        assert_eq!(site.down_after(15), NONE);

        site.change_status("a", &session_down(&[ROUTED_VIP]));
        assert_eq!(site.down_after(1).len(), usize::from(is_down), "{policy} {selected:?}");
    }
}

#[test]
fn range_is_an_outage_for_a_local_service_only_on_its_pods_node() {
    for (node, expected) in [("a", 1), ("b", 0)] {
        let mut site = Site::with_service("routed", "Local");
        site.change_status(node, &session_down(&["10.9.0.1-10.9.0.9"]));
        assert_eq!(site.down_after(2).len(), expected, "{node}");
    }
}

#[test]
fn dead_node_advertises_nothing() {
    let mut site = Site::with_service("routed", "Cluster");
    site.change_status("a", &session_down(&[ROUTED_VIP]));
    site.kill_agent("b");
    assert_eq!(site.down_after(15), ["default web NotAdvertised"]);
}

#[test]
fn service_that_never_worked_is_no_outage() {
    // The agents report a missing route only after a delay.
    for policy in ["Cluster", "Local"] {
        let mut site = Site::new();
        site.create(&service_key("web"), "routed", policy);
        site.run_for(15);
        site.change_status("a", &session_down(&[ROUTED_VIP]));
        if policy == "Cluster" {
            site.change_status("b", &session_down(&[ROUTED_VIP]));
        }
        assert_eq!(site.down_after(600), NONE);
        site.restart();
        assert_eq!(site.down_after(60), NONE);
    }

    let mut site = Site::new();
    site.create(&service_key("pending"), "missing", "Cluster");
    site.create(&service_key("web"), "local", "Cluster");
    site.run_for(1);
    site.change_status(
        "a",
        &json!({"unannounced": [{"ip": LOCAL_VIP, "reason": "NoSubnet", "message": "typo"}]}),
    );
    assert_eq!(site.down_after(600), NONE);
}

#[test]
fn service_that_starts_working_late_can_have_an_outage() {
    let mut site = Site::new();
    site.create(&service_key("web"), "routed", "Local");
    site.run_for(15);
    site.change_status("a", &session_down(&[ROUTED_VIP]));
    assert_eq!(site.down_after(600), NONE);

    // A Pod on the other node changes no report.
    site.set_pod_on(&service_key("web"), "b", true);
    site.run_for(60);
    site.restart();
    site.set_pod_on(&service_key("web"), "b", false);
    assert_eq!(site.down_after(1), ["default web NotAdvertised"]);
}

#[test]
fn service_is_down_only_while_it_has_a_ready_pod() {
    let mut site = Site::with_service("routed", "Cluster");
    site.lose_all_sessions(&[ROUTED_VIP]);
    site.set_pod(&service_key("web"), false);
    assert_eq!(site.down_after(1), NONE);
    site.set_pod(&service_key("web"), true);
    assert_eq!(site.down_after(1), ["default web NoSession"]);

    // The slice is deleted while the watch is down.
    site.cluster.push_input(Input::EndpointSlice(Event::Init));
    site.cluster.push_input(Input::EndpointSlice(Event::InitDone));
    assert_eq!(site.down_after(1), NONE);
}

#[test]
fn one_working_vip_is_enough() {
    let mut site = Site::with_service("local,routed", "Cluster");
    site.change_status("a", &announcing(LOCAL_VIP));
    site.lose_all_sessions(&[ROUTED_VIP]);
    assert_eq!(site.down_after(15), NONE);

    site.change_status("a", &json!({"announcing": null}));
    assert_eq!(site.down_after(15), ["default web NoAgent"]);
}

#[test]
fn dead_owner_is_an_outage_only_without_a_successor() {
    // A running agent in the subnet leaves the VIP alone only if the owner's kernel still answers.
    let mut site = Site::with_service("local", "Cluster");
    site.kill_agent("a");
    assert_eq!(site.down_after(120), NONE);

    site.kill_agent("b");
    assert_eq!(site.down_after(15), ["default web NoAgent"]);
    site.restart();
    assert_eq!(site.down_after(1), ["default web NoAgent"]);
}

#[test]
fn handover_is_no_outage() {
    let mut site = Site::with_service("local", "Cluster");
    site.change_status("a", &json!({"announcing": null, "withdrawn": true}));
    assert_eq!(site.down_after(5), NONE);
    site.change_status("b", &announcing(LOCAL_VIP));
    site.kill_agent("a");
    assert_eq!(site.down_after(120), NONE);
}

#[test]
fn loss_of_the_only_address_is_an_outage_until_the_type_changes() {
    let mut site = Site::with_service("local", "Cluster");
    let shared = format!("allow-shared-ip=k addresses={LOCAL_VIP}");
    let conflicting = format!("{shared} ports=[{{port:53}}]");
    site.cluster
        .patch_service(&service_key("web"), &parse_settings(&shared));
    site.cluster
        .put_service(&service_key("dns"), manifest_with(&conflicting));
    assert_eq!(site.down_after(15), NONE);

    site.cluster
        .patch_service(&service_key("web"), &parse_settings(&conflicting));
    assert_eq!(site.down_after(15), ["default web NoAddress"]);
    site.restart();
    assert_eq!(site.down_after(1), ["default web NoAddress"]);

    site.cluster.edit_service(&service_key("web"), make_cluster_ip);
    assert_eq!(site.down_after(1), NONE);
}

#[test]
fn large_outage_is_capped_and_hides_no_namespace() {
    let mut site = Site::new();
    for number in 0..1010 {
        site.create(&ServiceKey::new("big", format!("s{number}")), "routed", "Cluster");
    }
    site.create(&ServiceKey::new("small", "web"), "routed", "Cluster");
    site.run_for(35);

    for node in NODES {
        site.kill_agent(node);
    }
    let down = site.down_after(15);
    assert_eq!(down.len(), 1000);
    assert!(down.contains(&"small web NotAdvertised".to_owned()));
}

#[test]
fn first_routing_daemon_of_a_migration_pages_nobody() {
    let mut site = Site::new();
    for node in NODES {
        site.change_status(node, &json!({"routingDaemon": null}));
    }
    site.restart();
    site.create(&service_key("web"), "routed", "Local");
    assert_eq!(site.down_after(60), NONE);

    site.change_status("b", &json!({"routingDaemon": sessions("Established")}));
    assert_eq!(
        site.down_after(180),
        NONE,
        "the previous load balancer advertises it from a"
    );

    site.change_status("a", &json!({"routingDaemon": sessions("Established")}));
    assert_eq!(site.down_after(60), NONE);
    site.lose_all_sessions(&[ROUTED_VIP]);
    assert_eq!(site.down_after(5).len(), 1);
}

#[test]
fn routed_local_service_works_with_endpoints_that_name_no_node() {
    let mut site = Site::with_service("routed", "Local");
    let mut slice = site.slices[0].clone();
    slice["endpoints"][0]["nodeName"] = Value::Null;
    let event = Event::Apply(serde_json::from_value(slice).unwrap());
    site.cluster.push_input(Input::EndpointSlice(event));
    assert_eq!(site.down_after(60), NONE);

    site.lose_all_sessions(&[ROUTED_VIP]);
    assert_eq!(site.down_after(5).len(), 1);
}

#[test]
fn outage_soon_after_a_restart_is_exported() {
    let mut site = Site::with_service("routed", "Local");
    site.restart();
    site.run_for(10);
    site.lose_all_sessions(&[ROUTED_VIP]);
    assert_eq!(site.down_after(5).len(), 1);
}

#[test]
fn pod_on_a_node_without_a_daemon_pages_nobody_after_a_restart() {
    let mut site = Site::new();
    site.change_status("a", &json!({"routingDaemon": null}));
    site.create(&service_key("web"), "routed", "Local");
    assert_eq!(site.down_after(90), NONE);

    site.restart();
    assert_eq!(site.down_after(90), NONE);
}

#[test]
fn outage_soon_after_the_first_routing_daemon_is_exported() {
    let mut site = Site::new();
    for node in NODES {
        site.change_status(node, &json!({"routingDaemon": null}));
    }
    site.restart();
    site.create(&service_key("web"), "routed", "Local");
    assert_eq!(site.down_after(60), NONE);

    site.change_status("a", &json!({"routingDaemon": sessions("Established")}));
    assert_eq!(site.down_after(20), NONE);
    site.change_status("a", &session_down(&[ROUTED_VIP]));
    assert_eq!(site.down_after(5).len(), 1);
}

/// The outage of `web` after [`Site::lose_routes`]. With the `Local` policy, the other node reports no problem.
fn route_outage(policy: &str) -> String {
    let reason = if policy == "Local" {
        "NotAdvertised"
    } else {
        "NoSession"
    };
    format!("default web {reason}")
}

#[test]
fn lost_family_is_an_outage_across_restarts() {
    for policy in ["Cluster", "Local"] {
        let outage = route_outage(policy);
        let mut site = Site::new();
        site.set_families(policy, &["IPv4", "IPv6"]);
        assert_eq!(site.down_after(60), NONE);
        site.restart();

        site.lose_routes(policy, &DUAL_VIPS[..1]);
        assert_eq!(site.down_after(1), [format!("{outage} IPv4")], "{policy}");
        site.restart();
        assert_eq!(site.down_after(1), [format!("{outage} IPv4")], "{policy}");

        site.lose_routes(policy, &DUAL_VIPS);
        assert_eq!(site.down_after(1), [outage], "{policy}");
        site.lose_routes(policy, &[]);
        assert_eq!(site.down_after(1), NONE, "{policy}");
    }
}

#[test]
fn family_that_never_worked_is_no_outage() {
    for (policy, is_added_later) in [("Cluster", false), ("Local", false), ("Cluster", true)] {
        let outage = route_outage(policy);
        let mut site = Site::new();
        if is_added_later {
            site.set_families(policy, &["IPv4"]);
            site.run_for(60);
        }
        site.set_families(policy, &["IPv4", "IPv6"]);
        site.run_for(15);
        site.lose_routes(policy, &DUAL_VIPS[1..]);
        assert_eq!(site.down_after(120), NONE, "{policy}");
        site.restart();
        assert_eq!(site.down_after(60), NONE, "{policy}");

        site.lose_routes(policy, &DUAL_VIPS);
        assert_eq!(site.down_after(1), [outage], "{policy}");
    }
}

#[test]
fn rollout_does_not_make_a_family_count_as_having_worked() {
    let mut site = Site::new();
    site.set_families("Cluster", &["IPv4", "IPv6"]);
    site.run_for(15);
    site.lose_routes("Cluster", &DUAL_VIPS[1..]);
    site.run_for(60);

    // A restarted agent reports the missing route only after a delay, and the next one restarts in the meantime.
    let reported = json!({"unadvertised": session_down(&DUAL_VIPS[1..])["unadvertised"]});
    for (restarted, previous) in [("a", "b"), ("b", "a")].repeat(3) {
        site.change_status(restarted, &json!({"unadvertised": null}));
        site.run_for(2);
        site.change_status(previous, &reported);
        site.run_for(10);
    }
    site.lose_routes("Cluster", &DUAL_VIPS[1..]);
    assert_eq!(site.down_after(120), NONE);
}

#[test]
fn conflict_at_the_owner_is_an_outage() {
    let mut site = Site::with_service("local", "Cluster");
    let duplicate = json!({"duplicates": [{"ip": LOCAL_VIP, "mac": "02:00:00:00:00:01", "interface": "eth0"}]});
    site.change_status("b", &duplicate);
    assert_eq!(site.down_after(1), NONE, "b doesn't own the VIP");

    site.change_status("a", &duplicate);
    assert_eq!(site.down_after(1), ["default web HeldByAnotherHost"]);
    site.change_status("a", &json!({"duplicates": null}));
    assert_eq!(site.down_after(1), NONE);
}

#[test]
fn pending_services_and_namespace_usage_are_exported() {
    let mut site = Site::new();
    let pool = json!({"pool": "10.7.0.1-10.7.0.9", "subnet": "10.7.0.0/24"});
    site.cluster.put_group(
        "limited",
        &json!({"remote": {"v4pool": pool}, "maxAddressesPerNamespace": 2}),
    );
    for (namespace, name) in [("shop", "a"), ("shop", "b"), ("shop", "c"), ("hr", "a")] {
        site.create(&ServiceKey::new(namespace, name), "limited", "Cluster");
        site.run_for(1);
    }

    let pending = |site: &Site| site.series("purelb_allocator_service_pending");
    let usage = |site: &Site| site.series("purelb_address_pool_namespace_used");
    let shop_usage = ("limited IPv4 shop".to_owned(), 2);
    assert_eq!(pending(&site), [("shop c".to_owned(), 1)]);
    assert_eq!(usage(&site), [("limited IPv4 hr".to_owned(), 1), shop_usage.clone()]);
    assert_eq!(
        site.series("purelb_address_pool_namespace_limit"),
        [("limited".to_owned(), 2)]
    );

    site.cluster.delete_service(&ServiceKey::new("shop", "c"));
    site.run_for(1);
    assert_eq!(pending(&site), []);
    site.cluster.delete_service(&ServiceKey::new("hr", "a"));
    site.run_for(1);
    assert_eq!(usage(&site), [shop_usage]);
}
