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
use tokio::time::Instant;

use crate::cluster::pod_sample::PodSample;
use crate::cluster::refusals::find_refusals;
use crate::cluster::service_reader::{MAX_SAMPLE_READS, read_pod_sample, record_unread_ports};
use crate::cluster::snapshot::ClusterSnapshot;

/// How soon a failed read is repeated. A missing permission must not cause requests at each refresh.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// Keeps the Pod samples of all LoadBalancer Services for a dashboard. It reads a Service's Pods again only when its
/// EndpointSlices have changed.
#[derive(Debug, Default)]
pub(crate) struct PodSampleCache {
    entries: BTreeMap<ServiceKey, CacheEntry>,
}

#[derive(Debug)]
struct CacheEntry {
    /// `None` if the read failed.
    declared: Option<PodSample>,
    slice_version: u64,
    read_at: Instant,
}

impl CacheEntry {
    fn is_outdated(&self, slice_version: u64) -> bool {
        self.slice_version != slice_version || self.declared.is_none() && self.read_at.elapsed() > RETRY_INTERVAL
    }
}

impl PodSampleCache {
    /// Reads the Pods of some new or changed Services, and adds all known ports to the snapshot. The `explained`
    /// Services come first, and then those that refuse their clients.
    pub(crate) async fn add_to_snapshot(
        &mut self,
        client: &Client,
        cluster: &mut ClusterSnapshot,
        explained: &[ServiceKey],
    ) {
        let versions = slice_versions(cluster);
        let service_count = versions.len();
        self.entries.retain(|key, _| versions.contains_key(key));

        let refusals = find_refusals(&cluster.program_states);
        let mut outdated: Vec<_> = versions.into_iter().collect();
        outdated.retain(|(key, version)| self.entries.get(key).is_none_or(|it| it.is_outdated(*version)));
        outdated.sort_by_cached_key(|(key, _)| {
            let read_at = self.entries.get(key).map(|entry| entry.read_at);
            (!explained.contains(key), !refusals.contains_key(key), read_at)
        });
        outdated.truncate(MAX_SAMPLE_READS);

        let results = join_all(outdated.iter().map(|(key, _)| read_pod_sample(client, key))).await;
        for ((key, slice_version), declared) in outdated.into_iter().zip(results) {
            let entry = CacheEntry {
                declared,
                slice_version,
                read_at: Instant::now(),
            };
            self.entries.insert(key, entry);
        }

        let entries = self.entries.iter();
        let known = entries.filter_map(|(key, entry)| Some((key.clone(), entry.declared.clone()?)));
        cluster.pod_samples = known.collect();
        record_unread_ports(cluster, service_count);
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
