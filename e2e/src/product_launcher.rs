//! The programs under test, started like their Pods: with only the rights of the chart's `ServiceAccounts`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::LBNode;
use crds::conflict::Mac;
use crds::lbnode::{AddressConflict, AnnouncedAddress, AnnouncingInterface, LBNodeSpec};
use crds::service::ingress;
use k8s_openapi::api::core::v1::{Secret, Service};
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;

use crate::artifact_paths::{self, workspace_binary};
use crate::lab::{Lab, LabOptions};
use crate::memory_limit::MemoryLimit;
use crate::names::METRICS_TOKEN;
pub use crate::names::{ALLOCATOR_NS, NAMESPACE};
use crate::pod_runner;
use crate::process::{CommandSpec, Process, ProcessOutput};
use crate::sandbox::ROOT;
use crate::wait::wait_until;

pub const CHART_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../charts/purelb");
const METRICS_AUTH: &str = "PURELB_METRICS_AUTH";
/// The Secret with the members' common keys, which the allocator makes.
const GOSSIP_KEY_SECRET: &str = "purelb-memberlist";
/// The error of a test that needs a release in a shallow clone.
pub const MISSING_HISTORY: &str = "this clone lacks the release: git fetch --unshallow";

/// The running programs of the product. Dropping the handles leaves them running.
#[derive(Debug, Clone)]
pub struct ProductProcesses {
    pub allocator: Process,
    /// The node agents, by their nodes' namespaces.
    pub agents: BTreeMap<String, Process>,
}

impl ProductProcesses {
    pub fn agent(&self, node: &str) -> Result<&Process> {
        self.agents.get(node).with_context(|| format!("{node} has no agent"))
    }
}

fn install_manifest() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("install.yaml")
}

/// Whether the programs protect their metrics. They do, as with the chart, unless `PURELB_METRICS_AUTH` is `false`.
pub fn has_metrics_auth() -> Result<bool> {
    std::env::var(METRICS_AUTH).map_or(Ok(true), |value| value.parse().context(METRICS_AUTH))
}

/// A version of the product: its allocator, its agent, and the manifest that installs them.
#[derive(Debug, Clone)]
pub struct ProductVersion {
    bin_dir: PathBuf,
    manifest: PathBuf,
}

impl ProductVersion {
    /// The version under test.
    pub fn current() -> Result<Self> {
        Ok(Self {
            bin_dir: artifact_paths::workspace_bin_dir()?,
            manifest: install_manifest(),
        })
    }

    /// The release of a commit, which `e2e/released/build COMMIT` builds, or the last one, which `make fetch` builds;
    /// `None` in a clone without history.
    pub fn released(commit: Option<&str>) -> Result<Option<Self>> {
        Ok(artifact_paths::release_dir(commit)?.map(|bin_dir| {
            let manifest = bin_dir.join("install.yaml");
            Self { bin_dir, manifest }
        }))
    }

    /// The last release. `RELEASE_TESTS` in the Makefile lists the tests that need a release.
    pub fn last_release() -> Result<Self> {
        Self::released(None)?.context(MISSING_HISTORY)
    }
}

impl Lab {
    /// Applies the repository's install manifest.
    ///
    /// Its Pods stay pending, as the lab leaves their namespace alone; [`Lab::start_product`] runs what would be in
    /// them.
    pub async fn install(&self) -> Result<()> {
        let manifest = std::fs::read_to_string(install_manifest()).context("reading install.yaml")?;
        self.apply(&manifest).await.map(drop)
    }

    /// Applies the manifest of a version, as an upgrade or a rollback does first.
    pub async fn install_version(&self, version: &ProductVersion) -> Result<()> {
        let manifest = std::fs::read_to_string(&version.manifest).context("reading the manifest")?;
        self.apply(&manifest).await.map(drop)
    }

    /// Applies the install manifest with kubectl, as a user does, and returns the output.
    pub async fn install_with_kubectl(&self) -> Result<String> {
        self.kubectl(["apply", "-f", &install_manifest().to_string_lossy()])
            .await
    }

    /// Runs Helm as the administrator and returns what it printed.
    pub async fn helm<S: AsRef<str>>(&self, arguments: impl IntoIterator<Item = S>) -> Result<String> {
        self.try_helm(arguments).await?.into_stdout()
    }

