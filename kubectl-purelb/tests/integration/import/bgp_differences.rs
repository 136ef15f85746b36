//! Routers learn what they learned before, or a remark says what differs.

use serde_json::json;

use super::fixtures::{
    bgp_spec, cilium_bgp, custom_resource, describe_groups, has_remark, has_warning, import_as_files,
    kube_vip_daemonset, metallb_peer,
};

fn routed_pool(addresses: &str, advertisement: &str) -> String {
    custom_resource("IPAddressPool", "default", &format!("{{addresses: [{addresses}]}}"))
        + &custom_resource("BGPAdvertisement", "all", advertisement)
}

fn peer(name: &str, fields: &str) -> String {
    custom_resource("BGPPeer", name, &format!("{{myASN: 64515, {fields}}}"))
}

#[test]
fn family_without_session_gets_remark() {
    let dual = "10.9.0.0/24, 'fd00:9::/112'";
    let v4 = peer("v4", "peerASN: 1, peerAddress: 10.0.0.1, disableMP: true");
    let v6 = peer("v6", "peerASN: 1, peerAddress: 'fd00::1', disableMP: true");
    let second = |field: &str| v4.clone() + &v6 + &peer("second", &format!("peerASN: 2, peerAddress: 10.0.0.2{field}"));
    for (addresses, advertisement, peers, expected) in [
        (dual, "{}", v4.clone(), Some("IPv6 addresses are not announced to v4")),
        (dual, "{}", v6.clone(), Some("IPv4 addresses are not announced to v6")),
        (
            "'fd00:9::/112'",
            "{}",
            v4.clone(),
            Some("IPv6 addresses are not announced to v4"),
        ),
        (
            dual,
            "{peers: [v4]}",
            v4.clone() + &v6,
            Some("IPv6 addresses are not announced to v4"),
        ),
        (dual, "{}", second(", disableMP: false"), None),
        (dual, "{}", second(", disableMP: true"), None),
        (dual, "{}", v4.clone() + &v6, None),
        (dual, "{}", peer("link", "peerASN: 1, interface: eth0"), None),
        ("10.9.0.0/24", "{}", v4.clone(), None),
    ] {
        let import = import_as_files(&(routed_pool(addresses, advertisement) + &peers));
        let is_found = has_remark(&import, "IPAddressPool", expected.unwrap_or("are not announced"));
        assert_eq!(is_found, expected.is_some(), "{peers}: {:#?}", import.remarks);
    }
}

#[test]
fn session_carries_the_families_that_its_pools_need() {
    let dual = routed_pool("10.9.0.0/24, 'fd00:9::/112'", "{}");
    let v6_peer = peer("v6", "peerASN: 2, peerAddress: 'fd00::1'");
    let (v4_block, blocks) = ("{cidr: 10.9.0.0/24}", "{cidr: 10.9.0.0/24}, {cidr: 'fd00:9::/112'}");
    let config = "{families: [{afi: ipv4, advertisements: {}}, {afi: ipv6, advertisements: {}}]}";
    let (both, unset) = (json!(["IPv4", "IPv6"]), json!(null));

    for (text, expected) in [
        (dual.clone() + &metallb_peer("dualStackAddressFamily: true"), &both),
        (metallb_peer("dualStackAddressFamily: true"), &both),
        (dual.clone() + &metallb_peer(""), &both),
        (dual.clone() + &metallb_peer("dualStackAddressFamily: false"), &unset),
        (dual + &metallb_peer("") + &v6_peer, &unset),
        (cilium_bgp(blocks, config), &both),
        (cilium_bgp(v4_block, config), &unset),
        (cilium_bgp("{cidr: 'fd00:9::/112'}", config), &both),
        (
            cilium_bgp(blocks, "{families: [{afi: ipv6, advertisements: {}}]}"),
            &json!(["IPv6"]),
        ),
    ] {
        let import = import_as_files(&text);
        assert_eq!(bgp_spec(&import)["neighbors"][0]["families"], *expected, "{text}");
        assert!(import.failure.is_none() && import.groups.iter().all(|group| group.spec.remote.is_some()));
    }
}

