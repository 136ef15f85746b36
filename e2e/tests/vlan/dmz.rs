//! Hosts of the VLAN that use a node as their router.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{GroupManifest, Lab, LabOptions, ROOT, wait_until};
use socket2::{Domain, Protocol, Socket, Type};

use super::site::{
    CLIENTS, CLUSTER_VIP, DEFAULT_ROUTES, HOME_VIPS, IPV6_VIP, LOCAL_VIP, OWNER, RP_FILTERS, VIPS, change_addresses,
    change_node_addresses, group_with_gateways, home_group, home_service, on_owner, read_counters, run_on_nodes,
    run_script, set_rp_filter, start_site, wait_for_answers, wait_for_answers_with_each_rp_filter, wait_for_dsr,
};
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, WAIT_TIMEOUT, get_field, get_ok, http_url, mac_address, wait_for_ready_agent,
};

const SOURCE_PORT: u16 = 4555;

/// Shares the port with the previous socket, which a child process of another lab may still hold.
fn bind_source_port() -> std::io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, SOURCE_PORT)).into())?;
    Ok(socket.into())
}

/// Sends a datagram to each target. Returns how many have come as far as connection tracking on the owner, and how many
/// it has received or routed. Replies would not show the ways that lead only in.
async fn count_passing(lab: &Lab, client: &str, targets: &[IpAddr], port: u16) -> Result<(usize, usize)> {
    let chains = [("prerouting", -250), ("input", 0), ("postrouting", 0)].map(|(hook, priority)| {
        format!("chain {hook} {{ type filter hook {hook} priority {priority}; udp sport {SOURCE_PORT} counter; }}; ")
    });
    let table = format!(
        "table inet seen; delete table inet seen; table inet seen {{ {} }}",
        chains.concat()
    );
    lab.exec(OWNER, ["nft", &table]).await?;

    lab.in_netns(client, || {
        let socket = bind_source_port()?;
        socket.set_broadcast(true)?;
        targets
            .iter()
            .try_for_each(|ip| socket.send_to(b"x", (*ip, port)).map(drop))
    })??;

    let counts = read_counters(lab, OWNER, "inet seen").await?;
    let [arrived, received, routed] = counts[..] else {
        anyhow::bail!("counters: {counts:?}")
    };
    Ok((arrived, received + routed))
}

/// Addresses of both families: a Pod, a Service of the nodes' network with its cluster IPs, the node, and a host beside it.
async fn inner_targets(lab: &Lab) -> Result<Vec<IpAddr>> {
    let pod = get_field(lab, "default", "pods", "{.items[0].status.podIPs[*].ip}").await?;
    let cluster = get_field(lab, "default", "service/home", "{.spec.clusterIPs[*]}").await?;
    let hosts = "10.31.188.11 fd00:10:31::188:11 10.31.188.200 fd00:10:31::188:200";
    [pod.as_str(), &cluster, hosts]
        .into_iter()
        .flat_map(str::split_whitespace)
        .chain(HOME_VIPS)
        .map(|ip| Ok(ip.parse()?))
        .collect()
}

/// Has a host send its packets for these targets to the MAC address of an interface of the owner.
async fn route_by_owner(lab: &Lab, ns: &str, interface: &str, targets: &[IpAddr]) -> Result<()> {
    let mac = mac_address(lab, OWNER, interface).await?;
    let commands = targets
        .iter()
        .map(|ip| format!("ip route replace {ip} dev eth1; ip neighbour replace {ip} lladdr {mac} dev eth1"));
    run_script(lab, ns, &commands.collect::<Vec<_>>().join("; "))
        .await
        .map(drop)
}

async fn wait_for_passing(lab: &Lab, targets: &[IpAddr], port: u16, expected: usize) -> Result<()> {
    wait_until(&format!("{expected} of {targets:?} pass"), WAIT_TIMEOUT, async || {
        let (_, passed) = count_passing(lab, "visitor", targets, port).await?;
        ensure!(passed == expected, "{passed} do");
        Ok(())
    })
    .await
}

