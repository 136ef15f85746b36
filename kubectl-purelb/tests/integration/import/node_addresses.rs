//! Pools that are inside a node subnet, or that contain node IPs.

use serde_json::json;

use super::fixtures::{
    LOCAL_LAN, assert_remark, cilium_bgp, config_map, custom_resource, describe_groups, has_remark, has_warning,
    import_text, kube_vip_daemonset, lan_pool, metallb_object, metallb_peer, metallb_pool, service_manifest,
};

const SKIP_ADVICE: &str = "Skip step 3";

const NODE: &str = "{apiVersion: v1, kind: Node, metadata: {name: a}, \
                    status: {addresses: [{type: InternalIP, address: 10.0.1.11}]}}\n---\n";

fn metallb_bgp() -> String {
    lan_pool() + &metallb_object("BGPAdvertisement", "{communities: ['1:2']}") + &metallb_peer("")
}

#[test]
fn bgp_pool_inside_node_subnet_becomes_local() {
    let legacy = "{peers: [{peer-address: 10.0.0.1, my-asn: 1, peer-asn: 2}], \
                  address-pools: [{name: default, protocol: bgp, addresses: [10.0.1.10-10.0.1.20]}]}";
    let kube_vip_pools = json!({"range-global": "10.0.1.10-10.0.1.20", "interface-global": "lo"});
    for text in [
        metallb_bgp(),
        config_map("config", &json!({"config": legacy})),
        cilium_bgp("{start: 10.0.1.10, stop: 10.0.1.20}", "{}"),
        config_map("kubevip", &kube_vip_pools)
            + &kube_vip_daemonset("svc_enable=true bgp_enable=true bgp_peers=10.0.0.1:2", ""),
    ] {
        let import = import_text(&text);
        assert_eq!(describe_groups(&import), [LOCAL_LAN], "{text}");
        let spec = json!(import.groups[0].spec);
        assert!(
            spec["routes"].is_null() && spec["local"]["interface"].is_null(),
            "{spec}"
        );
        assert_remark(&import, "", "Remove the old advertisement after kubectl purelb move");
        assert_remark(&import, "LBNodeAgent bgp", SKIP_ADVICE);
    }
}

#[test]
fn sessions_are_needed_while_a_routed_group_remains() {
    let existing = "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: far, namespace: purelb}, \
                    spec: {remote: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}}}";
    for other in [
        metallb_pool("far", "{addresses: [10.9.0.0/24]}"),
        metallb_pool("far", "{addresses: [10.0.2.0/24, 'fd09::/112']}"),
        existing.to_owned(),
    ] {
        let import = import_text(&(metallb_bgp() + &other));
        assert!(import.groups[0].spec.local.is_some(), "{other}");
        assert!(import.groups[1..].iter().all(|group| group.spec.remote.is_some()));
        assert!(!has_remark(&import, "", SKIP_ADVICE), "{other}");
    }
}

#[test]
fn calico_pool_inside_node_subnet_becomes_local() {
    let calico = "{apiVersion: projectcalico.org/v3, kind: BGPConfiguration, metadata: {name: default}, \
                  spec: {serviceLoadBalancerIPs: [{cidr: 10.0.1.0/24}]}}";
    let import = import_text(&(lan_pool() + calico));
    assert_eq!(describe_groups(&import), [LOCAL_LAN]);
    assert_remark(&import, "IPAddressPool", "Calico advertises it");
    assert!(!has_remark(&import, "", "lbnodeagent.enabled=false"));
}

#[test]
fn pool_of_node_ips_gets_warning() {
    for (pool, is_unusable) in [
        (metallb_pool("a", "{addresses: [10.0.1.11/32]}"), true),
        (config_map("kubevip", &json!({"cidr-global": "10.0.1.11/32"})), true),
        (
            custom_resource("CiliumLoadBalancerIPPool", "a", "{blocks: [{start: 10.0.1.11}]}"),
            true,
        ),
        (lan_pool(), false),
    ] {
        let import = import_text(&(pool + NODE));
        assert_remark(&import, "", "contains node IPs (10.0.1.11)");
        assert_eq!(has_warning(&import, "contains node IPs"), is_unusable);
    }
}

#[test]
fn service_on_node_ip_gets_warning() {
    let on_node = service_manifest("a", "{}", "", &["10.0.1.11"]);
    for (text, is_warned) in [
        (lan_pool() + &on_node, true),
        (
            service_manifest("a", "{kube-vip.io/loadbalancerIPs: 10.0.1.11}", "", &[]),
            true,
        ),
        (
            service_manifest("a", "{}", ", loadBalancerIP: 10.0.1.11, loadBalancerClass: other", &[]),
            true,
        ),
        (lan_pool() + &service_manifest("a", "{}", "", &["10.0.1.12"]), false),
        // ServiceLB has one warning for all its Services.
        (on_node, false),
    ] {
        let import = import_text(&format!("{text}{NODE}"));
        assert_eq!(
            has_warning(&import, "web/a: 10.0.1.11 is a node's own IP"),
            is_warned,
            "{text}"
        );
    }
}
