//! Decides when each background job is due, and records the results in the context.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::lbnode::LBNodeStatus;
use dataplane::kube_proxy::{ProxyHealthTracker, ProxyRulesTracker};
use dataplane::return_routing::arp_check::UnnumberedSubnet;
use decisions::Uptime;
use decisions::placement::reconcile_scope::LinkAddress;
use liveness::agent_exit::{ExitProbe, ExitProber};
use liveness::dead_nodes::SuspectNodes;
use liveness::dead_nodes::prober::SuspectProber;
use liveness::job_timer::JobTimer;
use liveness::timers::ISOLATION_PROBE_INTERVAL;

use super::context::Context;
use super::job::{Job, JobResult};
use crate::report::bgp_monitor::{DaemonMonitor, needed_families};
use crate::report::lbnode_status::StatusWriteScheduler;

/// The time between ARP checks in subnets where this node has no IP of its own. It matches the kernel's ARP
/// retransmission interval.
const ARP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time between checks of the nftables tables, the DSR counters and the DSR paths to peers.
const TABLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time between gateway checks. The kernel needs three seconds to mark a neighbour as failed.
const GATEWAY_CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// The agent state that determines which jobs are needed.
pub(crate) struct JobInputs<'a> {
    pub(crate) status: Option<&'a Arc<LBNodeStatus>>,
    pub(crate) suspects: &'a SuspectNodes,
    pub(crate) routed: &'a BTreeSet<IpAddr>,
    pub(crate) gateways: BTreeSet<LinkAddress>,
    pub(crate) is_isolated: bool,
    pub(crate) unnumbered: Vec<UnnumberedSubnet>,
}

/// The deadlines of all jobs.
#[derive(Debug, Default)]
pub(crate) struct JobScheduler {
    lbnode: StatusWriteScheduler,
    suspects: SuspectProber,
    exits: ExitProber,
    routes: DaemonMonitor,
    api_server: JobTimer,
    tables: JobTimer,
    gateways: JobTimer,
    /// The gateways that didn't respond in the latest check.
    unresolved_gateways: BTreeSet<LinkAddress>,
    proxy_probe: JobTimer,
    proxy_health: Option<ProxyHealthTracker>,
    proxy_rules_check: JobTimer,
    proxy_rules: ProxyRulesTracker,
    arp: JobTimer,
}

impl JobScheduler {
    pub(crate) const fn daemon_monitor(&self) -> &DaemonMonitor {
        &self.routes
    }

    pub(crate) fn set_exit_probes(&mut self, probes: impl Iterator<Item = ExitProbe>) {
        self.exits.set_probes(probes);
    }

    pub(crate) fn start_due_jobs(&mut self, ctx: &mut Context, inputs: &JobInputs<'_>) -> Vec<Job> {
        let now = ctx.now.uptime;
        let mut jobs = Vec::new();
        let answers = &mut ctx.job_results.suspect_answers;
        for (name, suspect) in self.suspects.start_due_probes(now, inputs.suspects, answers) {
            jobs.push(Job::ProbeSuspect(name, suspect));
        }
        jobs.extend(self.exits.start_due_probes(now).into_iter().map(Job::ProbeExit));

        if let Some(status) = inputs.status.filter(|status| self.lbnode.start_if_due(now, status)) {
            jobs.push(lbnode_write_job(ctx, status.clone()));
        }
        if let Some(daemon) = &ctx.settings.routing_daemon
            && self.routes.start_if_due(now)
        {
            let families = needed_families(&ctx.cluster, ctx.node_name(), inputs.routed);
            jobs.push(Job::ReadRoutes(daemon.clone(), inputs.routed.clone(), families));
        }

        let gateway_check =
            (!inputs.gateways.is_empty()).then(|| Job::CheckGateways(inputs.gateways.clone(), self.gateways.runs));
        let arp_check =
            (!inputs.unnumbered.is_empty()).then(|| Job::CheckArp(inputs.unnumbered.clone(), self.arp.runs));
        for (timer, job) in [
            (&mut self.gateways, gateway_check),
            (&mut self.api_server, inputs.is_isolated.then_some(Job::ProbeApiServer)),
            (&mut self.proxy_probe, ctx.settings.proxy_port.map(Job::ProbeProxy)),
            (&mut self.proxy_rules_check, Some(Job::ReadProxyRules)),
            (&mut self.arp, arp_check),
        ] {
            if timer.try_start(now, job.is_some().then_some(now)) {
                jobs.extend(job);
            }
        }

        jobs
    }

    /// Whether a [`Job::CheckTables`] is due. If it is, the job is marked as running.
    pub(crate) fn start_table_check(&mut self, now: Uptime, has_table: bool) -> bool {
        self.tables.try_start(now, has_table.then_some(now))
    }

