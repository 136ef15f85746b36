//! etcd, kube-apiserver, kube-controller-manager and the kube-proxies.
//!
//! In a lab with kubelets, the control plane runs on the first node and ends with the lab. Other labs share one: see
//! `shared_api_server`. Credentials are under the lab's private `/run/lab`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::{Node as NodeObject, NodeAddress, NodeCondition, NodeSpec, NodeStatus, Taint};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use serde_json::json;

use crate::credentials::{ClusterAccess, ServerCredentials, certificate_kubeconfig};
use crate::lab::{Lab, ProxyMode};
use crate::names::LAB_DIR;
use crate::net::{IpFamilies, LabNode};
use crate::process::CommandSpec;
use crate::shared_api_server::SharedApiServer;
use crate::wait::wait_until;

/// The networks of the Services, with room for as many as `make bench-scale` is asked for.
const SERVICE_NETWORKS: &str = "10.188.0.0/16,fd00:10:188::/112";
/// The networks of all Pods.
pub(crate) const POD_NETWORKS: &str = "10.244.0.0/16,fd00:10:244::/48";

/// The first node's address in the lab's primary family.
fn api_server_ip(lab: &Lab) -> IpAddr {
    let node = LabNode::from_number(1);
    lab.options().families.primary(node.ipv4, node.ipv6)
}

/// The entries of a comma-separated list of networks that belong to the lab's families.
fn networks_in_use(lab: &Lab, networks: &str) -> String {
    let (ipv4, ipv6) = networks.split_once(',').unwrap_or_default();
    lab.options().families.select([ipv4, ipv6]).join(",")
}

/// Writes the credentials, starts the programs, waits until the API server is ready and registers the nodes.
pub(crate) async fn start(lab: &Lab, proxy: ProxyMode) -> Result<ClusterAccess> {
    let nodes = lab.nodes();
    let first_node = nodes.first().context("a lab needs a node")?;

    // The API server must reach the kubelets, so a lab with kubelets needs its own.
    let (mut shared, dedicated) = if lab.options().dedicated_api_server || lab.options().kubelets {
        (None, Some(new_credentials(lab)?))
    } else {
        (Some(acquire_shared_server(lab)?), None)
    };
    let credentials = dedicated.as_ref().or(shared.as_ref().map(|server| &server.credentials));
    let credentials = credentials.context("one of both")?;
    let access = write_credentials(lab, credentials).await?;
    lab.record_phase("credentials");

    if let Some(server) = &shared {
        server.attach(&lab.namespaces(&first_node.ns)?)?;
    } else {
        lab.start_required(&first_node.ns, "etcd", &etcd_program(lab))?;
        lab.start_required(
            &first_node.ns,
            "kube-apiserver",
            &api_server_program(lab, &lab.audit_log()),
        )?;
    }

    wait_for_api_server(lab, &access.client).await?;
    if let Some(mut server) = shared.take() {
        server.record_baseline(&controller_manager_program(lab)).await?;
        lab.set_api_server(server);
    }
    lab.record_phase("API server");

    let kubelets = lab.options().kubelets;
    let api = Api::all(access.client.clone());
    for node in nodes {
        let object = node_object(node, lab.options().families, kubelets);
        api.create(&PostParams::default(), &object)
            .await
            .with_context(|| format!("registering {}", node.name))?;
    }

    if dedicated.is_some() {
        lab.start_required(
            &first_node.ns,
            "kube-controller-manager",
            &controller_manager_program(lab),
        )?;
    }
    if kubelets {
        start_scheduler(lab, first_node)?;
    }

    start_proxies(lab, proxy).await?;
    lab.record_phase("kube-proxies");
    Ok(access)
}

pub(crate) fn new_credentials(lab: &Lab) -> Result<ServerCredentials> {
    ServerCredentials::new(api_server_ip(lab))
}

/// Takes an idle server, or starts one.
fn acquire_shared_server(lab: &Lab) -> Result<SharedApiServer> {
    if let Some(server) = SharedApiServer::take_idle() {
        return Ok(server);
    }
    let api_server = |audit_log: &Path| api_server_program(lab, audit_log);
    SharedApiServer::start(new_credentials(lab)?, &etcd_program(lab).single_threaded(), api_server)
}

