//! Reads the ports that the Services' Pods declare, and keeps them between refreshes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crds::ServiceKey;
use crds::service::is_load_balancer;
use crds::store::resource_version;
use decisions::endpoint_slice::CachedSlice;
use futures::future::join_all;
use kube::{Client, ResourceExt};
use tokio::time::{Instant, timeout};

use crate::cluster::declared_ports::DeclaredPorts;
use crate::cluster::service_reader::{read_selected_pods, read_spec};
use crate::cluster::snapshot::ClusterSnapshot;

/// The number of Services whose Pods one refresh reads, with two requests each.
const MAX_READS_PER_REFRESH: usize = 16;
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps the declared ports of all LoadBalancer Services for a dashboard. It reads a Service's Pods again only when its
/// EndpointSlices have changed.
#[derive(Debug, Default)]
pub(crate) struct DeclaredPortsCache {
    entries: BTreeMap<ServiceKey, CacheEntry>,
}

#[derive(Debug)]
struct CacheEntry {
    declared: DeclaredPorts,
    slice_version: u64,
    read_at: Instant,
}

impl DeclaredPortsCache {
    /// Reads the Pods of some new or changed Services, and adds all known ports to the snapshot.
    pub(crate) async fn add_to_snapshot(&mut self, client: &Client, cluster: &mut ClusterSnapshot) {
        let versions = slice_versions(cluster);
        self.entries.retain(|key, _| versions.contains_key(key));

        let mut outdated: Vec<_> = versions.into_iter().collect();
        outdated.retain(|(key, version)| self.entries.get(key).is_none_or(|it| it.slice_version != *version));
        outdated.sort_by_key(|(key, _)| self.entries.get(key).map(|entry| entry.read_at));
        outdated.truncate(MAX_READS_PER_REFRESH);

        let reads = outdated
            .iter()
            .map(|(key, _)| timeout(READ_TIMEOUT, read_ports(client, key)));
        let results = join_all(reads).await;
        for ((key, slice_version), declared) in outdated.into_iter().zip(results) {
            let Ok(declared) = declared else { continue };
            let entry = CacheEntry {
                declared,
                slice_version,
                read_at: Instant::now(),
            };
            self.entries.insert(key, entry);
        }

        self.record_refusals(cluster);
        let entries = self.entries.iter();
        cluster.declared_ports = entries.map(|(key, it)| (key.clone(), it.declared.clone())).collect();
    }

    /// Remembers the ports that refuse all connections, because the agents report only the last minute.
    fn record_refusals(&mut self, cluster: &ClusterSnapshot) {
        let reports = cluster.program_states.agents.values();
        let ports = reports.filter_map(|it| it.traffic.as_ref()).flat_map(|it| &it.ports);
        let mut outcomes: BTreeMap<_, (bool, bool)> = BTreeMap::new();
        for port in ports.filter(|port| port.protocol == "TCP") {
            let (is_answered, is_refused) = outcomes.entry((&port.service, i32::from(port.port))).or_default();
            *is_answered |= port.last_minute.answered > 0;
            *is_refused |= port.last_minute.refused > 0;
        }

        for ((service, port), (is_answered, is_refused)) in outcomes {
            let key = service
                .split_once('/')
                .map(|(namespace, name)| ServiceKey::new(namespace, name));
            match key.and_then(|key| self.entries.get_mut(&key)) {
                Some(entry) if is_answered => _ = entry.declared.refused.remove(&port),
                Some(entry) if is_refused => _ = entry.declared.refused.insert(port),
                _ => {}
            }
        }
    }
}

/// The newest resource version among each LoadBalancer Service's EndpointSlices.
fn slice_versions(cluster: &ClusterSnapshot) -> BTreeMap<ServiceKey, u64> {
    let balancers = cluster.services.iter().filter(|service| is_load_balancer(service));
    let mut versions: BTreeMap<_, _> = balancers.map(|service| (ServiceKey::of(service), 0)).collect();
    for slice in &cluster.slices {
        let service = Arc::<CachedSlice>::from(slice.clone()).service.clone();
        let key = service.map(|name| ServiceKey::new(slice.namespace().unwrap_or_default(), name));
        if let Some(version) = key.and_then(|key| versions.get_mut(&key)) {
            *version = resource_version(slice).max(*version);
        }
    }
    versions
}

/// A failure gives no ports, so that a missing permission isn't tried again at each refresh.
async fn read_ports(client: &Client, key: &ServiceKey) -> DeclaredPorts {
    let Some(spec) = read_spec(client, key).await else {
        return DeclaredPorts::default();
    };
    let pods = read_selected_pods(client, &key.namespace, &spec).await;
    DeclaredPorts::from_pods(&pods.unwrap_or_default())
}
