//! Determines how each of a Service's addresses is announced: by an owner node, or as a route.

use crds::Announce;
use crds::record::{Announcer, FOREIGN_OWNER, Granted};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::reports::{AnnouncementReports, NodeReports};
use crate::allocation::ledger::Ledger;

/// Collects the nodes' reports about a Service's addresses. Unlike [`NodeReports::for_service`], this uses the
/// announcement mode of each address's own group.
///
/// Nodes never report an owner for a routed address. A routed address must therefore drop the placeholder owner that
/// `kubectl purelb move` wrote. It also must not wait for an owner just because the Service's first address is local.
pub fn announcement_reports(
    nodes: &NodeReports,
    ledger: &Ledger,
    service: &Service,
    granted: &Granted,
) -> Option<AnnouncementReports> {
    let mut reports = nodes.for_service(service, granted)?;
    for (ip, group) in &granted.addresses {
        let is_placeholder =
            |announcer: &Announcer| matches!(announcer, Announcer::Local { node, .. } if node == FOREIGN_OWNER);
        let awaits_owner = reports.announced.0.get(ip).is_none_or(is_placeholder);
        let config = group.as_deref().and_then(|name| ledger.group(name));
        let announce = config.map_or(granted.announce, |group| group.announce);
        if !awaits_owner || announce == Announce::Local {
            continue;
        }

        // Even a remote group's address gets an owner if the address is in a node subnet. In that case, `Auto` waits
        // for the owner's report.
        let is_routed = announce == Announce::Remote && nodes.subnets_of_remote_range((*ip).into()).is_empty();
        let address = Granted {
            announce: if is_routed { Announce::Remote } else { Announce::Auto },
            addresses: vec![(*ip, None)],
        };
        let without_owners = Service {
            metadata: ObjectMeta {
                namespace: service.metadata.namespace.clone(),
                name: service.metadata.name.clone(),
                ..ObjectMeta::default()
            },
            spec: service.spec.clone(),
            ..Service::default()
        };
        let routed = nodes.for_service(&without_owners, &address)?;
        reports.announced.0.extend(routed.announced.0);
        reports.misrouted.extend(routed.misrouted);
        reports.unadvertised.extend(routed.unadvertised);
    }
    Some(reports)
}
