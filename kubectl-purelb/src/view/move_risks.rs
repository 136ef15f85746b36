//! Finds the nodes that a VIP or a Pod can move to, but that couldn't announce the VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::{Family, ServiceKey};
use decisions::lbnodeagents::select_bgp_config;
use decisions::placement::plan::VipPolicy;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::PodSpec;
use kube::ResourceExt;

use super::agent_scheduling::can_run_on;
use super::{AgentView, ClusterView};
use crate::cluster::snapshot::filter_by_namespace;
use crate::output::render::{join_first, pluralize};

const MAX_LISTED: usize = 4;

/// The reason why a node can't announce a group's VIPs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodeGap {
    /// The group's `interface` is missing or down.
    Interface(String),
    /// The node is in the same network as the announcing nodes, but lacks this further subnet.
    Subnet(IpNet),
    /// The node shares no subnet with the announcing nodes, as in another rack.
    OtherNetwork(IpNet),
    /// The node has another of the group's subnets, so the group is meant to span several networks.
    OtherRange(IpNet),
    RoutingDaemon,
    BgpNeighbor,
    BgpSession,
}

/// Nodes with the same gap, and the Services of a group that depend on them.
#[derive(Debug)]
pub(crate) struct MoveRisk<'a> {
    pub(crate) group: &'a str,
    pub(crate) gap: NodeGap,
    nodes: BTreeSet<&'a str>,
    /// The `Local` Services, which fail if their Pods move to these nodes.
    local_services: BTreeSet<&'a ServiceKey>,
    /// The Services in `local_services` whose Pods weren't read. Their Pods are assumed to run anywhere.
    unread_services: BTreeSet<&'a ServiceKey>,
    /// The node that alone can announce the VIPs, if there is only one.
    sole_node: Option<&'a str>,
}

/// VIPs that the same nodes can announce. Each set is examined once, however many Services it has.
struct VipSet<'a> {
    sample: IpAddr,
    local_services: Vec<&'a ServiceKey>,
}

impl MoveRisk<'_> {
    pub(crate) fn describe(&self) -> String {
        let (lacking, fix) = match &self.gap {
            NodeGap::Interface(name) => (format!("working interface {name}"), "Create the interface"),
            NodeGap::Subnet(subnet) => (format!("interface in {subnet}"), "Connect the node to that subnet"),
            NodeGap::OtherNetwork(subnet) | NodeGap::OtherRange(subnet) => {
                (format!("interface in {subnet}"), "Keep the Pods in that subnet")
            }
            NodeGap::RoutingDaemon => ("routing daemon".to_owned(), "Run the daemon there"),
            NodeGap::BgpNeighbor => ("BGP neighbour".to_owned(), "Configure one"),
            NodeGap::BgpSession => ("established BGP session".to_owned(), "Repair the session"),
        };

        let effect = if !self.local_services.is_empty() {
            let services = join_first(&self.local_services, MAX_LISTED, ", ");
            format!("{services} (externalTrafficPolicy: Local) will fail if the Pods move there")
        } else if let Some(node) = self.sole_node {
            format!("no node can take over the VIPs from {node}")
        } else {
            "the VIPs can't fail over there".to_owned()
        };
        let unchecked = match self.unread_services.intersection(&self.local_services).count() {
            0 => String::new(),
            count => format!(
                ". Not checked: whether the Pods of {} can run there",
                pluralize(count, "Service")
            ),
        };
        format!(
            "there is no {lacking} on {}, so {effect}. {fix}. If only some nodes should serve ServiceGroup {}, give it \
             a nodeSelector{unchecked}",
            join_first(&self.nodes, MAX_LISTED, ", "),
            self.group
        )
    }
}

