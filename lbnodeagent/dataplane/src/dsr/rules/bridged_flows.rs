//! Tracks the flows that cross a bridge on this node between a client and a peer, so that a stateful firewall lets the
//! replies reach a guest.
//!
//! The rules can't tell a guest's frame from a client's frame that the switch has flooded, so they must serve neither.
//! These flows are therefore exempt from NAT, and are tracked in a conntrack zone of their own. In the default zone,
//! they would pass for this node's connections once it takes over the VIP or gets a flow query.
//!
//! With DSR, only one direction of a flow may cross the bridge. [`super::bridged_frames`] therefore lets the packets
//! that conntrack finds invalid pass as untracked.

use linux::netfilter::expr::CmpOp::Equal;
use linux::netfilter::expr::*;

use super::ChainWriter;
use super::packet::load_destination_mac;
use super::priority::{compare_priority, has_backends_flag, set_priority};
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::chains::Chain::*;
use crate::dsr::sets::{BRIDGED_CLIENTS_SET, PEER_MACS_SET};

/// Far from the zones of Open vSwitch's users, which count from either end of the range.
pub(super) const BRIDGED_ZONE: u16 = 0x5050;

impl ChainWriter<'_> {
    pub(in crate::dsr) fn write_bridged_flow_chains(&mut self) {
        // A packet is still invalid before conntrack, unless an earlier rule has untracked it or chosen its zone.
        let is_undecided = || has_ct_state(CT_INVALID);
        let track = || sequence([set_ct_zone(BRIDGED_ZONE), go_to(ServeLocally)]);
        rules! { self, TrackBridgedFrame;
            is_undecided(), self.is_reply_to_bridged_client(), track();
            is_undecided(), load_destination_mac(), is_in_set(PEER_MACS_SET), self.is_from_client(),
                self.load_backends(), jump(TrackBridgedRequest);
        }

        let is_filtered = has_backends_flag(BackendsId::REMOTE_ONLY_FLAG | BackendsId::RESTRICTED_FLAG);
        rules! { self, TrackBridgedRequest;
            // kube-proxy drops the new flows that it hasn't translated if the Service has source ranges, or has the
            // Local policy and no Pod on this node. It lets untracked packets pass.
            is_filtered, self.forget_bridged_client(), set_priority(0), return_to_caller();
            compare_priority(Equal, BackendsId::OVER_LIMIT.0), self.forget_bridged_client(), return_to_caller();
            // The open connections that a switch floods in a failover stay untracked.
            is_tcp_without_syn(), self.load_client_key(), is_not_in_set(BRIDGED_CLIENTS_SET), set_priority(0),
                return_to_caller();
            self.load_client_key(), update_set(BRIDGED_CLIENTS_SET, None), track();
            set_priority(0);
        }

        let family = self.table.family;
        rules! { self, KeepBridgedDestination;
            is_in_ct_zone(BRIDGED_ZONE), self.table.load_destination(KEY_REG), dnat_to_address(family, KEY_REG);
        }
        rules! { self, KeepBridgedSource;
            is_in_ct_zone(BRIDGED_ZONE), self.table.load_source(KEY_REG), snat_to_address(family, KEY_REG);
        }
        rules! { self, AcceptBridgedFlow; is_in_ct_zone(BRIDGED_ZONE), accept_packet(); }
    }

    pub(super) fn is_reply_to_bridged_client(&self) -> NftExpr {
        let vip_port = self.load_reply_port_key(KEY_REG + self.table.address_registers());
        sequence([
            self.table.load_destination(KEY_REG),
            vip_port,
            is_in_set(BRIDGED_CLIENTS_SET),
        ])
    }

    pub(super) fn forget_bridged_client(&self) -> NftExpr {
        sequence([self.load_client_key(), delete_from_set(BRIDGED_CLIENTS_SET, None)])
    }
}
