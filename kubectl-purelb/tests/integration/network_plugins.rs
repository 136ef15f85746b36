//! Settings of Calico and Cilium that concern Services.

use crds::lbnode::{DsrReason, DsrStatus};
use kubectl_purelb::cluster::network_plugins::{CalicoDetection, ebpf_masquerade, load_balancer_mode};
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::{drain, explain};
use kubectl_purelb::finding::preinstall_findings;
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{agent_status, cluster_with, codes_and_objects, finding_message, healthy_cluster, render_table};

const ROUTED_GROUP: &str = "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: routed, namespace: purelb},
    spec: {remote: {v4pool: {pool: 198.18.7.0/24, subnet: 198.18.7.0/24}}}}";
const IPV6_GROUP: &str = "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: six, namespace: purelb},
    spec: {local: {v6pool: {pool: 'fd00::1:0/112', subnet: 'fd00::/64'}}}}";
const OTHER_DUMMY: &str = "{apiVersion: purelb.io/v2, kind: LBNodeAgent, metadata: {name: default, namespace: purelb},
    spec: {local: {dummyInterface: dummy-lb0}}}";
const VISIBLE_DUMMY: &str =
    "{apiVersion: purelb.io/v2, kind: LBNodeAgent, metadata: {name: default, namespace: purelb},
    spec: {local: {dummyInterface: lb1}}}";
const NO_HIDING: &str = "{apiVersion: purelb.io/v2, kind: LBNodeAgent, metadata: {name: default, namespace: purelb},
    spec: {local: {addressConfig: {localInterface: {hidden: false}}}}}";

/// `variables` are those of calico-node, such as `IP=autodetect IP6=none`.
fn with_calico(mut cluster: ClusterSnapshot, variables: &str) -> ClusterSnapshot {
    let env: Vec<_> = variables
        .split(' ')
        .filter_map(|variable| variable.split_once('='))
        .map(|(name, value)| serde_json::json!({"name": name, "value": value}))
        .collect();
    let daemonset = serde_json::json!({
        "metadata": {"namespace": "kube-system", "name": "calico-node"},
        "spec": {"selector": {}, "template": {"spec": {"containers": [{"name": "calico-node", "env": env}]}}},
    });
    cluster.network_plugins.calico = CalicoDetection::from_daemonset(&serde_json::from_value(daemonset).unwrap());
    cluster
}

fn has_code(cluster: &ClusterSnapshot, expected: &str) -> bool {
    codes_and_objects(cluster).iter().any(|(code, _)| *code == expected)
}

#[test]
fn calico_method_is_reported_if_it_can_choose_a_vip() {
    let cases: [(&[&str], &str, bool); 17] = [
        (&[ROUTED_GROUP], "IP=autodetect", false),
        (&[ROUTED_GROUP, VISIBLE_DUMMY], "IP=autodetect", true),
        (
            &[ROUTED_GROUP, VISIBLE_DUMMY],
            "IP=autodetect CALICO_NETWORKING_BACKEND=none",
            false,
        ),
        (&[IPV6_GROUP], "IP6=autodetect CALICO_NETWORKING_BACKEND=none", false),
        (
            &[ROUTED_GROUP],
            "IP=autodetect IP_AUTODETECTION_METHOD=first-found",
            false,
        ),
        (
            &[ROUTED_GROUP],
            "IP=autodetect IP_AUTODETECTION_METHOD=skip-interface=wg.*",
            true,
        ),
        (
            &[ROUTED_GROUP],
            "IP=autodetect IP_AUTODETECTION_METHOD=interface=.*0",
            true,
        ),
        (
            &[ROUTED_GROUP],
            "IP=autodetect IP_AUTODETECTION_METHOD=skip-interface=wg.*,kube-lb.*",
            false,
        ),
        (
            &[ROUTED_GROUP],
            "IP=autodetect IP_AUTODETECTION_METHOD=interface=eth.*",
            false,
        ),
        (
            &[ROUTED_GROUP],
            "IP=autodetect IP_AUTODETECTION_METHOD=kubernetes-internal-ip",
            false,
        ),
        (&[ROUTED_GROUP], "IP=none IP6=autodetect", false),
        (&[ROUTED_GROUP, OTHER_DUMMY], "IP=autodetect", false),
        (&[], "IP=autodetect IP6=autodetect", false),
        (&[IPV6_GROUP], "IP6=autodetect", false),
        (&[IPV6_GROUP, NO_HIDING], "IP6=autodetect", true),
        (
            &[IPV6_GROUP],
            "IP6=autodetect IP6_AUTODETECTION_METHOD=interface=eth0",
            true,
        ),
        (
            &[IPV6_GROUP],
            "IP6=autodetect IP6_AUTODETECTION_METHOD=can-reach=fd00::1",
            false,
        ),
    ];
    for (objects, variables, expected) in cases {
        let cluster = with_calico(cluster_with(objects), variables);
        assert_eq!(has_code(&cluster, "PLB221"), expected, "{variables} {objects:?}");
    }
}

