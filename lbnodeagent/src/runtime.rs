//! The runtime of the agent: carries out its effects and passes events to it. Nothing is decided here.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use crds::event::LBNODEAGENT;
use crds::state::AgentState;
use daemon::{Question, Questions, Ready, Reporter, Selection};
use decisions::placement::api_cache::{self, Seen};
use futures::future::LocalBoxFuture;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kube::api::Api;
use nix::net::if_::if_nametoindex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::agent::{Agent, Effect, Facts, Host, Input, Job, JobResult, Now, SentOn, Settings};
use crate::dataplane::forwarding::evidence::Probe;
use crate::dataplane::forwarding::{self, Check, TableUpdate};
use crate::dataplane::port_filter::{self, FilterChange, Fingerprint};
use crate::dataplane::{bypass, netfilter, proxy};
use crate::liveness::allowlist::PeerAllowlist;
use crate::liveness::members::{self, Keys, Living, Members, MembersError, Peers};
use crate::liveness::standby::{self, Term, Verdict, Watcher, WatcherError};
use crate::liveness::{isolation, restart};
use crate::report::lbnode;
use crate::report::metrics::Metrics;
use crate::report::routing::DaemonState;
use crate::vips::kernel::{Address, Applied, Change, DummyLink, IPVS_INTERFACE, Kernel, KernelError, Snapshot};
use crate::vips::neighbor::Announcer;
use crate::vips::refresh::Held;
use crate::vips::{contest, probe, routers};

/// How often it is looked whether other nodes still ask this one.
const LOOK_ROUND: Duration = Duration::from_secs(5);
/// How long an agent that ends waits for its last status to be written.
const LAST_WORD: Duration = Duration::from_secs(1);

/// Runs until `stop` resolves, then hands over what this node announces and leaves. `keys` are those of the gossip; `questions` come by HTTP.
///
/// # Errors
/// When gossip or netlink cannot start, or the input streams end.
pub fn run(
    client: Client,
    settings: Settings,
    keys: Keys,
    metrics: Metrics,
    asked: (Ready, Questions),
    stop: LocalBoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    // In boxes, so that who calls this does not compile all of it again.
    Box::pin(live(client, settings, keys, metrics, asked, stop))
}

async fn live(
    client: Client,
    settings: Settings,
    keys: Keys,
    metrics: Metrics,
    (ready, mut questions): (Ready, Questions),
    mut stop: LocalBoxFuture<'static, ()>,
) -> anyhow::Result<()> {
    let kernel = Kernel::connect().context("reaching the kernel; the agent needs NET_ADMIN")?;
    let announcer = Announcer::open()
        .context("announcing addresses; the agent needs NET_RAW")?
        .counting(metrics.sent.clone());
    let known = PeerAllowlist::default();
    let (members, living) = start_gossip(&settings, &keys, &known, &metrics).await?;
    let watcher = start_watching(&settings, keys, &known, &metrics)?;
    let (sender, mut inputs) = mpsc::unbounded_channel();

    let mut host = Linux {
        started: Instant::now(),
        kernel: &kernel,
        members: &members,
        watcher: &watcher,
        announcer: Arc::new(announcer),
        living,
        heard: watcher.verdicts(),
        known,
        reporter: Reporter::new(
            client.clone(),
            LBNODEAGENT,
            &settings.node,
            metrics.client.events_dropped.clone(),
        ),
        ready,
        inputs: sender,
        client,
        settings: Arc::new(settings.clone()),
        peers: watch::Sender::default(),
        held: watch::Sender::default(),
        writing: None,
    };
    watch_all(&host.client, &settings.namespace, &host.reporter, &host.inputs);
    host.start_hearing();
    let mut joining = std::pin::pin!(members.keep_joined(host.peers.subscribe()));
    let gossip = metrics.gossip.clone();
    let mut agent = Agent::new(settings, metrics, generation());
    // Before this node takes part: it could not serve the addresses that it would take.
    let rules = JobResult::ProxyRules(proxy::rules_in_kernel(host.settings.host).await);
    agent.take(host.now(), Input::Done(rules));
    let mut look_round = looking_round();
    loop {
        let wake = agent.wake_at().map(|at| host.started + at);
        let mut is_about_all = true;
        tokio::select! {
            input = inputs.recv() => {
                agent.take(host.now(), input.context("the agent's inputs ended")?);
                is_about_all = false;
            }
            Ok(()) = host.living.changed() => {}
            Ok(()) = host.heard.changed() => {}
            () = kernel.changed() => {}
            () = watcher.taken_over() => {
                tracing::info!("another node announced addresses of this node meanwhile: announcing them again");
                agent.take(host.now(), Input::TakenOver);
                is_about_all = false;
            }
            () = gossip.refused() => {
                tracing::warn!("Dropped a gossip packet that does not decrypt; further ones are not logged");
                continue;
            }
            _ = look_round.tick() => {
                if !agent.looks_round(watcher.asked_in(), gossip.received()) { continue }
            }
            question = questions.next() => {
                tokio::spawn(answer(question, agent.state(host.now()), watcher.terms()));
                continue;
            }
            () = tokio::time::sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => is_about_all = false,
            // memberlist has ended by itself: without it nodes would take each other for dead.
            () = &mut joining => anyhow::bail!("gossip has ended"),
            () = &mut stop => break,
        }
        // Inputs that have piled up meanwhile are decided in one go.
        while let Ok(input) = inputs.try_recv() {
            agent.take(host.now(), input);
        }
        is_about_all |= host.living.has_changed().unwrap_or(true) || host.heard.has_changed().unwrap_or(false);
        agent.turn(&mut host, is_about_all).await?;
    }
    agent.leave(&mut host, members.snapshot().len() > 1).await;
    if let Some(writing) = host.writing {
        let _ = tokio::time::timeout(LAST_WORD, writing).await;
    }
    members.leave().await;
    Ok(())
}

