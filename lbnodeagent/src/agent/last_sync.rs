//! The results of the last full sync. Until the next one, single VIPs are placed by them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use decisions::placement::config::NodeConfig;
use decisions::placement::plan::ReservedBy;
use decisions::placement::scope::LinkAddress;

use super::peers::CandidateSet;
use crate::vips::conflict_probe::ConflictProbe;
use crate::vips::kernel::KernelSnapshot;
use crate::vips::neighbor::AnnounceTarget;

#[derive(Debug)]
pub(super) struct LastFullSync {
    pub(super) config: NodeConfig,
    /// Links and addresses. It has VIPs only while they are placed.
    pub(super) kernel: KernelSnapshot,
    pub(super) nodes: CandidateSet,
    /// Addresses that no Service may have.
    pub(super) reserved: BTreeMap<IpAddr, ReservedBy>,
}

impl LastFullSync {
    /// `None` if the link is gone, or cannot carry announcements.
    pub(super) fn announce_target(&self, (link, ip): LinkAddress) -> Option<AnnounceTarget> {
        AnnounceTarget::new(self.kernel.link(link)?, ip)
    }

    /// A probe for these addresses that every answer of another host counts against, also that of a node.
    pub(super) fn conflict_probe(&self, addresses: &[LinkAddress]) -> ConflictProbe {
        let targets = addresses.iter().filter_map(|address| self.announce_target(*address));
        ConflictProbe {
            targets: targets.collect(),
            local_macs: self.kernel.links.iter().filter_map(|link| link.mac).collect(),
            ..ConflictProbe::default()
        }
    }
}
