//! The node agent's entry point, which parses the flags, starts the runtime and waits for a stop signal.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context;
use bgp::config::sidecar;
use bgp::status::DaemonSocket;
use clap::Parser;
use dataplane::kube_proxy;
use dataplane::return_routing::{MarkMask, RoutingSettings};
use dataplane::traffic::TrafficMetrics;
use k8s_openapi::jiff::Timestamp;
use lbnodeagent::agent::AgentSettings;
use lbnodeagent::report::metrics::AgentMetrics;
use lbnodeagent::runtime;
use linux::host_vip;
use liveness::gossip::{GossipKeys, MEMBERLIST_LOG_FILTER};

/// Announces Service VIPs from this node.
#[derive(Parser)]
#[command(
    version,
    after_help = "`lbnodeagent api-address --help` describes how to hold an address for the API servers."
)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
struct AgentFlags {
    #[command(flatten)]
    common: daemon::CommonFlags,
    /// Kubernetes name of this node.
    #[arg(long, env = "PURELB_NODE_NAME")]
    node_name: String,
    /// This node's IP address, used for gossip on TCP and UDP port 7934.
    #[arg(long, env = "PURELB_HOST")]
    host: IpAddr,
    /// Gossip encryption key: 16, 24 or 32 bytes, identical on all nodes.
    #[arg(long, env = "ML_GROUP", hide_env_values = true)]
    gossip_key: String,
    /// An additional key to accept during key rotation.
    #[arg(long, env = "ML_GROUP_SECONDARY", hide_env_values = true)]
    second_gossip_key: Option<String>,
    /// Seconds to wait between withdrawing routed VIPs and exiting, so that routers can converge.
    #[arg(long, env = "PURELB_ROUTERS_FOLLOW_SECONDS", default_value = "5")]
    #[arg(value_parser = clap::value_parser!(u16).range(0..=600))]
    routers_follow_seconds: u16,
    /// Routing daemon to check for advertised routes: `bird=SOCKET` or `frr=SOCKET`. If no daemon is listening, the
    /// agent reports nothing.
    #[arg(
        long,
        env = "PURELB_ROUTING_DAEMON",
        default_value = "bird=/run/purelb/bird/bird.ctl"
    )]
    routing_daemon: DaemonSocket,
    /// Steer new connections away from Pods on dead nodes until Kubernetes removes those Pods from their Services.
    #[arg(long, env = "PURELB_BYPASS_DEAD_NODES", default_value = "true", action = clap::ArgAction::Set)]
    bypass_dead_nodes: bool,
    /// Move VIPs away from a node that fails a health check that other nodes pass.
    #[arg(long, env = "PURELB_RANK_BY_HEALTH", default_value = "true", action = clap::ArgAction::Set)]
    rank_by_health: bool,
    /// Count the connections and bytes of each Service port, for metrics and `kubectl purelb`.
    #[arg(long, env = "PURELB_COUNT_TRAFFIC", default_value = "true", action = clap::ArgAction::Set)]
    count_traffic: bool,
    /// Seconds that a node must be unresponsive before its VIPs fail over. With 0, they fail over after about 0.1 s.
    /// The default is 2 with a kube-proxy replacement or without DSR, and otherwise 0.
    #[arg(long, env = "PURELB_TAKEOVER_DELAY_SECONDS")]
    #[arg(value_parser = clap::value_parser!(u16).range(0..=60))]
    takeover_delay_seconds: Option<u16>,
    /// Maximum ARP/NDP packets per second during a failover, for switches that rate-limit ARP. 0 means no limit.
    #[arg(long, env = "PURELB_ARP_BURST_RATE", default_value = "0")]
    arp_burst_rate: u32,
    /// Use direct server return (DSR): pass packets to the node that serves their connection, so that connections
    /// survive when a VIP moves.
    #[arg(long, env = "PURELB_SEND_FLOWS_ON", default_value = "true", action = clap::ArgAction::Set)]
    send_flows_on: bool,
    /// Keep the open connections of routed VIPs when routers move them to another subnet. This uses a VXLAN tunnel, and
    /// needs UDP port 7940 between all nodes.
    #[arg(long, env = "PURELB_RACK_TUNNEL", default_value = "false", action = clap::ArgAction::Set)]
    rack_tunnel: bool,
    /// Seconds after which open connections through a dead node or to its Pods are reset. The default is 20. If this is
    /// unset, a dead owner's connections without DSR wait only 10 s. 0 sets no limit, except five minutes for
    /// connections through the node.
    #[arg(long, env = "PURELB_RESET_AFTER_SECONDS")]
    reset_after_seconds: Option<u16>,
    /// Health port of kube-proxy or its replacement, on loopback. 0 disables the check.
    #[arg(long, env = "PURELB_KUBE_PROXY_HEALTH_PORT", default_value_t = kube_proxy::DEFAULT_HEALTH_PORT)]
    kube_proxy_health_port: u16,
    /// The eight packet mark bits that select routes for return traffic, if a ServiceGroup sets an interface or a
    /// gateway.
    #[arg(long, env = "PURELB_REPLY_MARK_MASK", default_value_t = RoutingSettings::DEFAULT.mark_mask)]
    reply_mark_mask: MarkMask,
    /// The first of five routing rule priorities used for return traffic.
    #[arg(long, env = "PURELB_REPLY_RULE_PRIORITY", default_value_t = RoutingSettings::DEFAULT.rule_priority)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=32761))]
    reply_rule_priority: u32,
    /// The first of 32 routing tables used for return traffic.
    #[arg(long, env = "PURELB_REPLY_FIRST_TABLE", default_value_t = RoutingSettings::DEFAULT.first_table)]
    #[arg(value_parser = clap::value_parser!(u32).range(256..=999_999))]
    reply_first_table: u32,
}

