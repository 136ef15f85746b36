//! The failure detector, which logs and the manual call the *standby watch*: a state machine on injected time.
//!
//! A few nodes probe each node over each of its subnets (see `probe_assignment`). All other nodes check it after an
//! alert. There is one monitor for each node, local link and remote address, however many VIPs they share: a node can
//! lose IPv4 and keep IPv6, or lose one of several subnets. This module has no clock and no socket. Times are durations
//! since some start, packets to send are returned, and only `thread` does I/O.
//!
//! With [`ProbeMode::Continuous`]:
//!
//! - The target's agent sends a heartbeat every [`HEARTBEAT_INTERVAL`], or at the requested interval. Without a failure
//!   there is no other traffic.
//! - If a heartbeat is late, the target is *suspect*. Its agent and its kernel are probed every
//!   [`SUSPECT_PROBE_INTERVAL`], the kernel by ARP or neighbour solicitation. A kernel answers at once even if its CPUs
//!   are busy or the agent was killed. Its VIPs work then, so nothing has to move.
//! - If neither answers within the timeout, the target is silent. The timeout is 100 ms. It grows with the mean, the
//!   deviation and the worst of the gaps between answers.
//! - If this node lags because its CPUs are busy, it probes less often and decides later.
//! - Time in which this node did not run is subtracted from every silence. It is measured against
//!   [`FailureDetector::next_deadline`].
//! - Only three answers of the agent in a row end a silence: the kernel of a rebooted node answers before the node has
//!   any VIP.
//!
//! With [`ProbeMode::OnAlert`]:
//!
//! - The agent is probed once at the start, and then only after an alert.
//! - Nodes that probe a target continuously send an *alert* to all other members shortly before its timeout, and a
//!   second one at the timeout.
//! - Each receiver of an alert probes agent and kernel itself, at all addresses of the node. It waits for
//!   [`ALERT_CHECK_TIMEOUT`], or longer if its own targets answer irregularly. Successors start at once, other nodes
//!   after their [`ProbeConfig::alert_delay`].
//! - While a node is silent at one address, it is probed slowly at its other addresses.

mod counters;
mod heartbeat;
pub mod packet;
mod replay_window;
mod thread;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub use counters::DetectorCounters;
pub use decisions::placement::peer_state::*;
pub use heartbeat::IncomingProbe;
use heartbeat::{HeartbeatSender, answer_count};
pub use thread::{DetectorConfig, DetectorError, DetectorHandle, TargetTiming};

use crate::vips::neighbor::frame::Mac;

/// A UDP port.
pub const DETECTOR_PORT: u16 = 7935;

/// Applies while the targets are few enough for [`MAX_ANSWERS_PER_SECOND`].
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
pub(crate) const SUSPECT_PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// A heartbeat may be late by its interval divided by this, before the target is suspect.
const HEARTBEAT_SLACK_DIVISOR: u32 = 5;
/// Time for five unanswered probes, counting the one before the suspicion.
const SUSPICION_TIME: Duration = Duration::from_millis(40);
/// Limit for what irregular answers add to the timeout. Beyond that, gossip is as fast.
const MAX_EXTRA_TIMEOUT: Duration = Duration::from_millis(300);
/// Interval of probes to a silent node, to notice its return.
const SILENT_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Limit per family for all targets together, except suspect ones. With more than twenty targets the intervals grow and
/// detection becomes slower, but the traffic does not grow.
pub(crate) const MAX_ANSWERS_PER_SECOND: u32 = 400;
/// Time from the first alert until the target counts as silent.
const ALERT_LEAD_TIME: Duration = Duration::from_millis(25);
/// Least time for a node to answer after an alert: enough for three probes of either kind.
pub const ALERT_CHECK_TIMEOUT: Duration = Duration::from_millis(30);
/// Least time between an answer and the next alert.
const ALERT_COOLDOWN: Duration = Duration::from_millis(100);
/// Interval of probes to nodes with [`ProbeMode::Slow`].
const SLOW_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a recovered node is notified that its VIPs were taken over.
const TAKEOVER_NOTICE_INTERVAL: Duration = Duration::from_millis(100);
/// Smaller lags are the timer's granularity.
const TIMER_SLACK: Duration = Duration::from_millis(5);
/// If the detector lags because this node's CPUs are busy, heartbeats become rarer: their interval is this many times
/// the lag, up to [`MAX_LAG_INTERVAL`].
const LAG_INTERVAL_FACTOR: u32 = 8;
const MAX_LAG_INTERVAL: Duration = Duration::from_millis(400);
/// Answers in a row that end a silence.
const RECOVERY_ANSWERS: u32 = 3;
/// How long a recovered owner is notified that its VIPs were taken over. It is longer than the VIPs linger here, so
/// that the owner announces them while both nodes have them.
const TAKEOVER_NOTICE_PERIOD: Duration = Duration::from_millis(1500);
/// A silence that ends within this time was a false alarm: no real failure ends that fast.
const FALSE_ALARM_WINDOW: Duration = Duration::from_secs(1);
/// Answers to older probes are ignored.
const MAX_ANSWER_AGE: Duration = Duration::from_secs(1);

