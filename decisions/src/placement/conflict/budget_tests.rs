//! Simulates a node with many VIPs in virtual time, to check that the rate limit delays probes but never starves them.

use proptest::prelude::*;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
/// How long a probe takes, including the follow-up requests that identify the replying host.
const PROBE_TIME: Duration = Duration::from_millis(1300);
const MAC: Mac = [2; 6];

fn addresses(range: u8, count: u8) -> BTreeSet<LinkAddress> {
    (0..count).map(|host| (2, [10, 0, range, host].into())).collect()
}

/// Drives a conflict detector the way the agent does: a VIP is planned only when its timer fires or its probe finishes.
#[derive(Default)]
struct Node {
    detector: ConflictDetector,
    now: Uptime,
    announced: BTreeSet<LinkAddress>,
    blocked: BTreeSet<LinkAddress>,
    upcoming: BTreeSet<LinkAddress>,
    foreign: BTreeMap<IpAddr, Mac>,
    timers: BTreeMap<IpAddr, Uptime>,
    preprobe_at: Option<Uptime>,
    /// When the periodic announcements will next ask the rate limiter for permission to send. They ask as often as
    /// possible, to compete with the probes.
    announce_at: Option<Uptime>,
    announcements: Vec<Uptime>,
    /// The running probes, each with its end time, its addresses and the foreign hosts that existed when it started.
    running: Vec<(Uptime, Vec<LinkAddress>, BTreeMap<IpAddr, Mac>)>,
    probes: BTreeMap<LinkAddress, Vec<Uptime>>,
    /// When each rate-limited frame was sent.
    routine_frames: Vec<Uptime>,
}

impl Node {
    fn run_until(&mut self, end: Uptime) {
        loop {
            let ends = self.running.iter().map(|(at, ..)| *at);
            let next = self
                .timers
                .values()
                .copied()
                .chain(ends)
                .chain(self.preprobe_at)
                .chain(self.announce_at)
                .min();
            self.now = next.map_or(end, |next| next.clamp(self.now, end));
            if next.is_none_or(|next| next > end) {
                return;
            }
            self.step();
        }
    }

    fn step(&mut self) {
        let now = self.now;
        let due = self.timers.extract_if(.., |_, at| *at <= now);
        let mut dirty: BTreeSet<IpAddr> = due.map(|(ip, _)| ip).collect();
        for (_, probed, taken) in self.running.extract_if(.., |(at, ..)| *at <= now) {
            self.detector.record_results(now, &probed, &taken);
            dirty.extend(probed.iter().map(|(_, ip)| *ip));
        }
        if !dirty.is_empty() {
            self.plan(dirty);
            self.preprobe_at = Some(now);
        }

        if self.preprobe_at.take_if(|at| *at <= now).is_some() {
            self.detector.expire(now);
            let (due, wait) = self.detector.due_preprobes(now, &self.upcoming);
            self.preprobe_at = wait.map(|wait| now + wait);
            self.start_probe(due);
        }

        if self.announce_at.is_some_and(|at| at <= now) {
            let wait = self
                .detector
                .pace
                .take_turn(now, RoutineSender::Announcements, [10, 0, 0, 0].into(), 2);
            if wait.is_zero() {
                self.announcements.push(now);
                self.routine_frames.extend([now; 2]);
            }
            self.announce_at = Some(now + wait.max(RoutinePace::FRAME_SPACING));
        }
    }

    fn plan(&mut self, dirty: BTreeSet<IpAddr>) {
        let mut owned: BTreeSet<LinkAddress> = dirty.iter().map(|ip| (2, *ip)).collect();
        owned.retain(|address| self.announced.contains(address) || self.blocked.contains(address));
        for address in &owned {
            if self.detector.result_for(2, address.1) == Some(ProbeResult::Free) && self.blocked.remove(address) {
                self.announced.insert(*address);
            }
        }

        let scope = ReconcileScope::Vips(dirty);
        let (due, waits) = self.detector.due_probes(self.now, &scope, &owned, &self.blocked);
        for (ip, wait) in waits {
            let at = self.timers.entry(ip).or_insert(Uptime::MAX);
            *at = (self.now + wait).min(*at);
        }
        self.start_probe(due);
    }

