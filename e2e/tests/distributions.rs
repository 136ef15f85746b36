//! Other programs of a node beside the addresses of Services. Avahi is real. For Talos, k3s and Flannel, the tests
//! write what these would write into the API.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use crds::lbnodeagent::HIDDEN_INTERFACE;
use e2e::failover_fixture::{VIP, VIP6, ipv6_service};
use e2e::product_launcher::ProductVersion;
use e2e::{FailoverFixture, GroupManifest, Lab, LabOptions, ServiceManifest, assert_stays, join_manifests, wait_until};
use serde_json::json;

use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, PROBE_MARGIN, WAIT_TIMEOUT, awaits_next_agent, check_holders_stay, exclude_node,
    get_field, local_group, merge_patch, open_sessions, wait_for_announced_reason, wait_for_http, wait_for_ready_agent,
    wait_for_sole_holder,
};

/// The first address of `local_group`.
const LOCAL_VIP: &str = "10.31.200.1";
const SHOW_LOCAL_VIP: [&str; 6] = ["ip", "-oneline", "address", "show", "to", LOCAL_VIP];
/// Below the addresses of the nodes.
const ROUTED_VIP: &str = "10.20.0.1";

async fn create_local_service(lab: &Lab) -> Result<()> {
    lab.apply(&join_manifests(&[&local_group(), &ServiceManifest::web("web")]))
        .await?;
    lab.wait_for_holders(LOCAL_VIP, Some("eth0"), &["m"], WAIT_TIMEOUT)
        .await?;
    wait_for_announced_reason(lab, "web", "Announced").await
}

pub(crate) async fn set_internal_ipv4(lab: &Lab, node: &str, ip: &str) -> Result<()> {
    set_internal_ips(lab, node, ip, &lab.node(node)?.ipv6.to_string()).await
}

pub(crate) async fn set_internal_ips(lab: &Lab, node: &str, ipv4: &str, ipv6: &str) -> Result<()> {
    let node = lab.node(node)?;
    let addresses = [ipv4, ipv6].map(|ip| json!({"type": "InternalIP", "address": ip}));
    lab.patch_status("node", "", &node.name, json!({"addresses": addresses}))
        .await
}

fn problem_of<'a>(lab: &'a Lab, node: &str) -> Result<KubectlQuery<'a>> {
    KubectlQuery::lbnode(lab, node, "{.status.problem}")
}

/// Waits until the local address is renewed and deprecated.
async fn wait_for_deprecation(lab: &Lab) -> Result<()> {
    wait_until("the VIP is deprecated", WAIT_TIMEOUT, async || {
        let line = lab.exec("m", SHOW_LOCAL_VIP).await?;
        ensure!(!awaits_next_agent(&line) && line.contains("deprecated"), "{line}");
        Ok(())
    })
    .await
}

#[test]
fn vips_leave_node_whose_kubelet_took_one() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let group = GroupManifest::remote("low", "10.20.0.1-10.20.0.9", "10.20.0.0/24");
        lab.apply(&join_manifests(&[&group, &ServiceManifest::web("low").group("low")]))
            .await?;
        lab.wait_for_holders(ROUTED_VIP, None, &["m", "w11", "w12"], WAIT_TIMEOUT)
            .await?;
        wait_for_announced_reason(&lab, "low", "Announced").await?;

        set_internal_ipv4(&lab, "m", ROUTED_VIP).await?;
        lab.wait_for_holders(ROUTED_VIP, None, &["w11", "w12"], WAIT_TIMEOUT)
            .await?;
        problem_of(&lab, "m")?
            .wait_for_text("nodeIP.validSubnets", WAIT_TIMEOUT)
            .await?;
        let check = lab.run_plugin(["check"]).await?.stdout;
        ensure!(check.contains("PLB222") && !check.contains("PLB303"), "{check}");

        // Talos returns to the node's own address, and would leave it again.
        set_internal_ipv4(&lab, "m", "10.31.188.1").await?;
        let is_withheld = || lab.check_holders(ROUTED_VIP, None, &["w11", "w12"]);
        assert_stays("m withholds the address", 3 * PROBE_MARGIN, is_withheld).await?;

        // An agent starts with the routed address as that of its host, so that it cannot gossip. It stops.
        fixture.agent("w12")?.kill().await?;
        set_internal_ipv4(&lab, "w12", ROUTED_VIP).await?;
        let agent = lab.start_agent_with_env("w12", &[("PURELB_HOST", ROUTED_VIP)]).await?;
        lab.wait_for_holders(ROUTED_VIP, None, &["w11"], LONG_TIMEOUT).await?;
        let vip = VIP.to_string();
        check_holders_stay(&lab, &vip, &["w11"], 2).await?;
        ensure!(tokio::time::timeout(LONG_TIMEOUT, agent.wait()).await??.success());

        // A local VIP that may not be hidden leaves too.
        lab.set_hidden(Some(false)).await?;
        set_internal_ipv4(&lab, "w11", &vip).await?;
        problem_of(&lab, "w11")?
            .wait_for_text("announces no local IPv4", WAIT_TIMEOUT)
            .await?;
        set_internal_ipv4(&lab, "w11", "10.31.188.11").await?;
        lab.wait_for_holders(&vip, None, &["m"], LONG_TIMEOUT).await?;
        wait_for_http(&lab, "client", &vip, WAIT_TIMEOUT).await
    })
}

