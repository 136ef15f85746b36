//! Checks this node's own link before a takeover. When a peer goes silent, the fault may be local, so this node probes
//! other hosts on the link. If none of them replies, the link is marked as *cut off*, and takeovers on it are blocked.

use std::collections::{BTreeMap, BTreeSet};

use decisions::Uptime;
use decisions::placement::eligibility::{Restriction, RestrictionReason};
use decisions::placement::node_network::NodeNetwork;
use liveness::detector::{PeerState, ProbeTarget};
use liveness::health::round::{EchoCount, EchoRequest, HealthReadings, HealthRound};
use liveness::timers::{ANSWER_TIMEOUTS, DOUBLE_FAILURE_DELAY, MAX_RECOVERY_DELAY};

use crate::agent::context::Context;
use crate::agent::effect_queue::EffectQueue;
use crate::agent::host_operations::HostOperations;
use crate::agent::membership::health_controller::HealthController;
use crate::agent::membership::health_setup::MAX_PROBED_HOSTS;

#[derive(Debug, Default)]
pub(crate) struct TakeoverGuard {
    unresponsive: BTreeSet<ProbeTarget>,
    cut_off: BTreeMap<u32, CutOffLink>,
    /// When the gateway was last probed, and whether any host replied in that check.
    gateway_result: Option<(Uptime, bool)>,
}

#[derive(Clone, Copy, Debug)]
struct CutOffLink {
    since: Uptime,
    /// When takeovers are allowed again. If this is `None`, they are blocked until a packet arrives on the link.
    blocked_until: Option<Uptime>,
    /// When the link stops counting as cut off. This is set once a host has replied.
    ends_at: Option<Uptime>,
    has_had_round: bool,
}

impl TakeoverGuard {
    /// Checks each link on which a peer has just gone silent. Also clears the cut-off state of links on which all peers
    /// respond again.
    pub(crate) async fn check_links(
        &mut self,
        ctx: &Context,
        health: &HealthController,
        host: &mut impl HostOperations,
    ) {
        let now = ctx.now.uptime;
        let unresponsive = ctx
            .peer_view
            .peer_states
            .iter()
            .filter(|(_, state)| matches!(state, PeerState::Silent | PeerState::Unheard));
        let before = std::mem::replace(
            &mut self.unresponsive,
            unresponsive.map(|(target, _)| target.clone()).collect(),
        );

        // Peers release VIPs to any node that answers their probes. So once all peers on a link respond again, this
        // node must allow takeovers on it immediately.
        let has_silent_peer = |link: u32| self.unresponsive.iter().any(|target| target.link == link);
        self.cut_off
            .retain(|link, _| has_silent_peer(*link) || !ctx.hears_peer_on(*link));

        let is_cut_off = |link: &u32| self.cut_off.get(link).is_some_and(|state| state.ends_at.is_none());
        let links: BTreeSet<u32> = self
            .unresponsive
            .difference(&before)
            .map(|target| target.link)
            .filter(|link| health.has_link(*link) && !is_cut_off(link))
            .collect();
        if links.is_empty() {
            return;
        }

        // To limit ARP traffic, the gateway is probed at most once per second. Reuse the result in between.
        self.gateway_result.take_if(|(at, _)| now >= *at + DOUBLE_FAILURE_DELAY);
        if let Some((_, true)) = self.gateway_result {
            return self.cut_off.retain(|link, _| !links.contains(link));
        }

        // One reply is enough to unblock all of these links. The peers went silent on all of them at once, so the cause
        // is the same.
        let mut round = peer_requests(ctx, &links);
        let gateway = health
            .gateway_to_ask(ctx, &links)
            .filter(|_| self.gateway_result.is_none());
        let is_silent = |echo: &EchoRequest| self.unresponsive.iter().any(|target| target.node == echo.node);
        let has_live_peer = !round.echoes.iter().all(is_silent);
        let host_count = round.echoes.len() + usize::from(gateway.is_some());
        let can_ask = host_count > 1 || has_live_peer || gateway.is_some();

        for (wait, asks_gateway) in ANSWER_TIMEOUTS
            .into_iter()
            .zip([!has_live_peer, true])
            .filter(|_| can_ask)
        {
            round.requests = gateway.filter(|_| asks_gateway).into_iter().collect();
            let has_answer = host.ask_hosts(&round, wait).await;
            if !round.requests.is_empty() {
                self.gateway_result = Some((now + wait, has_answer));
            }
            if has_answer {
                return self.cut_off.retain(|link, _| !links.contains(link));
            }
        }

        tracing::warn!(?links, asked = host_count, "no other host answers on these links");
        let state = CutOffLink {
            since: now,
            blocked_until: match host_count {
                _ if !can_ask => Some(now),
                1 | 2 => Some(now + DOUBLE_FAILURE_DELAY),
                _ => None,
            },
            ends_at: None,
            has_had_round: false,
        };
        self.cut_off.extend(links.into_iter().map(|link| (link, state)));
    }

