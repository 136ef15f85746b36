//! Routers, providers and sysctls beside the set-ups of `docs/vlan.md`.

use anyhow::{Context, Result, ensure};
use e2e::{DeploymentManifest, GroupManifest, Lab, LabOptions, ServiceManifest, join_manifests, wait_until};

use super::site::{
    CLIENTS, CLUSTER_VIP, DEFAULT_ROUTES, HOME_VIPS, IPV6_VIP, VIPS, add_vlan, change_node_addresses, check_sessions,
    connect, group_with_gateways, home_group, home_service, run_on_nodes, run_script, start_site, wait_for_answers,
    wait_for_answers_with_each_rp_filter, wait_for_plugin,
};
use crate::fixtures::{WAIT_TIMEOUT, options_with_nodes, wait_for_ready_agent};

const PUBLIC_VIPS: [&str; 2] = ["203.0.113.2", "2001:db8:113::2"];

#[test]
fn vlan_with_node_addresses_reaches_other_services_by_their_gateway() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_site(&lab, &group_with_gateways()).await?;
        run_script(&lab, "visitor", DEFAULT_ROUTES).await?;
        lab.apply(&join_manifests(&[&home_group(false), &home_service()]))
            .await?;
        wait_for_answers(&lab, &["visitor"], &HOME_VIPS).await?;

        // Without forwarding, requests for Pods of other nodes arrive and leave by one link.
        change_node_addresses(&lab, "add").await?;
        for forwards in [false, true] {
            lab.apply(&home_group(true).field("directServerReturn", forwards))
                .await?;
            wait_for_answers_with_each_rp_filter(&lab, &CLIENTS, &HOME_VIPS).await?;
            wait_for_answers(&lab, &CLIENTS, &VIPS).await?;
        }
        wait_for_plugin(&lab, &["check"], &["PLB311"], false).await?;

        lab.apply(&home_group(false)).await?;
        wait_for_plugin(
            &lab,
            &["check"],
            &["PLB311", "hosts in 192.168.56.0/24", "set gateway"],
            true,
        )
        .await?;
        wait_until("eth0 has its sysctl back", WAIT_TIMEOUT, async || {
            ensure!(
                run_script(&lab, "w11", "sysctl -n net.ipv4.conf.eth0.src_valid_mark")
                    .await?
                    .trim()
                    == "0"
            );
            Ok(())
        })
        .await
    })
}

/// A second subnet of each family on the nodes' own link.
async fn start_second_subnet(lab: &Lab) -> Result<e2e::ProductProcesses> {
    lab.install().await?;
    add_vlan(lab).await?;
    let product = lab.start_product().await?;
    let addresses = "ip address add 203.0.113.1/29 dev eth0; ip address add 2001:db8:113::1/64 dev eth0 nodad";
    run_script(lab, "router", addresses).await?;

    let group = GroupManifest::local("default", "203.0.113.2-203.0.113.6", "203.0.113.0/29")
        .pool_field("gateway", "203.0.113.1")
        .pool("2001:db8:113::2/127", "2001:db8:113::/64")
        .pool_field("gateway", "2001:db8:113::1")
        .local_field("interface", "default");
    let service = ServiceManifest::web("shop").dual_stack();
    lab.apply(&join_manifests(&[
        &group,
        &service,
        &DeploymentManifest::web("default", 1),
    ]))
    .await?;
    wait_for_answers(lab, &["outside"], &PUBLIC_VIPS).await?;
    Ok(product)
}

