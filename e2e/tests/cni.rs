//! The product beside real CNI plugins: `make calico`, `make cilium` and `make flannel`.
//!
//! A plugin takes minutes to start, so each lab runs many steps. A lab continues after a failed step, and prints a
//! table of its measurements at the end.

mod cilium_features;
mod cilium_migration;
mod disruptions;
mod machine_settings;
mod reachability;
mod report;
mod site;

use anyhow::{Result, ensure};
use e2e::{CniPlugin, Lab, LabOptions, PodNetwork, ProxyMode};

use crate::failover::TAKEOVER_DELAY_ENV;
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, get_field, wait_for_http};
use machine_settings::MachineSysctls;
use site::{CniSite, OWNER, pod_name};

#[test]
#[ignore = "needs Calico: make calico"]
fn calico_works_with_its_bgp_mesh() -> Result<()> {
    check_platform("Calico, BGP mesh", CniPlugin::Calico, ProxyMode::Nftables)
}

#[test]
#[ignore = "needs Calico: make calico"]
fn calico_works_with_vxlan() -> Result<()> {
    check_platform("Calico, VXLAN", CniPlugin::CalicoVxlan, ProxyMode::Iptables)
}

#[test]
#[ignore = "needs Calico: make calico"]
fn calico_uses_a_closed_vlan_with_its_bgp_mesh() -> Result<()> {
    check_calico_on_vlan(CniPlugin::Calico, ProxyMode::Nftables)
}

#[test]
#[ignore = "needs Calico: make calico"]
fn calico_uses_a_closed_vlan_with_vxlan() -> Result<()> {
    check_calico_on_vlan(CniPlugin::CalicoVxlan, ProxyMode::Iptables)
}

#[test]
#[ignore = "needs Calico: make calico"]
fn calico_defaults_allow_moving_ipv6_vips() -> Result<()> {
    let options = LabOptions {
        pods: PodNetwork::Cni(CniPlugin::Calico),
        proxy: ProxyMode::Nftables,
        hidden_vips: false,
        ..LabOptions::fresh_api_server()
    };
    Lab::run(options, async |lab| {
        crate::hidden_vips::ipv6::check_moving_vips(&lab, Some(CniPlugin::Calico)).await
    })
}

fn check_calico_on_vlan(plugin: CniPlugin, proxy: ProxyMode) -> Result<()> {
    let options = LabOptions {
        pods: PodNetwork::Cni(plugin),
        proxy,
        ..LabOptions::fresh_api_server()
    };
    Lab::run(options, async |lab| {
        crate::vlan::calico::check_slaac_vlan(&lab, Some(plugin)).await
    })
}

#[test]
#[ignore = "needs Flannel: make flannel"]
fn flannel_works_with_kube_proxy() -> Result<()> {
    check_platform("Flannel, kube-proxy", CniPlugin::Flannel, ProxyMode::Iptables)
}

/// Flannel prefers a permanent address to one with a lease, unless it is deprecated.
#[test]
#[ignore = "needs Flannel: make flannel"]
fn flannel_keeps_dhcp_address_after_restart() -> Result<()> {
    let options = LabOptions {
        pods: PodNetwork::Cni(CniPlugin::Flannel),
        proxy: ProxyMode::Iptables,
        ..LabOptions::fresh_api_server()
    };
    Lab::run(options, async |lab| {
        let site = CniSite::start(&lab, CniPlugin::Flannel, ProxyMode::Iptables).await?;
        let owner = lab.node(OWNER)?;
        let lease = format!(
            "ip address change {}/16 dev eth0 valid_lft 86400 preferred_lft 86400",
            owner.ipv4
        );
        lab.exec(OWNER, lease.split(' ')).await?;
        site.wait_for_owner().await?;

        let node = format!("node/{}", owner.name);
        lab.kubectl(["annotate", &node, "flannel.alpha.coreos.com/public-ip-"])
            .await?;
        site.plugin.restart(&lab, OWNER).await?;
        let path = r"{.metadata.annotations.flannel\.alpha\.coreos\.com/public-ip}";
        let choice = KubectlQuery::field(&lab, "default", &node, path);
        let choice = choice.wait_for(LONG_TIMEOUT, |address| !address.is_empty()).await?;
        ensure!(choice == owner.ipv4.to_string(), "Flannel's tunnel ends at {choice}");

        let pod = format!("pod/{}", pod_name(OWNER));
        let pod_ip = get_field(&lab, "default", &pod, "{.status.podIP}").await?;
        wait_for_http(&lab, "w12", &pod_ip, LONG_TIMEOUT).await
    })
}

#[test]
#[ignore = "needs Cilium: make cilium"]
fn cilium_works_with_kube_proxy() -> Result<()> {
    check_platform("Cilium, kube-proxy", CniPlugin::Cilium, ProxyMode::Iptables)
}

