//! Finds nodes that disagree about a network's netmask.

use std::collections::{BTreeMap, BTreeSet};

use crds::{AddressRange, Family};
use ipnet::IpNet;

use super::distributions::internal_ips;
use crate::cluster::subject::Subject;
use crate::finding::codes::PLB229;
use crate::finding::model::Finding;
use crate::output::render::join_first;
use crate::view::ClusterView;

const MAX_LISTED_NODES: usize = 4;

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let nodes_by_subnet = nodes_by_subnet(view);
    let list = |nodes: &BTreeSet<&str>| join_first(nodes, MAX_LISTED_NODES, ", ");

    let mut findings = Vec::new();
    for (narrow, narrow_nodes) in &nodes_by_subnet {
        let supernets = std::iter::successors(narrow.supernet(), IpNet::supernet);
        for (wide, wide_nodes) in supernets.filter_map(|net| nodes_by_subnet.get_key_value(&net)) {
            // Leave out nodes that have addresses with both netmasks, as a node with keepalived's VIP may. Such a node
            // agrees with the nodes on either side.
            let only_narrow = narrow_nodes - wide_nodes;
            let only_wide = wide_nodes - narrow_nodes;
            if only_narrow.is_empty() || only_wide.is_empty() || !has_node_ip_or_pool(view, *narrow) {
                continue;
            }

            let message = format!(
                "the subnets {narrow} on {} and {wide} on {} overlap but differ, so direct server return (DSR) doesn't \
                 work between these nodes. Give them the same netmask",
                list(&only_narrow),
                list(&only_wide),
            );
            let minority = std::cmp::min_by_key(only_narrow, only_wide, BTreeSet::len);
            findings.push(PLB229.finding(Subject::nodes(minority), message));
        }
    }
    findings
}

/// Groups the nodes by subnet. It leaves out /32 and /128 addresses, which say nothing about their network.
fn nodes_by_subnet<'a>(view: &'a ClusterView<'_>) -> BTreeMap<IpNet, BTreeSet<&'a str>> {
    let mut by_subnet: BTreeMap<IpNet, BTreeSet<&str>> = BTreeMap::new();
    for (name, agent) in view.reporting_agents() {
        for (_, net) in agent.numbered_subnets() {
            if net.prefix_len() < net.max_prefix_len() {
                by_subnet.entry(net.trunc()).or_default().insert(name);
            }
        }
    }
    by_subnet
}

/// Whether a subnet contains a node IP or overlaps a pool's subnet. Only such subnets are compared between nodes,
/// because the others may be private to one node, like a Docker bridge's.
fn has_node_ip_or_pool(view: &ClusterView<'_>, subnet: IpNet) -> bool {
    let range = AddressRange::from(subnet);
    let family = Family::of(subnet.addr());
    view.cluster
        .nodes
        .iter()
        .flat_map(internal_ips)
        .any(|ip| range.contains(ip))
        || view
            .ledger
            .pools(family)
            .any(|(_, pool)| range.overlaps(&pool.subnet.into()))
}
