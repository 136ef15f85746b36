//! The commands, on snapshots from fixtures.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a test may panic"
)]

mod world;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crds::state::AgentState;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kubectl_purelb::cluster::{
    ClusterSnapshot, FailedRead, ForeignBalancer, KubeProxyConfig, ProgramStates, configured_class, identify_balancer,
};
use kubectl_purelb::commands::move_plan::MoveStrategy;
use kubectl_purelb::commands::{
    bgp, check, clusters, drain, events, explain, history, ip, move_plan, nodes, pin, pools, status, version, vips,
};
use kubectl_purelb::documents::InputFiles;
use kubectl_purelb::finding::{CODES, collect_findings};
use kubectl_purelb::manifests::CheckedManifests;
use kubectl_purelb::render::{OutputFormat, Report, TextStyle, render_as};
use kubectl_purelb::view::ClusterView;
use kubectl_purelb::{support_bundle, traffic_check};
use serde_json::{Value, json};
use world::{NOW, cluster_with, healthy_cluster};

fn render_table(report: &impl Report) -> String {
    render_as(report, OutputFormat::Table, TextStyle::default()).unwrap()
}

fn codes_and_objects(cluster: &ClusterSnapshot) -> Vec<(&'static str, String)> {
    let all_findings = collect_findings(&ClusterView::new(cluster)).into_iter();
    all_findings.map(|finding| (finding.code, finding.object)).collect()
}

fn finding_message(cluster: &ClusterSnapshot, code: &str) -> String {
    let all_findings = collect_findings(&ClusterView::new(cluster));
    let finding = all_findings.iter().find(|finding| finding.code == code);
    finding
        .unwrap_or_else(|| panic!("{code} is not among {all_findings:#?}"))
        .message
        .clone()
}

#[test]
fn check_passes_on_healthy_cluster() {
    let cluster = healthy_cluster();
    assert_eq!(codes_and_objects(&cluster), []);
    let report = check::check_cluster(&ClusterView::new(&cluster));
    assert!(report.is_healthy(true));
    assert_eq!(
        render_table(&report),
        "installation
  √ allocator-a is active (Lease renewed 2 s ago)
  √ 3 agents running, all of the same version
  √ no other load balancer is in the cluster
nodes
  √ each agent receives gossip from all 3
  √ an LBNodeAgent applies to every node and names existing interfaces
groups
  √ 1 group gives out addresses that nodes can announce
Services
  √ 1 Service has the addresses that it asks for
  √ 1 address is announced
all is well
"
    );
}

#[test]
fn status_summarizes_cluster() {
    let cluster = healthy_cluster();
    let report = status::summarize_cluster(&ClusterView::new(&cluster));
    assert!(report.is_settled());
    assert_eq!(
        render_table(&report),
        "purelb 0.1.0 in namespace purelb   all is well
  allocator   allocator-a is active (Lease renewed 2 s ago)
  agents      3/3 running, all receive 3
  addresses   1 in use, 1 announced
  groups      default 1/9 ▇▇░░░░░░░░
  last move   10.0.0.1 c → a, 101 ms away, 1m10s ago, silent
"
    );

    let mut dead = healthy_cluster();
    dead.lease = None;
    let report = status::summarize_cluster(&ClusterView::new(&dead));
    assert!(
        !report.is_settled() && report.describe_problem().starts_with("PLB102"),
        "{}",
        report.describe_problem()
    );

    // The allocator has not seen it yet, and nothing is wrong.
    let mut young = healthy_cluster();
    let mut service = young.services[0].clone();
    service.metadata.name = Some("young".into());
    service.metadata.creation_timestamp = Some(Time(young.now));
    (service.metadata.annotations, service.status) = (None, None);
    young.services.push(service);
    let report = status::summarize_cluster(&ClusterView::new(&young));
    assert!(report.is_healthy() && !report.is_settled(), "{report:?}");
    assert!(
        report.describe_problem().ends_with("1 Service waiting"),
        "{}",
        report.describe_problem()
    );
}

#[test]
fn move_picks_strategy_per_service() {
    let service = |name: &str, ip: &str, port: u16, extra: &str| {
        format!(
            "{{kind: Service, metadata: {{name: {name}}}, spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{{port: {port}}}]{extra}}}, status: {{loadBalancer: {{ingress: [{{ip: {ip}}}]}}}}}}"
        )
    };
    let objects = [
        service("plain", "10.0.0.4", 80, ""),
        service("fixed", "10.0.0.5", 80, ", loadBalancerClass: metallb.io/metallb"),
        service("one", "10.0.0.6", 80, ""),
        service("other", "10.0.0.6", 81, ", loadBalancerClass: metallb.io/metallb"),
        service("node", "10.0.0.101", 80, ""),
        service("outside", "10.7.0.1", 80, ""),
        service("new", "''", 80, ""),
    ];
    let cluster = cluster_with(&objects.each_ref().map(String::as_str));
    let view = ClusterView::new(&cluster);

    let plan = move_plan::plan_move(&view, &[], &BTreeSet::new());
    let steps: Vec<(String, MoveStrategy)> = plan
        .steps
        .iter()
        .map(|step| {
            let names: Vec<&str> = step.services.keys().map(|key| key.name.as_str()).collect();
            (names.join(" "), step.strategy)
        })
        .collect();
    let expected = [
        ("fixed", MoveStrategy::Release),
        ("one other", MoveStrategy::Release),
        ("plain", MoveStrategy::Overlap),
    ];
    assert_eq!(steps, expected.map(|(names, strategy)| (names.to_owned(), strategy)));

    let fixed = plan.steps[0].services.values().next().unwrap();
    assert_eq!(fixed["purelb.io/addresses"], "10.0.0.5");
    assert_eq!(fixed["purelb.io/allocated-by"], "PureLB");

    let output = plan.describe();
    for part in [
        "default/plain keeps 10.0.0.4. Both load balancers announce it",
        "default/fixed keeps 10.0.0.5 and gets the class purelb.io/purelb",
        "not moved: Service default/node: it uses the nodes' own addresses",
        "not moved: Service default/outside: no ServiceGroup contains 10.7.0.1",
    ] {
        assert!(output.contains(part), "{part}: {output}");
    }
    assert!(
        !output.contains("default/web") && !output.contains("default/new"),
        "{output}"
    );

    // A user who names the Service accepts another address.
    let named = BTreeSet::from([crds::ServiceKey::new("default", "node")]);
    let plan = move_plan::plan_move(&view, &[], &named);
    assert_eq!((plan.steps.len(), plan.skipped.len()), (1, 0));
    assert!(plan.describe().contains("gets ANOTHER ADDRESS"), "{}", plan.describe());
}

#[test]
fn traffic_targets_need_tcp_and_endpoints() {
    let cluster = cluster_with(&[
        "{kind: Service, metadata: {name: udp}, spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 53, protocol: UDP}]}}",
    ]);
    let targets = traffic_check::probe_targets(&ClusterView::new(&cluster));
    let names: Vec<(String, String)> = targets
        .iter()
        .map(|(to, key)| (to.to_string(), key.to_string()))
        .collect();
    assert_eq!(names, [("10.0.0.1:80".to_owned(), "default/web".to_owned())]);

    let mut empty = healthy_cluster();
    empty.slices.clear();
    assert!(traffic_check::probe_targets(&ClusterView::new(&empty)).is_empty());
}

