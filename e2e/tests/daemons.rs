//! The chart's routing daemons: in the images of `images/routing` with the rights that the chart gives them, and their
//! BGP settings.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::{CHART_DIR, NAMESPACE};
use e2e::{Lab, LabOptions, SpeakerConfig, SpeakerKind, routing_daemon_pods, routing_images, wait_until};

use crate::fixtures::{KubectlQuery, VERY_LONG_TIMEOUT, wait_for_http};
use crate::install::cluster::{manifest_path, wait_for_web_vip, with_kubelets};

#[test]
fn bird_and_frr_images_route_and_answer_agents() -> Result<()> {
    let options = LabOptions {
        nodes: 2,
        ..with_kubelets()
    };

    Lab::run(options, async |lab| {
        for image in routing_images()? {
            lab.import_image(&image).await?;
        }
        let worker = lab.node("w11")?;
        let config = SpeakerConfig::from_file("ebgp/router.conf")?
            .with_nodes([worker])
            .with_permitted_prefix("10.189.0.0/16");

        for (daemon, name) in [("bird", "BIRD"), ("frr", "FRR")] {
            let upstream = lab.start_speaker(SpeakerKind::Frr, "router", &config).await?;
            install_with(&lab, daemon).await.context(daemon)?;
            lab.kubectl(["apply", "-f", &manifest_path("web.yaml")]).await?;
            let routed = wait_for_web_vip(&lab, "routed").await?;
            wait_for_http(&lab, "outside", &routed, VERY_LONG_TIMEOUT)
                .await
                .context(daemon)?;
            let hops = lab.next_hops("router", &format!("{routed}/32")).await?;
            ensure!(hops == [worker.ipv4], "{daemon}: {routed} leads to {hops:?}");
            wait_for_healthy_daemon(&lab, &worker.name, name).await?;

            // Its container starts again where it has been before.
            crash_daemon(&lab, daemon).await.context(daemon)?;

            upstream.stop().await?;
            // The agent queries the daemon through a shared socket. While the daemon restarts, the agent may report
            // that it does not respond, but must not blame the socket's permissions.
            wait_until(&format!("the agent asks {name}"), 2 * VERY_LONG_TIMEOUT, async || {
                let events = lab
                    .kubectl(["get", "events", "-n", "web", "-o", "custom-columns=:message"])
                    .await?;
                let expected = format!("{name} has no established IPv4 BGP session (10.31.254.251");
                ensure!(events.contains(&expected), "{events}");
                ensure!(!events.contains("may not open it"), "{events}");
                Ok(())
            })
            .await?;
        }
        lab.check_processes()
    })
}

/// Waits until the LBNode of a node reports both sessions of its daemon as established, and no problem.
async fn wait_for_healthy_daemon(lab: &Lab, node: &str, daemon: &str) -> Result<()> {
    let path = "{.status.routingDaemon.name} {.status.routingDaemon.established} {.status.problem}";
    let is_healthy = |status: &str| status.trim() == format!("{daemon} 2/2");
    let status = KubectlQuery::lbnode(lab, node, path)?;
    status.wait_for(VERY_LONG_TIMEOUT, is_healthy).await?;
    Ok(())
}

/// Installs the chart with one of the daemons, or changes what is installed.
async fn install_with(lab: &Lab, daemon: &str) -> Result<()> {
    let values = concat!(env!("CARGO_MANIFEST_DIR"), "/topologies/ebgp/values.yaml");
    let enabled = format!("bird.enabled={},frr.enabled={}", daemon == "bird", daemon == "frr");
    let arguments = [
        "upgrade",
        "--install",
        "purelb",
        CHART_DIR,
        "--namespace",
        NAMESPACE,
        "--create-namespace",
    ];
    let settings = ["--values", values, "--set", &enabled, "--wait", "--timeout", "3m"];
    lab.helm(arguments.into_iter().chain(settings)).await.map(drop)
}

