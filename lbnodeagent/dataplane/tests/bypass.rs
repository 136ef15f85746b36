//! The table that bypasses dead Pods, against the real kernel, in a network namespace of its own.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_dataplane as dataplane;

#[path = "../../linux/tests/common/mod.rs"]
mod common;

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use common::{create_veth_pair, in_namespace, ip};
use crds::Family;
use dataplane::kube_proxy::{has_kernel_rules, masquerade_mark};
use dataplane::pod_bypass::nft::replace_tables;
use dataplane::pod_bypass::{BypassedPorts, PortPods, VipPort, conntrack};

const MINUTE: Duration = Duration::from_mins(1);

fn run_command(program: &str, arguments: &str) -> String {
    let output = Command::new(program)
        .args(arguments.split_whitespace())
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

fn list_ruleset() -> String {
    // How long an element has left is different each time.
    let text = run_command("nft", "list ruleset");
    let mut is_time = false;
    text.split_whitespace()
        .filter(|word| !std::mem::replace(&mut is_time, *word == "expires"))
        .filter(|word| *word != "expires")
        .collect::<Vec<_>>()
        .join(" ")
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn vip_port(vip: &str, protocol: u8, port: u16) -> VipPort {
    VipPort {
        vip: address(vip),
        protocol,
        port,
    }
}

/// A VIP of each family with live Pods, a dead one, and one whose connections are reset.
fn bypassed_ports(live_count: usize) -> BypassedPorts {
    let for_family = |(vip, pods): (&str, &str)| {
        let pod = |i: usize| address(&format!("{pods}{i}"));
        let pods = PortPods {
            live: (1..=live_count).map(|i| (pod(i), 8080)).collect(),
            dead: vec![pod(99)],
            resetting: vec![pod(98)],
        };
        (vip_port(vip, 6, 80), Arc::new(pods))
    };
    [("10.0.0.9", "10.1.0."), ("fd00::9", "fd00:1::")]
        .map(for_family)
        .into()
}

#[test]
fn bypass_table_is_written_replaced_and_removed() {
    in_namespace(async || {
        let mark = |_| Some(0x4000);
        assert!(
            replace_tables(&BypassedPorts::default(), mark, MINUTE)
                .expect("there is none to remove")
                .is_empty()
        );
        assert_eq!(list_ruleset(), "");

        assert_eq!(
            replace_tables(&bypassed_ports(2), mark, MINUTE).unwrap(),
            [Family::V4, Family::V6]
        );
        let text = list_ruleset();
        println!("{text}");
        for expected in [
            "table ip purelb-bypass {",
            "table ip6 purelb-bypass {",
            "10.0.0.9 . tcp . 80 . 0x00020000 : 10.1.0.1 . 8080",
            "10.0.0.9 . tcp . 80 . 0x00020001 : 10.1.0.2 . 8080",
            "fd00::9 . tcp . 80 . 0x00020001 : fd00:1::2 . 8080",
            "10.0.0.9 . tcp . 80 . 10.1.0.99",
            "fd00::9 . tcp . 80 . fd00:1::98",
            "type nat hook prerouting priority dstnat - 5; policy accept;",
            "type filter hook forward priority filter - 5; policy accept;",
            "meta mark set meta mark | 0x00004000 dnat ip to ip daddr . meta l4proto . th dport . numgen random mod 2 \
             offset 131072 map @living",
            "ct state new ct original ip6 daddr . meta l4proto . ct original proto-dst . ip6 daddr @dead counter \
             packets 0 bytes 0 drop",
            "tcp flags ! syn ct original ip daddr . meta l4proto . ct original proto-dst . ip daddr @gone counter \
             packets 0 bytes 0 reject with tcp reset",
        ] {
            assert!(text.contains(expected), "{text}\n{expected}");
        }

        // The table is replaced completely. A family without kube-proxy gets none.
        let only_ipv4 = |family| (family == Family::V4).then_some(0x4000);
        assert_eq!(
            replace_tables(&bypassed_ports(3), only_ipv4, MINUTE).unwrap(),
            [Family::V4]
        );
        let text = list_ruleset();
        assert!(
            text.contains("0x00030002") && !text.contains("0x00020000") && !text.contains("ip6 "),
            "{text}"
        );

        replace_tables(&BypassedPorts::default(), mark, MINUTE).unwrap();
        assert_eq!(list_ruleset(), "");
    });
}

#[test]
fn ten_thousand_services_are_written_and_expire() {
    in_namespace(async || {
        let mut ports = BypassedPorts::default();
        for i in 0_u16..10_000 {
            let vip = format!("10.2.{}.{}", i / 250, i % 250);
            let live = (1..=3 + usize::from(i % 5)).map(|n| (address(&format!("10.1.0.{n}")), 8080));
            let pods = PortPods {
                live: live.collect(),
                dead: vec![address("10.1.0.99")],
                resetting: Vec::new(),
            };
            ports.insert(vip_port(&vip, 6, 80), Arc::new(pods));
        }

        let started_at = std::time::Instant::now();
        replace_tables(&ports, |_| Some(0x4000), 10 * MINUTE).unwrap();
        println!("10,000 Services with 50,000 Pods: {:?}", started_at.elapsed());
        assert_eq!(list_ruleset().matches("10.1.0.99").count(), 10_000);

        replace_tables(&ports, |_| Some(0x4000), Duration::from_secs(1)).unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let text = list_ruleset();
        assert!(!text.contains("10.1.0."), "it ends by itself");

        // Foreign tables stay.
        run_command("nft", "add table ip another");
        replace_tables(&BypassedPorts::default(), |_| None, MINUTE).unwrap();
        assert_eq!(list_ruleset(), "table ip another { }");
    });
}

/// The maximum number of entries, with IPv6 addresses, which take the most room.
#[test]
fn largest_bypass_table_fits_memory_limit() {
    in_namespace(async || {
        let pod = |n: usize| address(&format!("fd00:1::{n}"));
        let pods = Arc::new(PortPods {
            live: (0..14).map(|n| (pod(n), 8080)).collect(),
            dead: vec![pod(98)],
            resetting: vec![pod(98)],
        });
        let ports_of_vip = |vip: usize| (1..=1_000).map(move |number| vip_port(&format!("fd00::{vip}"), 6, number));
        let ports: BypassedPorts = (0..8).flat_map(ports_of_vip).map(|port| (port, pods.clone())).collect();

        let before = peak_memory_kib();
        let started_at = std::time::Instant::now();
        for _ in 0..2 {
            replace_tables(&ports, |_| Some(0x4000), 10 * MINUTE).unwrap();
        }
        let growth_kib = peak_memory_kib().saturating_sub(before);
        println!(
            "128,000 entries twice: {:?}, {growth_kib} KiB more at most",
            started_at.elapsed()
        );

        assert!(growth_kib < 48 << 10, "{growth_kib} KiB");
        for set in ["dead", "gone"] {
            let set = run_command("nft", &format!("list set ip6 purelb-bypass {set}"));
            assert_eq!(set.matches("fd00:1::98").count(), 8_000);
        }
    });
}

fn peak_memory_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
fn masquerade_mark_is_read_from_kube_proxy() {
    in_namespace(async || {
        assert_eq!(masquerade_mark(Family::V4), None, "there is none");

        // As Kubernetes 1.36 has them, and as 1.31 does.
        for (mark, rules) in [
            (
                0x8000,
                &["mark and 0x8000 != 0 mark set mark xor 0x8000 masquerade fully-random"][..],
            ),
            (
                0x1000,
                &[
                    "mark and 0x1000 == 0 return",
                    "mark set mark xor 0x1000",
                    "masquerade fully-random",
                ],
            ),
        ] {
            run_command("nft", "add table ip kube-proxy");
            run_command("nft", "add chain ip kube-proxy masquerading");
            for rule in rules {
                run_command("nft", &format!("add rule ip kube-proxy masquerading {rule}"));
            }
            assert_eq!(masquerade_mark(Family::V4), Some(mark), "{rules:?}");
            run_command("nft", "delete table ip kube-proxy");
        }

        assert_eq!(masquerade_mark(Family::V6), None);
        run_command("ip6tables", "-t nat -N KUBE-MARK-MASQ");
        run_command("ip6tables", "-t nat -A KUBE-MARK-MASQ -j MARK --or-mark 0x2000");
        assert_eq!(masquerade_mark(Family::V6), Some(0x2000));
    });
}

#[test]
fn only_flows_to_dead_pods_are_deleted() {
    in_namespace(async || {
        create_veth_pair();
        // Imitate kube-proxy.
        run_command("nft", "add table ip proxy");
        run_command(
            "nft",
            "add chain ip proxy output { type nat hook output priority -100 ; }",
        );
        run_command(
            "nft",
            "add rule ip proxy output ip daddr 10.31.0.9 meta l4proto udp dnat to 10.31.0.77",
        );

        let socket = UdpSocket::bind("10.31.0.1:0").unwrap();
        ip("neighbour add 10.31.0.77 lladdr 02:00:00:00:00:77 dev eth0 nud permanent");
        ip("neighbour add 10.31.0.78 lladdr 02:00:00:00:00:77 dev eth0 nud permanent");
        socket.send_to(b"x", "10.31.0.9:53").unwrap();
        socket.send_to(b"x", "10.31.0.78:53").unwrap();

        let targets = |vip: &str, pod: &str| {
            let (vip, number) = vip.split_once(' ').unwrap();
            let (protocol, number) = if number == "80" { (6, 80) } else { (17, 53) };
            BTreeSet::from([(vip_port(vip, protocol, number), address(pod))])
        };
        // An open connection.
        run_command(
            "conntrack",
            "-I -p tcp -s 10.31.0.1 --sport 1000 -d 10.31.0.9 --dport 80 --dst-nat 10.31.0.77 --state ESTABLISHED -u \
             SEEN_REPLY -t 120",
        );

        let delete_dead =
            |vip: &str, pod: &str| conntrack::delete_connections(&targets(vip, pod), &BTreeSet::new()).unwrap();
        let delete_resetting =
            |vip: &str, pod: &str| conntrack::delete_connections(&BTreeSet::new(), &targets(vip, pod)).unwrap();
        for (delete, vip, pod, expected, case) in [
            (
                &delete_dead as &dyn Fn(&str, &str) -> usize,
                "10.31.0.9 53",
                "10.31.0.76",
                0,
                "another Pod",
            ),
            (&delete_dead, "10.31.0.8 53", "10.31.0.77", 0, "another VIP"),
            (&delete_resetting, "10.31.0.8 53", "10.31.0.77", 0, "another VIP"),
            (
                &delete_dead,
                "10.31.0.9 80",
                "10.31.0.77",
                0,
                "another port, whose connection is open",
            ),
            (&delete_dead, "10.31.0.9 53", "10.31.0.77", 1, "the flow"),
            (&delete_resetting, "10.31.0.9 53", "10.31.0.77", 0, "the flow is gone"),
            (
                &delete_resetting,
                "10.31.0.9 80",
                "10.31.0.77",
                1,
                "the open connection is reset",
            ),
            (&delete_resetting, "10.31.0.9 80", "10.31.0.77", 0, "once"),
            (&delete_dead, "10.31.0.78 53", "10.31.0.78", 1, "not touched before"),
        ] {
            assert_eq!(delete(vip, pod), expected, "{case}");
        }
    });
}

#[test]
fn other_family_rules_are_not_kube_proxy() {
    in_namespace(async || {
        run_command("nft", "table ip6 nat { chain KUBE-MARK-MASQ { counter; }; }");
        assert_eq!(has_kernel_rules(address("10.31.0.1")), Some(false));
        assert_eq!(has_kernel_rules(address("fd00::1")), Some(true));
    });
}
