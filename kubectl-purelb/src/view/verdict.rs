//! Turns a Service port's counters into the verdict that all commands show.

use crds::Family;
pub(crate) use crds::traffic::MIN_ATTEMPTS;
use crds::traffic::{FamilyTraffic, PortTraffic, TrafficCounts};
use serde::Serialize;
use strum::Display;

use crate::output::render::TextColor;

/// A lower share of refused connections is inconclusive, because a rollout can refuse a few.
const MIN_REFUSED_PERCENT: u64 = 10;
/// Up to this share of failures is treated as noise, because handshakes that are in progress when the counters are read
/// appear to have no reply.
const MAX_NOISE_PERCENT: u64 = 2;
/// If a port has fewer replies per minute than this, an interval without any reply is normal.
const MIN_STEADY_ANSWERS: u64 = 24;
/// The number of times that Linux retransmits an unacknowledged SYN-ACK.
const SYNACK_RETRIES: u64 = 5;
/// If fewer clients than this stop in the middle of a handshake, they may just have gone offline.
const MIN_UNACKNOWLEDGED: u64 = 5;
/// If the two IP families' failure rates differ by less than this, they are assumed to fail for the same reason.
const MIN_FAMILY_DIFFERENCE_PERCENT: u64 = 30;
/// The number of intervals in an agent's traffic history.
const MAX_INTERVALS: usize = 12;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Display, Serialize)]
#[serde(rename_all = "camelCase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Verdict {
    #[default]
    Unknown,
    NoNewConnections,
    Answered,
    #[strum(to_string = "no reply")]
    NoReply,
    #[strum(to_string = "replies lost")]
    Unacknowledged,
    Refused,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Healthy,
    #[default]
    Unknown,
    Degraded,
    Failing,
}

impl Health {
    pub(crate) const fn color(self) -> Option<TextColor> {
        match self {
            Self::Healthy => Some(TextColor::Green),
            Self::Unknown => None,
            Self::Degraded => Some(TextColor::Yellow),
            Self::Failing => Some(TextColor::Red),
        }
    }
}

/// A node's name, its counters, and whether external clients reach the Service on that node.
pub(crate) type NodeCounters<'a> = (&'a str, &'a PortTraffic, bool);

/// One port's counters on all nodes.
#[derive(Debug, Default)]
pub(crate) struct PortCounters<'a> {
    pub(crate) sums: Vec<NodeCounters<'a>>,
    pub(crate) by_family: Vec<(&'a str, &'a FamilyTraffic, bool)>,
}

#[derive(Debug)]
pub(crate) struct ServiceSetup<'a> {
    /// The VIP owners that have none of the Service's Pods. With DSR, the Pods' nodes count the successful connections.
    /// Such an owner counts only failed handshakes, for example from scanners, so it would look broken even if it
    /// works.
    pub(crate) owners_without_pod: Vec<&'a str>,
    /// Whether the Service has no endpoints. kube-proxy then refuses connections with ICMP errors, which aren't
    /// counted.
    pub(crate) lacks_endpoints: bool,
    pub(crate) has_source_ranges: bool,
    /// Whether the Service is dual-stack, and all of its traffic was counted separately for each IP family.
    pub(crate) splits_families: bool,
}

