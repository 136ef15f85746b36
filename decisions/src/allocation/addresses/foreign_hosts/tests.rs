use proptest::prelude::*;

use super::*;

fn pool() -> Pool {
    Pool::parse("10.0.0.0-10.0.0.31", "10.0.0.0/24", None).unwrap()
}

fn timestamp(minutes: i64) -> Timestamp {
    Timestamp::from_second(1_000_000 + minutes * 60).unwrap()
}

/// The addresses whose quarantine has expired. In production, the controller releases them one by one.
fn expired_addresses(hosts: &QuarantineTable, now: Timestamp) -> Vec<IpAddr> {
    hosts
        .by_address()
        .iter()
        .filter(|(_, host)| host.until <= now)
        .map(|(ip, _)| *ip)
        .collect()
}

fn quarantine(
    hosts: &mut QuarantineTable,
    service_id: u8,
    host: u8,
    last: u8,
    minutes: i64,
) -> Result<(), QuarantineLimit> {
    let (service, mac) = (
        ServiceKey::new("ns", service_id.to_string()),
        Mac([2, 0, 0, 0, 0, host]),
    );
    hosts.quarantine(
        (&service, IpAddr::from([10, 0, 0, last]), mac, "n"),
        Some(&pool()),
        timestamp(minutes),
    )
}

#[test]
fn quarantine_limit_scales_with_pool_size() {
    for (size, expected) in [
        (1, 1),
        (2, 1),
        (4, 1),
        (8, 2),
        (12, 3),
        (16, 4),
        (32, 4),
        (100, 5),
        (1000, 50),
    ] {
        assert_eq!(quarantine_limit(size), expected, "of {size}");
    }
    assert!(quarantine_limit(u64::MAX) > 1 << 59);
}

#[test]
fn service_moves_twice_per_ten_minutes() {
    let mut hosts = QuarantineTable::default();
    for (host, minutes, expected) in [
        (1, 0, Ok(())),
        (2, 1, Ok(())),
        (3, 2, Err(QuarantineLimit::ServiceMoves)),
        (3, 9, Err(QuarantineLimit::ServiceMoves)),
        (3, 10, Ok(())),
        (4, 10, Err(QuarantineLimit::ServiceMoves)),
        (4, 11, Ok(())),
    ] {
        for ip in expired_addresses(&hosts, timestamp(minutes)) {
            hosts.release(ip);
        }
        assert_eq!(
            quarantine(&mut hosts, 0, host, host, minutes),
            expected,
            "host {host}, minute {minutes}"
        );
    }
}

#[test]
fn host_and_subnet_limits_are_enforced() {
    let mut hosts = QuarantineTable::default();
    let one_host = (0..6).map(|n| quarantine(&mut hosts, n, 1, n, 0)).collect::<Vec<_>>();
    assert_eq!(
        one_host,
        [
            Ok(()),
            Ok(()),
            Ok(()),
            Ok(()),
            Err(QuarantineLimit::PerHost),
            Err(QuarantineLimit::PerHost)
        ]
    );

    let mut hosts = QuarantineTable::default();
    let many_hosts = (0..5).map(|n| quarantine(&mut hosts, n, n, n, 0)).collect::<Vec<_>>();
    assert_eq!(
        many_hosts,
        [Ok(()), Ok(()), Ok(()), Ok(()), Err(QuarantineLimit::PerSubnet)]
    );

    // Reporting a known conflict again doesn't count against the limit.
    assert_eq!(quarantine(&mut hosts, 9, 0, 0, 0), Ok(()));
    assert_eq!(hosts.by_address().len(), 4);
    assert!(hosts.release(IpAddr::from([10, 0, 0, 0])));
    assert_eq!(quarantine(&mut hosts, 7, 7, 7, 0), Ok(()), "one is gone");
}

#[test]
fn external_pool_uses_base_limit() {
    let mut hosts = QuarantineTable::default();
    let results = (0..8u8).map(|n| {
        let (service, mac) = (ServiceKey::new("ns", n.to_string()), Mac([2, 0, 0, 0, 0, n]));
        hosts
            .quarantine((&service, IpAddr::from([192, 0, 2, n]), mac, "n"), None, timestamp(0))
            .is_ok()
    });
    assert_eq!(results.filter(|is_quarantined| *is_quarantined).count(), 4);
}

proptest! {
    /// Whatever conflicts are reported, no Service changes its address more than twice in ten minutes, and the pool's
    /// quarantine limit is never exceeded.
    #[test]
    fn limits_hold_for_any_reports(reports in prop::collection::vec((0u8..6, 0u8..4, 0u8..32, 0i64..4), 0..200)) {
        let mut hosts = QuarantineTable::default();
        let (mut minutes, mut moves) = (0, Vec::new());
        for (service_id, host, last, pause) in reports {
            minutes += pause;
            for ip in expired_addresses(&hosts, timestamp(minutes)) {
                hosts.release(ip);
            }

            let is_quarantined = hosts.by_address().contains_key(&IpAddr::from([10, 0, 0, last]));
            if quarantine(&mut hosts, service_id, host, last, minutes).is_ok() && !is_quarantined {
                moves.push((service_id, minutes));
            }

            let recent = moves.iter().filter(|(moved, when)| *moved == service_id && minutes - when < 10).count();
            prop_assert!(recent <= MAX_MOVES_PER_SERVICE);
            prop_assert!(hosts.by_address().len() <= 4);
        }
    }
}
