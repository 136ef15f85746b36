//! Pools on a network of their own: `interface` and `gateway` of a ServiceGroup.

mod benchmark;
pub(crate) mod calico;
mod dmz;
mod firewalls;
mod marks;
mod networks;
pub(crate) mod site;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{
    DeploymentManifest, GroupManifest, Lab, LabOptions, ProbeMode, ProductVersion, ProxyMode, ROOT, ServiceManifest,
    TrafficProbe, collect_manifests, join_manifests, wait_until,
};
use serde_json::json;
use tokio::time::sleep;

use self::site::{
    CLIENTS, CLUSTER_VIP, IPV6_VIP, VIPS, add_vlan, change_node_addresses, check_sessions, connect,
    group_with_gateways, run_script, start_site, vlan_group, vlan_services, wait_for_answers,
    wait_for_answers_with_each_rp_filter, wait_for_dsr, wait_for_plugin,
};
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, MAX_FAILOVER_TIME, PROBE_INTERVAL, PROBE_MARGIN, TrafficCounters, WAIT_TIMEOUT, get_ok,
    local_group, merge_patch, options_with_proxy, wait_for_announced_reason, wait_for_http, wait_for_ready_agent,
    wait_for_sole_holder,
};

/// Prints what return routing adds to a node.
const LIST_ROUTING: &str = "ip rule; ip -6 rule; ip -4 route show table all proto 80; \
    ip -6 route show table all proto 80; nft list tables | grep replies || true; \
    sysctl net.ipv4.conf.eth1.src_valid_mark";

async fn owner_of(lab: &Lab, vip: &str) -> Result<String> {
    wait_for_sole_holder(lab, vip, Some("eth1"), WAIT_TIMEOUT).await
}

#[test]
fn traffic_is_counted() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_site(&lab, &group_with_gateways()).await?;
        wait_for_answers(&lab, &CLIENTS, &VIPS).await?;
        let counters = TrafficCounters::of_all_nodes(&lab);
        tokio::try_join!(
            counters.check_connections("vlan-cluster", "outside", IPV6_VIP),
            counters.check_connections("vlan-local", "visitor", site::LOCAL_VIP),
        )?;
        Ok(())
    })
}

#[test]
fn answers_leave_by_the_gateway_with_node_addresses() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::Nftables), async |lab| {
        start_site(&lab, &vlan_group(None)).await?;
        change_node_addresses(&lab, "add").await?;

        // Without a gateway only the VLAN's own hosts get replies, and the plugin says so.
        let forwarding = KubectlQuery::field(&lab, NAMESPACE, "lbnodes", "{.items[*].status.forwarding.reason}");
        forwarding.wait_for_value("On On On", LONG_TIMEOUT).await?;
        wait_for_answers(&lab, &["visitor"], &VIPS).await?;
        ensure!(
            connect(&lab, "outside", CLUSTER_VIP).is_err(),
            "the firewall lets answers pass"
        );
        wait_for_plugin(
            &lab,
            &["check"],
            &["PLB311", "on eth1", "leave by eth0", "gateway"],
            true,
        )
        .await?;
        wait_for_plugin(&lab, &["explain", "vlan-local"], &["PLB311"], true).await?;
        let routing = run_script(&lab, "w11", LIST_ROUTING).await?;
        ensure!(
            !routing.contains("proto 80") && !routing.contains("replies"),
            "{routing}"
        );

        lab.apply(&group_with_gateways()).await?;
        wait_for_answers_with_each_rp_filter(&lab, &CLIENTS, &VIPS).await?;
        wait_for_plugin(&lab, &["check"], &["PLB311"], false).await?;

        // Connections that the owner forwards get their replies through the gateway too.
        wait_for_dsr(&lab).await?;

        // The node's own connections keep their routes, also those to its address in the VLAN.
        let route = run_script(&lab, "w11", "ip route get 172.31.0.2 from 192.168.56.11").await?;
        ensure!(route.contains("dev eth0"), "{route}");
        let ping = lab.try_exec("outside", ["ping", "-c1", "-W1", "192.168.56.11"]).await?;
        ensure!(!ping.status.success(), "rp_filter is no longer strict: {}", ping.stdout);

        // The Pod network runs over the VLAN itself, so packets arrive and leave by one link.
        for (node, number) in lab.nodes().iter().zip(10..) {
            let [ipv4, ipv6] = node.pod_networks();
            let routes = format!(
                "ip route replace {ipv4} via 192.168.56.{number}; ip route replace {ipv6} via fd00:56::{number}"
            );
            for other in lab.nodes().iter().filter(|other| other.ns != node.ns) {
                run_script(&lab, &other.ns, &routes).await?;
            }
        }
        merge_patch(&lab, "sg/vlan", r#"{"spec":{"directServerReturn":false}}"#).await?;
        forwarding
            .wait_for_value("Disabled Disabled Disabled", LONG_TIMEOUT)
            .await?;
        wait_for_answers_with_each_rp_filter(&lab, &["visitor", "outside"], &VIPS).await
    })
}

