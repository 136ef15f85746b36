//! Measures a client's outage when the owner of an address fails or hands over, for Bellwether and for keepalived.
//!
//! All scenarios use the same nodes, bridge and client, which sends a datagram every millisecond. The owner's cable is
//! unplugged and plugged in, its agent is killed, stopped and started, all agents are upgraded, and the node is
//! excluded from load balancers. keepalived is Debian's, with an advertisement every second (its default) and every 0.1
//! s.
//!
//! Prints minimum, median and maximum of the longest outage in milliseconds, and the lost datagrams. For planned moves
//! it also prints the lost requests over new and over open TCP connections. `full` measures the time from an agent's
//! start until it has all of 2,000 addresses.
//!
//! `release` cuts the cable with the agents of the last release and with these in turn, and prints the ratio of the
//! medians. It fails above 1.1. `RELEASE=COMMIT` selects another release, which `e2e/released/build COMMIT` builds.
//! `release-local` does the same for a node with 200 `Local` VIPs, and measures the last one. `counting`
//! compares these agents with and without traffic counters.
//!
//!     bench-failover [rounds] [scenario…]
//!
//! The default is 20 rounds of: cut release counting keepalived-0.1 keepalived-1 stop upgrade kill exclude many
//! release-local full

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use decisions::placement::election;
use decisions::placement::peer_state::HEARTBEAT_INTERVAL;
use e2e::failover_fixture::VIP;
use e2e::{
    FailoverFixture, GroupManifest, Lab, LabOptions, ProbeMode, ProbeReport, Process, ProductVersion, ProxyMode,
    ServiceManifest, TrafficProbe, collect_manifests, join_manifests, wait_until,
};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::Service;
use kube::api::{Api, PostParams};
use serde_json::json;

const SETTLE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long the client measures before and after a scenario.
const WARM_UP_TIME: Duration = Duration::from_millis(200);
const COOL_DOWN_TIME: Duration = Duration::from_millis(700);
const DATAGRAM_INTERVAL: Duration = Duration::from_millis(1);
/// A new connection this often.
const CONNECTION_INTERVAL: Duration = Duration::from_millis(10);
/// Cuts with the same agents, in the scenario `release`.
const CUTS_PER_TURN: u32 = 6;
/// The goal is 1. The rest allows for the noise of the measurement.
const MAX_RELEASE_RATIO: f64 = 1.1;
/// Time for new agents to find each other's timing, and to turn forwarding on.
const AGENT_SETTLE_TIME: Duration = Duration::from_secs(5);
/// keepalived's address, which is an external IP of the Service.
const KEEPALIVED_VIP: Ipv4Addr = Ipv4Addr::new(10, 31, 188, 240);
const OWNER_NODE: &str = "tiny-cilium-worker-188-11.k8s.tcinternal";
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Addresses on the failing node in the scenario `many`, and the interval of their probes.
const MANY_VIP_COUNT: usize = 200;
const MANY_PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Addresses of a node whose agent starts, for `full`.
const STARTUP_VIP_COUNT: usize = 2000;
/// The pool of the scenarios `many` and `full`.
const LARGE_POOL: &str = "10.31.192.0/19";

/// The result of one round of a scenario.
struct RoundResult {
    datagrams: ProbeReport,
    /// Requests over new and over open connections, for a planned move.
    connections: Option<[ProbeReport; 2]>,
}

/// Measurements, by action.
#[derive(Default)]
struct ResultTable(Vec<(String, Vec<RoundResult>)>);

impl ResultTable {
    fn add(&mut self, scenario: &str, round: RoundResult) {
        eprintln!("{scenario}: {}", round.datagrams);
        for (kind, report) in ["new", "open"].iter().zip(round.connections.iter().flatten()) {
            eprintln!("{scenario}: {kind} connections {report}");
        }

        match self.0.iter_mut().find(|(name, _)| name == scenario) {
            Some((_, rounds)) => rounds.push(round),
            None => self.0.push((scenario.to_owned(), vec![round])),
        }
    }

    fn sorted_outages(&self, scenario: &str) -> Vec<Duration> {
        let rounds = self.0.iter().filter(|(name, _)| name == scenario);
        let mut outages: Vec<Duration> = rounds
            .flat_map(|(_, rounds)| rounds.iter().map(|round| round.datagrams.longest_outage))
            .collect();
        outages.sort();
        outages
    }

