//! A node that may own VIPs: its gossip metadata, and whether it counts as alive.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::placement::health::{HealthCheck, SubnetHealth};
use crate::placement::kernel::KernelSnapshot;
use crate::placement::neighbor::{AnnounceTarget, Mac};
use crate::placement::peer_state::{NeighborProbeParams, PeerState, PeerStates, ProbeTarget};
use crate::placement::reconcile_scope::LinkAddress;

/// Metadata of a node: the subnets it can announce, and whether it wants to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent flags.
pub struct CandidateNode {
    /// Its addresses on its usable interfaces, with the length of their prefix: the subnets it can announce.
    pub addresses: BTreeSet<IpNet>,
    /// The address at which it gossips, if this node knows it.
    pub gossip_address: Option<IpAddr>,
    /// The Ethernet addresses at which these are reached, if it publishes them.
    pub macs: BTreeMap<IpAddr, Mac>,
    /// Subnets that it can announce without an address of its own there.
    pub unnumbered_subnets: BTreeSet<IpNet>,
    /// The Ethernet addresses of their links.
    pub unnumbered_macs: BTreeSet<Mac>,
    /// The Ethernet addresses that it published before it lost a link. When the link returns, its announcements arrive
    /// before its gossip does.
    pub former_macs: BTreeSet<Mac>,
    /// The node is about to stop, or is excluded.
    pub is_withdrawn: bool,
    /// Its agent is of a release that does not read which nodes ServiceGroups and Services select.
    pub ignores_selectors: bool,
    /// Its agent is of a release that does not read the selectors that Services have recorded.
    pub ignores_recorded_selectors: bool,
    /// Its agent is of a release that ignores `preempt: false`.
    pub always_preempts: bool,
    /// Its agent is of a release that doesn't prefer nodes with a Pod for VIPs with the policy Local.
    pub ignores_pod_nodes: bool,
    /// This node or that one does not forward all packets to nodes with Pods.
    pub lacks_forwarding: bool,
    /// Its agent is of a release that forwards without evidence.
    pub ignores_evidence: bool,
    /// This node or that one has evidence that forwarding fails.
    pub lacks_evidence: bool,
    /// Its health in each of its subnets. Empty unless all agents rank by health.
    pub health: BTreeMap<IpNet, SubnetHealth>,
    /// Routers would not learn routed addresses from this node.
    pub lacks_routes: bool,
    /// Its agent finds no routing daemon to query.
    pub has_no_daemon: bool,
    /// Its routing daemon is known to advertise all its routed addresses.
    pub advertises_all: bool,
    /// The node has departed, and a new agent there does not take part yet.
    pub is_restarting: bool,
    /// State in the gossip.
    pub state: MemberState,
}

/// State of a node in the gossip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberState {
    /// A live member.
    #[default]
    Member,
    /// The gossip has declared it down.
    Departed(DepartureAge),
}

/// How long ago the gossip declared a node down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DepartureAge {
    /// A moment ago: it may not have been probed yet.
    JustNow,
    /// So recently that its agent may be restarting, while its kernel keeps its VIPs.
    Recently,
    /// For longer: only its agent's own answers count.
    LongAgo,
}

/// Which VIPs of a subnet a node may own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Alive,
    /// Only those that it has announced: its agent is away or starts, or the first probe has not ended.
    KeepsOwn,
    Gone,
}

impl CandidateNode {
    /// Its own address in the subnet of a VIP, in the narrowest if there are several. Of two cards in one subnet, that
    /// of the gossip counts: a spare card still answers ARP when the kernel sends by a dead one.
    pub fn address_in_subnet_of(&self, vip: IpAddr) -> Option<IpAddr> {
        let containing = self.addresses.iter().filter(|net| net.contains(&vip));
        let best = containing.max_by_key(|net| (net.prefix_len(), Some(net.addr()) == self.gossip_address));
        best.map(IpNet::addr)
    }

    /// Whether it has the subnet of a VIP, with or without an address there.
    pub fn has_subnet_of(&self, vip: IpAddr) -> bool {
        self.addresses
            .iter()
            .chain(&self.unnumbered_subnets)
            .any(|net| net.contains(&vip))
    }

    /// Whether it has any subnet. A node without one takes no part in elections.
    pub fn has_subnets(&self) -> bool {
        !self.addresses.is_empty() || !self.unnumbered_subnets.is_empty()
    }

    /// Its health in the subnet of a VIP.
    pub fn health_at(&self, vip: IpAddr) -> Option<SubnetHealth> {
        let containing = self.health.iter().filter(|(net, _)| net.contains(&vip));
        containing
            .max_by_key(|(net, _)| net.prefix_len())
            .map(|(_, health)| *health)
    }

    /// Its [`SubnetHealth::penalty`] for a VIP. For a routed VIP, its best subnet of that family counts.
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

    /// All Ethernet addresses by which it is known.
    pub fn all_macs(&self) -> impl Iterator<Item = &Mac> {
        self.macs.values().chain(&self.unnumbered_macs).chain(&self.former_macs)
    }

    /// The one table that turns gossip and probes into a verdict. `probe` is the result in the VIP's subnet.
    /// `has_better_link` says that this node reaches no host or no gateway there, or loses packets, unlike the peer.
    ///
    /// A peer whose agent answers is never gone, and the order of the nodes uses only what each publishes. So two nodes
    /// that hear each other name one owner.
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

    /// Whether it reaches hosts in the subnet of a VIP, while `local` is demoted because it does not.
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

    /// The address at which it is silent, if it is. Where it is probed in the VIP's subnet, only that counts.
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

    /// Whether it may have VIPs. All rules that need the agreement of the nodes count these.
    pub(super) fn takes_part(&self) -> bool {
        !self.is_withdrawn && self.has_subnets() && self.state != MemberState::Departed(DepartureAge::LongAgo)
    }

    /// Whether its subnets count. Those of a departed node that does not answer do not.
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

    /// The probe that checks whether its kernel holds `ip`, sent to its `address` on a link of this node. `None` if the
    /// link has no ARP, or the node has published no MAC address.
    pub fn neighbor_probe(
        &self,
        kernel: &KernelSnapshot,
        link: u32,
        address: IpAddr,
        ip: IpAddr,
    ) -> Option<NeighborProbeParams> {
        let mac = *self.macs.get(&address)?;
        let own_mac = AnnounceTarget::new(kernel.link(link)?, ip)?.mac;

        // A probe from an address that moves would draw its traffic to this node.
        let addresses = kernel.addresses_on(link);
        let mut fixed = addresses.filter(|own| !own.is_managed && !own.is_api_address);
        let own = fixed.find(|own| own.subnet().is_some_and(|net| net.contains(&address)))?;

        // With `arp_filter` or strict `rp_filter`, only one of two cards in a subnet answers an ordinary request.
        let mut in_subnet = self.addresses.iter().filter(|net| net.contains(&address));
        let has_two_cards = in_subnet.any(|net| self.macs.get(&net.addr()).is_some_and(|other| *other != mac));
        Some(NeighborProbeParams {
            ip,
            mac,
            own_mac,
            own_ip: if has_two_cards && ip.is_ipv4() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                own.ip
            },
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
        // Membership, whether a new agent is starting, and whether the peer has the better link.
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
