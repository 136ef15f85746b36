//! The monitors of all targets, the intervals that they share, and the heartbeats for other nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::placement::peer_state::{PeerState, PeerStates, ProbeTarget};
use ipnet::IpNet;

use super::adaptive_timeout::min_timeout;
use super::arp_checks::ArpChecks;
use super::arp_confirmation::RequestReply;
use super::arp_probe_check::LinkProbe;
use super::heartbeat::{HEARTBEAT_INTERVAL, HeartbeatSender, IncomingProbe, answer_count};
use super::kernel_probe_budget::{KernelProbeBudget, Peer};
use super::packet::node_id;
use super::target_monitor::{
    FALSE_ALARM_WINDOW, KERNEL_ANSWER_TTL, KERNEL_PROBE_STAGGER, MAX_ANSWER_AGE, OutgoingMessage, ProbeAssignment,
    ProbeIntervals, ProbeMode, TargetMonitor,
};
use crate::vips::neighbor::frame::Mac;

/// Limit per family for all targets together, except suspect ones. With more than twenty targets the intervals grow and
/// detection becomes slower, but the traffic does not grow.
const MAX_ANSWERS_PER_SECOND: u32 = 400;
/// Least time for a node to reply after an alert: enough for three probes of either kind.
const ALERT_CHECK_TIMEOUT: Duration = Duration::from_millis(30);
/// Interval of probes to nodes with [`ProbeMode::Slow`].
const SLOW_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Smaller lags are the timer's granularity.
const TIMER_SLACK: Duration = Duration::from_millis(5);
/// If the detector lags because this node's CPUs are busy, heartbeats become rarer: their interval is this many times
/// the lag, up to [`MAX_LAG_INTERVAL`].
const LAG_INTERVAL_FACTOR: u32 = 8;
const MAX_LAG_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Clone, Debug, Default)]
pub struct FailureDetector {
    /// Sorted by target. Indexes are valid until the next [`FailureDetector::set_targets`].
    monitors: Vec<(ProbeTarget, TargetMonitor)>,
    /// Indexes of monitors with pending work. Nearly always few.
    active: BTreeSet<usize>,
    /// By the node's id in packets.
    indexes_by_node: HashMap<[u8; 16], Vec<usize>>,
    /// By sequence number: the index of the monitor, and when the reply is due.
    pending_answers: BTreeMap<u64, (usize, Uptime)>,
    /// Heartbeats for nodes that probe this one.
    heartbeats: HeartbeatSender,
    /// The penalties of this node. Heartbeats carry them, so that peers know them without gossip.
    own_penalties: BTreeMap<IpNet, u8>,
    kernel_probes: KernelProbeBudget,
    pub(super) arp_checks: ArpChecks,
    /// Sequence number of the last requested reply.
    sequence: u64,
    /// When [`FailureDetector::poll`] should be called next.
    poll_deadline: Option<Uptime>,
    /// The greatest delay behind `poll_deadline` since the last poll.
    lag: Duration,
    mean_lag: Duration,
    timing: ProbeIntervals,
    revision: u64,
    false_alarms: u64,
}

impl FailureDetector {
    /// `is_paced` avoids all bursts of kernel probes, and of their replies.
    pub fn new(is_paced: bool) -> Self {
        let mut detector = Self::default();
        detector.kernel_probes.is_paced = is_paced;
        detector
    }

    pub fn set_own_penalties(&mut self, penalties: BTreeMap<IpNet, u8>) {
        self.own_penalties = penalties;
    }

    /// The penalty for a reply to a peer at this address.
    pub fn own_penalty(&self, peer: IpAddr) -> u8 {
        self.own_penalties
            .iter()
            .find(|(net, _)| net.contains(&peer))
            .map_or(0, |(_, penalty)| *penalty)
    }

    /// Monitors of targets that stay keep their state.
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

    /// Extends the timeout after alerts if the continuous targets reply irregularly.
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

    /// Drops the state of a target. For silences that a fault of this node has caused.
    pub fn reset_target(&mut self, now: Uptime, target: &ProbeTarget) {
        if let Some(index) = self.index_of(target)
            && let Some((_, monitor)) = self.monitors.get_mut(index)
        {
            monitor.reset(now);
            self.active.insert(index);
        }
    }

