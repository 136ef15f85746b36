//! No setting is lost without a remark.

use kubectl_purelb::input::schema::{KindSchema, SchemaViolations};
use kubectl_purelb::migrate::import::{ImportResult, import_objects};
use kubectl_purelb::migrate::import_report::build_report;
use serde_json::{Value, json};

use super::fixtures::{bgp_spec, config_map, custom_resource, default_options, has_remark, import_text, parse_objects};

#[test]
fn bgp_sessions_keep_supported_settings() {
    let old = "{peers: [{peer-address: 10.0.0.1, my-asn: 64600, peer-asn: 64601, bfd-profile: slow}], \
               bfd-profiles: [{name: slow, receive-interval: 2000, transmit-interval: 100}]}";
    let slow = json!({"as": 64600, "bfd": {"interval": 2000},
        "neighbors": [{"address": "10.0.0.1", "as": 64601, "bfd": true}]});

    for (text, expected) in [
        (
            custom_resource(
                "BGPPeer",
                "r",
                "{myASN: 64600, dynamicASN: external, peerAddress: 10.9.0.1, ebgpMultiHop: true, peerPort: 1790}",
            ),
            json!({"as": 64600, "neighbors": [{"name": "r", "address": "10.9.0.1", "as": "external", "multihop": 255,
                "port": 1790}]}),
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
                "{virtualRouters: [{localASN: 64600, serviceSelector: {}, neighbors: [{peerAddress: 10.0.0.1/32, \
                 peerASN: 64601, authSecretRef: tor, gracefulRestart: {enabled: true}}]}]}",
            ),
            json!({"as": 64600, "neighbors": [
                {"address": "10.0.0.1", "as": 64601, "gracefulRestart": true,
                    "passwordSecret": {"name": "tor", "key": "password"}}]}),
        ),
    ] {
        let import = import_text(&text);
        assert_eq!(bgp_spec(&import), expected, "{text}");
        assert!(!has_remark(&import, "", "carried over"), "{:#?}", import.remarks);
    }
}

/// Configurations in which every field has an effect, so none has its default value.
fn full_configurations() -> Vec<Vec<Value>> {
    let selector = "{matchLabels: {a: b}, matchExpressions: [{key: c, operator: In, values: [d, e]}]}";
    let peer = format!(
        "{{myASN: 1, peerASN: 2, peerAddress: 10.0.0.1, peerPort: 1790, holdTime: 30s, ebgpMultiHop: true, \
         bfdProfile: p, enableGracefulRestart: true, passwordSecret: {{name: s}}, nodeSelectors: [{selector}], \
         vrf: red}}"
    );

    let metallb = [
        custom_resource(
            "IPAddressPool",
            "a",
            &format!(
                "{{addresses: [10.1.0.0/24], avoidBuggyIPs: true, serviceAllocation: {{priority: 3, namespaces: [x], \
                 serviceSelectors: [{selector}]}}}}"
            ),
        ),
        custom_resource("IPAddressPool", "b", "{addresses: [10.0.2.0/28]}"),
        custom_resource("IPAddressPool", "c", "{addresses: [10.0.3.0/28], autoAssign: false}"),
        custom_resource(
            "IPAddressPool",
            "d",
            "{addresses: [10.0.4.0/23], serviceAllocation: {namespaces: [x]}}",
        ),
        custom_resource(
            "L2Advertisement",
            "l2",
            &format!(
                "{{ipAddressPools: [b, d], interfaces: [eth1], nodeSelectors: [{selector}], \
                 preferredNodeSelectors: [{{weight: 5, preference: {selector}}}]}}"
            ),
        ),
        custom_resource(
            "BGPAdvertisement",
            "bgp",
            &format!(
                "{{ipAddressPools: [a], aggregationLength: 28, communities: [x], localPref: 7, peers: [r], \
                 nodeSelectors: [{selector}]}}"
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
            "{advertisements: [{advertisementType: Service, service: {addresses: [LoadBalancerIP], \
             aggregationLengthIPv4: 28}, selector: {}, attributes: {localPreference: 5, \
             communities: {standard: ['1:2']}}}, {advertisementType: PodCIDR}]}",
        ),
        custom_resource(
            "CiliumBGPClusterConfig",
            "c",
            &format!(
                "{{nodeSelector: {selector}, bgpInstances: [{{localASN: 1, localPort: 179, peers: [{{name: r, \
                 peerASN: 2, peerAddress: 10.0.0.1, peerConfigRef: {{name: p}}}}]}}]}}"
            ),
        ),
        custom_resource(
            "CiliumBGPPeerConfig",
            "p",
            "{authSecretRef: s, ebgpMultihop: 4, timers: {holdTimeSeconds: 12, keepAliveTimeSeconds: 5}, \
             transport: {peerPort: 1790}, gracefulRestart: {enabled: true, restartTimeSeconds: 15}, \
             families: [{afi: ipv4, advertisements: {}}]}",
        ),
    ];

    let purelb = format!(
        "{{apiVersion: bgp.purelb.io/v1, kind: BGPConfiguration, metadata: {{name: a}}, spec: {{global: {{asn: 1}}, \
         netlinkImport: {{enabled: true, interfaceList: [kube-lb0]}}, \
         neighbors: [{{config: {{neighborInterface: eth1, localAsn: 3, peerGroup: g}}, nodeSelector: {selector}}}, \
         {{config: {{neighborAddress: 10.0.0.1, peerAsn: 4}}}}], peerGroups: [{{config: {{peerGroupName: g, \
         peerAsn: 2, authPasswordSecretRef: {{name: s, key: k}}}}, ebgpMultihop: {{enabled: true, multihopTtl: 3}}, \
         bfd: {{enabled: true}}, timers: {{config: {{holdTime: 30}}}}, gracefulRestart: {{enabled: true}}}}]}}}}"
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
