//! Authors of Services and EndpointSlices cannot put a program over the memory that the chart gives it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::service::ingress;
use e2e::{Lab, LabOptions, MemoryLimit, Process, ProxyMode, ServiceManifest, wait_until};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Api, PostParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::fixtures::{KUBE_PROXY_CHAIN, KubectlQuery, local_group, options_with_proxy};

/// The API server is slow while it stores these objects.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(90);
/// Memory limit of the chart for the allocator and each agent.
const MEMORY_LIMIT: u64 = 100 << 20;
const ATTACKER_NAMESPACE: &str = "stranger";

const CONCURRENT_REQUESTS: usize = 8;

/// Creates objects from JSON text. Parsing them or the responses here would double the test's cost.
async fn create_objects<K>(client: Client, namespace: &str, objects: impl Iterator<Item = String>) -> Result<()>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    let requests = Request::new(K::url_path(&(), Some(namespace)));
    stream::iter(objects)
        .map(|object| {
            let request = requests.create(&PostParams::default(), object.into_bytes());
            let client = client.clone();
            async move {
                client.request_text(request?).await?;
                anyhow::Ok(())
            }
        })
        .buffer_unordered(CONCURRENT_REQUESTS)
        .try_collect()
        .await
}

fn plain_service(name: &str) -> String {
    ServiceManifest::new(name).without_node_ports().to_string()
}

/// Headless Services, each with one large annotation (unknown, written by authors, or managed) or with finalizers that
/// look like the allocator's.
fn large_headless_services(count: usize) -> impl Iterator<Item = String> {
    let long = "x".repeat(250_000);
    let keys = [
        "example.org/notes",
        "purelb.io/service-group",
        "purelb.io/announcing-IPv4",
    ];
    let mut kinds: Vec<String> = keys
        .iter()
        .map(|key| json!({"annotations": {*key: long}}).to_string())
        .collect();
    // Sorted and long: the API server needs seconds for as many unsorted ones, or for ten thousand short ones.
    let finalizers: Vec<String> = (0..3_400).map(|n| format!("ipam.purelb.io/{n:063}")).collect();
    kinds.push(json!({"finalizers": finalizers}).to_string());

    kinds
        .into_iter()
        .cycle()
        .take(count)
        .enumerate()
        .map(|(number, metadata)| {
            let metadata = metadata.replacen('{', &format!(r#"{{"name": "headless-{number}", "#), 1);
            format!(r#"{{"metadata": {metadata}, "spec": {{"clusterIP": "None", "ports": [{{"port": 80}}]}}}}"#)
        })
}

/// A thousand endpoints of a Service, spread over ten nodes.
fn large_slice(service: &str, number: usize) -> String {
    let endpoint = |n: usize| {
        json!({
            "addresses": [format!("10.{}.{}.{}", 64 + number, n / 250, 1 + n % 250)],
            "conditions": {"ready": true, "serving": true, "terminating": false},
            "nodeName": format!("a-node-that-is-nowhere-{}", n % 10),
            "targetRef": {"kind": "Pod", "namespace": "default", "name": format!("{service}-7d4b9c5f6-{n:05}")},
        })
    };

    let object = json!({
        "metadata": {"name": format!("{service}-{number}"), "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": [{"port": 80}],
        "endpoints": (0..1_000).map(endpoint).collect::<Vec<_>>(),
    });
    object.to_string()
}

/// The address of a Service, once it has one.
async fn wait_for_address(lab: &Lab, name: &str) -> Result<String> {
    wait_until(&format!("{name} has an address"), OVERLOAD_TIMEOUT, async || {
        let service = Api::<Service>::namespaced(lab.client(), "default").get(name).await?;
        ingress(&service)
            .first()
            .map(ToString::to_string)
            .context("it has none")
    })
    .await
}

/// Creates a Service, and waits until the node has its address.
async fn create_served_service(lab: &Lab, name: &str) -> Result<String> {
    create_objects::<Service>(lab.client(), "default", [plain_service(name)].into_iter()).await?;
    let ip = wait_for_address(lab, name).await?;
    lab.wait_for_holders(&ip, None, &["m"], OVERLOAD_TIMEOUT).await?;
    Ok(ip)
}

struct MemoryLimitedPrograms {
    allocator: (Process, MemoryLimit),
    agent: (Process, MemoryLimit),
}

impl MemoryLimitedPrograms {
    async fn start(lab: &Lab) -> Result<Self> {
        let limit = MemoryLimit::new(MEMORY_LIMIT)?;
        let allocator = (lab.start_allocator_limited(&limit).await?, limit);
        let limit = MemoryLimit::new(MEMORY_LIMIT)?;
        let agent = (lab.start_agent_limited("m", &limit).await?, limit);
        Ok(Self { allocator, agent })
    }

    /// Checks that both programs run, and prints their peak memory.
    fn check_alive(&self, when: &str) -> Result<()> {
        for (process, limit) in [&self.allocator, &self.agent] {
            process
                .ensure_running()
                .with_context(|| format!("{when}: {}", process.name()))?;
            let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()))?;
            let peak_rss = status
                .lines()
                .find(|line| line.starts_with("VmHWM:"))
                .unwrap_or_default();
            println!(
                "{when}: {} {peak_rss}, with the kernel's {} KiB",
                process.name(),
                limit.peak_bytes()? >> 10
            );
        }
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        self.allocator.0.stop().await?;
        self.agent.0.stop().await?;
        Ok(())
    }
}

#[test]
fn large_objects_stay_within_memory_limit() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.apply(&local_group()).await?;
        let programs = MemoryLimitedPrograms::start(lab).await?;
        create_served_service(lab, "before").await?;
        programs.check_alive("before")?;

        let namespace = serde_json::from_value(json!({"metadata": {"name": ATTACKER_NAMESPACE}}))?;
        Api::<Namespace>::all(lab.client())
            .create(&PostParams::default(), &namespace)
            .await?;
        create_objects::<Service>(lab.client(), ATTACKER_NAMESPACE, large_headless_services(500)).await?;
        programs.check_alive("five hundred Services")?;
        create_objects::<EndpointSlice>(
            lab.client(),
            ATTACKER_NAMESPACE,
            (0..100).map(|n| large_slice("headless-0", n)),
        )
        .await?;
        create_objects::<EndpointSlice>(lab.client(), "default", (0..10).map(|n| large_slice("before", n))).await?;
        programs.check_alive("a hundred and ten EndpointSlices")?;

        let ip = create_served_service(lab, "meanwhile").await?;
        programs.check_alive("meanwhile")?;
        // Agents watch only load balancers, so they see this change as a deletion.
        let other_type = r#"{"spec": {"type": "ClusterIP", "allocateLoadBalancerNodePorts": null}}"#;
        lab.kubectl(["patch", "service", "meanwhile", "-p", other_type]).await?;
        lab.wait_for_holders(&ip, None, &[], OVERLOAD_TIMEOUT).await?;

        programs.stop().await?;
        let programs = MemoryLimitedPrograms::start(lab).await?;
        create_served_service(lab, "after").await?;
        programs.check_alive("started anew")?;
        // Stop the programs before their cgroups are removed.
        programs.stop().await
    })
}

