//! `preempt: false` without direct server return, where every move would reset the open connections. `make cilium`
//! runs the same steps with Cilium's kube-proxy replacement.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{GroupManifest, HttpSession, Lab, LabOptions, ServiceManifest, join_manifests, wait_until};
use serde_json::json;

use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, SHORT_TIMEOUT, VERY_LONG_TIMEOUT, apply_with_retries, exclude_node, include_node,
    open_sessions, wait_for_http, wait_for_ready_agent, wait_for_sole_holder,
};

/// By the hash, w11 owns these VIPs. The last one has `externalTrafficPolicy: Local`.
const VIPS_OF_W11: [&str; 3] = ["10.31.200.2", "fd00:10:31::200:4", "10.31.200.4"];
const VIP_OF_W12: &str = "10.31.200.3";
const ENVIRONMENT: [(&str, &str); 1] = [("PURELB_SEND_FLOWS_ON", "false")];
/// Longer than a returning node waits before it takes VIPs.
const OBSERVATION_TIME: Duration = Duration::from_secs(8);
/// Long enough for the gossip to declare a node dead.
const OUTAGE_TIME: Duration = Duration::from_secs(6);

fn group(preempt: bool) -> GroupManifest {
    GroupManifest::local("default", "10.31.200.1-10.31.200.100", "10.31.0.0/16")
        .pool("fd00:10:31::200:1-fd00:10:31::200:ff", "fd00:10:31::/64")
        .field("preempt", preempt)
}

