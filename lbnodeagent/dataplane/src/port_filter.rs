//! The port filter ensures that only a VIP's Service ports are reachable through that VIP.
//!
//! A VIP is one of the node's addresses. Without a filter, node ports and daemons that listen on all addresses would be
//! reachable through it. [`PortFilterPlanner`] computes the table's content, and [`nft`] defines its rules.
//!
//! The filter also *closes* a Service's ports to outside clients, if its source ranges leave out the VIP's IP family.
//! The filter enforces the source ranges that kube-proxy ignores: the annotation, and the field if a Service lists its
//! own VIP in `externalIPs`. See [`crds::source_ranges`].
//!
//! kube-proxy denies a connection by leaving it untranslated and dropping it later, so a [host port](crate::host_ports)
//! can take it in between. On a node with host ports, the filter therefore also enforces `loadBalancerSourceRanges`,
//! and refuses connections to ports without endpoints while its [`nft::LEASE`] is valid.
//!
//! Every node filters all VIPs, including those that other nodes own, so that a failover doesn't have to wait for a
//! table update.

pub mod client_links;
pub mod drop_counter;
pub mod external_ips;
mod flush_guard;
pub mod nft;
pub(crate) mod port_blocks;
pub mod range_lists;
#[cfg(test)]
mod tests;
pub mod unserved_ports;
pub mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;

use self::port_blocks::{PortBlock, PortCover};
use self::range_lists::{GUARANTEED_RANGES, RangeList, RangeListId, RangeListIndex};
use crate::table_writer::WriteMode;
use crate::vip_families;

/// Every VIP can have this many blocks of each kind, such as open or closed, regardless of how many other VIPs use.
pub const GUARANTEED_BLOCKS: usize = 16;
/// Maximum number of blocks in excess of `GUARANTEED_BLOCKS`, summed over all VIPs. The kernel charges about 100 bytes
/// per block to the agent's memory limit.
const MAX_EXTRA_BLOCKS: usize = 65_536;

/// An IP protocol number and a port.
pub type Port = (u8, u16);

/// What the filter must do for one VIP.
#[derive(Clone, Debug, Default)]
pub struct VipFilter {
    /// Whether to drop the traffic to all ports except `service_ports` and `external_ports`.
    pub is_filtered: bool,
    pub service_ports: Vec<Port>,
    /// The ports that Services open through `externalIPs`.
    pub external_ports: Vec<Port>,
    /// The Service ports that refuse new connections from outside the cluster.
    pub closed_ports: Vec<Port>,
    pub restrictions: Vec<PortRestriction>,
    /// The Service ports that refuse all new connections, because they have no endpoint.
    pub unserved_ports: Vec<Port>,
    /// Whether the VIP has a Service that kube-proxy doesn't handle.
    pub is_unproxied: bool,
    /// The addresses of the Services' endpoints. They are only needed with more than [`GUARANTEED_BLOCKS`] ports.
    pub endpoints: Vec<IpAddr>,
}

/// One Service's source ranges on a VIP.
#[derive(Clone, Debug)]
pub struct PortRestriction {
    pub check: RangeCheck,
    pub ports: Vec<Port>,
    /// The networks in the VIP's IP family from which outside clients may connect.
    pub networks: Vec<IpNet>,
}

/// Whether anything but the filter enforces a list of source ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RangeCheck {
    /// kube-proxy may admit every client.
    Sole,
    /// The filter repeats kube-proxy's check, because a host port could bypass it.
    Repeated,
}

/// One of a VIP's set elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VipElement {
    /// Drops the traffic to all ports that aren't `Open`.
    Filtered,
    /// Lets processes on the node accept connections to the `Open` ports.
    Unproxied,
    /// The `Open` blocks contain other ports too, so connections may only be translated to an `Endpoint`.
    Rounded,
    Endpoint(IpAddr),
    Open(PortBlock),
    Closed(PortBlock),
    /// Drops new connections from outside clients that aren't in the list. A block has only one list.
    Restricted(PortBlock, RangeListId, RangeCheck),
    Unserved(PortBlock),
}

impl VipElement {
    const fn range_list(&self) -> Option<RangeListId> {
        match self {
            Self::Restricted(_, list, _) => Some(*list),
            _ => None,
        }
    }
}

/// The content of the port filter's nftables sets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterElements {
    pub vips: Vec<(IpAddr, VipElement)>,
    /// The nodes' IPs. They may reach closed ports, and the agent's gossip and heartbeat ports through a VIP.
    pub nodes: Vec<IpAddr>,
    /// The links on which outside clients arrive, once for each IP family that has a table.
    pub client_links: Vec<(Family, u32)>,
    pub range_lists: Vec<(RangeListId, RangeList)>,
    /// Whether a new table gets the chains for `Restricted` and `Unserved` elements. Always false in an update.
    pub checks_clients: bool,
}