#[test]
fn calico_cidr_is_reported_if_it_would_adopt_from_a_pool() {
    const VLAN_GROUP: &str = "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: dmz, namespace: purelb},
        spec: {local: {interface: eth0.56, v4pool: {pool: 10.56.0.64/28, subnet: 10.56.0.0/24}}}}";
    const IPV4: &str = "IP=autodetect IP_AUTODETECTION_METHOD=cidr=";
    const IPV6: &str = "IP6=autodetect IP6_AUTODETECTION_METHOD=cidr=";

    for (group, method, cidrs, expected) in [
        (ROUTED_GROUP, IPV4, "10.0.0.0/8,198.18.0.0/15", true),
        (ROUTED_GROUP, IPV4, "10.0.0.0/8", false),
        (VLAN_GROUP, IPV4, "10.0.0.0/8", true),
        (VLAN_GROUP, IPV4, "10.0.0.0/16", false),
        (IPV6_GROUP, IPV6, "fd00::/64", true),
        (IPV6_GROUP, IPV6, "fd00::/112", false),
    ] {
        let mut cluster = with_calico(cluster_with(&[group]), &format!("{method}{cidrs}"));
        assert_eq!(has_code(&cluster, "PLB221"), expected, "{cidrs}: {group}");

        cluster.lbnodes.clear();
        let findings = preinstall_findings(&ClusterView::new(&cluster));
        let is_reported = findings.iter().any(|finding| finding.code.name() == "PLB221");
        assert_eq!(is_reported, expected, "without agents, {cidrs}: {group}");
    }
}

#[test]
fn subnet_that_is_kept_from_calico_is_not_reported_as_missing() {
    const GROUP: &str = "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: dmz, namespace: purelb},
        spec: {local: {interface: eth0.56, v4pool: {pool: 10.56.0.64/28, subnet: 10.56.0.0/24}}}}";
    let mut cluster = with_calico(cluster_with(&[GROUP]), "IP=autodetect");
    assert!(has_code(&cluster, "PLB301") && !has_code(&cluster, "PLB221"));

    agent_status(&mut cluster, 0).withheld_subnets = vec!["10.56.0.0/24".to_owned()];
    assert!(!has_code(&cluster, "PLB301"));
    assert!(finding_message(&cluster, "PLB221").contains("a VIP in 10.56.0.0/24"));
}

#[test]
fn routed_service_counts_once_and_calicos_peers_count_as_a_daemon() {
    const GROUP: &str = "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: routed, namespace: purelb},
        spec: {remote: {v4pool: {pool: 198.18.7.0/24, subnet: 198.18.7.0/24},
                        v6pool: {pool: 'fd07::/112', subnet: 'fd07::/112'}}}}";
    const SERVICE: &str = "{apiVersion: v1, kind: Service,
        metadata: {name: dual, namespace: default,
                   annotations: {purelb.io/allocated-by: PureLB, purelb.io/allocated-from: routed}},
        spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ipFamilies: [IPv4, IPv6], ports: [{port: 80}]},
        status: {loadBalancer: {ingress: [{ip: 198.18.7.1}, {ip: 'fd07::1'}]}}}";
    let mut cluster = cluster_with(&[GROUP, SERVICE]);
    assert!(finding_message(&cluster, "PLB306").contains("has 1 routed Service,"));

    cluster.network_plugins.has_calico_peers = true;
    assert!(!has_code(&cluster, "PLB306"));
}

#[test]
fn calico_defaults_are_no_finding_before_the_installation() {
    let cluster = ClusterSnapshot {
        nodes: healthy_cluster().nodes,
        ..ClusterSnapshot::default()
    };
    let cluster = with_calico(cluster, "IP=autodetect IP6=autodetect");

    let findings = preinstall_findings(&ClusterView::new(&cluster));
    assert!(findings.is_empty(), "{findings:?}");
}

