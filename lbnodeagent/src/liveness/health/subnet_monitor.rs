//! The health checks of one subnet. Pure: time is a parameter.

use std::time::Duration;

use decisions::Uptime;
use decisions::placement::health::{HealthCheck, SubnetHealth};
use strum::VariantArray;

use super::check::Check;
use super::loss_monitor::{EchoPeer, LossMonitor, LossVerdict};
use super::round::{EchoRequest, HealthReadings, NeighborRequest};

/// Least time between two ARP requests of a node, for all its subnets together. A reply may take as long.
pub(crate) const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// Misses in a row after which a gateway is silent. A router that limits ARP rarely drops so many.
const MAX_GATEWAY_MISSES: u32 = 7;
/// The same for a report without a witness. Each earlier gap adds four.
const REPORTED_GATEWAY_MISSES: u32 = 12;
/// Replies to the last 32 requests that make a gateway steady. After a long outage they take at least 12 s, in which
/// every suspect node is probed again.
const STEADY_GATEWAY_ANSWERS: u32 = 24;
/// Bytes a second with which a link may be full: most of 10 Mbit/s.
const BUSY_RATE: u128 = 1_000_000;
/// How long losses of a busy link can stay in the window.
const BUSY_MEMORY: Duration = Duration::from_secs(16);

/// The facts about a subnet that change only with a full sync.
#[derive(Clone, Debug, Default)]
pub(crate) struct SubnetSetup {
    pub(crate) link: u32,
    pub(crate) interface: String,
    /// The length of long probes as IP packets. They fit the link, because a healthy network may drop fragments.
    pub(crate) long_probe_len: u32,
    pub(crate) gateways: Vec<NeighborRequest>,
    /// Shows this node's presence to peers that have no address in the subnet.
    pub(crate) beacon: Option<NeighborRequest>,
    /// The link carries the gossip, and so the traffic between Pods.
    pub(crate) is_node_network: bool,
    pub(crate) holds_vip: bool,
}

/// The facts about a subnet in one round.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools)] // Independent facts.
pub(crate) struct SubnetFacts {
    /// The checks that another node passes, as bits.
    pub(crate) witnessed: u8,
    /// The other members in the subnet, and those of them whose gateway replies.
    pub(crate) peer_count: usize,
    pub(crate) gateway_witnesses: usize,
    /// The targets of the failure detector that are silent, on all links.
    pub(crate) silent_targets: usize,
    /// An agent replies in this subnet, but its gossip does not arrive.
    pub(crate) is_gossip_split: bool,
    /// Heartbeats or gossip arrive in this subnet.
    pub(crate) has_peer_traffic: bool,
    pub(crate) needs_beacon: bool,
    /// A gateway that has stopped replying gets further requests.
    pub(crate) retries_gateway: bool,
    /// No route leads to a router.
    pub(crate) lacks_route: bool,
    /// A missing route is a fault even if only half of the nodes have a gateway. That is not so for IPv6 alone, because
    /// some nodes often have an IPv6 default route by accident.
    pub(crate) is_half_enough: bool,
    pub(crate) is_forwarding: bool,
    pub(crate) is_firewall_open: Option<bool>,
    /// Rounds in which every peer sends a beacon.
    pub(crate) beacon_rounds: u64,
}

#[derive(Debug, Default)]
pub(crate) struct SubnetMonitor {
    pub(crate) setup: SubnetSetup,
    pub(crate) facts: SubnetFacts,
    /// Other nodes serve the subnet, so this one ranks behind them until its link has worked.
    is_on_probation: bool,
    rounds: u64,
    /// The highest [`SubnetFacts::peer_count`] so far.
    max_peer_count: usize,
    /// By [`HealthCheck`].
    checks: [Check; HealthCheck::VARIANTS.len()],
    loses_long_frames: bool,
    losses: LossMonitor,
    /// Since when a request to the gateway waits for its reply.
    gateway_asked_at: Option<Uptime>,
    /// Counts the misses. Each selects the next gateway.
    gateway_index: usize,
    /// The last reply from the gateway.
    gateway_seen_at: Uptime,
    /// Until this round, a peer may demote itself by this node's result, or VIPs may come here. So that must be fresh.
    in_doubt_until: u64,
    /// Until this round, the loss of a peer is recent.
    peer_lost_until: u64,
    /// The rounds of the last requests to the gateway, and of the last beacon.
    asked_in: [u64; 2],
    heard_in: Option<u64>,
    traffic: Option<(Uptime, u64)>,
    busy_until: Uptime,
}

