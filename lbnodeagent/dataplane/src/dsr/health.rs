//! Decides from probes and real connections whether forwarding works on this network. The caller passes in the time.
//!
//! The kernel's rules already protect individual connections (see `rules`). This module decides when the whole node
//! stops forwarding, and when it tries again. It uses these terms:
//!
//! - A *hop* is the path to one peer over one link, in one IP family.
//! - A client is *rescued* if its forwarded SYNs get no reply and this node serves the connection instead.
//! - A *sample* is a connection that is picked at random and forwarded to test an unproven hop.
//! - During a *pause*, the node forwards no new connections in Auto mode.
//! - An *early retry* resumes forwarding after `EARLY_RETRY_DELAY`, instead of after several minutes.
//! - During a *hold-down*, VIPs with the `Local` policy are kept on nodes with Pods, so that they don't depend on DSR.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use crds::Family;
use decisions::{Uptime, backoff_delay};

use super::client_retry::{ClientRetry, EARLY_RETRY_DELAY, RETRY_PROBATION};
use super::counters::{CounterValues, FlowCounter};
use super::peers::DsrPeer;
use super::sets::COUNTED_CLIENT_TIMEOUT;

/// The interval between probe rounds. Each round probes up to [`PROBES_PER_ROUND`] of the working paths, and uses the
/// next VIP as its target.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(3);
const PROBES_PER_ROUND: usize = 4;
/// The path to a peer counts as failed after this many consecutive missed probes. One miss isn't enough, because the
/// peer may still be writing its DSR table.
pub(super) const MAX_MISSED_PROBES: u32 = 3;
/// The shortest and the longest time between probes of a failed path.
const MIN_PROBE_BACKOFF: Duration = Duration::from_secs(2);
const MAX_PROBE_BACKOFF: Duration = Duration::from_mins(1);
/// How long VIPs with the `Local` policy are still kept on nodes with Pods after a failed path has recovered.
const PROBE_HOLD_DOWN: Duration = Duration::from_secs(30);
/// How long VIPs with the `Local` policy are kept on nodes with Pods after real connections have failed. If forwarding
/// is paused, this period starts when the pause ends.
const CONNECTION_HOLD_DOWN: Duration = Duration::from_mins(10);
/// How long forwarding is paused after real connections have failed, unless the pause qualifies for an early retry. The
/// pause doubles with each further failure.
const MIN_DSR_PAUSE: Duration = Duration::from_mins(5);
const MAX_DSR_PAUSE: Duration = Duration::from_hours(6);
/// The maximum number of times that forwarding may resume early after a failure. The count is reset once
/// [`CONNECTION_HOLD_DOWN`] passes without a failure. The limit is needed because a permanent fault looks like a series
/// of short faults if the affected clients come in waves.
const MAX_EARLY_RETRIES: u8 = 2;
/// The number of completed connections that cancel out one failed connection.
const FAILURE_WEIGHT: i64 = 8;
/// The bounds of a [`FailureScore`]. Earlier successes can offset at most five failures, and three further failures
/// reach the maximum, at which DSR counts as failing.
const MIN_FAILURE_SCORE: i64 = -5 * FAILURE_WEIGHT;
const MAX_FAILURE_SCORE: i64 = 3 * FAILURE_WEIGHT;
/// How long rescues (connections served locally after forwarding failed) are remembered after the latest one. This is
/// less than half of [`COUNTED_CLIENT_TIMEOUT`], so that one client's rescues never accumulate, even if the client is
/// dual-stack.
const RESCUE_MEMORY: Duration = Duration::from_secs(COUNTED_CLIENT_TIMEOUT.as_secs() * 2 / 5);
/// The sampled connections are evaluated only once at least this many are expected to have completed. The expectation
/// is based on the completion rate of the connections that this node serves itself.
const MIN_EXPECTED_SAMPLES: u64 = 5;
/// Sampled connections are discarded if they give no clear result within this time.
const SAMPLE_WINDOW: Duration = Duration::from_mins(10);
/// Connections that fail within this time before or after a node's demotion are blamed on that node, not on forwarding.
const EXCUSED_PERIOD: Duration = Duration::from_secs(15);