/// How often a node is probed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeMode {
    /// After an alert.
    OnAlert,
    /// Periodically as well, since gossip considers the node dead.
    Slow,
    /// All the time, on behalf of the other nodes.
    #[default]
    Continuous,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeConfig {
    pub neighbor_probe: Option<NeighborProbe>,
    pub mode: ProbeMode,
    /// This node takes over VIPs of the target, and notifies it when it recovers.
    pub is_successor: bool,
    /// Delay before this node checks the target after an alert, unless it is a successor.
    pub alert_delay: Duration,
}

/// All targets that a node probes.
pub type ProbeAssignment = BTreeMap<ProbeTarget, ProbeConfig>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutgoingMessage {
    /// To the agent.
    Probe {
        /// Name of the node; others ignore the probe.
        node: String,
        address: IpAddr,
        /// Sequence number of the answer; each further answer has the next one.
        sequence: u64,
        /// Interval of the answers; zero: one answer.
        answer_interval: Duration,
        /// This node has announced VIPs of the other one meanwhile.
        has_taken_over: bool,
    },
    /// To the kernel.
    KernelProbe { link: u32, neighbor_probe: NeighborProbe },
    /// To an agent that has probed this one.
    Answer {
        to: SocketAddr,
        /// The process that sent the probe.
        session: u64,
        sequence: u64,
    },
    /// Alert to all other members: a node does not answer.
    Alert {
        node: String,
        sequence: u64,
        /// Time since its last answer.
        silence: Duration,
    },
}

#[derive(Clone, Debug, Default)]
pub struct FailureDetector {
    /// Sorted by target. Indexes are valid until the next [`FailureDetector::set_targets`].
    monitors: Vec<(ProbeTarget, PeerMonitor)>,
    /// Indexes of monitors with pending work. Nearly always few.
    active: BTreeSet<usize>,
    /// By the node's id in packets.
    indexes_by_node: HashMap<[u8; 16], Vec<usize>>,
    /// By sequence number: the index of the monitor, and when the answer is due.
    pending_answers: BTreeMap<u64, (usize, Duration)>,
    /// Heartbeats for nodes that probe this one.
    heartbeats: HeartbeatSender,
    /// Sequence number of the last requested answer.
    sequence: u64,
    /// When [`FailureDetector::poll`] should be called next.
    poll_deadline: Option<Duration>,
    /// The greatest delay behind `poll_deadline` since the last poll.
    lag: Duration,
    mean_lag: Duration,
    timing: ProbeTiming,
    revision: u64,
    false_alarms: u64,
}

/// Intervals that all monitors use.
#[derive(Clone, Copy, Debug, Default)]
struct ProbeTiming {
    /// Time between heartbeats without lag.
    base_interval: Duration,
    interval: Duration,
    slow_interval: Duration,
    /// Time that a target has to answer after an alert.
    alert_timeout: Duration,
}

#[derive(Clone, Debug)]
struct PeerMonitor {
    neighbor_probe: Option<NeighborProbe>,
    mode: ProbeMode,
    is_successor: bool,
    alert_delay: Duration,
    /// The node is silent at another of its addresses.
    is_partly_silent: bool,
    /// The target answered before its mode became continuous.
    has_answered_before: bool,
    /// Start of the check after an alert, until the target answers or times out. May be in the future.
    check_started_at: Option<Duration>,
    /// How long the target had been silent for the alert's sender by then.
    silence_at_check: Duration,
    /// When the target last answered after an alert.
    alert_refuted_at: Option<Duration>,
    /// Alerts sent since the target's last answer.
    alerts_sent: u8,
    kernel_probed_at: Option<Duration>,
    state: PeerState,
    /// The state at the last poll.
    reported_state: PeerState,
    /// This and the next two times move forward by the time in which this node did not run.
    started_at: Duration,
    agent_seen_at: Option<Duration>,
    kernel_seen_at: Option<Duration>,
    probed_at: Option<Duration>,
    /// Sequence number of the last requested heartbeat.
    last_heartbeat: u64,
    next_probe_at: Duration,
    gaps: GapStats,
    answer_streak: u32,
    takeover_notice_until: Duration,
    /// The last answer before the target became silent.
    silent_since: Duration,
}

/// Statistics of the gaps between answers, in seconds.
#[derive(Clone, Copy, Debug, Default)]
struct GapStats {
    mean: f64,
    deviation: f64,
    /// The largest, slowly forgotten.
    worst: f64,
    /// Derived from the statistics above, like `timeout`.
    usual_max: Duration,
    timeout: Duration,
}

