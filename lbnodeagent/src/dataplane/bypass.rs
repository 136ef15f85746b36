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
//! This module decides the content of the table. [`nft`] and [`conntrack`] program the kernel, and [`jobs`] drives
//! them.

pub mod conntrack;
pub mod jobs;
pub mod nft;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crds::{Family, ServiceKey};
use decisions::placement::endpoint_slice::{self, NodeId, SliceEndpoints};
use decisions::placement::plan::ManagedService;

use crate::liveness::detector::{PeerState, PeerStates, ProbeTarget};
use crate::liveness::members::LiveMembers;
use crate::liveness::probe_assignment;

/// Lifetime of the kernel's entries unless the agent renews them.
pub const ELEMENT_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a dead node must answer probes before it counts as alive without its agent.
const RECOVERY_DELAY: Duration = Duration::from_secs(30);
/// Live Pods that new connections to a port of a VIP are spread over.
pub(crate) const MAX_LIVE_PODS: usize = 64;
/// The lower bound of that limit, for a Service with many ports.
const MIN_LIVE_PODS: usize = 4;
/// Ports of a Service that are bypassed: the first ones.
pub const MAX_BYPASSED_PORTS: usize = 1_000;
/// EndpointSlices that are searched for a Service, counted again for each port of each VIP. Authors decide how many there are.
const MAX_SLICE_SEARCHES: usize = 1 << 14;
/// Entries of all Services in the kernel, and of one Service. Each live or dead Pod of a port is one entry. The kernel
/// charges the agent about 130 bytes for each, and twice that while the table is replaced.
const MAX_ENTRIES: usize = 1 << 17;
const MAX_ENTRIES_PER_SERVICE: usize = MAX_ENTRIES / 8;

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

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadNodes {
    nodes: BTreeSet<NodeId>,
    /// Nodes that have been dead for so long that their connections are reset.
    resetting: BTreeSet<NodeId>,
}

impl DeadNodes {
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    fn hosts_endpoint(&self, endpoint: &endpoint_slice::Endpoint) -> bool {
        endpoint.node.is_some_and(|node| self.nodes.contains(&node))
    }
}

/// A node that may be dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuspectNode {
    /// The address of its agent.
    pub address: SocketAddr,
    /// The start of the suspicion, which also identifies it.
    pub since: Duration,
}

/// Nodes that may be dead, by name.
pub type SuspectNodes = BTreeMap<String, SuspectNode>;
/// The start of each suspicion, and whether the suspect has answered its last probe.
pub type SuspectProbeResults = BTreeMap<String, (Duration, bool)>;

/// Detects dead nodes.
///
/// A node becomes a suspect if the failure detector receives nothing from it, or if it leaves the gossip. An orderly
/// leave counts too, since a shutdown begins with one. Suspects are probed at their own address, where the kernel
/// answers even without an agent.
///
/// Until the first result, a suspect of the failure detector counts as dead, since the detector probes the kernel as
/// well. A suspect of gossip does not, since gossip only sees agents. A dead node that answers again may have rebooted
/// and have no Pods yet. It stays dead until its agent is back, or its kernel has answered for [`RECOVERY_DELAY`].
#[derive(Debug, Default)]
pub struct DeadNodeDetector {
    /// The last known addresses of members.
    addresses: BTreeMap<String, SocketAddr>,
    suspects: SuspectNodes,
    /// Suspects of the failure detector.
    silent: BTreeSet<String>,
    /// Suspects that did not answer a probe, and since when they answer again.
    recovering: BTreeMap<String, Option<Duration>>,
}

impl DeadNodeDetector {
    pub fn update_suspects(
        &mut self,
        now: Duration,
        local_node: &str,
        members: &LiveMembers,
        peer_states: &PeerStates,
        node_exists: impl Fn(&str) -> bool,
    ) {
        let peers = members.values().filter(|member| member.name != local_node);
        self.addresses
            .extend(peers.map(|member| (member.name.clone(), member.addr)));
        self.addresses
            .retain(|name, _| members.contains_key(name) || node_exists(name));

        let nodes_where = |matches_state: fn(&ProbeTarget, PeerState) -> bool| {
            let matching = peer_states
                .iter()
                .filter(move |(target, state)| matches_state(target, **state));
            matching
                .map(|(target, _)| target.node.as_str())
                .collect::<BTreeSet<&str>>()
        };
        let responsive = nodes_where(|_, state| state.is_answering());
        let missing = nodes_where(|_, state| state == PeerState::Silent);
        let missing: BTreeSet<&str> = missing.difference(&responsive).copied().collect();
        // Kernels are not probed over routers.
        let silent_on_link =
            nodes_where(|target, state| state == PeerState::Silent && target.link != probe_assignment::ROUTED_LINK);
        self.silent = silent_on_link
            .intersection(&missing)
            .map(|node| (*node).to_owned())
            .collect();

        let mut previous = std::mem::take(&mut self.suspects);
        for (name, address) in &self.addresses {
            if members.contains_key(name) && !missing.contains(name.as_str()) {
                continue;
            }
            let since = previous.remove(name).map_or(now, |suspect| suspect.since);
            let address = *address;
            self.suspects.insert(name.clone(), SuspectNode { address, since });
        }

        self.recovering.retain(|name, _| self.suspects.contains_key(name));
    }

