//! Conversion of MetalLB's objects.

use kubectl_purelb::migrate::import_report::build_report;
use kubectl_purelb::output::render::{OutputFormat, TextStyle, render_as};
use serde_json::{Value, json};

use super::fixtures::{
    LEGACY_BGP_PEER, assert_groups, assert_remark, has_remark, import_text, imported_chart_values, metallb_object,
    metallb_pool, routes_by_group,
};

fn l2_on_eth0() -> String {
    metallb_object("L2Advertisement", "{interfaces: [eth0]}")
}

fn bgp_advertisement(spec: &str) -> String {
    metallb_object("BGPAdvertisement", spec)
}

#[test]
fn metallb_ranges_become_groups() {
    assert_groups([
        (
            "a CIDR, whose last address is given out",
            metallb_pool("a", "{addresses: [10.1.0.0/24]}") + &l2_on_eth0(),
            vec!["default local: 10.1.0.0/24 in 10.1.0.0/23"],
            vec![
                ("IPAddressPool metallb-system/a", "becomes the group default"),
                ("metallb-system/a", "10.1.0.0/23 is a guess"),
            ],
        ),
        (
            "from first to last, in a subnet of the nodes",
            metallb_pool(
                "default",
                "{addresses: ['10.0.0.1-10.0.0.9', ' 10.0.0.20 - 10.0.0.21 ']}",
            ) + &l2_on_eth0(),
            vec!["default local: 10.0.0.1-10.0.0.9 in 10.0.0.0/16, 10.0.0.20-10.0.0.21 in 10.0.0.0/16"],
            vec![],
        ),
        (
            "a CIDR with host bits is its network",
            metallb_pool("default", "{addresses: [10.0.1.10/24]}") + &l2_on_eth0(),
            vec!["default local: 10.0.1.0/24 in 10.0.0.0/16"],
            vec![],
        ),
        (
            "buggy addresses",
            metallb_pool(
                "default",
                "{avoidBuggyIPs: true, addresses: [10.0.1.0/24, 10.0.2.250-10.0.3.5, 10.0.4.1-10.0.4.9]}",
            ) + &l2_on_eth0(),
            vec![
                "default local: 10.0.1.1-10.0.1.254 in 10.0.0.0/16, 10.0.2.250-10.0.2.254 in 10.0.0.0/16, \
                 10.0.3.1-10.0.3.5 in 10.0.0.0/16, 10.0.4.1-10.0.4.9 in 10.0.0.0/16",
            ],
            vec![],
        ),
        (
            "too many pieces without buggy addresses",
            metallb_pool("default", "{avoidBuggyIPs: true, addresses: [10.0.0.0/17]}") + &l2_on_eth0(),
            vec!["default local: 10.0.0.0/17 in 10.0.0.0/16"],
            vec![("metallb-system/default", "more than 64 ranges")],
        ),
        (
            "both families",
            metallb_pool(
                "default",
                "{addresses: ['10.0.0.1-10.0.0.9', 'fd00::10-fd00::20', 'fd01::/120']}",
            ) + &l2_on_eth0(),
            vec![
                "default local: 10.0.0.1-10.0.0.9 in 10.0.0.0/16, fd00::10-fd00::20 in fd00::/64, fd01::/120 in \
                 fd01::/64",
            ],
            vec![],
        ),
        (
            "what does not read is left out",
            metallb_pool(
                "default",
                "{addresses: [10.0.1.9-10.0.1.1, nonsense, 10.0.1.1-fd00::1, 10.0.1.77, 10.0.0.0/40]}",
            ) + &metallb_pool("b", "{addresses: [x]}")
                + &l2_on_eth0(),
            vec!["default local: 10.0.1.77 in 10.0.0.0/16"],
            vec![
                ("default", "10.0.1.9-10.0.1.1 is left out: invalid IP range"),
                ("default", "nonsense is left out"),
                ("default", "different IP families"),
                ("default", "10.0.0.0/40 is left out"),
                ("metallb-system/b", "its range x is left out"),
            ],
        ),
        (
            "ranges that overlap inside, and with another",
            metallb_pool(
                "a",
                "{addresses: [10.0.1.1-10.0.1.9, 10.0.1.5-10.0.1.20], autoAssign: false}",
            ) + &metallb_pool("b", "{addresses: [10.0.2.1-10.0.2.9], autoAssign: false}")
                + &metallb_pool("c", "{addresses: [10.0.2.5], autoAssign: false}")
                + &l2_on_eth0(),
            vec![
                "b local: 10.0.2.1-10.0.2.9 in 10.0.0.0/16",
                "c local: 10.0.2.5 in 10.0.0.0/16",
            ],
            vec![
                (
                    "metallb-system/a",
                    "overlap; remove the overlap from one of them; it is left out",
                ),
                ("metallb-system/c", "overlaps"),
            ],
        ),
    ]);
}

