//! VIPs on nodes, of both families: reached, kept, cleaned up, and taken over.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, NODES, Options, Probe, Product, Protocol, Session, wait_until};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

const SOON: Duration = Duration::from_secs(30);

const V4: &str = "10.31.200.1";
const V6: &str = "fd00:10:31::c8:1";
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

/// A cluster with one local and one routed Service of both families, reached once.
fn with_services(test: impl AsyncFnOnce(&Lab, Product) -> Result<()> + Send) -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.apply(OBJECTS).await?;
        lab.ready_pods("web", "app=web", 3).await?;
        for vip in [V4, V6] {
            answers(&lab, "client", vip).await?;
        }
        // The API server may be cut off with the owner: what it has to say by then has to be everywhere.
        wait_until("the kube-proxy of each node knows three endpoints", SOON, async || {
            for node in lab.nodes() {
                for family in ["ip", "ip6"] {
                    let rules = lab
                        .exec(&node.ns, ["nft", "list", "table", family, "kube-proxy"])
                        .await?;
                    let mut chains = rules.split("chain service-");
                    let service = chains.find(|chain| chain.contains("-web/local/tcp/http {"));
                    let is_known = service.is_some_and(|chain| chain.contains("random mod 3 "));
                    ensure!(is_known, "{}, {family}: {service:?}", node.ns);
                }
            }
            Ok(())
        })
        .await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        test(&lab, product).await
    })
}

async fn answers(lab: &Lab, ns: &str, vip: &str) -> Result<()> {
    let url = if vip.contains(':') {
        format!("http://[{vip}]/")
    } else {
        format!("http://{vip}/")
    };
    wait_until(&format!("{vip} answers {ns}"), SOON, async || {
        let answer = lab.get(ns, &url).await?;
        ensure!(answer.status == 200, "status {}", answer.status);
        Ok(())
    })
    .await
}

async fn shown(lab: &Lab, ns: &str, interface: &str) -> Result<String> {
    lab.exec(ns, ["ip", "addr", "show", "dev", interface]).await
}

/// Datagrams from the client to the VIP, a hundred a second.
fn probe(lab: &Lab) -> Result<Probe> {
    let interval = Duration::from_millis(10);
    Probe::start(lab, "client", Protocol::Udp, V4.parse::<IpAddr>()?, 80, interval)
}

/// Waits until exactly one node has the VIP on eth0 and returns it.
async fn owner(lab: &Lab, vip: &str) -> Result<&'static str> {
    wait_until(&format!("one node has {vip}"), SOON, async || {
        let holders = lab.holders(vip, Some("eth0")).await?;
        let alone = NODES.into_iter().find(|ns| holders == [*ns]);
        alone.with_context(|| format!("{holders:?}"))
    })
    .await
}

#[test]
fn both_families_are_local_and_routed() -> Result<()> {
    with_services(async |lab, _| {
        let of_v6 = owner(lab, V6).await?;
        let eth0 = shown(lab, of_v6, "eth0").await?;
        let line = eth0.lines().find(|line| line.contains(V6)).context("no such address")?;
        ensure!(line.contains(&format!("inet6 {V6}/64")), "the interface's mask: {line}");
        ensure!(
            line.contains("deprecated"),
            "never a source of the node's own traffic: {line}"
        );
        ensure!(!line.contains("tentative"), "{line}");
        let mac = lab.node(of_v6)?.mac();
        let neighbours = lab.exec("client", ["ip", "-6", "neigh", "show", V6]).await?;
        ensure!(neighbours.contains(&mac), "{neighbours}");

        let _frr = lab.start_frr(&["w11", "w12"]).await?;
        let _birds = [lab.start_bird("w11").await?, lab.start_bird("w12").await?];
        for (vip, length) in [(ROUTED_V4, 32), (ROUTED_V6, 128)] {
            for ns in NODES {
                let dummy = shown(lab, ns, "kube-lb0").await?;
                ensure!(
                    dummy.contains(&format!(" {vip}/{length} scope global")),
                    "{ns}: {dummy}"
                );
            }
            wait_until(&format!("the router has two next hops for {vip}"), SOON, async || {
                let hops = lab.next_hops("router", &format!("{vip}/{length}")).await?;
                ensure!(hops.len() == 2, "{hops:?}");
                Ok(())
            })
            .await?;
            answers(lab, "outside", vip).await?;
        }
        let described = lab.kubectl(["describe", "service", "local", "-n", "web"]).await?;
        for vip in [V4, V6] {
            let family = if vip.contains(':') { "IPv6" } else { "IPv4" };
            let node = &lab.node(owner(lab, vip).await?)?.name;
            // The form of v2 groups.
            let annotation = format!("purelb.io/announcing-{family}: {node},eth0,{vip}");
            ensure!(described.contains(&annotation), "no {annotation}: {described}");
        }
        Ok(())
    })
}