#[test]
fn all_contexts_has_one_row_per_cluster() {
    let mut dead = healthy_cluster();
    dead.lease = None;
    let empty = ClusterSnapshot {
        has_crds: false,
        ..ClusterSnapshot::default()
    };
    let mut snapshots = vec![
        ("prod".to_owned(), Ok(healthy_cluster())),
        ("edge".to_owned(), Ok(dead)),
        ("new".to_owned(), Ok(empty)),
    ];

    let summary = clusters::summarize_clusters(&snapshots);
    let output = render_table(&summary);
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(
        lines[..2],
        [
            "CONTEXT  VERSION  AGENTS  ANNOUNCED  WAIT  STATE",
            "prod     0.1.0    3/3     1/1        0     all is well",
        ]
    );
    assert!(
        lines[2].starts_with("edge     0.1.0    3/3     1/1        0     1 error, first PLB102 Lease"),
        "{output}"
    );
    assert_eq!(
        lines[3],
        "new      –        –       –          –     nothing is installed"
    );
    assert_eq!(summary.all_healthy(), Some(false));

    drop(snapshots.remove(1));
    assert_eq!(clusters::summarize_clusters(&snapshots).all_healthy(), Some(true));

    snapshots.push(("gone".to_owned(), Err(anyhow::anyhow!("connection refused"))));
    let summary = clusters::summarize_clusters(&snapshots);
    assert_eq!(summary.all_healthy(), None);
    assert!(render_table(&summary).ends_with("not reachable: connection refused\n"));
}

#[test]
fn ip_lists_addresses_by_interface() {
    let routed = [
        "{kind: ServiceGroup, metadata: {name: far, namespace: purelb}, spec: {remote: {v4pool: {pool: 10.9.0.1-10.9.0.4, subnet: 10.9.0.0/24, aggregation: /32}}}}",
        "{kind: Service, metadata: {name: far}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 10.9.0.1}]}, conditions: [
            {type: purelb.io/Allocated, status: 'True', reason: Assigned, message: from pool far, lastTransitionTime: '2026-01-01T11:00:00Z'},
            {type: purelb.io/Granted, status: 'True', reason: Remote, message: 10.9.0.1 from far, lastTransitionTime: '2026-01-01T11:00:00Z'}]}}",
    ];
    let mut cluster = cluster_with(&routed);
    agent_status(&mut cluster, 0).routed = 1;
    let view = ClusterView::new(&cluster);
    let output = |target: Option<&str>| render_table(&ip::list_addresses(&view, target).unwrap());

    assert_eq!(
        output(Some("a")),
        "NODE  INTERFACE  ADDRESS        WHOSE             SINCE
a     eth0       10.0.0.101/16  the node          –
a     eth0       10.0.0.1       default/web       1m10s
a     kube-lb0   1 address      Services, routed  –
"
    );
    assert_eq!(output(None).lines().count(), 6);
    assert!(output(Some("10.0.0.1")).contains("a     eth0       10.0.0.1  default/web  1m10s"));
    assert!(output(Some("10.9.0.1")).contains("a     kube-lb0   10.9.0.1  default/far  –"));
    assert_eq!(output(Some("10.0.0.7")), "no node reports this address\n");
    assert!(ip::list_addresses(&view, Some("x")).is_err());
}

#[test]
fn vips_show_owner_and_standby() {
    let cluster = cluster_with(&[
        "{kind: Service, metadata: {name: bad, annotations: {purelb.io/service-group: defualt}}, spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 80}]}}",
    ]);
    let view = ClusterView::new(&cluster);

    let report = vips::list_vips(&view, &vips::VipFilter::default());
    assert_eq!(
        render_table(&report),
        "ADDRESS    SERVICE      GROUP    OWNER  STANDBY  SINCE  STATE
10.0.0.1   default/web  default  a      c        1m10s  ok
<pending>  default/bad  defualt  –      –        –      unknown pool \"defualt\": the ServiceGroups are default
"
    );

    let names_for = |filter: vips::VipFilter| vips::list_vips(&view, &filter).object_names();
    let problems = vips::VipFilter {
        problems: true,
        ..vips::VipFilter::default()
    };
    assert_eq!(names_for(problems), ["default/bad"]);
    let node = |node: &str| vips::VipFilter {
        node: Some(node.to_owned()),
        ..vips::VipFilter::default()
    };
    assert_eq!(
        (names_for(node("a")), names_for(node("c")).len()),
        (vec!["10.0.0.1".to_owned()], 0)
    );
}

#[test]
fn pools_show_usage_and_serving_nodes() {
    let cluster = cluster_with(&[
        "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: nowhere, namespace: purelb}, spec: {local: {v4pool: {pool: 10.9.0.1-10.9.0.4, subnet: 10.9.0.0/24}}}}",
    ]);
    let view = ClusterView::new(&cluster);

    let report = pools::list_pools(&view, &pools::PoolsArgs::default());
    assert_eq!(
        render_table(&report),
        "GROUP    KIND   RANGE              USED  FREE  FULL            WAIT  SERVED BY  PROBLEM
default  local  10.0.0.1-10.0.0.9  1     8     ▇▇░░░░░░░░ 11%  0     3 nodes
nowhere  local  10.9.0.1-10.9.0.4  0     4     ░░░░░░░░░░ 0%   0     0 nodes    no node has 10.9.0.0/24
"
    );

    let options = pools::PoolsArgs {
        group: Some("default".to_owned()),
        map: true,
        free: true,
        services: true,
        ..pools::PoolsArgs::default()
    };
    let output = render_table(&pools::list_pools(&view, &options));
    assert!(output.contains("10.0.0.1  █········\n"), "{output}");
    assert!(output.contains("default next free: 10.0.0.2 10.0.0.3"), "{output}");
    assert!(output.contains("10.0.0.1  default/web\n"), "{output}");
}

#[test]
fn simulated_drain_follows_election() {
    let cluster = healthy_cluster();
    let view = ClusterView::new(&cluster);
    let report = render_table(&nodes::list_nodes(&view, None, Some("a")).unwrap());
    assert!(
        report.ends_with("\nif a fails:\n  10.0.0.1 → c\n  all its addresses remain announced\n"),
        "{report}"
    );

    let report = render_table(&nodes::list_nodes(&view, None, Some("c")).unwrap());
    assert!(
        report.ends_with("\nif c fails:\n  all its addresses remain announced\n"),
        "{report}"
    );

    assert!(
        nodes::list_nodes(&view, None, Some("x"))
            .unwrap_err()
            .to_string()
            .contains("The nodes are a, b, c")
    );

    let mut alone = healthy_cluster();
    alone
        .lbnodes
        .retain(|lbnode| lbnode.metadata.name.as_deref() == Some("a"));
    let report = render_table(&nodes::list_nodes(&ClusterView::new(&alone), None, Some("a")).unwrap());
    assert!(
        report.contains("no node announces 10.0.0.1: no node can announce addresses"),
        "{report}"
    );
}

#[test]
fn node_ignoring_label_cannot_be_drained() {
    for ignores in [false, true] {
        let mut cluster = healthy_cluster();
        let label = (drain::EXCLUDE_LABEL.to_owned(), String::new());
        cluster.nodes[0].metadata.labels.get_or_insert_default().extend([label]);
        cluster.agent_configs[0].spec.ignore_exclude_label = Some(ignores);
        let view = ClusterView::new(&cluster);
        assert_eq!(view.agents["a"].is_excluded, !ignores);
        let refusal = drain::ensure_drainable(&view, "a").err().map(|error| error.to_string());
        assert_eq!(refusal.is_some(), ignores, "{refusal:?}");
        assert!(refusal.is_none_or(|reason| reason.contains("LBNodeAgent purelb/default has ignoreExcludeLabel")));
    }
}

