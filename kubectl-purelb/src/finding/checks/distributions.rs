//! Findings about Kubernetes distributions whose defaults conflict with the installation or with a pool.
//!
//! The Nodes reveal the distribution, but not its settings. The plugin therefore can't tell whether a default has been
//! changed, and reports these findings as a precaution.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::servicegroup::Group;
use crds::{Announce, Pool};
use decisions::placement::hiding::{
    HidingReason, MICROK8S_LABEL, has_control_plane_label, is_talos_image, k3s_node_ip_interface,
};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;

use crate::cluster::subject::Subject;
use crate::finding::codes::{PLB226, PLB227};
use crate::finding::model::Finding;
use crate::view::{AgentView, ClusterView};

const TALOS_ADDRESS_ADVICE: &str = "Talos can give a visible VIP to the kubelet or etcd, and restarts etcd when a VIP in \
    etcd's subnets moves. Before you create a Service, exclude the pool (!CIDR) in the KubeNodeConfig's \
    nodeIP.validSubnets and the EtcdMemberConfig's advertisedSubnets and listenSubnets, one node at a time";
const TALOS_FIREWALL_ADVICE: &str = "if the ingress firewall blocks by default, it also blocks the VIPs that aren't \
    hidden. Add a NetworkRuleConfig for their ports, and for TCP 7934 and UDP 7934-7935 between the nodes";
const TALOS_HIDING_ADVICE: &str = "Talos's ingress firewall doesn't cover hidden VIPs, and a NetworkLinkIngressConfig \
    drops them. If a NetworkRuleConfig limits who may reach a Service, set loadBalancerSourceRanges on that Service. If \
    you use NetworkLinkIngressConfig, list the pools and the node's own addresses in its destinationAddresses";
const TALOS_ROLLOUT_ADVICE: &str = "If etcd has advertisedSubnets or listenSubnets, the rollout can restart it on \
    several nodes at once. To prevent that, first exclude the pools (!CIDR) there, on one control-plane node at a time";
const MICROK8S_ADVICE: &str = "a single node restarts all containers whenever a VIP that isn't hidden comes or goes. \
    Prevent that on the node: sudo touch /var/snap/microk8s/current/var/lock/no-cert-reissue";
const POD_SECURITY_ADVICE: &str = "Pod Security can reject the agents. Give their namespace the label \
    pod-security.kubernetes.io/enforce=privileged";
const SELINUX_ADVICE: &str = "with SELinux, the chart's BIRD or FRR needs securityContext.seLinuxOptions.type=spc_t in \
    its values, and in those of lbnodeagent";
const SERVICELB_ADVICE: &str = "start all servers with --disable=servicelb. Existing Services, such as Traefik's, keep \
    the nodes' addresses until you run kubectl purelb move NAMESPACE/NAME";
const OPENSHIFT_ADVICE: &str = "the default SCC admits none of the Pods. Give the lbnodeagent ServiceAccount the SCC \
    privileged, and set runAsUser and runAsGroup in allocator.securityContext to null";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Distribution {
    K3s,
    Rke2,
    Talos,
    MicroK8s,
    OpenShift,
}

impl Distribution {
    fn from_node(node: &Node) -> Option<Self> {
        let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
        let has_build = |build: &str| info.is_some_and(|info| info.kubelet_version.contains(build));
        let signs = [
            (Self::K3s, has_build("+k3s")),
            (Self::Rke2, has_build("+rke2")),
            (Self::Talos, info.is_some_and(|info| is_talos_image(&info.os_image))),
            (Self::MicroK8s, node.labels().contains_key(MICROK8S_LABEL)),
            (Self::OpenShift, node.labels().contains_key("node.openshift.io/os_id")),
        ];
        signs
            .into_iter()
            .find_map(|(distribution, is_found)| is_found.then_some(distribution))
    }
}

fn detect_distributions(view: &ClusterView<'_>) -> BTreeSet<Distribution> {
    view.cluster.nodes.iter().filter_map(Distribution::from_node).collect()
}

/// Reports the distribution settings that are needed to install Bellwether.
pub(crate) fn check_prerequisites(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    detect_distributions(view)
        .into_iter()
        .flat_map(|distribution| match distribution {
            Distribution::K3s => vec![
                PLB227.finding(Subject::Software("k3s"), SERVICELB_ADVICE),
                PLB227.finding(Subject::Software("k3s"), SELINUX_ADVICE),
            ],
            Distribution::Rke2 => vec![
                PLB227.finding(Subject::Software("RKE2"), POD_SECURITY_ADVICE),
                PLB227.finding(Subject::Software("RKE2"), SELINUX_ADVICE),
            ],
            Distribution::Talos => {
                let mut findings = vec![PLB227.finding(Subject::Software("Talos"), POD_SECURITY_ADVICE)];
                let may_hide = view.agents.values().any(|agent| agent.hidden_setting() != Some(false));
                if may_hide && view.is_new_installation() {
                    let message = format!(
                        "the agents hide IPv4 VIPs on control-plane nodes, with KubeSpan, and below the node IP. \
                         {TALOS_HIDING_ADVICE}"
                    );
                    findings.push(PLB226.finding(Subject::Software("Talos"), message));
                }
                findings
            }
            Distribution::OpenShift => vec![PLB226.finding(Subject::Software("OpenShift"), OPENSHIFT_ADVICE)],
            Distribution::MicroK8s => Vec::new(),
        })
}

