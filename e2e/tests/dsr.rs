//! All nodes serve the connections of an address, and those connections outlive its owner.

mod balance;
mod benchmarks;
mod bridges;
mod changes;
mod clients;
mod dead_owner;
mod excluded_nodes;
mod flow_table;
mod load_benchmark;
mod network_policies;
mod networks;
mod quic;
mod reboot;
pub(crate) mod site;
mod unusual_endpoints;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::annotations;
use crds::state::MonitoredPeer;
use e2e::failover_fixture::{VIP, VIP6, ipv6_service};
use e2e::product_launcher::NAMESPACE;
use e2e::{
    DeploymentManifest, HttpSession, Lab, LabOptions, ProxyMode, ROOT, ServiceManifest, join_manifests, wait_until,
};
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::time::sleep;

use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, exclude_node, include_node, merge_patch, open_sessions, options_with_proxy,
    segment_group, wait_for_sole_holder, web_pod_on_node,
};

const SESSIONS_PER_FAMILY: usize = 45;
const MIN_SESSIONS_PER_NODE: usize = 4;
/// Long, because TCP backs off its retransmissions while a node is cut off.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the product, and a Service with a Pod on every node. w11 announces its IPv4 address.
async fn start_cluster(lab: &Lab, policy: &str) -> Result<()> {
    lab.install().await?;
    lab.start_product().await?;
    deploy_services(lab, policy).await?;
    wait_until_all_nodes_serve(lab).await
}

async fn wait_until_all_nodes_serve(lab: &Lab) -> Result<()> {
    wait_until("every node serves", LONG_TIMEOUT, async || {
        let clients = OpenSessions::open(lab)?;
        for (vip, sessions) in &clients.0 {
            for node in lab.nodes() {
                let count = sessions.iter().filter(|session| session.node == node.name).count();
                ensure!(
                    count >= MIN_SESSIONS_PER_NODE,
                    "{} serves {count} connections of {vip}",
                    node.ns
                );
            }
        }
        Ok(())
    })
    .await
}

