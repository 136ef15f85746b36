//! Findings about distributions of Kubernetes.

use crds::lbnode::HidingStatus;
use kubectl_purelb::cluster::snapshot::{ClusterSnapshot, KubeProxyConfig};
use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::commands::check::{check_before_install, check_manifests};
use kubectl_purelb::finding::preinstall_findings;
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{agent_status, cluster_with, codes_and_objects, finding_message, parse_input, render_table};

const TALOS: &str = "osImage: Talos (v1.13.9)";
const MICROK8S: &str = "labels: {microk8s.io/cluster: 'true'}";
const OPENSHIFT: &str = "labels: {node.openshift.io/os_id: rhcos}, annotations: {k8s.ovn.org/node-subnets: x}";
const LOW: &str = "local: {v4pool: {pool: 192.168.1.2-192.168.1.9}}";
const ROUTED: &str = "remote: {v4pool: {pool: 10.200.0.0/24, subnet: 10.200.0.0/24}}";

fn node(metadata: &str, info: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Node, metadata: {{name: a, {metadata}}},
          status: {{nodeInfo: {{{info}}}, addresses: [{{type: InternalIP, address: 192.168.1.10}}]}}}}"
    )
}

fn new_cluster(metadata: &str, info: &str) -> ClusterSnapshot {
    ClusterSnapshot {
        namespace: "purelb".to_owned(),
        nodes: vec![serde_saphyr::from_str(&node(metadata, info)).unwrap()],
        ..ClusterSnapshot::default()
    }
}

#[test]
fn settings_are_named_before_the_installation() {
    for (metadata, info, setting, is_warning) in [
        ("", TALOS, "loadBalancerSourceRanges", true),
        ("", TALOS, "NetworkRuleConfig", true),
        ("", TALOS, "NetworkLinkIngressConfig", true),
        (OPENSHIFT, "", "SCC privileged", true),
        ("", "kubeletVersion: v1.36.1+k3s1", "--disable=servicelb", false),
        ("", "kubeletVersion: v1.36.1+rke2r1", "spc_t", false),
    ] {
        let report = check_before_install(&ClusterView::new(&new_cluster(metadata, info)));
        let text = render_table(&report);
        assert!(
            text.contains(setting) && report.is_healthy(true) != is_warning,
            "{text}"
        );
    }

    let mut joined = new_cluster(MICROK8S, "");
    joined.nodes.extend(joined.nodes.clone());
    let single = new_cluster(MICROK8S, "");
    assert_eq!(check_before_install(&ClusterView::new(&single)).findings, []);
    for cluster in [joined, new_cluster("", "kubeletVersion: v1.36.1")] {
        assert_eq!(check_before_install(&ClusterView::new(&cluster)).findings, []);
    }
}

#[test]
fn harmful_pool_is_reported_before_it_is_applied() {
    for (metadata, info, spec, expected) in [
        ("", TALOS, ROUTED, false),
        (
            "",
            TALOS,
            "remote: {v4pool: {pool: 10.200.0.0/24, subnet: 10.200.0.0/24, aggregation: default}}",
            true,
        ),
        ("", TALOS, LOW, false),
        ("", TALOS, "local: {v4pool: {pool: 192.168.1.64/28}}", false),
        (MICROK8S, "", LOW, false),
        (MICROK8S, "", ROUTED, true),
        (MICROK8S, "", "local: {v6pool: {pool: 'fd00::1:0/112'}}", true),
        (OPENSHIFT, "", "local: {v4pool: {pool: 192.168.1.64/28}}", false),
        (
            OPENSHIFT,
            "",
            "local: {v4pool: {pool: 10.9.0.64/28, subnet: 10.9.0.0/24, gateway: 10.9.0.1}}",
            true,
        ),
    ] {
        let text = check_group(&new_cluster(metadata, info), spec);
        assert_eq!(text.contains("PLB226"), expected, "{spec}: {text}");
    }
}

fn check_group(cluster: &ClusterSnapshot, spec: &str) -> String {
    let group = format!("{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: x}}, spec: {{{spec}}}}}");
    let files = CheckedManifests::from_documents(&parse_input(&group).unwrap());
    render_table(&check_manifests(&ClusterView::new(cluster), &files, "purelb"))
}

