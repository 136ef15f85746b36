//! The port filter ensures that only a VIP's Service ports are reachable through that VIP.
//!
//! A VIP is one of the node's addresses. Without a filter, node ports and daemons that listen on all addresses would be
//! reachable through it. [`PortFilterPlanner`] computes the table's content, and [`nft`] defines its rules.
//!
//! Every node filters all VIPs, including those that other nodes own, so that a failover doesn't have to wait for a
//! table update.

pub mod drop_counter;
pub mod external_ips;
pub mod nft;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use crds::legacy_text::OPEN_PORTS_MARKER;
use decisions::placement::node_problem::join_or_none;

use super::table_writer::WriteMode;
use super::vip_families;

/// Every VIP can have this many open ports, regardless of how many ports other VIPs use.
const GUARANTEED_PORTS: usize = 16;
/// Maximum number of open ports in excess of `GUARANTEED_PORTS`, summed over all VIPs. The kernel charges about 100
/// bytes per port to the agent's memory limit.
const MAX_EXTRA_PORTS: usize = 65_536;

/// An IP protocol number and a port.
pub type OpenPort = (u8, u16);

/// The content of the port filter's nftables sets, with one field per set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterElements {
    /// The filtered VIPs. All their ports are closed, except those listed in `ports`.
    pub addresses: Vec<IpAddr>,
    /// Open ports of VIPs.
    pub ports: Vec<(IpAddr, OpenPort)>,
    /// The nodes' IPs. They may reach the agent's gossip and heartbeat ports through a VIP.
    pub nodes: Vec<IpAddr>,
    /// VIPs with a Service that kube-proxy doesn't handle. Processes on the node may accept connections to these VIPs'
    /// open ports.
    pub unproxied: Vec<IpAddr>,
}

/// A change to the port filter's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FilterChange {
    /// Replaces the whole table. An IP family without VIPs gets no table.
    Replace(FilterElements),
    /// Adds and removes individual elements in the existing tables.
    Update {
        /// Elements to delete, all of which must exist in the table.
        removed: FilterElements,
        /// Elements to insert.
        added: FilterElements,
    },
}

impl FilterChange {
    /// If this change replaces the table, returns the IP families that have a table afterwards.
    pub(super) fn replaced_families(&self) -> Option<BTreeSet<Family>> {
        match self {
            Self::Replace(elements) => Some(elements.addresses.iter().copied().map(Family::of).collect()),
            Self::Update { .. } => None,
        }
    }
}

/// Tracks the port filter's desired content, and how it differs from the table in the kernel.
#[derive(Debug, Default)]
pub struct PortFilterPlanner {
    /// Open ports of each filtered VIP, sorted.
    vips: BTreeMap<IpAddr, Box<[OpenPort]>>,
    nodes: BTreeSet<IpAddr>,
    /// The VIPs that have changed since the last write, each with the ports that the kernel still has for it. The value
    /// is `None` if the kernel doesn't filter the VIP.
    stale_vips: BTreeMap<IpAddr, Option<Box<[OpenPort]>>>,
    /// The node IPs that the kernel still has, if `nodes` has changed since the last write.
    stale_nodes: Option<BTreeSet<IpAddr>>,
    /// The filtered VIPs with a Service that kube-proxy doesn't handle.
    unproxied: BTreeSet<IpAddr>,
    /// The VIPs that have entered or left `unproxied` since the last write.
    stale_unproxied: BTreeSet<IpAddr>,
    /// The number of open ports that count against [`MAX_EXTRA_PORTS`].
    extra_ports: usize,
    /// VIPs that are not filtered, because they have too many ports.
    oversized_vips: BTreeSet<IpAddr>,
    /// The IP families that had a table after the last write.
    written_families: BTreeSet<Family>,
}