async fn deploy_services(lab: &Lab, policy: &str) -> Result<()> {
    let count = lab.nodes().len();
    let pods = DeploymentManifest::web("default", count);
    let web = ServiceManifest::web("web")
        .group("segment")
        .annotation(annotations::ALLOW_LOCAL, "")
        .without_node_ports();
    let objects = join_manifests(&[&pods, &segment_group(), &web, &ipv6_service()]);
    lab.apply(&objects).await?;

    let allow = ["annotate", "service", "six", "purelb.io/allow-local="];
    lab.kubectl(allow).await?;
    let policy = format!(r#"{{"spec":{{"externalTrafficPolicy":"{policy}"}}}}"#);
    for service in ["web", "six"] {
        lab.kubectl(["patch", "service", service, "-p", &policy]).await?;
    }

    lab.wait_for_ready_pods("default", "app=web", count).await?;
    wait_for_sole_holder(lab, &VIP.to_string(), None, LONG_TIMEOUT)
        .await
        .map(drop)
}

/// Open connections to both addresses.
struct OpenSessions(BTreeMap<IpAddr, Vec<HttpSession>>);

impl OpenSessions {
    fn open(lab: &Lab) -> Result<Self> {
        let open = |vip| open_sessions(lab, "client", (vip, 80).into(), SESSIONS_PER_FAMILY, RESPONSE_TIMEOUT);

        let vips = [IpAddr::from(VIP), VIP6.into()];
        Ok(Self(
            vips.into_iter()
                .map(|vip| Ok((vip, open(vip)?)))
                .collect::<Result<_>>()?,
        ))
    }

    /// Separates the connections to Pods of a node from the others.
    fn split_by_node(self, node: &str) -> (Self, Self) {
        let split = |(vip, sessions): (IpAddr, Vec<HttpSession>)| {
            let (on_node, others): (Vec<_>, Vec<_>) = sessions.into_iter().partition(|session| session.node == node);
            ((vip, on_node), (vip, others))
        };
        let (on_node, others) = self.0.into_iter().map(split).unzip();
        (Self(on_node), Self(others))
    }

    /// Sends a request over each of them.
    fn check_alive(&mut self, stage: &str) -> Result<()> {
        tokio::task::block_in_place(|| {
            for (vip, sessions) in &mut self.0 {
                // Send all requests first, since each may wait for a retransmission.
                let sent: Vec<_> = sessions.iter_mut().map(HttpSession::send_request).collect();
                let answers = sessions
                    .iter_mut()
                    .zip(sent)
                    .map(|(session, sent)| sent.and_then(|()| session.read_response()));
                let broken: Vec<String> = answers
                    .filter_map(|response| Some(response.err()?.to_string()))
                    .collect();

                println!(
                    "{stage}, {vip}: {} of {} connections broke",
                    broken.len(),
                    sessions.len()
                );
                ensure!(broken.is_empty(), "{stage}, {vip}: {broken:?}");
            }
            Ok(())
        })
    }
}

/// Waits until `watcher` receives the heartbeats of `node` on their link. After a cut, that takes over a second.
async fn wait_until_watching(lab: &Lab, watcher: &str, node: &str) -> Result<()> {
    let (host, name) = (lab.node(watcher)?.ipv4, &lab.node(node)?.name);
    wait_until(&format!("{watcher} watches {node}"), LONG_TIMEOUT, async || {
        let mut peers = lab.agent_state(host).await?.watches;
        peers.retain(|peer| peer.node == *name);
        let is_working = |peer: &MonitoredPeer| peer.interface == "eth0" && peer.verdict == "agent";
        ensure!(!peers.is_empty() && peers.iter().all(is_working), "{peers:?}");
        Ok(())
    })
    .await
}

/// Cuts off the owner of the IPv4 address, and another node that may own the IPv6 address.
fn check_owner_death(proxy: ProxyMode, policy: &str) -> Result<()> {
    Lab::run(options_with_proxy(proxy), async |lab| {
        start_cluster(&lab, policy).await?;
        let mut clients = OpenSessions::open(&lab)?;

        // A temporary cut breaks nothing.
        for node in ["w11", "w12"] {
            lab.unplug(node).await?;
            sleep(Duration::from_secs(5)).await;
            lab.plug_in(node).await?;
            clients.check_alive(&format!("{node} was cut off"))?;
        }
        wait_until_watching(&lab, "w12", "w11").await?;
        lab.wait_for_holders(&VIP.to_string(), None, &["w11"], LONG_TIMEOUT)
            .await?;
        clients.check_alive("the address is where it was")?;

        let (_lost, mut living) = clients.split_by_node(&lab.node("w11")?.name);
        lab.unplug("w11").await?;
        living.check_alive("w11 is dead")?;
        let mut later = OpenSessions::open(&lab)?;
        later.check_alive("opened after its death")?;
        living.check_alive("w11 is dead for longer")
    })
}

#[test]
fn dead_owner_keeps_other_connections() -> Result<()> {
    check_owner_death(ProxyMode::Nftables, "Cluster")
}

#[test]
fn dead_owner_keeps_connections_iptables_local() -> Result<()> {
    check_owner_death(ProxyMode::Iptables, "Local")
}

/// The standby has not heard from the owner since its own cut, but the gossip still lists the owner.
#[test]
fn connections_survive_owner_death_as_standby_returns() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_cluster(&lab, "Cluster").await?;
        let (owner, standby) = (lab.node("w11")?, lab.node("w12")?);
        let (_lost, mut living) = OpenSessions::open(&lab)?.split_by_node(&owner.name);

        lab.unplug("w12").await?;
        sleep(Duration::from_secs(5)).await;
        lab.plug_in("w12").await?;
        lab.unplug("w11").await?;
        living.check_alive("w11 is dead")?;

        wait_until("w12 has the address and knows of the death", LONG_TIMEOUT, async || {
            ensure!(
                lab.addresses("w12", None)?.contains(&VIP.into()),
                "it lacks the address"
            );
            let dead_nodes = lab.agent_state(standby.ipv4).await?.dead_nodes;
            ensure!(dead_nodes == [owner.name.as_str()], "{dead_nodes:?}");
            let table = lab.exec("w12", ["nft", "list table ip purelb-bypass"]).await?;
            ensure!(table.contains("10.244.11."), "{table}");
            Ok(())
        })
        .await?;
        OpenSessions::open(&lab)?.check_alive("opened after the takeover")?;
        living.check_alive("w12 has the address")
    })
}

