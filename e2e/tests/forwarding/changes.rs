//! Changes of Pods, Services and agents move no flow and no sticky client, as with kube-proxy alone.

use std::fmt::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, Options, Session, wait_until};
use serde_json::json;

use super::SOON;
use super::site::{BURST, Site, both_protocols, go_on, pods_of};

const LAN: [&str; 2] = ["10.31.200.", "fd00:10:31::200:"];

/// The Pod of each of many clients.
async fn pods_of_clients(lab: &Lab, server: SocketAddr) -> Result<Vec<String>> {
    let script = format!(
        "for host in $(seq {BURST}); do
           ip address replace 10.31.77.$host/16 dev eth0
           curl -sSI --noproxy '*' --max-time 10 --interface 10.31.77.$host http://{server}/ | grep x-pod
         done"
    );
    let answers = lab.exec("client", ["sh", "-ec", &script]).await?;
    Ok(answers.lines().map(ToOwned::to_owned).collect())
}

#[test]
fn flows_and_sticky_clients_keep_their_pod_with_each_setting() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        lab.install().await?;
        let mut agents = lab.start_product().await?.agents;
        let site = Site {
            lab: &lab,
            clients: "client",
        };
        site.group(LAN, None).await?;
        for (pod, app, node) in [("a", "web", "w11"), ("b", "web", "w12"), ("green", "green", "m")] {
            site.pod(pod, app, node).await?;
        }
        let web = site
            .service("web", "10.31.200.21", json!({"ports": both_protocols()}))
            .await?;
        let sticky = site
            .service("sticky", "10.31.200.22", json!({"sessionAffinity": "ClientIP"}))
            .await?;

        for (setting, state) in [(Some(true), "On"), (Some(false), "Disabled"), (None, "On")] {
            site.group(LAN, setting).await?;
            site.reports(state).await?;
            let mut open = site.reaches(web, &["a", "b"]).await?;
            let sockets = site.sockets(web)?;
            let (sessions, clients) = (pods_of(&sockets)?, pods_of_clients(&lab, sticky).await?);
            let mut are_kept = |when: &str| {
                ensure!(
                    pods_of(&sockets)? == sessions,
                    "{setting:?}, {when}: UDP sessions have another Pod"
                );
                go_on(&mut open, &format!("{setting:?}, {when}"))
            };

            site.pod("c", "web", "m").await?;
            site.reaches(web, &["a", "b", "c"]).await?;
            are_kept("a Pod was added")?;
            // The address moves to another node and back with the agent of w11.
            for (node, owners) in [("w12", &["w11"][..]), ("w11", &["m", "w12"])] {
                agents.get(node).context("no agent")?.stop().await?;
                let holders = lab.holders("10.31.200.21", None).await?;
                ensure!(
                    holders.iter().all(|holder| owners.contains(&holder.as_str())),
                    "{holders:?}"
                );
                are_kept(&format!("the agent of {node} has stopped"))?;
                if node == "w12" {
                    ensure!(
                        pods_of_clients(&lab, sticky).await? == clients,
                        "{setting:?}: sticky clients have another Pod"
                    );
                }
                agents.insert(node.to_owned(), lab.start_agent(node).await?);
                lab.held_by("10.31.200.21", None, &["w11"], SOON).await?;
                are_kept(&format!("the agent of {node} runs again"))?;
            }

            // kube-proxy itself ends UDP sessions with Pods that have left the Service.
            for (app, pods) in [("green", &["green"][..]), ("web", &["a", "b", "c"])] {
                let selector = json!({"spec": {"selector": {"app": app}}}).to_string();
                lab.kubectl(["patch", "service", "web", "-p", &selector]).await?;
                site.reaches(web, pods).await?;
                go_on(&mut open, &format!("{setting:?}, the selector is {app}"))?;
            }
            lab.kubectl(["delete", "pod", "c"]).await?;
            site.reaches(web, &["a", "b"]).await?;
            // kube-proxy on each node remembers the clients that it has served.
            lab.kubectl(["delete", "service", "sticky"]).await?;
            site.service("sticky", "10.31.200.22", json!({"sessionAffinity": "ClientIP"}))
                .await?;
            wait_until("it answers", SOON, async || site.burst(sticky).map(drop)).await?;
        }

        // w11 and its Pod are in a zone of their own.
        for (node, zone) in [("m", "b"), ("w11", "a"), ("w12", "b")] {
            let label = format!("topology.kubernetes.io/zone={zone}");
            lab.kubectl(["label", "--overwrite", "node", &lab.node(node)?.name, &label])
                .await?;
        }
        let near = site
            .service("near", "10.31.200.23", json!({"trafficDistribution": "PreferClose"}))
            .await?;
        site.reaches(near, &["a"]).await.map(drop)
    })
}

/// Services of the Pods `web`, each with an address.
pub(super) fn many_services(count: usize) -> String {
    (0..count).fold(String::new(), |mut all, number| {
        let _ = writeln!(
            all,
            "---\n{{apiVersion: v1, kind: Service, metadata: {{name: many{number}}}, spec: {{type: LoadBalancer, \
             allocateLoadBalancerNodePorts: false, selector: {{app: web}}, ports: [{{port: 80}}]}}}}"
        );
        all
    })
}

#[test]
fn connections_outlive_the_owner_with_many_services_and_after_a_syn_flood() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        let site = Site {
            lab: &lab,
            clients: "client",
        };
        site.group(LAN, None).await?;
        for node in ["m", "w11", "w12"] {
            site.pod(node, "web", node).await?;
        }
        lab.apply(&many_services(120)).await?;
        let last = site.service("web", "10.31.200.199", json!({})).await?;
        site.reports("On").await?;
        site.reaches(last, &["m", "w11", "w12"]).await?;

        // The flood's handshakes never complete, since its host drops all answers.
        lab.exec(
            "outside",
            [
                "nft",
                "table ip deaf { chain in { type filter hook input priority 0; tcp sport 80 drop; }; }",
            ],
        )
        .await?;
        let flood = || (0..5_000).for_each(|_| _ = TcpStream::connect_timeout(&last, Duration::from_micros(100)));
        tokio::task::block_in_place(|| lab.in_network("outside", flood))?;
        site.reaches(last, &["m", "w11", "w12"]).await?;
        site.reports("On").await?;

        let open = || {
            (0..2 * BURST)
                .map(|_| Session::open(last, SOON))
                .collect::<Result<Vec<_>, _>>()
        };
        let mut living = lab.in_network("client", open)??;
        living.retain(|session| session.pod != "default/w11");
        ensure!(living.len() > BURST / 2, "{} connections to other nodes", living.len());
        lab.cut("w11").await?;
        go_on(&mut living, "w11 is dead")
    })
}
