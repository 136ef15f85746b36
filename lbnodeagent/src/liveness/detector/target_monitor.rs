//! The state of one probe target: when to probe it, and what its replies mean.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::peer_state::{NeighborProbeParams, PeerState, ProbeTarget};

use super::adaptive_timeout::{AnswerGapStats, MAX_EXTRA_TIMEOUT, min_timeout};
use super::arp_confirmation::ArpConfirmation;
use super::heartbeat::{answer_count, requested_interval};
use crate::liveness::timers::SILENT_PROBE_INTERVAL;
pub(super) use crate::liveness::timers::{KERNEL_ANSWER_TTL, TAKEOVER_NOTICE_PERIOD};

pub(super) const SUSPECT_PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Time from the first alert until the target counts as silent.
const ALERT_LEAD_TIME: Duration = Duration::from_millis(25);
/// Delay between neighbours in the ring when they check a node after an alert, unless they take over VIPs of it. A
/// thousand simultaneous probes to a dead node would go to every port of a switch, and delay the takeover.
pub const ALERT_STAGGER: Duration = Duration::from_millis(5);
/// Least time between a reply and the next alert.
const ALERT_COOLDOWN: Duration = Duration::from_millis(100);
/// If the gossip drops a node within this time after an alert that got no reply, its kernel is probed at once.
const ALERT_MEMORY: Duration = Duration::from_secs(5);
/// Interval at which a recovered node is notified that its VIPs were taken over.
const TAKEOVER_NOTICE_INTERVAL: Duration = Duration::from_millis(100);
/// Replies in a row that end a silence.
const RECOVERY_ANSWERS: u32 = 3;
/// A silence that ends within this time was a false alarm: no real failure ends that fast.
pub(super) const FALSE_ALARM_WINDOW: Duration = Duration::from_secs(1);
/// Replies to older probes are ignored.
pub(super) const MAX_ANSWER_AGE: Duration = Duration::from_secs(1);
/// The other nodes probe a kernel one after the other, at this distance. It has to reply to all of them.
pub(super) const KERNEL_PROBE_STAGGER: Duration = Duration::from_millis(400);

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
    pub neighbor_probe: Option<NeighborProbeParams>,
    pub mode: ProbeMode,
    /// This node takes over VIPs of the target, and notifies it when it recovers.
    pub is_successor: bool,
    /// Delay before this node checks the target after an alert, unless it is a successor. It is a multiple of
    /// [`ALERT_STAGGER`].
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
        /// Sequence number of the reply; each further reply has the next one.
        sequence: u64,
        /// Interval of the replies; zero: one reply.
        answer_interval: Duration,
        /// This node has announced VIPs of the other one meanwhile.
        has_taken_over: bool,
    },
    /// To the kernel.
    KernelProbe {
        link: u32,
        neighbor_probe: NeighborProbeParams,
    },
    /// To an agent that has probed this one.
    Answer {
        to: SocketAddr,
        /// The process that sent the probe.
        session: u64,
        sequence: u64,
    },
    /// Alert to all other members: a node does not reply.
    Alert {
        node: String,
        sequence: u64,
        /// Time since its last reply.
        silence: Duration,
    },
}

/// Intervals that all monitors use.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProbeIntervals {
    /// Time between heartbeats without lag.
    pub(super) base_interval: Duration,
    pub(super) interval: Duration,
    pub(super) slow_interval: Duration,
    /// Time that a target has to reply after an alert.
    pub(super) alert_timeout: Duration,
    /// Time for the further probes that a lossy network needs.
    pub(super) loss_margin: Duration,
}

