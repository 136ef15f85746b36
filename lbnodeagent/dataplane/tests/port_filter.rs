//! The table of the port filter against the real kernel, in a network namespace of its own. `e2e/tests/ports.rs` sends
//! packets through it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_dataplane as dataplane;

#[path = "../../linux/tests/common/mod.rs"]
mod common;

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use common::{NeighborHost, addr, create_veth_pair, find_link, in_namespace, ip, run_nft};
use dataplane::owned_table::OwnedTable;
use dataplane::port_filter::drop_counter::DropCounter;
use dataplane::port_filter::nft::{LEASE, apply};
use dataplane::port_filter::writer::PortFilterWriter;
use dataplane::port_filter::{
    FilterChange, FilterElements, PortFilterPlanner, PortRestriction, RangeCheck, TrafficSources, VipElement, VipFilter,
};
use dataplane::return_routing::{CalicoAddresses, ReturnRouting, RoutingSettings};
use dataplane::table_writer::WriteMode;
use decisions::placement::node_network::{GroupRange, NodeNetwork};
use decisions::placement::node_problem::ServiceProxy;
use decisions::placement::plan::GroupIndex;
use linux::kernel::KernelClient;
use linux::neighbor::NeighborAnnouncer;
use linux::neighbor::frame::internet_checksum;
use prometheus_client::metrics::counter::Counter;

/// VIPs with one open TCP port each.
fn filter_elements(vips: impl IntoIterator<Item = IpAddr>, port: u16) -> FilterElements {
    let elements = |vip| [(vip, VipElement::Filtered), (vip, VipElement::Open((6, port).into()))];
    FilterElements {
        vips: vips.into_iter().flat_map(elements).collect(),
        ..FilterElements::default()
    }
}

fn dual_stack_table() -> FilterChange {
    FilterChange::Replace(filter_elements(
        ["10.0.0.9", "fd00::9"].map(|ip| ip.parse().unwrap()),
        80,
    ))
}

#[test]
fn foreign_change_alters_table_fingerprint() {
    in_namespace(async || {
        apply(&dual_stack_table()).unwrap();
        let saved = run_nft("list ruleset");
        assert!(saved.contains("10.0.0.9 . tcp . 80") && saved.contains("fd00::9 . tcp . 80"));

        for damage in [
            "flush ruleset",
            "delete table ip6 purelb-ports",
            "flush table ip purelb-ports",
            "add table ip purelb-ports { flags dormant; }",
            &format!("flush ruleset\n{saved}"),
        ] {
            apply(&dual_stack_table()).unwrap();
            let written = OwnedTable::Ports.read_fingerprint().unwrap();
            run_nft("add table ip another");
            assert_eq!(OwnedTable::Ports.read_fingerprint().unwrap(), written);
            run_nft(damage);
            assert_ne!(OwnedTable::Ports.read_fingerprint().unwrap(), written, "{damage}");
        }

        run_nft("add table ip another");
        apply(&FilterChange::Replace(FilterElements::default())).unwrap();
        assert_eq!(run_nft("list tables"), "table ip another\n");
    });
}

#[test]
fn ten_thousand_vips_are_written_and_updated_singly() {
    in_namespace(async || {
        let vip = |number| IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 1, number));
        let elements = filter_elements((0..10_000).map(vip), 80);
        apply(&FilterChange::Replace(elements)).unwrap();
        let written = OwnedTable::Ports.read_fingerprint().unwrap();
        let update = FilterChange::Update {
            removed: filter_elements([vip(7)], 80),
            added: filter_elements([vip(10_000)], 81),
        };
        apply(&update).unwrap();

        let ports = run_nft("list set ip6 purelb-ports ports");
        assert_eq!(ports.matches(" . tcp . 80").count(), 9_999);
        assert!(ports.contains("fd00::1:2710 . tcp . 81") && !ports.contains("fd00::1:7 "));
        assert_eq!(OwnedTable::Ports.read_fingerprint().unwrap(), written);
        apply(&update).expect_err("the removed elements are missing");
    });
}

