//! A node reports, on the Services and in metrics, when its routing daemon advertises its addresses to no router.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use e2e::{BgpSpeaker, Lab, LabOptions, SpeakerConfig, SpeakerKind, wait_until};
use k8s_openapi::api::events::v1::Event;
use kube::api::{Api, ListParams};

use super::cluster::{RoutedCluster, VIP, VIP6, adjacent_router, apply_services};
use crate::fixtures::{KubectlQuery, WAIT_TIMEOUT};

/// VIPs that every node holds: two of each of three Services.
const VIP_COUNT: usize = 6;

/// The addresses of the Service `subnet`, which routers see as an aggregate.
const SUBNET_VIPS: [&str; 2] = ["10.200.1.1", "fd00:200:0:1::1"];

/// The router comes and goes, and filters block an address. One node runs BIRD, one FRR, and the third correctly has no
/// daemon.
#[test]
fn unadvertised_vips_are_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let neighbors = lab.nodes().iter().filter(|node| node.ns != "m");
        let routers = SpeakerConfig::from_file("ebgp/router.conf")?.with_nodes(neighbors);
        let upstream = lab.start_speaker(SpeakerKind::Frr, "router", &routers).await?;
        let config = SpeakerConfig::from_file("ebgp/node-bird.conf")?.for_node(lab.node("w11")?);
        let bird = lab.start_speaker(SpeakerKind::Bird, "w11", &config).await?;
        let frr = SpeakerConfig::from_file("ebgp/node-frr.conf")?.for_node(lab.node("w12")?);
        let frr = lab.start_speaker(SpeakerKind::Frr, "w12", &frr).await?;

        lab.start_allocator().await?;
        for (ns, daemon) in [
            ("m", "bird=/run/lab/no-daemon-here/bird.ctl".to_owned()),
            ("w11", bird.control_socket()),
            ("w12", frr.control_socket()),
        ] {
            lab.start_agent_with_env(ns, &[("PURELB_ROUTING_DAEMON", &daemon)])
                .await?;
        }

        apply_services(&lab).await?;
        let cluster = RoutedCluster::new(&lab, &["w11", "w12"], vec![adjacent_router("router")], &[]).await?;
        cluster
            .wait_for_routes("all nodes are next hops", &cluster.baseline_routes())
            .await?;

        // The router is gone. On m there is no daemon at all.
        let stopped = upstream.stop().await.map(|()| Instant::now())?;
        for (node, daemon) in [("w11", "BIRD"), ("w12", "FRR")] {
            wait_for_unadvertised_counts(&lab, node, [0, VIP_COUNT, 0]).await?;
            for (service, vip, family) in [
                ("exact", VIP, "IPv4"),
                ("exact", VIP6, "IPv6"),
                ("subnet", SUBNET_VIPS[0], "IPv4"),
            ] {
                let cause = format!("{daemon} has no established {family} BGP session (");
                // The session's state follows the neighbor's address. It alternates between Connect and Active.
                wait_for_node_report(&lab, node, vip, &cause).await?;
                wait_for_service_event(&lab, service, "NotAdvertised", &[vip, "BGP session (", "251: "]).await?;
            }
        }
        println!("NotAdvertised after {:.1} s", stopped.elapsed().as_secs_f64());

        // Sessions are back, but the daemons now filter one address. Events report both the recovery and the new cause.
        let filtered = config.clone().with_replacement(
            "protocol direct { ipv4;",
            "protocol direct { ipv4 { import where net != 10.200.0.1/32; };",
        );
        bird.reconfigure(&filtered).await?;
        frr.run_cli(
            "configure terminal\nip prefix-list ONE permit 10.200.0.1/32\nroute-map KUBE-LB0 deny 5\n\
             match ip address prefix-list ONE",
        )
        .await?;
        let upstream = lab.start_speaker(SpeakerKind::Frr, "router", &routers).await?;

        for (node, daemon) in [("w11", "BIRD"), ("w12", "FRR")] {
            wait_for_unadvertised_counts(&lab, node, [0, 0, 1]).await?;
            let cause = format!("{daemon} doesn't advertise it to 10.31.254.251: check its interface list");
            wait_for_node_report(&lab, node, VIP, &cause).await?;
            wait_for_service_event(&lab, "exact", "NotAdvertised", &[VIP, "doesn't advertise it"]).await?;
            for (service, vip) in [("exact", VIP6), ("subnet", SUBNET_VIPS[0]), ("subnet", SUBNET_VIPS[1])] {
                wait_for_service_event(&lab, service, "Advertised", &[vip]).await?;
            }
        }

        // An enclosing prefix counts as advertised.
        let aggregated = filtered.with_replacement(
            "protocol device",
            "protocol static { ipv4; route 10.200.0.0/24 blackhole; }\nprotocol device",
        );
        bird.reconfigure(&aggregated).await?;
        frr.run_cli(
            "configure terminal\nrouter bgp 64515\nno bgp network import-check\naddress-family ipv4 unicast\n\
             network 10.200.0.0/24",
        )
        .await?;

        for node in ["w11", "w12"] {
            wait_for_service_event(&lab, "exact", "Advertised", &[VIP]).await?;
            wait_for_unadvertised_counts(&lab, node, [0, 0, 0]).await?;
        }

        // Both daemons stop.
        stop_daemons(bird, frr).await?;
        for (node, cause) in [
            ("w11", "BIRD does not answer at /run/lab/bird-w11.ctl"),
            ("w12", "FRR does not answer at"),
        ] {
            wait_for_unadvertised_counts(&lab, node, [VIP_COUNT, 0, 0]).await?;
            wait_for_node_report(&lab, node, "10.200.16.1", cause).await?;
            wait_for_service_event(&lab, "wide", "NotAdvertised", &["10.200.16.1", "does not answer"]).await?;
        }
        upstream.stop().await?;

        check_events_not_repeated(&lab).await
    })
}

