//! Handles watch events for objects that aren't cached, because only their names and a few fields are needed.

use std::collections::BTreeSet;

use kube::ResourceExt;
use kube::runtime::watcher::Event;

/// A watch event that only carries the object's name and the data that was extracted from it.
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

/// Tracks the names of all objects of one kind, to detect the ones that were deleted while the watch was down.
#[derive(Debug, Default)]
pub(super) struct ObjectNameTracker {
    names: BTreeSet<String>,
    /// The names seen so far in the current relist, if one is in progress.
    listed: Option<BTreeSet<String>>,
    /// Whether the initial list is complete.
    is_synced: bool,
}

impl ObjectNameTracker {
    pub(super) const fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Treats the list as complete, for a kind that the API server doesn't have.
    pub(super) const fn skip_sync(&mut self) {
        self.is_synced = true;
    }

    /// Returns the name and data of each object that the event changes. The data is `None` if the object was deleted.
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
