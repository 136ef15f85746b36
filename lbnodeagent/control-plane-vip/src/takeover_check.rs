//! Decides when a new holder may announce the control-plane VIP.
//!
//! To a standby that is cut off, the holder appears to have failed, so the standby takes the VIP. If its link then
//! recovered just before an announcement, it would attract the healthy holder's clients and reset their connections. A
//! new holder therefore first needs evidence that its link works, and then probes whether another host answers for the
//! VIP.

use std::time::Duration;

use decisions::Uptime;

/// How long to wait for a reply to the probe. This delays every failover, so it is short. A kernel on the same link
/// replies within a millisecond.
const ANSWER_WAIT: Duration = Duration::from_millis(10);
/// If no host on the link replies within this time, the link was probably down, and another holder may exist.
const EVIDENCE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long to wait if another holder may exist. This is long enough to receive two of its beacons, so that the
/// election can choose between the two holders.
const BEACON_WAIT: Duration = Duration::from_millis(600);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The evidence about this node's link since the last poll.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkEvidence {
    /// Whether the link is known to work, because another host is reachable. This is also true if this node knows of no
    /// host that it could probe.
    pub is_connected: bool,
    /// Whether another host has answered for the VIP.
    pub is_contested: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckAction {
    /// Send probes for the VIP, and for the known hosts on the link.
    Probe,
    Wait,
    Confirm,
}

#[derive(Clone, Copy, Debug)]
pub struct TakeoverCheck {
    started_at: Uptime,
    next_probe_at: Uptime,
    connected_at: Option<Uptime>,
    is_contested: bool,
}

impl TakeoverCheck {
    pub const fn new(now: Uptime) -> Self {
        Self {
            started_at: now,
            next_probe_at: now,
            connected_at: None,
            is_contested: false,
        }
    }

    pub fn poll(&mut self, now: Uptime, evidence: LinkEvidence) -> CheckAction {
        self.is_contested |= evidence.is_contested;
        if let Some(connected_at) = self.connected_at {
            // A reply only delays the takeover. If the other host sends no beacons, this node's announcement forces it
            // to either defend the VIP or lose it.
            let expects_rival = self.is_contested || connected_at > self.started_at + EVIDENCE_TIMEOUT;
            let wait = if expects_rival { BEACON_WAIT } else { ANSWER_WAIT };
            return if now >= connected_at + wait {
                CheckAction::Confirm
            } else {
                CheckAction::Wait
            };
        }

        self.connected_at = evidence.is_connected.then_some(now);
        if !evidence.is_connected && now < self.next_probe_at {
            return CheckAction::Wait;
        }
        self.next_probe_at = now + PROBE_INTERVAL;
        CheckAction::Probe
    }

    /// Whether the next poll should run within milliseconds rather than at the next beacon.
    pub fn is_busy(&self, now: Uptime) -> bool {
        self.connected_at.is_some() || now < self.started_at + EVIDENCE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls every 10 ms, and returns the time of the confirmation in milliseconds.
    fn time_to_confirm(connected_from: u64, is_contested: bool) -> Option<u64> {
        let mut check = TakeoverCheck::new(Uptime::ZERO);
        (0..60_000).step_by(10).find(|millis| {
            let evidence = LinkEvidence {
                is_connected: *millis >= connected_from,
                is_contested,
            };
            check.poll(Uptime::from_millis(*millis), evidence) == CheckAction::Confirm
        })
    }

    #[test]
    fn connected_node_confirms_after_one_probe() {
        assert_eq!(time_to_confirm(0, false), Some(10));
        assert_eq!(time_to_confirm(10, false), Some(20));
    }

    #[test]
    fn isolated_node_never_confirms() {
        assert_eq!(time_to_confirm(u64::MAX, false), None);
    }

    #[test]
    fn answer_or_returned_link_waits_for_beacons() {
        assert_eq!(time_to_confirm(0, true), Some(600));
        assert_eq!(time_to_confirm(5000, false), Some(5600));
    }
}