#[derive(Debug, Default)]
pub(crate) struct PortVerdict<'a> {
    pub(crate) port: u16,
    pub(crate) protocol: &'a str,
    pub(crate) verdict: Verdict,
    pub(crate) health: Health,
    /// The sum of all nodes' counters. It covers the last interval if `is_recent` is set, and the last minute
    /// otherwise.
    pub(crate) counts: TrafficCounts,
    pub(crate) is_recent: bool,
    /// The IP family that this verdict applies to. It is set if the Service's other family does better or has no
    /// clients.
    pub(crate) family: Option<Family>,
    /// The Service's other IP family, if that family gets replies.
    pub(crate) working_family: Option<Family>,
    /// The number of TCP attempts in the latest intervals, counted back to the last interval with a failure. All of
    /// them were answered. This is only set for a failing verdict, where it hints that the Service may have just
    /// recovered.
    pub(crate) latest_answered: u64,
    /// The number of TCP attempts in the latest intervals, counted back to the last interval with a reply.
    pub(crate) latest_failed: u64,
    pub(crate) failed: u64,
    /// The nodes on which connections fail, if other nodes do better.
    pub(crate) nodes: Vec<&'a str>,
    /// Whether the failures are more than scanners or a rollout could explain. The overview commands report only
    /// conclusive failures.
    pub(crate) is_conclusive: bool,
    /// Whether the failed attempts may all come from clients that the Service's source ranges drop.
    pub(crate) may_be_denied: bool,
    /// The attempts that count towards [`MIN_ATTEMPTS`].
    evidence: u64,
    /// One of the Service's ports that gets replies.
    pub(crate) working_port: Option<(u16, &'a str)>,
    /// The Service's other ports with failures, the worst first.
    pub(crate) other_ports: Vec<Self>,
}

impl PortVerdict<'_> {
    /// Combines the verdicts of a Service's ports into one verdict for the Service.
    pub(crate) fn for_service(mut ports: Vec<Self>) -> Self {
        let working = ports.iter().find(|port| port.verdict == Verdict::Answered);
        let working_port = working.map(|port| (port.port, port.protocol));

        ports.sort_by_key(Self::rank);
        let worst = ports.pop().unwrap_or_default();
        let others = ports.into_iter().rev();
        Self {
            working_port,
            other_ports: others
                .filter(|it| it.is_suspect() || it.fails_often() && !it.may_be_denied)
                .collect(),
            ..worst
        }
    }

    /// Returns the health of the Service's worst port, even if that port had very few attempts.
    pub(crate) fn worst_health(&self) -> Health {
        let others = self.other_ports.iter().map(|port| port.health);
        others
            .filter(|it| *it >= Health::Degraded)
            .fold(self.health, Health::max)
    }

    /// Whether any port has failures, however few, that the Service's settings don't explain.
    pub(crate) fn is_suspect(&self) -> bool {
        let is_own = self.health >= Health::Degraded || self.verdict == Verdict::Refused;
        is_own || self.other_ports.iter().any(Self::is_suspect)
    }

    fn fails_often(&self) -> bool {
        self.is_conclusive || self.verdict > Verdict::Answered && self.failed >= MIN_ATTEMPTS
    }

    /// Marks the verdict as inconclusive unless the port had enough attempts. Attempts on other ports don't count,
    /// because scanners try every port.
    fn require_evidence(mut self) -> Self {
        self.is_conclusive &= self.evidence >= MIN_ATTEMPTS && self.health >= Health::Degraded;
        self
    }

    pub(crate) fn failed_percent(&self) -> u64 {
        percent(self.failed, self.counts.attempts)
    }

    /// Returns a sort key that is greatest for the worst port, or for the busiest port if none fails.
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        let health = self.health.max(Health::Unknown);
        let is_proven = self.health == Health::Healthy;
        let failed = if health >= Health::Degraded { self.failed } else { 0 };
        (
            self.is_conclusive,
            self.fails_often(),
            health,
            failed,
            self.verdict,
            is_proven,
            self.counts.attempts,
        )
    }

    /// The verdict in a few words, such as `IPv6 refused`.
    pub(crate) fn label(&self) -> String {
        match self.family {
            Some(family) => format!("{family} {}", self.verdict),
            None => self.verdict.to_string(),
        }
    }

    /// Returns the label with the failed and total attempts, such as `refused (3 of 4)`.
    pub(crate) fn label_with_counts(&self) -> String {
        format!("{} ({} of {})", self.label(), self.failed, self.counts.attempts)
    }

    fn fails_like(&self, other: &Self) -> bool {
        self.verdict == other.verdict
            && self.failed_percent().abs_diff(other.failed_percent()) < MIN_FAMILY_DIFFERENCE_PERCENT
    }

    /// Records the outcome of the latest attempts. `histories` has each node's attempts and replies per interval, from
    /// newest to oldest.
    fn add_latest_attempts(&mut self, histories: &[&[(u64, u64)]]) {
        if self.protocol != "TCP" || !matches!(self.verdict, Verdict::Refused | Verdict::NoReply) {
            return;
        }

        self.latest_answered = count_latest(histories, |(attempts, answered)| answered >= attempts);
        self.latest_failed = count_latest(histories, |(_, answered)| answered == 0);
        // A quiet Service's latest attempts were answered, so it may have been repaired. Without this rule, it would
        // look unhealthy until the old failures are a minute old.
        if self.latest_answered > 0 && self.counts.attempts < MIN_ATTEMPTS {
            self.health = Health::Unknown;
        }
    }

    /// Returns the failure percentage that the overview commands show. Failures that may come from a scanner are
    /// omitted.
    pub(crate) fn shown_percent(&self) -> Option<u64> {
        (self.protocol == "TCP" && (self.is_conclusive || self.verdict == Verdict::Answered))
            .then(|| self.failed_percent())
    }

    pub(crate) fn reported_health(&self) -> Option<Health> {
        self.is_conclusive.then_some(self.health)
    }
}

