//! Direct server return (DSR): the node that receives a connection forwards its packets to the node that serves it,
//! which replies directly to the client.
//!
//! kube-proxy tracks a connection on the node through which it was opened. A local VIP's packets arrive at one node
//! until the VIP moves. A routed VIP's packets arrive wherever routers send them, which changes when a next hop joins
//! or leaves. If every node served what it receives, each of these changes would break connections. With forwarding, a
//! dead node breaks only the connections that it served itself.
//!
//! Packets are handled entirely in the kernel, by an nftables table (see `rules`). Open connections work without an
//! agent, but new ones are forwarded only while the agent keeps renewing a timer, its [`lease`]. [`DsrPlanner`]
//! decides the table's content without reading a clock, and [`nft`] writes it.
//!
//! These terms are used throughout the module:
//!
//! - A *peer* is another node that exchanges forwarded packets with this one. The table identifies it by a number.
//! - A *hop* is the path to one peer over one link, in one IP family.
//! - A port's *backends* are the nodes that serve its new connections.
//! - A *slot* is a hash bucket. Each new connection is hashed to a slot, and each slot is assigned to a backend.
//! - A *search* finds the node that serves a flow by querying the peers one at a time.

mod agentless_probes;
pub mod backend_ids;
pub mod bridges;
pub mod budget_monitor;
mod chains;
mod client_retry;
pub mod counters;
pub mod ethernet_links;
pub mod fallback;
pub mod health;
pub mod hop_probe;
mod kernel_support;
pub mod lease;
pub mod nft;
pub mod peers;
pub mod port_backends;
mod probe_packet;
mod rules;
pub mod sets;
pub mod slots;
pub mod tunnel;
mod vip_table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::placement::plan::{DsrMode, Placement};
use decisions::placement::reconcile_scope::ReconcileScope;

use self::agentless_probes::AgentlessProbes;
use self::backend_ids::BackendsId;
use self::bridges::LocalBridges;
use self::counters::{CounterValues, FlowCounter};
use self::health::{DsrFailure, DsrHealth, HopProbe, PROBE_INTERVAL, PeerHop, ProbeFault};
use self::peers::{DsrNodes, DsrPeer, MAX_PEERS, PeerList};
use self::port_backends::PortWithBackends;
pub(crate) use self::rules::probe_source;
use self::slots::BackendNodes;
use self::tunnel::addresses::is_next_hop;
use self::tunnel::{TunnelChange, TunnelPaths, TunnelPlanner};
use self::vip_table::VipTable;
pub use self::vip_table::{ForwardedPort, ForwardedVip};
use crate::table_writer::WriteMode;

/// How long VIPs with the `Local` policy are kept on nodes with Pods after this node has received a connection that
/// uses a conntrack helper (such as FTP) and that only another node could serve.
const CT_HELPER_HOLD_DOWN: Duration = Duration::from_hours(24);
/// How long the flow table is still reported as full after its last overflow.
const FULL_FLOW_TABLE_MEMORY: Duration = Duration::from_mins(1);
/// The flow table counts as full after this many recent insertions have failed. A single failure isn't enough, because
/// an insertion can also fail when a client reuses its ports rapidly.
const FULL_FLOW_TABLE_OVERFLOWS: u64 = 10;

/// A change to the DSR table in the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct TableUpdate {
    /// The VIPs that are new or have changed, or all VIPs if `is_full_sync`.
    pub added: BTreeMap<IpAddr, ForwardedVip>,
    /// The previous state of the VIPs that were removed or changed. Their old set elements must be deleted from the
    /// kernel.
    pub removed: BTreeMap<IpAddr, ForwardedVip>,
    /// Whether to rewrite all set elements. This is needed when they are about to expire, or when the kernel's state is
    /// unknown.
    pub is_full_sync: bool,
    /// The IP families that have VIPs.
    pub families: BTreeSet<Family>,
    /// The IP families that had VIPs before this update. `None` if the kernel's state is unknown.
    pub previous_families: Option<BTreeSet<Family>>,
    /// The nodes to exchange packets with.
    pub nodes: Arc<DsrNodes>,
    /// The state of the paths to the peers in `nodes`.
    pub paths: PeerReachability,
    /// Whether `nodes` or `paths` have changed.
    pub have_peers_changed: bool,
    /// This node's Linux bridges. They are kept apart from `nodes`, so that a bridge change doesn't cause the peers and
    /// hash slots to be rewritten.
    pub bridges: LocalBridges,
    /// Whether `bridges` has changed.
    pub have_bridges_changed: bool,
    /// The sets of backend nodes that the kernel doesn't have yet, by ID. If `replaces_backends` is true, all sets are
    /// included.
    pub backends: BTreeMap<BackendsId, BackendNodes>,
    /// Whether `backends` replaces all backends in the kernel, rather than adding to them.
    pub replaces_backends: bool,
    /// The [slot layouts](BackendsId::slot_layout) of all backends.
    pub shapes: BTreeSet<u32>,
    /// The distinct values among the ports' local Pod counts. Each count needs its own DNAT rule.
    pub local_pod_counts: BTreeSet<usize>,
    /// The IP families in which kube-proxy's masquerade mark has appeared or changed. The rules that use the mark must
    /// be rewritten.
    pub new_marks: BTreeSet<Family>,
}

