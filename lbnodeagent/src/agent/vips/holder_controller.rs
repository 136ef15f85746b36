//! Implements `preempt: false`. Nodes tell each other which VIPs they hold, and this module applies that information to
//! the agent's elections and announcements.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::health::{HealthCheck, SubnetHealth};
use decisions::placement::holders::{HolderTable, ListStatus};
use decisions::placement::plan::{self, CandidateNode, MemberState, Placement, VipPlan};
use decisions::placement::reconcile_scope::ReconcileScope;
use ipnet::IpNet;
use linux::kernel::KernelSnapshot;
use linux::neighbor::{AnnounceSchedule, AnnounceTarget};
use linux::reannounce::AnnouncedVips;
use liveness::detector::{PeerState, has_peer_state};
use liveness::gossip::HolderMessage;
use liveness::holder_exchange::{HolderExchange, PeerContact, VipOutcome};
use liveness::takeover_delay::TakeoverDelay;
use liveness::timers::REPEAT_DELAY;

use crate::agent::context::Context;
use crate::agent::effect::Effect;
use crate::agent::effect_queue::EffectQueue;
use crate::agent::membership::health_controller::HealthController;

/// If a step runs more than this long after its deadline, the node was probably paused, and peers may have taken its
/// VIPs.
const MAX_STEP_LAG: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct HolderController {
    exchange: HolderExchange,
    /// The subnets in which this node can announce VIPs.
    subnets: BTreeSet<IpNet>,
    has_planned: bool,
    has_dead_link: bool,
    /// Whether any currently unreachable peer last reported that it could reach its gateway.
    has_lost_peer_with_gateway: bool,
    /// VIPs to announce again once the peers have confirmed that this node still owns them.
    deferred_announcements: BTreeSet<IpAddr>,
    /// The announcements that were cut short after their first packet, and when to send the remaining packets.
    pending_repeats: Option<(Uptime, Vec<AnnounceTarget>)>,
    deadline: Option<Uptime>,
}

impl HolderController {
    pub(super) fn start(&mut self, ctx: &Context, delay: &TakeoverDelay, kernel: &KernelSnapshot) {
        let session = ctx.now.wall_clock.as_microsecond().unsigned_abs();
        let vips = kernel.managed_addresses().map(|address| address.ip).collect();
        self.exchange = HolderExchange::new(ctx.node_name(), session, vips, delay.delay());
    }

    pub(super) const fn table(&self) -> &HolderTable {
        self.exchange.table()
    }

    pub(super) const fn next_deadline(&self) -> Option<Uptime> {
        self.deadline
    }

    /// Processes timeouts and replies. Call this in each step, before any election.
    pub(super) fn begin_step(
        &mut self,
        ctx: &Context,
        delay: &TakeoverDelay,
        health: &HealthController,
        effects: &mut EffectQueue,
    ) {
        let now = ctx.now.uptime;
        self.exchange.set_takeover_delay(delay.delay());
        if self.deadline.is_some_and(|deadline| now > deadline + MAX_STEP_LAG) {
            self.confirm_ownership(now);
        }
        if let Some((_, targets)) = self.pending_repeats.take_if(|(at, _)| *at <= now) {
            effects.push(Effect::Reannounce(targets));
        }

        self.update_cut_off(ctx, health);
        if self.exchange.update_statuses(now) {
            effects.requeue_all(now);
        }
    }

    /// Handles a peer's notice that it took over this node's VIPs. Peers repeat the notice for a while, so it is
    /// ignored once this node has no VIPs left.
    pub(super) fn handle_takeover_notice(&mut self, now: Uptime) {
        if !self.table().local.vips.is_empty() {
            self.confirm_ownership(now);
        }
    }

    /// Asks the peers whether they have taken VIPs from this node.
    fn confirm_ownership(&mut self, now: Uptime) {
        self.exchange.catch_up(now, |status| status == ListStatus::Current);
    }

