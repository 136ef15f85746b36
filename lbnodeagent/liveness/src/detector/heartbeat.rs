//! Sends heartbeats to the nodes that probe this one. A heartbeat is a repeated reply to a probe: one probe per second
//! requests 20 heartbeats.
//!
//! The probe reserves a sequence number for each heartbeat, so replaying a heartbeat has no effect. If the next probe
//! is late, the last heartbeat is repeated for half a second, in case that probe is stuck in a full queue.

use std::net::SocketAddr;
use std::time::Duration;

use decisions::Uptime;

use super::packet;
pub use crate::timers::HEARTBEAT_INTERVAL;

/// How long heartbeats are sent in response to one probe.
const HEARTBEAT_LEASE: Duration = Duration::from_secs(1);
/// If a probe would get fewer heartbeats than this, it requests a single reply instead.
const MIN_HEARTBEATS_PER_PROBE: u32 = 4;
/// The maximum number of heartbeat subscriptions, which is several times the number of nodes that normally probe this
/// one. Any further probe gets a single reply.
const MAX_SUBSCRIPTIONS: usize = 64;

/// Returns how many replies a probe requests, given the interval between them. The probe reserves the same number of
/// sequence numbers. A zero interval requests one reply.
pub(super) fn answer_count(answer_interval: Duration) -> u32 {
    let answers = HEARTBEAT_LEASE.as_millis().checked_div(answer_interval.as_millis());
    answers.map_or(1, |answers| u32::try_from(answers).unwrap_or(1).max(1))
}

/// Converts a heartbeat interval to the reply interval to request in a probe. A result of zero requests a single reply.
pub(super) fn requested_interval(interval: Duration) -> Duration {
    let answer_interval = packet::truncate_time(interval);
    if answer_count(answer_interval) < MIN_HEARTBEATS_PER_PROBE {
        Duration::ZERO
    } else {
        answer_interval
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IncomingProbe {
    /// The probe's source address, which the replies are sent to.
    pub source: SocketAddr,
    /// The session ID of the agent that sent the probe.
    pub session: u64,
    /// The sequence number of the first reply.
    pub sequence: u64,
    /// The time between replies. Zero requests a single reply.
    pub answer_interval: Duration,
}

#[derive(Clone, Debug, Default)]
pub(super) struct HeartbeatSender(Vec<HeartbeatSubscription>);

#[derive(Clone, Copy, Debug)]
struct HeartbeatSubscription {
    probe: IncomingProbe,
    /// The number of replies left to send, including the repeats of the last one.
    remaining: u32,
    repeats: u32,
    next_at: Uptime,
}

impl HeartbeatSender {
    pub(super) fn subscribe(&mut self, now: Uptime, mut probe: IncomingProbe) {
        // Enforce a minimum interval. No agent requests a shorter one.
        if !probe.answer_interval.is_zero() {
            probe.answer_interval = probe.answer_interval.max(HEARTBEAT_INTERVAL);
            for former in self.0.iter_mut().filter(|former| former.probe.source == probe.source) {
                // Stop repeating the previous probe's last heartbeat. If a repeat is due now, still send it, because
                // the new heartbeats only start at the next tick.
                let regular = former.remaining.saturating_sub(std::mem::take(&mut former.repeats));
                former.remaining = regular.max(u32::from(former.next_at <= now));
            }
            self.0.retain(|subscription| subscription.remaining > 0);
        }

        let count = if self.0.len() < MAX_SUBSCRIPTIONS {
            answer_count(probe.answer_interval)
        } else {
            1
        };
        // Align all heartbeats to the same tick, because waking the thread costs more than sending a reply.
        let next_at = if count > 1 {
            next_tick(now, probe.answer_interval)
        } else {
            now
        };
        self.0.push(HeartbeatSubscription {
            probe,
            remaining: count + count / 2,
            repeats: count / 2,
            next_at,
        });
    }

    pub(super) fn next_deadline(&self) -> Option<Uptime> {
        self.0.iter().map(|subscription| subscription.next_at).min()
    }

    /// Returns the replies to send now. Each is the original probe, with `sequence` set to the reply's number.
    pub(super) fn poll(&mut self, now: Uptime) -> Vec<IncomingProbe> {
        let mut answered = Vec::new();
        for subscription in self.0.iter_mut().filter(|subscription| subscription.next_at <= now) {
            answered.push(subscription.probe);
            subscription.remaining -= 1;
            // The sequence number is chosen by the peer and could be `u64::MAX`, so let it wrap.
            let step = u64::from(subscription.remaining > subscription.repeats);
            subscription.probe.sequence = subscription.probe.sequence.wrapping_add(step);
            subscription.next_at = next_tick(now, subscription.probe.answer_interval);
        }
        self.0.retain(|subscription| subscription.remaining > 0);
        answered
    }
}

/// Returns the next time after `now` that is a multiple of `answer_interval`.
fn next_tick(now: Uptime, answer_interval: Duration) -> Uptime {
    let past = now.since_start().as_nanos().checked_rem(answer_interval.as_nanos());
    now + answer_interval.saturating_sub(Duration::from_nanos_u128(past.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn probe(sequence: u64, answer_interval: Duration) -> IncomingProbe {
        IncomingProbe {
            source: ([10, 0, 0, 1], 7935).into(),
            session: 1,
            sequence,
            answer_interval,
        }
    }

    /// Returns the time and the sequence number of all remaining replies.
    fn drain(mut heartbeats: HeartbeatSender) -> Vec<(Uptime, u64)> {
        let mut answered = Vec::new();
        while let Some(now) = heartbeats.next_deadline() {
            answered.extend(heartbeats.poll(now).into_iter().map(|probe| (now, probe.sequence)));
        }
        answered
    }

    #[test]
    fn heartbeats_are_aligned_and_only_the_very_last_is_repeated() {
        let mut heartbeats = HeartbeatSender::default();
        heartbeats.subscribe(Uptime::from_millis(3), probe(7, Duration::ZERO));
        assert_eq!(drain(heartbeats), [(Uptime::from_millis(3), 7)]);

        let mut heartbeats = HeartbeatSender::default();
        heartbeats.subscribe(Uptime::from_millis(3), probe(100, 50 * MS));
        heartbeats.subscribe(Uptime::from_millis(49), probe(200, 50 * MS));
        let expected =
            (1..=20).flat_map(|tick| [100, 200].map(|first| (Uptime::from_millis(50 * tick), first + tick - 1)));
        let repeats = (21..=30).map(|tick| (Uptime::from_millis(50 * tick), 219));
        assert_eq!(drain(heartbeats), expected.chain(repeats).collect::<Vec<_>>());
    }

    #[test]
    fn probe_flood_is_not_amplified() {
        let mut heartbeats = HeartbeatSender::default();
        for sequence in 0..10_000 {
            heartbeats.subscribe(Uptime::ZERO, probe(u64::MAX - sequence, 10 * MS));
        }

        assert_eq!(heartbeats.poll(Uptime::ZERO).len(), 10_000 - MAX_SUBSCRIPTIONS);
        assert_eq!(drain(heartbeats).len(), MAX_SUBSCRIPTIONS * 20);
    }
}