impl FilterElements {
    fn families(&self) -> BTreeSet<Family> {
        self.vips.iter().map(|(vip, _)| Family::of(*vip)).collect()
    }

    fn checks_endpoints(&self) -> bool {
        self.vips.iter().any(|(_, element)| *element == VipElement::Rounded)
    }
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
    pub(crate) fn replaced_families(&self) -> Option<BTreeSet<Family>> {
        match self {
            Self::Replace(elements) => Some(elements.families()),
            Self::Update { .. } => None,
        }
    }
}

/// How the filter tells the cluster's own traffic from outside clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficSources {
    pub nodes: BTreeSet<IpAddr>,
    /// See [`client_links::client_links`].
    pub client_links: BTreeSet<u32>,
}

/// Tracks the port filter's desired content, and how it differs from the table in the kernel.
#[derive(Debug, Default)]
pub struct PortFilterPlanner {
    /// Each VIP's elements, sorted and never empty.
    vips: BTreeMap<IpAddr, Box<[VipElement]>>,
    sources: TrafficSources,
    /// The VIPs that have changed since the last write, each with the elements that the kernel still has for it.
    stale_vips: BTreeMap<IpAddr, Box<[VipElement]>>,
    /// The sources that the kernel still has, if they have changed since the last write.
    stale_sources: Option<TrafficSources>,
    /// The number of blocks that count against [`MAX_EXTRA_BLOCKS`].
    extra_blocks: usize,
    /// The VIPs whose ports were rounded up to larger blocks.
    rounded_vips: BTreeSet<IpAddr>,
    range_lists: RangeListIndex,
    /// The VIPs on which a [`RangeCheck::Sole`] admits fewer clients than its Service lists, for lack of room.
    truncated_vips: BTreeSet<IpAddr>,
    /// Whether any VIP has had a `Restricted` or `Unserved` element. This stays true, or the table would be replaced
    /// whenever a Service gets its first Pod.
    checks_clients: bool,
    written_layout: TableLayout,
}

/// The properties of the tables that can only be changed by replacing them.
#[derive(Debug, Default, PartialEq, Eq)]
struct TableLayout {
    /// The IP families that have a table.
    families: BTreeSet<Family>,
    /// Whether any VIP has the [`VipElement::Rounded`] element, which needs another chain.
    checks_endpoints: bool,
    checks_clients: bool,
}

impl PortFilterPlanner {
    /// Sets a VIP's policy. The default policy removes the VIP from the table.
    ///
    /// If the table has no room for the Service ports, they are rounded up to larger blocks. The blocks can include a
    /// daemon's port, a node port or a host port, so connections to the VIP may then only reach its `endpoints`. In
    /// contrast, `external_ports` that don't fit stay closed. Any Service author can set `externalIPs`, and must not be
    /// able to weaken another Service's filter.
    pub fn set_policy(&mut self, vip: IpAddr, mut policy: VipFilter) {
        let other_blocks = self.extra_blocks - count_extra_blocks(self.elements_of(vip));
        let room = GUARANTEED_BLOCKS + MAX_EXTRA_BLOCKS.saturating_sub(other_blocks);

        let mut elements = self.plan_restrictions(vip, &mut policy, room);
        // Rounded blocks would refuse other Services' connections.
        let unserved = PortCover::new(policy.unserved_ports.into_iter(), usize::MAX);
        elements.extend(unserved.blocks.into_iter().take(room).map(VipElement::Unserved));
        self.checks_clients |= !elements.is_empty();

        let closed = PortCover::new(policy.closed_ports.into_iter(), room);
        let mut is_exact = closed.is_exact;
        elements.extend(closed.blocks.into_iter().map(VipElement::Closed));
        if policy.is_filtered {
            let open = PortCover::new(policy.service_ports.into_iter(), room);
            is_exact &= open.is_exact;
            elements.push(VipElement::Filtered);
            if open.is_exact {
                elements.extend(policy.is_unproxied.then_some(VipElement::Unproxied));
            } else {
                let endpoints = policy.endpoints.into_iter();
                let in_family = endpoints.filter(|ip| Family::of(*ip) == Family::of(vip));
                elements.extend(in_family.map(VipElement::Endpoint).chain([VipElement::Rounded]));
            }

            let external = policy.external_ports.into_iter().map(PortBlock::from);
            let external = external.take(room.saturating_sub(open.blocks.len()));
            elements.extend(open.blocks.into_iter().chain(external).map(VipElement::Open));
        }
        elements.sort_unstable();
        elements.dedup();

        if is_exact {
            self.rounded_vips.remove(&vip);
        } else {
            self.rounded_vips.insert(vip);
        }
        self.set_elements(vip, elements);
    }

