//! Conversion of Cilium's objects.

use serde_json::{Value, json};

use super::fixtures::{
    ExpectedRemarks, ROUTED_GROUP, assert_groups, assert_remark, assert_remarks, custom_resource, describe_groups,
    has_remark, import_text, routes_by_group,
};

fn v2alpha1_resource(kind: &str, name: &str, spec: &str) -> String {
    format!("apiVersion: cilium.io/v2alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {spec}\n---\n")
}

fn l2_policy(spec: &str) -> String {
    v2alpha1_resource("CiliumL2AnnouncementPolicy", "l2", spec)
}

fn service_advertisement() -> String {
    v2alpha1_resource(
        "CiliumBGPAdvertisement",
        "bgp",
        "{advertisements: [{advertisementType: Service, service: {addresses: [LoadBalancerIP]}}]}",
    )
}

#[test]
fn cilium_pools_become_groups() {
    assert_groups([
        (
            "blocks of every form",
            v2alpha1_resource(
                "CiliumLoadBalancerIPPool",
                "blue",
                "{allowFirstLastIPs: 'No', blocks: [{cidr: 10.0.1.0/29}, {start: 10.0.2.1, stop: 10.0.2.9}, \
                 {start: 10.0.3.7}, {stop: 10.0.4.1}]}",
            ) + &l2_policy("{interfaces: ['^eth[0-9]+'], loadBalancerIPs: true}"),
            vec![
                "default local: 10.0.1.1-10.0.1.6 in 10.0.0.0/16, 10.0.2.1-10.0.2.9 in 10.0.0.0/16, 10.0.3.7 in \
                 10.0.0.0/16",
            ],
            vec![
                ("CiliumLoadBalancerIPPool blue", "neither cidr nor start"),
                ("Cilium", "until kubectl purelb move"),
            ],
        ),
        (
            "by namespace, by label, and disabled",
            v2alpha1_resource(
                "CiliumLoadBalancerIPPool",
                "a",
                "{blocks: [{cidr: 10.0.1.0/29}], \
                 serviceSelector: {matchLabels: {io.kubernetes.service.namespace: shop}}}",
            ) + &v2alpha1_resource(
                "CiliumLoadBalancerIPPool",
                "b",
                "{blocks: [{cidr: 10.0.2.0/29}], serviceSelector: {matchExpressions: [{key: color, operator: In, \
                 values: [red]}]}}",
            ) + &v2alpha1_resource(
                "CiliumLoadBalancerIPPool",
                "c",
                "{disabled: true, cidrs: [{cidr: 10.0.3.0/29}]}",
            ) + &l2_policy("{externalIPs: true, loadBalancerIPs: true, serviceSelector: {matchLabels: {a: b}}}"),
            vec![
                "a local: 10.0.1.0/29 in 10.0.0.0/16 for shop alone in place 1",
                concat!(
                    "b local: 10.0.2.0/29 in 10.0.0.0/16 for ",
                    r#"{"matchExpressions":[{"key":"kubernetes.io/metadata.name","operator":"Exists"}]} with "#,
                    r#"{"matchExpressions":[{"key":"color","operator":"In","values":["red"]}]} in place 2"#
                ),
                concat!(
                    "c local: 10.0.3.0/29 in 10.0.0.0/16 for ",
                    r#"{"matchExpressions":[{"key":"kubernetes.io/metadata.name","operator":"Exists"}]} with "#,
                    r#"{"matchLabels":{"purelb.io/only-on-request":"true"}}, disabled"#
                ),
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
            v2alpha1_resource(
                "CiliumLoadBalancerIPPool",
                "a",
                "{blocks: [{cidr: 192.0.2.0/29}, {cidr: 'fd05::/120'}]}",
            ) + &service_advertisement()
                + &v2alpha1_resource(
                    "CiliumBGPClusterConfig",
                    "new",
                    "{bgpInstances: [{localASN: 64500, peers: [{peerAddress: 10.0.0.254, peerASN: 64501}]}]}",
                )
                + &v2alpha1_resource(
                    "CiliumBGPPeeringPolicy",
                    "old",
                    "{nodeSelector: {matchLabels: {rack: a}}, virtualRouters: [{localASN: 64502, serviceSelector: {}, \
                     neighbors: [{peerAddress: 10.0.0.253/32, peerASN: 64503}]}]}",
                )
                + &v2alpha1_resource("CiliumBGPPeerConfig", "cfg", "{}"),
            vec!["default remote: 192.0.2.0/29 in 192.0.2.0/24 as /32, fd05::/120 in fd05::/64 as /128"],
            vec![
                ("new, peer 10.0.0.254", "it becomes a neighbor"),
                ("old, peer 10.0.0.253", "it becomes a neighbor"),
            ],
        ),
        (
            "announced by nobody, and by both",
            v2alpha1_resource("CiliumLoadBalancerIPPool", "a", "{blocks: [{cidr: 10.0.1.0/29}]}"),
            vec!["default local: 10.0.1.0/29 in 10.0.0.0/16"],
            vec![("IPPool a", "were not announced")],
        ),
    ]);
}

fn labeled_resource(kind: &str, name: &str, spec: &str) -> String {
    let labels = format!("labels: {{advertise: {name}}}");
    format!("{{apiVersion: cilium.io/v2, kind: {kind}, metadata: {{name: {name}, {labels}}}, spec: {spec}}}\n---\n")
}

fn cilium_pool(name: &str, block: &str, selector: &str) -> String {
    let spec = format!("{{blocks: [{{cidr: {block}}}]{selector}}}");
    labeled_resource("CiliumLoadBalancerIPPool", name, &spec)
}

const ALL_SERVICES: &str = "selector: {matchExpressions: [{key: some, operator: NotIn, values: [never]}]}";

fn cilium_advert(name: &str, rest: &str) -> String {
    let service = "advertisementType: Service, service: {addresses: [LoadBalancerIP]}";
    labeled_resource(
        "CiliumBGPAdvertisement",
        name,
        &format!("{{advertisements: [{{{service}, {rest}}}]}}"),
    )
}

fn route_attributes(value: &str) -> String {
    format!("attributes: {{communities: {{standard: ['64512:{value}']}}, localPreference: {value}}}")
}

fn peer_config(name: &str, families: &str) -> String {
    labeled_resource("CiliumBGPPeerConfig", name, &format!("{{families: [{families}]}}"))
}

fn family_config(family: &str, name: &str) -> String {
    format!("{{afi: {family}, safi: unicast, advertisements: {{matchLabels: {{advertise: {name}}}}}}}")
}

fn cluster_config(peers: &str) -> String {
    labeled_resource(
        "CiliumBGPClusterConfig",
        "c",
        &format!("{{bgpInstances: [{{localASN: 64512, peers: [{peers}]}}]}}"),
    )
}

fn cilium_peer(name: &str, address: &str, config: &str) -> String {
    format!("{{name: {name}, peerASN: 64513, peerAddress: '{address}', peerConfigRef: {{name: {config}}}}}")
}

const BLUE_SERVICES: &str = ", serviceSelector: {matchLabels: {color: blue}}";

/// A name, the input, the expected routes by group, and remarks.
type RouteCase<'a> = (&'a str, String, Value, ExpectedRemarks<'a>);

fn assert_routes<'a>(cases: impl IntoIterator<Item = RouteCase<'a>>) {
    for (name, text, expected, remarks) in cases {
        let import = import_text(&text);
        assert_eq!(routes_by_group(&import), expected, "{name}: {:#?}", import.remarks);
        assert!(import.groups.iter().all(|group| group.spec.remote.is_some()), "{name}");
        assert_remarks(name, &import, remarks);
    }
}

