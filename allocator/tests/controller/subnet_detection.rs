//! Pools without a subnet, and pools that follow the nodes' IPv6 prefix.

use std::collections::BTreeMap;
use std::time::Duration;

use allocator::controller::{Effect, Input};
use crds::ServiceGroupStatus;
use crds::service::ingress;
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::nodes::reports::NodeReport;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use crate::fake_cluster::{FakeCluster, WriteFault};
use crate::fixtures::{MINUTE, node_report, service_key};

const SETTLE_TIME: Duration = Duration::from_secs(2);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// A cluster of three nodes, with the group `default`.
struct SubnetFixture {
    cluster: FakeCluster,
    reports: BTreeMap<String, NodeReport>,
}

impl SubnetFixture {
    fn new(local: &Value) -> Self {
        let mut cluster = FakeCluster::default();
        cluster.put_group("default", &json!({"local": local}));
        let mut fixture = Self {
            cluster,
            reports: BTreeMap::new(),
        };
        fixture.restart();
        fixture
    }

    /// A pool of host parts in the prefix `a`, and the Service `web`.
    fn following_prefix() -> Self {
        let mut fixture = Self::new(&json!({"v6pool": {"pool": "::1:0/112"}}));
        fixture.report_and_settle(&NODES, "a");
        fixture.add_service("web", 80, &json!({}));
        fixture
    }

    fn restart(&mut self) {
        self.cluster.restart();
        for node in NODES {
            let addresses = NodeAddresses {
                addresses: vec![[192, 168, 1, 1].into()],
                ..NodeAddresses::default()
            };
            let node = (node.to_owned(), (addresses, BTreeMap::new()));
            self.cluster.push_input(Input::Node(Event::Apply(node)));
        }

        self.cluster.push_input(Input::LBNode(Event::Init));
        for report in self.reports.clone() {
            self.cluster.push_input(Input::LBNode(Event::InitApply(report)));
            self.cluster.run_for(SETTLE_TIME);
        }
        self.cluster.push_input(Input::LBNode(Event::InitDone));
        self.cluster.run_for(SETTLE_TIME);
    }

    /// Has nodes report their addresses. `a` stands for one in `2001:db8:a::/64`, and `-a` for a deprecated one.
    /// ` | ` separates the interfaces eth0, eth1 and so on.
    fn report_subnets(&mut self, nodes: &[&str], nets: &str) {
        let expand = |net: &str| {
            if net.contains('/') {
                net.to_owned()
            } else {
                format!("2001:db8:{net}::/64")
            }
        };

        let expand_all = |nets: &str| -> Vec<_> {
            let nets = nets.split(' ').filter(|net| *net != "|");
            nets.map(|net| expand(net.trim_start_matches('-'))).collect()
        };
        let subnets = expand_all(nets);
        let links = nets.split(" | ").enumerate();
        let interfaces: Vec<_> = links
            .map(|(index, nets)| json!({"name": format!("eth{index}"), "subnets": expand_all(nets)}))
            .collect();
        let deprecated: Vec<_> = nets
            .split(' ')
            .filter_map(|net| net.strip_prefix('-'))
            .map(expand)
            .collect();
        let addresses: Vec<_> = subnets.iter().map(|net| net.split('/').next()).collect();

        let report = node_report(&json!({
            "interfaces": interfaces,
            "deprecatedPrefixes": deprecated, "addresses": addresses,
        }));

        for &node in nodes {
            self.reports.insert(node.to_owned(), report.clone());
            self.cluster
                .push_input(Input::LBNode(Event::Apply((node.to_owned(), report.clone()))));
        }
    }

    fn report_and_settle(&mut self, nodes: &[&str], nets: &str) {
        self.report_subnets(nodes, nets);
        self.cluster.run_for(SETTLE_TIME);
    }

    fn add_service(&mut self, name: &str, port: u16, annotations: &Value) {
        let spec = json!({
            "type": "LoadBalancer", "clusterIP": "10.96.0.1", "ports": [{"port": port}],
            "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack",
        });
        self.cluster.put_service(
            &service_key(name),
            json!({"metadata": {"annotations": annotations}, "spec": spec}),
        );
        self.cluster.run_for(SETTLE_TIME);
    }

