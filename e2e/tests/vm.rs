//! With the real dummy driver, bonds and VLANs, and kube-proxy in IPVS mode: a node of the lab is a virtual machine
//! with a kernel that has all of them.
//!
//! The numbers (T8 …) are those of `walkthrough.rs`. `make vm` runs these tests. They need QEMU, and some
//! minutes on a quiet machine.

mod bond;
mod cilium;
mod hidden_vips;
mod hung_pod;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::guest_vm::{self, GuestUplink, GuestVm};
use e2e::product_launcher::NAMESPACE;
use e2e::{
    BgpSpeaker, DeploymentManifest, GroupManifest, HttpSession, Lab, ServiceManifest, SpeakerConfig, SpeakerKind,
    join_manifests, wait_until,
};
use serde_json::json;

use crate::fixtures::{
    KubectlQuery, TrafficCounters, VERY_LONG_TIMEOUT, dual_stack_group, exclude_node, include_node, options_with_nodes,
    routed_dual_stack_group, wait_for_http, wait_for_next_hop_count, wait_for_sole_holder,
};
use crate::ports::{start_pod_for_host_port, wait_for_open_ports};
use crate::routing::flows::{OpenFlows, QUIC_PORT, check_all_alive};

/// Open TCP connections to each address during a move.
const CONNECTIONS: usize = 24;
/// By the election the guest announces it.
const GUEST_VIP: &str = "10.31.188.76";
/// w11 announces it, while kube-proxy puts it on the guest's kube-ipvs0.
const PEER_VIP: &str = "10.31.188.64";
const ROUTED_VIPS: [&str; 2] = ["10.189.0.0", "10.189.100.100"];

/// Groups of both families, beside the walkthrough's.
fn dual_stack_groups() -> String {
    let aggregated = GroupManifest::remote("aggregated", "10.200.1.1-10.200.1.9", "10.200.1.0/24")
        .aggregation("default")
        .pool("fd00:200:0:1::1-fd00:200:0:1::9", "fd00:200:0:1::/64")
        .aggregation("default");
    let local = dual_stack_group().name("local");
    join_manifests(&[&local, &routed_dual_stack_group(), &aggregated])
}
/// The Pods of every Service here.
fn web_pods() -> DeploymentManifest {
    DeploymentManifest::web("default", 2).pod_field("containers", json!([{"name": "web", "image": "web-server"}]))
}
/// By the election the guest announces both.
const GUEST_VIP_PAIR: [&str; 2] = ["10.31.200.3", "fd00:10:31::c8:2"];
/// w11 announces both.
const PEER_VIP_PAIR: [&str; 2] = ["10.31.200.2", "fd00:10:31::c8:1"];
/// On kube-lb0 as they are, and with the length of their subnets.
const ROUTED_VIP_PAIR: [&str; 2] = ["10.200.0.1", "fd00:200::1"];
const AGGREGATED_VIP_PAIR: [&str; 2] = ["10.200.1.1", "fd00:200:0:1::1"];

fn pinned_service(name: &str, group: &str, addresses: &[&str]) -> ServiceManifest {
    let policy = if addresses.len() > 1 {
        "RequireDualStack"
    } else {
        "SingleStack"
    };
    ServiceManifest::web(name)
        .group(group)
        .addresses(&addresses.join(","))
        .without_node_ports()
        .field("ipFamilyPolicy", policy)
}

async fn apply_services(lab: &Lab) -> Result<()> {
    let walkthrough = concat!(env!("CARGO_MANIFEST_DIR"), "/walkthrough");
    for group in ["layer2-ippool.yaml", "bgp-ippool.yaml"] {
        lab.kubectl(["apply", "-f", &format!("{walkthrough}/{group}")]).await?;
    }
    let objects = join_manifests(&[
        &web_pods(),
        &pinned_service("guests", "layer2-ippool", &[GUEST_VIP]),
        &pinned_service("others", "layer2-ippool", &[PEER_VIP]),
        &pinned_service("routed1", "bgp-ippool", &[ROUTED_VIPS[0]]),
        &pinned_service("routed2", "bgp-ippool", &[ROUTED_VIPS[1]]),
    ]);
    lab.apply(&objects).await?;
    lab.wait_for_ready_pods("default", "app=web", 2).await.map(drop)
}

