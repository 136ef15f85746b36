//! Calico routes Pods, and the agents announce VIPs: on one segment, in VXLAN between racks, and in IP-in-IP.
//!
//! The lab wires the nodes as Calico does. Each node's BIRD uses `topologies/calico/pods.conf`. On each network, local
//! and routed VIPs respond with both traffic policies, move, fail over and carry large responses. Calico's state on the
//! nodes must not change, except for the VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use crds::annotations;
use e2e::net::calico::POD_POOLS;
use e2e::{
    BgpSpeaker, Encapsulation, Lab, LabNode, LabOptions, PodNetwork, ProbeMode, ProductProcesses, RACKS,
    ServiceManifest, SpeakerConfig, SpeakerKind, Topology, TrafficProbe, wait_until,
};
use futures::future::try_join_all;

use super::cluster::{
    HostNames, LOCAL_VIPS, RoutedCluster, RouterExpectation, VIP, VIP6, adjacent_router, apply_services, host_names,
};
use super::flows::{MULTIPATH_HASH_SCRIPT, OpenFlows, check_all_alive};
use super::{REFLECTORS, rack_routers, start_reflectors, start_switches};
use crate::fixtures::{PROBE_MARGIN, WAIT_TIMEOUT, exclude_node, include_node, wait_for_sole_holder};

/// An address of the local group. Its owner is w11, whose cable can be cut.
const MOVING_VIP: &str = "10.31.188.224";
/// A router notices a silent node by its hold time, 9 s; its next attempts at a session may come as late as 60 s after
/// failures.
const SESSION_RECOVERY_TIMEOUT: Duration = Duration::from_mins(2);
const TRANSFER_MEGABYTES: usize = 4;

/// A host that BIRD has a session with.
type BgpPeer<'a> = (&'a str, Ipv4Addr, Ipv6Addr);

struct BirdPeers<'a> {
    autonomous_system: u32,
    /// The other nodes, in a mesh.
    mesh: Vec<BgpPeer<'a>>,
    /// Neighbours that also get VIPs, and their AS.
    upstream: Vec<BgpPeer<'a>>,
    upstream_autonomous_system: u32,
}

fn bird_config(node: &LabNode, encapsulation: Encapsulation, peers: &BirdPeers<'_>) -> Result<SpeakerConfig> {
    let [block_ipv4, block_ipv6] = node.pod_blocks();
    let tunnels = (encapsulation != Encapsulation::Direct).then_some("tunnels");
    Ok(SpeakerConfig::from_file("calico/pods.conf")?
        .for_node(node)
        .with_value("BLOCK_IPV4", &block_ipv4)
        .with_value("BLOCK_IPV6", &block_ipv6)
        .with_value("AS", &peers.autonomous_system.to_string())
        .with_value("UP", &peers.upstream_autonomous_system.to_string())
        .with_repeated_lines("TUNNELS", tunnels)
        .with_peers(peers.mesh.iter().copied())
        .with_hosts("ROUTER", peers.upstream.iter().copied()))
}

/// All nodes in a mesh, and each with the router, which is in another AS.
async fn start_mesh(lab: &Lab, encapsulation: Encapsulation) -> Result<(BgpSpeaker, BTreeMap<String, BgpSpeaker>)> {
    let mut frr = SpeakerConfig::from_file("ebgp/router.conf")?.with_nodes(lab.nodes());
    for pool in POD_POOLS {
        frr = frr.with_permitted_prefix(pool);
    }
    let frr = lab.start_speaker(SpeakerKind::Frr, "router", &frr).await?;

    let mut birds = BTreeMap::new();
    for node in lab.nodes() {
        let others = lab.nodes().iter().filter(|other| other.ns != node.ns);
        let peers = BirdPeers {
            autonomous_system: 64515,
            mesh: others
                .map(|other| (other.ns.as_str(), other.ipv4, other.ipv6))
                .collect(),
            upstream: vec![("router", e2e::net::ROUTER_IPV4, e2e::net::ROUTER_IPV6)],
            upstream_autonomous_system: 64512,
        };
        let config = bird_config(node, encapsulation, &peers)?;
        birds.insert(
            node.ns.clone(),
            lab.start_speaker(SpeakerKind::Bird, &node.ns, &config).await?,
        );
    }
    Ok((frr, birds))
}

