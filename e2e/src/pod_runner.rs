//! A small stand-in for scheduler, kubelet, container runtime and network plugin.
//!
//! Every Pod that is bound to a node gets a network namespace, with a /32 and a /128 on a veth pair. With Calico's Pod
//! network, the links are those of [`calico`]. With [`PodNetwork::Cni`], the plugin creates them and chooses the
//! addresses.
//!
//! The Pod's only program is `e2e-backend`, whatever its containers specify. Once that responds, the Pod becomes
//! Running and Ready, so the real controllers write the `EndpointSlices`. Of a container's lifecycle, only
//! `preStop.sleep` is implemented. Pods of the host network and of
//! [`LabOptions::ignored_namespaces`](crate::LabOptions) are ignored.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use k8s_openapi::api::core::v1::{Binding, Node as NodeObject, ObjectReference, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::artifact_paths::workspace_binary;
use crate::lab::Lab;
use crate::net::{CniPlugin, LabNode, PodNetwork, calico, run_ip_batch};
use crate::process::Process;
use crate::wait::wait_until;

/// The gateway of every Pod and the MAC address behind it: the node's end of the Pod's cable.
const GATEWAY_IPV4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
const GATEWAY_IPV6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
const GATEWAY_MAC: &str = "ee:ee:ee:ee:ee:ee";

/// The number on the first node that is kept for the allocator, which the lab starts by itself.
const ALLOCATOR_POD_NUMBER: u8 = 62;

/// A Pod's node, the number of its addresses on that node, and the name of its namespace and veth.
#[derive(Debug, Clone)]
struct PodNetworkSlot {
    node: LabNode,
    number: u8,
    ns: String,
}

/// The task that runs the Pods.
struct PodRunner {
    lab: Lab,
    /// By UID.
    running: HashMap<String, RunningPod>,
    /// The UIDs of Pods that pause before they stop.
    terminating: BTreeSet<String>,
    /// The numbers taken on each node.
    used_numbers: BTreeMap<String, BTreeSet<u8>>,
    /// Number of the node that gets the next Pod that may run anywhere.
    next_node: usize,
}

struct RunningPod {
    slot: PodNetworkSlot,
    process: tokio::task::JoinHandle<Option<Process>>,
}

/// Starts the pod runner, which ends with the lab.
pub(crate) fn start(lab: &Lab) -> Result<()> {
    workspace_binary("e2e-backend")?;
    let mut runner = PodRunner {
        lab: lab.clone(),
        running: HashMap::new(),
        terminating: BTreeSet::new(),
        used_numbers: BTreeMap::new(),
        next_node: 0,
    };

    tokio::spawn(async move {
        let pods: Api<Pod> = Api::all(runner.lab.client());
        let mut events = std::pin::pin!(watcher(pods, watcher::Config::default()));
        loop {
            match events.try_next().await {
                Ok(Some(event)) => {
                    if let Err(error) = runner.apply_event(event).await {
                        eprintln!("pod runner: {error:#}");
                    }
                }
                Ok(None) => break,
                // The watcher starts again by itself; a lab that ends also comes by here.
                Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
            }
        }
    });
    Ok(())
}

impl PodRunner {
    async fn apply_event(&mut self, event: Event<Pod>) -> Result<()> {
        match event {
            Event::Apply(pod) | Event::InitApply(pod) if self.is_managed(&pod) => {
                let name = pod.name_any();
                self.reconcile_pod(&pod).await.with_context(|| format!("Pod {name}"))
            }
            Event::Delete(pod) => self.stop_pod(&pod).await,
            _ => Ok(()),
        }
    }

    fn is_managed(&self, pod: &Pod) -> bool {
        let namespace = pod.namespace().unwrap_or_default();
        let host_network = pod.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or_default();
        !host_network && !self.lab.options().ignored_namespaces.contains(&namespace)
    }

    async fn reconcile_pod(&mut self, pod: &Pod) -> Result<()> {
        let uid = pod.uid().context("a Pod without a UID")?;
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());

