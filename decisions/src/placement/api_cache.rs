//! Objects of the API server, kept in the form the planner reads.
//!
//! Objects are read once, when they change. Owns no connection: watch events come in, values are looked at.

pub mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::mirror::{Change, Keep, Mirror};
use crds::record::{self, Granted, NodeSelectors};
use crds::service::{annotation, ingress, is_load_balancer, is_of_another_class, is_traffic_local};
use crds::servicegroup::Group;
use crds::{Announce, LBNodeAgent, ServiceGroup, ServiceKey, annotations, class};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::watcher;
use kube::{Resource, ResourceExt};
use smol_str::SmolStr;

use crate::placement::plan::{self, Announced, Groups, Services, User};
use crate::placement::scope::Scope;
use crate::placement::{config, slice};

/// A watch event of one of the kinds an agent looks at.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per watch event")]
pub enum Seen {
    /// A Service.
    Service(watcher::Event<crds::Slim>),
    /// A ServiceGroup of the install namespace.
    Group(watcher::Event<ServiceGroup>),
    /// An LBNodeAgent of the install namespace.
    Agent(watcher::Event<LBNodeAgent>),
    /// A Node.
    Node(watcher::Event<node::WireNode>),
    /// An EndpointSlice.
    Slice(watcher::Event<slice::WireSlice>),
}

/// Addresses of the peers by node name.
pub type Peers = BTreeMap<String, Vec<IpAddr>>;

/// Label selector of the EndpointSlices that matter: no load balancer is headless. kube-proxy leaves out the same.
pub const SLICES: &str = "!service.kubernetes.io/headless";

/// How many addresses of a Node no Service may have. The allocator heeds as many.
const LISTED: usize = 8;

/// Stored fields of a Service besides its request: there are many, and each node's agent keeps all.
#[derive(Clone, Debug)]
struct KeptService {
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
    /// If these are of our pools.
    If(Box<[IpAddr]>),
}

impl From<crds::Slim> for KeptService {
    fn from(crds::Slim(service): crds::Slim) -> Self {
        Self {
            version: crds::mirror::version(&service),
            identity: crds::mirror::identity(&service),
            unrecorded: unrecorded(&service),
            uid: service.metadata.uid.map(Into::into),
        }
    }
}

impl Keep<crds::Slim> for KeptService {
    fn version(&self) -> u64 {
        self.version
    }

    fn identity(&self) -> Option<u64> {
        Some(self.identity)
    }
}

/// The API server's side of the picture.
#[derive(Debug, Default)]
pub struct ApiCache {
    /// Name of this node.
    this: String,
    /// The install namespace.
    namespace: String,
    services: Mirror<crds::Slim, KeptService>,
    groups: Mirror<ServiceGroup>,
    agents: Mirror<LBNodeAgent>,
    nodes: Mirror<node::WireNode, Arc<node::Kept>>,
    slices: Mirror<slice::WireSlice, Arc<slice::Kept>>,
    announced: Services,
    valid_groups: Groups,
    /// This node's labels.
    labels: BTreeMap<String, String>,
    /// The nodes that exist, as slices name them.
    names: BTreeMap<slice::NodeId, SmolStr>,
    /// Slices with usable endpoints, by Service and name.
    endpoints: BTreeMap<ServiceKey, BTreeMap<SmolStr, Arc<slice::Kept>>>,
    /// Changes that [`Self::ended`] returns next.
    ended: Ended,
    /// Scope that [`Self::touched`] returns next.
    touched: Scope,
    /// Services with addresses of ours, ports and endpoints of which may have changed since it was last asked for.
    moved: BTreeSet<ServiceKey>,
}

/// Nodes that are gone, and Services that have no address of ours any more: what is remembered of them ends too.
#[derive(Debug, Default)]
pub struct Ended {
    /// The nodes' names.
    pub nodes: Vec<SmolStr>,
    /// The Services.
    pub services: Vec<ServiceKey>,
}

/// Takes in an event of a kind of which there are few, and says whether it changed what the objects' authors say. A status, which the
/// allocator writes while Services and nodes come and go, changes nothing.
fn is_news<K, Spec>(mirror: &mut Mirror<K>, event: watcher::Event<K>, spec: fn(&K) -> &Spec) -> bool
where
    K: Resource<DynamicType = ()>,
    Spec: Clone + PartialEq,
{
    let read = |mirror: &Mirror<K>| -> Vec<_> {
        let objects = mirror.objects().iter();
        objects
            .map(|(key, object)| (key.clone(), object.meta().uid.clone(), spec(object).clone()))
            .collect()
    };
    let before = read(mirror);
    let changes = mirror.apply(event);
    before != read(mirror) || changes.iter().any(|change| matches!(change, Change::Ready))
}

impl ApiCache {
    /// Creates an empty cache for the agent of this node and of the installation in `namespace`.
    pub fn of(this: &str, namespace: &str) -> Self {
        Self {
            this: this.to_owned(),
            namespace: namespace.to_owned(),
            ..Self::default()
        }
    }

    /// Whether everything has been listed once.
    pub const fn is_ready(&self) -> bool {
        self.services.is_ready()
            && self.groups.is_ready()
            && self.agents.is_ready()
            && self.nodes.is_ready()
            && self.slices.is_ready()
    }

    /// Services with addresses of ours.
    pub const fn announced(&self) -> &Services {
        &self.announced
    }

