//! All nodes serve the connections of an address, and outlive the one that receives their packets.

mod changes;
mod measured;
mod networks;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::scene::{self, IPV6_SERVICE, VIP, VIP6};
use e2e::{Lab, Options, ProxyMode, Session, wait_until};
use tokio::time::sleep;

const SOON: Duration = Duration::from_mins(1);
/// Connections of each family that are kept open.
const OPEN: usize = 45;
/// Fewer of them at a node than this are no fair share.
const FEW: usize = 4;
/// How long an answer may take: what was sent while a node was cut off is repeated more and more seldom.
const PATIENCE: Duration = Duration::from_secs(30);

/// w11 announces the address, and the lab puts a Pod on every node.
const OBJECTS: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: segment, namespace: purelb}
spec:
  local:
    v4pool: {subnet: 10.31.0.0/16, pool: 10.31.188.64-10.31.188.126}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: default, annotations: {purelb.io/service-group: segment, purelb.io/allow-local: ''}}
spec:
  type: LoadBalancer
  allocateLoadBalancerNodePorts: false
  selector: {app: web}
  ports: [{port: 80}]
";

/// The product, and a Service with a Pod on every node.
async fn start(lab: &Lab, policy: &str) -> Result<()> {
    lab.install().await?;
    lab.start_product().await?;
    prepare(lab, policy).await?;
    all_serve(lab).await
}

async fn all_serve(lab: &Lab) -> Result<()> {
    wait_until("every node serves", SOON, async || {
        let all = Clients::open(lab)?;
        for (vip, sessions) in &all.0 {
            for node in lab.nodes() {
                let count = sessions.iter().filter(|session| session.node == node.name).count();
                ensure!(count >= FEW, "{} serves {count} connections of {vip}", node.ns);
            }
        }
        Ok(())
    })
    .await
}

