//! Whether a link loses packets, by probes to the agents of two peers. The losses of a single peer may be its own.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::answer_history::AnswerHistory;
use super::round::{EchoCount, EchoRequest};

/// Probes of each length in a round, once one was lost.
const BURST: u32 = 4;
/// Of so many probes, a sound link loses one at most, and a lossy one a fifth.
const WINDOW: u32 = 48;
const MAX_LOST: u32 = 10;
/// A lossy link has a changing choice of peers.
const MAX_PEERS: usize = 4;

/// A peer whose agent replies in the subnet.
#[derive(Clone, Debug)]
pub(crate) struct EchoPeer {
    pub(crate) node: String,
    pub(crate) ip: IpAddr,
    pub(crate) accepts_long_probes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LossVerdict {
    Sound,
    Lossy,
    /// There are too few probes, losses or peers for either.
    Unclear,
}

#[derive(Debug, Default)]
pub(super) struct LossMonitor {
    peers: BTreeMap<IpAddr, PeerLosses>,
    /// The probes of the last round.
    sent: Vec<EchoRequest>,
    has_missed: bool,
}

#[derive(Debug, Default)]
struct PeerLosses {
    short: AnswerHistory,
    long: AnswerHistory,
}

impl LossMonitor {
    pub(super) fn is_unsettled(&self) -> bool {
        let has_losses = |peer: &PeerLosses| peer.short.misses(WINDOW) > 1 || peer.long.misses(WINDOW) > 1;
        self.has_missed || self.peers.values().any(has_losses)
    }

    pub(super) fn plan_round(&mut self, peers: Vec<EchoPeer>, long_len: u32) -> Vec<EchoRequest> {
        let is_unsettled = self.is_unsettled();
        if self.peers.len() > MAX_PEERS {
            self.peers.retain(|ip, _| peers.iter().any(|peer| peer.ip == *ip));
        }

        let requests = peers.into_iter().map(|peer| EchoRequest {
            count: match (is_unsettled, peer.accepts_long_probes) {
                (false, false) => EchoCount::ONE_SHORT,
                (false, true) => EchoCount::ONE_LONG,
                (true, false) => EchoCount { short: BURST, long: 0 },
                (true, true) => EchoCount {
                    short: BURST,
                    long: BURST,
                },
            },
            node: peer.node,
            ip: peer.ip,
            long_len,
        });
        self.sent = requests.collect();
        self.sent.clone()
    }

    /// A round without any reply counts as an outage, and not as loss.
    pub(super) fn record_round(&mut self, echoes: &BTreeMap<IpAddr, EchoCount>) {
        self.has_missed &= self.sent.is_empty();
        for EchoRequest { ip, count: sent, .. } in std::mem::take(&mut self.sent) {
            let answered = echoes.get(&ip).copied().unwrap_or_default();
            self.has_missed |= answered != sent;
            if answered != EchoCount::default() {
                let peer = self.peers.entry(ip).or_default();
                (0..sent.short).for_each(|probe| peer.short.record(probe < answered.short));
                (0..sent.long).for_each(|probe| peer.long.record(probe < answered.long));
            }
        }

        // A peer that is no longer probed is forgotten in time.
        if !self.has_missed && !echoes.is_empty() {
            self.peers.retain(|ip, _| echoes.contains_key(ip));
        }
    }

    /// One peer is enough if the gateway has losses too.
    pub(super) fn short_verdict(&self, is_gateway_lossy: bool) -> LossVerdict {
        self.verdict(|peer| peer.short, if is_gateway_lossy { 1 } else { 2 })
    }

    pub(super) fn long_verdict(&self) -> LossVerdict {
        self.verdict(|peer| peer.long, 1)
    }

    fn verdict(&self, select: fn(&PeerLosses) -> AnswerHistory, min_peers: usize) -> LossVerdict {
        match self.peers.values().map(|peer| select(peer).misses(WINDOW)).min() {
            Some(0 | 1) => LossVerdict::Sound,
            Some(MAX_LOST..) if self.peers.len() >= min_peers => LossVerdict::Lossy,
            _ => LossVerdict::Unclear,
        }
    }
}
