//! Sends the later packets of a forwarded flow to the peer that is recorded for it. This covers the flow states
//! *forwarded* and *closing*.

use linux::netfilter::expr::CmpOp::NotEqual;
use linux::netfilter::expr::*;

use super::delivery::forward_to_peer;
use super::flow_state::OPEN_FLOW_MAPS;
use super::priority::{compare_priority, defer_until_filtered, has_backends_flag, is_live_peer, load_priority};
use super::{ChainWriter, increment};
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::sets::*;

/// The maximum rate, per second, at which this node starts querying its peers about unknown UDP flows. Datagrams above
/// this rate start a new flow right away.
const MAX_SEARCHED_DATAGRAMS: u32 = 2_000;

impl ChainWriter<'_> {
    /// Writes the chains for client packets that have no entry in this node's conntrack table.
    pub(super) fn write_open_flow_chains(&mut self) {
        rules! { self, ContinueFlow; is_tcp_fin_or_reset(), self.lookup_flow(FLOWS_MAP), jump(CloseFlow); }
        for map in OPEN_FLOW_MAPS {
            rules! { self, ContinueFlow; self.refresh_flow(map), go_to(SendToRemembered); }
        }
        rules! { self, ContinueFlow;
            self.lookup_flow(PENDING_FLOWS_MAP), go_to(CompleteHandshake);
            self.lookup_flow(REPEATED_FLOWS_MAP), self.forget_flow(REPEATED_FLOWS_MAP), go_to(CompleteHandshake);
            jump(LookupSlot);
            compare_priority(NotEqual, 0), forward_to_peer();
            self.load_previous_owner(), forward_to_peer();
            go_to(BeginSearch);
        }

        rules! { self, RememberFlow;
            is_tcp_fin_or_reset(), self.load_flow_key(), is_not_in_set(CONTESTED_FLOWS_SET), go_to(CloseFlow);
            self.remember_flow(FLOWS_MAP), return_to_caller();
            increment(FlowCounter::Overflowed);
        }

        // If both this node and a peer have replied to the SYN, the flow stays in `FLOWS_MAP`. The client may reuse its
        // source port, and its resets must then reach both nodes.
        rules! { self, CloseFlow;
            self.load_flow_key(), is_in_set(CONTESTED_FLOWS_SET), return_to_caller();
            self.remember_flow(CLOSING_FLOWS_MAP), self.forget_flow(FLOWS_MAP);
        }

        // `SendToPeer` only returns to this chain if the peer is no longer in the table.
        rules! { self, SendToRemembered;
            increment(FlowCounter::Forwarded), jump(SendToPeer);
            self.forget_open_flow(), go_to(BeginSearch);
        }

        // A QUIC datagram from the middle of a flow gets here only if this node cannot serve its port. Unlike a TCP
        // segment, an unknown one could open a flow on the peer, whatever its header says.
        rules! { self, ClassifyDatagram;
            self.is_quic_short_header(), self.refresh_flow(FLOWS_MAP), go_to(SendToRemembered);
            self.is_quic_short_header(), defer_until_filtered();
            self.lookup_flow(FLOWS_MAP), jump(ContinueSession);
            go_to(BeginSession);
        }

        // Forget a UDP session if its peer is unreachable, because a client with a fixed source port would keep the
        // session alive forever. The session is kept if the port forces DSR, or if this node cannot serve the port.
        let needs_peer = has_backends_flag(BackendsId::FORCED_FLAG | BackendsId::REMOTE_ONLY_FLAG);
        let forward = sequence([
            is_live_peer(),
            self.remember_flow(FLOWS_MAP),
            increment(FlowCounter::Forwarded),
            jump(SendToPeer),
        ]);
        rules! { self, ContinueSession;
            load_priority(KEY_REG), is_not_in_set(UNREACHABLE_PEERS_SET), forward.clone();
            self.load_backends(), needs_peer, self.lookup_flow(FLOWS_MAP), forward;
            self.forget_flow(FLOWS_MAP), self.load_backends();
        }

        rules! { self, BeginSession;
            jump(CheckNewFlow);
            self.table.load_destination(KEY_REG), is_not_in_set(MOVED_VIPS_SET), go_to(BeginFlow);
            exceeds_packet_rate(MAX_SEARCHED_DATAGRAMS), go_to(BeginFlow);
            increment(FlowCounter::Searched), go_to(BeginSearch);
        }
    }
}
