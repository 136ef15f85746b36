//! Whether DSR chooses the Pods of a Service's new connections, or kube-proxy does.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crds::lbnode::DsrStatus;
use crds::{Family, ServiceKey};
use decisions::endpoint_slice::{NodeNameHash, TCP};
use decisions::placement::plan::{DsrMode, ManagedService, excluded_pods_rest};

use super::{AgentLiveness, ClusterView, ElectionResult};

/// Why a Service's Pods on a drained node still get new connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DrainGap {
    /// No node that remains in service has one of the Service's Pods.
    NoOtherPod,
    /// kube-proxy chooses among all Pods, for the given reason.
    KubeProxyChooses(String),
    /// With the label alone, the node's Pods keep their share like those of a control plane node.
    NotCordoned,
}

impl ClusterView<'_> {
    /// Returns the reason if a Service doesn't use DSR even on nodes where DSR works.
    pub(crate) fn why_service_lacks_dsr(&self, key: &ServiceKey) -> Option<String> {
        let service = self.announced_service(key)?;
        let has_hints = self.api_cache.endpoints(key).any(|slice| slice.has_hints);
        let is_unnumbered = self.services.get(key)?.vips.iter().any(|vip| {
            let owner = vip.announcement.owner().and_then(|owner| self.agents.get(owner));
            owner.is_some_and(|owner| owner.unnumbered_subnet_of(vip.ip).is_some())
        });

        let cause = match DsrMode::for_service(self.api_cache.groups(), service) {
            _ if is_unnumbered => "the node has no address of its own in the subnet",
            DsrMode::Never => "its group has directServerReturn: false",
            _ if service.has_other_proxy => "it has the label service.kubernetes.io/service-proxy-name",
            _ if has_hints && !service.is_traffic_local => "it has trafficDistribution or topology hints",
            DsrMode::Auto if service.is_sticky => "session affinity needs directServerReturn: true in its group",
            DsrMode::Auto => return self.unusual_endpoint(key).map(|endpoint| endpoint.to_string()),
            DsrMode::Always => return None,
        };
        Some(cause.to_owned())
    }

    /// Returns a Service's ports that have fallen back to kube-proxy, each with the nodes that report it.
    pub(crate) fn fallback_ports(&self, service: &ManagedService) -> BTreeMap<SocketAddr, Vec<&str>> {
        let is_own_port = |address: &SocketAddr| {
            let mut ports = service.ports.iter().filter(|port| port.protocol == TCP);
            service.vips.contains(&address.ip()) && ports.any(|port| port.port == address.port())
        };
        let mut nodes_by_port: BTreeMap<SocketAddr, Vec<&str>> = BTreeMap::new();
        for (node, agent) in &self.agents {
            let status = agent.status.filter(|_| agent.liveness == AgentLiveness::Reporting);
            let ports = status.into_iter().flat_map(|status| &status.dsr_fallback_ports);
            for port in ports.filter_map(|port| port.parse().ok()).filter(is_own_port) {
                nodes_by_port.entry(port).or_default().push(node);
            }
        }
        nodes_by_port
    }

    /// Returns the Services whose Pods on `node` would still get new connections after a drain, by cause.
    pub(crate) fn drain_gaps(&self, node: &str) -> BTreeMap<DrainGap, Vec<&ServiceKey>> {
        let owners = self.run_elections(Some(node), None);
        let mut gaps: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, service) in self.api_cache.managed_services().iter() {
            let drain = ServiceDrain {
                view: self,
                key,
                service,
                node,
            };
            if let Some(gap) = drain.find_gap(&owners) {
                gaps.entry(gap).or_default().push(key);
            }
        }
        gaps
    }
}

/// A Service after `node` has been drained.
struct ServiceDrain<'a> {
    view: &'a ClusterView<'a>,
    key: &'a ServiceKey,
    service: &'a ManagedService,
    node: &'a str,
}

