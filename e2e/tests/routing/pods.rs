//! Calico routes Pods, and our agents announce VIPs: on one segment, in VXLAN between racks, and in IP-in-IP.
//!
//! The wires are the lab's, as Calico lays them; the configuration of each node's BIRD is `topologies/calico/pods.conf`. With each
//! of these networks the same is tried: VIPs, local and routed, answer by both traffic policies, move, fail over, and carry large answers;
//! and nothing of what Calico has put into a node changes, but for the VIPs themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::net::calico::POOLS;
use e2e::{
    Config, Daemon, Encapsulation, Lab, Node, Options, PodNetwork, Probe, Product, Protocol, RACKS, Speaker, Wiring,
    wait_until,
};
use futures::future::try_join_all;

use super::flows::{Flows, HASH};
use super::stage::{LOCAL, Names, Router, SOON, Stage, VIP, VIP6, apply_services, names, router};
use super::{REFLECTORS, racks, start_reflectors, start_switches};

/// Of the group of local addresses: its owner is w11, whose cable can be cut.
const MOVING: &str = "10.31.188.224";
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// How long clients look on before and after.
const AROUND: Duration = Duration::from_millis(700);
/// A router notices a silent node by its hold time, 9 s; its next attempts at a session may come as late as 60 s after failures.
const LATER: Duration = Duration::from_mins(2);
const MEGABYTES: usize = 4;

/// A host that BIRD has a session with.
type Peer<'a> = (&'a str, Ipv4Addr, Ipv6Addr);

/// Neighbours of a node's BIRD.
struct Peers<'a> {
    autonomous_system: u32,
    /// The other nodes, in a mesh.
    mesh: Vec<Peer<'a>>,
    /// Neighbours that also get VIPs, and their AS.
    up: Vec<Peer<'a>>,
    up_autonomous_system: u32,
}

fn config(node: &Node, encapsulation: Encapsulation, peers: &Peers<'_>) -> Result<Config> {
    let [block_ipv4, block_ipv6] = node.blocks();
    let tunnels = (encapsulation != Encapsulation::Direct).then_some("tunnels");
    Ok(Config::read("calico/pods.conf")?
        .of(node)
        .with("BLOCK_IPV4", &block_ipv4)
        .with("BLOCK_IPV6", &block_ipv6)
        .with("AS", &peers.autonomous_system.to_string())
        .with("UP", &peers.up_autonomous_system.to_string())
        .with_each("TUNNELS", tunnels)
        .with_peers(peers.mesh.iter().copied())
        .with_hosts("ROUTER", peers.up.iter().copied()))
}

/// All nodes in a mesh, and each with the router, which is in another AS.
async fn start_mesh(lab: &Lab, encapsulation: Encapsulation) -> Result<(Speaker, BTreeMap<String, Speaker>)> {
    let mut frr = Config::read("ebgp/router.conf")?.with_nodes(lab.nodes());
    for pool in POOLS {
        frr = frr.permitting(pool);
    }
    let frr = lab.start_speaker(Daemon::Frr, "router", &frr).await?;
    let mut birds = BTreeMap::new();
    for node in lab.nodes() {
        let others = lab.nodes().iter().filter(|other| other.ns != node.ns);
        let peers = Peers {
            autonomous_system: 64515,
            mesh: others
                .map(|other| (other.ns.as_str(), other.ipv4, other.ipv6))
                .collect(),
            up: vec![("router", e2e::net::ROUTER_IPV4, e2e::net::ROUTER_IPV6)],
            up_autonomous_system: 64512,
        };
        let config = config(node, encapsulation, &peers)?;
        birds.insert(
            node.ns.clone(),
            lab.start_speaker(Daemon::Bird, &node.ns, &config).await?,
        );
    }
    Ok((frr, birds))
}

/// Programs on each node that are not ours.
#[derive(Debug)]
struct Snapshot(BTreeMap<String, BTreeSet<String>>);

