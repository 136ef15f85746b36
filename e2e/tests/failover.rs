//! What a client sees when the owner of an address fails, and when an isolated node returns.
//!
//! The tests print figures. The assertions leave room for a busy machine; `bench-failover` measures.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{
    FailoverFixture, GroupManifest, Lab, LabOptions, ProbeMode, Process, ServiceManifest, Signal, assert_stays,
    failover_fixture::VIP, join_manifests, wait_until,
};

use crate::fixtures::{
    LONG_TIMEOUT, MAX_FAILOVER_TIME, PROBE_INTERVAL, SHORT_TIMEOUT, check_owner_stays, open_sessions, wait_for_takeover,
};

/// Gossip alone needs longer to report a dead node.
const MIN_GOSSIP_TIME: Duration = Duration::from_secs(1);

pub(crate) const TAKEOVER_DELAY_ENV: (&str, &str) = ("PURELB_TAKEOVER_DELAY_SECONDS", "10");
const TAKEOVER_DELAY: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(8);

/// Cuts a node's cable for less than the takeover delay, and freezes `agent` meanwhile.
pub(crate) async fn pause_node(lab: &Lab, node: &str, agent: Option<&Process>) -> Result<()> {
    let end = tokio::time::Instant::now() + PAUSE;
    agent.inspect(|agent| agent.signal(Signal::SIGSTOP));
    lab.unplug(node).await?;

    tokio::time::sleep_until(end).await;
    lab.plug_in(node).await?;
    agent.inspect(|agent| agent.signal(Signal::SIGCONT));
    Ok(())
}

/// Without forwarding, the standby would reset every connection that reaches it.
#[test]
fn takeover_delay_keeps_connections_of_paused_owner() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let environment = [TAKEOVER_DELAY_ENV, ("PURELB_SEND_FLOWS_ON", "false")];
        let fixture = FailoverFixture::start_with_env(&lab, &environment).await?;
        let mut sessions = open_sessions(&lab, "client", (VIP, 80).into(), 8, LONG_TIMEOUT)?;
        let count_wins = async |node| fixture.metric(node, "purelb_lbnodeagent_election_wins_total").await;
        let wins = (count_wins("w11").await?, count_wins("w12").await?);

        for frozen in [Some(fixture.agent("w11")?), None] {
            let send_requests = async {
                tokio::time::sleep(PAUSE / 4).await;
                sessions.iter_mut().try_for_each(|session| Ok(session.send_request()?))
            };
            tokio::try_join!(pause_node(&lab, "w11", frozen), send_requests)?;

            check_owner_stays(&fixture, "w11", 5).await?;
            for session in &mut sessions {
                session.read_response().context("a connection broke")?;
            }
        }
        let wins_after = (count_wins("w11").await?, count_wins("w12").await?);
        ensure!(wins_after == wins, "{wins_after:?} elections won, before {wins:?}");

        // A third outage within one delay of the second would count as flapping.
        check_owner_stays(&fixture, "w11", 8).await?;
        let cut_at = Instant::now();
        lab.unplug("w11").await?;
        wait_for_takeover(&fixture, TAKEOVER_DELAY + SHORT_TIMEOUT).await?;
        println!("takeover after {:?}", cut_at.elapsed());
        ensure!(cut_at.elapsed() >= TAKEOVER_DELAY);
        Ok(())
    })
}

#[test]
fn short_pause_breaks_no_connection_without_flow_queries() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start_with_env(&lab, &[("PURELB_SEND_FLOWS_ON", "false")]).await?;
        let mut sessions = open_sessions(&lab, "client", (VIP, 80).into(), 20, LONG_TIMEOUT)?;

        let agent = fixture.agent("w11")?;
        agent.signal(Signal::SIGSTOP);
        lab.unplug("w11").await?;
        tokio::time::sleep(Duration::from_millis(600)).await;
        sessions.iter_mut().try_for_each(e2e::HttpSession::send_request)?;
        tokio::time::sleep(Duration::from_millis(200)).await;
        lab.plug_in("w11").await?;
        agent.signal(Signal::SIGCONT);
        for session in &mut sessions {
            session.read_response().context("a connection broke")?;
        }
        check_owner_stays(&fixture, "w11", 3).await?;

        lab.unplug("w11").await?;
        wait_for_takeover(&fixture, SHORT_TIMEOUT).await.map(drop)
    })
}

