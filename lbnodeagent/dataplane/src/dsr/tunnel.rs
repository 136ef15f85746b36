//! The tunnel between racks: a VXLAN link through which a node finds the open connections of routed VIPs in other
//! subnets, and forwards their packets.
//!
//! The DSR rules treat the nodes behind the link like any other peer, except that they get no new connections. A peer is
//! *far* in an IP family if it shares no subnet of that family with this node. Only far peers are queried through the
//! tunnel, but every node with a tunnel gets its replies, because two nodes can disagree on what they share.
//!
//! [`TunnelPlanner`] decides without I/O. [`TunnelChange`] writes the link and the guard table that protects it.

pub mod addresses;
pub mod config;
pub mod filter_probe;
mod guard;
mod health;
pub(crate) mod link;
pub mod peers;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crds::list::join_first;
use crds::{Family, limits};
use decisions::Uptime;

use self::addresses::{CARRIER_LINK, LOCAL_INDEX, TUNNEL_LINK, TUNNEL_PORT, next_hop};
use self::config::{LinkConfig, LocalEndpoint, TunnelConfig};
use self::health::{FarHop, TunnelHealth};
use self::peers::{TunnelPeer, TunnelPeerList};
use super::health::{HopProbe, PeerHop, ProbeFault};
use super::peers::{MAX_PEERS, PeerList};
use crate::table_writer::WriteMode;

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
const MAX_LISTED_NODES: usize = 3;

/// The tunnel's part of the DSR table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TunnelPaths {
    /// The link's index, if it is known yet. Flow queries work without it.
    pub link: Option<u32>,
    pub peers: Vec<TunnelPeer>,
    /// The numbers of the far peers to query in each IP family. Those that are least likely to reply come last.
    pub search_order: BTreeMap<Family, Vec<u32>>,
    /// The far peers that don't reply to probes.
    pub unreachable: BTreeSet<FarHop>,
}

/// A change to the link and its guard table.
#[derive(Debug, Default)]
pub struct TunnelChange {
    /// `None` removes both.
    pub desired: Option<Arc<TunnelConfig>>,
    /// The tunnel's state in the kernel, if it is known.
    pub previous: Option<Arc<TunnelConfig>>,
}

impl TunnelChange {
    /// Applies the change. Returns the IP families that now have the guard table, or `None` if only its VIPs have changed.
    ///
    /// # Errors
    /// If the kernel lacks VXLAN, or another program uses the link's name or port.
    pub fn apply(&self) -> io::Result<Option<BTreeSet<Family>>> {
        let Some(desired) = &self.desired else {
            link::remove(TUNNEL_LINK)?;
            link::remove(CARRIER_LINK)?;
            guard::remove()?;
            return Ok(Some(BTreeSet::new()));
        };
        if let Some(previous) = self.previous.as_ref().filter(|previous| previous.link == desired.link) {
            guard::update_vips(&previous.vips, &desired.vips)?;
            return Ok(None);
        }

        // A new link is down, so its port only opens once the guard is in place.
        let (tunnel, carrier) = desired.link.vxlan_links();
        let create = |link| Ok::<_, io::Error>((link::create(link)?, link));
        let (tunnel, carrier) = (create(&tunnel)?, carrier.as_ref().map(create).transpose()?);
        if carrier.is_none() {
            link::remove(CARRIER_LINK)?;
        }

        guard::replace(desired, tunnel, carrier)?;
        for (index, link) in carrier.into_iter().chain([tunnel]) {
            link::configure(link, index)?;
        }
        Ok(Some(FAMILIES.into()))
    }
}

/// Decides which nodes the tunnel reaches, and which of them are queried.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct TunnelPlanner {
    pub peers: TunnelPeerList,
    /// `None` while this node should have no tunnel.
    local: Option<LocalEndpoint>,
    link: Option<u32>,
    has_link_changed: bool,
    /// Whether the tunnel was ever enabled in this process. The DSR table's rules then look for far peers.
    was_enabled: bool,
    /// Whether the kernel has refused the link or its guard.
    is_refused: bool,
    health: TunnelHealth,
    written: Option<Arc<TunnelConfig>>,
    /// Whether `written` may be out of date.
    is_stale: bool,
}

