//! Builds this node's LBNode status from the agent's state, and writes it to the API server.
//!
//! The status is for the allocator and for users. Announcing a VIP never waits for it to be written.

mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use bgp::status::{DaemonSocket, UnadvertisedCause};
use crds::lbnode::{
    AddressConflict, AnnouncedAddress, AnnouncementProblem, AnnouncingInterface, Interface, LBNodeStatus,
    MAX_HOST_ADDRESSES, MAX_MOVES, MAX_TEXT_BYTES, MAX_VIPS, RoutingDaemon, UnannouncedAddress, VipMove,
};
use crds::lbnodeagent::CALICO_DUMMY_INTERFACE;
use crds::problem::{NodeProblem, ProblemReason};
use crds::servicegroup::Group;
use crds::state::MAX_HISTORY_ENTRIES;
use crds::{Family, limits};
use decisions::placement::config::NodeConfig;
use decisions::placement::election;
use decisions::placement::eligibility::{RestrictionEffect, RestrictionReason};
use decisions::placement::node_identity::IdentityProgram;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan::{
    self, GroupIndex, LinkAddress, ManagedService, Placement, ServiceIndex, UnannouncedReason, VipPlan, misrouted_vips,
};
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use linux::kernel::KernelAddress;
use linux::neighbor::frame;
pub use write::{StatusWriteScheduler, write_status};

use crate::report::unadvertised_vips::{self, VipRoute};
use crate::report::{event_messages, node_problems};

/// When each VIP was first announced, and which VIPs recently moved here. The LBNode reports both, and the kernel
/// records neither.
#[derive(Debug, Default)]
pub struct AnnouncementHistory {
    since: BTreeMap<IpAddr, Timestamp>,
    moves: VecDeque<VipMove>,
}

impl AnnouncementHistory {
    /// Records the local VIPs that this node currently announces.
    pub fn set_announced(&mut self, now: Timestamp, ips: &BTreeSet<IpAddr>) {
        self.since.retain(|ip, _| ips.contains(ip));
        for ip in ips {
            self.since.entry(*ip).or_insert(now);
        }
    }

    pub fn announced_since(&self, ip: IpAddr) -> Option<Timestamp> {
        self.since.get(&ip).copied()
    }

    /// The recent VIP moves to this node, newest first.
    pub const fn moves(&self) -> &VecDeque<VipMove> {
        &self.moves
    }

    /// Records that a VIP moved to this node. `silence` is how long its previous owner had been silent, if known.
    pub fn record_move(&mut self, now: Timestamp, ip: IpAddr, from: &str, cause: &str, silence: Option<Duration>) {
        self.moves.truncate(MAX_HISTORY_ENTRIES.saturating_sub(1));
        self.moves.push_front(VipMove {
            time: Some(Time(now)),
            ip: ip.to_string(),
            from: Some(from.to_owned()),
            cause: cause.to_owned(),
            milliseconds: silence.map(|silence| u32::try_from(silence.as_millis()).unwrap_or(u32::MAX)),
        });
    }
}

/// The agent state that the LBNode status is built from.
#[derive(Debug)]
pub struct StatusInput<'a> {
    pub node: &'a str,
    /// The live members, including this node.
    pub members: BTreeSet<&'a str>,
    pub dead_nodes: Vec<&'a str>,
    /// The name of the LBNodeAgent in use.
    pub configuration: Option<&'a str>,
    /// The problems that the agent's components report. If several have the same reason, the first one is listed.
    pub problems: &'a [NodeProblem],
    /// This node's configuration, or `None` if no LBNodeAgent applies.
    pub config: Option<&'a NodeConfig>,
    pub network: &'a NodeNetwork,
    /// The current placement of every VIP.
    pub plan: &'a VipPlan,
    /// The Services that the plan is based on.
    pub services: &'a ServiceIndex,
    pub groups: &'a GroupIndex,
    /// The MAC address of each host that also uses one of this node's announced VIPs.
    pub duplicates: &'a BTreeMap<LinkAddress, frame::Mac>,
    /// The VIPs that the kernel rejected, each with its error.
    pub failed: &'a BTreeMap<IpAddr, String>,
    /// The routed VIPs that the routing daemon doesn't advertise, each with the cause.
    pub unadvertised: &'a BTreeMap<IpAddr, UnadvertisedCause>,
    pub daemon: Option<&'a DaemonSocket>,
    /// The state of the routing daemon and its sessions.
    pub routing: Option<&'a RoutingDaemon>,
    pub history: &'a AnnouncementHistory,
}

impl StatusInput<'_> {
    fn is_excluded(&self) -> bool {
        self.network.eligibility.is_withdrawn_for(RestrictionReason::Excluded)
    }
}

