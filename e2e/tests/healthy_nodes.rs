//! Healthy nodes with unusual set-ups. In each row of [`set_ups`], every address must stay on its owner alone and
//! respond to every request, and no LBNode may report a problem.
//!
//! The rows of a cluster run one after the other. Each has new agents, because an agent remembers what it has seen.

use std::cell::Cell;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{
    GroupManifest, Lab, NODES, Process, ProxyMode, ROOT, ServiceManifest, assert_stays, join_manifests,
    retry_interrupted, wait_until,
};
use futures::future::try_join_all;
use serde_json::json;

use crate::dsr::site::tcp_and_udp_ports;
use crate::fixtures::host_scripts::{FORWARD_ONLY_DNAT, INPUT_ONLY_DOCUMENTED, STRICT_SOURCE_CHECKS, run_on};
use crate::fixtures::{
    LONG_TIMEOUT, WAIT_TIMEOUT, apply_with_retries, get_field, get_ok, http_url, options_with_proxy,
};

/// The table. [`reset`] must undo what a row changes.
#[rustfmt::skip]
fn set_ups() -> Vec<SetUp> {
    use Cluster::{Firewalls, Iptables, Links, Routes};
    vec![
        Firewalls.row("forwarding only by `ct status dnat`").on(WORKERS, FORWARD_ONLY_DNAT),
        Firewalls.row("forwarding only by input interface").on(WORKERS, "firewall forward 'iifname eth0 accept'"),
        Firewalls.row("forwarding only by port, with rejections")
            .on(&NODES, "firewall forward 'th dport 80 accept; reject with icmpx admin-prohibited'"),
        Firewalls.row("input only on the documented ports").on(&NODES, INPUT_ONLY_DOCUMENTED),

        Iptables.row("Docker's policy DROP, with the rules of kube-proxy and Flannel")
            .on(WORKERS, "drop_except_pods iptables 10.244.0.0/16; drop_except_pods ip6tables fd00:10:244::/48"),
        Iptables.row("strict checks of sources").on(&NODES, STRICT_SOURCE_CHECKS),
        Iptables.row("a routing table for the subnet's sources")
            .on(WORKERS, "ip route add 10.31.0.0/16 dev eth0 table 100; ip route add default via $ROUTER table 100")
            .on(WORKERS, "ip route add throw 10.244.0.0/16 table 100; ip rule add from 10.31.0.0/16 table 100"),
        Iptables.row("most Nodes without agents").without_agent("m")
            .on(SWITCH, "for number in 101 102 103; do add_node $number; done"),

        Links.row("MTU 1,400 with filtered fragments").on(SWITCH, "set_mtu 1400 $LAN")
            .on(&NODES, "filter netdev 'ingress device eth0' 'ip frag-off & 0x1fff > 0 drop; exthdr frag exists drop'"),
        Links.row("MTU 9,000").on(SWITCH, "set_mtu 9000 $LAN"),
        Links.row("MTU 9,000 on one node").on(SWITCH, "set_mtu 9000 w11"),
        Links.row("a switch that drops ARP from 0.0.0.0")
            .on(SWITCH, "filter bridge forward 'arp saddr ip 0.0.0.0 drop'"),

        Routes.row("two cards in one subnet")
            .on(SWITCH, "for n in 11 12; do add_card w$n 10.31.189.$n/16 metric 600; done")
            .on(WORKERS, "ip route add default via $ROUTER dev eth1 metric 600"),
        Routes.row("peers reached by a second card").on(SWITCH, "add_card w12 10.31.188.13/28"),
        Routes.row("the default route in another table")
            .on(WORKERS, "ip route add default via $ROUTER table 100; ip rule add pref 32800 table 100")
            .on(WORKERS, "ip route del default"),
    ]
}

