//! Groups for namespaces. `check` warns before a Service loses its right to an address, or exceeds a limit.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::pools::{PoolsArgs, list_pools};
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::file_fixes::{check_files, cluster_of, group, local, running, service};
use crate::fixtures::{codes_and_objects, finding_message, render_table};

fn public_group() -> String {
    let pool = local("10.0.1.1-10.0.1.9");
    group(
        "public",
        &format!("{pool}, namespaces: [ingress], enforceNamespaces: true"),
    )
}

fn in_ingress_namespace(annotations: &str) -> String {
    service("internal", annotations, "").replace("metadata: {", "metadata: {namespace: ingress, ")
}

#[test]
fn confined_service_with_a_forbidden_address_is_reported() {
    let internal = running(
        &in_ingress_namespace("purelb.io/addresses: 10.0.0.5"),
        "10.0.0.5",
        "default",
    );
    let report = check_files(&cluster_of(std::slice::from_ref(&internal)), &[public_group()]);
    assert!(render_table(&report).contains("PLB427 Service ingress/internal"));

    let message = finding_message(&cluster_of(&[internal, public_group()]), "PLB427");
    for part in ["10.0.0.5", "ServiceGroup \"public\" confines", "a second group"] {
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn closed_default_group_is_reported() {
    let closed = group(
        "default",
        &format!("{}, namespaces: [ingress]", local("10.0.0.1-10.0.0.9")),
    );
    let report = check_files(&cluster_of(&[public_group()]), std::slice::from_ref(&closed));
    let codes: Vec<_> = report.findings.iter().map(|finding| finding.code.name()).collect();
    assert_eq!(codes, ["PLB316", "PLB427"]);

    let cluster = cluster_of(&[public_group(), closed, service("new", "", "")]);
    for code in ["PLB316", "PLB416", "PLB427"] {
        let message = finding_message(&cluster, code);
        assert!(
            message.contains("\"ingress\"") && message.contains("\"public\""),
            "{message}"
        );
    }
}

#[test]
fn second_group_harms_no_other_namespace() {
    let cluster = cluster_of(&[public_group(), in_ingress_namespace("purelb.io/service-group: inside")]);
    let second = group(
        "inside",
        &format!("{}, namespaces: [ingress]", local("10.0.2.1-10.0.2.9")),
    );
    let report = check_files(&cluster, &[second]);
    assert!(report.is_healthy(true), "{}", render_table(&report));
}

#[test]
fn default_group_that_enforces_its_own_list_is_accepted() {
    let pool = local("10.0.0.1-10.0.0.9");
    let default = group(
        "default",
        &format!("{pool}, namespaces: [default], enforceNamespaces: true"),
    );
    assert_eq!(codes_and_objects(&cluster_of(&[public_group(), default])), []);
}

fn selecting_group() -> String {
    let fields = "namespaceSelector: {matchLabels: {team: edge}}, enforceNamespaces: true, maxAddressesPerNamespace: 2";
    group("public", &format!("{}, {fields}", local("10.0.1.1-10.0.1.9")))
}

fn ingress_service(name: &str, annotations: &str) -> String {
    service(name, annotations, "").replace("metadata: {", "metadata: {namespace: ingress, ")
}

/// The namespace `ingress` has this team, and one Service with an address from [`selecting_group`].
fn cluster_with_team(team: &str) -> ClusterSnapshot {
    let web = running(&ingress_service("web", ""), "10.0.1.1", "public");
    let mut cluster = cluster_of(&[selecting_group(), web]);
    cluster.namespace_labels = [("ingress".into(), [("team".into(), team.into())].into())].into();
    cluster
}

fn problems_of_files(cluster: &ClusterSnapshot, files: &[String]) -> Vec<String> {
    let findings = check_files(cluster, files).findings.into_iter();
    let lines = findings.map(|finding| format!("{:?} {}", finding.severity, finding.code.name()));
    lines.collect()
}

#[test]
fn selector_is_checked_with_labels_or_the_groups_status() {
    let is_denied = |cluster: &ClusterSnapshot| codes_and_objects(cluster).iter().any(|(code, _)| *code == "PLB427");
    assert!(!is_denied(&cluster_with_team("edge")));
    assert!(is_denied(&cluster_with_team("lab")));

    let mut unreadable = cluster_with_team("edge");
    unreadable.namespace_labels.clear();
    unreadable.groups.last_mut().unwrap().status = serde_json::from_value(json!({"boundNamespaces": ["ingress"]})).ok();
    assert!(!is_denied(&unreadable));
}

#[test]
fn files_are_checked_with_the_labels_of_their_namespaces() {
    let cluster = cluster_of(&[selecting_group()]);
    let web = ingress_service("web", "purelb.io/service-group: public");
    let with_team = |team: &str| {
        let namespace =
            format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: ingress, labels: {{team: {team}}}}}}}");
        problems_of_files(&cluster, &[namespace, web.clone()])
    };

    assert_eq!(with_team("edge"), [""; 0]);
    assert_eq!(with_team("lab"), ["Error PLB416"]);
    assert_eq!(problems_of_files(&cluster, std::slice::from_ref(&web)), ["Note PLB416"]);
}

