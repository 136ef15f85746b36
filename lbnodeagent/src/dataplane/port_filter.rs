//! The port filter: a VIP opens the ports of its Services, and no other port of the node.
//!
//! A VIP is an address of the node. Without a filter, daemons that listen on all addresses answer on it, and so do node ports.
//! [`PortFilter`] decides the content of the kernel's table and when to write it. [`nft`] has the rules.
//!
//! Every node filters all VIPs, also those of other nodes. So a failover does not wait for a change of the table.

pub mod external_ips;
pub mod nft;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::placement::problem::{OPEN_PORTS, listed};

/// Lifetime of a VIP in the kernel's table. A table that no agent maintains must not close ports that Services get later.
pub const ADDRESS_TIMEOUT: Duration = Duration::from_mins(15);
/// Time after which the table is replaced, which renews its VIPs.
const RENEW_INTERVAL: Duration = Duration::from_mins(5);
/// Time after which a table that the kernel refused is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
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

/// Identity of the kernel's tables, by family. It changes if another program removes a table, empties it or restores a saved one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint([Option<nft::TableIdentity>; 2]);

/// State of the kernel's table.
#[derive(Debug, Default)]
enum TableState {
    /// The table is missing, or another process wrote it.
    #[default]
    Unknown,
    Written {
        replaced_at: Duration,
        families: BTreeSet<Family>,
        fingerprint: Fingerprint,
    },
    Refused {
        at: Duration,
        error: String,
    },
}

/// The wanted content of the table, and its difference to the kernel's.
#[derive(Debug, Default)]
pub struct PortFilter {
    /// Open ports of each filtered VIP, sorted.
    vips: BTreeMap<IpAddr, Box<[OpenPort]>>,
    nodes: BTreeSet<IpAddr>,
    /// The kernel's ports of VIPs that have changed since the last write. None if the kernel does not filter the VIP.
    outdated_vips: BTreeMap<IpAddr, Option<Box<[OpenPort]>>>,
    /// The kernel's nodes, if they have changed since the last write.
    outdated_nodes: Option<BTreeSet<IpAddr>>,
    /// Ports that count against [`MAX_EXTRA_PORTS`].
    extra_ports: usize,
    /// VIPs that are not filtered, because they have too many ports.
    oversized: BTreeSet<IpAddr>,
    table: TableState,
}

impl PortFilter {
    /// Closes all ports of a VIP except these. `own` are those of its Services, or None if they are too many to be read.
    ///
    /// If `own` do not fit into the table, all ports stay open. `external` get the room that is left: anybody can write `externalIPs`,
    /// and must not turn the filter of another Service off.
    pub fn close(
        &mut self,
        vip: IpAddr,
        own: Option<impl Iterator<Item = OpenPort>>,
        external: impl Iterator<Item = OpenPort>,
    ) {
        let present = self.vips.get(&vip).map_or(0, |ports| count_extra(ports));
        let room = GUARANTEED_PORTS + MAX_EXTRA_PORTS - (self.extra_ports - present);
        let own: Option<Vec<OpenPort>> = own.map(|own| own.take(room + 1).collect());
        let Some(mut ports) = own.filter(|own| own.len() <= room) else {
            self.set_ports(vip, None);
            self.oversized.insert(vip);
            return;
        };

        ports.extend(external.take(room - ports.len()));
        ports.sort_unstable();
        ports.dedup();
        self.set_ports(vip, Some(ports.into()));
        self.oversized.remove(&vip);
    }

    /// Ends the filtering of an address.
    pub fn open(&mut self, vip: IpAddr) {
        self.set_ports(vip, None);
        self.oversized.remove(&vip);
    }

    fn set_ports(&mut self, vip: IpAddr, ports: Option<Box<[OpenPort]>>) {
        if self.vips.get(&vip) == ports.as_ref() {
            return;
        }

        self.extra_ports += ports.as_deref().map_or(0, count_extra);
        let before = match ports {
            Some(ports) => self.vips.insert(vip, ports),
            None => self.vips.remove(&vip),
        };
        self.extra_ports -= before.as_deref().map_or(0, count_extra);
        self.outdated_vips.entry(vip).or_insert(before);
    }

    /// Sets the addresses of all nodes.
    pub fn set_nodes(&mut self, nodes: BTreeSet<IpAddr>) {
        if nodes != self.nodes {
            let before = std::mem::replace(&mut self.nodes, nodes);
            self.outdated_nodes.get_or_insert(before);
        }
    }

