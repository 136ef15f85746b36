//! Racks with the manual's values, a Service for each traffic policy, and agents that have the tunnel.
//!
//! The control plane node runs no routing daemon, so w11 is the first rack's only next hop.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use e2e::routing_daemon_pods::{node_path, render_chart_templates};
use e2e::{Lab, Process, ProductVersion, ServiceManifest, join_manifests, wait_until};
use serde_json::{Value, json};

use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, apply_with_retries, routed_dual_stack_group, wait_for_http, wait_for_ready_agent,
};
use crate::routing::flows::{OpenFlows, QUIC_PORT, check_all_alive};
use crate::routing::racks::{VALUES_FILE, VIPS, create_agent_pods, wait_for_hop_count};
use crate::routing::sessions::node_socket;
use crate::routing::start_rack_switches;

/// Each traffic policy has two VIPs, and so 100 TCP connections.
const CONNECTIONS_PER_VIP: usize = 50;
const UDP_FLOWS_PER_VIP: usize = 10;

pub(super) type Clients = Vec<(&'static str, OpenFlows)>;

#[derive(Clone, Copy, Default)]
pub(super) struct SiteOptions {
    pub(super) has_bfd: bool,
    /// Whether the agents' node IPs, and so the tunnel's outer packets, are IPv6.
    pub(super) has_ipv6_underlay: bool,
    /// Whether the UDP port isn't QUIC's. The group then forces DSR.
    pub(super) has_plain_udp: bool,
}

pub(super) struct RackSite {
    options: SiteOptions,
    pub(super) lab: Lab,
    pub(super) agents: BTreeMap<String, Process>,
    daemons: BTreeMap<String, Process>,
}

impl RackSite {
    /// Starts the switches and the product, and a Pod on each of `pod_nodes`.
    pub(super) async fn start(lab: &Lab, pod_nodes: &[&str], options: SiteOptions) -> Result<Self> {
        let mut site = Self {
            options,
            lab: lab.clone(),
            agents: BTreeMap::new(),
            daemons: BTreeMap::new(),
        };
        lab.install().await?;
        create_agent_pods(lab).await?;
        site.start_routing().await?;

        lab.start_allocator().await?;
        for node in lab.nodes() {
            site.start_agent(&node.ns, true).await?;
        }
        for node in pod_nodes {
            site.add_pod(node).await?;
        }
        site.create_services().await?;

        for node in lab.nodes() {
            site.wait_for_tunnel(&node.ns).await?;
        }
        for vip in VIPS {
            wait_for_http(lab, "outside", vip, LONG_TIMEOUT).await?;
            lab.wait_for_proxies(vip.parse()?).await?;
        }
        Ok(site)
    }

    async fn start_routing(&mut self) -> Result<()> {
        let (lab, racks) = (&self.lab, self.lab.racks());
        start_rack_switches(lab, self.options.has_bfd).await?;
        for (rack, number) in racks.iter().zip(1..) {
            for node in lab.nodes().iter().filter(|node| rack.contains(node) && node.ns != "m") {
                lab.kubectl(["label", "node", &node.name, &format!("rack={number}")])
                    .await?;
            }
        }

        // The control plane node has no routing daemon, so its usual taint must keep the Pods away.
        let taint = "node-role.kubernetes.io/control-plane:NoSchedule";
        lab.kubectl(["taint", "node", &lab.node("m")?.name, taint]).await?;

        // The manual shows two racks.
        let mut values = std::fs::read_to_string(VALUES_FILE)?;
        for (rack, number) in racks.iter().zip(1..).skip(2) {
            let system = rack.autonomous_system;
            let neighbors =
                [rack.ipv4.to_string(), rack.ipv6.to_string()].map(|ip| json!({"address": ip, "as": system}));
            let entry = json!({"name": format!("rack{number}"), "nodeSelector": {"rack": format!("{number}")},
                "localAS": system, "neighbors": neighbors});
            values = format!("{values}    - {entry}\n");
        }
        let path = lab.host_path("/run/lab/racks.yaml");
        std::fs::write(&path, values)?;
        lab.apply(&render_chart_templates(
            &["bird.yaml", "lbnodeagent-default.yaml"],
            &[&path],
        )?)
        .await?;

        for number in 1..=racks.len() {
            self.daemons
                .extend(lab.run_daemon_set(&format!("bird-rack{number}")).await?);
        }
        Ok(())
    }

    async fn create_services(&self) -> Result<()> {
        let (mut group, mut udp_name) = (routed_dual_stack_group(), "quic");
        if self.options.has_plain_udp {
            (group, udp_name) = (group.field("directServerReturn", true), "game");
        }
        let ports = json!([{"name": "http", "port": 80},
            {"name": udp_name, "port": QUIC_PORT, "protocol": "UDP", "targetPort": 80}]);
        let service = |name, number: u8| {
            let addresses = format!("10.200.0.{number},fd00:200::{number}");
            let service = ServiceManifest::web(name).group("routed").dual_stack();
            service.addresses(&addresses).ports(ports.clone())
        };
        let (cluster, local) = (service("cluster", 1), service("local", 2).policy_local());
        let manifests = join_manifests(&[&group, &cluster, &local]);
        self.lab.apply(&manifests).await.map(drop)
    }

    pub(super) async fn start_agent(&mut self, node: &str, has_tunnel: bool) -> Result<()> {
        self.start_agent_version(&ProductVersion::current()?, node, has_tunnel)
            .await
    }

    pub(super) async fn start_agent_version(
        &mut self,
        version: &ProductVersion,
        node: &str,
        has_tunnel: bool,
    ) -> Result<()> {
        let socket = node_socket(&self.lab, node, "bird=/run/purelb/bird/bird.ctl")?;
        let ipv6 = self.lab.node(node)?.ipv6.to_string();
        let mut environment = vec![
            ("PURELB_ROUTING_DAEMON", socket.as_str()),
            ("PURELB_RACK_TUNNEL", if has_tunnel { "true" } else { "false" }),
        ];
        environment.extend(self.options.has_ipv6_underlay.then_some(("PURELB_HOST", ipv6.as_str())));
        let agent = self
            .lab
            .start_agent_version_with_env(version, node, &environment)
            .await?;
        self.agents.insert(node.to_owned(), agent);
        wait_for_ready_agent(&self.lab, node).await
    }

    pub(super) fn agent(&self, node: &str) -> Result<&Process> {
        self.agents.get(node).context("no such agent")
    }

    /// The Pod has its node's name. Once deleted, it serves for the rest of the test.
    pub(super) async fn add_pod(&self, node: &str) -> Result<()> {
        let container = json!({"name": "web", "image": "web", "lifecycle": {"preStop": {"sleep": {"seconds": 600}}}});
        let spec = json!({"nodeName": self.lab.node(node)?.name, "containers": [container],
            "terminationGracePeriodSeconds": 610});
        let metadata = json!({"name": node, "labels": {"app": "web"}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        apply_with_retries(&self.lab, &pod, LONG_TIMEOUT).await
    }

    /// Outside a rollout, the daemon withdraws its routes.
    pub(super) async fn stop_daemon(&self, node: &str) -> Result<()> {
        for name in [format!("{node} bgp"), node.to_owned()] {
            self.daemons.get(&name).context("no such container")?.stop().await?;
        }
        let files = node_path(self.lab.node(node)?, "/empty/configuration");
        Ok(std::fs::remove_dir_all(self.lab.host_path(&files))?)
    }

    pub(super) async fn start_daemon(&mut self, set: &str, node: &str) -> Result<()> {
        self.daemons.extend(self.lab.run_daemon_pod(set, node).await?);
        Ok(())
    }

    /// Waits until the node reports its tunnel, and queries all other nodes in both IP families.
    pub(super) async fn wait_for_tunnel(&self, node: &str) -> Result<()> {
        let status = KubectlQuery::lbnode(&self.lab, node, "{.status.forwarding.tunnel}")?;
        status.wait_for_value("true", LONG_TIMEOUT).await?;
        self.wait_for_queried_peers(node, self.lab.nodes().len() - 1).await
    }

    pub(super) async fn wait_for_queried_peers(&self, node: &str, count: usize) -> Result<()> {
        wait_until(&format!("{node} queries {count} peers"), LONG_TIMEOUT, async || {
            for family in ["ip", "ip6"] {
                let command = ["nft", "-j", "list", "map", family, "purelb-flows", "next-routed"];
                let listing: Value = serde_json::from_str(&self.lab.exec(node, command).await?)?;
                let elements = listing.pointer("/nftables/1/map/elem").and_then(Value::as_array);
                ensure!(elements.map_or(0, Vec::len) == count, "{listing}");
            }
            Ok(())
        })
        .await
    }

    /// Waits until the spine has this many racks for the `Cluster` Service, and for the `Local` one.
    pub(super) async fn wait_for_racks(&self, cluster: usize, local: usize) -> Result<()> {
        for (vip, count) in VIPS.into_iter().zip([cluster, cluster, local, local]) {
            wait_for_hop_count(&self.lab, "router", vip, count).await?;
        }
        Ok(())
    }

    pub(super) fn open_clients(&self) -> Result<Clients> {
        let open = |vip| {
            Ok((
                vip,
                OpenFlows::open(&self.lab, vip, CONNECTIONS_PER_VIP, UDP_FLOWS_PER_VIP)?,
            ))
        };
        VIPS.into_iter().map(open).collect()
    }

    /// Checks that all connections work, and that some of them cross the tunnel.
    pub(super) async fn check_moved(&self, clients: &mut Clients, stage: &str) -> Result<()> {
        let before = self.count_tunneled_requests().await?;
        check_all_alive(clients, stage)?;
        ensure!(
            self.count_tunneled_requests().await? > before,
            "{stage}: no connection has moved"
        );
        Ok(())
    }

    /// Counts the clients' TCP packets that have left a tunnel since the first call.
    pub(super) async fn count_tunneled_requests(&self) -> Result<u64> {
        let table =
            "table inet test { counter requests {}; chain count { type filter hook prerouting priority -300; }; }
            flush chain inet test count
            add rule inet test count iifname purelb-tunnel tcp dport 80 counter name requests";
        let mut total = 0;
        for node in self.lab.nodes() {
            self.lab.exec(&node.ns, ["nft", table]).await?;
            let listing = self
                .lab
                .exec(&node.ns, "nft -j list counter inet test requests".split(' '))
                .await?;
            let listing: Value = serde_json::from_str(&listing)?;
            total += listing
                .pointer("/nftables/1/counter/packets")
                .and_then(Value::as_u64)
                .context("no counter")?;
        }
        Ok(total)
    }

    pub(super) async fn run_verb(&self, verb: &str, node: &str) -> Result<String> {
        let output = self.lab.run_plugin([verb, &self.lab.node(node)?.name]).await?;
        Ok(output.stdout + &output.stderr)
    }
}
