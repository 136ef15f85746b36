//! `kubectl purelb` on a cluster: it finds nothing wrong with a healthy one, and names the cause of what is broken.
#![allow(clippy::indexing_slicing, reason = "a test may panic")]

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use e2e::{DeploymentManifest, GroupManifest, Lab, LabOptions, ServiceManifest, join_manifests, wait_until};
use serde_json::{Value, json};

use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, apply_with_retries, exclude_node, get_field, include_node, local_group, merge_patch,
    shared_dns_services,
};

fn healthy_objects() -> String {
    join_manifests(&[
        &local_group(),
        &DeploymentManifest::web("default", 1),
        &ServiceManifest::web("web"),
        &shared_dns_services(),
    ])
}

/// Objects with one fault each.
fn broken_objects() -> String {
    join_manifests(&[
        &ServiceManifest::web("misspelt").annotation("purelb.io/service-groups", "routed"),
        &ServiceManifest::web("foreign-key").annotation("kube-vip.io/loadbalancerIPs", "10.31.200.9"),
        &ServiceManifest::web("typo").group("defualt"),
        &ServiceManifest::web("almost").field("loadBalancerClass", "purelb"),
        &GroupManifest::local("overlapping", "10.31.200.20-10.31.200.40", "10.31.0.0/16"),
        &GroupManifest::local("small", "10.31.201.1", "10.31.0.0/16"),
        &ServiceManifest::web("first").addresses("10.31.201.1"),
        &GroupManifest::local("nowhere", "10.32.0.1-10.32.0.9", "10.32.0.0/24"),
        &ServiceManifest::web("lost").group("nowhere"),
        &GroupManifest::local("routed", "10.200.0.1-10.200.0.9", "10.200.0.0/24")
            .aggregation("/32")
            .v1(),
        &ServiceManifest::web("unheard").group("routed"),
        &GroupManifest::local("elsewhere", "10.31.202.1-10.31.202.9", "10.31.0.0/16").namespace("default"),
        &BROKEN_AGENTS_AND_METALLB,
    ])
}

const BROKEN_AGENTS_AND_METALLB: &str = "
apiVersion: purelb.io/v2
kind: LBNodeAgent
metadata: {name: elsewhere, namespace: default}
spec: {local: {}}
---
apiVersion: purelb.io/v2
kind: LBNodeAgent
metadata: {name: rack, namespace: purelb}
spec: {local: {}, nodeSelector: {matchLabels: {rack: none}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: controller, labels: {app: metallb}}
spec:
  replicas: 0
  selector: {matchLabels: {app: metallb}}
  template:
    metadata: {labels: {app: metallb}}
    spec: {containers: [{name: controller, image: quay.io/metallb/controller}]}
";

/// Requests an address from a full pool. Applied after the pool's only address is taken.
fn overflow_service() -> ServiceManifest {
    ServiceManifest::web("second").group("small")
}

/// Returns the code, object and message of each finding of `check`, and its exit code.
async fn run_check(lab: &Lab) -> Result<(Vec<(String, String, String)>, i32)> {
    let output = lab.run_plugin(["check", "-o", "json"]).await?;
    let report: Value = serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    let text = |finding: &Value, field: &str| finding[field].as_str().unwrap_or_default().to_owned();
    let findings = report["findings"]
        .as_array()
        .context("no findings")?
        .iter()
        .map(|finding| (text(finding, "code"), text(finding, "object"), text(finding, "message")));
    Ok((findings.collect(), exit_code(&output)?))
}

fn exit_code(output: &e2e::ProcessOutput) -> Result<i32> {
    output.status.code().context("it was ended by a signal")
}

/// Waits until `check` reports all of these, each a code, an object and a part of the message.
async fn wait_for_findings(lab: &Lab, expected: &[(&str, &str, &str)]) -> Result<()> {
    wait_until(&format!("check finds {expected:?}"), LONG_TIMEOUT, async || {
        let (found, code) = run_check(lab).await?;
        for (name, object, part) in expected {
            let matches = |(code, subject, message): &(String, String, String)| {
                code == name && subject.contains(object) && message.contains(part)
            };
            ensure!(
                found.iter().any(matches),
                "{name} {object} {part} is missing: {found:#?}"
            );
        }
        ensure!(code == 1, "exit code {code}");
        Ok(())
    })
    .await
}

/// Waits until `check` reports nothing, not even a note.
async fn wait_until_no_findings(lab: &Lab) -> Result<()> {
    wait_until("check finds nothing", LONG_TIMEOUT, async || {
        let (found, code) = run_check(lab).await?;
        ensure!(found.is_empty() && code == 0, "{code}: {found:#?}");
        Ok(())
    })
    .await
}

/// Waits until `explain` prints these parts with this exit code. A new Service may not be announced yet.
async fn wait_for_explanation(lab: &Lab, target: &str, expected: i32, parts: &[&str]) -> Result<()> {
    wait_until(&format!("{target} is explained"), LONG_TIMEOUT, async || {
        let output = lab.run_plugin(["explain", target, "-owide"]).await?;
        let actual = exit_code(&output)?;
        ensure!(actual == expected, "exit code {actual}: {output:?}");
        for part in parts {
            ensure!(output.stdout.contains(part), "{part:?} is missing:\n{}", output.stdout);
        }
        Ok(())
    })
    .await
}

async fn check_output(lab: &Lab, arguments: &[&str], parts: &[&str]) -> Result<String> {
    let output = lab.run_plugin(arguments).await?.into_stdout()?;
    for part in parts {
        ensure!(output.contains(part), "{arguments:?}: {part:?} is missing:\n{output}");
    }
    Ok(output)
}

const EGRESS_CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: clusteregresses.purelb.io}
spec:
  group: purelb.io
  scope: Cluster
  names: {kind: ClusterEgress, plural: clusteregresses}
  versions:
  - name: v2
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object}}
";

