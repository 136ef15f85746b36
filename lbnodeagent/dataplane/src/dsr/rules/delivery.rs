//! The last stage: a packet goes to a peer, to a local Pod, or to kube-proxy.

use std::collections::BTreeSet;

use crds::Family;
use linux::netfilter::expr::CmpOp::{Equal, NotEqual};
use linux::netfilter::expr::PacketHeader::Transport;
use linux::netfilter::expr::*;
use linux::netfilter::table::address_bytes;
use linux::netfilter::uapi::{IPPROTO_TCP, IPPROTO_UDP};

use super::lease::lacks_lease;
use super::messages::DscpSignal;
use super::packet::{TCP_ACK_NUMBER_OFFSET, TCP_SEQUENCE_OFFSET};
use super::priority::{
    ANY_POD_PRIORITY, COPY_PRIORITY, RETURNABLE_PRIORITY, compare_priority, load_hop_key, load_priority, set_priority,
};
use super::probes::load_probe_hop;
use super::{ChainWriter, increment};
use crate::dsr::chains::Chain;
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::peers::{DsrNodes, DsrPeer};
use crate::dsr::sets::*;
use crate::dsr::tunnel::TunnelPaths;

/// The leading bits of the destination IP that are inverted so that IPVS ignores a forwarded packet.
const HIDING_BITS: [u8; 2] = [0xf0, 0];