#[test]
fn local_vip_has_one_holder_while_all_nodes_share_an_internal_ip() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let group = GroupManifest::remote("low", "10.20.0.1-10.20.0.9", "10.20.0.0/24");
        lab.apply(&join_manifests(&[&group, &ServiceManifest::web("low").group("low")]))
            .await?;
        wait_for_announced_reason(&lab, "low", "Announced").await?;

        for node in lab.nodes() {
            fixture.agent(&node.ns)?.kill().await?;
            set_internal_ipv4(&lab, &node.ns, ROUTED_VIP).await?;
        }
        for node in lab.nodes() {
            lab.start_agent(&node.ns).await?;
        }
        let vip = VIP.to_string();
        lab.wait_for_holders(&vip, None, &["m"], LONG_TIMEOUT).await?;
        check_holders_stay(&lab, &vip, &["m"], 2).await?;

        for node in lab.nodes() {
            set_internal_ipv4(&lab, &node.ns, &node.ipv4.to_string()).await?;
        }
        lab.wait_for_holders(&vip, None, &["w11"], LONG_TIMEOUT).await
    })
}

#[test]
fn single_node_reports_taken_vip_and_keeps_it() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        create_local_service(&lab).await?;
        let problem = problem_of(&lab, "m")?;
        let set_flannel_ip = async |ip: &str| {
            let annotation = format!("flannel.alpha.coreos.com/public-ip={ip}");
            lab.kubectl(["annotate", "--overwrite", "nodes", "--all", &annotation])
                .await
        };

        set_flannel_ip(LOCAL_VIP).await?;
        problem.wait_for_text("Flannel took 10.31.200.1", WAIT_TIMEOUT).await?;
        set_flannel_ip("10.31.188.1").await?;
        problem.wait_for_value("", WAIT_TIMEOUT).await?;

        set_internal_ipv4(&lab, "m", LOCAL_VIP).await?;
        problem
            .wait_for_text("the kubelet took 10.31.200.1", WAIT_TIMEOUT)
            .await?;
        let is_hidden = || lab.check_holders(LOCAL_VIP, Some(HIDDEN_INTERFACE), &["m"]);
        assert_stays("m keeps the VIP", 3 * PROBE_MARGIN, is_hidden).await
    })
}

#[test]
fn avahi_publishes_vip_only_with_preferred_lifetime() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        create_local_service(&lab).await?;

        let config = "[server]\nhost-name=m\nenable-dbus=no\nallow-interfaces=eth0\n";
        std::fs::write(lab.host_path("/run/lab/avahi.conf"), config)?;
        let command = "avahi-daemon --file /run/lab/avahi.conf --no-drop-root --no-chroot --no-rlimits";
        let avahi = lab.start_process("m", "avahi", command.split(' '), &[])?;
        avahi.wait_for_log("Server startup complete", WAIT_TIMEOUT).await?;
        let record = |ip: &str| format!("new address record for {ip} ");
        let log = avahi.log();
        ensure!(
            log.contains(&record("10.31.188.1")) && !log.contains(&record(LOCAL_VIP)),
            "{log}"
        );

        let setting = r#"{"spec":{"local":{"addressConfig":{"localInterface":{"preferredLifetime":300}}}}}"#;
        merge_patch(&lab, "lbna/default", setting).await?;
        avahi.wait_for_log(&record(LOCAL_VIP), WAIT_TIMEOUT).await
    })
}