/// The state of other programs on each node, as lines of text.
#[derive(Debug)]
struct CalicoStateSnapshot(BTreeMap<String, BTreeSet<String>>);

impl CalicoStateSnapshot {
    async fn from_kernels(lab: &Lab) -> Result<Self> {
        let mut lines = BTreeMap::new();
        for node in lab.nodes() {
            let mut node_lines = BTreeSet::new();
            for command in [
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
                // The agent raises `arp_announce` on nodes with routed addresses.
                "grep -rs --exclude=arp_announce . /proc/sys/net/ipv4/conf /proc/sys/net/ipv6/conf",
            ] {
                // grep fails because some files cannot be read.
                let output = lab.try_exec(&node.ns, command.split(' ')).await?.stdout;
                // Only the tunnels of the bridge's table matter. The rest lists the multicast groups of the interfaces.
                let is_relevant = |line: &&str| command != "bridge fdb" || line.contains(" dst ");
                let relevant = output.lines().filter(is_relevant);
                node_lines.extend(relevant.map(|line| format!("{command}: {}", line.trim_end())));
            }

            for name in pod_devices(lab, node).await? {
                let argv = [
                    "grep",
                    "-s",
                    ".",
                    &format!("/proc/sys/net/ipv4/neigh/{name}/proxy_delay"),
                ];
                node_lines.insert(format!("proxy_delay of {name}: {}", lab.exec(&node.ns, argv).await?));
            }
            lines.insert(node.ns.clone(), node_lines);
        }
        Ok(Self(lines))
    }

    /// BIRD's sessions, and since when each is up: on a busy machine one may come and go by itself.
    async fn from_sessions(birds: &BTreeMap<String, BgpSpeaker>) -> Result<Self> {
        let mut lines = BTreeMap::new();
        for (node, bird) in birds {
            let mut node_lines = BTreeSet::new();
            for line in bird.run_cli("show protocols").await?.lines() {
                if line.contains(" BGP ") || line.contains(" Kernel ") {
                    // BIRD counts back from now in milliseconds, and does not always arrive at the same one.
                    let line: Vec<&str> = line
                        .split_whitespace()
                        .map(|word| word.split('.').next().unwrap_or(word))
                        .collect();
                    node_lines.insert(line.join(" "));
                }
            }
            lines.insert(node.clone(), node_lines);
        }
        Ok(Self(lines))
    }

    /// Checks that no line is gone, and that all new lines are about VIPs.
    fn check_only_vips_added(&self, before: &Self) -> Result<()> {
        let vip_markers = ["kube-lb0", "10.200.", "fd00:200:", "10.31.188.22", "fd00:10:31::c8:"];
        for (node, lines) in &self.0 {
            let old_lines = before.0.get(node).context("no such node before")?;
            let gone: Vec<_> = old_lines.difference(lines).collect();
            let new: Vec<_> = lines.difference(old_lines).collect();
            let unexpected: Vec<_> = new
                .into_iter()
                .filter(|line| !vip_markers.iter().any(|word| line.contains(word)))
                .collect();
            ensure!(
                gone.is_empty() && unexpected.is_empty(),
                "on {node} these are gone:\n{gone:#?}\nand these are new:\n{unexpected:#?}"
            );
        }
        Ok(())
    }
}

async fn pod_devices(lab: &Lab, node: &LabNode) -> Result<Vec<String>> {
    let output = lab
        .exec(&node.ns, ["ip", "-brief", "link", "show", "type", "veth"])
        .await?;
    let names = output.lines().filter_map(|line| line.split(['@', ' ']).next());
    Ok(names
        .filter(|name| name.starts_with("cali"))
        .map(ToOwned::to_owned)
        .collect())
}

/// A Service of the local group with an address of its own.
fn moving_service() -> ServiceManifest {
    ServiceManifest::web("moving")
        .namespace("web")
        .addresses(MOVING_VIP)
        .annotation(annotations::ALLOW_LOCAL, "true")
        .without_node_ports()
}