impl Snapshot {
    async fn of_kernels(lab: &Lab) -> Result<Self> {
        let mut lines = BTreeMap::new();
        for node in lab.nodes() {
            let mut of_node = BTreeSet::new();
            for what in [
                "ip -4 -oneline route show table all",
                "ip -6 -oneline route show table all",
                "ip rule",
                "ip -6 rule",
                "ip -details -oneline link show type vxlan",
                "ip -details -oneline link show type tun",
                "ip -4 -oneline address",
                "ip -6 -oneline address",
                "ip neigh show nud permanent",
                "bridge fdb",
                "nft list table ip cali-nat",
                "grep -rs . /proc/sys/net/ipv4/conf /proc/sys/net/ipv6/conf",
            ] {
                // grep says by its status that some files cannot be read.
                let shown = lab.try_exec(&node.ns, what.split(' ')).await?.stdout;
                // Of the bridge's table the tunnels: the rest is which groups the interfaces listen to.
                let counts = |line: &&str| what != "bridge fdb" || line.contains(" dst ");
                let kept = shown.lines().filter(counts);
                of_node.extend(kept.map(|line| format!("{what}: {}", line.trim_end())));
            }
            for name in pod_devices(lab, node).await? {
                let argv = [
                    "grep",
                    "-s",
                    ".",
                    &format!("/proc/sys/net/ipv4/neigh/{name}/proxy_delay"),
                ];
                of_node.insert(format!("proxy_delay of {name}: {}", lab.exec(&node.ns, argv).await?));
            }
            lines.insert(node.ns.clone(), of_node);
        }
        Ok(Self(lines))
    }

    /// BIRD's sessions, and since when each is up: on a busy machine one may come and go by itself.
    async fn of_sessions(birds: &BTreeMap<String, Speaker>) -> Result<Self> {
        let mut lines = BTreeMap::new();
        for (node, bird) in birds {
            let mut of_node = BTreeSet::new();
            for line in bird.shell("show protocols").await?.lines() {
                if line.contains(" BGP ") || line.contains(" Kernel ") {
                    // BIRD counts back from now in milliseconds, and does not always arrive at the same one.
                    let line: Vec<&str> = line
                        .split_whitespace()
                        .map(|word| word.split('.').next().unwrap_or(word))
                        .collect();
                    of_node.insert(line.join(" "));
                }
            }
            lines.insert(node.clone(), of_node);
        }
        Ok(Self(lines))
    }

    /// All there was is there, and what has come is about VIPs.
    fn has_only_vips_more_than(&self, before: &Self) -> Result<()> {
        let ours = ["kube-lb0", "10.200.", "fd00:200:", "10.31.188.22", "fd00:10:31::c8:"];
        for (node, lines) in &self.0 {
            let then = before.0.get(node).context("no such node before")?;
            let gone: Vec<_> = then.difference(lines).collect();
            let new: Vec<_> = lines.difference(then).collect();
            let strange: Vec<_> = new
                .into_iter()
                .filter(|line| !ours.iter().any(|word| line.contains(word)))
                .collect();
            ensure!(
                gone.is_empty() && strange.is_empty(),
                "on {node} these are gone:\n{gone:#?}\nand these are new:\n{strange:#?}"
            );
        }
        Ok(())
    }
}

async fn pod_devices(lab: &Lab, node: &Node) -> Result<Vec<String>> {
    let shown = lab
        .exec(&node.ns, ["ip", "-brief", "link", "show", "type", "veth"])
        .await?;
    let names = shown.lines().filter_map(|line| line.split(['@', ' ']).next());
    Ok(names
        .filter(|name| name.starts_with("cali"))
        .map(ToOwned::to_owned)
        .collect())
}

/// A Service of the local group with an address of its own.
fn moving() -> String {
    format!(
        "
apiVersion: v1
kind: Service
metadata:
  name: moving
  namespace: web
  annotations: {{purelb.io/addresses: {MOVING}, purelb.io/allow-local: 'true'}}
spec:
  type: LoadBalancer
  allocateLoadBalancerNodePorts: false
  selector: {{app: web}}
  ports: [{{port: 80}}]
"
    )
}