/// The path to a peer over one link, in one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerHop {
    /// The index of the link.
    pub link: u32,
    /// The number that identifies the peer in the DSR table.
    pub peer: u32,
    /// The IP family of the forwarded packets.
    pub family: Family,
}

impl PeerHop {
    pub const fn new(link: u32, peer: &DsrPeer, family: Family) -> Self {
        let peer = peer.number;
        Self { link, peer, family }
    }
}

/// A probe that tests the path to a peer by sending packets that are addressed to a VIP and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HopProbe {
    pub hop: PeerHop,
    /// The VIP and port to which the probe's packets are addressed.
    pub target: SocketAddr,
}

/// Why a probe has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeFault {
    /// No packet came back.
    Dropped,
    /// The probe's SYN came back, but its ACK did not.
    StatefulFirewall,
    /// The packets came back, but the network had changed their DSCP.
    DscpRewritten,
    /// Only the small packet came back through the tunnel.
    LargePacketDropped,
}

/// Why a node has stopped forwarding new connections in Auto mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DsrFailure {
    /// Probes of the path to a peer are failing.
    HopProbe(HopProbe, ProbeFault),
    /// Forwarded connections complete much less often than those that this node serves itself.
    Connections,
}

#[derive(Debug, Default)]
struct HopProbeState {
    /// The number of consecutive missed probes. `last_miss` has the target and the fault of the latest one.
    misses: u32,
    last_miss: Option<(SocketAddr, ProbeFault)>,
    /// When the path was last probed. `None` requests an immediate probe.
    probed_at: Option<Uptime>,
    has_passed: bool,
}

impl HopProbeState {
    fn fault(&self) -> Option<(SocketAddr, ProbeFault)> {
        self.last_miss.filter(|_| self.misses >= MAX_MISSED_PROBES)
    }

    /// Whether the path must be probed without waiting for a regular round. That is the case if `probed_at` is `None`,
    /// or if the last probe was missed and the backoff has elapsed.
    fn needs_probe_now(&self, now: Uptime) -> bool {
        let backoff = match self.misses.checked_sub(MAX_MISSED_PROBES) {
            Some(failures) => backoff_delay(MIN_PROBE_BACKOFF, MAX_PROBE_BACKOFF, failures),
            None => Duration::ZERO,
        };
        self.probed_at
            .is_none_or(|probed_at| !self.has_passed && now >= probed_at + backoff)
    }
}

/// A running sum in which failures count up and successes count down. It detects a sustained rise in the failure ratio
/// at any connection rate.
#[derive(Debug, Default)]
struct FailureScore(i64);

impl FailureScore {
    /// Adds to the score. Returns true, and resets the score, if there are too many failures.
    fn record(&mut self, failures: u64, successes: u64) -> bool {
        let to_score = |to_score: u64| i64::from(u32::try_from(to_score).unwrap_or(u32::MAX));
        self.0 = (self.0 + FAILURE_WEIGHT * to_score(failures) - to_score(successes)).max(MIN_FAILURE_SCORE);

        let is_exceeded = self.0 >= MAX_FAILURE_SCORE;
        if is_exceeded {
            self.0 = 0;
        }
        is_exceeded
    }

    fn forget_failures(&mut self) {
        self.0 = self.0.min(0);
    }

    const fn has_full_credit(&self) -> bool {
        self.0 == MIN_FAILURE_SCORE
    }
}

/// Detects DSR failures on unproven paths by comparing two groups of connections. The kernel forwards a random
/// *sample*, and this node serves the rest, which are called *held*. A SYN flood causes no false alarm, because it
/// lowers the completion rate of both groups equally.
#[derive(Debug, Default)]
struct ConnectionSamples {
    since: Uptime,
    totals: CounterValues,
}

