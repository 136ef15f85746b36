//! Rate limits ("budgets") for the DSR messages that this node sends to one peer about one flow. They keep a packet
//! storm in check, whatever its cause.
//!
//! To find the node that tracks a flow, this node queries each peer once. This is called a *search*. Most flows cause
//! only a few searches and are limited by [`SMALL_BUDGET`]. A *busy* flow causes a search with every packet, for
//! example because the flow table is full, and is limited by [`LARGE_BUDGET`]. Packets that are duplicated in the
//! middle of a search don't make a flow busy. Probes are limited by [`PROBE_BUDGET`].
//!
//! Each flow's token buckets are stored in set elements. If a set is full, or if the kernel rejects this module's
//! chains, messages are sent without a limit.

use linux::netfilter::expr::CmpOp::NotEqual;
use linux::netfilter::expr::PacketHeader::Transport;
use linux::netfilter::expr::*;

use super::messages::{DscpSignal, MAX_RETURNED_PACKETS};
use super::packet::TCP_SEQUENCE_OFFSET;
use super::priority::load_priority;
use super::{ChainWriter, increment};
use crate::dsr::chains::Chain;
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::sets::*;

/// A flow that triggers searches for its peer faster than this is *busy*, and is exempt from [`SMALL_BUDGET`] when it
/// queries live peers.
const BUSY_SEARCH_RATE: PacketRate = PacketRate {
    per_second: 50,
    burst: 32,
};
/// The limit per flow and peer for ICMP errors, and for the queries about a flow that isn't busy. It also covers all
/// queries to peers that seem dead, because the switch floods those frames. The limit is well above
/// [`BUSY_SEARCH_RATE`], so a flow becomes busy before its queries are dropped.
const SMALL_BUDGET: PacketRate = PacketRate {
    per_second: 200,
    burst: 64,
};
/// The limit per flow and peer for all DSR messages. It equals the node-wide limits for returned packets and query
/// replies combined, so it never slows down a healthy flow.
const LARGE_BUDGET: PacketRate = PacketRate {
    per_second: 2 * MAX_RETURNED_PACKETS,
    burst: 4_096,
};
/// The limit for sending or echoing the probes of one batch to one peer. A batch has at most six packets per link, and
/// an agent sends about one batch per second.
const PROBE_BUDGET: PacketRate = PacketRate {
    per_second: 500,
    burst: 256,
};

impl ChainWriter<'_> {
    /// Writes the rules that charge each outgoing DSR message or ICMP error to its flow's budget. `chain` must be
    /// entered with the destination peer's number in the priority field.
    pub(super) fn write_budget_check(&mut self, chain: Chain) {
        let is_other_protocol = sequence([
            load_meta(SCRATCH_REG, MetaKey::L4Protocol),
            compare(SCRATCH_REG, NotEqual, &[self.icmp_protocol()]),
        ]);
        rules! { self, chain;
            self.has_any_signal(), is_other_protocol, jump(SpendBudget);
            is_protocol(self.icmp_protocol()), jump(SpendBudget);
        }
    }

    /// Fills the chains that enforce the budgets. They are written separately from the other chains, because the kernel
    /// may reject the sets that they need.
    pub(in crate::dsr) fn write_budget_chains(&mut self) {
        rules! { self, MeterSearch;
            self.load_budget_flow(), is_within_rate_in_set(SEARCH_RATES_SET, BUSY_SEARCH_RATE), return_to_caller();
            // A flow also counts as busy if `SEARCH_RATES_SET` has no room for it. If `BUSY_FLOWS_SET` fills up too,
            // the budget sets are full as well, and don't limit the flow anyway.
            self.load_budget_flow(), update_set(BUSY_FLOWS_SET, None);
        }

        let peer = KEY_REG + 2 * self.table.address_registers() + 2;
        let flow_key = sequence([self.load_budget_flow(), load_priority(peer)]);
        let icmp_key = sequence([self.load_icmp_budget_flow(), load_priority(peer)]);
        // A probe carries the peer's number in its sequence number.
        let probe_key = sequence([
            self.load_budget_flow(),
            load_payload(peer, Transport, TCP_SEQUENCE_OFFSET, 4),
        ]);

        let limit_icmp_errors = drop_excess(icmp_key, SMALL_BUDGETS_SET, SMALL_BUDGET);
        let limit_queries = drop_excess(flow_key.clone(), SMALL_BUDGETS_SET, SMALL_BUDGET);
        let limit_all = drop_excess(flow_key, LARGE_BUDGETS_SET, LARGE_BUDGET);

        rules! { self, SpendProbeBudget; drop_excess(probe_key, SMALL_BUDGETS_SET, PROBE_BUDGET); }
        rules! { self, SpendBudget;
            self.has_probe_source(), return_to_caller();
            is_protocol(self.icmp_protocol()), limit_icmp_errors;
            is_protocol(self.icmp_protocol()), return_to_caller();
            self.has_signal(DscpSignal::Query), load_priority(KEY_REG), is_not_in_set(LIVE_PEERS_SET),
                limit_queries.clone();
            self.has_signal(DscpSignal::Query), load_priority(KEY_REG), is_in_set(LIVE_PEERS_SET),
                self.load_budget_flow(), is_not_in_set(BUSY_FLOWS_SET), limit_queries;
            limit_all;
        }
    }

    /// Loads a flow's key in the budget sets: the client's IP and port, the VIP and the protocol. The VIP's port is
    /// left out, because a key has at most five parts and the fifth is needed for the peer.
    fn load_budget_flow(&self) -> NftExpr {
        let port = KEY_REG + self.table.address_registers();
        let vip = port + 1;
        sequence([
            self.table.load_source(KEY_REG),
            load_source_port(port),
            self.table.load_destination(vip),
            load_meta(vip + self.table.address_registers(), MetaKey::L4Protocol),
        ])
    }

    /// Like [`Self::load_budget_flow`], for the flow that an ICMP error quotes. The key's protocol is ICMP, so errors
    /// have their own budget.
    fn load_icmp_budget_flow(&self) -> NftExpr {
        let vip = KEY_REG + self.table.address_registers() + 1;
        sequence([
            self.load_icmp_client(),
            self.load_icmp_vip(vip),
            load_meta(vip + self.table.address_registers(), MetaKey::L4Protocol),
        ])
    }
}

/// Drops and counts the packet if the token bucket for `key` is empty.
fn drop_excess(key: NftExpr, set: &str, rate: PacketRate) -> NftExpr {
    let exceeds_budget = sequence([key, exceeds_rate_in_set(set, rate)]);
    sequence([exceeds_budget, increment(FlowCounter::OverBudget), drop_packet()])
}