/// The timeout for a target whose answers are perfectly regular.
fn min_timeout(interval: Duration) -> Duration {
    min_suspicion_delay(interval) + SUSPICION_TIME
}

fn min_suspicion_delay(interval: Duration) -> Duration {
    interval + interval / HEARTBEAT_SLACK_DIVISOR
}

impl GapStats {
    fn record(&mut self, gap: Duration) {
        let gap = gap.as_secs_f64();
        if self.mean == 0.0 {
            self.mean = gap;
        }

        // RFC 6298 section 2.3, slower: a second's worth of answers rather than a window's.
        self.deviation += ((gap - self.mean).abs() - self.deviation) / 32.0;
        self.mean += (gap - self.mean) / 32.0;
        // Half is forgotten after some 350 answers, 18 s.
        self.worst = gap.max(self.worst * (1.0 - 1.0 / 512.0));

        // Read far more often than an answer comes in.
        let seconds = |seconds: f64| Duration::try_from_secs_f64(seconds).unwrap_or_default();
        self.usual_max = seconds(self.mean + 4.0 * self.deviation);
        self.timeout = seconds((self.mean + 6.0 * self.deviation).max(1.5 * self.worst));
    }

    /// The silence after which the target is suspect: a little longer than its usual gaps.
    fn suspicion_delay(&self, interval: Duration) -> Duration {
        let latest = self.silence_timeout(interval).saturating_sub(SUSPICION_TIME);
        self.usual_max.clamp(min_suspicion_delay(interval), latest)
    }

    fn silence_timeout(&self, interval: Duration) -> Duration {
        let minimum = min_timeout(interval);
        self.timeout.clamp(minimum, minimum + MAX_EXTRA_TIMEOUT)
    }
}

impl FailureDetector {
    /// Monitors of targets that stay keep their state.
    pub fn set_targets(&mut self, now: Duration, assignment: &ProbeAssignment) {
        self.revision += 1;
        let count = |targets: usize| u32::try_from(targets).unwrap_or(u32::MAX);
        let count_per_family = |mode: ProbeMode| {
            let targets = assignment.iter().filter(move |(_, config)| config.mode == mode);
            let v4 = targets.clone().filter(|(target, _)| target.address.is_ipv4()).count();
            count(v4.max(targets.count() - v4))
        };
        let answer_spacing = Duration::from_secs(1) / MAX_ANSWERS_PER_SECOND;
        self.timing.base_interval = HEARTBEAT_INTERVAL.max(answer_spacing * count_per_family(ProbeMode::Continuous));
        self.adapt_interval_to_lag();
        self.timing.slow_interval = SLOW_PROBE_INTERVAL.max(2 * answer_spacing * count_per_family(ProbeMode::Slow));

        let previous = std::mem::take(&mut self.monitors).into_iter().enumerate();
        let mut previous: BTreeMap<ProbeTarget, (usize, PeerMonitor)> = previous
            .map(|(index, (target, monitor))| (target, (index, monitor)))
            .collect();
        let added = assignment.keys().filter(|target| !previous.contains_key(target));
        // First probes are spread over the interval, or over a longer time if there are very many.
        let spacing = answer_spacing.max(self.timing.interval / count(added.count()).max(1));
        let mut start_times = (0..).map(|position| now + spacing * position);

        let mut new_indexes = HashMap::new();
        for ((target, config), index) in assignment.iter().zip(0..) {
            let mut monitor = match previous.remove(target) {
                Some((old_index, monitor)) => {
                    new_indexes.insert(old_index, index);
                    monitor
                }
                None => PeerMonitor::new(start_times.next().unwrap_or(now)),
            };
            monitor.configure(now, config);
            self.monitors.push((target.clone(), monitor));
        }

        self.pending_answers
            .retain(|_, (index, _)| match new_indexes.get(index) {
                Some(new_index) => {
                    *index = *new_index;
                    true
                }
                None => false,
            });

        self.indexes_by_node.clear();
        for (index, (target, _)) in self.monitors.iter().enumerate() {
            let indexes = self.indexes_by_node.entry(packet::node_id(&target.node));
            indexes.or_default().push(index);
        }

        let entries = self.monitors.iter().enumerate();
        let active = entries.filter(|(_, (_, monitor))| monitor.is_active(now));
        self.active = active.map(|(index, _)| index).collect();
        self.update_alert_timeout();
    }

    /// Extends the timeout after alerts if the continuous targets answer irregularly.
    fn update_alert_timeout(&mut self) {
        let interval = self.timing.interval;
        let active = self.active.iter().filter_map(|index| self.monitors.get(*index));
        let answering =
            active.filter(|(_, monitor)| monitor.mode == ProbeMode::Continuous && monitor.state == PeerState::Agent);
        let timeouts = answering.map(|(_, monitor)| monitor.gaps.silence_timeout(interval));
        let minimum = min_timeout(interval);
        self.timing.alert_timeout = ALERT_CHECK_TIMEOUT + timeouts.max().unwrap_or(minimum).saturating_sub(minimum);
    }

