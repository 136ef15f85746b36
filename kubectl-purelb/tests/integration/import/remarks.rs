//! Which remarks are warnings.

use serde_json::json;

use super::fixtures::{
    LEGACY_BGP_PEER, LOCAL_LAN, bgp_spec, cilium_bgp, config_map, custom_resource, describe_groups, has_remark,
    has_warning, import_as_files, import_text, kube_vip_daemonset, lan_pool, metallb_object, metallb_peer,
    metallb_pool,
};

#[test]
fn only_remarks_that_need_action_are_warnings_and_come_first() {
    let restricted =
        |rule: &str| metallb_pool("b", &format!("{{addresses: [10.0.2.0/24], serviceAllocation: {rule}}}"));
    for (text, expected) in [
        (
            metallb_peer("routerID: 10.0.0.9, connectTime: 9s, keepaliveTime: 1s"),
            None,
        ),
        (metallb_peer("routerID: 10.0.0.9, vrf: red"), Some("vrf")),
        (metallb_peer("futureField: x"), Some("futureField")),
        (metallb_peer("password: x"), Some("password")),
        (metallb_peer("passwordSecret: {name: x}"), Some("Copy the Secret")),
        (
            metallb_pool("b", "{addresses: [10.9.0.0/24]}"),
            Some("none of the nodes' subnets"),
        ),
        (restricted("{namespaces: [shop]}"), None),
        (
            restricted("{serviceSelectors: [{matchLabels: {a: b}}]}"),
            Some("any Service"),
        ),
    ] {
        let import = import_text(&(lan_pool() + &metallb_object("L2Advertisement", "{}") + &text));
        let remarks = &import.remarks;
        assert_eq!(
            has_warning(&import, expected.unwrap_or("")),
            expected.is_some(),
            "{remarks:#?}"
        );
        assert_eq!(json!(remarks[0])["severity"], expected.map_or("note", |_| "warning"));
        assert!(remarks.is_sorted_by_key(|remark| json!(remark)["severity"] == "note"));
        assert_eq!(import.failure, None);
    }
}

#[test]
fn keepalive_is_reported_unless_it_is_a_third_of_the_hold_time() {
    for seconds in [30, 10] {
        let legacy = format!(
            "peers: [{{peer-address: 10.0.0.1, my-asn: 1, peer-asn: 2, hold-time: 90s, keepalive-time: {seconds}s}}]"
        );
        let timers = format!("{{timers: {{holdTimeSeconds: 90, keepAliveTimeSeconds: {seconds}}}}}");
        let variables = "svc_enable=true bgp_enable=true bgp_peers=10.0.0.1:2 bgp_hold_time=90";
        for text in [
            metallb_peer(&format!("holdTime: 1m30s, keepaliveTime: {seconds}s")),
            config_map("config", &json!({"config": legacy})),
            cilium_bgp("{cidr: 10.9.0.0/24}", &timers),
            kube_vip_daemonset(&format!("{variables} bgp_keepalive_interval={seconds}"), ""),
        ] {
            assert_eq!(
                has_remark(&import_text(&text), "", "carried over"),
                seconds != 30,
                "{text}"
            );
        }
    }
}

#[test]
fn limits_of_named_interfaces_are_reported() {
    for (interfaces, is_warned) in [("{interfaces: [eth1]}", false), ("{interfaces: [eth1, eth2]}", true)] {
        let import = import_text(&(lan_pool() + &metallb_object("L2Advertisement", interfaces)));
        assert!(has_remark(&import, "IPAddressPool", "arp_ignore"));
        assert_eq!(has_warning(&import, "only one"), is_warned);
    }
}

#[test]
fn config_map_beside_address_pools_is_left_out() {
    let text = metallb_pool("lan", "{addresses: [10.0.1.10-10.0.1.20]}") + LEGACY_BGP_PEER;
    for import in [import_text(&text), import_as_files(&text)] {
        assert_eq!(describe_groups(&import), [LOCAL_LAN]);
        assert!(bgp_spec(&import).is_null() && import.failure.is_none());
        assert!(has_warning(&import, "ConfigMap metallb-system/config: it is left out"));
        assert!(!has_remark(&import, "", "not converted"), "{:#?}", import.remarks);
    }
}

#[test]
fn other_obsolete_pools_beside_current_ones_get_warning() {
    let legacy = "address-pools: [{name: old, protocol: bgp, addresses: [10.90.0.0/22]}]";
    for text in [
        lan_pool() + &custom_resource("AddressPool", "old", "{protocol: bgp, addresses: [10.90.0.0/22]}"),
        cilium_bgp("{cidr: 10.9.0.0/24}", "{}") + &config_map("bgp-config", &json!({"config.yaml": legacy})),
    ] {
        assert!(has_warning(&import_text(&text), "obsolete"), "{text}");
    }
}

#[test]
fn names_of_files_and_objects_are_not_settings() {
    for (fields, is_setting) in [
        (
            "resources: [ip-address-pools.yaml, ./address-pools, ipAddressPools.yml]",
            false,
        ),
        (
            "spec: {path: ./metallb/address-pools, dependsOn: [{name: address-pools}]}",
            false,
        ),
        ("spec: {values: {configInline: {address-pools: []}}}", true),
        (r#"spec: {values: '{"address-pools": []}'}"#, true),
        ("literals: [range-global=10.0.1.1-10.0.1.9]", true),
        ("parameters: [{name: env.svc_enable, value: 'true'}]", true),
        ("patch: [{op: add, path: /spec/ipAddressPools/-, value: lan}]", true),
    ] {
        let text = format!("{{apiVersion: example.org/v1, kind: Kustomization, metadata: {{name: a}}, {fields}}}");
        let import = import_as_files(&(lan_pool() + &text));
        assert_eq!(
            has_remark(&import, "Kustomization", "not converted"),
            is_setting,
            "{fields}"
        );
    }
}
