//! Which node announces each VIP, and how VIPs move to this one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use decisions::placement::plan::{CandidateNode, MemberState, Placement, VipPlan, prefers_pod_node};
use decisions::placement::reconcile_scope::{LinkAddress, ReconcileScope};
use k8s_openapi::jiff::SignedDuration;

use super::context::Context;
use super::effect_queue::EffectQueue;
use crate::liveness::detector::{PeerState, ProbeTarget};
use crate::liveness::members::NodeMeta;
use crate::report::event_messages::ElectionReason;
use crate::report::lbnode_status::AnnouncementHistory;
use crate::report::metrics::TakeoverCause;

/// If a node loses an address that it has had for longer than this, the new owner's announcement is the later one.
/// Agents receive changes of objects at nearly the same time.
const BRIEF_OWNERSHIP: SignedDuration = SignedDuration::from_secs(5);

/// An address that this node takes over.
#[derive(Debug)]
pub(super) struct Takeover {
    pub(super) previous_owner: String,
    /// The address at which that node is silent.
    target: Option<ProbeTarget>,
    pub(super) cause: TakeoverCause,
    pub(super) election: ElectionReason,
}

impl Takeover {
    /// `candidate` is the previous owner, if it still is one.
    fn new(ctx: &Context, previous_owner: &str, candidate: Option<&CandidateNode>, address: LinkAddress) -> Self {
        let states = &ctx.peer_view.peer_states;
        let target = candidate.and_then(|candidate| candidate.silent_target(previous_owner, states, address));

        let cause = match candidate {
            Some(candidate) if candidate.is_withdrawn => TakeoverCause::HandedOver,
            None if previous_owner == crds::record::FOREIGN_OWNER => TakeoverCause::HandedOver,
            _ if target.is_some() => TakeoverCause::Silent,
            Some(candidate) if candidate.state == MemberState::Member => TakeoverCause::Elected,
            _ => TakeoverCause::Departed,
        };
        Self {
            previous_owner: previous_owner.to_owned(),
            target,
            cause,
            election: election_reason(ctx, previous_owner, address.1),
        }
    }

    /// How long the previous owner has been silent, if that is the cause.
    pub(super) fn owner_silent_for(&self, ctx: &Context) -> Option<Duration> {
        let target = self.target.as_ref().filter(|_| self.cause == TakeoverCause::Silent)?;
        Some(
            ctx.now
                .uptime
                .saturating_duration_since(*ctx.peer_view.last_seen.get(target)?),
        )
    }
}

fn election_reason(ctx: &Context, previous_owner: &str, vip: IpAddr) -> ElectionReason {
    if ctx.cluster.have_pods_moved(vip) {
        return ElectionReason::PodsMoved;
    }

    let gains_pod = ctx
        .cluster
        .managed_services()
        .services_with_vip(vip)
        .any(|(_, service)| {
            prefers_pod_node(ctx.cluster.groups(), service)
                && service.has_pod_on(ctx.node_name())
                && !service.has_pod_on(previous_owner)
        });
    if !gains_pod {
        ElectionReason::Rank
    } else if ctx
        .peer_view
        .live_members
        .values()
        .any(|member| member.meta.has_forwarding_failed)
    {
        ElectionReason::NeedsPod
    } else {
        ElectionReason::HasPod
    }
}

/// Whether a node is silent, or has left the gossip and replies to no probe. A node that failed before this agent
/// started has never replied to it, and so never counts as silent.
pub(super) fn is_unreachable(ctx: &Context, name: &str, candidate: &CandidateNode, address: LinkAddress) -> bool {
    let is_answering = ctx
        .peer_view
        .peer_states
        .iter()
        .any(|(target, state)| target.node == name && state.is_answering());
    let is_member = ctx.peer_view.live_members.contains_key(name);
    let silent_target = candidate.silent_target(name, &ctx.peer_view.peer_states, address);
    silent_target.is_some() || !(is_member || is_answering)
}

/// The owners of VIPs, as far as this node knows.
#[derive(Debug, Default)]
pub(super) struct VipOwnerTracker {
    /// Includes the VIPs of this node.
    by_vip: BTreeMap<IpAddr, String>,
    /// Previous owners from which this node took over VIPs because they seemed dead.
    presumed_dead: BTreeMap<IpAddr, String>,
    /// The nodes that were silent in the last full sync.
    silent_nodes: BTreeSet<String>,
    /// See [`NodeMeta::handback_count`].
    pub(super) handback_count: u8,
}