    fn index_of(&self, target: &ProbeTarget) -> Option<usize> {
        self.monitors.binary_search_by(|(other, _)| other.cmp(target)).ok()
    }

    /// Drops the state of a target. For silences that a fault of this node has caused.
    pub fn reset_target(&mut self, now: Duration, target: &ProbeTarget) {
        if let Some(index) = self.index_of(target)
            && let Some((_, monitor)) = self.monitors.get_mut(index)
        {
            monitor.reset(now);
            self.active.insert(index);
        }
    }

    /// Handles an authenticated alert: a node has not answered the sender for this long.
    pub fn handle_alert(&mut self, now: Duration, node: &[u8; 16], silence: Duration) {
        self.discount_lag(now);
        self.update_alert_timeout();
        for index in self.indexes_by_node.get(node).into_iter().flatten() {
            if let Some((_, monitor)) = self.monitors.get_mut(*index)
                && monitor.start_alert_check(now, silence, monitor.alert_delay)
            {
                self.active.insert(*index);
            }
        }
    }

    /// Handles an authenticated probe of another agent. The next poll answers it, and later ones send the requested
    /// heartbeats.
    pub fn asked(&mut self, now: Duration, asked: IncomingProbe) {
        self.heartbeats.probe(now, asked);
    }

    /// Handles an authenticated answer to a probe of this process.
    pub fn handle_agent_answer(&mut self, now: Duration, sequence: u64) {
        self.discount_lag(now);
        // Each answer counts once: a second one is a replay.
        let Some((index, at)) = self.pending_answers.remove(&sequence) else {
            return;
        };

        if now.saturating_sub(at) < MAX_ANSWER_AGE
            && let Some((_, monitor)) = self.monitors.get_mut(index)
        {
            monitor.handle_agent_answer(now, self.timing.interval);
            if sequence == monitor.last_heartbeat {
                // The next probe is sent before another answer would be due, so that there is no gap.
                monitor.next_probe_at = monitor.next_probe_at.min(now + self.timing.interval / 2);
            }
        }
        self.postpone_deadline();
    }

    /// Handles an ARP reply or a neighbour advertisement.
    pub fn handle_kernel_answer(&mut self, now: Duration, link: u32, ip: IpAddr, mac: Mac) {
        self.discount_lag(now);
        for index in &self.active {
            let Some((target, monitor)) = self.monitors.get_mut(*index) else {
                continue;
            };
            let is_probed = monitor
                .kernel_probed_at
                .is_some_and(|at| now.saturating_sub(at) < MAX_ANSWER_AGE);
            let matches_probe = |neighbor_probe: &NeighborProbe| neighbor_probe.ip == ip && neighbor_probe.mac == mac;
            if target.link == link && is_probed && monitor.neighbor_probe.as_ref().is_some_and(matches_probe) {
                monitor.kernel_seen_at = Some(now);
                if !monitor.is_unresponsive() {
                    monitor.alerts_sent = 0;
                }
            }
        }
        self.postpone_deadline();
    }

    /// An answer moves the next deadline back. It never moves forward: lag would then be discounted again for each
    /// packet, and a flood of packets would keep a dead node alive.
    fn postpone_deadline(&mut self) {
        self.poll_deadline = self.poll_deadline.max(self.next_deadline());
    }

    /// Probes less often while this node is short of CPU time.
    fn adapt_interval_to_lag(&mut self) {
        let lag_interval = (LAG_INTERVAL_FACTOR * self.mean_lag).min(MAX_LAG_INTERVAL);
        self.timing.interval = self.timing.base_interval.max(lag_interval);
    }

    /// Subtracts the time in which this node did not run from every silence.
    fn discount_lag(&mut self, now: Duration) {
        let Some(due) = self.poll_deadline else { return };
        let lag = now.saturating_sub(due);
        self.lag = self.lag.max(lag);
        if lag > TIMER_SLACK {
            self.poll_deadline = Some(now);
            for index in &self.active {
                if let Some((_, monitor)) = self.monitors.get_mut(*index) {
                    monitor.discount_lag(now, lag);
                }
            }
        }
    }

