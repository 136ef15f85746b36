//! Runs the health checks for one subnet. This module doesn't read a clock: callers pass in the time.

use std::time::Duration;

use decisions::Uptime;
use decisions::placement::health::{HealthCheck, SubnetHealth};
use strum::VariantArray;

use super::check::Check;
use super::loss_monitor::{EchoPeer, LossMonitor, LossVerdict};
use super::round::{EchoRequest, HealthReadings, NeighborRequest};

/// The minimum time between a node's ARP requests, across all of its subnets. It is also the timeout for a reply.
pub const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// A gateway counts as silent after this many consecutive missed requests. A router that rate-limits ARP rarely drops
/// this many in a row.
const MAX_GATEWAY_MISSES: u32 = 7;
/// If no other node passes the link or gateway check, this node only reports its own failure after this many
/// consecutive misses.
const REPORTED_GATEWAY_MISSES: u32 = 12;
/// Each earlier outage raises that threshold by this many misses, because a gateway that often skips replies has
/// probably not failed.
const EXTRA_MISSES_PER_OUTAGE: u32 = 4;
/// Earlier outages count if they began within this many requests, which is the whole history.
const OUTAGE_WINDOW: u32 = 63;
/// A gateway counts as steady if it answered this many of the last 32 requests. After a long outage, that takes at
/// least 12 s, which is enough to probe every suspect node again.
const STEADY_GATEWAY_ANSWERS: u32 = 24;
/// A link that carries more bytes per second than this may be saturated. This is 80% of a 10 Mbit/s link.
const BUSY_RATE: u128 = 1_000_000;
/// How long a link still counts as busy after its traffic has dropped. Losses from the busy period can stay in the
/// probe history for this long.
const BUSY_MEMORY: Duration = Duration::from_secs(16);

/// A subnet's configuration, which only changes in a full sync.
#[derive(Clone, Debug, Default)]
pub struct SubnetSetup {
    pub link: u32,
    pub interface: String,
    /// The size of long probes, including the IP header. It never exceeds the link's MTU, because even a healthy
    /// network may drop fragments.
    pub long_probe_len: u32,
    pub gateways: Vec<NeighborRequest>,
    /// A broadcast ARP probe that shows peers that this node is on the link. It is needed if some nodes have no IP in
    /// the subnet, and so can't exchange heartbeats there.
    pub beacon: Option<NeighborRequest>,
    /// Whether the link carries the gossip, and therefore also the traffic between Pods.
    pub is_node_network: bool,
    pub holds_vip: bool,
}

/// The state of a subnet in the current round, from the peers and from the kernel.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools)] // The fields are independent.
pub struct SubnetFacts {
    /// A bit mask of the checks that at least one other node passes.
    pub witnessed: u8,
    /// The number of other members in the subnet, and how many of them pass the gateway check.
    pub peer_count: usize,
    pub gateway_witnesses: usize,
    /// The number of failure detector targets that are silent, across all links.
    pub silent_targets: usize,
    /// Whether a peer's agent answers probes in this subnet although it isn't a gossip member.
    pub is_gossip_split: bool,
    /// Whether heartbeats or gossip arrive on this subnet's link.
    pub has_peer_traffic: bool,
    pub needs_beacon: bool,
    /// Whether to keep sending requests to a gateway that has stopped replying.
    pub retries_gateway: bool,
    /// Whether the node has no route to any router.
    pub lacks_route: bool,
    /// Whether a missing route counts as a fault once half of the nodes have a working gateway. Otherwise, it takes a
    /// majority. This is false for IPv6 unless the IPv4 route is missing too, because nodes often pick up an IPv6
    /// default route by accident.
    pub is_half_enough: bool,
    pub is_forwarding: bool,
    pub is_firewall_open: Option<bool>,
    /// The number of rounds within which each peer sends at least one beacon, if it sends any. A beacon is a broadcast
    /// ARP probe that shows that the peer is on the link.
    pub beacon_rounds: u64,
}