#[test]
fn metallb_allocation_rules_are_kept() {
    assert_groups([
        (
            "of those that are open the first by priority is for who asks for nothing",
            metallb_pool(
                "b",
                "{addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {priority: 20}}",
            ) + &metallb_pool(
                "c",
                "{addresses: [10.0.2.1-10.0.2.9], serviceAllocation: {priority: 10}}",
            ) + &metallb_pool("a", "{addresses: [10.0.3.1-10.0.3.9]}")
                + &l2_on_eth0(),
            vec![
                "b local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 in place 2",
                "default local: 10.0.2.1-10.0.2.9 in 10.0.0.0/16 in place 1",
                "a local: 10.0.3.1-10.0.3.9 in 10.0.0.0/16 in place 3",
            ],
            vec![("metallb-system/c", "c becomes the group default")],
        ),
        (
            "one that was given to nobody who did not ask is not called default",
            metallb_pool("default", "{autoAssign: false, addresses: [10.0.1.1-10.0.1.9]}") + &l2_on_eth0(),
            vec!["default-pool local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"],
            vec![("metallb-system/default", "its group is called default-pool")],
        ),
        (
            "namespaces, of which one has two pools",
            metallb_pool(
                "a",
                "{addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {priority: 5, namespaces: [shop, web]}}",
            ) + &metallb_pool(
                "b",
                "{addresses: [10.0.2.1-10.0.2.9], serviceAllocation: {priority: 9, namespaces: [shop]}}",
            ) + &l2_on_eth0(),
            vec![
                "a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 for shop, web alone in place 1",
                "b local: 10.0.2.1-10.0.2.9 in 10.0.0.0/16 for shop alone in place 2",
            ],
            vec![("metallb-system/a", "enforceNamespaces")],
        ),
        (
            "selectors of Services and namespaces",
            metallb_pool(
                "a",
                "{addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {serviceSelectors: [{matchLabels: {app: x}}], \
                 namespaceSelectors: [{matchLabels: {x: z}}]}}",
            ) + &l2_on_eth0(),
            vec![
                r#"a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 for {"matchLabels":{"x":"z"}} alone with {"matchLabels":{"app":"x"}}"#,
            ],
            vec![("a", "enforceNamespaces")],
        ),
        (
            "one selector of Services",
            metallb_pool(
                "a",
                "{addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {serviceSelectors: [{matchLabels: {app: x}}]}}",
            ) + &l2_on_eth0(),
            vec![r#"a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 with {"matchLabels":{"app":"x"}}"#],
            vec![],
        ),
    ]);
}

#[test]
fn metallb_namespace_selectors_become_one_selector() {
    let pool = |selectors: &str, fields: &str| {
        let allocation = format!("{{namespaces: [web], namespaceSelectors: [{selectors}]}}");
        let spec = format!("{{addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {allocation}, {fields}}}");
        metallb_pool("a", &spec) + &l2_on_eth0()
    };
    let first = r#"a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 for web for {"matchLabels":{"team":"a"}} alone"#;
    let on_request = format!(r#"{first} with {{"matchLabels":{{"purelb.io/only-on-request":"true"}}}}"#);
    let merged = concat!(
        "a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 for web for ",
        r#"{"matchExpressions":[{"key":"team","operator":"In","values":["a","b"]}]} alone"#
    );

    assert_groups([
        (
            "two values of one label",
            pool("{matchLabels: {team: a}}, {matchLabels: {team: b}}", ""),
            vec![merged],
            vec![("a", "enforceNamespaces")],
        ),
        (
            "different labels",
            pool("{matchLabels: {team: a}}, {matchLabels: {tier: b}}", ""),
            vec![first],
            vec![("a", "cannot be converted to a single namespaceSelector")],
        ),
        (
            "all namespaces",
            pool("{matchLabels: {team: a}}, {}", ""),
            vec!["default local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"],
            vec![],
        ),
        (
            "only on request",
            pool("{matchLabels: {team: a}}", "autoAssign: false"),
            vec![&on_request],
            vec![("a", "only on request")],
        ),
    ]);
}

#[test]
fn metallb_advertisements_decide_pool_mode() {
    assert_groups([
        (
            "BGP, with an aggregation",
            metallb_pool("a", "{addresses: [192.0.2.0/24]}")
                + &bgp_advertisement("{aggregationLength: 26, localPref: 100, communities: ['1:2']}"),
            vec!["default remote: 192.0.2.0/24 in 192.0.2.0/23 as /26"],
            vec![],
        ),
        (
            "BGP for one pool by name, L2 for another by label, none for the third",
            metallb_pool("a", "{addresses: [10.0.1.1-10.0.1.9], autoAssign: false}")
                + &metallb_pool("b", "{addresses: [198.51.100.1-198.51.100.9], autoAssign: false}")
                + &metallb_pool("c", "{addresses: [10.0.3.1-10.0.3.9], autoAssign: false}")
                + &metallb_object(
                    "L2Advertisement",
                    "{ipAddressPoolSelectors: [{matchLabels: {zone: a}}]}",
                )
                + &bgp_advertisement("{ipAddressPools: [b]}"),
            vec![
                "a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16",
                "b remote: 198.51.100.1-198.51.100.9 in 198.51.100.0/24 as /32",
                "c local: 10.0.3.1-10.0.3.9 in 10.0.0.0/16",
            ],
            vec![
                ("metallb-system/c", "no L2Advertisement"),
                ("L2Advertisement", "it names no interfaces"),
            ],
        ),
        (
            "advertisements select Services and prefer nodes",
            metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.9]}")
                + &metallb_object(
                    "L2Advertisement",
                    "{serviceSelectors: [{matchLabels: {a: b}}], preferredNodeSelectors: [{weight: 1}]}",
                )
                + &bgp_advertisement("{serviceSelectors: [{matchLabels: {a: c}}]}"),
            vec!["default local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"],
            vec![
                ("L2Advertisement", "serviceSelectors"),
                ("L2Advertisement", "preferredNodeSelectors"),
                ("BGPAdvertisement", "serviceSelectors"),
            ],
        ),
        (
            "both kinds for one",
            metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.9]}")
                + &l2_on_eth0()
                + &bgp_advertisement("{nodeSelectors: [{matchLabels: {rack: a}}]}"),
            vec!["default local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"],
            vec![
                ("metallb-system/default", "by L2 and by BGP"),
                ("metallb-system/default", "BGP advertisement is lost"),
            ],
        ),
    ]);
}

