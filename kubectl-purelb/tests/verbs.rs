//! Each verb on clusters that are written down.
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
use kubectl_purelb::cluster::{Cluster, Other, Programs, Proxy, Unasked, class_served, recognise};
use kubectl_purelb::documents::Documents;
use kubectl_purelb::files::Files;
use kubectl_purelb::finding::{CODES, findings};
use kubectl_purelb::render::{Format, Ink, Report, render};
use kubectl_purelb::verb::moving::Way;
use kubectl_purelb::verb::{
    bgp, check, clusters, drain, events, explain, history, ip, moving, nodes, pin, pools, status, version, vips,
};
use kubectl_purelb::view::View;
use kubectl_purelb::{report, traffic};
use serde_json::{Value, json};
use world::{NOW, healthy, with};

fn text(report: &impl Report) -> String {
    render(report, Format::Table, Ink::default()).unwrap()
}

/// Code and object of what is found.
fn found(cluster: &Cluster) -> Vec<(&'static str, String)> {
    let found = findings(&View::of(cluster)).into_iter();
    found.map(|finding| (finding.code, finding.object)).collect()
}

fn sentence(cluster: &Cluster, code: &str) -> String {
    let found = findings(&View::of(cluster));
    let of_code = found.iter().find(|finding| finding.code == code);
    of_code
        .unwrap_or_else(|| panic!("{code} is not among {found:#?}"))
        .message
        .clone()
}

