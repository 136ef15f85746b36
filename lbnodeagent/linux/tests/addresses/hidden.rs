//! Hidden VIPs: they are reachable through the uplink, but no other program takes them for the node IP.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use crds::lbnodeagent::HIDDEN_INTERFACE;
use linux::kernel::{AddressChange, AddressLifetime, KernelClient, VipAddress};
use linux::sysctl::breaks_arp_for_hidden_vips;

use super::common::{NeighborHost, addr, find_link, in_namespace, ip, ip_addresses, kernel_with_eth0};
use super::{NODE_V4, adopt_none, reconcile};

const VIPS: [&str; 2] = ["10.31.0.64", "10.31.0.65"];
const TIMEOUT: Duration = Duration::from_secs(20);

/// Does what a full sync does first.
async fn correct(kernel: &KernelClient) {
    kernel.correct_hidden_vips(&kernel.snapshot().await.unwrap());
}

/// Creates the link, and returns `VIPS` as they are on eth0 and as hidden VIPs.
async fn prepare(kernel: &KernelClient, eth0: u32) -> [[VipAddress; 2]; 2] {
    let link = kernel.ensure_hidden_link("HiddenVIPs").unwrap();
    correct(kernel).await;
    let visible = VIPS.map(|vip| VipAddress::local(eth0, addr(vip), 16));
    [visible, visible.map(|vip| vip.hidden_on(link))]
}

async fn place(kernel: &KernelClient, vips: &[VipAddress]) -> Vec<AddressChange> {
    reconcile(kernel, &vips.iter().copied().collect::<BTreeSet<_>>(), adopt_none).await
}

/// The source IP of the node's own connections to a VIP.
fn own_source(vip: &str) -> String {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.connect((vip, 9)).unwrap();
    socket.local_addr().unwrap().ip().to_string()
}

fn is_local(vip: &str) -> bool {
    !ip(&format!("route show table local {vip}")).is_empty()
}

/// Whether the neighbour gets an ARP reply for a VIP.
fn resolves(neighbor: &NeighborHost, vip: &str) -> bool {
    neighbor.ip("neighbour flush all");
    neighbor.run(|| UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"x", (vip, 9)).unwrap());
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let entry = neighbor.ip(&format!("neighbour show {vip}"));
        if entry.contains("lladdr") || entry.contains("FAILED") {
            return entry.contains("lladdr");
        }
        assert!(Instant::now() < deadline, "{entry}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn new_neighbor() -> NeighborHost {
    let neighbor = NeighborHost::new();
    neighbor.run(|| std::fs::write("/proc/sys/net/ipv4/neigh/far0/retrans_time_ms", "200").unwrap());
    neighbor
}

#[test]
fn connections_survive_hiding_and_unhiding() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let neighbor = new_neighbor();
        let [visible, hidden] = prepare(&kernel, eth0).await;
        place(&kernel, &visible).await;

        let listener = TcpListener::bind("0.0.0.0:80").unwrap();
        let connect = || TcpStream::connect_timeout(&SocketAddr::new(addr(VIPS[0]), 80), TIMEOUT).unwrap();
        let (mut client, (mut server, _)) = (neighbor.run(connect), listener.accept().unwrap());
        server.set_read_timeout(Some(TIMEOUT)).unwrap();

        for (vips, link) in [(hidden, HIDDEN_INTERFACE), (visible, "eth0")] {
            place(&kernel, &vips).await;
            let addresses = ip(&format!("-oneline address show to {}", VIPS[0]));
            assert!(
                addresses.contains(link) && addresses.lines().count() == 1,
                "{addresses}"
            );
            assert!(resolves(&neighbor, VIPS[0]), "on {link}");
            assert_eq!(own_source(VIPS[0]), NODE_V4, "on {link}");
            client.write_all(b"x").unwrap();
            server.read_exact(&mut [0]).unwrap();
        }

        place(&kernel, &hidden).await;
        assert!(!ip("address show up").contains(VIPS[0]) && !ip("address show scope global").contains(VIPS[0]));
        place(&kernel, &hidden[1..]).await;
        assert!(!resolves(&neighbor, VIPS[0]) && resolves(&neighbor, VIPS[1]));
    });
}