    /// The addresses of a Service, without `2001:db8:`.
    fn addresses_of(&self, name: &str) -> String {
        let ips = ingress(&self.cluster.services[&service_key(name)]);
        let ips: Vec<_> = ips.iter().map(ToString::to_string).collect();
        ips.join(" ").replace("2001:db8:", "")
    }

    fn group_status(&self, group: &str) -> ServiceGroupStatus {
        self.cluster.groups[&("purelb".into(), group.into())]
            .status
            .clone()
            .unwrap()
    }
}

fn pin_annotation(address: &str) -> Value {
    json!({"purelb.io/addresses": address})
}

#[test]
fn pool_without_subnet_uses_majority_subnet() {
    let mut fixture = SubnetFixture::new(&json!({"v4pool": {"pool": "10.0.0.254-10.0.0.255"}}));
    fixture.add_service("one", 80, &json!({}));
    fixture.add_service("two", 80, &json!({}));
    assert_eq!(
        [fixture.addresses_of("one"), fixture.addresses_of("two")],
        ["10.0.0.254", ""]
    );

    fixture.report_subnets(&["n1"], "10.0.0.1/24");
    fixture.report_and_settle(&["n2", "n3"], "10.0.0.2/16");
    assert_eq!(fixture.addresses_of("two"), "10.0.0.255");

    fixture.reports.clear();
    fixture.restart();
    assert_eq!(
        fixture.group_status("default").detected.unwrap().subnets,
        ["10.0.0.0/16"]
    );
}

#[test]
fn shared_and_pinned_addresses_follow_prefix() {
    let mut fixture = SubnetFixture::following_prefix();
    let shared = json!({"purelb.io/allow-shared-ip": "k"});
    fixture.add_service("one", 80, &shared);
    fixture.add_service("two", 81, &shared);
    fixture.add_service("host", 80, &pin_annotation("::1:7"));
    fixture.add_service("whole", 80, &pin_annotation("2001:db8:a::1:8"));
    fixture.cluster.delete_service(&service_key("web"));

    fixture.report_and_settle(&NODES, "-a b");
    fixture.add_service("late", 82, &shared);
    fixture.cluster.run_for(9 * MINUTE);

    let names = ["one", "two", "late", "host", "whole"];
    let with_old_prefix = ["b::1:1 a::1:1", "b::1:1 a::1:1", "b::1:1", "b::1:7 a::1:7", "a::1:8"];
    assert_eq!(names.map(|name| fixture.addresses_of(name)), with_old_prefix);
    let conditions = fixture.group_status("default").conditions.unwrap();
    assert!(matches!(conditions.as_slice(), [only] if only.type_ == "Ready" && only.status == "True"));

    fixture.cluster.run_for(MINUTE);
    assert_eq!(
        names.map(|name| fixture.addresses_of(name)),
        ["b::1:1", "b::1:1", "b::1:1", "b::1:7", "a::1:8"]
    );

    for name in names {
        fixture.cluster.delete_service(&service_key(name));
    }
    fixture.cluster.run_for(SETTLE_TIME);
    assert_eq!(fixture.group_status("default").allocated_ipv6, 0);
}

#[test]
fn namespace_limit_does_not_block_renumbering() {
    let mut fixture = SubnetFixture::following_prefix();
    fixture.add_service("host", 80, &pin_annotation("::1:7"));
    let spec = |limit: u8| json!({"local": {"v6pool": {"pool": "::1:0/112"}}, "maxAddressesPerNamespace": limit});
    fixture.cluster.put_group("default", &spec(1));
    fixture.add_service("late", 80, &json!({}));

    fixture.report_and_settle(&NODES, "-a b");
    let addresses = ["web", "host", "late"].map(|name| fixture.addresses_of(name));
    assert_eq!(addresses, ["b::1:0 a::1:0", "b::1:7 a::1:7", ""]);

    // The old addresses don't count.
    fixture.cluster.put_group("default", &spec(3));
    fixture.cluster.run_for(SETTLE_TIME);
    assert_eq!(fixture.addresses_of("late"), "b::1:1");
}