/// A cluster as Calico has it, with our product.
struct Scene {
    stage: Stage,
    birds: BTreeMap<String, Speaker>,
    /// Where the Pods are: namespaces and addresses.
    pods: Vec<(String, [IpAddr; 2])>,
    /// Hosts that answered ARP for each of them on the segment of the client, before there was our product.
    answered: BTreeMap<IpAddr, BTreeSet<String>>,
    /// Kernels and sessions at that time.
    before: [Snapshot; 2],
    product: Product,
}

impl Scene {
    /// Services and Pods, what Calico makes of them, and then our product. `neighbour` answers ARP on its uplink for all it has routes
    /// to elsewhere, as hosts with proxy ARP do.
    async fn start(
        lab: &Lab,
        birds: BTreeMap<String, Speaker>,
        routers: Vec<Router>,
        others: &[&str],
        neighbour: &str,
    ) -> Result<Self> {
        lab.exec(
            neighbour,
            ["sh", "-c", "echo 1 >/proc/sys/net/ipv4/conf/eth0/proxy_arp"],
        )
        .await?;
        lab.install().await?;
        apply_services(lab).await?;
        lab.apply(&moving()).await?;
        let all: Vec<&str> = lab.nodes().iter().map(|node| node.ns.as_str()).collect();
        let mut stage = Stage::new(lab, &all, routers, others).await?;
        for node in lab.nodes() {
            stage
                .always
                .extend(node.blocks().map(|block| (block, names([&node.ns]))));
        }
        let blocks = stage.always.clone();
        let mut pods = Vec::new();
        for pod in lab.ready_pods("web", "app=web", lab.nodes().len()).await? {
            let status = pod.status.context("a Pod without a status")?;
            let addresses = status.pod_ips.iter().flatten().map(|address| address.ip.parse());
            let addresses: Vec<IpAddr> = addresses.collect::<Result<_, _>>()?;
            let &[ipv4 @ IpAddr::V4(address), ipv6] = addresses.as_slice() else {
                anyhow::bail!("a Pod with the addresses {addresses:?}");
            };
            let name = pod
                .spec
                .and_then(|spec| spec.node_name)
                .context("a Pod without a node")?;
            let node = &lab.node(&name)?.ns;
            pods.push((format!("{node}-pod{}", address.octets()[3]), [ipv4, ipv6]));
        }
        stage
            .routes_are("the blocks of Pods, before there are VIPs", &blocks)
            .await?;
        let mut scene = Self {
            stage,
            birds,
            pods,
            answered: BTreeMap::new(),
            before: [Snapshot(BTreeMap::new()), Snapshot(BTreeMap::new())],
            product: Product {
                allocator: lab.start_allocator().await?,
                agents: BTreeMap::new(),
            },
        };
        scene.pods_reach_each_other().await?;
        let answered = scene.pods.iter().map(|(_, [address, _])| async move {
            let answered = who_has(lab, &address.to_string()).await?;
            anyhow::Ok((*address, answered))
        });
        scene.answered = try_join_all(answered).await?.into_iter().collect();
        scene.before = [
            Snapshot::of_kernels(lab).await?,
            Snapshot::of_sessions(&scene.birds).await?,
        ];
        for node in lab.nodes() {
            let agent = lab.start_agent(&node.ns).await?;
            scene.product.agents.insert(node.ns.clone(), agent);
        }
        Ok(scene)
    }

    fn lab(&self) -> &Lab {
        &self.stage.lab
    }

    /// Every Pod is reached by every other, under its own address, and from every node under one that is no VIP.
    async fn pods_reach_each_other(&self) -> Result<()> {
        for (to, addresses) in &self.pods {
            for address in addresses {
                let url = format!("http://{}/", SocketAddr::new(*address, 80));
                for (from, own) in &self.pods {
                    let answer =
                        wait_until(&format!("{to} answers {from}"), SOON, || self.lab().get(from, &url)).await?;
                    let client = answer.client.context("nobody asked")?.ip();
                    ensure!(own.contains(&client), "{to} was asked by {from} under {client}");
                }
                for node in self.lab().nodes() {
                    let answer = self.lab().get(&node.ns, &url).await?;
                    let client = answer.client.context("nobody asked")?.ip();
                    let known = self.stage.owners.get(&client);
                    ensure!(known == Some(&node.ns), "{to} was asked by {} under {client}", node.ns);
                }
            }
        }
        Ok(())
    }

