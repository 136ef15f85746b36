//! Findings about network plugins that mistake a VIP for their node's IP.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::lbnodeagent::DUMMY_INTERFACE;
use crds::problem::{NodeProblem, ProblemReason};
use crds::servicegroup::Group;
use crds::{AddressRange, Announce, Family, Pool};
use decisions::allocation::cluster_addresses::from_node;
use decisions::placement::hiding::HidingObstacle;
use decisions::placement::node_identity::{IdentityProgram, annotated_identities};
use ipnet::IpNet;
use kube::ResourceExt;

use super::distributions::internal_ips;
use crate::cluster::network_plugins::{CalicoDetection, is_public_for_cilium};
use crate::cluster::subject::Subject;
use crate::finding::codes::{PLB221, PLB222};
use crate::finding::model::Finding;
use crate::view::{AgentView, ClusterView};

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = check_taken_addresses(view);
    let detections = view.cluster.network_plugins.calico.iter();
    findings.extend(detections.flat_map(|detection| {
        let checks = [check_calico_detection, check_calico_cidrs, check_calico_links];
        checks.into_iter().filter_map(move |check| check(view, detection))
    }));
    let masqueraded = view.cluster.network_plugins.cilium_masquerade.iter();
    findings.extend(masqueraded.filter_map(|(family, config)| check_cilium_masquerade(view, *family, config)));
    findings
}

fn check_taken_addresses(view: &ClusterView<'_>) -> Vec<Finding> {
    let services = view.services_by_address();
    let mut findings = Vec::new();
    for node in &view.cluster.nodes {
        for (program, ip) in annotated_identities(node.annotations()) {
            let Some((service, _)) = services.get(&ip).and_then(|users| users.first()) else {
                continue;
            };
            let message = format!(
                "{} uses {ip}, the address of Service {service}, as this node's own. Pods on other nodes cannot reach \
                 this node. {}",
                program.name(),
                program.advice(Family::of(ip))
            );
            findings.push(PLB222.finding(Subject::node(&node.name_any()), message));
        }
    }
    findings
}

fn check_calico_detection(view: &ClusterView<'_>, detection: &CalicoDetection) -> Option<Finding> {
    let family = detection.family;
    // Skip the default dummy interface if Calico uses its default autodetection method, `first-found`. In that case,
    // the agents put routed VIPs where Calico doesn't look for the node's IP.
    let mut exposed = dummy_interfaces(view);
    exposed.retain(|name| *name != DUMMY_INTERFACE || !detection.is_first_found());
    let routed_interface = exposed.iter().find(|name| detection.considers_interface(name));

    let has_local_vips = detection.considers_local_addresses() && may_have_addresses(view, family, Announce::Local);
    let is_hiding_off = view.agents.values().any(|agent| agent.hidden_setting() == Some(false));
    let (candidate, effect) = match routed_interface.filter(|_| may_have_addresses(view, family, Announce::Remote)) {
        Some(interface) => (
            format!("a routed address on {interface}"),
            "That breaks the Pod network",
        ),
        None if has_local_vips && !detection.is_first_found() => {
            ("a local address of a Service".to_owned(), "That breaks the Pod network")
        }
        None if has_local_vips && is_hiding_off => (
            "a local address of a Service".to_owned(),
            "With hidden: false, the agents therefore don't announce such addresses on Calico's interface",
        ),
        None => return None,
    };

    let message = format!(
        "Calico detects each node's {family} address by the method {}, and can choose {candidate}. {effect}. {}",
        detection.method,
        IdentityProgram::Calico.advice(family)
    );
    Some(PLB221.finding(Subject::object("DaemonSet", &detection.daemonset), message))
}

/// Finds a pool from which the method `cidr=` would adopt a VIP. It takes the first matching address, starting with the
/// newest interface. Only a local IPv4 VIP that follows a matching node IP in its subnet is safe.
fn check_calico_cidrs(view: &ClusterView<'_>, detection: &CalicoDetection) -> Option<Finding> {
    let is_matched = |range: AddressRange| detection.cidrs().any(|cidr| range.overlaps(&cidr.into()));
    let is_own_matched = |own: IpNet| is_matched(IpNet::from(own.addr()).into());
    let reported = view.agents.values().flat_map(AgentView::numbered_subnets);
    let shielded: BTreeSet<IpNet> = reported
        .filter(|(_, own)| is_own_matched(*own))
        .map(|(_, own)| own.trunc())
        .collect();

    // Until agents report their subnets, assume that a pool is next to the node IPs unless its group says otherwise.
    let has_reports = view.active_agents().next().is_some();
    let follows_node_ip = |group: &Group, pool: &Pool| {
        if has_reports {
            return shielded.iter().any(|subnet| pool.range.is_inside(*subnet));
        }
        let mut node_ips = view.cluster.nodes.iter().flat_map(internal_ips);
        node_ips.any(|ip| pool.subnet.contains(&ip)) || (group.announce == Announce::Local && group.interface.is_none())
    };
    let is_exposed = |group: &Group, pool: &Pool| {
        let is_covered = pool.range.family() == detection.family && is_matched(pool.range);
        is_covered && (detection.family == Family::V6 || !follows_node_ip(group, pool))
    };

    let (name, pool) = view.valid_groups().find_map(|(name, group)| {
        let pool = group.pools().iter().find(|pool| is_exposed(group, pool))?;
        Some((name, pool))
    })?;
    let message = format!(
        "Calico detects each node's {} address by the method {}, and can choose a VIP from the pool {} of ServiceGroup \
         {name}. That breaks the Pod network. {}",
        detection.family,
        detection.method,
        pool.text,
        IdentityProgram::Calico.advice(detection.family)
    );
    Some(PLB221.finding(Subject::object("DaemonSet", &detection.daemonset), message))
}

