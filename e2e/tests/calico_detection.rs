//! Agents keep VIPs where Calico doesn't take them for the node IP, and give them up if it does. The tests write Calico's
//! DaemonSet and annotations.

use anyhow::{Result, ensure};
use e2e::failover_fixture::{VIP6, ipv6_service};
use e2e::{
    FailoverFixture, GroupManifest, Lab, LabOptions, NODES, ProxyMode, ServiceManifest, assert_stays, join_manifests,
    wait_until,
};
use serde_json::json;

use crate::fixtures::calico::{FIRST_FOUND, annotate_node, annotate_real_ips, apply_calico_node};
use crate::fixtures::{
    KubectlQuery, PROBE_MARGIN, WAIT_TIMEOUT, options_with_proxy, wait_for_announced_reason, wait_for_http,
    wait_for_sole_holder,
};

const ROUTED_VIPS: [&str; 2] = ["198.18.7.1", "198.18.7.2"];
const INTERNAL_IP: &str = "IP=autodetect IP_AUTODETECTION_METHOD=kubernetes-internal-ip IP6=autodetect \
                           IP6_AUTODETECTION_METHOD=kubernetes-internal-ip";
/// The name prefixes of a lab's interfaces that `first-found` skips.
const SKIPPED_PREFIXES: [&str; 4] = ["lo", "cni", "veth", "dummy"];

fn routed_services() -> String {
    join_manifests(&[
        &GroupManifest::remote("routed", "198.18.7.1-198.18.7.2", "198.18.7.0/24"),
        &ServiceManifest::web("first").group("routed"),
        &ServiceManifest::web("second").group("routed"),
    ])
}

async fn wait_for_routed_holders(lab: &Lab, holders: &[&str]) -> Result<()> {
    for vip in ROUTED_VIPS {
        lab.wait_for_holders(vip, Some("kube-lb0"), holders, WAIT_TIMEOUT)
            .await?;
    }
    Ok(())
}

async fn wait_for_problem(lab: &Lab, node: &str, expected: &str) -> Result<()> {
    let problem = KubectlQuery::lbnode(lab, node, "{.status.problem}")?;
    problem.wait_for_text(expected, WAIT_TIMEOUT).await
}

#[test]
fn routed_vips_leave_node_whose_calico_took_one() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        lab.apply(&routed_services()).await?;
        annotate_node(&lab, "w11", "IPv4Address=10.31.188.11/16").await?;
        wait_for_routed_holders(&lab, &["m", "w11", "w12"]).await?;

        annotate_node(&lab, "w11", "IPv4Address=198.18.7.1/32").await?;
        wait_for_routed_holders(&lab, &["m", "w12"]).await?;
        wait_for_problem(&lab, "w11", "Set IP_AUTODETECTION_METHOD=kubernetes-internal-ip").await?;

        // Calico finds the right address again, and would take a routed one if these came back.
        annotate_node(&lab, "w11", "IPv4Address=10.31.188.11/16").await?;
        assert_stays("w11 has only its local address", 3 * PROBE_MARGIN, async || {
            lab.check_holders(ROUTED_VIPS[0], None, &["m", "w12"]).await?;
            fixture.check_sole_owner("w11").await
        })
        .await?;
        let check = lab.run_plugin(["check"]).await?.stdout;
        ensure!(check.contains("PLB222"), "{check}");

        for node in ["m", "w12"] {
            annotate_node(&lab, node, "IPv4Address=198.18.7.2/32").await?;
        }
        wait_for_routed_holders(&lab, &[]).await?;
        wait_for_announced_reason(&lab, "first", "NoInterface").await?;

        fixture.agent("w11")?.stop().await?;
        lab.start_agent("w11").await?;
        wait_for_routed_holders(&lab, &["w11"]).await?;
        wait_for_announced_reason(&lab, "first", "PartlyAnnounced").await
    })
}

