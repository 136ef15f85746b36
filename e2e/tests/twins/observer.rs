//! Runs the clients during a step, and turns what they saw into alarms.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::wait_until;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::alarm::{Alarm, Fault};
use super::cluster::Cluster;
use super::events::Step;
use super::services::{Pods, Policy, Pool, ServiceOption, Side, TestService};
use super::traffic::{
    Attempt, Client, Clients, DATAGRAM_INTERVAL, OpenConnection, Outcome, Path, Port, Reply, UdpSession,
};
use super::verdicts::{self, BURST_SIZE};
use crate::fixtures::LONG_TIMEOUT;

/// Each path gets one attempt in a round. The paths start in groups, so that they don't wait for each other.
const ROUND_TIME: Duration = Duration::from_millis(1250);
const GROUPS_PER_ROUND: u32 = 5;
/// How long the clients keep watching after a step has been carried out.
const WATCH_TIME: Duration = Duration::from_secs(10);
const BURST_PAUSE: Duration = Duration::from_millis(40);
/// For each Service and IP family.
const OPEN_CONNECTIONS: usize = 2;
/// For each path of a twin, before and after the agents start.
const BASELINE_SIZE: u32 = 6;
/// The number of datagrams that a failing UDP session sends after the step, so that a slow kube-proxy can catch up.
const RECOVERY_DATAGRAMS: usize = 20;

type Attempts = BTreeMap<Path, Vec<Attempt>>;
type UdpTask = JoinHandle<io::Result<UdpSession>>;

/// The clients' results for one step.
pub(super) struct Observation {
    pub(super) alarms: Vec<Alarm>,
    /// The paths on which admitted clients keep failing, although a Pod could serve them.
    pub(super) unserved: Vec<Path>,
}

pub(super) struct Observer {
    clients: Clients,
    paths: Vec<Path>,
    has_watched: Cell<bool>,
}

impl Observer {
    pub(super) fn start(cluster: &Cluster<'_>) -> Result<Self> {
        let paths = cluster.services.iter().flat_map(|service| {
            let has_policy = cluster.setups.has("network-policy") && service.pods != Pods::HostNetwork;
            Path::all_to(*service, has_policy || service.has(ServiceOption::Ranges))
        });
        Ok(Self {
            clients: Clients::start(cluster.lab)?,
            paths: paths.collect(),
            has_watched: Cell::new(false),
        })
    }

    /// Waits until each twin does what kube-proxy promises. A broken twin would hide the faults of its Service.
    pub(super) async fn wait_for_working_twins(&self, cluster: &Cluster<'_>) -> Result<()> {
        let paths = self
            .paths
            .iter()
            .filter(|path| !cluster.setups.breaks_plain_layer_2(path));
        let expectations: Vec<_> = paths
            .filter_map(|path| Some((*path, expect_of_twin(cluster, path)?)))
            .collect();

        wait_until("the twins work", LONG_TIMEOUT, async || {
            let samples = expectations
                .iter()
                .map(|(path, _)| self.clients.sample((*path, Side::Twin), BASELINE_SIZE, BURST_PAUSE));
            let mut failures = Vec::new();
            for ((path, is_expected), outcomes) in expectations.iter().zip(join_all(samples).await) {
                let unexpected = outcomes.iter().find(|outcome| !is_expected(outcome));
                failures.extend(unexpected.map(|it| format!("\n  the twin of {}, {path}: {it:?}", path.service)));
            }
            ensure!(failures.is_empty(), "{}", failures.concat());
            Ok(())
        })
        .await
    }