async fn check_egress_is_reported(lab: &Lab) -> Result<()> {
    lab.apply(EGRESS_CRD).await?;
    wait_until("check --pre reports the egress", LONG_TIMEOUT, async || {
        lab.apply("apiVersion: purelb.io/v2\nkind: ClusterEgress\nmetadata: {name: mail}\n")
            .await?;
        let report = lab.run_plugin(["check", "--pre"]).await?;
        ensure!(
            exit_code(&report)? == 1 && report.stdout.contains("ClusterEgress mail"),
            "{report:?}"
        );
        Ok(())
    })
    .await?;

    lab.kubectl(["delete", "crd", "clusteregresses.purelb.io"]).await?;
    Ok(())
}

#[test]
fn plugin_diagnoses_healthy_and_broken_cluster() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let uninstalled = lab.run_plugin(["status"]).await?;
        ensure!(
            exit_code(&uninstalled)? == 2 && uninstalled.stderr.contains("nothing is installed"),
            "{uninstalled:?}"
        );
        check_output(&lab, &["check", "--pre"], &["is new enough", "all is well"]).await?;
        check_egress_is_reported(&lab).await?;

        lab.install().await?;
        let product = lab.start_product().await?;
        apply_with_retries(&lab, &healthy_objects(), LONG_TIMEOUT).await?;
        lab.wait_for_ready_pods("default", "app=web", 1).await?;
        check_output(&lab, &["status", "--wait=60s"], &["all is well", "3/3 running"]).await?;

        wait_until_no_findings(&lab).await?;
        check_healthy_output(&lab).await?;
        check_manifest_files(&lab).await?;
        check_object_findings(&lab).await?;
        check_agent_config_findings(&lab).await?;

        // Stop programs last, since they do not come back.
        let w12 = &product.agents["w12"];
        w12.stop().await?;
        let name = lab.node("w12")?.name.clone();
        wait_for_findings(&lab, &[("PLB104", &name, "has stopped")]).await?;
        product.agents["w11"].kill().await?;
        wait_for_findings(&lab, &[("PLB201", "tiny", "receive")]).await?;
        product.allocator.kill().await?;
        wait_for_findings(&lab, &[("PLB102", "purelb-allocator", "renewed the Lease")]).await?;
        let status = lab.run_plugin(["status"]).await?;
        ensure!(
            exit_code(&status)? == 1 && status.stdout.contains("none is active"),
            "{status:?}"
        );
        Ok(())
    })
}

