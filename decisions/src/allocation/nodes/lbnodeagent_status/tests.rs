use serde_json::{Value, json};

use super::*;

fn lbnodeagent(namespace: &str, spec: &Value) -> LBNodeAgent {
    let object = json!({
        "apiVersion": "purelb.io/v2", "kind": "LBNodeAgent",
        "metadata": {"namespace": namespace, "name": "a"}, "spec": spec,
    });
    serde_json::from_value(object).unwrap()
}

fn config_report(configuration: &str, problem: Option<&str>) -> AgentConfigReport {
    AgentConfigReport {
        configuration: Some(configuration.into()),
        interfaces: vec!["eth0".into()],
        problem: problem.map(|message| ConfigProblem {
            lbnodeagent: None,
            message: message.into(),
        }),
        has_routing_daemon: false,
    }
}

fn labels_by_node() -> BTreeMap<String, NodeLabels> {
    let labels = |node: &str| NodeLabels::from([("name".into(), node.into())]);
    ["n1", "n2", "n3"].map(|node| (node.to_owned(), labels(node))).into()
}

fn spec_for_node(node: &str) -> Value {
    json!({"nodeSelector": {"matchLabels": {"name": node}}, "local": {}})
}

fn reports_by_node(entries: &[(&str, AgentConfigReport)]) -> BTreeMap<String, AgentConfigReport> {
    entries
        .iter()
        .map(|(node, usage)| ((*node).to_owned(), usage.clone()))
        .collect()
}

#[test]
fn status_counts_nodes_and_names_problem() {
    let nodes = labels_by_node();
    let healthy = || config_report("purelb/a", None);
    let failing = |problem| config_report("purelb/a", Some(problem));

    for (name, namespace, spec, usages, expected, count, reason) in [
        (
            "well",
            "purelb",
            json!({"local": {}}),
            reports_by_node(&[("n1", healthy()), ("n2", healthy())]),
            "",
            2,
            None,
        ),
        (
            "in another namespace",
            "default",
            json!({"local": {}}),
            reports_by_node(&[("n1", healthy())]),
            "it is in namespace \"default\", but must be in \"purelb\"",
            0,
            Some("LBNodeAgentOutOfScope"),
        ),
        (
            "selects no node",
            "purelb",
            spec_for_node("n9"),
            reports_by_node(&[]),
            "its nodeSelector matches none of the 3 nodes, so it applies nowhere: no node has name=n9. List their \
             labels with kubectl get nodes --show-labels",
            0,
            Some("NoNodeSelected"),
        ),
        (
            "selects one",
            "purelb",
            spec_for_node("n1"),
            reports_by_node(&[("n1", healthy()), ("n2", config_report("purelb/b", None))]),
            "",
            1,
            None,
        ),
        (
            "another comes first",
            "purelb",
            spec_for_node("n1"),
            reports_by_node(&[("n1", config_report("purelb/0", None))]),
            "the nodes that it selects use another: purelb/0, which takes precedence",
            0,
            None,
        ),
        (
            "for what no other selects",
            "purelb",
            json!({"local": {}}),
            reports_by_node(&[("n1", config_report("purelb/0", None))]),
            "",
            0,
            None,
        ),
        (
            "no agent runs yet",
            "purelb",
            spec_for_node("n1"),
            reports_by_node(&[]),
            "",
            0,
            None,
        ),
        (
            "no interface on two nodes",
            "purelb",
            json!({"local": {}}),
            reports_by_node(&[
                ("n1", failing("matches no interface of n1")),
                ("n2", failing("of n2")),
                ("n3", healthy()),
            ]),
            "matches no interface of n1 (and on 1 more of 3 nodes)",
            3,
            None,
        ),
    ] {
        let agent = lbnodeagent(namespace, &spec);
        let (status, found) = build_agent_status(&agent, "purelb", &nodes, &usages, &BTreeMap::new());

        let problem = status.problem.unwrap_or_default();
        assert_eq!(problem, expected, "{name}");
        assert_eq!(status.nodes, count, "{name}");
        assert_eq!(status.interfaces.is_some(), count > 0, "{name}");
        assert_eq!(
            found
                .and_then(|found| found.warning)
                .map(|warning| warning.reason.name()),
            reason,
            "{name}"
        );
    }
}

#[test]
fn invalid_or_empty_spec_applies_nowhere() {
    let invalid_selector =
        json!({"nodeSelector": {"matchExpressions": [{"key": "a", "operator": "Near"}]}, "local": {}});
    for (spec, expected) in [
        (invalid_selector, "nodeSelector could not be evaluated ("),
        (
            json!({}),
            "it has neither spec.local nor spec.bgp, so it does not apply to any node: add local: {}",
        ),
    ] {
        let (status, found) = build_agent_status(
            &lbnodeagent("purelb", &spec),
            "purelb",
            &labels_by_node(),
            &reports_by_node(&[]),
            &BTreeMap::new(),
        );

        let problem = status.problem.unwrap_or_default();
        assert!(problem.starts_with(expected), "{problem}");
        assert_eq!(
            (status.nodes, found.map(|found| (found.cause, found.warning))),
            (0, Some((NotReadyCause::Invalid, None))),
            "the nodes tell of it, or nobody has to"
        );
    }
}

#[test]
fn wrong_namespace_event_has_move_command() {
    let (_, problem) = build_agent_status(
        &lbnodeagent("web", &json!({"local": {}})),
        "purelb",
        &BTreeMap::new(),
        &BTreeMap::new(),
        &BTreeMap::new(),
    );

    let command =
        "kubectl get lbnodeagent a -n web -o yaml | sed 's/namespace: web/namespace: purelb/' | kubectl apply -f -";
    assert!(problem.unwrap().warning.unwrap().message.ends_with(command));
}

#[test]
fn nodes_with_a_routing_daemon_count_for_their_bgp_config() {
    let named = |name: &str, spec: Value| {
        let mut agent = lbnodeagent("purelb", &spec);
        agent.metadata.name = Some(name.to_owned());
        agent
    };
    let bgp = json!({"as": 64515});
    let all = named("all", json!({"bgp": bgp}));
    let rack = named(
        "rack",
        json!({"bgp": bgp, "local": {}, "nodeSelector": {"matchLabels": {"name": "n1"}}}),
    );
    let routing = |configuration| AgentConfigReport {
        has_routing_daemon: true,
        ..config_report(configuration, None)
    };
    let nodes = labels_by_node();
    let usages = reports_by_node(&[
        ("n1", routing("purelb/rack")),
        ("n2", routing("purelb/default")),
        ("n3", config_report("purelb/default", None)),
    ]);

    let bgp_configs = select_bgp_configs(&[&all, &rack], &nodes, &usages);
    let count = |agent| {
        build_agent_status(agent, "purelb", &nodes, &usages, &bgp_configs)
            .0
            .nodes
    };
    assert_eq!([count(&all), count(&rack)], [1, 1]);
}
