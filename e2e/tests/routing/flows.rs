//! Next hops come and go, and connections through live nodes continue: TCP and QUIC-like flows, over IPv4 and IPv6.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::failover_fixture::{self, ipv6_service};
use e2e::{BgpSpeaker, HttpSession, Lab, LabOptions, NODES, Process, SpeakerConfig, SpeakerKind, wait_until};

use super::cluster::{RoutedCluster, VIP, VIP6, adjacent_router, apply_services};
use crate::fixtures::{WAIT_TIMEOUT, exclude_node, include_node, open_sessions, options_with_nodes};

/// The port whose name says that it is QUIC's.
pub(crate) const QUIC_PORT: u16 = 8443;
/// Connections of each family and protocol that are kept open.
const CONNECTIONS_PER_KIND: usize = 60;
/// Long, because the machine may be busy with other labs.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Seconds until clients of a dead node get a reset. The node may come back earlier.
const RESET_AFTER_SECONDS: &str = "4";
/// A datagram without a reply is sent again after this time, with backoff, as QUIC does (RFC 9002 section 6.2).
const INITIAL_RETRANSMIT_DELAY: Duration = Duration::from_millis(300);
/// Makes the router hash addresses and ports itself. A packet that has only crossed veth pairs may carry its sender's
/// hash, which the sender changes when no reply comes.
pub(crate) const MULTIPATH_HASH_SCRIPT: &str = "for family in ipv4 ipv6; do
    echo 3 >/proc/sys/net/$family/fib_multipath_hash_policy
    echo 0x37 >/proc/sys/net/$family/fib_multipath_hash_fields
done";

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FlowCounts {
    pub(crate) alive: usize,
    pub(crate) reset: usize,
    /// No reply came.
    pub(crate) silent: usize,
    /// UDP flows to which another Pod replies.
    pub(crate) moved: usize,
}

impl FlowCounts {
    pub(crate) const fn broken(&self) -> usize {
        self.reset + self.silent + self.moved
    }
}

impl fmt::Display for FlowCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            alive,
            reset,
            silent,
            moved,
        } = self;
        write!(
            f,
            "{alive} alive, {reset} reset, {silent} silent, {moved} with another Pod"
        )
    }
}

/// A UDP socket of the host `outside`, and the Pod that replied to its first datagram.
struct UdpFlow {
    socket: UdpSocket,
    pod: String,
}

/// Open connections from the host `outside` to an address.
pub(crate) struct OpenFlows {
    streams: Vec<HttpSession>,
    datagrams: Vec<UdpFlow>,
}

impl OpenFlows {
    pub(crate) fn open(lab: &Lab, vip: &str, streams: usize, datagrams: usize) -> Result<Self> {
        let mut flows = Self::open_streams(lab, vip, streams, RESPONSE_TIMEOUT)
            .with_context(|| format!("opening TCP connections to {vip}"))?;
        let server = (vip.parse::<IpAddr>()?, QUIC_PORT).into();
        let open = || (0..datagrams).map(|_| open_udp_flow(server)).collect::<Result<_>>();
        let opened = lab.in_netns("outside", open)?;
        flows.datagrams = opened.with_context(|| format!("opening UDP flows to {vip}"))?;
        Ok(flows)
    }

    /// Opens TCP connections only. A response may take as long as `timeout`.
    pub(crate) fn open_streams(lab: &Lab, vip: &str, count: usize, timeout: Duration) -> Result<Self> {
        let server = (vip.parse::<IpAddr>()?, 80).into();

        Ok(Self {
            streams: open_sessions(lab, "outside", server, count, timeout)?,
            datagrams: Vec::new(),
        })
    }

    /// Splits the connections into those of this Pod and the others.
    pub(crate) fn split_by_pod(self, pod: &str) -> (Self, Self) {
        let (streams, other_streams) = self.streams.into_iter().partition(|flow| flow.pod == pod);
        let (datagrams, other_datagrams) = self.datagrams.into_iter().partition(|flow| flow.pod == pod);
        let others = Self {
            streams: other_streams,
            datagrams: other_datagrams,
        };
        (Self { streams, datagrams }, others)
    }

