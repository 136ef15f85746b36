//! Pools without a subnet, and pools that follow the nodes' IPv6 prefix.

use std::collections::BTreeMap;
use std::time::Duration;

use allocator::controller::{Effect, Input};
use crds::service::ingress;
use crds::{ServiceGroupStatus, ServiceKey};
use decisions::allocation::nodes::Report;
use decisions::allocation::reserved::Node;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use crate::server::{Server, Trouble};

const MOMENT: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_mins(1);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// A cluster of three nodes, with the group `default`.
struct Home {
    server: Server,
    reports: BTreeMap<String, Report>,
}

impl Home {
    fn new(local: &Value) -> Self {
        let mut server = Server::default();
        server.put_group("default", &json!({"local": local}));
        let mut home = Self {
            server,
            reports: BTreeMap::new(),
        };
        home.restart();
        home
    }

    /// A pool of host parts in the prefix `a`, and the Service `web`.
    fn following() -> Self {
        let mut home = Self::new(&json!({"v6pool": {"pool": "::1:0/112"}}));
        home.change(&NODES, "a");
        home.add("web", 80, &json!({}));
        home
    }

    fn restart(&mut self) {
        self.server.restart();
        for node in NODES {
            let node = (node.to_owned(), (Node::default(), BTreeMap::new()));
            self.server.hand_in(Input::Node(Event::Apply(node)));
        }
        self.server.hand_in(Input::LBNode(Event::Init));
        for report in self.reports.clone() {
            self.server.hand_in(Input::LBNode(Event::InitApply(report)));
            self.server.run(MOMENT);
        }
        self.server.hand_in(Input::LBNode(Event::InitDone));
        self.server.run(MOMENT);
    }

    /// Has nodes report their addresses. `a` stands for one in `2001:db8:a::/64`, and `-a` for a deprecated one.
    fn report(&mut self, nodes: &[&str], nets: &str) {
        let whole = |net: &str| {
            if net.contains('/') {
                net.to_owned()
            } else {
                format!("2001:db8:{net}::/64")
            }
        };
        let all: Vec<_> = nets.split(' ').map(|net| whole(net.trim_start_matches('-'))).collect();
        let deprecated: Vec<_> = nets
            .split(' ')
            .filter_map(|net| net.strip_prefix('-'))
            .map(whole)
            .collect();
        let addresses: Vec<_> = all.iter().map(|net| net.split('/').next()).collect();
        let status = json!({"interfaces": [{"name": "eth0", "subnets": all}], "deprecatedPrefixes": deprecated, "addresses": addresses});
        let object = json!({"metadata": {}, "spec": {}, "status": status});
        let report = Report::of(&serde_json::from_value(object).unwrap());
        for &node in nodes {
            self.reports.insert(node.to_owned(), report.clone());
            self.server
                .hand_in(Input::LBNode(Event::Apply((node.to_owned(), report.clone()))));
        }
    }

    fn change(&mut self, nodes: &[&str], nets: &str) {
        self.report(nodes, nets);
        self.server.run(MOMENT);
    }

    fn add(&mut self, name: &str, port: u16, annotations: &Value) {
        let spec = json!({
            "type": "LoadBalancer", "clusterIP": "10.96.0.1", "ports": [{"port": port}],
            "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack",
        });
        self.server.put(
            &key(name),
            json!({"metadata": {"annotations": annotations}, "spec": spec}),
        );
        self.server.run(MOMENT);
    }

    /// The addresses of a Service, without `2001:db8:`.
    fn has(&self, name: &str) -> String {
        let ips = ingress(&self.server.services[&key(name)]);
        let ips: Vec<_> = ips.iter().map(ToString::to_string).collect();
        ips.join(" ").replace("2001:db8:", "")
    }

    fn status(&self, group: &str) -> ServiceGroupStatus {
        self.server.groups[&("purelb".into(), group.into())]
            .status
            .clone()
            .unwrap()
    }
}

