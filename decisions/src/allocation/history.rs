//! The history of address assignments, releases and moves between nodes. Unlike Kubernetes events, which expire after
//! an hour, the history is kept until it runs out of room. It survives allocator restarts.
//!
//! The history is stored in `ConfigMap`s in the install namespace, and only the allocator writes them. There are two
//! ring buffers (*rings*), one for assignments and releases and one for moves, so that moves never evict assignments.
//! Each ring consists of `SEGMENTS_PER_RING` `ConfigMap`s (*segments*). A segment holds one line of JSON per entry, up
//! to `MAX_SEGMENT_ENTRIES` entries and [`MAX_SEGMENT_BYTES`] bytes. New entries are batched for several seconds, and
//! each write replaces a whole segment.
//!
//! When a ring is full, a quarter of it is freed. All namespaces have the same quota, and a namespace that exceeds the
//! quota loses its oldest entries. A busy namespace therefore can't evict a quiet namespace's entries. For moves, the
//! quota is per node.
//!
//! The Services remain the source of truth, and no decision depends on the history. If an allocator stops before it has
//! written an entry, the next allocator finds the change by comparing the history with the Services. It marks the new
//! entry as `noticed`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use crds::ServiceKey;
use crds::event::truncate;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;
use smol_str::SmolStr;

pub(crate) const SEGMENTS_PER_RING: usize = 4;
pub(crate) const MAX_SEGMENT_ENTRIES: usize = 1_000;
pub const MAX_SEGMENT_BYTES: usize = 128 * 1024;
/// Name prefix of the `ConfigMap`s, followed by the ring name and the segment index.
pub(crate) const CONFIG_MAP_PREFIX: &str = "purelb-history-";
pub(crate) const RING_NAMES: [&str; 2] = ["given", "moved"];
/// The `ConfigMap` data key that holds the entries.
pub const ENTRIES_KEY: &str = "entries";
/// The `ConfigMap` data key that holds the sequence number. New entries go to the segment with the highest number.
pub const SEQUENCE_KEY: &str = "number";
/// The maximum length, in bytes, of the cause that a node reports for a VIP move.
const MAX_MOVE_CAUSE_LEN: usize = 32;
const MAX_NODE_NAME_LEN: usize = 253;

/// A timestamped event in an address's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    pub time: Timestamp,
    pub ip: IpAddr,
    #[serde(flatten)]
    pub event: HistoryEvent,
}

/// An event in the history of an address.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "lowercase")]
pub enum HistoryEvent {
    /// The address was assigned to a Service.
    Given {
        /// The Service, as `namespace/name`.
        service: String,
        /// The ServiceGroup that the address came from.
        group: Option<String>,
        /// True if the change was only discovered at allocator startup, so the time is approximate.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        noticed: bool,
    },
    /// A Service released the address.
    Taken {
        /// The Service, as `namespace/name`.
        service: String,
        /// True if the change was only discovered at allocator startup, so the time is approximate.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        noticed: bool,
    },
    /// The address moved to another node.
    Moved {
        /// The previous owner.
        from: Option<String>,
        /// The new owner, which reported the move.
        to: String,
        cause: String,
        /// How long the address was unreachable.
        milliseconds: Option<u32>,
    },
}

/// A VIP's move from one node to another, as reported by the new owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipMoveReport {
    pub time: Timestamp,
    pub ip: IpAddr,
    /// The previous owner.
    pub from: Option<String>,
    pub cause: String,
    /// How long the address was unreachable.
    pub milliseconds: Option<u32>,
}

/// The name of the `ConfigMap` that stores a ring segment.
pub fn config_map_name(ring: usize, segment: usize) -> String {
    let ring = RING_NAMES.get(ring).copied().unwrap_or_default();
    format!("{CONFIG_MAP_PREFIX}{ring}-{segment}")
}

/// The names of all history `ConfigMap`s, ordered by ring and segment.
pub fn config_map_names() -> impl Iterator<Item = String> {
    (0..RING_NAMES.len()).flat_map(|ring| (0..SEGMENTS_PER_RING).map(move |segment| config_map_name(ring, segment)))
}

