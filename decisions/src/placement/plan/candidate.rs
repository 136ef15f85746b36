//! Candidates, which are the nodes that may own VIPs. This module holds each candidate's gossip metadata, and decides
//! whether the candidate counts as alive.
//!
//! A node has *departed* if the gossip protocol has declared it down. A departed node may still have its VIPs, for
//! example while its agent restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use crds::lbnode::ElectionFlags;
use ipnet::IpNet;

use crate::placement::health::{HealthCheck, SubnetHealth};
use crate::placement::kernel::KernelSnapshot;
use crate::placement::neighbor::{AnnounceTarget, Mac};
use crate::placement::peer_state::{NeighborProbeParams, PeerState, PeerStates, ProbeTarget};
use crate::placement::reconcile_scope::LinkAddress;

/// A node's gossip metadata as the election needs it: its subnets, health and membership state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent flags.
pub struct CandidateNode {
    /// The node's own addresses on its usable interfaces, with their prefix lengths. The node can announce VIPs in the
    /// subnets of these addresses.
    pub addresses: BTreeSet<IpNet>,
    /// The address that the node uses for gossip, if it is known.
    pub gossip_address: Option<IpAddr>,
    /// The MAC address for each entry in `addresses`, if the node publishes it.
    pub macs: BTreeMap<IpAddr, Mac>,
    /// Subnets in which the node can announce VIPs without having an address of its own.
    pub unnumbered_subnets: BTreeSet<IpNet>,
    /// The MAC addresses of the links that serve `unnumbered_subnets`.
    pub unnumbered_macs: BTreeSet<Mac>,
    /// MAC addresses that the node published before it lost a link. When the link returns, the node's ARP or NDP
    /// announcements arrive before its gossip update does, and these addresses identify their sender.
    pub former_macs: BTreeSet<Mac>,
    /// The node takes no VIPs, because its agent is about to stop or the node is excluded.
    pub is_withdrawn: bool,
    /// The agent is starting, and this node knows no metadata for it yet.
    pub lacks_metadata: bool,
    /// DSR is unavailable on this candidate or on the local node.
    pub lacks_dsr: bool,
    /// This candidate or the local node has detected that DSR is failing.
    pub lacks_evidence: bool,
    /// The node's health in each of its subnets. Empty unless every agent ranks nodes by health.
    pub health: BTreeMap<IpNet, SubnetHealth>,
    /// Routers wouldn't learn routed VIPs from this node, because its routing daemon is missing or advertises nothing.
    pub lacks_routes: bool,
    /// The node's agent finds no routing daemon to query.
    pub has_no_daemon: bool,
    /// The node's routing daemon is known to advertise all its routed VIPs.
    pub advertises_all: bool,
    /// Gossip declared the node down, and its agent has since restarted but isn't taking part in elections yet.
    pub is_restarting: bool,
    /// The node has departed, and its agent has announced its replacement, or a probe has shown that it has exited.
    pub has_exited: bool,
    /// Without an agent, the node stops answering for each VIP that a peer announces.
    pub yields_vips: bool,
    /// The subnets in which the node's VIPs are anycast addresses, which end with its agent.
    pub anycast_subnets: BTreeSet<IpNet>,
    pub state: MemberState,
}

/// A node's membership state in the gossip protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberState {
    /// A live member.
    #[default]
    Member,
    /// The gossip protocol has declared the node down.
    Departed(DepartureAge),
}

/// How long ago the gossip protocol declared a node down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DepartureAge {
    /// The node has only just been declared down, so it may not have been probed yet.
    JustNow,
    /// The node was declared down recently. Its agent may just be restarting, in which case its kernel still has its
    /// VIPs.
    Recently,
    /// The node has been down for longer than an agent restart takes. It counts as alive only if its agent replies to
    /// probes. Replies from its kernel are no longer enough.
    LongAgo,
}

/// Whether a node counts as alive in a subnet, which determines the VIPs that it may own there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Alive,
    /// The node may keep the VIPs that it already announces, but can't take new ones. This applies while its agent is
    /// absent or starting, or until the first probe of the node has finished.
    KeepsOwn,
    Gone,
}

