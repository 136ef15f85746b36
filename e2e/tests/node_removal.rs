//! Kubernetes is uninstalled from a machine that stays up, with and without the procedure in docs/maintenance.md.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{
    DeploymentManifest, Lab, LabOptions, ProbeMode, ProductProcesses, ServiceManifest, TrafficProbe, join_manifests,
};

use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, MAX_FAILOVER_TIME, PROBE_MARGIN, VERY_LONG_TIMEOUT, apply_with_retries,
    dual_stack_group, mac_address, wait_for_check_output, wait_for_http, wait_for_sole_holder,
};
use crate::vlan::site::run_script;

const MAINTENANCE_PAGE: &str = include_str!("../../docs/maintenance.md");
const VIPS: [&str; 2] = ["10.31.200.2", "fd00:10:31::c8:1"];

/// The commands in a section of the page.
fn documented_commands(heading: &str) -> Result<Vec<&'static str>> {
    let (_, rest) = MAINTENANCE_PAGE.split_once(heading).context("no such section")?;
    let lines = rest.lines().skip(1).take_while(|line| !line.starts_with('#'));
    Ok(lines
        .filter_map(|line| line.strip_prefix("    "))
        .map(str::trim)
        .collect())
}

async fn start_cluster(lab: &Lab) -> Result<ProductProcesses> {
    lab.install().await?;
    let product = lab.start_product().await?;
    let affinity = format!("kubernetes.io/hostname={}", lab.node("w11")?.name);
    let service = ServiceManifest::web("web").dual_stack().addresses(&VIPS.join(","));
    let objects = join_manifests(&[
        &dual_stack_group(),
        &DeploymentManifest::web("default", 3),
        &service.annotation(crds::annotations::NODE_AFFINITY, &affinity),
    ]);
    apply_with_retries(lab, &objects, LONG_TIMEOUT).await?;

    lab.wait_for_ready_pods("default", "app=web", 3).await?;
    for vip in VIPS {
        lab.wait_for_holders(vip, None, &["w11"], LONG_TIMEOUT).await?;
        wait_for_http(lab, "client", vip, LONG_TIMEOUT).await?;
    }
    Ok(product)
}

/// Like the uninstall scripts of k3s and RKE2, kills the containers of w11 and removes kube-proxy's rules.
async fn uninstall_kubernetes(lab: &Lab, product: &ProductProcesses) -> Result<()> {
    product.agents.get("w11").context("no agent")?.kill().await?;
    lab.kill_proxy("w11").await?;
    let script = "nft delete table ip kube-proxy; nft delete table ip6 kube-proxy";
    run_script(lab, "w11", script).await.map(drop)
}

/// Waits until another node alone has each VIP, and serves a client without a neighbour entry.
async fn wait_until_healthy(lab: &Lab) -> Result<()> {
    for vip in VIPS {
        ensure!(wait_for_sole_holder(lab, vip, None, LONG_TIMEOUT).await? != "w11");
        run_script(lab, "client", "ip neighbour flush all").await?;
        wait_for_http(lab, "client", vip, LONG_TIMEOUT).await?;
    }
    wait_for_check_output(lab, &["all is well"], LONG_TIMEOUT).await
}

#[test]
fn documented_removal_causes_no_outage() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let product = start_cluster(&lab).await?;
        let interval = Duration::from_millis(50);
        let probe = TrafficProbe::start(&lab, "outside", ProbeMode::Http, VIPS[0].parse()?, 80, interval)?;

        let commands = documented_commands("## Remove a node")?;
        ensure!(commands.len() == 4, "{commands:?}");
        for command in commands {
            let command = command.replace("node1", &lab.node("w11")?.name);
            if let Some(arguments) = command.strip_prefix("kubectl purelb ") {
                lab.run_plugin(arguments.split(' ')).await?.into_stdout()?;
            } else if command.starts_with("kubectl ") {
                lab.kubectl_script(&command).await?;
            } else {
                uninstall_kubernetes(&lab, &product).await?;
            }
        }

        wait_until_healthy(&lab).await?;
        tokio::time::sleep(MAX_FAILOVER_TIME + PROBE_MARGIN).await;
        let report = probe.report();
        println!("{report}");
        ensure!(report.longest_outage < MAX_FAILOVER_TIME, "{report}");
        Ok(())
    })
}

/// Takes 90 s: a killed agent has 30 s to restart, and each probe of a duplicate takes another 10 s.
#[test]
fn leftover_vips_are_reported_until_the_machine_is_cleaned_up() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let product = start_cluster(&lab).await?;
        let name = &lab.node("w11")?.name;
        let mac = mac_address(&lab, "w11", "eth0").await?;
        lab.kubectl(["drain", name, "--ignore-daemonsets"]).await?;
        uninstall_kubernetes(&lab, &product).await?;
        // Without its tables, the machine doesn't yield its VIPs.
        run_script(&lab, "w11", "nft flush ruleset").await?;

        let messages = VIPS.map(|vip| format!("announces {vip}, but the host with MAC address {mac}"));
        let expected = ["PLB431", &messages[0], &messages[1]];
        wait_for_check_output(&lab, &expected, VERY_LONG_TIMEOUT).await?;

        // New agents know nothing about the deleted Node.
        lab.kubectl(["delete", "node", name]).await?;
        let duplicates = KubectlQuery::field(&lab, "purelb", "lbnodes", "{.items[*].status.duplicates[*].ip}");
        for node in ["m", "w12"] {
            product.agents.get(node).context("no agent")?.kill().await?;
            lab.start_agent(node).await?;
        }
        duplicates.wait_for_value("", LONG_TIMEOUT).await?;
        wait_for_check_output(&lab, &expected, LONG_TIMEOUT).await?;

        let explanation = lab.run_plugin(["explain", "web"]).await?;
        let is_explained = !explanation.status.success() && explanation.stdout.contains(&mac);
        ensure!(is_explained, "{}", explanation.stdout);
        let ingress = KubectlQuery::field(&lab, "default", "service/web", "{.status.loadBalancer.ingress[*].ip}");
        ensure!(ingress.read().await? == VIPS.join(" "), "the Service has lost a VIP");

        let commands = documented_commands("### Clean up a removed node")?.join("\n");
        for (vip, length) in VIPS.into_iter().zip([16, 128]) {
            let script = commands.replace("192.168.1.200/24", &format!("{vip}/{length}"));
            run_script(&lab, "w11", &script).await?;
        }
        wait_until_healthy(&lab).await
    })
}