async fn add_pod(lab: &Lab, node: &str) -> Result<()> {
    let metadata = json!({"name": format!("web-{node}"), "labels": {"app": "web", "node": node}});
    let ports = [80, 81, 82].map(|port| json!({"containerPort": port}));
    let spec =
        json!({"nodeName": lab.node(node)?.name, "containers": [{"name": "web", "image": "web", "ports": ports}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    apply_with_retries(lab, &pod, LONG_TIMEOUT).await?;

    let selector = format!("node={node}");
    let ready_pod = || lab.wait_for_ready_pods("default", &selector, 1);
    wait_until("the Pod is ready", VERY_LONG_TIMEOUT * 3, ready_pod)
        .await
        .map(drop)
}

async fn create_services(lab: &Lab) -> Result<()> {
    for node in ["m", "w12"] {
        add_pod(lab, node).await?;
    }

    // Cilium mixes up connections from one client port to two Services that share a target port.
    let service = |name, vip, port: u16| {
        let ports = json!([{"port": 80, "targetPort": port}]);
        ServiceManifest::web(name).addresses(vip).family_of(vip).ports(ports)
    };
    let [cluster, cluster6, local] = VIPS_OF_W11;
    lab.apply(&join_manifests(&[
        &group(true),
        &service("cluster", cluster, 80),
        &service("cluster6", cluster6, 80),
        &service("local", local, 81).policy_local(),
        &service("other", VIP_OF_W12, 82),
    ]))
    .await?;
    rebalance(lab, &[cluster, cluster6]).await
}

/// Turns preemption on until w11 has these VIPs.
async fn rebalance(lab: &Lab, vips: &[&str]) -> Result<()> {
    lab.apply(&group(true)).await?;
    for vip in vips {
        lab.wait_for_holders(vip, None, &["w11"], LONG_TIMEOUT).await?;
    }
    check_undisturbed(lab, "turning preemption off", async || {
        lab.apply(&group(false)).await.map(drop)
    })
    .await
}

async fn wait_until_w11_is_empty(lab: &Lab) -> Result<()> {
    for vip in VIPS_OF_W11 {
        wait_until("the VIP has left w11", LONG_TIMEOUT, async || {
            let holders = lab.nodes_with_address(vip, None).await?;
            ensure!(holders.len() == 1 && holders != ["w11"], "{vip} is on {holders:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Checks that all connections survive `change`, and that w11 ends up with no VIP that another node served before.
async fn check_undisturbed(lab: &Lab, name: &str, change: impl AsyncFnOnce() -> Result<()>) -> Result<()> {
    let mut sessions: Vec<HttpSession> = Vec::new();
    let mut owners = Vec::new();
    for vip in VIPS_OF_W11.into_iter().chain([VIP_OF_W12]) {
        wait_for_http(lab, "client", vip, LONG_TIMEOUT).await?;
        sessions.extend(open_sessions(
            lab,
            "client",
            SocketAddr::new(vip.parse()?, 80),
            12,
            SHORT_TIMEOUT,
        )?);
        // A node that is cut off without losing its carrier still has its VIPs.
        let holders = lab.nodes_with_address(vip, None).await?;
        owners.push((vip, holders.into_iter().min_by_key(|node| node == "w11")));
    }

    change().await?;
    let changed_at = Instant::now();
    while changed_at.elapsed() < OBSERVATION_TIME {
        tokio::time::sleep(Duration::from_millis(100)).await;
        tokio::task::block_in_place(|| sessions.iter_mut().try_for_each(HttpSession::round_trip))
            .with_context(|| format!("{name}: a connection broke"))?;
    }

    for (vip, before) in owners {
        let after = wait_for_sole_holder(lab, vip, None, SHORT_TIMEOUT).await?;
        ensure!(
            before.as_ref() == Some(&after),
            "{name}: {vip} moved from {before:?} to {after}"
        );
    }
    println!("{name}: all {} connections survived", sessions.len());
    Ok(())
}

/// The product must be running.
pub(crate) async fn check_planned_changes(lab: &Lab) -> Result<()> {
    let w11 = &lab.node("w11")?.name;
    create_services(lab).await?;

    lab.unplug("w11").await?;
    tokio::time::sleep(OUTAGE_TIME).await;
    wait_until_w11_is_empty(lab).await?;
    check_undisturbed(lab, "a failed node returns", async || lab.plug_in("w11").await).await?;
    check_undisturbed(lab, "a new Pod", async || add_pod(lab, "w11").await).await?;

    rebalance(lab, &VIPS_OF_W11).await?;
    exclude_node(lab, w11).await?;
    wait_until_w11_is_empty(lab).await?;
    check_undisturbed(lab, "a drained node returns", async || include_node(lab, w11).await).await?;

    let [vip, ..] = VIPS_OF_W11;
    let holder = &lab
        .node(&wait_for_sole_holder(lab, vip, None, SHORT_TIMEOUT).await?)?
        .name;
    let explanation = lab.run_plugin(["explain", vip, "-owide"]).await?.stdout;
    ensure!(
        explanation.contains(&format!("→ {holder} (preempt: false)")),
        "{explanation}"
    );
    Ok(())
}

#[test]
fn returning_nodes_and_new_pods_take_no_vips() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let _product = lab.start_product_with_env(&ENVIRONMENT).await?;
        check_planned_changes(&lab).await?;

        check_undisturbed(&lab, "the switch restarts", async || {
            let nodes = ["w11", "w12", "m"];
            let ports = nodes.map(|node| format!("link set dev {node} down\n")).concat();
            lab.exec("root", ["sh", "-c", &format!("echo '{ports}' | ip -batch -")])
                .await?;
            tokio::time::sleep(OUTAGE_TIME).await;
            for node in nodes {
                lab.plug_in(node).await?;
            }
            tokio::time::sleep(OBSERVATION_TIME).await;
            Ok(())
        })
        .await
    })
}

#[test]
fn node_with_stale_vips_and_no_api_access_yields() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let product = lab.start_product_with_env(&ENVIRONMENT).await?;
        create_services(&lab).await?;

        let block_api = "add table inet api; add chain inet api output { type filter hook output priority 0; }; \
                         add rule inet api output tcp dport 6443 drop";
        lab.exec("w11", ["nft", block_api]).await?;
        lab.exec("root", "ip link set w11 nomaster".split(' ')).await?;
        tokio::time::sleep(OUTAGE_TIME).await;
        let reconnect = async || {
            lab.exec("root", "ip link set w11 master lan".split(' '))
                .await
                .map(drop)
        };
        check_undisturbed(&lab, "a node returns with its VIPs", reconnect).await?;

        let mut restarted = Vec::new();
        check_undisturbed(&lab, "the holders' agents restart", async || {
            for node in ["w12", "m"] {
                product.agents.get(node).context("no agent")?.stop().await?;
                restarted.push(lab.start_agent_with_env(node, &ENVIRONMENT).await?);
                wait_for_ready_agent(&lab, node).await?;
                KubectlQuery::lbnode(&lab, node, "{.status.members}")?
                    .wait_for_value("3", LONG_TIMEOUT)
                    .await?;
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
            Ok(())
        })
        .await
    })
}
