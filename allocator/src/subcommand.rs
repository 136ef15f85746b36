//! The allocator's one-shot subcommands, which Helm and `kubectl purelb` run.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use crds::Parsed;
use crds::service::{annotation, ingress};
use decisions::allocation::service_status::condition;
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, Patch, PatchParams};
use kube::{Client, ResourceExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// The field manager for applying the CRDs.
const FIELD_MANAGER: &str = "purelb";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `reach-service` waits for an address and a response.
const REACH_TIMEOUT: Duration = Duration::from_mins(1);
const MAX_CONCURRENT_CONNECTS: usize = 100;
const UNHANDLED_SERVICE_MESSAGE: &str =
    "no address, and no allocator has handled the Service: is one running, and is defaultAnnouncer PureLB?";

/// One-shot command to run instead of the allocator.
#[derive(Subcommand, Clone, Debug)]
pub enum AllocatorCommand {
    /// Update the CustomResourceDefinitions to this version. Helm creates them, but never updates them.
    UpgradeCrds,
    /// Wait until a Service has an external IP and responds to HTTP requests on it.
    ReachService {
        /// Name of the Service, in the install namespace.
        #[arg(long)]
        service: String,
    },
    /// Connect to addresses and print those that do not respond. `kubectl purelb check --traffic` runs this in Pods. It
    /// does not need the API server.
    Connect {
        /// Addresses to connect to, each with a port.
        to: Vec<SocketAddr>,
    },
}

impl AllocatorCommand {
    /// Runs the command if it doesn't need the API server, and otherwise returns `None`.
    ///
    /// # Errors
    /// Fails if any address doesn't respond.
    pub async fn run_without_api_server(&self) -> Option<anyhow::Result<()>> {
        match self {
            Self::Connect { to } => Some(probe_addresses(to).await),
            _ => None,
        }
    }

    pub async fn run(&self, client: Client, namespace: &str) -> anyhow::Result<()> {
        match self {
            Self::UpgradeCrds => upgrade_crds(client).await,
            Self::ReachService { service } => wait_until_reachable(&Api::namespaced(client, namespace), service).await,
            Self::Connect { to } => probe_addresses(to).await,
        }
    }
}

/// Connects to all targets. Failures are printed together at the end, because the kubelet only keeps the last lines of
/// output.
async fn probe_addresses(targets: &[SocketAddr]) -> anyhow::Result<()> {
    let failures: Vec<(SocketAddr, String)> = stream::iter(targets.iter().copied())
        .map(try_connect)
        .buffer_unordered(MAX_CONCURRENT_CONNECTS)
        .filter_map(std::future::ready)
        .collect()
        .await;

    for (target, reason) in &failures {
        println!("{target} {reason}");
    }
    let failed = failures.len();
    let total = targets.len();
    ensure!(failed == 0, "{failed} of {total} do not answer");
    Ok(())
}

/// Tries to connect to `target`. If that fails, returns the target and the reason.
async fn try_connect(target: SocketAddr) -> Option<(SocketAddr, String)> {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await {
        Ok(result) => Some((target, result.err()?.to_string())),
        Err(_) => Some((target, format!("no answer within {} s", CONNECT_TIMEOUT.as_secs()))),
    }
}

/// Updates the CRDs with server-side apply. This needs permission to patch them, and to create new ones.
async fn upgrade_crds(client: Client) -> anyhow::Result<()> {
    let api: Api<Parsed<CustomResourceDefinition>> = Api::all(client);
    // Force the apply, to take over the fields that Helm or kubectl owns.
    let params = PatchParams::apply(FIELD_MANAGER).force();
    for (_, definition) in crds::manifest::definitions() {
        let name = definition.name_any();
        api.patch(&name, &params, &Patch::Apply(&definition))
            .await
            .with_context(|| format!("applying CustomResourceDefinition {name}"))?;
        tracing::info!(crd = name, "up to date");
    }
    Ok(())
}

async fn wait_until_reachable(api: &Api<Parsed<Service>>, name: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + REACH_TIMEOUT;
    let mut is_logged = false;

    loop {
        let service = api.get(name).await;
        let service = service.with_context(|| format!("reading Service {name}"))?.object;
        let problem = match ingress(&service).first() {
            None => pending_reason(&service),
            Some(address) => {
                if !is_logged {
                    let from = annotation(&service, crds::annotations::ALLOCATED_FROM).unwrap_or_default();
                    tracing::info!(service = name, %address, from, "has an address");
                    is_logged = true;
                }
                let server = SocketAddr::new(*address, first_port(&service));
                match daemon::fetch_status_code(server, "/healthz", CONNECT_TIMEOUT).await {
                    Ok(Some(answer)) => {
                        tracing::info!(service = name, %address, answer, "reached");
                        return Ok(());
                    }
                    Ok(None) => format!("the response from {address} is not HTTP"),
                    Err(error) => format!("{address} does not answer: {error:#}"),
                }
            }
        };

        if Instant::now() >= deadline {
            bail!("Service {name}, after {} s: {problem}", REACH_TIMEOUT.as_secs());
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Explains why a Service has no address, based on its conditions.
fn pending_reason(service: &Service) -> String {
    let Some(condition) = condition::allocated_condition(service) else {
        return UNHANDLED_SERVICE_MESSAGE.to_owned();
    };
    format!("no address: {}", condition.message)
}

fn first_port(service: &Service) -> u16 {
    service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten())
        .find_map(|port| u16::try_from(port.port).ok())
        .unwrap_or(80)
}
