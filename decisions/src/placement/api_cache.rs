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
use crds::{Announce, LBNodeAgent, ServiceGroup, ServiceKey, annotations, class, conflict};
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use kube::runtime::watcher;
use kube::{Resource, ResourceExt};
use smol_str::SmolStr;

use self::node::{CachedNode, SlimNode};
use crate::allocation::group_validation::{GroupValidity, validate_groups};
use crate::lists::parse_valid;
use crate::placement::config;
use crate::placement::endpoint_slice::{
    CachedSlice, NamedPort, NodeNameHash, SliceEndpoints, SlimEndpointSlice, is_api_server_slice, protocol_number,
};
use crate::placement::plan::{self, GroupIndex, ManagedService, ReservedBy, ServiceIndex};
use crate::placement::reconcile_scope::ReconcileScope;

/// A watch event of one of the kinds that an agent caches.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per watch event")]
pub enum WatchEvent {
    Service(watcher::Event<crds::SlimService>),
    /// A ServiceGroup of the install namespace.
    Group(watcher::Event<ServiceGroup>),
    /// An LBNodeAgent of the install namespace.
    Agent(watcher::Event<LBNodeAgent>),
    Node(watcher::Event<SlimNode>),
    Slice(watcher::Event<SlimEndpointSlice>),
}

/// Addresses of the peers by node name.
pub type PeerAddresses = BTreeMap<String, Vec<IpAddr>>;

/// Label selector of the EndpointSlices that matter: no load balancer is headless. kube-proxy leaves out the same.
pub const SLICE_LABEL_SELECTOR: &str = "!service.kubernetes.io/headless";

/// The label of Services that another program than kube-proxy handles.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";

/// How many addresses of a Node are reserved. The allocator has the same limit.
const MAX_RESERVED_PER_NODE: usize = 8;

/// Stored fields of a Service besides its request: there are many, and each node's agent keeps all.
#[derive(Clone, Debug)]
struct CachedService {
    version: u64,
    uid_hash: u64,
    uid: Option<Arc<str>>,
    pending_adoption: PendingAdoption,
}

/// Whether a Service has addresses that the allocator has neither recorded nor refused.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PendingAdoption {
    No,
    Yes,
    /// Yes, if all of these are in a pool.
    IfInPool(Box<[IpAddr]>),
}

impl From<crds::SlimService> for CachedService {
    fn from(crds::SlimService(service): crds::SlimService) -> Self {
        Self {
            version: crds::store::resource_version(&service),
            uid_hash: crds::store::uid_hash(&service),
            pending_adoption: pending_adoption(&service),
            uid: service.metadata.uid.map(Into::into),
        }
    }
}

impl StoredObject<crds::SlimService> for CachedService {
    fn resource_version(&self) -> u64 {
        self.version
    }

    fn uid_hash(&self) -> Option<u64> {
        Some(self.uid_hash)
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
    nodes: Store<SlimNode, Arc<CachedNode>>,
    slices: Store<SlimEndpointSlice, Arc<CachedSlice>>,
    managed: ServiceIndex,
    /// See [`Self::is_new_vip`].
    new_vips: BTreeSet<IpAddr>,
    valid_groups: GroupIndex,
    /// This node's labels.
    local_labels: BTreeMap<String, String>,
    /// The nodes that exist, as slices name them.
    node_names: BTreeMap<NodeNameHash, SmolStr>,
    /// Slices with usable endpoints, by Service and name.
    endpoints: BTreeMap<ServiceKey, BTreeMap<SmolStr, Arc<CachedSlice>>>,
    /// Pending changes for [`Self::take_removed`].
    removed: RemovedObjects,
    /// Pending changes for [`Self::take_dirty_scope`].
    dirty_scope: ReconcileScope,
    /// Pending changes for [`Self::take_changed_services`].
    changed_services: BTreeSet<ServiceKey>,
    /// See [`Self::have_pods_moved`].
    vips_with_moved_pods: BTreeSet<IpAddr>,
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
        store
            .objects()
            .iter()
            .map(|(key, object)| (key.clone(), object.meta().uid.clone(), spec(object).clone()))
            .collect()
    };
    let before = specs(store);
    let changes = store.apply_event(event);
    before != specs(store) || changes.iter().any(|change| matches!(change, StoreChange::Synced))
}

