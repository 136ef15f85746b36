//! Each problem of a cluster leads to its finding.

use std::collections::BTreeSet;
use std::time::Duration;

use crds::problem::ProblemReason;
use decisions::placement::node_problem::{KubeProxyFault, ServiceProxy};
use kubectl_purelb::cluster::snapshot::{ClusterSnapshot, ForeignBalancer, KubeProxyConfig};
use kubectl_purelb::commands::{explain, pools};
use kubectl_purelb::finding::{Finding, collect_findings};
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{
    NOW, agent_status, cluster_with, codes_and_objects, finding_message, healthy_cluster, render_table,
};

fn new_service(name: &str, extra: &str, annotations: &str) -> String {
    format!(
        "{{kind: Service, metadata: {{name: {name}, creationTimestamp: '2026-01-01T11:00:00Z', \
             annotations: {{{annotations}}}}}, spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, \
             ports: [{{port: 80}}]{extra}}}}}"
    )
}

fn new_group(name: &str, namespace: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: {name}, namespace: {namespace}, \
             creationTimestamp: '2026-01-01T11:00:00Z'}}, spec: {spec}}}"
    )
}

fn local_pool_spec(pool: &str) -> String {
    format!("{{local: {{v4pool: {{pool: {pool}, subnet: 10.0.0.0/16}}}}}}")
}

fn agent_config(name: &str, namespace: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: purelb.io/v2, kind: LBNodeAgent, metadata: {{name: {name}, namespace: {namespace}}}, \
             spec: {spec}}}"
    )
}

/// A name, objects to add to a healthy cluster, all expected codes, and a part of the first one's message.
type ExactFindingsCase<'a> = (&'a str, Vec<String>, Vec<&'a str>, &'a str);

fn assert_exact_findings<'a>(cases: impl IntoIterator<Item = ExactFindingsCase<'a>>) {
    for (name, objects, expected, part) in cases {
        let objects: Vec<&str> = objects.iter().map(String::as_str).collect();
        let cluster = cluster_with(&objects);
        let codes: BTreeSet<&str> = codes_and_objects(&cluster).into_iter().map(|(code, _)| code).collect();
        assert_eq!(codes, expected.iter().copied().collect(), "{name}");
        let message = finding_message(&cluster, expected[0]);
        assert!(message.contains(part), "{name}: {message}");
    }
}

#[test]
fn misconfigured_services_get_findings() {
    assert_exact_findings([
        (
            "unknown group",
            vec![new_service("s", "", "purelb.io/service-group: defualt")],
            vec!["PLB410"],
            "unknown pool \"defualt\"; existing groups: default",
        ),
        (
            "misspelt",
            vec![new_service("s", "", "purelb.io/service-groups: routed")],
            vec!["PLB401", "PLB420"],
            "did you mean purelb.io/service-group?",
        ),
        (
            "another's key",
            vec![new_service("s", "", "kube-vip.io/loadbalancerIPs: 10.0.0.4")],
            vec!["PLB402", "PLB420"],
            "is kube-vip's",
        ),
        (
            "a value that means nothing",
            vec![new_service("s", "", "purelb.io/multi-pool: 'yes'")],
            vec!["PLB403", "PLB420"],
            "\"true\" or \"false\"",
        ),
        (
            "almost our class",
            vec![new_service("s", ", loadBalancerClass: purelb", "")],
            vec!["PLB404"],
            "is not served",
        ),
        (
            "an address of no group",
            vec![new_service("s", "", "purelb.io/addresses: 10.7.0.1")],
            vec!["PLB414"],
            "does not belong to any group",
        ),
        (
            "an address that another has",
            vec![new_service("s", "", "purelb.io/addresses: 10.0.0.1")],
            vec!["PLB415"],
            "address also in use by default/web",
        ),
    ]);
}

