//! Steps in an undisturbed cluster: Services respond on their ports, and on no others.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use e2e::{CniPlugin, HttpSession, Lab, join_manifests, wait_until, workspace_binary};
use futures::future::try_join_all;
use serde_json::json;

use super::site::{BGP_NODES, CniSite, NODE_PORT, OWNER, SERVICES, wait_for_attached_pods};
use crate::dsr::site::DsrFixture;
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, SHORT_TIMEOUT, ServiceClient, TrafficCounters, routed_dual_stack_group,
    wait_for_first_ingress, wait_for_http, wait_for_next_hops,
};
use crate::ports::wait_for_open_ports;
use crate::vlan::site as vlan;
use crate::walkthrough::manifest_path;

const SSH_PORT: u16 = 22;
const CILIUM_HEALTH_PORT: u16 = 4240;
const AGENT_METRICS_PORT: u16 = 7472;
const KUBE_PROXY_HEALTH_PORT: u16 = 10256;

const DEMO_NAMESPACE: &str = "nginx-quic";
const DEMO_PODS: usize = 4;
const DEMO_MANIFESTS: [&str; 6] = [
    "backends.yaml",
    "layer2-ippool.yaml",
    "bgp-ippool.yaml",
    "pinned-service.yaml",
    "local-services.yaml",
    "routed-services.yaml",
];
const DEMO_LOCAL_SERVICES: [&str; 4] = [
    "nginx-lb-service",
    "nginx-lb2-service",
    "nginx-lb3-service",
    "nginx-lb4-service",
];
const DEMO_ROUTED_SERVICES: [&str; 2] = ["nginx-lb5-service", "nginx-lb6-service"];

pub(super) async fn check_new_connections(site: &mut CniSite<'_>) -> Result<()> {
    site.report.add_row("Forwarding", site.forwarding_state());

    let bursts = SERVICES
        .iter()
        .map(|service| site.fixture.open_burst(service.server()?))
        .collect::<Result<Vec<_>>>()?;
    site.report
        .add_service_row("New connections, local address", bursts.iter().map(Vec::len));
    site.report
        .add_service_row("Nodes that serve", bursts.iter().map(|burst| count_nodes(burst)));

    create_routed_services(site.lab).await?;
    let mut counts = Vec::new();
    for service in &SERVICES {
        counts.push(wait_for_burst(site.lab, "outside", service.routed_ip).await?);
    }
    site.report.add_service_row("New connections, routed address", counts);
    Ok(())
}

pub(super) async fn check_traffic_counters(site: &mut CniSite<'_>) -> Result<()> {
    let counters = TrafficCounters::of_all_nodes(site.lab);
    if site.has_kube_proxy {
        try_join_all(
            SERVICES
                .iter()
                .map(|service| counters.check_connections(service.name, "client", service.ip)),
        )
        .await?;
        site.report.add_row("Traffic counters", "match the client");
    } else {
        counters.wait_for_unavailable("kube-proxy wasn't found").await?;
        site.report.add_row("Traffic counters", "not available");
    }
    Ok(())
}

/// Waits until all connections of a burst to a new Service open, and returns their number. The proxies of the nodes
/// learn a Service at different times.
async fn wait_for_burst(lab: &Lab, client_ns: &str, ip: &str) -> Result<usize> {
    wait_for_http(lab, client_ns, ip, LONG_TIMEOUT).await?;
    let clients = DsrFixture { lab, client_ns };
    wait_until(&format!("a burst to {ip} opens"), SHORT_TIMEOUT, async || {
        Ok(clients.open_burst(SocketAddr::new(ip.parse()?, 80))?.len())
    })
    .await
}

fn count_nodes(sessions: &[HttpSession]) -> usize {
    let nodes: BTreeSet<&str> = sessions.iter().map(|session| session.node.as_str()).collect();
    nodes.len()
}

/// Creates the Services of the group `routed`, and gives the router static routes to the owner.
async fn create_routed_services(lab: &Lab) -> Result<()> {
    lab.apply(&routed_dual_stack_group()).await?;
    let (services, owner) = (ServiceClient::new(lab, "default", LONG_TIMEOUT), lab.node(OWNER)?);

    for service in &SERVICES {
        let (family, gateway) = match service.routed_ip.parse()? {
            IpAddr::V4(_) => ("IPv4", owner.ipv4.to_string()),
            IpAddr::V6(_) => ("IPv6", owner.ipv6.to_string()),
        };
        let annotations = [
            ("purelb.io/service-group", "routed"),
            ("purelb.io/addresses", service.routed_ip),
        ];
        let spec = json!({"selector": {"app": "web"}, "externalTrafficPolicy": service.policy, "ipFamilies": [family]});
        services
            .apply(&format!("routed-{}", service.name), &annotations, spec)
            .await?;
        lab.exec("router", ["ip", "route", "replace", service.routed_ip, "via", &gateway])
            .await?;
    }
    Ok(())
}

/// Each node reaches every Pod in both IP families. Run this after VIPs have left a node.
pub(super) async fn check_pod_network(site: &mut CniSite<'_>) -> Result<()> {
    let list = "get pods --selector app=web --output jsonpath={.items[*].status.podIPs[*].ip}";
    let pod_ips = site.lab.kubectl(list.split(' ')).await?;
    ensure!(pod_ips.split(' ').count() == 2 * e2e::NODES.len(), "{pod_ips}");

    for node in e2e::NODES {
        for ip in pod_ips.split(' ') {
            wait_for_http(site.lab, node, ip, LONG_TIMEOUT).await?;
        }
    }
    Ok(())
}