    pub(crate) fn close_datagrams(&mut self) {
        self.datagrams.clear();
    }

    /// Sends a request of this size over each of the first `count` connections.
    pub(crate) fn upload(&mut self, count: usize, bytes: usize) -> Result<()> {
        for stream in self.streams.iter_mut().take(count) {
            stream
                .upload(bytes)
                .with_context(|| format!("an upload to {}", stream.pod))?;
        }
        Ok(())
    }

    pub(crate) fn len(&self) -> usize {
        self.streams.len() + self.datagrams.len()
    }

    /// Sends a request over each connection, and counts the results. Prints each reset connection.
    pub(crate) fn request_all(&mut self) -> FlowCounts {
        self.count_results(|flow, error| println!("{:?}, to {}: {error}", flow.local_addr(), flow.node))
    }

    /// Like [`Self::request_all`], for measurements that expect many resets.
    pub(crate) fn request_all_quietly(&mut self) -> FlowCounts {
        self.count_results(|_, _| ())
    }

    fn count_results(&mut self, on_reset: impl Fn(&HttpSession, &std::io::Error)) -> FlowCounts {
        let mut outcome = FlowCounts::default();
        for flow in &mut self.streams {
            match flow.round_trip() {
                Ok(()) => outcome.alive += 1,
                Err(error) if is_timeout(&error) => outcome.silent += 1,
                Err(error) => {
                    on_reset(flow, &error);
                    outcome.reset += 1;
                }
            }
        }

        for flow in &self.datagrams {
            match exchange_datagram(&flow.socket, QUIC_SHORT_HEADER) {
                Ok(pod) if pod == flow.pod => outcome.alive += 1,
                Ok(_) => outcome.moved += 1,
                Err(error) if is_timeout(&error) => outcome.silent += 1,
                Err(_) => outcome.reset += 1,
            }
        }
        outcome
    }

    /// Fails if one of the connections is broken.
    pub(crate) fn check_alive(&mut self, stage: &str) -> Result<()> {
        let outcome = tokio::task::block_in_place(|| self.request_all());
        println!("{stage}: of {} connections {outcome}", self.len());
        ensure!(outcome.broken() == 0, "{stage}: {outcome}");
        Ok(())
    }
}

