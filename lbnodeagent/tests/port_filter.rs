//! The table of the port filter against the real kernel, in a network namespace of its own. `e2e/tests/ports.rs` sends
//! packets through it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

mod common;

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, TcpListener, TcpStream};
use std::time::Duration;

use common::{addr, create_veth_pair, find_link, in_namespace, ip, run_nft};
use lbnodeagent::dataplane::owned_table::OwnedTable;
use lbnodeagent::dataplane::port_filter::drop_counter::DropCounter;
use lbnodeagent::dataplane::port_filter::nft::apply;
use lbnodeagent::dataplane::port_filter::{FilterChange, FilterElements};
use lbnodeagent::vips::neighbor::NeighborAnnouncer;
use lbnodeagent::vips::neighbor::frame::internet_checksum;
use prometheus_client::metrics::counter::Counter;

const VIP_TIMEOUT: Duration = OwnedTable::Ports.element_timeout();

/// VIPs with one open TCP port each.
fn filter_elements(vips: impl IntoIterator<Item = IpAddr>, port: u16) -> FilterElements {
    let addresses: Vec<IpAddr> = vips.into_iter().collect();
    FilterElements {
        ports: addresses.iter().map(|vip| (*vip, (6, port))).collect(),
        addresses,
        ..FilterElements::default()
    }
}

fn dual_stack_table() -> FilterChange {
    FilterChange::Replace(filter_elements(
        ["10.0.0.9", "fd00::9"].map(|ip| ip.parse().unwrap()),
        80,
    ))
}

#[test]
fn foreign_change_alters_table_fingerprint() {
    in_namespace(async || {
        apply(&dual_stack_table(), VIP_TIMEOUT).unwrap();
        let saved = run_nft("list ruleset");
        assert!(saved.contains("10.0.0.9 . tcp . 80") && saved.contains("fd00::9 . tcp . 80"));

        for damage in [
            "flush ruleset",
            "delete table ip6 purelb-ports",
            "flush table ip purelb-ports",
            "add table ip purelb-ports { flags dormant; }",
            &format!("flush ruleset\n{saved}"),
        ] {
            apply(&dual_stack_table(), VIP_TIMEOUT).unwrap();
            let written = OwnedTable::Ports.read_fingerprint().unwrap();
            run_nft("add table ip another");
            assert_eq!(OwnedTable::Ports.read_fingerprint().unwrap(), written);
            run_nft(damage);
            assert_ne!(OwnedTable::Ports.read_fingerprint().unwrap(), written, "{damage}");
        }

        run_nft("add table ip another");
        apply(&FilterChange::Replace(FilterElements::default()), VIP_TIMEOUT).unwrap();
        assert_eq!(run_nft("list tables"), "table ip another\n");
    });
}

#[test]
fn ten_thousand_vips_are_written_and_updated_singly() {
    in_namespace(async || {
        let vip = |number| IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 1, number));
        let elements = filter_elements((0..10_000).map(vip), 80);
        apply(&FilterChange::Replace(elements), VIP_TIMEOUT).unwrap();
        let written = OwnedTable::Ports.read_fingerprint().unwrap();
        let update = FilterChange::Update {
            removed: filter_elements([vip(7)], 80),
            added: filter_elements([vip(10_000)], 81),
        };
        apply(&update, VIP_TIMEOUT).unwrap();

        let ports = run_nft("list set ip6 purelb-ports ports");
        assert_eq!(ports.matches(" . tcp . 80").count(), 9_999);
        assert!(ports.contains("fd00::1:2710 . tcp . 81") && !ports.contains("fd00::1:7 "));
        assert_eq!(OwnedTable::Ports.read_fingerprint().unwrap(), written);
        apply(&update, VIP_TIMEOUT).expect_err("the removed elements are missing");
    });
}

#[test]
fn large_table_is_written_in_user_namespace() {
    common::in_user_namespace("large_table_is_written_in_user_namespace", || {
        let vips = (0..2_000).map(|number| IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 1, number)));
        apply(&FilterChange::Replace(filter_elements(vips, 80)), VIP_TIMEOUT).unwrap();
        assert_eq!(
            run_nft("list set ip6 purelb-ports ports")
                .matches(" . tcp . 80")
                .count(),
            2_000
        );
    });
}