#[test]
fn foreign_static_ip_follows_prefix() {
    let mut fixture = SubnetFixture::following_prefix();
    fixture.add_service("dns", 53, &json!({"metallb.io/loadBalancerIPs": "2001:db8:a::1:8"}));
    assert_eq!(fixture.addresses_of("dns"), "a::1:8");

    fixture.report_and_settle(&NODES, "-a b");
    fixture.cluster.run_for(10 * MINUTE);
    assert_eq!(fixture.addresses_of("dns"), "b::1:8");
}

#[test]
fn prefix_change_survives_crash_at_any_write() {
    for crash_after in 0..8 {
        let mut fixture = SubnetFixture::following_prefix();
        fixture.add_service("other", 80, &json!({}));

        fixture.report_subnets(&NODES, "-a b");
        let (until, mut write_count) = (fixture.cluster.uptime() + SETTLE_TIME, 0);
        while let Some(effects) = fixture.cluster.step(until) {
            for effect in effects {
                write_count += usize::from(matches!(
                    effect,
                    Effect::WriteGroupStatus(..) | Effect::WriteService { .. }
                ));
                if write_count <= crash_after {
                    fixture.cluster.execute_effect(effect);
                }
            }
        }

        for _ in 0..2 {
            fixture.restart();
            assert_eq!(
                [fixture.addresses_of("web"), fixture.addresses_of("other")],
                ["b::1:0 a::1:0", "b::1:1 a::1:1"],
                "{crash_after}"
            );
            fixture.cluster.run_for(5 * MINUTE);
        }
        assert_eq!(
            [fixture.addresses_of("web"), fixture.addresses_of("other")],
            ["b::1:0", "b::1:1"],
            "{crash_after}"
        );
    }
}

#[test]
fn waiting_service_cannot_take_used_host_part() {
    let mut fixture = SubnetFixture::new(&json!({"v6pool": {"pool": "::1:0"}}));
    fixture.report_and_settle(&NODES, "a");
    for older in ["any", "pinned"] {
        fixture.add_service(older, 80, &pin_annotation("invalid"));
    }
    fixture.add_service("web", 80, &json!({}));
    fixture.add_service("any", 80, &json!({}));
    fixture.add_service("pinned", 80, &pin_annotation("::1:0"));

    fixture.report_and_settle(&NODES, "b");
    assert_eq!(
        ["any", "pinned", "web"].map(|name| fixture.addresses_of(name)),
        ["", "", "b::1:0"]
    );
}

#[test]
fn prefix_election_prefers_global_then_current() {
    let mut fixture = SubnetFixture::new(&json!({"v6pool": {"pool": "::1:0/112"}}));
    fixture.add_service("web", 80, &json!({}));
    assert!(
        fixture
            .group_status("default")
            .problem
            .unwrap()
            .contains("has no prefix")
    );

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
        fixture.report_and_settle(&NODES, nets);
        assert_eq!(fixture.addresses_of("web"), expected, "{nets}");
    }

    assert_eq!(fixture.group_status("default").problem, None);
}

/// The node IP is on eth0.
#[test]
fn pool_follows_the_prefix_of_its_own_link() {
    for (settings, expected) in [
        (json!({}), "b::1:0"),
        (json!({"interface": "default"}), "b::1:0"),
        (json!({"interface": "eth2"}), "c::1:0"),
        (json!({"interface": "eth2|ens20"}), "c::1:0"),
        (json!({"interface": "eth3"}), "fd00::1:0"),
        (json!({"interface": "eth9"}), ""),
        (json!({"v4pool": {"pool": "10.2.0.9"}}), "10.2.0.9 c::1:0"),
        (
            json!({"v4pool": {"pool": "10.2.0.9"}, "interface": "^eth"}),
            "10.2.0.9 c::1:0",
        ),
    ] {
        let mut local = settings.clone();
        local["v6pool"] = json!({"pool": "::1:0/112"});
        let mut fixture = SubnetFixture::new(&local);
        fixture.report_and_settle(&NODES, "192.168.1.1/24 b | a | 10.2.0.1/24 c | fd00::1/64");
        fixture.add_service("web", 80, &json!({}));
        assert_eq!(fixture.addresses_of("web"), expected, "{settings}");
    }
}