#[test]
fn metallb_peers_and_config_map_are_read() {
    assert_groups([
        (
            "a peer, a community and a profile",
            "apiVersion: metallb.io/v1beta2\nkind: BGPPeer\nmetadata: {name: tor, namespace: metallb-system}\n\
             spec: {myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.254, bfdProfile: quick, \
             nodeSelectors: [{matchLabels: {rack: a}}]}\n---\n"
                .to_owned()
                + &metallb_object("Community", "{communities: [{name: x, value: '1:2'}]}")
                + &metallb_object("BFDProfile", "{}"),
            vec![],
            vec![(
                "BGPPeer metallb-system/tor",
                "its BFD profile quick is not in the input",
            )],
        ),
        (
            "the ConfigMap of 0.12",
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: config, namespace: metallb-system}\n\
             data:\n  config: |\n    peers: [{peer-address: 10.0.0.254, my-asn: 64500, \
             peer-asn: 64501}]\n    bgp-communities: {x: '1:2'}\n    address-pools:\n    - {name: My_Pool, \
             protocol: layer2, addresses: [10.0.1.0/24], avoid-buggy-ips: true, \
             auto-assign: false}\n    - {name: routed, protocol: bgp, addresses: [192.0.2.1-192.0.2.9], \
             bgp-advertisements: [{aggregation-length: 32}, {aggregation-length: 24}]}\n"
                .to_owned(),
            vec![
                "my-pool local: 10.0.1.1-10.0.1.254 in 10.0.0.0/16",
                "default remote: 192.0.2.1-192.0.2.9 in 192.0.2.0/24 as /32",
            ],
            vec![("peer 10.0.0.254", "it becomes a neighbor")],
        ),
        (
            "a ConfigMap that is no YAML",
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: config, namespace: metallb-system}\n\
             data: {config: 'address-pools: [}'}\n"
                .to_owned(),
            vec![],
            vec![("ConfigMap metallb-system/config", "is not valid YAML")],
        ),
    ]);
}