    fn median_outage(&self, scenario: &str) -> Option<Duration> {
        let outages = self.sorted_outages(scenario);
        outages.get(outages.len() / 2).copied()
    }

    /// The median outage of the second scenario, divided by that of the first.
    fn median_ratio(&self, scenarios: [&str; 2]) -> Option<f64> {
        let [baseline, current] = scenarios.map(|scenario| self.median_outage(scenario));
        Some(current?.div_duration_f64(baseline?))
    }

    fn render(&self) -> Result<String> {
        let mut out = format!(
            "{:34} {:>6} {:>6} {:>6} {:>6}  {:>14}  {:>20}  {:>21}  {:>6}\n",
            "longest silence, ms",
            "rounds",
            "min",
            "median",
            "max",
            "datagrams lost",
            "new connections lost",
            "open connections lost",
            "× ours"
        );

        let reference = self.median_outage(UNPLUG_SCENARIO);

        for (scenario, rounds) in &self.0 {
            let outages = self.sorted_outages(scenario);
            let (min, max) = (outages.first().context("none")?, outages.last().context("none")?);
            let median_outage = self.median_outage(scenario).context("none")?;

            write!(
                out,
                "{scenario:34} {:6} {:6} {:6} {:6}  {:>14}  {:>20}  {:>21}",
                rounds.len(),
                min.as_millis(),
                median_outage.as_millis(),
                max.as_millis(),
                format_lost_of_sent(rounds, |round| Some(&round.datagrams)),
                format_lost_of_sent(rounds, |round| round.connections.as_ref().map(|[new, _]| new)),
                format_lost_of_sent(rounds, |round| round.connections.as_ref().map(|[_, open]| open)),
            )?;
            if let Some(reference) = reference.filter(|_| scenario.contains("cut") && scenario != UNPLUG_SCENARIO) {
                write!(out, "  {:6.1}", median_outage.as_secs_f64() / reference.as_secs_f64())?;
            }
            out.push('\n');
        }
        Ok(out)
    }
}

/// Lost and sent requests of the selected reports, or nothing if none were sent.
fn format_lost_of_sent(rounds: &[RoundResult], select: fn(&RoundResult) -> Option<&ProbeReport>) -> String {
    let reports = || rounds.iter().filter_map(select);
    let lost: usize = reports().map(|report| report.lost).sum();
    let sent: usize = reports().map(|report| report.sent).sum();
    if sent == 0 {
        String::new()
    } else {
        format!("{lost}/{sent}")
    }
}

const UNPLUG_SCENARIO: &str = "cable of the owner cut";
const RELEASE_SCENARIOS: [&str; 2] = ["in turn: agents of the release", "in turn: these agents"];
const COUNTING_SCENARIOS: [&str; 2] = ["in turn: without traffic counters", "in turn: with traffic counters"];
const LOCAL_RELEASE_SCENARIOS: [&str; 2] = ["200 Local VIPs: the release", "200 Local VIPs: these agents"];

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let rounds: usize = arguments.next().map_or(Ok(20), |text| text.parse()).context("rounds")?;
    let selected: Vec<String> = arguments.collect();
    let is_selected = |scenario: &str| selected.is_empty() || selected.iter().any(|name| name == scenario);

    if is_selected("full") {
        measure_agent_start(rounds.min(5))?;
    }
    if selected == ["full"] {
        return Ok(());
    }

    let options = LabOptions {
        name: Some("bench-failover".into()),
        dedicated_api_server: true,
        ..LabOptions::default()
    };
    let table = Lab::run(options, async |lab| {
        let mut table = ResultTable::default();
        let fixture = FailoverFixture::start(&lab).await?;
        lab.kubectl([
            "patch",
            "service",
            "web",
            "-p",
            &format!("{{\"spec\":{{\"externalIPs\":[\"{KEEPALIVED_VIP}\"]}}}}"),
        ])
        .await?;

        let mut bench = FailoverBench {
            lab: &lab,
            agents: [
                fixture.agent("w11")?.clone(),
                fixture.agent("w12")?.clone(),
                fixture.agent("m")?.clone(),
            ],
            fixture,
        };

        for _ in 0..rounds {
            if is_selected("cut") {
                bench.measure_unplug(&mut table).await?;
            }
            if is_selected("stop") {
                bench.measure_stop(&mut table).await?;
            }
            if is_selected("upgrade") {
                bench.measure_upgrade(&mut table).await?;
            }
            if is_selected("kill") {
                bench.measure_kill(&mut table).await?;
            }
            if is_selected("exclude") {
                bench.measure_exclude(&mut table).await?;
            }
        }

        if is_selected("release") {
            bench
                .compare_with_release(RELEASE_SCENARIOS, VIP, rounds, &mut table)
                .await?;
        }
        if is_selected("counting") {
            bench.compare_counting(rounds, &mut table).await?;
        }
        if is_selected("many") {
            measure_many_vips(&lab, &bench.fixture, rounds.min(5), &mut table).await?;
        }
        for interval in ["0.1", "1"] {
            if is_selected(&format!("keepalived-{interval}")) {
                bench.measure_keepalived(interval, rounds, &mut table).await?;
            }
        }
        if is_selected("release-local") {
            let last_vip = create_local_services(&lab).await?;
            bench
                .compare_with_release(LOCAL_RELEASE_SCENARIOS, last_vip, rounds, &mut table)
                .await?;
        }

        Ok(table)
    })?;

    print!("{}", table.render()?);
    for scenarios @ [baseline, current] in [RELEASE_SCENARIOS, COUNTING_SCENARIOS, LOCAL_RELEASE_SCENARIOS] {
        let Some(ratio) = table.median_ratio(scenarios) else {
            continue;
        };
        println!("{current}, median relative to \"{baseline}\": {ratio:.2}");
        ensure!(
            ratio <= MAX_RELEASE_RATIO,
            "a failover takes longer than in \"{baseline}\""
        );
    }
    Ok(())
}

