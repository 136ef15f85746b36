//! The allocator's entry point, which parses the flags, runs leader election and handles shutdown.

use std::time::Duration;

use allocator::controller::{AllocatorConfig, standby_state};
use allocator::ipam::NetboxCredentials;
use allocator::lease::{LeaderElector, LeaseTiming};
use allocator::metrics::AllocatorMetrics;
use allocator::subcommand::AllocatorCommand;
use allocator::{bootstrap_objects, runtime};
use clap::Parser;
use crds::Classes;
use k8s_openapi::jiff::Timestamp;

/// Assigns IP addresses from ServiceGroups to LoadBalancer Services.
#[derive(Parser)]
#[command(version)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
struct AllocatorFlags {
    #[command(flatten)]
    common: daemon::CommonFlags,
    /// Set to `PureLB` to also handle Services that have no load balancer class.
    #[arg(long, env = "DEFAULT_ANNOUNCER", default_value = "")]
    default_announcer: String,
    /// Comma-separated load balancer classes to serve. Default: purelb.io/purelb,purelb.io/purelbv2.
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
    /// Seconds without a Lease renewal before another allocator takes over. The minimum is 3.
    #[arg(long, env = "PURELB_ALLOCATOR_LEASE_DURATION", default_value_t = 10)]
    lease_duration: u64,
    /// API token for ServiceGroups that get their addresses from Netbox.
    #[arg(long, env = "NETBOX_USER_TOKEN", default_value = "", hide_env_values = true)]
    netbox_user_token: String,
    /// Send the token only to this Netbox URL. If empty, the token is never sent.
    #[arg(long, env = "NETBOX_URL", default_value = "")]
    netbox_url: String,
    /// PEM-encoded CA certificates to trust for Netbox, in addition to the system's.
    #[arg(long, env = "NETBOX_CA", default_value = "", hide_env_values = true)]
    netbox_ca: String,
    /// Create the LBNodeAgent `default` if the install namespace has none. The Helm chart creates its own.
    #[arg(long, env = "PURELB_CREATE_LBNODEAGENT", default_value_t = true, action = clap::ArgAction::Set)]
    create_lbnodeagent: bool,
    /// Record on each Service which node announces its VIPs, based on the LBNodes. Set to `false` if other software
    /// announces the VIPs.
    #[arg(long, env = "PURELB_AGENTS", default_value_t = true, action = clap::ArgAction::Set)]
    agents: bool,
    /// Mark a node's Pods as not ready when more than half of the agents report that it is dead. All Services,
    /// including cluster IPs, then stop sending traffic to them within a second or two. This requires the permissions
    /// that the chart grants with `allocator.markPodsOfDeadNodes`.
    #[arg(long, env = "PURELB_MARK_PODS_OF_DEAD_NODES", default_value_t = false, action = clap::ArgAction::Set)]
    mark_pods_of_dead_nodes: bool,
    /// Read the static IP, pool and sharing annotations of MetalLB and Cilium. Set to `false` if your admission
    /// policies only check the `purelb.io` annotations.
    #[arg(long, env = "PURELB_FOREIGN_ANNOTATIONS", default_value_t = true, action = clap::ArgAction::Set)]
    foreign_annotations: bool,
    #[command(subcommand)]
    command: Option<AllocatorCommand>,
}

// Apart from the Lease's thread, one thread is enough. Decisions take microseconds, and more threads would only use
// more memory.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let flags = AllocatorFlags::parse();
    if let Some(command) = &flags.command
        && let Some(result) = command.run_without_api_server().await
    {
        return result;
    }

    flags.common.log.init_logging()?;
    let kube_config = flags.common.kube_config().await?;
    let client = daemon::connect(kube_config.clone())?;
    if let Some(command) = flags.command {
        return command.run(client, &flags.common.namespace).await;
    }

    let (watch_client, _) = flags.common.connect_without_retries().await?;
    let metrics = AllocatorMetrics::default();
    let state_key = daemon::StateKey::default();
    let (readiness, mut state_requests) = daemon::serve_http(
        &flags.common.listen,
        None,
        metrics.registry(),
        &watch_client,
        &state_key,
    )
    .await?;

    let is_default = flags.default_announcer == crds::annotations::BRAND;
    let pod_name = flags.pod_name.or_else(|| std::env::var("HOSTNAME").ok());
    let config = AllocatorConfig {
        namespace: flags.common.namespace,
        classes: flags.load_balancer_classes.with_default(is_default),
        instance: pod_name.unwrap_or_else(|| "allocator".into()),
        has_agents: flags.agents,
        marks_dead_pods: flags.mark_pods_of_dead_nodes,
        ignores_foreign_annotations: !flags.foreign_annotations,
        netbox: NetboxCredentials::new(&flags.netbox_user_token, &flags.netbox_ca).restrict_to_url(&flags.netbox_url),
    };
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        namespace = config.namespace,
        classes = ?config.classes.names(),
        is_default = config.classes.serves(None),
        "Bellwether's allocator starts"
    );

    bootstrap_objects::spawn_creation(watch_client.clone(), config.namespace.clone(), flags.create_lbnodeagent)?;

    let mut shutdown = std::pin::pin!(daemon::shutdown_signal());
    let timing = LeaseTiming {
        duration: Duration::from_secs(flags.lease_duration.max(3)),
    };
    let lease_client = move || daemon::connect(kube_config);
    let mut elector = LeaderElector::new(lease_client, &config.namespace, &config.instance, timing, state_key)?;

    let signal = loop {
        tokio::select! {
            elected = elector.wait_until_leading(&readiness) => elected?,
            request = state_requests.next() => {
                request.reply(standby_state(&config.instance, Timestamp::now()));
                continue;
            }
            signal = &mut shutdown => break signal?,
        }

        tracing::info!(instance = config.instance, "leading");
        readiness.set(Err("reading Services and ServiceGroups"));
        metrics.leading.set(1);
        // Create a new controller for each term as leader, because any state from an earlier term is stale.
        let term = runtime::run(
            watch_client.clone(),
            config.clone(),
            &metrics,
            &readiness,
            &mut state_requests,
        );
        tokio::select! {
            result = term => result?,
            () = elector.wait_until_deposed() => {
                tracing::warn!(instance = config.instance, "lost the Lease: another allocator may lead");
            }
            signal = &mut shutdown => break signal?,
        }

        metrics.clear_leader_gauges();
        readiness.set(Err("waiting for the Lease"));
    };

    tracing::info!(signal, "stopping");
    elector.resign().await;
    Ok(())
}
