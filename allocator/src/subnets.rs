//! Subnets of pools that name none, and the IPv6 prefix that pools of host parts follow.
//!
//! The result goes into the status of the group, and counts only when it is read from there. So no Service gets an address of a prefix
//! that the next allocator does not know.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::lbnode::RENEW_SECONDS;
use crds::prefix::{self, MOST_OLD};
use crds::servicegroup::{Detected, Group, OldPrefix};
use ipnet::{IpNet, Ipv6Net};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

/// Time after which the report of a silent agent does not count.
const SILENCE: Duration = Duration::from_secs(RENEW_SECONDS * 5 / 2);
/// Most old prefixes in which a Service keeps an address.
const MOST_KEPT: usize = 3;

/// The subnets of a node, each with whether it is preferred, that is, not deprecated.
pub type Vote = BTreeMap<IpNet, bool>;

/// The subnets of all nodes.
#[derive(Debug, Default)]
pub struct Votes {
    /// Each with the time of its report.
    nodes: BTreeMap<String, (Vote, Duration)>,
    /// Time of the last report of any node.
    last: Duration,
    /// End of the last time without any report. The API server may have been unreachable, so silence counts from here.
    resumed: Duration,
}

impl Votes {
    /// Records the subnets of a node, and forgets silent nodes. Returns whether anything has changed.
    pub fn set(&mut self, now: Duration, node: &str, vote: Vote) -> bool {
        if now.saturating_sub(self.last) > SILENCE / 2 {
            self.resumed = now;
        }
        self.last = now;
        let is_new = self.nodes.remove(node).unwrap_or_default().0 != vote;
        if !vote.is_empty() {
            self.nodes.insert(node.to_owned(), (vote, now));
        }
        let before = self.nodes.len();
        self.nodes.retain(|_, (_, at)| now <= self.resumed.max(*at) + SILENCE);
        is_new || self.nodes.len() < before
    }

    /// The votes of the selected nodes.
    pub fn of(&self, is_selected: impl Fn(&str) -> bool) -> Vec<&Vote> {
        let selected = self.nodes.iter().filter(|(node, _)| is_selected(node));
        selected.map(|(_, (vote, _))| vote).collect()
    }
}

/// The subnets and prefixes of a group. The `known` ones stay unless the nodes report others.
pub fn detect(group: &Group, known: &Detected, votes: &[&Vote], now: Timestamp) -> Detected {
    // Number of nodes that prefer each subnet.
    let mut counts: BTreeMap<IpNet, usize> = BTreeMap::new();
    for (net, is_preferred) in votes.iter().copied().flatten() {
        *counts.entry(*net).or_default() += usize::from(*is_preferred);
    }
    let open = group.pools().iter().filter(|pool| pool.is_subnet_detected);
    let subnets = open.filter_map(|pool| {
        let before = known.subnet_of(pool);
        let around = counts.iter().filter(|(net, _)| pool.range.is_inside(**net));
        let most = around.max_by_key(|(net, count)| (**count, Some(**net) == before, net.prefix_len()));
        most.map(|(net, _)| *net).or(before)
    });
    let mut detected = Detected {
        subnets: subnets.collect::<BTreeSet<_>>().iter().map(IpNet::to_string).collect(),
        ..Detected::default()
    };
    if group.following.pools.is_empty() {
        return detected;
    }
    let before = known.prefix.as_deref().and_then(prefix::parse);
    let elected = elect(&counts, votes.len(), before);
    let current = elected.or(before);
    // The API server stores whole seconds.
    let until = Timestamp::from_second(now.as_second() + i64::from(group.following.seconds)).ok();
    let older = known.old_prefixes.iter();
    let older = older.filter_map(|old| Some((prefix::parse(&old.prefix)?, old.until.as_ref().map(|time| time.0))));
    let old = before.map(|net| (net, until)).into_iter().chain(older);
    let old = old.filter(|(net, _)| Some(*net) != current).take(MOST_OLD);
    for (place, (net, until)) in old.enumerate() {
        // No node can announce an address of a prefix that none has.
        let is_gone = elected.is_some() && !counts.contains_key(&net.into());
        detected.old_prefixes.push(OldPrefix {
            prefix: net.to_string(),
            until: until
                .filter(|until| *until > now && place < MOST_KEPT && !is_gone)
                .map(Time),
        });
    }
    detected.prefix = current.map(|net| net.to_string());
    detected
}

/// The prefix that more than half of the nodes prefer. Of several: a global one, then the one in use, then the lowest.
fn elect(counts: &BTreeMap<IpNet, usize>, nodes: usize, before: Option<Ipv6Net>) -> Option<Ipv6Net> {
    let common = counts.iter().filter_map(|(net, count)| match net {
        IpNet::V6(net) if 2 * count > nodes && prefix::can_be_followed(*net) => Some(*net),
        _ => None,
    });
    // While the provider is down, only the unique local prefix is left. Services wait for the next global one.
    let common = common.filter(|net| prefix::is_global(*net) || !before.is_some_and(prefix::is_global));
    common.max_by_key(|net| (prefix::is_global(*net), Some(*net) == before, Reverse(*net)))
}

/// Time until Services give up the next old prefix.
pub(crate) fn next_expiry(detected: &Detected, now: Timestamp) -> Option<Duration> {
    let ends = detected.old_prefixes.iter().filter_map(|old| old.until.as_ref());
    ends.filter_map(|until| until.0.duration_since(now).try_into().ok())
        .min()
}
