//! Elects a local VIP's owner, and determines which peers its standby must probe.

use std::net::IpAddr;

use crds::Family;
use crds::record::FOREIGN_OWNER;

use super::candidate::Verdict;
use super::decision::{ConflictCheck, LinkAccess, Winner, decide_placement};
use super::early_takeover::loses_vip;
use super::preemption::{eligible_holders, is_holder_returning, is_holder_unknown};
use super::ranking::rank_by_health;
use super::{
    CandidateNode, InterfaceVip, LinkAddress, LocalSubnets, MemberState, Placement, PlanInput, SharedVip,
    UnannouncedReason, VipPlan,
};
use crate::placement::conflict::ProbeResult;
use crate::placement::eligibility::{RestrictionEffect, Scope};
use crate::placement::kernel::KernelAddress;
use crate::placement::neighbor::AnnounceTarget;
use crate::placement::peer_state::{PeerState, PeerVips, ProbeTarget, ProbeTargets};

/// Elects the owner among the nodes in the VIP's subnet, and adds any probes that this node needs to `plan`.
pub(super) fn place_local(
    input: &PlanInput<'_>,
    subnets: &LocalSubnets,
    shared: &SharedVip<'_>,
    plan: &mut VipPlan,
) -> Placement {
    let vip = shared.ip;
    let placed = subnets.address_for(input.config, vip);
    let link = placed.as_ref().map(|placed| placed.address.link);
    let eligibility = &input.network.eligibility;
    let isolation = eligibility.isolation_reason(Family::of(vip));
    let isolation = isolation.filter(|_| !input.uncontested.contains(&vip));
    let mut election = VipElection {
        input,
        subnets,
        shared,
        link,
        is_numbered: !subnets.is_unnumbered(vip),
        is_isolated: isolation.is_some(),
        last_owner: shared.recorded_owner(),
    };

    let is_in_kernel = link.is_some_and(|link| subnets.has_address((link, vip)) || subnets.has_hidden(vip));
    let prefers_holder = !shared.policy.preempts();
    let mut holders = Vec::new();
    if prefers_holder {
        holders = eligible_holders(input, shared, |name, node| election.is_alive(name, node));
        election.last_owner = holders.first().map(|(name, _)| *name).or(election.last_owner);
    }
    if let Some(owner) = election
        .last_owner
        .and_then(|name| input.candidates.get_key_value(name))
    {
        let successor = || {
            let mut ranking = holders.iter().copied().chain(rank_by_health(input, shared));
            ranking.find(|(name, node)| election.is_alive(name, node))
        };
        if loses_vip(input, shared, (owner.0, owner.1), is_in_kernel, successor) {
            election.last_owner = None;
        }
    }
    let others = rank_by_health(input, shared).filter(|(name, _)| holders.iter().all(|(holder, _)| holder != name));
    let result = election.elect(holders.iter().copied().chain(others), &mut plan.probe_targets);
    if let Some(owner) = result.owner {
        election.add_peer_vip(owner, &mut plan.peer_vips);
    }

    let winner = match (result.owner, placed) {
        (Some(owner), _) if owner != input.local_node => Winner::Peer(owner),
        (Some(_), Some(mut placed)) => {
            let address = (placed.address.link, vip);
            let check = check_conflicts(input, shared, address, subnets.has_hidden(vip));
            if check == ConflictCheck::Postponed {
                plan.postponed_probes.push(address);
            }
            let hidden = input.network.hiding.hide(vip, address.0, subnets.has_address(address));
            if hidden.is_some() {
                // The uplink's reasons against a lifetime don't apply to another link.
                placed.address = input.config.local_addresses.apply_to_local(placed.address);
            }
            Winner::ThisNode(InterfaceVip { hidden, ..placed }, check)
        }
        (None, _) if !result.has_candidates => Winner::Nobody(UnannouncedReason::NotSelected),
        // If this node won but has no interface for the VIP, its gossip metadata is outdated. The other members will
        // get the update soon.
        _ => Winner::Nobody(UnannouncedReason::NoSubnet),
    };

    let is_alive = |name: &str, node: &CandidateNode| election.is_alive(name, node);
    // Probing a free address isn't a takeover, so it is never blocked.
    let takeover_block = link.and_then(|link| eligibility.takeover_block(link));
    let ipv6_block = match link {
        Some(link) if vip.is_ipv6() => eligibility.keep_only_reason(Scope::Ipv6OnLink(link)),
        _ => None,
    };
    let access = if let Some(reason) = isolation
        && result.has_reached_self
    {
        LinkAccess::Closed(UnannouncedReason::Restricted(
            RestrictionEffect::ReleaseContested,
            reason,
        ))
    } else if let Some(reason) = ipv6_block.or(takeover_block)
        && shared.is_assigned
    {
        LinkAccess::KeepOnly(UnannouncedReason::Restricted(RestrictionEffect::KeepOnly, reason))
    } else if prefers_holder && (is_holder_unknown(input, vip) || is_holder_returning(input, shared, is_alive)) {
        LinkAccess::KeepOnly(UnannouncedReason::HolderUnknown)
    } else if input.delays_handovers && is_with_other_balancer(input, shared) {
        LinkAccess::AfterHandover
    } else {
        LinkAccess::Open
    };
    // A released VIP stays in the kernel for a moment, but with `preempt: false` it no longer counts as held. Taking it
    // back is then a new takeover.
    let is_released = prefers_holder && !input.holders.local.vips.contains(&vip);
    // If a hidden IPv6 VIP can no longer be hidden, the node gives it up, because Calico would adopt it on the uplink.
    let is_exposed = ipv6_block.is_some() && subnets.has_hidden(vip);
    decide_placement(winner, access, is_in_kernel && !is_released && !is_exposed)
}