/// A request that waits for its turn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitingRequest {
    pub(crate) request: NeighborRequest,
    pub(crate) waited_rounds: u64,
    /// Its reply may change a result.
    pub(crate) is_urgent: bool,
}

impl SubnetMonitor {
    pub(crate) fn new(setup: SubnetSetup, is_on_probation: bool) -> Self {
        Self {
            setup,
            is_on_probation,
            ..Self::default()
        }
    }

    pub(crate) const fn rounds(&self) -> u64 {
        self.rounds
    }

    #[expect(clippy::indexing_slicing, reason = "there is one for each variant")]
    fn check(&self, check: HealthCheck) -> &Check {
        &self.checks[check as usize]
    }

    /// The gateway, if it has replied before.
    pub(crate) fn known_gateway(&self) -> Option<NeighborRequest> {
        self.gateway()
            .filter(|_| self.check(HealthCheck::Gateway).samples.answers(32) > 0)
    }

    pub(crate) fn gateway(&self) -> Option<NeighborRequest> {
        let gateways = &self.setup.gateways;
        gateways.get(self.gateway_index.checked_rem(gateways.len())?).copied()
    }

    /// Whether the gateway responds, and has done so for a while.
    pub(crate) fn is_gateway_steady(&self) -> bool {
        let samples = self.check(HealthCheck::Gateway).samples;
        samples.answers(4) > 0 && samples.answers(32) >= STEADY_GATEWAY_ANSWERS
    }

    fn is_gateway_silent(&self) -> bool {
        self.check(HealthCheck::Gateway).samples.misses_in_a_row() >= MAX_GATEWAY_MISSES
    }

    /// A gateway that is silent or drops requests gets half as many.
    pub(crate) fn waiting_requests(&self) -> impl Iterator<Item = WaitingRequest> + use<> {
        let check = self.check(HealthCheck::Gateway);
        let [gateway_waited, beacon_waited] = self.asked_in.map(|round| self.rounds - round);
        let is_troubled = self.is_gateway_silent() || check.is_unreliable();
        let is_wanted =
            (self.facts.retries_gateway || !self.is_gateway_silent()) && (!is_troubled || gateway_waited > 1);

        let gateway = self.gateway().filter(|_| is_wanted).map(|request| WaitingRequest {
            request,
            waited_rounds: gateway_waited,
            is_urgent: self.rounds < self.in_doubt_until || (!is_troubled && !check.is_passing()),
        });
        let beacon = self
            .setup
            .beacon
            .filter(|_| self.facts.needs_beacon)
            .map(|request| WaitingRequest {
                request,
                waited_rounds: beacon_waited,
                is_urgent: false,
            });
        gateway.into_iter().chain(beacon)
    }

    pub(crate) fn record_request(&mut self, now: Uptime, request: NeighborRequest) {
        let [gateway, beacon] = &mut self.asked_in;
        if self.setup.beacon == Some(request) {
            *beacon = self.rounds;
        } else {
            (*gateway, self.gateway_asked_at) = (self.rounds, Some(now));
        }
    }

    /// The probes to peers. A subnet without losses is probed only in its turn.
    pub(crate) fn plan_echoes(&mut self, peers: impl FnOnce() -> Vec<EchoPeer>, is_turn: bool) -> Vec<EchoRequest> {
        if is_turn || self.losses.is_unsettled() {
            return self.losses.plan_round(peers(), self.setup.long_probe_len);
        }
        Vec::new()
    }

    pub(crate) fn reads_traffic(&self) -> bool {
        self.losses.is_unsettled()
    }

    /// Discards a round: its request to the gateway counts as neither replied to nor missed.
    pub(crate) const fn skip_round(&mut self) {
        self.gateway_asked_at = None;
    }

