//! Handles frames from peers that only cross a bridge on this node, on their way to another host.
//!
//! `br_netfilter` passes bridged frames to the IP hooks, and labels them as addressed to this host. That matters when a
//! node dies, because the switch then floods the frames that are addressed to it. Every node with a bridge would reply
//! to a flooded flow query, and each reply would trigger another query.

use super::ChainWriter;
use super::lease::lacks_lease;
use super::packet::{load_destination_mac, load_source_mac};
use crate::dataplane::forwarding::chains::Chain::{self, *};
use crate::dataplane::forwarding::sets::{BRIDGES_SET, LOCAL_MACS_SET, PEER_MACS_SET};
use crate::dataplane::netfilter::expr::*;

impl ChainWriter<'_> {
    /// Writes the rule that keeps peers' frames out of a base chain when they are only crossing a local bridge. It must
    /// be the chain's first rule.
    pub(super) fn write_bridged_frame_check(&mut self, chain: Chain) {
        rules! { self, chain; is_bridged_frame(), jump(CheckBridgedFrame); }
    }

    pub(super) fn write_bridged_frame_chains(&mut self) {
        rules! { self, CheckBridgedFrame;
            // Packets from guests behind the bridge, such as VMs, are handled normally. A DSR message is never a
            // guest's packet: it comes from a node, even if that node isn't a peer.
            self.lacks_signal(), load_source_mac(), is_not_in_set(PEER_MACS_SET), return_to_caller();
            // While no agent is running, the bridge's MAC address may change unnoticed. A frame then counts as
            // addressed to another host only if its destination is a peer's MAC address.
            lacks_lease(), load_destination_mac(), is_not_in_set(PEER_MACS_SET), return_to_caller();
            // Only the probes from this node's peers may cross the bridge untracked. Another cluster's probes must
            // fail, because this node may drop that cluster's DSR packets as invalid.
            self.has_probe_source(), load_source_mac(), is_in_set(PEER_MACS_SET), go_to(PassBridgedFrame);
            self.load_backends(), go_to(PassBridgedFrame);
            self.load_icmp_error_backends(), go_to(PassBridgedFrame);
        }

        // The bridge still delivers the frame to its guests. The destination may in fact be a new MAC address on this
        // node that the agent hasn't recorded yet. Marking the packet as meant for another host makes the kernel drop
        // it in that case, instead of resetting its connection.
        rules! { self, PassBridgedFrame; skip_conntrack(), mark_for_other_host(), go_to(ServeLocally); }
    }
}

/// Matches a frame that has arrived on a bridge, and is not addressed to this node.
pub(super) fn is_bridged_frame() -> NftExpr {
    let is_on_bridge = sequence([load_meta(KEY_REG, MetaKey::InputInterface), is_in_set(BRIDGES_SET)]);
    sequence([is_on_bridge, load_destination_mac(), is_not_in_set(LOCAL_MACS_SET)])
}
