//! Faults in the lab raise the chart's alerts in a real Prometheus, and their repair ends them. `routing::home_router`
//! has the alerts about BGP.

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::{NAMESPACE, ProductProcesses};
use e2e::{
    GroupManifest, Lab, LabOptions, ProductVersion, ServiceManifest, collect_manifests, join_manifests,
    workspace_binary,
};
use serde_json::json;

use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, Prometheus, annotate_service, apply_with_retries, close_ports, exclude_node,
    include_node, local_group, merge_patch, options_with_nodes,
};

const VIP: &str = "10.31.200.7";
const API_ADDRESS: &str = "10.31.200.1";
const SUBNET: &str = "10.31.0.0/16";

/// Starts a cluster with one announced Service, and checks that it has no alert.
async fn start_healthy(lab: &Lab) -> Result<(ProductProcesses, Prometheus<'_>)> {
    lab.install().await?;
    let product = lab.start_product().await?;
    let prometheus = Prometheus::start(lab).await?;
    add_healthy_service(lab, &prometheus).await?;
    Ok((product, prometheus))
}

async fn add_healthy_service(lab: &Lab, prometheus: &Prometheus<'_>) -> Result<()> {
    let objects = join_manifests(&[&local_group(), &ServiceManifest::new("web").addresses(VIP)]);
    apply_with_retries(lab, &objects, LONG_TIMEOUT).await?;

    prometheus.wait_for_series("purelb_lbnodeagent_announced").await?;
    prometheus.wait_for_no_alerts().await
}

/// Starts `lbnodeagent api-address` on a node that receives neither messages nor ARP of another holder.
async fn start_isolated_api_address(lab: &Lab, node: &str) -> Result<()> {
    close_ports(lab, node, "7937, 7938").await?;
    let table = format!(
        "table netdev closed {{ chain incoming {{ type filter hook ingress device eth0 priority 0; \
         arp saddr ip {API_ADDRESS} drop; arp daddr ip {API_ADDRESS} drop; }}; }}"
    );
    lab.exec(node, ["nft", &table]).await?;

    let program = workspace_binary("lbnodeagent")?;
    let argv = [&*program.to_string_lossy(), "api-address", API_ADDRESS].map(ToOwned::to_owned);
    lab.start_process(node, &format!("api-address-{node}"), argv, &[])
        .map(drop)
}

#[test]
fn wrong_objects_raise_alerts() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        let (_product, prometheus) = start_healthy(&lab).await?;

        lab.apply(&join_manifests(&[
            &GroupManifest::local("small", "10.31.201.1-10.31.201.2", SUBNET)
                .pool("fd00:10:31::200/120", "fd00:10:31::/64"),
            &GroupManifest::local("lan", "192.168.1.200-192.168.1.230", "192.168.1.0/24"),
            &local_group().name("second"),
            &local_group().name("stray").namespace("default"),
            &ServiceManifest::new("first").group("small"),
            &ServiceManifest::new("second").group("small"),
            &ServiceManifest::new("waiting").group("small"),
            &ServiceManifest::new("lost").group("lan"),
            &ServiceManifest::new("typo").annotation("purelb.io/service-groups", "lan"),
            &json!({
                "apiVersion": "purelb.io/v2", "kind": "LBNodeAgent",
                "metadata": {"name": "empty", "namespace": NAMESPACE}, "spec": {},
            }),
        ]))
        .await?;
        annotate_service(&lab, "web", "purelb.io/addresses=10.31.209.1").await?;
        merge_patch(&lab, "lbna/default", r#"{"spec":{"local":{"localInterface":"("}}}"#).await?;
        for alert in [
            "PoolNearlyFull,pool='small',family='IPv4'",
            "ServicesWaiting",
            "ServicePending,namespace='default'",
            "ServiceProblem,reason='Misspelt'",
            "ServiceProblem,reason='AddressNotInPool'",
            "ServiceGroupNotReady,pool='lan',reason='NoSubnet'",
            "ServiceGroupNotReady,pool='second',reason='Overlaps'",
            "ServiceGroupIgnored",
            "AddressNotAnnounced,reason='NoSubnet'",
            "LBNodeAgentInvalid,name='empty'",
            "ConfigurationProblem",
        ] {
            prometheus.wait_for_alert(alert).await?;
        }

        // An announced address outside of all groups must not hide the unannounced one.
        lab.kubectl(["delete", "sg", "small", "-n", NAMESPACE]).await?;
        let only_unannounced = "ALERTS{alertname='PureLBAddressNotAnnounced'} \
            unless on () count_over_time(purelb_address_pool_size{pool='small'}[3s])";
        prometheus.wait_for_series(only_unannounced).await?;

        lab.kubectl_script(
            "kubectl delete service first second waiting lost typo
             kubectl delete sg stray
             kubectl delete -n purelb sg/lan sg/second lbna/empty",
        )
        .await?;
        annotate_service(&lab, "web", "purelb.io/addresses-").await?;
        merge_patch(&lab, "lbna/default", r#"{"spec":{"local":{"localInterface":null}}}"#).await?;
        prometheus.wait_for_no_alerts().await
    })
}

