//! Monitors one probe target: decides when to probe it, and derives its state from its replies.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::peer_state::{LinkProbe, NeighborProbeParams, PeerState, ProbeTarget};

use super::adaptive_timeout::{AnswerGapStats, MAX_EXTRA_TIMEOUT, min_timeout};
use super::arp_checks::{KernelCheck, SilentPeer, Suspicion};
use super::heartbeat::{answer_count, requested_interval};
use crate::timers::SILENT_PROBE_INTERVAL;
pub(super) use crate::timers::{KERNEL_ANSWER_TTL, TAKEOVER_NOTICE_PERIOD};

pub(super) const SUSPECT_PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// The first alert is sent this long before the target's timeout.
const ALERT_LEAD_TIME: Duration = Duration::from_millis(25);
/// After an alert, nodes check the target one after another, this far apart. A node that is taking over the target's
/// VIPs doesn't wait. A thousand simultaneous probes to a dead node would be flooded to every switch port, and delay
/// the takeover.
pub(crate) const ALERT_STAGGER: Duration = Duration::from_millis(5);
/// If a target replies when it is checked after an alert, further alerts about it are ignored for this long.
const ALERT_COOLDOWN: Duration = Duration::from_millis(100);
/// If a node hasn't replied since an alert about it, and gossip drops it within this time, its kernel is probed
/// immediately.
const ALERT_MEMORY: Duration = Duration::from_secs(5);
/// How often a recovered node is notified that its VIPs were taken over.
const TAKEOVER_NOTICE_INTERVAL: Duration = Duration::from_millis(100);
/// How many consecutive replies a silent target must send before it counts as alive again.
const RECOVERY_ANSWERS: u32 = 3;
/// If a silent target replies again within this time, it was a false alarm. No real failure ends that quickly.
pub(super) const FALSE_ALARM_WINDOW: Duration = Duration::from_secs(1);
/// A reply is ignored if it arrives later than this.
pub(super) const MAX_ANSWER_AGE: Duration = Duration::from_secs(1);
/// When many nodes probe the same kernel, each one starts this long after the previous one, because the kernel has to
/// answer all of them.
pub(super) const KERNEL_PROBE_STAGGER: Duration = Duration::from_millis(400);

/// Determines when a target is probed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeMode {
    /// Only after another node has sent an alert about it.
    OnAlert,
    /// After an alert, and also at a slow rate, because gossip considers the node dead.
    Slow,
    /// Continuously. This node alerts the other nodes if the target fails.
    #[default]
    Continuous,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeConfig {
    pub neighbor_probe: Option<NeighborProbeParams>,
    /// The ARP probe for a VIP that the target holds, for when ordinary requests can't decide.
    pub vip_probe: Option<LinkProbe>,
    /// Whether gossip has declared the target's node down.
    pub is_departed: bool,
    /// Whether the target's node has another NIC in the same subnet.
    pub has_two_nics: bool,
    pub mode: ProbeMode,
    /// Whether this node would take over some of the target's VIPs. If so, this node tells the target about the
    /// takeover when the target recovers.
    pub is_successor: bool,
    /// How long this node waits after an alert before it checks the target, unless it would take over the target's
    /// VIPs. This is a multiple of `ALERT_STAGGER`.
    pub alert_delay: Duration,
}

/// All targets that a node probes.
pub type ProbeAssignment = BTreeMap<ProbeTarget, ProbeConfig>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutgoingMessage {
    /// A UDP probe to a peer's agent.
    Probe {
        /// The probed node's name. Any other node ignores the probe.
        node: String,
        address: IpAddr,
        /// The sequence number for the first reply. Further replies use the numbers after it.
        sequence: u64,
        /// The time between replies. Zero requests a single reply.
        answer_interval: Duration,
        /// Whether this node announced some of the peer's VIPs while the peer was silent.
        has_taken_over: bool,
    },
    /// An ARP or NDP request to a peer's kernel.
    KernelProbe {
        link: u32,
        neighbor_probe: NeighborProbeParams,
    },
    /// A reply or heartbeat to an agent that has probed this node.
    Answer {
        to: SocketAddr,
        /// The session ID of the agent that sent the probe.
        session: u64,
        sequence: u64,
    },
    /// An alert to all other members that a node has stopped replying.
    Alert {
        node: String,
        sequence: u64,
        /// The time since the node's last reply.
        silence: Duration,
    },
}

