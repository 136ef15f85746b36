//! Objects of the API server, kept in the form the planner reads.
//!
//! Objects are parsed once, when they change. The cache owns no connection: it is fed with watch events.

pub mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::record::{self, Granted, NodeSelectors};
use crds::service::{annotation, ingress, is_load_balancer, is_of_another_class, is_traffic_local};
use crds::servicegroup::Group;
use crds::store::{Store, StoreChange, StoredObject};
use crds::{Announce, LBNodeAgent, ServiceGroup, ServiceKey, annotations, class};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::watcher;
use kube::{Resource, ResourceExt};
use smol_str::SmolStr;

use crate::placement::plan::{self, AddressUser, GroupIndex, ManagedService, ServiceIndex};
use crate::placement::scope::ReconcileScope;
use crate::placement::{config, endpoint_slice};

/// A watch event of one of the kinds that an agent caches.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per watch event")]
pub enum WatchEvent {
    Service(watcher::Event<crds::SlimService>),
    /// A ServiceGroup of the install namespace.
    Group(watcher::Event<ServiceGroup>),
    /// An LBNodeAgent of the install namespace.
    Agent(watcher::Event<LBNodeAgent>),
    Node(watcher::Event<node::WireNode>),
    Slice(watcher::Event<endpoint_slice::WireSlice>),
}

/// Addresses of the peers by node name.
pub type PeerAddresses = BTreeMap<String, Vec<IpAddr>>;

/// Label selector of the EndpointSlices that matter: no load balancer is headless. kube-proxy leaves out the same.
pub const SLICE_LABEL_SELECTOR: &str = "!service.kubernetes.io/headless";

/// How many addresses of a Node are reserved. The allocator has the same limit.
const MAX_RESERVED_PER_NODE: usize = 8;

/// Stored fields of a Service besides its request: there are many, and each node's agent keeps all.
#[derive(Clone, Debug)]
struct CachedService {
    version: u64,
    identity: u64,
    uid: Option<Arc<str>>,
    unrecorded: Unrecorded,
}

/// Whether a Service has addresses that the allocator has neither recorded nor refused.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Unrecorded {
    No,
    Yes,
    /// Yes, if all of these are in a pool.
    IfInPool(Box<[IpAddr]>),
}

impl From<crds::SlimService> for CachedService {
    fn from(crds::SlimService(service): crds::SlimService) -> Self {
        Self {
            version: crds::store::resource_version(&service),
            identity: crds::store::uid_hash(&service),
            unrecorded: parse_unrecorded(&service),
            uid: service.metadata.uid.map(Into::into),
        }
    }
}

impl StoredObject<crds::SlimService> for CachedService {
    fn resource_version(&self) -> u64 {
        self.version
    }

    fn uid_hash(&self) -> Option<u64> {
        Some(self.identity)
    }
}

/// The cached objects of the API server.
#[derive(Debug, Default)]
pub struct ApiCache {
    /// Name of this node.
    local_node: String,
    /// The install namespace.
    namespace: String,
    services: Store<crds::SlimService, CachedService>,
    groups: Store<ServiceGroup>,
    agents: Store<LBNodeAgent>,
    nodes: Store<node::WireNode, Arc<node::CachedNode>>,
    slices: Store<endpoint_slice::WireSlice, Arc<endpoint_slice::CachedSlice>>,
    managed: ServiceIndex,
    valid_groups: GroupIndex,
    /// This node's labels.
    local_labels: BTreeMap<String, String>,
    /// The nodes that exist, as slices name them.
    node_names: BTreeMap<endpoint_slice::NodeId, SmolStr>,
    /// Slices with usable endpoints, by Service and name.
    endpoints: BTreeMap<ServiceKey, BTreeMap<SmolStr, Arc<endpoint_slice::CachedSlice>>>,
    /// What [`Self::take_removed`] returns next.
    removed: RemovedObjects,
    /// What [`Self::take_dirty_scope`] returns next.
    dirty_scope: ReconcileScope,
    /// What [`Self::take_changed_services`] returns next.
    changed_services: BTreeSet<ServiceKey>,
}

/// Deleted nodes, and Services that lost their managed addresses. State about them can be dropped.
#[derive(Debug, Default)]
pub struct RemovedObjects {
    pub nodes: Vec<SmolStr>,
    pub services: Vec<ServiceKey>,
}

/// Applies an event to a small store, and returns whether a spec changed. A change of the status, which the allocator
/// writes as Services and nodes come and go, does not count.
fn apply_and_compare_specs<K, Spec>(store: &mut Store<K>, event: watcher::Event<K>, spec: fn(&K) -> &Spec) -> bool
where
    K: Resource<DynamicType = ()>,
    Spec: Clone + PartialEq,
{
    let specs = |store: &Store<K>| -> Vec<_> {
        let objects = store.objects().iter();
        objects
            .map(|(key, object)| (key.clone(), object.meta().uid.clone(), spec(object).clone()))
            .collect()
    };
    let before = specs(store);
    let changes = store.apply_event(event);
    before != specs(store) || changes.iter().any(|change| matches!(change, StoreChange::Synced))
}

impl ApiCache {
    /// Creates an empty cache for the agent of this node and of the installation in `namespace`.
    pub fn new(local_node: &str, namespace: &str) -> Self {
        Self {
            local_node: local_node.to_owned(),
            namespace: namespace.to_owned(),
            ..Self::default()
        }
    }

    /// Whether everything has been listed once.
    pub const fn is_ready(&self) -> bool {
        self.services.is_synced()
            && self.groups.is_synced()
            && self.agents.is_synced()
            && self.nodes.is_synced()
            && self.slices.is_synced()
    }

    /// Services with managed addresses.
    pub const fn managed_services(&self) -> &ServiceIndex {
        &self.managed
    }

