//! ICMP errors, which must reach the node that serves their flow.

use crds::Family;

use super::messages::{DscpSignal, PEER_RATE_FACTOR};
use super::packet::{is_from_peer, load_sender};
use super::priority::{load_priority, lookup_priority, set_priority};
use super::ttl::MIN_TTL;
use super::{ChainWriter, increment};
use crate::dataplane::forwarding::chains::Chain::*;
use crate::dataplane::forwarding::counters::FlowCounter;
use crate::dataplane::forwarding::sets::*;
use crate::dataplane::netfilter::expr::CmpOp::{AtMost, Equal};
use crate::dataplane::netfilter::expr::PacketHeader::Transport;
use crate::dataplane::netfilter::expr::*;
use crate::dataplane::netfilter::uapi::{IPPROTO_ICMP, IPPROTO_ICMPV6};

/// The ICMP errors that are passed on: "destination unreachable", which with IPv4 includes "fragmentation needed", and
/// with IPv6 also "packet too big".
const ICMP_DEST_UNREACH: u8 = 3;
const ICMPV6_PKT_TOOBIG: u8 = 2;

impl ChainWriter<'_> {
    pub(super) fn write_icmp_entry_rule(&mut self) {
        rules! { self, Prerouting;
            self.is_icmp_error(), lookup_priority(self.load_icmp_port_key(KEY_REG), SERVICES_MAP),
                go_to(ForwardIcmpError);
        }
    }

    /// ICMP errors go to the remembered peer of the flow that they are about. Otherwise a copy passes all peers until
    /// one tracks the flow.
    pub(super) fn write_icmp_error_chains(&mut self) {
        let to_first_peer = sequence([set_priority(0), lookup_priority(load_priority(KEY_REG), NEXT_PEER_MAP)]);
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
            to_first_peer, go_to(BeginIcmpRelay);
            go_to(ServeLocally);
        }

        // A node without the VIP would route the original, and its next receiver would copy it again.
        rules! { self, BeginIcmpRelay;
            self.raise_ttl_once();
            increment(FlowCounter::Queried), jump(CopyToPeer);
            is_local_destination(), go_to(ServeLocally);
            drop_packet();
        }

        self.write_rate_limit(RelayIcmpError, PEER_RATE_FACTOR);
        rules! { self, RelayIcmpError;
            has_ct_state(CT_RELATED), go_to(ClearAndServe);
            self.has_signal(DscpSignal::Return), load_sender(), lookup_priority(load_priority(KEY_REG), NEXT_PEER_MAP),
                go_to(ContinueIcmpRelay);
            self.has_any_signal(), drop_packet();
            go_to(ReturnToSender);
        }

        rules! { self, ContinueIcmpRelay;
            self.skip_raisable_ttls();
            jump(RefundHop);
            self.set_signal(DscpSignal::None), go_to(SendToPeer);
        }
    }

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

    fn is_icmp_error(&self) -> NftExpr {
        let (protocol, is_error) = match self.table.family {
            Family::V4 => (IPPROTO_ICMP, compare(SCRATCH_REG, Equal, &[ICMP_DEST_UNREACH])),
            Family::V6 => (IPPROTO_ICMPV6, compare(SCRATCH_REG, AtMost, &[ICMPV6_PKT_TOOBIG])),
        };
        let load_type = load_payload(SCRATCH_REG, Transport, 0, 1);
        sequence([is_protocol(protocol), load_type, is_error])
    }
}
