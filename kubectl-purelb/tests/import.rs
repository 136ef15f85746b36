//! `import`, on objects of each supported load balancer.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a test may panic"
)]

use kubectl_purelb::commands::import::{build_report, diff_with_cluster};
use kubectl_purelb::documents::InputFiles;
use kubectl_purelb::import::{ImportOptions, ImportResult, import_files, import_objects};
use kubectl_purelb::manifests::CheckedManifests;
use kubectl_purelb::render::{OutputFormat, Report, TextStyle, render_as};
use kubectl_purelb::schema::{KindSchema, SchemaViolations};
use serde_json::{Value, json};

fn default_options() -> ImportOptions {
    ImportOptions {
        balancers: Vec::new(),
        namespace: "purelb".to_owned(),
        subnets: vec!["10.0.0.0/16".parse().unwrap(), "fd00::/64".parse().unwrap()],
        skips_pinning: false,
    }
}

fn parse_objects(text: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn import_text(text: &str) -> ImportResult {
    import_objects(&parse_objects(text), &default_options())
}

/// Each group on a line: name, how, ranges with subnet and aggregation, and the Services that it is for.
fn describe_groups(import: &ImportResult) -> Vec<String> {
    let line = |group: &crds::ServiceGroup| {
        assert!(group.spec.parse().is_ok(), "{group:?}");
        let spec = &group.spec;
        let (kind, pools) = match (&spec.local, &spec.remote) {
            (Some(local), None) => ("local", &local.pools),
            (None, Some(remote)) => ("remote", &remote.pools),
            other => panic!("{other:?}"),
        };
        let ranges = pools.v4pools.iter().chain(&pools.v6pools).flatten();
        let ranges: Vec<String> = ranges
            .map(|pool| {
                let aggregation = pool.aggregation.as_deref().unwrap_or_default();
                format!("{} in {}{}", pool.pool, pool.subnet, aggregation.replace('/', " as /"))
            })
            .collect();

        let mut line = format!(
            "{} {kind}: {}",
            group.metadata.name.as_deref().unwrap(),
            ranges.join(", ")
        );
        if let Some(namespaces) = &spec.namespaces {
            line.push_str(" for ");
            line.push_str(&namespaces.join(", "));
        }
        if spec.enforce_namespaces == Some(true) {
            line += " alone";
        }
        if spec.namespace_default == Some(true) {
            line += " first";
        }
        if let Some(selector) = &spec.service_selector {
            line = format!("{line} with {}", json!(selector));
        }
        if let Some(order) = spec.order {
            line = format!("{line} in place {order}");
        }
        if spec.disabled == Some(true) {
            line += ", disabled";
        }
        line
    };

    import.groups.iter().map(line).collect()
}

fn has_remark(import: &ImportResult, object: &str, part: &str) -> bool {
    import
        .remarks
        .iter()
        .any(|remark| remark.object.contains(object) && remark.message.contains(part))
}

fn metallb_pool(name: &str, spec: &str) -> String {
    format!(
        "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\nmetadata: {{name: {name}, namespace: metallb-system, labels: {{zone: {name}}}}}\nspec: {spec}\n---\n"
    )
}

fn metallb_object(kind: &str, spec: &str) -> String {
    format!(
        "apiVersion: metallb.io/v1beta1\nkind: {kind}\nmetadata: {{name: adv, namespace: metallb-system}}\nspec: {spec}\n---\n"
    )
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn metallb_pools_become_groups() {
    let l2 = || metallb_object("L2Advertisement", "{interfaces: [eth0]}");
    let bgp = |spec: &str| metallb_object("BGPAdvertisement", spec);

    for (name, text, expected, remarks) in [
        (
            "a CIDR, whose last address is given out",
            metallb_pool("a", "{addresses: [10.1.0.0/24]}") + &l2(),
            vec!["default local: 10.1.0.0/24 in 10.1.0.0/23"],
            vec![("IPAddressPool metallb-system/a", "becomes the group default"), ("metallb-system/a", "10.1.0.0/23 is a guess")],
        ),
        (
            "from first to last, in a subnet of the nodes",
            metallb_pool("default", "{addresses: ['10.0.0.1-10.0.0.9', ' 10.0.0.20 - 10.0.0.21 ']}") + &l2(),
            vec!["default local: 10.0.0.1-10.0.0.9 in 10.0.0.0/16, 10.0.0.20-10.0.0.21 in 10.0.0.0/16"],
            vec![],
        ),
        (
            "a CIDR with host bits is its network",
            metallb_pool("default", "{addresses: [10.0.1.10/24]}") + &l2(),
            vec!["default local: 10.0.1.0/24 in 10.0.0.0/16"],
            vec![],
        ),
        (
            "buggy addresses",
            metallb_pool("default", "{avoidBuggyIPs: true, addresses: [10.0.1.0/24, 10.0.2.250-10.0.3.5, 10.0.4.1-10.0.4.9]}") + &l2(),
            vec![
                "default local: 10.0.1.1-10.0.1.254 in 10.0.0.0/16, 10.0.2.250-10.0.2.254 in 10.0.0.0/16, 10.0.3.1-10.0.3.5 in 10.0.0.0/16, \
                 10.0.4.1-10.0.4.9 in 10.0.0.0/16",
            ],
            vec![],
        ),
        (
            "too many pieces without buggy addresses",
            metallb_pool("default", "{avoidBuggyIPs: true, addresses: [10.0.0.0/17]}") + &l2(),
            vec!["default local: 10.0.0.0/17 in 10.0.0.0/16"],
            vec![("metallb-system/default", "more than 64 ranges")],
        ),
        (
            "both families",
            metallb_pool("default", "{addresses: ['10.0.0.1-10.0.0.9', 'fd00::10-fd00::20', 'fd01::/120']}") + &l2(),
            vec!["default local: 10.0.0.1-10.0.0.9 in 10.0.0.0/16, fd00::10-fd00::20 in fd00::/64, fd01::/120 in fd01::/64"],
            vec![],
        ),
        (
            "of those that are open the first by priority is for who asks for nothing",
            metallb_pool("b", "{addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {priority: 20}}")
                + &metallb_pool("c", "{addresses: [10.0.2.1-10.0.2.9], serviceAllocation: {priority: 10}}")
                + &metallb_pool("a", "{addresses: [10.0.3.1-10.0.3.9]}")
                + &l2(),
            vec![
                "b local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 in place 2",
                "default local: 10.0.2.1-10.0.2.9 in 10.0.0.0/16 in place 1",
                "a local: 10.0.3.1-10.0.3.9 in 10.0.0.0/16 in place 3",
            ],
            vec![("metallb-system/c", "c becomes the group default")],
        ),
        (
            "one that was given to nobody who did not ask is not called default",
            metallb_pool("default", "{autoAssign: false, addresses: [10.0.1.1-10.0.1.9]}") + &l2(),
            vec!["default-pool local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"],
            vec![("metallb-system/default", "its group is called default-pool")],
        ),
        (
            "namespaces, of which one has two pools",
            metallb_pool("a", "{addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {priority: 5, namespaces: [shop, web]}}")
                + &metallb_pool("b", "{addresses: [10.0.2.1-10.0.2.9], serviceAllocation: {priority: 9, namespaces: [shop]}}")
                + &l2(),
            vec![
                "a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 for shop, web in place 1",
                "b local: 10.0.2.1-10.0.2.9 in 10.0.0.0/16 for shop in place 2",
            ],
            vec![("metallb-system/a", "enforceNamespaces")],
        ),
        (
            "selectors of Services and namespaces",
            metallb_pool(
                "a",
                "{addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {serviceSelectors: [{matchLabels: {app: x}}], namespaceSelectors: [{matchLabels: {x: y}}]}}",
            ) + &l2(),
            vec!["a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"],
            vec![("a", "serviceSelectors"), ("a", "namespaceSelectors")],
        ),
        (
            "one selector of Services",
            metallb_pool("a", "{addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {serviceSelectors: [{matchLabels: {app: x}}]}}") + &l2(),
            vec![r#"a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 with {"matchLabels":{"app":"x"}}"#],
            vec![],
        ),
        (
            "BGP, with an aggregation",
            metallb_pool("a", "{addresses: [192.0.2.0/24]}") + &bgp("{aggregationLength: 26, localPref: 100, communities: ['1:2']}"),
            vec!["default remote: 192.0.2.0/24 in 192.0.2.0/23 as /26"],
            vec![],
        ),
        (
            "BGP for one pool by name, L2 for another by label, none for the third",
            metallb_pool("a", "{addresses: [10.0.1.1-10.0.1.9], autoAssign: false}")
                + &metallb_pool("b", "{addresses: [198.51.100.1-198.51.100.9], autoAssign: false}")
                + &metallb_pool("c", "{addresses: [10.0.3.1-10.0.3.9], autoAssign: false}")
                + &metallb_object("L2Advertisement", "{ipAddressPoolSelectors: [{matchLabels: {zone: a}}]}")
                + &bgp("{ipAddressPools: [b]}"),
            vec![
                "a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16",
                "b remote: 198.51.100.1-198.51.100.9 in 198.51.100.0/24 as /32",
                "c local: 10.0.3.1-10.0.3.9 in 10.0.0.0/16",
            ],
            vec![("metallb-system/c", "no L2Advertisement"), ("L2Advertisement", "it names no interfaces")],
        ),
        (
            "advertisements select Services and prefer nodes",
            metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.9]}")
                + &metallb_object("L2Advertisement", "{serviceSelectors: [{matchLabels: {a: b}}], preferredNodeSelectors: [{weight: 1}]}")
                + &bgp("{serviceSelectors: [{matchLabels: {a: c}}]}"),
            vec!["default local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"],
            vec![("L2Advertisement", "serviceSelectors"), ("L2Advertisement", "preferredNodeSelectors"), ("BGPAdvertisement", "serviceSelectors")],
        ),
        (
            "both kinds for one",
            metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.9]}") + &l2() + &bgp("{nodeSelectors: [{matchLabels: {rack: a}}]}"),
            vec!["default local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"],
            vec![("metallb-system/default", "by L2 and by BGP"), ("BGPAdvertisement", "only some nodes")],
        ),
        (
            "what does not read is left out",
            metallb_pool("default", "{addresses: [10.0.1.9-10.0.1.1, nonsense, 10.0.1.1-fd00::1, 10.0.1.77, 10.0.0.0/40]}") + &metallb_pool("b", "{addresses: [x]}") + &l2(),
            vec!["default local: 10.0.1.77 in 10.0.0.0/16"],
            vec![
                ("default", "10.0.1.9-10.0.1.1 is left out: invalid IP range"),
                ("default", "nonsense is left out"),
                ("default", "different families"),
                ("default", "10.0.0.0/40 is left out"),
                ("metallb-system/b", "its range x is left out"),
            ],
        ),
        (
            "ranges that overlap inside, and with another",
            metallb_pool("a", "{addresses: [10.0.1.1-10.0.1.9, 10.0.1.5-10.0.1.20], autoAssign: false}")
                + &metallb_pool("b", "{addresses: [10.0.2.1-10.0.2.9], autoAssign: false}")
                + &metallb_pool("c", "{addresses: [10.0.2.5], autoAssign: false}")
                + &l2(),
            vec!["b local: 10.0.2.1-10.0.2.9 in 10.0.0.0/16", "c local: 10.0.2.5 in 10.0.0.0/16"],
            vec![("metallb-system/a", "overlap; take the common addresses out of one; it is left out"), ("metallb-system/c", "overlaps")],
        ),
        (
            "a peer, a community and a profile",
            "apiVersion: metallb.io/v1beta2\nkind: BGPPeer\nmetadata: {name: tor, namespace: metallb-system}\nspec: {myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.254, bfdProfile: quick, nodeSelectors: [{matchLabels: {rack: a}}]}\n---\n".to_owned()
                + &metallb_object("Community", "{communities: [{name: x, value: '1:2'}]}") + &metallb_object("BFDProfile", "{}"),
            vec![],
            vec![("BGPPeer metallb-system/tor", "its BFD profile quick is not in the input")],
        ),
        (
            "the ConfigMap of 0.12",
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: config, namespace: metallb-system}\ndata:\n  config: |\n    peers: [{peer-address: 10.0.0.254, my-asn: 64500, peer-asn: 64501}]\n    bgp-communities: {x: '1:2'}\n    address-pools:\n    - {name: My_Pool, protocol: layer2, addresses: [10.0.1.0/24], avoid-buggy-ips: true, auto-assign: false}\n    - {name: routed, protocol: bgp, addresses: [192.0.2.1-192.0.2.9], bgp-advertisements: [{aggregation-length: 32}, {aggregation-length: 24}]}\n".to_owned(),
            vec![
                "my-pool local: 10.0.1.1-10.0.1.254 in 10.0.0.0/16",
                "default remote: 192.0.2.1-192.0.2.9 in 192.0.2.0/24 as /32",
            ],
            vec![("peer 10.0.0.254", "it becomes a neighbor")],
        ),
        (
            "a ConfigMap that is no YAML",
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: config, namespace: metallb-system}\ndata: {config: 'address-pools: [}'}\n".to_owned(),
            vec![],
            vec![("ConfigMap metallb-system/config", "is not valid YAML")],
        ),
    ] {
        let import = import_text(&text);
        assert_eq!(describe_groups(&import), expected, "{name}: {:#?}", import.remarks);
        for (object, part) in remarks {
            assert!(has_remark(&import, object, part), "{name}: {part}: {:#?}", import.remarks);
        }
    }
}