impl CandidateNode {
    /// Builds the candidate for a node that publishes `flags`, as seen by a node that publishes `observer`. The caller
    /// adds the subnets, health and membership state.
    ///
    /// DSR must work on both nodes. A missing routing daemon counts only if the observer has one, because otherwise
    /// another program may advertise the routes.
    pub fn from_flags(flags: ElectionFlags, observer: ElectionFlags) -> Self {
        Self {
            lacks_dsr: !(flags.reaches_pods && observer.reaches_pods),
            lacks_evidence: flags.dsr_failed || observer.dsr_failed,
            lacks_routes: flags.advertises_nothing || (flags.no_routing_daemon && !observer.no_routing_daemon),
            has_no_daemon: flags.no_routing_daemon,
            advertises_all: flags.advertises_all,
            ..Self::default()
        }
    }

    /// The node's own address in a VIP's subnet. If several subnets contain the VIP, the narrowest one is used.
    ///
    /// If the node has two NICs in that subnet, its gossip address is preferred. The other NIC is a poor probe target:
    /// it keeps replying to ARP even if the NIC that carries the node's traffic is dead.
    pub fn address_in_subnet_of(&self, vip: IpAddr) -> Option<IpAddr> {
        let containing = self.addresses.iter().filter(|net| net.contains(&vip));
        let best = containing.max_by_key(|net| (net.prefix_len(), Some(net.addr()) == self.gossip_address));
        best.map(IpNet::addr)
    }

    /// Whether the node can announce in a VIP's subnet, with or without an address of its own there.
    pub fn has_subnet_of(&self, vip: IpAddr) -> bool {
        self.addresses
            .iter()
            .chain(&self.unnumbered_subnets)
            .any(|net| net.contains(&vip))
    }

    pub(super) fn holds_as_anycast(&self, vip: IpAddr) -> bool {
        self.anycast_subnets.iter().any(|net| net.contains(&vip))
    }

    /// Whether the node has another NIC in the subnet of its own `address`.
    pub fn has_two_nics(&self, address: IpAddr) -> bool {
        let in_subnet = self.addresses.iter().filter(|net| net.contains(&address));
        let mut macs = in_subnet.filter_map(|net| self.macs.get(&net.addr()));
        macs.any(|mac| Some(mac) != self.macs.get(&address))
    }

    /// Whether the node has any subnets. A node without subnets takes no part in elections.
    pub fn has_subnets(&self) -> bool {
        !self.addresses.is_empty() || !self.unnumbered_subnets.is_empty()
    }

    /// The node's health in the narrowest subnet that contains a VIP.
    pub fn health_at(&self, vip: IpAddr) -> Option<SubnetHealth> {
        let containing = self.health.iter().filter(|(net, _)| net.contains(&vip));
        containing
            .max_by_key(|(net, _)| net.prefix_len())
            .map(|(_, health)| *health)
    }

    /// The node's [`SubnetHealth::penalty`] in a VIP's subnet. A routed VIP isn't in any of the node's subnets, so it
    /// gets the lowest penalty among the subnets in its IP family.
    pub fn penalty(&self, vip: IpAddr) -> u32 {
        if let Some(health) = self.health_at(vip) {
            return health.penalty();
        }
        let subnets = self
            .addresses
            .iter()
            .filter(|net| net.addr().is_ipv4() == vip.is_ipv4());
        let penalties = subnets.filter_map(|net| Some(self.health.get(net)?.penalty()));
        penalties.min().unwrap_or(0)
    }

    /// All MAC addresses that are known to belong to the node.
    pub fn all_macs(&self) -> impl Iterator<Item = &Mac> {
        self.macs.values().chain(&self.unnumbered_macs).chain(&self.former_macs)
    }

