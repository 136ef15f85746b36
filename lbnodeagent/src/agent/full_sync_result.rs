//! The results of the last full sync, which are reused to place individual VIPs until the next one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use decisions::placement::config::NodeConfig;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan::ReservedBy;
use decisions::placement::reconcile_scope::LinkAddress;
use ipnet::IpNet;
use linux::conflict_probe::ConflictProbeParams;
use linux::neighbor::AnnounceTarget;

use super::membership::peer_tracker::CandidateSnapshot;

#[derive(Debug)]
pub(crate) struct FullSyncResult {
    pub(crate) config: NodeConfig,
    pub(crate) network: NodeNetwork,
    pub(crate) nodes: CandidateSnapshot,
    /// The addresses that must not be announced as VIPs, such as node IPs.
    pub(crate) reserved: BTreeMap<IpAddr, ReservedBy>,
}

impl FullSyncResult {
    pub(crate) fn blocks_takeovers_on(&self, link: u32) -> bool {
        self.network.eligibility.takeover_block(link).is_some()
    }

    /// Returns `None` if the link no longer exists, or can't be used for ARP or NDP announcements.
    pub(crate) fn announce_target(&self, (link, ip): LinkAddress) -> Option<AnnounceTarget> {
        AnnounceTarget::new(self.network.kernel.link(link)?, ip)
    }

    /// Builds the parameters for probing `addresses`. They list no node IPs, so a reply from another node counts like a
    /// reply from any other host.
    pub(crate) fn conflict_probe(&self, addresses: &[LinkAddress]) -> ConflictProbeParams {
        let targets = addresses.iter().filter_map(|address| self.announce_target(*address));
        let nodes = self.nodes.candidates.values();
        let own = self.network.kernel.addresses.iter();
        let own = own.filter(|own| !own.is_managed && !own.is_control_plane_vip && !own.is_tentative);
        let own = own.filter_map(|own| Some((own.link, IpNet::new(own.ip, own.prefix_len).ok()?)));
        ConflictProbeParams {
            own_addresses: own.collect(),
            targets: targets.collect(),
            local_macs: self.network.kernel.links.iter().filter_map(|link| link.mac).collect(),
            peer_macs: nodes.flat_map(|node| node.all_macs().copied()).collect(),
            ..ConflictProbeParams::default()
        }
    }
}
