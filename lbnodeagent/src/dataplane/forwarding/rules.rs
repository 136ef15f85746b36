//! The rules of the table `purelb-flows`. `nft list table ip purelb-flows` shows them.
//!
//! They run right after connection tracking, before any firewall could drop a packet of a connection that this node
//! does not track, and before kube-proxy would choose a Pod for it.
//!
//! **New connections** go to the peer of their slot, over the link on which they arrived, and are remembered. In mode
//! Auto the hop must have passed a probe. While no connection has completed over it in the last seconds, it gets one
//! trial and a random sample of the TCP connections. This node serves the others. A UDP flow relies on the hop's last
//! TCP connection, however old that is.
//!
//! **A repeated SYN** goes to the same peer, since the client may only be slow. In mode Auto this node serves the next
//! repeat. The flow is then *contested*: both nodes may have answered. The client's acknowledgement number shows which
//! answer it has accepted.
//!
//! **A slow Pod** also makes clients repeat their SYNs. Its node then sends a *receipt* for each SYN, and the connection
//! no longer counts against the network. The receipt changes nothing else, so a late answer still works.
//!
//! **Later packets** go to the remembered peer. After an address has moved, or a flow was idle for minutes, they go to
//! the peer of their slot or to the previous owner. A peer returns a packet whose connection it does not track. This
//! node then queries one peer after the other, and remembers the one that tracks it. If none does, kube-proxy rejects
//! the packet.
//!
//! Rules keep a number in the packet's priority: first that of the port's backends, then that of a peer. `nft` cannot
//! list a rule that looks up the result of another lookup. Each forwarding lowers the TTL, so no packet circles for
//! ever.

#![allow(clippy::enum_glob_use, reason = "rules name chains as `nft list` does")]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::Family;
use strum::IntoEnumIterator;

use super::backend_ids::BackendsId;
use super::chains::Chain::{self, *};
use super::counters::FlowCounter;
use super::peers::ForwardingPeer;
use super::sets::*;
use crate::dataplane::netfilter::NftBatch;
use crate::dataplane::netfilter::expr::CmpOp::{AtMost, Equal, Greater, NotEqual};
use crate::dataplane::netfilter::expr::PacketHeader::{Link, Network, Transport};
use crate::dataplane::netfilter::expr::*;
use crate::dataplane::netfilter::table::{NftTable, address_bytes};
use crate::dataplane::netfilter::uapi::*;

/// Packets and bytes a second that a node returns to peers: a sender outside must not have nodes multiply its traffic.
/// Clients repeat what is dropped.
const MAX_RETURNED_PACKETS: u32 = 20_000;
const MAX_RETURNED_BYTES: u64 = 10_000_000;
/// A node sends only as many queries as this many peers can answer. Otherwise a flood would cost it a query for each
/// peer and packet.
const PEER_RATE_FACTOR: u32 = 5;
/// The largest packet that the kernel joins from segments: it passes a limit by bytes at least once.
const MAX_GRO_PACKET_BYTES: u32 = 1 << 16;
/// Datagrams of unknown flows a second for which peers are queried. Further ones begin new flows.
const MAX_SEARCHED_DATAGRAMS: u32 = 2_000;
/// One of so many connections is forwarded over a hop that is on trial.
const SAMPLE_RATE: u32 = 8;
/// Packets with a TTL up to this are not forwarded: 0 would wrap around to 255.
const MIN_TTL: u8 = 5;
/// The TTL at the start of a search. Each peer takes two. It is below 254, which proves to some protocols that a packet
/// was not routed.
const SEARCH_TTL: u8 = 250;
/// The TTL of a probe. Each node that forwards it takes one.
pub(super) const PROBE_TTL: u8 = 64;
/// The destination port of a packet that renews the lease. No Service has it, so no probe does.
pub(super) const LEASE_PORT: u16 = 0;

/// The priority of a new flow for which kube-proxy chooses among all Pods.
const ANY_POD_PRIORITY: u32 = 1;
/// The priority of a new flow that may be returned to the peer that forwarded it. It can stay on the packet: queues
/// use the lowest four bits.
const RETURNABLE_PRIORITY: u32 = 0x10;
/// The priority of a copy on its way to a peer, until it has passed IPVS.
const COPY_PRIORITY: u32 = 0x20;
/// The first bits of a copy's destination, which are inverted while it passes IPVS.
const HIDING_BITS: [u8; 2] = [0xf0, 0];
/// The value in [`LOCAL_HANDSHAKES_MAP`].
const REASON_HELD: u32 = 1;

/// The maps in which a TCP connection can have a peer.
const TCP_PEER_MAPS: [&str; 4] = [FLOWS_MAP, CLOSING_FLOWS_MAP, PENDING_FLOWS_MAP, REPEATED_FLOWS_MAP];
/// The maps in which it can have one after its handshake.
const OPEN_FLOW_MAPS: [&str; 2] = [FLOWS_MAP, CLOSING_FLOWS_MAP];
/// Offsets in the TCP header (RFC 9293).
const TCP_SEQUENCE_OFFSET: u32 = 4;
const TCP_ACK_NUMBER_OFFSET: u32 = 8;

/// The ICMP errors that are passed on: "destination unreachable", which with IPv4 includes "fragmentation needed", and
/// with IPv6 also "packet too big".
const ICMP_DEST_UNREACH: u8 = 3;
const ICMPV6_PKT_TOOBIG: u8 = 2;

/// Connection tracking keeps open connections for longer than so many milliseconds, and closing or closed ones for at
/// most that time (`nf_conntrack_tcp_timeout_time_wait`).
const CLOSING_TIMEOUT_MS: u32 = 121_000;
/// The kernel's default for a half-closed connection (`nf_conntrack_tcp_timeout_close_wait`). kube-proxy raises it to
/// an hour, unless its `tcpCloseWaitTimeout` is 0.
const HALF_CLOSED_TIMEOUT_MS: u32 = 60_000;

/// Messages between the kernels of nodes, in the DSCP of a packet: code points of pool 2, for local use (RFC 2474
/// section 6), that differ from each other in the same two bits. All releases use these values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DscpSignal {
    /// No message.
    None = 0,
    /// Queries a peer for the packet's flow.
    Query = 0b10_0011,
    /// The peer tracks the flow, and has served the packet. It answers a query, or is the receipt for a SYN, which
    /// releases before 0.7 drop.
    Here = 0b10_0111,
    /// Answers a query: it does not. To a node that has not queried: no node does, so serve the packet and do not
    /// return it.
    NotHere = 0b10_1011,
    /// Returns a forwarded packet: the peer does not track its connection, or cannot serve it.
    Return = 0b10_1111,
}

/// The common bits of all messages, and their mask.
const SIGNAL_BITS_AND_MASK: (u8, u8) = (0b10_0011, 0b11_0011);

/// Writes the chains of one family.
pub(super) struct ChainWriter<'a> {
    table: NftTable,
    batch: &'a mut NftBatch,
}