/// Each cause was reported once, whatever the states of the sessions were. The node without a daemon reported nothing.
async fn check_events_not_repeated(lab: &Lab) -> Result<()> {
    let mut times = BTreeMap::<(String, String), usize>::new();
    for event in advertisement_events(lab).await? {
        let service = event.regarding.and_then(|regarding| regarding.name).unwrap_or_default();
        *times.entry((service, event.note.unwrap_or_default())).or_default() += 1;
    }

    ensure!(times.values().all(|times| *times <= 2), "{times:#?}");
    let without_daemon = &lab.node("m")?.name;
    ensure!(
        !times.keys().any(|(_, note)| note.contains(without_daemon)),
        "{times:#?}"
    );
    // Six without a session, six back (one of them twice as filtered and by its aggregate), six without a response.
    ensure!(times.values().sum::<usize>() <= 3 * VIP_COUNT + 1, "{times:#?}");
    Ok(())
}

async fn wait_for_node_event(lab: &Lab, reason: &str, fragments: &[&str]) -> Result<()> {
    wait_until(&format!("{reason}: {fragments:?}"), WAIT_TIMEOUT, async || {
        let event_api = Api::<Event>::namespaced(lab.client(), "purelb");
        let node_events = event_api.list(&ListParams::default()).await?.items;
        let notes: Vec<&str> = node_events
            .iter()
            .filter(|event| event.reason.as_deref() == Some(reason))
            .filter_map(|event| event.note.as_deref())
            .collect();
        ensure!(
            notes
                .iter()
                .any(|note| fragments.iter().all(|fragment| note.contains(fragment))),
            "there are {notes:#?}"
        );
        Ok(())
    })
    .await
}