#[test]
fn nothing_is_wrong_with_a_healthy_cluster() {
    let cluster = healthy();
    assert_eq!(found(&cluster), []);
    let report = check::check(&View::of(&cluster));
    assert!(report.is_well(true));
    assert_eq!(
        text(&report),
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
fn status_is_a_cluster_on_a_few_lines() {
    let cluster = healthy();
    let report = status::status(&View::of(&cluster));
    assert!(report.is_settled());
    assert_eq!(
        text(&report),
        "purelb 0.1.0 in namespace purelb   all is well
  allocator   allocator-a is active (Lease renewed 2 s ago)
  agents      3/3 running, all receive 3
  addresses   1 in use, 1 announced
  groups      default 1/9 ▇▇░░░░░░░░
  last move   10.0.0.1 c → a, 101 ms away, 1m10s ago, silent
"
    );
    let mut dead = healthy();
    dead.lease = None;
    let report = status::status(&View::of(&dead));
    assert!(
        !report.is_settled() && report.trouble().starts_with("PLB102"),
        "{}",
        report.trouble()
    );
    // The allocator has not seen it yet, and nothing is wrong.
    let mut young = healthy();
    let mut service = young.services[0].clone();
    service.metadata.name = Some("young".into());
    service.metadata.creation_timestamp = Some(Time(young.now));
    (service.metadata.annotations, service.status) = (None, None);
    young.services.push(service);
    let report = status::status(&View::of(&young));
    assert!(report.is_well() && !report.is_settled(), "{report:?}");
    assert!(report.trouble().ends_with("1 Service waiting"), "{}", report.trouble());
}

#[test]
fn services_of_another_load_balancer_move_each_by_its_way() {
    let service = |name: &str, ip: &str, port: u16, more: &str| {
        format!(
            "{{kind: Service, metadata: {{name: {name}}}, spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{{port: {port}}}]{more}}}, status: {{loadBalancer: {{ingress: [{{ip: {ip}}}]}}}}}}"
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
    let cluster = with(&objects.each_ref().map(String::as_str));
    let view = View::of(&cluster);
    let plan = moving::plan(&view, &[], &BTreeSet::new());
    let steps: Vec<(String, Way)> = plan
        .steps
        .iter()
        .map(|step| {
            let names: Vec<&str> = step.services.keys().map(|key| key.name.as_str()).collect();
            (names.join(" "), step.way)
        })
        .collect();
    let expected = [
        ("fixed", Way::Release),
        ("one other", Way::Release),
        ("plain", Way::Overlap),
    ];
    assert_eq!(steps, expected.map(|(names, way)| (names.to_owned(), way)));
    let fixed = plan.steps[0].services.values().next().unwrap();
    assert_eq!(fixed["purelb.io/addresses"], "10.0.0.5");
    assert_eq!(fixed["purelb.io/allocated-by"], "PureLB");
    let shown = plan.text();
    for part in [
        "default/plain keeps 10.0.0.4. Both load balancers announce it",
        "default/fixed keeps 10.0.0.5 and gets the class purelb.io/purelb",
        "not moved: Service default/node: it uses the nodes' own addresses",
        "not moved: Service default/outside: no ServiceGroup contains 10.7.0.1",
    ] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    assert!(
        !shown.contains("default/web") && !shown.contains("default/new"),
        "{shown}"
    );
    // A user who names the Service accepts another address.
    let named = BTreeSet::from([crds::ServiceKey::new("default", "node")]);
    let plan = moving::plan(&view, &[], &named);
    assert_eq!((plan.steps.len(), plan.left.len()), (1, 0));
    assert!(plan.text().contains("gets ANOTHER ADDRESS"), "{}", plan.text());
}

#[test]
fn what_is_connected_to_is_what_clients_may_connect_to() {
    let cluster = with(&[
        "{kind: Service, metadata: {name: udp}, spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 53, protocol: UDP}]}}",
    ]);
    let targets = traffic::targets(&View::of(&cluster));
    let names: Vec<(String, String)> = targets
        .iter()
        .map(|(to, key)| (to.to_string(), key.to_string()))
        .collect();
    assert_eq!(names, [("10.0.0.1:80".to_owned(), "default/web".to_owned())]);
    let mut empty = healthy();
    empty.slices.clear();
    assert!(traffic::targets(&View::of(&empty)).is_empty());
}

#[test]
fn each_cluster_of_a_kubeconfig_has_a_line() {
    let mut dead = healthy();
    dead.lease = None;
    let empty = Cluster {
        has_kinds: false,
        ..Cluster::default()
    };
    let mut read = vec![
        ("prod".to_owned(), Ok(healthy())),
        ("edge".to_owned(), Ok(dead)),
        ("new".to_owned(), Ok(empty)),
    ];
    let seen = clusters::clusters(&read);
    let shown = text(&seen);
    let lines: Vec<&str> = shown.lines().collect();
    assert_eq!(
        lines[..2],
        [
            "CONTEXT  VERSION  AGENTS  ANNOUNCED  WAIT  STATE",
            "prod     0.1.0    3/3     1/1        0     all is well",
        ]
    );
    assert!(
        lines[2].starts_with("edge     0.1.0    3/3     1/1        0     1 error, first PLB102 Lease"),
        "{shown}"
    );
    assert_eq!(
        lines[3],
        "new      –        –       –          –     nothing is installed"
    );
    assert_eq!(seen.are_well(), Some(false));
    drop(read.remove(1));
    assert_eq!(clusters::clusters(&read).are_well(), Some(true));
    read.push(("gone".to_owned(), Err(anyhow::anyhow!("connection refused"))));
    let seen = clusters::clusters(&read);
    assert_eq!(seen.are_well(), None);
    assert!(text(&seen).ends_with("not reachable: connection refused\n"));
}

#[test]
fn ip_shows_what_is_on_the_nodes_interfaces() {
    let routed = [
        "{kind: ServiceGroup, metadata: {name: far, namespace: purelb}, spec: {remote: {v4pool: {pool: 10.9.0.1-10.9.0.4, subnet: 10.9.0.0/24, aggregation: /32}}}}",
        "{kind: Service, metadata: {name: far}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 10.9.0.1}]}, conditions: [
            {type: purelb.io/Allocated, status: 'True', reason: Assigned, message: from pool far, lastTransitionTime: '2026-01-01T11:00:00Z'},
            {type: purelb.io/Granted, status: 'True', reason: Remote, message: 10.9.0.1 from far, lastTransitionTime: '2026-01-01T11:00:00Z'}]}}",
    ];
    let mut cluster = with(&routed);
    said(&mut cluster, 0).routed = 1;
    let view = View::of(&cluster);
    let shown = |word: Option<&str>| text(&ip::ip(&view, word).unwrap());
    assert_eq!(
        shown(Some("a")),
        "NODE  INTERFACE  ADDRESS        WHOSE             SINCE
a     eth0       10.0.0.101/16  the node          –
a     eth0       10.0.0.1       default/web       1m10s
a     kube-lb0   1 address      Services, routed  –
"
    );
    assert_eq!(shown(None).lines().count(), 6);
    assert!(shown(Some("10.0.0.1")).contains("a     eth0       10.0.0.1  default/web  1m10s"));
    assert!(shown(Some("10.9.0.1")).contains("a     kube-lb0   10.9.0.1  default/far  –"));
    assert_eq!(shown(Some("10.0.0.7")), "no node reports this address\n");
    assert!(ip::ip(&view, Some("x")).is_err());
}

#[test]
fn vips_say_who_has_an_address_and_who_is_next() {
    let cluster = with(&[
        "{kind: Service, metadata: {name: bad, annotations: {purelb.io/service-group: defualt}}, spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 80}]}}",
    ]);
    let view = View::of(&cluster);
    let all = vips::vips(&view, &vips::Filter::default());
    assert_eq!(
        text(&all),
        "ADDRESS    SERVICE      GROUP    OWNER  STANDBY  SINCE  STATE
10.0.0.1   default/web  default  a      c        1m10s  ok
<pending>  default/bad  defualt  –      –        –      unknown pool \"defualt\": the ServiceGroups are default
"
    );
    let of = |filter: vips::Filter| vips::vips(&view, &filter).names();
    let problems = vips::Filter {
        problems: true,
        ..vips::Filter::default()
    };
    assert_eq!(of(problems), ["default/bad"]);
    let node = |node: &str| vips::Filter {
        node: Some(node.to_owned()),
        ..vips::Filter::default()
    };
    assert_eq!((of(node("a")), of(node("c")).len()), (vec!["10.0.0.1".to_owned()], 0));
}

#[test]
fn pools_show_how_full_they_are_and_who_serves_them() {
    let cluster = with(&[
        "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: nowhere, namespace: purelb}, spec: {local: {v4pool: {pool: 10.9.0.1-10.9.0.4, subnet: 10.9.0.0/24}}}}",
    ]);
    let view = View::of(&cluster);
    let report = pools::pools(&view, &pools::Options::default());
    assert_eq!(
        text(&report),
        "GROUP    KIND   RANGE              USED  FREE  FULL            WAIT  SERVED BY  PROBLEM
default  local  10.0.0.1-10.0.0.9  1     8     ▇▇░░░░░░░░ 11%  0     3 nodes
nowhere  local  10.9.0.1-10.9.0.4  0     4     ░░░░░░░░░░ 0%   0     0 nodes    no node has 10.9.0.0/24
"
    );
    let options = pools::Options {
        group: Some("default".to_owned()),
        map: true,
        free: true,
        services: true,
        ..pools::Options::default()
    };
    let shown = text(&pools::pools(&view, &options));
    assert!(shown.contains("10.0.0.1  █········\n"), "{shown}");
    assert!(shown.contains("default next free: 10.0.0.2 10.0.0.3"), "{shown}");
    assert!(shown.contains("10.0.0.1  default/web\n"), "{shown}");
}

#[test]
fn a_drain_is_simulated_by_the_election_itself() {
    let cluster = healthy();
    let view = View::of(&cluster);
    let report = text(&nodes::nodes(&view, None, Some("a")).unwrap());
    assert!(
        report.ends_with("\nif a fails:\n  10.0.0.1 → c\n  all its addresses remain announced\n"),
        "{report}"
    );
    let report = text(&nodes::nodes(&view, None, Some("c")).unwrap());
    assert!(
        report.ends_with("\nif c fails:\n  all its addresses remain announced\n"),
        "{report}"
    );
    assert!(
        nodes::nodes(&view, None, Some("x"))
            .unwrap_err()
            .to_string()
            .contains("The nodes are a, b, c")
    );
    let mut alone = healthy();
    alone
        .lbnodes
        .retain(|lbnode| lbnode.metadata.name.as_deref() == Some("a"));
    let report = text(&nodes::nodes(&View::of(&alone), None, Some("a")).unwrap());
    assert!(
        report.contains("no node announces 10.0.0.1: no node can announce addresses"),
        "{report}"
    );
}

#[test]
fn nodes_that_ignore_the_label_are_not_excluded_and_cannot_be_drained() {
    for ignores in [false, true] {
        let mut cluster = healthy();
        let label = (drain::LABEL.to_owned(), String::new());
        cluster.nodes[0].metadata.labels.get_or_insert_default().extend([label]);
        cluster.agents[0].spec.ignore_exclude_label = Some(ignores);
        let view = View::of(&cluster);
        assert_eq!(view.agents["a"].is_excluded, !ignores);
        let refusal = drain::check(&view, "a").err().map(|error| error.to_string());
        assert_eq!(refusal.is_some(), ignores, "{refusal:?}");
        assert!(refusal.is_none_or(|why| why.contains("LBNodeAgent purelb/default has ignoreExcludeLabel")));
    }
}

#[test]
fn explain_says_that_kube_proxy_of_the_owner_is_dead() {
    for (node, is_owner) in [(0, true), (1, false)] {
        let mut cluster = healthy();
        said(&mut cluster, node).problem = Some(decisions::placement::problem::Ailment::Silent.sentence("a", 10256));
        let all = explain::All::from(explain::explain(&View::of(&cluster), "web", "default").unwrap());
        let text = text(&all);
        assert_eq!(text.contains("PLB214"), is_owner, "{text}");
        assert_eq!(all.is_well(), !is_owner);
    }
}

/// Adds the programs' state, from YAML.
fn programs(cluster: &mut Cluster) {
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
    let out = agent("node: c\ninterfaces: [{name: eth1, subnets: [10.0.0.103/16], whyNot: it is down}]");
    for state in [owner, standby, out] {
        cluster.programs.agents.insert(state.node.clone(), state);
    }
    let leader = "instance: allocator-a
leads: true
changes: [{time: '2026-01-01T11:40:00Z', ip: 10.0.0.7, service: default/old, what: taken}]";
    let leader = serde_saphyr::from_str(leader).unwrap();
    cluster.programs.allocators.insert("allocator-a".to_owned(), leader);
}

#[test]
fn what_only_the_programs_know_is_shown_where_they_were_asked() {
    let mut cluster = healthy();
    // c has lost its interface, and says so in its LBNode.
    said(&mut cluster, 2).interfaces.clear();
    let without = text(&explain::All::from(
        explain::explain(&View::of(&cluster), "web", "default").unwrap(),
    ));
    assert!(
        without.contains("standby b\n") && without.contains("c (it does not have the subnet)"),
        "{without}"
    );
    programs(&mut cluster);
    let view = View::of(&cluster);
    let with = text(&explain::All::from(explain::explain(&view, "web", "default").unwrap()));
    for part in [
        "standby b, which has watched a for 4m: its agent answers",
        "c (eth1 has the subnet, and it is down)",
        "01-01 09:00:00 handed-over 10.0.0.1 b → a",
    ] {
        assert!(with.contains(part), "{part}: {with}");
    }
    let wide = |report: &str| report.split_whitespace().collect::<Vec<_>>().join(" ");
    let ink = Ink {
        is_wide: true,
        ..Ink::default()
    };
    let shown = wide(&vips::vips(&view, &vips::Filter::default()).text(ink));
    assert!(
        shown.contains("10.0.0.1 default/web default a b 1m10s 2026-01-01T11:56:00Z eth0"),
        "{shown}"
    );
    let shown = wide(&nodes::nodes(&view, None, None).unwrap().text(ink));
    assert!(shown.contains("1/1 answer 2026-01-01T10:00:00Z 0.1.0"), "{shown}");
    assert!(shown.ends_with("c announces nothing on eth1: it is down"), "{shown}");
    let shown = text(&events::events(&view, Some("10.0.0.7"), "default", None).unwrap());
    assert!(
        shown.contains("Service default/old") && shown.contains("is no longer assigned to it"),
        "{shown}"
    );

    // Missing rights are reported once.
    cluster.programs = Programs::default();
    let why = "you may not get pods/proxy in namespace purelb".to_owned();
    let pods = ["a", "b", "c", "d"].map(|pod| format!("lbnodeagent-{pod}"));
    cluster.programs.silent.insert(why, pods.into());
    let shown = text(&explain::All::from(
        explain::explain(&View::of(&cluster), "web", "default").unwrap(),
    ));
    let expected = "? not asked: the state of lbnodeagent-a, lbnodeagent-b, lbnodeagent-c, 1 more: you may not get pods/proxy in namespace purelb\n";
    assert!(shown.ends_with(expected), "{shown}");
}

#[test]
fn a_report_has_what_the_verbs_say_and_the_objects_they_go_by() {
    let mut cluster = healthy();
    programs(&mut cluster);
    let files = report::files(&View::of(&cluster), "default").unwrap();
    let of = |path: &str| {
        files
            .iter()
            .find(|file| file.path == path)
            .map(|file| file.text.as_str())
    };
    assert!(of("check.txt").unwrap().ends_with("all is well\n"));
    assert!(of("objects/services.yaml").unwrap().contains("name: web"));
    assert!(of("state/agent-a.yaml").unwrap().contains("standby: b"));
    assert!(of("state/allocator-a.yaml").unwrap().contains("leads: true"));
}

#[test]
fn explain_says_what_was_asked_given_and_announced() {
    let cluster = healthy();
    let view = View::of(&cluster);
    let all = explain::All::from(explain::explain(&view, "web", "default").unwrap());
    assert!(all.is_well());
    assert_eq!(
        text(&all),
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
        let said = text(&explain::All::from(explain::explain(&view, address, "x").unwrap()));
        assert!(said.starts_with(expected), "{said}");
    }
    let error = explain::explain(&view, "web", "shop").unwrap_err().to_string();
    assert_eq!(error, "there is no Service shop/web. Did you mean default/web?");
}

/// Each case adds objects to a healthy cluster. It expects codes, and a part of the first finding's message.
#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn objects_that_are_wrong_are_named_with_the_way_out() {
    let service = |name: &str, more: &str, annotations: &str| {
        format!(
            "{{kind: Service, metadata: {{name: {name}, creationTimestamp: '2026-01-01T11:00:00Z', annotations: {{{annotations}}}}}, spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{{port: 80}}]{more}}}}}"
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
        let cluster = with(&objects);
        let codes: BTreeSet<&str> = found(&cluster).into_iter().map(|(code, _)| code).collect();
        assert_eq!(codes, expected.iter().copied().collect(), "{name}");
        let sentence = sentence(&cluster, expected[0]);
        assert!(sentence.contains(part), "{name}: {sentence}");
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn what_agents_and_the_allocator_do_not_do_is_named() {
    type Change = fn(&mut Cluster);
    let cases: [(&str, Change, &str, &str); 20] = [
        (
            "no definitions",
            |cluster| cluster.has_kinds = false,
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
            |cluster| said(cluster, 2).renewed = None,
            "PLB104",
            "no agent has reported",
        ),
        (
            "one that stopped",
            |cluster| said(cluster, 2).withdrawn = true,
            "PLB104",
            "has stopped",
        ),
        (
            "two versions",
            |cluster| said(cluster, 0).version = "0.2.0".to_owned(),
            "PLB105",
            "0.1.0 and 0.2.0",
        ),
        (
            "another load balancer",
            |cluster| {
                cluster.others.push(Other {
                    name: "MetalLB",
                    by: "DaemonSet metallb-system/speaker".to_owned(),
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
                cluster.others.push(Other {
                    name: "MetalLB",
                    by: "DaemonSet metallb-system/speaker".to_owned(),
                    advice: "give it --lb-class",
                    class: Some("purelb.io/purelb".to_owned()),
                });
            },
            "PLB106",
            "MetalLB (DaemonSet metallb-system/speaker) serves the class purelb.io/purelb, too",
        ),
        (
            "an old Kubernetes",
            |cluster| cluster.version = Some("v1.30.9".to_owned()),
            "PLB107",
            "1.31 is the oldest",
        ),
        (
            "one that hears nobody",
            |cluster| said(cluster, 1).members = 1,
            "PLB201",
            "b receives gossip from no other agent, and 3 agents are running",
        ),
        (
            "no LBNodeAgent",
            |cluster| cluster.agents.clear(),
            "PLB202",
            "there is no LBNodeAgent",
        ),
        (
            "a node's problem",
            |cluster| said(cluster, 0).problem = Some("localInterface \"^bond\" matches no interface".to_owned()),
            "PLB206",
            "^bond",
        ),
        (
            "a port that is closed",
            |cluster| {
                said(cluster, 0).problem = Some(format!(
                    "the agent does not {}: b",
                    decisions::placement::problem::CLOSED_PORT
                ));
            },
            "PLB213",
            "UDP port 7935",
        ),
        (
            "a port filter that the kernel refuses",
            |cluster| said(cluster, 0).problem = Some(decisions::placement::problem::OPEN_PORTS.to_owned()),
            "PLB219",
            "all ports of this node are open",
        ),
        (
            "two problems, of which one is that kube-proxy is dead",
            |cluster| {
                let proxy = decisions::placement::problem::Ailment::Silent.sentence("a", 10256);
                let problems = ["localInterface \"^bond\" matches no interface".to_owned(), proxy];
                said(cluster, 0).problem = crds::lbnode::join_problems(problems);
            },
            "PLB214",
            "kube-proxy of this node no longer answers on port 10256",
        ),
        (
            "a switch that prevents forwarding",
            |cluster| {
                let reason = crds::lbnode::ForwardingReason::DscpRewritten;
                said(cluster, 0).forwarding = Some(crds::lbnode::ForwardingStatus::inactive(reason, "another DSCP"));
            },
            "PLB215",
            "forwarding is off: another DSCP",
        ),
        (
            "a session that is down",
            |cluster| {
                said(cluster, 0).routing_daemon = Some(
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
                cluster.proxy = Some(Proxy {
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
        let mut cluster = healthy();
        change(&mut cluster);
        let sentence = sentence(&cluster, code);
        assert!(sentence.contains(part), "{name}: {sentence}");
    }
}

/// The other states in which users find their clusters: objects that differ from a healthy cluster's, what the agents say, the code that names
/// the cause, and a part of its sentence.
#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn the_cause_is_named_where_all_looks_well() {
    type Change = fn(&mut Cluster);
    const SAME: Change = |_| {};
    let service = |name: &str, spec: &str, annotations: &str, status: &str| {
        format!(
            "{{kind: Service, metadata: {{name: {name}, creationTimestamp: '2026-01-01T11:00:00Z', annotations: {{{annotations}}}}}, spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{{port: 80}}]{spec}}}, status: {{{status}}}}}"
        )
    };
    let has = |ip: &str, group: &str, way: &str| {
        format!(
            "loadBalancer: {{ingress: [{{ip: {ip}}}]}}, conditions: [{{type: purelb.io/Allocated, status: 'True', reason: Assigned, message: from pool {group}, lastTransitionTime: '2026-01-01T11:00:00Z'}}, {{type: purelb.io/Granted, status: 'True', reason: {way}, message: {ip} from {group}, lastTransitionTime: '2026-01-01T11:00:00Z'}}]"
        )
    };
    let group = |name: &str, version: &str, spec: &str| {
        format!(
            "{{apiVersion: purelb.io/{version}, kind: ServiceGroup, metadata: {{name: {name}, namespace: purelb, creationTimestamp: '2026-01-01T10:00:00Z'}}, spec: {spec}}}"
        )
    };
    let pool = |pool: &str| format!("{{local: {{v4pool: {{pool: {pool}, subnet: 10.0.0.0/16}}}}}}");
    let far = "{remote: {v4pool: {pool: 10.9.0.1-10.9.0.4, subnet: 10.9.0.0/24, aggregation: /32}}}";
    let unadvertised: Change = |cluster| {
        for number in 0..3 {
            said(cluster, number).routed = 1;
            said(cluster, number).unadvertised = vec![crds::lbnode::Unannounced {
                ip: "10.9.0.1".to_owned(),
                reason: "NotAdvertised".to_owned(),
                message: "BIRD has no session that is established".to_owned(),
            }];
        }
    };
    let cases: Vec<(&str, Vec<String>, Change, &str, &str)> = vec![
        (
            "an image that cannot be pulled",
            vec!["{kind: Pod, metadata: {name: allocator-a, namespace: purelb, labels: {component: allocator}}, spec: {containers: []}, status: {containerStatuses: [
                {name: allocator, image: x, imageID: '', ready: false, restartCount: 0, state: {waiting: {reason: ImagePullBackOff, message: no such image}}}]}}".to_owned()],
            SAME,
            "PLB103",
            "ImagePullBackOff: no such image",
        ),
        (
            "the only LBNodeAgent is for other nodes",
            vec!["{kind: LBNodeAgent, metadata: {name: default, namespace: purelb}, spec: {local: {}, nodeSelector: {matchLabels: {rack: x}}}}".to_owned()],
            SAME,
            "PLB203",
            "no LBNodeAgent applies to this node",
        ),
        (
            "every node is excluded",
            vec![],
            |cluster| {
                for number in 0..3 {
                    let label = ("node.kubernetes.io/exclude-from-external-load-balancers".to_owned(), String::new());
                    cluster.nodes[number].metadata.labels.get_or_insert_default().extend([label]);
                    said(cluster, number).withdrawn = true;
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
                said(cluster, 0).routing_daemon = Some(serde_json::from_value(daemon).unwrap());
            },
            "PLB210",
            "BIRD on this node does not answer the agent: Connection refused",
        ),
        (
            "a full group",
            vec![group("default", "v2", &pool("10.0.0.1"))],
            SAME,
            "PLB304",
            "the next Service will wait",
        ),
        (
            "one that waits for a full group",
            vec![group("default", "v2", &pool("10.0.0.1")), service("s", "", "", "")],
            SAME,
            "PLB412",
            "default/web",
        ),
        (
            "a routed address and no routing daemon",
            vec![
                group("far", "v2", far),
                service("s", "", "purelb.io/service-group: far", &has("10.9.0.1", "far", "Remote")),
            ],
            SAME,
            "PLB306",
            "no agent finds a routing daemon on its node",
        ),
        (
            "a group that was edited while Services had its addresses",
            vec![group("default", "v2", &pool("10.0.0.5-10.0.0.9"))],
            SAME,
            "PLB307",
            "1 Service keeps an address outside of its ranges (10.0.0.1 default/web)",
        ),
        (
            "foreign hosts in a pool",
            vec!["{kind: ServiceGroup, metadata: {name: default, namespace: purelb, creationTimestamp: '2026-01-01T10:00:00Z'}, spec: {local: {v4pool: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}}}, status: {conditions: [
                {type: ForeignHosts, status: 'True', reason: Found, message: the host 02:00:00:00:00:01 has 10.0.0.7, lastTransitionTime: '2026-01-01T11:00:00Z'}]}}".to_owned()],
            SAME,
            "PLB309",
            "02:00:00:00:00:01 has 10.0.0.7",
        ),
        (
            "a namespace with two groups of its own",
            vec![
                group("one", "v2", "{namespaces: [default], local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}"),
                group("two", "v2", "{namespaces: [default], local: {v4pool: {pool: 10.0.1.2, subnet: 10.0.0.0/16}}}"),
            ],
            SAME,
            "PLB310",
            "use \"default\"",
        ),
        (
            "both families required of a group that has one",
            vec![service("s", ", ipFamilyPolicy: RequireDualStack, ipFamilies: [IPv4, IPv6], clusterIPs: [10.96.0.9, 'fd00::9']", "", "")],
            SAME,
            "PLB413",
            "IPv6",
        ),
        (
            "both families preferred of a group that has one",
            vec![service("web", ", ipFamilyPolicy: PreferDualStack, ipFamilies: [IPv4, IPv6], clusterIPs: [10.96.0.9, 'fd00::9']", "",
                &has("10.0.0.1", "default", "Local").replace("reason: Assigned", "reason: Incomplete"))],
            SAME,
            "PLB422",
            "has only some of the addresses that it asks for",
        ),
        (
            "a group that is for other namespaces",
            vec![
                group("shops", "v2", "{namespaces: [shop], enforceNamespaces: true, local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}"),
                service("s", "", "purelb.io/service-group: shops", ""),
            ],
            SAME,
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
            SAME,
            "PLB417",
            "ipam does not answer",
        ),
        (
            "an address of each pool, and shared ones",
            vec![service("s", "", "purelb.io/multi-pool: 'true', purelb.io/allow-shared-ip: x", "")],
            SAME,
            "PLB418",
            "multi-pool",
        ),
        (
            "an address that no router hears of",
            vec![group("far", "v2", far), service("s", "", "purelb.io/service-group: far", &has("10.9.0.1", "far", "Remote"))],
            unadvertised,
            "PLB432",
            "BIRD has no session",
        ),
        (
            "one that some nodes do not advertise",
            vec![group("far", "v2", far), service("s", "", "purelb.io/service-group: far", &has("10.9.0.1", "far", "Remote"))],
            |cluster| {
                said(cluster, 1).routed = 1;
                said(cluster, 0).routed = 1;
                said(cluster, 0).unadvertised = vec![crds::lbnode::Unannounced {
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
    let mut wrong = Vec::new();
    for (name, objects, change, code, part) in cases {
        let objects: Vec<&str> = objects.iter().map(String::as_str).collect();
        let mut cluster = with(&objects);
        change(&mut cluster);
        let found = findings(&View::of(&cluster));
        if !found
            .iter()
            .any(|finding| finding.code == code && finding.message.contains(part))
        {
            wrong.push((name, found));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn said(cluster: &mut Cluster, number: usize) -> &mut crds::LBNodeStatus {
    cluster.lbnodes[number].status.as_mut().unwrap()
}

#[test]
fn why_nobody_announces_is_what_the_nodes_say() {
    let unannounced = |reason: &str, why: &str| {
        let mut cluster = healthy();
        for number in 0..3 {
            said(&mut cluster, number).announcing.clear();
        }
        said(&mut cluster, 0).unannounced = vec![crds::lbnode::Unannounced {
            ip: "10.0.0.1".to_owned(),
            reason: reason.to_owned(),
            message: why.to_owned(),
        }];
        cluster
    };
    let cluster = unannounced("NoEndpoint", "no endpoint; start a Pod");
    assert_eq!(
        sentence(&cluster, "PLB430"),
        "no node announces 10.0.0.1: no endpoint; start a Pod"
    );
    let mut cluster = healthy();
    for number in 0..3 {
        said(&mut cluster, number).announcing.clear();
    }
    said(&mut cluster, 0).conflicts = vec![crds::lbnode::Found {
        ip: "10.0.0.1".to_owned(),
        mac: "02:00:00:00:00:01".to_owned(),
        interface: "eth0".to_owned(),
    }];
    assert!(sentence(&cluster, "PLB431").contains("the host 02:00:00:00:00:01 has it already"));
    let map = pools::Options {
        map: true,
        ..pools::Options::default()
    };
    let shown = text(&pools::pools(&View::of(&cluster), &map));
    assert!(shown.contains("▒········"), "{shown}");
    // The allocator uses the last report until another node reports.
    let mut cluster = healthy();
    said(&mut cluster, 0).announcing.clear();
    assert!(sentence(&cluster, "PLB430").contains("no node reports that it announces it, and a did last"));
    // An agent that is silent may be dead, and with it what it announced.
    let mut cluster = healthy();
    said(&mut cluster, 0).renewed = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(
        "2026-01-01T11:50:00Z".parse().unwrap(),
    ));
    assert!(sentence(&cluster, "PLB434").contains("a announced 10.0.0.1 last, and its agent has not reported for 10m"));
}

#[test]
fn another_controllers_address_is_told_whether_it_wrote_over_ours_or_not() {
    let other = "{kind: Service, metadata: {name: web, creationTimestamp: '2026-01-01T11:00:00Z'}, spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 80}]},
        status: {loadBalancer: {ingress: [{ip: 192.168.1.77}]}CONDITIONS}}";
    let granted = ", conditions: [{type: purelb.io/Granted, status: 'True', reason: Local, message: 10.0.0.1 from default, lastTransitionTime: '2026-01-01T11:00:00Z'}]";
    let cluster = with(&[&other.replace("CONDITIONS", granted)]);
    assert!(
        sentence(&cluster, "PLB419")
            .contains("another controller wrote 192.168.1.77 into its status, where 10.0.0.1 was")
    );
    let cluster = with(&[&other.replace("CONDITIONS", "")]);
    assert!(sentence(&cluster, "PLB421").contains("192.168.1.77"));
}

#[test]
fn what_may_not_be_read_is_said_and_nothing_is_made_of_it() {
    let mut cluster = healthy();
    cluster.lbnodes.clear();
    cluster.lease = None;
    for what in ["lbnodes", "leases"] {
        cluster.unasked.push(Unasked {
            what: what.to_owned(),
            why: "forbidden".to_owned(),
        });
    }
    let codes: Vec<&str> = found(&cluster).into_iter().map(|(code, _)| code).collect();
    assert_eq!(codes, Vec::<&str>::new());
    let shown = text(&check::check(&View::of(&cluster)));
    assert!(shown.contains("? not asked: lbnodes: forbidden\n"), "{shown}");
    // The condition says who announces, where the nodes may not be asked.
    let shown = text(&vips::vips(&View::of(&cluster), &vips::Filter::default()));
    assert!(shown.contains("10.0.0.1  default/web  default  a "), "{shown}");
}

#[test]
fn objects_that_are_not_applied_are_judged_as_if_they_were() {
    let cluster = healthy();
    let judged = |text_: &str| {
        let files = Files::from_documents(&Documents::from_text(text_).unwrap());
        let report = check::of_files(&View::of(&cluster), &files, "default");
        report
            .findings()
            .iter()
            .map(|finding| (finding.code, finding.object.clone()))
            .collect::<Vec<_>>()
    };
    let group = "apiVersion: purelb.io/v2\nkind: ServiceGroup\nmetadata: {name: g, namespace: purelb}\nspec: {local: {v4pool: {pool: 10.0.0.5, subnet: 10.0.0.0/16}}}\n";
    assert_eq!(judged(group), [("PLB302", "ServiceGroup purelb/g".to_owned())]);
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: s, annotations: {purelb.io/service-group: nosuch}}\nspec: {type: LoadBalancer, ports: [{port: 80}]}\n";
    let both = format!("{group}---\n{service}---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: x}}\n");
    assert_eq!(
        judged(&both),
        [
            ("PLB302", "ServiceGroup purelb/g".to_owned()),
            ("PLB410", "Service default/s".to_owned())
        ]
    );
    let fine = "apiVersion: v1\nkind: Service\nmetadata: {name: s}\nspec: {type: LoadBalancer, ports: [{port: 80}]}\n";
    assert_eq!(judged(fine), []);
}

#[test]
fn events_and_moves_stand_in_the_order_of_time() {
    let cluster = healthy();
    let view = View::of(&cluster);
    let shown = text(&events::events(&view, None, "default", None).unwrap());
    assert_eq!(
        shown,
        "TIME            KIND    REASON           OBJECT               WHAT
01-01 11:50:00  Normal  AddressAssigned  Service default/web  Assigned
01-01 11:58:50  Move    silent           Service default/web  10.0.0.1 c → a, 101 ms away
"
    );
    let count = |what: Option<&str>, seconds| {
        let report = events::events(&view, what, "default", seconds).unwrap();
        report.names().len()
    };
    assert_eq!(count(Some("web"), None), 2);
    assert_eq!(count(Some("web"), Some(120)), 1);
    assert_eq!(count(Some("10.0.0.1"), None), 1);
    assert_eq!(count(Some("10.0.0.10"), None), 0);
    assert_eq!(count(Some("other"), None), 0);
}

#[test]
fn the_history_says_who_had_which_address_when() {
    let mut cluster = healthy();
    let text_ = [
        r#"{"time":"2026-01-01T08:00:00Z","ip":"10.0.0.1","what":"given","service":"shop/old","group":"default","noticed":true}"#,
        r#"{"time":"2026-01-01T10:00:00Z","ip":"10.0.0.1","what":"taken","service":"shop/old"}"#,
        r#"{"time":"2026-01-01T11:00:00Z","ip":"10.0.0.1","what":"given","service":"default/web","group":"default"}"#,
        r#"{"time":"2026-01-01T09:00:00Z","ip":"10.0.0.1","what":"moved","from":"a","to":"c","cause":"departed"}"#,
        r#"{"time":"2026-01-01T09:30:00Z","ip":"10.0.0.2","what":"taken","service":"shop/other","noticed":true}"#,
    ];
    cluster.history = decisions::allocation::history::entries(&text_.join("\n")).collect();
    let view = View::of(&cluster);
    let shown = |word: Option<&str>, seconds| text(&history::history(&view, word, "default", seconds));
    assert_eq!(
        shown(Some("10.0.0.1"), None),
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
    let of_web = shown(Some("web"), None);
    assert!(
        !of_web.contains("shop/old") && of_web.contains("c → a, silent"),
        "{of_web}"
    );
    assert!(shown(Some("shop/other"), None).contains("before  2026-01-01 09:30:00"));
    assert!(!shown(None, Some(1_800)).contains("given"));
    assert!(shown(Some("shop/nobody"), None).starts_with("no history"));
    // Where nothing is kept, what the cluster says now is shown.
    let cluster = healthy();
    let view = View::of(&cluster);
    let shown = text(&history::history(&view, Some("10.0.0.1"), "default", None));
    assert!(shown.contains("10.0.0.1  default/web  before  now"), "{shown}");
}

#[test]
fn pins_are_commands_and_no_objects_to_apply() {
    let cluster = healthy();
    let view = View::of(&cluster);
    let shown = text(&pin::pin(&view, None));
    assert_eq!(
        shown.lines().skip(1).collect::<Vec<_>>(),
        ["kubectl annotate --overwrite service/web --namespace=default purelb.io/addresses=10.0.0.1"]
    );
    assert!(json!(pin::pin(&view, None))["items"][0].get("kind").is_none());
    assert!(pin::pin(&view, Some("shop")).names().is_empty());
}

#[test]
fn verbs_know_pools_that_follow_the_prefix() {
    let group = |status: &str| {
        format!(
            "{{kind: ServiceGroup, metadata: {{name: six, namespace: purelb}}, spec: {{local: {{v6pool: {{pool: '::1:0/112'}}}}}}, status: {status}}}"
        )
    };
    assert!(sentence(&with(&[&group("{}")]), "PLB301").contains("its pool ::1:0/112 has no prefix"));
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
    let cluster = with(&[&group(changed), service]);
    assert!(found(&cluster).iter().all(|(code, _)| *code != "PLB307"));
    let view = View::of(&cluster);
    let pins = json!(pin::pin(&view, None));
    assert_eq!(
        pins["items"][0]["metadata"]["annotations"]["purelb.io/addresses"],
        "::1:7"
    );
    let shown = text(&explain::All::from(explain::explain(&view, "six", "default").unwrap()));
    assert!(shown.contains("from an old prefix of group six"), "{shown}");
}

#[test]
fn sessions_and_versions_are_those_that_the_nodes_say() {
    let mut cluster = healthy();
    assert_eq!(
        text(&bgp::sessions(&View::of(&cluster), None)),
        "no agent finds a routing daemon\n"
    );
    said(&mut cluster, 0).routing_daemon = Some(
        serde_json::from_value(
            serde_json::json!({"name": "BIRD", "sessions": [{"neighbor": "10.0.9.9", "state": "Active"}]}),
        )
        .unwrap(),
    );
    said(&mut cluster, 0).routed = 1;
    let view = View::of(&cluster);
    assert_eq!(
        text(&bgp::sessions(&view, None)),
        "NODE  DAEMON  NEIGHBOUR  STATE   SINCE  PREFIXES  LAST ERROR
a     BIRD    10.0.9.9   Active  –      –         –
no routing daemon: b, c
"
    );
    assert!(text(&bgp::routes(&view, None)).contains("a     1       0"));
    let shown = text(&version::version(&view));
    assert!(shown.contains("agents      0.1.0 (3 nodes)\n"), "{shown}");
}

#[test]
fn json_and_yaml_say_what_they_are() {
    let cluster = healthy();
    let view = View::of(&cluster);
    let report = status::status(&view);
    let json: serde_json::Value =
        serde_json::from_str(&render(&report, Format::Json, Ink::default()).unwrap()).unwrap();
    assert_eq!(
        (json["kind"].as_str(), json["version"].as_u64()),
        (Some("Status"), Some(1))
    );
    assert_eq!(json["allocator"]["decides"], "allocator-a");
    let yaml = render(&report, Format::Yaml, Ink::default()).unwrap();
    let yaml: serde_json::Value = serde_saphyr::from_str(&yaml).unwrap();
    assert_eq!(yaml, json);
}

#[test]
fn every_code_has_an_explanation_and_a_place_in_the_docs() {
    let page = include_str!("../../docs/codes.md");
    for code in CODES {
        let row = format!("\n| <a id=\"{}\">", code.name.to_lowercase());
        assert!(page.contains(&row), "{}", code.name);
        let shown = text(&check::explained(&code.name.to_lowercase()).unwrap());
        let anchor = format!("docs/codes.md#{}", code.name.to_lowercase());
        for part in [code.name, code.title, "\nCheck: ", "\nFix:   ", &anchor] {
            assert!(shown.contains(part), "{part:?} is missing: {shown}");
        }
        assert!(!shown.contains("]("), "a link is no Markdown in a terminal: {shown}");
    }
    assert!(check::explained("PLB999").is_none());
}

#[test]
fn two_thousand_addresses_on_fifty_nodes_take_no_time() {
    let cluster = world::large(2_000, 50);
    let began = Instant::now();
    let view = View::of(&cluster);
    let judged = began.elapsed();
    let report = status::status(&view);
    let summed = began.elapsed();
    let vips = vips::vips(&view, &vips::Filter::default());
    let listed = began.elapsed();
    let checked = check::check(&view);
    let took = began.elapsed();
    assert!(report.is_well() && vips.names().len() == 2_000, "{}", text(&report));
    assert!(checked.is_well(false), "{}", text(&checked));
    println!("view {judged:?}, status by {summed:?}, vips by {listed:?}, check by {took:?}");
    assert!(took < Duration::from_mins(1), "{took:?}");
}

/// Where in an object people who are no administrators may write a text, or a node that was taken over: each place of a string there.
fn places(object: &Value) -> Vec<String> {
    fn walk(at: &str, value: &Value, found: &mut Vec<String>) {
        match value {
            Value::Object(fields) => {
                for (key, value) in fields {
                    walk(
                        &format!("{at}/{}", key.replace('~', "~0").replace('/', "~1")),
                        value,
                        found,
                    );
                }
            }
            Value::Array(items) => {
                for (number, value) in items.iter().enumerate() {
                    walk(&format!("{at}/{number}"), value, found);
                }
            }
            Value::String(_) => found.push(at.to_owned()),
            _ => {}
        }
    }
    let mut found = Vec::new();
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
            walk(part, value, &mut found);
        }
    }
    let is_time = |place: &String| ["ime", "since", "renewed"].iter().any(|end| place.ends_with(end));
    found.retain(|place| !is_time(place));
    found
}

#[test]
fn no_text_of_others_begins_a_line_or_acts_on_the_terminal() {
    const WILD: &str = "\nFORGED\rFORGED\u{85}FORGED\u{2028}FORGED\u{2029}FORGED \u{1b}[2J\u{9b}2J\u{202e}\u{7}";
    let more = [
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
    let objects = world::objects(&more);
    let mut tried = 0;
    for (number, object) in objects.iter().enumerate() {
        for place in places(object) {
            let mut objects = objects.clone();
            let written = objects[number].pointer_mut(&place).unwrap();
            *written = format!("{}{WILD}", written.as_str().unwrap()).into();
            let cluster = world::cluster(objects);
            let view = View::of(&cluster);
            let all_pools = pools::Options {
                map: true,
                free: true,
                services: true,
                ..pools::Options::default()
            };
            let mut shown = Vec::new();
            for format in [Format::Table, Format::Wide, Format::Name, Format::Json, Format::Yaml] {
                let mut show = |name: &str, text: anyhow::Result<String>| {
                    shown.push((format!("{name} as {format:?}"), text.unwrap()));
                };
                let ink = Ink {
                    has_colours: false,
                    is_wide: format == Format::Wide,
                };
                show("status", render(&status::status(&view), format, ink));
                show("check", render(&check::check(&view), format, ink));
                show(
                    "vips",
                    render(&vips::vips(&view, &vips::Filter::default()), format, ink),
                );
                show("pools", render(&pools::pools(&view, &all_pools), format, ink));
                show(
                    "nodes",
                    render(&nodes::nodes(&view, None, Some("a")).unwrap(), format, ink),
                );
                show("ip", render(&ip::ip(&view, None).unwrap(), format, ink));
                show(
                    "events",
                    render(&events::events(&view, None, "default", None).unwrap(), format, ink),
                );
                show(
                    "history",
                    render(&history::history(&view, None, "default", None), format, ink),
                );
                show("bgp sessions", render(&bgp::sessions(&view, None), format, ink));
                show("bgp routes", render(&bgp::routes(&view, None), format, ink));
                show("pin", render(&pin::pin(&view, None), format, ink));
                show("version", render(&version::version(&view), format, ink));
                for service in ["web", "waits", "other", "foreign"] {
                    let all = explain::All::from(explain::explain(&view, service, "default").unwrap());
                    show("explain", render(&all, format, ink));
                }
            }
            let plan = moving::plan(&view, &world::objects(&more), &BTreeSet::new());
            shown.push(("move".to_owned(), plan.text()));
            for (what, text) in shown {
                let is_tame = |text: &str| matches!(crds::event::line(text), std::borrow::Cow::Borrowed(_));
                assert!(
                    text.split('\n')
                        .all(|line| is_tame(line) && !line.starts_with("FORGED")),
                    "{} {} at {place}: {what} is {text:?}",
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
fn the_class_of_another_load_balancer_is_read() {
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
        assert_eq!(class_served(&pod), expected, "{container}");
    }
}

#[test]
fn a_cluster_of_purelb_is_told_what_an_installation_takes_from_it() {
    let mut cluster = with(&[
        "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: far, namespace: shop, creationTimestamp: '2026-01-01T11:00:00Z'}, spec: {local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}}",
        "{kind: Service, metadata: {name: netbox, creationTimestamp: '2026-01-01T11:00:00Z', annotations: {purelb.io/allocated-by: PureLB, purelb.io/allocated-from: netbox}}, \
          spec: {type: LoadBalancer, clusterIP: 10.96.0.7, ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 172.16.0.1}]}}}",
        "{kind: Service, metadata: {name: other, creationTimestamp: '2026-01-01T11:00:00Z'}, \
          spec: {type: LoadBalancer, clusterIP: 10.96.0.8, ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 172.16.0.2}]}}}",
    ]);
    cluster.speaker = Some("DaemonSet purelb/lbnodeagent".to_owned());
    for image in [
        "registry.gitlab.com/purelb/purelb/lbnodeagent:v0.13.0",
        "ghcr.io/purelb/purelb/lbnodeagent:v0.16.6",
        "registry.gitlab.com/purelb/purelb:v0.5.0",
    ] {
        let found = recognise("DaemonSet", "purelb/lbnodeagent", ["localhost/x", image]).unwrap();
        assert_eq!(found.name, "PureLB", "{image}");
        cluster.others = vec![found];
    }
    let own = recognise(
        "DaemonSet",
        "purelb/lbnodeagent",
        ["localhost/bellwether/lbnodeagent:0.1.0"],
    );
    assert_eq!(own, None);
    let report = check::before_install(&View::of(&cluster));
    let found: Vec<(&str, &str)> = report
        .findings()
        .iter()
        .map(|finding| (finding.code, finding.object.as_str()))
        .collect();
    assert_eq!(
        found,
        [
            ("PLB106", "PureLB"),
            ("PLB108", "DaemonSet purelb/lbnodeagent"),
            ("PLB109", "Service default/netbox"),
            ("PLB305", "ServiceGroup shop/far"),
        ]
    );
}

#[test]
fn the_page_of_codes_is_that_of_the_table() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/codes.md");
    let is_same = std::fs::read_to_string(page).unwrap() == kubectl_purelb::finding::page();
    assert!(is_same, "docs/codes.md is out of date: make crds");
}