/// UDP, ping, ICMP errors, and an endpoint on the host's network.
async fn check_other_packets(lab: &Lab) -> Result<()> {
    for vip in [CLUSTER_VIP, IPV6_VIP] {
        let probe = TrafficProbe::start(lab, "outside", ProbeMode::Udp, vip.parse()?, 80, PROBE_INTERVAL)?;
        lab.exec("outside", ["ping", "-c3", "-i0.2", "-W3", vip]).await?;
        let report = probe.stop().await?;
        ensure!(report.lost == 0 && report.answered > 0, "{vip}: {report}");
    }

    // Responses do not fit the router's link, so its ICMP errors have to reach the Pod.
    run_script(lab, "router", "ip link set outside mtu 1400").await?;
    for url in [CLUSTER_VIP.to_owned(), format!("[{IPV6_VIP}]")] {
        let response = get_ok(lab, "outside", &format!("http://{url}/megabytes/1")).await?;
        ensure!(response.body.len() >= 1_000_000, "{url}: {} bytes", response.body.len());
    }

    let owner = owner_of(lab, "192.168.56.102").await?;
    let endpoint = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "host", "labels": {"kubernetes.io/service-name": "host"}},
        "endpoints": [{"addresses": [lab.node(&owner)?.ipv4]}], "ports": [{"name": "http", "port": 7472}],
    });
    lab.apply(&endpoint).await?;
    let readiness = || get_ok(lab, "outside", "http://192.168.56.102/readyz");
    wait_until("a program of the owner answers", LONG_TIMEOUT, readiness)
        .await
        .map(drop)
}

/// The node's own traffic takes the default route, and the VLAN reaches only the Services.
async fn check_node_is_untouched(lab: &Lab, owner: &str) -> Result<()> {
    let node = lab.node(owner)?;
    for (destination, source) in [
        ("192.168.56.200", node.ipv4.to_string()),
        ("fd00:56::200", node.ipv6.to_string()),
    ] {
        let route = lab.exec(owner, ["ip", "route", "get", destination]).await?;
        ensure!(
            route.contains("dev eth0") && route.contains(&format!("src {source} ")),
            "{route}"
        );
    }
    let address = run_script(lab, owner, "ip -4 address show dev eth1").await?;
    ensure!(
        address.contains(&format!("{CLUSTER_VIP}/32")) && !address.contains("global"),
        "{address}"
    );

    run_script(lab, "visitor", &format!("ip route add 10.0.0.0/8 via {CLUSTER_VIP}")).await?;
    let pod = lab.wait_for_ready_pods("default", "app=web", 3).await?.remove(0);
    let pod_ip = pod.status.and_then(|status| status.pod_ip).context("no address")?;
    for target in [node.ipv4.to_string(), pod_ip, "10.31.254.251".to_owned()] {
        let ping = lab.try_exec("visitor", ["ping", "-c1", "-W1", &target]).await?;
        ensure!(!ping.status.success(), "the VLAN reaches {target}");
    }
    Ok(())
}

