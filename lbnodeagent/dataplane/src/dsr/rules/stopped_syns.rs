//! Leaves a client to kube-proxy if a serving node's own firewall stops its SYNs.
//!
//! Linux filters a packet before it masquerades it. The Pod's node therefore sees a forwarded packet's real source, but
//! a node's IP if kube-proxy on the VIP's owner has chosen the Pod. A network policy may admit only the latter.
//!
//! A SYN is recorded when it enters the firewall, and forgotten when it leaves. If its retransmission or the client's
//! next connection finds the record, the client is *returned*: its new flows to that port go to the receiver's
//! kube-proxy for a few seconds. A SYN is recorded only after a Pod has been chosen for it, so a client that the
//! Service's source ranges deny is never returned.
//!
//! A client isn't returned if a Pod on this node has just answered it on the same port. The firewall then admits the
//! client, and has only dropped one SYN, as a rate limit does. The client may be a NAT gateway with many users.
//!
//! The rules never change how other clients are served, because a policy may admit them only by their real IPs. They
//! record the Pods that answer a returned client, and the agent [decides](crate::dsr::fallback) whether the whole port
//! falls back.

use linux::netfilter::expr::CmpOp::{AtLeast, Equal};
use linux::netfilter::expr::*;
use linux::netfilter::uapi::IPPROTO_TCP;

use super::ChainWriter;
use super::packet::{is_from_internal_link, load_sender, load_source_mac};
use super::priority::{has_backends_flag, has_priority_bits, load_hop_key, lookup_priority};
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::chains::Chain::*;
use crate::dsr::sets::*;

/// A port with a single backend node has one slot, so these bits of its backend ID are 0.
pub(super) const SEVERAL_SLOTS_MASK: u32 = BackendsId::SLOT_COUNT_MASK & !1;
/// The TTL with which a peer returns a stopped client's packet. It tells the receiver that the cause isn't a missing
/// Pod, and leaves enough hops to reach any Pod. All releases must agree on it.
const STOPPED_TTL: u8 = 16;
/// The TTL with which Linux sends packets. The packets of a Pod on another node arrive with less, because that node
/// routes them.
const LOCAL_POD_TTL: u8 = 64;

