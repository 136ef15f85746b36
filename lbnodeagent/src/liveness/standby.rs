//! The standby watch: nodes monitor each other. This is the failure detector, a state machine on injected time.
//!
//! A few nodes watch each node (`rounds` assigns them) over each of its subnets. All other nodes check it after an alert. There is one
//! watch for each node, link of this node and address of the other one there, however many VIPs they have in common: a node can lose IPv4
//! and keep IPv6, or lose one of several subnets. This module has no clock and no socket: times are durations since some start, and
//! packets to send are returned. `presence` and `plan` decide what follows from a [`Verdict`]. [`packet`] and `neighbor::frame` define
//! the packets, and only [`run`] does I/O.
//!
//! Verdicts about a node that this one watches steadily ([`Pace::Steady`]):
//!
//! - Its agent sends a heartbeat every [`INTERVAL`], or at the interval that it was asked for: see [`heartbeat`]. That is all the traffic
//!   without a failure.
//! - If a heartbeat is late, the node is in *doubt*. Its agent is probed every [`DOUBT_INTERVAL`], and so is its kernel: an ARP probe or a
//!   neighbour solicitation asks whether it holds an address, see [`Inquiry`]. A kernel answers at once even if its processors are busy or
//!   the agent was killed. The VIPs that it holds work, so nothing has to move.
//! - If neither has answered for the threshold, the node is [`Verdict::Silent`]. The threshold is 100 ms, and more if answers are irregular:
//!   it grows with the mean, the deviation and the worst of the measured gaps.
//! - If the watcher itself is late because its processors are busy, it probes less often and decides later, to leave CPU time to others.
//! - Time in which the watcher did not run is no silence of the node. The caller is told when to call again ([`Standby::wake_at`]); any
//!   delay is subtracted from every silence.
//! - Only answers of the agent end a silence, three in a row: the kernel of a rebooted node answers before the node holds any VIP.
//!
//! Verdicts about all other nodes ([`Pace::OnCall`]):
//!
//! - The agent is probed once when the watch begins, and then only after an alert.
//! - Shortly before a node would be silent to the nodes that watch it, they send an *alert* to all other members, in one signed packet, and
//!   a second one when it is silent. An alert is no verdict: each receiver probes agent and kernel, at all addresses of the node, every
//!   [`DOUBT_INTERVAL`]. The verdict depends on what arrives within [`PATIENCE`], or longer if the nodes that the receiver watches answer
//!   irregularly. Nodes that take over VIPs do so at once, the others one after the other, see [`Watching::wait`].
//! - While a node is silent at one of its addresses, it is probed now and then at its others.

mod answered;
mod counters;
mod heartbeat;
pub mod packet;
mod run;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub use counters::Counters;
pub use decisions::placement::verdicts::*;
pub use heartbeat::Question;
use heartbeat::{Heartbeats, answers};
pub use run::{Config, Term, Watcher, WatcherError};

use crate::vips::neighbor::frame::Mac;

/// UDP port of the watch.
pub const PORT: u16 = 7935;

/// Interval of heartbeats, while the watches are few enough for [`ANSWERS_PER_SECOND`].
pub const INTERVAL: Duration = Duration::from_millis(50);
/// Interval of probes to a node in doubt.
pub(crate) const DOUBT_INTERVAL: Duration = Duration::from_millis(10);
/// A heartbeat may be late by this fraction (one part in so many) of its interval before the node is in doubt.
const LATE: u32 = 5;
/// Duration of doubt: five probes must stay unanswered, with the one before.
const DOUBT_TIME: Duration = Duration::from_millis(40);
/// Most that irregular answers can add to the threshold. Beyond that, gossip is as fast.
const MOST_PATIENCE: Duration = Duration::from_millis(300);
/// Interval of probes to a silent node, to notice its return.
const SILENT_INTERVAL: Duration = Duration::from_millis(250);
/// Most answers that a node requests per second and family, over all its watches, except in doubt. With more than twenty watches the
/// intervals grow and detection becomes slower, but the traffic does not grow.
pub(crate) const ANSWERS_PER_SECOND: u32 = 400;
/// Time between the alert and the verdict that a node is silent.
const CALLED_AHEAD: Duration = Duration::from_millis(25);
/// Least time for a node to answer after an alert: enough for three probes of either kind.
pub const PATIENCE: Duration = Duration::from_millis(30);
/// Least time between an answer and the next alert.
const CALLED_AGAIN: Duration = Duration::from_millis(100);
/// Interval of probes to nodes with [`Pace::Slow`].
const SLOW_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a node that is back is informed that its VIPs were taken over.
const TOLD_INTERVAL: Duration = Duration::from_millis(100);
/// Being late by less than this is the timer's granularity.
const PUNCTUAL: Duration = Duration::from_millis(5);
/// If the processors of this node are so busy that the watch is late, heartbeats become rarer: their interval is this many times the delay, up
/// to [`STARVED_INTERVAL`].
const STARVED: u32 = 8;
const STARVED_INTERVAL: Duration = Duration::from_millis(400);
/// Answers in a row that end a silence.
const RETURN_STREAK: u32 = 3;
/// How long an owner that is back is informed that its VIPs were taken over. Longer than the VIPs linger here, so that it announces them
/// while both nodes hold them.
const TAKEN_OVER_TOLD: Duration = Duration::from_millis(1500);
/// A silence that ends within this time was a false alarm: no real failure ends that fast.
const FALSE_ALARM: Duration = Duration::from_secs(1);
/// Answers to older probes are ignored.
const STALE: Duration = Duration::from_secs(1);

