//! The lab: its state, and the actions on it. `lifecycle` starts and ends it.

use std::fmt::Display;
use std::future::Future;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use crds::lbnodeagent::HIDDEN_INTERFACE;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Node as NodeObject, ServiceAccount};
use kube::api::PostParams;
use kube::{Api, Client};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};

use crate::credentials::{ClusterAccess, client_from_kubeconfig};
use crate::http_client::{self, HttpResponse};
use crate::manifest_applier;
use crate::names::ALLOCATOR_NS;
use crate::net::{self, IpFamilies, LabNode, PodNetwork, Topology};
use crate::process::{CommandSpec, Process, ProcessOutput};
use crate::sandbox::{NamespaceHandles, ROOT, Sandbox};
use crate::shared_api_server::SharedApiServer;
use crate::wait::wait_until;

/// The mode of kube-proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ProxyMode {
    #[default]
    Nftables,
    Iptables,
    /// There is no kube-proxy.
    None,
}

/// The names of the Node objects, which decide the owner of each VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NodeNames {
    /// The long names in PureLB's walkthrough.
    #[default]
    Walkthrough,
    /// The names of the nodes' network namespaces, such as `w11`.
    Short,
}

/// The network namespaces of the nodes in a default lab.
pub const NODES: [&str; 3] = ["m", "w11", "w12"];

#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct LabOptions {
    /// Names the directory of the logs; the test's name unless set.
    pub name: Option<String>,
    /// Number of nodes, including the control plane. The default is 3.
    pub nodes: u8,
    pub node_names: NodeNames,
    /// With racks there are four nodes, and `nodes` is ignored.
    pub topology: Topology,
    pub families: IpFamilies,
    /// Ignored with `kubelets`, where each node has a bridge for its Pods.
    pub pods: PodNetwork,
    pub proxy: ProxyMode,
    /// Whether every node runs a container runtime and a kubelet. The real scheduler then places Pods, whose images
    /// contain the programs under test. Otherwise the lab's Pod runner starts a web server for every Pod.
    pub kubelets: bool,
    /// Whether the lab starts its own API server, for example to measure it. Otherwise it reuses one from an earlier
    /// lab.
    pub dedicated_api_server: bool,
    /// Whether the lab has only its network and credentials. The test starts the control plane, as
    /// [`crate::control_plane_vip_fixture`] does.
    pub network_only: bool,
    /// Namespaces whose Pods the Pod runner does not start.
    pub ignored_namespaces: Vec<String>,
    /// Whether the default LBNodeAgent gets `hidden: true` before an agent starts. [`Lab::addresses`] then lists hidden
    /// VIPs as addresses of every uplink. The default is whether `E2E_HIDDEN_VIPS` is set.
    pub hidden_vips: bool,
}

impl Default for LabOptions {
    fn default() -> Self {
        Self {
            name: None,
            nodes: 3,
            node_names: NodeNames::default(),
            topology: Topology::default(),
            families: IpFamilies::default(),
            pods: PodNetwork::default(),
            proxy: ProxyMode::default(),
            kubelets: false,
            dedicated_api_server: false,
            network_only: false,
            ignored_namespaces: vec!["kube-system".to_owned(), "purelb".to_owned()],
            hidden_vips: std::env::var_os("E2E_HIDDEN_VIPS").is_some(),
        }
    }
}

impl LabOptions {
    /// A cluster in which nothing was ever installed. A reused API server keeps the CRDs of earlier labs.
    pub fn fresh_api_server() -> Self {
        Self {
            dedicated_api_server: true,
            ..Self::default()
        }
    }

    /// A cluster whose agents hide their local IPv4 VIPs.
    pub fn with_hidden_vips() -> Self {
        Self {
            hidden_vips: true,
            ..Self::default()
        }
    }

    /// One node without kube-proxy, for tests of the API server and its clients.
    pub fn one_node() -> Self {
        Self {
            nodes: 1,
            proxy: ProxyMode::None,
            ..Self::default()
        }
    }
}

/// A running cluster with clients and routers. Clones are handles on the same lab.
#[derive(Clone)]
pub struct Lab(Arc<LabState>);

