//! The failure detector's state machine. It holds the monitors for all targets, the intervals that they share, and the
//! heartbeats that this node sends to others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::placement::peer_state::{LinkProbe, PeerState, PeerStates, ProbeTarget};
use ipnet::IpNet;
use linux::neighbor::frame::Mac;

use super::adaptive_timeout::min_timeout;
use super::arp_checks::{ArpChecks, KernelCheck};
use super::arp_schedule::CheckedPeer;
use super::heartbeat::{HEARTBEAT_INTERVAL, HeartbeatSender, IncomingProbe, answer_count};
use super::kernel_probe_budget::{KernelProbeBudget, Peer};
use super::packet::node_id;
use super::target_monitor::{
    FALSE_ALARM_WINDOW, KERNEL_ANSWER_TTL, KERNEL_PROBE_STAGGER, MAX_ANSWER_AGE, OutgoingMessage, ProbeAssignment,
    ProbeIntervals, ProbeMode, TargetMonitor,
};

/// The maximum rate of replies per IP family, across all targets except suspect ones. With more than 20 targets, the
/// intervals grow. Detection then gets slower, but the traffic stays constant.
const MAX_ANSWERS_PER_SECOND: u32 = 400;
/// The minimum time that a node gets to reply after an alert about it. This is enough for three probes to its agent and
/// three to its kernel.
const ALERT_CHECK_TIMEOUT: Duration = Duration::from_millis(30);
/// The interval between probes to targets in [`ProbeMode::Slow`].
const SLOW_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// A delay shorter than this is normal timer inaccuracy, and doesn't count as lag.
const TIMER_SLACK: Duration = Duration::from_millis(5);
/// If the detector lags because this node's CPUs are busy, it requests fewer heartbeats. Their interval becomes this
/// multiple of the average lag, up to [`MAX_LAG_INTERVAL`].
const LAG_INTERVAL_FACTOR: u32 = 8;
const MAX_LAG_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Clone, Debug, Default)]
pub struct FailureDetector {
    /// Sorted by target. An index into this list is valid until the next call to [`FailureDetector::set_targets`].
    monitors: Vec<(ProbeTarget, TargetMonitor)>,
    /// The indexes of the monitors that have pending work. There are usually only a few.
    active: BTreeSet<usize>,
    /// The indexes of each node's monitors, keyed by the node ID that packets use.
    indexes_by_node: HashMap<[u8; 16], Vec<usize>>,
    /// The expected replies by sequence number, each with its monitor's index and the time at which it is due.
    pending_answers: BTreeMap<u64, (usize, Uptime)>,
    /// The heartbeats that this node sends to the nodes that probe it.
    heartbeats: HeartbeatSender,
    /// This node's health penalty in each subnet. Heartbeats include it, so that peers know it even without gossip.
    own_penalties: BTreeMap<IpNet, u8>,
    kernel_probes: KernelProbeBudget,
    pub(super) arp_checks: ArpChecks,
    /// The sequence number of the most recently requested reply.
    sequence: u64,
    /// When [`FailureDetector::poll`] should be called next.
    poll_deadline: Option<Uptime>,
    /// The longest time by which this node has missed `poll_deadline` since the last poll.
    lag: Duration,
    mean_lag: Duration,
    timing: ProbeIntervals,
    revision: u64,
    false_alarms: u64,
}

impl FailureDetector {
    /// If `is_paced` is set, kernel probes are spread out, so that neither they nor their replies come in bursts.
    pub fn new(is_paced: bool) -> Self {
        let mut detector = Self::default();
        detector.kernel_probes.is_paced = is_paced;
        detector
    }

    pub fn set_own_penalties(&mut self, penalties: BTreeMap<IpNet, u8>) {
        self.own_penalties = penalties;
    }