#[test]
fn source_address_is_converted_or_reported() {
    let variables = "svc_enable=true bgp_enable=true bgp_peers=10.0.0.1:2 bgp_sourceip=10.0.0.7";
    let static_pod = "{apiVersion: v1, kind: Pod, metadata: {name: kube-vip}, spec: {containers: [{image: kube-vip, \
                      args: [manager], env: [{name: svc_enable, value: 'true'}, {name: bgp_enable, value: 'true'}, \
                      {name: bgp_peers, value: '10.0.0.1:2'}, {name: bgp_sourceip, value: 10.0.0.7}]}]}}";
    for (text, expected) in [
        (metallb_peer("sourceAddress: 10.0.0.7"), Some("10.0.0.7")),
        (kube_vip_daemonset(variables, ""), Some("10.0.0.7")),
        (static_pod.to_owned(), None),
        (metallb_peer("sourceAddress: 'fd00::7'"), None),
        (metallb_peer("sourceAddress: $NODE_IP"), None),
    ] {
        let import = import_as_files(&text);
        assert_eq!(bgp_spec(&import)["neighbors"][0]["sourceAddress"], json!(expected));
        assert_eq!(has_warning(&import, "not carried over"), expected.is_none(), "{text}");
        assert_eq!(import.failure, None);
    }
}

#[test]
fn routed_pool_partly_in_node_subnet_gets_remark() {
    for (addresses, expected) in [
        ("10.0.1.0/24", false),
        ("10.0.255.250-10.1.0.9", true),
        ("10.9.0.0/24, 'fd00::1:0/112'", true),
        ("10.9.0.0/24", false),
    ] {
        let import = import_as_files(&routed_pool(addresses, "{}"));
        assert_eq!(
            has_remark(&import, "IPAddressPool", "They are local"),
            expected,
            "{addresses}"
        );
    }
}

#[test]
fn pool_that_calico_advertises_is_routed() {
    let pool = custom_resource("IPAddressPool", "default", "{addresses: [10.60.0.0/21]}");
    for (version, network, kind, remark) in [
        (
            "crd.projectcalico.org/v1",
            "10.60.0.0/21",
            "remote",
            "lbnodeagent.enabled=false",
        ),
        (
            "projectcalico.org/v3",
            "10.0.0.0/8",
            "remote",
            "lbnodeagent.enabled=false",
        ),
        (
            "projectcalico.org/v3",
            "10.60.0.0/24",
            "remote",
            "contains all of 10.60.0.0/21",
        ),
        ("projectcalico.org/v3", "10.61.0.0/24", "local", "were not announced"),
    ] {
        let import = import_as_files(&format!(
            "{pool}{{apiVersion: {version}, kind: BGPConfiguration, metadata: {{name: default}},
                spec: {{serviceLoadBalancerIPs: [{{cidr: {network}}}]}}}}\n---\n\
             {{apiVersion: {version}, kind: BGPPeer, metadata: {{name: router}}, spec: {{peerIP: 10.0.0.1}}}}"
        ));
        assert!(describe_groups(&import)[0].contains(kind), "{network}");
        assert!(has_remark(&import, "IPAddressPool", remark), "{:#?}", import.remarks);
        assert_eq!(has_remark(&import, "", "were not announced"), kind == "local");
        assert!(!has_remark(&import, "BGP", ""), "{:#?}", import.remarks);
    }
}

