use crds::lbnode::MAX_TEXT_BYTES;
use serde_json::{Value, json};

use super::*;
use crate::fixtures::{ip, parse_group};

const LOCAL_VIP: &str = "10.0.0.1";
const ROUTED_VIP: &str = "10.9.0.1";

/// Builds the report of a node in the subnet of `LOCAL_VIP`, with `extra_fields` added to its LBNode's status.
fn node_report(extra_fields: &Value) -> NodeReport {
    let mut status = json!({"interfaces": [{"name": "eth0", "subnets": ["10.0.0.250/24"]}]});
    status
        .as_object_mut()
        .unwrap()
        .extend(extra_fields.as_object().unwrap().clone());
    let object = json!({"metadata": {"name": "x"}, "spec": {}, "status": status});
    NodeReport::from_lbnode(&serde_json::from_value(object).unwrap())
}

fn announcing_report(ips: &[&str]) -> NodeReport {
    let held: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip})).collect();
    node_report(&json!({"announcing": [{"interface": "eth0", "addresses": held}]}))
}

fn unannounced_report(reason: &str) -> NodeReport {
    node_report(&json!({"unannounced": [{"ip": LOCAL_VIP, "reason": reason, "message": "since"}]}))
}

fn conflict_report() -> NodeReport {
    node_report(&json!({"conflicts": [{"ip": LOCAL_VIP, "mac": "02:00:00:00:00:01", "interface": "eth0"}]}))
}

fn unadvertised_report() -> NodeReport {
    let no_route = json!([{"ip": ROUTED_VIP, "reason": "NoRoute", "message": "no router hears"}]);
    node_report(&json!({"routed": 1, "unadvertised": no_route}))
}

/// Applies the reports in order, and returns the resulting state.
fn apply_reports(reports: Vec<(&str, NodeReport)>) -> NodeReports {
    let mut nodes = NodeReports::default();
    nodes.finish_initial_sync(|_| true);
    for (node, report) in reports {
        nodes.apply_report(node, report, |_| true);
    }
    nodes
}

/// The reason and message of the `Announced` condition for `address`, given the Service's existing `conditions`.
fn announced_condition(
    nodes: &NodeReports,
    address: &str,
    announce: Announce,
    conditions: &[Condition],
) -> (String, String) {
    let service: Service = serde_json::from_value(json!({"status": {"conditions": conditions}})).unwrap();
    let granted = Granted {
        announce,
        addresses: vec![(ip(address), None)],
    };

    let reports = nodes.for_service(&service, &granted).unwrap();
    let [(_, announced), (_, owners), (_, conflict)] = reports.conditions(&service, Timestamp::now());

    // After `move` has outdated `Owners`, the same owners and conflicts must be found in the messages.
    let read_facts = |conditions: [&Option<Condition>; 3]| {
        let mut service = Service::default();
        let conditions = conditions.into_iter().flatten().cloned();
        service.status.get_or_insert_default().conditions = Some(conditions.collect());
        (
            ServiceRecord::read(&service).owners(),
            ServiceRecord::read(&service).conflicts(),
        )
    };
    let facts = read_facts([&announced, &conflict, &owners]);
    assert_eq!(facts, read_facts([&announced, &conflict, &None]));
    assert_eq!(owners.is_some(), facts != Default::default());

    assert_eq!(conflict.is_some(), !reports.conflicts.is_empty());
    announced.map_or_else(Default::default, |condition| (condition.reason, condition.message))
}