struct FailoverBench<'a> {
    lab: &'a Lab,
    fixture: FailoverFixture<'a>,
    /// The agents of w11, w12 and m.
    agents: [Process; 3],
}

impl FailoverBench<'_> {
    /// Unplugs w11, and waits until w12 has the address.
    async fn unplug_owner(&self) -> Result<()> {
        self.lab.unplug("w11").await?;
        // Each look starts a program, which would compete with the takeover for the processors.
        tokio::time::sleep(WARM_UP_TIME).await;
        let has_taken_over = async || self.fixture.check_has_vip("w12", true).await;
        wait_until("w12 takes over", SETTLE_TIMEOUT, has_taken_over).await
    }

    async fn measure_unplug(&self, table: &mut ResultTable) -> Result<()> {
        let probes = RoundProbes::start(self.lab, VIP, false).await?;
        self.unplug_owner().await?;
        table.add(UNPLUG_SCENARIO, probes.stop().await?);

        let probes = RoundProbes::start(self.lab, VIP, true).await?;
        self.lab.plug_in("w11").await?;
        self.fixture.wait_for_owner("w11").await?;
        table.add("node back", probes.stop().await?);
        Ok(())
    }

    /// Measures at least `rounds` cuts with each version. The agents under test run afterwards.
    async fn compare_with_release(
        &mut self,
        scenarios: [&str; 2],
        vip: Ipv4Addr,
        rounds: usize,
        table: &mut ResultTable,
    ) -> Result<()> {
        let released =
            ProductVersion::released(None)?.context("this clone lacks the release: git fetch --unshallow")?;
        let versions = [released, ProductVersion::current()?];

        for _ in 0..rounds.div_ceil(CUTS_PER_TURN.try_into()?) {
            for (scenario, version) in scenarios.into_iter().zip(&versions) {
                self.replace_agents(version, &[]).await?;
                tokio::time::sleep(AGENT_SETTLE_TIME).await;
                self.measure_spread_cuts(scenario, vip, table).await?;
            }
        }
        Ok(())
    }

    async fn compare_counting(&mut self, rounds: usize, table: &mut ResultTable) -> Result<()> {
        for _ in 0..rounds.div_ceil(CUTS_PER_TURN.try_into()?) {
            for (scenario, setting) in COUNTING_SCENARIOS.into_iter().zip(["false", "true"]) {
                self.replace_agents(&ProductVersion::current()?, &[("PURELB_COUNT_TRAFFIC", setting)])
                    .await?;
                tokio::time::sleep(AGENT_SETTLE_TIME).await;
                self.measure_spread_cuts(scenario, VIP, table).await?;
            }
        }
        Ok(())
    }

    /// A cut just before a heartbeat is detected 50 ms sooner than one just after it. So the cuts of a turn are spread
    /// evenly over that interval: at random moments, the medians of equal programs would differ by a tenth.
    async fn measure_spread_cuts(&self, scenario: &str, vip: Ipv4Addr, table: &mut ResultTable) -> Result<()> {
        let origin = tokio::time::Instant::now();
        for cut in 0..CUTS_PER_TURN {
            let probes = RoundProbes::start(self.lab, vip, false).await?;
            let intervals = origin.elapsed().as_millis() / HEARTBEAT_INTERVAL.as_millis() + 1;
            let phase = HEARTBEAT_INTERVAL * cut / CUTS_PER_TURN;
            tokio::time::sleep_until(origin + HEARTBEAT_INTERVAL * intervals.try_into()? + phase).await;

            self.unplug_owner().await?;
            table.add(scenario, probes.stop().await?);
            self.lab.plug_in("w11").await?;
            self.fixture.wait_for_owner("w11").await?;
        }
        Ok(())
    }

    /// Replaces one agent after the other, and waits until w11 has the address again.
    async fn replace_agents(&mut self, version: &ProductVersion, environment: &[(&str, &str)]) -> Result<()> {
        for (agent, node) in self.agents.iter_mut().zip(["w11", "w12", "m"]) {
            agent.stop().await?;
            *agent = self
                .lab
                .start_agent_version_with_env(version, node, environment)
                .await?;
        }
        self.fixture.wait_for_owner("w11").await
    }

    async fn measure_stop(&mut self, table: &mut ResultTable) -> Result<()> {
        let probes = RoundProbes::start(self.lab, VIP, true).await?;
        self.agents[0].stop().await?;
        self.fixture.wait_for_owner("w12").await?;
        table.add("agent stopped", probes.stop().await?);

        let probes = RoundProbes::start(self.lab, VIP, true).await?;
        self.agents[0] = self.lab.start_agent("w11").await?;
        self.fixture.wait_for_owner("w11").await?;
        table.add("agent started", probes.stop().await?);
        Ok(())
    }

    async fn measure_upgrade(&mut self, table: &mut ResultTable) -> Result<()> {
        let probes = RoundProbes::start(self.lab, VIP, true).await?;
        self.replace_agents(&ProductVersion::current()?, &[]).await?;
        table.add("all agents upgraded, two moves", probes.stop().await?);
        Ok(())
    }

    async fn measure_kill(&mut self, table: &mut ResultTable) -> Result<()> {
        let probes = RoundProbes::start(self.lab, VIP, true).await?;
        self.agents[0].kill().await?;
        tokio::time::sleep(COOL_DOWN_TIME).await;
        self.agents[0] = self.lab.start_agent("w11").await?;

        wait_until("the agent is ready again", SETTLE_TIMEOUT, async || {
            let log = self.agents[0].log();
            let start = log.rfind(" starts version=").context("not started")?;
            ensure!(log[start..].contains("sending metadata to the members"), "not yet");
            Ok(())
        })
        .await?;

        self.fixture.wait_for_owner("w11").await?;
        table.add("agent killed, restarted", probes.stop().await?);
        Ok(())
    }

    async fn measure_exclude(&self, table: &mut ResultTable) -> Result<()> {
        let probes = RoundProbes::start(self.lab, VIP, true).await?;
        self.lab
            .kubectl(["label", "node", OWNER_NODE, &format!("{EXCLUDE_LABEL}=")])
            .await?;
        self.fixture.wait_for_owner("w12").await?;
        table.add("node excluded", probes.stop().await?);

        let probes = RoundProbes::start(self.lab, VIP, true).await?;
        self.lab
            .kubectl(["label", "node", OWNER_NODE, &format!("{EXCLUDE_LABEL}-")])
            .await?;
        self.fixture.wait_for_owner("w11").await?;
        table.add("node no longer excluded", probes.stop().await?);
        Ok(())
    }

    async fn wait_for_keepalived_owner(&self, owner: &str) -> Result<()> {
        let description = format!("{owner} alone holds {KEEPALIVED_VIP}");
        wait_until(&description, SETTLE_TIMEOUT, async || {
            for node in self.lab.nodes() {
                self.fixture
                    .check_has_address(&node.ns, KEEPALIVED_VIP, node.ns == owner)
                    .await?;
            }
            Ok(())
        })
        .await
    }

    async fn measure_keepalived(&self, interval: &str, rounds: usize, table: &mut ResultTable) -> Result<()> {
        let mut processes = Vec::new();
        for (node, priority) in [("w11", 200), ("w12", 150), ("m", 100)] {
            let file = format!("/run/lab/keepalived-{node}-{interval}.conf");
            // VRRP version 2 knows whole seconds only.
            let text = format!(
                "vrrp_instance V {{ version 3\n interface eth0\n state BACKUP\n virtual_router_id 51\n priority \
                 {priority}
                advert_int {interval}\n virtual_ipaddress {{ {KEEPALIVED_VIP}/16\n }} }}\n"
            );
            std::fs::write(self.lab.host_path(&file), text)?;

            let pid = format!("/run/lab/keepalived-{node}.pid");
            let vrrp = format!("/run/lab/keepalived-{node}-vrrp.pid");
            let argv = [
                "keepalived",
                "--dont-fork",
                "--log-console",
                "--vrrp",
                "--use-file",
                &file,
                "--pid",
                &pid,
                "--vrrp_pid",
                &vrrp,
            ];
            processes.push(
                self.lab
                    .start_process(node, &format!("keepalived-{node}-{interval}"), argv, &[])?,
            );
        }

        self.wait_for_keepalived_owner("w11").await?;

        for _ in 0..rounds {
            let probes = RoundProbes::start(self.lab, KEEPALIVED_VIP, false).await?;
            self.lab.unplug("w11").await?;
            let taken_over = async || self.fixture.check_has_address("w12", KEEPALIVED_VIP, true).await;
            wait_until("w12 takes over", SETTLE_TIMEOUT, taken_over).await?;
            table.add(&format!("keepalived {interval} s: cable cut"), probes.stop().await?);

            let probes = RoundProbes::start(self.lab, KEEPALIVED_VIP, true).await?;
            self.lab.plug_in("w11").await?;
            self.wait_for_keepalived_owner("w11").await?;
            table.add(&format!("keepalived {interval} s: node back"), probes.stop().await?);
        }

        for process in processes {
            process.stop().await?;
        }
        // Meanwhile, this product reacted to the same cut cable.
        self.fixture.wait_for_owner("w11").await
    }
}

