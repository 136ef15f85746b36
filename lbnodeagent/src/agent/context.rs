//! The inputs that all of the agent's components share: settings, time, API objects and the state of other nodes.

pub(crate) mod interrupted_watches;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use bgp::status::{DaemonSocket, UnadvertisedCause};
use crds::lbnode::RoutingDaemon;
use crds::limits;
use crds::problem::{NodeProblem, ProblemReason};
use daemon::Now;
use dataplane::kube_proxy::{KubeProxyFault, ProxyProbeResult};
use dataplane::return_routing::RoutingSettings;
use dataplane::return_routing::arp_check::LinkSysctls;
use dataplane::table_writer::TableWriter;
use decisions::Uptime;
use decisions::placement::api_cache::{ApiCache, WatchEvent};
use decisions::placement::reconcile_scope::LinkAddress;
use linux::kernel::{KernelSnapshot, Link};
use liveness::dead_nodes::SuspectProbeResults;
use liveness::detector::{PeerState, PeerStates, ProbeTarget, has_peer_state};
use liveness::gossip::{JoinRefusal, LiveMembers, Member, PeerAddresses};

use super::context::interrupted_watches::InterruptedWatches;
use super::effect::Effect;
use super::effect_queue::EffectQueue;
use crate::report::metrics::AgentMetrics;

#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct AgentSettings {
    pub node: String,
    /// The node IP that the agent uses for gossip.
    pub host: IpAddr,
    /// The IP address that the agent uses to reach the API server. `None` if the agent connects by hostname.
    pub api_server: Option<IpAddr>,
    /// The installation namespace. ServiceGroups and LBNodeAgents in other namespaces are ignored.
    pub namespace: String,
    /// The key for `/state`, which the LBNode publishes.
    pub state_key: daemon::StateKey,
    /// How long routers may keep sending traffic to a node after it has withdrawn its routed VIPs.
    pub route_withdrawal_delay: Duration,
    /// The routing daemon of this node, if one is configured.
    pub routing_daemon: Option<DaemonSocket>,
    /// Whether new connections bypass the Pods of dead nodes.
    pub bypass_dead_nodes: bool,
    /// Whether nodes that fail a health check rank last.
    pub rank_by_health: bool,
    /// Whether to count the traffic to each Service port.
    pub count_traffic: bool,
    /// How long a node must be unresponsive before it is treated as failed. `None` selects the default.
    pub takeover_delay: Option<Duration>,
    /// The maximum number of announcements and conflict probes per second. 0 means unlimited.
    pub arp_burst_rate: u32,
    /// Whether DSR is enabled, so that packets are forwarded to the node that serves their connection.
    pub is_dsr_enabled: bool,
    /// Whether DSR finds the open connections of routed VIPs in other subnets too.
    pub is_tunnel_enabled: bool,
    /// How long a node must be dead before open connections to its Pods are reset. 0 disables resets, and `None`
    /// selects the default.
    pub reset_after_seconds: Option<u16>,
    /// The health port of this node's kube-proxy. `None` disables the check.
    pub proxy_port: Option<u16>,
    pub return_routing: RoutingSettings,
}

/// The current state of the other nodes, and this node's ARP settings, as observed by the runtime.
#[derive(Clone, Debug, Default)]
pub struct PeerView {
    /// The live gossip members, including this node.
    pub live_members: LiveMembers,
    /// Why this node can't join the gossip through a peer whose agent is running.
    pub join_refusal: Option<JoinRefusal>,
    /// The failure detector's result for each target.
    pub peer_states: PeerStates,
    /// The health penalty that each target reported in its latest heartbeat.
    pub peer_penalties: BTreeMap<ProbeTarget, u8>,
    /// When each currently silent target last replied.
    pub last_seen: BTreeMap<ProbeTarget, Uptime>,
    /// The interfaces on which the kernel answers ARP requests for other interfaces' addresses (see `arp_ignore` in the
    /// kernel's ip-sysctl documentation). This is only filled in if kube-proxy runs in IPVS mode.
    pub arp_flux_interfaces: BTreeSet<String>,
}