/// Builds the LBNode status, except for the renewal time, which is set when it is written.
pub fn build_status(input: &StatusInput<'_>) -> LBNodeStatus {
    let config = input.config.filter(|_| input.network.eligibility.offers_subnets());
    let interfaces = config.map_or_else(BTreeMap::new, |config| plan::published_addresses(input.network, config));
    let deprecated = interfaces
        .values()
        .flatten()
        .map(IpNet::trunc)
        .filter(|net| input.network.is_deprecated(*net));
    let deprecated_prefixes = to_strings(deprecated);
    let default_interface = |family| Some(input.network.kernel.default_interface(family)?.name.clone());

    let mut status = LBNodeStatus {
        deprecated_prefixes,
        version: env!("CARGO_PKG_VERSION").into(),
        members: u32::try_from(input.members.len()).unwrap_or(u32::MAX),
        dead_nodes: to_strings(&input.dead_nodes),
        configuration: input.configuration.map(ToOwned::to_owned),
        withdrawn: input.is_excluded(),
        drained: input.is_excluded(),
        interfaces: list_interfaces(input, interfaces),
        default_interface_v4: default_interface(Family::V4),
        default_interface_v6: default_interface(Family::V6),
        gateways: to_strings(list_gateways(input.network)),
        addresses: to_strings(input.network.kernel.foreign_addresses()),
        api_address: held_control_plane_vip(input),
        routing_daemon: input.routing.cloned(),
        withheld_subnets: to_strings(input.network.withheld_subnets().iter().take(MAX_HOST_ADDRESSES)),
        dummy_interfaces: list_dummy_interfaces(input),
        moves: input.history.moves.iter().take(MAX_MOVES).cloned().collect(),
        ..LBNodeStatus::default()
    };
    add_vips(&mut status, input);

    let exceeded = ProblemReason::LimitExceeded.with_messages(truncate_lists(&mut status).into_iter().flatten());
    status.problems = node_problems::merge_problems(input.node, input.problems.iter().chain(&exceeded));
    status.problem = crds::lbnode::join_problems(status.problems.iter().map(|problem| problem.message.clone()));
    status
}

/// Truncates the status's lists, and describes each limit that they exceed.
fn truncate_lists(status: &mut LBNodeStatus) -> [Option<String>; 5] {
    fn cut<T>(list: &mut Vec<T>, limit: limits::Limit) -> Option<String> {
        let exceeded = limit.check(list.len());
        list.truncate(limit.max);
        exceeded
    }

    // `announcing` is already truncated.
    let vips = [
        limits::LISTED_VIPS.check(status.local as usize),
        cut(&mut status.conflicts, limits::LISTED_VIPS),
        cut(&mut status.duplicates, limits::LISTED_VIPS),
        cut(&mut status.unannounced, limits::LISTED_VIPS),
        cut(&mut status.unadvertised, limits::LISTED_VIPS),
    ];
    let sessions = status.routing_daemon.as_ref().map_or(0, |daemon| daemon.sessions.len());
    [
        vips.into_iter().flatten().next(),
        cut(&mut status.addresses, limits::HOST_ADDRESSES),
        cut(&mut status.gateways, limits::GATEWAYS),
        cut(&mut status.dead_nodes, limits::DEAD_NODES),
        limits::BGP_SESSIONS.check(sessions),
    ]
}

/// Lists the interfaces that hold routed VIPs. If there are none, lists the interface that new ones will go to.
fn list_dummy_interfaces(input: &StatusInput<'_>) -> Vec<String> {
    let mut names = BTreeSet::new();
    for placement in input.plan.placements.values() {
        if let Placement::Routed(placed) = placement {
            names.insert(placed.interface.as_str());
        }
    }

    if names.is_empty() && input.network.diverted.new.is_empty() {
        names.extend(input.config.map(|config| config.dummy_interface.as_str()));
    } else if names.is_empty() {
        names.insert(CALICO_DUMMY_INTERFACE);
    }
    to_strings(names)
}

/// Returns the gateway IPs, which must not be assigned as VIPs. IPv6 link-local gateways are omitted, because those
/// addresses are never assigned anyway.
fn list_gateways(network: &NodeNetwork) -> BTreeSet<IpAddr> {
    let default = network.kernel.default_routes.iter().filter_map(|route| route.gateway);
    let configured = network.group_ranges().filter_map(|range| range.gateway);
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    default.chain(configured).filter(|ip| !is_link_local(ip)).collect()
}

/// Lists the node's interfaces for the status. `numbered` maps interface names to the node's addresses. Interfaces that
/// carry VIPs in a subnet where the node has no IP are listed too.
fn list_interfaces(input: &StatusInput<'_>, mut numbered: BTreeMap<String, BTreeSet<IpNet>>) -> Vec<Interface> {
    let mut unnumbered = plan::unnumbered_subnets(input.network);
    unnumbered.retain(|_, _| input.network.eligibility.offers_subnets());
    for link in unnumbered.values() {
        numbered.entry(link.name.clone()).or_default();
    }

    let interfaces = numbered.into_iter().map(|(name, subnets)| {
        let on_link = unnumbered.iter().filter(|(_, link)| link.name == name);
        Interface {
            subnets: to_strings(subnets),
            unnumbered_subnets: to_strings(on_link.map(|(subnet, _)| subnet)),
            name,
        }
    });
    interfaces.collect()
}

/// Returns the control-plane VIP if this node holds it. It is also listed in `addresses`.
fn held_control_plane_vip(input: &StatusInput<'_>) -> Option<AnnouncingInterface> {
    let link = input
        .network
        .kernel
        .link(input.network.kernel.api_addresses().next()?.link)?;
    let addresses = input.network.kernel.api_addresses().map(|address| AnnouncedAddress {
        ip: address.ip.to_string(),
        since: input.history.announced_since(address.ip).map(Time),
        hidden: None,
    });
    Some(AnnouncingInterface {
        interface: link.name.clone(),
        addresses: addresses.collect(),
    })
}

