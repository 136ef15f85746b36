//! Builds the response for the `/state` endpoint from all of the agent's components.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use crds::event::truncate;
use crds::lbnode::{MAX_TEXT_BYTES, MAX_VIPS};
use crds::state::{AgentState, Interface, MAX_LIST_ENTRIES, Member, MonitoredPeer, VERSION, Vip};
use daemon::Now;
use decisions::placement::plan::{self, Placement, PlanInput};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use linux::neighbor::frame;
use liveness::detector::{PeerState, ProbeMode};
use liveness::gossip;

use super::Agent;
use super::full_sync_result::FullSyncResult;

/// The maximum number of hashes to compute when finding standbys. This work blocks the agent, so it is limited to a few
/// milliseconds.
const MAX_STANDBY_HASHES: usize = 50_000;

impl Agent {
    /// Builds the response for `/state`. The runtime adds the traffic counters and the failure detector's timings.
    pub fn state(&self, now: Now) -> AgentState {
        let ctx = &self.ctx;
        let status = self.reporter.status();
        let members = ctx.peer_view.live_members.values().map(member_state);
        let problems = status.iter().flat_map(|status| &status.problems);
        let bfd_sessions = self.jobs.daemon_monitor().bfd_sessions(now.uptime);

        AgentState {
            version: VERSION,
            program_version: env!("CARGO_PKG_VERSION").to_owned(),
            time: Some(Time(now.wall_clock)),
            node: ctx.node_name().to_owned(),
            configuration: self.config_selector.agent_name().map(ToOwned::to_owned),
            withdrawn: ctx.cluster.is_excluded(ctx.node_name()) || status.is_some_and(|status| status.withdrawn),
            problems: problems.map(|problem| problem.message.clone()).collect(),
            watch_problem: ctx.interrupted_watches.problem(),
            members: members.take(MAX_LIST_ENTRIES).collect(),
            dead_nodes: self
                .bypass
                .dead_nodes()
                .take(MAX_LIST_ENTRIES)
                .map(ToOwned::to_owned)
                .collect(),
            interfaces: self.last_sync.as_ref().map_or_else(Vec::new, interface_states),
            vips: self.vip_states(),
            watches: self.probe_states(),
            routing_daemon: ctx.job_results.sessions.clone(),
            moves: self.reporter.history().moves().iter().cloned().collect(),
            traffic: None,
            traffic_by_family: None,
            bfd_sessions: Some(bfd_sessions.take(MAX_LIST_ENTRIES).collect()),
        }
    }

    fn vip_states(&self) -> Vec<Vip> {
        let standbys = self.last_sync.as_ref().map(|last_sync| self.elect_standbys(last_sync));
        let standbys = standbys.unwrap_or_default();
        let history = self.reporter.history();
        let causes: HashMap<&str, &str> = history
            .moves()
            .iter()
            .rev()
            .map(|moved| (moved.ip.as_str(), moved.cause.as_str()))
            .collect();

        let mut vips = Vec::new();
        for (ip, placement) in self.vips.plan().placements.iter().take(MAX_VIPS) {
            let mut vip = Vip {
                ip: ip.to_string(),
                ..Vip::default()
            };
            match (placement, self.vips.kernel_error(*ip)) {
                (Placement::Local(placed) | Placement::Routed(placed), Some(error)) => {
                    let reason = format!("the kernel refuses it on {}: {error}", placed.interface);
                    vip.why_not = Some(truncate(&reason, MAX_TEXT_BYTES));
                }
                (Placement::Local(placed), None) => {
                    vip.owner = Some(self.ctx.node_name().to_owned());
                    vip.standby = standbys.get(ip).cloned();
                    vip.interface = Some(placed.interface.to_string());
                    vip.since = history.announced_since(*ip).map(Time);
                    vip.cause = causes.get(vip.ip.as_str()).map(|cause| (*cause).to_owned());
                }
                (Placement::Routed(placed), None) => vip.interface = Some(placed.interface.to_string()),
                (Placement::OtherNode(owner), _) => vip.owner = Some(owner.clone()),
                (Placement::PendingProbe(placed), _) => {
                    vip.why_not = Some(format!("checking whether another host on {} has it", placed.interface));
                }
                (Placement::PendingHandover(_), _) => {
                    vip.why_not = Some("waiting for the other nodes to set up DSR before the handover".to_owned());
                }
                (Placement::Conflict(placed, mac), _) => {
                    let mac = frame::format_mac(*mac);
                    vip.why_not = Some(format!("another host has it: MAC {mac} on {}", placed.interface));
                }
                (Placement::Unannounced(reason), _) => vip.why_not = Some(reason.description().to_owned()),
            }
            vips.push(vip);
        }
        vips
    }