#[test]
fn group_with_unexpected_routing_gets_warning() {
    let with_daemon = || node_report(&json!({"routingDaemon": {"name": "BIRD"}}));
    for (name, spec, reports, subnet_warning, daemon_warning) in [
        (
            "local",
            "local: {v4pool: {pool: 10.0.0.0/28, subnet: 10.0.0.0/24}}",
            vec![announcing_report(&[])],
            "",
            "",
        ),
        (
            "remote, in a subnet of nodes",
            "remote: {v4pool: {pool: 10.0.0.0/28, subnet: 10.0.0.0/24}}",
            vec![announcing_report(&[]), with_daemon()],
            "its range 10.0.0.0/28 overlaps the node subnet 10.0.0.0/24",
            "",
        ),
        (
            "remote, in a subnet of nodes, and no daemon",
            "remote: {v4pool: {pool: 10.0.0.0/28, subnet: 10.0.0.0/24}}",
            vec![announcing_report(&[])],
            "its range 10.0.0.0/28 overlaps the node subnet 10.0.0.0/24",
            "",
        ),
        (
            "remote, partly in a subnet of nodes, and no daemon",
            "remote: {v4pool: {pool: 10.0.0.0/23, subnet: 10.0.0.0/23}}",
            vec![announcing_report(&[])],
            "its range 10.0.0.0/23 overlaps the node subnet 10.0.0.0/24",
            "its VIPs need a routing daemon",
        ),
        (
            "remote, around a subnet of nodes",
            "remote: {v4pool: {pool: 10.0.0.0/15, subnet: 10.0.0.0/15}}",
            vec![with_daemon()],
            "its range 10.0.0.0/15 overlaps the node subnet 10.0.0.0/24",
            "",
        ),
        (
            "remote",
            "remote: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}",
            vec![with_daemon()],
            "",
            "",
        ),
        (
            "remote, and no daemon",
            "remote: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}",
            vec![announcing_report(&[])],
            "",
            "its VIPs need a routing daemon, but no agent has found one.",
        ),
        (
            "Auto, and the nodes have it",
            "{announce: Auto, local: {v4pool: {pool: 10.0.0.0/28, subnet: 10.0.0.0/24}}}",
            vec![announcing_report(&[])],
            "",
            "",
        ),
        (
            "Auto, with a digit that is wrong",
            "{announce: Auto, local: {v4pool: {pool: 10.1.0.0/28, subnet: 10.1.0.0/24}}}",
            vec![announcing_report(&[])],
            "",
            "the VIPs in 10.1.0.0/28 are routed, because no node has an interface in that subnet; the nodes have \
             10.0.0.0/24. Is the pool mistyped? If not, they need a routing daemon",
        ),
        (
            "Auto, and no node says a subnet",
            "{announce: Auto, local: {v4pool: {pool: 10.0.0.0/28, subnet: 10.0.0.0/24}}}",
            vec![node_report(&json!({}))],
            "",
            "",
        ),
        (
            "no agent yet",
            "remote: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}",
            vec![],
            "",
            "",
        ),
    ] {
        let group = parse_group(spec);
        let nodes = apply_reports(["a", "b"].into_iter().zip(reports).collect());

        for (warning, expected) in [
            (nodes.remote_in_subnet_warning(&group), subnet_warning),
            (nodes.no_routing_daemon_warning(&group), daemon_warning),
        ] {
            let warning = warning.unwrap_or_default();
            assert!(
                warning.is_empty() == expected.is_empty() && warning.starts_with(expected),
                "{name}: {warning}"
            );
        }
    }
}

#[test]
fn latest_report_about_address_wins() {
    let announced_by = |node: &str| ("Announced".to_owned(), format!("{LOCAL_VIP} by {node} (eth0)"));
    let nobody = |reason: &str| (reason.to_owned(), format!("{LOCAL_VIP} by nobody: since"));

    for (name, reports, expected) in [
        ("one", vec![("a", announcing_report(&[LOCAL_VIP]))], announced_by("a")),
        (
            "its successor, while it is dead",
            vec![
                ("b", announcing_report(&[LOCAL_VIP])),
                ("a", announcing_report(&[LOCAL_VIP])),
            ],
            announced_by("a"),
        ),
        (
            "one that says the same again says nothing new",
            vec![
                ("b", announcing_report(&[LOCAL_VIP])),
                ("a", announcing_report(&[LOCAL_VIP])),
                ("b", announcing_report(&[LOCAL_VIP])),
            ],
            announced_by("a"),
        ),
        (
            "one that gave it up and has it again does",
            vec![
                ("b", announcing_report(&[LOCAL_VIP])),
                ("a", announcing_report(&[LOCAL_VIP])),
                ("b", announcing_report(&[])),
                ("b", announcing_report(&[LOCAL_VIP])),
            ],
            announced_by("b"),
        ),
        (
            "who has given it up",
            vec![
                ("a", announcing_report(&[LOCAL_VIP])),
                ("b", announcing_report(&[LOCAL_VIP])),
                ("b", announcing_report(&[])),
            ],
            announced_by("a"),
        ),
        (
            "one that is so for all",
            vec![
                ("a", announcing_report(&[LOCAL_VIP])),
                ("b", unannounced_report("NoEndpoint")),
            ],
            nobody("NoEndpoint"),
        ),
        (
            "and is over",
            vec![
                ("b", unannounced_report("NoEndpoint")),
                ("a", announcing_report(&[LOCAL_VIP])),
            ],
            announced_by("a"),
        ),
        (
            "one node's own trouble is none",
            vec![
                ("a", announcing_report(&[LOCAL_VIP])),
                ("b", unannounced_report("LinkDown")),
            ],
            announced_by("a"),
        ),
        (
            "but for nobody",
            vec![("b", unannounced_report("LinkDown"))],
            nobody("LinkDown"),
        ),
        (
            "a word that is none",
            vec![
                ("a", announcing_report(&[LOCAL_VIP])),
                ("b", unannounced_report("Evil")),
            ],
            announced_by("a"),
        ),
    ] {
        assert_eq!(
            announced_condition(&apply_reports(reports), LOCAL_VIP, Announce::Auto, &[]),
            expected,
            "{name}"
        );
    }
}

