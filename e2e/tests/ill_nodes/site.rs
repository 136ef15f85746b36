//! A cluster with a Pod on each node, whose addresses prefer w11, and the faults that the tests apply to it.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{
    GroupManifest, Lab, NODES, ProbeMode, ProductProcesses, ROOT, ServiceManifest, TrafficProbe, assert_stays,
    join_manifests, wait_until,
};
use serde_json::json;

use crate::dsr::site::tcp_and_udp_ports;
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, SHORT_TIMEOUT, apply_with_retries, dual_stack_group, wait_for_http,
    wait_for_ready_agent,
};
use crate::vlan::site::run_script;

pub(super) const VIP: &str = "10.31.200.1";
pub(super) const VIP6: &str = "fd00:10:31::c8:1";
/// An address of m.
pub(super) const OTHER_VIP: &str = "10.31.201.1";
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Clients count as served after this time without a loss. A loss shows after a second.
const CLEAN_PERIOD: Duration = Duration::from_millis(2500);
const MAX_FALSE_ALARM: Duration = Duration::from_secs(3);

/// In the scripts, `NODE` stands for the node's namespace.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) name: &'static str,
    /// A part of the node's problem.
    pub(super) problem: &'static str,
    pub(super) action: FaultAction,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum FaultAction {
    /// Scripts on the node that cause and repair it.
    OnNode(&'static str, &'static str),
    /// Rules for the switch.
    InSwitch(&'static str),
}

pub(super) const NO_ROUTER: Fault = Fault {
    name: "no-router",
    problem: "does not answer on eth0",
    action: FaultAction::InSwitch("iifname NODE oifname router drop"),
};
pub(super) const NO_ROUTE: Fault = Fault {
    name: "no-route",
    problem: "no default route",
    action: FaultAction::OnNode("ip route del default", "ip route add default via 10.31.254.251"),
};
pub(super) const NO_FORWARDING: Fault = Fault {
    name: "no-ip-forward",
    problem: "net.ipv4.ip_forward=1",
    action: FaultAction::OnNode("sysctl -qw net.ipv4.ip_forward=0", "sysctl -qw net.ipv4.ip_forward=1"),
};
pub(super) const FIREWALL: Fault = Fault {
    name: "closed-firewall",
    problem: "firewall drops",
    action: FaultAction::OnNode(
        "nft 'table inet closed { chain forward { type filter hook forward priority 0; policy drop; }; }'",
        "nft delete table inet closed",
    ),
};
/// Spares the reports to the API server: TCP can take minutes over such a cable.
pub(super) const PACKET_LOSS: Fault = Fault {
    name: "packet-loss",
    problem: "loses packets",
    action: FaultAction::InSwitch(
        "tcp sport 6443 accept; tcp dport 6443 accept; iifname NODE numgen random mod 10 < 3 drop; \
         oifname NODE numgen random mod 10 < 3 drop",
    ),
};
pub(super) const RECEIVES_NOTHING: Fault = Fault {
    name: "receives-nothing",
    problem: "",
    action: FaultAction::InSwitch("oifname NODE drop"),
};
pub(super) const NO_VLAN: Fault = Fault {
    name: "no-vlan",
    problem: "No host answers on eth1",
    action: FaultAction::InSwitch("iifname NODE-vlan drop; oifname NODE-vlan drop"),
};

impl Fault {
    pub(super) async fn set(self, lab: &Lab, node: &str, is_active: bool) -> Result<()> {
        let table = format!("table bridge {}-NODE", self.name);
        let hook = "type filter hook forward priority 0";
        let (ns, script) = match (self.action, is_active) {
            (FaultAction::OnNode(script, _), true) | (FaultAction::OnNode(_, script), false) => {
                (node, script.to_owned())
            }
            (FaultAction::InSwitch(rules), true) => (
                ROOT,
                format!("nft '{table} {{ chain forward {{ {hook}; {rules}; }}; }}'"),
            ),
            (FaultAction::InSwitch(_), false) => (ROOT, format!("nft delete {table}")),
        };
        run_script(lab, ns, &script.replace("NODE", node)).await.map(drop)
    }
}

pub(super) fn preferring(lab: &Lab, node: &str, group: GroupManifest) -> Result<GroupManifest> {
    let labels = json!({"matchLabels": {"kubernetes.io/hostname": lab.node(node)?.name}});
    Ok(group.field("preferredNodes", json!([{"weight": 1, "preference": labels}])))
}

pub(super) struct Site<'a> {
    pub(super) lab: &'a Lab,
    pub(super) product: ProductProcesses,
}

impl<'a> Site<'a> {
    pub(super) async fn start(lab: &'a Lab) -> Result<Self> {
        lab.install().await?;
        let product = lab.start_product().await?;
        for node in lab.nodes() {
            let metadata = json!({"name": node.ns, "labels": {"app": "web"}});
            let spec = json!({"nodeName": node.name, "containers": [{"name": "web", "image": "web"}]});
            lab.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
                .await?;
        }
        lab.wait_for_ready_pods("default", "app=web", NODES.len()).await?;

        let objects = join_manifests(&[
            &preferring(lab, "w11", dual_stack_group())?,
            &preferring(lab, "m", GroupManifest::local("other", OTHER_VIP, "10.31.0.0/16"))?,
            &ServiceManifest::web("web").dual_stack().ports(tcp_and_udp_ports()),
            &ServiceManifest::web("other").group("other"),
        ]);
        apply_with_retries(lab, &objects, LONG_TIMEOUT).await?;
        let site = Self { lab, product };
        for (vip, owner) in [(VIP, "w11"), (VIP6, "w11"), (OTHER_VIP, "m")] {
            site.wait_for_owner(vip, owner).await?;
        }
        let forwarding = KubectlQuery::lbnode(lab, "w11", "{.status.forwarding.reason}")?;
        forwarding.wait_for_value("On", LONG_TIMEOUT).await?;
        Ok(site)
    }