    pub(crate) fn has_cut_off_link(&self) -> bool {
        !self.cut_off.is_empty()
    }

    pub(crate) fn awaits_any_frame(&self) -> bool {
        self.cut_off.values().any(|state| state.blocked_until.is_none())
    }

    pub(crate) fn record_round(&mut self, ctx: &Context, readings: &HealthReadings, effects: &mut EffectQueue) {
        let now = ctx.now.uptime;
        for (link, state) in &mut self.cut_off {
            // Skip the first round of health checks, which may still contain replies from before the failure.
            if !std::mem::replace(&mut state.has_had_round, true) {
                continue;
            }

            let has_answer = readings.answers.iter().any(|(other, _)| other == link)
                || (now > state.since + DOUBLE_FAILURE_DELAY && ctx.hears_peer_on(*link));
            let deadline = now + now.saturating_duration_since(state.since).min(MAX_RECOVERY_DELAY);
            if has_answer {
                effects.requeue_all(*state.ends_at.get_or_insert(deadline));
            } else if state.blocked_until.is_none() && readings.active_links.contains(link) {
                effects.requeue_all(*state.blocked_until.insert(deadline));
            }
        }
    }

    /// Restricts the links on which this node must not take VIPs now.
    pub(crate) fn find_restrictions(
        &mut self,
        now: Uptime,
        health: &HealthController,
        effects: &mut EffectQueue,
    ) -> Vec<Restriction> {
        self.cut_off
            .retain(|link, state| health.has_link(*link) && state.ends_at.is_none_or(|at| now < at));

        let deadlines = self
            .cut_off
            .values()
            .flat_map(|state| [state.blocked_until, state.ends_at]);
        if let Some(deadline) = deadlines.flatten().filter(|at| now < *at).min() {
            effects.requeue_all(deadline);
        }
        let blocked = self
            .cut_off
            .iter()
            .filter(|(_, state)| state.blocked_until.is_none_or(|at| now < at));
        let keep_only = |(link, _): (&u32, _)| Restriction::keep_only(*link, RestrictionReason::NoReplyOnLink);
        blocked.map(keep_only).collect()
    }

    /// Returns the node network's link index, and whether that link works. Returns `None` if there are no other Nodes.
    pub(crate) fn gossip_link(&self, ctx: &Context, network: &NodeNetwork) -> Option<(u32, bool)> {
        let link = ctx.gossip_link(&network.kernel).filter(|_| !ctx.peers.is_empty())?;
        Some((
            link.index,
            network.is_usable(link) && !self.cut_off.contains_key(&link.index),
        ))
    }
}

/// Builds one echo probe each for a few members on `links`. Members that currently answer the failure detector are
/// preferred.
fn peer_requests(ctx: &Context, links: &BTreeSet<u32>) -> HealthRound {
    let is_running = |node: &str| {
        ctx.peer_view
            .live_members
            .get(node)
            .is_some_and(|member| member.meta.takes_part())
    };
    let mut targets: Vec<_> = ctx
        .peer_view
        .peer_states
        .iter()
        .filter(|(target, _)| links.contains(&target.link) && is_running(&target.node))
        .collect();
    targets.sort_by_key(|(_, state)| (**state != PeerState::Agent, **state));

    let mut asked = BTreeSet::new();
    let echoes = targets
        .into_iter()
        .filter(|(target, _)| asked.insert(&target.node))
        .map(|(target, _)| EchoRequest {
            node: target.node.clone(),
            ip: target.address,
            count: EchoCount::ONE_SHORT,
            long_len: 0,
        });
    HealthRound {
        echoes: echoes.take(MAX_PROBED_HOSTS).collect(),
        ..HealthRound::default()
    }
}
