//! Measurements for the docs, with the programs of the last release and with these: `make bench-service` prints them.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::failover_fixture::VIP;
use e2e::{GroupManifest, HttpSession, Lab, LabOptions, Process, ProductVersion, ServiceManifest, wait_until};
use tokio::time::sleep;

use super::changes::many_services_yaml;
use super::deploy_services;
use crate::fixtures::{LONG_TIMEOUT, get_field, merge_patch, open_sessions, options_with_nodes};

const ROUNDS: usize = 10;
const SESSION_COUNT: usize = 300;
/// Long enough for the address to move and for clients to retransmit.
const UNPLUG_DURATION: Duration = Duration::from_secs(6);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections that get a response one after the other before a measurement begins.
const WARMUP_CONNECTIONS: usize = 50;
/// The rate at which each node can send, in Mbit/s.
const LINK_MEGABITS: u8 = 100;
/// Enough that no cable is idle, however the connections hash.
const DOWNLOADS_PER_NODE: usize = 20;
/// Downloads that start together also end together, and the load would come in waves.
const DOWNLOAD_START_INTERVAL: Duration = Duration::from_millis(60);
/// The queues fill and TCP leaves its slow start in this time, which is not measured.
const RAMP_UP_TIME: Duration = Duration::from_secs(2);
const THROUGHPUT_WINDOW: Duration = Duration::from_secs(10);
/// The least share of all cables that downloads must get.
const MIN_LINK_USAGE: f64 = 0.85;
/// The least share of the throughput of many clients that a single one must get, such as a NAT gateway.
const MIN_SINGLE_CLIENT_SHARE: f64 = 0.8;
const DOWNLOAD_MEGABYTES: usize = 4;
const DATAGRAMS_PER_BATCH: u32 = 4_000;
const BATCHES: usize = 50;
/// Agents have finished the checks of their start by then.
const IDLE_SETTLE_TIME: Duration = Duration::from_secs(20);
const IDLE_WINDOW: Duration = Duration::from_mins(2);
/// How much worse than the last release a figure may be.
const MAX_REGRESSION: f64 = 0.1;

/// `RELEASE=COMMIT` selects another release than the last.
fn released_version() -> Result<ProductVersion> {
    let commit = std::env::var("RELEASE").ok();
    ProductVersion::released(commit.as_deref())?.context("a clone without history has no last release")
}

/// Measures the same with both releases.
fn measure_both_releases<T: Send>(
    options: &LabOptions,
    policy: &str,
    measure: impl AsyncFn(&Lab, &str) -> Result<T> + Sync,
) -> Result<[T; 2]> {
    let released = released_version()?;
    let measure_version = |name: &str, version: &ProductVersion| {
        Lab::run(options.clone(), async |lab| {
            let _agents = start_version(&lab, version, policy).await?;
            measure(&lab, name).await
        })
    };
    Ok([
        measure_version("the last release", &released)?,
        measure_version("this one", &ProductVersion::current()?)?,
    ])
}

/// Returns the agents.
async fn start_version(lab: &Lab, version: &ProductVersion, policy: &str) -> Result<Vec<Process>> {
    lab.install_version(version).await?;
    lab.start_allocator_version(version).await?;
    let mut agents = Vec::new();
    for node in lab.nodes() {
        agents.push(lab.start_agent_version(version, &node.ns).await?);
    }
    deploy_services(lab, policy).await?;
    wait_until_serving(lab).await?;
    Ok(agents)
}

async fn wait_until_serving(lab: &Lab) -> Result<()> {
    wait_until(
        "every connection is answered, and all nodes serve",
        LONG_TIMEOUT,
        async || {
            let open = || HttpSession::open((VIP, 80).into(), RESPONSE_TIMEOUT).map(|session| session.node);
            let nodes: BTreeSet<String> = lab.in_netns("client", || {
                (0..WARMUP_CONNECTIONS).map(|_| open()).collect::<Result<_, _>>()
            })??;
            ensure!(nodes.len() == lab.nodes().len(), "{nodes:?}");
            Ok(())
        },
    )
    .await
}

