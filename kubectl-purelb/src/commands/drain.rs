//! `drain` and `undrain`: move all addresses off a node, and let it announce addresses again.
//!
//! Both commands change only one label on the Node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use crds::{Parsed, ServiceKey};
use decisions::lbnodeagents::namespaced_name;

use decisions::placement::plan::connections_can_follow;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Api, PartialObjectMeta, Patch};
use serde::Serialize;
use serde_json::json;

use crate::cluster::api_client::patch_params;
use crate::commands::nodes::{find_node, lost_addresses};
use crate::output::render::{Report, TextStyle, describe_dsr, join_first, pluralize};
use crate::view::{AgentView, ClusterView, DrainGap, ElectionResult};

/// A node with this label announces no addresses (KEP-1143). The label has no effect if its value is `false`, or if the
/// node's LBNodeAgent sets `ignoreExcludeLabel`.
pub const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

const MAX_LISTED_ADDRESSES: usize = 4;
const MAX_LISTED_SERVICES: usize = 10;
const POD_ADVICE: &str = "Remove these Pods before you reboot. kubectl drain doesn't evict a DaemonSet's Pods";
const REHASH_CAUSE: &str = "Routers may rehash them to nodes in another subnet, which cannot forward them back \
    without lbnodeagent.rackTunnel";

/// The result of draining or undraining a node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainReport {
    node: String,
    #[serde(rename = "drained")]
    is_drained: bool,
    #[serde(rename = "had")]
    vips_before: u32,
    #[serde(rename = "has")]
    vips_left: u32,
    /// See [`copied_vips`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    copies: Vec<IpAddr>,
    milliseconds: u128,
}

/// Checks that the exclude label would have an effect on a node.
///
/// # Errors
/// If the node's LBNodeAgent ignores the label.
pub fn ensure_drainable(view: &ClusterView<'_>, node: &str) -> Result<()> {
    let config = view.agents.get(node).and_then(|agent| agent.config);
    if let Some(config) = config.filter(|config| config.spec.ignore_exclude_label == Some(true)) {
        let title = namespaced_name(config);
        bail!(
            "node {node} ignores the label that drains a node: LBNodeAgent {title} has ignoreExcludeLabel. Give the \
             node an LBNodeAgent without it"
        );
    }
    Ok(())
}

/// Describes the addresses and Services that would stop responding if a node were drained.
///
/// # Errors
/// If there is no such node.
pub fn predict_outage(view: &ClusterView<'_>, node: &str) -> Result<Option<String>> {
    let mut problems = Vec::new();
    let lost = lost_addresses(view, find_node(view, node)?);
    if !lost.is_empty() {
        problems.push(format!("no other node can announce {}", lost.join(", ")));
    }

    let cut_off = view.services_cut_off_by_drain(node);
    if !cut_off.is_empty() {
        problems.push(format!(
            "no other node can send traffic to the Pods of {} (externalTrafficPolicy: Local). Move the Pods first: \
             kubectl drain {node} --ignore-daemonsets",
            join_first(cut_off, MAX_LISTED_SERVICES, ", ")
        ));
    }
    Ok((!problems.is_empty()).then(|| problems.join(", and ")))
}

/// Returns a warning if draining this node would break open connections. The warning names the first cause that was
/// found.
pub fn broken_connections_warning(view: &ClusterView<'_>, node: &str) -> Option<String> {
    let is_routing = view.agents.get(node)?.status?.routed > 0;
    let successors = view.run_elections(Some(node), None);
    let spans_subnets = view.advertises_across_subnets(node);

    let mut causes = Vec::new();
    for (ip, owner) in view.run_elections(None, None) {
        let involved: Vec<&str> = match (&owner, successors.get(&ip)) {
            (ElectionResult::Node(owner), Some(ElectionResult::Node(next))) if owner == node => vec![node, next],
            (ElectionResult::Routed, Some(ElectionResult::Routed)) if spans_subnets(ip) => {
                causes.push((ip, REHASH_CAUSE.to_owned()));
                continue;
            }
            (ElectionResult::Routed, Some(ElectionResult::Routed)) if is_routing => {
                view.active_agents().map(|(name, _)| name).collect()
            }
            _ => continue,
        };
        causes.extend(explain_broken_connections(view, ip, &involved).map(|cause| (ip, cause)));
    }

    let (_, cause) = causes.first()?;
    let addresses = join_first(causes.iter().map(|(ip, _)| ip), MAX_LISTED_ADDRESSES, ", ");
    Some(format!(
        "warning: open connections to {addresses} can break when they leave {node}. {cause}"
    ))
}

/// Returns a line for each cause that still brings new connections to a drained node's Pods.
pub fn new_connection_warnings(view: &ClusterView<'_>, node: &str) -> Vec<String> {
    let describe = |(gap, services): (DrainGap, Vec<&ServiceKey>)| {
        let services = join_first(services, MAX_LISTED_SERVICES, ", ");
        let fact = format!("the Pods of {services} on {node} still get new connections");
        match gap {
            DrainGap::NoOtherPod => format!("warning: {fact}, because no other node in service has one. {POD_ADVICE}"),
            DrainGap::KubeProxyChooses(cause) => {
                format!("warning: {fact}, because kube-proxy chooses among all Pods: {cause}. {POD_ADVICE}")
            }
            DrainGap::NotCordoned => {
                format!("note: {fact} until you cordon the node: kubectl drain {node} --ignore-daemonsets")
            }
        }
    };
    view.drain_gaps(node).into_iter().map(describe).collect()
}