#[test]
fn large_table_is_written_in_user_namespace() {
    common::in_user_namespace("large_table_is_written_in_user_namespace", || {
        let vips = (0..2_000).map(|number| IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 1, number)));
        apply(&FilterChange::Replace(filter_elements(vips, 80))).unwrap();
        assert_eq!(
            run_nft("list set ip6 purelb-ports ports")
                .matches(" . tcp . 80")
                .count(),
            2_000
        );
    });
}

#[test]
fn expiring_table_is_replaced_by_a_permanent_one() {
    in_namespace(async || {
        run_nft(
            "add table ip purelb-ports; add set ip purelb-ports addresses { type ipv4_addr; timeout 15m; }; \
             add element ip purelb-ports addresses { 10.0.0.9 }",
        );
        apply(&dual_stack_table()).unwrap();

        let table = run_nft("list table ip purelb-ports");
        assert!(table.contains("10.0.0.9") && !table.contains("timeout"), "{table}");
    });
}

const LINK_VIPS: [&str; 2] = ["10.31.0.9", "2001:db8::9"];

/// Adds [`LINK_VIPS`] to `eth0`, and returns a client on that link.
fn add_vips_and_client() -> NeighborHost {
    create_veth_pair();
    for vip in LINK_VIPS {
        ip(&format!("address add {vip} dev eth0 nodad"));
    }
    NeighborHost::new()
}

fn write_planned(filter: &mut PortFilterPlanner) {
    apply(&filter.next_change(WriteMode::Update).unwrap()).unwrap();
}

/// Connects from the client. Only a connection that is expected to time out gets a short timeout.
fn assert_connects(client: &NeighborHost, vip: &str, port: u16, expected: Result<(), ErrorKind>) {
    let timeout = Duration::from_millis(if expected == Err(ErrorKind::TimedOut) {
        300
    } else {
        10_000
    });
    let result = client.run(|| TcpStream::connect_timeout(&(addr(vip), port).into(), timeout));
    assert_eq!(
        result.map(drop).map_err(|error| error.kind()),
        expected,
        "{vip}, port {port}"
    );
}

/// A routing rule stands for a VIP that is added while a packet is between the filter and the routing decision.
#[test]
fn other_ports_are_closed_if_the_vip_becomes_local_after_prerouting() {
    in_namespace(async || {
        let client = add_vips_and_client();
        let servers = [(80, 10_000), (22, 300)].map(|(port, milliseconds)| {
            let server = UdpSocket::bind(("::", port)).unwrap();
            let timeout = Duration::from_millis(milliseconds);
            server.set_read_timeout(Some(timeout)).unwrap();
            server
        });

        for (option, vip, node) in [("-4", "10.99.0.9", "10.31.0.9"), ("-6", "fd00:99::9", "2001:db8::9")] {
            ip(&format!("{option} rule add iif eth0 table 100"));
            ip(&format!("{option} route add local {vip} dev lo table 100"));
            client.ip(&format!("{option} route add {vip} via {node}"));

            let mut filter = PortFilterPlanner::default();
            let policy = VipFilter {
                is_filtered: true,
                is_unproxied: true,
                service_ports: [(17, 80)].into(),
                ..VipFilter::default()
            };
            filter.set_policy(addr(vip), policy);
            write_planned(&mut filter);

            let socket = client.run(|| UdpSocket::bind("[::]:0").unwrap());
            for port in [22, 80] {
                socket.send_to(b"hello", (addr(vip), port)).unwrap();
            }
            let is_received = servers.each_ref().map(|server| server.recv(&mut [0; 8]).is_ok());
            assert_eq!(is_received, [true, false], "{vip}");
        }
    });
}

