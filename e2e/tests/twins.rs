//! A generated, differential test: in no pair of ordinary setups is a Service worse off than with plain layer 2.
//!
//! Each cluster combines host [`setups`], runs many [`services`], and goes through all [`events`]. Every Service has a
//! twin with the same Pods, which kube-proxy serves alone. The [`observer`] compares the two, [`check`] compares the
//! plugin's findings with the result, and [`exceptions`] lists the known differences. e2e/README.md has the commands.
#![allow(clippy::indexing_slicing, clippy::expect_used, reason = "a test may panic")]

mod alarm;
mod check;
mod cluster;
mod events;
mod exceptions;
mod observer;
mod pairs;
mod report;
mod routers;
mod services;
mod setups;
mod traffic;
mod verdicts;

use std::collections::BTreeSet;
use std::env;
use std::sync::Mutex;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use e2e::Lab;

use alarm::{Alarm, Fault};
use cluster::Cluster;
use events::{EVENTS, Event, Step};
use exceptions::EXCEPTIONS;
use observer::Observer;
use report::Report;
use services::TestService;
use setups::{CLUSTER_COUNT, Setups};

/// Runs the setups, Services and events that the environment names. A failure prints such a command.
#[test]
#[ignore = "needs TWIN_SETUPS"]
fn chosen() -> Result<()> {
    let setups = Setups::parse(&env::var("TWIN_SETUPS").context("TWIN_SETUPS")?)?;
    let services = match env::var("TWIN_SERVICES") {
        Ok(names) => names.split(',').map(TestService::parse).collect(),
        Err(_) => TestService::cover_pairs(&setups, seed()?.unwrap_or_default()),
    }?;

    run(&setups, &services, &events()?, &mut Report::default())
}

fn events() -> Result<Vec<Event>> {
    let Ok(names) = env::var("TWIN_EVENTS") else {
        return Ok(EVENTS.to_vec());
    };
    let find = |name| {
        EVENTS
            .into_iter()
            .find(|event| event.0 == name)
            .with_context(|| format!("no event {name:?}"))
    };
    names.split(',').map(find).collect()
}

/// Without a seed, the clusters are always the same.
fn seed() -> Result<Option<u64>> {
    let text = env::var("TWIN_SEED").ok().filter(|text| !text.is_empty());
    text.map(|text| text.parse().context("TWIN_SEED")).transpose()
}

fn run_numbered(number: u8) -> Result<()> {
    let seed = seed()?;
    let table_seed = seed.unwrap_or_default();
    let setups = &Setups::cover_pairs(table_seed)?[usize::from(number) - 1];
    let services = TestService::cover_pairs(setups, table_seed.wrapping_mul(100).wrapping_add(number.into()))?;

    let (events, mut report) = (events()?, Report::default());
    run(setups, &services, &events, &mut report)?;

    // Only the whole fixed table has to reach every exception.
    let is_whole = seed.is_none() && events.len() == EVENTS.len();
    let unused = find_unused_exceptions(report.used_exceptions);
    ensure!(
        unused.is_empty() || !is_whole,
        "no cluster needed these exceptions: {unused:#?}"
    );
    Ok(())
}

/// Records a cluster's exceptions. Once all clusters have passed in this process, returns those that none of them used.
fn find_unused_exceptions(used: BTreeSet<usize>) -> Vec<&'static str> {
    static USED_BY_CLUSTER: Mutex<Vec<BTreeSet<usize>>> = Mutex::new(Vec::new());
    let mut clusters = USED_BY_CLUSTER.lock().expect("nothing panics with the lock");
    clusters.push(used);
    if clusters.len() < CLUSTER_COUNT {
        return Vec::new();
    }

    let unused = (0..EXCEPTIONS.len()).filter(|row| !clusters.iter().any(|used| used.contains(row)));
    unused.map(|row| EXCEPTIONS[row].reason).collect()
}