#[test]
fn local_pool_needs_the_guide_with_strict_arp() {
    for (metadata, info, setting) in [("", TALOS, "nodeIP.validSubnets"), (MICROK8S, "", "no-cert-reissue")] {
        let mut cluster = new_cluster(metadata, info);
        cluster.kube_proxy = Some(KubeProxyConfig {
            mode: "ipvs".to_owned(),
            strict_arp: true,
        });
        let text = check_group(&cluster, LOW);
        assert!(text.contains("PLB226") && text.contains(setting), "{text}");
    }
}

#[test]
fn every_ipv6_pool_on_talos_needs_the_patch() {
    for (spec, expected) in [
        ("local: {v6pool: {pool: 'fd00::ffff:0/112'}}", true),
        ("remote: {v6pool: {pool: '3fff::/112', subnet: '3fff::/64'}}", true),
        ("local: {v4pool: {pool: 192.168.1.64/28}}", false),
    ] {
        let text = check_group(&new_cluster("", TALOS), spec);
        assert_eq!(text.contains("EtcdMemberConfig"), expected, "{spec}: {text}");
    }
}

#[test]
fn upgrade_names_the_vips_that_it_hides_on_talos() {
    const CONTROL_PLANE: &str = "labels: {node-role.kubernetes.io/control-plane: ''}";
    const HIGH: &str = "192.168.1.64/28";

    for (metadata, pool, reason, version, expected) in [
        (CONTROL_PLANE, HIGH, "Talos", "0.1.0", Some(("PLB226", true))),
        ("", HIGH, "Talos", "0.1.0", Some(("PLB227", false))),
        (CONTROL_PLANE, "192.168.1.2-192.168.1.9", "Talos", "0.1.0", None),
        (CONTROL_PLANE, HIGH, "Configured", "0.1.0", None),
        ("", HIGH, "Talos", env!("CARGO_PKG_VERSION"), None),
    ] {
        let group = format!(
            "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: more, namespace: purelb}},
              spec: {{local: {{v4pool: {{pool: {pool}, subnet: 192.168.1.0/24}}}}}}}}"
        );
        let mut cluster = cluster_with(&[&node(metadata, TALOS), &group]);
        for node in 0..3 {
            version.clone_into(&mut agent_status(&mut cluster, node).version);
        }
        agent_status(&mut cluster, 0).hiding = Some(HidingStatus {
            reason: reason.to_owned(),
            obstacle: None,
        });

        let findings = preinstall_findings(&ClusterView::new(&cluster));
        let step = findings
            .iter()
            .find(|it| it.message.contains("NetworkLinkIngressConfig"));
        let step = step.map(|it| (it.code.name(), it.message.contains("one control-plane node at a time")));
        assert_eq!(step, expected, "{metadata}, {pool}, {reason}, {version}");
    }
}

#[test]
fn k3s_needs_a_node_ip_only_if_its_interface_has_visible_vips() {
    for (arguments, mode, spec, expected) in [
        (r#""--flannel-iface", "eth1""#, "ipvs", "192.168.1", true),
        (r#""--flannel-iface", "eth1""#, "iptables", "192.168.1", false),
        (r#""--flannel-iface", "eth1""#, "ipvs", "192.168.2", false),
        (
            r#""--flannel-iface", "eth1", "-i", "192.168.1.10""#,
            "ipvs",
            "192.168.1",
            false,
        ),
    ] {
        let metadata = format!("annotations: {{k3s.io/node-args: '[{arguments}]'}}");
        let mut cluster = new_cluster(&metadata, "kubeletVersion: v1.36.1+k3s1");
        cluster.kube_proxy = Some(KubeProxyConfig {
            mode: mode.to_owned(),
            strict_arp: true,
        });
        let text = check_group(
            &cluster,
            &format!("local: {{v4pool: {{pool: {spec}.64/28, subnet: {spec}.0/24}}}}"),
        );
        assert_eq!(text.contains("--node-ip"), expected, "{arguments}, {mode}: {text}");
    }
}

#[test]
fn talos_warning_ends_when_low_address_is_in_use() {
    let findings = codes_and_objects(&cluster_with(&[&node("", TALOS)]));
    let codes: Vec<_> = findings.iter().map(|(code, _)| *code).collect();
    assert!(codes.contains(&"PLB227") && !codes.contains(&"PLB226"), "{findings:?}");
}

#[test]
fn vip_in_flannel_annotation_is_an_error() {
    let cluster = cluster_with(&[&node("annotations: {flannel.alpha.coreos.com/public-ip: 10.0.0.1}", "")]);
    assert!(finding_message(&cluster, "PLB222").contains("Flannel uses 10.0.0.1"));
}
