//! Each Pod gets its share of new connections: on many nodes, after a Pod has hung, and after a network fault.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::ProductProcesses;
use e2e::{Lab, LabOptions, ProxyMode, assert_stays, wait_until};
use futures::future::{try_join, try_join_all};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::networks::{LAN_PREFIXES, PODS, filter_script};
use super::site::DsrFixture;
use crate::fixtures::{
    Clients, KubectlQuery, Load, PausedPod, PodShares, SHORT_TIMEOUT, add_crowd, options_with_nodes,
    options_with_proxy, wait_for_ready_agent,
};

const PROXY: Clients = Clients::Single("outside");
/// All Pods have their share again this long after a Pod has recovered.
const POD_RECOVERY: Duration = Duration::from_secs(15);
/// The same after a short network fault.
const NETWORK_RECOVERY: Duration = Duration::from_secs(30);
/// A new agent has finished writing its table after this time.
const STARTUP_WRITES: Duration = Duration::from_secs(6);

/// A Pod on each node, named like the node, and Services whose VIPs are on w11.
pub(super) struct BalancedSite<'a> {
    pub(super) site: DsrFixture<'a>,
    pub(super) product: ProductProcesses,
    /// IPv4 with the policy Cluster.
    pub(super) cluster: SocketAddr,
    /// IPv6 with the policy Local.
    pub(super) local: SocketAddr,
}

impl<'a> BalancedSite<'a> {
    pub(super) async fn start(lab: &'a Lab) -> Result<Self> {
        lab.install().await?;
        let product = lab.start_product().await?;
        add_crowd(lab).await?;
        let site = DsrFixture {
            lab,
            client_ns: "client",
        };
        site.apply_group(LAN_PREFIXES, None).await?;
        try_join_all(lab.nodes().iter().map(|node| site.start_pod(&node.ns, "web", &node.ns))).await?;

        let cluster = site.create_service("cluster", "10.31.200.21", json!({})).await?;
        let policy = json!({"externalTrafficPolicy": "Local"});
        let local = site.create_service("local", "fd00:10:31::200:21", policy).await?;
        site.wait_for_state("On").await?;

        let mut pods: Vec<&str> = lab.nodes().iter().map(|node| node.ns.as_str()).collect();
        pods.sort_unstable();
        for server in [cluster, local] {
            site.wait_for_pods(server, &pods).await?;
        }
        Ok(Self {
            site,
            product,
            cluster,
            local,
        })
    }

    /// Both kinds of clients for both Services.
    fn loads(&self, per_second: u32) -> Vec<Load> {
        let with_clients = |server| [Clients::Crowd, PROXY].map(|clients| Load::new(clients, server, per_second));
        [self.cluster, self.local].map(with_clients).concat()
    }

    /// The tolerance is five standard deviations.
    async fn check_shares(&self) -> Result<()> {
        for load in self.loads(150) {
            let shares = load.run(self.site.lab, Duration::from_secs(2)).await?;
            shares.check_even(PODS.len(), 0.4).context(format!("{load:?}"))?;
        }
        Ok(())
    }
}

#[test]
fn ten_nodes_get_even_shares() -> Result<()> {
    Lab::run(options_with_nodes(10), async |lab| {
        let site = BalancedSite::start(&lab).await?;
        for server in [site.cluster, site.local] {
            let load = Load::new(Clients::Crowd, server, 600);
            load.run(&lab, Duration::from_secs(2)).await?;
            // A busy machine lowers the rate, and a smaller sample would exceed the tolerance by chance.
            let mut shares = PodShares::default();
            while shares.answered.values().sum::<u32>() < 12_000 {
                let sample = load.run(&lab, Duration::from_secs(5)).await?;
                ensure!(!sample.answered.is_empty(), "{server} does not respond");
                for (pod, count) in sample.answered {
                    *shares.answered.entry(pod).or_default() += count;
                }
            }

            println!("{server}: {:.2?}", shares.range(10));
            shares.check_even(10, 0.15)?;
        }
        Ok(())
    })
}

/// After a boot, kube-proxy writes its IPv4 and IPv6 rules independently, and the agent may run in between.
#[test]
fn late_ipv6_rules_of_kube_proxy_leave_shares_even() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::Iptables), async |lab| {
        let balanced = BalancedSite::start(&lab).await?;
        let site = &balanced.site;
        let server = site.create_service("late", "fd00:10:31::200:22", json!({})).await?;
        site.wait_for_pods(server, &PODS).await?;

        balanced.product.agents.get("w12").context("no agent")?.kill().await?;
        lab.kill_proxy("w12").await?;
        let remove_rules = "ip6tables-save -t nat >/run/lab/nat6; nft delete table ip6 nat";
        lab.exec("w12", ["sh", "-ec", remove_rules]).await?;
        lab.start_agent("w12").await?;
        wait_for_ready_agent(&lab, "w12").await?;
        sleep(STARTUP_WRITES).await;
        lab.exec("w12", ["ip6tables-restore", "/run/lab/nat6"]).await?;

        let load = Load::new(Clients::Crowd, server, 150);
        wait_until("the Pod of w12 has its share", SHORT_TIMEOUT, async || {
            let shares = load.run(&lab, Duration::from_secs(2)).await?;
            shares.check_even(PODS.len(), 0.25)
        })
        .await
    })
}

