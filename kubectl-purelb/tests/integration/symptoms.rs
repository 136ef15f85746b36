//! A Service's symptom leads in `explain` and in the overviews, whatever else is wrong.

use kube::ResourceExt;
use kubectl_purelb::cluster::foreign_balancers::identify_balancer;
use kubectl_purelb::cluster::snapshot::{ClusterSnapshot, ForeignBalancer, KubeProxyConfig};
use kubectl_purelb::cluster::subject::Subject;
use kubectl_purelb::commands::{check, explain, status, version};
use kubectl_purelb::dashboard::data::build_dashboard;
use kubectl_purelb::dashboard::top::TopScreen;
use kubectl_purelb::finding::{Finding, all_codes, collect_findings};
use kubectl_purelb::view::Symptom::{
    Answered, NoAddress, NoEndpoints, NoPackets, NoReply, NotAnnounced, Refused, RepliesLost, Unknown,
};
use kubectl_purelb::view::{ClusterView, Symptom};
use serde_json::{Value, json};

use crate::fixtures::{agent_status, cluster_with, codes_and_objects, finding_message, healthy_cluster, render_table};
use crate::routed_addresses::{cluster_with_group, routed_group, run_daemons_on};
use crate::top::draw_screen;
use crate::traffic::{add_traffic, explain_web, second_line, with_counters};

type Change = fn(&mut ClusterSnapshot);

/// Each symptom, a part of its headline, and the change that gives it to an idle Service.
const SYMPTOMS: [(Symptom, &str, Change); 9] = [
    (NoAddress, "has no address", |cluster| {
        cluster.services[0].status = None;
        annotate(cluster, "purelb.io/addresses", "10.7.7.7");
    }),
    (NotAnnounced, "no node announces", |cluster| {
        let status = agent_status(cluster, 0);
        (status.local, status.announcing) = (0, Vec::new());
        status.unannounced = from_yaml("[{ip: 10.0.0.1, reason: AddressInUse, message: it is a cluster IP}]");
    }),
    (NoEndpoints, "no ready endpoint", |cluster| cluster.slices.clear()),
    (Refused, "were refused", |cluster| {
        add_traffic(cluster, "a", [30, 0, 30]);
    }),
    (NoReply, "got no reply", |cluster| {
        add_traffic(cluster, "a", [30, 0, 0]);
    }),
    (RepliesLost, "didn't acknowledge", |cluster| {
        add_traffic(cluster, "a", [30, 180, 0]);
    }),
    (NoPackets, "no packets", |_| {}),
    (Answered, "were answered", |cluster| {
        add_traffic(cluster, "a", [30, 30, 0]);
    }),
    (Unknown, "traffic is unknown", |cluster| {
        cluster.program_states.agents.clear();
    }),
];

fn from_yaml<T: serde::de::DeserializeOwned>(text: &str) -> T {
    serde_saphyr::from_str(text).unwrap()
}

fn annotate(cluster: &mut ClusterSnapshot, key: &str, value: &str) {
    cluster.services[0].annotations_mut().insert(key.into(), value.into());
}

fn add_node_problem(cluster: &mut ClusterSnapshot, node: usize, reason: &str) {
    agent_status(cluster, node).problems = from_yaml(&format!("[{{reason: {reason}, message: it is broken}}]"));
}

fn split_gossip(cluster: &mut ClusterSnapshot) {
    for index in 0..3 {
        agent_status(cluster, index).members = 1;
    }
}

fn cluster_after(changes: &[Change]) -> ClusterSnapshot {
    let mut cluster = with_counters(healthy_cluster());
    for change in changes {
        change(&mut cluster);
    }
    cluster
}

fn first_two_lines(cluster: &ClusterSnapshot) -> String {
    explain_web(cluster).lines().take(2).collect::<Vec<_>>().join("\n")
}

fn explain_json(cluster: &ClusterSnapshot) -> Value {
    json!(explain::explain_target(&ClusterView::new(cluster), "web", "default").unwrap())["items"][0].take()
}

fn metallb() -> ForeignBalancer {
    identify_balancer("Deployment", "metallb-system/controller", ["metallb"]).unwrap()
}

