//! Partial network failures: which nodes announce meanwhile, and that one owner remains afterwards.
//!
//! Rules in the nodes' firewalls block single conversations. Cut cables are tested in `failover`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{
    FailoverFixture, GroupManifest, Lab, LabOptions, ProbeMode, Process, ServiceManifest, assert_stays, wait_until,
};

use crate::conflicts;
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, MAX_FAILOVER_TIME, PROBE_INTERVAL, WAIT_TIMEOUT, check_owner_stays, close_ports,
    dedicated_one_node, get_field, local_group, mac_address, options_with_nodes, wait_for_first_ingress, wait_for_http,
    wait_for_takeover,
};

/// Gossip and heartbeats. ARP probes of the peers' kernels are blocked with them.
const PEER_TRAFFIC: &[&str] = &[
    "meta l4proto { tcp, udp } th dport { 7934, 7935 }",
    "meta l4proto { tcp, udp } th sport { 7934, 7935 }",
];
/// Packets from the API server.
const API_TRAFFIC: &[&str] = &["tcp sport 6443"];
const ALL_TRAFFIC: &[&str] = &[""];

/// Makes a node's firewall drop packets from other nodes that fit one of `matches`. Forwarded packets still pass.
async fn drop_from(lab: &Lab, node: &str, sources: &[&str], matches: &[&str]) -> Result<()> {
    let mut rules = String::from("table inet cut {\n chain input {\n type filter hook input priority -300\n");
    for source in sources {
        let source = lab.node(source)?.ipv4;
        for expression in matches {
            writeln!(rules, "ip saddr {source} {expression} drop")?;
        }
    }
    rules.push_str("}\n}\n");

    if matches != API_TRAFFIC {
        rules.push_str("table arp cut {\n chain input {\n type filter hook input priority 0\n");
        for source in sources {
            writeln!(rules, "arp saddr ether {} drop", lab.node(source)?.mac())?;
        }
        rules.push_str("}\n}\n");
    }

    let file = format!("/run/lab/cut-{node}.nft");
    std::fs::write(lab.host_path(&file), rules)?;
    lab.exec(node, ["nft", "-f", &file]).await.map(drop)
}

async fn heal_partition(lab: &Lab, nodes: &[&str]) -> Result<()> {
    for node in nodes {
        lab.exec(node, ["nft", "delete", "table", "inet", "cut"]).await?;
        lab.exec(node, ["sh", "-c", "nft delete table arp cut 2>/dev/null || true"])
            .await?;
    }
    Ok(())
}

async fn service_resource_version(lab: &Lab) -> Result<String> {
    get_field(lab, "default", "service/web", "{.metadata.resourceVersion}").await
}

#[test]
fn split_cluster_heals_to_one_owner() -> Result<()> {
    Lab::run(options_with_nodes(4), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;

        let names: Vec<&str> = lab.nodes().iter().map(|node| node.name.as_str()).collect();
        let vip = IpAddr::V4(e2e::failover_fixture::VIP);
        let order = decisions::placement::election::rank_nodes(names.iter().copied(), vip);
        let ns = |name: &str| {
            lab.nodes()
                .iter()
                .find(|node| node.name == name)
                .map(|node| node.ns.clone())
        };
        let order: Vec<String> = order.into_iter().filter_map(ns).collect();
        let [first, second, third, fourth] = &order[..] else {
            unreachable!("four nodes")
        };
        fixture.wait_for_owner(first).await?;

        // Separate the two best candidates.
        for (node, others) in [
            (first, [second.as_str(), fourth]),
            (third, [second, fourth]),
            (second, [first, third]),
            (fourth, [first, third]),
        ] {
            drop_from(&lab, node, &others, PEER_TRAFFIC).await?;
        }
        wait_until("the other half has an owner", MAX_FAILOVER_TIME, async || {
            fixture.check_has_vip(second, true).await
        })
        .await?;

        // The annotation is written once, and does not flap between the two owners.
        let name = &lab.node(second)?.name;
        let path = r"{.metadata.annotations.purelb\.io/announcing-IPv4}";
        let annotation = KubectlQuery::field(&lab, "default", "service/web", path);
        annotation.wait_for_text(name, WAIT_TIMEOUT).await?;

        let before = service_resource_version(&lab).await?;
        assert_stays("each half has its own", Duration::from_secs(4), async || {
            for (node, expected) in [(first, true), (second, true), (third, false), (fourth, false)] {
                fixture.check_has_vip(node, expected).await?;
            }
            Ok(())
        })
        .await?;
        let after = service_resource_version(&lab).await?;
        ensure!(before == after, "it is written by turns: {before}, {after}");

        heal_partition(&lab, &order.iter().map(String::as_str).collect::<Vec<_>>()).await?;
        fixture.wait_for_owner(first).await?;
        check_owner_stays(&fixture, first, 2).await?;

        // The client reaches the owner, whichever node it last received gratuitous ARP from.
        fixture.wait_for_neighbor("client", first).await?;
        let probe = fixture.start_probe(ProbeMode::Udp, PROBE_INTERVAL)?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let report = probe.stop().await?;
        println!("whole again: {report}");
        ensure!(report.lost == 0, "{report}");
        Ok(())
    })
}