    /// The nodes to probe.
    pub(crate) const fn suspects(&self) -> &SuspectNodes {
        &self.suspects
    }

    /// The dead nodes, and when to call this again. Open connections are reset after `reset_after`, if at all.
    pub fn find_dead_nodes(
        &mut self,
        now: Duration,
        results: &SuspectProbeResults,
        reset_after: Option<Duration>,
    ) -> (DeadNodes, Option<Duration>) {
        let mut dead = DeadNodes::default();
        let mut recheck_in: Option<Duration> = None;

        for (name, suspect) in &self.suspects {
            let result = results.get(name).filter(|(since, _)| *since == suspect.since);
            let id = NodeId::from_name(name);
            let mut schedule_recheck =
                |wait: Duration| recheck_in = Some(recheck_in.map_or(wait, |earlier| earlier.min(wait)));
            match result {
                None if !self.silent.contains(name) => continue,
                None => {}
                Some((_, false)) => _ = self.recovering.insert(name.clone(), None),
                Some((_, true)) => {
                    let Some(since) = self.recovering.get_mut(name) else {
                        continue;
                    };
                    let remaining = (*since.get_or_insert(now) + RECOVERY_DELAY).saturating_sub(now);
                    if remaining.is_zero() {
                        self.recovering.remove(name);
                    } else {
                        dead.nodes.insert(id);
                        schedule_recheck(remaining);
                    }
                    continue;
                }
            }

            dead.nodes.insert(id);
            let remaining = reset_after.map(|after| (suspect.since + after).saturating_sub(now));
            match remaining {
                // Only a probed node's connections are reset.
                Some(Duration::ZERO) if result.is_some() => _ = dead.resetting.insert(id),
                Some(remaining) => schedule_recheck(remaining),
                None => {}
            }
        }

        (dead, recheck_in.map(|wait| wait.max(Duration::from_millis(100))))
    }

    /// Whether a node is a suspect and failed its probe. Until the result, a suspect of the failure detector counts as
    /// dead.
    pub fn seems_dead(&self, name: &str, results: &SuspectProbeResults) -> bool {
        let result_for = |suspect: &SuspectNode| results.get(name).filter(|(since, _)| *since == suspect.since);
        let suspect = self.suspects.get(name);
        suspect.is_some_and(|suspect| {
            result_for(suspect).map_or_else(|| self.silent.contains(name), |(_, has_answered)| !has_answered)
        })
    }

    pub fn dead_names<'a>(&'a self, dead: &'a DeadNodes) -> impl Iterator<Item = &'a str> {
        let names = self.suspects.keys().map(String::as_str);
        names.filter(|name| dead.nodes.contains(&NodeId::from_name(name)))
    }
}