#[derive(Clone, Debug)]
pub(super) struct TargetMonitor {
    pub(super) config: ProbeConfig,
    /// The node is silent at another of its addresses.
    pub(super) is_partly_silent: bool,
    /// The target replied before its mode became continuous.
    has_answered_before: bool,
    /// Start of the check after an alert, until the target replies or times out. May be in the future.
    check_started_at: Option<Uptime>,
    /// How long the target had been silent for the alert's sender by then.
    silence_at_check: Duration,
    /// When the target last replied after an alert.
    alert_refuted_at: Option<Uptime>,
    /// The last alert about the target, unless its agent or kernel has replied since.
    pub(super) unanswered_alert_at: Option<Uptime>,
    /// Alerts sent since the target's last reply.
    alerts_sent: u8,
    pub(super) kernel_probed_at: Option<Uptime>,
    /// Probes to its kernel, at any address of the family, since its last reply.
    pub(super) unanswered_kernel_probes: usize,
    pub(super) arp_confirmation: ArpConfirmation,
    /// The penalty in the target's last reply.
    pub(super) penalty: u8,
    /// If the node is unresponsive at many addresses, they are probed in turns: the position of this one, and their number.
    pub(super) turn: Option<(u64, u64)>,
    pub(super) state: PeerState,
    /// The state at the last poll.
    pub(super) reported_state: PeerState,
    /// This and the next two times move forward by the time in which this node did not run.
    pub(super) started_at: Uptime,
    agent_seen_at: Option<Uptime>,
    /// In the future while a reply from the kernel counts.
    pub(super) kernel_seen_at: Option<Uptime>,
    probed_at: Option<Uptime>,
    /// Sequence number of the last requested heartbeat.
    pub(super) last_heartbeat: u64,
    /// The same for the request before, and the time of the new one, until a newer reply comes. The target repeats that
    /// heartbeat while the new request is delayed.
    pub(super) repeated_heartbeat: Option<(u64, Uptime)>,
    pub(super) next_probe_at: Uptime,
    pub(super) gaps: AnswerGapStats,
    answer_streak: u32,
    takeover_notice_until: Uptime,
    /// The last reply before the target became silent.
    pub(super) silent_since: Uptime,
}

impl TargetMonitor {
    pub(super) fn new(first_probe_at: Uptime, config: ProbeConfig) -> Self {
        Self {
            config,
            is_partly_silent: false,
            has_answered_before: false,
            check_started_at: None,
            silence_at_check: Duration::ZERO,
            alert_refuted_at: None,
            unanswered_alert_at: None,
            alerts_sent: 0,
            kernel_probed_at: None,
            unanswered_kernel_probes: 0,
            arp_confirmation: ArpConfirmation::default(),
            penalty: 0,
            turn: None,
            state: PeerState::Unknown,
            reported_state: PeerState::Unknown,
            started_at: first_probe_at,
            agent_seen_at: None,
            kernel_seen_at: None,
            probed_at: None,
            last_heartbeat: 0,
            repeated_heartbeat: None,
            next_probe_at: first_probe_at,
            gaps: AnswerGapStats::default(),
            answer_streak: 0,
            takeover_notice_until: Uptime::ZERO,
            silent_since: Uptime::ZERO,
        }
    }