impl ChainWriter<'_> {
    pub(super) fn write_stopped_syn_chains(&mut self) {
        let is_new_syn = || sequence([has_ct_state(CT_NEW), is_tcp_with_syn()]);
        let watch = sequence([self.load_original_backends(), go_to(WatchSyn)]);
        for chain in [BeforeFirewall, BeforeInputFirewall] {
            rules! { self, chain; is_new_syn(), is_ct_dnat(), watch.clone(); }
        }
        rules! { self, Output;
            // IPVS sends a SYN to its Pod through this hook. The packet still has its link-layer header.
            is_new_syn(), load_source_mac(), is_in_set(PEER_MACS_SET), watch;
            has_ct_state(CT_RELATED), is_protocol(self.icmp_protocol()), go_to(HideRejection);
            is_tcp_reset(), go_to(HideRejection);
        }

        let is_returned = sequence([self.load_original_client(), is_in_set(RETURNED_CLIENTS_SET)]);
        rules! { self, WatchSyn;
            has_priority_bits(BackendsId::FALLBACK_FLAG, 0), go_to(ServeLocally);
            is_ct_confirmed(), go_to(ServeLocally);
            is_protocol(IPPROTO_TCP), is_returned, go_to(ServeLocally);
            load_source_mac(), is_in_set(PEER_MACS_SET), go_to(RecordFirewallEntry);
            is_from_internal_link(), go_to(ServeLocally);
            // The SYN comes straight from a client, and this node serves it. Falling back can help only if the port has
            // several backend nodes, because kube-proxy can then choose a Pod on another node.
            has_backends_flag(SEVERAL_SLOTS_MASK), go_to(RecordFirewallEntry);
            go_to(ServeLocally);
        }

        // A busy client is recorded only a few times a second, because the kernel is slow to add and delete the same
        // key over and over.
        rules! { self, RecordFirewallEntry;
            is_protocol(IPPROTO_TCP), self.load_original_connection(), update_set(STOPPED_SYNS_SET, None),
                self.load_original_client(), is_not_in_set(ENTERING_CLIENTS_SET),
                update_set(ENTERING_CLIENTS_SET, None), update_set(STOPPED_CLIENTS_SET, None);
            go_to(ServeLocally);
        }

        // A rejected client would give up instead of retransmitting its SYN.
        rules! { self, HideRejection;
            is_ct_tcp(), self.load_original_connection(), is_in_set(STOPPED_SYNS_SET), drop_packet();
        }

        // If another node's firewall rejects a held connection, the retransmission is forwarded with the client's IP.
        rules! { self, BeforeFirewall;
            has_ct_state(CT_RELATED), is_protocol(self.icmp_protocol()), is_ct_tcp(),
                lookup_priority(self.load_original_flow_key(), HELD_FLOWS_MAP), drop_packet();
        }

        // The client is checked in the opposite order to that in which it is recorded. A SYN that is entering the
        // firewall on another CPU therefore never counts as stopped.
        let return_client = || {
            sequence([
                is_not_in_set(ANSWERED_CLIENTS_SET),
                update_set(RETURNED_CLIENTS_SET, None),
                delete_from_set(STOPPED_CLIENTS_SET, None),
            ])
        };
        rules! { self, CheckStoppedSyn;
            is_protocol(IPPROTO_TCP), self.load_original_connection(), is_in_set(STOPPED_SYNS_SET),
                self.load_client_and_port(), return_client();
            self.load_client_and_port(), is_in_set(STOPPED_CLIENTS_SET), is_not_in_set(ENTERING_CLIENTS_SET),
                return_client();
        }
    }

    /// Writes the rules with which the receiver handles a stopped client's packet that a peer has returned. They
    /// overwrite the priority field.
    pub(super) fn write_returned_client_rules(&mut self) {
        let may_fall_back = has_backends_flag(BackendsId::FALLBACK_FLAG);
        let is_stopped = sequence([may_fall_back, self.compare_ttl(Equal, STOPPED_TTL - 1)]);
        rules! { self, HandleReturned;
            is_stopped.clone(), self.load_client_and_port(), update_set(RETURNED_CLIENTS_SET, None);
            // The client says nothing about the path to the peer, so undo what its unanswered SYNs have caused. This
            // node would otherwise leave allowed clients to kube-proxy.
            is_stopped, self.table.load_source(KEY_REG), delete_from_set(FALLBACK_CLIENTS_SET, None), load_sender(),
                load_hop_key(), delete_from_set(TRIAL_HOPS_SET, None), delete_from_set(SPENT_BURSTS_SET, None),
                is_in_set(BURST_HOPS_SET), update_set(TRUSTED_HOPS_SET, None);
        }
    }

    /// Matches a returned client's packet. The priority field must hold the backend ID.
    pub(super) fn is_returned_client(&self) -> NftExpr {
        let may_fall_back = has_backends_flag(BackendsId::FALLBACK_FLAG);
        sequence([
            may_fall_back,
            self.load_client_and_port(),
            is_in_set(RETURNED_CLIENTS_SET),
        ])
    }

    /// Marks a packet as stopped before it is returned. Doesn't match if that would raise its TTL.
    pub(super) fn mark_as_stopped(&self) -> NftExpr {
        sequence([self.compare_ttl(AtLeast, STOPPED_TTL), self.set_ttl(STOPPED_TTL)])
    }

    /// Forgets a SYN that has passed the firewall.
    pub(super) fn forget_stopped_syn(&self) -> NftExpr {
        let forget_syn = sequence([self.load_original_connection(), delete_from_set(STOPPED_SYNS_SET, None)]);
        let forget_client = sequence([self.load_original_client(), delete_from_set(STOPPED_CLIENTS_SET, None)]);
        sequence([
            is_protocol(IPPROTO_TCP),
            has_ct_state(CT_NEW),
            forget_syn,
            forget_client,
        ])
    }

    /// Records the client of a SYN-ACK from a Pod on this node. Other Pods see this node's IP, so their answers don't
    /// show that the client is admitted.
    pub(super) fn record_answered_client(&self) -> NftExpr {
        let is_local_pod = sequence([self.compare_ttl(Equal, LOCAL_POD_TTL), is_from_internal_link()]);
        let is_for_vip = sequence([
            load_original_destination(KEY_REG, self.table.family),
            is_in_set(VIPS_SET),
        ]);
        let record = sequence([self.load_original_client(), update_set(ANSWERED_CLIENTS_SET, None)]);
        sequence([is_protocol(IPPROTO_TCP), is_local_pod, is_for_vip, record])
    }

    /// Records the Pod that has sent a SYN-ACK to a returned client. The packet must still have the Pod as its source.
    pub(super) fn record_fallback_answer(&self) -> NftExpr {
        let is_returned = sequence([self.load_original_client(), is_in_set(RETURNED_CLIENTS_SET)]);
        let pod = self.table.load_source(KEY_REG + self.table.address_registers() + 1);
        let answer = sequence([self.load_original_vip_and_port(KEY_REG), pod]);
        let record = update_set(FALLBACK_ANSWERS_SET, None);
        sequence([is_protocol(IPPROTO_TCP), is_returned, answer, record])
    }

    /// Loads the client's IP, the VIP and the port. The protocol is left out, so that QUIC falls back together with
    /// TCP.
    pub(super) fn load_client_and_port(&self) -> NftExpr {
        let vip = KEY_REG + self.table.address_registers();
        let port = load_destination_port(vip + self.table.address_registers());
        sequence([self.table.load_source(KEY_REG), self.table.load_destination(vip), port])
    }

    /// Like [`Self::load_client_and_port`], but from conntrack, so it works after NAT and for replies.
    pub(super) fn load_original_client(&self) -> NftExpr {
        let port = self.load_original_vip_and_port(KEY_REG + self.table.address_registers());
        sequence([load_original_source(KEY_REG, self.table.family), port])
    }

    fn load_original_vip_and_port(&self, to: Register) -> NftExpr {
        let port = load_original_port(to + self.table.address_registers());
        sequence([load_original_destination(to, self.table.family), port])
    }

    /// Loads a key of [`STOPPED_SYNS_SET`] from conntrack, so it works after NAT and for ICMP errors.
    pub(super) fn load_original_connection(&self) -> NftExpr {
        let after_client = KEY_REG + self.table.address_registers();
        sequence([
            load_original_source(KEY_REG, self.table.family),
            load_original_source_port(after_client),
            self.load_original_vip_and_port(after_client + 1),
        ])
    }

    /// Like [`Self::load_flow_key`], but from conntrack, so it works for ICMP errors.
    pub(super) fn load_original_flow_key(&self) -> NftExpr {
        let after_client = KEY_REG + self.table.address_registers();
        let after_vip = after_client + 1 + self.table.address_registers();
        sequence([
            load_original_source(KEY_REG, self.table.family),
            load_original_source_port(after_client),
            load_original_destination(after_client + 1, self.table.family),
            load_ct_protocol(after_vip),
            load_original_port(after_vip + 1),
        ])
    }

    /// Like [`Self::load_backends`], for a packet whose destination has been translated.
    fn load_original_backends(&self) -> NftExpr {
        let after_vip = KEY_REG + self.table.address_registers();
        let key = sequence([
            load_original_destination(KEY_REG, self.table.family),
            load_meta(after_vip, MetaKey::L4Protocol),
            load_original_port(after_vip + 1),
        ]);
        lookup_priority(key, SERVICES_MAP)
    }
}
