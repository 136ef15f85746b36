//! Detects the subnet of pools that don't specify one, and the IPv6 prefix of pools that specify only the host part of
//! their addresses. Each node *votes* for the subnets that it has, unless they are deprecated.
//!
//! The result is written to the group's status, and takes effect only after the allocator has read it back from the API
//! server. This ensures that no Service gets an address in a prefix that a restarted allocator wouldn't know about.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use crds::prefix::{self, MAX_OLD_PREFIXES};
use crds::servicegroup::{DetectedSubnets, Group, OldPrefix};
use ipnet::{IpNet, Ipv6Net};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use regex::Regex;

use super::reserved::ReservedAddresses;
use crate::Uptime;
use crate::diagnosis::nodes::REPORT_TTL;
use crate::interface_pattern::{is_plain_name, parse_pattern};

/// After the IPv6 prefix changes, a Service keeps its addresses in at most this many old prefixes.
const MAX_ACTIVE_OLD_PREFIXES: usize = 3;

/// Maps each subnet to true if it is preferred, or false if it is deprecated.
type Subnets = BTreeMap<IpNet, bool>;

/// A node's interfaces, by name.
pub type NodeLinks = BTreeMap<String, NodeLink>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLink {
    pub(crate) subnets: Subnets,
    /// Subnets that a ServiceGroup assigns to this link, although the node has no address in them.
    pub(crate) unnumbered_subnets: Vec<IpNet>,
}

impl NodeLink {
    fn has_ipv4_pool_of(&self, group: &Group) -> bool {
        let subnets = || self.subnets.keys().chain(&self.unnumbered_subnets);
        let mut pools = group.pools().iter().filter(|pool| pool.range.family() == Family::V4);
        pools.any(|pool| subnets().any(|net| pool.range.is_inside(*net)))
    }

    fn has_any_of(&self, ips: &[IpAddr]) -> bool {
        self.subnets.keys().any(|net| ips.iter().any(|ip| net.contains(ip)))
    }
}

#[derive(Debug, Default)]
struct ReportedLinks {
    links: NodeLinks,
    /// The links that have had a global IPv6 prefix at some point. If one of these links loses its prefix, the ISP is
    /// assumed to be down or renumbering.
    global_links: BTreeSet<String>,
    reported_at: Uptime,
}

impl ReportedLinks {
    /// The subnets of all links whose names satisfy `matches`.
    fn subnets(&self, matches: impl Fn(&str) -> bool) -> Subnets {
        let links = self.links.iter().filter(|(name, _)| matches(name));
        links.flat_map(|(_, link)| link.subnets.clone()).collect()
    }

    /// The subnets on the link that a group's `interface` field selects. `None` if the node has no matching link.
    fn subnets_of_interface(&self, group: &Group, name: &str, pattern: Option<&Regex>) -> Option<Subnets> {
        let pattern = pattern.filter(|_| !self.links.contains_key(name));
        let matches = |link: &str| link == name || pattern.is_some_and(|pattern| pattern.is_match(link));
        let matching = self.links.iter().filter(|(link, _)| matches(link));

        let with_pool = matching.clone().find(|(_, link)| link.has_ipv4_pool_of(group));
        match with_pool {
            Some((_, link)) => Some(link.subnets.clone()),
            None => (matching.count() > 0).then(|| self.subnets(matches)),
        }
    }

    /// The subnets for a group that names no interface. Prefers the link whose subnet matches the group's IPv4 pool,
    /// then the link with the node IP. Other links are considered if neither exists, or if the chosen link has never
    /// had a global IPv6 prefix.
    fn subnets_of_implied_link(&self, group: &Group, node_ips: &[IpAddr]) -> Subnets {
        let with_pool = self.links.iter().find(|(_, link)| link.has_ipv4_pool_of(group));
        let with_node_ip = || self.links.iter().find(|(_, link)| link.has_any_of(node_ips));
        let mut all = self.subnets(|_| true);
        let Some((name, link)) = with_pool.or_else(with_node_ip) else {
            return all;
        };
        if self.global_links.contains(name) {
            return link.subnets.clone();
        }

        // This link has never had a global IPv6 prefix, so consider the other NICs too. The node may have IPv6, or a
        // global prefix, only on one of them.
        if link.subnets.keys().any(|net| followable_prefix(*net).is_some()) {
            all.retain(|net, _| is_global_prefix(*net) || link.subnets.contains_key(net));
        }
        all
    }
}

fn followable_prefix(net: IpNet) -> Option<Ipv6Net> {
    match net {
        IpNet::V6(net) if prefix::can_be_followed(net) => Some(net),
        _ => None,
    }
}

fn is_global_prefix(net: IpNet) -> bool {
    followable_prefix(net).is_some_and(prefix::is_global)
}

/// The subnets that each node has reported.
#[derive(Debug, Default)]
pub struct NodeSubnetReports {
    nodes: BTreeMap<String, ReportedLinks>,
    /// When the most recent report from any node arrived.
    last_report_at: Uptime,
    /// When reports last resumed after a period in which no node reported. The API server may have been unreachable
    /// during that period, so no report expires until `REPORT_TTL` after this time.
    resumed_at: Uptime,
}