impl<'a> ChainWriter<'a> {
    pub(super) const fn new(table: NftTable, batch: &'a mut NftBatch) -> Self {
        Self { table, batch }
    }

    pub(super) fn create_chains(&mut self) {
        for chain in Chain::iter() {
            self.table.add_chain(self.batch, chain.as_ref(), chain.hook());
        }
    }

    /// Writes the chains that do not depend on Services.
    pub(super) fn write_fixed_chains(&mut self) {
        self.write_lease_chain();
        self.write_classify_chains();
        self.write_new_flow_chains();
        self.write_hop_health_chains();
        self.write_repeated_syn_chains();
        self.write_slow_pod_chains();
        self.write_syn_ack_chains();
        self.write_before_conntrack_chains();
        self.write_sticky_chains();
        self.write_open_flow_chains();
        self.write_search_chains();
        self.write_peer_reply_chains();
        self.write_icmp_error_chains();
        self.write_firewall_chains();
        self.write_probe_chains();
        self.write_delivery_chains();
        self.write_ipvs_chains();
    }

    /// Writes the chain that replaces the number of backends by the peer of the packet's slot, or by 0 for this node.
    pub(super) fn write_slot_chain(&mut self, shapes: &BTreeSet<u32>) {
        self.table.flush_rules(self.batch, Some(LookupSlot.as_ref()));
        for shape in shapes.iter().rev().copied().map(BackendsId) {
            let has_shape = has_priority_bits(BackendsId::STICKY_FLAG | BackendsId::SLOT_COUNT_MASK, shape.0);
            let load_peer = lookup_priority(self.load_slot_key(shape), SLOT_PEERS_MAP);
            rules! { self, LookupSlot; has_shape, load_peer, return_to_caller(); }
        }
        rules! { self, LookupSlot; set_priority(0); }
    }

    /// Writes the chain that sends the new connections that this node serves to its own Pods: a rule for each number of
    /// Pods.
    pub(super) fn write_local_pods_chain(&mut self, counts: &BTreeSet<usize>, mark: Option<u32>) {
        self.table.flush_rules(self.batch, Some(DnatToLocalPod.as_ref()));
        rules! { self, DnatToLocalPod; compare_priority(Equal, ANY_POD_PRIORITY), set_priority(0), accept_packet(); }
        rules! { self, DnatToLocalPod; lacks_lease(), accept_packet(); }
        for (count, mark) in counts.iter().filter_map(|count| Some((*count, mark?))) {
            let to_pod = self.table.dnat_to_pod(LOCAL_PODS_MAP, count, mark);
            let load_link = load_meta(KEY_REG, MetaKey::InputInterface);
            rules! { self, DnatToLocalPod; load_link, is_in_set(EXTERNAL_LINKS_SET), to_pod; }
        }
    }

    /// Writes the chain that returns a forwarded new flow for which this node knows no Pod. Its kube-proxy may lag
    /// behind that of the sender, and would reject the flow.
    pub(super) fn write_untranslated_chain(&mut self, proxy_uses_nat: bool) {
        self.table.flush_rules(self.batch, Some(ReturnUntranslated.as_ref()));
        if proxy_uses_nat {
            rules! { self, ReturnUntranslated;
                compare_priority(Equal, RETURNABLE_PRIORITY), self.load_backends(), go_to(ReturnToSender);
            }
        }
    }

    /// Writes the chains that send packets to peers. A peer gets a packet over the link on which it arrived, if the
    /// peer is on that link.
    pub(super) fn write_dup_chains(&mut self) {
        self.flush_copy_chains();
        let send = || send_copy(duplicate_to(VALUE_REG));
        rules! { self, CopyProbe; load_probe_hop(), lookup_map(HOP_ADDRESSES_MAP, VALUE_REG), send(); }
        for (chain, verdict) in peer_chains() {
            rules! { self, chain;
                load_hop_key(), lookup_map(HOP_ADDRESSES_MAP, VALUE_REG), send(), verdict.clone();
                load_priority(KEY_REG), lookup_map(PEER_ADDRESSES_MAP, VALUE_REG), send(), verdict;
            }
        }
    }

    /// The same for a kernel without `dup`, with a rule for each address of a peer.
    pub(super) fn write_tee_chains(&mut self, peers: &[ForwardingPeer]) {
        self.flush_copy_chains();
        for peer in peers {
            let hops: Vec<_> = peer.link_addresses(self.table.family).collect();

            // The first address is for packets of all other links too, so its rule is the last.
            for (index, (link, address)) in hops.into_iter().enumerate().rev() {
                let send = || send_copy(tee_to(&address_bytes(address)));
                rules! { self, CopyProbe;
                    has_tcp_number(TCP_SEQUENCE_OFFSET, peer.number), has_tcp_number(TCP_ACK_NUMBER_OFFSET, link),
                        send();
                }

                let is_on_link = (index > 0).then(|| has_meta(KEY_REG, MetaKey::InputInterface, &link.to_ne_bytes()));
                let is_hop = sequence([compare_priority(Equal, peer.number), sequence(is_on_link)]);
                for (chain, verdict) in peer_chains() {
                    rules! { self, chain; is_hop.clone(), send(), verdict; }
                }
            }
        }
    }

    fn flush_copy_chains(&mut self) {
        for chain in [CopyProbe, SendToPeer, CopyToPeer] {
            self.table.flush_rules(self.batch, Some(chain.as_ref()));
        }
    }

    /// Replaces the entry chain with one that lets new flows pass untouched. Open flows and the peers' messages about
    /// them are handled as before.
    pub(super) fn write_uninstalled_chain(&mut self) {
        self.table.flush_rules(self.batch, Some(Prerouting.as_ref()));
        rules! { self, Prerouting;
            self.has_probe_source(), go_to(SendProbe);
            is_tcp_without_syn(), self.load_backends(), go_to(Classify);
            self.has_any_signal(), is_from_peer(), self.load_backends(), go_to(Classify);
            is_protocol(IPPROTO_UDP), self.lookup_flow(FLOWS_MAP), self.load_backends(), go_to(Classify);
            self.load_backends(), go_to(ServeLocally);
        }
        self.write_icmp_entry_rule();
    }

    fn write_lease_chain(&mut self) {
        rules! { self, RenewLease;
            is_from_link(LOOPBACK_IFINDEX), self.has_probe_source(), has_destination_port(LEASE_PORT),
                load_meta(KEY_REG, MetaKey::EtherType), update_set(LEASE_SET, None), drop_packet();
        }
    }

    fn write_icmp_entry_rule(&mut self) {
        rules! { self, Prerouting;
            self.is_icmp_error(), lookup_priority(self.load_icmp_port_key(KEY_REG), SERVICES_MAP),
                go_to(ForwardIcmpError);
        }
    }

