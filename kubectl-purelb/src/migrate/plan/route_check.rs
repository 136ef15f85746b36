//! Checks that at least one node will hold and advertise each routed VIP. With `externalTrafficPolicy: Local`, only
//! nodes with a Pod can do that. If those are control plane nodes, they are usually tainted, and often excluded from
//! load balancing.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use crds::service::{ingress, is_traffic_local};
use crds::{Announce, ServiceKey};
use decisions::endpoint_slice::NodeNameHash;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, PodSpec, Service};
use kube::ResourceExt;
use serde::Deserialize;
use serde_json::Value;

use crate::input::files::string_at;
use crate::output::render::{join_all, join_first};
use crate::view::{AgentView, ClusterView, can_run_on};

/// The node label that the migration guide uses to move a node's BGP sessions to Bellwether's routing daemon.
const BGP_LABEL: &str = "purelb.io/bgp";
const MAX_LISTED_NODES: usize = 4;

/// Why a node doesn't advertise a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    Excluded,
    NoAgent,
    NotSelected,
    /// The node has no routing daemon, but it still holds the VIP.
    NoDaemon,
}

impl Obstacle {
    const fn remedy(self) -> &'static str {
        match self {
            Self::Excluded => {
                "remove the label node.kubernetes.io/exclude-from-external-load-balancers, or set ignoreExcludeLabel \
                 in the LBNodeAgent"
            }
            Self::NoAgent => "run an agent there, and give it an LBNodeAgent",
            Self::NotSelected => "add the node to the ServiceGroup's nodeSelector",
            Self::NoDaemon => {
                "enable the chart's BIRD or FRR with bird.tolerations or frr.tolerations for its taints, and a \
                 nodeSelector that includes it (docs/migrate.md#3-move-the-bgp-sessions)"
            }
        }
    }
}

/// A routed VIP that no node advertises.
#[derive(Debug)]
pub(super) struct StrandedVip<'a> {
    ip: IpAddr,
    needs_pod: bool,
    nodes: BTreeMap<Obstacle, Vec<&'a str>>,
}

impl StrandedVip<'_> {
    pub(super) fn has_holder(&self) -> bool {
        self.nodes.contains_key(&Obstacle::NoDaemon)
    }
}

impl fmt::Display for StrandedVip<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.has_holder() { "advertise" } else { "hold" };
        write!(f, "no node would {verb} {}", self.ip)?;
        if self.needs_pod {
            f.write_str(", because only its Pods' nodes can with externalTrafficPolicy: Local")?;
        }

        let remedies = self.nodes.iter().map(|(obstacle, nodes)| {
            let nodes = join_first(nodes, MAX_LISTED_NODES, ", ");
            format!(". For {nodes}, {}", obstacle.remedy())
        });
        f.write_str(&join_all(remedies, ""))
    }
}

pub(super) struct RouteCheck<'a> {
    view: &'a ClusterView<'a>,
    /// Each node, with the obstacle that stops it from advertising any VIP, if there is one.
    nodes: Vec<(&'a str, NodeNameHash, Option<Obstacle>)>,
}

impl<'a> RouteCheck<'a> {
    /// `objects` must include the routing daemon's DaemonSet, if there is one.
    pub(super) fn new(view: &'a ClusterView<'a>, objects: &[Value]) -> Self {
        let cluster = view.cluster;
        let daemons = RoutingDaemons::new(view, objects);
        let is_known = cluster.has_agents() && cluster.was_read("nodes") && cluster.was_read("lbnodes");

        let agents = view.agents.iter().filter(|_| is_known);
        let nodes = agents.filter_map(|(name, agent)| {
            let obstacle = match agent.node? {
                _ if agent.is_excluded => Some(Obstacle::Excluded),
                _ if !agent.can_announce() => Some(Obstacle::NoAgent),
                node => (!daemons.will_serve(agent, node)).then_some(Obstacle::NoDaemon),
            };
            Some((name.as_str(), NodeNameHash::from_name(name), obstacle))
        });
        Self {
            view,
            nodes: nodes.collect(),
        }
    }