    /// How many Services have addresses from an earlier release or from `PureLB`, according to their annotations, that
    /// the allocator has not reconciled yet.
    pub fn unrecorded_count(&self) -> usize {
        let services = self.services.objects().values();
        let pools: Vec<_> = self.valid_groups.values().flat_map(Group::pools).collect();
        let is_pooled = |ip: IpAddr| pools.iter().any(|pool| pool.range.contains(ip));
        let is_pending = |cached: &&CachedService| match &cached.unrecorded {
            Unrecorded::No => false,
            Unrecorded::Yes => true,
            Unrecorded::IfInPool(ips) => ips.iter().all(|ip| is_pooled(*ip)),
        };
        services.filter(is_pending).count()
    }

    /// The valid ServiceGroups.
    pub const fn groups(&self) -> &GroupIndex {
        &self.valid_groups
    }

    /// A Service with only its name and uid, as the object of events.
    pub fn service_reference(&self, key: &ServiceKey) -> Option<Service> {
        let cached = self.services.get(&(key.namespace.clone(), key.name.clone()))?;
        let metadata = ObjectMeta {
            namespace: Some(key.namespace.to_string()),
            name: Some(key.name.to_string()),
            uid: cached.uid.as_deref().map(ToOwned::to_owned),
            ..ObjectMeta::default()
        };
        Some(Service {
            metadata,
            ..Service::default()
        })
    }

    /// The uid of the Service that has this name now.
    pub fn service_uid(&self, key: &ServiceKey) -> Option<Arc<str>> {
        self.services
            .get(&(key.namespace.clone(), key.name.clone()))?
            .uid
            .clone()
    }

    /// Addresses that no Service may have: those of nodes and of the API server.
    ///
    /// A kubelet without `--node-ip` may list an address of a Service, so these do not count. Only the allocator knows which of the two
    /// had an address first. If the Node had, the allocator takes the address from the Service.
    pub fn reserved_addresses(&self) -> BTreeMap<IpAddr, AddressUser> {
        let listed = self
            .listed_node_addresses()
            .filter(|(_, ip)| !self.managed.has_vip(*ip));
        let listed = listed.map(|(_, ip)| (ip, AddressUser::Node));
        listed
            .chain(self.api_server_addresses().map(|ip| (ip, AddressUser::ApiServer)))
            .collect()
    }

    /// The first few addresses that each Node lists. The limit protects against a compromised kubelet.
    pub fn listed_node_addresses(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        self.nodes().flat_map(|(name, node)| {
            let ips = node
                .internal_ips
                .iter()
                .chain(&node.external_ips)
                .take(MAX_RESERVED_PER_NODE);
            ips.map(move |ip| (name, *ip))
        })
    }

    /// The addresses of the API servers, but for those of Services in front of them.
    pub fn api_server_addresses(&self) -> impl Iterator<Item = IpAddr> {
        // Only API servers write this slice.
        let slice = self.slices.get(&("default".into(), "kubernetes".into()));
        let ips = slice.into_iter().flat_map(|slice| slice.usable.addresses.iter());
        ips.copied().filter(|ip| !self.is_announced(*ip))
    }

    /// Whether the record of a Service says that a node of the cluster announces an address.
    pub fn is_announced(&self, ip: IpAddr) -> bool {
        let mut users = self.managed.services_with_vip(ip);
        users.any(|(_, service)| service.recorded_owner(ip).is_some_and(|node| self.node(node).is_some()))
    }

    pub fn agents(&self) -> impl Iterator<Item = &LBNodeAgent> {
        self.agents.objects().values().map(AsRef::as_ref)
    }

    pub const fn local_labels(&self) -> &BTreeMap<String, String> {
        &self.local_labels
    }

    pub fn node(&self, name: &str) -> Option<&node::CachedNode> {
        self.nodes.get(&(SmolStr::default(), name.into())).map(AsRef::as_ref)
    }

