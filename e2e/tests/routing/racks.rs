//! Agents are replaced in two racks, without the tunnel between them.
//!
//! Only w11 runs a routing daemon in the first rack, so the spine rehashes if it withdraws a route.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::routing_daemon_pods::render_chart_templates;
use e2e::{
    DeploymentManifest, GroupManifest, Lab, LabOptions, Process, ServiceManifest, Topology, assert_stays,
    join_manifests, wait_until,
};
use serde_json::json;

use super::flows::{OpenFlows, check_all_alive};
use super::sessions::node_socket;
use super::start_switches;
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, get_ok, http_url, merge_patch, pod_namespace, routed_dual_stack_group,
    wait_for_check_output, wait_for_http, wait_for_ready_agent, web_pod_on_node,
};

pub(super) const VALUES_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/topologies/leaf-spine/values.yaml");
pub(super) const VIPS: [&str; 4] = ["10.200.0.1", "fd00:200::1", LOCAL_POLICY_VIP, "fd00:200::2"];
const LOCAL_POLICY_VIP: &str = "10.200.0.2";
const AGENT_SET: &str = "daemonset/lbnodeagent";
const LAYER_2_VIP: &str = "10.31.189.100";

pub(super) fn rack_options() -> LabOptions {
    LabOptions {
        topology: Topology::Racks,
        ..LabOptions::default()
    }
}

pub(super) async fn prepare_racks(lab: &Lab) -> Result<()> {
    for (node, label) in [("w11", "rack=1"), ("w21", "rack=2"), ("w22", "rack=2")] {
        lab.kubectl(["label", "node", &lab.node(node)?.name, label]).await?;
    }
    start_switches(lab).await
}

/// Creates a dual-stack Service with each traffic policy.
pub(super) async fn create_services(lab: &Lab, target_port: u16) -> Result<()> {
    let service = |name, number: u8| {
        ServiceManifest::web(name)
            .group("routed")
            .dual_stack()
            .addresses(&format!("10.200.0.{number},fd00:200::{number}"))
            .ports(json!([{"port": 80, "targetPort": target_port}]))
    };
    let (cluster, local) = (service("cluster", 1), service("local", 2).policy_local());
    lab.apply(&join_manifests(&[&routed_dual_stack_group(), &cluster, &local]))
        .await
        .map(drop)
}

pub(super) async fn wait_for_hop_count(lab: &Lab, router: &str, vip: &str, count: usize) -> Result<()> {
    wait_until(
        &format!("{router} has {count} next hops for {vip}"),
        LONG_TIMEOUT,
        async || {
            let hops = lab.next_hops(router, vip).await?;
            ensure!(hops.len() == count, "{hops:?}");
            Ok(())
        },
    )
    .await
}

pub(super) async fn wait_for_all_routes(lab: &Lab) -> Result<()> {
    for vip in VIPS {
        wait_for_hop_count(lab, "router", vip, 2).await?;
        wait_for_hop_count(lab, "tor2", vip, 2).await?;
        wait_for_http(lab, "outside", vip, LONG_TIMEOUT).await?;
    }
    Ok(())
}

async fn start_agent(lab: &Lab, node: &str) -> Result<Process> {
    let socket = node_socket(lab, node, "bird=/run/purelb/bird/bird.ctl")?;
    let agent = lab
        .start_agent_with_env(node, &[("PURELB_ROUTING_DAEMON", &socket)])
        .await?;
    wait_for_ready_agent(lab, node).await?;
    Ok(agent)
}

/// Returns the agents of w11 and w21.
async fn start_cluster(lab: &Lab) -> Result<[Process; 2]> {
    lab.install().await?;
    create_agent_pods(lab).await?;
    prepare_racks(lab).await?;
    lab.apply(&render_chart_templates(
        &["bird.yaml", "lbnodeagent-default.yaml"],
        &[VALUES_FILE.as_ref()],
    )?)
    .await?;
    for set in ["bird-rack1", "bird-rack2"] {
        lab.run_daemon_set(set).await?;
    }

    lab.start_allocator().await?;
    let start = |node| start_agent(lab, node);
    let (_, w11, w21, _) = tokio::try_join!(start("m"), start("w11"), start("w21"), start("w22"))?;
    lab.apply(&DeploymentManifest::web("default", 4)).await?;
    create_services(lab, 80).await?;
    wait_for_all_routes(lab).await?;
    Ok([w11, w21])
}

