//! At the default log level, an idle and healthy cluster logs no warning and repeats no line.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::failover_fixture::web_pods_on_master;
use e2e::{Lab, LabOptions, Process, ServiceManifest, join_manifests};
use tokio::time::sleep;

use crate::fixtures::{LONG_TIMEOUT, apply_with_retries, segment_group};

/// Long enough for DSR's first probes.
const SETTLE_TIME: Duration = Duration::from_secs(20);
/// Two idle timeouts of a watch, and one periodic full sync.
const IDLE_TIME: Duration = Duration::from_secs(310);

/// A log's lines without their times.
fn messages(program: &Process) -> Vec<String> {
    let log = program.log();
    let lines = log.lines().filter_map(|line| line.split_once(' '));
    lines.map(|(_, message)| message.trim().to_owned()).collect()
}

/// Returns the messages that shouldn't be in a log. The cluster was idle after the first `busy_lines` lines.
fn find_noise(messages: &[String], busy_lines: usize) -> Vec<String> {
    let mut seen = BTreeSet::new();
    // A busy test machine can stall an agent, and its peers are right to log that.
    let is_stall = |message: &str| message.contains("the agent does not answer") || message.contains("answers again");
    let idle = messages.iter().skip(busy_lines).filter(|message| !is_stall(message));
    let noise = idle.filter(|message| !message.starts_with("INFO") || !seen.insert(*message));

    let metadata = messages.iter().filter(|message| message.contains("sending metadata"));
    let pairs = metadata.clone().zip(metadata.skip(1));
    let repeated = pairs.filter(|(first, second)| first == second).map(|(first, _)| first);
    noise.chain(repeated).cloned().collect()
}

#[test]
fn idle_cluster_logs_no_warning_and_repeats_no_line() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        let group = segment_group().name("default");
        let objects = join_manifests(&[&group, &web_pods_on_master(1), &ServiceManifest::web("web")]);
        apply_with_retries(&lab, &objects, LONG_TIMEOUT).await?;
        lab.wait_for_ready_pods("default", "app=web", 1).await?;
        lab.run_plugin(["status", "--wait=60s"]).await?.into_stdout()?;
        sleep(SETTLE_TIME).await;

        let programs = product.agents.values().chain([&product.allocator]);
        let programs: Vec<_> = programs.map(|program| (program, messages(program).len())).collect();
        sleep(IDLE_TIME).await;

        let mut noise = BTreeSet::new();
        for (program, busy_lines) in programs {
            program.ensure_running()?;
            ensure!(busy_lines > 0, "{} has no log", program.name());
            noise.extend(find_noise(&messages(program), busy_lines));
        }
        ensure!(noise.is_empty(), "{noise:#?}");
        Ok(())
    })
}