async fn prepare(lab: &Lab, policy: &str) -> Result<()> {
    let count = lab.nodes().len();
    let pods = scene::web("default", u8::try_from(count)?);
    let objects = format!("{pods}---{OBJECTS}---{IPV6_SERVICE}");
    lab.apply(&objects).await?;
    let allow = ["annotate", "service", "six", "purelb.io/allow-local="];
    lab.kubectl(allow).await?;
    let policy = format!(r#"{{"spec":{{"externalTrafficPolicy":"{policy}"}}}}"#);
    for service in ["web", "six"] {
        lab.kubectl(["patch", "service", service, "-p", &policy]).await?;
    }
    lab.ready_pods("default", "app=web", count).await?;
    wait_until("a node announces the address", SOON, async || {
        let holders = lab.holders(&VIP.to_string(), None).await?;
        ensure!(holders.len() == 1, "{holders:?}");
        Ok(())
    })
    .await
}

/// Open connections to both addresses.
struct Clients(BTreeMap<IpAddr, Vec<Session>>);

impl Clients {
    fn open(lab: &Lab) -> Result<Self> {
        let open = |vip: IpAddr| -> Result<Vec<Session>> {
            let server = SocketAddr::from((vip, 80));
            let all = || {
                (0..OPEN)
                    .map(|_| Session::open(server, PATIENCE))
                    .collect::<Result<_, _>>()
            };
            lab.in_network("client", all)?
                .with_context(|| format!("connections to {vip}"))
        };
        let vips = [IpAddr::from(VIP), VIP6.into()];
        Ok(Self(
            vips.into_iter()
                .map(|vip| Ok((vip, open(vip)?)))
                .collect::<Result<_>>()?,
        ))
    }

    /// Separates the connections to Pods of a node from the others.
    fn split(self, node: &str) -> (Self, Self) {
        let split = |(vip, sessions): (IpAddr, Vec<Session>)| {
            let (of, others): (Vec<_>, Vec<_>) = sessions.into_iter().partition(|session| session.node == node);
            ((vip, of), (vip, others))
        };
        let (of, others) = self.0.into_iter().map(split).unzip();
        (Self(of), Self(others))
    }

    /// Sends a request over each of them.
    fn go_on(&mut self, what: &str) -> Result<()> {
        tokio::task::block_in_place(|| {
            for (vip, sessions) in &mut self.0 {
                // All at once, since each may wait for a repetition.
                let sent: Vec<_> = sessions.iter_mut().map(Session::request).collect();
                let answers = sessions
                    .iter_mut()
                    .zip(sent)
                    .map(|(session, sent)| sent.and_then(|()| session.answer()));
                let broken: Vec<String> = answers.filter_map(|answer| Some(answer.err()?.to_string())).collect();
                println!(
                    "{what}, {vip}: {} of {} connections broke",
                    broken.len(),
                    sessions.len()
                );
                ensure!(broken.is_empty(), "{what}, {vip}: {broken:?}");
            }
            Ok(())
        })
    }
}

/// The node that has the IPv4 address dies, and another that may have the IPv6 one.
fn nodes_die(proxy: ProxyMode, policy: &str) -> Result<()> {
    let options = Options {
        proxy,
        ..Options::default()
    };
    Lab::run(options, async |lab| {
        start(&lab, policy).await?;
        let mut clients = Clients::open(&lab)?;
        // A cut that ends breaks nothing.
        for node in ["w11", "w12"] {
            lab.cut(node).await?;
            sleep(Duration::from_secs(5)).await;
            lab.uncut(node).await?;
            clients.go_on(&format!("{node} was cut off"))?;
        }
        lab.held_by(&VIP.to_string(), None, &["w11"], SOON).await?;
        clients.go_on("the address is where it was")?;
        let (_lost, mut living) = clients.split(&lab.node("w11")?.name);
        lab.cut("w11").await?;
        living.go_on("w11 is dead")?;
        let mut later = Clients::open(&lab)?;
        later.go_on("opened after its death")?;
        living.go_on("w11 is dead for longer")
    })
}

#[test]
fn connections_to_living_nodes_go_on_when_the_one_with_the_address_dies() -> Result<()> {
    nodes_die(ProxyMode::Nftables, "Cluster")
}

#[test]
fn they_do_so_with_the_traffic_policy_local_and_iptables() -> Result<()> {
    nodes_die(ProxyMode::Iptables, "Local")
}

/// Makes the Pod of a node ready or unready, and waits until all nodes know it.
async fn set_ready(lab: &Lab, node: &str, is_ready: bool) -> Result<()> {
    let name = &lab.node(node)?.name;
    let on = format!("--field-selector=spec.nodeName={name}");
    let path = "jsonpath={.items[0].metadata.name}";
    let pod = lab.kubectl(["get", "pods", "-l", "app=web", &on, "-o", path]).await?;
    lab.set_pod_ready("default", &pod, is_ready).await?;
    let expected = if is_ready { 3 } else { 2 };
    wait_until("all nodes know it", SOON, async || {
        let opened = Clients::open(lab)?;
        let sessions = opened.0.values().flatten();
        let nodes: BTreeSet<&str> = sessions.map(|session| session.node.as_str()).collect();
        ensure!(
            nodes.len() == expected && nodes.contains(name.as_str()) == is_ready,
            "{nodes:?}"
        );
        Ok(())
    })
    .await
}

#[test]
fn connections_go_on_while_pods_and_agents_come_and_go() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        start(&lab, "Local").await?;
        let mut clients = Clients::open(&lab)?;
        set_ready(&lab, "w12", false).await?;
        clients.go_on("the Pod of w12 is not ready")?;
        let mut later = Clients::open(&lab)?;
        set_ready(&lab, "w12", true).await?;
        clients.go_on("it is ready again")?;
        later.go_on("it is ready again, those opened meanwhile")?;
        let label = "node.kubernetes.io/exclude-from-external-load-balancers";
        let node = lab.node("w11")?.name.clone();
        for (suffix, owner) in [("=", "w12"), ("-", "w11")] {
            lab.kubectl(["label", "node", &node, &format!("{label}{suffix}")])
                .await?;
            lab.held_by(&VIP.to_string(), None, &[owner], SOON).await?;
            clients.go_on(&format!("{owner} has the address"))?;
            later.go_on(&format!("{owner} has the address, those opened later"))?;
        }
        Ok(())
    })
}

#[test]
fn connections_go_on_when_a_node_is_added_wires_are_full_and_pods_are_replaced() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        lab.start_agent("m").await?;
        lab.start_agent("w12").await?;
        prepare(&lab, "Local").await?;
        let mut clients = wait_until("two nodes serve", SOON, async || {
            let clients = Clients::open(&lab)?;
            for sessions in clients.0.values() {
                let nodes: BTreeSet<&str> = sessions.iter().map(|session| session.node.as_str()).collect();
                ensure!(nodes.len() == 2, "{nodes:?}");
            }
            Ok(clients)
        })
        .await?;
        lab.start_agent("w11").await?;
        lab.held_by(&VIP.to_string(), None, &["w11"], SOON).await?;
        all_serve(&lab).await?;
        clients.go_on("w11 was added")?;

        for node in lab.nodes() {
            let limit = "tc qdisc add dev eth0 root tbf rate 200mbit burst 128k latency 80ms";
            lab.exec(&node.ns, limit.split(' ')).await?;
        }
        tokio::task::block_in_place(|| lab.in_network("client", measured::download))??;
        clients.go_on("the wires were full")?;

        for node in lab.nodes() {
            let (_ended, mut others) = Clients::open(&lab)?.split(&node.name);
            let on = format!("--field-selector=spec.nodeName={}", node.name);
            lab.kubectl(["delete", "pods", "-l", "app=web", &on]).await?;
            others.go_on(&format!("the Pod of {} is gone", node.ns))?;
            all_serve(&lab).await?;
            others.go_on(&format!("the Pod of {} was replaced", node.ns))?;
        }
        Ok(())
    })
}