    /// All Nodes, by name.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &node::CachedNode)> {
        let nodes = self.nodes.objects().iter();
        nodes.map(|((_, name), node)| (name.as_str(), node.as_ref()))
    }

    /// Whether a node is to carry no load balancer's traffic. The LBNodeAgent that applies to it may have it ignore the label.
    pub fn is_excluded(&self, node: &str) -> bool {
        let ignores_label = |node: &node::CachedNode| {
            let (agent, _) = config::select_agent_by(self.agents(), |selector| node.labels.match_selector(selector));
            agent.is_some_and(|agent| agent.spec.ignore_exclude_label == Some(true))
        };
        self.node(node)
            .is_some_and(|node| node.is_to_be_deleted || (node.has_exclude_label && !ignores_label(node)))
    }

    pub fn node_uid(&self, node: &str) -> Option<&str> {
        self.node(node)?.uid.as_deref()
    }

    /// A node's InternalIPs.
    pub fn internal_ips(&self, node: &str) -> Vec<IpAddr> {
        self.node(node)
            .map(|node| node.internal_ips.to_vec())
            .unwrap_or_default()
    }

    /// The other nodes and their InternalIPs.
    pub fn peers(&self) -> PeerAddresses {
        let others = self.nodes().filter(|(name, _)| *name != self.local_node);
        others
            .map(|(name, node)| (name.to_owned(), node.internal_ips.to_vec()))
            .collect()
    }

    /// All addresses of all Nodes, by name; `None` before they were read.
    pub fn node_addresses(&self) -> Option<PeerAddresses> {
        let addresses = |node: &node::CachedNode| node.internal_ips.iter().chain(&node.external_ips).copied().collect();
        self.nodes.is_synced().then(|| {
            self.nodes()
                .map(|(name, node)| (name.to_owned(), addresses(node)))
                .collect()
        })
    }

    /// Returns and clears the objects that were removed since the last call.
    pub fn take_removed(&mut self) -> RemovedObjects {
        std::mem::take(&mut self.removed)
    }

    /// Returns and clears the scope that must be reconciled.
    pub fn take_dirty_scope(&mut self) -> ReconcileScope {
        std::mem::take(&mut self.dirty_scope)
    }

    /// Returns and clears the Services whose ports or endpoints may have changed. Some may have lost their managed
    /// addresses.
    pub fn take_changed_services(&mut self) -> BTreeSet<ServiceKey> {
        std::mem::take(&mut self.changed_services)
    }

    /// Where the endpoints of a Service are, slice by slice.
    pub fn endpoints(&self, key: &ServiceKey) -> impl Iterator<Item = &endpoint_slice::SliceEndpoints> {
        let slices = self.endpoints.get(key).into_iter().flat_map(BTreeMap::values);
        slices.map(|slice| &slice.usable)
    }

    pub fn apply_event(&mut self, watch_event: WatchEvent) {
        match watch_event {
            WatchEvent::Service(event) => {
                let managed = match &event {
                    watcher::Event::Apply(service) | watcher::Event::InitApply(service) => {
                        parse_service(&service.0, &self.namespace)
                    }
                    _ => None,
                };

                for change in self.services.apply_event(event) {
                    match change {
                        StoreChange::Set((namespace, name), _) => {
                            self.update_service(ServiceKey::new(namespace, name), managed.clone());
                        }
                        StoreChange::Deleted((namespace, name), _) => {
                            self.update_service(ServiceKey::new(namespace, name), None)
                        }
                        StoreChange::Synced => self.dirty_scope = ReconcileScope::All,
                    }
                }
            }
            WatchEvent::Group(event) => {
                if apply_and_compare_specs(&mut self.groups, event, |group| &group.spec) {
                    self.rebuild_groups();
                    self.dirty_scope = ReconcileScope::All;
                }
            }
            WatchEvent::Agent(event) => {
                if apply_and_compare_specs(&mut self.agents, event, |agent| &agent.spec) {
                    self.dirty_scope = ReconcileScope::All;
                }
            }
            WatchEvent::Node(event) => self.apply_node_event(event),
            WatchEvent::Slice(event) => self.apply_slice_event(event),
        }
    }

    /// Reads the groups, and which nodes each of them selects. Returns whether another node may be elected for a VIP.
    fn rebuild_groups(&mut self) -> bool {
        let groups = self.groups.objects().values();
        let groups = groups.filter_map(|group| Some((group.name_any(), group.spec.parse().ok()?)));
        let labels = self.nodes().map(|(name, node)| (name.to_owned(), node.labels.clone()));
        let groups = GroupIndex::new(groups.collect(), labels.collect());

        let uses_labels = |service: &ManagedService| {
            let mut selectors = service.node_selectors.iter();
            !service.preferred_labels.is_empty() || selectors.any(|(ip, _)| plan::is_ungrouped(&groups, service, *ip))
        };
        let is_changed = self.managed.iter().any(|(_, service)| uses_labels(service))
            || !groups.has_same_rankings(&self.valid_groups);
        self.valid_groups = groups;
        is_changed
    }

    fn update_service(&mut self, key: ServiceKey, managed: Option<ManagedService>) {
        if managed.is_some() || self.managed.get(&key).is_some() {
            self.changed_services.insert(key.clone());
        }
        if let Some(service) = managed {
            let service = self.with_endpoints(&key, service);
            self.dirty_scope.add(self.managed.insert(key, service));
        } else if self.managed.get(&key).is_some() {
            self.dirty_scope.add(self.managed.remove(&key));
            self.removed.services.push(key);
        }
    }

    fn apply_node_event(&mut self, event: watcher::Event<node::WireNode>) {
        let labels = match &event {
            watcher::Event::Apply(node) | watcher::Event::InitApply(node) if node.name_any() == self.local_node => {
                Some(node.labels().clone())
            }
            _ => None,
        };

        let mut same_nodes = true;
        let before = match &event {
            watcher::Event::Apply(node) | watcher::Event::InitApply(node) => {
                self.nodes.get(&(SmolStr::default(), node.name_any().into())).cloned()
            }
            _ => None,
        };

        let changes = self.nodes.apply_event(event);
        let is_same = |change: &StoreChange<Arc<node::CachedNode>>| match (change, &before) {
            (StoreChange::Set(_, node), Some(before)) => node.has_same_state(before),
            _ => false,
        };

        // A listing is ranked at its end.
        let is_listed = self.nodes.is_synced();
        let labels_of = |node: &Arc<node::CachedNode>| node.labels.clone();
        let labels_changed = changes.iter().any(|change| match change {
            StoreChange::Set(_, node) => before.as_ref().map(labels_of) != Some(labels_of(node)),
            StoreChange::Deleted(..) | StoreChange::Synced => true,
        });
        // Most labels select no node for anything.
        if is_listed && labels_changed && self.rebuild_groups() {
            self.dirty_scope = ReconcileScope::All;
        }

        let local_labels_changed = labels.as_ref().is_some_and(|labels| *labels != self.local_labels);
        if changes.iter().any(|change| !is_same(change)) || local_labels_changed {
            self.dirty_scope = ReconcileScope::All;
        }

        for change in changes {
            match change {
                StoreChange::Set((_, name), _) => {
                    if let Some(labels) = labels.as_ref().filter(|_| name == self.local_node) {
                        self.local_labels.clone_from(labels);
                    }
                    same_nodes &= self
                        .node_names
                        .insert(endpoint_slice::NodeId::from_name(&name), name)
                        .is_some();
                }
                StoreChange::Deleted((_, name), _) => {
                    if name == self.local_node {
                        self.local_labels.clear();
                    }
                    self.node_names.remove(&endpoint_slice::NodeId::from_name(&name));
                    self.removed.nodes.push(name);
                    same_nodes = false;
                }
                StoreChange::Synced => {}
            }
        }

        if !same_nodes {
            let keys: Vec<ServiceKey> = self.managed.iter().map(|(key, _)| key.clone()).collect();
            for key in keys {
                self.refresh_endpoints(&key);
            }
        }
    }

    /// A slice may belong to another Service than before.
    fn apply_slice_event(&mut self, event: watcher::Event<endpoint_slice::WireSlice>) {
        let before = match &event {
            watcher::Event::Apply(slice) | watcher::Event::InitApply(slice) => {
                let key = (slice.namespace().unwrap_or_default().into(), slice.name_any().into());
                self.slices.get(&key).and_then(|cached| cached.service.clone())
            }
            _ => None,
        };

        let changes = self.slices.apply_event(event);
        let is_api_server = |change: &StoreChange<_>| match change {
            StoreChange::Set(key, _) | StoreChange::Deleted(key, _) => {
                endpoint_slice::is_api_server_slice(&key.0, &key.1)
            }
            StoreChange::Synced => false,
        };
        if changes.iter().any(is_api_server) {
            self.dirty_scope = ReconcileScope::All;
        }

        for change in changes {
            match change {
                StoreChange::Set((namespace, name), slice) => {
                    if let Some(before) = before.as_ref().filter(|before| slice.service.as_ref() != Some(before)) {
                        self.remove_slice(&ServiceKey::new(namespace.clone(), before.clone()), &name);
                    }
                    let Some(service) = slice.service.clone() else { continue };
                    let key = ServiceKey::new(namespace, service);

                    if slice.usable.has_usable || !slice.usable.draining.is_empty() {
                        self.endpoints.entry(key.clone()).or_default().insert(name, slice);
                        self.refresh_endpoints(&key);
                    } else {
                        self.remove_slice(&key, &name);
                    }
                }
                StoreChange::Deleted((namespace, name), slice) => {
                    if let Some(service) = slice.service.clone() {
                        self.remove_slice(&ServiceKey::new(namespace, service), &name);
                    }
                }
                StoreChange::Synced => self.dirty_scope = ReconcileScope::All,
            }
        }
    }

    fn remove_slice(&mut self, key: &ServiceKey, slice: &SmolStr) {
        if let Some(slices) = self.endpoints.get_mut(key) {
            slices.remove(slice);
            if slices.is_empty() {
                self.endpoints.remove(key);
            }
        }
        self.refresh_endpoints(key);
    }

    fn refresh_endpoints(&mut self, key: &ServiceKey) {
        if let Some(cached) = self.managed.get(key).cloned() {
            self.changed_services.insert(key.clone());
            let service = self.with_endpoints(key, cached);
            self.dirty_scope.add(self.managed.insert(key.clone(), service));
        }
    }

    fn with_endpoints(&self, key: &ServiceKey, service: ManagedService) -> ManagedService {
        let has_endpoints = self.endpoints(key).any(|slice| slice.has_usable);
        let is_nodeless = |slice: &endpoint_slice::SliceEndpoints| slice.ready.is_empty() && slice.serving.is_empty();
        ManagedService {
            endpoint_nodes: self.endpoint_nodes(key).into_iter().collect(),
            has_endpoints,
            are_endpoints_nodeless: has_endpoints && self.endpoints(key).all(is_nodeless),
            ..service
        }
    }

    /// Nodes with a ready endpoint. Where there is none at all, those with one that still serves while it terminates: like
    /// kube-proxy (KEP-1669), but for all nodes, so that traffic has moved elsewhere before the endpoint ends.
    fn endpoint_nodes(&self, key: &ServiceKey) -> BTreeSet<SmolStr> {
        let slices = || self.endpoints.get(key).into_iter().flat_map(BTreeMap::values);
        let node_name = |id: &endpoint_slice::NodeId| self.node_names.get(id).cloned();

        if slices().all(|slice| slice.usable.ready.is_empty()) {
            let serving = slices().flat_map(|slice| &slice.usable.serving);
            return serving.filter_map(node_name).collect();
        }
        slices()
            .flat_map(|slice| &slice.usable.ready)
            .filter_map(node_name)
            .collect()
    }
}

