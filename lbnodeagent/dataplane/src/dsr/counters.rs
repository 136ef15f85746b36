//! The counters of the table `purelb-flows`.

use std::collections::BTreeMap;

use strum::{EnumString, IntoStaticStr, VariantNames};

/// A named counter in the table. It has the same name in the kernel and in metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum FlowCounter {
    /// Packets forwarded to a peer.
    #[strum(serialize = "sent")]
    Forwarded,
    /// Queries sent to peers to find the node that serves a flow.
    #[strum(serialize = "asked")]
    Queried,
    /// Replies in which a peer confirmed that it tracks the queried flow.
    Learned,
    /// Forwarded packets that this node sent back, plus queries that it replied to.
    Answered,
    /// Packets from connections that no node tracks.
    #[strum(serialize = "given")]
    Untracked,
    /// Packets dropped by a rate limit.
    #[strum(serialize = "limited")]
    RateLimited,
    /// DSR messages that were dropped because their flow exceeded its rate limit.
    OverBudget,
    /// Forwarded connections whose handshake is complete.
    Completed,
    /// Clients that were *rescued*: their forwarded SYNs got no reply, so this node served the connection itself.
    Rescued,
    /// SYNs that got no reply from a peer and were retransmitted at least twice, for connections that this node cannot
    /// serve itself.
    Unanswered,
    /// Connections that were picked at random and forwarded to test an unproven path.
    Sampled,
    /// Connections counted in [`Self::Sampled`] whose handshake is complete.
    SampledCompleted,
    /// Connections counted in [`Self::Sampled`] that say nothing about the path, because the peer had no Pod or its Pod
    /// didn't reply.
    SampledDelivered,
    /// SYNs that a peer has delivered to a Pod that does not reply.
    Delivered,
    /// Flows that were not remembered, because the flow table is full.
    Overflowed,
    /// Connections that this node served itself, because no connection had recently succeeded on the path to their
    /// peer.
    Held,
    /// Connections counted in [`Self::Held`] whose handshake is complete.
    HeldCompleted,
    /// Connections that use a conntrack helper (such as FTP) and that only another node can serve.
    #[strum(serialize = "helped")]
    WithHelper,
    /// UDP packets that belonged to no known flow, and so caused this node to query its peers.
    Searched,
    /// UDP flows whose peer queries have finished, whether or not a peer was found.
    Resolved,
    /// New connections from external clients to VIPs. This counter and the next count them before and after the node's
    /// firewall.
    BeforeFirewall,
    AfterFirewall,
    /// The agent's firewall probes. This counter and the next count them before and after the node's firewall.
    ProbeBeforeFirewall,
    ProbeAfterFirewall,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CounterValues(BTreeMap<FlowCounter, u64>);

impl CounterValues {
    pub fn get(&self, counter: FlowCounter) -> u64 {
        self.0.get(&counter).copied().unwrap_or(0)
    }

    pub fn iter(&self) -> impl Iterator<Item = (FlowCounter, u64)> {
        self.0.iter().map(|(counter, value)| (*counter, *value))
    }

    /// The increase of each counter since `previous`. If a counter has decreased, the table must have been recreated,
    /// so the counter's whole value counts as the increase.
    pub(super) fn increase_since(&self, previous: &Self) -> impl Iterator<Item = (FlowCounter, u64)> {
        self.iter()
            .map(|(counter, value)| (counter, value.checked_sub(previous.get(counter)).unwrap_or(value)))
    }
}

impl FromIterator<(FlowCounter, u64)> for CounterValues {
    /// Adds up the values of each counter.
    fn from_iter<I: IntoIterator<Item = (FlowCounter, u64)>>(values: I) -> Self {
        let mut counts = Self::default();
        for (counter, value) in values {
            *counts.0.entry(counter).or_default() += value;
        }
        counts
    }
}