#[test]
fn closed_port_refuses_only_new_flows_from_outside() {
    in_namespace(async || {
        let client = add_vips_and_client();
        let link = find_link("eth0").await.index;
        let _servers = [80, 81].map(|port| TcpListener::bind(("::", port)).unwrap());
        let datagrams = UdpSocket::bind("[::]:80").unwrap();
        datagrams.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let receive = || {
            let mut byte = [0];
            datagrams.recv(&mut byte).unwrap();
            byte
        };

        for (vip, client_ip) in LINK_VIPS.into_iter().zip(["10.31.0.2", "2001:db8::2"]) {
            let mut filter = PortFilterPlanner::default();
            let mut set = |closed: &[u16], nodes: &[IpAddr], links: &[u32]| {
                let closed_ports = closed.iter().flat_map(|port| [(6, *port), (17, *port)]).collect();
                filter.set_policy(
                    addr(vip),
                    VipFilter {
                        closed_ports,
                        ..VipFilter::default()
                    },
                );
                filter.set_sources(TrafficSources {
                    nodes: nodes.iter().copied().collect(),
                    client_links: links.iter().copied().collect(),
                });
                write_planned(&mut filter);
            };

            set(&[79], &[], &[link]);
            let [open_flow, new_flow] = client.run(|| [0; 2].map(|port| UdpSocket::bind((client_ip, port)).unwrap()));
            open_flow.send_to(b"1", (vip, 80)).unwrap();
            assert_eq!(&receive(), b"1");

            set(&[80], &[], &[link]);
            assert_connects(&client, vip, 80, Err(ErrorKind::ConnectionRefused));
            assert_connects(&client, vip, 81, Ok(()));
            TcpStream::connect((vip, 80)).unwrap();
            new_flow.send_to(b"2", (vip, 80)).unwrap();
            open_flow.send_to(b"3", (vip, 80)).unwrap();
            assert_eq!(&receive(), b"3");

            // A saved ruleset must load at boot, before all links exist.
            assert!(!run_nft("list ruleset").contains("eth0"));

            // The client becomes a node, and then a Pod.
            set(&[80], &[addr(client_ip)], &[link]);
            assert_connects(&client, vip, 80, Ok(()));
            set(&[80], &[], &[]);
            assert_connects(&client, vip, 80, Ok(()));
        }
    });
}

#[test]
fn source_ranges_drop_only_new_flows_from_other_outside_clients() {
    in_namespace(async || {
        let client = add_vips_and_client();
        let link = find_link("eth0").await.index;
        let _servers = [80, 81, 4_100].map(|port| TcpListener::bind(("::", port)).unwrap());
        let datagrams = UdpSocket::bind("[::]:80").unwrap();
        datagrams.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let receive = || {
            let mut byte = [0];
            datagrams.recv(&mut byte).unwrap();
            byte
        };

        let clients = [
            ("10.31.0.2", "10.31.0.0/30", "10.31.0.4/30"),
            ("2001:db8::2", "2001:db8::/126", "2001:db8::4/126"),
        ];
        for (vip, (client_ip, own, other)) in LINK_VIPS.into_iter().zip(clients) {
            let mut filter = PortFilterPlanner::default();
            let mut set = |networks: &[&str], nodes: &[IpAddr], links: &[u32]| {
                let restriction = PortRestriction {
                    check: RangeCheck::Sole,
                    ports: (4_096..8_192)
                        .map(|port| (6, port))
                        .chain([(6, 80), (17, 80)])
                        .collect(),
                    networks: networks.iter().map(|network| network.parse().unwrap()).collect(),
                };
                filter.set_policy(
                    addr(vip),
                    VipFilter {
                        restrictions: vec![restriction],
                        ..VipFilter::default()
                    },
                );
                filter.set_sources(TrafficSources {
                    nodes: nodes.iter().copied().collect(),
                    client_links: links.iter().copied().collect(),
                });
                write_planned(&mut filter);
            };

            set(&[other, own], &[], &[link]);
            assert_connects(&client, vip, 80, Ok(()));
            let [open_flow, new_flow] = client.run(|| [0; 2].map(|port| UdpSocket::bind((client_ip, port)).unwrap()));
            open_flow.send_to(b"1", (vip, 80)).unwrap();
            assert_eq!(&receive(), b"1");

            // The second list gets the chain that the first one has replaced.
            for networks in [&[other][..], &[]] {
                set(networks, &[], &[link]);
                assert_connects(&client, vip, 80, Err(ErrorKind::TimedOut));
                assert_connects(&client, vip, 4_100, Err(ErrorKind::TimedOut));
            }
            assert_connects(&client, vip, 81, Ok(()));
            TcpStream::connect((vip, 80)).unwrap();
            new_flow.send_to(b"2", (vip, 80)).unwrap();
            open_flow.send_to(b"3", (vip, 80)).unwrap();
            assert_eq!(&receive(), b"3");

            // The client becomes a node, and then a Pod.
            set(&[other], &[addr(client_ip)], &[link]);
            assert_connects(&client, vip, 80, Ok(()));
            set(&[other], &[], &[]);
            assert_connects(&client, vip, 80, Ok(()));

            set(&[own], &[], &[link]);
            run_nft(&format!("flush ruleset\n{}", run_nft("list ruleset")));
            assert_connects(&client, vip, 4_100, Ok(()));
        }
    });
}