const REMOVE_TABLES: &str = "nft list tables | sed -En 's/.* (site|purelb-.*)$/delete &/p' | nft -f -";
const RESET_NODE: &str = "
ip address flush to 10.31.200.0/23; ip address flush to fd00:10:31::c8:0/111
ip link del eth1 || true
ip route replace default via $ROUTER; ip route flush table 100 || true; while ip rule del table 100; do :; done
sysctl -qw net.ipv4.conf.all.rp_filter=0
for tool in iptables ip6tables; do
    $tool -S FORWARD | sed -n '/^-P.*DROP/s/DROP/ACCEPT/p; /244.*ACCEPT/s/^-A/-D/p' | xargs -rL1 $tool
done";
const RESET_SWITCH: &str = "
set_mtu 1500 $LAN
ip neighbour flush all; for host in $LAN; do ip -n $host neighbour flush all; done
kubectl delete lbnodes -n purelb --all; kubectl delete nodes -l site";

const WORKERS: &[&str] = &["w11", "w12"];
/// Its scripts can call kubectl.
const SWITCH: &[&str] = &[ROOT];
/// The addresses with their owners. The last one has the policy `Local`.
const VIPS: [(&str, &str); 5] = [
    ("10.31.200.1", "w11"),
    ("fd00:10:31::c8:1", "w11"),
    ("10.31.201.1", "w12"),
    ("fd00:10:31::c9:1", "w12"),
    ("10.31.200.2", "w11"),
];

/// Addresses can move while agents start.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// Longer than any check needs to demote a node.
const QUIET_TIME: Duration = Duration::from_secs(6);
/// For each client and address. They end over ten seconds after the start, when heartbeats without a reply are
/// reported.
const REQUEST_COUNT: usize = 20;
const REQUEST_INTERVAL: Duration = Duration::from_millis(150);
/// On a busy machine, a standby may have an address for a moment.
const MAX_FALSE_ALARM: Duration = Duration::from_secs(3);
/// Longer than a standby waits for a node without an agent whose kernel seems silent.
const AGENT_ABSENCE: Duration = Duration::from_secs(2);
const UDP_TIMEOUT: Duration = Duration::from_secs(5);

#[test]
fn firewalls_disturb_nothing() -> Result<()> {
    Cluster::Firewalls.check_rows()
}

#[test]
fn set_ups_with_iptables_disturb_nothing() -> Result<()> {
    Cluster::Iptables.check_rows()
}

#[test]
fn links_disturb_nothing() -> Result<()> {
    Cluster::Links.check_rows()
}

#[test]
fn routes_disturb_nothing() -> Result<()> {
    Cluster::Routes.check_rows()
}

/// A lab that several rows share.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cluster {
    Firewalls,
    /// kube-proxy runs in iptables mode.
    Iptables,
    Links,
    Routes,
}

struct SetUp {
    cluster: Cluster,
    name: &'static str,
    /// Scripts, and the hosts that run them.
    scripts: Vec<(&'static [&'static str], &'static str)>,
    agent_nodes: Vec<&'static str>,
}

impl Cluster {
    fn row(self, name: &'static str) -> SetUp {
        SetUp {
            cluster: self,
            name,
            scripts: Vec::new(),
            agent_nodes: NODES.to_vec(),
        }
    }

    /// Continues after a failed row, and names all that failed.
    fn check_rows(self) -> Result<()> {
        let proxy = match self {
            Self::Iptables => ProxyMode::Iptables,
            Self::Firewalls | Self::Links | Self::Routes => ProxyMode::Nftables,
        };
        Lab::run(options_with_proxy(proxy), async |lab| {
            create_services(&lab).await?;

            let mut failures = Vec::new();
            for set_up in set_ups().iter().filter(|set_up| set_up.cluster == self) {
                if let Err(error) = set_up.check(&lab).await {
                    failures.push(format!("row {:?}: {error:#}", set_up.name));
                }
                reset(&lab).await.with_context(|| format!("after {:?}", set_up.name))?;
            }
            ensure!(failures.is_empty(), "{}", failures.join("\n"));
            Ok(())
        })
    }
}