    /// Returns the messages to send now. Pass all received packets in first, or unread answers count as silence.
    pub fn poll(&mut self, now: Duration) -> Vec<OutgoingMessage> {
        let is_due = self.poll_deadline.is_some_and(|at| at <= now);
        self.discount_lag(now);
        if is_due {
            // Capped, so that one long pause does not dominate the mean.
            let lag = std::mem::take(&mut self.lag).min(MAX_LAG_INTERVAL / LAG_INTERVAL_FACTOR);
            self.mean_lag = (31 * self.mean_lag + lag) / 32;
            self.adapt_interval_to_lag();
        }

        let timing = self.timing;
        let due = self.heartbeats.poll(now).into_iter();
        let answer = |probe: IncomingProbe| OutgoingMessage::Answer {
            to: probe.source,
            session: probe.session,
            sequence: probe.sequence,
        };
        let mut messages: Vec<OutgoingMessage> = due.map(answer).collect();

        let (mut idle, mut alerts, mut changed_nodes) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
        for index in &self.active {
            let Some((target, monitor)) = self.monitors.get_mut(*index) else {
                continue;
            };
            monitor.update_state(now, timing);
            let state = monitor.current_state();
            if monitor.reported_state != state {
                if monitor.reported_state == PeerState::Silent
                    && now.saturating_sub(monitor.silent_since) < FALSE_ALARM_WINDOW
                {
                    self.false_alarms += 1;
                }
                if [monitor.reported_state, state].contains(&PeerState::Silent) {
                    changed_nodes.insert(packet::node_id(&target.node));
                }
                monitor.reported_state = state;
                self.revision += 1;
            }

            if let Some(silence) = monitor.take_due_alert(now, timing) {
                alerts.insert(target.node.clone(), silence);
            }
            if !monitor.is_active(now) {
                idle.push(*index);
                continue;
            }

            if monitor.is_suspect(now, timing) {
                let last = monitor.probed_at.unwrap_or(now);
                monitor.next_probe_at = monitor.next_probe_at.min(last + SUSPECT_PROBE_INTERVAL);
            }
            // Nodes that are due soon are probed now: waking up costs more than a probe.
            let is_early = is_due && monitor.is_healthy() && monitor.next_probe_at <= now + timing.interval / 2;
            if monitor.next_probe_at > now && !is_early {
                continue;
            }

            monitor.next_probe_at = monitor.next_probe_at.min(now);
            let answer_interval = monitor.send_probe(now, timing, self.sequence + 1, target, &mut messages);
            for answer in 0..answer_count(answer_interval) {
                self.sequence += 1;
                self.pending_answers
                    .insert(self.sequence, (*index, now + answer_interval * answer));
            }
            if !answer_interval.is_zero() {
                monitor.last_heartbeat = self.sequence;
            }
        }

        for index in idle {
            self.active.remove(&index);
        }
        for node in changed_nodes {
            self.update_partial_silence(now, &node);
        }

        for (node, silence) in alerts {
            self.handle_alert(now, &packet::node_id(&node), silence);
            self.sequence += 1;
            let sequence = self.sequence;
            messages.push(OutgoingMessage::Alert {
                node,
                sequence,
                silence,
            });
        }

        let is_stale = |at: Duration| now.saturating_sub(at) >= MAX_ANSWER_AGE;
        while let Some(first) = self
            .pending_answers
            .first_entry()
            .filter(|first| is_stale(first.get().1))
        {
            first.remove();
        }
        self.poll_deadline = self.next_deadline();
        messages
    }

    /// While a node is silent at one of its addresses, it is probed at the others too.
    fn update_partial_silence(&mut self, now: Duration, node: &[u8; 16]) {
        let Some(indexes) = self.indexes_by_node.get(node) else {
            return;
        };
        let monitors = indexes.iter().filter_map(|index| self.monitors.get(*index));
        let mut states = monitors.map(|(_, monitor)| monitor.state);
        let is_partly_silent = states.any(|state| state == PeerState::Silent);

        for index in indexes {
            let Some((_, monitor)) = self.monitors.get_mut(*index) else {
                continue;
            };
            monitor.is_partly_silent = is_partly_silent;
            if monitor.is_active(now) && self.active.insert(*index) {
                monitor.next_probe_at = now;
            }
        }
    }

    /// When to call [`FailureDetector::poll`] next if no packet arrives. `None` while there is nothing to probe or
    /// answer.
    pub fn next_deadline(&self) -> Option<Duration> {
        let active = self.active.iter().filter_map(|index| self.monitors.get(*index));
        let active = active.map(|(_, monitor)| monitor.next_deadline(self.timing));
        active.chain(self.heartbeats.next_deadline()).min()
    }

    /// Grows with every change of a state, so that callers need not compare the states.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Without an alert, the states of targets with [`ProbeMode::OnAlert`] may be old.
    pub fn peer_states(&self) -> BTreeMap<ProbeTarget, PeerState> {
        let peer_states = self.monitors.iter();
        peer_states
            .map(|(target, monitor)| (target.clone(), monitor.current_state()))
            .collect()
    }

    /// Last answers of silent nodes.
    pub fn last_seen(&self) -> impl Iterator<Item = (ProbeTarget, Duration)> {
        let silent = self
            .monitors
            .iter()
            .filter(|(_, monitor)| monitor.state == PeerState::Silent);
        silent.map(|(target, monitor)| (target.clone(), monitor.silent_since))
    }

