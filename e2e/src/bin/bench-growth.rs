//! Measures costs that must not grow with things that aren't ours: a node's routes and interfaces, unrelated Services,
//! and the size of a router outage. Other costs may grow only as fast as their cause. Each part compares two
//! measurements from one run, and prints the ratio beside its target.
//! `make bench-growth` builds optimised programs and runs all parts.

use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use crds::record::Granted;
use crds::{Announce, LBNode, ServiceGroup};
use e2e::{
    FailoverFixture, GroupManifest, Lab, LabOptions, ProbeMode, Process, ProxyMode, collect_manifests, wait_until,
    workspace_binary,
};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::{Event, Service};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams, PostParams};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use serde_json::{Value, json};
use tokio::time::sleep;

const CONCURRENT_CLIENTS: usize = 12;
const WAIT_TIMEOUT: Duration = Duration::from_mins(10);
const SETTLE_TIME: Duration = Duration::from_secs(15);
const IDLE_SAMPLE_TIME: Duration = Duration::from_secs(20);
const FULL_SYNCS: &str = "purelb_lbnodeagent_looks_total{kind=\"all\"}";
const TAKEOVER_SECONDS: &str = "purelb_lbnodeagent_takeover_seconds_sum{cause=\"silent\"}";
const RENEWALS: &str = "purelb_lbnodeagent_address_renewals_total";
/// The failure detector needs up to a minute to forget late heartbeats.
const DETECTOR_MEMORY: Duration = Duration::from_mins(1);
const PLUGIN_COMMANDS: [&str; 14] = [
    "status",
    "check",
    "explain lb0",
    "vips",
    "pools",
    "nodes",
    "ip",
    "events",
    "history",
    "pin",
    "bgp",
    "report -",
    "drain --force tiny-cilium-master",
    "undrain tiny-cilium-master",
];
const UNRELATED_SERVICES: u32 = 400;

/// Starts or stops a Pod twice a second.
const POD_CHURN: &str = "ip link delete pod0; while :; do \
    ip link add pod0 up type veth peer name pod0-peer; ip link set pod0-peer up; \
    ip route add 10.250.0.1/32 dev pod0; sleep 0.5; ip link delete pod0; sleep 0.5; done";

/// The same for a Pod with a bandwidth limit, which also has an `ifb` link.
const SHAPED_POD_CHURN: &str = "while :; do ip link delete pod0; ip link delete bwp0; sleep 0.5; \
    ip link add pod0 up type veth peer name pod0-peer; ip link set pod0-peer up; \
    ip route add 10.250.0.1/32 dev pod0; ip link add bwp0 up type ifb || exit; sleep 0.5; done";
/// The failure detector takes a gap of less than a second for congestion, and lengthens its timeout.
const SHORT_CUT: Duration = Duration::from_millis(1500);
const FIRST_IPV6_VIP: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0xc8, 1);
const VIPS_PER_SERVICE: usize = 20;
const HANDSHAKE_CLIENTS: usize = 4;
const METRICS_PORT: u16 = 7472;
/// The first byte of a TLS handshake record (RFC 8446 section 5.1).
const TLS_HANDSHAKE: u8 = 22;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    /// Failover, full syncs and the BGP sidecar, on a node with many routes and interfaces.
    Node,
    /// Failover to such a node, with and without Pods with a bandwidth limit that start and stop.
    ShapedPods,
    /// Failover to a node with many IPv6 VIPs, with and without their renewal.
    Renewals,
    /// Failover with and without continuous TLS handshakes on the standby's metrics port.
    Handshakes,
    /// What an agent downloads when it starts.
    Download,
    /// The allocator's memory while all routers are down.
    Outage,
    /// The allocator's CPU time while 100 and 1,000 ServiceGroups are applied.
    Groups,
    /// Each program's CPU time with 10 and 100 ports per Service.
    Ports,
    /// The same with 100 and 1,000 endpoints per Service.
    Endpoints,
    /// The same with 50 and 500 namespaces, each with a Service and a ServiceGroup that selects it.
    Teams,
}

#[derive(Parser)]
struct Flags {
    #[arg(default_values = [
        "node", "shaped-pods", "renewals", "handshakes", "download", "outage", "groups", "ports", "endpoints", "teams",
    ])]
    parts: Vec<Part>,
    #[arg(long, default_value_t = 100_000)]
    routes: u32,
    #[arg(long, default_value_t = 2_500)]
    interfaces: u32,
    /// Failovers for each median.
    #[arg(long, default_value_t = 15)]
    rounds: usize,
    /// Pairs of an idle and a busy failover, in the parts shaped-pods, renewals and handshakes.
    #[arg(long, default_value_t = 7)]
    pairs: u32,
    /// Simulated nodes in the outage.
    #[arg(long, default_value_t = 200)]
    nodes: u32,
    /// Routed VIPs in the outage, and IPv6 VIPs to renew.
    #[arg(long, default_value_t = 2_000)]
    vips: u32,
}

