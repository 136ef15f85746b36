//! `check --strict -f` passes a file that fixes a problem, so that a CI pipeline can apply it.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::commands::check::{CheckReport, check_manifests};
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{cluster_with, codes_and_objects, parse_input, render_table};

const CREATED: &str = "creationTimestamp: '2026-01-01T11:00:00Z'";

pub(crate) fn group(name: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: {name}, namespace: purelb, {CREATED}}}, \
         spec: {{{spec}}}}}"
    )
}

pub(crate) fn local(pool: &str) -> String {
    format!("local: {{v4pool: {{pool: {pool}, subnet: 10.0.0.0/16}}}}")
}

fn agent_config(name: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: purelb.io/v2, kind: LBNodeAgent, metadata: {{name: {name}, namespace: purelb}}, \
         spec: {{{spec}}}}}"
    )
}

/// A Service that was created an hour ago.
pub(crate) fn service(name: &str, annotations: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, {CREATED}, annotations: {{{annotations}}}}}, \
         spec: {{type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{{port: 80}}], {spec}}}}}"
    )
}

/// Gives a Service this address of this group.
pub(crate) fn running(service: &str, ip: &str, group: &str) -> String {
    let time = "lastTransitionTime: '2026-01-01T11:00:00Z'";
    format!(
        "{}, status: {{loadBalancer: {{ingress: [{{ip: {ip}}}]}}, conditions: [\
         {{type: purelb.io/Allocated, status: 'True', reason: Assigned, message: from pool {group}, {time}}}, \
         {{type: purelb.io/Granted, status: 'True', reason: Local, message: {ip} from {group}, {time}}}]}}}}",
        service.strip_suffix('}').unwrap()
    )
}

pub(crate) fn cluster_of(objects: &[String]) -> ClusterSnapshot {
    cluster_with(&objects.iter().map(String::as_str).collect::<Vec<_>>())
}

pub(crate) fn check_files(cluster: &ClusterSnapshot, files: &[String]) -> CheckReport {
    let manifests = CheckedManifests::from_documents(&parse_input(&files.join("\n---\n")).unwrap());
    check_manifests(&ClusterView::new(cluster), &manifests, "default")
}