    /// The start of each monitor, and its timeout.
    pub(crate) fn timings(&self) -> impl Iterator<Item = (ProbeTarget, Duration, Duration)> {
        let monitors = self.monitors.iter();
        monitors.map(|(target, monitor)| {
            let timeout = match monitor.mode {
                ProbeMode::Continuous => monitor.gaps.silence_timeout(self.timing.interval),
                ProbeMode::Slow | ProbeMode::OnAlert => self.timing.alert_timeout,
            };
            (target.clone(), monitor.started_at, timeout)
        })
    }

    /// The number of false alarms since the last call.
    pub(crate) const fn take_false_alarms(&mut self) -> u64 {
        std::mem::replace(&mut self.false_alarms, 0)
    }
}

impl PeerMonitor {
    fn new(first: Duration) -> Self {
        Self {
            neighbor_probe: None,
            mode: ProbeMode::Continuous,
            is_successor: false,
            alert_delay: Duration::ZERO,
            is_partly_silent: false,
            has_answered_before: false,
            check_started_at: None,
            silence_at_check: Duration::ZERO,
            alert_refuted_at: None,
            alerts_sent: 0,
            kernel_probed_at: None,
            state: PeerState::Unknown,
            reported_state: PeerState::Unknown,
            started_at: first,
            agent_seen_at: None,
            kernel_seen_at: None,
            probed_at: None,
            last_heartbeat: 0,
            next_probe_at: first,
            gaps: GapStats::default(),
            answer_streak: 0,
            takeover_notice_until: Duration::ZERO,
            silent_since: Duration::ZERO,
        }
    }

    fn configure(&mut self, now: Duration, config: &ProbeConfig) {
        let previous_mode = std::mem::replace(&mut self.mode, config.mode);
        self.neighbor_probe = config.neighbor_probe;
        self.is_successor = config.is_successor;
        self.alert_delay = config.alert_delay;
        if self.is_successor
            && let Some(check_started_at) = self.check_started_at.filter(|at| *at > now)
        {
            self.check_started_at = Some(now);
            self.silence_at_check = self
                .silence_at_check
                .saturating_sub(check_started_at.saturating_sub(now));
            self.next_probe_at = now;
        }

        // Old answers say nothing about the present.
        let is_answering = self.state.is_answering();
        if previous_mode != ProbeMode::Continuous && self.mode == ProbeMode::Continuous && is_answering {
            if previous_mode == ProbeMode::OnAlert && !self.is_partly_silent {
                // The target counts as alive only after an answer. Otherwise an isolated node would count one peer
                // after the other as alive.
                self.reset(now);
                self.has_answered_before = true;
            } else {
                self.agent_seen_at = self.agent_seen_at.map(|_| now);
                self.kernel_seen_at = self.kernel_seen_at.map(|_| now);
                self.check_started_at = None;
                self.next_probe_at = now;
            }
        }
        if previous_mode == ProbeMode::OnAlert && self.mode == ProbeMode::Slow && is_answering {
            self.start_alert_check(now, Duration::ZERO, config.alert_delay);
        }
    }

    /// Drops the state and the times of all answers.
    fn reset(&mut self, now: Duration) {
        self.state = PeerState::Unknown;
        self.has_answered_before = false;
        self.started_at = now;
        self.next_probe_at = now;
        self.agent_seen_at = None;
        self.kernel_seen_at = None;
        self.check_started_at = None;
    }

    fn is_unresponsive(&self) -> bool {
        matches!(self.state, PeerState::Silent | PeerState::Unheard)
    }

    fn is_unknown(&self) -> bool {
        self.state == PeerState::Unknown
    }

    /// Whether its state follows from regular probes.
    fn is_continuous(&self) -> bool {
        self.mode == ProbeMode::Continuous || self.is_unknown()
    }

    fn is_probed_without_alert(&self) -> bool {
        self.mode != ProbeMode::OnAlert || self.is_partly_silent || self.state != PeerState::Agent
    }

    /// Whether it needs probes or a decision.
    fn is_active(&self, now: Duration) -> bool {
        self.is_probed_without_alert() || self.check_started_at.is_some() || now < self.takeover_notice_until
    }

    fn current_state(&self) -> PeerState {
        if self.is_probed_without_alert() {
            self.state
        } else {
            PeerState::Unknown
        }
    }

    /// Schedules a check after an alert, at once for a successor. Returns false if the alert is ignored.
    fn start_alert_check(&mut self, now: Duration, silence: Duration, delay: Duration) -> bool {
        let is_refuted = self
            .alert_refuted_at
            .is_some_and(|at| now.saturating_sub(at) < ALERT_COOLDOWN);
        if self.mode == ProbeMode::Continuous
            || self.is_unresponsive()
            || self.is_unknown()
            || self.check_started_at.is_some()
            || is_refuted
        {
            return false;
        }

        let delay = if self.is_successor { Duration::ZERO } else { delay };
        self.check_started_at = Some(now + delay);
        self.silence_at_check = silence + delay;
        self.next_probe_at = now + delay;
        true
    }

