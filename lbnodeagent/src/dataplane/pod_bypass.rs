//! Bypasses Pods of dead nodes: new connections to VIPs go to live Pods, long before the control plane removes the dead
//! ones.
//!
//! When a node dies, the kube-proxies of the other nodes keep sending its Pods their share of new connections until the
//! node controller marks the node as not ready, which takes most of a minute. Each agent detects the failure sooner and
//! acts for its own node alone. While a node with endpoints of a VIP is dead, a table in `nf_tables` translates new
//! connections to that VIP before kube-proxy does, to Pods on live nodes. The agent also deletes unanswered connections
//! to dead Pods from connection tracking, so that the client's retransmission reaches a live Pod. Nothing is written to
//! the API server, and after a false alarm the table is removed.
//!
//! This module decides the content of the table. [`nft`] and [`conntrack`] program the kernel, and [`table_updates`]
//! drives them.

pub mod conntrack;
pub mod nft;
pub mod table_updates;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::{Family, ServiceKey};
use decisions::placement::endpoint_slice::{Endpoint, NamedPort, SliceEndpoints};
use decisions::placement::plan::ManagedService;

use crate::dataplane::endpoint_lookup::{MAX_SLICE_SEARCHES, endpoints_in_family, target_port};
use crate::liveness::dead_nodes::DeadNodes;

/// Live Pods that new connections to a port of a VIP are spread over.
const MAX_LIVE_PODS: usize = 64;
/// The lower bound of that limit, for a Service with many ports.
const MIN_LIVE_PODS: usize = 4;
/// Ports of a Service that are bypassed: the first ones.
const MAX_BYPASSED_PORTS: usize = 1_000;
/// Entries of all Services in the kernel, and of one Service. Each live or dead Pod of a port is one entry. The kernel
/// charges the agent about 130 bytes for each, and twice that while the table is replaced.
const MAX_POD_ENTRIES: usize = 1 << 17;
const MAX_ENTRIES_PER_SERVICE: usize = MAX_POD_ENTRIES / 8;

pub type PodAddress = (IpAddr, u16);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VipPort {
    pub vip: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    pub port: u16,
}

/// The Pods behind a port of a VIP, of which some are dead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortPods {
    /// New connections go to one of these. Empty if kube-proxy has to choose.
    pub live: Vec<PodAddress>,
    /// New connections to these are dropped.
    pub dead: Vec<IpAddr>,
    /// Open connections to these are reset.
    pub resetting: Vec<IpAddr>,
}

impl PortPods {
    const fn len(&self) -> usize {
        self.live.len() + self.dead.len() + self.resetting.len()
    }
}

/// The ports of VIPs that have dead Pods.
pub type BypassedPorts = BTreeMap<VipPort, Arc<PortPods>>;

/// A Pod behind a port of a VIP.
pub type VipPortPod = (VipPort, IpAddr);
/// Returns one of the lists of dead Pods of a port.
type DeadPodsGetter = fn(&PortPods) -> &[IpAddr];

fn select_pods(ports: &BypassedPorts, select: DeadPodsGetter) -> impl Iterator<Item = VipPortPod> {
    ports
        .iter()
        .flat_map(move |(port, pods)| select(pods).iter().map(|pod| (*port, *pod)))
}

/// The ports of a Service that have both dead and live Pods. `room` is the number of entries that the kernel may still
/// get.
fn ports_to_bypass(
    service: &ManagedService,
    slices: &[&SliceEndpoints],
    dead: &DeadNodes,
    room: usize,
) -> BypassedPorts {
    let ports: Vec<(IpAddr, &NamedPort)> = service
        .ports
        .iter()
        .take(MAX_BYPASSED_PORTS)
        .flat_map(|port| service.vips.iter().map(move |vip| (*vip, port)))
        .take(MAX_SLICE_SEARCHES / slices.len().max(1))
        .collect();

    // Only kube-proxy knows which client belongs to which Pod, and which clients are allowed. With the policy Local,
    // connections from outside stay on this node.
    let needs_kube_proxy = service.is_traffic_local || service.is_sticky || service.is_restricted;
    let max_live_pods = if needs_kube_proxy || slices.iter().any(|slice| !slice.is_complete) {
        0
    } else {
        (MAX_ENTRIES_PER_SERVICE / 2 / ports.len().max(1)).clamp(MIN_LIVE_PODS, MAX_LIVE_PODS)
    };

    let mut bypassed = BypassedPorts::new();
    let mut room = room.min(MAX_ENTRIES_PER_SERVICE);
    for (vip, named_port @ &NamedPort { protocol, port, .. }) in ports {
        let endpoints = serving_endpoints(slices, named_port, Family::of(vip));
        let Some(pods) = classify_pods(&endpoints, dead, max_live_pods) else {
            continue;
        };
        if pods.len() > room {
            break;
        }
        room -= pods.len();
        bypassed.insert(VipPort { vip, protocol, port }, Arc::new(pods));
    }
    bypassed
}

