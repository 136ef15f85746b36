//! Steers connections away from the Pods of dead nodes. This module feeds each step's inputs to [`BypassPlanner`],
//! which computes the nftables table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crds::problem::{NodeProblem, ProblemReason};
use crds::{Family, ServiceKey};
use dataplane::dsr::peers::reset_timeout;
use dataplane::owned_table::OwnedTable;
use dataplane::pod_bypass::table_updates::BypassTableUpdate;
use dataplane::pod_bypass::{BypassPlanner, BypassedPorts};
use dataplane::table_writer::WriteMode;
use decisions::endpoint_slice::NodeNameHash;
use decisions::placement::health::HealthCheck;
use decisions::placement::plan::{CandidateNode, MemberState};
use liveness::dead_nodes::{DeadNodeDetector, SuspectNodes};
use liveness::gossip::GOSSIP_PORT;

use crate::agent::context::Context;
use crate::agent::effect_queue::EffectQueue;
use crate::report::metrics::gauge_value;

#[derive(Debug, Default)]
pub(crate) struct PodBypassController {
    detector: DeadNodeDetector,
    bypass: BypassPlanner,
    /// The peers that are alive, but whose Pods can't be reached in the given IP family.
    unreachable: BTreeSet<(NodeNameHash, Family)>,
    /// The Service ports that have Pods to bypass. `None` while the previous agent's table should stay in place.
    bypassed: Option<Arc<BypassedPorts>>,
    /// The ports in the last table write. `bypassed` only gets a new `Arc` when the ports change, so comparing pointers
    /// is enough.
    written: Option<Arc<BypassedPorts>>,
}

impl PodBypassController {
    pub(crate) fn suspects(&self) -> &SuspectNodes {
        self.detector.suspects()
    }

    pub(crate) fn problems(&self) -> Vec<NodeProblem> {
        ProblemReason::LimitExceeded.with_messages(self.bypass.exceeded_limit())
    }

    pub(crate) fn dead_nodes(&self) -> impl Iterator<Item = &str> {
        self.detector.dead_names(self.bypass.dead_nodes())
    }

    /// Whether both the agent and the kernel of `node` are currently unresponsive.
    pub(crate) fn seems_dead(&self, ctx: &Context, node: &str) -> bool {
        self.detector.seems_dead(node, &ctx.job_results.suspect_answers)
    }

    /// Updates which Pods new connections should avoid. If the set of dead nodes has changed, this reconciles all
    /// Services and returns true. Otherwise it only reconciles the Services in `changed`.
    pub(crate) fn bypass_dead_pods(
        &mut self,
        ctx: &Context,
        is_full_sync: bool,
        changed: &BTreeSet<ServiceKey>,
        effects: &mut EffectQueue,
    ) -> bool {
        let have_nodes_changed = is_full_sync && self.update_dead_nodes(ctx, effects);
        let cluster = &ctx.cluster;

        if have_nodes_changed {
            self.bypass.clear();
            for (key, service) in cluster.managed_services().iter() {
                self.bypass
                    .reconcile_service(key, Some(service), cluster.endpoints(key));
            }
        } else {
            let mut has_changed = is_full_sync;
            for key in changed {
                let service = cluster.managed_services().get(key);
                has_changed |= self.bypass.reconcile_service(key, service, cluster.endpoints(key));
            }
            if !has_changed {
                return false;
            }
        }

        let is_member = |name: &str| ctx.peer_view.live_members.contains_key(name) || name == ctx.node_name();
        let has_expired = ctx.now.uptime.since_start() > OwnedTable::Bypass.element_timeout();
        let has_full_view = has_expired || cluster.nodes().all(|(name, _)| is_member(name));
        if let Some(desired) = self.bypass.desired_ports(has_full_view) {
            self.bypassed.take_if(|previous| *previous != desired);
            self.bypassed.get_or_insert(desired);
        }
        have_nodes_changed
    }

