//! The page while Services and nodes change, and its links and filter.

use std::time::Duration;

use anyhow::{Result, ensure};
use crds::annotations::ALLOW_SHARED_IP;
use e2e::failover_fixture::web_pods_on_master;
use e2e::{Browser, GroupManifest, Lab, LabOptions, NODES, ROOT, ServiceManifest, join_manifests};
use serde_json::json;

use super::{contains_text, node_shows_vip_js, start_server};
use crate::fixtures::{
    Clients, LONG_TIMEOUT, Load, apply_with_retries, expose_agent_state, segment_group, wait_for_http,
};

const WEB_VIP: &str = "10.31.188.64";
const REUSED_VIP: &str = "10.31.188.65";
const SHARED_VIP: &str = "10.31.188.70";
/// More than the six connections that a browser opens to one server.
const OTHER_TABS: usize = 7;

/// By the election w11 announces [`WEB_VIP`] and w12 stands by. The Pod is on m, and declares only port 80.
fn objects_yaml() -> String {
    let shared = |name: &str, port: u16, target: u16| {
        let service = ServiceManifest::web(name).annotation(ALLOW_SHARED_IP, "key");
        let ports = json!([{"port": port, "targetPort": target}]);
        service.addresses(SHARED_VIP).ports(ports)
    };
    let limited = |name: &str| ServiceManifest::web(name).group("limited");
    join_manifests(&[
        &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "billing"}}),
        &segment_group().name("default"),
        &GroupManifest::local("limited", "10.31.201.1-10.31.201.10", "10.31.0.0/16")
            .field("maxAddressesPerNamespace", 1),
        &web_pods_on_master(1).container("web"),
        &ServiceManifest::web("web").addresses(WEB_VIP),
        &ServiceManifest::web("first").addresses(REUSED_VIP),
        &ServiceManifest::web("gone").addresses("10.31.188.66"),
        &shared("healthy", 80, 80),
        &shared("wrong-port", 81, 8081),
        &limited("invoices").namespace("billing").addresses("10.31.201.1"),
        &limited("ten").addresses("10.31.201.10"),
    ])
}

/// The texts of all elements that match a selector, separated by commas.
fn texts(selector: &str) -> String {
    format!("[...document.querySelectorAll({selector:?})].map((it) => it.textContent).join()")
}

async fn close_dialog(page: &mut Browser) -> Result<()> {
    page.press_key("Escape").await?;
    page.wait_for("document.querySelector('dialog[open]') === null").await
}

async fn check_shared_vip(lab: &Lab, page: &mut Browser) -> Result<()> {
    let load = Load::new(Clients::Single("client"), format!("{SHARED_VIP}:81").parse()?, 20);
    load.run(lab, Duration::from_secs(3)).await?;

    page.wait_for("page.header.failingServices === 1").await?;
    let red = texts("#traffic td.said.wrong");
    page.wait_for(&format!("{red} === 'default/wrong-port'")).await?;
    page.wait_for(&contains_text("#who .chip.own.bad", "default/wrong-port +1"))
        .await?;
    page.wait_for("document.title.startsWith(`(${page.header.errors + 1})`)")
        .await
}

/// The counters have forgotten the refused connections, but the fault remains.
async fn check_wrong_target_port(page: &mut Browser) -> Result<()> {
    // The counters cover a little more than the minute that `wait_for` waits.
    tokio::time::sleep(Duration::from_secs(15)).await;
    page.wait_for("page.header.failingServices === 0").await?;
    page.wait_for(&contains_text("#needs", "8081")).await?;
    let chips = texts("#who .chip.degraded");
    page.wait_for(&format!("{chips}.includes('wrong-port')")).await?;
    page.evaluate("explain('wrong-port')").await?;
    page.wait_for(&contains_text("#explain .headline + p", "8081")).await?;
    page.save_screenshot("wrong-port", false).await?;
    close_dialog(page).await
}

