//! Routed VIPs on several kinds of networks: the same Services and expectations, with other daemons and other wiring.
//!
//! The configurations of nodes and routers are in `topologies/`; `docs/routing.md` has the pictures.

mod advertised;
mod aggregation;
mod anycast;
mod benchmarks;
mod bfd_ports;
mod bfd_state;
mod calico_bgp;
mod calico_interface;
mod calico_pods;
mod changes;
mod cluster;
mod daemon_site;
mod daemon_upgrade;
mod docs;
pub(crate) mod flows;
mod generated_settings;
mod graceful_withdrawal;
mod handover;
mod home_router;
mod ipv6_only;
mod link_scope;
mod listen_port;
mod neighbor_options;
mod outage_alert;
mod overlaps;
mod password_rotation;
mod patch_day;
mod rack_tunnel;
mod racks;
mod router_guide;
mod router_restart;
mod second_nic;
mod sessions;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result, ensure};
use cluster::{HostNames, NextHopRule, RoutedCluster, RouterExpectation, adjacent_router, apply_services, host_names};
use e2e::{BgpSpeaker, Lab, LabOptions, RACKS, SpeakerConfig, SpeakerKind, Topology, wait_until};

use crate::fixtures::WAIT_TIMEOUT;

/// The route reflectors.
const REFLECTORS: [(&str, Ipv4Addr, Ipv6Addr); 2] = [
    ("rr1", Ipv4Addr::new(10, 31, 188, 101), reflector_ipv6(0x101)),
    ("rr2", Ipv4Addr::new(10, 31, 188, 102), reflector_ipv6(0x102)),
];

const fn reflector_ipv6(host: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0x188, host)
}

/// Starts FRR on the router, with w11 and w12 as its eBGP neighbors.
async fn start_router_for_workers(lab: &Lab) -> Result<BgpSpeaker> {
    let workers = lab.nodes().iter().filter(|node| node.ns != "m");
    let config = SpeakerConfig::from_file("ebgp/router.conf")?.with_nodes(workers);
    lab.start_speaker(SpeakerKind::Frr, "router", &config).await
}

/// Adds the route reflectors to the switch and starts them.
async fn start_reflectors(lab: &Lab) -> Result<Vec<BgpSpeaker>> {
    let config = SpeakerConfig::from_file("route-reflectors/reflector.conf")?;
    let mut speakers = Vec::new();
    for (ns, ipv4, ipv6) in REFLECTORS {
        lab.add_host(ns, ipv4, ipv6).await?;
        let config = config.clone().with_value("IPV4", &ipv4.to_string());
        speakers.push(lab.start_speaker(SpeakerKind::Bird, ns, &config).await?);
    }
    Ok(speakers)
}

/// Taints the first node as kubeadm does: only Pods that tolerate it run there.
async fn taint_control_plane(lab: &Lab) -> Result<()> {
    // Every new Node has this taint, and the lab has no kubelets whose readiness would remove it.
    let not_ready_taint = "node.kubernetes.io/not-ready:NoSchedule-";
    lab.kubectl(["taint", "nodes", "--all", not_ready_taint]).await?;
    let (node, taint) = (&lab.node("m")?.name, "node-role.kubernetes.io/control-plane:NoSchedule");
    lab.kubectl(["taint", "node", node, taint]).await.map(drop)
}

/// Starts FRR on the spine and on the racks' switches. A busy machine can exceed BFD's detection time, so BFD is off.
async fn start_switches(lab: &Lab) -> Result<()> {
    start_rack_switches(lab, false).await
}

async fn start_rack_switches(lab: &Lab, has_bfd: bool) -> Result<()> {
    let mut spine = SpeakerConfig::from_file("leaf-spine/spine.conf")?;
    if lab.racks().len() > RACKS.len() {
        for (second, third) in [
            ("10.31.252.2", "10.31.253.2"),
            ("fd00:10:31:252::2", "fd00:10:31:253::2"),
        ] {
            for option in ["peer-group TORS", "activate"] {
                let line = format!("neighbor {second} {option}");
                spine = spine.with_replacement(&line, &format!("{line}\n neighbor {third} {option}"));
            }
        }
    }
    lab.start_speaker(SpeakerKind::Frr, "router", &spine).await?;

    let bfd = " neighbor NODES bfd\n";
    for rack in lab.racks() {
        let tor = SpeakerConfig::from_file("leaf-spine/tor.conf")?
            .with_replacement(bfd, if has_bfd { bfd } else { "" })
            .with_value("RACK_AS", &rack.autonomous_system.to_string())
            .with_value("RACK_IPV4", rack.subnet_ipv4)
            .with_value("RACK_IPV6", rack.subnet_ipv6)
            .with_value("SPINE_IPV4", &rack.spine_ipv4.to_string())
            .with_value("SPINE_IPV6", &rack.spine_ipv6.to_string())
            .with_value("IPV4", &rack.ipv4.to_string());
        lab.start_speaker(SpeakerKind::Frr, rack.tor, &tor).await?;
    }
    Ok(())
}

