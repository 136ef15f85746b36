//! The table of the port filter against the real kernel, in a network namespace of its own. `e2e/tests/ports.rs` sends
//! packets through it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

mod common;

use std::net::{IpAddr, Ipv6Addr};
use std::process::Command;
use std::time::Duration;

use common::in_namespace;
use lbnodeagent::dataplane::port_filter::nft::{apply, read_fingerprint};
use lbnodeagent::dataplane::port_filter::{FilterChange, FilterElements, VIP_TIMEOUT};

fn run_nft(command: &str) -> String {
    let output = Command::new("nft").arg(command).output().unwrap();
    assert!(output.status.success(), "nft {command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// VIPs with one open TCP port each.
fn filter_elements(vips: impl IntoIterator<Item = IpAddr>, port: u16) -> FilterElements {
    let addresses: Vec<IpAddr> = vips.into_iter().collect();
    FilterElements {
        ports: addresses.iter().map(|vip| (*vip, (6, port))).collect(),
        addresses,
        nodes: Vec::new(),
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
            let written = apply(&dual_stack_table(), VIP_TIMEOUT).unwrap();
            run_nft("add table ip another");
            assert_eq!(read_fingerprint().unwrap(), written);
            run_nft(damage);
            assert_ne!(read_fingerprint().unwrap(), written, "{damage}");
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
        let written = apply(
            &FilterChange::Replace(filter_elements((0..10_000).map(vip), 80)),
            VIP_TIMEOUT,
        )
        .unwrap();
        let update = FilterChange::Update {
            removed: filter_elements([vip(7)], 80),
            added: filter_elements([vip(10_000)], 81),
        };
        apply(&update, VIP_TIMEOUT).unwrap();

        let ports = run_nft("list set ip6 purelb-ports ports");
        assert_eq!(ports.matches(" . tcp . 80").count(), 9_999);
        assert!(ports.contains("fd00::1:2710 . tcp . 81") && !ports.contains("fd00::1:7 "));
        assert_eq!(read_fingerprint().unwrap(), written);
        apply(&update, VIP_TIMEOUT).expect_err("the removed elements are missing");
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