fn main() -> Result<()> {
    let flags = Flags::parse();
    for part in &flags.parts {
        let options = |nodes, proxy| LabOptions {
            name: Some(format!("bench-growth-{part:?}")),
            dedicated_api_server: true,
            nodes,
            proxy,
            ..LabOptions::default()
        };
        let proxy = LabOptions::default().proxy;

        match part {
            Part::Node => Lab::run(options(3, proxy), async |lab| measure_large_node(&lab, &flags).await)?,
            Part::ShapedPods => Lab::run(options(3, proxy), async |lab| measure_shaped_pods(&lab, &flags).await)?,
            Part::Renewals => Lab::run(options(3, proxy), async |lab| measure_renewals(&lab, &flags).await)?,
            Part::Handshakes => Lab::run(options(3, proxy), async |lab| measure_handshakes(&lab, &flags).await)?,
            Part::Download => Lab::run(options(1, ProxyMode::None), async |lab| measure_download(&lab).await)?,
            Part::Outage => Lab::run(options(1, ProxyMode::None), async |lab| {
                measure_outage(&lab, &flags).await
            })?,
            Part::Groups => {
                let measure = |count| {
                    Lab::run(options(1, ProxyMode::None), async |lab| {
                        measure_groups(&lab, count).await
                    })
                };
                print_ratio(
                    "applying 1,000 and 100 groups, CPU ms",
                    measure(100)?,
                    measure(1_000)?,
                    15.0,
                );
            }
            Part::Ports | Part::Endpoints | Part::Teams => {
                let measure = |factor| {
                    Lab::run(options(2, proxy), async |lab| {
                        measure_programs(&lab, *part, factor).await
                    })
                };
                for ((program, usual), (_, tenfold)) in measure(1)?.into_iter().zip(measure(10)?) {
                    print_ratio(&format!("{part:?}, {program}, CPU ms"), usual, tenfold, 12.0);
                }
            }
        }
    }
    Ok(())
}

fn print_ratio(what: &str, before: f64, after: f64, target: f64) {
    let ratio = after / before;
    println!("{what}: {after:.1} against {before:.1}, {ratio:.2} times (target: at most {target})");
}

async fn measure_large_node(lab: &Lab, flags: &Flags) -> Result<()> {
    let fixture = FailoverFixture::start(lab).await?;
    let sidecar = start_sidecar(lab, "w12")?;
    sleep(DETECTOR_MEMORY).await;
    let small_sidecar = idle_cpu_ms(&sidecar).await?;
    let small_failover = median_failover_ms(lab, &fixture, flags.rounds).await?;

    fill_kernel_tables(lab, flags).await?;
    sleep(DETECTOR_MEMORY).await;
    print_ratio(
        "idle BGP sidecar, CPU ms",
        small_sidecar,
        idle_cpu_ms(&sidecar).await?,
        2.0,
    );

    let syncs_before = fixture.metric("w12", FULL_SYNCS).await?;
    let _churn = lab.start_process("w12", "pod-churn", ["sh", "-c", POD_CHURN], &[])?;
    sleep(IDLE_SAMPLE_TIME).await;
    let syncs = fixture.metric("w12", FULL_SYNCS).await? - syncs_before;
    println!(
        "full syncs while Pods start and stop for {IDLE_SAMPLE_TIME:?}: {syncs} (target: none, but one runs every five minutes)"
    );

    let large_failover = median_failover_ms(lab, &fixture, flags.rounds).await?;
    print_ratio("median failover, ms", small_failover[0], large_failover[0], 1.2);
    print_ratio(
        "the same from the last heartbeat, ms",
        small_failover[1],
        large_failover[1],
        1.2,
    );
    Ok(())
}

async fn measure_shaped_pods(lab: &Lab, flags: &Flags) -> Result<()> {
    fill_kernel_tables(lab, flags).await?;
    let fixture = FailoverFixture::start(lab).await?;

    let start = async |_| lab.start_process("w12", "pod-churn", ["sh", "-c", SHAPED_POD_CHURN], &[]);
    let stop = async |churn: Process| {
        churn.ensure_running()?;
        churn.stop().await.map(drop)
    };
    compare_failovers(lab, &fixture, flags, "Pods with a bandwidth limit", start, stop).await
}

