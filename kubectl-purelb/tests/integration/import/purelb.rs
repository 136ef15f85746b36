//! Conversion of PureLB's BGP configuration.

use serde_json::{Value, json};

use super::fixtures::{
    ExpectedRemarks, assert_remark, assert_remarks, import_text, imported_chart_values, routes_by_group,
};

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
            {"address": "192.0.2.1", "as": 65001, "bfd": true, "holdTime": 9,
                "passwordSecret": {"name": "bgp", "key": "tor"}},
            {"address": "2001:db8::1", "as": 65002, "localAS": 65009, "multihop": 3,
                "nodeSelector": {"matchLabels": {"rack": "a"}}},
        ]}})
    );

    let import = import_text(&text);
    for (object, part) in [
        ("BGPConfiguration purelb-system/default", "the upgrade removes"),
        (
            "BGPConfiguration purelb-system/default",
            "not carried over: global.bindToDevice",
        ),
        ("BGPConfiguration purelb-system/default", "policyDefinitions"),
        ("neighbor 192.0.2.1", "not carried over: family l2vpn-evpn"),
        ("neighbor 192.0.2.9", "adminDown"),
    ] {
        assert_remark(&import, object, part);
    }
    assert_eq!(imported_chart_values(&configuration("evil")), Value::Null);
}

const PURELB_GROUPS: &str = "
{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: web, namespace: purelb}, spec: {remote: {
  v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24, aggregation: /32}, v6pool: {pool: 'fd09::/120', \
      subnet: 'fd09::/64', aggregation: /128}}}}
---
{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: db, namespace: purelb}, \
    spec: {remote: {v4pool: {pool: 10.8.0.0/24, subnet: 10.8.0.0/24}}}}
---
{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: near, namespace: purelb}, \
    spec: {local: {v4pool: {pool: 10.0.0.9, subnet: 10.0.0.0/16}}}}
---
";

fn bgp_configuration(applied: &str, statements: &str) -> String {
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
  - {{type: prefix, name: web, prefixes: [{{ipPrefix: 10.9.0.0/16, maskLengthMin: 24, maskLengthMax: 32}}, \
      {{ipPrefix: 'fd09::/64', maskLengthMin: 128, maskLengthMax: 128}}]}}
  - {{type: prefix, name: db, prefixes: [{{ipPrefix: 10.8.0.0/24}}]}}
  - {{type: prefix, name: half, prefixes: [{{ipPrefix: 10.9.0.0/25, maskLengthMin: 32, maskLengthMax: 32}}]}}
  - {{type: neighbor, name: first, list: [192.0.2.1/32]}}
  policyDefinitions: [{{name: out, statements: [{statements}]}}]
"
    )
}

/// A name, more fields of the export policy, its statements, the expected routes by group, and remarks.
type PolicyCase<'a> = (&'a str, &'a str, &'a str, Value, ExpectedRemarks<'a>);

fn assert_policy_routes<'a>(cases: impl IntoIterator<Item = PolicyCase<'a>>) {
    for (name, applied, statements, expected, remarks) in cases {
        let import = import_text(&format!("{PURELB_GROUPS}{}", bgp_configuration(applied, statements)));
        assert_eq!(routes_by_group(&import), expected, "{name}: {:#?}", import.remarks);
        assert_remarks(name, &import, remarks);
        for group in &import.groups {
            assert!(group.spec.parse().is_ok(), "the group is printed whole: {group:?}");
        }
    }
}

#[test]
fn purelb_policies_need_a_remote_group() {
    let import = import_text(&bgp_configuration("", "{name: a, actions: {routeAction: reject}}"));
    assert_eq!(routes_by_group(&import), json!({}));
    assert_remark(
        &import,
        "BGPConfiguration",
        "remote ServiceGroups, but no such group exists",
    );
}

#[test]
fn purelb_policies_become_routes() {
    assert_policy_routes([
        (
            "a community for all routes",
            "",
            "{name: a, conditions: {}, actions: {routeAction: accept, community: {type: add, \
             communities: ['65000:1']}}}",
            json!({"web": [{"communities": ["65000:1"]}], "db": [{"communities": ["65000:1"]}]}),
            vec![],
        ),
        (
            "attributes by prefix, and nothing of the rest",
            ", defaultAction: reject",
            "{name: a, conditions: {prefixSet: {name: web}}, actions: {routeAction: accept, \
             largeCommunity: {type: replace, communities: ['65000:1:2']}, med: {type: replace, value: 50}, \
             localPref: 200}}",
            json!({"web": [{"communities": ["65000:1:2"], "med": 50, "localPreference": 200}], "db": []}),
            vec![],
        ),
        (
            "a neighbor of its own kind",
            "",
            "{name: a, conditions: {neighborSet: {name: first}, prefixSet: {name: db}}, \
             actions: {routeAction: reject}}, {name: b, conditions: {neighborSet: {name: first, match: invert}}, \
             actions: {routeAction: accept, asPrepend: {asn: 65000, repeat: 3}}}",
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
            json!({}),
            vec![("statement a", "a part of the routes of ServiceGroup web")],
        ),
        (
            "conditions and actions that groups do not have",
            "",
            "{name: a, conditions: {asPathLength: {operator: eq, length: 0}}, actions: {routeAction: reject}}, \
             {name: b, actions: {routeAction: accept, nexthop: {self: true}, community: {type: add, \
             communities: [x]}}}",
            json!({}),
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
            json!({}),
            vec![(
                "BGPConfiguration purelb/default",
                "importPolicy. The nodes accept no routes",
            )],
        ),
    ]);
}