impl ServiceDrain<'_> {
    fn find_gap(&self, owners: &BTreeMap<IpAddr, ElectionResult>) -> Option<DrainGap> {
        let cache = &self.view.api_cache;
        if self.service.vips.is_empty() || !self.service.endpoint_nodes.iter().any(|name| name == self.node) {
            return None;
        }

        let is_local = self.service.is_traffic_local;
        if self.other_pod_nodes().all(|name| is_local && cache.is_excluded(name)) {
            return Some(DrainGap::NoOtherPod);
        }
        if is_local {
            return None;
        }

        let mut vips = self.service.vips.iter();
        let cause = self.find_service_cause();
        if let Some(cause) = cause.or_else(|| vips.find_map(|vip| self.find_node_cause(*vip, owners.get(vip)?))) {
            return Some(DrainGap::KubeProxyChooses(cause));
        }
        (!cache.node(self.node)?.is_cordoned).then_some(DrainGap::NotCordoned)
    }

    fn mode(&self) -> DsrMode {
        DsrMode::for_service(self.view.api_cache.groups(), self.service)
    }

    /// The other nodes that have a Pod and aren't drained themselves.
    fn other_pod_nodes(&self) -> impl Iterator<Item = &str> {
        let nodes = self.service.endpoint_nodes.iter().map(AsRef::<str>::as_ref);
        nodes.filter(|name| *name != self.node && !self.view.api_cache.is_draining(name))
    }

    /// Finds a setting that leaves the choice of Pod to kube-proxy.
    fn find_service_cause(&self) -> Option<String> {
        let (view, service) = (self.view, self.service);
        if let Some(cause) = view.why_service_lacks_dsr(self.key) {
            return Some(cause);
        }

        let mut endpoints = view.api_cache.endpoints(self.key).flat_map(|slice| &slice.endpoints);
        let cause = if view
            .cluster
            .kube_proxy
            .as_ref()
            .is_some_and(|proxy| proxy.mode == "ipvs")
        {
            "it runs in IPVS mode"
        } else if service.is_restricted {
            "the Service has loadBalancerSourceRanges"
        } else if service.is_sticky {
            "the Service has session affinity"
        } else if service.ports.iter().any(|port| !self.mode().is_safe_for(port)) {
            "a port doesn't use DSR, which is the default for UDP"
        } else if !view.fallback_ports(service).is_empty() {
            "a NetworkPolicy or firewall admits nodes but not clients"
        } else if endpoints.any(|endpoint| endpoint.node.is_none()) {
            "an endpoint is outside the cluster"
        } else {
            return None;
        };
        Some(cause.to_owned())
    }

    /// Finds a property of a VIP's nodes that leaves the choice of Pod to kube-proxy.
    fn find_node_cause(&self, vip: IpAddr, owner: &ElectionResult) -> Option<String> {
        let (view, mode) = (self.view, self.mode());
        let (receivers, eligible): (Vec<&str>, BTreeSet<String>) = match owner {
            ElectionResult::Node(owner) => (vec![owner], view.ranked_candidates(vip).into_iter().collect()),
            ElectionResult::Routed if view.nodes_without_tunnel(vip).is_some() => {
                return Some("the VIP's nodes are in several subnets".to_owned());
            }
            ElectionResult::Routed => {
                let nodes: Vec<_> = view.agents_routing(vip).map(|(name, _)| name).collect();
                (nodes.clone(), nodes.into_iter().map(str::to_owned).collect())
            }
            ElectionResult::Nobody(_) => return None,
        };

        let is_off = |status: &DsrStatus| !(status.active || (mode == DsrMode::Always && status.is_overridable()));
        let lacks_dsr = |name: &&str| {
            view.agents
                .get(*name)
                .and_then(|it| it.forwarding())
                .is_some_and(is_off)
        };
        if let Some(name) = receivers.into_iter().filter(|name| *name != self.node).find(lacks_dsr) {
            return Some(format!("DSR is off on {name}"));
        }

        let (excluded, others): (Vec<_>, Vec<_>) =
            self.other_pod_nodes().partition(|it| view.api_cache.is_excluded(it));
        if let Some(name) = others.iter().find(|name| !eligible.contains(**name)) {
            return Some(format!("{name} has a Pod but can't announce the VIP"));
        }

        let [excluded_pods, other_pods] = [excluded, others].map(|nodes| self.count_pods(&nodes, Family::of(vip)));
        let needs_excluded_pods = mode == DsrMode::Auto && !excluded_pods_rest(excluded_pods, other_pods);
        needs_excluded_pods.then(|| {
            "most other Pods are on excluded nodes, and the group doesn't set directServerReturn: true".to_owned()
        })
    }

    fn count_pods(&self, nodes: &[&str], family: Family) -> u32 {
        let nodes: BTreeSet<_> = nodes.iter().map(|name| NodeNameHash::from_name(name)).collect();
        let endpoints = self
            .view
            .api_cache
            .endpoints(self.key)
            .flat_map(|slice| &slice.endpoints);
        let ready = endpoints.filter(|endpoint| endpoint.is_ready && Family::of(endpoint.address) == family);
        let on_nodes = ready.filter(|endpoint| endpoint.node.is_some_and(|node| nodes.contains(&node)));
        on_nodes.map(|_| 1).sum()
    }
}