#[test]
fn second_subnet_answers_before_and_after_a_redirect() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        start_second_subnet(&lab).await?;
        let ignore_redirects = "sysctl -qw net.ipv6.conf.eth0.accept_redirects=0";
        run_script(&lab, "client", ignore_redirects).await?;

        for (vip, router) in PUBLIC_VIPS.into_iter().zip(["10.31.254.251", "fd00:10:31::254:251"]) {
            run_script(&lab, "client", &format!("ip route replace {vip} via {router}")).await?;
            wait_for_answers_with_each_rp_filter(&lab, &["client"], &[vip]).await?;
            let mut sessions = connect(&lab, "client", vip)?;

            // The route that a redirect leaves. Routers limit the rate of real ones.
            run_script(&lab, "client", &format!("ip route replace {vip} dev eth0")).await?;
            check_sessions(&mut sessions).context("after the redirect")?;
            wait_for_answers_with_each_rp_filter(&lab, &["client", "outside"], &[vip]).await?;
        }
        Ok(())
    })
}

#[test]
fn strict_router_is_resolved_from_a_vip() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        start_second_subnet(&lab).await?;

        // The router ignores requests from other subnets, and sends none from which the node could learn its address.
        let (vip, mac) = (PUBLIC_VIPS[0], lab.node("m")?.mac());
        let strict =
            format!("sysctl -qw net.ipv4.conf.all.arp_ignore=2; ip neighbour replace {vip} lladdr {mac} dev eth0");
        run_script(&lab, "router", &strict).await?;
        run_on_nodes(
            &lab,
            "sysctl -qw net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2",
        )
        .await?;
        wait_for_answers_with_each_rp_filter(&lab, &["outside"], &[vip]).await
    })
}

#[test]
fn arp_ignore_is_reported_while_it_lasts() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        let mut product = start_second_subnet(&lab).await?;
        let finding = ["PLB223", "arp_ignore of all and of eth0", "203.0.113.0/29"];
        run_on_nodes(&lab, "sysctl -qw net.ipv4.conf.all.arp_ignore=2").await?;
        wait_for_plugin(&lab, &["check"], &finding, true).await?;
        run_on_nodes(&lab, "sysctl -qw net.ipv4.conf.all.arp_ignore=1").await?;
        wait_for_plugin(&lab, &["check"], &["PLB223"], false).await?;

        product.agents.remove("m").context("no agent")?.stop().await?;
        run_on_nodes(&lab, "sysctl -qw net.ipv4.conf.eth0.arp_ignore=2").await?;
        let _agent = lab.start_agent("m").await?;
        wait_for_ready_agent(&lab, "m").await?;
        wait_for_plugin(&lab, &["check"], &finding, true).await
    })
}

#[test]
fn single_addresses_have_a_gateway_outside_their_subnet() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        start_site(&lab, &group_with_gateways()).await?;

        // The client is another customer, in the same /24 and /64.
        let routes = "ip route add 172.31.0.77 dev eth1; ip route add fd00:172:31::77 dev eth1";
        run_script(&lab, "router", routes).await?;
        let routes = "ip route add 172.31.0.77 via 172.31.0.1; ip route add fd00:172:31::77 via fd00:172:31::1";
        run_script(&lab, "outside", routes).await?;

        let group = GroupManifest::local("single", "172.31.0.77/32", "172.31.0.77/32")
            .pool_field("gateway", "192.168.56.1")
            .pool("fd00:172:31::77/128", "fd00:172:31::77/128")
            .pool_field("gateway", "fd00:56::1")
            .local_field("interface", "eth1");
        let service = ServiceManifest::web("single").group("single").dual_stack();
        lab.apply(&join_manifests(&[&group, &service])).await?;
        let vips = ["172.31.0.77", "fd00:172:31::77", CLUSTER_VIP, IPV6_VIP];
        wait_for_answers_with_each_rp_filter(&lab, &["outside"], &vips).await
    })
}

#[test]
fn pattern_skips_the_interface_of_a_pod() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        run_on_nodes(
            &lab,
            "ip link add cali1eth1 up type veth peer name peer0; ip link set peer0 up",
        )
        .await?;
        start_site(&lab, &group_with_gateways().local_field("interface", "eth[1-9]")).await?;
        lab.wait_for_holders(CLUSTER_VIP, Some("eth1"), &["m"], WAIT_TIMEOUT)
            .await
    })
}