/// The state of the paths to peers, according to probes and connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerReachability {
    /// The peer paths that passed their last probe.
    pub verified: BTreeSet<PeerHop>,
    /// The peers that don't reply to probes.
    pub unreachable: BTreeSet<u32>,
    /// The order in which peers are queried to find a flow's node. The queries stop at the first peer that doesn't
    /// reply, so the peers that are least likely to reply come last.
    pub search_order: Vec<u32>,
    /// The peer paths that have appeared or recovered since this node last took over a VIP. Queries for UDP flows
    /// skip these paths: the peer's old sessions have already restarted on this node, and its switch port may still be
    /// blocking.
    pub returned: BTreeSet<PeerHop>,
    /// Whether DSR has failed. QUIC flows and bursts are normally forwarded once a TCP connection has succeeded on the
    /// same path, but a failure invalidates those earlier successes.
    pub has_failed: bool,
    /// How many times the agent has retried DSR early for clients whose connections failed. The kernel keeps a set of
    /// those clients, and doesn't forward their connections. Any change to this struct, including this count, clears
    /// that set.
    pub client_retries: u64,
    /// The peers behind the tunnel. `None` unless the tunnel is enabled.
    pub tunnel: Option<TunnelPaths>,
}

/// The result of a periodic check.
#[derive(Debug, Default)]
pub struct DsrCheckResult {
    /// The DSR table's counters, for each IP family that has a table.
    pub counters: BTreeMap<Family, CounterValues>,
    /// The probes that were run.
    pub probes: Vec<(HopProbe, Result<(), ProbeFault>)>,
    /// kube-proxy's masquerade mark for each IP family. A family is missing if it has no DSR table or no mark.
    pub marks: BTreeMap<Family, u32>,
    /// See [`nft::read_fallback_answers`].
    pub fallback_answers: BTreeMap<SocketAddr, BTreeSet<IpAddr>>,
    /// See [`tunnel::filter_probe::run`].
    pub filter_probes: BTreeMap<Family, bool>,
}

#[derive(Debug)]
struct AppliedTableState {
    families: BTreeSet<Family>,
    nodes: Arc<DsrNodes>,
    paths: PeerReachability,
    bridges: LocalBridges,
}

/// When to rewrite the hash slots, which assign new connections to nodes, after the nodes have changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SlotRewrite {
    #[default]
    WithNodes,
    /// The next update leaves the slots unchanged, and the update after it rewrites them.
    Deferred,
    Due,
}

/// Decides the content of the kernel's table, and computes the updates to it.
#[derive(Debug, Default)]
pub struct DsrPlanner {
    /// This node and its peers.
    pub peers: PeerList,
    /// This node's bridges.
    pub bridges: LocalBridges,
    /// The nodes in other subnets.
    pub tunnel: TunnelPlanner,
    vips: VipTable,
    health: DsrHealth,
    agentless_probes: AgentlessProbes,
    /// The VIP and port that probes are addressed to, for each link and IP family. New targets are chosen at
    /// `rotate_targets_at`.
    probe_targets: BTreeMap<(u32, Family), SocketAddr>,
    rotate_targets_at: Uptime,
    /// The counters at the last check.
    last_counters: Option<BTreeMap<Family, CounterValues>>,
    /// kube-proxy's masquerade marks at the last check.
    last_marks: BTreeMap<Family, u32>,
    /// See [`TableUpdate::new_marks`].
    new_marks: BTreeSet<Family>,
    /// When VIPs with the `Local` policy may leave the nodes with Pods again. See [`CT_HELPER_HOLD_DOWN`].
    helper_hold_until: Option<Uptime>,
    /// When to stop reporting the flow table as full.
    flows_full_until: Option<Uptime>,
    /// The number of recent failed insertions into the flow table. It decays by one at each periodic check.
    recent_overflows: u64,
    /// Whether the VIPs are known yet. Until they are, the previous agent's table is left unchanged.
    is_synced: bool,
    /// Whether the peers or their paths may have changed since the last update.
    are_peers_stale: bool,
    slot_rewrite: SlotRewrite,
    /// The peer paths that have been reachable ever since this node last took over a VIP. A takeover resets this to
    /// `None` until the next table update.
    steady_hops: Option<BTreeSet<PeerHop>>,
    last_applied: Option<AppliedTableState>,
}