async fn measure_renewals(lab: &Lab, flags: &Flags) -> Result<()> {
    let fixture = FailoverFixture::start(lab).await?;
    configure_agents(lab, json!({"detectConflicts": false})).await?;
    let standby = &lab.node("w12")?.name;
    lab.kubectl(["label", "node", standby, "standby=true"]).await?;
    let group = GroupManifest::local("default", "fd00:10:31::c8:0/112", "fd00:10:31::/64");
    lab.apply(&group.field("nodeSelector", json!({"matchLabels": {"standby": "true"}})))
        .await?;

    fixture.product.allocator.stop().await?;
    assign_ipv6_vips(lab, flags.vips).await?;

    let wait_for_counter = async |name: &str, expected: f64| {
        wait_until(&format!("{name} reaches {expected}"), WAIT_TIMEOUT, async || {
            sleep(Duration::from_millis(500)).await;
            let count = fixture.metric("w12", name).await?;
            ensure!(count >= expected, "it is {count}");
            Ok(())
        })
        .await
    };
    wait_for_counter("purelb_lbnodeagent_address_additions_total", flags.vips.into()).await?;

    // A new lifetime makes the agent renew all VIPs now, in the same way as when they are due.
    let start = async |pair: u32| {
        let before = fixture.metric("w12", RENEWALS).await?;
        let lifetime = if pair.is_multiple_of(2) { 2_400 } else { 1_200 };
        configure_agents(
            lab,
            json!({"addressConfig": {"localInterface": {"validLifetime": lifetime}}}),
        )
        .await?;
        wait_until("the renewals have begun", WAIT_TIMEOUT, async || {
            let command = format!("ip -6 -json address show dev eth0 to {FIRST_IPV6_VIP}/128");
            let links: Value = serde_json::from_str(&lab.exec("w12", command.split(' ')).await?)?;
            let addresses = links.pointer("/0/addr_info").and_then(Value::as_array);
            let left = addresses
                .into_iter()
                .flatten()
                .find_map(|it| it.get("valid_life_time")?.as_u64());
            ensure!(
                left.is_some_and(|left| (lifetime - 60..=lifetime).contains(&left)),
                "{left:?} s are left"
            );
            Ok(())
        })
        .await?;
        Ok(before)
    };
    let stop = async |before: f64| wait_for_counter(RENEWALS, before + f64::from(flags.vips)).await;
    compare_failovers(lab, &fixture, flags, "IPv6 renewals", start, stop).await
}

/// Assigns VIPs as the allocator would, but many to each Service, because creating thousands of Services takes minutes.
async fn assign_ipv6_vips(lab: &Lab, count: u32) -> Result<()> {
    let first = u128::from(FIRST_IPV6_VIP);
    let vips: Vec<IpAddr> = (0..count)
        .map(|i| Ipv6Addr::from(first + u128::from(i)).into())
        .collect();

    let services = Api::<Service>::namespaced(lab.client(), "default");
    for (number, vips) in vips.chunks(VIPS_PER_SERVICE).enumerate() {
        let name = format!("lb{number}");
        let spec = json!({"type": "LoadBalancer", "ipFamilies": ["IPv6"], "ports": named_ports(1)});
        let service = serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec}))?;
        let service = services.create(&PostParams::default(), &service).await?;

        let granted = Granted {
            announce: Announce::Local,
            addresses: vips.iter().map(|ip| (*ip, Some("default".into()))).collect(),
        };
        let ingress: Vec<Value> = vips.iter().map(|ip| json!({"ip": ip})).collect();
        let conditions = [granted.condition(&service, Timestamp::now())];
        let status = json!({"status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions}});
        services
            .patch_status(&name, &PatchParams::default(), &Patch::Merge(status))
            .await?;
    }
    Ok(())
}

async fn configure_agents(lab: &Lab, local: Value) -> Result<()> {
    let patch = format!("--patch={}", json!({"spec": {"local": local}}));
    let arguments = ["patch", "--namespace=purelb", "lbna/default", "--type=merge", &patch];
    lab.kubectl(arguments).await.map(drop)
}

