//! Controls direct server return (DSR). This module feeds each step's inputs to the [`DsrPlanner`], and reports
//! the DSR status.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crds::lbnode::{DsrReason, DsrStatus, POD_AFFINITY_PREFERRED, POD_AFFINITY_REQUIRED};
use crds::problem::{NodeProblem, ProblemReason};
use crds::{Family, ServiceKey};
use dataplane::dsr::bridges::LocalBridges;
use dataplane::dsr::budget_monitor::BudgetMonitor;
use dataplane::dsr::counters::FlowCounter;
use dataplane::dsr::ethernet_links::ethernet_links;
use dataplane::dsr::health::{DsrFailure, HopProbe, ProbeFault};
use dataplane::dsr::peers::{BackendNode, DeadPeerTimeouts, DsrPeer, LocalNode, PeerList};
use dataplane::dsr::port_backends::{BackendSelectionInput, MAX_PORTS_PER_VIP, PortWithBackends};
use dataplane::dsr::tunnel::TunnelChange;
use dataplane::dsr::tunnel::addresses::{CARRIER_LINK, TUNNEL_LINK, tunnel_mac};
use dataplane::dsr::tunnel::config::LocalEndpoint;
use dataplane::dsr::{DsrCheckResult, DsrPlanner, TableUpdate, fallback, port_backends};
use dataplane::kube_proxy;
use dataplane::owned_table::OwnedTable;
use dataplane::port_filter::client_links::client_links;
use dataplane::table_writer::WriteMode;
use decisions::Uptime;
use decisions::endpoint_slice::{NodeNameHash, SliceEndpoints, TCP};
use decisions::placement::config::NodeConfig;
use decisions::placement::health::HealthCheck;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan::{self, CandidateNode, DsrMode, NetmaskVotes, Placement, VipPolicy};
use decisions::placement::reconcile_scope::ReconcileScope;
use decisions::placement::unusual_endpoints::NodeSubnets;
use ipnet::IpNet;
use linux::kernel::KernelSnapshot;
use liveness::detector::{PeerState, ProbeTarget};
use liveness::gossip::NodeMeta;
use liveness::takeover_delay::TakeoverDelay;

use crate::agent::context::Context;
use crate::agent::effect_queue::EffectQueue;
use crate::agent::vips::planner::PlacementDecision;
use crate::report::event_messages;
use crate::report::metrics::TakeoverCause;

/// If DSR is disabled, the previous agent's table is removed this long after startup. By then, the peers have stopped
/// forwarding packets to this node.
const REMOVAL_DELAY: Duration = Duration::from_secs(5);
/// After a takeover from an unresponsive node, that node is presumed dead for this long. Its other addresses are probed
/// in the meantime.
const PRESUMED_DEAD_PERIOD: Duration = Duration::from_millis(200);
/// How often a Service is warned that one of its ports has fallen back. The API server keeps events for an hour.
const FALLBACK_WARNING_INTERVAL: Duration = Duration::from_mins(50);

#[derive(Debug, Default)]
pub(crate) struct DsrController {
    planner: DsrPlanner,
    budget_monitor: BudgetMonitor,
    /// The peers from the previous agent's DSR table. The first full sync consumes them.
    previous_peers: Vec<DsrPeer>,
    /// The nodes whose rank is lowered in at least one subnet, because of their health checks.
    demoted: BTreeMap<String, CandidateNode>,
    netmasks: NetmaskVotes,
    /// See [`BackendSelectionInput::draining`].
    draining: BTreeSet<NodeNameHash>,
    /// See [`BackendSelectionInput::excluded`].
    excluded: BTreeSet<NodeNameHash>,
    /// Interface names by link index, for the links that lead to peers.
    link_names: BTreeMap<u32, String>,
    /// The VIP subnets in which this node has no IP of its own, and therefore no DSR peers.
    unnumbered_subnets: BTreeSet<IpNet>,
    /// Whether an eBPF proxy has replaced kube-proxy, but kube-proxy's old rules are still in the kernel.
    is_proxy_replaced: bool,
    has_cilium: bool,
    /// The most recently reported DSR status.
    reported: Option<DsrStatus>,
    reported_tunnel_faults: Vec<String>,
    /// The silent nodes whose VIPs this node has just taken over, each with the time until which it is presumed dead.
    /// Otherwise the first packets after a takeover would be sent to the failed node to look up their connections, and
    /// would be lost.
    presumed_dead: BTreeMap<String, Uptime>,
    /// See [`BackendSelectionInput::fallback_ports`].
    fallback_ports: BTreeSet<SocketAddr>,
    /// When each Service, by UID, was last warned that one of its ports has fallen back.
    fallback_warnings: BTreeMap<Option<Arc<str>>, Uptime>,
}