struct LabState {
    sandbox: Sandbox,
    options: LabOptions,
    nodes: Vec<LabNode>,
    kubernetes_dir: PathBuf,
    log_dir: PathBuf,
    started: Instant,
    timeline: Mutex<Vec<(&'static str, Duration)>>,
    /// Processes whose exit fails the lab.
    required_processes: Mutex<Vec<Process>>,
    access: OnceLock<ClusterAccess>,
    /// The shared API server, unless the lab has its own among the required processes.
    api_server: Mutex<Option<SharedApiServer>>,
}

impl Lab {
    /// Makes the namespaces of a lab in which nothing runs yet.
    pub(crate) fn prepare(options: LabOptions, kubernetes_dir: PathBuf, log_dir: PathBuf) -> Result<Self> {
        let started = Instant::now();
        let sandbox = Sandbox::start()?;
        let mut nodes = net::lab_nodes(options.topology, options.nodes);
        if options.node_names == NodeNames::Short {
            for node in &mut nodes {
                node.name.clone_from(&node.ns);
            }
        }

        Ok(Self(Arc::new(LabState {
            sandbox,
            options,
            nodes,
            kubernetes_dir,
            log_dir,
            started,
            timeline: Mutex::default(),
            required_processes: Mutex::default(),
            access: OnceLock::new(),
            api_server: Mutex::default(),
        })))
    }

    // State.

    pub fn nodes(&self) -> &[LabNode] {
        &self.0.nodes
    }

    pub fn racks(&self) -> &'static [crate::net::racks::Rack] {
        self.options().topology.racks()
    }

    /// The node with this namespace (`w11`) or name.
    pub fn node(&self, node: &str) -> Result<&LabNode> {
        let node_names: Vec<_> = self.nodes().iter().map(|node| node.ns.as_str()).collect();
        self.nodes()
            .iter()
            .find(|candidate| candidate.ns == node || candidate.name == node)
            .ok_or_else(|| anyhow!("no node {node:?} among {}", node_names.join(", ")))
    }

    /// A client of the API server with the administrator's rights.
    pub fn client(&self) -> Client {
        self.cluster_access().client.clone()
    }

    /// The administrator's kubeconfig, a path for programs that run in the lab.
    pub fn admin_kubeconfig(&self) -> &str {
        &self.cluster_access().admin_kubeconfig
    }

    /// The path at which this process sees a path of the lab's private `/run`.
    pub fn host_path(&self, path: &str) -> PathBuf {
        self.0.sandbox.host_path(path)
    }

    pub fn log_dir(&self) -> &Path {
        &self.0.log_dir
    }

