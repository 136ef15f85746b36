//! Evaluates a snapshot of the cluster with the allocator's and the agents' own code.
//!
//! The allocator's decisions run in the order of its start. For the agents' election, each node's `LBNode` stands in
//! for its kernel.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::lbnode::{ForwardingStatus, LBNodeStatus, MOST_VIPS};
use crds::lbnodeagent::LocalConfig;
use crds::record::{self, Granted};
use crds::service::{ingress, is_load_balancer};
use crds::servicegroup::Group;
use crds::state::Watch;
use crds::{Announce, Classes, LBNodeAgent, ServiceKey, annotations};
use decisions::allocation::cluster_addresses::{from_node, from_service};
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::groups::{GroupKey, GroupValidity, validate_groups};
use decisions::allocation::ledger::{AddressClaim, Ledger};
use decisions::allocation::node_reports::{NodeReport, NodeReports};
use decisions::allocation::ownership::{Ownership, startup_priority};
use decisions::allocation::refusal::Refusal;
use decisions::allocation::request::{self, ParsedService};
use decisions::placement::api_cache::{self, WatchEvent, node};
use decisions::placement::config::{self, ConfigError, NodeConfig};
use decisions::placement::conflict::ConflictDetector;
use decisions::placement::election::{self, ElectionCache};
use decisions::placement::kernel::{KernelAddress, KernelSnapshot, Link};
use decisions::placement::peer_state::PeerStates;
use decisions::placement::plan::{self, Candidate, ManagedService, PlanInput, UnannouncedReason};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::watcher::Event;

use crate::cluster::{AGENT_TIMEOUT_SECONDS, ClusterSnapshot, component_label};

/// A snapshot of the cluster, with the decisions that the allocator and the agents would make on it.
#[expect(missing_debug_implementations, reason = "it is shown as reports")]
pub struct ClusterView<'a> {
    pub cluster: &'a ClusterSnapshot,
    /// The load-balancer classes that the allocator serves.
    pub classes: Classes,
    pub group_validity: BTreeMap<GroupKey, GroupValidity>,
    /// Used and free addresses.
    pub ledger: Ledger,
    /// Services that the allocator serves.
    pub services: BTreeMap<ServiceKey, ServiceView<'a>>,
    /// By node name, including agents whose Node is gone.
    pub agents: BTreeMap<String, NodeAgent<'a>>,
    pub(crate) api_cache: api_cache::ApiCache,
}

/// Addresses and pending requests of a Service.
#[derive(Debug)]
pub struct ServiceView<'a> {
    pub service: &'a Service,
    pub request_result: ParsedService,
    /// Controller that assigned its addresses.
    pub ownership: Ownership,
    pub vips: Vec<AssignedVip>,
    /// Reason why the request is not met.
    pub pending: Option<PendingReason>,
}

/// An address of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignedVip {
    pub ip: IpAddr,
    /// The ServiceGroup it came from.
    pub group: Option<String>,
    /// Announcing nodes.
    pub announcement: Announcement,
}

/// Nodes that announce an address, or the reason why none does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Announcement {
    /// One node.
    Local {
        node: String,
        interface: String,
        /// Since when, if the node reports it.
        since: Option<Timestamp>,
        /// Age of the agent's last report, if that is overdue.
        stale_seconds: Option<i64>,
    },
    /// All eligible nodes; the routers choose among them.
    Routed {
        /// Problem on one of the nodes.
        remark: Option<String>,
    },
    Nobody {
        reason: String,
        message: String,
    },
    /// No node has reported the address yet.
    Unreported,
}

/// Why a Service lacks some or all of its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingReason {
    /// The reason of its condition, such as `PoolExhausted`.
    pub reason: String,
    pub message: String,
    /// Last transition of the condition.
    pub since: Option<Timestamp>,
    pub is_partial: bool,
    /// The group concerned, if any.
    pub group: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentLiveness {
    /// Reports at least once a minute.
    Reporting,
    /// Has not reported for this many seconds.
    Stale(i64),
    /// Reported that it stops.
    Stopped,
    /// Has never reported.
    Missing,
}