    fn write_classify_chains(&mut self) {
        rules! { self, Prerouting;
            self.has_probe_source(), go_to(SendProbe);
            self.load_backends(), go_to(Classify);
        }
        self.write_icmp_entry_rule();
        rules! { self, Prerouting; is_tcp_syn_ack(), go_to(RecordPodAnswer); }

        rules! { self, Classify;
            is_from_peer(), go_to(ClassifyFromPeer);
            self.has_any_signal(), self.set_signal(DscpSignal::None);
            has_ct_state(CT_ESTABLISHED | CT_RELATED | CT_UNTRACKED), go_to(AcceptTracked);
            self.compare_ttl(AtMost, MIN_TTL), go_to(ServeLocally);
            is_tcp_without_syn(), go_to(ContinueFlow);
            is_protocol(IPPROTO_UDP), go_to(ClassifyDatagram);
            // The rest are SYNs. Those of Pods come by other interfaces.
            has_ct_state(CT_INVALID), go_to(ServeLocally);
            is_ct_confirmed(), go_to(ServeLocally);
            is_from_internal_link(), go_to(ServeLocally);
            self.lookup_flow(PENDING_FLOWS_MAP), go_to(ResendSyn);
            self.lookup_flow(REPEATED_FLOWS_MAP), go_to(HandleThirdSyn);
            go_to(BeginFlow);
        }
    }

