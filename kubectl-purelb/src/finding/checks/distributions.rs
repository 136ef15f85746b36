//! Findings about Kubernetes distributions whose defaults conflict with the installation or with a pool.
//!
//! The Nodes reveal the distribution, but not its settings. The plugin therefore can't tell whether a default has been
//! changed, and reports these findings as a precaution.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Pool;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;

use crate::cluster::subject::Subject;
use crate::finding::codes::{PLB226, PLB227};
use crate::finding::model::Finding;
use crate::view::ClusterView;

const TALOS_ADDRESS_ADVICE: &str = "Talos gives the kubelet and etcd the lowest address of a node, even if it is a \
    VIP. Before you create a Service, exclude each pool (!CIDR) in nodeIP.validSubnets and etcd.advertisedSubnets";
const TALOS_FIREWALL_ADVICE: &str = "if the ingress firewall blocks by default, it also blocks Services. Add a \
    NetworkRuleConfig for their ports, and for TCP 7934 and UDP 7934-7935 between the nodes";
const MICROK8S_ADVICE: &str = "a single node restarts all containers whenever an address comes or goes. Prevent that \
    on the node: sudo touch /var/snap/microk8s/current/var/lock/no-cert-reissue";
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
            (Self::Talos, info.is_some_and(|info| info.os_image.starts_with("Talos"))),
            (Self::MicroK8s, node.labels().contains_key("microk8s.io/cluster")),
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
            Distribution::Talos => vec![PLB227.finding(Subject::Software("Talos"), POD_SECURITY_ADVICE)],
            Distribution::OpenShift => vec![PLB226.finding(Subject::Software("OpenShift"), OPENSHIFT_ADVICE)],
            Distribution::MicroK8s => Vec::new(),
        })
}

/// Reports the distribution settings that are needed for VIPs to work.
pub(crate) fn collect_findings(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    detect_distributions(view)
        .into_iter()
        .flat_map(|distribution| match distribution {
            Distribution::Talos => check_talos(view),
            // Only a single-node MicroK8s cluster is affected. It restarts its containers whenever the node's addresses
            // change, and stops doing so once a second node joins.
            Distribution::MicroK8s if view.cluster.nodes.len() == 1 => {
                let code = if view.services_by_address().is_empty() {
                    PLB226
                } else {
                    PLB227
                };
                vec![code.finding(Subject::Software("MicroK8s"), MICROK8S_ADVICE)]
            }
            Distribution::OpenShift => check_ovn_gateways(view),
            Distribution::K3s | Distribution::Rke2 | Distribution::MicroK8s => Vec::new(),
        })
}

fn check_talos(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = vec![PLB227.finding(Subject::Software("Talos"), TALOS_FIREWALL_ADVICE)];
    let vips = view.services_by_address();
    if vips.is_empty() && pools(view).next().is_none() {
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

    for (group, pool) in pools(view).filter(|(_, pool)| is_below_node(pool.range.first())) {
        // Warn only while no VIP below a node's address is in use. Once there is one, the agents report whether Talos
        // has really taken it as the node IP.
        if !vips.keys().any(|ip| pool.range.contains(*ip) && is_below_node(*ip)) {
            let message = format!("{} begins below a node's address. {TALOS_ADDRESS_ADVICE}", pool.range);
            findings.push(PLB226.finding(group_subject(group), message));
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

    let with_gateway = pools(view).filter(|(_, pool)| has_ovn && pool.gateway.is_some());
    with_gateway
        .map(|(group, _)| PLB226.finding(group_subject(group), message))
        .collect()
}

fn group_subject(name: &str) -> Subject {
    Subject::Group {
        namespace: None,
        name: name.to_owned(),
    }
}

/// All pools, each with the name of its group.
fn pools<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = (&'a str, &'a Pool)> {
    view.valid_groups()
        .flat_map(|(name, group)| group.pools().iter().map(move |pool| (name, pool)))
}

pub(crate) fn internal_ips(node: &Node) -> impl Iterator<Item = IpAddr> {
    let internal = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten())
        .filter(|address| address.type_ == "InternalIP");
    internal.filter_map(|address| address.address.parse().ok())
}