#[test]
fn kube_vip_pools_become_groups() {
    let config = |data: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: kubevip, namespace: kube-system}}\ndata: {data}\n---\n"
        )
    };
    let daemonset = |env: &str| {
        format!(
            "apiVersion: apps/v1\nkind: DaemonSet\nmetadata: {{name: kube-vip-ds, namespace: kube-system}}\nspec: {{template: {{spec: {{containers: [{{image: 'ghcr.io/kube-vip/kube-vip:v1', env: {env}}}]}}}}}}\n---\n"
        )
    };

    for (name, text, expected, remarks) in [
        (
            "ranges for all and for a namespace",
            config("{range-global: '10.0.0.1-10.0.0.9,10.0.0.20-10.0.0.21', cidr-shop: 10.0.1.0/29}"),
            vec![
                "default local: 10.0.0.1-10.0.0.9 in 10.0.0.0/16, 10.0.0.20-10.0.0.21 in 10.0.0.0/16",
                "shop local: 10.0.1.1-10.0.1.7 in 10.0.0.0/16 for shop alone",
            ],
            vec![],
        ),
        (
            "ends left out, both families, and what has no equivalent",
            config(
                "{cidr-global: '10.0.1.0/29,fd00::/120', skip-end-ips-in-cidr: 'true', search-order: desc, interface-shop: eth1, allow-share-shop: 'true'}",
            ),
            vec!["default local: 10.0.1.1-10.0.1.6 in 10.0.0.0/16, fd00::/120 in fd00::/64"],
            vec![
                ("search-order", "lowest"),
                ("interface-shop", "LBNodeAgent"),
                ("allow-share-shop", "allow-shared-ip"),
            ],
        ),
        (
            "DHCP and nonsense",
            config("{cidr-global: 0.0.0.0/32, cidr-shop: x}"),
            vec![],
            vec![("cidr-global", "DHCP"), ("cidr-shop", "its range x is left out")],
        ),
        (
            "BGP",
            config("{range-global: 192.0.2.1-192.0.2.9}")
                + &daemonset(
                    "[{name: svc_enable, value: 'true'}, {name: bgp_enable, value: 'true'}, {name: bgp_as, value: '64500'}, {name: bgp_peeraddress, value: 10.0.0.254}, {name: bgp_peeras, value: '64501'}, {name: cp_enable, value: 'true'}]",
                ),
            vec!["default remote: 192.0.2.1-192.0.2.9 in 192.0.2.0/24 as /32"],
            vec![("kube-vip-ds", "it becomes a neighbor"), ("kube-vip-ds", "svc_enable")],
        ),
    ] {
        let import = import_text(&text);
        assert_eq!(describe_groups(&import), expected, "{name}: {:#?}", import.remarks);
        for (object, part) in remarks {
            assert!(
                has_remark(&import, object, part),
                "{name}: {part}: {:#?}",
                import.remarks
            );
        }
    }

    let import = import_text(&daemonset(
        "[{name: svc_enable, value: 'true'}, {name: vip_interface, value: ens18.100}]",
    ));
    assert_eq!(import.agents.len(), 1);
    assert_eq!(
        import.agents[0].spec.local.as_ref().unwrap().local_interface(),
        "^(ens18\\.100)$"
    );
}

#[test]
fn cilium_pools_become_groups() {
    let object = |kind: &str, name: &str, spec: &str| {
        format!("apiVersion: cilium.io/v2alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {spec}\n---\n")
    };
    let policy = |spec: &str| object("CiliumL2AnnouncementPolicy", "l2", spec);
    let routes = || {
        object(
            "CiliumBGPAdvertisement",
            "bgp",
            "{advertisements: [{advertisementType: Service, service: {addresses: [LoadBalancerIP]}}]}",
        )
    };

    for (name, text, expected, remarks) in [
        (
            "blocks of every form",
            object(
                "CiliumLoadBalancerIPPool",
                "blue",
                "{allowFirstLastIPs: 'No', blocks: [{cidr: 10.0.1.0/29}, {start: 10.0.2.1, stop: 10.0.2.9}, {start: 10.0.3.7}, {stop: 10.0.4.1}]}",
            ) + &policy("{interfaces: ['^eth[0-9]+'], loadBalancerIPs: true}"),
            vec![
                "default local: 10.0.1.1-10.0.1.6 in 10.0.0.0/16, 10.0.2.1-10.0.2.9 in 10.0.0.0/16, 10.0.3.7 in 10.0.0.0/16",
            ],
            vec![
                ("CiliumLoadBalancerIPPool blue", "neither cidr nor start"),
                ("Cilium", "as long as it has pools"),
            ],
        ),
        (
            "by namespace, by label, and disabled",
            object(
                "CiliumLoadBalancerIPPool",
                "a",
                "{blocks: [{cidr: 10.0.1.0/29}], serviceSelector: {matchLabels: {io.kubernetes.service.namespace: shop}}}",
            ) + &object(
                "CiliumLoadBalancerIPPool",
                "b",
                "{blocks: [{cidr: 10.0.2.0/29}], serviceSelector: {matchExpressions: [{key: color, operator: In, values: [red]}]}}",
            ) + &object(
                "CiliumLoadBalancerIPPool",
                "c",
                "{disabled: true, cidrs: [{cidr: 10.0.3.0/29}]}",
            ) + &policy("{externalIPs: true, loadBalancerIPs: true, serviceSelector: {matchLabels: {a: b}}}"),
            vec![
                "a local: 10.0.1.0/29 in 10.0.0.0/16 for shop in place 1",
                r#"b local: 10.0.2.0/29 in 10.0.0.0/16 with {"matchExpressions":[{"key":"color","operator":"In","values":["red"]}]} in place 2"#,
                "c local: 10.0.3.0/29 in 10.0.0.0/16, disabled",
            ],
            vec![
                ("IPPool a", "enforceNamespaces"),
                ("IPPool b", "serviceSelector"),
                ("l2", "externalIPs"),
                ("l2", "serviceSelector"),
            ],
        ),
        (
            "BGP, with the peers of the new and of the old control plane",
            object(
                "CiliumLoadBalancerIPPool",
                "a",
                "{blocks: [{cidr: 192.0.2.0/29}, {cidr: 'fd05::/120'}]}",
            ) + &routes()
                + &object(
                    "CiliumBGPClusterConfig",
                    "new",
                    "{bgpInstances: [{localASN: 64500, peers: [{peerAddress: 10.0.0.254, peerASN: 64501}]}]}",
                )
                + &object(
                    "CiliumBGPPeeringPolicy",
                    "old",
                    "{nodeSelector: {matchLabels: {rack: a}}, virtualRouters: [{localASN: 64502, serviceSelector: {}, neighbors: [{peerAddress: 10.0.0.253/32, peerASN: 64503}]}]}",
                )
                + &object("CiliumBGPPeerConfig", "cfg", "{}"),
            vec!["default remote: 192.0.2.0/29 in 192.0.2.0/24 as /32, fd05::/120 in fd05::/64 as /128"],
            vec![
                ("new, peer 10.0.0.254", "it becomes a neighbor"),
                ("old, peer 10.0.0.253", "it becomes a neighbor"),
            ],
        ),
        (
            "announced by nobody, and by both",
            object("CiliumLoadBalancerIPPool", "a", "{blocks: [{cidr: 10.0.1.0/29}]}"),
            vec!["default local: 10.0.1.0/29 in 10.0.0.0/16"],
            vec![("IPPool a", "were not announced")],
        ),
    ] {
        let import = import_text(&text);
        assert_eq!(describe_groups(&import), expected, "{name}: {:#?}", import.remarks);
        for (object, part) in remarks {
            assert!(
                has_remark(&import, object, part),
                "{name}: {part}: {:#?}",
                import.remarks
            );
        }
    }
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

    let racks =
        "{nodeSelectors: [{matchLabels: {rack: a}}, {matchExpressions: [{key: rack, operator: In, values: [b]}]}]}";
    assert_eq!(
        agents(&l2(racks)),
        [
            json!(["default", {"local": {}, "nodeSelector": {"matchLabels": {"rack": "a"}}}]),
            json!(["default-2", {"local": {}, "nodeSelector": {"matchExpressions": [{"key": "rack", "operator": "In", "values": ["b"]}]}}]),
        ]
    );

    let several = l2("{interfaces: [eth0]}") + &l2("{interfaces: [eth1]}");
    assert_eq!(agents(&several), Vec::<Value>::new());
    assert!(has_remark(
        &import_text(&several),
        "L2Advertisement",
        "Write one for each kind of node"
    ));

    let invalid = "apiVersion: cilium.io/v2alpha1\nkind: CiliumL2AnnouncementPolicy\nmetadata: {name: l2}\nspec: {loadBalancerIPs: true, interfaces: ['eth(']}\n";
    assert_eq!(agents(invalid), Vec::<Value>::new());
    assert!(has_remark(
        &import_text(invalid),
        "CiliumL2AnnouncementPolicy l2",
        "cannot be translated"
    ));
}

