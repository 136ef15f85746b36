//! Hosts of the VLAN that use a node as their router.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, ROOT, wait_until};
use socket2::{Domain, Socket, Type};

use super::site::{
    CLIENTS, CLUSTER_VIP, DEFAULT_ROUTES, HOME_VIPS, IPV6_VIP, OWNER, RP_FILTERS, VIPS, change_addresses,
    change_node_addresses, group_with_gateways, home_group, home_service, on_owner, read_counters, run_script,
    set_rp_filter, start_site, wait_for_answers, wait_for_answers_with_each_rp_filter, wait_for_forwarding,
};
use crate::fixtures::{LONG_TIMEOUT, WAIT_TIMEOUT, get_field, get_ok, http_url, mac_address, wait_for_ready_agent};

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

        let _listener = lab.in_netns(OWNER, || std::net::TcpListener::bind("[::]:2222"))??;
        for vip in [CLUSTER_VIP, IPV6_VIP] {
            let server = (vip.parse::<IpAddr>()?, 2222).into();
            lab.in_netns("outside", || {
                std::net::TcpStream::connect_timeout(&server, WAIT_TIMEOUT)
            })?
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
        wait_for_forwarding(&lab).await
    })
}
