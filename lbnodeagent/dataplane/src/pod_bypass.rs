//! The bypass sends new connections to live Pods as soon as a node dies, long before the control plane removes that
//! node's Pods from their Services.
//!
//! When a node dies, kube-proxy on the other nodes keeps sending new connections to the dead node's Pods. This goes on
//! until the node controller marks the node as not ready, which takes most of a minute. Each agent detects the failure
//! sooner, and works around it on its own node.
//!
//! A Pod counts as *dead* if its node is dead. While a VIP has dead Pods, an nftables table DNATs new connections to
//! live Pods before kube-proxy sees them. The agent also deletes the conntrack entries for connection attempts to dead
//! Pods, so that the client's retransmission reaches a live Pod. Nothing is written to the API server. If the node
//! turns out to be alive, the table is simply removed.
//!
//! This module computes the table's content. [`nft`] and [`conntrack`] program the kernel, and [`table_updates`] calls
//! them.

pub mod conntrack;
pub mod nft;
pub mod table_updates;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::{Family, ServiceKey, limits};
use decisions::endpoint_slice::{Endpoint, NamedPort, SliceEndpoints};
use decisions::placement::plan::ManagedService;
use liveness::dead_nodes::DeadNodes;

use crate::endpoint_lookup::{MAX_SLICE_SEARCHES, endpoints_in_family, extra_searches, target_port};

/// Maximum number of live Pods that share the new connections to one VIP port.
const MAX_LIVE_PODS: usize = 64;
/// A Service with many ports gets a lower limit than `MAX_LIVE_PODS`, but the limit never drops below this value.
const MIN_LIVE_PODS: usize = 4;
/// Maximum number of ports per Service that the bypass covers. Any further ports are left to kube-proxy.
const MAX_BYPASSED_PORTS: usize = limits::SERVICE_PORTS.max;
/// Maximum number of nftables set entries across all Services. Each live or dead Pod needs one entry per port.
const MAX_POD_ENTRIES: usize = limits::BYPASS_ENTRIES.max;
const MAX_ENTRIES_PER_SERVICE: usize = MAX_POD_ENTRIES / 8;

pub(crate) type PodAddress = (IpAddr, u16);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VipPort {
    pub vip: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    pub port: u16,
}

/// The Pods behind one VIP port that needs the bypass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortPods {
    /// Pods that receive new connections. Empty if kube-proxy must choose the Pod.
    pub live: Vec<PodAddress>,
    /// Pods on dead nodes. New connections to them are dropped.
    pub dead: Vec<IpAddr>,
    /// The subset of `dead` whose nodes have been down for so long that open connections are reset too.
    pub resetting: Vec<IpAddr>,
}

impl PortPods {
    const fn len(&self) -> usize {
        self.live.len() + self.dead.len() + self.resetting.len()
    }
}

/// The VIP ports that have dead or unreachable Pods.
pub type BypassedPorts = BTreeMap<VipPort, Arc<PortPods>>;

/// A VIP port and one of its Pods.
pub(crate) type VipPortPod = (VipPort, IpAddr);
/// Selects either the `dead` or the `resetting` list of a port.
type DeadPodsGetter = fn(&PortPods) -> &[IpAddr];

fn select_pods(ports: &BypassedPorts, select: DeadPodsGetter) -> impl Iterator<Item = VipPortPod> {
    ports
        .iter()
        .flat_map(move |(port, pods)| select(pods).iter().map(|pod| (*port, *pod)))
}

/// Returns the Service's ports that need the bypass. A port needs it if some of its Pods are live and others are dead
/// or unreachable. `room` is the number of nftables set entries that are still available. Also returns whether ports
/// were left out for lack of room.
fn ports_to_bypass(
    service: &ManagedService,
    slices: &[&SliceEndpoints],
    dead: &DeadNodes,
    room: usize,
) -> (BypassedPorts, bool) {
    let max_ports = MAX_SLICE_SEARCHES / (slices.len() + extra_searches(slices)).max(1);
    let ports: Vec<(IpAddr, &NamedPort)> = service
        .ports
        .iter()
        .take(MAX_BYPASSED_PORTS)
        .flat_map(|port| service.vips.iter().map(move |vip| (*vip, port)))
        .take(max_ports)
        .collect();

    // Some Services need kube-proxy to choose the Pod. Only kube-proxy enforces session affinity and source ranges, and
    // `externalTrafficPolicy: Local` must keep external connections on this node.
    let needs_kube_proxy = service.is_traffic_local || service.is_sticky || service.is_restricted;
    let max_live_pods = if needs_kube_proxy || slices.iter().any(|slice| !slice.is_complete) {
        0
    } else {
        (MAX_ENTRIES_PER_SERVICE / 2 / ports.len().max(1)).clamp(MIN_LIVE_PODS, MAX_LIVE_PODS)
    };

    let is_partial = ports.len() < service.ports.len().min(MAX_BYPASSED_PORTS) * service.vips.len();
    let mut bypassed = BypassedPorts::new();
    let mut room = room.min(MAX_ENTRIES_PER_SERVICE);
    for (vip, named_port @ &NamedPort { protocol, port, .. }) in ports {
        let endpoints = serving_endpoints(slices, named_port, Family::of(vip));
        let Some(pods) = classify_pods(&endpoints, dead, max_live_pods) else {
            continue;
        };
        if pods.len() > room {
            return (bypassed, true);
        }
        room -= pods.len();
        bypassed.insert(VipPort { vip, protocol, port }, Arc::new(pods));
    }
    let is_truncated = is_partial && !bypassed.is_empty();
    (bypassed, is_truncated)
}