/// The object that an event adds or updates.
const fn applied_object<K>(event: &watcher::Event<K>) -> Option<&K> {
    match event {
        watcher::Event::Apply(object) | watcher::Event::InitApply(object) => Some(object),
        _ => None,
    }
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
    pub const fn is_synced(&self) -> bool {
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
    pub fn pending_adoption_count(&self) -> usize {
        let services = self.services.objects().values();
        let pools: Vec<_> = self.valid_groups.values().flat_map(Group::pools).collect();
        let is_pooled = |ip: IpAddr| pools.iter().any(|pool| pool.range.contains(ip));
        let is_pending = |cached: &&CachedService| match &cached.pending_adoption {
            PendingAdoption::No => false,
            PendingAdoption::Yes => true,
            PendingAdoption::IfInPool(ips) => ips.iter().all(|ip| is_pooled(*ip)),
        };
        services.filter(is_pending).count()
    }

    /// The valid ServiceGroups.
    pub const fn groups(&self) -> &GroupIndex {
        &self.valid_groups
    }

    /// A Service as the object of events.
    pub fn service_reference(&self, key: &ServiceKey) -> Option<ObjectReference> {
        let cached = self.services.get(&(key.namespace.clone(), key.name.clone()))?;
        Some(ObjectReference {
            namespace: Some(key.namespace.to_string()),
            name: Some(key.name.to_string()),
            uid: cached.uid.as_deref().map(ToOwned::to_owned),
            ..Service::default().object_ref(&())
        })
    }

    /// The uid of the Service that has this name now.
    pub fn service_uid(&self, key: &ServiceKey) -> Option<Arc<str>> {
        let cached = self.services.get(&(key.namespace.clone(), key.name.clone()))?;
        cached.uid.clone()
    }

    /// Addresses that no Service may have: those of nodes and of the API server.
    ///
    /// A kubelet without `--node-ip` may list an address of a Service, so these do not count. Only the allocator knows
    /// which of the two had an address first. If the Node had, the allocator takes the address from the Service.
    pub fn reserved_addresses(&self) -> BTreeMap<IpAddr, ReservedBy> {
        let listed = self.listed_node_addresses().map(|(_, ip)| (ip, ReservedBy::Node));
        let listed = listed.filter(|(ip, _)| !self.managed.has_vip(*ip));
        let api_servers = self.api_server_addresses().map(|ip| (ip, ReservedBy::ApiServer));
        listed.chain(api_servers).collect()
    }

    /// The first few addresses that each Node lists. The limit protects against a compromised kubelet.
    pub fn listed_node_addresses(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        self.nodes()
            .flat_map(|(name, node)| node.addresses().take(MAX_RESERVED_PER_NODE).map(move |ip| (name, ip)))
    }

    /// The addresses of the API servers, but for those of Services in front of them.
    pub fn api_server_addresses(&self) -> impl Iterator<Item = IpAddr> {
        // Only API servers write this slice.
        let slice = self.slices.get(&("default".into(), "kubernetes".into()));
        slice
            .into_iter()
            .flat_map(|slice| slice.endpoints.addresses.iter())
            .copied()
            .filter(|ip| !self.is_announced(*ip))
    }

    /// Whether the record of a Service says that a node of the cluster announces an address.
    pub fn is_announced(&self, ip: IpAddr) -> bool {
        self.managed
            .services_with_vip(ip)
            .any(|(_, service)| service.recorded_owner(ip).is_some_and(|node| self.node(node).is_some()))
    }

    /// Whether a Service got this local address after the first listing, and has not reported it as announced since.
    pub fn is_new_vip(&self, ip: IpAddr) -> bool {
        self.new_vips.contains(&ip)
    }

    /// Whether a Service with this address reports a foreign host.
    pub fn has_conflict(&self, ip: IpAddr) -> bool {
        self.managed
            .services_with_vip(ip)
            .any(|(_, service)| service.has_conflict)
    }

    pub fn agents(&self) -> impl Iterator<Item = &LBNodeAgent> {
        self.agents.objects().values().map(AsRef::as_ref)
    }

    pub const fn local_labels(&self) -> &BTreeMap<String, String> {
        &self.local_labels
    }

    pub fn node(&self, name: &str) -> Option<&CachedNode> {
        self.nodes.get(&(SmolStr::default(), name.into())).map(AsRef::as_ref)
    }

    /// All Nodes, by name.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &CachedNode)> {
        self.nodes
            .objects()
            .iter()
            .map(|((_, name), node)| (name.as_str(), node.as_ref()))
    }

    /// Whether a node is to carry no load balancer's traffic. The LBNodeAgent that applies to it may have it ignore the
    /// label.
    pub fn is_excluded(&self, node: &str) -> bool {
        let ignores_label = |node: &CachedNode| {
            let (agent, _) = config::select_agent_by(self.agents(), |selector| node.labels.match_selector(selector));
            agent.is_some_and(|agent| agent.spec.ignore_exclude_label == Some(true))
        };
        self.node(node)
            .is_some_and(|node| node.is_to_be_deleted || (node.has_exclude_label && !ignores_label(node)))
    }

    /// A node's InternalIPs.
    pub fn internal_ips(&self, node: &str) -> Vec<IpAddr> {
        self.node(node).map_or_else(Vec::new, |node| node.internal_ips.to_vec())
    }

    /// The other nodes and their InternalIPs.
    pub fn peer_addresses(&self) -> PeerAddresses {
        let others = self.nodes().filter(|(name, _)| *name != self.local_node);
        let peers = others.map(|(name, node)| (name.to_owned(), node.internal_ips.to_vec()));
        peers.collect()
    }

    /// All addresses of all Nodes, by name; `None` before they were read.
    pub fn node_addresses(&self) -> Option<PeerAddresses> {
        let nodes = self.nodes();
        let nodes = nodes.map(|(name, node)| (name.to_owned(), node.addresses().collect()));
        self.nodes.is_synced().then(|| nodes.collect())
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

    /// Resets [`Self::have_pods_moved`], except for the VIPs whose election is still pending.
    pub fn forget_moved_pods(&mut self, pending: impl Iterator<Item = IpAddr>) {
        if !self.vips_with_moved_pods.is_empty() {
            self.vips_with_moved_pods = pending.filter(|vip| self.have_pods_moved(*vip)).collect();
        }
    }

    /// Whether a VIP follows Pods whose nodes have changed since its last election.
    pub fn have_pods_moved(&self, vip: IpAddr) -> bool {
        self.vips_with_moved_pods.contains(&vip)
    }

    /// Where the endpoints of a Service are, slice by slice.
    pub fn endpoints(&self, key: &ServiceKey) -> impl Iterator<Item = &SliceEndpoints> {
        self.endpoints
            .get(key)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(|slice| &slice.endpoints)
    }

    pub fn apply_event(&mut self, watch_event: WatchEvent) {
        match watch_event {
            WatchEvent::Service(event) => self.apply_service_event(event),
            WatchEvent::Group(event) => {
                if apply_and_compare_specs(&mut self.groups, event, |group| &group.spec) {
                    self.valid_groups.rejected = self.find_rejected_groups();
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

    fn find_rejected_groups(&self) -> BTreeSet<String> {
        validate_groups(self.groups.objects(), &self.namespace, |_| None)
            .into_iter()
            .filter(|(_, validity)| matches!(validity, GroupValidity::Overlaps { .. }))
            .map(|((_, name), _)| name.to_string())
            .collect()
    }

    /// Reads the groups, and which nodes each of them selects. Returns whether another node may be elected for a VIP.
    fn rebuild_groups(&mut self) -> bool {
        let groups = self
            .groups
            .objects()
            .values()
            .filter_map(|group| Some((group.name_any(), group.spec.parse().ok()?)));
        let labels = self.nodes().map(|(name, node)| (name.to_owned(), node.labels.clone()));
        let mut groups = GroupIndex::new(groups.collect(), labels.collect());
        groups.rejected = std::mem::take(&mut self.valid_groups.rejected);

        let uses_labels = |service: &ManagedService| {
            !service.preferred_labels.is_empty()
                || service
                    .node_selectors
                    .iter()
                    .any(|(ip, _)| plan::is_ungrouped(&groups, service, *ip))
        };
        let is_changed = self.managed.iter().any(|(_, service)| uses_labels(service))
            || !groups.has_same_rankings(&self.valid_groups);
        self.valid_groups = groups;
        is_changed
    }

    fn apply_service_event(&mut self, event: watcher::Event<crds::SlimService>) {
        let managed = applied_object(&event).and_then(|service| parse_service(&service.0, &self.namespace));
        for change in self.services.apply_event(event) {
            match change {
                StoreChange::Set((namespace, name), _) => {
                    self.update_service(ServiceKey::new(namespace, name), managed.clone());
                }
                StoreChange::Deleted((namespace, name), _) => {
                    self.update_service(ServiceKey::new(namespace, name), None);
                }
                StoreChange::Synced => self.dirty_scope = ReconcileScope::All,
            }
        }
    }

    fn update_service(&mut self, key: ServiceKey, managed: Option<ManagedService>) {
        let affected = if let Some(service) = managed {
            self.track_new_vips(&service);
            self.changed_services.insert(key.clone());
            let service = self.with_endpoints(&key, service);
            self.track_moved_pods(&key, &service);
            self.managed.insert(key, service)
        } else if self.managed.get(&key).is_some() {
            self.changed_services.insert(key.clone());
            self.removed.services.push(key.clone());
            self.managed.remove(&key)
        } else {
            return;
        };

        for ip in affected.iter().filter(|ip| !self.managed.has_vip(**ip)) {
            self.new_vips.remove(ip);
        }
        self.dirty_scope.add(affected);
    }

    /// Must be called before the index has this version of the Service.
    fn track_new_vips(&mut self, service: &ManagedService) {
        let may_be_new = self.services.is_synced() && service.pool_type != Some(Announce::Remote);
        for &ip in &service.vips {
            if service.recorded_owner(ip).is_some() {
                self.new_vips.remove(&ip);
            } else if may_be_new && !self.managed.has_vip(ip) {
                self.new_vips.insert(ip);
            }
        }
    }

    /// Must be called before the index has this version of the Service.
    fn track_moved_pods(&mut self, key: &ServiceKey, service: &ManagedService) {
        if (service.is_traffic_local || service.prefers_endpoint_nodes)
            && let Some(before) = self.managed.get(key)
            && (before.endpoint_nodes != service.endpoint_nodes || before.unready_nodes != service.unready_nodes)
        {
            self.vips_with_moved_pods.extend(&service.vips);
        }
    }

    fn apply_node_event(&mut self, event: watcher::Event<SlimNode>) {
        let applied = applied_object(&event);
        let local_node = applied.filter(|node| node.name_any() == self.local_node);
        let labels = local_node.map(|node| node.labels().clone());
        let before = applied.and_then(|node| self.nodes.get(&(SmolStr::default(), node.name_any().into())).cloned());
        let local_labels_changed = labels.as_ref().is_some_and(|labels| *labels != self.local_labels);

        let mut labels_changed = false;
        let mut state_changed = false;
        let mut same_nodes = true;
        for change in self.nodes.apply_event(event) {
            if let (StoreChange::Set(_, node), Some(before)) = (&change, &before) {
                labels_changed |= node.labels != before.labels;
                state_changed |= !node.has_same_state(before);
            } else {
                (labels_changed, state_changed) = (true, true);
            }

            match change {
                StoreChange::Set((_, name), _) => {
                    if let Some(labels) = labels.as_ref().filter(|_| name == self.local_node) {
                        self.local_labels.clone_from(labels);
                    }
                    same_nodes &= self.node_names.insert(NodeNameHash::from_name(&name), name).is_some();
                }
                StoreChange::Deleted((_, name), _) => {
                    if name == self.local_node {
                        self.local_labels.clear();
                    }
                    self.node_names.remove(&NodeNameHash::from_name(&name));
                    self.removed.nodes.push(name);
                    same_nodes = false;
                }
                StoreChange::Synced => {}
            }
        }

        // A listing is ranked at its end. Most labels select no node for anything.
        let rankings_changed = self.nodes.is_synced() && labels_changed && self.rebuild_groups();
        if rankings_changed || state_changed || local_labels_changed {
            self.dirty_scope = ReconcileScope::All;
        }

        if !same_nodes {
            let keys: Vec<ServiceKey> = self.managed.iter().map(|(key, _)| key.clone()).collect();
            for key in keys {
                self.refresh_endpoints(&key);
            }
        }
    }

    /// A slice may belong to another Service than before.
    fn apply_slice_event(&mut self, event: watcher::Event<SlimEndpointSlice>) {
        let before = applied_object(&event).and_then(|slice| {
            let key = (slice.namespace().unwrap_or_default().into(), slice.name_any().into());
            self.slices.get(&key)?.service.clone()
        });

        for change in self.slices.apply_event(event) {
            if let StoreChange::Set(key, _) | StoreChange::Deleted(key, _) = &change
                && is_api_server_slice(&key.0, &key.1)
            {
                self.dirty_scope = ReconcileScope::All;
            }

            match change {
                StoreChange::Set((namespace, name), slice) => {
                    if let Some(before) = before.as_ref().filter(|before| slice.service.as_ref() != Some(before)) {
                        self.remove_slice(&ServiceKey::new(namespace.clone(), before.clone()), &name);
                    }
                    let Some(service) = slice.service.clone() else { continue };
                    let key = ServiceKey::new(namespace, service);

                    if slice.endpoints.has_usable || !slice.endpoints.draining.is_empty() {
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
            self.update_service(key.clone(), Some(cached));
        }
    }

    fn with_endpoints(&self, key: &ServiceKey, service: ManagedService) -> ManagedService {
        let has_endpoints = self.endpoints(key).any(|slice| slice.has_usable);
        let is_nodeless = |slice: &SliceEndpoints| slice.ready.is_empty() && slice.serving.is_empty();
        let unready_nodes = if has_endpoints {
            BTreeSet::new()
        } else {
            self.unready_nodes(key)
        };
        ManagedService {
            endpoint_nodes: self.endpoint_nodes(key).into_iter().collect(),
            unready_nodes: unready_nodes.into_iter().collect(),
            has_endpoints,
            are_endpoints_nodeless: has_endpoints && self.endpoints(key).all(is_nodeless),
            ..service
        }
    }

    fn unready_nodes(&self, key: &ServiceKey) -> BTreeSet<SmolStr> {
        self.endpoints(key)
            .flat_map(|slice| &slice.draining)
            .filter_map(|id| self.node_names.get(id).cloned())
            .collect()
    }

    /// Nodes with a ready endpoint. Where there is none at all, those with one that still serves while it terminates:
    /// like kube-proxy (KEP-1669), but for all nodes, so that traffic has moved elsewhere before the endpoint ends.
    fn endpoint_nodes(&self, key: &ServiceKey) -> BTreeSet<SmolStr> {
        let has_ready = self.endpoints(key).any(|slice| !slice.ready.is_empty());
        let nodes = self
            .endpoints(key)
            .flat_map(|slice| if has_ready { &slice.ready } else { &slice.serving });
        nodes.filter_map(|id| self.node_names.get(id).cloned()).collect()
    }
}

/// Whether a Service has addresses that the allocator has neither recorded nor refused. The annotation, which its
/// author may write, counts only for addresses in a pool: the allocator records or refuses those, but maybe never those
/// of another controller.
fn pending_adoption(service: &Service) -> PendingAdoption {
    let ingress = ingress(service);
    let is_marked = annotation(service, annotations::ALLOCATED_BY) == Some(annotations::BRAND);
    let is_decided = !is_load_balancer(service)
        || is_of_another_class(service)
        || ingress.is_empty()
        || record::condition(service, record::GRANTED).is_some();

    if is_decided || !is_marked {
        return PendingAdoption::No;
    }

    match record::condition(service, record::ALLOCATED) {
        Some(allocated) if allocated.status == "False" => PendingAdoption::No,
        Some(_) => PendingAdoption::Yes,
        None => PendingAdoption::IfInPool(ingress.into()),
    }
}

/// Parses a Service for the planner; `None` if it has no managed addresses.
fn parse_service(service: &Service, namespace: &str) -> Option<ManagedService> {
    if !is_load_balancer(service) || class::is_left_alone(service, namespace) {
        return None;
    }
    let spec = service.spec.as_ref()?;
    let granted = Granted::read(service)?;

    // Another controller that overwrote the status announces its addresses itself. The allocator refills an emptied
    // status.
    let ingress_ips = ingress(service);
    let mut vips: Vec<IpAddr> = granted.addresses.iter().map(|(ip, _)| *ip).collect();
    vips.retain(|ip| ingress_ips.is_empty() || ingress_ips.contains(ip));

    let owners = record::Announced::owners(service).into_iter();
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
        cluster_ips: parse_valid(spec.cluster_ips.iter().flatten()).collect(),
        owners: owners.map(|(ip, (node, _))| (ip, node.into())).collect(),
        has_conflict: !conflict::read(service).is_empty(),
        ports: parse_ports(service),
        is_sticky: spec.session_affinity.as_deref() == Some("ClientIP"),
        has_other_proxy: service.labels().contains_key(PROXY_NAME_LABEL),
        is_restricted: spec.load_balancer_source_ranges.iter().flatten().next().is_some(),
        ..ManagedService::default()
    })
}

/// A Service's ports, as their slices name them.
fn parse_ports(service: &Service) -> Box<[NamedPort]> {
    let parsed = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten())
        .filter_map(|port| {
            Some(NamedPort {
                name: port.name.as_deref().unwrap_or_default().into(),
                protocol: protocol_number(port.protocol.as_deref())?,
                port: port.port.try_into().ok()?,
            })
        });
    parsed.collect()
}

#[cfg(test)]
mod tests;
