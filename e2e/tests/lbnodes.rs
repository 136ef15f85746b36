//! What each agent reports in its LBNode, and how often it writes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::lbnode::{LBNode, LBNodeStatus};
use e2e::product_launcher::NAMESPACE;
use e2e::{
    FailoverFixture, GroupManifest, Lab, LabOptions, NODES, ServiceManifest, collect_manifests, failover_fixture,
    join_manifests, wait_until,
};
use kube::Api;
use kube::api::DeleteParams;
use serde_json::json;

use crate::fixtures::{KubectlQuery, WAIT_TIMEOUT, exclude_node, include_node, wait_for_takeover};

fn lbnode_api(lab: &Lab) -> Api<LBNode> {
    Api::namespaced(lab.client(), NAMESPACE)
}

async fn lbnode_status(lab: &Lab, ns: &str) -> Result<LBNodeStatus> {
    let node = lbnode_api(lab).get(&lab.node(ns)?.name).await?;
    node.status.context("no status")
}

fn announced_ips(status: &LBNodeStatus) -> BTreeSet<&str> {
    status
        .announcing
        .iter()
        .flat_map(|interface| &interface.addresses)
        .map(|held| held.ip.as_str())
        .collect()
}

async fn wait_for_status(
    lab: &Lab,
    ns: &str,
    description: &str,
    predicate: impl Fn(&LBNodeStatus) -> bool,
) -> Result<LBNodeStatus> {
    wait_until(
        &format!("the LBNode of {ns} says {description}"),
        WAIT_TIMEOUT,
        async || {
            let status = lbnode_status(lab, ns).await?;
            ensure!(predicate(&status), "{status:?}");
            Ok(status)
        },
    )
    .await
}

/// How many times LBNodes were written, as the API server counts.
async fn count_lbnode_writes(lab: &Lab) -> Result<u32> {
    let metrics = lab.kubectl(["get", "--raw", "/metrics"]).await?;
    let requests = metrics
        .lines()
        .filter(|line| line.starts_with("apiserver_request_total{"));
    let lbnode_applies =
        requests.filter(|line| line.contains("resource=\"lbnodes\"") && line.contains("verb=\"APPLY\""));
    let counts: Vec<f64> = lbnode_applies
        .map(|line| Ok(line.rsplit(' ').next().context(line.to_owned())?.parse::<f64>()?))
        .collect::<Result<_>>()?;
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a small count")]
    Ok(counts.iter().sum::<f64>() as u32)
}

/// The events about a Service that nobody announces.
async fn not_announced_events(lab: &Lab, service: &str) -> Result<Vec<String>> {
    let selector = format!("--field-selector=reason=NotAnnounced,involvedObject.name={service}");
    let messages = lab
        .kubectl([
            "get",
            "events",
            &selector,
            "-o",
            "jsonpath={range .items[*]}{.message}{'\\n'}{end}",
        ])
        .await?;
    Ok(messages.lines().map(ToOwned::to_owned).collect())
}

fn unreachable_objects() -> String {
    let pools = json!([{"pool": "10.99.0.1-10.99.0.9", "subnet": "10.99.0.0/24"}]);
    let group = GroupManifest::new("elsewhere", json!({"local": {"v4pools": pools}}));
    join_manifests(&[&group, &ServiceManifest::new("lost").group("elsewhere")])
}

/// Waits until the condition of a Service that names the announcing nodes contains this text.
async fn wait_for_announced_message(lab: &Lab, name: &str, text: &str) -> Result<()> {
    let path = "{.status.conditions[?(@.type==\"purelb.io/Announced\")].message}";
    let message = KubectlQuery::field(lab, "default", &format!("service/{name}"), path);
    message.wait_for_text(text, WAIT_TIMEOUT).await
}