#[test]
fn misconfigured_groups_get_findings() {
    assert_exact_findings([
        (
            "overlapping",
            vec![new_group("g", "purelb", &local_pool_spec("10.0.0.5-10.0.0.20"))],
            vec!["PLB302"],
            "overlaps with already defined pool \"default\"",
        ),
        (
            "a refused group",
            vec![
                new_group("g", "purelb", &local_pool_spec("10.0.0.5-10.0.0.20")),
                new_service("s", "", "purelb.io/service-group: g"),
            ],
            vec!["PLB302", "PLB411"],
            "assigns no",
        ),
        (
            "elsewhere",
            vec![new_group("g", "shop", &local_pool_spec("10.0.1.1"))],
            vec!["PLB305"],
            "Move it",
        ),
        (
            "in no node's subnet",
            vec![new_group(
                "g",
                "purelb",
                "{local: {v4pool: {pool: 10.9.0.1, subnet: 10.9.0.0/24}}}",
            )],
            vec!["PLB301"],
            "the nodes have 10.0.0.0/16 (3 nodes)",
        ),
        (
            "a node's own address",
            vec![new_group("g", "purelb", &local_pool_spec("10.0.0.101-10.0.0.110"))],
            vec!["PLB303"],
            "10.0.0.101 is an address of Node a",
        ),
    ]);
}

#[test]
fn misconfigured_lbnodeagents_get_findings() {
    assert_exact_findings([
        (
            "an LBNodeAgent for no node",
            vec![agent_config(
                "rack",
                "purelb",
                "{local: {}, nodeSelector: {matchLabels: {rack: x}}}",
            )],
            vec!["PLB204"],
            "matches no node",
        ),
        (
            "an LBNodeAgent elsewhere",
            vec![agent_config("rack", "shop", "{local: {}}")],
            vec!["PLB207"],
            "create it there",
        ),
        (
            "two LBNodeAgents of one rank",
            vec![agent_config("zzz", "purelb", "{local: {}}")],
            vec!["PLB212"],
            "LBNodeAgent purelb/default takes precedence",
        ),
        (
            "an LBNodeAgent that does not read",
            vec![agent_config("default", "purelb", "{local: {localInterface: 'eth('}}")],
            vec!["PLB205"],
            "is neither default nor a regular expression",
        ),
    ]);
}

type ClusterEdit = fn(&mut ClusterSnapshot);

/// A name, a change of a healthy cluster, the expected code, and a part of its message.
type FaultCase<'a> = (&'a str, ClusterEdit, &'a str, &'a str);

