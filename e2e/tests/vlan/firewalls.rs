//! Real ufw and firewalld on all nodes, with the commands of `docs/firewall.md`.
//!
//! They run in the nodes' network namespaces, on copies of their configuration, and neither load nor unload modules.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{Lab, LabOptions, join_manifests, wait_until};

use super::site::{
    CLIENTS, HOME_VIPS, VIPS, change_node_addresses, group_with_gateways, home_group, home_service, run_script,
    start_site, wait_for_answers, wait_for_answers_with_each_rp_filter, wait_for_dsr,
};
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, VERY_LONG_TIMEOUT};

const PAGE: &str = include_str!("../../../docs/firewall.md");

/// The page's commands of a program, for the nodes' network and the VLAN in both families.
fn commands_of(program: &str) -> Vec<String> {
    let lines = PAGE.lines().filter_map(|line| line.strip_prefix("    "));
    let mut commands = Vec::new();
    for line in lines.filter(|line| line.starts_with(program)) {
        for (family, nodes, pods) in [
            ("ipv4", "10.31.0.0/16", "10.244.0.0/16"),
            ("ipv4", "192.168.56.0/24", "10.244.0.0/16"),
            ("ipv6", "fd00:10:31::/64", "fd00:10:244::/48"),
            ("ipv6", "fd00:56::/64", "fd00:10:244::/48"),
        ] {
            commands.push(
                line.replace("ipv4", family)
                    .replace("192.168.1.0/24", nodes)
                    .replace("10.244.0.0/16", pods),
            );
        }
    }
    commands.dedup();
    commands
}

async fn enable_ufw(lab: &Lab, node: &str) -> Result<()> {
    let script = format!(
        "copy=/run/ufw-{node}; mkdir $copy; cp -a /etc/ufw $copy/etc; cp /usr/share/ufw/user*.rules $copy/etc; \
         sed 's/^IPT_MODULES=.*/IPT_MODULES=\"\"/; /^IPT_SYSCTL=/d' /etc/default/ufw >$copy/default; \
         mount --bind $copy/etc /etc/ufw; mount --bind $copy/default /etc/default/ufw; \
         ufw logging off; ufw allow 6443/tcp; {}; ufw --force enable",
        commands_of("ufw").join("; ")
    );
    lab.exec(node, ["unshare", "--mount", "sh", "-ec", &script])
        .await
        .map(drop)
}

async fn start_firewalld(lab: &Lab, node: &str) -> Result<()> {
    let bus = format!("unix:path=/run/bus-{node}");
    let script = format!(
        "settings=$(sed 's/^CleanupModulesOnExit=.*/CleanupModulesOnExit=no/' /etc/firewalld/firewalld.conf); \
         mount -t tmpfs none /etc/firewalld; mount -t tmpfs none /var/log; \
         echo \"$settings\" >/etc/firewalld/firewalld.conf; \
         dbus-daemon --session --fork --address={bus}; exec firewalld --nofork --nopid --log-target console"
    );
    let argv = ["unshare", "--mount", "sh", "-ec", &script];
    lab.start_process(
        node,
        &format!("firewalld-{node}"),
        argv,
        &[("DBUS_SYSTEM_BUS_ADDRESS", &bus)],
    )?;

    let run = async |command: &str| run_script(lab, node, &format!("DBUS_SYSTEM_BUS_ADDRESS={bus} {command}")).await;
    wait_until("firewalld runs", VERY_LONG_TIMEOUT, || run("firewall-cmd --state")).await?;
    run("firewall-cmd --permanent --add-port 6443/tcp").await?;
    for command in commands_of("firewall-cmd") {
        run(&command).await?;
    }
    Ok(())
}

/// Services of the nodes' network and of a VLAN respond, the latter without and with node addresses.
async fn check_services(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        let _listener = lab.in_netns(&node.ns, || TcpListener::bind("[::]:2222"))??;
        let server = SocketAddr::from((node.ipv4, 2222));
        let connection = lab.in_netns("client", || TcpStream::connect_timeout(&server, Duration::from_secs(1)))?;
        ensure!(connection.is_err(), "{} has no firewall", node.ns);

        // The firewall stalls watches that are older than connection tracking, for up to 30 s.
        lab.kill_proxy(&node.ns).await?;
        lab.start_proxy(&node.ns)?;
    }

    start_site(lab, &group_with_gateways()).await?;
    lab.apply(&join_manifests(&[&home_group(false), &home_service()]))
        .await?;
    wait_for_answers(lab, &["client", "outside"], &HOME_VIPS).await?;
    wait_for_answers_with_each_rp_filter(lab, &CLIENTS, &VIPS).await?;

    change_node_addresses(lab, "add").await?;
    wait_for_dsr(lab).await?;
    wait_for_answers_with_each_rp_filter(lab, &CLIENTS, &VIPS).await?;
    let problems = KubectlQuery::field(lab, NAMESPACE, "lbnodes", "{.items[*].status.problem}");
    problems.wait_for_value("", LONG_TIMEOUT).await
}

#[test]
#[ignore = "needs ufw: make firewalls"]
fn services_answer_behind_ufw() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        for node in lab.nodes() {
            enable_ufw(&lab, &node.ns).await?;
        }
        check_services(&lab).await
    })
}

#[test]
#[ignore = "needs firewalld: make firewalls"]
fn services_answer_behind_firewalld() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        for node in lab.nodes() {
            start_firewalld(&lab, &node.ns).await?;
        }
        check_services(&lab).await
    })
}
