//! A copy of all objects of a kind, which the events of a watch keep up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::marker::PhantomData;
use std::sync::Arc;

use kube::runtime::watcher;
use kube::{Resource, ResourceExt};
use smol_str::SmolStr;

use crate::parsed;

/// Namespace and name of an object; the namespace is empty for kinds without.
pub type Key = (SmolStr, SmolStr);

/// The stored form of an object of kind `K`: the object itself, or a smaller type with the fields that are needed. Cloning it is cheap.
pub trait Keep<K>: From<K> + Clone {
    /// The object's [`version`].
    fn version(&self) -> u64;

    /// The object's [`identity`], if it is stored. Without it all objects of a name are one.
    fn identity(&self) -> Option<u64> {
        None
    }
}

impl<K: Resource> Keep<K> for Arc<K> {
    fn version(&self) -> u64 {
        version(self.as_ref())
    }

    fn identity(&self) -> Option<u64> {
        Some(identity(self.as_ref()))
    }
}

/// A change by a watch event.
#[derive(Debug)]
pub enum Change<Kept> {
    /// An object is new or different.
    Set(Key, Kept),
    /// An object is gone.
    Gone(Key, Kept),
    /// The first listing is complete.
    Ready,
}

/// A fault in the spec of an object.
#[derive(Debug)]
struct SpecFault {
    message: String,
    /// Whether the mirror has an earlier version without a fault.
    has_readable: bool,
}

/// All objects of a kind, as the watch reported them. An object whose spec becomes unreadable stays as it was.
#[derive(Debug)]
pub struct Mirror<K, Kept = Arc<K>> {
    objects: BTreeMap<Key, Kept>,
    /// Keys in a listing under way. Objects that are not in it are gone when it is complete.
    listed: Option<BTreeSet<Key>>,
    /// Objects that this process wrote and that the watch has not reported since: it may still report older versions of these.
    written: BTreeSet<Key>,
    faults: BTreeMap<Key, SpecFault>,
    is_ready: bool,
    kind: PhantomData<fn(K)>,
}

impl<K, Kept> Default for Mirror<K, Kept> {
    fn default() -> Self {
        Self {
            objects: BTreeMap::new(),
            listed: None,
            written: BTreeSet::new(),
            faults: BTreeMap::new(),
            is_ready: false,
            kind: PhantomData,
        }
    }
}

impl<K: Resource<DynamicType = ()>, Kept: Keep<K>> Mirror<K, Kept> {
    /// Whether the first listing is complete.
    pub const fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// An object by key.
    pub fn get(&self, key: &Key) -> Option<&Kept> {
        self.objects.get(key)
    }

    /// All objects, by key.
    pub const fn objects(&self) -> &BTreeMap<Key, Kept> {
        &self.objects
    }

    /// The fault in the spec of an object's latest version.
    pub fn spec_fault(&self, key: &Key) -> Option<&str> {
        Some(&self.faults.get(key)?.message)
    }

    /// Applies a watch event and returns what it changed.
    pub fn apply(&mut self, event: watcher::Event<K>) -> Vec<Change<Kept>> {
        match event {
            watcher::Event::Init => {
                self.listed = Some(BTreeSet::new());
                Vec::new()
            }
            watcher::Event::InitApply(object) => {
                if let Some(listed) = &mut self.listed {
                    listed.insert(key_of(&object));
                }
                self.put(object)
            }
            watcher::Event::InitDone => {
                let listed = self.listed.take().unwrap_or_default();
                let gone: Vec<Key> = self
                    .objects
                    .keys()
                    .filter(|key| !listed.contains(*key))
                    .cloned()
                    .collect();
                let mut changes: Vec<Change<Kept>> = gone.into_iter().filter_map(|key| self.remove(key)).collect();
                if !self.is_ready {
                    self.is_ready = true;
                    changes.push(Change::Ready);
                }
                changes
            }
            watcher::Event::Apply(object) => self.put(object),
            watcher::Event::Delete(object) => self.remove(key_of(&object)).into_iter().collect(),
        }
    }

    /// Stores an object as the watch reports it. An object of the same name may have been deleted and created again while the watch was
    /// interrupted. The version may also be lower than the known one: versions start again from a snapshot when etcd is restored.
    fn put(&mut self, object: K) -> Vec<Change<Kept>> {
        let key = key_of(&object);
        let mut changes = Vec::new();
        if let Some(known) = self.objects.get(&key) {
            if known.identity().is_some_and(|known| known != identity(&object)) {
                changes.extend(self.remove(key.clone()));
            } else if known.version() > version(&object) && self.written.contains(&key) {
                return changes;
            }
        }
        self.written.remove(&key);
        changes.push(match self.note_fault(&key, &object) {
            Some(readable) => Change::Set(key, readable),
            None => self.store(key, object),
        });
        changes
    }

    /// Records whether the spec of an object has a fault. If so, returns the last version without one.
    fn note_fault(&mut self, key: &Key, object: &K) -> Option<Kept> {
        let before = self.faults.remove(key);
        let message = parsed::spec_fault(object.meta())?.to_owned();

        let is_readable = before.is_none_or(|fault| fault.has_readable);
        let readable = self.objects.get(key).filter(|_| is_readable).cloned();
        let has_readable = readable.is_some();
        self.faults.insert(key.clone(), SpecFault { message, has_readable });
        readable
    }