        if pod.metadata.deletion_timestamp.is_some() {
            if let Some(delay) = pre_stop_delay(pod)
                && self.running.contains_key(&uid)
            {
                // The Pod goes on serving meanwhile, and ends with its object.
                if self.terminating.insert(uid.clone()) {
                    let (lab, pod) = (self.lab.clone(), pod.clone());
                    tokio::spawn(async move {
                        tokio::time::sleep(delay).await;
                        if let Err(error) = confirm_deletion(&lab, &pod, uid).await {
                            eprintln!("pod runner: {error:#}");
                        }
                    });
                }
                return Ok(());
            }
            self.stop_pod(pod).await?;
            return confirm_deletion(&self.lab, pod, uid).await;
        }

        match node {
            None => self.bind_pod(pod).await,
            Some(node) if !self.running.contains_key(&uid) => {
                let slot = self.allocate_slot(&node)?;
                let process = tokio::spawn({
                    let (lab, pod, slot) = (self.lab.clone(), pod.clone(), slot.clone());
                    async move {
                        start_pod(&lab, &pod, &slot)
                            .await
                            .inspect_err(|error| eprintln!("pod runner: {error:#}"))
                            .ok()
                    }
                });
                self.running.insert(uid, RunningPod { slot, process });
                Ok(())
            }
            Some(_) => Ok(()),
        }
    }

    /// Binds a Pod to a node, as a scheduler does.
    async fn bind_pod(&mut self, pod: &Pod) -> Result<()> {
        let objects: Api<NodeObject> = Api::all(self.lab.client());
        let objects = objects.list(&ListParams::default()).await?.items;
        let is_cordoned = |node: &LabNode| {
            let object = objects.iter().find(|object| object.name_any() == node.name);
            object.and_then(|object| object.spec.as_ref()?.unschedulable) == Some(true)
        };

        let candidates: Vec<_> = self
            .lab
            .nodes()
            .iter()
            .filter(|node| may_run_on(pod, node) && !is_cordoned(node))
            .collect();
        ensure!(!candidates.is_empty(), "no node matches its selector");
        let node = candidates[self.next_node % candidates.len()];
        self.next_node += 1;

        let binding = Binding {
            metadata: ObjectMeta {
                name: Some(pod.name_any()),
                ..ObjectMeta::default()
            },
            target: ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Node".to_owned()),
                name: Some(node.name.clone()),
                ..ObjectReference::default()
            },
        };

        let api = pod_api(&self.lab, pod);
        let response: kube::Result<serde_json::Value> = api
            .create_subresource("binding", &pod.name_any(), &PostParams::default(), &binding)
            .await;
        match response {
            // An event from before the binding, or the Pod has gone.
            Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
            other => other.map(drop).context("binding it to a node"),
        }
    }

    fn allocate_slot(&mut self, node: &str) -> Result<PodNetworkSlot> {
        let node = self.lab.node(node)?.clone();
        let used_numbers = self.used_numbers.entry(node.name.clone()).or_default();
        let last = match self.lab.options().pods {
            PodNetwork::Static | PodNetwork::Cni(_) => 254,
            // Its one block.
            PodNetwork::Calico(_) => 61,
        };

        let number = (2..=last)
            .find(|number| *number != ALLOCATOR_POD_NUMBER && !used_numbers.contains(number))
            .context("the node is full")?;
        used_numbers.insert(number);
        let ns = format!("{}-pod{number}", node.ns);
        Ok(PodNetworkSlot { node, number, ns })
    }

    async fn stop_pod(&mut self, pod: &Pod) -> Result<()> {
        let Some(running) = self.running.remove(&pod.uid().unwrap_or_default()) else {
            return Ok(());
        };
        if let Some(process) = running.process.await? {
            process.kill().await?;
        }

        let slot = running.slot;
        let lab = self.lab.clone();
        let freed = slot.clone();
        let device = match lab.options().pods {
            PodNetwork::Static => Some(slot.ns.clone()),
            PodNetwork::Calico(_) => Some(calico::pod_device(&slot.ns)),
            PodNetwork::Cni(plugin) => {
                plugin.detach(&lab, &slot.node, &slot.ns, pod).await?;
                None
            }
        };
        let delete_device = device.map(|device| format!("link del dev {device}"));
        let commands = delete_device.into_iter().chain([format!("netns del {}", slot.ns)]);
        tokio::task::spawn_blocking(move || run_ip_batch(lab.sandbox(), &slot.node.ns, commands)).await??;

        if let Some(used_numbers) = self.used_numbers.get_mut(&freed.node.name) {
            used_numbers.remove(&freed.number);
        }
        Ok(())
    }
}