/// Every verb on the healthy cluster.
async fn check_healthy_output(lab: &Lab) -> Result<()> {
    let vip = get_field(lab, "default", "service/web", "{.status.loadBalancer.ingress[0].ip}").await?;

    check_output(
        lab,
        &["vips"],
        &[&vip, "default/web", "default/dns-tcp +1", "shared (key dns)", "ok"],
    )
    .await?;
    ensure!(check_output(lab, &["vips", "--problems"], &[]).await? == "No VIPs found\n");
    ensure!(
        check_output(lab, &["services", "-o", "name"], &[])
            .await?
            .lines()
            .count()
            == 2
    );
    check_output(
        lab,
        &["pools", "--map", "--free", "--services"],
        &["default", "local", "2", "28", "██····", "10.31.200.3"],
    )
    .await?;
    let nodes = check_output(lab, &["nodes"], &["eth0", "10.31.188.11/16", "running"]).await?;
    ensure!(nodes.lines().count() == 4, "{nodes}");

    wait_for_explanation(
        lab,
        "web",
        0,
        &[
            &vip,
            "is announced",
            "no group named → group default",
            "Election:",
            "Standby:",
            " ready on ",
        ],
    )
    .await?;
    wait_for_explanation(lab, &vip, 0, &["default/web"]).await?;
    wait_for_explanation(lab, "10.31.200.30", 0, &["is free", "could announce it"]).await?;
    wait_for_explanation(lab, "10.99.0.1", 0, &["is not in any group"]).await?;

    check_output(lab, &["events", "web"], &["AddressAssigned", "AnnouncingLocal"]).await?;
    check_output(lab, &["pin", "-n", "default"], &["purelb.io/addresses", &vip]).await?;
    check_output(lab, &["bgp", "sessions"], &["no agent reports a BGP session"]).await?;
    check_output(lab, &["version"], &["3 nodes", "v1."]).await?;
    check_output(lab, &["completion", "bash"], &["simulate-drain"]).await?;
    check_output(lab, &["status", "-o", "yaml"], &["kind: Status"]).await?;
    check_output(lab, &["ip", &vip], &["eth0", "default/web"]).await?;
    check_all_contexts(lab).await?;

    let missing = lab.run_plugin(["explain", "nothing"]).await?;
    ensure!(
        exit_code(&missing)? == 2 && missing.stderr.contains("there is no Service default/nothing"),
        "{missing:?}"
    );

    check_reader_role(lab).await?;

    check_drain_matches_preview(lab, &vip).await?;

    wait_until_no_findings(lab).await
}

async fn check_drain_matches_preview(lab: &Lab, vip: &str) -> Result<()> {
    let report = check_output(lab, &["vips", "-o", "json"], &[]).await?;
    let report: Value = serde_json::from_str(&report)?;
    let row = report["vips"]
        .as_array()
        .context("no vips")?
        .iter()
        .find(|row| row["address"] == vip);
    let row = row.context("the address is not listed")?;
    let (owner, standby) = (
        row["owner"].as_str().context("no owner")?,
        row["standby"].as_str().context("no standby")?,
    );

    let drain = check_output(
        lab,
        &["nodes", "--simulate-drain", owner],
        &[&format!("if {owner} fails"), "all its addresses remain announced"],
    )
    .await?;
    let line = drain.lines().find(|line| line.ends_with(&format!("→ {standby}")));
    ensure!(line.is_some_and(|line| line.contains(vip)), "{drain}");

    check_output(lab, &["drain", owner], &["is drained"]).await?;
    wait_until("the standby has it", LONG_TIMEOUT, async || {
        let output = check_output(lab, &["vips", "--node", standby], &[]).await?;
        ensure!(output.contains(&format!("{vip} ")), "{output}");
        Ok(())
    })
    .await?;
    check_move_in_history(lab, vip, owner, standby).await?;

    // The other nodes can be drained too, but the last one only by force.
    check_output(lab, &["drain", standby], &[]).await?;
    let last = lab
        .nodes()
        .iter()
        .find(|node| node.name != owner && node.name != standby);
    let last = last.context("no third node")?.name.as_str();
    let refused = lab.run_plugin(["drain", last]).await?;
    ensure!(
        exit_code(&refused)? == 2 && refused.stderr.contains("nothing was changed"),
        "{refused:?}"
    );

    for node in [owner, standby] {
        check_output(lab, &["undrain", node], &["announces addresses again"]).await?;
    }
    Ok(())
}