/// Whether a Service has addresses that the allocator has neither recorded nor refused. The annotation, which its
/// author may write, counts only for addresses in a pool: the allocator records or refuses those, but maybe never those
/// of another controller.
fn parse_unrecorded(service: &Service) -> Unrecorded {
    let ingress = ingress(service);
    let is_marked = annotation(service, annotations::ALLOCATED_BY) == Some(annotations::BRAND);
    let is_decided = !is_load_balancer(service)
        || is_of_another_class(service)
        || ingress.is_empty()
        || record::condition(service, record::GRANTED).is_some();

    if is_decided || !is_marked {
        return Unrecorded::No;
    }

    match record::condition(service, record::ALLOCATED) {
        Some(allocated) if allocated.status == "False" => Unrecorded::No,
        Some(_) => Unrecorded::Yes,
        None => Unrecorded::IfInPool(ingress.into()),
    }
}

/// Parses a Service for the planner; `None` if it has no managed addresses.
fn parse_service(service: &Service, namespace: &str) -> Option<ManagedService> {
    if !is_load_balancer(service) || class::is_left_alone(service, namespace) {
        return None;
    }
    let granted = Granted::read(service)?;
    // Another controller that overwrote the status announces its addresses itself. The allocator refills an emptied status.
    let ingress_ips = ingress(service);
    let mut vips: Vec<IpAddr> = granted.addresses.iter().map(|(ip, _)| *ip).collect();
    vips.retain(|ip| ingress_ips.is_empty() || ingress_ips.contains(ip));

    let affinity = annotation(service, annotations::NODE_AFFINITY);
    (!vips.is_empty()).then(|| ManagedService {
        vips: vips.into(),
        groups: granted.groups().into_iter().map(SmolStr::from).collect(),
        pool_type: Some(granted.announce).filter(|announce| *announce != Announce::Auto),
        is_traffic_local: is_traffic_local(service),
        prefers_endpoint_nodes: affinity == Some("service-endpoints"),
        preferred_labels: affinity.map(annotations::node_labels).unwrap_or_default().into(),
        node_selectors: NodeSelectors::read(service).by_address(&granted).into(),
        needs_endpoints: annotation(service, annotations::ANNOUNCE_WITHOUT_ENDPOINTS) == Some("false"),
        has_endpoints: false,
        are_endpoints_nodeless: false,
        endpoint_nodes: Box::default(),
        cluster_ips: {
            let ips = service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten());
            ips.filter_map(|ip| ip.parse().ok()).collect()
        },
        owners: record::Announced::owners(service)
            .into_iter()
            .map(|(ip, (node, _))| (ip, node.into()))
            .collect(),
        ports: parse_ports(service),
        is_sticky: service.spec.as_ref().and_then(|spec| spec.session_affinity.as_deref()) == Some("ClientIP"),
        has_other_proxy: service
            .labels()
            .contains_key("service.kubernetes.io/service-proxy-name"),
        is_restricted: service
            .spec
            .as_ref()
            .and_then(|spec| spec.load_balancer_source_ranges.as_ref())
            .is_some_and(|ranges| !ranges.is_empty()),
    })
}