#[test]
fn explain_reports_dead_kube_proxy_on_owner() {
    for (node, is_owner) in [(0, true), (1, false)] {
        let mut cluster = healthy_cluster();
        agent_status(&mut cluster, node).problem =
            Some(decisions::placement::problem::KubeProxyFault::StoppedAnswering.message("a", 10256));
        let report = explain::ExplainReport::from(
            explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap(),
        );
        let text = render_table(&report);
        assert_eq!(text.contains("PLB214"), is_owner, "{text}");
        assert_eq!(report.is_healthy(), !is_owner);
    }
}

/// Adds the programs' state, from YAML.
fn add_program_states(cluster: &mut ClusterSnapshot) {
    let agent = |text: &str| -> AgentState { serde_saphyr::from_str(text).unwrap() };
    let owner = agent(
        "node: a
members: [{node: a, started: '2026-01-01T10:00:00Z'}, {node: b}]
vips: [{ip: 10.0.0.1, owner: a, standby: b, interface: eth0, since: '2026-01-01T11:58:50Z', cause: silent}]
watches: [{node: b, address: 10.0.0.102, interface: eth0, verdict: agent, steady: true}]
moves: [{time: '2026-01-01T11:58:50Z', ip: 10.0.0.1, from: c, cause: silent, milliseconds: 101},
  {time: '2026-01-01T09:00:00Z', ip: 10.0.0.1, from: b, cause: handed-over}]",
    );
    let standby = agent(
        "node: b
watches: [{node: a, address: 10.0.0.101, interface: eth0, verdict: agent, steady: true, since: '2026-01-01T11:56:00Z'}]",
    );
    let excluded = agent("node: c\ninterfaces: [{name: eth1, subnets: [10.0.0.103/16], whyNot: it is down}]");
    for state in [owner, standby, excluded] {
        cluster.program_states.agents.insert(state.node.clone(), state);
    }

    let leader = "instance: allocator-a
leads: true
changes: [{time: '2026-01-01T11:40:00Z', ip: 10.0.0.7, service: default/old, what: taken}]";
    let leader = serde_saphyr::from_str(leader).unwrap();
    cluster
        .program_states
        .allocators
        .insert("allocator-a".to_owned(), leader);
}

#[test]
fn program_state_adds_detail_to_reports() {
    let mut cluster = healthy_cluster();
    // c has lost its interface, and reports that in its LBNode.
    agent_status(&mut cluster, 2).interfaces.clear();
    let without_state = render_table(&explain::ExplainReport::from(
        explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap(),
    ));
    assert!(
        without_state.contains("standby b\n") && without_state.contains("c (it does not have the subnet)"),
        "{without_state}"
    );

    add_program_states(&mut cluster);
    let view = ClusterView::new(&cluster);
    let with_state = render_table(&explain::ExplainReport::from(
        explain::explain_target(&view, "web", "default").unwrap(),
    ));
    for part in [
        "standby b, which has watched a for 4m: its agent answers",
        "c (eth1 has the subnet, and it is down)",
        "01-01 09:00:00 handed-over 10.0.0.1 b → a",
    ] {
        assert!(with_state.contains(part), "{part}: {with_state}");
    }

    let wide = |report: &str| report.split_whitespace().collect::<Vec<_>>().join(" ");
    let style = TextStyle {
        is_wide: true,
        ..TextStyle::default()
    };
    let output = wide(&vips::list_vips(&view, &vips::VipFilter::default()).to_text(style));
    assert!(
        output.contains("10.0.0.1 default/web default a b 1m10s 2026-01-01T11:56:00Z eth0"),
        "{output}"
    );
    let output = wide(&nodes::list_nodes(&view, None, None).unwrap().to_text(style));
    assert!(output.contains("1/1 answer 2026-01-01T10:00:00Z 0.1.0"), "{output}");
    assert!(output.ends_with("c announces nothing on eth1: it is down"), "{output}");

    let output = render_table(&events::list_events(&view, Some("10.0.0.7"), "default", None).unwrap());
    assert!(
        output.contains("Service default/old") && output.contains("is no longer assigned to it"),
        "{output}"
    );

    // Missing rights are reported once.
    cluster.program_states = ProgramStates::default();
    let reason = "you may not get pods/proxy in namespace purelb".to_owned();
    let pods = ["a", "b", "c", "d"].map(|pod| format!("lbnodeagent-{pod}"));
    cluster.program_states.failures.insert(reason, pods.into());
    let output = render_table(&explain::ExplainReport::from(
        explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap(),
    ));
    let expected = "? not asked: the state of lbnodeagent-a, lbnodeagent-b, lbnodeagent-c, 1 more: you may not get pods/proxy in namespace purelb\n";
    assert!(output.ends_with(expected), "{output}");
}

#[test]
fn support_bundle_has_reports_objects_and_state() {
    let mut cluster = healthy_cluster();
    add_program_states(&mut cluster);
    let files = support_bundle::collect_files(&ClusterView::new(&cluster), "default").unwrap();
    let file_text = |path: &str| {
        files
            .iter()
            .find(|file| file.path == path)
            .map(|file| file.text.as_str())
    };

    assert!(file_text("check.txt").unwrap().ends_with("all is well\n"));
    assert!(file_text("objects/services.yaml").unwrap().contains("name: web"));
    assert!(file_text("state/agent-a.yaml").unwrap().contains("standby: b"));
    assert!(file_text("state/allocator-a.yaml").unwrap().contains("leads: true"));
}

#[test]
fn explain_shows_request_allocation_and_owner() {
    let cluster = healthy_cluster();
    let view = ClusterView::new(&cluster);
    let report = explain::ExplainReport::from(explain::explain_target(&view, "web", "default").unwrap());
    assert!(report.is_healthy());
    assert_eq!(
        render_table(&report),
        "default/web has 10.0.0.1, and it is announced.
  asked      no group named → group default; one address
  given      10.0.0.1 from 10.0.0.1-10.0.0.9 of group default (1 used, 8 free)
  announced  10.0.0.1 by a on eth0 (10.0.0.101/16), for 1m10s
  election   a < c < b → a; standby c
  traffic    ready endpoints on a; policy Cluster: Pods see a node's address
  moved      01-01 11:58:50 silent 10.0.0.1 c → a, 101 ms away
  events, the latest first:
  01-01 11:58:50 silent 10.0.0.1 c → a, 101 ms away
  01-01 11:50:00 AddressAssigned Assigned
"
    );

    for (address, expected) in [
        ("10.0.0.1", "default/web has 10.0.0.1"),
        ("10.0.0.5", "10.0.0.5 is free"),
        ("10.99.0.5", "10.99.0.5 is in no group"),
    ] {
        let output = render_table(&explain::ExplainReport::from(
            explain::explain_target(&view, address, "x").unwrap(),
        ));
        assert!(output.starts_with(expected), "{output}");
    }

    let error = explain::explain_target(&view, "web", "shop").unwrap_err().to_string();
    assert_eq!(error, "there is no Service shop/web. Did you mean default/web?");
}