/// A finding's code, the objects that cause it, and the files that fix it.
type FixCase = (&'static str, Vec<String>, Vec<String>);

fn assert_fixes_pass(cases: impl IntoIterator<Item = FixCase>) {
    let mut failures = Vec::new();
    for (code, objects, files) in cases {
        let cluster = cluster_of(&objects);
        let found = codes_and_objects(&cluster);
        assert!(found.iter().any(|(found, _)| *found == code), "{code}: {found:?}");

        let report = check_files(&cluster, &files);
        if !report.is_healthy(true) {
            failures.push(format!("{code}: {}", render_table(&report)));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[rustfmt::skip]
fn fix_of_a_pending_service_passes() {
    let annotated = |annotations: &str| service("s", annotations, "");
    let in_g = || annotated("purelb.io/service-group: g");
    let g = |spec: &str| group("g", &format!("{}, {spec}", local("10.0.1.1-10.0.1.9")));
    let enforced = "enforceNamespaces: true, namespaces";

    assert_fixes_pass([
        ("PLB401", vec![annotated("purelb.io/adresses: 10.0.0.5")], vec![annotated("purelb.io/addresses: 10.0.0.5")]),
        ("PLB402", vec![annotated("metallb.io/address-pool: g")], vec![g("")]),
        ("PLB403", vec![annotated("purelb.io/multi-pool: 'yes'")], vec![annotated("")]),
        ("PLB404", vec![service("s", "", "loadBalancerClass: purelb")], vec![annotated("")]),
        ("PLB410", vec![in_g()], vec![g("")]),
        ("PLB411", vec![in_g(), g("disabled: true")], vec![g("")]),
        ("PLB412", vec![annotated(""), group("default", &local("10.0.0.1/32"))],
            vec![group("default", &local("10.0.0.1-10.0.0.9"))]),
        ("PLB413", vec![service("s", "", "ipFamilies: [IPv4, IPv6], ipFamilyPolicy: RequireDualStack")],
            vec![service("s", "", "ipFamilyPolicy: SingleStack")]),
        ("PLB413", vec![service("s", "", "ipFamilies: [IPv4, IPv6], ipFamilyPolicy: RequireDualStack")],
            vec![service("s", "", "ipFamilyPolicy: PreferDualStack")]),
        ("PLB414", vec![annotated("purelb.io/addresses: 10.7.0.5")], vec![annotated("purelb.io/addresses: 10.0.0.5")]),
        ("PLB415", vec![annotated("purelb.io/addresses: 10.0.0.1")], vec![annotated("purelb.io/addresses: 10.0.0.5")]),
        ("PLB416", vec![in_g(), g(&format!("{enforced}: [shop]"))], vec![g("")]),
        ("PLB418", vec![annotated("purelb.io/multi-pool: 'true', purelb.io/allow-shared-ip: k")],
            vec![annotated("purelb.io/allow-shared-ip: k")]),

        // The file fixes one of two problems, which changes the other's message.
        ("PLB410", vec![in_g(), service("t", "purelb.io/service-group: h", "")],
            vec![g(""), service("t", "purelb.io/service-group: h", "")]),
        ("PLB401", vec![annotated("purelb.io/adresses: 10.0.0.5, purelb.io/multipool: 'false'")],
            vec![annotated("purelb.io/multipool: 'false'")]),
    ]);
}

#[test]
#[rustfmt::skip]
fn fix_of_a_running_service_or_a_group_passes() {
    let in_g = |annotations: &str| service("s", &format!("purelb.io/service-group: g, {annotations}"), "");
    let on = |ip: &str| running(&in_g(""), ip, "g");
    let g = |pool: &str| group("g", &local(pool));
    let reevaluate = "purelb.io/re-evaluate: 'true'";
    let off_link = || group("g", "local: {v4pool: {pool: 10.7.0.1-10.7.0.9, subnet: 10.7.0.0/24}}");
    let routed = |aggregation: &str| {
        group("g", &format!("remote: {{v4pool: {{pool: 10.9.0.0/28, subnet: 10.9.0.0/24, aggregation: {aggregation}}}}}"))
    };
    let for_default = |name: &str, pool: &str, rest: &str| {
        group(name, &format!("{}, namespaces: [default], {rest}", local(pool)))
    };

    assert_fixes_pass([
        ("PLB203", vec![agent_config("default", "local: {}, nodeSelector: {matchLabels: {a: b}}")],
            vec![agent_config("default", "local: {}")]),
        ("PLB204", vec![agent_config("edge", "local: {}, nodeSelector: {matchLabels: {a: b}}")],
            vec![agent_config("edge", "local: {}, nodeSelector: {matchLabels: {kubernetes.io/os: linux}}"),
                agent_config("default", "bgp: {}")]),
        ("PLB205", vec![agent_config("default", "local: {localInterface: '('}")],
            vec![agent_config("default", "local: {}")]),
        ("PLB301", vec![off_link(), on("10.7.0.1")], vec![g("10.0.1.1-10.0.1.9")]),
        ("PLB301", vec![off_link(), on("10.7.0.1")], vec![g("10.0.1.1-10.0.1.9"), in_g(reevaluate)]),
        ("PLB301", vec![off_link(), on("10.7.0.1")],
            vec![group("g", "local: {interface: eth1, v4pool: {pool: 10.7.0.1-10.7.0.9, subnet: 10.7.0.0/24}}")]),
        ("PLB302", vec![g("10.0.0.5-10.0.0.20"), in_g("")], vec![g("10.0.0.10-10.0.0.20")]),
        ("PLB303", vec![g("10.0.0.90-10.0.0.110")], vec![g("10.0.0.90-10.0.0.100")]),
        ("PLB305", vec![g("10.0.1.1/32").replace("purelb, ", "shop, "), in_g("")], vec![g("10.0.1.1/32")]),
        ("PLB307", vec![g("10.0.1.1/32"), on("10.0.1.5")], vec![g("10.0.1.1-10.0.1.9")]),
        ("PLB307", vec![g("10.0.1.1/32"), on("10.0.1.5")], vec![in_g(reevaluate)]),
        ("PLB307", vec![g("10.0.1.1/32"), on("10.0.1.5"), on("10.0.1.6").replace("name: s,", "name: t,")],
            vec![in_g(reevaluate)]),
        ("PLB310", vec![for_default("g", "10.0.1.1/32", ""), for_default("h", "10.0.1.2/32", "")],
            vec![for_default("g", "10.0.1.1/32", "namespaceDefault: true")]),
        ("PLB312", vec![routed("/16")], vec![routed("/32")]),
        ("PLB424", vec![g("10.0.1.1/32"), running(&in_g(""), "10.0.0.5", "default")], vec![in_g(reevaluate)]),
        ("PLB447", vec![on("10.0.1.1")], vec![g("10.0.1.1/32")]),
        ("PLB447", vec![on("10.0.1.1")], vec![service("s", "purelb.io/addresses: 10.0.0.5", "")]),
    ]);
}

#[test]
fn first_group_and_first_agent_config_pass() {
    let mut cluster = cluster_of(&[service("web", "", "")]);
    cluster.groups.clear();
    cluster.agent_configs.clear();
    let files = [
        group("default", &local("10.0.0.1/32")),
        agent_config("default", "local: {}"),
    ];
    let report = check_files(&cluster, &files);
    assert!(report.is_healthy(true), "{}", render_table(&report));
}

#[test]
fn file_that_adds_a_problem_fails() {
    let in_group = |name: &str| service("s", &format!("purelb.io/service-group: {name}"), "");
    for (objects, file, code) in [
        (vec![in_group("defualt")], in_group("defaul"), "PLB410"),
        (vec![in_group("g")], group("g", &local("10.0.0.5/32")), "PLB302"),
        (vec![], group("default", &local("10.0.1.1/32")), "PLB307"),
        (
            vec![],
            service("web", "metallb.io/loadBalancerIPs: 10.0.0.5", ""),
            "PLB424",
        ),
        (
            vec![],
            service("s", "metallb.io/loadBalancerIPs: 10.0.0.1", ""),
            "PLB415",
        ),
    ] {
        let report = check_files(&cluster_of(&objects), &[file]);
        let text = render_table(&report);
        assert!(!report.is_healthy(true) && text.contains(code), "{code}: {text}");
    }
}

#[test]
fn unchanged_manifest_of_a_moved_service_passes() {
    let in_git = "metallb.io/address-pool: lan, metallb.io/allow-shared-ip: k";
    let added = "purelb.io/service-group: default, purelb.io/allow-shared-ip: k, purelb.io/addresses: 10.0.0.5";
    let moved = running(&service("s", &format!("{in_git}, {added}"), ""), "10.0.0.5", "default");

    let report = check_files(&cluster_of(&[moved]), &[service("s", in_git, "")]);
    assert!(report.is_healthy(true), "{}", render_table(&report));
}
