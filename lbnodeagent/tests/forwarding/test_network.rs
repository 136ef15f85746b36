//! Four nodes and a router, each with its own network stack. The test is the switch between them and each node's Pod, so
//! it sees every frame and can end a loop.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::process::Stdio;

use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, CpuSet, sched_getcpu, sched_setaffinity, setns, unshare};
use nix::unistd::Pid;

use super::*;

pub(super) const NODES: [u8; 4] = [1, 2, 3, 4];
const ROUTER: u8 = ROUTER_MAC[5];
const POD: u8 = 100;
pub(super) const MAX_FRAMES: usize = 1_000;

/// The marker is lost if multiplying frames fill the socket.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
const PROXY_RULES: &str = "table inet proxy { chain services { type nat hook prerouting priority dstnat ; \
    ip daddr 10.200.0.1 dnat ip to 10.244.0.2 ; ip6 daddr fd00:200::1 dnat ip6 to fd00:244::2 ; } ; }";

pub(super) const fn mac_of(host: u8) -> Mac {
    [2, 0, 0, 0, 0, host]
}

fn mac_text(host: u8) -> String {
    format!("02:00:00:00:00:{host:02x}")
}

/// The same addresses as in [`table_with_peers`].
fn addresses_of(host: u8) -> [String; 2] {
    ["10.31.0.", "2001:db8::"].map(|prefix| format!("{prefix}{}", host + 1))
}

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

/// The frames and Pod deliveries caused by one client packet.
#[derive(Debug, Default)]
pub(super) struct Journey {
    /// Exceeds [`MAX_FRAMES`] if the switch had to end it.
    pub(super) frames: usize,
    /// The node and the DSCP of each copy that has reached a Pod.
    pub(super) deliveries: Vec<(u8, u8)>,
}

struct Host {
    namespace: File,
    port: u32,
    pod_port: u32,
}

pub(super) struct TestNetwork {
    hosts: BTreeMap<u8, Host>,
    socket: NeighborAnnouncer,
    tap: FrameCapture,
    /// The nodes that send from another MAC address than their own.
    pub(super) source_macs: BTreeMap<u8, Mac>,
    pub(super) dscp_rewrite: DscpRewrite,
    pub(super) hop_delay: Duration,
    /// The sequence number with which Pods answer a SYN. They hang without one.
    pub(super) pod_sequence: Option<u32>,
}

impl TestNetwork {
    /// The nodes have just booted: they forward packets, but have no rules and no VIPs.
    pub(super) fn new() -> Self {
        // One CPU handles frames in order, which `flush` relies on.
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();

        set_sysctl("ipv6/conf/default/disable_ipv6", "1");
        let hosts = NODES.into_iter().chain([ROUTER]);
        let network = Self {
            hosts: hosts.map(|number| (number, Host::new(number))).collect(),
            socket: NeighborAnnouncer::open().unwrap(),
            tap: FrameCapture::open(),
            source_macs: BTreeMap::new(),
            dscp_rewrite: DscpRewrite::Nowhere,
            hop_delay: Duration::ZERO,
            pod_sequence: Some(0),
        };
        for number in network.hosts.keys() {
            network.on(*number, || run_ip_batch(&host_configuration(*number)));
        }
        network
    }

    /// Runs `work` in a host's namespace.
    pub(super) fn on<T>(&self, host: u8, work: impl FnOnce() -> T) -> T {
        let switch = current_namespace();
        setns(&self.hosts[&host].namespace, CloneFlags::CLONE_NEWNET).unwrap();
        let result = work();
        setns(switch, CloneFlags::CLONE_NEWNET).unwrap();
        result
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
                "route add {} nexthop via {}",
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

    /// Delivers a client's packet to a node, and passes frames on until none is left.
    pub(super) async fn send(&self, node: u8, packet: ClientPacket) -> Journey {
        let mut journey = Journey::default();
        self.transmit(self.hosts[&node].port, &packet.to_frame(mac_of(node)))
            .await;

        loop {
            let frames = self.flush().await;
            journey.frames += frames.len();
            if frames.is_empty() || journey.frames > MAX_FRAMES {
                return journey;
            }

            std::thread::sleep(self.hop_delay);
            for (port, frame) in frames {
                let (sender, host) = self
                    .hosts
                    .iter()
                    .find(|(_, host)| [host.port, host.pod_port].contains(&port))
                    .unwrap();
                if port == host.port {
                    self.switch_frame(*sender, frame).await;
                    continue;
                }

                let (_, dscp, _) = summarize_frame(&frame);
                journey.deliveries.push((*sender, dscp));
                if let (6, SYN, Some(sequence)) = (packet.protocol, packet.kind, self.pod_sequence) {
                    self.transmit(port, &to_syn_ack(frame, sequence, packet.sequence + 1))
                        .await;
                }
            }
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
        self.transmit(self.hosts[&frame[5]].port, &frame).await;
    }

    async fn transmit(&self, port: u32, frame: &[u8]) {
        self.socket.send(port, frame).await.unwrap();
    }

    /// The unicast frames that the hosts have sent, each with its port. A first marker queues behind the frames for the
    /// hosts, and a second one behind their replies.
    async fn flush(&self) -> Vec<(u32, Vec<u8>)> {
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
                frames.extend(self.tap.frames_with_links());
            }
            frames.retain(|(_, frame): &(u32, Vec<u8>)| frame[0] == 2);
        }
        frames
    }
}