#[test]
fn network_faults_raise_alerts() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        let (_product, prometheus) = start_healthy(&lab).await?;

        close_ports(&lab, "w11", "7935").await?;
        lab.exec("client", ["ip", "address", "add", &format!("{VIP}/16"), "dev", "eth0"])
            .await?;
        lab.exec("client", ["arping", "-U", "-c", "2", "-I", "eth0", VIP])
            .await?;
        prometheus.wait_for_alert("AddressConflict").await?;

        for node in ["m", "w11"] {
            start_isolated_api_address(&lab, node).await?;
        }
        prometheus.wait_for_alert("ApiAddressOnSeveralNodes").await?;
        lab.apply(&ServiceManifest::cluster_ip("thief").field("externalIPs", json!([API_ADDRESS])))
            .await?;
        prometheus
            .wait_for_alert("ServiceProblem,reason='ApiAddressInExternalIPs'")
            .await?;
        prometheus.wait_for_alert("NodeProblem,reason='ClosedPort'").await?;

        // Both parts have the same number of members.
        for node in ["m", "w11"] {
            close_ports(&lab, node, "7934, 7935").await?;
        }
        let evenly_split = "ALERTS{alertname='PureLBSplitMembership'} \
            and on () max(max_over_time(purelb_election_member_count[3s])) == 1";
        prometheus.wait_for_series(evenly_split).await
    })
}

#[test]
fn dead_programs_raise_alerts() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (product, prometheus) = start_healthy(&lab).await?;

        product.agents.get("w11").context("no agent")?.kill().await?;
        product.agents.get("w12").context("no agent")?.stop().await?;
        for node in ["w11", "w12"] {
            let name = &lab.node(node)?.name;
            prometheus.wait_for_alert(&format!("AgentDown,node='{name}'")).await?;
            let row = KubectlQuery::new(&lab, &format!("get lbnode {name} -n {NAMESPACE}"));
            row.wait_for_text("the agent is down", LONG_TIMEOUT).await?;
        }
        let findings = lab.run_plugin(["check"]).await?.stdout;
        ensure!(
            findings.contains("PLB104") && !findings.contains("PLB201"),
            "{findings}"
        );

        // An agent removes the problem without an allocator.
        product.allocator.stop().await?;
        prometheus.wait_for_alert("AllocatorUnreachable").await?;
        lab.start_agent("w11").await?;
        let problem = KubectlQuery::lbnode(&lab, "w11", "{.status.problem}{.status.problems}")?;
        problem.wait_for_value("", LONG_TIMEOUT).await?;

        lab.start_allocator().await?;
        prometheus
            .wait_for_series("count(purelb_allocator_agent_down) == 1")
            .await?;
        lab.start_agent("w12").await?;
        prometheus.wait_for_no_alerts().await
    })
}

