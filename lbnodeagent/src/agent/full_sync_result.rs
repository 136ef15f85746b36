//! The results of the last full sync. Until the next one, single VIPs are placed by them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use decisions::placement::config::NodeConfig;
use decisions::placement::plan::ReservedBy;
use decisions::placement::reconcile_scope::LinkAddress;

use super::peer_tracker::CandidateSnapshot;
use crate::vips::conflict_probe::ConflictProbeParams;
use crate::vips::kernel::KernelSnapshot;
use crate::vips::neighbor::AnnounceTarget;

#[derive(Debug)]
pub(super) struct FullSyncResult {
    pub(super) config: NodeConfig,
    /// Links and addresses. It has VIPs only while they are placed.
    pub(super) kernel: KernelSnapshot,
    pub(super) nodes: CandidateSnapshot,
    /// Links on which this node takes no further VIPs.
    pub(super) blocked_links: BTreeSet<u32>,
    /// Addresses that no Service may have.
    pub(super) reserved: BTreeMap<IpAddr, ReservedBy>,
}

impl FullSyncResult {
    /// `None` if the link is gone, or cannot carry announcements.
    pub(super) fn announce_target(&self, (link, ip): LinkAddress) -> Option<AnnounceTarget> {
        AnnounceTarget::new(self.kernel.link(link)?, ip)
    }

    /// A probe for these addresses that every reply from another host counts against, also that of a node.
    pub(super) fn conflict_probe(&self, addresses: &[LinkAddress]) -> ConflictProbeParams {
        let targets = addresses.iter().filter_map(|address| self.announce_target(*address));
        let nodes = self.nodes.candidates.values();
        ConflictProbeParams {
            targets: targets.collect(),
            local_macs: self.kernel.links.iter().filter_map(|link| link.mac).collect(),
            peer_macs: nodes.flat_map(|node| node.all_macs().copied()).collect(),
            ..ConflictProbeParams::default()
        }
    }
}