#[test]
fn node_ports_stay_closed_with_port_ranges_and_a_full_table() {
    in_namespace(async || {
        let client = add_vips_and_client();
        let _servers = [22, 4_095, 4_096, 9_000, 9_001].map(|port| TcpListener::bind(("::", port)).unwrap());
        let policy = |ports: &mut dyn Iterator<Item = u16>| VipFilter {
            is_filtered: true,
            is_unproxied: true,
            service_ports: ports.map(|port| (6, port)).collect(),
            endpoints: ["10.31.0.1", "2001:db8::1"].map(addr).into(),
            ..VipFilter::default()
        };

        let mut filter = PortFilterPlanner::default();
        for vip in LINK_VIPS {
            filter.set_policy(addr(vip), policy(&mut (4_096..=9_000)));
        }
        write_planned(&mut filter);
        assert!(!run_nft("list ruleset").contains("chain translated"));
        for vip in LINK_VIPS {
            for port in [4_096, 9_000] {
                assert_connects(&client, vip, port, Ok(()));
            }
            for port in [4_095, 9_001] {
                assert_connects(&client, vip, port, Err(ErrorKind::TimedOut));
            }
        }

        for other in ["10.0.0.1", "10.0.0.2", "10.0.0.3"] {
            filter.set_policy(addr(other), policy(&mut (1..43_400).step_by(2)));
        }
        for vip in LINK_VIPS {
            filter.set_policy(addr(vip), policy(&mut (1..2_000).step_by(2)));
            assert!(filter.is_rounded(addr(vip)));
        }
        write_planned(&mut filter);
        run_nft(
            "add table inet proxy; add chain inet proxy services { type nat hook prerouting priority -100; }; \
             add rule inet proxy services tcp dport 1999 dnat ip to 10.31.0.1:9000; \
             add rule inet proxy services tcp dport 1999 dnat ip6 to [2001:db8::1]:9000; \
             add rule inet proxy services tcp dport 1998 dnat ip to 10.31.0.7:9000; \
             add rule inet proxy services tcp dport 1998 dnat ip6 to [2001:db8::7]:9000",
        );
        // Port 1998 is a host port of a Pod with these addresses.
        let pod = ["10.31.0.7", "2001:db8::7"];
        for (vip, pod_ip) in LINK_VIPS.into_iter().zip(pod) {
            ip(&format!("address add {pod_ip} dev eth0 nodad"));
            assert_connects(&client, pod_ip, 1_998, Ok(()));
            assert_connects(&client, vip, 1_999, Ok(()));
            for port in [22, 1_998] {
                assert_connects(&client, vip, port, Err(ErrorKind::TimedOut));
            }
        }

        for vip in LINK_VIPS {
            let mut replaced = policy(&mut (1..2_000).step_by(2));
            replaced.endpoints = pod.map(addr).into();
            filter.set_policy(addr(vip), replaced);
        }
        write_planned(&mut filter);
        for vip in LINK_VIPS {
            assert_connects(&client, vip, 1_998, Ok(()));
            assert_connects(&client, vip, 1_999, Err(ErrorKind::TimedOut));
        }
    });
}

