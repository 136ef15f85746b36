//! Measures the allocator's throughput, and that of a baseline client that only sends the same requests.
//!
//! Both run in one lab, one after the other, and write to the same Services. The baseline client runs first and then
//! removes what it wrote. The ratio means more than the rates. The API server limits both, so compare two allocators by
//! their processor time.
//! `make bench` builds both optimised and runs it; `make bench SERVICES=10000` with as many Services.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use crds::event::{ALLOCATOR, Notice, Reason};
use crds::lbnode::{Interface, LBNodeSpec, LBNodeStatus};
use crds::service::ingress;
use crds::{LBNode, annotations};
use e2e::{GroupManifest, Lab, LabOptions, check_allocations, wait_until};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Client, Resource, ResourceExt};
use serde_json::{Value, json};
use tokio::sync::mpsc;

/// The benchmark runs no agents, and the allocator must not warn about that.
const NO_AGENTS_ENV: (&str, &str) = ("PURELB_AGENTS", "false");
const POOL_RANGE: &str = "10.200.0.0-10.203.255.255";
/// Nodes that report while the plugin is timed.
const LBNODE_COUNT: u32 = 50;
/// Concurrent requests of the baseline client, the same as the allocator's.
const CONCURRENCY: usize = 64;

/// The name of each Service that gets an address, and the time.
type AssignmentReceiver = mpsc::UnboundedReceiver<(String, Instant)>;

#[derive(Parser)]
struct Flags {
    /// Services that wait for an address when the allocator starts.
    #[arg(long, default_value_t = 2000)]
    services: usize,
    /// Services created one by one afterwards, for the time each takes.
    #[arg(long, default_value_t = 100)]
    singles: usize,
}

fn main() -> Result<()> {
    let flags = Flags::parse();
    let options = LabOptions {
        name: Some("bench-allocator".into()),
        dedicated_api_server: true,
        ..LabOptions::one_node()
    };
    Lab::run(options, async |lab| run_benchmark(&lab, &flags).await)
}

#[allow(clippy::cast_precision_loss, reason = "rates for people")]
fn per_second(count: usize, elapsed: Duration) -> f64 {
    count as f64 / elapsed.as_secs_f64()
}

async fn run_benchmark(lab: &Lab, flags: &Flags) -> Result<()> {
    let count = flags.services;
    lab.install().await?;
    let group = GroupManifest::remote("default", POOL_RANGE, "10.200.0.0/14");
    lab.apply(&group).await?;
    lab.kubectl(["create", "namespace", "bench"]).await?;

    let create_started = Instant::now();
    create_services(lab, count).await?;
    println!(
        "{count} Services created in {:.0} s",
        create_started.elapsed().as_secs_f64()
    );

    let baseline_client = lab.service_account_client("purelb", "allocator").await?;
    let patch_time = run_baseline(&baseline_client, BaselineWrite::Patch).await?;
    let patch_and_event_time = run_baseline(&baseline_client, BaselineWrite::PatchAndEvent).await?;
    println!("a plain client, {CONCURRENCY} requests at once:");
    println!(
        "  PATCH services/status          {:8.0} /s",
        per_second(count, patch_time)
    );
    println!(
        "  the same and an event each     {:8.0} /s",
        per_second(count, patch_and_event_time)
    );
    run_baseline(&baseline_client, BaselineWrite::Clear).await?;

    let requests_before = request_counts(lab).await?;
    let mut arrivals = watch_assignments(lab);
    let started = Instant::now();
    let allocator = lab.start_allocator_replica("allocator", &[NO_AGENTS_ENV]).await?;
    let mut arrival_times = Vec::new();
    while arrival_times.len() < count {
        let next = tokio::time::timeout(Duration::from_mins(5), arrivals.recv()).await;
        arrival_times.push(
            next.context("not all Services got an address")?
                .context("the watch ended")?
                .1,
        );
    }

    let (first, last) = (
        arrival_times.first().context("none")?,
        arrival_times.last().context("none")?,
    );
    let steady_rate = per_second(count, *last - *first);
    println!("the allocator, {count} Services waiting:");
    println!(
        "  first address after            {:8.0} ms",
        (*first - started).as_secs_f64() * 1e3
    );
    println!("  from the first to the last     {steady_rate:8.0} /s");
    println!(
        "  with its start                 {:8.0} /s",
        per_second(count, *last - started)
    );
    println!(
        "  of the plain client's rate     {:8.2} (with events), {:.2} (without)",
        steady_rate / per_second(count, patch_and_event_time),
        steady_rate / per_second(count, patch_time)
    );

    wait_for_writes(lab, count).await?;
    print_requests_per_service(lab, &requests_before, count).await?;
    let (user_time, system_time) = allocator.user_and_system_time()?;
    println!(
        "  processor time per Service     {:8.3} ms",
        1e3 / per_second(count, user_time + system_time)
    );
    println!(
        "  peak resident memory           {:8.1} MiB",
        allocator.peak_memory_mib()?
    );

    bench_latency(lab, &mut arrivals, flags.singles).await?;

    allocator.kill().await?;
    bench_restart(lab, &mut arrivals, count + flags.singles).await?;

    bench_plugin(lab).await?;
    let services = Api::<Service>::namespaced(lab.client(), "bench")
        .list(&ListParams::default())
        .await?;
    let used = check_allocations(&services.items, &[POOL_RANGE])?;
    ensure!(
        used.len() == services.items.len(),
        "{} addresses for {} Services",
        used.len(),
        services.items.len()
    );
    Ok(())
}