pub(super) async fn check_node_ports(site: &mut CniSite<'_>) -> Result<()> {
    let backend = workspace_binary("e2e-backend")?;
    let argv = [&backend.to_string_lossy(), "sshd", OWNER, &SSH_PORT.to_string()];
    site.lab.start_process(OWNER, "sshd", argv, &[])?;

    let mut node_ports = vec![SSH_PORT, AGENT_METRICS_PORT, NODE_PORT];
    node_ports.extend(matches!(site.plugin, CniPlugin::Cilium | CniPlugin::CiliumDsr).then_some(CILIUM_HEALTH_PORT));
    node_ports.extend(site.has_kube_proxy.then_some(KUBE_PROXY_HEALTH_PORT));
    let node_ip = site.lab.node(OWNER)?.ipv4.to_string();
    wait_for_open_ports(site.lab, &[&node_ip], &node_ports, &node_ports).await?;

    let addresses: Vec<&str> = SERVICES
        .iter()
        .flat_map(|service| [service.ip, service.routed_ip])
        .collect();
    let ports = [&node_ports[..], &[80]].concat();
    wait_for_open_ports(site.lab, &addresses, &ports, &[80]).await?;
    site.report
        .add_row("Node's ports on a Service's address", format!("closed: {node_ports:?}"));
    Ok(())
}

/// Applies the manifests of `make demo`. BIRD advertises the routed addresses.
pub(super) async fn check_demo_services(site: &mut CniSite<'_>) -> Result<()> {
    let lab = site.lab;
    for file in DEMO_MANIFESTS {
        lab.kubectl(["apply", "-f", &manifest_path(file)]).await?;
    }
    wait_for_attached_pods(lab, DEMO_NAMESPACE, "app=nginx-lb", DEMO_PODS).await?;

    let mut birds = Vec::new();
    for node in BGP_NODES {
        birds.push(lab.start_bird(node).await?);
    }
    let outcome = check_demo_responses(lab).await;
    for bird in birds {
        bird.stop().await?;
    }

    outcome?;
    site.report.add_row("The demo's six Services", "answer");
    Ok(())
}

async fn check_demo_responses(lab: &Lab) -> Result<()> {
    for name in DEMO_LOCAL_SERVICES {
        check_demo_service(lab, "client", name).await?;
    }
    for ip in demo_routed_ips(lab).await? {
        wait_for_next_hops(lab, &format!("{ip}/32"), &BGP_NODES, LONG_TIMEOUT).await?;
    }
    check_demo_routed_services(lab).await
}

pub(super) async fn demo_routed_ips(lab: &Lab) -> Result<Vec<String>> {
    let mut ips = Vec::new();
    for name in DEMO_ROUTED_SERVICES {
        ips.push(wait_for_first_ingress(lab, DEMO_NAMESPACE, name, LONG_TIMEOUT).await?);
    }
    Ok(ips)
}

pub(super) async fn check_demo_routed_services(lab: &Lab) -> Result<()> {
    for name in DEMO_ROUTED_SERVICES {
        check_demo_service(lab, "outside", name).await?;
    }
    Ok(())
}

async fn check_demo_service(lab: &Lab, client_ns: &str, name: &str) -> Result<()> {
    let ip = wait_for_first_ingress(lab, DEMO_NAMESPACE, name, LONG_TIMEOUT).await?;
    wait_for_burst(lab, client_ns, &ip).await.map(drop)
}

/// Checks a pool on a second network with a gateway. If Cilium replaces kube-proxy, it routes the replies itself, and
/// the agents must report that.
pub(super) async fn check_vlan(site: &mut CniSite<'_>) -> Result<()> {
    let lab = site.lab;
    vlan::add_vlan(lab).await?;
    lab.apply(&join_manifests(&[&vlan::group_with_gateways(), &vlan::vlan_services()]))
        .await?;

    let (outcome, state) = if site.has_kube_proxy {
        (check_vlan_answers(lab).await, "works")
    } else {
        let problems = KubectlQuery::field(lab, "purelb", "lbnodes", "{.items[*].status.problem}");
        (
            problems.wait_for_text("routes answers itself", LONG_TIMEOUT).await,
            "reported as not working",
        )
    };
    site.report.add_row(
        "A pool on a VLAN with a gateway",
        if outcome.is_ok() { state } else { "failed" },
    );

    // The later steps need the router without its firewall.
    lab.kubectl(["delete", "service/vlan-cluster", "service/vlan-local"])
        .await?;
    lab.kubectl(["delete", "sg/vlan", "-n", "purelb"]).await?;
    lab.exec("router", ["nft", "delete table inet firewall"]).await?;
    outcome
}

/// All clients get responses, first without addresses of the nodes in the VLAN, then with them.
async fn check_vlan_answers(lab: &Lab) -> Result<()> {
    vlan::wait_for_answers(lab, &vlan::CLIENTS, &vlan::VIPS).await?;

    vlan::change_node_addresses(lab, "add").await?;
    let unnumbered = KubectlQuery::field(
        lab,
        "purelb",
        "lbnodes",
        "{.items[*].status.interfaces[*].unnumberedSubnets}",
    );
    unnumbered.wait_for_value("", LONG_TIMEOUT).await?;
    vlan::wait_for_answers(lab, &vlan::CLIENTS, &vlan::VIPS).await?;
    vlan::change_node_addresses(lab, "del").await
}
