//! `ui`: serves the dashboard, and reads the cluster while a client is connected.

use std::convert::Infallible;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use kube::Client;
use tempfile::TempPath;
use tokio::time::{Instant, sleep, timeout};

use super::server;
use super::server::{AccessRules, SnapshotCache};
use super::traffic_poller::TrafficPoller;
use crate::cluster::snapshot::ClusterSnapshot;
use crate::cluster::snapshot_reader::{SnapshotOptions, read_snapshot};
use crate::dashboard::pod_sample_cache::PodSampleCache;
use crate::platform::open_command;

const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a read is at least this many times as long as a usual read.
const IDLE_TO_READ_RATIO: u32 = 4;

/// Options of `ui` and `top`.
#[derive(Clone, Debug)]
pub(crate) struct DashboardOptions {
    /// The install namespace, or `None` to detect it.
    pub(crate) install_namespace: Option<String>,
    /// The namespace to use when a Service is named without one.
    pub(crate) namespace: String,
    /// The cluster's name, which is its kubeconfig context.
    pub(crate) cluster_name: String,
    pub(crate) port: u16,
    /// The shortest time between two reads.
    pub(crate) refresh_interval: Duration,
}

/// Reads the cluster once, passes the page's URL to `print_url`, and serves the page until the process ends.
///
/// # Errors
/// If the cluster cannot be read, or the port is taken.
pub(crate) async fn run_dashboard(
    client: Client,
    options: DashboardOptions,
    print_url: impl FnOnce(&str) -> Result<()>,
) -> Result<()> {
    let cache = Arc::new(SnapshotCache::new(&options.cluster_name, &options.namespace));
    let listener = server::listen_on_loopback(options.port).await?;
    let port = listener.local_addr().context("the port")?.port();

    // Read the cluster once first, so that missing permissions are reported in the terminal before a page opens.
    let mut snapshot = Box::pin(read_snapshot(
        &client,
        options.install_namespace.as_deref(),
        DASHBOARD_READ_OPTIONS,
    ))
    .await?;
    TrafficPoller::default().add_traffic(&client, &mut snapshot).await;
    Box::pin(PodSampleCache::default().add_to_snapshot(&client, &mut snapshot, &[])).await;
    publish_snapshot(&cache, Ok(snapshot)).await;

    let token = server::generate_token()?;
    let access = AccessRules::new(&token)?;
    print_url(&format!("http://127.0.0.1:{port}/?token={token}"))?;

    tokio::spawn(server::serve_dashboard(listener, access, Arc::clone(&cache)));
    match refresh_loop(client, options, cache).await {}
}

/// Reads the cluster repeatedly while a client wants data.
pub(crate) async fn refresh_loop(client: Client, options: DashboardOptions, cache: Arc<SnapshotCache>) -> Infallible {
    let mut traffic = TrafficPoller::default();
    let mut pod_samples = PodSampleCache::default();
    let mut pacer = ReadPacer::default();
    loop {
        cache.wait_for_request().await;
        let started = Instant::now();
        let read = read_snapshot(&client, options.install_namespace.as_deref(), DASHBOARD_READ_OPTIONS);
        let snapshot = timeout(READ_TIMEOUT, Box::pin(read)).await;
        let mut snapshot =
            snapshot.unwrap_or_else(|_| Err(anyhow!("the API server has not answered for {READ_TIMEOUT:?}")));
        if let Ok(snapshot) = &mut snapshot {
            traffic.add_traffic(&client, snapshot).await;
            Box::pin(pod_samples.add_to_snapshot(&client, snapshot, &cache.explained_services())).await;
        }

        let has_succeeded = snapshot.is_ok();
        publish_snapshot(&cache, snapshot).await;
        if has_succeeded {
            pacer.record_read(started.elapsed());
        }
        sleep(options.refresh_interval.max(pacer.pause())).await;
    }
}

/// Makes the refresh loop read a large cluster less often. A failed read or a single slow one doesn't count, because
/// that is an outage, whose end the page must show soon.
#[derive(Debug, Default)]
pub struct ReadPacer {
    /// The durations of the last two successful reads.
    durations: [Duration; 2],
}

impl ReadPacer {
    pub const fn record_read(&mut self, duration: Duration) {
        self.durations = [self.durations[1], duration];
    }

    pub fn pause(&self) -> Duration {
        self.durations[0].min(self.durations[1]) * IDLE_TO_READ_RATIO
    }
}

const DASHBOARD_READ_OPTIONS: SnapshotOptions = SnapshotOptions {
    network_policies: true,
    events: true,
    history: true,
    foreign_balancers: true,
    purelb_additions: false,
    leftovers: false,
    program_states: false,
    reachable_states: false,
};

/// Evaluates a snapshot on another thread, so that the server keeps responding.
async fn publish_snapshot(cache: &Arc<SnapshotCache>, snapshot: Result<ClusterSnapshot>) {
    let cache = Arc::clone(cache);
    let _ = tokio::task::spawn_blocking(move || cache.publish(snapshot)).await;
}

/// Writes a file that redirects a browser to a URL, and that is removed on drop. This keeps the URL off the command
/// line, which every user of the machine can see. Only the file's owner can read it.
fn write_redirect_file(directory: &Path, url: &str) -> std::io::Result<TempPath> {
    let mut file = tempfile::Builder::new()
        .prefix("purelb-")
        .suffix(".html")
        .tempfile_in(directory)?;
    writeln!(
        file,
        "<!doctype html><meta charset=\"utf-8\"><meta http-equiv=\"refresh\" content=\"0; url={url}\"><a \
         href=\"{url}\">kubectl purelb ui</a>"
    )?;
    // Close the file, because a browser on Windows may not be able to open it otherwise.
    Ok(file.into_temp_path())
}

/// Opens a URL in the user's browser. The result is the redirect file, which the caller must keep until the page has
/// loaded.
///
/// # Errors
/// If the program that opens URLs cannot be started.
pub(crate) fn open_browser(url: &str) -> Result<TempPath> {
    let runtime_dir = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let directory = runtime_dir
        .filter(|path| path.is_dir())
        .unwrap_or_else(std::env::temp_dir);
    let redirect =
        write_redirect_file(&directory, url).with_context(|| format!("writing a file in {}", directory.display()))?;

    let mut command = open_command(&redirect);
    let program = command.as_std().get_program().display().to_string();
    command
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .with_context(|| format!("starting {program}"))?;
    Ok(redirect)
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn redirect_file_is_private_and_removed() {
        let url = "http://127.0.0.1:8479/?token=secret";
        let redirect = write_redirect_file(&std::env::temp_dir(), url).unwrap();
        let path = redirect.to_path_buf();

        assert!(!path.to_string_lossy().contains("secret"), "{path:?}");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(
            std::fs::read_to_string(&path)
                .unwrap()
                .contains(&format!("url={url}\""))
        );

        drop(redirect);
        assert!(!path.exists());
    }
}
