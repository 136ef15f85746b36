//! Real clients of an address. They watch objects that change all the time, and their logs show when they see a change.

use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::{API_IPV4, API_IPV6, Contender, START_TIMEOUT, direct_client, kubeconfig_for};
use crate::lab::Lab;
use crate::net::LabNode;
use crate::process::{CommandSpec, Process};
use crate::{control_plane, kubelets};

/// Time between two changes of the watched objects, and thus the shortest blind time.
const CHANGE_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// kubectl exits when its watch ends. It is started again at most this often.
const RESTART_INTERVAL: Duration = Duration::from_millis(500);
/// How long all clients see changes before a measurement. client-go treats the end of a younger watch as an error.
const WARM_UP_TIME: Duration = Duration::from_secs(1);

/// Creates the Service that kube-proxy and kubectl watch, and a Node and a Pod for each worker.
pub(super) async fn create_objects(lab: &Lab, contenders: &[Contender]) -> Result<()> {
    lab.kubectl(["create", "service", "clusterip", "watched", "--tcp=80"])
        .await?;
    lab.kubectl(["create", "serviceaccount", "default"]).await?;

    for worker in contenders.iter().map(|contender| contender.worker()) {
        let node = control_plane::node_object(&worker, lab.options().families, true);
        Api::<Node>::all(lab.client())
            .create(&PostParams::default(), &node)
            .await?;

        // The kubelet rejects this Pod because of its selector, so it needs no image. It still logs the changes.
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": worker.ns, "namespace": "default"},
            "spec": {
                "nodeName": worker.name,
                "nodeSelector": {"matches": "nothing"},
                "containers": [{"name": "none", "image": "localhost/none"}],
            },
        });
        lab.apply(&pod.to_string()).await?;
    }
    Ok(())
}

/// Changes the Service and these Pods for ever.
async fn change_objects(client: Client, pod_names: Vec<String>) {
    let services: Api<Service> = Api::default_namespaced(client.clone());
    let pods: Api<Pod> = Api::default_namespaced(client);
    let params = PatchParams::default();
    let mut interval = tokio::time::interval(CHANGE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let now = interval.tick().await;
        let patch = Patch::Merge(json!({"metadata": {"annotations": {"changed": format!("{now:?}")}}}));
        let pod_patches = join_all(pod_names.iter().map(|name| pods.patch(name, &params, &patch)));
        // A failed change shows as blind time.
        let _ = tokio::join!(services.patch("watched", &params, &patch), pod_patches);
    }
}

/// The clients of all contenders, and the task that changes the objects. Dropping this ends them.
pub struct Clients {
    lab: Lab,
    pub(super) watchers: Vec<Watcher>,
    _writer: JoinSet<()>,
}

impl Clients {
    /// Starts the clients and waits until all see changes. The changes are written through another node than `holder`.
    pub async fn start(lab: &Lab, contenders: &[Contender], holder: &str) -> Result<Self> {
        let other_node = lab.nodes().iter().find(|node| node.ns != holder);
        let client = direct_client(lab, other_node.expect("there are several nodes")).await?;
        let pod_names = contenders.iter().map(|contender| contender.worker().ns).collect();
        let mut writer = JoinSet::new();
        writer.spawn(change_objects(client, pod_names));

        let mut watchers = Vec::new();
        for &contender in contenders {
            for spec in watcher_specs(lab, contender, holder)? {
                watchers.push(Watcher::start(lab, contender, spec)?);
            }
        }

        let mut clients = Self {
            lab: lab.clone(),
            watchers,
            _writer: writer,
        };
        clients.wait_for_changes(Instant::now()).await?;
        clients.wait_for_changes(Instant::now() + WARM_UP_TIME).await?;
        for watcher in &mut clients.watchers {
            watcher.longest_gap = Duration::ZERO;
        }
        Ok(clients)
    }