/// Parses one entry per line, and skips malformed lines.
pub fn parse_entries(text: &str) -> impl Iterator<Item = HistoryEntry> {
    text.lines()
        .take(MAX_SEGMENT_ENTRIES)
        .filter_map(|line| serde_json::from_str(line).ok())
}

/// The contents of a ring segment's `ConfigMap`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredSegment {
    pub sequence: u64,
    /// One JSON entry per line.
    pub entries: String,
    /// The `ConfigMap`'s `resourceVersion`.
    pub version: Option<String>,
}

impl HistoryEntry {
    /// The namespace or node whose quota this entry counts against.
    fn quota_owner(&self) -> &str {
        match &self.event {
            HistoryEvent::Given { service, .. } | HistoryEvent::Taken { service, .. } => {
                service.split_once('/').map_or(service, |(namespace, _)| namespace)
            }
            HistoryEvent::Moved { to, .. } => to,
        }
    }

    fn encoded_len(&self) -> usize {
        serde_json::to_string(self).map_or(0, |line| line.len() + 1)
    }
}

#[derive(Debug, Default)]
struct RingSegment {
    sequence: u64,
    entries: Vec<HistoryEntry>,
    bytes: usize,
    version: Option<String>,
    is_unsaved: bool,
}

impl RingSegment {
    fn has_room(&self, length: usize) -> bool {
        self.entries.len() < MAX_SEGMENT_ENTRIES && self.bytes + length <= MAX_SEGMENT_BYTES
    }

    fn push(&mut self, entry: HistoryEntry, length: usize) {
        self.entries.push(entry);
        self.bytes += length;
        self.is_unsaved = true;
    }

    fn encode(&self) -> String {
        self.entries
            .iter()
            .filter_map(|entry| serde_json::to_string(entry).ok())
            .fold(String::with_capacity(self.bytes), |text, line| text + &line + "\n")
    }
}

#[derive(Debug, Default)]
struct HistoryRing {
    segments: [RingSegment; SEGMENTS_PER_RING],
    current: usize,
}

impl HistoryRing {
    /// Iterates over the entries, oldest first.
    fn entries(&self) -> impl DoubleEndedIterator<Item = &HistoryEntry> {
        let mut segments = self.segments.each_ref();
        segments.sort_by_key(|segment| segment.sequence);
        segments.into_iter().flat_map(|segment| &segment.entries)
    }

    /// Whether the ring has ever evicted entries.
    fn has_evicted(&self) -> bool {
        self.segments
            .iter()
            .any(|segment| segment.sequence >= SEGMENTS_PER_RING as u64)
    }

    /// Appends an entry. Returns whether older entries were evicted to make room.
    fn push(&mut self, entry: HistoryEntry) -> bool {
        let length = entry.encoded_len();
        let current = self.segments.get(self.current);
        let mut has_evicted = false;
        if !current.is_some_and(|segment| segment.has_room(length)) {
            let sequence = current.map_or(0, |segment| segment.sequence);
            let next = (self.current + 1) % SEGMENTS_PER_RING;
            match self.segments.get_mut(next) {
                Some(segment) if segment.entries.is_empty() => {
                    segment.sequence = sequence + 1;
                    self.current = next;
                }
                _ => {
                    self.evict();
                    has_evicted = true;
                }
            }
        }

        if let Some(segment) = self.segments.get_mut(self.current) {
            segment.push(entry, length);
        }
        has_evicted
    }

