//! A control plane behind `lbnodeagent api-address`, and the failures that it must survive.
//!
//! Every node of the lab runs an API server. They share one etcd in the root namespace. Each address has a worker, an
//! additional host whose kube-proxy and kubelet connect to that address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::Service;
use kube::api::ListParams;
use kube::{Api, Client};
use serde_json::{Value, json};

use crate::artifact_paths::{image_archives, workspace_binary};
use crate::lab::{Lab, LabOptions};
use crate::names::LAB_DIR;
use crate::net::{ADMIN_IPV4, LabNode};
use crate::process::{CommandSpec, Process};
use crate::sandbox::ROOT;
use crate::wait::wait_until;
use crate::{control_plane, credentials, kubelets};

mod clients;
mod failures;

pub use clients::Clients;
pub use failures::{Failure, Outcome};

/// The addresses of `lbnodeagent api-address`.
pub const API_IPV4: Ipv4Addr = Ipv4Addr::new(10, 31, 188, 100);
pub const API_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0x188, 0x100);
const KEEPALIVED_IPV4: Ipv4Addr = Ipv4Addr::new(10, 31, 188, 240);

const START_TIMEOUT: Duration = Duration::from_mins(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A stateful firewall for the router.
const FIREWALL: &str = "add table inet firewall
add chain inet firewall forward { type filter hook forward priority 0; }
add rule inet firewall forward ct state invalid drop";

/// A program that keeps an address on one of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contender {
    Bellwether,
    Keepalived,
}

impl Contender {
    fn address(self) -> Ipv4Addr {
        match self {
            Self::Bellwether => API_IPV4,
            Self::Keepalived => KEEPALIVED_IPV4,
        }
    }

    fn worker(self) -> LabNode {
        LabNode::from_number(match self {
            Self::Bellwether => 21,
            Self::Keepalived => 22,
        })
    }
}

pub struct ControlPlaneVipFixture<'a> {
    lab: &'a Lab,
    contenders: &'a [Contender],
    etcd: Option<Process>,
    /// The API servers, by their nodes' namespaces.
    servers: BTreeMap<String, Process>,
    /// The contenders' processes, by contender and namespace. Static Pods are not among them.
    programs: BTreeMap<(Contender, String), Process>,
}

impl<'a> ControlPlaneVipFixture<'a> {
    /// The options of a lab for this fixture.
    pub fn lab_options() -> LabOptions {
        LabOptions {
            network_only: true,
            ..LabOptions::default()
        }
    }

    /// Adds the firewall and the workers. No node runs a program yet.
    pub async fn new(lab: &'a Lab, contenders: &'a [Contender]) -> Result<Self> {
        lab.exec("router", ["nft", FIREWALL]).await?;
        kubelets::isolate_host(lab).await?;
        for worker in contenders.iter().map(|contender| contender.worker()) {
            lab.add_host(&worker.ns, worker.ipv4, worker.ipv6).await?;
            kubelets::start_containerd(lab, &worker)?;
        }

        Ok(Self {
            lab,
            contenders,
            etcd: None,
            servers: BTreeMap::new(),
            programs: BTreeMap::new(),
        })
    }

    /// Starts `lbnodeagent api-address` on every node.
    pub fn start_programs(&mut self) -> Result<()> {
        self.lab
            .nodes()
            .iter()
            .try_for_each(|node| self.start_program(&node.ns))
    }

    fn start_program(&mut self, node: &str) -> Result<()> {
        let name = format!("api-address-{node}");
        let process = self.lab.start_process(node, &name, program_argv()?, &[])?;
        self.programs.insert((Contender::Bellwether, node.to_owned()), process);
        Ok(())
    }