/// Finds a subnet that a node leaves unused, because `first-found` would adopt its VIPs and they can't be hidden.
fn check_calico_links(view: &ClusterView<'_>, detection: &CalicoDetection) -> Option<Finding> {
    if !detection.is_first_found() {
        return None;
    }
    let has_adoption = |agent: &AgentView<'_>| {
        let mut reasons = agent
            .status
            .iter()
            .flat_map(|it| &it.problems)
            .map(NodeProblem::known_reason);
        reasons.any(|reason| matches!(reason, Some(ProblemReason::Calico | ProblemReason::NodeAddress)))
    };
    let mut agents = view.active_agents().filter(|(_, agent)| !has_adoption(agent));
    let family = detection.family;
    let (agent, subnet) = agents.find_map(|(_, agent)| {
        let subnet = agent
            .withheld_subnets()
            .find(|subnet| Family::of(subnet.addr()) == family)?;
        Some((agent, subnet))
    })?;

    let obstacle = agent
        .status
        .and_then(|status| status.hiding.as_ref()?.obstacle.as_ref()?.parse().ok());
    let cause = obstacle.map(|obstacle: HidingObstacle| format!(" ({})", obstacle.description()));
    let message = format!(
        "Calico detects each node's {family} address by the method first-found, and would choose a VIP in {subnet}, whose \
         interface has no node IP. The agents can't hide these VIPs{}, so they don't announce them. {}",
        cause.unwrap_or_default(),
        IdentityProgram::Calico.advice(family)
    );
    Some(PLB221.finding(Subject::object("DaemonSet", &detection.daemonset), message))
}

fn check_cilium_masquerade(view: &ClusterView<'_>, family: Family, config: &str) -> Option<Finding> {
    let candidate = match family {
        Family::V4 => format!("prefers a public address of ServiceGroup {}", public_local_group(view)?),
        Family::V6 if may_have_addresses(view, family, Announce::Local) && !are_ipv6_pools_beside_node_ips(view) => {
            "can choose a local address of a Service".to_owned()
        }
        Family::V6 => return None,
    };
    let message = format!(
        "Cilium masquerades {family} with eBPF, and {candidate} as the source of Pods' own connections. These break \
         when the address moves. Set bpf.masquerade=false or enable{family}Masquerade=false in Cilium's chart"
    );
    Some(PLB221.finding(Subject::object("ConfigMap", config), message))
}

/// Whether each local IPv6 pool is in the subnet of an InternalIP, which Cilium then prefers to the VIPs.
fn are_ipv6_pools_beside_node_ips(view: &ClusterView<'_>) -> bool {
    let node_ips: Vec<IpAddr> = view.cluster.nodes.iter().flat_map(internal_ips).collect();
    let is_beside = |pool: &Pool| node_ips.iter().any(|ip| pool.subnet.contains(ip));
    let is_safe = |group: &Group| {
        let mut pools = group.pools().iter().filter(|pool| pool.range.family() == Family::V6);
        !group_has_addresses(view, group, Family::V6, Announce::Local) || !group.is_external() && pools.all(is_beside)
    };
    view.valid_groups().next().is_some() && view.valid_groups().all(|(_, group)| is_safe(group))
}

/// Finds a `local` group whose VIPs Cilium may choose as a node's IP. That requires public IPv4 VIPs in a subnet in
/// which no node has an address, because Cilium would prefer a node's own address in that subnet.
fn public_local_group<'a>(view: &'a ClusterView<'_>) -> Option<&'a str> {
    let listed = view.cluster.nodes.iter().flat_map(|node| from_node(node).addresses);
    let reported = view.agents.values().flat_map(AgentView::numbered_subnets);
    let node_ips: Vec<IpAddr> = listed.chain(reported.map(|(_, net)| net.addr())).collect();

    let is_preferred = |pool: &Pool| {
        matches!(pool.range.first(), IpAddr::V4(ip) if is_public_for_cilium(ip))
            && !node_ips.iter().any(|ip| pool.subnet.contains(ip))
    };
    let mut local = view
        .valid_groups()
        .filter(|(_, group)| group.announce == Announce::Local);
    Some(local.find(|(_, group)| group.pools().iter().any(is_preferred))?.0)
}

/// Returns the names of the interfaces on which the nodes hold routed addresses.
fn dummy_interfaces<'a>(view: &'a ClusterView<'_>) -> BTreeSet<&'a str> {
    let configs = view.agents.values().map(|agent| agent.config);
    configs
        .map(|config| Some(config?.spec.local.as_ref()?.dummy_interface()))
        .map(|name| name.unwrap_or(DUMMY_INTERFACE))
        .collect()
}

/// Whether Services can get addresses of this family and kind (local or routed). If there is no group yet, every kind
/// is assumed to be possible.
fn may_have_addresses(view: &ClusterView<'_>, family: Family, kind: Announce) -> bool {
    let mut groups = view.valid_groups().peekable();
    groups.peek().is_none() || groups.any(|(_, group)| group_has_addresses(view, group, family, kind))
}

fn group_has_addresses(view: &ClusterView<'_>, group: &Group, family: Family, kind: Announce) -> bool {
    let may_be_of_kind = group.announce == kind || group.announce == Announce::Auto;
    if group.is_external() {
        return may_be_of_kind;
    }

    let mut kinds = group
        .pools()
        .iter()
        .filter(|pool| pool.range.family() == family)
        .map(|pool| match group.announce {
            Announce::Auto if view.is_pool_on_link(pool) => Announce::Local,
            Announce::Auto => Announce::Remote,
            fixed => fixed,
        });
    kinds.any(|pool_kind| pool_kind == kind)
}
