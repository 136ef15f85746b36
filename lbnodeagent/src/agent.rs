//! The agent of a node as a value. Each change (of an object of the API, of a member, of the kernel) leads to a turn, and so does time.
//!
//! [`Agent::turn`] has the order of all steps. It reaches the node only through a [`Host`]: [`crate::runtime`] is one, and so is a simulation.
//! Each part of the agent owns its state. No step waits for the API server: while it is away, the last known objects count.

mod agenda;
mod announcements;
mod configuration;
mod conflicts;
mod dataplane;
mod forwarding;
mod host;
mod jobs;
mod leaving;
mod liveness;
mod owners;
mod participation;
mod port_filter;
mod prefixes;
mod report;
mod rivals;
mod situation;
mod status;
mod vips;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
pub use daemon::Now;
use decisions::placement::api_cache::Seen;
use decisions::placement::config::NodeConfig;
use decisions::placement::plan::User;
use decisions::placement::scope::{Place, Scope};
use kube::runtime::watcher;

use self::agenda::Agenda;
use self::configuration::Configuration;
use self::dataplane::DataPlane;
use self::forwarding::Forwarding;
pub use self::host::{Effect, HeldChange, Host, SentOn};
use self::jobs::{Demand, Jobs};
pub use self::jobs::{Job, JobResult};
use self::liveness::{Electorate, Liveness};
use self::participation::Participation;
use self::port_filter::VipPorts;
use self::prefixes::StalePrefixes;
use self::report::NodeReport;
use self::situation::Situation;
pub use self::situation::{Facts, Settings};
use self::vips::VipPlanner;
use crate::dataplane::port_filter::external_ips::ExternalService;
use crate::liveness::members::Meta;
use crate::report::metrics::Metrics;
use crate::vips::kernel::{KernelError, Snapshot};
use crate::vips::neighbor::frame::Mac;
use crate::vips::routers::LinkPrefix;

/// Wait before a failed step is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// Time between looks at everything if no change is known.
const LOOK_AT_ALL: Duration = Duration::from_mins(5);

/// A single event.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per watch event")]
pub enum Input {
    /// An object of the API came, changed or went.
    Seen(Seen),
    /// A Service that is no load balancer came, changed or went.
    OtherService(watcher::Event<ExternalService>),
    /// The answer to an [`Effect::Ask`]: who has which of these addresses.
    Asked(Vec<Place>, io::Result<BTreeMap<IpAddr, Mac>>),
    /// A host told the neighbours on a link that an address lives there, though this node announces it.
    Claimed(Place, Mac),
    /// The answer to an [`Effect::ProbeRivals`]: the host that answers for each address.
    Rivals(BTreeMap<IpAddr, Mac>),
    /// The answer to an [`Effect::SolicitRouters`]: the advertised prefixes.
    Advertised(BTreeSet<LinkPrefix>),
    /// Another node considered this one dead, and has announced its VIPs meanwhile.
    TakenOver,
    /// A [`Job`] has ended.
    Done(JobResult),
}

/// Results of the last look at everything. Until the next one, single VIPs are decided by them.
#[derive(Debug)]
struct Basis {
    config: NodeConfig,
    /// Links and addresses, without VIPs.
    kernel: Snapshot,
    electorate: Electorate,
    /// Addresses that no Service may have.
    reserved: BTreeMap<IpAddr, User>,
}

/// The agent of one node.
#[derive(Debug)]
pub struct Agent {
    known: Situation,
    agenda: Agenda,
    jobs: Jobs,
    /// None while this node takes no part in elections.
    basis: Option<Basis>,
    configuration: Configuration,
    participation: Participation,
    prefixes: StalePrefixes,
    liveness: Liveness,
    vips: VipPlanner,
    forwarding: Forwarding,
    ports: VipPorts,
    dataplane: DataPlane,
    report: NodeReport,
}

impl Agent {
    /// An agent that knows nothing yet. `generation` is greater than that of any process before it on this node, and no 0.
    pub fn new(settings: Settings, metrics: Metrics, generation: u64) -> Self {
        Self {
            known: Situation::new(settings, metrics),
            agenda: Agenda::default(),
            jobs: Jobs::default(),
            basis: None,
            configuration: Configuration::default(),
            participation: Participation::new(generation),
            prefixes: StalePrefixes::default(),
            liveness: Liveness::default(),
            vips: VipPlanner::default(),
            forwarding: Forwarding::default(),
            ports: VipPorts::default(),
            dataplane: DataPlane::default(),
            report: NodeReport::default(),
        }
    }

