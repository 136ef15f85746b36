//! The agent's cache of Kubernetes objects, in the form that the planner needs.
//!
//! Each object is parsed once, when it changes. The cache has no connection of its own: the caller feeds it watch
//! events.

pub mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::excess_ports::ExcessPorts;
use crds::record::ServiceRecord;
use crds::service::{annotation, has_foreign_class, ingress, is_load_balancer, is_traffic_local};
use crds::servicegroup::Group;
use crds::store::{Store, StoreChange, StoredObject};
use crds::{Announce, LBNodeAgent, ServiceGroup, ServiceKey, annotations, class, source_ranges};
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use kube::runtime::watcher;
use kube::{Resource, ResourceExt};
use smol_str::SmolStr;

use self::node::{CachedNode, SlimNode};
use crate::allocation::groups::validation::{GroupValidity, validate_groups};
use crate::endpoint_slice::{
    CachedSlice, NamedPort, NodeNameHash, SliceEndpoints, SlimEndpointSlice, is_api_server_slice, protocol_number,
};
use crate::lists::parse_valid;
use crate::placement::config;
use crate::placement::plan::{self, GroupIndex, ManagedService, ReservedBy, ServiceIndex};
use crate::placement::reconcile_scope::ReconcileScope;

/// A watch event for one of the resource kinds that the agent caches.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per watch event")]
pub enum WatchEvent {
    Service(watcher::Event<crds::SlimService>),
    /// A ServiceGroup in the installation's namespace.
    Group(watcher::Event<ServiceGroup>),
    /// An LBNodeAgent in the installation's namespace.
    Agent(watcher::Event<LBNodeAgent>),
    Node(watcher::Event<SlimNode>),
    Slice(watcher::Event<SlimEndpointSlice>),
}

/// IP addresses by node name.
pub type PeerAddresses = BTreeMap<String, Vec<IpAddr>>;

/// Label selector that skips the EndpointSlices of headless Services, as kube-proxy does. A LoadBalancer Service is
/// never headless.
pub const SLICE_LABEL_SELECTOR: &str = "!service.kubernetes.io/headless";

/// The label on Services that are handled by a proxy other than kube-proxy.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";

/// Maximum number of a Node's listed addresses that are treated as reserved. The allocator has the same limit.
const MAX_RESERVED_PER_NODE: usize = crds::limits::NODE_ADDRESSES.max;

/// The few fields that are stored for every watched Service. They are kept small, because each agent caches all
/// Services.
#[derive(Clone, Debug)]
struct CachedService {
    version: u64,
    uid_hash: u64,
    uid: Option<Arc<str>>,
    pending_adoption: PendingAdoption,
}

/// Whether a Service has addresses from an earlier installation that the allocator hasn't adopted or refused yet.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PendingAdoption {
    No,
    Yes,
    /// Adoption is pending only if every one of these addresses is in a pool.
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

/// The cached Kubernetes objects, and the indexes that are derived from them.
#[derive(Debug, Default)]
pub struct ApiCache {
    /// Name of this node.
    local_node: String,
    /// The installation's namespace.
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
    /// The names of all existing nodes, keyed by hash, because cached EndpointSlices store only the hash of a node's
    /// name.
    node_names: BTreeMap<NodeNameHash, SmolStr>,
    /// The EndpointSlices that have usable or draining endpoints, keyed by Service and then by slice name.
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

/// Nodes that were deleted, and Services that no longer have managed VIPs. The agent can drop any state that it keeps
/// for them.
#[derive(Debug, Default)]
pub struct RemovedObjects {
    pub nodes: Vec<SmolStr>,
    pub services: Vec<ServiceKey>,
}

/// Applies an event to a store, and returns whether any spec changed or a listing finished. Status changes are ignored,
/// because the allocator updates the status whenever Services or nodes come and go. This function copies every spec, so
/// use it only for small stores.
fn apply_and_compare_specs<K, Spec>(store: &mut Store<K>, event: watcher::Event<K>, spec: fn(&K) -> &Spec) -> bool
where
    K: Resource<DynamicType = ()>,
    Spec: Clone + PartialEq,
{
    let key = applied_object(&event).map(crds::store::object_key);
    let stored_spec = |store: &Store<K>| {
        let object = store.objects().get(key.as_ref()?)?;
        Some((object.meta().uid.clone(), spec(object).clone()))
    };
    let before = stored_spec(store);
    let changes = store.apply_event(event);
    before != stored_spec(store) || changes.iter().any(|change| !matches!(change, StoreChange::Set(..)))
}

/// The object that an event adds or updates.
const fn applied_object<K>(event: &watcher::Event<K>) -> Option<&K> {
    match event {
        watcher::Event::Apply(object) | watcher::Event::InitApply(object) => Some(object),
        _ => None,
    }
}

impl ApiCache {
    /// Creates an empty cache for the agent on `local_node`. `namespace` is the installation's namespace.
    pub fn new(local_node: &str, namespace: &str) -> Self {
        Self {
            local_node: local_node.to_owned(),
            namespace: namespace.to_owned(),
            ..Self::default()
        }
    }

