//! Detects stale IPv6 prefixes, which no router advertises any more although the node still has preferred addresses in
//! them (RFC 8978).
//!
//! A router that restarts with a new prefix may fail to deprecate the old one, which the kernel then keeps for hours or
//! days. A node with two prefixes on one link therefore sends a router solicitation. If the prefixes come from two
//! routers, both are advertised in response. A stale prefix isn't.

use std::collections::BTreeSet;
use std::time::Duration;

use crds::prefix::{can_be_followed, is_global};
use decisions::Uptime;
use decisions::placement::config::NodeConfig;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan;
use ipnet::{IpNet, Ipv6Net};
use linux::kernel::{KernelAddress, KernelSnapshot};
use linux::router_solicitation::LinkPrefix;

use crate::agent::context::Context;
use crate::agent::effect::Effect;
use crate::agent::effect_queue::EffectQueue;

/// The time between router solicitations while the set of prefixes is unchanged.
const SOLICIT_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(crate) struct StalePrefixDetector {
    stale: BTreeSet<LinkPrefix>,
    /// The prefixes that the latest solicitation was sent to check.
    solicited: BTreeSet<LinkPrefix>,
    is_soliciting: bool,
    next_solicitation: Uptime,
}

impl StalePrefixDetector {
    /// Returns the stale prefixes on the interfaces that carry local VIPs. This only runs if some pool follows the
    /// node's IPv6 prefix.
    pub(crate) fn find_stale(
        &mut self,
        ctx: &Context,
        config: &NodeConfig,
        network: &NodeNetwork,
        effects: &mut EffectQueue,
    ) -> BTreeSet<(u32, IpNet)> {
        let mut groups = ctx.cluster.groups().values();
        if groups.all(|group| group.following.pools.is_empty()) {
            return BTreeSet::new();
        }

        let links = plan::subnets_by_interface(network, config)
            .into_keys()
            .filter_map(|name| Some(network.kernel.link_by_name(&name)?.index));
        self.solicit_if_due(ctx.now.uptime, &links.collect(), &network.kernel, effects);
        self.stale_prefixes()
    }

    fn stale_prefixes(&self) -> BTreeSet<(u32, IpNet)> {
        self.stale.iter().map(|(link, net)| (*link, (*net).into())).collect()
    }

    /// Forgets the stale prefixes that the node no longer prefers. If a solicitation is due, also sends one on the
    /// affected `links`.
    fn solicit_if_due(
        &mut self,
        now: Uptime,
        links: &BTreeSet<u32>,
        kernel: &KernelSnapshot,
        effects: &mut EffectQueue,
    ) {
        let on_links = kernel.addresses.iter().filter(|address| links.contains(&address.link));
        let preferred: BTreeSet<LinkPrefix> = on_links.filter_map(preferred_prefix).collect();
        self.stale.retain(|prefix| preferred.contains(prefix));

        let competes = |prefix, other| other != prefix && can_replace(prefix, other);
        let has_competitor = |prefix| preferred.iter().any(|other| competes(prefix, other));
        let mut suspect = self.stale.clone();
        suspect.extend(preferred.iter().filter(|prefix| has_competitor(*prefix)));
        if suspect.is_empty() || self.is_soliciting {
            return;
        }
        if suspect == self.solicited && now < self.next_solicitation {
            return effects.requeue_all(self.next_solicitation);
        }

        self.solicited = suspect;
        self.is_soliciting = true;
        effects.push(Effect::SolicitRouters(self.solicited.clone()));
    }

    /// Updates the stale prefixes from the routers' advertisements. If no router replied on a link, that link's
    /// prefixes are left unchanged.
    pub(crate) fn handle_advertisements(
        &mut self,
        now: Uptime,
        advertised: &BTreeSet<LinkPrefix>,
        effects: &mut EffectQueue,
    ) {
        for prefix in &self.solicited {
            let is_replaced = || advertised.iter().any(|other| can_replace(prefix, other));
            if advertised.contains(prefix) {
                self.stale.remove(prefix);
            } else if is_replaced() && self.stale.insert(*prefix) {
                tracing::info!(
                    prefix = %prefix.1, link = prefix.0,
                    "no router advertises a prefix: it counts as deprecated"
                );
            }
        }

        self.is_soliciting = false;
        self.next_solicitation = now + SOLICIT_INTERVAL;
        effects.requeue_all(now);
    }
}

