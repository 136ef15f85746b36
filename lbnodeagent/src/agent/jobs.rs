//! Work that takes too long for a turn. The agent decides when a job is due, its host runs it, and the result is an input.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::lbnode::LBNodeStatus;
use daemon::WriteError;

use super::situation::Situation;
use crate::dataplane::bypass::jobs::{SuspectProbes, TableChange, TableWriter};
use crate::dataplane::bypass::{Suspect, Suspects, Wanted};
use crate::dataplane::forwarding::evidence::Probe;
use crate::dataplane::forwarding::{CHECK_INTERVAL, Check};
use crate::dataplane::port_filter::Fingerprint;
use crate::dataplane::proxy::{ProxyAnswer, ProxyHealth, ProxyRules};
use crate::report::lbnode::{Owner, StatusWriter};
use crate::report::routing::{Daemon, DaemonMonitor, DaemonState};
use crate::timer::Timer;

/// Time between probes of the API server while no other node is heard.
const API_SERVER: Duration = Duration::from_secs(5);
/// Time between checks of the port filter's table.
const PORT_FILTER_INTERVAL: Duration = Duration::from_secs(2);

/// Work that runs beside the turns.
#[derive(Debug)]
pub enum Job {
    /// Write the LBNode, after the write before it.
    WriteLbNode(Option<Owner>, Arc<LBNodeStatus>),
    /// Probe a node that may be dead.
    ProbeSuspect(String, Suspect),
    /// Have new connections bypass Pods of dead nodes.
    Bypass(TableChange),
    /// Run these probes, and read the table that forwards packets.
    CheckForwarding(Vec<Probe>),
    /// Check whether the table of the port filter still has this fingerprint.
    CheckPortFilter(Fingerprint),
    /// Probe the API server.
    ProbeApiServer,
    /// Probe this health port of kube-proxy.
    ProbeProxy(u16),
    /// Look for kube-proxy's rules in the kernel.
    ReadProxyRules,
    /// Ask the routing daemon about these VIPs.
    ReadRoutes(Daemon, BTreeSet<IpAddr>),
}

impl Job {
    /// A write of the LBNode, which belongs to this node's Node.
    pub(super) fn write(known: &Situation, status: Arc<LBNodeStatus>) -> Self {
        let owner = known.cluster.uid(known.node()).map(|uid| Owner {
            node: known.node().to_owned(),
            uid: uid.to_owned(),
        });
        Self::WriteLbNode(owner, status)
    }
}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum JobResult {
    /// Whether the LBNode was written.
    LbNode(Result<(), WriteError>),
    /// Whether a suspect has answered.
    Suspect(String, Suspect, bool),
    /// Whether the kernel bypasses the dead Pods.
    Bypass(io::Result<()>),
    /// The state of the table that forwards packets.
    Forwarding(Check),
    /// The expected fingerprint of the port filter, if the kernel has another one.
    PortFilter(Option<Fingerprint>),
    /// Whether the API server has answered.
    ApiServer(bool),
    /// The answer of kube-proxy.
    Proxy(ProxyAnswer),
    /// Whether kube-proxy's rules are in the kernel, if that is known. An agent needs this before its first turn.
    ProxyRules(Option<bool>),
    /// The state of the routing daemon.
    Routes(DaemonState),
}

/// The state of the agent's parts from which jobs follow.
pub(super) struct Demand<'a> {
    pub(super) status: Option<&'a Arc<LBNodeStatus>>,
    pub(super) suspects: &'a Suspects,
    pub(super) bypassed: Option<&'a Arc<Wanted>>,
    pub(super) routed: &'a BTreeSet<IpAddr>,
    pub(super) is_alone: bool,
    pub(super) port_filter: Option<Fingerprint>,
}

/// The due times of all jobs.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    lbnode: StatusWriter,
    suspects: SuspectProbes,
    bypass: TableWriter,
    routes: DaemonMonitor,
    port_filter: Timer,
    api_server: Timer,
    forwarding: Timer,
    proxy_probe: Timer,
    proxy_health: Option<ProxyHealth>,
    rules_read: Timer,
    rules: ProxyRules,
}