impl SetUp {
    fn on(mut self, hosts: &'static [&'static str], script: &'static str) -> Self {
        self.scripts.push((hosts, script));
        self
    }

    fn without_agent(mut self, node: &str) -> Self {
        self.agent_nodes.retain(|other| *other != node);
        self
    }

    async fn check(&self, lab: &Lab) -> Result<()> {
        for (hosts, script) in &self.scripts {
            run_on(lab, hosts, script).await?;
        }

        let agents = try_join_all(self.agent_nodes.iter().map(|node| lab.start_agent(node))).await?;
        let result = self.observe(lab, &agents).await;
        try_join_all(agents.iter().map(Process::kill)).await?;
        result
    }

    async fn observe(&self, lab: &Lab, agents: &[Process]) -> Result<()> {
        let settle = || assert_stays("it is so", SETTLE_TIME, || check_started(lab, agents.len()));
        wait_until("each address is on its owner", WAIT_TIMEOUT, settle).await?;

        // The quiet time comes first: after a connection has passed, an agent trusts the firewall.
        while_undisturbed(lab, stay_quiet(lab)).await.context("quiet time")?;
        while_undisturbed(lab, send_traffic(lab)).await.context("traffic")?;

        // The other nodes now depend on the replies from the owner's kernel. They would take over if its agent exited.
        let owner_agent = self.agent_nodes.iter().zip(agents).find(|(node, _)| **node == "w11");
        owner_agent.context("w11 has no agent")?.1.signal(e2e::Signal::SIGSTOP);
        tokio::time::sleep(AGENT_ABSENCE).await;
        wait_until(
            "w11 keeps its addresses while its agent is paused",
            MAX_FALSE_ALARM,
            || check_sole_owners(lab),
        )
        .await
    }
}

/// Removes what rows and agents leave behind.
async fn reset(lab: &Lab) -> Result<()> {
    run_on(lab, &NODES, &format!("{REMOVE_TABLES}{RESET_NODE}")).await?;
    run_on(lab, SWITCH, &format!("{REMOVE_TABLES}{RESET_SWITCH}")).await
}

/// Starts the allocator and a Pod on each node, and waits until each kube-proxy serves [`VIPS`].
async fn create_services(lab: &Lab) -> Result<()> {
    lab.install().await?;
    lab.start_allocator().await?;
    for node in lab.nodes() {
        let metadata = json!({"name": node.ns, "labels": {"app": "web"}});
        let spec = json!({"nodeName": node.name, "containers": [{"name": "web", "image": "web"}]});
        lab.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
            .await?;
    }
    lab.wait_for_ready_pods("default", "app=web", NODES.len()).await?;

    let service = |name, group| ServiceManifest::web(name).group(group).ports(tcp_and_udp_ports());
    let objects = join_manifests(&[
        &group_preferring(lab, "w11", "10.31.200.0/24", "fd00:10:31::c8:0/112")?,
        &group_preferring(lab, "w12", "10.31.201.0/24", "fd00:10:31::c9:0/112")?,
        &service("first", "w11")
            .dual_stack()
            .addresses("10.31.200.1,fd00:10:31::c8:1"),
        &service("second", "w12")
            .dual_stack()
            .addresses("10.31.201.1,fd00:10:31::c9:1"),
        &service("local", "w11").policy_local().addresses("10.31.200.2"),
    ]);
    apply_with_retries(lab, &objects, LONG_TIMEOUT).await?;
    let has_all_vips = |rules: &str| VIPS.iter().all(|(vip, _)| rules.contains(vip));
    lab.wait_for_proxy_rules("has all addresses", has_all_vips).await?;

    run_on(lab, &["client"], "ip route add 10.244.11.0/24 via 10.31.188.11").await
}

