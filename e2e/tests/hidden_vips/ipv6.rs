//! Agents hide the IPv6 VIPs that Calico would adopt, and answer for them as anycast addresses.

use std::net::{IpAddr, TcpListener};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use crds::lbnodeagent::HIDDEN_INTERFACE;
use e2e::{
    CniPlugin, HttpSession, Lab, LabOptions, NODES, ProductVersion, ServiceManifest, assert_stays, join_manifests,
    wait_until,
};
use serde_json::json;
use tokio::time::sleep;

use super::{check_link, one_node, options, wait_for_explanation, wait_for_link, wait_for_link_removal};
use crate::calico_detection::check_first_found_takes_real_ips;
use crate::conflicts::{send_frame, wait_for_conflict_events};
use crate::distributions::set_internal_ips;
use crate::fixtures::calico::{FIRST_FOUND, annotate_node, annotate_real_ips, apply_calico_node};
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, MAX_FAILOVER_TIME, PROBE_MARGIN, WAIT_TIMEOUT, dual_stack_group, exclude_node,
    get_field, include_node, proxy_kubeconfig, wait_for_announced_reason, wait_for_ready_agent, wait_for_sole_holder,
};
use crate::ports::wait_for_open_ports;
use crate::vlan::calico::{move_pod_network, start_pods, wait_for_pod_network};
use crate::vlan::site::{IPV6_VIP, add_vlan, check_sessions, connect, group_with_gateways, run_on_nodes, run_script};

/// An address of `dual_stack_group`. It sorts below the node IPs, so Calico's BIRD would prefer it on the uplink.
const HOME_VIP: &str = "fd00:10:31::c8:1";
/// Each VIP with its uplink, and a client on that link.
const SITES: [(&str, &str, &str); 2] = [(HOME_VIP, "eth0", "client"), (IPV6_VIP, "eth1", "visitor")];
/// Far below the 30 s for which peers wait if a dead agent's node may still serve its VIPs.
const MAX_TAKEOVER_TIME: Duration = Duration::from_secs(12);
/// Longer than the lab's interval between Calico's checks of the node IP.
const CALICO_CHECK_TIME: Duration = Duration::from_secs(7);

fn ipv6_service(name: &str, vip: &str) -> ServiceManifest {
    let spec = json!({"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv6"]});
    ServiceManifest::web(name).addresses(vip).fields(spec)
}

async fn pretend_calico_defaults(lab: &Lab) -> Result<()> {
    annotate_real_ips(lab).await?;
    apply_calico_node(lab, FIRST_FOUND).await
}

/// The nodes that have a VIP as an anycast address of `uplink`.
async fn anycast_holders(lab: &Lab, vip: &str, uplink: &str) -> Result<Vec<String>> {
    let hex = format!("{:032x}", vip.parse::<std::net::Ipv6Addr>()?.to_bits());
    let mut holders = Vec::new();
    for node in lab.nodes() {
        let joined = lab.exec(&node.ns, ["cat", "/proc/net/anycast6"]).await?;
        if joined.lines().any(|line| line.contains(uplink) && line.contains(&hex)) {
            holders.push(node.ns.clone());
        }
    }
    Ok(holders)
}

/// Waits until one node other than `absent` answers for each VIP, and serves clients that have no neighbour entry.
async fn wait_for_service(lab: &Lab, absent: Option<&str>) -> Result<()> {
    for (vip, uplink, client) in SITES {
        wait_until(&format!("one node serves {vip}"), LONG_TIMEOUT, async || {
            let holders = anycast_holders(lab, vip, uplink).await?;
            ensure!(
                matches!(holders.as_slice(), [holder] if absent != Some(holder)),
                "{holders:?}"
            );
            for ns in [client, "router"] {
                run_script(lab, ns, &format!("ip neighbour flush to {vip}")).await?;
            }
            connect(lab, client, vip)?;
            connect(lab, "outside", vip)
        })
        .await?;
    }
    Ok(())
}

