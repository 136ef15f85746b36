//! Decides which VIPs this node announces, and which addresses to add to or remove from its kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use crds::{Family, ServiceKey};
use decisions::Uptime;
use decisions::placement::config::NodeConfig;
use decisions::placement::conflict::ConflictDetector;
use decisions::placement::election::ElectionCache;
use decisions::placement::eligibility::Restriction;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan::{
    self, CandidateNode, DepartureAge, InterfaceVip, MemberState, Placement, PlanInput, ReservedBy, UnreachableReason,
    VipPlan,
};
use decisions::placement::reconcile_scope::{LinkAddress, ReconcileScope};
use linux::conflict_probe::AnsweringHost;
use linux::kernel::{
    AddAddressOutcome, AddressChange, AddressChangeResult, KernelSnapshot, KernelVips, VipAddress, diff_addresses,
    next_refresh_in,
};
use linux::neighbor::AnnounceTarget;
use linux::neighbor::frame::Mac;
use linux::reannounce::AnnouncedVips;
use liveness::gossip::HolderMessage;
use liveness::takeover_delay::TakeoverDelay;
use liveness::timers::HANDOVER_DELAY;
use smol_str::SmolStr;

use super::address_conflicts::ConflictTracker;
use super::adoption::VipAdopter;
use super::announcements::VipAnnouncements;
use super::foreign_handover::ForeignHandover;
use super::holder_controller::HolderController;
use super::isolated_vips::IsolatedVipProber;
use super::kernel_retries::KernelRetries;
use super::owners;
use super::owners::{Takeover, VipOwnerTracker};
use super::partition::PartitionDetector;
use super::renewal_queue::RenewalQueue;
use crate::agent::context::Context;
use crate::agent::effect::Effect;
use crate::agent::effect_queue::EffectQueue;
use crate::agent::full_sync_result::FullSyncResult;
use crate::agent::membership::health_controller::HealthController;
use crate::agent::membership::peer_tracker::{CandidateSnapshot, count_netmasks};
use crate::report::lbnode_status::AnnouncementHistory;

/// Runs the VIP elections, and tracks the results of the address changes that follow from them.
#[derive(Debug, Default)]
pub(crate) struct VipPlanner {
    /// Whether this agent has planned its VIPs at least once. Until then, all managed addresses come from the previous
    /// agent.
    has_planned: bool,
    /// The VIPs that the previous agent left on this node, but that peers have taken over. The first plan clears this.
    yielded: BTreeSet<IpAddr>,
    /// Caches the order of the candidates for each VIP.
    election: ElectionCache,
    /// The placement of every VIP.
    plan: VipPlan,
    adopter: VipAdopter,
    owners: VipOwnerTracker,
    holders: HolderController,
    conflicts: ConflictTracker,
    foreign_handover: ForeignHandover,
    announced: BTreeMap<IpAddr, AnnouncedVip>,
    retries: KernelRetries,
    renewals: RenewalQueue,
    /// The VIPs that another node has won, each with the time until which it stays on this node.
    lingering: BTreeMap<LinkAddress, Uptime>,
    isolated: IsolatedVipProber,
    announcements: VipAnnouncements,
    last_takeover_at: Option<Uptime>,
    partition: PartitionDetector,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct AnnouncedVip {
    interface: SmolStr,
    /// The Services that use the VIP. Their UIDs are included, so that a Service that is recreated with the same name
    /// counts as new.
    services: Box<[(ServiceKey, Option<Arc<str>>)]>,
}

impl AnnouncedVip {
    fn new(ctx: &Context, placed: &InterfaceVip) -> Self {
        let services = ctx.cluster.managed_services().services_with_vip(placed.address.ip);
        let services = services.map(|(key, _)| (key.clone(), ctx.cluster.service_uid(key)));
        Self {
            interface: placed.interface.clone(),
            services: services.collect(),
        }
    }
}

fn is_local(plan: &VipPlan, ip: IpAddr) -> bool {
    matches!(plan.placements.get(&ip), Some(Placement::Local(_)))
}

/// The placement of some or all VIPs in one step.
#[derive(Debug)]
pub(crate) struct PlacementDecision {
    pub(crate) scope: ReconcileScope,
    /// Contains only the VIPs in `scope`.
    pub(crate) plan: VipPlan,
    /// VIPs that this node takes over.
    pub(crate) takeovers: BTreeMap<IpAddr, Takeover>,
    /// The Services whose Pods this node can't reach, although it announces their VIP.
    pub(crate) unreachable_pods: BTreeMap<(IpAddr, ServiceKey), UnreachableReason>,
    /// The VIPs that were already on this node when the agent started. No events are emitted for them.
    adopted: BTreeSet<LinkAddress>,
    /// The VIPs that this node had lost but not yet removed. If it wins one back, it must reannounce it, because the
    /// other node may have announced it in the meantime.
    lingered: BTreeSet<LinkAddress>,
    /// The VIPs that are being hidden or unhidden. Nothing changes for their clients, so they aren't announced again.
    relocated: BTreeSet<IpAddr>,
}

/// Finds the VIPs that `changes` add although the node already holds them for the same uplink. `to_uplink` translates
/// the addresses in `held`.
fn find_relocated(
    changes: &[AddressChange],
    held: &KernelVips,
    to_uplink: impl Fn(LinkAddress) -> LinkAddress,
    plan: &VipPlan,
) -> BTreeSet<IpAddr> {
    let additions = changes.iter().filter(|change| matches!(change, AddressChange::Add(_)));
    let added: BTreeSet<LinkAddress> = additions.map(|change| plan.to_uplink(change.key())).collect();
    let held = held.iter().map(|address| to_uplink((address.link, address.ip)));
    held.filter(|address| added.contains(address))
        .map(|(_, ip)| ip)
        .collect()
}

impl VipPlanner {
    pub(crate) const fn plan(&self) -> &VipPlan {
        &self.plan
    }