/// The endpoints of a port, each with its target port. As with kube-proxy, terminating Pods serve if none is ready.
fn serving_endpoints<'a>(slices: &[&'a SliceEndpoints], port: &NamedPort, family: Family) -> Vec<(&'a Endpoint, u16)> {
    let mut endpoints = Vec::new();
    for slice in slices {
        if let Some(target) = target_port(slice, port) {
            endpoints.extend(endpoints_in_family(slice, family).map(|endpoint| (endpoint, target)));
        }
    }

    if endpoints.iter().any(|(endpoint, _)| endpoint.is_ready) {
        endpoints.retain(|(endpoint, _)| endpoint.is_ready);
    }
    endpoints
}

/// None unless there are live Pods, and others to avoid. Unreachable Pods are avoided only if this table chooses the Pod,
/// and has a better one.
fn classify_pods(endpoints: &[(&Endpoint, u16)], dead_nodes: &DeadNodes, max_live_pods: usize) -> Option<PortPods> {
    let mut live = BTreeSet::new();
    let mut dead = BTreeSet::new();
    let mut resetting = BTreeSet::new();
    let mut unreachable = BTreeSet::new();
    for (endpoint, port) in endpoints {
        let is_unreachable = |node| dead_nodes.unreachable.contains(&(node, Family::of(endpoint.address)));
        if let Some(node) = endpoint.node.filter(|node| dead_nodes.nodes.contains(node)) {
            dead.insert(endpoint.address);
            resetting.extend(dead_nodes.resetting.contains(&node).then_some(endpoint.address));
        } else if endpoint.node.is_some_and(is_unreachable) {
            unreachable.insert((endpoint.address, *port));
        } else {
            live.insert((endpoint.address, *port));
        }
    }
    if live.is_empty() || max_live_pods == 0 {
        live.append(&mut unreachable);
    }

    (!live.is_empty() && (!dead.is_empty() || !unreachable.is_empty())).then(|| PortPods {
        live: pick_evenly(&Vec::from_iter(live), max_live_pods),
        dead: Vec::from_iter(dead),
        resetting: Vec::from_iter(resetting),
    })
}

fn pick_evenly(pods: &[PodAddress], max: usize) -> Vec<PodAddress> {
    let count = max.min(pods.len());
    let picked = (0..count).filter_map(|index| pods.get(index * pods.len() / count));
    picked.copied().collect()
}

fn count_entries(ports: &BypassedPorts) -> usize {
    ports.values().map(|pods| pods.len()).sum()
}

/// The bypassed ports of all Services. If a Service changes, only its own ports are computed again.
#[derive(Debug, Default)]
pub struct BypassPlanner {
    dead: DeadNodes,
    by_service: BTreeMap<ServiceKey, BypassedPorts>,
    /// Entries of all Services.
    entry_count: usize,
    /// Whether this process has decided on the table, even on an empty one.
    is_synced: bool,
}

impl BypassPlanner {
    /// Returns whether the dead nodes have changed, so that all Services must be reconciled.
    pub fn set_dead_nodes(&mut self, dead: DeadNodes) -> bool {
        let has_changed = self.dead != dead;
        self.dead = dead;
        has_changed
    }

    pub const fn dead_nodes(&self) -> &DeadNodes {
        &self.dead
    }

    /// Discards all decisions.
    pub fn clear(&mut self) {
        self.by_service.clear();
        self.entry_count = 0;
    }

    /// Updates the ports of a Service, and returns whether they have changed. `service` is none if it has no managed
    /// address.
    pub fn reconcile_service<'a>(
        &mut self,
        key: &ServiceKey,
        service: Option<&ManagedService>,
        slices: impl Iterator<Item = &'a SliceEndpoints>,
    ) -> bool {
        let previous = self.by_service.get(key);
        let other_entries = self.entry_count - previous.map_or(0, count_entries);
        let desired = match service {
            Some(service) if self.dead != DeadNodes::default() => {
                let slices: Vec<&SliceEndpoints> = slices.collect();
                let room = MAX_POD_ENTRIES.saturating_sub(other_entries);
                ports_to_bypass(service, &slices, &self.dead, room)
            }
            _ => BypassedPorts::new(),
        };

        if previous.map_or(desired.is_empty(), |previous| *previous == desired) {
            return false;
        }

        self.entry_count = other_entries + count_entries(&desired);
        if desired.is_empty() {
            self.by_service.remove(key);
        } else {
            self.by_service.insert(key.clone(), desired);
        }
        true
    }

    /// The desired content of the table. None until this process can decide: the previous process's entries stay and
    /// expire by themselves. `has_full_view` means that every node has been seen since the start, or that those entries
    /// have expired.
    pub fn desired_ports(&mut self, has_full_view: bool) -> Option<Arc<BypassedPorts>> {
        self.is_synced |= has_full_view || !self.by_service.is_empty();
        if !self.is_synced {
            return None;
        }

        let mut merged = BypassedPorts::new();
        for (port, pods) in self.by_service.values().flatten() {
            // As with kube-proxy, the first of the Services that share a port of a VIP has it.
            merged.entry(*port).or_insert_with(|| pods.clone());
        }
        Some(Arc::new(merged))
    }
}

#[cfg(test)]
mod tests;