async fn wait_for_api_server(lab: &Lab, client: &Client) -> Result<()> {
    wait_until("the API server is ready", Duration::from_mins(3), async || {
        lab.check_processes()?;
        let request = get_request("/readyz")?;
        client.request_text(request).await.map_err(anyhow::Error::from)
    })
    .await?;
    Ok(())
}

impl Lab {
    /// Whether the node has a kube-proxy that no test has ended.
    pub(crate) fn has_proxy(&self, node: &LabNode) -> bool {
        self.has_required_process(&proxy_process_name(node))
    }

    /// Ends the kube-proxy of a node at once. Its rules stay in the kernel.
    pub async fn kill_proxy(&self, node: &str) -> Result<()> {
        let name = proxy_process_name(self.node(node)?);
        let process = self.take_required_process(&name, |_| true);
        let process = process.with_context(|| format!("{name} does not run"))?;
        process.kill().await.map(|_| ())
    }

    /// Starts the kube-proxy of a node again.
    pub fn start_proxy(&self, node: &str) -> Result<()> {
        start_proxy(self, self.node(node)?)
    }

    /// Kills the API server, the controllers and all kube-proxies, as when k3s stops. Needs `dedicated_api_server`.
    pub async fn stop_control_plane(&self) -> Result<()> {
        for name in ["kube-controller-manager", "kube-apiserver"] {
            let process = self.take_required_process(name, |_| true);
            process
                .with_context(|| format!("the lab has no {name} of its own"))?
                .kill()
                .await?;
        }
        for node in self.nodes() {
            self.kill_proxy(&node.ns).await?;
        }
        Ok(())
    }

    /// Reverses [`Lab::stop_control_plane`], and waits until the API server and the kube-proxies are ready.
    pub async fn start_control_plane(&self) -> Result<()> {
        let ns = &self.nodes().first().context("a lab needs a node")?.ns;
        self.start_required(ns, "kube-apiserver", &api_server_program(self, &self.audit_log()))?;
        wait_for_api_server(self, &self.client()).await?;

        self.start_required(ns, "kube-controller-manager", &controller_manager_program(self))?;
        start_proxies(self, self.proxy_mode()).await
    }
}

/// Writes the certificates, keys and kubeconfigs of a lab.
pub(crate) async fn write_credentials(lab: &Lab, credentials: &ServerCredentials) -> Result<ClusterAccess> {
    credentials.write_files(|path| lab.host_path(path))?;
    write_kubeconfigs(lab, credentials)?;

    let path = format!("{LAB_DIR}/admin.kubeconfig");
    let text = std::fs::read_to_string(lab.host_path(&path))?;
    credentials.connect(path, &text).await
}

fn get_request(path: &str) -> Result<hyper::Request<Vec<u8>>> {
    Ok(hyper::Request::get(path).body(Vec::new())?)
}

fn write_kubeconfigs(lab: &Lab, server: &ServerCredentials) -> Result<()> {
    let write = |name: &str, text: &str| {
        let path = lab.host_path(&format!("{LAB_DIR}/{name}"));
        std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))
    };
    for (file, user, group) in [
        ("admin", "kubernetes-admin", Some("system:masters")),
        ("kube-proxy", "system:kube-proxy", None),
        ("kube-scheduler", "system:kube-scheduler", None),
    ] {
        write(
            &format!("{file}.kubeconfig"),
            &certificate_kubeconfig(server, user, group)?,
        )?;
    }

    for node in lab.nodes().iter().filter(|_| lab.options().kubelets) {
        let kubeconfig = certificate_kubeconfig(server, &format!("system:node:{}", node.name), Some("system:nodes"))?;
        write(&format!("kubelet-{}.kubeconfig", node.ns), &kubeconfig)?;
    }
    Ok(())
}

pub(crate) fn etcd_program(lab: &Lab) -> CommandSpec {
    CommandSpec::new([
        &lab.kubernetes_binary("etcd"),
        "--name=lab",
        &format!("--data-dir={LAB_DIR}/etcd"),
        "--unsafe-no-fsync",
        "--log-level=warn",
        "--listen-client-urls=http://127.0.0.1:2379",
        "--advertise-client-urls=http://127.0.0.1:2379",
        "--listen-peer-urls=http://127.0.0.1:2380",
        "--initial-advertise-peer-urls=http://127.0.0.1:2380",
        "--initial-cluster=lab=http://127.0.0.1:2380",
        // A shared API server is restored in one transaction: see `shared_api_server`.
        "--max-txn-ops=1000000",
        "--max-request-bytes=268435456",
    ])
    // The packaged etcd is too old to know `GOMEMLIMIT`, so with `GOGC=off` it would never collect garbage.
    .env("GOGC", "400")
}

