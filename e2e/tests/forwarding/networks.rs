//! On hosts and networks where forwarding cannot work, the default serves every connection as plain layer 2 does, and names the cause.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, Options, ROOT, wait_until};
use serde_json::json;

use super::SOON;
use super::site::{Site, both_protocols, go_on, pods_of};

const LAN: [&str; 2] = ["10.31.200.", "fd00:10:31::200:"];
const PODS: [&str; 3] = ["m", "w11", "w12"];

/// Services of all kinds.
struct Services {
    /// The policy Cluster, TCP and UDP, by IPv4 and IPv6.
    cluster: [SocketAddr; 2],
    /// The policy Local, with its only Pod on w12.
    local: SocketAddr,
}

impl Services {
    /// Starts the product with a Pod on each node, and waits until it forwards.
    async fn start(site: &Site<'_>, prefixes @ [v4, v6]: [&str; 2]) -> Result<Self> {
        site.group(prefixes, None).await?;
        for node in PODS {
            site.pod(node, "web", node).await?;
        }

        let (ports, on_w12) = (json!({"ports": both_protocols()}), json!({"name": "w12"}));
        let local = json!({"externalTrafficPolicy": "Local", "selector": on_w12});
        let services = Self {
            cluster: [
                site.service("four", &format!("{v4}21"), ports.clone()).await?,
                site.service("six", &format!("{v6}21"), ports).await?,
            ],
            local: site.service("local", &format!("{v4}22"), local).await?,
        };

        site.reports("On").await?;
        for server in services.cluster {
            site.reaches(server, &PODS).await?;
        }
        site.reaches(services.local, &["w12"]).await?;
        Ok(services)
    }

    /// Every connection and datagram is answered.
    fn are_served(&self, site: &Site<'_>) -> Result<()> {
        for server in self.cluster {
            site.burst(server)?;
            pods_of(&site.sockets(server)?)?;
        }
        site.burst(self.local).map(drop)
    }

    /// w11 reports the reason, the address with the policy Local is with its Pod, and nothing is lost.
    async fn fall_back(&self, site: &Site<'_>, reason: &str) -> Result<()> {
        site.reports(reason).await?;
        site.lab
            .held_by(&self.local.ip().to_string(), None, &["w12"], SOON)
            .await?;
        self.are_served(site).context(reason.to_owned())
    }
}

async fn start(lab: &Lab) -> Result<(Site<'_>, Services)> {
    lab.install().await?;
    lab.start_product().await?;
    let site = Site { lab, clients: "client" };
    let services = Services::start(&site, LAN).await?;
    Ok((site, services))
}

/// A script that replaces the table `test` of a family by one with a filter.
fn filter(family: &str, hook: &str, rules: &str) -> String {
    let table = format!("table {family} test");
    format!("nft '{table}; delete {table}; {table} {{ chain test {{ type filter hook {hook}; {rules} }}; }}'")
}

#[test]
fn probes_find_filters_between_nodes_and_the_default_falls_back() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        let (site, services) = start(&lab).await?;
        let switch = async |rules: &str| {
            lab.exec(ROOT, ["sh", "-c", &filter("bridge", "forward priority 0", rules)])
                .await
        };

        // An eBPF proxy drops the packets of a Service without a local Pod before netfilter sees them.
        let ebpf = format!("ip daddr {} drop;", services.local.ip());
        lab.exec(
            "w11",
            ["sh", "-c", &filter("netdev", "ingress device eth0 priority 0", &ebpf)],
        )
        .await?;
        services.fall_back(&site, "PacketsDropped").await?;
        lab.exec("w11", ["nft", "delete table netdev test"]).await?;
        site.reports("On").await?;

        // Connections that were forwarded go on when the node stops to forward new ones.
        let mut open = site.reaches(services.cluster[0], &PODS).await?;
        switch(r#"iifname { "m", "w11", "w12" } ip protocol tcp tcp dport 80 ip dscp set af21;"#).await?;
        services.fall_back(&site, "DscpRewritten").await?;
        go_on(&mut open, "the switch rewrites the DSCP")?;

        let own = "{ 10.31.188.1, 10.31.188.11, 10.31.188.12, 10.31.200.0/24, 10.244.0.0/16 }";
        switch(&format!(r#"iifname {{ "m", "w11", "w12" }} ip saddr != {own} drop;"#)).await?;
        services.fall_back(&site, "PacketsDropped").await?;
        is_explained(&lab).await?;
        switch("").await?;
        site.reports("On").await?;

        // The CIS benchmarks let a host send only packets that it tracks.
        let by_state =
            "policy drop; oif lo accept; meta l4proto icmpv6 accept; ct state new,related,established accept;";
        site.on_nodes(&filter("inet", "output priority 0", by_state)).await?;
        services.fall_back(&site, "PacketsDropped").await?;
        site.on_nodes("nft delete table inet test").await?;
        site.reports("On").await?;

        behind_hypervisor(&lab, "w11").await?;
        services.fall_back(&site, "StatefulFirewall").await
    })
}

