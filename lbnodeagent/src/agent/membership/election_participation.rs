//! Decides whether this node takes part in VIP elections, and builds the metadata that it gossips.
//!
//! An agent first joins the gossip, then publishes its metadata, and only then takes part in elections. It stays out of
//! them while its node can't deliver connections to Pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::lbnode::ElectionFlags;
use crds::problem::{NodeProblem, ProblemReason};
use dataplane::kube_proxy;
use dataplane::kube_proxy::{FAULT_REPORT_DELAY, ProxyProbeResult};
use decisions::Uptime;
use decisions::placement::config::NodeConfig;
use decisions::placement::eligibility::{Eligibility, Restriction, RestrictionReason, Scope};
use decisions::placement::health::SubnetHealth;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::node_problem::ServiceProxy;
use decisions::placement::plan::{self, CandidateNode};
use ipnet::IpNet;
use linux::kernel::KernelSnapshot;
use liveness::candidates::election_flags;
use liveness::gossip::{JoinRefusal, NodeMeta};
use liveness::timers::{JOIN_DELAY, MEMBER_WAIT_TIMEOUT, NEWCOMER_PERIOD};

use crate::agent::context::Context;
use crate::agent::effect::Effect;
use crate::agent::effect_queue::{EffectQueue, RETRY_DELAY};

/// How long an agent waits for the allocator to adopt the VIPs that an earlier release assigned. This timeout only
/// applies if no other agent is active.
const ADOPTION_TIMEOUT: Duration = Duration::from_mins(1);
/// How often to check whether the allocator has adopted the VIPs of an earlier release, if the agent has joined the
/// elections before that happened.
const ADOPTION_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Why a node can't deliver connections to Pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NotReadyReason {
    /// kube-proxy has not written its rules since the node booted, or they were removed.
    Rules,
    /// The kube-proxy replacement hasn't reported that it is healthy since the node booted.
    Proxy,
    /// The node's Pod network isn't available.
    Network,
}

impl NotReadyReason {
    const fn restriction(self) -> Restriction {
        let reason = match self {
            Self::Rules => RestrictionReason::NoProxyRules,
            Self::Proxy => RestrictionReason::ProxyUnhealthy,
            Self::Network => RestrictionReason::NoPodNetwork,
        };
        Restriction::release(Scope::Node, reason)
    }

    const fn problem_reason(self) -> ProblemReason {
        match self {
            Self::Rules | Self::Proxy => ProblemReason::KubeProxy,
            Self::Network => ProblemReason::PodNetwork,
        }
    }

