//! Finds network policies that rely on source NAT.
//!
//! With plain layer 2, the VIP's node replaces the source IP of a `Cluster` Service's packets, so a policy that admits
//! only nodes and Pods lets all clients through. With direct server return (DSR), the policy sees the client's IP and
//! drops the packets. The agents normally notice that and fall back to plain layer 2, so only Services whose group
//! forces DSR are reported.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::lbnode::DsrReason::{Disabled, NoKubeProxy};
use crds::{Family, ServiceKey};
use decisions::endpoint_slice::{NamedPort, protocol_number};
use decisions::placement::plan::DsrMode;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};

use super::distributions::internal_ips;
use crate::cluster::network_policies::{AdmittedNetworks, Labels, PolicyNamespace};
use crate::finding::codes::PLB452;
use crate::finding::model::Finding;
use crate::output::render::join_first;
use crate::view::ClusterView;

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    if !may_use_dsr(view) {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for namespace in &view.cluster.policy_namespaces {
        let specs = namespace.specs.iter();
        findings.extend(specs.filter_map(|(key, spec)| check_service(view, namespace, key, spec)));
    }
    findings
}

/// Whether DSR can be in use. It needs kube-proxy and at least two nodes.
fn may_use_dsr(view: &ClusterView<'_>) -> bool {
    let states = view.nodes_by_dsr();
    let mut reasons = states.iter().map(|(status, _)| status.known_reason());
    let is_off = !states.is_empty() && reasons.all(|reason| matches!(reason, Some(Disabled | NoKubeProxy)));
    !is_off && view.cluster.nodes.len() > 1 && view.cluster.network_plugins.cilium_mode.is_none()
}

fn check_service(
    view: &ClusterView<'_>,
    namespace: &PolicyNamespace,
    key: &ServiceKey,
    spec: &ServiceSpec,
) -> Option<Finding> {
    if !is_dsr_forced(view, key) {
        return None;
    }
    let selector = spec.selector.as_ref().filter(|selector| !selector.is_empty())?;

    // If the Service has no Pods, check the policies against its selector, because its future Pods will have at least
    // those labels.
    let is_selected = |labels: &&Labels| selector.iter().all(|(name, value)| labels.get(name) == Some(value));
    let mut pods: Vec<&Labels> = namespace.pod_labels.iter().filter(is_selected).collect();
    if pods.is_empty() {
        pods.push(selector);
    }

    let mut ports = spec.ports.iter().flatten().filter(|port| uses_dsr(port));
    let admitted = ports.find_map(|port| {
        let mut by_pod = pods.iter().filter_map(|pod| namespace.admitted_networks(pod, port));
        by_pod.find_map(|admitted| only_cluster_networks(view, key, spec, &admitted))
    })?;

    let policies: BTreeSet<&String> = admitted.iter().map(|(policy, _)| policy).collect();
    let networks: BTreeSet<&IpNet> = admitted.iter().map(|(_, network)| network).collect();
    let message = format!(
        "NetworkPolicy {} admits only node and Pod networks ({}). With directServerReturn: true, it sees the \
         client source IPs, so it blocks clients in other networks. Remove directServerReturn from the ServiceGroup, or \
         allow the clients' networks as well as the node and Pod networks",
        join_first(policies, 2, " and "),
        join_first(networks, 4, ", ")
    );
    Some(PLB452.finding(key, message))
}

/// Whether a `Cluster` Service's policies always see the client source IPs.
fn is_dsr_forced(view: &ClusterView<'_>, key: &ServiceKey) -> bool {
    view.announced_service(key).is_some_and(|service| {
        DsrMode::for_service(view.api_cache.groups(), service) == DsrMode::Always
            && !service.is_traffic_local
            && !service.has_other_proxy
            && !service.has_ftp_port()
            && !view.api_cache.endpoints(key).any(|slice| slice.has_hints)
    })
}

fn uses_dsr(port: &ServicePort) -> bool {
    let parsed = protocol_number(port.protocol.as_deref()).zip(u16::try_from(port.port).ok());
    parsed.is_some_and(|(protocol, port)| {
        let name = "".into();
        DsrMode::Always.is_safe_for(&NamedPort { name, protocol, port })
    })
}

/// Finds the first IP family in which the policies admit only node and Pod networks, and returns those networks.
fn only_cluster_networks(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    spec: &ServiceSpec,
    admitted: &AdmittedNetworks,
) -> Option<AdmittedNetworks> {
    let source_ranges = spec.load_balancer_source_ranges.iter().flatten();
    let source_ranges: Vec<IpNet> = source_ranges.filter_map(|range| range.trim().parse().ok()).collect();
    let is_admitted = |range: &IpNet| admitted.iter().any(|(_, network)| network.contains(range));
    if !source_ranges.is_empty() && source_ranges.iter().all(is_admitted) {
        return None;
    }

    let names = spec.ip_families.as_ref();
    let mut families = [Family::V4, Family::V6].into_iter();
    families.find_map(|family| {
        let mut in_family = admitted.clone();
        in_family.retain(|(_, network)| Family::of(network.addr()) == family);
        let is_used = names.is_none_or(|names| names.contains(&family.to_string()));
        let has_clients = in_family.iter().any(|(_, it)| !is_cluster_network(view, key, *it));
        (is_used && !in_family.is_empty() && !has_clients).then_some(in_family)
    })
}

/// Whether a policy's network seems to be meant for the cluster's nodes or Pods, and not for clients. It must contain a
/// node IP or an endpoint, or overlap a Pod CIDR. Even then, it counts as meant for clients if it is wider than a node
/// subnet that it contains, or if it is very wide.
fn is_cluster_network(view: &ClusterView<'_>, key: &ServiceKey, network: IpNet) -> bool {
    let nodes = view.cluster.nodes.iter();
    let endpoints = view.api_cache.endpoints(key).flat_map(|slice| &slice.endpoints);
    let mut ips = nodes
        .clone()
        .flat_map(internal_ips)
        .chain(endpoints.map(|it| it.address));
    let specs = nodes.filter_map(|node| node.spec.as_ref());
    let pod_cidrs = specs.flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let mut pod_networks = pod_cidrs.filter_map(|cidr| cidr.parse::<IpNet>().ok());

    let is_wider = |subnet: &IpNet| network.contains(subnet) && network.prefix_len() < subnet.prefix_len();

    // A prefix of /3 or shorter is meant for all clients. For example, 2000::/3 contains all global IPv6 addresses.
    network.prefix_len() > 3
        && !view.node_count_by_subnet().keys().any(is_wider)
        && (ips.any(|ip: IpAddr| network.contains(&ip))
            || pod_networks.any(|pods| pods.contains(&network) || network.contains(&pods)))
}
