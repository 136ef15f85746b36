//! The `lbnodeagent bgp` subcommand, which runs as a sidecar of the routing daemon and configures it.
//!
//! The sidecar only needs read access to the API server and the kernel. It writes its problems to a file, which the
//! node agent reads and reports.

use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use crds::store::Store;
use crds::{LBNodeAgent, ServiceGroup};
use daemon::WatchSelector;
use decisions::placement::api_cache::node::{CachedNode, SlimNode};
use futures::FutureExt;
use futures::future::FusedFuture;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::runtime::watcher::Event;
use kube::{Api, Client};
use linux::kernel::{KernelClient, KernelSnapshot, LinkSelection};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};

use super::ConfigProblems;
use super::kernel_routes::GatewaysAndSubnets;
use super::loader::{BgpObjects, ConfigLoader};
use super::recorded_routes::RecordedRoutes;
use super::state_file::write_private_file;
use crate::expected_restart::{has_outdated_pods, is_namespace_terminating};
use crate::problem_file;
use crate::status::{DaemonSocket, REPORT_DELAY};

/// Generates the BIRD or FRR configuration from the LBNodeAgent's spec.bgp and reloads the daemon.
#[derive(Parser)]
#[command(name = "lbnodeagent bgp", version)]
struct SidecarFlags {
    #[command(flatten)]
    common: daemon::CommonFlags,
    /// Kubernetes name of this node.
    #[arg(long, env = "PURELB_NODE_NAME")]
    node_name: String,
    /// The routing daemon, `bird=SOCKET` or `frr=SOCKET`. For FRR, use the bgpd socket.
    #[arg(long, env = "PURELB_ROUTING_DAEMON")]
    routing_daemon: DaemonSocket,
    /// Configuration directory. BIRD reads bird.conf from it. Only tests change it.
    #[arg(long, hide = true, default_value = "/run/bgp")]
    directory: PathBuf,
    /// This Pod's DaemonSet. During a rolling update, the daemon leaves its routes in place for the next Pod.
    #[arg(long, env = "PURELB_DAEMON_SET")]
    daemon_set: Option<String>,
}

/// Where the chart mounts the BGP passwords, with one subdirectory per Secret and one file per key.
const PASSWORDS_DIR: &str = "/etc/bgp/passwords";
/// How often the passwords and the daemon are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum pause between two dumps of the node's addresses.
const MIN_REFRESH_PAUSE: Duration = Duration::from_millis(100);
/// The pause after dumping the node's addresses is this multiple of the time that the dump took. That limits CPU usage
/// on a node with many addresses.
const REFRESH_PAUSE_FACTOR: u32 = 10;
/// How long to wait for the kubelet to report a node shutdown, after the kubelet has told this Pod to stop.
const SHUTDOWN_REPORT_WAIT: Duration = Duration::from_millis(500);

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "events are few")]
enum SidecarWatchEvent {
    Agent(Event<LBNodeAgent>),
    Group(Event<ServiceGroup>),
    Node(Event<Node>),
}

