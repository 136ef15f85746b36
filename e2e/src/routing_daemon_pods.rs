//! The chart's routing daemons: rendered, applied, and their Pods run as a kubelet would.
//!
//! The real controller makes Pods of `DaemonSet`s. Each container runs here with its command, environment and files,
//! in a mount namespace of its own on the Pod's node. BIRD and FRR run in the file systems of their images.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ConfigMap, Container, EnvVar, Pod, PodSpec, Secret, Volume};
use kube::api::{Api, ListParams};

use crate::artifact_paths::{self, workspace_binary};
use crate::lab::Lab;
use crate::net::LabNode;
use crate::process::Process;
use crate::product_launcher::NAMESPACE;
use crate::wait::wait_until;

/// Mounts a container's files over the machine's, in a private namespace: `/etc` gets an overlay. Arguments: pairs of a
/// directory and its mount point, `--`, and the program.
const MOUNT_SCRIPT: &str = r#"set -e
mount -t tmpfs tmpfs /mnt
mkdir /mnt/upper /mnt/work
mount -t overlay -o lowerdir=/etc,upperdir=/mnt/upper,workdir=/mnt/work overlay /etc
while [ "$1" != -- ]; do
  mkdir -p "$1" "$2"
  mount --bind "$1" "$2"
  shift 2
done
shift
exec "$@""#;

/// Like [`MOUNT_SCRIPT`], in the file system of an image, whose directory is the first argument. The lab's `/run` stays
/// visible.
const CHROOT_SCRIPT: &str = r#"set -e
mount -t tmpfs tmpfs /mnt
mkdir /mnt/upper /mnt/work /mnt/root
mount -t overlay -o "lowerdir=$1,upperdir=/mnt/upper,workdir=/mnt/work" overlay /mnt/root
for shared in dev proc run; do mount --rbind /$shared /mnt/root/$shared; done
shift
while [ "$1" != -- ]; do
  mkdir -p "$1" "/mnt/root$2"
  mount --bind "$1" "/mnt/root$2"
  shift 2
done
shift
PATH=/usr/sbin:/usr/bin exec chroot /mnt/root "$@""#;

/// The start of a command that runs a script in a private mount namespace.
fn unshare_command(script: &str) -> Vec<String> {
    ["unshare", "--mount", "sh", "-c", script, "sh"]
        .map(ToOwned::to_owned)
        .into()
}

/// The start of a command that runs in the chart's image `bird` or `frr`. Mounts, `--` and the program follow.
pub(crate) fn image_command(image: &str) -> Result<Vec<String>> {
    let [archive, _] = artifact_paths::routing_images()?;
    let mut argv = unshare_command(CHROOT_SCRIPT);
    argv.push(archive.with_file_name(image).to_string_lossy().into_owned());
    Ok(argv)
}