    pub(super) fn configure(&mut self, now: Uptime, config: ProbeConfig, is_paced: bool) {
        let previous_mode = std::mem::replace(&mut self.config, config).mode;
        if previous_mode == ProbeMode::OnAlert {
            self.penalty = 0;
        }
        if self.config.is_successor
            && let Some(check_started_at) = self.check_started_at.filter(|at| *at > now)
        {
            self.check_started_at = Some(now);
            let skipped_delay = check_started_at.saturating_duration_since(now);
            self.silence_at_check = self.silence_at_check.saturating_sub(skipped_delay);
            self.next_probe_at = now;
        }

        // Replies from before the change of mode are outdated.
        let is_answering = self.state.is_answering();
        if previous_mode != ProbeMode::Continuous && config.mode == ProbeMode::Continuous && is_answering {
            if previous_mode == ProbeMode::OnAlert && !self.is_partly_silent {
                // The target counts as alive only after a reply. Otherwise an isolated node would count one peer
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
        if previous_mode == ProbeMode::OnAlert && config.mode == ProbeMode::Slow && is_answering {
            // A node that hasn't replied since an alert is probably dead. It still counts as alive if the check ran
            // out of kernel probes, or if the alert came during the cooldown.
            if is_paced || !is_recent(self.unanswered_alert_at, now, ALERT_MEMORY) {
                self.await_turn(now);
            }
            self.start_alert_check(now, Duration::ZERO, config.alert_delay);
        }
    }

    /// A target that is probed only after alerts may have recovered long ago.
    pub(super) fn has_current_penalty(&self) -> bool {
        self.penalty > 0 && self.config.mode != ProbeMode::OnAlert
    }

    /// Has the kernel count as alive until it is this node's turn to probe it.
    pub(super) fn await_turn(&mut self, now: Uptime) {
        let position = self.config.alert_delay.div_duration_f64(ALERT_STAGGER);
        if position > 0.0 {
            self.extend_kernel_life(now + KERNEL_PROBE_STAGGER.mul_f64(position));
        }
    }

    /// Drops the state and the times of all replies.
    pub(super) fn reset(&mut self, now: Uptime) {
        self.state = PeerState::Unknown;
        self.has_answered_before = false;
        self.started_at = now;
        self.next_probe_at = now;
        self.agent_seen_at = None;
        self.kernel_seen_at = None;
        self.check_started_at = None;
    }

    pub(super) fn is_unresponsive(&self) -> bool {
        matches!(self.state, PeerState::Silent | PeerState::Unheard)
    }

    fn is_unknown(&self) -> bool {
        self.state == PeerState::Unknown
    }

    /// Whether its state follows from regular probes.
    fn is_continuous(&self) -> bool {
        self.config.mode == ProbeMode::Continuous || self.is_unknown()
    }

    fn is_probed_without_alert(&self) -> bool {
        self.config.mode != ProbeMode::OnAlert || self.is_partly_silent || self.state != PeerState::Agent
    }

    /// Whether it needs probes or a decision.
    pub(super) fn is_active(&self, now: Uptime) -> bool {
        self.is_probed_without_alert() || self.check_started_at.is_some() || now < self.takeover_notice_until
    }

    pub(super) fn current_state(&self) -> PeerState {
        if self.is_probed_without_alert() {
            self.state
        } else {
            PeerState::Unknown
        }
    }

    /// Schedules a check after an alert, at once for a successor. Returns false if the alert is ignored.
    pub(super) fn start_alert_check(&mut self, now: Uptime, silence: Duration, delay: Duration) -> bool {
        let is_refuted = is_recent(self.alert_refuted_at, now, ALERT_COOLDOWN);
        if self.is_continuous() || self.is_unresponsive() || self.check_started_at.is_some() || is_refuted {
            return false;
        }

        let delay = if self.config.is_successor {
            Duration::ZERO
        } else {
            delay
        };
        self.check_started_at = Some(now + delay);
        self.silence_at_check = silence + delay;
        self.next_probe_at = now + delay;
        true
    }

    /// Returns the silence of a continuous target, if an alert about it is due.
    pub(super) fn take_due_alert(&mut self, now: Uptime, timing: ProbeIntervals) -> Option<Duration> {
        if self.config.mode != ProbeMode::Continuous || matches!(self.state, PeerState::Unknown | PeerState::Unheard) {
            return None;
        }

        let silence = self.silence_since(now, self.agent_seen_at.max(self.kernel_seen_at));
        let alerts_due = if self.state == PeerState::Silent {
            // For members that the first alert has not reached.
            2
        } else {
            u8::from(silence + ALERT_LEAD_TIME >= self.timeout(timing))
        };

        // Each alert is sent once until the target replies, even if discounted lag shortens the silence.
        let is_due = alerts_due > self.alerts_sent;
        self.alerts_sent = self.alerts_sent.max(alerts_due);
        is_due.then_some(silence)
    }

    pub(super) fn handle_agent_answer(&mut self, now: Uptime, interval: Duration) {
        let is_unresponsive = self.is_unresponsive();
        let gap = self.agent_seen_at.map(|at| now.saturating_duration_since(at));
        // The gap of a false alarm counts too, and extends the timeout. Replies between two heartbeats do not count.
        let samples = interval * 3 / 4..FALSE_ALARM_WINDOW;
        if let Some(gap) = gap.filter(|gap| self.config.mode == ProbeMode::Continuous && samples.contains(gap)) {
            // If the kernel replied meanwhile, the timeout was long enough. The agent may just have been restarted.
            let limit = (self.state == PeerState::Node).then(|| self.gaps.silence_timeout(interval));
            self.gaps.record(gap.min(limit.unwrap_or(gap)));
            // The longest timeout would not have prevented an alarm after a longer gap.
            if self.state == PeerState::Silent && now < self.silent_since + min_timeout(interval) + MAX_EXTRA_TIMEOUT {
                self.gaps.record_false_alarm();
            }
        }

        let continues_streak = gap.is_some_and(|gap| gap < min_timeout(interval));
        let streak = if continues_streak { self.answer_streak } else { 0 };
        self.answer_streak = streak.saturating_add(1);
        self.agent_seen_at = Some(now);
        self.kernel_seen_at = self.kernel_seen_at.max(Some(now));
        self.unanswered_kernel_probes = 0;
        self.arp_confirmation = ArpConfirmation::default();
        self.unanswered_alert_at = None;
        if self.check_started_at.take().is_some() {
            self.alert_refuted_at = Some(now);
        }

        if is_unresponsive && self.answer_streak == 1 {
            self.next_probe_at = now;
        }
        if !is_unresponsive || self.answer_streak >= RECOVERY_ANSWERS {
            if self.state == PeerState::Silent && self.config.is_successor {
                self.takeover_notice_until = now + TAKEOVER_NOTICE_PERIOD;
            }
            self.state = PeerState::Agent;
            self.alerts_sent = 0;
        }
    }

    /// Whether the kernel is to be probed. The agent is probed first, because that needs no ARP.
    pub(super) fn needs_kernel_probe(&self, now: Uptime, timing: ProbeIntervals) -> bool {
        let suspect_at = match self.check_started_at {
            Some(started_at) => Some(started_at).filter(|at| self.kernel_seen_at < Some(*at)),
            None => self.silence_start().map(|start| {
                start.max(self.kernel_seen_at.unwrap_or_default()) + self.gaps.suspicion_delay(timing.interval)
            }),
        };
        self.config.neighbor_probe.is_some() && suspect_at.is_some_and(|at| now >= at + SUSPECT_PROBE_INTERVAL / 2)
    }

    /// Whether the last probe of the kernel is recent, and has no reply yet.
    pub(super) fn awaits_kernel(&self, now: Uptime) -> bool {
        is_recent(self.kernel_probed_at, now, MAX_ANSWER_AGE) && self.kernel_probed_at >= self.kernel_seen_at
    }

    /// Whether the agent has fallen silent only a moment ago, and the kernel has been probed since.
    pub(super) fn may_be_delayed(&self, now: Uptime, probed_at: Option<Uptime>) -> bool {
        let is_recent = self.state == PeerState::Agent || is_recent(self.agent_seen_at, now, FALSE_ALARM_WINDOW);
        is_recent && probed_at > self.agent_seen_at
    }

    /// Has the kernel count as seen until then.
    pub(super) fn extend_kernel_life(&mut self, until: Uptime) {
        if !self.is_unresponsive() {
            self.kernel_seen_at = self.kernel_seen_at.max(Some(until));
            self.alerts_sent = 0;
        }
    }

    /// Discounts time in which this node did not run.
    pub(super) fn discount_lag(&mut self, now: Uptime, lag: Duration) {
        let shift = |at: Uptime| (at + lag).min(now);
        self.started_at = shift(self.started_at);
        self.check_started_at = self.check_started_at.map(|at| at.max(shift(at)));
        self.agent_seen_at = self.agent_seen_at.map(shift);
        self.kernel_probed_at = self.kernel_probed_at.map(shift);
        self.kernel_seen_at = self.kernel_seen_at.map(|at| at.max(shift(at)));
    }

    pub(super) fn timeout(&self, timing: ProbeIntervals) -> Duration {
        self.gaps.silence_timeout(timing.interval) + timing.loss_margin
    }

    fn silence_since(&self, now: Uptime, since: Option<Uptime>) -> Duration {
        now.saturating_duration_since(since.unwrap_or(self.started_at))
    }

    pub(super) fn update_state(&mut self, now: Uptime, timing: ProbeIntervals) {
        if self.is_unresponsive() {
            let timeout = self.timeout(timing);
            if self.silence_since(now, self.agent_seen_at) >= timeout {
                self.answer_streak = 0;
            }
            return;
        }

        if !self.is_continuous() {
            self.finish_alert_check(now, timing);
            return;
        }

        let timeout = self.timeout(timing);
        let is_agent_recent = self.silence_since(now, self.agent_seen_at) < timeout;
        let is_kernel_recent = self.silence_since(now, self.kernel_seen_at) < timeout;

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
    fn finish_alert_check(&mut self, now: Uptime, timing: ProbeIntervals) {
        let timeout = timing.alert_timeout;
        let Some(check_started_at) = self
            .check_started_at
            .take_if(|at| now.saturating_duration_since(*at) >= timeout)
        else {
            return;
        };

        self.state = if self.kernel_seen_at.is_some_and(|at| at >= check_started_at) {
            self.alert_refuted_at = Some(now);
            PeerState::Node
        } else {
            self.silent_since = check_started_at.saturating_sub(self.silence_at_check);
            PeerState::Silent
        };
    }

    /// Whether it is probed continuously, and replies.
    pub(super) fn is_healthy(&self) -> bool {
        self.is_continuous() && self.check_started_at.is_none() && self.state == PeerState::Agent
    }

    /// The time from which the silence of a continuous target counts. `None` for other and for unresponsive targets.
    fn silence_start(&self) -> Option<Uptime> {
        let seen_at = match self.state {
            PeerState::Agent | PeerState::Unknown => self.agent_seen_at,
            PeerState::Node => self.kernel_seen_at,
            PeerState::Silent | PeerState::Unheard => return None,
        };
        self.is_continuous().then_some(seen_at.unwrap_or(self.started_at))
    }

    fn is_suspect(&self, now: Uptime, timing: ProbeIntervals) -> bool {
        if let Some(check_started_at) = self.check_started_at {
            return check_started_at <= now;
        }
        let silence = self.silence_start().map(|start| now.saturating_duration_since(start));
        silence.is_some_and(|silence| silence >= self.gaps.suspicion_delay(timing.interval))
    }

    /// Returns whether to probe now, and brings the next probe forward if so. A poll at its deadline (`is_wakeup`) also
    /// probes healthy targets that are due soon, since waking up costs more than a probe.
    pub(super) fn check_probe_due(&mut self, now: Uptime, timing: ProbeIntervals, is_wakeup: bool) -> bool {
        if self.is_suspect(now, timing) {
            let last_probe_at = self.probed_at.unwrap_or(now);
            self.next_probe_at = self.next_probe_at.min(last_probe_at + SUSPECT_PROBE_INTERVAL);
        }
        if is_wakeup && self.is_healthy() && self.next_probe_at <= now + timing.interval / 2 {
            self.next_probe_at = self.next_probe_at.min(now);
        }
        self.next_probe_at <= now
    }

    /// Adds the probe of the agent to `messages`, and schedules the next one. Returns the interval of the requested
    /// replies.
    pub(super) fn send_probe(
        &mut self,
        now: Uptime,
        timing: ProbeIntervals,
        sequence: u64,
        target: &ProbeTarget,
        messages: &mut Vec<OutgoingMessage>,
    ) -> Duration {
        // A slow probe without a reply starts a check, like an alert.
        let seen_at = match self.state {
            PeerState::Agent => self.agent_seen_at,
            _ => self.kernel_seen_at,
        };
        if seen_at < self.probed_at && self.check_started_at.is_none() && !self.is_unknown() {
            self.start_alert_check(now, Duration::ZERO, Duration::ZERO);
        }

        let is_suspect = self.is_suspect(now, timing);
        let has_taken_over = now < self.takeover_notice_until;
        let answer_interval = if self.is_healthy() && !is_suspect && !has_taken_over {
            requested_interval(timing.interval)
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
            && self.silence_since(now, self.agent_seen_at) >= FALSE_ALARM_WINDOW
        {
            // After a probe, this node's kernel sends ARP for that address for three seconds.
            self.turn
                .map_or(SILENT_PROBE_INTERVAL.max(timing.interval), |(position, count)| {
                    Duration::from_secs(count - (now.since_start().as_secs() + position) % count)
                })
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
        answer_interval
    }

    pub(super) fn next_deadline(&self, timing: ProbeIntervals) -> Uptime {
        if let Some(check_started_at) = self.check_started_at {
            return self.next_probe_at.min(check_started_at + timing.alert_timeout);
        }
        let Some(last) = self.silence_start() else {
            return self.next_probe_at;
        };

        // The times of suspicion, alert and timeout matter if they are before the next probe.
        let suspect_at = last + self.gaps.suspicion_delay(timing.interval);
        let is_suspected = self.probed_at.is_some_and(|at| at >= suspect_at);
        // A suspect target is probed again, but not right after the previous probe.
        let earliest_probe_at = self.probed_at.map_or(Uptime::ZERO, |at| at + SUSPECT_PROBE_INTERVAL);
        let suspect_at = suspect_at.max(earliest_probe_at);

        let timeout = self.timeout(timing);
        let mut decide_at = last + timeout;
        if self.alerts_sent == 0 && !self.is_unknown() {
            let last_seen = self.agent_seen_at.max(self.kernel_seen_at).unwrap_or(self.started_at);
            decide_at = decide_at.min((last_seen + timeout).saturating_sub(ALERT_LEAD_TIME));
        }
        let deadline = self.next_probe_at.min(decide_at);
        if is_suspected {
            deadline
        } else {
            deadline.min(suspect_at)
        }
    }
}

/// Whether something has happened `at` a time less than `window` ago.
fn is_recent(at: Option<Uptime>, now: Uptime, window: Duration) -> bool {
    at.is_some_and(|at| now.saturating_duration_since(at) < window)
}