    /// Finds the standby for each of this node's local VIPs, by running an election without this node.
    fn elect_standbys(&self, last_sync: &FullSyncResult) -> BTreeMap<IpAddr, String> {
        let mut candidates = last_sync.nodes.candidates.clone();
        candidates.remove(self.ctx.node_name());
        let max_vips = MAX_STANDBY_HASHES / candidates.len().max(1);
        let local = self
            .vips
            .plan()
            .placements
            .iter()
            .filter(|(_, placement)| matches!(placement, Placement::Local(_)));

        let input = PlanInput {
            candidates: &candidates,
            ..self.vips.plan_input(&self.ctx, last_sync)
        };
        let plan_without_self = plan::plan_vips(&input, local.map(|(ip, _)| *ip).take(max_vips));
        let standbys = plan_without_self
            .placements
            .into_iter()
            .filter_map(|(ip, placement)| match placement {
                Placement::OtherNode(node) => Some((ip, node)),
                _ => None,
            });
        standbys.collect()
    }

    fn probe_states(&self) -> Vec<MonitoredPeer> {
        let link_name = |link: u32| Some(self.last_sync.as_ref()?.network.kernel.link(link)?.name.clone());
        let watches = self.peers.assignment().iter().map(|(target, config)| MonitoredPeer {
            node: target.node.clone(),
            address: target.address.to_string(),
            interface: link_name(target.link).unwrap_or_else(|| target.link.to_string()),
            verdict: match self.ctx.peer_view.peer_states.get(target) {
                Some(PeerState::Agent) => "agent",
                Some(PeerState::Node) => "kernel",
                Some(PeerState::Silent) => "silent",
                Some(PeerState::Unheard) => "unheard",
                Some(PeerState::Unknown) | None => "unknown",
            }
            .to_owned(),
            since: None,
            steady: config.mode == ProbeMode::Continuous,
            successor: config.is_successor,
            patience: None,
        });
        watches.take(MAX_LIST_ENTRIES).collect()
    }
}

fn member_state(member: &gossip::Member) -> Member {
    // The generation is the agent's start time, in seconds since the Unix epoch.
    let second = i64::try_from(member.meta.generation).ok().filter(|second| *second > 0);
    Member {
        node: member.name.clone(),
        address: member.addr.ip().to_string(),
        started: second.and_then(|second| Timestamp::from_second(second).ok()).map(Time),
        withdrawn: member.meta.is_leaving || member.meta.is_drained,
    }
}

fn interface_states(last_sync: &FullSyncResult) -> Vec<Interface> {
    let offered = plan::subnets_by_interface(&last_sync.network, &last_sync.config)
        .into_iter()
        .map(|(name, subnets)| Interface {
            name,
            subnets: subnets.iter().map(ToString::to_string).collect(),
            why_not: None,
        });

    let excluded = plan::unused_interfaces(&last_sync.network, &last_sync.config).into_iter();
    let local_addresses = |link: u32| {
        last_sync
            .network
            .kernel
            .usable_subnets(link)
            .into_iter()
            .filter_map(move |subnet| last_sync.network.own_address_in(link, subnet))
    };
    let excluded = excluded.map(|(link, reason)| Interface {
        name: link.name.clone(),
        subnets: local_addresses(link.index).map(|net| net.to_string()).collect(),
        why_not: Some(truncate(&reason, MAX_TEXT_BYTES)),
    });
    offered.chain(excluded).take(MAX_LIST_ENTRIES).collect()
}
