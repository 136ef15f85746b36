//! Runs the agents' check for `Local` Services whose VIP owner can't reach any of their Pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::ServiceKey;
use decisions::placement::plan::{self, CandidateNode, PlanInput, UnannouncedReason, UnreachableReason};

use super::election::to_candidate;
use super::{AgentLiveness, ClusterView, ElectionResult};

pub(super) type UnreachableServices = BTreeMap<(IpAddr, ServiceKey), UnreachableReason>;

impl ClusterView<'_> {
    /// Returns the reason if the node that announces a VIP can't reach any of the Service's Pods.
    pub(crate) fn unreachable_reason(&self, key: &ServiceKey, ip: IpAddr) -> Option<UnreachableReason> {
        let unreachable = self.unreachable_services.get_or_init(|| {
            let vips = self.services.values().flat_map(|managed| &managed.vips);
            self.find_unreachable(vips.filter_map(|vip| Some((vip.ip, vip.announcement.owner()?))), None)
        });
        unreachable.get(&(ip, key.clone())).copied()
    }

    /// The Services that would lose the path to their Pods if a node were drained.
    pub(crate) fn services_cut_off_by_drain(&self, node: &str) -> BTreeSet<ServiceKey> {
        let already_cut_off = self.cut_off_services(None);
        let cut_off = self.cut_off_services(Some(node));
        cut_off
            .difference(&already_cut_off)
            .map(|(_, key)| key.clone())
            .collect()
    }

    fn cut_off_services(&self, drained: Option<&str>) -> BTreeSet<(IpAddr, ServiceKey)> {
        let results = self.run_elections(drained, None);
        let mut owners = Vec::new();
        let mut cut_off = BTreeSet::new();
        for (ip, result) in &results {
            match result {
                ElectionResult::Node(owner) => owners.push((*ip, owner.as_str())),
                ElectionResult::Nobody(UnannouncedReason::NoEndpoint) => {
                    let services = self.api_cache.managed_services().services_with_vip(*ip);
                    cut_off.extend(services.map(|(key, _)| (*ip, key.clone())));
                }
                _ => {}
            }
        }

        cut_off.extend(self.find_unreachable(owners.into_iter(), drained).into_keys());
        cut_off
    }

    fn find_unreachable<'n>(
        &self,
        owners: impl Iterator<Item = (IpAddr, &'n str)>,
        drained: Option<&str>,
    ) -> UnreachableServices {
        let has_input = ["nodes", "lbnodes", "servicegroups"]
            .iter()
            .all(|kind| self.cluster.was_read(kind));
        if !has_input {
            return BTreeMap::new();
        }

        let mut vips_by_owner: BTreeMap<&str, Vec<IpAddr>> = BTreeMap::new();
        for (ip, owner) in owners.collect::<BTreeSet<_>>() {
            vips_by_owner.entry(owner).or_default().push(ip);
        }

        self.with_plan_input(&self.possible_pod_nodes(drained), |input| {
            let mut unreachable = BTreeMap::new();
            for (local_node, vips) in vips_by_owner {
                unreachable.extend(plan::unreachable_from_owner(&PlanInput { local_node, ..input }, &vips));
            }
            unreachable
        })
    }

    /// Returns the nodes that could run a Pod, as the agents see them through gossip. This includes drained nodes and
    /// nodes that never had an agent.
    fn possible_pod_nodes(&self, drained: Option<&str>) -> BTreeMap<String, CandidateNode> {
        let mut nodes = BTreeMap::new();
        for (name, agent) in &self.agents {
            if matches!(agent.liveness, AgentLiveness::Reporting | AgentLiveness::Missing) {
                let mut node = to_candidate(agent);
                node.is_withdrawn = !agent.can_announce() || drained == Some(name);
                node.lacks_dsr |= !node.has_subnets();
                nodes.insert(name.clone(), node);
            }
        }
        nodes
    }
}