async fn check_closed(lab: &Lab, targets: &[IpAddr]) -> Result<()> {
    for value in RP_FILTERS {
        set_rp_filter(lab, value).await?;
        let counts = count_passing(lab, "visitor", targets, 80).await?;
        ensure!(counts == (0, 0), "rp_filter={value}: {counts:?} of {targets:?} pass");
    }
    Ok(())
}

/// Creates the interface `eth1` of a guest by a script on the owner, and reaches it from the VLAN and through the router.
async fn check_guest(lab: &Lab, script: &str) -> Result<()> {
    run_script(lab, OWNER, script).await?;
    run_script(lab, "guest", "ip link set guest0 name eth1 up").await?;
    change_addresses(lab, "add", "guest", 201).await?;
    run_script(lab, "guest", DEFAULT_ROUTES).await?;

    for ip in ["192.168.56.200", "fd00:56::200", "172.31.0.2", "fd00:172:31::2"] {
        let ping = || lab.exec("guest", ["ping", "-c1", "-W1", ip]);
        wait_until(&format!("the guest reaches {ip}"), WAIT_TIMEOUT, ping).await?;
    }
    run_script(lab, "guest", "ip link delete eth1").await.map(drop)
}

#[test]
fn vlan_without_node_addresses_reaches_only_its_services() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut product = start_site(&lab, &home_group(false)).await?;
        lab.apply(&home_service()).await?;
        wait_for_answers(&lab, &["client"], &HOME_VIPS).await?;
        run_script(&lab, OWNER, "ip address add fe80::11/64 dev eth1 nodad").await?;
        let inner = inner_targets(&lab).await?;
        let on_link: [IpAddr; 2] = ["255.255.255.255".parse()?, "fe80::11".parse()?];
        let targets = [&inner[..], &on_link].concat();
        route_by_owner(&lab, "visitor", "eth1", &targets).await?;

        // Without the group, all these ways are open.
        set_rp_filter(&lab, 0).await?;
        wait_for_passing(&lab, &targets, 80, targets.len()).await?;

        let group = on_owner(&lab, group_with_gateways())?.field("openNodePorts", true);
        lab.apply(&group).await?;
        wait_for_answers(&lab, &CLIENTS, &VIPS).await?;
        check_closed(&lab, &targets).await?;

        let _listener = lab.in_netns(OWNER, || TcpListener::bind("[::]:2222"))??;
        for vip in [CLUSTER_VIP, IPV6_VIP] {
            let server = (vip.parse::<IpAddr>()?, 2222).into();
            lab.in_netns("outside", || TcpStream::connect_timeout(&server, WAIT_TIMEOUT))?
                .context("openNodePorts")?;
        }

        // DHCP reaches the node, but its ports lead no further. Neither do free addresses of the pool.
        set_rp_filter(&lab, 0).await?;
        let routed = ["10.31.188.200", "fd00:10:31::188:200", "192.168.56.110", "fd00:56::110"];
        let routed = routed.iter().map(|ip| ip.parse()).collect::<Result<Vec<IpAddr>, _>>()?;
        route_by_owner(&lab, "visitor", "eth1", &routed).await?;
        for (ip, port) in on_link.into_iter().zip([68, 546]) {
            wait_for_passing(&lab, &[ip], port, 1).await?;
            ensure!(
                count_passing(&lab, "visitor", &routed, port).await?.1 == 0,
                "port {port}"
            );
        }

        // The filter is restored, and stays while the agent is replaced.
        run_script(&lab, OWNER, "nft delete table ip purelb-replies").await?;
        wait_for_passing(&lab, &targets, 80, 0).await?;
        product.agents.remove(OWNER).context("no agent")?.stop().await?;
        check_closed(&lab, &targets).await?;
        let _agent = lab.start_agent(OWNER).await?;
        wait_for_ready_agent(&lab, OWNER).await?;
        check_closed(&lab, &targets).await?;

        run_script(&lab, ROOT, "ip netns add guest").await?;
        check_guest(
            &lab,
            "ip link add guest0 link eth1 netns guest type macvlan mode bridge",
        )
        .await?;

        // On a bridge, the frames of guests pass netfilter, and the node also receives at the address of a port.
        let bridge = "sysctl -eqw net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1; \
            ip link add br1 address 02:00:00:00:56:11 up type bridge mcast_snooping 0; ip link set eth1 master br1";
        run_script(&lab, OWNER, bridge).await?;
        lab.apply(&group.local_field("interface", "br1")).await?;
        for vip in [CLUSTER_VIP, IPV6_VIP] {
            wait_until("the bridge has the address", LONG_TIMEOUT, async || {
                ensure!(run_script(&lab, OWNER, "ip address show dev br1").await?.contains(vip));
                Ok(())
            })
            .await?;
            let url = http_url(vip);
            wait_until("the bridge answers", LONG_TIMEOUT, || get_ok(&lab, "outside", &url)).await?;
        }
        check_guest(
            &lab,
            "ip link add tap0 up master br1 type veth peer name guest0 netns guest",
        )
        .await?;
        set_rp_filter(&lab, 0).await?;
        ensure!(count_passing(&lab, "visitor", &inner, 80).await?.1 == 0, "by the port");
        route_by_owner(&lab, "visitor", "br1", &inner).await?;
        check_closed(&lab, &inner).await
    })
}

