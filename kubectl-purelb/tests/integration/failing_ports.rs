//! Each port is judged by itself, so traffic on one port can't hide another port's failures.

use crds::Family::{V4, V6};
use crds::traffic::{FamilyTraffic, PortTraffic, TrafficCounts};
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::{check, explain, status, vips};
use kubectl_purelb::dashboard::data::build_dashboard;
use kubectl_purelb::view::ClusterView;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::fixtures::{finding_message, healthy_cluster, render_table};
use crate::network_faults::dual_stack_cluster;
use crate::traffic::{add_traffic, explain_web, with_counters};

fn cluster_with_ports(ports: &[(u16, [u64; 3])]) -> ClusterSnapshot {
    let mut cluster = with_counters(healthy_cluster());
    for &(port, counts) in ports {
        add_traffic(&mut cluster, "a", counts).port = port;
    }
    cluster
}

fn restrict_sources(cluster: &mut ClusterSnapshot) {
    cluster.services[0].spec.as_mut().unwrap().load_balancer_source_ranges = Some(vec![String::new()]);
}

#[test]
fn one_refusal_hides_no_outage() {
    let cluster = cluster_with_ports(&[(80, [120, 120, 0]), (443, [120, 0, 0]), (8080, [1, 0, 1])]);
    let view = ClusterView::new(&cluster);
    let text = explain_web(&cluster);
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines[0].contains("120 of 120 connection attempts to 443/TCP"), "{text}");
    assert_eq!(lines[2], "Also: 8080/TCP refused (1 of 1).");

    let message = finding_message(&cluster, "PLB449");
    assert!(message.contains("443/TCP") && !message.contains("8080"), "{message}");
    for text in [
        render_table(&check::check_cluster(&view)),
        render_table(&status::summarize_cluster(&view)),
    ] {
        assert!(text.contains("1 Service with failed connections"), "{text}");
    }
}

#[test]
fn one_refusal_comes_after_many_attempts_that_source_ranges_drop() {
    let mut cluster = cluster_with_ports(&[(443, [120, 0, 0]), (8080, [1, 0, 1])]);
    restrict_sources(&mut cluster);
    let text = explain_web(&cluster);
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines[1].contains("loadBalancerSourceRanges"), "{text}");
    assert_eq!(lines[2], "Also: 8080/TCP refused (1 of 1).");
}

#[test]
fn check_names_every_port_with_an_outage() {
    let cluster = cluster_with_ports(&[(443, [600, 0, 0]), (8080, [20, 0, 20])]);
    let message = finding_message(&cluster, "PLB449");
    assert!(
        message.starts_with("600 of 600") && message.ends_with("Also: 8080/TCP refused (20 of 20)"),
        "{message}"
    );
}

/// A port's protocol, and its IPv4 and IPv6 traffic.
type PortSample = (&'static str, [TrafficCounts; 2]);

/// The numbers lie on both sides of the verdict's thresholds.
fn any_counts() -> impl Strategy<Value = TrafficCounts> {
    let attempts = prop::sample::select(vec![0, 1, 4, 10, 19, 20, 120, 5_000]);
    let percents = vec![
        (100, 0),
        (99, 0),
        (50, 0),
        (0, 0),
        (0, 100),
        (85, 15),
        (97, 3),
        (600, 0),
    ];
    (attempts, prop::sample::select(percents)).prop_map(|(attempts, (answered, refused))| TrafficCounts {
        attempts,
        answered: attempts * answered / 100,
        refused: attempts * refused / 100,
        received_bytes: attempts,
        sent_bytes: attempts * answered,
    })
}

fn any_port() -> impl Strategy<Value = PortSample> {
    let protocol = prop::sample::select(vec!["TCP", "TCP", "TCP", "UDP"]);
    (protocol, [any_counts(), any_counts()])
}

fn add_port(cluster: &mut ClusterSnapshot, port: u16, (protocol, [ipv4, ipv6]): PortSample) {
    let to_traffic = |counts: TrafficCounts| PortTraffic {
        service: "default/web".to_owned(),
        port,
        protocol: protocol.to_owned(),
        last_minute: counts,
        last_interval: counts.zip_with(counts, |count, _| count / 12),
    };

    // Agents omit idle ports.
    let state = cluster.program_states.agents.get_mut("a").unwrap();
    if !(ipv4 + ipv6).is_zero() {
        state.traffic.as_mut().unwrap().ports.push(to_traffic(ipv4 + ipv6));
    }
    for (family, counts) in [(V4, ipv4), (V6, ipv6)].into_iter().filter(|(_, it)| !it.is_zero()) {
        state.traffic_by_family.get_or_insert_default().push(FamilyTraffic {
            family,
            port: to_traffic(counts),
            intervals: vec![(counts.attempts, counts.answered)],
        });
    }
}

/// How bad each command finds the Service. Zero means that it shows no failure.
fn severities(cluster: &ClusterSnapshot) -> [(&'static str, u8); 7] {
    let by_health = |item: &Value| match item["health"].as_str().unwrap() {
        "failing" => 3,
        "degraded" => 2,
        _ => u8::from(item["state"] == "announced"),
    };
    let view = ClusterView::new(cluster);
    let explanation = json!(explain::explain_target(&view, "web", "default").unwrap());
    let list = json!(vips::list_vips(&view, &vips::VipFilter::default()));
    let check = render_table(&check::check_cluster(&view));
    let status = render_table(&status::summarize_cluster(&view));
    let traffic = build_dashboard(&view, "test").traffic;
    let is_failing = traffic.services.get("default/web").is_some_and(|it| it.is_failing);
    [
        ("explain", by_health(&explanation["items"][0])),
        ("vips, IPv4", by_health(&list["vips"][0])),
        ("vips, IPv6", by_health(&list["vips"][1])),
        ("check", check.contains("PLB449").into()),
        ("check's summary", (!check.contains("all is well")).into()),
        ("status", status.contains("failed connections").into()),
        ("ui", is_failing.into()),
    ]
}

proptest! {
    #[test]
    fn traffic_on_another_port_never_improves_the_verdict(
        ports in prop::collection::vec(any_port(), 2..5),
        numbers in Just(vec![53, 80, 443, 8080]).prop_shuffle(),
        has_source_ranges in prop::bool::weighted(0.25),
    ) {
        let mut cluster = dual_stack_cluster("2001:db8");
        if has_source_ranges {
            restrict_sources(&mut cluster);
        }

        let mut before = severities(&cluster);
        for (number, port) in numbers.into_iter().zip(ports) {
            add_port(&mut cluster, number, port);
            let after = severities(&cluster);
            prop_assert!(before.iter().zip(&after).all(|(old, new)| new >= old), "{before:?} became {after:?}");
            before = after;
        }
    }
}
