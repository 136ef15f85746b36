//! Runs the agents at the chart's CPU weight, next to Pods that keep every processor of the machine busy.
//!
//! At first nothing fails, so nothing may move: it fails if an agent takes an address over or forwarding is off. Then it
//! cuts the owner's cable a few times, and fails if the failovers are slow. It needs optimised agents.
//!
//!     soak [minutes] [millicores]     30 minutes, and the agent's CPU request in install.yaml

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{CpuGroup, FailoverFixture, Lab, LabOptions, NODES, ProbeMode, ROOT};
use tokio::time::sleep;

const MINUTE: Duration = Duration::from_mins(1);
const FALSE_FAILOVER_METRICS: [&str; 4] = [
    "purelb_lbnodeagent_takeovers_total{cause=\"silent\"}",
    "purelb_lbnodeagent_takeovers_total{cause=\"departed\"}",
    "purelb_lbnodeagent_takeovers_total{cause=\"elected\"}",
    "purelb_standby_false_alarms_total",
];
const CUTS: usize = 5;
const MAX_MEDIAN_OUTAGE: Duration = Duration::from_millis(300);
/// Long enough that the next cut doesn't count as a flapping link.
const TIME_BETWEEN_CUTS: Duration = Duration::from_secs(15);

fn main() -> Result<()> {
    let argument = |index| std::env::args().nth(index).map(|text| text.parse::<u32>()).transpose();
    let minutes = argument(1).context("minutes")?.unwrap_or(30);
    let millicores = argument(2).context("millicores")?;
    let options = LabOptions {
        name: Some("soak".into()),
        dedicated_api_server: true,
        ..LabOptions::default()
    };
    let busy_pods = CpuGroup::new("busy")?;
    let agents = NODES.into_iter().map(CpuGroup::new).collect::<Result<Vec<_>>>()?;

    Lab::run(options, async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let millicores = match millicores {
            Some(millicores) => millicores,
            None => read_agent_request(&lab).await?,
        };
        println!("the agents request {millicores}m");
        for (node, group) in NODES.into_iter().zip(&agents) {
            group.set_request(millicores.into())?;
            group.attach(fixture.agent(node)?)?;
        }

        start_busy_pods(&lab, &busy_pods)?;
        watch_healthy_cluster(&fixture, MINUTE * minutes).await?;
        measure_failovers(&lab, &fixture).await
    })
}

/// The agent's CPU request in millicores, or 0 without one.
async fn read_agent_request(lab: &Lab) -> Result<u32> {
    let output = "jsonpath={.spec.template.spec.containers[0].resources.requests.cpu}";
    let get = ["get", "daemonset", "lbnodeagent", "-n", NAMESPACE, "-o", output];
    let request = lab.kubectl(get).await?;
    match request.trim() {
        "" => Ok(0),
        request => Ok(request.strip_suffix('m').context("not in millicores")?.parse()?),
    }
}

/// Starts two busy processes for each processor, with the weight of Pods that request all processors.
fn start_busy_pods(lab: &Lab, group: &CpuGroup) -> Result<()> {
    let processors = std::thread::available_parallelism()?.get();
    group.set_request(1_000 * u64::try_from(processors)?)?;
    for number in 0..2 * processors {
        let busy_loop = ["sh", "-c", "while :; do :; done"];
        group.attach(&lab.start_process(ROOT, &format!("busy-{number}"), busy_loop, &[])?)?;
    }
    Ok(())
}

async fn watch_healthy_cluster(fixture: &FailoverFixture<'_>, duration: Duration) -> Result<()> {
    let probe = fixture.start_probe(ProbeMode::Flow, Duration::from_millis(10))?;
    let started = Instant::now();
    let mut total = 0.0;
    while started.elapsed() < duration {
        sleep(MINUTE.min(duration.saturating_sub(started.elapsed()))).await;

        let mut counts = Vec::new();
        for node in NODES {
            for name in FALSE_FAILOVER_METRICS {
                counts.push(fixture.metric(node, name).await?);
            }
        }
        total = counts.iter().sum();
        println!(
            "{:4.0} s: taken over, and false alarms, by node: {counts:?}",
            started.elapsed().as_secs_f64()
        );

        fixture.check_sole_owner("w11").await?;
        let forwarding = fixture.metric("w11", "purelb_lbnodeagent_forwarding").await?;
        ensure!(forwarding > 0.5, "forwarding is off");
    }

    println!("{}", probe.stop().await?);
    ensure!(total < 0.5, "{total} take-overs and false alarms");
    Ok(())
}

async fn measure_failovers(lab: &Lab, fixture: &FailoverFixture<'_>) -> Result<()> {
    let mut outages = Vec::new();
    for _ in 0..CUTS {
        sleep(TIME_BETWEEN_CUTS).await;
        let probe = fixture.start_probe(ProbeMode::Udp, Duration::from_millis(5))?;
        sleep(Duration::from_secs(1)).await;
        lab.unplug("w11").await?;
        sleep(Duration::from_secs(7)).await;
        outages.push(probe.stop().await?.longest_outage);

        lab.plug_in("w11").await?;
        fixture.wait_for_owner("w11").await?;
    }

    outages.sort_unstable();
    println!("outages after a cable cut: {outages:.0?}");
    let median = outages.get(CUTS / 2).context("no cut")?;
    ensure!(*median <= MAX_MEDIAN_OUTAGE, "a failover takes {median:.0?}");
    Ok(())
}