/// Whether another load balancer has announced the VIP so far, and this node hasn't added it yet.
fn is_with_other_balancer(input: &PlanInput<'_>, shared: &SharedVip<'_>) -> bool {
    let mut owners = shared.services.iter().map(|service| service.recorded_owner(shared.ip));
    owners.any(|owner| owner == Some(FOREIGN_OWNER)) && input.network.vips.iter().all(|held| held.ip != shared.ip)
}

/// The election for one VIP, as this node sees it.
struct VipElection<'a> {
    input: &'a PlanInput<'a>,
    subnets: &'a LocalSubnets,
    shared: &'a SharedVip<'a>,
    /// This node's link in the VIP's subnet.
    link: Option<u32>,
    /// False if this node has no address of its own in the VIP's subnet.
    is_numbered: bool,
    is_isolated: bool,
    /// The last known owner, which may keep the VIP while its agent is absent.
    last_owner: Option<&'a str>,
}

#[derive(Default)]
struct ElectionResult<'a> {
    owner: Option<&'a str>,
    has_candidates: bool,
    /// Whether the election reached this node's position in the ranking before it stopped.
    has_reached_self: bool,
}

impl<'a> VipElection<'a> {
    /// Elects the first eligible node in `ranking`. If this node is the standby, adds the nodes ahead of it to
    /// `probe_targets`.
    fn elect(
        &self,
        ranking: impl Iterator<Item = (&'a str, &'a CandidateNode)>,
        probe_targets: &mut ProbeTargets,
    ) -> ElectionResult<'a> {
        let mut result = ElectionResult::default();
        // The nodes that rank ahead of this node. `healthy_count` counts the live members among them.
        let mut higher_ranked = Vec::new();
        let mut healthy_count = 0;
        for (name, candidate) in ranking {
            result.has_candidates = true;
            let (verdict, target) = self.judge_node(name, candidate);
            let keeps_vip = verdict == Verdict::KeepsOwn && self.last_owner == Some(name);
            if result.owner.is_none() && (verdict == Verdict::Alive || keeps_vip) {
                result.owner = Some(name);
            }

            if name == self.input.local_node {
                result.has_reached_self = true;
            } else if !result.has_reached_self {
                healthy_count += usize::from(candidate.state == MemberState::Member && verdict == Verdict::Alive);
                higher_ranked.extend(target.map(|target| (candidate, target)));
            }
            // Stop early: there may be a thousand more nodes, and they can't change the result.
            if result.owner.is_some() && (result.has_reached_self || healthy_count > 1 && !self.is_isolated) {
                break;
            }
        }

