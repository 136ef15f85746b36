//! Heartbeats that this node sends to nodes that watch it: one probe a second asks for twenty answers.
//!
//! Each answer has its own number, which the probe has reserved, so a replayed answer is worthless.

use std::net::SocketAddr;
use std::time::Duration;

use super::{INTERVAL, packet};

/// How long one probe is answered for.
const LEASE: Duration = Duration::from_secs(1);
/// A probe that would get fewer answers than this asks for one only.
const FEWEST: u32 = 4;
/// Probes that are answered repeatedly: several times the number of nodes that watch this one. Further probes are answered once.
const MOST: usize = 64;

/// Number of answers to a probe with this interval, and of the sequence numbers that it reserves; one if it is answered once.
pub(super) fn answers(every: Duration) -> u32 {
    let answers = LEASE.as_millis().checked_div(every.as_millis());
    answers.map_or(1, |answers| u32::try_from(answers).unwrap_or(1).max(1))
}

/// Interval that a probe asks for, if a node is to be heard at this interval.
pub(super) fn every(interval: Duration) -> Duration {
    let every = packet::cut(interval);
    if answers(every) < FEWEST { Duration::ZERO } else { every }
}

/// A probe from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question {
    /// Source of the probe, to which answers go.
    pub by: SocketAddr,
    /// The process that sent it.
    pub session: u64,
    /// The number of the first answer.
    pub sequence: u64,
    /// Interval of the answers; zero: one answer.
    pub every: Duration,
}

/// Answers that are due.
#[derive(Clone, Debug, Default)]
pub(super) struct Heartbeats(Vec<Owed>);

#[derive(Clone, Copy, Debug)]
struct Owed {
    asked: Question,
    answers: u32,
    next: Duration,
}

impl Heartbeats {
    pub(super) fn asked(&mut self, now: Duration, mut asked: Question) {
        // No agent asks for more.
        if !asked.every.is_zero() {
            asked.every = asked.every.max(INTERVAL);
        }
        let answers = if self.0.len() < MOST { answers(asked.every) } else { 1 };
        // All heartbeats are sent at the same time, since waking up costs more than an answer.
        let next = if answers > 1 { beat(now, asked.every) } else { now };
        self.0.push(Owed { asked, answers, next });
    }

    /// When the next answer is due.
    pub(super) fn wake_at(&self) -> Option<Duration> {
        self.0.iter().map(|owed| owed.next).min()
    }

    /// Answers to send now: each probe with the sequence number of this answer.
    pub(super) fn poll(&mut self, now: Duration) -> Vec<Question> {
        let mut answered = Vec::new();
        self.0.retain_mut(|Owed { asked, answers, next }| {
            if *next > now {
                return true;
            }
            answered.push(*asked);
            *answers -= 1;
            // The first number may be the last that there is.
            asked.sequence = asked.sequence.wrapping_add(1);
            *next = beat(now, asked.every);
            *answers > 0
        });
        answered
    }
}

/// The next moment that is a multiple of an interval.
fn beat(now: Duration, every: Duration) -> Duration {
    let past = now.as_nanos().checked_rem(every.as_nanos()).unwrap_or_default();
    now + every.saturating_sub(Duration::from_nanos(u64::try_from(past).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn asked(sequence: u64, every: Duration) -> Question {
        Question {
            by: ([10, 0, 0, 1], 7935).into(),
            session: 1,
            sequence,
            every,
        }
    }

    /// When which number is answered until nothing is owed.
    fn run(mut heartbeats: Heartbeats) -> Vec<(Duration, u64)> {
        let mut answered = Vec::new();
        while let Some(now) = heartbeats.wake_at() {
            answered.extend(heartbeats.poll(now).into_iter().map(|asked| (now, asked.sequence)));
        }
        answered
    }

    #[test]
    fn a_question_is_answered_at_once_or_at_the_same_moments_as_all_others_for_a_second() {
        let mut heartbeats = Heartbeats::default();
        heartbeats.asked(3 * MS, asked(7, Duration::ZERO));
        assert_eq!(run(heartbeats), [(3 * MS, 7)]);
        let mut heartbeats = Heartbeats::default();
        heartbeats.asked(3 * MS, asked(100, 50 * MS));
        heartbeats.asked(49 * MS, asked(200, 50 * MS));
        let expected = (1..=20).flat_map(|beat| [100, 200].map(|first| (50 * MS * beat, first + u64::from(beat) - 1)));
        assert_eq!(run(heartbeats), expected.collect::<Vec<_>>());
    }

    #[test]
    fn whoever_asks_very_often_or_for_very_much_gets_little_more_than_one_answer_to_each_question() {
        let mut heartbeats = Heartbeats::default();
        for sequence in 0..10_000 {
            heartbeats.asked(Duration::ZERO, asked(u64::MAX - sequence, 10 * MS));
        }
        assert_eq!(heartbeats.poll(Duration::ZERO).len(), 10_000 - MOST);
        assert_eq!(run(heartbeats).len(), MOST * 20);
    }
}