pub(crate) fn api_server_program(lab: &Lab, audit_log: &Path) -> CommandSpec {
    CommandSpec::new([
        lab.kubernetes_binary("kube-apiserver"),
        "--etcd-servers=http://127.0.0.1:2379".to_owned(),
        format!("--bind-address={}", api_server_ip(lab)),
        format!("--advertise-address={}", api_server_ip(lab)),
        "--secure-port=6443".to_owned(),
        "--authorization-mode=Node,RBAC".to_owned(),
        "--allow-privileged".to_owned(),
        format!("--service-cluster-ip-range={}", networks_in_use(lab, SERVICE_NETWORKS)),
        format!("--cert-dir={LAB_DIR}"),
        format!("--tls-cert-file={LAB_DIR}/server.crt"),
        format!("--tls-private-key-file={LAB_DIR}/server.key"),
        format!("--client-ca-file={LAB_DIR}/ca.crt"),
        format!("--token-auth-file={LAB_DIR}/tokens.csv"),
        format!("--service-account-key-file={LAB_DIR}/service-accounts.pub"),
        format!("--service-account-signing-key-file={LAB_DIR}/service-accounts.key"),
        "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
        // The nodes have no names that anybody resolves.
        "--kubelet-preferred-address-types=InternalIP".to_owned(),
        format!("--audit-policy-file={LAB_DIR}/audit.json"),
        format!("--audit-log-path={}", audit_log.display()),
    ])
    // The API server keeps all objects, and some tests have large ones: at its limit a Go program does little but
    // collect garbage.
    .env("GOMEMLIMIT", "2GiB")
}

pub(crate) fn controller_manager_program(lab: &Lab) -> CommandSpec {
    // Without kubelets, the node lifecycle controllers would mark all nodes as dead. With kubelets, they remove the
    // taint not-ready, which keeps all Pods away.
    let controllers = if lab.options().kubelets {
        "*,-node-ipam-controller"
    } else {
        // The last one only writes warnings into the status of admission policies, and compiles them all for it.
        "*,-node-lifecycle-controller,-taint-eviction-controller,-node-ipam-controller,\
         -validatingadmissionpolicy-status-controller"
    };
    CommandSpec::new([
        lab.kubernetes_binary("kube-controller-manager"),
        format!("--kubeconfig={LAB_DIR}/kube-controller-manager.kubeconfig"),
        "--leader-elect=false".to_owned(),
        "--use-service-account-credentials=false".to_owned(),
        format!("--controllers={controllers}"),
        format!("--service-account-private-key-file={LAB_DIR}/service-accounts.key"),
        format!("--root-ca-file={LAB_DIR}/ca.crt"),
        format!("--cert-dir={LAB_DIR}"),
        "--bind-address=127.0.0.1".to_owned(),
        // Higher rate limits make the tests faster.
        "--kube-api-qps=500".to_owned(),
        "--kube-api-burst=1000".to_owned(),
        "--endpointslice-updates-batch-period=0s".to_owned(),
    ])
    .single_threaded()
}

/// Without kubelets the pod runner places the Pods.
fn start_scheduler(lab: &Lab, node: &LabNode) -> Result<()> {
    let kubeconfig = format!("{LAB_DIR}/kube-scheduler.kubeconfig");
    let program = CommandSpec::new([
        lab.kubernetes_binary("kube-scheduler"),
        format!("--kubeconfig={kubeconfig}"),
        format!("--authentication-kubeconfig={kubeconfig}"),
        format!("--authorization-kubeconfig={kubeconfig}"),
        "--authentication-tolerate-lookup-failure".to_owned(),
        "--leader-elect=false".to_owned(),
        "--bind-address=127.0.0.1".to_owned(),
        format!("--cert-dir={LAB_DIR}"),
    ]);
    lab.start_required(&node.ns, "kube-scheduler", &program)
}

