//! `explain` and `check -f` for a team member who may read only one namespace.

use kubectl_purelb::cluster::network_policies::PolicyNamespace;
use kubectl_purelb::cluster::snapshot::{ClusterSnapshot, FailedRead};
use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::commands::check::{CheckReport, check_manifests_alone};
use kubectl_purelb::commands::explain::explain_target;
use kubectl_purelb::view::ClusterView;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::file_fixes::{group, local, service};
use crate::fixtures::{empty_cluster, healthy_cluster, parse_input, render_table};

const HEALTHY: &str = "unknown: default/web has 10.0.0.1. You aren't allowed to read its traffic.";
const HTTP_CONTAINER: &str = "{name: web, ports: [{containerPort: 80}]}";

fn yaml<T: DeserializeOwned>(text: &str) -> T {
    serde_saphyr::from_str(text).unwrap()
}

/// What a team member reads about `default/web`, given its spec and its Pod's containers.
fn namespace_with(spec: &str, containers: &str) -> ClusterSnapshot {
    let full = healthy_cluster();
    let key = crds::ServiceKey::new("default", "web");
    let pod = format!("{{metadata: {{labels: {{app: web}}}}, spec: {{containers: [{containers}]}}}}");
    ClusterSnapshot {
        now: full.now,
        services: full.services,
        slices: full.slices,
        events: full.events,
        full_specs: [(key.clone(), yaml(spec))].into(),
        selected_pods: [(key, vec![yaml(&pod)])].into(),
        failed_reads: vec![FailedRead {
            resource: "servicegroups".to_owned(),
            reason: "forbidden".to_owned(),
        }],
        ..empty_cluster()
    }
}

fn healthy_namespace() -> ClusterSnapshot {
    namespace_with("ports: [{port: 80}]", HTTP_CONTAINER)
}

/// The health, the headline and the other hints. Hints never change the exit code.
fn verdict(cluster: &ClusterSnapshot) -> String {
    let report = explain_target(&ClusterView::new(cluster), "web", "default").unwrap();
    assert!(report.is_healthy());
    let item = &json!(report)["items"][0];
    let [health, headline, also] = ["health", "headline", "also"].map(|key| item[key].as_str().unwrap_or_default());
    format!("{health}: {headline}{also}")
}

#[track_caller]
fn assert_hint(cluster: &ClusterSnapshot, expected: Option<(&str, &str)>) {
    let text = verdict(cluster);
    let Some((health, hint)) = expected else {
        return assert_eq!(text, HEALTHY);
    };
    let says_blind = text.contains("You aren't allowed to read its traffic");
    assert!(text.starts_with(health) && text.contains(hint) && says_blind, "{text}");
}

#[test]
fn undeclared_target_port_is_a_hint() {
    let (wrong, hint) = ("{port: 80, targetPort: 8085}", "don't declare the targetPort 8085/TCP");
    let with_sidecar = format!("{HTTP_CONTAINER}, {{name: other}}");
    for (port, containers, expected) in [
        ("{port: 80}", HTTP_CONTAINER, None),
        ("{port: 81, targetPort: 80}", HTTP_CONTAINER, None),
        ("{port: 80, targetPort: http}", HTTP_CONTAINER, None),
        (wrong, "{name: web}", None),
        (wrong, HTTP_CONTAINER, Some(("degraded", hint))),
        (wrong, &with_sidecar, Some(("unknown", hint))),
        (
            "{port: 80, protocol: UDP}",
            HTTP_CONTAINER,
            Some(("degraded", "80/UDP")),
        ),
    ] {
        assert_hint(&namespace_with(&format!("ports: [{port}]"), containers), expected);
    }
}

#[test]
fn restrictive_policy_is_a_hint() {
    let closed = Some(("degraded", "NetworkPolicy p admits no client outside the cluster"));
    for (spec, expected) in [
        ("podSelector: {}", closed),
        ("ingress: [{from: [{podSelector: {}}]}]", closed),
        ("ingress: [{ports: [{port: 443}]}]", closed),
        (
            "ingress: [{from: [{ipBlock: {cidr: 10.1.0.0/16}}]}]",
            Some(("unknown", "admits only 10.1.0.0/16 to port 80/TCP")),
        ),
        ("ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0}}]}]", None),
        ("ingress: [{ports: [{port: 80}]}]", None),
        ("podSelector: {matchLabels: {app: db}}", None),
        ("policyTypes: [Egress]", None),
    ] {
        let mut cluster = healthy_namespace();
        cluster.policy_namespaces.push(PolicyNamespace {
            policies: vec![yaml(&format!("{{metadata: {{name: p}}, spec: {{{spec}}}}}"))],
            ..PolicyNamespace::default()
        });
        assert_hint(&cluster, expected);
    }
}