    /// Decides from a peer's gossip state and probe result whether the peer may own VIPs. No other function makes this
    /// decision.
    ///
    /// `probe` is the result of probing the peer in the VIP's subnet. `has_better_link` means that the peer passes a
    /// link, gateway or packet loss check in that subnet, while the local node fails the same check.
    ///
    /// A peer whose agent replies is never `Gone`, and the ranking uses only what each node publishes. Two nodes that
    /// can hear each other therefore agree on the owner.
    pub(super) const fn verdict(&self, probe: Option<PeerState>, has_better_link: bool) -> Verdict {
        use MemberState::{Departed, Member};
        use PeerState::{Agent, Node, Silent, Unheard, Unknown};

        match (self.state, probe) {
            (Member, Some(Silent)) if !has_better_link => Verdict::Gone,
            (Member, _) => Verdict::Alive,
            (Departed(_), Some(Agent)) if !self.is_restarting => Verdict::Alive,
            (Departed(_), Some(Silent | Unheard)) | (Departed(DepartureAge::LongAgo), Some(Node)) => Verdict::Gone,
            (Departed(_), Some(Agent | Node | Unknown) | None) => Verdict::KeepsOwn,
        }
    }

    /// Whether this candidate passes a health check that `local` fails in the VIP's subnet. Only the link, gateway and
    /// packet loss checks count.
    pub fn has_better_link(&self, local: &Self, vip: IpAddr) -> bool {
        self.health_at(vip)
            .zip(local.health_at(vip))
            .is_some_and(|(health, local)| {
                let is_better = |check| local.fails(check) && health.passes(check);
                [HealthCheck::Link, HealthCheck::Gateway, HealthCheck::PacketLoss]
                    .into_iter()
                    .any(is_better)
            })
    }

    /// Returns a probed address of this candidate that has stopped replying, if there is one. If the candidate is
    /// probed in the VIP's subnet, its addresses in other subnets are ignored.
    pub fn silent_target(&self, name: &str, states: &PeerStates, vip: LinkAddress) -> Option<ProbeTarget> {
        let first = ProbeTarget {
            node: name.to_owned(),
            link: 0,
            address: Ipv4Addr::UNSPECIFIED.into(),
        };
        let states = states.range(first..).take_while(|(target, _)| target.node == name);

        let (link, ip) = vip;
        let address = self.address_in_subnet_of(ip);
        let is_in_subnet = |target: &ProbeTarget| target.link == link && Some(target.address) == address;
        let is_probed_in_subnet = states.clone().any(|(target, _)| is_in_subnet(target));
        let mut decisive = states.filter(|(target, _)| is_in_subnet(target) || !is_probed_in_subnet);
        decisive.find_map(|(target, state)| (*state == PeerState::Silent).then(|| target.clone()))
    }

    /// Whether the node may be holding VIPs. When all agents must agree on a rule, such as whether DSR
    /// works, they consider only the nodes that pass this test.
    pub(super) fn takes_part(&self) -> bool {
        !self.is_withdrawn && self.has_subnets() && self.state != MemberState::Departed(DepartureAge::LongAgo)
    }

    /// Whether the node counts as alive when deciding if a VIP is local or routed. A node that gossip has declared down
    /// counts only if that has just happened, or if the node still replies to probes.
    pub(super) fn counts_as_alive(&self, name: &str, peer_states: &PeerStates) -> bool {
        let any_target = |counts: fn(PeerState) -> bool| {
            peer_states
                .iter()
                .any(|(target, peer_state)| target.node == name && counts(*peer_state))
        };

        match self.state {
            MemberState::Member | MemberState::Departed(DepartureAge::JustNow) => true,
            MemberState::Departed(DepartureAge::Recently) => any_target(PeerState::is_answering),
            MemberState::Departed(DepartureAge::LongAgo) => any_target(|peer_state| peer_state == PeerState::Agent),
        }
    }