fn service_manifest(name: &str, annotations: &str, spec: &str, ips: &[&str]) -> String {
    let ips: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip})).collect();
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: web, annotations: {annotations}}}\nspec: {{type: LoadBalancer, ports: [{{port: 80}}]{spec}}}\nstatus: {{loadBalancer: {{ingress: {}}}}}\n---\n",
        Value::from(ips)
    )
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn services_are_pinned_to_current_addresses() {
    let pools = || {
        metallb_pool("first", "{addresses: [10.0.1.1-10.0.1.99, 'fd00::1-fd00::99']}")
            + &metallb_pool("dmz", "{addresses: [10.0.2.1-10.0.2.99], autoAssign: false}")
            + &metallb_pool(
                "web",
                "{addresses: [10.0.3.1-10.0.3.9], serviceAllocation: {namespaces: [web]}}",
            )
            + &metallb_object("L2Advertisement", "{interfaces: [eth0]}")
    };

    for (name, text, expected, remarks) in [
        (
            "named no pool",
            service_manifest("s", "{metallb.io/ip-allocated-from-pool: first}", "", &["10.0.1.7"]),
            json!({"purelb.io/addresses": "10.0.1.7", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "named the pool that has another name here",
            service_manifest("s", "{metallb.universe.tf/address-pool: first}", "", &["10.0.1.7", "fd00::7"]),
            json!({"purelb.io/addresses": "10.0.1.7,fd00::7", "purelb.io/allocated-by": "PureLB", "purelb.io/service-group": "default"}),
            vec![],
        ),
        (
            "got its address from a pool that it does not name",
            service_manifest("s", "{}", "", &["10.0.2.7"]),
            json!({"purelb.io/addresses": "10.0.2.7", "purelb.io/allocated-by": "PureLB", "purelb.io/service-group": "dmz"}),
            vec![],
        ),
        (
            "from its namespace's own",
            service_manifest("s", "{}", "", &["10.0.3.7"]),
            json!({"purelb.io/addresses": "10.0.3.7", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "insists, and has nothing yet",
            service_manifest("s", "{metallb.io/loadBalancerIPs: '10.0.1.8, fd00::8'}", "", &[]),
            json!({"purelb.io/addresses": "10.0.1.8,fd00::8"}),
            vec![],
        ),
        (
            "insists on another",
            service_manifest("s", "{metallb.io/loadBalancerIPs: 10.0.1.8}", "", &["10.0.1.7"]),
            json!({"purelb.io/addresses": "10.0.1.8", "purelb.io/allocated-by": "PureLB"}),
            vec![("web/s", "requests 10.0.1.8 but has 10.0.1.7")],
        ),
        (
            "spec.loadBalancerIP, as kube-vip writes it",
            service_manifest("s", "{kube-vip.io/loadbalancerIPs: 10.0.1.8, kube-vip.io/vipHost: node1}", ", loadBalancerIP: 10.0.1.8", &["10.0.1.8"]),
            json!({"purelb.io/addresses": "10.0.1.8", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "traffic policy Local",
            service_manifest("s", "{}", ", externalTrafficPolicy: Local", &["10.0.1.8"]),
            json!({"purelb.io/addresses": "10.0.1.8", "purelb.io/allocated-by": "PureLB", "purelb.io/allow-local": ""}),
            vec![],
        ),
        (
            "Cilium's words",
            service_manifest("s", "{lbipam.cilium.io/ips: 10.0.1.8, lbipam.cilium.io/sharing-key: k, lbipam.cilium.io/sharing-cross-namespace: '*'}", "", &[]),
            json!({"purelb.io/addresses": "10.0.1.8", "purelb.io/allow-shared-ip": "k", "purelb.io/allow-shared-ip-namespaces": "*"}),
            vec![],
        ),
        (
            "older words of Cilium's",
            service_manifest("s", "{io.cilium/lb-ipam-ips: 10.0.1.8, io.cilium/lb-ipam-sharing-key: k}", "", &[]),
            json!({"purelb.io/addresses": "10.0.1.8", "purelb.io/allow-shared-ip": "k"}),
            vec![],
        ),
        (
            "two of a family",
            service_manifest("s", "{}", "", &["10.0.1.8", "10.0.1.9"]),
            json!({"purelb.io/addresses": "10.0.1.8,10.0.1.9", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "of two pools",
            service_manifest("s", "{}", "", &["10.0.1.8", "10.0.2.9"]),
            json!({"purelb.io/addresses": "10.0.1.8,10.0.2.9", "purelb.io/allocated-by": "PureLB", "purelb.io/service-group": "default,dmz"}),
            vec![],
        ),
        (
            "an address of no pool",
            service_manifest("s", "{metallb.io/address-pool: dmz}", "", &["10.9.9.9"]),
            json!({"purelb.io/service-group": "dmz"}),
            vec![("web/s", "10.9.9.9, which is in none of these pools")],
        ),
        ("another's altogether", service_manifest("s", "{}", "", &["203.0.113.9"]), json!(null), vec![]),
        (
            "that does not read",
            service_manifest("s", "{a: true}", "", &["10.0.1.7"]),
            json!(null),
            vec![("Service web/s", "cannot be parsed: metadata.annotations.a must be a string")],
        ),
        ("of a cloud", service_manifest("s", "{}", "", &[]), json!(null), vec![]),
        (
            "another class",
            service_manifest("s", "{}", ", loadBalancerClass: metallb.io/metallb", &["10.0.1.7"]),
            json!(null),
            vec![("web/s", "kubectl purelb move web/s replaces the class"), ("web/s", "add it to the chart's loadBalancerClasses")],
        ),
        (
            "another class, which is served here",
            service_manifest("s", "{}", ", loadBalancerClass: metallb.io/metallb", &["10.0.1.7"]).replace(
                "status: {",
                "status: {conditions: [{type: purelb.io/Served, status: 'True', reason: LoadBalancerClass, message: metallb.io/metallb by the installation in namespace purelb, lastTransitionTime: '2026-01-01T00:00:00Z'}], ",
            ),
            json!({"purelb.io/addresses": "10.0.1.7", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "DHCP",
            service_manifest("s", "{kube-vip.io/loadbalancerIPs: 0.0.0.0}", "", &[]),
            json!(null),
            vec![("web/s", "DHCP")],
        ),
        (
            "two annotations for one thing",
            service_manifest("s", "{metallb.io/loadBalancerIPs: 10.0.1.8, metallb.universe.tf/loadBalancerIPs: 10.0.1.9}", "", &[]),
            json!({"purelb.io/addresses": "10.0.1.8"}),
            vec![("web/s", "metallb.universe.tf/loadBalancerIPs is left out")],
        ),
        (
            "nonsense, unknown words and an unknown pool",
            service_manifest("s", "{metallb.io/loadBalancerIPs: x, metallb.io/what: v, metallb.io/address-pool: z, kube-vip.io/serviceInterface: eth1}", "", &[]),
            json!(null),
            vec![("web/s", "not a list of addresses: x"), ("web/s", "metallb.io/what has no equivalent"), ("web/s", "pool z, which does not exist"), ("web/s", "kube-vip.io/serviceInterface is eth1")],
        ),
        (
            "ours already",
            "apiVersion: v1\nkind: Service\nmetadata: {name: s, namespace: web}\nspec: {type: LoadBalancer, ports: [{port: 80}]}\nstatus: {loadBalancer: {ingress: [{ip: 10.0.1.7}]}, conditions: [{type: purelb.io/Granted, status: 'True', reason: Local, message: 10.0.1.7 from default, lastTransitionTime: '2026-01-01T00:00:00Z'}]}\n".to_owned(),
            json!(null),
            vec![],
        ),
        (
            "said in our words before",
            service_manifest("s", "{purelb.io/service-group: dmz, purelb.io/addresses: 10.0.2.7, purelb.io/allocated-by: PureLB, metallb.io/address-pool: first}", "", &["10.0.2.7"]),
            json!(null),
            vec![],
        ),
        (
            "at a node's address",
            "apiVersion: v1\nkind: Node\nmetadata: {name: n}\nstatus: {addresses: [{type: InternalIP, address: 10.0.0.7}]}\n---\napiVersion: apps/v1\nkind: DaemonSet\nmetadata: {name: svclb-s-1, namespace: kube-system}\n---\n".to_owned()
                + &service_manifest("s", "{}", "", &["10.0.0.7"]),
            json!(null),
            vec![("K3s' servicelb", "--disable=servicelb")],
        ),
    ] {
        let import = import_text(&(pools() + &text));
        let actual = import.services.first().map(|service| &service.annotations);
        assert_eq!(json!(actual), expected, "{name}: {:#?}", import.remarks);
        for (object, part) in remarks {
            assert!(has_remark(&import, object, part), "{name}: {part}: {:#?}", import.remarks);
        }
    }

    let unpinned = ImportOptions {
        skips_pinning: true,
        ..default_options()
    };
    let import = import_objects(
        &parse_objects(&(pools() + &service_manifest("s", "{}", "", &["10.0.2.7"]))),
        &unpinned,
    );
    assert_eq!(
        json!(import.services[0].annotations),
        json!({"purelb.io/allocated-by": "PureLB", "purelb.io/service-group": "dmz"})
    );
}

#[test]
fn shared_address_stays_shared() {
    let in_shop = |text: String| text.replace("namespace: web", "namespace: shop");
    let text = metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.99]}")
        + &service_manifest("a", "{metallb.io/allow-shared-ip: k}", "", &["10.0.1.7"])
        + &in_shop(service_manifest(
            "b",
            "{metallb.io/allow-shared-ip: k}",
            "",
            &["10.0.1.7"],
        ))
        + &service_manifest("c", "{}", "", &["10.0.1.8"])
        + &service_manifest("d", "{}", "", &["10.0.1.8"]);
    let import = import_text(&text);
    let sharing_of = |name: &str| {
        let mut services = import.services.iter();
        let annotations = &services.find(|service| service.name == name).unwrap().annotations;
        let get = |key: &str| annotations.get(key).cloned();
        (
            get("purelb.io/allow-shared-ip"),
            get("purelb.io/allow-shared-ip-namespaces"),
        )
    };

    assert_eq!(sharing_of("a"), (Some("k".to_owned()), Some("shop".to_owned())));
    assert_eq!(sharing_of("b"), (Some("k".to_owned()), Some("web".to_owned())));
    assert_eq!(sharing_of("c"), (Some("shared-10.0.1.8".to_owned()), None));
    assert_eq!(sharing_of("d"), (Some("shared-10.0.1.8".to_owned()), None));
}

#[test]
fn group_names_stay_unique_across_balancers() {
    let text = metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.9]}")
        + "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: kubevip, namespace: kube-system}\ndata: {range-global: 10.0.2.1-10.0.2.9}\n";
    assert_eq!(
        describe_groups(&import_text(&text)),
        [
            "default local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 in place 2",
            "default-2 local: 10.0.2.1-10.0.2.9 in 10.0.0.0/16 in place 1"
        ]
    );

    // An existing group `default` keeps its name.
    let existing_default = "---\napiVersion: purelb.io/v2\nkind: ServiceGroup\nmetadata: {name: default, namespace: purelb}\nspec: {local: {v4pool: {pool: 10.0.9.1, subnet: 10.0.0.0/16}}}\n";
    assert_eq!(
        describe_groups(&import_text(
            &(metallb_pool("a", "{addresses: [10.0.1.1-10.0.1.9]}") + existing_default)
        )),
        ["a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"]
    );

    let kube_vip_only = ImportOptions {
        balancers: vec![kubectl_purelb::import::SourceBalancer::KubeVip],
        ..default_options()
    };
    assert_eq!(
        describe_groups(&import_objects(&parse_objects(&text), &kube_vip_only)),
        ["default local: 10.0.2.1-10.0.2.9 in 10.0.0.0/16"]
    );
}

#[test]
fn output_parses_and_second_import_has_no_diff() {
    let text = metallb_pool("first", "{addresses: [10.0.1.1-10.0.1.99]}")
        + &metallb_object("L2Advertisement", "{interfaces: [eth0]}")
        + &service_manifest("s", "{metallb.io/allow-shared-ip: \"it's: one\"}", "", &["10.0.1.7"]);
    let existing = parse_objects(&text);
    let result = build_report(&import_text(&text));
    let yaml = render_as(&result, OutputFormat::Table, TextStyle::default()).unwrap();

    assert!(yaml.starts_with("# Apply with: kubectl apply --server-side"), "{yaml}");
    assert!(yaml.contains("\n# IPAddressPool metallb-system/first: "), "{yaml}");
    let files = CheckedManifests::from_documents(&InputFiles::from_text(&yaml).unwrap());
    assert_eq!(
        (files.groups.len(), files.agent_configs.len(), files.services.len()),
        (1, 1, 0)
    );

    for format in [OutputFormat::Yaml, OutputFormat::Json] {
        let list = parse_objects(&render_as(&result, format, TextStyle::default()).unwrap()).remove(0);
        let items = list["items"].as_array().unwrap();
        assert!(items.iter().all(|item| item["apiVersion"] == "purelb.io/v2"), "{list}");
        assert_eq!(list["services"][0]["annotations"]["purelb.io/addresses"], "10.0.1.7");
    }

    assert_eq!(
        result.annotate_script(),
        "kubectl annotate --overwrite service/s --namespace=web purelb.io/addresses=10.0.1.7 purelb.io/allocated-by=PureLB \
         'purelb.io/allow-shared-ip=it'\\''s: one'\n"
    );
    assert_eq!(
        result.object_names(),
        [
            "servicegroup/purelb/default",
            "lbnodeagent/purelb/default",
            "service/web/s"
        ]
    );

    let output = render_as(
        &diff_with_cluster(&result, &existing),
        OutputFormat::Table,
        TextStyle::default(),
    )
    .unwrap();
    assert_eq!(
        output,
        "+ ServiceGroup/purelb/default
  + spec.local.v4pools: [{\"pool\":\"10.0.1.1-10.0.1.99\",\"subnet\":\"10.0.0.0/16\"}]
+ LBNodeAgent/purelb/default
  + spec.local.localInterface: \"^(eth0)$\"
~ Service/web/s
  + metadata.annotations[purelb.io/addresses]: \"10.0.1.7\"
  + metadata.annotations[purelb.io/allocated-by]: \"PureLB\"
  + metadata.annotations[purelb.io/allow-shared-ip]: \"it's: one\"
"
    );
    let mut after = parse_objects(&yaml);
    after.extend(existing);
    let annotations = import_text(&text).services.remove(0).annotations;
    after.last_mut().unwrap()["metadata"]["annotations"] = json!(annotations);
    // A second import changes nothing.
    let result = build_report(&import_objects(&after, &default_options()));
    let output = render_as(
        &diff_with_cluster(&result, &after),
        OutputFormat::Table,
        TextStyle::default(),
    )
    .unwrap();
    assert_eq!(output, "no difference\n");
}

/// The line endings of all YAML parsers.
const LINE_ENDINGS: [&str; 6] = ["\n", "\r", "\r\n", "\u{85}", "\u{2028}", "\u{2029}"];

fn is_sanitized(text: &str) -> bool {
    text.split('\n')
        .all(|line| matches!(crds::event::line(line), std::borrow::Cow::Borrowed(_)))
}

#[test]
fn untrusted_text_cannot_inject_yaml() {
    let pools = metallb_pool("first", "{addresses: [10.0.1.1-10.0.1.99]}")
        + &metallb_object("L2Advertisement", "{interfaces: [eth0]}");
    let config = |config: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "config", "namespace": "metallb-system"}, "data": config});

    for end in LINE_ENDINGS {
        let hostile = [
            "x",
            "---",
            "apiVersion: v1",
            "kind: ConfigMap",
            "metadata: {name: injected}",
            "#\u{1b}[2J\u{202e}",
        ]
        .join(end);
        let service = |key: &str| {
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s", "namespace": "web", "annotations": {key: hostile}},
                "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}, "status": {"loadBalancer": {"ingress": [{"ip": "10.0.1.7"}]}}})
        };

        let keys = [
            "metallb.io/address-pool",
            "metallb.universe.tf/address-pool",
            "metallb.io/loadBalancerIPs",
            "metallb.io/allow-shared-ip",
            "metallb.io/unknown",
            "kube-vip.io/loadbalancerIPs",
            "kube-vip.io/serviceInterface",
            "lbipam.cilium.io/ips",
            "lbipam.cilium.io/sharing-key",
            "lbipam.cilium.io/sharing-cross-namespace",
        ];
        let mut written: Vec<Value> = keys.iter().map(|key| service(key)).collect();
        written.push(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": hostile, "namespace": hostile},
            "spec": {"type": "LoadBalancer", "loadBalancerClass": hostile}, "status": {"loadBalancer": {"ingress": [{"ip": "10.0.1.7"}]}}}));
        written.push(config(json!({"config": json!({"address-pools": [{"name": hostile, "protocol": "layer2", "addresses": [hostile, "10.0.2.1-10.0.2.9"]}],
            "peers": [{"peer-address": hostile, "my-asn": hostile}]}).to_string()})));
        written.push(config(json!({"config": format!("address-pools: [}} {hostile}")})));
        written.push(
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "kubevip", "namespace": "kube-system"},
            "data": {format!("cidr-{hostile}"): hostile, hostile.clone(): hostile, "range-shop": "10.0.3.1-10.0.3.9"}}),
        );

        for object in written {
            let mut objects = parse_objects(&pools);
            objects.push(object.clone());
            let import = import_objects(&objects, &default_options());
            let result = build_report(&import);
            assert!(!result.is_empty());
            for format in [
                OutputFormat::Table,
                OutputFormat::Yaml,
                OutputFormat::Json,
                OutputFormat::Name,
            ] {
                let text = render_as(&result, format, TextStyle::default()).unwrap();
                assert!(is_sanitized(&text), "{object}: {text:?}");
                if format == OutputFormat::Table {
                    let parsed: Vec<Value> =
                        serde_saphyr::from_multiple(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
                    let kinds = parsed.iter().map(|object| object["kind"].as_str().unwrap_or_default());
                    let known = ["ServiceGroup", "LBNodeAgent", ""];
                    assert!(kinds.into_iter().all(|kind| known.contains(&kind)), "{object}: {text}");
                }
            }
            let commands = result.annotate_script();
            assert!(is_sanitized(&commands), "{commands:?}");
            assert_eq!(commands.lines().count(), import.services.len(), "{commands:?}");
            let difference = render_as(
                &diff_with_cluster(&result, &[]),
                OutputFormat::Table,
                TextStyle::default(),
            )
            .unwrap();
            assert!(is_sanitized(&difference), "{difference:?}");
            for remark in &import.remarks {
                assert!(
                    is_sanitized(&remark.to_string()) && !remark.to_string().contains('\n'),
                    "{remark:?}"
                );
            }
        }
    }
}

#[test]
fn only_controller_namespaces_are_trusted() {
    let binding = |name: &str, namespace: &str| {
        format!(
            "apiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRoleBinding\nmetadata: {{name: '{name}'}}\nsubjects: [{{kind: ServiceAccount, name: controller, namespace: {namespace}}}]\n---\n"
        )
    };
    let config = |namespace: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: config, namespace: {namespace}}}\ndata: {{config: 'address-pools: [{{name: default, protocol: layer2, addresses: [10.0.1.1-10.0.1.9]}}]'}}\n---\n"
        )
    };
    let kube_vip = |namespace: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: kubevip, namespace: {namespace}}}\ndata: {{range-global: 10.0.1.1-10.0.1.9}}\n---\n"
        )
    };
    let daemonset = |namespace: &str| {
        format!(
            "apiVersion: apps/v1\nkind: DaemonSet\nmetadata: {{name: kube-vip-ds, namespace: {namespace}}}\nspec: {{template: {{spec: {{containers: [{{image: kube-vip, env: [{{name: svc_enable, value: 'true'}}, {{name: vip_interface, value: eth9}}]}}]}}}}}}\n---\n"
        )
    };
    let in_untrusted_namespace = |text: String| text.replace("metallb-system", "evil");

    for (name, text, count, ignored) in [
        ("the usual namespace", config("metallb-system"), 1, None),
        ("another one", config("evil"), 0, Some("ConfigMap evil/config")),
        (
            "one that its binding names",
            binding("lb-metallb:controller", "lb") + &config("lb"),
            1,
            None,
        ),
        (
            "not where its binding names another",
            binding("metallb:controller", "lb") + &config("metallb-system"),
            0,
            Some("metallb-system/config"),
        ),
        (
            "a binding of something else",
            binding("shop:controller", "evil") + &config("evil"),
            0,
            Some("evil/config"),
        ),
        (
            "pools of another namespace",
            in_untrusted_namespace(metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.9]}")),
            0,
            Some("IPAddressPool evil/default"),
        ),
        ("kube-vip's usual namespace", kube_vip("kube-system"), 1, None),
        ("another one of kube-vip", kube_vip("evil"), 0, Some("evil/kubevip")),
        (
            "that kube-vip's binding names",
            binding("system:kube-vip-cloud-controller-binding", "vip") + &kube_vip("vip"),
            1,
            None,
        ),
        (
            "a DaemonSet with kube-vip's image",
            daemonset("evil"),
            0,
            Some("DaemonSet evil/kube-vip-ds"),
        ),
        ("its own DaemonSet", daemonset("kube-system"), 1, None),
        (
            "a file without namespaces",
            config("evil").replace(", namespace: evil", ""),
            1,
            None,
        ),
    ] {
        let import = import_text(&text);
        assert_eq!(import.groups.len() + import.agents.len(), count, "{name}: {import:?}");
        let is_ignored = |object: &str| has_remark(&import, object, "ignored");
        assert!(ignored.is_none_or(is_ignored), "{name}: {:#?}", import.remarks);
        assert_eq!(
            has_remark(&import, "", "ignored"),
            ignored.is_some(),
            "{name}: {:#?}",
            import.remarks
        );
    }
}