    /// Whether every resource kind has been listed at least once.
    pub const fn is_synced(&self) -> bool {
        self.services.is_synced()
            && self.groups.is_synced()
            && self.agents.is_synced()
            && self.nodes.is_synced()
            && self.slices.is_synced()
    }

    /// The Services that have managed VIPs.
    pub const fn managed_services(&self) -> &ServiceIndex {
        &self.managed
    }

    /// Counts the Services that the allocator has yet to adopt. According to their annotations, these Services got
    /// their addresses from an earlier release or from PureLB.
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

    /// Returns a reference to a Service, for use as an event's subject.
    pub fn service_reference(&self, key: &ServiceKey) -> Option<ObjectReference> {
        let cached = self.services.get(&(key.namespace.clone(), key.name.clone()))?;
        Some(ObjectReference {
            namespace: Some(key.namespace.to_string()),
            name: Some(key.name.to_string()),
            uid: cached.uid.as_deref().map(ToOwned::to_owned),
            ..Service::default().object_ref(&())
        })
    }

    /// The UID of the Service that currently has this name.
    pub fn service_uid(&self, key: &ServiceKey) -> Option<Arc<str>> {
        let cached = self.services.get(&(key.namespace.clone(), key.name.clone()))?;
        cached.uid.clone()
    }

    /// The addresses that must not be announced, because they belong to a node or an API server.
    ///
    /// A node address that is also a Service's VIP is left out, because a kubelet without `--node-ip` can mistake a VIP
    /// for its own address. Only the allocator knows whether the Node or the Service had the address first. If the Node
    /// did, the allocator revokes the address from the Service.
    pub fn reserved_addresses(&self) -> BTreeMap<IpAddr, ReservedBy> {
        let listed = self.listed_node_addresses().map(|(_, ip)| (ip, ReservedBy::Node));
        let listed = listed.filter(|(ip, _)| !self.managed.has_vip(*ip));
        let api_servers = self.api_server_addresses().map(|ip| (ip, ReservedBy::ApiServer));
        listed.chain(api_servers).collect()
    }

    /// The first few addresses in each Node's status. The limit stops a compromised kubelet from reserving a whole
    /// pool. VIPs don't displace a Node's own addresses.
    pub fn listed_node_addresses(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        self.nodes().flat_map(|(name, node)| {
            let own = self.addresses_without_vips(node).take(MAX_RESERVED_PER_NODE);
            let first = node.addresses().take(MAX_RESERVED_PER_NODE);
            let vips = first.filter(|ip| self.managed.has_vip(*ip));
            own.chain(vips).map(move |ip| (name, ip))
        })
    }

    /// The addresses in a Node's status, without the VIPs that some cloud providers copy there from the machine.
    pub fn addresses_without_vips(&self, node: &CachedNode) -> impl Iterator<Item = IpAddr> {
        node.addresses().filter(|ip| !self.managed.has_vip(*ip))
    }

    /// The API servers' addresses. An address is left out if it is also an announced VIP, as happens when a Service
    /// fronts the API servers.
    pub fn api_server_addresses(&self) -> impl Iterator<Item = IpAddr> {
        // This slice can be trusted, because only API servers write it.
        let slice = self.slices.get(&("default".into(), "kubernetes".into()));
        slice
            .into_iter()
            .flat_map(|slice| slice.endpoints.addresses.iter())
            .copied()
            .filter(|ip| !self.is_announced(*ip))
    }

    /// Whether a Service's status names an existing node as this VIP's owner.
    pub fn is_announced(&self, ip: IpAddr) -> bool {
        self.managed
            .services_with_vip(ip)
            .any(|(_, service)| service.recorded_owner(ip).is_some_and(|node| self.node(node).is_some()))
    }

