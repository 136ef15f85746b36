//! A differential test: routine work must never break a Service that kube-proxy could serve.
//!
//! Many kinds of Services run side by side (see [`services`]). Each has a twin on plain layer 2, and node ports that
//! show what kube-proxy alone does. Each test below applies a list of operations to one kind of cluster, and
//! [`invariants`] compares the three after every operation.

mod cluster;
mod invariants;
mod operation;
mod plugin_reports;
mod services;
mod traffic;

use std::time::Instant;

use anyhow::{Result, ensure};
use e2e::Signal::{SIGKILL, SIGTERM};
use e2e::{Lab, LabOptions};

use cluster::ClusterKind::{Defaults, ExcludedControlPlane, SingleNode, WithoutForwarding};
use cluster::{Cluster, ClusterKind};
use operation::Operation::{
    self, AddFtpService, Boot, Drain, DrainLastNode, ExcludeLabel, ForceDrain, Install, MarkPodsNotReady, MovePod,
    PausePod, PowerOff, Reboot, ReplacePodsWithoutAgent, RestartControlPlane, RollingUpdate, Scale, SelectNode,
    StartAgent, Undrain, Uninstall,
};

#[rustfmt::skip]
const MULTI_NODE_OPERATIONS: &[Operation] = &[
    RollingUpdate, Scale(3), Scale(0), Scale(1), MovePod("m"), MovePod("w11"),
    PausePod("w12"),
    SelectNode(false), SelectNode(true),
    ForceDrain, Undrain,
    ReplacePodsWithoutAgent(SIGTERM), StartAgent,
    ReplacePodsWithoutAgent(SIGKILL), StartAgent,
    Reboot,
    Drain, PowerOff, MarkPodsNotReady, Boot, Undrain,
    // With an FTP Service, a stopping agent leaves its VIPs on the node.
    AddFtpService, ReplacePodsWithoutAgent(SIGTERM), StartAgent,
    Uninstall,
];

#[test]
fn all_with_defaults() -> Result<()> {
    run(Defaults, MULTI_NODE_OPERATIONS)
}

#[test]
fn all_without_forwarding() -> Result<()> {
    run(WithoutForwarding, MULTI_NODE_OPERATIONS)
}

#[test]
fn all_with_excluded_control_plane() -> Result<()> {
    run(ExcludedControlPlane, MULTI_NODE_OPERATIONS)
}

#[rustfmt::skip]
#[test]
fn all_on_single_node() -> Result<()> {
    run(SingleNode, &[
        RollingUpdate, Scale(3), Scale(0), Scale(1),
        ReplacePodsWithoutAgent(SIGTERM), StartAgent,
        ReplacePodsWithoutAgent(SIGKILL), StartAgent,
        Reboot,
        DrainLastNode, ForceDrain, Undrain,
        Uninstall,
    ])
}

#[test]
fn rollout_after_control_plane_restart() -> Result<()> {
    run(Defaults, &[MovePod("w12"), RestartControlPlane, MovePod("m")])
}

#[rustfmt::skip]
#[test]
fn quick_with_defaults() -> Result<()> {
    run(Defaults, &[
        PausePod("w12"),
        ReplacePodsWithoutAgent(SIGKILL), StartAgent,
        AddFtpService,
        ExcludeLabel(true), ExcludeLabel(false),
        Drain, PowerOff, Boot, Undrain,
        Uninstall,
    ])
}

#[test]
fn quick_without_forwarding() -> Result<()> {
    run(WithoutForwarding, &[MovePod("w12"), MovePod("w11"), Drain, Undrain])
}

/// Continues after a broken invariant, so that one run shows all of them.
fn run(kind: ClusterKind, operations: &[Operation]) -> Result<()> {
    let options = LabOptions {
        dedicated_api_server: operations
            .iter()
            .any(|operation| matches!(operation, RestartControlPlane)),
        ..kind.lab_options()
    };
    Lab::run(options, async |lab| {
        let mut cluster = Cluster::new(&lab, kind)?;
        let mut failures = Vec::new();

        for (step, operation) in [Install].iter().chain(operations).enumerate() {
            let started = Instant::now();
            if let Err(error) = operation.apply(&mut cluster).await {
                failures.push(format!("in step {step}, {operation:?}: {error:#}"));
                break;
            }
            if let Err(error) = invariants::wait_until_met(&mut cluster).await {
                println!("{error:#}");
                failures.push(format!("after step {step}, {operation:?}: see above"));
            }
            println!("step {step}, {operation:?}: {:.1?}", started.elapsed());
        }

        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    })
}