/// How many connections to Pods on living nodes broke, of how many.
async fn run_round(lab: &Lab) -> Result<(usize, usize)> {
    let mut sessions = open_sessions(lab, "client", (VIP, 80).into(), SESSION_COUNT, RESPONSE_TIMEOUT)?;
    let dead = &lab.node("w11")?.name;
    sessions.retain(|session| session.node != *dead);
    let count = sessions.len();

    lab.unplug("w11").await?;
    let living = tokio::task::spawn_blocking(move || {
        let sent: Vec<_> = sessions.iter_mut().map(HttpSession::send_request).collect();
        std::thread::sleep(UNPLUG_DURATION);
        let answers = sessions
            .iter_mut()
            .zip(sent)
            .map(|(session, sent)| sent.and_then(|()| session.read_response()));
        answers.flatten().count()
    });
    let living = living.await?;

    lab.plug_in("w11").await?;
    lab.wait_for_holders(&VIP.to_string(), None, &["w11"], LONG_TIMEOUT)
        .await?;
    wait_until_serving(lab).await?;
    Ok((count - living, count))
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn broken_connections_after_owner_death() -> Result<()> {
    let rounds = std::env::var("ROUNDS").ok().map(|rounds| rounds.parse()).transpose()?;
    let rounds = rounds.unwrap_or(ROUNDS);
    for policy in ["Cluster", "Local"] {
        let [_, (broken, total)] = measure_both_releases(&LabOptions::default(), policy, async |lab, name| {
            let (mut broken, mut total) = (0, 0);
            for number in 1..=rounds {
                let (lost, count) = run_round(lab).await?;
                println!("{policy}, {name}, round {number}: {lost} of {count} connections to living Pods broke");
                (broken, total) = (broken + lost, total + count);
            }
            println!("{policy}, {name}: {broken} of {total} in {rounds} rounds");
            Ok((broken, total))
        })?;
        ensure!(broken == 0 && total > 0, "{policy}: {broken} of {total}");
    }
    Ok(())
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn owner_death_with_thousands_of_services() -> Result<()> {
    const SERVICES: usize = 3_000;
    let [_, (broken, total)] = measure_both_releases(&LabOptions::default(), "Cluster", async |lab, name| {
        let group = GroupManifest::local("default", "10.31.208.0/20", "10.31.0.0/16");
        lab.apply(&group).await?;
        // Without selectors they need no EndpointSlices, which the controller writes slowly.
        lab.apply(&many_services_yaml(SERVICES, ServiceManifest::new)).await?;
        wait_until("all have addresses", 10 * LONG_TIMEOUT, async || {
            let counts = get_field(lab, "purelb", "lbnodes", "{.items[*].status.local}").await?;
            let announced: usize = counts.split(' ').filter_map(|count| count.parse::<usize>().ok()).sum();
            ensure!(announced > SERVICES, "{announced}");
            Ok(())
        })
        .await?;

        let (broken, total) = run_round(lab).await?;
        println!("{SERVICES} Services, {name}: {broken} of {total} connections to living Pods broke");
        Ok((broken, total))
    })?;
    ensure!(broken == 0 && total > 0, "{broken} of {total}");
    Ok(())
}

/// Starts a download whenever one has ended, and counts the bytes as they arrive.
fn download_until_stopped(received: &AtomicUsize, is_stopped: &AtomicBool) -> Result<()> {
    let mut buffer = vec![0; 1 << 18];
    while !is_stopped.load(Ordering::Relaxed) {
        let mut stream = TcpStream::connect((VIP, 80))?;
        stream.set_read_timeout(Some(LONG_TIMEOUT))?;
        write!(stream, "GET /megabytes/{DOWNLOAD_MEGABYTES} HTTP/1.0\r\n\r\n")?;

        let mut total = 0;
        while let length @ 1.. = stream.read(&mut buffer)? {
            total += length;
            received.fetch_add(length, Ordering::Relaxed);
        }
        ensure!(total >= DOWNLOAD_MEGABYTES << 20, "only {total} bytes came");
    }
    Ok(())
}

/// Returns the Mbit/s during a `window` in which this many downloads run all the time.
pub(super) fn measure_throughput(downloads: usize, start_interval: Duration, window: Duration) -> Result<f64> {
    let received = AtomicUsize::new(0);
    let is_stopped = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let download = || download_until_stopped(&received, &is_stopped);
        let start = |_| {
            std::thread::sleep(start_interval);
            scope.spawn(download)
        };
        let threads: Vec<_> = (0..downloads).map(start).collect();
        std::thread::sleep(RAMP_UP_TIME);

        let started = Instant::now();
        received.store(0, Ordering::Relaxed);
        std::thread::sleep(window);
        let kilobits = received.load(Ordering::Relaxed) / 125;
        let elapsed = started.elapsed();

        is_stopped.store(true, Ordering::Relaxed);
        for thread in threads {
            thread.join().ok().context("a download panicked")??;
        }
        Ok(f64::from(u32::try_from(kilobits)?) / 1000.0 / elapsed.as_secs_f64())
    })
}