    pub(crate) fn next_deadline(&self) -> Option<Uptime> {
        let deadlines = [
            self.lbnode.next_deadline(),
            self.suspects.next_deadline(),
            self.exits.next_deadline(),
            self.routes.next_deadline(),
            self.api_server.next_deadline(),
            self.tables.next_deadline(),
            self.gateways.next_deadline(),
            self.proxy_probe.next_deadline(),
            self.proxy_rules_check.next_deadline(),
            self.arp.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Records a job's result and schedules its next run. Returns whether a full sync is needed.
    pub(crate) fn handle_result(&mut self, ctx: &mut Context, result: JobResult) -> bool {
        let now = ctx.now.uptime;
        let metrics = &ctx.metrics;
        let results = &mut ctx.job_results;

        match result {
            JobResult::LbNode(result) => {
                metrics.client.update_errors.inc_by(result.is_err().into());
                self.lbnode.record_result(now, result);
                false
            }
            JobResult::Suspect(name, suspect, has_answered) => {
                self.suspects
                    .record_result(name, suspect, has_answered, &mut results.suspect_answers)
            }
            JobResult::Exit(probe, has_exited) => {
                self.exits.finish(now, &probe);
                has_exited
            }
            JobResult::TableWritten(table, outcome) => {
                ctx.tables.finish_write(now, table, outcome);
                false
            }
            JobResult::TablesChecked {
                mismatches,
                has_proxy_rules,
                has_host_ports,
                ..
            } => {
                self.tables.finish(now + TABLE_CHECK_INTERVAL);
                for (table, expected) in mismatches {
                    ctx.tables.record_mismatch(table, &expected);
                }
                let is_changed = self.handle_result(ctx, JobResult::HostPorts(has_host_ports));
                self.handle_result(ctx, JobResult::ProxyRules(has_proxy_rules)) || is_changed
            }
            JobResult::HostPorts(found) => {
                found.is_some_and(|found| replace_if_changed(&mut results.has_host_ports, found))
            }
            JobResult::UnresolvedGateways(unresolved) => {
                self.gateways.finish(now + GATEWAY_CHECK_INTERVAL);
                // Require two consecutive failures. A single one may be stale, or the request may still be in progress.
                let silent = &unresolved & &self.unresolved_gateways;
                self.unresolved_gateways = unresolved;
                replace_if_changed(&mut results.silent_gateways, silent)
            }
            JobResult::ApiServer(has_answered) => {
                self.api_server.finish(now + ISOLATION_PROBE_INTERVAL);
                replace_if_changed(&mut results.is_api_reachable, has_answered)
            }
            JobResult::LinkSysctls(sysctls) => {
                self.arp.finish(now + ARP_CHECK_INTERVAL);
                replace_if_changed(&mut results.link_sysctls, sysctls)
            }
            JobResult::Proxy { answer, is_kube_proxy } => {
                let health = self.proxy_health.get_or_insert_default();
                let is_fault_changed = replace_if_changed(&mut results.proxy_fault, health.record_probe(now, answer));
                self.proxy_probe.finish(now + health.probe_interval(now));
                let has_had_rules = results.has_proxy_rules == Some(true) || results.misses_proxy_rules;
                let expects_rules = health.expects_rules(now, is_kube_proxy, has_had_rules);
                let is_expectation_changed = replace_if_changed(&mut results.expects_proxy_rules, expects_rules);
                replace_if_changed(&mut results.proxy_answer, Some(answer))
                    || is_fault_changed
                    || is_expectation_changed
            }
            JobResult::ProxyRules(has_rules_now) => {
                self.proxy_health
                    .get_or_insert(ProxyHealthTracker::new(has_rules_now == Some(true)));
                let has_rules = self.proxy_rules.record_reading(now, has_rules_now);
                self.proxy_rules_check.finish(now + self.proxy_rules.poll_interval());
                let is_changed = replace_if_changed(&mut results.misses_proxy_rules, self.proxy_rules.is_missing());
                replace_if_changed(&mut results.has_proxy_rules, has_rules) || is_changed
            }
            JobResult::Routes(snapshot) => {
                let previous = results.sessions.as_ref();
                let (sessions, causes) = self.routes.record_snapshot(now, snapshot, previous, metrics);
                let is_changed = causes.is_some_and(|causes| replace_if_changed(&mut results.unadvertised, causes));
                replace_if_changed(&mut results.sessions, sessions) || is_changed
            }
        }
    }
}

/// Builds a job that writes the LBNode, with an owner reference to this node's Node object.
pub(crate) fn lbnode_write_job(ctx: &Context, status: Arc<LBNodeStatus>) -> Job {
    let node = ctx.cluster.node(ctx.node_name());
    Job::WriteLbNode(node.and_then(|node| node.uid.clone()), status)
}

/// Stores a value, and returns whether it has changed.
fn replace_if_changed<T: PartialEq>(slot: &mut T, value: T) -> bool {
    std::mem::replace(slot, value) != *slot
}
