//! The tunnel between racks, with real sockets. The router is also the client, and the last node is the server.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use dataplane::dsr::tunnel::addresses::{TUNNEL_LINK, TUNNEL_PORT, tunnel_mac};
use dataplane::dsr::tunnel::{TunnelChange, filter_probe};
use dataplane::table_change::read_fingerprint;
use nix::net::if_::if_nametoindex;

use super::racks::{node_ip, tunnel_config, write_tunnel};
use super::test_host::set_sysctl;
use super::*;

const POD_IPS: [&str; 2] = ["10.244.0.2", "fd00:244::2"];
const PROBE_TARGETS: [&str; 2] = ["169.254.80.1", "100:0:0:1:1::1"];
const TIMEOUT: Duration = Duration::from_secs(20);
const UPLOAD_BYTES: usize = 1 << 20;

struct Racks {
    network: TestNetwork,
    /// The nodes of each rack.
    members: Vec<Vec<u8>>,
    nodes: Vec<u8>,
    server: u8,
    underlay: Family,
    listeners: [TcpListener; 2],
}

impl Racks {
    /// All links have an MTU of 1,500, and the nodes have strict reverse path filters.
    fn new(racks: &[&[u8]], underlay: Family) -> Self {
        let nodes = racks.concat();
        let server = *nodes.last().unwrap();
        let mut network = TestNetwork::with_nodes(&nodes, &[]);
        network.use_kernel_switch();
        network.on(ROUTER, || {
            ip("link set eth0 gso_max_segs 1");
            set_sysctl("ipv4/conf/all/send_redirects", "0");
            set_sysctl("ipv4/conf/eth0/send_redirects", "0");
        });
        for &node in &nodes {
            network.start_proxy(node);
            network.add_vips(node);
            network.on(node, || {
                set_sysctl("ipv4/conf/all/rp_filter", "1");
                for pod in POD_IPS {
                    common::add_usable_address(pod, "lo");
                }
            });
        }
        let listeners = network.on(server, || POD_IPS.map(|pod| TcpListener::bind((pod, 80)).unwrap()));

        let members = racks.iter().map(|rack| rack.to_vec()).collect();
        let this = Self {
            network,
            members,
            nodes,
            server,
            underlay,
            listeners,
        };
        for &node in &this.nodes {
            this.network.route_through_router(node, &this.far_nodes(node));
            this.write_table(node, |_| ());
        }
        this
    }

    fn far_nodes(&self, node: u8) -> Vec<u8> {
        let others = self.members.iter().filter(|rack| !rack.contains(&node));
        others.flatten().copied().collect()
    }

    /// Each node serves the connections that it receives.
    fn write_table(&self, node: u8, change: impl FnOnce(&mut DesiredTable) + Send) {
        self.network.on(node, || {
            let table = table_of_node(node, &self.nodes, &[]);
            write_table(
                &table
                    .with_tunnel(node, &self.far_nodes(node), self.underlay)
                    .with(change),
            );
        });
    }

    /// Opens connections through the server's node, and then routes the VIPs to node 1. Returns both ends of each.
    fn open_and_move(&self, family: Family, count: usize) -> Vec<(TcpStream, TcpStream)> {
        let index = usize::from(family == Family::V6);
        let vip = SocketAddr::new(address(VIPS[index]), 80);
        let open = |_| {
            let client = TcpStream::connect_timeout(&vip, TIMEOUT).unwrap();
            let (server, _) = self.listeners[index].accept().unwrap();
            for stream in [&client, &server] {
                stream.set_read_timeout(Some(TIMEOUT)).unwrap();
                stream.set_write_timeout(Some(TIMEOUT)).unwrap();
            }
            (client, server)
        };

        self.network.route_vips_to(&[self.server]);
        let connections = self.network.on(ROUTER, || (0..count).map(open).collect());
        self.network.route_vips_to(&[1]);
        connections
    }