fn group_preferring(lab: &Lab, node: &str, ipv4_pool: &str, ipv6_pool: &str) -> Result<GroupManifest> {
    let labels = json!({"matchLabels": {"kubernetes.io/hostname": lab.node(node)?.name}});
    let group = GroupManifest::local(node, ipv4_pool, "10.31.0.0/16").pool(ipv6_pool, "fd00:10:31::/64");
    Ok(group.field("preferredNodes", json!([{"weight": 1, "preference": labels}])))
}

async fn check_started(lab: &Lab, agent_count: usize) -> Result<()> {
    check_no_problem(lab).await?;
    let members = get_field(lab, NAMESPACE, "lbnodes", "{.items[*].status.members}").await?;
    let expected = vec![agent_count.to_string(); agent_count].join(" ");
    ensure!(members == expected, "the agents count {members:?} members");
    check_sole_owners(lab).await
}

async fn check_sole_owners(lab: &Lab) -> Result<()> {
    for (vip, owner) in VIPS {
        lab.check_holders(vip, None, &[owner]).await?;
    }
    Ok(())
}

async fn check_no_problem(lab: &Lab) -> Result<()> {
    let path = "{.items[*].status.problem}{.items[*].status.demotedSubnets}{.items[*].status.conflicts}";
    let problems = get_field(lab, NAMESPACE, "lbnodes", path).await?;
    ensure!(problems.is_empty(), "LBNodes report: {problems}");
    Ok(())
}

/// Runs a step. Fails if an address leaves its owner, if a second node keeps it, or if a node reports a problem.
async fn while_undisturbed(lab: &Lab, step: impl Future<Output = Result<()>>) -> Result<()> {
    let sole_at = Cell::new(Instant::now());
    let watch = assert_stays("undisturbed", Duration::MAX, async || {
        check_no_problem(lab).await?;
        for (vip, owner) in VIPS {
            ensure!(
                lab.addresses(owner, None)?.contains(&vip.parse()?),
                "{vip} has left {owner}"
            );
        }

        match check_sole_owners(lab).await {
            Ok(()) => sole_at.set(Instant::now()),
            Err(error) => ensure!(sole_at.get().elapsed() < MAX_FALSE_ALARM, error),
        }
        Ok(())
    });

    tokio::select! {
        result = step => result,
        result = watch => result,
    }
}

/// Sends only one stray connection to a Pod of w11, which most firewalls drop.
async fn stay_quiet(lab: &Lab) -> Result<()> {
    lab.try_exec("client", ["curl", "--max-time", "0.2", "http://10.244.11.2:81/"])
        .await?;
    tokio::time::sleep(QUIET_TIME).await;
    Ok(())
}

/// Sends requests to all addresses, from the link and from behind the router.
async fn send_traffic(lab: &Lab) -> Result<()> {
    let clients = VIPS
        .iter()
        .flat_map(|(vip, _)| [("client", *vip), ("outside", *vip)])
        .map(async |(client, vip)| {
            let result = send_requests(lab, client, vip).await;
            result.with_context(|| format!("from {client} to {vip}"))
        });
    try_join_all(clients).await.map(drop)
}

async fn send_requests(lab: &Lab, client: &str, vip: &str) -> Result<()> {
    let url = http_url(vip);
    get_ok(lab, client, &format!("{url}megabytes/1")).await?;
    check_udp_echo(lab, client, vip.parse()?).await?;

    for _ in 0..REQUEST_COUNT {
        get_ok(lab, client, &url).await?;
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
    Ok(())
}

async fn check_udp_echo(lab: &Lab, client: &str, vip: IpAddr) -> Result<()> {
    let local = if vip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = lab.in_netns(client, || UdpSocket::bind(local))??;
    socket.set_read_timeout(Some(UDP_TIMEOUT))?;
    socket.connect((vip, 80))?;
    socket.send(b"echo")?;

    let receive = move || retry_interrupted(|| socket.recv(&mut [0; 512]));
    tokio::task::spawn_blocking(receive).await?.context("UDP").map(drop)
}
