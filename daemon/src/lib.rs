//! The infrastructure that the allocator and the node agent share: flags, logging, metrics, the API client, watches,
//! events and signal handling.

mod api_client;
mod api_proxy;
mod api_request;
mod api_tls;
mod backoff;
mod error_chain;
mod event_recorder;
mod http;
mod http_probe;
pub mod http_server;
mod kubeconfig;
mod metrics_auth;
mod metrics_format;
mod now;
mod paging;
mod parse_faults;
mod state_key;
mod state_request;
mod timers;
mod tls;
mod watch;

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
pub use api_client::connect;
pub use api_request::{ApiError, remove_undeclared_field, send_request};
pub use backoff::{Backoff, RetryDelay, WriteLimiter, WriteReadiness};
use clap::{Args, ValueEnum};
pub use error_chain::describe_causes;
pub use event_recorder::EventRecorder;
pub use http::{ApiClientMetrics, ListenFlags, Readiness, serve_http, serve_status};
pub use http_probe::fetch_status_code;
use kube::config::Kubeconfig;
use kube::{Client, Config};
pub use kubeconfig::config_for_context;
pub use now::Now;
pub use state_key::StateKey;
pub use state_request::{StateRequest, StateRequestReceiver};
pub use timers::Timers;
use tracing_subscriber::layer::{Identity, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};
pub use watch::{
    WatchSelector, WatchStatus, WatchedKind, spawn_watch, spawn_watch_with_events, spawn_watch_with_status,
};

/// Registers a list of metrics, each given as a name, a metric and its help text.
#[macro_export]
macro_rules! register_metrics {
    ($registry:ident; $($name:literal, $metric:expr, $help:literal;)+) => {
        $($registry.register($name, $help, $metric.clone());)+
    };
}

/// Flags of both programs.
#[derive(Args, Clone, Debug)]
pub struct CommonFlags {
    /// Kubeconfig file for the API server. Not needed in a Pod, which uses its ServiceAccount.
    #[arg(long, env = "KUBECONFIG")]
    pub kubeconfig: Option<PathBuf>,
    /// Install namespace. ServiceGroups and LBNodeAgents are read from this namespace only.
    #[arg(long, env = "PURELB_NAMESPACE", default_value = "purelb")]
    pub namespace: String,
    #[command(flatten)]
    pub log: LogFlags,
    /// Ports and addresses of metrics and health.
    #[command(flatten)]
    pub listen: ListenFlags,
}

#[derive(Args, Clone, Debug)]
pub struct LogFlags {
    /// Log level: error, warn, info, debug, or a filter such as `info,kube=debug`.
    #[arg(long, env = "PURELB_LOG_LEVEL", default_value = "info")]
    pub log_level: String,
    /// Log format.
    #[arg(long, env = "PURELB_LOG_FORMAT", default_value = "text")]
    pub log_format: LogFormat,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl LogFlags {
    /// Starts logging to standard error.
    ///
    /// # Errors
    /// Fails if the log level is invalid.
    pub fn init_logging(&self) -> anyhow::Result<()> {
        self.init_logging_with(Identity::new())
    }

    /// Starts logging to standard error. `observer` is an extra layer that receives all events, regardless of the log
    /// level.
    ///
    /// # Errors
    /// Fails if the log level is invalid.
    pub fn init_logging_with(&self, observer: impl Layer<Registry> + Send + Sync) -> anyhow::Result<()> {
        // Silence kube's log message for each failed connection, because the watches already log each interruption
        // once.
        let directives = format!("{},kube_client::client::builder=off", self.log_level);
        let filter = EnvFilter::try_new(directives)
            .with_context(|| format!("invalid PURELB_LOG_LEVEL \"{}\": use info or debug", self.log_level))?;

        let log_layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
        let log_layer = match self.log_format {
            LogFormat::Text => log_layer
                .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
                .boxed(),
            LogFormat::Json => log_layer.json().boxed(),
        };

        tracing_subscriber::registry()
            .with(observer)
            .with(log_layer.with_filter(filter))
            .init();
        Ok(())
    }
}

impl CommonFlags {
    /// Returns a client for use with [`spawn_watch`] and [`send_request`]. Also returns the API server's IP, unless its
    /// URL has a hostname. If the API server is overloaded, kube's default client retries many times, starting after
    /// only 5 ms. This client leaves retries to a [`Backoff`] instead.
    ///
    /// # Errors
    /// Fails if the kubeconfig can't be read, or if there is none and the program isn't running in a Pod.
    pub async fn connect_without_retries(&self) -> anyhow::Result<(Client, Option<IpAddr>)> {
        let mut config = self.kube_config().await?;
        config.default_retry = false;
        let host = config.cluster_url.host().unwrap_or_default();
        let server_ip = host.trim_matches(['[', ']']).parse().ok();
        let client = api_client::wrap_for_watches(connect(config)?, api_client::ClientTimeouts::DEFAULT);
        Ok((client, server_ip))
    }

    /// Returns the API server's URL and credentials, to pass to [`connect`]. Proxy environment variables are ignored,
    /// because some clusters inject them into every Pod.
    ///
    /// # Errors
    /// Fails if the kubeconfig can't be read, or if there is none and the program isn't running in a Pod.
    pub async fn kube_config(&self) -> anyhow::Result<Config> {
        if let Some(path) = &self.kubeconfig {
            return load_kubeconfig(path).with_context(|| format!("kubeconfig {}", path.display()));
        }
        if let Ok(Ok(config)) = Kubeconfig::read().map(|file| config_for_context(file, None)) {
            return Ok(config);
        }
        Config::infer()
            .await
            .context("no API server: set --kubeconfig, or run in a Pod with a ServiceAccount")
    }
}

fn load_kubeconfig(path: &Path) -> anyhow::Result<Config> {
    config_for_context(Kubeconfig::read_from(path)?, None)
}

/// Waits for SIGTERM, SIGINT or SIGQUIT, and returns the signal's name.
///
/// # Errors
/// Fails if the signal handlers can't be installed.
#[cfg(unix)]
pub async fn shutdown_signal() -> std::io::Result<&'static str> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut quit = signal(SignalKind::quit())?;
    Ok(tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
        _ = quit.recv() => "SIGQUIT",
    })
}