/// Renders templates of the chart for the product's namespace with the values in these files.
pub fn render_chart_templates(templates: &[&str], values: &[&Path]) -> Result<String> {
    let charts = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("charts");
    let mut command = Command::new(artifact_paths::helm_path()?);
    command
        .env("KUBECONFIG", "/dev/null")
        .args(["template", "purelb", "--namespace", NAMESPACE])
        .arg(charts.join("purelb"));

    for template in templates {
        command.arg("--show-only").arg(format!("templates/{template}"));
    }
    for file in values {
        command.arg("--values").arg(file);
    }

    let output = command.output().context("running helm")?;
    ensure!(
        output.status.success(),
        "helm: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

impl Lab {
    /// Runs the Pods that a `DaemonSet` of the product's namespace has now, and returns the processes of their first
    /// containers by node, and those of others by node and container: `w11 bgp`.
    pub async fn run_daemon_set(&self, name: &str) -> Result<BTreeMap<String, Process>> {
        let pods = wait_until(&format!("{name} has its Pods"), Duration::from_secs(20), async || {
            self.daemon_set_pods(name).await
        })
        .await?;
        let mut processes = BTreeMap::new();
        for pod in pods {
            processes.extend(self.run_pod(name, &pod).await?);
        }
        Ok(processes)
    }

    /// Like [`Lab::run_daemon_set`], for the Pod on one node.
    pub async fn run_daemon_pod(&self, name: &str, node: &str) -> Result<BTreeMap<String, Process>> {
        self.run_pod(name, &self.wait_for_daemon_pod(name, node).await?).await
    }

    /// Starts one container of a `DaemonSet`'s Pod again, after its process has ended.
    pub async fn restart_container(&self, name: &str, node: &str, container: &str) -> Result<Process> {
        let pod = self.wait_for_daemon_pod(name, node).await?;
        let spec = pod.spec.context("a Pod without a spec")?;
        let process_name = format!("{name}-{node}-{container}");
        let container = spec.containers.iter().find(|candidate| candidate.name == container);
        let container = container.context("no such container")?;
        self.run_container(&process_name, &spec, container, self.node(node)?)
            .await
    }

    /// Like [`Lab::exec`], for a program of the chart's image `bird` or `frr`.
    pub async fn exec_in_image<'a>(
        &self,
        ns: &str,
        image: &str,
        argv: impl IntoIterator<Item = &'a str>,
    ) -> Result<String> {
        let argv = std::iter::once("--").chain(argv).map(ToOwned::to_owned);
        self.exec(ns, image_command(image)?.into_iter().chain(argv)).await
    }

    async fn wait_for_daemon_pod(&self, name: &str, node: &str) -> Result<Pod> {
        let node = &self.node(node)?.name;
        wait_until(
            &format!("{name} has a Pod on {node}"),
            Duration::from_secs(20),
            async || {
                self.daemon_set_pods(name)
                    .await?
                    .into_iter()
                    .find(|pod| target_node(pod) == Some(node))
                    .context("no such Pod")
            },
        )
        .await
    }

    async fn run_pod(&self, name: &str, pod: &Pod) -> Result<BTreeMap<String, Process>> {
        let node = self.node(target_node(pod).context("a Pod for no node")?)?;
        let spec = pod.spec.as_ref().context("a Pod without a spec")?;

        let mut processes = BTreeMap::new();
        for (index, container) in spec.containers.iter().enumerate() {
            let key = match index {
                0 => node.ns.clone(),
                _ => format!("{} {}", node.ns, container.name),
            };
            let process_name = format!("{name}-{}", key.replace(' ', "-"));
            let process = self
                .run_container(&process_name, spec, container, node)
                .await
                .with_context(|| process_name.clone())?;
            processes.insert(key, process);
        }
        Ok(processes)
    }

    async fn daemon_set_pods(&self, name: &str) -> Result<Vec<Pod>> {
        let sets = Api::<DaemonSet>::namespaced(self.client(), NAMESPACE);
        let set = sets.get(name).await?;
        let status = set.status.context("no status yet")?;
        ensure!(
            status.observed_generation == set.metadata.generation,
            "not looked at yet"
        );

        let selector = format!("app.kubernetes.io/component={name}");
        let pods = Api::<Pod>::namespaced(self.client(), NAMESPACE);
        let pods = pods.list(&ListParams::default().labels(&selector)).await?.items;
        let desired = usize::try_from(status.desired_number_scheduled)?;
        ensure!(desired > 0 && pods.len() == desired, "{} of {desired} Pods", pods.len());
        Ok(pods)
    }

    async fn run_container(
        &self,
        process_name: &str,
        spec: &PodSpec,
        container: &Container,
        node: &LabNode,
    ) -> Result<Process> {
        let mut argv = match container.name.as_str() {
            image @ ("bird" | "frr") => image_command(image)?,
            _ => unshare_command(MOUNT_SCRIPT),
        };
        for mount in container.volume_mounts.iter().flatten() {
            let volume = spec
                .volumes
                .iter()
                .flatten()
                .find(|volume| volume.name == mount.name)
                .context("no such volume")?;
            if let Some(path) = self.prepare_volume(volume, node).await? {
                argv.extend([path, mount.mount_path.clone()]);
            }
        }
        argv.push("--".to_owned());

        let mut environment = Self::container_env(container, node)?;
        let mut command = container.command.iter().chain(&container.args).flatten().cloned();
        let program = command.next().context("no command")?;
        if program == "/lbnodeagent" {
            argv.push(workspace_binary("lbnodeagent")?.to_string_lossy().into_owned());
            let account = spec.service_account_name.as_deref().context("no ServiceAccount")?;
            let kubeconfig = self.node_kubeconfig(NAMESPACE, account, &node.name).await?;
            environment.push(("KUBECONFIG".to_owned(), kubeconfig));
        } else {
            argv.push(program);
        }
        argv.extend(command);

        let environment: Vec<_> = environment
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
            .collect();
        self.start_process(&node.ns, process_name, argv, &environment)
    }

    /// Files of a Secret in the product's namespace, as a kubelet writes them into the Pods of a node.
    pub async fn write_secret(&self, name: &str, node: &LabNode) -> Result<String> {
        let path = node_path(node, &format!("/secrets/{name}"));
        let directory = self.host_path(&path);
        std::fs::create_dir_all(&directory)?;
        let secret = Api::<Secret>::namespaced(self.client(), NAMESPACE)
            .get_opt(name)
            .await?;
        for (key, value) in secret.and_then(|secret| secret.data).into_iter().flatten() {
            std::fs::write(directory.join(key), value.0)?;
        }
        Ok(path)
    }

    /// Where a volume's files are in the lab. Programs get a kubeconfig instead of a token.
    async fn prepare_volume(&self, volume: &Volume, node: &LabNode) -> Result<Option<String>> {
        if let Some(host) = &volume.host_path {
            return Ok(Some(node_path(node, &host.path)));
        }
        if volume.empty_dir.is_some() {
            return Ok(Some(node_path(node, &format!("/empty/{}", volume.name))));
        }
        if volume.projected.is_some() {
            return Ok(None);
        }
        if let Some(secret) = &volume.secret {
            let name = secret.secret_name.as_deref().context("a Secret without a name")?;
            return self.write_secret(name, node).await.map(Some);
        }

        let source = volume
            .config_map
            .as_ref()
            .context("a volume of a kind the lab does not know")?;
        let maps = Api::<ConfigMap>::namespaced(self.client(), NAMESPACE);
        let map = maps.get(&source.name).await?;
        let path = node_path(node, &format!("/config-maps/{}", source.name));
        std::fs::create_dir_all(self.host_path(&path))?;
        for (file, text) in map.data.iter().flatten() {
            std::fs::write(self.host_path(&format!("{path}/{file}")), text)?;
        }
        Ok(Some(path))
    }

    fn container_env(container: &Container, node: &LabNode) -> Result<Vec<(String, String)>> {
        container
            .env
            .iter()
            .flatten()
            .map(|variable| Ok((variable.name.clone(), env_value(variable, node)?)))
            .collect()
    }
}

fn env_value(variable: &EnvVar, node: &LabNode) -> Result<String> {
    let Some(source) = &variable.value_from else {
        return Ok(variable.value.clone().unwrap_or_default());
    };
    match source.field_ref.as_ref().map(|field| field.field_path.as_str()) {
        Some("spec.nodeName") => Ok(node.name.clone()),
        Some("metadata.namespace") => Ok(NAMESPACE.to_owned()),
        _ => anyhow::bail!("the lab does not know the source of {}", variable.name),
    }
}

/// A path of a node's own file system: the lab's nodes share one.
pub fn node_path(node: &LabNode, path: &str) -> String {
    format!("/run/lab/nodes/{}{path}", node.ns)
}

/// The node that a `DaemonSet`'s Pod is meant for. The lab does not wait for a scheduler to bind it.
fn target_node(pod: &Pod) -> Option<&str> {
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
    let name = required
        .node_selector_terms
        .iter()
        .flat_map(|term| term.match_fields.iter().flatten())
        .find(|field| field.key == "metadata.name")?;
    name.values.as_ref()?.first().map(String::as_str)
}