/// How often a node is probed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pace {
    /// After an alert.
    OnCall,
    /// Now and then as well, since gossip considers it dead.
    Slow,
    /// All the time, on behalf of the other nodes.
    #[default]
    Steady,
}

/// Settings of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watching {
    /// Probe to its kernel.
    pub inquiry: Option<Inquiry>,
    /// How often it is probed.
    pub pace: Pace,
    /// This node takes over VIPs of it, and informs it when it is back.
    pub is_successor: bool,
    /// Delay before this node checks it after an alert, unless it is a successor.
    pub wait: Duration,
}

/// All watches of a node.
pub type Assignment = BTreeMap<Watched, Watching>;

/// A packet to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// To the agent.
    Probe {
        /// Name of the node; others ignore the probe.
        node: String,
        /// Its address.
        address: IpAddr,
        /// Sequence number of the answer; each further answer has the next one.
        sequence: u64,
        /// Interval of the answers; zero: one answer.
        every: Duration,
        /// This node has announced VIPs of the other one meanwhile.
        has_taken_over: bool,
    },
    /// To the kernel.
    Kernel {
        /// Link of the probe.
        link: u32,
        /// The probe.
        inquiry: Inquiry,
    },
    /// To an agent that has probed this one.
    Answer {
        /// Source of the probe.
        to: SocketAddr,
        /// The process that sent the probe.
        session: u64,
        /// Sequence number of this answer.
        sequence: u64,
    },
    /// Alert to all other members: a node does not answer.
    Call {
        /// The node.
        node: String,
        /// Sequence number of the alert.
        sequence: u64,
        /// Time since its last answer.
        silence: Duration,
    },
}

/// All watches of a node.
#[derive(Clone, Debug, Default)]
pub struct Standby {
    /// Sorted by watched node. Indexes are valid until the next [`Standby::watch`].
    watches: Vec<(Watched, Watch)>,
    /// Indexes of watches with pending work. Nearly always few.
    busy: BTreeSet<usize>,
    /// Indexes of the watches of each node, by its id in packets.
    places: HashMap<[u8; 16], Vec<usize>>,
    /// Expected answers by sequence number: index of the watch, and time.
    expected: BTreeMap<u64, (usize, Duration)>,
    /// Heartbeats for nodes that watch this one.
    heartbeats: Heartbeats,
    /// Sequence number of the last requested answer.
    sequence: u64,
    /// When [`Standby::poll`] was to be called next, as last promised.
    promised: Option<Duration>,
    /// By how much it was called later since the last one, and usually.
    late: Duration,
    usually_late: Duration,
    beat: Beat,
    changes: u64,
    false_alarms: u64,
}

/// Intervals that all watches use.
#[derive(Clone, Copy, Debug, Default)]
struct Beat {
    /// Between two answers while all is well, and when time is short.
    usual_interval: Duration,
    interval: Duration,
    slow_interval: Duration,
    /// How long one that was called missing has to answer.
    patience: Duration,
}