/// Lists the workers in `frr-bfd/router.conf`, so that the router starts BFD before BGP. FRR 10.3 needs that if it runs
/// without `lbnodeagent bgp`.
fn with_listed_workers(config: SpeakerConfig, lab: &Lab) -> SpeakerConfig {
    let range = " bgp listen range 10.31.0.0/16";
    let listed = format!(" neighbor $PEER_IPV4 peer-group NODES\n neighbor $PEER_IPV6 peer-group NODES\n{range}");
    let workers = lab.nodes().iter().filter(|node| node.ns != "m");
    config.with_replacement(range, &listed).with_nodes(workers)
}

/// Stops routing daemons, which withdraws their routes.
async fn stop_speakers(speakers: Vec<BgpSpeaker>) -> Result<()> {
    for speaker in speakers {
        speaker.stop().await?;
    }
    Ok(())
}

async fn check_communities(frr: &BgpSpeaker) -> Result<()> {
    for prefix in ["ipv4 unicast 10.200.0.1/32", "ipv6 unicast fd00:200::1/128"] {
        let output = frr.run_cli(&format!("show bgp {prefix} json")).await?;
        ensure!(
            output.contains("\"64515:100\"") && output.contains("\"64515:1:2\""),
            "{output}"
        );
    }
    Ok(())
}

#[test]
fn bird_and_gobgp_peer_with_one_router() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        apply_services(&lab).await?;

        let frr = start_router_for_workers(&lab).await?;
        let speaker_nodes = ["w11", "w12"];
        let cluster = RoutedCluster::new(&lab, &speaker_nodes, vec![adjacent_router("router")], &[]).await?;

        for (daemon, config) in [
            (SpeakerKind::Bird, "ebgp/node-bird.conf"),
            (SpeakerKind::GoBgp, "ebgp/node-gobgp.conf"),
        ] {
            let mut speakers = Vec::new();
            for ns in speaker_nodes {
                let config = SpeakerConfig::from_file(config)?.for_node(lab.node(ns)?);
                speakers.push(lab.start_speaker(daemon, ns, &config).await?);
            }
            let entries = [("outside", cluster.speaker_nodes.clone())];
            cluster
                .check_routing(&entries)
                .await
                .with_context(|| format!("{daemon:?}"))?;
            stop_speakers(speakers).await?;
            cluster
                .wait_for_routes("no daemon, no routes", &BTreeMap::new())
                .await?;
        }

        taint_control_plane(&lab).await?;
        let daemon = ("ebgp", &["bird"][..]);
        cluster
            .check_with_chart_daemon(daemon, &cluster.speaker_nodes, || check_communities(&frr))
            .await
    })
}

async fn wait_for_bfd_sessions(frr: &BgpSpeaker) -> Result<()> {
    wait_until("BFD is up, for two nodes by two families", WAIT_TIMEOUT, async || {
        let output = frr.run_cli("show bfd peers brief").await?;
        let up = output
            .lines()
            .filter(|line| line.split_whitespace().last() == Some("up"));
        ensure!(up.count() == 4, "{output}");
        Ok(())
    })
    .await
}

#[test]
fn frr_peers_with_two_routers_using_bfd() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        apply_services(&lab).await?;

        lab.add_router().await?;
        let config = with_listed_workers(SpeakerConfig::from_file("frr-bfd/router.conf")?, &lab);
        lab.start_speaker(
            SpeakerKind::Frr,
            "router2",
            &config.clone().with_value("IPV4", "10.31.254.252"),
        )
        .await?;
        let frr = lab
            .start_speaker(SpeakerKind::Frr, "router", &config.with_value("IPV4", "10.31.254.251"))
            .await?;

        let config = SpeakerConfig::from_file("frr-bfd/node.conf")?;
        let mut speakers = Vec::new();
        for ns in ["w11", "w12"] {
            let config = config.clone().for_node(lab.node(ns)?);
            speakers.push(lab.start_speaker(SpeakerKind::Frr, ns, &config).await?);
        }

        let routers = vec![adjacent_router("router"), adjacent_router("router2")];
        let cluster = RoutedCluster::new(&lab, &["w11", "w12"], routers, &["router2"]).await?;
        cluster
            .check_routing(&[("outside", cluster.speaker_nodes.clone())])
            .await?;

        stop_speakers(speakers).await?;
        taint_control_plane(&lab).await?;
        let literal = "--from-literal=routers=correct-horse";
        lab.kubectl(["create", "secret", "generic", "bgp", "-n", "purelb", literal])
            .await?;

        let daemon = ("frr-bfd", &["frr"][..]);
        cluster
            .check_with_chart_daemon(daemon, &cluster.speaker_nodes, || wait_for_bfd_sessions(&frr))
            .await
    })
}