    /// Updates which peers this node exchanges VIP lists with. Peers are only tracked while some ServiceGroup has
    /// `preempt: false`.
    pub(super) fn update_peers(
        &mut self,
        ctx: &Context,
        candidates: &BTreeMap<String, CandidateNode>,
        health: &HealthController,
        has_dead_link: bool,
    ) {
        let local = candidates.get(ctx.node_name()).into_iter();
        let subnets = local.flat_map(|local| local.addresses.union(&local.unnumbered_subnets));
        let previous_subnets = std::mem::replace(&mut self.subnets, subnets.map(IpNet::trunc).collect());

        let mut peers = BTreeMap::new();
        if !ctx.cluster.groups().all_preempt() {
            if self.has_planned {
                for subnet in self.subnets.difference(&previous_subnets) {
                    self.exchange.start_subnet_grace(ctx.now.uptime, *subnet);
                }
            } else {
                self.exchange.start_startup_grace(ctx.now.uptime);
            }

            let names: BTreeSet<&String> = candidates.keys().chain(ctx.peers.keys()).collect();
            for name in names {
                let contact = self.peer_contact(ctx, name, candidates.get(name));
                peers.extend(contact.map(|contact| (name.clone(), contact)));
            }
        }

        self.has_lost_peer_with_gateway = peers
            .iter()
            .filter(|(_, contact)| !contact.is_reachable)
            .filter_map(|(name, _)| candidates.get(name))
            .any(|peer| reaches_gateway(&peer.health));
        self.has_dead_link = has_dead_link;

        self.exchange.set_peers(ctx.now.uptime, peers);
        self.update_cut_off(ctx, health);
    }

    /// Returns how a peer can be reached, or `None` if it shouldn't be tracked. A peer is still tracked after it has
    /// dropped out of the elections, because it may be this node that is offline.
    fn peer_contact(&self, ctx: &Context, name: &str, candidate: Option<&CandidateNode>) -> Option<PeerContact> {
        let (address, is_reachable) = match candidate {
            Some(peer) if peer.lacks_metadata => return None,
            Some(peer) => (peer.gossip_address?, is_agent_reachable(ctx, name, peer)),
            None => (self.exchange.address_of(name)?, false),
        };
        Some(PeerContact {
            address,
            is_reachable,
            is_partly_silent: has_peer_state(&ctx.peer_view.peer_states, name, PeerState::Silent),
            is_gossip_member: candidate.is_some_and(|peer| peer.state == MemberState::Member),
        })
    }

    /// Updates whether this node may be cut off. In a network partition, the side that can reach the gateway is assumed
    /// to have the clients.
    fn update_cut_off(&mut self, ctx: &Context, health: &HealthController) {
        let is_enabled = !ctx.cluster.groups().all_preempt();
        let may_be_split = self.has_lost_peer_with_gateway || !self.exchange.has_reachable_peer();
        let is_cut_off = is_enabled && (self.has_dead_link || may_be_split && !reaches_gateway(&health.health()));
        self.exchange.set_cut_off(ctx.now.uptime, is_cut_off);
    }

    pub(super) fn handle_message(&mut self, ctx: &Context, message: HolderMessage, effects: &mut EffectQueue) {
        let member = ctx.peer_view.live_members.get(&message.sender);
        let address = member.map(|member| member.addr.ip());
        let address = address.or_else(|| self.exchange.address_of(&message.sender));

        let (reply, changed) = self.exchange.handle_message(message);
        if let Some((address, reply)) = address.zip(reply) {
            effects.push(Effect::SendHolderMessage(address, reply));
        }

        // If both nodes held a VIP, clients may have learned the peer's MAC address. Only the node that keeps the VIP
        // reannounces it.
        let table = self.exchange.table();
        let contested = changed
            .iter()
            .filter(|vip| table.holders_of(ctx.node_name(), **vip).first() == Some(&ctx.node_name()));
        self.deferred_announcements
            .extend(contested.filter(|vip| is_preemption_disabled(ctx, **vip)));
        effects.mark_dirty(changed);
    }