#[derive(Clone, Debug)]
struct Watch {
    inquiry: Option<Inquiry>,
    pace: Pace,
    is_successor: bool,
    wait: Duration,
    /// The node is silent at another of its addresses.
    is_half_silent: bool,
    /// The node answered before it was watched steadily.
    was_heard: bool,
    /// Since when it is looked to because it was called missing, until it has answered or was judged. May be to come.
    called: Option<Duration>,
    /// How long it had been silent then to the one who called.
    called_after: Duration,
    /// When it last answered that it is not.
    disproved: Option<Duration>,
    /// How often the others were told that it is missing.
    calls: u8,
    /// When the kernel was asked last.
    inquired: Option<Duration>,
    verdict: Verdict,
    /// Verdict at the last poll.
    told: Verdict,
    /// When the watch began, its agent last answered, and anything of it did; moved on by what this node slept.
    began: Duration,
    agent_at: Option<Duration>,
    node_at: Option<Duration>,
    /// When its agent was last asked.
    asked_at: Option<Duration>,
    /// The last heartbeat that it owes this node, by sequence.
    last_heartbeat: u64,
    next: Duration,
    gaps: Gaps,
    /// Answers in a row since it was silent.
    streak: u32,
    /// Until when it is told of a take-over.
    told_until: Duration,
    /// The last sign of life before it was judged silent.
    silent_since: Duration,
}

/// Statistics of the gaps between answers, in seconds.
#[derive(Clone, Copy, Debug, Default)]
struct Gaps {
    mean: f64,
    deviation: f64,
    /// The largest, slowly forgotten.
    worst: f64,
    /// How long a gap usually is at most, and how long one may be before it is a silence, by those above.
    usual: Duration,
    patience: Duration,
}

/// How long somebody may give no sign of life whose answers come as regularly as the questions.
fn least_threshold(interval: Duration) -> Duration {
    soonest_doubt(interval) + DOUBT_TIME
}

fn soonest_doubt(interval: Duration) -> Duration {
    interval + interval / LATE
}

impl Gaps {
    fn take(&mut self, gap: Duration) {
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
        self.usual = seconds(self.mean + 4.0 * self.deviation);
        self.patience = seconds((self.mean + 6.0 * self.deviation).max(1.5 * self.worst));
    }

    /// How long it may be silent before it is in doubt: a little longer than it usually is.
    fn doubt(&self, interval: Duration) -> Duration {
        let last = self.threshold(interval).saturating_sub(DOUBT_TIME);
        self.usual.clamp(soonest_doubt(interval), last)
    }

    fn threshold(&self, interval: Duration) -> Duration {
        let least = least_threshold(interval);
        self.patience.clamp(least, least + MOST_PATIENCE)
    }
}

impl Standby {
    /// Sets whom to watch, where and how. A watch that goes on keeps what it knows.
    pub fn watch(&mut self, now: Duration, wanted: &Assignment) {
        self.changes += 1;
        let count = |watches: usize| u32::try_from(watches).unwrap_or(u32::MAX);
        let asked = |pace: Pace| {
            let asked = wanted.iter().filter(move |(_, watching)| watching.pace == pace);
            let v4 = asked.clone().filter(|(watched, _)| watched.address.is_ipv4()).count();
            count(v4.max(asked.count() - v4))
        };
        let budget = Duration::from_secs(1) / ANSWERS_PER_SECOND;
        self.beat.usual_interval = INTERVAL.max(budget * asked(Pace::Steady));
        self.spare();
        self.beat.slow_interval = SLOW_INTERVAL.max(2 * budget * asked(Pace::Slow));
        let before = std::mem::take(&mut self.watches).into_iter().enumerate();
        let mut before: BTreeMap<Watched, (usize, Watch)> = before
            .map(|(index, (watched, watch))| (watched, (index, watch)))
            .collect();
        let new = wanted.keys().filter(|watched| !before.contains_key(watched));
        // Questions are spread over the interval, and the first ones to very many over more than that.
        let step = budget.max(self.beat.interval / count(new.count()).max(1));
        let mut firsts = (0..).map(|place| now + step * place);
        let mut moved = HashMap::new();
        for ((watched, watching), index) in wanted.iter().zip(0..) {
            let mut watch = match before.remove(watched) {
                Some((was, watch)) => {
                    moved.insert(was, index);
                    watch
                }
                None => Watch::new(firsts.next().unwrap_or(now)),
            };
            watch.change(now, watching);
            self.watches.push((watched.clone(), watch));
        }
        self.expected.retain(|_, (index, _)| match moved.get(index) {
            Some(is) => {
                *index = *is;
                true
            }
            None => false,
        });
        self.places.clear();
        for (index, (watched, _)) in self.watches.iter().enumerate() {
            let places = self.places.entry(packet::node_id(&watched.node));
            places.or_default().push(index);
        }
        let all = self.watches.iter().enumerate();
        let busy = all.filter(|(_, (_, watch))| watch.is_busy(now));
        self.busy = busy.map(|(index, _)| index).collect();
        self.keep_time();
    }