async fn measure_handshakes(lab: &Lab, flags: &Flags) -> Result<()> {
    let fixture = FailoverFixture::start(lab).await?;
    let server = SocketAddr::from((lab.node("w12")?.ipv4, METRICS_PORT));
    let hello = client_hello()?;

    let start = async |_| {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let spawn_client = |_| {
            let (hello, is_stopped) = (hello.clone(), Arc::clone(&is_stopped));
            std::thread::spawn(move || repeat_handshakes(server, &hello, &is_stopped))
        };
        let clients = lab.in_netns("client", || (0..HANDSHAKE_CLIENTS).map(spawn_client).collect())?;
        Ok((is_stopped, clients))
    };
    let stop = async |(is_stopped, clients): (Arc<AtomicBool>, Vec<JoinHandle<u32>>)| {
        is_stopped.store(true, Ordering::Relaxed);
        let count: u32 = clients.into_iter().filter_map(|client| client.join().ok()).sum();
        println!("TLS handshakes in this round: {count}");
        ensure!(count > 0, "{server} doesn't speak TLS");
        Ok(())
    };
    compare_failovers(lab, &fixture, flags, "TLS handshakes", start, stop).await
}

fn client_hello() -> Result<Vec<u8>> {
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let mut hello = Vec::new();
    ClientConnection::new(Arc::new(config), "purelb".try_into()?)?.write_tls(&mut hello)?;
    Ok(hello)
}

/// Returns how many handshakes the server has answered. By then it has done its key exchange and signature. The client
/// skips its own, because it shares the CPUs with the agents.
fn repeat_handshakes(server: SocketAddr, hello: &[u8], is_stopped: &AtomicBool) -> u32 {
    let handshake = || -> std::io::Result<bool> {
        let mut stream = TcpStream::connect_timeout(&server, SHORT_CUT)?;
        stream.set_read_timeout(Some(SHORT_CUT))?;
        stream.write_all(hello)?;
        let mut record_type = [0];
        stream.read_exact(&mut record_type)?;
        Ok(record_type == [TLS_HANDSHAKE])
    };

    let mut count = 0;
    while !is_stopped.load(Ordering::Relaxed) {
        count += u32::from(handshake().unwrap_or(false));
    }
    count
}

/// Alternates between failovers to an idle and to a busy standby, so that changes in the machine's load and in the
/// failure detector's timeout affect both alike. `start_load` gets the pair's number.
async fn compare_failovers<Load>(
    lab: &Lab,
    fixture: &FailoverFixture<'_>,
    flags: &Flags,
    load_name: &str,
    start_load: impl AsyncFn(u32) -> Result<Load>,
    stop_load: impl AsyncFn(Load) -> Result<()>,
) -> Result<()> {
    sleep(SETTLE_TIME).await;
    let (mut idle, mut busy) = (Vec::new(), Vec::new());
    for pair in 0..flags.pairs {
        // Cut the cable at a different point of the load in each pair.
        let lead_time = Duration::from_millis(200) + Duration::from_millis(500) * pair / flags.pairs;
        for (results, has_load) in [(&mut idle, false), (&mut busy, true)] {
            let takeovers_before = fixture.metric("w12", TAKEOVER_SECONDS).await?;
            let load = if has_load { Some(start_load(pair).await?) } else { None };
            let outage = measure_outage_ms(lab, fixture, lead_time).await?;
            if let Some(load) = load {
                stop_load(load).await?;
            }

            let takeover = (fixture.metric("w12", TAKEOVER_SECONDS).await? - takeovers_before) * 1e3;
            results.push([outage, takeover]);
            lab.plug_in("w11").await?;
            fixture.wait_for_owner("w11").await?;
            fixture.wait_for_neighbor("client", "w11").await?;
        }
    }

    let times = |results: &[[f64; 2]]| -> (Vec<f64>, Vec<f64>) { results.iter().map(|&it| it.into()).unzip() };
    let ((idle_outages, idle_takeovers), (outages, takeovers)) = (times(&idle), times(&busy));
    println!("idle outages, ms: {idle_outages:.0?}; from the last heartbeat: {idle_takeovers:.0?}");
    println!("busy outages, ms: {outages:.0?}; from the last heartbeat: {takeovers:.0?}");
    let what = format!("median failover during {load_name}, ms");
    print_ratio(&what, median(idle_outages)?, median(outages)?, 1.2);
    let what = "the same from the last heartbeat, ms";
    print_ratio(what, median(idle_takeovers)?, median(takeovers)?, 1.2);
    Ok(())
}

/// Unplugs the owner after `lead_time`, and returns the client's outage.
async fn measure_outage_ms(lab: &Lab, fixture: &FailoverFixture<'_>, lead_time: Duration) -> Result<f64> {
    let probe = fixture.start_probe(ProbeMode::Udp, Duration::from_millis(2))?;
    sleep(lead_time).await;
    lab.unplug("w11").await?;
    sleep(SHORT_CUT).await;
    wait_until("the standby has the VIP", WAIT_TIMEOUT, async || {
        fixture.check_has_vip("w12", true).await
    })
    .await?;
    Ok(probe.stop().await?.longest_outage.as_secs_f64() * 1e3)
}