#[test]
fn gateway_opens_nothing_and_the_manual_closes_a_vlan_with_node_addresses() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_site(&lab, &group_with_gateways()).await?;
        change_node_addresses(&lab, "add").await?;
        lab.apply(&e2e::join_manifests(&[&home_group(false), &home_service()]))
            .await?;
        wait_for_answers(&lab, &["client"], &HOME_VIPS).await?;
        wait_for_answers(&lab, &CLIENTS, &VIPS).await?;
        let inner = inner_targets(&lab).await?;
        route_by_owner(&lab, "visitor", "eth1", &inner).await?;
        wait_for_passing(&lab, &inner, 80, inner.len()).await?;

        // A strict `rp_filter` lets clients behind the gateway reach only the Services.
        let mut ipv4: Vec<IpAddr> = inner.iter().copied().filter(IpAddr::is_ipv4).collect();
        ipv4.extend(["192.168.56.11".parse::<IpAddr>()?, "192.168.56.110".parse()?]);
        route_by_owner(&lab, "router", "eth1", &ipv4).await?;
        let counts = count_passing(&lab, "outside", &ipv4, 80).await?;
        ensure!(counts == (ipv4.len(), 0), "{counts:?} of {ipv4:?}");

        let page = include_str!("../../../docs/vlan.md");
        let rules = page.split("```").find_map(|block| block.strip_prefix("nft\n"));
        let rules = rules.context("the page has no rules")?.replace("eth0.56", "eth1");
        for node in lab.nodes() {
            lab.exec(&node.ns, ["nft", &rules]).await?;
        }
        ensure!(count_passing(&lab, "visitor", &inner, 80).await?.1 == 0);
        wait_for_answers_with_each_rp_filter(&lab, &["visitor", "outside"], &VIPS).await?;
        wait_for_dsr(&lab).await
    })
}

/// Advertises the router as a default route, and the VLAN's prefix with an infinite lifetime.
fn send_router_advertisement(lab: &Lab) -> Result<()> {
    lab.in_netns("router", || {
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
        socket.set_multicast_hops_v6(255)?;
        socket.set_multicast_loop_v6(false)?;

        let header = [134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0];
        let prefix = "fd00:56::".parse::<Ipv6Addr>()?.octets();
        let advertisement = [&header[..], &[3, 4, 64, 0xc0], &[0xff; 8], &[0; 4], &prefix].concat();
        let all_nodes = SocketAddrV6::new("ff02::1".parse()?, 0, 0, nix::net::if_::if_nametoindex("eth1")?);
        socket.send_to(&advertisement, &all_nodes.into())?;
        Ok(())
    })?
}

/// Gives the nodes SLAAC addresses on the VLAN.
pub(super) async fn autoconfigure_nodes(lab: &Lab) -> Result<()> {
    let autoconfigure = "cd /proc/sys/net/ipv6/conf/eth1; echo 2 >accept_ra; echo 1 >autoconf; \
        echo 4096 >ra_defrtr_metric; echo 0 >addr_gen_mode";
    run_on_nodes(lab, autoconfigure).await?;
    run_script(lab, "visitor", "sysctl -qw net.ipv6.conf.eth1.accept_ra=0").await?;
    send_router_advertisement(lab)
}

