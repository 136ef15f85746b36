//! On hosts and networks where forwarding cannot work, the default serves every connection as plain layer 2 does, and
//! names the cause.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, ROOT, wait_until};
use serde_json::json;

use super::site::{DsrFixture, answering_pods, check_alive, tcp_and_udp_ports};
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT};

pub(super) const LAN_PREFIXES: [&str; 2] = ["10.31.200.", "fd00:10:31::200:"];
pub(super) const PODS: [&str; 3] = ["m", "w11", "w12"];

pub(super) struct ServicesByPolicy {
    /// The policy Cluster, TCP and UDP, by IPv4 and IPv6.
    pub(super) cluster: [SocketAddr; 2],
    /// The policy Local, with its only Pod on w12.
    pub(super) local: SocketAddr,
}

impl ServicesByPolicy {
    /// Starts the product with a Pod on each node, and waits until it forwards.
    pub(super) async fn start(site: &DsrFixture<'_>, prefixes @ [v4, v6]: [&str; 2]) -> Result<Self> {
        site.apply_group(prefixes, None).await?;
        for node in PODS {
            site.start_pod(node, "web", node).await?;
        }

        let (ports, on_w12) = (json!({"ports": tcp_and_udp_ports()}), json!({"name": "w12"}));
        let local = json!({"externalTrafficPolicy": "Local", "selector": on_w12});
        let services = Self {
            cluster: [
                site.create_service("four", &format!("{v4}21"), ports.clone()).await?,
                site.create_service("six", &format!("{v6}21"), ports).await?,
            ],
            local: site.create_service("local", &format!("{v4}22"), local).await?,
        };

        site.wait_for_state("On").await?;
        for server in services.cluster {
            site.wait_for_pods(server, &PODS).await?;
        }
        site.wait_for_pods(services.local, &["w12"]).await?;
        Ok(services)
    }

    /// Every connection and datagram gets a reply.
    pub(super) fn check_served(&self, site: &DsrFixture<'_>) -> Result<()> {
        for server in self.cluster {
            site.open_burst(server)?;
            answering_pods(&site.open_udp_sockets(server)?)?;
        }
        site.open_burst(self.local).map(drop)
    }

    /// w11 reports the reason, the address with the policy Local is with its Pod, and nothing is lost.
    async fn check_fallback(&self, site: &DsrFixture<'_>, reason: &str) -> Result<()> {
        site.wait_for_state(reason).await?;
        site.lab
            .wait_for_holders(&self.local.ip().to_string(), None, &["w12"], LONG_TIMEOUT)
            .await?;
        self.check_served(site).context(reason.to_owned())
    }
}

pub(super) async fn start_site(lab: &Lab) -> Result<(DsrFixture<'_>, ServicesByPolicy)> {
    lab.install().await?;
    lab.start_product().await?;
    let site = DsrFixture {
        lab,
        client_ns: "client",
    };
    let services = ServicesByPolicy::start(&site, LAN_PREFIXES).await?;
    Ok((site, services))
}

/// A script that replaces the table `test` of a family by one with a filter.
pub(super) fn filter_script(family: &str, hook: &str, rules: &str) -> String {
    let table = format!("table {family} test");
    format!("nft '{table}; delete {table}; {table} {{ chain test {{ type filter hook {hook}; {rules} }}; }}'")
}

async fn filter_on_switch(lab: &Lab, rules: &str) -> Result<String> {
    lab.exec(
        ROOT,
        ["sh", "-c", &filter_script("bridge", "forward priority 0", rules)],
    )
    .await
}