impl DsrController {
    pub(crate) fn set_previous_peers(&mut self, peers: Vec<DsrPeer>) {
        self.previous_peers = peers;
    }

    /// Adds the DSR state to the metadata that this node gossips.
    pub(crate) fn complete_meta(&self, ctx: &Context, meta: NodeMeta) -> NodeMeta {
        let planner = &self.planner;
        let has_table = ctx.tables.has_table(OwnedTable::Dsr);
        // With an eBPF kube-proxy replacement, packets never reach the DSR table.
        let sees_packets = has_table && ctx.job_results.has_proxy_rules == Some(true) && !self.is_proxy_replaced;
        NodeMeta {
            has_forwarding_table: has_table,
            reaches_pods: sees_packets && planner.has_room() && !planner.has_recent_ct_helper(),
            has_forwarding_failed: planner.has_recent_failure(),
            has_tunnel: self.has_tunnel(ctx),
            has_outdated_view: !ctx.interrupted_watches.is_empty(),
            ..meta
        }
    }

    fn has_tunnel(&self, ctx: &Context) -> bool {
        self.planner.tunnel.is_enabled() && ctx.tables.has_table(OwnedTable::Tunnel)
    }

    /// The value of the LBNode status field that corresponds to [`NodeMeta::has_forwarding_failed`].
    pub(crate) fn pod_affinity(&self) -> &'static str {
        if self.planner.has_recent_failure() {
            POD_AFFINITY_REQUIRED
        } else {
            POD_AFFINITY_PREFERRED
        }
    }

    pub(crate) fn lacks_kube_proxy(&self, ctx: &Context) -> bool {
        ctx.job_results.has_proxy_rules == Some(false) || self.is_proxy_replaced
    }

    /// Updates the planner with this node's links and subnets, and with the current members.
    pub(crate) fn update_peers(&mut self, ctx: &Context, network: &NodeNetwork, config: &NodeConfig, meta: &NodeMeta) {
        let kernel = &network.kernel;
        self.is_proxy_replaced = ctx.job_results.has_proxy_rules == Some(true) && !meta.has_proxy_rules;
        self.has_cilium = kube_proxy::has_cilium(kernel);
        self.unnumbered_subnets.clone_from(&meta.unnumbered_subnets);
        (self.draining, self.excluded) = excluded_nodes(ctx);

        let mut local = LocalNode {
            node: BackendNode::new(ctx.node_name(), !meta.subnets.is_empty()),
            ..LocalNode::default()
        };
        local.node.is_excluded = meta.is_drained;
        for (name, subnets) in plan::subnets_by_interface(network, config) {
            let Some(link) = kernel.link_by_name(&name) else {
                continue;
            };
            local.subnets.extend(subnets.into_iter().map(|net| (net, link.index)));
            local.links.insert(link.index);
            self.link_names.insert(link.index, name);
        }

        let defaults = [Family::V4, Family::V6].map(|family| kernel.default_interfaces(family));
        local.links.extend(defaults.iter().flatten().map(|link| link.index));
        let pod_networks = ctx.cluster.node(ctx.node_name()).map(|node| &*node.pod_networks);
        let client_links = client_links(kernel, pod_networks.unwrap_or_default(), &local.links);
        local.ethernet_links = ethernet_links(kernel, &client_links);

        self.planner.bridges = LocalBridges::from_snapshot(kernel, &local.links);
        self.link_names.retain(|link, _| kernel.link(*link).is_some());
        let members = &ctx.peer_view.live_members;
        self.update_tunnel(ctx, kernel, client_links);
        self.planner.peers.update(ctx.now.uptime, local, members);
    }

    fn update_tunnel(&mut self, ctx: &Context, kernel: &KernelSnapshot, mut uplinks: BTreeSet<u32>) {
        // Cilium's kube-proxy replacement has no DSR, and its Pods' packets would bypass the guard.
        if !ctx.settings.is_tunnel_enabled || (self.has_cilium && self.lacks_kube_proxy(ctx)) {
            return self.planner.tunnel.set_local(None, None);
        }

        let (name, members) = (ctx.node_name(), &ctx.peer_view.live_members);
        let address = members.get(name).map_or(ctx.settings.host, |member| member.addr.ip());
        let [link, carrier] = [TUNNEL_LINK, CARRIER_LINK].map(|name| kernel.link_by_name(name).map(|link| link.index));
        uplinks.retain(|index| ![link, carrier].contains(&Some(*index)));

        let mac = tunnel_mac(name);
        let tunnel = &mut self.planner.tunnel;
        tunnel.set_local(Some(LocalEndpoint { mac, address, uplinks }), link);
        tunnel.peers.update(ctx.now.uptime, (name, address), members);
    }

    pub(crate) fn set_closed_links(&mut self, links: BTreeSet<(u32, Family)>) {
        self.planner.peers.set_closed_links(links);
    }

    pub(crate) fn record_tunnel_refusal(&mut self, ctx: &Context) {
        let is_refused = ctx.tables.error(OwnedTable::Tunnel).is_some();
        self.planner.set_tunnel_refused(is_refused);
    }

    pub(crate) fn next_tunnel_change(&mut self, mode: WriteMode) -> Option<TunnelChange> {
        self.planner.next_tunnel_change(mode)
    }

    /// With the Local traffic policy, a VIP's next hops follow its Pods.
    pub(crate) fn record_pod_changes(&mut self, ctx: &Context, services: &BTreeSet<ServiceKey>) {
        let changed = services
            .iter()
            .filter_map(|key| ctx.cluster.managed_services().get(key));
        for vip in changed.filter(|it| it.is_traffic_local).flat_map(|it| &it.vips) {
            self.planner.record_pod_change(ctx.now.uptime, *vip);
        }
    }

    /// Keeps the peers that are listed in the previous agent's DSR table but currently have no running agent, because
    /// their kernels still serve connections. Returns their names.
    pub(crate) fn adopt_previous_peers(&mut self, ctx: &Context) -> Vec<String> {
        let previous = std::mem::take(&mut self.previous_peers);
        let mut adopted = self.planner.peers.adopt(ctx.now.uptime, &previous, ctx.peers.keys());

        let (tunnel, family) = (&mut self.planner.tunnel, Family::of(ctx.settings.host));
        if tunnel.is_enabled() {
            adopted.extend(tunnel.peers.adopt(ctx.now.uptime, &previous, &ctx.peers, family));
        }
        adopted
    }

    /// Keeps new connections away from demoted nodes, and from links on which a peer does not reply.
    pub(crate) fn update_health(&mut self, ctx: &Context, candidates: &BTreeMap<String, CandidateNode>) {
        let is_demoted = |node: &CandidateNode| node.health.values().any(|health| health.penalty() > 0);
        let demoted: BTreeMap<_, _> = candidates
            .iter()
            .filter(|(_, node)| is_demoted(node))
            .map(|(name, node)| (name.clone(), node.clone()))
            .collect();
        if demoted.keys().any(|name| !self.demoted.contains_key(name)) {
            self.planner.excuse_failures(ctx.now.uptime);
        }
        self.demoted = demoted;

        let has_bad_link = |node: &str, address| {
            let health = self.demoted.get(node).and_then(|node| node.health_at(address));
            health.is_some_and(|health| health.fails(HealthCheck::Link) || health.is_lossy())
        };
        self.planner.peers.mark_dead_hops(|node, link, address| {
            let target = ProbeTarget {
                node: node.to_owned(),
                link,
                address,
            };
            let state = ctx.peer_view.peer_states.get(&target);
            matches!(state, Some(PeerState::Silent | PeerState::Unheard))
                || has_bad_link(node, address)
                || has_bad_link(ctx.node_name(), address)
        });
    }

    /// Updates which peers seem dead. New connections are sent to the other peers.
    pub(crate) fn mark_dead(&mut self, ctx: &Context, is_dead: impl Fn(&str) -> bool, effects: &mut EffectQueue) {
        self.presumed_dead.retain(|_, until| *until > ctx.now.uptime);
        if let Some(until) = self.presumed_dead.values().min() {
            effects.requeue_all(*until);
        }

        if ctx.is_connected() {
            let timeouts = DeadPeerTimeouts::from_setting(ctx.settings.reset_after_seconds);
            let is_dead = |node: &str| is_dead(node) || self.presumed_dead.contains_key(node);
            self.planner.peers.mark_dead(ctx.now.uptime, timeouts, is_dead);
            if let Some(deadline) = self.planner.tunnel.peers.mark_dead(ctx.now.uptime, timeouts, is_dead) {
                effects.requeue_all(deadline);
            }
            if let Some(deadline) = self.planner.peers.next_dead_timeout(ctx.now.uptime, timeouts) {
                effects.requeue_all(deadline);
            }
        }
    }

    /// Updates the planner with a step's VIPs and their previous owners. Returns whether this added any previous owner
    /// to the nodes that are presumed dead.
    pub(crate) fn apply_plan(&mut self, ctx: &Context, decision: &PlacementDecision) -> bool {
        let presumed_dead_before = self.presumed_dead.len();
        self.update_vips(ctx, &decision.scope, &decision.plan.placements);
        for (vip, takeover) in &decision.takeovers {
            let previous_owner = takeover.is_previous_alive.then_some(takeover.previous_owner.as_str());
            self.planner.record_takeover(ctx.now.uptime, *vip, previous_owner);
            if takeover.cause == TakeoverCause::Silent {
                let until = ctx.now.uptime + PRESUMED_DEAD_PERIOD;
                self.presumed_dead.insert(takeover.previous_owner.clone(), until);
            }
        }

        let has_dead_owner = self.presumed_dead.len() > presumed_dead_before;
        if has_dead_owner {
            self.planner.defer_slot_rewrite();
        }
        has_dead_owner
    }

    /// Updates the backend nodes of `services`, whose endpoints have changed. `placements` must cover all VIPs.
    pub(crate) fn reconcile_services(
        &mut self,
        ctx: &Context,
        services: &BTreeSet<ServiceKey>,
        placements: &BTreeMap<IpAddr, Placement>,
    ) {
        let managed = ctx.cluster.managed_services();
        let moved = services.iter().filter_map(|key| managed.get(key));
        let vips = moved.flat_map(|service| &service.vips);

        let placed = vips.filter_map(|vip| Some((*vip, placements.get(vip)?.clone())));
        let placements: BTreeMap<IpAddr, Placement> = placed.collect();
        if !placements.is_empty() {
            let scope = ReconcileScope::Vips(placements.keys().copied().collect());
            self.update_vips(ctx, &scope, &placements);
        }
    }

    pub(crate) fn problems(&self, ctx: &Context) -> Vec<NodeProblem> {
        let limits = [self.planner.exceeded_limit(), self.planner.exceeded_tunnel_limit()];
        let mut problems = ProblemReason::LimitExceeded.with_messages(limits.into_iter().flatten());
        problems.extend(ProblemReason::Tunnel.with_messages(self.tunnel_faults(ctx)));
        problems
    }

    fn tunnel_faults(&self, ctx: &Context) -> Vec<String> {
        match ctx.tables.error(OwnedTable::Tunnel) {
            _ if !self.planner.tunnel.is_enabled() => Vec::new(),
            Some(error) => vec![format!(
                "the kernel refuses the tunnel, so connections break when routers move them between racks: {error}"
            )],
            None => self.planner.tunnel_faults(),
        }
    }

    pub(crate) fn set_netmasks(&mut self, netmasks: &NetmaskVotes) {
        self.netmasks.clone_from(netmasks);
    }

    fn update_vips(&mut self, ctx: &Context, scope: &ReconcileScope, placements: &BTreeMap<IpAddr, Placement>) {
        let mut finder = PortBackendFinder {
            ctx,
            is_auto_mode_active: !self.lacks_kube_proxy(ctx) && self.planner.failure().is_none(),
            unnumbered_subnets: &self.unnumbered_subnets,
            demoted: &self.demoted,
            netmasks: &self.netmasks,
            draining: &self.draining,
            excluded: &self.excluded,
            fallback_ports: &self.fallback_ports,
            subnets: None,
            eligible: BTreeMap::new(),
        };
        let find_ports = |peers: &PeerList, vip| finder.served_ports(peers, vip);
        let now = ctx.now.uptime;
        self.planner.update_vips(now, scope, placements, find_ports);
    }

    /// Removes all VIPs from the planner. Call this when this node stops serving them.
    pub(crate) fn clear(&mut self) {
        self.planner.clear();
    }

    /// Returns the next update for the DSR table, if one is needed.
    pub(crate) fn next_update(&mut self, now: Uptime, is_enabled: bool, mode: WriteMode) -> Option<TableUpdate> {
        if !is_enabled {
            if now.since_start() < REMOVAL_DELAY {
                return None;
            }
            self.planner.clear();
        }
        self.planner.next_update(now, mode)
    }

    /// Schedules a full sync for the next time that something must be removed. That is either the DSR table, if DSR is
    /// disabled, or a peer that has been absent for too long.
    pub(crate) fn schedule_removals(&self, ctx: &Context, effects: &mut EffectQueue) {
        if !ctx.settings.is_dsr_enabled && ctx.now.uptime.since_start() < REMOVAL_DELAY {
            effects.requeue_all(Uptime::ZERO + REMOVAL_DELAY);
        }
        let peer_removal = self.planner.peers.next_removal();
        if let Some(deadline) = peer_removal.filter(|_| ctx.tables.has_table(OwnedTable::Dsr)) {
            effects.requeue_all(deadline);
        }
    }

    /// Starts a check of the DSR table, and returns the probes to send. There are no probes with an eBPF proxy, because
    /// it would deliver them to Pods. There are also none while a peer may be paused, because it would drop them.
    pub(crate) fn begin_check(&mut self, ctx: &Context, delay: &TakeoverDelay) -> Vec<HopProbe> {
        let may_probe = !self.lacks_kube_proxy(ctx) && !delay.is_waiting_for_peer();
        self.planner.begin_check(ctx.now.uptime, may_probe)
    }

    /// Records the result of a DSR table check. Returns whether the node's firewall has dropped connections since the
    /// previous check.
    pub(crate) fn finish_check(
        &mut self,
        ctx: &Context,
        delay: &TakeoverDelay,
        check: &DsrCheckResult,
        effects: &mut EffectQueue,
    ) -> bool {
        self.update_fallback_ports(ctx, check, effects);
        if delay.is_waiting_for_peer() {
            self.planner.excuse_failures(ctx.now.uptime);
        }

        let counts = self.planner.finish_check(ctx.now.uptime, check);
        for (counter, packets) in counts.iter() {
            ctx.metrics.record_flow_segments(counter.into(), packets);
        }

        let drops = counts.get(FlowCounter::OverBudget);
        if self.budget_monitor.record_drops(ctx.now.uptime, drops) {
            tracing::warn!(
                drops,
                "flows keep exceeding their budget of DSR messages, because of a bug or a network that duplicates \
                 frames. See docs/dsr-reference.md#storm-protection"
            );
        }
        counts.get(FlowCounter::BeforeFirewall) > counts.get(FlowCounter::AfterFirewall)
    }

    /// Finds the ports that are left to kube-proxy, and warns their Services.
    fn update_fallback_ports(&mut self, ctx: &Context, check: &DsrCheckResult, effects: &mut EffectQueue) {
        let cluster = &ctx.cluster;
        let local_node = NodeNameHash::from_name(ctx.node_name());
        self.fallback_warnings
            .retain(|_, at| ctx.now.uptime < *at + FALLBACK_WARNING_INTERVAL);

        let mut ports = BTreeSet::new();
        for (port, pods) in &check.fallback_answers {
            for (key, service) in cluster.managed_services().services_with_vip(port.ip()) {
                let has_port = service
                    .ports
                    .iter()
                    .any(|it| (it.protocol, it.port) == (TCP, port.port()));
                let may_fall_back = has_port && !service.is_traffic_local;
                if may_fall_back && fallback::is_proven(pods, cluster.endpoints(key), local_node) {
                    ports.insert(*port);
                    self.warn_of_fallback(ctx, key, *port, effects);
                }
            }
        }

        effects.mark_dirty(ports.symmetric_difference(&self.fallback_ports).map(SocketAddr::ip));
        self.fallback_ports = ports;
    }

    /// Returns the fallback ports to publish in the LBNode.
    pub(crate) fn list_fallback_ports(&self) -> Vec<String> {
        let ports = self.fallback_ports.iter().take(crds::lbnode::MAX_VIPS);
        ports.map(ToString::to_string).collect()
    }

    fn warn_of_fallback(&mut self, ctx: &Context, key: &ServiceKey, port: SocketAddr, effects: &mut EffectQueue) {
        let Entry::Vacant(last_warning) = self.fallback_warnings.entry(ctx.cluster.service_uid(key)) else {
            return;
        };
        last_warning.insert(ctx.now.uptime);

        let notice = event_messages::port_fell_back(ctx.node_name(), port);
        tracing::warn!(service = %key, "{}", notice.message);
        if let Some(reference) = ctx.cluster.service_reference(key) {
            effects.emit_event(reference, notice);
        }
    }

    /// Updates the DSR metrics, and logs the status if it has changed. A change also triggers a full sync, because it
    /// can affect which nodes serve each port, and the LBNode must be updated.
    pub(crate) fn report_status(&mut self, ctx: &Context, effects: &mut EffectQueue) {
        let faults = self.tunnel_faults(ctx);
        if faults != self.reported_tunnel_faults {
            for fault in &faults {
                tracing::warn!("{fault}");
            }
            self.reported_tunnel_faults = faults;
            effects.requeue_all(ctx.now.uptime);
        }

        let status = self.status(ctx);
        ctx.metrics.forwarding.set(status.active.into());
        ctx.metrics
            .flow_table_full
            .set(self.planner.is_flow_table_full().into());
        if self.reported.as_ref() == Some(&status) {
            return;
        }

        if status.is_fault() || status.is_flow_table_full() {
            tracing::warn!(reason = status.reason, "{}", status.message);
        } else {
            tracing::info!(reason = status.reason, "{}", status.message);
        }
        if self.reported.replace(status).is_some() {
            effects.requeue_all(ctx.now.uptime);
        }
    }

    /// Returns the DSR status to publish in the LBNode.
    pub(crate) fn status(&self, ctx: &Context) -> DsrStatus {
        DsrStatus {
            tunnel: self.has_tunnel(ctx),
            ..self.subnet_status(ctx)
        }
    }

    fn subnet_status(&self, ctx: &Context) -> DsrStatus {
        use DsrReason as Reason;

        let planner = &self.planner;
        let [is_auto, is_forced] = [DsrMode::Auto, DsrMode::Always].map(|mode| planner.has_mode(mode));
        let (reason, message): (_, Cow<'_, str>) = if !ctx.settings.is_dsr_enabled {
            (Reason::Disabled, QUERIES_OFF_MESSAGE.into())
        } else if !is_auto && !is_forced && planner.has_mode(DsrMode::Never) {
            match self.unnumbered_subnets.first() {
                Some(subnet) => (Reason::Idle, format!("the node has no address in {subnet}").into()),
                None => (Reason::Disabled, ALL_GROUPS_OFF_MESSAGE.into()),
            }
        } else if !is_auto && !is_forced {
            (Reason::Idle, "no Service has an address".into())
        } else if let Some(error) = ctx.tables.error(OwnedTable::Dsr) {
            let message = format!("the kernel refuses the table purelb-flows: {error}");
            (Reason::KernelRefused, message.into())
        } else if self.lacks_kube_proxy(ctx) && self.has_cilium {
            (Reason::NoKubeProxy, CILIUM_MESSAGE.into())
        } else if self.lacks_kube_proxy(ctx) {
            (Reason::NoKubeProxy, NO_KUBE_PROXY_MESSAGE.into())
        } else if planner.peers.iter().len() == 0 {
            (
                Reason::Idle,
                "no other agent in this node's subnets is reachable".into(),
            )
        } else if let Some(failure) = planner.failure().filter(|_| is_auto) {
            self.describe_failure(failure)
        } else if !ctx.tables.has_table(OwnedTable::Dsr) || !(is_forced || planner.has_verified_hop()) {
            (Reason::Idle, "no other node has answered a probe yet".into())
        } else if !planner.has_room() {
            (Reason::TableFull, TABLE_FULL_MESSAGE.into())
        } else if planner.is_flow_table_full() {
            return DsrStatus::flow_table_full();
        } else {
            return DsrStatus::active();
        };

        DsrStatus {
            queries_disabled: !ctx.settings.is_dsr_enabled,
            ..DsrStatus::inactive(reason, &message)
        }
    }

    fn describe_failure(&self, failure: DsrFailure) -> (DsrReason, Cow<'static, str>) {
        let DsrFailure::HopProbe(HopProbe { hop, target }, fault) = failure else {
            return (DsrReason::ConnectionsFail, CONNECTIONS_FAIL_MESSAGE.into());
        };
        let peer = self.planner.peer_by_number(hop.peer);
        let peer = peer.map_or("?", |peer| &peer.node.name);
        let link = self.link_names.get(&hop.link).map_or("?", String::as_str);

        let (reason, outcome) = match fault {
            ProbeFault::Dropped if self.has_cilium => (
                DsrReason::PacketsDropped,
                "do not come back. Cilium intercepts them if it has kubeProxyReplacement=true: then remove \
                 kube-proxy. Otherwise let the switch accept any source address from nodes, and their firewalls send \
                 untracked packets",
            ),
            ProbeFault::Dropped | ProbeFault::LargePacketDropped => (
                DsrReason::PacketsDropped,
                "do not come back. Let the switch accept any source address from nodes, and their firewalls send \
                 untracked packets",
            ),
            ProbeFault::StatefulFirewall => (
                DsrReason::StatefulFirewall,
                "are dropped after the SYN. Let the firewall between the nodes, such as a hypervisor's, pass invalid \
                 packets",
            ),
            ProbeFault::DscpRewritten => (
                DsrReason::DscpRewritten,
                "come back with another DSCP. Configure the switch to trust the nodes' DSCP",
            ),
        };
        let message = format!("packets for {target} that are forwarded to node {peer} over {link} {outcome}");
        (reason, message.into())
    }
}