const POOLS_SELECTED_BY_EXPRESSION: &str = "
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: office, namespace: metallb-system, labels: {reach: lan}}, spec: {addresses: [192.168.40.10-192.168.40.50]}}
---
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: public, namespace: metallb-system, labels: {reach: wan}}, spec: {addresses: [203.0.113.64/27], autoAssign: false}}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: metallb-system}
spec: {ipAddressPoolSelectors: [{matchExpressions: [{key: reach, operator: In, values: [lan]}]}]}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: wan, namespace: metallb-system}
spec: {ipAddressPoolSelectors: [{matchExpressions: [{key: reach, operator: In, values: [wan]}]}]}
";

const TWO_AGGREGATION_LENGTHS: &str = "
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: leased, namespace: metallb-system}, spec: {addresses: [198.51.100.0/24]}}
---
{apiVersion: metallb.io/v1beta1, kind: BGPAdvertisement, metadata: {name: hosts, namespace: metallb-system}, spec: {aggregationLength: 32, communities: ['65535:65282']}}
---
{apiVersion: metallb.io/v1beta1, kind: BGPAdvertisement, metadata: {name: transit, namespace: metallb-system}, spec: {aggregationLength: 24}}
";

const POOL_FOR_LABELED_SERVICES: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: edge, namespace: metallb-system}
spec:
  addresses: [203.0.113.8-203.0.113.15]
  serviceAllocation: {priority: 10, namespaces: [shop], serviceSelectors: [{matchLabels: {exposure: public}}]}
";

const POOL_WITHOUT_AUTO_ASSIGN: &str = "
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: bank, namespace: metallb-system}, spec: {autoAssign: false, addresses: [10.44.0.0/28], serviceAllocation: {namespaces: [billing]}}}
";

const HELM_CONFIG_MAP: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: metallb, namespace: metallb-system, labels: {app.kubernetes.io/managed-by: Helm}}
data: {config: "address-pools:\n- {name: home, protocol: layer2, addresses: [192.168.1.230-192.168.1.250]}\n"}
"#;

const LEGACY_BGP_PEER: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: config, namespace: metallb-system}
data:
  config: |
    bfd-profiles: [{name: quick, receive-interval: 150}]
    peers: [{my-asn: 64600, peer-asn: 64601, peer-address: 10.9.0.1, peer-port: 1179, password: s3cret, bfd-profile: quick, node-selectors: [{match-labels: {rack: "4"}}]}]
    address-pools: [{name: dc, protocol: bgp, addresses: [10.90.0.0/22]}]
"#;

const KUBE_VIP_WITH_BGP: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: kube-vip-ds, namespace: kube-system}
spec: {template: {spec: {containers: [{name: kube-vip, image: "ghcr.io/kube-vip/kube-vip:v1.2.3", env: [
  {name: vip_interface, value: lo}, {name: svc_enable, value: "true"}, {name: bgp_enable, value: "true"}, {name: bgp_as, value: "65020"},
  {name: bgp_peeraddress, value: ""}, {name: bgp_peeras, value: "65000"}, {name: bgp_peers, value: "10.7.0.2:65010::false,10.7.0.3:65010::false"}]}]}}}
"#;

const OVERLAPPING_CIDRS: &str = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: kubevip, namespace: kube-system}, data: {cidr-global: '10.20.0.64/28,10.20.0.72/29'}}
";

const UNUSED_RANGE: &str = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: kubevip, namespace: kube-system}, data: {cidr-global: 10.21.0.0/28, range-shop: 10.21.0.40-10.21.0.49}}
";

const CILIUM_AGGREGATES: &str = "
{apiVersion: cilium.io/v2, kind: CiliumLoadBalancerIPPool, metadata: {name: web}, spec: {blocks: [{cidr: 203.0.113.0/24}]}}
---
apiVersion: cilium.io/v2
kind: CiliumBGPAdvertisement
metadata: {name: web}
spec:
  advertisements:
  - advertisementType: Service
    service: {addresses: [LoadBalancerIP], aggregationLengthIPv4: 24}
    selector: {matchExpressions: [{key: unused, operator: DoesNotExist}]}
    attributes: {communities: {standard: ['64700:20']}}
";

#[test]
fn real_world_manifests_keep_their_meaning() {
    for (name, text, expected, remarks) in [
        (
            "pools are chosen by expressions",
            POOLS_SELECTED_BY_EXPRESSION,
            vec![
                "default local: 192.168.40.10-192.168.40.50 in 192.168.40.0/24",
                "public remote: 203.0.113.64/27 in 203.0.113.0/24 as /32",
            ],
            vec![],
        ),
        (
            "a pool is announced by routes of two lengths",
            TWO_AGGREGATION_LENGTHS,
            vec!["default remote: 198.51.100.0/24 in 198.51.100.0/23 as /32"],
            vec![(
                "IPAddressPool metallb-system/leased",
                "will not announce 198.51.100.0/24",
            )],
        ),
        (
            "only some Services of a namespace get addresses",
            POOL_FOR_LABELED_SERVICES,
            vec![
                r#"edge local: 203.0.113.8-203.0.113.15 in 203.0.113.0/24 for shop with {"matchLabels":{"exposure":"public"}}"#,
            ],
            vec![("edge", "only the namespaces that it lists")],
        ),
        (
            "a pool of a namespace is given out on request",
            POOL_WITHOUT_AUTO_ASSIGN,
            vec!["bank local: 10.44.0.0/28 in 10.44.0.0/24"],
            vec![("bank", "only some Services of namespace billing")],
        ),
        (
            "the old configuration has the name of Helm's release",
            HELM_CONFIG_MAP,
            vec!["default local: 192.168.1.230-192.168.1.250 in 192.168.1.0/24"],
            vec![],
        ),
        (
            "an old peer has a port, a password, BFD and nodes",
            LEGACY_BGP_PEER,
            vec!["default remote: 10.90.0.0/22 in 10.90.0.0/21 as /32"],
            vec![("peer 10.9.0.1", "Its password is not carried over")],
        ),
        (
            "kube-vip has two routers and its addresses on lo",
            KUBE_VIP_WITH_BGP,
            vec![],
            vec![("entry 2 of bgp_peers", "it becomes a neighbor")],
        ),
        (
            "ranges of kube-vip overlap",
            OVERLAPPING_CIDRS,
            vec!["default local: 10.20.0.64/28 in 10.20.0.0/24"],
            vec![],
        ),
        (
            "a range of kube-vip was never used",
            UNUSED_RANGE,
            vec!["default local: 10.21.0.1-10.21.0.15 in 10.21.0.0/24"],
            vec![("range-shop", "never used it, since cidr-global comes first")],
        ),
        (
            "Cilium aggregates, and sets a community",
            CILIUM_AGGREGATES,
            vec!["default remote: 203.0.113.0/24 in 203.0.112.0/22 as /24"],
            vec![],
        ),
    ] {
        let options = ImportOptions {
            subnets: Vec::new(),
            ..default_options()
        };
        let import = import_objects(&parse_objects(text), &options);
        assert_eq!(describe_groups(&import), expected, "{name}: {:#?}", import.remarks);
        let local_agents = import.agents.iter().filter(|agent| agent.spec.local.is_some());
        assert_eq!(local_agents.count(), 0, "{name}: {:?}", import.agents);
        for (object, part) in remarks {
            assert!(
                has_remark(&import, object, part),
                "{name}: {part}: {:#?}",
                import.remarks
            );
        }
        for invalid in ["by L2 and by BGP", "s3cret", "address: ?"] {
            assert!(!has_remark(&import, "", invalid), "{name}: {:#?}", import.remarks);
        }
    }
}

