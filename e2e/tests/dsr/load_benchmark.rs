//! Short connections from wrk to nginx, with the default and with plain layer 2: `make bench-load` prints the figures.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{GroupManifest, Lab, LabOptions, ProductVersion, ServiceManifest, wait_until};
use serde_json::json;
use tokio::time::sleep;

use super::balance::BalancedSite;
use super::flow_table::count_entries;
use super::networks::PODS;
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, PodShares, pod_namespace, wait_for_ready_agent};

const ROUNDS: usize = 3;
/// Longer than a closed connection stays in the table.
const ROUND_TIME: Duration = Duration::from_secs(10);
const WRK_SCRIPT_PATH: &str = "/run/lab/wrk.lua";
/// Prints the rate, the p99 latency in milliseconds and the errors, and then the responses of each Pod.
const WRK_SCRIPT: &str = r#"
wrk.headers["Connection"] = "close"
pods = {}
function setup(thread) worker = thread end
function response(status, headers, pod) pods[pod] = (pods[pod] or 0) + 1 end
function done(summary, latency)
  local errors = summary.errors
  print("result", summary.requests / summary.duration * 1e6, latency:percentile(99) / 1000)
  print("failed", errors.connect + errors.read + errors.write + errors.timeout)
  for pod, count in pairs(worker:get("pods")) do print("pod", pod, count) end
end"#;
/// The least share of plain layer 2's rate that the default must reach.
const MIN_CLUSTER_RATIO: f64 = 0.7;
/// With `Local`, plain layer 2 uses only the owner's Pod and saves the hop. The other Pods add no capacity here, because
/// all nodes share the same CPUs.
const MIN_LOCAL_RATIO: f64 = 0.5;
/// Entries of all sets, for each connection per second.
const MAX_ENTRIES_PER_RATE: f64 = 15.0;
const COUNTING_PAIRS: usize = 61;
/// The least share of the rate that must remain with traffic counters.
const MIN_COUNTING_RATIO: f64 = 0.95;
/// How often each version's agents are started, and the pairs of measurements after each start.
const RELEASE_TURNS: usize = 3;
const PAIRS_PER_TURN: usize = 10;
/// The least share of the last release's rate that must remain.
const MIN_RELEASE_RATIO: f64 = 0.95;

#[derive(Debug, Default)]
struct RoundResult {
    per_second: f64,
    p99_ms: f64,
    shares: PodShares,
    entries: u32,
}

/// Starts nginx on port 8080 of each Pod. It responds with the Pod's name.
async fn start_nginx(lab: &Lab) -> Result<()> {
    for pod in PODS {
        let path = format!("/run/lab/nginx-{pod}");
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary = temporary.map(|kind| format!("{kind}_temp_path {path}.tmp;")).concat();
        let config = format!(
            "daemon off; master_process off; pid {path}.pid; events {{}}
             http {{ access_log off; {temporary} server {{ listen 8080 backlog=4096; return 200 {pod}; }} }}"
        );
        std::fs::write(lab.host_path(&path), config)?;
        let ns = pod_namespace(lab, pod).await?;
        lab.start_process(
            &ns,
            &format!("nginx-{pod}"),
            ["nginx", "-e", "stderr", "-c", &path],
            &[],
        )?;
    }
    Ok(())
}

/// Creates a Service for nginx, and returns when it responds from w11.
async fn create_service(lab: &Lab, group: &str, policy: &str, ip: &str) -> Result<SocketAddr> {
    let service = ServiceManifest::web(&format!("{group}-{}", policy.to_lowercase()))
        .group(group)
        .addresses(ip)
        .ports(json!([{"port": 80, "targetPort": 8080}]));
    lab.apply(&service.field("externalTrafficPolicy", policy)).await?;
    lab.wait_for_holders(ip, None, &["w11"], LONG_TIMEOUT).await?;

    let url = format!("http://{ip}/");
    wait_until("nginx responds", LONG_TIMEOUT, || lab.curl("client", &url)).await?;
    lab.wait_for_proxies(ip.parse()?).await?;
    Ok(SocketAddr::new(ip.parse()?, 80))
}

async fn run_wrk(lab: &Lab, server: SocketAddr) -> Result<RoundResult> {
    // Ports are reused within a round, but not from one Service to the next.
    for node in lab.nodes() {
        lab.exec(&node.ns, ["conntrack", "-D", "-p", "tcp", "--dport", "80"])
            .await
            .ok();
    }
    let command = format!(
        "wrk -t 1 -c 32 -d {} -s {WRK_SCRIPT_PATH} http://{server}/",
        ROUND_TIME.as_secs()
    );
    let output = lab.exec("client", command.split(' ')).await?;

    let mut result = RoundResult {
        entries: count_entries(lab).await?.try_into()?,
        ..RoundResult::default()
    };
    for line in output.lines() {
        match line.split('\t').collect::<Vec<_>>()[..] {
            ["result", rate, p99] => (result.per_second, result.p99_ms) = (rate.parse()?, p99.parse()?),
            ["failed", count] => result.shares.failed = count.parse()?,
            ["pod", pod, count] => _ = result.shares.answered.insert(pod.to_owned(), count.parse()?),
            _ => {}
        }
    }
    Ok(result)
}