#[test]
fn vip_in_calico_annotation_is_an_error() {
    for (address, expected) in [
        ("10.0.0.1/32", true),
        ("10.0.0.1/16", true),
        ("10.0.1.1/16", false),
        ("odd", false),
    ] {
        let mut cluster = healthy_cluster();
        let annotations = [("projectcalico.org/IPv4Address".to_owned(), address.to_owned())];
        cluster.nodes[1].metadata.annotations = Some(annotations.into());

        assert_eq!(has_code(&cluster, "PLB222"), expected, "{address}");
        assert!(!expected || finding_message(&cluster, "PLB222").contains("Service default/web"));
    }
}

#[test]
fn cilium_masquerade_is_reported_if_it_can_choose_a_local_address() {
    let group = |kind: &str, net: &str| {
        format!(
            "{{kind: ServiceGroup, metadata: {{name: more, namespace: purelb}},
              spec: {{{kind}: {{v4pool: {{pool: {net}.8/29, subnet: {net}.0/24}}}}}}}}"
        )
    };
    let public = group("local", "11.0.0");
    let public_node = "{kind: Node, metadata: {name: a}, status: {addresses: [{type: ExternalIP, address: 11.0.0.2}]}}";
    let ipv6_node = "{kind: Node, metadata: {name: a}, status: {addresses: [{type: InternalIP, address: 'fd00::2'}]}}";

    let bpf = "enable-bpf-masquerade: 'true'";
    let dual = "enable-bpf-masquerade: 'true', enable-ipv6: 'true'";
    for (data, objects, expected) in [
        (dual, vec![IPV6_GROUP], true),
        (dual, vec![IPV6_GROUP, ipv6_node], false),
        (dual, vec![ROUTED_GROUP], false),
        (
            &format!("{dual}, enable-ipv6-masquerade: 'false'"),
            vec![IPV6_GROUP],
            false,
        ),
        (&format!("{bpf}, enable-ipv6: 'false'"), vec![IPV6_GROUP], false),
        (
            "enable-ipv6: 'true', enable-ipv6-masquerade: 'true'",
            vec![IPV6_GROUP, &public],
            false,
        ),
        (bpf, vec![&public], true),
        (bpf, vec![&public, public_node], false),
        (bpf, vec![&group("remote", "11.0.0")], false),
        (bpf, vec![&group("local", "100.64.0")], false),
        (&format!("{bpf}, enable-ipv4-masquerade: 'false'"), vec![&public], false),
    ] {
        let mut cluster = cluster_with(&objects);
        let config = serde_saphyr::from_str(&format!("{{data: {{{data}}}}}")).unwrap();
        cluster.network_plugins.cilium_masquerade = ebpf_masquerade(&config);
        assert_eq!(has_code(&cluster, "PLB221"), expected, "{data}: {objects:?}");
    }
}

#[test]
fn explain_follows_mode_of_cilium() {
    for (replacement, mode, expected) in [
        ("true", "dsr", "Pods see the client source IP, because"),
        ("true", "hybrid", "Pods see the client source IP with TCP"),
        ("true", "snat", "Pods see a node IP as the source"),
        ("false", "dsr", "Pods see a node IP as the source"),
    ] {
        let config = serde_json::json!({"data": {"kube-proxy-replacement": replacement, "bpf-lb-mode": mode}});
        let mut cluster = healthy_cluster();
        cluster.network_plugins.cilium_mode = load_balancer_mode(&serde_json::from_value(config).unwrap());

        let output = render_table(&explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap());
        assert!(output.contains(expected), "{output}");
    }
}

/// Node a has the address, and c is its standby.
#[test]
fn drain_warns_if_owner_or_standby_cannot_query() {
    use DsrReason::{ConnectionsFail, Disabled, NoKubeProxy};

    for (node, reason, cause, expected) in [
        (0, NoKubeProxy, "eBPF", Some("On a, DSR is off: eBPF")),
        (2, Disabled, "sendFlowsOn is false", Some("On c, DSR is off")),
        (1, NoKubeProxy, "eBPF", None),
        (0, Disabled, "directServerReturn: false", None),
        (0, ConnectionsFail, "no route", None),
    ] {
        let mut cluster = healthy_cluster();
        agent_status(&mut cluster, node).forwarding = Some(DsrStatus {
            queries_disabled: reason == Disabled && expected.is_some(),
            ..DsrStatus::inactive(reason, cause)
        });

        let warning = drain::broken_connections_warning(&ClusterView::new(&cluster), "a");
        let is_expected = |warning: &String| expected.is_some_and(|expected| warning.contains(expected));
        assert_eq!(warning.is_some(), expected.is_some(), "{reason:?} on node {node}");
        assert!(warning.iter().all(is_expected), "{warning:?}");
    }
}
