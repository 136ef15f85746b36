//! `explain`, and the details that the programs' state adds.

use crds::lbnode::DsrStatus;
use crds::state::AgentState;
use decisions::placement::node_problem::{KubeProxyFault, ServiceProxy};
use kubectl_purelb::cluster::snapshot::{ClusterSnapshot, StateResponses};
use kubectl_purelb::commands::{events, explain, nodes, support_bundle, vips};
use kubectl_purelb::migrate::pin;
use kubectl_purelb::output::render::{Report, TextStyle};
use kubectl_purelb::view::ClusterView;
use serde_json::{Value, json};

use crate::fixtures::{
    SERVICE_WITH_TYPO, agent_status, cluster_from, cluster_with, codes_and_objects, finding_message, healthy_cluster,
    objects_with, render_table, render_wide,
};

#[test]
fn explain_reports_dead_kube_proxy_on_owner() {
    for (node, is_owner) in [(0, true), (1, false)] {
        let mut cluster = healthy_cluster();
        agent_status(&mut cluster, node).problem =
            Some(KubeProxyFault::StoppedAnswering.message(ServiceProxy::KubeProxy, "a", 10256));
        let report = explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap();
        let text = render_table(&report);
        assert_eq!(text.contains("PLB214"), is_owner, "{text}");
        assert_eq!(report.is_healthy(), !is_owner);
    }
}

