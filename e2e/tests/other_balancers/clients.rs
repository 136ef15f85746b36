//! Clients behind the router that open new connections to some VIPs, and keep using open ones.

use std::fmt;
use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{Lab, ProbeMode, TrafficProbe};
use tokio::task::JoinHandle;

use crate::fixtures::{SHORT_TIMEOUT, open_sessions};

const SESSIONS_PER_VIP: usize = 30;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Much longer than the usual outage, because the machine may be busy.
const MAX_OUTAGE: Duration = Duration::from_secs(10);

pub(super) struct Clients {
    probes: Vec<TrafficProbe>,
    stop: mpsc::Sender<()>,
    /// Returns the number of open connections that still work.
    survivors: JoinHandle<usize>,
}

/// The disruption that the clients have seen.
pub(super) struct Disruption {
    opened: usize,
    pub(super) broken: usize,
    /// The longest time for which a VIP responded to no new connection.
    outage: Duration,
}

impl Clients {
    pub(super) fn start(lab: &Lab, vips: &[&str]) -> Result<Self> {
        let mut probes = Vec::new();
        let mut sessions = Vec::new();
        for vip in vips {
            let ip = vip.parse()?;
            let open = || open_sessions(lab, "outside", SocketAddr::new(ip, 80), SESSIONS_PER_VIP, SHORT_TIMEOUT);
            sessions.extend(tokio::task::block_in_place(open)?);
            probes.push(TrafficProbe::start(
                lab,
                "outside",
                ProbeMode::Http,
                ip,
                80,
                REQUEST_INTERVAL,
            )?);
        }

        let (stop, stopped) = mpsc::channel();
        let survivors = tokio::task::spawn_blocking(move || {
            loop {
                let is_last = stopped.recv_timeout(REQUEST_INTERVAL * 5) != Err(RecvTimeoutError::Timeout);
                sessions.retain_mut(|session| session.round_trip().is_ok());
                if is_last {
                    return sessions.len();
                }
            }
        });
        Ok(Self {
            probes,
            stop,
            survivors,
        })
    }

    pub(super) async fn stop(self) -> Result<Disruption> {
        let opened = self.probes.len() * SESSIONS_PER_VIP;
        let mut outage = Duration::ZERO;
        for probe in self.probes {
            outage = outage.max(probe.stop().await?.longest_outage);
        }

        drop(self.stop);
        Ok(Disruption {
            opened,
            broken: opened - self.survivors.await?,
            outage,
        })
    }
}

impl Disruption {
    pub(super) fn check_outage(&self) -> Result<()> {
        ensure!(self.outage <= MAX_OUTAGE, "{self}");
        Ok(())
    }
}

impl fmt::Display for Disruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { opened, broken, outage } = self;
        let milliseconds = outage.as_millis();
        write!(
            f,
            "{broken} of {opened} open connections broke, and the longest outage was {milliseconds} ms"
        )
    }
}
