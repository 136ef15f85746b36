//! docs/control-plane-vip.md with real kubeadm, from `kubeadm init` to a cold start. `make kubeadm` runs these tests.
#![allow(clippy::indexing_slicing, reason = "a test may panic")]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::control_plane_vip_fixture::Contender;
use e2e::kubeadm_fixture::{AGENT_IMAGE, IpStack, KubeadmFixture, MANIFEST_DIR, Machine};
use e2e::wait_until;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, Client};

use crate::fixtures::VERY_LONG_TIMEOUT;

mod checks;

use checks::{list_container_ids, wait_for_cluster};

/// A second name of the image under test.
const NEW_IMAGE: &str = "localhost/bellwether/lbnodeagent:new";

/// Several times the 3 s after which the address leaves an API server that is not ready.
const MAX_OUTAGE: Duration = Duration::from_secs(20);
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const START_TIMEOUT: Duration = Duration::from_mins(5);

#[test]
#[ignore = "needs kubeadm and takes minutes: make kubeadm"]
fn ipv4_address_survives_cluster_lifecycle() -> Result<()> {
    KubeadmFixture::run(IpStack::Ipv4, check_lifecycle)
}

#[test]
#[ignore = "needs kubeadm and takes minutes: make kubeadm"]
fn dual_stack_addresses_survive_cluster_lifecycle() -> Result<()> {
    KubeadmFixture::run(IpStack::DualStack, check_lifecycle)
}

async fn check_lifecycle(fixture: &KubeadmFixture<'_>) -> Result<()> {
    let client = init_cluster(fixture).await.context("init")?;
    measure_step(&client, "two joins", join_nodes(fixture)).await?;
    measure_step(&client, "kubeadm upgrade node", upgrade_holder(fixture)).await?;
    measure_step(&client, "upgrade of the static Pod", upgrade_static_pods(fixture)).await?;
    measure_step(&client, "reset and new join", reset_holder(fixture, &client)).await?;
    restart_cluster(fixture, &client).await.context("cold start")
}

async fn init_cluster(fixture: &KubeadmFixture<'_>) -> Result<Client> {
    let started = Instant::now();
    let first = &fixture.machines[0];
    fixture.install_pod(first, AGENT_IMAGE).await?;
    let client = fixture.init(first).await?;

    wait_for_cluster(fixture, &[first]).await?;
    println!("\ninit: {:.0?}", started.elapsed());
    Ok(client)
}

async fn join_nodes(fixture: &KubeadmFixture<'_>) -> Result<()> {
    for machine in &fixture.machines[1..] {
        fixture.install_pod(machine, AGENT_IMAGE).await?;
        fixture.join(machine).await?;
    }
    wait_for_whole_cluster(fixture).await
}

async fn upgrade_holder(fixture: &KubeadmFixture<'_>) -> Result<()> {
    let (holder, standbys) = split_by_role(fixture).await?;
    let takeovers = count_takeovers(fixture, &standbys).await?;
    fixture.upgrade(holder).await?;

    let has_moved = count_takeovers(fixture, &standbys).await? > takeovers;
    ensure!(has_moved, "the address stayed while the API server was replaced");
    wait_for_whole_cluster(fixture).await
}

/// Follows the section "Upgrade": the image on every node first, then one node at a time, and the holder last.
async fn upgrade_static_pods(fixture: &KubeadmFixture<'_>) -> Result<()> {
    for machine in &fixture.machines {
        machine.ctr(&["images", "tag", AGENT_IMAGE, NEW_IMAGE]).await?;
    }

    let (holder, standbys) = split_by_role(fixture).await?;
    for standby in standbys {
        replace_static_pod(fixture, standby).await?;
        fixture
            .api_address
            .check_holder(Contender::Bellwether, &holder.node.ns)?;
    }
    replace_static_pod(fixture, holder).await?;
    wait_for_whole_cluster(fixture).await?;

    // All processes are new, so their counters cover only this upgrade.
    let takeovers = fixture.api_address.count_takeovers().await?;
    ensure!(takeovers == 1, "the address moved {takeovers} times");
    Ok(())
}

async fn replace_static_pod(fixture: &KubeadmFixture<'_>, machine: &Machine<'_>) -> Result<()> {
    let filter = r#"labels."io.kubernetes.container.name"==api-address"#;
    let list_command = ["containers", "list", "--quiet", filter];
    let old_ids = machine.ctr(&list_command).await?;
    fixture.install_pod(machine, NEW_IMAGE).await?;

    let ns = &machine.node.ns;
    let description = format!("the new Pod of {ns} is ready");
    wait_until(&description, VERY_LONG_TIMEOUT, async || {
        let ids = machine.ctr(&list_command).await?;
        ensure!(ids.lines().any(|id| !old_ids.contains(id)), "no container is new");
        fixture.lab.curl(ns, "http://localhost:7939/readyz").await.map(drop)
    })
    .await
}

