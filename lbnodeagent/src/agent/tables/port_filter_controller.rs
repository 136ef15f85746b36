//! Tracks which ports are open on each VIP. This module feeds the Services to [`PortFilterPlanner`], which computes the
//! nftables table.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::event::Notice;
use crds::lbnode::MAX_TRUNCATED_VIPS;
use crds::problem::{NodeProblem, ProblemReason};
use crds::slim_service::MAX_PORTS;
use crds::source_ranges::RangeOrigin;
use crds::{Family, ServiceKey};
use dataplane::kube_proxy::{ProxyProbeResult, has_cilium, has_leftover_rules};
use dataplane::owned_table::OwnedTable;
use dataplane::port_filter::client_links::client_links;
use dataplane::port_filter::external_ips::{ExternalIpIndex, ExternalIpService};
use dataplane::port_filter::unserved_ports::unserved_ports;
use dataplane::port_filter::{
    FilterChange, GUARANTEED_BLOCKS, Port, PortFilterPlanner, PortRestriction, RangeCheck, TrafficSources, VipFilter,
};
use dataplane::table_writer::WriteMode;
use dataplane::traffic::Visibility;
use decisions::placement::api_cache::WatchEvent;
use decisions::placement::plan::{self, ManagedService};
use decisions::placement::reconcile_scope::ReconcileScope;
use kube::runtime::watcher::Event;

use super::traffic_inputs;
use crate::agent::context::Context;
use crate::agent::effect_queue::EffectQueue;
use crate::agent::full_sync_result::FullSyncResult;
use crate::report::event_messages;

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the node")]
pub(crate) struct PortFilterController {
    filter: PortFilterPlanner,
    load_balancers: ExternalIpIndex,
    other_services: ExternalIpIndex,
    /// The node's own addresses. These are never filtered, even if a Service uses one as its VIP. The addresses in the
    /// Node object don't count, because some cloud providers copy VIPs there.
    node_addresses: BTreeSet<IpAddr>,
    /// Whether this node uses kube-proxy. Once set, this stays true even if kube-proxy or its rules disappear, unless a
    /// replacement takes over.
    has_kube_proxy: bool,
    /// Whether clients' packets reach nftables before the Service proxy. `None` until the proxy has been identified.
    precedes_proxy: Option<bool>,
    /// Whether Cilium replaces kube-proxy. Unlike kube-proxy, it closes an IP family that has no source range.
    has_cilium_proxy: bool,
    /// Whether all VIPs have been reconciled at least once. Until then, the previous agent's table is left in place.
    is_synced: bool,
    /// Whether every VIP's elements depend on its endpoints, because the node has host ports.
    follows_endpoints: bool,
    /// See [`PortFilterPlanner::problem`].
    problem: Option<String>,
}

impl PortFilterController {
    pub(crate) const fn has_kube_proxy(&self) -> bool {
        self.has_kube_proxy
    }

    /// Whether the Services of other types have been listed. Until then, the open ports of the VIPs are unknown.
    pub(crate) const fn has_listed_services(&self) -> bool {
        self.other_services.is_synced()
    }

    pub(crate) fn problems(&self) -> Vec<NodeProblem> {
        ProblemReason::OpenPorts.with_messages(self.problem.clone())
    }

    /// Tracks the `externalIPs` of LoadBalancer Services.
    pub(crate) fn apply_event(&mut self, ctx: &Context, watch_event: &WatchEvent, effects: &mut EffectQueue) {
        if let WatchEvent::Service(event) = watch_event {
            requeue_vips(ctx, self.load_balancers.apply_load_balancer_event(event), effects);
        }
    }

    /// Tracks the `externalIPs` of all other types of Service.
    pub(crate) fn apply_non_lb_event(
        &mut self,
        ctx: &Context,
        event: &Event<ExternalIpService>,
        effects: &mut EffectQueue,
    ) {
        let was_synced = self.other_services.is_synced();
        requeue_vips(ctx, self.other_services.apply_non_lb_event(event), effects);
        if self.other_services.is_synced() != was_synced {
            effects.requeue_all(ctx.now.uptime);
        }
    }