/// A client with traffic also learns the new owner from its own ARP requests, and from those of the replying node.
#[test]
fn takeover_updates_neighbor_entry_of_idle_router() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let vip = VIP.to_string();

        // The kernel does not check a stale entry until it sends a packet.
        let (old_mac, new_mac) = (lab.node("w11")?.mac(), lab.node("w12")?.mac());
        let set_entry = format!("ip neighbour replace {vip} dev eth0 lladdr {old_mac} nud stale");
        lab.exec("router", set_entry.split(' ')).await?;

        lab.unplug("w11").await?;
        wait_for_takeover(&fixture, SHORT_TIMEOUT).await?;
        wait_until("the router has the new owner", SHORT_TIMEOUT, async || {
            let entry = lab.exec("router", ["ip", "neighbour", "show", &vip]).await?;
            ensure!(entry.contains(&new_mac), "{entry}");
            Ok(())
        })
        .await
    })
}

#[test]
fn standby_replaces_dead_owner() -> Result<()> {
    check_replacement_of_dead_owner(LabOptions::default())
}

#[test]
fn standby_replaces_dead_owner_of_hidden_vip() -> Result<()> {
    check_replacement_of_dead_owner(LabOptions::with_hidden_vips())
}

fn check_replacement_of_dead_owner(options: LabOptions) -> Result<()> {
    Lab::run(options, async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let (mut cuts, mut returns) = (Vec::new(), Vec::new());
        for _ in 0..5 {
            let cut_probe = fixture.start_probe(ProbeMode::Udp, PROBE_INTERVAL)?;
            tokio::time::sleep(Duration::from_millis(300)).await;
            lab.unplug("w11").await?;
            wait_for_takeover(&fixture, SHORT_TIMEOUT).await?;
            tokio::time::sleep(Duration::from_millis(700)).await;
            let report = cut_probe.stop().await?;
            println!("cut: {report}");
            cuts.push(report.longest_outage);

            let return_probe = fixture.start_probe(ProbeMode::Udp, PROBE_INTERVAL)?;
            lab.plug_in("w11").await?;
            fixture.wait_for_owner("w11").await?;
            tokio::time::sleep(Duration::from_millis(700)).await;
            let report = return_probe.stop().await?;
            println!("back: {report}");
            returns.push(report.longest_outage);
        }

        // Metrics of the agents.
        let takeovers = fixture
            .metric("w12", "purelb_lbnodeagent_takeovers_total{cause=\"silent\"}")
            .await?;
        let seconds_metric = "purelb_lbnodeagent_takeover_seconds_sum{cause=\"silent\"}";
        let seconds = fixture.metric("w12", seconds_metric).await?;
        let elected_metric = "purelb_lbnodeagent_takeovers_total{cause=\"elected\"}";
        println!("w12 took over {takeovers} times in {seconds} s");
        // A false alarm on a busy machine adds a takeover.
        let wins = fixture.metric("w12", "purelb_lbnodeagent_election_wins_total").await?;
        ensure!(
            (5.0..=wins).contains(&takeovers) && seconds < takeovers * MAX_FAILOVER_TIME.as_secs_f64(),
            "{takeovers} takeovers in {seconds} s, {wins} elections won"
        );
        ensure!(
            fixture.metric("w11", elected_metric).await? > 4.0,
            "w11 did not count its returns"
        );

        for (name, silences) in [("cut", &mut cuts), ("back", &mut returns)] {
            silences.sort();
            let median = silences.get(silences.len() / 2).context("no rounds")?;
            println!("{name}: {:?} {median:?} {:?}", silences.first(), silences.last());
            ensure!(
                silences.iter().all(|silence| *silence < MAX_FAILOVER_TIME),
                "{silences:?}"
            );
        }
        ensure!(cuts.iter().any(|cut| *cut < MIN_GOSSIP_TIME), "{cuts:?}");
        Ok(())
    })
}