/// The latest results of background jobs.
#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools)] // Independent results.
pub(crate) struct JobResults {
    pub(crate) suspect_answers: SuspectProbeResults,
    /// Whether the API server responded to the latest probe. True until the first probe.
    pub(crate) is_api_reachable: bool,
    /// The routed VIPs that the routing daemon doesn't advertise, each with the cause.
    pub(crate) unadvertised: BTreeMap<IpAddr, UnadvertisedCause>,
    pub(crate) sessions: Option<RoutingDaemon>,
    /// The gateways that have failed two consecutive checks.
    pub(crate) silent_gateways: BTreeSet<LinkAddress>,
    /// The current fault of this node's kube-proxy, if any.
    pub(crate) proxy_fault: Option<KubeProxyFault>,
    /// The latest result of probing kube-proxy's health port.
    pub(crate) proxy_answer: Option<ProxyProbeResult>,
    pub(crate) link_sysctls: LinkSysctls,
    /// Whether kube-proxy's rules are in this node's kernel. `None` if that is unknown.
    pub(crate) has_proxy_rules: Option<bool>,
    /// Whether kube-proxy's rules existed earlier but were missing in the latest reading. This is gossiped before the
    /// node withdraws its VIPs, so that the members can tell if they have all lost their rules.
    pub(crate) misses_proxy_rules: bool,
    /// See [`dataplane::kube_proxy::ProxyHealthTracker::expects_rules`].
    pub(crate) expects_proxy_rules: bool,
    /// See [`dataplane::host_ports::has_host_ports`].
    pub(crate) has_host_ports: bool,
}

/// The agent's inputs, as opposed to its decisions. Every component receives them as `ctx`.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) settings: AgentSettings,
    pub(crate) metrics: AgentMetrics,
    pub(crate) now: Now,
    pub(crate) cluster: ApiCache,
    pub(crate) interrupted_watches: InterruptedWatches,
    /// The addresses of the cluster's other Nodes.
    pub(crate) peers: PeerAddresses,
    /// Updated once per full sync. It leaves out the failures whose takeover delay hasn't expired yet.
    pub(crate) peer_view: PeerView,
    pub(crate) job_results: JobResults,
    /// The state of the agent's nftables tables.
    pub(crate) tables: TableWriter,
    /// Whether the node network's gateway responds.
    reaches_gateway: bool,
}