/// Runs until a stop signal arrives.
///
/// # Errors
/// Fails if the flags are invalid, or no API server is configured.
pub async fn run(arguments: impl Iterator<Item = std::ffi::OsString>) -> anyhow::Result<()> {
    let flags = SidecarFlags::parse_from(arguments);
    flags.common.log.init_logging()?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node = flags.node_name,
        daemon = %flags.routing_daemon.kind,
        "BGP configuration starts"
    );

    // When the Pod stops, the daemon's start script waits for this file.
    let stop_file = flags.directory.join("stop");
    let _ = std::fs::remove_file(&stop_file);

    let (client, _) = flags.common.connect_without_retries().await?;
    let mut inputs = spawn_watches(client.clone(), &flags);
    let mut agents = Store::<LBNodeAgent>::default();
    let mut nodes = Store::<Node>::default();
    let mut groups = Store::<ServiceGroup>::default();
    // No route may be advertised before the records are known. They are listed again whenever the groups are, because
    // a group may have come and gone while its watch was interrupted.
    let list_records = || RecordedRoutes::list(client.clone()).boxed().fuse();
    let mut record_listing = list_records();
    let mut records = None;
    let mut kernel = KernelWatcher::connect().await?;

    let socket = flags.routing_daemon.socket.clone();
    let mut reported = None;
    let mut loader = ConfigLoader::new(flags.routing_daemon, flags.directory, PASSWORDS_DIR.into());
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stop = std::pin::pin!(daemon::shutdown_signal());
    let started = Instant::now();

    loop {
        loader.record_subnets(&kernel.snapshot);

        // Poll quickly until the daemon is configured, because routers without graceful restart have no routes to this
        // node until then.
        if !loader.is_loaded() && started.elapsed() < REPORT_DELAY {
            ticks.reset_after(MIN_REFRESH_PAUSE);
        }

        tokio::select! {
            Some(input) = inputs.recv() => {
                let mut is_only_status = true;
                for next in iter::once(input).chain(iter::from_fn(|| inputs.try_recv().ok())) {
                    is_only_status &= is_group_status_update(&groups, &next);
                    match next {
                        SidecarWatchEvent::Agent(event) => {
                            // A new neighbor may be behind a Pod link, whose routes aren't watched.
                            kernel.routes = None;
                            agents.apply_event(event);
                        }
                        SidecarWatchEvent::Group(event) => {
                            if matches!(event, Event::InitDone) && groups.is_synced() {
                                record_listing = list_records();
                            }
                            groups.apply_event(event);
                        }
                        SidecarWatchEvent::Node(event) => drop(nodes.apply_event(event)),
                    }
                }
                if is_only_status {
                    continue;
                }
            }
            listed = &mut record_listing => records = Some(listed),
            () = kernel.changed() => kernel.refresh_snapshot().await,
            _ = ticks.tick() => {
                loader.restart_stalled_sessions().await;
                loader.detect_active_neighbors().await;
            }
            signal = &mut stop => {
                loader.remember_active_neighbors();
                let daemon_set = flags.daemon_set.as_deref();
                let is_upgrade = is_being_updated(client.clone(), &flags.common.namespace, daemon_set, &flags.node_name).await;
                tracing::info!(signal = signal?, is_upgrade, "stopping");
                report_problems(&socket, &ConfigProblems::default());
                write_private_file(&stop_file, if is_upgrade { b"upgrade" } else { b"withdraw" })?;
                return Ok(());
            }
        }

        let is_synced = agents.is_synced() && groups.is_synced() && record_listing.is_terminated();
        let Some(node) = nodes.objects().values().next().filter(|_| is_synced) else {
            loader.load_last_valid(&kernel.snapshot).await;
            continue;
        };

        let objects = BgpObjects {
            agents: agents.objects().values().map(AsRef::as_ref).collect(),
            groups: groups.objects().values().map(AsRef::as_ref).collect(),
            node,
        };
        if let Some(records) = records.take() {
            loader.add_records(&records, &objects.groups);
        }
        let routes = kernel.routes.get_or_insert_with(GatewaysAndSubnets::read).clone();
        let problems = loader.reconcile(&objects, routes, &kernel.snapshot).await;
        if reported.as_ref() != Some(&problems) {
            report_problems(&socket, &problems);
            reported = Some(problems);
        }
    }
}

/// Whether an event leaves a known group's spec as it is. Such an event can wait for the next poll, which saves a pass
/// over all groups for each allocation.
fn is_group_status_update(groups: &Store<ServiceGroup>, input: &SidecarWatchEvent) -> bool {
    let SidecarWatchEvent::Group(Event::Apply(group)) = input else {
        return false;
    };
    let known = groups.objects().get(&crds::store::object_key(group));
    known.is_some_and(|known| known.spec == group.spec)
}

