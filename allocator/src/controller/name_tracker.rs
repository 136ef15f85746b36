//! Watch events of objects that are not cached: only their names and a few fields are needed.

use std::collections::BTreeSet;

use kube::ResourceExt;
use kube::runtime::watcher::Event;

/// A watch event with the name of the object and the part of it that is needed.
pub type NamedWatchEvent<T> = Event<(String, T)>;

pub fn to_named_event<K: ResourceExt, T>(event: Event<K>, extract: fn(&K) -> T) -> NamedWatchEvent<T> {
    let with_name = |object: K| (object.name_any(), extract(&object));
    match event {
        Event::Init => Event::Init,
        Event::InitDone => Event::InitDone,
        Event::InitApply(object) => Event::InitApply(with_name(object)),
        Event::Apply(object) => Event::Apply(with_name(object)),
        Event::Delete(object) => Event::Delete(with_name(object)),
    }
}

/// The names of the objects of a kind, to detect those that were deleted while the watch was down.
#[derive(Debug, Default)]
pub(super) struct ObjectNameTracker {
    names: BTreeSet<String>,
    /// Names from a listing that is in progress.
    listed: Option<BTreeSet<String>>,
    /// The first listing is complete.
    pub(super) is_synced: bool,
}

impl ObjectNameTracker {
    /// Returns the changed objects by name, with `None` for deleted ones.
    pub(super) fn apply_event<T>(&mut self, event: NamedWatchEvent<T>) -> Vec<(String, Option<T>)> {
        match event {
            Event::Init => {
                self.listed = Some(BTreeSet::new());
                Vec::new()
            }
            Event::InitApply((name, object)) | Event::Apply((name, object)) => {
                self.names.insert(name.clone());
                if let Some(listed) = &mut self.listed {
                    listed.insert(name.clone());
                }
                vec![(name, Some(object))]
            }
            Event::Delete((name, _)) => {
                self.names.remove(&name);
                vec![(name, None)]
            }
            Event::InitDone => {
                self.is_synced = true;

                let previous = std::mem::replace(&mut self.names, self.listed.take().unwrap_or_default());
                let deleted = previous.difference(&self.names);
                deleted.map(|name| (name.clone(), None)).collect()
            }
        }
    }
}