/// Starts a BGP sidecar that has no daemon to configure.
fn start_sidecar(lab: &Lab, node: &str) -> Result<Process> {
    let program = workspace_binary("lbnodeagent")?.display().to_string();
    let environment = [
        ("KUBECONFIG", lab.admin_kubeconfig()),
        ("PURELB_NAMESPACE", "purelb"),
        ("PURELB_NODE_NAME", &lab.node(node)?.name),
        ("PURELB_ROUTING_DAEMON", "bird=/run/lab/bird.ctl"),
    ];
    lab.start_process(node, "sidecar", [&program, "bgp", "--directory=/run/lab"], &environment)
}

/// Adds routes and Pod links to the standby.
async fn fill_kernel_tables(lab: &Lab, flags: &Flags) -> Result<()> {
    let mut commands = String::new();
    for i in 0..flags.routes {
        let subnet = Ipv4Addr::from((20 << 24) + (i << 8));
        writeln!(commands, "route add {subnet}/24 via 10.31.254.251")?;
    }
    for i in 0..flags.interfaces / 2 {
        writeln!(commands, "link add a{i} up type veth peer name b{i}\nlink set b{i} up")?;
    }

    std::fs::write(lab.host_path("/run/lab/tables"), commands)?;
    let batch = lab.start_process("w12", "tables", ["ip", "-batch", "/run/lab/tables"], &[])?;
    ensure!(batch.wait().await?.success(), "{}", batch.log());
    Ok(())
}

/// Uses the scheduler's statistics, because an idle process needs less than one clock tick.
fn cpu_ms(process: &Process) -> Result<f64> {
    let mut nanoseconds = 0.0;
    for thread in std::fs::read_dir(format!("/proc/{}/task", process.pid()))? {
        let statistics = std::fs::read_to_string(thread?.path().join("schedstat"))?;
        nanoseconds += statistics.split(' ').next().unwrap_or_default().parse::<f64>()?;
    }
    Ok(nanoseconds / 1e6)
}

async fn idle_cpu_ms(process: &Process) -> Result<f64> {
    let before = cpu_ms(process)?;
    sleep(IDLE_SAMPLE_TIME).await;
    Ok(cpu_ms(process)? - before)
}

/// Returns the client's outage, and the time from the owner's last heartbeat until the standby has added the VIP. The
/// latter varies less, because it doesn't depend on how soon after a heartbeat the cable is cut.
async fn median_failover_ms(lab: &Lab, fixture: &FailoverFixture<'_>, rounds: usize) -> Result<[f64; 2]> {
    let (mut outages, mut takeovers) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let takeovers_before = fixture.metric("w12", TAKEOVER_SECONDS).await?;
        let probe = fixture.start_probe(ProbeMode::Udp, Duration::from_millis(2))?;
        sleep(Duration::from_millis(500)).await;
        lab.unplug("w11").await?;
        sleep(Duration::from_secs(3)).await;
        outages.push(probe.stop().await?.longest_outage.as_secs_f64() * 1e3);
        takeovers.push((fixture.metric("w12", TAKEOVER_SECONDS).await? - takeovers_before) * 1e3);

        // Agents are slower to give up on a peer that has failed recently.
        lab.plug_in("w11").await?;
        sleep(SETTLE_TIME).await;
        fixture.wait_for_owner("w11").await?;
        fixture.wait_for_neighbor("client", "w11").await?;
    }

    println!("outages, ms: {outages:.0?}; from the last heartbeat: {takeovers:.0?}");
    Ok([median(outages)?, median(takeovers)?])
}

fn median(mut values: Vec<f64>) -> Result<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().context("no rounds")
}

async fn measure_download(lab: &Lab) -> Result<()> {
    lab.install().await?;
    lab.start_allocator().await?;
    apply_all(lab, (0..UNRELATED_SERVICES).flat_map(unrelated_objects), false).await?;

    let agent = lab.start_agent("m").await?;
    sleep(SETTLE_TIME).await;
    let sockets = lab.exec("m", ["ss", "-HtinpO", "state", "established"]).await?;
    agent.ensure_running()?;
    let fields = sockets
        .lines()
        .filter(|line| line.contains("lbnodeagent"))
        .flat_map(str::split_whitespace);
    let received = fields.filter_map(|field| field.strip_prefix("bytes_received:")?.parse::<u32>().ok());
    let downloaded = f64::from(received.sum::<u32>()) / 1e3;
    ensure!(downloaded > 0.0, "no connections of the agent in {sockets}");

    let mut listed = 0.0;
    for path in ["/api/v1/services", "/apis/discovery.k8s.io/v1/endpointslices"] {
        listed += f64::from(u32::try_from(lab.kubectl(["get", "--raw", path]).await?.len())?) / 1e3;
    }
    // MetalLB's speaker downloads this share of the same objects' JSON.
    print_ratio(
        "an agent's download and the objects' size, kB",
        listed,
        downloaded,
        0.17,
    );
    Ok(())
}

