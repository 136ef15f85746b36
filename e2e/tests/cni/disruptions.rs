//! Steps that disturb the owner of the addresses, while a client uses open connections and opens new ones.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{CniPlugin, HttpSession, ProbeReport, Signal, TrafficProbe};
use futures::future::try_join_all;
use tokio::time::sleep;

use super::site::{CniSite, NODE_PORT, OWNER, POOL_PREFIXES, SERVICES, SiteService, pod_name, probe_for, start_probe};
use crate::dead_nodes::start_marking_allocator;
use crate::dsr::site::BURST_SIZE;
use crate::failover::pause_node;
use crate::fixtures::{MAX_FAILOVER_TIME, PROBE_MARGIN, include_node, open_sessions};

/// The time between two requests of an open connection.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// Long, because TCP backs off its retransmissions: a stall of the machine must not count as a broken connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time between the exit of an agent and the start of the next one.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// How long clients continue after the addresses have arrived.
const SETTLE_TIME: Duration = Duration::from_secs(4);
/// How long clients continue after a plugin has started. Cilium then loads the programs of its Pods again.
const PLUGIN_SETTLE_TIME: Duration = Duration::from_secs(15);
/// How long new connections are counted after a failover.
const SAMPLE_TIME: Duration = Duration::from_secs(3);
/// A dead Pod gets a third of the new connections. A smaller share than this is lost to a busy machine.
const MIN_DEAD_POD_PERCENT: usize = 10;

/// The traffic to one Service during a disruption.
struct ServiceTraffic {
    probe: TrafficProbe,
    /// Each thread returns the node of its connection's Pod, and whether the connection was kept.
    sessions: Vec<JoinHandle<(String, bool)>>,
}

struct ServiceOutcome {
    new_connections: ProbeReport,
    kept: usize,
    /// Broken connections whose Pod is not on the owner.
    broken_elsewhere: usize,
    /// The longest silence of an undisturbed node port meanwhile.
    stall: Duration,
}

/// Clients of all [`SERVICES`]. Dropping it stops them.
struct ClientTraffic {
    services: Vec<ServiceTraffic>,
    /// Probes a node port of w12, which no disruption concerns. Its silence is a stall of the machine.
    reference: TrafficProbe,
    /// The open connections are used as long as this exists.
    running: Arc<()>,
}

impl ClientTraffic {
    async fn start(site: &CniSite<'_>) -> Result<Self> {
        let open =
            |service: &SiteService| open_sessions(site.lab, "client", service.server()?, BURST_SIZE, RESPONSE_TIMEOUT);
        let bursts = tokio::task::block_in_place(|| SERVICES.iter().map(open).collect::<Result<Vec<_>>>())?;

        let running = Arc::new(());
        let mut services = Vec::new();
        for (service, burst) in SERVICES.iter().zip(bursts) {
            services.push(ServiceTraffic {
                probe: start_probe(site.lab, "client", service.server()?)?,
                sessions: burst.into_iter().map(|session| keep_busy(session, &running)).collect(),
            });
        }
        let node_port = SocketAddr::from((site.lab.node("w12")?.ipv4, NODE_PORT));
        let reference = start_probe(site.lab, "client", node_port)?;

        sleep(PROBE_MARGIN).await;
        Ok(Self {
            services,
            reference,
            running,
        })
    }

    /// Stops the clients, and adds their results to the report.
    async fn finish(self, site: &mut CniSite<'_>, name: &str) -> Result<Vec<ServiceOutcome>> {
        drop(self.running);
        let owner = &site.lab.node(OWNER)?.name;
        let stall = self.reference.report().longest_outage;
        let outcomes = try_join_all(self.services.into_iter().map(|traffic| traffic.finish(owner, stall)));
        let (outcomes, reference) = tokio::try_join!(outcomes, self.reference.stop())?;

        for (service, outcome) in SERVICES.iter().zip(&outcomes) {
            println!("  {name}, {}: {}", service.name, outcome.new_connections);
        }
        println!("  {name}, node port of w12: {reference}");

        let kept = outcomes.iter().map(|outcome| outcome.kept);
        site.report
            .add_service_row(&format!("{name}: open kept, of {BURST_SIZE}"), kept);
        let silences = outcomes.iter().map(|outcome| seconds(&outcome.new_connections));
        let row = format!(
            "{name}: longest silence, s (undisturbed node port: {})",
            seconds(&reference)
        );
        site.report.add_service_row(&row, silences);
        Ok(outcomes)
    }
}

