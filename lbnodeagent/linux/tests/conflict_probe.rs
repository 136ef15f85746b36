//! Conflict probes on a segment with real hosts.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_linux as linux;

mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use common::{FrameCapture, NeighborHost, addr, create_veth_pair, find_link, in_namespace, probed_ip};
use linux::conflict_probe::{ConflictProbeParams, find_foreign_hosts};
use linux::kernel::Link;
use linux::neighbor::frame::{Mac, arp_probe, dad_solicitation, format_mac, parse_address_claim};
use linux::neighbor::{AnnounceTarget, NeighborAnnouncer};

const VIPS: [&str; 2] = ["10.31.188.64", "2001:db8::64"];

fn conflict_probe(link: &Link, vips: &[IpAddr], nodes: &[&str]) -> ConflictProbeParams {
    ConflictProbeParams {
        targets: vips.iter().map(|ip| AnnounceTarget::new(link, *ip).unwrap()).collect(),
        local_macs: BTreeSet::from([link.mac.unwrap()]),
        node_addresses: nodes.iter().map(|text| addr(text)).collect(),
        own_addresses: ["10.31.0.1/16", "2001:db8::1/64"]
            .map(|own| (link.index, own.parse().unwrap()))
            .into(),
        ..ConflictProbeParams::default()
    }
}

fn vips() -> [IpAddr; 2] {
    VIPS.map(addr)
}

fn neighbor_mac(neighbor: &NeighborHost) -> String {
    let output = neighbor.ip("-br link show far0");
    output.split_whitespace().nth(2).unwrap().to_owned()
}

#[test]
fn foreign_host_is_found_with_its_mac() {
    in_namespace(async || {
        create_veth_pair();
        let foreign = NeighborHost::new();
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let free = find_foreign_hosts(&announcer, &conflict_probe(&link, &vips(), &[]))
            .await
            .unwrap();
        assert_eq!(free, BTreeMap::new());

        foreign.ip("address add 10.31.188.64/16 dev far0");
        foreign.ip("address add 2001:db8::64/64 dev far0 nodad");
        // The foreign host has cached another owner. A probe must not change that entry.
        foreign.ip("neigh add 10.31.0.77 lladdr 02:00:00:00:00:99 dev far0 nud stale");
        let mut probed = vips().to_vec();
        probed.push(addr("10.31.0.77"));
        let taken = find_foreign_hosts(&announcer, &conflict_probe(&link, &probed, &["10.31.0.9"]))
            .await
            .unwrap();

        let mac = neighbor_mac(&foreign);
        let named: Vec<(String, String)> = taken
            .iter()
            .map(|(ip, mac)| (ip.to_string(), format_mac(*mac)))
            .collect();
        assert_eq!(named, VIPS.map(|vip| (vip.to_owned(), mac.clone())));
        assert!(foreign.ip("neigh show 10.31.0.77").contains("02:00:00:00:00:99"));
    });
}

#[test]
fn probe_of_announced_vip_finds_a_host_and_causes_no_multicast_answer() {
    in_namespace(async || {
        create_veth_pair();
        let other = NeighborHost::new();
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        for vip in ["10.31.188.64/16", "2001:db8::64/64 nodad"] {
            other.ip(&format!("address add {vip} dev far0"));
            common::ip(&format!("address add {vip} dev eth0"));
        }

        for is_numbered in [true, false] {
            let mut probe = conflict_probe(&link, &vips(), &[]);
            probe.announced = vips().into();
            probe.own_addresses.retain(|_| is_numbered);
            let capture = FrameCapture::open();
            let taken = find_foreign_hosts(&announcer, &probe).await.unwrap();
            assert!(taken.keys().eq(&vips()), "{taken:?}");

            let claims_vip = |frame: &[u8]| parse_address_claim(frame).is_some_and(|(ip, _)| vips().contains(&ip));
            let answers = capture.frames(link.index, claims_vip);
            assert!(
                answers.len() >= 2 && answers.iter().all(|frame| frame[..6] == link.mac.unwrap()),
                "{answers:x?}"
            );
        }
    });
}

