//! Selects the converted annotations that the allocator really needs.
//!
//! The allocator reads MetalLB's and Cilium's annotations itself, and keeps the addresses that it adopts. Most
//! `purelb.io` copies of those annotations are therefore unnecessary. They would also do harm, because a copy takes
//! precedence, so later edits of the original annotation would have no effect.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use crds::annotations::{self, ADDRESSES, ALLOW_LOCAL, ALLOW_SHARED_IP, ALLOW_SHARED_IP_NAMESPACES, SERVICE_GROUP};
use crds::prefix::host_part;
use crds::service::{annotation, ingress};
use k8s_openapi::api::core::v1::Service;

use super::draft::{ForeignPool, find_pool};
use crate::output::render::AnnotationMap;

/// Removes the annotations from `converted` that only repeat what the allocator reads from the Service. `requested` are
/// the Service's static IPs according to its old load balancer.
pub(super) fn retain_required(
    converted: &mut AnnotationMap,
    service: &Service,
    requested: &[IpAddr],
    pools: &[ForeignPool],
) {
    converted.remove(ALLOW_LOCAL);
    if !needs_pin(service, requested) {
        converted.remove(ADDRESSES);
    }

    let has_static_ip = converted.contains_key(ADDRESSES)
        || annotation(service, ADDRESSES).is_some_and(|text| !text.trim().is_empty())
        || readable_request(service).is_some();
    if !needs_group(service, has_static_ip, pools) {
        converted.remove(SERVICE_GROUP);
    }

    // The allocator reads another load balancer's sharing key only if the Service also has a static IP.
    converted.retain(|key, value| {
        let is_read = *key == ALLOW_SHARED_IP_NAMESPACES || (*key == ALLOW_SHARED_IP && has_static_ip);
        !is_read || compatible_annotation(service, key) != Some(value.as_str())
    });
}

/// Whether the Service needs an annotation that names its group. It does if it names a pool that was renamed, or has an
/// address from a pool that is only used when named. Without the annotation, the Service would get a different address
/// after a restore.
fn needs_group(service: &Service, has_static_ip: bool, pools: &[ForeignPool]) -> bool {
    if let Some(name) = compatible_annotation(service, SERVICE_GROUP) {
        return pools
            .iter()
            .any(|pool| pool.name == name.trim() && pool.group != pool.name);
    }

    let mut current_pools = ingress(service).into_iter().filter_map(|ip| find_pool(pools, ip));
    !has_static_ip && current_pools.any(|pool| pool.is_only_on_request() && !pool.is_disabled)
}

/// Whether the Service needs `purelb.io/addresses`. That is the case if the allocator would read other static IPs than
/// `requested`, for example because they are in kube-vip's annotation. It is also the case if `spec.loadBalancerIP` has
/// no usable address, or would make the allocator replace one of the Service's addresses.
fn needs_pin(service: &Service, requested: &[IpAddr]) -> bool {
    let mut readable = parse_addresses(readable_request(service).unwrap_or_default());
    readable.retain(|ip| !ip.is_unspecified());
    if readable != requested.iter().copied().collect() {
        return true;
    }

    load_balancer_ip(service).is_some_and(|field| readable.is_empty() || displaced_address(service, field).is_some())
}

/// Returns a current address that the Service would lose if it had the static IPs in `request`.
pub(super) fn displaced_address(service: &Service, request: &str) -> Option<IpAddr> {
    let pins = parse_addresses(request);
    ingress(service).into_iter().find(|ip| {
        let has_family = pins.iter().any(|pin| Family::of(*pin) == Family::of(*ip));
        has_family && !pins.contains(ip) && !pins.contains(&host_part(*ip))
    })
}

/// The static IPs that the allocator reads if the Service has no `purelb.io/addresses`.
fn readable_request(service: &Service) -> Option<&str> {
    load_balancer_ip(service).or_else(|| compatible_annotation(service, ADDRESSES))
}

fn load_balancer_ip(service: &Service) -> Option<&str> {
    let field = service.spec.as_ref()?.load_balancer_ip.as_deref();
    field.filter(|field| !field.is_empty())
}

/// The value of the MetalLB or Cilium annotation that the allocator reads as `native_key`.
pub(super) fn compatible_annotation<'a>(service: &'a Service, native_key: &'static str) -> Option<&'a str> {
    let mut values = annotations::compatible_keys(native_key).filter_map(|key| annotation(service, key));
    values.find(|value| !value.trim().is_empty())
}

/// Parses a list of addresses, and skips invalid entries.
pub(crate) fn parse_addresses(text: &str) -> BTreeSet<IpAddr> {
    let entries = text.split(|letter: char| letter == ',' || letter.is_whitespace());
    entries.filter_map(|entry| entry.parse().ok()).collect()
}