#[derive(Debug, Default)]
pub struct SubnetMonitor {
    pub setup: SubnetSetup,
    pub facts: SubnetFacts,
    /// Set if other nodes were already serving the subnet when this node joined it. This node then ranks below them
    /// until its link is proven to work.
    is_on_probation: bool,
    rounds: u64,
    /// The highest [`SubnetFacts::peer_count`] so far.
    max_peer_count: usize,
    /// Indexed by [`HealthCheck`].
    checks: [Check; HealthCheck::VARIANTS.len()],
    loses_long_frames: bool,
    losses: LossMonitor,
    /// When the outstanding gateway request was sent, if there is one.
    gateway_asked_at: Option<Uptime>,
    /// Selects the gateway to probe. It is incremented after each miss, so that the gateways are tried in turn.
    gateway_index: usize,
    /// When the gateway last replied.
    gateway_seen_at: Uptime,
    /// Gateway requests are urgent until this round, because a peer has just failed or lost its gateway. This node's
    /// own result must be up to date, because the peer may demote itself based on that result, or VIPs may move here.
    in_doubt_until: u64,
    /// A peer counts as recently failed until this round. During that time, one missed gateway request is enough to
    /// demote this node.
    peer_lost_until: u64,
    /// The rounds in which the last gateway request and the last beacon were sent.
    asked_in: [u64; 2],
    heard_in: Option<u64>,
    traffic: Option<(Uptime, u64)>,
    busy_until: Uptime,
}

/// A request that is ready to be sent. Only one request per IP family is sent in each round.
#[derive(Clone, Copy, Debug)]
pub struct WaitingRequest {
    pub request: NeighborRequest,
    pub waited_rounds: u64,
    /// Whether the reply could change the result of a check.
    pub is_urgent: bool,
}

impl SubnetMonitor {
    pub fn new(setup: SubnetSetup, is_on_probation: bool) -> Self {
        Self {
            setup,
            is_on_probation,
            ..Self::default()
        }
    }

    pub const fn rounds(&self) -> u64 {
        self.rounds
    }

    #[expect(clippy::indexing_slicing, reason = "there is one for each variant")]
    fn check(&self, check: HealthCheck) -> &Check {
        &self.checks[check as usize]
    }

    /// The gateway, if it has answered any of the last 32 requests.
    pub fn known_gateway(&self) -> Option<NeighborRequest> {
        self.gateway()
            .filter(|_| self.check(HealthCheck::Gateway).samples.answers(32) > 0)
    }

    pub fn gateway(&self) -> Option<NeighborRequest> {
        let gateways = &self.setup.gateways;
        gateways.get(self.gateway_index.checked_rem(gateways.len())?).copied()
    }

    /// Whether the gateway has replied recently, and has answered most of the last 32 requests.
    pub fn is_gateway_steady(&self) -> bool {
        let samples = self.check(HealthCheck::Gateway).samples;
        samples.answers(4) > 0 && samples.answers(32) >= STEADY_GATEWAY_ANSWERS
    }

    fn is_gateway_silent(&self) -> bool {
        self.check(HealthCheck::Gateway).samples.misses_in_a_row() >= MAX_GATEWAY_MISSES
    }