pub(super) async fn wait_for_slaac_address(lab: &Lab, ns: &str) -> Result<IpAddr> {
    wait_until("the node has a SLAAC address", WAIT_TIMEOUT, async || {
        let listing = run_script(lab, ns, "ip -6 -o address show dev eth1 mngtmpaddr -tentative").await?;
        let address = listing.split([' ', '/']).find(|word| word.starts_with("fd00:56:"));
        Ok(address.context("it has none")?.parse()?)
    })
    .await
}

#[test]
fn router_advertisement_leaves_the_vlan_closed() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_site(&lab, &group_with_gateways()).await?;
        lab.apply(&e2e::join_manifests(&[&home_group(false), &home_service()]))
            .await?;
        wait_for_answers(&lab, &["client"], &HOME_VIPS).await?;
        let _sshd = lab.in_netns(OWNER, || TcpListener::bind("[::]:22"))??;
        let _server = lab.in_netns("visitor", || TcpListener::bind("[::]:22"))??;
        let connects = |ns, ip: IpAddr, port| {
            let connect = || TcpStream::connect_timeout(&(ip, port).into(), Duration::from_secs(2));
            lab.in_netns(ns, || connect().is_ok())
        };

        autoconfigure_nodes(&lab).await?;
        let node_ip = wait_for_slaac_address(&lab, OWNER).await?;
        let node_port = get_field(&lab, "default", "service/home", "{.spec.ports[0].nodePort}").await?;
        let inner = inner_targets(&lab).await?;
        route_by_owner(&lab, "visitor", "eth1", &inner).await?;
        let check_isolation = async || {
            for port in [22, node_port.parse()?] {
                ensure!(!connects("visitor", node_ip, port)?, "port {port} is open");
            }
            ensure!(count_passing(&lab, "visitor", &inner, 80).await? == (0, 0));
            ensure!(connects(OWNER, "fd00:56::200".parse()?, 22)?, "the node gets no reply");
            Ok(())
        };

        // The agents probe each other's SLAAC addresses, and DSR forwards to them.
        let subnets = KubectlQuery::lbnode(&lab, OWNER, "{.status}")?;
        subnets.wait_for_text(&node_ip.to_string(), LONG_TIMEOUT).await?;
        wait_for_answers(&lab, &["visitor", "outside"], &VIPS).await?;
        check_isolation().await?;
        let policy = r#"{"spec":{"externalTrafficPolicy":"Local"}}"#;
        lab.kubectl(["patch", "service/vlan-cluster", "-p", policy]).await?;
        wait_until("DSR keeps the source IP", LONG_TIMEOUT, async || {
            let mut nodes = BTreeSet::new();
            for _ in 0..30 {
                let response = get_ok(&lab, "visitor", &http_url(IPV6_VIP)).await?;
                ensure!(response.body.contains("fd00:56::200"), "the Pod sees {}", response.body);
                nodes.insert(response.node);
            }
            ensure!(nodes.len() == 3, "{nodes:?}");
            Ok(())
        })
        .await?;
        let problems = get_field(&lab, NAMESPACE, "lbnodes", "{.items[*].status.problems[*]}").await?;
        ensure!(problems.is_empty(), "{problems}");

        lab.kubectl(["delete", "service", "vlan-cluster"]).await?;
        let ipv4_only = GroupManifest::local("vlan", "192.168.56.100-192.168.56.120", "192.168.56.0/24");
        lab.apply(&ipv4_only.local_field("interface", "eth1")).await?;
        subnets
            .wait_for(LONG_TIMEOUT, |status| !status.contains(IPV6_VIP))
            .await?;
        wait_for_answers(&lab, &["visitor"], &[LOCAL_VIP]).await?;
        check_isolation().await?;

        run_script(&lab, OWNER, "ip address add fd00:56::11/64 dev eth1 nodad").await?;
        wait_until("a static address opens IPv6", WAIT_TIMEOUT, async || {
            ensure!(connects("visitor", node_ip, 22)?);
            Ok(())
        })
        .await
    })
}
