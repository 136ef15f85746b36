//! The same nodes announce and peer after an import, or a warning says otherwise.

use serde_json::{Value, json};

use super::fixtures::{
    bgp_spec, cilium_bgp, custom_resource, has_warning, import_text, lan_pool, metallb_object, metallb_peer,
    metallb_pool,
};

const HOSTNAME: &str = "kubernetes.io/hostname";

fn hosts(operator: &str, names: &[&str]) -> Value {
    json!({"matchExpressions": [{"key": HOSTNAME, "operator": operator, "values": names}]})
}

#[test]
fn selectors_are_merged_only_if_one_selects_the_same_nodes() {
    let host = |name: &str| json!({"matchLabels": {HOSTNAME: name}});
    let in_rack = |name: &str, rack: &str| json!({"matchLabels": {HOSTNAME: name, "rack": rack}});
    let both_in_rack = json!({"matchExpressions": [
        {"key": HOSTNAME, "operator": "In", "values": ["a", "b"]}, {"key": "rack", "operator": "In", "values": ["1"]},
    ]});

    for (selectors, expected) in [
        ([host("a"), host("b")], hosts("In", &["a", "b"])),
        ([hosts("In", &["c", "a"]), host("b")], hosts("In", &["a", "b", "c"])),
        ([host("a"), host("a")], host("a")),
        ([in_rack("a", "1"), host("a")], host("a")),
        ([in_rack("a", "1"), in_rack("b", "1")], both_in_rack),
        ([in_rack("a", "1"), in_rack("b", "2")], Value::Null),
        ([hosts("NotIn", &["a"]), hosts("NotIn", &["b"])], Value::Null),
    ] {
        for (kind, per_object) in [("L2Advertisement", 1), ("L2Advertisement", 2), ("BGPAdvertisement", 1)] {
            let mut text = lan_pool() + &metallb_pool("routed", "{addresses: [10.9.0.0/24]}");
            text += &metallb_object("BGPAdvertisement", "{ipAddressPools: [routed]}");
            for (number, chunk) in selectors.chunks(per_object).enumerate() {
                let spec = json!({"ipAddressPools": ["default"], "nodeSelectors": chunk});
                text += &custom_resource(kind, &format!("a{number}"), &spec.to_string());
            }

            let import = import_text(&text);
            assert_eq!(json!(import.groups[0].spec.node_selector), expected, "{text}");
            assert_eq!(has_warning(&import, ""), expected.is_null(), "{:#?}", import.remarks);
            assert!(
                import.agents.is_empty() && import.groups[1].spec.node_selector.is_none(),
                "{text}"
            );
        }
    }
}

#[test]
fn cilium_l2_policy_leaves_other_nodes_in_service() {
    let selector = hosts("In", &["a"]);
    let policy = json!({"loadBalancerIPs": true, "nodeSelector": selector, "interfaces": ["^en"]});
    let policy = custom_resource("CiliumL2AnnouncementPolicy", "l2", &policy.to_string());
    let pool = custom_resource("CiliumLoadBalancerIPPool", "lan", "{blocks: [{cidr: 10.0.1.0/24}]}");
    let import = import_text(&(pool + &policy));

    assert_eq!(json!(import.groups[0].spec.node_selector), selector);
    let specs: Value = import.agents.iter().map(|agent| json!(agent.spec)).collect();
    assert_eq!(
        specs,
        json!([{"local": {}}, {"local": {"localInterface": "^en"}, "nodeSelector": selector}])
    );
}

#[test]
fn cilium_overrides_become_per_node_neighbors() {
    let node = |name: &str, instance: &str| {
        custom_resource(
            "CiliumBGPNodeConfigOverride",
            name,
            &format!("{{bgpInstances: [{{{instance}}}]}}"),
        )
    };
    let sessions = |text: &str| -> Value {
        let import = import_text(text);
        assert_eq!(import.failure, None);
        let bgp = bgp_spec(&import);
        bgp["neighbors"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| {
                json!([
                    entry["nodeSelector"],
                    entry.get("localAS").unwrap_or(&bgp["as"]),
                    entry["sourceAddress"]
                ])
            })
            .collect()
    };

    let base = cilium_bgp("{cidr: 10.9.0.0/24}", "{}") + &node("a", "name: main, localASN: 11");
    let more = node(
        "b.example.org",
        "name: main, peers: [{name: router, localAddress: 10.0.0.12}]",
    ) + &node("c", "name: main, routerID: 10.0.0.13")
        + &node("d", "name: other, localASN: 14")
        + "{apiVersion: v1, kind: Node, metadata: {name: b.example.org, labels: {kubernetes.io/hostname: b}}}";
    assert_eq!(
        sessions(&(base.clone() + &more)),
        json!([
            [hosts("NotIn", &["a", "b"]), 1, null],
            [hosts("In", &["a"]), 11, null],
            [hosts("In", &["b"]), 1, "10.0.0.12"],
        ])
    );
    assert_eq!(
        sessions(&base.replace("localASN: 1,", "")),
        json!([[hosts("In", &["a"]), 11, null]])
    );
}

#[test]
fn peering_from_the_control_plane_warns_of_tolerations() {
    let label = "node-role.kubernetes.io/control-plane";
    let role = |operator: &str| json!({"matchExpressions": [{"key": label, "operator": operator}]});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"labels": {HOSTNAME: "m", label: ""}}});
    for (selector, expected) in [
        (role("Exists"), true),
        (hosts("In", &["m"]), true),
        (role("DoesNotExist"), false),
        (hosts("In", &["worker"]), false),
    ] {
        let import = import_text(&(metallb_peer(&format!("nodeSelectors: [{selector}]")) + &node.to_string()));
        assert_eq!(has_warning(&import, "bird.tolerations"), expected, "{selector}");
    }
}