async fn wait_for_not_announced_events(lab: &Lab, name: &str, text: &str, times: usize) -> Result<()> {
    wait_until(&format!("{name} is told: {text}"), WAIT_TIMEOUT, async || {
        let messages = not_announced_events(lab, name).await?;
        let count = messages.iter().filter(|message| message.contains(text)).count();
        ensure!(count == times, "{messages:?}");
        Ok(())
    })
    .await
}

#[test]
fn unannounced_vip_is_reported_until_fixed() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        FailoverFixture::start(&lab).await?;
        lab.apply(&unreachable_objects()).await?;
        let vip = failover_fixture::VIP.to_string();

        // A subnet that no node is in.
        wait_for_announced_message(
            &lab,
            "lost",
            "10.99.0.1 by nobody: no node has an interface for local addresses",
        )
        .await?;
        wait_for_not_announced_events(&lab, "lost", "10.99.0.1 is not announced: no node has an interface", 1).await?;

        lab.exec("w11", ["ip", "addr", "add", "10.99.0.200/24", "dev", "eth0"])
            .await?;
        wait_for_announced_message(&lab, "lost", &format!("10.99.0.1 by {} (eth0)", lab.node("w11")?.name)).await?;

        // Exclude every node and include them again. The second round shows that the event is emitted again.
        for round in 1..=2 {
            exclude_node(&lab, "--all").await?;
            wait_for_announced_message(&lab, "web", &format!("{vip} by nobody: no node can announce addresses"))
                .await?;
            wait_for_not_announced_events(
                &lab,
                "web",
                &format!("{vip} is not announced: no node can announce addresses"),
                round,
            )
            .await?;
            // The agents report this one, because its group is local.
            wait_for_announced_message(&lab, "lost", "is excluded").await?;
            include_node(&lab, "--all").await?;
            wait_for_announced_message(&lab, "web", "(eth0)").await?;
        }
        Ok(())
    })
}

#[test]
fn status_lists_vips_and_moves() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let vip = failover_fixture::VIP.to_string();
        let w11 = wait_for_status(&lab, "w11", "the address", |status| {
            announced_ips(status) == BTreeSet::from([vip.as_str()])
        })
        .await?;
        let since = w11.announcing[0].addresses[0].since.clone();
        ensure!(since.is_some() && w11.local == 1 && w11.members == 3, "{w11:?}");
        ensure!(
            w11.interfaces.iter().any(|interface| interface.name == "eth0"),
            "{w11:?}"
        );
        ensure!(w11.problem.is_none(), "{w11:?}");

        // A deleted LBNode is recreated, and is owned by the Node.
        let name = &lab.node("w12")?.name;
        lbnode_api(&lab).delete(name, &DeleteParams::default()).await?;
        lab.unplug("w11").await?;
        let w12 = wait_for_status(&lab, "w12", "the address", |status| {
            announced_ips(status).contains(vip.as_str())
        })
        .await?;
        let moved = w12.moves.first().context("no move")?;
        ensure!(
            moved.ip == vip && moved.from.as_ref() == Some(&lab.node("w11")?.name),
            "{moved:?}"
        );
        ensure!(moved.cause == "silent" && moved.milliseconds.is_some(), "{moved:?}");

        let object = lbnode_api(&lab).get(name).await?;
        let owner = object.metadata.owner_references.context("no owner")?;
        ensure!(owner[0].kind == "Node" && owner[0].name == *name, "{owner:?}");

        lab.plug_in("w11").await?;
        fixture.wait_for_owner("w11").await?;
        wait_for_status(&lab, "w12", "nothing", |status| {
            announced_ips(status).is_empty() && status.local == 0
        })
        .await?;

        // A stopping agent reports that it has withdrawn.
        fixture.agent("w11")?.stop().await?;
        wait_for_status(&lab, "w11", "that it is withdrawn", |status| {
            status.withdrawn && announced_ips(status).is_empty()
        })
        .await?;
        Ok(())
    })
}

const MOVING_SERVICES: usize = 200;