/// Returns the connections in one second.
async fn measure_rate(lab: &Lab, server: SocketAddr) -> Result<f64> {
    let command = format!("wrk -t 1 -c 32 -d 1 -s {WRK_SCRIPT_PATH} http://{server}/");
    let output = lab.exec("client", command.split(' ')).await?;
    let rate = output
        .lines()
        .find_map(|line| line.strip_prefix("result\t")?.split('\t').next());
    Ok(rate.context("no rate")?.parse()?)
}

/// Sockets in `TIME_WAIT` would slow down later measurements.
async fn disable_time_wait(lab: &Lab) -> Result<()> {
    let command = ["sysctl", "-qw", "net.ipv4.tcp_max_tw_buckets=0"];
    lab.exec("client", command).await?;
    for pod in PODS {
        lab.exec(&pod_namespace(lab, pod).await?, command).await?;
    }
    Ok(())
}

/// Also sorts the values.
fn find_median(values: &mut [f64]) -> Result<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().context("no measurement")
}

/// Returns the median's 90% confidence interval. Pairs differ so much that the median alone varies by a few percent.
fn find_median_interval(sorted: &[f64]) -> Result<(f64, f64)> {
    let (middle, margin) = (sorted.len() / 2, sorted.len().isqrt());
    let interval = sorted
        .get(middle.saturating_sub(margin))
        .zip(sorted.get(middle + margin));
    interval
        .map(|(low, high)| (*low, *high))
        .context("too few measurements")
}

/// Prints and returns the round with the median rate.
fn report_median(name: &str, mut rounds: Vec<RoundResult>) -> Result<RoundResult> {
    rounds.sort_by(|left, right| left.per_second.total_cmp(&right.per_second));
    let failed: u32 = rounds.iter().map(|round| round.shares.failed).sum();
    let median = rounds.into_iter().nth(ROUNDS / 2).context("no round")?;

    let (least, most) = median.shares.range(PODS.len());
    println!(
        "{name:<24} {:>5.0} connections/s, p99 {:>5.1} ms, shares {least:.2} to {most:.2}, {:>6} entries, {failed} failed",
        median.per_second, median.p99_ms, median.entries
    );
    Ok(median)
}

async fn start_site(lab: &Lab) -> Result<BalancedSite<'_>> {
    let site = BalancedSite::start(lab).await?;
    start_nginx(lab).await?;
    std::fs::write(lab.host_path(WRK_SCRIPT_PATH), WRK_SCRIPT)?;
    // wrk closes first more often if the Pod is a hop away. Without reuse, TIME_WAIT would block many of the ports
    // that hash to the owner's peers.
    lab.exec("client", ["sysctl", "-qw", "net.ipv4.tcp_tw_reuse=1"]).await?;
    Ok(site)
}

#[test]
#[ignore = "a measurement: make bench-load"]
fn short_connections_from_wrk_to_nginx() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_site(&lab).await?;
        let w11 = json!({"matchLabels": {"kubernetes.io/hostname": lab.node("w11")?.name}});
        let plain = GroupManifest::local("plain", "10.31.201.0/24", "10.31.0.0/16")
            .field("directServerReturn", false)
            .field("preferredNodes", json!([{"weight": 1, "preference": w11}]));
        lab.apply(&plain).await?;

        for (policy, host, min_ratio) in [("Cluster", 31, MIN_CLUSTER_RATIO), ("Local", 32, MIN_LOCAL_RATIO)] {
            let default = create_service(&lab, "default", policy, &format!("10.31.200.{host}")).await?;
            let twin = create_service(&lab, "plain", policy, &format!("10.31.201.{host}")).await?;
            let (mut default_rounds, mut twin_rounds) = (Vec::new(), Vec::new());
            for _ in 0..ROUNDS {
                default_rounds.push(run_wrk(&lab, default).await?);
                sleep(ROUND_TIME).await;
                twin_rounds.push(run_wrk(&lab, twin).await?);
                sleep(ROUND_TIME).await;
            }

            let default = report_median(&format!("{policy}, default"), default_rounds)?;
            let twin = report_median(&format!("{policy}, plain layer 2"), twin_rounds)?;
            let ratio = default.per_second / twin.per_second;
            let latency_ratio = default.p99_ms / twin.p99_ms;
            println!("{policy}: {ratio:.2} times the rate, {latency_ratio:.2} times the p99 latency");

            default.shares.check_even(PODS.len(), 0.1)?;
            ensure!(ratio >= min_ratio, "the default is much slower");
            let is_small = f64::from(default.entries) < MAX_ENTRIES_PER_RATE * default.per_second;
            ensure!(is_small, "the table keeps closed connections");
        }
        Ok(())
    })
}

