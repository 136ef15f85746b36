//! BGP: FRR on the router, BIRD on the nodes, each started only by the tests that need it.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::lab::Lab;
use crate::net::{LabNode, ROUTER_IPV4, ROUTER_IPV6};
use crate::process::{CommandSpec, Process};
use crate::wait::wait_until;

/// The router's autonomous system.
pub const ROUTER_AS: u32 = 64512;
/// The cluster's autonomous system.
pub const CLUSTER_AS: u32 = 64515;

const FRR_DIR: &str = "/run/frr/lab";

/// FRR (zebra and bgpd) on the lab's router. Dropping the handle leaves it running.
#[derive(Clone)]
pub struct FrrRouter {
    lab: Lab,
    processes: Vec<Process>,
}

/// BIRD on a node. Dropping the handle leaves it running.
#[derive(Clone)]
pub struct NodeBird {
    lab: Lab,
    node: LabNode,
    process: Process,
}

impl Lab {
    /// Starts FRR on the router as AS 64512, with these nodes as its neighbors in AS 64515, by IPv4 and IPv6.
    ///
    /// Returns when bgpd responds; sessions come up when BIRD runs on the nodes.
    pub async fn start_frr(&self, neighbors: &[&str]) -> Result<FrrRouter> {
        let nodes = neighbors
            .iter()
            .map(|node| self.node(node))
            .collect::<Result<Vec<_>>>()?;

        self.exec(
            "router",
            ["install", "-d", "-o", "frr", "-g", "frr", "/run/frr", FRR_DIR],
        )
        .await?;
        std::fs::write(self.host_path(&format!("{FRR_DIR}/zebra.conf")), "hostname router\n")?;
        std::fs::write(self.host_path(&format!("{FRR_DIR}/bgpd.conf")), frr_config(&nodes))?;

        let mut processes = Vec::new();
        for daemon in ["zebra", "bgpd"] {
            let program = format!("/usr/lib/frr/{daemon}");
            let config = format!("{FRR_DIR}/{daemon}.conf");
            let pid_file = format!("{FRR_DIR}/{daemon}.pid");
            let argv = [
                &program,
                "-N",
                "lab",
                "-u",
                "frr",
                "-g",
                "frr",
                "--vty_socket",
                FRR_DIR,
                "-f",
                &config,
                "-i",
                &pid_file,
                "--log",
                "stdout",
            ];
            processes.push(self.start_process("router", daemon, argv, &[])?);
            // bgpd gives up for a while when zebra is not there yet.
            wait_until(&format!("{daemon} answers"), Duration::from_secs(10), async || {
                processes.iter().try_for_each(Process::ensure_running)?;
                let argv = ["vtysh", "--vty_socket", FRR_DIR, "-d", daemon, "-c", "show version"];
                self.exec("router", argv).await
            })
            .await?;
        }

        Ok(FrrRouter {
            lab: self.clone(),
            processes,
        })
    }

    /// Starts BIRD on a node as AS 64515, with the router as its neighbor: it exports the addresses of kube-lb0 and
    /// imports nothing.
    pub async fn start_bird(&self, node: &str) -> Result<NodeBird> {
        let node = self.node(node)?.clone();
        let name = format!("bird-{}", node.ns);
        let (config, socket) = (format!("/run/lab/{name}.conf"), bird_socket(&node));
        std::fs::write(self.host_path(&config), bird_config(&node))?;
        let process = self.start_process(&node.ns, &name, ["bird", "-f", "-c", &config, "-s", &socket], &[])?;

        let bird = NodeBird {
            lab: self.clone(),
            node,
            process,
        };
        wait_until("BIRD answers", Duration::from_secs(10), async || {
            bird.process.ensure_running()?;
            bird.birdc("show status").await
        })
        .await?;
        Ok(bird)
    }

