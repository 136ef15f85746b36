//! Parts of a process that the allocator and the node agent share: flags, logs, metrics, the API client, watches, events, signals.

mod alarms;
mod asked;
mod client;
mod faults;
mod http;
mod now;
mod pace;
mod pages;
mod report;
mod review;
mod tls;
mod watch;
mod write;

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, ValueEnum};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::layer::{Identity, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};

pub use alarms::Alarms;
pub use asked::{Question, Questions};
pub use client::connect;
pub use http::{ClientMetrics, Listen, Ready, serve};
pub use now::Now;
pub use pace::{CONCURRENCY, LONGEST, LONGEST_AWAY, Pace, Pause, SHORTEST, Turn, Writes};
pub use report::Reporter;
pub use watch::{Selection, watch, watch_and_report};
pub use write::{WriteError, send};

/// Flags of both programs.
#[derive(Args, Clone, Debug)]
pub struct Common {
    /// Kubeconfig file for the API server. Not needed in a Pod, which uses its ServiceAccount.
    #[arg(long, env = "KUBECONFIG")]
    pub kubeconfig: Option<PathBuf>,
    /// Install namespace. ServiceGroups and LBNodeAgents are read from this namespace only.
    #[arg(long, env = "PURELB_NAMESPACE", default_value = "purelb")]
    pub namespace: String,
    /// Log level: error, warn, info, debug, or a filter such as `info,kube=debug`.
    #[arg(long, env = "PURELB_LOG_LEVEL", default_value = "info")]
    pub log_level: String,
    /// Log format.
    #[arg(long, env = "PURELB_LOG_FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Ports and addresses of metrics and health.
    #[command(flatten)]
    pub listen: Listen,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum LogFormat {
    /// Readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl Common {
    /// Starts logging to standard error.
    ///
    /// # Errors
    /// When the log level is invalid.
    pub fn start_log(&self) -> anyhow::Result<()> {
        self.start_log_with(Identity::new())
    }

    /// Starts logging to standard error, with another layer that receives everything.
    ///
    /// # Errors
    /// When the log level is invalid.
    pub fn start_log_with(&self, observer: impl Layer<Registry> + Send + Sync) -> anyhow::Result<()> {
        // The client logs every connection that fails; the watches say once that they are interrupted.
        let directives = format!("{},kube_client::client::builder=off", self.log_level);
        let filter = EnvFilter::try_new(directives)
            .with_context(|| format!("invalid PURELB_LOG_LEVEL \"{}\": use info or debug", self.log_level))?;
        let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
        let log = match self.log_format {
            LogFormat::Text => log
                .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
                .boxed(),
            LogFormat::Json => log.json().boxed(),
        };
        tracing_subscriber::registry()
            .with(observer)
            .with(log.with_filter(filter))
            .init();
        Ok(())
    }

    /// A client for [`watch`] and [`send`], which sends each request once, and the server's address if it is not given by name. The
    /// usual client retries by itself when the API server is overloaded, many times and from five milliseconds on. Here a [`Pace`]
    /// decides when to retry.
    ///
    /// # Errors
    /// When the kubeconfig cannot be read, or there is none outside a Pod.
    pub async fn bare_client_and_server(&self) -> anyhow::Result<(Client, Option<IpAddr>)> {
        let mut config = self.config().await?;
        config.default_retry = false;
        let host = config.cluster_url.host().unwrap_or_default();
        let server = host.trim_matches(['[', ']']).parse().ok();
        Ok((client::for_watches(connect(config)?, client::Patience::USUAL), server))
    }

    /// The address of the API server and the credentials for it, to [`connect`] with.
    ///
    /// # Errors
    /// When the kubeconfig cannot be read, or there is none outside a Pod.
    pub async fn config(&self) -> anyhow::Result<Config> {
        match &self.kubeconfig {
            Some(path) => from_file(path).await,
            None => Config::infer()
                .await
                .context("no API server: set --kubeconfig, or run in a Pod with a ServiceAccount"),
        }
    }
}

async fn from_file(path: &Path) -> anyhow::Result<Config> {
    let file = Kubeconfig::read_from(path).with_context(|| format!("kubeconfig {}", path.display()))?;
    Config::from_custom_kubeconfig(file, &KubeConfigOptions::default())
        .await
        .with_context(|| format!("kubeconfig {}", path.display()))
}

/// Waits for a signal to stop: SIGTERM, SIGINT or SIGQUIT.
///
/// # Errors
/// When no handler can be installed for them.
pub async fn asked_to_stop() -> std::io::Result<&'static str> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut quit = signal(SignalKind::quit())?;
    Ok(tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
        _ = quit.recv() => "SIGQUIT",
    })
}
