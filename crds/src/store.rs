//! A cache of all objects of one kind, kept up to date by watch events.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::marker::PhantomData;
use std::sync::Arc;

use kube::runtime::watcher;
use kube::{Resource, ResourceExt};
use smol_str::SmolStr;

use crate::parsed;

/// An object's namespace and name. The namespace is empty for cluster-scoped kinds.
pub type ObjectKey = (SmolStr, SmolStr);

/// The form in which a [`Store`] keeps an object of kind `K`. This is either the whole object, or a smaller type with
/// only the fields that are needed. It must be cheap to clone.
pub trait StoredObject<K>: From<K> + Clone {
    /// The object's [`resource_version`].
    fn resource_version(&self) -> u64;

    /// The object's [`uid_hash`], if this type stores it. Without the hash, the store cannot tell a recreated object
    /// from an updated one.
    fn uid_hash(&self) -> Option<u64> {
        None
    }
}

impl<K: Resource> StoredObject<K> for Arc<K> {
    fn resource_version(&self) -> u64 {
        resource_version(self.as_ref())
    }

    fn uid_hash(&self) -> Option<u64> {
        Some(uid_hash(self.as_ref()))
    }
}

/// The effect of a watch event on a store.
#[derive(Debug)]
pub enum StoreChange<Stored> {
    /// An object was added or updated.
    Set(ObjectKey, Stored),
    Deleted(ObjectKey, Stored),
    /// The watch has finished its initial listing of all objects.
    Synced,
}

/// A parse error in the spec of an object's latest version.
#[derive(Debug)]
struct SpecFault {
    message: String,
    /// Whether the store still holds an earlier version whose spec parsed without errors.
    has_readable_version: bool,
}

/// All objects of one kind, as reported by a watch. If an update to an object has an unparsable spec, the store keeps
/// the object's last valid version instead, provided that there was one.
#[derive(Debug)]
pub struct Store<K, Stored = Arc<K>> {
    objects: BTreeMap<ObjectKey, Stored>,
    /// While the watch is listing all objects, the keys that it has listed so far. When the listing completes, objects
    /// that weren't listed are removed from the store.
    listed_keys: Option<BTreeSet<ObjectKey>>,
    /// Objects that this process has written, but whose new version the watch hasn't reported yet. Watch events with
    /// older versions of these objects are ignored, so that they can't undo the write.
    unconfirmed_writes: BTreeSet<ObjectKey>,
    spec_faults: BTreeMap<ObjectKey, SpecFault>,
    is_synced: bool,
    kind: PhantomData<fn(K)>,
}

impl<K, Stored> Default for Store<K, Stored> {
    fn default() -> Self {
        Self {
            objects: BTreeMap::new(),
            listed_keys: None,
            unconfirmed_writes: BTreeSet::new(),
            spec_faults: BTreeMap::new(),
            is_synced: false,
            kind: PhantomData,
        }
    }
}

impl<K: Resource<DynamicType = ()>, Stored: StoredObject<K>> Store<K, Stored> {
    /// Whether the watch has finished its initial listing of all objects.
    pub const fn is_synced(&self) -> bool {
        self.is_synced
    }

    pub fn get(&self, key: &ObjectKey) -> Option<&Stored> {
        self.objects.get(key)
    }

    pub const fn objects(&self) -> &BTreeMap<ObjectKey, Stored> {
        &self.objects
    }

    /// Returns the parse error in the spec of the object's latest version, if any.
    pub fn spec_fault(&self, key: &ObjectKey) -> Option<&str> {
        Some(&self.spec_faults.get(key)?.message)
    }

    /// Applies a watch event and returns what it changed.
    pub fn apply_event(&mut self, event: watcher::Event<K>) -> Vec<StoreChange<Stored>> {
        match event {
            watcher::Event::Init => {
                self.listed_keys = Some(BTreeSet::new());
                Vec::new()
            }
            watcher::Event::InitApply(object) => {
                if let Some(listed_keys) = &mut self.listed_keys {
                    listed_keys.insert(object_key(&object));
                }
                self.upsert(object)
            }
            watcher::Event::InitDone => {
                let listed_keys = self.listed_keys.take().unwrap_or_default();
                let unlisted = self.objects.keys().filter(|key| !listed_keys.contains(*key));
                let deleted: Vec<ObjectKey> = unlisted.cloned().collect();
                let mut changes: Vec<_> = deleted.into_iter().filter_map(|key| self.remove(key)).collect();

                if !self.is_synced {
                    self.is_synced = true;
                    changes.push(StoreChange::Synced);
                }
                changes
            }
            watcher::Event::Apply(object) => self.upsert(object),
            watcher::Event::Delete(object) => self.remove(object_key(&object)).into_iter().collect(),
        }
    }