    /// Adapts the patience with nodes that this one does not watch to the regularity of those that it watches.
    fn keep_time(&mut self) {
        let interval = self.beat.interval;
        let busy = self.busy.iter().filter_map(|index| self.watches.get(*index));
        let steady = busy.filter(|(_, watch)| watch.pace == Pace::Steady && watch.verdict == Verdict::Agent);
        let more = steady.map(|(_, watch)| watch.gaps.threshold(interval));
        let least = least_threshold(interval);
        self.beat.patience = PATIENCE + more.max().unwrap_or(least).saturating_sub(least);
    }

    fn get(&self, watched: &Watched) -> Option<usize> {
        self.watches.binary_search_by(|(known, _)| known.cmp(watched)).ok()
    }

    /// Forgets what is known of somebody, who is then to be heard anew: for when its silence was this node's own
    /// inability to hear it.
    pub fn forget(&mut self, now: Duration, watched: &Watched) {
        if let Some(index) = self.get(watched)
            && let Some((_, watch)) = self.watches.get_mut(index)
        {
            watch.forget(now);
            self.busy.insert(index);
        }
    }

    /// Takes an authenticated alert: a node has not answered the sender for this long.
    pub fn called(&mut self, now: Duration, node: &[u8; 16], silence: Duration) {
        self.excuse(now);
        self.keep_time();
        for index in self.places.get(node).into_iter().flatten() {
            if let Some((_, watch)) = self.watches.get_mut(*index)
                && watch.call(now, silence, watch.wait)
            {
                self.busy.insert(*index);
            }
        }
    }

    /// Another agent asks this one, authenticated, which it answers with the next poll, and then as often as it is asked to.
    pub fn asked(&mut self, now: Duration, asked: Question) {
        self.heartbeats.asked(now, asked);
    }

    /// An agent has answered, authenticated, a question of this process.
    pub fn agent_answered(&mut self, now: Duration, sequence: u64) {
        self.excuse(now);
        // Once: an answer that comes again is a replay.
        let Some((index, at)) = self.expected.remove(&sequence) else {
            return;
        };
        if now.saturating_sub(at) < STALE
            && let Some((_, watch)) = self.watches.get_mut(index)
        {
            watch.agent_answered(now, self.beat.interval);
            if sequence == watch.last_heartbeat {
                // The next probe is sent before another answer would be due, so that there is no gap.
                watch.next = watch.next.min(now + self.beat.interval / 2);
            }
        }
        self.put_off();
    }

    /// A host says that it holds an address.
    pub fn kernel_answered(&mut self, now: Duration, link: u32, ip: IpAddr, mac: Mac) {
        self.excuse(now);
        for index in &self.busy {
            let Some((watched, watch)) = self.watches.get_mut(*index) else {
                continue;
            };
            let is_asked = watch.inquired.is_some_and(|at| now.saturating_sub(at) < STALE);
            let is_it = |inquiry: &Inquiry| inquiry.ip == ip && inquiry.mac == mac;
            if watched.link == link && is_asked && watch.inquiry.as_ref().is_some_and(is_it) {
                watch.node_at = Some(now);
                if !watch.is_absent() {
                    watch.calls = 0;
                }
            }
        }
        self.put_off();
    }

    /// A node that has answered would have been missed sooner than it is to be asked again. What was due already stays excused: else each
    /// further packet would excuse it again, and whoever sends many would keep a dead node alive.
    fn put_off(&mut self) {
        self.promised = self.promised.max(self.wake_at());
    }

    /// Asks less often while this node is short of processor time.
    fn spare(&mut self) {
        let starved = (STARVED * self.usually_late).min(STARVED_INTERVAL);
        self.beat.interval = self.beat.usual_interval.max(starved);
    }

    /// Takes the time this node did not run off every silence.
    fn excuse(&mut self, now: Duration) {
        let Some(due) = self.promised else { return };
        let late = now.saturating_sub(due);
        self.late = self.late.max(late);
        if late > PUNCTUAL {
            self.promised = Some(now);
            for index in &self.busy {
                if let Some((_, watch)) = self.watches.get_mut(*index) {
                    watch.excuse(now, late);
                }
            }
        }
    }

