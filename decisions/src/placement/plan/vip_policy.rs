//! Finds the ServiceGroup settings that apply to a VIP. No other module searches for a VIP's group.

use std::net::IpAddr;

use crds::servicegroup::Group;
use crds::{Announce, Family, Pool};
use ipnet::IpNet;
use kube::core::Selector;

use super::{DsrMode, GroupIndex, ManagedService, NetmaskVotes, NodeRanking, ServiceIndex};

/// The settings that apply to one VIP, and so to all Services that share it.
#[derive(Clone, Copy, Debug)]
pub struct VipPolicy<'a> {
    ip: IpAddr,
    groups: &'a GroupIndex,
    /// `None` if the VIP's group was deleted, is invalid or has different pools now.
    group: Option<(&'a str, &'a Group)>,
    /// `None` without a group, and if the group uses external IPAM.
    pool: Option<&'a Pool>,
    ranking: Option<&'a NodeRanking>,
    /// The former group's `nodeSelector`, as recorded in a Service. Only set without a group.
    recorded_selector: Option<&'a Selector>,
    announce: Option<Announce>,
    /// Whether a Service's status names a node that announces the VIP on layer 2.
    has_recorded_owner: bool,
    opens_node_ports: bool,
}

impl<'a> VipPolicy<'a> {
    /// Resolves the policy of a VIP from all Services that have it.
    pub fn of(groups: &'a GroupIndex, services: &'a ServiceIndex, ip: IpAddr) -> Self {
        Self::for_services(groups, &services.services_sharing(ip), ip)
    }

    /// Resolves the policy of a VIP that `services` share. Its group is the one whose pool contains it, or else the
    /// first of the Services' groups that uses external IPAM.
    pub fn for_services(groups: &'a GroupIndex, services: &[&'a ManagedService], ip: IpAddr) -> Self {
        let pooled = services.iter().find_map(|service| find_pool(groups, service, ip));
        let external = || {
            let mut named = services.iter().flat_map(|service| named_groups(groups, service));
            named.find(|(_, group)| group.is_external())
        };
        let group = pooled.map(|(name, group, _)| (name, group)).or_else(external);

        let mut selectors = services.iter().flat_map(|service| &service.node_selectors);
        let recorded_selector = selectors.find(|(vip, _)| *vip == ip && group.is_none());
        let recorded_type = || services.iter().find_map(|service| service.pool_type);
        let has_open_group =
            |service: &&ManagedService| named_groups(groups, service).any(|(_, it)| it.opens_node_ports);
        Self {
            ip,
            groups,
            group,
            pool: pooled.map(|(.., pool)| pool),
            ranking: group.and_then(|(name, _)| groups.ranking(name)),
            recorded_selector: recorded_selector.map(|(_, selector)| selector.as_ref()),
            announce: pooled.map(|(_, group, _)| group.announce).or_else(recorded_type),
            has_recorded_owner: services.iter().any(|service| service.recorded_owner(ip).is_some()),
            opens_node_ports: pooled
                .map_or_else(|| services.iter().all(has_open_group), |(_, it, _)| it.opens_node_ports),
        }
    }

    /// The name of the VIP's group, or `None` if the VIP no longer belongs to one.
    pub fn group_name(&self) -> Option<&'a str> {
        self.group.map(|(name, _)| name)
    }

    /// Whether the VIP is meant to be local or routed. If it is in no pool, the Service's record says so.
    pub(super) const fn announce(&self) -> Option<Announce> {
        self.announce
    }

    /// Whether a node's subnet makes the VIP local. For a VIP from a remote group, the other nodes can outvote the
    /// subnet.
    pub fn is_in_subnet(&self, subnet: IpNet, netmasks: &NetmaskVotes) -> bool {
        let is_remote = self.announce == Some(Announce::Remote);
        subnet.contains(&self.ip) && !(is_remote && netmasks.outvote(subnet, self.ip, self.has_recorded_owner))
    }

    /// The prefix length with which the VIP is routed. If the group was deleted, only a host route is safe.
    pub(super) fn routed_prefix(&self) -> u8 {
        let family = Family::of(self.ip);
        let of_group = || {
            self.group
                .map_or(family.bits(), |(_, group)| group.routed_prefix(family))
        };
        self.pool.map_or_else(of_group, Pool::routed_prefix)
    }

    /// The group's order of nodes, or `None` if it has no node selector or preferences.
    pub(super) const fn ranking(&self) -> Option<&'a NodeRanking> {
        self.ranking
    }

    /// Whether a node may hold the VIP and serve its connections.
    pub fn selects(&self, node: &str) -> bool {
        self.tier_of(node).is_some() && self.matches_recorded_selector(node)
    }

    /// A node's tier in the group's preferences, where 0 is the best. `None` if the group doesn't select the node.
    pub(super) fn tier_of(&self, node: &str) -> Option<usize> {
        self.ranking.map_or(Some(0), |ranking| ranking.tier_of(node))
    }

    pub(super) fn matches_recorded_selector(&self, node: &str) -> bool {
        self.recorded_selector
            .is_none_or(|selector| self.groups.selects(selector, node))
    }

    /// Whether the VIP's nodes are selected by a former group's `nodeSelector`.
    pub const fn uses_recorded_selector(&self) -> bool {
        self.recorded_selector.is_some()
    }

    /// False if the group has `preempt: false`.
    pub fn preempts(&self) -> bool {
        self.group.is_none_or(|(_, group)| group.preempts)
    }

    /// Whether the group turns off conflict probes. The corresponding Service annotation is ignored, because a
    /// Service's author could otherwise use it to take any host's address.
    pub(super) fn skips_conflict_probe(&self) -> bool {
        self.pool.is_some()
            && self
                .group
                .is_some_and(|(_, group)| skips_dad(group, Family::of(self.ip)))
    }

    /// Whether `openNodePorts` turns off the port filter. The setting comes from the group whose pool contains the
    /// VIP. If no pool does, as with external IPAM, the filter is off only if every Service that shares the VIP got an
    /// address from a group with `openNodePorts`.
    pub const fn opens_node_ports(&self) -> bool {
        self.opens_node_ports
    }

    /// The DSR mode for one of the VIP's Services. Unlike the other settings, it is the same for all of a Service's
    /// VIPs: see [`DsrMode::for_service`].
    pub fn dsr_mode(&self, service: &ManagedService) -> DsrMode {
        DsrMode::for_service(self.groups, service)
    }
}