    fn block_on<T: Send>(&self, node: u8, work: impl AsyncFnOnce() -> T + Send) -> T {
        self.network.on(node, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(work())
        })
    }

    fn probes_to_server(&self) -> [HopProbe; 2] {
        PROBE_TARGETS.map(|target| HopProbe {
            hop: PeerHop {
                link: if_nametoindex(TUNNEL_LINK).unwrap(),
                peer: self.server.into(),
                family: Family::of(address(target)),
            },
            target: SocketAddr::new(address(target), TUNNEL_PORT),
        })
    }

    /// The results of node 1's probes to the server, in both IP families.
    fn probe_server(&self) -> Vec<Result<(), ProbeFault>> {
        self.block_on(1, async || {
            let socket = NeighborAnnouncer::open().unwrap();
            let results = hop_probe::run_probes(&socket, &self.probes_to_server()).await.unwrap();
            results.into_iter().map(|(_, result)| result).collect()
        })
    }

    fn probe_filters(&self) -> Vec<bool> {
        let results = self.block_on(1, async || filter_probe::run(&self.probes_to_server()).await);
        results.into_values().collect()
    }

    fn add_filter(&self, host: u8, hook: &str, rule: &str) {
        let chain = format!("chain test {{ type filter hook {hook} ; {rule} ; }}");
        self.network
            .on(host, || run_nft(&format!("table inet firewall {{ {chain} ; }}")));
    }

    fn remove_filter(&self, host: u8) {
        self.network.on(host, || run_nft("delete table inet firewall"));
    }

    /// The packets that have entered the node's tunnel link.
    fn received_packets(&self, node: u8) -> u64 {
        let links = self.network.on(node, || ip(&format!("-j -s link show {TUNNEL_LINK}")));
        let links: serde_json::Value = serde_json::from_str(&links).unwrap();
        links[0]["stats64"]["rx"]["packets"].as_u64().unwrap()
    }
}

fn upload((client, server): &mut (TcpStream, TcpStream)) -> std::io::Result<()> {
    std::thread::scope(|scope| {
        let sender = scope.spawn(|| client.write_all(&vec![7; UPLOAD_BYTES]));
        server.read_exact(&mut vec![0; UPLOAD_BYTES])?;
        sender.join().unwrap()
    })
}

fn is_reset_on_use((client, _): &mut (TcpStream, TcpStream)) -> bool {
    client.write_all(b"x").unwrap();
    client
        .read(&mut [0])
        .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset)
}

#[test]
fn moved_uploads_cross_racks_without_icmp() {
    for underlay in FAMILIES {
        in_namespace(async move || {
            let racks = Racks::new(&[&[1, 2], &[3], &[4, 5]], underlay);
            racks.add_filter(ROUTER, "input priority 0", "meta l4proto { icmp, icmpv6 } drop");

            for (family, segments) in FAMILIES.into_iter().flat_map(|family| [(family, 1), (family, 64)]) {
                let offload = format!("link set eth0 gso_max_segs {segments}");
                racks.network.on(ROUTER, || ip(&offload));
                for connection in &mut racks.open_and_move(family, 2) {
                    upload(connection).unwrap_or_else(|error| panic!("{family} over {underlay}, {offload}: {error}"));
                }
            }
            assert_eq!(racks.received_packets(2), 0, "a rack mate is queried directly");
        });
    }
}

#[test]
fn only_routed_vips_are_searched_in_other_racks() {
    in_namespace(async || {
        let racks = Racks::new(&[&[1, 2], &[3]], Family::V4);
        racks.write_table(1, |table| table.vips.values_mut().for_each(|vip| vip.is_routed = false));
        for family in FAMILIES {
            assert!(racks.open_and_move(family, 2).iter_mut().all(is_reset_on_use));
        }
        assert_eq!(racks.received_packets(3), 0);
    });
}

#[test]
fn dead_rack_mate_does_not_delay_far_peers() {
    in_namespace(async || {
        let racks = Racks::new(&[&[1, 2], &[3]], Family::V4);
        ip("link set eth2 down");
        racks.write_table(1, |table| table.nodes.peers[0].seems_dead = true);
        upload(&mut racks.open_and_move(Family::V4, 1)[0]).unwrap();
    });
}

#[test]
fn uninstalled_table_resets_instead_of_using_the_removed_link() {
    in_namespace(async || {
        let racks = Racks::new(&[&[1], &[2]], Family::V6);
        let mut connections = racks.open_and_move(Family::V4, 2);
        upload(&mut connections[0]).unwrap();

        racks.network.on(1, || {
            nft::ignore_new_flows().unwrap();
            TunnelChange::default().apply().unwrap();
            assert!(!ip("link show").contains(TUNNEL_LINK) && !run_nft("list tables").contains(TUNNEL_LINK));
        });
        assert!(connections.iter_mut().all(is_reset_on_use));
    });
}

#[test]
fn probes_tell_a_blocked_port_from_dropped_fragments() {
    for underlay in FAMILIES {
        in_namespace(async move || {
            let racks = Racks::new(&[&[1], &[2]], underlay);
            assert_eq!(racks.probe_server(), [Ok(()); 2]);

            racks.add_filter(2, "input priority 0", "udp dport 7940 drop");
            assert_eq!(racks.probe_server(), [Err(ProbeFault::Dropped); 2]);
            racks.remove_filter(2);

            // Over IPv6, the fragments travel inside whole packets.
            let expected = match underlay {
                Family::V4 => Err(ProbeFault::LargePacketDropped),
                Family::V6 => Ok(()),
            };
            let drop_fragments = "ip frag-off & 0x3fff != 0 drop ; exthdr frag exists drop";
            racks.add_filter(ROUTER, "prerouting priority -500", drop_fragments);
            assert_eq!(racks.probe_server(), [expected; 2]);
        });
    }
}

