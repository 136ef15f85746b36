//! The commands that list or summarize a cluster.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::{
    all_contexts, bgp, check, drain, events, history, ip, nodes, pools, status, version, vips,
};
use kubectl_purelb::migrate::plan::MigrationStrategy;
use kubectl_purelb::migrate::{pin, plan};
use kubectl_purelb::output::render::{OutputFormat, Report, TextStyle, render_as};
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{
    agent_status, assert_linear_in_vips, cluster_with, empty_cluster, healthy_cluster, render_table,
};

#[test]
fn status_summarizes_cluster() {
    let cluster = healthy_cluster();
    let report = status::summarize_cluster(&ClusterView::new(&cluster));
    assert!(report.is_settled());
    assert_eq!(
        render_table(&report),
        "purelb 0.1.0 in namespace purelb   all is well, but traffic is unchecked
  allocator   allocator-a is active (Lease renewed 2 s ago)
  agents      3/3 running, each sees 3 members
  VIPs        1 in use, 1 announced
  groups      default 1/9 ▇▇░░░░░░░░
  traffic     not available: cannot read the agent's state: no running Pod was found
  last move   10.0.0.1 c → a, 101 ms outage, 1m10s ago, owner unresponsive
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
            "{{kind: Service, metadata: {{name: {name}}}, spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, \
             ports: [{{port: {port}}}]{extra}}}, status: {{loadBalancer: {{ingress: [{{ip: {ip}}}]}}}}}}"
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

    let plan = plan::plan_migration(&view, &[], &BTreeSet::new());
    let steps: Vec<(String, MigrationStrategy)> = plan
        .steps
        .iter()
        .map(|step| {
            let names: Vec<&str> = step.services.keys().map(|key| key.name.as_str()).collect();
            (names.join(" "), step.strategy)
        })
        .collect();
    let expected = [
        ("fixed", MigrationStrategy::Release),
        ("one other", MigrationStrategy::Release),
        ("plain", MigrationStrategy::Overlap),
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
    let plan = plan::plan_migration(&view, &[], &named);
    assert_eq!((plan.steps.len(), plan.skipped.len()), (1, 0));
    assert!(plan.describe().contains("gets ANOTHER ADDRESS"), "{}", plan.describe());
}

#[test]
fn all_contexts_has_one_row_per_cluster() {
    let mut dead = healthy_cluster();
    dead.lease = None;
    let empty = ClusterSnapshot {
        has_crds: false,
        ..empty_cluster()
    };
    let mut snapshots = vec![
        ("prod".to_owned(), Ok(healthy_cluster())),
        ("edge".to_owned(), Ok(dead)),
        ("new".to_owned(), Ok(empty)),
    ];

    let summary = all_contexts::summarize_clusters(&snapshots);
    let output = render_table(&summary);
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(
        lines[..2],
        [
            "CONTEXT  VERSION  AGENTS  ANNOUNCED  PENDING  STATE",
            "prod     0.1.0    3/3     1/1        0        all is well, but traffic is unchecked",
        ]
    );
    assert!(
        lines[2].starts_with("edge     0.1.0    3/3     1/1        0        1 error, first PLB102 Lease"),
        "{output}"
    );
    assert_eq!(
        lines[3],
        "new      –        –       –          –        nothing is installed"
    );
    assert_eq!(summary.all_healthy(), Some(false));

    drop(snapshots.remove(1));
    assert_eq!(all_contexts::summarize_clusters(&snapshots).all_healthy(), Some(true));

    snapshots.push(("gone".to_owned(), Err(anyhow::anyhow!("connection refused"))));
    let summary = all_contexts::summarize_clusters(&snapshots);
    assert_eq!(summary.all_healthy(), None);
    assert!(render_table(&summary).ends_with("not reachable: connection refused\n"));
}

#[test]
fn ip_lists_addresses_by_interface() {
    let routed = [
        "{kind: ServiceGroup, metadata: {name: far, namespace: purelb}, \
         spec: {remote: {v4pool: {pool: 10.9.0.1-10.9.0.4, subnet: 10.9.0.0/24, aggregation: /32}}}}",
        "{kind: Service, metadata: {name: far}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, \
         ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 10.9.0.1}]}, conditions: [
            {type: purelb.io/Allocated, status: 'True', reason: Assigned, message: from pool far, \
                lastTransitionTime: '2026-01-01T11:00:00Z'},
            {type: purelb.io/Granted, status: 'True', reason: Remote, message: 10.9.0.1 from far, \
                lastTransitionTime: '2026-01-01T11:00:00Z'}]}}",
    ];
    let mut cluster = cluster_with(&routed);
    agent_status(&mut cluster, 0).routed = 1;
    let view = ClusterView::new(&cluster);
    let output = |target: Option<&str>| render_table(&ip::list_addresses(&view, target).unwrap());

    assert_eq!(
        output(Some("a")),
        "NODE  INTERFACE  ADDRESS        USED BY           SINCE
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
        "{kind: Service, metadata: {name: bad, annotations: {purelb.io/service-group: defualt}}, \
         spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 80}]}}",
    ]);
    let view = ClusterView::new(&cluster);

    let report = vips::list_vips(&view, &vips::VipFilter::default());
    assert_eq!(
        render_table(&report),
        "ADDRESS    SERVICE      STATE    GROUP    OWNER  STANDBY  SINCE
10.0.0.1   default/web  ok       default  a      c        1m10s
<pending>  default/bad  pending  defualt  –      –        –

default/bad: unknown pool \"defualt\"; existing groups: default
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
        "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: nowhere, namespace: purelb}, \
         spec: {local: {v4pool: {pool: 10.9.0.1-10.9.0.4, subnet: 10.9.0.0/24}}}}",
    ]);
    let view = ClusterView::new(&cluster);

    let report = pools::list_pools(&view, &pools::PoolsArgs::default());
    assert_eq!(
        render_table(&report),
        "GROUP    KIND   RANGE              USED  FREE  FULL            PENDING  SERVED BY  PROBLEM
default  local  10.0.0.1-10.0.0.9  1     8     ▇▇░░░░░░░░ 11%  0        3 nodes
nowhere  local  10.9.0.1-10.9.0.4  0     4     ░░░░░░░░░░ 0%   0        0 nodes    no node has 10.9.0.0/24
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
fn drain_fails_while_node_has_a_copy_of_a_vip() {
    for (name, nodes_with_address, address, is_complete) in [
        ("a copy", 1, "10.0.0.1", false),
        ("a service proxy's address", 3, "10.0.0.1", true),
        (
            "a service proxy's address, which a dead node lacks",
            2,
            "10.0.0.1",
            true,
        ),
        ("no Service's address", 1, "10.0.0.2", true),
    ] {
        let mut cluster = healthy_cluster();
        for lbnode in &mut cluster.lbnodes[..nodes_with_address] {
            lbnode.status.as_mut().unwrap().addresses.push(address.into());
        }
        if nodes_with_address == 2 {
            cluster.lbnodes[2].status.as_mut().unwrap().renewed = None;
        }

        let copies = drain::copied_vips(&ClusterView::new(&cluster), "a");
        let report = drain::DrainReport::new("a", true, (1, 0), std::time::Duration::ZERO).with_copies(copies);
        let text = render_table(&report);
        assert_eq!(report.is_complete(), is_complete, "{name}");
        assert_eq!(text.starts_with("a still has 10.0.0.1"), !is_complete, "{name}: {text}");
    }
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
fn events_and_moves_are_sorted_by_time() {
    let cluster = healthy_cluster();
    let view = ClusterView::new(&cluster);
    let output = render_table(&events::list_events(&view, None, "default", None));
    assert_eq!(
        output,
        "TIME            TYPE    REASON           OBJECT               MESSAGE
01-01 11:50:00  Normal  AddressAssigned  Service default/web  Assigned
01-01 11:58:50  Move    silent           Service default/web  10.0.0.1 c → a, 101 ms outage
"
    );

    let count = |target: Option<&str>, seconds| {
        let report = events::list_events(&view, target, "default", seconds);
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
        concat!(
            r#"{"time":"2026-01-01T08:00:00Z","ip":"10.0.0.1","what":"given","#,
            r#""service":"shop/old","group":"default","noticed":true}"#
        ),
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

TIME                 ADDRESS   EVENT     SERVICE      DETAILS
2026-01-01 08:00:00  10.0.0.1  assigned  shop/old     from default, noticed when the allocator started
2026-01-01 09:00:00  10.0.0.1  moved     shop/old     a → c, owner's agent gone
2026-01-01 10:00:00  10.0.0.1  released  shop/old
2026-01-01 11:00:00  10.0.0.1  assigned  default/web  from default
2026-01-01 11:58:50  10.0.0.1  moved     default/web  c → a, owner unresponsive, 101 ms outage

history since 2026-01-01 08:00:00, UTC
"
    );

    let web_history = output(Some("web"), None);
    assert!(
        !web_history.contains("shop/old") && web_history.contains("c → a, owner unresponsive"),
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
    let output = render_table(&pin::list_pins(&view, None));
    assert_eq!(
        output.lines().skip(1).collect::<Vec<_>>(),
        ["kubectl annotate --overwrite service/web --namespace=default purelb.io/addresses=10.0.0.1"]
    );
    assert!(json!(pin::list_pins(&view, None))["items"][0].get("kind").is_none());
    assert!(pin::list_pins(&view, Some("shop")).object_names().is_empty());
}

#[test]
fn pin_skips_services_that_request_an_address() {
    let mut cluster = healthy_cluster();
    cluster.services[0].spec.as_mut().unwrap().load_balancer_ip = Some("10.0.0.1".to_owned());
    let output = render_table(&pin::list_pins(&ClusterView::new(&cluster), None));
    assert!(!output.contains("web"), "{output}");

    cluster.services[0].spec.as_mut().unwrap().load_balancer_ip = Some("10.0.0.2".to_owned());
    let output = render_table(&pin::list_pins(&ClusterView::new(&cluster), None));
    assert!(!output.contains("kubectl annotate"), "{output}");
    assert!(
        output.contains("# default/web: it has 10.0.0.1, but requests"),
        "{output}"
    );
}

#[test]
fn pin_remarks_on_an_address_outside_the_groups() {
    let cluster = cluster_with(&["{kind: ServiceGroup, metadata: {name: default, namespace: purelb}, \
         spec: {local: {v4pool: {pool: 10.0.0.5-10.0.0.9, subnet: 10.0.0.0/16}}}}"]);
    let output = render_table(&pin::list_pins(&ClusterView::new(&cluster), None));
    assert!(
        output.contains("# default/web: 10.0.0.1 is not in any ServiceGroup"),
        "{output}"
    );
    assert!(output.contains("purelb.io/addresses=10.0.0.1"), "{output}");
}

#[test]
fn pin_remarks_on_a_disabled_group() {
    let cluster = cluster_with(&["{kind: ServiceGroup, metadata: {name: default, namespace: purelb}, \
         spec: {disabled: true, local: {v4pool: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}}}}"]);
    let output = render_table(&pin::list_pins(&ClusterView::new(&cluster), None));
    assert!(output.contains("10.0.0.1 is in a disabled ServiceGroup"), "{output}");
}

#[test]
fn missing_kubeconfig_names_its_cause_once() {
    let path = concat!(env!("CARGO_TARGET_TMPDIR"), "/no-such-kubeconfig");
    for arguments in [
        &["status"][..],
        &["status", "--all-contexts"],
        &["status", "--kubeconfig", path],
    ] {
        let mut command = std::process::Command::new(std::env::var("CARGO_BIN_EXE_kubectl-purelb").unwrap());
        let output = command.env_clear().env("KUBECONFIG", path).args(arguments).output();
        let message = String::from_utf8(output.unwrap().stderr).unwrap();
        assert_eq!(message.matches("No such file").count(), 1, "{message}");
        assert_eq!(message.matches(path).count(), 1, "{message}");
    }
}

#[test]
fn bgp_and_version_show_node_reports() {
    let mut cluster = healthy_cluster();
    assert_eq!(
        render_table(&bgp::list_sessions(&ClusterView::new(&cluster), None)),
        "no agent reports a BGP session\nno routing daemon: a, b, c\n"
    );

    agent_status(&mut cluster, 0).routing_daemon = Some(
        serde_json::from_value(
            serde_json::json!({"name": "BIRD", "sessions": [{"neighbor": "10.0.9.9", "state": "Active"}]}),
        )
        .unwrap(),
    );
    agent_status(&mut cluster, 0).routed = 1;
    agent_status(&mut cluster, 1).routed = 1;
    agent_status(&mut cluster, 2).routing_daemon = Some(crds::lbnode::RoutingDaemon::default());
    let view = ClusterView::new(&cluster);

    assert_eq!(
        render_table(&bgp::list_sessions(&view, None)),
        "NODE  DAEMON  NEIGHBOUR  STATE   BFD      SINCE  PREFIXES  LAST ERROR
a     BIRD    10.0.9.9   Active  unknown  –      –         –
no routing daemon: b
not checked, because their agents are too old: c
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
fn command_time_grows_linearly_with_vips() {
    assert_linear_in_vips(|cluster| {
        let view = ClusterView::new(cluster);
        let report = status::summarize_cluster(&view);
        let vips = vips::list_vips(&view, &vips::VipFilter::default());
        let checked = check::check_cluster(&view);

        assert!(report.is_healthy(), "{}", render_table(&report));
        assert_eq!(vips.object_names().len(), cluster.services.len());
        assert!(checked.is_healthy(false), "{}", render_table(&checked));
    });
}
