//! Keeps the namespaces' labels in the ledger up to date, for ServiceGroups that have a `namespaceSelector`.
//!
//! Services and Namespaces have separate watches, so a new Service can arrive before its namespace, or while the cache
//! still has the labels of a deleted namespace with the same name. A Service keeps its first address, so that decision
//! mustn't use outdated labels. A new Service therefore waits until its namespace has been read from the API server.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use crds::ServiceKey;
use daemon::ApiError;
use decisions::allocation::groups::namespace_bindings::LabelChangeScope;
use kube::runtime::watcher::Event;

use super::context::Context;
use super::effects::{Effect, NamespaceLabels};
use super::group_catalog::GroupCatalog;
use super::name_tracker::NamedWatchEvent;
use super::timer_key::TimerKey;

/// How long the initial sync waits for the list of Namespaces. The wait is limited so that existing Services are still
/// looked after if the allocator may not list them.
const NAMESPACE_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
const READ_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The new Services that are waiting for one namespace to be read.
#[derive(Debug, Default)]
struct NamespaceRead {
    /// The Services that arrived before the current request was sent.
    current: BTreeSet<ServiceKey>,
    /// The Services that arrived later, and need another request.
    next: BTreeSet<ServiceKey>,
}

#[derive(Debug, Default)]
pub(super) struct NamespaceTracker {
    /// The newest known version of each namespace. Reads overtake the watch, so older versions are ignored.
    versions: HashMap<String, u64>,
    /// The known namespaces that the current list hasn't included yet.
    unlisted: HashSet<String>,
    reads: HashMap<String, NamespaceRead>,
    is_synced: bool,
    has_started_wait: bool,
}

impl NamespaceTracker {
    pub(super) const fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Whether the initial sync should still wait for the Namespaces. The first call that needs them starts the wait.
    pub(super) fn delays_initial_sync(&mut self, ctx: &mut Context, groups: &GroupCatalog) -> bool {
        let mut groups = groups.store().objects().values();
        if self.is_synced || groups.all(|group| group.spec.namespace_selector.is_none()) {
            return false;
        }
        if !std::mem::replace(&mut self.has_started_wait, true) {
            ctx.set_timer(TimerKey::EndNamespaceWait, NAMESPACE_SYNC_TIMEOUT);
        }
        ctx.timers.is_set(&TimerKey::EndNamespaceWait)
    }

    /// Returns the namespaces whose Services must be reconciled.
    pub(super) fn apply_event(&mut self, ctx: &mut Context, event: NamedWatchEvent<NamespaceLabels>) -> Vec<String> {
        let mut changed = Vec::new();
        match event {
            // Forget the versions, because they decrease when etcd is restored from a snapshot.
            Event::Init => self.unlisted.extend(self.versions.drain().map(|(name, _)| name)),
            Event::InitApply((name, namespace)) | Event::Apply((name, namespace)) => {
                if self.update(ctx, &name, &namespace) {
                    changed.push(name);
                }
            }
            Event::Delete((name, namespace)) => {
                if !self.is_outdated(&name, &namespace) {
                    self.versions.remove(&name);
                    set_labels(ctx, &name, None);
                }
            }
            Event::InitDone => {
                for name in self.unlisted.drain() {
                    set_labels(ctx, &name, None);
                }
                if !std::mem::replace(&mut self.is_synced, true) && ctx.is_synced() {
                    ctx.schedule_status_writes();
                }
            }
        }
        changed
    }

    fn is_outdated(&self, name: &str, namespace: &NamespaceLabels) -> bool {
        let known = self.versions.get(name);
        known.is_some_and(|version| *version > namespace.resource_version)
    }

    /// Returns whether the namespace's Services must be reconciled.
    fn update(&mut self, ctx: &mut Context, name: &str, namespace: &NamespaceLabels) -> bool {
        if self.is_outdated(name, namespace) {
            return false;
        }
        self.unlisted.remove(name);
        self.versions.insert(name.to_owned(), namespace.resource_version);
        set_labels(ctx, name, Some(&namespace.labels))
    }

    /// Makes a new Service wait until its namespace has been read. Each namespace has at most one request in flight.
    pub(super) fn await_read(&mut self, ctx: &mut Context, key: &ServiceKey) {
        if let Some(read) = self.reads.get_mut(key.namespace.as_str()) {
            if !read.current.contains(key) {
                read.next.insert(key.clone());
            }
        } else {
            self.start_read(ctx, &key.namespace, BTreeSet::from([key.clone()]));
        }
    }

    fn start_read(&mut self, ctx: &mut Context, name: &str, current: BTreeSet<ServiceKey>) {
        if !current.is_empty() {
            let next = BTreeSet::new();
            self.reads.insert(name.to_owned(), NamespaceRead { current, next });
            ctx.push_effect(Effect::ReadNamespace(name.to_owned()));
        }
    }

    pub(super) fn retry_read(&mut self, ctx: &mut Context, name: &str) {
        if let Some(mut read) = self.reads.remove(name) {
            read.current.append(&mut read.next);
            self.start_read(ctx, name, read.current);
        }
    }

    /// Returns the Services whose wait is over, and whether the namespace's other Services must be reconciled too.
    ///
    /// If the namespace is gone or the allocator may not read it, the watch's labels decide. Without those, the
    /// Services are refused with a message that says so.
    pub(super) fn finish_read(
        &mut self,
        ctx: &mut Context,
        name: &str,
        result: Result<NamespaceLabels, ApiError>,
    ) -> (BTreeSet<ServiceKey>, bool) {
        if let Err(error) = &result {
            tracing::warn!(namespace = name, %error, "cannot read the labels of a new Service's namespace");
            if !error.is_access_denied() && !error.is_not_found() {
                ctx.set_timer(TimerKey::RetryNamespaceRead(name.to_owned()), READ_RETRY_DELAY);
                return (BTreeSet::new(), false);
            }
        }

        let NamespaceRead { current, next } = self.reads.remove(name).unwrap_or_default();
        self.start_read(ctx, name, next);
        // If the Services are gone, the namespace may be gone too, and the response mustn't bring it back.
        let is_changed = !current.is_empty() && result.is_ok_and(|namespace| self.update(ctx, name, &namespace));
        (current, is_changed)
    }

    pub(super) fn is_awaiting_read(&self, key: &ServiceKey) -> bool {
        let read = self.reads.get(key.namespace.as_str());
        read.is_some_and(|read| read.current.contains(key) || read.next.contains(key))
    }

    pub(super) fn forget(&mut self, key: &ServiceKey) {
        if let Some(read) = self.reads.get_mut(key.namespace.as_str()) {
            read.current.remove(key);
            read.next.remove(key);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.reads.is_empty()
    }
}

/// Returns whether the change affects the namespace's Services.
fn set_labels(ctx: &mut Context, name: &str, labels: Option<&BTreeMap<String, String>>) -> bool {
    let scope = ctx.ledger.namespace_bindings_mut().set_labels(name, labels);
    if scope == LabelChangeScope::None || !ctx.is_synced() {
        return false;
    }
    if scope == LabelChangeScope::AllNamespaces {
        ctx.retry_waiting();
    }
    ctx.schedule_status_writes();
    true
}