    /// Whether `ip` is a new local VIP. A VIP is new if it was assigned after the agent first listed the Services. It
    /// stays new until a Service's status names its owner.
    pub fn is_new_vip(&self, ip: IpAddr) -> bool {
        self.new_vips.contains(&ip)
    }

    /// Whether a Service with this VIP reports an address conflict.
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

    /// The Node that a cached EndpointSlice names.
    pub(crate) fn node_by_hash(&self, hash: NodeNameHash) -> Option<&CachedNode> {
        self.node(self.node_names.get(&hash)?)
    }

    /// All Nodes, by name.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &CachedNode)> {
        self.nodes
            .objects()
            .iter()
            .map(|((_, name), node)| (name.as_str(), node.as_ref()))
    }

    /// Whether a node is excluded from load balancing, either by the autoscaler's deletion taint or by the exclusion
    /// label. The node's LBNodeAgent can override the label, but not the taint.
    pub fn is_excluded(&self, node: &str) -> bool {
        let ignores_label = |node: &CachedNode| {
            let (agent, _) = config::select_agent_by(self.agents(), |selector| node.labels.match_selector(selector));
            agent.is_some_and(|agent| agent.spec.ignore_exclude_label == Some(true))
        };
        self.node(node)
            .is_some_and(|node| node.is_to_be_deleted || (node.has_exclude_label && !ignores_label(node)))
    }