#[test]
fn filter_between_nodes_causes_fallback() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (site, services) = start_site(&lab).await?;

        // An eBPF proxy drops the packets of a Service without a local Pod before netfilter sees them.
        let ebpf = format!("ip daddr {} drop;", services.local.ip());
        lab.exec(
            "w11",
            [
                "sh",
                "-c",
                &filter_script("netdev", "ingress device eth0 priority 0", &ebpf),
            ],
        )
        .await?;
        services.check_fallback(&site, "PacketsDropped").await?;
        lab.exec("w11", ["nft", "delete table netdev test"]).await?;
        site.wait_for_state("On").await?;

        // The hold-down keeps the pinned VIP with its Pod. Both the election and the event say why.
        let explanation = lab.run_plugin(["explain", "local", "-owide"]).await?.stdout;
        for reason in ["required because DSR failed recently", "elected: DSR failed recently"] {
            ensure!(explanation.contains(reason), "{explanation}");
        }

        // Forwarded connections continue when the node stops forwarding new ones.
        let mut sessions = site.wait_for_pods(services.cluster[0], &PODS).await?;
        filter_on_switch(
            &lab,
            r#"iifname { "m", "w11", "w12" } ip protocol tcp tcp dport 80 ip dscp set af21;"#,
        )
        .await?;
        services.check_fallback(&site, "DscpRewritten").await?;
        check_alive(&mut sessions, "the switch rewrites the DSCP")?;

        let cluster_sources = "{ 10.31.188.1, 10.31.188.11, 10.31.188.12, 10.31.200.0/24, 10.244.0.0/16 }";
        filter_on_switch(
            &lab,
            &format!(r#"iifname {{ "m", "w11", "w12" }} ip saddr != {cluster_sources} drop;"#),
        )
        .await?;
        services.check_fallback(&site, "PacketsDropped").await?;
        check_fallback_explained(&lab).await?;
        filter_on_switch(&lab, "").await?;
        site.wait_for_state("On").await?;

        // The CIS benchmarks let a host send only packets that it tracks.
        let by_state =
            "policy drop; oif lo accept; meta l4proto icmpv6 accept; ct state new,related,established accept;";
        site.run_on_nodes(&filter_script("inet", "output priority 0", by_state))
            .await?;
        services.check_fallback(&site, "PacketsDropped").await?;
        site.run_on_nodes("nft delete table inet test").await?;
        site.wait_for_state("On").await?;

        move_behind_hypervisor(&lab, "w11").await?;
        services.check_fallback(&site, "StatefulFirewall").await
    })
}

/// The metric, the plugin and an event say that forwarding is off, and what to change.
async fn check_fallback_explained(lab: &Lab) -> Result<()> {
    let metrics = lab.agent_metrics("w11").await?;
    ensure!(metrics.contains("\npurelb_lbnodeagent_forwarding 0\n"));

    for verb in [&["status"][..], &["check"], &["explain", "four"]] {
        let text = lab.run_plugin(verb).await?.stdout;
        ensure!(text.contains("accept any source address"), "{verb:?}: {text}");
    }
    let events = KubectlQuery::new(lab, "get events -n purelb --field-selector=reason=ForwardingOff");
    events.wait_for_text("accept any source address", LONG_TIMEOUT).await
}

/// Puts a bridge with Proxmox's firewall between a node and the switch.
async fn move_behind_hypervisor(lab: &Lab, node: &str) -> Result<()> {
    let script = format!(
        "ip netns add hypervisor
        ip link add uplink type veth peer name up0 netns hypervisor
        ip link set uplink master lan up
        ip -n hypervisor link add vmbr0 up type bridge mcast_snooping 0
        ip -n hypervisor link set up0 master vmbr0 up
        for family in iptables ip6tables; do
          ip netns exec hypervisor sysctl -qw net.bridge.bridge-nf-call-$family=1
          ip netns exec hypervisor $family -A FORWARD -m conntrack --ctstate INVALID -j DROP
        done
        ip link set dev {node} netns hypervisor
        ip -n hypervisor link set dev {node} master vmbr0 up"
    );
    lab.exec(ROOT, ["sh", "-ec", &script]).await?;
    lab.wait_for_holders("10.31.200.21", None, &[node], LONG_TIMEOUT).await
}

/// Lets the connections of `outside` come from 100 addresses in turn.
async fn use_many_addresses(lab: &Lab) -> Result<()> {
    let addresses: Vec<_> = (0..100)
        .map(|index| format!("{index} : 172.31.0.{}", 128 + index))
        .collect();
    let script = format!(
        "ip route add local 172.31.0.128/25 dev lo
        ip -n router route replace 172.31.0.128/25 via 172.31.0.2
        nft 'table ip clients {{ chain out {{ type nat hook postrouting priority srcnat;
          tcp dport 80 snat to numgen inc mod 100 map {{ {} }}; }}; }}'",
        addresses.join(", ")
    );
    lab.exec("outside", ["sh", "-ec", &script]).await.map(drop)
}

