//! The agent reconciles the kernel after changes by hand, by a network manager or by a crash.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{GroupManifest, Lab, ProductProcesses, ServiceManifest, assert_stays, join_manifests, wait_until};
use serde_json::json;

use crate::fixtures::{KubectlQuery, WAIT_TIMEOUT, merge_patch, options_with_nodes, routed_group};

const VIP_V4: &str = "10.31.200.2";
const VIP_V6: &str = "fd00:10:31::c8:1";
const ROUTED_VIP: &str = "10.200.0.1";

fn objects_yaml() -> String {
    join_manifests(&[
        &GroupManifest::local("default", "10.31.200.2-10.31.200.30", "10.31.0.0/16")
            .pool("fd00:10:31::c8:1-fd00:10:31::c8:1e", "fd00:10:31::/64"),
        &routed_group(),
        &ServiceManifest::new("local").dual_stack(),
        &ServiceManifest::new("routed").group("routed"),
    ])
}

/// Runs a test on two nodes. The election makes w11 the owner of both VIPs.
fn with_services(test: impl AsyncFnOnce(&Lab, ProductProcesses) -> Result<()> + Send) -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.apply(&objects_yaml()).await?;
        test(&lab, product).await
    })
}

async fn node_addresses(lab: &Lab, ns: &str) -> Result<String> {
    lab.exec(ns, ["ip", "-brief", "address", "show"]).await
}

async fn wait_for_holder(lab: &Lab, vip: &str) -> Result<&'static str> {
    wait_until(&format!("{vip} is announced"), WAIT_TIMEOUT, async || {
        for ns in ["m", "w11"] {
            if node_addresses(lab, ns).await?.contains(&format!(" {vip}/")) {
                return Ok(ns);
            }
        }
        anyhow::bail!("nowhere")
    })
    .await
}

/// Runs `ip` with these commands in one go, as a network manager does it.
async fn run_ip_commands(lab: &Lab, ns: &str, commands: &[&str]) -> Result<()> {
    let script = commands
        .iter()
        .map(|command| format!("ip {command}"))
        .collect::<Vec<_>>();
    lab.exec(ns, ["sh", "-ec", &script.join("\n")]).await.map(drop)
}

#[test]
fn removed_vip_is_restored_before_full_sync() -> Result<()> {
    with_services(async |lab, _| {
        for (vip, device, prefix) in [
            (VIP_V4, "eth0", 16),
            (VIP_V6, "eth0", 128),
            (ROUTED_VIP, "kube-lb0", 32),
        ] {
            let ns = wait_for_holder(lab, vip).await?;
            let address = format!("{vip}/{prefix}");
            lab.exec(ns, ["ip", "address", "del", &address, "dev", device]).await?;

            let started = Instant::now();
            wait_until(&format!("{vip} is back"), WAIT_TIMEOUT, async || {
                ensure!(node_addresses(lab, ns).await?.contains(&address), "it is not there");
                Ok(())
            })
            .await?;
            println!("{vip} was back after {:?}", started.elapsed());
        }

        // The interface for routed addresses is renamed, taken down, removed.
        // Older kernels rename only a link that is down, and the agent brings it up again meanwhile.
        for command in [
            "until ip link set kube-lb0 down && ip link set kube-lb0 name other0; do :; done",
            "ip link set kube-lb0 down",
            "ip link del kube-lb0",
        ] {
            lab.exec("w11", ["sh", "-c", command]).await?;
            wait_until(&format!("{command:?} is mended"), WAIT_TIMEOUT, async || {
                let output = lab
                    .exec("w11", ["ip", "address", "show", "dev", "kube-lb0", "up"])
                    .await?;
                ensure!(output.contains(ROUTED_VIP), "{output}");
                let addresses = node_addresses(lab, "w11").await?;
                ensure!(
                    addresses.matches(&format!(" {ROUTED_VIP}/")).count() == 1,
                    "{addresses}"
                );
                Ok(())
            })
            .await?;
        }
        Ok(())
    })
}