    /// A node has routes of BIRD's to Pods and to nothing else: VIPs are not among them.
    async fn nodes_have_routes_to_pods_alone(&self) -> Result<()> {
        for node in self.lab().nodes() {
            let routes = self.stage.routes(&node.ns).await?;
            let strange: Vec<_> = routes
                .keys()
                .filter(|prefix| !prefix.starts_with("10.244.") && !prefix.starts_with("fd00:10:244:"))
                .collect();
            ensure!(strange.is_empty(), "{}: {strange:?}", node.ns);
            for (family, block) in [("-4", &node.blocks()[0]), ("-6", &node.blocks()[1])] {
                let argv = ["ip", family, "route", "show", "type", "blackhole"];
                let shown = self.lab().exec(&node.ns, argv).await?;
                ensure!(shown.contains(block.as_str()), "{}: {shown}", node.ns);
            }
        }
        Ok(())
    }

    /// Each node has one session of each family with each of its routers, and no other program speaks BGP.
    async fn one_daemon_does_it(&self, routers: usize) -> Result<()> {
        for (node, bird) in &self.birds {
            let sessions = wait_until(&format!("all sessions of {node} are up"), SOON, async || {
                let shown = bird.shell("show protocols").await?;
                let sessions: Vec<&str> = shown.lines().filter(|line| line.starts_with("node_")).collect();
                ensure!(sessions.iter().all(|line| line.contains("Established")), "{shown}");
                Ok(sessions.len())
            })
            .await?;
            let listening = self.lab().exec(node, ["ss", "-Hltn", "sport = :179"]).await?;
            let families = 2;
            ensure!(sessions == families * routers, "{node} has {sessions} sessions");
            ensure!(listening.lines().count() <= families, "{node}: {listening}");
        }
        Ok(())
    }

    /// The owner alone answers for a local VIP, and for Pods those who did before.
    async fn arp_is_as_it_was(&self, vip: &str, owner: &str) -> Result<()> {
        let lab = self.lab();
        let mac = lab.node(owner)?.mac();
        wait_until(&format!("{owner} alone has {vip}"), SOON, async || {
            let answered = who_has(lab, vip).await?;
            ensure!(answered == BTreeSet::from([mac.clone()]), "{answered:?} have");
            Ok(())
        })
        .await?;
        for (address, before) in &self.answered {
            wait_until(&format!("{before:?} answer for {address}"), SOON, async || {
                let answered = who_has(lab, &address.to_string()).await?;
                ensure!(answered == *before, "{answered:?} do");
                Ok(())
            })
            .await?;
        }
        // Its own node answers each request of a Pod.
        for (pod, _) in &self.pods {
            let shown = self.lab().exec(pod, ["ip", "neigh"]).await?;
            ensure!(
                shown
                    .lines()
                    .all(|line| line.contains("ee:ee:ee:ee:ee:ee") || line.contains("FAILED")),
                "{pod}: {shown}"
            );
        }
        Ok(())
    }