/// Gives the agents' DaemonSet a pending Pod for each node. These are never replaced, because the test starts and stops
/// the agents itself.
pub(super) async fn create_agent_pods(lab: &Lab) -> Result<()> {
    let strategy = json!({"type": "OnDelete", "rollingUpdate": null});
    // The lab's nodes have the taint not-ready.
    let template = json!({"spec": {"tolerations": [{"operator": "Exists"}]}});
    let patch = json!({"spec": {"updateStrategy": strategy, "template": template}});
    merge_patch(lab, AGENT_SET, &patch.to_string()).await?;
    let updated_pods = KubectlQuery::field(lab, NAMESPACE, AGENT_SET, "{.status.updatedNumberScheduled}");
    updated_pods.wait_for_value("4", LONG_TIMEOUT).await
}

async fn begin_rollout(lab: &Lab) -> Result<()> {
    lab.kubectl(["rollout", "restart", AGENT_SET, "-n", NAMESPACE])
        .await
        .map(drop)
}

async fn check_vips_stay(lab: &Lab, seconds: u64) -> Result<()> {
    assert_stays("all nodes have the VIPs", Duration::from_secs(seconds), async || {
        for vip in VIPS {
            lab.check_holders(vip, Some("kube-lb0"), &["m", "w11", "w21", "w22"])
                .await?;
        }
        Ok(())
    })
    .await
}

#[test]
fn agent_restart_keeps_connections_and_drain_warns() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let agents = start_cluster(&lab).await?;
        let mut flows = Vec::new();
        for vip in VIPS {
            flows.push((vip, OpenFlows::open(&lab, vip, 30, 0)?));
        }

        // An upgrade may find a node cordoned.
        lab.kubectl(["cordon", &lab.node("w21")?.name]).await?;
        begin_rollout(&lab).await?;

        // The first image pull outlasts the time after which a dead node's connections are reset.
        for ((node, pull_seconds), agent) in [("w11", 35), ("w21", 2)].into_iter().zip(agents) {
            agent.stop().await?;
            check_all_alive(&mut flows, &format!("{node} has no agent"))?;
            check_vips_stay(&lab, pull_seconds).await?;
            check_all_alive(&mut flows, &format!("{node} still has no agent"))?;

            tokio::try_join!(start_agent(&lab, node), check_vips_stay(&lab, 5))?;
            check_all_alive(&mut flows, &format!("{node} has a new agent"))?;
        }

        let drain = lab.run_plugin(["drain", &lab.node("w11")?.name]).await?;
        ensure!(drain.stderr.contains("another subnet"), "{}", drain.stderr);
        wait_for_hop_count(&lab, "router", LOCAL_POLICY_VIP, 1).await
    })
}

/// With graceful restart, routers would keep the routes while the node is down.
#[test]
fn agent_withdraws_routes_outside_a_rollout() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let [w11, w21] = start_cluster(&lab).await?;
        lab.kubectl(["cordon", &lab.node("w21")?.name]).await?;
        w21.stop().await?;
        w11.stop().await?;

        for vip in VIPS {
            lab.check_holders(vip, None, &["m", "w22"]).await?;
            wait_for_hop_count(&lab, "tor2", vip, 1).await?;
            wait_for_hop_count(&lab, "router", vip, 1).await?;
            wait_for_http(&lab, "outside", vip, LONG_TIMEOUT).await?;
        }
        Ok(())
    })
}

#[test]
fn agent_without_api_server_keeps_routes_unless_cordoned() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let [w11, w21] = start_cluster(&lab).await?;
        lab.kubectl(["cordon", &lab.node("w21")?.name]).await?;
        // Nothing shows when the agent has seen the cordon.
        check_vips_stay(&lab, 3).await?;

        let block = "add table inet api; add chain inet api output { type filter hook output priority 0; }
            add rule inet api output tcp dport 6443 reject with tcp reset";
        for (node, agent) in [("w21", w21), ("w11", w11)] {
            lab.exec(node, ["nft", block]).await?;
            agent.stop().await?;
        }
        lab.check_holders(VIPS[0], None, &["m", "w11", "w22"]).await
    })
}