/// The intervals that all monitors share.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProbeIntervals {
    /// The time between heartbeats, before it is adjusted for lag.
    pub(super) base_interval: Duration,
    pub(super) interval: Duration,
    pub(super) slow_interval: Duration,
    /// How long a target has to reply after an alert.
    pub(super) alert_timeout: Duration,
    /// Added to the timeout on a lossy network, to allow for extra probes.
    pub(super) loss_margin: Duration,
}

#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools)] // Independent flags.
pub(super) struct TargetMonitor {
    pub(super) config: ProbeConfig,
    /// Whether the same node is silent at another address.
    pub(super) is_partly_silent: bool,
    /// Whether the target had replied before it was switched to continuous probing.
    has_answered_before: bool,
    /// The start time of the pending check that an alert has triggered. It can be in the future. This is cleared when
    /// the target replies or times out.
    check_started_at: Option<Uptime>,
    /// How long the target had already been unresponsive when the check started, according to the alert.
    silence_at_check: Duration,
    /// When the target last replied to a check after an alert.
    alert_refuted_at: Option<Uptime>,
    /// When the last alert about the target arrived, unless its agent or kernel has replied since.
    pub(super) unanswered_alert_at: Option<Uptime>,
    /// The number of alerts sent since the target's last reply.
    alerts_sent: u8,
    pub(super) kernel_probed_at: Option<Uptime>,
    /// The number of probes sent to the node's kernel since its last reply, counting all of its addresses in this IP
    /// family.
    pub(super) unanswered_kernel_probes: usize,
    /// How the kernel is being probed while the agent is silent.
    pub(super) kernel_check: KernelCheck,
    /// Whether an ordinary ARP request was answered in the pending check, so that only its confirmation is missing.
    has_request_reply: bool,
    /// Whether the kernel only counts as alive because it isn't this node's turn to probe it yet.
    pub(super) is_awaiting_turn: bool,
    /// The health penalty that the target reported in its last reply.
    pub(super) penalty: u8,
    /// If a node is unresponsive at many addresses, they are probed in turn. The first value is this address's position
    /// in the rotation, and the second is the number of addresses.
    pub(super) turn: Option<(u64, u64)>,
    pub(super) state: PeerState,
    /// The state at the previous poll.
    pub(super) reported_state: PeerState,
    /// When monitoring started. This time and the next two are shifted forward whenever this node stalls.
    pub(super) started_at: Uptime,
    agent_seen_at: Option<Uptime>,
    /// When the kernel last replied, plus the time for which that reply stays valid. It can therefore be in the future.
    pub(super) kernel_seen_at: Option<Uptime>,
    probed_at: Option<Uptime>,
    /// The sequence number of the last heartbeat that the latest probe requested.
    pub(super) last_heartbeat: u64,
    /// The previous probe's last sequence number, and when the latest probe was sent. The target repeats that heartbeat
    /// until the latest probe reaches it. This is cleared when a newer reply arrives.
    pub(super) repeated_heartbeat: Option<(u64, Uptime)>,
    pub(super) next_probe_at: Uptime,
    pub(super) gaps: AnswerGapStats,
    answer_streak: u32,
    takeover_notice_until: Uptime,
    /// When the target last replied before it went silent.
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
            kernel_check: KernelCheck::default(),
            has_request_reply: false,
            is_awaiting_turn: false,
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