    /// Stores an object from a watch event.
    ///
    /// If the UID differs from the cached object's UID, the object was deleted and recreated while the watch was
    /// interrupted.
    ///
    /// An object with a lower `resourceVersion` is normally accepted, because versions decrease when etcd is restored
    /// from a snapshot. It is ignored only if this process has written a newer version that the watch hasn't reported
    /// yet.
    fn upsert(&mut self, object: K) -> Vec<StoreChange<Stored>> {
        let key = object_key(&object);
        let mut changes = Vec::new();
        if let Some(cached) = self.objects.get(&key) {
            if cached.uid_hash().is_some_and(|uid| uid != uid_hash(&object)) {
                changes.extend(self.remove(key.clone()));
            } else if cached.resource_version() > resource_version(&object) && self.unconfirmed_writes.contains(&key) {
                return changes;
            }
        }

        self.unconfirmed_writes.remove(&key);
        changes.push(match self.record_spec_fault(&key, &object) {
            Some(readable) => StoreChange::Set(key, readable),
            None => self.insert(key, object),
        });
        changes
    }

    /// Records the parse error in the object's spec, or clears the previous error if the spec is now valid. If there is
    /// an error, returns the object's last valid version, if the store has one.
    fn record_spec_fault(&mut self, key: &ObjectKey, object: &K) -> Option<Stored> {
        let previous_fault = self.spec_faults.remove(key);
        let message = parsed::spec_fault(object.meta())?.to_owned();

        let is_readable = previous_fault.is_none_or(|fault| fault.has_readable_version);
        let readable = self.objects.get(key).filter(|_| is_readable).cloned();
        let fault = SpecFault {
            message,
            has_readable_version: readable.is_some(),
        };
        self.spec_faults.insert(key.clone(), fault);
        readable
    }

    /// Stores an object that this process wrote, unless the watch has reported a newer version already.
    pub fn record_write(&mut self, object: K) -> Option<StoreChange<Stored>> {
        let key = object_key(&object);
        let cached_version = self.objects.get(&key).map_or(0, StoredObject::resource_version);
        let written_version = resource_version(&object);
        if cached_version > written_version {
            return None;
        }

        if cached_version < written_version {
            self.unconfirmed_writes.insert(key.clone());
        }
        Some(self.insert(key, object))
    }

    fn insert(&mut self, key: ObjectKey, object: K) -> StoreChange<Stored> {
        let stored = Stored::from(object);
        self.objects.insert(key.clone(), stored.clone());
        StoreChange::Set(key, stored)
    }

    fn remove(&mut self, key: ObjectKey) -> Option<StoreChange<Stored>> {
        self.unconfirmed_writes.remove(&key);
        self.spec_faults.remove(&key);
        let object = self.objects.remove(&key)?;
        Some(StoreChange::Deleted(key, object))
    }
}

pub fn object_key<K: Resource>(object: &K) -> ObjectKey {
    let namespace = object.namespace().unwrap_or_default();
    (namespace.into(), object.name_any().into())
}

