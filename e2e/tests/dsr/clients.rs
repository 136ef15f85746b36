//! Clients that work with plain layer 2 work with forwarding, and none of them turns it off for the others.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{HttpSession, Lab, LabOptions, ProxyMode, ROOT, assert_stays, wait_until};
use tokio::net::TcpSocket;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::bridges::move_ips_to_bridge;
use super::networks::{PODS, filter_script, start_site};
use super::site::{BURST_SIZE, DsrFixture, answering_pods, check_alive};
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, options_with_proxy};

/// The value of a counter of w11's tables, for both families together.
async fn read_counter(lab: &Lab, name: &str) -> Result<u64> {
    let mut total = 0;
    for family in ["ip", "ip6"] {
        let list = format!("list counter {family} purelb-flows {name}");
        let text = lab.exec("w11", ["nft", &list]).await?;
        let mut words = text.split_whitespace().skip_while(|word| *word != "packets");
        total += words.nth(1).context("no counter")?.parse::<u64>()?;
    }
    Ok(total)
}

/// Fails if w11 stops forwarding after it has read its counters, which it does each second.
async fn check_dsr_stays_on(site: &DsrFixture<'_>) -> Result<()> {
    // A probe that is late on a busy machine can make the node idle for a moment.
    let reason = KubectlQuery::lbnode(site.lab, "w11", "{.status.forwarding.reason}")?;
    assert_stays("w11 reports no failure", Duration::from_secs(5), async || {
        let reason = reason.read().await?;
        ensure!(["On", "Idle"].contains(&reason.as_str()), "{reason}");
        Ok(())
    })
    .await?;
    site.wait_for_state("On").await
}

/// Holds back all packets that the router sends to `outside`, or lets them go on in their order.
async fn stall_link(lab: &Lab, is_stalled: bool) -> Result<()> {
    // The large packet takes all tokens, or blocks the queue if another packet has taken some. After the second change,
    // another packet restarts the queue.
    let script = if is_stalled {
        "tc qdisc replace dev outside root tbf rate 8bit burst 1500 limit 1m; ping -c 1 -s 1450 -W 1 172.31.0.2 || true"
    } else {
        "tc qdisc change dev outside root tbf rate 1gbit burst 1m limit 1m; ping -c 1 -w 5 172.31.0.2"
    };
    lab.exec("router", ["sh", "-ec", script]).await.map(drop)
}

/// Opens a connection from `outside`, from any port unless `source` is given.
async fn open_session(lab: Lab, source: Option<SocketAddr>, server: SocketAddr) -> Result<HttpSession> {
    let new_socket = if server.is_ipv4() {
        TcpSocket::new_v4
    } else {
        TcpSocket::new_v6
    };
    let stream = loop {
        let socket = lab.in_netns("outside", new_socket)??;
        socket.set_reuseaddr(true)?;
        if let Some(source) = source {
            socket.bind(source)?;
        }
        match timeout(LONG_TIMEOUT, socket.connect(server)).await? {
            // The port's last connection is still closing.
            Err(error) if source.is_some() && error.kind() == ErrorKind::AddrNotAvailable => {
                sleep(Duration::from_millis(50)).await;
            }
            result => break result?.into_std()?,
        }
    };

    stream.set_nonblocking(false)?;
    Ok(spawn_blocking(|| HttpSession::from_stream(stream, LONG_TIMEOUT)).await??)
}

/// Opens connections from `outside`, whose replies arrive after `delay`.
async fn open_slowly(lab: &Lab, server: SocketAddr, delay: Duration) -> Result<Vec<HttpSession>> {
    stall_link(lab, true).await?;
    let open = |_| tokio::spawn(open_session(lab.clone(), None, server));
    let clients: Vec<_> = (0..BURST_SIZE).map(open).collect();
    sleep(delay).await;
    stall_link(lab, false).await?;

    let mut sessions = Vec::new();
    for client in clients {
        sessions.push(client.await?.with_context(|| format!("{server}, after {delay:?}"))?);
    }
    Ok(sessions)
}

/// Neighbour discovery must not wait in the stalled link.
async fn add_permanent_neighbors(lab: &Lab) -> Result<()> {
    let script = "mac=$(ip -n outside -br link show eth0 | awk '{print $3}')
        for ip in 172.31.0.2 fd00:172:31::2; do
          ip neighbour replace $ip lladdr $mac dev outside
          ip -n outside neighbour replace ${ip%2}1 lladdr $(ip -br link show outside | awk '{print $3}') dev eth0
        done";
    lab.exec("router", ["sh", "-ec", script]).await.map(drop)
}

/// w11 has replied to these connections too, and its Pod keeps them half-open for a minute.
#[test]
fn slow_client_can_reuse_its_ports() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (site, services) = start_site(&lab).await?;
        add_permanent_neighbors(&lab).await?;

        for server in services.cluster {
            site.wait_for_pods(server, &PODS).await?;
            let sessions = open_slowly(&lab, server, Duration::from_millis(3_500)).await?;
            ensure!(sessions.iter().any(|session| session.pod != "default/w11"));

            let mut clients = Vec::new();
            for session in sessions {
                let source = session.local_addr()?;
                drop(session);
                let open = open_session(lab.clone(), Some(source), server);
                clients.push((source, tokio::spawn(timeout(Duration::from_secs(15), open))));
            }

            let mut sessions = Vec::new();
            for (source, client) in clients {
                sessions.push(client.await?.with_context(|| format!("{source} is blocked"))??);
            }
            check_alive(&mut sessions, "the ports were reused")?;
        }
        Ok(())
    })
}