    /// How many Services have addresses that an earlier release or `PureLB` gave them, as far as their annotations say, which the
    /// allocator has not looked at since.
    pub fn unrecorded(&self) -> usize {
        let services = self.services.objects().values();
        let pools: Vec<_> = self.valid_groups.values().flat_map(Group::pools).collect();
        let is_pooled = |ip: IpAddr| pools.iter().any(|pool| pool.range.contains(ip));
        let is_waited_for = |kept: &&KeptService| match &kept.unrecorded {
            Unrecorded::No => false,
            Unrecorded::Yes => true,
            Unrecorded::If(ips) => ips.iter().all(|ip| is_pooled(*ip)),
        };
        services.filter(is_waited_for).count()
    }

    /// ServiceGroups that read well.
    pub const fn groups(&self) -> &Groups {
        &self.valid_groups
    }

    /// The Service itself, to report on: what names it, and nothing else.
    pub fn service(&self, key: &ServiceKey) -> Option<Service> {
        let kept = self.services.get(&(key.namespace.clone(), key.name.clone()))?;
        let metadata = ObjectMeta {
            namespace: Some(key.namespace.to_string()),
            name: Some(key.name.to_string()),
            uid: kept.uid.as_deref().map(ToOwned::to_owned),
            ..ObjectMeta::default()
        };
        Some(Service {
            metadata,
            ..Service::default()
        })
    }

    /// Which Service it is that has this name now.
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
    pub fn reserved(&self) -> BTreeMap<IpAddr, User> {
        let listed = self.listed().filter(|(_, ip)| !self.announced.has(*ip));
        let listed = listed.map(|(_, ip)| (ip, User::Node));
        listed
            .chain(self.api_servers().map(|ip| (ip, User::ApiServer)))
            .collect()
    }

    /// The addresses that Nodes list, the first few of each: a kubelet writes them, and may have been taken over.
    pub fn listed(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        self.nodes().flat_map(|(name, node)| {
            let ips = node.internal.iter().chain(&node.external).take(LISTED);
            ips.map(move |ip| (name, *ip))
        })
    }

    /// The addresses of the API servers, but for those of Services in front of them.
    pub fn api_servers(&self) -> impl Iterator<Item = IpAddr> {
        // Only API servers write this slice.
        let slice = self.slices.get(&("default".into(), "kubernetes".into()));
        let ips = slice.into_iter().flat_map(|slice| slice.usable.addresses.iter());
        ips.copied().filter(|ip| !self.is_announced(*ip))
    }

    /// Whether the record of a Service says that a node of the cluster announces an address.
    pub fn is_announced(&self, ip: IpAddr) -> bool {
        let mut users = self.announced.users(ip);
        users.any(|(_, service)| service.announcer(ip).is_some_and(|node| self.node(node).is_some()))
    }

    /// All LBNodeAgents.
    pub fn agents(&self) -> impl Iterator<Item = &LBNodeAgent> {
        self.agents.objects().values().map(AsRef::as_ref)
    }

    /// This node's labels.
    pub const fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    /// Stored fields of a Node.
    pub fn node(&self, name: &str) -> Option<&node::Kept> {
        self.nodes.get(&(SmolStr::default(), name.into())).map(AsRef::as_ref)
    }