/// All clusters of a kubeconfig, of which one does not respond.
async fn check_all_contexts(lab: &Lab) -> Result<()> {
    let path = "/run/lab/many.yaml";
    std::fs::copy(lab.host_path(lab.admin_kubeconfig()), lab.host_path(path))?;
    let arguments = ["status", "--all-contexts", "--kubeconfig", path];
    let single = check_output(lab, &arguments, &["all is well", "3/3"]).await?;
    ensure!(single.lines().count() == 2, "{single}");

    let server = "--server=https://10.31.188.99:6443";
    for set in [
        &["set-cluster", "gone", server][..],
        &["set-context", "gone", "--cluster=gone"],
        // A second way into it is no second cluster.
        &["set-context", "gone-too", "--cluster=gone"],
    ] {
        let config = ["config", "--kubeconfig", path];
        lab.kubectl(config.iter().chain(set).copied()).await?;
    }

    let output = lab
        .run_plugin(arguments.iter().copied().chain(["--timeout=6s"]))
        .await?;
    ensure!(
        exit_code(&output)? == 2 && output.stdout.contains("all is well") && output.stdout.contains("gone "),
        "{output:?}"
    );
    ensure!(
        output.stdout.contains("not reachable: ") && output.stdout.lines().count() == 3,
        "{output:?}"
    );
    Ok(())
}

/// The allocator also records a move, for longer than the node does.
async fn check_move_in_history(lab: &Lab, vip: &str, from: &str, to: &str) -> Result<()> {
    let history = KubectlQuery::new(lab, "get configmap -n purelb purelb-history-moved-0 -o yaml");
    history.wait_for_text(&format!("\"to\":\"{to}\""), LONG_TIMEOUT).await?;

    let parts = ["assigned", "default/web", "from default", &format!("{from} → {to}")];
    check_output(lab, &["history", vip], &parts).await?;
    Ok(())
}

