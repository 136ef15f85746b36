//! A node with the files and the host name of a machine of its own, because kubeadm's paths are fixed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::kubelets;
use crate::lab::Lab;
use crate::net::LabNode;
use crate::process::CommandSpec;
use crate::sandbox::ROOT;
use crate::wait::wait_until;

const START_TIMEOUT: Duration = Duration::from_mins(2);
/// Longer than kubeadm's own timeouts, whose messages name the cause.
const KUBEADM_TIMEOUT: Duration = Duration::from_mins(10);

/// Prepares new mount and UTS namespaces, and keeps them alive. Arguments: the node's name, its directory, and the
/// directory for the logs of its Pods.
const NAMESPACE_SCRIPT: &str = r#"set -e
echo "$1" >/proc/sys/kernel/hostname
mkdir -p "$2/etc/upper" "$2/etc/work" "$3"
mount -t overlay -o "lowerdir=/etc,upperdir=$2/etc/upper,workdir=$2/etc/work" overlay /etc
rm -f /etc/resolv.conf
touch /etc/resolv.conf
for directory in /etc/kubernetes /var/lib/etcd /var/lib/kubelet /var/log; do
  mkdir -p $directory
  mount -t tmpfs -o mode=755 tmpfs $directory
done
mkdir /etc/kubernetes/manifests /var/log/pods
mount --bind "$3" /var/log/pods
mount --make-rshared /
echo $$ >"$2/machine.pid"
exec sleep infinity"#;

pub struct Machine<'a> {
    lab: &'a Lab,
    pub node: &'a LabNode,
    /// The process that holds the namespaces, in the lab's pid namespace.
    pid: u32,
}

impl<'a> Machine<'a> {
    /// Creates the namespaces and starts containerd.
    pub(super) async fn start(lab: &'a Lab, node: &'a LabNode) -> Result<Self> {
        let directory = kubelets::node_dir(node);
        let pod_logs = lab.log_dir().join(format!("pods-{}", node.ns));
        let shell = ["unshare", "--mount", "--uts", "sh", "-c", NAMESPACE_SCRIPT, "machine"];
        let arguments = [&node.name, &directory, &*pod_logs.to_string_lossy()];
        // In the root network namespace, the process survives `power_off`.
        let program = CommandSpec::new(shell.into_iter().chain(arguments));
        lab.start_required(ROOT, &format!("machine-{}", node.ns), &program)?;

        let pid_file = lab.host_path(&format!("{directory}/machine.pid"));
        let pid = wait_until("the node has its namespaces", START_TIMEOUT, async || {
            lab.check_processes()?;
            Ok(std::fs::read_to_string(&pid_file)?.trim().parse()?)
        })
        .await?;

        let machine = Self { lab, node, pid };
        machine.start_containerd().await?;
        Ok(machine)
    }

    async fn start_containerd(&self) -> Result<()> {
        let program = self.enter(kubelets::containerd_program(self.lab, self.node)?);
        self.lab
            .start_required(&self.node.ns, &self.process_name("containerd"), &program)?;
        wait_until("containerd answers", START_TIMEOUT, || self.ctr(&["version"]))
            .await
            .map(drop)
    }

    /// Kills all processes of the node at once. Its files stay.
    pub async fn power_off(&self) -> Result<()> {
        let ns = &self.node.ns;
        self.lab
            .take_required_process(&self.process_name("containerd"), |_| true);

        let script = format!("pids=$(ip netns pids {ns}); [ -z \"$pids\" ] || {{ kill -KILL $pids; exit 1; }}");
        wait_until(&format!("{ns} has no process"), START_TIMEOUT, || {
            self.lab.exec(ROOT, ["sh", "-c", &script])
        })
        .await
        .map(drop)
    }

    /// Starts containerd and the kubelet after [`Self::power_off`].
    pub async fn power_on(&self) -> Result<()> {
        self.start_containerd().await?;
        self.exec(["systemctl", "start", "kubelet"]).await.map(drop)
    }

    /// Removes all containers. Their control groups would outlive the lab.
    pub(super) async fn remove_containers(&self) -> Result<()> {
        self.power_off().await?;
        // containerd deletes the containers of dead shims before it responds.
        self.start_containerd().await
    }

    /// Runs a program on the node, expects it to succeed and returns its output.
    pub async fn exec<S: AsRef<str>>(&self, argv: impl IntoIterator<Item = S>) -> Result<String> {
        let program = self.enter(CommandSpec::new(argv));
        self.lab.run_program(&self.node.ns, program).await?.into_stdout()
    }

    /// Runs containerd's client on the images and containers of Kubernetes.
    pub async fn ctr(&self, arguments: &[&str]) -> Result<String> {
        let socket = self.containerd_socket();
        let command = ["ctr", "--address", &socket, "--namespace", "k8s.io"];
        self.exec(command.iter().chain(arguments)).await
    }

    pub(super) fn containerd_socket(&self) -> String {
        format!("{}/containerd.sock", kubelets::node_dir(self.node))
    }

    /// Writes a file outside the directory of manifests, and returns its path.
    pub(super) fn write_file(&self, name: &str, text: &str) -> Result<String> {
        let path = format!("{}/{name}", kubelets::node_dir(self.node));
        kubelets::write_file(self.lab, &path, text)?;
        Ok(path)
    }

    /// Runs kubeadm with a configuration file. The output goes to `kubeadm-NODE.log`.
    pub(super) async fn kubeadm(&self, arguments: &[&str], config: &str) -> Result<()> {
        let program = CommandSpec::new(["kubeadm"].iter().chain(arguments))
            .flag("config", self.write_file("kubeadm.yaml", config)?);
        let name = self.process_name("kubeadm");
        let process = self.lab.start_program(&self.node.ns, &name, &self.enter(program))?;

        let status = tokio::time::timeout(KUBEADM_TIMEOUT, process.wait()).await;
        let status = status.with_context(|| format!("{name} {arguments:?} does not end"))??;
        ensure!(status.success(), "{name} {arguments:?} failed:\n{}", process.log());
        Ok(())
    }

    /// Moves a command into the node's namespaces, with the lab's Kubernetes and `systemctl` first in `PATH`.
    fn enter(&self, mut program: CommandSpec) -> CommandSpec {
        let nsenter = ["nsenter", "--mount", "--uts", "--target", &self.pid.to_string()].map(Into::into);
        program.argv.splice(..0, nsenter);

        let path = format!(
            "{}/kubernetes/bin:{}:{}",
            env!("CARGO_MANIFEST_DIR"),
            self.lab.kubernetes_binary(""),
            std::env::var("PATH").unwrap_or_default()
        );
        let pid_file = format!("{}/kubelet.pid", kubelets::node_dir(self.node));
        program
            .env("PATH", path)
            .env("KUBELET_PID_FILE", pid_file)
            .env("KUBELET_LOG", self.lab.log_file(&self.process_name("kubelet")))
    }

    fn process_name(&self, program: &str) -> String {
        format!("{program}-{}", self.node.ns)
    }
}
