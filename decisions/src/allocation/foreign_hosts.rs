//! Quarantine of addresses that hosts outside the cluster have, and its limits.
//!
//! A node probes an address before it announces it, and any host on the link may answer. The Service then gets another
//! address, and the old one is quarantined for [`QUARANTINE_PERIOD`]. There are limits: a Service moves at most
//! [`MAX_MOVES`] times in that period. One host (by its MAC address), and all hosts of one subnet together, block at
//! most [`max_blocked_addresses`] of a pool. Beyond the limits the Service keeps its address, which is not announced
//! while the host has it, and the ServiceGroup names the host.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use crds::ServiceKey;
use crds::conflict::Mac;
use crds::pool::Pool;
use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;

/// How long an address is withheld after a foreign host was found with it, and how long a move counts.
pub const QUARANTINE_PERIOD: Duration = Duration::from_mins(10);
/// How often a Service gets another address because of foreign hosts within [`QUARANTINE_PERIOD`].
pub(crate) const MAX_MOVES: usize = 2;

const BASE_BLOCK_LIMIT: u64 = 4;

/// How many of a pool's addresses one host, or all hosts of a subnet, may block: four or a twentieth, whichever is
/// more. The result is at most a quarter, and at least one.
pub const fn max_blocked_addresses(size: u64) -> u64 {
    let twentieth = size / 20;
    let limit = if twentieth > BASE_BLOCK_LIMIT {
        twentieth
    } else {
        BASE_BLOCK_LIMIT
    };
    let quarter = if size / 4 > 1 { size / 4 } else { 1 };
    if limit < quarter { limit } else { quarter }
}

/// A host outside the cluster that has an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignHost {
    pub mac: Mac,
    /// The node that found it.
    pub node: String,
    /// The end of the quarantine, unless the host is found again.
    pub until: Timestamp,
}

impl fmt::Display for ForeignHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let until = self.until.strftime("%H:%M UTC");
        write!(f, "a host outside the cluster, MAC {}, until {until}", self.mac)
    }
}

/// The limit that prevents a quarantine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuarantineLimit {
    /// The Service has moved as often as is allowed.
    ServiceMoves,
    /// The host blocks as many addresses as it may.
    PerHost,
    /// The hosts of the subnet block as many addresses as they may.
    PerSubnet,
}

/// Quarantined addresses with their hosts, and the recent moves of Services.
#[derive(Debug, Default)]
pub struct ForeignHosts {
    quarantined: BTreeMap<IpAddr, ForeignHost>,
    moves: HashMap<ServiceKey, Vec<Timestamp>>,
}

impl ForeignHosts {
    pub const fn by_address(&self) -> &BTreeMap<IpAddr, ForeignHost> {
        &self.quarantined
    }

    /// Quarantines an address of `service` that `node` found on a foreign host. The Service then needs another address.
    /// `pool` is the address's pool, unless it comes from an external provider.
    ///
    /// # Errors
    /// The limit that prevents the quarantine.
    pub(crate) fn quarantine(
        &mut self,
        (service, ip, mac, node): (&ServiceKey, IpAddr, Mac, &str),
        pool: Option<&Pool>,
        now: Timestamp,
    ) -> Result<(), QuarantineLimit> {
        if self.quarantined.contains_key(&ip) {
            return Ok(());
        }

        let is_recent = |moved: &Timestamp| now.duration_since(*moved).unsigned_abs() < QUARANTINE_PERIOD;
        self.moves.retain(|_, times| {
            times.retain(is_recent);
            !times.is_empty()
        });
        if self.moves.get(service).is_some_and(|times| times.len() >= MAX_MOVES) {
            return Err(QuarantineLimit::ServiceMoves);
        }

        // The size of a provider's pool is unknown, so the base limit applies.
        let max_blocked = pool.map_or(BASE_BLOCK_LIMIT, |pool| max_blocked_addresses(pool.range.size()));
        let host_count = self.quarantined.values().filter(|host| host.mac == mac).count();
        let default_subnet = IpNet::new(ip, if ip.is_ipv4() { 24 } else { 64 }).ok();
        let subnet = pool.map(|pool| pool.subnet).or(default_subnet);
        let is_in_subnet = |ip: &IpAddr| subnet.is_some_and(|subnet| subnet.contains(ip));
        let subnet_count = self.quarantined.keys().filter(|blocked| is_in_subnet(blocked)).count();

        for (count, limit) in [
            (host_count, QuarantineLimit::PerHost),
            (subnet_count, QuarantineLimit::PerSubnet),
        ] {
            if u64::try_from(count).unwrap_or(u64::MAX) >= max_blocked {
                return Err(limit);
            }
        }

        self.moves.entry(service.clone()).or_default().push(now);
        let host = ForeignHost {
            mac,
            node: node.to_owned(),
            until: now.saturating_add(QUARANTINE_PERIOD).unwrap_or(Timestamp::MAX),
        };
        self.quarantined.insert(ip, host);
        Ok(())
    }