/// The metric, the plugin and an event say that forwarding is off, and what to change.
async fn is_explained(lab: &Lab) -> Result<()> {
    let metrics = lab.get("client", "http://10.31.188.11:7472/metrics").await?;
    ensure!(metrics.body.contains("\npurelb_lbnodeagent_forwarding 0\n"));

    for verb in [&["status"][..], &["check"], &["explain", "four"]] {
        let text = lab.purelb(verb).await?.stdout;
        ensure!(text.contains("accept any source address"), "{verb:?}: {text}");
    }
    wait_until("an event names the cause", SOON, async || {
        let events = lab
            .kubectl(["get", "events", "-n", "purelb", "--field-selector=reason=ForwardingOff"])
            .await?;
        ensure!(events.contains("accept any source address"), "{events}");
        Ok(())
    })
    .await
}

/// Puts a bridge with Proxmox's firewall between a node and the switch.
async fn behind_hypervisor(lab: &Lab, node: &str) -> Result<()> {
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
    lab.held_by("10.31.200.21", None, &[node], SOON).await
}

#[test]
fn forwarding_outlasts_host_firewalls_and_ends_when_real_connections_fail() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        let (mut site, services) = start(&lab).await?;
        let mut open = site.reaches(services.cluster[0], &PODS).await?;

        let against_floods = "ct state invalid drop; ct state new tcp flags ! syn drop;";
        site.on_nodes(&filter("inet", "prerouting priority mangle - 1", against_floods))
            .await?;
        services
            .are_served(&site)
            .context("invalid packets are dropped early")?;
        go_on(&mut open, "invalid packets are dropped early")?;
        site.on_nodes("nft delete table inet test").await?;

        site.on_nodes("nft delete table ip purelb-flows; nft flush table ip6 purelb-flows")
            .await?;
        wait_until("the tables are back", SOON, async || {
            site.on_nodes(
                "for family in ip ip6; do nft list chain $family purelb-flows prerouting | grep -q services; done",
            )
            .await
        })
        .await?;
        go_on(&mut open, "the tables were lost")?;
        services.are_served(&site).context("the tables were lost")?;
        site.reports("On").await?;

        // w12 cannot answer the clients outside, which no probe shows. They repeat their SYNs.
        site.clients = "outside";
        lab.exec("w12", ["ip", "route", "add", "blackhole", "172.31.0.0/24"])
            .await?;
        wait_until("w11 has seen enough", SOON, async || {
            site.burst(services.cluster[0])?;
            let metrics = lab.get("client", "http://10.31.188.11:7472/metrics").await?;
            ensure!(metrics.body.contains("\npurelb_lbnodeagent_forwarding 0\n"));
            Ok(())
        })
        .await?;
        site.reports("ConnectionsFail").await?;
        site.burst(services.cluster[0])?;
        pods_of(&site.sockets(services.cluster[0])?)?;
        go_on(&mut open, "forwarding has ended")
    })
}

#[test]
fn addresses_on_a_second_card_are_forwarded_over_it_to_nodes_that_have_it() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        let wire = "ip link add dmz up type bridge mcast_snooping 0; ip netns add guest
            for host in m:1 w11:11 w12:12 guest:200; do
              ns=${host%:*}; ip link add ${ns}d type veth peer name eth1 netns $ns; ip link set ${ns}d master dmz up
              ip -n $ns link set eth1 up
              ip -n $ns address add 192.168.56.${host#*:}/24 dev eth1; ip -n $ns address add fd00:56::${host#*:}/64 dev eth1 nodad
            done";
        lab.exec(ROOT, ["sh", "-ec", wire]).await?;
        lab.install().await?;
        lab.apply("{apiVersion: purelb.io/v2, kind: LBNodeAgent, metadata: {name: default, namespace: purelb}, spec: {local: {interfaces: [eth1]}}}")
            .await?;
        lab.start_product().await?;

        let site = Site {
            lab: &lab,
            clients: "guest",
        };
        site.on_nodes("sysctl -qw net.ipv4.conf.all.rp_filter=1").await?;
        site.on_nodes(&filter(
            "inet",
            "forward priority 0",
            r#"iifname "eth0" ip6 saddr fd00:56::/64 drop;"#,
        ))
        .await?;
        let services = Services::start(&site, ["192.168.56.", "fd00:56::"]).await?;
        services.are_served(&site)?;
        let repeated = lab
            .exec("w11", ["nft", "list", "counter", "ip", "purelb-flows", "rescued"])
            .await?;
        ensure!(repeated.contains("packets 0 "), "{repeated}");

        // kube-proxy reaches the Pod of a node without the card.
        lab.exec(ROOT, ["ip", "link", "delete", "w12d"]).await?;
        for server in services.cluster {
            site.reaches(server, &PODS).await?;
            pods_of(&site.sockets(server)?)?;
        }
        site.reports("On").await
    })
}