#[test]
fn l2_settings_become_lbnodeagents() {
    let agents = |text: &str| -> Vec<Value> {
        let import = import_text(text);
        import
            .agents
            .iter()
            .map(|agent| json!([agent.metadata.name, agent.spec]))
            .collect()
    };
    let l2 = |spec: &str| metallb_object("L2Advertisement", spec);

    assert_eq!(agents(&l2("{}")), Vec::<Value>::new());
    assert_eq!(
        agents(&l2("{interfaces: [eth0, br+x.5]}")),
        [json!(["default", {"local": {"localInterface": "^(eth0|br\\+x\\.5)$"}}])]
    );

    for (spec, is_limited) in [("{interfaces: [eth1]}", true), ("{}", false)] {
        let import = import_text(&l2(spec));
        let is_warned = has_remark(&import, "L2Advertisement", "applies to all groups");
        assert_eq!(is_warned, is_limited, "{spec}: {:#?}", import.remarks);
    }

    let racks =
        "{nodeSelectors: [{matchLabels: {rack: a}}, {matchExpressions: [{key: rack, operator: In, values: [b]}]}]}";
    assert_eq!(
        agents(&l2(racks)),
        [
            json!(["default", {"local": {}, "nodeSelector": {"matchLabels": {"rack": "a"}}}]),
            json!(["default-2", {"local": {}, "nodeSelector": {"matchExpressions": [{"key": "rack", "operator": "In",
                "values": ["b"]}]}}]),
        ]
    );

    let several = l2("{interfaces: [eth0]}") + &l2("{interfaces: [eth1]}");
    assert_eq!(agents(&several), Vec::<Value>::new());
    assert!(has_remark(
        &import_text(&several),
        "L2Advertisement",
        "Write one for each kind of node"
    ));

    let invalid = "apiVersion: cilium.io/v2alpha1\nkind: CiliumL2AnnouncementPolicy\nmetadata: {name: l2}\n\
                   spec: {loadBalancerIPs: true, interfaces: ['eth(']}\n";
    assert_eq!(agents(invalid), Vec::<Value>::new());
    assert!(has_remark(
        &import_text(invalid),
        "CiliumL2AnnouncementPolicy l2",
        "cannot be translated"
    ));
}