/// Explains why open connections to an address would break if it moved between these nodes.
fn explain_broken_connections(view: &ClusterView<'_>, ip: IpAddr, nodes: &[&str]) -> Option<String> {
    for node in nodes {
        let agent = view.agents.get(*node);
        if let Some(subnet) = agent.and_then(|agent| agent.unnumbered_subnet_of(ip)) {
            return Some(format!(
                "{node} has no address in {subnet}, so it cannot forward packets there"
            ));
        }

        let status = agent.and_then(AgentView::forwarding);
        if let Some(status) = status.filter(|status| status.moves_break_connections()) {
            return Some(format!("On {node}, {}", describe_dsr(status)));
        }
    }

    let (key, _) = view
        .api_cache
        .managed_services()
        .services_with_vip(ip)
        .find(|(_, service)| !connections_can_follow(service))?;
    Some(format!("Service {key} uses SCTP, FTP, TFTP or another service proxy"))
}

/// Returns the number of local and routed addresses that a node's agent reports, or `None` if the node has no agent.
pub fn announced_count(view: &ClusterView<'_>, name: &str) -> Option<u32> {
    let node = find_node(view, name).ok()?;
    let status = view.agents.get(node)?.status?;
    Some(status.local.saturating_add(status.routed))
}

/// Returns the local VIPs that another program has added to a node, and that its agent therefore doesn't remove.
///
/// An address that is on all live nodes belongs to a service proxy, such as kube-router, and is left out.
pub fn copied_vips(view: &ClusterView<'_>, node: &str) -> Vec<IpAddr> {
    let foreign_addresses = |agent: &AgentView<'_>| -> Option<BTreeSet<IpAddr>> {
        let listed = agent.status?.addresses.iter();
        Some(listed.filter_map(|address| address.parse().ok()).collect())
    };
    let own = view.agents.get(node).and_then(foreign_addresses).unwrap_or_default();
    let live = view
        .reporting_agents()
        .filter(|(name, _)| !view.dead_nodes.contains(name));
    let all: Vec<_> = live.filter_map(|(_, agent)| foreign_addresses(agent)).collect();
    let is_on_all_nodes = |ip: &IpAddr| all.iter().all(|addresses| addresses.contains(ip));
    let unusual: Vec<IpAddr> = own.into_iter().filter(|ip| !is_on_all_nodes(ip)).collect();

    let elections = view.run_elections(Some(node), Some(&unusual)).into_iter();
    let local = elections.filter(|(_, owner)| matches!(owner, ElectionResult::Node(_)));
    local.map(|(ip, _)| ip).collect()
}

impl DrainReport {
    pub fn new(node: &str, is_drained: bool, (vips_before, vips_left): (u32, u32), duration: Duration) -> Self {
        Self {
            node: node.to_owned(),
            is_drained,
            vips_before,
            vips_left,
            copies: Vec::new(),
            milliseconds: duration.as_millis(),
        }
    }

    #[must_use]
    pub fn with_copies(self, copies: Vec<IpAddr>) -> Self {
        Self { copies, ..self }
    }

    pub const fn is_complete(&self) -> bool {
        !self.is_drained || (self.vips_left == 0 && self.copies.is_empty())
    }
}

impl Report for DrainReport {
    const KIND: &'static str = "Drained";

    fn to_text(&self, _: TextStyle) -> String {
        let node = &self.node;
        let milliseconds = self.milliseconds;
        if !self.is_drained {
            format!("{node} announces addresses again\n")
        } else if self.vips_left > 0 {
            let left = pluralize(self.vips_left as usize, "address");
            let before = self.vips_before;
            format!(
                "{node} still has {left} of {before} after {milliseconds} ms. Start its agent, or stop its BGP daemon\n"
            )
        } else if !self.copies.is_empty() {
            let copies = join_first(&self.copies, MAX_LISTED_ADDRESSES, ", ");
            format!(
                "{node} still has {copies}, which another program has added, so two nodes answer for each. On {node}, \
                 find them with ip address show, and remove them\n"
            )
        } else {
            format!(
                "{node} is drained: other nodes took over its {} within {milliseconds} ms. To use it again: kubectl \
                 purelb undrain {node}\n",
                pluralize(self.vips_before as usize, "address")
            )
        }
    }

    fn object_names(&self) -> Vec<String> {
        vec![format!("node/{}", self.node)]
    }
}

/// Sets the label that drains a node, or removes it.
pub(crate) async fn set_exclude_label(client: &Client, node: &str, is_set: bool) -> Result<()> {
    let nodes: Api<Parsed<PartialObjectMeta<Node>>> = Api::all(client.clone());
    let patch = Patch::Merge(json!({"metadata": {"labels": {EXCLUDE_LABEL: is_set.then_some("")}}}));
    let patched = nodes.patch(node, &patch_params(), &patch).await;
    patched.with_context(|| format!("the label {EXCLUDE_LABEL} of Node {node}"))?;
    Ok(())
}