/// A node and its agent.
#[derive(Debug)]
pub struct NodeAgent<'a> {
    pub node: Option<&'a Node>,
    /// Report of its agent.
    pub status: Option<&'a LBNodeStatus>,
    pub liveness: AgentLiveness,
    /// The LBNodeAgent that applies.
    pub config: Option<&'a LBNodeAgent>,
    /// Errors of LBNodeAgents on this node.
    pub config_errors: Vec<(&'a LBNodeAgent, ConfigError)>,
    /// The node is excluded from load balancing.
    pub is_excluded: bool,
    /// The DaemonSet wants an agent here.
    pub is_expected: bool,
    /// The agent's Pod.
    pub pod: Option<&'a Pod>,
}

impl NodeAgent<'_> {
    /// Whether it announces addresses, or would.
    pub(crate) fn can_announce(&self) -> bool {
        self.liveness == AgentLiveness::Reporting && !self.status.is_none_or(|status| status.withdrawn)
    }

    /// The subnets that it can announce, each with the node's own address there.
    pub fn subnets(&self) -> Vec<(&str, IpNet)> {
        let interfaces = self.status.iter().flat_map(|status| &status.interfaces);
        let subnets = interfaces.flat_map(|interface| {
            let nets = interface.subnets.iter().filter_map(|net| net.parse().ok());
            nets.map(|net| (interface.name.as_str(), net))
        });
        subnets.collect()
    }

    /// Whether it can announce an address on an interface of its own.
    pub fn has_subnet_for(&self, ip: IpAddr) -> bool {
        self.subnets().iter().any(|(_, net)| net.contains(&ip))
    }
}

/// Result of the election for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ElectionResult {
    Node(String),
    /// All eligible nodes.
    Routed,
    Nobody(UnannouncedReason),
}

impl<'a> ClusterView<'a> {
    pub fn new(cluster: &'a ClusterSnapshot) -> Self {
        let is_default = cluster
            .allocator_env("DEFAULT_ANNOUNCER")
            .is_none_or(|announcer| announcer == annotations::BRAND);
        let classes = cluster.allocator_env("PURELB_LOAD_BALANCER_CLASSES");
        let classes: Option<Classes> = classes.and_then(|names| names.parse().ok());

        let cache = build_api_cache(cluster);
        let agents = collect_agents(cluster, &cache);

        let groups: BTreeMap<GroupKey, Arc<_>> = cluster
            .groups
            .iter()
            .map(|group| {
                let namespace = group.namespace().unwrap_or_default();
                ((namespace.into(), group.name_any().into()), Arc::new(group.clone()))
            })
            .collect();
        // Whether it has Netbox's token is a Secret of the allocator's.
        let verdicts = validate_groups(&groups, &cluster.namespace, |_| None);

        let mut ledger = Ledger::default();
        seed_ledger(&mut ledger, cluster, &verdicts);

        let mut view = Self {
            cluster,
            classes: classes.unwrap_or_default().with_default(is_default),
            group_validity: verdicts,
            ledger,
            services: BTreeMap::new(),
            agents,
            api_cache: cache,
        };
        view.adopt_services();
        view.apply_node_reports();
        view.explain_pending();
        view
    }