#[test]
fn node_with_the_vip_is_not_foreign() {
    in_namespace(async || {
        create_veth_pair();
        let node = NeighborHost::new();
        node.ip("address add 10.31.188.64/16 dev far0");
        node.ip("address add 2001:db8::64/64 dev far0 nodad");
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();

        let nodes = ["10.31.0.2", "2001:db8::2", "10.31.0.3"];
        let taken = find_foreign_hosts(&announcer, &conflict_probe(&link, &vips(), &nodes))
            .await
            .unwrap();
        assert_eq!(taken, BTreeMap::new());

        // An address of either family identifies the node.
        let pairs = vips().map(|vip| [(vip, "10.31.0.2"), (vip, "2001:db8::2")]);
        for (vip, node_ip) in pairs.concat() {
            let taken = find_foreign_hosts(&announcer, &conflict_probe(&link, &[vip], &[node_ip]))
                .await
                .unwrap();
            assert_eq!(taken, BTreeMap::new(), "{vip} on {node_ip}");
        }
    });
}

#[test]
fn former_owner_hides_neither_a_foreign_host_nor_a_removed_node() {
    in_namespace(async || {
        create_veth_pair();
        let hosts = NeighborHost::new();
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();

        // Both interfaces reply for the address.
        let (lower, higher) = ([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]);
        hosts.ip(&format!("link set far0 address {}", format_mac(lower)));
        hosts.ip(&format!(
            "link add far1 link far0 address {} up type macvlan",
            format_mac(higher)
        ));
        hosts.ip("address add 10.31.188.64/16 dev far0");
        let vip = addr(VIPS[0]);

        for (owner, other) in [(lower, higher), (higher, lower)] {
            for peer_macs in [[owner].into(), [owner, other].into()] {
                let probe = ConflictProbeParams {
                    peer_macs,
                    agent_macs: [owner].into(),
                    ..conflict_probe(&link, &[vip], &[])
                };
                let taken = find_foreign_hosts(&announcer, &probe).await.unwrap();
                assert_eq!(taken, BTreeMap::from([(vip, other)]), "{:?}", probe.peer_macs);
            }
        }
    });
}