#[test]
fn unhidden_local_vip_moves_if_calico_took_it() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        lab.set_hidden(Some(false)).await?;
        lab.apply(&ipv6_service()).await?;
        let vip = VIP6.to_string();
        let owner = wait_for_sole_holder(&lab, &vip, Some("eth0"), WAIT_TIMEOUT).await?;

        annotate_node(&lab, &owner, &format!("IPv6Address={vip}/64")).await?;
        wait_for_problem(&lab, &owner, "Set IP6_AUTODETECTION_METHOD=kubernetes-internal-ip").await?;
        wait_until("another node has the address", WAIT_TIMEOUT, async || {
            let holders = lab.nodes_with_address(&vip, Some("eth0")).await?;
            ensure!(holders.len() == 1 && !holders.contains(&owner), "it is on {holders:?}");
            Ok(())
        })
        .await?;

        wait_for_http(&lab, "client", &vip, WAIT_TIMEOUT).await?;
        fixture.check_sole_owner("w11").await
    })
}

/// Checks that `first-found` would choose the real IP on each node, in both IP families. It takes the first address of
/// the newest interface that it doesn't skip.
pub(crate) async fn check_first_found_takes_real_ips(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        for (family, real_ip) in [("-4", node.ipv4.to_string()), ("-6", node.ipv6.to_string())] {
            let argv = ["ip", family, "-brief", "address", "show", "scope", "global"];
            let output = lab.exec(&node.ns, argv).await?;
            let is_considered = |line: &&str| !SKIPPED_PREFIXES.iter().any(|prefix| line.starts_with(prefix));
            let mut lines = output.lines().rev().filter(is_considered);
            let first = lines.find_map(|line| line.split_whitespace().nth(2)?.split('/').next());
            ensure!(
                first == Some(&real_ip),
                "on {}, Calico takes {first:?}:\n{output}",
                node.ns
            );
        }
    }
    Ok(())
}

/// Waits until all nodes have the routed VIPs on `interface`, and on no other.
async fn wait_for_interface(lab: &Lab, interface: &str) -> Result<()> {
    let nodes: Vec<&str> = lab.nodes().iter().map(|node| node.ns.as_str()).collect();
    for vip in ROUTED_VIPS {
        lab.wait_for_holders(vip, Some(interface), &nodes, WAIT_TIMEOUT).await?;
    }
    for node in nodes {
        let reported = KubectlQuery::lbnode(lab, node, "{.status.dummyInterfaces}")?;
        reported
            .wait_for_value(&json!([interface]).to_string(), WAIT_TIMEOUT)
            .await?;
    }
    Ok(())
}

/// Without DSR, a stopping agent would leave its VIPs for its successor.
async fn wait_for_dsr(lab: &Lab) -> Result<()> {
    for node in NODES {
        let state = KubectlQuery::lbnode(lab, node, "{.status.forwarding.reason}")?;
        state.wait_for_value("On", WAIT_TIMEOUT).await?;
    }
    Ok(())
}

/// Removes the agents' right to read Calico's DaemonSet. [`Lab::install`] restores it.
async fn revoke_right(lab: &Lab) -> Result<()> {
    let pointer = "/rules/2/resourceNames/0";
    let patch = json!([
        {"op": "test", "path": pointer, "value": "calico-node"},
        {"op": "replace", "path": pointer, "value": "other"},
    ]);
    let patch = format!("--patch={patch}");
    lab.kubectl(["patch", "clusterrole", "purelb:lbnodeagent", "--type=json", &patch])
        .await
        .map(drop)
}

/// Replaces Calico's Pods with ones from the current template.
async fn roll_out_calico(lab: &Lab) -> Result<()> {
    let command = "delete pods -n kube-system -l k8s-app=calico-node --force";
    lab.kubectl(command.split(' ')).await.map(drop)
}