    fn start_probe(&mut self, due: Vec<LinkAddress>) {
        for address in &due {
            self.probes.entry(*address).or_default().push(self.now);
            if !self.blocked.contains(address) {
                let times = (0..PROBE_FRAMES).map(|frame| self.now + SECOND / 4 * frame);
                self.routine_frames.extend(times);
            }
        }
        if !due.is_empty() {
            self.running.push((self.now + PROBE_TIME, due, self.foreign.clone()));
        }
    }

    /// The longest gap between consecutive `times`, including the gaps at the start and end of the run.
    fn longest_gap(&self, times: &[Uptime]) -> Duration {
        let starts = [Uptime::ZERO].into_iter().chain(times.iter().copied());
        let ends = times.iter().copied().chain([self.now]);
        let gaps = starts
            .zip(ends)
            .map(|(start, end)| end.saturating_duration_since(start));
        gaps.max().unwrap()
    }
}

/// Builds a node that gets its VIPs at intervals of `spacing`. `blocked` and `contested` are numbers of VIPs that
/// foreign hosts are using. The contested VIPs are already announced, and the blocked VIPs aren't.
fn busy_node(blocked: u8, contested: u8, upcoming: u8, spacing: Duration) -> Node {
    let mut node = Node {
        announced: addresses(0, contested),
        blocked: addresses(1, blocked),
        upcoming: addresses(2, upcoming),
        preprobe_at: Some(Uptime::ZERO),
        announce_at: Some(Uptime::ZERO),
        ..Node::default()
    };
    for (position, (_, ip)) in (0..).zip(node.announced.union(&node.blocked)) {
        node.foreign.insert(*ip, MAC);
        node.timers.insert(*ip, Uptime::ZERO + spacing * position);
    }
    node
}

#[test]
fn probes_of_blocked_addresses_are_spread_out() {
    for (blocked, max_per_second) in [(15, 4), (40, 4), (100, 10)] {
        let mut node = busy_node(blocked, 0, 0, Duration::ZERO);
        node.run_until(Uptime::from_secs(1));
        node.probes.clear();
        node.run_until(Uptime::ZERO + Duration::from_mins(2));

        let mut times: Vec<Uptime> = node.probes.values().flatten().copied().collect();
        times.sort();
        assert!(times.len() >= 10 * usize::from(blocked));
        for probes in times.windows(max_per_second + 1) {
            assert!(probes[max_per_second] >= probes[0] + SECOND, "{blocked}: {probes:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn released_address_is_announced_within_fifteen_seconds(
        (blocked, contested, upcoming) in (1..=210_u8, 0..20_u8, 0..20_u8),
        spacing in 0..60_u64,
        released in prop::collection::vec((any::<prop::sample::Index>(), 0..12_000_u64), 1..4),
    ) {
        let mut node = busy_node(blocked, contested, upcoming, Duration::from_millis(spacing));
        let candidates: Vec<_> = node.blocked.iter().copied().collect();
        node.run_until(Uptime::from_secs(15));

        for (index, delay) in released {
            node.run_until(node.now + Duration::from_millis(delay));
            let address = index.get(&candidates);
            node.foreign.remove(&address.1);
            node.run_until(node.now + 15 * SECOND);
            prop_assert!(node.announced.contains(address), "{address:?}");
        }
    }

    #[test]
    fn routine_frames_keep_their_rate_and_all_get_turns(
        (blocked, contested, upcoming) in (0..10_u8, 0..40_u8, 0..100_u8),
        spacing in 0..300_u64,
    ) {
        let mut node = busy_node(blocked, contested, upcoming, Duration::from_millis(spacing));
        node.run_until(Uptime::ZERO + Duration::from_mins(15));

        // Within this time, the rate limiter lets announcements, rechecks and preprobes each send at least once.
        let round = 5 * SECOND;
        prop_assert!(node.longest_gap(&node.announcements) <= round);
        for (group, interval) in [(&node.announced, DEFEND_INTERVAL), (&node.upcoming, PREPROBE_INTERVAL)] {
            let limit = interval + round * u32::try_from(group.len() + 3).unwrap();
            for address in group {
                let gap = node.longest_gap(node.probes.get(address).map_or(&[][..], Vec::as_slice));
                prop_assert!(gap <= limit, "{address:?} waits for {gap:?}");
            }
        }

        node.routine_frames.sort();
        for frames in node.routine_frames.windows(4) {
            prop_assert!(frames[3] >= frames[0] + SECOND, "{frames:?}");
        }
    }
}