    /// The first packet of a flow. A SYN may be a late copy, so an open connection keeps its peer until another peer
    /// gets the SYN, or the client accepts an answer of this node.
    fn write_new_flow_chains(&mut self) {
        rules! { self, BeginFlow;
            has_priority_bits(BackendsId::SLOT_COUNT_MASK, 0), go_to(ClearAndServe);
            has_backends_flag(BackendsId::REMOTE_ONLY_FLAG), go_to(ForwardRemoteOnly);
            // The slots may be outdated. A sticky client still needs the node that knows its Pod.
            has_priority_bits(BackendsId::STICKY_FLAG, 0), lacks_lease(), go_to(ClearAndServe);
            // A helper expects the related connections on the node that has seen the first one.
            has_ct_helper(), go_to(ClearAndServe);
            has_backends_flag(BackendsId::FORCED_FLAG), go_to(ForwardAlways);
            go_to(ForwardByEvidence);
        }

        rules! { self, ForwardAlways;
            jump(ChoosePeer);
            load_hop_key(), is_in_set(LIVE_HOPS_SET), go_to(AssignPeer);
            go_to(ClearAndServe);
        }

        // This node cannot serve the flow, so it forwards also without evidence, over another link, and with a full
        // map.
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

    /// Trials and samples, and the counters from which the agent learns how they end.
    fn write_hop_health_chains(&mut self) {
        rules! { self, ForwardByEvidence;
            self.table.load_source(KEY_REG), is_in_set(FALLBACK_CLIENTS_SET), go_to(ServeByAnyPod);
            self.table.load_source(KEY_REG), is_in_set(COUNTED_CLIENTS_SET), go_to(ServeByAnyPod);
            jump(LookupSlot);
            is_protocol(IPPROTO_UDP), load_hop_key(), is_not_in_set(TRUSTED_HOPS_SET), go_to(ServeByAnyPod);
            load_hop_key(), is_not_in_set(VERIFIED_HOPS_SET), go_to(ClearAndServe);
            is_protocol(IPPROTO_UDP), go_to(AssignPeer);
            load_hop_key(), is_in_set(PROVEN_HOPS_SET), go_to(AssignPeer);
            load_hop_key(), is_not_in_set(TRIAL_HOPS_SET), update_set(TRIAL_HOPS_SET, None), go_to(AssignPeer);
            sample_one_in(SAMPLE_RATE), self.load_flow_key(), update_set(SAMPLED_FLOWS_SET, None),
                increment(FlowCounter::Sampled), self.table.load_source(KEY_REG), update_set(COUNTED_CLIENTS_SET, None);
            self.load_flow_key(), is_in_set(SAMPLED_FLOWS_SET), go_to(AssignPeer);
            set_priority(REASON_HELD), self.remember_flow(LOCAL_HANDSHAKES_MAP), increment(FlowCounter::Held);
            go_to(ClearAndServe);
        }

        // These fallbacks can last, and one client may be a proxy for many, so the local Pods must not get all flows.
        rules! { self, ServeByAnyPod;
            self.has_any_signal(), self.set_signal(DscpSignal::None);
            set_priority(ANY_POD_PRIORITY), accept_packet();
        }

        // Any later packet shows that the client has got an answer.
        rules! { self, CompleteHandshake;
            jump(RememberFlow);
            self.forget_flow(PENDING_FLOWS_MAP), increment(FlowCounter::Completed);
            load_hop_key(), update_set(PROVEN_HOPS_SET, None), update_set(TRUSTED_HOPS_SET, None),
                delete_from_set(TRIAL_HOPS_SET, None);
            self.load_client_and_peer(), update_set(PROVEN_CLIENTS_SET, None);
            self.end_sample(), increment(FlowCounter::SampledCompleted);
            increment(FlowCounter::Forwarded), jump(CopyToPeer);
            // The priority is 0 now, as for the slots of this node.
            load_hop_key(), update_set(TRUSTED_HOPS_SET, None);
            drop_packet();
        }

        rules! { self, AcceptTracked;
            is_tcp_without_syn(), self.lookup_flow(LOCAL_HANDSHAKES_MAP), go_to(CompleteLocalHandshake);
            set_priority(0), accept_packet();
        }

        rules! { self, CompleteLocalHandshake;
            compare_priority(Equal, REASON_HELD), increment(FlowCounter::HeldCompleted);
            self.forget_flow(LOCAL_HANDSHAKES_MAP), go_to(ServeLocally);
        }
    }

    /// SYNs of connections whose handshake with a peer is not complete. The priority is that peer.
    fn write_repeated_syn_chains(&mut self) {
        // A client may give up before its next repeat, so kube-proxy gets its new connections for a moment. If the
        // peer has just served this client, the SYN was only lost.
        rules! { self, ResendSyn;
            self.load_backends(), has_priority_bits(BackendsId::FORCED_FLAG, 0), self.lookup_flow(PENDING_FLOWS_MAP),
                self.is_peer_suspect(), load_hop_key(), delete_from_set(TRUSTED_HOPS_SET, None),
                self.table.load_source(KEY_REG), update_set(FALLBACK_CLIENTS_SET, None);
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

    /// Distinguishes a Pod that does not answer from a network that loses packets. A SYN counts as delivered after the
    /// node's firewall, and an answer counts before it, so a firewall's drops are never blamed on the Pod.
    fn write_slow_pod_chains(&mut self) {
        rules! { self, Input; is_tcp_with_syn(), go_to(RecordPodSyn); }
        rules! { self, Output; is_tcp_syn_ack(), go_to(RecordPodAnswer); }

        // The node's own clients prove nothing, because kube-proxy may give them a Pod on another node.
        let load_watched_vip = sequence([
            self.load_client_and_vip(),
            is_in_set(WATCHED_CLIENTS_SET),
            load_original_destination(KEY_REG, self.table.family),
        ]);
        rules! { self, RecordPodSyn;
            has_ct_state(CT_NEW), load_watched_vip.clone(), is_not_in_set(RESPONSIVE_VIPS_SET),
                update_set(UNRESPONSIVE_VIPS_SET, None);
        }
        rules! { self, RecordPodAnswer;
            has_ct_state(CT_ESTABLISHED), load_watched_vip, update_set(RESPONSIVE_VIPS_SET, None),
                delete_from_set(UNRESPONSIVE_VIPS_SET, None);
        }

        rules! { self, SendReceipt;
            // These ports need no evidence, and may be used where a receipt would lose its DSCP and look like a new SYN.
            has_backends_flag(BackendsId::FORCED_FLAG), return_to_caller();
            exceeds_packet_rate(MAX_RETURNED_PACKETS), return_to_caller();
            exceeds_byte_rate(MAX_RETURNED_BYTES, MAX_GRO_PACKET_BYTES), return_to_caller();
            // Without a route to the client, a Pod in the host network cannot answer. That is a network fault.
            has_route_to_source(), load_sender(), self.set_signal(DscpSignal::Here), jump(CopyToPeer);
            self.has_any_signal(), self.set_signal(DscpSignal::None);
        }

        // The repeated SYN that this receipt is for may just have started a fallback.
        rules! { self, AcceptReceipt;
            self.lacks_receipt(), self.lookup_flow(REPEATED_FLOWS_MAP), self.table.load_source(KEY_REG),
                delete_from_set(FALLBACK_CLIENTS_SET, None);
            increment(FlowCounter::Delivered), self.load_flow_key(), update_set(DELIVERED_FLOWS_SET, None);
            self.end_sample(), increment(FlowCounter::SampledDelivered);
            drop_packet();
        }
    }

    /// Marks a flow as contested if this node answers its SYN while it has a peer, and records the acknowledgement
    /// number that accepts this answer.
    fn write_syn_ack_chains(&mut self) {
        // The answers of peers that cross a bridge of this node are not tracked.
        rules! { self, Postrouting; is_tcp_with_syn(), go_to(CheckHandshake); }
        rules! { self, CheckHandshake;
            is_tcp_syn_ack(), has_ct_state(CT_ESTABLISHED), go_to(CheckSynAck);
            go_to(RecordPodSyn);
        }
        rules! { self, CheckSynAck;
            self.load_reply_flow_key(), is_in_set(CONTESTED_FLOWS_SET), go_to(RecordExpectedAck);
        }
        for map in TCP_PEER_MAPS {
            rules! { self, CheckSynAck; lookup_priority(self.load_reply_flow_key(), map), go_to(RecordExpectedAck); }
        }

        // Rules cannot add. Adding 1 to the sequence number inverts its bits up to the lowest 0, or all of them.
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

    /// Packets of a peer's connections that connection tracking would take for those of a local one.
    fn write_before_conntrack_chains(&mut self) {
        rules! { self, BeforeConntrack;
            is_tcp_without_syn(), self.load_flow_key(), is_in_set(CONTESTED_FLOWS_SET), self.load_backends(),
                go_to(ResolveContest);
            lookup_priority(self.load_reply_port_key(KEY_REG), SERVICES_MAP), go_to(SkipBridgedReply);
        }

        rules! { self, ResolveContest;
            self.load_ack_key(), is_in_set(EXPECTED_ACKS_SET), go_to(EndContestLocally);
            is_from_peer(), go_to(ServeLocally);
            self.has_any_signal(), self.set_signal(DscpSignal::None);
            self.compare_ttl(AtMost, MIN_TTL), go_to(ServeLocally);
            // A reset may be for the half-open connection of this node, which keeps the client from reusing its port.
            is_tcp_reset(), self.lookup_flow(FLOWS_MAP), increment(FlowCounter::Forwarded), jump(CopyToPeer);
            is_tcp_reset(), self.lookup_flow(FLOWS_MAP), go_to(ServeLocally);
            go_to(ContinueFlow);
        }

        // A SYN that was lost with a dead peer is no evidence.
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

        // With br_netfilter, a peer's answers to a client behind a bridge of this node pass these hooks.
        rules! { self, SkipBridgedReply;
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

    /// Like [`LookupSlot`], but a sticky client keeps its node while that lives.
    fn write_sticky_chains(&mut self) {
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

    /// Packets from clients that connection tracking does not know.
    fn write_open_flow_chains(&mut self) {
        rules! { self, ContinueFlow; is_tcp_fin_or_reset(), self.lookup_flow(FLOWS_MAP), jump(CloseFlow); }
        for map in OPEN_FLOW_MAPS {
            rules! { self, ContinueFlow;
                self.lookup_flow(map), load_priority(VALUE_REG), update_set(map, Some(VALUE_REG)),
                    go_to(SendToRemembered);
            }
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

        // The client of a contested flow may reuse its port, and then has to reset both nodes.
        rules! { self, CloseFlow;
            self.load_flow_key(), is_in_set(CONTESTED_FLOWS_SET), return_to_caller();
            self.remember_flow(CLOSING_FLOWS_MAP), self.forget_flow(FLOWS_MAP);
        }

        // SendToPeer returns if the peer is gone.
        rules! { self, SendToRemembered;
            increment(FlowCounter::Forwarded), jump(SendToPeer);
            self.forget_open_flow(), go_to(BeginSearch);
        }

        // Only QUIC shows whether a datagram begins a flow.
        rules! { self, ClassifyDatagram;
            self.is_quic_short_header(), go_to(ContinueFlow);
            self.lookup_flow(FLOWS_MAP), go_to(ContinueSession);
            go_to(BeginSession);
        }

        // A client with a fixed port would keep a session alive that no longer reaches its peer.
        rules! { self, EndUnreachableSession;
            self.load_backends(), has_priority_bits(BackendsId::FORCED_FLAG | BackendsId::REMOTE_ONLY_FLAG, 0),
                self.forget_flow(FLOWS_MAP), go_to(BeginSession);
            self.lookup_flow(FLOWS_MAP);
        }

        rules! { self, ContinueSession;
            load_priority(KEY_REG), is_in_set(UNREACHABLE_PEERS_SET), jump(EndUnreachableSession);
            is_live_peer(), self.remember_flow(FLOWS_MAP), forward_to_peer();
            self.forget_flow(FLOWS_MAP), self.load_backends(), go_to(BeginSession);
        }

        rules! { self, BeginSession;
            is_ct_confirmed(), go_to(ServeLocally);
            is_from_internal_link(), go_to(ServeLocally);
            self.table.load_destination(KEY_REG), is_not_in_set(MOVED_VIPS_SET), go_to(BeginFlow);
            exceeds_packet_rate(MAX_SEARCHED_DATAGRAMS), go_to(BeginFlow);
            increment(FlowCounter::Searched), go_to(BeginSearch);
        }
    }

    /// Queries one peer after the other for a flow.
    fn write_search_chains(&mut self) {
        rules! { self, BeginSearch;
            self.load_flow_key(), update_set(SEARCHED_FLOWS_SET, None), self.set_ttl(SEARCH_TTL), set_priority(0),
                go_to(QueryNextPeer);
            increment(FlowCounter::RateLimited), drop_packet();
        }

        // A datagram that came back over another link would begin its flow there, and its answers would leave there.
        let is_moved = sequence([self.table.load_destination(KEY_REG), is_in_set(MOVED_LOCAL_VIPS_SET)]);
        let stays_on_link = sequence([is_protocol(IPPROTO_UDP), is_moved]);
        rules! { self, QueryNextPeer;
            stays_on_link.clone(), lookup_priority(load_hop_key(), NEXT_ON_LINK_MAP), go_to(QueryPeer);
            stays_on_link, go_to(EndSearch);
            lookup_priority(load_priority(KEY_REG), NEXT_PEER_MAP), go_to(QueryPeer);
            go_to(EndSearch);
        }

        self.write_rate_limit(QueryPeer, PEER_RATE_FACTOR);
        // Peers that seem dead are last, and may never answer. A new flow must not wait for them. A port that is not
        // forwarded waits only for those that may return.
        rules! { self, QueryPeer;
            self.set_signal(DscpSignal::Query);
            is_live_peer(), increment(FlowCounter::Queried), go_to(SendToPeer);
            is_tcp_without_syn(), load_priority(KEY_REG), is_in_set(LATE_PEERS_SET), increment(FlowCounter::Queried),
                go_to(SendToPeer);
            self.load_backends(), has_priority_bits(BackendsId::SLOT_COUNT_MASK, 0), go_to(EndSearch);
            is_tcp_without_syn(), go_to(QueryDeadPeer);
            self.is_quic_short_header(), go_to(QueryDeadPeer);
            go_to(EndSearch);
        }

        rules! { self, QueryDeadPeer;
            set_priority(0);
            is_from_peer(), load_sender();
            lookup_priority(load_priority(KEY_REG), NEXT_PEER_MAP), increment(FlowCounter::Queried), go_to(SendToPeer);
            go_to(EndSearch);
        }

        rules! { self, RememberFoundPeer;
            is_protocol(IPPROTO_UDP), increment(FlowCounter::Resolved);
            self.forget_open_flow(), increment(FlowCounter::Learned), jump(RememberFlow);
            drop_packet();
        }

        rules! { self, EndSearch;
            self.set_signal(DscpSignal::NotHere), self.load_backends();
            is_tcp_without_syn(), go_to(DeliverUntracked);
            self.is_quic_short_header(), go_to(DeliverUntracked);
            increment(FlowCounter::Resolved), go_to(BeginFlow);
        }

        // An invalid packet may belong to a healthy connection. Any other node than the one that tracks it would reset
        // it.
        rules! { self, DeliverUntracked; increment(FlowCounter::Untracked); }
        for map in OPEN_FLOW_MAPS {
            rules! { self, DeliverUntracked; self.lookup_flow(map), is_live_peer(), go_to(SendToPeer); }
        }
        rules! { self, DeliverUntracked;
            has_ct_state(CT_INVALID), go_to(ClearAndServe);
            // The previous owner may have no table that answers queries.
            self.load_previous_owner(), load_hop_key(), is_not_in_set(VERIFIED_HOPS_SET), go_to(SendToPeer);
            self.load_backends(), has_priority_bits(BackendsId::REMOTE_ONLY_FLAG, 0), go_to(ClearAndServe);
            jump(LookupSlot);
            is_live_peer(), go_to(SendToPeer);
            go_to(ClearAndServe);
        }
    }

    fn write_peer_reply_chains(&mut self) {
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
            // A repeated SYN without an answer.
            is_ct_confirmed(), is_tcp_with_syn(), jump(SendReceipt);
            is_ct_confirmed(), go_to(ServeLocally);
            has_backends_flag(BackendsId::REMOTE_ONLY_FLAG), go_to(ReturnToSender);
            // Some clients give up before they repeat their SYN.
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

        // A peer returns a new flow if it knows no Pod for it. The flow gets one more chance.
        rules! { self, HandleReturned;
            has_ct_state(CT_ESTABLISHED), go_to(ClearAndServe);
            is_tcp_without_syn(), go_to(BeginSearch);
            self.is_quic_short_header(), go_to(BeginSearch);
            self.end_sample();
            self.forget_flow(FLOWS_MAP), self.forget_flow(PENDING_FLOWS_MAP), self.forget_flow(REPEATED_FLOWS_MAP),
                self.forget_client(), self.set_signal(DscpSignal::NotHere);
            has_backends_flag(BackendsId::REMOTE_ONLY_FLAG | BackendsId::STICKY_FLAG), go_to(BeginFlow);
            go_to(ClearAndServe);
        }

        // A closed connection is not claimed: the client may have used its port again.
        self.write_rate_limit(AnswerQuery, 1);
        rules! { self, AnswerQuery;
            increment(FlowCounter::Answered), load_sender();
            is_protocol(IPPROTO_UDP), is_ct_confirmed(), go_to(ClaimFlow);
            has_ct_state(CT_ESTABLISHED | CT_RELATED), compare_ct_expiration(Greater, CLOSING_TIMEOUT_MS),
                go_to(ClaimFlow);
            // This very packet closes the connection.
            has_ct_state(CT_ESTABLISHED), is_tcp_fin_or_reset(), go_to(ClaimFlow);
            // This very packet has restarted the timeout of a half-closed connection.
            has_ct_state(CT_ESTABLISHED), compare_ct_expiration(Greater, HALF_CLOSED_TIMEOUT_MS - 100),
                compare_ct_expiration(AtMost, HALF_CLOSED_TIMEOUT_MS), go_to(ClaimFlow);
            self.set_signal(DscpSignal::NotHere), go_to(SendToPeer);
        }

        rules! { self, ClaimFlow;
            self.set_signal(DscpSignal::Here), jump(CopyToPeer);
            go_to(ClearAndServe);
        }
    }

    /// ICMP errors go to the remembered peer of the flow that they are about. Otherwise a copy passes all peers until
    /// one tracks the flow.
    fn write_icmp_error_chains(&mut self) {
        let to_first_peer = sequence([set_priority(0), lookup_priority(load_priority(KEY_REG), NEXT_PEER_MAP)]);
        rules! { self, ForwardIcmpError;
            self.compare_ttl(AtMost, MIN_TTL), go_to(ClearAndServe);
            is_from_peer(), go_to(RelayIcmpError);
            self.has_any_signal(), self.set_signal(DscpSignal::None);
            self.load_icmp_flow_key(), is_in_set(CONTESTED_FLOWS_SET),
                lookup_priority(self.load_icmp_flow_key(), FLOWS_MAP), increment(FlowCounter::Forwarded),
                jump(SendToPeer);
            has_ct_state(CT_RELATED | CT_UNTRACKED), go_to(ServeLocally);
            lookup_priority(self.load_icmp_flow_key(), FLOWS_MAP), increment(FlowCounter::Forwarded), jump(SendToPeer);
            to_first_peer, self.set_ttl(SEARCH_TTL), increment(FlowCounter::Queried), jump(CopyToPeer);
            go_to(ServeLocally);
        }

        self.write_rate_limit(RelayIcmpError, PEER_RATE_FACTOR);
        rules! { self, RelayIcmpError;
            has_ct_state(CT_RELATED), go_to(ClearAndServe);
            self.has_signal(DscpSignal::Return), load_sender(), lookup_priority(load_priority(KEY_REG), NEXT_PEER_MAP),
                self.set_signal(DscpSignal::None), go_to(SendToPeer);
            self.has_any_signal(), drop_packet();
            go_to(ReturnToSender);
        }
    }

    /// Counters around the node's firewall. Its probes have the number of no peer.
    fn write_firewall_chains(&mut self) {
        let has_no_peer = has_payload(KEY_REG, Transport, TCP_SEQUENCE_OFFSET, &[0; 4]);
        let is_probe = sequence([is_from_link(LOOPBACK_IFINDEX), self.has_probe_source(), has_no_peer]);
        rules! { self, SendProbe; is_probe.clone(), accept_packet(); }

        // A firewall that drops all clients may still pass whatever Pods and containers send, even to a VIP.
        let is_new_client = sequence([
            has_ct_state(CT_NEW),
            load_meta(KEY_REG, MetaKey::InputInterface),
            is_in_set(EXTERNAL_LINKS_SET),
            load_original_destination(KEY_REG, self.table.family),
            is_in_set(VIPS_SET),
        ]);
        rules! { self, BeforeFirewall;
            is_probe.clone(), increment(FlowCounter::ProbeBeforeFirewall), accept_packet();
            is_new_client.clone(), increment(FlowCounter::BeforeFirewall);
        }
        rules! { self, AfterFirewall;
            is_probe, increment(FlowCounter::ProbeAfterFirewall), drop_packet();
            is_new_client, increment(FlowCounter::AfterFirewall);
        }
    }

    /// Forwards the agent's probes, returns those of peers, and records the local ones that have come back. The TTL
    /// distinguishes them, since a switch may have rewritten the DSCP.
    fn write_probe_chains(&mut self) {
        let is_local = is_from_link(LOOPBACK_IFINDEX);
        rules! { self, SendProbe;
            is_local, is_protocol(IPPROTO_TCP), self.set_signal(DscpSignal::Query), jump(CopyProbe);
            is_from_peer(), is_protocol(IPPROTO_TCP), jump(AnswerProbe);
            drop_packet();
        }

        let is_request = self.compare_ttl(Equal, PROBE_TTL - 1);
        let is_echo = self.compare_ttl(Equal, PROBE_TTL - 2);
        let window = load_payload(KEY_REG + 2, Transport, 14, 2);
        let echo = sequence([load_probe_hop(), window, load_priority(VALUE_REG)]);
        self.write_rate_limit(AnswerProbe, 1);
        rules! { self, AnswerProbe;
            is_request.clone(), self.has_signal(DscpSignal::Query), self.set_signal(DscpSignal::NotHere),
                load_sender(), go_to(SendToPeer);
            is_request, self.set_signal(DscpSignal::None), load_sender(), go_to(SendToPeer);
            // A peer without a table routes the packet back unchanged.
            self.has_signal(DscpSignal::Query), drop_packet();
            set_priority(0);
            self.has_signal(DscpSignal::NotHere), set_priority(1);
            is_echo, is_protocol(IPPROTO_TCP), echo, update_set(PROBE_ECHOES_MAP, Some(VALUE_REG));
        }
    }

    fn write_delivery_chains(&mut self) {
        rules! { self, ClearAndServe;
            self.has_any_signal(), self.set_signal(DscpSignal::None);
            go_to(ServeLocally);
        }
        rules! { self, ServeLocally; set_priority(0), accept_packet(); }
    }

    /// A copy passes the hook `output` like a packet of this node. IPVS would send it to a Pod from there, so it has
    /// another destination while it passes IPVS. Its route is fixed by then.
    fn write_ipvs_chains(&mut self) {
        for chain in [BeforeIpvs, AfterIpvs] {
            rules! { self, chain;
                compare_priority(NotEqual, COPY_PRIORITY), accept_packet();
                is_protocol(IPPROTO_TCP), self.invert_destination();
                is_protocol(IPPROTO_UDP), self.invert_destination();
            }
        }
        rules! { self, AfterIpvs; set_priority(0); }
    }

    /// Drops packets beyond what so many peers return.
    fn write_rate_limit(&mut self, chain: Chain, peers: u32) {
        let packets = peers * MAX_RETURNED_PACKETS;
        let bytes = u64::from(peers) * MAX_RETURNED_BYTES;
        rules! { self, chain;
            exceeds_packet_rate(packets), increment(FlowCounter::RateLimited), drop_packet();
            exceeds_byte_rate(bytes, MAX_GRO_PACKET_BYTES), increment(FlowCounter::RateLimited), drop_packet();
        }
    }
}

/// Expressions that depend on the family.
impl ChainWriter<'_> {
    /// Loads the port of the VIP from the packet that an ICMP error quotes: one that a node sent to the client.
    fn load_icmp_port_key(&self, to: Register) -> NftExpr {
        let after_vip = to + self.table.address_registers();
        let (address, protocol, port) = match self.table.family {
            Family::V4 => (20, 17, 28),
            Family::V6 => (16, 14, 48),
        };
        let vip = load_payload(to, Transport, address, self.table.address_type().bytes);
        let protocol = load_payload(after_vip, Transport, protocol, 1);
        sequence([vip, protocol, load_payload(after_vip + 1, Transport, port, 2)])
    }

    /// Loads the key of a flow: the client's address and port, and the port of the VIP.
    fn load_flow_key(&self) -> NftExpr {
        let after_client = KEY_REG + self.table.address_registers();
        let vip_port = self.table.load_vip_port(after_client + 1);
        let client = self.table.load_source(KEY_REG);
        sequence([client, load_source_port(after_client), vip_port])
    }

    /// Loads the port of the VIP from a packet to the client.
    fn load_reply_port_key(&self, to: Register) -> NftExpr {
        let after_vip = to + self.table.address_registers();
        let protocol = load_meta(after_vip, MetaKey::L4Protocol);
        sequence([self.table.load_source(to), protocol, load_source_port(after_vip + 1)])
    }

    /// Loads the key of a flow from a packet to the client.
    fn load_reply_flow_key(&self) -> NftExpr {
        let after_client = KEY_REG + self.table.address_registers();
        let vip_port = self.load_reply_port_key(after_client + 1);
        let client = self.table.load_destination(KEY_REG);
        sequence([client, load_destination_port(after_client), vip_port])
    }

    /// The registers of the client's port and of the number in a key of [`EXPECTED_ACKS_SET`].
    fn ack_key_registers(&self) -> (Register, Register) {
        let after_client = KEY_REG + self.table.address_registers();
        (after_client, after_client + 1)
    }

    /// Loads that key from a packet of the client.
    fn load_ack_key(&self) -> NftExpr {
        let (port, number) = self.ack_key_registers();
        let number = load_payload(number, Transport, TCP_ACK_NUMBER_OFFSET, 4);
        sequence([self.table.load_source(KEY_REG), load_source_port(port), number])
    }

    /// Loads the key of a flow from the packet that an ICMP error quotes.
    fn load_icmp_flow_key(&self) -> NftExpr {
        let after_client = KEY_REG + self.table.address_registers();
        let (address, port) = match self.table.family {
            Family::V4 => (24, 30),
            Family::V6 => (32, 50),
        };
        let client = load_payload(KEY_REG, Transport, address, self.table.address_type().bytes);
        let client_port = load_payload(after_client, Transport, port, 2);
        sequence([client, client_port, self.load_icmp_port_key(after_client + 1)])
    }

    /// Loads the key of a sticky client: its address, and the port of the VIP.
    fn load_client_key(&self) -> NftExpr {
        let vip_port = self.table.load_vip_port(KEY_REG + self.table.address_registers());
        sequence([self.table.load_source(KEY_REG), vip_port])
    }

    /// Works for packets in both directions, also after their translation.
    fn load_client_and_vip(&self) -> NftExpr {
        let vip = load_original_destination(KEY_REG + self.table.address_registers(), self.table.family);
        sequence([load_original_source(KEY_REG, self.table.family), vip])
    }

    fn load_client_and_peer(&self) -> NftExpr {
        let peer = load_priority(KEY_REG + self.table.address_registers());
        sequence([self.table.load_source(KEY_REG), peer])
    }

    /// Matches if the priority is a live peer that has neither sent a receipt for this connection, nor just completed
    /// another one of this client.
    fn is_peer_suspect(&self) -> NftExpr {
        let is_unproven = sequence([self.load_client_and_peer(), is_not_in_set(PROVEN_CLIENTS_SET)]);
        sequence([is_live_peer(), is_unproven, self.lacks_receipt()])
    }

    fn lacks_receipt(&self) -> NftExpr {
        sequence([self.load_flow_key(), is_not_in_set(DELIVERED_FLOWS_SET)])
    }

    /// Loads the key of the packet's slot. The client's port does not count for sticky backends.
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

    /// Sets the priority to the ID of the port's backends. Matches only ports of Services.
    fn load_backends(&self) -> NftExpr {
        lookup_priority(self.table.load_vip_port(KEY_REG), SERVICES_MAP)
    }

    /// Sets the priority to the VIP's previous owner. Matches if there is one that does not seem dead.
    fn load_previous_owner(&self) -> NftExpr {
        let owner = lookup_priority(self.table.load_destination(KEY_REG), PREVIOUS_OWNERS_MAP);
        sequence([owner, is_live_peer()])
    }

    /// Sets the priority to the flow's value in a map. Matches if there is one.
    fn lookup_flow(&self, map: &str) -> NftExpr {
        lookup_priority(self.load_flow_key(), map)
    }

    fn remember_flow(&self, map: &str) -> NftExpr {
        store_priority(self.load_flow_key(), map)
    }

    fn forget_flow(&self, map: &str) -> NftExpr {
        delete_key(self.load_flow_key(), map)
    }

    fn forget_open_flow(&self) -> NftExpr {
        sequence(OPEN_FLOW_MAPS.map(|map| self.forget_flow(map)))
    }

    /// Matches a sampled flow, and lets its client be forwarded again.
    fn end_sample(&self) -> NftExpr {
        let is_sample = sequence([self.load_flow_key(), is_in_set(SAMPLED_FLOWS_SET)]);
        let forget_sample = sequence([self.load_flow_key(), delete_from_set(SAMPLED_FLOWS_SET, None)]);
        let client = self.table.load_source(KEY_REG);
        let uncount_client = sequence([client, delete_from_set(COUNTED_CLIENTS_SET, None)]);
        sequence([is_sample, forget_sample, uncount_client])
    }

    fn remember_client(&self) -> NftExpr {
        store_priority(self.load_client_key(), STICKY_CLIENTS_MAP)
    }

    fn forget_client(&self) -> NftExpr {
        delete_key(self.load_client_key(), STICKY_CLIENTS_MAP)
    }

    fn compare_ttl(&self, op: CmpOp, ttl: u8) -> NftExpr {
        self.table.compare_ttl(SCRATCH_REG, op, ttl)
    }

    /// IPv4's checksum is corrected by words, so there this writes the byte after the TTL too.
    fn set_ttl(&self, ttl: u8) -> NftExpr {
        match self.table.family {
            Family::V4 => self.rewrite_header(8, [0, 0xff], [ttl, 0]),
            Family::V6 => sequence([
                load_constant(SCRATCH_REG, &[ttl]),
                write_ip_header(SCRATCH_REG, Family::V6, 7, 1),
            ]),
        }
    }

    /// Inverts the [`HIDING_BITS`]. A second call restores the address, so the checksum of TCP or UDP needs no change.
    fn invert_destination(&self) -> NftExpr {
        let offset = if self.table.family == Family::V4 { 16 } else { 24 };
        self.rewrite_header(offset, [0xff; 2], HIDING_BITS)
    }

    /// Changes two bytes of the IP header: keeps the bits of `mask`, and then inverts `bits`.
    fn rewrite_header(&self, offset: u32, mask: [u8; 2], bits: [u8; 2]) -> NftExpr {
        let read = load_payload(SCRATCH_REG, Network, offset, 2);
        let write = write_ip_header(SCRATCH_REG, self.table.family, offset, 2);
        sequence([read, bitwise(SCRATCH_REG, &mask, &bits), write])
    }

    fn set_signal(&self, signal: DscpSignal) -> NftExpr {
        match self.table.family {
            Family::V4 => self.rewrite_header(0, [0xff, 0x03], [0, (signal as u8) << 2]),
            Family::V6 => self.rewrite_header(0, [0xf0, 0x3f], ipv6_dscp_bytes(signal as u8)),
        }
    }

    fn has_signal(&self, signal: DscpSignal) -> NftExpr {
        self.has_dscp(signal as u8, 0x3f)
    }

    fn has_any_signal(&self) -> NftExpr {
        self.has_dscp(SIGNAL_BITS_AND_MASK.0, SIGNAL_BITS_AND_MASK.1)
    }

    fn has_dscp(&self, bits: u8, mask: u8) -> NftExpr {
        let load = |offset, length| load_payload(SCRATCH_REG, Network, offset, length);
        let [ipv6_mask, ipv6_bits] = [mask, bits].map(ipv6_dscp_bytes);
        match self.table.family {
            Family::V4 => sequence([load(1, 1), compare_masked([mask << 2], Equal, [bits << 2])]),
            Family::V6 => sequence([load(0, 2), compare_masked(ipv6_mask, Equal, ipv6_bits)]),
        }
    }

    fn has_probe_source(&self) -> NftExpr {
        let address = address_bytes(probe_source(self.table.family));
        sequence([self.table.load_source(KEY_REG), compare(KEY_REG, Equal, &address)])
    }

    fn is_icmp_error(&self) -> NftExpr {
        let (protocol, is_error) = match self.table.family {
            Family::V4 => (IPPROTO_ICMP, compare(SCRATCH_REG, Equal, &[ICMP_DEST_UNREACH])),
            Family::V6 => (IPPROTO_ICMPV6, compare(SCRATCH_REG, AtMost, &[ICMPV6_PKT_TOOBIG])),
        };
        let load_type = load_payload(SCRATCH_REG, Transport, 0, 1);
        sequence([is_protocol(protocol), load_type, is_error])
    }

    /// Matches a datagram of QUIC with a short header, which is not the first one (RFC 9000 section 17.3.1).
    fn is_quic_short_header(&self) -> NftExpr {
        let port = load_destination_port(KEY_REG + self.table.address_registers());
        let is_quic = sequence([self.table.load_destination(KEY_REG), port, is_in_set(QUIC_PORTS_SET)]);
        let first_byte = load_payload(SCRATCH_REG, Transport, 8, 1);
        let is_short = compare_masked([0xc0], Equal, [0x40]);
        sequence([is_protocol(IPPROTO_UDP), is_quic, first_byte, is_short])
    }
}

/// The source of probes, which no client has (RFC 7600, RFC 9780).
pub(super) fn probe_source(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(192, 0, 0, 8).into(),
        Family::V6 => Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 1).into(),
    }
}

fn increment(counter: FlowCounter) -> NftExpr {
    named_counter(counter.into())
}

/// Counts the packet, and sends it to the peer in the priority.
fn forward_to_peer() -> NftExpr {
    sequence([increment(FlowCounter::Forwarded), go_to(SendToPeer)])
}

/// The chains that send a packet to the peer in the priority, each with its verdict.
fn peer_chains() -> [(Chain, NftExpr); 2] {
    [(SendToPeer, drop_packet()), (CopyToPeer, return_to_caller())]
}

/// Marks the copy that `send` makes, and sets the priority to 0.
fn send_copy(send: NftExpr) -> NftExpr {
    sequence([set_priority(COPY_PRIORITY), send, set_priority(0)])
}

/// Loads the key of a probe's hop. It has the link in its acknowledgement number, and the peer in its sequence number.
fn load_probe_hop() -> NftExpr {
    let link = load_payload(KEY_REG, Transport, TCP_ACK_NUMBER_OFFSET, 4);
    sequence([link, load_payload(KEY_REG + 1, Transport, TCP_SEQUENCE_OFFSET, 4)])
}

fn has_tcp_number(offset: u32, number: u32) -> NftExpr {
    has_payload(SCRATCH_REG, Transport, offset, &number.to_ne_bytes())
}

fn load_priority(to: Register) -> NftExpr {
    load_meta(to, MetaKey::Priority)
}

fn set_priority(value: u32) -> NftExpr {
    let load = load_constant(SCRATCH_REG, &value.to_ne_bytes());
    sequence([load, set_meta(MetaKey::Priority, SCRATCH_REG)])
}

/// Looks up the key that these expressions load, and sets the priority to the result. The key stays in its registers.
fn lookup_priority(key: NftExpr, map: &str) -> NftExpr {
    sequence([key, lookup_map(map, VALUE_REG), set_meta(MetaKey::Priority, VALUE_REG)])
}

/// Maps the key to the priority, or restarts its timeout. Matches if the map has room.
fn store_priority(key: NftExpr, map: &str) -> NftExpr {
    sequence([key, load_priority(VALUE_REG), update_set(map, Some(VALUE_REG))])
}

fn delete_key(key: NftExpr, map: &str) -> NftExpr {
    sequence([key, load_priority(VALUE_REG), delete_from_set(map, Some(VALUE_REG))])
}

fn compare_priority(op: CmpOp, value: u32) -> NftExpr {
    let load = load_priority(SCRATCH_REG);
    sequence([load, compare(SCRATCH_REG, op, &value.to_ne_bytes())])
}

/// Matches if the priority has these bits under the mask.
fn has_priority_bits(mask: u32, bits: u32) -> NftExpr {
    let has_bits = compare_masked(mask.to_ne_bytes(), Equal, bits.to_ne_bytes());
    sequence([load_priority(SCRATCH_REG), has_bits])
}

/// Matches if the ID of the backends has any of these bits.
fn has_backends_flag(flags: u32) -> NftExpr {
    let is_set = compare_masked(flags.to_ne_bytes(), NotEqual, [0; 4]);
    sequence([load_priority(SCRATCH_REG), is_set])
}

/// Loads the key of the hop to the peer in the priority, over the link on which the packet arrived.
fn load_hop_key() -> NftExpr {
    sequence([load_meta(KEY_REG, MetaKey::InputInterface), load_priority(KEY_REG + 1)])
}

/// Matches if the priority is a peer that does not seem dead.
fn is_live_peer() -> NftExpr {
    sequence([load_priority(KEY_REG), is_in_set(LIVE_PEERS_SET)])
}

fn lacks_lease() -> NftExpr {
    sequence([load_meta(KEY_REG, MetaKey::EtherType), is_not_in_set(LEASE_SET)])
}

fn is_from_internal_link() -> NftExpr {
    let link = load_meta(KEY_REG, MetaKey::InputInterface);
    sequence([link, is_not_in_set(EXTERNAL_LINKS_SET)])
}

fn load_source_mac() -> NftExpr {
    load_payload(KEY_REG, Link, 6, 6)
}

/// Sets the priority to the peer that sent the packet.
fn load_sender() -> NftExpr {
    lookup_priority(load_source_mac(), PEERS_BY_MAC_MAP)
}

fn is_from_peer() -> NftExpr {
    let is_ethernet = has_meta(SCRATCH_REG, MetaKey::InputInterfaceType, &ARPHRD_ETHER.to_ne_bytes());
    sequence([is_ethernet, load_source_mac(), is_in_set(PEER_MACS_SET)])
}

/// The DSCP in the first two bytes of an IPv6 header.
const fn ipv6_dscp_bytes(code: u8) -> [u8; 2] {
    [code >> 2, (code & 3) << 6]
}