#[test]
fn no_code_changes_the_first_two_lines_of_a_symptom_that_it_cannot_cause() {
    let key = crds::ServiceKey::new("default", "web");
    for (symptom, _, add_symptom) in SYMPTOMS {
        let cluster = cluster_after(&[add_symptom]);
        let view = ClusterView::new(&cluster);
        let summarize = |findings: &[Finding]| explain::summarize_service(&view, &key, findings).unwrap();
        let own = collect_findings(&view);
        let alone = summarize(&own);

        for code in all_codes() {
            for subject in [
                Subject::from(&key),
                Subject::group("purelb", "default"),
                Subject::node("a"),
                Subject::AllNodes,
            ] {
                let added = code.finding(subject, "something is wrong with 10.0.0.1");
                let summary = summarize(&[std::slice::from_ref(&added), &own].concat());
                assert_eq!(summary.headline, alone.headline, "{added}");
                if !added.can_cause(symptom) {
                    assert_eq!(summary.next_step, alone.next_step, "{added}");
                }
            }
        }
    }
}

#[test]
fn service_is_called_dead_only_if_its_load_balancer_is_gone() {
    for class in ["", "loadBalancerClass: metallb.io/metallb,"] {
        let service = format!(
            "{{kind: Service, metadata: {{name: web, annotations: {{metallb.io/ip-allocated-from-pool: lan}}}}, \
             spec: {{type: LoadBalancer, clusterIP: 10.96.0.1, {class} ports: [{{port: 80}}]}}, \
             status: {{loadBalancer: {{ingress: [{{ip: 10.0.0.5}}]}}}}}}"
        );
        for (was_searched, is_running) in [(true, false), (true, true), (false, false)] {
            let mut cluster = cluster_with(&[&service]);
            cluster.knows_foreign_balancers = was_searched;
            cluster.foreign_balancers.extend(is_running.then(metallb));

            let text = first_two_lines(&cluster);
            assert_eq!(
                text.contains("no node announces"),
                was_searched && !is_running,
                "{text}"
            );
            assert!(text.contains("MetalLB") || text.contains("class metallb"), "{text}");
            assert_eq!(explain_json(&cluster)["well"], true);
        }
    }
}

#[test]
fn host_port_of_metallb_is_named_before_and_after_the_installation() {
    let mut cluster = cluster_with(&[
        "{kind: Pod, metadata: {name: agent, namespace: purelb}, status: {conditions: \
        [{type: PodScheduled, status: 'False', reason: Unschedulable, message: 1 node didn't have free ports.}]}}",
    ]);
    cluster.foreign_balancers.push(metallb());
    let before_install = render_table(&check::check_before_install(&ClusterView::new(&cluster)));
    agent_status(&mut cluster, 0).announcing.clear();
    let explanation = first_two_lines(&cluster);
    assert!(
        explanation.contains("\nPod purelb/agent: no node can run it"),
        "{explanation}"
    );
    for text in [before_install, explanation] {
        assert!(text.contains("7472") && text.contains("metricsPort=7933"), "{text}");
    }
}

/// The two lines that can follow the headline. Each is empty if it is missing.
fn step_and_also(text: &str) -> (&str, &str) {
    let mut lines = text.lines().skip(1).take_while(|line| !line.is_empty()).peekable();
    let step = lines.next_if(|line| !line.starts_with("Also: "));
    (step.unwrap_or_default(), lines.next().unwrap_or_default())
}

#[test]
fn second_fault_changes_the_step_only_if_it_can_cause_the_symptom() {
    let faults: [(&str, &[Symptom], Change); 11] = [
        ("PLB401", &[], |it| annotate(it, "purelb.io/servicegroup", "default")),
        ("PLB402", &[], |it| annotate(it, "metallb.io/address-pool", "gone")),
        ("PLB402", &[NoPackets, Unknown], |it| {
            let annotations = it.services[0].annotations_mut();
            let own = annotations.entry("purelb.io/addresses".into());
            own.or_insert("10.0.0.1".into());
            annotate(it, "metallb.io/loadBalancerIPs", "10.0.0.6");
        }),
        ("PLB401", &[NoPackets, Unknown], |it| {
            annotate(it, "purelb.io/adresses", "10.0.0.6");
        }),
        ("PLB201", &[NoReply, RepliesLost, Answered, Unknown], split_gossip),
        ("PLB102", &[], |it| it.lease = None),
        ("PLB104", &[], |it| agent_status(it, 2).withdrawn = true),
        ("PLB206", &[], |it| add_node_problem(it, 0, "Configuration")),
        ("PLB214", &[Refused, NoReply, NoPackets, Answered, Unknown], |it| {
            add_node_problem(it, 0, "KubeProxy");
        }),
        ("PLB213", &[], |it| add_node_problem(it, 0, "ClosedPort")),
        ("PLB224", &[NoReply, RepliesLost, NoPackets, Unknown], |it| {
            add_node_problem(it, 0, "CannotServe");
        }),
    ];

    for (symptom, headline, add_symptom) in SYMPTOMS {
        let alone = explain_web(&cluster_after(&[add_symptom]));
        assert!(alone.lines().next().unwrap().contains(headline), "{alone}");
        let (step_alone, also) = step_and_also(&alone);
        assert_eq!((step_alone.is_empty(), also), (symptom == Answered, ""), "{alone}");

        for (code, causes, add_fault) in faults {
            let cluster = cluster_after(&[add_symptom, add_fault]);
            let text = explain_web(&cluster);
            let is_cause = causes.contains(&symptom);
            assert_eq!(text.lines().next(), alone.lines().next(), "{code}: {text}");
            let (step, also) = step_and_also(&text);
            assert_eq!(step != step_alone, is_cause, "{code}: {text}");

            let is_also_listed = also.starts_with("Also: ") && also.contains(code);
            assert_eq!(is_also_listed, !is_cause && text.contains(code), "{code}: {text}");
            assert_eq!(explain_json(&cluster)["symptom"], json!(symptom));
        }
    }
}

