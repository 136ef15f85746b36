//! The cluster under test: its hosts, Pods, Services and agents, and what the events have done to them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabNode, Process, ROOT, ServiceManifest, Signal, collect_manifests, wait_until, workspace_binary};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;

use super::routers::{bird_socket, start_bgp, steer_twins};
use super::services::{HOST_NETWORK_PORT, Pods, Policy, Pool, Side, TestService, group_manifests};
use super::setups::{Setups, Stage, with_prelude};
use super::traffic::{NODE_PORTS, STRANGER_IPS};
use crate::fixtures::calico::{FIRST_FOUND, annotate_real_ips, apply_calico_node};
use crate::fixtures::host_scripts::run_on;
use crate::fixtures::{LONG_TIMEOUT, apply_with_retries, exclude_node, ingress_ips, wait_for_ready_agent};

/// How long a Pod keeps serving after its eviction. It ends while the clients still watch.
const PRE_STOP_SECONDS: u32 = 8;

/// A rate limit would make the clients compete for refusals.
const UNLIMITED_ICMP: &str = "sysctl -eqw net.ipv4.icmp_ratemask=0 net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratemask=255 net.ipv6.icmp.ratelimit=0";
/// Linux can't stop sending IPv6 redirects, which would tie a client to one node of a routed VIP.
const IGNORE_REDIRECTS: &str = "sysctl -qw net.ipv6.conf.eth0.accept_redirects=0";

#[derive(Clone, Debug)]
pub(super) struct TestPod<'a> {
    pub(super) name: String,
    pub(super) kind: Pods,
    pub(super) node: &'a LabNode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Termination {
    Graceful,
    Immediate,
}

pub(super) struct Cluster<'a> {
    pub(super) lab: &'a Lab,
    pub(super) setups: Setups,
    pub(super) services: Vec<TestService>,
    /// The node that events act on.
    pub(super) target: &'a LabNode,
    /// Another node, if there is one.
    pub(super) other: &'a LabNode,
    pub(super) is_target_down: bool,
    pub(super) is_target_drained: bool,
    /// The Pods that Kubernetes lists as ready.
    pub(super) pods: Vec<TestPod<'a>>,
    /// The Services whose twins have changed nodes since this was last cleared.
    pub(super) moved_twins: BTreeSet<TestService>,
    twin_nodes: BTreeMap<TestService, Vec<&'a LabNode>>,
    agents: BTreeMap<&'a str, Process>,
    pod_count: usize,
}

impl<'a> Cluster<'a> {
    /// Applies the setups, and starts the Pods and the twins. Bellwether isn't installed yet.
    pub(super) async fn prepare(lab: &'a Lab, setups: Setups, services: Vec<TestService>) -> Result<Self> {
        let nodes = lab.nodes();
        let mut cluster = Self {
            lab,
            setups,
            services,
            target: nodes.get(1).unwrap_or(&nodes[0]),
            other: nodes.get(2).unwrap_or(&nodes[0]),
            is_target_down: false,
            is_target_drained: false,
            pods: Vec::new(),
            moved_twins: BTreeSet::new(),
            twin_nodes: BTreeMap::new(),
            agents: BTreeMap::new(),
            pod_count: 0,
        };

        cluster.prepare_hosts().await?;
        cluster.start_workloads().await?;
        try_join_all(nodes.iter().map(|node| cluster.load_rules(node))).await?;
        // A host may have learned the MAC address of a second NIC, where a strict source check now drops its packets.
        cluster
            .run_on_switch("for host in $NODES; do ip -n $host neighbour flush all; done; ip neighbour flush all")
            .await?;
        cluster.create_twins().await?;
        Ok(cluster)
    }

    async fn prepare_hosts(&self) -> Result<()> {
        let lab = self.lab;
        for (stage, script) in self.setups.scripts() {
            match stage {
                Stage::Switch => self.run_on_switch(script).await?,
                Stage::Node => drop(try_join_all(lab.nodes().iter().map(|node| self.run_on(node, script))).await?),
                Stage::Rules => {}
            }
        }

        let [ipv4, ipv6] = STRANGER_IPS;
        let add_stranger = format!("ip address add {ipv4}/24 dev eth0; ip address add {ipv6}/64 dev eth0 nodad");
        run_on(lab, &["outside"], &add_stranger).await?;
        run_on(lab, &["client"], IGNORE_REDIRECTS).await?;
        try_join_all(lab.nodes().iter().map(|node| self.run_on(node, UNLIMITED_ICMP))).await?;

        if self.setups.has("excluded-control-plane") {
            exclude_node(lab, &lab.nodes()[0].name).await?;
        }
        start_bgp(lab)
    }