    /// Describes the problem and how to fix it.
    fn message(self, node: &str) -> String {
        match self {
            Self::Rules => format!(
                "kube-proxy of this node has no rules in the kernel, unlike on other nodes: the node announces \
                 nothing until they are there. Check its Pod and its log: kubectl get pods -n kube-system -o wide \
                 --field-selector spec.nodeName={node}"
            ),
            Self::Proxy => format!(
                "kube-proxy of this node, or its replacement, has not reported on its health port that it works, \
                 unlike on other nodes: the node announces nothing until it does. Check its Pod and its log: kubectl \
                 get pods -n kube-system -o wide --field-selector spec.nodeName={node}"
            ),
            Self::Network => format!(
                "Pods of this node have no network (condition NetworkUnavailable, or Cilium's taint): the node \
                 announces nothing until they have one. Check the CNI plugin's Pod: kubectl get pods -A -o wide \
                 --field-selector spec.nodeName={node}"
            ),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ElectionParticipation {
    /// This agent's generation and settings, which are included in all of its metadata.
    identity: NodeMeta,
    /// Whether this node has discovered the gossip members, and may therefore take part in elections.
    has_joined: bool,
    is_ready: bool,
    /// Whether the failure detector replies to probes. `None` before the first step.
    is_answering: Option<bool>,
    /// Why this node can't deliver connections to Pods, and when to start reporting that as a problem.
    not_ready: Option<(NotReadyReason, Uptime)>,
    /// Whether this node has ever been able to deliver connections to Pods. This is assumed if the previous agent left
    /// VIPs on the node.
    has_served: bool,
    /// The last healthy response from this node's service proxy. It is remembered so that a restarting kube-proxy
    /// replacement isn't mistaken for a kube-proxy without rules.
    healthy_answer: Option<ProxyProbeResult>,
    participating_since: Option<Uptime>,
    /// The most recently published metadata.
    meta: NodeMeta,
}

/// This node's own metadata and election candidate, as computed in a full sync.
#[derive(Debug)]
pub(crate) struct LocalMember {
    /// The metadata to gossip. It is published only after this node has added its VIPs.
    pub(crate) meta: NodeMeta,
    pub(crate) candidate: CandidateNode,
    /// This node's subnets. Unlike `meta.subnets`, this is filled in even while the node can't serve connections.
    pub(crate) subnets: BTreeSet<IpNet>,
    /// Whether this node has only just joined the elections, in which case other nodes may be starting too.
    pub(crate) is_newcomer: bool,
    /// Whether the metadata is too large, so that peers receive only part of it.
    pub(crate) is_truncated: bool,
}

impl LocalMember {
    /// Stores the checks that this node passes in each subnet, and the rank that follows from its restrictions.
    pub(crate) fn set_health(&mut self, passed: impl Iterator<Item = (IpNet, u8)>, eligibility: &Eligibility) {
        let offered = self.meta.subnets.iter().chain(&self.meta.unnumbered_subnets);
        let health = eligibility.health(passed, offered.copied());
        (self.meta, self.is_truncated) = with_health(&self.meta, health);
        self.candidate.health.clone_from(&self.meta.health);
    }
}

/// Returns `meta` with as much of `health` as fits in the encoded metadata. The rest is dropped here, because this node
/// must rank itself by the same data that its peers receive. Also returns whether anything doesn't fit.
fn with_health(meta: &NodeMeta, health: BTreeMap<IpNet, SubnetHealth>) -> (NodeMeta, bool) {
    let meta = NodeMeta { health, ..meta.clone() };
    let encoded = meta.encode();
    let received = NodeMeta::decode(&encoded.bytes).unwrap_or_default();

    let details = |meta: &NodeMeta| {
        let subnets = meta.subnets.iter().chain(&meta.unnumbered_subnets);
        subnets.filter(|net| meta.health.contains_key(net)).count() + meta.macs.len() + meta.unnumbered_macs.len()
    };
    let is_truncated = encoded.omitted_subnets > 0 || details(&received) < details(&meta);
    let health = received.health;
    (NodeMeta { health, ..meta }, is_truncated)
}

/// Returns `meta` with the node-wide restrictions of `eligibility` added. Peers see a node that publishes no subnets as
/// taking no part in elections.
fn with_restrictions(mut meta: NodeMeta, eligibility: &Eligibility) -> NodeMeta {
    meta.is_drained |= eligibility.is_withdrawn_for(RestrictionReason::Excluded);
    meta.is_leaving |= eligibility.is_withdrawn_for(RestrictionReason::Stopping);
    if !eligibility.offers_subnets() {
        meta.subnets.clear();
        meta.macs.clear();
        meta.unnumbered_subnets.clear();
        meta.unnumbered_macs.clear();
        meta.anycast_subnets.clear();
    }
    meta
}

fn withdrawn_for(reason: RestrictionReason) -> Eligibility {
    std::iter::once(Restriction::release(Scope::Node, reason)).collect()
}

impl ElectionParticipation {
    pub(crate) fn new(generation: u64, ranks_by_health: bool) -> Self {
        Self {
            identity: NodeMeta {
                ranks_by_health,
                generation,
                ..NodeMeta::default()
            },
            ..Self::default()
        }
    }

    /// Updates readiness, and returns whether this node may take part in elections. It must discover the other members
    /// first, or it would claim every VIP.
    ///
    /// - VIPs that an earlier release or PureLB assigned are announced only after the allocator has adopted them. Until
    ///   then, the agent isn't ready, which pauses a rollout. It also stays out of the elections, so that other nodes
    ///   keep those VIPs. If no other agent is active, it joins after a minute anyway, so that at least the remaining
    ///   VIPs are announced.
    /// - If a running agent refuses this node's join, for example because their keys differ, this node waits
    ///   indefinitely. That includes an agent that accepts connections but doesn't reply, because it may be starved of
    ///   CPU and still hold its VIPs.
    pub(crate) fn try_join(&mut self, ctx: &Context, effects: &mut EffectQueue) -> bool {
        if self.is_ready {
            return true;
        }

        let uptime = ctx.now.uptime;
        let members = ctx.peer_view.live_members.len();
        // If this agent's gossip address is a VIP, the agent gets no replies from its peers. It must proceed anyway, so
        // that it can remove that address.
        let is_host_vip = ctx.cluster.managed_services().has_vip(ctx.settings.host);
        let refusal = ctx.peer_view.join_refusal;
        let refusal = refusal.filter(|refusal| !(is_host_vip && *refusal == JoinRefusal::NoResponse));
        let unadopted = ctx.cluster.pending_adoption_count();
        if !self.has_joined {
            let has_active_peer = || {
                ctx.other_members()
                    .map(|peer| &peer.meta)
                    .any(|meta| meta.takes_part() && !meta.is_starting)
            };
            let is_adoption_done = unadopted == 0 || (uptime.since_start() >= ADOPTION_TIMEOUT && !has_active_peer());
            let knows_members = ctx.peers.is_empty()
                || members > 1
                || (uptime.since_start() >= MEMBER_WAIT_TIMEOUT && refusal.is_none());
            self.has_joined = knows_members && is_adoption_done;
            if self.has_joined {
                tracing::info!(members, "ready");
            }
        }

        self.is_ready = self.has_joined && unadopted == 0;
        let waiting_for = match refusal {
            _ if self.is_ready => {
                effects.push(Effect::SetReady(Ok(())));
                ctx.metrics.client.config_loaded.set(1);
                return true;
            }
            Some(JoinRefusal::WrongKey) => {
                "another agent does not let this one join: do both have the same gossip key (ML_GROUP)?"
            }
            Some(JoinRefusal::NoResponse) => {
                "another agent accepts connections on TCP port 7934 but does not answer: waiting for it"
            }
            None if unadopted > 0 => {
                "waiting for the allocator to adopt addresses of an earlier release: is an allocator of this release \
                 running?"
            }
            None => "waiting for the other agents",
        };
        effects.push(Effect::SetReady(Err(waiting_for)));

        let recheck_in = if self.has_joined {
            ADOPTION_CHECK_INTERVAL
        } else {
            RETRY_DELAY
        };
        effects.requeue_all((uptime + recheck_in).max(Uptime::ZERO + MEMBER_WAIT_TIMEOUT));
        self.has_joined
    }

    pub(crate) const fn has_joined(&self) -> bool {
        self.has_joined
    }

    /// The flags in the metadata that this node has last gossiped.
    pub(crate) const fn election_flags(&self) -> ElectionFlags {
        election_flags(&self.meta)
    }

    pub(crate) const fn is_first_step(&self) -> bool {
        self.is_answering.is_none()
    }

    /// Tells the failure detector to start answering probes if `is_answering` is set. Peers release VIPs to an agent
    /// that answers them. An agent therefore only answers once it takes part in elections, or if its node still has the
    /// previous agent's VIPs and has yielded none of them.
    pub(crate) fn set_answering(&mut self, is_answering: bool, effects: &mut EffectQueue) {
        if self.is_answering.replace(is_answering) != Some(true) && is_answering {
            effects.push(Effect::AnswerProbes);
        }
    }

    /// Withdraws this node if it is excluded from load balancers, or can't deliver connections to Pods.
    pub(crate) fn find_restrictions(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        effects: &mut EffectQueue,
    ) -> Vec<Restriction> {
        self.check_can_serve(ctx, !network.vips.is_empty(), effects);
        let not_ready = self.not_ready.map(|(reason, _)| reason.restriction());
        Self::exclusion(ctx).into_iter().chain(not_ready).collect()
    }

    pub(crate) fn exclusion(ctx: &Context) -> Option<Restriction> {
        let is_excluded = ctx.cluster.is_excluded(ctx.node_name());
        is_excluded.then_some(Restriction::release(Scope::Node, RestrictionReason::Excluded))
    }

    /// Builds this node's metadata and election candidate. Returns `None` while the node has just started and is
    /// waiting for other starting nodes.
    pub(crate) fn build_meta(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        config: &NodeConfig,
        effects: &mut EffectQueue,
    ) -> Option<LocalMember> {
        let NodeNetwork {
            kernel, eligibility, ..
        } = network;
        let subnets = plan::local_subnets(network, config);
        let unnumbered = plan::unnumbered_subnets(network);

        let answer = ctx.job_results.proxy_answer;
        let unrestricted = NodeMeta {
            macs: plan::local_macs(kernel, &subnets),
            subnets: subnets.clone(),
            anycast_subnets: network.anycast_subnets(subnets.iter().chain(unnumbered.keys()).copied()),
            unnumbered_macs: unnumbered.values().filter_map(|link| link.mac).collect(),
            unnumbered_subnets: unnumbered.into_keys().collect(),
            is_drained: false,
            has_proxy_rules: ctx.job_results.has_proxy_rules == Some(true)
                && !ctx.job_results.misses_proxy_rules
                && !kube_proxy::has_leftover_rules(answer, kernel),
            is_proxy_healthy: answer.is_some_and(ProxyProbeResult::is_healthy),
            has_no_daemon: ctx.job_results.sessions.is_none(),
            ..self.last_meta().clone()
        };
        let meta = with_restrictions(unrestricted, eligibility);

        let is_newcomer = if eligibility.offers_subnets() {
            self.announce_start(ctx, &meta, effects)?
        } else {
            self.participating_since = None;
            false
        };

        let candidate = CandidateNode {
            addresses: meta.subnets.clone(),
            unnumbered_subnets: meta.unnumbered_subnets.clone(),
            is_withdrawn: eligibility.is_withdrawn(),
            has_no_daemon: meta.has_no_daemon,
            yields_vips: meta.yields_vips,
            ..CandidateNode::default()
        };
        Some(LocalMember {
            meta,
            candidate,
            subnets,
            is_newcomer,
            is_truncated: false,
        })
    }

    /// Tells the members, once, that this node is starting. Returns `None` during [`JOIN_DELAY`]. After that, it
    /// returns whether the node still counts as newly started.
    fn announce_start(&mut self, ctx: &Context, meta: &NodeMeta, effects: &mut EffectQueue) -> Option<bool> {
        let now = ctx.now.uptime;
        let Some(since) = self.participating_since else {
            self.participating_since = Some(now);
            if ctx.peer_view.live_members.len() < 2 {
                return Some(true);
            }
            let mut meta = meta.clone();
            meta.is_starting = true;
            self.publish_meta(meta, effects);
            effects.requeue_all(now + JOIN_DELAY);
            return None;
        };

        if self.meta.is_starting && now < since + JOIN_DELAY {
            effects.requeue_all(since + JOIN_DELAY);
            return None;
        }
        Some(now < since + NEWCOMER_PERIOD)
    }

    /// Checks whether this node can deliver connections to Pods. A requirement only applies if another node meets
    /// it. For example, with an eBPF kube-proxy replacement, no node has kube-proxy's rules.
    fn check_can_serve(&mut self, ctx: &Context, has_vips: bool, effects: &mut EffectQueue) {
        let healthy_answer = ctx.job_results.proxy_answer.filter(|answer| answer.is_healthy());
        self.healthy_answer = healthy_answer.or(self.healthy_answer);
        let has_served = self.has_served || has_vips;
        let reason = self.find_not_ready_reason(ctx, has_served);

        if reason != self.not_ready.map(|(reason, _)| reason) {
            if let Some(lacks) = reason {
                tracing::warn!(
                    ?lacks,
                    "this node cannot pass connections on to Pods: it announces nothing for now"
                );
            } else {
                tracing::info!("this node can pass connections on to Pods again: it takes part in elections");
            }
            // Report lost rules immediately. Delay other reports, because it is normal to wait a few seconds after a
            // boot.
            let delay = if ctx.job_results.misses_proxy_rules {
                Duration::ZERO
            } else {
                FAULT_REPORT_DELAY
            };
            self.not_ready = reason.map(|reason| (reason, ctx.now.uptime + delay));
        }

        let report_at = self.not_ready.map(|(_, at)| at);
        if let Some(at) = report_at.filter(|at| *at > ctx.now.uptime) {
            effects.requeue_all(at);
        }

        self.has_served = has_served || reason.is_none();
    }

    /// Returns the first requirement for serving connections that this node fails but another node meets.
    fn find_not_ready_reason(&self, ctx: &Context, has_served: bool) -> Option<NotReadyReason> {
        let results = &ctx.job_results;
        let lacks_rules =
            results.has_proxy_rules == Some(false) && self.healthy_answer != Some(ProxyProbeResult::Replacement);
        if lacks_rules && ctx.other_members().any(|peer| peer.meta.has_proxy_rules) {
            return Some(NotReadyReason::Rules);
        }
        // The remaining checks only apply until the node has served connections for the first time. When a CNI plugin
        // restarts later, Pods keep their network and the plugin's eBPF programs keep running.
        if has_served {
            return None;
        }

        let lacks_network = |name: &str| ctx.cluster.node(name).is_some_and(|node| node.lacks_network);
        if lacks_network(ctx.node_name()) && ctx.other_members().any(|peer| !lacks_network(&peer.name)) {
            return Some(NotReadyReason::Network);
        }

        let is_healthy = results.proxy_answer.is_some_and(ProxyProbeResult::is_healthy);
        let lacks_proxy = ctx.settings.proxy_port.is_some() && results.has_proxy_rules != Some(true) && !is_healthy;
        (lacks_proxy && ctx.other_members().any(|peer| peer.meta.is_proxy_healthy)).then_some(NotReadyReason::Proxy)
    }

    /// Detects which program implements Services on this node. Cilium can also run alongside kube-proxy, so it only
    /// counts if kube-proxy isn't active.
    pub(crate) fn service_proxy(&self, ctx: &Context, kernel: &KernelSnapshot) -> ServiceProxy {
        let is_replaced = match self.healthy_answer {
            Some(answer) => answer == ProxyProbeResult::Replacement,
            None => ctx.job_results.has_proxy_rules == Some(false),
        };
        if is_replaced && kube_proxy::has_cilium(kernel) {
            ServiceProxy::Cilium
        } else {
            ServiceProxy::KubeProxy
        }
    }

    /// Reports why this node can't deliver connections to Pods, once it has had time to start, and any fault of its
    /// service proxy. Neither matters on an excluded node.
    pub(crate) fn problems(&self, ctx: &Context, network: &NodeNetwork) -> Vec<NodeProblem> {
        let mut problems = Vec::new();
        if network.eligibility.is_withdrawn_for(RestrictionReason::Excluded) {
            return problems;
        }

        let node = ctx.node_name();
        if let Some((reason, report_at)) = self.not_ready
            && ctx.now.uptime >= report_at
        {
            problems.push(reason.problem_reason().with_message(reason.message(node)));
        }
        // A node stays in the elections without kube-proxy's rules if no other node has any.
        let results = &ctx.job_results;
        let lacks_rules = results.expects_proxy_rules && results.has_proxy_rules == Some(false);
        let rules_fault = (lacks_rules && self.not_ready.is_none()).then_some(kube_proxy::KubeProxyFault::NoRules);
        if let Some((fault, port)) = results.proxy_fault.or(rules_fault).zip(ctx.settings.proxy_port) {
            let proxy = self.service_proxy(ctx, &network.kernel);
            problems.push(ProblemReason::KubeProxy.with_message(fault.message(proxy, node, port)));
        }
        problems
    }

    /// Applies `amend` to this node's metadata, and publishes the result if it changed. Does nothing until the node has
    /// joined the elections.
    pub(crate) fn amend_meta(&mut self, amend: impl FnOnce(NodeMeta) -> NodeMeta, effects: &mut EffectQueue) {
        if self.participating_since.is_some() && !self.meta.is_starting {
            self.publish_meta(amend(self.meta.clone()), effects);
        }
    }

    /// Publishes new health check results, and returns true. If they would change this node's rank, it publishes
    /// nothing and returns false, because a full sync is needed.
    pub(crate) fn update_health(&mut self, health: BTreeMap<IpNet, SubnetHealth>, effects: &mut EffectQueue) -> bool {
        let (meta, _) = with_health(&self.meta, health);
        let is_same_rank = meta.ranks_like(&self.meta);
        if is_same_rank {
            self.publish_meta(meta, effects);
        }
        is_same_rank
    }

    const fn last_meta(&self) -> &NodeMeta {
        if self.meta.generation > 0 {
            &self.meta
        } else {
            &self.identity
        }
    }

    /// Withdraws this node from the elections by publishing metadata without subnets.
    pub(crate) fn leave_elections(&mut self, effects: &mut EffectQueue) {
        self.participating_since = None;
        let meta = NodeMeta {
            has_forwarding_table: false,
            reaches_pods: false,
            health: BTreeMap::new(),
            ..self.last_meta().clone()
        };
        let eligibility = withdrawn_for(RestrictionReason::Unconfigured);
        self.publish_meta(with_restrictions(meta, &eligibility), effects);
    }

    /// Notifies the members that this node is about to stop.
    pub(crate) fn announce_leaving(&mut self, effects: &mut EffectQueue) {
        let mut meta = with_restrictions(self.meta.clone(), &withdrawn_for(RestrictionReason::Stopping));
        meta.is_starting = false;
        self.publish_meta(meta, effects);
    }

    /// Notifies the members that this agent is about to stop, and that its VIPs stay on the node.
    pub(crate) fn announce_replacement(&mut self, effects: &mut EffectQueue) {
        let mut meta = self.meta.clone();
        meta.keeps_addresses = true;
        self.publish_meta(meta, effects);
    }

    /// Sends this node's metadata to the members, if it has changed.
    pub(crate) fn publish_meta(&mut self, meta: NodeMeta, effects: &mut EffectQueue) {
        if meta == self.meta {
            return;
        }

        let role = |it: &NodeMeta| (it.is_starting, it.is_leaving, it.is_drained);
        let has_same_subnets =
            meta.subnets == self.meta.subnets && meta.unnumbered_subnets == self.meta.unnumbered_subnets;
        if has_same_subnets && role(&meta) == role(&self.meta) {
            // The other fields change routinely, and the modules that set them log what matters.
            tracing::debug!(?meta, "updating the gossip metadata");
        } else {
            tracing::info!(
                subnets = ?meta.subnets, unnumbered = ?meta.unnumbered_subnets,
                starting = meta.is_starting, leaving = meta.is_leaving, drained = meta.is_drained,
                "sending metadata to the members"
            );
        }
        self.meta.clone_from(&meta);
        let takes_part = !meta.is_leaving && !meta.keeps_addresses;
        effects.push(Effect::UpdateMeta(meta));
        if takes_part {
            self.set_answering(true, effects);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use daemon::Now;
    use decisions::placement::api_cache::WatchEvent;
    use kube::runtime::watcher;
    use linux::kernel::Link;
    use liveness::gossip::{LiveMembers, Member};
    use serde_json::json;

    use super::*;

    fn live_members(names: &[&str]) -> LiveMembers {
        let member = |name: &&str| {
            let meta = NodeMeta {
                generation: u64::from(*name != "starting"),
                ..NodeMeta::default()
            };
            Member::for_test(name, "192.0.2.1", meta).into_entry()
        };
        names.iter().map(member).collect()
    }

    #[test]
    fn proxy_fault_is_no_problem_on_an_excluded_node() {
        let mut ctx = Context::for_test();
        ctx.settings.proxy_port = Some(10256);
        ctx.job_results.proxy_fault = Some(kube_proxy::KubeProxyFault::StoppedAnswering);
        let participation = ElectionParticipation::new(1, true);
        let mut network = NodeNetwork::default();

        let problems = participation.problems(&ctx, &network);
        assert_eq!(problems[0].known_reason(), Some(ProblemReason::KubeProxy));
        assert!(problems[0].message.contains("no longer answers on port 10256"));

        network.eligibility = withdrawn_for(RestrictionReason::Excluded);
        assert_eq!(participation.problems(&ctx, &network), []);
    }

    #[test]
    fn missing_rules_are_a_problem_only_beside_a_running_kube_proxy() {
        for (expects_rules, has_rules, is_problem) in [
            (true, Some(false), true),
            (true, Some(true), false),
            (true, None, false),
            (false, Some(false), false),
        ] {
            let mut ctx = Context::for_test();
            ctx.settings.proxy_port = Some(kube_proxy::DEFAULT_HEALTH_PORT);
            (ctx.job_results.expects_proxy_rules, ctx.job_results.has_proxy_rules) = (expects_rules, has_rules);

            let problems = ElectionParticipation::new(1, true).problems(&ctx, &NodeNetwork::default());
            assert_eq!(!problems.is_empty(), is_problem, "{expects_rules}, {has_rules:?}");
        }
    }

    #[test]
    fn waits_for_proxy_only_if_peers_have_one() {
        use ProxyProbeResult::{Healthy, NoResponse, Replacement, Unhealthy};
        // Each node is a tuple of: whether it has kube-proxy's rules, its health port's response, and whether it has
        // Cilium's interface.
        let evaluate = |(has_rules, answer, has_cilium), peer: NodeMeta| {
            let mut ctx = Context::for_test();
            ctx.settings.proxy_port = Some(kube_proxy::DEFAULT_HEALTH_PORT);
            (ctx.job_results.has_proxy_rules, ctx.job_results.proxy_answer) = (Some(has_rules), Some(answer));
            ctx.peer_view.live_members = live_members(&["b"]);
            ctx.peer_view.live_members.get_mut("b").unwrap().meta = peer;
            let name = if has_cilium { "cilium_host" } else { "eth0" };
            let mut kernel = KernelSnapshot::default();
            kernel.links.push(Link {
                name: name.to_owned(),
                ..Link::default()
            });

            let config = NodeConfig::from_spec(&crds::lbnodeagent::LocalConfig::default()).unwrap();
            let mut participation = ElectionParticipation::new(1, true);
            let (mut network, effects) = (NodeNetwork::from(kernel), &mut EffectQueue::default());
            let restrictions = participation.find_restrictions(&ctx, &network, effects);
            network.eligibility.extend(restrictions);
            let local = participation.build_meta(&ctx, &network, &config, effects);
            (participation.not_ready.map(|(reason, _)| reason), local.unwrap().meta)
        };

        for (name, local, peer, expected) in [
            (
                "remains on the other",
                (false, NoResponse, true),
                (true, NoResponse, true),
                None,
            ),
            (
                "remains, with health ports",
                (false, Replacement, true),
                (true, Replacement, true),
                None,
            ),
            (
                "replaced node by node",
                (false, Replacement, true),
                (true, Healthy, true),
                None,
            ),
            (
                "kube-proxy starts",
                (false, Healthy, true),
                (true, Healthy, true),
                Some(NotReadyReason::Rules),
            ),
            (
                "no health ports",
                (false, NoResponse, false),
                (true, NoResponse, false),
                Some(NotReadyReason::Rules),
            ),
            (
                "rebooted",
                (false, NoResponse, false),
                (false, Replacement, true),
                Some(NotReadyReason::Proxy),
            ),
            (
                "Cilium starts",
                (false, Unhealthy, true),
                (false, Replacement, true),
                Some(NotReadyReason::Proxy),
            ),
            (
                "all rebooted",
                (false, NoResponse, false),
                (false, NoResponse, false),
                None,
            ),
            (
                "another health port",
                (true, NoResponse, false),
                (true, Healthy, false),
                None,
            ),
        ] {
            let (_, peer) = evaluate(peer, NodeMeta::default());
            assert_eq!(evaluate(local, peer).0, expected, "{name}");
        }
    }

    #[test]
    fn cilium_is_named_only_in_place_of_kube_proxy() {
        use ProxyProbeResult::{Healthy, Replacement};
        for (healthy_answer, has_rules, interface, expected) in [
            (Some(Replacement), true, "cilium_host", ServiceProxy::Cilium),
            (None, false, "cilium_host", ServiceProxy::Cilium),
            (Some(Healthy), true, "cilium_host", ServiceProxy::KubeProxy),
            (None, true, "cilium_host", ServiceProxy::KubeProxy),
            (None, false, "eth0", ServiceProxy::KubeProxy),
        ] {
            let mut ctx = Context::for_test();
            ctx.job_results.has_proxy_rules = Some(has_rules);
            let mut kernel = KernelSnapshot::default();
            kernel.links.push(Link {
                name: interface.to_owned(),
                ..Link::default()
            });

            let participation = ElectionParticipation {
                healthy_answer,
                ..ElectionParticipation::default()
            };
            let proxy = participation.service_proxy(&ctx, &kernel);
            assert_eq!(proxy, expected, "{healthy_answer:?}, {has_rules}, {interface}");
        }
    }

    #[test]
    fn unadopted_addresses_delay_joining() {
        let mut ctx = Context::for_test();
        let service = |conditions: serde_json::Value| {
            let object = json!({
                "metadata": {
                    "namespace": "default", "name": "web", "annotations": {"purelb.io/allocated-by": "PureLB"},
                },
                "spec": {"type": "LoadBalancer"},
                "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}, "conditions": conditions},
            });
            WatchEvent::Service(watcher::Event::Apply(serde_json::from_value(object).unwrap()))
        };
        let condition = |type_: &str| {
            let time = "2026-01-01T00:00:00Z";
            json!({
                "type": type_, "status": "True", "reason": "Local", "message": "192.0.2.9 from a",
                "lastTransitionTime": time,
            })
        };
        let allocated = condition(crds::record::ALLOCATED);

        ctx.cluster.apply_event(service(json!([allocated])));
        ctx.peers = BTreeMap::from([("b".into(), vec![[192, 0, 2, 2].into()])]);

        let try_join = |ctx: &Context, participation: &mut ElectionParticipation| {
            let has_joined = participation.try_join(ctx, &mut EffectQueue::default());
            (has_joined, participation.is_ready)
        };
        // Starts a new agent, and returns whether it has joined the elections and whether it is ready.
        let start = |ctx: &mut Context, at: Uptime, names: &[&str]| {
            ctx.now = Now {
                uptime: at,
                ..Now::START
            };
            ctx.peer_view.live_members = live_members(names);
            try_join(ctx, &mut ElectionParticipation::new(1, true))
        };

        assert_eq!(
            start(&mut ctx, Uptime::ZERO + ADOPTION_TIMEOUT * 60, &["a", "b"]),
            (false, false),
            "b may hold it"
        );
        assert_eq!(
            start(&mut ctx, Uptime::ZERO + ADOPTION_TIMEOUT / 2, &["a"]),
            (false, false)
        );
        let when_all_wait = start(&mut ctx, Uptime::ZERO + ADOPTION_TIMEOUT, &["a", "starting"]);
        assert_eq!(when_all_wait, (true, false), "nobody else would announce anything");

        let mut participation = ElectionParticipation::new(1, true);
        assert_eq!(try_join(&ctx, &mut participation), (true, false));

        ctx.cluster
            .apply_event(service(json!([allocated, condition(crds::record::GRANTED)])));
        assert_eq!(try_join(&ctx, &mut participation), (true, true));
        assert_eq!(
            start(&mut ctx, Uptime::ZERO + MEMBER_WAIT_TIMEOUT, &["a", "b"]),
            (true, true)
        );
    }
}