/// Unplugs a node that announces [`MANY_VIP_COUNT`] addresses, and measures until the last one is back.
async fn measure_many_vips(
    lab: &Lab,
    fixture: &FailoverFixture<'_>,
    rounds: usize,
    table: &mut ResultTable,
) -> Result<()> {
    let addresses = vips_owned_by_w11(lab, MANY_VIP_COUNT);
    let services = collect_manifests(addresses.iter().enumerate().map(|(index, address)| {
        ServiceManifest::web(&format!("many-{index}"))
            .label("scenario", "many")
            .group("many")
            .addresses(&address.to_string())
            .without_node_ports()
            .ports(json!([{"name": "udp", "protocol": "UDP", "port": 80, "targetPort": 80}]))
    }));
    lab.apply(&join_manifests(&[&large_group(), &services])).await?;

    wait_for_many_vips(lab, "w11", &addresses).await?;

    for _ in 0..rounds {
        let probes: Vec<TrafficProbe> = addresses
            .iter()
            .map(|address| {
                TrafficProbe::start(
                    lab,
                    "client",
                    ProbeMode::Flow,
                    IpAddr::V4(*address),
                    80,
                    MANY_PROBE_INTERVAL,
                )
            })
            .collect::<Result<_>>()?;
        wait_until("all addresses answer", SETTLE_TIMEOUT, async || {
            let silent = probes.iter().filter(|probe| probe.report().answered == 0).count();
            ensure!(silent == 0, "{silent} do not");
            Ok(())
        })
        .await?;

        let started = Instant::now();
        lab.unplug("w11").await?;
        tokio::time::sleep(3 * COOL_DOWN_TIME).await;
        let reports = try_join_all(probes.into_iter().map(TrafficProbe::stop)).await?;

        let worst = reports
            .into_iter()
            .max_by_key(|report| report.longest_outage)
            .context("no addresses")?;
        eprintln!("looked on for {:?}", started.elapsed());
        table.add(
            &format!("the same, the last of {MANY_VIP_COUNT} addresses"),
            RoundResult {
                datagrams: worst,
                connections: None,
            },
        );

        lab.plug_in("w11").await?;
        wait_for_many_vips(lab, "w11", &addresses).await?;
    }
    fixture.wait_for_owner("w11").await
}