    /// Starts a kubelet on every node, with the printed static Pod and with the address in its kubeconfig. The lab must
    /// have the option `kubelets`.
    pub async fn start_static_pods(&self) -> Result<()> {
        let lab = self.lab;
        let image = format!("localhost/bellwether/lbnodeagent:{}", env!("CARGO_PKG_VERSION"));
        let mut argv = program_argv()?;
        argv.extend(["--print-pod".to_owned(), "--image".to_owned(), image]);
        let directory = format!("{LAB_DIR}/manifests");
        kubelets::write_file(lab, &format!("{directory}/pod.yaml"), &lab.exec(ROOT, argv).await?)?;

        for node in lab.nodes() {
            kubelets::start_containerd(lab, node)?;
        }
        for archive in image_archives()? {
            lab.import_image(&archive).await?;
        }

        for node in lab.nodes() {
            let name = format!("kubelet-{}", node.ns);
            let program = kubelets::kubelet_program(lab, node)?
                .flag("kubeconfig", kubeconfig_for(lab, &name, API_IPV4.into())?)
                .flag("pod-manifest-path", &directory);
            lab.start_required(&node.ns, &name, &program)?;
        }
        Ok(())
    }

    /// Starts keepalived anew on every node, with the highest priority on `preferred_node`. It advertises every second,
    /// which is its default, and releases the address after two failed checks of the API server.
    pub async fn restart_keepalived(&mut self, preferred_node: &str) -> Result<()> {
        let keys = self
            .lab
            .nodes()
            .iter()
            .map(|node| (Contender::Keepalived, node.ns.clone()));
        for process in keys.filter_map(|key| self.programs.get(&key)) {
            process.stop().await?;
        }

        for LabNode { ns, .. } in self.lab.nodes() {
            let priority = if ns == preferred_node { 200 } else { 100 };
            let config = format!(
                "global_defs {{\n script_user root\n }}
                vrrp_script api {{
                  script \"/usr/bin/curl --fail --insecure --silent --max-time 2 https://127.0.0.1:6443/readyz\"
                  interval 2\n fall 2\n init_fail
                }}
                vrrp_instance api {{
                  interface eth0\n state BACKUP\n virtual_router_id 51\n priority {priority}
                  virtual_ipaddress {{\n {KEEPALIVED_IPV4}/16\n }}
                  track_script {{\n api\n }}
                }}\n"
            );
            let name = format!("keepalived-{ns}");
            kubelets::write_file(self.lab, &format!("{LAB_DIR}/{name}.conf"), &config)?;

            let program = CommandSpec::new(["keepalived", "--dont-fork", "--log-console", "--vrrp"])
                .flag("use-file", format!("{LAB_DIR}/{name}.conf"))
                .flag("pid", format!("{LAB_DIR}/{name}.pid"))
                .flag("vrrp_pid", format!("{LAB_DIR}/{name}-vrrp.pid"));
            let process = self.lab.start_program(ns, &name, &program)?;
            self.programs.insert((Contender::Keepalived, ns.clone()), process);
        }
        Ok(())
    }

    /// Starts etcd and the API servers, and creates the objects that the clients watch.
    pub async fn start_control_plane(&mut self) -> Result<()> {
        let etcd = control_plane::etcd_program(self.lab)
            .flag("listen-client-urls", etcd_url())
            .flag("advertise-client-urls", etcd_url());
        self.etcd = Some(self.lab.start_program(ROOT, "etcd", &etcd.single_threaded())?);
        for node in self.lab.nodes() {
            self.start_server(&node.ns)?;
        }

        self.wait_for_servers().await?;
        clients::create_objects(self.lab, self.contenders).await
    }

    fn start_server(&mut self, node: &str) -> Result<()> {
        let program = control_plane::api_server_program(self.lab, &self.lab.audit_log())
            .flag("etcd-servers", etcd_url())
            .flag("bind-address", Ipv4Addr::UNSPECIFIED)
            .flag("advertise-address", self.lab.node(node)?.ipv4)
            .env("GOMEMLIMIT", "768MiB");
        let name = format!("kube-apiserver-{node}");
        let process = self.lab.start_program(node, &name, &program)?;
        self.servers.insert(node.to_owned(), process);
        Ok(())
    }