/// Waits until w11's line for the IPv4 VIP on `device` shows whether it expires.
async fn wait_for_lifetime(lab: &Lab, device: &str, expires: bool) -> Result<()> {
    wait_until(&format!("the VIP expires: {expires}"), WAIT_TIMEOUT, async || {
        let argv = ["ip", "-oneline", "address", "show", "dev", device, "to", VIP_V4];
        let line = lab.exec("w11", argv).await?;
        let is_permanent = line.contains("valid_lft forever");
        ensure!(!line.is_empty() && is_permanent != expires, "{line}");
        Ok(())
    })
    .await
}

/// The `ip` command that marks the default route as a DHCP client's.
fn dhcp_route(options: &str) -> String {
    format!("route replace $(ip route show default | cut -d' ' -f1-5) proto dhcp {options}")
}

/// With `KeepConfiguration`, systemd-networkd takes an address that expires for its lease.
#[test]
fn vip_does_not_expire_beside_a_permanent_lease() -> Result<()> {
    with_services(async |lab, _| {
        wait_for_lifetime(lab, "eth0", true).await?;

        run_ip_commands(lab, "w11", &[&dhcp_route("src 10.31.188.11")]).await?;
        wait_for_lifetime(lab, "eth0", false).await?;

        let leased = "address change 10.31.188.11/16 dev eth0 valid_lft 3600 preferred_lft 3600";
        run_ip_commands(lab, "w11", &[leased]).await?;
        wait_for_lifetime(lab, "eth0", true).await
    })
}

#[test]
fn vip_expires_beside_an_infinite_lease_of_other_dhcp_clients() -> Result<()> {
    with_services(async |lab, _| {
        let networkd = dhcp_route("src 10.31.188.11");
        run_ip_commands(lab, "w11", &[&networkd]).await?;
        wait_for_lifetime(lab, "eth0", false).await?;

        // The route of wicked has no preferred source.
        run_ip_commands(lab, "w11", &[&dhcp_route("")]).await?;
        wait_for_lifetime(lab, "eth0", true).await?;

        run_ip_commands(lab, "w11", &[&networkd]).await?;
        wait_for_lifetime(lab, "eth0", false).await?;

        // dhcpcd and NetworkManager set noprefixroute, which Linux can't add to an existing IPv4 address.
        let dhcpcd = dhcp_route("src 10.31.188.99");
        let leased = "address add 10.31.188.99/16 dev eth0 noprefixroute";
        run_ip_commands(lab, "w11", &[leased, &dhcpcd]).await?;
        wait_for_lifetime(lab, "eth0", true).await
    })
}

/// Moves all addresses and routes of eth0 to a new bridge, without their marks and lifetimes, as Kube-OVN does.
const MOVE_TO_BRIDGE: &str = r#"
    ip link add br0 address $(ip -brief link show eth0 | awk '{print $3}') type bridge mcast_snooping 0
    routes=$(ip -4 route show | grep ' via .* dev eth0' | sed 's/^/route replace /; s/dev eth0/dev br0/')
    addresses=$(ip -oneline address show dev eth0 scope global |
        awk '{print "address del", $4, "dev eth0"; print "address add", $4, "dev br0", ($3 == "inet6" ? "nodad" : "")}')
    printf '%s\n' "$addresses" 'link set br0 up' 'link set eth0 master br0' "$routes" | ip -force -batch - || true"#;