#[test]
fn last_release_and_this_one_change_address_in_place() -> Result<()> {
    let released = ProductVersion::last_release()?;
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        let monitor = lab.start_process("m", "monitor", ["ip", "-4", "-oneline", "monitor", "address"], &[])?;
        let mut agent = lab.start_agent_version(&released, "m").await?;
        create_local_service(&lab).await?;
        wait_for_deprecation(&lab).await?;

        // A killed agent leaves the address as it is, and a stopped one shortens its lifetime.
        agent.kill().await?;
        agent = lab.start_agent("m").await?;
        wait_for_ready_agent(&lab, "m").await?;
        wait_for_deprecation(&lab).await?;
        agent.stop().await?;
        lab.start_agent_version(&released, "m").await?;
        wait_for_deprecation(&lab).await?;

        let changes = monitor.log();
        let is_removal = |line: &str| line.contains("Deleted") && line.contains(LOCAL_VIP);
        ensure!(
            changes.contains("deprecated") && !changes.lines().any(is_removal),
            "{changes}"
        );
        Ok(())
    })
}

/// k3s leaves the status and the finalizer when `ServiceLB` is turned off.
#[test]
fn service_of_servicelb_moves_and_can_be_deleted() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        lab.apply(&ServiceManifest::web("traefik")).await?;
        let patch = async |patch: &str| lab.kubectl(["patch", "service/traefik", "-p", patch]).await;
        patch(r#"{"metadata":{"finalizers":["service.kubernetes.io/load-balancer-cleanup","example.com/x"]}}"#).await?;
        let status = json!({"loadBalancer": {"ingress": [{"ip": "10.31.188.1"}]}});
        lab.patch_status("service", "default", "traefik", status).await?;
        lab.start_product().await?;
        create_local_service(&lab).await?;

        lab.run_plugin(["move", "default/traefik", "--yes"])
            .await?
            .into_stdout()?;
        let fields = "{.status.loadBalancer.ingress[*].ip},{.metadata.finalizers[*]}";
        let state = get_field(&lab, "default", "service/traefik", fields).await?;
        ensure!(state == "10.31.200.2,example.com/x", "{state}");

        patch(r#"{"metadata":{"$deleteFromPrimitiveList/finalizers":["example.com/x"]}}"#).await?;
        lab.kubectl(["delete", "service/traefik", "--timeout=30s"])
            .await
            .map(drop)
    })
}

/// Shows the limit in `docs/dsr-reference.md`, and the ways around it.
#[test]
fn own_connections_of_owner_survive_unless_vip_is_their_source() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        FailoverFixture::start(&lab).await?;
        lab.apply(&ipv6_service()).await?;
        let hostname = &lab.node("w11")?.name;
        let affinity = format!("purelb.io/node-affinity=kubernetes.io/hostname={hostname}");
        lab.kubectl(["annotate", "service/six", &affinity]).await?;
        lab.wait_for_holders(&VIP6.to_string(), None, &["w11"], WAIT_TIMEOUT)
            .await?;

        let cluster_ip = get_field(&lab, "default", "service/six", "{.spec.clusterIP}").await?;
        let mut sessions = Vec::new();
        for ip in [IpAddr::from(VIP), VIP6.into(), cluster_ip.parse()?] {
            wait_for_http(&lab, "w11", &ip.to_string(), WAIT_TIMEOUT).await?;
            sessions.extend(open_sessions(&lab, "w11", SocketAddr::new(ip, 80), 1, WAIT_TIMEOUT)?);
        }
        ensure!(sessions.remove(1).local_addr()?.ip() == VIP6, "the limit is gone");

        exclude_node(&lab, hostname).await?;
        for vip in [VIP.to_string(), VIP6.to_string()] {
            wait_until("the address has moved", WAIT_TIMEOUT, async || {
                ensure!(wait_for_sole_holder(&lab, &vip, None, WAIT_TIMEOUT).await? != "w11");
                Ok(())
            })
            .await?;
        }
        Ok(sessions.iter_mut().try_for_each(e2e::HttpSession::round_trip)?)
    })
}