    /// Finds a VIP of the Service that no node would advertise. If there are several, it prefers one that no node would
    /// have on an interface either.
    pub(super) fn find_stranded(&self, service: &Service) -> Option<StrandedVip<'a>> {
        let stranded = ingress(service)
            .into_iter()
            .filter_map(|ip| self.check_vip(service, ip));
        stranded.min_by_key(StrandedVip::has_holder)
    }

    fn check_vip(&self, service: &Service, ip: IpAddr) -> Option<StrandedVip<'a>> {
        let view = self.view;
        let group = view.ledger.group_of(ip)?;
        let is_on_link = view.active_agents().any(|(_, agent)| view.has_subnet_for(agent, ip));
        if is_on_link || view.ledger.group(group)?.announce == Announce::Local {
            return None;
        }

        // A `Local` Service's VIP is routed only by nodes with a Pod. The exception is a Service whose endpoints name
        // no nodes, because every node routes its VIP. A Service without any endpoints is not such an exception.
        let key = ServiceKey::of(service);
        let slices = view.api_cache.endpoints(&key);
        let pod_nodes: Vec<_> = slices.flat_map(|it| it.ready.iter().chain(&it.serving)).collect();
        let needs_pod = is_traffic_local(service) && (!pod_nodes.is_empty() || view.lacks_endpoints(&key));

        let ranking = view.api_cache.groups().ranking(group);
        let mut nodes: BTreeMap<Obstacle, Vec<&str>> = BTreeMap::new();
        for &(name, hash, obstacle) in &self.nodes {
            if needs_pod && !pod_nodes.contains(&&hash) {
                continue;
            }
            let is_left_out = ranking.is_some_and(|ranking| ranking.tier_of(name).is_none());
            let obstacle = is_left_out
                .then_some(Obstacle::NotSelected)
                .into_iter()
                .chain(obstacle)
                .min()?;
            nodes.entry(obstacle).or_default().push(name);
        }
        (!nodes.is_empty()).then_some(StrandedVip { ip, needs_pod, nodes })
    }
}

/// Describes where the chart's routing daemon will run once the BGP sessions have moved.
struct RoutingDaemons {
    /// Whether any LBNodeAgent has BGP settings. If none has, another program or a static route directs the traffic to
    /// the nodes.
    is_configured: bool,
    /// Whether any routing daemon is running yet. Until then, the nodes are not expected to have [`BGP_LABEL`].
    has_started: bool,
    pod_specs: Vec<PodSpec>,
}

impl RoutingDaemons {
    fn new(view: &ClusterView<'_>, objects: &[Value]) -> Self {
        let cluster = view.cluster;
        let is_daemon = |object: &&Value| {
            let component = string_at(object, "/metadata/labels/component").trim_start_matches("purelb-");
            string_at(object, "/kind") == "DaemonSet"
                && string_at(object, "/metadata/namespace") == cluster.namespace
                && matches!(component.split('-').next(), Some("bird" | "frr"))
        };
        let to_pod_spec = |object| DaemonSet::deserialize(object).ok()?.spec?.template.spec;
        let mut pod_specs: Vec<PodSpec> = objects.iter().filter(is_daemon).filter_map(to_pod_spec).collect();

        let has_started = view.reporting_agents().any(|(_, it)| it.routing_daemon().is_some());
        if pod_specs.is_empty() && !has_started {
            // Assume the chart's default DaemonSet, which has no tolerations.
            pod_specs.push(PodSpec::default());
        }
        Self {
            is_configured: cluster.agent_configs.iter().any(|config| config.spec.bgp.is_some()),
            has_started,
            pod_specs,
        }
    }

    fn will_serve(&self, agent: &AgentView<'_>, node: &Node) -> bool {
        let mut node = node.clone();
        if !self.has_started {
            node.labels_mut().insert(BGP_LABEL.to_owned(), "true".to_owned());
        }
        let is_scheduled = self.pod_specs.iter().any(|spec| can_run_on(spec, &node));
        !self.is_configured || agent.routing_daemon().is_some() || is_scheduled
    }
}
