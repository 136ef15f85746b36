//! Authors of Services and EndpointSlices cannot put a program over the memory that the chart gives it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::service::ingress;
use e2e::{Lab, MemoryLimit, Options, Process, ProxyMode, wait_until};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Api, PostParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde_json::{Value, json};
use tokio::time::sleep;

const SOON: Duration = Duration::from_secs(90);
/// Memory limit of the chart for the allocator and each agent.
const LIMIT: u64 = 100 << 20;
/// Where the stranger may create what they like.
const STRANGER: &str = "stranger";

const GROUP: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: default, namespace: purelb}
spec: {local: {v4pool: {pool: 10.31.200.1-10.31.200.30, subnet: 10.31.0.0/16}}}
";

/// Requests under way at once.
const AT_ONCE: usize = 8;

/// Creates objects from their JSON. Neither they nor the answers become values here, which would cost as much as all else.
async fn create<K>(client: Client, namespace: &str, objects: impl Iterator<Item = String>) -> Result<()>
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
        .buffer_unordered(AT_ONCE)
        .try_collect()
        .await
}

fn web(name: &str) -> String {
    let object = json!({
        "metadata": {"name": name},
        "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]},
    });
    object.to_string()
}

/// Headless Services, each large by one annotation (one that is nobody's, one that authors write, or one that the agents write) or by
/// finalizers that look like the allocator's.
fn headless(count: usize) -> impl Iterator<Item = String> {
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
    // In order and long: the API server takes as many that are not, or ten thousand short ones, for seconds.
    let finalizers: Vec<String> = (0..3_400).map(|n| format!("ipam.purelb.io/{n:063}")).collect();
    kinds.push(json!({"finalizers": finalizers}).to_string());
    let kinds = kinds.into_iter().cycle().take(count).enumerate();
    kinds.map(|(number, metadata)| {
        let metadata = metadata.replacen('{', &format!(r#"{{"name": "headless-{number}", "#), 1);
        format!(r#"{{"metadata": {metadata}, "spec": {{"clusterIP": "None", "ports": [{{"port": 80}}]}}}}"#)
    })
}

/// A thousand endpoints of a Service, spread over ten nodes.
fn slice(service: &str, number: usize) -> String {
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
async fn address(lab: &Lab, name: &str) -> Result<String> {
    wait_until(&format!("{name} has an address"), SOON, async || {
        let service = Api::<Service>::namespaced(lab.client(), "default").get(name).await?;
        ingress(&service)
            .first()
            .map(ToString::to_string)
            .context("it has none")
    })
    .await
}

/// A new Service gets its address, and the node has it.
async fn is_served(lab: &Lab, name: &str) -> Result<String> {
    create::<Service>(lab.client(), "default", [web(name)].into_iter()).await?;
    let ip = address(lab, name).await?;
    lab.held_by(&ip, None, &["m"], SOON).await?;
    Ok(ip)
}

struct Limited {
    allocator: (Process, MemoryLimit),
    agent: (Process, MemoryLimit),
}

impl Limited {
    async fn start(lab: &Lab) -> Result<Self> {
        let limit = MemoryLimit::new(LIMIT)?;
        let allocator = (lab.start_allocator_within(&limit).await?, limit);
        let limit = MemoryLimit::new(LIMIT)?;
        let agent = (lab.start_agent_within("m", &limit).await?, limit);
        Ok(Self { allocator, agent })
    }

    /// Both are alive, and how much memory of their own they have had at most.
    fn check(&self, when: &str) -> Result<()> {
        for (process, limit) in [&self.allocator, &self.agent] {
            process.check().with_context(|| format!("{when}: {}", process.name()))?;
            let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()))?;
            let own = status
                .lines()
                .find(|line| line.starts_with("VmHWM:"))
                .unwrap_or_default();
            println!(
                "{when}: {} {own}, with the kernel's {} KiB",
                process.name(),
                limit.peak()? >> 10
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
fn five_hundred_large_services_and_a_hundred_thousand_endpoints_stop_no_program_running_or_started_anew() -> Result<()>
{
    Lab::run(Options::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.apply(GROUP).await?;
        let programs = Limited::start(lab).await?;
        is_served(lab, "before").await?;
        programs.check("before")?;
        let namespace = serde_json::from_value(json!({"metadata": {"name": STRANGER}}))?;
        Api::<Namespace>::all(lab.client())
            .create(&PostParams::default(), &namespace)
            .await?;
        create::<Service>(lab.client(), STRANGER, headless(500)).await?;
        programs.check("five hundred Services")?;
        create::<EndpointSlice>(lab.client(), STRANGER, (0..100).map(|n| slice("headless-0", n))).await?;
        create::<EndpointSlice>(lab.client(), "default", (0..10).map(|n| slice("before", n))).await?;
        programs.check("a hundred and ten EndpointSlices")?;
        let ip = is_served(lab, "meanwhile").await?;
        programs.check("meanwhile")?;
        // Agents are told of load balancers only, and so of this one that it is gone.
        let other_type = r#"{"spec": {"type": "ClusterIP", "allocateLoadBalancerNodePorts": null}}"#;
        lab.kubectl(["patch", "service", "meanwhile", "-p", other_type]).await?;
        lab.held_by(&ip, None, &[], SOON).await?;
        programs.stop().await?;
        let programs = Limited::start(lab).await?;
        is_served(lab, "after").await?;
        programs.check("started anew")?;
        // Before their groups go.
        programs.stop().await
    })
}

/// Ports of each Service. The API server takes up to 20,000 in an EndpointSlice.
const PORTS: u16 = 3_000;
/// Services with as many, so that a dead node concerns 30,000 ports.
const WITH_PORTS: usize = 10;

/// A Service of thousands of ports, and its thousand endpoints on two nodes.
fn with_ports(number: usize, nodes: (&str, &str)) -> (String, String) {
    let name = format!("ports-{number}");
    let ports = |more: &str| -> Vec<Value> {
        let port = |n: u16| json!({"name": format!("p{n}"), more: 1 + n, "protocol": "TCP"});
        (0..PORTS).map(port).collect()
    };
    let service = json!({
        "metadata": {"name": name},
        "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": ports("port")},
    });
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

/// A chain that only kube-proxy has. Its programs would need gigabytes for these Services.
const KUBE_PROXY: &str = "table ip kube-proxy { chain masquerading { counter; }; }";

#[test]
fn thousands_of_ports_stop_no_program_when_a_node_dies() -> Result<()> {
    let options = Options {
        proxy: ProxyMode::None,
        ..Options::default()
    };
    Lab::run(options, async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.apply(GROUP).await?;
        for node in lab.nodes() {
            lab.exec(&node.ns, ["nft", KUBE_PROXY]).await?;
        }
        let programs = Limited::start(lab).await?;
        for node in ["w11", "w12"] {
            lab.start_agent(node).await?;
        }
        let nodes = (lab.node("w11")?.name.as_str(), lab.node("w12")?.name.as_str());
        let (services, slices): (Vec<_>, Vec<_>) = (0..WITH_PORTS).map(|n| with_ports(n, nodes)).unzip();
        create::<EndpointSlice>(lab.client(), "default", slices.into_iter()).await?;
        // One at a time: a busy API server does not finish several within its own time limit.
        for service in services {
            create::<Service>(lab.client(), "default", [service].into_iter()).await?;
        }
        for number in 0..WITH_PORTS {
            address(lab, &format!("ports-{number}")).await?;
        }
        programs.check("thirty thousand ports")?;

        lab.cut("w12").await?;
        let m = &lab.node("m")?.name;
        wait_until("m misses w12", SOON, async || {
            let members = ["get", "lbnode", m, "-n", "purelb", "-o", "jsonpath={.status.members}"];
            let members = lab.kubectl(members).await?;
            ensure!(members == "2", "it has {members} members");
            Ok(())
        })
        .await?;
        // Agents do more for a dead node after half a minute.
        for second in [10, 20, 30, 40] {
            sleep(Duration::from_secs(10)).await;
            programs.check(&format!("{second} s after w12 is missing"))?;
        }
        create::<Service>(lab.client(), "default", [web("meanwhile")].into_iter()).await?;
        let ip = address(lab, "meanwhile").await?;
        wait_until("a living node has it", SOON, async || {
            let holders = lab.holders(&ip, None).await?;
            ensure!(holders == ["m"] || holders == ["w11"], "{holders:?}");
            Ok(())
        })
        .await?;
        programs.check("meanwhile")?;
        programs.stop().await
    })
}

/// A Service of 1,000 ports, and its ten EndpointSlices. Each has a hundred of the ports, and a Pod on each of these nodes.
async fn create_with_pods(lab: &Lab, name: &str, policy: &str, nodes: impl Fn(u16) -> Vec<String>) -> Result<()> {
    let port = |n: u16| json!({"name": format!("p{n}"), "port": 1 + n});
    let endpoint = |(n, node): (usize, String)| json!({"addresses": [format!("10.64.{}.{}", n / 250, 1 + n % 250)], "nodeName": node});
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
    create::<EndpointSlice>(lab.client(), "default", slices.into_iter()).await?;
    let service = json!({
        "metadata": {"name": name},
        "spec": {
            "type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "externalTrafficPolicy": policy,
            "ports": (0..1_000).map(port).collect::<Vec<_>>(),
        },
    });
    create::<Service>(lab.client(), "default", [service.to_string()].into_iter()).await?;
    address(lab, name).await.map(drop)
}

#[test]
fn many_pods_and_nodes_behind_thousands_of_ports_stop_no_agent() -> Result<()> {
    let options = Options {
        proxy: ProxyMode::None,
        ..Options::one_node()
    };
    Lab::run(options, async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.apply(GROUP).await?;
        lab.exec("m", ["nft", KUBE_PROXY]).await?;
        let programs = Limited::start(lab).await?;
        let m = &lab.node("m")?.name;
        for number in 0..20 {
            create_with_pods(lab, &format!("own-{number}"), "Cluster", |_| vec![m.clone(); 32]).await?;
        }
        let invented = |slice| (0..1_000).map(|n| format!("nowhere-{slice}-{n}")).collect();
        create_with_pods(lab, "invented", "Local", invented).await?;
        let served = is_served(lab, "meanwhile").await;
        programs.check("meanwhile")?;
        served?;
        programs.stop().await?;
        let programs = Limited::start(lab).await?;
        is_served(lab, "after").await?;
        programs.check("started anew")?;
        programs.stop().await
    })
}
