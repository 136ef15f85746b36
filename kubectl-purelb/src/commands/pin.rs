//! `pin`: prints the addresses of Services as annotations, so that they get the same addresses in another cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::annotations;
use crds::prefix::host_part;
use crds::servicegroup::Group;
use decisions::allocation::ingress_ownership::IngressOwnership::{Adopted, Managed};
use decisions::allocation::request::requested_addresses;
use serde::Serialize;

use crate::cluster_view::{AssignedVip, ClusterView, ServiceView};
use crate::render::{AnnotationMap, Report, TextStyle, add_line, annotate_command, join_all};

/// Services with the annotation that names their addresses.
#[derive(Debug, Serialize)]
pub struct PinReport {
    items: Vec<PinPatch>,
    /// Addresses that a restore would not bring back.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) remarks: Vec<String>,
}

/// A Service without `apiVersion` and `kind`, so that `kubectl apply` rejects it.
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

/// The text that requests an address again: the host part, if the Service follows the nodes' prefix. `None` if the
/// address is replaced.
fn pin_value(view: &ClusterView<'_>, managed: &ServiceView<'_>, ip: IpAddr) -> Option<String> {
    let is_current = |ip| view.ledger.complete_host_part(host_part(ip)) == Some(ip);
    let is_retired = view.ledger.old_prefix_address(ip).is_some();
    if is_retired && managed.vips.iter().any(|vip| is_current(vip.ip)) {
        return None;
    }
    let follows_prefix = is_retired || is_current(ip);
    Some(if follows_prefix { host_part(ip) } else { ip }.to_string())
}

/// A foreign annotation counts only if the Service has the address that it lists.
fn has_static_ip(managed: &ServiceView<'_>) -> bool {
    let is_pinned = managed.request().is_some_and(|request| !request.pinned.is_empty());
    is_pinned || requested_addresses(managed.service).is_some()
}

/// Why a restored Service would not get an address again.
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

/// The Services of a namespace, or of all. Those that request an address are left out: the annotation would override
/// later changes of their manifests.
pub fn list_pins(view: &ClusterView<'_>, namespace: Option<&str>) -> PinReport {
    let mut items = Vec::new();
    let mut remarks = Vec::new();
    for (key, managed) in &view.services {
        let is_selected = namespace.is_none_or(|namespace| namespace == key.namespace);
        if !is_selected || !matches!(managed.ownership, Managed(_) | Adopted(_)) {
            continue;
        }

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