impl VipOwnerTracker {
    pub(super) fn has_owner(&self, ip: IpAddr) -> bool {
        self.by_vip.contains_key(&ip)
    }

    /// Updates the owners of the VIPs in `scope`, and returns which of them this node takes over.
    pub(super) fn update_owners(
        &mut self,
        ctx: &Context,
        plan: &VipPlan,
        candidates: &BTreeMap<String, CandidateNode>,
        scope: &ReconcileScope,
        history: &AnnouncementHistory,
        effects: &mut EffectQueue,
    ) -> BTreeMap<IpAddr, Takeover> {
        let owners_before = scope.extract_from(&mut self.by_vip);
        let presumed_dead = scope.extract_from(&mut self.presumed_dead);
        let mut is_handback = false;
        let mut takeovers = BTreeMap::new();
        let was_here_briefly = |ip: IpAddr| {
            let since = history.announced_since(ip);
            since.is_none_or(|since| ctx.now.wall_clock.duration_since(since) < BRIEF_OWNERSHIP)
        };

        for (ip, placement) in &plan.placements {
            // This node may have applied only the first of two changes. The right owner then never lost the address,
            // and would not announce it again.
            let is_local = matches!(placement, Placement::Local(_) | Placement::PendingProbe(_));
            let is_lost = !is_local && owners_before.get(ip).is_some_and(|owner| owner == ctx.node_name());
            is_handback |= is_lost && was_here_briefly(*ip);

            let (owner, link) = match placement {
                Placement::Local(placed) => (ctx.node_name(), Some(placed.address.link)),
                Placement::OtherNode(owner) => (owner.as_str(), None),
                // During a conflict probe the previous owner stays recorded, so that the takeover is counted
                // afterwards.
                Placement::PendingProbe(_) => {
                    if let Some(previous) = owners_before.get(ip) {
                        self.by_vip.insert(*ip, previous.clone());
                    }
                    continue;
                }
                Placement::Routed(_) | Placement::Unannounced(_) | Placement::Conflict(..) => continue,
            };
            self.by_vip.insert(*ip, owner.to_owned());
            // A silent node may have taken the VIP unnoticed, before this node's last announcement.
            is_handback |= is_lost && self.silent_nodes.contains(owner);

            if let Some(from) = presumed_dead.get(ip) {
                is_handback |= from == owner;
                if link.is_some() {
                    self.presumed_dead.insert(*ip, from.clone());
                }
            }

            // The Service records the owner from before this process started.
            let services = || ctx.cluster.managed_services().services_with_vip(*ip);
            let recorded_owner = services().find_map(|(_, service)| service.recorded_owner(*ip));
            let previous = owners_before.get(ip).map(String::as_str).or(recorded_owner);
            let Some(previous) = previous.filter(|previous| *previous != owner) else {
                continue;
            };
            if let Some((service, _)) = services().next() {
                ctx.metrics.record_winner_change(service);
            }

            let Some(link) = link else { continue };
            let takeover = Takeover::new(ctx, previous, candidates.get(previous), (link, *ip));
            if matches!(takeover.cause, TakeoverCause::Silent | TakeoverCause::Departed) {
                self.presumed_dead.insert(*ip, previous.to_owned());
            }
            takeovers.insert(*ip, takeover);
        }

        if *scope == ReconcileScope::All {
            let silent = ctx
                .peer_view
                .peer_states
                .iter()
                .filter(|(_, state)| **state == PeerState::Silent);
            self.silent_nodes = silent.map(|(target, _)| target.node.clone()).collect();
        }
        if is_handback {
            self.handback_count = (self.handback_count + 1) % NodeMeta::HANDBACK_MODULUS;
            if *scope != ReconcileScope::All {
                // Only a full sync sends metadata to the members.
                effects.requeue_all(ctx.now.uptime);
            }
        }
        takeovers
    }

    /// Records the owners of VIPs before this node joins the elections, since it takes over from them. The Service
    /// records them too, but later. An agent that was killed owns the addresses on its node (`local_vips`), whichever
    /// node the election names.
    pub(super) fn record_current_owners(&mut self, plan: VipPlan, local_vips: &BTreeSet<IpAddr>) {
        for (ip, placement) in plan.placements {
            if let Placement::OtherNode(owner) = placement
                && !local_vips.contains(&ip)
            {
                self.by_vip.insert(ip, owner);
            }
        }
    }
}