    /// Evaluates a round. If the gateway has missed requests and replies again, returns the time of its reply before.
    pub(crate) fn record_round(
        &mut self,
        now: Uptime,
        facts: SubnetFacts,
        readings: &HealthReadings,
    ) -> Option<Uptime> {
        let until = self.rounds + u64::from(MAX_GATEWAY_MISSES);
        let has_lost_peer = facts.silent_targets > self.facts.silent_targets;
        if has_lost_peer {
            self.peer_lost_until = until;
        }
        if has_lost_peer || facts.gateway_witnesses < self.facts.gateway_witnesses {
            self.in_doubt_until = until;
        }

        self.max_peer_count = self.max_peer_count.max(facts.peer_count);
        self.facts = facts;
        self.rounds += 1;
        self.record_traffic(now, readings);
        self.losses.record_round(&readings.echoes);
        self.loses_long_frames = match self.losses.long_verdict() {
            LossVerdict::Sound => false,
            LossVerdict::Lossy => true,
            LossVerdict::Unclear => self.loses_long_frames,
        };

        let had_missed = self.check(HealthCheck::Gateway).is_failing();
        let seen_before = self.gateway_seen_at;
        for &check in HealthCheck::VARIANTS {
            self.update_check(now, check, readings);
        }
        self.is_on_probation &= self.is_unproven();
        (had_missed && self.gateway_seen_at > seen_before).then_some(seen_before)
    }

    fn update_check(&mut self, now: Uptime, check: HealthCheck, readings: &HealthReadings) {
        // Clients can fill a link, so its losses must not move addresses.
        let may_be_full = now < self.busy_until && !self.check(HealthCheck::PacketLoss).is_passing();
        let host_failures = if self.is_on_probation { 1 } else { 4 };
        // VIPs may just have come from a node that still reaches the gateway, so one miss is enough.
        let is_after_peer_loss =
            self.rounds < self.peer_lost_until && !self.check(HealthCheck::Gateway).is_unreliable();
        let gateway_misses = if is_after_peer_loss { 1 } else { MAX_GATEWAY_MISSES };

        // `None` if the check does not apply, and `Some(None)` if this round has no sample.
        let (sample, max_failures, is_conclusive) = match check {
            HealthCheck::PacketLoss => (Some(self.sample_loss()), 2, now >= self.busy_until),
            HealthCheck::Gateway => (self.sample_gateway(now, readings), gateway_misses, !may_be_full),
            HealthCheck::Firewall => (self.facts.is_firewall_open.map(Some), host_failures, true),
            HealthCheck::IpForward => (Some(Some(self.facts.is_forwarding)), host_failures, true),
            HealthCheck::Link => (self.sample_link(readings).map(Some), 5, !may_be_full),
        };

        let has_witness = is_conclusive && self.has_witness(check);
        if let Some(state) = self.checks.get_mut(check as usize) {
            match sample {
                Some(Some(has_passed)) => state.record(has_passed),
                Some(None) => {}
                None => state.clear(),
            }
            state.update_demotion(now, has_witness, max_failures);
        }
    }

    /// While the gateway replies to every request, losses are those of the peers.
    fn sample_loss(&self) -> Option<bool> {
        let gateway = self.check(HealthCheck::Gateway);
        match self.losses.short_verdict(gateway.is_unreliable()) {
            LossVerdict::Sound => Some(true),
            LossVerdict::Lossy => Some(gateway.is_passing() && gateway.samples.misses(32) == 0),
            LossVerdict::Unclear => None,
        }
    }

    /// Whether enough nodes have a gateway that this one should have one too. A single node with a gateway doesn't
    /// become half of the cluster because another node is down.
    const fn is_gateway_usual(&self) -> bool {
        let facts = &self.facts;
        let is_majority = 2 * facts.gateway_witnesses > facts.peer_count + 1;
        let is_half = 2 * facts.gateway_witnesses > self.max_peer_count;
        is_majority || (is_half && facts.is_half_enough)
    }

    /// Whether the gateway check fails because no route leads to a router.
    pub(crate) fn has_lost_route(&self) -> bool {
        self.gateway().is_none() && self.check(HealthCheck::Gateway).is_failing()
    }

