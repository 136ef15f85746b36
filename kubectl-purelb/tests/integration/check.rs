//! `check`: its report, its variants, and the explanations of its codes.

use kubectl_purelb::cluster::foreign_balancers::{configured_class, identify_balancer};
use kubectl_purelb::cluster::snapshot::FailedRead;
use kubectl_purelb::cluster::subject::Subject;
use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::commands::check::traffic;
use kubectl_purelb::commands::{check, vips};
use kubectl_purelb::finding::all_codes;
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{cluster_with, codes_and_objects, healthy_cluster, parse_input, render_table};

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
  √ 1 group has addresses that nodes can announce
Services
  √ 1 Service has its requested VIPs
  √ 1 VIP is announced
· traffic counters are not available: cannot read the agent's state: no running Pod was found
all is well, but traffic is unchecked
"
    );
}

#[test]
fn lease_renewed_after_the_snapshot_began_has_no_negative_age() {
    let mut cluster = healthy_cluster();
    cluster.now -= k8s_openapi::jiff::SignedDuration::from_secs(4);
    let table = render_table(&check::check_cluster(&ClusterView::new(&cluster)));
    assert!(table.contains("(Lease renewed 0 s ago)"), "{table}");
}

#[test]
fn traffic_targets_need_tcp_and_endpoints() {
    let cluster = cluster_with(&[
        "{kind: Service, metadata: {name: udp}, spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 53, \
         protocol: UDP}]}}",
    ]);
    let targets = traffic::probe_targets(&ClusterView::new(&cluster));
    let names: Vec<(String, String)> = targets
        .iter()
        .map(|(to, key)| (to.to_string(), key.to_string()))
        .collect();
    assert_eq!(names, [("10.0.0.1:80".to_owned(), "default/web".to_owned())]);

    let mut empty = healthy_cluster();
    empty.slices.clear();
    assert!(traffic::probe_targets(&ClusterView::new(&empty)).is_empty());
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
    assert!(output.contains("? not checked: lbnodes: forbidden\n"), "{output}");

    // Without LBNodes, the Service's condition names the owner.
    let output = render_table(&vips::list_vips(
        &ClusterView::new(&cluster),
        &vips::VipFilter::default(),
    ));
    assert!(output.contains("10.0.0.1  default/web  ok     default  a "), "{output}");
}

#[test]
fn manifests_are_checked_as_if_applied() {
    let cluster = healthy_cluster();
    let check_files = |input: &str| {
        let files = CheckedManifests::from_documents(&parse_input(input).unwrap());
        let report = check::check_manifests(&ClusterView::new(&cluster), &files, "default");
        report
            .findings
            .iter()
            .map(|finding| (finding.code.name(), finding.object.clone()))
            .collect::<Vec<_>>()
    };

    let group = "apiVersion: purelb.io/v2\nkind: ServiceGroup\nmetadata: {name: g, namespace: purelb}\n\
                 spec: {local: {v4pool: {pool: 10.0.0.5, subnet: 10.0.0.0/16}}}\n";
    assert_eq!(check_files(group), [("PLB302", "ServiceGroup purelb/g".to_owned())]);
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: s, \
                   annotations: {purelb.io/service-group: nosuch}}\nspec: {type: LoadBalancer, ports: [{port: 80}]}\n";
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
fn every_finding_code_is_documented() {
    let page = include_str!("../../../docs/codes.md");
    for code in all_codes() {
        let row = format!("\n| <a id=\"{}\">", code.name().to_lowercase());
        assert!(page.contains(&row), "{}", code.name());
        let output = render_table(&check::explain_code(&code.name().to_lowercase()).unwrap());
        let anchor = format!("docs/codes.md#{}", code.name().to_lowercase());
        for part in [code.name(), code.title(), "\nCheck: ", "\nFix:   ", &anchor] {
            assert!(output.contains(part), "{part:?} is missing: {output}");
        }
        assert!(!output.contains("]("), "a link is no Markdown in a terminal: {output}");
    }
    assert!(check::explain_code("PLB999").is_none());
}

#[test]
fn codes_are_sorted_and_reuse_no_number() {
    assert!(all_codes().is_sorted_by_key(kubectl_purelb::finding::FindingCode::name));
    assert!(check::explain_code("PLB313").is_none());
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
        "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: far, namespace: shop, \
         creationTimestamp: '2026-01-01T11:00:00Z'}, spec: {local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}}",
        "{kind: Service, metadata: {name: netbox, creationTimestamp: '2026-01-01T11:00:00Z', \
         annotations: {purelb.io/allocated-by: PureLB, purelb.io/allocated-from: netbox}}, spec: {type: LoadBalancer, \
         clusterIP: 10.96.0.7, ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 172.16.0.1}]}}}",
        "{kind: Service, metadata: {name: other, creationTimestamp: '2026-01-01T11:00:00Z'}, \
         spec: {type: LoadBalancer, clusterIP: 10.96.0.8, ports: [{port: 80}]}, \
         status: {loadBalancer: {ingress: [{ip: 172.16.0.2}]}}}",
    ]);
    cluster.purelb_speaker = Some(Subject::object("DaemonSet", "purelb/lbnodeagent"));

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

    // PureLB has no LBNodes.
    cluster.lbnodes.clear();
    let report = check::check_before_install(&ClusterView::new(&cluster));
    let actual: Vec<(&str, &str)> = report
        .findings
        .iter()
        .map(|finding| (finding.code.name(), finding.object.as_str()))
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
fn preinstall_check_reports_what_only_purelb_has() {
    let pool = json!({"pool": "10.0.0.1-10.0.0.9", "subnet": "10.0.0.0/24"});
    let mut named_pool = pool.clone();
    named_pool["name"] = "public".into();
    let status = json!({"addresses": [{"address": "10.0.0.7"}]});

    for (kind, spec, expected) in [
        ("Egress", json!({}), Some(("PLB112", "a Service can get 10.0.0.7"))),
        ("ClusterEgress", json!(null), Some(("PLB112", "no egress"))),
        ("ServiceGroup", json!({"local": {"v4pool": pool}}), None),
        (
            "ServiceGroup",
            json!({"local": {"v4pools": [named_pool]}}),
            Some(("PLB113", "v4pools[0].name")),
        ),
        ("LBNodeAgent", json!({"local": {}}), None),
        (
            "LBNodeAgent",
            json!({"egress": {"enabled": true}}),
            Some(("PLB113", "spec.egress")),
        ),
        (
            "LBNodeAgent",
            json!({"local": {"addressGuard": {}}}),
            Some(("PLB113", "spec.local.addressGuard")),
        ),
    ] {
        let object = json!({"metadata": {"name": "a"}, "spec": spec, "status": status});
        let mut cluster = cluster_with(&[]);
        cluster.lbnodes.clear();
        cluster
            .purelb_additions
            .add_object(kind, &serde_json::from_value(object).unwrap());

        let findings = check::check_before_install(&ClusterView::new(&cluster)).findings;
        assert_eq!(findings.len(), usize::from(expected.is_some()), "{kind}: {findings:?}");
        if let Some((code, part)) = expected {
            assert!(
                findings[0].code.name() == code && findings[0].message.contains(part),
                "{findings:?}"
            );
        }
    }
}

#[test]
fn codes_page_is_up_to_date() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/codes.md");
    let is_same = std::fs::read_to_string(page).unwrap() == kubectl_purelb::finding::render_codes_page();
    assert!(is_same, "docs/codes.md is out of date: make crds");
}
