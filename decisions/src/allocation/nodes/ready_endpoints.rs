//! Tracks which Services have ready endpoints, and on which nodes. Only the reports about outages depend on the result.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::ServiceKey;
use crds::store::{ObjectKey, Store, StoreChange, StoredObject, resource_version};
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use smol_str::SmolStr;

use crate::endpoint_slice::{CachedSlice, NodeNameHash, SlimEndpointSlice};

#[derive(Clone, Debug)]
struct ReadySlice {
    version: u64,
    /// The slice's Service, or `None` if the slice has no ready endpoint.
    service: Option<SmolStr>,
    nodes: Box<[NodeNameHash]>,
}

impl From<SlimEndpointSlice> for ReadySlice {
    fn from(slice: SlimEndpointSlice) -> Self {
        let version = resource_version(&slice);
        let slice = Arc::<CachedSlice>::from(slice);
        let nodes = slice.endpoints.ready.clone();
        // Endpoints outside the cluster have no node.
        let is_ready = !nodes.is_empty() || slice.endpoints.endpoints.iter().any(|endpoint| endpoint.is_ready);
        let service = if is_ready { slice.service.clone() } else { None };
        Self {
            version,
            service,
            nodes,
        }
    }
}

impl StoredObject<SlimEndpointSlice> for ReadySlice {
    fn resource_version(&self) -> u64 {
        self.version
    }
}

#[derive(Debug, Default)]
pub struct ReadyEndpoints {
    slices: Store<SlimEndpointSlice, ReadySlice>,
    /// The Service and the name of each slice that has a ready endpoint.
    ready_slices: BTreeSet<(ServiceKey, SmolStr)>,
}

impl ReadyEndpoints {
    /// Applies a watch event, and returns the Services whose ready endpoints may have changed.
    pub fn apply_event(&mut self, event: Event<SlimEndpointSlice>) -> BTreeSet<ServiceKey> {
        let mut affected = BTreeSet::new();
        if let Event::Apply(slice) | Event::InitApply(slice) = &event {
            let key = (slice.namespace().unwrap_or_default().into(), slice.name_any().into());
            let service = self.slices.get(&key).and_then(|previous| previous.service.clone());
            affected.extend(self.unlink_slice(key, service));
        }

        for change in self.slices.apply_event(event) {
            match change {
                StoreChange::Set((namespace, name), slice) => {
                    let Some(service) = slice.service else { continue };
                    let key = ServiceKey::new(namespace, service);
                    self.ready_slices.insert((key.clone(), name));
                    affected.insert(key);
                }
                StoreChange::Deleted(key, slice) => affected.extend(self.unlink_slice(key, slice.service)),
                StoreChange::Synced => {}
            }
        }
        affected
    }

    fn unlink_slice(&mut self, (namespace, name): ObjectKey, service: Option<SmolStr>) -> Option<ServiceKey> {
        let key = ServiceKey::new(namespace, service?);
        self.ready_slices.remove(&(key.clone(), name));
        Some(key)
    }

    fn slices_of(&self, service: &ServiceKey) -> impl Iterator<Item = &ReadySlice> {
        let from_first = self.ready_slices.range((service.clone(), SmolStr::default())..);
        let names = from_first.take_while(move |(key, _)| key == service);
        names.filter_map(|(key, name)| self.slices.get(&(key.namespace.clone(), name.clone())))
    }

    pub const fn is_synced(&self) -> bool {
        self.slices.is_synced()
    }

    pub fn has_any(&self, service: &ServiceKey) -> bool {
        self.slices_of(service).next().is_some()
    }

    /// The nodes that have a ready endpoint of the Service.
    pub(crate) fn nodes(&self, service: &ServiceKey) -> BTreeSet<NodeNameHash> {
        let slices = self.slices_of(service);
        slices.flat_map(|slice| slice.nodes.iter().copied()).collect()
    }
}