        // If at most one live member ranks ahead of this node, then this node is the owner or the standby. It must
        // probe all higher-ranked nodes.
        if result.has_reached_self && healthy_count <= 1 {
            for (peer, target) in higher_ranked {
                self.add_probe_target(peer, target, probe_targets);
            }
        }
        result
    }

    fn is_alive(&self, name: &str, candidate: &CandidateNode) -> bool {
        self.judge_node(name, candidate).0 == Verdict::Alive
    }

    /// Decides whether a node counts as alive in this election. Also returns the link and address that this node would
    /// use to probe it.
    fn judge_node(&self, name: &str, candidate: &CandidateNode) -> (Verdict, Option<ProbeTarget>) {
        let (input, vip) = (self.input, self.shared.ip);
        let target = self.probe_target(name, candidate);
        let peer_state = target.as_ref().and_then(|key| input.peer_states.get(key).copied());
        let local = || input.candidates.get(input.local_node);
        let has_better_link = peer_state == Some(PeerState::Silent)
            && self.address_in_subnet(candidate).is_some()
            && local().is_some_and(|local| candidate.has_better_link(local, vip));
        (candidate.verdict(peer_state, has_better_link), target)
    }

    /// The candidate's own IP in the VIP's subnet, if this node has one there too.
    fn address_in_subnet(&self, candidate: &CandidateNode) -> Option<IpAddr> {
        let address = self.is_numbered.then(|| candidate.address_in_subnet_of(self.shared.ip));
        address.flatten()
    }

    fn probe_target(&self, name: &str, candidate: &CandidateNode) -> Option<ProbeTarget> {
        let link = self.link?;
        let (link, address) = match self.address_in_subnet(candidate) {
            Some(address) => (link, address),
            None => self.subnets.other_path_to(candidate)?,
        };
        let node = name.to_owned();
        Some(ProbeTarget { node, link, address })
    }

    fn add_probe_target(&self, peer: &CandidateNode, target: ProbeTarget, probe_targets: &mut ProbeTargets) {
        let vip = self.shared.ip;
        let (link, address) = (target.link, target.address);
        // For a member, the ARP or NDP probe asks for the member's own address. For a departed node, it asks for the
        // first VIP that the node owned. That requires a probe in the VIP's subnet, because the node wouldn't reply for
        // the VIP on another subnet. An anycast VIP says nothing about the node, because it ends with the agent.
        let is_in_subnet = self.address_in_subnet(peer).is_some();
        let probed_ip = match peer.state {
            MemberState::Member => Some(address),
            MemberState::Departed(_) if peer.holds_as_anycast(vip) => None,
            MemberState::Departed(_) => (self.last_owner == Some(&target.node) && is_in_subnet).then_some(vip),
        };

        let probe = probe_targets.entry(target).or_insert(None);
        if let (None, Some(probed_ip)) = (&probe, probed_ip) {
            *probe = peer.neighbor_probe(&self.input.network.kernel, link, address, probed_ip);
        }
    }

    /// Offers the VIP to the failure detector, if its owner is a peer that is known to have announced it.
    fn add_peer_vip(&self, owner: &str, peer_vips: &mut PeerVips) {
        let (input, vip) = (self.input, self.shared.ip);
        if vip.is_ipv4()
            && owner != input.local_node
            && self.last_owner == Some(owner)
            && let Some((link, peer)) = self.link.zip(input.candidates.get(owner))
            && let Some(target) = self.probe_target(owner, peer)
            && target.address.is_ipv4()
        {
            let address = target.address;
            peer_vips.add(target, link, || {
                peer.vip_probe(&input.network.kernel, link, address, vip)
            });
        }
    }
}

/// Checks for address conflicts on a VIP that this node has won. A VIP that has never been announced must wait for a
/// conflict probe.
fn check_conflicts(
    input: &PlanInput<'_>,
    shared: &SharedVip<'_>,
    (link, ip): LinkAddress,
    is_hidden: bool,
) -> ConflictCheck {
    if let Some(mac) = input.conflicts.late_conflict_mac(link, ip) {
        return ConflictCheck::Taken(mac);
    }

    let skips_probe =
        !input.config.detects_conflicts || shared.recorded_owner().is_some() || shared.policy.skips_conflict_probe();
    if skips_probe {
        return ConflictCheck::Free;
    }
    let Some(target) = input
        .network
        .kernel
        .link(link)
        .and_then(|link| AnnounceTarget::new(link, ip))
    else {
        return ConflictCheck::Free;
    };

    // The address may already be on this link although the agent didn't add it. Either the pool contains the node IP,
    // or someone added the address manually.
    let is_same = |existing: &KernelAddress| (existing.link, existing.ip) == (link, ip);
    if input.network.kernel.addresses.iter().any(is_same) {
        return ConflictCheck::Taken(target.mac);
    }
    if is_hidden || input.network.vips.iter().any(is_same) {
        return ConflictCheck::Free;
    }

    let has_known_conflict = shared.services.iter().any(|service| service.has_conflict);
    match input.conflicts.result_for(link, ip) {
        Some(ProbeResult::Free) => ConflictCheck::Free,
        Some(ProbeResult::Taken(mac)) => ConflictCheck::Taken(mac),
        None if !has_known_conflict && has_failed_owner(input, (link, ip)) => ConflictCheck::Postponed,
        None => ConflictCheck::Pending,
    }
}

/// Whether the VIP's previous owner has departed or stopped replying. The owner is taken from the last election,
/// because the Service's status can lag behind, either just after a move or while the allocator is down.
fn has_failed_owner(input: &PlanInput<'_>, address: LinkAddress) -> bool {
    let Some(Placement::OtherNode(name)) = input.previous_placements.get(&address.1) else {
        return false;
    };
    input.candidates.get(name).is_some_and(|owner| {
        owner.state != MemberState::Member || owner.silent_target(name, input.peer_states, address).is_some()
    })
}