    /// Arranges for the previous agent's bypass table to be removed.
    pub(crate) fn remove_stale_table(&mut self) {
        self.bypassed.get_or_insert_default();
    }

    /// Returns the next update for the nftables table, if one is needed.
    pub(crate) fn next_change(&mut self, mode: WriteMode) -> Option<BypassTableUpdate> {
        let bypassed = self.bypassed.clone()?;
        let written = self.written.replace(bypassed.clone());
        let previous = written.filter(|_| mode != WriteMode::Replace);
        let is_unchanged = previous.as_ref().is_some_and(|ports| Arc::ptr_eq(ports, &bypassed));
        (mode == WriteMode::Renew || !is_unchanged).then_some(BypassTableUpdate { bypassed, previous })
    }

    /// Updates which peers have unreachable Pods, separately for each IP family. A peer's Pods are unreachable if it
    /// fails the IP forwarding, firewall or packet loss check in all of its subnets on the node network's link.
    pub(crate) fn update_health(&mut self, ctx: &Context, candidates: &BTreeMap<String, CandidateNode>) {
        const CHECKS: [HealthCheck; 2] = [HealthCheck::IpForward, HealthCheck::Firewall];

        self.unreachable.clear();
        for member in ctx.other_members() {
            let node = candidates.get(&member.name);
            let Some(node) = node.filter(|node| node.state == MemberState::Member) else {
                continue;
            };

            let gossip_mac = node.macs.get(&member.addr.ip());
            let subnets = node.health.iter();
            let on_link = subnets.filter(|(net, _)| node.macs.get(&net.addr()) == gossip_mac);
            for family in [Family::V4, Family::V6] {
                let subnets = on_link.clone().filter(|(net, _)| Family::of(net.addr()) == family);
                let mut failures = subnets.map(|(_, it)| it.is_lossy() || CHECKS.iter().any(|check| it.fails(*check)));
                if failures.next() == Some(true) && failures.all(|has_failed| has_failed) {
                    self.unreachable.insert((NodeNameHash::from_name(&member.name), family));
                }
            }
        }
    }

    /// Starts probing nodes that have never appeared in the gossip since this agent started.
    pub(crate) fn watch_nodes(&mut self, ctx: &Context, nodes: Vec<String>) {
        for name in nodes {
            let addresses = ctx.peers.get(&name).into_iter().flatten();
            if let Some(ip) = addresses.min_by_key(|ip| ip.is_ipv4() != ctx.settings.host.is_ipv4()) {
                self.detector.add_node(name, (*ip, GOSSIP_PORT).into());
            }
        }
    }

    pub(crate) fn update_suspects(&mut self, ctx: &Context) {
        let node_exists = |name: &str| ctx.cluster.node(name).is_some();
        let members = &ctx.peer_view.live_members;
        let peer_states = &ctx.peer_view.peer_states;
        self.detector
            .update_suspects(ctx.now.uptime, ctx.node_name(), members, peer_states, node_exists);
    }

    /// Updates the dead nodes. Returns whether they have changed.
    fn update_dead_nodes(&mut self, ctx: &Context, effects: &mut EffectQueue) -> bool {
        let now = ctx.now.uptime;
        let reset_after = reset_timeout(ctx.settings.reset_after_seconds).filter(|_| ctx.is_connected());
        let results = &ctx.job_results.suspect_answers;
        let (mut dead, recheck_in) = self.detector.find_dead_nodes(now, results, reset_after);
        dead.unreachable.extend(&self.unreachable);
        if let Some(wait) = recheck_in {
            effects.requeue_all(now + wait);
        }

        let has_changed = self.bypass.set_dead_nodes(dead);
        if has_changed {
            let dead: Vec<&str> = self.dead_nodes().collect();
            tracing::info!(?dead, "the list of dead nodes has changed");
            ctx.metrics.dead_nodes.set(gauge_value(dead.len()));
        }
        has_changed
    }
}
