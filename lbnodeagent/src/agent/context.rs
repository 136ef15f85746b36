//! The inputs that all parts of an agent read: settings, time, API objects and the state of other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::lbnode::RoutingDaemon;
use daemon::Now;
use decisions::Uptime;
use decisions::placement::api_cache::{ApiCache, WatchEvent};
use decisions::placement::reconcile_scope::LinkAddress;

use super::effect::Effect;
use super::effect_queue::EffectQueue;
use super::interrupted_watches::InterruptedWatches;
use crate::bgp::status::{DaemonSocket, UnadvertisedCause};
use crate::dataplane::kube_proxy::{KubeProxyFault, ProxyProbeResult};
use crate::dataplane::reply_routing::RoutingSettings;
use crate::dataplane::table_writer::TableWriter;
use crate::liveness::dead_nodes::SuspectProbeResults;
use crate::liveness::detector::{PeerState, PeerStates, ProbeTarget, has_peer_state};
use crate::liveness::members::{JoinRefusal, LiveMembers, Member, PeerAddresses};
use crate::liveness::pause_filter::PauseFilter;
use crate::report::metrics::AgentMetrics;
use crate::vips::kernel::{KernelSnapshot, Link};

#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct AgentSettings {
    pub node: String,
    /// This node's address, for gossip.
    pub host: IpAddr,
    /// The IP address that the agent uses to reach the API server. `None` if the agent connects by hostname.
    pub api_server: Option<IpAddr>,
    /// The install namespace: ServiceGroups and LBNodeAgents are read from here only.
    pub namespace: String,
    /// How long routers may need to stop sending to a node that has withdrawn its routed addresses.
    pub route_withdrawal_delay: Duration,
    /// The routing daemon of this node, if one is configured.
    pub routing_daemon: Option<DaemonSocket>,
    /// Whether new connections bypass Pods of dead nodes.
    pub bypass_dead_nodes: bool,
    /// Whether nodes that fail a health check rank last.
    pub rank_by_health: bool,
    /// Whether the traffic of each Service port is counted.
    pub count_traffic: bool,
    /// How long a node must be silent before that has any effect.
    pub takeover_delay: Duration,
    /// Frames a second for announcements and conflict probes. 0 sets no limit.
    pub arp_burst_rate: u32,
    /// Whether packets are forwarded to the nodes that serve their connections.
    pub forward_connections: bool,
    /// How long a node must be dead until open connections to its Pods are reset. 0 never resets them, and `None` is
    /// the default.
    pub reset_after_seconds: Option<u16>,
    /// The health port of this node's kube-proxy. `None` turns the check off.
    pub proxy_port: Option<u16>,
    pub reply_routing: RoutingSettings,
}

/// What the host has detected about the other nodes, and about this node's ARP settings.
#[derive(Clone, Debug, Default)]
pub struct PeerView {
    /// The live members of the gossip, this node included.
    pub live_members: LiveMembers,
    /// Why another agent does not let this one join, if it does not.
    pub join_refusal: Option<JoinRefusal>,
    /// Results of the failure detector.
    pub peer_states: PeerStates,
    /// The penalties that the targets' heartbeats carry.
    pub peer_penalties: BTreeMap<ProbeTarget, u8>,
    /// The last replies of the targets that are silent now.
    pub last_seen: BTreeMap<ProbeTarget, Uptime>,
    /// In IPVS mode: the interfaces on which the kernel replies to ARP for the addresses of all others (ip-sysctl,
    /// `arp_ignore`).
    pub arp_flux_interfaces: BTreeSet<String>,
}

/// The latest results of background jobs.
#[derive(Debug, Default)]
pub(super) struct JobResults {
    pub(super) suspect_answers: SuspectProbeResults,
    /// The result of the last probe, or true before the first.
    pub(super) is_api_reachable: bool,
    /// Routed addresses that no route is advertised to.
    pub(super) unadvertised: BTreeMap<IpAddr, UnadvertisedCause>,
    pub(super) sessions: Option<RoutingDaemon>,
    /// Gateways that have failed two checks in a row.
    pub(super) silent_gateways: BTreeSet<LinkAddress>,
    /// The problem of this node's kube-proxy.
    pub(super) proxy_fault: Option<KubeProxyFault>,
    /// The last response at its health port.
    pub(super) proxy_answer: Option<ProxyProbeResult>,
    /// Links on which `arp_ignore` keeps the kernel from replying for VIPs with a host prefix.
    pub(super) links_ignoring_arp: BTreeSet<u32>,
    /// Whether kube-proxy's rules are in this node's kernel. `None` if that is unknown.
    pub(super) has_proxy_rules: Option<bool>,
    /// They were there, and the last reading has found none. The members learn this before the node withdraws.
    pub(super) misses_proxy_rules: bool,
}