    /// Ends the quarantine of an address. Returns whether there was one.
    pub fn release(&mut self, ip: IpAddr) -> bool {
        self.quarantined.remove(&ip).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn pool() -> Pool {
        Pool::parse("10.0.0.0-10.0.0.31", "10.0.0.0/24", None).unwrap()
    }

    fn timestamp(minutes: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + minutes * 60).unwrap()
    }

    /// Expired entries, which the controller removes one by one.
    fn expired(hosts: &ForeignHosts, now: Timestamp) -> Vec<IpAddr> {
        let entries = hosts.by_address().iter().filter(|(_, host)| host.until <= now);
        entries.map(|(ip, _)| *ip).collect()
    }

    fn quarantine(
        hosts: &mut ForeignHosts,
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
    fn block_limit_scales_with_pool_size() {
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
            assert_eq!(max_blocked_addresses(size), expected, "of {size}");
        }
        assert!(max_blocked_addresses(u64::MAX) > 1 << 59);
    }

    #[test]
    fn service_moves_twice_per_ten_minutes() {
        let mut hosts = ForeignHosts::default();
        for (host, minutes, expected) in [
            (1, 0, Ok(())),
            (2, 1, Ok(())),
            (3, 2, Err(QuarantineLimit::ServiceMoves)),
            (3, 9, Err(QuarantineLimit::ServiceMoves)),
            (3, 10, Ok(())),
            (4, 10, Err(QuarantineLimit::ServiceMoves)),
            (4, 11, Ok(())),
        ] {
            for ip in expired(&hosts, timestamp(minutes)) {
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
        let mut hosts = ForeignHosts::default();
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

        let mut hosts = ForeignHosts::default();
        let many_hosts = (0..5).map(|n| quarantine(&mut hosts, n, n, n, 0)).collect::<Vec<_>>();
        assert_eq!(
            many_hosts,
            [Ok(()), Ok(()), Ok(()), Ok(()), Err(QuarantineLimit::PerSubnet)]
        );

        // A known conflict does not count against the budget.
        assert_eq!(quarantine(&mut hosts, 9, 0, 0, 0), Ok(()));
        assert_eq!(hosts.by_address().len(), 4);
        assert!(hosts.release(IpAddr::from([10, 0, 0, 0])));
        assert_eq!(quarantine(&mut hosts, 7, 7, 7, 0), Ok(()), "one is gone");
    }

    #[test]
    fn external_pool_uses_base_limit() {
        let mut hosts = ForeignHosts::default();
        let results = (0..8u8).map(|n| {
            let (service, mac) = (ServiceKey::new("ns", n.to_string()), Mac([2, 0, 0, 0, 0, n]));
            hosts
                .quarantine((&service, IpAddr::from([192, 0, 2, n]), mac, "n"), None, timestamp(0))
                .is_ok()
        });
        assert_eq!(results.filter(|is_quarantined| *is_quarantined).count(), 4);
    }

    proptest! {
        /// For any reports, no Service moves more than twice in ten minutes, and the pool's limit holds.
        #[test]
        fn limits_hold_for_any_reports(reports in prop::collection::vec((0u8..6, 0u8..4, 0u8..32, 0i64..4), 0..200)) {
            let mut hosts = ForeignHosts::default();
            let (mut minutes, mut moves) = (0, Vec::new());
            for (service_id, host, last, pause) in reports {
                minutes += pause;
                for ip in expired(&hosts, timestamp(minutes)) {
                    hosts.release(ip);
                }

                let is_quarantined = hosts.by_address().contains_key(&IpAddr::from([10, 0, 0, last]));
                if quarantine(&mut hosts, service_id, host, last, minutes).is_ok() && !is_quarantined {
                    moves.push((service_id, minutes));
                }

                let recent = moves.iter().filter(|(moved, when)| *moved == service_id && minutes - when < 10).count();
                prop_assert!(recent <= MAX_MOVES);
                prop_assert!(hosts.by_address().len() <= 4);
            }
        }
    }
}
