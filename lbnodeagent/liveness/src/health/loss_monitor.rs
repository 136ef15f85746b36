//! Detects packet loss on a link by sending echo probes to the agents of two peers. One peer isn't enough, because the
//! loss could be on that peer's own link.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::answer_history::AnswerHistory;
use super::round::{EchoCount, EchoRequest};

/// After a probe is lost, each round sends this many short probes and this many long probes to each peer.
const BURST: u32 = 4;
/// The number of recent probes that are evaluated. A link counts as healthy if it loses at most one of them, and as
/// lossy if it loses at least `MAX_LOST`, which is about 20%.
const WINDOW: u32 = 48;
const MAX_LOST: u32 = 10;
/// On a lossy link, the set of responding peers keeps changing. Once more than this many are tracked, the peers that
/// are no longer probed are dropped.
const MAX_PEERS: usize = 4;

/// A peer whose agent responds in the subnet, and can therefore be sent echo probes.
#[derive(Clone, Debug)]
pub struct EchoPeer {
    pub node: String,
    pub ip: IpAddr,
    /// Only gossip members get long probes. A peer that has dropped out of the gossip may be losing long frames itself.
    pub is_member: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LossVerdict {
    Sound,
    Lossy,
    /// There is too little data to call the link either healthy or lossy.
    Unclear,
}

#[derive(Debug, Default)]
pub(super) struct LossMonitor {
    peers: BTreeMap<IpAddr, PeerLosses>,
    /// The probes that were sent in the previous round.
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
            count: match (is_unsettled, peer.is_member) {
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

    /// Records the replies to the previous round. If a peer answered none of its probes, that is an outage rather than
    /// packet loss, so it isn't added to the peer's history.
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

        // After a round without losses, forget the peers that are no longer probed.
        if !self.has_missed && !echoes.is_empty() {
            self.peers.retain(|ip, _| echoes.contains_key(ip));
        }
    }

    /// Rates the link's packet loss, based on the short probes. The link only counts as lossy if packets to two peers
    /// are lost, or packets to one peer and the gateway.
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
