//! Evaluates a snapshot of the cluster with the allocator's and the agents' own code.

mod agent_scheduling;
mod agents;
mod control_plane_vip;
mod dsr;
mod election;
mod endpoints;
mod move_risks;
mod next_hops;
mod pod_reachability;
mod services;
mod symptom;
pub(crate) mod traffic;
pub mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use crds::lbnode::{DsrStatus, LBNodeStatus};
use crds::servicegroup::Group;
use crds::state::MonitoredPeer;
use crds::store::object_key;
use crds::{Announce, Classes, Pool, ServiceKey, annotations};
use decisions::Uptime;
use decisions::allocation::cluster_addresses::{from_node, from_service};
use decisions::allocation::groups::validation::{GroupKey, GroupValidity, validate_groups};
use decisions::allocation::ledger::Ledger;
use decisions::allocation::nodes::reports::{parse_addresses, parse_gateways};
use decisions::diagnosis::groups::is_on_link;
use decisions::placement::api_cache::{ApiCache, WatchEvent};
use decisions::placement::holders::HolderTable;
use decisions::placement::plan::{
    CandidateNode, ManagedService, NetmaskVotes, UnannouncedReason, VipPolicy, routing_nodes,
};
use decisions::placement::unusual_endpoints::{NodeSubnets, UnusualEndpoint};
use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::watcher::Event;

pub(crate) use self::agent_scheduling::can_run_on;
pub use self::agents::{AgentLiveness, AgentView};
pub(crate) use self::dsr::DrainGap;
pub(crate) use self::move_risks::NodeGap;
pub use self::services::{AnnouncementState, AssignedVip, PendingReason, ServiceView};
pub use self::symptom::Symptom;
use crate::cluster::snapshot::{ClusterSnapshot, filter_by_namespace, version_order};
use crate::output::render::format_age;

/// A snapshot of the cluster, with the decisions that the allocator and the agents would make on it.
#[expect(missing_debug_implementations, reason = "it is shown as reports")]
pub struct ClusterView<'a> {
    pub cluster: &'a ClusterSnapshot,
    /// The load-balancer classes that the allocator serves.
    pub classes: Classes,
    pub group_validity: BTreeMap<GroupKey, GroupValidity>,
    /// The allocator's record of which addresses are in use and which are free.
    pub ledger: Ledger,
    /// Services that the allocator serves.
    pub services: BTreeMap<ServiceKey, ServiceView<'a>>,
    /// The agents by node name, including those whose Node has been deleted.
    pub agents: BTreeMap<String, AgentView<'a>>,
    /// Nodes that the other agents can't reach. The agents detect this long before Kubernetes marks a node `NotReady`.
    pub(crate) dead_nodes: BTreeSet<&'a str>,
    pub(crate) api_cache: ApiCache,
    netmasks: NetmaskVotes,
    traffic: traffic::TrafficIndex<'a>,
    holders: OnceLock<HolderTable>,
    ranking_candidates: OnceLock<BTreeMap<String, CandidateNode>>,
    nodes_with_surplus_routes: OnceLock<BTreeSet<String>>,
    unreachable_services: OnceLock<pod_reachability::UnreachableServices>,
}

/// Result of the election for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ElectionResult {
    Node(String),
    /// The address is routed, so all eligible nodes hold it.
    Routed,
    Nobody(UnannouncedReason),
}

pub(crate) type ServicesByAddress<'a> = BTreeMap<IpAddr, Vec<(&'a ServiceKey, &'a AssignedVip)>>;

impl<'a> ClusterView<'a> {
    /// Builds the view by running the allocator's decisions in the same order as the allocator does at startup.
    pub fn new(cluster: &'a ClusterSnapshot) -> Self {
        let announcer = cluster.allocator_env("DEFAULT_ANNOUNCER");
        let is_default = announcer.is_none_or(|announcer| announcer == annotations::BRAND);
        let classes = cluster.allocator_env("PURELB_LOAD_BALANCER_CLASSES");
        let classes: Classes = classes.and_then(|names| names.parse().ok()).unwrap_or_default();
        let classes = classes.with_default(is_default);

        let groups = cluster
            .groups
            .iter()
            .map(|group| (object_key(group), Arc::new(group.clone())));
        // Assume that Netbox groups have their token. It is in the allocator's Secret, which the plugin doesn't read.
        let group_validity = validate_groups(&groups.collect(), &cluster.namespace, |_| None);
        let mut ledger = build_ledger(cluster, &group_validity);

        let api_cache = build_api_cache(cluster);
        let agents = agents::collect_agents(cluster, &api_cache);
        let mut services = services::adopt_services(cluster, &classes, &mut ledger);
        services::apply_node_reports(cluster, &agents, &mut ledger, &mut services);
        for (key, managed) in &mut services {
            managed.pending = services::pending_reason(key, managed, &ledger);
            managed.unapplied = services::unapplied_settings(key, managed, &ledger);
        }
        services::record_new_requests(&services, &mut ledger);

        Self {
            traffic: traffic::TrafficIndex::new(cluster, &agents),
            dead_nodes: agents::find_dead_nodes(&agents),
            netmasks: agents::count_netmasks(&agents),
            cluster,
            classes,
            group_validity,
            ledger,
            services,
            agents,
            api_cache,
            holders: OnceLock::new(),
            ranking_candidates: OnceLock::new(),
            nodes_with_surplus_routes: OnceLock::new(),
            unreachable_services: OnceLock::new(),
        }
    }