impl TunnelPlanner {
    /// Sets this node's end of the tunnel, and the index of the link if the kernel has it.
    pub fn set_local(&mut self, local: Option<LocalEndpoint>, link: Option<u32>) {
        if local.is_none() {
            self.peers = TunnelPeerList::default();
        }
        self.was_enabled |= local.is_some();
        self.has_link_changed |= (self.is_enabled(), self.link) != (local.is_some(), link);
        (self.local, self.link) = (local, link);
        self.is_stale = true;
    }

    /// Whether the link or the peers have changed since the last call.
    pub(super) fn take_changed(&mut self) -> bool {
        let has_changed = self.peers.take_changed() | std::mem::take(&mut self.has_link_changed);
        self.is_stale |= has_changed;
        has_changed
    }

    pub const fn is_enabled(&self) -> bool {
        self.local.is_some()
    }

    /// Records whether the kernel has refused the last change. Without the link, packets for far peers would follow the
    /// default route.
    pub(super) const fn set_refused(&mut self, is_refused: bool) -> bool {
        std::mem::replace(&mut self.is_refused, is_refused) != is_refused
    }

    pub(super) const fn record_vip_change(&mut self) {
        self.is_stale = true;
    }

    /// Returns the next change for the link and its guard, if one is needed.
    pub(super) fn next_change(&mut self, mode: WriteMode, vips: impl Iterator<Item = IpAddr>) -> Option<TunnelChange> {
        let is_update = mode == WriteMode::Update;
        if !std::mem::take(&mut self.is_stale) && is_update {
            return None;
        }

        let desired = self.local.clone().map(|local| {
            let vips: BTreeSet<IpAddr> = vips.collect();
            let link = LinkConfig {
                local,
                has_ipv6: vips.last().is_some_and(IpAddr::is_ipv6),
                remotes: self.peers.remotes(),
            };
            Arc::new(TunnelConfig { link, vips })
        });
        let previous = std::mem::replace(&mut self.written, desired.clone()).filter(|_| is_update);
        (!is_update || previous != desired).then_some(TunnelChange { desired, previous })
    }

    /// The far peers that have a DSR table, and how many of them fit beside the peers in this node's subnets.
    fn far_peers(&self, near: &PeerList, family: Family) -> (Vec<TunnelPeer>, usize) {
        let near_peers = near.iter().filter(|peer| peer.link_addresses(family).next().is_some());
        let near_numbers: BTreeSet<u32> = near_peers.map(|peer| peer.number).collect();

        let mut far = self.usable_peers(near);
        far.retain(|peer| peer.has_table && !near_numbers.contains(&peer.number));
        (far, MAX_PEERS.saturating_sub(near_numbers.len()))
    }

    fn usable_peers(&self, near: &PeerList) -> Vec<TunnelPeer> {
        if self.is_refused {
            return Vec::new();
        }
        self.peers.numbered(near)
    }

    fn queried_peers(&self, near: &PeerList, family: Family) -> Vec<TunnelPeer> {
        let (mut far, room) = self.far_peers(near, family);
        far.truncate(room);
        far
    }

    /// Returns the tunnel's part of the DSR table. `None` leaves the table exactly as it is without a tunnel.
    ///
    /// If `queries_new_flows`, the first datagram of a new UDP flow may be sent as a query. A peer is then skipped unless
    /// full-size packets reach it, because that flow would work without the tunnel.
    pub(super) fn paths(&self, near: &PeerList, queries_new_flows: impl Fn() -> bool) -> Option<TunnelPaths> {
        let mut paths = self.was_enabled.then(|| TunnelPaths {
            link: self.link,
            peers: self.usable_peers(near),
            ..TunnelPaths::default()
        })?;

        for family in FAMILIES {
            let mut far = self.queried_peers(near, family);
            far.sort_by_key(|peer| (self.health.is_doubtful((peer.number, family)), !peer.has_agent));

            let mut order = Vec::new();
            for peer in far {
                match self.health.fault((peer.number, family)) {
                    Some(ProbeFault::Dropped | ProbeFault::DscpRewritten) => {
                        paths.unreachable.insert((peer.number, family));
                    }
                    Some(ProbeFault::LargePacketDropped) if queries_new_flows() => {}
                    _ if self.health.is_filtered(family) => {}
                    _ => order.push(peer.number),
                }
            }
            paths.search_order.insert(family, order);
        }
        Some(paths)
    }

