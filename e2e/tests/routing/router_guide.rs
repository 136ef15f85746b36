//! The home router guide and the recipes for FRR and BIRD, as written: a node dies, and the daemons are upgraded.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{
    DeploymentManifest, Lab, LabOptions, ProbeMode, SpeakerConfig, SpeakerKind, TrafficProbe, assert_stays, wait_until,
};
use serde_json::Value;

use super::cluster::VIP;
use super::daemon_site::DaemonSite;
use super::daemon_upgrade::begin_upgrade;
use super::docs::code_block;
use super::flows::MULTIPATH_HASH_SCRIPT;
use super::sessions::install_and_start;
use crate::fixtures::{LONG_TIMEOUT, PROBE_INTERVAL, apply_with_retries, wait_for_http, wait_for_next_hops};

/// The hold timer needs at least 6 s.
const MAX_BFD_OUTAGE: Duration = Duration::from_secs(5);
/// Long enough for BFD to expire, and for a probe to count its last requests as lost.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// A restarted BIRD waits this long for its session with the IPv6 gateway, and only then ends the graceful restart.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuideRouter {
    Frr,
    /// The version of the chart's image, which accepts no session while BFD is down.
    NewFrr,
    FrrWithoutBfd,
    Bird,
    BirdWithoutBfd,
    GracefulBird,
}

impl GuideRouter {
    const fn has_bfdd(self) -> bool {
        matches!(self, Self::Frr | Self::NewFrr)
    }

    fn config(self, lab: &Lab) -> Result<(SpeakerKind, SpeakerConfig)> {
        let frr = code_block("routers.md", "FRR")?;
        let bird = code_block("routers.md", "BIRD")?;
        let (kind, text) = match self {
            Self::Frr | Self::NewFrr => (SpeakerKind::Frr, frr),
            Self::FrrWithoutBfd => (SpeakerKind::Frr, frr.replace(" neighbor NODES bfd\n", "")),
            Self::Bird => (SpeakerKind::Bird, bird),
            Self::BirdWithoutBfd => (SpeakerKind::Bird, bird.replace("bfd on;", "")),
            Self::GracefulBird => (SpeakerKind::Bird, bird.replace("bfd on;", "bfd graceful;")),
        };

        let config = SpeakerConfig::from_text(text)
            .with_replacement("192.168.1.0/24", "10.31.0.0/16")
            .with_replacement("192.168.1.11", "$PEER_IPV4")
            .with_nodes(lab.nodes());
        Ok((kind, config))
    }
}

pub(super) struct GuideResult {
    /// The median outage after a cable cut, for the slower of the nodes' daemons.
    pub(super) outage: Duration,
    pub(super) upgrade_keeps_routes: bool,
}

async fn follow_guide(lab: &Lab, router: GuideRouter) -> Result<DaemonSite> {
    install_and_start(lab).await?;
    lab.exec("router", ["sh", "-c", MULTIPATH_HASH_SCRIPT]).await?;
    let (kind, config) = router.config(lab)?;
    let router = match router {
        GuideRouter::NewFrr => lab.start_image_speaker(kind, "router", &config).await?,
        _ => lab.start_speaker(kind, "router", &config).await?,
    };

    apply_with_retries(
        lab,
        &code_block("routing.md", "Use BGP with a home router")?,
        LONG_TIMEOUT,
    )
    .await?;
    lab.apply(&DeploymentManifest::web("default", 1).on_node(&lab.node("m")?.name))
        .await?;
    let site = DaemonSite::with_router(lab, router).await?;
    wait_for_next_hops(lab, VIP, &["w11", "w12"], LONG_TIMEOUT).await?;
    wait_for_http(lab, "outside", VIP, LONG_TIMEOUT).await?;
    Ok(site)
}

async fn wait_for_bfd(site: &DaemonSite, router: GuideRouter) -> Result<()> {
    let command = if router.has_bfdd() {
        "show bfd peers brief"
    } else {
        "show bfd sessions"
    };
    wait_until("BFD is up on both nodes", LONG_TIMEOUT, async || {
        let output = site.router.run_cli(command).await?.to_lowercase();
        ensure!(
            output.split_whitespace().filter(|word| *word == "up").count() == 2,
            "{output}"
        );
        Ok(())
    })
    .await?;
    wait_for_next_hops(&site.lab, VIP, &["w11", "w12"], LONG_TIMEOUT).await?;

    // BFD starts with slower timers.
    tokio::time::sleep(SETTLE_TIME).await;
    Ok(())
}