        // When the target switches to continuous probing, its earlier replies are too old to base a timeout on.
        let is_answering = self.state.is_answering();
        if previous_mode != ProbeMode::Continuous && config.mode == ProbeMode::Continuous && is_answering {
            if previous_mode == ProbeMode::OnAlert && !self.is_partly_silent {
                // Don't assume that the target is alive until it replies. Otherwise an isolated node would keep seeing
                // live peers, as it switched from one to the next.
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
            // If the node hasn't replied since a recent alert, it is probably dead, so probe its kernel without waiting
            // for a turn. Its state may still say that it is alive, either because the earlier check ran out of kernel
            // probes, or because the alert was ignored during the cooldown.
            if is_paced || !is_recent(self.unanswered_alert_at, now, ALERT_MEMORY) {
                self.await_turn(now);
            }
            self.start_alert_check(now, Duration::ZERO, config.alert_delay);
        }
    }

    /// Whether the target has a penalty that is known to be current. A target that is only probed after alerts may have
    /// recovered long ago.
    pub(super) fn has_current_penalty(&self) -> bool {
        self.penalty > 0 && self.config.mode != ProbeMode::OnAlert
    }

    /// Treats the target's kernel as alive until it is this node's turn to probe it.
    pub(super) fn await_turn(&mut self, now: Uptime) {
        let position = self.config.alert_delay.div_duration_f64(ALERT_STAGGER);
        if position > 0.0 {
            self.extend_kernel_life(now + KERNEL_PROBE_STAGGER.mul_f64(position));
            self.is_awaiting_turn = true;
        }
    }

    /// Discards a check that didn't probe the kernel, so that it can't make this node ignore an alert.
    pub(super) const fn skip_turn(&mut self) {
        if std::mem::replace(&mut self.is_awaiting_turn, false) {
            self.check_started_at = None;
            self.alert_refuted_at = None;
        }
    }

    /// Resets the state to `Unknown`, and forgets all earlier replies.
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

    /// Whether the target is currently probed at the heartbeat rate. That also applies to a new target, until its state
    /// is known.
    fn is_continuous(&self) -> bool {
        self.config.mode == ProbeMode::Continuous || self.is_unknown()
    }

    fn is_probed_without_alert(&self) -> bool {
        self.config.mode != ProbeMode::OnAlert || self.is_partly_silent || self.state != PeerState::Agent
    }

    /// Whether the monitor has any probes to send or a timeout to check.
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