    /// Returns the agents whose reports are current, each with its node name.
    pub(crate) fn reporting_agents(&self) -> impl Iterator<Item = (&str, &AgentView<'a>)> {
        self.agents
            .iter()
            .map(|(name, agent)| (name.as_str(), agent))
            .filter(|(_, agent)| agent.liveness == AgentLiveness::Reporting)
    }

    /// Whether no Bellwether agent runs yet, so that the changes that an installation brings still lie ahead.
    pub(crate) fn is_new_installation(&self) -> bool {
        self.agent_reports().next().is_none()
    }

    /// Returns the LBNode status of each agent whose report is current.
    pub(crate) fn agent_reports(&self) -> impl Iterator<Item = (&str, &'a LBNodeStatus)> {
        self.reporting_agents()
            .filter_map(|(name, agent)| Some((name, agent.status?)))
    }

    /// Returns the distinct versions of the reporting agents, from oldest to newest.
    pub(crate) fn agent_versions(&self) -> Vec<String> {
        let mut versions: Vec<_> = self.agent_reports().map(|(_, it)| it.version.clone()).collect();
        versions.sort_by_cached_key(|version| version_order(version));
        versions.dedup();
        versions
    }

    /// Returns the agents that are able to announce addresses.
    pub(crate) fn active_agents(&self) -> impl Iterator<Item = (&str, &AgentView<'a>)> {
        self.reporting_agents().filter(|(_, agent)| agent.can_announce())
    }

    /// Returns the agents that hold at least one routed address.
    pub(crate) fn routing_agents(&self) -> impl Iterator<Item = (&str, &AgentView<'a>)> {
        let active = self.active_agents();
        active.filter(|(_, agent)| agent.has_routed_vips())
    }

    /// Returns the agents that hold the routed address `ip`. This has to be computed, because an agent reports only how
    /// many routed addresses it holds.
    pub(crate) fn agents_routing(&self, ip: IpAddr) -> impl Iterator<Item = (&str, &AgentView<'a>)> {
        let is_routed_by = routing_nodes(self.api_cache.managed_services(), self.api_cache.groups(), ip);
        let is_known = self.cluster.was_read("endpointslices") && self.cluster.was_read("nodes");
        self.routing_agents()
            .filter(move |(name, _)| !is_known || is_routed_by(name))
    }

    /// Whether any node has an established BGP session. If not, it is unknown whether routers know the routed VIPs.
    pub(crate) fn has_bgp_session(&self) -> bool {
        self.reporting_agents().any(|(_, agent)| agent.has_bgp_session())
    }

    /// Whether any node has a subnet that contains the whole pool.
    pub(crate) fn is_pool_on_link(&self, pool: &Pool) -> bool {
        let agents = self.active_agents();
        let subnets = agents.flat_map(|(_, agent)| self.subnets_for(agent, pool.range.first()));
        is_on_link(pool, subnets.map(|(_, net)| net))
    }

    /// Whether a node can announce `ip` on layer 2, which requires an interface in the address's subnet.
    pub(crate) fn has_subnet_for(&self, agent: &AgentView<'_>, ip: IpAddr) -> bool {
        !self.subnets_for(agent, ip).is_empty()
    }

