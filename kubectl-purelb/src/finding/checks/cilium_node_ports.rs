//! Finds VIPs on which Cilium's kube-proxy replacement serves all node ports and host ports, before the port filter runs.
//!
//! By default, Cilium serves them on one address per IP family of each interface. It prefers a private address to a
//! public one, then the InternalIP, then a primary IPv4 address, and then the lowest. The agents keep routed VIPs out of
//! that choice.

use std::net::IpAddr;

use crds::Pool;

use super::distributions::{group_subject, internal_ips, pools};
use crate::cluster::network_plugins::is_public_for_cilium;
use crate::cluster::subject::Subject;
use crate::finding::codes::PLB219;
use crate::finding::model::{Finding, Scope};
use crate::view::{AgentView, ClusterView};

const ADVICE: &str = "In Cilium's chart, set nodePort.addresses to CIDRs that contain the node IPs and no pool";

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let plugins = &view.cluster.network_plugins;
    if plugins.cilium_mode.is_none() || !view.cluster.has_agents() {
        return Vec::new();
    }

    let networks = &plugins.cilium_node_port_networks;
    let mut findings = Vec::new();
    for (name, _, pool) in pools(view).filter(|(_, group, _)| !group.opens_node_ports) {
        let cause = if let Some(network) = networks.iter().find(|net| pool.range.overlaps(&(**net).into())) {
            format!("its nodePort.addresses has {network}")
        } else if networks.is_empty() && view.active_agents().any(|(_, agent)| may_be_chosen(agent, pool)) {
            "their interface has no node IP that it prefers".to_owned()
        } else {
            continue;
        };
        let message = format!(
            "Cilium can serve NodePorts and host ports on VIPs from {}, because {cause}. {ADVICE}",
            pool.text
        );
        findings.push(
            PLB219
                .finding(group_subject(name), message)
                .with_scope(Scope::NoService),
        );
    }
    findings
}

/// An upgrade keeps the dummy links that hold routed VIPs, so that their routes aren't withdrawn.
pub(super) fn check_upgrade(view: &ClusterView<'_>) -> Option<Finding> {
    let plugins = &view.cluster.network_plugins;
    let is_choosing = plugins.cilium_mode.is_some() && plugins.cilium_node_port_networks.is_empty();
    let message = "NodePorts and host ports answer on each node's lowest routed VIP. To close them, drain and undrain \
                   each node with kubectl purelb after the upgrade";
    (is_choosing && view.routing_agents().next().is_some())
        .then(|| PLB219.finding(Subject::Software("Cilium"), message))
}

/// Whether Cilium can prefer one of a pool's local VIPs to the addresses that the node has on the same interface.
fn may_be_chosen(agent: &AgentView<'_>, pool: &Pool) -> bool {
    let vip = pool.range.first();
    let Some((interface, _)) = agent.subnets().into_iter().find(|(_, subnet)| subnet.contains(&vip)) else {
        return false;
    };

    // An IPv4 VIP is secondary to the node's own address in its subnet, and Cilium skips the link for hidden VIPs.
    if vip.is_ipv4() && (agent.unnumbered_subnet_of(vip).is_none() || agent.hidden_setting() == Some(true)) {
        return false;
    }

    let own_subnets = agent.numbered_subnets();
    let is_on_interface = |ip: &IpAddr| {
        own_subnets
            .iter()
            .any(|(name, net)| *name == interface && net.contains(ip))
    };
    let mut node_ips = agent.node.into_iter().flat_map(internal_ips).filter(is_on_interface);
    !node_ips.any(|ip| ip.is_ipv4() == vip.is_ipv4() && (is_public(vip) || !is_public(ip)))
}

fn is_public(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => is_public_for_cilium(ip),
        IpAddr::V6(ip) => !ip.is_unique_local(),
    }
}