/// A cluster with Calico's network and the product.
struct CalicoFixture {
    cluster: RoutedCluster,
    birds: BTreeMap<String, BgpSpeaker>,
    /// Where the Pods are: namespaces and addresses.
    pods: Vec<(String, [IpAddr; 2])>,
    /// The hosts that replied to ARP for each Pod on the client's segment before the agents started.
    arp_responders: BTreeMap<IpAddr, BTreeSet<String>>,
    /// Kernels and sessions at that time.
    before: [CalicoStateSnapshot; 2],
    product: ProductProcesses,
}

impl CalicoFixture {
    /// Starts Services and Pods, waits for Calico's routes, and then starts the product. `proxy_arp_host` replies to
    /// ARP on its uplink for every address that it routes elsewhere.
    async fn start(
        lab: &Lab,
        birds: BTreeMap<String, BgpSpeaker>,
        routers: Vec<RouterExpectation>,
        extra_hosts: &[&str],
        proxy_arp_host: &str,
    ) -> Result<Self> {
        lab.exec(
            proxy_arp_host,
            ["sh", "-c", "echo 1 >/proc/sys/net/ipv4/conf/eth0/proxy_arp"],
        )
        .await?;

        lab.install().await?;
        apply_services(lab).await?;
        lab.apply(&moving_service()).await?;

        let all_nodes: Vec<&str> = lab.nodes().iter().map(|node| node.ns.as_str()).collect();
        let mut cluster = RoutedCluster::new(lab, &all_nodes, routers, extra_hosts).await?;
        for node in lab.nodes() {
            cluster
                .static_routes
                .extend(node.pod_blocks().map(|block| (block, host_names([&node.ns]))));
        }
        let blocks = cluster.static_routes.clone();

        let mut pods = Vec::new();
        for pod in lab.wait_for_ready_pods("web", "app=web", lab.nodes().len()).await? {
            let status = pod.status.context("a Pod without a status")?;
            let addresses: Vec<IpAddr> = status
                .pod_ips
                .iter()
                .flatten()
                .map(|address| address.ip.parse())
                .collect::<Result<_, _>>()?;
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

        cluster
            .wait_for_routes("the blocks of Pods, before there are VIPs", &blocks)
            .await?;
        let mut fixture = Self {
            cluster,
            birds,
            pods,
            arp_responders: BTreeMap::new(),
            before: [
                CalicoStateSnapshot(BTreeMap::new()),
                CalicoStateSnapshot(BTreeMap::new()),
            ],
            product: ProductProcesses {
                allocator: lab.start_allocator().await?,
                agents: BTreeMap::new(),
            },
        };

        fixture.check_pods_reach_each_other().await?;
        let arp_responders = fixture.pods.iter().map(|(_, [address, _])| async move {
            let arp_responders = resolve_by_arp(lab, &address.to_string()).await?;
            anyhow::Ok((*address, arp_responders))
        });
        fixture.arp_responders = try_join_all(arp_responders).await?.into_iter().collect();
        fixture.before = [
            CalicoStateSnapshot::from_kernels(lab).await?,
            CalicoStateSnapshot::from_sessions(&fixture.birds).await?,
        ];

        for node in lab.nodes() {
            let agent = lab.start_agent(&node.ns).await?;
            fixture.product.agents.insert(node.ns.clone(), agent);
        }
        Ok(fixture)
    }

    fn lab(&self) -> &Lab {
        &self.cluster.lab
    }

    /// Every Pod sees other Pods under their own addresses, and nodes under an address that is not a VIP.
    async fn check_pods_reach_each_other(&self) -> Result<()> {
        for (to, addresses) in &self.pods {
            for address in addresses {
                let url = format!("http://{}/", SocketAddr::new(*address, 80));
                for (from, client_ips) in &self.pods {
                    let response = wait_until(&format!("{to} answers {from}"), WAIT_TIMEOUT, || {
                        self.lab().http_get(from, &url)
                    })
                    .await?;
                    let client = response.client.context("nobody asked")?.ip();
                    ensure!(client_ips.contains(&client), "{to} was asked by {from} under {client}");
                }
                for node in self.lab().nodes() {
                    let response = self.lab().http_get(&node.ns, &url).await?;
                    let client = response.client.context("nobody asked")?.ip();
                    let host = self.cluster.host_by_ip.get(&client);
                    ensure!(host == Some(&node.ns), "{to} was asked by {} under {client}", node.ns);
                }
            }
        }
        Ok(())
    }

    /// BIRD installs routes to Pods only, and none to VIPs.
    async fn check_only_pod_routes(&self) -> Result<()> {
        for node in self.lab().nodes() {
            let routes = self.cluster.bgp_routes(&node.ns).await?;
            let unexpected: Vec<_> = routes
                .keys()
                .filter(|prefix| !prefix.starts_with("10.244.") && !prefix.starts_with("fd00:10:244:"))
                .collect();
            ensure!(unexpected.is_empty(), "{}: {unexpected:?}", node.ns);
            for (family, block) in [("-4", &node.pod_blocks()[0]), ("-6", &node.pod_blocks()[1])] {
                let argv = ["ip", family, "route", "show", "type", "blackhole"];
                let output = self.lab().exec(&node.ns, argv).await?;
                ensure!(output.contains(block.as_str()), "{}: {output}", node.ns);
            }
        }
        Ok(())
    }

    /// Each node has one session of each family with each of its routers, and no other program speaks BGP.
    async fn check_single_bgp_daemon(&self, routers: usize) -> Result<()> {
        for (node, bird) in &self.birds {
            let sessions = wait_until(&format!("all sessions of {node} are up"), WAIT_TIMEOUT, async || {
                let output = bird.run_cli("show protocols").await?;
                let sessions: Vec<&str> = output.lines().filter(|line| line.starts_with("node_")).collect();
                ensure!(sessions.iter().all(|line| line.contains("Established")), "{output}");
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

    /// Only the owner replies to ARP for a local VIP. The same hosts as before reply for Pods.
    async fn check_arp_unchanged(&self, vip: &str, owner: &str) -> Result<()> {
        let lab = self.lab();
        let mac = lab.node(owner)?.mac();
        wait_until(&format!("{owner} alone has {vip}"), WAIT_TIMEOUT, async || {
            let arp_responders = resolve_by_arp(lab, vip).await?;
            ensure!(
                arp_responders == BTreeSet::from([mac.clone()]),
                "{arp_responders:?} have"
            );
            Ok(())
        })
        .await?;

        for (address, before) in &self.arp_responders {
            wait_until(&format!("{before:?} answer for {address}"), WAIT_TIMEOUT, async || {
                let arp_responders = resolve_by_arp(lab, &address.to_string()).await?;
                ensure!(arp_responders == *before, "{arp_responders:?} do");
                Ok(())
            })
            .await?;
        }

        // Its own node responds to each request of a Pod.
        for (pod, _) in &self.pods {
            let output = self.lab().exec(pod, ["ip", "neigh"]).await?;
            ensure!(
                output
                    .lines()
                    .all(|line| line.contains("ee:ee:ee:ee:ee:ee") || line.contains("FAILED")),
                "{pod}: {output}"
            );
        }
        Ok(())
    }

    /// Megabytes arrive from and at every Pod, whichever node they enter by. If kube-proxy chooses a Pod of another
    /// node, they cross the network between the nodes in segments of its full size.
    async fn check_large_transfers(&self) -> Result<()> {
        for is_direct in [false, true] {
            self.cluster.set_direct_server_return(is_direct).await?;
            wait_until("all kernels have the change", WAIT_TIMEOUT, async || {
                for node in self.lab().nodes() {
                    let output = self
                        .lab()
                        .exec(&node.ns, "nft list map ip purelb-flows services".split(' '))
                        .await?;
                    for vip in [VIP, LOCAL_VIPS[0]] {
                        // `nft` shows the flag of `directServerReturn: true` at the end of the number.
                        let port = output.lines().find(|line| line.contains(&format!("{vip} . tcp")));
                        let is_forced = port.map(|line| line.trim_end_matches([',', ' ', '}']).ends_with(":40"));
                        ensure!(is_forced == Some(is_direct), "{}: {output}", node.ns);
                    }
                }
                Ok(())
            })
            .await?;

            for (client, vip) in [
                ("outside", VIP),
                ("outside", VIP6),
                ("client", LOCAL_VIPS[0]),
                ("client", LOCAL_VIPS[1]),
            ] {
                self.check_large_transfer(client, vip, is_direct)
                    .await
                    .with_context(|| format!("{client}, {vip}, served directly: {is_direct}"))?;
            }
        }
        Ok(())
    }

    async fn check_large_transfer(&self, client: &str, vip: &str, is_direct: bool) -> Result<()> {
        let host = if vip.contains(':') {
            format!("[{vip}]")
        } else {
            vip.to_owned()
        };
        let bytes = TRANSFER_MEGABYTES << 20;
        let mut serving_nodes = BTreeSet::new();
        let mut has_crossed_nodes = is_direct;

        for _ in 0..60 {
            let url = format!("http://{host}/megabytes/{TRANSFER_MEGABYTES}");
            let response = self.lab().http_get(client, &url).await?;
            ensure!(response.body.len() == bytes, "{} bytes of {url}", response.body.len());
            let entry = response
                .client
                .and_then(|client| self.cluster.host_by_ip.get(&client.ip()));
            let server = &self.lab().node(&response.node)?.ns;
            has_crossed_nodes |= entry.is_some_and(|entry| entry != server);
            serving_nodes.insert(response.node);

            let script =
                format!("head -c {bytes} /dev/zero | curl -sS --max-time 5 --data-binary @- http://{host}/length");
            let received = self.lab().exec(client, ["sh", "-c", &script]).await?;
            ensure!(received == bytes.to_string(), "received {received}");
            if serving_nodes.len() == self.pods.len() && has_crossed_nodes {
                return Ok(());
            }
        }
        anyhow::bail!("answers from {serving_nodes:?} alone, from another node than the entry: {has_crossed_nodes}")
    }

    /// An address moves when its owner's agent stops, and open connections continue.
    async fn check_planned_move(&mut self) -> Result<()> {
        let lab = &self.lab().clone();
        let owner = self.wait_for_owner(MOVING_VIP).await?;
        let interval = Duration::from_millis(10);
        let sessions = TrafficProbe::start(lab, "client", ProbeMode::Sessions, MOVING_VIP.parse()?, 80, interval)?;
        tokio::time::sleep(PROBE_MARGIN).await;

        self.product.agents.remove(&owner).context("no agent")?.stop().await?;
        wait_until("another has it", WAIT_TIMEOUT, async || {
            let current = self.wait_for_owner(MOVING_VIP).await?;
            ensure!(current != owner, "{owner} still has it");
            Ok(())
        })
        .await?;

        tokio::time::sleep(PROBE_MARGIN).await;
        let report = sessions.stop().await?;
        println!("planned: {report}");
        ensure!(report.sent > 0 && report.lost == 0, "{report}");

        let agent = lab.start_agent(&owner).await?;
        self.product.agents.insert(owner.clone(), agent);
        lab.wait_for_holders(MOVING_VIP, Some("eth0"), &[owner.as_str()], WAIT_TIMEOUT)
            .await
    }

    /// Waits until one node has a local address. During a move, two have it for half a second.
    async fn wait_for_owner(&self, vip: &str) -> Result<String> {
        wait_for_sole_holder(self.lab(), vip, Some("eth0"), WAIT_TIMEOUT).await
    }

    /// A node is excluded, and connections through it continue by way of others. Its Pods serve as before.
    async fn check_node_exclusion(&self, node: &str) -> Result<()> {
        let lab = self.lab();
        let name = &lab.node(node)?.name;
        let mut flows = Vec::new();
        for vip in [VIP, VIP6] {
            flows.push((vip, tokio::task::block_in_place(|| OpenFlows::open(lab, vip, 40, 0))?));
        }

        check_all_alive(&mut flows, "opened")?;

        let baseline = self.cluster.baseline_routes();
        // Its Pods are where they were.
        let mut without_node = baseline.clone();
        for (prefix, holders) in &mut without_node {
            if !self.cluster.static_routes.contains_key(prefix) {
                holders.remove(node);
            }
        }

        exclude_node(lab, name).await?;
        self.cluster
            .wait_for_routes(&format!("{node} is excluded"), &without_node)
            .await?;
        check_all_alive(&mut flows, "excluded")?;
        self.check_pods_reach_each_other().await?;

        include_node(lab, name).await?;
        self.cluster
            .wait_for_routes(&format!("{node} is back"), &baseline)
            .await?;
        check_all_alive(&mut flows, "back")
    }

    /// A worker's cable is cut: other nodes take over its addresses and routes until it is back.
    async fn check_node_death(&self) -> Result<()> {
        let lab = self.lab();
        let dead = self.wait_for_owner(MOVING_VIP).await?;
        ensure!(dead == "w11", "{MOVING_VIP} is on {dead}");

        let started = Instant::now();
        lab.unplug(&dead).await?;
        for (client, vip) in [("client", MOVING_VIP), ("outside", VIP), ("outside", VIP6)] {
            // The router sends some requests to the dead node until its hold time is over.
            wait_until(
                &format!("{vip} answers without {dead}"),
                SESSION_RECOVERY_TIMEOUT,
                async || {
                    for _ in 0..10 {
                        self.cluster.request_source(client, vip).await?;
                    }
                    Ok(())
                },
            )
            .await?;
            println!(
                "{vip} answers without {dead} after {} ms",
                started.elapsed().as_millis()
            );
        }

        lab.plug_in(&dead).await?;
        lab.wait_for_holders(MOVING_VIP, Some("eth0"), &[dead.as_str()], WAIT_TIMEOUT)
            .await?;
        let baseline = self.cluster.baseline_routes();
        wait_until(
            "the router has all routes again",
            SESSION_RECOVERY_TIMEOUT,
            async || {
                self.cluster
                    .wait_for_routes(&format!("{dead} is back"), &baseline)
                    .await
                    .map(drop)
            },
        )
        .await?;

        for vip in [VIP, VIP6] {
            self.cluster.wait_for_outside_http(vip).await?;
        }
        self.check_pods_reach_each_other().await
    }

    /// With the traffic policy Local, Pods behind a local address see the client's address.
    async fn check_client_ip_preserved(&self) -> Result<()> {
        let lab = self.lab();
        for policy in ["Local", "Cluster"] {
            let patch = format!(
                r#"{{"metadata":{{"annotations":{{"purelb.io/allow-local":"true"}}}},
                    "spec":{{"externalTrafficPolicy":"{policy}"}}}}"#
            );
            let argv = ["patch", "service", "moving", "-n", "web", "--type=merge", "-p", &patch];
            lab.kubectl(argv).await?;
            wait_until(&format!("{MOVING_VIP} answers, {policy}"), WAIT_TIMEOUT, async || {
                let source = self.cluster.request_source("client", MOVING_VIP).await?;
                let is_client = source == IpAddr::from(e2e::net::CLIENT_IPV4);
                ensure!(is_client == (policy == "Local"), "{policy}: {source} asked");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// One session of each node carries its Pods and its VIPs, both respond, and Calico's state on the nodes is
    /// unchanged.
    async fn check_coexistence(&self) -> Result<()> {
        let baseline = self.cluster.baseline_routes();
        self.cluster
            .wait_for_routes("Pods and VIPs, all by BGP", &baseline)
            .await?;
        self.check_single_bgp_daemon(1).await?;

        for vip in [VIP, VIP6] {
            self.cluster.wait_for_outside_http(vip).await?;
        }
        for vip in LOCAL_VIPS {
            wait_until(&format!("{vip} answers"), WAIT_TIMEOUT, || {
                self.cluster.request_source("client", vip)
            })
            .await?;
        }

        self.check_large_transfers().await?;
        self.check_client_ip_preserved().await?;
        self.check_pods_reach_each_other().await?;
        self.check_only_pod_routes().await?;

        let [kernels, _] = &self.before;
        CalicoStateSnapshot::from_kernels(self.lab())
            .await?
            .check_only_vips_added(kernels)
    }

    /// All checks that must hold on each of these networks.
    async fn check_moves_and_failures(&mut self, entries: &[(&str, HostNames)]) -> Result<()> {
        let lab = self.lab().clone();
        self.cluster.check_routing(entries).await?;
        wait_until(&format!("{MOVING_VIP} answers"), WAIT_TIMEOUT, || {
            self.cluster.request_source("client", MOVING_VIP)
        })
        .await?;

        self.check_single_bgp_daemon(1).await?;
        self.check_only_pod_routes().await?;
        self.check_pods_reach_each_other().await?;
        self.check_arp_unchanged(MOVING_VIP, &self.wait_for_owner(MOVING_VIP).await?)
            .await?;
        self.check_large_transfers().await?;
        let [kernels, _] = &self.before;
        CalicoStateSnapshot::from_kernels(&lab)
            .await?
            .check_only_vips_added(kernels)?;
        self.check_client_ip_preserved().await?;

        self.check_planned_move().await?;
        self.check_node_exclusion("w11").await?;
        self.wait_for_owner(LOCAL_VIPS[1]).await?;
        self.check_pods_reach_each_other().await?;

        let [kernels, sessions] = &self.before;
        CalicoStateSnapshot::from_kernels(&lab)
            .await?
            .check_only_vips_added(kernels)?;
        CalicoStateSnapshot::from_sessions(&self.birds)
            .await?
            .check_only_vips_added(sessions)?;

        self.check_node_death().await?;
        let events = lab.kubectl(["get", "events", "-A"]).await?;
        ensure!(!events.contains("AddressConflict"), "{events}");
        Ok(())
    }
}

/// The MAC addresses that reply to the client's ARP request for an address.
async fn resolve_by_arp(lab: &Lab, address: &str) -> Result<BTreeSet<String>> {
    let argv = ["arping", "-b", "-c", "3", "-w", "1", "-I", "eth0", address];
    let output = lab.try_exec("client", argv).await?.stdout.to_lowercase();
    let words = output.split(|c: char| !(c.is_ascii_hexdigit() || c == ':'));
    Ok(words.filter(|word| word.len() == 17).map(ToOwned::to_owned).collect())
}

fn no_overlay_options() -> LabOptions {
    LabOptions {
        pods: PodNetwork::Calico(Encapsulation::Direct),
        ..LabOptions::default()
    }
}

/// Nodes of one segment, in a mesh.
async fn start_on_one_segment(lab: &Lab, encapsulation: Encapsulation) -> Result<(BgpSpeaker, CalicoFixture)> {
    lab.exec("router", ["sh", "-c", MULTIPATH_HASH_SCRIPT]).await?;
    let (frr, birds) = start_mesh(lab, encapsulation).await?;
    let fixture = CalicoFixture::start(lab, birds, vec![adjacent_router("router")], &[], "w12").await?;
    Ok((frr, fixture))
}

#[test]
fn vips_coexist_on_one_segment() -> Result<()> {
    Lab::run(no_overlay_options(), async |lab| {
        let (_, fixture) = start_on_one_segment(&lab, Encapsulation::Direct).await?;
        fixture.check_coexistence().await
    })
}

#[test]
#[ignore = "make calico: it takes minutes, and measures"]
fn moves_and_failures_on_one_segment() -> Result<()> {
    Lab::run(no_overlay_options(), async |lab| {
        let (frr, mut fixture) = start_on_one_segment(&lab, Encapsulation::Direct).await?;
        let entries = [("outside", fixture.cluster.all_nodes())];
        fixture.check_moves_and_failures(&entries).await?;

        // The same daemons, now with route reflectors instead of the mesh, and no session with the router.
        frr.stop().await?;
        let frr = SpeakerConfig::from_file("route-reflectors/router.conf")?;
        lab.start_speaker(SpeakerKind::Frr, "router", &frr).await?;
        start_reflectors(&lab).await?;
        for node in lab.nodes() {
            let peers = BirdPeers {
                autonomous_system: 64515,
                mesh: Vec::new(),
                upstream: REFLECTORS.to_vec(),
                upstream_autonomous_system: 64515,
            };
            let bird = fixture.birds.get(&node.ns).context("no BIRD")?;
            bird.reconfigure(&bird_config(node, Encapsulation::Direct, &peers)?)
                .await?;
        }

        let baseline = fixture.cluster.baseline_routes();
        fixture
            .cluster
            .wait_for_routes("with route reflectors", &baseline)
            .await?;
        for vip in [VIP, VIP6] {
            fixture.cluster.wait_for_outside_http(vip).await?;
        }
        fixture.check_single_bgp_daemon(REFLECTORS.len()).await?;
        fixture.check_only_pod_routes().await?;
        fixture.check_pods_reach_each_other().await
    })
}

fn vxlan_options() -> LabOptions {
    LabOptions {
        topology: Topology::Racks,
        pods: PodNetwork::Calico(Encapsulation::VxlanCrossSubnet),
        ..LabOptions::default()
    }
}

/// Nodes in two racks, each with its switch for a peer.
async fn start_in_two_racks(lab: &Lab) -> Result<CalicoFixture> {
    let mut birds = BTreeMap::new();
    start_switches(lab).await?;
    for rack in &RACKS {
        for node in lab.nodes().iter().filter(|node| rack.contains(node)) {
            let peers = BirdPeers {
                autonomous_system: rack.autonomous_system,
                mesh: Vec::new(),
                upstream: vec![(rack.tor, rack.ipv4, rack.ipv6)],
                upstream_autonomous_system: rack.autonomous_system,
            };
            let config = bird_config(node, Encapsulation::VxlanCrossSubnet, &peers)?;
            let bird = lab.start_speaker(SpeakerKind::Bird, &node.ns, &config).await?;
            birds.insert(node.ns.clone(), bird);
        }
    }
    CalicoFixture::start(lab, birds, rack_routers(), &["tor1", "tor2"], "m").await
}

#[test]
fn vips_coexist_with_vxlan() -> Result<()> {
    Lab::run(vxlan_options(), async |lab| {
        start_in_two_racks(&lab).await?.check_coexistence().await
    })
}

#[test]
#[ignore = "make calico: it takes minutes, and measures"]
fn moves_and_failures_with_vxlan() -> Result<()> {
    Lab::run(vxlan_options(), async |lab| {
        let mut fixture = start_in_two_racks(&lab).await?;
        let entries = [
            ("outside", fixture.cluster.all_nodes()),
            ("client", host_names(["m", "w11"])),
        ];
        fixture.check_moves_and_failures(&entries).await
    })
}

fn ip_in_ip_options() -> LabOptions {
    LabOptions {
        pods: PodNetwork::Calico(Encapsulation::IpIp),
        ..LabOptions::default()
    }
}

#[test]
fn vips_coexist_with_ip_in_ip() -> Result<()> {
    Lab::run(ip_in_ip_options(), async |lab| {
        let (_, fixture) = start_on_one_segment(&lab, Encapsulation::IpIp).await?;
        fixture.check_coexistence().await
    })
}

#[test]
#[ignore = "make calico: it takes minutes, and measures"]
fn moves_and_failures_with_ip_in_ip() -> Result<()> {
    Lab::run(ip_in_ip_options(), async |lab| {
        let (_, mut fixture) = start_on_one_segment(&lab, Encapsulation::IpIp).await?;
        let entries = [("outside", fixture.cluster.all_nodes())];
        fixture.check_moves_and_failures(&entries).await
    })
}

#[test]
fn snapshot_detects_changes_other_than_vips() {
    let snapshot = |lines: &[&str]| CalicoStateSnapshot(BTreeMap::from([("w11".to_owned(), host_names(lines))]));
    let before = snapshot(&["blackhole 10.244.11.0/26", "caliw11-pod2/proxy_arp:1"]);
    let differs = |lines: &[&str]| snapshot(lines).check_only_vips_added(&before).is_err();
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
