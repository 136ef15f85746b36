//! A network policy that admits only nodes and Pods fails no connection, and costs other Services nothing. One that
//! admits only some clients fails none of theirs.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions, ProxyMode, wait_until};
use serde_json::json;

use super::networks::{PODS, filter_script, start_site};
use super::site::DsrFixture;
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, get_field, options_with_proxy};

/// Opens connections from `outside` all at once, and counts those that get a response.
async fn count_served_strangers(lab: &Lab, server: SocketAddr) -> Result<usize> {
    let url = format!("http://{server}/");
    let requests = (0..24).map(|_| lab.try_exec("outside", ["curl", "--silent", "--max-time", "4", &url]));
    let outputs = futures::future::try_join_all(requests).await?;
    Ok(outputs.iter().filter(|output| !output.stdout.is_empty()).count())
}

/// The Pod on w12 admits only `client`. The owner's own Pod also answers the stranger, which must prove nothing.
async fn check_allow_list(site: &DsrFixture<'_>) -> Result<()> {
    let pods = ["office-w11", "office-w12"];
    for (pod, node) in pods.into_iter().zip(["w11", "w12"]) {
        site.start_pod(pod, "office", node).await?;
    }
    let selector = json!({"selector": {"app": "office"}});
    let server = site.create_service("office", "10.31.200.26", selector).await?;
    site.wait_for_dsr(server, &pods, "w12", true).await?;

    let pod_ip = get_field(site.lab, "default", "pod/office-w12", "{.status.podIP}").await?;
    let policy = format!("ct state established,related accept; ip daddr {pod_ip} ip saddr != 10.31.188.200 drop;");
    let script = filter_script("ip", "forward priority 0", &policy);
    site.lab.exec("w12", ["sh", "-c", &script]).await?;

    ensure!(count_served_strangers(site.lab, server).await? < 24);
    site.open_burst(server)?;
    site.wait_for_dsr(server, &pods, "w12", true).await
}

fn check_fallback(options: LabOptions) -> Result<()> {
    Lab::run(options, async |lab| {
        let (site, services) = start_site(&lab).await?;
        site.start_pod("guarded", "guarded", "w12").await?;
        let pod_ip = get_field(&lab, "default", "pod/guarded", "{.status.podIP}").await?;
        let events = KubectlQuery::new(&lab, "get events --field-selector=reason=ForwardingOff");

        // `outside` is denied, and retransmits its SYNs.
        let ranges = json!({"selector": {"name": "w12"}, "loadBalancerSourceRanges": ["10.31.188.200/32"]});
        let restricted = site.create_service("restricted", "10.31.200.25", ranges).await?;
        site.wait_for_dsr(restricted, &["w12"], "w12", true).await?;
        ensure!(count_served_strangers(&lab, restricted).await? == 0);
        check_allow_list(&site).await?;

        for (verdict, ip) in [("drop", "10.31.200.23"), ("reject", "10.31.200.24")] {
            lab.exec("w12", ["sh", "-c", &filter_script("ip", "forward priority 0", "")])
                .await?;
            let selector = json!({"selector": {"app": "guarded"}});
            let server = site.create_service(verdict, ip, selector).await?;
            site.wait_for_dsr(server, &["guarded"], "w12", true).await?;

            let policy = format!(
                "ct state established,related accept; \
                 ip daddr {pod_ip} ip saddr != {{ 10.31.188.0/25, 10.244.0.0/16 }} {verdict};"
            );
            lab.exec("w12", ["sh", "-c", &filter_script("ip", "forward priority 0", &policy)])
                .await?;
            site.open_burst(server)?;
            // The client keeps DSR for three seconds after the Pod's last answer.
            site.wait_for_dsr(server, &["guarded"], "w12", false).await?;
            let warning = [&server.to_string(), "can't restrict"];
            events.wait_for_texts(&warning, LONG_TIMEOUT).await?;
            wait_until("explain shows the fallback", LONG_TIMEOUT, async || {
                let text = lab.run_plugin(["explain", verdict]).await?.stdout;
                ensure!(text.contains(&format!("{server} has fallen back")), "{text}");
                Ok(())
            })
            .await?;
        }

        let events = events.read().await?;
        ensure!(
            !events.contains("service/restricted") && !events.contains("service/office"),
            "{events}"
        );
        site.wait_for_dsr(restricted, &["w12"], "w12", true).await?;
        site.wait_for_dsr(services.cluster[0], &PODS, "w12", true).await?;
        let state = KubectlQuery::lbnode(&lab, "w11", "{.status.forwarding.reason}")?
            .read()
            .await?;
        ensure!(state.trim() == "On", "{state}");
        Ok(())
    })
}

#[test]
fn stopped_service_falls_back_alone_with_iptables() -> Result<()> {
    check_fallback(options_with_proxy(ProxyMode::Iptables))
}

#[test]
fn stopped_service_falls_back_alone_with_nftables() -> Result<()> {
    check_fallback(options_with_proxy(ProxyMode::Nftables))
}
