//! Measures how long clients of the API server see no change when the node that holds its address fails.
//!
//! `lbnodeagent api-address` and keepalived run at the same time, each with its own address on the same node. The table
//! compares the clients that both have: kube-proxy, a kubelet and kubectl on the LAN. The goals apply to all clients.
//! The program fails if a figure is more than twice its goal.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use e2e::control_plane_vip_fixture::{Clients, Contender, ControlPlaneVipFixture, Failure, Outcome};
use e2e::{Lab, LabOptions, Process};

const FAILURES: [Failure; 7] = [
    Failure::CableCut,
    Failure::ServerKilled,
    Failure::ServerHangs,
    Failure::ServerShutsDown,
    Failure::ProgramStopped,
    Failure::EtcdPause(Duration::from_secs(20)),
    Failure::Partition(Duration::from_secs(15)),
];
const CONTENDERS: [Contender; 2] = [Contender::Bellwether, Contender::Keepalived];
/// How long keepalived may try to get its address without an API server. It needs 4 s with one.
const BOOTSTRAP_TIME: Duration = Duration::from_secs(6);
/// How long the processor time is measured.
const REST_TIME: Duration = Duration::from_secs(30);

#[derive(Parser)]
struct Arguments {
    /// Cause no failure, and check that the address stays for this time
    #[arg(long, value_name = "MINUTES")]
    soak: Option<u64>,
    /// Threads that load the machine during the soak [default: one for each processor]
    #[arg(long, requires = "soak")]
    busy_threads: Option<usize>,
}

/// A measured figure and its upper limit.
struct Goal {
    description: String,
    value: f64,
    limit: f64,
}

impl Goal {
    fn new(description: String, value: f64, limit: f64) -> Self {
        Self {
            description,
            value,
            limit,
        }
    }

    fn is_clearly_missed(&self) -> bool {
        self.value > 2.0 * self.limit
    }