async fn start_proxies(lab: &Lab, mode: ProxyMode) -> Result<()> {
    if mode == ProxyMode::None {
        return Ok(());
    }
    for node in lab.nodes() {
        start_proxy(lab, node)?;
    }

    for node in lab.nodes() {
        let description = format!("kube-proxy on {} is healthy", node.ns);
        wait_until(&description, Duration::from_mins(2), async || {
            // kube-proxy may crash when it sees its Node too soon (1.34.4), and a kubelet would start it again.
            let exited = lab.take_required_process(&proxy_process_name(node), |process| !process.is_running());
            if exited.is_some() {
                start_proxy(lab, node)?;
            }
            lab.check_processes()?;
            let response = lab.http_get(&node.ns, "http://127.0.0.1:10256/livez").await?;
            ensure!(response.status == 200, "{}", response.body);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// The name of a node's kube-proxy among the lab's processes.
pub(crate) fn proxy_process_name(node: &LabNode) -> String {
    format!("kube-proxy-{}", node.ns)
}

/// Starts the kube-proxy of a node.
pub(crate) fn start_proxy(lab: &Lab, node: &LabNode) -> Result<()> {
    let mode = match lab.proxy_mode() {
        ProxyMode::Nftables => "nftables",
        ProxyMode::Iptables => "iptables",
        ProxyMode::None => bail!("this lab has no kube-proxy"),
    };

    let sync = json!({"minSyncPeriod": "100ms", "syncPeriod": "30s"});
    let config = json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": mode,
        "hostnameOverride": node.name,
        "clientConnection": {"kubeconfig": format!("{LAB_DIR}/kube-proxy.kubeconfig"), "qps": 100, "burst": 200},
        "clusterCIDR": networks_in_use(lab, POD_NETWORKS),
        "healthzBindAddress": "0.0.0.0:10256",
        "metricsBindAddress": "127.0.0.1:10249",
        // The table of connections belongs to the machine, not to the lab.
        "conntrack": {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        "nftables": sync,
        "iptables": sync,
    });

    let path = format!("{LAB_DIR}/kube-proxy-{}.json", node.ns);
    std::fs::write(lab.host_path(&path), config.to_string())?;
    let program = CommandSpec::new([lab.kubernetes_binary("kube-proxy"), format!("--config={path}")]).single_threaded();
    lab.start_required(&node.ns, &proxy_process_name(node), &program)
}

/// The Node that a kubelet would register. A real kubelet reports the status itself. The role, its taint and the Pod
/// networks are the administrator's to set, and kube-proxy needs the addresses before the kubelet starts.
pub(crate) fn node_object(node: &LabNode, families: IpFamilies, has_kubelet: bool) -> NodeObject {
    let address = |kind: &str, address: String| NodeAddress {
        type_: kind.to_owned(),
        address,
    };
    let capacity: BTreeMap<_, _> = [("cpu", "2"), ("memory", "4Gi"), ("pods", "110")]
        .into_iter()
        .map(|(resource, amount)| (resource.to_owned(), Quantity(amount.to_owned())))
        .collect();
    let pod_networks = families.select(node.pod_networks());
    let mut addresses =
        families.select([node.ipv4.to_string(), node.ipv6.to_string()].map(|ip| address("InternalIP", ip)));
    addresses.push(address("Hostname", node.name.clone()));

    NodeObject {
        metadata: ObjectMeta {
            name: Some(node.name.clone()),
            labels: Some(node.labels()),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            pod_cidr: pod_networks.first().cloned(),
            pod_cidrs: Some(pod_networks),
            taints: (has_kubelet && node.is_control_plane()).then(|| {
                vec![Taint {
                    key: "node-role.kubernetes.io/control-plane".to_owned(),
                    effect: "NoSchedule".to_owned(),
                    ..Taint::default()
                }]
            }),
            ..NodeSpec::default()
        }),
        status: Some(NodeStatus {
            addresses: Some(addresses),
            allocatable: (!has_kubelet).then(|| capacity.clone()),
            capacity: (!has_kubelet).then_some(capacity),
            conditions: (!has_kubelet).then(|| {
                vec![NodeCondition {
                    type_: "Ready".to_owned(),
                    status: "True".to_owned(),
                    reason: Some("KubeletReady".to_owned()),
                    message: Some("the lab says so".to_owned()),
                    ..NodeCondition::default()
                }]
            }),
            ..NodeStatus::default()
        }),
    }
}