impl NodeSubnetReports {
    /// Records a node's links, and removes expired reports. Returns whether anything has changed.
    pub fn record_report(&mut self, now: Uptime, node: &str, links: NodeLinks) -> bool {
        if now.saturating_duration_since(self.last_report_at) > REPORT_TTL / 2 {
            self.resumed_at = now;
        }
        self.last_report_at = now;

        let previous = self.nodes.remove(node).unwrap_or_default();
        let is_new = previous.links != links;
        let global_links = links.iter().filter(|(name, link)| {
            previous.global_links.contains(*name) || link.subnets.keys().copied().any(is_global_prefix)
        });
        let report = ReportedLinks {
            global_links: global_links.map(|(name, _)| name.clone()).collect(),
            links,
            reported_at: now,
        };
        if report.links.values().any(|link| !link.subnets.is_empty()) {
            self.nodes.insert(node.to_owned(), report);
        }

        let node_count = self.nodes.len();
        self.nodes
            .retain(|_, report| now <= self.resumed_at.max(report.reported_at) + REPORT_TTL);
        is_new || self.nodes.len() < node_count
    }

    /// Counts how many of the selected nodes have each subnet.
    pub fn votes(
        &self,
        group: &Group,
        reserved: &ReservedAddresses,
        is_selected: impl Fn(&str) -> bool,
    ) -> SubnetVotes {
        let interface = group.interface.as_deref().filter(|name| *name != "default");
        let pattern = interface.filter(|name| !is_plain_name(name)).and_then(parse_pattern);

        let mut votes = SubnetVotes::default();
        for (node, report) in self.nodes.iter().filter(|(node, _)| is_selected(node)) {
            votes.all_links.add_node(report.subnets(|_| true));
            let own = match interface {
                Some(name) => report.subnets_of_interface(group, name, pattern.as_ref()),
                None => Some(report.subnets_of_implied_link(group, reserved.node_ips(node))),
            };
            if let Some(own) = own {
                votes.own_link.add_node(own);
            }
        }
        votes
    }
}

/// For each subnet, how many of a group's nodes have it.
#[derive(Debug, Default)]
pub struct SubnetVotes {
    all_links: VoteCount,
    /// Counts only the subnets on the link that the group uses. The IPv6 prefix is chosen from these subnets alone,
    /// because routers give each VLAN a different prefix.
    own_link: VoteCount,
}

#[derive(Debug, Default)]
struct VoteCount {
    nodes: usize,
    /// For each subnet, the number of nodes on which it is preferred, meaning not deprecated.
    by_subnet: BTreeMap<IpNet, usize>,
}

impl VoteCount {
    fn add_node(&mut self, subnets: Subnets) {
        self.nodes += 1;
        for (net, is_preferred) in subnets {
            *self.by_subnet.entry(net).or_default() += usize::from(is_preferred);
        }
    }
}

/// Determines a group's subnets and prefixes. The `stored` values are kept unless the nodes report different ones.
pub fn detect_subnets(group: &Group, stored: &DetectedSubnets, votes: &SubnetVotes, now: Timestamp) -> DetectedSubnets {
    let counts = &votes.all_links.by_subnet;
    let pools_without_subnet = group.pools().iter().filter(|pool| pool.is_subnet_detected);
    let subnets = pools_without_subnet.filter_map(|pool| {
        let previous = stored.subnet_of(pool);
        let enclosing = counts.iter().filter(|(net, _)| pool.range.is_inside(**net));
        let most_common = enclosing.max_by_key(|(net, count)| (**count, Some(**net) == previous, net.prefix_len()));
        most_common.map(|(net, _)| *net).or(previous)
    });
    let mut detected = DetectedSubnets {
        subnets: subnets.collect::<BTreeSet<_>>().iter().map(IpNet::to_string).collect(),
        ..DetectedSubnets::default()
    };

    if group.following.pools.is_empty() {
        return detected;
    }

    let previous = stored.prefix.as_deref().and_then(prefix::parse);
    let is_on_other_link = |net: IpNet| counts.contains_key(&net) && !votes.own_link.by_subnet.contains_key(&net);
    let elected = elect_prefix(&votes.own_link, previous.filter(|net| !is_on_other_link((*net).into())));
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
        .take(MAX_OLD_PREFIXES);

    for (index, (net, until)) in old.enumerate() {
        // End the grace period early if no node has the old prefix, because its addresses can't be announced.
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

/// Chooses an IPv6 prefix that is preferred (not deprecated) on more than half of the nodes. If several prefixes
/// qualify, a global prefix wins, then the prefix in use, then the lowest.
fn elect_prefix(votes: &VoteCount, previous: Option<Ipv6Net>) -> Option<Ipv6Net> {
    let with_majority = votes.by_subnet.iter().filter(|(_, count)| 2 * **count > votes.nodes);
    let candidates = with_majority.filter_map(|(net, _)| followable_prefix(*net));
    // During an ISP outage, only the unique local (ULA) prefix remains, so never switch from a global prefix to a ULA
    // prefix.
    candidates
        .filter(|net| prefix::is_global(*net) || !previous.is_some_and(prefix::is_global))
        .max_by_key(|net| (prefix::is_global(*net), Some(*net) == previous, Reverse(*net)))
}

/// The time until the next old prefix expires, at which point Services release their addresses in it.
pub fn next_prefix_expiry(detected: &DetectedSubnets, now: Timestamp) -> Option<Duration> {
    let deadlines = detected.old_prefixes.iter().filter_map(|old| old.until.as_ref());
    deadlines
        .filter_map(|until| until.0.duration_since(now).try_into().ok())
        .min()
}