/// The workers forward as on the kernel of Talos. `make without-dup` runs all labs of this module that way.
#[test]
fn connections_follow_a_drain_without_dup() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        lab.start_agent("m").await?;
        for node in ["w11", "w12"] {
            lab.start_agent_with_env(node, &[("PURELB_WITHOUT_DUP", "true")])
                .await?;
        }
        deploy_services(&lab, "Local").await?;
        wait_until_all_nodes_serve(&lab).await?;

        // A plain listing can translate the target to `dup`.
        let rules = lab.exec("w11", ["nft", "--debug=netlink", "list ruleset"]).await?;
        ensure!(
            rules.contains("target name TEE") && !rules.contains("[ dup "),
            "w11 uses dup"
        );

        let mut clients = OpenSessions::open(&lab)?;
        for node in ["w11", "m"] {
            exclude_node(&lab, &lab.node(node)?.name).await?;
        }
        for vip in [VIP.to_string(), VIP6.to_string()] {
            lab.wait_for_holders(&vip, None, &["w12"], LONG_TIMEOUT).await?;
        }
        clients.check_alive("w12 has the addresses")
    })
}

/// Makes the Pod of a node ready or unready, and waits until all nodes know it.
async fn set_ready(lab: &Lab, node: &str, is_ready: bool) -> Result<()> {
    let name = &lab.node(node)?.name;
    let pod = web_pod_on_node(lab, node).await?;
    lab.set_pod_ready("default", &pod, is_ready).await?;

    let expected = if is_ready { 3 } else { 2 };
    wait_until("all nodes know it", LONG_TIMEOUT, async || {
        let opened = OpenSessions::open(lab)?;
        let nodes: BTreeSet<&str> = opened
            .0
            .values()
            .flatten()
            .map(|session| session.node.as_str())
            .collect();
        ensure!(
            nodes.len() == expected && nodes.contains(name.as_str()) == is_ready,
            "{nodes:?}"
        );
        Ok(())
    })
    .await
}

#[test]
fn connections_survive_pod_and_owner_changes() -> Result<()> {
    check_pod_and_owner_changes(LabOptions::default())
}

#[test]
fn connections_to_hidden_vip_survive_pod_and_owner_changes() -> Result<()> {
    check_pod_and_owner_changes(LabOptions::with_hidden_vips())
}

fn check_pod_and_owner_changes(options: LabOptions) -> Result<()> {
    Lab::run(options, async |lab| {
        start_cluster(&lab, "Local").await?;
        let mut clients = OpenSessions::open(&lab)?;

        set_ready(&lab, "w12", false).await?;
        clients.check_alive("the Pod of w12 is not ready")?;
        let mut later = OpenSessions::open(&lab)?;
        set_ready(&lab, "w12", true).await?;
        clients.check_alive("it is ready again")?;
        later.check_alive("it is ready again, those opened meanwhile")?;

        let node = lab.node("w11")?.name.clone();
        for (is_excluded, owner) in [(true, "w12"), (false, "w11")] {
            if is_excluded {
                exclude_node(&lab, &node).await?;
            } else {
                include_node(&lab, &node).await?;
            }
            lab.wait_for_holders(&VIP.to_string(), None, &[owner], LONG_TIMEOUT)
                .await?;
            clients.check_alive(&format!("{owner} has the address"))?;
            later.check_alive(&format!("{owner} has the address, those opened later"))?;
        }
        Ok(())
    })
}