    /// Runs Helm as the administrator. It may fail.
    pub async fn try_helm<S: AsRef<str>>(&self, arguments: impl IntoIterator<Item = S>) -> Result<ProcessOutput> {
        self.run_helm(artifact_paths::helm_path()?, arguments).await
    }

    /// Runs Helm 3 as the administrator and returns what it printed.
    pub async fn helm3<S: AsRef<str>>(&self, arguments: impl IntoIterator<Item = S>) -> Result<String> {
        self.run_helm(artifact_paths::helm3_path()?, arguments)
            .await?
            .into_stdout()
    }

    async fn run_helm<S: AsRef<str>>(
        &self,
        helm: String,
        arguments: impl IntoIterator<Item = S>,
    ) -> Result<ProcessOutput> {
        let mut argv = vec![helm];
        argv.extend(arguments.into_iter().map(|argument| argument.as_ref().to_owned()));
        let program = CommandSpec::new(argv)
            .env("KUBECONFIG", self.admin_kubeconfig())
            .env("HELM_CACHE_HOME", "/run/lab/helm")
            .env("HELM_CONFIG_HOME", "/run/lab/helm")
            .env("HELM_DATA_HOME", "/run/lab/helm");
        self.run_program(ROOT, program).await
    }

    /// Runs `kubectl purelb` as the administrator. It may fail.
    pub async fn run_plugin<S: AsRef<str>>(&self, arguments: impl IntoIterator<Item = S>) -> Result<ProcessOutput> {
        let program = workspace_binary("kubectl-purelb")?.to_string_lossy().into_owned();
        let mut argv = vec![program];
        argv.extend(arguments.into_iter().map(|argument| argument.as_ref().to_owned()));
        let program = CommandSpec::new(argv).env("KUBECONFIG", self.admin_kubeconfig());
        self.run_program(ROOT, program).await
    }

    /// Starts `kubectl purelb` as the administrator with a verb that runs on.
    pub fn start_plugin<S: AsRef<str>>(&self, name: &str, arguments: impl IntoIterator<Item = S>) -> Result<Process> {
        let program = workspace_binary("kubectl-purelb")?.to_string_lossy().into_owned();
        let mut argv = vec![program];
        argv.extend(arguments.into_iter().map(|argument| argument.as_ref().to_owned()));
        self.start_process(ROOT, name, argv, &[("KUBECONFIG", self.admin_kubeconfig())])
    }

    /// Starts the allocator and an agent on every node.
    pub async fn start_product(&self) -> Result<ProductProcesses> {
        self.start_product_with_env(&[]).await
    }

    /// Like [`Lab::start_product`], with these environment variables for the agents.
    pub async fn start_product_with_env(&self, environment: &[(&str, &str)]) -> Result<ProductProcesses> {
        let allocator = self.start_allocator().await?;
        let mut agents = BTreeMap::new();
        for node in self.nodes() {
            agents.insert(node.ns.clone(), self.start_agent_with_env(&node.ns, environment).await?);
        }
        Ok(ProductProcesses { allocator, agents })
    }

    /// Runs a test on one node with only the allocator and these ServiceGroups.
    pub fn with_allocator(groups: &str, test: impl AsyncFnOnce(&Self, Process) -> Result<()> + Send) -> Result<()> {
        Self::with_allocator_env(&[], groups, test)
    }

    /// Like [`Lab::with_allocator`], with these environment variables for the allocator.
    pub fn with_allocator_env(
        environment: &[(&str, &str)],
        groups: &str,
        test: impl AsyncFnOnce(&Self, Process) -> Result<()> + Send,
    ) -> Result<()> {
        Self::run(LabOptions::one_node(), async |lab| {
            lab.install().await?;
            let allocator = lab.start_allocator_replica(ALLOCATOR_NS, environment).await?;
            let description = "the definitions are served";
            wait_until(description, Duration::from_secs(30), async || lab.apply(groups).await).await?;
            test(&lab, allocator).await
        })
    }