    /// Notes an event. The next [`Agent::turn`] decides about all events since the last one.
    pub fn take(&mut self, now: Now, input: Input) {
        let Self { known, agenda, .. } = self;
        known.now = now;
        match input {
            Input::Seen(seen) => {
                self.ports.see(known, &seen, agenda);
                known.see(seen, agenda);
                if self.basis.is_none() {
                    agenda.look_at_all(now.at);
                }
            }
            Input::OtherService(event) => self.ports.see_other(known, &event, agenda),
            Input::TakenOver => agenda.announce_again(),
            Input::Done(result) => {
                if let JobResult::Forwarding(check) = &result {
                    self.forwarding.finish_check(known, check);
                }
                if self.jobs.done(known, result) {
                    agenda.look_at_all(now.at);
                }
            }
            Input::Asked(places, answer) => self.vips.answered(known, &places, answer, agenda),
            Input::Rivals(hosts) => self.vips.rivals().answered(now.at, &hosts, agenda),
            Input::Advertised(prefixes) => self.prefixes.answered(now.at, &prefixes, agenda),
            Input::Claimed(place, mac) => {
                if let Some(basis) = &self.basis {
                    self.vips.claimed(known, basis, place, mac, agenda);
                }
            }
        }
    }

    /// Notes the families in which other nodes probe this one, and the number of gossip bytes received since the start. Returns whether a
    /// turn about everything is necessary.
    pub(crate) fn looks_round(&mut self, asked_in: BTreeSet<Family>, received: u64) -> bool {
        self.liveness.listen(asked_in, received)
    }

    /// When the next turn is due if nothing happens.
    pub fn wake_at(&self) -> Option<Duration> {
        // Only turns with a basis do these.
        let of_basis = [self.report.due(), self.vips.conflicts().ahead()].map(|at| at.filter(|_| self.basis.is_some()));
        let others = [self.agenda.next_look(), self.vips.announced_again_at(), self.jobs.due()];
        let all = of_basis.into_iter().chain(others).chain([self.ports.due()]);
        all.flatten().min()
    }

    /// Takes a turn: about everything if `is_about_all`, or if an event or the time requires it, and else about single VIPs.
    ///
    /// # Errors
    /// If the connection to the kernel has ended. After other errors the agent tries again.
    pub async fn turn(&mut self, host: &mut impl Host, is_about_all: bool) -> Result<(), KernelError> {
        self.known.now = host.now();
        let touched = self.known.cluster.touched();
        let scope = self.agenda.due(self.known.now.at, touched, is_about_all);
        let is_about_all = scope == Scope::All;
        self.basis = match (scope, self.basis.take()) {
            (Scope::Vips(vips), Some(mut basis)) => {
                self.look_at(host, &mut basis, vips).await;
                if self.report.is_due(self.known.now.at, self.vips.plan().verdicts.len()) {
                    self.write_status(&basis.kernel, Some(&basis.config));
                }
                Some(basis)
            }
            // This node takes no part in elections: only jobs are due.
            (Scope::Vips(_), None) => None,
            (Scope::All, basis) => {
                let died = self.known.learn(host.facts(), &mut self.agenda);
                if let Some(basis) = basis.filter(|_| !died.is_empty()) {
                    self.fail_over(host, basis, &died).await;
                }
                self.look_at_all(host).await.or_else(|error| self.retry(error))?
            }
        };
        self.direct_connections(host, is_about_all).await;
        self.filter_ports(host).await;
        self.start_jobs();
        self.flush(host).await;
        Ok(())
    }

    /// Replaces nodes that have just died, by the last look at everything: clients wait for this.
    async fn fail_over(&mut self, host: &mut impl Host, mut basis: Basis, died: &BTreeSet<String>) {
        self.look_at(host, &mut basis, self.vips.of(died)).await;
        self.dataplane.suspect(&self.known);
        self.mark_dead_peers();
        self.forward(host).await;
    }