    /// Records the Services' current addresses in the ledger, as the allocator does at its start.
    fn adopt_services(&mut self) {
        let mut oldest_first: Vec<(ServiceKey, &'a Service)> = self
            .cluster
            .services
            .iter()
            .map(|service| (ServiceKey::of(service), service))
            .collect();
        oldest_first.sort_by_cached_key(|(key, service)| {
            let created = service.creation_timestamp().map(|time| time.0);
            (startup_priority(service), created, key.clone())
        });

        for (key, service) in oldest_first {
            if !is_load_balancer(service) {
                continue;
            }

            let request_result = request::parse_service(service, &self.classes);
            let is_served = !matches!(request_result, ParsedService::Unmanaged);
            let ownership = Ownership::for_service(service, &self.ledger, &self.classes, is_served);

            let held = ownership.addresses_in_use();
            if !held.is_empty() {
                let claim = AddressClaim {
                    is_foreign: ownership.has_foreign_entries(),
                    ..request::parse_claim(service)
                };
                self.ledger.hold(&key, &held, &claim);
            }

            if is_served {
                let managed = ServiceView {
                    service,
                    request_result,
                    ownership,
                    vips: Vec::new(),
                    pending: None,
                };
                self.services.insert(key, managed);
            }
        }

        self.ledger.finish_initial_sync();
    }

    /// Applies the announcements and address conflicts that the LBNodes report.
    fn apply_node_reports(&mut self) {
        let cluster = self.cluster;
        let mut nodes = NodeReports::default();
        let has_reports = cluster.was_read("lbnodes");
        let mut announced_since: BTreeMap<(IpAddr, &str), Option<Timestamp>> = BTreeMap::new();
        for lbnode in &cluster.lbnodes {
            let Some(name) = lbnode.metadata.name.as_deref() else {
                continue;
            };
            nodes.apply_report(name, NodeReport::from_lbnode(lbnode), |_| true);
            let announcing = lbnode.status.iter().flat_map(|status| &status.announcing);
            for entry in announcing.flat_map(|interface| &interface.addresses) {
                if let Ok(ip) = entry.ip.parse() {
                    announced_since.insert((ip, name), entry.since.as_ref().map(|since| since.0));
                }
            }
        }
        nodes.finish_initial_sync(|ip| self.ledger.holder_count(ip) > 0);

        let mut conflicts = Vec::new();
        for (key, managed) in &mut self.services {
            let granted = granted_addresses(managed, &self.ledger, key);
            let reports = if has_reports {
                nodes.for_service(managed.service, &granted)
            } else {
                None
            };
            let mut announcements = reports.as_ref().map_or_else(
                || announcements_from_condition(managed.service),
                |reports| announcements_from_reports(&reports.announced),
            );
            for (ip, conflict) in reports.into_iter().flat_map(|reports| reports.conflicts) {
                conflicts.push((key.clone(), ip, conflict));
            }

            managed.vips = granted
                .addresses
                .into_iter()
                .map(|(ip, group)| {
                    let mut announcement = announcements.remove(&ip).unwrap_or(Announcement::Unreported);
                    apply_owner_report(&mut announcement, ip, &announced_since, &self.agents);
                    AssignedVip {
                        ip,
                        group,
                        announcement,
                    }
                })
                .collect();
        }

        for (key, ip, conflict) in conflicts {
            let is_pinned = match self.services.get(&key).map(|managed| &managed.request_result) {
                Some(ParsedService::Request(request)) => request.is_pinned(ip),
                _ => true,
            };
            if !is_pinned && self.ledger.holder_count(ip) == 1 {
                let _ = self
                    .ledger
                    .quarantine(&key, (ip, conflict.mac, &conflict.node), cluster.now);
            }
        }
    }

    /// Runs the allocator's decision for each Service that lacks a requested address.
    fn explain_pending(&mut self) {
        for (key, managed) in &mut self.services {
            let condition = record::condition(managed.service, record::ALLOCATED);
            managed.pending = match (&managed.ownership, &managed.request_result) {
                (Ownership::Overwritten { .. }, _) => condition
                    .filter(|condition| condition.status == "False")
                    .map(pending_from_condition),
                (Ownership::Foreign(_), _) | (_, ParsedService::Unmanaged | ParsedService::OtherType(_)) => None,
                (_, ParsedService::Invalid(_, refusal)) => Some(pending_from_refusal(refusal, condition)),
                (_, ParsedService::Request(request)) => {
                    let held = self.ledger.addresses_of(key);
                    let is_assigned =
                        condition.is_some_and(|condition| condition.status == "True" && condition.reason == "Assigned");
                    if is_assigned && !held.is_empty() {
                        None
                    } else {
                        match decide_addresses(&self.ledger, request, held) {
                            Ok(grant) => grant.shortfall.map(|shortfall| PendingReason {
                                is_partial: true,
                                reason: "Incomplete".to_owned(),
                                ..pending_from_refusal(&shortfall, condition)
                            }),
                            // Only the allocator knows the provider's answer.
                            Err(Refusal::Awaited { .. }) => condition
                                .filter(|condition| condition.status == "False")
                                .map(pending_from_condition),
                            Err(refusal) => Some(pending_from_refusal(&refusal, condition)),
                        }
                    }
                }
            };
        }
    }

    /// The valid ServiceGroups of the install namespace.
    pub fn valid_groups(&self) -> impl Iterator<Item = (&str, &Group)> {
        self.group_validity
            .iter()
            .filter_map(|((_, name), verdict)| match verdict {
                GroupValidity::Valid(group) => Some((name.as_str(), group)),
                _ => None,
            })
    }

    pub(crate) fn services_without_address(&self) -> impl Iterator<Item = (&ServiceKey, &ServiceView<'a>)> {
        self.services.iter().filter(|(_, managed)| managed.vips.is_empty())
    }

    pub fn services_by_address(&self) -> BTreeMap<IpAddr, Vec<(&ServiceKey, &AssignedVip)>> {
        let mut by_address: BTreeMap<IpAddr, Vec<(&ServiceKey, &AssignedVip)>> = BTreeMap::new();
        for (key, managed) in &self.services {
            for vip in &managed.vips {
                by_address.entry(vip.ip).or_default().push((key, vip));
            }
        }
        by_address
    }

    /// The agents' view of a Service that has addresses.
    pub fn announced_service(&self, key: &ServiceKey) -> Option<&ManagedService> {
        self.api_cache.managed_services().get(key)
    }

    /// The subnets of the nodes that can announce addresses, each with its number of nodes.
    pub fn node_count_by_subnet(&self) -> BTreeMap<IpNet, usize> {
        let mut subnets: BTreeMap<IpNet, usize> = BTreeMap::new();
        for agent in self.agents.values().filter(|agent| agent.can_announce()) {
            let node_subnets: BTreeSet<IpNet> = agent.subnets().iter().map(|(_, net)| net.trunc()).collect();
            for net in node_subnets {
                *subnets.entry(net).or_default() += 1;
            }
        }
        subnets
    }

    /// The nodes that could announce an address on an interface of their own, in the order of the election.
    pub fn ranked_candidates(&self, ip: IpAddr) -> Vec<&str> {
        let on_link = self
            .agents
            .iter()
            .filter(|(_, agent)| agent.can_announce() && agent.has_subnet_for(ip));
        let mut order = election::rank_nodes(on_link.map(|(name, _)| name.as_str()), ip);

        let group = self.ledger.group_of(ip);
        if let Some(ranking) = group.and_then(|group| self.api_cache.groups().ranking(group)) {
            order.retain(|node| ranking.tier_of(node).is_some());
            order.sort_by_key(|node| ranking.tier_of(node));
        }
        order
    }

    /// The nodes with running agents by their state of forwarding. Nodes with the same reason have the status of the first.
    pub(crate) fn nodes_by_forwarding(&self) -> Vec<(&ForwardingStatus, Vec<&str>)> {
        let mut by_reason: BTreeMap<&str, (&ForwardingStatus, Vec<&str>)> = BTreeMap::new();
        for (name, agent) in self
            .agents
            .iter()
            .filter(|(_, agent)| agent.liveness == AgentLiveness::Reporting)
        {
            if let Some(status) = agent.status.and_then(|status| status.forwarding.as_ref()) {
                by_reason
                    .entry(&status.reason)
                    .or_insert((status, Vec::new()))
                    .1
                    .push(name);
            }
        }
        by_reason.into_values().collect()
    }

    /// Runs the elections without these nodes: for all addresses, or for those in `only`.
    pub fn run_elections(
        &self,
        without: &BTreeSet<&str>,
        only: Option<&BTreeSet<IpAddr>>,
    ) -> BTreeMap<IpAddr, ElectionResult> {
        let remains = |name: &str| !without.contains(name);
        let active = self
            .agents
            .iter()
            .filter(|(name, agent)| remains(name) && agent.can_announce());
        let candidates: BTreeMap<String, Candidate> = active
            .map(|(name, agent)| {
                let candidate = Candidate {
                    addresses: agent.subnets().iter().map(|(_, net)| *net).collect(),
                    lacks_evidence: agent
                        .status
                        .and_then(|status| status.forwarding.as_ref())
                        .is_some_and(ForwardingStatus::is_fault),
                    ..Candidate::default()
                };
                (name.clone(), candidate)
            })
            .collect();

        let services = self.api_cache.managed_services();
        let vips: Vec<IpAddr> = match only {
            Some(only) => only.iter().copied().filter(|ip| services.has_vip(*ip)).collect(),
            None => services.vips().collect(),
        };
        let Some(first) = candidates.keys().next() else {
            let unowned = vips
                .into_iter()
                .map(|vip| (vip, ElectionResult::Nobody(UnannouncedReason::Withdrawn)));
            return unowned.collect();
        };

        let Ok(config) = NodeConfig::from_spec(&LocalConfig::default()) else {
            return BTreeMap::new();
        };
        let (kernel, extra) = kernel_from_status(self.agents.get(first), &config.dummy_interface);
        let config = NodeConfig {
            extra_interfaces: extra,
            detects_conflicts: false,
            ..config
        };

        let orders = ElectionCache::for_nodes(candidates.keys());
        let place = |node: &str, vips: Vec<IpAddr>| {
            let input = PlanInput {
                node,
                services,
                groups: self.api_cache.groups(),
                candidates: &candidates,
                election: &orders,
                peer_states: &PeerStates::default(),
                isolated_families: &BTreeSet::new(),
                uncontested: &BTreeSet::new(),
                kernel: &kernel,
                config: &config,
                conflicts: &ConflictDetector::default(),
                reserved: &self.api_cache.reserved_addresses(),
            };
            plan::plan_vips(&input, vips).placements
        };

        // Plan for a node that is no candidate: it probes no peer, which halves the work, and still learns each owner.
        // For routed and unannounced addresses, plan for one of the real nodes.
        let mut verdicts = place("", vips);
        let unresolved = verdicts
            .iter()
            .filter(|(_, verdict)| !matches!(verdict, plan::Placement::OtherNode(_)));
        let unresolved: Vec<IpAddr> = unresolved.map(|(ip, _)| *ip).collect();
        if !unresolved.is_empty() {
            verdicts.extend(place(first, unresolved));
        }

        let elected = verdicts.into_iter().map(|(ip, verdict)| {
            let elected = match verdict {
                plan::Placement::Local(_) | plan::Placement::PendingProbe(_) | plan::Placement::Conflict(..) => {
                    ElectionResult::Node(first.clone())
                }
                plan::Placement::OtherNode(node) => ElectionResult::Node(node),
                plan::Placement::Routed(_) | plan::Placement::Unannounced(UnannouncedReason::EndpointElsewhere) => {
                    ElectionResult::Routed
                }
                plan::Placement::Unannounced(reason) => ElectionResult::Nobody(reason),
            };
            (ip, elected)
        });
        elected.collect()
    }

    /// For each address, the node that takes over if its owner fails.
    pub fn standby_nodes(&self) -> BTreeMap<IpAddr, String> {
        let mut vips_by_owner: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        for (ip, elected) in self.run_elections(&BTreeSet::new(), None) {
            if let ElectionResult::Node(node) = elected {
                vips_by_owner.entry(node).or_default().insert(ip);
            }
        }

        let mut standbys = BTreeMap::new();
        for (owner, ips) in vips_by_owner {
            let without = BTreeSet::from([owner.as_str()]);
            for (ip, elected) in self.run_elections(&without, Some(&ips)) {
                if let ElectionResult::Node(node) = elected {
                    standbys.insert(ip, node);
                }
            }
        }

        // The announcing node has the better list of members.
        let reported = self
            .cluster
            .program_states
            .agents
            .values()
            .flat_map(|agent| &agent.vips);
        let reported = reported.filter_map(|vip| Some((vip.ip.parse().ok()?, vip.standby.clone()?)));
        standbys.extend(reported);
        standbys
    }

    /// The state of a node's probe of an address's owner, if the node reports it.
    pub fn probe_of_owner(&self, prober: &str, owner: &str, ip: IpAddr) -> Option<&'a Watch> {
        let subnets = self.agents.get(owner)?.subnets();
        let (_, owner_net) = subnets.iter().find(|(_, net)| net.contains(&ip))?;
        self.cluster.program_states.probe_state(prober, owner, owner_net.addr())
    }