    /// Frees a quarter of the ring by evicting the oldest entries of the busiest namespaces or nodes. The remaining
    /// entries are compacted in order, so that the current segment has room.
    fn evict(&mut self) {
        let mut segments: Vec<&mut RingSegment> = self.segments.iter_mut().collect();
        segments.sort_by_key(|segment| segment.sequence);
        let mut entries = Vec::new();
        for segment in &mut segments {
            entries.extend(segment.entries.drain(..).map(|entry| (entry.encoded_len(), entry)));
            (segment.bytes, segment.is_unsaved) = (0, true);
        }
        evict_over_quota(&mut entries);

        let mut index = 0;
        for (length, entry) in entries {
            if segments.get(index).is_some_and(|segment| !segment.has_room(length)) {
                index += 1;
            }
            if let Some(segment) = segments.get_mut(index) {
                segment.push(entry, length);
            }
        }

        // Raise the sequence number to at least `SEGMENTS_PER_RING`, which is how `has_evicted` detects an eviction.
        if let Some(last) = segments.last_mut() {
            last.sequence = (last.sequence + 1).max(SEGMENTS_PER_RING as u64);
        }
    }

    fn from_stored(stored: impl IntoIterator<Item = StoredSegment>) -> Self {
        let mut ring = Self::default();
        for (segment, stored) in ring.segments.iter_mut().zip(stored) {
            segment.entries = parse_entries(&stored.entries).collect();
            (segment.sequence, segment.version) = (stored.sequence, stored.version);
            segment.bytes = segment.encode().len();
        }

        let current = ring
            .segments
            .iter()
            .enumerate()
            .rev()
            .max_by_key(|(_, segment)| (segment.sequence, segment.entries.len()));
        ring.current = current.map_or(0, |(index, _)| index);
        ring
    }
}

/// Drops the oldest entries of the busiest namespaces or nodes until one segment's worth of space is free. Each entry
/// is paired with its encoded length.
fn evict_over_quota(entries: &mut Vec<(usize, HistoryEntry)>) {
    // A segment limits both bytes and entries, so charge a short entry as if it had the average allowed size.
    let size = |length: usize| length.max(MAX_SEGMENT_BYTES / MAX_SEGMENT_ENTRIES);
    let mut sizes: BTreeMap<String, usize> = BTreeMap::new();
    for (length, entry) in entries.iter() {
        *sizes.entry(entry.quota_owner().to_owned()).or_default() += size(*length);
    }

    let capacity = (SEGMENTS_PER_RING - 1) * MAX_SEGMENT_BYTES;
    let mut share = capacity;
    while sizes.values().map(|size| size.min(&share)).sum::<usize>() > capacity {
        share -= (share / 64).max(1);
    }

    entries.retain(|(length, entry)| {
        let Some(remaining) = sizes.get_mut(entry.quota_owner()) else {
            return true;
        };
        let is_in_share = *remaining <= share;
        *remaining = remaining.saturating_sub(size(*length));
        is_in_share
    });
}

/// Identifies a segment as (ring index, segment index within the ring).
pub type SegmentIndex = (usize, usize);

/// A pending `ConfigMap` write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentWrite {
    pub slot: SegmentIndex,
    /// The new contents. The `version` field is the `resourceVersion` to replace, or `None` if the `ConfigMap` must be
    /// created.
    pub contents: StoredSegment,
}

/// A Service's addresses with their groups, and when they were first recorded in its status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct HeldAddresses {
    since: Option<Timestamp>,
    addresses: Vec<(IpAddr, Option<SmolStr>)>,
}

impl HeldAddresses {
    fn contains(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|(held, _)| *held == ip)
    }
}

#[derive(Debug, Default)]
pub struct AddressHistory {
    assignments: HistoryRing,
    moves: HistoryRing,
    held: BTreeMap<ServiceKey, HeldAddresses>,
    /// The VIP moves that are already in the history, as (time, VIP, new owner). Used to skip repeated reports.
    seen_moves: HashSet<(Timestamp, IpAddr, String)>,
    is_loaded: bool,
}

