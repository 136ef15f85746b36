//! IPv4 and IPv6 VIPs on nodes: announcement, agent restarts, failover and node selection.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{HttpSession, Lab, LabOptions, NODES, ProbeProtocol, Product, TrafficProbe, wait_until};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

const VIP_V4: &str = "10.31.200.1";
const VIP_V6: &str = "fd00:10:31::c8:1";
const ROUTED_V4: &str = "10.200.0.1";
const ROUTED_V6: &str = "fd00:200::1";

const OBJECTS: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: default, namespace: purelb}
spec:
  local:
    v4pool: {pool: 10.31.200.1-10.31.200.30, subnet: 10.31.0.0/16}
    v6pool: {pool: 'fd00:10:31::c8:1-fd00:10:31::c8:1e', subnet: 'fd00:10:31::/64'}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: routed, namespace: purelb}
spec:
  remote:
    v4pool: {pool: 10.200.0.1-10.200.0.9, subnet: 10.200.0.0/24, aggregation: /32}
    v6pool: {pool: 'fd00:200::1-fd00:200::9', subnet: 'fd00:200::/64', aggregation: /128}
---
apiVersion: v1
kind: Namespace
metadata: {name: web}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - {name: web, image: web-server, ports: [{containerPort: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: local, namespace: web}
spec:
  type: LoadBalancer
  allocateLoadBalancerNodePorts: false
  ipFamilyPolicy: RequireDualStack
  selector: {app: web}
  ports:
  - {name: http, port: 80}
  - {name: echo, port: 80, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata: {name: routed, namespace: web, annotations: {purelb.io/service-group: routed}}
spec:
  type: LoadBalancer
  allocateLoadBalancerNodePorts: false
  ipFamilyPolicy: RequireDualStack
  selector: {app: web}
  ports:
  - {port: 80}
";

/// Runs a test on a cluster with one local and one routed dual-stack Service. The local one has answered once.
fn with_services(test: impl AsyncFnOnce(&Lab, Product) -> Result<()> + Send) -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.apply(OBJECTS).await?;
        lab.wait_for_ready_pods("web", "app=web", 3).await?;
        for vip in [VIP_V4, VIP_V6] {
            wait_for_http(&lab, "client", vip).await?;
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
                        let mut chains = rules.split("chain service-");
                        let service = chains.find(|chain| chain.contains("-web/local/tcp/http {"));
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

async fn wait_for_http(lab: &Lab, ns: &str, vip: &str) -> Result<()> {
    let url = if vip.contains(':') {
        format!("http://[{vip}]/")
    } else {
        format!("http://{vip}/")
    };
    wait_until(&format!("{vip} answers {ns}"), WAIT_TIMEOUT, async || {
        let response = lab.http_get(ns, &url).await?;
        ensure!(response.status == 200, "status {}", response.status);
        Ok(())
    })
    .await
}

async fn interface_addresses(lab: &Lab, ns: &str, interface: &str) -> Result<String> {
    lab.exec(ns, ["ip", "addr", "show", "dev", interface]).await
}

/// Sends 100 datagrams a second from the client to the VIP.
fn start_udp_probe(lab: &Lab) -> Result<TrafficProbe> {
    let interval = Duration::from_millis(10);
    TrafficProbe::start(
        lab,
        "client",
        ProbeProtocol::Udp,
        VIP_V4.parse::<IpAddr>()?,
        80,
        interval,
    )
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
        ensure!(
            line.contains(&format!("inet6 {VIP_V6}/64")),
            "the interface's mask: {line}"
        );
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
            wait_until(
                &format!("the router has two next hops for {vip}"),
                WAIT_TIMEOUT,
                async || {
                    let hops = lab.next_hops("router", &format!("{vip}/{length}")).await?;
                    ensure!(hops.len() == 2, "{hops:?}");
                    Ok(())
                },
            )
            .await?;
            wait_for_http(lab, "outside", vip).await?;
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
        wait_for_http(lab, "client", VIP_V4).await?;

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
        wait_for_http(lab, "client", VIP_V4).await?;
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
        wait_for_http(lab, "client", VIP_V4).await?;
        ensure!(after == before);
        Ok(())
    })
}

/// Waits until a node alone has the VIP.
async fn wait_until_owned_by(lab: &Lab, ns: &str) -> Result<()> {
    wait_until(&format!("{ns} alone has {VIP_V4}"), WAIT_TIMEOUT, async || {
        let holders = lab.nodes_with_address(VIP_V4, Some("eth0")).await?;
        ensure!(holders == [ns], "{holders:?}");
        Ok(())
    })
    .await
}

#[test]
fn node_labels_select_and_rank_owners() -> Result<()> {
    with_services(async |lab, _| {
        let patch_group = async |name: &str, spec: &str| {
            let spec = format!("{{\"spec\": {spec}}}");
            let patch = ["patch", "sg", name, "-n", "purelb", "--type=merge", "-p", &spec];
            lab.kubectl(patch).await.map(drop)
        };
        let label = async |ns: &str, label: &str| {
            let node = &lab.node(ns)?.name;
            lab.kubectl(["label", "--overwrite", "node", node, label])
                .await
                .map(drop)
        };

        for (ns, zone) in [("m", "a"), ("w11", "b"), ("w12", "c")] {
            label(ns, &format!("zone={zone}")).await?;
        }

        let probe = start_udp_probe(lab)?;
        for (zone, ns) in [("a", "m"), ("b", "w11"), ("c", "w12")] {
            let preferred = format!(
                r#"{{"preferredNodes": [{{"weight": 10, "preference": {{"matchLabels": {{"zone": "{zone}"}}}}}}]}}"#
            );
            patch_group("default", &preferred).await?;
            wait_until_owned_by(lab, ns).await?;
        }

        // The Service's affinity overrides its group's preference, and the node selector overrides both.
        let affinity = "purelb.io/node-affinity=zone=a";
        lab.kubectl(["annotate", "service", "local", "-n", "web", affinity])
            .await?;
        wait_until_owned_by(lab, "m").await?;
        patch_group("default", r#"{"nodeSelector": {"matchLabels": {"zone": "b"}}}"#).await?;
        wait_until_owned_by(lab, "w11").await?;

        // A node that gets the label is preferred at once.
        label("w12", "zone=b").await?;
        lab.kubectl(["annotate", "service", "local", "-n", "web", "purelb.io/node-affinity-"])
            .await?;
        let fast = r#"{"preferredNodes": [{"weight": 1, "preference": {"matchExpressions": [{"key": "fast", "operator": "Exists"}]}}]}"#;
        patch_group("default", fast).await?;
        label("w12", "fast=").await?;
        wait_until_owned_by(lab, "w12").await?;

        let report = probe.stop().await?;
        ensure!(
            report.lost == 0,
            "planned moves lost {} of {}",
            report.lost,
            report.sent
        );

        patch_group("routed", r#"{"nodeSelector": {"matchLabels": {"zone": "b"}}}"#).await?;
        wait_until("selected nodes route", WAIT_TIMEOUT, async || {
            let holders = lab.nodes_with_address(ROUTED_V4, Some("kube-lb0")).await?;
            ensure!(holders == ["w11", "w12"], "{holders:?}");
            Ok(())
        })
        .await?;

        patch_group("default", r#"{"nodeSelector": {"matchLabels": {"zone": "nowhere"}}}"#).await?;
        wait_until(
            "nobody announces it, and the Service says why",
            WAIT_TIMEOUT,
            async || {
                let holders = lab.nodes_with_address(VIP_V4, Some("eth0")).await?;
                ensure!(holders.is_empty(), "{holders:?}");
                let described = lab.kubectl(["describe", "service", "local", "-n", "web"]).await?;
                ensure!(described.contains("selects no running node"), "{described}");
                let path = "jsonpath={.status.conditions[?(@.type==\"NoNodeSelected\")].message}";
                let message = lab
                    .kubectl(["get", "sg", "default", "-n", "purelb", "-o", path])
                    .await?;
                ensure!(message.contains("zone=nowhere"), "{message}");
                Ok(())
            },
        )
        .await
    })
}

#[test]
fn ignore_exclude_label_lets_nodes_announce() -> Result<()> {
    with_services(async |lab, _| {
        let label = "node.kubernetes.io/exclude-from-external-load-balancers=";
        lab.kubectl(["label", "node", "--all", label]).await?;
        let wait_for_holder_count = async |expected: usize| {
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
        };

        wait_for_holder_count(0).await?;
        for version in ["v1", "v2"] {
            let resource = format!("lbnodeagents.{version}.purelb.io");
            for (ignores, expected) in [("true", 1), ("false", 0)] {
                let patch = format!("{{\"spec\": {{\"ignoreExcludeLabel\": {ignores}}}}}");
                let arguments = [
                    "patch",
                    &resource,
                    "default",
                    "-n",
                    "purelb",
                    "--type=merge",
                    "-p",
                    &patch,
                ];
                lab.kubectl(arguments).await?;
                wait_for_holder_count(expected).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn policy_local_pod_move_keeps_vip_and_connections() -> Result<()> {
    with_services(async |lab, _| {
        // With a UDP port, the address would follow its Pods.
        let policy = r#"{"spec":{"externalTrafficPolicy":"Local","ports":[{"name":"http","port":80}]}}"#;
        lab.kubectl(["patch", "service", "local", "-n", "web", "--type=merge", "-p", policy])
            .await?;

        let holder = wait_for_owner(lab, VIP_V4).await?;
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
                let open = || {
                    (0..9)
                        .map(|_| HttpSession::open(server, WAIT_TIMEOUT))
                        .collect::<Result<Vec<_>, _>>()
                };
                let opened = lab.in_netns("client", open)??;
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

            tokio::task::block_in_place(|| {
                sessions.iter_mut().try_for_each(|session| {
                    session.send_request()?;
                    let answer = session.read_response().map(drop);
                    answer.with_context(|| format!("a connection to {} when the Pods are on {ns}", session.node))
                })
            })?;

            let holders = lab.nodes_with_address(VIP_V4, Some("eth0")).await?;
            ensure!(holders == [holder], "{holder} had the address, now {holders:?}");
        }
        Ok(())
    })
}