    /// Carries out a step under traffic.
    pub(super) async fn watch(&self, cluster: &mut Cluster<'_>, step: Step) -> Result<Observation> {
        let (done_sender, done) = watch::channel(false);
        let (connections, udp_sessions) = self.start_sessions(cluster, step, &done).await;
        let target_ips = cluster.lab.addresses(&cluster.target.ns, None)?;
        let is_flooded = |path: &&Path| cluster.setups.has("bridge") && lacks_twin_owner(cluster, path);
        let flooded_twins: BTreeSet<_> = self.paths.iter().filter(is_flooded).collect();
        cluster.moved_twins.clear();
        if !self.has_watched.replace(true) {
            // The routes to our VIPs are still arriving, one node after another.
            let routed = cluster.services.iter().filter(|service| service.pool == Pool::Routed);
            cluster.moved_twins.extend(routed);
        }

        let act = async {
            sleep(DATAGRAM_INTERVAL).await;
            let result = step.apply(cluster).await;
            // A port may be open for less than a round.
            let strangers = self.paths.iter().filter(|path| path.client == Client::Stranger);
            let (at_once, ()) = tokio::join!(self.compare(strangers, 1), sleep(WATCH_TIME));
            done_sender.send_replace(true);
            result.map(|()| at_once)
        };
        let (at_once, mut rounds) = tokio::join!(act, self.run_rounds(&done));
        for (path, attempts) in at_once? {
            rounds.entry(path).or_default().extend(attempts);
        }
        cluster.check_agents_run()?;

        let (mut found, unserved) = self.confirm_failures(cluster, &rounds).await;
        // A twin on the flushed node fails for the whole step, so one on another node sets no fair limit. Nor does a
        // twin that began the step without an owner, and was served by accident.
        found.retain(|(fault, path, _)| {
            *fault != Fault::Outage || !(step.resets_node() || flooded_twins.contains(path))
        });
        found.extend(
            rounds
                .iter()
                .filter_map(|(path, attempts)| find_wrong_reply(*path, attempts)),
        );
        found.extend(find_broken_connections(cluster, connections, &target_ips).await?);
        found.extend(find_worse_udp_sessions(cluster, udp_sessions).await?);

        let to_alarm = |(fault, path, detail)| Alarm {
            setups: cluster.setups.clone(),
            step,
            fault,
            path: Some(path),
            detail,
        };
        let alarms = found.into_iter().map(to_alarm).collect();
        Ok(Observation { alarms, unserved })
    }

    async fn start_sessions(
        &self,
        cluster: &Cluster<'_>,
        step: Step,
        done: &watch::Receiver<bool>,
    ) -> (Vec<OpenConnection>, Vec<(Path, [UdpTask; 2])>) {
        let paths =
            self.paths.iter().copied().filter(|path| {
                path.client == Client::Outside && cluster.has_live_pod(path.service) && !step.resets_node()
            });
        let (tcp, udp): (Vec<_>, Vec<_>) = paths.partition(|path| path.port == Port::Tcp);

        let tcp = tcp.repeat(OPEN_CONNECTIONS);
        let connections = join_all(tcp.iter().map(|path| self.clients.open_connection(*path, done.clone()))).await;
        let sessions = udp
            .into_iter()
            .filter(|path| !cluster.setups.breaks_plain_layer_2(path))
            .map(|path| {
                let start = |side| self.clients.start_udp_session((path, side), done.clone());
                (path, [Side::Ours, Side::Twin].map(start))
            });
        (connections.into_iter().flatten().collect(), sessions.collect())
    }

    async fn run_rounds(&self, done: &watch::Receiver<bool>) -> Attempts {
        let mut pending = Vec::new();
        while !*done.borrow() {
            for group in self.paths.chunks(self.paths.len().div_ceil(GROUPS_PER_ROUND as usize)) {
                pending.extend(
                    group
                        .iter()
                        .map(|path| (*path, self.clients.compare(*path, 1, Duration::ZERO))),
                );
                sleep(ROUND_TIME / GROUPS_PER_ROUND).await;
            }
        }

        let mut rounds = Attempts::new();
        for (path, attempts) in pending {
            rounds.entry(path).or_default().extend(attempts.await);
        }
        rounds
    }

    async fn compare(&self, paths: impl Iterator<Item = &Path>, count: u32) -> Attempts {
        let bursts = paths.map(async |path| (*path, self.clients.compare(*path, count, BURST_PAUSE).await));
        join_all(bursts).await.into_iter().collect()
    }