    /// How many nodes hold routed addresses.
    pub fn routing_node_count(&self) -> usize {
        let active = self.agents.values().filter(|agent| agent.can_announce());
        active
            .filter(|agent| agent.status.is_some_and(|status| status.routed > 0))
            .count()
    }

    /// Seconds since `then`, by the API server's clock.
    pub fn seconds_since(&self, then: Timestamp) -> i64 {
        self.cluster.now.duration_since(then).as_secs()
    }
}

fn granted_addresses(managed: &ServiceView<'_>, ledger: &Ledger, key: &ServiceKey) -> Granted {
    if let Some(granted) = Granted::read(managed.service) {
        return granted;
    }

    let ips = match &managed.ownership {
        Ownership::Managed(ips) | Ownership::Adopted(ips) => ips.clone(),
        _ => Vec::new(),
    };
    let retained = decisions::allocation::decide::keep_addresses(ledger, key, ips);
    Granted {
        announce: retained.announce.unwrap_or(Announce::Auto),
        addresses: retained.addresses.into_iter().zip(retained.origins).collect(),
    }
}

/// Completes an announcement from its owner's report, or clears it if the owner no longer lists the address. The
/// allocator keeps the last owner until another node reports the address.
fn apply_owner_report(
    announcement: &mut Announcement,
    ip: IpAddr,
    announced_since: &BTreeMap<(IpAddr, &str), Option<Timestamp>>,
    agents: &BTreeMap<String, NodeAgent<'_>>,
) {
    let Announcement::Local {
        node,
        since,
        stale_seconds,
        ..
    } = announcement
    else {
        return;
    };
    let Some(agent) = agents.get(node) else { return };

    match (announced_since.get(&(ip, node.as_str())), agent.status) {
        (Some(reported_since), _) => {
            *since = *reported_since;
            if let AgentLiveness::Stale(seconds) = agent.liveness {
                *stale_seconds = Some(seconds);
            }
        }
        // A longer list is truncated, so an absent address proves nothing.
        (None, Some(status)) if usize::try_from(status.local).is_ok_and(|local| local <= MOST_VIPS) => {
            *announcement = Announcement::Nobody {
                reason: "Unannounced".to_owned(),
                message: format!(
                    "no node reports that it announces it, and {node} did last. kubectl purelb check shows problems of the nodes"
                ),
            };
        }
        (None, _) => {}
    }
}