/// How long to wait for remaining tasks at exit. They have no important work left by then.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Two threads are enough for any node size: one can keep gossiping while the other parses a large list of objects.
const WORKER_THREADS: usize = 2;

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args_os().skip(1).peekable();
    if arguments.next_if(|argument| argument == "api-address").is_some() {
        return control_plane_vip::run(std::iter::once("lbnodeagent api-address".into()).chain(arguments));
    }

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .enable_all()
        .build()?;
    let result = runtime.block_on(run());
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}

async fn run() -> anyhow::Result<()> {
    let mut arguments = std::env::args_os().skip(1).peekable();
    if arguments.next_if(|argument| argument == "bgp").is_some() {
        return sidecar::run(std::iter::once("lbnodeagent bgp".into()).chain(arguments)).await;
    }

    let mut flags = AgentFlags::parse();
    flags.common.log.log_level = format!("{},{MEMBERLIST_LOG_FILTER}", flags.common.log.log_level);
    let metrics = AgentMetrics::default();
    metrics.gossip.install_recorder();
    flags.common.log.init_logging_with(metrics.gossip.log_layer())?;

    let (client, api_server) = flags.common.connect_without_retries().await?;

    let second_key = flags.second_gossip_key.filter(|key| !key.is_empty());
    let secondary_keys = second_key.as_deref().map(str::as_bytes);
    let traffic = TrafficMetrics::default();
    let mut registry = metrics.registry();
    registry.register_collector(Box::new(traffic.clone()));
    let state_key = daemon::StateKey::from_gossip_key(&flags.gossip_key, Timestamp::now())?;
    let listen = &flags.common.listen;
    let http_handles = daemon::serve_http(listen, Some(flags.host), registry, &client, &state_key).await?;
    let keys = GossipKeys::new(flags.gossip_key.as_bytes(), secondary_keys).context("ML_GROUP")?;

    let settings = AgentSettings {
        node: flags.node_name,
        host: flags.host,
        api_server,
        namespace: flags.common.namespace,
        state_key,
        route_withdrawal_delay: Duration::from_secs(flags.routers_follow_seconds.into()),
        routing_daemon: Some(flags.routing_daemon),
        bypass_dead_nodes: flags.bypass_dead_nodes,
        rank_by_health: flags.rank_by_health,
        count_traffic: flags.count_traffic,
        takeover_delay: flags.takeover_delay_seconds.map(u64::from).map(Duration::from_secs),
        arp_burst_rate: flags.arp_burst_rate,
        is_dsr_enabled: flags.send_flows_on,
        is_tunnel_enabled: flags.rack_tunnel && flags.send_flows_on,
        reset_after_seconds: flags.reset_after_seconds,
        proxy_port: Some(flags.kube_proxy_health_port).filter(|port| *port > 0),
        return_routing: RoutingSettings {
            mark_mask: flags.reply_mark_mask,
            rule_priority: flags.reply_rule_priority,
            first_table: flags.reply_first_table,
        },
    };
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node = settings.node,
        host = %settings.host,
        namespace = settings.namespace,
        "Bellwether's node agent starts"
    );

    let stop = Box::pin(wait_for_stop(settings.host));
    runtime::run(client, settings, keys, metrics, traffic, http_handles, stop).await
}

async fn wait_for_stop(host: IpAddr) {
    tokio::select! {
        signal = daemon::shutdown_signal() => match signal {
            Ok(signal) => tracing::info!(signal, "stopping"),
            Err(error) => tracing::error!(%error, "cannot install signal handlers"),
        },
        Ok(()) = host_vip::wait_for_removal(host) => {
            tracing::warn!(%host, "stopping, because PURELB_HOST is an address of a Service that has left this node");
        }
    }
}
