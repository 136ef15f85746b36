//! Combines consecutive ports into blocks, so that a port range takes only a few set elements.
//!
//! Interval sets could hold ranges directly, but their lookups and updates slow down as they grow. Blocks of a few
//! fixed sizes fit into hash sets.

use super::Port;

/// The number of ports in a block of each level.
pub(super) const BLOCK_SIZES: [u16; 4] = [1, 16, 256, 4096];

/// Consecutive ports of one protocol. The first port is a multiple of the size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortBlock {
    pub(super) protocol: u8,
    pub(super) first: u16,
    pub(super) size: u16,
}

impl From<Port> for PortBlock {
    fn from((protocol, first): Port) -> Self {
        let size = 1;
        Self { protocol, first, size }
    }
}

impl PortBlock {
    /// The block of the given size that contains this one.
    const fn widen(self, size: u16) -> Self {
        let first = self.first & port_mask(size);
        Self { first, size, ..self }
    }
}

/// The mask that turns a port into the first port of its block.
pub(super) const fn port_mask(size: u16) -> u16 {
    !(size - 1)
}

/// The blocks that contain a list of ports.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PortCover {
    pub(super) blocks: Vec<PortBlock>,
    /// False if the blocks contain other ports too.
    pub(super) is_exact: bool,
}

impl PortCover {
    /// Covers `ports` with at most `limit` blocks, using larger blocks if an exact cover needs more. The largest size
    /// can exceed the limit, but needs no more than 16 blocks per protocol.
    pub(super) fn new(ports: impl Iterator<Item = Port>, limit: usize) -> Self {
        let mut ports: Vec<PortBlock> = ports.map(PortBlock::from).collect();
        ports.sort_unstable();
        ports.dedup();
        // Fast path: most Services have too few ports to fill a block.
        if ports.len() < limit.min(BLOCK_SIZES[1].into()) {
            let (blocks, is_exact) = (ports, true);
            return Self { blocks, is_exact };
        }

        let mut blocks = Vec::new();
        for size in BLOCK_SIZES {
            blocks = ports.iter().map(|port| port.widen(size)).collect();
            blocks.dedup();
            blocks = merge_full_blocks(blocks);
            if blocks.len() <= limit {
                break;
            }
        }

        let is_exact = count_ports(&blocks) == ports.len();
        Self { blocks, is_exact }
    }
}

/// Replaces the sorted blocks that fill a larger block with that block.
fn merge_full_blocks(mut blocks: Vec<PortBlock>) -> Vec<PortBlock> {
    for size in BLOCK_SIZES {
        let mut merged = Vec::with_capacity(blocks.len());
        for run in blocks.chunk_by(|left, right| left.widen(size) == right.widen(size)) {
            match run.first() {
                Some(block) if count_ports(run) == usize::from(size) => merged.push(block.widen(size)),
                _ => merged.extend(run),
            }
        }
        blocks = merged;
    }
    blocks
}

fn count_ports(blocks: &[PortBlock]) -> usize {
    blocks.iter().map(|block| usize::from(block.size)).sum()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn range_takes_few_blocks() {
        let cover = PortCover::new((10_000..=20_000).map(|port| (17, port)), usize::MAX);
        assert_eq!((cover.blocks.len(), cover.is_exact), (41, true));
    }

    proptest! {
        #[test]
        fn cover_contains_all_ports_within_limit(
            ranges in prop::collection::vec((0..3_u8, any::<u16>(), prop_oneof![0..2_u16, 0..600_u16]), 0..30),
            limit in prop_oneof![16..100_usize, Just(usize::MAX)],
        ) {
            let expand = |protocol: u8, first: u16, more: u16| {
                (first..=first.saturating_add(more)).map(move |port| (protocol, port))
            };
            let ports: BTreeSet<Port> = ranges.into_iter().flat_map(|(a, b, c)| expand(a, b, c)).collect();

            let cover = PortCover::new(ports.iter().copied(), limit);

            let covers = |port: &Port| cover.blocks.iter().any(|it| PortBlock::from(*port).widen(it.size) == *it);
            prop_assert!(ports.iter().all(covers));
            prop_assert!(cover.blocks.len() <= limit.max(48));
            prop_assert!(cover.is_exact || limit != usize::MAX);
        }
    }
}