    /// Returns the penalty to report to `peer`, which is this node's penalty in the peer's subnet.
    pub fn own_penalty(&self, peer: IpAddr) -> u8 {
        self.own_penalties
            .iter()
            .find(|(net, _)| net.contains(&peer))
            .map_or(0, |(_, penalty)| *penalty)
    }

    /// Replaces the probe targets. A target that was already being probed keeps its state.
    pub fn set_targets(&mut self, now: Uptime, assignment: &ProbeAssignment) {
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

        let mut previous: BTreeMap<ProbeTarget, (usize, TargetMonitor)> = std::mem::take(&mut self.monitors)
            .into_iter()
            .enumerate()
            .map(|(index, (target, monitor))| (target, (index, monitor)))
            .collect();
        let added = assignment.keys().filter(|target| !previous.contains_key(target));
        // Spread the first probes over one interval, or over a longer time if there are many new targets.
        let spacing = answer_spacing.max(self.timing.interval / count(added.count()).max(1));
        let mut start_times = (0..).map(|position| now + spacing * position);

        let mut new_indexes = HashMap::new();
        for ((target, config), index) in assignment.iter().zip(0..) {
            let mut monitor = match previous.remove(target) {
                Some((old_index, monitor)) => {
                    new_indexes.insert(old_index, index);
                    monitor
                }
                None => TargetMonitor::new(start_times.next().unwrap_or(now), *config),
            };
            monitor.configure(now, *config, self.kernel_probes.is_paced);
            self.monitors.push((target.clone(), monitor));
        }

        self.pending_answers = std::mem::take(&mut self.pending_answers)
            .into_iter()
            .filter_map(|(sequence, (index, at))| Some((sequence, (*new_indexes.get(&index)?, at))))
            .collect();

        self.indexes_by_node.clear();
        for (index, (target, _)) in self.monitors.iter().enumerate() {
            let indexes = self.indexes_by_node.entry(node_id(&target.node));
            indexes.or_default().push(index);
        }

        let active = self
            .monitors
            .iter()
            .enumerate()
            .filter(|(_, (_, monitor))| monitor.is_active(now));
        self.active = active.map(|(index, _)| index).collect();
        self.update_alert_timeout();
    }

    /// Gives a node more time to reply after an alert about it, if the continuously probed targets reply irregularly.
    fn update_alert_timeout(&mut self) {
        let answering = self
            .active
            .iter()
            .filter_map(|index| self.monitors.get(*index))
            .filter(|(_, monitor)| monitor.config.mode == ProbeMode::Continuous && monitor.state == PeerState::Agent);
        let timeouts = answering.map(|(_, monitor)| monitor.timeout(self.timing));
        let minimum = min_timeout(self.timing.interval);
        self.timing.alert_timeout = ALERT_CHECK_TIMEOUT + timeouts.max().unwrap_or(minimum).saturating_sub(minimum);
    }

    fn index_of(&self, target: &ProbeTarget) -> Option<usize> {
        self.monitors.binary_search_by(|(other, _)| other.cmp(target)).ok()
    }

    /// Discards a target's state. Use this if it only went silent because of a fault on this node.
    pub fn reset_target(&mut self, now: Uptime, target: &ProbeTarget) {
        if let Some(index) = self.index_of(target)
            && let Some((_, monitor)) = self.monitors.get_mut(index)
        {
            monitor.reset(now);
            self.active.insert(index);
        }
    }

    /// Handles an authenticated alert, which says that `node` hasn't replied to the alert's sender for `silence`.
    pub fn handle_alert(&mut self, now: Uptime, node: &[u8; 16], silence: Duration) {
        self.discount_lag(now);
        self.update_alert_timeout();
        for index in self.indexes_by_node.get(node).into_iter().flatten() {
            let Some((_, monitor)) = self.monitors.get_mut(*index) else {
                continue;
            };
            monitor.unanswered_alert_at = Some(now);
            if !self.kernel_probes.is_paced {
                monitor.skip_turn();
            }
            if monitor.start_alert_check(now, silence, monitor.config.alert_delay) {
                if self.kernel_probes.is_paced {
                    monitor.await_turn(now);
                } else {
                    monitor.kernel_seen_at = monitor.kernel_seen_at.min(Some(now.saturating_sub(TIMER_SLACK)));
                }
                self.active.insert(*index);
            }
        }
    }

