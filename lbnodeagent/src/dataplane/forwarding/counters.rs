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
    /// Queries for a flow.
    #[strum(serialize = "asked")]
    Queried,
    /// Replies from peers that they track a searched flow.
    Learned,
    /// Packets that this node returned, and queries that it replied to.
    Answered,
    /// Packets whose connection no node tracks.
    #[strum(serialize = "given")]
    Untracked,
    /// Packets dropped by a rate limit.
    #[strum(serialize = "limited")]
    RateLimited,
    /// Messages dropped because their flow had used up its budget.
    OverBudget,
    /// Forwarded connections whose handshake is complete.
    Completed,
    /// Clients with a connection that completed on this node after its forwarded SYNs got no reply.
    Rescued,
    /// SYNs that were repeated more than once, and that this node cannot serve.
    Unanswered,
    /// Connections forwarded as random samples.
    Sampled,
    /// Samples whose handshake is complete.
    SampledCompleted,
    /// Samples that prove nothing, because the peer has no Pod that replies.
    SampledDelivered,
    /// SYNs that a peer has delivered to a Pod that does not reply.
    Delivered,
    /// Flows that were not remembered, because the flow table is full.
    Overflowed,
    /// Connections that this node serves because their hop has no recent success.
    Held,
    /// Connections counted in [`Self::Held`] whose handshake is complete.
    HeldCompleted,
    /// Connections with a conntrack helper that this node cannot serve.
    #[strum(serialize = "helped")]
    WithHelper,
    /// Datagrams of unknown flows for which peers were queried.
    Searched,
    /// Searches for a UDP flow that have finished, with or without finding a peer.
    Resolved,
    /// First packets from external clients to VIPs, counted before and after the node's firewall.
    BeforeFirewall,
    AfterFirewall,
    /// The agent's firewall probes, counted before and after the node's firewall.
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

    /// The increase of each counter since `previous`. If a counter has decreased, its table is new, so its whole value
    /// is the increase.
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
