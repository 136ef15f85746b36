//! IPv6 prefixes that no router advertises, although the node's addresses in them are preferred (RFC 8978).
//!
//! A router that restarts with a new prefix may not deprecate the old one, and the kernel then keeps it for hours or
//! days. So a node with two prefixes on a link solicits the routers. A second router answers; a former prefix does not.

use std::collections::BTreeSet;
use std::time::Duration;

use crds::prefix::{can_be_followed, is_global};
use decisions::placement::config::NodeConfig;
use decisions::placement::plan;
use ipnet::{IpNet, Ipv6Net};

use super::Effect;
use super::agenda::Agenda;
use super::situation::Situation;
use crate::vips::kernel::{Address, Snapshot};
use crate::vips::routers::LinkPrefix;

/// Time between solicitations while the prefixes stay the same.
const SOLICIT_INTERVAL: Duration = Duration::from_mins(1);

/// Detects stale prefixes.
#[derive(Debug, Default)]
pub(super) struct StalePrefixes {
    stale: BTreeSet<LinkPrefix>,
    /// The prefixes of the last solicitation.
    solicited: BTreeSet<LinkPrefix>,
    is_soliciting: bool,
    next_solicitation: Duration,
}

impl StalePrefixes {
    /// Checks the prefixes of the interfaces for local VIPs, if any pool follows them.
    pub(super) fn check(&mut self, known: &Situation, config: &NodeConfig, kernel: &mut Snapshot, agenda: &mut Agenda) {
        let mut groups = known.cluster.groups().values();
        if groups.any(|group| !group.following.pools.is_empty()) {
            let offered = plan::offered(kernel, config).into_keys();
            let links = offered
                .filter_map(|name| Some(kernel.link_named(&name)?.index))
                .collect();
            self.mark(known.now.at, &links, kernel, agenda);
        }
    }

    /// Marks the node's addresses in stale prefixes as deprecated, and solicits the routers of `links` if that is due.
    fn mark(&mut self, now: Duration, links: &BTreeSet<u32>, kernel: &mut Snapshot, agenda: &mut Agenda) {
        let on_links = kernel.addresses.iter().filter(|address| links.contains(&address.link));
        let preferred: BTreeSet<LinkPrefix> = on_links.filter_map(preferred_prefix).collect();
        self.stale.retain(|prefix| preferred.contains(prefix));
        for address in &mut kernel.addresses {
            address.is_deprecated |= preferred_prefix(address).is_some_and(|prefix| self.stale.contains(&prefix));
        }

        let has_rival = |prefix: &LinkPrefix| preferred.iter().any(|other| other != prefix && competes(prefix, other));
        let doubtful = preferred
            .iter()
            .filter(|prefix| has_rival(prefix) || self.stale.contains(prefix));
        let doubtful: BTreeSet<LinkPrefix> = doubtful.copied().collect();
        if doubtful.is_empty() || self.is_soliciting {
            return;
        }
        if doubtful == self.solicited && now < self.next_solicitation {
            return agenda.look_at_all(self.next_solicitation);
        }

        self.solicited = doubtful;
        self.is_soliciting = true;
        agenda.act(Effect::SolicitRouters(self.solicited.clone()));
    }

    /// Takes the prefixes that routers have advertised. If no router answers on a link, nothing changes there.
    pub(super) fn answered(&mut self, now: Duration, advertised: &BTreeSet<LinkPrefix>, agenda: &mut Agenda) {
        for prefix in &self.solicited {
            let is_replaced = || advertised.iter().any(|other| competes(prefix, other));
            if advertised.contains(prefix) {
                self.stale.remove(prefix);
            } else if is_replaced() && self.stale.insert(*prefix) {
                tracing::info!(prefix = %prefix.1, link = prefix.0, "no router advertises a prefix: it counts as deprecated");
            }
        }
        self.is_soliciting = false;
        self.next_solicitation = now + SOLICIT_INTERVAL;
        agenda.look_at_all(now);
    }
}

/// The prefix of an address of the node that is preferred and expires, as those from routers do.
fn preferred_prefix(address: &Address) -> Option<LinkPrefix> {
    let IpNet::V6(prefix) = address.subnet()? else {
        return None;
    };
    let is_autoconfigured = !address.is_ours && address.expires_in.is_some() && can_be_followed(prefix);
    (is_autoconfigured && !address.is_deprecated).then_some((address.link, prefix))
}

/// Whether one prefix can replace the other: both are global, or both unique local, on one link.
fn competes(one: &LinkPrefix, other: &LinkPrefix) -> bool {
    let kind = |(link, prefix): &(u32, Ipv6Net)| (*link, is_global(*prefix));
    kind(one) == kind(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "2001:db8:a::/64";
    const NEW: &str = "2001:db8:b::/64";
    const LOCAL: &str = "fd00::/64";

    /// A turn of a node with addresses in these prefixes. Returns whether it solicits, and the deprecated prefixes.
    fn turn<'a>(prefixes: &mut StalePrefixes, now: Duration, own: &[&'a str]) -> (bool, Vec<&'a str>) {
        let address = |prefix: &&str| Address {
            expires_in: Some(7200),
            ..Address::new(2, prefix.parse::<IpNet>().unwrap().addr(), 64)
        };
        let mut kernel = Snapshot {
            addresses: own.iter().map(address).collect(),
            ..Snapshot::default()
        };
        let mut agenda = Agenda::default();
        prefixes.mark(now, &[2].into(), &mut kernel, &mut agenda);
        let deprecated = own
            .iter()
            .filter(|prefix| kernel.is_deprecated(prefix.parse().unwrap()));
        (!agenda.take_effects().is_empty(), deprecated.copied().collect())
    }

    fn answer(prefixes: &mut StalePrefixes, now: Duration, advertised: &[&str]) {
        let advertised = advertised.iter().map(|prefix| (2, prefix.parse().unwrap())).collect();
        prefixes.answered(now, &advertised, &mut Agenda::default());
    }

    #[test]
    fn prefix_is_stale_only_if_routers_advertise_another_instead() {
        for (advertised, expected) in [
            (&[NEW, LOCAL][..], &[OLD][..]),
            (&[OLD, NEW], &[]),
            (&[LOCAL], &[]),
            (&[], &[]),
        ] {
            let (mut prefixes, now) = (StalePrefixes::default(), Duration::ZERO);
            assert_eq!(turn(&mut prefixes, now, &[OLD, LOCAL]), (false, vec![]));
            assert_eq!(turn(&mut prefixes, now, &[OLD, NEW, LOCAL]), (true, vec![]));
            answer(&mut prefixes, now, advertised);
            assert_eq!(turn(&mut prefixes, now, &[OLD, NEW, LOCAL]), (false, expected.to_vec()));
        }
    }

    #[test]
    fn prefix_stays_stale_until_a_router_advertises_it_again() {
        let mut prefixes = StalePrefixes::default();
        let mut now = Duration::ZERO;
        for (own, advertised, expected) in [
            (&[OLD, NEW][..], &[NEW][..], &[OLD][..]),
            (&[OLD, NEW], &[], &[OLD]),
            (&[OLD], &[], &[OLD]),
            (&[OLD, NEW], &[OLD], &[NEW]),
        ] {
            assert!(turn(&mut prefixes, now, own).0);
            answer(&mut prefixes, now, advertised);
            assert_eq!(turn(&mut prefixes, now, own).1, expected);
            now += SOLICIT_INTERVAL;
        }
    }
}
