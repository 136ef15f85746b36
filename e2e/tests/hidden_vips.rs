//! Agents hide local VIPs from the programs that would take them for the node IP. For Talos, MicroK8s, Flannel and
//! Calico, the tests write what these would write into the API.

pub(crate) mod ipv6;

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use crds::lbnodeagent::HIDDEN_INTERFACE;
use e2e::failover_fixture::{VIP, VIP6, ipv6_service};
use e2e::{
    DeploymentManifest, FailoverFixture, GroupManifest, HttpSession, Lab, LabOptions, NODES, ProductVersion,
    ServiceManifest, assert_stays, join_manifests, wait_until,
};
use serde_json::json;

use crate::distributions::set_internal_ipv4;
use crate::fixtures::calico::{annotate_node, annotate_real_ips, apply_calico_node};
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, PROBE_MARGIN, WAIT_TIMEOUT, exclude_node, local_group, open_sessions,
    wait_for_announced_reason, wait_for_check_output, wait_for_http, wait_for_ready_agent, wait_for_sole_holder,
};
use crate::vlan::site::{
    CLIENTS, CLUSTER_VIP, LOCAL_VIP, add_vlan, check_sessions, connect, group_with_gateways, run_on_nodes, run_script,
    vlan_services, wait_for_answers_with_each_rp_filter,
};

/// The first address of `local_group`, which is above the node IPs.
const HIGH_VIP: &str = "10.31.200.1";

/// Options under which [`Lab::addresses`] tells the links apart.
fn options() -> LabOptions {
    LabOptions {
        hidden_vips: false,
        ..LabOptions::default()
    }
}

fn one_node() -> LabOptions {
    LabOptions {
        hidden_vips: false,
        ..LabOptions::one_node()
    }
}

/// Waits until a node has a VIP on `interface`, and on no other link.
async fn wait_for_link(lab: &Lab, node: &str, vip: &str, interface: &str) -> Result<()> {
    let description = format!("{node} has {vip} only on {interface}");
    wait_until(&description, WAIT_TIMEOUT, || check_link(lab, node, vip, interface)).await
}

async fn check_link(lab: &Lab, node: &str, vip: &str, interface: &str) -> Result<()> {
    let output = lab.exec(node, ["ip", "-oneline", "address", "show", "to", vip]).await?;
    let links: Vec<_> = output.lines().map(|line| line.split_whitespace().nth(1)).collect();
    ensure!(links == [Some(interface)], "{output}");
    Ok(())
}

async fn wait_for_link_removal(lab: &Lab, node: &str) -> Result<()> {
    wait_until("the link for hidden VIPs is gone", WAIT_TIMEOUT, async || {
        let links = lab.exec(node, ["ip", "-brief", "link"]).await?;
        ensure!(!links.contains(HIDDEN_INTERFACE), "{links}");
        Ok(())
    })
    .await
}

async fn wait_for_explanation(lab: &Lab, service: &str, expected: &str) -> Result<()> {
    wait_until(&format!("explain says {expected:?}"), WAIT_TIMEOUT, async || {
        let output = lab.run_plugin(["explain", service]).await?.stdout;
        let words: Vec<&str> = output.split_whitespace().collect();
        ensure!(words.join(" ").contains(expected), "{output}");
        Ok(())
    })
    .await
}

fn open_web_sessions(lab: &Lab, ns: &str) -> Result<Vec<HttpSession>> {
    open_sessions(lab, ns, SocketAddr::new(VIP.into(), 80), 5, WAIT_TIMEOUT)
}

