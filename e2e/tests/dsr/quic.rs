//! HTTP/3 with the real ngtcp2 client and server.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions, ROOT, wait_until};
use serde_json::json;
use tokio::time::sleep;

use super::balance::BalancedSite;
use super::networks::PODS;
use crate::fixtures::{LONG_TIMEOUT, pod_namespace};

const DIRECTORY: &str = "/run/lab/quic";
const CLIENTS: usize = 30;
const QUIET_TIME: Duration = Duration::from_mins(1);

/// Starts a server in each Pod. Its file `pod` contains the Pod's name.
async fn start_servers(lab: &Lab) -> Result<()> {
    let certificate = format!(
        "mkdir -p {DIRECTORY}; cd {DIRECTORY}; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
         -subj /CN=web.test -keyout key.pem -out cert.pem"
    );
    lab.exec(ROOT, ["sh", "-ec", &certificate]).await?;

    for pod in PODS {
        let script = format!(
            "cd {DIRECTORY}; mkdir {pod}; echo {pod} >{pod}/pod; exec gtlsserver -q -d {pod} 0.0.0.0 443 key.pem cert.pem"
        );
        let ns = pod_namespace(lab, pod).await?;
        lab.start_process(&ns, &format!("quic-{pod}"), ["sh", "-ec", &script], &[])?;
    }
    Ok(())
}

/// The QUIC connections that a node tracks.
async fn count_connections(lab: &Lab, node: &str) -> Result<usize> {
    let list = "conntrack -L -p udp --dport 443 -u SEEN_REPLY";
    Ok(lab.exec(node, list.split(' ')).await?.lines().count())
}

/// The clients connect a minute after the last TCP connection, and send their request after the owner has died.
#[test]
fn connections_on_quiet_cluster_survive_the_owner() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = BalancedSite::start(&lab).await?.site;
        start_servers(&lab).await?;
        let ports = json!([{"name": "tcp", "port": 80}, {"name": "h3", "port": 443, "protocol": "UDP"}]);
        let spec = json!({"externalTrafficPolicy": "Local", "ports": ports});
        let server = site.create_service("h3", "10.31.200.22", spec).await?;
        site.wait_for_pods(server, &PODS).await?;
        sleep(QUIET_TIME).await;

        let script = format!(
            "cd {DIRECTORY}; for client in $(seq {CLIENTS}); do mkdir got$client
               timeout 40 gtlsclient -q --delay-stream=15s --exit-on-all-streams-close --download=got$client \
                 {} 443 https://web.test/pod &
             done; wait",
            server.ip()
        );
        lab.start_process("client", "quic-clients", ["sh", "-c", &script], &[])?;
        let on_peers = wait_until("all clients are connected", LONG_TIMEOUT, async || {
            let on_peers = count_connections(&lab, "m").await? + count_connections(&lab, "w12").await?;
            ensure!(on_peers + count_connections(&lab, "w11").await? == CLIENTS);
            Ok(on_peers)
        })
        .await?;
        ensure!(on_peers >= CLIENTS / 4, "the peers serve {on_peers} of {CLIENTS}");

        // The handshakes complete meanwhile.
        sleep(Duration::from_secs(3)).await;
        lab.unplug("w11").await?;
        wait_until("the peers' clients get their response", LONG_TIMEOUT, async || {
            let script = format!("cat {DIRECTORY}/got*/pod");
            let responses = lab.exec(ROOT, ["sh", "-c", &script]).await?;
            let survivors = responses.lines().filter(|pod| *pod != "w11").count();
            ensure!(survivors == on_peers, "{survivors} of {on_peers}");
            Ok(())
        })
        .await
    })
}