impl ClusterView<'_> {
    pub(crate) fn move_risks(&self) -> Vec<MoveRisk<'_>> {
        let mut risks = BTreeMap::new();
        for ((group, subnet, _), vips) in self.vip_sets() {
            let (able, unable) = self.split_candidates(vips.sample, subnet.is_some());
            // Other findings report a VIP that no node can announce.
            if able.is_empty() || are_dedicated(&able) {
                continue;
            }

            let mut nodes_by_gap: BTreeMap<NodeGap, Vec<NamedAgent<'_>>> = BTreeMap::new();
            for (name, agent) in unable.into_iter().filter(|(_, agent)| agent.is_untainted()) {
                let gap = match subnet {
                    Some(subnet) => self.find_link_gap(group, subnet, agent, &able),
                    None if self.has_bgp_turned_off(agent) => None,
                    None => find_bgp_gap(agent),
                };
                if let Some(gap) = gap {
                    nodes_by_gap.entry(gap).or_default().push((name, agent));
                }
            }

            let sole_node = able.first().filter(|_| able.len() == 1).map(|(name, _)| *name);
            for (gap, nodes) in nodes_by_gap {
                let mut exposed = vips.local_services.clone();
                exposed.retain(|key| self.can_pods_move_to(key, &nodes));
                // A missing link is probably a mistake. Racks and nodes without BGP are normal until they can do harm.
                let is_mistake = matches!(gap, NodeGap::Interface(_) | NodeGap::Subnet(_));
                if !is_mistake && sole_node.is_none() && exposed.is_empty() {
                    continue;
                }

                let risk = risks.entry((group, gap.clone())).or_insert_with(|| MoveRisk {
                    group,
                    gap,
                    nodes: BTreeSet::new(),
                    local_services: BTreeSet::new(),
                    unread_services: BTreeSet::new(),
                    sole_node,
                });
                risk.nodes.extend(nodes.iter().map(|(name, _)| name));
                let unread = exposed
                    .iter()
                    .filter(|key| !self.cluster.pod_samples.contains_key(**key));
                risk.unread_services.extend(unread);
                risk.local_services.extend(exposed);
            }
        }
        risks.into_values().collect()
    }

    /// Describes the risks for the `Local` Services whose Pods would leave `node` in a drain.
    pub fn eviction_risks(&self, node: &str) -> Vec<String> {
        let mut risks = self.move_risks();
        risks.retain_mut(|risk| {
            risk.nodes.remove(node);
            let has_pod = |key: &&ServiceKey| self.announced_service(key).is_some_and(|it| it.has_pod_on(node));
            risk.local_services.retain(has_pod);
            !risk.nodes.is_empty() && !risk.local_services.is_empty()
        });
        risks.iter().map(MoveRisk::describe).collect()
    }

    /// Whether a Service's Pods can be scheduled on any of `nodes`. Pods that weren't read are assumed to run anywhere.
    fn can_pods_move_to(&self, key: &ServiceKey, nodes: &[NamedAgent<'_>]) -> bool {
        let sample = self.cluster.pod_samples.get(key);
        let pods = sample.map_or(&[][..], |it| &it.placements);
        pods.is_empty() || pods.iter().any(|pod| nodes.iter().any(|(_, node)| node.can_run(pod)))
    }

    /// Groups the VIPs by ServiceGroup, subnet and IP family. Routed VIPs have no subnet.
    fn vip_sets(&self) -> BTreeMap<(&str, Option<IpNet>, Family), VipSet<'_>> {
        let subnets = self.node_count_by_subnet();
        let mut sets = BTreeMap::new();
        for (key, managed) in &self.services {
            let service = self.announced_service(key);
            let follows_pods = service.is_some_and(|it| it.is_traffic_local && !it.are_endpoints_nodeless);
            for vip in &managed.vips {
                let is_routed = vip.announcement.is_routed();
                let subnet = subnets.keys().rfind(|net| !is_routed && net.contains(&vip.ip)).copied();
                let Some(group) = vip.group.as_deref().filter(|_| is_routed || subnet.is_some()) else {
                    continue;
                };

                let set = sets.entry((group, subnet, Family::of(vip.ip))).or_insert(VipSet {
                    sample: vip.ip,
                    local_services: Vec::new(),
                });
                set.local_services.extend(follows_pods.then_some(key));
            }
        }
        sets
    }

    /// Returns the nodes that could announce a VIP, and the other nodes that its group selects.
    fn split_candidates(&self, ip: IpAddr, is_local: bool) -> (Vec<NamedAgent<'_>>, Vec<NamedAgent<'_>>) {
        let policy = VipPolicy::of(self.api_cache.groups(), self.api_cache.managed_services(), ip);
        let ranked = BTreeSet::from_iter(if is_local {
            self.ranked_candidates(ip)
        } else {
            Vec::new()
        });

        // A node without any interface is starting, or reports a problem of its own.
        let is_ready = |agent: &AgentView<'_>| agent.status.is_some_and(|status| !status.interfaces.is_empty());
        self.reachable_agents()
            .filter(|(name, agent)| policy.selects(name) && is_ready(agent))
            .partition(|(name, agent)| {
                if is_local {
                    ranked.contains(*name)
                } else {
                    agent.has_bgp_session()
                }
            })
    }

    /// Whether a node's LBNodeAgent says `neighbors: []`, which closes its sessions on purpose.
    fn has_bgp_turned_off(&self, agent: &AgentView<'_>) -> bool {
        let configs: Vec<_> = filter_by_namespace(&self.cluster.agent_configs, &self.cluster.namespace).collect();
        let selected = agent.node.and_then(|node| select_bgp_config(&configs, node.labels()));
        selected.is_some_and(|(_, bgp)| bgp.neighbors.as_ref().is_some_and(Vec::is_empty))
    }

    fn find_link_gap(
        &self,
        group: &str,
        subnet: IpNet,
        agent: &AgentView<'_>,
        able: &[NamedAgent<'_>],
    ) -> Option<NodeGap> {
        let group = self.ledger.group(group)?;
        // PLB221, PLB222 and PLB229 report withheld subnets and differing netmasks.
        let own: Vec<IpNet> = agent.subnets().iter().map(|(_, net)| net.trunc()).collect();
        let mut known = own.iter().copied().chain(agent.withheld_subnets());
        if known.any(|net| net.contains(&subnet) || subnet.contains(&net)) {
            return None;
        }

        let mut ranges = group.pools().iter().map(|pool| pool.range.first());
        if ranges.any(|ip| ip.is_ipv4() == subnet.addr().is_ipv4() && self.has_subnet_for(agent, ip)) {
            return Some(NodeGap::OtherRange(subnet));
        }
        if let Some(interface) = &group.interface {
            return Some(NodeGap::Interface(interface.clone()));
        }

        // An LBNodeAgent with a nodeSelector gives its nodes different interfaces on purpose.
        let config_name = |agent: &AgentView<'_>| agent.config.and_then(|config| config.metadata.name.clone());
        if able.iter().all(|(_, other)| config_name(other) != config_name(agent)) {
            return None;
        }
        let mut others = able.iter().flat_map(|(_, other)| other.subnets());
        let is_neighbor = others.any(|(_, net)| own.contains(&net.trunc()));
        Some(if is_neighbor {
            NodeGap::Subnet(subnet)
        } else {
            NodeGap::OtherNetwork(subnet)
        })
    }
}

type NamedAgent<'a> = (&'a str, &'a AgentView<'a>);

fn find_bgp_gap(agent: &AgentView<'_>) -> Option<NodeGap> {
    match agent.routing_daemon() {
        None => Some(NodeGap::RoutingDaemon),
        Some(_) if agent.has_unqueried_daemon() => None,
        Some(daemon) if daemon.sessions.is_empty() && daemon.problem.is_none() => Some(NodeGap::BgpNeighbor),
        Some(_) => Some(NodeGap::BgpSession),
    }
}

impl AgentView<'_> {
    /// Whether Pods without tolerations can move to this node.
    pub(crate) fn is_untainted(&self) -> bool {
        self.can_run(&PodSpec::default())
    }

    fn can_run(&self, pod: &PodSpec) -> bool {
        self.node.is_some_and(|node| can_run_on(pod, node))
    }
}

/// Whether taints set all these nodes apart, as with edge nodes that alone have a public network.
fn are_dedicated(agents: &[NamedAgent<'_>]) -> bool {
    !agents.iter().any(|(_, agent)| agent.is_untainted())
}
