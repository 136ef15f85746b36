//! The allocator's process: flags, wiring, shutdown.

use std::time::Duration;

use allocator::controller::{Settings, standing_by};
use allocator::errand::Errand;
use allocator::ipam::Access;
use allocator::lease::{Candidate, Times};
use allocator::metrics::Metrics;
use allocator::{bootstrap, runtime};
use anyhow::Context;
use clap::Parser;
use crds::Classes;
use k8s_openapi::jiff::Timestamp;

/// Gives addresses from ServiceGroups to Services of type LoadBalancer.
#[derive(Parser)]
#[command(version)]
struct Flags {
    #[command(flatten)]
    common: daemon::Common,
    /// Set to `PureLB` to handle Services without a load-balancer class, too.
    #[arg(long, env = "DEFAULT_ANNOUNCER", default_value = "")]
    default_announcer: String,
    /// Load-balancer classes to serve, with commas between them. Default: purelb.io/purelb,purelb.io/purelbv2.
    #[arg(
        long,
        env = "PURELB_LOAD_BALANCER_CLASSES",
        default_value = "",
        hide_default_value = true
    )]
    load_balancer_classes: Classes,
    /// Name of the Pod. It identifies this allocator in the Lease and in events.
    #[arg(long, env = "PURELB_POD_NAME")]
    pod_name: Option<String>,
    /// Seconds without a renewal of the Lease after which another allocator takes over; at least 3.
    #[arg(long, env = "PURELB_ALLOCATOR_LEASE_DURATION", default_value_t = 10)]
    lease_duration: u64,
    /// API token for ServiceGroups with addresses from Netbox.
    #[arg(long, env = "NETBOX_USER_TOKEN", default_value = "", hide_env_values = true)]
    netbox_user_token: String,
    /// URL of the only Netbox that gets the token. If it is empty, the token is sent to any URL that a ServiceGroup names.
    #[arg(long, env = "NETBOX_URL", default_value = "")]
    netbox_url: String,
    /// Certificates, in PEM, of authorities to trust for Netbox, in addition to those of this machine.
    #[arg(long, env = "NETBOX_CA", default_value = "", hide_env_values = true)]
    netbox_ca: String,
    /// Create the LBNodeAgent `default` if the install namespace has none. The Helm chart creates its own.
    #[arg(long, env = "PURELB_CREATE_LBNODEAGENT", default_value_t = true, action = clap::ArgAction::Set)]
    create_lbnodeagent: bool,
    /// Report in Services which node announces their addresses, as the agents' LBNodes say. Set it to `false` if another program
    /// announces the addresses.
    #[arg(long, env = "PURELB_AGENTS", default_value_t = true, action = clap::ArgAction::Set)]
    agents: bool,
    /// Mark the Pods of a node not ready when more than half of the agents report that it is dead. All Services, including cluster
    /// IPs, then stop sending traffic to them within a second or two. This needs the rights that the chart grants with
    /// `allocator.markPodsOfDeadNodes`.
    #[arg(long, env = "PURELB_MARK_PODS_OF_DEAD_NODES", default_value_t = false, action = clap::ArgAction::Set)]
    mark_pods_of_dead_nodes: bool,
    #[command(subcommand)]
    errand: Option<Errand>,
}

// One thread beside that of the Lease: it decides in microseconds and else waits for the API server, and another costs memory.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let flags = Flags::parse();
    if let Some(errand) = &flags.errand
        && let Some(done) = errand.run_alone().await
    {
        return done;
    }
    flags.common.start_log()?;
    let config = flags.common.config().await?;
    let client = daemon::connect(config.clone())?;
    if let Some(errand) = flags.errand {
        return errand.run(client, &flags.common.namespace).await;
    }
    let (bare_client, _) = flags.common.bare_client_and_server().await?;
    let metrics = Metrics::default();
    let (ready, mut questions) = daemon::serve(&flags.common.listen, None, metrics.registry(), &client).await?;
    let settings = Settings {
        namespace: flags.common.namespace,
        classes: flags
            .load_balancer_classes
            .with_default(flags.default_announcer == crds::annotations::BRAND),
        instance: flags
            .pod_name
            .or_else(|| std::env::var("HOSTNAME").ok())
            .unwrap_or_else(|| "allocator".into()),
        has_agents: flags.agents,
        marks_pods: flags.mark_pods_of_dead_nodes,
        netbox: Access::new(&flags.netbox_user_token, &flags.netbox_ca).only_for(&flags.netbox_url),
    };
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        namespace = settings.namespace,
        classes = ?settings.classes.names(),
        is_default = settings.classes.serves(None),
        "Bellwether's allocator starts"
    );
    bootstrap::gossip_key(&client, &settings.namespace)
        .await
        .context("creating the gossip key")?;
    if flags.create_lbnodeagent {
        bootstrap::default_agent(&client, &settings.namespace)
            .await
            .context("creating the default LBNodeAgent")?;
    }
    let times = Times {
        duration: Duration::from_secs(flags.lease_duration.max(3)),
    };
    let own_client = move || Ok(daemon::connect(config)?);
    let mut candidate = Candidate::new(own_client, &settings.namespace, &settings.instance, times)?;
    let mut stop = std::pin::pin!(daemon::asked_to_stop());
    let signal = loop {
        tokio::select! {
            elected = candidate.elected(&ready) => elected?,
            question = questions.next() => {
                question.answer(standing_by(&settings.instance, Timestamp::now()));
                continue;
            }
            signal = &mut stop => break signal?,
        }
        tracing::info!(instance = settings.instance, "leading");
        ready.set(Err("reading Services and ServiceGroups"));
        metrics.leading.set(1);
        // The picture is read from the start: what was true before this term is not.
        tokio::select! {
            ended = runtime::run(bare_client.clone(), settings.clone(), &metrics, (&ready, &mut questions)) => ended?,
            () = candidate.deposed() => tracing::warn!(instance = settings.instance, "lost the Lease: another allocator may lead"),
            signal = &mut stop => break signal?,
        }
        metrics.not_leading();
        ready.set(Err("waiting for the Lease"));
    };
    tracing::info!(signal, "stopping");
    candidate.resign().await;
    Ok(())
}