    /// Reports in the LBNode of `node` that the host `mac` uses the addresses of a Service in `default`. Without `mac`,
    /// reports that the node announces them. Other entries stay.
    pub async fn report_conflict(&self, name: &str, mac: Option<Mac>, node: &str) -> Result<()> {
        let services: Api<Service> = Api::namespaced(self.client(), "default");
        let lbnodes: Api<LBNode> = Api::namespaced(self.client(), NAMESPACE);
        let existing = lbnodes.get_opt(node).await?;
        if existing.is_none() {
            let object = LBNode::new(node, LBNodeSpec::default());
            lbnodes.create(&PostParams::default(), &object).await?;
        }

        let mut status = existing.and_then(|existing| existing.status).unwrap_or_default();
        for ip in ingress(&services.get(name).await?) {
            let ip = ip.to_string();
            status.conflicts.retain(|conflict| conflict.ip != ip);
            for announcing in &mut status.announcing {
                announcing.addresses.retain(|held| held.ip != ip);
            }
            let interface = "eth0".to_owned();
            match mac.map(|mac| mac.to_string()) {
                Some(mac) => status.conflicts.push(AddressConflict { ip, mac, interface }),
                None => status.announcing.push(AnnouncingInterface {
                    interface,
                    addresses: vec![AnnouncedAddress {
                        ip,
                        ..AnnouncedAddress::default()
                    }],
                }),
            }
        }

        let patch = Patch::Merge(json!({"status": status}));
        lbnodes.patch_status(node, &PatchParams::default(), &patch).await?;
        Ok(())
    }

    /// Starts the allocator in the network namespace of a Pod on the first node.
    pub async fn start_allocator(&self) -> Result<Process> {
        self.start_allocator_replica("allocator", &[]).await
    }

    /// Starts an allocator as the Pod `name` of several, in the one network namespace they share here: only the one
    /// named `allocator` serves metrics, on port 7472, and health, on 7936.
    pub async fn start_allocator_replica(&self, name: &str, environment: &[(&str, &str)]) -> Result<Process> {
        self.launch_allocator(name, environment, None, &workspace_binary("allocator")?)
            .await
    }

    /// Starts the allocator of a version.
    pub async fn start_allocator_version(&self, version: &ProductVersion) -> Result<Process> {
        let program = version.bin_dir.join("allocator");
        self.launch_allocator(ALLOCATOR_NS, &[], None, &program).await
    }

    /// Starts the allocator under a limit of memory.
    pub async fn start_allocator_limited(&self, limit: &MemoryLimit) -> Result<Process> {
        self.launch_allocator(ALLOCATOR_NS, &[], Some(limit), &workspace_binary("allocator")?)
            .await
    }

    async fn launch_allocator(
        &self,
        name: &str,
        environment: &[(&str, &str)],
        limit: Option<&MemoryLimit>,
        program: &Path,
    ) -> Result<Process> {
        let kubeconfig = self.service_account_kubeconfig(NAMESPACE, "allocator").await?;
        pod_runner::connect_allocator(self, ALLOCATOR_NS)
            .await
            .context("wiring up the allocator's Pod")?;

        let (port, health_port) = if name == ALLOCATOR_NS {
            ("7472", "7936")
        } else {
            ("0", "0")
        };
        let defaults = [
            ("PURELB_PORT", port),
            ("PURELB_HEALTH_PORT", health_port),
            ("KUBECONFIG", kubeconfig.as_str()),
            ("PURELB_NAMESPACE", NAMESPACE),
            ("PURELB_POD_NAME", name),
            ("DEFAULT_ANNOUNCER", "PureLB"),
        ];
        let environment: Vec<(&str, &str)> = defaults.iter().chain(environment).copied().collect();
        self.launch(ALLOCATOR_NS, name, program, &environment, limit).await
    }

    async fn launch(
        &self,
        ns: &str,
        name: &str,
        program: &Path,
        environment: &[(&str, &str)],
        limit: Option<&MemoryLimit>,
    ) -> Result<Process> {
        let auth = has_metrics_auth()?.to_string();
        let environment = &[
            &[(METRICS_AUTH, auth.as_str()), ("METRICS_TOKEN", METRICS_TOKEN)],
            environment,
        ]
        .concat();

        let program = program.to_string_lossy();
        let Some(limit) = limit else {
            return self.start_process(ns, name, [program.as_ref()], environment);
        };
        let process = self.start_process(ns, name, MemoryLimit::paused_launch_argv(&program), environment)?;
        limit.attach(&process).await?;
        Ok(process)
    }

    /// Starts the node agent in a node's own network namespace, once there is a key for it.
    pub async fn start_agent(&self, node: &str) -> Result<Process> {
        self.start_agent_with_env(node, &[]).await
    }

    /// Starts the node agent with additional or overriding environment variables.
    pub async fn start_agent_with_env(&self, node: &str, environment: &[(&str, &str)]) -> Result<Process> {
        self.launch_agent(node, environment, None, &workspace_binary("lbnodeagent")?)
            .await
    }

