//! Cilium's kube-proxy replacement serves node ports on some of a node's addresses.

use crds::lbnode::Interface;
use kubectl_purelb::cluster::network_plugins::node_port_networks;
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::finding::{Finding, collect_findings, preinstall_findings};
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{agent_status, cluster_with, healthy_cluster};

fn with_cilium(mut cluster: ClusterSnapshot, addresses: &str) -> ClusterSnapshot {
    let config = serde_json::from_value(json!({"data": {"nodeport-addresses": addresses}})).unwrap();
    cluster.network_plugins.cilium_mode = Some("snat".to_owned());
    cluster.network_plugins.cilium_node_port_networks = node_port_networks(&config);
    cluster
}

fn has_open_ports(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.code.name() == "PLB219")
}

#[test]
fn pool_is_reported_if_cilium_can_choose_its_vips() {
    const UPLINK: &str = "v4pool: {pool: 10.0.9.0/28, subnet: 10.0.0.0/16}";
    const VLAN: &str = "interface: vlan9, v4pool: {pool: 10.9.0.64/28, subnet: 10.9.0.0/24}";
    const ULA: &str = "v6pool: {pool: 'fd00::1:0/112', subnet: 'fd00::/64'}";
    const GLOBAL: &str = "v6pool: {pool: '3fff::1:0/112', subnet: '3fff::/64'}";

    for (pool, ipv6, addresses, open_node_ports, expected) in [
        (UPLINK, "fd00::a", "", false, false),
        (UPLINK, "fd00::a", "10.0.0.96/27", false, false),
        (UPLINK, "fd00::a", "fd00::/120,10.0.9.0/24", false, true),
        (VLAN, "fd00::a", "", false, true),
        (VLAN, "fd00::a", "", true, false),
        (VLAN, "fd00::a", "10.0.0.96/27", false, false),
        (ULA, "fd00::a", "", false, false),
        (ULA, "3fff::a", "", false, true),
        (GLOBAL, "fd00::a", "", false, false),
        (GLOBAL, "3fff::a", "", false, false),
    ] {
        let group = format!(
            "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: more, namespace: purelb}},
              spec: {{openNodePorts: {open_node_ports}, local: {{{pool}}}}}}}"
        );
        let node = format!(
            "{{kind: Node, metadata: {{name: a}},
              status: {{addresses: [{{type: InternalIP, address: 10.0.0.101}}, {{type: InternalIP, address: '{ipv6}'}}]}}}}"
        );
        let mut cluster = cluster_with(&[&group, &node]);
        let interfaces = &mut agent_status(&mut cluster, 0).interfaces;
        interfaces[0]
            .subnets
            .extend(["fd00::a/64", "3fff::a/64"].map(String::from));
        interfaces.push(Interface {
            name: "vlan9".to_owned(),
            unnumbered_subnets: vec!["10.9.0.0/24".to_owned()],
            ..Interface::default()
        });
        assert!(!has_open_ports(&collect_findings(&ClusterView::new(&cluster))));

        let findings = collect_findings(&ClusterView::new(&with_cilium(cluster, addresses)));
        assert_eq!(has_open_ports(&findings), expected, "{pool}, {ipv6}, {addresses}");
    }
}

#[test]
fn upgrade_with_routed_vips_needs_a_drain() {
    for (version, routed, addresses, expected) in [
        ("0.1.0", 1, "", true),
        ("0.1.0", 0, "", false),
        ("0.1.0", 1, "10.0.0.96/27", false),
        (env!("CARGO_PKG_VERSION"), 1, "", false),
    ] {
        let mut cluster = with_cilium(healthy_cluster(), addresses);
        for node in 0..3 {
            let status = agent_status(&mut cluster, node);
            (status.version, status.routed) = (version.to_owned(), routed);
        }
        let findings = preinstall_findings(&ClusterView::new(&cluster));
        assert_eq!(has_open_ports(&findings), expected, "{version}, {routed}, {addresses}");
    }
}
