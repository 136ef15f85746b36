//! Calico: the programs of `calico-node` on each node, with the rights and settings of its manifest.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::{apply_without_workloads, node_sandbox};
use crate::control_plane::POD_NETWORKS;
use crate::lab::Lab;
use crate::net::LabNode;
use crate::process::CommandSpec;
use crate::wait::wait_until;

const START_TIMEOUT: Duration = Duration::from_mins(5);

/// Gives a node its own directories, and its own copy of confd's files (`$1`). These reload BIRD through runit, which
/// the lab lacks.
const PREPARE_SCRIPT: &str = r#"mkdir -p /run/calico
for directory in /run/calico /var/lib /var/log; do mount -t tmpfs tmpfs $directory; done
cp -r "$1" /run/calico/confd
mkdir -p /run/calico/confd/config
sed -i -E 's#/etc/calico#/run/calico#; s#sv hup (bird6?)#birdcl -s /run/calico/\1.ctl configure#' /run/calico/confd/conf.d/*"#;

/// Felix exits whenever its configuration changes, and expects to be started again.
const RUN_FELIX: &str = r#"sh -c 'trap "kill \$!; exit" TERM; while :; do calico-node -felix & wait; sleep 1; done'"#;

/// How Pods on different nodes reach each other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Backend {
    /// A BGP mesh, without encapsulation.
    Bird,
    Vxlan,
}

pub(super) async fn start(lab: &Lab, directory: &Path, backend: Backend) -> Result<()> {
    let manifest = std::fs::read_to_string(directory.join("source/manifests/calico.yaml"))?;
    apply_without_workloads(lab, &manifest).await?;

    // The agents read the detection methods from the DaemonSet. Its Pods never start.
    let objects: Vec<Value> = serde_saphyr::from_multiple(&manifest)?;
    let daemon_set = objects.into_iter().find(|object| object["kind"] == "DaemonSet");
    let mut daemon_set = daemon_set.context("the manifest has no DaemonSet")?;
    let variables = variables(backend)?.map(|(name, value)| json!({"name": name, "value": value}));
    daemon_set["spec"]["template"]["spec"]["containers"][0]["env"] = variables.to_vec().into();
    lab.apply(&daemon_set.to_string()).await?;

    let confd = directory.join("source/confd/etc/calico/confd");
    for node in lab.nodes() {
        let prepare = CommandSpec::new(["sh", "-ec", PREPARE_SCRIPT, "sh", &confd.to_string_lossy()]);
        node_sandbox::run(lab, node, prepare).await?;
        start_node(lab, node, directory, backend).await?;
    }
    for node in lab.nodes() {
        let probe = if backend == Backend::Bird {
            "calico-node -felix-ready -bird-ready -bird6-ready"
        } else {
            "calico-node -felix-ready"
        };
        let probe = command(lab, node, directory, probe).await?;
        wait_until(&format!("Calico on {} is ready", node.ns), START_TIMEOUT, async || {
            lab.check_processes()?;
            node_sandbox::run(lab, node, probe.clone()).await
        })
        .await?;
    }
    Ok(())
}

pub(super) async fn restart(lab: &Lab, node: &LabNode, directory: &Path, backend: Backend) -> Result<()> {
    for (name, _) in daemons(backend) {
        node_sandbox::stop_daemon(lab, node, name).await?;
    }
    start_node(lab, node, directory, backend).await
}

/// The DaemonSet's variables for dual stack. IPv4 keeps the default detection method, and IPv6 has the manual's.
fn variables(backend: Backend) -> Result<[(&'static str, &'static str); 15]> {
    let (ipv4, ipv6) = POD_NETWORKS.split_once(',').context("a Pod network of each family")?;
    let (name, vxlan) = match backend {
        Backend::Bird => ("bird", "Never"),
        Backend::Vxlan => ("vxlan", "Always"),
    };
    Ok([
        ("DATASTORE_TYPE", "kubernetes"),
        ("CLUSTER_TYPE", "k8s,bgp"),
        ("CALICO_NETWORKING_BACKEND", name),
        ("CALICO_DISABLE_FILE_LOGGING", "true"),
        ("IP", "autodetect"),
        ("IP6", "autodetect"),
        ("IP6_AUTODETECTION_METHOD", "kubernetes-internal-ip"),
        ("CALICO_IPV4POOL_CIDR", ipv4),
        ("CALICO_IPV6POOL_CIDR", ipv6),
        ("CALICO_IPV4POOL_IPIP", "Never"),
        ("CALICO_IPV4POOL_VXLAN", vxlan),
        ("CALICO_IPV6POOL_VXLAN", vxlan),
        ("FELIX_DEFAULTENDPOINTTOHOSTACTION", "ACCEPT"),
        ("FELIX_IPV6SUPPORT", "true"),
        ("FELIX_HEALTHENABLED", "true"),
    ])
}

/// The name and command of each daemon in the container.
fn daemons(backend: Backend) -> impl Iterator<Item = (&'static str, &'static str)> {
    let common = [("felix", RUN_FELIX), ("calico-services", "calico-node -node-services")];
    let bgp = [
        ("confd", "calico-node -confd -confd-confdir /run/calico/confd"),
        (
            "calico-bird",
            "bird -R -d -s /run/calico/bird.ctl -c /run/calico/confd/config/bird.cfg",
        ),
        (
            "calico-bird6",
            "bird6 -R -d -s /run/calico/bird6.ctl -c /run/calico/confd/config/bird6.cfg",
        ),
    ];
    common
        .into_iter()
        .chain(bgp.into_iter().filter(move |_| backend == Backend::Bird))
}

async fn start_node(lab: &Lab, node: &LabNode, directory: &Path, backend: Backend) -> Result<()> {
    let confd = "calico-node -confd -confd-run-once -confd-confdir /run/calico/confd";
    let setup = [
        "calico-node -startup",
        "calico-node -allocate-tunnel-addrs -allocate-tunnel-addrs-run-once",
    ];
    for line in setup.into_iter().chain((backend == Backend::Bird).then_some(confd)) {
        node_sandbox::run(lab, node, command(lab, node, directory, line).await?).await?;
    }

    for (name, line) in daemons(backend) {
        node_sandbox::start_daemon(lab, node, name, command(lab, node, directory, line).await?)?;
    }
    Ok(())
}

/// A shell command with the container's environment.
async fn command(lab: &Lab, node: &LabNode, directory: &Path, line: &str) -> Result<CommandSpec> {
    let kubeconfig = lab.service_account_kubeconfig("kube-system", "calico-node").await?;
    let path = format!("{}/bin:/usr/sbin:/usr/bin", directory.display());
    let in_lab = [
        ("KUBECONFIG", &*kubeconfig),
        ("NODENAME", &node.name),
        ("CALICO_MANAGE_CNI", "false"),
        // Calico checks the node IP every minute, which is longer than most steps take.
        ("AUTODETECT_POLL_INTERVAL", "5s"),
        ("FELIX_FELIXHOSTNAME", &node.name),
        ("FELIX_DATASTORETYPE", "kubernetes"),
        ("FELIX_METADATAADDR", "None"),
        ("FELIX_LOGFILEPATH", "None"),
        ("FELIX_LOGSEVERITYSYS", "None"),
        ("FELIX_USAGEREPORTINGENABLED", "false"),
        ("FELIX_XDPENABLED", "false"),
        // There are no eBPF programs to clean up, and a Felix that was built without cgo would crash while it tries.
        ("FELIX_DebugSkipCTLBCleanup", "true"),
    ];

    // A test may have changed the DaemonSet's variables.
    let listing = lab
        .kubectl([
            "set",
            "env",
            "daemonset/calico-node",
            "-n",
            "kube-system",
            "-c",
            "calico-node",
            "--list",
        ])
        .await?;
    let variables = listing.lines().filter(|line| !line.starts_with('#'));

    let mut program = CommandSpec::new(["sh", "-c", &format!("PATH='{path}'; exec {line}")]);
    for (name, value) in variables.filter_map(|line| line.split_once('=')).chain(in_lab) {
        program = program.env(name, value);
    }
    Ok(program.single_threaded())
}

/// The first plugin of the manifest's `cni_network_config`, with an address of each family.
pub(super) async fn network_config(lab: &Lab, node: &LabNode) -> Result<Value> {
    let kubeconfig = lab
        .service_account_kubeconfig("kube-system", "calico-cni-plugin")
        .await?;
    Ok(json!({
        "cniVersion": "0.3.1",
        "name": "k8s-pod-network",
        "type": "calico",
        "datastore_type": "kubernetes",
        "nodename": node.name,
        "ipam": {"type": "calico-ipam", "assign_ipv4": "true", "assign_ipv6": "true"},
        "policy": {"type": "k8s"},
        "kubernetes": {"kubeconfig": kubeconfig},
    }))
}