async fn print_requests_per_service(lab: &Lab, requests_before: &BTreeMap<String, f64>, count: usize) -> Result<()> {
    println!("  requests per Service:");
    for (request_kind, request_count) in request_counts(lab).await? {
        let request_count = request_count - requests_before.get(&request_kind).copied().unwrap_or_default();
        let is_write = ["PATCH", "POST", "PUT", "APPLY"]
            .iter()
            .any(|verb| request_kind.starts_with(verb));
        let is_relevant = ["services/", "events/", "servicegroups/"]
            .iter()
            .any(|kind| request_kind.contains(kind));
        if request_count > 0.0 && is_write && is_relevant {
            println!(
                "    {request_kind:45} {:8.3}",
                request_count / per_second(count, Duration::from_secs(1))
            );
        }
    }
    Ok(())
}

/// Creates Services one by one, and measures the time until each has an address.
async fn bench_latency(lab: &Lab, arrivals: &mut AssignmentReceiver, count: usize) -> Result<()> {
    let mut latencies = Vec::new();
    for i in 0..count {
        let name = format!("single-{i}");
        let created_at = Instant::now();
        create_service(lab.client(), &name).await?;
        loop {
            let (arrived, arrived_at) = arrivals.recv().await.context("the watch ended")?;
            if arrived == name {
                latencies.push(arrived_at - created_at);
                break;
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    latencies.sort_unstable();
    if let (Some(median), Some(worst)) = (latencies.get(latencies.len() / 2), latencies.last()) {
        println!("one Service on an idle cluster, from before its creation until a watch shows its address:");
        println!(
            "  median {:.1} ms, worst of {} {:.1} ms",
            median.as_secs_f64() * 1e3,
            latencies.len(),
            worst.as_secs_f64() * 1e3
        );
    }
    Ok(())
}

/// Starts an allocator in place of a killed one, and measures the time until it assigns addresses.
async fn bench_restart(lab: &Lab, arrivals: &mut AssignmentReceiver, count: usize) -> Result<()> {
    let restarted = Instant::now();
    let allocator = lab
        .start_allocator_replica("allocator-again", &[("PURELB_POD_NAME", "allocator"), NO_AGENTS_ENV])
        .await?;
    while !allocator.log().contains("ready") {
        allocator.ensure_running()?;
        ensure!(
            restarted.elapsed() < Duration::from_mins(1),
            "not ready again:\n{}",
            allocator.log()
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    println!("killed and started again with {count} Services:");
    println!(
        "  ready after                    {:8.0} ms",
        restarted.elapsed().as_secs_f64() * 1e3
    );

    create_service(lab.client(), "afterwards").await?;
    while arrivals.recv().await.context("the watch ended")?.0 != "afterwards" {}
    println!(
        "  an address after               {:8.0} ms",
        restarted.elapsed().as_secs_f64() * 1e3
    );
    println!(
        "  peak resident memory           {:8.1} MiB",
        allocator.peak_memory_mib()?
    );
    Ok(())
}

/// Measures `kubectl purelb` with all Services, and the LBNodes of a large cluster.
async fn bench_plugin(lab: &Lab) -> Result<()> {
    let nodes: Api<LBNode> = Api::namespaced(lab.client(), "purelb");
    for number in 0..LBNODE_COUNT {
        let name = format!("n{number}");
        let mut node = LBNode::new(&name, LBNodeSpec {});
        nodes.create(&PostParams::default(), &node).await?;

        let interface = Interface {
            name: "eth0".to_owned(),
            subnets: vec![format!("10.250.0.{number}/24")],
            ..Interface::default()
        };
        node.status = Some(LBNodeStatus {
            version: "0.1.0".to_owned(),
            renewed: Some(Time(Timestamp::now())),
            members: LBNODE_COUNT,
            interfaces: vec![interface],
            routed: 1,
            ..LBNodeStatus::default()
        });
        let status = json!({"status": node.status});
        nodes
            .patch_status(&name, &PatchParams::default(), &Patch::Merge(status))
            .await?;
    }

    println!("kubectl purelb, with {LBNODE_COUNT} nodes:");
    for verb in ["status", "vips", "check"] {
        let started = Instant::now();
        let output = lab.run_plugin([verb]).await?;
        let elapsed = started.elapsed();
        ensure!(output.status.code().is_some_and(|code| code < 2), "{output:?}");
        println!(
            "  {verb:6}                         {:8.0} ms",
            elapsed.as_secs_f64() * 1e3
        );
    }
    Ok(())
}

/// Creates a Service. It has no selector: the controllers that write endpoints would be busy with it for longer than
/// both clients.
async fn create_service(client: Client, name: &str) -> Result<()> {
    let object = json!({
        "metadata": {"name": name},
        "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]},
    });
    let api: Api<Service> = Api::namespaced(client, "bench");
    api.create(&PostParams::default(), &serde_json::from_value(object)?)
        .await?;
    Ok(())
}

async fn create_services(lab: &Lab, count: usize) -> Result<()> {
    stream::iter(0..count)
        .map(|i| async move { create_service(lab.client(), &format!("s{i}")).await })
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await
}

/// The patch that the baseline client writes to each Service.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BaselineWrite {
    /// Writes what the allocator writes.
    Patch,
    /// The same, and an event.
    PatchAndEvent,
    /// Removes what it wrote.
    Clear,
}

/// Does this to all Services, and returns how long it took.
async fn run_baseline(client: &Client, mode: BaselineWrite) -> Result<Duration> {
    let api: Api<Service> = Api::namespaced(client.clone(), "bench");
    let services = api.list(&ListParams::default()).await?.items;

    let started = Instant::now();
    let (api, client) = (&api, &client);
    stream::iter(services.iter().enumerate())
        .map(|(i, service)| async move {
            let ip = format!("10.200.{}.{}", i / 256 % 256, i % 256);
            let name = service.name_any();
            let patch = Patch::Merge(baseline_patch(service, &ip, mode));
            api.patch_status(&name, &PatchParams::default(), &patch).await?;

            if mode == BaselineWrite::PatchAndEvent {
                let message = format!("Assigned {{Ingress:[{{IP:{ip} Hostname: Ports:[]}}]}} from pool default");
                let regarding: ObjectReference = service.object_ref(&());
                let event = Notice::normal(Reason::AddressAssigned, message).event(regarding, ALLOCATOR, "plain");
                let events: Api<Event> = Api::namespaced((*client).clone(), "bench");
                events.create(&PostParams::default(), &event).await?;
            }
            anyhow::Ok(())
        })
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await?;
    Ok(started.elapsed())
}

fn baseline_patch(service: &Service, ip: &str, mode: BaselineWrite) -> Value {
    // Something new each time: a patch that changes nothing is not written.
    let group = if mode == BaselineWrite::Patch {
        "other"
    } else {
        "default"
    };
    let (annotations, status) = if mode == BaselineWrite::Clear {
        (
            Value::Null,
            json!({"loadBalancer": {"ingress": null}, "conditions": null}),
        )
    } else {
        (
            json!({
                annotations::ALLOCATED_BY: annotations::BRAND, annotations::ALLOCATED_FROM: group,
                annotations::POOL_TYPE: "remote",
            }),
            json!({
                "loadBalancer": {"ingress": [{"ip": ip, "ipMode": "VIP"}]},
                "conditions": [{
                    "type": "purelb.io/Allocated", "status": "True", "reason": "Assigned",
                    "message": format!("from pool {group}"), "lastTransitionTime": "2026-01-01T00:00:00Z",
                }],
            }),
        )
    };

    json!({
        "metadata": {"resourceVersion": service.resource_version(), "annotations": annotations},
        "status": status,
    })
}

/// When a watch of the namespace `bench` first shows a Service's address.
fn watch_assignments(lab: &Lab) -> AssignmentReceiver {
    let (sender, receiver) = mpsc::unbounded_channel();
    let api: Api<Service> = Api::namespaced(lab.client(), "bench");
    tokio::spawn(async move {
        let mut assigned = std::collections::BTreeSet::new();
        let mut services = watcher(api, watcher::Config::default()).applied_objects().boxed();
        while let Some(Ok(service)) = services.next().await {
            let is_new = !ingress(&service).is_empty() && assigned.insert(service.name_any());
            if is_new && sender.send((service.name_any(), Instant::now())).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Waits until all events and the group's status are written.
async fn wait_for_writes(lab: &Lab, count: usize) -> Result<()> {
    wait_until("the events are written", Duration::from_mins(1), async || {
        let is_event_post = |request_kind: &str| request_kind.starts_with("POST events/");
        let posted: f64 = request_counts(lab)
            .await?
            .iter()
            .filter(|(request_kind, _)| is_event_post(request_kind))
            .map(|(_, value)| value)
            .sum();
        // The plain client's, and as many again.
        ensure!(
            posted >= per_second(2 * count, Duration::from_secs(1)),
            "{posted} events"
        );
        Ok(())
    })
    .await?;

    wait_until("the group's status is written", Duration::from_secs(30), async || {
        let path = "jsonpath={.status.allocatedIPv4}";
        let allocated = lab
            .kubectl(["get", "sg", "default", "-n", "purelb", "-o", path])
            .await?;
        ensure!(allocated == count.to_string(), "{allocated}");
        Ok(())
    })
    .await
}

/// Requests by their kind, from the API server's own metrics.
async fn request_counts(lab: &Lab) -> Result<BTreeMap<String, f64>> {
    let text = lab.kubectl(["get", "--raw", "/metrics"]).await?;
    let mut counts = BTreeMap::new();
    for line in text
        .lines()
        .filter_map(|line| line.strip_prefix("apiserver_request_total{"))
    {
        let Some((labels, value)) = line.split_once("} ") else {
            continue;
        };

        let label = |name: &str| {
            let (_, rest) = labels.split_once(&format!("{name}=\""))?;
            Some(rest.split('"').next().unwrap_or_default().to_owned())
        };
        let part = |name| label(name).unwrap_or_default();
        let request_kind = format!(
            "{} {}/{} {}",
            part("verb"),
            part("resource"),
            part("subresource"),
            part("code")
        );
        *counts.entry(request_kind).or_insert(0.0) += value.trim().parse::<f64>()?;
    }
    Ok(counts)
}
