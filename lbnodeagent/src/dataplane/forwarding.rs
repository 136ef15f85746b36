//! Forwarding: the node that receives a connection passes its packets to the node that serves it, whose answers go straight to the client.
//!
//! kube-proxy tracks a connection on the node that it was opened through. The packets of a local address arrive at one node, until another
//! one gets the address; those of a routed address arrive where routers send them, which changes with each next hop. If every node served
//! what it receives, connections would break with each of these changes. With forwarding, a node that dies takes only the connections with
//! it that it served itself.
//!
//! The kernel alone handles packets, also without an agent; `rules` says how. [`Forwarder`] decides what the kernel has to know, with time
//! as a parameter, and [`nft`] writes it.

pub mod backend_ids;
pub mod evidence;
pub mod nft;
pub mod peers;
pub mod ports;
pub mod probe;
mod rules;
pub mod slots;
mod vips;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crds::Family;
use decisions::placement::plan::{ForwardingMode, Verdict};
use decisions::placement::scope::Scope;

use self::backend_ids::BackendsId;
use self::evidence::{Evidence, Failure, Hop, Probe, ProbeFault};
use self::nft::{Counter, Counts};
use self::peers::{MAX_PEERS, Nodes, Peer, PeerList};
use self::ports::ServedPort;
use self::slots::Backends;
use self::vips::VipTable;
pub use self::vips::{Port, Vip};

/// Lifetime of the kernel's elements unless the agent renews them.
pub const ELEMENT_TIMEOUT: Duration = Duration::from_mins(15);
/// Time after which they are renewed: a little before the agent checks everything anyway.
const RENEW_INTERVAL: Duration = Duration::from_secs(290);
/// The same after a repair. The table needs the mark of kube-proxy, whose rules were lost too.
const RENEW_AFTER_REPAIR: Duration = Duration::from_secs(40);
/// Pause after the kernel has refused an update.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// Pause after an update that could not be made yet.
const DEFER_INTERVAL: Duration = Duration::from_secs(1);
/// Time between checks of the table, its counters and the hops.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which probes use the next VIP.
const TARGET_INTERVAL: Duration = Duration::from_secs(3);
/// How long addresses with the policy Local follow their Pods after a connection had a helper.
const HELPER_HOLD_DOWN: Duration = Duration::from_hours(24);

/// A change of the kernel's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableUpdate {
    /// Addresses that are new or have changed; all of them if `is_complete`.
    pub added: BTreeMap<IpAddr, Vip>,
    /// The kernel's data about addresses that are gone or have changed.
    pub removed: BTreeMap<IpAddr, Vip>,
    /// Whether to renew everything: the kernel's elements expire soon, or their state is unknown.
    pub is_complete: bool,
    /// The families that have addresses.
    pub families: BTreeSet<Family>,
    /// The families that had addresses before. None if the kernel's state is unknown.
    pub families_before: Option<BTreeSet<Family>>,
    /// The nodes to exchange packets with.
    pub nodes: Arc<Nodes>,
    /// The results of probes of these nodes.
    pub paths: Paths,
    /// Whether `nodes` or `paths` have changed.
    pub are_peers_new: bool,
    /// Backends that are new; all of them if `are_backends_complete`.
    pub backends: BTreeMap<BackendsId, Backends>,
    /// Whether the kernel has to forget all other backends.
    pub are_backends_complete: bool,
    /// The [shapes](BackendsId::shape) of all backends.
    pub shapes: BTreeSet<u32>,
    /// The numbers of own Pods that ports have.
    pub own_counts: BTreeSet<usize>,
}

/// The ways to peers, as far as probes show.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Paths {
    /// The hops that have passed their last probe.
    pub verified: BTreeSet<Hop>,
    /// The peers whose probes do not come back.
    pub unreachable: BTreeSet<u32>,
    /// The peers that are queried for a flow, in their order. A search ends at a peer that does not answer, so the doubtful ones are last.
    pub search_order: Vec<u32>,
}