async fn check_namespace_limit(lab: &Lab, page: &mut Browser) -> Result<()> {
    lab.apply(&ServiceManifest::web("extra").namespace("billing").group("limited"))
        .await?;
    page.wait_for(&contains_text("#needs", "billing/extra")).await?;
    let limit = "1 address per namespace, reached by billing, default";
    page.wait_for(&contains_text("#full", limit)).await
}

async fn check_filter(page: &mut Browser) -> Result<()> {
    let (chips, findings) = (texts("#who .chip"), texts("#needs .finding b"));
    for filter in ["10.31.201.1", "Billing invoices"] {
        page.press_key("/").await?;
        page.type_text(filter).await?;
        page.wait_for(&format!("{chips} === '10.31.201.1 billing/invoices'"))
            .await?;
        page.wait_for(&format!("{findings} === 'Service billing/invoices'"))
            .await?;
        page.save_screenshot("filtered", true).await?;

        page.press_key("Enter").await?;
        page.wait_for(&contains_text("#explain[open] .headline", "billing/invoices"))
            .await?;
        close_dialog(page).await?;
        page.press_key("Escape").await?;
    }
    Ok(())
}

async fn check_links(page: &mut Browser, url: &str) -> Result<()> {
    page.open(&format!("{url}#explain=default/web")).await?;
    page.wait_for(&contains_text("#explain[open] .headline", "default/web"))
        .await?;
    close_dialog(page).await?;

    page.press_key("/").await?;
    page.type_text("ten").await?;
    page.press_key("Enter").await?;
    page.wait_for("location.hash === '#filter=ten&explain=default/ten'")
        .await?;
    page.reload().await?;
    page.wait_for(&contains_text("#explain[open] .headline", "default/ten"))
        .await?;
    page.wait_for(&format!("{} === '10.31.201.10 default/ten'", texts("#who .chip")))
        .await?;

    close_dialog(page).await?;
    page.press_key("Escape").await?;
    page.wait_for("location.hash === ''").await
}

/// The page skips the updates in which the address is free, as it would if they fell between two reads.
async fn check_reused_address(lab: &Lab, page: &mut Browser) -> Result<()> {
    page.evaluate("document.querySelector('#full .map').focus()").await?;
    page.press_key("ArrowRight").await?;
    page.wait_for(&contains_text("#full .map-text", "default/first"))
        .await?;

    page.evaluate("window.realShow = show; show = (next) => (window.skipped = next)")
        .await?;
    lab.kubectl(["delete", "service", "first"]).await?;
    lab.apply(&ServiceManifest::web("second").addresses(REUSED_VIP)).await?;
    page.wait_for("skipped.vips.some((it) => it.owner && it.services[0] === 'default/second')")
        .await?;
    page.evaluate("show = realShow; show(skipped)").await?;
    page.wait_for(&contains_text("#full .map-text", "default/second")).await
}

/// The page redraws the element that opened a dialog, and still returns the focus to it.
async fn check_focus(lab: &Lab, page: &mut Browser) -> Result<()> {
    page.click(&format!("#who .chip[title^='{WEB_VIP} ']")).await?;
    lab.kubectl(["delete", "service", "gone"]).await?;
    page.wait_for(&format!("!{}.includes('gone')", texts("#who .chip")))
        .await?;
    close_dialog(page).await?;
    page.wait_for(&format!("document.activeElement.title.startsWith('{WEB_VIP} ')"))
        .await
}

