//! The rules for the agent's two kinds of probe. One tests the path to a peer, and the other tests this node's
//! firewall.

use linux::netfilter::expr::CmpOp::Equal;
use linux::netfilter::expr::PacketHeader::Transport;
use linux::netfilter::expr::*;
use linux::netfilter::table::address_bytes;
use linux::netfilter::uapi::IPPROTO_TCP;

use super::messages::DscpSignal;
use super::packet::{TCP_ACK_NUMBER_OFFSET, TCP_SEQUENCE_OFFSET, is_from_peer, load_sender};
use super::priority::{load_priority, set_priority};
use super::{ChainWriter, PROBE_TTL, increment, probe_source};
use crate::dsr::chains::Chain::*;
use crate::dsr::counters::FlowCounter;
use crate::dsr::sets::{EXTERNAL_LINKS_SET, PROBE_ECHOES_MAP, VIPS_SET};

impl ChainWriter<'_> {
    /// Writes the rules that count packets before and after the node's firewall. A probe's TCP sequence number normally
    /// names a peer, and is 0 for a firewall probe.
    pub(super) fn write_firewall_chains(&mut self) {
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

    /// Writes the chains that send this node's probes, echo the peers' probes, and record the echoes that come back.
    /// The TTL distinguishes probes from echoes, because a switch may have rewritten the DSCP.
    pub(super) fn write_probe_chains(&mut self) {
        let is_from_agent = sequence([is_from_link(LOOPBACK_IFINDEX), self.compare_ttl(Equal, PROBE_TTL)]);
        rules! { self, SendProbe;
            is_from_agent, is_protocol(IPPROTO_TCP), self.set_signal(DscpSignal::Query), jump(CopyProbe);
            is_from_peer(), is_protocol(IPPROTO_TCP), jump(AnswerProbe);
            drop_packet();
        }

        let is_request = self.compare_ttl(Equal, PROBE_TTL - 1);
        let is_echo = self.compare_ttl(Equal, PROBE_TTL - 2);
        let window = load_payload(KEY_REG + 2, Transport, 14, 2);
        let echo = sequence([load_probe_hop(), window, load_priority(VALUE_REG)]);
        self.write_rate_limit(AnswerProbe, 1);
        rules! { self, AnswerProbe;
            is_request.clone(), jump(SpendProbeBudget);
            is_request.clone(), self.has_signal(DscpSignal::Query), self.set_signal(DscpSignal::NotHere),
                load_sender(), go_to(SendToPeer);
            is_request, self.set_signal(DscpSignal::None), load_sender(), go_to(SendToPeer);
            // A peer without a DSR table routes the probe back with its DSCP unchanged, which doesn't count as an echo.
            self.has_signal(DscpSignal::Query), drop_packet();
            set_priority(0);
            self.has_signal(DscpSignal::NotHere), set_priority(1);
            is_echo, is_protocol(IPPROTO_TCP), echo, update_set(PROBE_ECHOES_MAP, Some(VALUE_REG));
        }
    }

    pub(super) fn has_probe_source(&self) -> NftExpr {
        let address = address_bytes(probe_source(self.table.family));
        sequence([self.table.load_source(KEY_REG), compare(KEY_REG, Equal, &address)])
    }
}

/// Loads the link and the peer that a probe tests. The probe carries the link's index in its TCP acknowledgement
/// number, and the peer's number in its sequence number.
pub(super) fn load_probe_hop() -> NftExpr {
    let link = load_payload(KEY_REG, Transport, TCP_ACK_NUMBER_OFFSET, 4);
    sequence([link, load_payload(KEY_REG + 1, Transport, TCP_SEQUENCE_OFFSET, 4)])
}