/// Waits until the guest's interface has this address and prefix length. Returns its global addresses of that family.
async fn wait_for_guest_address(guest: &GuestVm, interface: &str, address: &str) -> Result<String> {
    let family = if address.contains(':') { "inet6" } else { "inet" };
    let output = wait_until(
        &format!("the guest's {interface} has {address}"),
        VERY_LONG_TIMEOUT,
        async || {
            let output = guest
                .run(&format!("ip -f {family} addr show dev {interface} scope global"))
                .await?;
            let has_address = output
                .lines()
                .any(|line| line.trim_start().starts_with(&format!("{family} {address} ")));
            ensure!(has_address && !output.contains("tentative"), "{output}");
            Ok(output)
        },
    )
    .await?;
    Ok(output)
}

/// The same with IPv6: dual-stack Services, local and routed.
async fn check_dual_stack(lab: &Lab, guest: &GuestVm, frr: &BgpSpeaker) -> Result<()> {
    let objects = join_manifests(&[
        &dual_stack_groups(),
        &pinned_service("guests-pair", "local", &GUEST_VIP_PAIR),
        &pinned_service("others-pair", "local", &PEER_VIP_PAIR),
        &pinned_service("routed-pair", "routed", &ROUTED_VIP_PAIR),
        &pinned_service("aggregated-pair", "aggregated", &AGGREGATED_VIP_PAIR),
    ]);
    lab.apply(&objects).await?;

    // The guest's own VIPs are on its interface, and routed ones on kube-lb0.
    wait_for_guest_address(guest, "eth0", "10.31.200.3/16").await?;
    let output = wait_for_guest_address(guest, "eth0", "fd00:10:31::c8:2/128").await?;
    println!("{output}");
    ensure!(!output.contains(PEER_VIP_PAIR[1]), "w11 announces it: {output}");
    wait_for_guest_address(guest, "kube-lb0", "10.200.0.1/32").await?;
    wait_for_guest_address(guest, "kube-lb0", "10.200.1.1/24").await?;
    wait_for_guest_address(guest, "kube-lb0", "fd00:200::1/128").await?;
    let output = wait_for_guest_address(guest, "kube-lb0", "fd00:200:0:1::1/64").await?;
    println!("{output}");
    ensure!(output.matches("inet6").count() == 2, "{output}");

    // kube-proxy puts the other node's VIP on kube-ipvs0, but only the owner replies for it. strictARP does not cover
    // neighbor discovery, where Linux replies only for addresses of the receiving interface.
    wait_for_guest_address(guest, "kube-ipvs0", &format!("{}/128", PEER_VIP_PAIR[1])).await?;
    for (pair, mac) in [
        (GUEST_VIP_PAIR, guest_vm::MAC.to_owned()),
        (PEER_VIP_PAIR, lab.node("w11")?.mac()),
    ] {
        wait_for_http(lab, "client", pair[0], VERY_LONG_TIMEOUT)
            .await
            .context("a local IPv4 VIP")?;
        for _ in 0..3 {
            lab.exec("client", ["ip", "-6", "neigh", "flush", "to", pair[1]])
                .await?;
            wait_for_http(lab, "client", pair[1], VERY_LONG_TIMEOUT)
                .await
                .context("a local IPv6 VIP")?;
            let output = lab.exec("client", ["ip", "-6", "neigh", "show", pair[1]]).await?;
            ensure!(output.contains(&mac), "{} is {mac}: {output}", pair[1]);
        }
    }

    // BIRD announces the prefixes of kube-lb0, and clients outside come in through IPVS.
    for (pair, prefix) in [
        (ROUTED_VIP_PAIR, "fd00:200::1/128"),
        (AGGREGATED_VIP_PAIR, "fd00:200:0:1::/64"),
    ] {
        wait_for_next_hop_count(lab, prefix, 1, VERY_LONG_TIMEOUT).await?;
        for vip in pair {
            wait_for_http(lab, "outside", vip, VERY_LONG_TIMEOUT)
                .await
                .context("a routed VIP")?;
        }
    }

    let names = received_prefixes(frr, "ipv6").await?;
    ensure!(names == ["fd00:200:0:1::/64", "fd00:200::1/128"], "{names:?}");

    let output = guest.run("cat /proc/net/ip_vs").await?;
    println!("{output}");
    for vip in [
        "fd00:0010:0031:0000:0000:0000:00c8:0002",
        "fd00:0200:0000:0000:0000:0000:0000:0001",
    ] {
        let served = output.split(&format!("[{vip}]:0050 rr")).nth(1).unwrap_or_default();
        let backend = served.lines().nth(1).unwrap_or_default();
        ensure!(backend.contains("-> [fd00:0010:0244:"), "IPVS forwards {vip}: {output}");
    }
    Ok(())
}