    /// Messages to send now. Whatever has come in must have been given before, or what waits to be read looks like
    /// silence.
    pub fn poll(&mut self, now: Duration) -> Vec<Message> {
        let is_time = self.promised.is_some_and(|at| at <= now);
        self.excuse(now);
        if is_time {
            // One long pause is not what is usual.
            let late = std::mem::take(&mut self.late).min(STARVED_INTERVAL / STARVED);
            self.usually_late = (31 * self.usually_late + late) / 32;
            self.spare();
        }
        let beat = self.beat;
        let due = self.heartbeats.poll(now).into_iter();
        let answer = |asked: Question| Message::Answer {
            to: asked.by,
            session: asked.session,
            sequence: asked.sequence,
        };
        let mut messages: Vec<Message> = due.map(answer).collect();
        let (mut idle, mut missing, mut turned) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
        for index in &self.busy {
            let Some((watched, watch)) = self.watches.get_mut(*index) else {
                continue;
            };
            watch.judge(now, beat);
            let known = watch.known();
            if watch.told != known {
                if watch.told == Verdict::Silent && now.saturating_sub(watch.silent_since) < FALSE_ALARM {
                    self.false_alarms += 1;
                }
                if [watch.told, known].contains(&Verdict::Silent) {
                    turned.insert(packet::node_id(&watched.node));
                }
                watch.told = known;
                self.changes += 1;
            }
            if let Some(silence) = watch.calls(now, beat) {
                missing.insert(watched.node.clone(), silence);
            }
            if !watch.is_busy(now) {
                idle.push(*index);
                continue;
            }
            if watch.is_in_doubt(now, beat) {
                let last = watch.asked_at.unwrap_or(now);
                watch.next = watch.next.min(last + DOUBT_INTERVAL);
            }
            // Nodes that are due soon are probed now: waking up costs more than a probe.
            let is_early = is_time && watch.is_at_rest() && watch.next <= now + beat.interval / 2;
            if watch.next > now && !is_early {
                continue;
            }
            watch.next = watch.next.min(now);
            let every = watch.ask(now, beat, self.sequence + 1, watched, &mut messages);
            for answer in 0..answers(every) {
                self.sequence += 1;
                self.expected.insert(self.sequence, (*index, now + every * answer));
            }
            if !every.is_zero() {
                watch.last_heartbeat = self.sequence;
            }
        }
        for index in idle {
            self.busy.remove(&index);
        }
        for node in turned {
            self.look_to(now, &node);
        }
        for (node, silence) in missing {
            self.called(now, &packet::node_id(&node), silence);
            self.sequence += 1;
            let sequence = self.sequence;
            messages.push(Message::Call {
                node,
                sequence,
                silence,
            });
        }
        let is_stale = |at: Duration| now.saturating_sub(at) >= STALE;
        while let Some(first) = self.expected.first_entry().filter(|first| is_stale(first.get().1)) {
            first.remove();
        }
        self.promised = self.wake_at();
        messages
    }

    /// While a node is silent at one of its addresses, it is asked at the others too.
    fn look_to(&mut self, now: Duration, node: &[u8; 16]) {
        let Some(places) = self.places.get(node) else { return };
        let watches = places.iter().filter_map(|index| self.watches.get(*index));
        let mut verdicts = watches.map(|(_, watch)| watch.verdict);
        let is_half_silent = verdicts.any(|verdict| verdict == Verdict::Silent);
        for index in places {
            let Some((_, watch)) = self.watches.get_mut(*index) else {
                continue;
            };
            watch.is_half_silent = is_half_silent;
            if watch.is_busy(now) && self.busy.insert(*index) {
                watch.next = now;
            }
        }
    }

    /// When [`Standby::poll`] is to be called next, if nothing comes in before; `None` while nobody is to be asked or answered.
    pub fn wake_at(&self) -> Option<Duration> {
        let busy = self.busy.iter().filter_map(|index| self.watches.get(*index));
        let busy = busy.map(|(_, watch)| watch.wake_at(self.beat));
        busy.chain(self.heartbeats.wake_at()).min()
    }

    /// Grows with every verdict that [`Standby::poll`] comes to, so that they need not be compared.
    pub const fn changes(&self) -> u64 {
        self.changes
    }

