//! The cache of all Services.

use std::collections::HashMap;
use std::ops::Deref;

use crds::record::ServiceRecord;
use crds::store::{Store, StoreChange};
use crds::{ServiceKey, SlimService};
use decisions::allocation::ledger::Ledger;
use decisions::allocation::service_status::ingress_ownership::{invalidate_record, stale_record_time};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::runtime::watcher;

use super::packed_service::PackedService;

/// An unpacked Service with its key.
pub(super) struct KeyedService {
    pub(super) key: ServiceKey,
    pub(super) object: Service,
}

impl Deref for KeyedService {
    type Target = Service;

    fn deref(&self) -> &Service {
        &self.object
    }
}

#[derive(Default)]
pub(super) struct ServiceCache {
    store: Store<SlimService, PackedService>,
    /// The Services whose status is newer than the condition that records their addresses, each with that condition's
    /// timestamp. A stale condition is ignored until a new one is written.
    stale_records: HashMap<ServiceKey, Time>,
}

impl ServiceCache {
    pub(super) const fn is_synced(&self) -> bool {
        self.store.is_synced()
    }

    pub(super) fn apply_event(&mut self, event: watcher::Event<SlimService>) -> Vec<StoreChange<PackedService>> {
        self.store.apply_event(event)
    }

    /// Stores the Service that a write returned. Returns `false` if the watch has already delivered a newer version.
    pub(super) fn record_write(&mut self, service: SlimService) -> bool {
        self.store.record_write(service).is_some()
    }

    pub(super) fn get_packed(&self, key: &ServiceKey) -> Option<&PackedService> {
        self.store.get(&(key.namespace.clone(), key.name.clone()))
    }

    /// Unpacks a Service. If the status condition that records its addresses is stale, the returned copy has that
    /// condition set to `False`.
    pub(super) fn get(&self, key: &ServiceKey) -> Option<KeyedService> {
        let mut object = self.get_packed(key)?.unpack()?;
        let key = key.clone();
        if let Some(time) = self.stale_records.get(&key) {
            invalidate_record(&mut object, time);
        }
        Some(KeyedService { key, object })
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = ServiceKey> {
        self.store
            .objects()
            .keys()
            .cloned()
            .map(|(namespace, name)| ServiceKey::new(namespace, name))
    }

    pub(super) fn keys_in(&self, namespace: &str) -> impl Iterator<Item = ServiceKey> {
        let following = self.store.objects().range((namespace.into(), "".into())..);
        following
            .take_while(move |(key, _)| key.0 == namespace)
            .map(|(key, _)| ServiceKey::new(key.0.clone(), key.1.clone()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = KeyedService> {
        self.keys().filter_map(|key| self.get(&key))
    }

    pub(super) fn oldest_first(&self, keys: impl Iterator<Item = ServiceKey>) -> Vec<ServiceKey> {
        let mut keys: Vec<_> = keys.collect();
        keys.sort_by_cached_key(|key| (self.get_packed(key).and_then(PackedService::created_at), key.clone()));
        keys
    }

    /// Finds the Services on which the condition that records their addresses is stale. This happens after a rollback
    /// to a release that doesn't update the condition.
    pub(super) fn find_stale_records(&mut self, ledger: &Ledger, keys: &[ServiceKey]) {
        for key in keys {
            if let Some(time) = self.get(key).and_then(|service| stale_record_time(&service, ledger)) {
                tracing::info!(
                    service = %key,
                    "the status is newer than the record of its addresses: using the status"
                );
                self.stale_records.insert(key.clone(), time);
            }
        }
    }

    /// Stops treating the condition that records a Service's addresses as stale, once a new one has been written.
    pub(super) fn clear_stale_record(&mut self, service: &KeyedService) {
        if self.stale_records.contains_key(&service.key) && ServiceRecord::read(service).granted().is_some() {
            self.forget(&service.key);
        }
    }

    pub(super) fn forget(&mut self, key: &ServiceKey) {
        self.stale_records.remove(key);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.stale_records.is_empty()
    }
}
