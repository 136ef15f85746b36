//! Four nodes and a router, each with its own network stack. The test is the switch between them and each node's Pod, so
//! it sees every frame and can end a loop.

use dataplane::dsr::tunnel::addresses::TUNNEL_PORT;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;

use super::test_host::{TestHost, set_sysctl};
use super::*;

pub(super) const NODES: [u8; 4] = [1, 2, 3, 4];
pub(super) const MAX_FRAMES: usize = 1_000;
/// The limit for a packet that no node tracks, and that two receivers pass back and forth until its TTL runs out.
pub(super) const MAX_RECEIVER_LOOP_FRAMES: usize = 250;

/// Frames that the switch passes on between two reads of its socket, so that their replies fit into it.
const FRAMES_PER_BATCH: usize = 8;
/// The marker is lost if multiplying frames fill the socket.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
const PROXY_RULES: &str = "table inet proxy { chain services { type nat hook prerouting priority dstnat ; \
    ip daddr 10.200.0.1 dnat ip to 10.244.0.2 ; ip6 daddr fd00:200::1 dnat ip6 to fd00:244::2 ; } ; }";

/// Where the network clears the DSCP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DscpRewrite {
    #[default]
    Nowhere,
    Router,
    /// On the switch port of this node.
    Port(u8),
    Everywhere,
}

/// How the switch delivers frames. In every mode, it floods those for a host that is down or unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SwitchMode {
    #[default]
    Learning,
    /// Floods all frames, as when its MAC table is full.
    Flooding,
    /// Delivers each frame this many times.
    Duplicating(u8),
}

/// The frames and Pod deliveries caused by one client packet.
#[derive(Debug, Default)]
pub(super) struct Journey {
    /// The frames that hosts have sent. Exceeds [`TestNetwork::max_frames`] if the switch had to end the journey.
    pub(super) frames: usize,
    /// The node and the DSCP of each copy that has reached a Pod.
    pub(super) deliveries: Vec<(u8, u8)>,
    /// The frames to each host's guests.
    pub(super) guest_frames: BTreeMap<u8, usize>,
    /// The queries or relayed ICMP errors, by sender and addressee.
    pub(super) queries: BTreeMap<(u8, u8), usize>,
}

pub(super) struct TestNetwork {
    hosts: BTreeMap<u8, TestHost>,
    socket: NeighborAnnouncer,
    tap: Option<FrameCapture>,
    /// The nodes that send from another MAC address than their own.
    pub(super) source_macs: BTreeMap<u8, Mac>,
    pub(super) dscp_rewrite: DscpRewrite,
    pub(super) switch_mode: SwitchMode,
    /// Each node's rack, beyond which no frame is flooded.
    pub(super) racks: BTreeMap<u8, u8>,
    /// The nodes whose link is down.
    pub(super) dead_nodes: BTreeSet<u8>,
    pub(super) max_frames: usize,
    pub(super) hop_delay: Duration,
    /// The sequence number with which Pods reply to a SYN. They hang without one.
    pub(super) pod_sequence: Option<u32>,
    pub(super) pods_echo_datagrams: bool,
}

impl TestNetwork {
    /// The nodes have just booted: they forward packets, but have no rules and no VIPs.
    pub(super) fn new() -> Self {
        Self::with_nodes(&NODES, &[])
    }

    /// The `bridged` nodes have their IPs on a Linux bridge.
    pub(super) fn with_nodes(nodes: &[u8], bridged: &[u8]) -> Self {
        // One CPU handles frames in order, which `flush` relies on.
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();

        set_sysctl("ipv6/conf/default/disable_ipv6", "1");
        let create_host = |number| (number, TestHost::new(number, bridged.contains(&number), nodes));
        Self {
            hosts: nodes.iter().copied().chain([ROUTER]).map(create_host).collect(),
            socket: NeighborAnnouncer::open().unwrap(),
            tap: Some(FrameCapture::open()),
            source_macs: BTreeMap::new(),
            dscp_rewrite: DscpRewrite::Nowhere,
            switch_mode: SwitchMode::Learning,
            racks: BTreeMap::new(),
            dead_nodes: BTreeSet::new(),
            max_frames: MAX_FRAMES,
            hop_delay: Duration::ZERO,
            pod_sequence: Some(0),
            pods_echo_datagrams: false,
        }
    }

    /// Replaces the test's switch by a Linux bridge, for traffic between real sockets. No journey can follow.
    pub(super) fn use_kernel_switch(&mut self) {
        self.tap = None;
        let mut commands = vec!["link add switch up type bridge mcast_snooping 0".to_owned()];
        commands.extend(
            self.hosts
                .keys()
                .map(|host| format!("link set eth{host} master switch")),
        );
        run_ip_batch(&commands);
    }

    pub(super) fn host(&self, number: u8) -> &TestHost {
        &self.hosts[&number]
    }

    /// Runs `work` in a host's namespace.
    pub(super) fn on<T: Send>(&self, host: u8, work: impl FnOnce() -> T + Send) -> T {
        self.hosts[&host].run(work)
    }