#[test]
fn failover_works_without_api_server() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;

        // Only one node loses the API server: nothing moves.
        let probe = fixture.start_probe(ProbeMode::Udp, PROBE_INTERVAL)?;
        drop_from(&lab, "w11", &["m"], API_TRAFFIC).await?;
        check_owner_stays(&fixture, "w11", 3).await?;

        // All nodes lose it, as when it is down, and then a node dies.
        for node in ["m", "w12"] {
            drop_from(&lab, node, &["m"], API_TRAFFIC).await?;
        }
        check_owner_stays(&fixture, "w11", 1).await?;

        let report = probe.stop().await?;
        println!("API server out of reach: {report}");
        ensure!(report.lost == 0, "{report}");

        lab.unplug("w11").await?;
        wait_for_takeover(&fixture, MAX_FAILOVER_TIME).await?;
        lab.plug_in("w11").await?;
        fixture.wait_for_owner("w11").await?;

        heal_partition(&lab, &["m", "w11", "w12"]).await?;
        let annotations = KubectlQuery::field(&lab, "default", "service/web", "{.metadata.annotations}");
        annotations
            .wait_for_text("188-11.k8s.tcinternal,eth0", WAIT_TIMEOUT)
            .await
    })
}

/// The local ports of a program's connections to the API server.
fn ports_to_api_server(program: &Process) -> Result<Vec<u16>> {
    let proc_dir = format!("/proc/{}", program.pid());
    let mut sockets = BTreeSet::new();
    for file in std::fs::read_dir(format!("{proc_dir}/fd"))? {
        // A file may be closed meanwhile.
        if let Ok(target) = std::fs::read_link(file?.path()) {
            sockets.insert(target.to_string_lossy().into_owned());
        }
    }

    let mut ports = Vec::new();
    for line in std::fs::read_to_string(format!("{proc_dir}/net/tcp"))?.lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, state, ..] = fields[..] else {
            continue;
        };
        let inode = fields.get(9).copied().unwrap_or_default();
        // 01 is an established connection, and 192B is 6443.
        if state == "01" && remote.ends_with(":192B") && sockets.contains(&format!("socket:[{inode}]")) {
            let (_, port) = local.split_once(':').unwrap_or_default();
            ports.push(u16::from_str_radix(port, 16)?);
        }
    }
    Ok(ports)
}

/// Drops all packets of a program's open connections to the API server, as if the server had lost power without closing
/// them. New connections work, as they do when another API server takes over.
async fn silence_connections(lab: &Lab, ns: &str, program: &Process) -> Result<()> {
    let ports = ports_to_api_server(program)?;
    ensure!(ports.len() >= 4, "{} has few connections: {ports:?}", program.name());
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();

    let rules = format!(
        "table inet silence {{ chain input {{ type filter hook input priority -300\n \
         tcp sport 6443 tcp dport {{ {} }} drop\n}}\n}}\n",
        ports.join(", ")
    );
    let file = format!("/run/lab/silence-{ns}.nft");
    std::fs::write(lab.host_path(&file), rules)?;
    lab.exec(ns, ["nft", "-f", &file]).await.map(drop)
}