#[test]
fn nodes_without_addresses_serve_a_vlan() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut product = start_site(&lab, &vlan_group(None)).await?;
        wait_for_answers(&lab, &["visitor"], &VIPS).await?;

        let host = ServiceManifest::new("host").addresses("192.168.56.102");
        let host = host.ports(json!([{"name": "http", "port": 80}]));
        lab.apply(&join_manifests(&[
            &vlan_group(Some(["192.168.56.1", "fe80::1"])),
            &host,
        ]))
        .await?;
        wait_for_answers_with_each_rp_filter(&lab, &CLIENTS, &VIPS).await?;
        check_other_packets(&lab).await?;
        let owner = owner_of(&lab, CLUSTER_VIP).await?;
        check_node_is_untouched(&lab, &owner).await?;

        // A network manager removes what it has not configured.
        let routing = run_script(&lab, &owner, LIST_ROUTING).await?;
        for damage in [
            "ip rule flush protocol 80; ip -6 rule flush protocol 80",
            "ip -4 route flush table all proto 80; ip -6 route flush table all proto 80",
            "nft delete table ip6 purelb-replies",
            "sysctl -qw net.ipv4.conf.eth1.src_valid_mark=0",
        ] {
            run_script(&lab, &owner, damage).await?;
            wait_until(&format!("`{damage}` is undone"), WAIT_TIMEOUT, async || {
                let restored = run_script(&lab, &owner, LIST_ROUTING).await?;
                ensure!(restored.lines().count() == routing.lines().count(), "{restored}");
                ensure!(restored.contains("src_valid_mark = 1"), "{restored}");
                Ok(())
            })
            .await?;
            wait_for_answers(&lab, &["outside"], &VIPS).await?;
        }

        // A second subnet on the nodes' own link.
        run_script(&lab, "router", "ip address add 203.0.113.1/29 dev eth0").await?;
        let public = GroupManifest::local("public", "203.0.113.2-203.0.113.6", "203.0.113.0/29");
        let service = ServiceManifest::web("public").group("public");
        lab.apply(&join_manifests(&[
            &public.local_field("interface", "default"),
            &service,
        ]))
        .await?;
        wait_for_answers(&lab, &["outside"], &["203.0.113.2"]).await?;

        // Services keep their addresses without their group.
        lab.kubectl(["delete", "sg/vlan", "-n", NAMESPACE]).await?;
        sleep(PROBE_MARGIN).await;
        connect(&lab, "outside", CLUSTER_VIP)?;

        // New agents find the interface and the gateway in the Services.
        for (node, agent) in &mut product.agents {
            agent.stop().await?;
            *agent = lab.start_agent(node).await?;
        }
        sleep(PROBE_MARGIN).await;
        wait_for_answers(&lab, &["outside"], &VIPS).await?;

        lab.kubectl(["delete", "daemonset/lbnodeagent", "-n", NAMESPACE])
            .await?;
        for (node, agent) in &product.agents {
            agent.stop().await?;
            let left = run_script(&lab, node, LIST_ROUTING).await?;
            let is_clean = !left.contains("proto 80") && !left.contains("table 2") && !left.contains("replies");
            ensure!(is_clean && left.contains("src_valid_mark = 0"), "{node}: {left}");
        }
        Ok(())
    })
}

/// Measures the outage that a script on the switch causes for a client behind the gateway.
async fn measure_outage(lab: &Lab, vip: &str, script: &str) -> Result<Duration> {
    let probe = TrafficProbe::start(lab, "outside", ProbeMode::Udp, vip.parse()?, 80, PROBE_INTERVAL)?;
    sleep(PROBE_MARGIN).await;
    run_script(lab, ROOT, script).await?;
    sleep(MAX_FAILOVER_TIME + PROBE_MARGIN).await;

    let report = probe.stop().await?;
    println!("{vip}, {script}: {report}");
    Ok(report.longest_outage)
}