/// Answers what this node knows, and how it watches others, which the watch says.
async fn answer(question: Question, mut state: AgentState, terms: oneshot::Receiver<Vec<Term>>) {
    let terms = terms.await.unwrap_or_default();
    let terms: HashMap<(&str, String), &Term> = terms
        .iter()
        .map(|term| ((term.watched.node.as_str(), term.watched.address.to_string()), term))
        .collect();
    for watch in &mut state.watches {
        if let Some(term) = terms.get(&(watch.node.as_str(), watch.address.clone())) {
            watch.since = Timestamp::now().checked_sub(term.since.elapsed()).ok().map(Time);
            watch.patience = u32::try_from(term.patience.as_millis()).ok();
        }
    }
    question.answer(state);
}

/// Tells this process from those before it on this node.
fn generation() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(1, |since| since.as_secs().max(1))
}

/// Ticks every [`LOOK_ROUND`], and never sooner after a tick that came late.
fn looking_round() -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(LOOK_ROUND);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks
}

async fn start_gossip(
    settings: &Settings,
    keys: &Keys,
    known: &PeerAllowlist,
    metrics: &Metrics,
) -> Result<(Members, watch::Receiver<Living>), MembersError> {
    Members::start(members::Config {
        known: known.clone(),
        refused: metrics.gossip.streams_refused.clone(),
        ..members::Config::new(&settings.node, settings.host, keys.clone())
    })
    .await
}

fn start_watching(
    settings: &Settings,
    keys: Keys,
    known: &PeerAllowlist,
    metrics: &Metrics,
) -> Result<Watcher, WatcherError> {
    Watcher::start(&standby::Config {
        counters: metrics.standby.clone(),
        known: known.clone(),
        ..standby::Config::new(&settings.node, keys)
    })
}

/// Starts all watches. The allocator reports unreadable fields of the kinds that it reads too.
fn watch_all(client: &Client, namespace: &str, reporter: &Reporter, inputs: &mpsc::UnboundedSender<Input>) {
    let all = Selection::default();
    // First, so that the port filter is ready before the agent adds addresses.
    let others = Selection::OTHER_SERVICES;
    daemon::watch(Api::all(client.clone()), others, inputs, Input::OtherService);
    daemon::watch(Api::all(client.clone()), Selection::LOAD_BALANCERS, inputs, |e| {
        Input::Seen(Seen::Service(e))
    });
    daemon::watch(Api::all(client.clone()), all, inputs, |e| Input::Seen(Seen::Node(e)));
    let slices = Selection {
        labels: Some(api_cache::SLICES),
        ..all
    };
    daemon::watch_and_report(Api::all(client.clone()), slices, reporter, inputs, |e| {
        Input::Seen(Seen::Slice(e))
    });
    daemon::watch(Api::namespaced(client.clone(), namespace), all, inputs, |e| {
        Input::Seen(Seen::Group(e))
    });
    daemon::watch(Api::namespaced(client.clone(), namespace), all, inputs, |e| {
        Input::Seen(Seen::Agent(e))
    });
}

/// The interfaces on which the kernel answers ARP for the addresses of all others. Of `arp_ignore` the greater value counts, that of the
/// interface or that of `all` (ip-sysctl). Empty unless kube-proxy is in IPVS mode: nodes can have hundreds of interfaces, and each turn asks.
fn answering_for_all() -> BTreeSet<String> {
    if if_nametoindex(IPVS_INTERFACE).is_err() {
        return BTreeSet::new();
    }
    let conf = std::path::Path::new("/proc/sys/net/ipv4/conf");
    let answers = |interface: &str| {
        let shown = std::fs::read_to_string(conf.join(interface).join("arp_ignore"));
        shown.is_ok_and(|shown| shown.trim() == "0")
    };
    if !answers("all") {
        return BTreeSet::new();
    }
    let interfaces = std::fs::read_dir(conf).into_iter().flatten().flatten();
    let names = interfaces.filter_map(|interface| interface.file_name().into_string().ok());
    names.filter(|name| answers(name)).collect()
}