    /// The next hops of exactly this destination in the kernel's table of a namespace, in order; none where it has no
    /// route.
    pub async fn next_hops(&self, ns: &str, destination: &str) -> Result<Vec<IpAddr>> {
        let family = if destination.contains(':') { "-6" } else { "-4" };
        let argv = ["ip", "-json", family, "route", "show", "exact", destination];
        let output = self.run_program(ns, CommandSpec::new(argv)).await?.into_stdout()?;
        let routes: Vec<serde_json::Value> = serde_json::from_str(if output.is_empty() { "[]" } else { &output })?;

        let mut hops = Vec::new();
        for route in &routes {
            // One gateway is the route's own, several are in a list.
            let multipath = route["nexthops"].as_array().map(Vec::as_slice).unwrap_or_default();
            for hop in multipath.iter().chain([route]) {
                let gateway = hop["gateway"].as_str().or_else(|| hop["via"]["host"].as_str());
                if let Some(gateway) = gateway {
                    hops.push(gateway.parse().with_context(|| format!("the gateway {gateway:?}"))?);
                }
            }
        }

        hops.sort_unstable();
        Ok(hops)
    }
}

impl FrrRouter {
    /// Runs a command of FRR's shell, for example `show ip bgp summary`.
    pub async fn vtysh(&self, command: &str) -> Result<String> {
        self.lab
            .exec("router", ["vtysh", "--vty_socket", FRR_DIR, "-c", command])
            .await
    }

    /// Stops bgpd and zebra, which take their routes out of the kernel.
    pub async fn stop(self) -> Result<()> {
        for process in self.processes.iter().rev() {
            process.stop().await?;
        }
        Ok(())
    }
}

impl NodeBird {
    /// Runs a command of BIRD's shell, for example `show protocols`.
    pub async fn birdc(&self, command: &str) -> Result<String> {
        let socket = bird_socket(&self.node);
        let argv = ["birdc", "-s", &socket].into_iter().chain(command.split_whitespace());
        self.lab.exec(&self.node.ns, argv).await
    }

    /// Stops BIRD, whose sessions end in order.
    pub async fn stop(self) -> Result<()> {
        self.process.stop().await.map(drop)
    }
}

fn bird_socket(node: &LabNode) -> String {
    format!("/run/lab/bird-{}.ctl", node.ns)
}

/// The router as in the walkthrough, and with IPv6.
fn frr_config(neighbors: &[&LabNode]) -> String {
    let for_each_neighbor =
        |line: &dyn Fn(&LabNode) -> String| neighbors.iter().map(|node| line(node)).collect::<String>();
    let remote_as_lines = for_each_neighbor(&|node| {
        format!(
            " neighbor {} remote-as {CLUSTER_AS}\n neighbor {} remote-as {CLUSTER_AS}\n",
            node.ipv4, node.ipv6
        )
    });
    let ipv4 = for_each_neighbor(&|node| format!("  neighbor {} activate\n", node.ipv4));
    let ipv6 = for_each_neighbor(&|node| format!("  neighbor {} activate\n", node.ipv6));

    format!(
        "hostname router\n\
         router bgp {ROUTER_AS}\n \
         bgp router-id {ROUTER_IPV4}\n \
         no bgp ebgp-requires-policy\n \
         no bgp default ipv4-unicast\n \
         timers bgp 3 9\n\
         {remote_as_lines} \
         address-family ipv4 unicast\n  maximum-paths 8\n{ipv4} exit-address-family\n \
         address-family ipv6 unicast\n  maximum-paths 8\n{ipv6} exit-address-family\n"
    )
}

/// The node as in the walkthrough, and with IPv6.
fn bird_config(node: &LabNode) -> String {
    let export = "import none; export where source ~ [ RTS_STATIC, RTS_BGP, RTS_DEVICE ];";
    // A starting FRR refuses a session until it knows its interfaces. BIRD would then wait for a minute.
    let timers = "connect delay time 1; error wait time 1, 30;";
    let LabNode { ipv4, ipv6, .. } = node;
    format!(
        "log stderr all;\n\
         router id {ipv4};\n\
         protocol device {{ scan time 1; }}\n\
         protocol direct {{ ipv4; ipv6; interface \"*-lb0\"; }}\n\
         protocol bgp uplink1 {{\n  \
           local {ipv4} as {CLUSTER_AS};\n  neighbor {ROUTER_IPV4} external as {ROUTER_AS};\n  {timers}\n  \
           ipv4 {{ {export} }};\n\
         }}\n\
         protocol bgp uplink1_v6 {{\n  \
           local {ipv6} as {CLUSTER_AS};\n  neighbor {ROUTER_IPV6} external as {ROUTER_AS};\n  {timers}\n  \
           ipv6 {{ {export} }};\n\
         }}\n"
    )
}