#[test]
fn nodes_that_take_each_other_for_foreign_hosts_hide_no_refusals() {
    let mut cluster = cluster_after(&[split_gossip]);
    add_traffic(&mut cluster, "a", [30, 0, 30]);
    agent_status(&mut cluster, 1).conflicts = from_yaml("[{ip: 10.0.0.1, mac: '02:00:00:00:00:66'}]");
    let text = first_two_lines(&cluster);
    assert!(text.contains("were refused") && text.contains("Pods listen"), "{text}");

    agent_status(&mut cluster, 0).announcing.clear();
    let text = first_two_lines(&cluster);
    assert!(text.contains("no node announces") && text.contains("7934"), "{text}");
}

#[test]
fn lost_session_explains_no_packets_only_if_it_was_the_last() {
    let mut cluster = with_counters(cluster_with_group(&routed_group(", aggregation: /32", "")));
    cluster.services[0].spec.as_mut().unwrap().external_traffic_policy = None;
    cluster.foreign_balancers.push(metallb());
    run_daemons_on(&mut cluster, &[0, 1, 2]);

    for (node, step) in [(0, "import filter"), (1, "import filter"), (2, "MetalLB")] {
        let daemon = agent_status(&mut cluster, node).routing_daemon.as_mut().unwrap();
        daemon.sessions[0].state = "Idle".into();
        let text = explain_web(&cluster);
        assert!(second_line(&text).contains(step), "{text}");
    }
}

#[test]
fn node_that_died_long_ago_explains_no_missing_packets() {
    for (moved, step) in [("11:58:50", "Check node c"), ("09:00:00", "arping")] {
        let mut cluster = cluster_after(&[]);
        agent_status(&mut cluster, 0).moves[0].time = from_yaml(&format!("'2026-01-01T{moved}Z'"));
        for survivor in [0, 1] {
            let status = agent_status(&mut cluster, survivor);
            (status.members, status.dead_nodes) = (2, vec!["c".to_owned()]);
        }
        assert!(second_line(&explain_web(&cluster)).contains(step), "{moved}");
    }
}

#[test]
fn no_overview_says_all_is_well_beside_a_service_without_endpoints() {
    let neutral = "no errors or warnings, but 1 Service has no ready endpoint";
    for attempts in [0, 3] {
        let mut cluster = cluster_after(&[|it| it.slices.clear()]);
        if attempts > 0 {
            add_traffic(&mut cluster, "a", [attempts, 0, 0]);
        }

        let view = ClusterView::new(&cluster);
        let status = status::summarize_cluster(&view);
        assert!(status.is_settled());
        for text in [render_table(&status), render_table(&check::check_cluster(&view))] {
            assert!(text.contains(neutral), "{text}");
        }

        let mut top = TopScreen::default();
        top.set_data(build_dashboard(&view, "test"));
        let screen = draw_screen(&mut top, 120, 20);
        assert!(screen.contains("1 Service without endpoints"), "{screen}");
    }
}