#[test]
fn unnumbered_vip_fails_over_and_survives_a_restart() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut product = start_site(&lab, &group_with_gateways()).await?;
        wait_for_answers_with_each_rp_filter(&lab, &["outside"], &VIPS).await?;

        // Connections cannot follow such an address, so it stays while its agent is replaced.
        let owner = owner_of(&lab, CLUSTER_VIP).await?;
        let mut sessions = connect(&lab, "outside", CLUSTER_VIP)?;
        product.agents.remove(&owner).context("no agent")?.stop().await?;
        check_sessions(&mut sessions).context("without an agent")?;
        product.agents.insert(owner.clone(), lab.start_agent(&owner).await?);
        wait_for_ready_agent(&lab, &owner).await?;
        sleep(PROBE_MARGIN).await;
        check_sessions(&mut sessions).context("with the next agent")?;
        lab.check_holders(CLUSTER_VIP, Some("eth1"), &[&owner]).await?;

        // An address that a host of the VLAN has is not announced.
        run_script(&lab, "visitor", "ip address add 192.168.56.119/24 dev eth1").await?;
        lab.apply(&ServiceManifest::web("taken").addresses("192.168.56.119"))
            .await?;
        let conflicts = KubectlQuery::field(&lab, NAMESPACE, "lbnodes", "{.items[*].status.conflicts[*].ip}");
        conflicts.wait_for_value("192.168.56.119", WAIT_TIMEOUT).await?;

        // The control plane stays reachable, so only a worker's cables are pulled.
        let workers =
            json!({"matchExpressions": [{"key": "node-role.kubernetes.io/control-plane", "operator": "DoesNotExist"}]});
        lab.apply(&group_with_gateways().field("nodeSelector", workers)).await?;
        for (vip, ports) in [(CLUSTER_VIP, "X-vlan"), (IPV6_VIP, "X-vlan"), (CLUSTER_VIP, "X X-vlan")] {
            let owner = wait_until("a worker has the address", WAIT_TIMEOUT, async || {
                let owner = owner_of(&lab, vip).await?;
                ensure!(owner != "m");
                Ok(owner)
            });
            let owner = owner.await?;
            let set_ports = |state| {
                format!(
                    "for port in {}; do ip link set $port {state}; done",
                    ports.replace('X', &owner)
                )
            };

            let outage = measure_outage(&lab, vip, &set_ports("down")).await?;
            ensure!(outage < MAX_FAILOVER_TIME, "{outage:?}");
            run_script(&lab, ROOT, &set_ports("up")).await?;
            lab.wait_for_holders(vip, Some("eth1"), &[&owner], LONG_TIMEOUT).await?;
            wait_for_answers(&lab, &["outside"], &[vip]).await?;
        }
        conflicts.wait_for_value("192.168.56.119", WAIT_TIMEOUT).await
    })
}

#[test]
fn upgrade_and_rollback_keep_one_owner() -> Result<()> {
    let last_release = ProductVersion::last_release()?;
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        add_vlan(&lab).await?;
        change_node_addresses(&lab, "add").await?;
        let _allocator = lab.start_allocator().await?;
        let add_eth1 = || merge_patch(&lab, "lbna/default", r#"{"spec":{"local":{"interfaces":["eth1"]}}}"#);
        wait_until("the LBNodeAgent exists", WAIT_TIMEOUT, add_eth1).await?;
        let mut agents = Vec::new();
        for node in lab.nodes() {
            agents.push((&node.ns, lab.start_agent_version(&last_release, &node.ns).await?));
        }

        // w11 has no address there, unlike the others.
        run_script(&lab, "w11", "ip address flush dev eth1 scope global").await?;
        let pods = DeploymentManifest::web("default", 3);
        lab.apply(&join_manifests(&[&group_with_gateways(), &pods, &vlan_services()]))
            .await?;
        wait_for_answers(&lab, &["visitor"], &VIPS).await?;

        for version in [&ProductVersion::current()?, &last_release] {
            for (node, agent) in &mut agents {
                agent.stop().await?;
                *agent = lab.start_agent_version(version, node).await?;
                wait_for_ready_agent(&lab, node).await?;
                for vip in VIPS {
                    owner_of(&lab, vip).await?;
                }
                wait_for_answers(&lab, &["visitor"], &VIPS).await?;
            }
            wait_for_answers_with_each_rp_filter(&lab, &CLIENTS, &VIPS).await?;
        }
        Ok(())
    })
}

