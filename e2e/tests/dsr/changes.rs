//! Changes of Pods, Services and agents move no flow and no sticky client, as with kube-proxy alone.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, ServiceManifest, collect_manifests, wait_until};
use serde_json::json;

use super::site::{BURST_SIZE, DsrFixture, answering_pods, check_alive, tcp_and_udp_ports};
use crate::fixtures::{LONG_TIMEOUT, open_sessions};

const LAN_PREFIXES: [&str; 2] = ["10.31.200.", "fd00:10:31::200:"];

/// The Pod of each of many clients.
async fn pod_per_client(lab: &Lab, server: SocketAddr) -> Result<Vec<String>> {
    let script = format!(
        "for host in $(seq {BURST_SIZE}); do
           ip address replace 10.31.77.$host/16 dev eth0
           curl -sSI --noproxy '*' --max-time 10 --interface 10.31.77.$host http://{server}/ | grep x-pod
         done"
    );
    let answers = lab.exec("client", ["sh", "-ec", &script]).await?;
    Ok(answers.lines().map(ToOwned::to_owned).collect())
}

#[test]
fn flows_and_sticky_clients_keep_their_pod() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let mut agents = lab.start_product().await?.agents;
        let site = DsrFixture {
            lab: &lab,
            client_ns: "client",
        };

        site.apply_group(LAN_PREFIXES, None).await?;
        for (pod, app, node) in [("a", "web", "w11"), ("b", "web", "w12"), ("green", "green", "m")] {
            site.start_pod(pod, app, node).await?;
        }
        let web = site
            .create_service("web", "10.31.200.21", json!({"ports": tcp_and_udp_ports()}))
            .await?;
        let sticky = site
            .create_service("sticky", "10.31.200.22", json!({"sessionAffinity": "ClientIP"}))
            .await?;

        for (setting, state) in [(Some(true), "On"), (Some(false), "Disabled"), (None, "On")] {
            site.apply_group(LAN_PREFIXES, setting).await?;
            site.wait_for_state(state).await?;
            let mut tcp_sessions = site.wait_for_pods(web, &["a", "b"]).await?;
            let sockets = site.open_udp_sockets(web)?;
            let (udp_pods, clients) = (answering_pods(&sockets)?, pod_per_client(&lab, sticky).await?);
            let mut check_flows_kept = |when: &str| {
                ensure!(
                    answering_pods(&sockets)? == udp_pods,
                    "{setting:?}, {when}: UDP sessions have another Pod"
                );
                check_alive(&mut tcp_sessions, &format!("{setting:?}, {when}"))
            };

            site.start_pod("c", "web", "m").await?;
            site.wait_for_pods(web, &["a", "b", "c"]).await?;
            check_flows_kept("a Pod was added")?;

            // The address moves to another node and back with the agent of w11.
            for (node, owners) in [("w12", &["w11"][..]), ("w11", &["m", "w12"])] {
                agents.get(node).context("no agent")?.stop().await?;
                let holders = lab.nodes_with_address("10.31.200.21", None).await?;
                ensure!(
                    holders.iter().all(|holder| owners.contains(&holder.as_str())),
                    "{holders:?}"
                );
                check_flows_kept(&format!("the agent of {node} has stopped"))?;
                if node == "w12" {
                    ensure!(
                        pod_per_client(&lab, sticky).await? == clients,
                        "{setting:?}: sticky clients have another Pod"
                    );
                }
                agents.insert(node.to_owned(), lab.start_agent(node).await?);
                lab.wait_for_holders("10.31.200.21", None, &["w11"], LONG_TIMEOUT)
                    .await?;
                check_flows_kept(&format!("the agent of {node} runs again"))?;
            }

            // kube-proxy itself ends UDP sessions with Pods that have left the Service.
            for (app, pods) in [("green", &["green"][..]), ("web", &["a", "b", "c"])] {
                let selector = json!({"spec": {"selector": {"app": app}}}).to_string();
                lab.kubectl(["patch", "service", "web", "-p", &selector]).await?;
                site.wait_for_pods(web, pods).await?;
                check_alive(&mut tcp_sessions, &format!("{setting:?}, the selector is {app}"))?;
            }

            lab.kubectl(["delete", "pod", "c"]).await?;
            site.wait_for_pods(web, &["a", "b"]).await?;
            // kube-proxy on each node remembers the clients that it has served.
            lab.kubectl(["delete", "service", "sticky"]).await?;
            site.create_service("sticky", "10.31.200.22", json!({"sessionAffinity": "ClientIP"}))
                .await?;
            wait_until("it answers", LONG_TIMEOUT, async || site.open_burst(sticky).map(drop)).await?;
        }

        // w11 and its Pod are in a zone of their own.
        for (node, zone) in [("m", "b"), ("w11", "a"), ("w12", "b")] {
            let label = format!("topology.kubernetes.io/zone={zone}");
            lab.kubectl(["label", "--overwrite", "node", &lab.node(node)?.name, &label])
                .await?;
        }
        let near = site
            .create_service("near", "10.31.200.23", json!({"trafficDistribution": "PreferClose"}))
            .await?;
        site.wait_for_pods(near, &["a"]).await?;

        check_lagging_proxy(&site).await
    })
}

