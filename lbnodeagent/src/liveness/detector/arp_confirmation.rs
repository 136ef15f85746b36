//! Confirms that the reply to an ordinary ARP request has come from the peer itself.
//!
//! A switch with ARP suppression answers ordinary requests even for a dead node, but passes probes from 0.0.0.0 on.
//! Probes can't be sent first, because the peer may be [checking its IP for conflicts](super::arp_checks). So each
//! probe directly follows the reply to an ordinary request, and only the probe's reply shows that the peer is alive.

use std::time::Duration;

use decisions::Uptime;

/// The longest time from an answered request to its probe. After that, the peer may have begun to check its IP, so
/// the request is repeated. A second late reply is confirmed anyway, because the link or the switch may be slow.
pub(super) const MAX_PROBE_DELAY: Duration = Duration::from_millis(10);
/// Requests belong to one series for this long, and a reply may answer any of them.
const SERIES_TIMEOUT: Duration = Duration::from_millis(100);
/// After one ARP reply has been confirmed with a probe, this many further replies are trusted without one, as long as
/// the peer's agent stays silent. Confirming each reply would double the ARP rate, which switches limit.
const REPLIES_PER_CONFIRMATION: u8 = 4;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    /// Ordinary requests have been sent since this time.
    Requesting(Uptime),
    /// A request has been answered, so a probe is due. Its maximum delay counts from this time.
    Answered(Uptime),
}

/// The result of a peer's reply to an ordinary ARP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestReply {
    /// The peer is alive.
    Trusted,
    /// A probe or another request must follow. The reply has taken this much of the peer's timeout.
    Unconfirmed(Duration),
    /// No request was waiting for a reply.
    Unexpected,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ArpConfirmation {
    stage: Stage,
    trusted_replies: u8,
    /// Whether a reply has come too late for a probe since the last confirmation.
    has_late_reply: bool,
}

impl ArpConfirmation {
    pub(super) fn is_probe_due(&self, now: Uptime) -> bool {
        matches!(self.stage, Stage::Answered(since) if now < since + MAX_PROBE_DELAY)
    }

    /// Records that the next ARP packet is sent. Returns true if it must be a probe instead of an ordinary request.
    pub(super) fn begin_attempt(&mut self, now: Uptime) -> bool {
        let is_probe = self.is_probe_due(now);
        self.stage = match self.stage {
            _ if is_probe => Stage::Idle,
            Stage::Requesting(since) if now < since + SERIES_TIMEOUT => Stage::Requesting(since),
            _ => Stage::Requesting(now),
        };
        is_probe
    }

    pub(super) fn handle_request_reply(&mut self, now: Uptime) -> RequestReply {
        let Stage::Requesting(since) = self.stage else {
            return RequestReply::Unexpected;
        };
        if self.trusted_replies > 0 {
            return RequestReply::Trusted;
        }

        let delay = now.saturating_duration_since(since);
        self.stage = if delay < MAX_PROBE_DELAY {
            Stage::Answered(since)
        } else if std::mem::replace(&mut self.has_late_reply, true) {
            Stage::Answered(now)
        } else {
            Stage::Idle
        };
        RequestReply::Unconfirmed(delay.min(SERIES_TIMEOUT))
    }

    /// Records a reply that shows that the peer's kernel is alive. `is_confirmed` says whether it was a reply to a
    /// probe.
    pub(super) const fn finish(&mut self, is_confirmed: bool) {
        self.stage = Stage::Idle;
        self.has_late_reply &= !is_confirmed;
        self.trusted_replies = if is_confirmed {
            REPLIES_PER_CONFIRMATION
        } else {
            self.trusted_replies.saturating_sub(1)
        };
    }
}
