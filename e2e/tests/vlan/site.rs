//! A second network on `eth1` of all nodes, behind a firewall that keeps state and checks sources.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{
    DeploymentManifest, GroupManifest, HttpSession, Lab, ProbeMode, ProductProcesses, ROOT, ServiceManifest,
    TrafficProbe, join_manifests, wait_until,
};
use serde_json::json;
use tokio::time::sleep;

use crate::fixtures::{LONG_TIMEOUT, PROBE_INTERVAL, PROBE_MARGIN, local_group, open_sessions};

pub(crate) const CLUSTER_VIP: &str = "192.168.56.100";
pub(crate) const IPV6_VIP: &str = "fd00:56::100";
pub(crate) const LOCAL_VIP: &str = "192.168.56.101";
pub(crate) const VIPS: [&str; 3] = [CLUSTER_VIP, IPV6_VIP, LOCAL_VIP];
/// A host of the VLAN, one behind the router, and one of the nodes' own network.
pub(crate) const CLIENTS: [&str; 3] = ["visitor", "outside", "client"];
/// The addresses of [`home_service`], in the nodes' own network.
pub(super) const HOME_VIPS: [&str; 2] = ["10.31.200.2", "fd00:10:31::c8:2"];
/// The node of [`on_owner`].
pub(super) const OWNER: &str = "w11";
/// Off, loose and strict.
pub(super) const RP_FILTERS: [u8; 3] = [0, 2, 1];
/// For a host of the VLAN.
pub(super) const DEFAULT_ROUTES: &str =
    "ip route replace default via 192.168.56.1; ip route replace default via fd00:56::1";

const CONNECTIONS: usize = 12;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const FIREWALL: &str = "table inet firewall { chain forward { type filter hook forward priority 0; \
    ct state invalid drop; fib saddr . iif oif missing drop; }; }";

pub(crate) async fn run_script(lab: &Lab, ns: &str, script: &str) -> Result<String> {
    lab.exec(ns, ["sh", "-ec", script]).await
}

pub(crate) async fn run_on_nodes(lab: &Lab, script: &str) -> Result<()> {
    for node in lab.nodes() {
        run_script(lab, &node.ns, script).await?;
    }
    Ok(())
}

/// Sets `rp_filter` of the nodes' cards and of a bridge over one.
pub(super) async fn set_rp_filter(lab: &Lab, value: u8) -> Result<()> {
    let script = format!("for link in eth0 eth1 br1; do sysctl -eqw net.ipv4.conf.$link.rp_filter={value}; done");
    run_on_nodes(lab, &script).await
}

/// The packets of each counter in a table of `nft`.
pub(super) async fn read_counters(lab: &Lab, ns: &str, table: &str) -> Result<Vec<usize>> {
    let listing = run_script(lab, ns, &format!("nft list table {table}")).await?;
    let counts = listing
        .split("packets ")
        .skip(1)
        .filter_map(|rest| rest.split(' ').next());
    counts.map(|count| Ok(count.parse()?)).collect()
}

/// Adds the switch `vlan`. Its port for a host is `NS-vlan`. The nodes get no addresses, and a strict `rp_filter`.
pub(crate) async fn add_vlan(lab: &Lab) -> Result<()> {
    let ipv6 = "fd00:10:31::200:56".parse()?;
    lab.add_host("visitor", [10, 31, 250, 56].into(), ipv6).await?;
    run_script(lab, "visitor", "ip link set eth0 down").await?;
    run_script(lab, ROOT, "ip link add vlan up type bridge forward_delay 0").await?;

    let nodes = lab.nodes().iter().map(|node| node.ns.as_str());
    for ns in nodes.chain(["visitor", "router"]) {
        let cable = format!("ip link add {ns}-vlan up master vlan type veth peer name eth1 netns {ns}");
        run_script(lab, ROOT, &cable).await?;
        run_script(
            lab,
            ns,
            "sysctl -qw net.ipv4.conf.eth1.rp_filter=1; ip link set eth1 up",
        )
        .await?;
    }

    change_addresses(lab, "add", "visitor", 200).await?;
    change_addresses(lab, "add", "router", 1).await?;
    run_script(lab, "router", "ip address add fe80::1/64 dev eth1 nodad").await?;
    lab.exec("router", ["nft", FIREWALL]).await?;
    let routes = "ip route replace 192.168.56.0/24 via 10.31.254.251; \
                  ip route replace fd00:56::/64 via fd00:10:31::254:251";
    run_script(lab, "client", routes).await.map(drop)
}

pub(super) async fn change_addresses(lab: &Lab, verb: &str, ns: &str, number: u8) -> Result<()> {
    let script = format!(
        "ip address {verb} 192.168.56.{number}/24 dev eth1; ip address {verb} fd00:56::{number}/64 dev eth1 nodad"
    );
    run_script(lab, ns, &script).await.map(drop)
}

/// Adds the nodes' own addresses in the VLAN, or with `del` removes them.
pub(crate) async fn change_node_addresses(lab: &Lab, verb: &str) -> Result<()> {
    for (node, number) in lab.nodes().iter().zip(10..) {
        change_addresses(lab, verb, &node.ns, number).await?;
    }
    Ok(())
}

