//! The port filter: a VIP opens the ports of its Services, and no other port of the node.
//!
//! A VIP is an address of the node. Without a filter, daemons that listen on all addresses answer on it, and so do node
//! ports. [`PortFilterPlanner`] decides the content of the kernel's table. [`nft`] has the rules.
//!
//! Every node filters all VIPs, also those of other nodes. So a failover does not wait for a change of the table.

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

/// Ports that each VIP may have, whatever other Services use.
const GUARANTEED_PORTS: usize = 16;
/// Further ports of all VIPs together. The kernel charges about 100 bytes for each to the agent's memory limit.
const MAX_EXTRA_PORTS: usize = 65_536;

/// The number of a protocol, and a port.
pub type OpenPort = (u8, u16);

/// Elements of the table's sets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterElements {
    /// VIPs whose other ports are closed.
    pub addresses: Vec<IpAddr>,
    /// Open ports of VIPs.
    pub ports: Vec<(IpAddr, OpenPort)>,
    /// Addresses of nodes, which reach the agents' ports.
    pub nodes: Vec<IpAddr>,
    /// VIPs with ports that kube-proxy does not serve. The node's sockets may answer there.
    pub unproxied: Vec<IpAddr>,
}

/// A change of the kernel's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FilterChange {
    /// Replace the table. A family without VIPs gets none.
    Replace(FilterElements),
    /// Change single elements of existing tables.
    Update {
        /// Elements that the table has.
        removed: FilterElements,
        /// Elements that it lacks.
        added: FilterElements,
    },
}

impl FilterChange {
    /// The families that have a table after a replacement.
    pub(super) fn replaced_families(&self) -> Option<BTreeSet<Family>> {
        match self {
            Self::Replace(elements) => Some(elements.addresses.iter().copied().map(Family::of).collect()),
            Self::Update { .. } => None,
        }
    }
}

/// The desired content of the table, and its difference from the kernel's.
#[derive(Debug, Default)]
pub struct PortFilterPlanner {
    /// Open ports of each filtered VIP, sorted.
    vips: BTreeMap<IpAddr, Box<[OpenPort]>>,
    nodes: BTreeSet<IpAddr>,
    /// The kernel's ports of VIPs that have changed since the last write. None if the kernel does not filter the VIP.
    stale_vips: BTreeMap<IpAddr, Option<Box<[OpenPort]>>>,
    /// The kernel's nodes, if they have changed since the last write.
    stale_nodes: Option<BTreeSet<IpAddr>>,
    /// The filtered VIPs with ports that kube-proxy does not serve.
    unproxied: BTreeSet<IpAddr>,
    /// The VIPs that have entered or left `unproxied` since the last write.
    stale_unproxied: BTreeSet<IpAddr>,
    /// Ports that count against [`MAX_EXTRA_PORTS`].
    extra_ports: usize,
    /// VIPs that are not filtered, because they have too many ports.
    oversized_vips: BTreeSet<IpAddr>,
    /// The families that have a table since the last write.
    written_families: BTreeSet<Family>,
}

impl PortFilterPlanner {
    /// Closes all ports of a VIP except these. `service_ports` is None if its Services have too many ports to read.
    ///
    /// If `service_ports` do not fit into the table, all ports stay open. `external_ports` get the remaining room:
    /// anybody can write `externalIPs`, and must not turn off the filter of another Service.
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

    /// Sets whether the node's sockets may answer on the open ports of a filtered VIP.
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

    /// Sets the addresses of all nodes.
    pub fn set_nodes(&mut self, nodes: BTreeSet<IpAddr>) {
        if nodes != self.nodes {
            let previous = std::mem::replace(&mut self.nodes, nodes);
            self.stale_nodes.get_or_insert(previous);
        }
    }

    /// All addresses that were passed to [`Self::filter_vip`], and not to [`Self::unfilter_vip`] since.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.vips.keys().chain(&self.oversized_vips).copied()
    }

    /// Whether the kernel lacks a VIP that was added since the last write.
    pub fn has_new_vips(&self) -> bool {
        self.stale_vips
            .iter()
            .any(|(vip, previous)| previous.is_none() && self.vips.contains_key(vip))
    }

    /// The next change of the kernel's table, if any.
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

    /// Why VIPs expose ports of the node, and how to fix that. `error` is why the kernel refuses the table.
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

    /// The addresses of those families that have a table.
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

        // Both lists are empty if they are equal.
        (removed != added).then_some(FilterChange::Update { removed, added })
    }
}

impl FilterElements {
    /// Adds the elements that a VIP has with `ports`, and not with `other_ports`.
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