    /// Handles an authenticated probe from another agent. The next poll replies to it, and later polls send the
    /// requested heartbeats.
    pub fn handle_probe(&mut self, now: Uptime, probe: IncomingProbe) {
        self.heartbeats.subscribe(now, probe);
    }

    /// Handles an authenticated reply to one of this process's probes.
    pub fn handle_agent_answer(&mut self, now: Uptime, sequence: u64, penalty: u8) {
        self.discount_lag(now);
        // A probe requests a series of replies (heartbeats), each of which is only accepted once. The exception is the
        // last one in the series, which the target may repeat until it receives the next probe.
        let pending = self.pending_answers.remove(&sequence);
        let Some((index, at)) = pending.or_else(|| self.find_repeated_heartbeat(sequence)) else {
            return;
        };

        if now.saturating_duration_since(at) < MAX_ANSWER_AGE
            && let Some((_, monitor)) = self.monitors.get_mut(index)
        {
            // A heartbeat counts as lost if the next two have arrived without it. Several missing in a row are an
            // outage, not packet loss.
            let is_missing = |steps: u32| {
                let earlier = self.pending_answers.get(&sequence.wrapping_sub(steps.into()));
                earlier.is_some_and(|it| it.0 == index && it.1 + steps * HEARTBEAT_INTERVAL == at)
            };
            if is_missing(2) && !is_missing(1) && !is_missing(3) {
                self.kernel_probes.loss_seen_at = Some(now);
            }

            monitor.repeated_heartbeat.take_if(|(repeated, _)| *repeated < sequence);
            monitor.handle_agent_answer(now, self.timing.interval);
            self.revision += u64::from(std::mem::replace(&mut monitor.penalty, penalty) != penalty);
            if sequence == monitor.last_heartbeat {
                // Send the next probe before the next heartbeat would be due, so that the heartbeats continue without a
                // gap.
                monitor.next_probe_at = monitor.next_probe_at.min(now + self.timing.interval / 2);
            }
        }
        self.postpone_deadline();
    }

    /// Finds the monitor whose target may be repeating the heartbeat with this sequence number. Returns its index, and
    /// when the repeats were first allowed.
    fn find_repeated_heartbeat(&self, sequence: u64) -> Option<(usize, Uptime)> {
        self.active.iter().find_map(|index| {
            let (repeated, since) = self.monitors.get(*index)?.1.repeated_heartbeat?;
            (repeated == sequence).then_some((*index, since))
        })
    }

    /// Handles the reply to an ARP probe from 0.0.0.0, or a neighbour advertisement.
    pub fn handle_kernel_answer(&mut self, now: Uptime, link: u32, ip: IpAddr, mac: Mac) {
        self.arp_checks.handle_probe_reply(now, link, ip, mac);
        self.discount_lag(now);
        let is_answered = |target: &ProbeTarget, monitor: &TargetMonitor| {
            let request = monitor.config.neighbor_probe.map(|request| (target.link, request));
            let mut packets = request.into_iter().chain(monitor.kernel_check.probe());
            packets.any(|(sent_on, packet)| (sent_on, packet.ip, packet.mac) == (link, ip, mac))
        };
        if let Some(answered) = self.find_probed(now, is_answered) {
            self.record_kernel_answer(now, &answered, false);
        }
        self.postpone_deadline();
    }

