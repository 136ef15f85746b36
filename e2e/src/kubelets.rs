//! A container runtime and a kubelet on every node, and a network for the Pods: what makes the lab a whole cluster.
//!
//! containerd, its shims and the kubelet run in the node's network namespace. Their data is in the lab's private
//! `/run`, and overlays catch what they write elsewhere. The control groups of all containers are in one group, which
//! the sandbox removes at the end. Images are imported, not pulled.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::Api;
use serde_json::{Value, json};

use crate::artifact_paths::image_archives;
use crate::lab::Lab;
use crate::names::LAB_DIR;
use crate::net::LabNode;
use crate::process::CommandSpec;
use crate::sandbox::ROOT;
use crate::wait::wait_until;

/// A kubelet always listens for device plugins in this directory. Kubelets that share it remove each other's socket, or
/// fail to start.
const KUBELET_DIR: &str = "/var/lib/kubelet";

/// The target of the link `/run/purelb`, where each node mounts its own directory for the routing daemons' sockets. A
/// mount below `/run` would propagate to all nodes.
const HOST_PATH_DIR: &str = "/var/lib/purelb";

/// Machine-wide kernel settings that a kubelet would change to these values.
const KUBELET_SYSCTLS: [(&str, &str); 6] = [
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/keys/root_maxbytes", "25000000"),
];

/// Starts containerd and kubelet on every node and waits until the nodes are ready.
pub(crate) async fn start(lab: &Lab) -> Result<()> {
    let images = image_archives()?;
    isolate_host(lab).await.context("a private view of the machine")?;
    lab.exec(ROOT, ["ln", "-sT", HOST_PATH_DIR, "/run/purelb"]).await?;

    let mut tasks = tokio::task::JoinSet::new();
    for node in lab.nodes().to_vec() {
        let (lab, images) = (lab.clone(), images.clone());
        tasks.spawn(async move {
            let containerd = with_own_host_paths(containerd_program(&lab, &node)?, &node);
            lab.start_required(&node.ns, &format!("containerd-{}", node.ns), &containerd)?;
            for image in &images {
                import_on_node(&lab, &node, image).await?;
            }
            lab.start_required(
                &node.ns,
                &format!("kubelet-{}", node.ns),
                &with_own_host_paths(kubelet_program(&lab, &node)?, &node),
            )
        });
    }
    while let Some(outcome) = tasks.join_next().await {
        outcome??;
    }
    lab.record_phase("images");

    let nodes: Api<NodeObject> = Api::all(lab.client());
    for node in lab.nodes() {
        wait_until(&format!("{} is ready", node.name), Duration::from_mins(3), async || {
            lab.check_processes()?;
            ensure!(is_ready(&nodes.get(&node.name).await?), "it is not");
            Ok(())
        })
        .await?;
    }
    lab.record_phase("kubelets");
    Ok(())
}

fn with_own_host_paths(program: CommandSpec, node: &LabNode) -> CommandSpec {
    let paths = format!("{}/host-paths {HOST_PATH_DIR}", node_dir(node));
    let script = format!("mkdir -p {paths} && mount --make-private --bind {paths} && exec \"$@\"");
    program.wrapped_in(&[
        "unshare",
        "--mount",
        "--propagation=unchanged",
        "sh",
        "-c",
        &script,
        "sh",
    ])
}

/// Whether the node is ready, and the node lifecycle controller has removed its taints.
fn is_ready(node: &NodeObject) -> bool {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    conditions
        .into_iter()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
        && !taints
            .into_iter()
            .any(|taint| taint.key.starts_with("node.kubernetes.io/"))
}

/// Mounts overlays where kubelets and network plugins write, and copies of the settings that they change.
pub(crate) async fn isolate_host(lab: &Lab) -> Result<()> {
    let layers = ["var", "usr/libexec"].map(|directory| {
        let layer = format!("{LAB_DIR}/layers/{directory}");
        format!(
            "mkdir -p {layer}/upper {layer}/work /{directory}\n\
             mount -t overlay -o lowerdir=/{directory},upperdir={layer}/upper,workdir={layer}/work overlay \
             /{directory}\n"
        )
    });

    let settings = KUBELET_SYSCTLS.map(|(name, value)| {
        let copy = format!("{LAB_DIR}/settings/{name}");
        format!("mkdir -p $(dirname {copy})\necho {value} >{copy}\nmount --bind {copy} /proc/sys/{name}\n")
    });

    let group = lab.sandbox().cgroup_name();
    // Mounts of a kubelet below /run are seen by its container runtime, though it has a view of its own.
    let script = format!(
        "set -e\n{}{}mkdir -p {KUBELET_DIR}\nmount --make-shared /run\necho {group} >{LAB_DIR}/cgroup\n: \
         >{LAB_DIR}/resolv.conf\n{CPU_WEIGHT_SCRIPT}",
        layers.concat(),
        settings.concat()
    );
    lab.exec(ROOT, ["sh", "-c", &script]).await.map(drop)
}

/// Gives containerd's control group the CPU weight of many programs (cgroup v1 or v2). With the default weight, agents
/// would miss their probes while other labs run.
const CPU_WEIGHT_SCRIPT: &str = "if [ -d /sys/fs/cgroup/cpu ]; then
  mkdir -p /sys/fs/cgroup/cpu/k8s.io
  echo 65536 >/sys/fs/cgroup/cpu/k8s.io/cpu.shares