#[test]
fn namespace_called_services_wins_over_kubectls_prefix() {
    let cluster = cluster_with(&["{apiVersion: v1, kind: Service, metadata: {name: api, namespace: services}}"]);
    let view = ClusterView::new(&cluster);
    for (target, expected) in [("services/api", "services/api"), ("services/web", "default/web")] {
        let report = explain::explain_target(&view, target, "default").unwrap();
        assert_eq!(report.object_names(), [format!("Service {expected}")]);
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
watches: [{node: a, address: 10.0.0.101, interface: eth0, verdict: agent, steady: true, \
    since: '2026-01-01T11:56:00Z'}]",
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
    let without_state = render_wide(&explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap());
    assert!(
        without_state.contains("Standby:    b\n") && without_state.contains("c (it does not have the subnet)"),
        "{without_state}"
    );

    add_program_states(&mut cluster);
    let view = ClusterView::new(&cluster);
    let with_state = render_wide(&explain::explain_target(&view, "web", "default").unwrap());
    for part in [
        "the standby has monitored the owner for 4m: its agent answers",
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
        output.contains("10.0.0.1 default/web ok default a b 1m10s 2026-01-01T11:56:00Z eth0"),
        "{output}"
    );
    let output = wide(&nodes::list_nodes(&view, None, None).unwrap().to_text(style));
    assert!(output.contains("1/1 answer 2026-01-01T10:00:00Z 0.1.0"), "{output}");
    assert!(output.ends_with("c announces nothing on eth1: it is down"), "{output}");

    let output = render_table(&events::list_events(&view, Some("10.0.0.7"), "default", None));
    assert!(
        output.contains("Service default/old") && output.contains("is no longer assigned to it"),
        "{output}"
    );

    // Missing rights are reported once.
    cluster.program_states = StateResponses::default();
    let reason = "you may not get pods/proxy in namespace purelb".to_owned();
    let pods = ["a", "b", "c", "d"].map(|pod| format!("lbnodeagent-{pod}"));
    cluster.program_states.failures.insert(reason, pods.into());
    let output = render_table(&explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap());
    let expected = "? not checked: the state of lbnodeagent-a, lbnodeagent-b, lbnodeagent-c, 1 more: you may not get \
                    pods/proxy in namespace purelb\n";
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

    assert!(
        file_text("check.txt")
            .unwrap()
            .ends_with("all is well, but traffic is unchecked\n")
    );
    assert!(file_text("objects/services.yaml").unwrap().contains("name: web"));
    assert!(file_text("state/agent-a.yaml").unwrap().contains("standby: b"));
    assert!(file_text("state/allocator-a.yaml").unwrap().contains("leads: true"));
}

#[test]
fn explain_shows_request_allocation_and_owner() {
    let cluster = healthy_cluster();
    let view = ClusterView::new(&cluster);
    let report = explain::explain_target(&view, "web", "default").unwrap();
    assert!(report.is_healthy());
    assert_eq!(
        render_table(&report),
        "default/web is announced at 10.0.0.1, but its traffic is unknown.
Traffic counters are not available: cannot read the agent's state: no running Pod was found.

Address:    10.0.0.1 from group default (10.0.0.1-10.0.0.9, 8 free)
Node:       a, eth0, for 1m10s
Standby:    c
Ports:      80/TCP → targetPort –
Endpoints:  1 ready on a
Policy:     Cluster: Pods see a node IP as the source, so a NetworkPolicy can't restrict clients
Traffic:    not available: cannot read the agent's state: no running Pod was found
Events:
  01-01 11:50:00 AddressAssigned Assigned
  01-01 11:58:50 silent 10.0.0.1 c → a, 101 ms outage
"
    );
    assert!(render_wide(&report).contains("Election:   a < c < b → a\n"));

    for (address, expected) in [
        ("10.0.0.1", "default/web is announced at 10.0.0.1"),
        ("10.0.0.5", "10.0.0.5 is free"),
        ("10.99.0.5", "10.99.0.5 is not in any group"),
    ] {
        let output = render_table(&explain::explain_target(&view, address, "x").unwrap());
        assert!(output.starts_with(expected), "{output}");
    }

    let error = explain::explain_target(&view, "web", "shop").unwrap_err().to_string();
    assert_eq!(error, "there is no Service shop/web. Did you mean default/web?");
}

#[test]
fn commands_support_prefix_following_pools() {
    let group = |status: &str| {
        format!(
            "{{kind: ServiceGroup, metadata: {{name: six, namespace: purelb}}, \
             spec: {{local: {{v6pool: {{pool: '::1:0/112'}}}}}}, status: {status}}}"
        )
    };
    assert!(finding_message(&cluster_with(&[&group("{}")]), "PLB301").contains("its pool ::1:0/112 has no prefix"));

    let changed = "{detected: {prefix: '2001:db8:b::/64', oldPrefixes: [{prefix: '2001:db8:a::/64', \
                   until: '2026-01-01T12:05:00Z'}]}}";
    let service = "
kind: Service
metadata: {name: six}
spec: {type: LoadBalancer, clusterIP: 'fd00::1', ports: [{port: 80}]}
status:
  loadBalancer: {ingress: [{ip: '2001:db8:b::1:7'}, {ip: '2001:db8:a::1:7'}]}
  conditions:
  - {type: purelb.io/Granted, status: 'True', reason: Local, message: '2001:db8:b::1:7 from six, \
      2001:db8:a::1:7 from six', lastTransitionTime: '2026-01-01T11:00:00Z'}
";
    let cluster = cluster_with(&[&group(changed), service]);
    assert!(codes_and_objects(&cluster).iter().all(|(code, _)| *code != "PLB307"));

    let view = ClusterView::new(&cluster);
    let pins = json!(pin::list_pins(&view, None));
    assert_eq!(
        pins["items"][0]["metadata"]["annotations"]["purelb.io/addresses"],
        "::1:7"
    );
    let output = render_table(&explain::explain_target(&view, "six", "default").unwrap());
    assert!(output.contains("from an old prefix of group six"), "{output}");
}

#[test]
fn predicted_address_is_not_one_that_another_service_requests() {
    let service = |name, extra| {
        format!(
            "{{kind: Service, metadata: {{name: {name}}}, \
             spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{{port: 80}}]{extra}}}}}"
        )
    };
    let cluster = cluster_with(&[&service("any", ""), &service("fixed", ", loadBalancerIP: 10.0.0.2")]);
    let output = render_table(&explain::explain_target(&ClusterView::new(&cluster), "any", "default").unwrap());
    assert!(output.contains("10.0.0.3"), "{output}");
}

#[test]
fn predicted_address_of_restored_service_is_its_former_one() {
    let service = "{kind: Service, metadata: {name: back, annotations: {purelb.io/last-addresses: 10.0.0.4}}, \
                   spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 80}]}}";
    let cluster = cluster_with(&[service]);
    let output = render_table(&explain::explain_target(&ClusterView::new(&cluster), "back", "default").unwrap());
    assert!(output.contains("prefers its former 10.0.0.4"), "{output}");
    assert!(output.contains("would assign 10.0.0.4"), "{output}");
}

#[test]
fn explain_steps_show_where_service_is_stuck() {
    let steps = |cluster: &ClusterSnapshot, name: &str| -> Vec<String> {
        let explained = explain::explain_target(&ClusterView::new(cluster), name, "default").unwrap();
        let value = serde_json::to_value(&explained).unwrap();
        value["items"][0]["steps"]
            .as_array()
            .unwrap()
            .iter()
            .map(|step| step["state"].as_str().unwrap().to_owned())
            .collect()
    };
    assert_eq!(steps(&healthy_cluster(), "web"), ["well"; 4]);
    assert_eq!(
        steps(&cluster_with(&[SERVICE_WITH_TYPO]), "typo"),
        ["well", "wrong", "waits", "waits"]
    );
    let invalid = "{kind: Service, metadata: {name: bad, annotations: {purelb.io/addresses: nonsense}}, \
                   spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}}";
    assert_eq!(steps(&cluster_with(&[invalid]), "bad")[..2], ["wrong", "wrong"]);

    // Its node is silent, and no Pod is ready.
    let silent = "{kind: LBNode, metadata: {name: a, namespace: purelb}, spec: {}, status: {version: 0.1.0, \
                  members: 3, renewed: '2026-01-01T11:00:00Z', local: 1, announcing: [{interface: eth0, \
                  addresses: [{ip: 10.0.0.1}]}], interfaces: [{name: eth0, subnets: [10.0.0.101/16]}]}}";
    let unready =
        "{kind: EndpointSlice, metadata: {name: web-1, labels: {kubernetes.io/service-name: web}}, endpoints: []}";
    assert_eq!(
        steps(&cluster_with(&[silent, unready]), "web"),
        ["well", "well", "wrong", "waits"]
    );
}

#[test]
fn explain_names_why_service_is_not_forwarded() {
    let ports = |ports: &str| ("Service", "spec", format!("{{ports: [{ports}]}}"));
    let proxy_label = "{labels: {service.kubernetes.io/service-proxy-name: other}}";
    let hinted = "[{nodeName: a, addresses: [10.244.0.2], hints: {forZones: [{name: z}]}}]";
    let launcher = "[{nodeName: a, addresses: [10.244.0.2], targetRef: {kind: Pod, name: virt-launcher-db-x7k2p}}]";
    let macvlan = "[{nodeName: a, addresses: [10.0.0.77]}]";
    let rows = [
        (ports("{port: 80}, {port: 443, protocol: UDP}"), vec!["DSR:        on"]),
        (
            ports("{port: 80}, {port: 53, protocol: UDP}"),
            vec!["DSR:        on", "not used for port 53 (the default for UDP)"],
        ),
        (
            ports("{port: 21}"),
            vec![
                "DSR:        not used",
                "not used for port 21 (it needs a conntrack helper",
            ],
        ),
        (
            ports("{port: 21}, {port: 50000}"),
            vec!["DSR:        off: FTP needs all its ports", "not used for port 21"],
        ),
        (
            ports("{port: 80}, {port: 9, protocol: SCTP}"),
            vec!["DSR:        on", "not used for port 9 (DSR supports only TCP and UDP"],
        ),
        (
            ("Service", "metadata", proxy_label.to_owned()),
            vec!["DSR:        off: it has the label"],
        ),
        (
            ("EndpointSlice", "endpoints", hinted.to_owned()),
            vec!["DSR:        off: it has trafficDistribution"],
        ),
        (
            ("EndpointSlice", "endpoints", launcher.to_owned()),
            vec!["DSR:        off: an endpoint is a KubeVirt"],
        ),
        (
            ("EndpointSlice", "endpoints", macvlan.to_owned()),
            vec!["DSR:        off: the endpoint 10.0.0.77 is in a node subnet"],
        ),
    ];

    for ((kind, field, change), expected) in rows {
        let mut objects = objects_with(&[]);
        let object = objects.iter_mut().find(|object| object["kind"] == kind).unwrap();
        match (&mut object[field], serde_saphyr::from_str(&change).unwrap()) {
            (Value::Object(fields), Value::Object(changed)) => fields.extend(changed),
            (value, changed) => *value = changed,
        }
        let mut cluster = cluster_from(objects);
        agent_status(&mut cluster, 0).forwarding = Some(DsrStatus::active());

        let report = explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap();
        let text = render_table(&report);
        assert!(expected.iter().all(|part| text.contains(part)), "{change}: {text}");
        assert_eq!(
            text.contains("not used for port"),
            expected.len() == 2,
            "{change}: {text}"
        );
    }
}

#[test]
fn blocked_takeover_is_told_apart_from_isolation() {
    let mut cluster = healthy_cluster();
    let reasons = [
        (
            "b",
            "the takeover is blocked, because no other host responds on the link",
        ),
        ("c", "the node is cut off"),
    ];
    for (node, reason) in reasons {
        let state = serde_saphyr::from_str(&format!("vips: [{{ip: 10.0.0.1, whyNot: '{reason}'}}]")).unwrap();
        cluster.program_states.agents.insert(node.to_owned(), state);
    }

    let text = render_table(&explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap());
    for (node, reason) in reasons {
        assert!(text.contains(&format!("10.0.0.1 on {node}: {reason}")), "{text}");
    }
}