    /// Starts the node agent of a version.
    pub async fn start_agent_version(&self, version: &ProductVersion, node: &str) -> Result<Process> {
        self.start_agent_version_with_env(version, node, &[]).await
    }

    /// Like [`Lab::start_agent_version`], with these environment variables.
    pub async fn start_agent_version_with_env(
        &self,
        version: &ProductVersion,
        node: &str,
        environment: &[(&str, &str)],
    ) -> Result<Process> {
        let program = version.bin_dir.join("lbnodeagent");
        self.launch_agent(node, environment, None, &program).await
    }

    /// Starts the node agent under a memory limit.
    pub async fn start_agent_limited(&self, node: &str, limit: &MemoryLimit) -> Result<Process> {
        self.launch_agent(node, &[], Some(limit), &workspace_binary("lbnodeagent")?)
            .await
    }

    /// Sets or removes the default LBNodeAgent's `hidden` field, once the allocator has created that object.
    pub async fn set_hidden(&self, hidden: Option<bool>) -> Result<()> {
        let agents: Api<crds::LBNodeAgent> = Api::namespaced(self.client(), NAMESPACE);
        let spec = json!({"local": {"addressConfig": {"localInterface": {"hidden": hidden}}}});
        let (params, patch) = (PatchParams::default(), Patch::Merge(json!({"spec": spec})));
        let set = async || Ok(agents.patch("default", &params, &patch).await.map(drop)?);
        wait_until("the LBNodeAgent is patched", Duration::from_secs(20), set).await
    }

    async fn launch_agent(
        &self,
        node: &str,
        environment: &[(&str, &str)],
        limit: Option<&MemoryLimit>,
        program: &Path,
    ) -> Result<Process> {
        let node = self.node(node)?;
        let kubeconfig = self.node_kubeconfig(NAMESPACE, "lbnodeagent", &node.name).await?;
        let keys = wait_until("there is a memberlist key", Duration::from_secs(20), || {
            self.gossip_keys()
        })
        .await?;

        if self.options().hidden_vips {
            self.set_hidden(Some(true)).await?;
        }

        let host = self.options().families.primary(node.ipv4, node.ipv6).to_string();
        let without_dup = std::env::var("PURELB_WITHOUT_DUP").unwrap_or_default();
        let defaults = [
            ("KUBECONFIG", kubeconfig.as_str()),
            ("PURELB_NAMESPACE", NAMESPACE),
            ("PURELB_NODE_NAME", &node.name),
            ("PURELB_HOST", &host),
            ("PURELB_WITHOUT_DUP", &without_dup),
        ];
        // In a lab without any service proxy, the agent would assume a replacement for kube-proxy.
        let has_cni = matches!(self.options().pods, crate::PodNetwork::Cni(_));
        let has_no_proxy = self.proxy_mode() == crate::ProxyMode::None && !has_cni;
        let keys = keys.iter().map(|(name, key)| (*name, key.as_str()));
        let environment: Vec<(&str, &str)> = defaults
            .into_iter()
            .chain(keys)
            .chain(has_no_proxy.then_some(("PURELB_TAKEOVER_DELAY_SECONDS", "0")))
            .chain(environment.iter().copied())
            .collect();

        let name = format!("lbnodeagent-{}", node.ns);
        self.launch(&node.ns, &name, program, &environment, limit).await
    }

    /// The gossip keys from the Secret, as the environment variables that a kubelet would set.
    pub(crate) async fn gossip_keys(&self) -> Result<Vec<(&'static str, String)>> {
        let secret = Api::<Secret>::namespaced(self.client(), NAMESPACE)
            .get(GOSSIP_KEY_SECRET)
            .await?;
        let mut entries = secret.data.unwrap_or_default();
        let mut keys = Vec::new();
        for (variable, entry) in [("ML_GROUP", "secretkey"), ("ML_GROUP_SECONDARY", "secondarykey")] {
            if let Some(key) = entries.remove(entry) {
                let key = String::from_utf8(key.0).with_context(|| format!("{entry} of {GOSSIP_KEY_SECRET}"))?;
                keys.push((variable, key));
            }
        }

        ensure!(
            keys.iter().any(|(variable, _)| *variable == "ML_GROUP"),
            "{GOSSIP_KEY_SECRET} has no secretkey"
        );
        Ok(keys)
    }
}
