//! The chart's life: install, upgrade, rollback, uninstall.

use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::{CHART_DIR, NAMESPACE};
use e2e::{HttpSession, Lab, ProbeMode, ROOT, TrafficProbe};

use super::cluster::{manifest_path, wait_for_web_vip, with_kubelets};
use super::removal::check_nodes_clean_after;
use crate::fixtures::{PROBE_INTERVAL, VERY_LONG_TIMEOUT, WAIT_TIMEOUT, get_field, open_sessions, wait_for_http};

const UDP_NODE_PORT_PATH: &str = "jsonpath={.spec.ports[?(@.protocol=='UDP')].nodePort}";
const SESSION_COUNT: usize = 20;

#[test]
fn chart_lifecycle_loses_no_traffic() -> Result<()> {
    Lab::run(with_kubelets(), async |lab| {
        let previous = install_previous(&lab).await.context("install")?;
        lab.kubectl(["apply", "-f", &manifest_path("web.yaml")]).await?;
        let local = wait_for_web_vip(&lab, "local").await?;
        let routed = wait_for_web_vip(&lab, "routed").await?;
        wait_for_http(&lab, "client", &local, VERY_LONG_TIMEOUT).await?;
        wait_for_http(&lab, "outside", &local, VERY_LONG_TIMEOUT).await?;

        let key = gossip_key(&lab).await?;
        check_only_agent_is_unrestricted(&lab).await.context("Pod Security")?;
        check_second_release_refused(&lab).await.context("a second release")?;
        // Helm also succeeds if the release has no test.
        let tests = lab.helm(["test", "purelb", "--namespace", NAMESPACE]).await;
        let tests = tests.context("helm test")?;
        ensure!(tests.contains("purelb-test"), "{tests}");

        // As a baseline, probe an address that never moves: a busy machine may lose packets anyway.
        let node_port = lab
            .kubectl(["get", "service", "local", "-n", "web", "-o", UDP_NODE_PORT_PATH])
            .await?;
        let node = lab.node("m")?.ipv4.into();
        let baseline = TrafficProbe::start(&lab, "client", ProbeMode::Udp, node, node_port.parse()?, PROBE_INTERVAL)?;

        // Two hundred datagrams a second and a hundred requests over open connections, while every Pod is replaced
        // twice.
        let datagrams = TrafficProbe::start(&lab, "client", ProbeMode::Udp, local.parse()?, 80, PROBE_INTERVAL)?;
        let server = SocketAddr::new(local.parse()?, 80);
        let sessions = open_sessions(&lab, "client", server, SESSION_COUNT, WAIT_TIMEOUT)?;
        let (stop, stopped) = mpsc::channel();
        let requests = tokio::task::spawn_blocking(move || request_until_stopped(sessions, &stopped));

        upgrade_release(&lab).await.context("upgrade")?;
        lab.helm([
            "rollback",
            "purelb",
            "1",
            "--namespace",
            NAMESPACE,
            "--wait",
            "--timeout",
            "3m",
        ])
        .await
        .context("rollback")?;

        let baseline = baseline.stop().await?;
        // A node that is silent for a second is considered dead, and its connections are dropped.
        let is_starved = baseline.longest_outage > Duration::from_millis(500);
        let report = datagrams.stop().await?;
        println!("upgrade and rollback: {report}; at an address that stays: {baseline}");
        ensure!(
            report.lost <= 2 * baseline.lost || is_starved,
            "{report}; at an address that stays: {baseline}"
        );
        drop(stop);
        let requests = requests.await?;
        ensure!(requests.is_ok() || is_starved, "{requests:?}");

        ensure!(gossip_key(&lab).await? == key, "the gossip key is another");
        ensure!(wait_for_web_vip(&lab, "local").await? == local && wait_for_web_vip(&lab, "routed").await? == routed);
        let history = lab.helm(["history", "purelb", "--namespace", NAMESPACE]).await?;
        ensure!(
            history.contains(&previous) && history.contains("Rollback to 1"),
            "{history}"
        );

        check_without_metrics_auth(&lab)
            .await
            .context("without metrics authorisation")?;
        uninstall_release(&lab).await.context("uninstall")?;
        lab.check_processes()
    })
}

/// Sends requests over the connections in turn, until one breaks. A late response is no failure: on a busy machine a
/// Pod may get no processor for a second.
fn request_until_stopped(mut sessions: Vec<HttpSession>, stopped: &mpsc::Receiver<()>) -> Result<()> {
    let started = Instant::now();
    loop {
        for session in &mut sessions {
            session
                .round_trip()
                .with_context(|| format!("a connection to {} broke after {:?}", session.pod, started.elapsed()))?;
            if stopped.recv_timeout(2 * PROBE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return Ok(());
            }
        }
    }
}

/// Installs the chart under an older version number, and returns the chart's name with that version.
async fn install_previous(lab: &Lab) -> Result<String> {
    let version = "0.0.9";
    lab.helm([
        "package",
        CHART_DIR,
        "--version",
        version,
        "--destination",
        "/run/lab/charts",
    ])
    .await?;

    let package = format!("/run/lab/charts/purelb-{version}.tgz");
    let arguments = [
        "install",
        "purelb",
        &package,
        "--namespace",
        NAMESPACE,
        "--create-namespace",
    ];
    lab.helm(arguments.into_iter().chain(["--wait", "--timeout", "3m"]))
        .await?;

    let agent = lab
        .kubectl(["get", "lbnodeagent", "-n", NAMESPACE, "-o", "name"])
        .await?;
    ensure!(agent.trim() == "lbnodeagent.purelb.io/default", "{agent}");
    Ok(format!("purelb-{version}"))
}