/// Reports the VIPs that an upgrade hides. Up to 0.13.0, the agents hid only those below the node IP. The API doesn't
/// show whether a node has `KubeSpan`, so workers get only a note.
pub(super) fn check_talos_upgrade(view: &ClusterView<'_>) -> Option<Finding> {
    let has_visible_vips = |agent: &&AgentView<'_>| {
        let hiding = agent.status.and_then(|status| status.hiding.as_ref());
        let hides_low_vips = hiding.is_some_and(|hiding| hiding.reason.parse() == Ok(HidingReason::Talos));
        hides_low_vips && agent.node.is_some_and(|node| may_have_vips_above(view, node))
    };
    let agents = view.active_agents().map(|(_, agent)| agent).filter(has_visible_vips);
    let nodes: Vec<&Node> = agents.filter_map(|agent| agent.node).collect();

    let subject = Subject::Software("Talos");
    if nodes.iter().any(|node| has_control_plane_label(node.labels())) {
        let message = format!(
            "the upgrade hides all local IPv4 VIPs on control-plane nodes and with KubeSpan. {TALOS_HIDING_ADVICE}. \
             {TALOS_ROLLOUT_ADVICE}"
        );
        return Some(PLB226.finding(subject, message));
    }
    let message = format!("if you use KubeSpan, the upgrade hides all local IPv4 VIPs. {TALOS_HIDING_ADVICE}");
    (!nodes.is_empty()).then(|| PLB227.finding(subject, message))
}

/// Whether Services can get local IPv4 VIPs above a node's IP.
fn may_have_vips_above(view: &ClusterView<'_>, node: &Node) -> bool {
    let is_above = |ip: IpAddr| ip.is_ipv4() && internal_ips(node).any(|own| own < ip);
    let mut external = view.valid_groups().filter(|(_, group)| group.is_external());
    external.any(|(_, group)| group.announce != Announce::Remote)
        || pools(view).any(|(_, group, pool)| is_local(view, group, pool) && is_above(pool.range.last()))
}

/// Reports the distribution settings that are needed for VIPs to work.
pub(crate) fn collect_findings(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    detect_distributions(view)
        .into_iter()
        .flat_map(|distribution| match distribution {
            Distribution::Talos => check_talos(view),
            // Only a single-node MicroK8s cluster is affected. It restarts its containers whenever the node's addresses
            // change, and stops doing so once a second node joins.
            Distribution::MicroK8s if view.cluster.nodes.len() == 1 => check_microk8s(view),
            Distribution::OpenShift => check_ovn_gateways(view),
            Distribution::K3s => Vec::from_iter(check_k3s_interfaces(view)),
            Distribution::Rke2 | Distribution::MicroK8s => Vec::new(),
        })
}

/// Whether the agents hide the local IPv4 VIPs that would harm a distribution, or will once they are installed.
fn hides_vips(view: &ClusterView<'_>) -> bool {
    let has_obstacle = |agent: &AgentView<'_>| {
        let hiding = agent.status.and_then(|status| status.hiding.as_ref());
        hiding.is_some_and(|hiding| hiding.obstacle.is_some())
    };
    let proxy = view.cluster.kube_proxy.as_ref();
    let needs_strict_arp = proxy.is_some_and(|proxy| proxy.mode == "ipvs");
    !needs_strict_arp && !is_hiding_off(view) && !view.agents.values().any(has_obstacle)
}

fn is_hiding_off(view: &ClusterView<'_>) -> bool {
    view.agents.values().any(|agent| agent.hidden_setting() == Some(false))
}

/// Whether a pool's VIPs are announced on layer 2. The nodes' subnets are unknown until the agents report them.
fn is_local(view: &ClusterView<'_>, group: &Group, pool: &Pool) -> bool {
    let mut node_ips = view.cluster.nodes.iter().flat_map(internal_ips);
    group.announce == Announce::Local || view.is_pool_on_link(pool) || node_ips.any(|ip| pool.subnet.contains(&ip))
}

