//! Handles the packets that arrive from peers: forwarded client packets, flow queries and query replies.

use linux::netfilter::expr::CmpOp::{AtMost, Greater};
use linux::netfilter::expr::*;
use linux::netfilter::uapi::IPPROTO_UDP;

use super::messages::DscpSignal;
use super::packet::load_sender;
use super::priority::{RETURNABLE_PRIORITY, has_backends_flag, set_priority};
use super::ttl::MIN_TTL;
use super::{ChainWriter, increment};
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::sets::*;

/// A connection counts as open if its conntrack entry has more than this many milliseconds left. Closed connections
/// have a shorter timeout (`nf_conntrack_tcp_timeout_time_wait`).
const CLOSING_TIMEOUT_MS: u32 = 121_000;
/// The kernel's default conntrack timeout for a half-closed connection (`nf_conntrack_tcp_timeout_close_wait`).
/// kube-proxy raises the timeout to an hour, unless `tcpCloseWaitTimeout` is 0.
const HALF_CLOSED_TIMEOUT_MS: u32 = 60_000;

impl ChainWriter<'_> {
    pub(super) fn write_peer_reply_chains(&mut self) {
        let is_searching = sequence([self.load_flow_key(), is_in_set(SEARCHED_FLOWS_SET), load_sender()]);
        rules! { self, ClassifyFromPeer;
            self.compare_ttl(AtMost, MIN_TTL), self.has_any_signal(), drop_packet();
            self.has_signal(DscpSignal::Query), go_to(AnswerQuery);
            self.has_signal(DscpSignal::Return), go_to(HandleReturned);
            self.has_signal(DscpSignal::NotHere), is_searching.clone(), go_to(QueryNextPeer);
            self.has_signal(DscpSignal::NotHere), go_to(ClearAndServe);
            self.has_signal(DscpSignal::Here), is_tcp_with_syn(), go_to(AcceptReceipt);
            self.has_signal(DscpSignal::Here), is_searching, go_to(RememberFoundPeer);
            self.has_signal(DscpSignal::Here), drop_packet();
            has_ct_state(CT_ESTABLISHED | CT_RELATED | CT_UNTRACKED), go_to(ServeLocally);
            self.compare_ttl(AtMost, MIN_TTL), go_to(ServeLocally);
            is_tcp_without_syn(), go_to(ReturnToSender);
            self.is_quic_short_header(), go_to(ReturnToSender);
            // The client has retransmitted its SYN, and the Pod still hasn't replied.
            is_ct_confirmed(), is_tcp_with_syn(), jump(SendReceipt);
            is_ct_confirmed(), go_to(ServeLocally);
            has_backends_flag(BackendsId::REMOTE_ONLY_FLAG), go_to(ReturnToSender);
            jump(CheckStoppedSyn);
            self.is_returned_client(), self.mark_as_stopped(), go_to(ReturnToSender);
            // Some clients give up without retransmitting, so watch whether the Pod replies. If an earlier SYN for this
            // VIP is still waiting for a reply, confirm even a first SYN with a receipt.
            is_tcp_with_syn(), self.table.load_destination(KEY_REG), is_not_in_set(RESPONSIVE_VIPS_SET),
                self.load_client_and_vip(), update_set(WATCHED_CLIENTS_SET, None);
            is_tcp_with_syn(), self.table.load_destination(KEY_REG), is_in_set(UNRESPONSIVE_VIPS_SET),
                jump(SendReceipt);
            set_priority(RETURNABLE_PRIORITY), accept_packet();
        }

        self.write_rate_limit(ReturnToSender, 1);
        rules! { self, ReturnToSender;
            increment(FlowCounter::Answered), self.set_signal(DscpSignal::Return), load_sender(), go_to(SendToPeer);
        }

        // A peer returns a new flow if it knows no Pod for the flow, or if its firewall stops the client. This node then
        // serves the flow or chooses a peer again. The `NotHere` mark tells that second peer not to return the flow.
        rules! { self, HandleReturned;
            has_ct_state(CT_ESTABLISHED), go_to(ClearAndServe);
            is_tcp_without_syn(), go_to(BeginSearch);
            self.is_quic_short_header(), go_to(BeginSearch);
            self.end_sample(), increment(FlowCounter::SampledDelivered);
        }
        self.write_returned_client_rules();
        rules! { self, HandleReturned;
            self.load_backends();
            self.forget_flow(FLOWS_MAP), self.forget_flow(PENDING_FLOWS_MAP), self.forget_flow(REPEATED_FLOWS_MAP),
                self.forget_client(), self.set_signal(DscpSignal::NotHere);
            has_backends_flag(BackendsId::REMOTE_ONLY_FLAG | BackendsId::STICKY_FLAG), go_to(BeginFlow);
            has_backends_flag(BackendsId::FALLBACK_FLAG), has_ct_state(CT_NEW), go_to(ServeByAnyPod);
            go_to(ClearAndServe);
        }

        // Reply `NotHere` for a closed connection, because the client may have reused its source port for a new
        // connection on another node.
        self.write_rate_limit(AnswerQuery, 1);
        rules! { self, AnswerQuery;
            increment(FlowCounter::Answered), load_sender();
            is_protocol(IPPROTO_UDP), is_ct_confirmed(), go_to(ClaimFlow);
            has_ct_state(CT_ESTABLISHED | CT_RELATED), compare_ct_expiration(Greater, CLOSING_TIMEOUT_MS),
                go_to(ClaimFlow);
            // This FIN or reset has only just shortened the conntrack timeout, so the connection still counts as open.
            has_ct_state(CT_ESTABLISHED), is_tcp_fin_or_reset(), go_to(ClaimFlow);
            // This packet has just restarted the timeout of a half-closed connection, which is still in use.
            has_ct_state(CT_ESTABLISHED), compare_ct_expiration(Greater, HALF_CLOSED_TIMEOUT_MS - 100),
                compare_ct_expiration(AtMost, HALF_CLOSED_TIMEOUT_MS), go_to(ClaimFlow);
            self.set_signal(DscpSignal::NotHere), go_to(SendToPeer);
        }

        rules! { self, ClaimFlow;
            self.set_signal(DscpSignal::Here), jump(CopyToPeer);
            go_to(ClearAndServe);
        }
    }
}
