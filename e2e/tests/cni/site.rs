//! The cluster that all steps share: a Pod on each node, and Services of both policies and families that w11 announces.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use e2e::{CniPlugin, FrrRouter, Lab, NODES, ProbeMode, ProbeReport, Process, ProxyMode, TrafficProbe, wait_until};
use serde_json::json;
use tokio::time::sleep;

use super::report::LabReport;
use crate::dsr::site::DsrFixture;
use crate::fixtures::{LONG_TIMEOUT, apply_with_retries, include_node, wait_for_ready_agent};

/// The node that has all local addresses between the steps.
pub(super) const OWNER: &str = "w11";
/// The nodes that are neighbors of the router.
pub(super) const BGP_NODES: [&str; 2] = ["w11", "w12"];
/// The beginning of the local addresses of each family.
pub(super) const POOL_PREFIXES: [&str; 2] = ["10.31.100.", "fd00:10:31::100:"];
/// The node port of the Service `local`.
pub(super) const NODE_PORT: u16 = 30080;

/// The Pods' ports for the policies `Cluster` and `Local`. A client may use one source port for two Services. If both led
/// to the same port of a Pod, Cilium without kube-proxy would mix the connections up, and reset the older one.
const TARGET_PORTS: [u16; 2] = [80, 81];

/// The time between two new connections of a probe.
const CONNECT_INTERVAL: Duration = Duration::from_millis(40);
/// Cilium loads programs for each Pod, which is slow on a busy machine.
const POD_START_TIMEOUT: Duration = Duration::from_mins(10);

pub(super) struct SiteService {
    pub(super) name: &'static str,
    pub(super) policy: &'static str,
    pub(super) ip: &'static str,
    /// The address of a Service with the same policy and family in the group `routed`.
    pub(super) routed_ip: &'static str,
}

pub(super) const SERVICES: [SiteService; 4] = [
    SiteService {
        name: "cluster",
        policy: "Cluster",
        ip: "10.31.100.20",
        routed_ip: "10.200.0.1",
    },
    SiteService {
        name: "local",
        policy: "Local",
        ip: "10.31.100.21",
        routed_ip: "10.200.0.2",
    },
    SiteService {
        name: "cluster6",
        policy: "Cluster",
        ip: "fd00:10:31::100:20",
        routed_ip: "fd00:200::1",
    },
    SiteService {
        name: "local6",
        policy: "Local",
        ip: "fd00:10:31::100:21",
        routed_ip: "fd00:200::2",
    },
];

impl SiteService {
    pub(super) fn server(&self) -> Result<SocketAddr> {
        Ok(SocketAddr::new(self.ip.parse()?, 80))
    }

    pub(super) fn is_local(&self) -> bool {
        self.policy == "Local"
    }
}

pub(super) struct CniSite<'a> {
    pub(super) lab: &'a Lab,
    pub(super) plugin: CniPlugin,
    pub(super) has_kube_proxy: bool,
    pub(super) fixture: DsrFixture<'a>,
    pub(super) router: FrrRouter,
    pub(super) allocator: Process,
    pub(super) owner_agent: Process,
    pub(super) report: LabReport,
}

impl<'a> CniSite<'a> {
    pub(super) async fn start(lab: &'a Lab, plugin: CniPlugin, proxy: ProxyMode) -> Result<Self> {
        Self::start_with_env(lab, plugin, proxy, &[]).await
    }

    /// The environment is that of the first agents.
    pub(super) async fn start_with_env(
        lab: &'a Lab,
        plugin: CniPlugin,
        proxy: ProxyMode,
        environment: &[(&str, &str)],
    ) -> Result<Self> {
        lab.install().await?;
        for node in lab.nodes() {
            let metadata = json!({"name": pod_name(&node.ns), "labels": {"app": "web"}});
            let ports = TARGET_PORTS.map(|port| json!({"containerPort": port}));
            let spec = json!({"nodeName": node.name, "containers": [{"name": "web", "image": "web", "ports": ports}]});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
            // Admission rejects Pods until the controllers have created the namespace's ServiceAccount.
            apply_with_retries(lab, &pod, LONG_TIMEOUT).await?;
        }
        wait_for_attached_pods(lab, "default", "app=web", NODES.len()).await?;

        let mut product = lab.start_product_with_env(environment).await?;
        let site = Self {
            lab,
            plugin,
            has_kube_proxy: proxy != ProxyMode::None,
            fixture: DsrFixture {
                lab,
                client_ns: "client",
            },
            router: lab.start_frr(&BGP_NODES).await?,
            allocator: product.allocator,
            owner_agent: product.agents.remove(OWNER).context("no agent on the owner")?,
            report: LabReport::default(),
        };
        site.create_services().await?;
        Ok(site)
    }

