//! Handles frames that only cross a bridge on this node, on their way to another host.
//!
//! `br_netfilter` passes bridged frames to the IP hooks, and labels them as addressed to this host. That matters when a
//! node dies, because the switch then floods the frames that are addressed to it. Every node with a bridge would reply
//! to a flooded flow query, and each reply would trigger another query. A node with a second bridged NIC on the LAN
//! would also forward its own flooded frames again.

use linux::netfilter::expr::*;

use super::ChainWriter;
use super::lease::lacks_lease;
use super::packet::{load_destination_mac, load_source_mac};
use crate::dsr::chains::Chain;
use crate::dsr::chains::Chain::*;
use crate::dsr::sets::{BRIDGES_SET, LOCAL_MACS_SET, PEER_MACS_SET, SOURCE_MACS_SET};

impl ChainWriter<'_> {
    /// Writes the rule that keeps other hosts' frames out of a base chain when they are only crossing a local bridge. It
    /// must precede all rules that forward or answer packets.
    pub(super) fn write_bridged_frame_check(&mut self, chain: Chain) {
        rules! { self, chain; is_bridged_frame(), jump(CheckBridgedFrame); }
    }

    pub(super) fn write_bridged_frame_chains(&mut self) {
        let is_not_for_peer = sequence([load_destination_mac(), is_not_in_set(PEER_MACS_SET)]);
        rules! { self, CheckBridgedFrame;
            // Conntrack has already seen this reply. If it has found the reply invalid, it counts as untracked instead.
            self.is_reply_to_bridged_client(), skip_conntrack(), accept_packet();
            // A guest behind the bridge, such as a VM, sends packets for routed VIPs to a router. They are handled
            // normally. A DSR message is never a guest's packet: it comes from a node, even if that node isn't a peer.
            is_not_for_peer.clone(), self.is_from_client(), return_to_caller();
            // The bridge's MAC address is unknown if no agent is running, or if the agent hasn't seen the bridge yet. A
            // frame then counts as addressed to another host only if its destination is a peer's MAC address.
            is_not_for_peer.clone(), lacks_lease(), return_to_caller();
            is_not_for_peer, load_meta(KEY_REG, MetaKey::InputInterface), is_not_in_set(BRIDGES_SET),
                return_to_caller();
            // Only the probes from this node's peers may cross the bridge untracked. Another cluster's probes must
            // fail, because this node may drop that cluster's DSR packets as invalid.
            self.has_probe_source(), load_source_mac(), is_in_set(PEER_MACS_SET), go_to(PassBridgedFrame);
            self.load_backends(), go_to(PassBridgedFrame);
            self.load_icmp_error_backends(), go_to(PassBridgedFrame);
        }

        // The bridge still delivers the frame to its guests. The destination may in fact be a new MAC address on this
        // node that the agent hasn't recorded yet. Marking the packet as meant for another host makes the kernel drop
        // it in that case, instead of resetting its connection. A packet of a bridged flow stays tracked, unless
        // conntrack has found it invalid.
        rules! { self, PassBridgedFrame; skip_conntrack(), mark_for_other_host(), go_to(ServeLocally); }
    }

    /// Matches a frame that is no DSR message, and comes from neither this node nor a peer.
    pub(super) fn is_from_client(&self) -> NftExpr {
        let is_from_no_node = [PEER_MACS_SET, SOURCE_MACS_SET].map(is_not_in_set);
        sequence([self.lacks_signal(), load_source_mac(), sequence(is_from_no_node)])
    }
}

/// Matches a frame that has arrived on a bridge, and is not addressed to one of this node's known MAC addresses.
pub(super) fn is_bridged_frame() -> NftExpr {
    sequence([is_from_bridge(), load_destination_mac(), is_not_in_set(LOCAL_MACS_SET)])
}