fn announcements_from_reports(announced: &record::Announced) -> BTreeMap<IpAddr, Announcement> {
    let convert = |convert: &record::Voice| match convert {
        record::Voice::Local { node, interface } => Announcement::Local {
            node: node.clone(),
            interface: interface.clone(),
            since: None,
            stale_seconds: None,
        },
        record::Voice::Routed { remark } => Announcement::Routed { remark: remark.clone() },
        record::Voice::Nobody { reason, why: message } => Announcement::Nobody {
            reason: (*reason).to_owned(),
            message: message.clone(),
        },
    };
    announced
        .0
        .iter()
        .map(|(ip, reported)| (*ip, convert(reported)))
        .collect()
}

/// Announcing nodes according to a Service's condition, for users who may not read LBNodes.
fn announcements_from_condition(service: &Service) -> BTreeMap<IpAddr, Announcement> {
    let Some(condition) = record::condition(service, record::ANNOUNCED) else {
        return BTreeMap::new();
    };
    let owners = record::Announced::owners(service);

    let entries = condition.message.split("; ").filter_map(|entry| {
        let (ip, rest) = entry.split_once(' ')?;
        let ip: IpAddr = ip.parse().ok()?;
        let announcement = if let Some((node, interface)) = owners.get(&ip) {
            Announcement::Local {
                node: node.clone(),
                interface: interface.clone(),
                since: None,
                stale_seconds: None,
            }
        } else if let Some(message) = rest.strip_prefix("by nobody: ") {
            Announcement::Nobody {
                reason: condition.reason.clone(),
                message: message.to_owned(),
            }
        } else {
            let remark = rest.strip_prefix("routed: ").map(ToOwned::to_owned);
            Announcement::Routed { remark }
        };
        Some((ip, announcement))
    });
    entries.collect()
}