#[test]
fn bgp_sessions_become_chart_values() {
    let peer = |name: &str, spec: &str| {
        format!(
            "apiVersion: metallb.io/v1beta2\nkind: BGPPeer\nmetadata: {{name: {name}, namespace: metallb-system}}\n\
             spec: {spec}\n---\n"
        )
    };
    let cluster_peer = peer(
        "a",
        "{myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.254, holdTime: 1m30s, ebgpMultiHop: true, \
         passwordSecret: {name: bgp}}",
    );
    let rack_peer = peer(
        "b",
        "{myASN: 64500, peerASN: 64502, peerAddress: 'fd00::1', nodeSelectors: [{matchLabels: {rack: a}}], \
         peerPort: 1179, vrf: red, routerID: 10.0.0.1, disableMP: false}",
    );
    let unnumbered = peer("c", "{myASN: 64500, dynamicASN: external, interface: eth1}");

    assert_eq!(imported_chart_values(""), Value::Null);
    let fast = peer(
        "d",
        "{myASN: 64509, peerASN: 1, peerAddress: 10.0.0.9, enableGracefulRestart: true, bfdProfile: adv}",
    ) + &metallb_object("BFDProfile", "{transmitInterval: 2000}");
    let both = cluster_peer + &rack_peer + &unnumbered + &fast;
    assert_eq!(
        imported_chart_values(&both),
        json!({"bird": {"enabled": true}, "bgp": {"localAS": 64500, "bfd": {"interval": 2000}, "neighbors": [
            {"name": "a", "address": "10.0.0.254", "as": 64501, "holdTime": 90, "multihop": 255,
                "passwordSecret": {"name": "bgp", "key": "password"}},
            {"name": "b", "address": "fd00::1", "as": 64502, "port": 1179,
                "nodeSelector": {"matchLabels": {"rack": "a"}}},
            {"name": "c", "interface": "eth1", "as": "external"},
            {"name": "d", "address": "10.0.0.9", "as": 1, "localAS": 64509, "bfd": true, "gracefulRestart": true},
        ]}})
    );

    let import = import_text(&both);
    for (object, part) in [
        ("BGPPeer metallb-system/a", "Copy the Secret bgp"),
        ("BGPPeer metallb-system/b", "not carried over: routerID, vrf"),
        (
            "BGPPeer metallb-system/c",
            "it becomes a neighbor of the LBNodeAgent bgp",
        ),
    ] {
        assert_remark(&import, object, part);
    }
    // The values are in the comments too, and the output is still valid YAML.
    let text = render_as(&build_report(&import), OutputFormat::Table, TextStyle::default()).unwrap();
    assert!(text.contains("\n#   bgp:\n"), "{text}");
    assert!(serde_saphyr::from_multiple::<Value>(&text).is_ok(), "{text}");
}

#[test]
fn metallb_bgp_becomes_neighbors_and_routes() {
    let object = |kind: &str, name: &str, spec: &str| {
        let version = if kind == "BGPPeer" { "v1beta2" } else { "v1beta1" };
        format!(
            "apiVersion: metallb.io/{version}\nkind: {kind}\nmetadata: {{name: {name}, namespace: metallb-system}}\n\
             spec: {spec}\n---\n"
        )
    };
    let text = [
        object(
            "BGPPeer",
            "tor",
            "{myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.254, holdTime: 9s, bfdProfile: fast, \
             enableGracefulRestart: true, passwordSecret: {name: tor}, nodeSelectors: [{matchLabels: {rack: a}}, \
             {matchExpressions: [{key: rack, operator: In, values: [b]}]}]}",
        ),
        object(
            "BGPPeer",
            "up",
            "{myASN: 64500, localASN: 64600, dynamicASN: external, interface: eth1}",
        ),
        object("BGPPeer", "none", "{myASN: 64500, peerASN: 64501}"),
        object(
            "BFDProfile",
            "fast",
            "{transmitInterval: 100, detectMultiplier: 5, echoMode: true}",
        ),
        object(
            "Community",
            "names",
            "{communities: [{name: web, value: 'large:64500:1:2'}]}",
        ),
        object("IPAddressPool", "first", "{addresses: [10.9.0.0/24]}"),
        object("IPAddressPool", "second", "{addresses: [10.9.1.0/24]}"),
        object(
            "BGPAdvertisement",
            "tor",
            "{ipAddressPools: [first], peers: [tor], communities: ['64500:7', web], localPref: 200}",
        ),
        object(
            "BGPAdvertisement",
            "more",
            "{ipAddressPools: [first], peers: [tor], communities: ['64500:8', unknown]}",
        ),
        object("BGPAdvertisement", "plain", "{ipAddressPools: [second]}"),
    ]
    .concat();

    let import = import_text(&text);
    let agent = import
        .agents
        .iter()
        .find(|agent| agent.metadata.name.as_deref() == Some("bgp"));
    let secret = json!({"name": "tor", "key": "password"});
    let tor = |selector: Value| {
        json!({"name": "tor", "address": "10.0.0.254", "as": 64501, "bfd": true, "gracefulRestart": true, "holdTime": 9,
            "passwordSecret": secret, "nodeSelector": selector})
    };
    assert_eq!(
        json!(agent.unwrap().spec),
        json!({"bgp": {"as": 64500, "bfd": {"interval": 100, "multiplier": 5}, "neighbors": [
            tor(json!({"matchLabels": {"rack": "a"}})),
            tor(json!({"matchExpressions": [{"key": "rack", "operator": "In", "values": ["b"]}]})),
            {"name": "up", "interface": "eth1", "as": "external", "localAS": 64600},
        ]}})
    );

    let routes: Vec<Value> = import.groups.iter().map(|group| json!(group.spec.routes)).collect();
    let first =
        json!([{"neighbors": ["tor"], "communities": ["64500:7", "64500:1:2", "64500:8"], "localPreference": 200}]);
    assert!(routes.contains(&first) && routes.contains(&Value::Null), "{routes:#?}");
    for (object, part) in [
        ("BGPPeer metallb-system/none", "without a router or its AS number"),
        ("BFDProfile metallb-system/fast", "not carried over: echoMode"),
        ("IPAddressPool metallb-system/first", "no Community defines unknown"),
    ] {
        assert_remark(&import, object, part);
    }
}