    /// Handles the reply to an ordinary ARP request, which may come from a switch with ARP suppression.
    pub fn handle_request_reply(&mut self, now: Uptime, link: u32, ip: IpAddr, mac: Mac) {
        self.arp_checks.handle_request_reply(now, link, ip, mac);
        self.discount_lag(now);
        let is_answered = |target: &ProbeTarget, monitor: &TargetMonitor| {
            let request = monitor.config.neighbor_probe;
            request.is_some_and(|request| (target.link, request.ip, request.mac) == (link, ip, mac))
        };
        if let Some(answered) = self.find_probed(now, is_answered) {
            self.record_kernel_answer(now, &answered, true);
        }
        self.postpone_deadline();
    }

    /// Records a kernel's reply. It also counts for the node's other addresses in the same IP family, unless they have
    /// an unanswered probe.
    fn record_kernel_answer(&mut self, now: Uptime, answered: &ProbeTarget, is_request_reply: bool) {
        let node_count = u32::try_from(self.indexes_by_node.len()).unwrap_or(u32::MAX);
        let mut unconfirmed_requests = 0;
        for (target, monitor) in self.monitors_of(Some(answered)) {
            let is_shared = target.address.is_ipv4() == answered.address.is_ipv4() && !monitor.awaits_kernel(now);
            if !is_shared && target != answered {
                continue;
            }
            if is_request_reply && !monitor.kernel_check.accepts_request_reply() {
                unconfirmed_requests = unconfirmed_requests.max(monitor.await_confirmation(now));
                continue;
            }

            let ttl = match monitor.config.mode {
                ProbeMode::Continuous => KERNEL_ANSWER_TTL,
                ProbeMode::Slow | ProbeMode::OnAlert => KERNEL_ANSWER_TTL.max(KERNEL_PROBE_STAGGER * node_count),
            };
            monitor.extend_kernel_life(now + ttl);
            monitor.unanswered_alert_at = None;
            monitor.unanswered_kernel_probes = 0;
            monitor.is_awaiting_turn = false;
        }

        for _ in 0..unconfirmed_requests {
            self.kernel_probes.refund(&(answered.node.clone(), Family::V4));
        }
    }

    /// Handles any other IP packet from a node whose kernel has been probed. This only postpones the timeout. It
    /// doesn't prove that the node works, because a node that can't receive packets can still send them.
    pub(crate) fn handle_peer_traffic(&mut self, now: Uptime, link: u32, family: Family, mac: Mac) {
        self.discount_lag(now);
        let sender = self.find_probed(now, |target, monitor| {
            let request = monitor.config.neighbor_probe;
            request.is_some_and(|request| (target.link, Family::of(request.ip), request.mac) == (link, family, mac))
        });
        let probed_at = self
            .monitors_of(sender.as_ref())
            .filter_map(|(_, monitor)| monitor.kernel_probed_at)
            .max();

        for (_, monitor) in self.monitors_of(sender.as_ref()) {
            if monitor.may_be_delayed(now, probed_at) {
                monitor.unanswered_kernel_probes = 0;
                monitor.extend_kernel_life(now);
            }
        }
        self.postpone_deadline();
    }

    /// Finds a target that `matches`, and whose kernel was probed recently.
    fn find_probed(&self, now: Uptime, matches: impl Fn(&ProbeTarget, &TargetMonitor) -> bool) -> Option<ProbeTarget> {
        let mut active = self.active.iter().filter_map(|index| self.monitors.get(*index));
        let (target, _) = active.find(|(target, monitor)| {
            monitor.kernel_probed_at.is_some_and(|at| now < at + MAX_ANSWER_AGE) && matches(target, monitor)
        })?;
        Some(target.clone())
    }

    /// Returns all monitors for the same node as `target`.
    fn monitors_of(&mut self, target: Option<&ProbeTarget>) -> impl Iterator<Item = &mut (ProbeTarget, TargetMonitor)> {
        let first = target.map(|target| self.monitors.partition_point(|(other, _)| other.node < target.node));
        self.monitors
            .iter_mut()
            .skip(first.unwrap_or(usize::MAX))
            .take_while(move |(other, _)| target.is_some_and(|target| target.node == other.node))
    }