impl ConnectionSamples {
    /// Adds an interval's counters. Returns true if the sampled connections complete much less often than those that
    /// this node serves itself. Counting restarts after each conclusive result.
    fn record(&mut self, now: Uptime, counts: &CounterValues) -> bool {
        // Read the totals before adding `counts`. The newest connections may still complete, so they are only evaluated
        // in the next call.
        let [sampled, held] = [FlowCounter::Sampled, FlowCounter::Held].map(|counter| self.totals.get(counter));
        let held_completed = self.totals.get(FlowCounter::HeldCompleted);
        self.totals = self.totals.iter().chain(counts.iter()).collect();
        let sampled = sampled.saturating_sub(self.totals.get(FlowCounter::SampledDelivered));
        let expected = sampled.saturating_mul(held_completed) / held.max(1);
        let completed = self.totals.get(FlowCounter::SampledCompleted);

        let is_failing = expected >= MIN_EXPECTED_SAMPLES && completed <= expected / 4;
        let is_working = expected >= MIN_EXPECTED_SAMPLES && completed >= expected / 2;
        if is_failing || is_working || now >= self.since + SAMPLE_WINDOW {
            self.restart(now);
        }
        is_failing
    }

    fn restart(&mut self, now: Uptime) {
        (self.since, self.totals) = (now, CounterValues::default());
    }
}

/// Evidence from probes and connections on whether forwarding works on this node.
#[derive(Debug, Default)]
pub(crate) struct DsrHealth {
    hops: BTreeMap<PeerHop, HopProbeState>,
    next_round: Uptime,
    /// The failure score for rescued clients, which this node served itself after their forwarded SYNs got no reply.
    rescued: FailureScore,
    last_rescue_at: Uptime,
    /// The failure score for retransmitted SYNs that this node cannot serve itself. Any client can send these SYNs
    /// deliberately, so this score never pauses forwarding. It only moves VIPs with the `Local` policy to nodes with
    /// Pods.
    unanswered: FailureScore,
    samples: ConnectionSamples,
    /// How long forwarding was last paused after failed connections, not counting pauses that ended with an early
    /// retry.
    pause: Duration,
    paused_until: Option<Uptime>,
    /// Whether forwarding has worked since the last pause. If so, the next pause may end with an early retry.
    has_worked: bool,
    /// When forwarding resumed after the last pause, or when it will resume if it is still paused.
    resumed_at: Uptime,
    /// The number of recent pauses that were cut short by an early retry.
    short_pauses: u8,
    client_retry: ClientRetry,
    /// The number of recent early retries for clients that this node had to serve after forwarding failed. Retries
    /// after an incomplete sampled connection don't count, because port scans also leave connections incomplete.
    rescue_retries: u8,
    has_rescue_since_retry: bool,
    /// The end of the hold-down, during which VIPs with the `Local` policy are kept on nodes with Pods.
    held_down_until: Option<Uptime>,
    held_down_since: Uptime,
    /// Connections that fail before this time aren't blamed on DSR.
    excused_until: Uptime,
}

impl DsrHealth {
    pub(super) fn retain_hops(&mut self, hops: &BTreeSet<PeerHop>) {
        self.hops.retain(|hop, _| hops.contains(hop));
    }

    /// Selects the paths in `candidates` that are due for a probe. If a path missed its last probe, that probe's target
    /// is returned with it, because the fault may affect only that target.
    pub(super) fn due_probes(
        &mut self,
        now: Uptime,
        candidates: &BTreeSet<PeerHop>,
    ) -> Vec<(PeerHop, Option<SocketAddr>)> {
        for hop in candidates {
            self.hops.entry(*hop).or_default();
        }
        let states = self.hops.iter().filter(|(hop, _)| candidates.contains(hop));
        let (mut due, mut others): (Vec<_>, Vec<_>) = states.partition(|(_, state)| state.needs_probe_now(now));

        if now >= self.next_round {
            self.next_round = now + PROBE_INTERVAL;
            others.retain(|(_, state)| state.has_passed);
            others.sort_by_key(|(_, state)| state.probed_at);
            due.extend(others.into_iter().take(PROBES_PER_ROUND));
        }

        let with_target = |(hop, state): (&PeerHop, &HopProbeState)| (*hop, state.last_miss.map(|(target, _)| target));
        due.into_iter().map(with_target).collect()
    }