    /// Drops the alarms about a silent `check` whose clients are served again, because `check` may have been right.
    pub(super) async fn confirm_silence(&self, mut alarms: Vec<Alarm>) -> Vec<Alarm> {
        let silent_path = |alarm: &Alarm| alarm.path.filter(|_| alarm.fault == Fault::SilentCheck);
        let paths: Vec<_> = alarms.iter().filter_map(silent_path).collect();
        let bursts = self.compare(paths.iter(), BASELINE_SIZE).await;

        alarms.retain(|alarm| silent_path(alarm).is_none_or(|path| verdicts::is_unserved(&bursts[&path])));
        alarms
    }

    /// Sends bursts on the paths that look bad. Returns the faults, and the paths that serve nobody.
    async fn confirm_failures(&self, cluster: &Cluster<'_>, rounds: &Attempts) -> (Vec<Found>, Vec<Path>) {
        let lacks_replies = |path: &Path| cluster.has_live_pod(path.service) && verdicts::ended_unserved(&rounds[path]);
        let is_comparable =
            |path: &Path| !cluster.setups.breaks_plain_layer_2(path) && !lacks_twin_owner(cluster, path);
        let suspects = self.paths.iter().filter(|path| {
            let has_losses = verdicts::had_outage(&rounds[path]) || verdicts::ended_with_losses(&rounds[path]);

            path.client != Client::Stranger
                && !depends_on_luck(cluster, path)
                && (lacks_replies(path) || (has_losses && is_comparable(path)))
        });
        let first = self.compare(suspects, BURST_SIZE).await;

        let is_suspicious = |path: &&Path| {
            let burst = &first[path];
            let had_outage = verdicts::had_outage(&rounds[path]) && verdicts::is_twin_flawless(burst);
            is_comparable(path) && (verdicts::is_burst_worse(burst) || had_outage)
        };
        let second = self.compare(first.keys().filter(is_suspicious), BURST_SIZE).await;

        let mut found = Vec::new();
        for (path, burst) in &second {
            let bursts = [&first[path], burst];
            let fault = if bursts.iter().all(|it| verdicts::is_burst_worse(it)) {
                Fault::WorseThanTwin
            } else if verdicts::had_outage(&rounds[path]) && bursts.iter().all(|it| verdicts::is_twin_flawless(it)) {
                Fault::Outage
            } else {
                continue;
            };
            let detail = format!(
                "{}, then {}",
                verdicts::describe(&rounds[path]),
                verdicts::describe(burst)
            );
            found.push((fault, *path, detail));
        }

        let unserved = first
            .iter()
            .filter(|(path, burst)| lacks_replies(path) && verdicts::is_unserved(burst));
        (found, unserved.map(|(path, _)| *path).collect())
    }
}

type Found = (Fault, Path, String);

/// The expected outcome on a twin's path, or `None` if its node can't reach a Pod.
fn expect_of_twin(cluster: &Cluster<'_>, path: &Path) -> Option<fn(&Outcome) -> bool> {
    let (service, nodes) = (path.service, cluster.choose_twin_nodes(path.service));
    let node = nodes.first()?;
    if path.client == Client::Stranger {
        Some(|outcome| outcome.reply().is_none())
    } else if !cluster.has_live_pod(service) {
        Some(|outcome| *outcome == Outcome::Refused)
    } else if service.policy == Policy::Cluster || cluster.has_pod_on(service, node) {
        Some(|outcome| outcome.reply().is_some())
    } else {
        None
    }
}

/// If no node may own a twin, its frames go to an unused MAC address. A bridged node serves them all the same.
fn lacks_twin_owner(cluster: &Cluster<'_>, path: &Path) -> bool {
    path.service.pool != Pool::Routed && cluster.choose_twin_nodes(path.service).is_empty()
}

/// With session affinity, kube-proxy keeps the Pod that it chose at random, even if the client can't reach that Pod.
fn depends_on_luck(cluster: &Cluster<'_>, path: &Path) -> bool {
    let has_unreachable_pod = cluster.is_target_down || cluster.setups.breaks_plain_layer_2(path);
    path.service.has(ServiceOption::Affinity) && path.service.policy == Policy::Cluster && has_unreachable_pod
}