/// A cluster IP Service, and its slice with six endpoints.
fn unrelated_objects(number: u32) -> [Value; 2] {
    let name = format!("app{number}");
    let endpoints = (0..6).map(|pod| {
        let random = u128::from(number * 6 + pod + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        json!({
            "addresses": [Ipv4Addr::from(0x0afa_0001 + number * 8 + pod)],
            "nodeName": format!("worker-{pod}"),
            "conditions": {"ready": true, "serving": true, "terminating": false},
            "targetRef": {"kind": "Pod", "namespace": "default", "name": format!("{name}-7d4b9c5f6-{pod}"),
                "uid": format!("{random:032x}")},
        })
    });
    let metadata = json!({"namespace": "default", "name": name, "labels": {"kubernetes.io/service-name": name}});
    [
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": 80}]}}),
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
            "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": endpoints.collect::<Vec<_>>()}),
    ]
}

async fn measure_outage(lab: &Lab, flags: &Flags) -> Result<()> {
    lab.install().await?;
    let group = GroupManifest::remote("default", "10.200.0.0/16", "10.200.0.0/16");
    lab.apply(&group.aggregation("/32")).await?;
    // Every second Service has the `Local` policy, and the real agent holds every second one of those.
    let real_node = &lab.node("m")?.name;
    let objects = (0..flags.vips).flat_map(|i| {
        let worker = format!("worker-{}", i % flags.nodes);
        let (policy, node) = match i % 4 {
            1 => ("Local", real_node),
            3 => ("Local", &worker),
            _ => ("Cluster", &worker),
        };
        let mut service = load_balancer("default", i, 1);
        if let Some(field) = service.pointer_mut("/spec/externalTrafficPolicy") {
            *field = policy.into();
        }
        [service, endpoint_slice("default", i, 0, 1, &[(i, node)])]
    });
    apply_all(lab, objects, false).await?;
    let nodes = (0..flags.nodes)
        .map(|i| json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": format!("worker-{i}")}}));
    apply_all(lab, nodes, false).await?;
    let reports = |is_down| (0..flags.nodes).map(move |i| simulated_lbnode(i, flags.vips, is_down));
    apply_all(lab, reports(false), false).await?;
    apply_all(lab, reports(false), true).await?;

    let allocator = lab.start_allocator().await?;
    wait_for_reason(lab, flags.vips, "Announced").await?;
    let healthy = allocator.own_memory_mib()?;

    apply_all(lab, reports(true), true).await?;
    // The real agent isn't running yet, so no node reports its Services.
    wait_for_reason(lab, flags.vips - flags.vips / 4, "NoSession").await?;
    print_ratio(
        "allocator while the routers are down, MiB",
        healthy,
        allocator.own_memory_mib()?,
        1.2,
    );

    let peak = allocator.peak_memory_mib()?;
    allocator.stop().await?;
    let restarted = lab.start_allocator().await?;
    sleep(SETTLE_TIME).await;
    print_ratio(
        "the same after a restart, MiB",
        healthy,
        restarted.own_memory_mib()?,
        1.2,
    );

    apply_all(lab, reports(false), true).await?;
    wait_for_reason(lab, flags.vips, "Announced").await?;
    for reason in ["NotAdvertised", "Advertised"] {
        let params = ListParams::default().fields(&format!("reason={reason}"));
        let count = Api::<Event>::all(lab.client()).list(&params).await?.items.len();
        println!(
            "{reason} events: {count} (target: at most {}, one per Service)",
            flags.vips
        );
    }
    println!(
        "allocator's peak, MiB: {:.1} (limit: 100)",
        peak.max(restarted.peak_memory_mib()?)
    );

    restarted.stop().await?;
    measure_agent_outage(lab).await
}

/// Starts an agent whose routing daemon doesn't answer, and prints how it reports that.
async fn measure_agent_outage(lab: &Lab) -> Result<()> {
    let environment = [("PURELB_ROUTING_DAEMON", "bird=/run/lab/bird.ctl")];
    let agent = lab.start_agent_with_env("m", &environment).await?;
    let lbnodes = Api::<LBNode>::namespaced(lab.client(), "purelb");
    let read_status = async || {
        let status = lbnodes.get(&lab.node("m")?.name).await?.status.context("no status")?;
        ensure!(!status.unadvertised.is_empty(), "{status:?}");
        Ok(status)
    };
    wait_until("the agent reports the outage", WAIT_TIMEOUT, read_status).await?;
    sleep(SETTLE_TIME).await;

    let status = read_status().await?;
    let (vips, entries) = (status.routed, status.unadvertised.len());
    println!("LBNode entries for {vips} unadvertised VIPs: {entries} (target: 1)");
    println!("agent's peak, MiB: {:.1} (limit: 100)", agent.peak_memory_mib()?);
    Ok(())
}

/// Returns the allocator's CPU milliseconds from `kubectl apply` until all groups have a status.
async fn measure_groups(lab: &Lab, count: u16) -> Result<f64> {
    lab.install().await?;
    let allocator = lab.start_allocator().await?;
    sleep(SETTLE_TIME).await;
    let before = cpu_ms(&allocator)?;

    let groups = (0..count).map(|number| {
        let subnet = format!("{}/24", Ipv4Addr::from(0x0a40_0000 + 256 * u32::from(number)));
        GroupManifest::remote(&format!("g{number}"), &subnet, &subnet)
    });
    lab.apply(&collect_manifests(groups)).await?;
    wait_until("all groups have a status", WAIT_TIMEOUT, async || {
        let groups = Api::<ServiceGroup>::all(lab.client())
            .list(&ListParams::default())
            .await?;
        ensure!(groups.iter().all(|group| group.status.is_some()));
        Ok(())
    })
    .await?;
    Ok(cpu_ms(&allocator)? - before)
}

fn load_balancer(namespace: &str, number: u32, ports: u32) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": namespace, "name": format!("lb{number}")},
        "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "externalTrafficPolicy": "Cluster",
            "ports": named_ports(ports)},
    })
}