/// Counts the VIPs, and adds each one to the status list that matches its placement.
fn add_vips(status: &mut LBNodeStatus, input: &StatusInput<'_>) {
    let mut announced: BTreeMap<&str, Vec<AnnouncedAddress>> = BTreeMap::new();
    let mut listed = 0;

    for (ip, placement) in &input.plan.placements {
        if let (Some(error), Placement::Local(placed) | Placement::Routed(placed)) = (input.failed.get(ip), placement) {
            let (node, interface) = (input.node, &placed.interface);
            let message = format!("the kernel of node {node} refuses it on {interface}: {error}");
            let entry = unannounced_entry(*ip, AnnouncementProblem::Failed.as_str(), &message);
            status.unannounced.push(entry);
            continue;
        }

        match placement {
            Placement::Local(placed) => {
                status.local += 1;
                if let Some(mac) = input.duplicates.get(&(placed.address.link, *ip)) {
                    status.duplicates.push(conflict_entry(*ip, *mac, &placed.interface));
                }
                if listed < MAX_VIPS {
                    listed += 1;
                    let (ip, since) = (ip.to_string(), input.history.announced_since(*ip).map(Time));
                    let hidden = placed.hidden.map(|hidden| hidden.reason.to_string());
                    announced
                        .entry(&placed.interface)
                        .or_default()
                        .push(AnnouncedAddress { ip, since, hidden });
                }
            }
            Placement::Routed(_) => status.routed += 1,
            Placement::Conflict(placed, mac) => status.conflicts.push(conflict_entry(*ip, *mac, &placed.interface)),
            Placement::Unannounced(reason) => status.unannounced.extend(explain_unannounced(input, *ip, *reason)),
            Placement::PendingProbe(_) | Placement::PendingHandover(_) | Placement::OtherNode(_) => {}
        }
    }

    for (interface, addresses) in announced {
        let interface = interface.to_owned();
        status.announcing.push(AnnouncingInterface { interface, addresses });
    }
    let misrouted = misrouted_vips(input.plan)
        .map(|(ip, text)| unannounced_entry(ip, AnnouncementProblem::Misrouted.as_str(), &text));
    status.unannounced.extend(misrouted);
    status.unadvertised = list_unadvertised(input);
}

fn list_unadvertised(input: &StatusInput<'_>) -> Vec<UnannouncedAddress> {
    let Some(daemon) = input.daemon.filter(|_| !input.unadvertised.is_empty()) else {
        return Vec::new();
    };

    // A VIP that has just arrived has no cause yet, but an outage of its whole IP family affects it too.
    let [ipv4_outage, ipv6_outage] = [Family::V4, Family::V6].map(|family| {
        let (_, cause) = input.unadvertised.iter().find(|(ip, _)| Family::of(**ip) == family)?;
        Some(cause).filter(|cause| !matches!(cause, UnadvertisedCause::NotExported(_)))
    });

    let vips = input.plan.placements.iter().filter_map(|(ip, placement)| {
        let is_held = matches!(placement, Placement::Routed(_)) && !input.failed.contains_key(ip);
        let mut services = input.services.services_with_vip(*ip);
        // The allocator knows from the endpoints that this node doesn't hold such a VIP, so a range may span it.
        let lacks_endpoint = match placement {
            Placement::Unannounced(UnannouncedReason::NoEndpoint) => true,
            Placement::Unannounced(_) => services.all(|(_, service)| service.is_served_only_elsewhere(input.node)),
            _ => false,
        };
        let outage = if ip.is_ipv4() { ipv4_outage } else { ipv6_outage };
        let cause = input.unadvertised.get(ip).or(outage).filter(|_| is_held);
        (!lacks_endpoint).then_some(VipRoute { ip: *ip, cause })
    });
    let entries = unadvertised_vips::list_entries(vips).into_iter().take(MAX_VIPS + 1);
    let entries = entries.filter_map(|(addresses, VipRoute { ip, cause })| {
        let entry = unannounced_entry(ip, cause?.reason().as_str(), &cause?.message(daemon, ip));
        Some(UnannouncedAddress { ip: addresses, ..entry })
    });
    entries.collect()
}

fn conflict_entry(ip: IpAddr, mac: frame::Mac, interface: &str) -> AddressConflict {
    AddressConflict {
        ip: ip.to_string(),
        mac: frame::format_mac(mac),
        interface: interface.to_owned(),
    }
}