/// The watches of the Lease, the Services and everything else are dead, and none ends with an error. The kernel finds
/// out within 20 s.
#[test]
fn allocation_resumes_after_api_power_loss() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        silence_connections(&lab, "allocator", &fixture.product.allocator).await?;
        for (node, agent) in &fixture.product.agents {
            silence_connections(&lab, node, agent).await?;
        }

        let started = std::time::Instant::now();
        lab.apply(&ServiceManifest::web("late").group("segment")).await?;
        let address = wait_for_first_ingress(&lab, "default", "late", LONG_TIMEOUT).await?;
        println!("an address after {:?}", started.elapsed());

        wait_for_http(&lab, "client", &address, LONG_TIMEOUT).await?;
        println!("announced after {:?}", started.elapsed());

        let log = fixture.product.allocator.log();
        ensure!(!log.contains("lost the Lease"), "{log}");
        Ok(())
    })
}

/// An optional admission webhook that never responds. The API server waits for it during each write of a Service's
/// status.
const SILENT_WEBHOOK: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: silent}
webhooks:
- name: silent.example.org
  clientConfig: {url: 'https://127.0.0.1:9443/'}
  rules: [{apiGroups: [''], apiVersions: [v1], operations: [UPDATE], resources: [services/status]}]
  failurePolicy: Ignore
  sideEffects: None
  admissionReviewVersions: [v1]
";

/// The API server drops a write if its client hangs up. So a client that gives up before the server never writes
/// anything.
#[test]
fn allocation_survives_slow_webhooks() -> Result<()> {
    Lab::run(dedicated_one_node(), async |lab| {
        let _webhook = lab.in_netns("m", || std::net::TcpListener::bind("127.0.0.1:9443"))??;
        // Validating webhooks run after mutating ones, so their delays add up.
        for kind in ["Mutating", "Validating"] {
            let webhook = SILENT_WEBHOOK.replace("Validating", kind);
            lab.apply(&format!("{webhook}  timeoutSeconds: 6")).await?;
        }

        lab.install().await?;
        let group = GroupManifest::remote("default", "10.200.0.1", "10.200.0.0/24");
        lab.apply(&group).await?;
        lab.start_allocator().await?;

        let started = std::time::Instant::now();
        lab.apply(&ServiceManifest::new("web")).await?;
        let assigned = "--for=jsonpath={.status.loadBalancer.ingress[0].ip}=10.200.0.1";
        lab.kubectl(["wait", "service/web", assigned, "--timeout=60s"]).await?;
        ensure!(
            started.elapsed() >= Duration::from_secs(12),
            "the webhooks delayed nothing"
        );
        Ok(())
    })
}

/// The API server responds with 500 if it cannot call a required webhook.
#[test]
fn broken_webhook_delays_only_its_namespace() -> Result<()> {
    Lab::run(dedicated_one_node(), async |lab| {
        let webhook = SILENT_WEBHOOK.replace("Ignore", "Fail");
        let selector = "namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: broken}}";
        lab.apply(&format!("{webhook}  {selector}")).await?;

        lab.install().await?;
        lab.kubectl(["create", "namespace", "broken"]).await?;
        let group = GroupManifest::remote("default", "10.200.0.0/24", "10.200.0.0/24");
        lab.apply(&group).await?;

        let service = |namespace, number: u32| ServiceManifest::new(&format!("web-{number}")).namespace(namespace);
        for number in 0..30 {
            lab.apply(&service("broken", number)).await?;
        }
        lab.apply(&service("default", 0)).await?;

        lab.start_allocator().await?;
        let assigned = "--for=jsonpath={.status.loadBalancer.ingress[0].ip}";
        lab.kubectl(["wait", "service/web-0", assigned, "--timeout=40s"])
            .await?;

        let events = KubectlQuery::new(&lab, "get events -n broken --field-selector=reason=NotWritten");
        events.wait_for_text("silent.example.org", WAIT_TIMEOUT).await?;

        lab.kubectl(["delete", "validatingwebhookconfiguration", "silent"])
            .await?;
        lab.kubectl(["wait", "services", "--all", "-n", "broken", assigned, "--timeout=90s"])
            .await?;
        Ok(())
    })
}

/// As when a DHCP server gives a node another address.
#[test]
fn metrics_follow_node_ip_change() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        fixture.metric("w12", "purelb_k8s_client_updates_total").await?;
        let change = "ip address del 10.31.188.12/16 dev eth0; ip address add 10.31.188.112/16 brd + dev eth0; \
                      ip route replace default via 10.31.254.251";
        lab.exec("w12", ["sh", "-ec", change]).await?;
        wait_until("metrics have moved", WAIT_TIMEOUT, async || {
            lab.scrape("client", [10, 31, 188, 112]).await?;
            Ok(())
        })
        .await
    })
}