/// Finds the nodes on which k3s couldn't restart, because it takes the node IP from an interface with visible VIPs.
fn check_k3s_interfaces(view: &ClusterView<'_>) -> Option<Finding> {
    if hides_vips(view) {
        return None;
    }

    // Without `--node-ip`, the InternalIP is the interface's address.
    let is_beside = |node: &Node, pool: &Pool| internal_ips(node).any(|ip| ip.is_ipv4() && pool.subnet.contains(&ip));
    let is_affected = |node: &&Node| {
        k3s_node_ip_interface(node.annotations()).is_some() && pools(view).any(|(.., pool)| is_beside(node, pool))
    };
    let nodes = view.cluster.nodes.iter().filter(is_affected);
    let names: BTreeSet<&str> = nodes.filter_map(|node| node.metadata.name.as_deref()).collect();

    let message = "k3s can't restart while its --flannel-iface has a visible IPv4 VIP, and the agents can't hide the \
                   VIPs. Also start k3s with --node-ip";
    (!names.is_empty()).then(|| PLB226.finding(Subject::nodes(names), message))
}

fn check_microk8s(view: &ClusterView<'_>) -> Vec<Finding> {
    let is_hidden = |(_, group, pool)| is_local(view, group, pool) && pool.range.first().is_ipv4();
    if hides_vips(view) && pools(view).all(is_hidden) {
        return Vec::new();
    }

    // Once such a VIP is in use, the user has either followed the advice or noticed the restarts.
    let vips = view.services_by_address();
    let mut visible = pools(view).filter(|entry| !hides_vips(view) || !is_hidden(*entry));
    let is_in_use = visible.any(|(.., pool)| vips.keys().any(|ip| pool.range.contains(*ip)));
    let code = if is_in_use { PLB227 } else { PLB226 };
    vec![code.finding(Subject::Software("MicroK8s"), MICROK8S_ADVICE)]
}

fn check_talos(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = vec![PLB227.finding(Subject::Software("Talos"), TALOS_FIREWALL_ADVICE)];
    let vips = view.services_by_address();
    let hides_local = hides_vips(view);
    if !hides_local && vips.is_empty() && pools(view).next().is_none() {
        findings.push(PLB226.finding(Subject::Software("Talos"), TALOS_ADDRESS_ADVICE));
    }

    let node_ips: Vec<IpAddr> = view
        .cluster
        .nodes
        .iter()
        .filter(|node| Distribution::from_node(node) == Some(Distribution::Talos))
        .flat_map(internal_ips)
        .collect();
    let is_below_node = |ip: IpAddr| node_ips.iter().any(|own| own.is_ipv4() == ip.is_ipv4() && ip < *own);
    let is_hidden = |group: &Group, pool: &Pool| match pool.range.first() {
        IpAddr::V6(_) => false,
        IpAddr::V4(_) if is_local(view, group, pool) => hides_local,
        IpAddr::V4(_) => pool.routed_prefix() == 32 && !is_hiding_off(view),
    };

    for (name, group, pool) in pools(view).filter(|(_, group, pool)| !is_hidden(group, pool)) {
        // Warn only while no VIP below a node's address is in use. Once there is one, the agents report whether Talos
        // has really taken it as the node IP.
        let range = pool.range;
        if is_below_node(range.first()) && !vips.keys().any(|ip| range.contains(*ip) && is_below_node(*ip)) {
            let message = format!("{range} begins below a node's address, and can't be hidden. {TALOS_ADDRESS_ADVICE}");
            findings.push(PLB226.finding(group_subject(name), message));
        } else if range.first().is_ipv6() || is_local(view, group, pool) {
            // The API shows neither etcd's subnets nor the sort order `v2`, which puts any /128 before the node IP.
            let message = format!("{range} can't be hidden. {TALOS_ADDRESS_ADVICE}");
            findings.push(PLB227.finding(group_subject(name), message));
        }
    }
    findings
}

fn check_ovn_gateways(view: &ClusterView<'_>) -> Vec<Finding> {
    let has_ovn = view
        .cluster
        .nodes
        .iter()
        .any(|node| node.annotations().contains_key("k8s.ovn.org/node-subnets"));
    let message =
        "gateway needs kube-proxy, which OVN replaces. Remove the field, and route return traffic on the nodes";

    let with_gateway = pools(view).filter(|(.., pool)| has_ovn && pool.gateway.is_some());
    with_gateway
        .map(|(group, ..)| PLB226.finding(group_subject(group), message))
        .collect()
}

pub(super) fn group_subject(name: &str) -> Subject {
    Subject::Group {
        namespace: None,
        name: name.to_owned(),
    }
}

/// All pools, each with its group and the name of that group.
pub(super) fn pools<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = (&'a str, &'a Group, &'a Pool)> {
    view.valid_groups()
        .flat_map(|(name, group)| group.pools().iter().map(move |pool| (name, group, pool)))
}

pub(crate) fn internal_ips(node: &Node) -> impl Iterator<Item = IpAddr> {
    let internal = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten())
        .filter(|address| address.type_ == "InternalIP");
    internal.filter_map(|address| address.address.parse().ok())
}