    /// Schedules a check of the target after an alert. A node that would take over the target's VIPs checks
    /// immediately, and other nodes wait for `delay`. Returns false if the alert is ignored.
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
        self.has_request_reply = false;
        self.silence_at_check = silence + delay;
        self.next_probe_at = now + delay;
        true
    }

    /// If an alert about a continuously probed target is due, returns how long the target has been unresponsive.
    pub(super) fn take_due_alert(&mut self, now: Uptime, timing: ProbeIntervals) -> Option<Duration> {
        if self.config.mode != ProbeMode::Continuous || matches!(self.state, PeerState::Unknown | PeerState::Unheard) {
            return None;
        }

        let silence = self.silence_since(now, self.agent_seen_at.max(self.kernel_seen_at));
        let alerts_due = if self.state == PeerState::Silent {
            // Send a second alert, in case the first one didn't reach all members.
            2
        } else {
            u8::from(silence + ALERT_LEAD_TIME >= self.timeout(timing))
        };

        // Send each alert only once until the target replies, even if the measured silence shrinks because this node
        // was stalled.
        let is_due = alerts_due > self.alerts_sent;
        self.alerts_sent = self.alerts_sent.max(alerts_due);
        is_due.then_some(silence)
    }

    pub(super) fn handle_agent_answer(&mut self, now: Uptime, interval: Duration) {
        let is_unresponsive = self.is_unresponsive();
        let gap = self.agent_seen_at.map(|at| now.saturating_duration_since(at));
        // Record the gap, even if it caused a false alarm, so that the timeout grows. Ignore the short gaps caused by
        // extra replies between heartbeats.
        let samples = interval * 3 / 4..FALSE_ALARM_WINDOW;
        if let Some(gap) = gap.filter(|gap| self.config.mode == ProbeMode::Continuous && samples.contains(gap)) {
            // If the kernel replied during the gap, the timeout was long enough, so cap the sample. The agent may
            // simply have restarted.
            let limit = (self.state == PeerState::Node).then(|| self.gaps.silence_timeout(interval));
            self.gaps.record(gap.min(limit.unwrap_or(gap)));
            // Only adapt to a false alarm if the maximum timeout would have prevented it.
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
        self.kernel_check = KernelCheck::default();
        self.is_awaiting_turn = false;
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

    /// Whether to probe the target's kernel. The agent is always probed first, because that causes no ARP traffic.
    pub(super) fn needs_kernel_probe(&self, now: Uptime, timing: ProbeIntervals) -> bool {
        let suspect_at = match self.check_started_at {
            Some(started_at) => Some(started_at).filter(|at| self.kernel_seen_at < Some(*at)),
            None => self.silence_start().map(|start| {
                start.max(self.kernel_seen_at.unwrap_or_default()) + self.gaps.suspicion_delay(timing.interval)
            }),
        };
        self.config.neighbor_probe.is_some() && suspect_at.is_some_and(|at| now >= at + SUSPECT_PROBE_INTERVAL / 2)
    }

    /// Returns `None` unless the target's kernel is probed with ARP.
    pub(super) fn as_silent_peer<'a>(&self, target: &'a ProbeTarget) -> Option<SilentPeer<'a>> {
        Some(SilentPeer {
            target,
            request: self.config.neighbor_probe.filter(|request| request.ip.is_ipv4())?,
            vip_probe: self.config.vip_probe,
            suspicion: match self.check_started_at {
                _ if self.state == PeerState::Node => Suspicion::AgentOnly,
                Some(_) if self.has_request_reply => Suspicion::AgentOnly,
                Some(_) => Suspicion::Alert,
                None => Suspicion::LateHeartbeat,
            },
            is_departed: self.config.is_departed,
            has_two_nics: self.config.has_two_nics,
        })
    }

    /// Handles the reply to an ordinary request, if that isn't enough. If the check was waiting for it, the
    /// confirmation gets the full time, and this returns the number of attempts that the requests have used.
    pub(super) fn await_confirmation(&mut self, now: Uptime) -> usize {
        let is_expected = self.kernel_check == KernelCheck::RequestFirst && !self.has_request_reply;
        let Some(started_at) = self.check_started_at.filter(|_| is_expected) else {
            return 0;
        };
        self.has_request_reply = true;
        self.silence_at_check += now.saturating_duration_since(started_at);
        self.check_started_at = Some(now);
        self.kernel_probed_at = None;
        std::mem::take(&mut self.unanswered_kernel_probes)
    }

    /// Whether a recent kernel probe is still unanswered.
    pub(super) fn awaits_kernel(&self, now: Uptime) -> bool {
        is_recent(self.kernel_probed_at, now, MAX_ANSWER_AGE) && self.kernel_probed_at >= self.kernel_seen_at
    }

    /// Whether the target's heartbeats may just be delayed: its agent replied recently, and its kernel has been probed
    /// since then.
    pub(super) fn may_be_delayed(&self, now: Uptime, probed_at: Option<Uptime>) -> bool {
        let is_recent = self.state == PeerState::Agent || is_recent(self.agent_seen_at, now, FALSE_ALARM_WINDOW);
        is_recent && probed_at > self.agent_seen_at
    }

    /// Treats the kernel as alive until `until`, unless the target is already unresponsive.
    pub(super) fn extend_kernel_life(&mut self, until: Uptime) {
        if !self.is_unresponsive() {
            self.kernel_seen_at = self.kernel_seen_at.max(Some(until));
            self.alerts_sent = 0;
        }
    }

    /// Shifts the target's timestamps forward by `lag`, the time for which this node was stalled.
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
            let silent_since = self.kernel_seen_at.max(self.agent_seen_at).unwrap_or(self.started_at);
            self.conclude_silence(now, silent_since)
        } else {
            PeerState::Unheard
        };
    }

    /// Decides the target's state if its agent hasn't replied in time to the check that an alert triggered.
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
            self.conclude_silence(now, check_started_at.saturating_sub(self.silence_at_check))
        };
    }

    /// Returns the state of a target whose agent and kernel have both timed out. If the kernel wouldn't have replied
    /// anyway, it is assumed to be alive, and gossip decides. Any alert has already been sent, and isn't repeated.
    fn conclude_silence(&mut self, now: Uptime, silent_since: Uptime) -> PeerState {
        if self.kernel_check == KernelCheck::Inconclusive {
            self.kernel_seen_at = Some(now + KERNEL_ANSWER_TTL);
            self.unanswered_kernel_probes = 0;
            return PeerState::Node;
        }
        self.silent_since = silent_since;
        PeerState::Silent
    }

    /// Whether the target is probed continuously and its agent is replying.
    pub(super) fn is_healthy(&self) -> bool {
        self.is_continuous() && self.check_started_at.is_none() && self.state == PeerState::Agent
    }

    /// Returns the time from which the target's silence is measured. Returns `None` if the target isn't probed
    /// continuously, or is already unresponsive.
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

    /// Returns whether to probe the target now, moving its next probe earlier if needed. When the thread has woken for
    /// a deadline (`is_wakeup`), healthy targets that are due soon are probed too, because a wakeup costs more than a
    /// probe.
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

    /// Adds a probe for the target's agent to `messages`, and schedules the next one. Returns the reply interval that
    /// the probe requests.
    pub(super) fn send_probe(
        &mut self,
        now: Uptime,
        timing: ProbeIntervals,
        sequence: u64,
        target: &ProbeTarget,
        messages: &mut Vec<OutgoingMessage>,
    ) -> Duration {
        // If the previous slow probe went unanswered, start a check, just as after an alert.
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
            // This is only a fallback. Receiving the last heartbeat triggers the next probe earlier.
            answer_interval * (answer_count(answer_interval) + 1)
        } else if is_suspect {
            SUSPECT_PROBE_INTERVAL
        } else if self.is_unresponsive()
            && self.answer_streak == 0
            && self.silence_since(now, self.agent_seen_at) >= FALSE_ALARM_WINDOW
        {
            // If a target has been silent for a long time, probe it slowly, one address at a time. Each probe makes
            // this node's kernel send ARP requests for three seconds.
            self.turn
                .map_or(SILENT_PROBE_INTERVAL.max(timing.interval), |(position, count)| {
                    Duration::from_secs(count - (now.since_start().as_secs() + position) % count)
                })
        } else if self.is_unresponsive() {
            // Probe quickly at first, so that a false alarm ends sooner.
            timing.interval / 2
        } else if self.is_continuous() {
            timing.interval
        } else if has_taken_over {
            TAKEOVER_NOTICE_INTERVAL
        } else {
            timing.slow_interval
        };

        // Schedule from when this probe was due, to keep the rate constant, unless it is long overdue.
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

        // Wake up before the next probe if the target becomes suspect, needs an alert or times out earlier.
        let suspect_at = last + self.gaps.suspicion_delay(timing.interval);
        let is_suspected = self.probed_at.is_some_and(|at| at >= suspect_at);
        // A suspect target is probed again, but not immediately after the previous probe.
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

/// Whether `at` is set and is less than `window` before `now`.
fn is_recent(at: Option<Uptime>, now: Uptime, window: Duration) -> bool {
    at.is_some_and(|at| now.saturating_duration_since(at) < window)
}
