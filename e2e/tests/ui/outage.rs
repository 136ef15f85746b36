//! What the page says about the age of its data, before, during and after an API server outage.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::{Browser, Lab, LabOptions, ROOT, ServiceManifest, join_manifests};
use tokio::time::sleep;

use super::{contains_text, start_server};
use crate::fixtures::{LONG_TIMEOUT, apply_with_retries, segment_group};

/// Longer than the page calls data live.
const IDLE_TIME: Duration = Duration::from_secs(12);
/// Includes the kernel's delay between retransmissions.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(40);
const IS_LIVE: &str = "document.querySelector('#live').textContent.startsWith('live')";
const HAS_VIP: &str = "document.querySelector('#who .chip') !== null";

#[test]
fn page_reports_old_data_and_recovers_from_api_outage() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;
        let objects = join_manifests(&[&segment_group().name("default"), &ServiceManifest::web("web")]);
        apply_with_retries(&lab, &objects, LONG_TIMEOUT).await?;
        lab.run_plugin(["status", "--wait=60s"]).await?;

        // The plugin reads nothing without a page, and then loses the API server.
        let (_server, url) = start_server(&lab).await?;
        let mut page = Browser::start(&lab, ROOT).await?;
        sleep(IDLE_TIME).await;
        let outage = "table inet outage { chain out { type filter hook output priority 0; tcp dport 6443 drop; }; }";
        lab.exec(ROOT, ["nft", outage]).await?;

        page.open(&url).await?;
        page.wait_for(HAS_VIP).await?;
        ensure!(page.evaluate(IS_LIVE).await? == false, "old data is called live");

        // A reloaded page has the last data, but explains nothing from it.
        page.wait_for(&contains_text("#live.lost", "cannot be read")).await?;
        page.reload().await?;
        page.wait_for(HAS_VIP).await?;
        page.evaluate("void explain('web')").await?;
        page.wait_for(&contains_text("#explain .as-of.lost", "cannot be read"))
            .await?;
        page.wait_for("document.querySelector('#explain .body > .wrong') !== null")
            .await?;
        page.save_screenshot("outage", false).await?;

        lab.exec(ROOT, ["nft", "delete table inet outage"]).await?;
        let repaired = Instant::now();
        page.wait_for(IS_LIVE).await?;
        page.wait_for("document.querySelector('#explain .step.well') !== null")
            .await?;
        println!("the page recovered after {:?}", repaired.elapsed());
        ensure!(repaired.elapsed() < MAX_RECOVERY_TIME);
        Ok(())
    })
}