#[test]
fn survives_host_firewall_and_stops_on_failures() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (mut site, services) = start_site(&lab).await?;
        let mut sessions = site.wait_for_pods(services.cluster[0], &PODS).await?;

        let against_floods = "ct state invalid drop; ct state new tcp flags ! syn drop;";
        site.run_on_nodes(&filter_script("inet", "prerouting priority mangle - 1", against_floods))
            .await?;
        services
            .check_served(&site)
            .context("invalid packets are dropped early")?;
        check_alive(&mut sessions, "invalid packets are dropped early")?;
        site.run_on_nodes("nft delete table inet test").await?;

        site.run_on_nodes("nft delete table ip purelb-flows; nft flush table ip6 purelb-flows")
            .await?;
        wait_until("the tables are back", LONG_TIMEOUT, async || {
            site.run_on_nodes(
                "for family in ip ip6; do nft list chain $family purelb-flows prerouting | grep -q services; done",
            )
            .await
        })
        .await?;
        check_alive(&mut sessions, "the tables were lost")?;
        services.check_served(&site).context("the tables were lost")?;
        site.wait_for_state("On").await?;

        // w12 cannot reply to the clients outside, which no probe shows. They repeat their SYNs.
        site.client_ns = "outside";
        lab.exec("w12", ["ip", "route", "add", "blackhole", "172.31.0.0/24"])
            .await?;
        use_many_addresses(&lab).await?;
        wait_until("w11 has seen enough", LONG_TIMEOUT, async || {
            site.open_burst(services.cluster[0])?;
            let metrics = lab.agent_metrics("w11").await?;
            ensure!(metrics.contains("\npurelb_lbnodeagent_forwarding 0\n"));
            Ok(())
        })
        .await?;
        site.wait_for_state("ConnectionsFail").await?;
        site.open_burst(services.cluster[0])?;
        answering_pods(&site.open_udp_sockets(services.cluster[0])?)?;
        check_alive(&mut sessions, "forwarding has ended")
    })
}

#[test]
fn second_nic_forwards_to_nodes_that_have_it() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let wiring_script = "ip link add dmz up type bridge mcast_snooping 0; ip netns add guest
            for host in m:1 w11:11 w12:12 guest:200; do
              ns=${host%:*}; ip link add ${ns}d type veth peer name eth1 netns $ns; ip link set ${ns}d master dmz up
              ip -n $ns link set eth1 up
              ip -n $ns address add 192.168.56.${host#*:}/24 dev eth1
              ip -n $ns address add fd00:56::${host#*:}/64 dev eth1 nodad
            done";
        lab.exec(ROOT, ["sh", "-ec", wiring_script]).await?;
        lab.install().await?;
        lab.apply(
            "{apiVersion: purelb.io/v2, kind: LBNodeAgent, metadata: {name: default, namespace: purelb}, \
            spec: {local: {interfaces: [eth1]}}}",
        )
        .await?;
        lab.start_product().await?;

        let site = DsrFixture {
            lab: &lab,
            client_ns: "guest",
        };
        site.run_on_nodes("sysctl -qw net.ipv4.conf.all.rp_filter=1").await?;
        site.run_on_nodes(&filter_script(
            "inet",
            "forward priority 0",
            r#"iifname "eth0" ip6 saddr fd00:56::/64 drop;"#,
        ))
        .await?;
        let services = ServicesByPolicy::start(&site, ["192.168.56.", "fd00:56::"]).await?;
        services.check_served(&site)?;
        let rescued_counter = lab
            .exec("w11", ["nft", "list", "counter", "ip", "purelb-flows", "rescued"])
            .await?;
        ensure!(rescued_counter.contains("packets 0 "), "{rescued_counter}");

        // kube-proxy reaches the Pod of a node without the card.
        lab.exec(ROOT, ["ip", "link", "delete", "w12d"]).await?;
        for server in services.cluster {
            site.wait_for_pods(server, &PODS).await?;
            answering_pods(&site.open_udp_sockets(server)?)?;
        }
        site.wait_for_state("On").await
    })
}
