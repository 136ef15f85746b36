//! Handles retransmitted SYNs. A flow is *repeated* once its client has retransmitted the SYN. It is *contested* once
//! this node has replied to a SYN that it had forwarded to a peer. The client might then accept either node's SYN-ACK.

use linux::netfilter::expr::CmpOp::Equal;
use linux::netfilter::expr::PacketHeader::Transport;
use linux::netfilter::expr::*;

use super::bridged_frames::is_bridged_frame;
use super::delivery::forward_to_peer;
use super::flow_state::OPEN_FLOW_MAPS;
use super::packet::{TCP_ACK_NUMBER_OFFSET, TCP_SEQUENCE_OFFSET, is_from_internal_link, is_from_peer, load_source_mac};
use super::priority::{has_backends_flag, has_priority_bits, is_live_peer, load_hop_key, lookup_priority};
use super::ttl::MIN_TTL;
use super::{ChainWriter, increment};
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::sets::*;

/// All maps that can record a TCP connection's peer.
const TCP_PEER_MAPS: [&str; 4] = [FLOWS_MAP, CLOSING_FLOWS_MAP, PENDING_FLOWS_MAP, REPEATED_FLOWS_MAP];

impl ChainWriter<'_> {
    /// Writes the chains for a retransmitted SYN whose original was forwarded to a peer. They are entered with that
    /// peer's number in the priority field.
    pub(super) fn write_repeated_syn_chains(&mut self) {
        // The client may give up before its next retransmission, so leave its new connections to kube-proxy for a few
        // seconds. Skip this if the peer has recently served the same client, because the cause is then probably
        // ordinary packet loss. `BURST_HOPS_SET` remembers the lost trust, in case the peer returns the SYN.
        rules! { self, ResendSyn;
            self.load_backends(), has_priority_bits(BackendsId::FORCED_FLAG, 0), self.lookup_flow(PENDING_FLOWS_MAP),
                self.is_peer_suspect(), self.table.load_source(KEY_REG), update_set(FALLBACK_CLIENTS_SET, None),
                load_hop_key(), is_in_set(TRUSTED_HOPS_SET), delete_from_set(TRUSTED_HOPS_SET, None),
                update_set(BURST_HOPS_SET, None);
            self.lookup_flow(PENDING_FLOWS_MAP), self.forget_flow(PENDING_FLOWS_MAP);
            self.remember_flow(REPEATED_FLOWS_MAP), is_live_peer(), forward_to_peer();
            go_to(HandleThirdSyn);
        }

        rules! { self, HandleThirdSyn;
            self.remember_flow(REPEATED_FLOWS_MAP);
            self.load_backends(), has_priority_bits(BackendsId::REMOTE_ONLY_FLAG | BackendsId::FORCED_FLAG, 0),
                go_to(ServeLocally);
            self.lookup_flow(REPEATED_FLOWS_MAP), is_live_peer(), go_to(ResendUnanswered);
            self.forget_flow(REPEATED_FLOWS_MAP), self.load_backends(), go_to(BeginFlow);
        }

        rules! { self, ResendUnanswered;
            self.load_backends(), has_priority_bits(BackendsId::FORCED_FLAG, 0), self.lacks_receipt(),
                increment(FlowCounter::Unanswered);
            self.lookup_flow(REPEATED_FLOWS_MAP), forward_to_peer();
        }
    }

    /// Writes the chains that mark a forwarded flow as contested if this node also replies to its SYN. They record the
    /// acknowledgement number that the client will send if it accepts this node's SYN-ACK.
    pub(super) fn write_syn_ack_chains(&mut self) {
        // A peer's SYN-ACK may cross a bridge on this node. It is untracked there or belongs to a bridged flow, so it
        // isn't mistaken for this node's reply.
        rules! { self, Postrouting; is_tcp_with_syn(), go_to(CheckHandshake); }
        rules! { self, CheckHandshake;
            jump(AcceptBridgedFlow);
            is_tcp_syn_ack(), has_ct_state(CT_ESTABLISHED), go_to(CheckSynAck);
            go_to(RecordPodSyn);
        }
        rules! { self, CheckSynAck;
            self.load_reply_flow_key(), is_in_set(CONTESTED_FLOWS_SET), go_to(RecordExpectedAck);
        }
        for map in TCP_PEER_MAPS {
            rules! { self, CheckSynAck; lookup_priority(self.load_reply_flow_key(), map), go_to(RecordExpectedAck); }
        }

        // The expected acknowledgement number is the sequence number plus 1, but nftables cannot add. Adding 1 inverts
        // all bits up to and including the lowest zero bit, so there is one rule for each position of that bit. The
        // last rule always matches.
        let (port, number) = self.ack_key_registers();
        for bit in 0..u32::BITS {
            let tested_bit = (1_u32 << bit) & (u32::MAX >> 1);
            let inverted_bits = u32::MAX >> (u32::BITS - 1 - bit);
            rules! { self, RecordExpectedAck;
                load_payload(SCRATCH_REG, Transport, TCP_SEQUENCE_OFFSET, 4),
                    compare_masked(tested_bit.to_be_bytes(), Equal, [0; 4]),
                    self.table.load_destination(KEY_REG), load_destination_port(port),
                    load_payload(number, Transport, TCP_SEQUENCE_OFFSET, 4),
                    bitwise(number, &[0xff; 4], &inverted_bits.to_be_bytes()),
                    update_set(EXPECTED_ACKS_SET, None), go_to(MarkContested);
            }
        }
        rules! { self, RecordExpectedAck; go_to(ServeLocally); }

        rules! { self, MarkContested;
            self.load_reply_flow_key(), update_set(CONTESTED_FLOWS_SET, None);
            go_to(ServeLocally);
        }
    }

    /// Writes the chains that run before conntrack. They catch packets that belong to a peer's connection, but that
    /// conntrack would attribute to a local connection.
    pub(super) fn write_before_conntrack_chains(&mut self) {
        rules! { self, BeforeConntrack; is_bridged_frame(), jump(TrackBridgedFrame); }
        self.write_bridged_frame_check(BeforeConntrack);
        rules! { self, BeforeConntrack;
            is_tcp_without_syn(), self.load_flow_key(), is_in_set(CONTESTED_FLOWS_SET), self.load_backends(),
                go_to(ResolveContest);
            lookup_priority(self.load_reply_port_key(KEY_REG), SERVICES_MAP), go_to(SkipBridgedReply);
        }

        rules! { self, ResolveContest;
            self.load_ack_key(), is_in_set(EXPECTED_ACKS_SET), go_to(EndContestLocally);
            is_from_peer(), go_to(ServeLocally);
            self.has_any_signal(), jump(ClearStrayMessage);
        }
        self.write_ttl_checks(ResolveContest);
        rules! { self, ResolveContest;
            // Deliver the client's reset to both the peer and this node. The reset may be meant for this node's
            // half-open connection, which would otherwise keep the client from reusing its source port.
            is_tcp_reset(), self.lookup_flow(FLOWS_MAP), increment(FlowCounter::Forwarded), jump(CopyToPeer);
            // Lower the original's TTL so that only the copy can be forwarded. Otherwise each pass through a routing
            // loop would double the number of resets.
            is_tcp_reset(), self.lookup_flow(FLOWS_MAP), self.set_ttl(MIN_TTL), go_to(ServeLocally);
            go_to(ContinueFlow);
        }

        // The client has accepted this node's SYN-ACK. That counts as a DSR failure only if the peer is alive, because
        // a dead peer already explains the lost SYN.
        rules! { self, EndContestLocally;
            self.load_ack_key(), delete_from_set(EXPECTED_ACKS_SET, None);
            self.load_flow_key(), delete_from_set(CONTESTED_FLOWS_SET, None);
            self.lookup_flow(REPEATED_FLOWS_MAP), self.is_peer_suspect(), jump(CountRescued);
        }
        for map in TCP_PEER_MAPS {
            rules! { self, EndContestLocally; self.forget_flow(map); }
        }
        rules! { self, EndContestLocally; go_to(ServeLocally); }

        rules! { self, CountRescued;
            self.table.load_source(KEY_REG), is_not_in_set(COUNTED_CLIENTS_SET), increment(FlowCounter::Rescued);
            self.table.load_source(KEY_REG), update_set(COUNTED_CLIENTS_SET, None);
            load_hop_key(), delete_from_set(TRUSTED_HOPS_SET, None);
        }

        // If a client is behind a bridge on this node, `br_netfilter` passes a peer's replies to that client through
        // this node's hooks.
        rules! { self, SkipBridgedReply;
            // The client's packets have crossed the bridge untracked, even if the port doesn't use DSR. The peer may
            // itself be a guest, such as a VM, behind a bridge that has no node IP.
            is_bridged_frame(), is_from_peer(), skip_conntrack();
            // This node's own reply to a guest behind a second NIC. It was tracked when it left the node.
            is_bridged_frame(), load_source_mac(), is_in_set(SOURCE_MACS_SET), skip_conntrack();
            is_from_internal_link(), go_to(ServeLocally);
            has_backends_flag(BackendsId::SLOT_COUNT_MASK), is_destination_on_input_link(), skip_conntrack();
        }
        for map in OPEN_FLOW_MAPS {
            rules! { self, SkipBridgedReply;
                lookup_priority(self.load_reply_flow_key(), map), is_destination_on_input_link(), skip_conntrack();
            }
        }
        rules! { self, SkipBridgedReply; go_to(ServeLocally); }
    }

    /// The registers for the client's port and the acknowledgement number in a key of [`EXPECTED_ACKS_SET`].
    fn ack_key_registers(&self) -> (Register, Register) {
        let after_client = KEY_REG + self.table.address_registers();
        (after_client, after_client + 1)
    }

    /// Loads a key of [`EXPECTED_ACKS_SET`] from a client's packet.
    fn load_ack_key(&self) -> NftExpr {
        let (port, number) = self.ack_key_registers();
        let number = load_payload(number, Transport, TCP_ACK_NUMBER_OFFSET, 4);
        sequence([self.table.load_source(KEY_REG), load_source_port(port), number])
    }

    /// Matches if a retransmitted SYN suggests that forwarding is broken: the peer is alive, but has neither sent a
    /// receipt for the SYN nor recently completed a handshake with this client. The priority field must hold the peer's
    /// number.
    fn is_peer_suspect(&self) -> NftExpr {
        let is_unproven = sequence([self.load_client_and_peer(), is_not_in_set(PROVEN_CLIENTS_SET)]);
        sequence([is_live_peer(), is_unproven, self.lacks_receipt()])
    }
}