/// The time from a cable cut to the last connection that fails.
async fn measure_cut(lab: &Lab, node: &str, survivor: &str) -> Result<Duration> {
    let probe = TrafficProbe::start(lab, "outside", ProbeMode::Http, VIP.parse()?, 80, 2 * PROBE_INTERVAL)?;
    lab.unplug(node).await?;
    wait_for_next_hops(lab, VIP, &[survivor], LONG_TIMEOUT).await?;
    tokio::time::sleep(SETTLE_TIME).await;

    let report = probe.stop().await?;
    lab.plug_in(node).await?;
    report.lost_at.into_iter().max().context("the node carried no traffic")
}

/// How often the BFD sessions of an FRR router have gone down.
async fn count_bfd_failures(site: &DaemonSite, router: GuideRouter) -> Result<u64> {
    if !router.has_bfdd() {
        return Ok(0);
    }
    let peers: Vec<Value> = serde_json::from_str(&site.router.run_cli("show bfd peers counters json").await?)?;
    let counts = peers.iter().map(|peer| peer["session-down"].as_u64());
    counts.sum::<Option<u64>>().context("a counter is missing")
}

async fn upgrade_keeps_routes(site: &mut DaemonSite, router: GuideRouter) -> Result<bool> {
    let failures_before = count_bfd_failures(site, router).await?;
    begin_upgrade(&site.lab).await?;
    let monitor = site
        .lab
        .start_process("router", "route-changes", ["ip", "-ts", "monitor", "route"], &[])?;
    site.stop_pods().await?;
    tokio::time::sleep(SETTLE_TIME).await;
    site.start_pods().await?;
    wait_for_bfd(site, router).await?;
    tokio::time::sleep(RECOVERY_TIME).await;

    let changes = monitor.log();
    println!("{router:?} router, route changes in a daemon upgrade: {changes:?}");

    // Whether a second failure drops the routes depends on a race.
    let failures = count_bfd_failures(site, router).await?.saturating_sub(failures_before);
    ensure!(failures <= 2, "BFD went down {failures} times for two restarts");
    Ok(!changes.contains(VIP))
}

pub(super) fn measure_guide(router: GuideRouter, rounds: usize) -> Result<GuideResult> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = follow_guide(&lab, router).await?;
        wait_for_bfd(&site, router).await?;
        let upgrade_keeps_routes = upgrade_keeps_routes(&mut site, router).await?;

        let mut outage = Duration::ZERO;
        for (daemon, node, survivor) in [("BIRD", "w11", "w12"), ("FRR", "w12", "w11")] {
            let mut outages = Vec::new();
            for _ in 0..rounds {
                outages.push(measure_cut(&lab, node, survivor).await?);
                wait_for_bfd(&site, router).await?;
            }
            outages.sort();
            let median = *outages.get(rounds / 2).context("no rounds")?;
            println!("{router:?} router, {daemon} node dies: median outage {median:.2?} of {outages:.2?}");
            outage = outage.max(median);
        }
        Ok(GuideResult {
            outage,
            upgrade_keeps_routes,
        })
    })
}

#[test]
fn frr_router_drops_dead_node_and_keeps_upgraded_one() -> Result<()> {
    let result = measure_guide(GuideRouter::Frr, 1)?;
    ensure!(result.outage < MAX_BFD_OUTAGE && result.upgrade_keeps_routes);
    Ok(())
}

#[test]
fn new_frr_router_drops_dead_node_and_keeps_upgraded_one() -> Result<()> {
    let result = measure_guide(GuideRouter::NewFrr, 1)?;
    ensure!(result.outage < MAX_BFD_OUTAGE && result.upgrade_keeps_routes);
    Ok(())
}

#[test]
fn bird_router_drops_dead_node() -> Result<()> {
    ensure!(measure_guide(GuideRouter::Bird, 1)?.outage < MAX_BFD_OUTAGE);
    Ok(())
}

#[test]
fn router_without_bfd_keeps_its_sessions() -> Result<()> {
    for router in [GuideRouter::FrrWithoutBfd, GuideRouter::BirdWithoutBfd] {
        Lab::run(LabOptions::default(), async |lab| {
            follow_guide(&lab, router).await?;
            // Graceful restart would hide a reset from the routing table, but not from the TCP ports.
            let connections = async || {
                let script =
                    "ss -4Htn state established '( sport = 179 or dport = 179 )' | awk '{print $3, $4}' | sort";
                lab.exec("router", ["sh", "-c", script]).await
            };
            let before = connections().await?;
            ensure!(before.lines().count() == 2, "{before}");

            assert_stays("the sessions stay", Duration::from_secs(15), async || {
                ensure!(connections().await? == before, "{router:?}");
                Ok(())
            })
            .await
        })?;
    }
    Ok(())
}
