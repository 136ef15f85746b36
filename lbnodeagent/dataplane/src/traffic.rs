//! Counts traffic per Service port, on the node that serves the traffic.
//!
//! A dedicated thread manages the nftables counters. The agent sends it [`TrafficInput`]s and gets nothing back, so
//! counting can neither delay nor influence the agent's decisions. The results go only to `/metrics` and `/state`,
//! through [`TrafficMetrics`].

mod counter;
mod history;
mod metrics;
mod nft;
mod outcomes;
mod ports;

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};
use std::{io, thread};

use crds::ServiceKey;
use tokio::sync::oneshot;
use tokio::time::timeout;

pub use self::counter::TrafficCounter;
pub use self::metrics::TrafficMetrics;
pub use self::ports::{Port, ServicePorts};

/// Service changes are batched for this long, which limits the rate of nftables writes and extra counter reads.
const INPUT_INTERVAL: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub enum TrafficInput {
    /// A Service has changed. The ports are `None` if the Service was deleted or its traffic can't be counted.
    Service(ServiceKey, Option<ServicePorts>),
    Visibility(Visibility),
}

/// Whether traffic can be counted on this node. Counting needs Service packets to pass through netfilter's hooks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Visibility {
    #[default]
    Starting,
    Disabled,
    /// No LBNodeAgent selects this node.
    Deselected,
    NoKubeProxy,
    /// kube-proxy is running, but so is an eBPF proxy, which may intercept packets before netfilter sees them.
    Uncertain,
    Visible,
}

impl Visibility {
    const fn needs_table(self) -> bool {
        matches!(self, Self::Uncertain | Self::Visible)
    }

    const fn obstacle(self) -> Option<&'static str> {
        Some(match self {
            Self::Starting => "counting has just started",
            Self::Disabled => "counting is turned off (lbnodeagent.countTraffic)",
            Self::Deselected => "no LBNodeAgent applies",
            Self::NoKubeProxy => "kube-proxy wasn't found, and other proxies can bypass the counters",
            Self::Uncertain => "nothing was counted yet, and an eBPF proxy may bypass the counters",
            Self::Visible => return None,
        })
    }
}

/// The thread that runs a [`TrafficCounter`].
#[derive(Debug)]
pub struct TrafficThread {
    inputs: Sender<Vec<TrafficInput>>,
    stop: Sender<()>,
    stopped: oneshot::Receiver<()>,
}

impl TrafficThread {
    pub fn start(node: &str, is_enabled: bool, metrics: &TrafficMetrics) -> Self {
        let (inputs, input_rx) = mpsc::channel();
        let (stop, stop_rx) = mpsc::channel();
        let (stopped_tx, stopped) = oneshot::channel();
        if !is_enabled {
            let _ = inputs.send(vec![TrafficInput::Visibility(Visibility::Disabled)]);
        }

        let counter = TrafficCounter::new(node, metrics.clone());
        let spawned = thread::Builder::new().name("traffic".into()).spawn(move || {
            if let Err(error) = count_until_stopped(counter, &input_rx, &stop_rx) {
                tracing::debug!(%error, "cannot remove the traffic counters");
            }
            let _ = stopped_tx.send(());
        });
        if let Err(error) = spawned {
            metrics.lock().unavailable = Some(format!("cannot start a thread: {error}"));
        }
        Self { inputs, stop, stopped }
    }

    pub fn send(&self, inputs: Vec<TrafficInput>) {
        let _ = self.inputs.send(inputs);
    }

    /// Stops the thread, which then deletes its nftables tables. They must not be left behind, because no agent
    /// may follow to clean them up.
    pub async fn stop(&mut self) {
        let _ = self.stop.send(());
        let _ = timeout(STOP_TIMEOUT, &mut self.stopped).await;
    }
}

fn count_until_stopped(
    mut counter: TrafficCounter,
    inputs: &Receiver<Vec<TrafficInput>>,
    stop: &Receiver<()>,
) -> io::Result<()> {
    while stop.recv_timeout(INPUT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        counter.step(Instant::now(), inputs.try_iter().flatten());
    }
    nft::delete_tables()
}