    /// All Nodes, by name.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &node::Kept)> {
        let nodes = self.nodes.objects().iter();
        nodes.map(|((_, name), node)| (name.as_str(), node.as_ref()))
    }

    /// Whether a node is to carry no load balancer's traffic. The LBNodeAgent that applies to it may have it ignore the label.
    pub fn is_excluded(&self, node: &str) -> bool {
        let ignores_label = |node: &node::Kept| {
            let (agent, _) = config::select_by(self.agents(), |selector| node.labels.match_selector(selector));
            agent.is_some_and(|agent| agent.spec.ignore_exclude_label == Some(true))
        };
        self.node(node)
            .is_some_and(|node| node.is_to_be_deleted || (node.has_exclude_label && !ignores_label(node)))
    }

    /// A node's uid.
    pub fn uid(&self, node: &str) -> Option<&str> {
        self.node(node)?.uid.as_deref()
    }

    /// A node's InternalIPs.
    pub fn addresses_of(&self, node: &str) -> Vec<IpAddr> {
        self.node(node).map(|node| node.internal.to_vec()).unwrap_or_default()
    }

    /// The other nodes and their InternalIPs.
    pub fn peers(&self) -> Peers {
        let others = self.nodes().filter(|(name, _)| *name != self.this);
        others
            .map(|(name, node)| (name.to_owned(), node.internal.to_vec()))
            .collect()
    }

    /// All addresses of all Nodes, by name; `None` before they were read.
    pub fn node_addresses(&self) -> Option<Peers> {
        let addresses = |node: &node::Kept| node.internal.iter().chain(&node.external).copied().collect();
        self.nodes.is_ready().then(|| {
            self.nodes()
                .map(|(name, node)| (name.to_owned(), addresses(node)))
                .collect()
        })
    }

    /// Returns and clears the things that ended since the last call.
    pub fn ended(&mut self) -> Ended {
        std::mem::take(&mut self.ended)
    }

    /// Returns and clears the scope that needs a new decision.
    pub fn touched(&mut self) -> Scope {
        std::mem::take(&mut self.touched)
    }

    /// Services whose ports or endpoints may have changed since this was last asked. Some may have no addresses of ours any more.
    pub fn moved(&mut self) -> BTreeSet<ServiceKey> {
        std::mem::take(&mut self.moved)
    }

    /// Where the endpoints of a Service are, slice by slice.
    pub fn endpoints(&self, key: &ServiceKey) -> impl Iterator<Item = &slice::Usable> {
        let slices = self.endpoints.get(key).into_iter().flat_map(BTreeMap::values);
        slices.map(|slice| &slice.usable)
    }

    /// Takes in a watch event.
    pub fn see(&mut self, seen: Seen) {
        match seen {
            Seen::Service(event) => {
                let says = match &event {
                    watcher::Event::Apply(service) | watcher::Event::InitApply(service) => {
                        announced(&service.0, &self.namespace)
                    }
                    _ => None,
                };
                for change in self.services.apply(event) {
                    match change {
                        Change::Set((namespace, name), _) => {
                            self.service_says(ServiceKey::new(namespace, name), says.clone());
                        }
                        Change::Gone((namespace, name), _) => self.service_says(ServiceKey::new(namespace, name), None),
                        Change::Ready => self.touched = Scope::All,
                    }
                }
            }
            Seen::Group(event) => {
                if is_news(&mut self.groups, event, |group| &group.spec) {
                    self.rank();
                    self.touched = Scope::All;
                }
            }
            Seen::Agent(event) => {
                if is_news(&mut self.agents, event, |agent| &agent.spec) {
                    self.touched = Scope::All;
                }
            }
            Seen::Node(event) => self.node_event(event),
            Seen::Slice(event) => self.slice_event(event),
        }
    }

    /// Reads the groups, and which nodes each of them selects. Returns whether another node may be elected for a VIP.
    fn rank(&mut self) -> bool {
        let groups = self.groups.objects().values();
        let groups = groups.filter_map(|group| Some((group.name_any(), group.spec.parse().ok()?)));
        let labels = self.nodes().map(|(name, node)| (name.to_owned(), node.labels.clone()));
        let groups = Groups::new(groups.collect(), labels.collect());
        let names_labels = |service: &Announced| {
            let mut selectors = service.node_selectors.iter();
            !service.preferred_labels.is_empty() || selectors.any(|(ip, _)| plan::is_ungrouped(&groups, service, *ip))
        };
        let is_news =
            self.announced.iter().any(|(_, service)| names_labels(service)) || !groups.ranks_like(&self.valid_groups);
        self.valid_groups = groups;
        is_news
    }

    fn service_says(&mut self, key: ServiceKey, says: Option<Announced>) {
        if says.is_some() || self.announced.get(&key).is_some() {
            self.moved.insert(key.clone());
        }
        if let Some(announced) = says {
            let announced = self.with_endpoints(&key, announced);
            self.touched.add(self.announced.set(key, announced));
        } else if self.announced.get(&key).is_some() {
            self.touched.add(self.announced.remove(&key));
            self.ended.services.push(key);
        }
    }

    fn node_event(&mut self, event: watcher::Event<node::WireNode>) {
        let labels = match &event {
            watcher::Event::Apply(node) | watcher::Event::InitApply(node) if node.name_any() == self.this => {
                Some(node.labels().clone())
            }
            _ => None,
        };
        let mut is_known = true;
        let before = match &event {
            watcher::Event::Apply(node) | watcher::Event::InitApply(node) => {
                self.nodes.get(&(SmolStr::default(), node.name_any().into())).cloned()
            }
            _ => None,
        };
        let changes = self.nodes.apply(event);
        let is_same = |change: &Change<Arc<node::Kept>>| match (change, &before) {
            (Change::Set(_, node), Some(before)) => node.says_what(before),
            _ => false,
        };
        // A listing is ranked at its end.
        let is_listed = self.nodes.is_ready();
        let labels_of = |node: &Arc<node::Kept>| node.labels.clone();
        let is_ranked_anew = changes.iter().any(|change| match change {
            Change::Set(_, node) => before.as_ref().map(labels_of) != Some(labels_of(node)),
            Change::Gone(..) | Change::Ready => true,
        });
        // Most labels select no node for anything.
        if is_listed && is_ranked_anew && self.rank() {
            self.touched = Scope::All;
        }
        let is_labelled_anew = labels.as_ref().is_some_and(|labels| *labels != self.labels);
        if changes.iter().any(|change| !is_same(change)) || is_labelled_anew {
            self.touched = Scope::All;
        }
        for change in changes {
            match change {
                Change::Set((_, name), _) => {
                    if let Some(labels) = labels.as_ref().filter(|_| name == self.this) {
                        self.labels.clone_from(labels);
                    }
                    is_known &= self.names.insert(slice::NodeId::of(&name), name).is_some();
                }
                Change::Gone((_, name), _) => {
                    if name == self.this {
                        self.labels.clear();
                    }
                    self.names.remove(&slice::NodeId::of(&name));
                    self.ended.nodes.push(name);
                    is_known = false;
                }
                Change::Ready => {}
            }
        }
        if !is_known {
            let keys: Vec<ServiceKey> = self.announced.iter().map(|(key, _)| key.clone()).collect();
            for key in keys {
                self.endpoints_changed(&key);
            }
        }
    }

    /// The Service whose slice this is may be another one than before.
    fn slice_event(&mut self, event: watcher::Event<slice::WireSlice>) {
        let before = match &event {
            watcher::Event::Apply(slice) | watcher::Event::InitApply(slice) => {
                let key = (slice.namespace().unwrap_or_default().into(), slice.name_any().into());
                self.slices.get(&key).and_then(|kept| kept.service.clone())
            }
            _ => None,
        };
        let changes = self.slices.apply(event);
        let is_api_server = |change: &Change<_>| match change {
            Change::Set(key, _) | Change::Gone(key, _) => slice::is_api_servers(&key.0, &key.1),
            Change::Ready => false,
        };
        if changes.iter().any(is_api_server) {
            self.touched = Scope::All;
        }
        for change in changes {
            match change {
                Change::Set((namespace, name), slice) => {
                    if let Some(before) = before.as_ref().filter(|before| slice.service.as_ref() != Some(before)) {
                        self.slice_gone(&ServiceKey::new(namespace.clone(), before.clone()), &name);
                    }
                    let Some(service) = slice.service.clone() else { continue };
                    let key = ServiceKey::new(namespace, service);
                    if slice.usable.is_any || !slice.usable.resting.is_empty() {
                        self.endpoints.entry(key.clone()).or_default().insert(name, slice);
                        self.endpoints_changed(&key);
                    } else {
                        self.slice_gone(&key, &name);
                    }
                }
                Change::Gone((namespace, name), slice) => {
                    if let Some(service) = slice.service.clone() {
                        self.slice_gone(&ServiceKey::new(namespace, service), &name);
                    }
                }
                Change::Ready => self.touched = Scope::All,
            }
        }
    }

    fn slice_gone(&mut self, key: &ServiceKey, slice: &SmolStr) {
        if let Some(slices) = self.endpoints.get_mut(key) {
            slices.remove(slice);
            if slices.is_empty() {
                self.endpoints.remove(key);
            }
        }
        self.endpoints_changed(key);
    }

    fn endpoints_changed(&mut self, key: &ServiceKey) {
        if let Some(known) = self.announced.get(key).cloned() {
            self.moved.insert(key.clone());
            let announced = self.with_endpoints(key, known);
            self.touched.add(self.announced.set(key.clone(), announced));
        }
    }

    fn with_endpoints(&self, key: &ServiceKey, announced: Announced) -> Announced {
        let has_endpoints = self.endpoints(key).any(|slice| slice.is_any);
        let is_nodeless = |slice: &slice::Usable| slice.ready.is_empty() && slice.serving.is_empty();
        Announced {
            endpoint_nodes: self.endpoint_nodes(key).into_iter().collect(),
            has_endpoints,
            are_endpoints_nodeless: has_endpoints && self.endpoints(key).all(is_nodeless),
            ..announced
        }
    }

    /// Nodes with a ready endpoint. Where there is none at all, those with one that still serves while it terminates: like
    /// kube-proxy (KEP-1669), but for all nodes, so that traffic has moved elsewhere before the endpoint ends.
    fn endpoint_nodes(&self, key: &ServiceKey) -> BTreeSet<SmolStr> {
        let slices = || self.endpoints.get(key).into_iter().flat_map(BTreeMap::values);
        let named = |id: &slice::NodeId| self.names.get(id).cloned();
        if slices().all(|slice| slice.usable.ready.is_empty()) {
            let serving = slices().flat_map(|slice| &slice.usable.serving);
            return serving.filter_map(named).collect();
        }
        slices()
            .flat_map(|slice| &slice.usable.ready)
            .filter_map(named)
            .collect()
    }
}