/// Whether this Pod is stopping because a rollout is replacing it. Returns false if the API server doesn't respond.
///
/// Outdated Pods also stop when their node shuts down or their namespace is deleted, and neither case counts. The
/// kubelet may only report a shutdown after it has signaled the Pod, so the Node is read twice.
async fn is_being_updated(client: Client, namespace: &str, daemon_set: Option<&str>, node_name: &str) -> bool {
    let Some(daemon_set) = daemon_set else { return false };
    let resource = ApiResource::erase::<DaemonSet>(&());
    let sets = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);
    let nodes = Api::<SlimNode>::all(client.clone());
    // The sidecar's ServiceAccount may list Nodes, but not get them.
    let local_node = ListParams::default().fields(&format!("metadata.name={node_name}"));
    let read_node_stays = || async {
        Ok::<_, kube::Error>(
            nodes
                .list(&local_node)
                .await?
                .into_iter()
                .map(Arc::<CachedNode>::from)
                .any(|node| !node.is_shutting_down),
        )
    };

    let requests = async { tokio::try_join!(sets.get(daemon_set), read_node_stays()) };
    let (responses, is_terminating) = tokio::join!(
        timeout(POLL_INTERVAL, requests),
        is_namespace_terminating(&client, namespace)
    );
    let Ok(Ok((set, node_stays))) = responses else {
        return false;
    };

    let is_removed = is_terminating || set.metadata.deletion_timestamp.is_some();
    if !node_stays || is_removed || !has_outdated_pods(&set) {
        return false;
    }

    // If the second request fails, trust the first response.
    sleep(SHUTDOWN_REPORT_WAIT).await;
    !matches!(timeout(POLL_INTERVAL / 2, read_node_stays()).await, Ok(Ok(false)))
}

fn spawn_watches(client: Client, flags: &SidecarFlags) -> mpsc::UnboundedReceiver<SidecarWatchEvent> {
    let (tx, rx) = mpsc::unbounded_channel();
    let agents = Api::namespaced(client.clone(), &flags.common.namespace);
    daemon::spawn_watch(agents, WatchSelector::default(), &tx, SidecarWatchEvent::Agent);
    let groups = Api::namespaced(client.clone(), &flags.common.namespace);
    daemon::spawn_watch(groups, WatchSelector::default(), &tx, SidecarWatchEvent::Group);

    let local_node = WatchSelector {
        // The selector is needed for the life of the process, so leaking it is harmless.
        fields: Some(format!("metadata.name={}", flags.node_name).leak()),
        labels: None,
    };
    daemon::spawn_watch(Api::all(client), local_node, &tx, SidecarWatchEvent::Node);
    rx
}

/// Keeps a snapshot of the node's links, addresses and routes, and refreshes it when they change.
struct KernelWatcher {
    client: KernelClient,
    snapshot: KernelSnapshot,
    /// `None` if the routes must be read again, which is slow on a node with many routes.
    routes: Option<GatewaysAndSubnets>,
    next_refresh: Instant,
    has_failed: bool,
}

impl KernelWatcher {
    async fn connect() -> anyhow::Result<Self> {
        let client = KernelClient::connect_with_direct_routes()?;
        client.ignore_pod_links(LinkSelection::default()).await;
        Ok(Self {
            snapshot: client.snapshot().await?,
            routes: None,
            client,
            next_refresh: Instant::now(),
            has_failed: false,
        })
    }

    /// Waits until the snapshot needs a refresh. This method is cancel-safe.
    async fn changed(&self) {
        sleep_until(self.next_refresh).await;
        if !self.has_failed {
            self.client.changed().await;
        }
    }

    async fn refresh_snapshot(&mut self) {
        let started = Instant::now();
        let scans = self.client.scan_count();
        let result = self.client.snapshot().await;
        self.has_failed = result.is_err();
        if self.client.scan_count() != scans {
            self.routes = Some(GatewaysAndSubnets::read());
        }

        let pause = match result {
            Ok(snapshot) => {
                self.snapshot = snapshot;
                (started.elapsed() * REFRESH_PAUSE_FACTOR).clamp(MIN_REFRESH_PAUSE, POLL_INTERVAL)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the node's addresses, will try again");
                POLL_INTERVAL
            }
        };
        self.next_refresh = Instant::now() + pause;
    }
}