#[test]
fn conflict_is_reported_until_announced() {
    let mut nodes = apply_reports(vec![("a", announcing_report(&[LOCAL_VIP])), ("b", conflict_report())]);
    let (reason, message) = announced_condition(&nodes, LOCAL_VIP, Announce::Local, &[]);
    assert_eq!(reason, conflict::REASON);
    assert!(
        message.contains("node b finds that the host 02:00:00:00:00:01 has it already"),
        "{message}"
    );

    nodes.apply_report("b", announcing_report(&[LOCAL_VIP]), |_| true);
    assert_eq!(
        announced_condition(&nodes, LOCAL_VIP, Announce::Local, &[]).1,
        "10.0.0.1 by b (eth0)"
    );
}

#[test]
fn moving_address_keeps_last_owner() {
    let nodes = apply_reports(vec![("a", announcing_report(&[]))]);
    assert_eq!(
        announced_condition(&nodes, LOCAL_VIP, Announce::Local, &[]),
        <(String, String)>::default()
    );

    let local = Announcer::Local {
        node: "b".into(),
        interface: "eth0".into(),
    };
    let before = Announced(BTreeMap::from([(ip(LOCAL_VIP), local)])).condition(&Service::default(), Timestamp::now());
    assert_eq!(
        announced_condition(&nodes, LOCAL_VIP, Announce::Local, &[before]).1,
        "10.0.0.1 by b (eth0)"
    );

    let mut nodes = NodeReports::default();
    nodes.apply_report("a", announcing_report(&[LOCAL_VIP]), |_| true);
    let granted = Granted {
        announce: Announce::Local,
        addresses: vec![(ip(LOCAL_VIP), None)],
    };
    assert_eq!(
        nodes.for_service(&Service::default(), &granted),
        None,
        "before all were heard"
    );
}

#[test]
fn address_is_routed_unless_no_node_advertises() {
    let routing = || node_report(&json!({"routed": 1}));
    for (name, reports, expected) in [
        ("one", vec![("a", routing())], "10.9.0.1 routed"),
        (
            "one of two",
            vec![("a", routing()), ("b", unadvertised_report())],
            "10.9.0.1 routed: on node b: no router hears",
        ),
        (
            "all",
            vec![("a", unadvertised_report()), ("b", unadvertised_report())],
            "10.9.0.1 by nobody: on node a: no router hears",
        ),
    ] {
        let nodes = apply_reports(reports);
        for announce in [Announce::Remote, Announce::Auto] {
            assert_eq!(
                announced_condition(&nodes, ROUTED_VIP, announce, &[]).1,
                expected,
                "{name}"
            );
        }
    }

    let nodes = apply_reports(vec![("a", announcing_report(&[]))]);
    assert_eq!(
        announced_condition(&nodes, LOCAL_VIP, Announce::Remote, &[]).1,
        "10.0.0.1 routed",
        "of a remote group"
    );
    assert_eq!(
        announced_condition(&nodes, LOCAL_VIP, Announce::Auto, &[]).1,
        "",
        "of a subnet that a node is in"
    );
}

#[test]
fn no_active_node_reports_no_agent() {
    let without_node = |mut nodes: NodeReports| {
        nodes.remove_node("a");
        nodes
    };

    for (name, nodes) in [
        ("none", apply_reports(vec![])),
        (
            "one that is withdrawn",
            apply_reports(vec![("a", node_report(&json!({"withdrawn": true})))]),
        ),
        (
            "one that is gone",
            without_node(apply_reports(vec![("a", announcing_report(&[LOCAL_VIP]))])),
        ),
    ] {
        assert_eq!(
            announced_condition(&nodes, LOCAL_VIP, Announce::Auto, &[]).0,
            "NoAgent",
            "{name}"
        );
    }
}