    /// Returns the requests that this subnet needs: one for the gateway, and a broadcast that shows peers that this
    /// node is on the link. A silent or unreliable gateway is asked at most every second round.
    pub fn waiting_requests(&self) -> impl Iterator<Item = WaitingRequest> + use<> {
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

    pub fn record_request(&mut self, now: Uptime, request: NeighborRequest) {
        let [gateway, beacon] = &mut self.asked_in;
        if self.setup.beacon == Some(request) {
            *beacon = self.rounds;
        } else {
            (*gateway, self.gateway_asked_at) = (self.rounds, Some(now));
        }
    }

    /// Returns the echo probes for this round. A subnet with recent losses is probed in every round, and the other
    /// subnets take turns.
    pub fn plan_echoes(&mut self, peers: impl FnOnce() -> Vec<EchoPeer>, is_turn: bool) -> Vec<EchoRequest> {
        if is_turn || self.losses.is_unsettled() {
            return self.losses.plan_round(peers(), self.setup.long_probe_len);
        }
        Vec::new()
    }

    pub fn reads_traffic(&self) -> bool {
        self.losses.is_unsettled()
    }

    /// Discards the current round, so that its gateway request counts as neither answered nor missed.
    pub const fn skip_round(&mut self) {
        self.gateway_asked_at = None;
    }

    /// Updates all checks with the results of a round. If the gateway replies again after missing requests, returns the
    /// time of its last reply before the outage.
    pub fn record_round(&mut self, now: Uptime, facts: SubnetFacts, readings: &HealthReadings) -> Option<Uptime> {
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
        // Clients can saturate a link, so losses on a busy link must not move VIPs.
        let may_be_full = now < self.busy_until && !self.check(HealthCheck::PacketLoss).is_passing();
        let host_failures = if self.is_on_probation { 1 } else { 4 };
        // If a peer has just gone silent, this node may be the one that is cut off, and may have taken VIPs from a
        // healthy node. One missed gateway request is then enough for a demotion.
        let is_after_peer_loss =
            self.rounds < self.peer_lost_until && !self.check(HealthCheck::Gateway).is_unreliable();
        let gateway_misses = if is_after_peer_loss { 1 } else { MAX_GATEWAY_MISSES };

        // The sample is `None` if the check doesn't apply, and `Some(None)` if it has no result in this round.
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

    /// Returns whether the packet loss check passes. If the gateway answers every request, any losses are blamed on the
    /// peers' links.
    fn sample_loss(&self) -> Option<bool> {
        let gateway = self.check(HealthCheck::Gateway);
        match self.losses.short_verdict(gateway.is_unreliable()) {
            LossVerdict::Sound => Some(true),
            LossVerdict::Lossy => Some(gateway.is_passing() && gateway.samples.misses(32) == 0),
            LossVerdict::Unclear => None,
        }
    }

    /// Whether enough nodes have a gateway that this node is expected to have one too. It takes a majority, or half of
    /// the nodes if `is_half_enough` is set. The half is based on the largest number of peers seen so far, so that a
    /// node failure can't turn a single node into half of the cluster.
    const fn is_gateway_usual(&self) -> bool {
        let facts = &self.facts;
        let is_majority = 2 * facts.gateway_witnesses > facts.peer_count + 1;
        let is_half = 2 * facts.gateway_witnesses > self.max_peer_count;
        is_majority || (is_half && facts.is_half_enough)
    }

    /// Whether the gateway check is failing because the node has no route to a router.
    pub fn has_lost_route(&self) -> bool {
        self.gateway().is_none() && self.check(HealthCheck::Gateway).is_failing()
    }

    /// Returns this round's sample for the gateway check. A node without a gateway only fails the check if it has no
    /// route to any router, and is expected to have one. That is the case if it used to reach a gateway, or if enough
    /// other nodes do.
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

    /// Whether another node passes `check`. A peer that answers probes but isn't in the gossip can't report its
    /// results, so it is assumed to reach the gateway. If that assumption is wrong, the peer demotes itself too, and
    /// the ranking is unchanged.
    fn has_witness(&self, check: HealthCheck) -> bool {
        self.facts.witnessed & check.bit() != 0
            || (check == HealthCheck::Gateway && self.facts.is_gossip_split && self.check(check).has_ever_passed)
    }

    /// Whether another node passes a check that this node has never passed. Only the link check and the gateway check
    /// count, and the gateway check only if this node has a gateway or is failing that check. The result is also true
    /// before the first round.
    fn is_unproven(&self) -> bool {
        let has_gateway = self.gateway().is_some() || self.check(HealthCheck::Gateway).is_failing();
        let is_unproven = |check| self.has_witness(check) && !self.check(check).has_ever_passed;
        self.rounds == 0 || is_unproven(HealthCheck::Link) || (has_gateway && is_unproven(HealthCheck::Gateway))
    }

    pub fn health(&self) -> SubnetHealth {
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

    /// Returns the most severe failure that should be reported. A link or gateway check that has never passed is
    /// reported only if it demotes the node, because some gateways ignore all requests.
    pub fn failed_check(&self) -> Option<HealthCheck> {
        HealthCheck::VARIANTS.iter().copied().rfind(|check| {
            let state = self.check(*check);
            let misses = state.samples.misses_in_a_row();
            // The latest gap is the current outage.
            let earlier_outages = state.samples.gaps(OUTAGE_WINDOW).saturating_sub(1);
            let is_lasting = misses >= REPORTED_GATEWAY_MISSES + EXTRA_MISSES_PER_OUTAGE * earlier_outages;
            match check {
                _ if state.is_demoted => misses > 0,
                HealthCheck::PacketLoss | HealthCheck::IpForward => misses > 0,
                HealthCheck::Firewall => misses > 1,
                HealthCheck::Gateway => is_lasting && state.has_ever_passed && self.gateway().is_some(),
                HealthCheck::Link => is_lasting && state.has_ever_passed,
            }
        })
    }

    /// Whether the link loses full-size frames although it delivers short ones.
    pub fn loses_long_frames(&self) -> bool {
        self.loses_long_frames && !self.check(HealthCheck::PacketLoss).is_failing()
    }
}