#[test]
fn cilium_pool_is_announced_only_by_selectors_that_can_match() {
    let selector = |requirement: &str| format!("{{matchExpressions: [{{key: announce, operator: {requirement}}}]}}");
    let (bgp, not_bgp) = ("In, values: [bgp]", "NotIn, values: [bgp]");
    // The selectors of the pool, of the L2 policy and of the BGP advertisement.
    for (selectors, expected) in [
        ([not_bgp, not_bgp, bgp], "local"),
        (
            ["NotIn, values: [bgp, both]", not_bgp, "In, values: [bgp, both]"],
            "local",
        ),
        (["DoesNotExist", not_bgp, bgp], "local"),
        (["DoesNotExist", "DoesNotExist", "Exists"], "local"),
        (
            ["NotIn, values: [l2]", "In, values: [l2]", "NotIn, values: [l2]"],
            "remote",
        ),
        (["Exists", "DoesNotExist", "Exists"], "remote"),
        ([bgp, not_bgp, bgp], "remote"),
        ([not_bgp, not_bgp, "In, values: [bgp, both]"], "both"),
    ] {
        let [pool, l2, advertised] = selectors.map(selector);
        let pool = format!("{{blocks: [{{cidr: 10.9.0.0/24}}], serviceSelector: {pool}}}");
        let l2 = format!("{{loadBalancerIPs: true, serviceSelector: {l2}}}");
        let advertisement = format!(
            "{{advertisements: [{{advertisementType: Service, service: {{addresses: [LoadBalancerIP]}},
                selector: {advertised}}}]}}"
        );
        let import = import_as_files(
            &[
                custom_resource("CiliumLoadBalancerIPPool", "lan", &pool),
                custom_resource("CiliumL2AnnouncementPolicy", "l2", &l2),
                custom_resource("CiliumBGPAdvertisement", "vips", &advertisement),
            ]
            .concat(),
        );

        let kind = match &import.groups[0].spec.remote {
            _ if has_remark(&import, "IPPool", "and by BGP") => "both",
            Some(_) => "remote",
            None => "local",
        };
        assert_eq!(kind, expected, "{selectors:?}");
    }
}

#[test]
fn as_path_prepend_becomes_a_route_attribute() {
    let peers = peer("a", "peerASN: 1, peerAddress: 10.0.0.1") + &peer("b", "peerASN: 2, peerAddress: 10.0.0.2");
    let second = |spec| custom_resource("BGPAdvertisement", "second", spec);
    for (first, second, routes, is_warned) in [
        ("{asPathPrepend: 3}", String::new(), json!([{"prepend": 3}]), false),
        ("{asPathPrepend: 20}", String::new(), json!([{"prepend": 10}]), true),
        (
            "{asPathPrepend: 3, peers: [a]}",
            second("{peers: [b]}"),
            json!([{"neighbors": ["a"], "prepend": 3}, {"neighbors": ["b"]}]),
            false,
        ),
        (
            "{asPathPrepend: 3, nodeSelectors: [{matchLabels: {rack: a}}]}",
            second("{asPathPrepend: 1, nodeSelectors: [{matchLabels: {rack: b}}]}"),
            json!([{"prepend": 1}]),
            true,
        ),
    ] {
        let import = import_as_files(&(routed_pool("10.9.0.0/24", first) + &second + &peers));
        assert_eq!(json!(import.groups[0].spec.routes), routes, "{first}");
        assert_eq!(has_remark(&import, "", "asPathPrepend"), is_warned, "{first}");
    }
}

#[test]
fn loopback_peer_points_to_the_own_routing_daemon() {
    for address in ["127.0.0.1", "127.0.1.1", "::1", "::ffff:127.0.0.1"] {
        let host = peer("host", &format!("peerASN: 1, peerAddress: '{address}'"));
        let import = import_as_files(&(routed_pool("10.9.0.0/24", "{}") + &host));
        assert!(has_warning(&import, "Use your own routing daemon"), "{address}");
        assert!(!has_remark(&import, "", "bird.enabled"), "{:#?}", import.remarks);
    }
}

#[test]
fn multihop_peer_gets_remark_about_its_source_ip() {
    for (fields, expected) in [
        ("ebgpMultiHop: true", true),
        ("ebgpMultiHop: true, sourceAddress: 10.0.0.9", false),
        ("", false),
    ] {
        let import = import_as_files(&(routed_pool("10.9.0.0/24", "{}") + &metallb_peer(fields)));
        assert_eq!(has_remark(&import, "BGPPeer", "InternalIP"), expected, "{fields}");
    }
}

#[test]
fn pool_beside_its_peer_gets_warning_unless_the_peer_is_remote() {
    for (fields, expected) in [
        ("peerAddress: 10.9.0.1", true),
        ("peerAddress: 10.9.0.1, ebgpMultiHop: true", false),
        ("peerAddress: 10.9.1.1", false),
    ] {
        let text = routed_pool("10.9.0.200-10.9.0.230", "{}") + &peer("router", &format!("peerASN: 1, {fields}"));
        assert_eq!(
            has_warning(&import_as_files(&text), "like a BGP peer"),
            expected,
            "{fields}"
        );
    }
}