    /// Decides about single VIPs by the last look at everything.
    async fn look_at(&mut self, host: &mut impl Host, basis: &mut Basis, vips: BTreeSet<IpAddr>) {
        if vips.is_empty() {
            return;
        }
        self.known.metrics.looked("some");
        basis.kernel.addresses.extend(host.held(&vips));
        if self.place(host, basis, Scope::Vips(vips)).await {
            self.agenda.gather(self.known.now.at);
        }
        self.report.write_soon(self.known.now.at);
        basis.kernel.addresses.retain(|address| !address.is_ours);
    }

    /// Judges all nodes, and decides about all VIPs. Returns no basis while this node takes no part in elections.
    async fn look_at_all(&mut self, host: &mut impl Host) -> Result<Option<Basis>, KernelError> {
        self.liveness.admit(&self.known, &mut self.agenda);
        if !self.known.cluster.is_ready() || !self.participation.settle(&self.known, &mut self.agenda) {
            return Ok(None);
        }
        let Some((config, mut kernel)) = self.configure(host).await? else {
            return Ok(None);
        };
        let Self { known, agenda, .. } = self;
        known.metrics.looked("all");
        self.configuration.stand_in(known, &mut kernel);
        self.vips.claim_leftovers(known, &config, &mut kernel);
        self.prefixes.check(known, &config, &mut kernel, agenda);
        self.liveness.calm(known, &mut kernel, agenda);
        let Some(this) = self.participation.introduce(known, &kernel, &config, agenda) else {
            let others = self.liveness.others(known, false);
            self.vips.look_around(known, &kernel, &config, &others);
            return Ok(None);
        };
        let families = self.vips.families(known);
        let electorate = self.liveness.judge(known, &kernel, &config, &this, families, agenda);
        self.forwarding.update_peers(known, &kernel, &config, &this);
        let reserved = self.vips.prepare(known, &kernel, &electorate);
        let mut basis = Basis {
            config,
            kernel,
            electorate,
            reserved,
        };
        self.place(host, &basis, Scope::All).await;
        self.write_status(&basis.kernel, Some(&basis.config));
        // The members come last: they release the addresses that have moved here.
        let meta = Meta {
            is_starting: false,
            given_back: self.vips.given_back(),
            ..this.meta.with_forwarding(self.forwarding.flags(&self.known))
        };
        self.participation.tell(meta, &mut self.agenda);
        self.agenda.look_at_all(self.known.now.at + LOOK_AT_ALL);
        basis.kernel.addresses.retain(|address| !address.is_ours);
        Ok(Some(basis))
    }

    /// Lists the kernel's state, and selects the settings of this node. Withdraws everything if no LBNodeAgent applies.
    async fn configure(&mut self, host: &mut impl Host) -> Result<Option<(NodeConfig, Snapshot)>, KernelError> {
        self.flush(host).await;
        let mut kernel = host.look().await?;
        self.known.now = host.now();
        let (config, told) = self.configuration.choose(&self.known, &kernel);
        self.report.tell_of_configuration(&self.known, told, &mut self.agenda);
        let Some(config) = config else {
            self.idle(host, &kernel).await;
            return Ok(None);
        };
        if !self.configuration.has_dummy(&config, &kernel) {
            let link = host.ensure_dummy(&config.dummy).await?;
            self.configuration.use_dummy(&config.dummy, &link, &mut self.agenda);
            self.flush(host).await;
            kernel = host.look().await?;
            self.known.now = host.now();
        }
        Ok(Some((config, kernel)))
    }