/// One reply is enough: to a stranger whom the twin never answers, or from another application.
fn find_wrong_reply(path: Path, attempts: &[Attempt]) -> Option<Found> {
    let mut pods = attempts.iter().filter_map(|it| Some(&it.ours.reply()?.pod));
    let (fault, pod) = if path.client == Client::Stranger {
        let is_twin_closed = attempts.iter().all(|it| it.twin.reply().is_none());
        (Fault::Exposure, pods.next().filter(|_| is_twin_closed)?)
    } else {
        (
            Fault::WrongPod,
            pods.find(|pod| !pod.starts_with(&path.service.pods.app()))?,
        )
    };
    Some((fault, path, format!("{pod} replied: {}", verdicts::describe(attempts))))
}

/// Plain layer 2 keeps a connection while its address stays on the same nodes. The README promises that for moves too,
/// if the nodes share a subnet.
fn must_keep_connections(cluster: &Cluster<'_>, service: TestService) -> bool {
    let shares_subnet = match service.pool {
        Pool::Lan => true,
        Pool::Routed => !cluster.setups.has("two-racks"),
        Pool::Vlan | Pool::VlanWithoutGateway => cluster.setups.has("vlan-with-node-ips"),
    };
    !cluster.choose_twin_nodes(service).is_empty() && (shares_subnet || !cluster.moved_twins.contains(&service))
}

/// On a bridge, kube-proxy can't pass a connection to another node's host network. Such a connection opens only while
/// the router uses the MAC address of a second NIC, and ends with that.
fn has_bypassed_bridge(cluster: &Cluster<'_>, path: &Path, reply: &Reply) -> bool {
    let is_proxied = path.service.pods == Pods::HostNetwork && reply.source != Some(path.client_ip());
    is_proxied && cluster.setups.has("bridge") && cluster.setups.has("second-nic")
}

async fn find_broken_connections(
    cluster: &Cluster<'_>,
    connections: Vec<OpenConnection>,
    target_ips: &[IpAddr],
) -> Result<Vec<Found>> {
    let mut found = Vec::new();
    for OpenConnection {
        path,
        first_reply,
        task,
    } in connections
    {
        let has_live_pod = cluster
            .pods
            .iter()
            .any(|pod| pod.name == first_reply.pod && cluster.is_up(pod.node));
        let has_lost_proxy = cluster.is_target_down && first_reply.source.is_some_and(|ip| target_ips.contains(&ip));
        let is_exempt = has_lost_proxy || has_bypassed_bridge(cluster, &path, &first_reply);
        if !has_live_pod || is_exempt || !must_keep_connections(cluster, path.service) {
            task.abort();
        } else if let Err(error) = task.await? {
            found.push((Fault::BrokenConnection, path, format!("{first_reply:?}: {error}")));
        }
    }
    Ok(found)
}

async fn find_worse_udp_sessions(cluster: &Cluster<'_>, sessions: Vec<(Path, [UdpTask; 2])>) -> Result<Vec<Found>> {
    let live_pods: BTreeSet<_> = cluster.pods.iter().map(|pod| pod.name.as_str()).collect();
    let is_live = |pod: &str| live_pods.contains(pod);
    let describe = |pods: &[Option<String>]| -> String {
        let letter = |pod: &Option<String>| pod.as_deref().map_or('.', |pod| if is_live(pod) { 'S' } else { 'o' });
        pods.iter().map(letter).collect()
    };

    let mut worse = Vec::new();
    for (path, [ours, twin]) in sessions {
        let (ours, twin) = (ours.await??, twin.await??);
        let is_comparable = !depends_on_luck(cluster, &path) && !lacks_twin_owner(cluster, &path);
        if is_comparable && verdicts::is_udp_session_worse([&ours.pods, &twin.pods], is_live) {
            let [first, second] = [&ours, &twin].map(|session| describe(&session.pods));
            worse.push((path, ours, format!("{first} beside {second} (o: an old Pod)")));
        }
    }

    let last_pods = join_all(worse.iter().map(|(_, session, _)| session.resume(RECOVERY_DATAGRAMS))).await;
    let found = worse.into_iter().zip(last_pods).map(|((path, _, detail), pod)| {
        let fault = if pod.as_deref().is_some_and(is_live) {
            Fault::UdpOutage
        } else {
            Fault::WorseUdpSession
        };
        (fault, path, detail)
    });
    Ok(found.collect())
}