    pub(super) async fn wait_for_owner(&self, vip: &str, owner: &str) -> Result<()> {
        self.lab.wait_for_holders(vip, None, &[owner], LONG_TIMEOUT).await?;
        wait_for_http(self.lab, "outside", vip, LONG_TIMEOUT).await
    }

    pub(super) async fn stop_agent(&self, node: &str) -> Result<()> {
        self.product
            .agents
            .get(node)
            .context("no agent")?
            .stop()
            .await
            .map(drop)
    }

    pub(super) async fn start_agent(&mut self, node: &str) -> Result<()> {
        self.product
            .agents
            .insert(node.to_owned(), self.lab.start_agent(node).await?);
        wait_for_ready_agent(self.lab, node).await
    }

    pub(super) async fn restart_agent(&mut self, node: &str) -> Result<()> {
        self.stop_agent(node).await?;
        self.start_agent(node).await
    }

    /// Waits until the addresses are where they belong, and no node ranks last.
    pub(super) async fn wait_for_sole_owner(&self) -> Result<()> {
        self.lab.wait_for_holders(VIP, None, &["w11"], LONG_TIMEOUT).await?;
        self.complaints().wait_for_value("", LONG_TIMEOUT).await
    }

    /// Fails if [`VIP`] leaves w11, or if a second node has it for longer than a false alarm on a busy machine lasts.
    pub(super) async fn check_owner_keeps_address(&self, cause: &str, seconds: u64) -> Result<()> {
        let sole_at = Cell::new(Instant::now());
        assert_stays(cause, Duration::from_secs(seconds), async || {
            let holders = self.lab.nodes_with_address(VIP, None).await?;
            if holders == ["w11"] {
                sole_at.set(Instant::now());
            }
            let is_kept = holders.iter().any(|holder| holder == "w11");
            ensure!(
                is_kept && sole_at.get().elapsed() < MAX_FALSE_ALARM,
                "it is on {holders:?}"
            );
            Ok(())
        })
        .await
    }

    /// The same, and no node ranks last or reports that it cannot serve.
    pub(super) async fn check_undisturbed(&self, cause: &str, seconds: u64) -> Result<()> {
        self.check_owner_keeps_address(cause, seconds).await?;
        let complaints = self.complaints().read().await?;
        ensure!(complaints.is_empty(), "{cause}: {complaints}");
        Ok(())
    }

    pub(super) fn complaints(&self) -> KubectlQuery<'a> {
        let path =
            r#"{.items[*].status.demotedSubnets}{.items[*].status.problems[?(@.reason=="CannotServe")].message}"#;
        KubectlQuery::field(self.lab, "purelb", "lbnodes", path)
    }

    /// Waits until all new connections from behind the router work. Returns when the last failed one began.
    pub(super) async fn wait_until_served(&self, vip: &str, mode: ProbeMode, timeout: Duration) -> Result<Duration> {
        let started = Instant::now();
        let probe = TrafficProbe::start(self.lab, "outside", mode, vip.parse()?, 80, REQUEST_INTERVAL)?;
        wait_until(&format!("{vip} serves all clients"), timeout, async || {
            let report = probe.report();
            let last_loss = report.lost_at.iter().max().copied().unwrap_or_default();
            ensure!(
                report.answered > 20 && started.elapsed() > last_loss + CLEAN_PERIOD,
                "{report}"
            );
            Ok(last_loss)
        })
        .await
    }

    pub(super) async fn check_elsewhere(&self, vip: &str, node: &str) -> Result<()> {
        let holders = self.lab.nodes_with_address(vip, None).await?;
        ensure!(
            !holders.is_empty() && holders.iter().all(|holder| holder != node),
            "{vip} is on {holders:?}"
        );
        Ok(())
    }

    pub(super) async fn check_stays_elsewhere(&self, vip: &str, node: &str, seconds: u64) -> Result<()> {
        assert_stays(&format!("{vip} avoids {node}"), Duration::from_secs(seconds), || {
            self.check_elsewhere(vip, node)
        })
        .await
    }

    pub(super) fn problem(&self, node: &str) -> Result<KubectlQuery<'a>> {
        KubectlQuery::lbnode(
            self.lab,
            node,
            r#"{.status.problems[?(@.reason=="CannotServe")].message}"#,
        )
    }

    /// Applies a fault, and checks that the node alone reports it, and that other nodes serve the address.
    pub(super) async fn fail(&self, fault: Fault, node: &str, vip: &str) -> Result<()> {
        fault.set(self.lab, node, true).await?;
        let outage = self
            .wait_until_served(vip, ProbeMode::Http, SHORT_TIMEOUT)
            .await
            .context(fault.name)?;
        println!("{} on {node}: {vip} serves all after {outage:.1?}", fault.name);

        self.problem(node)?.wait_for_text(fault.problem, LONG_TIMEOUT).await?;
        wait_until(fault.name, LONG_TIMEOUT, || self.check_elsewhere(vip, node)).await?;
        self.problem("m")?.wait_for_value("", LONG_TIMEOUT).await
    }

    /// The same for the owner, whose agent then restarts. The address returns after the repair.
    pub(super) async fn fail_and_repair_owner(&mut self, fault: Fault, vip: &str) -> Result<()> {
        self.fail(fault, "w11", vip).await?;
        self.restart_agent("w11").await?;
        self.check_stays_elsewhere(vip, "w11", 2).await.context(fault.name)?;

        fault.set(self.lab, "w11", false).await?;
        self.wait_for_owner(vip, "w11").await?;
        self.problem("w11")?.wait_for_value("", LONG_TIMEOUT).await
    }
}
