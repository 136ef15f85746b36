//! The Traffic section of `kubectl purelb ui` in a browser. Its screenshot `traffic` is `docs/pictures/ui.png`.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{Browser, GroupManifest, Lab, LabOptions, NODES, NodeNames, ROOT, ServiceManifest, collect_manifests};
use futures::future::try_join_all;
use serde_json::json;
use tokio::time::sleep;

use crate::dsr::site::DsrFixture;
use crate::fixtures::{Clients, LONG_TIMEOUT, Load, expose_agent_state, segment_group, wait_for_http};
use crate::ui::start_server;

/// Name, VIP and connections per second.
const SERVICES: [(&str, &str, u32); 4] = [
    ("ingress-nginx-controller", "10.31.188.64", 120),
    ("api", "10.31.188.65", 60),
    ("registry", "10.31.188.66", 25),
    ("grafana", "10.31.188.67", 10),
];
/// Fills a part of the graph.
const PHASE_TIME: Duration = Duration::from_secs(15);
const FIRST_ROW: &str = "document.querySelector('#traffic tbody tr')";

async fn wait_for_serving_nodes(page: &mut Browser, nodes: &str) -> Result<()> {
    let shares = format!("[...{FIRST_ROW}.querySelectorAll('.share')].map((it) => it.title).join(' ')");
    page.wait_for(&format!("{shares} === '{nodes}'")).await
}

async fn check_nothing_is_cut_off(page: &mut Browser) -> Result<()> {
    page.wait_for("[...document.querySelectorAll('html, #who .chip, #traffic .body')].every((it) => it.scrollWidth <= it.clientWidth)")
        .await
}

async fn check_failover(lab: &Lab, page: &mut Browser) -> Result<()> {
    wait_for_serving_nodes(page, "m w11 w12").await?;
    page.wait_for(&format!("Math.abs({FIRST_ROW}.cells[1].textContent - 120) < 12"))
        .await?;
    sleep(PHASE_TIME).await;

    lab.unplug("w11").await?;
    sleep(PHASE_TIME).await;
    wait_for_serving_nodes(page, "m w12").await?;
    page.wait_for(&format!(
        "{FIRST_ROW}.querySelectorAll('.graph path > title').length === 3"
    ))
    .await?;
    page.wait_for("document.querySelector('#traffic').textContent.includes('not available on w11')")
        .await?;
    page.wait_for(&format!("{FIRST_ROW}.querySelector('.graph .uncertain') !== null"))
        .await?;
    page.wait_for("[...document.querySelectorAll('.card.dead')].map((it) => it.dataset.node).join() === 'w11'")
        .await?;
    page.wait_for("!document.querySelector('.card.dead').textContent.includes('standby')")
        .await?;
    page.save_screenshot("traffic-failure", true).await?;

    lab.plug_in("w11").await?;
    wait_for_serving_nodes(page, "m w11 w12").await?;
    sleep(PHASE_TIME).await;
    check_nothing_is_cut_off(page).await?;
    page.save_screenshot("traffic", true).await
}

/// A Service that refuses its clients moves to the top and turns red.
async fn check_failing_service(lab: &Lab, page: &mut Browser) -> Result<()> {
    let [.., (name, vip, _)] = SERVICES;
    let service = |port: u16| {
        ServiceManifest::web(name)
            .addresses(vip)
            .ports(json!([{"port": 80, "targetPort": port}]))
    };
    lab.apply(&service(8080)).await?;
    page.wait_for(&format!(
        "{FIRST_ROW}.querySelector('.number.wrong')?.textContent === '100%'"
    ))
    .await?;
    page.wait_for("document.querySelector('#who .chip.bad')?.textContent.includes('grafana')")
        .await?;
    page.wait_for(&format!("{FIRST_ROW}.querySelector('.graph .failed') !== null"))
        .await?;
    for width in [400, 1400] {
        page.set_viewport(width, "light").await?;
        check_nothing_is_cut_off(page).await?;
        page.save_screenshot(&format!("refused-{width}"), true).await?;
    }
    page.click("#traffic tbody button").await?;
    page.wait_for("document.querySelector('#explain .headline.wrong + p')?.textContent.includes('8080')")
        .await?;
    page.wait_for("[...document.querySelectorAll('#explain .step:not(.well) h3')].map((it) => it.textContent).join() === '× Traffic'")
        .await?;
    page.save_screenshot("refused-explain", false).await?;
    page.press_key("Escape").await?;
    lab.apply(&service(80)).await.map(drop)
}

async fn check_200_services(lab: &Lab, page: &mut Browser) -> Result<()> {
    lab.apply(&GroupManifest::local("tenants", "10.31.201.0/24", "10.31.0.0/16"))
        .await?;
    let services =
        (SERVICES.len()..200).map(|index| ServiceManifest::web(&format!("tenant-{index}-storefront")).group("tenants"));
    lab.apply(&collect_manifests(services)).await?;
    page.wait_for("document.querySelector('[data-key=more-traffic]').textContent === 'show 192 more'")
        .await?;
    page.wait_for(&format!("{FIRST_ROW}.textContent.includes('ingress-nginx-controller')"))
        .await?;
    for (width, scheme) in [(400, "light"), (1400, "dark")] {
        page.set_viewport(width, scheme).await?;
        check_nothing_is_cut_off(page).await?;
        page.save_screenshot(&format!("traffic-200-{width}"), true).await?;
    }

    page.press_key("/").await?;
    page.type_text("tenant-199").await?;
    page.wait_for(&format!(
        "{FIRST_ROW}.textContent.includes('tenant-199') && {FIRST_ROW}.cells[1].textContent === '0'"
    ))
    .await
}

#[test]
fn page_shows_traffic_through_a_failover() -> Result<()> {
    let options = LabOptions {
        node_names: NodeNames::Short,
        ..LabOptions::fresh_api_server()
    };
    Lab::run(options, async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        lab.apply(&segment_group().name("default")).await?;
        let site = DsrFixture {
            lab: &lab,
            client_ns: "client",
        };
        for node in NODES {
            site.start_pod(node, "web", node).await?;
            expose_agent_state(&lab, node).await?;
        }
        for (name, vip, _) in SERVICES {
            lab.apply(&ServiceManifest::web(name).addresses(vip)).await?;
            wait_for_http(&lab, "client", vip, LONG_TIMEOUT).await?;
        }

        let loads = try_join_all(SERVICES.map(async |(_, vip, per_second)| -> Result<()> {
            let load = Load {
                patience: Duration::from_millis(300),
                ..Load::new(Clients::Single("client"), SocketAddr::new(vip.parse()?, 80), per_second)
            };
            loop {
                load.run(&lab, Duration::from_secs(5)).await?;
            }
        }));
        let checks = async {
            let (_server, url) = start_server(&lab).await?;
            let mut page = Browser::start(&lab, ROOT).await?;
            page.set_viewport(1280, "light").await?;
            page.open(&url).await?;
            check_failover(&lab, &mut page).await?;
            check_failing_service(&lab, &mut page).await?;
            check_200_services(&lab, &mut page).await?;

            let errors = page.console_errors().await?;
            ensure!(errors.is_empty(), "{errors:?}");
            Ok(())
        };
        tokio::select! {
            result = loads => result.map(drop),
            result = Box::pin(checks) => result,
        }
    })
}