/// Gives w11 [`MANY_VIP_COUNT`] `Local` VIPs whose Pods are on all nodes, and returns the last one. Only that one has a UDP
/// port for the probe, because a UDP port changes how a VIP is placed.
async fn create_local_services(lab: &Lab) -> Result<Ipv4Addr> {
    lab.kubectl(["delete", "services", "--selector=scenario=many", "--wait=false"])
        .await?;
    let pods = collect_manifests(lab.nodes().iter().map(|node| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node.ns, "labels": {"app": "local"}},
            "spec": {"nodeName": node.name, "containers": [{"name": "web", "image": "web"}]}})
    }));
    lab.apply(&pods).await?;
    lab.wait_for_ready_pods("default", "app=local", lab.nodes().len())
        .await?;

    let addresses = vips_owned_by_w11(lab, MANY_VIP_COUNT);
    let last = *addresses.last().context("no addresses")?;
    let services = collect_manifests(addresses.iter().enumerate().map(|(index, address)| {
        ServiceManifest::new(&format!("local-{index}"))
            .app("local")
            .group("many")
            .addresses(&address.to_string())
            .policy_local()
            .without_node_ports()
            .ports(json!([{"protocol": if *address == last { "UDP" } else { "TCP" }, "port": 80}]))
    }));
    lab.apply(&join_manifests(&[&large_group(), &services])).await?;
    wait_for_many_vips(lab, "w11", &addresses).await?;
    Ok(last)
}