fn key(name: &str) -> ServiceKey {
    ServiceKey::new("default", name)
}

fn pin(address: &str) -> Value {
    json!({"purelb.io/addresses": address})
}

#[test]
fn a_pool_without_a_subnet_has_that_of_most_nodes() {
    let mut home = Home::new(&json!({"v4pool": {"pool": "10.0.0.254-10.0.0.255"}}));
    home.add("one", 80, &json!({}));
    home.add("two", 80, &json!({}));
    assert_eq!([home.has("one"), home.has("two")], ["10.0.0.254", ""]);
    home.report(&["n1"], "10.0.0.1/24");
    home.change(&["n2", "n3"], "10.0.0.2/16");
    assert_eq!(home.has("two"), "10.0.0.255");
    home.reports.clear();
    home.restart();
    assert_eq!(home.status("default").detected.unwrap().subnets, ["10.0.0.0/16"]);
}

#[test]
fn shared_and_pinned_addresses_follow_and_the_old_ones_stay_for_their_time() {
    let mut home = Home::following();
    let shared = json!({"purelb.io/allow-shared-ip": "k"});
    home.add("one", 80, &shared);
    home.add("two", 81, &shared);
    home.add("host", 80, &pin("::1:7"));
    home.add("whole", 80, &pin("2001:db8:a::1:8"));
    home.server.delete(&key("web"));
    home.change(&NODES, "-a b");
    home.add("late", 82, &shared);
    home.server.run(9 * MINUTE);
    let names = ["one", "two", "late", "host", "whole"];
    let both = ["b::1:1 a::1:1", "b::1:1 a::1:1", "b::1:1", "b::1:7 a::1:7", "a::1:8"];
    assert_eq!(names.map(|name| home.has(name)), both);
    assert_eq!(home.status("default").conditions, None);
    home.server.run(MINUTE);
    assert_eq!(
        names.map(|name| home.has(name)),
        ["b::1:1", "b::1:1", "b::1:1", "b::1:7", "a::1:8"]
    );
    for name in names {
        home.server.delete(&key(name));
    }
    home.server.run(MOMENT);
    assert_eq!(home.status("default").allocated_ipv6, 0);
}

#[test]
fn a_restart_after_any_write_of_a_change_has_the_same_result() {
    for writes in 0..8 {
        let mut home = Home::following();
        home.add("other", 80, &json!({}));
        home.report(&NODES, "-a b");
        let (until, mut done) = (home.server.time() + MOMENT, 0);
        while let Some(effects) = home.server.turn(until) {
            for effect in effects {
                done += usize::from(matches!(effect, Effect::WriteGroup(..) | Effect::WriteService { .. }));
                if done <= writes {
                    home.server.act(effect);
                }
            }
        }
        for _ in 0..2 {
            home.restart();
            assert_eq!(
                [home.has("web"), home.has("other")],
                ["b::1:0 a::1:0", "b::1:1 a::1:1"],
                "{writes}"
            );
            home.server.run(5 * MINUTE);
        }
        assert_eq!([home.has("web"), home.has("other")], ["b::1:0", "b::1:1"], "{writes}");
    }
}

#[test]
fn waiting_services_do_not_take_the_host_part_of_another() {
    let mut home = Home::new(&json!({"v6pool": {"pool": "::1:0"}}));
    home.change(&NODES, "a");
    for older in ["any", "pinned"] {
        home.add(older, 80, &pin("invalid"));
    }
    home.add("web", 80, &json!({}));
    home.add("any", 80, &json!({}));
    home.add("pinned", 80, &pin("::1:0"));
    home.change(&NODES, "b");
    assert_eq!(["any", "pinned", "web"].map(|name| home.has(name)), ["", "", "b::1:0"]);
}

