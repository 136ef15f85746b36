//! Finds the addresses that must move to the new load balancer together.
//!
//! A node's port filter admits only the ports of Bellwether's Services. If Bellwether took over one Service on a shared
//! address, the Services that stay with the other load balancer would become unreachable.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::service::{ingress, is_load_balancer};
use k8s_openapi::api::core::v1::Service;

/// Extends `addresses` with the other addresses of every Service that uses one of them, and repeats that until the set
/// stops growing. Node IPs are left out, because the Services that use them get new addresses one by one.
pub(crate) fn connected_addresses(
    addresses: impl IntoIterator<Item = IpAddr>,
    services: &[Service],
    node_ips: &BTreeSet<IpAddr>,
) -> BTreeSet<IpAddr> {
    let is_vip = |ip: &IpAddr| !node_ips.contains(ip);
    let mut connected: BTreeSet<IpAddr> = addresses.into_iter().filter(is_vip).collect();
    let load_balancers = services.iter().filter(|service| is_load_balancer(service));
    let mut remaining: Vec<Vec<IpAddr>> = load_balancers.map(ingress).collect();

    loop {
        let touching = remaining.extract_if(.., |ips| ips.iter().any(|ip| connected.contains(ip)));
        let found: Vec<IpAddr> = touching.flatten().filter(is_vip).collect();
        if found.is_empty() {
            return connected;
        }
        connected.extend(found);
    }
}