#[test]
fn sixteen_vlans_have_their_own_gateways() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let numbers = || 1..=16;
        for number in numbers() {
            let mut script = format!("ip link add vlan{number} up type bridge forward_delay 0");
            for ns in ["m", "w11", "w12", "router"] {
                let link = format!("{ns}-{number} up master vlan{number} type veth peer name dmz{number} netns {ns}");
                script.extend(["; ip link add ", &link]);
            }
            run_script(&lab, ROOT, &script).await?;
        }
        let set_up = "for n in $(seq 16); do sysctl -qw net.ipv4.conf.dmz$n.rp_filter=$((n % 3)); \
            ip link set dmz$n up; done";
        for ns in ["m", "w11", "w12", "router"] {
            run_script(&lab, ns, set_up).await?;
        }
        let addresses = "for n in $(seq 16); do ip address add 192.168.$n.$n/24 dev dmz$n; \
            ip address add fd00:$n::$n/64 dev dmz$n nodad; done; nft 'table inet firewall { chain forward { \
            type filter hook forward priority 0; fib saddr . iif oif missing drop; }; }'";
        run_script(&lab, "router", addresses).await?;

        let environment = [
            ("PURELB_REPLY_MARK_MASK", "0x0f0f0000"),
            ("PURELB_REPLY_FIRST_TABLE", "7000"),
        ];
        let _allocator = lab.start_allocator().await?;
        for node in lab.nodes() {
            lab.start_agent_with_env(&node.ns, &environment).await?;
        }

        let objects = numbers().map(|n| {
            let name = format!("dmz{n}");
            let group = GroupManifest::local(&name, &format!("192.168.{n}.100/32"), &format!("192.168.{n}.0/24"))
                .pool_field("gateway", format!("192.168.{n}.{n}"))
                .pool(&format!("fd00:{n}::100/128"), &format!("fd00:{n}::/64"))
                .pool_field("gateway", format!("fd00:{n}::{n}"))
                .local_field("interface", name.as_str());
            join_manifests(&[&group, &ServiceManifest::web(&name).group(&name).dual_stack()])
        });
        lab.apply(&collect_manifests(objects)).await?;
        lab.apply(&DeploymentManifest::web("default", 3)).await?;

        for n in numbers() {
            wait_for_answers(
                &lab,
                &["outside"],
                &[&format!("192.168.{n}.100"), &format!("fd00:{n}::100")],
            )
            .await?;
        }
        let rules = run_script(&lab, "w11", "ip rule").await?;
        ensure!(rules.contains("fwmark 0xa0f0000/0xb0f0000 lookup 7015"), "{rules}");
        Ok(())
    })
}

#[test]
fn mistakes_are_named_and_affect_no_other_service() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_site(&lab, &vlan_group(Some(["192.168.56.2", "fd00:56::1"]))).await?;
        let typo = GroupManifest::local("typo", "192.168.57.100-192.168.57.120", "192.168.57.0/24");
        lab.apply(&join_manifests(&[
            &local_group(),
            &ServiceManifest::web("other").addresses("10.31.200.2"),
            &typo.local_field("interface", "eth7"),
            &ServiceManifest::web("typo").group("typo"),
        ]))
        .await?;

        let group =
            |gateway| GroupManifest::local("bad", "192.168.58.64/26", "192.168.58.0/24").pool_field("gateway", gateway);
        let remote = GroupManifest::remote("bad", "192.168.58.64/26", "192.168.58.0/24");
        for (group, message) in [
            (group("192.168.59.1"), "gateway must lie inside subnet"),
            (group("192.168.58.65"), "gateway must not lie inside pool"),
            (group("fd00:58::1"), "same family"),
            (group("192.168.58.1/24"), "one address"),
            (
                remote.pool_field("gateway", "192.168.58.1"),
                "gateway is for local pools",
            ),
        ] {
            let error = lab.apply(&group).await.err().context("it was accepted")?;
            ensure!(format!("{error:#}").contains(message), "{error:#}");
        }
        let inside = GroupManifest::local("bad", "192.168.58.1-192.168.58.9", "192.168.58.0/24");
        lab.apply(&inside.pool_field("gateway", "192.168.58.1")).await?;

        let findings = [
            "PLB223",
            "gateway 192.168.56.2 does not answer on eth1",
            "PLB301",
            "no node has an interface \"eth7\"",
            "PLB302",
            "must not lie inside the pool",
        ];
        wait_for_plugin(&lab, &["check"], &findings, true).await?;
        wait_for_announced_reason(&lab, "typo", "NoSubnet").await?;
        wait_for_http(&lab, "client", "10.31.200.2", WAIT_TIMEOUT).await?;
        wait_for_answers(&lab, &["outside"], &[IPV6_VIP]).await?;
        wait_for_answers(&lab, &["visitor"], &VIPS).await?;

        run_script(&lab, "router", "ip address add 192.168.56.2/24 dev eth1").await?;
        wait_for_plugin(&lab, &["check"], &["PLB223"], false).await?;
        wait_for_answers_with_each_rp_filter(&lab, &["outside"], &VIPS).await
    })
}
