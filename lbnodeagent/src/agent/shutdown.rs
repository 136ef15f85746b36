//! Shuts the agent down, which normally hands its VIPs over to other nodes.
//!
//! In three cases, VIPs stay on the node for the next agent. A VIP stays if no other node can take it over. All VIPs
//! stay if moving them would break connections. During a rollout, the routed VIPs stay if an ECMP rehash across racks
//! would break connections.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::lbnodeagent::LocalConfig;
use dataplane::owned_table::OwnedTable;
use dataplane::return_routing::ReturnRouting;
use dataplane::table_change::TableChange;
use dataplane::table_writer::WriteOutcome;
use decisions::placement::config::NodeConfig;
use decisions::placement::conflict::RETAINED_ADDRESS_SECONDS;
use decisions::placement::plan::{self, PlanInput, VipPlan};
use linux::kernel::{AddressChange, AddressLifetime, KernelAddress, KernelSnapshot, VipAddress};
use linux::neighbor::AnnounceTarget;
use liveness::timers::HANDOVER_DELAY;

use super::Agent;
use super::effect::Effect;
use super::guards::hiding_guard::recorded_adoption;
use super::host_operations::HostOperations;
use super::job_scheduler::lbnode_write_job;

/// The lifetime of the VIPs that are left for the next agent. They must expire, because that agent may never start, for
/// example if the DaemonSet no longer selects this node.
const RETAINED_ADDRESS_LIFETIME: AddressLifetime = AddressLifetime::Seconds(RETAINED_ADDRESS_SECONDS);
/// The longest time to wait for the new owners' announcements, in addition to the route withdrawal delay. The chart's
/// termination grace period is that delay plus 25 s, and the rest of the shutdown needs a few of those seconds.
const MAX_ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(20);

impl Agent {
    /// Hands over or retains this node's VIPs before the agent exits. Don't call [`Agent::step`] afterwards.
    pub async fn shut_down(&mut self, host: &mut impl HostOperations, has_peers: bool) {
        // The next agent may be of a release that neither renews the table's lease nor removes it.
        self.yielding.clear();
        self.ctx.tables.invalidate(OwnedTable::Yield);
        self.sync_table(host, OwnedTable::Yield).await;

        if has_peers && self.should_keep_vips(plan::moves_break_connections) && host.expects_restart().await {
            self.keep_addresses(host).await;
        } else {
            self.hand_over(host, has_peers).await;
        }
    }