    /// Returns the silence of a continuous target, if an alert about it is due.
    fn take_due_alert(&mut self, now: Duration, timing: ProbeTiming) -> Option<Duration> {
        if self.mode != ProbeMode::Continuous || matches!(self.state, PeerState::Unknown | PeerState::Unheard) {
            return None;
        }

        let silence = self.silence(now, self.agent_seen_at.max(self.kernel_seen_at));
        let alerts_due = if self.state == PeerState::Silent {
            // For members that the first alert has not reached.
            2
        } else {
            u8::from(silence + ALERT_LEAD_TIME >= self.gaps.silence_timeout(timing.interval))
        };

        // Each alert is sent once until the target answers, even if discounted lag shortens the silence.
        let is_due = alerts_due > self.alerts_sent;
        self.alerts_sent = self.alerts_sent.max(alerts_due);
        is_due.then_some(silence)
    }

    fn handle_agent_answer(&mut self, now: Duration, interval: Duration) {
        let is_unresponsive = self.is_unresponsive();
        let gap = self.agent_seen_at.map(|at| now.saturating_sub(at));
        // The gap of a false alarm counts too, and extends the timeout. Answers between two heartbeats do not count.
        let is_sample = |gap: &Duration| *gap >= interval * 3 / 4 && (!is_unresponsive || *gap < FALSE_ALARM_WINDOW);
        if let Some(gap) = gap.filter(|gap| self.mode == ProbeMode::Continuous && is_sample(gap)) {
            self.gaps.record(gap);
        }

        let continues_streak = gap.is_some_and(|gap| gap < min_timeout(interval));
        self.answer_streak = if continues_streak {
            self.answer_streak.saturating_add(1)
        } else {
            1
        };
        self.agent_seen_at = Some(now);
        self.kernel_seen_at = Some(now);
        if self.check_started_at.take().is_some() {
            self.alert_refuted_at = Some(now);
        }

        if is_unresponsive && self.answer_streak == 1 {
            self.next_probe_at = now;
        }
        if !is_unresponsive || self.answer_streak >= RECOVERY_ANSWERS {
            if self.state == PeerState::Silent && self.is_successor {
                self.takeover_notice_until = now + TAKEOVER_NOTICE_PERIOD;
            }
            self.state = PeerState::Agent;
            self.alerts_sent = 0;
        }
    }

    /// Discounts time in which this node did not run.
    fn discount_lag(&mut self, now: Duration, lag: Duration) {
        let shift = |at: Duration| (at + lag).min(now);
        self.started_at = (self.started_at + lag).min(now);
        self.check_started_at = self.check_started_at.map(|at| at.max(shift(at)));
        self.agent_seen_at = self.agent_seen_at.map(shift);
        self.kernel_seen_at = self.kernel_seen_at.map(shift);
    }

    fn silence(&self, now: Duration, since: Option<Duration>) -> Duration {
        now.saturating_sub(since.unwrap_or(self.started_at))
    }

    fn update_state(&mut self, now: Duration, timing: ProbeTiming) {
        if self.is_unresponsive() {
            let timeout = self.gaps.silence_timeout(timing.interval);
            if self.silence(now, self.agent_seen_at) >= timeout {
                self.answer_streak = 0;
            }
            return;
        }

        if !self.is_continuous() {
            self.finish_alert_check(now, timing);
            return;
        }

        let timeout = self.gaps.silence_timeout(timing.interval);
        let is_agent_recent = self.silence(now, self.agent_seen_at) < timeout;
        let is_kernel_recent = self.silence(now, self.kernel_seen_at) < timeout;

        self.state = if is_agent_recent && self.agent_seen_at.is_some() {
            PeerState::Agent
        } else if is_agent_recent {
            PeerState::Unknown
        } else if is_kernel_recent && self.kernel_seen_at.is_some() {
            PeerState::Node
        } else if self.kernel_seen_at.is_some() || self.has_answered_before {
            self.silent_since = self.kernel_seen_at.max(self.agent_seen_at).unwrap_or(self.started_at);
            PeerState::Silent
        } else {
            PeerState::Unheard
        };
    }

    /// Ends the check after an alert, once it has timed out.
    fn finish_alert_check(&mut self, now: Duration, timing: ProbeTiming) {
        let Some(check_started_at) = self
            .check_started_at
            .filter(|at| now.saturating_sub(*at) >= timing.alert_timeout)
        else {
            return;
        };

        self.check_started_at = None;
        self.state = if self.kernel_seen_at.is_some_and(|at| at >= check_started_at) {
            self.alert_refuted_at = Some(now);
            PeerState::Node
        } else {
            self.silent_since = check_started_at.saturating_sub(self.silence_at_check);
            PeerState::Silent
        };
    }