const QUERIES_OFF_MESSAGE: &str = "lbnodeagent.sendFlowsOn is false";
const ALL_GROUPS_OFF_MESSAGE: &str = "all addresses are of ServiceGroups with directServerReturn: false";
const NO_KUBE_PROXY_MESSAGE: &str = "kube-proxy is not active on this node, for example because an eBPF replacement \
    is in use";
const CILIUM_MESSAGE: &str = "Cilium's kube-proxy replacement handles packets before the agent's rules";
const TABLE_FULL_MESSAGE: &str = "the kernel's table has no room for all nodes and ports, so only some ports use DSR. \
    See docs/dsr-reference.md#limits";
const CONNECTIONS_FAIL_MESSAGE: &str = "forwarded connections completed significantly less often than those that this \
    node served. Check that every node can reply to clients directly: its routes, rp_filter, and rules that mark or \
    filter outgoing packets";

/// Divides the excluded nodes into those that are draining and the rest.
fn excluded_nodes(ctx: &Context) -> (BTreeSet<NodeNameHash>, BTreeSet<NodeNameHash>) {
    let (mut draining, mut others) = (BTreeSet::new(), BTreeSet::new());
    for (name, _) in ctx.cluster.nodes().filter(|(name, _)| ctx.cluster.is_excluded(name)) {
        let nodes = if ctx.cluster.is_draining(name) {
            &mut draining
        } else {
            &mut others
        };
        nodes.insert(NodeNameHash::from_name(name));
    }
    (draining, others)
}