    /// Verdicts about all watched nodes. Without an alert, those about nodes with [`Pace::OnCall`] may be old.
    pub fn verdicts(&self) -> BTreeMap<Watched, Verdict> {
        let verdicts = self.watches.iter();
        verdicts
            .map(|(watched, watch)| (watched.clone(), watch.known()))
            .collect()
    }

    /// Last answers of silent nodes.
    pub fn last_signs(&self) -> impl Iterator<Item = (Watched, Duration)> {
        let silent = self
            .watches
            .iter()
            .filter(|(_, watch)| watch.verdict == Verdict::Silent);
        silent.map(|(watched, watch)| (watched.clone(), watch.silent_since))
    }

    /// Start of each watch, and how long the node may not answer before it is silent.
    pub(crate) fn terms(&self) -> impl Iterator<Item = (Watched, Duration, Duration)> {
        let watches = self.watches.iter();
        watches.map(|(watched, watch)| {
            let patience = match watch.pace {
                Pace::Steady => watch.gaps.threshold(self.beat.interval),
                Pace::Slow | Pace::OnCall => self.beat.patience,
            };
            (watched.clone(), watch.began, patience)
        })
    }

    /// How many silences ended soon since the last call.
    pub(crate) const fn take_false_alarms(&mut self) -> u64 {
        std::mem::replace(&mut self.false_alarms, 0)
    }
}

impl Watch {
    fn new(first: Duration) -> Self {
        Self {
            inquiry: None,
            pace: Pace::Steady,
            is_successor: false,
            wait: Duration::ZERO,
            is_half_silent: false,
            was_heard: false,
            called: None,
            called_after: Duration::ZERO,
            disproved: None,
            calls: 0,
            inquired: None,
            verdict: Verdict::Unknown,
            told: Verdict::Unknown,
            began: first,
            agent_at: None,
            node_at: None,
            asked_at: None,
            last_heartbeat: 0,
            next: first,
            gaps: Gaps::default(),
            streak: 0,
            told_until: Duration::ZERO,
            silent_since: Duration::ZERO,
        }
    }

    /// Applies new settings.
    fn change(&mut self, now: Duration, watching: &Watching) {
        let before = std::mem::replace(&mut self.pace, watching.pace);
        self.inquiry = watching.inquiry;
        self.is_successor = watching.is_successor;
        self.wait = watching.wait;
        if self.is_successor
            && let Some(called) = self.called.filter(|at| *at > now)
        {
            self.called = Some(now);
            self.called_after = self.called_after.saturating_sub(called.saturating_sub(now));
            self.next = now;
        }
        // Old answers say nothing about the present.
        let is_heard = self.verdict.is_heard();
        if before != Pace::Steady && self.pace == Pace::Steady && is_heard {
            if before == Pace::OnCall && !self.is_half_silent {
                // Nor is it believed to be there before it answers: a node that is cut off would believe that of one after the other.
                self.forget(now);
                self.was_heard = true;
            } else {
                self.agent_at = self.agent_at.map(|_| now);
                self.node_at = self.node_at.map(|_| now);
                self.called = None;
                self.next = now;
            }
        }
        if before == Pace::OnCall && self.pace == Pace::Slow && is_heard {
            self.call(now, Duration::ZERO, watching.wait);
        }
    }

    /// Drops the verdict and all measurements.
    fn forget(&mut self, now: Duration) {
        self.verdict = Verdict::Unknown;
        self.was_heard = false;
        self.began = now;
        self.next = now;
        self.agent_at = None;
        self.node_at = None;
        self.called = None;
    }

    fn is_absent(&self) -> bool {
        matches!(self.verdict, Verdict::Silent | Verdict::Unheard)
    }

    /// Whether it was never judged.
    fn is_new(&self) -> bool {
        self.verdict == Verdict::Unknown
    }

    /// Whether it is judged by the answers to questions that nobody has to call for.
    fn is_steady(&self) -> bool {
        self.pace == Pace::Steady || self.is_new()
    }

    /// Whether it is asked without having been called missing.
    fn is_followed(&self) -> bool {
        self.pace != Pace::OnCall || self.is_half_silent || self.verdict != Verdict::Agent
    }

    /// Whether it has to be asked, or judged.
    fn is_busy(&self, now: Duration) -> bool {
        self.is_followed() || self.called.is_some() || now < self.told_until
    }

    /// The current verdict.
    fn known(&self) -> Verdict {
        if self.is_followed() {
            self.verdict
        } else {
            Verdict::Unknown
        }
    }