fn pod_api(lab: &Lab, pod: &Pod) -> Api<Pod> {
    Api::namespaced(lab.client(), &pod.namespace().unwrap_or_default())
}

/// How long a Pod serves on before it stops: `lifecycle.preStop.sleep` of its first container (KEP-3960).
fn pre_stop_delay(pod: &Pod) -> Option<Duration> {
    let container = pod.spec.as_ref()?.containers.first()?;
    let sleep = container.lifecycle.as_ref()?.pre_stop.as_ref()?.sleep.as_ref()?;
    u64::try_from(sleep.seconds).ok().map(Duration::from_secs)
}

/// Does the Pod's node selector, or the affinity that a `DaemonSet` gives it, allow this node?
fn may_run_on(pod: &Pod, node: &LabNode) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let labels = node.labels();
    let matches_selector = spec
        .node_selector
        .iter()
        .flatten()
        .all(|(key, value)| labels.get(key) == Some(value));

    let required = spec
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref())
        .and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    let matches_affinity = required.is_none_or(|required| {
        required.node_selector_terms.iter().any(|term| {
            term.match_fields
                .iter()
                .flatten()
                .all(|field| field.values.iter().flatten().any(|name| *name == node.name))
        })
    });

    matches_selector && matches_affinity
}

/// Wires a Pod up, starts its program and reports it ready once that responds.
async fn start_pod(lab: &Lab, pod: &Pod, slot: &PodNetworkSlot) -> Result<Process> {
    let name = format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
    let addresses = match lab.options().pods {
        PodNetwork::Cni(plugin) => attach_pod(lab, plugin, pod, slot).await,
        _ => connect_pod(lab, slot)
            .await
            .map(|()| slot.node.pod_addresses(slot.number)),
    };
    let addresses = addresses.with_context(|| format!("wiring up Pod {name}"))?;

    let ports = container_ports(pod);
    let first_port = ports.first().copied().unwrap_or(80);
    let mut argv = vec![
        workspace_binary("e2e-backend")?.to_string_lossy().into_owned(),
        name.clone(),
        slot.node.name.clone(),
    ];
    argv.extend(ports.iter().map(ToString::to_string));
    let process = lab.start_process(&slot.ns, &format!("pod-{}", name.replace('/', "-")), argv, &[])?;

    wait_until(&format!("Pod {name} answers"), Duration::from_secs(20), async || {
        process.ensure_running()?;
        lab.http_get(&slot.ns, &format!("http://127.0.0.1:{first_port}/")).await
    })
    .await?;

    report_ready(lab, pod, slot, addresses)
        .await
        .with_context(|| format!("reporting Pod {name} ready"))?;
    Ok(process)
}

/// The ports its containers name; 80 where they name none.
fn container_ports(pod: &Pod) -> BTreeSet<u16> {
    let ports: BTreeSet<u16> = pod
        .spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| u16::try_from(port.container_port).ok())
        .collect();
    if ports.is_empty() { BTreeSet::from([80]) } else { ports }
}