/// Whether a Service has addresses that the allocator has neither recorded nor refused. An annotation, which its author may write,
/// counts for addresses of our pools alone: those are recorded or refused. What another controller gave may never be.
fn unrecorded(service: &Service) -> Unrecorded {
    let ingress = ingress(service);
    let is_marked = annotation(service, annotations::ALLOCATED_BY) == Some(annotations::BRAND);
    let is_settled = !is_load_balancer(service)
        || is_of_another_class(service)
        || ingress.is_empty()
        || record::condition(service, record::GRANTED).is_some();
    if is_settled || !is_marked {
        return Unrecorded::No;
    }
    match record::condition(service, record::ALLOCATED) {
        Some(said) if said.status == "False" => Unrecorded::No,
        Some(_) => Unrecorded::Yes,
        None => Unrecorded::If(ingress.into()),
    }
}

/// A Service's part in the picture; `None` when it has no addresses of ours.
fn announced(service: &Service, namespace: &str) -> Option<Announced> {
    if !is_load_balancer(service) || class::is_left_alone(service, namespace) {
        return None;
    }
    let granted = Granted::read(service)?;
    // Another controller that overwrote the status announces its addresses itself. The allocator refills an emptied status.
    let shown = ingress(service);
    let mut vips: Vec<IpAddr> = granted.addresses.iter().map(|(ip, _)| *ip).collect();
    vips.retain(|ip| shown.is_empty() || shown.contains(ip));
    let affinity = annotation(service, annotations::NODE_AFFINITY);
    (!vips.is_empty()).then(|| Announced {
        vips: vips.into(),
        groups: granted.groups().into_iter().map(SmolStr::from).collect(),
        pool_type: Some(granted.announce).filter(|announce| *announce != Announce::Auto),
        is_traffic_local: is_traffic_local(service),
        is_drawn_to_endpoints: affinity == Some("service-endpoints"),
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
        announcers: record::Announced::owners(service)
            .into_iter()
            .map(|(ip, (node, _))| (ip, node.into()))
            .collect(),
        ports: ports(service),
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
fn ports(service: &Service) -> Box<[slice::Port]> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let read = ports.filter_map(|port| {
        Some(slice::Port {
            name: port.name.as_deref().unwrap_or_default().into(),
            protocol: slice::protocol(port.protocol.as_deref())?,
            port: port.port.try_into().ok()?,
        })
    });
    read.collect()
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
    fn only_load_balancers_with_addresses_of_ours_are_announced() {
        let read = announced(&service("LoadBalancer", "Local"), "purelb").unwrap();
        assert_eq!(
            (read.vips.len(), read.groups.len(), read.is_traffic_local),
            (2, 2, true)
        );
        assert_eq!(read.pool_type, Some(Announce::Remote));
        assert_eq!(*read.announcers, [(ip("10.0.0.1"), "m".into())]);
        assert_eq!(announced(&service("ClusterIP", "Cluster"), "purelb"), None);
        for (name, class) in [("ours", Some("purelb.io/purelb")), ("another", Some("example.org/lb"))] {
            let mut service = service("LoadBalancer", "Cluster");
            service.spec.as_mut().unwrap().load_balancer_class = class.map(ToOwned::to_owned);
            assert_eq!(announced(&service, "purelb").is_some(), name == "ours", "{name}");
        }
        let mut own = service("LoadBalancer", "Cluster");
        own.spec.as_mut().unwrap().load_balancer_class = Some("example.org/lb".into());
        let said = class::condition(&own, "purelb", Timestamp::UNIX_EPOCH);
        own.status.as_mut().unwrap().conditions.as_mut().unwrap().extend(said);
        let of = ["purelb", "second"].map(|namespace| announced(&own, namespace).is_some());
        assert_eq!(of, [true, false], "the allocator serves its class");
    }

    #[test]
    fn announcers_and_endpoints_are_found_whatever_order_they_are_said_in() {
        let mut service = service("LoadBalancer", "Cluster");
        let conditions = service.status.as_mut().unwrap().conditions.as_mut().unwrap();
        conditions[1].message = "fd00::1 by b (eth0); 10.0.0.1 by a (eth0)".into();
        let read = announced(&service, "purelb").unwrap();
        let announcers = ["10.0.0.1", "fd00::1", "10.0.0.2"].map(|vip| read.announcer(ip(vip)));
        assert_eq!(announcers, [Some("a"), Some("b"), None]);

        let mut cluster = announced_on(&["w1", "w2", "w3"]);
        for (name, node) in [("a", "w3"), ("b", "w1")] {
            cluster.see(Seen::Slice(watcher::Event::Apply(slice(name, "web", &json!({}), node))));
        }
        let read = cluster.announced().iter().next().unwrap().1;
        assert_eq!(
            ["w1", "w2", "w3"].map(|node| read.has_endpoint_on(node)),
            [true, false, true]
        );
    }

    #[test]
    fn an_address_is_announced_if_the_record_has_it_whatever_annotations_and_the_status_say() {
        let announced = |status: serde_json::Value| {
            let service = json!({
                "metadata": {"namespace": "default", "name": "web", "annotations": {
                    "purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": "a", "purelb.io/pool-type": "local",
                    "purelb.io/announcing-IPv4": "m,eth0,10.0.0.1"}},
                "spec": {"type": "LoadBalancer"},
                "status": status,
            });
            let read = super::announced(&serde_json::from_value(service).unwrap(), "purelb");
            read.map_or_else(Vec::new, |read| read.vips.into())
        };
        let two = json!({"ingress": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]});
        let granted = |status| json!([condition(record::GRANTED, status, "10.0.0.2 from a, 10.0.0.3 from a")]);
        for (name, status, expected) in [
            ("no record", json!({"loadBalancer": two}), vec![]),
            (
                "a record that ended",
                json!({"loadBalancer": two, "conditions": granted("False")}),
                vec![],
            ),
            (
                "what both have",
                json!({"loadBalancer": two, "conditions": granted("True")}),
                vec!["10.0.0.2"],
            ),
            (
                "a status that was emptied",
                json!({"conditions": granted("True")}),
                vec!["10.0.0.2", "10.0.0.3"],
            ),
        ] {
            let expected: Vec<IpAddr> = expected.into_iter().map(ip).collect();
            assert_eq!(announced(status), expected, "{name}");
        }
    }

    #[test]
    fn addresses_of_an_earlier_release_are_waited_for_until_the_allocator_has_looked_at_them() {
        let unrecorded = |by: &str, ingress: serde_json::Value, conditions: serde_json::Value| {
            let mut cluster = ApiCache::default();
            let pool = json!({"pool": "10.0.0.0/24", "subnet": "10.0.0.0/24"});
            let group = json!({"metadata": {"namespace": "purelb", "name": "a"}, "spec": {"local": {"v4pool": pool}}});
            cluster.see(Seen::Group(watcher::Event::Apply(
                serde_json::from_value(group).unwrap(),
            )));
            let service = json!({
                "metadata": {"namespace": "default", "name": "web", "annotations": {"purelb.io/allocated-by": by}},
                "spec": {"type": "LoadBalancer"},
                "status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions},
            });
            cluster.see(Seen::Service(watcher::Event::Apply(
                serde_json::from_value(service).unwrap(),
            )));
            cluster.unrecorded() == 1
        };
        let one = json!([{"ip": "10.0.0.1"}]);
        let says = |type_, status| json!([condition(type_, status, "10.0.0.1 from a")]);
        for (name, by, ingress, conditions, expected) in [
            ("PureLB's", "PureLB", &one, json!([]), true),
            (
                "an earlier release's",
                "PureLB",
                &one,
                says(record::ALLOCATED, "True"),
                true,
            ),
            ("recorded", "PureLB", &one, says(record::GRANTED, "True"), false),
            ("refused", "PureLB", &one, says(record::ALLOCATED, "False"), false),
            ("without an address", "PureLB", &json!([]), json!([]), false),
            ("another controller's", "", &one, json!([]), false),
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
                says(record::ALLOCATED, "True"),
                true,
            ),
        ] {
            assert_eq!(unrecorded(by, ingress.clone(), conditions), expected, "{name}");
        }
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn see_node(cluster: &mut ApiCache, node: serde_json::Value) {
        cluster.see(Seen::Node(watcher::Event::Apply(serde_json::from_value(node).unwrap())));
    }

    #[test]
    fn a_node_is_excluded_by_its_label_or_the_autoscalers_taint_and_not_by_a_cordon() {
        let mut cluster = ApiCache::default();
        for (name, labels, spec, expected) in [
            ("plain", json!({"a": "b"}), json!({}), false),
            ("labelled", json!({node::EXCLUDED: ""}), json!({}), true),
            ("labelled false", json!({node::EXCLUDED: "false"}), json!({}), true),
            (
                "cordoned",
                json!({}),
                json!({"unschedulable": true, "taints": [{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]}),
                false,
            ),
            (
                "scaled down",
                json!({}),
                json!({"taints": [{"key": node::TO_BE_DELETED, "effect": "NoSchedule"}]}),
                true,
            ),
        ] {
            see_node(
                &mut cluster,
                json!({"metadata": {"name": name, "labels": labels}, "spec": spec}),
            );
            assert_eq!(cluster.is_excluded(name), expected, "{name}");
        }
        assert!(!cluster.is_excluded("unknown"));
    }

    #[test]
    fn an_lbnodeagent_has_its_nodes_ignore_the_label_but_not_the_taint() {
        let mut cluster = ApiCache::default();
        let taints = json!([{"key": node::TO_BE_DELETED, "effect": "NoSchedule"}]);
        for (name, rack, taints) in [("m1", "1", json!([])), ("m2", "2", json!([])), ("m3", "1", taints)] {
            let labels = json!({node::EXCLUDED: "", "rack": rack});
            let node = json!({"metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}});
            see_node(&mut cluster, node);
        }
        let excluded = |cluster: &ApiCache| ["m1", "m2", "m3"].map(|node| cluster.is_excluded(node));
        assert_eq!(excluded(&cluster), [true; 3]);
        let mut see_agent = |name: &str, spec: serde_json::Value| {
            let agent = json!({"metadata": {"namespace": "purelb", "name": name}, "spec": spec});
            cluster.see(Seen::Agent(watcher::Event::Apply(
                serde_json::from_value(agent).unwrap(),
            )));
            (excluded(&cluster), cluster.touched())
        };
        let (all, touched) = see_agent("default", json!({"local": {}, "ignoreExcludeLabel": true}));
        assert_eq!((all, touched), ([false, false, true], Scope::All));
        let rack = json!({"local": {}, "nodeSelector": {"matchLabels": {"rack": "2"}}});
        assert_eq!(see_agent("rack", rack).0, [false, true, true]);
        assert_eq!(see_agent("default", json!({"local": {}})).0, [true; 3]);
    }

    #[test]
    fn labels_are_those_of_this_node_and_go_with_it() {
        let mut cluster = ApiCache::of("w11", "purelb");
        let node = |name: &str, label: &str| json!({"metadata": {"name": name, "labels": {"rack": label}}});
        see_node(&mut cluster, node("m", "1"));
        assert!(cluster.labels().is_empty());
        see_node(&mut cluster, node("w11", "2"));
        assert_eq!(cluster.labels()["rack"], "2");
        see_node(&mut cluster, node("w11", "3"));
        assert_eq!(cluster.labels()["rack"], "3");
        let gone = serde_json::from_value(node("w11", "3")).unwrap();
        cluster.see(Seen::Node(watcher::Event::Delete(gone)));
        assert!(cluster.labels().is_empty());
    }

    fn slice(name: &str, service: &str, conditions: &serde_json::Value, node: &str) -> slice::WireSlice {
        serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": name, "labels": {"kubernetes.io/service-name": service}},
            "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.244.0.1"], "conditions": conditions, "nodeName": node}],
        }))
        .unwrap()
    }

    /// A Service `web` that is announced, and these nodes.
    fn announced_on(nodes: &[&str]) -> ApiCache {
        let mut cluster = ApiCache::default();
        for name in nodes {
            see_node(&mut cluster, json!({"metadata": {"name": name}}));
        }
        let service = crds::Slim(service("LoadBalancer", "Local"));
        cluster.see(Seen::Service(watcher::Event::Apply(service)));
        cluster
    }

    fn endpoint_nodes(cluster: &ApiCache) -> Vec<&str> {
        let announced = cluster.announced().iter().next().unwrap().1;
        announced.endpoint_nodes.iter().map(SmolStr::as_str).collect()
    }

    #[test]
    fn endpoints_that_terminate_count_where_none_is_ready_and_all_leave_with_their_slice() {
        let nodes = [
            "unknown-is-ready",
            "serving",
            "unknown-is-serving",
            "unready",
            "starting",
            "done",
        ];
        let mut cluster = announced_on(&nodes);
        let ready = || slice("a", "web", &json!({}), "unknown-is-ready");
        let mut apply = |slice| cluster.see(Seen::Slice(watcher::Event::Apply(slice)));
        apply(ready());
        let ending = json!({"ready": false, "serving": true, "terminating": true});
        apply(slice("b", "web", &ending, "serving"));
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
        assert_eq!(endpoint_nodes(&cluster), ["unknown-is-ready"]);
        cluster.see(Seen::Slice(watcher::Event::Delete(ready())));
        assert_eq!(endpoint_nodes(&cluster), ["serving", "unknown-is-serving"]);
    }

    #[test]
    fn address_that_a_node_lists_is_reserved_unless_a_service_has_it() {
        // 10.0.0.1 is announced by m, as the record of the Service says.
        let mut cluster = announced_on(&[]);
        let listing = |name: &str, ips: &[String]| {
            let addresses = ips.iter().map(|ip| json!({"type": "InternalIP", "address": ip}));
            json!({"metadata": {"name": name}, "status": {"addresses": addresses.collect::<Vec<_>>()}})
        };
        let both = ["10.9.0.1".to_owned(), "10.0.0.1".to_owned()];
        see_node(&mut cluster, listing("m", &both));
        assert_eq!(cluster.reserved(), BTreeMap::from([(ip("10.9.0.1"), User::Node)]));
        // API servers behind the Service, and one that has its address to itself.
        let api = json!({"metadata": {"namespace": "default", "name": "kubernetes"},
            "endpoints": [{"addresses": ["10.0.0.1"]}, {"addresses": ["10.9.0.2"]}]});
        cluster.see(Seen::Slice(watcher::Event::Apply(serde_json::from_value(api).unwrap())));
        assert_eq!(cluster.reserved().get(&ip("10.0.0.1")), None);
        assert_eq!(cluster.reserved()[&ip("10.9.0.2")], User::ApiServer);
        // The node that announced it before still lists it.
        see_node(&mut cluster, listing("former", &both[1..]));
        assert_eq!(cluster.reserved().get(&ip("10.0.0.1")), None);
        // A kubelet that was taken over lists a whole pool.
        let pool: Vec<String> = (1..=100).map(|host| format!("10.7.0.{host}")).collect();
        see_node(&mut cluster, listing("evil", &pool));
        let of_pool = cluster
            .reserved()
            .into_keys()
            .filter(|ip| pool.contains(&ip.to_string()));
        assert_eq!(of_pool.count(), LISTED);
    }

    #[test]
    fn a_slice_that_changes_its_service_leaves_the_one_it_had() {
        let has_endpoints = |cluster: &ApiCache| cluster.announced().iter().next().unwrap().1.has_endpoints;
        for (name, after) in [
            ("another Service", json!({"kubernetes.io/service-name": "other"})),
            ("none", json!({})),
        ] {
            let mut cluster = announced_on(&["m"]);
            let mut apply = |slice| cluster.see(Seen::Slice(watcher::Event::Apply(slice)));
            apply(slice("a", "web", &json!({}), "m"));
            let moved = json!({"metadata": {"namespace": "default", "name": "a", "labels": after},
                "endpoints": [{"nodeName": "m"}]});
            apply(serde_json::from_value(moved).unwrap());
            assert!(!has_endpoints(&cluster), "{name}");
            assert_eq!(endpoint_nodes(&cluster), [""; 0], "{name}");
            let mut apply = |slice| cluster.see(Seen::Slice(watcher::Event::Apply(slice)));
            apply(slice("a", "web", &json!({}), "m"));
            assert!(has_endpoints(&cluster), "{name}, and back");
        }
    }

    #[test]
    fn endpoints_are_nodeless_if_none_names_a_node() {
        let is_nodeless = |cluster: &ApiCache| cluster.announced().iter().next().unwrap().1.are_endpoints_nodeless;
        let mut cluster = announced_on(&["m"]);
        assert!(!is_nodeless(&cluster));

        let gateway = json!({"metadata": {"namespace": "default", "name": "a", "labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": [{"addresses": ["192.192.192.192"]}]});
        cluster.see(Seen::Slice(watcher::Event::Apply(
            serde_json::from_value(gateway).unwrap(),
        )));
        assert!(is_nodeless(&cluster));

        cluster.see(Seen::Slice(watcher::Event::Apply(slice(
            "b",
            "web",
            &json!({}),
            "deleted",
        ))));
        assert!(!is_nodeless(&cluster));
    }

    #[test]
    fn endpoints_count_on_nodes_that_exist_whichever_is_heard_of_first() {
        let mut cluster = announced_on(&["m"]);
        cluster.see(Seen::Slice(watcher::Event::Apply(slice("a", "web", &json!({}), "w11"))));
        assert_eq!(endpoint_nodes(&cluster), [""; 0]);
        assert!(cluster.announced().iter().next().unwrap().1.has_endpoints);
        see_node(&mut cluster, json!({"metadata": {"name": "w11"}}));
        assert_eq!(endpoint_nodes(&cluster), ["w11"]);
        let gone = serde_json::from_value(json!({"metadata": {"name": "w11"}})).unwrap();
        cluster.see(Seen::Node(watcher::Event::Delete(gone)));
        assert_eq!(endpoint_nodes(&cluster), [""; 0]);
    }

    #[test]
    fn what_an_object_says_touches_what_depends_on_it_and_what_says_nothing_new_touches_nothing() {
        let mut cluster = announced_on(&["m"]);
        let vips = Scope::Vips(BTreeSet::from([ip("10.0.0.1"), ip("fd00::1")]));
        assert_eq!(cluster.touched(), Scope::All, "a node came");
        let with_label = |label: &str, version: &str| json!({"metadata": {"name": "m", "resourceVersion": version, "labels": {label: ""}}});
        let web = |policy| {
            let mut web = service("LoadBalancer", policy);
            web.metadata.resource_version = Some("7".into());
            watcher::Event::Apply(crds::Slim(web))
        };
        let slice = |version: &str, node: &str| {
            let mut slice = serde_json::to_value(json!({
                "metadata": {"namespace": "default", "name": "a", "labels": {"kubernetes.io/service-name": "web"}},
                "endpoints": [{"nodeName": node}]}))
            .unwrap();
            slice["metadata"]["resourceVersion"] = version.into();
            Seen::Slice(watcher::Event::Apply(serde_json::from_value(slice).unwrap()))
        };
        let node = |node| Seen::Node(watcher::Event::Apply(serde_json::from_value(node).unwrap()));
        let group = |version: &str, pool: &str, used: u32| {
            let group = json!({"metadata": {"namespace": "purelb", "name": "a", "resourceVersion": version},
                "spec": {"remote": {"v4pool": {"pool": pool, "subnet": pool}}}, "status": {"allocatedIPv4": used}});
            Seen::Group(watcher::Event::Apply(serde_json::from_value(group).unwrap()))
        };
        let agent = |version: &str, interface: &str, nodes: u32| {
            let agent = json!({"metadata": {"namespace": "purelb", "name": "a", "resourceVersion": version},
                "spec": {"local": {"localInterface": interface}}, "status": {"nodes": nodes}});
            Seen::Agent(watcher::Event::Apply(serde_json::from_value(agent).unwrap()))
        };
        for (name, seen, expected) in vec![
            ("an LBNodeAgent", agent("1", "default", 0), Scope::All),
            ("an LBNodeAgent's status", agent("2", "default", 1), Scope::default()),
            ("another interface", agent("3", "eth1", 1), Scope::All),
            ("a group", group("1", "10.9.0.0/24", 0), Scope::All),
            ("a group's status", group("2", "10.9.0.0/24", 1), Scope::default()),
            ("another range", group("3", "10.9.0.0/25", 1), Scope::All),
            ("the same Service", Seen::Service(web("Local")), Scope::default()),
            ("another policy", Seen::Service(web("Cluster")), vips.clone()),
            ("an endpoint", slice("1", "m"), vips.clone()),
            ("the same endpoint", slice("2", "m"), Scope::default()),
            ("a node's heartbeat", node(with_label("rack", "2")), Scope::default()),
            (
                "a node that is excluded",
                node(with_label(node::EXCLUDED, "3")),
                Scope::All,
            ),
            (
                "a node that comes",
                node(json!({"metadata": {"name": "w11"}})),
                Scope::All,
            ),
        ] {
            cluster.see(seen);
            assert_eq!(cluster.touched(), expected, "{name}");
            assert!(cluster.touched().is_empty(), "{name}");
        }
        let gone = crds::Slim(service("LoadBalancer", "Cluster"));
        cluster.see(Seen::Service(watcher::Event::Delete(gone)));
        assert_eq!(cluster.touched(), vips);
    }

    #[test]
    fn a_service_that_changed_its_type_is_deleted_to_a_watch_of_load_balancers_and_its_addresses_end() {
        let mut cluster = announced_on(&["m"]);
        let gone = crds::Slim(service("ClusterIP", "Local"));
        cluster.see(Seen::Service(watcher::Event::Delete(gone)));
        assert!(cluster.announced().iter().next().is_none());
        assert_eq!(cluster.ended().services, [ServiceKey::new("default", "web")]);
    }

    #[test]
    fn a_service_that_another_came_in_place_of_has_ended_with_an_address_or_without() {
        for has_address in [true, false] {
            let mut cluster = announced_on(&["m"]);
            assert!(cluster.ended().services.is_empty());
            let mut another = service("LoadBalancer", "Cluster");
            another.metadata.uid = Some("another".into());
            if !has_address {
                another.status = None;
            }
            cluster.see(Seen::Service(watcher::Event::Apply(crds::Slim(another))));
            assert_eq!(
                cluster.ended().services,
                [ServiceKey::new("default", "web")],
                "{has_address}"
            );
            assert_eq!(cluster.announced().iter().next().is_some(), has_address);
            assert!(!cluster.touched().is_empty());
        }
    }
}
