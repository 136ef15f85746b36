//! An operator opens the page in a cluster with 100 Services, after the clients of a broken Service have given up.

use std::time::Duration;

use anyhow::{Result, ensure};
use crds::annotations::ALLOW_SHARED_IP;
use e2e::failover_fixture::web_pods_on_master;
use e2e::{
    Browser, GroupManifest, Lab, LabOptions, NODES, ROOT, ServiceManifest, collect_manifests, join_manifests,
    wait_until,
};
use serde_json::json;
use tokio::time::sleep;

use super::{contains_text, start_server};
use crate::fixtures::{
    Clients, LONG_TIMEOUT, Load, VERY_LONG_TIMEOUT, apply_with_retries, expose_agent_state, segment_group,
    wait_for_http,
};

const WEB_VIP: &str = "10.31.188.64";
const BROKEN_VIP: &str = "10.31.188.65";
const SHARED_VIP: &str = "10.31.188.70";
const IPV6_VIP: &str = "fd00:10:31::200:5";
const CHIPS: &str = "[...document.querySelectorAll('#who .chip')].map((it) => it.textContent).join()";

/// The Pod declares only 80/TCP. The Services with another `targetPort` come last in the alphabet.
fn objects_yaml() -> String {
    let wrong_port = |name: &str| ServiceManifest::web(name).ports(json!([{"port": 80, "targetPort": 8080}]));
    let games = (1..=10).map(|number| {
        let service = ServiceManifest::web(&format!("game{number}")).annotation(ALLOW_SHARED_IP, "key");
        service
            .addresses(SHARED_VIP)
            .ports(json!([{"port": 7000 + number, "targetPort": 80}]))
    });
    let tenants = (0..85).map(|number| ServiceManifest::web(&format!("tenant-{number}")).group("tenants"));
    let udp = json!([{"port": 53, "protocol": "UDP"}]);
    join_manifests(&[
        &GroupManifest::local("tenants", "10.31.201.0/24", "10.31.0.0/16"),
        &GroupManifest::local("six", "fd00:10:31::200:1-fd00:10:31::200:9", "fd00:10:31::/64"),
        &web_pods_on_master(1).container("web"),
        &ServiceManifest::web("web").addresses(WEB_VIP),
        &ServiceManifest::web("dns").group("tenants").ports(udp),
        &ServiceManifest::web("six")
            .group("six")
            .addresses(IPV6_VIP)
            .family_of(IPV6_VIP),
        &wrong_port("z-broken").addresses(BROKEN_VIP),
        &wrong_port("z-idle").group("tenants"),
        &collect_manifests(games),
        &collect_manifests(tenants),
    ])
}

/// Collects the failed expectations, so that one run shows all of them.
struct PageVisit<'a> {
    lab: &'a Lab,
    page: Browser,
    failures: Vec<String>,
}