/// Checks that Calico keeps the real node IPs. Real Calico must have had time to look at the addresses.
async fn check_calico(lab: &Lab, is_real: bool, pod_ips: &[String]) -> Result<()> {
    let time = if is_real { CALICO_CHECK_TIME } else { PROBE_MARGIN };
    assert_stays("Calico keeps the node IPs", time, async || {
        check_first_found_takes_real_ips(lab).await?;
        for node in lab.nodes() {
            let path = r"{.metadata.annotations.projectcalico\.org/IPv6Address}";
            let chosen = get_field(lab, "default", &format!("node/{}", node.name), path).await?;
            ensure!(chosen == format!("{}/64", node.ipv6), "Calico has chosen {chosen}");
        }
        Ok(())
    })
    .await?;
    wait_for_pod_network(lab, pod_ips).await
}

/// Node annotations play Calico's part. `make calico` repeats this with real Calico.
#[test]
fn vips_move_beside_calicos_defaults() -> Result<()> {
    Lab::run(options(), async |lab| check_moving_vips(&lab, None).await)
}

/// Moves a VIP of the nodes' subnet and one of a VLAN without node IPs, while Calico uses `first-found`.
pub(crate) async fn check_moving_vips(lab: &Lab, calico: Option<CniPlugin>) -> Result<()> {
    lab.install().await?;
    add_vlan(lab).await?;
    if calico.is_some() {
        let node_ips: Vec<IpAddr> = lab.nodes().iter().map(|node| node.ipv6.into()).collect();
        move_pod_network(lab, calico, "first-found", &node_ips).await?;
    } else {
        pretend_calico_defaults(lab).await?;
    }
    let pod_ips = start_pods(lab).await?;
    let product = lab.start_product().await?;
    let affinity = format!("kubernetes.io/hostname={}", lab.node("w11")?.name);
    let on_w11 = |name, vip| ipv6_service(name, vip).annotations(&[("purelb.io/node-affinity", affinity.as_str())]);
    lab.apply(&join_manifests(&[
        &dual_stack_group(),
        &group_with_gateways(),
        &on_w11("home", HOME_VIP).policy_local(),
        &on_w11("dmz", IPV6_VIP),
    ]))
    .await?;
    let wait_for_w11 = async || {
        for (vip, ..) in SITES {
            lab.wait_for_holders(vip, None, &["w11"], LONG_TIMEOUT).await?;
            check_link(lab, "w11", vip, HIDDEN_INTERFACE).await?;
        }
        for node in NODES {
            let dsr = KubectlQuery::lbnode(lab, node, "{.status.forwarding.reason}")?;
            dsr.wait_for_value("On", LONG_TIMEOUT).await?;
        }
        wait_for_service(lab, None).await
    };

    wait_for_w11().await?;
    check_calico(lab, calico.is_some(), &pod_ips).await?;
    wait_for_explanation(lab, "home", "is on dummy-vip0, because Calico").await?;
    let check = lab.run_plugin(["check"]).await?.stdout;
    ensure!(!check.contains("PLB221"), "{check}");
    let _sshd = lab.in_netns("w11", || TcpListener::bind("[::]:22"))??;
    wait_for_open_ports(lab, &[HOME_VIP], &[22, 80], &[80]).await?;

    let mut sessions = wait_until("DSR spreads the policy Local", LONG_TIMEOUT, async || {
        let sessions = connect(lab, "client", HOME_VIP)?;
        let serves = |node: &e2e::LabNode| sessions.iter().any(|it: &HttpSession| it.node == node.name);
        ensure!(lab.nodes().iter().all(serves), "a node serves nothing");
        Ok(sessions)
    })
    .await?;
    sessions.extend(connect(lab, "visitor", IPV6_VIP)?);
    sessions.extend(connect(lab, "outside", IPV6_VIP)?);

    exclude_node(lab, &lab.node("w11")?.name).await?;
    wait_for_service(lab, Some("w11")).await?;
    check_sessions(&mut sessions)?;
    check_calico(lab, calico.is_some(), &pod_ips).await?;
    include_node(lab, &lab.node("w11")?.name).await?;
    wait_for_w11().await?;

    let mut agent = product.agent("w11")?.clone();
    for is_crash in [false, true] {
        if is_crash {
            agent.kill().await?
        } else {
            agent.stop().await?
        };
        let ended_at = Instant::now();
        wait_for_service(lab, Some("w11")).await?;
        let outage = ended_at.elapsed();
        println!("crash: {is_crash}, new clients are served after {outage:.1?}");
        ensure!(outage < MAX_TAKEOVER_TIME, "the takeover took {outage:?}");
        check_sessions(&mut sessions)?;

        agent = lab.start_agent("w11").await?;
        wait_for_w11().await?;
        check_sessions(&mut sessions)?;
    }

    // An agent that returns at once but can't reach the API server must not leave the VIPs unanswered.
    let kubeconfig = lab.service_account_kubeconfig("purelb", "lbnodeagent").await?;
    let (proxy, kubeconfig) = proxy_kubeconfig(lab, &kubeconfig)?;
    proxy.cut();
    agent.kill().await?;
    lab.start_agent_with_env("w11", &[("KUBECONFIG", &kubeconfig)]).await?;
    sleep(MAX_FAILOVER_TIME).await;
    wait_for_service(lab, None).await?;
    check_sessions(&mut sessions)?;
    check_calico(lab, calico.is_some(), &pod_ips).await
}