fn assert_fault_findings<const N: usize>(cases: [FaultCase<'_>; N]) {
    for (name, change, code, part) in cases {
        let mut cluster = healthy_cluster();
        change(&mut cluster);
        let message = finding_message(&cluster, code);
        assert!(message.contains(part), "{name}: {message}");
    }
}

#[test]
fn installation_faults_get_findings() {
    assert_fault_findings([
        (
            "no definitions",
            |cluster| cluster.has_crds = false,
            "PLB101",
            "helm install",
        ),
        (
            "no Lease",
            |cluster| cluster.lease = None,
            "PLB102",
            "none holds the Lease",
        ),
        (
            "a Lease that is not renewed",
            |cluster| cluster.now = NOW.parse::<k8s_openapi::jiff::Timestamp>().unwrap() + Duration::from_mins(1),
            "PLB102",
            "allocator-a last renewed the Lease 1m2s ago",
        ),
        (
            "an agent that was never heard",
            |cluster| drop(cluster.lbnodes.remove(2)),
            "PLB104",
            "no agent has reported",
        ),
        (
            "one that fell silent",
            |cluster| agent_status(cluster, 2).renewed = None,
            "PLB104",
            "no agent has reported",
        ),
        (
            "one that stopped",
            |cluster| agent_status(cluster, 2).withdrawn = true,
            "PLB104",
            "has stopped",
        ),
        (
            "two versions",
            |cluster| agent_status(cluster, 0).version = "0.2.0".to_owned(),
            "PLB105",
            "0.1.0 and 0.2.0",
        ),
        (
            "another load balancer",
            |cluster| {
                cluster.foreign_balancers.push(ForeignBalancer {
                    name: "MetalLB",
                    workload: "DaemonSet metallb-system/speaker".to_owned(),
                    advice: "give it --lb-class",
                    class: Some("metallb.io/metallb".to_owned()),
                });
            },
            "PLB106",
            "MetalLB is in the cluster (DaemonSet metallb-system/speaker)",
        ),
        (
            "another load balancer for a class of ours",
            |cluster| {
                cluster.foreign_balancers.push(ForeignBalancer {
                    name: "MetalLB",
                    workload: "DaemonSet metallb-system/speaker".to_owned(),
                    advice: "give it --lb-class",
                    class: Some("purelb.io/purelb".to_owned()),
                });
            },
            "PLB106",
            "MetalLB (DaemonSet metallb-system/speaker) serves the class purelb.io/purelb, too",
        ),
        (
            "an old Kubernetes",
            |cluster| cluster.kubernetes_version = Some("v1.30.9".to_owned()),
            "PLB107",
            "1.31 is the minimum",
        ),
        (
            "no group",
            |cluster| cluster.groups.clear(),
            "PLB308",
            "there is no ServiceGroup",
        ),
    ]);
}

#[test]
fn node_faults_get_findings() {
    assert_fault_findings([
        (
            "one that hears nobody",
            |cluster| agent_status(cluster, 1).members = 1,
            "PLB201",
            "b receives gossip from no other agent, although others are running",
        ),
        (
            "no LBNodeAgent",
            |cluster| cluster.agent_configs.clear(),
            "PLB202",
            "there is no LBNodeAgent",
        ),
        (
            "a node's problem",
            |cluster| {
                agent_status(cluster, 0).problem = Some("localInterface \"^bond\" matches no interface".to_owned());
            },
            "PLB206",
            "^bond",
        ),
        (
            "a port that is closed",
            |cluster| {
                agent_status(cluster, 0).problem =
                    Some("the agent does not answer this node on UDP port 7935: b".into());
            },
            "PLB213",
            "UDP port 7935",
        ),
        (
            "a broken tunnel",
            |cluster| agent_status(cluster, 0).problems = vec![ProblemReason::Tunnel.with_message("doesn't reach b")],
            "PLB233",
            "doesn't reach b",
        ),
        (
            "a closed port in other words",
            |cluster| agent_status(cluster, 0).problems = vec![ProblemReason::ClosedPort.with_message("any wording")],
            "PLB213",
            "any wording",
        ),
        (
            "a port filter that the kernel refuses",
            |cluster| {
                agent_status(cluster, 0).problem = Some("all ports of this node are open".to_owned());
            },
            "PLB219",
            "all ports of this node are open",
        ),
        (
            "two problems, of which one is that kube-proxy is dead",
            |cluster| {
                let proxy = KubeProxyFault::StoppedAnswering.message(ServiceProxy::KubeProxy, "a", 10256);
                let problems = ["localInterface \"^bond\" matches no interface".to_owned(), proxy];
                agent_status(cluster, 0).problem = crds::lbnode::join_problems(problems);
            },
            "PLB214",
            "kube-proxy of this node no longer answers on port 10256",
        ),
        (
            "a switch that prevents forwarding",
            |cluster| {
                let reason = crds::lbnode::DsrReason::DscpRewritten;
                agent_status(cluster, 0).forwarding = Some(crds::lbnode::DsrStatus::inactive(reason, "another DSCP"));
            },
            "PLB215",
            "DSR is off: another DSCP",
        ),
        (
            "a full flow table",
            |cluster| agent_status(cluster, 0).forwarding = Some(crds::lbnode::DsrStatus::flow_table_full()),
            "PLB216",
            "the flow table is full",
        ),
        (
            "a session that is down",
            |cluster| {
                agent_status(cluster, 0).routing_daemon = Some(
                    serde_json::from_value(serde_json::json!({"name": "BIRD", "sessions": [
                        {"neighbor": "10.0.9.9", "state": "Active"},
                        {"neighbor": "10.0.9.8", "state": "Established"}]}))
                    .unwrap(),
                );
            },
            "PLB209",
            "session with 10.0.9.9 (Active) is not established",
        ),
        (
            "IPVS",
            |cluster| {
                cluster.kube_proxy = Some(KubeProxyConfig {
                    mode: "ipvs".to_owned(),
                    strict_arp: false,
                });
            },
            "PLB211",
            "strictARP: true",
        ),
    ]);
}

fn service_with_status(name: &str, spec: &str, annotations: &str, status: &str) -> String {
    format!(
        "{{kind: Service, metadata: {{name: {name}, creationTimestamp: '2026-01-01T11:00:00Z', \
             annotations: {{{annotations}}}}}, spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, \
             ports: [{{port: 80}}]{spec}}}, status: {{{status}}}}}"
    )
}

fn assigned_status(ip: &str, group: &str, strategy: &str) -> String {
    format!(
        "loadBalancer: {{ingress: [{{ip: {ip}}}]}}, conditions: [{{type: purelb.io/Allocated, status: 'True', \
             reason: Assigned, message: from pool {group}, lastTransitionTime: '2026-01-01T11:00:00Z'}}, \
             {{type: purelb.io/Granted, status: 'True', reason: {strategy}, message: {ip} from {group}, \
             lastTransitionTime: '2026-01-01T11:00:00Z'}}]"
    )
}

fn legacy_service_group(name: &str, version: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: purelb.io/{version}, kind: ServiceGroup, metadata: {{name: {name}, namespace: purelb, \
             creationTimestamp: '2026-01-01T10:00:00Z'}}, spec: {spec}}}"
    )
}