#[test]
fn connections_survive_new_node_load_and_rollout() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        lab.start_agent("m").await?;
        lab.start_agent("w12").await?;
        deploy_services(&lab, "Local").await?;
        let mut clients = wait_until("two nodes serve", LONG_TIMEOUT, async || {
            let clients = OpenSessions::open(&lab)?;
            for sessions in clients.0.values() {
                let nodes: BTreeSet<&str> = sessions.iter().map(|session| session.node.as_str()).collect();
                ensure!(nodes.len() == 2, "{nodes:?}");
            }
            Ok(clients)
        })
        .await?;

        lab.start_agent("w11").await?;
        lab.wait_for_holders(&VIP.to_string(), None, &["w11"], LONG_TIMEOUT)
            .await?;
        wait_until_all_nodes_serve(&lab).await?;
        clients.check_alive("w11 was added")?;

        for node in lab.nodes() {
            let limit = "tc qdisc add dev eth0 root tbf rate 200mbit burst 128k latency 80ms";
            lab.exec(&node.ns, limit.split(' ')).await?;
        }
        let fill_cables = || benchmarks::measure_throughput(24, Duration::ZERO, Duration::from_millis(100));
        tokio::task::block_in_place(|| lab.in_netns("client", fill_cables))??;
        clients.check_alive("the wires were full")?;

        for node in lab.nodes() {
            let (_ended, mut others) = OpenSessions::open(&lab)?.split_by_node(&node.name);
            let selector = format!("--field-selector=spec.nodeName={}", node.name);
            lab.kubectl(["delete", "pods", "-l", "app=web", &selector]).await?;
            others.check_alive(&format!("the Pod of {} is gone", node.ns))?;
            wait_until_all_nodes_serve(&lab).await?;
            others.check_alive(&format!("the Pod of {} was replaced", node.ns))?;
        }
        Ok(())
    })
}