#[test]
fn arp_ignore_is_recognised_exactly_if_it_stops_the_replies() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let neighbor = new_neighbor();
        let [_, hidden] = prepare(&kernel, eth0).await;
        place(&kernel, &hidden).await;

        for (all, own) in [(0, 0), (1, 0), (0, 2), (1, 3), (8, 3)] {
            for (name, value) in [("all", all), ("eth0", own)] {
                std::fs::write(format!("/proc/sys/net/ipv4/conf/{name}/arp_ignore"), value.to_string()).unwrap();
            }
            let is_ignored = breaks_arp_for_hidden_vips("eth0", true);
            assert_eq!(resolves(&neighbor, VIPS[0]), !is_ignored, "all: {all}, eth0: {own}");
        }
    });
}

#[test]
fn arp_announce_prevents_hiding_only_on_a_link_without_an_address() {
    in_namespace(async || {
        let _kernel = kernel_with_eth0().await;
        for (value, is_numbered, expected) in [("0", false, false), ("2", true, false), ("1", false, true)] {
            std::fs::write("/proc/sys/net/ipv4/conf/all/arp_announce", value).unwrap();
            assert_eq!(breaks_arp_for_hidden_vips("eth0", is_numbered), expected, "{value}");
        }
    });
}

#[test]
fn hidden_vips_expire_with_their_routes() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let [_, hidden] = prepare(&kernel, eth0).await;
        let valid = AddressLifetime::Seconds(2);
        kernel
            .apply(&hidden.map(|vip| AddressChange::Add(VipAddress { valid, ..vip })))
            .await;
        assert!(VIPS.into_iter().all(is_local));

        let deadline = Instant::now() + TIMEOUT;
        while VIPS.into_iter().any(is_local) {
            assert!(Instant::now() < deadline, "{}", ip("route show table local"));
            std::thread::sleep(Duration::from_millis(100));
        }
    });
}

#[test]
fn source_routes_follow_the_vips_and_the_node_ip() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let [_, hidden] = prepare(&kernel, eth0).await;
        place(&kernel, &hidden).await;

        ip(&format!("address delete {}/32 dev {HIDDEN_INTERFACE}", VIPS[0]));
        ip(&format!("address delete {NODE_V4}/16 dev eth0"));
        ip("address add 10.31.0.9/16 dev eth0");
        correct(&KernelClient::connect().unwrap()).await;
        assert!(!is_local(VIPS[0]));
        assert_eq!(own_source(VIPS[1]), "10.31.0.9");
        assert!(!ip("route show table local").contains(&format!("src {NODE_V4} ")));
    });
}

#[test]
fn link_is_set_down_again_and_keeps_its_vips() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let [_, hidden] = prepare(&kernel, eth0).await;
        place(&kernel, &hidden).await;

        ip(&format!("link set {HIDDEN_INTERFACE} up"));
        assert_eq!(kernel.ensure_hidden_link("AdoptedByCalico").unwrap(), hidden[0].link);
        let link = find_link(HIDDEN_INTERFACE).await;
        assert_eq!((link.is_up, link.alias.as_str()), (false, "AdoptedByCalico"));
        assert_eq!(own_source(VIPS[0]), NODE_V4);

        kernel.remove_dummy(HIDDEN_INTERFACE).unwrap();
        assert!(!is_local(VIPS[0]) && !ip("link").contains(HIDDEN_INTERFACE));
    });
}

#[test]
fn routed_vip_changes_its_scope_only_if_that_is_enforced() {
    in_namespace(async || {
        let kernel = KernelClient::connect().unwrap();
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap().index;
        for (is_link_scoped, enforces_scope, expected) in [
            (false, false, "global"),
            (true, true, "link"),
            (false, false, "link"),
            (false, true, "global"),
        ] {
            let vip = VipAddress {
                is_link_scoped,
                enforces_scope,
                ..VipAddress::routed(dummy, addr("10.20.0.1"), 32)
            };
            place(&kernel, &[vip]).await;
            assert_eq!(ip_addresses("kube-lb0")[0]["scope"], expected);
        }
    });
}
