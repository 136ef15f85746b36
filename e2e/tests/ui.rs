//! The page of `kubectl purelb ui` in a browser. The test uses every part, cuts a cable while the page is open, and
//! checks that markup in a Service stays text.
#![allow(clippy::indexing_slicing, reason = "a test may panic")]

mod changes;
mod late_visit;
mod outage;

use anyhow::{Context, Result, ensure};
use e2e::failover_fixture::{VIP, web_pods_on_master};
use e2e::{Browser, Lab, LabOptions, Process, ROOT, ServiceManifest, join_manifests, wait_until};
use serde_json::Value;

use crate::fixtures::{LONG_TIMEOUT, apply_with_retries, routed_group, segment_group};

/// By the election w11 announces [`VIP`] and w12 stands by; the Pods are on m.
fn objects_yaml() -> String {
    join_manifests(&[
        &segment_group().name("default"),
        &routed_group(),
        &web_pods_on_master(1),
        &ServiceManifest::web("web").addresses("10.31.188.64"),
        &ServiceManifest::web("api").addresses("10.31.188.65"),
        &ServiceManifest::web("far").group("routed"),
    ])
}

/// Text that a browser would run if it took it for markup.
const MARKUP: &str = "<img/src=x/onerror=hacked=1><script>hacked=1</script>";

const MARKUP_EVENT: &str = "
apiVersion: events.k8s.io/v1
kind: Event
metadata: {name: hostile.1}
eventTime: '2030-01-01T00:00:00.000000Z'
type: Warning
reason: <b>bold</b>
action: None
note: '<img src=x onerror=hacked=1>'
regarding: {apiVersion: v1, kind: Service, namespace: default, name: hostile}
reportingController: purelb-allocator
reportingInstance: nobody
";

/// The chip of an address on the card of a node.
fn node_shows_vip_js(node: &str, ip: &str) -> String {
    format!(
        "[...document.querySelectorAll('[data-node={node:?}] .chip.own')].some((it) => \
         it.textContent.startsWith({ip:?}))"
    )
}

fn contains_text(selector: &str, text: &str) -> String {
    format!("document.querySelector({selector:?}).textContent.includes({text:?})")
}

/// Starts the page's server and returns its URL.
pub(crate) async fn start_server(lab: &Lab) -> Result<(Process, String)> {
    let server = lab.start_plugin("ui", ["ui", "--port", "0"])?;
    let url = wait_until("the URL is printed", LONG_TIMEOUT, async || {
        server.ensure_running()?;
        let log = server.log();
        let line = log.lines().find(|line| line.starts_with("http://127.0.0.1:"));
        line.map(ToOwned::to_owned).context("no URL yet")
    })
    .await?;
    Ok((server, url))
}

async fn http_status(lab: &Lab, arguments: &[&str]) -> Result<String> {
    let curl = [
        "curl",
        "--silent",
        "--output",
        "/dev/null",
        "--write-out",
        "%{http_code}",
        "--max-time",
        "60",
    ];
    lab.exec(ROOT, curl.iter().chain(arguments).copied()).await
}

/// Requests without the token, or from other pages, get nothing.
async fn check_access_control(lab: &Lab, url: &str) -> Result<()> {
    let (base, _) = url.split_once('?').context("no token in the URL")?;

    ensure!(http_status(lab, &[base]).await? == "403");
    ensure!(http_status(lab, &[&format!("{base}page")]).await? == "403");
    ensure!(http_status(lab, &["--header", "Host: evil.example", url]).await? == "403");
    ensure!(http_status(lab, &["--request", "POST", url]).await? == "405");
    ensure!(http_status(lab, &[url]).await? == "200");
    Ok(())
}