/// The result of a periodic check.
#[derive(Debug, Default)]
pub struct Check {
    /// The counters of each family whose table is in the kernel.
    pub tables: BTreeMap<Family, Counts>,
    /// The probes that were run.
    pub probes: Vec<(Probe, Result<(), ProbeFault>)>,
}

/// The last update of the kernel's table.
#[derive(Debug)]
struct Written {
    /// When all elements have to be renewed.
    renew_at: Duration,
    families: BTreeSet<Family>,
    nodes: Arc<Nodes>,
    paths: Paths,
}

/// Decides on the kernel's table.
#[derive(Debug, Default)]
pub struct Forwarder {
    /// This node and its peers.
    pub peers: PeerList,
    vips: VipTable,
    evidence: Evidence,
    /// The port of a VIP with which the peers of each link and family are probed, and when the next ones are chosen.
    targets: BTreeMap<(u32, Family), SocketAddr>,
    next_targets: Duration,
    /// The counters at the last check, and the families that the running check has to find.
    counts: Option<BTreeMap<Family, Counts>>,
    expected: BTreeSet<Family>,
    /// Until when addresses with the policy Local follow their Pods, because a connection had a helper.
    helped_until: Option<Duration>,
    /// Whether the VIPs are known. Until then the kernel goes on with the table of the process before this one.
    is_decided: bool,
    /// Whether the peers or their paths may have changed since the last update.
    are_peers_stale: bool,
    written: Option<Written>,
    has_table: bool,
    /// The time until the next renewal, if it is not the usual one.
    early_renewal: Option<Duration>,
    /// Why the kernel has refused the last update.
    error: Option<String>,
    paused_until: Option<Duration>,
}

