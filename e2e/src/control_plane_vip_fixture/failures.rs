//! Failures of the node that holds the address, and their effect on the address and the clients.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;

use super::clients::{Clients, POLL_INTERVAL};
use super::{Contender, ControlPlaneVipFixture, START_TIMEOUT};
use crate::sandbox::ROOT;
use crate::wait::{assert_stays, wait_until};

/// How long clients may need to recover. client-go detects a dead connection after 45 s at the latest.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(50);
/// A client has recovered if it sees a change this long after the last move. The former holder may send earlier ones.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// How long the address is watched after a repair. A node yields to a better one after 3 s.
const MOVE_BACK_TIME: Duration = Duration::from_secs(4);
/// On an overloaded machine an API server may fail its check, which moves the address before the failure.
const PREPARE_ATTEMPTS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    CableCut,
    ServerKilled,
    ServerHangs,
    ServerShutsDown,
    ProgramStopped,
    /// etcd pauses for this time.
    EtcdPause(Duration),
    /// The holder and the other nodes cannot reach each other for this time. All reach etcd and the clients.
    Partition(Duration),
}

impl Failure {
    /// The time after which the failure ends. The others last until the clients have recovered.
    fn duration(self) -> Option<Duration> {
        match self {
            Self::EtcdPause(duration) | Self::Partition(duration) => Some(duration),
            _ => None,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CableCut => f.pad("cable cut"),
            Self::ServerKilled => f.pad("API server killed"),
            Self::ServerHangs => f.pad("API server hangs"),
            Self::ServerShutsDown => f.pad("API server shuts down"),
            Self::ProgramStopped => f.pad("program stopped"),
            Self::EtcdPause(duration) => f.pad(&format!("etcd pauses for {duration:?}")),
            Self::Partition(duration) => f.pad(&format!("partition for {duration:?}")),
        }
    }
}

/// The effect of a failure on one contender.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    pub former_holder: String,
    /// The nodes that have the address at the end, except one whose cable is cut.
    pub holders: Vec<String>,
    /// Time from the failure until another node had the address.
    pub moved_after: Option<Duration>,
    /// Time from the end of a partition until several nodes had the address for the last time.
    pub duplicate_time: Duration,
    /// For each client, the longest time in which it saw no change.
    pub blind_times: Vec<(String, Duration)>,
}

impl Outcome {
    pub fn longest_blind_time(&self) -> Duration {
        self.blind_times.iter().map(|(_, time)| *time).max().unwrap_or_default()
    }
}