impl ServiceTraffic {
    async fn finish(self, owner: &str, stall: Duration) -> Result<ServiceOutcome> {
        let new_connections = self.probe.stop().await?;
        let join_all = || self.sessions.into_iter().map(|thread| thread.join().ok()).collect();
        let sessions: Option<Vec<_>> = tokio::task::spawn_blocking(join_all).await?;
        let sessions = sessions.context("a client panicked")?;

        Ok(ServiceOutcome {
            new_connections,
            stall,
            kept: sessions.iter().filter(|(_, is_kept)| *is_kept).count(),
            broken_elsewhere: sessions
                .iter()
                .filter(|(node, is_kept)| !is_kept && node != owner)
                .count(),
        })
    }
}

/// Sends requests until the connection breaks. The last request follows the drop of `running`.
fn keep_busy(mut session: HttpSession, running: &Arc<()>) -> JoinHandle<(String, bool)> {
    let running = Arc::downgrade(running);
    std::thread::spawn(move || {
        loop {
            let is_last = running.strong_count() == 0;
            let is_kept = session.round_trip().is_ok();
            if is_last || !is_kept {
                return (session.node, is_kept);
            }
            std::thread::sleep(REQUEST_INTERVAL);
        }
    })
}

fn seconds(report: &ProbeReport) -> String {
    format!("{:.2}", report.longest_outage.as_secs_f64())
}

fn lost_percent(report: &ProbeReport) -> usize {
    (100 * report.lost).div_ceil(report.sent.max(1))
}

fn check_all_kept(outcomes: &[ServiceOutcome]) -> Result<()> {
    let kept: Vec<usize> = outcomes.iter().map(|outcome| outcome.kept).collect();
    ensure!(
        kept.iter().all(|kept| *kept == BURST_SIZE),
        "kept {kept:?} of {BURST_SIZE} connections each"
    );
    Ok(())
}

fn check_short_silence(outcomes: &[ServiceOutcome], delay: Duration) -> Result<()> {
    for (service, outcome) in SERVICES.iter().zip(outcomes) {
        let report = &outcome.new_connections;
        let limit = MAX_FAILOVER_TIME + delay + outcome.stall;
        ensure!(report.longest_outage < limit, "{}: {report}", service.name);
    }
    Ok(())
}

/// Replaces the agent as an upgrade does: the DaemonSet stays.
pub(super) async fn check_agent_restart(site: &mut CniSite<'_>) -> Result<()> {
    check_agent_replacement(site, "Agent stops and starts", Signal::SIGTERM).await
}

pub(super) async fn check_agent_kill(site: &mut CniSite<'_>) -> Result<()> {
    check_agent_replacement(site, "Agent is killed", Signal::SIGKILL).await
}

async fn check_agent_replacement(site: &mut CniSite<'_>, name: &str, signal: Signal) -> Result<()> {
    let traffic = ClientTraffic::start(site).await?;
    if signal == Signal::SIGKILL {
        site.owner_agent.kill().await?;
    } else {
        site.owner_agent.stop().await?;
    }

    sleep(RESTART_DELAY).await;
    site.owner_agent = site.lab.start_agent(OWNER).await?;
    site.wait_for_owner().await?;
    sleep(SETTLE_TIME).await;

    let outcomes = traffic.finish(site, name).await?;
    check_all_kept(&outcomes)?;
    check_short_silence(&outcomes, Duration::ZERO)
}

/// Needs agents with a takeover delay.
pub(super) async fn check_pause(site: &mut CniSite<'_>) -> Result<()> {
    // The switch floods frames for an unplugged node. A network card would ignore them, but a veth hands them to
    // Cilium, which replies.
    for node in e2e::NODES.into_iter().filter(|node| *node != OWNER) {
        let argv = ["bridge", "link", "set", "dev", node, "flood", "off"];
        site.lab.exec("root", argv).await?;
    }

    let traffic = ClientTraffic::start(site).await?;
    pause_node(site.lab, OWNER, Some(&site.owner_agent)).await?;
    sleep(SETTLE_TIME).await;

    check_all_kept(&traffic.finish(site, "The owner pauses").await?)
}

pub(super) async fn check_plugin_restart(site: &mut CniSite<'_>) -> Result<()> {
    let traffic = ClientTraffic::start(site).await?;
    site.plugin.restart(site.lab, OWNER).await?;
    sleep(PLUGIN_SETTLE_TIME).await;

    check_all_kept(&traffic.finish(site, "The plugin restarts").await?)
}

/// Connections follow an address with forwarding, which needs kube-proxy. With Maglev and DSR, those of the policy
/// `Cluster` follow too.
pub(super) async fn check_drain(site: &mut CniSite<'_>) -> Result<()> {
    let traffic = ClientTraffic::start(site).await?;
    let drain = site.lab.run_plugin(["drain", &site.lab.node(OWNER)?.name]).await?;
    println!("{}{}", drain.stdout, drain.stderr);
    let has_warned = drain.stderr.contains("open connections");
    ensure!(
        has_warned != site.has_kube_proxy,
        "a warning is due only without kube-proxy"
    );
    drain.into_stdout()?;
    sleep(SETTLE_TIME).await;

    let outcomes = traffic.finish(site, "Drain").await?;
    if site.has_kube_proxy {
        check_all_kept(&outcomes)?;
    } else if site.plugin == CniPlugin::CiliumDsr {
        for (service, outcome) in SERVICES.iter().zip(&outcomes) {
            let keeps_most = outcome.kept > BURST_SIZE / 2;
            ensure!(
                keeps_most || service.is_local(),
                "{}: kept {}",
                service.name,
                outcome.kept
            );
        }
    }
    check_short_silence(&outcomes, Duration::ZERO)
}