#[test]
fn pool_waits_for_the_new_prefix_of_its_own_link() {
    let mut fixture = SubnetFixture::new(&json!({"v6pool": {"pool": "::1:0/112"}}));
    fixture.add_service("web", 80, &json!({}));
    for (nets, expected) in [
        // Only the second NIC has IPv6.
        ("192.168.1.1/24 | 1", "1::1:0"),
        ("192.168.1.1/24 | 2", "2::1:0"),
        // The pool was on the wrong VLAN, and moves once.
        ("192.168.1.1/24 b | 2", "b::1:0 2::1:0"),
        ("192.168.1.1/24 -b | 3", "b::1:0 2::1:0"),
        ("192.168.1.1/24 | 3", "b::1:0 2::1:0"),
        ("192.168.1.1/24 c | 3", "c::1:0"),
    ] {
        fixture.report_and_settle(&NODES, nets);
        assert_eq!(fixture.addresses_of("web"), expected, "{nets}");
    }
}

#[test]
fn minority_prefix_wins_only_if_others_silent() {
    let mut fixture = SubnetFixture::following_prefix();
    fixture.report_and_settle(&["n1", "no-node-1", "no-node-2", "no-node-3"], "b");
    fixture.restart();

    // The API server is unreachable, and then this node reports first.
    fixture.cluster.run_for(10 * MINUTE);
    for _ in 0..3 {
        fixture.report_and_settle(&["n1"], "b");
        assert_eq!(fixture.addresses_of("web"), "a::1:0");
        fixture.cluster.run_for(MINUTE);
    }

    fixture.report_and_settle(&["n1"], "b");
    assert_eq!(fixture.addresses_of("web"), "b::1:0");
}

#[test]
fn addresses_survive_outage_and_invalid_group() {
    let local = json!({"v4pool": {"pool": "10.0.0.9"}, "v6pool": {"pool": "::1:7"}});
    let mut fixture = SubnetFixture::new(&local);
    fixture.report_and_settle(&NODES, "a");
    fixture.add_service("web", 80, &pin_annotation("::1:7"));

    fixture.reports.clear();
    fixture.restart();
    fixture
        .cluster
        .put_group("default", &json!({"local": {"v6pool": {"pool": "::9-::2"}}}));
    fixture.report_and_settle(&NODES, "-a b");

    fixture.cluster.write_fault = WriteFault::RequestLost;
    fixture.cluster.put_group("default", &json!({"local": local}));
    fixture.cluster.run_for(MINUTE);
    assert_eq!(fixture.addresses_of("web"), "10.0.0.9 a::1:7");

    fixture.cluster.write_fault = WriteFault::None;
    fixture.cluster.run_for(2 * MINUTE);
    assert_eq!(fixture.addresses_of("web"), "10.0.0.9 b::1:7 a::1:7");

    fixture.cluster.run_for(10 * MINUTE);
    fixture.report_and_settle(&NODES, "2001:db8:c::1:7/64");
    assert_eq!(
        fixture.addresses_of("web"),
        "10.0.0.9 b::1:7",
        "a node has the new address"
    );

    fixture.cluster.delete_group("default");
    fixture.cluster.run_for(MINUTE);
    assert_eq!(fixture.addresses_of("web"), "10.0.0.9 b::1:7");
}

#[test]
fn overlapping_prefix_keeps_fixed_group_valid() {
    let mut fixture = SubnetFixture::following_prefix();
    for (name, pool) in [("fixed", "2001:db8:b::1:0/120"), ("same", "::1:5")] {
        fixture
            .cluster
            .put_group(name, &json!({"local": {"v6pool": {"pool": pool}}}));
    }

    fixture.report_and_settle(&NODES, "-a b");
    assert_eq!(fixture.group_status("fixed").problem, None);
    for group in ["default", "same"] {
        assert!(fixture.group_status(group).problem.unwrap().contains("overlap"));
    }
    assert_eq!(fixture.addresses_of("web"), "a::1:0");

    fixture.cluster.delete_group("fixed");
    fixture.cluster.run_for(SETTLE_TIME);
    assert_eq!(fixture.addresses_of("web"), "b::1:0 a::1:0");
}