/// Every part is opened with mouse and keys.
async fn use_every_panel(lab: &Lab, page: &mut Browser, owner: &str) -> Result<()> {
    let vip = VIP.to_string();
    page.wait_for("document.querySelector('#needs .body').textContent.includes('PLB410')")
        .await?;
    page.wait_for("document.querySelector('#summary').textContent.includes('3/3 agents')")
        .await?;
    page.wait_for("document.querySelector('#live').textContent.startsWith('live')")
        .await?;
    page.wait_for("document.querySelectorAll('.wire .bus').length > 0")
        .await?;

    // Explain, as a picture, from the list.
    page.click("#list > summary").await?;
    page.wait_for(&format!(
        "[...document.querySelectorAll('#list td')].some((it) => it.textContent === {vip:?})"
    ))
    .await?;
    page.click(&format!("#list [data-key='l-{vip}']")).await?;
    page.wait_for("document.querySelectorAll('#explain .step.well').length === 4")
        .await?;
    page.wait_for("document.querySelector('#explain .headline').textContent.includes('default/web')")
        .await?;
    page.save_screenshot("explain", false).await?;
    page.press_key("Escape").await?;
    page.wait_for("!document.querySelector('#explain').open").await?;
    page.click("#list > summary").await?;

    // By key, and by what is typed.
    page.press_key("e").await?;
    page.wait_for("document.activeElement.id === 'what'").await?;
    page.type_text("far").await?;
    page.press_key("Enter").await?;
    page.wait_for("document.querySelector('#explain .headline')?.textContent.includes('default/far')")
        .await?;
    page.press_key("Escape").await?;
    page.press_key("e").await?;
    page.type_text("nothing").await?;
    page.press_key("Enter").await?;
    page.wait_for(
        "document.querySelector('#explain .body').textContent.includes('there is no Service default/nothing')",
    )
    .await?;
    page.press_key("Escape").await?;
    page.press_key("?").await?;
    page.wait_for("document.querySelector('#help').open").await?;
    page.press_key("Escape").await?;

    // The filter dims what does not fit.
    page.press_key("/").await?;
    page.type_text(&vip).await?;
    page.wait_for("document.querySelectorAll('.card.dim').length >= 1")
        .await?;
    page.wait_for(&node_shows_vip_js(owner, &vip)).await?;
    page.press_key("Escape").await?;
    page.wait_for("document.querySelectorAll('.card.dim').length === 0")
        .await?;

    // A node and its simulated loss, compared with the output of the verb.
    page.click(&format!("[data-node={owner:?}] .name")).await?;
    page.wait_for("document.querySelector('#node').open").await?;
    page.save_screenshot("node", false).await?;
    page.click("#node [data-key=simulate]").await?;
    page.wait_for("document.querySelectorAll('svg.arrows .arrow').length > 0")
        .await?;

    let drain_report = lab
        .run_plugin(["nodes", "--simulate-drain", owner, "-o", "json"])
        .await?
        .into_stdout()?;
    let drain_report: Value = serde_json::from_str(&drain_report)?;
    let simulation = page
        .evaluate("document.querySelector('#simulated').textContent")
        .await?;
    let simulation = simulation.as_str().context("no simulation")?;
    let moves = drain_report["drain"]["moves"].as_array().context("no moves")?;
    for moved in moves {
        let [address, to] = ["address", "to"].map(|field| moved[field].as_str().unwrap_or("?"));
        ensure!(
            simulation.contains(address) && simulation.contains(to),
            "{moved}: {simulation}"
        );
    }

    page.save_screenshot("simulated", true).await?;
    page.press_key("Escape").await?;
    page.wait_for("document.querySelector('svg.arrows') === null").await?;

    // The map, with the keyboard.
    page.evaluate("document.querySelector('#full .map').focus()").await?;
    page.press_key("ArrowRight").await?;
    page.wait_for("document.querySelector('#full .map').getAttribute('aria-valuetext').startsWith('10.31.188.65')")
        .await?;
    page.press_key("Enter").await?;
    page.wait_for("document.querySelector('#explain .headline')?.textContent.includes('10.31.188.65')")
        .await?;
    page.press_key("Escape").await?;
    for digit in ["1", "2", "3", "4"] {
        page.press_key(digit).await?;
    }
    page.wait_for("document.activeElement.id === 'moves'").await
}

/// Markup that the author of a Service writes is shown as text.
async fn check_markup_is_escaped(page: &mut Browser) -> Result<()> {
    page.wait_for(&contains_text("#needs", MARKUP)).await?;
    page.evaluate("explain('default/hostile')").await?;
    page.wait_for(&contains_text("#explain", MARKUP)).await?;
    page.wait_for(&contains_text("#explain", "<b>bold</b>")).await?;
    page.press_key("Escape").await?;
    let counts = page
        .evaluate("[document.querySelectorAll('img, b b').length, document.scripts.length, typeof hacked].join()")
        .await?;
    ensure!(counts == "0,1,undefined", "{counts}");
    Ok(())
}

/// The owner's cable is cut while the page watches.
async fn check_failover_is_shown(lab: &Lab, page: &mut Browser, owner: &str, standby: &str) -> Result<()> {
    let vip = VIP.to_string();
    page.wait_for(&node_shows_vip_js(owner, &vip)).await?;

    lab.unplug("w11").await?;
    page.wait_for(&node_shows_vip_js(standby, &vip)).await?;
    page.wait_for(&format!("!({})", node_shows_vip_js(owner, &vip))).await?;

    // The gap, in milliseconds.
    page.wait_for("/^\\d+ ms/.test(document.querySelector('#moves .gap-text')?.textContent)")
        .await?;
    page.click("#happened > summary").await?;
    // The page shortens node names as far as they stay distinct.
    let to = standby.split('.').next().unwrap_or(standby);
    let to = to.strip_prefix("tiny-cilium-").unwrap_or(to);
    let row = format!(
        "[...document.querySelectorAll('#happened tr')].some((it) => it.textContent.includes({vip:?}) && \
         it.textContent.includes({to:?}) && it.textContent.includes(' ms'))"
    );
    page.wait_for(&row).await?;

    // The slider shows an earlier state, and then the present one.
    page.evaluate("goTo(millis(page.happened.find((it) => it.what === 'moved').time) - 500)")
        .await?;
    page.wait_for(&node_shows_vip_js(owner, &vip)).await?;
    page.wait_for("!document.querySelector('#past').hidden").await?;
    page.save_screenshot("past", true).await?;
    page.press_key("n").await?;
    page.wait_for(&node_shows_vip_js(standby, &vip)).await?;
    page.evaluate("document.querySelector('#when').focus()").await?;
    page.press_key("ArrowLeft").await?;
    page.wait_for("at !== null").await?;
    page.click("#now").await?;
    page.wait_for("at === null").await?;

    lab.plug_in("w11").await?;
    page.wait_for(&node_shows_vip_js(owner, &vip)).await
}