/// One of two routers is missing. All addresses are reachable, and the node reports the session on its LBNode.
#[test]
fn single_down_session_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let neighbors = lab.nodes().iter().filter(|node| node.ns == "w11");
        let routers = SpeakerConfig::from_file("ebgp/router.conf")?.with_nodes(neighbors);
        let _upstream = lab.start_speaker(SpeakerKind::Frr, "router", &routers).await?;
        let config = SpeakerConfig::from_file("ebgp/node-bird.conf")?.for_node(lab.node("w11")?);
        let second = "protocol bgp second { local 10.31.188.11 as 64515; neighbor 10.31.254.252 as 64512; \
            ipv4 { import none; export none; }; }\nprotocol device";
        let bird = lab
            .start_speaker(
                SpeakerKind::Bird,
                "w11",
                &config.clone().with_replacement("protocol device", second),
            )
            .await?;

        lab.start_allocator().await?;
        lab.start_agent_with_env("w11", &[("PURELB_ROUTING_DAEMON", &bird.control_socket())])
            .await?;
        apply_services(&lab).await?;

        let name = &lab.node("w11")?.name;

        wait_for_node_event(
            &lab,
            "BGPSessionDown",
            &[
                name,
                "BIRD's BGP session with 10.31.254.252 (",
                "The other routers still",
            ],
        )
        .await?;
        let established = KubectlQuery::lbnode(&lab, name, "{.status.routingDaemon.established}")?;
        ensure!(established.read().await? == "2/3");

        let text = lab.agent_metrics("w11").await?;
        ensure!(
            text.contains("purelb_lbnodeagent_bgp_peers{state=\"established\"} 2\n"),
            "{text}"
        );
        ensure!(
            advertisement_events(&lab).await?.is_empty(),
            "every address is advertised"
        );

        bird.reconfigure(&config).await?;
        wait_for_node_event(&lab, "BGPSessionsUp", &["All BGP sessions of BIRD on node", name]).await?;

        bird.stop().await?;
        let stopped = Instant::now();
        wait_for_node_event(&lab, "RoutingDaemonSilent", &[name, "BIRD does not answer"]).await?;
        println!("RoutingDaemonSilent after {:.1} s", stopped.elapsed().as_secs_f64());

        // The condition's reason is the current cause.
        let path = "{.status.conditions[?(@.type==\"purelb.io/Announced\")].reason}";
        let reason = KubectlQuery::field(&lab, "web", "service/exact", path);
        reason.wait_for_value("NoAnswer", WAIT_TIMEOUT).await
    })
}

async fn stop_daemons(bird: BgpSpeaker, frr: BgpSpeaker) -> Result<()> {
    bird.stop().await?;
    frr.stop().await
}

async fn advertisement_events(lab: &Lab) -> Result<Vec<Event>> {
    let web_events = Api::<Event>::namespaced(lab.client(), "web")
        .list(&ListParams::default())
        .await?;
    let is_relevant = |event: &Event| matches!(event.reason.as_deref(), Some("NotAdvertised" | "Advertised"));
    Ok(web_events.items.into_iter().filter(is_relevant).collect())
}

/// Waits until a node's LBNode gives this cause for not advertising a VIP.
async fn wait_for_node_report(lab: &Lab, node: &str, vip: &str, cause: &str) -> Result<()> {
    let path = format!("{{.status.unadvertised[?(@.ip==\"{vip}\")].message}}");
    let query = KubectlQuery::lbnode(lab, &lab.node(node)?.name, &path)?;
    wait_until(&format!("{node} reports {vip}: {cause}"), WAIT_TIMEOUT, async || {
        let message = query.read().await?;
        ensure!(message.contains(cause), "{message}");
        Ok(())
    })
    .await
}

/// Waits until a Service has an event that contains all fragments.
async fn wait_for_service_event(lab: &Lab, service: &str, reason: &str, fragments: &[&str]) -> Result<()> {
    wait_until(
        &format!("{reason} of {service}: {fragments:?}"),
        WAIT_TIMEOUT,
        async || {
            let events = advertisement_events(lab).await?;
            let notes: Vec<&str> = events
                .iter()
                .filter(|event| event.regarding.as_ref().and_then(|object| object.name.as_deref()) == Some(service))
                .filter(|event| event.reason.as_deref() == Some(reason))
                .filter_map(|event| event.note.as_deref())
                .collect();
            ensure!(
                notes
                    .iter()
                    .any(|note| fragments.iter().all(|fragment| note.contains(fragment))),
                "there are {notes:#?}"
            );
            Ok(())
        },
    )
    .await
}

/// Waits until a node counts so many addresses that are not advertised, by cause.
async fn wait_for_unadvertised_counts(lab: &Lab, ns: &str, expected: [usize; 3]) -> Result<()> {
    wait_until(&format!("{ns} counts {expected:?}"), WAIT_TIMEOUT, async || {
        let text = lab.agent_metrics(ns).await?;
        for (cause, expected) in ["no-answer", "no-session", "not-exported"].iter().zip(expected) {
            let name = format!("purelb_lbnodeagent_not_advertised{{cause=\"{cause}\"}} ");
            let line = text.lines().find_map(|line| line.strip_prefix(&name));
            let count: usize = line.with_context(|| format!("no {name}"))?.parse()?;
            ensure!(count == expected, "{cause}: {count}");
        }
        Ok(())
    })
    .await
}