/// What an agent knows and does not decide. All its parts get this as `ctx`.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) settings: AgentSettings,
    pub(super) metrics: AgentMetrics,
    pub(super) now: Now,
    pub(super) cluster: ApiCache,
    pub(super) interrupted_watches: InterruptedWatches,
    /// The other Nodes of the cluster.
    pub(super) peers: PeerAddresses,
    /// Derived once in each full sync: see [`PeerTracker::derive_view`](super::peer_tracker::PeerTracker::derive_view).
    pub(super) peer_view: PeerView,
    pub(super) pauses: PauseFilter,
    pub(super) job_results: JobResults,
    /// The state of the agent's tables in the kernel.
    pub(super) tables: TableWriter,
    /// Whether the gateway of the nodes' network responds.
    reaches_gateway: bool,
}

impl Context {
    pub(super) fn new(settings: AgentSettings, metrics: AgentMetrics) -> Self {
        Self {
            now: Now::START,
            cluster: ApiCache::new(&settings.node, &settings.namespace),
            interrupted_watches: InterruptedWatches::default(),
            pauses: PauseFilter::new(settings.takeover_delay),
            settings,
            metrics,
            peers: PeerAddresses::new(),
            peer_view: PeerView::default(),
            tables: TableWriter::default(),
            reaches_gateway: false,
            job_results: JobResults {
                is_api_reachable: true,
                ..JobResults::default()
            },
        }
    }

    pub(super) fn apply_event(&mut self, event: WatchEvent, effects: &mut EffectQueue) {
        self.metrics.client.updates.inc();
        let is_node = matches!(event, WatchEvent::Node(_));
        self.cluster.apply_event(event);

        let deleted = self.cluster.take_removed();
        for node in &deleted.nodes {
            self.metrics.remove_node_series(node, &self.settings.node);
        }
        for service in &deleted.services {
            self.metrics.remove_service_series(service);
        }

        if is_node {
            let peers = self.cluster.peer_addresses();
            if self.peers != peers {
                self.peers.clone_from(&peers);
                effects.push(Effect::SetPeers(peers));
            }
        }
    }

    /// Returns the nodes that have become silent. Returns none if the members have changed too, since the last election
    /// is then outdated.
    pub(super) fn update_peer_view(&mut self, view: PeerView, effects: &mut EffectQueue) -> BTreeSet<String> {
        for (name, member) in view.live_members.iter().filter(|(name, _)| *name != self.node_name()) {
            // A member that returns, or reports a handback, may have considered this node dead and announced its VIPs.
            // An agent that starts has not, unless it reports that later.
            let before = self.peer_view.live_members.get(name).map(|member| &member.meta);
            let meta = &member.meta;
            match before.map(|before| (before.generation, before.handback_count)) {
                Some(before) if before == (meta.generation, meta.handback_count) => {}
                _ if meta.generation == 0 || meta.is_starting => effects.is_refresh_requested = true,
                Some((0, _)) if meta.handback_count == 0 => effects.is_refresh_requested = true,
                _ => effects.request_reannounce(),
            }
        }

        // A member that vanishes may be cut off, and cannot say that it had this node's VIPs for a moment.
        effects.is_refresh_requested |= self
            .peer_view
            .live_members
            .iter()
            .any(|(name, it)| it.meta.takes_part() && !view.live_members.contains_key(name));

        let was_silent = |target| self.peer_view.peer_states.get(target) == Some(&PeerState::Silent);
        let mut newly_silent: BTreeSet<String> = view
            .peer_states
            .iter()
            .filter(|(target, state)| **state == PeerState::Silent && !was_silent(*target))
            .map(|(target, _)| target.node.clone())
            .collect();
        if !newly_silent.is_empty() && view.live_members != self.peer_view.live_members {
            newly_silent.clear();
        }

        self.peer_view = view;
        newly_silent
    }

    /// The observed peers, without the failures whose takeover delay is still running.
    pub(super) fn withhold_peer_failures(&mut self, observed: &PeerView, effects: &mut EffectQueue) -> PeerView {
        let mut view = observed.clone();
        let (now, previous, pauses) = (self.now.uptime, &self.peer_view, &mut self.pauses);
        let was_waiting = pauses.is_waiting_for_peer();
        pauses.filter_states(now, &previous.peer_states, &mut view.peer_states);
        pauses.filter_members(now, &previous.live_members, &mut view.live_members);

        if pauses.is_waiting_for_peer() && !was_waiting {
            let delay = self.settings.takeover_delay;
            tracing::info!(?delay, "a peer does not answer: waiting for the takeover delay");
        }
        if let Some(deadline) = pauses.next_deadline(now) {
            effects.requeue_all(deadline);
        }
        view
    }

