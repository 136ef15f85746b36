//! Reports the fields that can't be parsed in watched objects, once per fault.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use crds::parsed::{ParseFault, Parsed};
use kube::Resource;
use kube::runtime::watcher::Event;

/// Tracks which parse faults have been reported for one kind of object.
pub(crate) struct ParseFaultLog {
    /// The kind's plural name.
    resource: String,
    /// Maps a hash of each object's UID to a hash of its reported fault. Hashes are stored to save memory, because
    /// users can create any number of faulty objects.
    reported: HashMap<u64, u64>,
    /// The faults that were reported before the current relist started.
    before_relist: HashMap<u64, u64>,
    hasher: RandomState,
}

impl ParseFaultLog {
    pub(crate) fn new(resource: String) -> Self {
        Self {
            resource,
            reported: HashMap::new(),
            before_relist: HashMap::new(),
            hasher: RandomState::new(),
        }
    }

    /// Logs and reports the object's parse fault, unless it has already been reported. Returns the event with the
    /// readable part of the object.
    pub(crate) fn apply_event<K: Resource>(
        &mut self,
        event: Event<Parsed<K>>,
        report: impl Fn(&K, &ParseFault),
    ) -> Event<K> {
        match event {
            Event::Init => {
                self.before_relist.extend(self.reported.drain());
                Event::Init
            }
            Event::InitDone => {
                self.before_relist = HashMap::new();
                Event::InitDone
            }
            Event::InitApply(parsed) => Event::InitApply(self.report_if_new(parsed, report)),
            Event::Apply(parsed) => Event::Apply(self.report_if_new(parsed, report)),
            Event::Delete(parsed) => {
                self.reported.remove(&self.hasher.hash_one(&parsed.meta().uid));
                Event::Delete(parsed.object)
            }
        }
    }

    fn report_if_new<K: Resource>(&mut self, parsed: Parsed<K>, report: impl Fn(&K, &ParseFault)) -> K {
        let metadata = parsed.meta();
        let id = self.hasher.hash_one(&metadata.uid);
        let previous = self.reported.remove(&id).or_else(|| self.before_relist.remove(&id));

        if let Some(fault) = &parsed.fault {
            let digest = self.hasher.hash_one(fault);
            self.reported.insert(id, digest);
            if previous != Some(digest) {
                let resource = &self.resource;
                let namespace = &metadata.namespace;
                let name = &metadata.name;
                tracing::warn!(resource, namespace, name, %fault, "an object has an unreadable field");
                report(&parsed.object, fault);
            }
        }
        parsed.into_marked()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use crds::ServiceGroup;
    use serde_json::json;

    use super::*;

    #[test]
    fn fault_is_reported_once_until_it_changes() {
        let group = |order: u64| -> Parsed<ServiceGroup> {
            serde_json::from_value(json!({"metadata": {"name": "a", "uid": "u"}, "spec": {"order": order}})).unwrap()
        };
        let (mut log, reports) = (ParseFaultLog::new("servicegroups".into()), Cell::new(0));
        for (event, expected) in vec![
            (Event::Apply(group(1)), 0),
            (Event::Apply(group(1 << 32)), 1),
            (Event::Apply(group(1 << 32)), 1),
            (Event::Init, 1),
            (Event::InitApply(group(1 << 32)), 1),
            (Event::InitDone, 1),
            (Event::Apply(group(1 << 33)), 2),
            (Event::Apply(group(1)), 2),
            (Event::Apply(group(1 << 33)), 3),
            (Event::Delete(group(1 << 33)), 3),
        ] {
            log.apply_event(event, |_, _| reports.set(reports.get() + 1));
            assert_eq!(reports.get(), expected);
        }
        assert!(log.reported.is_empty());
    }
}
