//! Allocates an ID for each distinct set of [`BackendNodes`], so that ports with the same backends share an ID.
//!
//! Each ID has a table of *slots*: hash buckets that assign new connections to nodes. Allocation fails once the
//! kernel's table has no room for more slots.

use std::collections::{BTreeMap, BTreeSet};

use super::port_backends::MAX_BACKEND_NODES;
use super::slots::{BackendNodes, FULL_TABLE_SLOTS};

/// How many backend sets get a full-size table of hash slots. Any further sets get a compact table.
pub(super) const MAX_FULL_SLOT_TABLES: usize = 256;
/// The maximum number of hash slots per IP family, across all backend sets. The kernel charges about 100 bytes per slot
/// to the agent's memory.
pub(super) const MAX_SLOTS: usize = 1 << 17;
/// Unused IDs are pruned when the total exceeds twice the number left by the last prune, plus this margin. The margin
/// keeps pruning rare, because pruning rewrites all hash slots in the kernel.
const MAX_UNUSED_IDS: usize = 64;
/// An ID's serial number must be below this limit, so that it fits in the bits between the flags and the slot count.
const SERIAL_NUMBER_LIMIT: u32 = 1 << 19;

/// Identifies a set of [`BackendNodes`] in the kernel. The ID also encodes flags and the number of hash slots, which
/// the nftables rules read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendsId(pub u32);

impl BackendsId {
    /// See [`BackendNodes::is_sticky`].
    pub(super) const STICKY_FLAG: u32 = 1 << 31;
    /// See [`BackendNodes::is_forced`].
    pub(super) const FORCED_FLAG: u32 = 1 << 30;
    /// See [`BackendNodes::is_remote_only`].
    pub(super) const REMOTE_ONLY_FLAG: u32 = 1 << 29;
    /// See [`BackendNodes::is_restricted`].
    pub(super) const RESTRICTED_FLAG: u32 = 1 << 28;
    /// See [`BackendNodes::may_fall_back`].
    pub(super) const FALLBACK_FLAG: u32 = 1 << 27;
    pub(super) const SLOT_COUNT_MASK: u32 = 0xff;
    /// The ID for a port that doesn't fit within the table's limits. The port's connections are served by the node that
    /// receives them.
    pub(super) const OVER_LIMIT: Self = Self(0);

    /// Packs a serial number, the backends' flags and a slot count into an ID. `serial` must not be 0.
    pub fn new(serial: u32, backends: &BackendNodes, slots: u8) -> Self {
        let flags = [
            (backends.is_sticky, Self::STICKY_FLAG),
            (backends.is_forced, Self::FORCED_FLAG),
            (backends.is_remote_only, Self::REMOTE_ONLY_FLAG),
            (backends.is_restricted, Self::RESTRICTED_FLAG),
            (backends.may_fall_back, Self::FALLBACK_FLAG),
        ];
        let flags: u32 = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum();
        Self(flags | serial << 8 | u32::from(slots))
    }

    /// The number of hash slots. If it is 0, new connections aren't forwarded.
    pub(crate) const fn slot_count(self) -> u8 {
        self.0.to_le_bytes()[0]
    }

    pub(super) const fn has_flag(self, flag: u32) -> bool {
        self.0 & flag != 0
    }

    /// The bits that determine how a packet is hashed to a slot: the session affinity flag and the slot count. Each
    /// distinct value needs its own rule.
    pub const fn slot_layout(self) -> u32 {
        self.0 & (Self::STICKY_FLAG | Self::SLOT_COUNT_MASK)
    }
}

#[derive(Debug, Default)]
pub(super) struct BackendsIdAllocator {
    ids: BTreeMap<BackendNodes, BackendsId>,
    in_use: BTreeSet<BackendsId>,
    /// The backends that the kernel does not have yet.
    unwritten: BTreeMap<BackendsId, BackendNodes>,
    slot_layouts: BTreeSet<u32>,
    last_serial: u32,
    full_tables: usize,
    slot_count: usize,
    node_count: usize,
    count_after_prune: usize,
    /// Whether an allocation has failed since the last prune.
    has_overflowed: bool,
}

impl BackendsIdAllocator {
    pub(super) fn get_or_allocate(&mut self, backends: BackendNodes) -> BackendsId {
        if let Some(id) = self.ids.get(&backends) {
            return *id;
        }

        let slots = match backends.weights.len() {
            2.. if self.full_tables < MAX_FULL_SLOT_TABLES => FULL_TABLE_SLOTS,
            _ => backends.compact_slot_count(),
        };
        if self.slot_count + usize::from(slots) > MAX_SLOTS
            || self.node_count + backends.weights.len() > MAX_BACKEND_NODES
        {
            self.has_overflowed = true;
            return BackendsId::OVER_LIMIT;
        }

        let id = self.next_free_id(&backends, slots);
        self.unwritten.insert(id, backends.clone());
        self.insert(backends, id);
        id
    }

    fn next_free_id(&mut self, backends: &BackendNodes, slots: u8) -> BackendsId {
        loop {
            self.last_serial = self.last_serial % (SERIAL_NUMBER_LIMIT - 1) + 1;
            let id = BackendsId::new(self.last_serial, backends, slots);
            if !self.in_use.contains(&id) {
                return id;
            }
        }
    }

    fn insert(&mut self, backends: BackendNodes, id: BackendsId) {
        self.full_tables += usize::from(id.slot_count() == FULL_TABLE_SLOTS);
        self.slot_count += usize::from(id.slot_count());
        self.node_count += backends.weights.len();
        self.slot_layouts
            .extend((id.slot_count() > 0).then_some(id.slot_layout()));
        self.in_use.insert(id);
        self.ids.insert(backends, id);
    }

    /// Whether it is time to free the unused IDs. That is the case if the number of IDs has grown enough since the last
    /// prune, or if an allocation has failed.
    pub(super) fn needs_pruning(&self) -> bool {
        self.ids.len() > 2 * self.count_after_prune + MAX_UNUSED_IDS || self.has_overflowed
    }

    /// Frees all IDs that aren't in `used`. Returns whether any was freed.
    pub(super) fn prune(&mut self, used: &BTreeSet<BackendsId>) -> bool {
        let previous = std::mem::take(&mut self.ids);
        let count = previous.len();
        *self = Self {
            last_serial: self.last_serial,
            unwritten: std::mem::take(&mut self.unwritten),
            ..Self::default()
        };

        for (backends, id) in previous.into_iter().filter(|(_, id)| used.contains(id)) {
            self.insert(backends, id);
        }
        self.count_after_prune = self.ids.len();
        self.count_after_prune < count
    }

    /// The backends to write to the kernel: all of them if `include_all`, and otherwise those allocated since the last
    /// call.
    pub(super) fn take_for_update(&mut self, include_all: bool) -> BTreeMap<BackendsId, BackendNodes> {
        let unwritten = std::mem::take(&mut self.unwritten);
        if include_all {
            self.ids.iter().map(|(backends, id)| (*id, backends.clone())).collect()
        } else {
            unwritten
        }
    }

    /// See [`BackendsId::slot_layout`].
    pub(super) const fn slot_layouts(&self) -> &BTreeSet<u32> {
        &self.slot_layouts
    }
}
