//! Measurements for the docs, with the programs of the last release and with these: `make bench-service` prints them.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::scene::VIP;
use e2e::{Lab, Options, Process, Session, Version, wait_until};
use tokio::time::sleep;

use super::changes::many_services;
use super::{SOON, prepare};

const ROUNDS: usize = 10;
const OPEN: usize = 300;
/// Until the address is elsewhere, and clients have repeated what was lost.
const CUT: Duration = Duration::from_secs(6);
const ANSWERED: Duration = Duration::from_secs(5);
/// Connections that are answered one after the other before a measurement begins.
const USUAL: usize = 50;
/// Of each node's cable, in each direction.
const RATE: &str = "200mbit";
const DOWNLOADS: usize = 24;
const MEGABYTES: usize = 4;
const DATAGRAMS: u32 = 4_000;
const SENDINGS: usize = 50;

/// Measures the same with both releases.
fn both<T: Send>(
    options: &Options,
    policy: &str,
    measure: impl AsyncFn(&Lab, &str) -> Result<T> + Sync,
) -> Result<[T; 2]> {
    let released = Version::released(None)?.context("a clone without history has no last release")?;
    let one = |name: &str, version: &Version| {
        Lab::run(options.clone(), async |lab| {
            let _allocator = start(&lab, version, policy).await?;
            measure(&lab, name).await
        })
    };
    Ok([
        one("the last release", &released)?,
        one("this one", &Version::current()?)?,
    ])
}

async fn start(lab: &Lab, version: &Version, policy: &str) -> Result<Process> {
    lab.install_version(version).await?;
    let allocator = lab.start_allocator_of(version).await?;
    for node in lab.nodes() {
        lab.start_agent_of(version, &node.ns).await?;
    }
    prepare(lab, policy).await?;
    answered(lab).await?;
    Ok(allocator)
}

async fn answered(lab: &Lab) -> Result<()> {
    wait_until("every connection is answered, and all nodes serve", SOON, async || {
        let open = || Session::open((VIP, 80).into(), ANSWERED).map(|session| session.node);
        let nodes: BTreeSet<String> =
            lab.in_network("client", || (0..USUAL).map(|_| open()).collect::<Result<_, _>>())??;
        ensure!(nodes.len() == lab.nodes().len(), "{nodes:?}");
        Ok(())
    })
    .await
}