    /// Returns the node's subnets in which it can announce `ip` on layer 2, each with the name of its interface.
    pub(crate) fn subnets_for<'v>(&self, agent: &'v AgentView<'_>, ip: IpAddr) -> Vec<(&'v str, IpNet)> {
        let mut subnets = agent.numbered_subnets();
        subnets.retain(|(_, net)| net.contains(&ip) && !self.is_outvoted(*net, ip));
        subnets.extend(
            agent
                .unnumbered_subnets()
                .into_iter()
                .filter(|(_, net)| net.contains(&ip)),
        );
        subnets
    }

    /// Whether the agents ignore `subnet` when they place `ip`. For a `remote` group, they do so if most nodes in that
    /// subnet have a narrower netmask that excludes `ip`, because the wide netmask is then probably a mistake. This
    /// also works for an address that no Service has yet.
    fn is_outvoted(&self, subnet: IpNet, ip: IpAddr) -> bool {
        let services = self.api_cache.managed_services();
        if services.has_vip(ip) {
            return !VipPolicy::of(self.api_cache.groups(), services, ip).is_in_subnet(subnet, &self.netmasks);
        }
        let group = self.ledger.group_of(ip).and_then(|name| self.ledger.group(name));
        group.is_some_and(|group| group.announce == Announce::Remote) && self.netmasks.outvote(subnet, ip, false)
    }

    /// Returns the addresses that are no longer in their group's ranges, by group. Each address comes with its Service.
    pub(crate) fn out_of_range_vips(&self) -> BTreeMap<&str, Vec<(IpAddr, &ServiceKey)>> {
        let mut by_group: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (key, managed) in &self.services {
            for vip in &managed.vips {
                let Some(name) = &vip.group else { continue };
                let group = self.ledger.group(name).filter(|group| !group.is_external());
                let is_outside =
                    group.is_some_and(|group| !group.pools().iter().any(|pool| pool.range.contains(vip.ip)));
                let retired = self.ledger.old_prefix_address(vip.ip);
                if is_outside && !retired.is_some_and(|retired| retired.keeps_old) {
                    by_group.entry(name).or_default().push((vip.ip, key));
                }
            }
        }
        by_group
    }

    /// The valid ServiceGroups of the install namespace.
    pub fn valid_groups(&self) -> impl Iterator<Item = (&str, &Group)> {
        self.group_validity
            .iter()
            .filter_map(|((_, name), validity)| match validity {
                GroupValidity::Valid(group) => Some((name.as_str(), group)),
                _ => None,
            })
    }

    pub(crate) fn services_without_address(&self) -> impl Iterator<Item = (&ServiceKey, &ServiceView<'a>)> {
        self.services.iter().filter(|(_, managed)| managed.vips.is_empty())
    }

    pub(crate) fn services_by_address(&self) -> ServicesByAddress<'_> {
        let mut by_address = ServicesByAddress::new();
        for (key, managed) in &self.services {
            for vip in &managed.vips {
                by_address.entry(vip.ip).or_default().push((key, vip));
            }
        }
        by_address
    }

    /// Returns a Service as the agents see it, or `None` if it has no address for them to announce.
    pub fn announced_service(&self, key: &ServiceKey) -> Option<&ManagedService> {
        self.api_cache.managed_services().get(key)
    }

    /// Counts the nodes in each subnet. Only nodes that can announce addresses are included.
    pub fn node_count_by_subnet(&self) -> BTreeMap<IpNet, usize> {
        let mut subnets: BTreeMap<IpNet, usize> = BTreeMap::new();
        for (_, agent) in self.active_agents() {
            let node_subnets: BTreeSet<IpNet> = agent.subnets().iter().map(|(_, net)| net.trunc()).collect();
            for net in node_subnets {
                *subnets.entry(net).or_default() += 1;
            }
        }
        subnets
    }

    /// Finds an endpoint for which the agents turn off direct server return (DSR), such as a KubeVirt virtual machine
    /// or a Pod on a macvlan. A group with `directServerReturn: true` uses DSR despite such an endpoint.
    pub(crate) fn unusual_endpoint(&self, key: &ServiceKey) -> Option<UnusualEndpoint> {
        let subnets = self.active_agents().flat_map(|(_, agent)| agent.numbered_subnets());
        let subnets: NodeSubnets = subnets.map(|(_, net)| net).collect();
        subnets.find_unusual_endpoint(&self.api_cache, key)
    }

    /// Groups the nodes with running agents by the reason in their DSR status (`status.forwarding`). Each group comes
    /// with the full status of its first node.
    pub(crate) fn nodes_by_dsr(&self) -> Vec<(&DsrStatus, Vec<&str>)> {
        let mut by_reason: BTreeMap<&str, (&DsrStatus, Vec<&str>)> = BTreeMap::new();
        for (name, status) in self.agent_reports() {
            if let Some(forwarding) = &status.forwarding {
                let (_, nodes) = by_reason.entry(&forwarding.reason).or_insert((forwarding, Vec::new()));
                nodes.push(name);
            }
        }
        by_reason.into_values().collect()
    }

    /// Returns the state of the liveness probe from node `prober` to node `owner`, which announces `ip`. The result is
    /// `None` if `prober` reports no such probe.
    pub fn probe_of_owner(&self, prober: &str, owner: &str, ip: IpAddr) -> Option<&'a MonitoredPeer> {
        let subnets = self.agents.get(owner)?.numbered_subnets();
        let address = subnets.iter().find(|(_, net)| net.contains(&ip));
        let address = address.map(|(_, net)| net.addr().to_string());
        self.cluster
            .program_states
            .agents
            .get(prober)?
            .watches
            .iter()
            .find(|watch| watch.node == owner && address.as_ref().is_none_or(|address| watch.address == *address))
    }

    /// Seconds since `then`, by the API server's clock.
    pub fn seconds_since(&self, then: Timestamp) -> i64 {
        self.cluster.seconds_since(then)
    }

    pub(crate) fn age_text(&self, then: Timestamp) -> String {
        format_age(self.seconds_since(then))
    }
}

