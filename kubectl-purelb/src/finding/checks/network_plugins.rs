//! Findings about network plugins that mistake a VIP for their node's IP.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::lbnodeagent::DUMMY_INTERFACE;
use crds::servicegroup::Group;
use crds::{Announce, Family, Pool};
use decisions::allocation::cluster_addresses::from_node;
use decisions::placement::node_identity::{IdentityProgram, annotated_identities};
use kube::ResourceExt;

use crate::cluster::network_plugins::{CalicoDetection, is_public_for_cilium};
use crate::cluster::subject::Subject;
use crate::finding::codes::{PLB221, PLB222};
use crate::finding::model::Finding;
use crate::view::{AgentView, ClusterView};

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = check_taken_addresses(view);
    let detections = view.cluster.network_plugins.calico.iter();
    findings.extend(detections.filter_map(|detection| check_calico_detection(view, detection)));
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

    let candidate = match routed_interface.filter(|_| may_have_addresses(view, family, Announce::Remote)) {
        Some(interface) => format!("a routed address on {interface}"),
        None if detection.considers_local_addresses() && may_have_addresses(view, family, Announce::Local) => {
            "a local address of a Service".to_owned()
        }
        None => return None,
    };

    let effect = if exposed.is_empty() {
        "The agents therefore don't announce such addresses on Calico's interface"
    } else {
        "That breaks the Pod network"
    };
    let message = format!(
        "Calico detects each node's {family} address by the method {}, and can choose {candidate}. {effect}. {}",
        detection.method,
        IdentityProgram::Calico.advice(family)
    );
    Some(PLB221.finding(Subject::object("DaemonSet", &detection.daemonset), message))
}

fn check_cilium_masquerade(view: &ClusterView<'_>, family: Family, config: &str) -> Option<Finding> {
    let candidate = match family {
        Family::V4 => format!("prefers a public address of ServiceGroup {}", public_local_group(view)?),
        Family::V6 if may_have_addresses(view, family, Announce::Local) => {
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