#[test]
fn owner_without_peers_keeps_vip() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;

        drop_from(&lab, "w11", &["m", "w12"], PEER_TRAFFIC).await?;
        wait_for_takeover(&fixture, MAX_FAILOVER_TIME).await?;
        assert_stays(
            "w11 has the API server and keeps it",
            Duration::from_secs(3),
            async || fixture.check_has_vip("w11", true).await,
        )
        .await?;

        heal_partition(&lab, &["w11"]).await?;
        fixture.wait_for_owner("w11").await?;

        let probe = fixture.start_probe(ProbeMode::Udp, PROBE_INTERVAL)?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let report = probe.stop().await?;
        println!("met again: {report}");
        ensure!(report.lost == 0, "{report}");
        Ok(())
    })
}

/// Takes most of a minute, since an isolated agent waits for 30 s.
#[test]
fn isolated_owner_withdraws_and_returns() -> Result<()> {
    check_isolated_owner(LabOptions::default())
}

#[test]
fn isolated_owner_of_hidden_vip_withdraws_and_returns() -> Result<()> {
    check_isolated_owner(LabOptions::with_hidden_vips())
}

fn check_isolated_owner(options: LabOptions) -> Result<()> {
    Lab::run(options, async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        drop_from(&lab, "w11", &["m", "w12"], ALL_TRAFFIC).await?;
        wait_for_takeover(&fixture, MAX_FAILOVER_TIME).await?;

        assert_stays("w11 waits", Duration::from_secs(10), async || {
            fixture.check_has_vip("w11", true).await
        })
        .await?;

        let withdrawn = async || fixture.check_has_vip("w11", false).await;
        wait_until("w11 lets go", Duration::from_mins(1), withdrawn).await?;
        heal_partition(&lab, &["w11"]).await?;
        fixture.wait_for_owner("w11").await
    })
}

/// Both nodes keep probing for the VIP, and neither may mistake the other's probe for a reply.
#[test]
fn one_of_two_isolated_nodes_keeps_the_vip() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        for node in ["w11", "w12"] {
            close_ports(&lab, node, "7934, 7935").await?;
        }
        lab.unplug("m").await?;

        let is_isolated = async |node: &str| {
            let log = fixture.agent(node)?.log();
            ensure!(log.contains("no contact to the API server and other nodes"));
            Ok(())
        };
        for node in ["w11", "w12"] {
            wait_until("the node is isolated", 2 * LONG_TIMEOUT, || is_isolated(node)).await?;
        }

        let has_one_holder = async || {
            let on_w11 = fixture.check_has_vip("w11", true).await.is_ok();
            fixture.check_has_vip("w12", !on_w11).await
        };
        let outlasts_three_probes = || assert_stays("one holder", Duration::from_secs(18), has_one_holder);
        wait_until("the nodes settle", Duration::from_mins(1), outlasts_three_probes).await
    })
}

fn multi_subnet_group() -> GroupManifest {
    local_group()
        .pool("10.33.200.1-10.33.200.30", "10.33.0.0/16")
        .pool("fd00:10:31::c000-fd00:10:31::c0ff", "fd00:10:31::/64")
}

/// Returns the first address of a pool that the election gives to w11, and its standby.
fn first_vip_won_by_w11(lab: &Lab, base: &str) -> Result<(IpAddr, String)> {
    let names: Vec<&str> = lab.nodes().iter().map(|node| node.name.as_str()).collect();
    for last in 1..30_u32 {
        let vip: IpAddr = format!("{base}{last}").parse()?;
        let order = decisions::placement::election::rank_nodes(names.iter().copied(), vip);
        let ns = |name: Option<&&str>| {
            lab.nodes()
                .iter()
                .find(|node| Some(&node.name.as_str()) == name)
                .map(|node| node.ns.clone())
        };
        if ns(order.first()).as_deref() == Some("w11") {
            return Ok((vip, ns(order.get(1)).unwrap_or_default()));
        }
    }
    anyhow::bail!("w11 wins none of {base}")
}

