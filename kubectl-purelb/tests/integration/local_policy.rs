//! Services with `externalTrafficPolicy: Local`, with and without forwarding: their owner, drains and findings.

use crds::lbnode::{DsrStatus, ElectionFlags};
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::{drain, explain};
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{agent_status, cluster_with, codes_and_objects, election_flags, render_wide};

/// The election flags of a node on which DSR works.
const DSR_WORKS: ElectionFlags = ElectionFlags {
    reaches_pods: true,
    dsr_failed: false,
    no_routing_daemon: false,
    advertises_nothing: false,
    advertises_all: false,
};
const DSR_UNAVAILABLE: ElectionFlags = ElectionFlags {
    reaches_pods: false,
    ..DSR_WORKS
};
const DSR_FAILED: ElectionFlags = ElectionFlags {
    dsr_failed: true,
    ..DSR_WORKS
};

/// Each state, and whether nodes forward in it.
fn dsr_states() -> [(ElectionFlags, bool); 3] {
    [(DSR_WORKS, true), (DSR_UNAVAILABLE, false), (DSR_FAILED, false)]
}

/// The only Pod of `web` is on node b. Node a ranks first, and reports the VIP.
fn local_cluster(flags: ElectionFlags, group_fields: &str) -> ClusterSnapshot {
    let slice = "{kind: EndpointSlice, metadata: {name: web-1, labels: {kubernetes.io/service-name: web}},
        endpoints: [{nodeName: b, addresses: [10.244.0.2], conditions: {ready: true}}]}";
    let group = format!(
        "{{kind: ServiceGroup, metadata: {{name: default, namespace: purelb}},
          spec: {{local: {{v4pool: {{pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}}}}{group_fields}}}}}"
    );

    let mut cluster = cluster_with(&[slice, &group]);
    cluster.services[0].spec.as_mut().unwrap().external_traffic_policy = Some("Local".to_owned());
    for index in 0..3 {
        agent_status(&mut cluster, index).forwarding = Some(DsrStatus::active());
        *election_flags(&mut cluster, index) = flags;
    }
    cluster
}

fn label_pod_node(cluster: &mut ClusterSnapshot, label: &str) {
    let labels = cluster.nodes[1].metadata.labels.get_or_insert_default();
    labels.insert(label.to_owned(), String::new());
}

fn is_reported(cluster: &ClusterSnapshot) -> bool {
    codes_and_objects(cluster).contains(&("PLB439", "Service default/web".to_owned()))
}

#[test]
fn only_pod_nodes_are_ranked_without_forwarding() {
    for (state, forwards) in dsr_states() {
        let cluster = local_cluster(state, "");
        let output = explain_web(&cluster);
        let expected = if forwards {
            "Election:   b < a < c → b"
        } else {
            "Election:   b → b"
        };
        assert!(output.contains(expected), "{state:?}: {output}");
    }
}

fn explain_web(cluster: &ClusterSnapshot) -> String {
    render_wide(&explain::explain_target(&ClusterView::new(cluster), "web", "default").unwrap())
}

/// The node that `explain` expects to win the election for the VIP of `web`.
fn predicted_owner(cluster: &ClusterSnapshot) -> String {
    let output = explain_web(cluster);
    let election = output.lines().find(|line| line.starts_with("Election:"));
    let (_, result) = election.and_then(|line| line.split_once("→ ")).unwrap();
    result.split(' ').next().unwrap().to_owned()
}

/// An agent that has seen a conntrack helper reports that DSR is on, but gossips that it doesn't reach Pods.
#[test]
fn pod_node_wins_if_one_node_with_active_dsr_does_not_reach_pods() {
    let (first_ranked_node, pod_node) = ("a", "b");
    let mut cluster = local_cluster(DSR_WORKS, ", directServerReturn: true");
    assert_eq!(predicted_owner(&cluster), first_ranked_node);

    *election_flags(&mut cluster, 2) = DSR_UNAVAILABLE;
    assert_eq!(predicted_owner(&cluster), pod_node);
    let output = explain_web(&cluster);
    assert!(output.contains("Election:   b → b"), "only b is eligible: {output}");
}