/// As for a network that accepts an address from one Ethernet address only.
#[test]
fn group_can_disable_forwarding() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_cluster(&lab, "Local").await?;
        for (is_direct, expected) in [(false, 1), (true, 3)] {
            let patch = format!(r#"{{"spec":{{"directServerReturn":{is_direct}}}}}"#);
            merge_patch(&lab, "sg/segment", &patch).await?;

            wait_until(&format!("{expected} nodes serve"), LONG_TIMEOUT, async || {
                let clients = OpenSessions::open(&lab)?;
                let sessions = clients.0.get(&VIP.into()).context("no connections")?;
                let nodes: BTreeSet<&str> = sessions.iter().map(|session| session.node.as_str()).collect();
                ensure!(nodes.len() == expected, "{nodes:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    })
}

/// As during a live migration: the owner's agent stands still, and no packet passes its port, which keeps its carrier.
#[test]
fn paused_owner_keeps_connections_without_forwarding() -> Result<()> {
    const PAUSE: Duration = Duration::from_secs(8);
    const BLOCK_PORT: &str = "table bridge pause { chain forward { type filter hook forward priority 0; \
        iifname w11 drop; oifname w11 drop; }; }";

    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        deploy_services(&lab, "Cluster").await?;
        for group in ["sg/segment", "sg/six"] {
            merge_patch(&lab, group, r#"{"spec":{"directServerReturn":false}}"#).await?;
        }
        let reasons = KubectlQuery::field(&lab, NAMESPACE, "lbnodes", "{.items[*].status.forwarding.reason}");
        reasons
            .wait_for_value("Disabled Disabled Disabled", LONG_TIMEOUT)
            .await?;
        let vip = VIP.to_string();
        lab.wait_for_holders(&vip, None, &["w11"], LONG_TIMEOUT).await?;
        let mut clients = wait_until("both addresses answer", LONG_TIMEOUT, async || OpenSessions::open(&lab)).await?;

        let agent = product.agents.get("w11").context("no agent")?;
        agent.signal(Signal::SIGSTOP);
        lab.exec(ROOT, ["nft", BLOCK_PORT]).await?;
        // The clients repeat these requests while the standby has the address.
        clients
            .0
            .values_mut()
            .flatten()
            .try_for_each(HttpSession::send_request)?;
        sleep(PAUSE).await;
        let has_moved = lab.check_holders(&vip, None, &["w11", "w12"]).await;
        lab.exec(ROOT, ["nft", "delete table bridge pause"]).await?;
        agent.signal(Signal::SIGCONT);
        has_moved?;

        let mut sessions = clients.0.values_mut().flatten();
        tokio::task::block_in_place(|| sessions.try_for_each(|session| session.read_response().map(drop)))?;
        lab.wait_for_holders(&vip, None, &["w11"], LONG_TIMEOUT).await?;
        clients.check_alive("the address is back")
    })
}

/// A Pod on a node, and its Service on the shared address.
fn shared_service_yaml(name: &str, node: &str, port: u16) -> String {
    let container = json!({"name": "web", "image": "web", "ports": [{"containerPort": 80}]});
    let metadata = json!({"name": name, "labels": {"app": name}});
    let spec = json!({"nodeName": node, "containers": [container]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    let service = ServiceManifest::new(name)
        .addresses("10.31.188.100")
        .annotation(annotations::ALLOW_SHARED_IP, "key")
        .policy_local()
        .app(name)
        .ports(json!([{"port": port, "targetPort": 80}]));
    join_manifests(&[&pod, &service])
}

#[test]
fn shared_vip_reaches_all_pods_or_warns() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_cluster(&lab, "Local").await?;
        let services = [(lab.node("w11")?, 81), (lab.node("w12")?, 82)];
        for (node, port) in services {
            lab.apply(&shared_service_yaml(&node.ns, &node.name, port)).await?;
        }

        wait_until("both Pods answer", LONG_TIMEOUT, async || {
            for (node, port) in services {
                lab.http_get("client", &format!("http://10.31.188.100:{port}/")).await?;
                let metrics = lab.agent_metrics(&node.ns).await?;
                ensure!(
                    metrics.contains("\npurelb_lbnodeagent_forwarding 1\n"),
                    "{} does not forward",
                    node.ns
                );
            }
            Ok(())
        })
        .await?;

        let events = KubectlQuery::new(&lab, "get events --field-selector=reason=PodsOutOfReach");
        let early = events.read().await?;
        ensure!(early.is_empty(), "{early}");

        let off = r#"{"spec": {"directServerReturn": false}}"#;
        merge_patch(&lab, "sg/segment", off).await?;
        events.wait_for_text("have no node in common", LONG_TIMEOUT).await
    })
}

/// Opens `count` connections, and checks that all of them or none succeed.
fn check_connections(lab: &Lab, count: usize, is_allowed: bool) -> Result<()> {
    let connect = || HttpSession::open((VIP, 80).into(), Duration::from_millis(500)).is_ok();
    let connected = lab.in_netns("client", || (0..count).filter(|_| connect()).count())?;
    let expected = if is_allowed { count } else { 0 };
    ensure!(connected == expected, "{connected} of {count} connected");
    Ok(())
}

/// The client is in 10.31.0.0/16.
fn check_source_ranges(proxy: ProxyMode) -> Result<()> {
    Lab::run(options_with_proxy(proxy), async |lab| {
        start_cluster(&lab, "Cluster").await?;
        for policy in ["Cluster", "Local"] {
            for (range, is_allowed) in [("192.0.2.0/24", false), ("10.31.0.0/16", true)] {
                let patch = format!(
                    r#"{{"spec":{{"externalTrafficPolicy":"{policy}","loadBalancerSourceRanges":["{range}"]}}}}"#
                );
                lab.kubectl(["patch", "service", "web", "-p", &patch]).await?;

                let has_range = |rules: &str| rules.contains("192.0.2.0/24") != is_allowed;
                lab.wait_for_proxy_rules("knows the range", has_range).await?;

                let check =
                    async |count| check_connections(&lab, count, is_allowed).context(format!("{policy}, {range}"));
                wait_until("the range applies", LONG_TIMEOUT, || check(6)).await?;
                check(20).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn source_ranges_apply_with_nftables() -> Result<()> {
    check_source_ranges(ProxyMode::Nftables)
}

#[test]
fn source_ranges_apply_with_iptables() -> Result<()> {
    check_source_ranges(ProxyMode::Iptables)
}