/// Each case adds objects to a healthy cluster. It expects codes, and a part of the first finding's message.
#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn misconfigured_objects_get_finding_with_fix() {
    let service = |name: &str, extra: &str, annotations: &str| {
        format!(
            "{{kind: Service, metadata: {{name: {name}, creationTimestamp: '2026-01-01T11:00:00Z', annotations: {{{annotations}}}}}, spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{{port: 80}}]{extra}}}}}"
        )
    };
    let group = |name: &str, namespace: &str, spec: &str| {
        format!(
            "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: {name}, namespace: {namespace}, creationTimestamp: '2026-01-01T11:00:00Z'}}, spec: {spec}}}"
        )
    };
    let pool = |pool: &str| format!("{{local: {{v4pool: {{pool: {pool}, subnet: 10.0.0.0/16}}}}}}");
    let agent = |name: &str, namespace: &str, spec: &str| {
        format!(
            "{{apiVersion: purelb.io/v2, kind: LBNodeAgent, metadata: {{name: {name}, namespace: {namespace}}}, spec: {spec}}}"
        )
    };

    for (name, objects, expected, part) in [
        (
            "unknown group",
            vec![service("s", "", "purelb.io/service-group: defualt")],
            vec!["PLB410"],
            "unknown pool \"defualt\": the ServiceGroups are default",
        ),
        (
            "misspelt",
            vec![service("s", "", "purelb.io/service-groups: routed")],
            vec!["PLB401", "PLB420"],
            "did you mean purelb.io/service-group?",
        ),
        (
            "another's key",
            vec![service("s", "", "metallb.io/loadBalancerIPs: 10.0.0.4")],
            vec!["PLB402", "PLB420"],
            "is MetalLB's",
        ),
        (
            "a value that means nothing",
            vec![service("s", "", "purelb.io/multi-pool: 'yes'")],
            vec!["PLB403", "PLB420"],
            "\"true\" or \"false\"",
        ),
        (
            "almost our class",
            vec![service("s", ", loadBalancerClass: purelb", "")],
            vec!["PLB404"],
            "is not served",
        ),
        (
            "an address of no group",
            vec![service("s", "", "purelb.io/addresses: 10.7.0.1")],
            vec!["PLB414"],
            "does not belong to any group",
        ),
        (
            "an address that another has",
            vec![service("s", "", "purelb.io/addresses: 10.0.0.1")],
            vec!["PLB415"],
            "address also in use by default/web",
        ),
        (
            "overlapping",
            vec![group("g", "purelb", &pool("10.0.0.5-10.0.0.20"))],
            vec!["PLB302"],
            "overlaps with already defined pool \"default\"",
        ),
        (
            "a refused group",
            vec![
                group("g", "purelb", &pool("10.0.0.5-10.0.0.20")),
                service("s", "", "purelb.io/service-group: g"),
            ],
            vec!["PLB302", "PLB411"],
            "assigns no",
        ),
        (
            "elsewhere",
            vec![group("g", "shop", &pool("10.0.1.1"))],
            vec!["PLB305"],
            "Move it",
        ),
        (
            "in no node's subnet",
            vec![group(
                "g",
                "purelb",
                "{local: {v4pool: {pool: 10.9.0.1, subnet: 10.9.0.0/24}}}",
            )],
            vec!["PLB301"],
            "the nodes have 10.0.0.0/16 (3 nodes)",
        ),
        (
            "a node's own address",
            vec![group("g", "purelb", &pool("10.0.0.101-10.0.0.110"))],
            vec!["PLB303"],
            "10.0.0.101 is an address of Node a",
        ),
        (
            "an LBNodeAgent for no node",
            vec![agent(
                "rack",
                "purelb",
                "{local: {}, nodeSelector: {matchLabels: {rack: x}}}",
            )],
            vec!["PLB204"],
            "matches no node",
        ),
        (
            "an LBNodeAgent elsewhere",
            vec![agent("rack", "shop", "{local: {}}")],
            vec!["PLB207"],
            "create it there",
        ),
        (
            "two LBNodeAgents of one rank",
            vec![agent("zzz", "purelb", "{local: {}}")],
            vec!["PLB212"],
            "LBNodeAgent purelb/default takes precedence",
        ),
        (
            "an LBNodeAgent that does not read",
            vec![agent("default", "purelb", "{local: {localInterface: 'eth('}}")],
            vec!["PLB205"],
            "is neither default nor a regular expression",
        ),
    ] {
        let objects: Vec<&str> = objects.iter().map(String::as_str).collect();
        let cluster = cluster_with(&objects);
        let codes: BTreeSet<&str> = codes_and_objects(&cluster).into_iter().map(|(code, _)| code).collect();
        assert_eq!(codes, expected.iter().copied().collect(), "{name}");
        let message = finding_message(&cluster, expected[0]);
        assert!(message.contains(part), "{name}: {message}");
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn agent_and_allocator_faults_get_findings() {
    type ClusterEdit = fn(&mut ClusterSnapshot);

    let cases: [(&str, ClusterEdit, &str, &str); 20] = [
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
            "allocator-a renewed the Lease 1m2s ago",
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
            "1.31 is the oldest",
        ),
        (
            "one that hears nobody",
            |cluster| agent_status(cluster, 1).members = 1,
            "PLB201",
            "b receives gossip from no other agent, and 3 agents are running",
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
                agent_status(cluster, 0).problem = Some("localInterface \"^bond\" matches no interface".to_owned())
            },
            "PLB206",
            "^bond",
        ),
        (
            "a port that is closed",
            |cluster| {
                agent_status(cluster, 0).problem = Some(format!(
                    "the agent does not {}: b",
                    decisions::placement::problem::CLOSED_PORT_MARKER
                ));
            },
            "PLB213",
            "UDP port 7935",
        ),
        (
            "a port filter that the kernel refuses",
            |cluster| {
                agent_status(cluster, 0).problem = Some(decisions::placement::problem::OPEN_PORTS_MARKER.to_owned())
            },
            "PLB219",
            "all ports of this node are open",
        ),
        (
            "two problems, of which one is that kube-proxy is dead",
            |cluster| {
                let proxy = decisions::placement::problem::KubeProxyFault::StoppedAnswering.message("a", 10256);
                let problems = ["localInterface \"^bond\" matches no interface".to_owned(), proxy];
                agent_status(cluster, 0).problem = crds::lbnode::join_problems(problems);
            },
            "PLB214",
            "kube-proxy of this node no longer answers on port 10256",
        ),
        (
            "a switch that prevents forwarding",
            |cluster| {
                let reason = crds::lbnode::ForwardingReason::DscpRewritten;
                agent_status(cluster, 0).forwarding =
                    Some(crds::lbnode::ForwardingStatus::inactive(reason, "another DSCP"));
            },
            "PLB215",
            "forwarding is off: another DSCP",
        ),
        (
            "a session that is down",
            |cluster| {
                agent_status(cluster, 0).routing_daemon = Some(
                    serde_json::from_value(serde_json::json!({"name": "BIRD", "sessions": [
                        {"neighbor": "10.0.9.9", "state": "Active"}, {"neighbor": "10.0.9.8", "state": "Established"}]}))
                    .unwrap(),
                );
            },
            "PLB209",
            "session with 10.0.9.9 is not established (Active)",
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
        (
            "no group",
            |cluster| cluster.groups.clear(),
            "PLB308",
            "there is no ServiceGroup",
        ),
    ];

    for (name, change, code, part) in cases {
        let mut cluster = healthy_cluster();
        change(&mut cluster);
        let message = finding_message(&cluster, code);
        assert!(message.contains(part), "{name}: {message}");
    }
}