const REMOTE_SPEC: &str = "{remote: {v4pool: {pool: 10.9.0.1-10.9.0.4, subnet: 10.9.0.0/24, aggregation: /32}}}";

const NO_EDIT: ClusterEdit = |_| {};

fn stop_advertising(cluster: &mut ClusterSnapshot) {
    for index in 0..3 {
        agent_status(cluster, index).routed = 1;
        agent_status(cluster, index).unadvertised = vec![crds::lbnode::UnannouncedAddress {
            ip: "10.9.0.1".to_owned(),
            reason: "NotAdvertised".to_owned(),
            message: "BIRD has no session that is established".to_owned(),
        }];
    }
}

/// A name, objects that differ from a healthy cluster's, a change of the agents' reports, the expected code, and a part
/// of its message.
type RootCauseCase<'a> = (&'a str, Vec<String>, ClusterEdit, &'a str, &'a str);

fn assert_cause_findings<const N: usize>(cases: [RootCauseCase<'_>; N]) {
    for (name, objects, change, code, part) in cases {
        let objects: Vec<&str> = objects.iter().map(String::as_str).collect();
        let mut cluster = cluster_with(&objects);
        change(&mut cluster);

        let findings = collect_findings(&ClusterView::new(&cluster));
        let is_expected = |finding: &Finding| finding.code.name() == code && finding.message.contains(part);
        assert!(findings.iter().any(is_expected), "{name}: {findings:#?}");
    }
}

#[test]
fn unusable_nodes_and_pods_get_findings() {
    assert_cause_findings([
        (
            "an image that cannot be pulled",
            vec![
                "{kind: Pod, metadata: {name: allocator-a, namespace: purelb, labels: {component: allocator}}, \
                 spec: {containers: []}, status: {containerStatuses: [
                {name: allocator, image: x, imageID: '', ready: false, restartCount: 0, \
                    state: {waiting: {reason: ImagePullBackOff, message: no such image}}}]}}"
                    .to_owned(),
            ],
            NO_EDIT,
            "PLB103",
            "ImagePullBackOff: no such image",
        ),
        (
            "the gossip key is missing",
            vec![
                "{kind: Pod, metadata: {name: lbnodeagent-x, namespace: purelb, labels: {component: lbnodeagent}}, \
                 spec: {containers: []}, status: {containerStatuses: [
                {name: lbnodeagent, image: x, imageID: '', ready: false, restartCount: 0, \
                    state: {waiting: {reason: CreateContainerConfigError}}}]}}"
                    .to_owned(),
            ],
            NO_EDIT,
            "PLB103",
            "The allocator creates the Secret purelb-memberlist",
        ),
        (
            "the only LBNodeAgent is for other nodes",
            vec![
                "{kind: LBNodeAgent, metadata: {name: default, namespace: purelb}, spec: {local: {}, \
                 nodeSelector: {matchLabels: {rack: x}}}}"
                    .to_owned(),
            ],
            NO_EDIT,
            "PLB203",
            "no LBNodeAgent applies to this node",
        ),
        (
            "every node is excluded",
            vec![],
            |cluster| {
                for index in 0..3 {
                    let label = (
                        "node.kubernetes.io/exclude-from-external-load-balancers".to_owned(),
                        String::new(),
                    );
                    cluster.nodes[index]
                        .metadata
                        .labels
                        .get_or_insert_default()
                        .extend([label]);
                    agent_status(cluster, index).withdrawn = true;
                }
            },
            "PLB208",
            "every node is excluded",
        ),
        (
            "a routing daemon that is dead",
            vec![],
            |cluster| {
                let daemon = serde_json::json!({"name": "BIRD", "problem": "Connection refused"});
                agent_status(cluster, 0).routing_daemon = Some(serde_json::from_value(daemon).unwrap());
            },
            "PLB210",
            "BIRD does not answer the agent, so it is unknown whether routers learn this node's VIPs: Connection refused",
        ),
    ]);
}