/// Ports of each Service. The API server takes up to 20,000 in an EndpointSlice.
const PORTS_PER_SERVICE: u16 = 3_000;
/// With this many, a dead node affects 30,000 ports.
const MANY_PORT_SERVICES: usize = 10;

/// A Service of thousands of ports, and its thousand endpoints on two nodes.
fn many_port_objects(number: usize, nodes: (&str, &str)) -> (String, String) {
    let name = format!("ports-{number}");
    let ports = |field: &str| -> Vec<Value> {
        let port = |n: u16| json!({"name": format!("p{n}"), field: 1 + n, "protocol": "TCP"});
        (0..PORTS_PER_SERVICE).map(port).collect()
    };
    let service = ServiceManifest::new(&name)
        .without_node_ports()
        .ports(ports("port").into());

    let endpoint = |n: usize| {
        json!({
            "addresses": [format!("10.{}.{}.{}", 64 + number, n / 250, 1 + n % 250)],
            "conditions": {"ready": true},
            "nodeName": if n.is_multiple_of(2) { nodes.0 } else { nodes.1 },
        })
    };
    let slice = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": ports("port"),
        "endpoints": (0..1_000).map(endpoint).collect::<Vec<_>>(),
    });
    (service.to_string(), slice.to_string())
}

#[test]
fn node_death_with_many_ports_fits_memory() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::None), async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.apply(&local_group()).await?;
        for node in lab.nodes() {
            // The real kube-proxy would need gigabytes for these Services.
            lab.exec(&node.ns, ["nft", KUBE_PROXY_CHAIN]).await?;
        }

        let programs = MemoryLimitedPrograms::start(lab).await?;
        for node in ["w11", "w12"] {
            lab.start_agent(node).await?;
        }

        let nodes = (lab.node("w11")?.name.as_str(), lab.node("w12")?.name.as_str());
        let (services, slices): (Vec<_>, Vec<_>) = (0..MANY_PORT_SERVICES).map(|n| many_port_objects(n, nodes)).unzip();
        create_objects::<EndpointSlice>(lab.client(), "default", slices.into_iter()).await?;
        // One at a time: a busy API server does not finish several within its own time limit.
        for service in services {
            create_objects::<Service>(lab.client(), "default", [service].into_iter()).await?;
        }
        for number in 0..MANY_PORT_SERVICES {
            wait_for_address(lab, &format!("ports-{number}")).await?;
        }
        programs.check_alive("thirty thousand ports")?;

        lab.unplug("w12").await?;
        let members = KubectlQuery::lbnode(lab, "m", "{.status.members}")?;
        members.wait_for_value("2", OVERLOAD_TIMEOUT).await?;

        // Agents do more for a dead node after half a minute.
        for second in [10, 20, 30, 40] {
            sleep(Duration::from_secs(10)).await;
            programs.check_alive(&format!("{second} s after w12 is missing"))?;
        }

        create_objects::<Service>(lab.client(), "default", [plain_service("meanwhile")].into_iter()).await?;
        let ip = wait_for_address(lab, "meanwhile").await?;
        wait_until("a living node has it", OVERLOAD_TIMEOUT, async || {
            let holders = lab.nodes_with_address(&ip, None).await?;
            ensure!(holders == ["m"] || holders == ["w11"], "{holders:?}");
            Ok(())
        })
        .await?;
        programs.check_alive("meanwhile")?;
        programs.stop().await
    })
}