impl ControlPlaneVipFixture<'_> {
    /// Causes a failure on the holder, measures its effect on each contender, and repairs it. Fails if the repair moves
    /// Bellwether's address.
    pub async fn measure(&mut self, failure: Failure) -> Result<Vec<Outcome>> {
        let (holder, mut clients) = self.prepare().await?;
        let holder = holder.as_str();
        if failure == Failure::CableCut {
            clients.watchers.retain(|watcher| watcher.spec.ns != holder);
        }

        let outcomes = self.observe(failure, holder, clients).await?;
        if failure.duration().is_none() {
            self.repair(failure, holder).await?;
        }
        self.wait_for_servers().await?;

        if let [new_holder] = outcomes[0].holders.as_slice() {
            let is_held = async || self.check_holder(Contender::Bellwether, new_holder);
            assert_stays("the address stays after the repair", MOVE_BACK_TIME, is_held).await?;
        }
        Ok(outcomes)
    }

    /// Brings all addresses to one node, and returns it with new clients: client-go's backoff grows with every error.
    async fn prepare(&mut self) -> Result<(String, Clients)> {
        for _ in 0..PREPARE_ATTEMPTS {
            let holder = self.wait_for_holder().await?;
            if self.contenders.contains(&Contender::Keepalived) {
                self.restart_keepalived(&holder).await?;
                let is_placed = async || self.check_holder(Contender::Keepalived, &holder);
                wait_until("keepalived is on the same node", START_TIMEOUT, is_placed).await?;
            }

            let clients = Clients::start(self.lab, self.contenders, &holder).await?;
            match self
                .contenders
                .iter()
                .try_for_each(|&contender| self.check_holder(contender, &holder))
            {
                Ok(()) => return Ok((holder, clients)),
                Err(error) => eprintln!("an address moved without a failure: {error}"),
            }
        }
        bail!("the addresses do not stay on one node")
    }

    /// Causes the failure, and follows addresses and clients until all have recovered or the time is over.
    async fn observe(&mut self, failure: Failure, holder: &str, mut clients: Clients) -> Result<Vec<Outcome>> {
        let started = Instant::now();
        self.cause(failure, holder).await?;

        let initial = Outcome {
            former_holder: holder.to_owned(),
            ..Outcome::default()
        };
        let mut outcomes = vec![initial; self.contenders.len()];
        let mut remaining_duration = failure.duration();
        // When the failure began or ended, and when an address was last not where it belongs.
        let (mut phase_started, mut last_unsettled) = (started, started);
        while phase_started.elapsed() < RECOVERY_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
            if remaining_duration
                .take_if(|duration| started.elapsed() >= *duration)
                .is_some()
            {
                self.repair(failure, holder).await?;
                phase_started = Instant::now();
            }

            for (&contender, outcome) in self.contenders.iter().zip(&mut outcomes) {
                let mut holders = self.holders(contender)?;
                holders.retain(|node| failure != Failure::CableCut || node != holder);
                if holders.iter().any(|node| node != holder) {
                    outcome.moved_after.get_or_insert(started.elapsed());
                }
                if holders.len() > 1 && phase_started > started {
                    outcome.duplicate_time = phase_started.elapsed();
                }

                let must_move = failure.duration().is_none() && holders == [holder];
                if remaining_duration.is_some() || must_move || holders.len() != 1 || holders != outcome.holders {
                    last_unsettled = Instant::now();
                }
                outcome.holders = holders;
            }

            clients.poll()?;
            let settled = last_unsettled + SETTLE_TIME;
            if clients.watchers.iter().all(|watcher| watcher.last_change > settled) {
                break;
            }
        }

        for (&contender, outcome) in self.contenders.iter().zip(&mut outcomes) {
            outcome.blind_times = clients
                .watchers
                .iter()
                .filter(|watcher| watcher.contender == contender)
                .map(|watcher| (watcher.spec.label.clone(), watcher.blind_time()))
                .collect();
        }
        Ok(outcomes)
    }

    async fn cause(&self, failure: Failure, holder: &str) -> Result<()> {
        match failure {
            Failure::CableCut => self.lab.unplug(holder).await?,
            Failure::ServerKilled => self.servers[holder].signal(Signal::SIGKILL),
            Failure::ServerHangs => self.servers[holder].signal(Signal::SIGSTOP),
            Failure::ServerShutsDown => self.servers[holder].signal(Signal::SIGTERM),
            Failure::ProgramStopped => {
                for &contender in self.contenders {
                    self.programs[&(contender, holder.to_owned())].signal(Signal::SIGTERM);
                }
            }
            Failure::EtcdPause(_) => self.etcd.as_ref().context("no etcd")?.signal(Signal::SIGSTOP),
            Failure::Partition(_) => {
                let nodes: Vec<_> = self.lab.nodes().iter().map(|node| node.ns.as_str()).collect();
                let nodes = nodes.join(", ");
                let rules = format!(
                    "add table bridge partition
                    add chain bridge partition forward {{ type filter hook forward priority 0; }}
                    add rule bridge partition forward iifname {holder} oifname {{ {nodes} }} drop
                    add rule bridge partition forward oifname {holder} iifname {{ {nodes} }} drop"
                );
                self.lab.exec(ROOT, ["nft", &rules]).await?;
            }
        }
        Ok(())
    }

    async fn repair(&mut self, failure: Failure, holder: &str) -> Result<()> {
        match failure {
            Failure::CableCut => self.lab.plug_in(holder).await?,
            Failure::ServerKilled | Failure::ServerShutsDown => {
                self.servers[holder].kill().await?;
                self.start_server(holder)?;
            }
            Failure::ServerHangs => self.servers[holder].signal(Signal::SIGCONT),
            Failure::ProgramStopped => {
                self.program(holder).stop().await?;
                self.start_program(holder)?;
            }
            Failure::EtcdPause(_) => self.etcd.as_ref().context("no etcd")?.signal(Signal::SIGCONT),
            Failure::Partition(_) => drop(self.lab.exec(ROOT, ["nft", "delete table bridge partition"]).await?),
        }
        Ok(())
    }
}