fn named_ports(count: u32) -> Vec<Value> {
    (0..count)
        .map(|i| json!({"name": format!("p{i}"), "port": 1000 + i, "protocol": "TCP"}))
        .collect()
}

/// One slice of a [`load_balancer`]. Each Pod has a number and a node.
fn endpoint_slice(namespace: &str, service: u32, part: u32, ports: u32, pods: &[(u32, &String)]) -> Value {
    let endpoints = pods.iter().map(|(pod, node)| {
        json!({"addresses": [Ipv4Addr::from(0x0afa_0001 + pod)], "nodeName": node, "conditions": {"ready": true}})
    });
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"namespace": namespace, "name": format!("lb{service}-{part}"),
            "labels": {"kubernetes.io/service-name": format!("lb{service}")}},
        "ports": named_ports(ports), "endpoints": endpoints.collect::<Vec<_>>(),
    })
}

/// Returns the CPU milliseconds of each daemon, from its start until after 20 endpoint changes, and of each command.
async fn measure_programs(lab: &Lab, part: Part, factor: u32) -> Result<Vec<(&'static str, f64)>> {
    let (services, ports, slices, pods) = match part {
        Part::Ports => (10, 10 * factor, 1, 4),
        Part::Endpoints => (5, 1, factor, 100),
        _ => (50 * factor, 1, 1, 2),
    };
    let has_team = |i: u32| matches!(part, Part::Teams) && i > 0;
    let namespace = |i| {
        if has_team(i) {
            format!("team{i}")
        } else {
            "default".to_owned()
        }
    };
    let slice = |i: u32, part: u32, first_pod: u32| {
        let nodes = lab.nodes().iter().map(|node| &node.name).cycle();
        let pods: Vec<_> = (first_pod..first_pod + pods).zip(nodes).collect();
        endpoint_slice(&namespace(i), i, part, ports, &pods)
    };

    lab.install().await?;
    lab.apply(&GroupManifest::local("default", "10.31.200.0/24", "10.31.0.0/16"))
        .await?;
    apply_all(
        lab,
        (0..services).filter(|i| has_team(*i)).flat_map(team_objects),
        false,
    )
    .await?;
    apply_all(
        lab,
        (0..services).map(|i| load_balancer(&namespace(i), i, ports)),
        false,
    )
    .await?;
    let all_slices = (0..services * slices).map(|i| slice(i / slices, i % slices, i * pods));
    apply_all(lab, all_slices, false).await?;

    let product = lab.start_product().await?;
    let sidecar = start_sidecar(lab, "m")?;
    wait_for_reason(lab, services, "Announced").await?;
    for change in 0..20 {
        apply_all(lab, [slice(0, 0, 20_000 + change)].into_iter(), false).await?;
        sleep(Duration::from_millis(500)).await;
    }

    let mut costs = Vec::new();
    for (name, process) in [
        ("allocator", &product.allocator),
        ("agent", product.agent("m")?),
        ("sidecar", &sidecar),
    ] {
        costs.push((name, process.cpu_time()?.as_secs_f64() * 1e3));
    }
    for command in PLUGIN_COMMANDS {
        costs.push((command, plugin_cpu_ms(lab, command).await?));
    }
    Ok(costs)
}