    /// Megabytes arrive from every Pod and at Pods, whichever node they came in by, and also if kube-proxy chooses a Pod of another node:
    /// then they pass the network between the nodes, in segments as large as it allows.
    async fn large_messages_arrive(&self) -> Result<()> {
        for is_direct in [false, true] {
            self.stage.serve_directly(is_direct).await?;
            wait_until("all kernels have the change", SOON, async || {
                for node in self.lab().nodes() {
                    let shown = self
                        .lab()
                        .exec(&node.ns, "nft list map ip purelb-flows services".split(' '))
                        .await?;
                    for vip in [VIP, LOCAL[0]] {
                        // `nft` shows the flag of `directServerReturn: true` at the end of the number.
                        let port = shown.lines().find(|line| line.contains(&format!("{vip} . tcp")));
                        let is_forced = port.map(|line| line.trim_end_matches([',', ' ', '}']).ends_with(":40"));
                        ensure!(is_forced == Some(is_direct), "{}: {shown}", node.ns);
                    }
                }
                Ok(())
            })
            .await?;
            for (client, vip) in [
                ("outside", VIP),
                ("outside", VIP6),
                ("client", LOCAL[0]),
                ("client", LOCAL[1]),
            ] {
                self.large_messages_pass(client, vip, is_direct)
                    .await
                    .with_context(|| format!("{client}, {vip}, served directly: {is_direct}"))?;
            }
        }
        Ok(())
    }

    async fn large_messages_pass(&self, client: &str, vip: &str, is_direct: bool) -> Result<()> {
        let host = if vip.contains(':') {
            format!("[{vip}]")
        } else {
            vip.to_owned()
        };
        let bytes = MEGABYTES << 20;
        let mut from = BTreeSet::new();
        let mut has_passed_nodes = is_direct;
        for _ in 0..60 {
            let url = format!("http://{host}/megabytes/{MEGABYTES}");
            let answer = self.lab().get(client, &url).await?;
            ensure!(answer.body.len() == bytes, "{} bytes of {url}", answer.body.len());
            let entry = answer.client.and_then(|client| self.stage.owners.get(&client.ip()));
            let server = &self.lab().node(&answer.node)?.ns;
            has_passed_nodes |= entry.is_some_and(|entry| entry != server);
            from.insert(answer.node);
            let script =
                format!("head -c {bytes} /dev/zero | curl -sS --max-time 5 --data-binary @- http://{host}/length");
            let received = self.lab().exec(client, ["sh", "-c", &script]).await?;
            ensure!(received == bytes.to_string(), "received {received}");
            if from.len() == self.pods.len() && has_passed_nodes {
                return Ok(());
            }
        }
        anyhow::bail!("answers from {from:?} alone, from another node than the entry: {has_passed_nodes}")
    }

    /// An address moves when its owner's agent stops, and open connections go on.
    async fn a_planned_move_breaks_nothing(&mut self) -> Result<()> {
        let lab = &self.lab().clone();
        let owner = self.owner(MOVING).await?;
        let every = Duration::from_millis(10);
        let sessions = Probe::start(lab, "client", Protocol::Sessions, MOVING.parse()?, 80, every)?;
        tokio::time::sleep(AROUND).await;
        self.product.agents.remove(&owner).context("no agent")?.stop().await?;
        wait_until("another has it", SOON, async || {
            let now = self.owner(MOVING).await?;
            ensure!(now != owner, "{owner} still has it");
            Ok(())
        })
        .await?;
        tokio::time::sleep(AROUND).await;
        let report = sessions.stop().await?;
        println!("planned: {report}");
        ensure!(report.sent > 0 && report.lost == 0, "{report}");
        let agent = lab.start_agent(&owner).await?;
        self.product.agents.insert(owner.clone(), agent);
        lab.held_by(MOVING, Some("eth0"), &[owner.as_str()], SOON).await
    }

    /// The one node that has a local address; while it moves there are two for half a second.
    async fn owner(&self, vip: &str) -> Result<String> {
        wait_until(&format!("{vip} has one owner"), SOON, async || {
            let holders = self.lab().holders(vip, Some("eth0")).await?;
            let [owner] = holders.as_slice() else {
                anyhow::bail!("{vip} is on {holders:?}");
            };
            Ok(owner.clone())
        })
        .await
    }