/// Whether a group turns off duplicate address detection for an IP family.
pub(super) fn skips_dad(group: &Group, family: Family) -> bool {
    family == Family::V6 && group.skip_ipv6_dad
}

/// The groups that assigned a Service's VIPs and still exist, each with its name.
pub(super) fn named_groups<'a>(
    groups: &'a GroupIndex,
    service: &ManagedService,
) -> impl Iterator<Item = (&'a str, &'a Group)> + Clone {
    let named = service.groups.iter();
    let existing = named.filter_map(|name| groups.get_key_value(name.as_str()));
    existing.map(|(name, group)| (name.as_str(), group))
}

/// Finds the pool that contains a VIP, and returns the group's name, the group and the pool.
///
/// The Service's own groups are searched first. All other groups are searched next, because a group may have been
/// renamed while its Services kept their addresses.
fn find_pool<'a>(
    groups: &'a GroupIndex,
    service: &ManagedService,
    vip: IpAddr,
) -> Option<(&'a str, &'a Group, &'a Pool)> {
    let in_fixed_pool = |(name, group): (&'a str, &'a Group)| {
        let pool = group.pools().iter().find(|pool| pool.range.contains(vip))?;
        Some((name, group, pool))
    };
    // Some IPv6 pools specify only the host part of their addresses, and agents may not know the prefix. The host part
    // alone could match an unrelated VIP, so these pools are searched only in the Service's own groups.
    let in_host_part_pool = |(name, group): (&'a str, &'a Group)| Some((name, group, group.following.pool_of(vip)?));

    let mut named = named_groups(groups, service);
    let all = groups.iter().map(|(name, group)| (name.as_str(), group));
    let fixed = named.clone().chain(all).find_map(in_fixed_pool);
    fixed.or_else(|| named.find_map(in_host_part_pool))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use super::*;
    use crate::fixtures::{ip, parse_groups};

    #[test]
    fn all_settings_come_from_one_group() {
        let settings = "preempt: false, openNodePorts: true, nodeSelector: {matchLabels: {zone: a}}";
        let pool = "remote: {v4pool: {pool: 10.0.0.0/28, subnet: 10.0.0.0/24, aggregation: /28}}";
        let pooled = format!("{{{pool}, {settings}}}");
        let other = "local: {v4pool: {pool: 10.1.0.0/28, subnet: 10.1.0.0/24}}";
        let groups = GroupIndex::new(parse_groups(&[("pooled", &pooled), ("other", other)]), BTreeMap::new());

        for (case, vip, named, expected) in [
            ("its own group", "10.0.0.1", &["pooled"][..], Some("pooled")),
            ("its second group", "10.0.0.1", &["other", "pooled"], Some("pooled")),
            ("a renamed group", "10.0.0.1", &["former"], Some("pooled")),
            ("a pool that has shrunk", "10.1.0.99", &["other"], None),
            ("a deleted group", "10.2.0.1", &["former"], None),
        ] {
            let service = ManagedService {
                groups: named.iter().copied().map(Into::into).collect(),
                node_selectors: [(ip(vip), Arc::new([("zone", "b")].into_iter().collect()))].into(),
                ..ManagedService::default()
            };
            let policy = VipPolicy::for_services(&groups, &[&service], ip(vip));

            let has_group = expected.is_some();
            assert_eq!(policy.group_name(), expected, "{case}");
            assert_eq!(policy.routed_prefix(), if has_group { 28 } else { 32 }, "{case}");
            let from_group = [
                !policy.preempts(),
                policy.opens_node_ports(),
                policy.ranking().is_some(),
                !policy.uses_recorded_selector(),
            ];
            assert_eq!(from_group, [has_group; 4], "{case}");
        }
    }
}