impl AddressHistory {
    /// Whether the stored history has been loaded. Nothing is written until it has.
    pub const fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Records a Service's current addresses and their groups. `since` is when the allocator first recorded addresses
    /// in the Service's status. Returns whether the history needs to be saved.
    pub fn record_addresses(
        &mut self,
        service: &ServiceKey,
        addresses: &[(IpAddr, Option<String>)],
        since: Option<Timestamp>,
        now: Timestamp,
    ) -> bool {
        let to_held = |(ip, group): &(IpAddr, Option<String>)| (*ip, group.as_deref().map(SmolStr::from));
        let addresses = addresses.iter().map(to_held).collect();
        let current = HeldAddresses { since, addresses };

        let previous = if current.addresses.is_empty() {
            self.held.remove(service)
        } else {
            self.held.insert(service.clone(), current.clone())
        };
        let previous = previous.unwrap_or_default();

        if !self.is_loaded {
            return false;
        }

        let mut new_entries = Vec::new();
        for (ip, _) in previous.addresses.iter().filter(|(ip, _)| !current.contains(*ip)) {
            new_entries.push(released_entry(service, *ip, now, false));
        }
        for (ip, group) in current.addresses.iter().filter(|(ip, _)| !previous.contains(*ip)) {
            new_entries.push(assigned_entry(service, *ip, group.as_deref(), now, false));
        }

        self.push_assignments(new_entries)
    }

    /// Appends assignment and release entries. Returns false if `entries` is empty.
    fn push_assignments(&mut self, entries: Vec<HistoryEntry>) -> bool {
        let has_changes = !entries.is_empty();
        for entry in entries {
            self.assignments.push(entry);
        }
        has_changes
    }

    /// Records the VIP moves that a node reports. Returns whether the history needs to be saved.
    pub fn record_moves(&mut self, node: &str, moves: &[VipMoveReport], now: Timestamp) -> bool {
        if !self.is_loaded {
            return false;
        }

        // Don't re-add evicted moves. They are older than the node's oldest remaining entry.
        let oldest = if self.moves.has_evicted() {
            let node_entries = self.moves.entries().filter(|entry| entry.quota_owner() == node);
            let oldest = node_entries.map(|entry| entry.time).min();
            oldest.or_else(|| self.moves.entries().map(|entry| entry.time).min())
        } else {
            None
        };

        let mut reports: Vec<&VipMoveReport> = moves
            .iter()
            .filter(|report| oldest.is_none_or(|oldest| report.time > oldest))
            // Ignore moves that are dated a minute or more in the future, because the node's clock must be wrong.
            .filter(|report| report.time.duration_since(now).as_secs() < 60)
            .collect();
        reports.sort_by_key(|report| report.time);

        let mut has_changes = false;
        for report in reports {
            if !self.seen_moves.insert((report.time, report.ip, node.to_owned())) {
                continue;
            }
            has_changes = true;
            let entry = HistoryEntry {
                time: report.time,
                ip: report.ip,
                event: HistoryEvent::Moved {
                    from: report.from.as_deref().map(|from| truncate(from, MAX_NODE_NAME_LEN)),
                    to: truncate(node, MAX_NODE_NAME_LEN),
                    cause: truncate(&report.cause, MAX_MOVE_CAUSE_LEN),
                    milliseconds: report.milliseconds,
                },
            };
            if self.moves.push(entry) {
                self.rebuild_seen_moves();
            }
        }
        has_changes
    }

    fn rebuild_seen_moves(&mut self) {
        let moves = self.moves.entries().filter_map(|entry| match &entry.event {
            HistoryEvent::Moved { to, .. } => Some((entry.time, entry.ip, to.clone())),
            _ => None,
        });
        self.seen_moves = moves.collect();
    }