/// Waits until `owner` has all of the addresses, and no other node has any.
async fn wait_for_many_vips(lab: &Lab, owner: &str, addresses: &[Ipv4Addr]) -> Result<()> {
    let description = format!("{owner} holds {MANY_VIP_COUNT} addresses");
    wait_until(&description, SETTLE_TIMEOUT, async || {
        for node in e2e::NODES {
            let output = lab.exec(node, ["ip", "-4", "address", "show"]).await?;
            let present = addresses.iter().filter(|ip| output.contains(&format!("inet {ip}/")));
            let (count, expected) = (present.count(), if node == owner { MANY_VIP_COUNT } else { 0 });
            ensure!(count == expected, "{node} holds {count}");
        }
        Ok(())
    })
    .await
}

/// The group of the scenarios `many` and `full`. Every node wins about the same number of its addresses.
fn large_group() -> GroupManifest {
    GroupManifest::local("many", LARGE_POOL, LARGE_POOL)
        .aggregation("/32")
        .v1()
}

/// Addresses of [`large_group`] that w11 wins.
fn vips_owned_by_w11(lab: &Lab, count: usize) -> Vec<Ipv4Addr> {
    let names: Vec<&str> = lab.nodes().iter().map(|node| node.name.as_str()).collect();
    (0..0x2000_u16)
        .map(|index| {
            let [high, low] = index.to_be_bytes();
            Ipv4Addr::new(10, 31, 192 + high, low)
        })
        .filter(|address| election::elect_owner(names.iter().copied(), IpAddr::V4(*address)) == Some(OWNER_NODE))
        .take(count)
        .collect()
}