#[test]
fn overlapping_kube_vip_ranges_are_merged() {
    for (ranges, expected) in [
        ("10.0.0.1-10.0.0.9,10.0.0.5-10.0.0.20", "10.0.0.1-10.0.0.20"),
        ("10.0.0.5,10.0.0.1-10.0.0.9,10.0.0.9-10.0.0.9", "10.0.0.1-10.0.0.9"),
        (
            "10.0.0.1-10.0.0.4,10.0.0.5-10.0.0.9",
            "10.0.0.1-10.0.0.4 10.0.0.5-10.0.0.9",
        ),
        ("fd00::1-fd00::9,10.0.0.1,fd00::8-fd00::f", "10.0.0.1 fd00::1-fd00::f"),
    ] {
        let text = format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: kubevip, namespace: kube-system}}, data: {{range-global: '{ranges}'}}}}"
        );
        let import = import_text(&text);
        let pools = &import.groups[0].spec.local.as_ref().unwrap().pools;
        let actual = pools.v4pools.iter().chain(&pools.v6pools).flatten();
        let actual: Vec<&str> = actual.map(|pool| pool.pool.as_str()).collect();
        assert_eq!(actual.join(" "), expected, "{ranges}");
    }
}

/// The values of the chart that objects become.
fn imported_chart_values(text: &str) -> Value {
    let values = build_report(&import_text(text)).chart_values();
    values.map_or(Value::Null, |values| parse_objects(&values).remove(0))
}

#[test]
fn bgp_sessions_become_chart_values() {
    let peer = |name: &str, spec: &str| {
        format!(
            "apiVersion: metallb.io/v1beta2\nkind: BGPPeer\nmetadata: {{name: {name}, namespace: metallb-system}}\nspec: {spec}\n---\n"
        )
    };
    let cluster_peer = peer(
        "a",
        "{myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.254, holdTime: 1m30s, ebgpMultiHop: true, passwordSecret: {name: bgp}}",
    );
    let rack_peer = peer(
        "b",
        "{myASN: 64500, peerASN: 64502, peerAddress: 'fd00::1', nodeSelectors: [{matchLabels: {rack: a}}], peerPort: 1179, vrf: red, routerID: 10.0.0.1, disableMP: false}",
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
            {"name": "a", "address": "10.0.0.254", "as": 64501, "holdTime": 90, "multihop": 255, "passwordSecret": {"name": "bgp", "key": "password"}},
            {"name": "b", "address": "fd00::1", "as": 64502, "port": 1179, "nodeSelector": {"matchLabels": {"rack": "a"}}},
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
        assert!(has_remark(&import, object, part), "{part}: {:#?}", import.remarks);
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
            "apiVersion: metallb.io/{version}\nkind: {kind}\nmetadata: {{name: {name}, namespace: metallb-system}}\nspec: {spec}\n---\n"
        )
    };
    let text = [
        object(
            "BGPPeer",
            "tor",
            "{myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.254, holdTime: 9s, bfdProfile: fast, enableGracefulRestart: true, \
             passwordSecret: {name: tor}, nodeSelectors: [{matchLabels: {rack: a}}, {matchExpressions: [{key: rack, operator: In, values: [b]}]}]}",
        ),
        object("BGPPeer", "up", "{myASN: 64500, localASN: 64600, dynamicASN: external, interface: eth1}"),
        object("BGPPeer", "none", "{myASN: 64500, peerASN: 64501}"),
        object("BFDProfile", "fast", "{transmitInterval: 100, detectMultiplier: 5, echoMode: true}"),
        object("Community", "names", "{communities: [{name: web, value: 'large:64500:1:2'}]}"),
        object("IPAddressPool", "first", "{addresses: [10.9.0.0/24]}"),
        object("IPAddressPool", "second", "{addresses: [10.9.1.0/24]}"),
        object("BGPAdvertisement", "tor", "{ipAddressPools: [first], peers: [tor], communities: ['64500:7', web], localPref: 200}"),
        object("BGPAdvertisement", "more", "{ipAddressPools: [first], peers: [tor], communities: ['64500:8', unknown]}"),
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
        assert!(has_remark(&import, object, part), "{part}: {:#?}", import.remarks);
    }
}

#[test]
fn purelb_bgp_config_becomes_chart_values() {
    let configuration = |namespace: &str| {
        format!(
            "
apiVersion: bgp.purelb.io/v1
kind: BGPConfiguration
metadata: {{name: default, namespace: {namespace}}}
spec:
  global: {{asn: 65000, routerID: '', listenPort: 179, families: [ipv4-unicast, ipv6-unicast], bindToDevice: eth1}}
  netlinkImport: {{enabled: true, interfaceList: [kube-lb0]}}
  policyDefinitions: [{{name: out, statements: []}}]
  peerGroups:
  - config: {{peerGroupName: tor, peerAsn: 65001, authPasswordSecretRef: {{name: bgp, key: tor}}}}
    timers: {{config: {{holdTime: 9, keepaliveInterval: 3}}}}
    bfd: {{enabled: true}}
  neighbors:
  - config: {{neighborAddress: 192.0.2.1, peerGroup: tor, description: Upstream}}
    afiSafis: [{{family: ipv4-unicast, enabled: true}}, {{family: l2vpn-evpn, enabled: true}}]
  - config: {{neighborAddress: '2001:db8::1', peerAsn: 65002, localAsn: 65009}}
    ebgpMultihop: {{enabled: true, multihopTtl: 3}}
    nodeSelector: {{matchLabels: {{rack: a}}}}
  - config: {{neighborAddress: 192.0.2.9, peerAsn: 65001, adminDown: true}}
"
        )
    };

    let text = configuration("purelb-system");
    assert_eq!(
        imported_chart_values(&text),
        json!({"bird": {"enabled": true}, "bgp": {"localAS": 65000, "neighbors": [
            {"address": "192.0.2.1", "as": 65001, "bfd": true, "holdTime": 9, "passwordSecret": {"name": "bgp", "key": "tor"}},
            {"address": "2001:db8::1", "as": 65002, "localAS": 65009, "multihop": 3, "nodeSelector": {"matchLabels": {"rack": "a"}}},
        ]}})
    );

    let import = import_text(&text);
    for (object, part) in [
        ("BGPConfiguration purelb-system/default", "the upgrade removes"),
        (
            "BGPConfiguration purelb-system/default",
            "global.bindToDevice, peerGroups[0].timers.config.keepaliveInterval",
        ),
        ("BGPConfiguration purelb-system/default", "policyDefinitions"),
        ("neighbor 192.0.2.1", "not carried over: family l2vpn-evpn"),
        ("neighbor 192.0.2.9", "adminDown"),
    ] {
        assert!(has_remark(&import, object, part), "{part}: {:#?}", import.remarks);
    }
    assert_eq!(imported_chart_values(&configuration("evil")), Value::Null);
}

/// `spec.routes` of each group.
fn routes_by_group(import: &ImportResult) -> Value {
    let routes = import.groups.iter().map(|group| {
        let name = group.metadata.name.clone().unwrap();
        (name, json!(group.spec.routes))
    });
    Value::Object(routes.collect())
}