    /// Takes an alert about it. Returns whether to check it, which a successor does at once.
    fn call(&mut self, now: Duration, silence: Duration, wait: Duration) -> bool {
        let is_disproved = self.disproved.is_some_and(|at| now.saturating_sub(at) < CALLED_AGAIN);
        if self.pace == Pace::Steady || self.is_absent() || self.is_new() || self.called.is_some() || is_disproved {
            return false;
        }
        let wait = if self.is_successor { Duration::ZERO } else { wait };
        self.called = Some(now + wait);
        self.called_after = silence + wait;
        self.next = now + wait;
        true
    }

    /// For how long a node that is watched steadily has been silent, when the others are to be told.
    fn calls(&mut self, now: Duration, beat: Beat) -> Option<Duration> {
        if self.pace != Pace::Steady || matches!(self.verdict, Verdict::Unknown | Verdict::Unheard) {
            return None;
        }
        let silence = self.silence(now, self.agent_at.max(self.node_at));
        let calls = if self.verdict == Verdict::Silent {
            // For those whom the first call has not reached.
            2
        } else {
            u8::from(silence + CALLED_AHEAD >= self.gaps.threshold(beat.interval))
        };
        // Once each until it gives a sign of life: that this node came late, which is taken off the silence, is none.
        let is_news = calls > self.calls;
        self.calls = self.calls.max(calls);
        is_news.then_some(silence)
    }

    fn agent_answered(&mut self, now: Duration, interval: Duration) {
        let is_absent = self.is_absent();
        let gap = self.agent_at.map(|at| now.saturating_sub(at));
        // A silence that ends soon was a false alarm, and a lesson in patience. What is answered between two heartbeats is none.
        let is_lesson = |gap: &Duration| *gap >= interval * 3 / 4 && (!is_absent || *gap < FALSE_ALARM);
        if let Some(gap) = gap.filter(|gap| self.pace == Pace::Steady && is_lesson(gap)) {
            self.gaps.take(gap);
        }
        let goes_on = gap.is_some_and(|gap| gap < least_threshold(interval));
        self.streak = if goes_on { self.streak.saturating_add(1) } else { 1 };
        self.agent_at = Some(now);
        self.node_at = Some(now);
        if self.called.take().is_some() {
            self.disproved = Some(now);
        }
        if is_absent && self.streak == 1 {
            self.next = now;
        }
        if !is_absent || self.streak >= RETURN_STREAK {
            if self.verdict == Verdict::Silent && self.is_successor {
                self.told_until = now + TAKEN_OVER_TOLD;
            }
            self.verdict = Verdict::Agent;
            self.calls = 0;
        }
    }

    /// This node did not run for a while: nobody was silent in that time.
    fn excuse(&mut self, now: Duration, late: Duration) {
        let move_on = |at: Duration| (at + late).min(now);
        self.began = (self.began + late).min(now);
        self.called = self.called.map(|at| at.max(move_on(at)));
        self.agent_at = self.agent_at.map(move_on);
        self.node_at = self.node_at.map(move_on);
    }

    fn silence(&self, now: Duration, since: Option<Duration>) -> Duration {
        now.saturating_sub(since.unwrap_or(self.began))
    }

    fn judge(&mut self, now: Duration, beat: Beat) {
        if self.is_absent() {
            let threshold = self.gaps.threshold(beat.interval);
            if self.silence(now, self.agent_at) >= threshold {
                self.streak = 0;
            }
            return;
        }
        if !self.is_steady() {
            self.judge_called(now, beat);
            return;
        }
        let threshold = self.gaps.threshold(beat.interval);
        let agent = self.silence(now, self.agent_at) < threshold;
        let node = self.silence(now, self.node_at) < threshold;
        self.verdict = if agent && self.agent_at.is_some() {
            Verdict::Agent
        } else if agent {
            Verdict::Unknown
        } else if node && self.node_at.is_some() {
            Verdict::Node
        } else if self.node_at.is_some() || self.was_heard {
            self.silent_since = self.node_at.max(self.agent_at).unwrap_or(self.began);
            Verdict::Silent
        } else {
            Verdict::Unheard
        };
    }

    /// Judges one that has been called missing, by what it has answered since.
    fn judge_called(&mut self, now: Duration, beat: Beat) {
        let Some(called) = self.called.filter(|at| now.saturating_sub(*at) >= beat.patience) else {
            return;
        };
        self.called = None;
        self.verdict = if self.node_at.is_some_and(|at| at >= called) {
            self.disproved = Some(now);
            Verdict::Node
        } else {
            self.silent_since = called.saturating_sub(self.called_after);
            Verdict::Silent
        };
    }

