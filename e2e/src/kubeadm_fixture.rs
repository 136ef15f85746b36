//! A control plane that kubeadm installs behind the static Pod of `lbnodeagent api-address`, as docs/control-plane-vip.md
//! describes it.
//!
//! kubeadm, the kubelets, containerd and the control plane's containers are real. A script replaces systemd. The
//! cluster has neither kube-proxy nor DNS.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};
use kube::Client;
use serde_json::{Value, json};

use crate::artifact_paths::{image_archives, workspace_binary};
use crate::control_plane_vip_fixture::{API_IPV4, API_IPV6, ControlPlaneVipFixture};
use crate::credentials::client_from_kubeconfig;
use crate::kubelets;
use crate::lab::{Lab, LabOptions};
use crate::names::LAB_DIR;
use crate::net::LabNode;
use crate::sandbox::ROOT;

mod machine;

pub use machine::Machine;

/// The image of the programs under test.
pub const AGENT_IMAGE: &str = concat!("localhost/bellwether/lbnodeagent:", env!("CARGO_PKG_VERSION"));
pub const MANIFEST_DIR: &str = "/etc/kubernetes/manifests";

const IMAGE_REPOSITORY: &str = "localhost/bellwether";
const API_VERSION: &str = "kubeadm.k8s.io/v1beta4";
const BOOTSTRAP_TOKEN: &str = "abcdef.0123456789abcdef";
const CERTIFICATE_KEY: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// Preflight checks of the machine that runs the lab.
const IGNORED_CHECKS: [&str; 3] = ["SystemVerification", "Swap", "NumCPU"];

/// The address families of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpStack {
    /// kubeadm and the kubelets detect the nodes' addresses.
    Ipv4,
    /// IPv6 is the primary family. The configuration names the nodes' addresses, as the manual requires.
    DualStack,
}

impl IpStack {
    /// The API addresses, the primary one first.
    pub fn api_addresses(self) -> Vec<IpAddr> {
        self.select(API_IPV4.into(), API_IPV6.into())
    }

    /// A node's own addresses, the primary one first.
    pub fn node_addresses(self, node: &LabNode) -> Vec<IpAddr> {
        self.select(node.ipv4.into(), node.ipv6.into())
    }

    fn select<T>(self, ipv4: T, ipv6: T) -> Vec<T> {
        match self {
            Self::Ipv4 => vec![ipv4],
            Self::DualStack => vec![ipv6, ipv4],
        }
    }
}

pub struct KubeadmFixture<'a> {
    pub lab: &'a Lab,
    pub stack: IpStack,
    /// Finds the holder and counts takeovers.
    pub api_address: ControlPlaneVipFixture<'a>,
    pub machines: Vec<Machine<'a>>,
}

