//! Hidden IPv6 VIPs, which are anycast addresses of the uplink.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use crds::lbnodeagent::HIDDEN_INTERFACE;
use linux::kernel::{AddressChange, AddressLifetime, KernelClient, VipAddress};

use super::common::{NeighborHost, add_usable_address, add_vip, addr, find_link, in_namespace, ip, kernel_with_eth0};
use super::{adopt_none, reconcile};

const VIP: &str = "2001:db8::64";
const TIMEOUT: Duration = Duration::from_secs(20);

fn hide(kernel: &KernelClient, uplink: u32, vip: &str) -> VipAddress {
    let link = kernel.ensure_hidden_link("HiddenVIPs").unwrap();
    let hidden = VipAddress::local(uplink, addr(vip), 128).hidden_on(link);
    VipAddress {
        valid: AddressLifetime::Seconds(300),
        ..hidden
    }
}

async fn place(kernel: &KernelClient, vips: &[VipAddress]) -> Vec<AddressChange> {
    reconcile(kernel, &vips.iter().copied().collect::<BTreeSet<_>>(), adopt_none).await
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits until both ends of the link can send neighbour solicitations.
fn new_neighbor() -> NeighborHost {
    let neighbor = NeighborHost::new();
    neighbor.run(|| std::fs::write("/proc/sys/net/ipv6/neigh/far0/retrans_time_ms", "300").unwrap());
    let query = "-6 address show scope link -tentative";
    wait_until("link-local addresses", || {
        ip(query).contains("eth0") && neighbor.ip(query).contains("far0")
    });
    neighbor
}

/// Whether the neighbour gets an advertisement for [`VIP`].
fn resolves(neighbor: &NeighborHost) -> bool {
    neighbor.ip("neighbour flush all");
    neighbor.run(|| UdpSocket::bind("[::]:0").unwrap().send_to(b"x", (VIP, 9)).unwrap());
    let has = |text| neighbor.ip(&format!("neighbour show {VIP}")).contains(text);
    // The kernel may collect a failed entry at once.
    wait_until("the resolution ends", || !has("INCOMPLETE"));
    has("lladdr")
}

fn links_with_vip() -> Vec<String> {
    let addresses = ip(&format!("-oneline address show to {VIP}"));
    addresses
        .lines()
        .map(|line| line.split_whitespace().nth(1).unwrap().to_owned())
        .collect()
}

/// The kernel adds the `local` route in the background.
fn wait_for_only_local_route() {
    wait_until("the VIP has one local route", || {
        let routes = ip(&format!("-6 route show table local {VIP}"));
        routes.starts_with("local") && routes.lines().count() == 1
    });
}

#[test]
fn connections_survive_hiding_a_restart_and_unhiding() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let neighbor = new_neighbor();
        let (visible, hidden) = (VipAddress::local(eth0, addr(VIP), 128), hide(&kernel, eth0, VIP));
        place(&kernel, &[visible]).await;
        wait_for_only_local_route();

        let listener = TcpListener::bind("[::]:80").unwrap();
        let connect = || TcpStream::connect_timeout(&SocketAddr::new(addr(VIP), 80), TIMEOUT).unwrap();
        let (mut client, (mut server, _)) = (neighbor.run(connect), listener.accept().unwrap());
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut check_service_on = |link: &str| {
            assert_eq!(links_with_vip(), [link]);
            wait_for_only_local_route();
            assert!(resolves(&neighbor), "on {link}");
            client.write_all(b"x").unwrap();
            server.read_exact(&mut [0]).unwrap();
            neighbor.run(connect);
        };

        place(&kernel, &[hidden]).await;
        check_service_on(HIDDEN_INTERFACE);
        assert!(ip("-6 ntable show dev eth0").contains("proxy_delay 0 "));

        drop(kernel);
        assert!(!resolves(&neighbor), "the anycast address outlives its process");
        let kernel = KernelClient::connect().unwrap();
        place(&kernel, &[hidden]).await;
        check_service_on(HIDDEN_INTERFACE);

        place(&kernel, &[visible]).await;
        check_service_on("eth0");
        place(&kernel, &[]).await;
        assert!(!resolves(&neighbor));
    });
}