fn report_problems(socket: &Path, problems: &ConfigProblems) {
    let message = problems.messages.join("; ");
    if !message.is_empty() {
        tracing::warn!("{message}");
    }
    if let Err(error) = problem_file::write(socket, &message, &problems.source) {
        tracing::warn!(file = %problem_file::path(socket).display(), %error, "the node agent cannot report this");
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// Returns a client for a fake API server with the given DaemonSet status, Nodes and namespace metadata.
    fn fake_client(status: &Value, nodes: &[Value], namespace: &Value) -> Client {
        let namespace = json!({"metadata": namespace}).to_string();
        let set = json!({"metadata": {"generation": 2}, "status": status}).to_string();
        let nodes = json!({"metadata": {}, "items": nodes}).to_string();
        let respond = move |request: http::Request<Body>| {
            let body = match request.uri().path() {
                "/api/v1/nodes" => &nodes,
                "/api/v1/namespaces/purelb" => &namespace,
                _ => &set,
            };
            let response = http::Response::new(Body::from(body.clone().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response))
        };
        Client::new(tower::service_fn(respond), "purelb")
    }

    #[tokio::test]
    async fn upgrade_needs_outdated_pods_and_a_node_that_stays() {
        const READY: Option<&str> = Some("kubelet is posting ready status");
        const SHUTDOWN: Option<&str> = Some("node is shutting down");

        for (name, observed, current, updated, message, expected) in [
            ("up to date", 2, 3, Some(3), READY, false),
            ("one Pod is outdated", 2, 3, Some(2), READY, true),
            ("all Pods are outdated", 2, 3, None, READY, true),
            ("the status is outdated", 1, 3, Some(3), READY, true),
            ("one Pod is missing", 2, 2, Some(2), READY, false),
            ("all Pods are missing", 2, 0, None, READY, false),
            ("shutdown with an outdated Pod", 2, 3, Some(2), SHUTDOWN, false),
            ("shutdown with an outdated status", 1, 3, Some(3), SHUTDOWN, false),
            ("the Node is deleted", 2, 3, Some(2), None, false),
        ] {
            let status = json!({"observedGeneration": observed, "desiredNumberScheduled": 3,
                "currentNumberScheduled": current, "updatedNumberScheduled": updated});
            let node = message.map(|text| json!({"status": {"conditions": [{"type": "Ready", "message": text}]}}));
            let client = fake_client(&status, node.as_slice(), &json!({}));

            let is_upgrade = is_being_updated(client, "purelb", Some("bird"), "n1").await;
            assert_eq!(is_upgrade, expected, "{name}");
        }
    }

    #[tokio::test]
    async fn deleted_namespace_with_outdated_pods_is_no_upgrade() {
        let status = json!({"observedGeneration": 2, "currentNumberScheduled": 3});
        for (namespace, expected) in [
            (json!({}), true),
            (json!({"deletionTimestamp": "2026-01-01T00:00:00Z"}), false),
        ] {
            let client = fake_client(&status, &[json!({})], &namespace);
            let is_upgrade = is_being_updated(client, "purelb", Some("bird"), "n1").await;
            assert_eq!(is_upgrade, expected, "{namespace}");
        }
    }

    #[tokio::test]
    async fn shutdown_reported_after_the_signal_is_no_upgrade() {
        let status = json!({"observedGeneration": 2, "currentNumberScheduled": 3});
        let shutdown = json!({"status": {"conditions": [{"type": "Ready", "message": "node is shutting down"}]}});
        let [before, after] = [json!({}), shutdown].map(|node| fake_client(&status, &[node], &json!({})));

        let mut node_reads = 0;
        let respond = move |request: http::Request<Body>| {
            node_reads += usize::from(request.uri().path() == "/api/v1/nodes");
            let client = if node_reads < 2 { &before } else { &after }.clone();
            async move { client.send(request).await }
        };
        let client = Client::new(tower::service_fn(respond), "purelb");
        assert!(!is_being_updated(client, "purelb", Some("bird"), "n1").await);
    }
}