fn pending_from_refusal(refusal: &Refusal, condition: Option<&Condition>) -> PendingReason {
    let condition =
        condition.filter(|condition| condition.reason == refusal.condition_reason() && condition.status == "False");
    PendingReason {
        reason: refusal.condition_reason().to_owned(),
        message: refusal.to_string(),
        since: condition.map(|condition| condition.last_transition_time.0),
        is_partial: false,
        group: refusal.group().map(ToOwned::to_owned),
    }
}

fn pending_from_condition(condition: &Condition) -> PendingReason {
    PendingReason {
        reason: condition.reason.clone(),
        message: condition.message.clone(),
        since: Some(condition.last_transition_time.0),
        is_partial: false,
        group: None,
    }
}

/// Adds the groups and the reserved addresses to a ledger.
fn seed_ledger(ledger: &mut Ledger, cluster: &ClusterSnapshot, verdicts: &BTreeMap<GroupKey, GroupValidity>) {
    let mut valid = BTreeMap::new();
    let mut rejected = BTreeMap::new();
    for ((namespace, name), verdict) in verdicts {
        match verdict {
            GroupValidity::Valid(group) => _ = valid.insert(name.to_string(), group.clone()),
            other => {
                if let Some(fault) = other.problem(namespace) {
                    rejected.entry(name.to_string()).or_insert(fault);
                }
            }
        }
    }

    ledger.set_groups(valid);
    ledger.set_rejected(rejected);

    let reserved = ledger.reserved_mut();
    for node in &cluster.nodes {
        reserved.set_node(&node.name_any(), Some(from_node(node)));
    }
    reserved.set_api_server("kubernetes", cluster.api_server_ips.clone());
    for (name, networks) in &cluster.service_networks {
        reserved.set_service_network(name, networks.clone());
    }
    for service in &cluster.services {
        reserved.set_service(&ServiceKey::of(service), from_service(service));
    }
    for node in &cluster.lbnodes {
        let addresses = node
            .status
            .as_ref()
            .map(decisions::allocation::node_reports::parse_addresses);
        ledger.set_interface_addresses(Duration::ZERO, &node.name_any(), &addresses.unwrap_or_default());
    }

    ledger.apply_reservations();
}