/// A namespace, and a ServiceGroup that selects it.
fn team_objects(number: u32) -> [Value; 2] {
    let name = format!("team{number}");
    let pool = json!({"pool": format!("{}/30", Ipv4Addr::from(0x0a1f_4000 + 4 * number)), "subnet": "10.31.0.0/16"});
    [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {"team": name}}}),
        json!({"apiVersion": "purelb.io/v2", "kind": "ServiceGroup", "metadata": {"namespace": "purelb", "name": name},
            "spec": {"namespaceSelector": {"matchLabels": {"team": name}}, "local": {"v4pool": pool}}}),
    ]
}

async fn plugin_cpu_ms(lab: &Lab, command: &str) -> Result<f64> {
    let program = workspace_binary("kubectl-purelb")?.display().to_string();
    // The exit code 1 only means that the command has found a problem.
    let script = format!(
        r#"TIMEFORMAT='%U %S'; LC_ALL=C; {{ time "$0" --kubeconfig "$1" {command} >/dev/null 2>&3; }} 3>&2 2>&1; (($? < 2))"#
    );
    let times = lab
        .exec("m", ["bash", "-c", &script, &program, lab.admin_kubeconfig()])
        .await?;
    times
        .split_whitespace()
        .map(|time| Ok(time.parse::<f64>()? * 1e3))
        .sum()
}

fn simulated_lbnode(number: u32, vips: u32, is_down: bool) -> Value {
    let state = if is_down { "Active" } else { "Established" };
    let unadvertised = is_down.then(|| {
        json!({"ip": format!("10.200.0.0-{}", Ipv4Addr::from(0x0ac8_0000 + 2 * vips)), "reason": "NoSession",
            "message": "BIRD has no established IPv4 BGP session (10.31.254.251: Active)"})
    });
    json!({
        "apiVersion": "purelb.io/v2", "kind": "LBNode", "spec": {},
        "metadata": {"namespace": "purelb", "name": format!("worker-{number}")},
        "status": {
            "renewed": Timestamp::now().to_string(), "routed": vips, "unadvertised": unadvertised.as_slice(),
            "interfaces": [{"name": "eth0", "subnets": [format!("{}/16", Ipv4Addr::from(0x0a1f_0001 + number))]}],
            "routingDaemon": {"name": "BIRD", "sessions": [{"neighbor": "10.31.254.251", "state": state}]},
        },
    })
}

/// Waits until the `purelb.io/Announced` condition of `count` Services has this reason.
async fn wait_for_reason(lab: &Lab, count: u32, reason: &str) -> Result<()> {
    wait_until(
        &format!("all Services have the reason {reason}"),
        WAIT_TIMEOUT,
        async || {
            sleep(SETTLE_TIME).await;
            let services = Api::<Service>::all(lab.client()).list(&ListParams::default()).await?;
            let conditions = services.into_iter().filter_map(|it| it.status?.conditions).flatten();
            let found = conditions
                .filter(|it| it.type_ == "purelb.io/Announced" && it.reason == reason)
                .count();
            ensure!(found == usize::try_from(count)?, "{found} have it");
            Ok(())
        },
    )
    .await
}

/// Applies objects, or their statuses, with several clients.
async fn apply_all(lab: &Lab, objects: impl Iterator<Item = Value>, is_status: bool) -> Result<()> {
    let apply = async |object: Value| -> Result<()> {
        let object: DynamicObject = serde_json::from_value(object)?;
        let kind = GroupVersionKind::try_from(object.types.as_ref().context("no kind")?)?;
        let name = object.metadata.name.as_deref().context("no name")?;

        let resource = ApiResource::from_gvk(&kind);
        let api: Api<DynamicObject> = match &object.metadata.namespace {
            Some(namespace) => Api::namespaced_with(lab.client(), namespace, &resource),
            None => Api::all_with(lab.client(), &resource),
        };
        let (params, patch) = (PatchParams::apply("bench").force(), Patch::Apply(&object));
        if is_status {
            api.patch_status(name, &params, &patch).await?;
        } else {
            api.patch(name, &params, &patch).await?;
        }
        Ok(())
    };
    stream::iter(objects)
        .map(apply)
        .buffer_unordered(CONCURRENT_CLIENTS)
        .try_collect()
        .await
}
