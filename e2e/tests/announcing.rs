//! IPv4 and IPv6 VIPs on nodes: announcement, agent restarts, failover and node selection.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{
    DeploymentManifest, HttpSession, Lab, LabOptions, NODES, ProbeMode, ProductProcesses, ServiceManifest,
    TrafficProbe, join_manifests, wait_until,
};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::json;

use crate::fixtures::{
    WAIT_TIMEOUT, dual_stack_group, exclude_node, get_field, merge_patch, open_sessions, routed_dual_stack_group,
    wait_for_http, wait_for_next_hop_count,
};

const VIP_V4: &str = "10.31.200.1";
const VIP_V6: &str = "fd00:10:31::c8:1";
const ROUTED_V4: &str = "10.200.0.1";
const ROUTED_V6: &str = "fd00:200::1";

fn objects_yaml() -> String {
    let service = |name| ServiceManifest::web(name).namespace("web").without_node_ports();
    let ports = json!([{"name": "http", "port": 80}, {"name": "echo", "port": 80, "protocol": "UDP"}]);
    join_manifests(&[
        &dual_stack_group(),
        &routed_dual_stack_group(),
        &"{apiVersion: v1, kind: Namespace, metadata: {name: web}}",
        &DeploymentManifest::web("web", 3).container("web-server"),
        &service("local").dual_stack().ports(ports),
        &service("routed").dual_stack().group("routed"),
    ])
}

/// Runs a test on a cluster with one local and one routed dual-stack Service. The local one has responded once.
fn with_services(test: impl AsyncFnOnce(&Lab, ProductProcesses) -> Result<()> + Send) -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.apply(&objects_yaml()).await?;
        lab.wait_for_ready_pods("web", "app=web", 3).await?;
        for vip in [VIP_V4, VIP_V6] {
            wait_for_http(&lab, "client", vip, WAIT_TIMEOUT).await?;
        }

        // The API server may be cut off together with the owner, so every node must have all endpoints by then.
        wait_until(
            "the kube-proxy of each node knows three endpoints",
            WAIT_TIMEOUT,
            async || {
                for node in lab.nodes() {
                    for family in ["ip", "ip6"] {
                        let rules = lab
                            .exec(&node.ns, ["nft", "list", "table", family, "kube-proxy"])
                            .await?;
                        let service = rules
                            .split("chain service-")
                            .find(|chain| chain.contains("-web/local/tcp/http {"));
                        let has_three_endpoints = service.is_some_and(|chain| chain.contains("random mod 3 "));
                        ensure!(has_three_endpoints, "{}, {family}: {service:?}", node.ns);
                    }
                }
                Ok(())
            },
        )
        .await?;
        tokio::time::sleep(Duration::from_secs(1)).await;

        test(&lab, product).await
    })
}

async fn interface_addresses(lab: &Lab, ns: &str, interface: &str) -> Result<String> {
    lab.exec(ns, ["ip", "addr", "show", "dev", interface]).await
}

/// Sends 100 datagrams a second from the client to the VIP.
fn start_udp_probe(lab: &Lab) -> Result<TrafficProbe> {
    let interval = Duration::from_millis(10);
    TrafficProbe::start(lab, "client", ProbeMode::Udp, VIP_V4.parse::<IpAddr>()?, 80, interval)
}

/// Waits until exactly one node has the VIP on eth0 and returns it.
async fn wait_for_owner(lab: &Lab, vip: &str) -> Result<&'static str> {
    wait_until(&format!("one node has {vip}"), WAIT_TIMEOUT, async || {
        let holders = lab.nodes_with_address(vip, Some("eth0")).await?;
        let sole_holder = NODES.into_iter().find(|ns| holders == [*ns]);
        sole_holder.with_context(|| format!("{holders:?}"))
    })
    .await
}