/// Checks the connections to each of several addresses.
pub(crate) fn check_all_alive(flows_by_vip: &mut [(&str, OpenFlows)], stage: &str) -> Result<()> {
    for (vip, flows) in flows_by_vip {
        flows.check_alive(&format!("{stage}, {vip}"))?;
    }
    Ok(())
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// First bytes of QUIC's datagrams, with a long and a short header.
const QUIC_LONG_HEADER: u8 = 0xc3;
const QUIC_SHORT_HEADER: u8 = 0x43;

fn open_udp_flow(server: SocketAddr) -> Result<UdpFlow> {
    let unspecified: SocketAddr = if server.is_ipv4() {
        ([0; 4], 0).into()
    } else {
        ([0; 16], 0).into()
    };
    let socket = UdpSocket::bind(unspecified)?;
    socket.connect(server)?;
    let pod = exchange_datagram(&socket, QUIC_LONG_HEADER)?;
    Ok(UdpFlow { socket, pod })
}

fn exchange_datagram(socket: &UdpSocket, header_byte: u8) -> io::Result<String> {
    static SEQUENCE: AtomicU32 = AtomicU32::new(0);
    let number = SEQUENCE.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let request = [&[header_byte], &number[..]].concat();
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let mut delay = INITIAL_RETRANSMIT_DELAY;

    loop {
        socket.send(&request)?;
        socket.set_read_timeout(Some(delay))?;
        let mut response = [0; 512];
        loop {
            match e2e::retry_interrupted(|| socket.recv(&mut response)) {
                Ok(length) => {
                    let response = response.get(..length).unwrap_or_default();
                    // Other replies belong to earlier requests.
                    if response.ends_with(&request) {
                        let text = String::from_utf8_lossy(response);
                        return Ok(text.split(' ').nth(1).unwrap_or_default().to_owned());
                    }
                }
                Err(error) if is_timeout(&error) && Instant::now() < deadline => break,
                Err(error) => return Err(error),
            }
        }
        delay *= 2;
    }
}

struct DualStackFlows(Vec<(&'static str, OpenFlows)>);

impl DualStackFlows {
    fn open(lab: &Lab) -> Result<Self> {
        let open_flows = |vip| {
            OpenFlows::open(lab, vip, CONNECTIONS_PER_KIND, CONNECTIONS_PER_KIND)
                .with_context(|| format!("connections to {vip}"))
        };
        Ok(Self(vec![("IPv4", open_flows(VIP)?), ("IPv6", open_flows(VIP6)?)]))
    }

    fn count_broken(&mut self, stage: &str) -> usize {
        tokio::task::block_in_place(|| {
            let mut broken = 0;
            for (family, flows) in &mut self.0 {
                let outcome = flows.request_all();
                println!("{stage}, {family}: of {} connections {outcome}", flows.len());
                broken += outcome.broken();
            }
            broken
        })
    }

    /// Splits them into those of this Pod and the others.
    fn split_by_pod(self, pod: &str) -> (Self, Self) {
        let split = |(family, flows): (_, OpenFlows)| {
            let (on_pod, others) = flows.split_by_pod(pod);
            ((family, on_pod), (family, others))
        };
        let (on_pod, others) = self.0.into_iter().map(split).unzip();
        (Self(on_pod), Self(others))
    }

    fn is_empty(&self) -> bool {
        self.0.iter().any(|(_, flows)| flows.streams.is_empty())
    }

    /// Sends a request over each TCP connection, and returns how many were reset.
    fn count_resets(&mut self, stage: &str) -> usize {
        tokio::task::block_in_place(|| {
            let mut reset = 0;
            for (family, flows) in &mut self.0 {
                flows.datagrams.clear();
                let outcome = flows.request_all();
                println!("{stage}, {family}: of {} connections {outcome}", flows.len());
                reset += outcome.reset;
            }
            reset
        })
    }

    fn check_alive(&mut self, stage: &str) -> Result<()> {
        let broken = self.count_broken(stage);
        ensure!(broken == 0, "{stage}: {broken} connections are broken");
        Ok(())
    }
}

/// The routing daemon of the nodes, and their routers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoutingSetup {
    /// BIRD on the nodes, one router.
    Bird,
    /// FRR on the nodes, two routers, of which each has a hash of its own.
    Frr,
}

const FOURTH_NODE: &str = "w13";

struct EcmpFixture {
    cluster: RoutedCluster,
    network: RoutingSetup,
    agents: BTreeMap<&'static str, Process>,
    speakers: BTreeMap<&'static str, BgpSpeaker>,
}

impl EcmpFixture {
    async fn start(lab: &Lab, network: RoutingSetup, policy: &str) -> Result<Self> {
        lab.install().await?;
        lab.start_allocator().await?;
        apply_services(lab).await?;

        let port = format!(
            r#"[{{"op":"add","path":"/spec/ports/-",
                "value":{{"name":"quic","protocol":"UDP","port":{QUIC_PORT},"targetPort":80}}}},
                {{"op":"replace","path":"/spec/externalTrafficPolicy","value":"{policy}"}}]"#
        );
        lab.kubectl(["patch", "service", "exact", "-n", "web", "--type=json", "-p", &port])
            .await?;

        lab.exec("router", ["sh", "-c", MULTIPATH_HASH_SCRIPT]).await?;
        let cluster = match network {
            RoutingSetup::Bird => {
                let config = SpeakerConfig::from_file("ebgp/router.conf")?.with_nodes(lab.nodes());
                lab.start_speaker(SpeakerKind::Frr, "router", &config).await?;
                RoutedCluster::new(lab, &NODES, vec![adjacent_router("router")], &[]).await?
            }
            RoutingSetup::Frr => {
                lab.add_router().await?;
                let other_hash = MULTIPATH_HASH_SCRIPT.replace("0x37", "0x36");
                lab.exec("router2", ["sh", "-c", &other_hash]).await?;
                for (ns, address) in [("router", "10.31.254.251"), ("router2", "10.31.254.252")] {
                    let config = config_without_bfd("frr-bfd/router.conf")?.with_value("IPV4", address);
                    lab.start_speaker(SpeakerKind::Frr, ns, &config).await?;
                }
                let routers = vec![adjacent_router("router"), adjacent_router("router2")];
                RoutedCluster::new(lab, &NODES, routers, &["router2"]).await?
            }
        };

        let mut fixture = Self {
            cluster,
            network,
            agents: BTreeMap::new(),
            speakers: BTreeMap::new(),
        };
        for node in NODES {
            fixture.start_speaker(node).await?;
        }
        Ok(fixture)
    }

    async fn start_speaker(&mut self, node: &'static str) -> Result<()> {
        let lab = &self.cluster.lab;
        let (daemon, config) = match self.network {
            RoutingSetup::Bird => (SpeakerKind::Bird, SpeakerConfig::from_file("ebgp/node-bird.conf")?),
            RoutingSetup::Frr => (SpeakerKind::Frr, config_without_bfd("frr-bfd/node.conf")?),
        };
        let speaker = lab
            .start_speaker(daemon, node, &config.for_node(lab.node(node)?))
            .await?;
        self.speakers.insert(node, speaker);
        Ok(())
    }

    async fn stop_speaker(&mut self, node: &str) -> Result<()> {
        self.speakers.remove(node).context("no daemon there")?.stop().await
    }

    async fn start_agent(&mut self, node: &'static str, forwards: bool) -> Result<()> {
        let environment = [
            ("PURELB_SEND_FLOWS_ON", if forwards { "true" } else { "false" }),
            ("PURELB_RESET_AFTER_SECONDS", RESET_AFTER_SECONDS),
        ];
        let agent = self.cluster.lab.start_agent_with_env(node, &environment).await?;
        self.agents.insert(node, agent);
        Ok(())
    }

    /// Restarts all agents. Waits until all nodes are next hops, and each has all peers in its table, or has no table.
    async fn start_agents(&mut self, forwards: bool) -> Result<()> {
        for node in NODES {
            if let Some(agent) = self.agents.remove(node) {
                agent.stop().await?;
            }
        }

        for node in NODES {
            self.start_agent(node, forwards).await?;
        }

        self.cluster.wait_for_next_hops(&NODES).await?;
        for vip in [VIP, VIP6] {
            self.cluster.wait_for_outside_http(vip).await?;
        }
        self.wait_for_peer_maps(forwards).await
    }

    async fn wait_for_peer_maps(&self, forwards: bool) -> Result<()> {
        let lab = &self.cluster.lab;
        let peers = if forwards { self.agents.len() - 1 } else { 0 };
        wait_until("every node knows its peers", WAIT_TIMEOUT, async || {
            for node in self.agents.keys() {
                for family in ["ip", "ip6"] {
                    let count = count_peers(lab, node, family).await?;
                    ensure!(count == peers, "{node} has {count} peers by {family}");
                }
            }
            Ok(())
        })
        .await
    }

    /// The kernel's counters become metrics.
    async fn wait_for_flow_metrics(&self) -> Result<()> {
        let lab = &self.cluster.lab;
        wait_until("what the kernel does is counted", WAIT_TIMEOUT, async || {
            let text = lab.agent_metrics("w11").await?;
            for kind in ["asked", "answered", "learned", "sent"] {
                let series = format!("purelb_lbnodeagent_flow_segments_total{{kind=\"{kind}\"}} ");
                let value = text
                    .lines()
                    .find_map(|line| line.strip_prefix(&series)?.parse::<u64>().ok());
                ensure!(value.is_some_and(|value| value > 0), "{kind}: {value:?}");
            }
            Ok(())
        })
        .await
    }

    /// Restarts the daemons one after the other.
    async fn upgrade_routing_daemons(&mut self, clients: &mut DualStackFlows) -> Result<()> {
        for node in NODES {
            self.stop_speaker(node).await?;
            self.start_speaker(node).await?;
            clients.check_alive(&format!("the routing daemon of {node} was upgraded"))?;
            self.cluster.wait_for_next_hops(&NODES).await?;
        }
        clients.check_alive("all routing daemons were upgraded")
    }

    /// The node's own Pods end. Connections that enter by it for other Pods continue, also once it is no next hop.
    async fn drain_node(
        &mut self,
        node: &'static str,
        clients: DualStackFlows,
        later: DualStackFlows,
    ) -> Result<(DualStackFlows, DualStackFlows)> {
        let pod = format!("web/{}", self.cluster.pod_on_node(node).await?);
        let ((ended, mut clients), (ended_later, later)) = (clients.split_by_pod(&pod), later.split_by_pod(&pod));
        drop((ended, ended_later));
        let name = &self.cluster.lab.node(node)?.name;
        let argv = ["drain", name, "--ignore-daemonsets", "--timeout=60s"];
        self.cluster.lab.kubectl(argv).await?;
        clients.check_alive(&format!("{node} is drained"))?;

        self.stop_speaker(node).await?;
        self.cluster.wait_for_next_hops(&["m", "w12"]).await?;
        clients.check_alive(&format!("{node} is no next hop any more"))?;

        self.start_speaker(node).await?;
        self.cluster.wait_for_next_hops(&NODES).await?;
        Ok((clients, later))
    }

    async fn add_node(&mut self, node: &'static str, clients: &mut DualStackFlows) -> Result<()> {
        self.start_speaker(node).await?;
        self.start_agent(node, true).await?;
        let all_nodes: Vec<&str> = NODES.into_iter().chain([node]).collect();
        self.cluster.wait_for_next_hops(&all_nodes).await?;
        clients.check_alive(&format!("{node} is a next hop, too"))?;
        self.wait_for_peer_maps(true).await
    }

    /// The outside sends everything by the first router, whose hash is another one.
    async fn remove_second_router(&self, clients: &mut DualStackFlows) -> Result<()> {
        let script = "ip route replace default via 172.31.0.1; ip -6 route del default via fd00:172:31:2::1";
        self.cluster.lab.exec("outside", ["sh", "-ec", script]).await?;
        clients.check_alive("there is one router left")
    }
}