#[test]
fn vips_expire_without_agent_but_ports_stay() {
    in_namespace(async || {
        apply(&dual_stack_table(), Duration::from_millis(200)).unwrap();
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(!run_nft("list set ip purelb-ports addresses").contains("10.0.0.9"));
        assert!(run_nft("list set ip purelb-ports ports").contains("10.0.0.9"));
    });
}

/// A broadcast frame with an empty datagram from a client to port 9 of a VIP.
fn datagram_frame(vip: IpAddr) -> Vec<u8> {
    let (ether_type, header) = match vip {
        IpAddr::V4(vip) => {
            let start = [0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17];
            let addresses = [[10, 31, 0, 2], vip.octets()].concat();
            let sum = internet_checksum(&[&start[..], &addresses].concat());
            ([0x08, 0x00], [&start[..], &sum, &addresses].concat())
        }
        IpAddr::V6(vip) => {
            let client = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2);
            let start = [0x60, 0, 0, 0, 0, 8, 17, 64];
            ([0x86, 0xdd], [&start[..], &client.octets(), &vip.octets()].concat())
        }
    };
    let udp = [4, 0, 0, 9, 0, 8, 0, 0];
    [&[0xff; 6][..], &[2, 0, 0, 0, 0, 2], &ether_type, &header, &udp].concat()
}

#[test]
fn drop_metric_keeps_counts_of_replaced_tables() {
    in_namespace(async || {
        create_veth_pair();
        ip("address add 10.0.0.9/32 dev eth0");
        ip("address add fd00::9/128 dev eth0 nodad");
        let (socket, far_link) = (NeighborAnnouncer::open().unwrap(), find_link("far0").await.index);
        // Returns when both tables have counted so many packets.
        let send_until = async |count: u32| {
            for (family, vip) in [("ip", "10.0.0.9"), ("ip6", "fd00::9")] {
                let frame = datagram_frame(vip.parse().unwrap());
                let has_counted = || {
                    let rules = run_nft(&format!("list chain {family} purelb-ports prerouting"));
                    rules.contains(&format!("packets {count} "))
                };
                for _ in 0..100 {
                    if !has_counted() {
                        socket.send(far_link, &frame).await.unwrap();
                    }
                    if has_counted() {
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                assert!(has_counted(), "{family}");
            }
        };

        let metric = Counter::default();
        let drops = DropCounter::new(metric.clone());
        apply(&dual_stack_table(), VIP_TIMEOUT).unwrap();
        send_until(1).await;
        drops.apply_change(&dual_stack_table(), VIP_TIMEOUT).unwrap();
        assert_eq!(metric.get(), 0, "the previous process has reported its own");

        send_until(2).await;
        drops.update_metric();
        drops.update_metric();
        assert_eq!(metric.get(), 4);

        send_until(3).await;
        drops.apply_change(&dual_stack_table(), VIP_TIMEOUT).unwrap();
        assert_eq!(metric.get(), 6);

        send_until(4).await;
        drops.update_metric();
        run_nft("flush ruleset");
        drops.update_metric();
        drops.apply_change(&dual_stack_table(), VIP_TIMEOUT).unwrap();
        assert_eq!(metric.get(), 14);
    });
}

/// A program of the owner connects before kube-proxy has its rule, and a daemon of the node has the same port.
#[test]
fn own_connection_is_refused_until_proxy_has_its_rule() {
    in_namespace(async || {
        apply(&dual_stack_table(), VIP_TIMEOUT).unwrap();

        for (family, vip, pod) in [("ip", "10.0.0.9", "10.0.0.10"), ("ip6", "fd00::9", "fd00::10")] {
            ip(&format!("address add {vip} dev lo nodad"));
            ip(&format!("address add {pod} dev lo nodad"));
            run_nft(&format!(
                "add table {family} proxy; add chain {family} proxy output {{ type nat hook output priority -100; }}; \
                 add rule {family} proxy output tcp dport 81 dnat to {pod}"
            ));
            let _daemon = TcpListener::bind((addr(vip), 80)).unwrap();
            let _backend = TcpListener::bind((addr(pod), 80)).unwrap();
            let connect = || TcpStream::connect_timeout(&(addr(vip), 80).into(), Duration::from_secs(10));

            assert_eq!(connect().unwrap_err().kind(), ErrorKind::ConnectionRefused, "{family}");
            run_nft(&format!("add rule {family} proxy output tcp dport 80 dnat to {pod}"));
            connect().unwrap();
        }
    });
}