#[test]
fn service_with_pods_only_on_a_dead_node_stays_among_the_problems() {
    let mut cluster = cluster_after(&[]);
    for survivor in [1, 2] {
        let status = agent_status(&mut cluster, survivor);
        (status.members, status.dead_nodes) = (2, vec!["a".to_owned()]);
    }
    let dashboard = json!(build_dashboard(&ClusterView::new(&cluster), "test"));
    assert_eq!(dashboard["header"]["servicesWithoutEndpoints"], 1);
    assert!(finding_message(&cluster, "PLB435").contains("Check node a"));
}

#[test]
fn node_error_fails_explain_only_if_it_breaks_the_service() {
    for (reason, is_announced, is_well) in [
        ("Configuration", true, true),
        ("Bgp", true, true),
        ("ReplyRouting", true, false),
        ("Configuration", false, false),
    ] {
        let mut cluster = healthy_cluster();
        add_node_problem(&mut cluster, 0, reason);
        if !is_announced {
            agent_status(&mut cluster, 0).announcing.clear();
        }
        assert_eq!(explain_json(&cluster)["well"], is_well, "{reason}");

        let mut routed = cluster_with_group(&routed_group(", aggregation: /32", ""));
        add_node_problem(&mut routed, 0, reason);
        assert_eq!(explain_json(&routed)["well"], true, "{reason}");
    }
    assert_eq!(explain_json(&cluster_after(&[split_gossip]))["well"], false);
}

#[test]
fn traffic_step_follows_the_counters() {
    for (counts, state) in [([30, 30, 0], "well"), ([30, 15, 15], "waits"), ([30, 0, 30], "wrong")] {
        let mut cluster = cluster_after(&[]);
        add_traffic(&mut cluster, "a", counts);
        let explanation = explain_json(&cluster);
        assert_eq!(explanation["steps"][3], json!({"name": "traffic", "state": state}));
        assert_eq!(explanation["endpointState"], "well");
    }
}

#[test]
fn running_load_balancer_is_named_when_it_undoes_the_status() {
    for ingress in ["{}", "{ingress: [{ip: 10.0.0.7}]}"] {
        let mut cluster = cluster_after(&[]);
        cluster.services[0].status.as_mut().unwrap().load_balancer = from_yaml(ingress);
        assert!(!first_two_lines(&cluster).contains("MetalLB"));

        cluster.foreign_balancers.push(metallb());
        let text = first_two_lines(&cluster);
        assert!(text.contains("MetalLB") && !text.contains("K3s"), "{text}");
    }
}

#[test]
fn step_for_a_refused_request_names_its_annotation() {
    for (key, value) in [
        ("metallb.universe.tf/loadBalancerIPs", "192.168.1.240"),
        ("metallb.io/loadBalancerIPs", "nonsense"),
        ("lbipam.cilium.io/ips", "192.168.1.240"),
        ("purelb.io/addresses", "192.168.1.240"),
        ("metallb.io/address-pool", "closed"),
        ("purelb.io/service-group", "closed"),
    ] {
        let service = format!(
            "{{kind: Service, metadata: {{name: web, annotations: {{{key}: {value}}}}}, \
             spec: {{type: LoadBalancer, clusterIP: 10.96.0.1, ports: [{{port: 80}}]}}}}"
        );
        let closed = "{kind: ServiceGroup, metadata: {name: closed, namespace: purelb}, \
            spec: {disabled: true, local: {v4pool: {pool: 10.0.1.0/28, subnet: 10.0.0.0/16}}}}";
        let text = explain_web(&cluster_with(&[&service, closed]));
        let step = second_line(&text);
        assert!(step.contains(key), "{text}");
        assert_eq!(step.contains("purelb.io/"), key.starts_with("purelb.io/"), "{text}");
    }
}

#[test]
fn shared_address_lists_the_ports_of_all_its_services() {
    let mut cluster = cluster_after(&[|it| annotate(it, "purelb.io/allow-shared-ip", "dns")]);
    cluster.services[0].spec.as_mut().unwrap().ports = from_yaml("[{port: 53}]");
    let mut partner = cluster.services[0].clone();
    partner.metadata.name = Some("udp".to_owned());
    partner.spec.as_mut().unwrap().ports = from_yaml("[{port: 53, protocol: UDP}]");
    cluster.services.push(partner);

    let text = first_two_lines(&cluster);
    assert!(text.contains("Only 53/TCP, 53/UDP are open,"), "{text}");
}