impl ChainWriter<'_> {
    /// Writes the chain that DNATs new, locally served connections to Pods on this node. Ports with the same number of
    /// local Pods share a rule, and `counts` lists the numbers in use. If kube-proxy's masquerade `mark` is unknown, no
    /// DNAT rules are written.
    pub(in crate::dsr) fn write_local_pods_chain(&mut self, counts: &BTreeSet<usize>, mark: Option<u32>) {
        self.table.flush_rules(self.batch, Some(DnatToLocalPod.as_ref()));
        rules! { self, DnatToLocalPod; compare_priority(Equal, ANY_POD_PRIORITY), set_priority(0), accept_packet(); }
        rules! { self, DnatToLocalPod; lacks_lease(), accept_packet(); }
        for (count, mark) in counts.iter().filter_map(|count| Some((*count, mark?))) {
            let to_pod = self.table.dnat_to_pod(LOCAL_PODS_MAP, count, mark);
            let load_link = load_meta(KEY_REG, MetaKey::InputInterface);
            rules! { self, DnatToLocalPod; load_link, is_in_set(EXTERNAL_LINKS_SET), to_pod; }
        }
    }

    /// Writes the chain that returns a new flow to the peer that forwarded it, if this node has found no Pod for the
    /// flow. This node's kube-proxy may lag behind the peer's, and would then reject the flow.
    pub(in crate::dsr) fn write_untranslated_chain(&mut self, proxy_uses_nat: bool) {
        self.table.flush_rules(self.batch, Some(ReturnUntranslated.as_ref()));
        if proxy_uses_nat {
            rules! { self, ReturnUntranslated;
                compare_priority(Equal, RETURNABLE_PRIORITY), self.load_backends(), go_to(ReturnToSender);
            }
        }
    }

    /// Writes the chains that send packets to peers with nftables' `dup` statement. A packet leaves over the link on
    /// which it arrived, provided that the peer is on that link.
    pub(in crate::dsr) fn write_dup_chains(&mut self) {
        self.reset_copy_chains();
        let send = || send_copy(duplicate_to(VALUE_REG));
        rules! { self, CopyProbe; load_probe_hop(), lookup_map(HOP_ADDRESSES_MAP, VALUE_REG), send(); }
        for (chain, verdict) in peer_chains() {
            rules! { self, chain;
                load_hop_key(), lookup_map(HOP_ADDRESSES_MAP, VALUE_REG), send(), verdict.clone();
                load_priority(KEY_REG), lookup_map(PEER_ADDRESSES_MAP, VALUE_REG), send(), verdict;
            }
        }
    }

    /// Like [`Self::write_dup_chains`], but uses the `TEE` target because the kernel lacks `dup`. This takes a separate
    /// rule for every peer address.
    pub(in crate::dsr) fn write_tee_chains(&mut self, nodes: &DsrNodes, tunnel: Option<&TunnelPaths>) {
        self.reset_copy_chains();
        if let Some(tunnel) = tunnel {
            self.write_tunnel_tee_rules(&nodes.peers, tunnel);
        }
        for peer in &nodes.peers {
            // The fallback address matches packets from any link, so its rule comes last.
            let fallback = nodes.fallback_address(peer, self.table.family);
            let mut hops: Vec<_> = peer.link_addresses(self.table.family).collect();
            hops.sort_by_key(|(_, address)| Some(*address) == fallback);

            for (link, address) in hops {
                let send = || send_copy(tee_to(&address_bytes(address)));
                rules! { self, CopyProbe;
                    has_tcp_number(TCP_SEQUENCE_OFFSET, peer.number), has_tcp_number(TCP_ACK_NUMBER_OFFSET, link),
                        send();
                }

                let is_on_link = (Some(address) != fallback)
                    .then(|| has_meta(KEY_REG, MetaKey::InputInterface, &link.to_ne_bytes()));
                let is_hop = sequence([compare_priority(Equal, peer.number), sequence(is_on_link)]);
                for (chain, verdict) in peer_chains() {
                    rules! { self, chain; is_hop.clone(), send(), verdict; }
                }
            }
        }
    }

    /// A peer in this node's subnets is reached through the tunnel only by the packets that came from there.
    fn write_tunnel_tee_rules(&mut self, near: &[DsrPeer], tunnel: &TunnelPaths) {
        let (family, link) = (self.table.family, tunnel.link.unwrap_or_default());
        for peer in &tunnel.peers {
            let send = || send_copy(tee_to(&address_bytes(peer.next_hop(family))));
            rules! { self, CopyProbe;
                has_tcp_number(TCP_SEQUENCE_OFFSET, peer.number), has_tcp_number(TCP_ACK_NUMBER_OFFSET, link), send();
            }

            let is_near = |it: &DsrPeer| it.number == peer.number && it.link_addresses(family).next().is_some();
            let is_on_link = sequence(near.iter().any(is_near).then(|| is_from_link(link)));
            for (chain, verdict) in peer_chains() {
                rules! { self, chain; compare_priority(Equal, peer.number), is_on_link.clone(), send(), verdict; }
            }
        }
    }

    /// Flushes the chains that send packets to peers, and restores the rate limit checks that must precede their new
    /// rules.
    fn reset_copy_chains(&mut self) {
        for chain in [CopyProbe, SendToPeer, CopyToPeer] {
            self.table.flush_rules(self.batch, Some(chain.as_ref()));
        }
        rules! { self, CopyProbe; jump(SpendProbeBudget); }
        self.write_budget_check(SendToPeer);
        self.write_budget_check(CopyToPeer);
    }

    pub(super) fn write_delivery_chains(&mut self) {
        rules! { self, ClearAndServe;
            // kube-proxy doesn't DNAT a packet that conntrack finds invalid, such as a late FIN. If this node doesn't
            // have the VIP, it would route the packet back to the node that forwarded it, which would query its peers
            // again.
            has_ct_state(CT_INVALID), is_remote_destination(), drop_packet();
            self.has_any_signal(), self.set_signal(DscpSignal::None);
            go_to(ServeLocally);
        }
        rules! { self, ServeLocally; set_priority(0), accept_packet(); }
    }

    /// Writes the chains that hide forwarded packets from IPVS. A packet is forwarded by sending a copy, which passes
    /// the `output` hook like a locally generated packet. IPVS would redirect the copy to a Pod there, so these chains
    /// change its destination IP before IPVS and restore it afterwards. The copy has already been routed at that point.
    pub(super) fn write_ipvs_chains(&mut self) {
        for chain in [BeforeIpvs, AfterIpvs] {
            rules! { self, chain;
                compare_priority(NotEqual, COPY_PRIORITY), accept_packet();
                is_protocol(IPPROTO_TCP), self.invert_destination();
                is_protocol(IPPROTO_UDP), self.invert_destination();
            }
        }
        rules! { self, AfterIpvs;
            // Limit the copy's TTL, because the original packet is also delivered on this node. This is the first chain
            // that can change the copy without changing the original.
            self.has_signal(DscpSignal::Here), self.limit_to_one_hop();
        }
    }

    /// Writes the last check of a copy, which must be the first rule of the `postrouting` chain. The copy's route is
    /// only final there, because a firewall that marks the copy makes the kernel route it to the VIP instead.
    pub(super) fn write_copy_check(&mut self) {
        rules! { self, Postrouting; compare_priority(Equal, COPY_PRIORITY), has_ct_state(CT_UNTRACKED), jump(CheckCopy); }

        // If the peer's address has become local, the copy would come back over the loopback interface and be copied
        // again.
        rules! { self, CheckCopy;
            is_to_link(LOOPBACK_IFINDEX), drop_packet();
            set_priority(0);
        }
    }

    /// Inverts the [`HIDING_BITS`] of the destination IP. A second call restores the address, so the TCP or UDP
    /// checksum needs no update.
    pub(super) fn invert_destination(&self) -> NftExpr {
        let offset = if self.table.family == Family::V4 { 16 } else { 24 };
        self.rewrite_header(offset, [0xff; 2], HIDING_BITS)
    }
}

/// Counts the packet as forwarded, and sends it to the peer whose number is in the priority field.
pub(super) fn forward_to_peer() -> NftExpr {
    sequence([increment(FlowCounter::Forwarded), go_to(SendToPeer)])
}

/// The two chains that send a copy of a packet to a peer, each with its verdict for the original packet.
fn peer_chains() -> [(Chain, NftExpr); 2] {
    [(SendToPeer, drop_packet()), (CopyToPeer, return_to_caller())]
}

/// Runs `send` with the priority set to [`COPY_PRIORITY`], so that the copy inherits that value. Then resets the
/// original packet's priority to 0.
fn send_copy(send: NftExpr) -> NftExpr {
    sequence([set_priority(COPY_PRIORITY), send, set_priority(0)])
}

fn has_tcp_number(offset: u32, number: u32) -> NftExpr {
    has_payload(SCRATCH_REG, Transport, offset, &number.to_ne_bytes())
}