pub(super) async fn check_cable_cut(site: &mut CniSite<'_>) -> Result<()> {
    let traffic = ClientTraffic::start(site).await?;
    let late = cut_owner_and_sample(site).await?;
    let outcomes = traffic.finish(site, "Cable cut").await?;
    let row = "Cable cut: new ones that still fail after 3 s, Cluster";
    site.report.add_row(row, format!("{} %", lost_percent(&late)));

    if site.has_kube_proxy {
        let broken: Vec<usize> = outcomes.iter().map(|outcome| outcome.broken_elsewhere).collect();
        ensure!(
            broken.iter().all(|count| *count == 0),
            "connections to living nodes broke: {broken:?}"
        );
        ensure!(
            lost_percent(&late) < MIN_DEAD_POD_PERCENT,
            "new connections still fail: {late}"
        );
    }
    // Without kube-proxy, the default takeover delay applies.
    check_short_silence(&outcomes, Duration::from_secs(if site.has_kube_proxy { 0 } else { 2 }))
}

/// The control: with `directServerReturn: false`, all connections depend on the owner. They survive a drain, since nodes
/// still query each other, but not its death.
pub(super) async fn check_without_forwarding(site: &mut CniSite<'_>) -> Result<()> {
    site.fixture.apply_group(POOL_PREFIXES, Some(false)).await?;
    let outcome = disturb_without_forwarding(site).await;
    site.fixture.apply_group(POOL_PREFIXES, None).await?;
    outcome
}

async fn disturb_without_forwarding(site: &mut CniSite<'_>) -> Result<()> {
    for service in SERVICES.iter().filter(|service| service.is_local()) {
        site.fixture
            .wait_for_pods(service.server()?, &[&pod_name(OWNER)])
            .await?;
    }
    let owner = &site.lab.node(OWNER)?.name;
    let traffic = ClientTraffic::start(site).await?;
    site.lab.run_plugin(["drain", owner]).await?.into_stdout()?;
    sleep(SETTLE_TIME).await;
    check_all_kept(&traffic.finish(site, "Without forwarding, drain").await?)?;

    include_node(site.lab, owner).await?;
    site.wait_for_owner().await?;
    sleep(SETTLE_TIME).await;
    let traffic = ClientTraffic::start(site).await?;
    site.lab.unplug(OWNER).await?;
    sleep(MAX_FAILOVER_TIME).await;

    let outcomes = traffic.finish(site, "Without forwarding, cable cut").await?;
    let kept: usize = outcomes.iter().map(|outcome| outcome.kept).sum();
    ensure!(kept == 0, "{kept} connections did not depend on the owner");
    check_short_silence(&outcomes, Duration::ZERO)
}

/// Cuts the owner off, and probes the Service `cluster` after the failover.
async fn cut_owner_and_sample(site: &CniSite<'_>) -> Result<ProbeReport> {
    let [cluster, ..] = &SERVICES;
    site.lab.unplug(OWNER).await?;
    sleep(MAX_FAILOVER_TIME).await;
    probe_for(site.lab, "client", cluster.server()?, SAMPLE_TIME).await
}

/// Cilium sends connections to the Pods of a dead node until they are marked as not ready.
pub(super) async fn check_pod_marking(site: &mut CniSite<'_>) -> Result<()> {
    let without = cut_owner_and_sample(site).await?;

    // No kubelet marks Pods as ready again, so this allocator must not run while the owner returns.
    site.restore().await?;
    site.allocator.stop().await?;
    site.allocator = start_marking_allocator(site.lab).await?;
    sleep(SETTLE_TIME).await;
    let with = cut_owner_and_sample(site).await?;
    site.allocator.stop().await?;
    site.allocator = site.lab.start_allocator().await?;

    let shares = format!("{} % without, {} % with", lost_percent(&without), lost_percent(&with));
    site.report
        .add_row("markPodsOfDeadNodes: new ones that fail 3 to 6 s after a cut", shares);
    ensure!(
        lost_percent(&without) >= MIN_DEAD_POD_PERCENT,
        "too few failed to compare with: {without}"
    );
    ensure!(
        lost_percent(&with) < MIN_DEAD_POD_PERCENT,
        "new connections still fail: {with}"
    );
    Ok(())
}