#[test]
fn filter_probe_finds_strict_reverse_path_filters() {
    for underlay in FAMILIES {
        in_namespace(async move || {
            let racks = Racks::new(&[&[1], &[2]], underlay);
            assert_eq!(racks.probe_filters(), [true, true]);

            let strict = "meta nfproto ipv6 fib saddr . mark . iif oif missing drop";
            racks.add_filter(1, "prerouting priority 10", strict);
            assert_eq!(racks.probe_filters(), [true, false]);
            racks.remove_filter(1);

            let setting = format!("ipv4/conf/{TUNNEL_LINK}/rp_filter");
            racks.network.on(1, || set_sysctl(&setting, "1"));
            assert_eq!(racks.probe_filters(), [false, true]);
        });
    }
}

#[test]
fn changed_link_is_noticed_and_repaired() {
    for underlay in FAMILIES {
        in_namespace(async move || {
            let racks = Racks::new(&[&[1], &[2]], underlay);
            let peer_mac = tunnel_mac("node2").map(|byte| format!("{byte:02x}")).join(":");
            let fingerprint = || racks.network.on(1, || read_fingerprint(OwnedTable::Tunnel).unwrap());
            let index = || racks.network.on(1, || if_nametoindex(TUNNEL_LINK).unwrap());

            let first_index = index();
            racks.write_table(1, |_| ());
            assert_eq!(index(), first_index, "the next agent keeps the link");

            for damage in [
                "ip link set purelb-tunnel down".to_owned(),
                "ip link set purelb-tunnel mtu 1400".to_owned(),
                "ip link set purelb-tunnel address 02:00:00:00:00:77".to_owned(),
                "ip address flush dev purelb-tunnel".to_owned(),
                "ip -6 route flush dev purelb-tunnel".to_owned(),
                "ip neighbour flush dev purelb-tunnel nud all".to_owned(),
                format!("bridge fdb delete {peer_mac} dev purelb-tunnel"),
                "echo 1 >/proc/sys/net/ipv4/conf/purelb-tunnel/rp_filter".to_owned(),
                "nft flush table ip purelb-tunnel".to_owned(),
                "ip link delete purelb-tunnel".to_owned(),
            ] {
                let intact = fingerprint();
                assert_eq!(fingerprint(), intact);
                let run = || Command::new("sh").args(["-c", &damage]).status().unwrap();
                assert!(racks.network.on(1, run).success(), "{damage}");
                assert_ne!(fingerprint(), intact, "{damage}");

                racks.write_table(1, |_| ());
                assert_eq!(racks.probe_server(), [Ok(()); 2], "{damage}");
            }
        });
    }
}

/// Wraps a frame for the server's link in a VXLAN header.
fn vxlan_datagram(packet: ClientPacket) -> Vec<u8> {
    let frame = packet.sent_by(tunnel_mac("node1"), 0).to_frame(tunnel_mac("node2"));
    [&[8, 0, 0, 0, 0, 0x1f, 0x04, 0][..], &frame].concat()
}