#[test]
fn both_families_are_local_and_routed() -> Result<()> {
    with_services(async |lab, _| {
        let v6_owner = wait_for_owner(lab, VIP_V6).await?;
        let eth0 = interface_addresses(lab, v6_owner, "eth0").await?;
        let line = eth0
            .lines()
            .find(|line| line.contains(VIP_V6))
            .context("no such address")?;
        ensure!(line.contains(&format!("inet6 {VIP_V6}/128")), "a host prefix: {line}");
        ensure!(
            line.contains("deprecated"),
            "never a source of the node's own traffic: {line}"
        );
        ensure!(!line.contains("tentative"), "{line}");

        let mac = lab.node(v6_owner)?.mac();
        let neighbors = lab.exec("client", ["ip", "-6", "neigh", "show", VIP_V6]).await?;
        ensure!(neighbors.contains(&mac), "{neighbors}");

        let _frr = lab.start_frr(&["w11", "w12"]).await?;
        let _birds = [lab.start_bird("w11").await?, lab.start_bird("w12").await?];
        for (vip, length) in [(ROUTED_V4, 32), (ROUTED_V6, 128)] {
            for ns in NODES {
                let dummy = interface_addresses(lab, ns, "kube-lb0").await?;
                ensure!(
                    dummy.contains(&format!(" {vip}/{length} scope global")),
                    "{ns}: {dummy}"
                );
            }
            wait_for_next_hop_count(lab, &format!("{vip}/{length}"), 2, WAIT_TIMEOUT).await?;
            wait_for_http(lab, "outside", vip, WAIT_TIMEOUT).await?;
        }

        let described = lab.kubectl(["describe", "service", "local", "-n", "web"]).await?;
        for vip in [VIP_V4, VIP_V6] {
            let family = if vip.contains(':') { "IPv6" } else { "IPv4" };
            let node = &lab.node(wait_for_owner(lab, vip).await?)?.name;
            // The form of v2 groups.
            let annotation = format!("purelb.io/announcing-{family}: {node},eth0,{vip}");
            ensure!(described.contains(&annotation), "no {annotation}: {described}");
        }
        Ok(())
    })
}

#[test]
fn restarted_agent_keeps_vips_and_removes_stale() -> Result<()> {
    with_services(async |lab, product| {
        let holder = wait_for_owner(lab, VIP_V4).await?;
        lab.exec(holder, ["ip", "addr", "add", "10.31.200.99/16", "dev", "eth0"])
            .await?;

        // The other agents stay down, so that no node takes over and only this agent acts.
        for ns in NODES {
            let agent = product.agents.get(ns).context("no agent")?;
            agent.kill().await?;
        }
        ensure!(
            interface_addresses(lab, holder, "eth0").await?.contains(VIP_V4),
            "a killed agent takes nothing with it"
        );
        wait_for_http(lab, "client", VIP_V4, WAIT_TIMEOUT).await?;

        lab.kubectl(["delete", "service", "routed", "-n", "web"]).await?;
        let probe = start_udp_probe(lab)?;
        let agent = lab.start_agent(holder).await?;
        wait_until(
            "the restarted agent takes off what is stale",
            WAIT_TIMEOUT,
            async || {
                let dummy = interface_addresses(lab, holder, "kube-lb0").await?;
                ensure!(!dummy.contains(ROUTED_V4) && !dummy.contains(ROUTED_V6), "{dummy}");
                Ok(())
            },
        )
        .await?;

        let report = probe.stop().await?;
        ensure!(report.lost == 0, "the restart lost {} of {}", report.lost, report.sent);
        let eth0 = interface_addresses(lab, holder, "eth0").await?;
        ensure!(eth0.contains(VIP_V4), "it kept what is right: {eth0}");
        ensure!(eth0.contains("10.31.200.99/16"), "and what is not its own: {eth0}");
        agent.ensure_running()
    })
}