/// Without DSR, a stopping agent leaves its other VIPs on the node.
#[test]
fn stopping_agent_hands_over_only_its_anycast_vips() -> Result<()> {
    const IPV4_VIP: &str = "10.31.200.1";
    const WITHOUT_DSR: [(&str, &str); 1] = [("PURELB_SEND_FLOWS_ON", "false")];

    Lab::run(options(), async |lab| {
        lab.install().await?;
        pretend_calico_defaults(&lab).await?;
        start_pods(&lab).await?;
        let product = lab.start_product_with_env(&WITHOUT_DSR).await?;
        let affinity = format!("kubernetes.io/hostname={}", lab.node("w11")?.name);
        let service = ServiceManifest::web("web")
            .dual_stack()
            .annotations(&[("purelb.io/node-affinity", &affinity)]);
        lab.apply(&join_manifests(&[&dual_stack_group(), &service])).await?;
        wait_for_announced_reason(&lab, "web", "Announced").await?;
        for vip in [IPV4_VIP, HOME_VIP] {
            lab.wait_for_holders(vip, None, &["w11"], WAIT_TIMEOUT).await?;
        }

        product.agent("w11")?.stop().await?;
        wait_until("a peer has the anycast VIP", MAX_TAKEOVER_TIME, async || {
            let holders = lab.nodes_with_address(HOME_VIP, None).await?;
            ensure!(holders.len() == 1 && holders != ["w11"], "{holders:?}");
            connect(&lab, "client", HOME_VIP)
        })
        .await?;
        lab.check_holders(IPV4_VIP, None, &["w11"]).await
    })
}

#[test]
fn single_node_keeps_connections_through_restarts_and_relocations() -> Result<()> {
    Lab::run(LabOptions { nodes: 1, ..options() }, async |lab| {
        lab.install().await?;
        annotate_real_ips(&lab).await?;
        start_pods(&lab).await?;
        let product = lab.start_product().await?;
        lab.apply(&join_manifests(&[&dual_stack_group(), &ipv6_service("six", HOME_VIP)]))
            .await?;
        wait_for_link(&lab, "m", HOME_VIP, "eth0").await?;
        let connect_anew = async || {
            run_script(&lab, "client", "ip neighbour flush all").await?;
            connect(&lab, "client", HOME_VIP)
        };
        let mut sessions = wait_until("the VIP is served", WAIT_TIMEOUT, &connect_anew).await?;
        let mut wait_for_service_on = async |interface: &str| {
            wait_for_link(&lab, "m", HOME_VIP, interface).await?;
            wait_until("a new client is served", WAIT_TIMEOUT, &connect_anew).await?;
            let is_anycast = !anycast_holders(&lab, HOME_VIP, "eth0").await?.is_empty();
            ensure!(is_anycast == (interface == HIDDEN_INTERFACE), "on {interface}");
            check_sessions(&mut sessions)
        };

        apply_calico_node(&lab, FIRST_FOUND).await?;
        wait_for_service_on(HIDDEN_INTERFACE).await?;
        product.agent("m")?.stop().await?;
        let agent = lab.start_agent("m").await?;
        wait_for_service_on(HIDDEN_INTERFACE).await?;
        agent.kill().await?;
        lab.start_agent("m").await?;
        wait_for_service_on(HIDDEN_INTERFACE).await?;

        // Calico prefers a newer link that has an address.
        let add_link = "ip link add mgmt0 up type bridge; ip address add fd00:99::1/64 dev mgmt0 nodad";
        run_script(&lab, "m", add_link).await?;
        annotate_node(&lab, "m", "IPv6Address=fd00:99::1/64").await?;
        wait_for_service_on("eth0").await?;
        wait_for_link_removal(&lab, "m").await?;
        run_script(&lab, "m", "ip link delete mgmt0").await?;
        wait_for_service_on(HIDDEN_INTERFACE).await
    })
}