#[test]
fn routed_vips_stay_out_of_calicos_sight() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        annotate_real_ips(&lab).await?;
        apply_calico_node(&lab, FIRST_FOUND).await?;
        let product = lab.start_product().await?;
        lab.apply(&routed_services()).await?;
        for vip in ROUTED_VIPS {
            lab.wait_for_holders(vip, None, &NODES, WAIT_TIMEOUT).await?;
        }
        check_first_found_takes_real_ips(&lab).await?;
        wait_for_interface(&lab, "dummy-lb0").await?;

        // A killed agent leaves its VIPs behind, and a stopped one leaves only the interface.
        let mut agents = [product.agent("w11")?.clone(), product.agent("w12")?.clone()];
        for can_read in [true, false] {
            if !can_read {
                revoke_right(&lab).await?;
            }
            wait_for_dsr(&lab).await?;
            agents[0].kill().await?;
            agents[1].stop().await?;
            lab.check_holders(ROUTED_VIPS[0], None, &["m", "w11"]).await?;
            agents = [lab.start_agent("w11").await?, lab.start_agent("w12").await?];
            for agent in &agents {
                agent.wait_for_log("go to dummy-lb0", WAIT_TIMEOUT).await?;
            }
            wait_for_interface(&lab, "dummy-lb0").await?;
            check_first_found_takes_real_ips(&lab).await?;
        }
        agents[1].wait_for_log("refuses with 403", WAIT_TIMEOUT).await?;

        // With another method, the VIPs only return to `kube-lb0` once they have left the node.
        lab.install().await?;
        apply_calico_node(&lab, INTERNAL_IP).await?;
        roll_out_calico(&lab).await?;
        assert_stays("the VIPs stay", 3 * PROBE_MARGIN, async || {
            lab.check_holders(ROUTED_VIPS[0], Some("dummy-lb0"), &NODES).await
        })
        .await?;
        wait_for_dsr(&lab).await?;
        agents[1].stop().await?;
        // During a later rollout of Calico, the next agent would take an empty `dummy-lb0` as a sign of `first-found`.
        let links = lab.exec("w12", ["ip", "link"]).await?;
        ensure!(!links.contains("dummy-lb0"), "{links}");
        lab.start_agent("w12").await?;
        wait_for_routed_holders(&lab, &["w12"]).await?;

        lab.kubectl(["delete", "daemonset", "lbnodeagent", "-n", "purelb"])
            .await?;
        product.agent("m")?.stop().await?;
        let links = lab.exec("m", ["ip", "link"]).await?;
        ensure!(!links.contains("-lb0"), "{links}");
        Ok(())
    })
}

#[test]
fn routed_vips_leave_kube_lb0_only_if_calico_took_one() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::None), async |lab| {
        lab.install().await?;
        annotate_real_ips(&lab).await?;
        lab.start_product().await?;
        lab.apply(&routed_services()).await?;
        wait_for_routed_holders(&lab, &NODES).await?;

        apply_calico_node(&lab, FIRST_FOUND).await?;
        annotate_node(&lab, "w11", "IPv4Address=198.18.7.1/32").await?;
        for vip in ROUTED_VIPS {
            lab.wait_for_holders(vip, Some("dummy-lb0"), &["w11"], WAIT_TIMEOUT)
                .await?;
        }
        wait_for_routed_holders(&lab, &["m", "w12"]).await?;
        wait_for_problem(&lab, "w11", "Calico took 198.18.7.1").await?;

        annotate_real_ips(&lab).await?;
        let problem = KubectlQuery::lbnode(&lab, "w11", "{.status.problem}")?;
        problem.wait_for(WAIT_TIMEOUT, |text| !text.contains("Calico")).await?;
        lab.check_holders(ROUTED_VIPS[0], None, &NODES).await
    })
}