#[test]
fn group_problems_get_findings() {
    assert_cause_findings([
        (
            "a full group",
            vec![legacy_service_group("default", "v2", &local_pool_spec("10.0.0.1"))],
            NO_EDIT,
            "PLB304",
            "the next Service will wait",
        ),
        (
            "one that waits for a full group",
            vec![
                legacy_service_group("default", "v2", &local_pool_spec("10.0.0.1")),
                service_with_status("s", "", "", ""),
            ],
            NO_EDIT,
            "PLB412",
            "default/web",
        ),
        (
            "a routed address and no routing daemon",
            vec![
                legacy_service_group("far", "v2", REMOTE_SPEC),
                service_with_status(
                    "s",
                    "",
                    "purelb.io/service-group: far",
                    &assigned_status("10.9.0.1", "far", "Remote"),
                ),
            ],
            NO_EDIT,
            "PLB306",
            "a routing daemon, but no agent has found one",
        ),
        (
            "a group that was edited while Services had its addresses",
            vec![legacy_service_group(
                "default",
                "v2",
                &local_pool_spec("10.0.0.5-10.0.0.9"),
            )],
            NO_EDIT,
            "PLB307",
            "1 Service keeps an address outside of its ranges (10.0.0.1 default/web)",
        ),
        (
            "a group that was deleted while Services had its addresses",
            vec![],
            |cluster| cluster.groups.clear(),
            "PLB447",
            "it keeps 10.0.0.1 of ServiceGroup \"default\", which is gone",
        ),
        (
            "foreign hosts in a pool",
            vec![
                "{kind: ServiceGroup, metadata: {name: default, namespace: purelb, \
                 creationTimestamp: '2026-01-01T10:00:00Z'}, spec: {local: {v4pool: {pool: 10.0.0.1-10.0.0.9, \
                 subnet: 10.0.0.0/16}}}, status: {conditions: [
                {type: ForeignHosts, status: 'True', reason: Found, message: the host 02:00:00:00:00:01 has 10.0.0.7, \
                    lastTransitionTime: '2026-01-01T11:00:00Z'}]}}"
                    .to_owned(),
            ],
            NO_EDIT,
            "PLB309",
            "02:00:00:00:00:01 has 10.0.0.7",
        ),
        (
            "a namespace with two groups of its own",
            vec![
                legacy_service_group(
                    "one",
                    "v2",
                    "{namespaces: [default], local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}",
                ),
                legacy_service_group(
                    "two",
                    "v2",
                    "{namespaces: [default], local: {v4pool: {pool: 10.0.1.2, subnet: 10.0.0.0/16}}}",
                ),
            ],
            NO_EDIT,
            "PLB310",
            "use \"default\"",
        ),
    ]);
}

#[test]
fn routed_aggregation_wider_than_subnet_gets_warning() {
    for (kind, field, subnet, aggregation, advertised) in [
        ("remote", "v4pool", "10.200.0.0/24", "/8", Some("10.0.0.0/8")),
        ("remote", "v6pool", "fd00:9:0:1::/64", "/63", Some("fd00:9::/63")),
        ("remote", "v4pool", "10.200.0.0/24", "/24", None),
        ("remote", "v4pool", "10.200.0.0/24", "default", None),
        ("local", "v4pool", "10.200.0.0/24", "/8", None),
        // Inside the nodes' subnet, so it is not routed.
        ("remote", "v4pool", "10.0.9.0/24", "/8", None),
    ] {
        let spec =
            format!("{{{kind}: {{{field}: {{pool: '{subnet}', subnet: '{subnet}', aggregation: {aggregation}}}}}}}");
        let cluster = cluster_with(&[&new_group("wide", "purelb", &spec)]);

        let findings = collect_findings(&ClusterView::new(&cluster));
        let warning = findings.iter().find(|finding| finding.code.name() == "PLB312");
        let prefix = warning.and_then(|finding| finding.message.split_once("advertises ")?.1.split(',').next());
        assert_eq!(prefix, advertised, "{spec}: {findings:#?}");
    }
}