fn to_strings(items: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

/// Explains why a VIP isn't announced, if this node is the one that should report it. A cluster-wide reason is only
/// reported by one elected node, so that a thousand nodes don't all repeat it.
fn explain_unannounced(input: &StatusInput<'_>, ip: IpAddr, reason: UnannouncedReason) -> Option<UnannouncedAddress> {
    let (key, service) = input.services.services_with_vip(ip).next()?;
    let node = input.node;
    let (cause, message) = match reason {
        UnannouncedReason::NoSubnet => (
            AnnouncementProblem::NoSubnet,
            explain_missing_subnet(input, ip, service),
        ),
        UnannouncedReason::NotSelected => (AnnouncementProblem::NoSubnet, plan::not_selected_message(ip, service)),
        UnannouncedReason::NoEndpoint if service.needs_endpoints && !service.has_endpoints => (
            AnnouncementProblem::NoEndpoint,
            format!(
                "Service {key} has no endpoint, and its annotation purelb.io/announce-without-endpoints is \"false\". \
                 Start a Pod that is ready, or remove the annotation"
            ),
        ),
        UnannouncedReason::NoEndpoint if service.has_endpoints => (
            AnnouncementProblem::NoEndpoint,
            format!(
                "externalTrafficPolicy of Service {key} is Local, and no node that could announce it has an endpoint. \
                 Move a Pod to a node that is not drained or excluded, or set the policy to Cluster"
            ),
        ),
        UnannouncedReason::NoEndpoint => (
            AnnouncementProblem::NoEndpoint,
            format!(
                "externalTrafficPolicy of Service {key} is Local, and no node that could announce it has an endpoint. \
                 Start a Pod that is ready, or set the policy to Cluster"
            ),
        ),
        UnannouncedReason::NoDummy => (
            AnnouncementProblem::NoInterface,
            format!("node {node} could not create its interface for routed addresses"),
        ),
        UnannouncedReason::Restricted(_, RestrictionReason::CalicoUnread) => return None,
        UnannouncedReason::Restricted(_, reason @ RestrictionReason::CalicoFirstFound) => (
            AnnouncementProblem::NoInterface,
            format!(
                "node {node} doesn't announce {ip}, because {}. {}",
                reason.description(),
                IdentityProgram::Calico.advice(Family::of(ip))
            ),
        ),
        UnannouncedReason::Restricted(RestrictionEffect::Release, reason) => explain_release(input, ip, reason),
        UnannouncedReason::LinkDown => (
            AnnouncementProblem::LinkDown,
            format!("the interface of node {node} in the subnet of {ip} is down"),
        ),
        UnannouncedReason::InUse(user) => (
            AnnouncementProblem::InUse,
            event_messages::address_in_use(ip, user).message,
        ),
        // In these cases, another node announces the VIP, or this node doesn't know enough to report a problem.
        UnannouncedReason::EndpointElsewhere
        | UnannouncedReason::Withdrawn
        | UnannouncedReason::NotAdvertised
        | UnannouncedReason::HolderUnknown
        | UnannouncedReason::Restricted(..) => {
            return None;
        }
    };

    let reporter = || election::elect_owner(input.members.iter().copied(), ip);
    let is_reporter = !cause.is_cluster_wide() || reporter().is_none_or(|reporter| reporter == node);
    is_reporter.then(|| unannounced_entry(ip, cause.as_str(), &message))
}

fn explain_release(input: &StatusInput<'_>, ip: IpAddr, reason: RestrictionReason) -> (AnnouncementProblem, String) {
    let is_about_node_ip = |problem: &&NodeProblem| {
        matches!(
            problem.known_reason(),
            Some(ProblemReason::Calico | ProblemReason::NodeAddress)
        )
    };
    if let RestrictionReason::MistakenForNodeIp(_) = reason
        && let Some(problem) = input.problems.iter().find(is_about_node_ip)
    {
        return (AnnouncementProblem::NoInterface, problem.message.clone());
    }

    let problem = if reason.is_link_change() {
        AnnouncementProblem::LinkDown
    } else {
        AnnouncementProblem::NoInterface
    };
    (
        problem,
        format!("node {} can't announce {ip}: {}", input.node, reason.description()),
    )
}

/// Explains why no node is in a local VIP's subnet, and how to fix that.
fn explain_missing_subnet(input: &StatusInput<'_>, ip: IpAddr, service: &ManagedService) -> String {
    let has_subnet = input
        .network
        .kernel
        .addresses
        .iter()
        .filter_map(KernelAddress::subnet)
        .any(|subnet| subnet.contains(&ip) && subnet.prefix_len() < subnet.max_prefix_len())
        || input.network.group_ranges().any(|range| range.range.contains(ip));
    if input.is_excluded() && has_subnet {
        return format!(
            "no node that may announce addresses has the subnet of {ip}. Node {} is excluded, usually by the label \
             node.kubernetes.io/exclude-from-external-load-balancers: remove it, or set ignoreExcludeLabel in the \
             LBNodeAgent",
            input.node
        );
    }

    let cause = format!("no node has an interface for local addresses in the subnet of {ip}");
    let follows_prefix = |group: &Group| group.following.current_address(ip) == Some(ip);
    if input.groups.values().any(follows_prefix) {
        return format!(
            "{cause}. Check that the router still advertises a prefix, and that the nodes have the sysctl \
             accept_ra=2, because forwarding turns accept_ra=1 off"
        );
    }
    if let Some(name) = plan::VipPolicy::of(input.groups, input.services, ip).group_name() {
        // This node doesn't know which subnets the other excluded nodes are in.
        let exclusion = if input.is_excluded() {
            ". If a node in that subnet is excluded, remove its label \
             node.kubernetes.io/exclude-from-external-load-balancers"
        } else {
            ""
        };
        let interface = input.groups.get(name).and_then(|group| group.interface.as_deref());
        if let Some(interface) = interface.filter(|interface| *interface != "default") {
            let missing = decisions::diagnosis::groups::describe_missing_interface(interface);
            return format!("it is in ServiceGroup {name}, and no node has {missing}{exclusion}");
        }
        return format!(
            "{cause}, and ServiceGroup {} is local. Correct the pool, set spec.local.interface in the group to the \
             nodes' interface in that network, or make the group remote{exclusion}",
            service.groups.join(", ")
        );
    }

    // Re-evaluating a Service doesn't separate it from the Services that share its VIP.
    let step = if input.services.services_with_vip(ip).nth(1).is_some() {
        "give all Services that share it a new key in purelb.io/allow-shared-ip, together with"
    } else {
        "annotate the Service with"
    };
    format!(
        "{cause}, and no pool contains it any more. To get a new address, {step} purelb.io/re-evaluate=true \
         (once, with kubectl). If the address is a static IP, request another one instead"
    )
}

fn unannounced_entry(ip: IpAddr, reason: &str, message: &str) -> UnannouncedAddress {
    let truncated = message.get(..message.floor_char_boundary(MAX_TEXT_BYTES));
    UnannouncedAddress {
        ip: ip.to_string(),
        reason: reason.to_owned(),
        message: truncated.unwrap_or_default().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use crds::{Family, ServiceGroupSpec, ServiceKey};
    use decisions::placement::eligibility::{Restriction, Scope};
    use decisions::placement::plan::InterfaceVip;
    use ipnet::IpNet;
    use linux::kernel::{DefaultRoute, IPVS_INTERFACE, KernelSnapshot, Link, RouteOrigin, VipAddress};
    use serde_json::json;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// A kernel with three links: eth0, eth1 and the dummy interface. The default routes use eth0.
    fn kernel() -> KernelSnapshot {
        let link = |index, name: &str| Link {
            index,
            name: name.into(),
            is_up: true,
            has_carrier: true,
            ..Link::default()
        };
        let address = |link, text: &str| {
            let net: IpNet = text.parse().unwrap();
            KernelAddress::new(link, net.addr(), net.prefix_len())
        };
        KernelSnapshot {
            links: vec![link(2, "eth0"), link(3, "eth1"), link(9, "kube-lb0")],
            addresses: vec![
                address(2, "10.0.0.11/24"),
                address(2, "fd00::11/64"),
                address(3, "172.16.0.11/24"),
            ],
            default_routes: [Family::V4, Family::V6]
                .map(|family| DefaultRoute {
                    family,
                    link: 2,
                    metric: 0,
                    gateway: None,
                    origin: RouteOrigin::Other,
                })
                .into(),
            ..KernelSnapshot::default()
        }
    }

    fn network(is_excluded: bool) -> NodeNetwork {
        let exclusion = is_excluded.then_some(Restriction::release(Scope::Node, RestrictionReason::Excluded));
        NodeNetwork {
            eligibility: exclusion.into_iter().collect(),
            ..kernel().into()
        }
    }

    fn config(local: &str) -> NodeConfig {
        NodeConfig::from_spec(&serde_json::from_value(json!({"localInterface": local})).unwrap()).unwrap()
    }

    fn placed(vip: &str, interface: &str) -> InterfaceVip {
        InterfaceVip {
            address: VipAddress::local(2, ip(vip), 24),
            interface: interface.into(),
            hidden: None,
        }
    }

    /// Builds the status of node "a" in a cluster with members "a" and "b". Each VIP belongs to a separate Service.
    fn status_for(
        config: Option<&NodeConfig>,
        placements: &[(&str, Placement)],
        failed: &[(&str, &str)],
    ) -> LBNodeStatus {
        status_on_kernel(&kernel(), true, config, placements, failed)
    }

    /// Like `status_for`, but with a custom kernel and ARP setting.
    fn status_on_kernel(
        kernel: &KernelSnapshot,
        answers_arp_for_all: bool,
        config: Option<&NodeConfig>,
        placements: &[(&str, Placement)],
        failed: &[(&str, &str)],
    ) -> LBNodeStatus {
        status_with(
            &kernel.clone().into(),
            answers_arp_for_all,
            config,
            placements,
            failed,
            |_| (),
        )
    }

    /// Like `status_on_kernel`, but applies `change` to the input first.
    fn status_with(
        network: &NodeNetwork,
        answers_arp_for_all: bool,
        config: Option<&NodeConfig>,
        placements: &[(&str, Placement)],
        failed: &[(&str, &str)],
        change: impl FnOnce(&mut StatusInput<'_>),
    ) -> LBNodeStatus {
        let placements = placements.iter().map(|(vip, placement)| (ip(vip), placement.clone()));
        let plan = VipPlan {
            placements: placements.collect(),
            ..VipPlan::default()
        };

        let services = plan.placements.keys().map(|ip| {
            let announced = ManagedService {
                vips: [*ip].into(),
                groups: ["segment".into()].into(),
                ..ManagedService::default()
            };
            (ServiceKey::new("default", ip.to_string()), announced)
        });

        let mut history = AnnouncementHistory::default();
        history.set_announced(Timestamp::UNIX_EPOCH, &BTreeSet::from([ip("10.0.0.1")]));
        let services = services.collect();
        let failed = failed
            .iter()
            .map(|(vip, message)| (ip(vip), (*message).to_owned()))
            .collect();
        let unadvertised = BTreeMap::from([(
            ip("10.9.0.1"),
            UnadvertisedCause::NotExported(Arc::new(["r".into()].into())),
        )]);
        let daemon = "bird=/run/bird.ctl".parse().unwrap();

        let spec = json!({"local": {"v4pool": {"pool": "10.0.0.0-10.9.255.255", "subnet": "10.0.0.0/8"}}});
        let group = serde_json::from_value::<ServiceGroupSpec>(spec)
            .unwrap()
            .parse()
            .unwrap();
        let groups = GroupIndex::new([("segment".to_owned(), group)].into(), BTreeMap::new());
        let duplicates = BTreeMap::from([((2, ip("10.0.0.7")), [2, 0, 0, 0, 0, 7])]);

        let arp_flux = answers_arp_for_all.then(|| "eth0".to_owned()).into_iter().collect();
        let problems = config.map(|config| node_problems::check_interfaces("a", network, config, &arp_flux));
        let problems = problems.unwrap_or_default();

        let mut input = StatusInput {
            node: "a",
            members: BTreeSet::from(["a", "b"]),
            dead_nodes: Vec::new(),
            configuration: Some("purelb/default"),
            problems: &problems,
            config,
            network,
            plan: &plan,
            services: &services,
            groups: &groups,
            duplicates: &duplicates,
            failed: &failed,
            unadvertised: &unadvertised,
            daemon: Some(&daemon),
            routing: None,
            history: &history,
        };

        change(&mut input);
        build_status(&input)
    }

    /// Lists 2,000 VIPs from 10.9.0.0 on node "a". In turn, they have the `Cluster` policy, a `Local` Pod here, a `Local`
    /// Pod elsewhere, and no Pod. The last argument changes one VIP that has the `Cluster` policy.
    fn unadvertised_entries(cause: &UnadvertisedCause, odd_one: Option<&Placement>) -> Vec<String> {
        let (mut plan, mut services, mut causes) = (VipPlan::default(), Vec::new(), BTreeMap::new());
        for number in 0..2_000 {
            let vip = IpAddr::from(Ipv4Addr::from_bits(0x0a09_0000 + number));
            let routed = Placement::Routed(placed(&vip.to_string(), "kube-lb0"));
            let (placement, pod_node) = match (number % 4, odd_one) {
                (0, Some(placement)) if number == 256 => (placement.clone(), Some("b")),
                (0 | 1, _) => (routed, Some("a")),
                (2, _) => (Placement::Unannounced(UnannouncedReason::EndpointElsewhere), Some("b")),
                _ => (Placement::Unannounced(UnannouncedReason::NoEndpoint), None),
            };
            if pod_node == Some("a") {
                causes.insert(vip, cause.clone());
            }
            plan.placements.insert(vip, placement);
            let service = ManagedService {
                vips: [vip].into(),
                is_traffic_local: number % 4 != 0,
                endpoint_nodes: pod_node.into_iter().map(Into::into).collect(),
                ..ManagedService::default()
            };
            services.push((ServiceKey::new("default", vip.to_string()), service));
        }

        let services = services.into_iter().collect();
        let mut entries = Vec::new();
        status_with(&network(false), false, None, &[], &[], |input| {
            entries = list_unadvertised(&StatusInput {
                members: BTreeSet::new(),
                dead_nodes: Vec::new(),
                plan: &plan,
                services: &services,
                unadvertised: &causes,
                ..*input
            });
        });
        entries.into_iter().map(|entry| entry.ip).collect()
    }

    #[test]
    fn outage_or_filter_takes_one_entry_with_any_traffic_policy() {
        let not_selected = Placement::Unannounced(UnannouncedReason::EndpointElsewhere);
        for cause in [
            UnadvertisedCause::NoSession(Arc::default()),
            UnadvertisedCause::NotExported(Arc::default()),
        ] {
            assert_eq!(unadvertised_entries(&cause, None), ["10.9.0.0-10.9.7.205"]);
            let entries = unadvertised_entries(&cause, Some(&not_selected));
            assert_eq!(entries, ["10.9.0.0-10.9.0.253", "10.9.1.1-10.9.7.205"]);
        }
    }

    #[test]
    fn vip_without_a_cause_joins_an_outage_but_not_a_filtered_range() {
        let new = Placement::Routed(placed("10.9.1.0", "kube-lb0"));
        let entries = |cause| unadvertised_entries(&cause, Some(&new));
        assert_eq!(
            entries(UnadvertisedCause::NoSession(Arc::default())),
            ["10.9.0.0-10.9.7.205"]
        );
        assert_eq!(
            entries(UnadvertisedCause::NotExported(Arc::default())),
            ["10.9.0.0-10.9.0.253", "10.9.1.1-10.9.7.205"]
        );
    }

    #[test]
    fn vip_is_listed_by_its_placement() {
        let config = config("default");
        let unowned = Placement::Unannounced;
        for (name, vip, placement, failed, expected) in [
            (
                "announced",
                "10.0.0.1",
                Placement::Local(placed("10.0.0.1", "eth0")),
                "",
                "1/0 announcing 10.0.0.1 on eth0",
            ),
            (
                "refused by the kernel",
                "10.0.0.1",
                Placement::Local(placed("10.0.0.1", "eth0")),
                "no space",
                "0/0 AnnouncementFailed: the kernel of node a refuses it on eth0: no space",
            ),
            (
                "routed",
                "10.9.0.2",
                Placement::Routed(placed("10.9.0.2", "kube-lb0")),
                "",
                "0/1",
            ),
            (
                "routed, and not advertised",
                "10.9.0.1",
                Placement::Routed(placed("10.9.0.1", "kube-lb0")),
                "",
                "0/1 unadvertised NotExported: BIRD doesn't advertise it to r: check its interface list and export \
                 filters",
            ),
            (
                "a foreign host has it",
                "10.0.0.1",
                Placement::Conflict(placed("10.0.0.1", "eth0"), [2, 0, 0, 0, 0, 1]),
                "",
                "0/0 conflict 02:00:00:00:00:01 on eth0",
            ),
            (
                "another node has it",
                "10.0.0.1",
                Placement::OtherNode("b".into()),
                "",
                "0/0",
            ),
            (
                "being probed",
                "10.0.0.1",
                Placement::PendingProbe(placed("10.0.0.1", "eth0")),
                "",
                "0/0",
            ),
            (
                "others route it",
                "10.0.0.1",
                unowned(UnannouncedReason::EndpointElsewhere),
                "",
                "0/0",
            ),
        ] {
            let failed: Vec<_> = (!failed.is_empty()).then_some((vip, failed)).into_iter().collect();
            let status = status_for(Some(&config), &[(vip, placement)], &failed);

            let mut words = vec![format!("{}/{}", status.local, status.routed)];
            for announcing in &status.announcing {
                words.extend(
                    announcing
                        .addresses
                        .iter()
                        .map(|announced| format!("announcing {} on {}", announced.ip, announcing.interface)),
                );
            }
            words.extend(
                status
                    .conflicts
                    .iter()
                    .map(|conflict| format!("conflict {} on {}", conflict.mac, conflict.interface)),
            );
            words.extend(
                status
                    .unannounced
                    .iter()
                    .map(|entry| format!("{}: {}", entry.reason, entry.message)),
            );
            words.extend(
                status
                    .unadvertised
                    .iter()
                    .map(|entry| format!("unadvertised {}: {}", entry.reason, entry.message)),
            );

            assert_eq!(words.join(" "), expected, "{name}");
        }
    }

    #[test]
    fn unannounced_vip_is_reported_by_one_member() {
        let config = config("default");
        let vips: Vec<String> = (1..=100).map(|host| format!("10.1.0.{host}")).collect();
        let placements = |reason| {
            vips.iter()
                .map(move |vip| (vip.as_str(), Placement::Unannounced(reason)))
                .collect::<Vec<_>>()
        };
        let unannounced_for = |reason| status_for(Some(&config), &placements(reason), &[]).unannounced;

        let cluster_wide = unannounced_for(UnannouncedReason::NoSubnet);
        assert!(
            (20..80).contains(&cluster_wide.len()),
            "a reports half of them, b the others: {}",
            cluster_wide.len()
        );
        for entry in &cluster_wide {
            assert_eq!(election::elect_owner(["a", "b"], ip(&entry.ip)), Some("a"));
            assert!(
                entry.message.contains("ServiceGroup segment is local"),
                "{}",
                entry.message
            );
        }

        assert_eq!(unannounced_for(UnannouncedReason::NoEndpoint).len(), cluster_wide.len());
        assert_eq!(
            unannounced_for(UnannouncedReason::NoDummy).len(),
            100,
            "each node reports its own reasons"
        );
        assert!(
            unannounced_for(UnannouncedReason::Restricted(
                RestrictionEffect::ReleaseContested,
                RestrictionReason::Isolated
            ))
            .is_empty()
        );
    }

    #[test]
    fn missing_subnet_message_names_the_fix() {
        for (subnet, is_withdrawn, expected) in [
            ("10.1.0", false, "Correct the pool"),
            ("10.1.0", true, "Correct the pool"),
            ("10.0.0", true, "Node a is excluded"),
            // These addresses are no longer in the ServiceGroup's pool.
            ("192.168.1", false, "purelb.io/re-evaluate=true"),
            ("192.168.1", true, "purelb.io/re-evaluate=true"),
        ] {
            let vips: Vec<String> = (100..120).map(|host| format!("{subnet}.{host}")).collect();
            let placement = || Placement::Unannounced(UnannouncedReason::NoSubnet);
            let placements: Vec<_> = vips.iter().map(|vip| (vip.as_str(), placement())).collect();
            let status = status_with(&network(is_withdrawn), false, None, &placements, &[], |_| ());

            let message = &status.unannounced[0].message;
            assert!(
                message.contains(expected) && message.len() < MAX_TEXT_BYTES,
                "{message}"
            );
        }
    }

    #[test]
    fn status_lists_gateways_that_a_pool_could_contain() {
        let mut kernel = kernel();
        kernel.default_routes[0].gateway = Some(ip("10.0.0.254"));
        kernel.default_routes[1].gateway = Some(ip("fe80::1"));
        let status = status_on_kernel(&kernel, false, None, &[], &[]);
        assert_eq!(json!(status)["gateways"], json!(["10.0.0.254"]));
    }

    /// An allocator treats an entry in `conflicts` as not announced, and may replace the address.
    #[test]
    fn duplicate_vip_stays_announced_and_is_not_in_conflicts() {
        let placements = ["10.0.0.1", "10.0.0.7"].map(|vip| (vip, Placement::Local(placed(vip, "eth0"))));
        let status = status_for(None, &placements, &[]);
        assert_eq!((status.announcing[0].addresses.len(), status.conflicts.len()), (2, 0));
        assert_eq!(
            json!(status)["duplicates"],
            json!([{"ip": "10.0.0.7", "mac": "02:00:00:00:00:07", "interface": "eth0"}])
        );
    }

    #[test]
    fn link_that_has_just_come_up_is_not_blamed_on_the_configuration() {
        let mut network = NodeNetwork::from(kernel());
        let held_down = |(link, subnet)| Restriction::release(Scope::Subnet(link, subnet), RestrictionReason::HoldDown);
        let subnets = network
            .kernel
            .addresses
            .iter()
            .filter_map(|it| Some((it.link, it.subnet()?)));
        let restrictions: Vec<_> = subnets.map(held_down).collect();
        network.eligibility.extend(restrictions);

        let status = status_with(&network, false, Some(&config("default")), &[], &[], |_| ());
        let problem = status.problem.unwrap();
        assert!(problem.contains("has just come up"), "{problem}");
    }

    #[test]
    fn missing_interface_problem_lists_interfaces() {
        for (local, expected) in [
            ("default", None),
            ("^eth", None),
            (
                "^bond",
                Some("localInterface \"^bond\" matches no usable interface of node a (it has eth0, eth1)."),
            ),
        ] {
            let config = config(local);
            let problem = status_for(Some(&config), &[], &[]).problem;
            match expected {
                Some(expected) => assert!(
                    problem.as_ref().is_some_and(|text| text.contains(expected)),
                    "{problem:?}"
                ),
                None => assert_eq!(problem, None, "{local}"),
            }
        }

        let default = status_for(Some(&config("default")), &[], &[]);
        let subnets = ["10.0.0.11/24", "fd00::11/64"].map(ToOwned::to_owned).to_vec();
        assert_eq!(
            default.interfaces,
            [Interface {
                name: "eth0".into(),
                subnets,
                ..Interface::default()
            }]
        );
        assert!(status_for(None, &[], &[]).interfaces.is_empty());
    }

    #[test]
    fn status_lists_api_address_for_new_and_old_readers() {
        let mut kernel = kernel();
        assert_eq!(status_on_kernel(&kernel, false, None, &[], &[]).api_address, None);

        kernel.addresses.push(KernelAddress {
            is_control_plane_vip: true,
            ..KernelAddress::new(2, ip("10.0.0.1"), 24)
        });
        let status = status_on_kernel(&kernel, false, None, &[], &[]);
        assert_eq!(
            json!(status.api_address),
            json!({"interface": "eth0", "addresses": [{"ip": "10.0.0.1", "since": "1970-01-01T00:00:00Z"}]})
        );
        assert!(status.addresses.contains(&"10.0.0.1".to_owned()));
    }

    #[test]
    fn status_lists_foreign_addresses() {
        let mut kernel = kernel();
        kernel.links.push(Link {
            index: 10,
            name: IPVS_INTERFACE.into(),
            ..Link::default()
        });

        let add = |kernel: &mut KernelSnapshot, link, text: &str, change: fn(&mut KernelAddress)| {
            let mut address = KernelAddress::new(link, ip(text), 32);
            change(&mut address);
            kernel.addresses.push(address);
        };

        // Of these, only keepalived's address is listed. The others are either VIPs already, or can never be VIPs.
        add(&mut kernel, 2, "10.0.0.100", |address| address.is_secondary = true);
        add(&mut kernel, 2, "10.0.0.200", |address| address.is_managed = true);
        add(&mut kernel, 10, "10.0.0.201", |_| {});
        add(&mut kernel, 1, "127.0.0.1", |_| {});
        add(&mut kernel, 2, "169.254.20.10", |_| {});
        add(&mut kernel, 2, "fe80::1", |_| {});
        // IPv6 privacy extensions create a new temporary address every day.
        add(&mut kernel, 2, "fd00::abcd", |address| address.is_secondary = true);

        let addresses = status_on_kernel(&kernel, false, None, &[], &[]).addresses;
        assert_eq!(addresses, ["10.0.0.11", "10.0.0.100", "172.16.0.11", "fd00::11"]);

        for host in 0..limits::HOST_ADDRESSES.max {
            add(&mut kernel, 2, &format!("fd07::{host}"), |_| {});
        }
        let status = status_on_kernel(&kernel, false, None, &[], &[]);
        assert_eq!(status.addresses.len(), limits::HOST_ADDRESSES.max);
        let problem = status.problems.last().unwrap();
        assert_eq!(problem.known_reason(), Some(ProblemReason::LimitExceeded));
        assert!(problem.message.contains("addresses on its interfaces"), "{problem:?}");
    }

    #[test]
    fn ipvs_without_strict_arp_is_reported() {
        let mut ipvs = kernel();
        ipvs.links.push(Link {
            name: IPVS_INTERFACE.into(),
            ..Link::default()
        });

        for (name, kernel, answers_arp_for_all, expected) in [
            ("IPVS without strictARP", &ipvs, true, true),
            ("IPVS with strictARP", &ipvs, false, false),
            ("another mode", &kernel(), true, false),
        ] {
            let status = status_on_kernel(kernel, answers_arp_for_all, Some(&config("default")), &[], &[]);
            let problem = status.problem.unwrap_or_default();
            assert_eq!(
                problem.contains("IPVS mode without strictARP"),
                expected,
                "{name}: {problem}"
            );
        }
    }

    #[test]
    fn status_joins_all_node_problems() {
        let problem_text = |length: usize| {
            let problems = [
                ProblemReason::ClosedPort.with_message("x".repeat(length)),
                ProblemReason::KubeProxy.with_message("no rules"),
            ];
            let mut text = None;
            status_with(&network(false), false, None, &[], &[], |input| {
                let input = StatusInput {
                    members: BTreeSet::new(),
                    dead_nodes: Vec::new(),
                    problems: &problems,
                    ..*input
                };
                text = build_status(&input).problem;
            });
            text.unwrap()
        };

        let problem = problem_text(3);
        assert!(
            crds::lbnode::split_problems(&problem).eq(["no rules", "xxx"]),
            "{problem}"
        );
        assert_eq!(problem_text(2000).len(), crds::lbnode::MAX_PROBLEM_BYTES);
    }

    #[test]
    fn history_keeps_times_and_latest_moves() {
        let mut history = AnnouncementHistory::default();
        let timestamp = |seconds| Timestamp::from_second(seconds).unwrap();
        let both = BTreeSet::from([ip("10.0.0.1"), ip("10.0.0.2")]);
        history.set_announced(timestamp(1), &both);
        history.set_announced(timestamp(2), &BTreeSet::from([ip("10.0.0.1")]));
        history.set_announced(timestamp(3), &both);

        assert_eq!(
            (history.since[&ip("10.0.0.1")], history.since[&ip("10.0.0.2")]),
            (timestamp(1), timestamp(3))
        );

        for host in 0..=250 {
            history.record_move(
                timestamp(host),
                IpAddr::from([10, 0, 0, u8::try_from(host).unwrap()]),
                "b",
                "silent",
                None,
            );
        }
        assert_eq!(
            (history.moves.len(), history.moves[0].ip.as_str()),
            (MAX_HISTORY_ENTRIES, "10.0.0.250")
        );
    }

    #[test]
    fn status_texts_and_lists_are_bounded() {
        let config = config("default");
        let long = "ü".repeat(MAX_TEXT_BYTES);
        let status = status_for(
            Some(&config),
            &[("10.0.0.1", Placement::Local(placed("10.0.0.1", "eth0")))],
            &[("10.0.0.1", &long)],
        );
        assert!(status.unannounced[0].message.len() <= MAX_TEXT_BYTES);

        let vips: Vec<String> = (0..MAX_VIPS + 10)
            .map(|index| format!("10.2.{}.{}", index / 250, index % 250))
            .collect();
        let placements: Vec<_> = vips
            .iter()
            .map(|vip| (vip.as_str(), Placement::Local(placed(vip, "eth0"))))
            .collect();
        let many = status_for(Some(&config), &placements, &[]);
        assert_eq!(usize::try_from(many.local).unwrap(), MAX_VIPS + 10);
        assert_eq!(many.announcing[0].addresses.len(), MAX_VIPS);
    }
}
