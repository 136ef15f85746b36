//! Numbers for the different [`Backends`] of all ports, within the room that the kernel's table has for their slots.

use std::collections::{BTreeMap, BTreeSet};

use super::ports::MAX_NAMES;
use super::slots::{Backends, FULL_SLOTS};

/// Backends with a full table. Further ones get a compact table.
pub(super) const MAX_FULL_TABLES: usize = 256;
/// Slots of all tables of one family. The kernel counts them as the agent's memory, with about 100 bytes each.
pub(super) const MAX_SLOTS: usize = 1 << 17;
/// Unused backends that are kept beyond the number of used ones. Removing them rewrites all slots.
const GARBAGE_SLACK: usize = 64;
/// The serial number is in the bits between the flags and the number of slots.
const SERIALS: u32 = 1 << 20;

/// The number of some [`Backends`] in the kernel. Rules read its flags and its number of slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendsId(pub u32);

impl BackendsId {
    /// See [`Backends::is_sticky`].
    pub(super) const STICKY: u32 = 1 << 31;
    /// See [`Backends::is_forced`].
    pub(super) const FORCED: u32 = 1 << 30;
    /// See [`Backends::is_remote_only`].
    pub(super) const REMOTE_ONLY: u32 = 1 << 29;
    /// The bits with the number of slots.
    pub(super) const SLOTS: u32 = 0xff;
    /// The port exceeds a limit, and is served where its packets arrive.
    pub(super) const NO_ROOM: Self = Self(0);

    /// The number of backends whose table has so many slots. `serial` is not 0.
    pub fn new(serial: u32, backends: &Backends, slots: u8) -> Self {
        let flags = [
            (backends.is_sticky, Self::STICKY),
            (backends.is_forced, Self::FORCED),
            (backends.is_remote_only, Self::REMOTE_ONLY),
        ];
        let flags: u32 = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum();
        Self(flags | serial << 8 | u32::from(slots))
    }

    /// The number of slots. 0 if no new connection is forwarded.
    pub const fn slots(self) -> u8 {
        self.0.to_le_bytes()[0]
    }

    pub(super) const fn has(self, flag: u32) -> bool {
        self.0 & flag != 0
    }

    /// The bits that decide how a slot is computed. Each shape needs a rule.
    pub const fn shape(self) -> u32 {
        self.0 & (Self::STICKY | Self::SLOTS)
    }
}

/// The numbered backends.
#[derive(Debug, Default)]
pub(super) struct BackendIds {
    ids: BTreeMap<Backends, BackendsId>,
    in_use: BTreeSet<BackendsId>,
    /// The backends that the kernel does not have yet.
    added: BTreeMap<BackendsId, Backends>,
    shapes: BTreeSet<u32>,
    last_serial: u32,
    full_tables: usize,
    slots: usize,
    names: usize,
    /// The number of backends after the last removal of unused ones.
    kept: usize,
    /// Whether backends have got no number since then.
    has_refused: bool,
}

impl BackendIds {
    /// The number of these backends, which may be new.
    pub(super) fn id(&mut self, backends: Backends) -> BackendsId {
        if let Some(id) = self.ids.get(&backends) {
            return *id;
        }

        let slots = match backends.weights.len() {
            2.. if self.full_tables < MAX_FULL_TABLES => FULL_SLOTS,
            _ => backends.compact_slots(),
        };
        if self.slots + usize::from(slots) > MAX_SLOTS || self.names + backends.weights.len() > MAX_NAMES {
            self.has_refused = true;
            return BackendsId::NO_ROOM;
        }

        let id = self.free_id(&backends, slots);
        self.added.insert(id, backends.clone());
        self.insert(backends, id);
        id
    }

    fn free_id(&mut self, backends: &Backends, slots: u8) -> BackendsId {
        loop {
            self.last_serial = self.last_serial % (SERIALS - 1) + 1;
            let id = BackendsId::new(self.last_serial, backends, slots);
            if !self.in_use.contains(&id) {
                return id;
            }
        }
    }

    fn insert(&mut self, backends: Backends, id: BackendsId) {
        self.full_tables += usize::from(id.slots() == FULL_SLOTS);
        self.slots += usize::from(id.slots());
        self.names += backends.weights.len();
        self.shapes.extend((id.slots() > 0).then_some(id.shape()));
        self.in_use.insert(id);
        self.ids.insert(backends, id);
    }

    /// Whether unused backends may take more room than the used ones, or room that is missing.
    pub(super) fn needs_pruning(&self) -> bool {
        self.ids.len() > 2 * self.kept + GARBAGE_SLACK || self.has_refused
    }

    /// Removes all backends but these. Returns whether there were others.
    pub(super) fn prune(&mut self, used: &BTreeSet<BackendsId>) -> bool {
        let all = std::mem::take(&mut self.ids);
        let count = all.len();
        *self = Self {
            last_serial: self.last_serial,
            added: std::mem::take(&mut self.added),
            ..Self::default()
        };

        for (backends, id) in all.into_iter().filter(|(_, id)| used.contains(id)) {
            self.insert(backends, id);
        }
        self.kept = self.ids.len();
        self.kept < count
    }

    /// The backends for the kernel: all of them, or the new ones.
    pub(super) fn take(&mut self, all: bool) -> BTreeMap<BackendsId, Backends> {
        let added = std::mem::take(&mut self.added);
        if all {
            self.ids.iter().map(|(backends, id)| (*id, backends.clone())).collect()
        } else {
            added
        }
    }

    /// See [`BackendsId::shape`].
    pub(super) const fn shapes(&self) -> &BTreeSet<u32> {
        &self.shapes
    }
}