/// Returns an address's prefix if the address looks autoconfigured: it is one of the node's own IPv6 addresses, has a
/// finite lifetime, and isn't deprecated.
fn preferred_prefix(address: &KernelAddress) -> Option<LinkPrefix> {
    let IpNet::V6(prefix) = address.subnet()? else {
        return None;
    };
    let is_own = !address.is_managed && !address.is_control_plane_vip;
    let is_autoconfigured = is_own && address.expires_in.is_some() && can_be_followed(prefix);
    (is_autoconfigured && !address.is_deprecated).then_some((address.link, prefix))
}

/// Whether one prefix could be a replacement for the other. They must be on the same link, and either both global or
/// both unique local.
fn can_replace(first: &LinkPrefix, second: &LinkPrefix) -> bool {
    let kind = |(link, prefix): &(u32, Ipv6Net)| (*link, is_global(*prefix));
    kind(first) == kind(second)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD_PREFIX: &str = "2001:db8:a::/64";
    const NEW_PREFIX: &str = "2001:db8:b::/64";
    const ULA_PREFIX: &str = "fd00::/64";

    /// Runs one step on a node with addresses in `node_prefixes`. Returns whether it sent a solicitation, and which
    /// prefixes are deprecated.
    fn run_step<'a>(
        prefixes: &mut StalePrefixDetector,
        now: Uptime,
        node_prefixes: &[&'a str],
    ) -> (bool, Vec<&'a str>) {
        let address = |prefix: &&str| KernelAddress {
            expires_in: Some(7200),
            ..KernelAddress::new(2, prefix.parse::<IpNet>().unwrap().addr(), 64)
        };
        let kernel = KernelSnapshot {
            addresses: node_prefixes.iter().map(address).collect(),
            ..KernelSnapshot::default()
        };

        let mut effects = EffectQueue::default();
        prefixes.solicit_if_due(now, &[2].into(), &kernel, &mut effects);
        let network = NodeNetwork {
            stale_prefixes: prefixes.stale_prefixes(),
            ..kernel.into()
        };
        let deprecated = node_prefixes
            .iter()
            .filter(|prefix| network.is_deprecated(prefix.parse().unwrap()));
        (!effects.take_effects().is_empty(), deprecated.copied().collect())
    }

    fn advertise(prefixes: &mut StalePrefixDetector, now: Uptime, advertised: &[&str]) {
        let advertised = advertised.iter().map(|prefix| (2, prefix.parse().unwrap())).collect();
        prefixes.handle_advertisements(now, &advertised, &mut EffectQueue::default());
    }

    #[test]
    fn api_address_is_not_autoconfigured() {
        let mut address = KernelAddress::new(2, "2001:db8:a::100".parse().unwrap(), 64);
        address.expires_in = Some(5);
        assert!(preferred_prefix(&address).is_some());
        address.is_control_plane_vip = true;
        assert_eq!(preferred_prefix(&address), None);
    }

    #[test]
    fn prefix_is_stale_only_if_replaced() {
        for (advertised, expected) in [
            (&[NEW_PREFIX, ULA_PREFIX][..], &[OLD_PREFIX][..]),
            (&[OLD_PREFIX, NEW_PREFIX], &[]),
            (&[ULA_PREFIX], &[]),
            (&[], &[]),
        ] {
            let (mut prefixes, now) = (StalePrefixDetector::default(), Uptime::ZERO);
            assert_eq!(run_step(&mut prefixes, now, &[OLD_PREFIX, ULA_PREFIX]), (false, vec![]));
            assert_eq!(
                run_step(&mut prefixes, now, &[OLD_PREFIX, NEW_PREFIX, ULA_PREFIX]),
                (true, vec![])
            );
            advertise(&mut prefixes, now, advertised);
            assert_eq!(
                run_step(&mut prefixes, now, &[OLD_PREFIX, NEW_PREFIX, ULA_PREFIX]),
                (false, expected.to_vec())
            );
        }
    }

    #[test]
    fn prefix_stays_stale_until_advertised() {
        let mut prefixes = StalePrefixDetector::default();
        let mut now = Uptime::ZERO;
        for (node_prefixes, advertised, expected) in [
            (&[OLD_PREFIX, NEW_PREFIX][..], &[NEW_PREFIX][..], &[OLD_PREFIX][..]),
            (&[OLD_PREFIX, NEW_PREFIX], &[], &[OLD_PREFIX]),
            (&[OLD_PREFIX], &[], &[OLD_PREFIX]),
            (&[OLD_PREFIX, NEW_PREFIX], &[OLD_PREFIX], &[NEW_PREFIX]),
        ] {
            assert!(run_step(&mut prefixes, now, node_prefixes).0);
            advertise(&mut prefixes, now, advertised);
            assert_eq!(run_step(&mut prefixes, now, node_prefixes).1, expected);
            now += SOLICIT_INTERVAL;
        }
    }
}