/// Wires up the network namespace that a Pod of the allocator would have, unless it is there already.
pub(crate) async fn connect_allocator(lab: &Lab, ns: &str) -> Result<()> {
    if lab.host_path(&format!("/run/netns/{ns}")).exists() {
        return Ok(());
    }
    let node = lab.nodes().first().context("a lab has a node")?.clone();
    let slot = PodNetworkSlot {
        node,
        number: ALLOCATOR_POD_NUMBER,
        ns: ns.to_owned(),
    };
    let PodNetwork::Cni(plugin) = lab.options().pods else {
        return connect_pod(lab, &slot).await;
    };

    // Cilium drops the packets of an endpoint that has no Pod on its node.
    let pod = serde_json::from_value(json!({
        "metadata": {"name": ns},
        "spec": {"nodeName": slot.node.name, "containers": [{"name": ns, "image": ns}]},
    }))?;
    let pods: Api<Pod> = Api::namespaced(lab.client(), "kube-system");
    let pod = pods.create(&PostParams::default(), &pod).await?;
    let addresses = attach_pod(lab, plugin, &pod, &slot).await?;
    report_ready(lab, &pod, &slot, addresses).await
}

/// Creates a Pod's network namespace, and returns the addresses that the CNI plugin gives it.
async fn attach_pod(lab: &Lab, plugin: CniPlugin, pod: &Pod, slot: &PodNetworkSlot) -> Result<(Ipv4Addr, Ipv6Addr)> {
    lab.exec(&slot.node.ns, ["ip", "netns", "add", &slot.ns]).await?;
    lab.exec(&slot.ns, ["ip", "link", "set", "dev", "lo", "up"]).await?;
    plugin.attach(lab, &slot.node, &slot.ns, pod).await
}

async fn connect_pod(lab: &Lab, slot: &PodNetworkSlot) -> Result<()> {
    let (lab, PodNetworkSlot { node, number, ns }) = (lab.clone(), slot.clone());
    let (ipv4, ipv6) = node.pod_addresses(number);
    let mac = crate::net::mac_for(ipv4);
    tokio::task::spawn_blocking(move || {
        if let PodNetwork::Calico(encapsulation) = lab.options().pods {
            run_ip_batch(lab.sandbox(), &node.ns, [format!("netns add {ns}")])?;
            return calico::connect_pod(lab.sandbox(), encapsulation, &node, &ns, number);
        }

        let families = lab.options().families;
        let link = [
            format!("netns add {ns}"),
            format!("link add name {ns} address {GATEWAY_MAC} type veth peer name eth0 address {mac} netns {ns}"),
            format!("link set dev {ns} addrgenmode none"),
            format!("link set dev {ns} up"),
        ];
        let routes = families.select([
            [
                format!("route add {ipv4}/32 dev {ns} src {}", node.ipv4),
                format!("neigh replace {ipv4} lladdr {mac} dev {ns} nud permanent"),
            ],
            [
                format!("route add {ipv6}/128 dev {ns} src {}", node.ipv6),
                format!("neigh replace {ipv6} lladdr {mac} dev {ns} nud permanent"),
            ],
        ]);
        run_ip_batch(lab.sandbox(), &node.ns, link.iter().chain(routes.iter().flatten()))?;

        let links = ["link set dev lo up", "link set dev eth0 up"].map(String::from);
        let addresses = families.select([
            vec![
                format!("addr add {ipv4}/32 dev eth0"),
                format!("neigh add {GATEWAY_IPV4} lladdr {GATEWAY_MAC} dev eth0 nud permanent"),
                format!("route add {GATEWAY_IPV4} dev eth0"),
                format!("route add default via {GATEWAY_IPV4} dev eth0 src {ipv4}"),
            ],
            vec![
                format!("addr add {ipv6}/128 dev eth0 nodad"),
                format!("neigh add {GATEWAY_IPV6} lladdr {GATEWAY_MAC} dev eth0 nud permanent"),
                format!("route add default via {GATEWAY_IPV6} dev eth0 src {ipv6}"),
            ],
        ]);
        run_ip_batch(lab.sandbox(), &ns, links.iter().chain(addresses.iter().flatten()))
    })
    .await?
}

