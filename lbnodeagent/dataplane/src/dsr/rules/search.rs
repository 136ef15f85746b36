//! The *search* for a flow's peer. If this node receives a packet of an unknown flow, it asks its peers one at a time
//! whether they track the flow.

use linux::netfilter::expr::*;
use linux::netfilter::uapi::IPPROTO_UDP;

use super::flow_state::OPEN_FLOW_MAPS;
use super::messages::{DscpSignal, PEER_RATE_FACTOR};
use super::packet::{is_from_peer, load_sender};
use super::priority::{
    has_backends_flag, has_priority_bits, is_live_peer, load_hop_key, load_priority, lookup_priority, set_priority,
};
use super::{ChainWriter, increment};
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::sets::*;

impl ChainWriter<'_> {
    /// Returns expressions that replace the peer in the priority field with the one that is queried after it. Each needs
    /// its own rule, and at most one matches.
    pub(super) fn next_peer_lookups(&self) -> Vec<NftExpr> {
        let load_next = |map| lookup_priority(load_priority(KEY_REG), map);
        if !self.has_tunnel {
            return vec![load_next(NEXT_PEER_MAP)];
        }

        let for_vips = |test, map| sequence([self.table.load_destination(KEY_REG), test, load_next(map)]);
        vec![
            for_vips(is_in_set(ROUTED_VIPS_SET), NEXT_ROUTED_MAP),
            for_vips(is_not_in_set(ROUTED_VIPS_SET), NEXT_PEER_MAP),
        ]
    }

    /// Writes the chains that query the peers one at a time, until one of them reports that it tracks the packet's
    /// flow.
    pub(super) fn write_search_chains(&mut self) {
        rules! { self, BeginSearch;
            self.raise_ttl_once();
            jump(MeterSearch);
            self.load_flow_key(), update_set(SEARCHED_FLOWS_SET, None), set_priority(0), go_to(QueryNextPeer);
            go_to(AbandonSearch);
        }

        // The search has hit a limit. Most datagrams, such as DNS lookups, are the first of their flow anyway, so they
        // start a new flow. TCP and QUIC packets are dropped and left for the client to retransmit, because the wrong
        // node would reset their connection.
        rules! { self, AbandonSearch;
            self.is_quic_short_header(), increment(FlowCounter::RateLimited), drop_packet();
            is_protocol(IPPROTO_UDP), go_to(EndSearch);
            increment(FlowCounter::RateLimited), drop_packet();
        }

        // For a local VIP, query only the peers on the link where the datagram arrived. If a peer returned the datagram
        // over another link, the new flow would start on that link, and its replies would leave through the wrong
        // interface.
        let is_moved = sequence([self.table.load_destination(KEY_REG), is_in_set(MOVED_LOCAL_VIPS_SET)]);
        let stays_on_link = sequence([is_protocol(IPPROTO_UDP), is_moved]);
        rules! { self, QueryNextPeer;
            self.skip_raisable_ttls();
            stays_on_link.clone(), lookup_priority(load_hop_key(), NEXT_ON_LINK_MAP), go_to(QueryPeer);
            stays_on_link, go_to(EndSearch);
        }
        for load_next in self.next_peer_lookups() {
            rules! { self, QueryNextPeer; load_next, go_to(QueryPeer); }
        }
        rules! { self, QueryNextPeer; go_to(EndSearch); }

        self.write_rate_check(QueryPeer, PEER_RATE_FACTOR, &go_to(AbandonSearch));
        // Peers that seem dead come last in the order. They may never reply, so they aren't queried for a packet that
        // could start a new flow. If the port doesn't use DSR, they are queried only for TCP packets, and only while
        // they may merely be paused.
        rules! { self, QueryPeer;
            is_live_peer(), go_to(SendQuery);
            is_tcp_without_syn(), load_priority(KEY_REG), is_in_set(LATE_PEERS_SET), go_to(SendQuery);
            self.load_backends(), has_priority_bits(BackendsId::SLOT_COUNT_MASK, 0), go_to(EndSearch);
            is_tcp_without_syn(), go_to(QueryDeadPeer);
            self.is_quic_short_header(), go_to(QueryDeadPeer);
            go_to(EndSearch);
        }

        rules! { self, QueryDeadPeer;
            set_priority(0);
            is_from_peer(), load_sender();
        }
        for load_next in self.next_peer_lookups() {
            rules! { self, QueryDeadPeer; load_next, go_to(SendQuery); }
        }
        rules! { self, QueryDeadPeer; go_to(EndSearch); }

        // The peer's `NotHere` reply has lowered the TTL by 1. Add that 1 back only here, where the next query
        // subtracts it again, so that the TTL still falls in every loop.
        rules! { self, SendQuery;
            self.has_signal(DscpSignal::NotHere), jump(RefundHop);
            self.set_signal(DscpSignal::Query), increment(FlowCounter::Queried), go_to(SendToPeer);
        }

        // The peer confirms every packet that was in flight, but only its first reply replaces the flow's entry. Deleted
        // elements stay in their hash bucket for a while, and the kernel refuses to add to a long bucket.
        rules! { self, RememberFoundPeer;
            is_protocol(IPPROTO_UDP), increment(FlowCounter::Resolved);
            self.load_found_key(), is_not_in_set(FOUND_FLOWS_SET), self.forget_open_flow(), self.load_found_key(),
                update_set(FOUND_FLOWS_SET, None);
            increment(FlowCounter::Learned), jump(RememberFlow);
            drop_packet();
        }

        rules! { self, EndSearch;
            self.set_signal(DscpSignal::NotHere), self.load_backends();
            is_tcp_without_syn(), go_to(DeliverUntracked);
            self.is_quic_short_header(), go_to(DeliverUntracked);
            // The client's remembered peer may have lost its Pods, and can only return a packet that isn't a message.
            has_backends_flag(BackendsId::STICKY_FLAG), jump(ClearStrayMessage);
            increment(FlowCounter::Resolved), go_to(BeginFlow);
        }

        // A packet that conntrack finds invalid may still belong to a healthy connection. It goes to the remembered
        // peer if there is one, because any other node would reset the connection.
        rules! { self, DeliverUntracked; increment(FlowCounter::Untracked); }
        for map in OPEN_FLOW_MAPS {
            rules! { self, DeliverUntracked; self.lookup_flow(map), is_live_peer(), go_to(SendToPeer); }
        }
        rules! { self, DeliverUntracked;
            has_ct_state(CT_INVALID), go_to(ClearAndServe);
            // The VIP's previous owner may track the connection, but lack the DSR table that would reply to a query.
            self.load_previous_owner(), load_hop_key(), is_not_in_set(VERIFIED_HOPS_SET), go_to(SendToPeer);
            self.load_backends(), has_priority_bits(BackendsId::REMOTE_ONLY_FLAG, 0), go_to(ClearAndServe);
            jump(LookupSlot);
            is_live_peer(), go_to(SendToPeer);
            go_to(ClearAndServe);
        }
    }

    /// Loads a key of [`FOUND_FLOWS_SET`]. The protocol is left out, because a key has at most five parts.
    fn load_found_key(&self) -> NftExpr {
        let after_client = KEY_REG + self.table.address_registers();
        let after_vip = after_client + 1 + self.table.address_registers();
        sequence([
            self.table.load_source(KEY_REG),
            load_source_port(after_client),
            self.table.load_destination(after_client + 1),
            load_destination_port(after_vip),
            load_priority(after_vip + 1),
        ])
    }
}
