//! Expressions that read and change the state of flows and clients.

use linux::netfilter::expr::*;

use super::ChainWriter;
use super::priority::{delete_key, load_priority, lookup_priority, store_priority};
use crate::dsr::sets::*;

/// The maps that record a flow's peer once the handshake is complete.
pub(super) const OPEN_FLOW_MAPS: [&str; 2] = [FLOWS_MAP, CLOSING_FLOWS_MAP];

impl ChainWriter<'_> {
    /// Loads a flow's key: the client's IP and port, the VIP, the protocol and the VIP's port.
    pub(super) fn load_flow_key(&self) -> NftExpr {
        let after_client = KEY_REG + self.table.address_registers();
        let vip_port = self.table.load_vip_port(after_client + 1);
        let client = self.table.load_source(KEY_REG);
        sequence([client, load_source_port(after_client), vip_port])
    }

    /// Loads the VIP, the protocol and the VIP's port from the headers of a reply that is on its way to the client.
    pub(super) fn load_reply_port_key(&self, to: Register) -> NftExpr {
        let after_vip = to + self.table.address_registers();
        let protocol = load_meta(after_vip, MetaKey::L4Protocol);
        sequence([self.table.load_source(to), protocol, load_source_port(after_vip + 1)])
    }

    /// Like [`Self::load_flow_key`], for a reply that is on its way to the client.
    pub(super) fn load_reply_flow_key(&self) -> NftExpr {
        let after_client = KEY_REG + self.table.address_registers();
        let vip_port = self.load_reply_port_key(after_client + 1);
        let client = self.table.load_destination(KEY_REG);
        sequence([client, load_destination_port(after_client), vip_port])
    }

    /// Loads the key for session affinity: the client's IP, the VIP, the protocol and the VIP's port.
    pub(super) fn load_client_key(&self) -> NftExpr {
        let vip_port = self.table.load_vip_port(KEY_REG + self.table.address_registers());
        sequence([self.table.load_source(KEY_REG), vip_port])
    }

    /// Loads the client's IP and the VIP from conntrack, so it works for packets in both directions, even after NAT.
    pub(super) fn load_client_and_vip(&self) -> NftExpr {
        let vip = load_original_destination(KEY_REG + self.table.address_registers(), self.table.family);
        sequence([load_original_source(KEY_REG, self.table.family), vip])
    }

    pub(super) fn load_client_and_peer(&self) -> NftExpr {
        let peer = load_priority(KEY_REG + self.table.address_registers());
        sequence([self.table.load_source(KEY_REG), peer])
    }

    /// Looks up the packet's flow in `map`, and stores the value in the priority field. Matches only if the flow is
    /// found.
    pub(super) fn lookup_flow(&self, map: &str) -> NftExpr {
        lookup_priority(self.load_flow_key(), map)
    }

    /// Like [`Self::lookup_flow`], and restarts the element's timeout.
    pub(super) fn refresh_flow(&self, map: &str) -> NftExpr {
        let refresh = sequence([load_priority(VALUE_REG), update_set(map, Some(VALUE_REG))]);
        sequence([self.lookup_flow(map), refresh])
    }

    pub(super) fn remember_flow(&self, map: &str) -> NftExpr {
        store_priority(self.load_flow_key(), map)
    }

    pub(super) fn forget_flow(&self, map: &str) -> NftExpr {
        delete_key(self.load_flow_key(), map)
    }

    pub(super) fn forget_open_flow(&self) -> NftExpr {
        sequence(OPEN_FLOW_MAPS.map(|map| self.forget_flow(map)))
    }

    /// Matches if the flow was forwarded as a random sample to test the path to a peer. It then forgets the sample, so
    /// that the client's new connections can be forwarded again.
    pub(super) fn end_sample(&self) -> NftExpr {
        let is_sample = sequence([self.load_flow_key(), is_in_set(SAMPLED_FLOWS_SET)]);
        let forget_sample = sequence([self.load_flow_key(), delete_from_set(SAMPLED_FLOWS_SET, None)]);
        let client = self.table.load_source(KEY_REG);
        let uncount_client = sequence([client, delete_from_set(COUNTED_CLIENTS_SET, None)]);
        sequence([is_sample, forget_sample, uncount_client])
    }

    pub(super) fn remember_client(&self) -> NftExpr {
        store_priority(self.load_client_key(), STICKY_CLIENTS_MAP)
    }

    pub(super) fn forget_client(&self) -> NftExpr {
        delete_key(self.load_client_key(), STICKY_CLIENTS_MAP)
    }
}
