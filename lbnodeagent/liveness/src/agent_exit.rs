//! Finds out whether the agent of a departed node has exited, so that peers needn't wait for it to return.
//!
//! An *exit probe* connects to the gossip port. A paused or starved agent still listens there, so only a refusal counts.
//! A firewall can refuse connections too. The node's yield table therefore drops the probe while the agent's lease is
//! valid, and always drops a second connection, the *control*. If only the probe is refused, then that table exists,
//! its lease has expired, and the refusal came from behind it.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use decisions::Uptime;
use socket2::SockRef;
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::gossip::GOSSIP_PORT;
use crate::job_timer::JobTimer;

/// The source ports by which the yield table recognises the two connections.
pub const PROBE_PORT: u16 = 7931;
pub const CONTROL_PORT: u16 = 7932;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(150);
const PROBE_PAUSE: Duration = Duration::from_millis(150);

/// A probe for one agent process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExitProbe {
    pub node: String,
    pub generation: u64,
    pub address: IpAddr,
    /// Whether the node should have the yield table. Without the table, a refusal alone counts.
    pub has_table: bool,
}

impl ExitProbe {
    /// Returns whether the agent has exited.
    pub async fn run(&self) -> bool {
        let target = SocketAddr::new(self.address, GOSSIP_PORT);
        let is_refused = async || {
            let result = timeout(CONNECT_TIMEOUT, connect(PROBE_PORT, target)).await;
            matches!(result, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
        };
        let is_control_dropped = async || timeout(CONNECT_TIMEOUT, connect(CONTROL_PORT, target)).await.is_err();

        // The second refusal shows that the control wasn't lost in an outage that began after the first.
        is_refused().await && (!self.has_table || (is_control_dropped().await && is_refused().await))
    }
}

async fn connect(source_port: u16, target: SocketAddr) -> io::Result<()> {
    let (socket, any): (_, IpAddr) = match target {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::UNSPECIFIED.into()),
    };
    socket.set_reuseaddr(true)?;
    // A reset frees the port at once for the next probe.
    SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    socket.bind((any, source_port).into())?;
    socket.connect(target).await.map(drop)
}

/// Schedules the exit probes.
#[derive(Debug, Default)]
pub struct ExitProber(BTreeMap<ExitProbe, JobTimer>);

impl ExitProber {
    pub fn set_probes(&mut self, probes: impl Iterator<Item = ExitProbe>) {
        let mut before = std::mem::take(&mut self.0);
        for probe in probes {
            let timer = before.remove(&probe).unwrap_or_default();
            self.0.insert(probe, timer);
        }
    }

    pub fn start_due_probes(&mut self, now: Uptime) -> Vec<ExitProbe> {
        let probes = self.0.iter_mut();
        let due = probes.filter_map(|(probe, timer)| timer.try_start(now, Some(now)).then(|| probe.clone()));
        due.collect()
    }

    pub fn finish(&mut self, now: Uptime, probe: &ExitProbe) {
        if let Some(timer) = self.0.get_mut(probe) {
            timer.finish(now + PROBE_PAUSE);
        }
    }

    pub fn next_deadline(&self) -> Option<Uptime> {
        self.0.values().filter_map(JobTimer::next_deadline).min()
    }
}