    /// Builds an ARP or NDP probe that checks whether this candidate's kernel has `ip`. The probe is sent over the
    /// local node's `link` to the candidate's NIC that has `address`.
    ///
    /// Returns `None` if the link has no ARP, the local node has no address in that subnet, or the candidate hasn't
    /// published its MAC address.
    pub fn neighbor_probe(
        &self,
        kernel: &KernelSnapshot,
        link: u32,
        address: IpAddr,
        ip: IpAddr,
    ) -> Option<NeighborProbeParams> {
        let mac = *self.macs.get(&address)?;
        let own_mac = AnnounceTarget::new(kernel.link(link)?, ip)?.mac;

        // Never use a VIP as the probe's source IP. The peer would cache this node's MAC address for the VIP, and keep
        // sending the VIP's traffic here after the VIP has moved.
        let addresses = kernel.addresses_on(link);
        let mut fixed = addresses.filter(|own| !own.is_managed && !own.is_control_plane_vip);
        let own = fixed.find(|own| own.subnet().is_some_and(|net| net.contains(&address)))?;

        Some(NeighborProbeParams {
            ip,
            mac,
            own_mac,
            own_ip: own.ip,
        })
    }

    /// Builds an ARP probe from 0.0.0.0 for an IPv4 VIP that this candidate holds on the local node's `link`.
    ///
    /// If the candidate has no IP in the VIP's subnet, gossip doesn't say which of its NICs has the VIP. The NIC that
    /// has `address` is then preferred, because a VLAN shares its parent's MAC address.
    pub(super) fn vip_probe(
        &self,
        kernel: &KernelSnapshot,
        link: u32,
        address: IpAddr,
        vip: IpAddr,
    ) -> Option<NeighborProbeParams> {
        let mac = if let Some(own) = self.address_in_subnet_of(vip) {
            self.macs.get(&own)
        } else {
            let parent = self
                .macs
                .get(&address)
                .filter(|mac| self.unnumbered_macs.contains(*mac));
            parent.or_else(|| self.unnumbered_macs.first())
        };
        Some(NeighborProbeParams {
            ip: vip,
            mac: *mac?,
            own_mac: AnnounceTarget::new(kernel.link(link)?, vip)?.mac,
            own_ip: Ipv4Addr::UNSPECIFIED.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::DepartureAge::{JustNow, LongAgo, Recently};
    use super::MemberState::{Departed, Member};
    use super::PeerState::{Agent, Node, Silent, Unheard, Unknown};
    use super::Verdict::{Alive, Gone, KeepsOwn};
    use super::*;

    #[test]
    fn verdict_follows_membership_and_probes() {
        let probes = [
            Some(Agent),
            Some(Node),
            Some(Unknown),
            None,
            Some(Unheard),
            Some(Silent),
        ];
        // Each row has the membership state, `is_restarting`, `has_better_link`, and the expected verdict for each
        // entry in `probes`.
        #[rustfmt::skip]
        let rows = [
            (Member,             false, false, [Alive,    Alive,    Alive,    Alive,    Alive, Gone]),
            (Member,             false, true,  [Alive,    Alive,    Alive,    Alive,    Alive, Alive]),
            (Departed(JustNow),  false, false, [Alive,    KeepsOwn, KeepsOwn, KeepsOwn, Gone,  Gone]),
            (Departed(Recently), false, true,  [Alive,    KeepsOwn, KeepsOwn, KeepsOwn, Gone,  Gone]),
            (Departed(Recently), true,  false, [KeepsOwn, KeepsOwn, KeepsOwn, KeepsOwn, Gone,  Gone]),
            (Departed(LongAgo),  false, false, [Alive,    Gone,     KeepsOwn, KeepsOwn, Gone,  Gone]),
            (Departed(LongAgo),  true,  false, [KeepsOwn, Gone,     KeepsOwn, KeepsOwn, Gone,  Gone]),
        ];

        for (state, is_restarting, has_better_link, expected) in rows {
            let node = CandidateNode {
                is_restarting,
                state,
                ..CandidateNode::default()
            };
            let verdicts = probes.map(|probe| node.verdict(probe, has_better_link));
            assert_eq!(verdicts, expected, "{state:?}, {is_restarting}, {has_better_link}");
        }
    }
}