/// A user with the sample role can use all verbs that read. One without rights gets an error.
async fn check_reader_role(lab: &Lab) -> Result<()> {
    let role = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("kubectl-purelb");
    lab.apply(&std::fs::read_to_string(role.join("role.yaml"))?).await?;
    lab.kubectl(["create", "serviceaccount", "reader"]).await?;
    let kubeconfig = lab.service_account_kubeconfig("default", "reader").await?;
    let refused = lab.run_plugin(["status", "--kubeconfig", &kubeconfig]).await?;
    ensure!(
        exit_code(&refused)? == 2 && refused.stderr.contains("Services cannot be read"),
        "{refused:?}"
    );

    let bind = [
        "create",
        "clusterrolebinding",
        "reader",
        "--clusterrole=purelb:plugin",
        "--serviceaccount=default:reader",
    ];
    lab.kubectl(bind).await?;

    let leftover =
        "kubectl create clusterrolebinding old-agents --clusterrole none --serviceaccount purelb:lbnodeagent";
    lab.kubectl_script(leftover).await?;
    wait_until("check notes the permissions", LONG_TIMEOUT, async || {
        check_output(lab, &["check", "--kubeconfig", &kubeconfig], &["PLB119"]).await
    })
    .await?;
    lab.kubectl(["delete", "clusterrolebinding", "old-agents"]).await?;

    for verb in [
        "status", "check", "vips", "events", "history", "nodes", "pools", "version",
    ] {
        wait_until(&format!("a reader may {verb}"), LONG_TIMEOUT, async || {
            let output = lab
                .run_plugin([verb, "--kubeconfig", &kubeconfig])
                .await?
                .into_stdout()?;
            ensure!(!output.contains("not checked"), "{output}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Objects that are not applied.
async fn check_manifest_files(lab: &Lab) -> Result<()> {
    let path = lab.host_path("/run/lab/broken.yaml");
    std::fs::write(&path, broken_objects())?;
    let output = lab.run_plugin(["check", "-f", "/run/lab/broken.yaml"]).await?;
    ensure!(exit_code(&output)? == 1, "{output:?}");
    for part in [
        "PLB401",
        "PLB402",
        "PLB404",
        "PLB410",
        "PLB301",
        "PLB302",
        "PLB305",
        "Service default/typo",
    ] {
        ensure!(output.stdout.contains(part), "{part} is missing:\n{}", output.stdout);
    }
    std::fs::write(&path, healthy_objects())?;
    check_output(lab, &["check", "-f", "/run/lab/broken.yaml"], &["all is well"]).await?;
    wait_until_no_findings(lab).await
}

/// Findings about objects.
async fn check_object_findings(lab: &Lab) -> Result<()> {
    lab.apply(&broken_objects()).await?;
    let first = KubectlQuery::new(lab, "get service first");
    first.wait_for_text("10.31.201.1", LONG_TIMEOUT).await?;
    lab.apply(&overflow_service()).await?;

    let foreign_ingress = json!({"loadBalancer": {"ingress": [{"ip": "192.168.1.77"}]}});
    lab.patch_status("service", "default", "web", foreign_ingress).await?;

    wait_for_findings(
        lab,
        &[
            (
                "PLB401",
                "Service default/misspelt",
                "did you mean purelb.io/service-group?",
            ),
            ("PLB402", "Service default/foreign-key", "is kube-vip's"),
            ("PLB410", "Service default/typo", "unknown pool \"defualt\""),
            ("PLB404", "Service default/almost", "is not served"),
            (
                "PLB302",
                "ServiceGroup purelb/overlapping",
                "overlaps with already defined pool \"default\"",
            ),
            ("PLB304", "ServiceGroup purelb/small", "are in use"),
            ("PLB412", "Service default/second", "exhausted"),
            ("PLB301", "ServiceGroup purelb/nowhere", "10.31.0.0/16 (3 nodes)"),
            ("PLB430", "Service default/lost", "no node announces 10.32.0.1"),
            (
                "PLB306",
                "ServiceGroup purelb/routed",
                "the VIPs in 10.200.0.0/24 are routed",
            ),
            ("PLB305", "ServiceGroup default/elsewhere", "Move it"),
            ("PLB207", "LBNodeAgent default/elsewhere", "create it there"),
            ("PLB204", "LBNodeAgent purelb/rack", "matches no node"),
            ("PLB106", "MetalLB", "Deployment default/controller"),
            ("PLB419", "Service default/web", "192.168.1.77"),
        ],
    )
    .await?;
    // Nothing else: each of the codes above, and no other.
    let (found, _) = run_check(lab).await?;
    let codes: BTreeSet<&str> = found.iter().map(|(code, ..)| code.as_str()).collect();
    let expected = [
        "PLB106", "PLB204", "PLB207", "PLB301", "PLB302", "PLB304", "PLB305", "PLB306", "PLB401", "PLB402", "PLB404",
        "PLB410", "PLB412", "PLB419", "PLB430",
    ];
    ensure!(codes == BTreeSet::from(expected), "{found:#?}");

    check_commands_show_faults(lab).await?;

    let path = lab.host_path("/run/lab/broken.yaml");
    std::fs::write(&path, join_manifests(&[&broken_objects(), &overflow_service()]))?;
    lab.kubectl(["delete", "--wait=false", "-f", "/run/lab/broken.yaml"])
        .await?;

    let no_ingress = json!({"loadBalancer": {"ingress": null}});
    lab.patch_status("service", "default", "web", no_ingress).await?;
    wait_until_no_findings(lab).await
}

/// `explain`, `vips`, `pools` and `status` show the faults of the broken objects.
async fn check_commands_show_faults(lab: &Lab) -> Result<()> {
    wait_for_explanation(
        lab,
        "misspelt",
        1,
        &[
            "PLB401",
            "try: kubectl annotate service -n default misspelt purelb.io/service-groups-",
        ],
    )
    .await?;
    wait_for_explanation(lab, "foreign-key", 0, &["PLB402", "is announced"]).await?;
    wait_for_explanation(
        lab,
        "typo",
        1,
        &[
            "has no address",
            "unknown pool",
            "purelb.io/service-group=default --overwrite",
        ],
    )
    .await?;
    wait_for_explanation(lab, "almost", 1, &["has the class purelb", "PLB404"]).await?;
    wait_for_explanation(lab, "second", 1, &["has no address", "PLB412"]).await?;
    wait_for_explanation(
        lab,
        "lost",
        1,
        &["no node announces 10.32.0.1", "PLB301", "no node has its subnet"],
    )
    .await?;
    wait_for_explanation(lab, "unheard", 0, &["routed, held by 3 nodes", "PLB306"]).await?;
    wait_for_explanation(lab, "web", 1, &["PLB419", "192.168.1.77"]).await?;

    let vips = check_output(
        lab,
        &["vips", "--problems"],
        &["<pending>", "default/typo", "10.32.0.1", "not announced: no node"],
    )
    .await?;
    ensure!(!vips.contains("default/dns-tcp"), "{vips}");
    check_output(lab, &["pools", "nowhere"], &["no node has 10.32.0.0/24", "0 nodes"]).await?;

    let status = lab.run_plugin(["status"]).await?;
    ensure!(
        exit_code(&status)? == 1 && status.stdout.contains("10.32.0.1 not announced"),
        "{status:?}"
    );
    ensure!(status.stdout.contains("overlapping invalid"), "{status:?}");
    Ok(())
}

/// Findings about LBNodeAgents.
async fn check_agent_config_findings(lab: &Lab) -> Result<()> {
    let patch = |spec| merge_patch(lab, "lbna/default", spec);

    patch(r#"{"spec": {"local": {"localInterface": "^bond"}}}"#).await?;
    wait_for_findings(lab, &[("PLB206", "Node tiny", "matches no interface")]).await?;
    patch(r#"{"spec": {"local": {"localInterface": "eth("}}}"#).await?;
    wait_for_findings(
        lab,
        &[(
            "PLB205",
            "LBNodeAgent purelb/default",
            "is neither default nor a regular expression",
        )],
    )
    .await?;
    patch(r#"{"spec": {"local": {"localInterface": "default"}}}"#).await?;
    wait_until_no_findings(lab).await?;

    // One that is for other nodes: these announce nothing.
    patch(r#"{"spec": {"nodeSelector": {"matchLabels": {"rack": "none"}}}}"#).await?;
    crate::fixtures::wait_for_announced_reason(lab, "web", "NoAgent").await?;
    wait_for_findings(
        lab,
        &[
            ("PLB203", "Node tiny", "so it announces nothing"),
            ("PLB204", "LBNodeAgent purelb/default", "matches no node"),
            ("PLB430", "Service default/web", "no node announces"),
        ],
    )
    .await?;
    wait_for_explanation(lab, "web", 1, &["no node announces", "PLB203"]).await?;
    patch(r#"{"spec": {"nodeSelector": null}}"#).await?;
    wait_until_no_findings(lab).await?;

    let saved = lab
        .kubectl(["get", "lbna", "default", "-n", "purelb", "-o", "json"])
        .await?;
    let mut saved: Value = serde_json::from_str(&saved)?;
    saved["metadata"] = json!({"name": "default", "namespace": "purelb"});
    lab.kubectl(["delete", "lbna", "default", "-n", "purelb"]).await?;

    wait_until("check finds that it is gone", LONG_TIMEOUT, async || {
        let (found, code) = run_check(lab).await?;
        let codes: Vec<&str> = found.iter().map(|(code, ..)| code.as_str()).collect();
        ensure!(codes == ["PLB202"] && code == 0, "{code}: {found:#?}");
        Ok(())
    })
    .await?;
    ensure!(exit_code(&lab.run_plugin(["check", "--strict"]).await?)? == 1);
    lab.apply(&saved).await?;
    wait_until_no_findings(lab).await?;

    exclude_node(lab, "--all").await?;
    wait_for_findings(
        lab,
        &[
            ("PLB208", "Nodes", "every node is excluded"),
            ("PLB430", "Service default/web", "no node announces"),
        ],
    )
    .await?;
    include_node(lab, "--all").await?;
    wait_until_no_findings(lab).await
}

/// The objects in which Calico's manifest and Cilium's chart keep these settings. Their Pods select no node.
const NETWORK_PLUGIN_OBJECTS: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: calico-node, namespace: kube-system}
spec:
  selector: {matchLabels: {k8s-app: calico-node}}
  template:
    metadata: {labels: {k8s-app: calico-node}}
    spec:
      nodeSelector: {none: none}
      containers: [{name: calico-node, image: calico, env: [{name: IP6, value: autodetect}]}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: cilium, namespace: default}
spec:
  selector: {matchLabels: {k8s-app: cilium}}
  template:
    metadata: {labels: {k8s-app: cilium}}
    spec: {nodeSelector: {none: none}, containers: [{name: cilium-agent, image: cilium}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: cilium-config, namespace: default}
data: {enable-bpf-masquerade: 'true', enable-ipv6: 'true'}
";

#[test]
fn settings_of_network_plugins_are_found_before_the_installation() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.apply(NETWORK_PLUGIN_OBJECTS).await?;
        let report = lab.run_plugin(["check", "--pre"]).await?.stdout;
        for text in ["PLB221", "kube-system/calico-node", "default/cilium-config"] {
            ensure!(report.contains(text), "{report}");
        }

        let correction = "IP6_AUTODETECTION_METHOD=kubernetes-internal-ip";
        lab.kubectl(["set", "env", "daemonset/calico-node", "-n", "kube-system", correction])
            .await?;
        let report = lab.run_plugin(["check", "--pre"]).await?.stdout;
        ensure!(report.contains("Cilium") && !report.contains("Calico"), "{report}");
        Ok(())
    })
}

/// Writes reports as components do whose clocks are years slow. The API server records the real time of each write.
async fn report_with_slow_clocks(lab: &Lab, node: &str) -> Result<()> {
    let metadata = |name: &str| json!({"name": name, "namespace": "purelb"});
    let lbnode = json!({"apiVersion": "purelb.io/v2", "kind": "LBNode", "metadata": metadata(node), "spec": {}});
    let report = json!({"apiVersion": "purelb.io/v2", "kind": "LBNode", "metadata": metadata(node),
        "status": {"members": 1, "renewed": "2020-01-01T00:00:00Z"}});
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": metadata("purelb-allocator"),
        "spec": {"holderIdentity": "slow", "leaseDurationSeconds": 600, "renewTime": "2020-01-01T00:00:00.000000Z"}});

    lab.apply(&lbnode).await?;
    let script = format!(
        "echo '{report}' | kubectl apply --server-side --subresource status --field-manager purelb-lbnodeagent -f -
        echo '{lease}' | kubectl create --field-manager allocator -f -"
    );
    lab.kubectl_script(&script).await.map(drop)
}

#[test]
fn plugin_judges_components_by_the_api_servers_clock() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        lab.install().await?;
        let node = &lab.node("w11")?.name;
        report_with_slow_clocks(&lab, node).await?;

        let (found, _) = run_check(&lab).await?;
        let has = |code: &str, object: &str| found.iter().any(|it| it.0 == code && it.1.contains(object));
        ensure!(!has("PLB104", node) && !has("PLB102", ""), "{found:#?}");
        ensure!(has("PLB123", node) && has("PLB123", "purelb/slow"), "{found:#?}");
        Ok(())
    })
}

const NODES_ONLY_POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: from-nodes}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{ipBlock: {cidr: 10.31.188.0/25}}]}]
";