fn percent(part: u64, total: u64) -> u64 {
    u64::try_from((100 * u128::from(part) + u128::from(total / 2)) / u128::from(total.max(1))).unwrap_or(100)
}

/// The TCP attempts that were refused, that got no reply, and whose replies weren't acknowledged (an estimate).
pub(crate) fn count_failures(counts: TrafficCounts, lacks_endpoints: bool) -> [u64; 3] {
    let refused = counts.refused.min(counts.attempts);
    let accepted = counts.attempts - refused;
    let ignored = accepted.saturating_sub(counts.answered);
    // Replies beyond the accepted attempts are retransmitted SYN-ACKs. Even 10% packet loss causes only about 0.2 of
    // them per attempt, so more than one per attempt means that the replies don't reach the clients.
    let repeats = counts.answered.saturating_sub(accepted);
    if repeats > accepted.max(2) {
        [refused, 0, repeats.div_ceil(SYNACK_RETRIES).min(accepted)]
    } else if lacks_endpoints {
        [refused + ignored, 0, 0]
    } else {
        [refused, ignored, 0]
    }
}

fn count_failed(counts: TrafficCounts) -> u64 {
    count_failures(counts, false).iter().sum()
}

impl ServiceSetup<'_> {
    fn fails_entirely(&self, counts: TrafficCounts) -> bool {
        let may_be_blocked = self.has_source_ranges && !self.lacks_endpoints && counts.refused == 0;
        let are_replies_lost = counts.answered > counts.attempts.saturating_mul(3);
        count_failed(counts) > 0 && (counts.answered == 0 && !may_be_blocked || are_replies_lost)
    }
}

/// Sums the attempts from the newest interval backwards, for as long as every node's counts satisfy `matches`.
fn count_latest(histories: &[&[(u64, u64)]], matches: fn((u64, u64)) -> bool) -> u64 {
    let intervals = (0..MAX_INTERVALS).map(|age| histories.iter().filter_map(move |it| it.get(age).copied()));
    let latest = intervals.take_while(|nodes| nodes.clone().all(matches));
    latest
        .flatten()
        .map(|(attempts, _)| attempts)
        .fold(0, u64::saturating_add)
}