/// As for a network that accepts an address from one Ethernet address only.
#[test]
fn one_node_serves_the_addresses_of_a_group_that_wants_it_so() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        start(&lab, "Local").await?;
        for (is_direct, expected) in [(false, 1), (true, 3)] {
            let patch = format!(r#"{{"spec":{{"directServerReturn":{is_direct}}}}}"#);
            let argv = [
                "patch",
                "servicegroup",
                "segment",
                "-n",
                "purelb",
                "--type=merge",
                "-p",
                &patch,
            ];
            lab.kubectl(argv).await?;
            wait_until(&format!("{expected} nodes serve"), SOON, async || {
                let clients = Clients::open(&lab)?;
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

/// A Pod on a node, and its Service on the shared address.
fn sharing(name: &str, node: &str, port: u16) -> String {
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec: {{nodeName: {node}, containers: [{{name: web, image: web, ports: [{{containerPort: 80}}]}}]}}
---
apiVersion: v1
kind: Service
metadata: {{name: {name}, annotations: {{purelb.io/addresses: 10.31.188.100, purelb.io/allow-shared-ip: key}}}}
spec: {{type: LoadBalancer, externalTrafficPolicy: Local, selector: {{app: {name}}}, ports: [{{port: {port}, targetPort: 80}}]}}
"
    )
}

#[test]
fn pods_of_different_nodes_share_an_address_or_an_event_reports_that_they_cannot() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        start(&lab, "Local").await?;
        let services = [(lab.node("w11")?, 81), (lab.node("w12")?, 82)];
        for (node, port) in services {
            lab.apply(&sharing(&node.ns, &node.name, port)).await?;
        }
        wait_until("both Pods answer", SOON, async || {
            for (node, port) in services {
                lab.get("client", &format!("http://10.31.188.100:{port}/")).await?;
                let metrics = lab.get("client", &format!("http://{}:7472/metrics", node.ipv4)).await?;
                ensure!(
                    metrics.body.contains("\npurelb_lbnodeagent_forwarding 1\n"),
                    "{} does not forward",
                    node.ns
                );
            }
            Ok(())
        })
        .await?;
        let events = async || {
            lab.kubectl(["get", "events", "--field-selector=reason=PodsOutOfReach"])
                .await
        };
        let early = events().await?;
        ensure!(early.is_empty(), "{early}");
        let off = r#"{"spec": {"directServerReturn": false}}"#;
        lab.kubectl(["patch", "sg/segment", "-n", "purelb", "--type=merge", "-p", off])
            .await?;
        wait_until("an event names the cause", SOON, async || {
            let events = events().await?;
            ensure!(events.contains("have no node in common"), "{events}");
            Ok(())
        })
        .await
    })
}

/// The client is in 10.31.0.0/16.
fn forbidden_clients_stay_out(proxy: ProxyMode) -> Result<()> {
    let options = Options {
        proxy,
        ..Options::default()
    };
    Lab::run(options, async |lab| {
        start(&lab, "Cluster").await?;
        for policy in ["Cluster", "Local"] {
            for (range, is_allowed) in [("192.0.2.0/24", false), ("10.31.0.0/16", true)] {
                let patch = format!(
                    r#"{{"spec":{{"externalTrafficPolicy":"{policy}","loadBalancerSourceRanges":["{range}"]}}}}"#
                );
                lab.kubectl(["patch", "service", "web", "-p", &patch]).await?;
                let connect = || Session::open((VIP, 80).into(), Duration::from_millis(500)).is_ok();
                let count = async |count: usize| {
                    let connected = lab.in_network("client", || (0..count).filter(|_| connect()).count())?;
                    let expected = if is_allowed { count } else { 0 };
                    ensure!(
                        connected == expected,
                        "{policy}, {range}: {connected} of {count} connected"
                    );
                    Ok(())
                };
                wait_until("kube-proxy knows the range", SOON, async || count(6).await).await?;
                count(20).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn forbidden_clients_stay_out_with_nftables() -> Result<()> {
    forbidden_clients_stay_out(ProxyMode::Nftables)
}

#[test]
fn forbidden_clients_stay_out_with_iptables() -> Result<()> {
    forbidden_clients_stay_out(ProxyMode::Iptables)
}