/// A Service's ports, as their slices name them.
fn parse_ports(service: &Service) -> Box<[endpoint_slice::NamedPort]> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let parsed = ports.filter_map(|port| {
        Some(endpoint_slice::NamedPort {
            name: port.name.as_deref().unwrap_or_default().into(),
            protocol: endpoint_slice::protocol_number(port.protocol.as_deref())?,
            port: port.port.try_into().ok()?,
        })
    });
    parsed.collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;
    use serde_json::json;

    use super::*;

    /// A Service with the record of two addresses, of which one is announced already.
    fn service(type_: &str, policy: &str) -> Service {
        serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": "web"},
            "spec": {"type": type_, "externalTrafficPolicy": policy},
            "status": {
                "loadBalancer": {"ingress": [{"ip": "10.0.0.1"}, {"hostname": "x"}, {"ip": "fd00::1"}]},
                "conditions": [
                    condition(record::GRANTED, "True", "10.0.0.1 from a, fd00::1 from b"),
                    condition(record::ANNOUNCED, "True", "10.0.0.1 by m (eth0); fd00::1 routed"),
                ],
            },
        }))
        .unwrap()
    }

    fn condition(type_: &str, status: &str, message: &str) -> serde_json::Value {
        json!({"type": type_, "status": status, "reason": "Remote", "message": message,
            "lastTransitionTime": "2026-01-01T00:00:00Z"})
    }

    #[test]
    fn only_recorded_load_balancers_are_managed() {
        let parsed = parse_service(&service("LoadBalancer", "Local"), "purelb").unwrap();
        assert_eq!(
            (parsed.vips.len(), parsed.groups.len(), parsed.is_traffic_local),
            (2, 2, true)
        );
        assert_eq!(parsed.pool_type, Some(Announce::Remote));
        assert_eq!(*parsed.owners, [(ip("10.0.0.1"), "m".into())]);
        assert_eq!(parse_service(&service("ClusterIP", "Cluster"), "purelb"), None);

        for (name, class) in [("ours", Some("purelb.io/purelb")), ("another", Some("example.org/lb"))] {
            let mut service = service("LoadBalancer", "Cluster");
            service.spec.as_mut().unwrap().load_balancer_class = class.map(ToOwned::to_owned);
            assert_eq!(parse_service(&service, "purelb").is_some(), name == "ours", "{name}");
        }

        let mut with_class = service("LoadBalancer", "Cluster");
        with_class.spec.as_mut().unwrap().load_balancer_class = Some("example.org/lb".into());
        let served = class::condition(&with_class, "purelb", Timestamp::UNIX_EPOCH);
        with_class
            .status
            .as_mut()
            .unwrap()
            .conditions
            .as_mut()
            .unwrap()
            .extend(served);
        let is_managed = ["purelb", "second"].map(|namespace| parse_service(&with_class, namespace).is_some());
        assert_eq!(is_managed, [true, false], "the allocator serves its class");
    }

    #[test]
    fn owners_and_endpoints_are_found_in_any_order() {
        let mut service = service("LoadBalancer", "Cluster");
        let conditions = service.status.as_mut().unwrap().conditions.as_mut().unwrap();
        conditions[1].message = "fd00::1 by b (eth0); 10.0.0.1 by a (eth0)".into();
        let parsed = parse_service(&service, "purelb").unwrap();
        let announcers = ["10.0.0.1", "fd00::1", "10.0.0.2"].map(|vip| parsed.recorded_owner(ip(vip)));
        assert_eq!(announcers, [Some("a"), Some("b"), None]);

        let mut cache = cache_with_nodes(&["w1", "w2", "w3"]);
        for (name, node) in [("a", "w3"), ("b", "w1")] {
            cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice(
                name,
                "web",
                &json!({}),
                node,
            ))));
        }
        let parsed = cache.managed_services().iter().next().unwrap().1;
        assert_eq!(
            ["w1", "w2", "w3"].map(|node| parsed.has_endpoint_on(node)),
            [true, false, true]
        );
    }

    #[test]
    fn vips_come_from_record_not_annotations() {
        let vips_of = |status: serde_json::Value| {
            let service = json!({
                "metadata": {"namespace": "default", "name": "web", "annotations": {
                    "purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": "a", "purelb.io/pool-type": "local",
                    "purelb.io/announcing-IPv4": "m,eth0,10.0.0.1"}},
                "spec": {"type": "LoadBalancer"},
                "status": status,
            });
            let parsed = super::parse_service(&serde_json::from_value(service).unwrap(), "purelb");
            parsed.map_or_else(Vec::new, |read| read.vips.into())
        };

        let ingress = json!({"ingress": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]});
        let granted = |status| json!([condition(record::GRANTED, status, "10.0.0.2 from a, 10.0.0.3 from a")]);
        for (name, status, expected) in [
            ("no record", json!({"loadBalancer": ingress}), vec![]),
            (
                "a record that ended",
                json!({"loadBalancer": ingress, "conditions": granted("False")}),
                vec![],
            ),
            (
                "what both have",
                json!({"loadBalancer": ingress, "conditions": granted("True")}),
                vec!["10.0.0.2"],
            ),
            (
                "a status that was emptied",
                json!({"conditions": granted("True")}),
                vec!["10.0.0.2", "10.0.0.3"],
            ),
        ] {
            let expected: Vec<IpAddr> = expected.into_iter().map(ip).collect();
            assert_eq!(vips_of(status), expected, "{name}");
        }
    }

    #[test]
    fn legacy_addresses_are_pending_until_recorded() {
        let is_unrecorded = |allocated_by: &str, ingress: serde_json::Value, conditions: serde_json::Value| {
            let mut cache = ApiCache::default();
            let pool = json!({"pool": "10.0.0.0/24", "subnet": "10.0.0.0/24"});
            let group = json!({"metadata": {"namespace": "purelb", "name": "a"}, "spec": {"local": {"v4pool": pool}}});
            cache.apply_event(WatchEvent::Group(watcher::Event::Apply(
                serde_json::from_value(group).unwrap(),
            )));

            let service = json!({
                "metadata": {"namespace": "default", "name": "web", "annotations": {"purelb.io/allocated-by": allocated_by}},
                "spec": {"type": "LoadBalancer"},
                "status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions},
            });
            cache.apply_event(WatchEvent::Service(watcher::Event::Apply(
                serde_json::from_value(service).unwrap(),
            )));
            cache.unrecorded_count() == 1
        };

        let one_address = json!([{"ip": "10.0.0.1"}]);
        let conditions_with = |type_, status| json!([condition(type_, status, "10.0.0.1 from a")]);
        for (name, allocated_by, ingress, conditions, expected) in [
            ("PureLB's", "PureLB", &one_address, json!([]), true),
            (
                "an earlier release's",
                "PureLB",
                &one_address,
                conditions_with(record::ALLOCATED, "True"),
                true,
            ),
            (
                "recorded",
                "PureLB",
                &one_address,
                conditions_with(record::GRANTED, "True"),
                false,
            ),
            (
                "refused",
                "PureLB",
                &one_address,
                conditions_with(record::ALLOCATED, "False"),
                false,
            ),
            ("without an address", "PureLB", &json!([]), json!([]), false),
            ("another controller's", "", &one_address, json!([]), false),
            (
                "another controller's, and forged",
                "PureLB",
                &json!([{"ip": "10.7.0.1"}]),
                json!([]),
                false,
            ),
            (
                "of a pool that is gone",
                "PureLB",
                &json!([{"ip": "10.7.0.1"}]),
                conditions_with(record::ALLOCATED, "True"),
                true,
            ),
        ] {
            assert_eq!(
                is_unrecorded(allocated_by, ingress.clone(), conditions),
                expected,
                "{name}"
            );
        }
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn apply_node(cache: &mut ApiCache, node: serde_json::Value) {
        cache.apply_event(WatchEvent::Node(watcher::Event::Apply(
            serde_json::from_value(node).unwrap(),
        )));
    }

    #[test]
    fn label_or_taint_excludes_node_cordon_does_not() {
        let mut cache = ApiCache::default();
        for (name, labels, spec, expected) in [
            ("plain", json!({"a": "b"}), json!({}), false),
            ("labelled", json!({node::EXCLUDE_LABEL: ""}), json!({}), true),
            ("labelled false", json!({node::EXCLUDE_LABEL: "false"}), json!({}), true),
            (
                "cordoned",
                json!({}),
                json!({"unschedulable": true, "taints": [{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]}),
                false,
            ),
            (
                "scaled down",
                json!({}),
                json!({"taints": [{"key": node::TO_BE_DELETED_TAINT, "effect": "NoSchedule"}]}),
                true,
            ),
        ] {
            apply_node(
                &mut cache,
                json!({"metadata": {"name": name, "labels": labels}, "spec": spec}),
            );
            assert_eq!(cache.is_excluded(name), expected, "{name}");
        }
        assert!(!cache.is_excluded("unknown"));
    }

    #[test]
    fn ignore_exclude_label_does_not_cover_taint() {
        let mut cache = ApiCache::default();
        let taints = json!([{"key": node::TO_BE_DELETED_TAINT, "effect": "NoSchedule"}]);
        for (name, rack, taints) in [("m1", "1", json!([])), ("m2", "2", json!([])), ("m3", "1", taints)] {
            let labels = json!({node::EXCLUDE_LABEL: "", "rack": rack});
            let node = json!({"metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}});
            apply_node(&mut cache, node);
        }

        let excluded = |cache: &ApiCache| ["m1", "m2", "m3"].map(|node| cache.is_excluded(node));
        assert_eq!(excluded(&cache), [true; 3]);

        let mut apply_agent = |name: &str, spec: serde_json::Value| {
            let agent = json!({"metadata": {"namespace": "purelb", "name": name}, "spec": spec});
            cache.apply_event(WatchEvent::Agent(watcher::Event::Apply(
                serde_json::from_value(agent).unwrap(),
            )));
            (excluded(&cache), cache.take_dirty_scope())
        };

        let (flags, scope) = apply_agent("default", json!({"local": {}, "ignoreExcludeLabel": true}));
        assert_eq!((flags, scope), ([false, false, true], ReconcileScope::All));
        let rack = json!({"local": {}, "nodeSelector": {"matchLabels": {"rack": "2"}}});
        assert_eq!(apply_agent("rack", rack).0, [false, true, true]);
        assert_eq!(apply_agent("default", json!({"local": {}})).0, [true; 3]);
    }

    #[test]
    fn local_labels_follow_local_node() {
        let mut cache = ApiCache::new("w11", "purelb");
        let node = |name: &str, label: &str| json!({"metadata": {"name": name, "labels": {"rack": label}}});
        apply_node(&mut cache, node("m", "1"));
        assert!(cache.local_labels().is_empty());

        apply_node(&mut cache, node("w11", "2"));
        assert_eq!(cache.local_labels()["rack"], "2");
        apply_node(&mut cache, node("w11", "3"));
        assert_eq!(cache.local_labels()["rack"], "3");

        let deleted = serde_json::from_value(node("w11", "3")).unwrap();
        cache.apply_event(WatchEvent::Node(watcher::Event::Delete(deleted)));
        assert!(cache.local_labels().is_empty());
    }

    fn slice(name: &str, service: &str, conditions: &serde_json::Value, node: &str) -> endpoint_slice::WireSlice {
        serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": name, "labels": {"kubernetes.io/service-name": service}},
            "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.244.0.1"], "conditions": conditions, "nodeName": node}],
        }))
        .unwrap()
    }

    /// A Service `web` that is announced, and these nodes.
    fn cache_with_nodes(nodes: &[&str]) -> ApiCache {
        let mut cache = ApiCache::default();
        for name in nodes {
            apply_node(&mut cache, json!({"metadata": {"name": name}}));
        }
        let service = crds::SlimService(service("LoadBalancer", "Local"));
        cache.apply_event(WatchEvent::Service(watcher::Event::Apply(service)));
        cache
    }

    fn endpoint_nodes(cache: &ApiCache) -> Vec<&str> {
        let service = cache.managed_services().iter().next().unwrap().1;
        service.endpoint_nodes.iter().map(SmolStr::as_str).collect()
    }

    #[test]
    fn terminating_endpoints_count_if_none_ready() {
        let nodes = [
            "unknown-is-ready",
            "serving",
            "unknown-is-serving",
            "unready",
            "starting",
            "done",
        ];
        let mut cache = cache_with_nodes(&nodes);

        let ready = || slice("a", "web", &json!({}), "unknown-is-ready");
        let mut apply = |slice| cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice)));
        apply(ready());
        let terminating = json!({"ready": false, "serving": true, "terminating": true});
        apply(slice("b", "web", &terminating, "serving"));
        apply(slice(
            "c",
            "web",
            &json!({"ready": false, "terminating": true}),
            "unknown-is-serving",
        ));
        apply(slice("d", "web", &json!({"ready": false}), "unready"));
        apply(slice("e", "web", &json!({"ready": false, "serving": true}), "starting"));
        apply(slice(
            "f",
            "web",
            &json!({"ready": false, "serving": false, "terminating": true}),
            "done",
        ));

        assert_eq!(endpoint_nodes(&cache), ["unknown-is-ready"]);
        cache.apply_event(WatchEvent::Slice(watcher::Event::Delete(ready())));
        assert_eq!(endpoint_nodes(&cache), ["serving", "unknown-is-serving"]);
    }

    #[test]
    fn node_address_is_reserved_unless_vip() {
        // 10.0.0.1 is announced by m, as the record of the Service says.
        let mut cache = cache_with_nodes(&[]);
        let listing = |name: &str, ips: &[String]| {
            let addresses = ips.iter().map(|ip| json!({"type": "InternalIP", "address": ip}));
            json!({"metadata": {"name": name}, "status": {"addresses": addresses.collect::<Vec<_>>()}})
        };
        let both = ["10.9.0.1".to_owned(), "10.0.0.1".to_owned()];

        apply_node(&mut cache, listing("m", &both));
        assert_eq!(
            cache.reserved_addresses(),
            BTreeMap::from([(ip("10.9.0.1"), AddressUser::Node)])
        );

        // API servers behind the Service, and one that has its address to itself.
        let api = json!({"metadata": {"namespace": "default", "name": "kubernetes"},
            "endpoints": [{"addresses": ["10.0.0.1"]}, {"addresses": ["10.9.0.2"]}]});
        cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(
            serde_json::from_value(api).unwrap(),
        )));
        assert_eq!(cache.reserved_addresses().get(&ip("10.0.0.1")), None);
        assert_eq!(cache.reserved_addresses()[&ip("10.9.0.2")], AddressUser::ApiServer);

        // The node that announced it before still lists it.
        apply_node(&mut cache, listing("former", &both[1..]));
        assert_eq!(cache.reserved_addresses().get(&ip("10.0.0.1")), None);

        // A kubelet that was taken over lists a whole pool.
        let pool: Vec<String> = (1..=100).map(|host| format!("10.7.0.{host}")).collect();
        apply_node(&mut cache, listing("evil", &pool));
        let pool_addresses = cache
            .reserved_addresses()
            .into_keys()
            .filter(|ip| pool.contains(&ip.to_string()));
        assert_eq!(pool_addresses.count(), MAX_RESERVED_PER_NODE);
    }

    #[test]
    fn relabeled_slice_leaves_old_service() {
        let has_endpoints = |cache: &ApiCache| cache.managed_services().iter().next().unwrap().1.has_endpoints;
        for (name, after) in [
            ("another Service", json!({"kubernetes.io/service-name": "other"})),
            ("none", json!({})),
        ] {
            let mut cache = cache_with_nodes(&["m"]);
            let mut apply = |slice| cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice)));
            apply(slice("a", "web", &json!({}), "m"));
            let relabeled = json!({"metadata": {"namespace": "default", "name": "a", "labels": after},
                "endpoints": [{"nodeName": "m"}]});
            apply(serde_json::from_value(relabeled).unwrap());

            assert!(!has_endpoints(&cache), "{name}");
            assert_eq!(endpoint_nodes(&cache), [""; 0], "{name}");

            let mut apply = |slice| cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice)));
            apply(slice("a", "web", &json!({}), "m"));
            assert!(has_endpoints(&cache), "{name}, and back");
        }
    }

    #[test]
    fn endpoints_are_nodeless_if_none_names_a_node() {
        let is_nodeless = |cache: &ApiCache| cache.managed_services().iter().next().unwrap().1.are_endpoints_nodeless;
        let mut cache = cache_with_nodes(&["m"]);
        assert!(!is_nodeless(&cache));

        let gateway = json!({"metadata": {"namespace": "default", "name": "a", "labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": [{"addresses": ["192.192.192.192"]}]});
        cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(
            serde_json::from_value(gateway).unwrap(),
        )));
        assert!(is_nodeless(&cache));

        cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice(
            "b",
            "web",
            &json!({}),
            "deleted",
        ))));
        assert!(!is_nodeless(&cache));
    }

    #[test]
    fn endpoints_count_only_on_existing_nodes() {
        let mut cache = cache_with_nodes(&["m"]);
        cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice(
            "a",
            "web",
            &json!({}),
            "w11",
        ))));
        assert_eq!(endpoint_nodes(&cache), [""; 0]);
        assert!(cache.managed_services().iter().next().unwrap().1.has_endpoints);

        apply_node(&mut cache, json!({"metadata": {"name": "w11"}}));
        assert_eq!(endpoint_nodes(&cache), ["w11"]);

        let deleted = serde_json::from_value(json!({"metadata": {"name": "w11"}})).unwrap();
        cache.apply_event(WatchEvent::Node(watcher::Event::Delete(deleted)));
        assert_eq!(endpoint_nodes(&cache), [""; 0]);
    }

    #[test]
    fn events_dirty_only_dependent_vips() {
        let mut cache = cache_with_nodes(&["m"]);
        let vips = ReconcileScope::Vips(BTreeSet::from([ip("10.0.0.1"), ip("fd00::1")]));
        assert_eq!(cache.take_dirty_scope(), ReconcileScope::All, "a node came");

        let with_label = |label: &str, version: &str| json!({"metadata": {"name": "m", "resourceVersion": version, "labels": {label: ""}}});
        let web = |policy| {
            let mut web = service("LoadBalancer", policy);
            web.metadata.resource_version = Some("7".into());
            watcher::Event::Apply(crds::SlimService(web))
        };
        let slice = |version: &str, node: &str| {
            let mut slice = serde_json::to_value(json!({
                "metadata": {"namespace": "default", "name": "a", "labels": {"kubernetes.io/service-name": "web"}},
                "endpoints": [{"nodeName": node}]}))
            .unwrap();
            slice["metadata"]["resourceVersion"] = version.into();
            WatchEvent::Slice(watcher::Event::Apply(serde_json::from_value(slice).unwrap()))
        };
        let node = |node| WatchEvent::Node(watcher::Event::Apply(serde_json::from_value(node).unwrap()));
        let group = |version: &str, pool: &str, used: u32| {
            let group = json!({"metadata": {"namespace": "purelb", "name": "a", "resourceVersion": version},
                "spec": {"remote": {"v4pool": {"pool": pool, "subnet": pool}}}, "status": {"allocatedIPv4": used}});
            WatchEvent::Group(watcher::Event::Apply(serde_json::from_value(group).unwrap()))
        };
        let agent = |version: &str, interface: &str, nodes: u32| {
            let agent = json!({"metadata": {"namespace": "purelb", "name": "a", "resourceVersion": version},
                "spec": {"local": {"localInterface": interface}}, "status": {"nodes": nodes}});
            WatchEvent::Agent(watcher::Event::Apply(serde_json::from_value(agent).unwrap()))
        };

        for (name, watch_event, expected) in vec![
            ("an LBNodeAgent", agent("1", "default", 0), ReconcileScope::All),
            (
                "an LBNodeAgent's status",
                agent("2", "default", 1),
                ReconcileScope::default(),
            ),
            ("another interface", agent("3", "eth1", 1), ReconcileScope::All),
            ("a group", group("1", "10.9.0.0/24", 0), ReconcileScope::All),
            (
                "a group's status",
                group("2", "10.9.0.0/24", 1),
                ReconcileScope::default(),
            ),
            ("another range", group("3", "10.9.0.0/25", 1), ReconcileScope::All),
            (
                "the same Service",
                WatchEvent::Service(web("Local")),
                ReconcileScope::default(),
            ),
            ("another policy", WatchEvent::Service(web("Cluster")), vips.clone()),
            ("an endpoint", slice("1", "m"), vips.clone()),
            ("the same endpoint", slice("2", "m"), ReconcileScope::default()),
            (
                "a node's heartbeat",
                node(with_label("rack", "2")),
                ReconcileScope::default(),
            ),
            (
                "a node that is excluded",
                node(with_label(node::EXCLUDE_LABEL, "3")),
                ReconcileScope::All,
            ),
            (
                "a node that comes",
                node(json!({"metadata": {"name": "w11"}})),
                ReconcileScope::All,
            ),
        ] {
            cache.apply_event(watch_event);
            assert_eq!(cache.take_dirty_scope(), expected, "{name}");
            assert!(cache.take_dirty_scope().is_empty(), "{name}");
        }

        let deleted = crds::SlimService(service("LoadBalancer", "Cluster"));
        cache.apply_event(WatchEvent::Service(watcher::Event::Delete(deleted)));
        assert_eq!(cache.take_dirty_scope(), vips);
    }

    #[test]
    fn service_with_changed_type_is_removed() {
        let mut cache = cache_with_nodes(&["m"]);
        let deleted = crds::SlimService(service("ClusterIP", "Local"));
        cache.apply_event(WatchEvent::Service(watcher::Event::Delete(deleted)));
        assert!(cache.managed_services().iter().next().is_none());
        assert_eq!(cache.take_removed().services, [ServiceKey::new("default", "web")]);
    }

    #[test]
    fn recreated_service_counts_as_removed() {
        for has_address in [true, false] {
            let mut cache = cache_with_nodes(&["m"]);
            assert!(cache.take_removed().services.is_empty());

            let mut another = service("LoadBalancer", "Cluster");
            another.metadata.uid = Some("another".into());
            if !has_address {
                another.status = None;
            }

            cache.apply_event(WatchEvent::Service(watcher::Event::Apply(crds::SlimService(another))));
            assert_eq!(
                cache.take_removed().services,
                [ServiceKey::new("default", "web")],
                "{has_address}"
            );
            assert_eq!(cache.managed_services().iter().next().is_some(), has_address);
            assert!(!cache.take_dirty_scope().is_empty());
        }
    }
}