    /// Translates the VIPs to the node's Pod, as kube-proxy does.
    pub(super) fn start_proxy(&self, node: u8) {
        self.on(node, || {
            run_nft(PROXY_RULES);
            // The Pod's replies have arbitrary numbers and checksums.
            set_sysctl("netfilter/nf_conntrack_tcp_be_liberal", "1");
            set_sysctl("netfilter/nf_conntrack_checksum", "0");
        });
    }

    /// Applies `verdict` to the clients' packets for the node's Pod, as a network policy does.
    pub(super) fn block_clients(&self, node: u8, verdict: &str) {
        let rules = format!(
            "table inet plugin ; flush table inet plugin ; table inet plugin {{ chain forward {{ \
             type filter hook forward priority 0 ; ct state established,related accept ; \
             meta l4proto tcp ct status dnat {verdict} ; }} ; }}"
        );
        self.on(node, || run_nft(&rules));
    }

    pub(super) fn add_vips(&self, node: u8) {
        self.on(node, || {
            run_ip_batch(&VIPS.map(|vip| format!("address add {vip} dev lo")));
        });
    }

    pub(super) fn route_vips_to(&self, nodes: &[u8]) {
        self.add_vip_routes(ROUTER, nodes);
    }

    pub(super) fn add_vip_routes(&self, host: u8, nodes: &[u8]) {
        let commands = [0, 1].map(|family| {
            let next_hops: Vec<_> = nodes.iter().map(|node| addresses_of(*node)[family].clone()).collect();
            format!(
                "route replace {} nexthop via {}",
                VIPS[family],
                next_hops.join(" nexthop via ")
            )
        });
        self.on(host, || run_ip_batch(&commands));
    }

    pub(super) fn route_through_router(&self, node: u8, peers: &[u8]) {
        let routes = peers
            .iter()
            .flat_map(|peer| addresses_of(*peer).into_iter().zip(addresses_of(ROUTER)));
        let commands: Vec<_> = routes
            .map(|(peer, router)| format!("route add {peer} via {router}"))
            .collect();
        self.on(node, || run_ip_batch(&commands));
    }

    /// Whether a node has the packet's flow in a set or map. `kind` is `set` or `map`.
    pub(super) fn has_flow(&self, node: u8, kind: &str, name: &str, packet: ClientPacket) -> bool {
        let family = if packet.family == Family::V4 { "ip" } else { "ip6" };
        let flows = self.on(node, || run_nft(&format!("list {kind} {family} purelb-flows {name}")));
        flows.contains(&format!(" . {} . ", packet.port))
    }

    /// Counts the nodes that have recorded a peer for the packet's flow.
    pub(super) fn count_receivers(&self, packet: ClientPacket) -> usize {
        let is_receiver = |node: &u8| {
            ["flows", "closing"]
                .iter()
                .any(|map| self.has_flow(*node, "map", map, packet))
        };
        NODES.into_iter().filter(is_receiver).count()
    }

    /// Delivers a client's packet to a node, and passes frames on until none is left.
    pub(super) async fn send(&self, node: u8, packet: ClientPacket) -> Journey {
        self.send_to_mac(node, mac_of(node), packet).await
    }

    /// The same for a frame with any destination, which arrives on the node's link.
    pub(super) async fn send_to_mac(&self, node: u8, destination: Mac, packet: ClientPacket) -> Journey {
        self.follow_frame(self.hosts[&node].port, destination, packet).await
    }

    /// The same for a frame from a guest behind the node's bridge.
    pub(super) async fn send_from_guest(&self, node: u8, destination: Mac, packet: ClientPacket) -> Journey {
        let port = self.hosts[&node].guest_port.unwrap();
        self.follow_frame(port, destination, packet).await
    }

    async fn follow_frame(&self, port: u32, destination: Mac, packet: ClientPacket) -> Journey {
        let mut journey = Journey::default();
        self.transmit(port, &packet.to_frame(destination)).await;

        let mut generation = self.flush().await;
        while !generation.is_empty() {
            std::thread::sleep(self.hop_delay);
            let frames = std::mem::take(&mut generation);
            for batch in frames.chunks(FRAMES_PER_BATCH) {
                for (port, frame) in batch {
                    self.handle_frame(*port, frame.clone(), packet, &mut journey).await;
                }
                generation.extend(self.flush().await);
                if journey.frames > self.max_frames {
                    return journey;
                }
            }
        }
        journey
    }