/// The rate drifts far more between agent restarts than counting changes it. So the test takes over the agents' tables,
/// and switches them on and off every second. The agent's tests measure the cost of reading them.
#[test]
#[ignore = "a measurement: make bench-load"]
fn counting_keeps_the_connection_rate() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let BalancedSite { site, product, .. } = start_site(&lab).await?;
        let server = create_service(&lab, "default", "Cluster", "10.31.200.31").await?;
        disable_time_wait(&lab).await?;
        sleep(Duration::from_secs(2)).await;
        for node in PODS {
            let table = lab.exec(node, ["nft", "list table ip purelb-traffic"]).await?;
            ensure!(table.contains(&server.ip().to_string()), "{table}");
            lab.exec(node, ["nft", &table.replace("purelb-traffic", "counting")])
                .await?;
            product.agent(node)?.stop().await?;
            lab.start_agent_with_env(node, &[("PURELB_COUNT_TRAFFIC", "false")])
                .await?;
            wait_for_ready_agent(&lab, node).await?;
        }
        sleep(ROUND_TIME).await;
        site.wait_for_state("On").await?;

        let measure = async |is_counting: bool| -> Result<f64> {
            let flags = if is_counting { "" } else { "{ flags dormant; }" };
            for node in PODS {
                lab.exec(node, ["nft", &format!("add table ip counting {flags}")])
                    .await?;
            }
            let read_counters = || lab.exec("w12", ["nft", "list set ip counting attempts"]);
            let before = read_counters().await?;
            let rate = measure_rate(&lab, server).await?;
            ensure!((read_counters().await? != before) == is_counting, "{before}");
            Ok(rate)
        };

        let mut ratios = Vec::new();
        for is_on_first in [true, false].into_iter().cycle().take(COUNTING_PAIRS) {
            let (first, second) = (measure(is_on_first).await?, measure(!is_on_first).await?);
            let (on, off) = if is_on_first { (first, second) } else { (second, first) };
            ratios.push(on / off);
        }
        let median = find_median(&mut ratios)?;
        let (low, high) = find_median_interval(&ratios)?;
        println!("with counters: {median:.2} ({low:.2} to {high:.2}) times the rate, the median of {ratios:.2?}");
        ensure!(high >= MIN_COUNTING_RATIO, "counting is too expensive");
        Ok(())
    })
}

/// The machine's speed drifts between agent restarts. So each rate is divided by the rate of the Service's node port,
/// which doesn't use DSR.
#[test]
#[ignore = "a measurement: make bench-load"]
fn connection_rate_matches_the_last_release() -> Result<()> {
    let versions = [ProductVersion::last_release()?, ProductVersion::current()?];
    Lab::run(LabOptions::default(), async |lab| {
        let BalancedSite { site, mut product, .. } = start_site(&lab).await?;
        disable_time_wait(&lab).await?;
        let vip = create_service(&lab, "default", "Cluster", "10.31.200.31").await?;
        let port = KubectlQuery::field(&lab, "default", "service/default-cluster", "{.spec.ports[0].nodePort}");
        let node_port = SocketAddr::from((lab.node("w11")?.ipv4, port.read().await?.parse()?));

        let mut ratios = [Vec::new(), Vec::new()];
        for _ in 0..RELEASE_TURNS {
            for (version, ratios) in versions.iter().zip(&mut ratios) {
                for (node, agent) in &mut product.agents {
                    agent.stop().await?;
                    *agent = lab.start_agent_version(version, node).await?;
                    wait_for_ready_agent(&lab, node).await?;
                }
                sleep(ROUND_TIME).await;
                site.wait_for_state("On").await?;

                for _ in 0..PAIRS_PER_TURN {
                    ratios.push(measure_rate(&lab, vip).await? / measure_rate(&lab, node_port).await?);
                }
            }
        }

        let [released, current] = &mut ratios;
        let (released, current) = (find_median(released)?, find_median(current)?);
        let ratio = current / released;
        println!("{ratio:.2} times the last release's rate: {current:.2} and {released:.2} times the NodePort's");
        ensure!(ratio >= MIN_RELEASE_RATIO, "slower than the last release");
        Ok(())
    })
}