#[test]
fn plain_advertisement_sets_no_routes() {
    let peer = "{apiVersion: metallb.io/v1beta2, kind: BGPPeer, metadata: {name: tor}, spec: {myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.254}}\n---\n";
    let bare = "{apiVersion: metallb.io/v1beta1, kind: BGPAdvertisement, metadata: {name: all, namespace: metallb-system}}\n---\n";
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
#[expect(clippy::too_many_lines, reason = "a table")]
fn cilium_advertisements_become_routes() {
    let object = |kind: &str, name: &str, spec: &str| {
        let labels = format!("labels: {{advertise: {name}}}");
        format!("{{apiVersion: cilium.io/v2, kind: {kind}, metadata: {{name: {name}, {labels}}}, spec: {spec}}}\n---\n")
    };
    let pool = |name: &str, block: &str, selector: &str| {
        let spec = format!("{{blocks: [{{cidr: {block}}}]{selector}}}");
        object("CiliumLoadBalancerIPPool", name, &spec)
    };
    let all = "selector: {matchExpressions: [{key: some, operator: NotIn, values: [never]}]}";
    let advert = |name: &str, rest: &str| {
        let service = "advertisementType: Service, service: {addresses: [LoadBalancerIP]}";
        object(
            "CiliumBGPAdvertisement",
            name,
            &format!("{{advertisements: [{{{service}, {rest}}}]}}"),
        )
    };
    let attributes =
        |value: &str| format!("attributes: {{communities: {{standard: ['64512:{value}']}}, localPreference: {value}}}");
    let config =
        |name: &str, families: &str| object("CiliumBGPPeerConfig", name, &format!("{{families: [{families}]}}"));
    let family_config = |family: &str, name: &str| {
        format!("{{afi: {family}, safi: unicast, advertisements: {{matchLabels: {{advertise: {name}}}}}}}")
    };
    let peers = |peers: &str| {
        object(
            "CiliumBGPClusterConfig",
            "c",
            &format!("{{bgpInstances: [{{localASN: 64512, peers: [{peers}]}}]}}"),
        )
    };
    let peer = |name: &str, address: &str, config: &str| {
        format!("{{name: {name}, peerASN: 64513, peerAddress: '{address}', peerConfigRef: {{name: {config}}}}}")
    };
    let blue = ", serviceSelector: {matchLabels: {color: blue}}";

    for (name, text, expected, remarks) in [
        (
            "one advertisement",
            pool("a", "10.9.0.0/24", "") + &advert("x", &format!("{all}, {}", attributes("100"))),
            json!({"default": [{"communities": ["64512:100"], "localPreference": 100}]}),
            vec![],
        ),
        (
            "of several all communities and the highest preference",
            pool("a", "10.9.0.0/24", "")
                + &advert("x", &format!("{all}, {}", attributes("100")))
                + &advert("w", &format!("selector: {{}}, {}", attributes("200"))),
            json!({"default": [{"communities": ["64512:100", "64512:200"], "localPreference": 200}]}),
            vec![],
        ),
        (
            "each neighbor learns what its configuration selects, by the family of its address",
            pool("a", "10.9.0.0/24", "")
                + &advert("x", &format!("{all}, {}", attributes("100")))
                + &advert("w", &format!("{all}, {}", attributes("200")))
                + &config(
                    "one",
                    &format!("{}, {}", family_config("ipv4", "x"), family_config("ipv6", "w")),
                )
                + &config("none", &family_config("ipv4", "z"))
                + &peers(
                    &[
                        peer("tor", "10.0.0.1", "one"),
                        peer("six", "fd00::1", "one"),
                        peer("off", "10.0.0.2", "none"),
                    ]
                    .join(", "),
                ),
            json!({"default": [
                {"neighbors": ["tor"], "communities": ["64512:100"], "localPreference": 100},
                {"neighbors": ["six"], "communities": ["64512:200"], "localPreference": 200},
            ]}),
            vec![("neighbor tor", "routes of ipv6"), ("neighbor six", "routes of ipv4")],
        ),
        (
            "an advertisement is for the pools whose Services it selects",
            pool("a", "10.9.0.0/24", blue)
                + &pool("b", "10.9.1.0/24", ", serviceSelector: {matchLabels: {color: red}}")
                + &advert(
                    "x",
                    &format!("selector: {{matchLabels: {{color: blue}}}}, {}", attributes("100")),
                )
                + &advert(
                    "w",
                    &format!(
                        "selector: {{matchExpressions: [{{key: color, operator: In, values: [red, green]}}]}}, {}",
                        attributes("200")
                    ),
                ),
            json!({
                "a": [{"communities": ["64512:100"], "localPreference": 100}],
                "b": [{"communities": ["64512:200"], "localPreference": 200}],
            }),
            vec![],
        ),
        (
            "an advertisement for some Services of a pool beside one for all",
            pool("a", "10.9.0.0/24", "")
                + &advert("x", all)
                + &advert(
                    "w",
                    &format!("selector: {{matchLabels: {{color: blue}}}}, {}", attributes("200")),
                ),
            json!({"default": null}),
            vec![(
                "IPPool a",
                "CiliumBGPAdvertisement w sets community 64512:200, local preference 200 for Services with some labels",
            )],
        ),
        (
            "only some Services of a pool are announced",
            pool("a", "10.9.0.0/24", "")
                + &advert(
                    "x",
                    &format!("selector: {{matchLabels: {{color: blue}}}}, {}", attributes("100")),
                ),
            json!({"default": [{"communities": ["64512:100"], "localPreference": 100}]}),
            vec![("IPPool a", "announced only Services with some labels")],
        ),
        (
            "communities of all kinds, and nothing else that is known",
            pool("a", "10.9.0.0/24", "")
                + &advert(
                    "x",
                    &format!(
                        "{all}, attributes: {{communities: {{standard: ['4259840100'], wellKnown: [no-export, planned-shut, internet], large: ['1:2:3', '1:2']}}, color: 7}}"
                    ),
                ),
            json!({"default": [{"communities": ["65000:100", "no-export", "graceful-shutdown", "0:0", "1:2:3", "1:2"]}]}),
            vec![(
                "Advertisement x",
                "not carried over: advertisements[0].attributes.color",
            )],
        ),
        (
            "missing fields",
            pool("a", "10.9.0.0/24", "")
                + &advert("x", &attributes("100"))
                + &peers("{name: tor, peerASN: 64513, peerAddress: 10.0.0.1}"),
            json!({"default": [{"communities": ["64512:100"], "localPreference": 100}]}),
            vec![
                ("Advertisement x", "no selector"),
                ("neighbor tor", "assumes that it learns all"),
            ],
        ),
        (
            "two groups with one prefix",
            pool("a", "10.9.0.0/25", blue)
                + &pool("b", "10.9.0.128/25", "")
                + &object(
                    "CiliumBGPAdvertisement",
                    "x",
                    &format!(
                        "{{advertisements: [{{advertisementType: Service, service: {{addresses: [LoadBalancerIP], aggregationLengthIPv4: 24}}, selector: {{matchLabels: {{color: blue}}}}, {}}}]}}",
                        attributes("100")
                    ),
                )
                + &object(
                    "CiliumBGPAdvertisement",
                    "w",
                    &format!(
                        "{{advertisements: [{{advertisementType: Service, service: {{addresses: [LoadBalancerIP], aggregationLengthIPv4: 24}}, {all}}}]}}"
                    ),
                ),
            json!({"a": [{"communities": ["64512:100"], "localPreference": 100}], "default": null}),
            vec![("ServiceGroups", "a and default have different routes for 10.9.0.0/24")],
        ),
    ] {
        let import = import_text(&text);
        assert_eq!(routes_by_group(&import), expected, "{name}: {:#?}", import.remarks);
        assert!(import.groups.iter().all(|group| group.spec.remote.is_some()), "{name}");
        for (object, part) in remarks {
            assert!(
                has_remark(&import, object, part),
                "{name}: {part}: {:#?}",
                import.remarks
            );
        }
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn purelb_policies_become_routes() {
    let groups = "
{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: web, namespace: purelb}, spec: {remote: {
  v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24, aggregation: /32}, v6pool: {pool: 'fd09::/120', subnet: 'fd09::/64', aggregation: /128}}}}
---
{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: db, namespace: purelb}, spec: {remote: {v4pool: {pool: 10.8.0.0/24, subnet: 10.8.0.0/24}}}}
---
{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: near, namespace: purelb}, spec: {local: {v4pool: {pool: 10.0.0.9, subnet: 10.0.0.0/16}}}}
---
";
    let configuration = |applied: &str, statements: &str| {
        format!(
            "
apiVersion: bgp.purelb.io/v1
kind: BGPConfiguration
metadata: {{name: default, namespace: purelb}}
spec:
  global: {{asn: 65000, applyPolicy: {{exportPolicy: {{policies: [out]{applied}}}}}}}
  netlinkImport: {{enabled: true, interfaceList: [kube-lb0]}}
  neighbors:
  - config: {{neighborAddress: 192.0.2.1, peerAsn: 65001}}
  - config: {{neighborAddress: 192.0.2.2, peerAsn: 65001}}
  - config: {{neighborAddress: 'fd00::1', peerAsn: 65001}}
  definedSets:
  - {{type: prefix, name: web, prefixes: [{{ipPrefix: 10.9.0.0/16, maskLengthMin: 24, maskLengthMax: 32}}, {{ipPrefix: 'fd09::/64', maskLengthMin: 128, maskLengthMax: 128}}]}}
  - {{type: prefix, name: db, prefixes: [{{ipPrefix: 10.8.0.0/24}}]}}
  - {{type: prefix, name: half, prefixes: [{{ipPrefix: 10.9.0.0/25, maskLengthMin: 32, maskLengthMax: 32}}]}}
  - {{type: neighbor, name: first, list: [192.0.2.1/32]}}
  policyDefinitions: [{{name: out, statements: [{statements}]}}]
"
        )
    };

    let nothing = json!({});
    for (name, applied, statements, expected, remarks) in [
        (
            "a community for all routes",
            "",
            "{name: a, conditions: {}, actions: {routeAction: accept, community: {type: add, communities: ['65000:1']}}}",
            json!({"web": [{"communities": ["65000:1"]}], "db": [{"communities": ["65000:1"]}]}),
            vec![],
        ),
        (
            "attributes by prefix, and nothing of the rest",
            ", defaultAction: reject",
            "{name: a, conditions: {prefixSet: {name: web}}, actions: {routeAction: accept, largeCommunity: {type: replace, communities: ['65000:1:2']}, med: {type: replace, value: 50}, localPref: 200}}",
            json!({"web": [{"communities": ["65000:1:2"], "med": 50, "localPreference": 200}], "db": []}),
            vec![],
        ),
        (
            "a neighbor of its own kind",
            "",
            "{name: a, conditions: {neighborSet: {name: first}, prefixSet: {name: db}}, actions: {routeAction: reject}}, \
             {name: b, conditions: {neighborSet: {name: first, match: invert}}, actions: {routeAction: accept, asPrepend: {asn: 65000, repeat: 3}}}",
            json!({
                "web": [{"neighbors": ["192.0.2.1"]}, {"neighbors": ["192.0.2.2", "fd00::1"], "prepend": 3}],
                "db": [{"neighbors": ["192.0.2.2"], "prepend": 3}],
            }),
            vec![],
        ),
        (
            "the first statement that accepts or rejects ends it",
            "",
            "{name: a, conditions: {prefixSet: {name: db}}, actions: {med: {type: replace, value: 5}}}, \
             {name: b, conditions: {routeType: local}, actions: {routeAction: accept, med: {type: mod, value: 5}}}, \
             {name: c, actions: {routeAction: reject}}",
            json!({"web": [{"med": 5}], "db": [{"med": 10}]}),
            vec![],
        ),
        (
            "a part of a group",
            "",
            "{name: a, conditions: {prefixSet: {name: half}}, actions: {routeAction: accept, localPref: 5}}",
            nothing.clone(),
            vec![("statement a", "a part of the routes of ServiceGroup web")],
        ),
        (
            "conditions and actions that groups do not have",
            "",
            "{name: a, conditions: {asPathLength: {operator: eq, length: 0}}, actions: {routeAction: reject}}, \
             {name: b, actions: {routeAction: accept, nexthop: {self: true}, community: {type: add, communities: [x]}}}",
            nothing.clone(),
            vec![
                ("statement a", "because of its conditions: asPathLength"),
                ("statement b", "not carried over: community x"),
                ("BGPConfiguration", "statements[1].actions.nexthop"),
            ],
        ),
        (
            "a policy for what the nodes learn",
            "}, importPolicy: {defaultAction: reject",
            "",
            nothing,
            vec![(
                "BGPConfiguration purelb/default",
                "importPolicy. The nodes accept no routes",
            )],
        ),
    ] {
        let import = import_text(&format!("{groups}{}", configuration(applied, statements)));
        assert_eq!(routes_by_group(&import), expected, "{name}: {:#?}", import.remarks);
        for (object, part) in remarks {
            assert!(
                has_remark(&import, object, part),
                "{name}: {part}: {:#?}",
                import.remarks
            );
        }
        for group in &import.groups {
            assert!(group.spec.parse().is_ok(), "the group is printed whole: {group:?}");
        }
    }

    let alone = import_text(&configuration("", "{name: a, actions: {routeAction: reject}}"));
    assert_eq!(routes_by_group(&alone), json!({}));
    assert!(
        has_remark(
            &alone,
            "BGPConfiguration",
            "remote ServiceGroups, but no such group exists"
        ),
        "{:#?}",
        alone.remarks
    );
}