    /// Whether it is asked steadily, and answers.
    fn is_at_rest(&self) -> bool {
        self.is_steady() && self.called.is_none() && self.verdict == Verdict::Agent
    }

    fn is_in_doubt(&self, now: Duration, beat: Beat) -> bool {
        if let Some(called) = self.called {
            return called <= now;
        }
        if !self.is_steady() {
            return false;
        }
        let last = match self.verdict {
            Verdict::Agent | Verdict::Unknown => self.agent_at,
            Verdict::Node => self.node_at,
            Verdict::Silent | Verdict::Unheard => return false,
        };
        self.silence(now, last) >= self.gaps.doubt(beat.interval)
    }

    /// Returns how often it is to answer.
    fn ask(
        &mut self,
        now: Duration,
        beat: Beat,
        sequence: u64,
        watched: &Watched,
        messages: &mut Vec<Message>,
    ) -> Duration {
        // One that is asked now and then and has not answered is missed.
        let is_unanswered = self
            .asked_at
            .is_some_and(|asked| self.node_at.is_none_or(|at| at < asked));
        if is_unanswered && self.called.is_none() && !self.is_new() {
            self.call(now, Duration::ZERO, Duration::ZERO);
        }
        let is_in_doubt = self.is_in_doubt(now, beat);
        let has_taken_over = now < self.told_until;
        let every = if self.is_at_rest() && !is_in_doubt && !has_taken_over {
            heartbeat::every(beat.interval)
        } else {
            Duration::ZERO
        };
        let wait = if !every.is_zero() {
            // Sooner when the last one has come.
            every * (answers(every) + 1)
        } else if is_in_doubt {
            DOUBT_INTERVAL
        } else if self.is_absent() && self.streak == 0 && self.silence(now, self.agent_at) >= FALSE_ALARM {
            SILENT_INTERVAL.max(beat.interval)
        } else if self.is_absent() {
            // A false alarm is over the sooner.
            beat.interval / 2
        } else if self.is_steady() {
            beat.interval
        } else if has_taken_over {
            TOLD_INTERVAL
        } else {
            beat.slow_interval
        };
        // From when it was due, so that the pace holds, unless that has been missed altogether.
        self.next = (self.next + wait).max(now + wait / 2);
        if let Some(called) = self.called.filter(|at| *at > now) {
            self.next = self.next.min(called);
        }
        self.asked_at = Some(now);
        messages.push(Message::Probe {
            node: watched.node.clone(),
            address: watched.address,
            sequence,
            every,
            has_taken_over,
        });
        let asks_kernel = is_in_doubt || matches!(self.verdict, Verdict::Node | Verdict::Unknown);
        if let Some(inquiry) = self.inquiry.filter(|_| asks_kernel) {
            self.inquired = Some(now);
            let link = watched.link;
            messages.push(Message::Kernel { link, inquiry });
        }
        every
    }

    fn wake_at(&self, beat: Beat) -> Duration {
        if let Some(called) = self.called {
            return self.next.min(called + beat.patience);
        }
        if !self.is_steady() {
            return self.next;
        }
        let last = match self.verdict {
            Verdict::Agent | Verdict::Unknown => self.agent_at,
            Verdict::Node => self.node_at,
            Verdict::Silent | Verdict::Unheard => return self.next,
        };
        // The moments it comes into doubt, is called missing and is judged, if they are before the next question.
        let last = last.unwrap_or(self.began);
        let doubt = last + self.gaps.doubt(beat.interval);
        let is_doubted = self.asked_at.is_some_and(|at| at >= doubt);
        // Then it is asked again, though not at once where it was a moment before.
        let doubt = self.asked_at.map_or(doubt, |at| doubt.max(at + DOUBT_INTERVAL));
        let threshold = self.gaps.threshold(beat.interval);
        let mut judged = last + threshold;
        if self.calls == 0 && !self.is_new() {
            let sign = self.agent_at.max(self.node_at).unwrap_or(self.began);
            judged = judged.min((sign + threshold).saturating_sub(CALLED_AHEAD));
        }
        self.next.min(if is_doubted { judged } else { doubt.min(judged) })
    }
}

#[cfg(test)]
mod tests;