    async fn start_workloads(&mut self) -> Result<()> {
        let nodes = self.lab.nodes();
        if self.setups.has("host-ports") {
            try_join_all(
                nodes
                    .iter()
                    .map(|node| self.create_pod(format!("ingress-{}", node.ns), "ingress", node)),
            )
            .await?;
        }
        self.start_pods(&self.usual_pods()).await?;
        self.start_pods(&[(Pods::OtherNode, self.other)]).await?;

        for node in nodes {
            let pod = self.start_host_network_pod(node).await?;
            self.pods.push(pod);
            self.start_server(node, "daemon", &[NODE_PORTS[0].to_string()])?;
        }

        let node_port = ServiceManifest::cluster_ip("nodeport")
            .field("type", "NodePort")
            .dual_stack();
        let ports = json!([{"port": 80, "nodePort": NODE_PORTS[2]}]);
        self.lab
            .apply(&node_port.app(&Pods::Everywhere.app()).ports(ports))
            .await
            .map(drop)
    }

    async fn create_twins(&mut self) -> Result<()> {
        let twins = self.services.iter().map(|service| service.manifest(Side::Twin));
        self.lab.apply(&collect_manifests(twins)).await?;

        let api: Api<Service> = Api::namespaced(self.lab.client(), "default");
        for service in &self.services {
            let ingress = service.addresses(Side::Twin).map(|ip| json!({"ip": ip}));
            let patch = Patch::Merge(json!({"status": {"loadBalancer": {"ingress": ingress}}}));
            api.patch_status(&service.name(Side::Twin), &PatchParams::default(), &patch)
                .await?;
        }
        self.steer_twins().await
    }

    pub(super) async fn install(&mut self) -> Result<()> {
        let lab = self.lab;
        lab.install().await?;
        lab.start_allocator().await?;
        if self.setups.has("calico-first-found") {
            annotate_real_ips(lab).await?;
            apply_calico_node(lab, FIRST_FOUND).await?;
        }
        if self.setups.has("hidden-vips") {
            lab.set_hidden(Some(true)).await?;
        }
        // The first agent isn't ready until it has found the others.
        for node in lab.nodes() {
            self.launch_agent(node).await?;
        }

        apply_with_retries(lab, &group_manifests(&self.setups), LONG_TIMEOUT).await?;
        let manifests = self.services.iter().map(|service| service.manifest(Side::Ours));
        lab.apply(&collect_manifests(manifests)).await.map(drop)
    }