    /// Returns a VIP's `Restricted` elements, of which there are at most `room`.
    ///
    /// If a repeated check doesn't fit, it is left to kube-proxy. A sole check has no such backup, so it keeps only
    /// its first ranges, and ports that don't fit are added to the policy's `closed_ports`.
    fn plan_restrictions(&mut self, vip: IpAddr, policy: &mut VipFilter, room: usize) -> Vec<VipElement> {
        let family = Family::of(vip);
        let mut restrictions = std::mem::take(&mut policy.restrictions);
        restrictions.sort_by_key(|restriction| restriction.check);
        self.truncated_vips.remove(&vip);

        let mut restricted = BTreeMap::new();
        for PortRestriction { check, ports, networks } in restrictions {
            let mut blocks = PortCover::new(ports.iter().copied(), usize::MAX).blocks;
            blocks.retain(|block| !restricted.contains_key(block));
            if blocks.is_empty() {
                continue;
            }

            let has_room = restricted.len() + blocks.len() <= room;
            let mut insert = |networks| has_room.then(|| self.range_lists.insert(family, networks))?;
            let mut list = insert(&networks);
            if list.is_none() && check == RangeCheck::Sole {
                list = networks.get(..GUARANTEED_RANGES).and_then(insert);
                self.truncated_vips.insert(vip);
                if list.is_none() {
                    policy.closed_ports.extend(ports);
                }
            }

            if let Some(list) = list {
                let to_entry = |block| (block, VipElement::Restricted(block, list, check));
                restricted.extend(blocks.into_iter().map(to_entry));
            }
        }
        restricted.into_values().collect()
    }

    fn set_elements(&mut self, vip: IpAddr, elements: Vec<VipElement>) {
        if self.elements_of(vip) == elements {
            return;
        }

        self.extra_blocks -= count_extra_blocks(self.elements_of(vip));
        self.extra_blocks += count_extra_blocks(&elements);
        for list in elements.iter().filter_map(VipElement::range_list) {
            self.range_lists.add_user(list);
        }

        let previous = if elements.is_empty() {
            self.vips.remove(&vip)
        } else {
            self.vips.insert(vip, elements.into())
        };
        let previous = previous.unwrap_or_default();
        for list in previous.iter().filter_map(VipElement::range_list) {
            self.range_lists.remove_user(list);
        }
        self.stale_vips.entry(vip).or_insert(previous);
    }

    /// Removes the VIPs for which `is_kept` returns false.
    pub fn retain_vips(&mut self, is_kept: impl Fn(IpAddr) -> bool) {
        let removed: Vec<IpAddr> = self.vips.keys().copied().filter(|vip| !is_kept(*vip)).collect();
        for vip in removed {
            self.set_policy(vip, VipFilter::default());
        }
    }

    /// Stops filtering all VIPs, but keeps the ports closed that kube-proxy would open to everyone. Host ports need no
    /// protection, because they only match the node's addresses.
    pub fn keep_only_closed_ports(&mut self) {
        let is_kept =
            |it: &VipElement| matches!(it, VipElement::Closed(_) | VipElement::Restricted(.., RangeCheck::Sole));
        for (vip, elements) in self.vips.clone() {
            self.set_elements(vip, elements.into_iter().filter(is_kept).collect());
        }
    }

    /// Whether the table had no room for all that a [`RangeCheck::Sole`] admits on a VIP.
    pub fn has_truncated_ranges(&self, vip: IpAddr) -> bool {
        self.truncated_vips.contains(&vip)
    }

    /// The VIPs for which [`Self::has_truncated_ranges`] is true.
    pub fn truncated_vips(&self) -> impl Iterator<Item = IpAddr> {
        self.truncated_vips.iter().copied()
    }

    /// Whether the table had no room for a VIP's exact ports.
    pub fn is_rounded(&self, vip: IpAddr) -> bool {
        self.rounded_vips.contains(&vip)
    }

    pub fn set_sources(&mut self, sources: TrafficSources) {
        if sources != self.sources {
            let previous = std::mem::replace(&mut self.sources, sources);
            self.stale_sources.get_or_insert(previous);
        }
    }

    fn elements_of(&self, vip: IpAddr) -> &[VipElement] {
        self.vips.get(&vip).map(AsRef::as_ref).unwrap_or_default()
    }