impl DsrPlanner {
    /// Updates the VIPs in `scope` from their placements and their ports.
    pub fn update_vips<'a>(
        &mut self,
        now: Uptime,
        scope: &ReconcileScope,
        placements: &BTreeMap<IpAddr, Placement>,
        ports: impl FnMut(&PeerList, IpAddr) -> Vec<PortWithBackends<'a>>,
    ) {
        self.is_synced = true;
        self.vips.update(now, scope, placements, &self.peers, ports);
        if self.probe_targets.len() < self.peers.local().subnets.len() {
            self.rotate_targets_at = now;
        }
    }

    /// Records that a VIP has moved to this node. `previous_owner` is `None` if the previous owner is dead.
    pub fn record_takeover(&mut self, now: Uptime, vip: IpAddr, previous_owner: Option<&str>) {
        let unreachable = self.peers_with_fault(&[ProbeFault::Dropped]);
        let previous = previous_owner.and_then(|name| self.peers.get(name));
        let previous = previous.filter(|peer| !peer.seems_dead && !unreachable.contains(&peer.number));
        self.vips.record_takeover(now, vip, previous.map(|peer| peer.number));
        self.rotate_targets_at = now;
        self.steady_hops = None;
    }

    /// Removes all VIPs.
    pub fn clear(&mut self) {
        self.is_synced = true;
        self.vips.clear();
        self.tunnel.set_local(None, None);
    }

    /// Describes an exceeded limit that affects only some VIPs, unlike those of [`Self::has_room`].
    pub fn exceeded_limit(&self) -> Option<String> {
        self.vips.exceeded_limit()
    }

    /// Describes the limit on peers, if it leaves out some of those behind the tunnel.
    pub fn exceeded_tunnel_limit(&self) -> Option<String> {
        let families = self.tunnel.is_enabled().then(|| self.vips.routed_families())?;
        self.tunnel.exceeded_limit(&self.peers, &families)
    }

    pub fn tunnel_faults(&self) -> Vec<String> {
        self.tunnel.describe_faults(&self.peers)
    }

    /// Records that a VIP's Pods have changed. Its ports don't show a change in another subnet, but routers may still
    /// redistribute its flows.
    pub fn record_pod_change(&mut self, now: Uptime, vip: IpAddr) {
        if self.tunnel.is_enabled() {
            self.vips.record_far_change(now, vip);
        }
    }

    pub fn set_tunnel_refused(&mut self, is_refused: bool) {
        self.are_peers_stale |= self.tunnel.set_refused(is_refused);
    }

    /// Returns the next change for the tunnel's link and guard, if one is needed. The previous agent's stay until the VIPs
    /// are known.
    pub fn next_tunnel_change(&mut self, mode: WriteMode) -> Option<TunnelChange> {
        self.is_synced
            .then(|| self.tunnel.next_change(mode, self.vips.addresses()))?
    }

    /// Whether all ports, their backends and all peers fit within the table's limits.
    pub fn has_room(&self) -> bool {
        self.vips.has_room() && self.peers.iter().len() <= MAX_PEERS
    }

    /// Whether the kernel has recently had no room to remember a flow.
    pub const fn is_flow_table_full(&self) -> bool {
        self.flows_full_until.is_some()
    }

    /// Whether any port has this forwarding mode.
    pub fn has_mode(&self, mode: DsrMode) -> bool {
        self.vips.has_mode(mode)
    }

    /// Whether this node has recently received a connection that uses a conntrack helper (such as FTP) and that only
    /// another node could serve.
    pub const fn has_recent_ct_helper(&self) -> bool {
        self.helper_hold_until.is_some()
    }

    /// Why this node has stopped forwarding new connections in Auto mode. `None` if nothing has failed.
    pub fn failure(&self) -> Option<DsrFailure> {
        self.health.failure(|hop| {
            let is_alive = self.peer_by_number(hop.peer).is_some_and(|peer| !peer.seems_dead);
            is_alive && self.probe_targets.contains_key(&(hop.link, hop.family))
        })
    }

    /// Records that some node is unhealthy or unresponsive. Connections that fail around this time aren't blamed on
    /// DSR.
    pub fn excuse_failures(&mut self, now: Uptime) {
        self.health.excuse_failures(now);
    }

    pub fn has_recent_failure(&self) -> bool {
        self.health.is_held_down() || self.failure().is_some()
    }

    /// Whether at least one path to a peer passed its last probe.
    pub fn has_verified_hop(&self) -> bool {
        self.health.verified_hops().next().is_some()
    }

    pub fn peer_by_number(&self, number: u32) -> Option<&DsrPeer> {
        self.peers.iter().find(|peer| peer.number == number)
    }

    fn peers_with_fault(&self, faults: &[ProbeFault]) -> BTreeSet<u32> {
        let failed = self.health.faults().filter(|(_, fault)| faults.contains(fault));
        failed.map(|(probe, _)| probe.hop.peer).collect()
    }

    /// Begins a periodic check, and returns the probes to run.
    pub fn begin_check(&mut self, now: Uptime, may_probe: bool) -> Vec<HopProbe> {
        if now >= self.rotate_targets_at {
            self.rotate_targets_at = now + PROBE_INTERVAL;
            let subnets = &self.peers.local().subnets;
            self.probe_targets = self
                .vips
                .probe_targets(subnets, self.peers.closed_links(), &self.probe_targets);
        }

        self.health
            .retain_hops(&self.peers.iter().flat_map(peer_hops).collect());
        let target_for = |hop: &PeerHop| self.probe_targets.get(&(hop.link, hop.family)).copied();
        let agentless = self.peers.agentless_peers();
        let (agentless_hops, candidates): (BTreeSet<_>, BTreeSet<_>) = self
            .peers
            .probeable_peers()
            .flat_map(|peer| {
                // After a peer crashes, its paths stay marked as dead until its agent is back, even if its kernel
                // replies. So if a peer has no agent, its dead paths are probed too.
                let hops = peer
                    .addresses
                    .keys()
                    .map(|(link, family)| PeerHop::new(*link, peer, *family));
                hops.filter(|hop| agentless.contains(&hop.peer) || peer.answers_on(hop.link, hop.family))
            })
            .filter(|hop| target_for(hop).is_some())
            .partition(|hop| agentless.contains(&hop.peer));
        self.agentless_probes.set_hops(&agentless_hops);
        if !may_probe {
            return Vec::new();
        }

        let probes = self
            .health
            .due_probes(now, &candidates)
            .into_iter()
            .chain(self.agentless_probes.due_hops(now).map(|hop| (hop, None)))
            .filter_map(|(hop, failed_target)| {
                let failed_target = failed_target.filter(|target| self.vips.contains(target.ip()));
                let target = failed_target.or(target_for(&hop))?;
                Some(HopProbe { hop, target })
            });
        let mut probes: Vec<HopProbe> = probes.collect();

        if self.tunnel.is_enabled() {
            probes.extend(self.tunnel.due_probes(now, &self.peers, &self.vips.routed_families()));
        }
        probes
    }

    /// Records the result of a periodic check. Returns how much each counter has increased since the previous check.
    pub fn finish_check(&mut self, now: Uptime, check: &DsrCheckResult) -> CounterValues {
        self.are_peers_stale |= !check.probes.is_empty();
        for (probe, result) in check.probes.iter().copied() {
            if is_next_hop(probe.target.ip()) {
                self.tunnel.record_probe(probe.hop, result);
            } else if !self.agentless_probes.record(now, probe.hop, result) {
                self.health.record_probe(now, probe, result);
            }
        }
        self.tunnel.record_filter_probes(&check.filter_probes);

        // After a boot, kube-proxy may write a family's rules after the agent has written its table.
        let new_marks = check
            .marks
            .iter()
            .filter(|(family, mark)| self.last_marks.get(family) != Some(mark));
        self.new_marks.extend(new_marks.map(|(family, _)| *family));
        self.last_marks.clone_from(&check.marks);

        // A table that was inherited from the previous agent has nonzero counters, so the first check only sets the
        // baseline.
        let previous = self.last_counters.as_ref().unwrap_or(&check.counters);
        let zero = CounterValues::default();
        let counts: CounterValues = check
            .counters
            .iter()
            .flat_map(|(family, counts)| counts.increase_since(previous.get(family).unwrap_or(&zero)))
            .collect();
        let has_completed = |counts: &CounterValues| counts.get(FlowCounter::Completed) > 0;
        if self.last_counters.is_none() && check.counters.values().any(has_completed) {
            self.health.record_earlier_success();
        }
        self.last_counters = Some(check.counters.clone());

        let before = (self.failure(), self.health.client_retries());
        self.health.record_counts(now, &counts);
        self.are_peers_stale |= before != (self.failure(), self.health.client_retries());

        self.flows_full_until.take_if(|until| *until <= now);
        let overflows = self.recent_overflows.saturating_sub(1) + counts.get(FlowCounter::Overflowed);
        self.recent_overflows = overflows.min(FULL_FLOW_TABLE_OVERFLOWS);
        if overflows >= FULL_FLOW_TABLE_OVERFLOWS {
            self.flows_full_until = Some(now + FULL_FLOW_TABLE_MEMORY);
        }

        self.helper_hold_until.take_if(|until| *until <= now);
        if counts.get(FlowCounter::WithHelper) > 0 {
            self.helper_hold_until = Some(now + CT_HELPER_HOLD_DOWN);
        }

        // If most searches for a flow's node never finish, a firewall may be dropping the queries or their replies.
        // Stop searching, so that new UDP flows aren't lost.
        let are_searches_lost = counts.get(FlowCounter::Resolved) < counts.get(FlowCounter::Searched) / 2;
        self.vips
            .expire_moves(if are_searches_lost { Uptime::MAX } else { now });
        counts
    }

    /// Keeps the next table update small, because a failover is waiting for it. That update only marks peers as dead.
    /// The update after it reassigns their hash slots to other nodes.
    pub fn defer_slot_rewrite(&mut self) {
        if self.slot_rewrite == SlotRewrite::WithNodes {
            self.slot_rewrite = SlotRewrite::Deferred;
        }
    }

    /// Returns the next update for the kernel's table, if anything has changed. The first update replaces the previous
    /// agent's table.
    pub fn next_update(&mut self, now: Uptime, mode: WriteMode) -> Option<TableUpdate> {
        if !self.is_synced {
            return None;
        }

        let is_full_sync = mode != WriteMode::Update;
        let slot_rewrite = std::mem::take(&mut self.slot_rewrite);
        self.are_peers_stale |=
            self.peers.take_changed() | self.tunnel.take_changed() || slot_rewrite == SlotRewrite::Due;
        let has_new_mark = !self.new_marks.is_empty();
        let applied = self
            .last_applied
            .as_ref()
            .filter(|applied| !applied.families.is_empty());
        let have_bridges_changed = applied.is_some_and(|applied| applied.bridges != self.bridges);
        let has_host_changed = has_new_mark || have_bridges_changed;
        if !is_full_sync && !std::mem::take(&mut self.are_peers_stale) && !self.vips.has_changed() && !has_host_changed
        {
            return None;
        }

        let families = self.vips.families();
        let nodes = if families.is_empty() {
            DsrNodes::default()
        } else {
            self.peers.nodes()
        };
        let paths = self.compute_paths(&nodes);
        let previous = self.last_applied.take().filter(|_| mode != WriteMode::Replace);
        let have_nodes_changed = previous.as_ref().is_none_or(|previous| *previous.nodes != nodes);
        let have_peers_changed =
            have_nodes_changed || previous.as_ref().is_some_and(|previous| previous.paths != paths);

        let previous_far = previous.as_ref().and_then(|previous| previous.paths.tunnel.as_ref());
        if have_nodes_changed || previous_far.map(|it| &it.peers) != paths.tunnel.as_ref().map(|it| &it.peers) {
            self.vips.record_next_hop_change(now);
        }
        if nodes.peers.iter().any(|peer| peer.node.is_leaving && !peer.seems_dead) {
            self.vips.shorten_move_timeouts(now);
        }
        if have_peers_changed {
            let is_known = |number| nodes.peers.iter().any(|peer| peer.number == number);
            self.vips
                .retain_previous_owners(|number| is_known(number) && !paths.unreachable.contains(&number));
        }

        let previous_families = previous.as_ref().map(|previous| previous.families.clone());
        let rewrites_slots = is_full_sync
            || previous_families.as_ref() != Some(&families)
            || match slot_rewrite {
                SlotRewrite::WithNodes => have_nodes_changed,
                SlotRewrite::Deferred => false,
                SlotRewrite::Due => true,
            };
        if have_nodes_changed && !rewrites_slots {
            self.slot_rewrite = SlotRewrite::Due;
        }

        let update = TableUpdate {
            families,
            previous_families,
            nodes: Arc::new(nodes),
            paths,
            have_peers_changed,
            bridges: self.bridges.clone(),
            have_bridges_changed,
            new_marks: std::mem::take(&mut self.new_marks),
            ..self.vips.take_changes(is_full_sync, rewrites_slots)
        };

        self.last_applied = Some(AppliedTableState {
            families: update.families.clone(),
            nodes: update.nodes.clone(),
            paths: update.paths.clone(),
            bridges: update.bridges.clone(),
        });

        let has_vips = !update.added.is_empty() || !update.removed.is_empty();
        if has_vips || is_full_sync {
            self.tunnel.record_vip_change();
        }
        let has_backends = update.replaces_backends || !update.backends.is_empty();
        (has_vips || has_backends || have_peers_changed || has_host_changed).then_some(update)
    }

    fn compute_paths(&mut self, nodes: &DsrNodes) -> PeerReachability {
        let verified: BTreeSet<PeerHop> = self.health.verified_hops().collect();
        PeerReachability {
            search_order: self.search_order(nodes, &verified),
            unreachable: self.peers_with_fault(&[ProbeFault::Dropped]),
            returned: self.find_returned_hops(nodes),
            has_failed: self.failure().is_some(),
            client_retries: self.health.client_retries(),
            tunnel: self.tunnel.paths(&self.peers, || self.vips.has_routed_udp()),
            verified,
        }
    }

    fn search_order(&self, nodes: &DsrNodes, verified: &BTreeSet<PeerHop>) -> Vec<u32> {
        let agentless = self.peers.agentless_peers();
        let mut unresponsive = self.peers_with_fault(&[ProbeFault::Dropped, ProbeFault::DscpRewritten]);
        unresponsive.extend(agentless.iter().filter(|peer| self.agentless_probes.is_silent(**peer)));

        let mut queried: Vec<&DsrPeer> = nodes.peers.iter().collect();
        queried.retain(|peer| peer.has_table && !unresponsive.contains(&peer.number));
        queried.sort_by_cached_key(|peer| {
            let is_agentless = agentless.contains(&peer.number);
            let is_doubtful = !peer_hops(peer).any(|hop| verified.contains(&hop))
                || (is_agentless && self.agentless_probes.misses(peer.number) > 0);
            // A search for a routed VIP's flow ends at such a peer.
            let is_behind_closed_link = peer.addresses.keys().all(|hop| nodes.closed_links.contains(hop));
            (peer.seems_dead, is_doubtful, is_agentless, is_behind_closed_link)
        });
        queried.iter().map(|peer| peer.number).collect()
    }

    fn find_returned_hops(&mut self, nodes: &DsrNodes) -> BTreeSet<PeerHop> {
        let live_peers = nodes.peers.iter().filter(|peer| !peer.seems_dead);
        let answering: BTreeSet<PeerHop> = live_peers.flat_map(peer_hops).collect();

        let previous = self.steady_hops.take().filter(|_| self.vips.has_moves());
        let is_steady = |hop: &PeerHop| previous.as_ref().is_none_or(|steady| steady.contains(hop));
        let (steady, returned) = answering.into_iter().partition(is_steady);
        self.steady_hops = Some(steady);
        returned
    }
}

/// The paths to a peer, one per link and IP family. If the peer is alive, its dead paths are left out. Otherwise their
/// failed probes would make a link failure look like a DSR failure.
fn peer_hops(peer: &DsrPeer) -> impl Iterator<Item = PeerHop> {
    let is_probed = |hop: &&(u32, Family)| peer.seems_dead || !peer.dead_hops.contains(hop);
    peer.addresses
        .keys()
        .filter(is_probed)
        .map(|(link, family)| PeerHop::new(*link, peer, *family))
}

#[cfg(test)]
mod tests;