/// Returns the object's `resourceVersion` as a number, or 0 if it is missing or not numeric. Kubernetes guarantees that
/// versions can be compared between objects of the same kind (KEP-5504).
pub fn resource_version<K: Resource>(object: &K) -> u64 {
    let version = object.meta().resource_version.as_deref();
    version.and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// Returns a hash of the object's UID. The hash distinguishes a recreated object from a deleted object that had the
/// same name.
pub fn uid_hash<K: Resource>(object: &K) -> u64 {
    let mut hasher = DefaultHasher::new();
    object.meta().uid.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use watcher::Event::{Apply, Delete, Init, InitApply, InitDone};

    use super::*;

    fn config_map(name: &str, version: u64) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.namespace = Some("ns".into());
        object.metadata.name = Some(name.into());
        object.metadata.uid = Some(name.into());
        object.metadata.resource_version = Some(version.to_string());
        object
    }

    fn describe_changes(changes: Vec<StoreChange<Arc<ConfigMap>>>) -> Vec<String> {
        changes
            .into_iter()
            .map(|change| match change {
                StoreChange::Set(key, _) => format!("set {}", key.1),
                StoreChange::Deleted(key, _) => format!("gone {}", key.1),
                StoreChange::Synced => "ready".into(),
            })
            .collect()
    }

    #[test]
    fn relist_deletes_missing_objects() {
        let mut store = Store::<ConfigMap>::default();
        let mut apply = |event| describe_changes(store.apply_event(event));

        apply(Init);
        assert_eq!(apply(InitApply(config_map("a", 1))), ["set a"]);
        assert_eq!(apply(InitApply(config_map("b", 2))), ["set b"]);
        assert_eq!(apply(InitDone), ["ready"]);
        assert_eq!(apply(Apply(config_map("c", 3))), ["set c"]);

        apply(Init);
        apply(InitApply(config_map("b", 2)));
        assert_eq!(apply(InitDone), ["gone a", "gone c"]);
    }

    #[test]
    fn recreated_object_is_deleted_then_set() {
        let mut store = Store::<ConfigMap>::default();
        let mut apply = |event| describe_changes(store.apply_event(event));
        apply(Apply(config_map("a", 1)));
        let mut recreated = config_map("a", 5);
        recreated.metadata.uid = Some("other".into());
        assert_eq!(apply(Apply(recreated.clone())), ["gone a", "set a"]);
        assert_eq!(apply(Apply(recreated)), ["set a"]);
    }

    #[test]
    fn stale_list_does_not_undo_own_write() {
        let mut store = Store::<ConfigMap>::default();
        store.apply_event(Apply(config_map("a", 5)));
        store.record_write(config_map("a", 7));

        store.apply_event(Init);
        assert!(describe_changes(store.apply_event(InitApply(config_map("a", 6)))).is_empty());
        store.apply_event(InitDone);
        assert_eq!(
            store
                .get(&object_key(&config_map("a", 0)))
                .map(StoredObject::resource_version),
            Some(7)
        );

        // Once the watch has confirmed the write, a lower version means that etcd was restored, so it is accepted.
        store.apply_event(Apply(config_map("a", 7)));
        store.apply_event(Init);
        assert_eq!(
            describe_changes(store.apply_event(InitApply(config_map("a", 6)))),
            ["set a"]
        );
    }

    #[test]
    fn unreadable_spec_keeps_the_last_readable_version() {
        let group = |order: u64, is_disabled: bool| {
            let object =
                serde_json::json!({"metadata": {"name": "a"}, "spec": {"order": order, "disabled": is_disabled}});
            let parsed: parsed::Parsed<crate::ServiceGroup> = serde_json::from_value(object).unwrap();
            parsed.into_marked()
        };
        let key = object_key(&group(0, false));
        let mut store = Store::<crate::ServiceGroup>::default();

        let mut list = |group| {
            for event in [Init, InitApply(group), InitDone] {
                store.apply_event(event);
            }
            let spec = &store.get(&key).unwrap().spec;
            (spec.order, spec.disabled.unwrap(), store.spec_fault(&key).is_some())
        };

        assert_eq!(
            list(group(1 << 32, false)),
            (None, false, true),
            "there is no earlier version"
        );
        assert_eq!(list(group(1 << 32, true)), (None, true, true));
        assert_eq!(list(group(5, false)), (Some(5), false, false));
        assert_eq!(list(group(1 << 32, true)), (Some(5), false, true));
        assert_eq!(list(group(1 << 33, true)), (Some(5), false, true));
        assert_eq!(list(group(6, true)), (Some(6), true, false));
    }

    #[test]
    fn older_write_does_not_replace_newer() {
        let mut store = Store::<ConfigMap>::default();
        store.record_write(config_map("a", 5));
        assert!(store.record_write(config_map("a", 4)).is_none());
        assert_eq!(
            describe_changes(store.apply_event(Delete(config_map("a", 6)))),
            ["gone a"]
        );
        assert!(
            store.record_write(config_map("a", 4)).is_some(),
            "another object of the name may come later"
        );
    }
}