    /// Times at which the parts of the lab were ready, counted from the start.
    pub fn timeline(&self) -> Vec<(&'static str, Duration)> {
        self.0.timeline.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// A command that gives another terminal a shell in a namespace of the lab: `root`, `client`, `w11` …
    pub fn shell_command(&self, ns: &str) -> String {
        let pid = self.0.sandbox.pid();
        let net = if ns == ROOT {
            "-n".to_owned()
        } else {
            format!("--net=/proc/{pid}/root/run/netns/{ns}")
        };
        let (kubeconfig, kubernetes_dir) = (self.admin_kubeconfig(), self.0.kubernetes_dir.display());
        format!("nsenter -t {pid} -m -p {net} env KUBECONFIG={kubeconfig} PATH=\"{kubernetes_dir}:$PATH\" bash")
    }

    // Actions.

    /// Runs a program in a namespace to its end.
    pub async fn try_exec<S: AsRef<str>>(&self, ns: &str, argv: impl IntoIterator<Item = S>) -> Result<ProcessOutput> {
        self.run_program(ns, CommandSpec::new(argv)).await
    }

    /// Runs a program in a namespace, expects it to succeed and returns what it printed.
    pub async fn exec<S: AsRef<str>>(&self, ns: &str, argv: impl IntoIterator<Item = S>) -> Result<String> {
        self.try_exec(ns, argv).await?.into_stdout()
    }

    /// The addresses of a network namespace, on `interface` or on any.
    pub fn addresses(&self, ns: &str, interface: Option<&str>) -> Result<Vec<IpAddr>> {
        let has_hidden = self.options().hidden_vips && interface.is_some_and(|name| !name.contains("lb"));
        self.in_netns(ns, || {
            let is_selected = |entry: &InterfaceAddress| {
                let name = entry.interface_name.as_str();
                interface.is_none_or(|it| name == it) || (has_hidden && name == HIDDEN_INTERFACE)
            };
            let entries: Vec<_> = getifaddrs()?.filter(is_selected).collect();
            ensure!(!entries.is_empty(), "{ns} has no interface {interface:?}");

            let addresses = entries.iter().filter_map(|entry| {
                let address = entry.address?;
                let ipv4 = address.as_sockaddr_in().map(|address| address.ip().into());
                ipv4.or(address.as_sockaddr_in6().map(|address| address.ip().into()))
            });
            Ok(addresses.collect())
        })?
    }

    /// The namespaces of the nodes that have an address, on `interface` or on any.
    #[expect(clippy::unused_async, reason = "tests poll it with `wait_until`")]
    pub async fn nodes_with_address(&self, address: &str, interface: Option<&str>) -> Result<Vec<String>> {
        let address = address.parse().with_context(|| format!("the address {address:?}"))?;
        let mut nodes = Vec::new();
        for node in self.nodes() {
            if self.addresses(&node.ns, interface)?.contains(&address) {
                nodes.push(node.ns.clone());
            }
        }
        Ok(nodes)
    }

    /// Checks that exactly these nodes, in the order of [`Lab::nodes`], have an address.
    pub async fn check_holders(&self, address: &str, interface: Option<&str>, nodes: &[&str]) -> Result<()> {
        let holders = self.nodes_with_address(address, interface).await?;
        ensure!(holders == nodes, "{address} is on {holders:?}");
        Ok(())
    }

    /// Waits until [`Lab::check_holders`] passes.
    pub async fn wait_for_holders(
        &self,
        address: &str,
        interface: Option<&str>,
        nodes: &[&str],
        timeout: Duration,
    ) -> Result<()> {
        let interface_name = interface.unwrap_or("any interface");
        let description = format!("{address} is on {interface_name} of {nodes:?} alone");
        wait_until(&description, timeout, || self.check_holders(address, interface, nodes)).await
    }

    /// Runs a program in a namespace to its end with this process's own input and output: a shell, for example.
    pub async fn run_interactive<S: AsRef<str>>(
        &self,
        ns: &str,
        argv: impl IntoIterator<Item = S>,
        environment: &[(&str, &str)],
    ) -> Result<ExitStatus> {
        let mut program = CommandSpec::new(argv);
        for (name, value) in environment {
            program = program.env(name, *value);
        }
        let namespaces = self.namespaces(ns)?;
        tokio::task::spawn_blocking(move || program.run_interactive(&namespaces)).await?
    }

    /// Runs kubectl as the administrator and returns what it printed.
    pub async fn kubectl<S: AsRef<str>>(&self, arguments: impl IntoIterator<Item = S>) -> Result<String> {
        self.run_program(ROOT, self.kubectl_program(arguments))
            .await?
            .into_stdout()
    }

    /// Runs a shell script that calls kubectl as the administrator. The first command that fails ends it.
    pub async fn kubectl_script(&self, script: &str) -> Result<String> {
        let script = format!(
            "PATH=$(dirname '{}'):$PATH\n{script}",
            self.kubernetes_binary("kubectl")
        );
        let program = CommandSpec::new(["sh", "-ec", &script])
            .env("KUBECONFIG", self.admin_kubeconfig())
            .env("KUBECACHEDIR", "/run/lab/kubectl");
        self.run_program(ROOT, program).await?.into_stdout()
    }

    /// Merge-patches the status of an object as the administrator, in place of a controller.
    pub async fn patch_status(&self, kind: &str, namespace: &str, name: &str, status: serde_json::Value) -> Result<()> {
        let patch = serde_json::json!({"status": status}).to_string();
        let target_args = ["patch", kind, name, "-n", namespace];
        let patch_args = ["--subresource=status", "--type=merge", "-p", &patch];
        self.kubectl(target_args.into_iter().chain(patch_args)).await.map(drop)
    }

    /// Applies manifests (YAML, JSON or a builder), as the administrator, and returns what they name.
    pub async fn apply(&self, manifests: &(impl Display + ?Sized)) -> Result<String> {
        manifest_applier::apply_manifests(&self.cluster_access().client, &manifests.to_string()).await
    }

    /// Starts a program that runs on in a namespace; what it prints goes to `NAME.log` among the logs.
    pub fn start_process<S: AsRef<str>>(
        &self,
        ns: &str,
        name: &str,
        argv: impl IntoIterator<Item = S>,
        environment: &[(&str, &str)],
    ) -> Result<Process> {
        let mut program = CommandSpec::new(argv);
        for (name, value) in environment {
            program = program.env(name, *value);
        }
        self.start_program(ns, name, &program)
    }

    /// A kubeconfig with a token of a `ServiceAccount`, a path for programs that run in the lab.
    pub async fn service_account_kubeconfig(&self, namespace: &str, name: &str) -> Result<String> {
        let config = self.service_account_config(namespace, name, None).await?;
        self.write_kubeconfig(&format!("{namespace}-{name}"), &config)
    }

    /// A kubeconfig whose token is bound to a node, like that of a Pod on it (KEP-4193).
    pub async fn node_kubeconfig(&self, namespace: &str, name: &str, node: &str) -> Result<String> {
        let config = self.service_account_config(namespace, name, Some(node)).await?;
        self.write_kubeconfig(&format!("{namespace}-{name}-{node}"), &config)
    }

    pub(crate) fn write_kubeconfig(&self, name: &str, config: &str) -> Result<String> {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(0);
        let path = format!("/run/lab/{name}.kubeconfig");
        // A reader of the file of an earlier call must not find it half written.
        let temp_path = self.host_path(&format!("{path}.{}", NEXT_ID.fetch_add(1, Ordering::Relaxed)));
        std::fs::write(&temp_path, config)
            .and_then(|()| std::fs::rename(&temp_path, self.host_path(&path)))
            .with_context(|| format!("writing {path}"))?;
        Ok(path)
    }

    /// A client of the API server with the rights of a `ServiceAccount`.
    pub async fn service_account_client(&self, namespace: &str, name: &str) -> Result<Client> {
        client_from_kubeconfig(&self.service_account_config(namespace, name, None).await?).await
    }

    /// A client whose token is bound to a node, like that of a Pod on it (KEP-4193).
    pub async fn node_client(&self, namespace: &str, name: &str, node: &str) -> Result<Client> {
        client_from_kubeconfig(&self.service_account_config(namespace, name, Some(node)).await?).await
    }

    async fn service_account_config(&self, namespace: &str, name: &str, node: Option<&str>) -> Result<String> {
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client(), namespace);
        let bound_object_ref = match node {
            Some(node) => {
                let node = Api::<NodeObject>::all(self.client()).get(node).await?;
                Some(BoundObjectReference {
                    api_version: Some("v1".into()),
                    kind: Some("Node".into()),
                    name: node.metadata.name,
                    uid: node.metadata.uid,
                })
            }
            None => None,
        };

        let request = TokenRequest {
            spec: TokenRequestSpec {
                bound_object_ref,
                expiration_seconds: Some(24 * 3600),
                ..TokenRequestSpec::default()
            },
            ..TokenRequest::default()
        };

        let response = accounts
            .create_token_request(name, &PostParams::default(), &request)
            .await
            .with_context(|| format!("a token of ServiceAccount {namespace}/{name}"))?;
        let token = response.status.context("a token request without a token")?.token;
        Ok(self.cluster_access().token_kubeconfig(name, &token).to_string())
    }