#[test]
fn vip_survives_owner_death() -> Result<()> {
    with_services(async |lab, _| {
        let before = wait_for_owner(lab, VIP_V4).await?;
        let probe = start_udp_probe(lab)?;

        lab.unplug(before).await?;
        wait_for_http(lab, "client", VIP_V4, WAIT_TIMEOUT).await?;
        let report = probe.stop().await?;
        println!("the VIP was silent for {} ms", report.longest_outage.as_millis());
        // Failover usually takes a tenth of this.
        ensure!(report.longest_outage < Duration::from_secs(10), "{report:?}");

        let neighbors = lab.exec("client", ["ip", "neigh", "show", VIP_V4]).await?;
        ensure!(!neighbors.contains(&lab.node(before)?.mac()), "{neighbors}");

        lab.plug_in(before).await?;
        // The node comes back: it owns the VIP again, and the standby withdraws it.
        let after = wait_until("its node has it back, alone", WAIT_TIMEOUT, async || {
            let current = wait_for_owner(lab, VIP_V4).await?;
            ensure!(current == before, "{current}");
            Ok(current)
        })
        .await?;
        wait_for_http(lab, "client", VIP_V4, WAIT_TIMEOUT).await?;
        ensure!(after == before);
        Ok(())
    })
}

/// Waits until a node alone has the VIP.
async fn wait_until_owned_by(lab: &Lab, ns: &str) -> Result<()> {
    lab.wait_for_holders(VIP_V4, Some("eth0"), &[ns], WAIT_TIMEOUT).await
}

async fn label_node(lab: &Lab, ns: &str, label: &str) -> Result<()> {
    let node = &lab.node(ns)?.name;
    lab.kubectl(["label", "--overwrite", "node", node, label])
        .await
        .map(drop)
}

