//! Subnets of pools that name none, and the IPv6 prefix that pools of host parts follow.
//!
//! The result goes into the status of the group, and counts only when it is read from there. So no Service gets an
//! address of a prefix that the next allocator does not know.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::lbnode::RENEW_SECONDS;
use crds::prefix::{self, MOST_OLD};
use crds::servicegroup::{Detected, Group, OldPrefix};
use ipnet::{IpNet, Ipv6Net};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

use crate::Uptime;

/// Time after which the report of a silent agent does not count.
const REPORT_TTL: Duration = Duration::from_secs(RENEW_SECONDS * 5 / 2);
/// A Service keeps addresses in at most this many old prefixes.
const MAX_ACTIVE_OLD_PREFIXES: usize = 3;

/// The subnets of a node, each with whether it is preferred, that is, not deprecated.
pub type NodeSubnets = BTreeMap<IpNet, bool>;

/// The subnets of all nodes.
#[derive(Debug, Default)]
pub struct NodeSubnetReports {
    /// Each with the time of its report.
    nodes: BTreeMap<String, (NodeSubnets, Uptime)>,
    /// Time of the last report of any node.
    last_report_at: Uptime,
    /// End of the last time without any report. The API server may have been unreachable, so silence counts from here.
    resumed_at: Uptime,
}

impl NodeSubnetReports {
    /// Records the subnets of a node, and forgets silent nodes. Returns whether anything has changed.
    pub fn record_report(&mut self, now: Uptime, node: &str, subnets: NodeSubnets) -> bool {
        if now.saturating_duration_since(self.last_report_at) > REPORT_TTL / 2 {
            self.resumed_at = now;
        }
        self.last_report_at = now;

        let is_new = self.nodes.remove(node).unwrap_or_default().0 != subnets;
        if !subnets.is_empty() {
            self.nodes.insert(node.to_owned(), (subnets, now));
        }

        let node_count = self.nodes.len();
        self.nodes
            .retain(|_, (_, reported_at)| now <= self.resumed_at.max(*reported_at) + REPORT_TTL);
        is_new || self.nodes.len() < node_count
    }

    /// The votes of the selected nodes.
    pub fn subnets_of_selected(&self, is_selected: impl Fn(&str) -> bool) -> Vec<&NodeSubnets> {
        self.nodes
            .iter()
            .filter(|(node, _)| is_selected(node))
            .map(|(_, (subnets, _))| subnets)
            .collect()
    }
}

/// The subnets and prefixes of a group. The `stored` ones stay unless the nodes report others.
pub fn detect_subnets(group: &Group, stored: &Detected, votes: &[&NodeSubnets], now: Timestamp) -> Detected {
    // Number of nodes that prefer each subnet.
    let mut counts: BTreeMap<IpNet, usize> = BTreeMap::new();
    for (net, is_preferred) in votes.iter().copied().flatten() {
        *counts.entry(*net).or_default() += usize::from(*is_preferred);
    }

    let pools_without_subnet = group.pools().iter().filter(|pool| pool.is_subnet_detected);
    let subnets = pools_without_subnet.filter_map(|pool| {
        let previous = stored.subnet_of(pool);
        let enclosing = counts.iter().filter(|(net, _)| pool.range.is_inside(**net));
        let most_common = enclosing.max_by_key(|(net, count)| (**count, Some(**net) == previous, net.prefix_len()));
        most_common.map(|(net, _)| *net).or(previous)
    });
    let mut detected = Detected {
        subnets: subnets.collect::<BTreeSet<_>>().iter().map(IpNet::to_string).collect(),
        ..Detected::default()
    };

    if group.following.pools.is_empty() {
        return detected;
    }

    let previous = stored.prefix.as_deref().and_then(prefix::parse);
    let elected = elect_prefix(&counts, votes.len(), previous);
    let current = elected.or(previous);

    // The API server stores whole seconds.
    let until = Timestamp::from_second(now.as_second() + i64::from(group.following.seconds)).ok();
    let older = stored
        .old_prefixes
        .iter()
        .filter_map(|old| Some((prefix::parse(&old.prefix)?, old.until.as_ref().map(|time| time.0))));
    let old = previous
        .map(|net| (net, until))
        .into_iter()
        .chain(older)
        .filter(|(net, _)| Some(*net) != current)
        .take(MOST_OLD);

    for (index, (net, until)) in old.enumerate() {
        // No node can announce an address of a prefix that none has.
        let is_gone = elected.is_some() && !counts.contains_key(&net.into());
        detected.old_prefixes.push(OldPrefix {
            prefix: net.to_string(),
            until: until
                .filter(|until| *until > now && index < MAX_ACTIVE_OLD_PREFIXES && !is_gone)
                .map(Time),
        });
    }

    detected.prefix = current.map(|net| net.to_string());
    detected
}

/// The prefix that more than half of the nodes prefer. Of several: a global one, then the one in use, then the lowest.
fn elect_prefix(counts: &BTreeMap<IpNet, usize>, node_count: usize, previous: Option<Ipv6Net>) -> Option<Ipv6Net> {
    let candidates = counts.iter().filter_map(|(net, count)| match net {
        IpNet::V6(net) if 2 * count > node_count && prefix::can_be_followed(*net) => Some(*net),
        _ => None,
    });
    // While the provider is down, only the unique local prefix is left. Services wait for the next global one.
    candidates
        .filter(|net| prefix::is_global(*net) || !previous.is_some_and(prefix::is_global))
        .max_by_key(|net| (prefix::is_global(*net), Some(*net) == previous, Reverse(*net)))
}

/// Time until Services give up the next old prefix.
pub fn next_prefix_expiry(detected: &Detected, now: Timestamp) -> Option<Duration> {
    let deadlines = detected.old_prefixes.iter().filter_map(|old| old.until.as_ref());
    deadlines
        .filter_map(|until| until.0.duration_since(now).try_into().ok())
        .min()
}