/// kube-proxy on w12 misses the first Pods of a Service, and rejects its connections. w11 serves them instead.
async fn check_lagging_proxy(site: &DsrFixture<'_>) -> Result<()> {
    // With source ranges all nodes serve, and kube-proxy chooses the Pod.
    let spec = json!({"selector": {"app": "late"}, "loadBalancerSourceRanges": ["10.0.0.0/8"]});
    site.apply_group(LAN_PREFIXES, Some(true)).await?;
    let late = site.create_service("late", "10.31.200.24", spec).await?;
    wait_until("w12 rejects connections", LONG_TIMEOUT, async || {
        let rejected = site
            .lab
            .exec("w12", ["nft", "list map ip kube-proxy no-endpoint-services"]);
        ensure!(rejected.await?.contains("10.31.200.24"), "no rule yet");
        Ok(())
    })
    .await?;

    site.lab.kill_proxy("w12").await?;
    site.start_pod("late", "late", "m").await?;
    site.wait_for_pods(late, &["late"]).await?;
    // The first burst may have come before the agent of w11 knew the Pod.
    wait_until("w12 returns connections", LONG_TIMEOUT, async || {
        let returned = ["nft", "list counter ip purelb-flows answered"];
        let before = site.lab.exec("w12", returned).await?;
        site.open_burst(late)?;
        ensure!(site.lab.exec("w12", returned).await? != before, "{before}");
        Ok(())
    })
    .await
}

/// Services without node ports. `new_service` builds each from its name.
pub(super) fn many_services_yaml(count: usize, new_service: fn(&str) -> ServiceManifest) -> String {
    collect_manifests((0..count).map(|number| new_service(&format!("many{number}")).without_node_ports()))
}

#[test]
fn owner_death_after_syn_flood_keeps_connections() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        let site = DsrFixture {
            lab: &lab,
            client_ns: "client",
        };

        site.apply_group(LAN_PREFIXES, None).await?;
        for node in ["m", "w11", "w12"] {
            site.start_pod(node, "web", node).await?;
        }
        lab.apply(&many_services_yaml(120, ServiceManifest::web)).await?;
        let last = site.create_service("web", "10.31.200.199", json!({})).await?;
        site.wait_for_state("On").await?;
        site.wait_for_pods(last, &["m", "w11", "w12"]).await?;

        // The flood's handshakes never complete, since its host drops all replies.
        lab.exec(
            "outside",
            [
                "nft",
                "table ip deaf { chain in { type filter hook input priority 0; tcp sport 80 drop; }; }",
            ],
        )
        .await?;
        let flood = || (0..5_000).for_each(|_| _ = TcpStream::connect_timeout(&last, Duration::from_micros(100)));
        tokio::task::block_in_place(|| lab.in_netns("outside", flood))?;
        site.wait_for_pods(last, &["m", "w11", "w12"]).await?;
        site.wait_for_state("On").await?;

        let mut living = open_sessions(&lab, "client", last, 2 * BURST_SIZE, LONG_TIMEOUT)?;
        living.retain(|session| session.pod != "default/w11");
        ensure!(
            living.len() > BURST_SIZE / 2,
            "{} connections to other nodes",
            living.len()
        );
        lab.unplug("w11").await?;
        check_alive(&mut living, "w11 is dead")
    })
}