/// Hangs the Pod of w12 under load, and restarts the agents of its node and of the owner meanwhile.
fn check_hung_pod(proxy: ProxyMode, hang: Duration) -> Result<()> {
    Lab::run(options_with_proxy(proxy), async |lab| {
        let balanced = BalancedSite::start(&lab).await?;
        let site = &balanced.site;
        let spec = json!({"externalTrafficPolicy": "Local", "selector": {"name": "w12"}});
        let remote = site.create_service("remote", "10.31.200.22", spec).await?;
        site.wait_for_pods(remote, &["w12"]).await?;

        let mut loads = balanced.loads(20);
        loads.push(Load::new(Clients::Crowd, remote, 20));
        // These clients never repeat a SYN.
        loads.push(Load {
            patience: Duration::from_millis(400),
            ..Load::new(Clients::Single("client"), balanced.local, 40)
        });

        // kube-proxy gives this client the other nodes' Pods, which respond.
        loads.push(Load::new(Clients::Single("w12"), balanced.local, 5));

        let pod = PausedPod::new(&lab, "w12").await?;
        let traffic = try_join_all(loads.iter().map(|load| load.run(&lab, hang + POD_RECOVERY / 2)));
        let fault = async {
            for node in ["w12", "w11"] {
                check_undisturbed(&lab, remote, hang / 3).await?;
                balanced.product.agents.get(node).context("no agent")?.kill().await?;
                lab.start_agent(node).await?;
                wait_for_ready_agent(&lab, node).await?;
            }
            check_undisturbed(&lab, remote, hang / 3).await?;
            pod.resume(&lab).await?;
            check_undisturbed(&lab, remote, POD_RECOVERY).await
        };
        try_join(traffic, fault).await?;

        balanced.check_shares().await?;
        let impatient = Load::new(Clients::Single("client"), balanced.local, 150);
        let shares = impatient.run(&lab, Duration::from_secs(2)).await?;
        shares.check_even(PODS.len(), 0.4).context("the impatient client")
    })
}

/// Checks that w11 keeps forwarding, and keeps a VIP for which it has no Pod.
async fn check_undisturbed(lab: &Lab, remote: SocketAddr, duration: Duration) -> Result<()> {
    let reason = KubectlQuery::lbnode(lab, "w11", "{.status.forwarding.reason}")?;
    assert_stays("w11 blames no network", duration, async || {
        let reason = reason.read().await?;
        ensure!(reason != "ConnectionsFail", "{reason}");
        let has_vip = lab.addresses("w11", None)?.contains(&remote.ip());
        ensure!(has_vip, "{remote} has moved");
        Ok(())
    })
    .await
}

#[test]
fn paused_pod_leaves_forwarding_on() -> Result<()> {
    check_hung_pod(ProxyMode::Nftables, Duration::from_secs(18))
}

#[test]
fn hung_pod_leaves_forwarding_on_with_iptables() -> Result<()> {
    check_hung_pod(ProxyMode::Iptables, Duration::from_mins(1))
}

/// The router drops the replies of w11's peers while these clients connect.
fn check_short_fault(clients: Clients, fault: Duration) -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let balanced = BalancedSite::start(&lab).await?;
        let load = Load::new(clients, balanced.local, 50);
        let traffic = load.run(&lab, fault + NETWORK_RECOVERY);

        let fault = async {
            let macs = [lab.node("m")?.mac(), lab.node("w12")?.mac()].join(", ");
            let rule = format!("ether saddr {{ {macs} }} tcp sport 80 drop;");
            let script = filter_script("inet", "forward priority 0", &rule);
            lab.exec("router", ["sh", "-c", &script]).await?;
            sleep(fault).await;
            lab.exec("router", ["nft", "delete table inet test"]).await?;
            let repaired = Instant::now();

            let counted = lab.exec("w11", ["nft", "list set ip6 purelb-flows counted"]).await?;
            ensure!(counted.contains("expires"), "the fault had no effect");
            sleep_until(repaired + NETWORK_RECOVERY).await;
            Ok(())
        };
        let (during, ()) = try_join(traffic, fault).await?;
        ensure!(during.failed == 0, "{during:?}");
        balanced.check_shares().await
    })
}

#[test]
fn short_fault_pauses_forwarding_briefly() -> Result<()> {
    check_short_fault(Clients::Crowd, Duration::from_secs(4))
}

#[test]
fn short_fault_costs_a_proxy_a_short_fallback() -> Result<()> {
    check_short_fault(PROXY, Duration::from_secs(6))
}