impl Context {
    pub(crate) fn new(settings: AgentSettings, metrics: AgentMetrics) -> Self {
        Self {
            now: Now::START,
            cluster: ApiCache::new(&settings.node, &settings.namespace),
            interrupted_watches: InterruptedWatches::default(),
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

    pub(crate) fn apply_event(&mut self, event: WatchEvent, effects: &mut EffectQueue) {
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

    /// Stores a new view of the peers, and returns the nodes that have just gone silent. If the gossip members have
    /// changed too, no nodes are returned, because a fast failover would then rely on outdated candidates.
    pub(crate) fn update_peer_view(&mut self, view: PeerView, effects: &mut EffectQueue) -> BTreeSet<String> {
        for (name, member) in view.live_members.iter().filter(|(name, _)| *name != self.node_name()) {
            // If a member rejoins or reports that it has handed VIPs back, it may have announced this node's VIPs, so
            // reannounce them right away. For a starting agent, a gradual refresh is enough. If it did take any VIPs,
            // it will report that later.
            let before = self.peer_view.live_members.get(name).map(|member| &member.meta);
            let meta = &member.meta;
            match before.map(|before| (before.generation, before.handback_count)) {
                Some(before) if before == (meta.generation, meta.handback_count) => {}
                _ if meta.generation == 0 || meta.is_starting => effects.request_refresh(),
                Some((0, _)) if meta.handback_count == 0 => effects.request_refresh(),
                _ => effects.request_reannounce(),
            }
        }

        // A member that disappears may be cut off. If it briefly took this node's VIPs, it can't report that.
        let mut known = self.peer_view.live_members.iter();
        if known.any(|(name, it)| it.meta.takes_part() && !view.live_members.contains_key(name)) {
            effects.request_refresh();
        }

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

    /// Applies a membership update that can't move any VIP, and returns true. For any other update it returns false,
    /// and a full sync is needed.
    pub(crate) fn update_passed_checks(&mut self, members: &LiveMembers) -> bool {
        let is_silent = |name: &str| has_peer_state(&self.peer_view.peer_states, name, PeerState::Silent);
        let is_minor = |(new, old): (&Member, &Member)| {
            new == old
                || (new.name == old.name
                    && new.addr == old.addr
                    && new.meta.ranks_like(&old.meta)
                    && !is_silent(&new.name))
        };

        let known = &self.peer_view.live_members;
        let is_minor = members.len() == known.len() && members.values().zip(known.values()).all(is_minor);
        if is_minor {
            self.peer_view.live_members.clone_from(members);
        }
        is_minor
    }

    /// Reports the problems that the inputs themselves show: those of the watches, of the routing daemon's
    /// configuration, and API objects that exceed a limit.
    pub(crate) fn problems(&self) -> Vec<NodeProblem> {
        let cluster = &self.cluster;
        let node = cluster.node(self.node_name());
        let exceeded = [
            limits::NODE_LABELS.check(cluster.local_labels().len()),
            node.and_then(|node| limits::NODE_ADDRESSES.check(cluster.addresses_without_vips(node).count())),
            limits::API_SERVER_ADDRESSES.check(cluster.api_server_addresses().count()),
        ];
        let bgp = self.job_results.sessions.as_ref().and_then(|daemon| {
            Some(NodeProblem {
                source: daemon.problem_source.clone(),
                ..ProblemReason::Bgp.with_message(daemon.configuration_problem.as_ref()?)
            })
        });

        [
            ProblemReason::WatchInterrupted.with_messages(self.interrupted_watches.problem()),
            Vec::from_iter(bgp),
            ProblemReason::LimitExceeded.with_messages(exceeded.into_iter().flatten()),
        ]
        .concat()
    }

    pub(crate) fn node_name(&self) -> &str {
        &self.settings.node
    }

    /// Returns the link that has this node's gossip address.
    pub(crate) fn gossip_link<'a>(&self, kernel: &'a KernelSnapshot) -> Option<&'a Link> {
        let address = kernel
            .addresses
            .iter()
            .find(|address| address.ip == self.settings.host)?;
        kernel.link(address.link)
    }

    pub(crate) fn hears_peer_on(&self, link: u32) -> bool {
        self.peer_view
            .peer_states
            .iter()
            .any(|(target, state)| target.link == link && state.is_answering())
    }

    pub(crate) fn other_members(&self) -> impl Iterator<Item = &Member> + Clone {
        self.peer_view
            .live_members
            .iter()
            .filter_map(|(name, member)| (name != self.node_name()).then_some(member))
    }

    /// Returns the peers whose watches are interrupted. Returns no peers if this agent's own watches are interrupted
    /// too.
    pub(crate) fn outdated_peers(&self) -> impl Iterator<Item = &str> {
        self.other_members()
            .filter(|member| member.meta.has_outdated_view && self.interrupted_watches.is_empty())
            .map(|member| member.name.as_str())
    }

    pub(crate) fn compare_watches_with_peers(&mut self, effects: &mut EffectQueue) {
        let has_current_peer = self.other_members().any(|member| member.meta.has_current_view());
        if let Some(deadline) = self
            .interrupted_watches
            .compare_with_peers(self.now.uptime, has_current_peer)
        {
            effects.requeue_all(deadline);
        }
    }

    pub(crate) fn set_reaches_gateway(&mut self, reaches_gateway: bool, effects: &mut EffectQueue) {
        let was_connected = self.is_connected();
        self.reaches_gateway = reaches_gateway;
        if self.is_connected() != was_connected {
            effects.requeue_all(self.now.uptime);
        }
    }

    /// Whether this node can reach another member, the API server or the gateway. If it can't, the fault is probably
    /// its own, so its connections should be kept until it reconnects.
    pub(crate) fn is_connected(&self) -> bool {
        self.peer_view.live_members.len() > 1 || self.job_results.is_api_reachable || self.reaches_gateway
    }
}

#[cfg(test)]
impl Context {
    /// Creates a context for node "a".
    pub(crate) fn for_test() -> Self {
        let settings = AgentSettings {
            node: "a".into(),
            host: [192, 0, 2, 1].into(),
            api_server: None,
            namespace: "purelb".into(),
            state_key: daemon::StateKey::default(),
            route_withdrawal_delay: Duration::ZERO,
            routing_daemon: None,
            bypass_dead_nodes: false,
            rank_by_health: true,
            count_traffic: false,
            takeover_delay: None,
            arp_burst_rate: 0,
            is_dsr_enabled: false,
            is_tunnel_enabled: false,
            reset_after_seconds: Some(0),
            proxy_port: None,
            return_routing: dataplane::return_routing::RoutingSettings::DEFAULT,
        };
        Self::new(settings, AgentMetrics::default())
    }
}