    /// Handles an authenticated alert: a node has not replied to the sender for this long.
    pub fn handle_alert(&mut self, now: Uptime, node: &[u8; 16], silence: Duration) {
        self.discount_lag(now);
        self.update_alert_timeout();
        for index in self.indexes_by_node.get(node).into_iter().flatten() {
            let Some((_, monitor)) = self.monitors.get_mut(*index) else {
                continue;
            };
            monitor.unanswered_alert_at = Some(now);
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

    /// Handles an authenticated probe of another agent. The next poll replies to it, and later ones send the requested
    /// heartbeats.
    pub fn handle_probe(&mut self, now: Uptime, probe: IncomingProbe) {
        self.heartbeats.subscribe(now, probe);
    }

    /// Handles an authenticated reply to a probe of this process.
    pub fn handle_agent_answer(&mut self, now: Uptime, sequence: u64, penalty: u8) {
        self.discount_lag(now);
        // Each reply counts once, except the last heartbeat while the next ones are outstanding.
        let pending = self.pending_answers.remove(&sequence);
        let Some((index, at)) = pending.or_else(|| self.find_repeated_heartbeat(sequence)) else {
            return;
        };

        if now.saturating_duration_since(at) < MAX_ANSWER_AGE
            && let Some((_, monitor)) = self.monitors.get_mut(index)
        {
            // A heartbeat is lost if the second one after it has come. Several in a row are an outage.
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
                // The next probe is sent before another reply would be due, so that there is no gap.
                monitor.next_probe_at = monitor.next_probe_at.min(now + self.timing.interval / 2);
            }
        }
        self.postpone_deadline();
    }

    /// The index of the monitor whose target may repeat this heartbeat, and since when.
    fn find_repeated_heartbeat(&self, sequence: u64) -> Option<(usize, Uptime)> {
        self.active.iter().find_map(|index| {
            let (repeated, since) = self.monitors.get(*index)?.1.repeated_heartbeat?;
            (repeated == sequence).then_some((*index, since))
        })
    }

    /// Handles the reply to an ARP probe from 0.0.0.0, or a neighbour advertisement.
    pub fn handle_kernel_answer(&mut self, now: Uptime, link: u32, ip: IpAddr, mac: Mac) {
        self.discount_lag(now);
        if let Some(answered) = self.find_probed(now, link, mac, |probed_ip| probed_ip == ip) {
            self.record_kernel_answer(now, &answered, true);
        }
        self.postpone_deadline();
    }

    /// Handles the reply to an ordinary ARP request. If the link passes probes, the reply may need a
    /// [confirmation](super::arp_confirmation).
    pub(super) fn handle_request_reply(&mut self, now: Uptime, link: u32, ip: IpAddr, mac: Mac) {
        self.discount_lag(now);
        if let Some(answered) = self.find_probed(now, link, mac, |probed_ip| probed_ip == ip)
            && let Some((_, monitor)) = self.index_of(&answered).and_then(|index| self.monitors.get_mut(index))
        {
            let reply = if self.arp_checks.passes_probes(link) {
                monitor.arp_confirmation.handle_request_reply(now)
            } else {
                RequestReply::Trusted
            };
            match reply {
                RequestReply::Trusted => self.record_kernel_answer(now, &answered, false),
                RequestReply::Unconfirmed(delay) => self.await_confirmation(now, &answered, delay),
                RequestReply::Unexpected => {}
            }
        }
        self.postpone_deadline();
    }

    /// Gives the confirmation the time and the attempts that the answered request has used up.
    fn await_confirmation(&mut self, now: Uptime, answered: &ProbeTarget, delay: Duration) {
        self.kernel_probes.refund(&(answered.node.clone(), Family::V4));
        for (target, monitor) in self.monitors_of(Some(answered)) {
            if target.address.is_ipv4() && monitor.unanswered_kernel_probes > 0 {
                monitor.unanswered_kernel_probes -= 1;
                monitor.discount_lag(now, delay);
            }
        }
    }

    /// Records that a kernel is alive. The reply also counts for the node's other addresses in the same IP family,
    /// unless they have an unanswered probe.
    fn record_kernel_answer(&mut self, now: Uptime, answered: &ProbeTarget, is_confirmed: bool) {
        let node_count = u32::try_from(self.indexes_by_node.len()).unwrap_or(u32::MAX);
        for (target, monitor) in self.monitors_of(Some(answered)) {
            let ttl = match monitor.config.mode {
                ProbeMode::Continuous => KERNEL_ANSWER_TTL,
                ProbeMode::Slow | ProbeMode::OnAlert => KERNEL_ANSWER_TTL.max(KERNEL_PROBE_STAGGER * node_count),
            };
            let is_shared = target.address.is_ipv4() == answered.address.is_ipv4() && !monitor.awaits_kernel(now);
            if is_shared || target == answered {
                monitor.extend_kernel_life(now + ttl);
                monitor.unanswered_alert_at = None;
                monitor.unanswered_kernel_probes = 0;
                monitor.arp_confirmation.finish(is_confirmed);
            }
        }
    }

    /// Handles any other packet of a node whose kernel was probed. It only delays the timeout, because a node that
    /// receives nothing still sends.
    pub fn handle_peer_traffic(&mut self, now: Uptime, link: u32, family: Family, mac: Mac) {
        self.discount_lag(now);
        let sender = self.find_probed(now, link, mac, |probed_ip| Family::of(probed_ip) == family);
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

    /// The target at this Ethernet address whose kernel was probed a moment ago.
    fn find_probed(&self, now: Uptime, link: u32, mac: Mac, matches: impl Fn(IpAddr) -> bool) -> Option<ProbeTarget> {
        let (target, _) =
            self.active
                .iter()
                .filter_map(|index| self.monitors.get(*index))
                .find(|(target, monitor)| {
                    let probe = monitor.config.neighbor_probe;
                    target.link == link
                        && probe.is_some_and(|probe| probe.mac == mac && matches(probe.ip))
                        && monitor.kernel_probed_at.is_some_and(|at| now < at + MAX_ANSWER_AGE)
                })?;
        Some(target.clone())
    }

    /// The monitors of a target's node.
    fn monitors_of(&mut self, target: Option<&ProbeTarget>) -> impl Iterator<Item = &mut (ProbeTarget, TargetMonitor)> {
        let first = target.map(|target| self.monitors.partition_point(|(other, _)| other.node < target.node));
        self.monitors
            .iter_mut()
            .skip(first.unwrap_or(usize::MAX))
            .take_while(move |(other, _)| target.is_some_and(|target| target.node == other.node))
    }

    /// A reply moves the next deadline back. It never moves forward: lag would then be discounted again for each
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

    /// Returns the messages to send now. Pass all received packets in first, or unread replies count as silence.
    pub fn poll(&mut self, now: Uptime) -> Vec<OutgoingMessage> {
        let is_due = self.poll_deadline.is_some_and(|at| at <= now);
        self.discount_lag(now);
        if is_due {
            // Capped, so that one long pause does not dominate the mean.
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

    /// Updates the states of the active monitors, and adds their due probes to `messages`. Returns the nodes about
    /// which an alert is due, each with its silence.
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
            if monitor.needs_kernel_probe(now, timing) {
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

    /// Probes one address of a peer's kernel: the address with a due confirmation, or else the one that has waited
    /// longest. `indexes` identifies the peer's monitors that need a probe. If the budget is exhausted, their timeouts
    /// are postponed until enough probes have failed.
    fn probe_kernel(&mut self, now: Uptime, peer: Peer, indexes: &[usize]) -> Option<OutgoingMessage> {
        let is_exhausted = self.kernel_probes.is_exhausted(now, &peer);
        let is_sent = !is_exhausted && self.kernel_probes.try_spend(now, peer);
        let mut queue = Vec::new();
        for index in indexes {
            let (_, monitor) = self.monitors.get_mut(*index)?;
            monitor.unanswered_kernel_probes += usize::from(is_sent);
            if is_exhausted && monitor.unanswered_kernel_probes < self.kernel_probes.probes_needed(now) {
                monitor.extend_kernel_life(now);
            }
            queue.push((
                !monitor.arp_confirmation.is_probe_due(),
                monitor.kernel_probed_at,
                *index,
            ));
        }

        let (.., index) = queue.into_iter().min().filter(|_| is_sent)?;
        let (target, monitor) = self.monitors.get_mut(index)?;
        monitor.kernel_probed_at = Some(now);
        let (link, mut neighbor_probe) = (target.link, monitor.config.neighbor_probe?);

        let omits_sender = if self.arp_checks.answers_requests(link, neighbor_probe) {
            monitor.arp_confirmation.begin_attempt(now)
        } else {
            // Strict `rp_filter` may drop an ordinary request, and some switches drop a request from 0.0.0.0. So the
            // two forms alternate, unless the link is known to pass requests from 0.0.0.0.
            self.arp_checks.passes_probes(link) || monitor.unanswered_kernel_probes.is_multiple_of(2)
        };
        if neighbor_probe.ip.is_ipv4() && omits_sender {
            neighbor_probe.own_ip = Ipv4Addr::UNSPECIFIED.into();
        }
        Some(OutgoingMessage::KernelProbe { link, neighbor_probe })
    }

    /// Returns the ARP packet that [`ArpChecks`] sends now. The checks need no deadline, because this node wakes up
    /// regularly while any peer is probed.
    pub(super) fn poll_arp_checks(&mut self, now: Uptime) -> Option<LinkProbe> {
        if !self.arp_checks.is_due(now) {
            return None;
        }

        let (mut alive, mut healthy) = (Vec::new(), Vec::new());
        for (target, monitor) in &self.monitors {
            if let Some(mut probe) = monitor.config.neighbor_probe
                && target.address.is_ipv4()
                && monitor.state.is_answering()
            {
                // The configured address may be a VIP that the peer does not hold yet.
                probe.ip = target.address;
                alive.push((target.link, probe));
                healthy.extend(monitor.is_healthy().then_some((target.link, probe)));
            }
        }
        self.arp_checks.poll(now, &alive, &healthy)
    }

    /// While a node is silent at one of its addresses, it is probed at the others too. If it is unresponsive at more
    /// than two of a family, these take turns.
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

    /// When to call [`FailureDetector::poll`] next if no packet arrives. `None` while there is nothing to probe or
    /// reply to.
    pub fn next_deadline(&self) -> Option<Uptime> {
        self.active
            .iter()
            .filter_map(|index| self.monitors.get(*index))
            .map(|(_, monitor)| monitor.next_deadline(self.timing))
            .chain(self.heartbeats.next_deadline())
            .min()
    }

    /// Grows with every change of a state, so that callers need not compare the states.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Without an alert, the states of targets with [`ProbeMode::OnAlert`] may be old.
    pub fn peer_states(&self) -> PeerStates {
        self.monitors
            .iter()
            .map(|(target, monitor)| (target.clone(), monitor.current_state()))
            .collect()
    }

    /// The penalties that targets have sent with their last replies. Those of 0 are left out.
    pub fn peer_penalties(&self) -> BTreeMap<ProbeTarget, u8> {
        let demoted = self
            .monitors
            .iter()
            .filter(|(_, monitor)| monitor.has_current_penalty());
        demoted
            .map(|(target, monitor)| (target.clone(), monitor.penalty))
            .collect()
    }

    /// Last replies of silent nodes.
    pub fn last_seen(&self) -> impl Iterator<Item = (ProbeTarget, Uptime)> {
        let silent = self
            .monitors
            .iter()
            .filter(|(_, monitor)| monitor.state == PeerState::Silent);
        silent.map(|(target, monitor)| (target.clone(), monitor.silent_since))
    }

    /// The start of each monitor, and its timeout.
    pub(crate) fn timings(&self) -> impl Iterator<Item = (ProbeTarget, Uptime, Duration)> {
        self.monitors.iter().map(|(target, monitor)| {
            let timeout = match monitor.config.mode {
                ProbeMode::Continuous => monitor.timeout(self.timing),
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

#[cfg(test)]
mod tests;
