//! `lbnodeagent bgp`: the program beside the routing daemon.
//!
//! The program only reads from the API server and the kernel. Problems are written to a file that the node agent reads and reports.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use crds::mirror::Mirror;
use crds::{LBNodeAgent, ServiceGroup};
use daemon::Selection;
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::Api;
use kube::runtime::watcher::Event;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::loader::{ApiObjects, Loader};
use super::network::NodeRoutes;
use crate::report::routing::{Daemon, problem_file};
use crate::vips::kernel::{Kernel, Snapshot};

/// Writes the configuration of BIRD or FRR from spec.bgp of the LBNodeAgents, and has the daemon load it.
#[derive(Parser)]
#[command(name = "lbnodeagent bgp", version)]
struct BgpFlags {
    #[command(flatten)]
    common: daemon::Common,
    /// Name of this node, as the API server knows it.
    #[arg(long, env = "PURELB_NODE_NAME")]
    node_name: String,
    /// The routing daemon, `bird=SOCKET` or `frr=SOCKET`. FRR's is that of bgpd.
    #[arg(long, env = "PURELB_ROUTING_DAEMON")]
    routing_daemon: Daemon,
    /// Directory of the configuration. BIRD reads bird.conf in it.
    #[arg(long, env = "PURELB_BGP_DIRECTORY", default_value = "/run/bgp")]
    directory: PathBuf,
    /// Directory of the passwords: a directory for each Secret, with a file for each key.
    #[arg(long, env = "PURELB_BGP_PASSWORDS", default_value = "/etc/bgp/passwords")]
    passwords: PathBuf,
}

/// Time between two looks at the node's routes, the passwords and the daemon.
const INTERVAL: Duration = Duration::from_secs(2);
/// Shortest pause between two listings of the node's addresses.
const MIN_LISTING_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a listing is so many times as long as the listing took.
const LISTING_PAUSE_FACTOR: u32 = 10;

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "events are few")]
enum WatchedObject {
    Agent(Event<LBNodeAgent>),
    Group(Event<ServiceGroup>),
    Node(Event<NodeObject>),
}

/// Runs until a signal.
///
/// # Errors
/// If the flags are invalid or there is no API server.
pub async fn run(arguments: impl Iterator<Item = std::ffi::OsString>) -> anyhow::Result<()> {
    let flags = BgpFlags::parse_from(arguments);
    flags.common.start_log()?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node = flags.node_name,
        daemon = %flags.routing_daemon.kind,
        "BGP configuration starts"
    );
    let (client, _) = flags.common.bare_client_and_server().await?;
    let (sender, mut inputs) = mpsc::unbounded_channel();
    daemon::watch(
        Api::namespaced(client.clone(), &flags.common.namespace),
        Selection::default(),
        &sender,
        WatchedObject::Agent,
    );
    daemon::watch(
        Api::namespaced(client.clone(), &flags.common.namespace),
        Selection::default(),
        &sender,
        WatchedObject::Group,
    );
    let own = Selection {
        // Needed as long as the process runs.
        fields: Some(format!("metadata.name={}", flags.node_name).leak()),
        labels: None,
    };
    daemon::watch(Api::all(client), own, &sender, WatchedObject::Node);
    let (mut agents, mut nodes) = (Mirror::<LBNodeAgent>::default(), Mirror::<NodeObject>::default());
    let mut groups = Mirror::<ServiceGroup>::default();
    let mut addresses = KernelView::connect().await?;
    let problem_file = problem_file(&flags.routing_daemon.socket);
    let mut reported = None;
    let mut loader = Loader::new(flags.routing_daemon, flags.directory, flags.passwords);

    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stop = std::pin::pin!(daemon::asked_to_stop());
    loop {
        tokio::select! {
            Some(input) = inputs.recv() => {
                let mut input = Some(input);
                while let Some(next) = input {
                    match next {
                        WatchedObject::Agent(event) => drop(agents.apply(event)),
                        WatchedObject::Group(event) => drop(groups.apply(event)),
                        WatchedObject::Node(event) => drop(nodes.apply(event)),
                    }
                    input = inputs.try_recv().ok();
                }
            }
            () = addresses.changed() => addresses.list().await,
            _ = ticks.tick() => loader.check_bfd().await,
            signal = &mut stop => {
                tracing::info!(signal = signal?, "stopping");
                report(&problem_file, "");
                return Ok(());
            }
        }

        let node = nodes.objects().values().next();
        let objects = node
            .filter(|_| agents.is_ready() && groups.is_ready())
            .map(|node| ApiObjects {
                agents: agents.objects().values().map(AsRef::as_ref).collect(),
                groups: groups.objects().values().map(AsRef::as_ref).collect(),
                node,
            });
        let Some(objects) = objects else {
            loader.follow_addresses(&addresses.snapshot).await;
            continue;
        };
        let problems = loader
            .reconcile(&objects, NodeRoutes::read(), &addresses.snapshot)
            .await;
        let problems = problems.join("; ");
        if reported.as_ref() != Some(&problems) {
            report(&problem_file, &problems);
            reported = Some(problems);
        }
    }
}

/// The node's links and addresses, listed again when they change.
struct KernelView {
    kernel: Kernel,
    snapshot: Snapshot,
    next_listing: Instant,
    has_failed: bool,
}

impl KernelView {
    async fn connect() -> anyhow::Result<Self> {
        let kernel = Kernel::connect()?;
        Ok(Self {
            snapshot: kernel.snapshot().await?,
            kernel,
            next_listing: Instant::now(),
            has_failed: false,
        })
    }

    /// Resolves when a listing is due. Cancel-safe.
    async fn changed(&self) {
        sleep_until(self.next_listing).await;
        if !self.has_failed {
            self.kernel.changed().await;
        }
    }

    async fn list(&mut self) {
        let started = Instant::now();
        let listed = self.kernel.snapshot().await;
        self.has_failed = listed.is_err();
        let pause = match listed {
            Ok(snapshot) => {
                self.snapshot = snapshot;
                (started.elapsed() * LISTING_PAUSE_FACTOR).clamp(MIN_LISTING_PAUSE, INTERVAL)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the node's addresses, will try again");
                INTERVAL
            }
        };
        self.next_listing = Instant::now() + pause;
    }
}

/// Writes the problems for the node agent.
fn report(file: &Path, problems: &str) {
    let written = if problems.is_empty() {
        match std::fs::remove_file(file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    } else {
        tracing::warn!("{problems}");
        std::fs::write(file, problems)
    };
    if let Err(error) = written {
        tracing::warn!(file = %file.display(), %error, "the node agent cannot report this");
    }
}