#[test]
fn an_agent_that_was_killed_finds_its_addresses_again_and_takes_off_what_is_stale() -> Result<()> {
    with_services(async |lab, product| {
        let holder = owner(lab, V4).await?;
        lab.exec(holder, ["ip", "addr", "add", "10.31.200.99/16", "dev", "eth0"])
            .await?;
        // The other agents stay away, so that nobody takes over and what happens is this agent's doing.
        for ns in NODES {
            let agent = product.agents.get(ns).context("no agent")?;
            agent.kill().await?;
        }
        ensure!(
            shown(lab, holder, "eth0").await?.contains(V4),
            "a killed agent takes nothing with it"
        );
        answers(lab, "client", V4).await?;
        lab.kubectl(["delete", "service", "routed", "-n", "web"]).await?;
        let probe = probe(lab)?;
        let agent = lab.start_agent(holder).await?;
        wait_until("the restarted agent takes off what is stale", SOON, async || {
            let dummy = shown(lab, holder, "kube-lb0").await?;
            ensure!(!dummy.contains(ROUTED_V4) && !dummy.contains(ROUTED_V6), "{dummy}");
            Ok(())
        })
        .await?;
        let report = probe.stop().await?;
        ensure!(report.lost == 0, "the restart lost {} of {}", report.lost, report.sent);
        let eth0 = shown(lab, holder, "eth0").await?;
        ensure!(eth0.contains(V4), "it kept what is right: {eth0}");
        ensure!(eth0.contains("10.31.200.99/16"), "and what is not its own: {eth0}");
        agent.check()
    })
}

#[test]
fn a_vip_survives_the_death_of_its_node() -> Result<()> {
    with_services(async |lab, _| {
        let before = owner(lab, V4).await?;
        let probe = probe(lab)?;
        lab.cut(before).await?;
        answers(lab, "client", V4).await?;
        let report = probe.stop().await?;
        println!("the VIP was silent for {} ms", report.longest_silence.as_millis());
        // A tenth of this is what it takes.
        ensure!(report.longest_silence < Duration::from_secs(10), "{report:?}");
        let neighbours = lab.exec("client", ["ip", "neigh", "show", V4]).await?;
        ensure!(!neighbours.contains(&lab.node(before)?.mac()), "{neighbours}");
        lab.uncut(before).await?;
        // The node comes back: it owns the VIP again, and the one that stood in lets go.
        let after = wait_until("its node has it back, alone", SOON, async || {
            let now = owner(lab, V4).await?;
            ensure!(now == before, "{now}");
            Ok(now)
        })
        .await?;
        answers(lab, "client", V4).await?;
        ensure!(after == before);
        Ok(())
    })
}

/// Waits until a node alone has the VIP.
async fn owned_by(lab: &Lab, ns: &str) -> Result<()> {
    wait_until(&format!("{ns} alone has {V4}"), SOON, async || {
        let holders = lab.holders(V4, Some("eth0")).await?;
        ensure!(holders == [ns], "{holders:?}");
        Ok(())
    })
    .await
}