/// Writes the status that a kubelet writes when all containers are ready.
async fn report_ready(lab: &Lab, pod: &Pod, slot: &PodNetworkSlot, (ipv4, ipv6): (Ipv4Addr, Ipv6Addr)) -> Result<()> {
    let now = Timestamp::now().to_string();
    let conditions: Vec<_> = ["PodScheduled", "Initialized", "ContainersReady", "Ready"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now}))
        .to_vec();

    let containers: Vec<_> = pod
        .spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .map(|container| {
            json!({
                "name": container.name,
                "image": container.image.as_deref().unwrap_or_default(),
                "imageID": "",
                "ready": true,
                "started": true,
                "restartCount": 0,
                "state": {"running": {"startedAt": now}},
            })
        })
        .collect();

    let families = lab.options().families;
    let status = json!({"status": {
        "phase": "Running",
        "startTime": now,
        "hostIP": families.primary(slot.node.ipv4, slot.node.ipv6),
        "hostIPs": families.select([json!({"ip": slot.node.ipv4}), json!({"ip": slot.node.ipv6})]),
        "podIP": families.primary(ipv4, ipv6),
        "podIPs": families.select([json!({"ip": ipv4}), json!({"ip": ipv6})]),
        "conditions": conditions,
        "containerStatuses": containers,
    }});

    let api = pod_api(lab, pod);
    api.patch_status(&pod.name_any(), &PatchParams::default(), &Patch::Merge(status))
        .await?;
    Ok(())
}

/// Deletes a Pod finally, as a kubelet does when its containers have exited.
async fn confirm_deletion(lab: &Lab, pod: &Pod, uid: String) -> Result<()> {
    let parameters = DeleteParams {
        grace_period_seconds: Some(0),
        preconditions: Some(Preconditions {
            uid: Some(uid),
            resource_version: None,
        }),
        ..DeleteParams::default()
    };
    match pod_api(lab, pod).delete(&pod.name_any(), &parameters).await {
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
        other => other.map(drop).context("confirming its deletion"),
    }
}

impl Lab {
    /// Waits until exactly `count` Pods match the label selector and all of them are ready, and returns them.
    pub async fn wait_for_ready_pods(&self, namespace: &str, selector: &str, count: usize) -> Result<Vec<Pod>> {
        let api: Api<Pod> = Api::namespaced(self.client(), namespace);
        let parameters = ListParams::default().labels(selector);
        let description = format!("{count} Pods {selector} are ready in {namespace}");
        wait_until(&description, Duration::from_secs(30), async || {
            let pods = api.list(&parameters).await?.items;
            let ready = pods.iter().filter(|pod| is_ready(pod)).count();
            ensure!(
                pods.len() == count && ready == count,
                "{ready} of {} are: {:#?}",
                pods.len(),
                pods.iter().map(describe_origin).collect::<Vec<_>>()
            );
            Ok(pods)
        })
        .await
    }

    /// Makes a running Pod ready or unready, as its readiness probe would; it goes on responding.
    pub async fn set_pod_ready(&self, namespace: &str, pod: &str, ready: bool) -> Result<()> {
        let api: Api<Pod> = Api::namespaced(self.client(), namespace);
        let (status, now) = (if ready { "True" } else { "False" }, Timestamp::now().to_string());
        let conditions =
            ["Ready", "ContainersReady"].map(|kind| json!({"type": kind, "status": status, "lastTransitionTime": now}));
        let patch = Patch::Strategic(json!({"status": {"conditions": conditions}}));
        api.patch_status(pod, &PatchParams::default(), &patch)
            .await
            .map(drop)
            .context("setting a Pod's readiness")
    }
}

/// A Pod's name, owners and times, which show whether an earlier lab has left it behind.
fn describe_origin(pod: &Pod) -> String {
    let name = pod.name_any();
    let owners: Vec<&str> = pod.owner_references().iter().map(|owner| owner.uid.as_str()).collect();
    let (created, deleted) = (pod.creation_timestamp(), &pod.metadata.deletion_timestamp);
    format!("{name} of {owners:?}, created {created:?}, deleted {deleted:?}")
}

fn is_ready(pod: &Pod) -> bool {
    pod.status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten())
        .into_iter()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
