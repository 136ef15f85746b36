//! Addresses that nobody may be given: where they come from, and what the controller makes of [`decisions::allocation::reserved`].
//!
//! The cluster IPs of Services that are not watched are in the networks that `ServiceCIDR`s say (`networking.k8s.io`, `v1` from Kubernetes 1.33 on, `v1beta1` before where it is switched on).

use std::collections::BTreeSet;
use std::net::IpAddr;

use decisions::allocation::agent_status::NodeLabels;
use decisions::allocation::reserved;
use ipnet::IpNet;
use kube::ResourceExt;
use kube::runtime::watcher;

use super::Controller;

/// Watch events with the name of each object and the part that is needed.
pub type NamedEvent<T> = watcher::Event<(String, T)>;

/// The same of a watch's event: each object by its name, read by `read`.
pub fn to_named_event<K: ResourceExt, T>(event: watcher::Event<K>, read: fn(&K) -> T) -> NamedEvent<T> {
    let read = |object: K| (object.name_any(), read(&object));
    match event {
        watcher::Event::Init => watcher::Event::Init,
        watcher::Event::InitDone => watcher::Event::InitDone,
        watcher::Event::InitApply(object) => watcher::Event::InitApply(read(object)),
        watcher::Event::Apply(object) => watcher::Event::Apply(read(object)),
        watcher::Event::Delete(object) => watcher::Event::Delete(read(object)),
    }
}

/// Objects of a kind, by name, as far as its watch has told.
#[derive(Debug, Default)]
pub(super) struct NameTracker {
    names: BTreeSet<String>,
    /// Names from a listing that is in progress.
    listed: Option<BTreeSet<String>>,
    is_ready: bool,
}

impl NameTracker {
    /// Whether all were told of once.
    pub(super) const fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Applies an event. Returns the changed objects by name, `None` for deleted ones.
    pub(super) fn apply<T>(&mut self, event: NamedEvent<T>) -> Vec<(String, Option<T>)> {
        match event {
            watcher::Event::Init => {
                self.listed = Some(BTreeSet::new());
                Vec::new()
            }
            watcher::Event::InitApply((name, object)) | watcher::Event::Apply((name, object)) => {
                self.names.insert(name.clone());
                if let Some(listed) = &mut self.listed {
                    listed.insert(name.clone());
                }
                vec![(name, Some(object))]
            }
            watcher::Event::Delete((name, _)) => {
                self.names.remove(&name);
                vec![(name, None)]
            }
            watcher::Event::InitDone => {
                self.is_ready = true;
                let listed = self.listed.take().unwrap_or_default();
                let gone = self
                    .names
                    .difference(&listed)
                    .map(|name| (name.clone(), None))
                    .collect();
                self.names = listed;
                gone
            }
        }
    }
}

/// Watches from which reserved addresses come.
#[derive(Debug, Default)]
pub(super) struct Sources {
    nodes: NameTracker,
    api_server: NameTracker,
    service_networks: NameTracker,
}

impl Sources {
    pub(super) const fn is_ready(&self) -> bool {
        self.nodes.is_ready && self.api_server.is_ready && self.service_networks.is_ready
    }
}

impl Controller {
    pub(super) fn node_event(&mut self, event: NamedEvent<(reserved::NodeAddresses, NodeLabels)>) {
        for (name, node) in self.others.nodes.apply(event) {
            let (node, labels) = node.unzip();
            self.note_labels(&name, labels);
            self.ledger.reserved_mut().set_node(&name, node);
        }
        self.reserve();
    }

    pub(super) fn api_server_event(&mut self, event: NamedEvent<Vec<IpAddr>>) {
        for (name, addresses) in self.others.api_server.apply(event) {
            self.ledger
                .reserved_mut()
                .set_api_server(&name, addresses.unwrap_or_default());
        }
        self.reserve();
    }

    pub(super) fn service_network_event(&mut self, event: NamedEvent<Vec<IpNet>>) {
        for (name, networks) in self.others.service_networks.apply(event) {
            self.ledger
                .reserved_mut()
                .set_service_network(&name, networks.unwrap_or_default());
        }
        self.reserve();
    }

    pub(super) fn no_service_networks(&mut self) {
        self.others.service_networks.is_ready = true;
        self.reserve();
    }

    /// Heeds what is news about reserved addresses, or starts when that is all that was missing.
    fn reserve(&mut self) {
        if !self.is_started {
            self.start();
        } else if self.ledger.apply_reservations() {
            self.reserved_changed();
        }
    }

    /// Pools have more or less to give: whoever has what nobody may have gets another address.
    pub(super) fn reserved_changed(&mut self) {
        self.usage_changed();
        self.reconcile_waiting();
        for key in self.ledger.holders_of_reserved() {
            self.reconcile(&key);
        }
    }
}
