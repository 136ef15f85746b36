//! Quarantines addresses that are in use by hosts outside the cluster (*foreign hosts*).
//!
//! A node probes an address before announcing it. If a foreign host replies, the Service gets another address, and the
//! old address is *quarantined*: it is withheld from its pool for [`QUARANTINE_PERIOD`]. An address that [has already
//! been announced](crate::allocation::ledger::first_checks) is never replaced.
//!
//! Any host on the link can reply to a probe, so there are limits. A Service changes its address at most
//! `MAX_MOVES_PER_SERVICE` times per quarantine period. [`quarantine_limit`] caps the number of addresses that are
//! quarantined for one MAC address, and also for a whole subnet. Once a limit is reached, the Service keeps its
//! address, and the ServiceGroup's status names the host. The address isn't announced while the host uses it.
//!
//! The limits don't apply to an address that a Service got back when it was restored from a backup (a *former*
//! address). The original cluster may still be running on the same link, in which case a few of its nodes have all of
//! the former addresses.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use crds::ServiceKey;
use crds::conflict::Mac;
use crds::pool::Pool;
use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;

/// How long an address is withheld from its pool after a conflict. Also the time window for counting a Service's
/// address changes.
pub const QUARANTINE_PERIOD: Duration = Duration::from_mins(10);
/// The maximum number of times per [`QUARANTINE_PERIOD`] that conflicts with foreign hosts can change a Service's
/// address.
pub(crate) const MAX_MOVES_PER_SERVICE: usize = 2;

const BASE_QUARANTINE_LIMIT: u64 = 4;

/// The maximum number of addresses that one host, or all hosts in a subnet, may block in a pool of `size` addresses.
/// The limit is 5% of the pool or four addresses, whichever is larger, but is capped at 25% and is never zero.
pub fn quarantine_limit(size: u64) -> u64 {
    (size / 20).max(BASE_QUARANTINE_LIMIT).min(size / 4).max(1)
}

/// A host outside the cluster that uses one of the allocator's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignHost {
    pub mac: Mac,
    /// The node that detected the conflict.
    pub node: String,
    /// When the quarantine ends.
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
    /// The Service has reached its limit of address changes.
    ServiceMoves,
    /// This host has reached its limit of quarantined addresses.
    PerHost,
    /// The hosts in this subnet together have reached their limit of quarantined addresses.
    PerSubnet,
}

/// Quarantined addresses with the hosts that use them, and each Service's recent address changes.
#[derive(Debug, Default)]
pub struct QuarantineTable {
    quarantined: BTreeMap<IpAddr, ForeignHost>,
    moves: HashMap<ServiceKey, Vec<Timestamp>>,
    /// Addresses that Services got back after a restore from a backup. An address stays in this set while it is
    /// assigned or quarantined.
    former: BTreeSet<IpAddr>,
}

impl QuarantineTable {
    pub const fn by_address(&self) -> &BTreeMap<IpAddr, ForeignHost> {
        &self.quarantined
    }

    pub(crate) fn mark_former(&mut self, ip: IpAddr) {
        self.former.insert(ip);
    }

    pub(crate) fn is_former(&self, ip: IpAddr) -> bool {
        self.former.contains(&ip)
    }

    pub(crate) fn is_quarantined_former(&self, ip: IpAddr) -> bool {
        self.is_former(ip) && self.quarantined.contains_key(&ip)
    }

    /// Removes the "former address" mark from a released address. A quarantined address keeps the mark until its
    /// quarantine ends.
    pub(crate) fn forget_former(&mut self, ip: IpAddr) {
        if !self.quarantined.contains_key(&ip) {
            self.former.remove(&ip);
        }
    }

    /// Quarantines `ip` because `node` has detected that a foreign host uses it. `service` then needs another address.
    /// `pool` is the address's pool, or `None` if the address comes from an external provider.
    ///
    /// # Errors
    /// Returns the limit that prevents the quarantine.
    pub(crate) fn quarantine(
        &mut self,
        (service, ip, mac, node): (&ServiceKey, IpAddr, Mac, &str),
        pool: Option<&Pool>,
        now: Timestamp,
    ) -> Result<(), QuarantineLimit> {
        if self.quarantined.contains_key(&ip) {
            return Ok(());
        }
        if !self.is_former(ip) {
            self.count_move((service, ip, mac), pool, now)?;
        }

        let host = ForeignHost {
            mac,
            node: node.to_owned(),
            until: now.saturating_add(QUARANTINE_PERIOD).unwrap_or(Timestamp::MAX),
        };
        self.quarantined.insert(ip, host);
        Ok(())
    }

    /// Counts an address change against the Service's limit. Fails if any quarantine limit is reached.
    fn count_move(
        &mut self,
        (service, ip, mac): (&ServiceKey, IpAddr, Mac),
        pool: Option<&Pool>,
        now: Timestamp,
    ) -> Result<(), QuarantineLimit> {
        self.moves.retain(|_, times| {
            times.retain(|moved| now.duration_since(*moved).unsigned_abs() < QUARANTINE_PERIOD);
            !times.is_empty()
        });
        if self.moves.get(service).map_or(0, Vec::len) >= MAX_MOVES_PER_SERVICE {
            return Err(QuarantineLimit::ServiceMoves);
        }

        // The size of a provider's pool is unknown, so the base limit applies.
        let max_blocked = pool.map_or(BASE_QUARANTINE_LIMIT, |pool| quarantine_limit(pool.range.size()));
        let counted = || self.quarantined.iter().filter(|(ip, _)| !self.is_former(**ip));
        let host_count = counted().filter(|(_, host)| host.mac == mac).count();
        let default_subnet = IpNet::new(ip, if ip.is_ipv4() { 24 } else { 64 }).ok();
        let subnet = pool.map(|pool| pool.subnet).or(default_subnet);
        let blocked = counted().map(|(ip, _)| ip);
        let subnet_count = subnet.map_or(0, |subnet| blocked.filter(|ip| subnet.contains(*ip)).count());

        if host_count as u64 >= max_blocked {
            return Err(QuarantineLimit::PerHost);
        }
        if subnet_count as u64 >= max_blocked {
            return Err(QuarantineLimit::PerSubnet);
        }

        self.moves.entry(service.clone()).or_default().push(now);
        Ok(())
    }

    /// Ends an address's quarantine. Returns whether the address was quarantined.
    pub fn release(&mut self, ip: IpAddr) -> bool {
        let was_quarantined = self.quarantined.remove(&ip).is_some();
        if was_quarantined {
            self.former.remove(&ip);
        }
        was_quarantined
    }
}

#[cfg(test)]
mod tests;