#[test]
fn metallb_node_selectors_move_to_group() {
    let [a, b] = ["a", "b"].map(|rack| json!({"matchLabels": {"rack": rack}}));
    let preferred = json!([{"weight": 10, "preference": b}]);
    let (l2, bgp, nothing) = ("L2Advertisement", "BGPAdvertisement", json!([null, null]));

    for (kind, specs, expected) in [
        (bgp, vec![json!({"nodeSelectors": [a]})], &json!([a, null])),
        (bgp, vec![json!({"nodeSelectors": [a, b]})], &nothing),
        (bgp, vec![json!({"nodeSelectors": [a]}), json!({})], &nothing),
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

/// An object of MetalLB or Cilium without a namespace.
fn custom_resource(kind: &str, name: &str, spec: &str) -> String {
    let version = if kind.starts_with("Cilium") {
        "cilium.io/v2"
    } else {
        "metallb.io/v1beta1"
    };
    format!("{{apiVersion: {version}, kind: {kind}, metadata: {{name: {name}}}, spec: {spec}}}\n---\n")
}

/// kube-vip's `DaemonSet` with the variables `NAME=VALUE` and further fields of its Pod.
fn kube_vip_daemonset(variables: &str, pod: &str) -> String {
    let env = variables.split(' ').map(|variable| variable.split_once('=').unwrap());
    let env: Value = env.map(|(name, value)| json!({"name": name, "value": value})).collect();
    format!(
        "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: kube-vip}}, spec: {{template: {{spec: {{containers: [{{image: kube-vip, \
         args: [manager], env: {env}}}]{pod}}}}}}}}}\n---\n"
    )
}

fn config_map(name: &str, data: &Value) -> String {
    format!(
        "{}\n---\n",
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
    )
}

fn kube_vip_range() -> String {
    config_map("kubevip", &json!({"range-global": "10.0.1.10-10.0.1.20"}))
}

fn lan_pool() -> String {
    metallb_pool("default", "{addresses: [10.0.1.10-10.0.1.20]}")
}

const LOCAL_LAN: &str = "default local: 10.0.1.10-10.0.1.20 in 10.0.0.0/16";
const ROUTED_LAN: &str = "default remote: 10.0.1.10-10.0.1.20 in 10.0.0.0/16 as /32";

fn import_as_files(text: &str) -> ImportResult {
    import_files(&InputFiles::from_text(text).unwrap(), &default_options())
}

/// `spec.bgp` of the LBNodeAgent `bgp`.
fn bgp_spec(import: &ImportResult) -> Value {
    json!(import.agents.iter().find_map(|agent| agent.spec.bgp.as_ref()))
}

#[track_caller]
fn assert_remark(import: &ImportResult, object: &str, part: &str) {
    assert!(
        has_remark(import, object, part),
        "{object}: {part}: {:#?}",
        import.remarks
    );
}

#[test]
fn files_may_use_one_namespace_or_none() {
    let l2 = lan_pool() + &metallb_object("L2Advertisement", "{}");
    assert_eq!(
        describe_groups(&import_as_files(&l2.replace("metallb-system", "metallb"))),
        [LOCAL_LAN]
    );
    let elsewhere = (kube_vip_range() + &kube_vip_daemonset("svc_enable=true vip_routingtable=true", ""))
        .replace("{name: kube-vip}", "{name: kube-vip, namespace: vip}")
        .replace(r#""name":"kubevip""#, r#""name":"kubevip","namespace":"vip""#);
    assert_eq!(describe_groups(&import_as_files(&elsewhere)), [ROUTED_LAN]);

    let two =
        import_as_files(&(lan_pool().replace("metallb-system", "a") + &lan_pool().replace("metallb-system", "b")));
    assert!(two.groups.is_empty() && two.failure.is_some(), "{two:?}");

    let without = lan_pool() + &custom_resource("BGPAdvertisement", "a", "{}");
    assert_eq!(describe_groups(&import_as_files(&without)), [ROUTED_LAN]);

    let web = service_manifest("s", "{metallb.io/loadBalancerIPs: 10.0.1.11}", "", &[]).replace("namespace: web, ", "");
    let import = import_as_files(&(lan_pool() + &web));
    assert_eq!(
        build_report(&import).annotate_script(),
        "kubectl annotate --overwrite service/s purelb.io/addresses=10.0.1.11\n"
    );
    assert_remark(&import, "Service s", "no namespace");
}

#[test]
fn requested_address_is_shared_across_namespaces() {
    let metallb = "{metallb.io/allow-shared-ip: k, metallb.io/loadBalancerIPs: 10.0.1.11}";
    let kube_vip = "{kube-vip.io/loadbalancerIPs: 10.0.1.11}";
    let cilium = "{lbipam.cilium.io/sharing-key: k, lbipam.cilium.io/ips: 10.0.1.11}";

    for (first, second, is_shared) in [
        (
            service_manifest("a", metallb, "", &[]),
            service_manifest("b", metallb, "", &[]),
            true,
        ),
        (
            service_manifest("a", metallb, "", &["10.0.1.11"]),
            service_manifest("b", metallb, "", &[]),
            true,
        ),
        (
            service_manifest("a", metallb, "", &[]),
            service_manifest(
                "b",
                "{metallb.universe.tf/allow-shared-ip: k}",
                ", loadBalancerIP: 10.0.1.11",
                &[],
            ),
            true,
        ),
        (
            service_manifest("a", kube_vip, "", &[]),
            service_manifest("b", kube_vip, "", &[]),
            true,
        ),
        (
            service_manifest("a", metallb, "", &[]),
            service_manifest("b", &metallb.replace("ip: k", "ip: j"), "", &[]),
            false,
        ),
        (
            service_manifest("a", cilium, "", &[]),
            service_manifest("b", cilium, "", &[]),
            false,
        ),
    ] {
        let import = import_as_files(&(lan_pool() + &first + &second.replace("namespace: web", "namespace: shop")));
        let annotation = |index: usize, key: &str| import.services[index].annotations.get(key).map(String::as_str);
        let namespaces = [0, 1].map(|index| annotation(index, "purelb.io/allow-shared-ip-namespaces"));
        let expected = if is_shared {
            [Some("web"), Some("shop")]
        } else {
            [None, None]
        };
        assert_eq!(namespaces, expected, "{first}{second}");
        assert!(annotation(0, "purelb.io/allow-shared-ip").is_some(), "{second}");
    }
}

#[test]
fn kube_vip_without_services_adds_nothing() {
    let metallb = lan_pool() + &metallb_object("L2Advertisement", "{interfaces: [lan0]}");
    let alone = import_text(&metallb);
    for variables in [
        "cp_enable=true vip_arp=true vip_interface=mgmt0",
        "cp_enable=true svc_enable=false bgp_enable=true bgp_as=64600 bgp_peers=10.0.0.1:64601",
    ] {
        let import = import_text(&(metallb.clone() + &kube_vip_daemonset(variables, "")));
        assert_eq!(
            json!([import.groups, import.agents]),
            json!([alone.groups, alone.agents])
        );
        assert_eq!(import.remarks.len(), alone.remarks.len() + 1, "{:#?}", import.remarks);
        assert!(import.failure.is_none());
    }

    let by_flags = kube_vip_daemonset("a=", "").replace("[manager]", "[manager, --services, --interface, eth3]");
    assert_eq!(
        import_text(&by_flags).agents[0]
            .spec
            .local
            .as_ref()
            .unwrap()
            .local_interface(),
        "^(eth3)$"
    );
    assert!(
        import_text(&kube_vip_daemonset("svc_enable=${SERVICES}", ""))
            .failure
            .is_some()
    );
}

#[test]
fn kube_vip_routers_keep_their_settings() {
    let peers =
        "10.0.0.1:64601::false:1790,[fd00::1]:64601::True:::true;500;500;4,unnumbered:eth2:64601,unnumbered:eth3";
    for enabled in ["true", "True", "TRUE", "1", "t", "T"] {
        let variables = format!(
            "svc_enable={enabled} bgp_enable={enabled} bgp_as=64600 bgp_peers={peers} bgp_peeraddress=10.0.0.2 bgp_peeras=64602 \
             bgp_hold_time=15"
        );
        let import = import_text(&(kube_vip_range() + &kube_vip_daemonset(&variables, "")));
        assert_eq!(describe_groups(&import), [ROUTED_LAN]);
        assert_eq!(
            bgp_spec(&import),
            json!({"as": 64600, "bfd": {"interval": 500, "multiplier": 4}, "neighbors": [
                {"address": "10.0.0.1", "as": 64601, "port": 1790, "holdTime": 15},
                {"address": "fd00::1", "as": 64601, "multihop": 255, "bfd": true, "holdTime": 15},
                {"interface": "eth2", "as": 64601, "holdTime": 15},
                {"interface": "eth3", "as": "external", "holdTime": 15},
                {"address": "10.0.0.2", "as": 64602, "holdTime": 15},
            ]})
        );
        assert!(!has_remark(&import, "", "carried over"), "{:#?}", import.remarks);
    }
}

#[test]
fn kube_vip_node_selection_is_kept() {
    let affinity = |terms: &str| {
        format!(
            ", affinity: {{nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {{nodeSelectorTerms: [{terms}]}}}}}}"
        )
    };
    let layer2 =
        |pod: &str| import_text(&(kube_vip_range() + &kube_vip_daemonset("svc_enable=true vip_interface=eth1", pod)));

    let edge = json!({"matchLabels": {"edge": "yes"}});
    let import = layer2(", nodeSelector: {edge: 'yes', kubernetes.io/os: linux}");
    assert_eq!(json!(import.groups[0].spec.node_selector), edge);
    let variables = "svc_enable=true bgp_enable=true bgp_peers=10.0.0.1:64601";
    let import = import_text(&(kube_vip_range() + &kube_vip_daemonset(variables, ", nodeSelector: {edge: 'yes'}")));
    assert_eq!(bgp_spec(&import)["neighbors"][0]["nodeSelector"], edge);

    let import = layer2(&affinity(
        "{matchExpressions: [{key: a, operator: Exists}]}, {matchExpressions: [{key: b, operator: Exists}]}",
    ));
    let key = |agent: &crds::LBNodeAgent| json!(agent.spec.node_selector)["matchExpressions"][0]["key"].clone();
    assert_eq!(import.agents.iter().map(key).collect::<Vec<_>>(), ["a", "b"]);

    let import = layer2(&affinity(
        "{matchFields: [{key: metadata.name, operator: In, values: [a]}]}",
    ));
    assert_remark(&import, "kube-vip", "matchFields");

    let import = layer2(&affinity(
        "{matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]}",
    ));
    assert_eq!(import.groups[0].spec.node_selector, None);
    assert_remark(&import, "kube-vip", "control plane");
}

#[test]
fn kube_vip_pools_are_found_or_reported() {
    let provider = kube_vip_daemonset("KUBEVIP_CONFIG_MAP=pools", "")
        .replace("DaemonSet", "Deployment")
        .replace("image: kube-vip", "image: kube-vip-cloud-provider");
    let pools = kube_vip_range().replace("kubevip", "pools");
    let unused = kube_vip_range().replace("10.0.1.", "10.0.2.");
    assert_eq!(
        describe_groups(&import_text(&(provider + &pools + &unused))),
        [LOCAL_LAN]
    );
    assert_eq!(describe_groups(&import_as_files(&pools)), [LOCAL_LAN]);

    let web = service_manifest("s", "{kube-vip.io/loadbalancerIPs: 10.0.0.77}", "", &[]);
    let import = import_as_files(&(kube_vip_daemonset("svc_enable=true", "") + &web));
    assert_remark(&import, "kube-vip", "no ConfigMap");
    assert_remark(&import, "web/s", "10.0.0.77, which is in none of these pools");
}

#[test]
fn bgp_sessions_keep_supported_settings() {
    let old = "{peers: [{peer-address: 10.0.0.1, my-asn: 64600, peer-asn: 64601, bfd-profile: slow}], \
               bfd-profiles: [{name: slow, receive-interval: 2000, transmit-interval: 100}]}";
    let slow = json!({"as": 64600, "bfd": {"interval": 2000}, "neighbors": [{"address": "10.0.0.1", "as": 64601, "bfd": true}]});

    for (text, expected) in [
        (
            custom_resource(
                "BGPPeer",
                "r",
                "{myASN: 64600, dynamicASN: external, peerAddress: 10.9.0.1, ebgpMultiHop: true, peerPort: 1790}",
            ),
            json!({"as": 64600, "neighbors": [{"name": "r", "address": "10.9.0.1", "as": "external", "multihop": 255, "port": 1790}]}),
        ),
        (
            custom_resource(
                "BGPPeer",
                "''",
                "{myASN: 64600, peerASN: 64601, peerAddress: 10.0.0.1, bfdProfile: slow, holdTime: 0s}",
            ) + &custom_resource("BFDProfile", "slow", "{receiveInterval: 2000}"),
            slow.clone(),
        ),
        (config_map("config", &json!({"config": old})), slow.clone()),
        (config_map("bgp-config", &json!({"config.yaml": old})), slow),
        (
            custom_resource(
                "CiliumBGPPeeringPolicy",
                "p",
                "{virtualRouters: [{localASN: 64600, serviceSelector: {}, neighbors: [{peerAddress: 10.0.0.1/32, peerASN: 64601, \
                 authSecretRef: tor, gracefulRestart: {enabled: true}}]}]}",
            ),
            json!({"as": 64600, "neighbors": [
                {"address": "10.0.0.1", "as": 64601, "gracefulRestart": true, "passwordSecret": {"name": "tor", "key": "password"}}]}),
        ),
    ] {
        let import = import_text(&text);
        assert_eq!(bgp_spec(&import), expected, "{text}");
        assert!(!has_remark(&import, "", "carried over"), "{:#?}", import.remarks);
    }
}

#[test]
fn cilium_pool_mode_follows_policies() {
    let pool = custom_resource(
        "CiliumLoadBalancerIPPool",
        "default",
        "{blocks: [{start: 10.0.1.10, stop: 10.0.1.20}]}",
    );
    let entries = "{advertisementType: PodCIDR}, {advertisementType: Service, service: {addresses: [LoadBalancerIP, ClusterIP]}, selector: {}}";
    let routes = custom_resource(
        "CiliumBGPAdvertisement",
        "a",
        &format!("{{advertisements: [{entries}]}}"),
    );

    let import =
        import_text(&(pool + &routes + &custom_resource("CiliumL2AnnouncementPolicy", "l2", "{externalIPs: true}")));
    assert_eq!(describe_groups(&import), [ROUTED_LAN]);
    assert_remark(&import, "Advertisement a", "(PodCIDR)");
    assert_remark(&import, "Advertisement a", "(ClusterIP)");
    assert!(!has_remark(&import, "", "and by BGP"), "{:#?}", import.remarks);
}

#[test]
fn unassignable_addresses_are_excluded() {
    let cilium = |blocks: &str| {
        custom_resource(
            "CiliumLoadBalancerIPPool",
            "p",
            &format!("{{allowFirstLastIPs: 'No', blocks: [{blocks}]}}"),
        )
    };
    let kube_vip = |data: Value| config_map("kubevip", &data);

    for (text, expected) in [
        (cilium("{cidr: 10.0.4.0/24}"), "10.0.4.1-10.0.4.254"),
        (
            cilium("{cidr: 10.0.4.8/29}").replace("'No'", "No"),
            "10.0.4.9-10.0.4.14",
        ),
        (
            cilium("{cidr: 10.0.4.8/31}, {cidr: 10.0.5.1/32}"),
            "10.0.4.8/31 10.0.5.1/32",
        ),
        (
            cilium("{start: 10.0.4.8, stop: 10.0.4.15}, {cidr: 'fd00::/120'}"),
            "10.0.4.8-10.0.4.15 fd00::1-fd00::fe",
        ),
        (kube_vip(json!({"cidr-global": "10.0.4.0/24"})), "10.0.4.1-10.0.4.254"),
        (
            kube_vip(json!({"range-global": "10.0.4.250-10.0.5.5"})),
            "10.0.4.250-10.0.4.254 10.0.5.1-10.0.5.5",
        ),
    ] {
        let import = import_text(&text);
        let pools = &import.groups[0].spec.local.as_ref().unwrap().pools;
        let actual = pools.v4pools.iter().chain(&pools.v6pools).flatten();
        assert_eq!(
            actual.map(|pool| pool.pool.as_str()).collect::<Vec<_>>().join(" "),
            expected
        );
    }
}

#[test]
fn unreadable_input_makes_import_incomplete() {
    let second = |spec: &str| metallb_pool("b", spec);
    let good = || second("{addresses: [10.0.2.0/28]}");

    for (text, part) in [
        (second("{addresses: 10.0.2.0/28}"), "addresses must be a list"),
        (second("{adresses: [10.0.2.0/28]}"), "no usable range"),
        (second("{addresses: ['${RANGE}']}"), "fill in variables first"),
        (
            second("{addresses: [10.0.2.0/28], autoAssign: 'no'}"),
            "autoAssign must be true or false",
        ),
        (
            good().replace("IPAddressPool", "IPADDRESSPOOL"),
            "write kind: IPAddressPool",
        ),
        (good().replace("IPAddressPool", "Pool"), "does not know this kind"),
        (
            good().replace("apiVersion: metallb.io/v1beta1\n", ""),
            "apiVersion: metallb.io/",
        ),
        (
            kube_vip_range().replace("ConfigMap", "configmap"),
            "write kind: ConfigMap",
        ),
        (
            metallb_object("BGPAdvertisement", "{aggregationLength: 33}"),
            "from 8 to 32",
        ),
        (
            custom_resource(
                "BGPPeer",
                "r",
                "{myASN: 1, peerASN: 2, peerAddress: 10.0.0.1, peerPort: 70000}",
            ),
            "peerPort must be",
        ),
        (
            custom_resource("BGPPeer", "r", "{myASN: 1, peerASN: 2, interface: 'a b'}"),
            "interface must match",
        ),
    ] {
        let import = import_as_files(&(lan_pool() + &text));
        assert_remark(&import, "", part);
        assert!(import.failure.is_some() && !import.groups.is_empty(), "{text}");
    }

    let quoted = import_text(&(lan_pool() + &metallb_object("BGPAdvertisement", "{aggregationLength: '30'}")));
    assert_eq!(describe_groups(&quoted), [ROUTED_LAN.replace("/32", "/30")]);
    assert!(quoted.failure.is_none());
}

#[test]
fn embedded_settings_are_reported() {
    let gateway = "{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: g}, \
                   spec: {infrastructure: {annotations: {lbipam.cilium.io/ips: 10.0.1.11}}}}\n---\n";
    let release = |values: &str| {
        format!(
            "{{apiVersion: helm.toolkit.fluxcd.io/v2, kind: HelmRelease, metadata: {{name: r}}, spec: {{values: {values}}}}}\n---\n"
        )
    };
    let annotated = release("{service: {annotations: {metallb.io/address-pool: default}}}");
    let import = import_as_files(&(lan_pool() + gateway + &annotated));
    assert_remark(&import, "Gateway g", "purelb.io/addresses for lbipam.cilium.io/ips");
    assert_remark(
        &import,
        "HelmRelease r",
        "purelb.io/service-group for metallb.io/address-pool",
    );
    assert!(import.failure.is_none());

    for values in [
        "{configInline: {address-pools: [{name: a}]}}",
        "{extra: [{kind: IPAddressPool, spec: {}}]}",
    ] {
        let import = import_as_files(&release(values));
        assert_remark(&import, "HelmRelease r", "helm template");
        assert!(import.failure.is_some());
    }
    assert_remark(
        &import_as_files("env: {svc_enable: 'true'}"),
        "without a kind in -",
        "svc_enable",
    );
}

#[test]
fn pool_outside_the_nodes_subnets_is_reported() {
    let import = import_text(&metallb_pool("a", "{addresses: [10.7.0.1-10.7.0.9]}"));
    assert_remark(&import, "metallb-system/a", "no node would announce 10.7.0.1-10.7.0.9");
    assert!(!has_remark(&import, "", "--subnet"), "{:#?}", import.remarks);
}

#[test]
fn passwords_are_never_printed() {
    let old = |password: &str| {
        let config = format!("peers:\n- peer-address: 10.0.0.1\n  my-asn: 1\n  peer-asn: 2\n  {password}\n");
        config_map("config", &json!({"config": config}))
    };
    let peers = |password: &str| {
        kube_vip_daemonset(
            &format!("svc_enable=true bgp_enable=true bgp_peers=10.0.0.1:2:{password}:false"),
            "",
        )
    };

    for text in [
        old("password: 73915528"),
        old("pasword: 73915528"),
        old("password: 73915528\n    wrong: indentation"),
        old("password: *73915528"),
        custom_resource(
            "BGPPeer",
            "r",
            "{myASN: 1, peerASN: 2, peerAddress: 10.0.0.1, password: 73915528, md5: '73915528'}",
        ),
        peers("73915528"),
        peers("7391:5528"),
        peers("7391:x:5528"),
        peers("7391,5528"),
        kube_vip_daemonset("svc_enable=true bgp_peers=10.0.0.1:2:73915528 token=73915528", ""),
        kube_vip_daemonset("svc_enable=true", "").replace("[manager]", "[manager, --peerPass=73915528]"),
    ] {
        let import = import_as_files(&text);
        let output = render_as(&build_report(&import), OutputFormat::Json, TextStyle::default()).unwrap();
        assert!(!import.remarks.is_empty(), "{text}");
        assert!(!output.contains("7391") && !output.contains("5528"), "{output}");
    }
}

/// Configurations in which every field has an effect, so none has its default value.
fn full_configurations() -> Vec<Vec<Value>> {
    let selector = "{matchLabels: {a: b}, matchExpressions: [{key: c, operator: In, values: [d, e]}]}";
    let peer = format!(
        "{{myASN: 1, peerASN: 2, peerAddress: 10.0.0.1, peerPort: 1790, holdTime: 30s, ebgpMultiHop: true, bfdProfile: p, \
         enableGracefulRestart: true, passwordSecret: {{name: s}}, nodeSelectors: [{selector}], vrf: red}}"
    );

    let metallb = [
        custom_resource(
            "IPAddressPool",
            "a",
            &format!(
                "{{addresses: [10.1.0.0/24], avoidBuggyIPs: true, serviceAllocation: {{priority: 3, namespaces: [x], serviceSelectors: [{selector}]}}}}"
            ),
        ),
        custom_resource("IPAddressPool", "b", "{addresses: [10.0.2.0/28]}"),
        custom_resource("IPAddressPool", "c", "{addresses: [10.0.3.0/28], autoAssign: false}"),
        custom_resource(
            "L2Advertisement",
            "l2",
            &format!(
                "{{ipAddressPools: [b], interfaces: [eth1], nodeSelectors: [{selector}], preferredNodeSelectors: [{{weight: 5, preference: {selector}}}]}}"
            ),
        ),
        custom_resource(
            "BGPAdvertisement",
            "bgp",
            &format!(
                "{{ipAddressPools: [a], aggregationLength: 28, communities: [x], localPref: 7, peers: [r], nodeSelectors: [{selector}]}}"
            ),
        ),
        custom_resource("Community", "c", "{communities: [{name: x, value: '1:2'}]}"),
        custom_resource("BGPPeer", "r", &peer),
        custom_resource(
            "BGPPeer",
            "q",
            "{myASN: 1, dynamicASN: external, interface: eth2, peerPort: 1791, ebgpMultiHop: true, password: x}",
        ),
        custom_resource(
            "BFDProfile",
            "p",
            "{receiveInterval: 900, transmitInterval: 800, detectMultiplier: 5}",
        ),
    ];

    let cilium = [
        custom_resource(
            "CiliumLoadBalancerIPPool",
            "a",
            "{blocks: [{cidr: 10.1.0.0/24}, {start: 10.2.0.1, stop: 10.2.0.9}], allowFirstLastIPs: 'No'}",
        ),
        custom_resource(
            "CiliumBGPAdvertisement",
            "a",
            "{advertisements: [{advertisementType: Service, service: {addresses: [LoadBalancerIP], aggregationLengthIPv4: 28}, selector: {}, \
             attributes: {localPreference: 5, communities: {standard: ['1:2']}}}, {advertisementType: PodCIDR}]}",
        ),
        custom_resource(
            "CiliumBGPClusterConfig",
            "c",
            &format!(
                "{{nodeSelector: {selector}, bgpInstances: [{{localASN: 1, localPort: 179, peers: [{{name: r, peerASN: 2, peerAddress: 10.0.0.1, \
                 peerConfigRef: {{name: p}}}}]}}]}}"
            ),
        ),
        custom_resource(
            "CiliumBGPPeerConfig",
            "p",
            "{authSecretRef: s, ebgpMultihop: 4, timers: {holdTimeSeconds: 12, keepAliveTimeSeconds: 4}, transport: {peerPort: 1790}, \
             gracefulRestart: {enabled: true, restartTimeSeconds: 15}, families: [{afi: ipv4, advertisements: {}}]}",
        ),
    ];

    let purelb = format!(
        "{{apiVersion: bgp.purelb.io/v1, kind: BGPConfiguration, metadata: {{name: a}}, spec: {{global: {{asn: 1}}, \
         netlinkImport: {{enabled: true, interfaceList: [kube-lb0]}}, neighbors: [{{config: {{neighborInterface: eth1, localAsn: 3, peerGroup: g}}, \
         nodeSelector: {selector}}}, {{config: {{neighborAddress: 10.0.0.1, peerAsn: 4}}}}], peerGroups: [{{config: {{peerGroupName: g, peerAsn: 2, \
         authPasswordSecretRef: {{name: s, key: k}}}}, ebgpMultihop: {{enabled: true, multihopTtl: 3}}, bfd: {{enabled: true}}, \
         timers: {{config: {{holdTime: 30}}}}, gracefulRestart: {{enabled: true}}}}]}}}}"
    );

    [metallb.concat(), cilium.concat(), purelb]
        .iter()
        .map(|text| parse_objects(text))
        .collect()
}

/// JSON pointers to a value and to all its parts.
fn json_pointers(value: &Value, pointer: &str) -> Vec<String> {
    let parts: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(key, part)| (key.clone(), part)).collect(),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .map(|(index, part)| (index.to_string(), part))
            .collect(),
        _ => Vec::new(),
    };
    let below = parts
        .into_iter()
        .flat_map(|(key, part)| json_pointers(part, &format!("{pointer}/{key}")));
    below.chain([pointer.to_owned()]).collect()
}

#[test]
fn every_field_is_converted_or_reported() {
    for objects in full_configurations() {
        let baseline = import_objects(&objects, &default_options());
        assert!(baseline.failure.is_none(), "{:#?}", baseline.remarks);
        for item in json!(build_report(&baseline))["items"].as_array().unwrap() {
            assert_eq!(
                KindSchema::for_object(item).unwrap().validate(item),
                SchemaViolations::default()
            );
        }

        for (index, object) in objects.iter().enumerate() {
            for pointer in json_pointers(&object["spec"], "/spec") {
                let with = |value: Value| {
                    let mut changed = objects.clone();
                    *changed[index].pointer_mut(&pointer).unwrap() = value;
                    import_objects(&changed, &default_options())
                };
                let differs = |other: ImportResult| json!(build_report(&other)) != json!(build_report(&baseline));
                let (value, location) = (
                    object.pointer(&pointer).unwrap(),
                    format!("{} {pointer}", object["kind"]),
                );
                match value.clone() {
                    // The keys of matchLabels are labels, and an entry for Pods is reported as a whole.
                    Value::Object(_) if pointer.ends_with("matchLabels") || value["advertisementType"] == "PodCIDR" => {
                    }
                    Value::Object(mut fields) => {
                        fields.insert("newField".to_owned(), "on".into());
                        assert!(has_remark(&with(fields.into()), "", "newField"), "{location}");
                        assert!(differs(with("text".into())), "{location} as a text");
                    }
                    Value::Array(_) => assert!(differs(with("text".into())), "{location} as a text"),
                    _ => assert!(differs(with(Value::Null)), "{location} has no effect"),
                }
            }
        }
    }
}