/// Each case has objects that differ from a healthy cluster's, a change of the agents' reports, the expected code, and
/// a part of its message.
#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn hidden_causes_get_findings() {
    type ClusterEdit = fn(&mut ClusterSnapshot);
    const UNCHANGED: ClusterEdit = |_| {};
    let service = |name: &str, spec: &str, annotations: &str, status: &str| {
        format!(
            "{{kind: Service, metadata: {{name: {name}, creationTimestamp: '2026-01-01T11:00:00Z', annotations: {{{annotations}}}}}, spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{{port: 80}}]{spec}}}, status: {{{status}}}}}"
        )
    };
    let assigned_status = |ip: &str, group: &str, strategy: &str| {
        format!(
            "loadBalancer: {{ingress: [{{ip: {ip}}}]}}, conditions: [{{type: purelb.io/Allocated, status: 'True', reason: Assigned, message: from pool {group}, lastTransitionTime: '2026-01-01T11:00:00Z'}}, {{type: purelb.io/Granted, status: 'True', reason: {strategy}, message: {ip} from {group}, lastTransitionTime: '2026-01-01T11:00:00Z'}}]"
        )
    };
    let group = |name: &str, version: &str, spec: &str| {
        format!(
            "{{apiVersion: purelb.io/{version}, kind: ServiceGroup, metadata: {{name: {name}, namespace: purelb, creationTimestamp: '2026-01-01T10:00:00Z'}}, spec: {spec}}}"
        )
    };
    let pool = |pool: &str| format!("{{local: {{v4pool: {{pool: {pool}, subnet: 10.0.0.0/16}}}}}}");
    let remote_spec = "{remote: {v4pool: {pool: 10.9.0.1-10.9.0.4, subnet: 10.9.0.0/24, aggregation: /32}}}";
    let unadvertised: ClusterEdit = |cluster| {
        for index in 0..3 {
            agent_status(cluster, index).routed = 1;
            agent_status(cluster, index).unadvertised = vec![crds::lbnode::Unannounced {
                ip: "10.9.0.1".to_owned(),
                reason: "NotAdvertised".to_owned(),
                message: "BIRD has no session that is established".to_owned(),
            }];
        }
    };

    let cases: Vec<(&str, Vec<String>, ClusterEdit, &str, &str)> = vec![
        (
            "an image that cannot be pulled",
            vec!["{kind: Pod, metadata: {name: allocator-a, namespace: purelb, labels: {component: allocator}}, spec: {containers: []}, status: {containerStatuses: [
                {name: allocator, image: x, imageID: '', ready: false, restartCount: 0, state: {waiting: {reason: ImagePullBackOff, message: no such image}}}]}}".to_owned()],
            UNCHANGED,
            "PLB103",
            "ImagePullBackOff: no such image",
        ),
        (
            "the only LBNodeAgent is for other nodes",
            vec!["{kind: LBNodeAgent, metadata: {name: default, namespace: purelb}, spec: {local: {}, nodeSelector: {matchLabels: {rack: x}}}}".to_owned()],
            UNCHANGED,
            "PLB203",
            "no LBNodeAgent applies to this node",
        ),
        (
            "every node is excluded",
            vec![],
            |cluster| {
                for index in 0..3 {
                    let label = ("node.kubernetes.io/exclude-from-external-load-balancers".to_owned(), String::new());
                    cluster.nodes[index].metadata.labels.get_or_insert_default().extend([label]);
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
            "BIRD on this node does not answer the agent: Connection refused",
        ),
        (
            "a full group",
            vec![group("default", "v2", &pool("10.0.0.1"))],
            UNCHANGED,
            "PLB304",
            "the next Service will wait",
        ),
        (
            "one that waits for a full group",
            vec![group("default", "v2", &pool("10.0.0.1")), service("s", "", "", "")],
            UNCHANGED,
            "PLB412",
            "default/web",
        ),
        (
            "a routed address and no routing daemon",
            vec![
                group("far", "v2", remote_spec),
                service("s", "", "purelb.io/service-group: far", &assigned_status("10.9.0.1", "far", "Remote")),
            ],
            UNCHANGED,
            "PLB306",
            "no agent finds a routing daemon on its node",
        ),
        (
            "a group that was edited while Services had its addresses",
            vec![group("default", "v2", &pool("10.0.0.5-10.0.0.9"))],
            UNCHANGED,
            "PLB307",
            "1 Service keeps an address outside of its ranges (10.0.0.1 default/web)",
        ),
        (
            "foreign hosts in a pool",
            vec!["{kind: ServiceGroup, metadata: {name: default, namespace: purelb, creationTimestamp: '2026-01-01T10:00:00Z'}, spec: {local: {v4pool: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}}}, status: {conditions: [
                {type: ForeignHosts, status: 'True', reason: Found, message: the host 02:00:00:00:00:01 has 10.0.0.7, lastTransitionTime: '2026-01-01T11:00:00Z'}]}}".to_owned()],
            UNCHANGED,
            "PLB309",
            "02:00:00:00:00:01 has 10.0.0.7",
        ),
        (
            "a namespace with two groups of its own",
            vec![
                group("one", "v2", "{namespaces: [default], local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}"),
                group("two", "v2", "{namespaces: [default], local: {v4pool: {pool: 10.0.1.2, subnet: 10.0.0.0/16}}}"),
            ],
            UNCHANGED,
            "PLB310",
            "use \"default\"",
        ),
        (
            "both families required of a group that has one",
            vec![service("s", ", ipFamilyPolicy: RequireDualStack, ipFamilies: [IPv4, IPv6], clusterIPs: [10.96.0.9, 'fd00::9']", "", "")],
            UNCHANGED,
            "PLB413",
            "IPv6",
        ),
        (
            "both families preferred of a group that has one",
            vec![service("web", ", ipFamilyPolicy: PreferDualStack, ipFamilies: [IPv4, IPv6], clusterIPs: [10.96.0.9, 'fd00::9']", "",
                &assigned_status("10.0.0.1", "default", "Local").replace("reason: Assigned", "reason: Incomplete"))],
            UNCHANGED,
            "PLB422",
            "has only some of the addresses that it asks for",
        ),
        (
            "a group that is for other namespaces",
            vec![
                group("shops", "v2", "{namespaces: [shop], enforceNamespaces: true, local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}"),
                service("s", "", "purelb.io/service-group: shops", ""),
            ],
            UNCHANGED,
            "PLB416",
            "shops",
        ),
        (
            "a provider that does not answer",
            vec![
                group("elsewhere", "v2", "{external: {announce: local, provider: ipam}}"),
                service("s", "", "purelb.io/service-group: elsewhere",
                    "conditions: [{type: purelb.io/Allocated, status: 'False', reason: ProviderUnavailable, message: ipam does not answer, lastTransitionTime: '2026-01-01T11:00:00Z'}]"),
            ],
            UNCHANGED,
            "PLB417",
            "ipam does not answer",
        ),
        (
            "an address of each pool, and shared ones",
            vec![service("s", "", "purelb.io/multi-pool: 'true', purelb.io/allow-shared-ip: x", "")],
            UNCHANGED,
            "PLB418",
            "multi-pool",
        ),
        (
            "an address that no router hears of",
            vec![group("far", "v2", remote_spec), service("s", "", "purelb.io/service-group: far", &assigned_status("10.9.0.1", "far", "Remote"))],
            unadvertised,
            "PLB432",
            "BIRD has no session",
        ),
        (
            "one that some nodes do not advertise",
            vec![group("far", "v2", remote_spec), service("s", "", "purelb.io/service-group: far", &assigned_status("10.9.0.1", "far", "Remote"))],
            |cluster| {
                agent_status(cluster, 1).routed = 1;
                agent_status(cluster, 0).routed = 1;
                agent_status(cluster, 0).unadvertised = vec![crds::lbnode::Unannounced {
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
    ];

    let mut failures = Vec::new();
    for (name, objects, change, code, part) in cases {
        let objects: Vec<&str> = objects.iter().map(String::as_str).collect();
        let mut cluster = cluster_with(&objects);
        change(&mut cluster);
        let actual = collect_findings(&ClusterView::new(&cluster));
        if !actual
            .iter()
            .any(|finding| finding.code == code && finding.message.contains(part))
        {
            failures.push((name, actual));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

fn agent_status(cluster: &mut ClusterSnapshot, index: usize) -> &mut crds::LBNodeStatus {
    cluster.lbnodes[index].status.as_mut().unwrap()
}

#[test]
fn unannounced_vip_reason_comes_from_nodes() {
    let unannounced = |reason: &str, message: &str| {
        let mut cluster = healthy_cluster();
        for index in 0..3 {
            agent_status(&mut cluster, index).announcing.clear();
        }
        agent_status(&mut cluster, 0).unannounced = vec![crds::lbnode::Unannounced {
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
    agent_status(&mut cluster, 0).conflicts = vec![crds::lbnode::Found {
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
    let other = "{kind: Service, metadata: {name: web, creationTimestamp: '2026-01-01T11:00:00Z'}, spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 80}]},
        status: {loadBalancer: {ingress: [{ip: 192.168.1.77}]}CONDITIONS}}";
    let granted = ", conditions: [{type: purelb.io/Granted, status: 'True', reason: Local, message: 10.0.0.1 from default, lastTransitionTime: '2026-01-01T11:00:00Z'}]";
    let cluster = cluster_with(&[&other.replace("CONDITIONS", granted)]);
    assert!(
        finding_message(&cluster, "PLB419")
            .contains("another controller wrote 192.168.1.77 into its status, where 10.0.0.1 was")
    );
    let cluster = cluster_with(&[&other.replace("CONDITIONS", "")]);
    assert!(finding_message(&cluster, "PLB421").contains("192.168.1.77"));
}

#[test]
fn forbidden_reads_cause_no_findings() {
    let mut cluster = healthy_cluster();
    cluster.lbnodes.clear();
    cluster.lease = None;
    for resource in ["lbnodes", "leases"] {
        cluster.failed_reads.push(FailedRead {
            resource: resource.to_owned(),
            reason: "forbidden".to_owned(),
        });
    }

    let codes: Vec<&str> = codes_and_objects(&cluster).into_iter().map(|(code, _)| code).collect();
    assert_eq!(codes, Vec::<&str>::new());
    let output = render_table(&check::check_cluster(&ClusterView::new(&cluster)));
    assert!(output.contains("? not asked: lbnodes: forbidden\n"), "{output}");

    // Without LBNodes, the Service's condition names the owner.
    let output = render_table(&vips::list_vips(
        &ClusterView::new(&cluster),
        &vips::VipFilter::default(),
    ));
    assert!(output.contains("10.0.0.1  default/web  default  a "), "{output}");
}

#[test]
fn manifests_are_checked_as_if_applied() {
    let cluster = healthy_cluster();
    let check_files = |input: &str| {
        let files = CheckedManifests::from_documents(&InputFiles::from_text(input).unwrap());
        let report = check::check_manifests(&ClusterView::new(&cluster), &files, "default");
        report
            .findings()
            .iter()
            .map(|finding| (finding.code, finding.object.clone()))
            .collect::<Vec<_>>()
    };

    let group = "apiVersion: purelb.io/v2\nkind: ServiceGroup\nmetadata: {name: g, namespace: purelb}\nspec: {local: {v4pool: {pool: 10.0.0.5, subnet: 10.0.0.0/16}}}\n";
    assert_eq!(check_files(group), [("PLB302", "ServiceGroup purelb/g".to_owned())]);
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: s, annotations: {purelb.io/service-group: nosuch}}\nspec: {type: LoadBalancer, ports: [{port: 80}]}\n";
    let both = format!("{group}---\n{service}---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: x}}\n");
    assert_eq!(
        check_files(&both),
        [
            ("PLB302", "ServiceGroup purelb/g".to_owned()),
            ("PLB410", "Service default/s".to_owned())
        ]
    );

    let valid = "apiVersion: v1\nkind: Service\nmetadata: {name: s}\nspec: {type: LoadBalancer, ports: [{port: 80}]}\n";
    assert_eq!(check_files(valid), []);
}

#[test]
fn events_and_moves_are_sorted_by_time() {
    let cluster = healthy_cluster();
    let view = ClusterView::new(&cluster);
    let output = render_table(&events::list_events(&view, None, "default", None).unwrap());
    assert_eq!(
        output,
        "TIME            KIND    REASON           OBJECT               WHAT
01-01 11:50:00  Normal  AddressAssigned  Service default/web  Assigned
01-01 11:58:50  Move    silent           Service default/web  10.0.0.1 c → a, 101 ms away
"
    );

    let count = |target: Option<&str>, seconds| {
        let report = events::list_events(&view, target, "default", seconds).unwrap();
        report.object_names().len()
    };
    assert_eq!(count(Some("web"), None), 2);
    assert_eq!(count(Some("web"), Some(120)), 1);
    assert_eq!(count(Some("10.0.0.1"), None), 1);
    assert_eq!(count(Some("10.0.0.10"), None), 0);
    assert_eq!(count(Some("other"), None), 0);
}

#[test]
fn history_lists_holders_and_moves() {
    let mut cluster = healthy_cluster();
    let input = [
        r#"{"time":"2026-01-01T08:00:00Z","ip":"10.0.0.1","what":"given","service":"shop/old","group":"default","noticed":true}"#,
        r#"{"time":"2026-01-01T10:00:00Z","ip":"10.0.0.1","what":"taken","service":"shop/old"}"#,
        r#"{"time":"2026-01-01T11:00:00Z","ip":"10.0.0.1","what":"given","service":"default/web","group":"default"}"#,
        r#"{"time":"2026-01-01T09:00:00Z","ip":"10.0.0.1","what":"moved","from":"a","to":"c","cause":"departed"}"#,
        r#"{"time":"2026-01-01T09:30:00Z","ip":"10.0.0.2","what":"taken","service":"shop/other","noticed":true}"#,
    ];
    cluster.history = decisions::allocation::history::parse_entries(&input.join("\n")).collect();
    let view = ClusterView::new(&cluster);
    let output =
        |target: Option<&str>, seconds| render_table(&history::list_history(&view, target, "default", seconds));

    assert_eq!(
        output(Some("10.0.0.1"), None),
        "ADDRESS   SERVICE      FROM                            UNTIL
10.0.0.1  shop/old     2026-01-01 08:00:00 or earlier  2026-01-01 10:00:00
10.0.0.1  default/web  2026-01-01 11:00:00             now

TIME                 ADDRESS   WHAT   SERVICE      HOW
2026-01-01 08:00:00  10.0.0.1  given  shop/old     from default, noticed when the allocator started
2026-01-01 09:00:00  10.0.0.1  moved  shop/old     a → c, departed
2026-01-01 10:00:00  10.0.0.1  taken  shop/old
2026-01-01 11:00:00  10.0.0.1  given  default/web  from default
2026-01-01 11:58:50  10.0.0.1  moved  default/web  c → a, silent, 101 ms away

history since 2026-01-01 08:00:00, UTC
"
    );

    let web_history = output(Some("web"), None);
    assert!(
        !web_history.contains("shop/old") && web_history.contains("c → a, silent"),
        "{web_history}"
    );
    assert!(output(Some("shop/other"), None).contains("before  2026-01-01 09:30:00"));
    assert!(!output(None, Some(1_800)).contains("given"));
    assert!(output(Some("shop/nobody"), None).starts_with("no history"));

    // Without a history, the current state is shown.
    let cluster = healthy_cluster();
    let view = ClusterView::new(&cluster);
    let output = render_table(&history::list_history(&view, Some("10.0.0.1"), "default", None));
    assert!(output.contains("10.0.0.1  default/web  before  now"), "{output}");
}

#[test]
fn pin_prints_commands_not_manifests() {
    let cluster = healthy_cluster();
    let view = ClusterView::new(&cluster);
    let output = render_table(&pin::pin_addresses(&view, None));
    assert_eq!(
        output.lines().skip(1).collect::<Vec<_>>(),
        ["kubectl annotate --overwrite service/web --namespace=default purelb.io/addresses=10.0.0.1"]
    );
    assert!(json!(pin::pin_addresses(&view, None))["items"][0].get("kind").is_none());
    assert!(pin::pin_addresses(&view, Some("shop")).object_names().is_empty());
}

#[test]
fn commands_support_prefix_following_pools() {
    let group = |status: &str| {
        format!(
            "{{kind: ServiceGroup, metadata: {{name: six, namespace: purelb}}, spec: {{local: {{v6pool: {{pool: '::1:0/112'}}}}}}, status: {status}}}"
        )
    };
    assert!(finding_message(&cluster_with(&[&group("{}")]), "PLB301").contains("its pool ::1:0/112 has no prefix"));

    let changed = "{detected: {prefix: '2001:db8:b::/64', oldPrefixes: [{prefix: '2001:db8:a::/64', until: '2026-01-01T12:05:00Z'}]}}";
    let service = "
kind: Service
metadata: {name: six}
spec: {type: LoadBalancer, clusterIP: 'fd00::1', ports: [{port: 80}]}
status:
  loadBalancer: {ingress: [{ip: '2001:db8:b::1:7'}, {ip: '2001:db8:a::1:7'}]}
  conditions:
  - {type: purelb.io/Granted, status: 'True', reason: Local, message: '2001:db8:b::1:7 from six, 2001:db8:a::1:7 from six', lastTransitionTime: '2026-01-01T11:00:00Z'}
";
    let cluster = cluster_with(&[&group(changed), service]);
    assert!(codes_and_objects(&cluster).iter().all(|(code, _)| *code != "PLB307"));

    let view = ClusterView::new(&cluster);
    let pins = json!(pin::pin_addresses(&view, None));
    assert_eq!(
        pins["items"][0]["metadata"]["annotations"]["purelb.io/addresses"],
        "::1:7"
    );
    let output = render_table(&explain::ExplainReport::from(
        explain::explain_target(&view, "six", "default").unwrap(),
    ));
    assert!(output.contains("from an old prefix of group six"), "{output}");
}

#[test]
fn bgp_and_version_show_node_reports() {
    let mut cluster = healthy_cluster();
    assert_eq!(
        render_table(&bgp::list_sessions(&ClusterView::new(&cluster), None)),
        "no agent finds a routing daemon\n"
    );

    agent_status(&mut cluster, 0).routing_daemon = Some(
        serde_json::from_value(
            serde_json::json!({"name": "BIRD", "sessions": [{"neighbor": "10.0.9.9", "state": "Active"}]}),
        )
        .unwrap(),
    );
    agent_status(&mut cluster, 0).routed = 1;
    let view = ClusterView::new(&cluster);

    assert_eq!(
        render_table(&bgp::list_sessions(&view, None)),
        "NODE  DAEMON  NEIGHBOUR  STATE   SINCE  PREFIXES  LAST ERROR
a     BIRD    10.0.9.9   Active  –      –         –
no routing daemon: b, c
"
    );
    assert!(render_table(&bgp::list_routes(&view, None)).contains("a     1       0"));
    let output = render_table(&version::collect_versions(&view));
    assert!(output.contains("agents      0.1.0 (3 nodes)\n"), "{output}");
}

#[test]
fn json_and_yaml_have_kind_and_version() {
    let cluster = healthy_cluster();
    let view = ClusterView::new(&cluster);
    let report = status::summarize_cluster(&view);
    let json: serde_json::Value =
        serde_json::from_str(&render_as(&report, OutputFormat::Json, TextStyle::default()).unwrap()).unwrap();
    assert_eq!(
        (json["kind"].as_str(), json["version"].as_u64()),
        (Some("Status"), Some(1))
    );
    assert_eq!(json["allocator"]["decides"], "allocator-a");

    let yaml = render_as(&report, OutputFormat::Yaml, TextStyle::default()).unwrap();
    let yaml: serde_json::Value = serde_saphyr::from_str(&yaml).unwrap();
    assert_eq!(yaml, json);
}

#[test]
fn every_finding_code_is_documented() {
    let page = include_str!("../../docs/codes.md");
    for code in CODES {
        let row = format!("\n| <a id=\"{}\">", code.name.to_lowercase());
        assert!(page.contains(&row), "{}", code.name);
        let output = render_table(&check::explain_code(&code.name.to_lowercase()).unwrap());
        let anchor = format!("docs/codes.md#{}", code.name.to_lowercase());
        for part in [code.name, code.title, "\nCheck: ", "\nFix:   ", &anchor] {
            assert!(output.contains(part), "{part:?} is missing: {output}");
        }
        assert!(!output.contains("]("), "a link is no Markdown in a terminal: {output}");
    }
    assert!(check::explain_code("PLB999").is_none());
}

#[test]
fn commands_are_fast_with_2000_vips() {
    let cluster = world::large_cluster(2_000, 50);

    let started = Instant::now();
    let view = ClusterView::new(&cluster);
    let view_time = started.elapsed();
    let report = status::summarize_cluster(&view);
    let status_time = started.elapsed();
    let vips = vips::list_vips(&view, &vips::VipFilter::default());
    let vips_time = started.elapsed();
    let checked = check::check_cluster(&view);
    let total_time = started.elapsed();

    assert!(
        report.is_healthy() && vips.object_names().len() == 2_000,
        "{}",
        render_table(&report)
    );
    assert!(checked.is_healthy(false), "{}", render_table(&checked));
    println!("view {view_time:?}, status by {status_time:?}, vips by {vips_time:?}, check by {total_time:?}");
    assert!(total_time < Duration::from_mins(1), "{total_time:?}");
}

/// JSON pointers to the strings of an object that ordinary users or a compromised node can write.
fn string_pointers(object: &Value) -> Vec<String> {
    fn walk(pointer: &str, value: &Value, pointers: &mut Vec<String>) {
        match value {
            Value::Object(fields) => {
                for (key, value) in fields {
                    walk(
                        &format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1")),
                        value,
                        pointers,
                    );
                }
            }
            Value::Array(items) => {
                for (index, value) in items.iter().enumerate() {
                    walk(&format!("{pointer}/{index}"), value, pointers);
                }
            }
            Value::String(_) => pointers.push(pointer.to_owned()),
            _ => {}
        }
    }

    let mut pointers = Vec::new();
    for part in [
        "/metadata/annotations",
        "/spec",
        "/status",
        "/reason",
        "/note",
        "/reportingInstance",
        "/endpoints",
    ] {
        if let Some(value) = object.pointer(part) {
            walk(part, value, &mut pointers);
        }
    }

    let is_time = |pointer: &String| ["ime", "since", "renewed"].iter().any(|end| pointer.ends_with(end));
    pointers.retain(|pointer| !is_time(pointer));
    pointers
}

#[test]
fn untrusted_text_cannot_control_terminal() {
    const HOSTILE_TEXT: &str =
        "\nFORGED\rFORGED\u{85}FORGED\u{2028}FORGED\u{2029}FORGED \u{1b}[2J\u{9b}2J\u{202e}\u{7}";
    let extra = [
        "{kind: Service, metadata: {name: waits, creationTimestamp: '2026-01-01T11:00:00Z', annotations: {purelb.io/service-group: dmz, purelb.io/adresses: x}}, \
          spec: {type: LoadBalancer, clusterIP: 10.96.0.3, ports: [{port: 80}]}, status: {conditions: [\
          {type: purelb.io/Allocated, status: 'False', reason: UnknownPool, message: there is no ServiceGroup dmz, lastTransitionTime: '2026-01-01T11:00:00Z'}]}}",
        "{kind: Service, metadata: {name: other}, spec: {type: LoadBalancer, clusterIP: 10.96.0.4, loadBalancerClass: purelb.io/pure, ports: [{port: 80}]}}",
        "{kind: Service, metadata: {name: foreign}, spec: {type: LoadBalancer, clusterIP: 10.96.0.5, ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 192.0.2.1}, {hostname: lb.example}]}}}",
        "{kind: ServiceGroup, metadata: {name: odd, namespace: purelb}, spec: {local: {v4pool: {pool: 10.9.0.1-10.9.0.9, subnet: 10.9.0.0/16}}}}",
        "{kind: LBNode, metadata: {name: b, namespace: purelb}, spec: {}, status: {version: 0.1.0, members: 2, renewed: '2026-01-01T11:59:30Z', \
          configuration: purelb/default, interfaces: [{name: eth0, subnets: [10.0.0.102/16]}], local: 0, routed: 1, problem: no disk, \
          moves: [{time: '2026-01-01T11:57:50Z', ip: 10.0.0.1, from: c, cause: silent}], unadvertised: [{ip: 10.7.0.1, reason: NotAdvertised, message: no session}], \
          routingDaemon: {name: BIRD, established: 0/1, problem: no socket, sessions: [{neighbor: 10.0.0.9, state: Idle}]}}}",
        "{kind: Pod, metadata: {name: allocator-a, namespace: purelb, labels: {component: allocator}}, spec: {containers: [{name: allocator, image: 'x:1'}]}, \
          status: {containerStatuses: [{name: allocator, image: x, imageID: x, ready: false, restartCount: 3, state: {waiting: {reason: CrashLoopBackOff, message: it failed}}}]}}",
    ];

    let objects = world::objects_with(&extra);
    let mut tried = 0;
    for (index, object) in objects.iter().enumerate() {
        for pointer in string_pointers(object) {
            let mut objects = objects.clone();
            let written = objects[index].pointer_mut(&pointer).unwrap();
            *written = format!("{}{HOSTILE_TEXT}", written.as_str().unwrap()).into();
            let cluster = world::cluster_from(objects);
            let view = ClusterView::new(&cluster);

            let all_pools = pools::PoolsArgs {
                map: true,
                free: true,
                services: true,
                ..pools::PoolsArgs::default()
            };
            let mut output = Vec::new();
            for format in [
                OutputFormat::Table,
                OutputFormat::Wide,
                OutputFormat::Name,
                OutputFormat::Json,
                OutputFormat::Yaml,
            ] {
                let mut show = |name: &str, text: anyhow::Result<String>| {
                    output.push((format!("{name} as {format:?}"), text.unwrap()));
                };
                let style = TextStyle {
                    has_colors: false,
                    is_wide: format == OutputFormat::Wide,
                };
                show("status", render_as(&status::summarize_cluster(&view), format, style));
                show("check", render_as(&check::check_cluster(&view), format, style));
                show(
                    "vips",
                    render_as(&vips::list_vips(&view, &vips::VipFilter::default()), format, style),
                );
                show("pools", render_as(&pools::list_pools(&view, &all_pools), format, style));
                show(
                    "nodes",
                    render_as(&nodes::list_nodes(&view, None, Some("a")).unwrap(), format, style),
                );
                show(
                    "ip",
                    render_as(&ip::list_addresses(&view, None).unwrap(), format, style),
                );
                show(
                    "events",
                    render_as(
                        &events::list_events(&view, None, "default", None).unwrap(),
                        format,
                        style,
                    ),
                );
                show(
                    "history",
                    render_as(&history::list_history(&view, None, "default", None), format, style),
                );
                show(
                    "bgp sessions",
                    render_as(&bgp::list_sessions(&view, None), format, style),
                );
                show("bgp routes", render_as(&bgp::list_routes(&view, None), format, style));
                show("pin", render_as(&pin::pin_addresses(&view, None), format, style));
                show("version", render_as(&version::collect_versions(&view), format, style));
                for service in ["web", "waits", "other", "foreign"] {
                    let report =
                        explain::ExplainReport::from(explain::explain_target(&view, service, "default").unwrap());
                    show("explain", render_as(&report, format, style));
                }
            }

            let plan = move_plan::plan_move(&view, &world::objects_with(&extra), &BTreeSet::new());
            output.push(("move".to_owned(), plan.describe()));
            for (name, text) in output {
                let is_sanitized = |text: &str| matches!(crds::event::line(text), std::borrow::Cow::Borrowed(_));
                assert!(
                    text.split('\n')
                        .all(|line| is_sanitized(line) && !line.starts_with("FORGED")),
                    "{} {} at {pointer}: {name} is {text:?}",
                    object["kind"],
                    object["metadata"]["name"]
                );
            }
            tried += 1;
        }
    }

    assert!(tried > 80, "{tried}");
}

#[test]
fn foreign_class_is_read_from_flag_or_env() {
    for (container, expected) in [
        (
            json!({"name": "a", "args": ["--port=7472", "--lb-class=example.org/a=b"]}),
            Some("example.org/a=b"),
        ),
        (
            json!({"name": "a", "command": ["/speaker", "--lb-class", "example.org/a"]}),
            Some("example.org/a"),
        ),
        (json!({"name": "a", "args": ["--lb-class="]}), None),
        (
            json!({"name": "a", "env": [{"name": "lb_class_name", "value": "example.org/a"}]}),
            Some("example.org/a"),
        ),
        (json!({"name": "a", "args": ["manager"]}), None),
    ] {
        let pod = serde_json::from_value(json!({"containers": [container]})).unwrap();
        assert_eq!(configured_class(&pod), expected, "{container}");
    }
}

#[test]
fn preinstall_check_warns_about_purelb() {
    let mut cluster = cluster_with(&[
        "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: far, namespace: shop, creationTimestamp: '2026-01-01T11:00:00Z'}, spec: {local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}}",
        "{kind: Service, metadata: {name: netbox, creationTimestamp: '2026-01-01T11:00:00Z', annotations: {purelb.io/allocated-by: PureLB, purelb.io/allocated-from: netbox}}, \
          spec: {type: LoadBalancer, clusterIP: 10.96.0.7, ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 172.16.0.1}]}}}",
        "{kind: Service, metadata: {name: other, creationTimestamp: '2026-01-01T11:00:00Z'}, \
          spec: {type: LoadBalancer, clusterIP: 10.96.0.8, ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 172.16.0.2}]}}}",
    ]);
    cluster.purelb_speaker = Some("DaemonSet purelb/lbnodeagent".to_owned());

    for image in [
        "registry.gitlab.com/purelb/purelb/lbnodeagent:v0.13.0",
        "ghcr.io/purelb/purelb/lbnodeagent:v0.16.6",
        "registry.gitlab.com/purelb/purelb:v0.5.0",
    ] {
        let balancer = identify_balancer("DaemonSet", "purelb/lbnodeagent", ["localhost/x", image]).unwrap();
        assert_eq!(balancer.name, "PureLB", "{image}");
        cluster.foreign_balancers = vec![balancer];
    }

    let bellwether = identify_balancer(
        "DaemonSet",
        "purelb/lbnodeagent",
        ["localhost/bellwether/lbnodeagent:0.1.0"],
    );
    assert_eq!(bellwether, None);

    let report = check::check_before_install(&ClusterView::new(&cluster));
    let actual: Vec<(&str, &str)> = report
        .findings()
        .iter()
        .map(|finding| (finding.code, finding.object.as_str()))
        .collect();
    assert_eq!(
        actual,
        [
            ("PLB106", "PureLB"),
            ("PLB108", "DaemonSet purelb/lbnodeagent"),
            ("PLB109", "Service default/netbox"),
            ("PLB305", "ServiceGroup shop/far"),
        ]
    );
}

#[test]
fn codes_page_is_up_to_date() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/codes.md");
    let is_same = std::fs::read_to_string(page).unwrap() == kubectl_purelb::finding::render_codes_page();
    assert!(is_same, "docs/codes.md is out of date: make crds");
}