impl Forwarder {
    /// Updates the VIPs in `scope` from the decisions about them and from their ports, each with the nodes that serve it.
    pub fn update_vips<'a>(
        &mut self,
        now: Duration,
        scope: &Scope,
        verdicts: &BTreeMap<IpAddr, Verdict>,
        ports: impl FnMut(&PeerList, IpAddr) -> Vec<ServedPort<'a>>,
    ) {
        self.is_decided = true;
        self.vips.update(now, scope, verdicts, &self.peers, ports);
        if self.targets.len() < self.peers.local().subnets.len() {
            self.next_targets = now;
        }
    }

    /// Notes that a VIP has moved here. `from` is its former owner, if that lives.
    pub(crate) fn take_over(&mut self, now: Duration, vip: IpAddr, from: Option<&str>) {
        let unreachable = self.peers_with(&[ProbeFault::Dropped]);
        let former = from.and_then(|name| self.peers.get(name));
        let former = former.filter(|peer| !peer.seems_dead && !unreachable.contains(&peer.number));
        self.vips.take_over(now, vip, former.map(|peer| peer.number));
        self.next_targets = now;
    }

    /// Removes all VIPs.
    pub fn clear(&mut self) {
        self.is_decided = true;
        self.vips.clear();
    }

    /// Whether peers may forward packets to this node: its kernel returns those that are not its own.
    pub const fn has_table(&self) -> bool {
        self.has_table
    }

    /// Why the kernel has refused the table.
    pub(crate) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Whether the kernel has room for the nodes of every port.
    pub(crate) fn has_room(&self) -> bool {
        self.vips.has_room() && self.peers.iter().len() <= MAX_PEERS
    }

    /// Whether any port has this setting.
    pub(crate) fn has_mode(&self, mode: ForwardingMode) -> bool {
        self.vips.has_mode(mode)
    }

    /// Whether a connection with a helper has lately needed its address on a node with a Pod.
    pub(crate) const fn has_helped(&self) -> bool {
        self.helped_until.is_some()
    }

    /// Why this node forwards no new connection without a setting.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.evidence.failure(|hop| {
            let is_alive = self.peer(hop.peer).is_some_and(|peer| !peer.seems_dead);
            is_alive && self.targets.contains_key(&(hop.link, hop.family))
        })
    }

    /// Whether forwarding fails, or has failed not long ago.
    pub(crate) fn is_doubted(&self) -> bool {
        self.evidence.is_held_down() || self.failure().is_some()
    }

    /// Whether any hop has passed its last probe.
    pub(crate) fn is_verified(&self) -> bool {
        self.evidence.passed().next().is_some()
    }

    /// The peer of this number.
    pub(crate) fn peer(&self, number: u32) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.number == number)
    }

    /// The peers whose probes fail with one of these faults.
    fn peers_with(&self, faults: &[ProbeFault]) -> BTreeSet<u32> {
        let failed = self.evidence.faults().filter(|(_, fault)| faults.contains(fault));
        failed.map(|(probe, _)| probe.hop.peer).collect()
    }

    /// Begins a check, and returns its probes.
    pub(crate) fn begin_check(&mut self, now: Duration, may_probe: bool) -> Vec<Probe> {
        self.expected = self
            .written
            .as_ref()
            .map(|written| written.families.clone())
            .unwrap_or_default();
        if now >= self.next_targets {
            self.next_targets = now + TARGET_INTERVAL;
            self.targets = self.vips.probe_targets(&self.peers.local().subnets, &self.targets);
        }

        self.evidence.retain(&self.peers.iter().flat_map(hops).collect());
        let target = |hop: &Hop| self.targets.get(&(hop.link, hop.family)).copied();
        let candidates = self.peers.probed().filter(|_| may_probe).flat_map(hops);
        let candidates = candidates.filter(|hop| target(hop).is_some()).collect();

        let due = self.evidence.due(now, &candidates).into_iter();
        let probes = due.filter_map(|(hop, failed)| {
            let failed = failed.filter(|failed| self.vips.contains(failed.ip()));
            Some(Probe {
                hop,
                target: failed.or(target(&hop))?,
            })
        });
        probes.collect()
    }

    /// Takes the result of a check. Returns what the kernel has counted since the last one.
    pub(crate) fn finish_check(&mut self, now: Duration, check: &Check) -> Counts {
        if self.expected.iter().any(|family| !check.tables.contains_key(family)) && self.written.take().is_some() {
            tracing::warn!("another program has removed the table purelb-flows: writing it again");
            self.early_renewal = Some(RENEW_AFTER_REPAIR);
            self.counts = Some(BTreeMap::new());
            return Counts::default();
        }

        self.are_peers_stale |= !check.probes.is_empty();
        for (probe, result) in check.probes.iter().copied() {
            self.evidence.record_probe(now, probe, result);
        }

        // The counters of a table that an earlier process wrote do not begin at 0.
        let (before, none) = (self.counts.as_ref().unwrap_or(&check.tables), Counts::default());
        let tables = check.tables.iter();
        let counts: Counts = tables
            .flat_map(|(family, counts)| counts.since(before.get(family).unwrap_or(&none)))
            .collect();
        self.counts = Some(check.tables.clone());
        self.evidence.record_counts(now, &counts);

        self.helped_until.take_if(|until| *until <= now);
        if counts.get(Counter::Helped) > 0 {
            self.helped_until = Some(now + HELPER_HOLD_DOWN);
        }

        // New UDP flows must not wait for answers that a firewall drops.
        let are_searches_lost = counts.get(Counter::Resolved) < counts.get(Counter::Searched) / 2;
        self.vips.end_moves(if are_searches_lost { Duration::MAX } else { now });
        counts
    }

    /// The next update of the kernel's table, if any. The table of a process before this one is replaced.
    pub fn next_update(&mut self, now: Duration) -> Option<TableUpdate> {
        self.paused_until.take_if(|until| *until <= now);
        if !self.is_decided || self.paused_until.is_some() {
            return None;
        }

        let is_complete = self.written.is_none() || self.renew_at().is_some_and(|at| at <= now);
        self.are_peers_stale |= self.peers.take_changed();
        if !is_complete && !std::mem::take(&mut self.are_peers_stale) && !self.vips.has_changed() {
            return None;
        }

        let families = self.vips.families();
        let nodes = if families.is_empty() {
            Nodes::default()
        } else {
            self.peers.nodes()
        };
        let paths = self.paths(&nodes);
        let before = self.written.take();
        let are_nodes_new = before.as_ref().is_none_or(|before| *before.nodes != nodes);
        let are_peers_new = are_nodes_new || before.as_ref().is_some_and(|before| before.paths != paths);
        if are_nodes_new {
            self.vips.reroute(now);
        }
        if nodes.peers.iter().any(|peer| peer.node.is_leaving && !peer.seems_dead) {
            self.vips.shorten_moves(now);
        }
        if are_peers_new {
            let is_known = |number| nodes.peers.iter().any(|peer| peer.number == number);
            self.vips
                .retain_formers(|number| is_known(number) && !paths.unreachable.contains(&number));
        }

        let families_before = before.as_ref().map(|before| before.families.clone());
        let rewrites_slots = is_complete || are_nodes_new || families_before.as_ref() != Some(&families);
        let update = TableUpdate {
            families,
            families_before,
            nodes: Arc::new(nodes),
            paths,
            are_peers_new,
            ..self.vips.take_changes(is_complete, rewrites_slots)
        };

        let interval = self.early_renewal.take().unwrap_or(RENEW_INTERVAL);
        let renewed = before.filter(|before| !is_complete && !before.families.is_empty());
        self.written = Some(Written {
            renew_at: renewed.map_or(now + interval, |before| before.renew_at),
            families: update.families.clone(),
            nodes: update.nodes.clone(),
            paths: update.paths.clone(),
        });

        let has_vips = !update.added.is_empty() || !update.removed.is_empty();
        let has_backends = update.are_backends_complete || !update.backends.is_empty();
        (has_vips || has_backends || are_peers_new).then_some(update)
    }

    fn paths(&self, nodes: &Nodes) -> Paths {
        let verified: BTreeSet<Hop> = self.evidence.passed().collect();
        let mute = self.peers_with(&[ProbeFault::Dropped, ProbeFault::DscpRewritten]);

        let asked = nodes
            .peers
            .iter()
            .filter(|peer| peer.has_table && !mute.contains(&peer.number));
        let mut asked: Vec<&Peer> = asked.collect();
        asked.sort_by_key(|peer| (peer.seems_dead, !hops(peer).any(|hop| verified.contains(&hop))));
        Paths {
            search_order: asked.iter().map(|peer| peer.number).collect(),
            unreachable: self.peers_with(&[ProbeFault::Dropped]),
            verified,
        }
    }

    fn renew_at(&self) -> Option<Duration> {
        let written = self.written.as_ref().filter(|written| !written.families.is_empty());
        written.map(|written| written.renew_at)
    }

    /// Notes that the kernel has applied the last update.
    pub fn applied(&mut self) {
        self.has_table = self.renew_at().is_some();
        self.error = None;
    }

    /// Notes that the last update could not be made yet. The next turn after a moment tries again.
    pub(crate) fn deferred(&mut self, now: Duration) {
        (self.written, self.has_table) = (None, false);
        self.paused_until = Some(now + DEFER_INTERVAL);
    }

    /// Notes that the kernel has refused the last update. Returns whether it had accepted the one before.
    ///
    /// A table that another program has changed is written again at once.
    pub fn refused(&mut self, now: Duration, error: String) -> bool {
        let was_written = std::mem::take(&mut self.has_table);
        self.written = None;
        self.paused_until = Some(now + if was_written { Duration::ZERO } else { RETRY_INTERVAL });
        self.error.replace(error).is_none()
    }

    /// When the next update may be due. `dead_timeout` is that of [`PeerList::mark_dead`].
    pub(crate) fn wake_at(&self, dead_timeout: Duration) -> Option<Duration> {
        let retry = self.paused_until.filter(|_| self.error.is_some());
        let of_table = [self.renew_at(), self.peers.next_removal(dead_timeout)];
        let of_table = of_table.into_iter().flatten().filter(|_| self.has_table);
        of_table.chain(retry).min()
    }
}

fn hops(peer: &Peer) -> impl Iterator<Item = Hop> {
    peer.addresses
        .keys()
        .map(|(link, family)| Hop::new(*link, peer, *family))
}

#[cfg(test)]
mod tests;