/// Builds a ledger that contains the groups and the reserved addresses.
fn build_ledger(cluster: &ClusterSnapshot, groups: &BTreeMap<GroupKey, GroupValidity>) -> Ledger {
    let mut valid = BTreeMap::new();
    let mut rejected = BTreeMap::new();
    for ((namespace, name), validity) in groups {
        if let GroupValidity::Valid(group) = validity {
            valid.insert(name.to_string(), group.clone());
        } else if let Some(problem) = validity.problem(namespace) {
            rejected.entry(name.to_string()).or_insert(problem);
        }
    }

    let mut ledger = Ledger::default();
    ledger.set_reads_foreign_annotations(cluster.allocator_env("PURELB_FOREIGN_ANNOTATIONS") != Some("false"));
    add_namespaces(cluster, &mut valid, &mut ledger);
    ledger.set_groups(valid);
    ledger.set_rejected_groups(rejected);

    let reserved = ledger.reserved_mut();
    for node in &cluster.nodes {
        reserved.set_node(&node.name_any(), Some(from_node(node)));
    }
    reserved.set_api_server("kubernetes", cluster.api_server_ips.clone());
    for (name, networks) in &cluster.service_networks {
        reserved.set_service_network(name, networks.clone());
    }
    for service in &cluster.services {
        let addresses = from_service(service, &ledger);
        ledger.reserved_mut().set_service(&ServiceKey::of(service), addresses);
    }
    for node in &cluster.lbnodes {
        let addresses = node.status.as_ref().map(parse_addresses);
        ledger.set_interface_addresses(Uptime::ZERO, &node.name_any(), &addresses.unwrap_or_default());
        let gateways = node.status.as_ref().map(parse_gateways).unwrap_or_default();
        ledger.reserved_mut().set_gateways(&node.name_any(), gateways);
        for (ip, _) in node.status.iter().flat_map(LBNodeStatus::api_addresses) {
            ledger.reserved_mut().add_control_plane_vip(&node.name_any(), ip);
        }
    }

    ledger.apply_reserved_addresses();
    ledger
}

/// Records the namespaces' labels in the ledger. If the plugin couldn't read a namespace's labels, each group's
/// `status.boundNamespaces` tells whether the group's selector matches that namespace.
fn add_namespaces(cluster: &ClusterSnapshot, groups: &mut BTreeMap<String, Group>, ledger: &mut Ledger) {
    let bindings = ledger.namespace_bindings_mut();
    bindings.trust_lists();
    for (namespace, labels) in &cluster.namespace_labels {
        bindings.set_labels(namespace, Some(labels));
    }

    for object in filter_by_namespace(&cluster.groups, &cluster.namespace) {
        if let (Some(group), Some(status)) = (groups.get_mut(&object.name_any()), &object.status)
            && group.serves.namespace_selector.is_some()
        {
            let bound = status.bound_namespaces.iter().flatten();
            let unread = bound.filter(|namespace| !cluster.namespace_labels.contains_key(*namespace));
            group.serves.namespaces.extend(unread.cloned());
        }
    }
}

/// Builds the cache that an agent would have.
fn build_api_cache(cluster: &ClusterSnapshot) -> ApiCache {
    let mut cache = ApiCache::new("", &cluster.namespace);
    let nodes = cluster
        .nodes
        .iter()
        .filter_map(|node| serde_json::to_value(node).ok())
        .filter_map(|node| serde_json::from_value(node).ok());
    load_objects(&mut cache, nodes, WatchEvent::Node);

    let services = cluster.services.iter().cloned().map(crds::SlimService);
    load_objects(&mut cache, services, WatchEvent::Service);
    load_objects(&mut cache, cluster.slices.iter().cloned(), WatchEvent::Slice);

    let groups = filter_by_namespace(&cluster.groups, &cluster.namespace);
    load_objects(&mut cache, groups.cloned(), WatchEvent::Group);
    let configs = filter_by_namespace(&cluster.agent_configs, &cluster.namespace);
    load_objects(&mut cache, configs.cloned(), WatchEvent::Agent);
    cache
}

fn load_objects<K>(cache: &mut ApiCache, objects: impl Iterator<Item = K>, wrap_event: fn(Event<K>) -> WatchEvent) {
    cache.apply_event(wrap_event(Event::Init));
    for object in objects {
        cache.apply_event(wrap_event(Event::InitApply(object)));
    }
    cache.apply_event(wrap_event(Event::InitDone));
}