    /// Postpones the poll deadline after a reply, but never moves it earlier. `discount_lag` subtracts any time past
    /// the deadline from the targets' silence. With an earlier deadline it would do so again for every packet, and a
    /// flood could keep a dead node alive.
    fn postpone_deadline(&mut self) {
        self.poll_deadline = self.poll_deadline.max(self.next_deadline());
    }

    /// Lengthens the heartbeat interval while this node is short of CPU.
    fn adapt_interval_to_lag(&mut self) {
        let lag_interval = (LAG_INTERVAL_FACTOR * self.mean_lag).min(MAX_LAG_INTERVAL);
        self.timing.interval = self.timing.base_interval.max(lag_interval);
    }

    /// If this node is running late, subtracts the delay from every target's silence, so that a local stall isn't
    /// blamed on the peers.
    fn discount_lag(&mut self, now: Uptime) {
        let Some(due) = self.poll_deadline else { return };
        let lag = now.saturating_duration_since(due);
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

    /// Returns the messages to send now. Pass in all received packets first, or unread replies will count as silence.
    pub fn poll(&mut self, now: Uptime) -> Vec<OutgoingMessage> {
        let is_due = self.poll_deadline.is_some_and(|at| at <= now);
        self.discount_lag(now);
        if is_due {
            // Cap the sample, so that one long pause doesn't dominate the mean.
            let lag = std::mem::take(&mut self.lag).min(MAX_LAG_INTERVAL / LAG_INTERVAL_FACTOR);
            self.mean_lag = (31 * self.mean_lag + lag) / 32;
            self.adapt_interval_to_lag();
        }

        self.timing.loss_margin = self.kernel_probes.loss_margin(now);

        let answers = self
            .heartbeats
            .poll(now)
            .into_iter()
            .map(|probe| OutgoingMessage::Answer {
                to: probe.source,
                session: probe.session,
                sequence: probe.sequence,
            });
        let mut messages: Vec<OutgoingMessage> = answers.collect();

        for (node, silence) in self.poll_monitors(now, is_due, &mut messages) {
            self.handle_alert(now, &node_id(&node), silence);
            self.sequence += 1;
            let sequence = self.sequence;
            messages.push(OutgoingMessage::Alert {
                node,
                sequence,
                silence,
            });
        }

        while let Some(oldest) = self.pending_answers.first_entry()
            && now.saturating_duration_since(oldest.get().1) >= MAX_ANSWER_AGE
        {
            oldest.remove();
        }
        self.poll_deadline = self.next_deadline();
        messages
    }

    /// Updates the state of each active monitor, and adds any probes that are due to `messages`. Returns the nodes to
    /// send an alert about, each with how long it has been unresponsive.
    fn poll_monitors(
        &mut self,
        now: Uptime,
        is_due: bool,
        messages: &mut Vec<OutgoingMessage>,
    ) -> BTreeMap<String, Duration> {
        let timing = self.timing;
        let mut idle = Vec::new();
        let mut alerts = BTreeMap::new();
        let mut changed_nodes = BTreeSet::new();
        let mut kernel_targets: BTreeMap<Peer, Vec<usize>> = BTreeMap::new();
        for index in &self.active {
            let Some((target, monitor)) = self.monitors.get_mut(*index) else {
                continue;
            };
            monitor.update_state(now, timing);
            let state = monitor.current_state();
            if monitor.reported_state != state {
                let is_brief = now.saturating_duration_since(monitor.silent_since) < FALSE_ALARM_WINDOW;
                self.false_alarms += u64::from(monitor.reported_state == PeerState::Silent && is_brief);
                if monitor.is_unresponsive() || monitor.turn.is_some() || monitor.reported_state == PeerState::Silent {
                    changed_nodes.insert(node_id(&target.node));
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
            // Between probes, the check still decides whether replies at the node's other addresses count.
            let needs_probe = monitor.needs_kernel_probe(now, timing);
            if (needs_probe || monitor.state == PeerState::Node)
                && let Some(peer) = monitor.as_silent_peer(target)
            {
                monitor.kernel_check = self.arp_checks.select_check(now, &peer);
            }
            if needs_probe {
                let peer = (target.node.clone(), Family::of(target.address));
                kernel_targets.entry(peer).or_default().push(*index);
            }
            if !monitor.check_probe_due(now, timing, is_due) {
                continue;
            }

            let answer_interval = monitor.send_probe(now, timing, self.sequence + 1, target, messages);
            for answer in 0..answer_count(answer_interval) {
                self.sequence += 1;
                self.pending_answers
                    .insert(self.sequence, (*index, now + answer_interval * answer));
            }
            if !answer_interval.is_zero() {
                monitor.repeated_heartbeat.get_or_insert((monitor.last_heartbeat, now));
                monitor.last_heartbeat = self.sequence;
            }
        }

        for (peer, targets) in kernel_targets {
            messages.extend(self.probe_kernel(now, peer, &targets));
        }
        for index in idle {
            self.active.remove(&index);
        }
        for node in changed_nodes {
            self.probe_other_addresses(now, &node);
        }
        alerts
    }

    /// Probes the address of a peer's kernel that has waited longest. `indexes` identifies the peer's monitors that
    /// need a probe. If the budget is exhausted, their timeouts are postponed until enough probes have failed.
    fn probe_kernel(&mut self, now: Uptime, peer: Peer, indexes: &[usize]) -> Option<OutgoingMessage> {
        let queue = indexes
            .iter()
            .filter_map(|index| Some((self.monitors.get(*index)?.1.kernel_probed_at, *index)));
        let (_, index) = queue.min()?;

        let is_exhausted = self.kernel_probes.is_exhausted(now, &peer);
        let is_sent = !is_exhausted && !self.kernel_probes.is_too_soon(now, &peer);
        for index in indexes {
            let (_, monitor) = self.monitors.get_mut(*index)?;
            monitor.unanswered_kernel_probes += usize::from(is_sent);
            if is_exhausted && monitor.unanswered_kernel_probes < self.kernel_probes.probes_needed(now) {
                monitor.extend_kernel_life(now);
            }
        }
        if !is_sent {
            return None;
        }

        self.kernel_probes.spend(now, peer);
        let (target, monitor) = self.monitors.get_mut(index)?;
        monitor.kernel_probed_at = Some(now);
        monitor.is_awaiting_turn = false;
        let (link, neighbor_probe) = match monitor.kernel_check {
            KernelCheck::Probe(probe) => probe,
            KernelCheck::Alternate(probe) if monitor.unanswered_kernel_probes.is_multiple_of(2) => probe,
            _ => (target.link, monitor.config.neighbor_probe?),
        };
        Some(OutgoingMessage::KernelProbe { link, neighbor_probe })
    }

    /// Returns the ARP packets that test live peers and their links now. These checks need no deadline, because this
    /// node wakes up regularly while any peer is probed.
    pub fn poll_arp_checks(&mut self, now: Uptime) -> Vec<LinkProbe> {
        if !self.arp_checks.is_due(now) {
            return Vec::new();
        }

        let (mut requests, mut probes) = (Vec::new(), Vec::new());
        for (target, monitor) in &self.monitors {
            let is_watched = monitor.is_healthy();
            if let Some(mut request) = monitor.config.neighbor_probe
                && target.address.is_ipv4()
                && monitor.state.is_answering()
            {
                // The configured address may be a VIP.
                request.ip = target.address;
                let packet = (target.link, request);
                requests.push(CheckedPeer { packet, is_watched });
            }
            // Without its agent, the peer may be dead, and an unanswered probe would say nothing about the link.
            if let Some(packet) = monitor.config.vip_probe
                && monitor.state == PeerState::Agent
            {
                probes.push(CheckedPeer { packet, is_watched });
            }
        }
        self.arp_checks.poll(now, &requests, &probes)
    }

    /// While a node is silent at one address, its other addresses are probed too. If more than two of its addresses in
    /// one IP family are unresponsive, they are probed in turn.
    fn probe_other_addresses(&mut self, now: Uptime, node: &[u8; 16]) {
        let Some(indexes) = self.indexes_by_node.get(node) else {
            return;
        };
        let monitors = indexes.iter().filter_map(|index| self.monitors.get(*index));
        let is_partly_silent = monitors.clone().any(|(_, monitor)| monitor.state == PeerState::Silent);
        let unresponsive: Vec<IpAddr> = monitors
            .filter(|(_, monitor)| monitor.is_unresponsive())
            .map(|(target, _)| target.address)
            .collect();

        for index in indexes {
            let Some((target, monitor)) = self.monitors.get_mut(*index) else {
                continue;
            };
            let in_family = unresponsive
                .iter()
                .filter(|ip| ip.is_ipv4() == target.address.is_ipv4());
            let turn = in_family
                .clone()
                .position(|ip| *ip == target.address)
                .zip(Some(in_family.count()));
            let turn = turn
                .filter(|(_, count)| *count > 2)
                .map(|(at, count)| (at as u64, count as u64));

            monitor.is_partly_silent = is_partly_silent;
            let has_new_turn = std::mem::replace(&mut monitor.turn, turn) != turn;
            if monitor.is_active(now) && (self.active.insert(*index) || has_new_turn) {
                monitor.next_probe_at = now;
            }
        }
    }

    /// Returns when to call [`FailureDetector::poll`] next if no packet arrives. Returns `None` if there are no probes
    /// or heartbeats to send.
    pub fn next_deadline(&self) -> Option<Uptime> {
        self.active
            .iter()
            .filter_map(|index| self.monitors.get(*index))
            .map(|(_, monitor)| monitor.next_deadline(self.timing))
            .chain(self.heartbeats.next_deadline())
            .min()
    }

    /// A counter that increases whenever a target's state changes, so that callers don't have to compare all states.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns each target's state. Targets in [`ProbeMode::OnAlert`] aren't checked regularly, so their states may be
    /// out of date.
    pub fn peer_states(&self) -> PeerStates {
        self.monitors
            .iter()
            .map(|(target, monitor)| (target.clone(), monitor.current_state()))
            .collect()
    }

    /// Returns the health penalty from each target's latest reply. Targets without a current penalty are omitted.
    pub fn peer_penalties(&self) -> BTreeMap<ProbeTarget, u8> {
        let demoted = self
            .monitors
            .iter()
            .filter(|(_, monitor)| monitor.has_current_penalty());
        demoted
            .map(|(target, monitor)| (target.clone(), monitor.penalty))
            .collect()
    }

    /// Returns when each silent target last replied.
    pub fn last_seen(&self) -> impl Iterator<Item = (ProbeTarget, Uptime)> {
        let silent = self
            .monitors
            .iter()
            .filter(|(_, monitor)| monitor.state == PeerState::Silent);
        silent.map(|(target, monitor)| (target.clone(), monitor.silent_since))
    }

    /// Returns each target with the time at which monitoring started, and its current timeout.
    pub(crate) fn timings(&self) -> impl Iterator<Item = (ProbeTarget, Uptime, Duration)> {
        self.monitors.iter().map(|(target, monitor)| {
            let timeout = match monitor.config.mode {
                ProbeMode::Continuous => monitor.timeout(self.timing),
                ProbeMode::Slow | ProbeMode::OnAlert => self.timing.alert_timeout,
            };
            (target.clone(), monitor.started_at, timeout)
        })
    }

    /// Returns the number of false alarms since the previous call.
    pub(crate) const fn take_false_alarms(&mut self) -> u64 {
        std::mem::replace(&mut self.false_alarms, 0)
    }
}

#[cfg(test)]
mod tests;