#[test]
fn copied_vips_are_adopted_and_leave_in_a_drain() -> Result<()> {
    with_services(async |lab, _| {
        for vip in [VIP_V4, VIP_V6] {
            lab.wait_for_holders(vip, None, &["w11"], WAIT_TIMEOUT).await?;
        }
        lab.exec("w11", ["sh", "-ec", MOVE_TO_BRIDGE]).await?;
        wait_for_lifetime(lab, "br0", true).await?;

        // A service proxy's own interface is left alone, and so is a floating IP that is also a routed VIP.
        let proxy_link = [
            "link add proxy0 arp off type veth peer name proxy1",
            "address add 10.31.200.2/32 dev proxy0",
            "address add 10.200.0.1/32 dev br0",
        ];
        run_ip_commands(lab, "w11", &proxy_link).await?;

        assert_stays("both stay", Duration::from_secs(2), async || {
            for (device, vip) in [("proxy0", VIP_V4), ("br0", ROUTED_VIP)] {
                let kept = lab.exec("w11", ["ip", "address", "show", "dev", device]).await?;
                ensure!(kept.contains(vip), "{kept}");
            }
            Ok(())
        })
        .await?;
        run_ip_commands(lab, "w11", &["link del proxy0"]).await?;

        let node = &lab.node("w11")?.name;
        lab.run_plugin(["drain", node]).await?.into_stdout()?;
        for vip in [VIP_V4, VIP_V6] {
            lab.wait_for_holders(vip, None, &["m"], WAIT_TIMEOUT).await?;
        }

        // An address that appears while the agent doesn't have the VIP stays, so the node isn't drained.
        tokio::time::sleep(Duration::from_secs(10)).await;
        run_ip_commands(lab, "w11", &["address add 10.31.200.2/16 dev br0"]).await?;
        wait_until("drain fails", WAIT_TIMEOUT, async || {
            let drain = lab.run_plugin(["drain", node, "--timeout", "1s"]).await?;
            ensure!(drain.stdout.contains("still has 10.31.200.2"), "{}", drain.stdout);
            ensure!(drain.into_stdout().is_err(), "it reports success");
            Ok(())
        })
        .await
    })
}

#[test]
fn readded_node_address_stays_primary() -> Result<()> {
    with_services(async |lab, product| {
        let ns = wait_for_holder(lab, VIP_V4).await?;
        ensure!(ns == "w11", "by the election w11 announces {VIP_V4}, not {ns}");

        let node_address = "10.31.188.11/16";
        for promotes in ["1", "0"] {
            let setting = format!("echo {promotes} >/proc/sys/net/ipv4/conf/eth0/promote_secondaries");
            lab.exec("w11", ["sh", "-c", &setting]).await?;

            // As a DHCP client does it: off and on again. The routes through it go with it.
            let routes = lab.exec("w11", ["ip", "-4", "route", "show", "proto", "boot"]).await?;
            let restored: Vec<String> = routes.lines().map(|route| format!("route replace {route}")).collect();
            let mut commands = vec![
                "address del 10.31.188.11/16 dev eth0",
                "address add 10.31.188.11/16 brd + dev eth0",
            ];
            commands.extend(restored.iter().map(String::as_str));
            run_ip_commands(lab, "w11", &commands).await?;

            wait_until("it has both, its own first", WAIT_TIMEOUT, async || {
                let output = lab
                    .exec("w11", ["ip", "-4", "-brief", "address", "show", "dev", "eth0"])
                    .await?;
                let positions = [node_address, VIP_V4].map(|address| output.find(address));
                ensure!(
                    positions[0].is_some() && positions[1].is_some() && positions[0] < positions[1],
                    "{output}"
                );
                let route = lab.exec("w11", ["ip", "route", "get", "10.31.188.200"]).await?;
                ensure!(route.contains("src 10.31.188.11 "), "{route}");
                Ok(())
            })
            .await?;
        }

        // With the kernel's default, removing a VIP removes no other address.
        lab.kubectl(["delete", "service", "local"]).await?;
        wait_until("it is withdrawn", WAIT_TIMEOUT, async || {
            let addresses = node_addresses(lab, "w11").await?;
            ensure!(
                !addresses.contains(VIP_V4) && !addresses.contains(VIP_V6),
                "{addresses}"
            );
            Ok(())
        })
        .await?;
        let addresses = node_addresses(lab, "w11").await?;
        ensure!(
            addresses.contains(node_address),
            "the node's own address stays: {addresses}"
        );
        product.agents.get("w11").context("no agent")?.ensure_running()
    })
}

