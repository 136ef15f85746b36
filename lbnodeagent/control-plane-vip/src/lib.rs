//! The `lbnodeagent api-address` subcommand, which keeps the control-plane VIP on one of the control plane nodes. That
//! node is called the *holder*.
//!
//! This program must work before the cluster does, so it uses neither API objects nor gossip. Instead, the nodes find
//! each other by broadcasting *beacons* on the VIP's link. [`election`], [`takeover_check`] and [`wake_schedule`] make
//! the decisions without any I/O, and `runtime` drives them. Of the agent's crates, it uses `linux` and the failure
//! detector of `liveness`.

mod conflict_monitor;
mod connections;
pub mod election;
mod flags;
mod health_check;
mod holder_monitor;
pub mod message;
mod peer_link;
mod readiness_client;
mod runtime;
mod segment;
mod status;
pub mod takeover_check;
mod takeover_probe;
pub mod wake_schedule;

use std::ffi::OsString;
use std::io::Write;
use std::time::Duration;

use clap::Parser;

/// The delay before retrying after a socket or kernel error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the subcommand until a signal stops it. The first element of `arguments` is the command's name.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> anyhow::Result<()> {
    let mut flags = flags::ControlPlaneVipFlags::parse_from(arguments);
    if flags.print_pod {
        return Ok(std::io::stdout().write_all(flags.pod_manifest()?.as_bytes())?);
    }

    // Otherwise kube would warn on every connection that the server's certificate isn't verified.
    flags.log.log_level.push_str(",kube_client::client::tls=off");
    flags.log.init_logging()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(runtime::run(&flags))
}
