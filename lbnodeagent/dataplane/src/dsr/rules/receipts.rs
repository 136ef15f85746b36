//! A *receipt* tells the node that forwarded a SYN that the SYN has arrived, but that the Pod is slow to reply. That
//! node then doesn't blame the delay on DSR.

use linux::netfilter::expr::*;

use super::messages::{DscpSignal, MAX_GRO_PACKET_BYTES, MAX_RETURNED_BYTES, MAX_RETURNED_PACKETS};
use super::packet::load_sender;
use super::priority::has_backends_flag;
use super::{ChainWriter, increment};
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::sets::*;

impl ChainWriter<'_> {
    /// Writes the chains that distinguish an unresponsive Pod from packet loss in the network. A SYN is recorded after
    /// it has passed the node's firewall, and a reply before it reaches the firewall. The Pod is therefore never blamed
    /// for packets that the firewall drops.
    pub(super) fn write_slow_pod_chains(&mut self) {
        rules! { self, Input; is_tcp_with_syn(), go_to(RecordPodSyn); }
        rules! { self, Output; is_tcp_syn_ack(), go_to(RecordPodAnswer); }

        // Only SYNs that peers have forwarded are watched. For any other SYN, kube-proxy may choose a Pod on another
        // node, and that Pod's reply says nothing about the local Pods.
        let load_watched_vip = sequence([
            self.load_client_and_vip(),
            is_in_set(WATCHED_CLIENTS_SET),
            load_original_destination(KEY_REG, self.table.family),
        ]);
        rules! { self, RecordPodSyn;
            self.forget_stopped_syn();
            has_ct_state(CT_NEW), load_watched_vip.clone(), is_not_in_set(RESPONSIVE_VIPS_SET),
                update_set(UNRESPONSIVE_VIPS_SET, None);
        }
        rules! { self, RecordPodAnswer;
            has_ct_state(CT_ESTABLISHED), self.record_fallback_answer();
            has_ct_state(CT_ESTABLISHED), self.record_answered_client();
            has_ct_state(CT_ESTABLISHED), load_watched_vip, update_set(RESPONSIVE_VIPS_SET, None),
                delete_from_set(UNRESPONSIVE_VIPS_SET, None);
        }

        rules! { self, SendReceipt;
            // Ports that force DSR don't need receipts, because they keep forwarding despite failures. They may also be
            // used on networks that rewrite the DSCP, where a receipt would look like a new SYN.
            has_backends_flag(BackendsId::FORCED_FLAG), return_to_caller();
            exceeds_packet_rate(MAX_RETURNED_PACKETS), return_to_caller();
            exceeds_byte_rate(MAX_RETURNED_BYTES, MAX_GRO_PACKET_BYTES), return_to_caller();
            // Without a route to the client, a Pod in the host network cannot reply. That is a network fault, so no
            // receipt is sent.
            has_route_to_source(), load_sender(), self.set_signal(DscpSignal::Here), jump(CopyToPeer);
            self.has_any_signal(), self.set_signal(DscpSignal::None);
        }

        // A retransmitted SYN may just have excluded its client from DSR. The receipt shows that the SYN did arrive, so
        // forward the client's new connections again.
        rules! { self, AcceptReceipt;
            self.lacks_receipt(), self.lookup_flow(REPEATED_FLOWS_MAP), self.table.load_source(KEY_REG),
                delete_from_set(FALLBACK_CLIENTS_SET, None);
            increment(FlowCounter::Delivered), self.load_flow_key(), update_set(DELIVERED_FLOWS_SET, None);
            self.end_sample(), increment(FlowCounter::SampledDelivered);
            drop_packet();
        }
    }

    pub(super) fn lacks_receipt(&self) -> NftExpr {
        sequence([self.load_flow_key(), is_not_in_set(DELIVERED_FLOWS_SET)])
    }
}