impl Host {
    fn new(number: u8) -> Self {
        let switch = current_namespace();
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let namespace = current_namespace();
        for name in [
            "ipv4/ip_forward",
            "ipv6/conf/all/forwarding",
            "ipv4/fib_multipath_hash_policy",
        ] {
            set_sysctl(name, "1");
        }
        for name in [
            "ipv4/conf/all/rp_filter",
            "ipv4/conf/default/rp_filter",
            "ipv6/conf/default/accept_dad",
        ] {
            set_sysctl(name, "0");
        }
        setns(switch, CloneFlags::CLONE_NEWNET).unwrap();

        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        let mac = mac_text(number);
        run_ip_batch(
            &["eth", "pod"].map(|name| {
                format!("link add {name}{number} up type veth peer name {name}0 address {mac} netns {path}")
            }),
        );
        let [port, pod_port] = ["eth", "pod"].map(|name| if_nametoindex(format!("{name}{number}").as_str()).unwrap());
        Self {
            namespace,
            port,
            pod_port,
        }
    }
}

/// All neighbours are permanent, so the switch needs no broadcasts.
fn host_configuration(host: u8) -> Vec<String> {
    let [ipv4, ipv6] = addresses_of(host);
    let mut commands: Vec<_> = ["lo", "eth0", "pod0"].map(|link| format!("link set {link} up")).into();
    commands.push(format!("address add {ipv4}/16 dev eth0"));
    commands.push(format!("address add {ipv6}/64 dev eth0 nodad"));

    commands.extend(NODES.into_iter().chain([ROUTER]).flat_map(neighbor_commands));
    for pod in ["10.244.0.2", "fd00:244::2"] {
        commands.push(format!("route add {pod} dev pod0"));
        commands.push(format!("neighbour add {pod} lladdr {} dev pod0", mac_text(POD)));
    }

    commands.extend(if host == ROUTER {
        ["0.0.0.0/0", "::/0"].map(|clients| format!("route add blackhole {clients}"))
    } else {
        addresses_of(ROUTER).map(|router| format!("route add default via {router}"))
    });
    commands
}

pub(super) fn neighbor_commands(host: u8) -> [String; 2] {
    addresses_of(host).map(|ip| format!("neighbour add {ip} lladdr {} dev eth0", mac_text(host)))
}

fn current_namespace() -> File {
    File::open("/proc/thread-self/ns/net").unwrap()
}

fn set_sysctl(name: &str, value: &str) {
    std::fs::write(format!("/proc/sys/net/{name}"), value).unwrap();
}

pub(super) fn run_ip_batch(commands: &[String]) {
    let mut ip = Command::new("ip")
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    writeln!(ip.stdin.take().unwrap(), "{}", commands.join("\n")).unwrap();
    assert!(ip.wait().unwrap().success(), "{commands:#?}");
}

fn is_ipv4(frame: &[u8]) -> bool {
    frame[12..14] == [0x08, 0x00]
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

fn to_syn_ack(mut frame: Vec<u8>, sequence: u32, ack_number: u32) -> Vec<u8> {
    let (ttl, addresses, tcp) = if is_ipv4(&frame) { (22, 26, 34) } else { (21, 22, 54) };
    for pair in [0..12, addresses..tcp, tcp..tcp + 4] {
        let half = pair.len() / 2;
        frame[pair].rotate_left(half);
    }
    frame[tcp + 4..tcp + 12].copy_from_slice([sequence, ack_number].map(u32::to_be_bytes).as_flattened());
    (frame[ttl], frame[tcp + 13]) = (64, SYN | ACK);
    clear_dscp(&mut frame);
    frame
}