/// Finds each VIP's ports and their backend nodes. The set of eligible nodes is cached, so that it is computed only
/// once per ServiceGroup and subnet.
struct PortBackendFinder<'a> {
    ctx: &'a Context,
    /// Whether this node currently forwards new connections for Services in the `Auto` forwarding mode.
    is_auto_mode_active: bool,
    unnumbered_subnets: &'a BTreeSet<IpNet>,
    demoted: &'a BTreeMap<String, CandidateNode>,
    netmasks: &'a NetmaskVotes,
    draining: &'a BTreeSet<NodeNameHash>,
    excluded: &'a BTreeSet<NodeNameHash>,
    fallback_ports: &'a BTreeSet<SocketAddr>,
    /// The subnets of this node and its peers.
    subnets: Option<NodeSubnets>,
    eligible: BTreeMap<EligibilityKey<'a>, BTreeSet<NodeNameHash>>,
}

/// VIPs with equal keys have the same eligible nodes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EligibilityKey<'a> {
    family: Family,
    subnets: Vec<IpNet>,
    group: Option<&'a str>,
    /// Set if the VIP's ServiceGroup is gone but the group's node selector still applies. Such a VIP gets its own cache
    /// entry.
    ungrouped_vip: Option<IpAddr>,
}

impl<'a> PortBackendFinder<'a> {
    /// Returns a VIP's ports, each with the nodes that serve it.
    fn served_ports(&mut self, peers: &PeerList, vip: IpAddr) -> Vec<PortWithBackends<'a>> {
        let cluster = &self.ctx.cluster;
        let local_node = NodeNameHash::from_name(self.ctx.node_name());
        let is_unnumbered = self.unnumbered_subnets.iter().any(|net| net.contains(&vip));
        let policy = VipPolicy::of(cluster.groups(), cluster.managed_services(), vip);