    pub(super) fn record_probe(&mut self, now: Uptime, probe: HopProbe, result: Result<(), ProbeFault>) {
        let Some(state) = self.hops.get_mut(&probe.hop) else {
            return;
        };
        let had_passed = state.has_passed;
        let had_failed = state.fault().is_some();
        *state = HopProbeState {
            misses: result.map_or(state.misses.saturating_add(1), |()| 0),
            last_miss: result.err().map(|fault| (probe.target, fault)),
            probed_at: Some(now),
            has_passed: result.is_ok(),
        };

        if had_failed && result.is_ok() {
            // The path's fault explains the connections that failed before the probes detected it. Now that the path
            // works again, end the pause that those failures caused.
            self.paused_until = None;
            self.hold_down(now + PROBE_HOLD_DOWN);
        }
        // Whatever broke or repaired this path usually affects all paths. Immediately probe every path whose last
        // result differs from this one.
        if (had_passed && result.is_err()) || (had_failed && result.is_ok()) {
            for state in self.hops.values_mut() {
                state.probed_at.take_if(|_| state.has_passed != result.is_ok());
            }
        }
    }

    /// Records what the kernel has counted since the last call, and ends pauses that are over.
    pub(super) fn record_counts(&mut self, now: Uptime, counts: &CounterValues) {
        self.paused_until.take_if(|until| *until <= now);
        if self.client_retry.begin_if_due(now) {
            // The same clients may now fail again, and each must still count only once.
            self.rescued.forget_failures();
            self.samples.restart(now);
            if std::mem::take(&mut self.has_rescue_since_retry) {
                self.rescue_retries = self.rescue_retries.saturating_add(1);
            }
        }
        if self.held_down_until.take_if(|until| *until <= now).is_some() {
            self.pause = Duration::ZERO;
        }

        if counts.get(FlowCounter::Rescued) + counts.get(FlowCounter::Unanswered) > 0 {
            self.next_round = now;
        }

        if now < self.excused_until {
            return;
        }
        if self.held_down_until.is_none() {
            self.held_down_since = now;
        }

        let completed = counts.get(FlowCounter::Completed);
        if self.unanswered.record(counts.get(FlowCounter::Unanswered), completed) {
            self.hold_down(now + CONNECTION_HOLD_DOWN);
        }

        if now >= self.last_rescue_at + RESCUE_MEMORY {
            self.rescued.forget_failures();
        }
        if now >= self.last_rescue_at + CONNECTION_HOLD_DOWN {
            self.rescue_retries = 0;
        }
        if counts.get(FlowCounter::Rescued) > 0 {
            self.last_rescue_at = now;
            self.has_rescue_since_retry = true;
        }

        let are_rescued = self.rescued.record(counts.get(FlowCounter::Rescued), completed);
        let do_samples_fail = self.samples.record(now, counts);
        if self.paused_until.is_some() {
            return;
        }

        let has_recovered = now >= self.resumed_at + RETRY_PROBATION && self.rescued.has_full_credit();
        self.has_worked |= completed > 0 && (!self.is_held_down() || has_recovered);
        let may_retry_clients = self.has_worked && self.rescue_retries < MAX_EARLY_RETRIES;
        self.client_retry.record(now, counts, may_retry_clients);
        if are_rescued || do_samples_fail {
            self.begin_pause(now);
        }
    }

    fn begin_pause(&mut self, now: Uptime) {
        if now >= self.resumed_at + CONNECTION_HOLD_DOWN {
            self.short_pauses = 0;
        }
        let has_early_retry = std::mem::take(&mut self.has_worked) && self.short_pauses < MAX_EARLY_RETRIES;
        if has_early_retry {
            self.short_pauses += 1;
        } else {
            self.pause = (2 * self.pause).clamp(MIN_DSR_PAUSE, MAX_DSR_PAUSE);
        }

        self.resumed_at = now + if has_early_retry { EARLY_RETRY_DELAY } else { self.pause };
        self.paused_until = Some(self.resumed_at);
        self.client_retry.reschedule(has_early_retry.then_some(self.resumed_at));
        self.hold_down(self.resumed_at + CONNECTION_HOLD_DOWN);
    }