    pub(super) fn record_plan(&mut self, plan: &VipPlan, scope: &ReconcileScope) {
        let local = &self.table().local;
        let is_unplanned = |vip: &&IpAddr| !plan.placements.contains_key(vip);
        let removed: Vec<IpAddr> = match scope {
            ReconcileScope::All => local
                .vips
                .union(&local.suspended)
                .filter(is_unplanned)
                .copied()
                .collect(),
            ReconcileScope::Vips(vips) => vips.iter().filter(is_unplanned).copied().collect(),
        };

        let to_outcome = |vip: &IpAddr, placement: &Placement| match placement {
            Placement::Local(_) => VipOutcome::Held,
            Placement::PendingProbe(_) | Placement::PendingHandover(_) => VipOutcome::Prevented,
            Placement::Unannounced(reason) if reason.is_unsure_of_owner() => VipOutcome::Prevented,
            // This node's first list of held VIPs is built from all of the previous agent's addresses, so it can
            // include routed VIPs. Remove those.
            Placement::Routed(_) if !self.has_planned => VipOutcome::Released,
            _ if self.subnets.iter().any(|subnet| subnet.contains(vip)) => VipOutcome::Released,
            _ => VipOutcome::Prevented,
        };
        let placed = plan.placements.iter().map(|(vip, it)| (*vip, to_outcome(vip, it)));
        let removed = removed.into_iter().map(|vip| (vip, VipOutcome::Released));
        self.exchange.record_outcomes(placed.chain(removed));
        self.has_planned = true;
    }

    /// Removes announcements from `targets` if a peer may have taken their VIPs, and keeps them for later. Sending them
    /// now would draw clients away from that peer.
    pub(super) fn defer_announcements(&mut self, ctx: &Context, targets: &mut Vec<AnnounceTarget>) {
        let is_affected = |target: &AnnounceTarget| is_preemption_disabled(ctx, target.ip);
        if self.exchange.is_cut_off() && !self.exchange.is_catching_up() && targets.iter().any(is_affected) {
            self.exchange
                .catch_up(ctx.now.uptime, |status| status != ListStatus::Unavailable);
        }

        if self.exchange.is_catching_up() {
            let deferred = targets.extract_if(.., |target| is_affected(target));
            self.deferred_announcements.extend(deferred.map(|target| target.ip));
        }
    }

    /// If this node may be cut off, it sends only the first announcement of a takeover, and asks its peers before it
    /// sends more. Otherwise its link could recover in the middle of the series, and it would attract the real owner's
    /// clients.
    pub(super) fn defer_repeats(&mut self, ctx: &Context, target: AnnounceTarget, schedule: &mut AnnounceSchedule) {
        if schedule.count > 1 && self.exchange.is_cut_off() && is_preemption_disabled(ctx, target.ip) {
            schedule.count = 1;
            let (_, targets) = self
                .pending_repeats
                .get_or_insert((ctx.now.uptime + REPEAT_DELAY, Vec::new()));
            targets.push(target);
        }
    }

    /// Removes and returns the deferred announcements that may now be sent.
    pub(super) fn take_confirmed_announcements(&mut self, announced: &AnnouncedVips) -> Vec<AnnounceTarget> {
        if self.exchange.is_catching_up() {
            return Vec::new();
        }
        let deferred = std::mem::take(&mut self.deferred_announcements);
        deferred.iter().filter_map(|vip| announced.get(vip).copied()).collect()
    }

    pub(super) fn send_due_requests(&mut self, now: Uptime, effects: &mut EffectQueue) {
        for (address, request) in self.exchange.take_due_requests(now) {
            effects.push(Effect::SendHolderMessage(address, request));
        }
        let repeat_at = self.pending_repeats.as_ref().map(|(at, _)| *at);
        self.deadline = self.exchange.next_deadline().into_iter().chain(repeat_at).min();
    }

    /// Clears this node's list of held VIPs, and stops tracking peers.
    pub(super) fn withdraw_all(&mut self, now: Uptime) {
        self.record_plan(&VipPlan::default(), &ReconcileScope::All);
        self.exchange.set_peers(now, BTreeMap::new());
    }
}

fn is_preemption_disabled(ctx: &Context, vip: IpAddr) -> bool {
    plan::is_preemption_disabled(ctx.cluster.groups(), ctx.cluster.managed_services(), vip)
}

fn reaches_gateway(health: &BTreeMap<IpNet, SubnetHealth>) -> bool {
    health.values().any(|health| health.passes(HealthCheck::Gateway))
}

/// Whether an election could count this peer as alive in at least one subnet.
fn is_agent_reachable(ctx: &Context, name: &str, peer: &CandidateNode) -> bool {
    let targets = ctx
        .peer_view
        .peer_states
        .iter()
        .filter(|(target, _)| target.node == name);
    let mut states = targets.map(|(_, state)| *state).peekable();
    match peer.state {
        MemberState::Member => states.peek().is_none() || states.any(|state| state != PeerState::Silent),
        MemberState::Departed(_) => !peer.is_restarting && states.any(|state| state == PeerState::Agent),
    }
}