#[test]
fn anycast_address_ends_with_its_vip() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let neighbor = new_neighbor();
        let hidden = hide(&kernel, eth0, VIP);

        place(&kernel, &[hidden]).await;
        kernel.request_remove(hidden.link, hidden.ip, 128).unwrap();
        assert!(!resolves(&neighbor), "after the agent has removed it");

        place(&kernel, &[hidden]).await;
        ip(&format!("address del {VIP}/128 dev {HIDDEN_INTERFACE}"));
        kernel.snapshot().await.unwrap();
        assert!(!resolves(&neighbor), "after another program has removed it");

        ip(&format!("link delete {HIDDEN_INTERFACE}"));
        add_vip(&kernel, &hidden).await.unwrap_err();
        assert!(!resolves(&neighbor), "after the kernel has refused it");
    });
}

#[test]
fn renewal_and_a_link_flap_keep_the_anycast_address() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let neighbor = new_neighbor();
        let hidden = hide(&kernel, eth0, VIP);
        place(&kernel, &[hidden]).await;

        let renewed = VipAddress {
            valid: AddressLifetime::Seconds(900),
            ..hidden
        };
        assert_eq!(place(&kernel, &[renewed]).await, [AddressChange::Refresh(renewed)]);
        ip("link set eth0 down");
        ip("link set eth0 up");
        ip("address add 2001:db8::1/64 dev eth0 nodad");
        wait_until("the VIP resolves", || resolves(&neighbor));
        wait_for_only_local_route();
    });
}

#[test]
fn vip_is_taken_from_kube_proxys_ipvs_interface() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let neighbor = new_neighbor();
        kernel.ensure_dummy("kube-ipvs0").unwrap();
        add_usable_address(VIP, "kube-ipvs0");

        place(&kernel, &[hide(&kernel, eth0, VIP)]).await;
        assert_eq!(links_with_vip(), [HIDDEN_INTERFACE]);
        assert!(resolves(&neighbor));
        place(&kernel, &[]).await;
        assert_eq!(links_with_vip(), ["kube-ipvs0"]);
        assert!(!resolves(&neighbor));
    });
}

#[test]
fn uplink_without_the_subnet_needs_forwarding() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let hidden = hide(&kernel, eth0, "2001:db8:56::64");
        let set_forwarding = |value| std::fs::write("/proc/sys/net/ipv6/conf/eth0/forwarding", value).unwrap();

        set_forwarding("0");
        let error = add_vip(&kernel, &hidden).await.unwrap_err();
        assert!(error.to_string().contains("enable IPv6 forwarding"), "{error}");
        set_forwarding("1");
        place(&kernel, &[hidden]).await;
    });
}

#[test]
fn vip_follows_its_uplink() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let neighbor = new_neighbor();
        ip("link add eth1 up type veth peer name far1");
        ip("address add 2001:db8::3/64 dev eth1 nodad noprefixroute");
        let eth1 = find_link("eth1").await.index;

        for (uplink, expected) in [(eth0, true), (eth1, false), (eth0, true)] {
            place(&kernel, &[hide(&kernel, uplink, VIP)]).await;
            assert_eq!(resolves(&neighbor), expected);
        }
    });
}

/// The number exceeds what one socket can hold, even with the larger `optmem_max` of Linux 6.8.
#[test]
fn thousands_of_vips_are_joined() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let first = hide(&kernel, eth0, VIP);
        let to_vip = |number| VipAddress {
            ip: addr(&format!("2001:db8::1:{number:x}")),
            ..first
        };
        let vips: Vec<VipAddress> = (0..4_200).map(to_vip).collect();

        for vips in [&vips[..], &[]] {
            place(&kernel, vips).await;
            let joined = std::fs::read_to_string("/proc/thread-self/net/anycast6").unwrap();
            assert_eq!(joined.matches(" 20010db800000000000000000001").count(), vips.len());
        }
    });
}