    /// Returns the probes that are due in the IP families that have routed VIPs.
    pub(super) fn due_probes(&mut self, now: Uptime, near: &PeerList, families: &BTreeSet<Family>) -> Vec<HopProbe> {
        let mut hops = BTreeSet::new();
        for family in families {
            let live = self
                .queried_peers(near, *family)
                .into_iter()
                .filter(|it| !it.seems_dead);
            hops.extend(live.map(|peer| (peer.number, *family)));
        }
        self.health.set_hops(&hops);

        let Some(link) = self.link else {
            return Vec::new();
        };
        // Every node's guard admits this address, even if its agent is down and its list of VIPs is outdated.
        let to_probe = |(peer, family)| HopProbe {
            hop: PeerHop { link, peer, family },
            target: SocketAddr::new(next_hop(LOCAL_INDEX, family), TUNNEL_PORT),
        };
        self.health.take_due_hops(now).into_iter().map(to_probe).collect()
    }

    pub(super) fn record_probe(&mut self, hop: PeerHop, result: Result<(), ProbeFault>) {
        self.health.record_probe((hop.peer, hop.family), result);
    }

    /// Records the results of [`filter_probe::run`].
    pub(super) fn record_filter_probes(&mut self, results: &BTreeMap<Family, bool>) {
        self.health.record_filter_probes(results);
    }

    /// Describes the limit on peers, if it leaves out far peers.
    pub(super) fn exceeded_limit(&self, near: &PeerList, families: &BTreeSet<Family>) -> Option<String> {
        let mut far = families.iter().map(|family| self.far_peers(near, *family));
        far.any(|(far, room)| far.len() > room)
            .then(|| limits::TUNNEL_PEERS.describe())
    }

    /// Describes what the probes have found, with the fix. A peer without an agent isn't named, because it may have
    /// rebooted and lost its link.
    pub(super) fn describe_faults(&self, near: &PeerList) -> Vec<String> {
        let peers = self.usable_peers(near);
        let list_nodes = |faults: &[ProbeFault]| {
            let has_fault = |hop| self.health.fault(hop).is_some_and(|fault| faults.contains(&fault));
            let is_affected = |peer: &&TunnelPeer| FAMILIES.iter().any(|family| has_fault((peer.number, *family)));
            let affected = peers.iter().filter(|peer| peer.has_agent).filter(is_affected);
            let names = join_first(affected.map(|peer| peer.name.as_str()), MAX_LISTED_NODES, ", ");
            (!names.is_empty()).then_some(names)
        };

        let mut messages = Vec::new();
        if let Some(nodes) = list_nodes(&[ProbeFault::Dropped, ProbeFault::DscpRewritten]) {
            messages.push(format!(
                "the tunnel doesn't reach {nodes}, so connections break when routers move them between racks. Open UDP \
                 port {TUNNEL_PORT} between all nodes"
            ));
        }
        if let Some(nodes) = list_nodes(&[ProbeFault::LargePacketDropped]) {
            messages.push(format!(
                "the tunnel to {nodes} loses full-size packets, so uploads hang when routers move them between racks. \
                 Let the network pass IP fragments, or raise its MTU to 1600"
            ));
        }
        for family in FAMILIES.into_iter().filter(|family| self.health.is_filtered(*family)) {
            messages.push(format!(
                "a firewall on this node drops {family} packets from {TUNNEL_LINK}, so connections break when routers move them \
                 between racks. Make its reverse path filter loose, as with firewalld's IPv6_rpfilter=loose, or exempt \
                 that interface"
            ));
        }
        messages
    }
}