impl<'a> KubeadmFixture<'a> {
    /// Runs a test on three nodes that have containerd and all images, and no cluster yet.
    pub fn run(stack: IpStack, test: impl AsyncFnOnce(&KubeadmFixture<'_>) -> Result<()> + Send) -> Result<()> {
        let options = LabOptions {
            kubelets: true,
            ..ControlPlaneVipFixture::lab_options()
        };
        Lab::run(options, async move |lab| {
            let fixture = KubeadmFixture::new(&lab, stack).await?;
            let outcome = test(&fixture).await;
            if outcome.is_err() {
                fixture.save_objects().await;
            }
            outcome.and(fixture.remove_containers().await)
        })
    }

    async fn new(lab: &'a Lab, stack: IpStack) -> Result<Self> {
        let api_address = ControlPlaneVipFixture::new(lab, &[]).await?;
        let mut machines = Vec::new();
        for node in lab.nodes() {
            machines.push(Machine::start(lab, node).await?);
        }
        import_images(lab).await?;

        Ok(Self {
            lab,
            stack,
            api_address,
            machines,
        })
    }

    /// Adds the cluster's objects to the logs. The lab writes `state.txt` only after the containers are gone.
    async fn save_objects(&self) {
        let arguments = "--request-timeout=5s get nodes,pods,endpointslices,events --all-namespaces --output=yaml";
        let objects = self.lab.kubectl(arguments.split(' ')).await;
        let text = objects.unwrap_or_else(|error| format!("{error:#}"));
        let _ = std::fs::write(self.lab.log_dir().join("objects.yaml"), text);
    }

    async fn remove_containers(&self) -> Result<()> {
        for machine in &self.machines {
            machine.remove_containers().await?;
        }
        Ok(())
    }

    /// Prints the static Pod with this image, and copies it into the node's directory of manifests.
    pub async fn install_pod(&self, machine: &Machine<'_>, image: &str) -> Result<()> {
        let program = workspace_binary("lbnodeagent")?.to_string_lossy().into_owned();
        let addresses = join_addresses(&self.stack.api_addresses());
        let argv = [&program, "api-address", &addresses, "--print-pod", "--image", image];
        let file = machine.write_file("api-address.yaml", &self.lab.exec(ROOT, argv).await?)?;
        machine.exec(["cp", &file, MANIFEST_DIR]).await.map(drop)
    }

    /// Runs `kubeadm init`, and returns an administrator's client. [`Lab::kubectl`] works afterwards.
    pub async fn init(&self, machine: &Machine<'_>) -> Result<Client> {
        let init = json!({
            "apiVersion": API_VERSION,
            "kind": "InitConfiguration",
            "bootstrapTokens": [{"token": BOOTSTRAP_TOKEN}],
            "certificateKey": CERTIFICATE_KEY,
            "localAPIEndpoint": self.local_endpoint(machine),
            "nodeRegistration": self.node_registration(machine),
        });
        let (cluster, kubelet) = (self.cluster_config(machine).await?, self.kubelet_config(machine)?);
        let config = format!("{init}\n---\n{cluster}\n---\n{kubelet}\n");
        machine.kubeadm(&["init", "--upload-certs"], &config).await?;

        let kubeconfig = machine.exec(["cat", "/etc/kubernetes/admin.conf"]).await?;
        self.lab.write_kubeconfig("admin", &kubeconfig)?;
        client_from_kubeconfig(&kubeconfig).await
    }

    /// Runs `kubeadm join` for a control-plane node.
    pub async fn join(&self, machine: &Machine<'_>) -> Result<()> {
        let config = json!({
            "apiVersion": API_VERSION,
            "kind": "JoinConfiguration",
            "discovery": {"bootstrapToken": {
                "apiServerEndpoint": self.endpoint(),
                "token": BOOTSTRAP_TOKEN,
                "unsafeSkipCAVerification": true,
            }},
            "controlPlane": {"certificateKey": CERTIFICATE_KEY, "localAPIEndpoint": self.local_endpoint(machine)},
            "nodeRegistration": self.node_registration(machine),
        });
        machine.kubeadm(&["join"], &config.to_string()).await
    }

    /// Runs `kubeadm upgrade node`. The lab has one version, so a patch makes kubeadm replace the API server.
    pub async fn upgrade(&self, machine: &Machine<'_>) -> Result<()> {
        let patch = json!({"metadata": {"annotations": {"upgraded": "true"}}});
        let patch_file = machine.write_file("patches/kube-apiserver.json", &patch.to_string())?;
        let (directory, _) = patch_file.rsplit_once('/').context("no directory")?;

        let config = json!({
            "apiVersion": API_VERSION,
            "kind": "UpgradeConfiguration",
            "node": {
                "patches": {"directory": directory},
                "imagePullPolicy": "Never",
                "ignorePreflightErrors": IGNORED_CHECKS,
            },
        });
        machine.kubeadm(&["upgrade", "node"], &config.to_string()).await?;
        machine.exec(["systemctl", "restart", "kubelet"]).await.map(drop)
    }

    /// Runs `kubeadm reset`, which leaves the Node object.
    pub async fn reset(&self, machine: &Machine<'_>) -> Result<()> {
        let config = json!({
            "apiVersion": API_VERSION,
            "kind": "ResetConfiguration",
            "force": true,
            "criSocket": cri_socket(machine),
        });
        machine.kubeadm(&["reset"], &config.to_string()).await
    }

    fn endpoint(&self) -> SocketAddr {
        SocketAddr::new(self.stack.api_addresses()[0], 6443)
    }

    fn local_endpoint(&self, machine: &Machine<'_>) -> Value {
        match self.stack {
            IpStack::Ipv4 => json!({}),
            IpStack::DualStack => json!({"advertiseAddress": machine.node.ipv6}),
        }
    }

    fn node_registration(&self, machine: &Machine<'_>) -> Value {
        let mut registration = json!({
            "criSocket": cri_socket(machine),
            "imagePullPolicy": "Never",
            "ignorePreflightErrors": IGNORED_CHECKS,
        });
        if self.stack == IpStack::DualStack {
            let addresses = join_addresses(&self.stack.node_addresses(machine.node));
            registration["kubeletExtraArgs"] = json!([{"name": "node-ip", "value": addresses}]);
        }
        registration
    }

    async fn cluster_config(&self, machine: &Machine<'_>) -> Result<Value> {
        let version = machine.exec(["kubeadm", "version", "--output=short"]).await?;
        // Saves processor time, as for the lab's other Go programs.
        let environment = json!([{"name": "GOGC", "value": "off"}, {"name": "GOMEMLIMIT", "value": "768MiB"}]);

        Ok(json!({
            "apiVersion": API_VERSION,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": version.trim(),
            "imageRepository": IMAGE_REPOSITORY,
            "controlPlaneEndpoint": self.endpoint(),
            "networking": {"serviceSubnet": self.stack.select("10.96.0.0/16", "fd00:10:96::/112").join(",")},
            "apiServer": {"extraEnvs": environment},
            "proxy": {"disabled": true},
            "dns": {"disabled": true},
        }))
    }

    /// The settings with which a kubelet runs in the lab. All nodes share them, so kubeadm sets the paths.
    fn kubelet_config(&self, machine: &Machine<'_>) -> Result<Value> {
        let mut config = kubelets::kubelet_config(self.lab, machine.node);
        let settings = config.as_object_mut().context("no object")?;
        for name in [
            "authentication",
            "authorization",
            "containerRuntimeEndpoint",
            "podLogsDir",
            "volumePluginDir",
            "syncFrequency",
        ] {
            settings.remove(name);
        }

        // kubeadm drops an empty list.
        config["enforceNodeAllocatable"] = json!(["none"]);
        Ok(config)
    }
}

async fn import_images(lab: &Lab) -> Result<()> {
    let directory = format!("{LAB_DIR}/images");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/kubernetes/images");
    lab.exec(ROOT, [script, IMAGE_REPOSITORY, &directory]).await?;
    for name in lab.exec(ROOT, ["ls", &directory]).await?.lines() {
        lab.import_image(format!("{directory}/{name}").as_ref()).await?;
    }
    std::fs::remove_dir_all(lab.host_path(&directory))?;

    for archive in image_archives()? {
        if archive.ends_with("pause.tar") || archive.ends_with("lbnodeagent.tar") {
            lab.import_image(&archive).await?;
        }
    }
    Ok(())
}

fn cri_socket(machine: &Machine<'_>) -> String {
    format!("unix://{}", machine.containerd_socket())
}

fn join_addresses(addresses: &[IpAddr]) -> String {
    let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    addresses.join(",")
}