#[test]
fn plain_advertisement_sets_no_routes() {
    let peer = "{apiVersion: metallb.io/v1beta2, kind: BGPPeer, metadata: {name: tor}, spec: {myASN: 64500, \
                peerASN: 64501, peerAddress: 10.0.0.254}}\n---\n";
    let bare = "{apiVersion: metallb.io/v1beta1, kind: BGPAdvertisement, metadata: {name: all, \
                namespace: metallb-system}}\n---\n";
    for text in [
        metallb_pool("a", "{addresses: [10.9.0.0/24]}") + peer + bare,
        metallb_pool("a", "{addresses: [10.9.0.0/24]}") + peer + &metallb_object("BGPAdvertisement", "{peers: [tor]}"),
        LEGACY_BGP_PEER.to_owned(),
    ] {
        let import = import_text(&text);
        assert_eq!(routes_by_group(&import), json!({"default": null}), "{text}");
        assert!(import.groups[0].spec.remote.is_some(), "{text}");
    }
}

#[test]
fn metallb_node_selectors_move_to_group() {
    let [a, b] = ["a", "b"].map(|rack| json!({"matchLabels": {"rack": rack}}));
    let preferred = json!([{"weight": 10, "preference": b}]);
    let (l2, bgp, nothing) = ("L2Advertisement", "BGPAdvertisement", json!([null, null]));

    for (kind, specs, expected) in [
        (bgp, vec![json!({"nodeSelectors": [a]})], &json!([a, null])),
        (
            bgp,
            vec![json!({"nodeSelectors": [a, {"matchLabels": {"edge": "yes"}}]})],
            &nothing,
        ),
        (
            l2,
            vec![json!({"nodeSelectors": [a], "preferredNodeSelectors": preferred})],
            &json!([a, preferred]),
        ),
        (
            l2,
            vec![json!({"preferredNodeSelectors": [{"weight": 0, "preference": b}]})],
            &nothing,
        ),
    ] {
        let text: String = specs
            .iter()
            .map(|spec| metallb_object(kind, &spec.to_string()))
            .collect();
        let import = import_text(&(metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.9]}") + &text));
        let spec = &import.groups[0].spec;
        assert_eq!(json!([spec.node_selector, spec.preferred_nodes]), *expected, "{text}");
        let is_named = has_remark(&import, "", "only some nodes") || has_remark(&import, "", "preferredNodeSelectors");
        assert_eq!(is_named, *expected == nothing, "{text}");
    }
}

#[test]
fn advertisement_for_all_nodes_overrides_selectors() {
    let limited = bgp_advertisement("{nodeSelectors: [{matchLabels: {rack: a}}]}");
    let import = import_text(&(metallb_pool("a", "{addresses: [10.9.0.0/24]}") + &limited + &bgp_advertisement("{}")));
    assert_eq!(import.groups[0].spec.node_selector, None);
    assert!(!has_remark(&import, "", "only some nodes"), "{:#?}", import.remarks);
}