impl PageVisit<'_> {
    fn expect(&mut self, what: &str, is_met: bool, seen: &str) {
        if !is_met {
            println!("not met: {what}: {seen:.300}");
            self.failures.push(what.to_owned());
        }
    }

    /// Expects that an expression's value contains a text.
    async fn expect_text(&mut self, what: &str, expression: &str, text: &str) -> Result<()> {
        let seen = self.page.evaluate(expression).await?.to_string();
        self.expect(what, seen.contains(text), &seen);
        Ok(())
    }

    async fn expect_in(&mut self, what: &str, selector: &str, text: &str) -> Result<()> {
        let expression = format!("document.querySelector({selector:?})?.textContent");
        self.expect_text(what, &expression, text).await
    }

    async fn wait_for_explanation(&self, service: &str, text: &str) -> Result<String> {
        wait_until(text, VERY_LONG_TIMEOUT, async || {
            sleep(Duration::from_secs(3)).await;
            let output = self.lab.run_plugin(["explain", service]).await?.stdout;
            ensure!(output.contains(text), "{output}");
            Ok(output)
        })
        .await
    }

    async fn check_commands_after_refusals(&mut self) -> Result<()> {
        for vip in [WEB_VIP, BROKEN_VIP] {
            let load = Load::new(Clients::Single("client"), format!("{vip}:80").parse()?, 10);
            load.run(self.lab, Duration::from_secs(3)).await?;
        }
        let healthy = self.wait_for_explanation("web", "were answered").await?;
        self.expect(
            "no advice for a working Service",
            healthy.lines().nth(1) == Some(""),
            &healthy,
        );

        self.wait_for_explanation("z-broken", "were refused").await?;
        sleep(Duration::from_secs(50)).await;
        self.wait_for_explanation("z-broken", "no packets").await?;
        let check = self.lab.run_plugin(["check", "--strict", "-o", "name"]).await?.stdout;
        self.expect(
            "check names the port",
            check.trim() == "PLB448 Service default/z-broken",
            &check,
        );
        Ok(())
    }

    async fn check_first_view(&mut self, url: &str) -> Result<()> {
        self.page.open(url).await?;
        self.page.wait_for("page !== null").await?;
        self.expect_in("the first view names the port", "#needs", "8080/TCP")
            .await?;
        self.expect_in("Help explains white chips", "#help .chip.unsure", "unconfirmed")
            .await?;

        self.page.evaluate("explain('z-idle')").await?;
        self.expect_in("Explain names the port at once", "#explain .headline + p", "8080/TCP")
            .await?;
        self.page.press_key("Escape").await?;

        self.page.wait_for("revision > 1").await?;
        let state = "page.vips.find((it) => it.services[0] === 'default/dns').state";
        self.expect_text("a UDP Service is ok, as in vips", state, "\"ok\"")
            .await
    }

    async fn type_filter(&mut self, text: &str) -> Result<()> {
        self.page
            .wait_for("document.querySelector('dialog[open]') === null")
            .await?;
        self.page
            .evaluate("setFilter(''); document.querySelector('#filter').focus()")
            .await?;
        self.page.type_text(text).await
    }

    async fn check_filter(&mut self) -> Result<()> {
        for (filter, vip) in [
            ("fd00:10:31::200", IPV6_VIP),
            ("[fd00:10:31::200:5]:80", IPV6_VIP),
            ("10.31.188.64:80", WEB_VIP),
            ("game9", SHARED_VIP),
        ] {
            self.type_filter(filter).await?;
            self.expect_text(&format!("the filter finds {filter}"), CHIPS, vip)
                .await?;
        }
        self.page.press_key("Enter").await?;
        self.expect_text("Enter opens game9", "location.hash", "explain=default/game9")
            .await?;
        self.page.press_key("Escape").await?;

        self.type_filter("z-").await?;
        self.page.press_key("Enter").await?;
        self.expect_in("Enter gives a hint", "header", "2 Services match")
            .await?;
        self.page.save_screenshot("filter-hint", false).await?;
        self.page.press_key("Escape").await
    }

    /// Drags the mouse between two points, which are expressions for `[x, y]`.
    async fn drag(&mut self, from: &str, to: &str) -> Result<()> {
        for (kind, point) in [("mousePressed", from), ("mouseMoved", to), ("mouseReleased", to)] {
            let point = self.page.evaluate(point).await?;
            let event = json!({"type": kind, "x": point[0], "y": point[1], "button": "left", "clickCount": 1});
            self.page.call_devtools("Input.dispatchMouseEvent", event).await?;
        }
        Ok(())
    }

    async fn check_dialog_selection(&mut self) -> Result<()> {
        let corner = |selector: &str| {
            format!(
                "((box) => [box.left + 4, box.top + 8])(document.querySelector({selector:?}).getBoundingClientRect())"
            )
        };
        let (text, margin, backdrop) = (corner("#help dd"), corner("#help"), "[2, 2]");
        for (from, to, is_open) in [
            (&*text, &*margin, true),
            (&*text, backdrop, true),
            (backdrop, backdrop, false),
        ] {
            self.page
                .evaluate("getSelection().empty(); document.querySelector('#help-open').click()")
                .await?;
            self.drag(from, to).await?;
            let what = format!("the dialog is open after a drag to {to:.30}");
            self.expect_text(&what, "document.querySelector('#help').open", &is_open.to_string())
                .await?;
        }
        Ok(())
    }

    async fn check_pending_count(&mut self) -> Result<()> {
        let services = ["new-1", "new-2", "new-3"].map(ServiceManifest::web);
        self.lab.apply(&collect_manifests(services)).await?;
        self.page
            .wait_for("page.vips.filter((it) => !it.address).length === 3")
            .await?;
        self.expect_in("the header counts new Services", "#summary", "3 Services pending")
            .await?;
        let status = self.lab.run_plugin(["status"]).await?.stdout;
        self.expect(
            "status counts new Services",
            status.contains("3 Services pending"),
            &status,
        );
        Ok(())
    }

    async fn check_problem_selection(&mut self) -> Result<()> {
        self.page.wait_for("page.findings.length > 0").await?;
        let script = "(() => {
            getSelection().selectAllChildren(document.querySelector('#needs .finding .said'));
            const next = structuredClone(page);
            next.findings[0].message += ' (changed)';
            show(next);
            const isKept = getSelection().toString() !== '';
            getSelection().empty();
            render();
            return [isKept, document.querySelector('#needs').textContent.includes('(changed)')].join();
          })()";
        self.expect_text("a refresh waits for a selection", script, "true,true")
            .await
    }

    async fn check_appearance(&mut self) -> Result<()> {
        self.page.set_viewport(700, "dark").await?;
        self.page
            .evaluate("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
            .await?;
        self.page.evaluate("document.activeElement.blur()").await?;
        self.page.press_key("2").await?;
        let is_visible = "document.querySelector('#who').getBoundingClientRect().top >= \
                          document.querySelector('header').getBoundingClientRect().bottom";
        self.expect_text("a tall header doesn't cover the section", is_visible, "true")
            .await?;

        let similar = "(() => {
            const color = (name) => {
              const bar = document.querySelector('#moves .time').appendChild(svgEl('rect', { class: name }));
              return getComputedStyle(bar).fill.match(/\\d+/g);
            };
            const distance = (a, b) => Math.hypot(...a.map((value, index) => value - b[index]));
            return [...Array(8).keys()].filter((node) => distance(color(`n${node}`), color('unknown')) < 50);
          })()";
        self.expect_text("no node looks like an unknown owner", similar, "[]")
            .await
    }

    async fn check_unread_data(&mut self) -> Result<()> {
        let script = "(() => {
            const counts = { errors: 0, warnings: 0, failingServices: 0, servicesWithoutEndpoints: 0 };
            const header = { ...page.header, ...counts, unknown: ['agents'] };
            show({ ...page, header, findings: [], notAsked: ['lbnodes: forbidden'] });
            return document.querySelector('#summary').textContent + document.querySelector('#needs').textContent;
          })()";
        let text = self.page.evaluate(script).await?.to_string();
        let is_honest = text.contains("agents not checked") && !text.contains("all is well") && !text.contains('√');
        self.expect("unread data isn't called well", is_honest, &text);
        Ok(())
    }
}

