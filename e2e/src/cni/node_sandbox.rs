//! The parts of a machine that a CNI plugin must not share with other nodes, nor change on the real machine.
//!
//! Each node has a control group, and mount, UTS and cgroup namespaces that an idle process holds. Cilium attaches its
//! socket programs to the root of the cgroup namespace, so they reach only the processes of that node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::lab::Lab;
use crate::names::LAB_DIR;
use crate::net::LabNode;
use crate::process::CommandSpec;
use crate::wait::wait_until;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Sets the namespaces up and holds them. The arguments are the host name, and the file for the pid.
///
/// Only the sysctls of the network namespace stay writable: Cilium would set `kernel.unprivileged_bpf_disabled` and
/// `kernel.timer_migration` for the whole machine.
const HOLDER_SCRIPT: &str = r#"echo "$1" >/proc/sys/kernel/hostname
for directory in /proc/sys/*; do
  [ "$directory" = /proc/sys/net ] || mount -o bind,ro "$directory" "$directory"
done
mount -t sysfs sysfs /sys
mount -t bpf bpf /sys/fs/bpf
for directory in /run/cilium /run/flannel; do
  mkdir -p $directory
  mount -t tmpfs tmpfs $directory
done
mkdir /run/cilium/cgroupv2
mount -t cgroup2 none /run/cilium/cgroupv2
echo $$ >"$2"
exec sleep infinity"#;

/// Creates the control groups and namespaces of all nodes.
pub(crate) async fn create(lab: &Lab) -> Result<()> {
    let cgroup_name = format!("{}\n", lab.sandbox().cgroup_name());
    std::fs::write(lab.host_path(&format!("{LAB_DIR}/cgroup")), cgroup_name)?;

    for node in lab.nodes() {
        let cgroup = lab.cgroup_dir().join(&node.ns);
        std::fs::create_dir_all(&cgroup).with_context(|| format!("making {}", cgroup.display()))?;

        // As a slave, the mount namespace receives the network namespaces of later Pods.
        let unshare = "unshare --mount --uts --cgroup --propagation slave sh -ec".split(' ');
        let pid_file = pid_file(node);
        let holder = CommandSpec::new(unshare.chain([HOLDER_SCRIPT, "sh", &node.name, &pid_file]));
        lab.start_required(&node.ns, &format!("sandbox-{}", node.ns), &holder)?;

        wait_until(&format!("{} has its namespaces", node.ns), START_TIMEOUT, async || {
            lab.check_processes()?;
            holder_pid(lab, node)
        })
        .await?;
    }
    Ok(())
}

/// Starts a daemon in the namespaces of a node. Its exit fails the lab.
pub(super) fn start_daemon(lab: &Lab, node: &LabNode, name: &str, program: CommandSpec) -> Result<()> {
    let program = in_node_namespaces(lab, node, program)?;
    lab.start_required(&node.ns, &format!("{name}-{}", node.ns), &program)
}

/// Stops a daemon of [`start_daemon`].
pub(super) async fn stop_daemon(lab: &Lab, node: &LabNode, name: &str) -> Result<()> {
    let process = lab.take_required_process(&format!("{name}-{}", node.ns), |_| true);
    process.context("no such daemon")?.stop().await.map(drop)
}

/// Runs a program in the namespaces of a node, and returns its output.
pub(super) async fn run(lab: &Lab, node: &LabNode, program: CommandSpec) -> Result<String> {
    let program = in_node_namespaces(lab, node, program)?;
    lab.run_program(&node.ns, program).await?.into_stdout()
}

fn in_node_namespaces(lab: &Lab, node: &LabNode, program: CommandSpec) -> Result<CommandSpec> {
    let pid = holder_pid(lab, node)?;
    let nsenter = ["nsenter", "--target", &pid, "--mount", "--uts", "--cgroup", "--"];
    Ok(program.wrapped_in(&nsenter))
}

fn pid_file(node: &LabNode) -> String {
    format!("{LAB_DIR}/sandbox-{}.pid", node.ns)
}

/// The pid, within the lab, of the process that holds a node's namespaces.
fn holder_pid(lab: &Lab, node: &LabNode) -> Result<String> {
    let pid = std::fs::read_to_string(lab.host_path(&pid_file(node)))?;
    ensure!(pid.ends_with('\n'), "the pid is not written yet");
    Ok(pid.trim().to_owned())
}