async fn reset_holder(fixture: &KubeadmFixture<'_>, client: &Client) -> Result<()> {
    let (holder, standbys) = split_by_role(fixture).await?;
    fixture.reset(holder).await?;
    let manifests = holder.exec(["ls", "-A", MANIFEST_DIR]).await?;
    ensure!(manifests.is_empty(), "kubeadm reset left {manifests}");

    wait_until("the cluster answers", VERY_LONG_TIMEOUT, || request_namespace(client)).await?;
    fixture.lab.kubectl(["delete", "node", &holder.node.name]).await?;
    wait_for_cluster(fixture, &standbys).await?;

    fixture.install_pod(holder, NEW_IMAGE).await?;
    fixture.join(holder).await?;
    wait_for_whole_cluster(fixture).await
}

/// The kubelets must start the static Pod without an API server, and no node has the address at that time.
async fn restart_cluster(fixture: &KubeadmFixture<'_>, client: &Client) -> Result<()> {
    let old_containers = list_container_ids(fixture).await?;
    futures::future::try_join_all(fixture.machines.iter().map(Machine::power_off)).await?;
    for address in fixture.stack.api_addresses() {
        let address = address.to_string();
        fixture
            .lab
            .wait_for_holders(&address, None, &[], VERY_LONG_TIMEOUT)
            .await?;
    }

    let started = Instant::now();
    futures::future::try_join_all(fixture.machines.iter().map(Machine::power_on)).await?;
    fixture.api_address.wait_for_holder().await?;
    let held_after = started.elapsed();
    wait_until("the cluster answers", START_TIMEOUT, || request_namespace(client)).await?;
    let answered_after = started.elapsed();

    // The Pods' status is stale until the kubelets report again.
    wait_until("the kubelets report new containers", START_TIMEOUT, async || {
        let containers = list_container_ids(fixture).await?;
        ensure!(containers.is_disjoint(&old_containers), "some are old");
        Ok(())
    })
    .await?;
    wait_for_whole_cluster(fixture).await?;

    println!(
        "cold start: {:.0?}, a holder after {held_after:.1?}, an answer after {answered_after:.1?}",
        started.elapsed()
    );
    Ok(())
}

async fn wait_for_whole_cluster(fixture: &KubeadmFixture<'_>) -> Result<()> {
    wait_for_cluster(fixture, &fixture.machines.iter().collect::<Vec<_>>()).await
}

/// The holder and the standbys.
async fn split_by_role<'a>(fixture: &'a KubeadmFixture<'a>) -> Result<(&'a Machine<'a>, Vec<&'a Machine<'a>>)> {
    let ns = fixture.api_address.wait_for_holder().await?;
    let (holders, standbys): (Vec<_>, _) = fixture.machines.iter().partition(|machine| machine.node.ns == ns);
    Ok((holders[0], standbys))
}

async fn count_takeovers(fixture: &KubeadmFixture<'_>, machines: &[&Machine<'_>]) -> Result<u64> {
    let mut total = 0;
    for machine in machines {
        total += fixture.api_address.metric(&machine.node.ns, "takeovers_total").await?;
    }
    Ok(total)
}

/// Runs a step while a client sends requests to the address. Fails if the client gets no response for [`MAX_OUTAGE`].
async fn measure_step(client: &Client, name: &'static str, step: impl Future<Output = Result<()>>) -> Result<()> {
    let started = Instant::now();
    let (mut last_answer, mut outage) = (started, Duration::ZERO);
    let (mut requests, mut failures) = (0, 0);
    let send_requests = async {
        loop {
            let is_answered = request_namespace(client).await.is_ok();
            requests += 1;
            if is_answered {
                outage = outage.max(last_answer.elapsed());
                last_answer = Instant::now();
            } else {
                failures += 1;
            }
            tokio::time::sleep(REQUEST_INTERVAL).await;
        }
    };
    tokio::select! {
        outcome = step => outcome.context(name)?,
        () = send_requests => {}
    }

    let outage = outage.max(last_answer.elapsed());
    println!(
        "{name}: {:.0?}, {failures} of {requests} requests failed, at most {outage:.1?} between answers",
        started.elapsed()
    );
    ensure!(outage < MAX_OUTAGE, "{name}: no answer for {outage:.1?}");
    Ok(())
}

/// Sends a request to which the API server can respond only with a quorum of etcd.
async fn request_namespace(client: &Client) -> Result<()> {
    let namespaces: Api<Namespace> = Api::all(client.clone());
    tokio::time::timeout(REQUEST_TIMEOUT, namespaces.get("default")).await??;
    Ok(())
}