#[test]
fn preinstall_check_lists_static_ips_that_purelb_has_ignored() {
    for (annotation, spec, message) in [
        ("purelb.io/addresses: 10.0.0.2", "", Some("moves to 10.0.0.2")),
        ("", "loadBalancerIP: 10.0.0.2,", Some("moves to 10.0.0.2")),
        ("purelb.io/addresses: 10.7.7.7", "", Some("once that is possible")),
        ("purelb.io/addresses: 10.0.0.1", "", None),
        ("metallb.io/loadBalancerIPs: 10.0.0.2", "", None),
        ("", "", None),
    ] {
        let service = format!(
            "{{kind: Service, metadata: {{name: web, annotations: {{purelb.io/allocated-by: PureLB, {annotation}}}}}, \
             spec: {{type: LoadBalancer, clusterIP: 10.96.0.1, {spec} ports: [{{port: 80}}]}}, \
             status: {{loadBalancer: {{ingress: [{{ip: 10.0.0.1}}]}}}}}}"
        );
        let cluster = cluster_with(&[&service]);
        let text = render_table(&check::check_before_install(&ClusterView::new(&cluster)));
        assert_eq!(text.contains("PLB114"), message.is_some(), "{annotation}: {text}");
        assert!(text.contains(message.unwrap_or_default()), "{text}");
    }
}

#[test]
fn preinstall_check_names_pending_cluster_dns() {
    for (type_, ingress, is_named) in [
        ("LoadBalancer", "[]", true),
        ("LoadBalancer", "[{ip: 10.0.0.7}]", false),
        ("ClusterIP", "[]", false),
    ] {
        let service = format!(
            "{{kind: Service, metadata: {{name: kube-dns, namespace: kube-system}}, \
             spec: {{type: {type_}, clusterIP: 10.96.0.10, ports: [{{port: 53}}]}}, \
             status: {{loadBalancer: {{ingress: {ingress}}}}}}}"
        );
        let text = render_table(&check::check_before_install(&ClusterView::new(&cluster_with(&[
            &service,
        ]))));
        assert_eq!(text.contains("PLB115 Service kube-system/kube-dns"), is_named, "{text}");
    }
}

#[test]
fn versions_are_listed_from_oldest_to_newest() {
    let mut cluster = healthy_cluster();
    for (index, version) in ["0.10.0", "0.9.0", "0.10.0-rc.1"].into_iter().enumerate() {
        agent_status(&mut cluster, index).version = version.to_owned();
    }
    assert_eq!(codes_and_objects(&cluster).len(), 1);

    let view = ClusterView::new(&cluster);
    let in_order = "0.9.0 and 0.10.0-rc.1 and 0.10.0 ";
    assert!(finding_message(&cluster, "PLB105").contains(in_order));
    assert!(render_table(&status::summarize_cluster(&view)).contains(in_order));
    let text = render_table(&version::collect_versions(&view));
    assert!(text.contains("0.9.0 (1 node), 0.10.0-rc.1 (1 node), 0.10.0 "), "{text}");
}

#[test]
fn missing_strict_arp_does_not_hide_a_firewall() {
    let mut cluster = cluster_after(&[]);
    add_traffic(&mut cluster, "a", [30, 0, 0]);
    let alone = first_two_lines(&cluster);
    cluster.kube_proxy = Some(KubeProxyConfig {
        mode: "ipvs".to_owned(),
        strict_arp: false,
    });
    assert_eq!(first_two_lines(&cluster), alone);
}

#[test]
fn idle_service_with_one_unknown_target_port_names_that_port() {
    let mut service = json!(healthy_cluster().services[0]);
    service["spec"]["ports"] = json!([
        {"name": "web", "port": 80, "targetPort": 8080}, {"name": "tls", "port": 443, "targetPort": "https"},
    ]);
    let slice = json!({
        "kind": "EndpointSlice", "metadata": {"name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
        "endpoints": [{"nodeName": "a", "addresses": ["10.244.0.2"]}], "ports": [{"name": "web", "port": 8080}],
    });

    let cluster = cluster_with(&[&service.to_string(), &slice.to_string()]);
    for cluster in [cluster.clone(), with_counters(cluster)] {
        let lines = first_two_lines(&cluster);
        assert!(lines.contains("targetPort \"https\""), "{lines}");
    }
}

#[test]
fn group_in_the_wrong_namespace_explains_an_unknown_pool() {
    let mut cluster = cluster_after(&[|cluster| cluster.services[0].status = None]);
    cluster.groups[0].metadata.namespace = Some("shop".into());
    let lines = first_two_lines(&cluster);
    assert!(lines.contains("Move it"), "{lines}");
}