/// A busy machine would exceed BFD's detection time.
fn config_without_bfd(file: &str) -> Result<SpeakerConfig> {
    let config = SpeakerConfig::from_file(file)?;
    Ok(config
        .with_replacement(" neighbor ROUTERS bfd profile fast\n", "")
        .with_replacement(" neighbor NODES bfd profile fast\n", ""))
}

/// Flushes conntrack on all nodes after connections have broken. A stale entry could match a new connection with the
/// same ports.
pub(crate) async fn flush_conntrack(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        lab.exec(&node.ns, ["conntrack", "--flush"]).await?;
    }
    Ok(())
}

/// How many peers a node's kernel exchanges packets with.
pub(crate) async fn count_peers(lab: &Lab, node: &str, family: &str) -> Result<usize> {
    let output = lab
        .try_exec(node, ["nft", "list", "map", family, "purelb-flows", "peers"])
        .await?;
    Ok(output.stdout.matches("02:00:").count())
}

fn check_next_hop_changes(network: RoutingSetup, policy: &str) -> Result<()> {
    let options = options_with_nodes(if network == RoutingSetup::Frr { 4 } else { 3 });
    Lab::run(options, async |lab| {
        let mut fixture = EcmpFixture::start(&lab, network, policy).await?;
        fixture.start_agents(false).await?;
        let mut clients = DualStackFlows::open(&lab)?;
        clients.check_alive("without, opened")?;

        fixture.stop_speaker("w12").await?;
        fixture.cluster.wait_for_next_hops(&["m", "w11"]).await?;
        let broken_without_forwarding = clients.count_broken("without, w12 is no next hop any more");
        ensure!(
            broken_without_forwarding > 0,
            "nothing breaks as it is: there is nothing to compare with"
        );
        drop(clients);
        flush_conntrack(&lab).await?;

        fixture.start_speaker("w12").await?;
        fixture.start_agents(true).await?;
        let mut clients = DualStackFlows::open(&lab)?;
        clients.check_alive("opened")?;

        fixture.stop_speaker("w12").await?;
        fixture.cluster.wait_for_next_hops(&["m", "w11"]).await?;
        clients.check_alive("w12 is no next hop any more")?;
        clients.check_alive("the same again")?;

        let mut later = DualStackFlows::open(&lab)?;
        fixture.start_speaker("w12").await?;
        fixture.cluster.wait_for_next_hops(&NODES).await?;
        clients.check_alive("w12 is a next hop again")?;
        later.check_alive("those opened while it was not")?;

        exclude_node(&lab, &lab.node("w11")?.name).await?;
        fixture.cluster.wait_for_next_hops(&["m", "w12"]).await?;
        clients.check_alive("w11 is excluded")?;
        later.check_alive("w11 is excluded, those opened later")?;

        include_node(&lab, &lab.node("w11")?.name).await?;
        fixture.cluster.wait_for_next_hops(&NODES).await?;
        clients.check_alive("w11 is no longer excluded")?;

        fixture.agents.remove("m").context("no agent")?.stop().await?;
        fixture.cluster.wait_for_next_hops(&["w11", "w12"]).await?;
        clients.check_alive("the agent of m has stopped")?;

        fixture.start_agent("m", true).await?;
        fixture.cluster.wait_for_next_hops(&NODES).await?;
        clients.check_alive("it is back")?;
        later.check_alive("it is back, those opened later")?;

        fixture.wait_for_peer_maps(true).await?;
        fixture.wait_for_flow_metrics().await?;

        let (mut clients, mut later) = match network {
            RoutingSetup::Bird => {
                fixture.upgrade_routing_daemons(&mut clients).await?;
                fixture.drain_node("w11", clients, later).await?
            }
            RoutingSetup::Frr => {
                fixture.add_node(FOURTH_NODE, &mut clients).await?;
                fixture.remove_second_router(&mut clients).await?;
                fixture.stop_speaker(FOURTH_NODE).await?;
                (clients, later)
            }
        };

        // Forwarding runs in the kernels, so it continues without agents.
        for agent in fixture.agents.values() {
            agent.kill().await?;
        }
        fixture.stop_speaker("m").await?;
        fixture.cluster.wait_for_next_hops(&["w11", "w12"]).await?;
        clients.check_alive("all agents were killed, and m is no next hop any more")?;
        later.check_alive("all agents were killed, those opened later")
    })
}