/// Goes on after an alarm, so that one run shows all of them. Only a step that can't be carried out ends it.
fn run(setups: &Setups, services: &[TestService], events: &[Event], report: &mut Report) -> Result<()> {
    println!("setups: {setups}");
    Lab::run(setups.lab_options(), async |lab| {
        let result = async {
            let mut cluster = Cluster::prepare(&lab, setups.clone(), services.to_vec()).await?;
            run_events(&mut cluster, events, report).await
        };
        let error = result.await.err().map(|error| format!("\n{error:#}"));
        ensure!(
            report.is_clean() && error.is_none(),
            "with {setups}:{report}{}",
            error.unwrap_or_default()
        );
        Ok(())
    })
}

async fn run_events(cluster: &mut Cluster<'_>, events: &[Event], report: &mut Report) -> Result<()> {
    let observer = Observer::start(cluster)?;
    observer
        .wait_for_working_twins(cluster)
        .await
        .context("the setup is broken")?;
    cluster.install().await?;
    cluster.wait_for_vips().await?;
    observer
        .wait_for_working_twins(cluster)
        .await
        .context("the agents disturb other Services")?;

    for event in events {
        if cluster.lab.nodes().len() == 1 && event.1.iter().any(|step| step.needs_second_node()) {
            continue;
        }

        // The EndpointSlice controller backs off for seconds if its cache is behind. A Service can therefore be
        // updated long after its twin, but rarely twice in a row.
        let suspects = run_event(cluster, &observer, *event, report, &BTreeSet::new()).await?;
        if !suspects.is_empty() {
            run_event(cluster, &observer, *event, report, &suspects).await?;
        }
    }
    Ok(())
}

/// An outage counts only in the `suspects`, or in a step that can't be repeated. Returns the other steps that had one.
async fn run_event(
    cluster: &mut Cluster<'_>,
    observer: &Observer,
    (event, steps): Event,
    report: &mut Report,
    suspects: &BTreeSet<Step>,
) -> Result<BTreeSet<Step>> {
    let mut new_suspects = BTreeSet::new();
    cluster.forget_neighbors().await?;
    for (index, step) in steps.iter().enumerate() {
        let started = Instant::now();
        let mut seen = observer
            .watch(cluster, *step)
            .await
            .with_context(|| format!("in {step:?}"))?;
        let is_new = |alarm: &Alarm, fault| alarm.fault == fault && !report.knows(alarm);
        if seen.alarms.iter().any(|alarm| is_new(alarm, Fault::WorseUdpSession)) {
            cluster.save_udp_flows(&format!("{step:?}")).await?;
        }
        if step.is_repeatable() && !suspects.contains(step) {
            let is_outage = |alarm: &mut Alarm| is_new(alarm, Fault::Outage) || is_new(alarm, Fault::UdpOutage);
            for alarm in seen.alarms.extract_if(.., is_outage) {
                report::print_unconfirmed(&alarm, event);
                new_suspects.insert(*step);
            }
        }
        report.add(&seen.alarms, event, &cluster.services);

        let is_healthy = index + 1 == steps.len();
        let alarms = check::compare(cluster, (*step, is_healthy), &seen.unserved, report).await?;
        let alarms = observer.confirm_silence(alarms).await;
        report.add(&alarms, event, &cluster.services);
        println!("{step:?}: {:.0?}", started.elapsed());
    }
    Ok(new_suspects)
}

#[test]
fn cluster_01() -> Result<()> {
    run_numbered(1)
}

#[test]
fn cluster_02() -> Result<()> {
    run_numbered(2)
}

#[test]
fn cluster_03() -> Result<()> {
    run_numbered(3)
}

#[test]
fn cluster_04() -> Result<()> {
    run_numbered(4)
}

#[test]
fn cluster_05() -> Result<()> {
    run_numbered(5)
}

#[test]
fn cluster_06() -> Result<()> {
    run_numbered(6)
}

#[test]
fn cluster_07() -> Result<()> {
    run_numbered(7)
}

#[test]
fn cluster_08() -> Result<()> {
    run_numbered(8)
}

#[test]
fn cluster_09() -> Result<()> {
    run_numbered(9)
}

#[test]
fn cluster_10() -> Result<()> {
    run_numbered(10)
}

#[test]
fn cluster_11() -> Result<()> {
    run_numbered(11)
}

#[test]
fn cluster_12() -> Result<()> {
    run_numbered(12)
}
