//! Everything that an agent knows and does not decide.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::lbnode::RoutingDaemon;
use decisions::placement::api_cache::{ApiCache, Seen};

use super::agenda::Agenda;
use super::{Effect, Now};
use crate::dataplane::bypass::Answers;
use crate::dataplane::port_filter::Fingerprint;
use crate::dataplane::proxy::{Ailment, ProxyAnswer};
use crate::liveness::members::{Living, Member, Peers, Refusal};
use crate::liveness::standby::{Verdict, Verdicts, Watched};
use crate::report::metrics::Metrics;
use crate::report::routing::{Cause, Daemon};

/// Settings of an agent's process.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Name of this node.
    pub node: String,
    /// Its address, for gossip.
    pub host: IpAddr,
    /// The API server's address, if it is known by its address.
    pub api_server: Option<IpAddr>,
    /// The install namespace: ServiceGroups and LBNodeAgents are read from here only.
    pub namespace: String,
    /// How long routers may need to stop sending to a node that has withdrawn its routed addresses.
    pub routers_follow_in: Duration,
    /// The routing daemon of this node, if it can be asked.
    pub routing_daemon: Option<Daemon>,
    /// Whether new connections bypass Pods of dead nodes.
    pub bypasses: bool,
    /// Whether packets are forwarded to the nodes that serve their connections.
    pub forwards: bool,
    /// How long a node has to be dead until connections that are open to its Pods are reset; `None`: they never are.
    pub reset_after: Option<Duration>,
    /// The health port of this node's kube-proxy; `None`: it is not asked.
    pub proxy_port: Option<u16>,
}

/// State of the world beside the objects of the API and the addresses in the kernel.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The members that gossip calls alive, this node among them.
    pub living: Living,
    /// Why another agent does not let this one in, if it does not.
    pub refusal: Option<Refusal>,
    /// Verdicts of the standby watch.
    pub heard: Verdicts,
    /// When those that are silent now gave their last sign of life.
    pub last_signs: BTreeMap<Watched, Duration>,
    /// In IPVS mode: the interfaces on which the kernel answers ARP for the addresses of all others (ip-sysctl, `arp_ignore`).
    pub answering_for_all: BTreeSet<String>,
}

/// Results of the jobs that run beside the turns.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// Whether suspects answer.
    pub(super) answers: Answers,
    /// Whether the API server answers, as far as it was asked.
    pub(super) is_api_reachable: bool,
    /// Routed addresses that no route is advertised to.
    pub(super) unadvertised: BTreeMap<IpAddr, Cause>,
    /// The last table of the port filter that another program has changed.
    pub(super) lost_port_filter: Option<Fingerprint>,
    /// The routing daemon's sessions.
    pub(super) sessions: Option<RoutingDaemon>,
    /// The problem of this node's kube-proxy.
    pub(super) proxy: Option<Ailment>,
    /// The last answer at its health port.
    pub(super) proxy_answer: Option<ProxyAnswer>,
    /// Whether kube-proxy's rules are in this node's kernel; `None` if that cannot be told.
    pub(super) has_rules: Option<bool>,
}

/// Settings, time, objects of the API and facts. The parts of an agent read them, and change nothing here.
#[derive(Debug)]
pub(super) struct Situation {
    pub(super) settings: Settings,
    pub(super) metrics: Metrics,
    pub(super) now: Now,
    pub(super) cluster: ApiCache,
    /// The other Nodes of the cluster.
    pub(super) peers: Peers,
    pub(super) facts: Facts,
    pub(super) observed: Observed,
}

impl Situation {
    /// The situation of an agent that has just started.
    pub(super) fn new(settings: Settings, metrics: Metrics) -> Self {
        Self {
            now: Now::START,
            cluster: ApiCache::of(&settings.node, &settings.namespace),
            settings,
            metrics,
            peers: Peers::new(),
            facts: Facts::default(),
            observed: Observed {
                is_api_reachable: true,
                ..Observed::default()
            },
        }
    }

    /// Takes a watch event.
    pub(super) fn see(&mut self, seen: Seen, agenda: &mut Agenda) {
        self.metrics.client.updates.inc();
        let is_node = matches!(seen, Seen::Node(_));
        self.cluster.see(seen);
        let ended = self.cluster.ended();
        for node in &ended.nodes {
            self.metrics.node_gone(node, &self.settings.node);
        }
        for service in &ended.services {
            self.metrics.service_gone(service);
        }
        if is_node {
            let peers = self.cluster.peers();
            if self.peers != peers {
                self.peers.clone_from(&peers);
                agenda.act(Effect::SetPeers(peers));
            }
        }
    }

    /// Takes new facts. Returns the nodes that have become silent, unless the members have changed too: then the last election is outdated.
    pub(super) fn learn(&mut self, facts: Facts, agenda: &mut Agenda) -> BTreeSet<String> {
        let said = |member: &Member| (member.meta.generation, member.meta.given_back);
        let mut members = facts.living.iter();
        if members.any(|(name, member)| self.facts.living.get(name).map(said) != Some(said(member))) {
            // This member may have considered this node dead, and told the neighbours so: also one that gossip did not miss while its agent
            // restarted, or while this agent did not run, and one that reports that it was wrong about a node.
            agenda.announce_again();
        }
        let is_silent = |facts: &Facts, watched: &Watched| facts.heard.get(watched) == Some(&Verdict::Silent);
        let died = facts
            .heard
            .keys()
            .filter(|watched| is_silent(&facts, watched) && !is_silent(&self.facts, watched));
        let mut died: BTreeSet<String> = died.map(|watched| watched.node.clone()).collect();
        if !died.is_empty() && facts.living != self.facts.living {
            died.clear();
        }
        self.facts = facts;
        died
    }

    /// Name of this node.
    pub(super) fn node(&self) -> &str {
        &self.settings.node
    }

    /// The members except this node.
    pub(super) fn others(&self) -> impl Iterator<Item = &Member> + Clone {
        let others = self.facts.living.iter().filter(|(name, _)| *name != self.node());
        others.map(|(_, member)| member)
    }

    /// Whether this node reaches another one or the API server. If not, it is itself cut off, and its connections go on later.
    pub(super) fn is_connected(&self) -> bool {
        self.facts.living.len() > 1 || self.observed.is_api_reachable
    }
}