#[test]
#[ignore = "needs Cilium: make cilium"]
fn cilium_works_without_kube_proxy() -> Result<()> {
    check_platform("Cilium, kubeProxyReplacement", CniPlugin::Cilium, ProxyMode::None)
}

#[test]
#[ignore = "needs Cilium: make cilium"]
fn cilium_works_with_maglev_and_dsr() -> Result<()> {
    check_platform("Cilium, Maglev and DSR", CniPlugin::CiliumDsr, ProxyMode::None)
}

#[test]
#[ignore = "needs Cilium: make cilium"]
fn cilium_keeps_connections_of_paused_owner() -> Result<()> {
    let options = LabOptions {
        pods: PodNetwork::Cni(CniPlugin::Cilium),
        proxy: ProxyMode::None,
        ..LabOptions::fresh_api_server()
    };
    Lab::run(options, async |lab| {
        let mut site = CniSite::start_with_env(&lab, CniPlugin::Cilium, ProxyMode::None, &[TAKEOVER_DELAY_ENV]).await?;
        site.run_step("pause", disruptions::check_pause).await;
        println!(
            "\n{}",
            site.report.table("Cilium, kubeProxyReplacement, takeover delay")
        );
        site.report.check_no_failures()
    })
}

#[test]
#[ignore = "needs Cilium: make cilium"]
fn cilium_keeps_connections_without_preemption() -> Result<()> {
    let options = LabOptions {
        pods: PodNetwork::Cni(CniPlugin::Cilium),
        proxy: ProxyMode::None,
        ..LabOptions::fresh_api_server()
    };
    Lab::run(options, async |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;
        crate::preemption::check_planned_changes(&lab).await
    })
}

#[test]
#[ignore = "needs Cilium: make cilium"]
fn cilium_migration_keeps_addresses() -> Result<()> {
    let options = LabOptions {
        nodes: 2,
        pods: PodNetwork::Cni(CniPlugin::CiliumL2),
        proxy: ProxyMode::None,
        ..LabOptions::fresh_api_server()
    };
    Lab::run(options, async |lab| cilium_migration::check_migrations(&lab).await)
}

fn check_platform(title: &str, plugin: CniPlugin, proxy: ProxyMode) -> Result<()> {
    let options = LabOptions {
        pods: PodNetwork::Cni(plugin),
        proxy,
        ..LabOptions::fresh_api_server()
    };
    let sysctls = MachineSysctls::read();

    let mut cgroup_dir = None;
    let outcome = Lab::run(options, async |lab| {
        cgroup_dir = Some(lab.cgroup_dir());
        println!("{title}: {:.0?}", lab.timeline());

        let mut site = CniSite::start(&lab, plugin, proxy).await?;
        run_steps(&mut site).await;
        println!("\n{}", site.report.table(title));
        lab.check_processes()?;
        site.report.check_no_failures()
    });

    sysctls.check_unchanged()?;
    if let Some(directory) = cgroup_dir {
        ensure!(!directory.exists(), "{} is left behind", directory.display());
    }
    outcome
}

async fn run_steps(site: &mut CniSite<'_>) {
    site.run_step("new connections", reachability::check_new_connections)
        .await;
    site.run_step("traffic counters", reachability::check_traffic_counters)
        .await;
    site.run_step("node's ports", reachability::check_node_ports).await;
    site.run_step("agent restart", disruptions::check_agent_restart).await;
    site.run_step("agent kill", disruptions::check_agent_kill).await;
    site.run_step("drain", disruptions::check_drain).await;
    site.run_step("Pod network", reachability::check_pod_network).await;
    site.run_step("cable cut", disruptions::check_cable_cut).await;
    site.run_step("plugin restart", disruptions::check_plugin_restart).await;
    if site.plugin == CniPlugin::CiliumDsr {
        site.run_step("client's address", cilium_features::check_dsr).await;
        site.run_step("LB-IPAM", cilium_features::check_lb_ipam).await;
        return;
    }
    if !site.has_kube_proxy {
        site.run_step("markPodsOfDeadNodes", disruptions::check_pod_marking)
            .await;
    }

    if site.has_kube_proxy {
        site.run_step("without forwarding", disruptions::check_without_forwarding)
            .await;
    }
    site.run_step("VLAN", reachability::check_vlan).await;
    // The demo's BIRD can't run beside Calico's. `routing::calico_bgp` has Calico advertise routed VIPs instead.
    if site.plugin != CniPlugin::Calico {
        site.run_step("demo", reachability::check_demo_services).await;
    }
    if site.plugin == CniPlugin::Cilium {
        site.run_step("Cilium's BGP", cilium_features::check_bgp).await;
        // Must be last: after denied connections, the owner serves that client without forwarding for five minutes.
        site.run_step("NetworkPolicy", cilium_features::check_network_policy)
            .await;
    }
}