    /// Whether it is probed continuously, and answers.
    fn is_healthy(&self) -> bool {
        self.is_continuous() && self.check_started_at.is_none() && self.state == PeerState::Agent
    }

    fn is_suspect(&self, now: Duration, timing: ProbeTiming) -> bool {
        if let Some(check_started_at) = self.check_started_at {
            return check_started_at <= now;
        }
        if !self.is_continuous() {
            return false;
        }

        let last = match self.state {
            PeerState::Agent | PeerState::Unknown => self.agent_seen_at,
            PeerState::Node => self.kernel_seen_at,
            PeerState::Silent | PeerState::Unheard => return false,
        };
        self.silence(now, last) >= self.gaps.suspicion_delay(timing.interval)
    }

    /// Returns the interval of the requested answers.
    fn send_probe(
        &mut self,
        now: Duration,
        timing: ProbeTiming,
        sequence: u64,
        target: &ProbeTarget,
        messages: &mut Vec<OutgoingMessage>,
    ) -> Duration {
        // A slow probe without an answer starts a check, like an alert.
        let is_unanswered = self
            .probed_at
            .is_some_and(|probed_at| self.kernel_seen_at.is_none_or(|at| at < probed_at));
        if is_unanswered && self.check_started_at.is_none() && !self.is_unknown() {
            self.start_alert_check(now, Duration::ZERO, Duration::ZERO);
        }

        let is_suspect = self.is_suspect(now, timing);
        let has_taken_over = now < self.takeover_notice_until;
        let answer_interval = if self.is_healthy() && !is_suspect && !has_taken_over {
            heartbeat::requested_interval(timing.interval)
        } else {
            Duration::ZERO
        };

        let wait = if !answer_interval.is_zero() {
            // The last heartbeat brings the next probe forward.
            answer_interval * (answer_count(answer_interval) + 1)
        } else if is_suspect {
            SUSPECT_PROBE_INTERVAL
        } else if self.is_unresponsive()
            && self.answer_streak == 0
            && self.silence(now, self.agent_seen_at) >= FALSE_ALARM_WINDOW
        {
            SILENT_PROBE_INTERVAL.max(timing.interval)
        } else if self.is_unresponsive() {
            // Ends a false alarm sooner.
            timing.interval / 2
        } else if self.is_continuous() {
            timing.interval
        } else if has_taken_over {
            TAKEOVER_NOTICE_INTERVAL
        } else {
            timing.slow_interval
        };

        // Counted from when the probe was due, so that the rate is constant, unless that is long ago.
        self.next_probe_at = (self.next_probe_at + wait).max(now + wait / 2);
        if let Some(check_started_at) = self.check_started_at.filter(|at| *at > now) {
            self.next_probe_at = self.next_probe_at.min(check_started_at);
        }

        self.probed_at = Some(now);
        messages.push(OutgoingMessage::Probe {
            node: target.node.clone(),
            address: target.address,
            sequence,
            answer_interval,
            has_taken_over,
        });

        let probes_kernel = is_suspect || matches!(self.state, PeerState::Node | PeerState::Unknown);
        if let Some(neighbor_probe) = self.neighbor_probe.filter(|_| probes_kernel) {
            self.kernel_probed_at = Some(now);
            let link = target.link;
            messages.push(OutgoingMessage::KernelProbe { link, neighbor_probe });
        }
        answer_interval
    }

    fn next_deadline(&self, timing: ProbeTiming) -> Duration {
        if let Some(check_started_at) = self.check_started_at {
            return self.next_probe_at.min(check_started_at + timing.alert_timeout);
        }
        if !self.is_continuous() {
            return self.next_probe_at;
        }

        let last = match self.state {
            PeerState::Agent | PeerState::Unknown => self.agent_seen_at,
            PeerState::Node => self.kernel_seen_at,
            PeerState::Silent | PeerState::Unheard => return self.next_probe_at,
        };

        // The times of suspicion, alert and timeout matter if they are before the next probe.
        let last = last.unwrap_or(self.started_at);
        let suspect_at = last + self.gaps.suspicion_delay(timing.interval);
        let is_suspected = self.probed_at.is_some_and(|at| at >= suspect_at);
        // A suspect target is probed again, but not right after the previous probe.
        let suspect_at = self
            .probed_at
            .map_or(suspect_at, |at| suspect_at.max(at + SUSPECT_PROBE_INTERVAL));

        let timeout = self.gaps.silence_timeout(timing.interval);
        let mut decide_at = last + timeout;
        if self.alerts_sent == 0 && !self.is_unknown() {
            let last_seen = self.agent_seen_at.max(self.kernel_seen_at).unwrap_or(self.started_at);
            decide_at = decide_at.min((last_seen + timeout).saturating_sub(ALERT_LEAD_TIME));
        }
        self.next_probe_at.min(if is_suspected {
            decide_at
        } else {
            suspect_at.min(decide_at)
        })
    }
}

#[cfg(test)]
mod tests;