/// By default, the kubelet doesn't report a shutdown, so during a rollout the agent expects a replacement.
#[test]
fn unreported_reboot_moves_local_vips_and_new_connections() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let [_w11, w21] = start_cluster(&lab).await?;
        let node = json!({"matchLabels": {"kubernetes.io/hostname": lab.node("w21")?.name}});
        let group = GroupManifest::local("rack2", "10.31.189.100-10.31.189.110", "10.31.189.0/24")
            .field("preferredNodes", json!([{"weight": 1, "preference": node}]));
        let service = ServiceManifest::web("layer2").group("rack2").addresses(LAYER_2_VIP);
        lab.apply(&join_manifests(&[&group, &service.policy_local()])).await?;
        lab.wait_for_holders(LAYER_2_VIP, None, &["w21"], LONG_TIMEOUT).await?;
        lab.wait_for_proxies(LAYER_2_VIP.parse()?).await?;
        let forwarding = KubectlQuery::lbnode(&lab, "w22", "{.status.forwarding.reason}")?;
        forwarding.wait_for_text("On", LONG_TIMEOUT).await?;

        begin_rollout(&lab).await?;
        w21.stop().await?;
        lab.wait_for_holders(LAYER_2_VIP, None, &["w22"], LONG_TIMEOUT).await?;
        check_vips_stay(&lab, 1).await?;

        // Its Pod stops, but stays in the EndpointSlice.
        let pod = pod_namespace(&lab, &web_pod_on_node(&lab, "w21").await?).await?;
        let refuse = "add table ip stopped; add chain ip stopped input { type filter hook input priority 0; }
            add rule ip stopped input tcp dport 80 reject with tcp reset";
        lab.exec(&pod, ["nft", refuse]).await?;
        for _ in 0..20 {
            get_ok(&lab, "outside", &http_url(LAYER_2_VIP)).await?;
        }

        // Only an agent can withdraw the routes.
        wait_for_check_output(&lab, &["PLB104", "left its routed VIPs"], LONG_TIMEOUT).await?;
        let name = &lab.node("w21")?.name;
        let drain = lab.run_plugin(["drain", name, "--timeout=2s"]).await?.stdout;
        ensure!(drain.contains("Start its agent"), "{drain}");
        Ok(())
    })
}

#[test]
fn routes_without_an_agent_ignore_pods_until_they_expire() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let [w11, w21] = start_cluster(&lab).await?;
        begin_rollout(&lab).await?;
        w11.stop().await?;
        lab.set_pod_ready("default", &web_pod_on_node(&lab, "w11").await?, false)
            .await?;

        // The client is in w11's rack.
        wait_until("w11 drops the Local Service's connections", LONG_TIMEOUT, async || {
            ensure!(get_ok(&lab, "client", &http_url(LOCAL_POLICY_VIP)).await.is_err());
            Ok(())
        })
        .await?;
        wait_for_hop_count(&lab, "router", LOCAL_POLICY_VIP, 2).await?;
        wait_for_http(&lab, "client", VIPS[0], LONG_TIMEOUT).await?;

        let addresses = lab
            .exec("w11", "ip address show dev kube-lb0 scope global".split(' '))
            .await?;
        ensure!(
            addresses.contains(LOCAL_POLICY_VIP) && !addresses.contains("valid_lft forever"),
            "{addresses}"
        );
        let expire = format!("ip address change {LOCAL_POLICY_VIP}/32 dev kube-lb0 valid_lft 1 preferred_lft 1");
        lab.exec("w11", expire.split(' ')).await?;
        wait_for_hop_count(&lab, "router", LOCAL_POLICY_VIP, 1).await?;
        wait_for_http(&lab, "outside", LOCAL_POLICY_VIP, LONG_TIMEOUT).await?;

        // An agent that is uninstalled leaves nothing behind.
        lab.kubectl(["delete", AGENT_SET, "-n", NAMESPACE]).await?;
        w21.stop().await?;
        wait_for_hop_count(&lab, "tor2", VIPS[0], 1).await
    })
}