#[test]
fn cilium_advertisements_become_routes() {
    assert_routes([
        (
            "one advertisement",
            cilium_pool("a", "10.9.0.0/24", "")
                + &cilium_advert("x", &format!("{ALL_SERVICES}, {}", route_attributes("100"))),
            json!({"default": [{"communities": ["64512:100"], "localPreference": 100}]}),
            vec![],
        ),
        (
            "of several all communities and the highest preference",
            cilium_pool("a", "10.9.0.0/24", "")
                + &cilium_advert("x", &format!("{ALL_SERVICES}, {}", route_attributes("100")))
                + &cilium_advert("w", &format!("selector: {{}}, {}", route_attributes("200"))),
            json!({"default": [{"communities": ["64512:100", "64512:200"], "localPreference": 200}]}),
            vec![],
        ),
        (
            "each neighbor learns what its configuration selects, for the family of the pool",
            cilium_pool("a", "10.9.0.0/24", "")
                + &cilium_advert("x", &format!("{ALL_SERVICES}, {}", route_attributes("100")))
                + &cilium_advert("w", &format!("{ALL_SERVICES}, {}", route_attributes("200")))
                + &peer_config(
                    "one",
                    &format!("{}, {}", family_config("ipv4", "x"), family_config("ipv6", "w")),
                )
                + &peer_config("none", &family_config("ipv4", "z"))
                + &cluster_config(
                    &[
                        cilium_peer("tor", "10.0.0.1", "one"),
                        cilium_peer("six", "fd00::1", "one"),
                        cilium_peer("off", "10.0.0.2", "none"),
                    ]
                    .join(", "),
                ),
            json!({"default": [
                {"neighbors": ["tor", "six"], "communities": ["64512:100"], "localPreference": 100},
            ]}),
            vec![],
        ),
        (
            "communities of all kinds, and nothing else that is known",
            cilium_pool("a", "10.9.0.0/24", "")
                + &cilium_advert(
                    "x",
                    &format!(
                        "{ALL_SERVICES}, attributes: {{communities: {{standard: ['4259840100'], wellKnown: [no-export, \
                         planned-shut, internet], large: ['1:2:3', '1:2']}}, color: 7}}"
                    ),
                ),
            json!({"default": [{"communities": ["65000:100", "no-export", "graceful-shutdown", "0:0", "1:2:3",
                "1:2"]}]}),
            vec![(
                "Advertisement x",
                "not carried over: advertisements[0].attributes.color",
            )],
        ),
        (
            "missing fields",
            cilium_pool("a", "10.9.0.0/24", "")
                + &cilium_advert("x", &route_attributes("100"))
                + &cluster_config("{name: tor, peerASN: 64513, peerAddress: 10.0.0.1}"),
            json!({"default": [{"communities": ["64512:100"], "localPreference": 100}]}),
            vec![
                ("Advertisement x", "no selector"),
                ("neighbor tor", "assumes that it learns all"),
            ],
        ),
    ]);
}

