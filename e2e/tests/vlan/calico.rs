//! Calico's default method chooses the nodes' SLAAC addresses on a closed VLAN for the IPv6 Pod network.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{CniPlugin, GroupManifest, Lab, LabOptions, ServiceManifest, join_manifests, wait_until};
use serde_json::json;

use super::dmz::{autoconfigure_nodes, wait_for_slaac_address};
use super::site::{CLUSTER_VIP, OWNER, add_vlan, run_on_nodes, run_script, wait_for_answers, wait_for_plugin};
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, apply_with_retries, get_field, get_ok, http_url};

/// Real Calico needs this long to attach Pods and to move its BGP sessions on a busy machine.
const CALICO_TIMEOUT: Duration = Duration::from_mins(3);
/// Keeps routes and tunnels from before a change of Calico's addresses from carrying the Pods' traffic.
const BLOCK_OLD_PATHS: &str = "nft 'table ip6 old { chain in { type filter hook prerouting priority -400; \
    iifname eth0 ip6 daddr fd00:10:244::/48 drop; iifname eth0 udp dport 4789 drop; }; }'";

/// Node annotations and static routes play Calico's part. `make calico` repeats this with real Calico.
#[test]
fn pod_network_works_on_a_closed_vlan() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| check_slaac_vlan(&lab, None).await)
}

pub(crate) async fn check_slaac_vlan(lab: &Lab, calico: Option<CniPlugin>) -> Result<()> {
    lab.install().await?;
    add_vlan(lab).await?;
    autoconfigure_nodes(lab).await?;
    let pod_ips = start_pods(lab).await?;
    let mut product = lab.start_product().await?;
    let group = GroupManifest::local("vlan", "192.168.56.100-192.168.56.120", "192.168.56.0/24")
        .pool_field("gateway", "192.168.56.1")
        .local_field("interface", "eth1");
    let service = ServiceManifest::web("public").group("vlan");
    lab.apply(&join_manifests(&[&group, &service])).await?;
    wait_for_answers(lab, &["visitor", "outside"], &[CLUSTER_VIP]).await?;

    let (mut slaac_ips, mut internal_ips) = (Vec::new(), Vec::new());
    for node in lab.nodes() {
        slaac_ips.push(wait_for_slaac_address(lab, &node.ns).await?);
        internal_ips.push(IpAddr::from(node.ipv6));
    }
    let _sshd = lab.in_netns(OWNER, || TcpListener::bind("[::]:22"))??;
    let sshd = (wait_for_slaac_address(lab, OWNER).await?, 22).into();
    let reaches_sshd = |ns| lab.in_netns(ns, || TcpStream::connect_timeout(&sshd, Duration::from_secs(2)).is_ok());
    let owner_pod = get_field(lab, "default", &format!("pod/{OWNER}"), "{.status.podIPs[1].ip}").await?;
    run_script(lab, "visitor", &format!("ip route add {owner_pod} via {}", sshd.ip())).await?;

    run_on_nodes(lab, BLOCK_OLD_PATHS).await?;
    move_pod_network(lab, calico, "first-found", &slaac_ips).await?;
    wait_for_pod_network(lab, &pod_ips).await?;
    ensure!(reaches_sshd("w12")? && !reaches_sshd("visitor")?);
    wait_for_answers(lab, &["visitor", "outside"], &[CLUSTER_VIP]).await?;
    let finding = ["PLB219", "eth1 isn't isolated", "kubernetes-internal-ip"];
    wait_for_plugin(lab, &["check"], &finding, true).await?;

    product.agents.remove(OWNER).context("no agent")?.kill().await?;
    wait_for_pod_network(lab, &pod_ips).await?;
    let _agent = lab.start_agent(OWNER).await?;
    crate::fixtures::wait_for_ready_agent(lab, OWNER).await?;
    wait_for_pod_network(lab, &pod_ips).await?;

    run_on_nodes(lab, "nft delete table ip6 old").await?;
    move_pod_network(lab, calico, "kubernetes-internal-ip", &internal_ips).await?;
    wait_for_pod_network(lab, &pod_ips).await?;
    wait_for_plugin(lab, &["check"], &["PLB219"], false).await?;
    ensure!(!reaches_sshd("w12")?, "the VLAN still admits nodes");
    let from_vlan = get_ok(lab, "visitor", &http_url(&owner_pod)).await;
    ensure!(from_vlan.is_err(), "the VLAN still reaches Pods");
    Ok(())
}

/// Starts a Pod on each node, and returns their IPv6 addresses.
pub(crate) async fn start_pods(lab: &Lab) -> Result<Vec<String>> {
    let mut ips = Vec::new();
    for node in lab.nodes() {
        let metadata = json!({"name": node.ns, "labels": {"app": "web"}});
        let spec = json!({"nodeName": node.name, "containers": [{"name": "web", "image": "web"}]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        apply_with_retries(lab, &pod, LONG_TIMEOUT).await?;

        let name = format!("pod/{}", node.ns);
        let all = KubectlQuery::field(lab, "default", &name, "{.status.podIPs[*].ip}");
        let all = all.wait_for(CALICO_TIMEOUT, |ips| ips.contains(':')).await?;
        ips.extend(all.split(' ').find(|ip| ip.contains(':')).map(ToOwned::to_owned));
    }
    Ok(ips)
}

/// Changes Calico's IPv6 method, which must choose `addresses` for the nodes.
pub(crate) async fn move_pod_network(
    lab: &Lab,
    calico: Option<CniPlugin>,
    method: &str,
    addresses: &[IpAddr],
) -> Result<()> {
    let nodes = || lab.nodes().iter().zip(addresses);
    let Some(calico) = calico else {
        for (node, ip) in nodes() {
            let annotation = format!("projectcalico.org/IPv6Address={ip}/64");
            lab.kubectl(["annotate", "--overwrite", "node", &node.name, &annotation])
                .await?;
            let pods = format!("fd00:10:244:{}::/64", node.ipv4.octets()[3]);
            for (other, _) in nodes().filter(|(other, _)| other.ns != node.ns) {
                run_script(lab, &other.ns, &format!("ip route replace {pods} via {ip}")).await?;
            }
        }
        return Ok(());
    };

    let variable = format!("IP6_AUTODETECTION_METHOD={method}");
    lab.kubectl([
        "set",
        "env",
        "daemonset/calico-node",
        "-n",
        "kube-system",
        "-c",
        "calico-node",
        &variable,
    ])
    .await?;
    for (node, ip) in nodes() {
        calico.restart(lab, &node.ns).await?;
        let name = format!("node/{}", node.name);
        let chosen = KubectlQuery::field(
            lab,
            "default",
            &name,
            r"{.metadata.annotations.projectcalico\.org/IPv6Address}",
        );
        chosen.wait_for_text(&format!("{ip}/"), CALICO_TIMEOUT).await?;
    }
    Ok(())
}

/// Waits until each node and its Pod reach all Pods.
pub(crate) async fn wait_for_pod_network(lab: &Lab, pod_ips: &[String]) -> Result<()> {
    for client in lab
        .nodes()
        .iter()
        .flat_map(|node| [format!("{}-pod2", node.ns), node.ns.clone()])
    {
        for ip in pod_ips {
            let url = http_url(ip);
            wait_until(&format!("{client} reaches {ip}"), CALICO_TIMEOUT, async || {
                get_ok(lab, &client, &url).await
            })
            .await?;
        }
    }
    Ok(())
}