#[test]
fn ibgp_works_in_mesh_and_with_reflectors() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        apply_services(&lab).await?;
        let all_nodes: Vec<&str> = lab.nodes().iter().map(|node| node.ns.as_str()).collect();

        let mut speakers = Vec::new();
        let frr = SpeakerConfig::from_file("ibgp-mesh/router.conf")?;
        let frr = lab.start_speaker(SpeakerKind::Frr, "router", &frr).await?;
        for node in lab.nodes() {
            let peers = lab.nodes().iter().filter(|peer| peer.ns != node.ns);
            let config = SpeakerConfig::from_file("ibgp-mesh/node.conf")?
                .for_node(node)
                .with_nodes(peers);
            speakers.push(lab.start_speaker(SpeakerKind::Bird, &node.ns, &config).await?);
        }
        let cluster = RoutedCluster::new(&lab, &all_nodes, vec![adjacent_router("router")], &[]).await?;
        cluster
            .check_routing(&[("outside", cluster.all_nodes())])
            .await
            .context("in full mesh")?;

        stop_speakers(speakers).await?;
        let entries = cluster.all_nodes();
        let daemon = ("ibgp-mesh", &["bird"][..]);
        cluster
            .check_with_chart_daemon(daemon, &entries, async || Ok(()))
            .await?;
        frr.stop().await?;

        start_reflectors(&lab).await?;
        let frr = SpeakerConfig::from_file("route-reflectors/router.conf")?;
        lab.start_speaker(SpeakerKind::Frr, "router", &frr).await?;
        let config = SpeakerConfig::from_file("route-reflectors/node.conf")?;
        let mut speakers = Vec::new();
        for node in lab.nodes() {
            let config = config.clone().for_node(node);
            speakers.push(lab.start_speaker(SpeakerKind::Bird, &node.ns, &config).await?);
        }

        cluster
            .check_routing(&[("outside", entries.clone())])
            .await
            .context("with route reflectors")?;

        stop_speakers(speakers).await?;
        let daemon = ("route-reflectors", &["bird"][..]);
        cluster.check_with_chart_daemon(daemon, &entries, async || Ok(())).await
    })
}

#[test]
fn leaf_spine_routes_between_two_racks() -> Result<()> {
    let options = LabOptions {
        topology: Topology::Racks,
        ..LabOptions::default()
    };
    Lab::run(options, async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        apply_services(&lab).await?;
        start_switches(&lab).await?;

        let mut speakers = Vec::new();
        for rack in &RACKS {
            let number = rack.autonomous_system.to_string();
            for node in lab.nodes().iter().filter(|node| rack.contains(node)) {
                let config = SpeakerConfig::from_file("leaf-spine/node.conf")?
                    .with_value("RACK_AS", &number)
                    .with_value("TOR_IPV4", &rack.ipv4.to_string())
                    .with_value("TOR_IPV6", &rack.ipv6.to_string())
                    .for_node(node);
                speakers.push(lab.start_speaker(SpeakerKind::Bird, &node.ns, &config).await?);
                let label = if number == "64601" { "rack=1" } else { "rack=2" };
                lab.kubectl(["label", "node", &node.name, label]).await?;
            }
        }

        let all_nodes: Vec<&str> = lab.nodes().iter().map(|node| node.ns.as_str()).collect();
        let cluster = RoutedCluster::new(&lab, &all_nodes, rack_routers(), &["tor1", "tor2"]).await?;
        // A client in a rack is served by that rack.
        let clients = [("outside", cluster.all_nodes()), ("client", host_names(["m", "w11"]))];
        cluster.check_routing(&clients).await?;

        stop_speakers(speakers).await?;
        let daemons = ("leaf-spine", &["bird-rack1", "bird-rack2"][..]);
        cluster
            .check_with_chart_daemon(daemons, &cluster.all_nodes(), async || Ok(()))
            .await
    })
}

/// A switch routes to its own nodes, or to the spine if none of them has the prefix. The spine routes to the racks that
/// have it.
fn rack_routers() -> Vec<RouterExpectation> {
    fn first_tor_hops(holders: &HostNames) -> HostNames {
        tor_hops(holders, &["m", "w11"])
    }

    fn second_tor_hops(holders: &HostNames) -> HostNames {
        tor_hops(holders, &["w21", "w22"])
    }

    fn tor_hops(holders: &HostNames, rack: &[&str]) -> HostNames {
        let local_holders = holders & &host_names(rack);
        if local_holders.is_empty() && !holders.is_empty() {
            host_names(["router"])
        } else {
            local_holders
        }
    }

    fn spine_hops(holders: &HostNames) -> HostNames {
        let rack = |name: &String| if name.starts_with("w2") { "tor2" } else { "tor1" };
        host_names(holders.iter().map(rack))
    }

    let routers: [(&str, NextHopRule); 3] = [
        ("router", spine_hops),
        ("tor1", first_tor_hops),
        ("tor2", second_tor_hops),
    ];
    routers
        .into_iter()
        .map(|(ns, hops)| RouterExpectation { ns, hops })
        .collect()
}