    pub(crate) fn local_vips(&self) -> &AnnouncedVips {
        self.announcements.local_vips()
    }

    pub(crate) fn routed_vips(&self) -> &BTreeSet<IpAddr> {
        self.announcements.routed_vips()
    }

    pub(crate) const fn conflict_detector(&self) -> &ConflictDetector {
        self.conflicts.detector()
    }

    /// Returns the MAC address of each host that also uses one of this node's announced VIPs.
    pub(crate) fn refresh_duplicates(&mut self, ctx: &Context) -> BTreeMap<LinkAddress, Mac> {
        self.conflicts.refresh_duplicates(ctx)
    }

    pub(crate) const fn handback_count(&self) -> u8 {
        self.owners.handback_count()
    }

    /// See [`VipOwnerTracker::replaced_owners`].
    pub(crate) fn replaced_owners(&self) -> BTreeSet<&String> {
        self.owners.replaced_owners()
    }

    pub(crate) fn has_taken_over_since(&self, since: Uptime) -> bool {
        self.last_takeover_at >= Some(since)
    }

    /// Returns when the next announcement, request, renewal or probe is due. Only a node that takes part in elections
    /// probes.
    pub(crate) fn next_deadline(&self, is_participating: bool) -> Option<Uptime> {
        let probe_at = self.conflicts.upcoming_probe_at().filter(|_| is_participating);
        let deadlines = [
            probe_at,
            self.announcements.next_deadline(),
            self.holders.next_deadline(),
            self.renewals.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the error with which the kernel rejected the latest change to this VIP, if any.
    pub(crate) fn kernel_error(&self, ip: IpAddr) -> Option<&str> {
        self.retries.error(ip)
    }

    /// Returns all VIPs whose changes the kernel has rejected, with the errors.
    pub(crate) fn kernel_errors(&self) -> BTreeMap<IpAddr, String> {
        self.retries.errors()
    }

    /// Returns the IP families that gossip or any VIP uses. Nodes probe each other continuously in these families.
    pub(crate) fn families_in_use(&self, ctx: &Context) -> BTreeSet<Family> {
        let vips = &self.plan.placements;
        // IPv4 addresses sort before IPv6 addresses, so the first and last VIP cover all families.
        let first = vips.first_key_value();
        let last = vips.last_key_value();
        let vip_families = first.into_iter().chain(last).map(|(vip, _)| Family::of(*vip));
        vip_families.chain([Family::of(ctx.settings.host)]).collect()
    }

    pub(crate) fn vips_owned_by(&self, nodes: &BTreeSet<String>) -> BTreeSet<IpAddr> {
        let is_owned =
            |placement: &Placement| matches!(placement, Placement::OtherNode(owner) if nodes.contains(owner));
        let owned = self.plan.placements.iter().filter(|(_, placement)| is_owned(placement));
        owned.map(|(ip, _)| *ip).collect()
    }

    // ---- before an election ---------------------------------------------------------------------

    /// Records the VIPs that the previous agent has left on this node.
    pub(crate) fn start(&mut self, ctx: &Context, delay: &TakeoverDelay, kernel: &KernelSnapshot) {
        self.holders.start(ctx, delay, kernel);
        self.yielded = &self.yielded & &kernel.managed_addresses().map(|address| address.ip).collect();
    }

    pub(crate) fn set_yielded(&mut self, vips: BTreeSet<IpAddr>) {
        self.yielded = vips;
    }

    pub(crate) fn has_yielded(&self) -> bool {
        !self.yielded.is_empty()
    }

    /// Call this in each step, before any election.
    pub(crate) fn begin_step(
        &mut self,
        ctx: &Context,
        delay: &TakeoverDelay,
        health: &HealthController,
        effects: &mut EffectQueue,
    ) {
        self.holders.begin_step(ctx, delay, health, effects);
    }

    /// Updates which peers this node exchanges VIP lists with.
    pub(crate) fn update_peers(
        &mut self,
        ctx: &Context,
        nodes: &CandidateSnapshot,
        health: &HealthController,
        has_dead_link: bool,
    ) {
        self.holders.update_peers(ctx, &nodes.candidates, health, has_dead_link);
    }

    /// Separates the VIPs in `kernel` from the other addresses. Until the first plan, the VIPs include the addresses
    /// that a killed PureLB agent left on this node. After that, they include other programs' copies of them.
    pub(crate) fn find_vips(&mut self, ctx: &Context, config: &NodeConfig, kernel: KernelSnapshot) -> NodeNetwork {
        if !self.has_planned {
            return self.adopter.adopt_leftovers(ctx, config, kernel);
        }
        let is_announced = |ip| self.announced.contains_key(&ip) && is_local(&self.plan, ip);
        self.adopter.adopt_copies(ctx, kernel, is_announced)
    }

    /// Records the owners of VIPs before this node joins the elections.
    pub(crate) fn record_current_owners(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        config: &NodeConfig,
        peers: &BTreeMap<String, CandidateNode>,
    ) {
        let reserved = ctx.cluster.reserved_addresses();
        let plan = self.plan_among_peers(ctx, (network, config), peers, &reserved, plan::plan_all);
        let local_vips: BTreeSet<IpAddr> = network.vips.iter().map(|address| address.ip).collect();
        self.owners.record_current_owners(plan, &(&local_vips - &self.yielded));
    }

    /// Runs `planner` on an election among `peers` only, without this node.
    pub(crate) fn plan_among_peers<T>(
        &self,
        ctx: &Context,
        (network, config): (&NodeNetwork, &NodeConfig),
        peers: &BTreeMap<String, CandidateNode>,
        reserved: &BTreeMap<IpAddr, ReservedBy>,
        planner: impl FnOnce(&PlanInput<'_>) -> T,
    ) -> T {
        planner(&PlanInput {
            local_node: ctx.node_name(),
            services: ctx.cluster.managed_services(),
            groups: ctx.cluster.groups(),
            candidates: peers,
            netmasks: &count_netmasks(ctx, network, peers),
            election: &ElectionCache::for_nodes(peers.keys()),
            peer_states: &ctx.peer_view.peer_states,
            uncontested: &BTreeSet::new(),
            holders: self.holders.table(),
            previous_placements: &BTreeMap::new(),
            network,
            config,
            conflicts: self.conflicts.detector(),
            reserved,
            delays_handovers: false,
        })
    }

    /// Prepares for elections among `nodes`. Returns the addresses that must not be announced because nodes or API
    /// servers use them.
    ///
    /// A kubelet without `--node-ip` may list a VIP as a node address, and nodes may reach the API server through a
    /// Service. Those VIPs aren't reserved: see `ApiCache::reserved_addresses`.
    pub(crate) fn prepare_election(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        nodes: &CandidateSnapshot,
    ) -> BTreeMap<IpAddr, ReservedBy> {
        self.election.set_nodes(nodes.candidates.keys());
        let families = network.eligibility.isolated_families();
        self.isolated
            .set_isolated_families(&families, &self.plan, &nodes.candidates);

        let cluster = &ctx.cluster;
        let local_addresses = network.kernel.foreign_addresses();
        let members = ctx.peer_view.live_members.values().map(|member| member.addr.ip());
        let node_ips = cluster
            .listed_node_addresses()
            .map(|(_, ip)| ip)
            .chain(members)
            .filter(|ip| !cluster.managed_services().has_vip(*ip) || local_addresses.contains(ip));
        let mut reserved: BTreeMap<IpAddr, ReservedBy> = node_ips.map(|ip| (ip, ReservedBy::Node)).collect();

        let configured = ctx.settings.api_server.filter(|ip| !cluster.is_announced(*ip));
        let held = network.kernel.api_addresses().map(|address| address.ip);
        let api_servers = cluster.api_server_addresses().chain(configured).chain(held);
        reserved.extend(api_servers.map(|ip| (ip, ReservedBy::ApiServer)));
        reserved
    }

    /// See [`PartitionDetector::find_partition`].
    pub(crate) fn find_partition(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        candidates: &BTreeMap<String, CandidateNode>,
        gossip_link: Option<(u32, bool)>,
    ) -> Vec<Restriction> {
        self.partition.find_partition(ctx, network, candidates, gossip_link)
    }

    // ---- an election ----------------------------------------------------------------------------

    pub(crate) fn plan_input<'a>(&'a self, ctx: &'a Context, last_sync: &'a FullSyncResult) -> PlanInput<'a> {
        PlanInput {
            local_node: ctx.node_name(),
            services: ctx.cluster.managed_services(),
            groups: ctx.cluster.groups(),
            candidates: &last_sync.nodes.candidates,
            netmasks: &last_sync.nodes.netmasks,
            election: &self.election,
            peer_states: &ctx.peer_view.peer_states,
            uncontested: self.isolated.uncontested(),
            holders: self.holders.table(),
            previous_placements: &self.plan.placements,
            network: &last_sync.network,
            config: &last_sync.config,
            conflicts: self.conflicts.detector(),
            reserved: &last_sync.reserved,
            delays_handovers: self.foreign_handover.is_delayed(ctx),
        }
    }

    /// Elects the owners of the VIPs in `scope`. Returns the decision, and the address changes to apply to the kernel.
    pub(crate) fn plan_vips(
        &mut self,
        ctx: &Context,
        last_sync: &FullSyncResult,
        scope: ReconcileScope,
        history: &AnnouncementHistory,
        effects: &mut EffectQueue,
    ) -> (PlacementDecision, Vec<AddressChange>) {
        let now = ctx.now.uptime;
        self.conflicts.expire_results(now);
        let input = self.plan_input(ctx, last_sync);
        let plan = match &scope {
            ReconcileScope::All => plan::plan_all(&input),
            ReconcileScope::Vips(vips) => plan::plan_vips(&input, vips.iter().copied()),
        };
        self.conflicts.postpone_probes(&plan.postponed_probes);

        let input = self.plan_input(ctx, last_sync);
        let unreachable_pods = plan::unreachable_services(&input, &plan);

        if scope == ReconcileScope::All && !last_sync.network.eligibility.isolated_families().is_empty() {
            let probe = last_sync.conflict_probe(&plan::isolated_vips(&input, &plan));
            let detects_conflicts = last_sync.config.detects_conflicts;
            self.isolated.probe_if_due(now, probe, detects_conflicts, effects);
        }
        self.conflicts
            .probe_planned_vips(ctx, &plan, last_sync, &scope, effects);
        self.foreign_handover.record_plan(ctx, &plan, effects);

        let candidates = &last_sync.nodes.candidates;
        let owners = &mut self.owners;
        let takeovers = owners.update_owners(ctx, &plan, candidates, &scope, history, effects);

        if !takeovers.is_empty() {
            self.last_takeover_at = Some(now);
        }

        let held = &last_sync.network.vips;
        let mut desired = plan.addresses();
        let hidden_link = last_sync.network.hidden_link();
        let to_uplink = |(link, ip): LinkAddress| match plan.placements.get(&ip) {
            Some(Placement::Local(placed)) if Some(link) == hidden_link => (placed.address.link, ip),
            _ => (link, ip),
        };
        let lingered = self.lingering.keys().copied().map(to_uplink).collect();
        self.delay_lost_vip_removal(now, &plan, held, &mut desired, &scope, effects);
        let existing = held.iter().filter(|_| !self.has_planned);
        let adopted = existing.map(|address| to_uplink((address.link, address.ip))).collect();
        self.has_planned = true;
        self.yielded.clear();

        let mut changes = diff_addresses(&desired, held);
        let relocated = find_relocated(&changes, held, to_uplink, &plan);
        changes.retain(|change| self.retries.is_due(now, change));
        if scope == ReconcileScope::All {
            // The retries of rejected changes must be applied now, or their errors would be forgotten.
            let retried = changes.extract_if(
                ..,
                |change| matches!(change, AddressChange::Refresh(vip) if self.retries.has_failed(vip.ip)),
            );
            let retried: Vec<_> = retried.collect();
            self.renewals.defer_renewals(now, &mut changes, held);
            changes.extend(retried);
        } else {
            self.renewals.cancel_renewals(&changes);
        }
        if let Some(wait) = next_refresh_in(&desired, held) {
            effects.requeue_all(now + wait);
        }

        let decision = PlacementDecision {
            scope,
            plan,
            takeovers,
            unreachable_pods,
            adopted,
            lingered,
            relocated,
        };
        (decision, changes)
    }

    /// If another node has won a VIP, keeps it on this node for [`HANDOVER_DELAY`], to give the winner time to announce
    /// it.
    fn delay_lost_vip_removal(
        &mut self,
        now: Uptime,
        plan: &VipPlan,
        held: &KernelVips,
        desired: &mut BTreeSet<VipAddress>,
        scope: &ReconcileScope,
        effects: &mut EffectQueue,
    ) {
        let wanted: BTreeSet<LinkAddress> = desired.iter().map(|vip| (vip.link, vip.ip)).collect();
        let mut lingering = BTreeMap::new();

        for address in held.iter() {
            let link_address = (address.link, address.ip);
            let is_lost = matches!(plan.placements.get(&address.ip), Some(Placement::OtherNode(_)));
            if !is_lost || wanted.contains(&link_address) {
                continue;
            }
            let previous = self.lingering.get(&link_address).copied();
            let until = previous.unwrap_or(now + HANDOVER_DELAY);
            lingering.insert(link_address, until);
            if until > now {
                desired.insert(VipAddress::from_kernel(address));
                effects.requeue_vip(address.ip, until);
            }
        }

        self.lingering.retain(|(_, ip), _| !scope.contains(*ip));
        self.lingering.extend(lingering);
    }

    // ---- after the kernel's changes -------------------------------------------------------------

    /// Records the results of the address changes, and announces the VIPs. Returns each newly announced VIP, once per
    /// Service that uses it.
    pub(crate) fn handle_kernel_results(
        &mut self,
        ctx: &Context,
        last_sync: &FullSyncResult,
        decision: &PlacementDecision,
        applied: &[AddressChangeResult],
        effects: &mut EffectQueue,
    ) -> Vec<(IpAddr, ServiceKey)> {
        let PlacementDecision { scope, plan, .. } = decision;
        let added = self.record_results(ctx, applied, scope, &decision.relocated, effects);
        let added: BTreeSet<LinkAddress> = added.into_iter().map(|address| plan.to_uplink(address)).collect();
        self.count_wins_and_losses(ctx, plan);

        let announcements = &mut self.announcements;
        announcements.announce_to_neighbors(last_sync, plan, scope, &(&added | &decision.lingered), effects);
        if ctx.settings.routing_daemon.is_some() {
            let routed = plan
                .placements
                .iter()
                .filter(|(_, placement)| matches!(placement, Placement::Routed(_)))
                .map(|(ip, _)| *ip)
                .filter(|ip| !self.retries.has_failed(*ip));
            announcements.update_routed(scope, routed);
        }

        // Other nodes may have announced the adopted VIPs while this node had no agent.
        if !decision.adopted.is_empty() {
            effects.request_refresh();
        }
        if decision
            .adopted
            .iter()
            .any(|(_, ip)| decision.takeovers.contains_key(ip))
        {
            effects.request_reannounce();
        }
        self.update_announced(ctx, decision, &added)
    }

    /// Updates `announced` for the VIPs in a decision's scope. The map is updated in place, because a copy could take
    /// megabytes. Returns each newly announced VIP, once per Service that uses it.
    fn update_announced(
        &mut self,
        ctx: &Context,
        decision: &PlacementDecision,
        added: &BTreeSet<LinkAddress>,
    ) -> Vec<(IpAddr, ServiceKey)> {
        let placements = &decision.plan.placements;
        let unplanned = |ip: &&IpAddr| !placements.contains_key(ip);
        let unplanned: Vec<IpAddr> = match &decision.scope {
            ReconcileScope::All => self.announced.keys().filter(unplanned).copied().collect(),
            ReconcileScope::Vips(vips) => vips.iter().filter(unplanned).copied().collect(),
        };
        for ip in unplanned {
            self.set_announced(ctx, ip, None);
        }

        let mut newly_announced = Vec::new();
        for (&ip, placement) in placements {
            let Some(placed) = placement.announced().filter(|_| !self.retries.has_failed(ip)) else {
                self.set_announced(ctx, ip, None);
                continue;
            };

            let vip = AnnouncedVip::new(ctx, placed);
            let link_address = (placed.address.link, ip);
            let is_added = added.contains(&link_address);
            let is_adopted = decision.adopted.contains(&link_address);
            let before = self.announced.get(&ip);
            let before = before.filter(|before| before.interface == vip.interface);
            let new_services = vip.services.iter().filter(|service| {
                let was_announced = before.is_some_and(|before| before.services.contains(service));
                is_added || (!was_announced && !is_adopted)
            });

            newly_announced.extend(new_services.map(|(key, _)| (ip, key.clone())));
            self.set_announced(ctx, ip, Some(vip));
        }
        newly_announced
    }

    /// Records that this node announces `ip`, or that it doesn't if `vip` is `None`, and updates the metric.
    fn set_announced(&mut self, ctx: &Context, ip: IpAddr, vip: Option<AnnouncedVip>) {
        let before = self.announced.get(&ip);
        let after = vip.as_ref();
        if before == after {
            return;
        }

        let [before, after] = [before, after].map(|vip| vip.map_or(&[][..], |vip| &vip.services));
        for (removed, _) in before.iter().filter(|service| !after.contains(service)) {
            ctx.metrics.set_announced(removed, ctx.node_name(), ip, false);
        }
        for (added, _) in after.iter().filter(|service| !before.contains(service)) {
            ctx.metrics.set_announced(added, ctx.node_name(), ip, true);
        }

        if let Some(vip) = vip {
            self.announced.insert(ip, vip);
        } else {
            self.announced.remove(&ip);
            if is_local(&self.plan, ip) {
                self.adopter.record_release(ctx.now.uptime, ip);
            }
        }
    }

    /// Updates the metrics for the applied changes, and schedules retries for those that the kernel rejected. Returns
    /// the addresses that were added, except for the `relocated` ones.
    ///
    /// A change counts as a repair if it restores a VIP that this agent was already announcing, or removes an address
    /// that this agent never announced.
    fn record_results(
        &mut self,
        ctx: &Context,
        applied: &[AddressChangeResult],
        scope: &ReconcileScope,
        relocated: &BTreeSet<IpAddr>,
        effects: &mut EffectQueue,
    ) -> BTreeSet<LinkAddress> {
        self.retries.record_results(ctx.now.uptime, applied, scope, effects);

        let metrics = &ctx.metrics;
        let mut added = BTreeSet::new();

        for outcome in applied {
            let (link, ip) = outcome.change.key();
            match (&outcome.change, &outcome.result) {
                (change, Err(error)) => {
                    tracing::error!(vip = %ip, %error, "the kernel refused a change");
                    let is_renewal = matches!(change, AddressChange::Refresh(_));
                    metrics.renewal_errors.inc_by(is_renewal.into());
                }
                (AddressChange::Add(_), Ok(_)) if relocated.contains(&ip) => {}
                (AddressChange::Remove { .. }, Ok(_)) if relocated.contains(&ip) => {
                    self.lingering.remove(&(link, ip));
                }
                (AddressChange::Add(_), Ok(Some(AddAddressOutcome::New | AddAddressOutcome::Replaced))) => {
                    added.insert((link, ip));
                    metrics.additions.inc();
                    if self.announced.contains_key(&ip) {
                        metrics.count_kernel_repair("restored");
                    }
                }
                (AddressChange::Refresh(_), Ok(_)) => _ = metrics.renewals.inc(),
                (AddressChange::Remove { .. }, Ok(_)) => {
                    self.lingering.remove(&(link, ip));
                    tracing::info!(vip = %ip, "an address was withdrawn");
                    metrics.withdrawals.inc();
                    if !self.announced.contains_key(&ip) && !self.owners.has_owner(ip) {
                        metrics.count_kernel_repair("leftover");
                    }
                }
                _ => {}
            }
        }

        added.retain(|(_, ip)| !self.retries.has_failed(*ip));
        added
    }

    /// Counts the elections that this node has just won or lost. This compares `plan` with `announced`, so call it
    /// before `announced` is updated.
    fn count_wins_and_losses(&self, ctx: &Context, plan: &VipPlan) {
        for (ip, placement) in &plan.placements {
            match placement {
                Placement::Local(_) if !self.announced.contains_key(ip) => _ = ctx.metrics.wins.inc(),
                Placement::OtherNode(_) if self.announced.contains_key(ip) => {
                    ctx.metrics.losses.inc();
                    ctx.metrics.pod_moves.inc_by(ctx.cluster.have_pods_moved(*ip).into());
                }
                _ => {}
            }
        }
    }

    pub(crate) fn commit_decision(&mut self, ctx: &Context, decision: PlacementDecision) {
        self.holders.record_plan(&decision.plan, &decision.scope);
        match decision.scope {
            ReconcileScope::All => self.plan = decision.plan,
            ReconcileScope::Vips(vips) => self.plan.merge(&vips, decision.plan),
        }
        self.conflicts.schedule_upcoming_probe(ctx.now.uptime);
    }

    // ---- renewals -------------------------------------------------------------------------------

    /// Keeps this node's VIPs from expiring. Call this after each failed full sync. `inherited` are the previous agent's
    /// VIPs, if this agent hasn't placed any yet.
    pub(crate) fn renew_without_sync(&mut self, now: Uptime, inherited: impl Iterator<Item = VipAddress>) {
        if self.renewals.is_requeue_due(now) {
            // A renewal would add a VIP that the kernel has rejected, and nobody would announce it.
            let placed = self.plan.addresses().into_iter();
            let placed = placed.filter(|vip| !self.retries.is_missing(vip.ip));
            self.renewals.queue_all(now, placed.chain(inherited));
        }
    }

    /// Returns the renewals that are due. Pass their results to [`Self::handle_renewal_results`].
    pub(crate) fn take_due_renewals(&mut self, now: Uptime) -> Vec<AddressChange> {
        self.renewals.take_batch(now)
    }

    pub(crate) fn handle_renewal_results(
        &mut self,
        ctx: &Context,
        applied: &[AddressChangeResult],
        effects: &mut EffectQueue,
    ) {
        let vips = applied.iter().map(|outcome| outcome.change.key().1);
        let scope = ReconcileScope::Vips(vips.collect());
        self.record_results(ctx, applied, &scope, &BTreeSet::new(), effects);
        self.renewals.finish_batch(ctx.now.uptime);
    }

    // ---- between elections ----------------------------------------------------------------------

    /// Handles another host's announcement of one of this node's VIPs. If the host isn't a known node, it is probed. If
    /// it turns out to be a foreign host, this node defends the VIP and the Service gets an event: see
    /// [`ConflictTracker::handle_probe_result`].
    pub(crate) fn handle_claim(
        &mut self,
        ctx: &Context,
        address: LinkAddress,
        mac: Mac,
        last_sync: &FullSyncResult,
        effects: &mut EffectQueue,
    ) {
        let (link, ip) = address;
        let target = self.announcements.local_vips().get(&ip);
        let Some((name, node)) = last_sync
            .nodes
            .candidates
            .iter()
            .find(|(_, node)| node.all_macs().any(|other| *other == mac))
        else {
            let is_foreign = target.is_some_and(|target| target.link == link && target.mac != mac);
            if last_sync.config.detects_conflicts && is_foreign {
                self.conflicts.check_claim(ctx, address, mac, last_sync, effects);
            }
            return;
        };

        let local = last_sync.nodes.candidates.get(ctx.node_name());
        if self.isolated.yield_vip(ip) {
            effects.mark_dirty([ip]);
        } else if let Some(target) = target
            && owners::is_unreachable(ctx, name, node, address)
        {
            self.conflicts.defend(ctx.now.uptime, *target, effects);
            if self.partition.record_rival(name) {
                effects.requeue_all(ctx.now.uptime);
            }
        } else if let Some(target) = target
            && node.state != MemberState::Member
            && local.is_some_and(|local| local.penalty(ip) == 0 && local.has_better_link(node, ip))
        {
            // The other node has a worse link and is about to release the VIP, but it can't report that until it has
            // rejoined the gossip.
            self.conflicts.defend(ctx.now.uptime, *target, effects);
        } else if node.state == MemberState::Departed(DepartureAge::LongAgo) {
            self.announcements.reclaim_later(ctx.now.uptime);
        }
    }

    /// Handles a peer's notice that it took over this node's VIPs.
    pub(crate) fn handle_takeover_notice(&mut self, now: Uptime, effects: &mut EffectQueue) {
        self.holders.handle_takeover_notice(now);
        self.announcements.handle_takeover_notice(effects);
    }

    pub(crate) fn handle_holder_message(&mut self, ctx: &Context, message: HolderMessage, effects: &mut EffectQueue) {
        self.holders.handle_message(ctx, message, effects);
    }

    pub(crate) fn handle_conflict_probe(
        &mut self,
        ctx: &Context,
        addresses: &[LinkAddress],
        result: io::Result<BTreeMap<IpAddr, AnsweringHost>>,
        last_sync: Option<&FullSyncResult>,
        effects: &mut EffectQueue,
    ) {
        let announced = self.announcements.local_vips();
        self.conflicts
            .handle_probe_result(ctx, addresses, result, announced, last_sync, effects);
    }

    pub(crate) fn handle_isolation_probe(
        &mut self,
        now: Uptime,
        hosts: &BTreeMap<IpAddr, Mac>,
        effects: &mut EffectQueue,
    ) {
        self.isolated.handle_probe_result(now, hosts, effects);
    }

    /// Starts the periodic announcements that are due. Also probes the addresses that the allocator will assign next,
    /// which saves new Services from waiting for a conflict probe.
    pub(crate) fn send_due_packets(
        &mut self,
        ctx: &Context,
        last_sync: Option<&FullSyncResult>,
        effects: &mut EffectQueue,
    ) {
        let now = ctx.now.uptime;
        if let Some(last_sync) = last_sync
            && self.conflicts.take_upcoming_probe(now)
            && last_sync.config.detects_conflicts
        {
            let upcoming = plan::addresses_to_preprobe(&self.plan_input(ctx, last_sync));
            self.conflicts.probe_upcoming(ctx, &upcoming, last_sync, effects);
        }
        self.announcements
            .reannounce_due(now, self.conflicts.pace_mut(), effects);
    }

    /// Holds back the announcements in `effect` that could draw clients away from a peer that has taken a VIP.
    pub(crate) fn defer_announcements(&mut self, ctx: &Context, effect: &mut Effect) {
        match effect {
            Effect::Reannounce(targets) => self.holders.defer_announcements(ctx, targets),
            Effect::Announce { target, schedule, .. } => self.holders.defer_repeats(ctx, *target, schedule),
            _ => {}
        }
    }

    /// Removes and returns the deferred announcements that may now be sent.
    pub(crate) fn take_confirmed_announcements(&mut self) -> Vec<AnnounceTarget> {
        self.holders
            .take_confirmed_announcements(self.announcements.local_vips())
    }

    /// Asks the peers for their VIP lists, if that is due.
    pub(crate) fn send_holder_requests(&mut self, now: Uptime, effects: &mut EffectQueue) {
        self.holders.send_due_requests(now, effects);
    }

    // ---- withdrawing all VIPs -------------------------------------------------------------------

    pub(crate) fn stop_announcing(&mut self, effects: &mut EffectQueue) {
        self.announcements.stop_local(effects);
    }

    /// Forgets all VIPs. Call this when no LBNodeAgent applies to this node.
    pub(crate) fn withdraw_all(&mut self, ctx: &Context, effects: &mut EffectQueue) {
        while let Some(&ip) = self.announced.keys().next() {
            self.set_announced(ctx, ip, None);
        }

        self.plan = VipPlan::default();
        self.holders.withdraw_all(ctx.now.uptime);
        self.retries = KernelRetries::default();
        self.renewals = RenewalQueue::default();
        self.announcements.stop_local(effects);
        self.announcements.update_routed(&ReconcileScope::All, []);
    }
}