/// The node on which this process runs.
struct Linux<'a> {
    started: Instant,
    settings: Arc<Settings>,
    client: Client,
    kernel: &'a Kernel,
    members: &'a Members,
    living: watch::Receiver<Living>,
    peers: watch::Sender<Peers>,
    watcher: &'a Watcher,
    heard: watch::Receiver<standby::Verdicts>,
    announcer: Arc<Announcer>,
    held: watch::Sender<Held>,
    /// Hosts that may speak to this agent.
    known: PeerAllowlist,
    reporter: Reporter,
    ready: Ready,
    inputs: mpsc::UnboundedSender<Input>,
    /// The last write of the LBNode.
    writing: Option<JoinHandle<()>>,
}

impl Host for Linux<'_> {
    fn now(&self) -> Now {
        Now::since(self.started)
    }

    fn facts(&mut self) -> Facts {
        let heard = self.heard.borrow_and_update().clone();
        let silent = heard.iter().filter(|(_, verdict)| **verdict == Verdict::Silent);
        let last_signs = silent.filter_map(|(watched, _)| {
            let last = self.watcher.last_sign(watched)?;
            Some((watched.clone(), last.saturating_duration_since(self.started)))
        });
        Facts {
            last_signs: last_signs.collect(),
            living: self.living.borrow_and_update().clone(),
            refusal: self.members.refusal(),
            heard,
            answering_for_all: answering_for_all(),
        }
    }

    async fn look(&mut self) -> Result<Snapshot, KernelError> {
        self.kernel.snapshot().await
    }

    fn held(&mut self, vips: &BTreeSet<IpAddr>) -> Vec<Address> {
        self.kernel.held(vips.iter().copied())
    }

    async fn ensure_dummy(&mut self, name: &str) -> Result<DummyLink, KernelError> {
        self.kernel.ensure_dummy(name).await
    }

    async fn forward(&mut self, update: TableUpdate) -> SentOn {
        if !update.families.is_empty() && !netfilter::is_tracking() {
            return SentOn::NotNow;
        }
        let apply = move || forwarding::nft::apply(&update, bypass::nft::masquerade, forwarding::ELEMENT_TIMEOUT);
        beside(apply).await.map_or_else(SentOn::Refused, |()| SentOn::Done)
    }

    async fn filter_ports(&mut self, change: FilterChange) -> io::Result<Fingerprint> {
        beside(move || port_filter::nft::apply(&change, port_filter::ADDRESS_TIMEOUT)).await
    }

    async fn apply(&mut self, changes: Vec<Change>) -> Vec<Applied> {
        self.kernel.apply(&changes).await
    }

    async fn expects_restart(&mut self) -> bool {
        restart::is_expected(&self.client, &self.settings.namespace).await
    }

    async fn act(&mut self, effect: Effect) {
        match effect {
            Effect::RemoveDummy(name) => {
                if let Err(error) = self.kernel.remove_dummy(&name).await {
                    tracing::warn!(interface = name, %error, "dummy interface not removed");
                }
            }
            Effect::SetHeldVips(change) => self.held.send_modify(|held| change.apply(held)),
            Effect::Announce {
                target,
                repetition,
                verifies,
            } => {
                // Before each round it is verified that this node still holds it there: on that link, which is up, and with that
                // Ethernet address.
                let (announcer, held) = (self.announcer.clone(), self.held.subscribe());
                tokio::spawn(async move {
                    let holds = || held.borrow().get(&target.ip) == Some(&target);
                    announcer.repeat(target, repetition, || !verifies || holds()).await;
                });
            }
            Effect::AnnounceAgain(targets) => {
                let (announcer, held) = (self.announcer.clone(), self.held.subscribe());
                tokio::spawn(async move {
                    for target in targets {
                        // The address may have moved while the link's queue was full.
                        let holds = held.borrow().get(&target.ip) == Some(&target);
                        if holds && let Err(error) = announcer.announce(&target).await {
                            tracing::debug!(vip = %target.ip, link = target.link, %error, "repeated announcement not sent");
                        }
                        // Gossip shares the threads with thousands of these.
                        tokio::task::consume_budget().await;
                    }
                });
            }
            Effect::Ask(places, question) => {
                let (announcer, inputs) = (self.announcer.clone(), self.inputs.clone());
                tokio::spawn(async move {
                    let answer = probe::ask(&announcer, &question).await;
                    let _ = inputs.send(Input::Asked(places, answer));
                });
            }
            Effect::ProbeRivals(question) => {
                let announcer = self.announcer.clone();
                self.spawn_probe(async move { probe::ask(&announcer, &question).await }, Input::Rivals);
            }
            Effect::SolicitRouters(prefixes) => {
                self.spawn_probe(async move { routers::solicit(&prefixes).await }, Input::Advertised);
            }
            Effect::SetPeers(peers) => _ = self.peers.send_replace(peers),
            Effect::SetAllowlist(addresses) => self.known.set(addresses),
            Effect::UpdateMeta(meta) => match self.members.set_meta(&meta).await {
                Ok(0) => {}
                Ok(left_out) => tracing::warn!(left_out, "too many subnets for the gossip: the last ones are left out"),
                Err(error) => tracing::warn!(%error, "metadata not sent to the members"),
            },
            Effect::Watch(watching) => self.watcher.watch(watching),
            Effect::SetAlerted(members) => self.watcher.tell(members),
            Effect::Forget(watched) => self.watcher.forget(watched),
            Effect::EmitEvent(object, notice) => self.reporter.tell_of(*object, &notice),
            Effect::Ready(ready) => self.ready.set(ready),
            Effect::Start(job) => self.start(job),
            Effect::Pause(pause) => tokio::time::sleep(pause).await,
        }
    }
}

