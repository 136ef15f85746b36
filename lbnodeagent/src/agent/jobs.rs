//! Background jobs: work that takes too long for a step. The agent decides when a job is due, the host runs it, and its
//! result is an input.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::lbnode::LBNodeStatus;
use daemon::ApiError;

use super::context::Context;
use crate::bgp::status::DaemonSocket;
use crate::dataplane::bypass::jobs::{BypassChange, BypassWriter, SuspectProber};
use crate::dataplane::bypass::{BypassedPorts, SuspectNode, SuspectNodes};
use crate::dataplane::forwarding::health::HopProbe;
use crate::dataplane::forwarding::{CHECK_INTERVAL, ForwardingCheck};
use crate::dataplane::kube_proxy::{ProxyHealth, ProxyProbeResult, ProxyRulesTracker};
use crate::dataplane::port_filter::TableFingerprint;
use crate::report::bgp_monitor::{DaemonMonitor, DaemonSnapshot};
use crate::report::lbnode::{OwnerNode, StatusWriter};
use crate::timer::JobTimer;

/// Time between probes of the API server while no other node is reachable.
const API_PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PORT_FILTER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub enum Job {
    /// Write the LBNode, after the previous write has ended.
    WriteLbNode(Option<OwnerNode>, Arc<LBNodeStatus>),
    /// Probe a node that may be dead.
    ProbeSuspect(String, SuspectNode),
    /// Have new connections bypass Pods of dead nodes.
    UpdateBypass(BypassChange),
    /// Run these probes, and read the table that forwards packets.
    CheckForwarding(Vec<HopProbe>),
    /// Check whether the table of the port filter still has this fingerprint.
    CheckPortFilter(TableFingerprint),
    ProbeApiServer,
    /// Probe this health port of kube-proxy.
    ProbeProxy(u16),
    /// Look for kube-proxy's rules in the kernel.
    ReadProxyRules,
    /// Read the routes of these VIPs from the routing daemon.
    ReadRoutes(DaemonSocket, BTreeSet<IpAddr>),
}

impl Job {
    /// A write of the LBNode, which belongs to this node's Node.
    pub(super) fn write_lbnode(ctx: &Context, status: Arc<LBNodeStatus>) -> Self {
        let owner = ctx.cluster.node_uid(ctx.node_name()).map(|uid| OwnerNode {
            node: ctx.node_name().to_owned(),
            uid: uid.to_owned(),
        });
        Self::WriteLbNode(owner, status)
    }
}

#[derive(Debug)]
pub enum JobResult {
    /// Whether the LBNode was written.
    LbNode(Result<(), ApiError>),
    /// Whether a suspect has answered.
    Suspect(String, SuspectNode, bool),
    /// Whether the kernel bypasses the dead Pods.
    Bypass(io::Result<()>),
    /// The state of the table that forwards packets.
    Forwarding(ForwardingCheck),
    /// The expected fingerprint of the port filter, if the kernel has another one.
    PortFilter(Option<TableFingerprint>),
    /// Whether the API server has answered.
    ApiServer(bool),
    /// The answer of kube-proxy.
    Proxy(ProxyProbeResult),
    /// Whether kube-proxy's rules are in the kernel, if that is known. An agent needs this before its first step.
    ProxyRules(Option<bool>),
    /// The state of the routing daemon.
    Routes(DaemonSnapshot),
}

/// The state of the agent's parts that determines which jobs are needed.
pub(super) struct JobInputs<'a> {
    pub(super) status: Option<&'a Arc<LBNodeStatus>>,
    pub(super) suspects: &'a SuspectNodes,
    pub(super) bypassed: Option<&'a Arc<BypassedPorts>>,
    pub(super) routed: &'a BTreeSet<IpAddr>,
    pub(super) is_isolated: bool,
    pub(super) port_filter: Option<TableFingerprint>,
}

/// The deadlines of all jobs.
#[derive(Debug, Default)]
pub(super) struct JobScheduler {
    lbnode: StatusWriter,
    suspects: SuspectProber,
    bypass: BypassWriter,
    routes: DaemonMonitor,
    port_filter: JobTimer,
    api_server: JobTimer,
    forwarding: JobTimer,
    proxy_probe: JobTimer,
    proxy_health: Option<ProxyHealth>,
    proxy_rules_check: JobTimer,
    proxy_rules: ProxyRulesTracker,
}

