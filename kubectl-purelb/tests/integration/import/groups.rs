//! The groups of an import, for all load balancers, and its output.

use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::migrate::import::{ImportOptions, import_objects};
use kubectl_purelb::migrate::import_report::{build_report, diff_with_cluster};
use kubectl_purelb::output::render::{OutputFormat, Report, TextStyle, render_as};
use serde_json::{Value, json};

use super::fixtures::{
    LEGACY_BGP_PEER, assert_remark, assert_remarks, config_map, custom_resource, default_options, describe_groups,
    has_remark, import_text, kube_vip_daemonset, metallb_object, metallb_pool, parse_objects, service_manifest,
};
use crate::fixtures::parse_input;

#[test]
fn group_names_stay_unique_across_balancers() {
    let text = metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.9]}")
        + "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: kubevip, namespace: kube-system}\n\
             data: {range-global: 10.0.2.1-10.0.2.9}\n";
    assert_eq!(
        describe_groups(&import_text(&text)),
        [
            "default local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16 in place 2",
            "default-2 local: 10.0.2.1-10.0.2.9 in 10.0.0.0/16 in place 1"
        ]
    );

    // An existing group `default` keeps its name.
    let existing_default = "---\napiVersion: purelb.io/v2\nkind: ServiceGroup\nmetadata: {name: default, \
                            namespace: purelb}\nspec: {local: {v4pool: {pool: 10.0.9.1, subnet: 10.0.0.0/16}}}\n";
    assert_eq!(
        describe_groups(&import_text(
            &(metallb_pool("a", "{addresses: [10.0.1.1-10.0.1.9]}") + existing_default)
        )),
        ["a local: 10.0.1.1-10.0.1.9 in 10.0.0.0/16"]
    );

    let kube_vip_only = ImportOptions {
        balancers: vec![kubectl_purelb::migrate::import::SourceBalancer::KubeVip],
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
    let files = CheckedManifests::from_documents(&parse_input(&yaml).unwrap());
    assert_eq!(
        (files.groups.len(), files.agent_configs.len(), files.services.len()),
        (1, 1, 0)
    );

    for format in [OutputFormat::Yaml, OutputFormat::Json] {
        let list = parse_objects(&render_as(&result, format, TextStyle::default()).unwrap()).remove(0);
        let items = list["items"].as_array().unwrap();
        assert!(items.iter().all(|item| item["apiVersion"] == "purelb.io/v2"), "{list}");
        assert_eq!(list["services"][0]["annotations"]["purelb.io/allocated-by"], "PureLB");
    }

    assert_eq!(
        result.annotate_script(),
        "kubectl annotate --overwrite service/s --namespace=web purelb.io/allocated-by=PureLB \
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
  + spec.local.interface: \"eth0\"
  + spec.local.v4pools: [{\"pool\":\"10.0.1.1-10.0.1.99\",\"subnet\":\"10.0.0.0/16\"}]
+ LBNodeAgent/purelb/default
  + spec.local.localInterface: \"^(eth0)$\"
~ Service/web/s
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

const POOLS_SELECTED_BY_EXPRESSION: &str = "
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: office, namespace: metallb-system, \
    labels: {reach: lan}}, spec: {addresses: [192.168.40.10-192.168.40.50]}}
---
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: public, namespace: metallb-system, \
    labels: {reach: wan}}, spec: {addresses: [203.0.113.64/27], autoAssign: false}}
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
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: leased, namespace: metallb-system}, \
    spec: {addresses: [198.51.100.0/24]}}
---
{apiVersion: metallb.io/v1beta1, kind: BGPAdvertisement, metadata: {name: hosts, namespace: metallb-system}, \
    spec: {aggregationLength: 32, communities: ['65535:65282']}}
---
{apiVersion: metallb.io/v1beta1, kind: BGPAdvertisement, metadata: {name: transit, namespace: metallb-system}, \
    spec: {aggregationLength: 24}}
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
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: bank, namespace: metallb-system}, \
    spec: {autoAssign: false, addresses: [10.44.0.0/28], serviceAllocation: {namespaces: [billing]}}}
";

const HELM_CONFIG_MAP: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: metallb, namespace: metallb-system, labels: {app.kubernetes.io/managed-by: Helm}}
data: {config: "address-pools:\n- {name: home, protocol: layer2, addresses: [192.168.1.230-192.168.1.250]}\n"}
"#;

const KUBE_VIP_WITH_BGP: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: kube-vip-ds, namespace: kube-system}
spec: {template: {spec: {containers: [{name: kube-vip, image: "ghcr.io/kube-vip/kube-vip:v1.2.3", env: [
  {name: vip_interface, value: lo}, {name: svc_enable, value: "true"}, {name: bgp_enable, value: "true"},
  {name: bgp_as, value: "65020"},
  {name: bgp_peeraddress, value: ""}, {name: bgp_peeras, value: "65000"},
  {name: bgp_peers, value: "10.7.0.2:65010::false,10.7.0.3:65010::false"}]}]}}}