/// How many connections to Pods on living nodes broke, of how many.
async fn round(lab: &Lab) -> Result<(usize, usize)> {
    let open = || Session::open((VIP, 80).into(), ANSWERED);
    let mut open = lab.in_network("client", || (0..OPEN).map(|_| open()).collect::<Result<Vec<_>, _>>())??;
    let dead = &lab.node("w11")?.name;
    open.retain(|session| session.node != *dead);
    let count = open.len();
    lab.cut("w11").await?;
    let living = tokio::task::spawn_blocking(move || {
        let sent: Vec<_> = open.iter_mut().map(Session::request).collect();
        std::thread::sleep(CUT);
        let answers = open
            .iter_mut()
            .zip(sent)
            .map(|(session, sent)| sent.and_then(|()| session.answer()));
        answers.flatten().count()
    });
    let living = living.await?;
    lab.uncut("w11").await?;
    lab.held_by(&VIP.to_string(), None, &["w11"], SOON).await?;
    answered(lab).await?;
    Ok((count - living, count))
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn what_the_death_of_the_owner_costs_open_connections() -> Result<()> {
    let rounds = std::env::var("ROUNDS").ok().map(|rounds| rounds.parse()).transpose()?;
    let rounds = rounds.unwrap_or(ROUNDS);
    for policy in ["Cluster", "Local"] {
        let [_, (broken, of)] = both(&Options::default(), policy, async |lab, name| {
            let (mut broken, mut of) = (0, 0);
            for number in 1..=rounds {
                let (lost, count) = round(lab).await?;
                println!("{policy}, {name}, round {number}: {lost} of {count} connections to living Pods broke");
                (broken, of) = (broken + lost, of + count);
            }
            println!("{policy}, {name}: {broken} of {of} in {rounds} rounds");
            Ok((broken, of))
        })?;
        ensure!(broken == 0 && of > 0, "{policy}: {broken} of {of}");
    }
    Ok(())
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn what_the_death_of_the_owner_costs_beside_thousands_of_services() -> Result<()> {
    const SERVICES: usize = 3_000;
    let [_, (broken, of)] = both(&Options::default(), "Cluster", async |lab, name| {
        let pool = "{local: {v4pool: {subnet: 10.31.0.0/16, pool: 10.31.208.0/20}}}";
        let group = format!(
            "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: default, namespace: purelb}}, spec: {pool}}}"
        );
        lab.apply(&group).await?;
        // Without selectors they need no EndpointSlices, which the controller writes slowly.
        lab.apply(&many_services(SERVICES).replace("selector: {app: web}, ", ""))
            .await?;
        wait_until("all have addresses", 10 * SOON, async || {
            let counts = lab
                .kubectl([
                    "get",
                    "lbnodes",
                    "-n",
                    "purelb",
                    "-o",
                    "jsonpath={.items[*].status.local}",
                ])
                .await?;
            let announced: usize = counts.split(' ').filter_map(|count| count.parse::<usize>().ok()).sum();
            ensure!(announced > SERVICES, "{announced}");
            Ok(())
        })
        .await?;

        let (broken, of) = round(lab).await?;
        println!("{SERVICES} Services, {name}: {broken} of {of} connections to living Pods broke");
        Ok((broken, of))
    })?;
    ensure!(broken == 0 && of > 0, "{broken} of {of}");
    Ok(())
}

/// Megabits in a second that all downloads together get.
pub(super) fn download() -> Result<f64> {
    let began = Instant::now();
    let one = || -> Result<usize> {
        let mut stream = TcpStream::connect((VIP, 80))?;
        write!(stream, "GET /megabytes/{MEGABYTES} HTTP/1.0\r\n\r\n")?;
        let (mut total, mut buffer) = (0, vec![0; 1 << 18]);
        loop {
            match stream.read(&mut buffer)? {
                0 => return Ok(total),
                length => total += length,
            }
        }
    };
    let total: usize = std::thread::scope(|scope| {
        let all: Vec<_> = (0..DOWNLOADS).map(|_| scope.spawn(one)).collect();
        let all = all
            .into_iter()
            .map(|one| one.join().ok().context("a download panicked")?);
        all.sum::<Result<_>>()
    })?;
    ensure!(total >= DOWNLOADS * (MEGABYTES << 20), "only {total} bytes came");
    let bits = u32::try_from(total >> 17)?;
    Ok(f64::from(bits) * 1.048_576 / began.elapsed().as_secs_f64())
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn what_clients_download_over_limited_cables() -> Result<()> {
    for nodes in [3, 6] {
        let options = Options {
            nodes,
            ..Options::default()
        };
        let [before, now] = both(&options, "Cluster", async |lab, name| {
            for node in lab.nodes() {
                let limit = format!("tc qdisc add dev eth0 root tbf rate {RATE} burst 128k latency 80ms");
                lab.exec(&node.ns, limit.split(' ')).await?;
            }
            let mut rates = Vec::new();
            for _ in 0..15 {
                rates.push(lab.in_network("client", download)??);
            }
            rates.sort_by(f64::total_cmp);
            println!("{nodes} nodes of {RATE}, {name}: {rates:.0?} Mbit/s");
            rates.get(7).copied().context("no rates")
        })?;
        println!("{nodes} nodes: {:.2} times as much", now / before);
    }
    Ok(())
}

/// Sends datagrams to the address: the kernel handles each, up to the cable that it leaves by, while its sender waits.
fn send() -> Result<f64> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(SocketAddr::from((VIP, 80)))?;
    let mut least = f64::MAX;
    for _ in 0..SENDINGS {
        let began = Instant::now();
        for _ in 0..DATAGRAMS {
            socket.send(&[b'x'; 64])?;
        }
        least = least.min(began.elapsed().as_secs_f64() * 1e6 / f64::from(DATAGRAMS));
    }
    Ok(least)
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn what_a_packet_costs_the_owner_that_another_node_serves() -> Result<()> {
    let [before, now] = both(&Options::default(), "Cluster", async |lab, name| {
        // UDP is not forwarded by default.
        let always = r#"{"spec":{"directServerReturn":true}}"#;
        lab.kubectl(["patch", "sg/segment", "-n", "purelb", "--type=merge", "-p", always])
            .await?;
        let ports = r#"{"spec":{"ports":[{"name":"tcp","port":80},{"name":"udp","port":80,"protocol":"UDP"}]}}"#;
        lab.kubectl(["patch", "service", "web", "-p", ports]).await?;
        let serving = &lab.node("w12")?.name;
        for pod in lab.ready_pods("default", "app=web", 3).await? {
            let is_ready = pod.spec.and_then(|spec| spec.node_name).as_ref() == Some(serving);
            let name = pod.metadata.name.context("a Pod without a name")?;
            lab.set_pod_ready("default", &name, is_ready).await?;
        }
        sleep(Duration::from_secs(5)).await;
        let drop = "table netdev sink { chain in { type filter hook ingress device \"eth0\" priority -100; udp dport 80 drop; }; }";
        lab.exec("w12", ["nft", drop]).await?;
        let time = lab.in_network("client", send)??;
        println!("{name}: {time:.2} µs");
        Ok(time)
    })?;
    println!("{:.2} times as long", now / before);
    Ok(())
}