/// Measures how long a starting agent takes to get its [`STARTUP_VIP_COUNT`] addresses back from another node. The lab
/// has no kube-proxy and no endpoints.
fn measure_agent_start(rounds: usize) -> Result<()> {
    let options = LabOptions {
        name: Some("bench-failover-full".into()),
        nodes: 2,
        proxy: ProxyMode::None,
        dedicated_api_server: true,
        ..LabOptions::default()
    };

    let mut durations = Lab::run(options, async |lab| {
        lab.install().await?;
        let mut agent = lab.start_product().await?.agents.remove("w11").context("no agent")?;
        lab.apply(&large_group()).await?;

        let api: Api<Service> = Api::default_namespaced(lab.client());
        let addresses = vips_owned_by_w11(&lab, STARTUP_VIP_COUNT).into_iter().enumerate();
        stream::iter(addresses)
            .map(|(index, address)| create_pinned_service(&api, index, address))
            .buffer_unordered(16)
            .try_collect::<Vec<()>>()
            .await?;

        wait_for_startup_vips(&lab, "w11").await?;

        let mut durations = Vec::new();
        for _ in 0..rounds {
            // Without kube-proxy, a stopping agent leaves its addresses on the node. A reboot would remove them.
            agent.stop().await?;
            lab.exec("w11", ["ip", "address", "flush", "to", LARGE_POOL]).await?;
            wait_for_startup_vips(&lab, "m").await?;
            // The move leads to annotations and events.
            tokio::time::sleep(10 * COOL_DOWN_TIME).await;

            let started = Instant::now();
            agent = lab.start_agent("w11").await?;
            let description = format!("w11 has {STARTUP_VIP_COUNT} addresses");
            let finished = wait_until(&description, SETTLE_TIMEOUT, async || {
                let count = count_eth0_addresses(&lab, "w11").await?;
                ensure!(count == STARTUP_VIP_COUNT + 1, "{count}");
                Ok(Instant::now())
            })
            .await?;

            eprintln!(
                "agent started: {STARTUP_VIP_COUNT} addresses after {:?}",
                finished - started
            );
            durations.push(finished - started);
            wait_for_startup_vips(&lab, "w11").await?;
        }
        Ok(durations)
    })?;

    durations.sort_unstable();
    if let (Some(min), Some(median), Some(max)) =
        (durations.first(), durations.get(durations.len() / 2), durations.last())
    {
        println!(
            "from an agent's start until the last of {STARTUP_VIP_COUNT} addresses is there, {} times: \
             {} / {} / {} ms (min, median, max)",
            durations.len(),
            min.as_millis(),
            median.as_millis(),
            max.as_millis()
        );
    }
    Ok(())
}

async fn create_pinned_service(api: &Api<Service>, index: usize, address: Ipv4Addr) -> Result<()> {
    let annotations = json!({"purelb.io/service-group": "many", "purelb.io/addresses": address});
    let service = json!({
        "metadata": {"name": format!("full-{index}"), "annotations": annotations},
        "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]},
    });
    api.create(&PostParams::default(), &serde_json::from_value(service)?)
        .await?;
    Ok(())
}

/// Waits until `owner` has [`STARTUP_VIP_COUNT`] VIPs, and the other node has none.
async fn wait_for_startup_vips(lab: &Lab, owner: &str) -> Result<()> {
    let description = format!("{owner} alone holds {STARTUP_VIP_COUNT} addresses");
    wait_until(&description, 2 * SETTLE_TIMEOUT, async || {
        for node in ["m", "w11"] {
            // One address is the node's own.
            let count = count_eth0_addresses(lab, node).await? - 1;
            let expected = if node == owner { STARTUP_VIP_COUNT } else { 0 };
            ensure!(count == expected, "{node} holds {count}");
        }
        Ok(())
    })
    .await
}

async fn count_eth0_addresses(lab: &Lab, node: &str) -> Result<usize> {
    let argv = ["ip", "-4", "-o", "address", "show", "dev", "eth0"];
    Ok(lab.exec(node, argv).await?.lines().count())
}

struct RoundProbes {
    datagrams: TrafficProbe,
    connections: Option<[TrafficProbe; 2]>,
}

impl RoundProbes {
    async fn start(lab: &Lab, vip: Ipv4Addr, has_connections: bool) -> Result<Self> {
        // Wait until the client's neighbor entry is fresh and all nodes are idle.
        tokio::time::sleep(COOL_DOWN_TIME).await;
        let start = |protocol, interval| TrafficProbe::start(lab, "client", protocol, IpAddr::V4(vip), 80, interval);
        let probes = Self {
            datagrams: start(ProbeMode::Flow, DATAGRAM_INTERVAL)?,
            connections: if has_connections {
                let [new, open] = [ProbeMode::Http, ProbeMode::Sessions];
                Some([start(new, CONNECTION_INTERVAL)?, start(open, CONNECTION_INTERVAL)?])
            } else {
                None
            },
        };
        tokio::time::sleep(WARM_UP_TIME).await;
        Ok(probes)
    }

    async fn stop(self) -> Result<RoundResult> {
        tokio::time::sleep(COOL_DOWN_TIME).await;
        let connections = match self.connections {
            Some([new, open]) => Some([new.stop().await?, open.stop().await?]),
            None => None,
        };
        Ok(RoundResult {
            datagrams: self.datagrams.stop().await?,
            connections,
        })
    }
}
