//! Extracts from API objects the addresses that the cluster itself uses.

use std::net::IpAddr;

use crds::service::is_load_balancer;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::DynamicObject;

use crate::allocation::reserved::{self, ServiceAddresses};

/// The networks of a `ServiceCIDR`.
pub fn from_service_cidr(object: &DynamicObject) -> Vec<IpNet> {
    let cidrs = object.data.pointer("/spec/cidrs").and_then(|cidrs| cidrs.as_array());
    let cidrs = cidrs.into_iter().flatten();
    cidrs.filter_map(|cidr| cidr.as_str()?.parse().ok()).collect()
}

/// Addresses of a Node and networks of its Pods.
pub fn from_node(node: &Node) -> reserved::NodeAddresses {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let addresses = addresses.filter(|address| matches!(address.type_.as_str(), "InternalIP" | "ExternalIP"));
    let spec = node.spec.as_ref();
    let pods = spec.and_then(|spec| spec.pod_cidrs.clone()).unwrap_or_default();
    reserved::NodeAddresses {
        addresses: addresses.filter_map(|address| address.address.parse().ok()).collect(),
        pod_networks: pods.iter().filter_map(|net| net.parse().ok()).collect(),
    }
}

/// The addresses in an EndpointSlice.
pub fn from_endpoint_slice(slice: &EndpointSlice) -> Vec<IpAddr> {
    let addresses = slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
    addresses.filter_map(|address| address.parse().ok()).collect()
}

/// Addresses of a Service that the allocator did not assign.
pub fn from_service(service: &Service) -> ServiceAddresses {
    let parse = |texts: Option<&Vec<String>>| -> Vec<IpAddr> {
        let texts = texts.into_iter().flatten();
        texts.filter_map(|text| text.parse().ok()).collect()
    };

    let spec = service.spec.as_ref();
    let mut addresses = ServiceAddresses {
        cluster_ips: parse(spec.and_then(|spec| spec.cluster_ips.as_ref())),
        external_ips: parse(spec.and_then(|spec| spec.external_ips.as_ref())),
    };

    // Its load-balancer address is not reserved, even if `externalIPs` lists it too.
    if is_load_balancer(service) {
        let assigned = crds::service::ingress(service);
        addresses.external_ips.retain(|ip| !assigned.contains(ip));
    }
    addresses
}