    /// Fetches `http://ADDRESS[:PORT]/…` from a namespace, over a new connection, within 5 s.
    pub async fn http_get(&self, ns: &str, url: &str) -> Result<HttpResponse> {
        http_client::get(&self.namespaces(ns)?, url).await
    }

    /// Fetches a URL from a namespace with curl, within 5 s, and returns the body.
    pub async fn curl(&self, ns: &str, url: &str) -> Result<String> {
        self.exec(
            ns,
            ["curl", "--silent", "--show-error", "--fail", "--max-time", "5", url],
        )
        .await
    }

    /// Runs `work` on a thread in a network namespace; sockets it opens stay there.
    pub fn in_netns<T: Send>(&self, ns: &str, work: impl FnOnce() -> T + Send) -> Result<T> {
        self.namespaces(ns)?.in_netns(work)
    }

    /// Pulls a host's cable: its port on the switch goes down.
    pub async fn unplug(&self, ns: &str) -> Result<()> {
        self.exec(ROOT, ["ip", "link", "set", "dev", ns, "down"])
            .await
            .map(drop)
    }

    /// Plugs the cable in again.
    pub async fn plug_in(&self, ns: &str) -> Result<()> {
        self.exec(ROOT, ["ip", "link", "set", "dev", ns, "up"]).await.map(drop)
    }

    // For the other modules.

    pub(crate) fn options(&self) -> &LabOptions {
        &self.0.options
    }

    pub(crate) fn sandbox(&self) -> &Sandbox {
        &self.0.sandbox
    }

    pub(crate) fn namespaces(&self, ns: &str) -> Result<NamespaceHandles> {
        self.0.sandbox.namespaces(ns)
    }

    /// The API server's log of the product's requests.
    pub(crate) fn audit_log(&self) -> PathBuf {
        self.log_file("audit")
    }

    pub(crate) fn log_file(&self, name: &str) -> PathBuf {
        self.0.log_dir.join(format!("{name}.log"))
    }

    /// The path of a Kubernetes program.
    pub(crate) fn kubernetes_binary(&self, program: &str) -> String {
        self.0.kubernetes_dir.join(program).to_string_lossy().into_owned()
    }