#[test]
fn nodes_are_selected_and_preferred_by_their_labels() -> Result<()> {
    with_services(async |lab, _| {
        let group = async |name: &str, spec: &str| {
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
        let probe = probe(lab)?;
        for (zone, ns) in [("a", "m"), ("b", "w11"), ("c", "w12")] {
            let preferred = format!(
                r#"{{"preferredNodes": [{{"weight": 10, "preference": {{"matchLabels": {{"zone": "{zone}"}}}}}}]}}"#
            );
            group("default", &preferred).await?;
            owned_by(lab, ns).await?;
        }
        // The Service's own wish comes before that of its group, and the selector before both.
        let affinity = "purelb.io/node-affinity=zone=a";
        lab.kubectl(["annotate", "service", "local", "-n", "web", affinity])
            .await?;
        owned_by(lab, "m").await?;
        group("default", r#"{"nodeSelector": {"matchLabels": {"zone": "b"}}}"#).await?;
        owned_by(lab, "w11").await?;
        // A node that gets the label is preferred at once.
        label("w12", "zone=b").await?;
        lab.kubectl(["annotate", "service", "local", "-n", "web", "purelb.io/node-affinity-"])
            .await?;
        let fast = r#"{"preferredNodes": [{"weight": 1, "preference": {"matchExpressions": [{"key": "fast", "operator": "Exists"}]}}]}"#;
        group("default", fast).await?;
        label("w12", "fast=").await?;
        owned_by(lab, "w12").await?;
        let report = probe.stop().await?;
        ensure!(
            report.lost == 0,
            "planned moves lost {} of {}",
            report.lost,
            report.sent
        );

        group("routed", r#"{"nodeSelector": {"matchLabels": {"zone": "b"}}}"#).await?;
        wait_until("selected nodes route", SOON, async || {
            let holders = lab.holders(ROUTED_V4, Some("kube-lb0")).await?;
            ensure!(holders == ["w11", "w12"], "{holders:?}");
            Ok(())
        })
        .await?;

        group("default", r#"{"nodeSelector": {"matchLabels": {"zone": "nowhere"}}}"#).await?;
        wait_until("nobody announces it, and the Service says why", SOON, async || {
            let holders = lab.holders(V4, Some("eth0")).await?;
            ensure!(holders.is_empty(), "{holders:?}");
            let described = lab.kubectl(["describe", "service", "local", "-n", "web"]).await?;
            ensure!(described.contains("selects no running node"), "{described}");
            let path = "jsonpath={.status.conditions[?(@.type==\"NoNodeSelected\")].message}";
            let said = lab
                .kubectl(["get", "sg", "default", "-n", "purelb", "-o", path])
                .await?;
            ensure!(said.contains("zone=nowhere"), "{said}");
            Ok(())
        })
        .await
    })
}

#[test]
fn nodes_of_a_cluster_of_control_planes_announce_if_they_ignore_the_label() -> Result<()> {
    with_services(async |lab, _| {
        let label = "node.kubernetes.io/exclude-from-external-load-balancers=";
        lab.kubectl(["label", "node", "--all", label]).await?;
        let announced = async |expected: usize| {
            wait_until(&format!("{expected} nodes have the address"), SOON, async || {
                let holders = lab.holders(V4, Some("eth0")).await?;
                ensure!(holders.len() == expected, "{holders:?}");
                Ok(())
            })
            .await
        };
        announced(0).await?;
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
                announced(expected).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn an_address_stays_and_connections_go_on_when_the_pods_of_a_service_with_policy_local_move() -> Result<()> {
    with_services(async |lab, _| {
        // With a UDP port, the address would follow its Pods.
        let policy = r#"{"spec":{"externalTrafficPolicy":"Local","ports":[{"name":"http","port":80}]}}"#;
        lab.kubectl(["patch", "service", "local", "-n", "web", "--type=merge", "-p", policy])
            .await?;
        let holder = owner(lab, V4).await?;
        let server = (V4.parse::<IpAddr>()?, 80).into();
        let pods = lab.ready_pods("web", "app=web", 3).await?;
        let mut all: Vec<Session> = Vec::new();
        // The Pod of one node after the other is the only one that takes new connections.
        for ns in NODES {
            let node = &lab.node(ns)?.name;
            let is_there = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()) == Some(node);
            for is_ready in [true, false] {
                for pod in pods.iter().filter(|pod| is_there(pod) == is_ready) {
                    lab.set_pod_ready("web", &pod.name_any(), is_ready).await?;
                }
            }
            let opened = wait_until(&format!("new connections go to {ns}"), SOON, async || {
                let open = || {
                    (0..9)
                        .map(|_| Session::open(server, SOON))
                        .collect::<Result<Vec<_>, _>>()
                };
                let opened = lab.in_network("client", open)??;
                let elsewhere = opened.iter().find(|session| session.node != *node);
                ensure!(
                    elsewhere.is_none(),
                    "one goes to {:?}",
                    elsewhere.map(|session| &session.node)
                );
                Ok(opened)
            })
            .await?;
            all.extend(opened);
            tokio::task::block_in_place(|| {
                all.iter_mut().try_for_each(|session| {
                    session.request()?;
                    let answer = session.answer().map(drop);
                    answer.with_context(|| format!("a connection to {} when the Pods are on {ns}", session.node))
                })
            })?;
            let holders = lab.holders(V4, Some("eth0")).await?;
            ensure!(holders == [holder], "{holder} had the address, now {holders:?}");
        }
        Ok(())
    })
}