/// A peer's failure detector probes this node's VIPs, also while this node is checking them.
#[test]
fn probes_from_a_peer_do_not_hide_a_node_that_has_the_vip() {
    in_namespace(async || {
        create_veth_pair();
        let (holder, prober) = ([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]);
        common::ip(&format!("link set far0 address {}", format_mac(holder)));
        for vip in VIPS {
            common::add_usable_address(vip, "far0");
        }
        let (link, far0) = (find_link("eth0").await, find_link("far0").await.index);
        let announcer = NeighborAnnouncer::open().unwrap();

        let send_probes = async || {
            loop {
                let v4 = arp_probe(prober, VIPS[0].parse().unwrap(), link.mac);
                let v6 = dad_solicitation(prober, VIPS[1].parse().unwrap(), link.mac);
                announcer.send(far0, &v4).await.unwrap();
                announcer.send(far0, &v6).await.unwrap();
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };

        // The probes of any other host still count, because that host is about to use the address.
        for (peer_macs, expected) in [([holder, prober].into(), holder), ([holder].into(), prober)] {
            let probe = ConflictProbeParams {
                peer_macs,
                ..conflict_probe(&link, &vips(), &[])
            };
            let taken = tokio::select! {
                taken = find_foreign_hosts(&announcer, &probe) => taken.unwrap(),
                () = send_probes() => unreachable!(),
            };
            assert_eq!(taken, vips().map(|vip| (vip, expected)).into());
        }
    });
}

#[test]
fn claiming_host_is_foreign_unless_a_node() {
    in_namespace(async || {
        create_veth_pair();
        let host = NeighborHost::new();
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let mac: Vec<u8> = neighbor_mac(&host)
            .split(':')
            .map(|byte| u8::from_str_radix(byte, 16).unwrap())
            .collect();
        let mac: Mac = mac.try_into().unwrap();
        let claims = BTreeMap::from(vips().map(|vip| (vip, mac)));

        for (nodes, expected) in [
            (["10.31.0.9", "2001:db8::9"], &claims),
            (["10.31.0.2", "2001:db8::2"], &BTreeMap::new()),
        ] {
            let probe = ConflictProbeParams {
                claims: claims.clone(),
                ..conflict_probe(&link, &vips(), &nodes)
            };
            assert_eq!(
                find_foreign_hosts(&announcer, &probe).await.unwrap(),
                *expected,
                "{nodes:?}"
            );
        }
    });
}

#[test]
fn each_address_gets_three_rfc_probes() {
    in_namespace(async || {
        create_veth_pair();
        let link = find_link("eth0").await;
        let mac = link.mac.unwrap();
        let far0 = find_link("far0").await.index;
        let announcer = NeighborAnnouncer::open().unwrap();
        let capture = FrameCapture::open();

        find_foreign_hosts(&announcer, &conflict_probe(&link, &vips(), &["10.31.0.2"]))
            .await
            .unwrap();

        let v4 = arp_probe(mac, Ipv4Addr::new(10, 31, 188, 64), None).to_vec();
        let v6: Ipv6Addr = VIPS[1].parse().unwrap();
        let v6 = dad_solicitation(mac, v6, None).to_vec();
        let frames = capture.frames(far0, |frame| *frame == v4 || *frame == v6);
        assert_eq!(frames.iter().filter(|frame| **frame == v4).count(), 3);
        assert_eq!(frames.iter().filter(|frame| **frame == v6).count(), 3);
    });
}

#[test]
fn thousand_addresses_are_probed_together() {
    in_namespace(async || {
        create_veth_pair();
        let foreign = NeighborHost::new();
        for host in [1, 500, 999] {
            foreign.ip(&format!("address add 10.32.{}.{}/32 dev far0", host / 256, host % 256));
        }
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let vips_to_probe: Vec<IpAddr> = (0..1_000_u16)
            .map(|host| {
                let [high, low] = host.to_be_bytes();
                IpAddr::from([10, 32, high, low])
            })
            .collect();

        let start = Instant::now();
        let taken: BTreeMap<IpAddr, Mac> =
            find_foreign_hosts(&announcer, &conflict_probe(&link, &vips_to_probe, &["10.31.0.9"]))
                .await
                .unwrap();
        println!("1,000 addresses asked about in {:?}", start.elapsed());
        assert_eq!(
            taken.into_keys().collect::<Vec<_>>(),
            [1, 500, 999].map(|host| vips_to_probe[host])
        );
        assert!(start.elapsed() < Duration::from_secs(20));
    });
}

#[test]
fn node_address_as_vip_is_a_conflict() {
    in_namespace(async || {
        create_veth_pair();
        let node = NeighborHost::new();
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let node_ips = [addr("10.31.0.2"), addr("2001:db8::2")];

        let taken = find_foreign_hosts(
            &announcer,
            &conflict_probe(&link, &node_ips, &["10.31.0.2", "2001:db8::2"]),
        )
        .await;
        let taken: Vec<String> = taken.unwrap().into_values().map(format_mac).collect();
        assert_eq!(taken, [neighbor_mac(&node), neighbor_mac(&node)]);
    });
}

#[test]
fn address_that_a_foreign_host_answers_for_gets_no_further_probe() {
    in_namespace(async || {
        create_veth_pair();
        let foreign = NeighborHost::new();
        foreign.ip("address add 10.31.188.64/16 dev far0");
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let capture = FrameCapture::open();

        let probe = conflict_probe(&link, &[addr(VIPS[0])], &[]);
        assert_eq!(find_foreign_hosts(&announcer, &probe).await.unwrap().len(), 1);
        let is_answer =
            |frame: &[u8]| frame.get(12..14) == Some(&[8, 6]) && frame.get(28..32) == Some(&[10, 31, 188, 64]);
        assert_eq!(capture.frames(link.index, is_answer).len(), 1);
    });
}

#[test]
fn many_hosts_are_identified_together() {
    in_namespace(async || {
        create_veth_pair();
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let claim = |host| (IpAddr::from([10, 31, 200, host]), [2, 0, 0, 0, 1, host]);
        let claims: BTreeMap<IpAddr, Mac> = (1..=200).map(claim).collect();
        let probe = ConflictProbeParams {
            claims: claims.clone(),
            ..conflict_probe(&link, &claims.keys().copied().collect::<Vec<_>>(), &["10.31.0.9"])
        };

        // One after the other, they would take a minute.
        let found = tokio::time::timeout(Duration::from_secs(20), find_foreign_hosts(&announcer, &probe)).await;
        assert_eq!(found.unwrap().unwrap(), claims);
    });
}

#[test]
fn known_host_is_asked_only_for_the_given_node_address() {
    in_namespace(async || {
        create_veth_pair();
        let mac = find_link("far0").await.mac.unwrap();
        let _node = NeighborHost::new();
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let vip = addr(VIPS[0]);

        for (question, is_identified) in [(None, false), (Some("10.31.0.3"), false), (Some("10.31.0.2"), true)] {
            let probe = ConflictProbeParams {
                claims: [(vip, mac)].into(),
                known_hosts: [(mac, question.map(addr))].into(),
                ..conflict_probe(&link, &[vip], &["10.31.0.2", "10.31.0.3"])
            };
            let foreign = find_foreign_hosts(&announcer, &probe).await.unwrap();
            assert_eq!(foreign.is_empty(), is_identified, "{question:?}");
        }
    });
}

/// The host is asked for the node IPs because it has a VIP, and the pool contains the node IPs too.
#[test]
fn node_ips_get_no_probes() {
    for has_own_addresses in [true, false] {
        in_namespace(async move || {
            create_veth_pair();
            let node = NeighborHost::new();
            node.ip("address add 10.31.188.64/16 dev far0");
            node.ip("address add 2001:db8::64/64 dev far0 nodad");
            let link = find_link("eth0").await;
            let announcer = NeighborAnnouncer::open().unwrap();
            let tap = node.run(FrameCapture::open);

            for node_ip in ["10.31.0.2", "2001:db8::2"] {
                let mut probe = conflict_probe(&link, &[addr(VIPS[0]), addr(node_ip)], &[node_ip]);
                probe.own_addresses.retain(|_| has_own_addresses);
                let taken = find_foreign_hosts(&announcer, &probe).await.unwrap();
                assert_eq!(taken.into_keys().collect::<Vec<_>>(), [addr(node_ip)]);
            }

            let mut probed: BTreeSet<_> = tap
                .frames_with_links()
                .iter()
                .filter_map(|(_, it)| probed_ip(it))
                .collect();
            // The kernel checks its own link-local address.
            probed.retain(|ip| !ip.to_string().starts_with("fe80:"));
            assert_eq!(probed, [addr(VIPS[0])].into());
        });
    }
}

#[test]
fn router_with_proxy_arp_is_not_taken_for_a_node() {
    in_namespace(async || {
        create_veth_pair();
        let router = NeighborHost::new();
        router.ip("address add 10.31.188.64/16 dev far0");
        router.ip("link add uplink up type veth peer name unused");
        router.ip("link set unused up");
        router.ip("route add default dev uplink");
        for setting in ["ip_forward", "conf/far0/proxy_arp"] {
            router.run(|| std::fs::write(format!("/proc/sys/net/ipv4/{setting}"), "1").unwrap());
        }
        let link = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let capture = FrameCapture::open();

        let probe = conflict_probe(&link, &[addr(VIPS[0])], &["10.99.0.2"]);
        assert_eq!(find_foreign_hosts(&announcer, &probe).await.unwrap().len(), 1);
        let is_proxied = |frame: &[u8]| frame[12..14] == [8, 6] && frame[28..32] == [10, 99, 0, 2];
        assert!(!capture.frames(link.index, is_proxied).is_empty());
    });
}