    pub(crate) fn start_program(&self, ns: &str, name: &str, program: &CommandSpec) -> Result<Process> {
        let mut program = program.clone();
        if matches!(self.0.options.pods, PodNetwork::Cni(_)) {
            program = self.in_node_cgroup(ns, program);
        }
        program.start(&self.namespaces(ns)?, name, &self.log_file(name))
    }

    /// The parent of the nodes' control groups in a lab with a CNI plugin. The end of the lab removes it.
    pub fn cgroup_dir(&self) -> PathBuf {
        let hybrid = PathBuf::from("/sys/fs/cgroup/unified");
        let root = if hybrid.exists() {
            hybrid
        } else {
            "/sys/fs/cgroup".into()
        };
        root.join(self.sandbox().cgroup_name())
    }

    /// Wraps a program of the network namespace `ns`, so that it runs in the control group of its node, if it has one.
    fn in_node_cgroup(&self, ns: &str, program: CommandSpec) -> CommandSpec {
        let node = match ns.split_once("-pod") {
            Some((node, _)) => self.node(node).ok(),
            None if ns == ALLOCATOR_NS => self.nodes().first(),
            None => self.node(ns).ok(),
        };
        let Some(node) = node else { return program };

        let procs = self.cgroup_dir().join(&node.ns).join("cgroup.procs");
        let join = r#"echo $$ >"$0"; exec "$@""#;
        program.wrapped_in(&["sh", "-ec", join, &procs.to_string_lossy()])
    }

    /// Starts a process whose exit fails the lab.
    pub(crate) fn start_required(&self, ns: &str, name: &str, program: &CommandSpec) -> Result<()> {
        let process = self.start_program(ns, name, program)?;
        self.0
            .required_processes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(process);
        Ok(())
    }

    pub(crate) fn proxy_mode(&self) -> ProxyMode {
        self.0.options.proxy
    }

    /// Fails if etcd, a Kubernetes program or another required process has exited.
    pub fn check_processes(&self) -> Result<()> {
        self.0
            .required_processes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .try_for_each(Process::ensure_running)?;
        let api_server = self.0.api_server.lock().unwrap_or_else(PoisonError::into_inner);
        api_server.as_ref().map_or(Ok(()), SharedApiServer::ensure_running)
    }

    /// Uses this API server until the end.
    pub(crate) fn set_api_server(&self, server: SharedApiServer) {
        *self.0.api_server.lock().unwrap_or_else(PoisonError::into_inner) = Some(server);
    }

    pub(crate) fn take_api_server(&self) -> Option<SharedApiServer> {
        self.0.api_server.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(crate) fn has_required_process(&self, name: &str) -> bool {
        let processes = self.0.required_processes.lock().unwrap_or_else(PoisonError::into_inner);
        processes.iter().any(|process| process.name() == name)
    }

    /// Removes a process from the required ones if `predicate` accepts it, so that it may exit or be replaced.
    pub(crate) fn take_required_process(&self, name: &str, predicate: impl Fn(&Process) -> bool) -> Option<Process> {
        let mut required_processes = self.0.required_processes.lock().unwrap_or_else(PoisonError::into_inner);
        let index = required_processes
            .iter()
            .position(|process| process.name() == name && predicate(process))?;
        Some(required_processes.remove(index))
    }

    pub(crate) fn record_phase(&self, phase: &'static str) {
        let mut timeline = self.0.timeline.lock().unwrap_or_else(PoisonError::into_inner);
        timeline.push((phase, self.0.started.elapsed()));
    }

    pub(crate) fn run_program(
        &self,
        ns: &str,
        program: CommandSpec,
    ) -> impl Future<Output = Result<ProcessOutput>> + use<> {
        let namespaces = self.namespaces(ns);
        async move {
            let namespaces = namespaces?;
            tokio::task::spawn_blocking(move || program.output(&namespaces)).await?
        }
    }

    pub(crate) fn set_access(&self, access: ClusterAccess) {
        let _ = self.0.access.set(access);
    }

    pub(crate) fn has_access(&self) -> bool {
        self.0.access.get().is_some()
    }

    fn cluster_access(&self) -> &ClusterAccess {
        self.0.access.get().expect("set before the test gets hold of the lab")
    }

    pub(crate) fn kubectl_program<S: AsRef<str>>(&self, arguments: impl IntoIterator<Item = S>) -> CommandSpec {
        let mut argv = vec![self.kubernetes_binary("kubectl")];
        argv.extend(arguments.into_iter().map(|argument| argument.as_ref().to_owned()));
        CommandSpec::new(argv)
            .env("KUBECONFIG", self.admin_kubeconfig())
            .env("KUBECACHEDIR", "/run/lab/kubectl")
    }
}