/// The user `reader` has the sample role, without the right to list policies.
async fn create_reader_without_policies(lab: &Lab) -> Result<()> {
    let role = include_str!("../../kubectl-purelb/role.yaml");
    lab.apply(&role.replace(", networkpolicies", "")).await?;
    lab.kubectl_script("kubectl create clusterrolebinding reader --clusterrole purelb:plugin --user reader")
        .await
        .map(drop)
}

#[test]
fn plugin_reads_policies_and_other_load_balancers() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        create_reader_without_policies(&lab).await?;
        lab.apply(&join_manifests(&[&ServiceManifest::web("web"), &NODES_ONLY_POLICY]))
            .await?;

        lab.install().await?;
        let _product = lab.start_product().await?;
        apply_with_retries(&lab, &healthy_objects(), LONG_TIMEOUT).await?;
        lab.apply(&local_group().field("directServerReturn", true)).await?;
        check_output(&lab, &["status", "--wait=60s"], &[]).await?;
        check_output(&lab, &["check", "--strict"], &["PLB452", "from-nodes"]).await?;
        wait_for_explanation(&lab, "web", 0, &["from-nodes"]).await?;
        let output = check_output(&lab, &["check", "--as", "reader"], &["announced"]).await?;
        ensure!(!output.to_lowercase().contains("networkpolic"), "{output}");

        let other_address = json!({"loadBalancer": {"ingress": [{"ip": "192.168.1.77"}]}});
        lab.patch_status("service", "default", "web", other_address).await?;
        lab.kubectl(["create", "deployment", "metallb", "--image=metallb", "--replicas=0"])
            .await?;
        wait_for_explanation(&lab, "web", 1, &["probably MetalLB"]).await
    })
}