    /// Waits until every client has seen a change after `since`.
    async fn wait_for_changes(&mut self, since: Instant) -> Result<()> {
        while let Some(blind) = self.watchers.iter().find(|watcher| watcher.last_change <= since) {
            ensure!(
                since.elapsed() < START_TIMEOUT,
                "{} sees no change",
                blind.process.name()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
            self.poll()?;
        }
        Ok(())
    }

    /// Reads the new lines of all logs, and restarts clients that have exited.
    pub(super) fn poll(&mut self) -> Result<()> {
        self.watchers.iter_mut().try_for_each(|watcher| watcher.poll(&self.lab))
    }
}

pub(super) struct WatcherSpec {
    pub(super) label: String,
    pub(super) ns: String,
    program: CommandSpec,
    /// Part of the line that the program logs for each change.
    marker: &'static str,
}

/// Every contender has kube-proxy, a kubelet and kubectl on the LAN. Bellwether also has kubectl behind the firewall
/// and on every node.
fn watcher_specs(lab: &Lab, contender: Contender, holder: &str) -> Result<Vec<WatcherSpec>> {
    let (worker, address) = (contender.worker(), contender.address().into());
    let mut specs = vec![
        proxy_spec(lab, &worker, address)?,
        kubelet_spec(lab, &worker, address)?,
        kubectl_spec(lab, "on the LAN", "client", address)?,
    ];

    if contender == Contender::Bellwether {
        specs.push(kubectl_spec(lab, "behind a firewall", "outside", API_IPV4.into())?);
        specs.push(kubectl_spec(
            lab,
            "behind a firewall, IPv6",
            "outside",
            API_IPV6.into(),
        )?);
        for LabNode { ns, .. } in lab.nodes() {
            let place = if ns == holder { "the holder" } else { ns };
            specs.push(kubectl_spec(lab, &format!("on {place}"), ns, address)?);
        }
    }
    Ok(specs)
}

fn proxy_spec(lab: &Lab, worker: &LabNode, address: IpAddr) -> Result<WatcherSpec> {
    let program = CommandSpec::new([lab.kubernetes_binary("kube-proxy")])
        .flag("kubeconfig", kubeconfig_for(lab, "kube-proxy", address)?)
        .flag("hostname-override", &worker.name)
        .flag("proxy-mode", "nftables")
        // The table of connections belongs to the machine, not to the lab.
        .flag("conntrack-max-per-core", 0)
        .flag("conntrack-tcp-timeout-established", 0)
        .flag("conntrack-tcp-timeout-close-wait", 0)
        .flag("v", 4);
    Ok(WatcherSpec {
        label: "kube-proxy".to_owned(),
        ns: worker.ns.clone(),
        program: program.single_threaded(),
        marker: "OnServiceUpdate",
    })
}

fn kubelet_spec(lab: &Lab, worker: &LabNode, address: IpAddr) -> Result<WatcherSpec> {
    let program = kubelets::kubelet_program(lab, worker)?
        .flag("kubeconfig", kubeconfig_for(lab, "admin", address)?)
        // Kubernetes' default. The lab's frequent reports would reveal a dead connection sooner.
        .flag("node-status-update-frequency", "10s")
        .flag("v", 2);
    Ok(WatcherSpec {
        label: "kubelet".to_owned(),
        ns: worker.ns.clone(),
        program: program.single_threaded(),
        marker: "SyncLoop UPDATE",
    })
}

fn kubectl_spec(lab: &Lab, place: &str, ns: &str, address: IpAddr) -> Result<WatcherSpec> {
    let program = lab
        .kubectl_program(["get", "service", "watched", "--watch", "--output=name"])
        .flag("kubeconfig", kubeconfig_for(lab, "admin", address)?);
    Ok(WatcherSpec {
        label: format!("kubectl {place}"),
        ns: ns.to_owned(),
        program: program.single_threaded(),
        marker: "service/watched",
    })
}

/// A running client.
pub(super) struct Watcher {
    pub(super) contender: Contender,
    pub(super) spec: WatcherSpec,
    pub(super) last_change: Instant,
    longest_gap: Duration,
    process: Process,
    started: Instant,
    log: BufReader<File>,
    /// The part of the log's last line that has been read.
    line: String,
}

impl Watcher {
    fn start(lab: &Lab, contender: Contender, spec: WatcherSpec) -> Result<Self> {
        let name = format!("{contender:?}-{}", spec.label.replace(',', "").replace(' ', "-"));
        let process = lab.start_program(&spec.ns, &name, &spec.program)?;
        let mut log = BufReader::new(File::open(lab.log_file(&name))?);
        log.seek(SeekFrom::End(0))?;

        Ok(Self {
            contender,
            spec,
            last_change: Instant::now(),
            longest_gap: Duration::ZERO,
            process,
            started: Instant::now(),
            log,
            line: String::new(),
        })
    }

    fn poll(&mut self, lab: &Lab) -> Result<()> {
        while self.log.read_line(&mut self.line)? > 0 && self.line.ends_with('\n') {
            if self.line.contains(self.spec.marker) {
                self.longest_gap = self.blind_time();
                self.last_change = Instant::now();
            }
            self.line.clear();
        }

        if !self.process.is_running() && self.started.elapsed() > RESTART_INTERVAL {
            self.process = lab.start_program(&self.spec.ns, self.process.name(), &self.spec.program)?;
            self.started = Instant::now();
        }
        Ok(())
    }

    /// The longest time without a change, including the time since the last one.
    pub(super) fn blind_time(&self) -> Duration {
        self.longest_gap.max(self.last_change.elapsed())
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.process.signal(Signal::SIGKILL);
    }
}