else
  mkdir -p /sys/fs/cgroup/k8s.io
  echo 6400 2>/dev/null >/sys/fs/cgroup/k8s.io/cpu.weight || true
fi
";

pub(crate) fn node_dir(node: &LabNode) -> String {
    format!("{LAB_DIR}/{}", node.ns)
}

pub(crate) fn write_file(lab: &Lab, path: &str, text: &str) -> Result<()> {
    let path = lab.host_path(path);
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))
}

pub(crate) fn start_containerd(lab: &Lab, node: &LabNode) -> Result<()> {
    let program = containerd_program(lab, node)?;
    lab.start_required(&node.ns, &format!("containerd-{}", node.ns), &program)
}

/// Writes the configuration of a node's containerd, and returns its command.
pub(crate) fn containerd_program(lab: &Lab, node: &LabNode) -> Result<CommandSpec> {
    let directory = node_dir(node);
    let ranges = node.pod_networks().map(|subnet| json!([{"subnet": subnet}]));
    let network = json!({
        "cniVersion": "1.0.0",
        "name": "lab",
        "plugins": [{
            "type": "bridge",
            "bridge": "cni0",
            "isGateway": true,
            "hairpinMode": true,
            "ipam": {
                "type": "host-local",
                "dataDir": format!("{directory}/addresses"),
                "ranges": ranges,
                "routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}],
            },
        }],
    });
    write_file(lab, &format!("{directory}/cni/lab.conflist"), &network.to_string())?;

    // Without restrict_oom_score_adj runc fails where CAP_SYS_RESOURCE is missing: in most containers, for example.
    let config = format!(
        r#"
version = 2
root = "{directory}/containerd/root"
state = "{directory}/containerd/state"
disabled_plugins = [
  "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.devmapper",
  "io.containerd.snapshotter.v1.zfs", "io.containerd.tracing.processor.v1.otlp", "io.containerd.internal.v1.opt",
]
[grpc]
  address = "{directory}/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/bellwether/pause:lab"
  restrict_oom_score_adj = true
  disable_apparmor = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "{directory}/cni"
"#
    );

    let path = format!("{directory}/containerd.toml");
    write_file(lab, &path, &config)?;
    Ok(CommandSpec::new(["containerd", "--config", &path]))
}

impl Lab {
    /// Imports the image of an archive into the container runtime of every node.
    pub async fn import_image(&self, archive: &Path) -> Result<()> {
        for node in self.nodes() {
            import_on_node(self, node, archive).await?;
        }
        Ok(())
    }
}

async fn import_on_node(lab: &Lab, node: &LabNode, image: &Path) -> Result<()> {
    let address = format!("{}/containerd.sock", node_dir(node));
    let image = image.to_string_lossy();
    wait_until("containerd imports an image", Duration::from_mins(3), async || {
        lab.check_processes()?;
        let command = [
            "ctr",
            "--address",
            &address,
            "--namespace",
            "k8s.io",
            "images",
            "import",
            &image,
        ];
        lab.exec(&node.ns, command).await
    })
    .await
    .map(drop)
}

pub(crate) fn kubelet_config(lab: &Lab, node: &LabNode) -> Value {
    let directory = node_dir(node);
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        // Nobody but the lab's own hosts can reach it.
        "authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}},
        "authorization": {"mode": "AlwaysAllow"},
        "containerRuntimeEndpoint": format!("unix://{directory}/containerd.sock"),
        "podLogsDir": format!("{directory}/pod-logs"),
        "volumePluginDir": format!("{directory}/volume-plugins"),
        "resolvConf": format!("{LAB_DIR}/resolv.conf"),
        // Node allocatable would need groups of the whole machine's.
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": format!("/{}", lab.sandbox().cgroup_name()),
        "cgroupsPerQOS": false,
        "enforceNodeAllocatable": [],
        "failSwapOn": false,
        // Machines with control groups of version 1 do for a lab.
        "failCgroupV1": false,
        "localStorageCapacityIsolation": false,
        "makeIPTablesUtilChains": false,
        // A busy machine is not this node's fault.
        "evictionHard": {"memory.available": "0%", "nodefs.available": "0%", "imagefs.available": "0%"},
        "imageGCHighThresholdPercent": 100,
        "syncFrequency": "1s",
        "nodeStatusUpdateFrequency": "2s",
        "shutdownGracePeriod": "0s",
    })
}

/// Writes the configuration of a node's kubelet, and returns its command.
pub(crate) fn kubelet_program(lab: &Lab, node: &LabNode) -> Result<CommandSpec> {
    let directory = node_dir(node);
    let path = format!("{directory}/kubelet.json");
    write_file(lab, &path, &kubelet_config(lab, node).to_string())?;
    Ok(CommandSpec::new([
        "unshare".into(),
        "--mount".into(),
        "--propagation=unchanged".into(),
        "sh".into(),
        "-c".into(),
        format!("mount -t tmpfs tmpfs {KUBELET_DIR} && exec \"$@\""),
        "kubelet".into(),
        lab.kubernetes_binary("kubelet"),
        format!("--config={path}"),
        format!("--kubeconfig={LAB_DIR}/kubelet-{}.kubeconfig", node.ns),
        format!("--hostname-override={}", node.name),
        format!("--node-ip={},{}", node.ipv4, node.ipv6),
        format!("--root-dir={directory}/kubelet"),
        format!("--cert-dir={directory}/pki"),
    ]))
}