#[test]
fn cilium_selectors_limit_route_attributes() {
    assert_routes([
        (
            "an advertisement is for the pools whose Services it selects",
            cilium_pool("a", "10.9.0.0/24", BLUE_SERVICES)
                + &cilium_pool("b", "10.9.1.0/24", ", serviceSelector: {matchLabels: {color: red}}")
                + &cilium_advert(
                    "x",
                    &format!(
                        "selector: {{matchLabels: {{color: blue}}}}, {}",
                        route_attributes("100")
                    ),
                )
                + &cilium_advert(
                    "w",
                    &format!(
                        "selector: {{matchExpressions: [{{key: color, operator: In, values: [red, green]}}]}}, {}",
                        route_attributes("200")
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
            cilium_pool("a", "10.9.0.0/24", "")
                + &cilium_advert("x", ALL_SERVICES)
                + &cilium_advert(
                    "w",
                    &format!(
                        "selector: {{matchLabels: {{color: blue}}}}, {}",
                        route_attributes("200")
                    ),
                ),
            json!({"default": null}),
            vec![(
                "IPPool a",
                "CiliumBGPAdvertisement w sets community 64512:200, local preference 200 for Services with some labels",
            )],
        ),
        (
            "only some Services of a pool are announced",
            cilium_pool("a", "10.9.0.0/24", "")
                + &cilium_advert(
                    "x",
                    &format!(
                        "selector: {{matchLabels: {{color: blue}}}}, {}",
                        route_attributes("100")
                    ),
                ),
            json!({"default": [{"communities": ["64512:100"], "localPreference": 100}]}),
            vec![("IPPool a", "announced only Services with some labels")],
        ),
        (
            "two groups with one prefix",
            cilium_pool("a", "10.9.0.0/25", BLUE_SERVICES)
                + &cilium_pool("b", "10.9.0.128/25", "")
                + &labeled_resource(
                    "CiliumBGPAdvertisement",
                    "x",
                    &format!(
                        "{{advertisements: [{{advertisementType: Service, service: {{addresses: [LoadBalancerIP], \
                         aggregationLengthIPv4: 24}}, selector: {{matchLabels: {{color: blue}}}}, {}}}]}}",
                        route_attributes("100")
                    ),
                )
                + &labeled_resource(
                    "CiliumBGPAdvertisement",
                    "w",
                    &format!(
                        "{{advertisements: [{{advertisementType: Service, service: {{addresses: [LoadBalancerIP], \
                         aggregationLengthIPv4: 24}}, {ALL_SERVICES}}}]}}"
                    ),
                ),
            json!({"a": [{"communities": ["64512:100"], "localPreference": 100}], "default": null}),
            vec![("ServiceGroups", "a and default have different routes for 10.9.0.0/24")],
        ),
    ]);
}

#[test]
fn cilium_pool_mode_follows_policies() {
    let pool = custom_resource(
        "CiliumLoadBalancerIPPool",
        "default",
        "{blocks: [{start: 10.9.1.10, stop: 10.9.1.20}]}",
    );
    let entries = "{advertisementType: PodCIDR}, {advertisementType: Service, service: {addresses: [LoadBalancerIP, \
                   ClusterIP]}, selector: {}}";
    let routes = custom_resource(
        "CiliumBGPAdvertisement",
        "a",
        &format!("{{advertisements: [{entries}]}}"),
    );

    let import =
        import_text(&(pool + &routes + &custom_resource("CiliumL2AnnouncementPolicy", "l2", "{externalIPs: true}")));
    assert_eq!(describe_groups(&import), [ROUTED_GROUP]);
    assert_remark(&import, "Advertisement a", "(PodCIDR)");
    assert_remark(&import, "Advertisement a", "(ClusterIP)");
    assert!(!has_remark(&import, "", "and by BGP"), "{:#?}", import.remarks);
}
