//! Replay protection: each probe gets one reply.
//!
//! A process numbers its probes upwards. For each process this module keeps the highest number and which of the
//! [`WINDOW_SIZE`] numbers below it have arrived, so that packets may overtake each other, as over two links (like RFC
//! 4303 section 3.4.3).

use std::collections::{BTreeMap, VecDeque};

/// More than there are nodes, each of which has one session. They take 160 KiB.
const MAX_SESSIONS: usize = 4096;
/// Numbers below the highest that may still come.
const WINDOW_SIZE: u64 = 64;

/// Probes that have arrived, by the processes that sent them.
#[derive(Debug, Default)]
pub(crate) struct ReplayWindow {
    sessions: BTreeMap<u64, SessionWindow>,
    /// The sessions by age. A forgotten one starts again at the end.
    order: VecDeque<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SessionWindow {
    highest: u64,
    /// Bit n: the number n below the highest has arrived.
    received: u64,
}

impl ReplayWindow {
    /// Returns whether this probe arrives for the first time.
    pub(crate) fn check_and_record(&mut self, session: u64, sequence: u64) -> bool {
        if !self.sessions.contains_key(&session) {
            if self.order.len() >= MAX_SESSIONS
                && let Some(oldest) = self.order.pop_front()
            {
                self.sessions.remove(&oldest);
            }
            self.order.push_back(session);
        }
        self.sessions.entry(session).or_default().check_and_record(sequence)
    }
}

impl SessionWindow {
    fn check_and_record(&mut self, sequence: u64) -> bool {
        if sequence > self.highest {
            let ahead = u32::try_from(sequence - self.highest).unwrap_or(u32::MAX);
            self.received = self.received.unbounded_shl(ahead);
            self.highest = sequence;
        }

        let behind = self.highest - sequence;
        let is_new = behind < WINDOW_SIZE && self.received & (1 << behind) == 0;
        if is_new {
            self.received |= 1 << behind;
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn duplicates_and_old_numbers_are_rejected() {
        let mut window = ReplayWindow::default();
        for (sequence, is_new) in [
            (5, true),
            (5, false),
            (7, true),
            (6, true),
            (6, false),
            (0, true),
            (100, true),
            (36, false), // 64 behind
            (37, true),
            (7, false),
            (u64::MAX, true),
            (100, false),
            (u64::MAX, false),
        ] {
            assert_eq!(window.check_and_record(1, sequence), is_new, "{sequence}");
        }

        assert!(window.check_and_record(2, 5), "another process counts for itself");
    }

    #[test]
    fn oldest_session_is_evicted_at_limit() {
        let mut window = ReplayWindow::default();
        for session in 0..=MAX_SESSIONS as u64 {
            assert!(window.check_and_record(session, 1));
        }

        assert_eq!(
            (window.sessions.len(), window.order.len()),
            (MAX_SESSIONS, MAX_SESSIONS)
        );
        assert!(!window.check_and_record(1, 1), "the second oldest is remembered");
        assert!(window.check_and_record(0, 1), "the oldest is not");
    }

    proptest! {
        #[test]
        fn no_sequence_is_accepted_twice(sequences in prop::collection::vec(0..200_u64, 0..300)) {
            let mut window = ReplayWindow::default();
            let mut seen = BTreeSet::new();
            for sequence in sequences {
                if window.check_and_record(0, sequence) {
                    prop_assert!(seen.insert(sequence), "{sequence} twice");
                }
            }
        }
    }
}