    fn print(&self) {
        let verdict = if self.is_clearly_missed() {
            "MISSED"
        } else if self.value > self.limit {
            "missed narrowly"
        } else {
            "met"
        };
        println!(
            "{:56} {:6.2} {:6.1}  {verdict}",
            self.description, self.value, self.limit
        );
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let options = LabOptions {
        name: Some("bench-api".into()),
        ..ControlPlaneVipFixture::lab_options()
    };

    if let Some(minutes) = arguments.soak {
        let processors = std::thread::available_parallelism()?.get();
        let busy_threads = arguments.busy_threads.unwrap_or(processors);
        Lab::run(options, async |lab| soak(&lab, minutes, busy_threads).await)
    } else {
        Lab::run(options, async |lab| bench(&lab).await)
    }
}

async fn bench(lab: &Lab) -> Result<()> {
    let mut fixture = ControlPlaneVipFixture::new(lab, &CONTENDERS).await?;
    measure_bootstrap(&mut fixture).await?;
    fixture.start_control_plane().await?;

    println!("\nSeconds without a change for the slowest client, and in brackets until the address moved");
    println!("{:24} {:>16} {:>16} {:>6}", "", "Bellwether", "keepalived", "ratio");
    let mut goals = Vec::new();
    for failure in FAILURES {
        let outcomes = fixture.measure(failure).await.context(failure)?;
        let [bellwether, keepalived] = outcomes.as_slice() else {
            bail!("each contender has one outcome");
        };
        print_comparison(failure, bellwether, keepalived);
        goals.push(failure_goal(failure, bellwether));
    }
    goals.extend(measure_rest(lab, &fixture).await?);

    println!("\n{:56} {:>6} {:>6}", "Goals, with all clients", "value", "limit");
    goals.iter().for_each(Goal::print);
    ensure!(!goals.iter().any(Goal::is_clearly_missed), "a goal is missed");
    Ok(())
}

async fn measure_bootstrap(fixture: &mut ControlPlaneVipFixture<'_>) -> Result<()> {
    let started = Instant::now();
    fixture.start_programs()?;
    fixture.restart_keepalived("m").await?;
    fixture.wait_for_holder().await?;
    let held_after = started.elapsed();

    tokio::time::sleep(BOOTSTRAP_TIME.saturating_sub(held_after)).await;
    println!(
        "Without API servers, Bellwether holds its address after {held_after:.1?}; keepalived has {} holders.",
        fixture.holders(Contender::Keepalived)?.len()
    );
    Ok(())
}

/// Prints a row of the table, and the figures of each client on standard error.
fn print_comparison(failure: Failure, bellwether: &Outcome, keepalived: &Outcome) {
    let is_common = |client: &str| keepalived.blind_times.iter().any(|(other, _)| other == client);
    let [(our_time, our_cell), (their_time, their_cell)] = [bellwether, keepalived].map(|outcome| {
        let common = outcome.blind_times.iter().filter(|(client, _)| is_common(client));
        let time = common.map(|(_, time)| time.as_secs_f64()).fold(0.0, f64::max);
        let moved = outcome.moved_after.map(|time| format!("{:.1}", time.as_secs_f64()));
        (time, format!("{time:.1} ({})", moved.as_deref().unwrap_or("no move")))
    });
    println!(
        "{failure:24} {our_cell:>16} {their_cell:>16} {:6.1}",
        their_time / our_time
    );

    for (contender, outcome) in CONTENDERS.iter().zip([bellwether, keepalived]) {
        let times: Vec<_> = outcome
            .blind_times
            .iter()
            .map(|(client, time)| format!("{client} {:.1}", time.as_secs_f64()))
            .collect();
        eprintln!("    {contender:?}: {}", times.join("; "));
    }
}

fn failure_goal(failure: Failure, outcome: &Outcome) -> Goal {
    let blind_time = outcome.longest_blind_time().as_secs_f64();
    let (figure, value, limit) = match failure {
        Failure::EtcdPause(_) => ("moves", f64::from(outcome.moved_after.is_some()), 0.0),
        Failure::Partition(_) => ("two holders after it, s", outcome.duplicate_time.as_secs_f64(), 1.0),
        Failure::ServerHangs => ("blind time, s", blind_time, 5.0),
        _ => ("blind time, s", blind_time, 1.5),
    };
    Goal::new(format!("{failure}: {figure}"), value, limit)
}

/// Measures memory and processor time of the holder and of a standby, while clients are connected.
async fn measure_rest(lab: &Lab, fixture: &ControlPlaneVipFixture<'_>) -> Result<Vec<Goal>> {
    let holder = fixture.wait_for_holder().await?;
    let standby = lab
        .nodes()
        .iter()
        .find(|node| node.ns != holder)
        .context("no standby")?;
    let _clients = Clients::start(lab, &[Contender::Bellwether], &holder).await?;

    let processes = [
        ("holder", fixture.program(&holder)),
        ("standby", fixture.program(&standby.ns)),
    ];
    let cpu_times = processes.map(|(_, process)| process.cpu_time());
    tokio::time::sleep(REST_TIME).await;
    fixture.check_holder(Contender::Bellwether, &holder)?;

    let mut goals = Vec::new();
    for ((role, process), cpu_time) in processes.into_iter().zip(cpu_times) {
        let share = 100.0
            * process
                .cpu_time()?
                .saturating_sub(cpu_time?)
                .div_duration_f64(REST_TIME);
        goals.push(Goal::new(
            format!("{role}: peak RSS, MiB"),
            process.peak_memory_mib()?,
            15.0,
        ));
        // The rest are clean pages of the program. How many of them the kernel maps depends on its page cache.
        goals.push(Goal::new(
            format!("{role}: anonymous RSS, MiB"),
            anonymous_mib(process)?,
            15.0,
        ));
        goals.push(Goal::new(format!("{role} at rest: % of a core"), share, 1.0));
    }
    Ok(goals)
}

fn anonymous_mib(process: &Process) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib: f64 = line.context("no RssAnon")?.trim().trim_end_matches(" kB").parse()?;
    Ok(kib / 1024.0)
}

/// Fails if the address moves in a healthy cluster.
async fn soak(lab: &Lab, minutes: u64, busy_threads: usize) -> Result<()> {
    let mut fixture = ControlPlaneVipFixture::new(lab, &[Contender::Bellwether]).await?;
    fixture.start_programs()?;
    fixture.start_control_plane().await?;
    let holder = fixture.wait_for_holder().await?;
    let _clients = Clients::start(lab, &[Contender::Bellwether], &holder).await?;
    let initial_takeovers = fixture.count_takeovers().await?;

    // The threads end with the program.
    for _ in 0..busy_threads {
        std::thread::spawn(|| {
            loop {
                std::hint::spin_loop();
            }
        });
    }

    for minute in 1..=minutes {
        tokio::time::sleep(Duration::from_mins(1)).await;
        let takeovers = fixture.count_takeovers().await? - initial_takeovers;
        let load = std::fs::read_to_string("/proc/loadavg")?;
        let load = load.split(' ').next().unwrap_or_default();
        println!("{minute:3} min: {takeovers} takeovers, load average {load}");

        ensure!(takeovers == 0, "the address moved");
        fixture.check_holder(Contender::Bellwether, &holder)?;
    }
    Ok(())
}
