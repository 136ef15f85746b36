//! `pin`: prints the addresses of Services as annotations or reservations, so that they get the same addresses in
//! another cluster.

mod reservations;

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::prefix::host_part;
use crds::servicegroup::Group;
use crds::{ServiceKey, annotations};
use decisions::allocation::request::requested_addresses;
use decisions::allocation::service_status::ingress_ownership::IngressOwnership::{Adopted, Managed};
use serde::Serialize;

pub use self::reservations::{ReservationReport, list_reservations};
use crate::output::render::{AnnotationMap, Report, TextStyle, add_line, annotate_command, join_all};
use crate::view::{AssignedVip, ClusterView, ServiceView};

/// The annotations that pin each Service's addresses.
#[derive(Debug, Serialize)]
pub struct PinReport {
    items: Vec<PinPatch>,
    /// Warnings about addresses that a Service would not get back after a restore.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) remarks: Vec<String>,
}

/// The metadata of one Service. It deliberately has no `apiVersion` and `kind`, so that `kubectl apply` rejects it.
#[derive(Debug, Serialize)]
struct PinPatch {
    metadata: PinMetadata,
}

#[derive(Debug, Serialize)]
struct PinMetadata {
    name: String,
    namespace: String,
    annotations: AnnotationMap,
}

/// Returns the annotation value that requests an address again. For a Service that follows the nodes' IPv6 prefix, this
/// is only the host part. Returns `None` if `ip` is from an old prefix and the Service already has an address in the
/// current one.
fn pin_value(view: &ClusterView<'_>, managed: &ServiceView<'_>, ip: IpAddr) -> Option<String> {
    let is_current = |ip| view.ledger.complete_host_part(host_part(ip)) == Some(ip);
    let is_retired = view.ledger.old_prefix_address(ip).is_some();
    if is_retired && managed.vips.iter().any(|vip| is_current(vip.ip)) {
        return None;
    }
    let follows_prefix = is_retired || is_current(ip);
    Some(if follows_prefix { host_part(ip) } else { ip }.to_string())
}

/// Whether the Service already requests a static IP. Another load balancer's annotation counts only if the Service has
/// the address in that annotation.
fn has_static_ip(managed: &ServiceView<'_>) -> bool {
    let is_pinned = managed.request().is_some_and(|request| !request.pinned.is_empty());
    is_pinned || requested_addresses(managed.service).is_some()
}

/// Returns the reason if a restored Service would not get an address back.
fn restore_obstacle(view: &ClusterView<'_>, managed: &ServiceView<'_>, vip: &AssignedVip) -> Option<String> {
    let ip = vip.ip;
    let group = vip.group.as_ref().and_then(|name| view.ledger.group(name));
    if view.ledger.group_of(ip).is_none() && !group.is_some_and(Group::is_external) {
        return Some(format!(
            "{ip} is not in any ServiceGroup, so a restored Service that requests it will wait. Add it to a range, or \
             give the Service another address"
        ));
    }

    if group.is_some_and(|group| group.is_disabled) {
        return Some(format!(
            "{ip} is in a disabled ServiceGroup, so a restored Service will not get it back. Enable the group during \
             the restore, or move the Service to another group"
        ));
    }

    let is_requested = managed.request().is_some_and(|request| request.is_pinned(ip));
    (has_static_ip(managed) && !is_requested).then(|| {
        format!("it has {ip}, but requests only other addresses. To keep it, add it to the request in your manifest")
    })
}

/// The Services with addresses from the allocator, in one namespace or in all.
fn served_services<'v, 'a>(
    view: &'v ClusterView<'a>,
    namespace: Option<&'v str>,
) -> impl Iterator<Item = (&'v ServiceKey, &'v ServiceView<'a>)> {
    view.services.iter().filter(move |(key, managed)| {
        namespace.is_none_or(|namespace| namespace == key.namespace)
            && matches!(managed.ownership, Managed(_) | Adopted(_))
    })
}

/// Lists the pins for the Services in one namespace, or in all namespaces. Services that already request an address are
/// left out, because the annotation would override later changes to their manifests.
pub fn list_pins(view: &ClusterView<'_>, namespace: Option<&str>) -> PinReport {
    let mut items = Vec::new();
    let mut remarks = Vec::new();
    for (key, managed) in served_services(view, namespace) {
        let obstacles = managed
            .vips
            .iter()
            .filter_map(|vip| restore_obstacle(view, managed, vip));
        remarks.extend(obstacles.map(|obstacle| format!("{key}: {obstacle}")));

        let ips = managed.vips.iter().filter_map(|vip| pin_value(view, managed, vip.ip));
        let ips = join_all(ips, ",");
        if ips.is_empty() || has_static_ip(managed) {
            continue;
        }
        items.push(PinPatch {
            metadata: PinMetadata {
                name: key.name.to_string(),
                namespace: key.namespace.to_string(),
                annotations: BTreeMap::from([(annotations::ADDRESSES, ips)]),
            },
        });
    }
    PinReport { items, remarks }
}

impl Report for PinReport {
    const KIND: &'static str = "Pins";
    const VERSION: u32 = 2;

    fn to_text(&self, _: TextStyle) -> String {
        let mut text = String::from("# Addresses of Services. To keep them, run these commands: sh FILE\n");
        for remark in &self.remarks {
            add_line!(text, "# {remark}");
        }
        for PinPatch { metadata } in &self.items {
            let command = annotate_command(Some(&metadata.namespace), &metadata.name, &metadata.annotations);
            add_line!(text, "{command}");
        }
        text
    }

    fn object_names(&self) -> Vec<String> {
        self.items
            .iter()
            .map(|item| format!("service/{}/{}", item.metadata.namespace, item.metadata.name))
            .collect()
    }
}
