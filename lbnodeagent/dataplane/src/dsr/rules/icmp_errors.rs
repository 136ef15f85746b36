//! Relays each ICMP error to the node that serves the affected flow.

use crds::Family;
use linux::netfilter::expr::CmpOp::{AtMost, Equal};
use linux::netfilter::expr::PacketHeader::Transport;
use linux::netfilter::expr::*;
use linux::netfilter::uapi::{IPPROTO_ICMP, IPPROTO_ICMPV6};

use super::messages::{DscpSignal, PEER_RATE_FACTOR};
use super::packet::{is_from_peer, load_sender};
use super::priority::{lookup_priority, set_priority};
use super::ttl::MIN_TTL;
use super::{ChainWriter, increment};
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::sets::*;

/// Only two kinds of ICMP error are relayed: "destination unreachable", which includes IPv4's "fragmentation needed",
/// and IPv6's "packet too big".
const ICMP_DEST_UNREACH: u8 = 3;
const ICMPV6_PKT_TOOBIG: u8 = 2;

impl ChainWriter<'_> {
    pub(super) fn write_icmp_entry_rule(&mut self) {
        rules! { self, Prerouting; self.load_icmp_error_backends(), go_to(ForwardIcmpError); }
    }

    /// Matches an ICMP error about a Service port, and sets the priority to the ID of that port's backends.
    pub(super) fn load_icmp_error_backends(&self) -> NftExpr {
        let load_backends = lookup_priority(self.load_icmp_port_key(KEY_REG), SERVICES_MAP);
        sequence([self.is_icmp_error(), load_backends])
    }

    /// Writes the chains that send an ICMP error to the peer that serves the quoted flow. If no peer is recorded for
    /// the flow, a copy of the error is offered to each peer in turn, until it reaches the peer that tracks the flow.
    pub(super) fn write_icmp_error_chains(&mut self) {
        rules! { self, ForwardIcmpError;
            self.compare_ttl(AtMost, MIN_TTL), go_to(ClearAndServe);
            is_from_peer(), go_to(RelayIcmpError);
            self.has_any_signal(), jump(ClearStrayMessage);
            self.skip_raisable_ttls();
            self.load_icmp_flow_key(), is_in_set(CONTESTED_FLOWS_SET),
                lookup_priority(self.load_icmp_flow_key(), FLOWS_MAP), increment(FlowCounter::Forwarded),
                jump(SendToPeer);
            has_ct_state(CT_RELATED | CT_UNTRACKED), go_to(ServeLocally);
            lookup_priority(self.load_icmp_flow_key(), FLOWS_MAP), increment(FlowCounter::Forwarded), jump(SendToPeer);
        }
        for load_next in self.next_peer_lookups() {
            rules! { self, ForwardIcmpError; set_priority(0), load_next, go_to(BeginIcmpRelay); }
        }
        rules! { self, ForwardIcmpError; go_to(ServeLocally); }

        // If this node doesn't have the VIP, drop the original error after copying it. Otherwise the kernel would route
        // the error to another node, which would copy it again. A bridge can pass the error on even if the VIP is
        // local, so the original also gets a TTL that no node forwards.
        rules! { self, BeginIcmpRelay;
            self.raise_ttl_once();
            increment(FlowCounter::Queried), jump(CopyToPeer);
            is_local_destination(), self.set_ttl(MIN_TTL), go_to(ServeLocally);
            drop_packet();
        }

        self.write_rate_limit(RelayIcmpError, PEER_RATE_FACTOR);
        rules! { self, RelayIcmpError; has_ct_state(CT_RELATED), go_to(ClearAndServe); }
        for load_next in self.next_peer_lookups() {
            rules! { self, RelayIcmpError;
                self.has_signal(DscpSignal::Return), load_sender(), load_next, go_to(ContinueIcmpRelay);
            }
        }
        rules! { self, RelayIcmpError;
            self.has_any_signal(), drop_packet();
            go_to(ReturnToSender);
        }

        rules! { self, ContinueIcmpRelay;
            self.skip_raisable_ttls();
            jump(RefundHop);
            self.set_signal(DscpSignal::None), go_to(SendToPeer);
        }
    }

    /// Loads the VIP from the packet that an ICMP error quotes. That packet was a reply to the client, so the VIP is
    /// its source.
    pub(super) fn load_icmp_vip(&self, to: Register) -> NftExpr {
        let offset = if self.table.family == Family::V4 { 20 } else { 16 };
        load_payload(to, Transport, offset, self.table.address_type().bytes)
    }

    /// Loads the VIP, the protocol and the VIP's port from the quoted packet.
    pub(super) fn load_icmp_port_key(&self, to: Register) -> NftExpr {
        let after_vip = to + self.table.address_registers();
        let (protocol, port) = match self.table.family {
            Family::V4 => (17, 28),
            Family::V6 => (14, 48),
        };
        let protocol = load_payload(after_vip, Transport, protocol, 1);
        let port = load_payload(after_vip + 1, Transport, port, 2);
        sequence([self.load_icmp_vip(to), protocol, port])
    }

    /// Loads the client's IP and port from the quoted packet, as the start of a key.
    pub(super) fn load_icmp_client(&self) -> NftExpr {
        let (address, port) = match self.table.family {
            Family::V4 => (24, 30),
            Family::V6 => (32, 50),
        };
        let client = load_payload(KEY_REG, Transport, address, self.table.address_type().bytes);
        let client_port = load_payload(KEY_REG + self.table.address_registers(), Transport, port, 2);
        sequence([client, client_port])
    }

    /// Loads the flow's key from the quoted packet.
    pub(super) fn load_icmp_flow_key(&self) -> NftExpr {
        let vip_port = self.load_icmp_port_key(KEY_REG + self.table.address_registers() + 1);
        sequence([self.load_icmp_client(), vip_port])
    }

    pub(super) fn icmp_protocol(&self) -> u8 {
        match self.table.family {
            Family::V4 => IPPROTO_ICMP,
            Family::V6 => IPPROTO_ICMPV6,
        }
    }

    fn is_icmp_error(&self) -> NftExpr {
        let is_error = match self.table.family {
            Family::V4 => compare(SCRATCH_REG, Equal, &[ICMP_DEST_UNREACH]),
            Family::V6 => compare(SCRATCH_REG, AtMost, &[ICMPV6_PKT_TOOBIG]),
        };
        let load_type = load_payload(SCRATCH_REG, Transport, 0, 1);
        sequence([is_protocol(self.icmp_protocol()), load_type, is_error])
    }
}
