//! Confirms that the reply to an ordinary ARP request came from the peer itself.
//!
//! A switch with ARP suppression answers ordinary requests even for a dead node, but forwards probes from 0.0.0.0. A
//! probe can't be sent first, because the peer may be [checking its IP for conflicts](super::arp_checks). The reply to
//! an ordinary request is therefore followed by a probe, and only the reply to that probe shows that the peer is alive.

use std::time::Duration;

use decisions::Uptime;

/// How long probes are sent after an ordinary request was answered. That is enough for eight attempts on a lossy link.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(100);
/// How many further replies count without a confirmation while the peer's agent stays silent. Confirming each reply
/// would double the ARP rate, which switches limit.
const REPLIES_PER_CONFIRMATION: u8 = 4;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    /// Ordinary requests have been sent since this time.
    Requesting(Uptime),
    /// An ordinary request was answered at this time, and the first probe is due.
    Answered(Uptime),
    /// Like [`Self::Answered`], after the first probe.
    Confirming(Uptime),
}

/// What the reply to an ordinary request shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestReply {
    /// The peer is alive.
    Trusted,
    /// A probe must confirm the reply. The duration is how much of the peer's timeout the ordinary requests have used
    /// up.
    Unconfirmed(Duration),
    /// No request was waiting for a reply.
    Unexpected,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ArpConfirmation {
    stage: Stage,
    trusted_replies: u8,
}

impl ArpConfirmation {
    pub(super) const fn is_probe_due(&self) -> bool {
        matches!(self.stage, Stage::Answered(_))
    }

    /// Records that another ARP packet is being sent. Returns true if it must be a probe rather than an ordinary
    /// request.
    pub(super) fn begin_attempt(&mut self, now: Uptime) -> bool {
        self.stage = match self.stage {
            Stage::Answered(at) | Stage::Confirming(at) if now < at + CONFIRMATION_TIMEOUT => Stage::Confirming(at),
            Stage::Requesting(since) if now < since + CONFIRMATION_TIMEOUT => Stage::Requesting(since),
            _ => Stage::Requesting(now),
        };
        matches!(self.stage, Stage::Confirming(_))
    }

    pub(super) fn handle_request_reply(&mut self, now: Uptime) -> RequestReply {
        let Stage::Requesting(since) = self.stage else {
            return RequestReply::Unexpected;
        };
        if self.trusted_replies > 0 {
            return RequestReply::Trusted;
        }

        self.stage = Stage::Answered(now);
        RequestReply::Unconfirmed(now.saturating_duration_since(since).min(CONFIRMATION_TIMEOUT))
    }

    /// Records a reply that shows that the peer's kernel is alive. `is_confirmed` says whether it was a reply to a
    /// probe.
    pub(super) const fn finish(&mut self, is_confirmed: bool) {
        self.stage = Stage::Idle;
        self.trusted_replies = if is_confirmed {
            REPLIES_PER_CONFIRMATION
        } else {
            self.trusted_replies.saturating_sub(1)
        };
    }
}
