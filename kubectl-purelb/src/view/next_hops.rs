//! The nodes to which routers send a routed VIP's traffic, and their BFD sessions.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::state::BfdSession;
use decisions::placement::conflict::RETAINED_ADDRESS_SECONDS;
use decisions::placement::plan::{VipPolicy, routing_nodes};
use kube::ResourceExt;

use super::{AgentLiveness, AgentView, AnnouncementState, ClusterView};

impl<'a> ClusterView<'a> {
    /// The nodes that hold a routed VIP, with or without a running agent.
    pub(crate) fn next_hops(&self, ip: IpAddr) -> impl Iterator<Item = (&str, &AgentView<'a>)> {
        self.agents_routing(ip).chain(self.stopped_next_hops(ip))
    }

    /// Returns the nodes on which a stopped agent may have left the routed VIP `ip`. The nodes have to be inferred,
    /// because an agent reports only how many VIPs it left.
    pub(crate) fn stopped_next_hops(&self, ip: IpAddr) -> impl Iterator<Item = (&str, &AgentView<'a>)> {
        let agents = self.agents.iter().map(|(name, agent)| (name.as_str(), agent));
        agents.filter(move |(name, agent)| {
            self.has_left_routes(name, agent)
                && self.may_have_held(name, agent, ip)
                && (self.should_route(name, ip) || self.nodes_with_surplus_routes().contains(*name))
        })
    }

    fn should_route(&self, name: &str, ip: IpAddr) -> bool {
        routing_nodes(self.api_cache.managed_services(), self.api_cache.groups(), ip)(name)
    }

    /// Returns the nodes whose stopped agent left more routed VIPs than the node should have now. This happens when a
    /// `Local` Service's Pod moves away, for example.
    fn nodes_with_surplus_routes(&self) -> &BTreeSet<String> {
        self.nodes_with_surplus_routes.get_or_init(|| {
            let vips = self.services.values().flat_map(|service| &service.vips);
            let routed = vips.filter(|vip| matches!(vip.announcement, AnnouncementState::Routed { .. }));
            let routed: BTreeSet<IpAddr> = routed.map(|vip| vip.ip).collect();

            let has_surplus = |name: &str, agent: &AgentView<'_>| {
                let is_due = |ip: &&IpAddr| self.should_route(name, **ip) && self.may_have_held(name, agent, **ip);
                let left = agent.status.map_or(0, |status| status.routed);
                usize::try_from(left).is_ok_and(|left| left > routed.iter().filter(is_due).count())
            };
            let agents = self.agents.iter();
            let surplus = agents.filter(|(name, agent)| self.has_left_routes(name, agent) && has_surplus(name, agent));
            surplus.map(|(name, _)| name.clone()).collect()
        })
    }

    fn has_left_routes(&self, name: &str, agent: &AgentView<'_>) -> bool {
        let is_stopped = matches!(agent.liveness, AgentLiveness::Stopped | AgentLiveness::Stale(_));
        let is_node_up = agent.node.is_some() && !agent.is_node_down() && !self.dead_nodes.contains(name);
        let report = agent.status.filter(|status| status.routed > 0);
        let age = report.and_then(|status| Some(self.seconds_since(status.renewed.as_ref()?.0)));
        is_stopped && is_node_up && age.is_some_and(|age| age <= RETAINED_ADDRESS_SECONDS.into())
    }

    fn may_have_held(&self, name: &str, agent: &AgentView<'_>, ip: IpAddr) -> bool {
        let services = self.api_cache.managed_services();
        let renewed = agent.status.and_then(|status| status.renewed.clone());
        let existed = |key| self.services.get(key).and_then(|it| it.service.creation_timestamp()) <= renewed;
        services.services_with_vip(ip).any(|(key, _)| existed(key))
            && VipPolicy::of(self.api_cache.groups(), services, ip).selects(name)
    }

    /// Returns a node's BFD sessions, or `None` if its agent's state wasn't read.
    pub(crate) fn bfd_sessions(&self, node: &str) -> Option<&'a [BfdSession]> {
        self.cluster.program_states.agents.get(node)?.bfd_sessions.as_deref()
    }
}