    /// Whether a node is about to be deleted, or is both excluded and cordoned. The exclusion label alone doesn't
    /// indicate maintenance, because control plane nodes always have it.
    pub fn is_draining(&self, name: &str) -> bool {
        self.node(name)
            .is_some_and(|node| node.is_to_be_deleted || (node.is_cordoned && self.is_excluded(name)))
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

    /// The internal and external IPs of all Nodes, or `None` until the Nodes have been listed.
    pub fn node_addresses(&self) -> Option<PeerAddresses> {
        let nodes = self.nodes();
        let nodes = nodes.map(|(name, node)| (name.to_owned(), node.addresses().collect()));
        self.nodes.is_synced().then(|| nodes.collect())
    }

    /// Returns and clears the objects that were removed since the last call.
    pub fn take_removed(&mut self) -> RemovedObjects {
        std::mem::take(&mut self.removed)
    }

    /// Returns and clears the set of VIPs that must be reconciled because of changes since the last call.
    pub fn take_dirty_scope(&mut self) -> ReconcileScope {
        std::mem::take(&mut self.dirty_scope)
    }

    /// Returns and clears the Services whose ports or endpoints may have changed. This includes Services that no longer
    /// have managed VIPs.
    pub fn take_changed_services(&mut self) -> BTreeSet<ServiceKey> {
        std::mem::take(&mut self.changed_services)
    }

    /// Resets [`Self::have_pods_moved`], except for the VIPs whose election is still pending.
    pub fn forget_moved_pods(&mut self, pending: impl Iterator<Item = IpAddr>) {
        if !self.vips_with_moved_pods.is_empty() {
            self.vips_with_moved_pods = pending.filter(|vip| self.have_pods_moved(*vip)).collect();
        }
    }

    /// Whether the set of nodes that run a VIP's Pods has changed since the VIP's last election. This is tracked only
    /// for Services with `externalTrafficPolicy: Local` or with node affinity to their endpoints.
    pub fn have_pods_moved(&self, vip: IpAddr) -> bool {
        self.vips_with_moved_pods.contains(&vip)
    }

    /// The endpoints of a Service, with one item per EndpointSlice.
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
                // Only the allocator needs the reservations, and editing them must not cause a full sync.
                let event = event.modify(|group| group.spec.reservations = None);
                // The end of the first listing counts as a change, so all its groups are parsed only once.
                let is_listing = !self.groups.is_synced() && matches!(event, watcher::Event::InitApply(_));
                if apply_and_compare_specs(&mut self.groups, event, |group| &group.spec) && !is_listing {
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

    /// Parses the groups again, and recomputes which nodes each group selects. Returns whether a VIP election could now
    /// have a different result.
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
                    .any(|(ip, _)| plan::VipPolicy::for_services(&groups, &[service], *ip).uses_recorded_selector())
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

    /// Updates `new_vips`. Call this before the Service is added to the index, which must still hold the previous
    /// version.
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

    /// Updates `vips_with_moved_pods`. Call this before the Service is added to the index, which must still hold the
    /// previous version.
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

        // While the Nodes are first being listed, the rankings aren't rebuilt until the list is complete. Most label
        // changes affect no selector, so they need no new election.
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

    /// Applies an EndpointSlice event. If the slice's label now names a different Service, the slice is removed from
    /// the previous Service.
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

    /// Returns the nodes that have a ready endpoint or, if there are none, the nodes with a terminating endpoint that
    /// is still serving.
    ///
    /// kube-proxy applies the same fallback on each node (KEP-1669). This method applies it across the whole cluster,
    /// so that traffic moves to a ready endpoint on another node before the terminating endpoint stops.
    fn endpoint_nodes(&self, key: &ServiceKey) -> BTreeSet<SmolStr> {
        let has_ready = self.endpoints(key).any(|slice| !slice.ready.is_empty());
        let nodes = self
            .endpoints(key)
            .flat_map(|slice| if has_ready { &slice.ready } else { &slice.serving });
        nodes.filter_map(|id| self.node_names.get(id).cloned()).collect()
    }
}

/// Determines whether a Service has addresses from an earlier installation that the allocator hasn't adopted or refused
/// yet.
///
/// The Service's author can forge the `allocated-by` annotation, so the annotation alone is trusted only if the
/// addresses are in a pool. The allocator always adopts or refuses addresses in a pool. Other addresses may belong to
/// another controller, and could stay pending forever.
fn pending_adoption(service: &Service) -> PendingAdoption {
    let ingress = ingress(service);
    let is_marked = annotation(service, annotations::ALLOCATED_BY) == Some(annotations::BRAND);
    let record = ServiceRecord::read(service);
    let is_decided = !is_load_balancer(service)
        || has_foreign_class(service)
        || ingress.is_empty()
        || record.granted_since().is_some();

    if is_decided || !is_marked {
        return PendingAdoption::No;
    }

    match record.allocated() {
        Some(_) if record.refused_since().is_some() => PendingAdoption::No,
        Some(_) => PendingAdoption::Yes,
        None => PendingAdoption::IfInPool(ingress.into()),
    }
}

/// Parses a Service for the planner. Returns `None` if it has no managed VIPs.
fn parse_service(service: &Service, namespace: &str) -> Option<ManagedService> {
    if !is_load_balancer(service) || class::is_ignored_by_agents(service, namespace) {
        return None;
    }
    let spec = service.spec.as_ref()?;
    let record = ServiceRecord::read(service);
    let granted = record.granted()?;

    // If another controller has overwritten the ingress list, that controller announces its own addresses, so drop the
    // VIPs that are no longer listed. If the list is empty, keep all VIPs, because the allocator will restore it.
    let ingress_ips = ingress(service);
    let mut vips: Vec<IpAddr> = granted.addresses.iter().map(|(ip, _)| *ip).collect();
    vips.retain(|ip| ingress_ips.is_empty() || ingress_ips.contains(ip));

    let owners = record.owners().into_iter();
    let affinity = annotation(service, annotations::NODE_AFFINITY);
    (!vips.is_empty()).then(|| ManagedService {
        vips: vips.into(),
        groups: granted.groups().into_iter().map(SmolStr::from).collect(),
        pool_type: Some(granted.announce).filter(|announce| *announce != Announce::Auto),
        is_traffic_local: is_traffic_local(service),
        prefers_endpoint_nodes: affinity == Some("service-endpoints"),
        preferred_labels: affinity.map(annotations::node_labels).unwrap_or_default().into(),
        node_selectors: record.node_selectors().by_address(&granted).into(),
        recorded: plan::RecordedRestrictions::from_record(&record.restrictions()),
        needs_endpoints: annotation(service, annotations::ANNOUNCE_WITHOUT_ENDPOINTS) == Some("false"),
        cluster_ips: parse_valid(spec.cluster_ips.iter().flatten()).collect(),
        owners: owners.map(|(ip, (node, _))| (ip, node.into())).collect(),
        has_conflict: !record.conflicts().is_empty(),
        ports: parse_ports(service),
        excess_ports: ExcessPorts::read(service),
        source_ranges: source_ranges::SourceRanges::read(service).map(Box::new),
        closed_family: source_ranges::closed_family(service),
        is_sticky: spec.session_affinity.as_deref() == Some("ClientIP"),
        has_other_proxy: service.labels().contains_key(PROXY_NAME_LABEL),
        is_restricted: spec.load_balancer_source_ranges.iter().flatten().next().is_some(),
        ..ManagedService::default()
    })
}

/// Parses a Service's ports, including the names by which its EndpointSlices refer to them.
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