#[test]
fn page_is_right_and_usable_after_the_complaints() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        apply_with_retries(&lab, &segment_group().name("default").to_string(), LONG_TIMEOUT).await?;
        lab.apply(&objects_yaml()).await?;
        for node in NODES {
            expose_agent_state(&lab, node).await?;
        }
        lab.wait_for_ready_pods("default", "app=web", 1).await?;
        wait_for_http(&lab, "client", WEB_VIP, VERY_LONG_TIMEOUT).await?;
        lab.run_plugin(["status", "--wait=120s"]).await?.into_stdout()?;

        let mut visit = PageVisit {
            lab: &lab,
            page: Browser::start(&lab, ROOT).await?,
            failures: Vec::new(),
        };
        visit.page.set_viewport(1280, "light").await?;
        visit.check_commands_after_refusals().await?;
        let (server, url) = start_server(&lab).await?;
        visit.check_first_view(&url).await?;
        visit.check_filter().await?;
        visit.check_dialog_selection().await?;

        product.allocator.stop().await?;
        visit.check_pending_count().await?;
        visit.check_problem_selection().await?;
        visit.check_appearance().await?;
        visit.check_unread_data().await?;
        let errors = visit.page.console_errors().await?;
        ensure!(errors.is_empty(), "{errors:?}");

        visit.page.evaluate("explain('web')").await?;
        server.stop().await?;
        visit.page.wait_for(&contains_text("#live.lost", "lost")).await?;
        visit
            .page
            .wait_for("document.querySelector('#explain .body > .wrong') !== null")
            .await?;
        for selector in ["#live", "#explain .body"] {
            visit
                .expect_in("a lost server points to the new URL", selector, "open the new URL")
                .await?;
        }

        ensure!(visit.failures.is_empty(), "{:#?}", visit.failures);
        Ok(())
    })
}
