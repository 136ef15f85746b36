//! Determines who announces each address of a Service.

use crds::Announce;
use crds::record::{Announcer, FOREIGN_OWNER, Granted};
use k8s_openapi::api::core::v1::Service;

use crate::allocation::ledger::Ledger;
use crate::allocation::node_reports::{AnnouncementReports, NodeReports};

/// Like [`NodeReports::for_service`], but takes each address's own group into account.
///
/// Nodes never report ownership of a routed address. Such an address must therefore neither keep the placeholder owner
/// that `kubectl purelb move` wrote, nor wait for an owner because the Service's first address is local.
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
        if !awaits_owner || config.map_or(granted.announce, |group| group.announce) == Announce::Local {
            continue;
        }

        // A remote group's address also gets an owner if it is in a node subnet. `Auto` waits for that owner.
        let address = Granted {
            announce: Announce::Auto,
            addresses: vec![(*ip, None)],
        };
        let without_owners = Service {
            spec: service.spec.clone(),
            ..Service::default()
        };
        let routed = nodes.for_service(&without_owners, &address)?;
        reports.announced.0.extend(routed.announced.0);
        reports.misrouted.extend(routed.misrouted);
    }
    Some(reports)
}