        let mut served = Vec::new();
        for (key, service) in cluster.managed_services().services_with_vip(vip) {
            let mode = policy.dsr_mode(service);
            let is_auto_mode_active =
                self.is_auto_mode_active && self.node_subnets(peers).find_unusual_endpoint(cluster, key).is_none();
            let context = BackendSelectionInput {
                vip,
                local_node,
                mode: if is_unnumbered { DsrMode::Never } else { mode },
                draining: self.draining,
                excluded: self.excluded,
                fallback_ports: self.fallback_ports,
                eligible: self.eligible_nodes(peers, &policy, vip),
                is_auto_mode_active,
            };
            let slices: Vec<&SliceEndpoints> = cluster.endpoints(key).collect();
            served.extend(port_backends::served_ports(service, &slices, &context));

            // There is no limit on how many Services share a VIP, so stop early.
            if served.len() > MAX_PORTS_PER_VIP {
                break;
            }
        }

        // This agent's list of Pods is outdated, so let kube-proxy choose the local Pod. The backend nodes can stay as
        // they are, because a node without a Pod sends the connection back.
        if self.ctx.interrupted_watches.is_behind_kube_proxy() {
            for port in &mut served {
                port.local_pods.clear();
            }
        }
        served
    }

    fn node_subnets(&mut self, peers: &PeerList) -> &NodeSubnets {
        self.subnets.get_or_insert_with(|| {
            let peer_subnets = peers.iter().flat_map(|peer| &peer.subnets);
            peers.local().subnets.keys().chain(peer_subnets).copied().collect()
        })
    }

    /// Returns the nodes that may serve a VIP: the healthiest of the nodes that its ServiceGroup selects. Only this
    /// node and its DSR peers in the VIP's subnet are considered. For a routed VIP, any subnet in the same IP family
    /// qualifies.
    fn eligible_nodes(&mut self, peers: &PeerList, policy: &VipPolicy<'a>, vip: IpAddr) -> &BTreeSet<NodeNameHash> {
        let local_subnets = || peers.local().subnets.keys();
        let netmasks = self.netmasks;
        let subnets = self.node_subnets(peers).iter();
        let vip_subnets: Vec<IpNet> = subnets.filter(|net| policy.is_in_subnet(*net, netmasks)).collect();
        let is_routed = vip_subnets.is_empty();

        let key = EligibilityKey {
            family: Family::of(vip),
            subnets: vip_subnets,
            group: policy.group_name(),
            ungrouped_vip: policy.uses_recorded_selector().then_some(vip),
        };
        self.eligible.entry(key).or_insert_with(|| {
            let has_vip = |subnet: &IpNet| is_routed || policy.is_in_subnet(*subnet, netmasks);
            let local_node = Some(&peers.local().node).filter(|_| local_subnets().any(has_vip));
            let has_hop = |peer: &&DsrPeer| {
                local_subnets()
                    .filter(|subnet| has_vip(subnet) && Family::of(subnet.addr()) == Family::of(vip))
                    .any(|subnet| peer.is_next_hop_in(subnet))
            };

            let nodes = peers.iter().filter(has_hop).map(|peer| &peer.node).chain(local_node);
            let mut selected: Vec<&BackendNode> = nodes.filter(|node| policy.selects(&node.name)).collect();

            let penalty = |node: &BackendNode| self.demoted.get(&node.name).map_or(0, |node| node.penalty(vip));
            let serving = selected
                .iter()
                .copied()
                .filter(|node| node.is_serving && !node.is_excluded);
            let least = serving.map(penalty).min();
            selected.retain(|node| least.is_none_or(|least| penalty(node) <= least));
            selected.into_iter().filter_map(|node| node.id).collect()
        })
    }
}
