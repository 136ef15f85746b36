//! The runtime of the agent: carries out its effects and passes events to it. Nothing is decided here.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use crds::event::LBNODEAGENT;
use crds::lbnode::{LBNodeStatus, RoutingDaemon};
use crds::state::AgentState;
use daemon::{Question, Questions, Ready, Reporter, Selection};
use decisions::placement::api_cache::{self, Seen};
use futures::future::LocalBoxFuture;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kube::api::Api;
use nix::net::if_::if_nametoindex;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::agent::{Agent, Effect, Facts, Input, Now, Outcome, SentOn, Settings};
use crate::dataplane::bypass::{self, Answers, Suspects};
use crate::dataplane::proxy::{self, Ailment};
use crate::dataplane::{director, netfilter};
use crate::liveness::allowlist::Known;
use crate::liveness::isolation;
use crate::liveness::members::{self, Keys, Living, Members, MembersError, Meta, Peers};
use crate::liveness::standby::{self, Term, Verdict, Watcher, WatcherError};
use crate::report::metrics::Metrics;
use crate::report::{lbnode, routing};
use crate::vips::kernel::{IPVS_INTERFACE, Kernel, KernelError};
use crate::vips::neighbor::Announcer;
use crate::vips::refresh::{self, Held};
use crate::vips::{contest, probe};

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
    let known = Known::default();
    let (members, mut living) = start_gossip(&settings, &keys, &known, &metrics).await?;
    let watcher = start_watching(&settings, keys, &known, &metrics)?;
    let (sender, mut inputs) = mpsc::unbounded_channel();
    watch_all(&client, &settings.namespace, &sender);

    let world = World {
        started: Instant::now(),
        kernel: &kernel,
        members: &members,
        watcher: &watcher,
        announcer: Arc::new(announcer),
        again: Arc::new(Notify::new()),
        known,
        reporter: Reporter::new(
            client.clone(),
            LBNODEAGENT,
            &settings.node,
            metrics.client.events_dropped.clone(),
        ),
        ready,
        inputs: sender,
        published: Published::default(),
    };
    // Before this node takes part: it could not serve the addresses that it would take.
    let has_rules = proxy::rules_in_kernel().await;
    let mut observed = world.start_asking(&client, &settings, &metrics, has_rules);
    let writing = world.start_writing(client.clone(), &settings, &metrics);
    let mut announcing = std::pin::pin!(refresh::keep_announcing(
        world.announcer.clone(),
        world.published.held.subscribe(),
        world.again.clone(),
        refresh::Times::SHIPPED
    ));
    world.start_hearing();
    let mut joining = std::pin::pin!(members.keep_joined(world.published.peers.subscribe()));
    let mut heard = watcher.verdicts();
    let gossip = metrics.gossip.clone();
    let mut agent = Agent::new(settings, metrics, generation());
    let mut look_round = looking_round();
    loop {
        let wake = agent.wake_at().map(|at| world.started + at);
        let mut is_about_all = true;
        tokio::select! {
            input = inputs.recv() => {
                agent.take(world.now(), input.context("the agent's inputs ended")?);
                is_about_all = false;
            }
            Ok(()) = living.changed() => {}
            Ok(()) = heard.changed() => {}
            Ok(()) = observed.is_api_reachable.changed() => {}
            Ok(()) = observed.unadvertised.changed() => {}
            Ok(()) = observed.sessions.changed() => {}
            Ok(()) = observed.proxy.changed() => {}
            Ok(()) = observed.has_rules.changed() => {}
            Ok(()) = observed.answers.changed() => {}
            () = kernel.changed() => {}
            () = watcher.taken_over() => {
                tracing::info!("another node announced addresses of this node meanwhile: announcing them again");
                world.again.notify_one();
                continue;
            }
            () = gossip.refused() => {
                tracing::warn!("Dropped a gossip packet that does not decrypt; further ones are not logged");
                continue;
            }
            _ = look_round.tick() => {
                if !agent.looks_round(watcher.asked_in(), gossip.received()) { continue }
            }
            question = questions.next() => {
                tokio::spawn(answer(question, agent.state(world.now()), watcher.terms()));
                continue;
            }
            never = &mut announcing => match never {},
            () = tokio::time::sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => is_about_all = false,
            // memberlist has ended by itself: without it nodes would take each other for dead.
            () = &mut joining => anyhow::bail!("gossip has ended"),
            () = &mut stop => break,
        }
        // Inputs that have piled up meanwhile are decided in one go.
        while let Ok(input) = inputs.try_recv() {
            agent.take(world.now(), input);
        }
        is_about_all |= living.has_changed().unwrap_or(true);
        agent.turn(world.now(), is_about_all, || {
            world.facts(&mut living, &mut heard, &mut observed)
        });
        world.carry_out(&mut agent).await?;
    }
    agent.leave(world.now(), members.snapshot().len() > 1);
    if let Err(error) = world.carry_out(&mut agent).await {
        tracing::warn!(error = format!("{error:#}"), "some addresses may still be on this node");
    }
    // The last status is written once no sender is left.
    drop(world);
    let _ = tokio::time::timeout(LAST_WORD, writing).await;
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
    known: &Known,
    metrics: &Metrics,
) -> Result<(Members, watch::Receiver<Living>), MembersError> {
    Members::start(members::Config {
        known: known.clone(),
        refused: metrics.gossip.streams_refused.clone(),
        ..members::Config::new(&settings.node, settings.host, keys.clone())
    })
    .await
}

