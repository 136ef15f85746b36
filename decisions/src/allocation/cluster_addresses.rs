//! Finds the addresses that the cluster itself uses, such as node IPs and cluster IPs, in Kubernetes objects.

use std::net::IpAddr;

use crds::service::is_load_balancer;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use kube::api::DynamicObject;

use super::addresses::reserved::{NodeAddresses, ServiceSpecAddresses};
use crate::allocation::ledger::Ledger;
use crate::allocation::service_request::read_claim;
use crate::lists::parse_valid;

/// Parses the CIDRs in a `ServiceCIDR` object, skipping invalid entries.
pub fn from_service_cidr(object: &DynamicObject) -> Vec<IpNet> {
    let cidrs = object.data.pointer("/spec/cidrs").and_then(|cidrs| cidrs.as_array());
    cidrs
        .into_iter()
        .flatten()
        .filter_map(|cidr| cidr.as_str()?.parse().ok())
        .collect()
}

/// Extracts a Node's IPs, Pod CIDRs and control-plane role.
pub fn from_node(node: &Node) -> NodeAddresses {
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten())
        .filter(|address| matches!(address.type_.as_str(), "InternalIP" | "ExternalIP"));
    let pod_cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    NodeAddresses {
        addresses: parse_valid(addresses.map(|address| &address.address)).collect(),
        pod_networks: parse_valid(pod_cidrs).collect(),
        is_control_plane: node.labels().contains_key("node-role.kubernetes.io/control-plane"),
    }
}

/// The addresses in an EndpointSlice.
pub fn from_endpoint_slice(slice: &EndpointSlice) -> Vec<IpAddr> {
    parse_valid(slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses)).collect()
}

/// Extracts a Service's cluster IPs and external IPs, which the allocator does not assign.
pub fn from_service(service: &Service, ledger: &Ledger) -> ServiceSpecAddresses {
    let spec = service.spec.iter();
    let mut addresses = ServiceSpecAddresses {
        cluster_ips: parse_valid(spec.clone().flat_map(|spec| spec.cluster_ips.iter().flatten())).collect(),
        external_ips: parse_valid(spec.flat_map(|spec| spec.external_ips.iter().flatten())).collect(),
        claim: None,
    };

    // Don't reserve the Service's own VIP, even if `externalIPs` also lists it.
    if is_load_balancer(service) && !addresses.external_ips.is_empty() {
        let assigned = crds::service::ingress(service);
        addresses.external_ips.retain(|ip| !assigned.contains(ip));
        let claim = read_claim(service, ledger);
        addresses.claim = (claim.sharing.is_some() && !addresses.external_ips.is_empty()).then(|| claim.into());
    }
    addresses
}