#[test]
fn rejoining_node_moves_no_other_vip() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let probe = fixture.start_probe(ProbeMode::Udp, PROBE_INTERVAL)?;

        for _ in 0..3 {
            lab.unplug("w12").await?;
            tokio::time::sleep(Duration::from_secs(2)).await;
            lab.plug_in("w12").await?;
            assert_stays("w11 alone holds it", Duration::from_secs(3), async || {
                fixture.check_has_vip("w11", true).await?;
                fixture.check_has_vip("w12", false).await
            })
            .await?;
        }

        let report = probe.stop().await?;
        println!("isolation of a third node: {report}");
        Ok(())
    })
}

#[test]
fn deleted_vip_returns_and_link_down_moves_it() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let (link, prefix_len) = if LabOptions::default().hidden_vips {
            (crds::lbnodeagent::HIDDEN_INTERFACE, 32)
        } else {
            ("eth0", 16)
        };
        let entry = format!("{VIP}/{prefix_len}");
        lab.exec("w11", ["ip", "address", "del", &entry, "dev", link]).await?;
        wait_until("it is back", Duration::from_secs(1), async || {
            fixture.check_has_vip("w11", true).await
        })
        .await?;

        lab.exec("w11", ["ip", "link", "set", "eth0", "down"]).await?;
        wait_for_takeover(&fixture, MAX_FAILOVER_TIME).await
    })
}

/// Routed, so each node that can pass connections on has it on its dummy interface.
fn routed_objects() -> String {
    join_manifests(&[
        &GroupManifest::remote("routed", "10.189.0.0/28", "10.189.0.0/28"),
        &ServiceManifest::web("routed").group("routed").addresses("10.189.0.1"),
    ])
}

#[test]
fn booting_node_waits_for_kube_proxy() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        lab.apply(&routed_objects()).await?;
        let wait_for_routed_holders = async |nodes: &[&str]| {
            lab.wait_for_holders("10.189.0.1", Some("kube-lb0"), nodes, SHORT_TIMEOUT)
                .await
        };
        wait_for_routed_holders(&["m", "w11", "w12"]).await?;

        // A node after a reboot.
        lab.unplug("w11").await?;
        fixture.agent("w11")?.kill().await?;
        lab.kill_proxy("w11").await?;
        let flush_script = "nft delete table ip kube-proxy; nft delete table ip6 kube-proxy; \
            ip address flush dev kube-lb0; ip address flush to 10.31.188.64/32";
        lab.exec("w11", ["sh", "-ec", flush_script]).await?;
        wait_for_takeover(&fixture, SHORT_TIMEOUT).await?;
        lab.plug_in("w11").await?;

        // Its agent is back, and kube-proxy takes its time.
        let probe = fixture.start_probe(ProbeMode::Udp, PROBE_INTERVAL)?;
        let agent = lab.start_agent("w11").await?;
        assert_stays(
            "the addresses are where they are served",
            Duration::from_secs(6),
            async || {
                fixture.check_has_vip("w11", false).await?;
                lab.check_holders("10.189.0.1", Some("kube-lb0"), &["m", "w12"]).await
            },
        )
        .await?;

        lab.start_proxy("w11")?;
        fixture.wait_for_owner("w11").await?;
        wait_for_routed_holders(&["m", "w11", "w12"]).await?;

        let report = probe.stop().await?;
        println!("a node boots, and kube-proxy comes six seconds after the agent: {report}");
        ensure!(report.longest_outage < MAX_FAILOVER_TIME, "{report}");
        ensure!(agent.is_running(), "the agent has ended");
        Ok(())
    })
}