    /// Decides about VIPs, has the kernel hold them, and informs neighbours and users. Returns whether any address was changed.
    async fn place(&mut self, host: &mut impl Host, basis: &Basis, scope: Scope) -> bool {
        let Self { known, agenda, .. } = self;
        let began = known.now.at;
        let (decided, changes) = self.vips.decide(known, basis, scope, self.report.memory(), agenda);
        self.liveness
            .watch(&decided.plan, &decided.scope, &basis.electorate, agenda);
        // Open connections need their rules before the first packet arrives.
        self.forwarding.prepare(known, &decided);
        self.forward(host).await;
        if self.ports.decide(&self.known, &basis.kernel, &decided.scope) {
            self.filter_ports(host).await;
        }
        let applied = host.apply(changes).await;

        let Self { known, agenda, .. } = self;
        known.now = host.now();
        let announced = self.vips.applied(known, basis, &decided, &applied, agenda);
        self.flush(host).await;

        let Self { known, agenda, .. } = self;
        self.report.tell(known, &self.vips, &decided, &announced, agenda);
        self.report.count_takeovers(known, &decided.takeovers, began);
        self.vips.remember(known, decided);
        if !self.vips.families(known).is_subset(&basis.electorate.families) {
            // The first VIP of its family: from now on nodes monitor each other by that family all the time.
            agenda.look_at_all(known.now.at);
        }
        !applied.is_empty()
    }

    /// Directs connections to living nodes, and new ones away from Pods of dead nodes.
    async fn direct_connections(&mut self, host: &mut impl Host, is_about_all: bool) {
        let Self {
            known,
            agenda,
            dataplane,
            ..
        } = self;
        let moved = known.cluster.moved();
        self.forwarding.follow_pods(known, &moved, &self.vips.plan().verdicts);
        let is_settled = self.participation.is_settled();
        if is_about_all && is_settled {
            dataplane.suspect(known);
        }
        if !known.settings.bypasses {
            dataplane.bypass_nothing();
        } else if is_settled && dataplane.bypass_dead_pods(known, is_about_all, &moved, agenda) {
            self.report.write_soon(known.now.at);
        }
        if is_about_all {
            self.mark_dead_peers();
        }
        self.forward(host).await;
        self.forwarding.report(&self.known, &mut self.agenda);
        let flags = self.forwarding.flags(&self.known);
        self.participation.update_forwarding(flags, &mut self.agenda);
    }

    fn mark_dead_peers(&mut self) {
        let is_dead = |node: &str| self.dataplane.seems_dead(&self.known, node);
        self.forwarding.mark_dead(&self.known, is_dead);
    }

    /// Updates the kernel's table that closes other ports of VIPs.
    async fn filter_ports(&mut self, host: &mut impl Host) {
        if self.ports.write_table(&mut self.known, host).await {
            self.report.write_soon(self.known.now.at);
        }
    }

    /// Starts the work that is due, and for which no turn waits.
    fn start_jobs(&mut self) {
        let Self { known, agenda, .. } = self;
        if let Some(basis) = &self.basis {
            self.vips.look_ahead(known, basis, agenda);
        }
        self.vips.announcements().repeat(known.now.at, agenda);
        let demand = Demand {
            status: self.report.status(),
            suspects: self.dataplane.suspects(),
            bypassed: self.dataplane.bypassed(),
            routed: self.vips.announcements().routed(),
            is_alone: self.liveness.is_alone(),
            port_filter: self.ports.fingerprint(),
        };
        let has_table = self.forwarding.flags(known).has_table;
        if self.jobs.start_forwarding_check(known.now.at, has_table) {
            agenda.act(Effect::Start(Job::CheckForwarding(self.forwarding.begin_check(known))));
        }
        for job in self.jobs.start(known, &demand) {
            agenda.act(Effect::Start(job));
        }
    }

    /// Carries out the effects so far, and updates the nodes to which the kernel forwards packets.
    async fn forward(&mut self, host: &mut impl Host) {
        self.flush(host).await;
        if let Some(update) = self.forwarding.next_update(&self.known, &mut self.agenda) {
            let result = host.forward(update).await;
            self.known.now = host.now();
            self.forwarding.finish_update(&self.known, result, &mut self.agenda);
        }
    }

    /// Carries out the effects so far.
    async fn flush(&mut self, host: &mut impl Host) {
        for effect in self.agenda.take_effects() {
            host.act(effect).await;
        }
    }

    /// Has a failed look at everything repeated, if that can help.
    fn retry(&mut self, error: KernelError) -> Result<Option<Basis>, KernelError> {
        if matches!(error, KernelError::Closed) {
            return Err(error);
        }
        tracing::error!(%error, "reconciling failed, will try again");
        self.agenda.look_at_all(self.known.now.at + RETRY);
        Ok(None)
    }
}