#[test]
fn port_admits_only_nodes() {
    for underlay in FAMILIES {
        in_namespace(async move || {
            let racks = Racks::new(&[&[1], &[2]], underlay);
            let (network, index) = (&racks.network, usize::from(underlay == Family::V6));
            let received = || {
                let name = ["purelb-tunnel", "purelb-tunnel6"][index];
                std::thread::sleep(Duration::from_millis(50));
                let links = network.on(2, || ip(&format!("-j -s link show {name}")));
                serde_json::from_str::<serde_json::Value>(&links).unwrap()[0]["stats64"]["rx"]["packets"].clone()
            };
            let send = |host, source: IpAddr, target: IpAddr, port| {
                let datagram = vxlan_datagram(tcp_syn(Family::V4, 1000));
                // The sender's guard makes the call fail.
                let _ = network.on(host, || {
                    UdpSocket::bind((source, 0)).unwrap().send_to(&datagram, (target, port))
                });
            };
            let [node, server, router] = [1, 2, ROUTER].map(|host| node_ip(host, underlay));

            // Node 1 masquerades all that it sends or forwards to the server, and the server has a Service for the port.
            let masquerade =
                "table inet nat { chain out { type nat hook postrouting priority srcnat ; masquerade ; } ; }";
            let redirect = "table inet nat { chain in { type nat hook prerouting priority -150 ; \
                            udp dport 30000 redirect to :7940 ; } ; }";
            network.on(1, || run_nft(masquerade));
            network.on(2, || {
                (
                    run_nft(redirect),
                    common::add_usable_address(["10.9.0.1", "fd00:9::1"][index], "lo"),
                )
            });
            let other_ip = address(["10.9.0.1", "fd00:9::1"][index]);
            network.on(1, || ip(&format!("route add {other_ip} via {server} onlink dev eth0")));

            send(ROUTER, router, server, TUNNEL_PORT);
            assert_eq!(received(), 0, "from a stranger");
            send(1, address(POD_IPS[index]), server, TUNNEL_PORT);
            assert_eq!(received(), 0, "from a masqueraded Pod");
            send(1, node, other_ip, TUNNEL_PORT);
            assert_eq!(received(), 0, "to another address");
            send(1, node, server, 30_000);
            assert_eq!(received(), 0, "through a Service");

            network.on(2, || {
                let mut config = tunnel_config(2, &racks.nodes, underlay);
                config.link.local.uplinks = [if_nametoindex("pod0").unwrap()].into();
                write_tunnel(config);
            });
            send(1, node, server, TUNNEL_PORT);
            assert_eq!(received(), 0, "on a link that is no uplink");

            racks.write_table(2, |_| ());
            send(1, node, server, TUNNEL_PORT);
            assert_eq!(received(), 1, "from a node");
        });
    }
}

#[test]
fn only_packets_for_vips_leave_the_link() {
    in_namespace(async || {
        let racks = Racks::new(&[&[1], &[2]], Family::V4);
        let count = "iifname purelb-tunnel counter";
        racks.add_filter(2, "prerouting priority -450", count);
        let count_after_sending = || {
            for family in FAMILIES {
                let (datagram, server) = (vxlan_datagram(tcp_ack(family, 1000)), node_ip(2, Family::V4));
                let send = || {
                    UdpSocket::bind("0.0.0.0:0")
                        .unwrap()
                        .send_to(&datagram, (server, TUNNEL_PORT))
                };
                racks.network.on(1, send).unwrap();
            }
            std::thread::sleep(Duration::from_millis(50));
            racks.network.on(2, || run_nft("list table inet firewall"))
        };
        let change_vips = |from: [&str; 2], to: [&str; 2]| {
            racks.network.on(2, || {
                let [previous, desired] = [from, to].map(|vips| {
                    let mut config = tunnel_config(2, &racks.nodes, Family::V4);
                    config.vips = vips.map(address).into();
                    Some(Arc::new(config))
                });
                assert_eq!(TunnelChange { desired, previous }.apply().unwrap(), None);
            });
        };

        // Without its DSR table, the server returns nothing that could come back.
        racks.network.on(2, || {
            run_nft("delete table ip purelb-flows ; delete table ip6 purelb-flows")
        });
        let others = ["10.200.0.9", "fd00:200::9"];
        change_vips(VIPS, others);
        assert!(count_after_sending().contains("counter packets 0 "));
        change_vips(others, VIPS);
        assert!(count_after_sending().contains("counter packets 2 "));
    });
}

/// All connections send at once, and their server is the last peer in the order.
#[test]
#[ignore = "a measurement: make bench-routing"]
fn measured_search_across_racks() {
    const CONNECTIONS: usize = 1_000;
    let limit = ["--nofile=8192".to_owned(), format!("--pid={}", std::process::id())];
    assert!(Command::new("prlimit").args(limit).status().unwrap().success());

    for (size, bytes) in [(3, 100), (3, 1_448), (30, 100), (30, 1_448)] {
        in_namespace(async move || {
            let nodes: Vec<u8> = (1..=size).collect();
            let racks = Racks::new(&nodes.chunks(nodes.len() / 3).collect::<Vec<_>>(), Family::V4);
            let mut times = Vec::new();
            for _ in 0..5 {
                let mut connections = racks.open_and_move(Family::V4, CONNECTIONS);
                let (mut data, started_at) = (vec![7; bytes], Instant::now());
                for (client, _) in &mut connections {
                    client.write_all(&data).unwrap();
                }
                for (_, server) in &mut connections {
                    server.read_exact(&mut data).unwrap();
                }
                times.push(started_at.elapsed().as_millis());
                drop(connections);
                // Let the rate limits recover.
                std::thread::sleep(Duration::from_secs(2));
            }
            times.sort_unstable();
            println!("{CONNECTIONS} connections among {size} nodes in 3 racks, {bytes} bytes each: {times:?} ms");
        });
    }
}