impl PortFilterPlanner {
    /// Closes all of a VIP's ports except `service_ports` and `external_ports`. `service_ports` is `None` if a Service
    /// has so many ports that the agent truncated the list.
    ///
    /// If `service_ports` is `None` or doesn't fit into the table, the VIP isn't filtered at all. In contrast,
    /// `external_ports` that don't fit stay closed. They come from `externalIPs`, which any Service author can set, so
    /// they must not be able to turn off another Service's filter.
    pub fn filter_vip(
        &mut self,
        vip: IpAddr,
        service_ports: Option<impl Iterator<Item = OpenPort>>,
        external_ports: impl Iterator<Item = OpenPort>,
    ) {
        let current_extra = self.vips.get(&vip).map_or(0, |ports| count_extra_ports(ports));
        let room = GUARANTEED_PORTS + MAX_EXTRA_PORTS - (self.extra_ports - current_extra);
        let service_ports: Option<Vec<OpenPort>> = service_ports.map(|ports| ports.take(room + 1).collect());
        let Some(mut ports) = service_ports.filter(|ports| ports.len() <= room) else {
            self.set_ports(vip, None);
            self.oversized_vips.insert(vip);
            return;
        };

        ports.extend(external_ports.take(room - ports.len()));
        ports.sort_unstable();
        ports.dedup();
        self.set_ports(vip, Some(ports.into()));
        self.oversized_vips.remove(&vip);
    }

    pub fn unfilter_vip(&mut self, vip: IpAddr) {
        self.set_ports(vip, None);
        self.oversized_vips.remove(&vip);
    }

    /// Sets whether the node's own sockets may accept connections to a filtered VIP's open ports.
    pub fn set_unproxied(&mut self, vip: IpAddr, is_unproxied: bool) {
        let has_changed = if is_unproxied && self.vips.contains_key(&vip) {
            self.unproxied.insert(vip)
        } else {
            self.unproxied.remove(&vip)
        };
        if has_changed && !self.stale_unproxied.remove(&vip) {
            self.stale_unproxied.insert(vip);
        }
    }

    fn set_ports(&mut self, vip: IpAddr, ports: Option<Box<[OpenPort]>>) {
        if ports.is_none() {
            self.set_unproxied(vip, false);
        }
        if self.vips.get(&vip) == ports.as_ref() {
            return;
        }

        self.extra_ports += ports.as_deref().map_or(0, count_extra_ports);
        let previous = match ports {
            Some(ports) => self.vips.insert(vip, ports),
            None => self.vips.remove(&vip),
        };
        self.extra_ports -= previous.as_deref().map_or(0, count_extra_ports);
        self.stale_vips.entry(vip).or_insert(previous);
    }

    /// Sets the node IPs, which may reach the agent's gossip and heartbeat ports through a VIP.
    pub fn set_nodes(&mut self, nodes: BTreeSet<IpAddr>) {
        if nodes != self.nodes {
            let previous = std::mem::replace(&mut self.nodes, nodes);
            self.stale_nodes.get_or_insert(previous);
        }
    }

