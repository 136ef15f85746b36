//! Tracks which node owns each VIP, and detects when this node takes one over.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use decisions::placement::plan::{CandidateNode, MemberState, Placement, VipPlan, prefers_pod_node};
use decisions::placement::reconcile_scope::{LinkAddress, ReconcileScope};
use k8s_openapi::jiff::SignedDuration;
use liveness::detector::{PeerState, ProbeTarget};
use liveness::gossip::NodeMeta;

use crate::agent::context::Context;
use crate::agent::effect_queue::EffectQueue;
use crate::report::event_messages::ElectionReason;
use crate::report::lbnode_status::AnnouncementHistory;
use crate::report::metrics::TakeoverCause;

/// If this node loses a VIP this soon after taking it, the rightful owner may never have noticed the move, and is told
/// to announce the VIP again. After a longer time, the new owner is sure to announce the VIP without being told,
/// because agents see API changes at nearly the same time.
const BRIEF_OWNERSHIP: SignedDuration = SignedDuration::from_secs(5);

/// Describes why this node is taking over a VIP, and from which node.
#[derive(Debug)]
pub(crate) struct Takeover {
    pub(crate) previous_owner: String,
    /// The probe target on which the previous owner has stopped responding, if any.
    target: Option<ProbeTarget>,
    pub(crate) cause: TakeoverCause,
    pub(crate) election: ElectionReason,
    /// Whether the previous owner's kernel still serves its connections.
    pub(crate) is_previous_alive: bool,
}

impl Takeover {
    /// `candidate` is the previous owner's election candidate, or `None` if it is no longer a candidate.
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
        let is_previous_alive = match cause {
            TakeoverCause::HandedOver | TakeoverCause::Elected => true,
            TakeoverCause::Departed => candidate.is_some_and(|candidate| candidate.has_exited),
            TakeoverCause::Silent => false,
        };
        Self {
            is_previous_alive,
            previous_owner: previous_owner.to_owned(),
            target,
            cause,
            election: election_reason(ctx, previous_owner, address.1),
        }
    }

    /// If the takeover was caused by the previous owner going silent, returns how long it has been silent.
    pub(crate) fn owner_silent_for(&self, ctx: &Context) -> Option<Duration> {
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

/// Whether a node is silent, or has left the gossip and answers no probes. The second case covers a node that failed
/// before this agent started. Since that node has never replied, the failure detector doesn't report it as silent.
pub(crate) fn is_unreachable(ctx: &Context, name: &str, candidate: &CandidateNode, address: LinkAddress) -> bool {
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
    /// The name of each VIP's owner, which can be this node.
    by_vip: BTreeMap<IpAddr, String>,
    /// For each VIP that this node took over because its owner seemed dead, the name of that owner.
    presumed_dead: BTreeMap<IpAddr, String>,
    /// The nodes that were silent in the last full sync.
    silent_nodes: BTreeSet<String>,
    /// See [`NodeMeta::handback_count`].
    handback_count: u8,
}

impl VipOwnerTracker {
    pub(super) const fn handback_count(&self) -> u8 {
        self.handback_count
    }

    /// The nodes whose VIPs this node holds because they seemed dead.
    pub(super) fn replaced_owners(&self) -> BTreeSet<&String> {
        self.presumed_dead.values().collect()
    }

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
            // If this node held the VIP only briefly, it may have acted on the first of two API changes. In that case,
            // the rightful owner never lost the VIP, and only reannounces it if this node reports handing it back.
            let is_local = matches!(
                placement,
                Placement::Local(_) | Placement::PendingProbe(_) | Placement::PendingHandover(_)
            );
            let is_lost = !is_local && owners_before.get(ip).is_some_and(|owner| owner == ctx.node_name());
            is_handback |= is_lost && was_here_briefly(*ip);

            let (owner, link) = match placement {
                Placement::Local(placed) => (ctx.node_name(), Some(placed.address.link)),
                Placement::OtherNode(owner) => (owner.as_str(), None),
                // Keep the previous owner while the VIP waits, so that the takeover is still detected afterwards.
                Placement::PendingProbe(_) | Placement::PendingHandover(_) => {
                    if let Some(previous) = owners_before.get(ip) {
                        self.by_vip.insert(*ip, previous.clone());
                    }
                    continue;
                }
                Placement::Routed(_) | Placement::Unannounced(_) | Placement::Conflict(..) => continue,
            };
            self.by_vip.insert(*ip, owner.to_owned());
            // If the new owner was silent, it may have taken the VIP before this node last announced it. Report the VIP
            // as handed back, so that the new owner announces it again.
            is_handback |= is_lost && self.silent_nodes.contains(owner);

            if let Some(from) = presumed_dead.get(ip) {
                is_handback |= from == owner;
                if link.is_some() {
                    self.presumed_dead.insert(*ip, from.clone());
                }
            }

            // If this agent hasn't seen an owner yet, fall back to the one recorded in the Service.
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
                // Peers only learn that VIPs were handed back when a full sync publishes the new count.
                effects.requeue_all(ctx.now.uptime);
            }
        }
        takeovers
    }

    /// Records the current owners before this node joins the elections, so that it knows whose VIPs it takes over.
    /// Services record their owners too, but with a delay. The VIPs in `local_vips` are skipped, because the previous
    /// agent left them on this node, which therefore still owns them.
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