impl<'a> PortCounters<'a> {
    /// Returns the verdict for the failing IP family if the families differ, and otherwise for both together.
    pub(crate) fn judge(&self, setup: &ServiceSetup<'_>) -> PortVerdict<'a> {
        let both = self.judge_sums(setup);
        if !setup.splits_families {
            return both;
        }

        let families = [Family::V4, Family::V6].into_iter();
        let families = families.filter_map(|family| self.judge_family(family, setup));
        // Ignore a single failure, because a handshake may have been in progress when the counters were read.
        let is_noise =
            |it: &PortVerdict<'_>| it.failed == 1 && it.counts.answered > 0 && both.verdict == Verdict::Answered;
        let (failing, others): (Vec<_>, Vec<_>) =
            families.partition(|it| it.verdict > Verdict::Answered && !is_noise(it));
        if matches!(failing.as_slice(), [ipv4, ipv6] if ipv4.fails_like(ipv6)) {
            return both;
        }

        let working = others.iter().find(|it| it.verdict == Verdict::Answered);
        let worst = failing.into_iter().max_by_key(PortVerdict::rank);
        worst.map_or(both, |worst| PortVerdict {
            working_family: working.and_then(|it| it.family),
            ..worst
        })
    }

    /// Returns the port's verdict for one IP family. If both families fail, the combined verdict applies to each.
    pub(crate) fn judge_for_family(&self, family: Family, setup: &ServiceSetup<'_>) -> Option<PortVerdict<'a>> {
        let whole = self.judge(setup);
        let applies = whole.health >= Health::Degraded && whole.family.is_none_or(|it| it == family);
        if applies || !setup.splits_families {
            return Some(whole);
        }
        self.judge_family(family, setup)
    }

    /// Judges one IP family's counters. Returns `None` if that family had no traffic.
    fn judge_family(&self, family: Family, setup: &ServiceSetup<'_>) -> Option<PortVerdict<'a>> {
        let entries = self.by_family.iter().filter(|(_, it, _)| it.family == family);
        let nodes: Vec<_> = entries
            .clone()
            .map(|&(node, it, serves)| (node, &it.port, serves))
            .collect();
        let histories: Vec<_> = entries.map(|(_, it, _)| it.intervals.as_slice()).collect();
        nodes.first()?;

        let mut result = judge_port(&nodes, setup);
        result.family = Some(family);
        result.add_latest_attempts(&histories);
        Some(result.require_evidence())
    }

    fn judge_sums(&self, setup: &ServiceSetup<'_>) -> PortVerdict<'a> {
        let mut result = judge_port(&self.sums, setup);
        let histories = self.by_family.iter().map(|(_, it, _)| it.intervals.as_slice());
        result.add_latest_attempts(&histories.collect::<Vec<_>>());
        result.require_evidence()
    }
}

/// Judges the last minute, unless the last interval shows that a busy port has just broken or recovered.
fn judge_port<'a>(nodes: &[NodeCounters<'a>], setup: &ServiceSetup<'_>) -> PortVerdict<'a> {
    let (minute, recent) = (judge_period(nodes, setup, false), judge_period(nodes, setup, true));
    let ports = nodes.iter().map(|(_, port, _)| port);
    let broken = ports.filter(|port| setup.fails_entirely(port.last_interval));
    let before: TrafficCounts = broken.map(|port| port.last_minute).sum();

    let has_broken = recent.is_conclusive && before.answered >= MIN_STEADY_ANSWERS
        || recent.counts.sent_bytes == 0 && minute.protocol == "UDP";
    let expected_failures = minute.failed_percent().saturating_mul(recent.counts.attempts) / 100;
    let has_recovered = recent.failed == 0 && expected_failures >= 5;
    let has_changed = has_broken && recent.counts.attempts >= MIN_ATTEMPTS || has_recovered;
    if has_changed { recent } else { minute }
}

fn judge_period<'a>(nodes: &[NodeCounters<'a>], setup: &ServiceSetup<'_>, is_recent: bool) -> PortVerdict<'a> {
    let (port, protocol) = nodes.first().map_or((0, ""), |(_, it, _)| (it.port, &it.protocol));
    let period = |it: &PortTraffic| if is_recent { it.last_interval } else { it.last_minute };
    let nodes = nodes.iter().map(|(node, port, serves)| (*node, period(port), *serves));
    let counts: TrafficCounts = nodes.clone().map(|(_, counts, _)| counts).sum();
    let mut result = PortVerdict {
        port,
        protocol,
        counts,
        is_recent,
        ..PortVerdict::default()
    };
    if protocol != "TCP" || counts.attempts == 0 {
        (result.verdict, result.health) = match counts.sent_bytes {
            _ if protocol == "TCP" => (Verdict::NoNewConnections, Health::Unknown),
            // Some UDP protocols, such as syslog, never reply, so this may be normal.
            0 => (Verdict::NoReply, Health::Unknown),
            // Replies don't prove health either, because a UDP server may be ignoring most of its clients.
            _ => (Verdict::Answered, Health::Unknown),
        };
        return result;
    }

    // Count the failures per node, because one node's retransmitted replies would hide another node's missing ones.
    let mut failures = [Verdict::Refused, Verdict::NoReply, Verdict::Unacknowledged].map(|kind| (0_u64, kind));
    for (_, counts, _) in nodes.clone() {
        for ((sum, _), count) in failures.iter_mut().zip(count_failures(counts, setup.lacks_endpoints)) {
            *sum = sum.saturating_add(count);
            result.failed = result.failed.saturating_add(count);
        }
    }
    let share = result.failed_percent();
    let active = nodes.filter(|(_, counts, _)| counts.attempts > 0);
    let is_affected = |counts: TrafficCounts| 2 * percent(count_failed(counts), counts.attempts) >= share.max(1);
    let affected = active.clone().filter(|(_, counts, _)| is_affected(*counts));
    if affected.clone().count() < active.clone().count() {
        result.nodes = affected.map(|(node, ..)| node).collect();
    }

    // Use only the nodes that serve external clients. The other nodes see only their own Pods' attempts, which an
    // egress policy may drop.
    let serving = active.filter(|(.., serves)| *serves);
    let total: TrafficCounts = serving.clone().map(|(_, counts, _)| counts).sum();
    let is_refusing = !is_recent && total.refused >= 5 && percent(total.refused, total.attempts) >= MIN_REFUSED_PERCENT;
    // Blame a single node only if the others answer enough connections. With few real clients, a node may receive
    // nothing but scanners.
    let others_work = !result.nodes.is_empty() && total.answered >= 5 * serving.clone().count() as u64;
    let mut broken = serving.filter(|(_, it, _)| it.attempts >= MIN_ATTEMPTS && setup.fails_entirely(*it));
    let has_broken_node = broken.any(|(node, it, _)| it.answered > 0 || !setup.owners_without_pod.contains(&node));
    result.is_conclusive = is_refusing || setup.fails_entirely(total) || has_broken_node && others_work;
    result.evidence = if result.is_conclusive { total.attempts } else { 0 };

    let worst = failures.iter().max().map_or(Verdict::Unknown, |(_, kind)| *kind);
    // Report refusals in preference to missing replies if they are frequent, or if the Service has source ranges.
    // Source ranges drop scanners, whose unanswered attempts could outnumber the refusals that real clients get.
    let shows_refusals = is_refusing || setup.has_source_ranges && counts.refused > 0;
    let worst = if shows_refusals { Verdict::Refused } else { worst };
    (result.verdict, result.health) = match share {
        ..=MAX_NOISE_PERCENT if counts.refused == 0 && !result.is_conclusive => (Verdict::Answered, Health::Healthy),
        _ if worst == Verdict::NoReply && setup.has_source_ranges => (worst, Health::Unknown),
        90.. => (worst, Health::Failing),
        _ if worst == Verdict::Unacknowledged && result.failed < MIN_UNACKNOWLEDGED => (worst, Health::Unknown),
        _ => (worst, Health::Degraded),
    };
    result.may_be_denied = result.verdict == Verdict::NoReply && setup.has_source_ranges;
    result
}