#[test]
fn mistakes_in_operation_raise_alerts() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        let (_product, prometheus) = start_healthy(&lab).await?;
        let services = |prefix: &str| collect_manifests((0..12).map(|n| ServiceManifest::new(&format!("{prefix}{n}"))));

        // A node that leaves and returns again and again.
        lab.apply(&services("moving")).await?;
        let name = &lab.node("w11")?.name;
        let owned = KubectlQuery::lbnode(&lab, "m", "{.status.local}")?;
        for _ in 0..7 {
            exclude_node(&lab, name).await?;
            owned.wait_for_value("13", LONG_TIMEOUT).await?;
            include_node(&lab, name).await?;
            owned.wait_for(LONG_TIMEOUT, |count| count != "13").await?;
        }
        prometheus.wait_for_alert("Flapping").await?;

        // A role that lacks the right to write Services.
        let role = lab
            .kubectl(["get", "clusterrole", "purelb:allocator", "-o", "yaml"])
            .await?;
        std::fs::write(
            lab.host_path("/run/lab/role.yaml"),
            role.replace("services/status", "services"),
        )?;
        lab.kubectl(["replace", "-f", "/run/lab/role.yaml"]).await?;
        lab.apply(&services("unwritten")).await?;
        prometheus.wait_for_alert("ServiceProblem,reason='NotWritten'").await?;
        prometheus.wait_for_alert("ApiErrors").await?;

        // A second installation.
        let environment = [
            ("PURELB_NAMESPACE", "default"),
            ("PURELB_PORT", "7473"),
            ("KUBECONFIG", lab.admin_kubeconfig()),
        ];
        lab.start_allocator_replica("second", &environment).await?;
        prometheus.wait_for_alert("TwoLeaders").await
    })
}

#[test]
fn upgrade_and_drain_raise_no_alert() -> Result<()> {
    let released = ProductVersion::last_release()?;
    Lab::run(options_with_nodes(2), async |lab| {
        lab.install_version(&released).await?;
        let allocator = lab.start_allocator_version(&released).await?;
        let mut agents = Vec::new();
        for node in ["m", "w11"] {
            agents.push((node, lab.start_agent_version(&released, node).await?));
        }
        let prometheus = Prometheus::start(&lab).await?;
        add_healthy_service(&lab, &prometheus).await?;

        lab.install().await?;
        allocator.stop().await?;
        lab.start_allocator().await?;
        prometheus
            .wait_for_series("purelb_allocator_agents_partitioned")
            .await?;
        for (node, agent) in agents {
            prometheus.wait_for_no_alerts().await?;
            agent.stop().await?;
            lab.start_agent(node).await?;
        }

        exclude_node(&lab, &lab.node("w11")?.name).await?;
        prometheus
            .wait_for_series("count(count_over_time(purelb_lbnodeagent_address_conflicts[1m]) > 3) == 2")
            .await?;
        prometheus.wait_for_no_alerts().await?;
        prometheus
            .wait_for_series("absent_over_time(ALERTS{alertstate='firing'}[1h])")
            .await
    })
}

#[test]
fn restarts_and_drain_of_200_addresses_are_no_flapping() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        let (product, prometheus) = start_healthy(&lab).await?;
        let group = GroupManifest::local("many", "10.31.208.0/24", SUBNET);
        let services = (1..200).map(|number| ServiceManifest::new(&format!("many{number}")).group("many"));
        lab.apply(&join_manifests(&[&group, &collect_manifests(services)]))
            .await?;
        let wait_for_holders = async |nodes: usize| {
            let holders = "count(count by (instance) (purelb_lbnodeagent_announced))";
            let query = format!("count(purelb_lbnodeagent_announced) == 200 and {holders} == {nodes}");
            prometheus.wait_for_series(&query).await
        };
        wait_for_holders(2).await?;

        for (node, agent) in &product.agents {
            agent.stop().await?;
            wait_for_holders(1).await?;
            lab.start_agent(node).await?;
            wait_for_holders(2).await?;
        }
        exclude_node(&lab, &lab.node("w11")?.name).await?;
        wait_for_holders(1).await?;

        // The rules have been evaluated with the losses.
        prometheus
            .wait_for_series("min_over_time(purelb_lbnodeagent_election_losses_total[5s]) > 50")
            .await?;
        prometheus
            .wait_for_series("absent(ALERTS{alertname='PureLBFlapping'})")
            .await
    })
}