#[test]
fn idle_agent_writes_nothing_and_uses_little_cpu() -> Result<()> {
    with_services(async |lab, product| {
        wait_for_holder(lab, VIP_V4).await?;
        wait_for_holder(lab, ROUTED_VIP).await?;
        let agent = product.agents.get("w11").context("no agent")?;

        wait_until("duplicate address detection has ended", WAIT_TIMEOUT, async || {
            let tentative = lab.exec("w11", ["ip", "address", "show", "tentative"]).await?;
            ensure!(!tentative.contains("inet6"), "{tentative}");
            Ok(())
        })
        .await?;
        wait_until_idle(lab, "with a configuration").await?;

        let monitor = lab.start_process("w11", "monitor", ["ip", "monitor", "address", "link", "route"], &[])?;
        let before = process_usage(agent.pid())?;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let after = process_usage(agent.pid())?;

        ensure!(monitor.log().trim().is_empty(), "{}", monitor.log());
        let (ticks, writes) = (after.0 - before.0, after.1 - before.1);
        println!("in 5 s at rest: {ticks} hundredths of CPU time, {writes} system calls that write to files");
        // Gossip and heartbeats continue, perhaps in a debug build. `bench-watch` and `bench-scale` measure the real
        // figure.
        ensure!(ticks < 250, "{ticks} hundredths of a second of 5 s");
        monitor.kill().await?;

        // A configuration that applies to no node.
        let unmatched_selector = json!({"spec": {"nodeSelector": {"matchLabels": {"no": "node"}}}}).to_string();
        merge_patch(lab, "lbna/default", &unmatched_selector).await?;
        wait_until("the nodes hold nothing", WAIT_TIMEOUT, async || {
            let output = node_addresses(lab, "w11").await?;
            ensure!(!output.contains(VIP_V4) && !output.contains(ROUTED_VIP), "{output}");
            Ok(())
        })
        .await?;
        wait_until_idle(lab, "without one").await
    })
}

async fn reconcile_count(lab: &Lab) -> Result<f64> {
    let metrics = lab.agent_metrics("w11").await?;
    let samples = metrics
        .lines()
        .filter(|line| line.starts_with("purelb_lbnodeagent_looks_total"));
    samples
        .map(|line| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?))
        .sum()
}

/// Checks that nothing wakes the agents once they have handled the last change.
async fn wait_until_idle(lab: &Lab, when: &str) -> Result<()> {
    wait_until(&format!("the agent is at rest {when}"), WAIT_TIMEOUT, async || {
        let before = reconcile_count(lab).await?;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let reconciles = reconcile_count(lab).await? - before;

        // A Node's heartbeat may cause a reconcile. A busy loop would cause thousands.
        ensure!(reconciles <= 5.0, "it reconciled {reconciles} times in 5 s");
        Ok(())
    })
    .await
}

/// CPU time in hundredths of a second, and system calls that write.
fn process_usage(pid: i32) -> Result<(u64, u64)> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields: Vec<&str> = stat.rsplit_once(')').context("stat")?.1.split_whitespace().collect();
    let ticks = fields.get(11..13).context("times")?.iter().map(|n| n.parse::<u64>());

    let io = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    let writes = io
        .lines()
        .find_map(|line| line.strip_prefix("syscw: "))
        .context("syscw")?;
    Ok((ticks.sum::<Result<u64, _>>()?, writes.parse()?))
}