#[test]
fn owner_without_lbnode_stays_until_replaced() {
    let local = Announcer::Local {
        node: "b".into(),
        interface: "eth0".into(),
    };
    let before = [Announced(BTreeMap::from([(ip(LOCAL_VIP), local)])).condition(&Service::default(), Timestamp::now())];
    let elsewhere = || node_report(&json!({"interfaces": [{"name": "eth0", "subnets": ["10.7.0.1/24"]}]}));

    for (name, reports, expected) in [
        ("nobody speaks", vec![], "10.0.0.1 by b (eth0)"),
        (
            "one of another subnet",
            vec![("a", elsewhere())],
            "10.0.0.1 by b (eth0)",
        ),
        (
            "its successor",
            vec![("a", announcing_report(&[LOCAL_VIP]))],
            "10.0.0.1 by a (eth0)",
        ),
        ("itself, of another subnet", vec![("b", elsewhere())], "10.0.0.1 routed"),
    ] {
        assert_eq!(
            announced_condition(&apply_reports(reports), LOCAL_VIP, Announce::Auto, &before).1,
            expected,
            "{name}"
        );
    }

    let stopping = apply_reports(vec![("b", node_report(&json!({"withdrawn": true})))]);
    assert_eq!(
        announced_condition(&stopping, LOCAL_VIP, Announce::Auto, &before).0,
        "NoAgent"
    );
}

#[test]
fn report_affects_only_changed_held_addresses() {
    let only = |ips: &[&str]| AddressesToRecheck::Only(ips.iter().map(|text| ip(text)).collect());
    let mut nodes = apply_reports(vec![("a", announcing_report(&[LOCAL_VIP]))]);

    assert_eq!(
        nodes.apply_report("a", announcing_report(&[LOCAL_VIP]), |_| true),
        only(&[])
    );
    assert_eq!(
        nodes.apply_report("a", announcing_report(&["10.0.0.2"]), |_| true),
        only(&[LOCAL_VIP, "10.0.0.2"])
    );
    assert_eq!(
        nodes.apply_report("a", announcing_report(&["10.0.0.2", "10.0.0.3"]), |_| false),
        only(&[]),
        "of no Service"
    );

    assert_eq!(
        nodes.apply_report("b", node_report(&json!({"interfaces": []})), |_| true),
        only(&[])
    );
    assert_eq!(nodes.remove_node("b"), only(&[]));
    assert_eq!(nodes.remove_node("a"), AddressesToRecheck::All, "the last one");

    let mut nodes = apply_reports(vec![("a", unadvertised_report())]);
    assert_eq!(
        nodes.apply_report("b", node_report(&json!({"routed": 1})), |_| true),
        only(&[ROUTED_VIP]),
        "one of two now"
    );
}

#[test]
fn initial_sync_orders_reports_by_renewal() {
    let renewed_at = |minute: u8| json!({"renewed": format!("2026-01-01T00:{minute:02}:00Z")});
    let announced = json!([{"interface": "eth0", "addresses": [{"ip": LOCAL_VIP}]}]);

    for (first, expected) in [("a", "b"), ("b", "a")] {
        let mut nodes = NodeReports::default();
        for node in ["a", "b"] {
            let mut status = renewed_at(if node == first { 1 } else { 2 });
            status["announcing"] = announced.clone();
            assert_eq!(
                nodes.apply_report(node, node_report(&status), |_| true),
                AddressesToRecheck::default()
            );
        }

        nodes.finish_initial_sync(|_| true);
        assert_eq!(
            announced_condition(&nodes, LOCAL_VIP, Announce::Auto, &[]).1,
            format!("{LOCAL_VIP} by {expected} (eth0)")
        );
    }
}