async fn check_dialogs_follow_failover(lab: &Lab, page: &mut Browser) -> Result<()> {
    let [owner, standby] = [&lab.node("w11")?.name, &lab.node("w12")?.name];
    page.click(&format!("[data-node={owner:?}] .name")).await?;
    page.click("#node [data-key=simulate]").await?;
    page.wait_for(&contains_text("#simulated", WEB_VIP)).await?;
    page.click(&format!("[data-node={owner:?}] .name")).await?;

    lab.unplug("w11").await?;
    page.wait_for(&node_shows_vip_js(standby, WEB_VIP)).await?;
    page.wait_for(&contains_text("#node dl", "unreachable")).await?;
    page.wait_for(&contains_text("#node .as-of", "UTC")).await?;
    page.wait_for(&format!("!{}", contains_text("#simulated", WEB_VIP)))
        .await?;
    page.save_screenshot("node-unreachable", false).await?;
    close_dialog(page).await?;
    page.press_key("Escape").await?;
    check_past(page, owner).await?;

    let node_step = texts("#explain .step:nth-child(3)");
    page.evaluate("explain('web')").await?;
    page.wait_for(&format!("{node_step}.includes({standby:?})")).await?;
    lab.plug_in("w11").await?;
    page.wait_for(&format!("{node_step}.includes('Node' + {owner:?})"))
        .await?;
    close_dialog(page).await
}

/// The past has neither the node that is dead today, nor a guess about the deleted Service's owner.
async fn check_past(page: &mut Browser, dead_node: &str) -> Result<()> {
    let released = "page.happened.find((it) => it.what === 'taken' && it.services[0] === 'default/gone')";
    page.wait_for(&format!("{released} !== undefined")).await?;
    page.evaluate(&format!("goTo(millis({released}.time) - 2000)")).await?;
    page.wait_for(&node_shows_vip_js(dead_node, WEB_VIP)).await?;
    page.wait_for(&contains_text("#who .body", "default/gone")).await?;
    page.save_screenshot("past-deleted", true).await?;

    let guesses = "[...document.querySelectorAll('.card.bad, .card.dead, .card .problem, #who h3')]
        .map((it) => it.textContent).filter((it) => !it.includes('not recorded'))";
    let guesses = page.evaluate(guesses).await?;
    page.press_key("n").await?;
    ensure!(guesses == json!([]), "{guesses}");
    Ok(())
}

async fn check_many_tabs(page: &mut Browser, url: &str) -> Result<()> {
    for _ in 0..OTHER_TABS {
        let tab = json!({"url": url, "background": true});
        page.call_devtools("Target.createTarget", tab).await?;
    }
    let titles = async |page: &mut Browser| {
        let targets = page.call_devtools("Target.getTargets", json!({})).await?;
        anyhow::Ok(targets.to_string().matches("purelb · ").count())
    };
    for _ in 0..60 {
        if titles(page).await? <= OTHER_TABS {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
    ensure!(titles(page).await? > OTHER_TABS, "some tabs have no data");

    page.evaluate("void explain('ten')").await?;
    page.wait_for(&contains_text("#explain .headline", "default/ten")).await
}

#[test]
fn page_follows_changes_links_and_filter() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;
        apply_with_retries(&lab, &objects_yaml(), LONG_TIMEOUT).await?;
        for node in NODES {
            expose_agent_state(&lab, node).await?;
        }
        lab.wait_for_ready_pods("default", "app=web", 1).await?;
        wait_for_http(&lab, "client", SHARED_VIP, LONG_TIMEOUT).await?;

        let (_server, url) = start_server(&lab).await?;
        let mut page = Browser::start(&lab, ROOT).await?;
        page.set_viewport(1280, "light").await?;
        page.open(&url).await?;
        page.wait_for(&node_shows_vip_js(&lab.node("w11")?.name, WEB_VIP))
            .await?;

        check_shared_vip(&lab, &mut page).await?;
        check_namespace_limit(&lab, &mut page).await?;
        check_filter(&mut page).await?;
        check_links(&mut page, &url).await?;
        check_reused_address(&lab, &mut page).await?;
        check_focus(&lab, &mut page).await?;
        check_dialogs_follow_failover(&lab, &mut page).await?;
        check_wrong_target_port(&mut page).await?;
        check_many_tabs(&mut page, &url).await?;

        let errors = page.console_errors().await?;
        ensure!(errors.is_empty(), "{errors:?}");
        Ok(())
    })
}