    /// Updates the open ports of the VIPs in `scope`. Returns whether the table must be written before this node adds
    /// any addresses.
    pub(crate) fn reconcile(&mut self, ctx: &Context, last_sync: &FullSyncResult, scope: &ReconcileScope) -> bool {
        match scope {
            ReconcileScope::All => self.reconcile_all(ctx, last_sync),
            ReconcileScope::Vips(vips) => vips.iter().for_each(|vip| self.reconcile_vip(ctx, *vip)),
        }
        self.filter.has_new_vips()
    }

    fn reconcile_all(&mut self, ctx: &Context, last_sync: &FullSyncResult) {
        let kernel = &last_sync.network.kernel;
        let answer = ctx.job_results.proxy_answer;
        self.has_kube_proxy |=
            ctx.job_results.has_proxy_rules == Some(true) || answer == Some(ProxyProbeResult::Healthy);
        self.has_kube_proxy &= !has_leftover_rules(answer, kernel);
        let is_proxy_known = self.has_kube_proxy || answer.is_some() || ctx.job_results.has_proxy_rules.is_some();
        let visibility = traffic_inputs::visibility(self.has_kube_proxy, kernel);
        self.precedes_proxy = is_proxy_known.then_some(visibility == Visibility::Visible);
        self.has_cilium_proxy = !self.has_kube_proxy && has_cilium(kernel);

        self.node_addresses = kernel.foreign_addresses();
        self.node_addresses.insert(ctx.settings.host);
        self.filter.set_sources(find_sources(ctx, last_sync));

        let services = ctx.cluster.managed_services();
        self.filter.retain_vips(|vip| services.has_vip(vip));
        for vip in services.vips() {
            self.reconcile_vip(ctx, vip);
        }
        self.is_synced = true;
        self.follows_endpoints = ctx.job_results.has_host_ports;
    }

    fn reconcile_vip(&mut self, ctx: &Context, vip: IpAddr) {
        let services = ctx.cluster.managed_services();
        let groups = ctx.cluster.groups();
        let vip_services = || services.services_with_vip(vip).map(|(_, service)| service);
        let is_open = !services.has_vip(vip) || plan::VipPolicy::of(groups, services, vip).opens_node_ports();

        let external_ports = self.load_balancers.ports(vip).chain(self.other_services.ports(vip));
        let closed_services = vip_services().filter(|service| service.is_closed_on(vip));
        let mut policy = VipFilter {
            is_filtered: !is_open && !self.node_addresses.contains(&vip),
            service_ports: vip_services().flat_map(ManagedService::all_ports).collect(),
            external_ports: external_ports.take(MAX_PORTS).collect(),
            closed_ports: closed_services.flat_map(ManagedService::all_ports).collect(),
            restrictions: services
                .services_with_vip(vip)
                .filter_map(|(key, service)| self.find_restriction(ctx, vip, key, service))
                .collect(),
            unserved_ports: self.find_unserved_ports(ctx, vip),
            is_unproxied: !self.has_kube_proxy || vip_services().any(|service| service.has_other_proxy),
            endpoints: Vec::new(),
        };
        if policy.service_ports.len() > GUARANTEED_BLOCKS {
            let slices = services
                .services_with_vip(vip)
                .flat_map(|(key, _)| ctx.cluster.endpoints(key));
            policy.endpoints = slices.flat_map(|it| &it.endpoints).map(|it| it.address).collect();
        }
        self.filter.set_policy(vip, policy);
    }

    /// Whether the port filter must enforce a Service's source ranges in addition to kube-proxy. That is necessary on
    /// a node with host ports, because a host port could accept a connection that kube-proxy would have denied.
    ///
    /// On other nodes, the ranges are left to kube-proxy, which stays up to date while the agent is down.
    const fn guards_against_host_ports(&self, ctx: &Context, service: &ManagedService) -> bool {
        ctx.job_results.has_host_ports && self.has_kube_proxy && !service.has_other_proxy
    }