/// Lets the connections of `client` come from 100 addresses in turn.
async fn use_many_client_addresses(lab: &Lab) -> Result<()> {
    let sources: Vec<String> = (0..100).map(|index| format!("{index} : 10.31.190.{index}")).collect();
    let script = format!(
        "ip route add local 10.31.190.0/24 dev lo; nft 'table ip clients {{ chain out {{ \
         type nat hook postrouting priority srcnat; snat to numgen inc mod 100 map {{ {} }}; }}; }}'",
        sources.join(", ")
    );
    lab.exec("client", ["sh", "-ec", &script]).await.map(drop)
}

/// Returns the Mbit/s that one client, or a hundred, download over the limited links of all nodes.
fn measure_limited_links(version: &ProductVersion, nodes: u8, has_many_clients: bool) -> Result<f64> {
    Lab::run(options_with_nodes(nodes), async |lab| {
        start_version(&lab, version, "Cluster").await?;
        for node in lab.nodes() {
            let limit = format!("tc qdisc add dev eth0 root tbf rate {LINK_MEGABITS}mbit burst 128k latency 80ms");
            lab.exec(&node.ns, limit.split(' ')).await?;
        }

        if has_many_clients {
            use_many_client_addresses(&lab).await?;
        }
        let downloads = DOWNLOADS_PER_NODE * usize::from(nodes);
        lab.in_netns("client", || {
            measure_throughput(downloads, DOWNLOAD_START_INTERVAL, THROUGHPUT_WINDOW)
        })?
    })
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn throughput_over_limited_links() -> Result<()> {
    let current = ProductVersion::current()?;
    for nodes in [3, 6] {
        let rate = measure_limited_links(&current, nodes, true)?;
        let usage = rate / (f64::from(nodes) * f64::from(LINK_MEGABITS));
        println!("{nodes} nodes of {LINK_MEGABITS} Mbit/s, 100 clients: {rate:.0} Mbit/s, {usage:.2} of all cables");

        let single_rate = measure_limited_links(&current, nodes, false)?;
        let share = single_rate / rate;
        println!("{nodes} nodes, one client: {single_rate:.0} Mbit/s, {share:.2} of that");

        let ratio = rate / measure_limited_links(&released_version()?, nodes, true)?;
        println!("{nodes} nodes, 100 clients: {ratio:.2} times as much as the last release");

        ensure!(usage >= MIN_LINK_USAGE, "downloads get only {usage:.2} of all cables");
        ensure!(share >= MIN_SINGLE_CLIENT_SHARE, "one client gets only {share:.2}");
        ensure!(ratio >= 1.0 - MAX_REGRESSION, "the throughput has fallen");
    }
    Ok(())
}

/// Returns microseconds per datagram. The sender waits while the kernel carries each datagram up to the owner's
/// outgoing link.
fn measure_datagram_cost() -> Result<f64> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(SocketAddr::from((VIP, 80)))?;
    let mut fastest = f64::MAX;
    for _ in 0..BATCHES {
        let started = Instant::now();
        for _ in 0..DATAGRAMS_PER_BATCH {
            socket.send(&[b'x'; 64])?;
        }
        fastest = fastest.min(started.elapsed().as_secs_f64() * 1e6 / f64::from(DATAGRAMS_PER_BATCH));
    }
    Ok(fastest)
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn owner_cost_per_forwarded_packet() -> Result<()> {
    let [released, current] = measure_both_releases(&LabOptions::default(), "Cluster", async |lab, name| {
        // UDP is not forwarded by default.
        let force_forwarding = r#"{"spec":{"directServerReturn":true}}"#;
        merge_patch(lab, "sg/segment", force_forwarding).await?;
        let ports = r#"{"spec":{"ports":[{"name":"tcp","port":80},{"name":"udp","port":80,"protocol":"UDP"}]}}"#;
        lab.kubectl(["patch", "service", "web", "-p", ports]).await?;

        let serving = &lab.node("w12")?.name;
        for pod in lab.wait_for_ready_pods("default", "app=web", 3).await? {
            let is_ready = pod.spec.and_then(|spec| spec.node_name).as_ref() == Some(serving);
            let name = pod.metadata.name.context("a Pod without a name")?;
            lab.set_pod_ready("default", &name, is_ready).await?;
        }
        sleep(Duration::from_secs(5)).await;

        let sink_table = "table netdev sink { chain in { type filter hook ingress device \"eth0\" priority -100; \
            udp dport 80 drop; }; }";
        lab.exec("w12", ["nft", sink_table]).await?;
        let time = lab.in_netns("client", measure_datagram_cost)??;
        println!("{name}: {time:.2} µs");
        Ok(time)
    })?;

    let ratio = current / released;
    println!("{ratio:.2} times as long");
    ensure!(ratio <= 1.0 + MAX_REGRESSION, "a packet takes longer");
    Ok(())
}

/// Returns the share of a processor that an agent takes, in percent.
fn measure_idle_cpu(version: &ProductVersion) -> Result<f64> {
    Lab::run(LabOptions::default(), async |lab| {
        let agents = start_version(&lab, version, "Cluster").await?;
        let cpu_time = || agents.iter().map(Process::cpu_time).sum::<Result<Duration>>();
        sleep(IDLE_SETTLE_TIME).await;

        let before = cpu_time()?;
        sleep(IDLE_WINDOW).await;
        let used = cpu_time()?.saturating_sub(before) / u32::try_from(agents.len())?;
        Ok(100.0 * used.div_duration_f64(IDLE_WINDOW))
    })
}

/// Both labs run at the same time, because the machine's speed varies.
#[test]
#[ignore = "a measurement: make bench-service"]
fn cost_of_an_idle_agent() -> Result<()> {
    let thread = std::thread::Builder::new().name("cost_of_an_idle_released_agent".into());
    let released = thread.spawn(|| measure_idle_cpu(&released_version()?))?;
    let current = measure_idle_cpu(&ProductVersion::current()?)?;
    let released = released.join().ok().context("a lab panicked")??;

    let ratio = current / released;
    println!("{current:.2} % of a processor: {ratio:.2} times as much as the last release");
    ensure!(ratio <= 1.0 + MAX_REGRESSION, "an idle agent costs more");
    Ok(())
}

/// Returns when every node reports that it forwards, and serves new connections.
async fn wait_until_dsr(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        wait_until(&format!("{} forwards", node.ns), LONG_TIMEOUT, async || {
            let metrics = lab.agent_metrics(&node.ns).await?;
            ensure!(metrics.contains("\npurelb_lbnodeagent_forwarding 1\n"), "it is off");
            Ok(())
        })
        .await?;
    }
    wait_until_serving(lab).await
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn time_until_forwarding_is_on() -> Result<()> {
    for nodes in [2, 3] {
        Lab::run(options_with_nodes(nodes), async |lab| {
            lab.install().await?;
            lab.start_product().await?;
            deploy_services(&lab, "Cluster").await?;

            let announced = Instant::now();
            wait_until_dsr(&lab).await?;
            println!("{nodes} nodes: on {:.1?} after the first address", announced.elapsed());
            Ok(())
        })?;
    }
    Ok(())
}
