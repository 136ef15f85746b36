//! Tracks the BFD state of each BGP neighbor. A BGP session works without BFD, so nothing else would show that BFD is
//! down.

use std::collections::BTreeMap;

use crds::state::BfdSession;
use decisions::Uptime;

use super::{BgpState, SessionState};

#[derive(Clone, Copy, Debug)]
struct BfdState {
    is_up: bool,
    /// When BFD was first seen to be down while the BGP session was established. `None` if that isn't the case now.
    down_since: Option<Uptime>,
}

#[derive(Debug, Default)]
pub struct BfdTracker {
    neighbors: BTreeMap<String, BfdState>,
}

impl BfdTracker {
    /// Records the current sessions, and returns the neighbors that no longer use BFD.
    pub fn record_sessions(&mut self, now: Uptime, sessions: &[SessionState]) -> Vec<String> {
        let mut previous = std::mem::take(&mut self.neighbors);
        for session in sessions {
            let Some(is_up) = session.is_bfd_up else { continue };
            let state = BfdState {
                is_up,
                down_since: None,
            };
            let state = self.neighbors.entry(session.neighbor.clone()).or_insert(state);
            if !is_up && session.state == BgpState::Established {
                let earlier = previous.get(&session.neighbor).and_then(|old| old.down_since);
                state.down_since = earlier.or(Some(now));
            }
        }

        previous.retain(|neighbor, _| !self.neighbors.contains_key(neighbor));
        previous.into_keys().collect()
    }

    pub fn sessions(&self, now: Uptime) -> impl Iterator<Item = BfdSession> {
        self.neighbors.iter().map(move |(neighbor, state)| BfdSession {
            neighbor: neighbor.clone(),
            up: state.is_up,
            down_seconds: state
                .down_since
                .map(|since| now.saturating_duration_since(since).as_secs()),
        })
    }
}

#[cfg(test)]
mod tests {
    use crds::Family;

    use super::super::tests::session;
    use super::*;

    #[test]
    fn downtime_counts_only_on_an_established_session() {
        let mut tracker = BfdTracker::default();
        for (second, exported, is_bfd_up, expected) in [
            (0, Err("Active"), Some(false), Some((false, None))),
            (10, Ok(""), Some(false), Some((false, Some(0)))),
            (25, Ok(""), Some(false), Some((false, Some(15)))),
            (30, Ok(""), Some(true), Some((true, None))),
            (40, Ok(""), Some(false), Some((false, Some(0)))),
            (50, Ok(""), None, None),
        ] {
            let now = Uptime::from_secs(second);
            let sessions = [SessionState {
                is_bfd_up,
                ..session("r", Family::V4, exported)
            }];
            let removed = tracker.record_sessions(now, &sessions);

            let state = tracker.sessions(now).next().map(|it| (it.up, it.down_seconds));
            assert_eq!(
                (state, removed.is_empty()),
                (expected, expected.is_some()),
                "after {second} s"
            );
        }
    }
}