/// Checks that nothing is wider than the window, and takes screenshots.
async fn check_layouts(page: &mut Browser, name: &str) -> Result<()> {
    for (width, scheme) in [(1280, "light"), (1280, "dark"), (400, "light")] {
        page.set_viewport(width, scheme).await?;
        page.wait_for(&format!("document.documentElement.scrollWidth <= {width}"))
            .await?;
        page.save_screenshot(&format!("{name}-{width}-{scheme}"), true).await?;
    }
    page.set_viewport(1280, "light").await
}

/// Fifty nodes and two thousand addresses, derived from the real state, are drawn quickly and fit the window.
async fn check_large_cluster(page: &mut Browser) -> Result<()> {
    let script = "(() => {
        const many = structuredClone(page);
        const node = many.nodes[0];
        const names = [...Array(50).keys()].map((number) => `node-${String(number).padStart(2, '0')}`);
        many.nodes = names.map((name) => ({ ...node, name, problem: undefined, well: true, agent: 'speaking' }));
        many.nodes[7] = { ...many.nodes[7], agent: 'silent', well: false };
        many.segments = [{ subnets: ['10.0.0.0/8'], interfaces: ['eth0'], nodes: names, routers: [] }];
        many.vips = [...Array(2000).keys()].map((number) => ({
          address: `10.1.${Math.floor(number / 256)}.${number % 256}`,
          services: [`team-${number % 9}/service-${number}`], group: 'default', owner: names[number % 50],
          standby: names[(number + 1) % 50],
          segment: 0, endpointNodes: 1, well: number % 97 !== 0, state: 'ok' }));
        many.groups = [{ ...many.groups[0], maps: [{ range: '10.1.0.0/20', first: '10.1.0.0', each: 4,
          cells: 'u'.repeat(500) + 'f'.repeat(524), isCut: false }] }];
        const began = performance.now();
        show(many);
        // From here on the server shows the other cluster.
        show = () => {};
        document.body.getBoundingClientRect();
        return performance.now() - began;
      })()";

    let took = page.evaluate(script).await?.as_f64().context("no time")?;
    println!("50 nodes with 2,000 addresses are drawn in {took:.0} ms");
    ensure!(took < 10_000.0, "{took}");

    check_layouts(page, "many").await?;
    page.evaluate("filter = 'service-77'; render()").await?;
    page.wait_for("document.querySelectorAll('.card.dim').length > 10")
        .await?;
    page.save_screenshot("many-filtered", true).await?;
    page.evaluate("filter = ''; render()").await.map(drop)
}

#[test]
fn page_works_in_browser_and_shows_failover() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;
        apply_with_retries(&lab, &objects_yaml(), LONG_TIMEOUT).await?;
        lab.wait_for_ready_pods("default", "app=web", 1).await?;
        lab.run_plugin(["status", "--wait=60s"]).await?;
        let hostile = ServiceManifest::web("hostile").group(MARKUP);
        lab.apply(&join_manifests(&[&hostile, &MARKUP_EVENT])).await?;

        let (server, url) = start_server(&lab).await?;
        check_access_control(&lab, &url).await?;

        let owner = lab.node("w11")?.name.clone();
        let standby = lab.node("w12")?.name.clone();
        let mut page = Browser::start(&lab, ROOT).await?;
        page.set_viewport(1280, "light").await?;
        page.open(&url).await?;
        page.wait_for(&node_shows_vip_js(&owner, &VIP.to_string())).await?;

        use_every_panel(&lab, &mut page, &owner).await?;
        check_markup_is_escaped(&mut page).await?;
        check_failover_is_shown(&lab, &mut page, &owner, &standby).await?;
        check_layouts(&mut page, "page").await?;
        check_large_cluster(&mut page).await?;

        let mut console_errors = page.console_errors().await?;
        // The browser logs the 404 for the query about a Service that does not exist.
        console_errors.retain(|error| !error.contains("what=nothing"));
        ensure!(console_errors.is_empty(), "the page complains: {console_errors:#?}");

        // The page reports that the server no longer responds.
        server.stop().await?;
        page.wait_for("document.querySelector('#live.lost')?.textContent.includes('lost')")
            .await?;
        page.save_screenshot("lost", false).await
    })
}