#[test]
fn the_prefix_is_global_if_possible_and_stays_while_it_is_preferred() {
    let mut home = Home::new(&json!({"v6pool": {"pool": "::1:0/112"}}));
    home.add("web", 80, &json!({}));
    assert!(home.status("default").problem.unwrap().contains("has no prefix"));
    for (nets, expected) in [
        ("fe80::1/64 ff02::/64 ::/64 2001:db8::1/128 no/net", ""),
        ("fd00::1/64", "fd00::1:0"),
        ("fd00::1/64 b", "b::1:0 fd00::1:0"),
        ("a b", "b::1:0"),
        ("fd00::1/64 -b", "b::1:0"),
        ("fd00::1/64", "b::1:0"),
        ("a -b c", "a::1:0 b::1:0"),
        ("-a b", "b::1:0 a::1:0"),
        ("-a -b c", "c::1:0 b::1:0 a::1:0"),
        ("-a -b -c d", "d::1:0 c::1:0 b::1:0 a::1:0"),
        ("-a -b -c -d e", "e::1:0 d::1:0 c::1:0 b::1:0"),
        // A node has the successor.
        ("-e 2001:db8:f::1:0/64", "f::1:1 e::1:0"),
        ("-e -f a", "a::1:1 f::1:1 e::1:0"),
    ] {
        home.change(&NODES, nets);
        assert_eq!(home.has("web"), expected, "{nets}");
    }
    assert_eq!(home.status("default").problem, None);
}

#[test]
fn a_minority_moves_nothing_until_the_other_nodes_are_silent() {
    let mut home = Home::following();
    home.change(&["n1", "no-node-1", "no-node-2", "no-node-3"], "b");
    home.restart();
    // The API server is unreachable, and then this node reports first.
    home.server.run(10 * MINUTE);
    for _ in 0..3 {
        home.change(&["n1"], "b");
        assert_eq!(home.has("web"), "a::1:0");
        home.server.run(MINUTE);
    }
    home.change(&["n1"], "b");
    assert_eq!(home.has("web"), "b::1:0");
}

#[test]
fn no_address_is_lost_without_nodes_writes_or_a_valid_group() {
    let local = json!({"v4pool": {"pool": "10.0.0.9"}, "v6pool": {"pool": "::1:7"}});
    let mut home = Home::new(&local);
    home.change(&NODES, "a");
    home.add("web", 80, &pin("::1:7"));
    home.reports.clear();
    home.restart();
    home.server
        .put_group("default", &json!({"local": {"v6pool": {"pool": "::9-::2"}}}));
    home.change(&NODES, "-a b");
    home.server.trouble = Trouble::Lost;
    home.server.put_group("default", &json!({"local": local}));
    home.server.run(MINUTE);
    assert_eq!(home.has("web"), "10.0.0.9 a::1:7");
    home.server.trouble = Trouble::None;
    home.server.run(2 * MINUTE);
    assert_eq!(home.has("web"), "10.0.0.9 b::1:7 a::1:7");
    home.server.run(10 * MINUTE);
    home.change(&NODES, "2001:db8:c::1:7/64");
    assert_eq!(home.has("web"), "10.0.0.9 b::1:7", "a node has the new address");
    home.server.delete_group("default");
    home.server.run(MINUTE);
    assert_eq!(home.has("web"), "10.0.0.9 b::1:7");
}

#[test]
fn a_new_prefix_makes_no_other_group_invalid() {
    let mut home = Home::following();
    for (name, pool) in [("fixed", "2001:db8:b::1:0/120"), ("same", "::1:5")] {
        home.server
            .put_group(name, &json!({"local": {"v6pool": {"pool": pool}}}));
    }
    home.change(&NODES, "-a b");
    assert_eq!(home.status("fixed").problem, None);
    for group in ["default", "same"] {
        assert!(home.status(group).problem.unwrap().contains("overlap"));
    }
    assert_eq!(home.has("web"), "a::1:0");
    home.server.delete_group("fixed");
    home.server.run(MOMENT);
    assert_eq!(home.has("web"), "b::1:0 a::1:0");
}
