//! A `NetworkPolicy` that relies on source NAT gets a note before any client fails, if the group forces DSR.

use crds::ServiceKey;
use crds::lbnode::{DsrReason, DsrStatus};
use kubectl_purelb::cluster::network_policies::PolicyNamespace;
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::check;
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{agent_status, codes_and_objects, healthy_cluster};
use crate::traffic::{add_traffic, explain_web, second_line, with_counters};

const CLUSTER_PEERS: &str = "{ipBlock: {cidr: 10.0.0.0/24}}, {ipBlock: {cidr: 10.244.0.0/16}}";

/// `web` has the target port 8080, and its Pods have a label that its selector lacks. Policies are named p0, p1, ….
fn cluster_with_policies(specs: &[&str]) -> ClusterSnapshot {
    let policies = specs.iter().enumerate().map(|(index, spec)| {
        let spec = spec.replace("CLUSTER", CLUSTER_PEERS);
        serde_saphyr::from_str(&format!("{{metadata: {{name: p{index}}}, spec: {{{spec}}}}}")).unwrap()
    });
    let spec = "{selector: {app: web}, ipFamilies: [IPv4], ports: [{port: 80, targetPort: 8080}]}";

    let mut cluster = with_counters(healthy_cluster());
    cluster.groups[0].spec.direct_server_return = Some(true);
    cluster.policy_namespaces.push(PolicyNamespace {
        policies: policies.collect(),
        specs: [(ServiceKey::new("default", "web"), serde_saphyr::from_str(spec).unwrap())].into(),
        pod_labels: serde_saphyr::from_str("[{app: web, tier: edge}, {app: db}]").unwrap(),
    });
    cluster
}

fn has_note(cluster: &ClusterSnapshot) -> bool {
    codes_and_objects(cluster).iter().any(|(code, _)| *code == "PLB452")
}

#[test]
fn only_policies_that_admit_no_clients_get_the_note() {
    let strict = "ingress: [{from: [CLUSTER]}]";
    for (specs, expected) in [
        (&[strict][..], true),
        (
            &["podSelector: {matchLabels: {tier: edge}}, ingress: [{from: [CLUSTER]}]"],
            true,
        ),
        (
            &["podSelector: {matchLabels: {app: db}}, ingress: [{from: [CLUSTER]}]"],
            false,
        ),
        (
            &["ingress: [{from: [CLUSTER, {namespaceSelector: {}}], ports: [{port: 8080}]}]"],
            true,
        ),
        (&["ingress: [{from: [CLUSTER], ports: [{port: 9090}]}]"], false),
        (&["policyTypes: [Egress], ingress: [{from: [CLUSTER]}]"], false),
        (
            &["ingress: [{from: [CLUSTER, {ipBlock: {cidr: 172.30.0.0/16}}]}]"],
            false,
        ),
        (&["ingress: [{from: [CLUSTER, {ipBlock: {cidr: 'fd00::/64'}}]}]"], true),
        (&["ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0}}]}]"], false),
        (&["ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8}}]}]"], false),
        (&["ingress: [{from: [{ipBlock: {cidr: nonsense}}]}]"], false),
        (&["ingress: []"], false),
        (&[strict, "ingress: [{}]"], false),
        (&[strict, "ingress: [{ports: [{port: 8000, endPort: 8100}]}]"], false),
        (&[strict, "ingress: [{ports: [{port: http}]}]"], false),
        (
            &[strict, "ingress: [{ports: [{port: 80}, {port: 8080, protocol: UDP}]}]"],
            true,
        ),
    ] {
        assert_eq!(has_note(&cluster_with_policies(specs)), expected, "{specs:?}");
    }
}

#[test]
fn service_that_dsr_does_not_affect_gets_no_note() {
    fn full_spec(cluster: &mut ClusterSnapshot) -> &mut k8s_openapi::api::core::v1::ServiceSpec {
        cluster.policy_namespaces[0].specs.values_mut().next().unwrap()
    }

    let changes: [fn(&mut ClusterSnapshot); 7] = [
        |it| it.services[0].spec.as_mut().unwrap().external_traffic_policy = Some("Local".into()),
        |it| it.groups[0].spec.direct_server_return = Some(false),
        |it| it.groups[0].spec.direct_server_return = None,
        |it| full_spec(it).ports.as_mut().unwrap()[0].protocol = Some("SCTP".into()),
        |it| full_spec(it).load_balancer_source_ranges = Some(vec!["10.0.0.0/25".into()]),
        |it| it.network_plugins.cilium_mode = Some("snat".into()),
        |it| agent_status(it, 0).forwarding = Some(DsrStatus::inactive(DsrReason::NoKubeProxy, "")),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut cluster = cluster_with_policies(&["ingress: [{from: [CLUSTER]}]"]);
        change(&mut cluster);
        assert!(!has_note(&cluster), "change {index}");
    }
}

#[test]
fn note_names_the_policy_and_both_remedies() {
    let mut cluster = cluster_with_policies(&["ingress: [{from: [CLUSTER]}]"]);
    let parts = ["NetworkPolicy p0", "Remove directServerReturn", "as well as the node"];
    assert!(check::check_cluster(&ClusterView::new(&cluster)).is_healthy(true));
    assert!(explain_web(&cluster).contains(parts[0]));

    add_traffic(&mut cluster, "a", [30, 0, 0]);
    let explanation = explain_web(&cluster);
    assert!(explanation.contains("NetworkPolicies see the client source IP"));
    assert!(second_line(&explanation).contains("firewall"), "{explanation}");
    assert!(
        parts.iter().all(|part| second_line(&explanation).contains(part)),
        "{explanation}"
    );
}