#[test]
fn connections_survive_next_hop_changes() -> Result<()> {
    check_next_hop_changes(RoutingSetup::Bird, "Cluster")
}

#[test]
fn connections_survive_with_two_routers_local() -> Result<()> {
    check_next_hop_changes(RoutingSetup::Frr, "Local")
}

/// With the traffic policy Local a connection is with the node that its Pod is on.
#[test]
fn dead_node_resets_only_its_connections() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut fixture = EcmpFixture::start(&lab, RoutingSetup::Bird, "Local").await?;
        fixture.start_agents(true).await?;
        let pod = format!("web/{}", fixture.cluster.pod_on_node("w12").await?);
        let mut clients = DualStackFlows::open(&lab)?;

        // When w12 dies, some of its connections enter by other nodes, which know that they are w12's.
        fixture.stop_speaker("w12").await?;
        fixture.cluster.wait_for_next_hops(&["m", "w11"]).await?;
        clients.check_alive("w12 is no next hop any more")?;

        let (mut lost, mut living) = clients.split_by_pod(&pod);
        ensure!(!lost.is_empty() && !living.is_empty(), "all have the same Pod");
        lab.unplug("w12").await?;
        wait_until("it is no peer any more", WAIT_TIMEOUT, async || {
            for node in ["m", "w11"] {
                let count = count_peers(&lab, node, "ip").await?;
                ensure!(count == 1, "{node} has {count}");
            }
            Ok(())
        })
        .await?;

        living.check_alive("w12 is dead, those through others")?;
        let streams = lost.0.iter().map(|(_, flows)| flows.streams.len()).sum::<usize>();
        let resets = lost.count_resets("w12 is dead, its own");
        ensure!(resets == streams, "{resets} of {streams} clients were told");
        drop((lost, living));

        // These connections were never forwarded before: they arrive at other nodes only now.
        lab.plug_in("w12").await?;
        fixture.start_speaker("w12").await?;
        fixture.cluster.wait_for_next_hops(&NODES).await?;
        fixture.wait_for_peer_maps(true).await?;
        flush_conntrack(&lab).await?;

        let (mut lost, mut living) = DualStackFlows::open(&lab)?.split_by_pod(&pod);
        lab.unplug("w12").await?;
        fixture.cluster.wait_for_next_hops(&["m", "w11"]).await?;
        living.check_alive("w12 is dead again, those through others")?;
        let streams = lost.0.iter().map(|(_, flows)| flows.streams.len()).sum::<usize>();
        let resets = lost.count_resets("w12 is dead again, its own");
        ensure!(resets == streams, "{resets} of {streams} clients were told");
        Ok(())
    })
}

