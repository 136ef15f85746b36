//! The budget of messages that this node may send to one peer for one flow. It limits a storm whatever its cause.
//!
//! A search queries each peer once, so a flow needs no more queries per peer than it begins searches. Most flows begin
//! only a few, and get the small budget. A *busy* flow has every packet searched, as when the flow table is full, and
//! gets the large one. Copies that multiply during a search don't make a flow busy.
//!
//! Each limit is stored in a set element. If a set is full, or if the kernel rejects these chains, messages pass.

use super::messages::{DscpSignal, MAX_RETURNED_PACKETS};
use super::priority::load_priority;
use super::{ChainWriter, increment};
use crate::dataplane::forwarding::chains::Chain::{self, *};
use crate::dataplane::forwarding::counters::FlowCounter;
use crate::dataplane::forwarding::sets::*;
use crate::dataplane::netfilter::expr::CmpOp::NotEqual;
use crate::dataplane::netfilter::expr::*;

/// A flow that begins more searches than this is busy.
const BUSY_SEARCH_RATE: PacketRate = PacketRate {
    per_second: 50,
    burst: 32,
};
/// Applies to ICMP errors, to queries of flows that aren't busy, and to queries for peers that seem dead, because the
/// switch floods those. It is well above [`BUSY_SEARCH_RATE`], so a flow becomes busy before it reaches this limit.
const SMALL_BUDGET: PacketRate = PacketRate {
    per_second: 200,
    burst: 64,
};
/// Applies to all messages. The rate is the sum of the packets that a node returns and the queries that it replies to
/// for all flows, so it slows no healthy flow down.
const LARGE_BUDGET: PacketRate = PacketRate {
    per_second: 2 * MAX_RETURNED_PACKETS,
    burst: 4_096,
};

impl ChainWriter<'_> {
    /// Writes the rules that charge a message to its flow, for a chain that sends packets to the peer in the priority.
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

    /// These chains are empty until this is called, because they need sets that the kernel may reject.
    pub(in crate::dataplane::forwarding) fn write_budget_chains(&mut self) {
        rules! { self, MeterSearch;
            self.load_budget_flow(), is_within_rate_in_set(SEARCH_RATES_SET, BUSY_SEARCH_RATE), return_to_caller();
            // This includes the flows for which that set has no room. If this set fills up too, so have the budgets.
            self.load_budget_flow(), update_set(BUSY_FLOWS_SET, None);
        }

        let drop_excess = |flow: NftExpr, set, rate| {
            let peer = load_priority(KEY_REG + 2 * self.table.address_registers() + 2);
            let exceeds_budget = sequence([flow, peer, exceeds_rate_in_set(set, rate)]);
            sequence([exceeds_budget, increment(FlowCounter::OverBudget), drop_packet()])
        };
        let limit_icmp_errors = drop_excess(self.load_icmp_budget_flow(), SMALL_BUDGETS_SET, SMALL_BUDGET);
        let limit_queries = drop_excess(self.load_budget_flow(), SMALL_BUDGETS_SET, SMALL_BUDGET);
        let limit_all = drop_excess(self.load_budget_flow(), LARGE_BUDGETS_SET, LARGE_BUDGET);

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

    /// Loads the client's IP and port, the VIP and the protocol. The VIP's port is left out, because a key has at most
    /// five parts, and the budgets add the peer.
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

    /// Loads that key for the flow that an ICMP error quotes. The protocol is ICMP, so errors have a separate budget.
    fn load_icmp_budget_flow(&self) -> NftExpr {
        let vip = KEY_REG + self.table.address_registers() + 1;
        sequence([
            self.load_icmp_client(),
            self.load_icmp_vip(vip),
            load_meta(vip + self.table.address_registers(), MetaKey::L4Protocol),
        ])
    }
}