    /// Records that forwarded connections have completed under the previous agent.
    pub(super) const fn record_earlier_success(&mut self) {
        self.has_worked = true;
    }

    /// How many times forwarding has been resumed early for clients whose connections failed.
    pub(super) const fn client_retries(&self) -> u64 {
        self.client_retry.count
    }

    pub(super) fn excuse_failures(&mut self, now: Uptime) {
        if now < self.held_down_since + EXCUSED_PERIOD {
            *self = Self {
                hops: std::mem::take(&mut self.hops),
                has_worked: self.has_worked,
                client_retry: std::mem::take(&mut self.client_retry),
                ..Self::default()
            };
        }
        self.excused_until = now + EXCUSED_PERIOD;
    }

    fn hold_down(&mut self, until: Uptime) {
        self.held_down_until = self.held_down_until.max(Some(until));
    }

    /// Why this node has stopped forwarding in Auto mode, if it has. A failed path counts only if `is_relevant` returns
    /// true for it.
    pub(super) fn failure(&self, is_relevant: impl Fn(&PeerHop) -> bool) -> Option<DsrFailure> {
        let first = self.faults().find(|(probe, _)| is_relevant(&probe.hop));
        let probe_failure = first.map(|(probe, fault)| DsrFailure::HopProbe(probe, fault));
        probe_failure.or(self.paused_until.map(|_| DsrFailure::Connections))
    }

    /// Whether VIPs with the Local policy must stay on nodes with Pods, because forwarding has failed recently.
    pub(super) const fn is_held_down(&self) -> bool {
        self.held_down_until.is_some()
    }

    /// The peer paths that passed their last probe.
    pub(super) fn verified_hops(&self) -> impl Iterator<Item = PeerHop> {
        let passed = self.hops.iter().filter(|(_, state)| state.has_passed);
        passed.map(|(hop, _)| *hop)
    }