    /// A node is excluded, and connections through it go on by way of others; its Pods serve as before.
    async fn an_excluded_node_breaks_nothing(&self, node: &str) -> Result<()> {
        let lab = self.lab();
        let name = &lab.node(node)?.name;
        let mut flows = Vec::new();
        for vip in [VIP, VIP6] {
            flows.push((vip, tokio::task::block_in_place(|| Flows::open(lab, vip, 40, 0))?));
        }
        let mut go_on = |what: &str| -> Result<()> {
            tokio::task::block_in_place(|| {
                for (vip, flows) in &mut flows {
                    let outcome = flows.ask();
                    ensure!(outcome.broken() == 0, "{what}: of those to {vip} {outcome}");
                }
                Ok(())
            })
        };
        go_on("opened")?;
        let everywhere = self.stage.usual();
        // Its Pods are where they were.
        let mut without = everywhere.clone();
        for (prefix, holders) in &mut without {
            if !self.stage.always.contains_key(prefix) {
                holders.remove(node);
            }
        }
        lab.kubectl(["label", "node", name, &format!("{EXCLUDED}=")]).await?;
        self.stage.routes_are(&format!("{node} is excluded"), &without).await?;
        go_on("excluded")?;
        self.pods_reach_each_other().await?;
        lab.kubectl(["label", "node", name, &format!("{EXCLUDED}-")]).await?;
        self.stage.routes_are(&format!("{node} is back"), &everywhere).await?;
        go_on("back")
    }

    /// A worker's cable is cut: its addresses and its routes are others', and come back with it.
    async fn a_dead_node_is_done_without(&self) -> Result<()> {
        let lab = self.lab();
        let dead = self.owner(MOVING).await?;
        ensure!(dead == "w11", "{MOVING} is on {dead}");
        let started = Instant::now();
        lab.cut(&dead).await?;
        for (client, vip) in [("client", MOVING), ("outside", VIP), ("outside", VIP6)] {
            // The router sends some requests to the dead node until its hold time is over.
            wait_until(&format!("{vip} answers without {dead}"), LATER, async || {
                for _ in 0..10 {
                    self.stage.get(client, vip).await?;
                }
                Ok(())
            })
            .await?;
            println!(
                "{vip} answers without {dead} after {} ms",
                started.elapsed().as_millis()
            );
        }
        lab.uncut(&dead).await?;
        lab.held_by(MOVING, Some("eth0"), &[dead.as_str()], SOON).await?;
        let usual = self.stage.usual();
        wait_until("the router has all routes again", LATER, async || {
            self.stage
                .routes_are(&format!("{dead} is back"), &usual)
                .await
                .map(drop)
        })
        .await?;
        for vip in [VIP, VIP6] {
            self.stage.answers(vip).await?;
        }
        self.pods_reach_each_other().await
    }