#[test]
fn vip_is_hidden_and_unhidden_in_service() -> Result<()> {
    Lab::run(options(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        lab.apply(&ipv6_service()).await?;
        let vip = VIP.to_string();
        wait_for_link_removal(&lab, "w11").await?;
        let mut sessions = open_web_sessions(&lab, "client")?;
        let problem = KubectlQuery::lbnode(&lab, "w11", "{.status.problem}")?;
        let mut wait_for_service_on = async |interface: &str| {
            wait_for_link(&lab, "w11", &vip, interface).await?;
            run_script(&lab, "client", "ip neighbour flush all").await?;
            fixture.wait_for_neighbor("client", "w11").await?;
            fixture.check_sole_owner("w11").await?;
            check_sessions(&mut sessions)
        };

        lab.set_hidden(Some(true)).await?;
        wait_for_service_on(HIDDEN_INTERFACE).await?;
        wait_for_sole_holder(&lab, &VIP6.to_string(), Some("eth0"), WAIT_TIMEOUT).await?;
        wait_for_explanation(
            &lab,
            "web",
            "is on dummy-vip0, because the LBNodeAgent has hidden: true",
        )
        .await?;
        let announcing = KubectlQuery::lbnode(&lab, "w11", "{.status.announcing}")?;
        announcing
            .wait_for_texts(&[r#""hidden":"Configured""#, r#""interface":"eth0""#], WAIT_TIMEOUT)
            .await?;
        let service = lab.kubectl(["describe", "service", "web"]).await?;
        ensure!(
            service.contains("eth0") && !service.contains(HIDDEN_INTERFACE),
            "{service}"
        );

        // kube-proxy's strictARP does this.
        run_script(&lab, "w11", "sysctl -qw net.ipv4.conf.all.arp_ignore=1").await?;
        wait_for_service_on("eth0").await?;
        problem
            .wait_for_texts(&["hidden: true", "arp_ignore"], WAIT_TIMEOUT)
            .await?;
        wait_for_explanation(&lab, "web", "can't be hidden, because the sysctl arp_ignore").await?;
        run_script(&lab, "w11", "sysctl -qw net.ipv4.conf.all.arp_ignore=0").await?;
        wait_for_service_on(HIDDEN_INTERFACE).await?;
        problem.wait_for_value("", WAIT_TIMEOUT).await?;

        annotate_real_ips(&lab).await?;
        for method in ["cidr=10.31.0.0/16", "interface=.*"] {
            apply_calico_node(&lab, &format!("IP=autodetect IP_AUTODETECTION_METHOD={method}")).await?;
            wait_for_service_on("eth0").await?;
            problem
                .wait_for_text("Calico's autodetection method", WAIT_TIMEOUT)
                .await?;
            lab.kubectl(["delete", "daemonset", "calico-node", "-n", "kube-system"])
                .await?;
            wait_for_service_on(HIDDEN_INTERFACE).await?;
        }

        lab.set_hidden(None).await?;
        wait_for_service_on("eth0").await?;
        wait_for_link_removal(&lab, "w11").await?;
        let repairs = r#"purelb_lbnodeagent_kernel_corrections_total{kind="restored"}"#;
        ensure!(
            fixture.metric("w11", repairs).await? < 1.0,
            "a change of links counts as a repair"
        );
        Ok(())
    })
}

#[test]
fn own_connections_of_owner_survive_a_move() -> Result<()> {
    Lab::run(LabOptions::with_hidden_vips(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        wait_for_link(&lab, "w11", &VIP.to_string(), HIDDEN_INTERFACE).await?;
        let mut sessions = open_web_sessions(&lab, "w11")?;
        let owner = lab.node("w11")?;
        ensure!(sessions[0].local_addr()?.ip() == owner.ipv4);

        exclude_node(&lab, &owner.name).await?;
        fixture.wait_for_owner("w12").await?;
        let routes = run_script(&lab, "w11", &format!("ip route show table local {VIP}")).await?;
        ensure!(routes.is_empty(), "{routes}");
        check_sessions(&mut sessions)
    })
}

#[test]
fn adopted_vips_stay_hidden_after_the_adoption_and_a_restart() -> Result<()> {
    Lab::run(options(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let (vip, owner) = (VIP.to_string(), lab.node("w11")?);
        let mut sessions = open_web_sessions(&lab, "client")?;
        let reason = KubectlQuery::lbnode(&lab, "w11", "{.status.announcing[*].addresses[*].hidden}")?;
        let set_node_ip = async |program: &str, ip: &str| match program {
            "Calico" => annotate_node(&lab, "w11", &format!("IPv4Address={ip}/16")).await,
            "Kubelet" => set_internal_ipv4(&lab, "w11", ip).await,
            _ => {
                let annotation = format!("flannel.alpha.coreos.com/public-ip={ip}");
                lab.kubectl(["annotate", "--overwrite", "node", &owner.name, &annotation])
                    .await
                    .map(drop)
            }
        };

        for program in ["Flannel", "Kubelet", "Calico"] {
            lab.set_hidden(Some(false)).await?;
            wait_for_link_removal(&lab, "w11").await?;
            lab.set_hidden(None).await?;

            set_node_ip(program, &vip).await?;
            reason
                .wait_for_value(&format!("AdoptedBy{program}"), WAIT_TIMEOUT)
                .await?;
            set_node_ip(program, &owner.ipv4.to_string()).await?;
            let problem = KubectlQuery::lbnode(&lab, "w11", "{.status.problem}")?;
            problem.wait_for_value("", WAIT_TIMEOUT).await?;
            fixture.wait_for_owner("w11").await?;
            check_link(&lab, "w11", &vip, HIDDEN_INTERFACE).await?;
            check_sessions(&mut sessions)?;
        }

        fixture.agent("w11")?.stop().await?;
        lab.start_agent("w11").await?;
        wait_for_ready_agent(&lab, "w11").await?;
        fixture.wait_for_owner("w11").await?;
        check_link(&lab, "w11", &vip, HIDDEN_INTERFACE).await?;
        reason.wait_for_value("AdoptedByCalico", WAIT_TIMEOUT).await
    })
}

#[test]
fn single_microk8s_node_keeps_its_list_of_addresses() -> Result<()> {
    Lab::run(one_node(), async |lab| {
        lab.install().await?;
        lab.kubectl(["label", "nodes", "--all", "microk8s.io/cluster=true"])
            .await?;
        annotate_real_ips(&lab).await?;
        apply_calico_node(&lab, "IP=autodetect").await?;
        let product = lab.start_product().await?;
        let before = lab.exec("m", ["hostname", "-I"]).await?;
        let monitor = lab.start_process("m", "monitor", ["ip", "-4", "-oneline", "monitor", "address"], &[])?;

        lab.apply(&join_manifests(&[&local_group(), &ServiceManifest::web("web")]))
            .await?;
        wait_for_announced_reason(&lab, "web", "Announced").await?;
        let after = lab.exec("m", ["hostname", "-I"]).await?;
        ensure!(before == after, "{before} has become {after}");

        product.agent("m")?.stop().await?;
        let agent = lab.start_agent("m").await?;
        agent.wait_for_log("go to dummy-lb0", WAIT_TIMEOUT).await?;
        wait_for_explanation(&lab, "web", "a single MicroK8s node").await?;
        lab.exec("client", ["arping", "-f", "-w5", "-I", "eth0", HIGH_VIP])
            .await?;
        let changes = monitor.log();
        ensure!(changes.contains(HIGH_VIP) && !changes.contains("eth0"), "{changes}");

        // An agent that won't be replaced leaves nothing behind.
        lab.kubectl(["delete", "daemonset", "lbnodeagent", "-n", "purelb"])
            .await?;
        agent.stop().await?;
        wait_for_link_removal(&lab, "m").await
    })
}

/// Marks all nodes as running Talos.
pub(crate) async fn pretend_talos(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        let status = json!({"nodeInfo": {"osImage": "Talos (v1.13.9)"}});
        lab.patch_status("node", "", &node.name, status).await?;
    }
    Ok(())
}

async fn set_control_plane_role(lab: &Lab, has_role: bool) -> Result<()> {
    let label = format!(
        "node-role.kubernetes.io/control-plane{}",
        if has_role { "=" } else { "-" }
    );
    lab.kubectl(["label", "--overwrite", "node", &lab.node("m")?.name, &label])
        .await
        .map(drop)
}

/// Waits until Talos would choose `expected` on m: the lowest address with global scope on a link that is up.
async fn wait_for_lowest_address(lab: &Lab, expected: &str) -> Result<()> {
    wait_until(&format!("Talos chooses {expected}"), WAIT_TIMEOUT, async || {
        let output = run_script(lab, "m", "ip -4 -brief address show up scope global").await?;
        let ips = output
            .split_whitespace()
            .filter_map(|word| word.split('/').next()?.parse().ok());
        let lowest: Option<std::net::Ipv4Addr> = ips.min();
        ensure!(lowest == Some(expected.parse()?), "{output}");
        Ok(())
    })
    .await
}

#[test]
fn talos_sees_no_vip_below_the_node_ip() -> Result<()> {
    const LOW_VIP: &str = "10.31.100.1";
    const ROUTED_VIP: &str = "10.20.0.1";

    Lab::run(one_node(), async |lab| {
        lab.install().await?;
        pretend_talos(&lab).await?;
        set_control_plane_role(&lab, false).await?;
        lab.start_product().await?;
        lab.apply(&join_manifests(&[
            &local_group(),
            &GroupManifest::local("low", "10.31.100.1-10.31.100.9", "10.31.0.0/16"),
            &GroupManifest::remote("routed", "10.20.0.1-10.20.0.9", "10.20.0.0/24"),
            &ServiceManifest::web("high"),
            &ServiceManifest::web("low").group("low"),
            &ServiceManifest::web("routed").group("routed"),
        ]))
        .await?;
        for service in ["high", "low", "routed"] {
            wait_for_announced_reason(&lab, service, "Announced").await?;
        }

        wait_for_lowest_address(&lab, "10.31.188.1").await?;
        for (vip, interface) in [
            (HIGH_VIP, "eth0"),
            (LOW_VIP, HIDDEN_INTERFACE),
            (ROUTED_VIP, "kube-lb0"),
        ] {
            check_link(&lab, "m", vip, interface).await?;
        }
        wait_for_explanation(&lab, "low", "Talos would take it").await?;

        lab.set_hidden(Some(false)).await?;
        wait_for_link(&lab, "m", LOW_VIP, "eth0").await?;
        wait_for_lowest_address(&lab, ROUTED_VIP).await?;
        lab.set_hidden(None).await?;
        wait_for_lowest_address(&lab, "10.31.188.1").await?;
        check_link(&lab, "m", ROUTED_VIP, "kube-lb0").await
    })
}

#[test]
fn talos_sees_no_vip_beside_etcd_or_kubespan() -> Result<()> {
    Lab::run(one_node(), async |lab| {
        lab.install().await?;
        pretend_talos(&lab).await?;
        let product = lab.start_product().await?;
        let monitor = lab.start_process("m", "monitor", ["ip", "-4", "-oneline", "monitor", "address"], &[])?;
        lab.apply(&join_manifests(&[&local_group(), &ServiceManifest::web("web")]))
            .await?;
        wait_for_link(&lab, "m", HIGH_VIP, HIDDEN_INTERFACE).await?;

        product.agent("m")?.stop().await?;
        lab.start_agent("m").await?;
        wait_for_ready_agent(&lab, "m").await?;
        wait_for_explanation(&lab, "web", "Talos restarts etcd").await?;
        let changes = monitor.log();
        ensure!(!changes.contains("eth0"), "etcd restarts: {changes}");

        set_control_plane_role(&lab, false).await?;
        wait_for_link(&lab, "m", HIGH_VIP, "eth0").await?;
        run_script(&lab, "m", "ip link add kubespan type bridge").await?;
        wait_for_link(&lab, "m", HIGH_VIP, HIDDEN_INTERFACE).await?;
        wait_for_explanation(&lab, "web", "KubeSpan").await?;
        run_script(&lab, "m", "ip link delete kubespan").await?;
        wait_for_link(&lab, "m", HIGH_VIP, "eth0").await
    })
}

#[test]
fn k3s_finds_no_vip_on_the_interface_of_its_node_ip() -> Result<()> {
    Lab::run(one_node(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        lab.apply(&join_manifests(&[&local_group(), &ServiceManifest::web("web")]))
            .await?;

        for (flags, interface) in [
            ("--flannel-iface eth0", HIDDEN_INTERFACE),
            ("--flannel-iface eth1", "eth0"),
            ("--flannel-iface eth0", HIDDEN_INTERFACE),
            ("--flannel-iface eth0 --node-ip 10.31.188.1", "eth0"),
        ] {
            let arguments: Vec<&str> = std::iter::once("server").chain(flags.split(' ')).collect();
            let annotation = format!("k3s.io/node-args={}", json!(arguments));
            lab.kubectl(["annotate", "--overwrite", "nodes", "--all", &annotation])
                .await?;
            wait_for_link(&lab, "m", HIGH_VIP, interface).await?;
        }
        Ok(())
    })
}

#[test]
fn vlan_without_node_ips_stays_out_of_calicos_sight() -> Result<()> {
    Lab::run(options(), async |lab| {
        lab.install().await?;
        add_vlan(&lab).await?;
        annotate_real_ips(&lab).await?;
        apply_calico_node(&lab, "IP=autodetect").await?;
        lab.start_product().await?;
        lab.apply(&join_manifests(&[
            &local_group(),
            &group_with_gateways(),
            &DeploymentManifest::web("default", 3),
            &ServiceManifest::web("home"),
            &vlan_services(),
        ]))
        .await?;
        let check_calicos_view = async || {
            for node in NODES {
                let addresses = run_script(&lab, node, "ip -4 -oneline address show dev eth1").await?;
                ensure!(addresses.is_empty(), "Calico takes {addresses}");
            }
            Ok(())
        };

        wait_for_answers_with_each_rp_filter(&lab, &CLIENTS, &[CLUSTER_VIP, LOCAL_VIP]).await?;
        check_calicos_view().await?;
        let home_owner = wait_for_sole_holder(&lab, HIGH_VIP, Some("eth0"), WAIT_TIMEOUT).await?;

        // Hiding removes the link's last address, and the kernel removes its routes with it.
        apply_calico_node(&lab, "IP=none").await?;
        lab.kubectl("delete pods -n kube-system -l k8s-app=calico-node --force".split(' '))
            .await?;
        let owner = wait_for_sole_holder(&lab, CLUSTER_VIP, Some("eth1"), WAIT_TIMEOUT).await?;
        let mut sessions = connect(&lab, "outside", CLUSTER_VIP)?;
        apply_calico_node(&lab, "IP=autodetect").await?;
        wait_for_link(&lab, &owner, CLUSTER_VIP, HIDDEN_INTERFACE).await?;
        check_sessions(&mut sessions)?;

        // VIPs that can't be hidden leave only this link.
        run_on_nodes(&lab, "sysctl -qw net.ipv4.conf.all.arp_ignore=1").await?;
        lab.wait_for_holders(CLUSTER_VIP, None, &[], WAIT_TIMEOUT).await?;
        wait_for_explanation(&lab, "vlan-local", "first-found would take the VIP").await?;
        wait_for_check_output(&lab, &["PLB221", "192.168.56.0/24"], WAIT_TIMEOUT).await?;
        let check = lab.run_plugin(["check"]).await?.stdout;
        ensure!(!check.contains("PLB301"), "{check}");
        assert_stays("the other VIP stays", 3 * PROBE_MARGIN, async || {
            check_calicos_view().await?;
            lab.check_holders(HIGH_VIP, None, &[&home_owner]).await
        })
        .await?;
        wait_for_http(&lab, "client", HIGH_VIP, WAIT_TIMEOUT).await?;

        run_on_nodes(&lab, "sysctl -qw net.ipv4.conf.all.arp_ignore=0").await?;
        wait_for_http(&lab, "outside", CLUSTER_VIP, LONG_TIMEOUT).await
    })
}

#[test]
fn last_release_takes_over_hidden_vips() -> Result<()> {
    let released = ProductVersion::last_release()?;
    Lab::run(one_node(), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.set_hidden(Some(true)).await?;
        let services = [
            ServiceManifest::web("web"),
            ServiceManifest::web("gone").addresses("10.31.200.9"),
        ];
        lab.apply(&join_manifests(&[&local_group(), &services[0], &services[1]]))
            .await?;
        for vip in [HIGH_VIP, "10.31.200.9"] {
            wait_for_link(&lab, "m", vip, HIDDEN_INTERFACE).await?;
        }

        product.agent("m")?.kill().await?;
        lab.kubectl(["delete", "service", "gone"]).await?;
        lab.install_version(&released).await?;
        lab.start_agent_version(&released, "m").await?;
        lab.wait_for_holders("10.31.200.9", None, &[], WAIT_TIMEOUT).await?;
        check_link(&lab, "m", HIGH_VIP, HIDDEN_INTERFACE).await?;

        lab.set_hidden(Some(false)).await?;
        wait_for_link(&lab, "m", HIGH_VIP, "eth0").await?;
        wait_until("no hidden VIP is local any more", WAIT_TIMEOUT, async || {
            let routes = run_script(&lab, "m", "ip -4 route show table local").await?;
            ensure!(!routes.contains(HIDDEN_INTERFACE), "{routes}");
            Ok(())
        })
        .await
    })
}