    /// All addresses that were passed to [`Self::close`], and not opened since.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.vips.keys().chain(&self.oversized).copied()
    }

    /// Whether the kernel lacks a VIP that was closed since the last write.
    pub fn has_new_vips(&self) -> bool {
        let mut outdated = self.outdated_vips.iter();
        outdated.any(|(vip, before)| before.is_none() && self.vips.contains_key(vip))
    }

    /// The change to make now. Pass its result to [`Self::record_result`].
    pub fn next_change(&mut self, now: Duration) -> Option<FilterChange> {
        let outdated_vips = std::mem::take(&mut self.outdated_vips);
        let outdated_nodes = self.outdated_nodes.take();
        let is_due = self.due().is_some_and(|due| due <= now);

        match &self.table {
            TableState::Refused { .. } if !is_due => None,
            TableState::Written { families, .. } if !is_due && *families == self.families() => {
                self.difference(outdated_vips, outdated_nodes)
            }
            _ => Some(FilterChange::Replace(self.elements())),
        }
    }

    /// Records the result of a change. After a failed update, [`Self::next_change`] replaces the table at once.
    pub fn record_result(&mut self, now: Duration, is_replacement: bool, result: io::Result<Fingerprint>) {
        self.table = match result {
            Ok(_) if !is_replacement => return,
            Err(_) if !is_replacement => TableState::Unknown,
            Ok(fingerprint) => TableState::Written {
                replaced_at: now,
                families: self.families(),
                fingerprint,
            },
            Err(error) => TableState::Refused {
                at: now,
                error: error.to_string(),
            },
        };
    }

    /// The fingerprint that the kernel's tables must keep. None if there is no table.
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        match &self.table {
            TableState::Written {
                families, fingerprint, ..
            } if !families.is_empty() => Some(*fingerprint),
            _ => None,
        }
    }

    /// Has the table replaced by the next change.
    pub fn invalidate(&mut self) {
        self.table = TableState::Unknown;
    }

    /// When the table has to be replaced, even if nothing changes.
    pub fn due(&self) -> Option<Duration> {
        match &self.table {
            _ if self.vips.is_empty() => None,
            TableState::Unknown => None,
            TableState::Written { replaced_at, .. } => Some(*replaced_at + RENEW_INTERVAL),
            TableState::Refused { at, .. } => Some(*at + RETRY_INTERVAL),
        }
    }

    /// Why VIPs open ports of the node that they should not, and the way out.
    pub fn problem(&self) -> Option<String> {
        let accept = "or set openNodePorts: true in the ServiceGroups to accept this";
        if let TableState::Refused { error, .. } = &self.table
            && !self.vips.is_empty()
        {
            return Some(format!(
                "{OPEN_PORTS} on the addresses of all Services, because nf_tables refuses the port filter: {error}. Use a kernel with \
                 nf_tables and its modules nft_ct, nft_fib_ipv4 and nft_fib_ipv6, {accept}"
            ));
        }

        let oversized: Vec<&IpAddr> = self.oversized.iter().collect();
        (!oversized.is_empty()).then(|| {
            format!(
                "{OPEN_PORTS} on {}, because the port filter has no room for the ports of their Services. Give Services fewer ports, \
                 {accept}",
                listed(&oversized)
            )
        })
    }

    fn families(&self) -> BTreeSet<Family> {
        // IPv4 addresses sort before all others.
        let ends = [self.vips.first_key_value(), self.vips.last_key_value()];
        ends.into_iter().flatten().map(|(vip, _)| Family::of(*vip)).collect()
    }

    fn elements(&self) -> FilterElements {
        let vips = self.vips.iter();
        let ports = vips.flat_map(|(vip, ports)| ports.iter().map(|port| (*vip, *port)));
        FilterElements {
            addresses: self.vips.keys().copied().collect(),
            ports: ports.collect(),
            nodes: self.with_table(self.nodes.iter()),
        }
    }

    /// The addresses of those families that have a table.
    fn with_table<'a>(&self, addresses: impl Iterator<Item = &'a IpAddr>) -> Vec<IpAddr> {
        let families = self.families();
        let addresses = addresses.copied();
        addresses.filter(|ip| families.contains(&Family::of(*ip))).collect()
    }

    fn difference(
        &self,
        outdated_vips: BTreeMap<IpAddr, Option<Box<[OpenPort]>>>,
        outdated_nodes: Option<BTreeSet<IpAddr>>,
    ) -> Option<FilterChange> {
        let (mut removed, mut added) = (FilterElements::default(), FilterElements::default());
        for (vip, before) in outdated_vips {
            let (before, after) = (before.as_deref(), self.vips.get(&vip).map(AsRef::as_ref));
            removed.add_difference(vip, before, after);
            added.add_difference(vip, after, before);
        }

        if let Some(before) = outdated_nodes {
            removed.nodes = self.with_table(before.difference(&self.nodes));
            added.nodes = self.with_table(self.nodes.difference(&before));
        }
        // Both lists are empty if they are equal.
        (removed != added).then_some(FilterChange::Update { removed, added })
    }
}

impl FilterElements {
    /// Adds the elements that a VIP has with `ports`, and not with `other`.
    fn add_difference(&mut self, vip: IpAddr, ports: Option<&[OpenPort]>, other: Option<&[OpenPort]>) {
        let Some(ports) = ports else { return };
        if other.is_none() {
            self.addresses.push(vip);
        }
        let is_missing = |port: &&OpenPort| other.is_none_or(|other| other.binary_search(port).is_err());
        self.ports
            .extend(ports.iter().filter(is_missing).map(|port| (vip, *port)));
    }
}

const fn count_extra(ports: &[OpenPort]) -> usize {
    ports.len().saturating_sub(GUARANTEED_PORTS)
}