"#;

const OVERLAPPING_CIDRS: &str = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: kubevip, namespace: kube-system}, \
    data: {cidr-global: '10.20.0.64/28,10.20.0.72/29'}}
";

const UNUSED_RANGE: &str = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: kubevip, namespace: kube-system}, \
    data: {cidr-global: 10.21.0.0/28, range-shop: 10.21.0.40-10.21.0.49}}
";

const CILIUM_AGGREGATES: &str = "
{apiVersion: cilium.io/v2, kind: CiliumLoadBalancerIPPool, metadata: {name: web}, \
    spec: {blocks: [{cidr: 203.0.113.0/24}]}}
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
            vec![concat!(
                "edge local: 203.0.113.8-203.0.113.15 in 203.0.113.0/24 for shop alone with ",
                r#"{"matchLabels":{"exposure":"public"}}"#
            )],
            vec![("edge", "any Service in its namespaces")],
        ),
        (
            "a pool of a namespace is given out on request",
            POOL_WITHOUT_AUTO_ASSIGN,
            vec![concat!(
                "bank local: 10.44.0.0/28 in 10.44.0.0/24 for billing alone with ",
                r#"{"matchLabels":{"purelb.io/only-on-request":"true"}}"#
            )],
            vec![("bank", "closed to other namespaces")],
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
        assert_remarks(name, &import, remarks);
        for invalid in ["by L2 and by BGP", "s3cret", "address: ?"] {
            assert!(!has_remark(&import, "", invalid), "{name}: {:#?}", import.remarks);
        }
    }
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
fn layer_2_pools_get_their_interface() {
    let inside = metallb_pool("a", "{addresses: [10.0.1.1-10.0.1.9]}");
    let outside = metallb_pool("a", "{addresses: [10.7.0.1-10.7.0.9]}");
    let on = |interfaces| metallb_object("L2Advertisement", &format!("{{interfaces: {interfaces}}}"));
    let kube_vip = kube_vip_daemonset("svc_enable=true vip_interface=eth0 vip_servicesinterface=eth1", "");
    let data =
        json!({"range-global": "10.0.1.1-10.0.1.9", "range-shop": "10.7.0.1-10.7.0.9", "interface-shop": "eth2"});

    for (text, expected) in [
        (inside.clone() + &on("[]"), vec![None]),
        (outside.clone() + &on("[]"), vec![Some("default")]),
        (outside + &on("[eth0.7]"), vec![Some("eth0.7")]),
        (inside + &on("[dmz, eth1]"), vec![Some("^(dmz|eth1)$")]),
        (
            kube_vip + &config_map("kubevip", &data),
            vec![Some("eth1"), Some("eth2")],
        ),
    ] {
        let import = import_text(&text);
        let interfaces: Vec<_> = import
            .groups
            .iter()
            .map(|group| group.spec.local.as_ref().unwrap())
            .map(|local| local.interface.as_deref())
            .collect();
        assert_eq!(interfaces, expected, "{text}");
        assert!(!has_remark(&import, "interface-shop", ""), "{:#?}", import.remarks);
    }
}

#[test]
fn pool_outside_the_nodes_subnets_is_reported() {
    let import = import_text(&metallb_pool("a", "{addresses: [10.7.0.1-10.7.0.9]}"));
    assert_remark(
        &import,
        "metallb-system/a",
        "10.7.0.1-10.7.0.9 is in none of the nodes' subnets",
    );
    assert!(!has_remark(&import, "", "--subnet"), "{:#?}", import.remarks);
}

#[test]
fn largest_of_equal_pools_comes_first() {
    let pools = metallb_pool("dns", "{addresses: [10.0.1.8/32]}")
        + &metallb_pool("internal", "{addresses: [10.0.2.0/24]}")
        + &metallb_pool("spare", "{addresses: [10.0.3.0/28]}");
    let order = |text: &str| -> Value {
        import_text(text)
            .groups
            .into_iter()
            .map(|group| json!([group.metadata.name, group.spec.order]))
            .collect()
    };
    assert_eq!(order(&pools), json!([["dns", 3], ["default", 1], ["spare", 2]]));

    let imported = "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: default, namespace: purelb}, \
                    spec: {local: {v4pool: {pool: 10.0.1.8/32, subnet: 10.0.0.0/16}}}}";
    assert_eq!(
        order(&(pools + imported)),
        json!([["default", 1], ["internal", 2], ["spare", 3]])
    );
}