    fn find_restriction(
        &self,
        ctx: &Context,
        vip: IpAddr,
        key: &ServiceKey,
        service: &ManagedService,
    ) -> Option<PortRestriction> {
        let ranges = service.source_ranges.as_ref().filter(|_| !service.is_closed_on(vip))?;
        // In iptables mode, kube-proxy's rule for an external IP comes first, and checks no ranges.
        let is_external_ip = self.load_balancers.is_listed_by(vip, key) && !service.has_other_proxy;
        let check = if ranges.origin == RangeOrigin::Annotation || is_external_ip {
            RangeCheck::Sole
        } else if self.guards_against_host_ports(ctx, service) {
            RangeCheck::Repeated
        } else {
            return None;
        };

        Some(PortRestriction {
            check,
            networks: ranges.admitted_networks(Family::of(vip))?,
            ports: service.all_ports().collect(),
        })
    }

    fn find_unserved_ports(&self, ctx: &Context, vip: IpAddr) -> Vec<Port> {
        // Host ports are meant to answer on the node's own addresses.
        if !ctx.job_results.has_host_ports || self.node_addresses.contains(&vip) {
            return Vec::new();
        }
        // kube-proxy may know Pods that this agent doesn't.
        if ctx.interrupted_watches.is_behind_kube_proxy() {
            return Vec::new();
        }

        let (mut unserved, mut own_services) = (BTreeSet::new(), BTreeSet::new());
        let mut served: Vec<Port> = self.other_services.ports(vip).take(MAX_PORTS).collect();
        for (key, service) in ctx.cluster.managed_services().services_with_vip(vip) {
            let mut own = BTreeSet::new();
            if self.guards_against_host_ports(ctx, service) {
                own = unserved_ports(service, ctx.cluster.endpoints(key), Family::of(vip));
            }
            served.extend(service.all_ports().filter(|port| !own.contains(port)));
            unserved.append(&mut own);
            own_services.insert(key);
        }

        // Another Service may serve the same port, for example through `externalIPs`.
        let external_ports = self.load_balancers.ports_except(vip, |key| own_services.contains(key));
        for port in served.into_iter().chain(external_ports.take(MAX_PORTS)) {
            unserved.remove(&port);
        }
        unserved.into_iter().collect()
    }

    /// Updates the changed Services' VIPs, if the filter depends on their endpoints.
    pub(crate) fn update_endpoints(&mut self, ctx: &Context, changed: &BTreeSet<ServiceKey>) {
        let services = changed.iter().filter_map(|key| ctx.cluster.managed_services().get(key));
        for vip in services.flat_map(|service| &service.vips) {
            if self.filter.is_rounded(*vip) || self.follows_endpoints {
                self.reconcile_vip(ctx, *vip);
            }
        }
    }

    /// Whether this node is certain to refuse outside clients on closed ports.
    pub(crate) fn enforces_source_ranges(&self, ctx: &Context) -> bool {
        self.precedes_proxy == Some(true) && ctx.tables.error(OwnedTable::Ports).is_none()
    }

    fn is_sole_check(&self, ctx: &Context, vip: IpAddr, key: &ServiceKey, service: &ManagedService) -> bool {
        let restriction = self.find_restriction(ctx, vip, key, service);
        restriction.is_some_and(|it| it.check == RangeCheck::Sole)
    }

    /// The VIPs on which the filter denies some of the listed clients.
    pub(crate) fn list_truncated_vips(&self, ctx: &Context) -> Vec<String> {
        let denies_clients = |vip: &IpAddr| {
            let mut services = ctx.cluster.managed_services().services_with_vip(*vip);
            services.any(|(key, service)| self.is_sole_check(ctx, *vip, key, service))
        };
        let vips = self.filter.truncated_vips().filter(denies_clients);
        vips.take(MAX_TRUNCATED_VIPS).map(|vip| vip.to_string()).collect()
    }