/// The ports of a Service that have both dead and live Pods. `room` is the number of entries that the kernel may still
/// get.
pub fn ports_to_bypass(
    service: &ManagedService,
    slices: &[&SliceEndpoints],
    dead: &DeadNodes,
    room: usize,
) -> BypassedPorts {
    let mut bypassed = BypassedPorts::new();
    if dead.is_empty() {
        return bypassed;
    }

    // Only kube-proxy knows which client belongs to which Pod, and which clients are allowed. With the policy Local, connections from
    // outside stay on this node.
    let is_translated = !service.is_traffic_local
        && !service.is_sticky
        && !service.is_restricted
        && slices.iter().all(|slice| slice.is_complete);

    let ports = service.ports.iter().take(MAX_BYPASSED_PORTS);
    let ports = ports.flat_map(|port| service.vips.iter().map(move |vip| (*vip, port)));
    let ports: Vec<(IpAddr, &endpoint_slice::NamedPort)> =
        ports.take(MAX_SLICE_SEARCHES / slices.len().max(1)).collect();
    let max_live_pods = MAX_ENTRIES_PER_SERVICE / 2 / ports.len().max(1);
    let max_live_pods = max_live_pods.clamp(MIN_LIVE_PODS, MAX_LIVE_PODS);
    let mut room = room.min(MAX_ENTRIES_PER_SERVICE);

    for (vip, port) in ports {
        let endpoints: Vec<(&endpoint_slice::Endpoint, u16)> = port_endpoints(vip, port, slices).collect();
        let is_any_ready = endpoints.iter().any(|(endpoint, _)| endpoint.is_ready);
        // As with kube-proxy, terminating Pods serve if none is ready.
        let serving = endpoints
            .iter()
            .filter(|(endpoint, _)| endpoint.is_ready || !is_any_ready);
        let (on_dead_nodes, on_live_nodes): (Vec<_>, Vec<_>) =
            serving.partition(|(endpoint, _)| dead.hosts_endpoint(endpoint));
        if on_dead_nodes.is_empty() || on_live_nodes.is_empty() {
            continue;
        }

        let dead_addresses = |is_selected: &dyn Fn(&endpoint_slice::Endpoint) -> bool| -> Vec<IpAddr> {
            let endpoints = on_dead_nodes
                .iter()
                .map(|(endpoint, _)| *endpoint)
                .filter(|endpoint| is_selected(endpoint));
            let addresses: BTreeSet<IpAddr> = endpoints.map(|endpoint| endpoint.address).collect();
            addresses.into_iter().collect()
        };
        let on_live_nodes = on_live_nodes.iter().filter(|_| is_translated);
        let pods = PortPods {
            live: pick_evenly(
                on_live_nodes
                    .map(|(endpoint, port)| (endpoint.address, *port))
                    .collect(),
                max_live_pods,
            ),
            dead: dead_addresses(&|_| true),
            resetting: dead_addresses(&|endpoint| endpoint.node.is_some_and(|node| dead.resetting.contains(&node))),
        };

        let Some(remaining) = room.checked_sub(pods.len()) else {
            break;
        };
        room = remaining;
        let port = VipPort {
            vip,
            protocol: port.protocol,
            port: port.port,
        };
        bypassed.insert(port, Arc::new(pods));
    }

    bypassed
}

/// The endpoints of a port of a Service, for a VIP.
fn port_endpoints<'a>(
    vip: IpAddr,
    port: &endpoint_slice::NamedPort,
    slices: &[&'a SliceEndpoints],
) -> impl Iterator<Item = (&'a endpoint_slice::Endpoint, u16)> {
    slices.iter().flat_map(move |slice| {
        let is_same_port = |slice_port: &&endpoint_slice::NamedPort| {
            slice_port.name == port.name && slice_port.protocol == port.protocol
        };
        let target_port = slice.ports.iter().find(is_same_port).map(|slice_port| slice_port.port);
        // A slice with many ports is truncated and may lack this one. The target port is needed only from complete
        // slices.
        let target_port = target_port.or_else(|| (!slice.is_complete).then_some(port.port));

        let in_family = slice
            .endpoints
            .iter()
            .filter(move |endpoint| Family::of(endpoint.address) == Family::of(vip));
        target_port
            .into_iter()
            .flat_map(move |target_port| in_family.clone().map(move |endpoint| (endpoint, target_port)))
    })
}

fn pick_evenly(pods: BTreeSet<PodAddress>, max: usize) -> Vec<PodAddress> {
    let count = pods.len();
    let pods: Vec<PodAddress> = pods.into_iter().collect();
    if count <= max {
        return pods;
    }
    let picked = (0..max).filter_map(|i| pods.get(i * count / max));
    picked.copied().collect()
}

fn count_entries(ports: &BypassedPorts) -> usize {
    ports.values().map(|pods| pods.len()).sum()
}

/// The bypassed ports of all Services. If a Service changes, only its own ports are computed again.
#[derive(Debug, Default)]
pub struct PodBypass {
    dead: DeadNodes,
    by_service: BTreeMap<ServiceKey, BypassedPorts>,
    /// Entries of all Services.
    entry_count: usize,
    /// Whether this process has decided on the table, even on an empty one.
    is_synced: bool,
}

impl PodBypass {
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
            Some(service) if !self.dead.is_empty() => {
                let slices: Vec<&SliceEndpoints> = slices.collect();
                ports_to_bypass(service, &slices, &self.dead, MAX_ENTRIES.saturating_sub(other_entries))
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