    /// Whether the node should keep its VIPs while it has no agent. That is the case if `breaks_connections` returns
    /// true, and the node isn't shutting down.
    fn should_keep_vips(&self, breaks_connections: fn(&PlanInput<'_>, &VipPlan) -> bool) -> bool {
        let node = self.ctx.cluster.node(self.ctx.node_name());
        let stays_up = node.is_some_and(|node| !node.is_shutting_down);
        let last_sync = self.last_sync.as_ref().filter(|_| stays_up);
        let input = last_sync.map(|last_sync| self.vips.plan_input(&self.ctx, last_sync));
        input.is_some_and(|input| breaks_connections(&input, self.vips.plan()))
    }

    /// Whether to leave the routed VIPs for the next agent. Outside a rollout, the node is probably about to reboot,
    /// and with BGP graceful restart, its routers would keep using its routes while it is down.
    async fn should_keep_routes(&self, host: &mut impl HostOperations) -> bool {
        if !self.should_keep_vips(plan::rehash_breaks_connections) {
            return false;
        }

        let node = self.ctx.cluster.node(self.ctx.node_name());
        let is_cordoned = node.is_some_and(|node| node.is_cordoned);
        host.is_rolling_out().await.unwrap_or(!is_cordoned)
    }

    /// Leaves all VIPs on this node for the next agent. The LBNode keeps listing them, so that their Services still
    /// show this node as the owner. Anycast VIPs are left to the peers, because the node can't answer for them without
    /// an agent.
    async fn keep_addresses(&mut self, host: &mut impl HostOperations) {
        self.participation.announce_replacement(&mut self.effects);
        // Give the members time to receive the metadata before this agent leaves the gossip.
        self.effects.push(Effect::Sleep(HANDOVER_DELAY));
        self.flush_effects(host).await;

        match host.snapshot().await {
            Ok(kernel) => {
                let managed = kernel.managed_addresses();
                let (anycast, others): (Vec<_>, Vec<_>) = managed.partition(|it| it.anycast_link.is_some());
                retain_addresses(host, &others, "a move would break connections").await;
                if !anycast.is_empty() {
                    self.release_addresses(host, &kernel, &anycast, true).await;
                }
            }
            Err(error) => tracing::warn!(%error, "the addresses on this node will not expire"),
        }
        write_final_change(host, TableChange::RevokeLease).await;
        self.release_port_filter(host, false).await;

        // Status updates are batched, so rebuild the status in case it lists a VIP that this node has just lost.
        if let Some(last_sync) = self.last_sync.take() {
            self.update_status(&last_sync.network, Some(&last_sync.config));
        }
        if let Some(status) = self.reporter.take_status() {
            self.effects.push(Effect::StartJob(lbnode_write_job(&self.ctx, status)));
        }
        self.flush_effects(host).await;
    }

    /// Notifies the other nodes, gives them time to take over, and then removes this node's VIPs.
    async fn hand_over(&mut self, host: &mut impl HostOperations, has_peers: bool) {
        // The node may be about to reboot without notice, so its local VIPs must move even if its routed VIPs stay.
        let keeps_routes = has_peers && self.should_keep_routes(host).await;

        self.participation.announce_leaving(&mut self.effects);
        // Stop announcing, because further announcements from this node would undo the handover.
        self.vips.stop_announcing(&mut self.effects);
        self.flush_effects(host).await;

        match host.snapshot().await {
            Ok(kernel) => self.hand_over_addresses(host, &kernel, has_peers, keeps_routes).await,
            Err(error) => tracing::warn!(%error, "some addresses may still be on this node"),
        }

        self.release_tables(host).await;
        if let Some(status) = self.reporter.take_final_status(keeps_routes) {
            self.effects.push(Effect::StartJob(lbnode_write_job(&self.ctx, status)));
        }
        self.flush_effects(host).await;
    }

    /// Removes this node's VIPs from the kernel.
    ///
    /// Routed VIPs are removed first, because the other nodes already have them. This node keeps forwarding packets for
    /// the removed VIPs. A final pause lets routers and neighbours redirect that traffic, in case the node itself is
    /// about to shut down.
    async fn hand_over_addresses(
        &mut self,
        host: &mut impl HostOperations,
        kernel: &KernelSnapshot,
        has_peers: bool,
        keeps_routes: bool,
    ) {
        let (routed, local): (Vec<_>, Vec<_>) = kernel
            .managed_addresses()
            .partition(|address| self.config_selector.is_dummy_link(kernel, address.link));
        let mut router_delay = self.ctx.settings.route_withdrawal_delay;

        let retained_routed = if keeps_routes {
            retain_addresses(host, &routed, "a rehash would break connections").await;
            routed.len()
        } else {
            self.release_addresses(host, kernel, &routed, has_peers).await
        };
        if has_peers && !local.is_empty() {
            self.effects.push(Effect::Sleep(HANDOVER_DELAY));
            router_delay = router_delay.saturating_sub(HANDOVER_DELAY);
        }
        let retained_local = self.release_addresses(host, kernel, &local, has_peers).await;

        let router_wait = (retained_routed < routed.len()).then_some(router_delay);
        let neighbor_wait = self.paced_announcement_time(kernel, &local);
        let neighbor_wait = neighbor_wait.filter(|_| retained_local < local.len());
        if let Some(wait) = router_wait.max(neighbor_wait).filter(|_| has_peers) {
            self.effects.push(Effect::Sleep(wait));
        }
        if retained_local == 0 && (recorded_adoption(kernel).is_none() || !host.expects_restart().await) {
            self.hiding.remove_link(kernel, &mut self.effects);
        }
        if retained_routed == 0 {
            self.config_selector.remove_dummy(&mut self.effects);
            // The empty `dummy-lb0` tells the next agent where routed VIPs belong, in case it can't read Calico's method.
            let has_other_method = self
                .calico
                .decision()
                .first_found
                .as_ref()
                .is_some_and(BTreeSet::is_empty);
            if self.calico.uses_interface() && (has_other_method || !host.expects_restart().await) {
                self.calico.remove_interface(&mut self.effects);
            }
        }
    }

    /// Returns how long a single new owner would need to announce all of `addresses` once at the configured rate.
    /// Returns `None` if the rate is unlimited.
    fn paced_announcement_time(&self, kernel: &KernelSnapshot, addresses: &[KernelAddress]) -> Option<Duration> {
        let settings = &self.ctx.settings;
        let frame_spacing = Duration::from_secs(1).checked_div(settings.arp_burst_rate)?;
        let schedule = self.last_sync.as_ref()?.config.announcements?;

        let to_target = |address: &KernelAddress| {
            let (uplink, ip) = self.vips.plan().to_uplink((address.link, address.ip));
            AnnounceTarget::new(kernel.link(uplink)?, ip)
        };
        let frames = addresses
            .iter()
            .filter_map(to_target)
            .flat_map(|target| target.frames());
        let time = schedule.initial_delay + frames.map(|_| frame_spacing).sum::<Duration>();

        let limit = MAX_ANNOUNCEMENT_WAIT + settings.route_withdrawal_delay;
        if time > limit {
            tracing::warn!(
                ?time,
                ?limit,
                "the agent may exit before its successors have announced all addresses: drain the node before it stops, \
                 or raise routersFollowSeconds"
            );
        }
        Some(time.min(limit))
    }

    /// Removes the addresses in `managed`. If a new agent is expected, those that no other node can take over are left
    /// for it. Returns how many were left.
    async fn release_addresses(
        &mut self,
        host: &mut impl HostOperations,
        kernel: &KernelSnapshot,
        managed: &[KernelAddress],
        has_peers: bool,
    ) -> usize {
        // Refresh the view of the peers, because other agents may have started to shut down while this one was waiting.
        self.flush_effects(host).await;
        self.ctx.peer_view = host.peer_view();
        let mut retained = self.addresses_without_successor(kernel, managed, has_peers);
        if !retained.is_empty() && !host.expects_restart().await {
            retained.clear();
        }

        if !retained.is_empty() {
            retain_addresses(host, &retained, "no other node takes them over").await;
        }

        let retained: BTreeSet<&KernelAddress> = retained.iter().collect();
        let removals = managed
            .iter()
            .filter(|address| !retained.contains(address))
            .map(AddressChange::for_removal);
        self.remove_addresses(host, removals.collect(), "stopping").await;
        retained.len()
    }

    /// Returns the addresses in `managed` that no other node can take over.
    fn addresses_without_successor(
        &mut self,
        kernel: &KernelSnapshot,
        managed: &[KernelAddress],
        has_peers: bool,
    ) -> Vec<KernelAddress> {
        // An agent that stops before it has listed the Services can't run an election. The node's VIPs were left by the
        // previous agent, so assume that any peer can take them.
        if !self.ctx.cluster.is_synced() {
            return if has_peers { Vec::new() } else { managed.to_vec() };
        }

        let config = self.last_sync.as_ref().map(|last_sync| last_sync.config.clone());
        let Some(config) = config.or_else(|| NodeConfig::from_spec(&LocalConfig::default()).ok()) else {
            return Vec::new();
        };

        let peers = self.peers.peer_candidates(&self.ctx, false);
        let find_orphans = |input: &PlanInput<'_>| plan::vips_without_successor(input, managed);
        let Self { ctx, vips, .. } = self;
        let network = kernel.clone().into();
        let orphans = vips.plan_among_peers(ctx, (&network, &config), &peers, &BTreeMap::new(), find_orphans);
        let orphaned = managed.iter().filter(|address| orphans.contains(&address.ip));
        orphaned.copied().collect()
    }

    /// Revokes the DSR lease, so that kube-proxy chooses the Pods from now on. If a new agent is expected, the reply
    /// routes and the table for bypassing dead nodes are kept. Connections that other nodes forward here still use
    /// them.
    async fn release_tables(&mut self, host: &mut impl HostOperations) {
        // Wait for routers and neighbours to redirect their traffic first. This node must keep forwarding connections
        // until then, because it may be about to shut down.
        self.flush_effects(host).await;
        write_final_change(host, TableChange::RevokeLease).await;

        let is_uninstalled = !host.expects_restart().await;
        self.release_port_filter(host, is_uninstalled).await;
        if is_uninstalled {
            write_final_change(host, TableChange::Uninstall).await;
            self.return_routing
                .set_routing(&mut self.ctx.tables, ReturnRouting::default());
            self.sync_table(host, OwnedTable::ReturnRouting).await;
        }
    }

    /// Removes the port filter, unless VIPs stay on this node. Closed ports stay for the next agent, because routers
    /// may keep sending traffic here, and kube-proxy serves it even without the VIP.
    async fn release_port_filter(&mut self, host: &mut impl HostOperations, is_uninstalled: bool) {
        let kernel = host.snapshot().await;
        if kernel.is_ok_and(|kernel| kernel.managed_addresses().next().is_none()) {
            if is_uninstalled {
                // This also removes a previous agent's filter that this agent hasn't replaced yet.
                self.port_filter.clear();
            } else {
                self.port_filter.keep_only_closed_ports();
            }
        }
        self.sync_table(host, OwnedTable::Ports).await;
    }
}

async fn write_final_change(host: &mut impl HostOperations, change: TableChange) {
    if let WriteOutcome::Refused(error) = host.write_table(change).await {
        tracing::warn!(%error, "the agent's tables may affect new connections until their entries expire");
    }
}

/// Sets an expiry time on the addresses that are left for the next agent.
async fn retain_addresses(host: &mut impl HostOperations, addresses: &[KernelAddress], cause: &str) {
    tracing::info!(
        addresses = addresses.len(),
        "addresses stay for the next agent: {cause}"
    );
    let with_expiry = addresses.iter().map(|address| VipAddress {
        valid: RETAINED_ADDRESS_LIFETIME,
        ..VipAddress::from_kernel(address)
    });
    host.change_addresses(with_expiry.map(AddressChange::Refresh).collect())
        .await;
}