async fn patch_group(lab: &Lab, name: &str, spec: &str) -> Result<()> {
    merge_patch(lab, &format!("sg/{name}"), &format!(r#"{{"spec": {spec}}}"#)).await
}

#[test]
fn node_labels_select_and_rank_owners() -> Result<()> {
    with_services(async |lab, _| {
        for (ns, zone) in [("m", "a"), ("w11", "b"), ("w12", "c")] {
            label_node(lab, ns, &format!("zone={zone}")).await?;
        }

        let probe = start_udp_probe(lab)?;
        for (zone, ns) in [("a", "m"), ("b", "w11"), ("c", "w12")] {
            let preferred = format!(
                r#"{{"preferredNodes": [{{"weight": 10, "preference": {{"matchLabels": {{"zone": "{zone}"}}}}}}]}}"#
            );
            patch_group(lab, "default", &preferred).await?;
            wait_until_owned_by(lab, ns).await?;
        }

        // The Service's affinity overrides its group's preference, and the node selector overrides both.
        let affinity = "purelb.io/node-affinity=zone=a";
        lab.kubectl(["annotate", "service", "local", "-n", "web", affinity])
            .await?;
        wait_until_owned_by(lab, "m").await?;
        patch_group(lab, "default", r#"{"nodeSelector": {"matchLabels": {"zone": "b"}}}"#).await?;
        wait_until_owned_by(lab, "w11").await?;

        // A node that gets the label is preferred at once.
        label_node(lab, "w12", "zone=b").await?;
        lab.kubectl(["annotate", "service", "local", "-n", "web", "purelb.io/node-affinity-"])
            .await?;
        let fast = r#"{"preferredNodes": [{"weight": 1,
            "preference": {"matchExpressions": [{"key": "fast", "operator": "Exists"}]}}]}"#;
        patch_group(lab, "default", fast).await?;
        label_node(lab, "w12", "fast=").await?;
        wait_until_owned_by(lab, "w12").await?;

        let report = probe.stop().await?;
        ensure!(
            report.lost == 0,
            "planned moves lost {} of {}",
            report.lost,
            report.sent
        );

        patch_group(lab, "routed", r#"{"nodeSelector": {"matchLabels": {"zone": "b"}}}"#).await?;
        lab.wait_for_holders(ROUTED_V4, Some("kube-lb0"), &["w11", "w12"], WAIT_TIMEOUT)
            .await?;

        patch_group(
            lab,
            "default",
            r#"{"nodeSelector": {"matchLabels": {"zone": "nowhere"}}}"#,
        )
        .await?;
        wait_until(
            "nobody announces it, and the Service says why",
            WAIT_TIMEOUT,
            async || {
                let holders = lab.nodes_with_address(VIP_V4, Some("eth0")).await?;
                ensure!(holders.is_empty(), "{holders:?}");
                let described = lab.kubectl(["describe", "service", "local", "-n", "web"]).await?;
                ensure!(described.contains("selects no running node"), "{described}");
                let path = "{.status.conditions[?(@.type==\"NoNodeSelected\")].message}";
                let message = get_field(lab, "purelb", "sg/default", path).await?;
                ensure!(message.contains("zone=nowhere"), "{message}");
                Ok(())
            },
        )
        .await
    })
}

async fn wait_for_holder_count(lab: &Lab, expected: usize) -> Result<()> {
    wait_until(
        &format!("{expected} nodes have the address"),
        WAIT_TIMEOUT,
        async || {
            let holders = lab.nodes_with_address(VIP_V4, Some("eth0")).await?;
            ensure!(holders.len() == expected, "{holders:?}");
            Ok(())
        },
    )
    .await
}

#[test]
fn ignore_exclude_label_lets_nodes_announce() -> Result<()> {
    with_services(async |lab, _| {
        exclude_node(lab, "--all").await?;

        wait_for_holder_count(lab, 0).await?;
        for version in ["v1", "v2"] {
            let object = format!("lbnodeagents.{version}.purelb.io/default");
            for (ignores, expected) in [("true", 1), ("false", 0)] {
                let patch = format!("{{\"spec\": {{\"ignoreExcludeLabel\": {ignores}}}}}");
                merge_patch(lab, &object, &patch).await?;
                wait_for_holder_count(lab, expected).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn policy_local_vip_follows_pods_and_keeps_connections() -> Result<()> {
    with_services(async |lab, _| {
        // A UDP port would turn DSR off.
        let policy = r#"{"spec":{"externalTrafficPolicy":"Local","ports":[{"name":"http","port":80}]}}"#;
        lab.kubectl(["patch", "service", "local", "-n", "web", "--type=merge", "-p", policy])
            .await?;

        wait_for_owner(lab, VIP_V4).await?;
        let server = (VIP_V4.parse::<IpAddr>()?, 80).into();
        let pods = lab.wait_for_ready_pods("web", "app=web", 3).await?;

        let mut sessions: Vec<HttpSession> = Vec::new();
        // Node by node, only that node's Pod takes new connections.
        for ns in NODES {
            let node = &lab.node(ns)?.name;
            let is_on_node = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()) == Some(node);
            for is_ready in [true, false] {
                for pod in pods.iter().filter(|pod| is_on_node(pod) == is_ready) {
                    lab.set_pod_ready("web", &pod.name_any(), is_ready).await?;
                }
            }

            let opened = wait_until(&format!("new connections go to {ns}"), WAIT_TIMEOUT, async || {
                let opened = open_sessions(lab, "client", server, 9, WAIT_TIMEOUT)?;
                let misrouted = opened.iter().find(|session| session.node != *node);
                ensure!(
                    misrouted.is_none(),
                    "one goes to {:?}",
                    misrouted.map(|session| &session.node)
                );
                Ok(opened)
            })
            .await?;
            sessions.extend(opened);
            lab.wait_for_holders(VIP_V4, Some("eth0"), &[ns], WAIT_TIMEOUT).await?;

            tokio::task::block_in_place(|| {
                sessions.iter_mut().try_for_each(|session| {
                    session.send_request()?;
                    let response = session.read_response().map(drop);
                    response.with_context(|| format!("a connection to {} when the Pods are on {ns}", session.node))
                })
            })?;
        }
        Ok(())
    })
}
