//! Conversion of kube-vip's settings.

use serde_json::json;

use super::fixtures::{
    LOCAL_LAN, ROUTED_GROUP, assert_remark, assert_remarks, bgp_spec, describe_groups, has_remark, import_as_files,
    import_text, kube_vip_daemonset, kube_vip_range, lan_pool, metallb_object, outside_node_subnet, service_manifest,
};

#[test]
fn kube_vip_pools_become_groups() {
    let config = |data: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: kubevip, namespace: kube-system}}\ndata: {data}\n---\n"
        )
    };
    let daemonset = |env: &str| {
        format!(
            "apiVersion: apps/v1\nkind: DaemonSet\nmetadata: {{name: kube-vip-ds, namespace: kube-system}}\n\
             spec: {{template: {{spec: {{containers: [{{image: 'ghcr.io/kube-vip/kube-vip:v1', env: {env}}}]}}}}}}\n\
             ---\n"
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
                "{cidr-global: '10.0.1.0/29,fd00::/120', skip-end-ips-in-cidr: 'true', search-order: desc, \
                 interface-shop: eth1, allow-share-shop: 'true'}",
            ),
            vec!["default local: 10.0.1.1-10.0.1.6 in 10.0.0.0/16, fd00::/120 in fd00::/64"],
            vec![
                ("search-order", "lowest"),
                ("interface-shop", "spec.local.interface"),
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
                    "[{name: svc_enable, value: 'true'}, {name: bgp_enable, value: 'true'}, {name: bgp_as, \
                     value: '64500'}, {name: bgp_peeraddress, value: 10.0.0.254}, {name: bgp_peeras, value: '64501'}, \
                     {name: cp_enable, value: 'true'}]",
                ),
            vec!["default remote: 192.0.2.1-192.0.2.9 in 192.0.2.0/24 as /32"],
            vec![("kube-vip-ds", "it becomes a neighbor"), ("kube-vip-ds", "svc_enable")],
        ),
    ] {
        let import = import_text(&text);
        assert_eq!(describe_groups(&import), expected, "{name}: {:#?}", import.remarks);
        assert_remarks(name, &import, remarks);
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
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: kubevip, namespace: kube-system}}, \
             data: {{range-global: '{ranges}'}}}}"
        );
        let import = import_text(&text);
        let pools = &import.groups[0].spec.local.as_ref().unwrap().pools;
        let actual: Vec<&str> = pools
            .v4pools
            .iter()
            .chain(&pools.v6pools)
            .flatten()
            .map(|pool| pool.pool.as_str())
            .collect();
        assert_eq!(actual.join(" "), expected, "{ranges}");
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
            "svc_enable={enabled} bgp_enable={enabled} bgp_as=64600 bgp_peers={peers} bgp_peeraddress=10.0.0.2 \
             bgp_peeras=64602 bgp_hold_time=15"
        );
        let import = import_text(&(outside_node_subnet(&kube_vip_range()) + &kube_vip_daemonset(&variables, "")));
        assert_eq!(describe_groups(&import), [ROUTED_GROUP]);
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
            ", affinity: {{nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {{nodeSelectorTerms: \
             [{terms}]}}}}}}"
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
fn kustomize_patch_is_not_an_idle_kube_vip() {
    let base = kube_vip_range() + &kube_vip_daemonset("svc_enable=true", "");
    let patch = kube_vip_daemonset("vip_loglevel=5", "");
    let unrelated = patch.replace("name: kube-vip", "name: api");
    for (text, can_stay) in [
        (base.clone() + &patch, false),
        (patch + &base, false),
        (base + &unrelated, true),
    ] {
        let import = import_as_files(&text);
        assert_eq!(has_remark(&import, "", "can stay"), can_stay, "{text}");
        assert_eq!(has_remark(&import, "", "kustomize build"), !can_stay, "{text}");
    }
}

#[test]
fn kube_vip_services_share_by_load_balancer_ip() {
    let service = |name, ip| service_manifest(name, "{}", &format!(", loadBalancerIP: {ip}"), &[]);
    let services = service("a", "10.0.1.10") + &service("b", "10.0.1.10") + &service("alone", "10.0.1.11");

    let import = import_as_files(&(kube_vip_range() + &services));
    let annotations: Vec<_> = import.services.iter().map(|service| &service.annotations).collect();
    let key = json!({"purelb.io/allow-shared-ip": "shared-10.0.1.10"});
    assert_eq!(json!(annotations), json!([key, key]));

    // MetalLB needs a key, and in a cluster the status shows which Services really share.
    assert_eq!(import_as_files(&(lan_pool() + &services)).services, []);
    assert_eq!(import_text(&(kube_vip_range() + &services)).services, []);
}