    /// The warnings for a Service about one of its VIPs, which this node holds.
    pub(crate) fn warnings(
        &self,
        ctx: &Context,
        vip: IpAddr,
        key: &ServiceKey,
        service: &ManagedService,
    ) -> Vec<Notice> {
        let mut warnings = Vec::new();
        if let Some(origin) = service.range_origin()
            && self.precedes_proxy.is_some()
        {
            let is_enforced = self.enforces_source_ranges(ctx) && !service.has_other_proxy;
            if !is_enforced && service.is_restricted_by_annotation(vip) {
                warnings.push(event_messages::unenforced_ranges(ctx.node_name()));
            } else if service.is_closed_on(vip) {
                let is_closed =
                    is_enforced || self.has_cilium_proxy && origin == RangeOrigin::Field && !service.has_other_proxy;
                warnings.push(event_messages::no_source_range(ctx.node_name(), vip, origin, is_closed));
            }
        }

        if self.filter.has_truncated_ranges(vip)
            && self.is_sole_check(ctx, vip, key, service)
            && let Some(origin) = service.range_origin()
        {
            warnings.push(event_messages::truncated_ranges(ctx.node_name(), vip, origin));
        } else if self.filter.is_rounded(vip) {
            warnings.push(event_messages::port_filter_full(ctx.node_name(), vip));
        }
        warnings
    }

    /// Removes all VIPs from the filter. Call this when this node no longer holds any.
    pub(crate) fn clear(&mut self) {
        self.filter.retain_vips(|_| false);
        self.follows_endpoints = false;
        self.is_synced = true;
    }

    /// See [`PortFilterPlanner::keep_only_closed_ports`].
    pub(crate) fn keep_only_closed_ports(&mut self) {
        self.filter.keep_only_closed_ports();
        self.follows_endpoints = false;
    }

    /// Returns the next update for the nftables table, if one is needed.
    pub(crate) fn next_change(&mut self, mode: WriteMode) -> Option<FilterChange> {
        self.is_synced.then(|| self.filter.next_change(mode))?
    }

    /// Refreshes the [problem](Self::problem), and returns whether it has changed.
    pub(crate) fn update_problem(&mut self, ctx: &Context) -> bool {
        let error = ctx.tables.error(OwnedTable::Ports);
        let problem = error.and_then(|error| self.filter.problem(error));
        let has_changed = problem != self.problem;
        if has_changed && let Some(problem) = &problem {
            tracing::warn!("{problem}");
        }
        self.problem = problem;
        has_changed
    }
}

fn find_sources(ctx: &Context, last_sync: &FullSyncResult) -> TrafficSources {
    let FullSyncResult { network, config, .. } = last_sync;
    let listed = ctx.cluster.listed_node_addresses().map(|(_, ip)| ip);
    let subnets = ctx.other_members().flat_map(|member| &member.meta.subnets);

    let interfaces = plan::subnets_by_interface(network, config).into_keys();
    let numbered = interfaces.filter_map(|name| Some(network.kernel.link_by_name(&name)?.index));
    let assigned = network.assigned_ranges.iter().map(|range| range.link);
    let node = ctx.cluster.node(ctx.node_name());
    let pod_networks = node.map(|node| &*node.pod_networks).unwrap_or_default();
    TrafficSources {
        nodes: listed.chain(subnets.map(ipnet::IpNet::addr)).collect(),
        client_links: client_links(&network.kernel, pod_networks, &numbered.chain(assigned).collect()),
    }
}

/// Marks the VIPs among `addresses` for reconciliation.
fn requeue_vips(ctx: &Context, addresses: Vec<IpAddr>, effects: &mut EffectQueue) {
    let services = ctx.cluster.managed_services();
    effects.mark_dirty(addresses.into_iter().filter(|ip| services.has_vip(*ip)));
}