/// Ends the daemon in its container, as a crash would, and waits until it is ready again.
async fn crash_daemon(lab: &Lab, daemon: &str) -> Result<()> {
    let component = format!("app.kubernetes.io/component={daemon}");
    // The container `bgp` runs beside it.
    let container = format!(r#".items[0].status.containerStatuses[?(@.name=="{daemon}")]"#);
    let status = format!("jsonpath={{{container}.restartCount}} {{{container}.ready}}");
    let get_status = ["get", "pods", "-n", NAMESPACE, "-l", &component, "-o", &status];

    let program = if daemon == "frr" { "bgpd" } else { "bird" };
    let kill = "for pid in $(pgrep -x \"$0\"); do \
        readlink /proc/$pid/ns/net | grep -Fqx \"$(readlink /proc/self/ns/net)\" && kill -9 $pid; done";
    lab.exec("w11", ["sh", "-c", kill, program]).await?;

    wait_until(&format!("{daemon} is back"), VERY_LONG_TIMEOUT, async || {
        let output = lab.kubectl(get_status).await?;
        ensure!(output == "1 true", "{output}");
        Ok(())
    })
    .await
}

/// Renders the chart with one of the daemons and the neighbors of `topologies/bfd`.
pub(crate) fn render_chart(lab: &Lab, daemon: &str) -> Result<String> {
    let enabled = lab.host_path(&format!("/run/lab/{daemon}.yaml"));
    std::fs::write(&enabled, format!("{{{daemon}: {{enabled: true}}}}"))?;
    let neighbors = Path::new(env!("CARGO_MANIFEST_DIR")).join("topologies/bfd/values.yaml");
    routing_daemon_pods::render_chart_templates(
        &[&format!("{daemon}.yaml"), "lbnodeagent-default.yaml"],
        &[&neighbors, &enabled],
    )
}

pub(crate) async fn set_password(lab: &Lab, password: &str) -> Result<()> {
    let secret = serde_json::json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bgp", "namespace": NAMESPACE},
        "stringData": {"router": password},
    });
    lab.apply(&secret).await.map(drop)
}

async fn wait_for_bird_sessions(lab: &Lab, count: usize) -> Result<()> {
    let socket = routing_daemon_pods::node_path(lab.node("m")?, "/run/purelb/bird/bird.ctl");
    wait_until(&format!("BIRD has {count} sessions"), VERY_LONG_TIMEOUT, async || {
        let output = lab.exec("m", ["birdc", "-s", &socket, "show", "protocols"]).await?;
        ensure!(output.matches(" BGP ").count() == count, "{output}");
        Ok(())
    })
    .await
}

/// BIRD's configuration has no way to write a double quote in a text. The other neighbors are configured.
#[test]
fn unsupported_bird_password_is_rejected() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        let node = lab.node("m")?;
        set_password(&lab, "correct\"horse").await?;
        lab.apply(&render_chart(&lab, "bird")?).await?;
        let processes = lab.run_daemon_set("bird").await?;
        let log = |name: &str| processes.get(name).context("no such process").map(e2e::Process::log);

        for (password, cause) in [
            ("correct\"horse", "a double quote"),
            ("correct\nhorse", "a control character"),
        ] {
            set_password(&lab, password).await?;
            lab.write_secret("bgp", node).await?;
            let message =
                format!("bgp.neighbors[0] (10.31.254.251): the password (key router of Secret bgp) has {cause}");
            let sidecar = processes.get("m bgp").context("no such process")?;
            sidecar.wait_for_log(&message, VERY_LONG_TIMEOUT).await?;
        }
        ensure!(
            !log("m bgp")?.contains("horse") && !log("m")?.contains("horse"),
            "a log has the password"
        );

        // The container `bgp` may report the password before BIRD has started.
        wait_for_bird_sessions(&lab, 7).await?;

        // With a supported password, there is one more session.
        set_password(&lab, "correct-horse").await?;
        lab.write_secret("bgp", node).await?;
        wait_for_bird_sessions(&lab, 8).await
    })
}