#[test]
fn annotations_have_purelb_format() {
    let reports_for = |ips: &[&str]| AnnouncementReports {
        misrouted: Vec::new(),
        unadvertised: Vec::new(),
        announced: Announced(
            ips.iter()
                .map(|text| {
                    let (node, interface) = ("n".to_owned(), "eth0".to_owned());
                    (ip(text), Announcer::Local { node, interface })
                })
                .collect(),
        ),
        conflicts: BTreeMap::new(),
        served: BTreeSet::new(),
    };
    let values = |ips: &[&str], is_short| {
        reports_for(ips)
            .annotations(is_short)
            .map(|(_, value)| value.unwrap_or_default())
    };

    assert_eq!(values(&[LOCAL_VIP], true), ["n,eth0", "", ""]);
    assert_eq!(values(&[LOCAL_VIP], false), ["n,eth0,10.0.0.1", "", ""]);
    assert_eq!(
        values(&["10.0.0.2", LOCAL_VIP, "fd00::1"], true),
        ["n,eth0,10.0.0.1 n,eth0,10.0.0.2", "n,eth0", ""]
    );
    assert_eq!(values(&[], true), ["", "", ""]);
}

#[test]
fn reports_are_bounded_and_sanitized() {
    let long = "x".repeat(10_000);
    let many: Vec<Value> = (0..20_000_u32)
        .map(|n| json!({"ip": std::net::Ipv4Addr::from(n).to_string()}))
        .collect();
    let parsed = node_report(&json!({"announcing": [{"interface": "eth0", "addresses": many}]}));
    assert_eq!(parsed.reports.len(), MAX_VIPS);

    let forged =
        json!([{"ip": LOCAL_VIP, "reason": "NoSubnet", "message": format!("a\n; 10.0.0.9 by evil (eth0){long}")}]);
    let nodes = apply_reports(vec![("a", node_report(&json!({"unannounced": forged})))]);
    let (_, message) = announced_condition(&nodes, LOCAL_VIP, Announce::Auto, &[]);
    assert!(
        message.len() < 2 * MAX_TEXT_BYTES && !message.contains("; ") && !message.contains('\n'),
        "{message}"
    );

    for interface in ["", "eth0; 10.0.0.9 by evil (eth0)", "a b", &long] {
        let parsed = node_report(&json!({"announcing": [{"interface": interface, "addresses": [{"ip": LOCAL_VIP}]}]}));
        assert!(parsed.reports.is_empty(), "{interface}");
    }
}

#[test]
fn address_that_no_node_takes_is_unannounced() {
    let ip = ip(LOCAL_VIP);
    let owner = ("a".to_owned(), "eth0".to_owned());
    let status = |nodes: &NodeReports| {
        nodes.announcement_status(
            ip,
            Announce::Local,
            None,
            (Some(&owner), None),
            &mut AnnouncementReports::default(),
        )
    };
    let mut nodes = apply_reports(vec![
        ("a", announcing_report(&[LOCAL_VIP])),
        ("a", announcing_report(&[])),
    ]);

    assert_eq!(
        nodes.expire_moves(Uptime::ZERO),
        (BTreeSet::new(), Some(Uptime::ZERO + MOVE_TIMEOUT))
    );
    assert_eq!(status(&nodes), Some(announced_by_node("a", "eth0")));
    assert_eq!(nodes.expire_moves(Uptime::ZERO + MOVE_TIMEOUT), ([ip].into(), None));
    assert!(matches!(status(&nodes), Some(Announcer::Nobody { .. })));

    nodes.apply_report("b", announcing_report(&[LOCAL_VIP]), |_| true);
    assert_eq!(status(&nodes), Some(announced_by_node("b", "eth0")));
}

#[test]
fn routed_address_needs_a_node_with_a_daemon() {
    for is_withdrawn in [false, true] {
        let with_daemon = node_report(&json!({"withdrawn": is_withdrawn, "routingDaemon": {"name": "BIRD"}}));
        let nodes = apply_reports(vec![("a", node_report(&json!({"routed": 1}))), ("b", with_daemon)]);
        assert_eq!(
            matches!(nodes.routed_status(ip(ROUTED_VIP), None), Announcer::Nobody { .. }),
            is_withdrawn
        );
    }
}

#[test]
fn outvoted_netmask_leaves_remote_group_routed() {
    let group = parse_group("remote: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}");
    let wide = || node_report(&json!({"interfaces": [{"name": "eth0", "subnets": ["10.0.0.250/8"]}]}));
    let mut nodes = apply_reports(vec![("a", wide()), ("b", node_report(&json!({})))]);
    assert!(nodes.remote_in_subnet_warning(&group).is_some(), "a tie");

    for third in [json!({"withdrawn": true}), json!({"interfaces": []})] {
        nodes.apply_report("c", node_report(&third), |_| true);
        assert_eq!(nodes.remote_in_subnet_warning(&group), None, "{third}");
        assert!(nodes.no_routing_daemon_warning(&group).is_some(), "{third}");
    }
}