fn start_watching(settings: &Settings, keys: Keys, known: &Known, metrics: &Metrics) -> Result<Watcher, WatcherError> {
    Watcher::start(&standby::Config {
        counters: metrics.standby.clone(),
        known: known.clone(),
        ..standby::Config::new(&settings.node, keys)
    })
}

fn watch_all(client: &Client, namespace: &str, inputs: &mpsc::UnboundedSender<Input>) {
    let all = Selection::default();
    daemon::watch(Api::all(client.clone()), Selection::LOAD_BALANCERS, inputs, |e| {
        Input::Seen(Seen::Service(e))
    });
    daemon::watch(Api::all(client.clone()), all, inputs, |e| Input::Seen(Seen::Node(e)));
    let slices = Selection {
        labels: Some(api_cache::SLICES),
        ..all
    };
    daemon::watch(Api::all(client.clone()), slices, inputs, |e| {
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

/// Desired state, published to the background tasks.
#[derive(Default)]
struct Published {
    peers: watch::Sender<Peers>,
    held: watch::Sender<Held>,
    routed: watch::Sender<BTreeSet<IpAddr>>,
    sends_on: watch::Sender<bool>,
    suspects: watch::Sender<Suspects>,
    bypassed: watch::Sender<Option<Arc<bypass::Wanted>>>,
    is_alone: watch::Sender<bool>,
    status: watch::Sender<Option<LBNodeStatus>>,
    owner: watch::Sender<Option<lbnode::Owner>>,
}

/// State that those tasks observe.
struct Observed {
    answers: watch::Receiver<Answers>,
    is_api_reachable: watch::Receiver<bool>,
    unadvertised: watch::Receiver<BTreeMap<IpAddr, routing::Cause>>,
    sessions: watch::Receiver<Option<RoutingDaemon>>,
    proxy: watch::Receiver<Option<Ailment>>,
    has_rules: watch::Receiver<Option<bool>>,
}

/// The ways to the world outside.
struct World<'a> {
    started: Instant,
    kernel: &'a Kernel,
    members: &'a Members,
    watcher: &'a Watcher,
    announcer: Arc<Announcer>,
    /// Asks for everything held to be announced again.
    again: Arc<Notify>,
    /// Hosts that may speak to this agent.
    known: Known,
    reporter: Reporter,
    ready: Ready,
    inputs: mpsc::UnboundedSender<Input>,
    published: Published,
}

impl World<'_> {
    fn now(&self) -> Now {
        Now::since(self.started)
    }

    /// Starts to write what is said. The task ends with the last word, some time after this value has.
    fn start_writing(&self, client: Client, settings: &Settings, metrics: &Metrics) -> JoinHandle<()> {
        let from = lbnode::Writing {
            status: self.published.status.subscribe(),
            owner: self.published.owner.subscribe(),
            errors: metrics.client.update_errors.clone(),
        };
        let (namespace, node) = (settings.namespace.clone(), settings.node.clone());
        tokio::spawn(lbnode::keep_writing(client, namespace, node, from))
    }

    /// Starts what asks beside the loop, which a long answer must not hold up.
    fn start_asking(
        &self,
        client: &Client,
        settings: &Settings,
        metrics: &Metrics,
        has_rules: Option<bool>,
    ) -> Observed {
        let published = &self.published;
        let (answers, answered) = watch::channel(Answers::new());
        tokio::spawn(bypass::run::keep_asking(published.suspects.subscribe(), answers));
        tokio::spawn(bypass::run::keep_telling(published.bypassed.subscribe()));
        tokio::spawn(director::run::keep_counting(
            published.sends_on.subscribe(),
            metrics.clone(),
        ));
        let (reachable, is_api_reachable) = watch::channel(true);
        let is_alone = published.is_alone.subscribe();
        tokio::spawn(isolation::ask_api_server(client.clone(), is_alone, reachable));
        let (ailment, proxy) = watch::channel(None);
        if let Some(port) = settings.proxy_port {
            tokio::spawn(proxy::keep_asking(port, ailment));
        }
        let (rules, has_rules) = watch::channel(has_rules);
        tokio::spawn(proxy::keep_looking(rules));
        let (not_advertised, unadvertised) = watch::channel(BTreeMap::new());
        let (seen, sessions) = watch::channel(None);
        if let Some(daemon) = settings.routing_daemon.clone() {
            let (routed, metrics) = (published.routed.subscribe(), metrics.clone());
            tokio::spawn(routing::keep_looking(daemon, routed, not_advertised, seen, metrics));
        }
        Observed {
            answers: answered,
            is_api_reachable,
            unadvertised,
            sessions,
            proxy,
            has_rules,
        }
    }

    /// Starts to hear which hosts claim addresses that this node announces.
    fn start_hearing(&self) {
        let (held, inputs) = (self.published.held.subscribe(), self.inputs.clone());
        let report = move |place, mac| _ = inputs.send(Input::Claimed(place, mac));
        tokio::spawn(async move {
            let Err(error) = contest::keep_hearing(held, report).await;
            tracing::error!(%error, "cannot detect whether other hosts claim addresses of Services");
        });
    }

    fn facts(
        &self,
        living: &mut watch::Receiver<Living>,
        heard: &mut watch::Receiver<standby::Verdicts>,
        observed: &mut Observed,
    ) -> Facts {
        let heard = heard.borrow_and_update().clone();
        let silent = heard.iter().filter(|(_, verdict)| **verdict == Verdict::Silent);
        let last_signs = silent.filter_map(|(watched, _)| {
            let last = self.watcher.last_sign(watched)?;
            Some((watched.clone(), last.saturating_duration_since(self.started)))
        });
        Facts {
            last_signs: last_signs.collect(),
            living: living.borrow_and_update().clone(),
            refusal: self.members.refusal(),
            heard,
            answers: observed.answers.borrow_and_update().clone(),
            is_api_reachable: *observed.is_api_reachable.borrow_and_update(),
            unadvertised: observed.unadvertised.borrow_and_update().clone(),
            sessions: observed.sessions.borrow_and_update().clone(),
            proxy: *observed.proxy.borrow_and_update(),
            has_rules: *observed.has_rules.borrow_and_update(),
            answering_for_all: answering_for_all(),
        }
    }

    /// Carries out all that the agent wants done, one after the other.
    ///
    /// # Errors
    /// Only what trying again does not mend.
    async fn carry_out(&self, agent: &mut Agent) -> anyhow::Result<()> {
        while let Some(effect) = agent.next_effect() {
            match self.act(effect).await {
                Some(
                    Outcome::Looked(Err(error @ KernelError::Closed))
                    | Outcome::DummyThere(_, Err(error @ KernelError::Closed)),
                ) => return Err(error.into()),
                Some(outcome) => agent.done(self.now(), outcome),
                None => {}
            }
        }
        Ok(())
    }

    async fn act(&self, effect: Effect) -> Option<Outcome> {
        let published = &self.published;
        match effect {
            Effect::Look => return Some(Outcome::Looked(self.kernel.snapshot().await)),
            Effect::Recall(vips) => return Some(Outcome::Recalled(self.kernel.held(vips))),
            Effect::EnsureDummy(name) => {
                let link = self.kernel.ensure_dummy(&name).await;
                return Some(Outcome::DummyThere(name, link));
            }
            Effect::RemoveDummy(name) => {
                if let Err(error) = self.kernel.remove_dummy(&name).await {
                    tracing::warn!(interface = name, %error, "dummy interface not removed");
                }
            }
            Effect::SendOn(news) => return Some(self.send_on(news).await),
            Effect::Apply(changes) => return Some(Outcome::Applied(self.kernel.apply(&changes).await)),
            Effect::Bypass(wanted) => _ = published.bypassed.send_replace(Some(wanted)),
            Effect::Hold(news) => published.held.send_modify(|held| news.apply(held)),
            Effect::Greet {
                target,
                repetition,
                verifies,
            } => {
                // Before each round it is verified that this node still holds it there: on that link, which is up, and with that
                // Ethernet address.
                let (announcer, held) = (self.announcer.clone(), published.held.subscribe());
                tokio::spawn(async move {
                    let holds = || held.borrow().get(&target.ip) == Some(&target);
                    announcer.repeat(target, repetition, || !verifies || holds()).await;
                });
            }
            Effect::GreetAgain => self.again.notify_one(),
            Effect::Ask(places, question) => {
                let (announcer, inputs) = (self.announcer.clone(), self.inputs.clone());
                tokio::spawn(async move {
                    let answer = probe::ask(&announcer, &question).await;
                    let _ = inputs.send(Input::Asked(places, answer));
                });
            }
            Effect::Meet(peers) => _ = published.peers.send_replace(peers),
            Effect::Know(addresses) => self.known.set(addresses),
            Effect::Introduce(meta) => self.introduce(&meta).await,
            Effect::Watch(watching) => self.watcher.watch(watching),
            Effect::TellWhenMissing(members) => self.watcher.tell(members),
            Effect::Forget(watched) => self.watcher.forget(watched),
            Effect::Suspect(suspects) => _ = published.suspects.send_replace(suspects),
            Effect::Route(news) => published.routed.send_modify(|routed| {
                for ip in &news.gone {
                    routed.remove(ip);
                }
                routed.extend(news.new);
            }),
            Effect::Alone(is_alone) => _ = published.is_alone.send_replace(is_alone),
            Effect::Tell(object, notice) => self.reporter.tell_of(*object, &notice),
            Effect::BelongTo(owner) => _ = published.owner.send_replace(owner),
            Effect::Say(status) => _ = published.status.send_replace(Some(*status)),
            Effect::Ready(ready) => self.ready.set(ready),
            Effect::Pause(pause) => tokio::time::sleep(pause).await,
        }
        None
    }

    async fn introduce(&self, meta: &Meta) {
        match self.members.set_meta(meta).await {
            Ok(0) => {}
            Ok(left_out) => tracing::warn!(left_out, "too many subnets for the gossip: the last ones are left out"),
            Err(error) => tracing::warn!(%error, "metadata not sent to the members"),
        }
    }

    async fn send_on(&self, news: director::News) -> Outcome {
        let is_on = !news.families.is_empty();
        if is_on && !netfilter::is_tracking() {
            return Outcome::SentOn(SentOn::NotNow);
        }
        let tell = move || director::nft::tell(&news, bypass::nft::masquerade, director::TIMEOUT);
        let result = beside(tell).await;
        let is_on = is_on && result.is_ok();
        self.published
            .sends_on
            .send_if_modified(|known| std::mem::replace(known, is_on) != is_on);
        Outcome::SentOn(result.map_or_else(SentOn::Refused, |()| SentOn::Done))
    }
}

/// Runs what takes some milliseconds beside the tasks here, among which the standby watch goes on.
async fn beside(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    tokio::task::spawn_blocking(work).await?
}