/// Builds the cache that an agent would have.
fn build_api_cache(cluster: &ClusterSnapshot) -> api_cache::ApiCache {
    let mut cache = api_cache::ApiCache::new("", &cluster.namespace);
    let nodes = cluster.nodes.iter().filter_map(|node| {
        let value = serde_json::to_value(node).ok()?;
        serde_json::from_value::<node::WireNode>(value).ok()
    });
    load_objects(&mut cache, nodes, WatchEvent::Node);

    let services = cluster
        .services
        .iter()
        .map(|service| crds::SlimService(service.clone()));
    load_objects(&mut cache, services, WatchEvent::Service);
    load_objects(&mut cache, cluster.slices.iter().cloned(), WatchEvent::Slice);

    let is_installed = |namespace: &Option<String>| namespace.as_deref() == Some(cluster.namespace.as_str());
    let groups = cluster
        .groups
        .iter()
        .filter(|group| is_installed(&group.metadata.namespace));
    load_objects(&mut cache, groups.cloned(), WatchEvent::Group);
    let agents = cluster
        .agent_configs
        .iter()
        .filter(|agent| is_installed(&agent.metadata.namespace));
    load_objects(&mut cache, agents.cloned(), WatchEvent::Agent);
    cache
}

fn load_objects<K>(
    cache: &mut api_cache::ApiCache,
    objects: impl Iterator<Item = K>,
    wrap_event: fn(Event<K>) -> WatchEvent,
) {
    cache.apply_event(wrap_event(Event::Init));
    for object in objects {
        cache.apply_event(wrap_event(Event::InitApply(object)));
    }
    cache.apply_event(wrap_event(Event::InitDone));
}

/// A node's kernel state as far as its LBNode shows it, and the names of its interfaces.
fn kernel_from_status(agent: Option<&NodeAgent<'_>>, dummy: &str) -> (KernelSnapshot, Vec<String>) {
    let mut kernel = KernelSnapshot::default();
    let mut names: Vec<String> = Vec::new();
    for (name, net) in agent.map(NodeAgent::subnets).unwrap_or_default() {
        let position = names.iter().position(|existing| existing == name).unwrap_or_else(|| {
            names.push(name.to_owned());
            names.len() - 1
        });
        let index = u32::try_from(position + 1).unwrap_or(u32::MAX);
        kernel
            .addresses
            .push(KernelAddress::new(index, net.addr(), net.prefix_len()));
    }

    let link_names = names.iter().map(String::as_str).chain([dummy]);
    kernel.links = link_names
        .zip(1..)
        .map(|(name, index)| Link {
            index,
            name: name.to_owned(),
            is_up: true,
            has_carrier: true,
            ..Link::default()
        })
        .collect();
    (kernel, names)
}

