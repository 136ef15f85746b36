//! The table's entry point, which dispatches each packet according to the state of its flow.

use linux::netfilter::expr::*;
use linux::netfilter::uapi::IPPROTO_UDP;

use super::ChainWriter;
use super::packet::{is_from_internal_link, is_from_peer};
use super::priority::has_priority_bits;
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::chains::Chain::*;
use crate::dsr::sets::{FLOWS_MAP, LAN_LINKS_SET, PENDING_FLOWS_MAP, REPEATED_FLOWS_MAP};

impl ChainWriter<'_> {
    pub(super) fn write_classify_chains(&mut self) {
        self.write_bridged_frame_check(Prerouting);
        rules! { self, Prerouting;
            self.has_probe_source(), go_to(SendProbe);
            self.load_backends(), go_to(Classify);
        }
        self.write_icmp_entry_rule();
        rules! { self, Prerouting; is_tcp_syn_ack(), go_to(RecordPodAnswer); }

        rules! { self, Classify;
            is_from_peer(), go_to(ClassifyFromPeer);
            self.has_any_signal(), jump(ClearStrayMessage);
            has_ct_state(CT_ESTABLISHED | CT_RELATED | CT_UNTRACKED), go_to(AcceptTracked);
        }
        self.write_ttl_checks(Classify);
        rules! { self, Classify;
            is_tcp_without_syn(), go_to(ContinueFlow);
            // QUIC's header shows whether a datagram is from the middle of a flow. For other UDP protocols, only the
            // flow table can tell.
            self.is_quic_short_header(), has_priority_bits(BackendsId::REMOTE_ONLY_FLAG, 0), go_to(ContinueFlow);
            is_protocol(IPPROTO_UDP), go_to(ClassifyDatagram);
            // Only SYNs are left.
            has_ct_state(CT_INVALID), go_to(ServeLocally);
            is_ct_confirmed(), self.release_held_flow(), go_to(AssignPeer);
            jump(CheckNewFlow);
            jump(CheckStoppedSyn);
            self.lookup_flow(PENDING_FLOWS_MAP), go_to(ResendSyn);
            self.lookup_flow(REPEATED_FLOWS_MAP), go_to(HandleThirdSyn);
            go_to(BeginFlow);
        }

        // Pods' flows arrive on internal links, and aren't forwarded. A client on a second NIC is forwarded only if
        // kube-proxy would drop it here.
        rules! { self, CheckNewFlow;
            is_ct_confirmed(), go_to(ServeLocally);
            has_priority_bits(BackendsId::REMOTE_ONLY_FLAG, 0), is_from_internal_link(), go_to(ServeLocally);
            load_meta(KEY_REG, MetaKey::InputInterface), is_not_in_set(LAN_LINKS_SET), go_to(ServeLocally);
        }
    }

    /// Rewrites the `prerouting` chain for an uninstall, so that new flows pass untouched. Open flows are still
    /// forwarded, and peers' messages are still handled.
    pub(in crate::dsr) fn write_uninstalled_chain(&mut self) {
        self.table.flush_rules(self.batch, Some(Prerouting.as_ref()));
        self.table.flush_rules(self.batch, Some(HideRejection.as_ref()));
        self.write_bridged_frame_check(Prerouting);
        rules! { self, Prerouting;
            self.has_probe_source(), go_to(SendProbe);
            is_tcp_without_syn(), self.load_backends(), go_to(Classify);
            self.has_any_signal(), is_from_peer(), self.load_backends(), go_to(Classify);
            is_protocol(IPPROTO_UDP), self.lookup_flow(FLOWS_MAP), self.load_backends(), go_to(Classify);
            self.load_backends(), go_to(ServeLocally);
        }
        self.write_icmp_entry_rule();
    }
}
