//! Replay protection, which makes sure that each probe is only answered once.
//!
//! Each sending process has a session ID, and gives its probes increasing sequence numbers. For each session, this
//! module stores the highest number seen. It also records which of the last [`WINDOW_SIZE`] numbers have arrived, as in
//! RFC 4303 section 3.4.3. The window allows for reordering, for example when packets take different links.

use std::collections::{BTreeMap, VecDeque};

/// The maximum number of sessions to remember. Each node has one, so this is more than any cluster needs. They use
/// about 160 KiB in total.
const MAX_SESSIONS: usize = 4096;
/// How far a sequence number may lag behind the highest one before it is rejected.
const WINDOW_SIZE: u64 = 64;

/// Records which probes have been received from each session.
#[derive(Debug, Default)]
pub struct ReplayWindow {
    sessions: BTreeMap<u64, SessionWindow>,
    /// The sessions, oldest first. If an evicted session appears again, it is added at the end.
    order: VecDeque<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SessionWindow {
    highest: u64,
    /// Bit n is set if the sequence number `highest - n` has been received.
    received: u64,
}

impl ReplayWindow {
    /// Records a probe, and returns false if it is a replay or too old.
    pub fn check_and_record(&mut self, session: u64, sequence: u64) -> bool {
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
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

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
            (36, false), // This number is 64 behind the highest one.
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