    /// Waits until all Services have their VIPs. The first step shows whether the nodes serve them.
    pub(super) async fn wait_for_vips(&self) -> Result<()> {
        let api: Api<Service> = Api::namespaced(self.lab.client(), "default");
        for service in &self.services {
            wait_until(&format!("{service} has its VIPs"), LONG_TIMEOUT, async || {
                let object = api.get(&service.name(Side::Ours)).await?;
                ensure!(ingress_ips(&object).len() == 2, "{:?}", object.status);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    // Hosts.

    pub(super) async fn run_on_switch(&self, script: &str) -> Result<()> {
        run_on(self.lab, &[ROOT], &with_prelude(script, self.lab.nodes(), None)).await
    }

    pub(super) async fn run_on(&self, node: &LabNode, script: &str) -> Result<()> {
        run_on(
            self.lab,
            &[&node.ns],
            &with_prelude(script, self.lab.nodes(), Some(node)),
        )
        .await
    }

    pub(super) async fn load_rules(&self, node: &LabNode) -> Result<()> {
        for (_, script) in self.setups.scripts().filter(|(stage, _)| *stage == Stage::Rules) {
            self.run_on(node, script).await?;
        }
        Ok(())
    }

    /// Makes the clients and routers ask for the VIPs again, as they do when their entries expire.
    pub(super) async fn forget_neighbors(&self) -> Result<()> {
        let racks = self.lab.racks().iter().map(|rack| rack.tor);
        let hosts: Vec<_> = racks.chain(["client", "router"]).collect();
        run_on(self.lab, &hosts, "ip neighbour flush all").await
    }

    /// Adds each node's UDP conntrack entries and rules to the lab's logs. They change too soon to be read after the run.
    pub(super) async fn save_udp_flows(&self, name: &str) -> Result<()> {
        for node in self.lab.nodes() {
            let script = "conntrack -L -p udp; conntrack -L -p udp -f ipv6; nft list ruleset";
            let output = self.lab.try_exec(&node.ns, ["sh", "-c", script]).await?;
            std::fs::write(
                self.lab.log_dir().join(format!("{name}-{}.txt", node.ns)),
                output.stdout,
            )?;
        }
        Ok(())
    }

    pub(super) fn is_up(&self, node: &LabNode) -> bool {
        !self.is_target_down || node != self.target
    }

    // Agents.

    pub(super) async fn start_agent(&mut self, node: &'a LabNode) -> Result<()> {
        self.launch_agent(node).await?;
        wait_for_ready_agent(self.lab, &node.ns).await
    }

    async fn launch_agent(&mut self, node: &'a LabNode) -> Result<()> {
        let socket = format!("bird={}", bird_socket(&node.ns));
        let environment = [("PURELB_ROUTING_DAEMON", socket.as_str())];
        let agent = self.lab.start_agent_with_env(&node.ns, &environment).await?;
        self.agents.insert(&node.ns, agent);
        Ok(())
    }

    pub(super) async fn end_agent(&mut self, node: &LabNode, signal: Signal) -> Result<()> {
        let agent = self.agents.remove(node.ns.as_str()).context("no agent runs")?;
        agent.signal(signal);
        tokio::time::timeout(LONG_TIMEOUT, agent.wait()).await?.map(drop)
    }

    pub(super) fn check_agents_run(&self) -> Result<()> {
        self.agents.values().try_for_each(Process::ensure_running)
    }

    // Pods.

    /// The Pods that events replace, and where they run between events.
    pub(super) fn usual_pods(&self) -> Vec<(Pods, &'a LabNode)> {
        let everywhere = self.lab.nodes().iter().map(|node| (Pods::Everywhere, node));
        everywhere.chain([(Pods::OneNode, self.target)]).collect()
    }

    pub(super) fn has_live_pod(&self, service: TestService) -> bool {
        self.pods
            .iter()
            .any(|pod| pod.kind == service.pods && self.is_up(pod.node))
    }

    /// Starts new Pods, and then deletes the older Pods of these kinds.
    pub(super) async fn replace_pods(&mut self, new: &[(Pods, &'a LabNode)], termination: Termination) -> Result<()> {
        let is_replaced = |pod: &&TestPod<'_>| new.iter().any(|(kind, _)| *kind == pod.kind);
        let old: Vec<_> = self
            .pods
            .iter()
            .filter(is_replaced)
            .map(|pod| pod.name.clone())
            .collect();
        self.start_pods(new).await?;
        self.delete_pods(|pod| old.contains(&pod.name), termination).await
    }

    pub(super) async fn delete_pods(
        &mut self,
        is_chosen: impl Fn(&TestPod<'_>) -> bool,
        termination: Termination,
    ) -> Result<()> {
        let mut parameters = DeleteParams::default();
        if termination == Termination::Immediate {
            parameters = parameters.grace_period(0);
        }

        let api = self.pod_api();
        for pod in self.pods.extract_if(.., |pod| is_chosen(pod)) {
            api.delete(&pod.name, &parameters).await?;
        }
        self.steer_twins().await
    }

    async fn start_pods(&mut self, new: &[(Pods, &'a LabNode)]) -> Result<()> {
        let pods = new.iter().zip(self.pod_count..).map(|(&(kind, node), number)| TestPod {
            name: format!("{}-{}-{number}", kind.app(), node.ns),
            kind,
            node,
        });
        let pods: Vec<_> = pods.collect();
        self.pod_count += pods.len();

        let create = async |pod: &TestPod<'_>| self.create_pod(pod.name.clone(), &pod.kind.app(), pod.node).await;
        try_join_all(pods.iter().map(create)).await?;
        self.pods.extend(pods);
        Ok(())
    }

    async fn create_pod(&self, name: String, app: &str, node: &LabNode) -> Result<()> {
        let lifecycle = json!({"preStop": {"sleep": {"seconds": PRE_STOP_SECONDS}}});
        let spec =
            json!({"nodeName": node.name, "containers": [{"name": "web", "image": "web", "lifecycle": lifecycle}]});
        let metadata = json!({"name": name, "labels": {"app": app}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        // A new cluster refuses Pods until its default ServiceAccount exists.
        apply_with_retries(self.lab, &pod, LONG_TIMEOUT).await?;

        wait_until(&format!("{name} is ready"), LONG_TIMEOUT, async || {
            let status = self.pod_api().get(&name).await?.status;
            ensure!(status.is_some_and(|status| status.pod_ip.is_some()), "it has no IP");
            Ok(())
        })
        .await
    }

    /// The lab's Pod runner leaves these Pods alone.
    async fn start_host_network_pod(&self, node: &'a LabNode) -> Result<TestPod<'a>> {
        let kind = Pods::HostNetwork;
        let name = format!("{}-{}", kind.app(), node.ns);
        let sockets = [
            format!("{}:{HOST_NETWORK_PORT}", node.ipv4),
            format!("[{}]:{HOST_NETWORK_PORT}", node.ipv6),
        ];
        self.start_server(node, &name, &sockets)?;

        let spec = json!({"nodeName": node.name, "hostNetwork": true, "containers": [{"name": "web", "image": "web"}]});
        let metadata = json!({"name": name, "labels": {"app": kind.app()}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        self.lab.apply(&pod).await?;

        let status = json!({"status": {
            "phase": "Running",
            "podIP": node.ipv4,
            "podIPs": [{"ip": node.ipv4}, {"ip": node.ipv6}],
            "conditions": [{"type": "Ready", "status": "True"}],
        }});
        self.pod_api()
            .patch_status(&name, &PatchParams::default(), &Patch::Merge(status))
            .await?;
        Ok(TestPod { name, kind, node })
    }

    fn start_server(&self, node: &LabNode, name: &str, ports: &[String]) -> Result<()> {
        let backend = workspace_binary("e2e-backend")?.to_string_lossy().into_owned();
        let argv = [&[backend, name.to_owned(), node.name.clone()], ports].concat();
        self.lab
            .start_process(&node.ns, &format!("{name}-on-{}", node.ns), argv, &[])
            .map(drop)
    }

    fn pod_api(&self) -> Api<Pod> {
        Api::namespaced(self.lab.client(), "default")
    }

    // Twins.

    /// The nodes that an ideal load balancer without a data plane would use.
    pub(super) fn choose_twin_nodes(&self, service: TestService) -> Vec<&'a LabNode> {
        let is_excluded = |node: &LabNode| {
            (node.is_control_plane() && self.setups.has("excluded-control-plane"))
                || (node == self.target && self.is_target_drained)
        };
        let has_link = |node: &LabNode| {
            service.pool != Pool::Lan || self.lab.racks().first().is_none_or(|rack| rack.contains(node))
        };

        // Like the VIPs, the twins prefer different nodes.
        let mut nodes: Vec<_> = self.lab.nodes().iter().collect();
        if service.pool != Pool::Routed {
            nodes.rotate_left(usize::from(service.number) % self.lab.nodes().len());
        }
        nodes.retain(|node| self.is_up(node) && !is_excluded(node) && has_link(node));

        let is_local = service.policy == Policy::Local;
        if is_local && (service.pool == Pool::Routed || nodes.iter().any(|node| self.has_pod_on(service, node))) {
            nodes.retain(|node| self.has_pod_on(service, node));
        }
        if service.pool != Pool::Routed {
            nodes.truncate(1);
        }
        nodes
    }

    pub(super) fn has_pod_on(&self, service: TestService, node: &LabNode) -> bool {
        self.pods.iter().any(|pod| pod.kind == service.pods && pod.node == node)
    }

    /// Call it after every change of the Pods or nodes.
    pub(super) async fn steer_twins(&mut self) -> Result<()> {
        let chosen = self
            .services
            .iter()
            .map(|service| (*service, self.choose_twin_nodes(*service)));
        let changed: Vec<_> = chosen
            .filter(|(service, nodes)| self.twin_nodes.get(service) != Some(nodes))
            .collect();
        steer_twins(self.lab, &changed).await?;

        self.moved_twins.extend(changed.iter().map(|(service, _)| *service));
        self.twin_nodes.extend(changed);
        Ok(())
    }
}