pub(crate) fn vlan_group(gateways: Option<[&str; 2]>) -> GroupManifest {
    let [ipv4, ipv6] = gateways.map_or([None; 2], |gateways| gateways.map(Some));
    GroupManifest::local("vlan", "192.168.56.100-192.168.56.120", "192.168.56.0/24")
        .pool_field("gateway", ipv4)
        .pool("fd00:56::100-fd00:56::120", "fd00:56::/64")
        .pool_field("gateway", ipv6)
        .local_field("interface", "eth1")
}

pub(crate) fn group_with_gateways() -> GroupManifest {
    vlan_group(Some(["192.168.56.1", "fd00:56::1"]))
}

/// Keeps the addresses of a group on [`OWNER`].
pub(super) fn on_owner(lab: &Lab, group: GroupManifest) -> Result<GroupManifest> {
    let selector = json!({"matchLabels": {"kubernetes.io/hostname": lab.node(OWNER)?.name}});
    Ok(group.field("nodeSelector", selector))
}

/// The group `default`, in the nodes' own network.
pub(super) fn home_group(has_gateways: bool) -> GroupManifest {
    local_group()
        .pool_field("gateway", has_gateways.then_some("10.31.254.251"))
        .pool("fd00:10:31::c8:1-fd00:10:31::c8:1e", "fd00:10:31::/64")
        .pool_field("gateway", has_gateways.then_some("fd00:10:31::254:251"))
}

pub(super) fn home_service() -> ServiceManifest {
    web_service("home", HOME_VIPS)
}

fn web_service(name: &str, vips: [&str; 2]) -> ServiceManifest {
    let ports = json!([{"name": "tcp", "port": 80}, {"name": "udp", "port": 80, "protocol": "UDP"}]);
    ServiceManifest::web(name)
        .dual_stack()
        .ports(ports)
        .addresses(&vips.join(","))
}

pub(crate) fn vlan_services() -> String {
    join_manifests(&[
        &web_service("vlan-cluster", [CLUSTER_VIP, IPV6_VIP]),
        &ServiceManifest::web("vlan-local").addresses(LOCAL_VIP).policy_local(),
    ])
}

/// Opens connections, each of which gets a response.
pub(crate) fn connect(lab: &Lab, client: &str, vip: &str) -> Result<Vec<HttpSession>> {
    let server = SocketAddr::new(vip.parse()?, 80);
    let mut sessions = open_sessions(lab, client, server, CONNECTIONS, RESPONSE_TIMEOUT)?;
    check_sessions(&mut sessions).with_context(|| format!("{client} to {vip}"))?;
    Ok(sessions)
}

pub(crate) fn check_sessions(sessions: &mut [HttpSession]) -> Result<()> {
    Ok(sessions.iter_mut().try_for_each(HttpSession::round_trip)?)
}

/// Waits until all of a dozen connections work, from each client to each address.
pub(crate) async fn wait_for_answers(lab: &Lab, clients: &[&str], vips: &[&str]) -> Result<()> {
    for vip in vips {
        for client in clients {
            let description = format!("{vip} answers {client}");
            wait_until(&description, LONG_TIMEOUT, async || connect(lab, client, vip)).await?;
        }
        lab.wait_for_proxies(vip.parse()?).await?;
    }
    Ok(())
}

/// The same with each `rp_filter`, after all hosts have forgotten their neighbours. It stays strict.
pub(crate) async fn wait_for_answers_with_each_rp_filter(lab: &Lab, clients: &[&str], vips: &[&str]) -> Result<()> {
    for value in RP_FILTERS {
        set_rp_filter(lab, value).await?;
        for ns in lab
            .nodes()
            .iter()
            .map(|node| node.ns.as_str())
            .chain(["router", "visitor"])
        {
            run_script(lab, ns, "ip neighbour flush all").await?;
        }
        let result = wait_for_answers(lab, clients, vips).await;
        result.with_context(|| format!("with rp_filter={value}"))?;
    }
    Ok(())
}

/// Waits until the owner forwards connections to both other nodes, and loses none.
pub(super) async fn wait_for_dsr(lab: &Lab) -> Result<()> {
    wait_until("several nodes serve the policy Local", LONG_TIMEOUT, async || {
        let probe = TrafficProbe::start(lab, "outside", ProbeMode::Http, LOCAL_VIP.parse()?, 80, PROBE_INTERVAL)?;
        sleep(PROBE_MARGIN).await;
        let report = probe.stop().await?;
        ensure!(report.lost == 0 && report.nodes.len() == 3, "{report:?}");
        Ok(())
    })
    .await
}

pub(super) async fn start_site(lab: &Lab, group: &GroupManifest) -> Result<ProductProcesses> {
    lab.install().await?;
    add_vlan(lab).await?;
    let product = lab.start_product().await?;
    lab.apply(&join_manifests(&[
        group,
        &DeploymentManifest::web("default", 3),
        &vlan_services(),
    ]))
    .await?;
    lab.wait_for_ready_pods("default", "app=web", 3).await?;
    Ok(product)
}

/// Waits until the output of the plugin has all of these texts, or with `is_expected` false lacks the first.
pub(super) async fn wait_for_plugin(lab: &Lab, arguments: &[&str], texts: &[&str], is_expected: bool) -> Result<()> {
    wait_until(
        &format!("{arguments:?}: {texts:?} {is_expected}"),
        LONG_TIMEOUT,
        async || {
            let output = lab.run_plugin(arguments).await?.stdout;
            let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(texts.iter().all(|text| words.contains(text)) == is_expected, "{output}");
            Ok(())
        },
    )
    .await
}