    /// Loads the stored segments, which must be in the order of [`config_map_names`]. Then adds entries for any address
    /// changes that the history missed. Returns whether the history needs to be saved.
    pub fn load(&mut self, stored: Vec<StoredSegment>, now: Timestamp) -> bool {
        let mut stored = stored.into_iter();
        self.assignments = HistoryRing::from_stored(stored.by_ref().take(SEGMENTS_PER_RING));
        self.moves = HistoryRing::from_stored(stored);
        self.rebuild_seen_moves();
        self.is_loaded = true;

        let newest = self.assignments.entries().map(|entry| entry.time).max();
        let has_evicted = self.assignments.has_evicted();
        let mut recorded: BTreeSet<(IpAddr, String)> = BTreeSet::new();
        for entry in self.assignments.entries() {
            match &entry.event {
                HistoryEvent::Given { service, .. } => _ = recorded.insert((entry.ip, service.clone())),
                HistoryEvent::Taken { service, .. } => _ = recorded.remove(&(entry.ip, service.clone())),
                HistoryEvent::Moved { .. } => {}
            }
        }

        let mut new_entries = Vec::new();
        for (service, held) in &self.held {
            let name = service.to_string();
            for (ip, group) in &held.addresses {
                if recorded.remove(&(*ip, name.clone())) {
                    continue;
                }
                let assigned_at = held.since.filter(|since| newest.is_none_or(|newest| *since > newest));
                // Don't record an old assignment whose entry may simply have been evicted.
                if assigned_at.is_none() && has_evicted {
                    continue;
                }
                let time = assigned_at.unwrap_or(now);
                new_entries.push(assigned_entry(service, *ip, group.as_deref(), time, true));
            }
        }

        for (ip, service) in recorded {
            let (namespace, name) = service.split_once('/').unwrap_or(("", &service));
            new_entries.push(released_entry(&ServiceKey::new(namespace, name), ip, now, true));
        }

        new_entries.sort_by_key(|entry| entry.time);
        self.push_assignments(new_entries)
    }

    /// Whether no segment is waiting to be written.
    pub fn is_saved(&self) -> bool {
        !self
            .assignments
            .segments
            .iter()
            .chain(&self.moves.segments)
            .any(|segment| segment.is_unsaved)
    }

    /// Returns the segments that must be written, and marks them as saved.
    pub fn take_unsaved(&mut self) -> Vec<SegmentWrite> {
        let mut writes = Vec::new();
        for (ring, history_ring) in [&mut self.assignments, &mut self.moves].into_iter().enumerate() {
            for (index, segment) in history_ring.segments.iter_mut().enumerate() {
                if std::mem::take(&mut segment.is_unsaved) {
                    let contents = StoredSegment {
                        sequence: segment.sequence,
                        entries: segment.encode(),
                        version: segment.version.clone(),
                    };
                    let slot = (ring, index);
                    writes.push(SegmentWrite { slot, contents });
                }
            }
        }
        writes
    }

    /// Records the result of a write. `version` is the new `resourceVersion`, or `None` if the write failed and must be
    /// retried.
    pub fn finish_write(&mut self, (ring, index): SegmentIndex, version: Option<String>) {
        let ring = match ring {
            0 => &mut self.assignments,
            _ => &mut self.moves,
        };
        if let Some(segment) = ring.segments.get_mut(index) {
            match version {
                Some(version) => segment.version = Some(version),
                None => segment.is_unsaved = true,
            }
        }
    }

    /// Iterates over all entries: first the assignments and releases, and then the VIP moves.
    pub fn entries(&self) -> impl Iterator<Item = &HistoryEntry> {
        self.assignments.entries().chain(self.moves.entries())
    }

    /// Iterates over assignments and releases, newest first.
    pub fn latest_assignments(&self) -> impl Iterator<Item = &HistoryEntry> {
        self.assignments.entries().rev()
    }
}

fn assigned_entry(
    service: &ServiceKey,
    ip: IpAddr,
    group: Option<&str>,
    time: Timestamp,
    noticed: bool,
) -> HistoryEntry {
    let service = service.to_string();
    let group = group.map(ToOwned::to_owned);
    let event = HistoryEvent::Given {
        service,
        group,
        noticed,
    };
    HistoryEntry { time, ip, event }
}

fn released_entry(service: &ServiceKey, ip: IpAddr, time: Timestamp, noticed: bool) -> HistoryEntry {
    let service = service.to_string();
    let event = HistoryEvent::Taken { service, noticed };
    HistoryEntry { time, ip, event }
}

#[cfg(test)]
mod tests;