/// How long a large response may take.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(20);

/// Requests a path over an open connection, and reads the whole response. Returns its length.
fn download(stream: &mut TcpStream, path: &str) -> Result<usize> {
    write!(stream, "GET {path} HTTP/1.1\r\nhost: test\r\n\r\n")?;
    let mut reader = BufReader::new(stream);
    let mut length = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse()?;
        }
        if line.trim().is_empty() {
            break;
        }
    }

    let mut body = vec![0; length];
    reader.read_exact(&mut body).context("the answer is incomplete")?;
    Ok(length)
}

/// After the address has moved, the client's router sends "packet too big" to it. That message must reach the Pod.
#[test]
fn path_mtu_discovery_works_after_vip_move() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = e2e::FailoverFixture::start(&lab).await?;
        lab.apply(&ipv6_service()).await?;
        lab.exec("router", ["ip", "link", "set", "outside", "mtu", "1400"])
            .await?;

        for vip in [IpAddr::from(failover_fixture::VIP), failover_fixture::VIP6.into()] {
            let text = vip.to_string();
            let owner = wait_until(&format!("{vip} answers"), WAIT_TIMEOUT, async || {
                let holders = lab.nodes_with_address(&text, Some("eth0")).await?;
                ensure!(holders.len() == 1, "{holders:?}");
                lab.in_netns("outside", || TcpStream::connect((vip, 80)))??;
                Ok(holders[0].clone())
            })
            .await?;

            let open = || -> Result<TcpStream> {
                let mut stream = TcpStream::connect((vip, 80))?;
                stream.set_read_timeout(Some(DOWNLOAD_TIMEOUT))?;
                download(&mut stream, "/")?;
                Ok(stream)
            };
            let streams = lab.in_netns("outside", || (0..5).map(|_| open()).collect::<Result<Vec<_>>>())??;

            fixture.agent(&owner)?.stop().await?;
            wait_until(&format!("{vip} has moved"), WAIT_TIMEOUT, async || {
                let holders = lab.nodes_with_address(&text, Some("eth0")).await?;
                ensure!(holders.len() == 1 && holders[0] != owner, "{holders:?}");
                Ok(())
            })
            .await?;

            tokio::task::block_in_place(|| {
                for mut stream in streams {
                    let started = Instant::now();
                    let length = download(&mut stream, "/megabytes/2").with_context(|| format!("from {vip}"))?;
                    println!("{vip}, moved from {owner}: {length} bytes in {:?}", started.elapsed());
                    ensure!(length == 2 << 20, "{length} bytes");
                }
                anyhow::Ok(())
            })?;
        }
        Ok(())
    })
}
