//! Link damping: keeps VIPs off a link or subnet for a short hold-down time after it comes back up.
//!
//! Right after a cable is plugged back in, the node's neighbour entries are still marked as failed, and the kernel
//! waits a second before it retries an ARP request. The switch port may not be forwarding yet, and gossip hasn't yet
//! told the node about its peers. A VIP that moved back immediately could be unresponsive for up to a second. Waiting
//! costs nothing, because another node holds the VIPs in the meantime. Damping also helps with flapping links. This
//! module doesn't read a clock: callers pass in the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::eligibility::{Restriction, RestrictionReason, Scope};
use decisions::placement::node_network::NodeNetwork;
use ipnet::IpNet;

use crate::timers::{LOSS_PROPAGATION_TIME, MAX_HOLD_DOWN, MEMBER_DISCOVERY_DELAY, MIN_HOLD_DOWN};

/// A subnet that disappears for less than this isn't damped, because the node has probably just replaced one of its
/// addresses.
const ADDRESS_SWAP_WINDOW: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct LinkDamper {
    links: BTreeMap<u32, LinkDampingState>,
    subnets: BTreeMap<(u32, IpNet), SubnetDampingState>,
    is_initialized: bool,
    /// When this node went from being alone to having another gossip member. `None` while it is alone.
    first_peer_at: Option<Uptime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkDampingState {
    Unusable,
    UpSince(Uptime),
    Stable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubnetDampingState {
    GoneSince(Uptime),
    AddedAt(Uptime),
    Stable,
}

impl LinkDamper {
    /// Returns the restrictions that damping calls for, and how soon to call this again.
    ///
    /// A link or subnet that has just come up is released, except in the first call. While no other member is known, a
    /// lost subnet is released too, so that its VIPs aren't mistaken for routed VIPs.
    pub fn damp_links(
        &mut self,
        now: Uptime,
        network: &NodeNetwork,
        peers: PeerPresence,
    ) -> (Vec<Restriction>, Option<Duration>) {
        self.links.retain(|index, _| network.kernel.link(*index).is_some());

        self.first_peer_at = (peers == PeerPresence::Connected).then(|| self.first_peer_at.unwrap_or(now));
        let first_peer_at = self.first_peer_at;
        let hold_down_end = |since: Uptime| match peers {
            PeerPresence::NoPeers => since,
            PeerPresence::Connected => (since + MIN_HOLD_DOWN)
                .max(first_peer_at.unwrap_or_default() + MEMBER_DISCOVERY_DELAY)
                .min(since + MAX_HOLD_DOWN),
            PeerPresence::Disconnected => since + MAX_HOLD_DOWN,
        };

        let mut held_down = Vec::new();
        let mut stable_links = BTreeSet::new();
        for link in &network.kernel.links {
            let state = match self.links.get(&link.index) {
                _ if !network.is_usable(link) => LinkDampingState::Unusable,
                Some(LinkDampingState::Unusable) => LinkDampingState::UpSince(now),
                Some(previous) => *previous,
                None if self.is_initialized => LinkDampingState::UpSince(now),
                None => LinkDampingState::Stable,
            };
            if state == LinkDampingState::Stable && self.links.get(&link.index) == Some(&LinkDampingState::Stable) {
                stable_links.insert(link.index);
            }

            let state = match state {
                LinkDampingState::UpSince(since) if hold_down_end(since) > now => {
                    held_down.push((Scope::Link(link.index), hold_down_end(since)));
                    state
                }
                LinkDampingState::UpSince(_) => LinkDampingState::Stable,
                _ => state,
            };
            self.links.insert(link.index, state);
        }

        self.is_initialized = true;
        held_down.extend(self.damp_subnets(now, network, &stable_links, hold_down_end, peers));

        let release = |(scope, _): &(Scope, Uptime)| Restriction::release(*scope, RestrictionReason::HoldDown);
        let mut restrictions: Vec<Restriction> = held_down.iter().map(release).collect();
        if peers == PeerPresence::Disconnected {
            restrictions.extend(self.lost_subnets());
        }
        let next_end = held_down.iter().map(|(_, end)| *end).min();
        (restrictions, next_end.map(|end| end.saturating_duration_since(now)))
    }

    fn lost_subnets(&self) -> impl Iterator<Item = Restriction> {
        let subnets = self.subnets.iter();
        let gone = subnets.filter(|(_, state)| matches!(state, SubnetDampingState::GoneSince(_)));
        gone.map(|((link, net), _)| Restriction::release(Scope::Subnet(*link, *net), RestrictionReason::AddressLost))
    }

    /// Returns the subnets that are held down, each with the time at which that ends.
    fn damp_subnets(
        &mut self,
        now: Uptime,
        network: &NodeNetwork,
        stable_links: &BTreeSet<u32>,
        hold_down_end: impl Fn(Uptime) -> Uptime,
        peers: PeerPresence,
    ) -> Vec<(Scope, Uptime)> {
        use SubnetDampingState::{AddedAt, GoneSince, Stable};

        let mut offered = BTreeSet::new();
        for link in network.kernel.links.iter().filter(|link| !link.is_loopback) {
            let subnets = network.kernel.usable_subnets(link.index);
            offered.extend(subnets.into_iter().map(|net| (link.index, net)));
        }

        let is_old =
            |at: Uptime| peers == PeerPresence::Connected && now.saturating_duration_since(at) >= LOSS_PROPAGATION_TIME;
        self.subnets
            .retain(|(link, _), state| self.links.contains_key(link) && !matches!(state, GoneSince(at) if is_old(*at)));
        for (key, state) in &mut self.subnets {
            if !offered.contains(key) && stable_links.contains(&key.0) && !matches!(state, GoneSince(_)) {
                *state = GoneSince(now);
            }
        }

        let mut held_down = Vec::new();
        for key in offered {
            // A subnet that appears together with its link needs no damping of its own.
            let state = match self.subnets.get(&key) {
                _ if !stable_links.contains(&key.0) => Stable,
                None => AddedAt(now),
                Some(GoneSince(at)) if now.saturating_duration_since(*at) >= ADDRESS_SWAP_WINDOW => AddedAt(now),
                Some(AddedAt(since)) if hold_down_end(*since) > now => AddedAt(*since),
                Some(_) => Stable,
            };

            if let AddedAt(since) = state
                && hold_down_end(since) > now
            {
                held_down.push((Scope::Subnet(key.0, key.1), hold_down_end(since)));
            }
            self.subnets.insert(key, state);
        }
        held_down
    }
}

/// Whether the cluster has other nodes, and whether this node is in contact with any of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerPresence {
    /// There is no other node that could hold the VIPs during a hold-down.
    NoPeers,
    /// At least one other node is a gossip member.
    Connected,
    /// Other nodes exist, but none of them is currently a gossip member.
    Disconnected,
}

#[cfg(test)]
mod tests {
    use linux::kernel::{KernelAddress, KernelSnapshot, Link};

    use super::PeerPresence::{Connected, Disconnected, NoPeers};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns whether eth0 may carry VIPs, and how soon to check again.
    fn damp_link(damper: &mut LinkDamper, now: Uptime, carrier: bool, peers: PeerPresence) -> (bool, Option<Duration>) {
        let snapshot = KernelSnapshot {
            links: vec![Link {
                index: 2,
                is_up: true,
                has_carrier: carrier,
                ..Link::default()
            }],
            ..KernelSnapshot::default()
        };
        let mut network = NodeNetwork::from(snapshot);
        let (restrictions, recheck_in) = damper.damp_links(now, &network, peers);
        network.eligibility.extend(restrictions);
        (network.is_usable(&network.kernel.links[0]), recheck_in)
    }

    #[test]
    fn recovered_link_is_held_down() {
        let mut damper = LinkDamper::default();
        assert_eq!(
            damp_link(&mut damper, Uptime::from_secs(1), true, Connected),
            (true, None),
            "at start"
        );
        assert_eq!(
            damp_link(&mut damper, Uptime::from_secs(2), false, Connected),
            (false, None)
        );
        assert_eq!(
            damp_link(&mut damper, Uptime::from_secs(10), true, Disconnected),
            (false, Some(MAX_HOLD_DOWN))
        );
        assert_eq!(
            damp_link(&mut damper, Uptime::from_secs(11), true, Connected),
            (false, Some(MIN_HOLD_DOWN.saturating_sub(SECOND)))
        );
        assert_eq!(
            damp_link(&mut damper, Uptime::from_secs(10) + MIN_HOLD_DOWN, true, Connected),
            (true, None)
        );
        assert_eq!(
            damp_link(&mut damper, Uptime::from_secs(12), true, Disconnected),
            (true, None),
            "and stays so"
        );

        damp_link(&mut damper, Uptime::from_secs(20), false, Disconnected);
        damp_link(&mut damper, Uptime::from_secs(21), true, Disconnected);
        assert_eq!(
            damp_link(&mut damper, Uptime::from_secs(21) + MAX_HOLD_DOWN, true, Disconnected),
            (true, None)
        );

        // The first member appears late, and the second a moment later.
        damp_link(&mut damper, Uptime::from_secs(30), false, Disconnected);
        damp_link(&mut damper, Uptime::from_secs(31), true, Disconnected);
        let first = Uptime::from_secs(34);
        assert_eq!(
            damp_link(&mut damper, first, true, Connected),
            (false, Some(MEMBER_DISCOVERY_DELAY))
        );
        assert_eq!(
            damp_link(&mut damper, first + MEMBER_DISCOVERY_DELAY, true, Connected),
            (true, None)
        );
    }

    /// Gives eth0 these addresses, and returns its usable subnets and its damped subnets.
    fn damp_subnets(damper: &mut LinkDamper, now: Uptime, addresses: &[&str], peers: PeerPresence) -> (String, String) {
        let mut snapshot = KernelSnapshot {
            links: vec![Link {
                index: 2,
                is_up: true,
                has_carrier: true,
                ..Link::default()
            }],
            ..KernelSnapshot::default()
        };
        for text in addresses {
            let net: IpNet = text.parse().unwrap();
            snapshot
                .addresses
                .push(KernelAddress::new(2, net.addr(), net.prefix_len()));
        }

        let mut network = NodeNetwork::from(snapshot);
        let (restrictions, _) = damper.damp_links(now, &network, peers);
        network.eligibility.extend(restrictions);
        let join =
            |nets: &mut dyn Iterator<Item = IpNet>| nets.map(|net| net.to_string()).collect::<Vec<_>>().join(" ");
        (
            join(&mut network.usable_subnets(2).into_iter()),
            join(&mut network.released_subnets().into_iter().map(|(_, net, _)| net)),
        )
    }

    #[test]
    fn recovered_subnet_is_held_down_alone() {
        let (both, v6) = (["10.0.0.7/24", "fd00::7/64"], ["fd00::7/64"]);
        let (v4_net, v6_net, both_nets) = (
            "10.0.0.0/24".to_owned(),
            "fd00::/64".to_owned(),
            "10.0.0.0/24 fd00::/64".to_owned(),
        );
        let nothing = String::new();
        let mut damper = LinkDamper::default();
        let mut damp_at = |tenths: u64, addresses: &[&str], peers| {
            damp_subnets(&mut damper, Uptime::from_millis(tenths * 100), addresses, peers)
        };

        assert_eq!(
            damp_at(10, &both, Connected),
            (both_nets.clone(), nothing.clone()),
            "at start"
        );
        assert_eq!(damp_at(20, &v6, Connected), (v6_net.clone(), nothing.clone()));
        assert_eq!(
            damp_at(21, &both, Connected),
            (both_nets.clone(), nothing.clone()),
            "replaced"
        );

        assert_eq!(damp_at(30, &v6, Connected), (v6_net.clone(), nothing.clone()));
        assert_eq!(
            damp_at(40, &v6, Disconnected),
            (v6_net.clone(), v4_net.clone()),
            "no routed one"
        );
        assert_eq!(damp_at(60, &both, Disconnected), (v6_net.clone(), v4_net.clone()));
        assert_eq!(damp_at(74, &both, Connected), (v6_net.clone(), v4_net.clone()));
        assert_eq!(
            damp_at(75, &both, Connected),
            (v6_net.clone(), v4_net.clone()),
            "not of all"
        );
        assert_eq!(damp_at(77, &both, Connected), (both_nets.clone(), nothing.clone()));

        damp_at(80, &v6, Connected);
        damp_at(80 + 100, &v6, Connected);
        assert_eq!(
            damp_at(200, &v6, Disconnected),
            (v6_net, nothing.clone()),
            "long ago, and all know it"
        );
        assert_eq!(
            damp_at(300, &both, NoPeers),
            (both_nets, nothing),
            "there is nobody else"
        );
    }

    #[test]
    fn single_node_has_no_hold_down() {
        let mut damper = LinkDamper::default();
        damp_link(&mut damper, Uptime::from_secs(1), false, NoPeers);
        assert_eq!(
            damp_link(&mut damper, Uptime::from_secs(2), true, NoPeers),
            (true, None)
        );
    }
}
