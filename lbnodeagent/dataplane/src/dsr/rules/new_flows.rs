//! Chooses the node that serves a new flow, and records whether forwarded connections succeed.
//!
//! A *hop* is the path to one peer over one link. A hop is *on trial* if no connection has completed its handshake over
//! it in the last few seconds. It then gets one *trial* connection, followed by a random *sample* of the other
//! connections, until a handshake completes. This node serves the rest, which are *held*.
//!
//! Browsers and connection pools open several connections at once. If a hop is still *trusted*, because its last
//! connection succeeded, its trial therefore begins with a *burst* of connections. If none of them completes, the hop
//! gets no further burst until another connection does.

use std::collections::BTreeSet;

use linux::netfilter::expr::CmpOp::{Equal, NotEqual};
use linux::netfilter::expr::*;
use linux::netfilter::uapi::{IPPROTO_TCP, IPPROTO_UDP};

use super::delivery::forward_to_peer;
use super::lease::lacks_lease;
use super::messages::DscpSignal;
use super::priority::{
    ANY_POD_PRIORITY, DEFERRED_PRIORITY, compare_priority, defer_until_filtered, has_backends_flag, has_priority_bits,
    is_live_peer, load_hop_key, load_priority, lookup_priority, set_priority,
};
use super::{ChainWriter, increment};
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::sets::*;

/// If no connection to a peer has completed recently, only one in this many new connections is forwarded to it, as a
/// test.
const SAMPLE_RATE: u32 = 8;
/// A burst has the trial connection and up to 15 more. It ends before its token bucket gains another token.
const BURST_BUDGET: PacketRate = PacketRate {
    per_second: 1,
    burst: 15,
};