    /// Whether any VIP was added after the last write, which means that the kernel doesn't restrict it yet.
    pub fn has_new_vips(&self) -> bool {
        self.stale_vips
            .iter()
            .any(|(vip, previous)| previous.is_empty() && self.vips.contains_key(vip))
    }

    /// Returns the change that brings the kernel's table up to date, or `None` if no change is needed. The planner then
    /// assumes that the caller has applied the change.
    pub fn next_change(&mut self, mode: WriteMode) -> Option<FilterChange> {
        let stale_vips = std::mem::take(&mut self.stale_vips);
        let stale_sources = self.stale_sources.take();
        let list_changes = self.range_lists.take_changes();
        let is_rounded = |vip: &IpAddr| self.elements_of(*vip).binary_search(&VipElement::Rounded).is_ok();
        let layout = TableLayout {
            families: vip_families(&self.vips),
            checks_endpoints: self.rounded_vips.iter().any(is_rounded),
            checks_clients: self.checks_clients,
        };
        let previous_layout = std::mem::replace(&mut self.written_layout, layout);

        if mode == WriteMode::Update && previous_layout == self.written_layout {
            self.build_update(stale_vips, stale_sources, list_changes)
        } else {
            Some(FilterChange::Replace(self.elements()))
        }
    }

    /// Returns a message with the cause and the fix if any VIP should be filtered. `error` is the error with which the
    /// kernel rejected the table.
    pub fn problem(&self, error: &str) -> Option<String> {
        let is_needed = self.vips.values().any(|it| it.first() == Some(&VipElement::Filtered));
        is_needed.then(|| {
            format!(
                "all ports of this node are open on the addresses of all Services, because nf_tables refuses the port \
                 filter: \
                 {error}. Use a kernel with nf_tables and its modules nft_ct, nft_fib_ipv4 and nft_fib_ipv6, or set \
                 openNodePorts: true in the ServiceGroups to accept this"
            )
        })
    }

    fn elements(&self) -> FilterElements {
        let mut elements = self.source_difference(&self.sources, &TrafficSources::default());
        for (vip, current) in &self.vips {
            elements.vips.extend(difference(*vip, current, &[]));
        }
        elements.range_lists = self.range_lists.all();
        elements.checks_clients = self.checks_clients;
        elements
    }

    /// The elements for the sources that are in `sources` but not in `other`, in the IP families that have a table.
    fn source_difference(&self, sources: &TrafficSources, other: &TrafficSources) -> FilterElements {
        let families = vip_families(&self.vips);
        let nodes = sources.nodes.difference(&other.nodes).copied();
        let links = sources.client_links.difference(&other.client_links);
        let in_families = |link: &u32| families.iter().copied().zip(std::iter::repeat(*link));
        FilterElements {
            nodes: nodes.filter(|ip| families.contains(&Family::of(*ip))).collect(),
            client_links: links.flat_map(in_families).collect(),
            ..FilterElements::default()
        }
    }

    fn build_update(
        &self,
        stale_vips: BTreeMap<IpAddr, Box<[VipElement]>>,
        stale_sources: Option<TrafficSources>,
        list_changes: [Vec<(RangeListId, RangeList)>; 2],
    ) -> Option<FilterChange> {
        let (mut removed, mut added) = stale_sources.map_or_else(Default::default, |previous| {
            let removed = self.source_difference(&previous, &self.sources);
            (removed, self.source_difference(&self.sources, &previous))
        });
        [removed.range_lists, added.range_lists] = list_changes;
        for (vip, previous) in stale_vips {
            let current = self.elements_of(vip);
            removed.vips.extend(difference(vip, &previous, current));
            added.vips.extend(difference(vip, current, &previous));
        }

        // No element is both removed and added, so the two are equal only if both are empty.
        (removed != added).then_some(FilterChange::Update { removed, added })
    }
}

/// Yields the VIP's elements that are in `elements` but not in the sorted list `other`.
fn difference(
    vip: IpAddr,
    elements: &[VipElement],
    other: &[VipElement],
) -> impl Iterator<Item = (IpAddr, VipElement)> {
    let missing = elements.iter().filter(|element| other.binary_search(element).is_err());
    missing.map(move |element| (vip, *element))
}

fn count_extra_blocks(elements: &[VipElement]) -> usize {
    let extra = |is_kind: fn(&&VipElement) -> bool| {
        elements
            .iter()
            .filter(is_kind)
            .count()
            .saturating_sub(GUARANTEED_BLOCKS)
    };
    extra(|it| matches!(it, VipElement::Open(_)))
        + extra(|it| matches!(it, VipElement::Closed(_)))
        + extra(|it| matches!(it, VipElement::Restricted(..)))
        + extra(|it| matches!(it, VipElement::Unserved(_)))
}