    /// Stores an object that this process wrote, unless the watch has reported a newer version already.
    pub fn set(&mut self, object: K) -> Option<Change<Kept>> {
        let key = key_of(&object);
        let known = self.objects.get(&key).map_or(0, Keep::version);
        let written = version(&object);
        if known > written {
            return None;
        }
        if known < written {
            self.written.insert(key.clone());
        }
        Some(self.store(key, object))
    }

    fn store(&mut self, key: Key, object: K) -> Change<Kept> {
        let kept = Kept::from(object);
        self.objects.insert(key.clone(), kept.clone());
        Change::Set(key, kept)
    }

    fn remove(&mut self, key: Key) -> Option<Change<Kept>> {
        self.written.remove(&key);
        self.faults.remove(&key);
        self.objects.remove(&key).map(|object| Change::Gone(key, object))
    }
}

fn key_of<K: Resource>(object: &K) -> Key {
    let namespace = object.namespace().unwrap_or_default();
    (namespace.into(), object.name_any().into())
}

/// The resourceVersion as a number, or 0. Those of one kind can be compared (KEP-5504), also of different objects.
pub fn version<K: Resource>(object: &K) -> u64 {
    object
        .meta()
        .resource_version
        .as_deref()
        .and_then(|version| version.parse().ok())
        .unwrap_or(0)
}

/// A digest of the uid, which differs between objects of the same name.
pub fn identity<K: Resource>(object: &K) -> u64 {
    let mut digest = DefaultHasher::new();
    object.meta().uid.hash(&mut digest);
    digest.finish()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use watcher::Event::{Apply, Delete, Init, InitApply, InitDone};

    use super::*;

    fn object(name: &str, version: u64) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.namespace = Some("ns".into());
        object.metadata.name = Some(name.into());
        object.metadata.uid = Some(name.into());
        object.metadata.resource_version = Some(version.to_string());
        object
    }

    fn told(changes: Vec<Change<Arc<ConfigMap>>>) -> Vec<String> {
        changes
            .into_iter()
            .map(|change| match change {
                Change::Set(key, _) => format!("set {}", key.1),
                Change::Gone(key, _) => format!("gone {}", key.1),
                Change::Ready => "ready".into(),
            })
            .collect()
    }

    #[test]
    fn what_a_second_listing_does_not_see_is_gone() {
        let mut mirror = Mirror::<ConfigMap>::default();
        let mut apply = |event| told(mirror.apply(event));
        apply(Init);
        assert_eq!(apply(InitApply(object("a", 1))), ["set a"]);
        assert_eq!(apply(InitApply(object("b", 2))), ["set b"]);
        assert_eq!(apply(InitDone), ["ready"]);
        assert_eq!(apply(Apply(object("c", 3))), ["set c"]);
        apply(Init);
        apply(InitApply(object("b", 2)));
        assert_eq!(apply(InitDone), ["gone a", "gone c"]);
    }

    #[test]
    fn an_object_that_came_anew_under_its_name_is_another() {
        let mut mirror = Mirror::<ConfigMap>::default();
        let mut apply = |event| told(mirror.apply(event));
        apply(Apply(object("a", 1)));
        let mut other = object("a", 5);
        other.metadata.uid = Some("other".into());
        assert_eq!(apply(Apply(other.clone())), ["gone a", "set a"]);
        assert_eq!(apply(Apply(other)), ["set a"]);
    }

    #[test]
    fn a_listing_that_is_older_than_an_own_write_does_not_undo_it() {
        let mut mirror = Mirror::<ConfigMap>::default();
        mirror.apply(Apply(object("a", 5)));
        mirror.set(object("a", 7));
        mirror.apply(Init);
        assert!(told(mirror.apply(InitApply(object("a", 6)))).is_empty());
        mirror.apply(InitDone);
        assert_eq!(mirror.get(&key_of(&object("a", 0))).map(Keep::version), Some(7));
        // Once the watch has reported the write, lower versions are those of a restored server.
        mirror.apply(Apply(object("a", 7)));
        mirror.apply(Init);
        assert_eq!(told(mirror.apply(InitApply(object("a", 6)))), ["set a"]);
    }

    #[test]
    fn unreadable_spec_keeps_the_last_readable_version() {
        let group = |order: u64, is_disabled: bool| {
            let object =
                serde_json::json!({"metadata": {"name": "a"}, "spec": {"order": order, "disabled": is_disabled}});
            let parsed: parsed::Parsed<crate::ServiceGroup> = serde_json::from_value(object).unwrap();
            parsed.into_marked()
        };
        let key = key_of(&group(0, false));
        let mut mirror = Mirror::<crate::ServiceGroup>::default();
        let mut list = |group| {
            for event in [Init, InitApply(group), InitDone] {
                mirror.apply(event);
            }
            let spec = &mirror.get(&key).unwrap().spec;
            (spec.order, spec.disabled.unwrap(), mirror.spec_fault(&key).is_some())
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
    fn an_older_version_does_not_overwrite_a_newer_one() {
        let mut mirror = Mirror::<ConfigMap>::default();
        mirror.set(object("a", 5));
        assert!(mirror.set(object("a", 4)).is_none());
        assert_eq!(told(mirror.apply(Delete(object("a", 6)))), ["gone a"]);
        assert!(
            mirror.set(object("a", 4)).is_some(),
            "another object of the name may come later"
        );
    }
}
