//! Pools that were announced on layer 2 and by BGP.

use kubectl_purelb::migrate::import::{ImportOptions, ImportResult, import_objects};
use serde_json::json;

use super::fixtures::{
    cilium_bgp, custom_resource, default_options, has_warning, import_text, metallb_object, metallb_peer, metallb_pool,
    parse_objects,
};

fn dual_pool(addresses: &str, l2: &str, bgp: &str) -> String {
    let spec = |role: &str, fields: &str| format!("{{nodeSelectors: [{{matchLabels: {{role: {role}}}}}], {fields}}}");
    metallb_pool("default", &format!("{{addresses: [{addresses}]}}"))
        + &metallb_object("L2Advertisement", &spec("l2", l2))
        + &metallb_object("BGPAdvertisement", &spec("bgp", bgp))
}

#[track_caller]
fn assert_kept_half(import: &ImportResult, half: &str) {
    assert_eq!(import.groups[0].spec.remote.is_some(), half == "bgp", "{import:#?}");
    let lost = if half == "bgp" {
        "L2 announcement is lost"
    } else {
        "BGP advertisement is lost"
    };
    assert!(has_warning(import, lost), "{:#?}", import.remarks);
}

#[test]
fn metallb_pool_keeps_the_half_that_reaches_it() {
    let peer = metallb_peer("disableMP: true");
    for (text, half) in [
        (dual_pool("10.9.0.0/24", "", "") + &peer, "bgp"),
        (dual_pool("10.0.1.0/24, 10.9.0.0/24", "", "") + &peer, "bgp"),
        (dual_pool("10.0.1.0/24", "", "") + &peer, "l2"),
        (dual_pool("10.9.0.0/24", "interfaces: [eth0.9]", "") + &peer, "l2"),
        (dual_pool("10.9.0.0/24", "", "peers: [other]") + &peer, "l2"),
        (dual_pool("'fd09::/112'", "", "") + &peer, "l2"),
        (dual_pool("10.9.0.0/24", "", ""), "l2"),
    ] {
        let import = import_text(&text);
        assert_kept_half(&import, half);
        assert_eq!(
            json!(import.groups[0].spec.node_selector),
            json!({"matchLabels": {"role": half}})
        );
        assert!(import.agents.iter().all(|agent| agent.spec.node_selector.is_none()));
    }
}

#[test]
fn vlan_pool_keeps_its_interface_beside_an_advertisement_for_all() {
    let text = dual_pool("10.9.0.0/24", "interfaces: [eth0.9]", "") + &custom_resource("L2Advertisement", "all", "{}");
    let import = import_text(&(text + &metallb_peer("")));
    assert_eq!(json!(import.groups[0].spec)["local"]["interface"], "eth0.9");
}

#[test]
fn pool_is_remote_if_node_subnets_are_unknown() {
    let options = ImportOptions {
        subnets: Vec::new(),
        ..default_options()
    };
    let objects = parse_objects(&(dual_pool("10.9.0.0/24", "", "") + &metallb_peer("")));
    let import = import_objects(&objects, &options);
    assert_kept_half(&import, "bgp");
    assert!(has_warning(&import, "--subnet"));
}

#[test]
fn cilium_pool_keeps_the_half_that_reaches_it() {
    for (block, interfaces, half, interface) in [
        ("{cidr: 10.9.0.0/24}", "", "bgp", None),
        ("{cidr: 10.9.0.0/24}", "'^eth[0-9]+'", "bgp", None),
        ("{cidr: 10.9.0.0/24}", r"'^eth0\.9$'", "l2", Some("eth0.9")),
        ("{cidr: 10.0.1.0/24}", "", "l2", None),
    ] {
        let policy = format!("{{loadBalancerIPs: true, interfaces: [{interfaces}]}}");
        let policy = custom_resource("CiliumL2AnnouncementPolicy", "all", &policy);
        let import = import_text(&(cilium_bgp(block, "{}") + &policy));
        assert_kept_half(&import, half);
        assert_eq!(json!(import.groups[0].spec)["local"]["interface"], json!(interface));
    }
}

#[test]
fn cilium_patterns_do_not_pin_a_pool_to_the_wrong_link() {
    for (patterns, expected) in [(&["eth1"][..], "eth1"), (&["eth0", "^enp.*"], "default")] {
        let mut text = custom_resource("CiliumLoadBalancerIPPool", "dmz", "{blocks: [{cidr: 10.9.0.0/25}]}");
        for (name, pattern) in ["a", "b"].into_iter().zip(patterns) {
            let spec = format!("{{loadBalancerIPs: true, interfaces: ['{pattern}']}}");
            text += &custom_resource("CiliumL2AnnouncementPolicy", name, &spec);
        }
        let import = import_text(&text);
        assert_eq!(
            json!(import.groups[0].spec)["local"]["interface"],
            expected,
            "{patterns:?}"
        );
    }
}

#[test]
fn unannounced_pool_does_not_become_the_default() {
    let text = metallb_pool("lan", "{addresses: [10.0.1.0/28]}")
        + &metallb_pool("spare", "{addresses: [10.9.0.0/24]}")
        + &metallb_object("L2Advertisement", "{ipAddressPools: [lan]}");
    assert_eq!(import_text(&text).groups[0].metadata.name.as_deref(), Some("default"));
}

#[test]
fn interface_of_the_nodes_subnet_is_no_vlan() {
    let metallb = dual_pool("10.9.0.0/24", "interfaces: [eth0]", "")
        + &metallb_pool("lan", "{addresses: [10.0.1.0/28]}")
        + &metallb_peer("");
    let cilium = cilium_bgp("{cidr: 10.9.0.0/24}", "{}")
        + &custom_resource("CiliumLoadBalancerIPPool", "small", "{blocks: [{cidr: 10.0.1.0/28}]}")
        + &custom_resource(
            "CiliumL2AnnouncementPolicy",
            "all",
            "{loadBalancerIPs: true, interfaces: [eth0]}",
        );
    for text in [metallb, cilium] {
        let import = import_text(&text);
        assert_kept_half(&import, "bgp");
        assert!(import.groups[1].spec.local.is_some());
    }
}
