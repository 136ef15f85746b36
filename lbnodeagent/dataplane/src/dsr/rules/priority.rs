//! Expressions for the packet's priority field, which is the rules' only variable.

use linux::netfilter::expr::CmpOp::{Equal, NotEqual};
use linux::netfilter::expr::*;

use super::ChainWriter;
use crate::dsr::sets::{LIVE_PEERS_SET, PREVIOUS_OWNERS_MAP, SERVICES_MAP};

/// Marks a new flow that skips the DNAT to local Pods, so that kube-proxy chooses among all Pods.
pub(super) const ANY_POD_PRIORITY: u32 = 1;
/// Marks a new flow that may be returned to the peer that forwarded it. This priority needn't be reset afterwards,
/// because queueing disciplines use only the lowest four bits.
pub(super) const RETURNABLE_PRIORITY: u32 = 0x10;
/// Marks the copy of a packet that is being sent to a peer. The mark is cleared in the `postrouting` hook.
pub(super) const COPY_PRIORITY: u32 = 0x20;
/// Marks a new flow that is forwarded only if it passes this node's `prerouting` filters.
pub(super) const DEFERRED_PRIORITY: u32 = 0x30;

impl ChainWriter<'_> {
    /// Stores the destination port's backend ID in the priority field. Matches only if the packet is addressed to a
    /// Service port.
    pub(super) fn load_backends(&self) -> NftExpr {
        lookup_priority(self.table.load_vip_port(KEY_REG), SERVICES_MAP)
    }

    /// Stores the peer number of the VIP's previous owner in the priority field. Matches only if the VIP has a previous
    /// owner that seems alive.
    pub(super) fn load_previous_owner(&self) -> NftExpr {
        let owner = lookup_priority(self.table.load_destination(KEY_REG), PREVIOUS_OWNERS_MAP);
        sequence([owner, is_live_peer()])
    }
}

/// Lets this node's `prerouting` filters see the packet. The `after-mangle` chain resumes it.
pub(super) fn defer_until_filtered() -> NftExpr {
    sequence([set_priority(DEFERRED_PRIORITY), accept_packet()])
}

pub(super) fn load_priority(to: Register) -> NftExpr {
    load_meta(to, MetaKey::Priority)
}

pub(super) fn set_priority(value: u32) -> NftExpr {
    let load = load_constant(SCRATCH_REG, &value.to_ne_bytes());
    sequence([load, set_meta(MetaKey::Priority, SCRATCH_REG)])
}

/// Runs `key` to load a key, looks the key up in `map`, and stores the result in the priority field. The key stays in
/// its registers.
pub(super) fn lookup_priority(key: NftExpr, map: &str) -> NftExpr {
    sequence([key, lookup_map(map, VALUE_REG), set_meta(MetaKey::Priority, VALUE_REG)])
}

/// Adds `key` to `map` with the packet's priority as its value. If the key is already there, only its timeout restarts.
/// Doesn't match if the map is too full to add the key.
pub(super) fn store_priority(key: NftExpr, map: &str) -> NftExpr {
    sequence([key, load_priority(VALUE_REG), update_set(map, Some(VALUE_REG))])
}

pub(super) fn delete_key(key: NftExpr, map: &str) -> NftExpr {
    sequence([key, load_priority(VALUE_REG), delete_from_set(map, Some(VALUE_REG))])
}

pub(super) fn compare_priority(op: CmpOp, value: u32) -> NftExpr {
    let load = load_priority(SCRATCH_REG);
    sequence([load, compare(SCRATCH_REG, op, &value.to_ne_bytes())])
}

/// Matches if `priority & mask == bits`.
pub(super) fn has_priority_bits(mask: u32, bits: u32) -> NftExpr {
    let has_bits = compare_masked(mask.to_ne_bytes(), Equal, bits.to_ne_bytes());
    sequence([load_priority(SCRATCH_REG), has_bits])
}

/// Matches if the backend ID in the priority field has any of `flags` set.
pub(super) fn has_backends_flag(flags: u32) -> NftExpr {
    let is_set = compare_masked(flags.to_ne_bytes(), NotEqual, [0; 4]);
    sequence([load_priority(SCRATCH_REG), is_set])
}

/// Loads the key that identifies a hop: the packet's input link, and the peer number from the priority field.
pub(super) fn load_hop_key() -> NftExpr {
    sequence([load_meta(KEY_REG, MetaKey::InputInterface), load_priority(KEY_REG + 1)])
}

/// Matches if the priority field holds the number of a peer that seems alive.
pub(super) fn is_live_peer() -> NftExpr {
    sequence([load_priority(KEY_REG), is_in_set(LIVE_PEERS_SET)])
}
