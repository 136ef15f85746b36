//! Watches for false take-overs: a healthy cluster, with every processor of the machine busy.
//!
//! Nothing fails, so nothing may move. Prints what the agents count, and fails if one took an address over or
//! forwarding is off.
//!
//!     soak [minutes]     30 of them

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{FailoverFixture, Lab, LabOptions, ProbeMode};

const MINUTE: Duration = Duration::from_mins(1);
const FALSE_FAILOVER_METRICS: [&str; 4] = [
    "purelb_lbnodeagent_takeovers_total{cause=\"silent\"}",
    "purelb_lbnodeagent_takeovers_total{cause=\"departed\"}",
    "purelb_lbnodeagent_takeovers_total{cause=\"elected\"}",
    "purelb_standby_false_alarms_total",
];

fn main() -> Result<()> {
    let minutes: u32 = std::env::args()
        .nth(1)
        .map_or(Ok(30), |text| text.parse())
        .context("minutes")?;
    let options = LabOptions {
        name: Some("soak".into()),
        dedicated_api_server: true,
        ..LabOptions::default()
    };

    Lab::run(options, async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let is_over = Arc::new(AtomicBool::new(false));
        let processors = std::thread::available_parallelism()?.get();
        for _ in 0..processors {
            let is_over = Arc::clone(&is_over);
            std::thread::spawn(move || while !is_over.load(Ordering::Relaxed) {});
        }

        let probe = fixture.start_probe(ProbeMode::Flow, Duration::from_millis(10))?;
        let started = Instant::now();
        let mut total = 0.0;
        while started.elapsed() < MINUTE * minutes {
            tokio::time::sleep(MINUTE.min((MINUTE * minutes).saturating_sub(started.elapsed()))).await;

            let mut counts = Vec::new();
            for node in lab.nodes() {
                for name in FALSE_FAILOVER_METRICS {
                    counts.push(fixture.metric(&node.ns, name).await?);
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

        is_over.store(true, Ordering::Relaxed);
        println!("{}", probe.stop().await?);
        ensure!(total < 0.5, "{total} take-overs and false alarms");
        Ok(())
    })
}