/// The prefixes that FRR has in its table, sorted as text.
async fn received_prefixes(frr: &BgpSpeaker, family: &str) -> Result<Vec<String>> {
    let received = frr.run_cli(&format!("show bgp {family} unicast json")).await?;
    let table: serde_json::Value = serde_json::from_str(&received)?;
    let routes = table.get("routes").and_then(serde_json::Value::as_object);
    let mut names: Vec<_> = routes.context("no routes")?.keys().cloned().collect();
    names.sort_unstable();
    Ok(names)
}

/// Waits until only this MAC address replies for a VIP. A stall of the emulator can move the VIP for a second.
async fn wait_for_sole_arp_reply(lab: &Lab, vip: &str, mac: &str) -> Result<()> {
    wait_until(
        &format!("only {mac} answers for {vip}"),
        VERY_LONG_TIMEOUT,
        async || {
            let output = lab.exec("client", ["arping", "-c", "3", "-I", "eth0", vip]).await?;
            let replies = output.lines().filter(|line| line.contains("reply from"));
            let macs: Vec<_> = replies.filter_map(|line| line.split(['[', ']']).nth(1)).collect();
            let is_only_owner = macs.iter().all(|reply_mac| reply_mac.eq_ignore_ascii_case(mac));
            ensure!(!macs.is_empty() && is_only_owner, "{output}");
            Ok(())
        },
    )
    .await
}

/// A host port 80 on the guest responds on the guest's own addresses, and on none of a Service.
async fn check_host_port_leaves_services_alone(lab: &Lab, guest: &GuestVm) -> Result<()> {
    guest.run(&start_pod_for_host_port(lab, "/opt/portmap").await?).await?;

    for (program, address) in [
        ("iptables", guest_vm::IPV4.to_string()),
        ("ip6tables", guest_vm::IPV6.to_string()),
    ] {
        // The guest has no Pods, so the replies must return to it from another node.
        let rule = format!("POSTROUTING -m conntrack --ctstate DNAT --ctorigdst {address} -j MASQUERADE");
        guest.run(&format!("{program} -t nat -A {rule}")).await?;
        wait_for_only_pod(lab, "client", &address, "default/ingress").await?;
    }
    for vip in GUEST_VIP_PAIR {
        wait_for_only_pod(lab, "client", vip, "default/web").await?;
    }
    for vip in ROUTED_VIP_PAIR {
        wait_for_only_pod(lab, "outside", vip, "default/web").await?;
    }
    Ok(())
}

/// Waits until ten connections in a row reach Pods whose names have this prefix.
async fn wait_for_only_pod(lab: &Lab, ns: &str, address: &str, pod: &str) -> Result<()> {
    let server = SocketAddr::new(address.parse()?, 80);
    wait_until(
        &format!("{ns} reaches {pod} at {server}"),
        VERY_LONG_TIMEOUT,
        async || {
            for _ in 0..10 {
                let session = lab.in_netns(ns, || HttpSession::open(server, Duration::from_secs(5)))??;
                ensure!(session.pod.starts_with(pod), "{} answers", session.pod);
            }
            Ok(())
        },
    )
    .await
}

/// Waits until all nodes forward, which shows that probes pass the guest's IPVS in both directions.
async fn wait_for_dsr(lab: &Lab) -> Result<()> {
    let path = "{.items[*].status.forwarding.reason}";
    let reasons = KubectlQuery::field(lab, NAMESPACE, "lbnodes", path);
    reasons.wait_for_value("On On On", VERY_LONG_TIMEOUT).await
}