    /// A node without routes has a fault only if it had a gateway before, or if a gateway is usual.
    #[expect(clippy::option_option, reason = "see the caller")]
    fn sample_gateway(&mut self, now: Uptime, readings: &HealthReadings) -> Option<Option<bool>> {
        let Some(gateway) = self.gateway() else {
            let is_expected = self.is_gateway_usual() || self.check(HealthCheck::Gateway).has_ever_passed;
            return (self.facts.lacks_route && is_expected).then_some(Some(false));
        };

        if self.gateway_asked_at.is_some() && readings.answers.contains(&(gateway.link, gateway.ip)) {
            (self.gateway_asked_at, self.gateway_seen_at) = (None, now);
            return Some(Some(true));
        }
        let is_missed = self
            .gateway_asked_at
            .take_if(|at| now >= *at + REQUEST_INTERVAL)
            .is_some();
        self.gateway_index += usize::from(is_missed);
        Some(is_missed.then_some(false))
    }

    fn sample_link(&mut self, readings: &HealthReadings) -> Option<bool> {
        if self
            .setup
            .beacon
            .is_some_and(|beacon| readings.answers.contains(&(beacon.link, beacon.ip)))
        {
            self.heard_in = Some(self.rounds);
        }

        let is_heard = self.facts.has_peer_traffic
            || self
                .heard_in
                .is_some_and(|round| self.rounds <= round + self.facts.beacon_rounds)
            || (self.known_gateway().is_some() && !self.is_gateway_silent());
        let is_awaited = self.gateway().is_some() && !self.is_gateway_silent();
        (is_heard || (self.facts.peer_count > 0 && !is_awaited)).then_some(is_heard)
    }

    fn record_traffic(&mut self, now: Uptime, readings: &HealthReadings) {
        let current = readings.traffic.get(&self.setup.interface).map(|bytes| (now, *bytes));
        if let Some(((then, before), (_, bytes))) = std::mem::replace(&mut self.traffic, current).zip(current)
            && u128::from(bytes.saturating_sub(before))
                > BUSY_RATE * now.saturating_duration_since(then).as_millis() / 1000
        {
            self.busy_until = now + BUSY_MEMORY;
        }
    }

    /// A peer without gossip may reach the gateway. If it does not, it demotes itself too, and the order stays.
    fn has_witness(&self, check: HealthCheck) -> bool {
        self.facts.witnessed & check.bit() != 0
            || (check == HealthCheck::Gateway && self.facts.is_gossip_split && self.check(check).has_ever_passed)
    }

    /// Whether another node passes a check of the link that this one has never passed.
    fn is_unproven(&self) -> bool {
        let has_gateway = self.gateway().is_some() || self.check(HealthCheck::Gateway).is_failing();
        let is_unproven = |check| self.has_witness(check) && !self.check(check).has_ever_passed;
        self.rounds == 0 || is_unproven(HealthCheck::Link) || (has_gateway && is_unproven(HealthCheck::Gateway))
    }

    pub(crate) fn health(&self) -> SubnetHealth {
        let mut health = if self.is_on_probation {
            SubnetHealth::PROBATION
        } else {
            SubnetHealth::default()
        };
        for (check, state) in HealthCheck::VARIANTS.iter().zip(&self.checks) {
            health.passed |= check.bit() * u8::from(state.is_passing());
            health.demoted |= check.bit() * u8::from(state.is_demoted);
        }
        health
    }

    /// The worst failure that is not normal for this network: a gateway may ignore all requests.
    pub(crate) fn failed_check(&self) -> Option<HealthCheck> {
        HealthCheck::VARIANTS.iter().copied().rfind(|check| {
            let state = self.check(*check);
            let misses = state.samples.misses_in_a_row();
            let is_lasting = misses >= REPORTED_GATEWAY_MISSES + 4 * state.samples.gaps(63).saturating_sub(1);
            match check {
                _ if state.is_demoted => misses > 0,
                HealthCheck::PacketLoss | HealthCheck::IpForward => misses > 0,
                HealthCheck::Firewall => misses > 1,
                HealthCheck::Gateway => is_lasting && state.has_ever_passed && self.gateway().is_some(),
                HealthCheck::Link => is_lasting && state.has_ever_passed,
            }
        })
    }

    /// Whether the link passes short packets, and loses long ones.
    pub(crate) fn loses_long_frames(&self) -> bool {
        self.loses_long_frames && !self.check(HealthCheck::PacketLoss).is_failing()
    }
}