    /// Waits until every API server is ready, and the program on its node reports that.
    async fn wait_for_servers(&self) -> Result<()> {
        for node in self.lab.nodes() {
            let description = format!("the API server of {} is ready", node.ns);
            wait_until(&description, START_TIMEOUT, async || {
                self.servers[&node.ns].ensure_running()?;
                let is_ready = self.metric(&node.ns, "server_ready").await? == 1;
                ensure!(is_ready, "lbnodeagent api-address reports that it is not");

                // A list gets a response only when the watch cache has caught up with etcd.
                let services: Api<Service> = Api::all(direct_client(self.lab, node).await?);
                tokio::time::timeout(REQUEST_TIMEOUT, services.list(&ListParams::default())).await??;
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// The process of `lbnodeagent api-address` on a node.
    pub fn program(&self, node: &str) -> &Process {
        &self.programs[&(Contender::Bellwether, node.to_owned())]
    }

    /// The nodes that have a contender's address. This starts no program, so it can be called often.
    pub fn holders(&self, contender: Contender) -> Result<Vec<String>> {
        let mut holders = Vec::new();
        for LabNode { ns, .. } in self.lab.nodes() {
            if self
                .lab
                .in_netns(ns, || UdpSocket::bind((contender.address(), 0)).is_ok())?
            {
                holders.push(ns.clone());
            }
        }
        Ok(holders)
    }

    /// Waits until exactly one node has the address of `lbnodeagent api-address`, and returns that node.
    pub async fn wait_for_holder(&self) -> Result<String> {
        wait_until("one node has the address", START_TIMEOUT, async || {
            self.lab.check_processes()?;
            match self.holders(Contender::Bellwether)?.as_slice() {
                [holder] => Ok(holder.clone()),
                holders => bail!("it is on {holders:?}"),
            }
        })
        .await
    }

    /// Fails unless this node alone has a contender's address.
    pub fn check_holder(&self, contender: Contender, node: &str) -> Result<()> {
        let holders = self.holders(contender)?;
        ensure!(
            holders == [node],
            "{contender:?} has its address on {holders:?}, not on {node}"
        );
        Ok(())
    }

    /// How often the running programs have taken the address. It also counts moves that are too brief to be seen.
    pub async fn count_takeovers(&self) -> Result<u64> {
        let mut total = 0;
        for node in self.lab.nodes() {
            total += self.metric(&node.ns, "takeovers_total").await?;
        }
        Ok(total)
    }

    /// The metric `purelb_api_address_NAME` of a node.
    pub async fn metric(&self, node: &str, name: &str) -> Result<u64> {
        let text = self.lab.http_get(node, "http://127.0.0.1:7939/metrics").await?.body;
        let prefix = format!("purelb_api_address_{name} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
        Ok(value
            .with_context(|| format!("{node} has no metric {prefix}"))?
            .parse()?)
    }
}

fn program_argv() -> Result<Vec<String>> {
    let program = workspace_binary("lbnodeagent")?.to_string_lossy().into_owned();
    Ok(vec![
        program,
        "api-address".to_owned(),
        format!("{API_IPV4},{API_IPV6}"),
    ])
}

fn etcd_url() -> String {
    format!("http://{ADMIN_IPV4}:2379")
}

/// Writes a copy of one of the lab's kubeconfigs that names another server, and returns its path.
fn kubeconfig_for(lab: &Lab, user: &str, server: IpAddr) -> Result<String> {
    let original = std::fs::read(lab.host_path(&format!("{LAB_DIR}/{user}.kubeconfig")))?;
    let mut config: Value = serde_json::from_slice(&original)?;
    let cluster = &mut config["clusters"][0]["cluster"];
    cluster["server"] = json!(format!("https://{}", SocketAddr::new(server, 6443)));
    cluster["tls-server-name"] = json!("kubernetes");
    lab.write_kubeconfig(&format!("{user}-{server}"), &config.to_string())
}

/// A client that connects to the node's own address.
async fn direct_client(lab: &Lab, node: &LabNode) -> Result<Client> {
    let path = kubeconfig_for(lab, "admin", node.ipv4.into())?;
    credentials::client_from_kubeconfig(&std::fs::read_to_string(lab.host_path(&path))?).await
}