/// A Service of 1,000 ports, and its ten EndpointSlices. Each has a hundred of the ports, and a Pod on each of these
/// nodes.
async fn create_with_pods(lab: &Lab, name: &str, policy: &str, nodes: impl Fn(u16) -> Vec<String>) -> Result<()> {
    let port = |n: u16| json!({"name": format!("p{n}"), "port": 1 + n});
    let address = |n: usize| format!("10.64.{}.{}", n / 250, 1 + n % 250);
    let endpoint = |(n, node): (usize, String)| json!({"addresses": [address(n)], "nodeName": node});
    let slice = |number: u16| {
        let slice = json!({
            "metadata": {"name": format!("{name}-{number}"), "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": (100 * number..100 * (number + 1)).map(port).collect::<Vec<_>>(),
            "endpoints": nodes(number).into_iter().enumerate().map(endpoint).collect::<Vec<_>>(),
        });
        slice.to_string()
    };

    let slices: Vec<String> = (0..10).map(slice).collect();
    create_objects::<EndpointSlice>(lab.client(), "default", slices.into_iter()).await?;

    let service = ServiceManifest::new(name)
        .without_node_ports()
        .field("externalTrafficPolicy", policy)
        .ports((0..1_000).map(port).collect());
    create_objects::<Service>(lab.client(), "default", [service.to_string()].into_iter()).await?;
    wait_for_address(lab, name).await.map(drop)
}

#[test]
fn many_pods_behind_many_ports_fit_memory() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.apply(&local_group()).await?;
        lab.exec("m", ["nft", KUBE_PROXY_CHAIN]).await?;
        let programs = MemoryLimitedPrograms::start(lab).await?;

        let m = &lab.node("m")?.name;
        for number in 0..20 {
            create_with_pods(lab, &format!("own-{number}"), "Cluster", |_| vec![m.clone(); 32]).await?;
        }
        let invented = |slice| (0..1_000).map(|n| format!("nowhere-{slice}-{n}")).collect();
        create_with_pods(lab, "invented", "Local", invented).await?;

        let served = create_served_service(lab, "meanwhile").await;
        programs.check_alive("meanwhile")?;
        served?;
        programs.stop().await?;

        let programs = MemoryLimitedPrograms::start(lab).await?;
        create_served_service(lab, "after").await?;
        programs.check_alive("started anew")?;
        programs.stop().await
    })
}