#[test]
fn conflicts_are_detected() -> Result<()> {
    const TAKEN_VIP: &str = "fd00:10:31::c8:9";

    Lab::run(one_node(), async |lab| {
        lab.install().await?;
        pretend_calico_defaults(&lab).await?;
        run_script(
            &lab,
            "client",
            &format!("ip address add {TAKEN_VIP}/128 dev eth0 nodad"),
        )
        .await?;
        lab.start_product().await?;
        let services = [ipv6_service("six", HOME_VIP), ipv6_service("taken", TAKEN_VIP)];
        lab.apply(&join_manifests(&[&dual_stack_group(), &services[0], &services[1]]))
            .await?;
        wait_for_link(&lab, "m", HOME_VIP, HIDDEN_INTERFACE).await?;
        wait_for_conflict_events(&lab, &[TAKEN_VIP]).await?;
        lab.check_holders(TAKEN_VIP, None, &[]).await?;

        let claim = linux::neighbor::frame::unsolicited_na([2, 0, 0, 0, 0x77, 1], HOME_VIP.parse()?, false);
        send_frame(&lab, "client", &claim)?;
        wait_for_conflict_events(&lab, &[HOME_VIP, "02:00:00:00:77:01"]).await?;

        let add = format!(
            "sysctl -qw net.ipv6.conf.eth0.accept_dad=1 net.ipv6.conf.eth0.dad_transmits=1; ip address add {HOME_VIP}/128 dev eth0"
        );
        run_script(&lab, "client", &add).await?;
        wait_until("the client finds the VIP in use", WAIT_TIMEOUT, async || {
            let address = run_script(&lab, "client", &format!("ip address show to {HOME_VIP}")).await?;
            ensure!(address.contains("dadfailed"), "{address}");
            Ok(())
        })
        .await
    })
}

#[test]
fn adopted_vips_are_hidden_unless_calico_would_still_find_them() -> Result<()> {
    const IPV4_VIP: &str = "10.31.200.1";

    Lab::run(options(), async |lab| {
        lab.install().await?;
        annotate_real_ips(&lab).await?;
        let product = lab.start_product().await?;
        let affinity = format!("kubernetes.io/hostname={}", lab.node("w11")?.name);
        let service = ServiceManifest::web("web")
            .dual_stack()
            .annotations(&[("purelb.io/node-affinity", &affinity)]);
        lab.apply(&join_manifests(&[&dual_stack_group(), &service])).await?;
        wait_for_link(&lab, "w11", HOME_VIP, "eth0").await?;

        let owner = lab.node("w11")?;
        set_internal_ips(&lab, "w11", &owner.ipv4.to_string(), HOME_VIP).await?;
        wait_for_link(&lab, "w11", HOME_VIP, HIDDEN_INTERFACE).await?;
        set_internal_ips(&lab, "w11", &owner.ipv4.to_string(), &owner.ipv6.to_string()).await?;
        product.agent("w11")?.stop().await?;
        lab.start_agent("w11").await?;
        wait_for_ready_agent(&lab, "w11").await?;
        wait_for_link(&lab, "w11", HOME_VIP, HIDDEN_INTERFACE).await?;
        wait_for_link(&lab, "w11", IPV4_VIP, "eth0").await?;

        // Only the IPv6 method is an obstacle.
        apply_calico_node(&lab, "IP=autodetect IP_AUTODETECTION_METHOD=interface=.*").await?;
        let is_hidden = || check_link(&lab, "w11", HOME_VIP, HIDDEN_INTERFACE);
        assert_stays("the VIP stays hidden", 3 * PROBE_MARGIN, is_hidden).await?;
        apply_calico_node(&lab, "IP6=autodetect IP6_AUTODETECTION_METHOD=cidr=fd00:10:31::/64").await?;
        wait_for_link(&lab, "w11", HOME_VIP, "eth0").await?;

        annotate_node(&lab, "w11", &format!("IPv6Address={HOME_VIP}/128")).await?;
        wait_until("another node has the VIP", WAIT_TIMEOUT, async || {
            let holder = wait_for_sole_holder(&lab, HOME_VIP, None, WAIT_TIMEOUT).await?;
            ensure!(holder != "w11");
            Ok(())
        })
        .await
    })
}