impl Linux<'_> {
    /// Starts to hear which hosts claim addresses that this node announces.
    fn start_hearing(&self) {
        let (held, inputs) = (self.held.subscribe(), self.inputs.clone());
        let report = move |place, mac| _ = inputs.send(Input::Claimed(place, mac));
        tokio::spawn(async move {
            let Err(error) = contest::keep_hearing(held, report).await;
            tracing::error!(%error, "cannot detect whether other hosts claim addresses of Services");
        });
    }

    /// Runs a probe of the segment in a task of its own. A probe that fails counts as unanswered.
    fn spawn_probe<T: Default + 'static>(
        &self,
        probe: impl Future<Output = io::Result<T>> + Send + 'static,
        wrap: fn(T) -> Input,
    ) {
        let inputs = self.inputs.clone();
        tokio::spawn(async move {
            let answer = probe
                .await
                .inspect_err(|error| tracing::warn!(%error, "cannot probe the segment"));
            let _ = inputs.send(wrap(answer.unwrap_or_default()));
        });
    }

    /// Runs a job in a task of its own.
    fn start(&mut self, job: Job) {
        let (client, settings, inputs) = (self.client.clone(), self.settings.clone(), self.inputs.clone());
        let announcer = self.announcer.clone();
        let is_write = matches!(job, Job::WriteLbNode(..));
        // The last status of an agent that leaves must not overtake the one before it.
        let before = self.writing.take_if(|_| is_write);
        let task = tokio::spawn(async move {
            if let Some(before) = before {
                let _ = before.await;
            }
            let _ = inputs.send(Input::Done(work(job, &client, &settings, &announcer).await));
        });
        if is_write {
            self.writing = Some(task);
        }
    }
}

/// Does a job.
async fn work(job: Job, client: &Client, settings: &Settings, announcer: &Announcer) -> JobResult {
    match job {
        Job::WriteLbNode(owner, status) => {
            JobResult::LbNode(lbnode::write(client, &settings.namespace, &settings.node, owner, &status).await)
        }
        Job::ProbeSuspect(name, suspect) => {
            JobResult::Suspect(name, suspect, bypass::jobs::answers_at(suspect.address).await)
        }
        Job::Bypass(change) => JobResult::Bypass(beside(|| change.apply()).await),
        Job::CheckForwarding(probes) => JobResult::Forwarding(check_forwarding(announcer, &probes).await),
        Job::CheckPortFilter(expected) => {
            let found = beside(port_filter::nft::read_fingerprint).await;
            JobResult::PortFilter(found.is_ok_and(|found| found != expected).then_some(expected))
        }
        Job::ProbeApiServer => JobResult::ApiServer(isolation::ask_api_server(client).await),
        Job::ProbeProxy(port) => JobResult::Proxy(proxy::ask(port).await),
        Job::ReadProxyRules => JobResult::ProxyRules(proxy::rules_in_kernel(settings.host).await),
        Job::ReadRoutes(daemon, vips) => JobResult::Routes(DaemonState::read(&daemon, &vips).await),
    }
}

async fn check_forwarding(announcer: &Announcer, probes: &[Probe]) -> Check {
    let probes = forwarding::probe::run(announcer, probes).await.unwrap_or_else(|error| {
        tracing::debug!(%error, "forwarding was not probed");
        Vec::new()
    });
    let tables = forwarding::nft::read();
    Check { tables, probes }
}

/// Runs blocking work on a thread of its own, so that gossip goes on.
async fn beside<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
