//! A `Local` VIP is on a node with a Pod, so it works where packets can't be forwarded.

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions, NODES, ROOT};

use super::site::{CLUSTER_VIP, FallbackFixture, SOLO_TWIN_VIP, SOLO_VIP};
use crate::dsr::site::check_alive;
use crate::fixtures::{ServiceClient, WAIT_TIMEOUT, annotate_service, check_holders_stay, open_sessions};
use crate::vlan::site::run_script;

/// The VIPs that w12 has lost in all, and because of their Pods.
async fn count_losses(lab: &Lab) -> Result<[u32; 2]> {
    let metrics = lab.agent_metrics("w12").await?;
    Ok(["losses", "pod_moves"].map(|name| {
        let prefix = format!("purelb_lbnodeagent_election_{name}_total ");
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
            .unwrap_or(0)
    }))
}

#[test]
fn vip_follows_a_rollout_but_not_a_crash_loop() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = FallbackFixture::start(&lab).await?;
        for is_ready in [false, true] {
            lab.set_pod_ready("default", "solo", is_ready).await?;
            check_holders_stay(&lab, SOLO_VIP, &["w12"], 2).await?;
        }
        site.wait_for_shares(SOLO_VIP, &["solo"]).await?;
        let mut sessions = open_sessions(&lab, "client", format!("{SOLO_VIP}:80").parse()?, 10, WAIT_TIMEOUT)?;
        let before = count_losses(&lab).await?;

        site.start_pod("next", "solo", "m").await?;
        site.wait_for_shares(SOLO_VIP, &["next", "solo"]).await?;
        lab.set_pod_ready("default", "solo", false).await?;
        for vip in [SOLO_VIP, SOLO_TWIN_VIP] {
            lab.wait_for_holders(vip, None, &["m"], WAIT_TIMEOUT).await?;
        }
        check_alive(&mut sessions, "the VIP has left the old Pod")?;

        let after = count_losses(&lab).await?;
        ensure!(after == before.map(|count| count + 2), "{before:?}, then {after:?}");
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        services
            .wait_for_event("solo", "the VIP follows the Service's Pods")
            .await
    })
}

/// w11 is first by the hash, but has no IPv4 hop to its peers. With IPv6 they remain its peers.
fn check_different_netmask(keeps_ipv6: bool) -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = FallbackFixture::start(&lab).await?;
        if !keeps_ipv6 {
            run_script(&lab, "w11", "ip -6 address flush dev eth0 scope global").await?;
        }
        let widen = "ip address add 10.31.188.11/15 dev eth0; ip address del 10.31.188.11/16 dev eth0";
        run_script(&lab, "w11", widen).await?;

        for owner in ["w11", "m"] {
            let affinity = format!(
                "purelb.io/node-affinity=kubernetes.io/hostname={}",
                lab.node(owner)?.name
            );
            annotate_service(&lab, "cluster", &affinity).await?;
            lab.wait_for_holders(CLUSTER_VIP, None, &[owner], WAIT_TIMEOUT).await?;
            site.wait_for_shares(SOLO_VIP, &["solo"]).await?;
            site.wait_for_shares(CLUSTER_VIP, &NODES).await?;
        }
        Ok(())
    })
}

#[test]
fn different_netmask_reaches_all_pods_in_dual_stack() -> Result<()> {
    check_different_netmask(true)
}

#[test]
fn different_netmask_reaches_all_pods_in_ipv4() -> Result<()> {
    check_different_netmask(false)
}

/// As on a Docker or Proxmox host, which takes a forwarded SYN for a second connection and changes its source port.
#[test]
fn client_behind_nat_on_the_bridge_is_served() -> Result<()> {
    const NAT_SCRIPT: &str = "sysctl -qw net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1
        ip link add nat up type veth peer name nat netns outside
        ip address add 192.0.2.1/24 dev nat
        ip route replace 10.31.200.0/24 dev lan
        ip -n outside address add 192.0.2.2/24 dev nat
        ip -n outside link set nat up
        ip -n outside route add 10.31.200.0/24 via 192.0.2.1
        iptables -t nat -A POSTROUTING -s 192.0.2.2 -j MASQUERADE";

    Lab::run(LabOptions::default(), async |lab| {
        let site = FallbackFixture::start(&lab).await?;
        run_script(&lab, ROOT, NAT_SCRIPT).await?;

        for vip in [SOLO_TWIN_VIP, SOLO_VIP] {
            let shares = site.connect_for("outside", vip, 3).await?;
            ensure!(shares.failed == 0, "{vip}: {shares:?}");
        }
        Ok(())
    })
}