/// Adds a port for QUIC to the guest's dual-stack Service, and source ranges: with these, nodes without a Pod serve
/// connections too.
async fn let_all_nodes_serve(lab: &Lab, guest: &GuestVm) -> Result<()> {
    let patch = serde_json::json!({"spec": {
        "loadBalancerSourceRanges": ["172.31.0.0/16", "fd00:172:31::/64"],
        "ports": [{"name": "http", "port": 80}, {"name": "quic", "protocol": "UDP", "port": QUIC_PORT, "targetPort": 80}],
    }});
    lab.kubectl(["patch", "service/guests-pair", "--type=merge", "-p", &patch.to_string()])
        .await?;

    wait_until("IPVS has the port in both families", VERY_LONG_TIMEOUT, async || {
        let output = guest.run("cat /proc/net/ip_vs").await?;
        let virtual_servers = output.split("UDP ").skip(1);
        let served = virtual_servers.filter(|text| text.lines().nth(1).is_some_and(|line| line.contains("->")));
        // The Service also has a ClusterIP of each family.
        ensure!(served.count() == 4, "{output}");
        Ok(())
    })
    .await?;

    // The guest owns the addresses, so it forwards the connections that its IPVS does not have.
    for vip in GUEST_VIP_PAIR {
        wait_until("the guest serves some connections", VERY_LONG_TIMEOUT, async || {
            let before = count_ipvs_connections(guest).await?;
            let _flows = OpenFlows::open(lab, vip, CONNECTIONS, CONNECTIONS / 2)?;
            let served = count_ipvs_connections(guest).await?.saturating_sub(before);
            ensure!(
                (2..CONNECTIONS - 1).contains(&served),
                "{vip}: IPVS has {served} of {CONNECTIONS}"
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn count_ipvs_connections(guest: &GuestVm) -> Result<usize> {
    Ok(guest
        .run("cat /proc/net/ip_vs_conn")
        .await?
        .matches("ESTABLISHED")
        .count())
}

fn open_flows(lab: &Lab) -> Result<Vec<(&'static str, OpenFlows)>> {
    let open = |vip| Ok((vip, OpenFlows::open(lab, vip, CONNECTIONS, CONNECTIONS / 2)?));
    GUEST_VIP_PAIR.into_iter().map(open).collect()
}

/// Connections continue when their address leaves the guest, whose kube-proxy uses IPVS, and when it comes back.
async fn check_connections_survive_moves(lab: &Lab, guest: &GuestVm) -> Result<()> {
    let mut via_guest = open_flows(lab)?;
    exclude_node(lab, guest_vm::NAME).await?;
    for vip in GUEST_VIP_PAIR {
        wait_for_sole_holder(lab, vip, Some("eth0"), VERY_LONG_TIMEOUT).await?;
        wait_until("the guest has released it", VERY_LONG_TIMEOUT, async || {
            let output = guest.run("ip addr show eth0").await?;
            ensure!(!output.contains(&format!(" {vip}/")), "{output}");
            Ok(())
        })
        .await?;
    }
    check_all_alive(&mut via_guest, "opened through the guest")?;

    let mut via_peer = open_flows(lab)?;
    include_node(lab, guest_vm::NAME).await?;
    for vip in GUEST_VIP_PAIR {
        lab.wait_for_holders(vip, Some("eth0"), &[], VERY_LONG_TIMEOUT).await?;
    }
    check_all_alive(&mut via_peer, "the guest has not opened these")?;
    check_all_alive(&mut via_guest, "back on the guest")
}

/// While the guest is drained, its routed addresses are on kube-ipvs0. They must return to kube-lb0 all the same.
async fn check_routed_vips_return(guest: &GuestVm) -> Result<()> {
    for vip in ROUTED_VIPS {
        wait_for_guest_address(guest, "kube-lb0", &format!("{vip}/32")).await?;
    }
    wait_for_guest_address(guest, "kube-lb0", &format!("{}/128", ROUTED_VIP_PAIR[1]))
        .await
        .map(drop)
}

async fn check_traffic_counters(lab: &Lab) -> Result<()> {
    let mut counters = TrafficCounters::of_all_nodes(lab);
    counters.agents.push(guest_vm::IPV4);
    let ranges = r#"{"spec": {"loadBalancerSourceRanges": ["172.31.0.0/16"]}}"#;
    lab.kubectl(["patch", "service/routed1", "-p", ranges]).await?;
    for (service, vip) in [
        ("guests-pair", GUEST_VIP_PAIR[0]),
        ("guests-pair", GUEST_VIP_PAIR[1]),
        ("routed1", ROUTED_VIPS[0]),
    ] {
        let before = counters.by_node(service, "connections_answered").await?;
        counters.check_connections(service, "outside", vip).await?;
        let after = counters.by_node(service, "connections_answered").await?;
        ensure!(after.last() > before.last(), "IPVS served nothing at {vip}: {after:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs QEMU: make vm"]
fn ipvs_node_serves_local_and_routed_vips() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        let guest = lab.start_guest(GuestUplink::Nic).await?;

        // T8
        let output = wait_until("kube-lb0 is up", VERY_LONG_TIMEOUT, async || {
            let output = guest.run("ip addr show kube-lb0").await?;
            ensure!(output.contains("fe80::") && !output.contains("tentative"), "{output}");
            Ok(output)
        })
        .await?;
        println!("{output}");
        let expected = "<BROADCAST,NOARP,UP,LOWER_UP> mtu 1500 qdisc noqueue state UNKNOWN";
        ensure!(output.contains(expected), "T8: {output}");
        ensure!(
            output.matches("inet").count() == 1,
            "T8: only a link-local address: {output}"
        );

        // T27
        apply_services(&lab).await?;
        let output = wait_until("the guest has the routed addresses", VERY_LONG_TIMEOUT, async || {
            let output = guest.run("ip -4 addr show kube-lb0").await?;
            for vip in ROUTED_VIPS {
                let is_vip = |line: &str| line.contains(&format!("inet {vip}/32 ")) && line.contains("scope global");
                ensure!(output.lines().any(is_vip), "{output}");
            }
            Ok(output)
        })
        .await?;
        println!("{output}");
        ensure!(output.matches("valid_lft forever").count() == 2, "T27: {output}");

        // A local VIP that the guest announces, and one that it does not although kube-proxy gave it to kube-ipvs0.
        wait_for_http(&lab, "client", GUEST_VIP, VERY_LONG_TIMEOUT)
            .await
            .context("the guest's local VIP")?;
        wait_for_http(&lab, "client", PEER_VIP, VERY_LONG_TIMEOUT)
            .await
            .context("the other node's local VIP")?;

        // kube-ipvs0 gets the addresses that no other interface has.
        wait_until("kube-ipvs0 has the other node's", VERY_LONG_TIMEOUT, async || {
            let output = guest.run("ip -4 addr show kube-ipvs0").await?;
            ensure!(output.contains(&format!("inet {PEER_VIP}/32")), "{output}");
            Ok(())
        })
        .await?;

        for (vip, mac) in [
            (GUEST_VIP, guest_vm::MAC.to_owned()),
            (PEER_VIP, lab.node("w11")?.mac()),
        ] {
            wait_for_sole_arp_reply(&lab, vip, &mac).await?;
        }

        // The guest's BIRD announces what is on kube-lb0, and not what is on kube-ipvs0; clients come in through IPVS.
        let neighbors = [("w12", guest_vm::IPV4, guest_vm::IPV6)];
        let config = SpeakerConfig::from_file("ebgp/router.conf")?
            .with_peers(neighbors)
            .with_permitted_prefix("10.189.0.0/16");
        let frr = lab.start_speaker(SpeakerKind::Frr, "router", &config).await?;
        for vip in ROUTED_VIPS {
            let next_hop = async || {
                let hops = lab.next_hops("router", &format!("{vip}/32")).await?;
                ensure!(hops == [std::net::IpAddr::from(guest_vm::IPV4)], "{hops:?}");
                Ok(())
            };
            wait_until(
                &format!("the guest is the next hop of {vip}"),
                VERY_LONG_TIMEOUT,
                next_hop,
            )
            .await?;
            wait_for_http(&lab, "outside", vip, VERY_LONG_TIMEOUT)
                .await
                .context("a routed VIP")?;
        }

        let names = received_prefixes(&frr, "ipv4").await?;
        ensure!(names == ["10.189.0.0/32", "10.189.100.100/32"], "{names:?}");

        check_dual_stack(&lab, &guest, &frr).await?;
        wait_for_open_ports(&lab, &GUEST_VIP_PAIR, &[80, 7934, 10256], &[80]).await?;
        check_host_port_leaves_services_alone(&lab, &guest).await?;
        wait_for_dsr(&lab).await?;
        let_all_nodes_serve(&lab, &guest).await?;
        check_traffic_counters(&lab).await?;
        check_connections_survive_moves(&lab, &guest).await?;
        check_routed_vips_return(&guest).await?;
        println!("{}", guest.run("cat /proc/uptime").await?);
        lab.check_processes()
    })
}