    async fn create_services(&self) -> Result<()> {
        self.fixture.apply_group(POOL_PREFIXES, None).await?;
        for service in &SERVICES {
            let node_port = (service.name == "local").then_some(NODE_PORT);
            let [cluster_port, local_port] = TARGET_PORTS;
            let target_port = if service.is_local() { local_port } else { cluster_port };
            let port = json!({"port": 80, "targetPort": target_port, "nodePort": node_port});
            let spec = json!({"externalTrafficPolicy": service.policy, "ports": [port]});
            self.fixture.create_service(service.name, service.ip, spec).await?;
        }
        Ok(())
    }

    /// Restores the cluster, runs a step, and records its failure.
    pub(super) async fn run_step(&mut self, name: &str, step: impl AsyncFnOnce(&mut Self) -> Result<()>) {
        let started = Instant::now();
        let outcome = match self.restore().await {
            Ok(()) => step(self).await,
            Err(error) => Err(error.context("before the step")),
        };

        match outcome {
            Ok(()) => println!("{name}: passed in {:.0?}", started.elapsed()),
            Err(error) => {
                println!("{name}: FAILED: {error:#}");
                self.report.add_failure(name, &error);
            }
        }
    }

    /// Undoes all disruptions, and waits until the owner's addresses reach the expected Pods.
    pub(super) async fn restore(&mut self) -> Result<()> {
        self.lab.plug_in(OWNER).await?;
        include_node(self.lab, &self.lab.node(OWNER)?.name).await?;
        self.lab.set_pod_ready("default", &pod_name(OWNER), true).await?;
        if !self.owner_agent.is_running() {
            self.owner_agent = self.lab.start_agent(OWNER).await?;
        }
        self.wait_for_owner().await?;

        self.fixture.wait_for_state(self.forwarding_state()).await?;
        let pods = NODES.map(pod_name);
        let (all_pods, owner_pod) = (pods.each_ref().map(String::as_str), pod_name(OWNER));
        for service in &SERVICES {
            let is_owner_only = service.is_local() && !self.has_kube_proxy;
            let expected = if is_owner_only {
                &[owner_pod.as_str()][..]
            } else {
                &all_pods
            };
            self.fixture.wait_for_pods(service.server()?, expected).await?;
        }
        Ok(())
    }

    /// Waits until the owner's agent is ready, and only its node has the local addresses.
    pub(super) async fn wait_for_owner(&self) -> Result<()> {
        wait_for_ready_agent(self.lab, OWNER).await?;
        for service in &SERVICES {
            self.lab
                .wait_for_holders(service.ip, None, &[OWNER], LONG_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    /// The expected reason in the owner's `status.forwarding`.
    pub(super) const fn forwarding_state(&self) -> &'static str {
        if self.has_kube_proxy { "On" } else { "NoKubeProxy" }
    }
}

pub(super) fn pod_name(node: &str) -> String {
    format!("web-{node}")
}

pub(super) async fn wait_for_attached_pods(lab: &Lab, namespace: &str, selector: &str, count: usize) -> Result<()> {
    let ready_pods = || lab.wait_for_ready_pods(namespace, selector, count);
    wait_until("the Pods are attached", POD_START_TIMEOUT, ready_pods)
        .await
        .map(drop)
}

/// Starts to open new connections from the network namespace `ns`.
pub(super) fn start_probe(lab: &Lab, ns: &str, server: SocketAddr) -> Result<TrafficProbe> {
    TrafficProbe::start(lab, ns, ProbeMode::Http, server.ip(), server.port(), CONNECT_INTERVAL)
}

/// Opens new connections for `duration`.
pub(super) async fn probe_for(lab: &Lab, ns: &str, server: SocketAddr, duration: Duration) -> Result<ProbeReport> {
    let probe = start_probe(lab, ns, server)?;
    sleep(duration).await;
    probe.stop().await
}