#[test]
fn demoted_nodes_are_ranked_by_their_penalties() {
    let mut cluster = local_cluster(DSR_WORKS, ", directServerReturn: true");
    for (index, penalty) in [(0, 5), (2, 1)] {
        let status = agent_status(&mut cluster, index);
        let subnet = status.interfaces[0].subnets[0].clone();
        status.election.as_mut().unwrap().penalties.insert(subnet, penalty);
    }
    let output = explain_web(&cluster);
    assert!(output.contains("b < c < a → b"), "{output}");
}

#[test]
fn drain_of_the_only_node_in_a_subnet_is_an_outage() {
    let mut cluster = local_cluster(DSR_WORKS, "");
    for index in 0..3 {
        agent_status(&mut cluster, index).interfaces.retain(|_| index == 1);
    }
    assert!(
        drain::predict_outage(&ClusterView::new(&cluster), "b")
            .unwrap()
            .is_some()
    );
}

#[test]
fn explain_says_why_the_pod_node_wins() {
    const PIN: &str = ", preferredNodes: [{weight: 1, preference: {matchExpressions: [{key: storage, operator: \
                       DoesNotExist}]}}]";
    const HELD_DOWN: &str = "→ b (it has a Pod, which is required because DSR failed recently on a)";

    for (has_failed, group_fields, expected) in [
        (false, "", "→ b (it has a Pod)"),
        (false, ", directServerReturn: true", "→ a\n"),
        (false, PIN, "→ a\n"),
        (true, PIN, HELD_DOWN),
    ] {
        let mut cluster = local_cluster(DSR_WORKS, group_fields);
        label_pod_node(&mut cluster, "storage");
        election_flags(&mut cluster, 0).dsr_failed = has_failed;

        let output = explain_web(&cluster);
        assert!(output.contains(expected), "{has_failed}{group_fields}: {output}");
    }
}

#[test]
fn drain_of_pod_node_is_an_outage_without_forwarding() {
    for (state, forwards) in dsr_states() {
        for (group_fields, forwards) in [("", forwards), (", directServerReturn: false", false)] {
            let cluster = local_cluster(state, group_fields);
            let view = ClusterView::new(&cluster);
            assert_eq!(drain::predict_outage(&view, "a").unwrap(), None);

            let outage = drain::predict_outage(&view, "b").unwrap();
            assert_eq!(outage.is_none(), forwards, "{state:?}{group_fields}");
            assert!(outage.is_none_or(|text| text.contains("default/web") && text.contains("Move the Pods first")));
        }
    }
}

#[test]
fn excluded_pod_node_is_reported_without_forwarding() {
    for (state, forwards) in dsr_states() {
        let mut cluster = local_cluster(state, "");
        assert!(!is_reported(&cluster), "{state:?}");

        label_pod_node(&mut cluster, drain::EXCLUDE_LABEL);
        agent_status(&mut cluster, 1).withdrawn = true;
        assert_eq!(is_reported(&cluster), !forwards, "{state:?}");
        let outage = drain::predict_outage(&ClusterView::new(&cluster), "a").unwrap();
        assert_eq!(outage, None, "an existing outage blocks no drain");

        // With two nodes, the owner has no peer that takes part in elections.
        cluster.nodes.pop();
        cluster.lbnodes.pop();
        assert_eq!(is_reported(&cluster), !forwards, "{state:?}");
    }
}

#[test]
fn unselected_pod_node_is_reported_without_forwarding() {
    let selector = ", nodeSelector: {matchExpressions: [{key: storage, operator: DoesNotExist}]}";
    for (state, forwards) in dsr_states() {
        let mut cluster = local_cluster(state, selector);
        label_pod_node(&mut cluster, "storage");
        assert_eq!(is_reported(&cluster), !forwards, "{state:?}");
    }
}

#[test]
fn pod_node_needs_an_agent_except_during_a_restart() {
    let mut cluster = local_cluster(DSR_WORKS, "");
    agent_status(&mut cluster, 1).withdrawn = true;
    assert!(!is_reported(&cluster));

    cluster.lbnodes.remove(1);
    assert!(is_reported(&cluster));
}