fn collect_agents<'a>(cluster: &'a ClusterSnapshot, cache: &api_cache::ApiCache) -> BTreeMap<String, NodeAgent<'a>> {
    let configs: Vec<&LBNodeAgent> = cluster
        .agent_configs
        .iter()
        .filter(|agent| agent.namespace().as_deref() == Some(cluster.namespace.as_str()))
        .collect();

    let mut pods: BTreeMap<&str, &Pod> = BTreeMap::new();
    let mut agent_pods: Vec<&Pod> = cluster
        .pods
        .iter()
        .filter(|pod| component_label(pod) == Some("lbnodeagent"))
        .collect();
    // If a node has several Pods, use the newest.
    agent_pods.sort_by_key(|pod| Reverse(pod.creation_timestamp().map(|time| time.0)));
    for pod in agent_pods {
        if let Some(node) = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) {
            pods.entry(node).or_insert(pod);
        }
    }

    let statuses: BTreeMap<&str, &LBNodeStatus> = cluster
        .lbnodes
        .iter()
        .filter_map(|lbnode| Some((lbnode.metadata.name.as_deref()?, lbnode.status.as_ref()?)))
        .collect();
    let nodes: BTreeMap<&str, &Node> = cluster
        .nodes
        .iter()
        .filter_map(|node| Some((node.metadata.name.as_deref()?, node)))
        .collect();
    let names: BTreeSet<&str> = nodes.keys().chain(statuses.keys()).copied().collect();

    let build_agent = |name: &str| {
        let node = nodes.get(name).copied();
        let status = statuses.get(name).copied();
        let is_excluded = cache.is_excluded(name);

        let (config, mut config_errors) = match node {
            Some(node) => config::select_agent(configs.iter().copied(), node.labels()),
            None => (None, Vec::new()),
        };
        if let Some(chosen) = config
            && let Some(Err(error)) = chosen.spec.local.as_ref().map(NodeConfig::from_spec)
        {
            config_errors.push((chosen, error));
        }

        NodeAgent {
            node,
            status,
            liveness: agent_liveness(cluster, status, is_excluded),
            config,
            config_errors,
            is_excluded,
            is_expected: node.is_some_and(|node| daemonset_selects(cluster, node)),
            pod: pods.get(name).copied(),
        }
    };
    names
        .into_iter()
        .map(|name| (name.to_owned(), build_agent(name)))
        .collect()
}

fn agent_liveness(cluster: &ClusterSnapshot, status: Option<&LBNodeStatus>, is_excluded: bool) -> AgentLiveness {
    let Some(status) = status else {
        return AgentLiveness::Missing;
    };
    let Some(renewed) = &status.renewed else {
        return AgentLiveness::Missing;
    };

    let age_seconds = cluster.now.duration_since(renewed.0).as_secs();
    if status.withdrawn && !is_excluded {
        AgentLiveness::Stopped
    } else if age_seconds > i64::try_from(AGENT_TIMEOUT_SECONDS).unwrap_or(i64::MAX) {
        AgentLiveness::Stale(age_seconds)
    } else {
        AgentLiveness::Reporting
    }
}

/// Whether the DaemonSet's node selector and tolerations put an agent on a node.
fn daemonset_selects(cluster: &ClusterSnapshot, node: &Node) -> bool {
    let Some(spec) = cluster.agent_daemonset.as_ref().and_then(|set| set.spec.as_ref()) else {
        return false;
    };
    let Some(spec) = &spec.template.spec else {
        return false;
    };

    let has_affinity = spec
        .affinity
        .as_ref()
        .is_some_and(|affinity| affinity.node_affinity.is_some());
    let mut selector = spec.node_selector.iter().flatten();
    let is_selected = selector.all(|(key, value)| node.labels().get(key) == Some(value));

    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    // The DaemonSet controller tolerates the taints of node conditions by itself.
    let mut taints =
        taints.filter(|taint| taint.effect != "PreferNoSchedule" && !taint.key.starts_with("node.kubernetes.io/"));
    let is_tolerated = taints.all(|taint| {
        let mut tolerations = spec.tolerations.iter().flatten();
        tolerations.any(|toleration| {
            let key_matches = toleration
                .key
                .as_deref()
                .is_none_or(|key| key.is_empty() || key == taint.key);
            let value_matches = toleration.operator.as_deref() == Some("Exists") || toleration.value == taint.value;
            let effect = toleration.effect.as_deref();
            key_matches && value_matches && effect.is_none_or(|effect| effect.is_empty() || effect == taint.effect)
        })
    });

    is_selected && is_tolerated && !has_affinity
}

/// The addresses that a status shows.
pub fn ingress_addresses(service: &Service) -> Vec<IpAddr> {
    ingress(service)
}
