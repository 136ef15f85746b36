//! `pin --reservations`: prints ServiceGroups that reserve each Service's current addresses.

use std::collections::{BTreeMap, BTreeSet};

use crds::prefix::host_part;
use crds::servicegroup::{MAX_RESERVATIONS, Reservation};
use crds::{ServiceGroup, ServiceKey};
use decisions::allocation::foreign_request::ForeignRequest;
use kube::ResourceExt;
use serde::Serialize;

use super::{pin_value, restore_obstacle, served_services};
use crate::cluster::snapshot::filter_by_namespace;
use crate::output::render::{Report, TextStyle, add_line, to_yaml};
use crate::view::{AssignedVip, ClusterView, ServiceView};

/// The groups whose addresses are in use, with their existing reservations and the new ones.
#[derive(Debug, Serialize)]
pub struct ReservationReport {
    items: Vec<ServiceGroup>,
    /// Warnings about addresses that a Service would not get back in another cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) remarks: Vec<String>,
}

/// Why an address can't be reserved for its Service.
fn reservation_obstacle(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    managed: &ServiceView<'_>,
    vip: &AssignedVip,
) -> Option<String> {
    let ip = vip.ip;
    let Some(group) = view.ledger.group_of(ip) else {
        let external = format!("{ip} comes from an IPAM provider, so it can't have a reservation");
        return Some(restore_obstacle(view, managed, vip).unwrap_or(external));
    };

    let owner = view.ledger.reservations().owner_of(ip);
    if let Some(owner) = owner.filter(|owner| *owner != key && !view.ledger.addresses_of(owner).contains(&ip)) {
        return Some(format!(
            "it has {ip}, which is reserved for {owner}. Move it to another address"
        ));
    }

    // An annotation that the allocator ignores as stale today would apply in another cluster.
    let written = ForeignRequest::new(managed.service, &view.ledger);
    let (pins, groups) = (written.written_ips(), written.written_groups());
    let mut in_family = pins.iter().filter(|pin| pin.is_ipv4() == ip.is_ipv4()).peekable();
    if in_family.peek().is_some() && !in_family.any(|pin| [ip, host_part(ip)].contains(pin)) {
        return Some(format!(
            "it has {ip}, but requests another address, which would take precedence"
        ));
    }
    (pins.is_empty() && !groups.is_empty() && groups.iter().all(|name| name != group))
        .then(|| format!("it has {ip} of ServiceGroup {group}, but names another group, which would take precedence"))
}

/// Reserves the addresses of the Services in one namespace, or in all namespaces. Existing entries stay as they are.
pub fn list_reservations(view: &ClusterView<'_>, namespace: Option<&str>) -> ReservationReport {
    let mut remarks = Vec::new();
    let mut by_group: BTreeMap<&str, BTreeMap<String, Vec<String>>> = BTreeMap::new();
    for (key, managed) in served_services(view, namespace) {
        for vip in &managed.vips {
            if let Some(obstacle) = reservation_obstacle(view, key, managed, vip) {
                remarks.push(format!("{key}: {obstacle}"));
            } else if let Some(group) = view.ledger.group_of(vip.ip) {
                remarks.extend(restore_obstacle(view, managed, vip).map(|obstacle| format!("{key}: {obstacle}")));
                let addresses = by_group.entry(group).or_default().entry(key.to_string()).or_default();
                addresses.extend(pin_value(view, managed, vip.ip));
            }
        }
    }

    let mut items = Vec::new();
    for stored in filter_by_namespace(&view.cluster.groups, &view.cluster.namespace) {
        let name = stored.name_any();
        let Some(held) = by_group.remove(name.as_str()) else {
            continue;
        };
        let mut group = ServiceGroup::new(&name, stored.spec.clone());
        group.metadata.namespace = stored.namespace();

        let entries = group.spec.reservations.get_or_insert_default();
        let listed: BTreeSet<String> = entries.iter().map(|entry| entry.service.trim().to_owned()).collect();
        let new = held.into_iter().filter(|(service, _)| !listed.contains(service));
        entries.extend(new.map(|(service, addresses)| Reservation { service, addresses }));
        if entries.len() > MAX_RESERVATIONS {
            remarks.push(format!(
                "ServiceGroup {name} would exceed {MAX_RESERVATIONS} reservations. Split it"
            ));
        }
        items.push(group);
    }
    ReservationReport { items, remarks }
}

impl Report for ReservationReport {
    const KIND: &'static str = "Reservations";

    fn to_text(&self, _: TextStyle) -> String {
        let mut text = String::from("# ServiceGroups that reserve the current addresses. Commit and apply them.\n");
        for remark in &self.remarks {
            add_line!(text, "# {remark}");
        }
        for group in &self.items {
            text += "---\n";
            text += &to_yaml(group).unwrap_or_default();
        }
        text
    }

    fn object_names(&self) -> Vec<String> {
        self.items
            .iter()
            .map(|group| format!("servicegroup.purelb.io/{}", group.name_any()))
            .collect()
    }
}