#[test]
fn unmet_requests_get_findings() {
    assert_cause_findings([
        (
            "both families required of a group that has one",
            vec![service_with_status(
                "s",
                ", ipFamilyPolicy: RequireDualStack, ipFamilies: [IPv4, IPv6], clusterIPs: [10.96.0.9, 'fd00::9']",
                "",
                "",
            )],
            NO_EDIT,
            "PLB413",
            "IPv6",
        ),
        (
            "both families preferred of a group that has one",
            vec![service_with_status(
                "web",
                ", ipFamilyPolicy: PreferDualStack, ipFamilies: [IPv4, IPv6], clusterIPs: [10.96.0.9, 'fd00::9']",
                "",
                &assigned_status("10.0.0.1", "default", "Local").replace("reason: Assigned", "reason: Incomplete"),
            )],
            NO_EDIT,
            "PLB422",
            "has only some of the addresses that it asks for",
        ),
        (
            "a group that is for other namespaces",
            vec![
                legacy_service_group(
                    "shops",
                    "v2",
                    "{namespaces: [shop], enforceNamespaces: true, local: {v4pool: {pool: 10.0.1.1, \
                     subnet: 10.0.0.0/16}}}",
                ),
                service_with_status("s", "", "purelb.io/service-group: shops", ""),
            ],
            NO_EDIT,
            "PLB416",
            "shops",
        ),
        (
            "a provider that does not answer",
            vec![
                legacy_service_group("elsewhere", "v2", "{external: {announce: local, provider: ipam}}"),
                service_with_status(
                    "s",
                    "",
                    "purelb.io/service-group: elsewhere",
                    "conditions: [{type: purelb.io/Allocated, status: 'False', reason: ProviderUnavailable, \
                     message: ipam does not answer, lastTransitionTime: '2026-01-01T11:00:00Z'}]",
                ),
            ],
            NO_EDIT,
            "PLB417",
            "ipam does not answer",
        ),
        (
            "an address of each pool, and shared ones",
            vec![service_with_status(
                "s",
                "",
                "purelb.io/multi-pool: 'true', purelb.io/allow-shared-ip: x",
                "",
            )],
            NO_EDIT,
            "PLB418",
            "multi-pool",
        ),
    ]);
}

#[test]
fn unreachable_vips_get_findings() {
    assert_cause_findings([
        (
            "an address that no router hears of",
            vec![
                legacy_service_group("far", "v2", REMOTE_SPEC),
                service_with_status(
                    "s",
                    "",
                    "purelb.io/service-group: far",
                    &assigned_status("10.9.0.1", "far", "Remote"),
                ),
            ],
            stop_advertising,
            "PLB432",
            "BIRD has no session",
        ),
        (
            "one that some nodes do not advertise",
            vec![
                legacy_service_group("far", "v2", REMOTE_SPEC),
                service_with_status(
                    "s",
                    "",
                    "purelb.io/service-group: far",
                    &assigned_status("10.9.0.1", "far", "Remote"),
                ),
            ],
            |cluster| {
                agent_status(cluster, 1).routed = 1;
                agent_status(cluster, 0).routed = 1;
                agent_status(cluster, 0).unadvertised = vec![crds::lbnode::UnannouncedAddress {
                    ip: "10.9.0.1".to_owned(),
                    reason: "NotAdvertised".to_owned(),
                    message: "BIRD has no session that is established".to_owned(),
                }];
            },
            "PLB433",
            "BIRD has no session",
        ),
        (
            "no Pod behind it",
            vec![],
            |cluster| cluster.slices.clear(),
            "PLB435",
            "no ready endpoint",
        ),
    ]);
}