impl ChainWriter<'_> {
    /// Writes the chains for a flow's first packet. A SYN may be a late duplicate from a connection that is still open.
    /// The connection's peer is therefore forgotten only when the SYN is forwarded, or when the client accepts a
    /// SYN-ACK from this node.
    pub(super) fn write_new_flow_chains(&mut self) {
        rules! { self, BeginFlow;
            // The client's packets now end at this node, so only the replies would cross the bridge.
            self.forget_bridged_client();
            has_priority_bits(BackendsId::SLOT_COUNT_MASK, 0), go_to(ClearAndServe);
            has_backends_flag(BackendsId::REMOTE_ONLY_FLAG), defer_until_filtered();
            self.is_returned_client(), go_to(ServeByAnyPod);
            // If the agent's lease has expired, the assignment of slots to peers may be stale, so this node serves the
            // flow. Clients with session affinity are still forwarded, because they need the node that knows their Pod.
            has_priority_bits(BackendsId::STICKY_FLAG, 0), lacks_lease(), go_to(ClearAndServe);
            // A conntrack helper, such as FTP's, works only if the related connections pass through the same node as
            // the first connection.
            has_ct_helper(), go_to(ClearAndServe);
            has_backends_flag(BackendsId::FORCED_FLAG), go_to(ForwardAlways);
            go_to(ForwardByEvidence);
        }

        rules! { self, ForwardAlways;
            jump(ChoosePeer);
            load_hop_key(), is_in_set(LIVE_HOPS_SET), go_to(AssignPeer);
            go_to(ClearAndServe);
        }

        // The nodes with Pods may be outside the group's node selector, and lack the filters of the nodes that announce
        // the VIP. A mark that those filters have set could make the kernel route the forwarded packet to the VIP.
        let clear_mark = sequence([
            load_constant(SCRATCH_REG, &[0; 4]),
            set_meta(MetaKey::Mark, SCRATCH_REG),
        ]);
        rules! { self, AfterMangle;
            compare_priority(NotEqual, DEFERRED_PRIORITY), accept_packet();
            clear_mark, set_priority(0);
            self.is_quic_short_header(), self.load_backends(), go_to(ContinueFlow);
            self.load_backends(), go_to(ForwardRemoteOnly);
        }

        // This node cannot serve the flow. It therefore forwards the flow even if the path to the peer is untested, the
        // peer is only reachable on another link, or the flow table is full.
        rules! { self, ForwardRemoteOnly;
            has_ct_helper(), increment(FlowCounter::WithHelper);
            jump(ChoosePeer);
            compare_priority(Equal, 0), self.forget_client(), self.load_backends(), jump(ChoosePeer);
            compare_priority(Equal, 0), go_to(ClearAndServe);
            is_protocol(IPPROTO_TCP), self.forget_open_flow(), self.remember_flow(PENDING_FLOWS_MAP);
            is_protocol(IPPROTO_UDP), jump(RememberFlow);
            forward_to_peer();
        }

        rules! { self, AssignPeer;
            is_protocol(IPPROTO_TCP), self.remember_flow(PENDING_FLOWS_MAP), self.forget_open_flow(),
                forward_to_peer();
            is_protocol(IPPROTO_UDP), self.remember_flow(FLOWS_MAP), forward_to_peer();
            is_protocol(IPPROTO_UDP), increment(FlowCounter::Overflowed);
            go_to(ClearAndServe);
        }
    }

    /// Writes the chains that decide in Auto mode whether to forward a new flow. If the path to a peer has had no
    /// recent success, they forward only a few test connections. They also count the outcomes for the agent.
    pub(super) fn write_hop_health_chains(&mut self) {
        rules! { self, ForwardByEvidence;
            self.table.load_source(KEY_REG), is_in_set(FALLBACK_CLIENTS_SET), go_to(ServeByAnyPod);
            self.table.load_source(KEY_REG), is_in_set(COUNTED_CLIENTS_SET), go_to(ServeByAnyPod);
            jump(LookupSlot);
            is_protocol(IPPROTO_UDP), load_hop_key(), is_not_in_set(TRUSTED_HOPS_SET), go_to(ServeByAnyPod);
            load_hop_key(), is_not_in_set(VERIFIED_HOPS_SET), go_to(ClearAndServe);
            is_protocol(IPPROTO_UDP), go_to(AssignPeer);
            load_hop_key(), is_in_set(PROVEN_HOPS_SET), go_to(AssignPeer);
            load_hop_key(), is_not_in_set(TRIAL_HOPS_SET), update_set(TRIAL_HOPS_SET, None), go_to(AssignPeer);
            // Only a second connection begins the burst, so that a port scanner's lone SYN doesn't use it up.
            load_hop_key(), is_in_set(TRUSTED_HOPS_SET), is_not_in_set(SPENT_BURSTS_SET),
                update_set(BURST_HOPS_SET, None);
            load_hop_key(), is_in_set(BURST_HOPS_SET), jump(MeterBurst);
            load_hop_key(), is_in_set(BURST_HOPS_SET), is_in_set(TRUSTED_HOPS_SET), update_set(SPENT_BURSTS_SET, None),
                go_to(AssignPeer);
            sample_one_in(SAMPLE_RATE), self.load_flow_key(), update_set(SAMPLED_FLOWS_SET, None),
                increment(FlowCounter::Sampled), self.table.load_source(KEY_REG), update_set(COUNTED_CLIENTS_SET, None);
            self.load_flow_key(), is_in_set(SAMPLED_FLOWS_SET), go_to(AssignPeer);
            self.remember_flow(HELD_FLOWS_MAP), increment(FlowCounter::Held);
            go_to(ClearAndServe);
        }

        // A client can be excluded from DSR for minutes, and may be a proxy for many users. Its flows are therefore
        // left to kube-proxy, which spreads them over all Pods instead of only the local ones.
        rules! { self, ServeByAnyPod;
            self.has_any_signal(), self.set_signal(DscpSignal::None);
            set_priority(ANY_POD_PRIORITY), accept_packet();
        }

        // Any packet after the SYN shows that the client has received the peer's SYN-ACK.
        rules! { self, CompleteHandshake;
            jump(RememberFlow);
            self.forget_flow(PENDING_FLOWS_MAP), increment(FlowCounter::Completed);
            load_hop_key(), update_set(PROVEN_HOPS_SET, None), update_set(TRUSTED_HOPS_SET, None),
                delete_from_set(TRIAL_HOPS_SET, None), delete_from_set(SPENT_BURSTS_SET, None);
            self.load_client_and_peer(), update_set(PROVEN_CLIENTS_SET, None);
            self.end_sample(), increment(FlowCounter::SampledCompleted);
            increment(FlowCounter::Forwarded), jump(CopyToPeer);
            // `CopyToPeer` has reset the priority to 0, so this also trusts peer number 0 on the link. UDP flows that
            // hash to this node look up that element.
            load_hop_key(), update_set(TRUSTED_HOPS_SET, None);
            drop_packet();
        }

        rules! { self, AcceptTracked;
            is_tcp_without_syn(), self.lookup_flow(HELD_FLOWS_MAP), self.forget_flow(HELD_FLOWS_MAP),
                increment(FlowCounter::HeldCompleted);
            set_priority(0), accept_packet();
        }
    }

    /// Matches once for a held connection whose SYN is still unanswered, and stores its slot's peer in the priority
    /// field. A network policy may admit the client only by its own IP, which kube-proxy hides from a Pod on another
    /// node. If the peer's reply is lost too, this node serves the next SYN again.
    pub(super) fn release_held_flow(&self) -> NftExpr {
        sequence([self.lookup_flow(HELD_FLOWS_MAP), self.forget_flow(HELD_FLOWS_MAP)])
    }

    /// Fills the chain that limits a burst's size. It is written with the [budget](super::budget), because the kernel
    /// may reject token buckets. Only its timeout then limits a burst.
    pub(in crate::dsr) fn write_burst_chain(&mut self) {
        rules! { self, MeterBurst;
            load_hop_key(), exceeds_rate_in_set(BURST_BUDGETS_SET, BURST_BUDGET), delete_from_set(BURST_HOPS_SET, None);
        }
    }

    /// Writes the chains that choose a peer like [`LookupSlot`], except that a client with session affinity keeps its
    /// node for as long as that node is alive.
    pub(super) fn write_sticky_chains(&mut self) {
        rules! { self, ChoosePeer;
            has_priority_bits(BackendsId::STICKY_FLAG, 0), go_to(LookupSlot);
            lookup_priority(self.load_client_key(), STICKY_CLIENTS_MAP), go_to(KeepStickyPeer);
            jump(LookupSlot);
            self.remember_client();
        }

        rules! { self, KeepStickyPeer;
            compare_priority(Equal, 0), self.remember_client(), return_to_caller();
            is_live_peer(), self.remember_client(), return_to_caller();
            self.forget_client(), self.load_backends(), jump(LookupSlot);
            self.remember_client();
        }
    }

    /// Writes the chain that hashes a packet to a slot, and looks up the peer that the slot is assigned to. The chain
    /// replaces the backend ID in the priority field with the peer's number, or with 0 for this node.
    pub(in crate::dsr) fn write_slot_chain(&mut self, shapes: &BTreeSet<u32>) {
        self.table.flush_rules(self.batch, Some(LookupSlot.as_ref()));
        for shape in shapes.iter().rev().copied().map(BackendsId) {
            let has_shape = has_priority_bits(BackendsId::STICKY_FLAG | BackendsId::SLOT_COUNT_MASK, shape.0);
            let load_peer = lookup_priority(self.load_slot_key(shape), SLOT_PEERS_MAP);
            rules! { self, LookupSlot; has_shape, load_peer, return_to_caller(); }
        }
        rules! { self, LookupSlot; set_priority(0); }
    }

    /// Loads the key of the packet's slot: the backend ID, and a hash of the client's IP and port. With session
    /// affinity, only the IP is hashed.
    fn load_slot_key(&self, shape: BackendsId) -> NftExpr {
        let client = Register(4);
        let mut length = self.table.address_type().bytes;
        let mut exprs = vec![load_priority(KEY_REG), self.table.load_source(client)];
        if !shape.has_flag(BackendsId::STICKY_FLAG) {
            exprs.push(load_source_port(client + self.table.address_registers()));
            length += 4;
        }
        exprs.push(load_hash(KEY_REG + 1, client, length, shape.slot_count().into()));
        sequence(exprs)
    }
}