    /// A local address with the traffic policy Local: its clients' own addresses arrive.
    async fn local_policy_keeps_clients(&self) -> Result<()> {
        let lab = self.lab();
        for policy in ["Local", "Cluster"] {
            let patch = format!(
                r#"{{"metadata":{{"annotations":{{"purelb.io/allow-local":"true"}}}},"spec":{{"externalTrafficPolicy":"{policy}"}}}}"#
            );
            let argv = ["patch", "service", "moving", "-n", "web", "--type=merge", "-p", &patch];
            lab.kubectl(argv).await?;
            wait_until(&format!("{MOVING} answers, {policy}"), SOON, async || {
                let seen = self.stage.get("client", MOVING).await?;
                let is_client = seen == IpAddr::from(e2e::net::CLIENT_IPV4);
                ensure!(is_client == (policy == "Local"), "{policy}: {seen} asked");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// One session of each node has its Pods and its VIPs, both answer, and what Calico put into the nodes is as it was.
    async fn pods_and_vips_live_together(&self) -> Result<()> {
        let usual = self.stage.usual();
        self.stage.routes_are("Pods and VIPs, all by BGP", &usual).await?;
        self.one_daemon_does_it(1).await?;
        for vip in [VIP, VIP6] {
            self.stage.answers(vip).await?;
        }
        for vip in LOCAL {
            wait_until(&format!("{vip} answers"), SOON, || self.stage.get("client", vip)).await?;
        }
        self.large_messages_arrive().await?;
        self.local_policy_keeps_clients().await?;
        self.pods_reach_each_other().await?;
        self.nodes_have_routes_to_pods_alone().await?;
        let [kernels, _] = &self.before;
        Snapshot::of_kernels(self.lab()).await?.has_only_vips_more_than(kernels)
    }

    /// All that is to be true on each of these networks.
    async fn all_is_well(&mut self, entries: &[(&str, Names)]) -> Result<()> {
        let lab = self.lab().clone();
        self.stage.all_is_well(entries).await?;
        wait_until(&format!("{MOVING} answers"), SOON, || self.stage.get("client", MOVING)).await?;
        self.one_daemon_does_it(1).await?;
        self.nodes_have_routes_to_pods_alone().await?;
        self.pods_reach_each_other().await?;
        self.arp_is_as_it_was(MOVING, &self.owner(MOVING).await?).await?;
        self.large_messages_arrive().await?;
        self.local_policy_keeps_clients().await?;
        self.a_planned_move_breaks_nothing().await?;
        self.an_excluded_node_breaks_nothing("w11").await?;
        let [kernels, sessions] = &self.before;
        Snapshot::of_kernels(&lab).await?.has_only_vips_more_than(kernels)?;
        Snapshot::of_sessions(&self.birds)
            .await?
            .has_only_vips_more_than(sessions)?;
        self.a_dead_node_is_done_without().await?;
        let events = lab.kubectl(["get", "events", "-A"]).await?;
        ensure!(!events.contains("AddressConflict"), "{events}");
        Ok(())
    }
}

/// Hosts that answer a client of the segment that asks for an address by ARP.
async fn who_has(lab: &Lab, address: &str) -> Result<BTreeSet<String>> {
    let argv = ["arping", "-b", "-c", "3", "-w", "1", "-I", "eth0", address];
    let shown = lab.try_exec("client", argv).await?.stdout.to_lowercase();
    let words = shown.split(|c: char| !(c.is_ascii_hexdigit() || c == ':'));
    Ok(words.filter(|word| word.len() == 17).map(ToOwned::to_owned).collect())
}

fn direct() -> Options {
    Options {
        pods: PodNetwork::Calico(Encapsulation::Direct),
        ..Options::default()
    }
}

/// Nodes of one segment, in a mesh.
async fn on_one_segment(lab: &Lab, encapsulation: Encapsulation) -> Result<(Speaker, Scene)> {
    lab.exec("router", ["sh", "-c", HASH]).await?;
    let (frr, birds) = start_mesh(lab, encapsulation).await?;
    let scene = Scene::start(lab, birds, vec![router("router")], &[], "w12").await?;
    Ok((frr, scene))
}

#[test]
fn calico_routes_pods_on_one_segment() -> Result<()> {
    Lab::run(direct(), async |lab| {
        let (_, scene) = on_one_segment(&lab, Encapsulation::Direct).await?;
        scene.pods_and_vips_live_together().await
    })
}

#[test]
#[ignore = "make calico: it takes minutes, and measures"]
fn all_goes_on_where_calico_routes_pods_on_one_segment() -> Result<()> {
    Lab::run(direct(), async |lab| {
        let (frr, mut scene) = on_one_segment(&lab, Encapsulation::Direct).await?;
        let entries = [("outside", scene.stage.all_nodes())];
        scene.all_is_well(&entries).await?;

        // The same daemons, now with route reflectors in the mesh's stead, and no session with the router.
        frr.stop().await?;
        let frr = Config::read("route-reflectors/router.conf")?;
        lab.start_speaker(Daemon::Frr, "router", &frr).await?;
        start_reflectors(&lab).await?;
        for node in lab.nodes() {
            let peers = Peers {
                autonomous_system: 64515,
                mesh: Vec::new(),
                up: REFLECTORS.to_vec(),
                up_autonomous_system: 64515,
            };
            let bird = scene.birds.get(&node.ns).context("no BIRD")?;
            bird.reconfigure(&config(node, Encapsulation::Direct, &peers)?).await?;
        }
        let usual = scene.stage.usual();
        scene.stage.routes_are("with route reflectors", &usual).await?;
        for vip in [VIP, VIP6] {
            scene.stage.answers(vip).await?;
        }
        scene.one_daemon_does_it(REFLECTORS.len()).await?;
        scene.nodes_have_routes_to_pods_alone().await?;
        scene.pods_reach_each_other().await
    })
}

fn vxlan() -> Options {
    Options {
        wiring: Wiring::Racks,
        pods: PodNetwork::Calico(Encapsulation::VxlanCrossSubnet),
        ..Options::default()
    }
}

/// Nodes in two racks, each with its switch for a peer.
async fn in_two_racks(lab: &Lab) -> Result<Scene> {
    let mut birds = BTreeMap::new();
    start_switches(lab).await?;
    for rack in &RACKS {
        for node in lab.nodes().iter().filter(|node| rack.has(node)) {
            let peers = Peers {
                autonomous_system: rack.autonomous_system,
                mesh: Vec::new(),
                up: vec![(rack.tor, rack.ipv4, rack.ipv6)],
                up_autonomous_system: rack.autonomous_system,
            };
            let config = config(node, Encapsulation::VxlanCrossSubnet, &peers)?;
            let bird = lab.start_speaker(Daemon::Bird, &node.ns, &config).await?;
            birds.insert(node.ns.clone(), bird);
        }
    }
    Scene::start(lab, birds, racks(), &["tor1", "tor2"], "m").await
}

#[test]
fn calico_routes_pods_in_vxlan_between_racks() -> Result<()> {
    Lab::run(vxlan(), async |lab| {
        in_two_racks(&lab).await?.pods_and_vips_live_together().await
    })
}

#[test]
#[ignore = "make calico: it takes minutes, and measures"]
fn all_goes_on_where_calico_routes_pods_in_vxlan_between_racks() -> Result<()> {
    Lab::run(vxlan(), async |lab| {
        let mut scene = in_two_racks(&lab).await?;
        let entries = [("outside", scene.stage.all_nodes()), ("client", names(["m", "w11"]))];
        scene.all_is_well(&entries).await
    })
}

fn ip_in_ip() -> Options {
    Options {
        pods: PodNetwork::Calico(Encapsulation::IpIp),
        ..Options::default()
    }
}

#[test]
fn calico_routes_pods_in_ip_in_ip() -> Result<()> {
    Lab::run(ip_in_ip(), async |lab| {
        let (_, scene) = on_one_segment(&lab, Encapsulation::IpIp).await?;
        scene.pods_and_vips_live_together().await
    })
}

#[test]
#[ignore = "make calico: it takes minutes, and measures"]
fn all_goes_on_where_calico_routes_pods_in_ip_in_ip() -> Result<()> {
    Lab::run(ip_in_ip(), async |lab| {
        let (_, mut scene) = on_one_segment(&lab, Encapsulation::IpIp).await?;
        let entries = [("outside", scene.stage.all_nodes())];
        scene.all_is_well(&entries).await
    })
}

#[test]
fn a_snapshot_misses_what_is_gone_and_knows_what_is_no_vip() {
    let snapshot = |lines: &[&str]| Snapshot(BTreeMap::from([("w11".to_owned(), names(lines))]));
    let before = snapshot(&["blackhole 10.244.11.0/26", "caliw11-pod2/proxy_arp:1"]);
    let differs = |lines: &[&str]| snapshot(lines).has_only_vips_more_than(&before).is_err();
    assert!(!differs(&[
        "blackhole 10.244.11.0/26",
        "caliw11-pod2/proxy_arp:1",
        "local 10.200.0.1 dev kube-lb0"
    ]));
    assert!(differs(&["blackhole 10.244.11.0/26", "caliw11-pod2/proxy_arp:0"]));
    assert!(differs(&["caliw11-pod2/proxy_arp:1"]));
    assert!(differs(&[
        "blackhole 10.244.11.0/26",
        "caliw11-pod2/proxy_arp:1",
        "10.244.0.0/16 dev eth0"
    ]));
}
