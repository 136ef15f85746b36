//! Reads the `routes` that Services have recorded for their groups.
//!
//! A running sidecar remembers a deleted group's `routes` by itself. Only a sidecar that has missed the group needs the
//! records, so Services are listed along with the groups, and aren't watched.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::SlimService;
use crds::bgp::RouteAttributes;
use crds::record::ServiceRecord;
use daemon::WatchSelector;
use k8s_openapi::api::core::v1::Service;
use kube::runtime::watcher::Event;
use kube::{Api, Client};
use tokio::sync::mpsc;

/// A group's `routes`, and the addresses of the Services that have recorded them.
type Record = (Vec<RouteAttributes>, Vec<IpAddr>);

/// The records by group name. A group can have several if the allocator was interrupted.
#[derive(Debug, Default)]
pub(super) struct RecordedRoutes(BTreeMap<String, Vec<Record>>);

impl RecordedRoutes {
    /// Lists the LoadBalancer Services, and retries until that succeeds.
    pub(super) async fn list(client: Client) -> Self {
        let (sender, mut events) = mpsc::unbounded_channel();
        daemon::spawn_watch::<SlimService, _>(Api::all(client), WatchSelector::LOAD_BALANCERS, &sender, |event| event);

        let mut recorded = Self::default();
        while let Some(event) = events.recv().await {
            match event {
                Event::Init => recorded = Self::default(),
                Event::InitApply(service) => recorded.add_service(&service.0),
                _ => break,
            }
        }
        recorded
    }

    pub(super) fn add_service(&mut self, service: &Service) {
        let record = ServiceRecord::read(service);
        for (group, restrictions) in record.restrictions().0 {
            let Some((routes, granted)) = restrictions.routes.zip(record.granted()) else {
                continue;
            };
            let addresses = granted.addresses_from(&group);

            let records = self.0.entry(group).or_default();
            match records.iter_mut().find(|(other, _)| *other == routes) {
                Some((_, known)) => known.extend(addresses),
                None => records.push((routes, addresses)),
            }
        }
    }

    /// Each record's group, `routes` and addresses.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &[RouteAttributes], &[IpAddr])> {
        self.0.iter().flat_map(|(group, records)| {
            let records = records.iter();
            records.map(|(routes, addresses)| (group.as_str(), routes.as_slice(), addresses.as_slice()))
        })
    }
}