/// Returns a port's endpoints with their target ports. As in kube-proxy, terminating Pods are used only if no Pod is
/// ready.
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

/// Divides a port's endpoints into live and dead Pods. Returns `None` if no Pod is live, or if none is dead or
/// unreachable.
///
/// Pods on a live but unreachable node keep their connections. The bypass avoids these Pods, but treats them as live if
/// no other Pod is live, or if `max_live_pods` is 0 (kube-proxy chooses the Pod).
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

/// Tracks the bypassed ports of all Services. When a Service changes, only that Service's ports are recomputed.
#[derive(Debug, Default)]
pub struct BypassPlanner {
    dead: DeadNodes,
    by_service: BTreeMap<ServiceKey, BypassedPorts>,
    /// The total number of nftables set entries that `by_service` needs.
    entry_count: usize,
    /// The Services whose ports don't all fit.
    truncated: BTreeSet<ServiceKey>,
    /// Set once the agent knows enough about the cluster to overwrite the table that the previous agent left.
    is_synced: bool,
}

impl BypassPlanner {
    /// Stores the dead nodes, and returns whether they changed. If they did, the caller must reconcile all Services.
    pub fn set_dead_nodes(&mut self, dead: DeadNodes) -> bool {
        let has_changed = self.dead != dead;
        self.dead = dead;
        has_changed
    }

    pub const fn dead_nodes(&self) -> &DeadNodes {
        &self.dead
    }

    pub fn exceeded_limit(&self) -> Option<String> {
        let key = self.truncated.first()?;
        Some(format!("{} (Service {key})", limits::BYPASS_ENTRIES.describe()))
    }

    /// Forgets the bypassed ports of all Services.
    pub fn clear(&mut self) {
        self.by_service.clear();
        self.truncated.clear();
        self.entry_count = 0;
    }

    /// Recomputes a Service's bypassed ports, and returns whether they changed. `service` is `None` if the Service has
    /// no VIP that the agent manages.
    pub fn reconcile_service<'a>(
        &mut self,
        key: &ServiceKey,
        service: Option<&ManagedService>,
        slices: impl Iterator<Item = &'a SliceEndpoints>,
    ) -> bool {
        let previous = self.by_service.get(key);
        let other_entries = self.entry_count - previous.map_or(0, count_entries);
        let (desired, is_truncated) = match service {
            Some(service) if self.dead != DeadNodes::default() => {
                let slices: Vec<&SliceEndpoints> = slices.collect();
                let room = MAX_POD_ENTRIES.saturating_sub(other_entries);
                ports_to_bypass(service, &slices, &self.dead, room)
            }
            _ => (BypassedPorts::new(), false),
        };
        if is_truncated {
            self.truncated.insert(key.clone());
        } else {
            self.truncated.remove(key);
        }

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

    /// Returns the table's desired content, or `None` if the agent has just started and doesn't know yet which nodes
    /// are dead. In that case, the previous agent's entries stay in the kernel until they expire.
    ///
    /// `has_full_view` is true if all nodes are live gossip members, or if the previous agent's entries have already
    /// expired.
    pub fn desired_ports(&mut self, has_full_view: bool) -> Option<Arc<BypassedPorts>> {
        self.is_synced |= has_full_view || !self.by_service.is_empty();
        if !self.is_synced {
            return None;
        }

        let mut merged = BypassedPorts::new();
        for (port, pods) in self.by_service.values().flatten() {
            // If several Services use the same VIP port, the first one wins, as in kube-proxy.
            merged.entry(*port).or_insert_with(|| pods.clone());
        }
        Some(Arc::new(merged))
    }
}

#[cfg(test)]
mod tests;