impl Jobs {
    /// The jobs that are due.
    pub(super) fn start(&mut self, known: &mut Situation, demand: &Demand<'_>) -> Vec<Job> {
        let now = known.now.at;
        let mut jobs = Vec::from_iter(self.bypass.start(now, demand.bypassed).map(Job::Bypass));
        let suspects = self.suspects.start(now, demand.suspects, &mut known.observed.answers);
        jobs.extend(
            suspects
                .into_iter()
                .map(|(name, suspect)| Job::ProbeSuspect(name, suspect)),
        );
        if let Some(status) = demand.status.filter(|status| self.lbnode.start(now, status)) {
            jobs.push(Job::write(known, status.clone()));
        }
        if let Some(daemon) = &known.settings.routing_daemon
            && self.routes.start(now, !demand.routed.is_empty())
        {
            jobs.push(Job::ReadRoutes(daemon.clone(), demand.routed.clone()));
        }
        for (timer, job) in [
            (&mut self.port_filter, demand.port_filter.map(Job::CheckPortFilter)),
            (&mut self.api_server, demand.is_alone.then_some(Job::ProbeApiServer)),
            (&mut self.proxy_probe, known.settings.proxy_port.map(Job::ProbeProxy)),
            (&mut self.rules_read, Some(Job::ReadProxyRules)),
        ] {
            if timer.start(now, job.is_some().then_some(now)) {
                jobs.extend(job);
            }
        }
        jobs
    }

    /// Whether a [`Job::CheckForwarding`] is due.
    pub(super) fn start_forwarding_check(&mut self, now: Duration, has_table: bool) -> bool {
        self.forwarding.start(now, has_table.then_some(now))
    }

    /// When the next job is due.
    pub(super) fn due(&self) -> Option<Duration> {
        let timers = [&self.api_server, &self.forwarding, &self.proxy_probe, &self.rules_read].map(Timer::due);
        let others = [
            self.lbnode.due(),
            self.suspects.due(),
            self.bypass.due(),
            self.routes.due(),
            self.port_filter.due(),
        ];
        timers.into_iter().chain(others).flatten().min()
    }

    /// Takes the result of a job. Returns whether everything has to be decided again.
    pub(super) fn done(&mut self, known: &mut Situation, result: JobResult) -> bool {
        let (now, metrics, observed) = (known.now.at, &known.metrics, &mut known.observed);
        match result {
            JobResult::LbNode(result) => {
                metrics.client.update_errors.inc_by(result.is_err().into());
                self.lbnode.done(now, result);
                false
            }
            JobResult::Suspect(name, suspect, answers) => {
                self.suspects.done(name, suspect, answers, &mut observed.answers)
            }
            JobResult::Bypass(result) => {
                self.bypass.done(now, result);
                false
            }
            JobResult::Forwarding(_) => {
                self.forwarding.done(now + CHECK_INTERVAL);
                false
            }
            JobResult::PortFilter(lost) => {
                self.port_filter.done(now + PORT_FILTER_INTERVAL);
                observed.lost_port_filter = lost;
                false
            }
            JobResult::ApiServer(answers) => {
                self.api_server.done(now + API_SERVER);
                update(&mut observed.is_api_reachable, answers)
            }
            JobResult::Proxy(answer) => {
                let health = self.proxy_health.get_or_insert_default();
                let is_ailment_new = update(&mut observed.proxy, health.hear(now, answer));
                self.proxy_probe.done(now + health.interval(now));
                update(&mut observed.proxy_answer, Some(answer)) || is_ailment_new
            }
            JobResult::ProxyRules(reading) => {
                self.proxy_health.get_or_insert(ProxyHealth::new(reading == Some(true)));
                let has_rules = self.rules.read(now, reading);
                self.rules_read.done(now + self.rules.interval());
                update(&mut observed.has_rules, has_rules)
            }
            JobResult::Routes(state) => {
                let (sessions, causes) = self.routes.done(now, state, observed.sessions.as_ref(), metrics);
                let are_causes_new = causes.is_some_and(|causes| update(&mut observed.unadvertised, causes));
                update(&mut observed.sessions, sessions) || are_causes_new
            }
        }
    }
}

/// Stores a value, and returns whether it has changed.
fn update<T: PartialEq>(known: &mut T, value: T) -> bool {
    std::mem::replace(known, value) != *known
}
