//! Faults that do no harm until the next drain or failover are reported beforehand.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{
    DeploymentManifest, GroupManifest, Lab, LabOptions, ServiceManifest, SpeakerConfig, SpeakerKind, collect_manifests,
    join_manifests, wait_until,
};
use serde_json::json;
use tokio::time::sleep;

use crate::fixtures::{WAIT_TIMEOUT, apply_with_retries, exclude_node, routed_group};

const CILIUM: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: cilium-config}
data: {kube-proxy-replacement: 'true'}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: cilium}
spec:
  selector: {matchLabels: {app: cilium}}
  template:
    metadata: {labels: {app: cilium}}
    spec: {nodeSelector: {absent: label}, containers: [{name: cilium, image: cilium}]}
";

/// Waits until one line of a plugin command's output has all these parts, and returns that line.
async fn wait_for_line(lab: &Lab, arguments: &[&str], parts: &[&str]) -> Result<String> {
    wait_until(&format!("{arguments:?} prints {parts:?}"), WAIT_TIMEOUT, async || {
        sleep(Duration::from_secs(1)).await;
        let output = lab.run_plugin(arguments).await?;
        let text = output.stdout + &output.stderr;
        let line = text.lines().find(|line| parts.iter().all(|part| line.contains(part)));
        line.map(ToOwned::to_owned).with_context(|| text.clone())
    })
    .await
}

/// The router doesn't list w12, which has no routed VIP.
async fn check_idle_sessions(lab: &Lab) -> Result<()> {
    let (w11, w12) = (&lab.node("w11")?.name, &lab.node("w12")?.name);
    wait_for_line(lab, &["bgp", "sessions"], &[w11, "Established"]).await?;
    wait_for_line(lab, &["check"], &["‼ PLB209", w12]).await?;

    let metrics = lab.agent_metrics("w12").await?;
    ensure!(!metrics.contains("bgp_session_up{"), "an alert would fire");
    Ok(())
}

/// Only w11 can advertise the `Local` Service, and w12 lacks the VLAN.
async fn check_next_moves(lab: &Lab) -> Result<()> {
    let (w11, w12) = (&lab.node("w11")?.name, &lab.node("w12")?.name);
    for (node, host) in [("m", 1), ("w11", 11)] {
        let script = format!(
            "ip link add dmz0 up type veth peer name dmz-port; ip link set dmz-port up
             ip address add 192.168.56.{host}/24 dev dmz0"
        );
        lab.exec(node, ["sh", "-ec", &script]).await?;
    }
    lab.apply(&join_manifests(&[
        &DeploymentManifest::web("default", 1).pod_field("nodeName", w11.as_str()),
        &GroupManifest::local("dmz", "192.168.56.100-192.168.56.109", "192.168.56.0/24")
            .local_field("interface", "dmz0"),
        &ServiceManifest::web("public").group("dmz").policy_local(),
        &ServiceManifest::web("api").group("routed").policy_local(),
    ]))
    .await?;

    wait_for_line(lab, &["check"], &["‼ PLB234", "dmz0", w12, "default/public"]).await?;
    wait_for_line(
        lab,
        &["drain", w11],
        &["don't evict", "BGP session", w12, "default/api"],
    )
    .await?;
    Ok(())
}

async fn check_node_ports(lab: &Lab) -> Result<()> {
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81}]);
    let service = ServiceManifest::web("db").ports(ports);
    lab.apply(&service.field("loadBalancerSourceRanges", ["10.31.0.0/16"]))
        .await?;
    let finding = wait_for_line(lab, &["check"], &["‼ PLB457", "default/db"]).await?;
    wait_for_line(lab, &["explain", "db"], &["NodePortsOpen"]).await?;

    let (_, command) = finding.split_once("kubectl ").context("no command")?;
    lab.kubectl(command.split(' ').map(|word| word.trim_matches('\'')))
        .await?;
    let node_ports = lab
        .kubectl(["get", "service/db", "-o=jsonpath={.spec.ports[*].nodePort}"])
        .await?;
    ensure!(node_ports.trim().is_empty(), "{node_ports} is still open");
    Ok(())
}

/// Together, these lists exceed the port filter's capacity.
async fn check_truncated_ranges(lab: &Lab) -> Result<()> {
    let services = (0..68).map(|list| {
        let ranges: Vec<_> = (0..256).map(|index| format!("100.{list}.{index}.0/24")).collect();
        let service = ServiceManifest::new(&format!("list{list}")).without_node_ports();
        service.annotation(crds::source_ranges::LEGACY_ANNOTATION, &ranges.join(","))
    });
    lab.apply(&collect_manifests(services)).await?;
    wait_for_line(lab, &["check"], &["‼ PLB455", "denies some clients"])
        .await
        .map(drop)
}

async fn check_pod_marking(lab: &Lab) -> Result<()> {
    lab.apply(CILIUM).await?;
    wait_for_line(lab, &["check", "--pre"], &["‼ PLB234", "markPodsOfDeadNodes=true"])
        .await
        .map(drop)
}

#[test]
fn check_warns_before_patch_day() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let router = SpeakerConfig::from_file("ebgp/router.conf")?.with_nodes([lab.node("w11")?]);
        let _router = lab.start_speaker(SpeakerKind::Frr, "router", &router).await?;
        lab.start_allocator().await?;
        let agent_of_m = lab.start_agent("m").await?;
        let mut daemons = Vec::new();
        for node in ["w11", "w12"] {
            let config = SpeakerConfig::from_file("ebgp/node-bird.conf")?.for_node(lab.node(node)?);
            let bird = lab.start_speaker(SpeakerKind::Bird, node, &config).await?;
            lab.start_agent_with_env(node, &[("PURELB_ROUTING_DAEMON", &bird.control_socket())])
                .await?;
            daemons.push(bird);
        }
        let default = GroupManifest::local("default", "10.31.200.1-10.31.200.99", "10.31.0.0/16");
        apply_with_retries(&lab, &join_manifests(&[&default, &routed_group()]), WAIT_TIMEOUT).await?;

        let switch_off_drained_node = async {
            let name = &lab.node("m")?.name;
            exclude_node(&lab, name).await?;
            lab.kubectl(["cordon", name]).await?;
            wait_for_line(&lab, &["drain", name], &["is drained"]).await?;
            agent_of_m.kill().await?;
            wait_for_line(&lab, &["check"], &["· PLB120", name]).await?;
            let check = lab.run_plugin(["check"]).await?;
            ensure!(check.status.success() && !check.stdout.contains("7934"), "{check:?}");
            Ok(())
        };

        // The faults are independent, so one failure shouldn't hide the others.
        let results = [
            check_idle_sessions(&lab).await,
            check_next_moves(&lab).await,
            check_node_ports(&lab).await,
            switch_off_drained_node.await,
            check_truncated_ranges(&lab).await,
            check_pod_marking(&lab).await,
        ];
        let errors: Vec<_> = results
            .into_iter()
            .filter_map(Result::err)
            .map(|it| format!("{it:#}"))
            .collect();
        ensure!(errors.is_empty(), "{}", errors.join("\n\n"));
        Ok(())
    })
}