#[test]
fn source_ranges_are_a_hint_after_likelier_causes() {
    let with = |ranges: &str, target: u16| {
        let spec = format!("{{loadBalancerSourceRanges: [{ranges}], ports: [{{port: 80, targetPort: {target}}}]}}");
        namespace_with(&spec, HTTP_CONTAINER)
    };
    let hint = "loadBalancerSourceRanges admits only 10.1.0.0/16";

    assert_hint(&with("0.0.0.0/0", 80), None);
    assert_hint(&with("10.1.0.0/16", 80), Some(("unknown", hint)));
    assert_hint(&with("10.1.0.0/16", 81), Some(("degraded", &format!("Also: {hint}"))));
}

#[test]
fn only_current_warnings_are_hints() {
    let event = |minute: u8, reason: &str, ip: &str| {
        let type_ = if reason.contains("Announcing") {
            "Normal"
        } else {
            "Warning"
        };
        json!({"metadata": {}, "type": type_, "reason": reason, "note": format!("about {ip}"),
            "eventTime": format!("2026-01-01T11:{minute}:00.000000Z"), "regarding": {"name": "web"},
            "reportingController": crds::event::LBNODEAGENT})
    };
    let conflict = event(57, "AddressConflict", "10.0.0.1");
    let edited = |field: &str, value| {
        let mut event = conflict.clone();
        event[field] = value;
        event
    };

    let mut ended_outage = event(57, "NotAdvertised", "10.0.0.1");
    ended_outage["reportingController"] = json!(crds::event::ALLOCATOR);

    let hint = Some(("degraded", "the warning AddressConflict 3m"));
    for (events, expected) in [
        (vec![conflict.clone()], hint),
        (vec![conflict.clone(), event(56, "AnnouncingLocal", "10.0.0.1")], hint),
        (vec![conflict.clone(), event(58, "AnnouncingLocal", "10.0.0.1")], None),
        (vec![event(57, "AddressConflict", "10.0.0.10")], None),
        (vec![event(57, "AnnotationIgnored", "a corrected typo")], None),
        (vec![edited("regarding", json!({"name": "web", "uid": "old"}))], None),
        (vec![edited("reportingController", json!("other"))], None),
        // The allocator's conflicts are in the conditions.
        (vec![edited("reportingController", json!(crds::event::ALLOCATOR))], None),
        (vec![ended_outage], None),
    ] {
        let mut cluster = healthy_namespace();
        let events = events.into_iter().map(|it| serde_json::from_value(it).unwrap());
        cluster.events.extend(events);
        assert_hint(&cluster, expected);
    }
}

fn check_alone(files: &[String]) -> CheckReport {
    let manifests = CheckedManifests::from_documents(&parse_input(&files.join("\n---\n")).unwrap());
    check_manifests_alone(&manifests, "default", "purelb")
}

#[test]
fn mistakes_in_files_are_found_without_the_cluster() {
    let pool = local("10.0.1.1-10.0.1.9");
    for (files, code) in [
        (vec![service("a", "", "externalTrafficPolicy: local")], "PLB501"),
        (vec![service("a", "purelb.io/service-grop: shop", "")], "PLB401"),
        (vec![service("a", "purelb.io/multi-pool: 'yes'", "")], "PLB403"),
        (vec![service("a", "purelb.io/addresses: 10.0.0.300", "")], "PLB414"),
        (vec![group("a", &pool), group("b", &pool)], "PLB302"),
    ] {
        let codes: Vec<_> = check_alone(&files).findings.iter().map(|it| it.code.name()).collect();
        assert_eq!(codes, [code]);
    }
}

#[test]
fn checks_that_need_the_cluster_are_listed_as_skipped() {
    let report = check_alone(&[
        service("a", "", ""),
        service("b", "purelb.io/service-group: shop, purelb.io/addresses: 10.0.0.3", ""),
        service("c", "metallb.io/address-pool: shop", ""),
        service(
            "d",
            "purelb.io/service-group: shop, metallb.io/loadBalancerIPs: 10.0.0.4",
            "",
        ),
        service("e", "", "loadBalancerClass: purelb.io/internal"),
    ]);

    let text = render_table(&report);
    assert!(report.findings.is_empty() && !text.contains("all is well"), "{text}");
    assert!(text.contains("not checked: free addresses"), "{text}");
}