#[test]
fn files_are_checked_against_the_limit_together() {
    let cluster = cluster_with_team("edge");
    let files = [ingress_service("a", ""), ingress_service("b", "")];
    assert_eq!(problems_of_files(&cluster, &files[..1]), [""; 0]);
    assert_eq!(problems_of_files(&cluster, &files), ["Error PLB429"]);

    let list = ingress_service("web", "purelb.io/addresses: '10.0.1.1,10.0.1.2,10.0.1.3'");
    let report = render_table(&check_files(&cluster, &[list]));
    assert!(report.contains("namespace limit reached"), "{report}");
}

#[test]
fn pools_shows_usage_by_namespace() {
    let shared = |name| {
        running(
            &ingress_service(name, "purelb.io/allow-shared-ip: k"),
            "10.0.1.1",
            "public",
        )
    };
    let other = running(&service("other", "", ""), "10.0.1.2", "public");
    let own = running(&ingress_service("own", ""), "10.0.1.3", "public");
    let cluster = cluster_of(&[selecting_group(), shared("a"), shared("b"), own, other]);

    let text = render_table(&list_pools(&ClusterView::new(&cluster), &PoolsArgs::default()));
    assert!(
        text.contains("public IPv4 by namespace (limit 2): ingress 2, default 1"),
        "{text}"
    );
}

#[test]
fn default_group_for_all_namespaces_is_not_called_closed() {
    let all = "namespaceSelector: {matchExpressions: [{key: kubernetes.io/metadata.name, operator: Exists}]}";
    let default = group("default", &format!("{}, {all}", local("10.0.0.1-10.0.0.9")));
    let namespace = "{apiVersion: v1, kind: Namespace, metadata: {name: ingress}}".to_owned();
    let public = public_group().replace("enforceNamespaces", "order: 1, enforceNamespaces");
    let report = check_files(&cluster_of(&[]), &[public, default, namespace]);
    assert!(!render_table(&report).contains("PLB316"), "{}", render_table(&report));
}

#[test]
fn gateway_in_the_controllers_namespace_is_reported_if_groups_know_teams() {
    let limited = group(
        "small",
        &format!("{}, maxAddressesPerNamespace: 2", local("10.0.1.1-10.0.1.9")),
    );
    for (owner, groups, is_reported) in [
        ("shop", vec![public_group()], true),
        ("shop", vec![limited.clone()], true),
        ("shop", vec![], false),
        ("default", vec![public_group(), limited], false),
    ] {
        let labels = format!("metadata: {{labels: {{gateway.envoyproxy.io/owning-gateway-namespace: {owner}}}, ");
        let gateway = running(&service("envoy", "", ""), "10.0.0.5", "default").replacen("metadata: {", &labels, 1);
        let cluster = cluster_of(&[groups, vec![gateway]].concat());

        let is_found = codes_and_objects(&cluster).iter().any(|(code, _)| *code == "PLB456");
        assert_eq!(is_found, is_reported, "{owner}");
        if is_reported {
            assert!(finding_message(&cluster, "PLB456").contains("GatewayNamespace"));
        }
    }
}