/// A broadcast frame with an empty datagram from a client to port 9 of a VIP.
fn datagram_frame(vip: IpAddr) -> Vec<u8> {
    let (ether_type, header) = match vip {
        IpAddr::V4(vip) => {
            let start = [0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17];
            let addresses = [[10, 31, 0, 2], vip.octets()].concat();
            let sum = internet_checksum(&[&start[..], &addresses].concat());
            ([0x08, 0x00], [&start[..], &sum, &addresses].concat())
        }
        IpAddr::V6(vip) => {
            let client = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2);
            let start = [0x60, 0, 0, 0, 0, 8, 17, 64];
            ([0x86, 0xdd], [&start[..], &client.octets(), &vip.octets()].concat())
        }
    };
    let udp = [4, 0, 0, 9, 0, 8, 0, 0];
    [&[0xff; 6][..], &[2, 0, 0, 0, 0, 2], &ether_type, &header, &udp].concat()
}

#[test]
fn drop_metric_keeps_counts_of_replaced_tables() {
    in_namespace(async || {
        create_veth_pair();
        ip("address add 10.0.0.9/32 dev eth0");
        ip("address add fd00::9/128 dev eth0 nodad");
        let (socket, far_link) = (NeighborAnnouncer::open().unwrap(), find_link("far0").await.index);
        // Returns when both tables have counted so many packets.
        let send_until = async |count: u32| {
            for (family, vip) in [("ip", "10.0.0.9"), ("ip6", "fd00::9")] {
                let frame = datagram_frame(vip.parse().unwrap());
                let has_counted = || {
                    let rules = run_nft(&format!("list chain {family} purelb-ports prerouting"));
                    rules.contains(&format!("packets {count} "))
                };
                for _ in 0..100 {
                    if !has_counted() {
                        socket.send(far_link, &frame).await.unwrap();
                    }
                    if has_counted() {
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                assert!(has_counted(), "{family}");
            }
        };

        let metric = Counter::default();
        let drops = DropCounter::new(metric.clone());
        apply(&dual_stack_table()).unwrap();
        send_until(1).await;
        drops.apply_change(&dual_stack_table()).unwrap();
        assert_eq!(metric.get(), 0, "the previous process has reported its own");

        send_until(2).await;
        drops.update_metric();
        drops.update_metric();
        assert_eq!(metric.get(), 4);

        send_until(3).await;
        drops.apply_change(&dual_stack_table()).unwrap();
        assert_eq!(metric.get(), 6);

        send_until(4).await;
        drops.update_metric();
        run_nft("flush ruleset");
        drops.update_metric();
        drops.apply_change(&dual_stack_table()).unwrap();
        assert_eq!(metric.get(), 14);
    });
}

/// A program of the owner connects before kube-proxy has its rule, and a daemon of the node has the same port.
#[test]
fn own_connection_is_refused_until_proxy_has_its_rule() {
    in_namespace(async || {
        apply(&dual_stack_table()).unwrap();

        for (family, vip, pod) in [("ip", "10.0.0.9", "10.0.0.10"), ("ip6", "fd00::9", "fd00::10")] {
            ip(&format!("address add {vip} dev lo nodad"));
            ip(&format!("address add {pod} dev lo nodad"));
            run_nft(&format!(
                "add table {family} proxy; add chain {family} proxy output {{ type nat hook output priority -100; }}; \
                 add rule {family} proxy output tcp dport 81 dnat to {pod}"
            ));
            let _daemon = TcpListener::bind((addr(vip), 80)).unwrap();
            let _backend = TcpListener::bind((addr(pod), 80)).unwrap();
            let connect = || TcpStream::connect_timeout(&(addr(vip), 80).into(), Duration::from_secs(10));

            assert_eq!(connect().unwrap_err().kind(), ErrorKind::ConnectionRefused, "{family}");
            run_nft(&format!("add rule {family} proxy output tcp dport 80 dnat to {pod}"));
            connect().unwrap();
        }
    });
}

/// Sends a datagram from the client, and returns the error that it gets instead of a reply.
fn datagram_error(client: &NeighborHost, vip: &str, port: u16) -> ErrorKind {
    let socket = client.run(|| UdpSocket::bind("[::]:0")).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket.connect((vip, port)).unwrap();
    socket.send(b"?").unwrap();
    socket.recv(&mut [0]).unwrap_err().kind()
}

/// A table in which TCP and UDP port 53 of the VIPs have no endpoints.
fn unserved_table(vips: [&str; 2]) -> FilterChange {
    let mut filter = PortFilterPlanner::default();
    for vip in vips {
        let policy = VipFilter {
            unserved_ports: vec![(6, 53), (17, 53)],
            ..VipFilter::default()
        };
        filter.set_policy(addr(vip), policy);
    }
    filter.next_change(WriteMode::Replace).unwrap()
}

#[test]
fn port_without_endpoints_is_refused_only_while_its_writer_runs() {
    in_namespace(async || {
        let client = add_vips_and_client();
        let _host_port = (
            TcpListener::bind("[::]:53").unwrap(),
            UdpSocket::bind("[::]:53").unwrap(),
        );
        let socket = Arc::new(NeighborAnnouncer::open().unwrap());
        let run_past_timeout = async |writer: &PortFilterWriter| {
            let renewals = writer.clone().keep_lease(socket.clone());
            tokio::time::timeout(LEASE.timeout + Duration::from_millis(200), renewals)
                .await
                .unwrap_err();
        };

        let writer = PortFilterWriter::new(Counter::default());
        writer.apply(&unserved_table(LINK_VIPS)).unwrap();
        for vip in LINK_VIPS {
            run_past_timeout(&writer).await;
            assert_connects(&client, vip, 53, Err(ErrorKind::ConnectionRefused));
            assert_eq!(datagram_error(&client, vip, 53), ErrorKind::ConnectionRefused, "{vip}");
            TcpStream::connect((vip, 53)).unwrap_err();
        }
        run_nft(&format!("flush ruleset\n{}", run_nft("list ruleset")));

        // The next agent hasn't read the endpoints yet.
        drop(writer);
        run_past_timeout(&PortFilterWriter::new(Counter::default())).await;
        for vip in LINK_VIPS {
            assert_connects(&client, vip, 53, Ok(()));
            TcpStream::connect((vip, 53)).unwrap();
        }
    });
}

#[test]
fn refusal_leaves_through_the_link_of_its_range() {
    in_namespace(async || {
        create_veth_pair();
        let client = NeighborHost::new();
        ip("address flush dev eth0 scope global");
        ip("link add uplink up type veth peer name nowhere");
        ip("link set nowhere up");
        for family in ["-4", "-6"] {
            ip(&format!("{family} route add default dev uplink"));
        }

        let mut network = NodeNetwork::from(KernelClient::connect().unwrap().snapshot().await.unwrap());
        for (vip, subnet) in LINK_VIPS.into_iter().zip(["10.31.0.0/16", "2001:db8::/64"]) {
            common::add_usable_address(vip, "eth0");
            network.assigned_ranges.push(GroupRange {
                range: format!("{vip}-{vip}").parse().unwrap(),
                link: find_link("eth0").await.index,
                subnet: subnet.parse().unwrap(),
                is_numbered: false,
                gateway: None,
            });
        }
        let (groups, calico) = (GroupIndex::default(), CalicoAddresses::default());
        let routing = ReturnRouting::for_network(&network, &groups, ServiceProxy::KubeProxy, &calico);
        routing.apply(RoutingSettings::DEFAULT).unwrap();

        let _host_port = (
            TcpListener::bind("[::]:53").unwrap(),
            UdpSocket::bind("[::]:53").unwrap(),
        );
        for vip in LINK_VIPS {
            apply(&FilterChange::Replace(FilterElements::default())).unwrap();
            assert_connects(&client, vip, 53, Ok(()));
            apply(&unserved_table(LINK_VIPS)).unwrap();
            assert_connects(&client, vip, 53, Err(ErrorKind::ConnectionRefused));
            assert_eq!(datagram_error(&client, vip, 53), ErrorKind::ConnectionRefused, "{vip}");
        }
    });
}

#[test]
fn ruleset_flush_opens_no_port_and_saved_ruleset_loads() {
    in_namespace(async || {
        let client = add_vips_and_client();
        let _servers = [22, 80, 81, 7_934].map(|port| TcpListener::bind(("::", port)).unwrap());
        let drops = Counter::default();
        let writer = PortFilterWriter::new(drops.clone());
        let mut filter = PortFilterPlanner::default();
        let nodes = ["10.31.0.2", "2001:db8::2"].map(addr).into();
        filter.set_sources(TrafficSources {
            nodes,
            ..TrafficSources::default()
        });
        let mut write = |mode, port, is_unproxied| {
            for vip in LINK_VIPS {
                let policy = VipFilter {
                    is_filtered: true,
                    is_unproxied,
                    service_ports: vec![(6, port)],
                    ..VipFilter::default()
                };
                filter.set_policy(addr(vip), policy);
            }
            writer.apply(&filter.next_change(mode).unwrap())
        };
        let assert_open = |expected: &[u16]| {
            for (vip, port) in LINK_VIPS
                .into_iter()
                .flat_map(|vip| [22, 80, 81, 7_934].map(|port| (vip, port)))
            {
                let result = if expected.contains(&port) {
                    Ok(())
                } else {
                    Err(ErrorKind::TimedOut)
                };
                assert_connects(&client, vip, port, result);
            }
        };

        write(WriteMode::Replace, 80, true).unwrap();
        let saved = run_nft("list ruleset");
        run_nft(&format!("flush ruleset\n{saved}"));
        write(WriteMode::Replace, 80, true).unwrap();
        write(WriteMode::Update, 81, true).unwrap();
        run_nft("flush ruleset");
        write(WriteMode::Update, 80, false).expect_err("the filter is gone");
        if !has_owner_flag() {
            return assert_open(&[22, 80, 81, 7_934]);
        }
        assert_open(&[81, 7_934]);
        for vip in LINK_VIPS {
            TcpStream::connect((vip, 22)).unwrap();
            let ping = client.run(|| std::process::Command::new("ping").args(["-c1", "-W10", vip]).output());
            assert!(ping.unwrap().status.success(), "{vip}");
        }

        // kube-proxy's rules can be back first. Port 22 is a NodePort now.
        write(WriteMode::Replace, 80, false).unwrap();
        assert!(drops.get() >= 4, "{} drops", drops.get());
        run_nft("flush ruleset");
        assert_open(&[7_934]);
        run_nft(
            "add table inet proxy; add chain inet proxy services { type nat hook prerouting priority -100; }; \
             add rule inet proxy services tcp dport { 22, 80 } dnat ip to 10.31.0.1:81; \
             add rule inet proxy services tcp dport { 22, 80 } dnat ip6 to [2001:db8::1]:81",
        );
        assert_open(&[80, 7_934]);

        drop(writer);
        // A child process of another test holds a copy of the socket until it calls `exec`.
        for _ in 0..100 {
            if run_nft("list tables") == "table inet proxy\n" {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("the guard outlasts its writer");
    });
}

/// Whether the kernel is Linux 5.12 or later.
fn has_owner_flag() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version: Vec<u32> = release.split('.').map_while(|part| part.parse().ok()).take(2).collect();
    version >= vec![5, 12]
}