#[test]
fn purelb_leftovers_are_adopted_and_foreign_kept() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        lab.install().await?;

        // A crashed PureLB: permanent addresses without a mark, on the interface its annotations name and on its dummy.
        for command in [
            vec![
                "address add 10.31.200.2/16 brd + dev eth0",
                "address add fd00:10:31::c8:1/64 dev eth0",
            ],
            // The address of a deleted Service, and a foreign one that looks like a VIP.
            vec![
                "address add 10.31.200.29/16 dev eth0",
                "address add 10.31.199.1/16 dev eth0",
            ],
            vec![
                "link add kube-lb0 type veth peer name kube-lb0-peer",
                "link set kube-lb0 up arp off",
                "link set kube-lb0-peer up",
                "address add 10.200.0.1/32 dev kube-lb0",
                "address add 10.200.0.7/32 dev kube-lb0",
                "address add 10.66.0.1/32 dev kube-lb0",
            ],
        ] {
            run_ip_commands(&lab, "w11", &command).await?;
        }

        lab.apply(&objects_yaml()).await?;
        for (name, addresses, group) in [
            ("local", vec![VIP_V4, VIP_V6], "default"),
            ("routed", vec![ROUTED_VIP], "routed"),
        ] {
            let ingress: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
            let status = json!({"loadBalancer": {"ingress": ingress}});
            lab.patch_status("service", "default", name, status).await?;
            let from = format!("purelb.io/allocated-from={group}");
            lab.kubectl(["annotate", "service", name, "purelb.io/allocated-by=PureLB", &from])
                .await?;
        }

        lab.start_product().await?;
        wait_until("what is gone is taken off", WAIT_TIMEOUT, async || {
            let addresses = node_addresses(&lab, "w11").await?;
            ensure!(!addresses.contains("10.200.0.7/"), "{addresses}");
            Ok(())
        })
        .await?;
        assert_stays("the rest is there", Duration::from_secs(1), async || {
            let addresses = node_addresses(&lab, "w11").await?;
            for text in ["10.31.200.2/16", "fd00:10:31::c8:1/128", "10.200.0.1/32"] {
                ensure!(addresses.contains(text), "{text} of a Service is kept: {addresses}");
            }
            for text in ["10.31.200.29/16", "10.31.199.1/16", "10.66.0.1/32", "10.31.188.11/16"] {
                ensure!(addresses.contains(text), "{text} is not ours: {addresses}");
            }
            Ok(())
        })
        .await?;

        // The addresses are now managed, so they are withdrawn with their Services.
        lab.kubectl(["delete", "service", "local", "routed"]).await?;
        wait_until("they are withdrawn", WAIT_TIMEOUT, async || {
            let addresses = node_addresses(&lab, "w11").await?;
            for vip in [VIP_V4, VIP_V6, ROUTED_VIP] {
                ensure!(!addresses.contains(&format!(" {vip}/")), "{addresses}");
            }
            Ok(())
        })
        .await
    })
}

/// Stores a `dummyInterface` under a definition without its validation rule, and restores the definition.
async fn store_invalid_dummy_name(lab: &Lab, patch: &str) -> Result<()> {
    for (_, definition) in crds::manifest::definitions() {
        lab.apply(&json!(definition).to_string().replace("[/:%]", "[/%]"))
            .await?;
    }
    wait_until("the name is stored", WAIT_TIMEOUT, async || {
        merge_patch(lab, "lbna/default", patch).await
    })
    .await?;
    lab.install().await
}

#[test]
fn bad_dummy_interface_is_refused_or_reported_and_keeps_all_vips() -> Result<()> {
    with_services(async |lab, _| {
        let patch = |name: &str| json!({"spec": {"local": {"dummyInterface": name}}}).to_string();
        let check_vips = async || {
            let addresses = node_addresses(lab, "w11").await?;
            let is_held = |vip: &&str| addresses.contains(&format!(" {vip}/"));
            ensure!([VIP_V4, VIP_V6, ROUTED_VIP].iter().all(is_held), "{addresses}");
            Ok(())
        };
        wait_until("w11 has all VIPs", WAIT_TIMEOUT, check_vips).await?;

        for name in ["lo:vip", "lb%d", "a b", "default"] {
            let result = merge_patch(lab, "lbna/default", &patch(name)).await;
            let error = format!("{:#}", result.err().with_context(|| format!("{name} was accepted"))?);
            ensure!(error.contains("not a valid interface name"), "{error}");
        }

        let problem = KubectlQuery::lbnode(lab, "w11", "{.status.problem}")?;
        store_invalid_dummy_name(lab, &patch("lo:vip")).await?;
        problem
            .wait_for_texts(&["lo:vip", "uses kube-lb0"], WAIT_TIMEOUT)
            .await?;
        check_vips().await?;

        // The stored name doesn't block other edits.
        merge_patch(lab, "lbna/default", r#"{"spec":{"local":{"detectConflicts":false}}}"#).await?;

        merge_patch(lab, "lbna/default", &patch("eth0")).await?;
        problem
            .wait_for_texts(&["eth0", "own interfaces"], WAIT_TIMEOUT)
            .await?;
        check_vips().await?;

        merge_patch(lab, "lbna/default", &patch("lb1")).await?;
        lab.wait_for_holders(ROUTED_VIP, Some("lb1"), &["m", "w11"], WAIT_TIMEOUT)
            .await?;
        check_vips().await
    })
}