impl JobScheduler {
    pub(super) fn start_due_jobs(&mut self, ctx: &mut Context, inputs: &JobInputs<'_>) -> Vec<Job> {
        let now = ctx.now.uptime;
        let mut jobs = Vec::from_iter(self.bypass.next_change(now, inputs.bypassed).map(Job::UpdateBypass));
        let suspects = self
            .suspects
            .start_due_probes(now, inputs.suspects, &mut ctx.job_results.suspect_answers);
        jobs.extend(
            suspects
                .into_iter()
                .map(|(name, suspect)| Job::ProbeSuspect(name, suspect)),
        );

        if let Some(status) = inputs.status.filter(|status| self.lbnode.start_if_due(now, status)) {
            jobs.push(Job::write_lbnode(ctx, status.clone()));
        }
        if let Some(daemon) = &ctx.settings.routing_daemon
            && self.routes.start_if_due(now, !inputs.routed.is_empty())
        {
            jobs.push(Job::ReadRoutes(daemon.clone(), inputs.routed.clone()));
        }

        for (timer, job) in [
            (&mut self.port_filter, inputs.port_filter.map(Job::CheckPortFilter)),
            (&mut self.api_server, inputs.is_isolated.then_some(Job::ProbeApiServer)),
            (&mut self.proxy_probe, ctx.settings.proxy_port.map(Job::ProbeProxy)),
            (&mut self.proxy_rules_check, Some(Job::ReadProxyRules)),
        ] {
            if timer.try_start(now, job.is_some().then_some(now)) {
                jobs.extend(job);
            }
        }

        jobs
    }

    /// Whether a [`Job::CheckForwarding`] is due.
    pub(super) fn start_forwarding_check(&mut self, now: Duration, has_table: bool) -> bool {
        self.forwarding.try_start(now, has_table.then_some(now))
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let timers = [
            &self.api_server,
            &self.forwarding,
            &self.proxy_probe,
            &self.proxy_rules_check,
        ]
        .map(JobTimer::next_deadline);
        let others = [
            self.lbnode.next_deadline(),
            self.suspects.next_deadline(),
            self.bypass.next_deadline(),
            self.routes.next_deadline(),
            self.port_filter.next_deadline(),
        ];
        timers.into_iter().chain(others).flatten().min()
    }

    /// Returns whether a full sync is necessary.
    pub(super) fn handle_result(&mut self, ctx: &mut Context, result: JobResult) -> bool {
        let (now, metrics, observed) = (ctx.now.uptime, &ctx.metrics, &mut ctx.job_results);
        match result {
            JobResult::LbNode(result) => {
                metrics.client.update_errors.inc_by(result.is_err().into());
                self.lbnode.record_result(now, result);
                false
            }
            JobResult::Suspect(name, suspect, has_answered) => {
                self.suspects
                    .record_result(name, suspect, has_answered, &mut observed.suspect_answers)
            }
            JobResult::Bypass(result) => {
                self.bypass.record_result(now, result);
                false
            }
            JobResult::Forwarding(_) => {
                self.forwarding.finish(now + CHECK_INTERVAL);
                false
            }
            JobResult::PortFilter(expected) => {
                self.port_filter.finish(now + PORT_FILTER_CHECK_INTERVAL);
                observed.lost_port_filter = expected;
                false
            }
            JobResult::ApiServer(has_answered) => {
                self.api_server.finish(now + API_PROBE_INTERVAL);
                replace_if_changed(&mut observed.is_api_reachable, has_answered)
            }
            JobResult::Proxy(answer) => {
                let health = self.proxy_health.get_or_insert_default();
                let is_fault_changed = replace_if_changed(&mut observed.proxy_fault, health.record_probe(now, answer));
                self.proxy_probe.finish(now + health.probe_interval(now));
                replace_if_changed(&mut observed.proxy_answer, Some(answer)) || is_fault_changed
            }
            JobResult::ProxyRules(has_rules_now) => {
                self.proxy_health
                    .get_or_insert(ProxyHealth::new(has_rules_now == Some(true)));
                let has_rules = self.proxy_rules.record_reading(now, has_rules_now);
                self.proxy_rules_check.finish(now + self.proxy_rules.poll_interval());
                replace_if_changed(&mut observed.has_proxy_rules, has_rules)
            }
            JobResult::Routes(state) => {
                let (sessions, causes) = self
                    .routes
                    .record_snapshot(now, state, observed.sessions.as_ref(), metrics);
                let are_causes_changed =
                    causes.is_some_and(|causes| replace_if_changed(&mut observed.unadvertised, causes));
                replace_if_changed(&mut observed.sessions, sessions) || are_causes_changed
            }
        }
    }
}

/// Stores a value, and returns whether it has changed.
fn replace_if_changed<T: PartialEq>(slot: &mut T, value: T) -> bool {
    std::mem::replace(slot, value) != *slot
}