#[test]
fn slow_client_is_not_reset() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (site, services) = start_site(&lab).await?;
        add_permanent_neighbors(&lab).await?;

        // Clients repeat a SYN after 1 s, and again after 2 or 3 s.
        for (milliseconds, is_liberal) in [(1_500, 0), (3_500, 0), (3_500, 1)] {
            let sysctl = format!("sysctl -qw net.netfilter.nf_conntrack_tcp_be_liberal={is_liberal}");
            site.run_on_nodes(&sysctl).await?;
            for server in services.cluster {
                // w11 would serve a client itself that has repeated a SYN, or has accepted its reply first.
                let forget_client = "for set in fallbacks counted; do for family in ip ip6; do
                    nft flush set $family purelb-flows $set || true; done; done";
                site.run_on_nodes(forget_client).await?;
                site.wait_for_pods(server, &PODS).await?;

                let mut sessions = open_slowly(&lab, server, Duration::from_millis(milliseconds)).await?;
                ensure!(sessions.iter().any(|session| session.pod != "default/w11"));
                check_alive(&mut sessions, "the client was slow")?;
            }
        }
        check_dsr_stays_on(&site).await
    })
}

#[test]
fn doubled_packets_reset_no_connection() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (site, services) = start_site(&lab).await?;
        let outside = DsrFixture {
            lab: &lab,
            client_ns: "outside",
        };

        for (family, server) in ["ip", "ip6"].into_iter().zip(services.cluster) {
            let double = format!("{family} daddr {0} dup to {0};", server.ip());
            let script = filter_script(family, "forward priority 0", &double);
            lab.exec("router", ["sh", "-c", &script]).await?;

            for _ in 0..5 {
                lab.exec("w11", ["nft", &format!("flush set {family} purelb-flows fallbacks")])
                    .await?;
                site.wait_for_pods(server, &PODS).await?;
                check_alive(&mut outside.open_burst(server)?, "packets are doubled")?;
            }
        }
        ensure!(read_counter(&lab, "rescued").await? == 0, "a copy of a SYN is evidence");
        check_dsr_stays_on(&site).await
    })
}

#[test]
fn single_unreachable_client_leaves_forwarding_on() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (site, services) = start_site(&lab).await?;
        let outside = DsrFixture {
            lab: &lab,
            client_ns: "outside",
        };
        for node in ["m", "w12"] {
            let script = "ip route add blackhole 172.31.0.2; ip route add blackhole fd00:172:31::2";
            lab.exec(node, ["sh", "-ec", script]).await?;
        }

        for server in services.cluster {
            site.wait_for_pods(server, &PODS).await?;
            for _ in 0..3 {
                check_alive(&mut outside.open_burst(server)?, "peers cannot answer the client")?;
            }
        }
        check_dsr_stays_on(&site).await?;
        site.wait_for_pods(services.cluster[0], &PODS).await.map(drop)
    })
}

/// Adds the host `vm` behind a bridge of w11.
async fn add_host_behind_bridge(lab: &Lab) -> Result<()> {
    let ipv6 = Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0x188, 0x201);
    lab.add_host("vm", Ipv4Addr::new(10, 31, 188, 201), ipv6).await?;
    lab.exec(ROOT, "ip link set dev vm netns w11".split(' ')).await?;

    move_ips_to_bridge(lab, "w11").await?;
    lab.exec("w11", "ip link set dev vm master br0 up".split(' '))
        .await
        .map(drop)
}

/// In mode iptables, kube-proxy drops bridged packets that connection tracking finds invalid.
#[test]
fn client_behind_bridge_of_owner_reaches_all_pods() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::Iptables), async |lab| {
        add_host_behind_bridge(&lab).await?;
        let (site, services) = start_site(&lab).await?;
        let vm = DsrFixture {
            lab: &lab,
            client_ns: "vm",
        };

        for server in services.cluster {
            site.wait_for_pods(server, &PODS).await?;
            check_alive(&mut vm.open_burst(server)?, "the client is behind the bridge")?;
            check_alive(&mut vm.wait_for_pods(server, &PODS).await?, "the same, with all Pods")?;
        }
        check_alive(&mut vm.open_burst(services.local)?, "the only Pod is on another node")?;

        site.apply_group(["10.31.200.", "fd00:10:31::200:"], Some(true)).await?;
        for server in services.cluster {
            let sockets = wait_until("UDP is forwarded", LONG_TIMEOUT, async || {
                let (before, sockets) = (read_counter(&lab, "sent").await?, vm.open_udp_sockets(server)?);
                answering_pods(&sockets)?;
                ensure!(read_counter(&lab, "sent").await? > before);
                Ok(sockets)
            })
            .await?;
            ensure!(answering_pods(&sockets)? == answering_pods(&sockets)?);
        }
        check_dsr_stays_on(&site).await
    })
}