async fn wait_until_all_reported(lab: &Lab, nodes: &[&str]) -> Result<()> {
    wait_until(
        &format!("the LBNodes of {nodes:?} say all addresses"),
        4 * WAIT_TIMEOUT,
        async || {
            let mut total = 0;
            for ns in nodes {
                total += lbnode_status(lab, ns).await?.local;
            }
            // The fixture has one more address.
            ensure!(usize::try_from(total)? == MOVING_SERVICES + 1, "{total}");
            Ok(())
        },
    )
    .await
}

#[test]
fn moving_200_vips_costs_few_writes() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let _fixture = FailoverFixture::start(&lab).await?;

        let group = GroupManifest::local("many", "10.31.201.0/24", "10.31.0.0/16");
        let service = |number| ServiceManifest::new(&format!("s{number}")).without_node_ports();
        let services = collect_manifests((0..MOVING_SERVICES).map(|number| service(number).group("many")));
        lab.apply(&join_manifests(&[&group, &services])).await?;

        wait_until_all_reported(&lab, &NODES).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;

        let (before, moving) = (
            count_lbnode_writes(&lab).await?,
            lbnode_status(&lab, "w11").await?.local,
        );
        lab.unplug("w11").await?;
        wait_until_all_reported(&lab, &["m", "w12"]).await?;
        let written = count_lbnode_writes(&lab).await? - before;

        println!("{moving} addresses moved with {written} writes");
        ensure!(moving > 20, "only {moving} were there");
        ensure!(written <= 20, "{written} writes for {moving} addresses");
        Ok(())
    })
}

/// The API server is gone for the workers, whose connections are refused, and at the same moment the owner's cable is
/// cut.
#[test]
fn api_outage_is_quiet_and_reported_later() -> Result<()> {
    const REJECT_API_RULES: &str = "table inet cut {
        chain input {
            type filter hook input priority -300
            ip saddr { 10.31.188.11, 10.31.188.12 } tcp dport 6443 reject with tcp reset
        }
    }";
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let vip = failover_fixture::VIP.to_string();
        wait_for_status(&lab, "w11", "the address", |status| {
            announced_ips(status).contains(vip.as_str())
        })
        .await?;

        let agent = fixture.agent("w12")?;
        std::fs::write(lab.host_path("/run/lab/refuse.nft"), REJECT_API_RULES)?;
        lab.exec("m", ["nft", "-f", "/run/lab/refuse.nft"]).await?;
        lab.unplug("w11").await?;
        wait_for_takeover(&fixture, WAIT_TIMEOUT).await?;

        let (before, lines) = (agent.cpu_time()?, agent.log().lines().count());
        tokio::time::sleep(Duration::from_secs(10)).await;
        let used = agent.cpu_time()?.saturating_sub(before);
        let log = agent.log();
        let new_lines: Vec<&str> = log.lines().skip(lines).collect();

        println!(
            "in ten seconds {used:?} of processor time and {} lines",
            new_lines.len()
        );
        ensure!(used < Duration::from_secs(4), "{used:?}");
        ensure!(new_lines.len() < 40, "{} lines: {new_lines:#?}", new_lines.len());
        // Each cause is logged once: an open connection is reset, and new ones are refused.
        for text in ["LBNode not written", "events not written", "annotation not written"] {
            let (refused, reset): (Vec<_>, Vec<_>) = log
                .lines()
                .filter(|line| line.contains(text))
                .partition(|line| line.contains("Connection refused"));
            ensure!(refused.len() <= 1 && reset.len() <= 1, "{text}: {log}");
        }

        lab.exec("m", ["nft", "delete", "table", "inet", "cut"]).await?;
        wait_for_status(&lab, "w12", "the address", |status| {
            announced_ips(status).contains(vip.as_str())
        })
        .await?;
        let events = KubectlQuery::new(&lab, "get events --field-selector reason=AnnouncingLocal");
        let expected = format!("{} announcing {vip}", lab.node("w12")?.name);
        events.wait_for_text(&expected, WAIT_TIMEOUT).await
    })
}