/// An upgrade brings the definitions to the chart's version, too.
async fn upgrade_release(lab: &Lab) -> Result<()> {
    let columns = "jsonpath={.spec.versions[?(@.name=='v2')].additionalPrinterColumns[*].name}";
    let printer_columns = async || {
        lab.kubectl(["get", "crd", "servicegroups.purelb.io", "-o", columns])
            .await
    };
    let expected = printer_columns().await?;
    ensure!(expected.contains("IPAM"), "{expected}");

    let remove_columns = r#"[{"op": "remove", "path": "/spec/versions/1/additionalPrinterColumns"}]"#;
    lab.kubectl([
        "patch",
        "crd",
        "servicegroups.purelb.io",
        "--type=json",
        "-p",
        remove_columns,
    ])
    .await?;
    ensure!(
        printer_columns().await?.is_empty(),
        "the definition of before has no columns"
    );
    // A definition that the previous version did not have.
    lab.kubectl(["delete", "crd", "lbnodes.purelb.io"]).await?;

    let arguments = [
        "upgrade",
        "purelb",
        CHART_DIR,
        "--namespace",
        NAMESPACE,
        "--set",
        "logLevel=debug",
    ];
    lab.helm(arguments.into_iter().chain(["--wait", "--timeout", "3m"]))
        .await?;

    ensure!(
        printer_columns().await? == expected,
        "the definition was not upgraded: {}",
        printer_columns().await?
    );
    lab.kubectl(["get", "crd", "lbnodes.purelb.io"])
        .await
        .context("the definition that is new was not made")?;

    let leftovers = lab.kubectl(["get", "job,clusterrole", "-A", "-o", "name"]).await?;
    ensure!(
        !leftovers.contains("crds"),
        "what upgraded the definitions is gone again: {leftovers}"
    );
    Ok(())
}

async fn check_without_metrics_auth(lab: &Lab) -> Result<()> {
    let url = format!("http://{}:7472/metrics", lab.node("m")?.ipv4);
    ensure!(lab.http_get("client", &url).await?.status == 400);

    let options = "--namespace purelb --set Prometheus.auth.enabled=false --wait --timeout 3m";
    let upgrade = ["upgrade", "purelb", CHART_DIR].into_iter().chain(options.split(' '));
    let notes = lab.helm(upgrade).await?;
    ensure!(notes.contains("any Pod or host can read"), "{notes}");
    lab.kubectl("rollout status daemonset/lbnodeagent -n purelb --timeout 3m".split(' '))
        .await?;

    ensure!(lab.http_get("client", &url).await?.status == 200);
    lab.helm(["test", "purelb", "--namespace", NAMESPACE]).await.map(drop)
}

async fn gossip_key(lab: &Lab) -> Result<String> {
    let path = "{.data.secretkey}";
    let key = get_field(lab, NAMESPACE, "secret/purelb-memberlist", path).await?;
    ensure!(!key.is_empty(), "no gossip key");
    Ok(key)
}

/// The API server says which Pods the level `restricted` would refuse.
async fn check_only_agent_is_unrestricted(lab: &Lab) -> Result<()> {
    let label = "pod-security.kubernetes.io/enforce=restricted";
    let kubectl = format!(
        "KUBECONFIG={} kubectl label --dry-run=server --overwrite namespace {NAMESPACE} {label} 2>&1",
        lab.admin_kubeconfig()
    );
    let warnings = lab.exec(ROOT, ["sh", "-c", &kubectl]).await?;

    ensure!(
        warnings.contains("lbnodeagent-") && !warnings.contains("allocator-"),
        "{warnings}"
    );
    ensure!(
        warnings.contains("host namespaces") && !warnings.contains("privileged") && !warnings.contains("seccomp"),
        "the agent needs the host's network and two capabilities, and is no privileged container: {warnings}"
    );
    Ok(())
}

async fn check_second_release_refused(lab: &Lab) -> Result<()> {
    let arguments = [
        "install",
        "another",
        CHART_DIR,
        "--namespace",
        "elsewhere",
        "--create-namespace",
    ];

    let refused = lab.try_helm(arguments).await?;
    ensure!(
        !refused.status.success()
            && refused
                .stderr
                .contains("this cluster already has release purelb in namespace purelb"),
        "{}",
        refused.stderr
    );
    Ok(())
}

async fn uninstall_release(lab: &Lab) -> Result<()> {
    let uninstall = lab.helm(["uninstall", "purelb", "--namespace", NAMESPACE, "--wait"]);
    check_nodes_clean_after(lab, uninstall).await?;

    let kinds = "deploy,ds,sa,role,rolebinding,pdb,job,lbnodeagent";
    let leftovers = lab.kubectl(["get", kinds, "-n", NAMESPACE, "-o", "name"]).await?;
    ensure!(leftovers.trim() == "serviceaccount/default", "{leftovers}");

    // The users' objects stay, and so do the addresses of their Services.
    let groups = lab
        .kubectl(["get", "servicegroups", "-n", NAMESPACE, "-o", "name"])
        .await?;
    ensure!(groups.contains("servicegroup.purelb.io/default"), "{groups}");
    wait_for_web_vip(lab, "routed").await?;
    wait_for_web_vip(lab, "local").await.map(drop)
}