#[test]
fn vlan_without_link_local_addresses_gets_no_vip() -> Result<()> {
    Lab::run(one_node(), async |lab| {
        lab.install().await?;
        add_vlan(&lab).await?;
        pretend_calico_defaults(&lab).await?;
        lab.start_product().await?;
        lab.apply(&join_manifests(&[
            &group_with_gateways(),
            &ipv6_service("dmz", IPV6_VIP),
        ]))
        .await?;
        wait_for_link(&lab, "m", IPV6_VIP, HIDDEN_INTERFACE).await?;

        run_on_nodes(&lab, "ip -6 address flush dev eth1 scope link").await?;
        lab.wait_for_holders(IPV6_VIP, None, &[], WAIT_TIMEOUT).await?;
        crate::fixtures::wait_for_check_output(&lab, &["PLB221", "fd00:56::/64", "link-local"], WAIT_TIMEOUT).await?;
        run_on_nodes(&lab, "ip address add fe80::99/64 dev eth1 nodad").await?;
        wait_for_link(&lab, "m", IPV6_VIP, HIDDEN_INTERFACE).await
    })
}

#[test]
fn rollback_leaves_no_vip_doubled() -> Result<()> {
    let released = ProductVersion::last_release()?;
    let options = LabOptions { nodes: 2, ..options() };
    Lab::run(options, async |lab| {
        lab.install().await?;
        pretend_calico_defaults(&lab).await?;
        let product = lab.start_product().await?;
        lab.apply(&join_manifests(&[&dual_stack_group(), &ipv6_service("six", HOME_VIP)]))
            .await?;
        wait_for_announced_reason(&lab, "six", "Announced").await?;
        let owner = wait_for_sole_holder(&lab, HOME_VIP, Some(HIDDEN_INTERFACE), WAIT_TIMEOUT).await?;
        let peer = if owner == "m" { "w11" } else { "m" };

        // The crashed agent leaves its /128 behind, and the stopped one doesn't.
        lab.install_version(&released).await?;
        product.agent(&owner)?.kill().await?;
        wait_for_link(&lab, peer, HOME_VIP, HIDDEN_INTERFACE).await?;
        lab.start_agent_version(&released, &owner).await?;
        wait_for_sole_holder(&lab, HOME_VIP, None, LONG_TIMEOUT).await?;
        product.agent(peer)?.stop().await?;
        lab.start_agent_version(&released, peer).await?;

        for node in lab.nodes() {
            wait_for_link_removal(&lab, &node.ns).await?;
        }
        assert_stays("at most one node has the VIP", 3 * PROBE_MARGIN, async || {
            let holders = lab.nodes_with_address(HOME_VIP, None).await?;
            let joined = anycast_holders(&lab, HOME_VIP, "eth0").await?;
            ensure!(holders.len() <= 1 && joined.is_empty(), "{holders:?}, {joined:?}");
            Ok(())
        })
        .await
    })
}