/// A single node places its VIPs as soon as its agent has started, so the agent must wait for the DaemonSet.
#[test]
fn only_first_found_changes_the_interface() -> Result<()> {
    const NO_BACKEND: &str = "IP=autodetect CALICO_NETWORKING_BACKEND=none";
    const ONLY_IPV6: &str = "IP=autodetect IP_AUTODETECTION_METHOD=interface=eth0 IP6=autodetect";

    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        annotate_real_ips(&lab).await?;
        lab.start_allocator().await?;
        lab.apply(&routed_services()).await?;
        for service in ["first", "second"] {
            wait_for_announced_reason(&lab, service, "NoAgent").await?;
        }

        for (variables, configured, can_read, expected) in [
            (FIRST_FOUND, "kube-lb0", true, "dummy-lb0"),
            (INTERNAL_IP, "kube-lb0", true, "kube-lb0"),
            (NO_BACKEND, "kube-lb0", true, "kube-lb0"),
            (ONLY_IPV6, "kube-lb0", true, "kube-lb0"),
            (FIRST_FOUND, "lb1", true, "lb1"),
            (FIRST_FOUND, "kube-lb0", false, "kube-lb0"),
        ] {
            apply_calico_node(&lab, variables).await?;
            let patch = format!("--patch={}", json!({"spec": {"local": {"dummyInterface": configured}}}));
            lab.kubectl([
                "patch",
                "lbnodeagent",
                "default",
                "-n",
                "purelb",
                "--type=merge",
                &patch,
            ])
            .await?;
            if !can_read {
                revoke_right(&lab).await?;
            }

            let agent = lab.start_agent("m").await?;
            wait_for_interface(&lab, expected).await?;
            agent.kill().await?;
            for interface in ["kube-lb0", "dummy-lb0", "lb1"] {
                lab.try_exec("m", ["ip", "link", "delete", interface]).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn unhidden_ipv6_vip_waits_for_calicos_new_method() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        annotate_real_ips(&lab).await?;
        apply_calico_node(&lab, FIRST_FOUND).await?;
        let fixture = FailoverFixture::start(&lab).await?;
        lab.set_hidden(Some(false)).await?;
        let vip = VIP6.to_string();
        let check_unannounced = async || {
            check_first_found_takes_real_ips(&lab).await?;
            lab.check_holders(&vip, None, &[]).await
        };

        lab.apply(&ipv6_service()).await?;
        assert_stays("no node has the VIP", 5 * PROBE_MARGIN, &check_unannounced).await?;
        let message = r#"{.status.conditions[?(@.type=="purelb.io/Announced")].message}"#;
        let message = KubectlQuery::field(&lab, "default", "service/six", message);
        message
            .wait_for_text("Set IP6_AUTODETECTION_METHOD=", WAIT_TIMEOUT)
            .await?;
        fixture.check_sole_owner("w11").await?;

        // The old Pods keep detecting, even if the agents restart.
        apply_calico_node(&lab, INTERNAL_IP).await?;
        assert_stays("no node has the VIP", 3 * PROBE_MARGIN, &check_unannounced).await?;
        for node in NODES {
            fixture.agent(node)?.stop().await?;
            let agent = lab.start_agent(node).await?;
            agent.wait_for_log("go to dummy-lb0", WAIT_TIMEOUT).await?;
        }
        assert_stays("no node has the VIP", 5 * PROBE_MARGIN, &check_unannounced).await?;

        roll_out_calico(&lab).await?;
        wait_for_sole_holder(&lab, &vip, Some("eth0"), WAIT_TIMEOUT).await?;
        wait_for_http(&lab, "client", &vip, WAIT_TIMEOUT).await?;
        Ok(())
    })
}

#[test]
fn unhidden_ipv6_vip_stays_until_calico_takes_it() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::None), async |lab| {
        lab.install().await?;
        annotate_real_ips(&lab).await?;
        lab.start_product().await?;
        lab.set_hidden(Some(false)).await?;
        lab.apply(&ipv6_service()).await?;
        let vip = VIP6.to_string();
        wait_for_announced_reason(&lab, "six", "Announced").await?;
        let owner = wait_for_sole_holder(&lab, &vip, Some("eth0"), WAIT_TIMEOUT).await?;

        apply_calico_node(&lab, FIRST_FOUND).await?;
        assert_stays("the VIP stays", 3 * PROBE_MARGIN, async || {
            lab.check_holders(&vip, None, &[&owner]).await
        })
        .await?;
        annotate_node(&lab, &owner, &format!("IPv6Address={vip}/64")).await?;
        lab.wait_for_holders(&vip, None, &[], WAIT_TIMEOUT).await?;
        annotate_real_ips(&lab).await?;

        // The node that gave up its VIP resumes without a restart.
        apply_calico_node(&lab, INTERNAL_IP).await?;
        roll_out_calico(&lab).await?;
        lab.wait_for_holders(&vip, None, &[&owner], WAIT_TIMEOUT).await
    })
}