    /// All VIPs that should be filtered, including those that have too many ports.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.vips.keys().chain(&self.oversized_vips).copied()
    }

    /// Whether any VIP was added after the last write, which means that the kernel doesn't filter it yet.
    pub fn has_new_vips(&self) -> bool {
        self.stale_vips
            .iter()
            .any(|(vip, previous)| previous.is_none() && self.vips.contains_key(vip))
    }

    /// Returns the change that brings the kernel's table up to date, or `None` if no change is needed. The planner then
    /// assumes that the caller has applied the change.
    pub fn next_change(&mut self, mode: WriteMode) -> Option<FilterChange> {
        let stale_vips = std::mem::take(&mut self.stale_vips);
        let stale_nodes = self.stale_nodes.take();
        let stale_unproxied = std::mem::take(&mut self.stale_unproxied);
        let previous_families = std::mem::replace(&mut self.written_families, vip_families(&self.vips));

        if mode == WriteMode::Update && previous_families == self.written_families {
            self.build_update(stale_vips, stale_nodes, stale_unproxied)
        } else {
            Some(FilterChange::Replace(self.elements()))
        }
    }

    /// Returns a message with the cause and the fix if any VIP that should be filtered isn't. If the kernel rejected
    /// the table, pass its error as `error`.
    pub fn problem(&self, error: Option<&str>) -> Option<String> {
        let opt_out_hint = "or set openNodePorts: true in the ServiceGroups to accept this";
        if let Some(error) = error.filter(|_| !self.vips.is_empty()) {
            return Some(format!(
                "{OPEN_PORTS_MARKER} on the addresses of all Services, because nf_tables refuses the port filter: \
                 {error}. Use a kernel with nf_tables and its modules nft_ct, nft_fib_ipv4 and nft_fib_ipv6, \
                 {opt_out_hint}"
            ));
        }

        let oversized_vips: Vec<&IpAddr> = self.oversized_vips.iter().collect();
        (!oversized_vips.is_empty()).then(|| {
            format!(
                "{OPEN_PORTS_MARKER} on {}, because the port filter has no room for the ports of their Services. Give \
                 Services fewer ports, {opt_out_hint}",
                join_or_none(&oversized_vips)
            )
        })
    }

    fn elements(&self) -> FilterElements {
        let ports = self
            .vips
            .iter()
            .flat_map(|(vip, ports)| ports.iter().map(|port| (*vip, *port)));
        FilterElements {
            addresses: self.vips.keys().copied().collect(),
            ports: ports.collect(),
            nodes: self.filter_by_family(self.nodes.iter()),
            unproxied: self.unproxied.iter().copied().collect(),
        }
    }

    /// Keeps only the addresses whose IP family has a table.
    fn filter_by_family<'a>(&self, addresses: impl Iterator<Item = &'a IpAddr>) -> Vec<IpAddr> {
        let families = vip_families(&self.vips);
        addresses
            .copied()
            .filter(|ip| families.contains(&Family::of(*ip)))
            .collect()
    }

    fn build_update(
        &self,
        stale_vips: BTreeMap<IpAddr, Option<Box<[OpenPort]>>>,
        stale_nodes: Option<BTreeSet<IpAddr>>,
        stale_unproxied: BTreeSet<IpAddr>,
    ) -> Option<FilterChange> {
        let mut removed = FilterElements::default();
        let mut added = FilterElements::default();
        for (vip, previous) in stale_vips {
            let previous = previous.as_deref();
            let current = self.vips.get(&vip).map(AsRef::as_ref);
            removed.add_difference(vip, previous, current);
            added.add_difference(vip, current, previous);
        }

        if let Some(previous) = stale_nodes {
            removed.nodes = self.filter_by_family(previous.difference(&self.nodes));
            added.nodes = self.filter_by_family(self.nodes.difference(&previous));
        }

        let is_added = |vip: &IpAddr| self.unproxied.contains(vip);
        (added.unproxied, removed.unproxied) = stale_unproxied.into_iter().partition(is_added);

        // No element is both removed and added, so the two are equal only if both are empty.
        (removed != added).then_some(FilterChange::Update { removed, added })
    }
}

impl FilterElements {
    /// Adds the VIP's ports that are in `ports` but not in `other_ports`. For either list, `None` means that the VIP
    /// isn't filtered. If only `other_ports` is `None`, the VIP itself is added too.
    fn add_difference(&mut self, vip: IpAddr, ports: Option<&[OpenPort]>, other_ports: Option<&[OpenPort]>) {
        let Some(ports) = ports else { return };
        if other_ports.is_none() {
            self.addresses.push(vip);
        }

        let other_ports = other_ports.unwrap_or_default();
        let missing = ports.iter().filter(|port| other_ports.binary_search(port).is_err());
        self.ports.extend(missing.map(|port| (vip, *port)));
    }
}

const fn count_extra_ports(ports: &[OpenPort]) -> usize {
    ports.len().saturating_sub(GUARANTEED_PORTS)
}