/// A node loses all addresses of a family, or of one of two subnets on a link: IPv4 is the family of the gossip.
#[test]
fn lost_family_or_subnet_moves_only_its_vips() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        for (node, last) in [("m", 1), ("w11", 11), ("w12", 12), ("client", 200)] {
            let second = format!("10.33.188.{last}/16");
            lab.exec(node, ["ip", "address", "add", &second, "brd", "+", "dev", "eth0"])
                .await?;
        }

        lab.start_product().await?;
        lab.apply(&multi_subnet_group()).await?;

        let (v4, v4_standby) = first_vip_won_by_w11(&lab, "10.31.200.")?;
        let (second, second_standby) = first_vip_won_by_w11(&lab, "10.33.200.")?;
        let (v6, v6_standby) = first_vip_won_by_w11(&lab, "fd00:10:31::c00")?;
        for (name, vip) in [("four", v4), ("second", second), ("six", v6)] {
            let vip = vip.to_string();
            lab.apply(&ServiceManifest::new(name).addresses(&vip).family_of(&vip))
                .await?;
        }

        let wait_for_holder = async |vip: IpAddr, node: &str| {
            lab.wait_for_holders(&vip.to_string(), Some("eth0"), &[node], WAIT_TIMEOUT)
                .await
        };
        let wait_for_w11 = async || {
            for vip in [v4, second, v6] {
                wait_for_holder(vip, "w11").await?;
            }
            Ok::<_, anyhow::Error>(())
        };
        wait_for_w11().await?;

        // The loss, its repair, and the nodes of the three addresses meanwhile.
        let restore_v4 = "ip address add 10.31.188.11/16 brd + dev eth0; \
            ip address add 10.33.188.11/16 brd + dev eth0; ip route replace default via 10.31.254.251";
        let restore_v6 = "ip address add fd00:10:31::188:11/64 dev eth0 nodad; \
                       ip -6 route replace default via fd00:10:31::254:251";
        for (name, remove, restore, expected_holders) in [
            (
                "IPv4, the gossip's",
                "ip -4 address flush dev eth0",
                restore_v4,
                [&*v4_standby, &*second_standby, "w11"],
            ),
            (
                "IPv6",
                "ip -6 address flush dev eth0 scope global",
                restore_v6,
                ["w11", "w11", &*v6_standby],
            ),
            (
                "the second subnet",
                "ip address del 10.33.188.11/16 dev eth0",
                "ip address add 10.33.188.11/16 brd + dev eth0",
                ["w11", &*second_standby, "w11"],
            ),
        ] {
            println!("{name} is lost");
            lab.exec("w11", ["sh", "-ec", remove]).await?;
            for (vip, node) in [v4, second, v6].into_iter().zip(expected_holders) {
                wait_for_holder(vip, node).await?;
            }

            assert_stays("each is on one node", Duration::from_secs(4), async || {
                for (vip, node) in [v4, second, v6].into_iter().zip(expected_holders) {
                    lab.check_holders(&vip.to_string(), Some("eth0"), &[node])
                        .await
                        .context(name)?;
                }
                Ok(())
            })
            .await?;

            lab.exec("w11", ["sh", "-ec", restore]).await?;
            wait_for_w11().await?;
        }
        Ok(())
    })
}

/// A host that has a dead node's IP address replies to pings for it, but has neither its MAC address nor the VIP.
#[test]
fn host_with_dead_nodes_ip_cannot_block_failover() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let owner = lab.node("w11")?.ipv4;
        let take_ip_script = format!("sysctl -qw net.ipv4.conf.all.arp_ignore=1; ip address add {owner}/32 dev lo");
        lab.exec("client", ["sh", "-ec", &take_ip_script]).await?;

        let mac_text = mac_address(&lab, "client", "eth0").await?;
        let mut mac = [0; 6];
        for (byte, text) in mac.iter_mut().zip(mac_text.split(':')) {
            *byte = u8::from_str_radix(text, 16)?;
        }
        let claim = linux::neighbor::gratuitous_arp_request(mac, owner);

        let claiming = async {
            loop {
                // Begins before the standby declares the owner dead, and lasts until the test ends.
                if let Err(error) = conflicts::send_frame(&lab, "client", &claim) {
                    return error;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };

        lab.unplug("w11").await?;
        tokio::select! {
            error = claiming => Err(error),
            result = wait_for_takeover(&fixture, MAX_FAILOVER_TIME) => result,
        }
    })
}