    /// Hides in `kernel` that links have lost their carrier, until the takeover delay has passed.
    pub(super) fn withhold_carrier_losses(&mut self, kernel: &mut KernelSnapshot, effects: &mut EffectQueue) {
        self.pauses.filter_links(self.now.uptime, &mut kernel.links);
        if let Some(deadline) = self.pauses.next_deadline(self.now.uptime) {
            effects.requeue_all(deadline);
        }
    }

    /// Takes a change of the members that moves no VIP. Returns false for all others, which need a full sync.
    pub(super) fn update_passed_checks(&mut self, members: &LiveMembers) -> bool {
        let is_silent = |name: &str| has_peer_state(&self.peer_view.peer_states, name, PeerState::Silent);
        let is_minor = |(new, old): (&Member, &Member)| {
            new == old
                || (new.name == old.name
                    && new.addr == old.addr
                    && new.meta.ranks_like(&old.meta)
                    && !is_silent(&new.name))
        };

        // The return of a withheld member changes nothing in the view, but ends its delay.
        let known = &self.peer_view.live_members;
        let is_minor = !self.pauses.is_waiting_for_peer()
            && members.len() == known.len()
            && members.values().zip(known.values()).all(is_minor);
        if is_minor {
            self.peer_view.live_members.clone_from(members);
        }
        is_minor
    }

    pub(super) fn node_name(&self) -> &str {
        &self.settings.node
    }

    /// The link with this node's address for gossip.
    pub(super) fn gossip_link<'a>(&self, kernel: &'a KernelSnapshot) -> Option<&'a Link> {
        let address = kernel
            .addresses
            .iter()
            .find(|address| address.ip == self.settings.host)?;
        kernel.link(address.link)
    }

    pub(super) fn hears_peer_on(&self, link: u32) -> bool {
        self.peer_view
            .peer_states
            .iter()
            .any(|(target, state)| target.link == link && state.is_answering())
    }

    pub(super) fn other_members(&self) -> impl Iterator<Item = &Member> + Clone {
        self.peer_view
            .live_members
            .iter()
            .filter_map(|(name, member)| (name != self.node_name()).then_some(member))
    }

    /// The peers whose watches are interrupted while this agent's are not.
    pub(super) fn outdated_peers(&self) -> impl Iterator<Item = &str> {
        self.other_members()
            .filter(|member| member.meta.has_outdated_view && self.interrupted_watches.is_empty())
            .map(|member| member.name.as_str())
    }

    pub(super) fn compare_watches_with_peers(&mut self, effects: &mut EffectQueue) {
        let has_current_peer = self.other_members().any(|member| member.meta.has_current_view());
        if let Some(deadline) = self
            .interrupted_watches
            .compare_with_peers(self.now.uptime, has_current_peer)
        {
            effects.requeue_all(deadline);
        }
    }

    pub(super) fn set_reaches_gateway(&mut self, reaches_gateway: bool, effects: &mut EffectQueue) {
        let was_connected = self.is_connected();
        self.reaches_gateway = reaches_gateway;
        if self.is_connected() != was_connected {
            effects.requeue_all(self.now.uptime);
        }
    }

    /// Whether this node reaches another one, the API server or the gateway. If not, it is isolated itself, and its
    /// connections resume later.
    pub(super) fn is_connected(&self) -> bool {
        self.peer_view.live_members.len() > 1 || self.job_results.is_api_reachable || self.reaches_gateway
    }
}

#[cfg(test)]
impl Context {
    /// The context of node "a".
    pub(super) fn for_test() -> Self {
        let settings = AgentSettings {
            node: "a".into(),
            host: [192, 0, 2, 1].into(),
            api_server: None,
            namespace: "purelb".into(),
            route_withdrawal_delay: Duration::ZERO,
            routing_daemon: None,
            bypass_dead_nodes: false,
            rank_by_health: true,
            count_traffic: false,
            takeover_delay: Duration::ZERO,
            arp_burst_rate: 0,
            forward_connections: false,
            reset_after_seconds: Some(0),
            proxy_port: None,
            reply_routing: crate::dataplane::reply_routing::RoutingSettings::DEFAULT,
        };
        Self::new(settings, AgentMetrics::default())
    }
}
