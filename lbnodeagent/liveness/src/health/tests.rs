use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::health::HealthCheck;

use super::check::Check;
use super::host_monitor::HostMonitor;
use super::loss_monitor::EchoPeer;
use super::round::{EchoCount, HealthReadings, HostReading, NeighborRequest};
use super::subnet_monitor::{SubnetFacts, SubnetMonitor};

const ROUND: Duration = Duration::from_millis(600);

/// Runs rounds with two peers, while another node passes all checks. `answers` maps a peer and the probes sent to it to
/// the probes that it answers.
fn run_rounds(bytes_per_round: u64, answers: impl Fn(u8, EchoCount) -> EchoCount) -> SubnetMonitor {
    let peers = || {
        [1, 2]
            .map(|host| EchoPeer {
                node: host.to_string(),
                ip: IpAddr::from([10, 0, 0, host]),
                is_member: true,
            })
            .into()
    };
    let facts = SubnetFacts {
        witnessed: u8::MAX,
        has_peer_traffic: true,
        is_forwarding: true,
        ..SubnetFacts::default()
    };

    let mut monitor = SubnetMonitor::default();
    for round in 0..20 {
        let readings = HealthReadings {
            echoes: monitor
                .plan_echoes(peers, true)
                .into_iter()
                .zip(1..)
                .map(|(request, host)| (request.ip, answers(host, request.count)))
                .collect(),
            traffic: [(String::new(), bytes_per_round * u64::from(round))].into(),
            ..HealthReadings::default()
        };
        monitor.record_round(Uptime::ZERO + ROUND * round, facts.clone(), &readings);
    }
    monitor
}

const fn half(count: EchoCount) -> EchoCount {
    EchoCount {
        short: count.short / 2,
        long: count.long / 2,
    }
}

#[test]
fn loss_demotes_only_on_a_quiet_link() {
    for (bytes, is_demoted) in [(1_000, true), (3_000_000, false)] {
        let monitor = run_rounds(bytes, |_, sent| half(sent));
        assert_eq!(
            (monitor.failed_check(), monitor.loses_long_frames()),
            (Some(HealthCheck::PacketLoss), false)
        );
        assert_eq!(monitor.health().penalty() > 0, is_demoted);
    }
}

#[test]
fn losses_of_one_peer_are_no_fault() {
    let monitor = run_rounds(0, |host, sent| if host == 1 { half(sent) } else { sent });
    assert_eq!((monitor.failed_check(), monitor.loses_long_frames()), (None, false));
    assert!(monitor.health().passes(HealthCheck::PacketLoss));
}

#[test]
fn loss_of_long_frames_is_only_reported() {
    let monitor = run_rounds(0, |_, sent| EchoCount { long: 0, ..sent });
    assert!(monitor.loses_long_frames());
    assert_eq!((monitor.failed_check(), monitor.health().penalty()), (None, 0));
}

/// Whether the gateway counts as steady after `runs`. Each run says whether the gateway answers, and for how many
/// requests.
fn is_steady_after(runs: &[(bool, usize)]) -> bool {
    let gateway = NeighborRequest {
        link: 2,
        own_mac: [2, 0, 0, 0, 0, 1],
        own_ip: [10, 0, 0, 1].into(),
        ip: [10, 0, 0, 254].into(),
    };
    let mut monitor = SubnetMonitor::default();
    monitor.setup.gateways.push(gateway);

    let results = runs
        .iter()
        .flat_map(|&(is_answered, count)| std::iter::repeat_n(is_answered, count));
    for (is_answered, round) in results.zip(0..) {
        monitor.record_request(Uptime::ZERO + ROUND * round, gateway);
        let mut readings = HealthReadings::default();
        readings
            .answers
            .extend(is_answered.then_some((gateway.link, gateway.ip)));
        monitor.record_round(Uptime::ZERO + ROUND * (round + 1), SubnetFacts::default(), &readings);
    }
    monitor.is_gateway_steady()
}

#[test]
fn gateway_is_steady_despite_single_losses() {
    assert!(is_steady_after(&[(true, 7), (false, 1)].repeat(5)));
    assert!(is_steady_after(&[(false, 60), (true, 24)]));
}

#[test]
fn gateway_is_not_steady_during_or_just_after_isolation() {
    assert!(!is_steady_after(&[(true, 60), (false, 4)]));
    assert!(!is_steady_after(&[(true, 60), (false, 60), (true, 20)]));
}

/// Runs rounds until one includes a kernel query, and records `reading` as its result.
fn read_host(monitor: &mut HostMonitor, reading: &HostReading) {
    let query = std::iter::repeat_with(|| monitor.plan_round(true, true))
        .flatten()
        .next()
        .unwrap();
    monitor.record(&query, reading);
}

#[test]
fn only_a_route_that_existed_can_be_lost() {
    for (routes, problems) in [([false; 3], 0), ([true, false, true], 0), ([true, false, false], 1)] {
        let mut monitor = HostMonitor::default();
        for has_route in routes {
            let pod_routes = [([10, 244, 0, 2].into(), has_route)].into();
            read_host(
                &mut monitor,
                &HostReading {
                    pod_routes,
                    ..HostReading::default()
                },
            );
        }
        assert_eq!(monitor.problems().count(), problems, "{routes:?}");
    }
}

#[test]
fn full_table_of_connections_is_reported() {
    let mut monitor = HostMonitor::default();
    read_host(
        &mut monitor,
        &HostReading {
            is_conntrack_full: true,
            ..HostReading::default()
        },
    );
    assert!(monitor.problems().any(|problem| problem.contains("nf_conntrack_max")));
}

#[test]
fn hold_down_doubles_with_each_demotion() {
    let (mut check, mut now) = (Check::default(), Uptime::ZERO);
    for seconds in [3, 6, 12, 24, 48, 60] {
        let failed_at = now;
        check.record(false);
        check.update_demotion(now, true, 1);
        while check.is_demoted {
            now += ROUND;
            check.record(true);
            check.update_demotion(now, true, 1);
        }
        assert_eq!(now, failed_at + Duration::from_secs(seconds));
    }
}
