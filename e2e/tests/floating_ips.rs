//! The manual's recipe for rented servers: each node has a /32, and the provider routes a floating IP to one of them.

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, wait_until};

use crate::docs_examples::extract_manifests;
use crate::fixtures::{LONG_TIMEOUT, wait_for_http, web_pod_on_w12};

const FLOATING_IP: &str = "203.0.113.7";
const ROUTER_IP: &str = "10.31.254.251";

#[test]
fn recipe_serves_floating_ip_wherever_it_is_routed() -> Result<()> {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/platform-guides.md"))?;
    let recipe = extract_manifests(&page)
        .into_iter()
        .find(|manifest| manifest.contains(FLOATING_IP));
    let recipe = recipe.context("docs/platform-guides.md has no floating IP")?;

    Lab::run(LabOptions::default(), async |lab| {
        route_nodes_through_provider(&lab).await?;
        lab.install().await?;
        let _product = lab.start_product().await?;
        lab.apply(&web_pod_on_w12()).await?;
        lab.apply(&recipe).await?;
        serve_through(&lab, "w11").await?;

        wait_until(
            "check only warns, and mentions floating IPs",
            LONG_TIMEOUT,
            async || {
                let findings = lab.run_plugin(["check"]).await?.into_stdout()?;
                ensure!(
                    findings.contains("PLB306") && findings.contains("floating"),
                    "{findings}"
                );
                Ok(())
            },
        )
        .await?;

        lab.unplug("w11").await?;
        serve_through(&lab, "m").await
    })
}

async fn route_nodes_through_provider(lab: &Lab) -> Result<()> {
    for interface in ["all", "eth0"] {
        lab.exec(
            "router",
            ["sysctl", &format!("net.ipv4.conf.{interface}.send_redirects=0")],
        )
        .await?;
    }

    for node in lab.nodes() {
        let (ip, ipv6) = (node.ipv4.to_string(), node.ipv6);
        let script = format!(
            "ip address add {ip}/32 dev eth0
            ip address del {ip}/16 dev eth0
            ip -6 address flush dev eth0 scope global
            ip address add {ipv6}/128 dev eth0 nodad
            ip route flush dev eth0
            ip route add {ROUTER_IP} dev eth0
            ip route add default via {ROUTER_IP}"
        );
        lab.exec(&node.ns, ["sh", "-ec", &script]).await?;

        let pods = format!("10.244.{}.0/24", node.ipv4.octets()[3]);
        lab.exec("router", ["ip", "route", "replace", &pods, "via", &ip])
            .await?;
    }
    Ok(())
}

/// Moves the floating IP as the provider's API would, and expects a response to every request.
async fn serve_through(lab: &Lab, node: &str) -> Result<()> {
    let next_hop = lab.node(node)?.ipv4.to_string();
    lab.exec("router", ["ip", "route", "replace", FLOATING_IP, "via", &next_hop])
        .await?;

    wait_for_http(lab, "outside", FLOATING_IP, LONG_TIMEOUT).await?;
    for _ in 0..20 {
        lab.http_get("outside", &format!("http://{FLOATING_IP}/")).await?;
    }
    Ok(())
}