    /// Records a frame that a host has sent because of `packet`, and acts as the switch or the Pod.
    async fn handle_frame(&self, port: u32, frame: Vec<u8>, packet: ClientPacket, journey: &mut Journey) {
        let has_port = |host: &TestHost| [host.port, host.pod_port].contains(&port) || host.guest_port == Some(port);
        let (&sender, host) = self.hosts.iter().find(|(_, host)| has_port(host)).unwrap();
        if host.guest_port == Some(port) {
            *journey.guest_frames.entry(sender).or_default() += 1;
            return;
        }

        journey.frames += 1;
        let (mut destination, mut dscp, _) = summarize_frame(&frame);
        if let Some((node, inner)) = decapsulate(&frame) {
            (destination, dscp) = (mac_of(node), summarize_frame(inner).1);
        }
        if port == host.port {
            if dscp == DSCP_QUERY || (packet.inner_protocol != 0 && dscp != DSCP_RETURN) {
                *journey.queries.entry((sender, destination[5])).or_default() += 1;
            }
            return self.switch_frame(sender, frame).await;
        }

        journey.deliveries.push((sender, dscp));
        if let (6, SYN, Some(sequence)) = (packet.protocol, packet.kind, self.pod_sequence) {
            self.transmit(port, &to_syn_ack(frame, sequence, packet.sequence + 1))
                .await;
        } else if packet.protocol == 17 && self.pods_echo_datagrams {
            self.transmit(port, &to_reply(frame)).await;
        }
    }

    async fn switch_frame(&self, sender: u8, mut frame: Vec<u8>) {
        if let Some(mac) = self.source_macs.get(&sender) {
            frame[6..12].copy_from_slice(mac);
        }
        let clears_dscp = match self.dscp_rewrite {
            DscpRewrite::Nowhere => false,
            DscpRewrite::Router => sender == ROUTER,
            DscpRewrite::Port(node) => sender == node,
            DscpRewrite::Everywhere => true,
        };
        if clears_dscp {
            clear_dscp(&mut frame);
        }

        let live_hosts = self
            .hosts
            .iter()
            .filter(|(number, _)| !self.dead_nodes.contains(number));
        let is_addressee = |number: &u8| frame[..6] == mac_of(*number);
        let floods =
            self.switch_mode == SwitchMode::Flooding || !live_hosts.clone().any(|(number, _)| is_addressee(number));
        let copies = match self.switch_mode {
            SwitchMode::Duplicating(copies) => copies,
            SwitchMode::Learning | SwitchMode::Flooding => 1,
        };
        let rack = self.racks.get(&sender).or(self.racks.get(&frame[5]));
        let is_flooded =
            |number: &u8| floods && *number != sender && (*number == ROUTER || self.racks.get(number) == rack);
        for (_, host) in live_hosts.filter(|(number, _)| is_addressee(number) || is_flooded(number)) {
            for _ in 0..copies {
                self.transmit(host.port, &frame).await;
            }
        }
    }

    pub(super) async fn transmit(&self, port: u32, frame: &[u8]) {
        self.socket.send(port, frame).await.unwrap();
    }

    /// The unicast frames that the hosts have sent, each with its port. A first marker queues behind the frames for the
    /// hosts, and a second one behind their replies.
    pub(super) async fn flush(&self) -> Vec<(u32, Vec<u8>)> {
        const LOOPBACK: u32 = 1;
        let mut frames = Vec::new();
        for _ in 0..2 {
            self.transmit(LOOPBACK, &[0; 60]).await;
            let sent_at = Instant::now();
            while !frames.iter().any(|(port, _)| *port == LOOPBACK) {
                assert!(
                    sent_at.elapsed() < FLUSH_TIMEOUT,
                    "the frames have overflowed the switch"
                );
                frames.extend(self.tap.as_ref().unwrap().frames_with_links());
            }
            frames.retain(|(_, frame): &(u32, Vec<u8>)| frame[0] == 2);
        }
        frames
    }
}

fn is_ipv4(frame: &[u8]) -> bool {
    frame[12..14] == [0x08, 0x00]
}

/// If the frame belongs to the tunnel, returns the node that it is for and the inner frame.
fn decapsulate(frame: &[u8]) -> Option<(u8, &[u8])> {
    let is_vxlan = is_ipv4(frame) && frame[23] == 17 && frame[36..38] == TUNNEL_PORT.to_be_bytes();
    is_vxlan.then(|| (frame[33] - 1, &frame[50..]))
}

fn clear_dscp(frame: &mut [u8]) {
    if is_ipv4(frame) {
        (frame[15], frame[24], frame[25]) = (0, 0, 0);
        let sum = checksum(&[&frame[14..34]]);
        frame[24..26].copy_from_slice(&sum);
    } else {
        (frame[14], frame[15]) = (0x60, 0);
    }
}

/// Swaps the frame's source and destination.
fn to_reply(mut frame: Vec<u8>) -> Vec<u8> {
    let (ttl, addresses, ports) = if is_ipv4(&frame) { (22, 26, 34) } else { (21, 22, 54) };
    for pair in [0..12, addresses..ports, ports..ports + 4] {
        let half = pair.len() / 2;
        frame[pair].rotate_left(half);
    }
    frame[ttl] = 64;
    clear_dscp(&mut frame);
    frame
}

fn to_syn_ack(syn: Vec<u8>, sequence: u32, ack_number: u32) -> Vec<u8> {
    let mut frame = to_reply(syn);
    let tcp = if is_ipv4(&frame) { 34 } else { 54 };
    frame[tcp + 4..tcp + 12].copy_from_slice([sequence, ack_number].map(u32::to_be_bytes).as_flattened());
    frame[tcp + 13] = SYN | ACK;
    frame
}