    /// Returns the last probe of each failed path, together with its fault.
    pub(super) fn faults(&self) -> impl Iterator<Item = (HopProbe, ProbeFault)> {
        self.hops.iter().filter_map(|(hop, state)| {
            let (target, fault) = state.fault()?;
            Some((HopProbe { hop: *hop, target }, fault))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn hops(count: u32) -> BTreeSet<PeerHop> {
        let family = Family::V4;
        (1..=count).map(|peer| PeerHop { link: 2, peer, family }).collect()
    }

    /// [`DsrHealth`] in virtual time, with one check a second.
    #[derive(Default)]
    struct HealthFixture {
        health: DsrHealth,
        now: Uptime,
        probes: usize,
    }

    impl HealthFixture {
        fn run_probes(&mut self, seconds: u32, hops: &BTreeSet<PeerHop>, result: Result<(), ProbeFault>) {
            for _ in 0..seconds {
                for (hop, _) in self.health.due_probes(self.now, hops) {
                    let target = ([10, 0, 0, 9], 80).into();
                    self.health.record_probe(self.now, HopProbe { hop, target }, result);
                    self.probes += 1;
                }
                self.advance(1, &[]);
            }
        }

        fn advance(&mut self, seconds: u32, each_second: &[(FlowCounter, u64)]) {
            for _ in 0..seconds {
                self.now += SECOND;
                self.health
                    .record_counts(self.now, &each_second.iter().copied().collect());
            }
        }

        fn is_forwarding(&self) -> bool {
            self.health.failure(|_| true).is_none()
        }
    }

    #[test]
    fn hundred_hops_fail_fast_with_few_probes() {
        let (mut fixture, hops) = (HealthFixture::default(), hops(100));
        fixture.run_probes(1, &hops, Ok(()));
        assert_eq!(fixture.health.verified_hops().count(), 100);
        fixture.run_probes(60, &hops, Ok(()));
        assert!(fixture.probes <= 100 + 20 * PROBES_PER_ROUND, "{}", fixture.probes);

        fixture.run_probes(6, &hops, Err(ProbeFault::Dropped));
        assert!(!fixture.is_forwarding() && fixture.health.verified_hops().count() == 0);

        fixture.run_probes(600, &hops, Err(ProbeFault::Dropped));
        fixture.probes = 0;
        fixture.run_probes(600, &hops, Err(ProbeFault::Dropped));
        assert!(fixture.probes <= 100 * 11, "{}", fixture.probes);

        fixture.run_probes(62, &hops, Ok(()));
        assert!(fixture.is_forwarding() && fixture.health.verified_hops().count() == 100);
    }

    #[test]
    fn probe_recovery_ends_forwarding_pause() {
        let (mut fixture, hops) = (HealthFixture::default(), hops(2));
        fixture.run_probes(1, &hops, Ok(()));
        fixture.advance(1, &[(FlowCounter::Rescued, 10)]);
        fixture.run_probes(3, &hops, Err(ProbeFault::Dropped));
        assert!(matches!(
            fixture.health.failure(|_| true),
            Some(DsrFailure::HopProbe(..))
        ));

        fixture.run_probes(3, &hops, Ok(()));
        assert!(fixture.is_forwarding());
    }

    #[test]
    fn single_lost_probe_pauses_only_its_hop() {
        let (mut fixture, hops) = (HealthFixture::default(), hops(1));
        fixture.run_probes(3, &hops, Ok(()));
        fixture.run_probes(1, &hops, Err(ProbeFault::Dropped));
        assert!(fixture.is_forwarding() && fixture.health.verified_hops().count() == 0);

        fixture.run_probes(1, &hops, Ok(()));
        assert!(fixture.health.verified_hops().count() == 1 && !fixture.health.is_held_down());
    }

    #[test]
    fn only_real_failures_stop_forwarding() {
        use FlowCounter::{Completed, Held, HeldCompleted, Rescued, Sampled, SampledCompleted, Unanswered};

        let rows: [(&str, &[_], bool); 7] = [
            (
                "clients lose 5 % of their packets",
                &[(Completed, 95), (Rescued, 5)],
                true,
            ),
            ("a SYN flood", &[(Held, 70_000), (Sampled, 10_000)], true),
            (
                "a SYN flood beside real clients",
                &[
                    (Held, 70_000),
                    (HeldCompleted, 7),
                    (Sampled, 10_000),
                    (SampledCompleted, 1),
                ],
                true,
            ),
            ("a flood of repeated SYNs", &[(Unanswered, 10_000)], true),
            (
                "one of three peers gets no SYN",
                &[(Completed, 20), (Rescued, 10)],
                false,
            ),
            ("a quiet Service whose peers get no SYN", &[(Rescued, 1)], false),
            (
                "a firewall drops the client's ACK",
                &[(Held, 14), (HeldCompleted, 14), (Sampled, 2)],
                false,
            ),
        ];

        for (name, each_second, expected) in rows {
            let mut fixture = HealthFixture::default();
            fixture.advance(60, &[(Completed, 100)]);
            fixture.advance(if expected { 3_600 } else { 9 }, each_second);
            assert_eq!(fixture.is_forwarding(), expected, "{name}");
        }
    }

    #[test]
    fn single_client_never_stops_forwarding() {
        let period = u32::try_from(COUNTED_CLIENT_TIMEOUT.as_secs()).unwrap();
        // `offset` is the time in seconds between a failure of the client's IPv4 address and a failure of its IPv6
        // address.
        for offset in 1..period {
            let mut fixture = HealthFixture::default();
            for gap in [offset, period - offset].repeat(5) {
                fixture.advance(1, &[(FlowCounter::Rescued, 1)]);
                assert!(fixture.is_forwarding(), "{offset}");
                fixture.advance(gap - 1, &[]);
            }
        }
    }

    /// A fixture in which forwarding has worked for a minute.
    fn working_fixture() -> HealthFixture {
        let mut fixture = HealthFixture::default();
        fixture.advance(60, &[(FlowCounter::Completed, 100)]);
        fixture
    }

    /// Simulates failures for many clients, and returns how many seconds forwarding then pauses.
    fn measure_pause(fixture: &mut HealthFixture) -> usize {
        fixture.advance(1, &[(FlowCounter::Rescued, 100)]);
        let pause = std::iter::from_fn(|| (!fixture.is_forwarding()).then(|| fixture.advance(1, &[])));
        pause.count()
    }

    #[test]
    fn broken_network_gets_one_early_retry() {
        let mut fixture = working_fixture();
        for (seconds, retries) in [(20, 1), (300, 1), (600, 1), (1_200, 1)] {
            assert_eq!(measure_pause(&mut fixture), seconds);
            assert_eq!(fixture.health.client_retries(), retries);
            assert!(fixture.health.is_held_down());
            // Some peers or clients still work.
            fixture.advance(3, &[(FlowCounter::Completed, 100)]);
        }
    }

    #[test]
    fn recurring_fault_gets_two_early_retries_per_hold_down() {
        let mut fixture = working_fixture();
        for _ in 0..2 {
            for seconds in [20, 20, 300, 600] {
                assert_eq!(measure_pause(&mut fixture), seconds);
                fixture.advance(61, &[(FlowCounter::Completed, 10)]);
            }
            fixture.advance(540, &[(FlowCounter::Completed, 10)]);
        }
    }

    #[test]
    fn each_isolated_fault_gets_an_early_retry() {
        // Unanswered SYNs, as from banned clients, keep extending the hold-down.
        for unanswered in [0, 5] {
            let mut fixture = working_fixture();
            for retries in 1..5 {
                assert_eq!(measure_pause(&mut fixture), 20);
                assert_eq!(fixture.health.client_retries(), retries);
                fixture.advance(
                    601,
                    &[(FlowCounter::Completed, 10), (FlowCounter::Unanswered, unanswered)],
                );
            }
        }
    }

    #[test]
    fn returning_client_gets_two_early_retries() {
        let mut fixture = working_fixture();
        for (gap, retries) in [(90, 1), (90, 2), (360, 2), (601, 2), (90, 3), (90, 4)] {
            fixture.advance(1, &[(FlowCounter::Rescued, 1)]);
            fixture.advance(gap, &[(FlowCounter::Completed, 10)]);
            assert_eq!(fixture.health.client_retries(), retries);
        }
        assert_eq!(measure_pause(&mut fixture), 20, "the node has its own retries");
    }

    #[test]
    fn failing_client_gets_one_early_retry_without_stopping_forwarding() {
        for failure in [FlowCounter::Rescued, FlowCounter::Sampled] {
            let mut fixture = HealthFixture::default();
            fixture.advance(1, &[(FlowCounter::Completed, 1)]);
            // Both of the client's addresses fail whenever the kernel forwards their connections again.
            for gap in [21, 300, 300, 300] {
                fixture.advance(1, &[(failure, 2)]);
                fixture.advance(gap, &[]);
                assert!(fixture.is_forwarding(), "{failure:?}");
                assert_eq!(fixture.health.client_retries(), 1, "{failure:?}");
            }
        }
    }

    #[test]
    fn samples_for_a_slow_pod_are_no_evidence() {
        use FlowCounter::{Held, HeldCompleted, Sampled, SampledDelivered};

        let mut fixture = working_fixture();
        fixture.advance(
            60,
            &[(Held, 70), (HeldCompleted, 70), (Sampled, 10), (SampledDelivered, 10)],
        );
        assert!(!fixture.health.is_held_down());
        assert_eq!(fixture.health.client_retries(), 0);
    }

    #[test]
    fn pauses_double_until_forwarding_works() {
        let mut fixture = HealthFixture::default();
        for minutes in [5, 10, 20] {
            fixture.advance(1, &[(FlowCounter::Rescued, 10)]);
            fixture.advance(minutes * 60 - 1, &[]);
            assert!(!fixture.is_forwarding());
            fixture.advance(1, &[]);
            assert!(fixture.is_forwarding() && fixture.health.is_held_down());
        }

        fixture.advance(600, &[(FlowCounter::Completed, 1)]);
        assert!(!fixture.health.is_held_down());
        fixture.advance(1, &[(FlowCounter::Unanswered, 10)]);
        assert!(fixture.is_forwarding() && fixture.health.is_held_down());
    }
}