#[test]
fn unannounced_vip_reason_comes_from_nodes() {
    let unannounced = |reason: &str, message: &str| {
        let mut cluster = healthy_cluster();
        for index in 0..3 {
            agent_status(&mut cluster, index).announcing.clear();
        }
        agent_status(&mut cluster, 0).unannounced = vec![crds::lbnode::UnannouncedAddress {
            ip: "10.0.0.1".to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
        }];
        cluster
    };

    let cluster = unannounced("NoEndpoint", "no endpoint; start a Pod");
    assert_eq!(
        finding_message(&cluster, "PLB430"),
        "no node announces 10.0.0.1: no endpoint; start a Pod"
    );

    let mut cluster = healthy_cluster();
    for index in 0..3 {
        agent_status(&mut cluster, index).announcing.clear();
    }
    agent_status(&mut cluster, 0).conflicts = vec![crds::lbnode::AddressConflict {
        ip: "10.0.0.1".to_owned(),
        mac: "02:00:00:00:00:01".to_owned(),
        interface: "eth0".to_owned(),
    }];
    assert!(finding_message(&cluster, "PLB431").contains("the host 02:00:00:00:00:01 has it already"));
    let map = pools::PoolsArgs {
        map: true,
        ..pools::PoolsArgs::default()
    };
    let output = render_table(&pools::list_pools(&ClusterView::new(&cluster), &map));
    assert!(output.contains("▒········"), "{output}");

    // The allocator uses the last report until another node reports.
    let mut cluster = healthy_cluster();
    agent_status(&mut cluster, 0).announcing.clear();
    assert!(finding_message(&cluster, "PLB430").contains("no node reports that it announces it, and a did last"));

    // An agent that stopped reporting may be dead, and its addresses unreachable.
    let mut cluster = healthy_cluster();
    agent_status(&mut cluster, 0).renewed = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(
        "2026-01-01T11:50:00Z".parse().unwrap(),
    ));
    assert!(
        finding_message(&cluster, "PLB434")
            .contains("a announced 10.0.0.1 last, and its agent has not reported for 10m")
    );
}

#[test]
fn foreign_controller_address_is_reported() {
    let other = "{kind: Service, metadata: {name: web, creationTimestamp: '2026-01-01T11:00:00Z'}, \
                 spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 80}]},
        status: {loadBalancer: {ingress: [{ip: 192.168.1.77}]}CONDITIONS}}";
    let granted = ", conditions: [{type: purelb.io/Granted, status: 'True', reason: Local, \
                   message: 10.0.0.1 from default, lastTransitionTime: '2026-01-01T11:00:00Z'}]";
    let cluster = cluster_with(&[&other.replace("CONDITIONS", granted)]);
    assert!(
        finding_message(&cluster, "PLB419")
            .contains("another controller wrote 192.168.1.77 into its status, where 10.0.0.1 was")
    );
    let cluster = cluster_with(&[&other.replace("CONDITIONS", "")]);
    assert!(finding_message(&cluster, "PLB421").contains("192.168.1.77"));
}

#[test]
fn settings_that_addresses_do_not_follow_name_the_next_step() {
    let other = new_group("other", "purelb", &local_pool_spec("10.0.1.0/28"));
    for (group, expected) in [
        ("other", "purelb.io/re-evaluate=true"),
        ("ohter", "service-group=other"),
    ] {
        let mut cluster = cluster_with(&[&other]);
        let annotations = [("purelb.io/service-group".to_owned(), group.to_owned())];
        cluster.services[0].metadata.annotations = Some(annotations.into());

        assert_eq!(
            codes_and_objects(&cluster),
            [("PLB424", "Service default/web".to_owned())]
        );
        let output = render_table(&explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap());
        assert!(
            output.contains("\nAlso: a Service's addresses do not match its settings") && output.contains(expected),
            "{output}"
        );
    }
}

#[test]
fn address_that_is_missing_from_the_status_is_an_error() {
    let mut cluster = healthy_cluster();
    cluster.services[0].status.as_mut().unwrap().load_balancer = None;
    assert!(finding_message(&cluster, "PLB426").contains("removed 10.0.0.1"));
}

#[test]
fn renamed_node_is_no_gossip_problem() {
    for has_old_node in [false, true] {
        let mut cluster = healthy_cluster();
        let mut old = cluster.lbnodes[2].clone();
        old.metadata.name = Some("old".into());
        old.status.as_mut().unwrap().renewed = serde_json::from_value("2026-01-01T11:59:10Z".into()).unwrap();
        cluster.lbnodes.push(old);
        if has_old_node {
            let mut node = cluster.nodes[2].clone();
            node.metadata.name = Some("old".into());
            cluster.nodes.push(node);
        }

        let expected = has_old_node.then(|| ("PLB104", "Node old".to_owned()));
        assert_eq!(codes_and_objects(&cluster), Vec::from_iter(expected));
    }
}
