//! The agent of a node as a value: changes come in, effects go out, and time is a parameter.
//!
//! Each change (of an object of the API, of a member, of the kernel) leads to a turn, and so does time. [`Agent::turn`] begins one,
//! [`Agent::next_effect`] returns the next effect, and [`Agent::done`] takes its result and goes on. [`crate::runtime`] carries the effects out,
//! and so does a simulation.
//!
//! A turn about everything lists the kernel's addresses, and takes these steps. Each part of the agent owns its state:
//!
//! 1. `Configuration` selects the settings of this node.
//! 2. `Participation` tells the members that this node takes part, and `Liveness` judges the other nodes.
//! 3. `VipPlanner` decides which addresses the kernel has to hold.
//! 4. `DataPlane` prepares open connections that move, and then the kernel changes the addresses.
//! 5. `VipPlanner` informs the neighbours of new addresses, and `NodeReport` the users.
//! 6. `Participation` informs the members, which then release addresses that have moved here: a new node holds them first.
//! 7. `DataPlane` directs new connections away from dead nodes: while an address has no owner, all of its connections fail.
//!
//! If a Service changes, only its own VIPs are decided again, by the last look at everything. No step waits for the API server: while it is
//! away, the last known objects count.

mod agenda;
mod announcements;
mod configuration;
mod conflicts;
mod dataplane;
mod effect;
mod leaving;
mod liveness;
mod owners;
mod participation;
mod report;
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

use self::agenda::Agenda;
use self::configuration::Configuration;
use self::dataplane::DataPlane;
pub use self::effect::{Effect, News, Outcome, SentOn};
use self::liveness::{Electorate, Liveness};
use self::participation::Participation;
use self::report::NodeReport;
use self::situation::Situation;
pub use self::situation::{Facts, Settings};
use self::vips::{Decided, VipPlanner};
use crate::liveness::members::Meta;
use crate::report::metrics::Metrics;
use crate::vips::kernel::{Address, Applied, KernelError, Snapshot};
use crate::vips::neighbor::frame::Mac;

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
    /// The answer to an [`Effect::Ask`]: who has which of these addresses.
    Asked(Vec<Place>, io::Result<BTreeMap<IpAddr, Mac>>),
    /// A host told the neighbours on a link that an address lives there, though this node announces it.
    Claimed(Place, Mac),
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

/// The result for which a turn waits.
#[derive(Debug, Default)]
enum Stage {
    /// None: there is no turn.
    #[default]
    Resting,
    /// All that the kernel holds.
    Looking { began: Duration, has_dummy: bool },
    /// The addresses that the kernel holds of these VIPs.
    Recalling(Box<Basis>, BTreeSet<IpAddr>),
    /// The changes of addresses.
    Applying(Box<Turn>),
    /// All that the kernel holds, to withdraw it.
    Leaving { has_others: bool },
    /// The withdrawal of everything.
    Left,
}

/// A turn whose decisions the kernel carries out.
#[derive(Debug)]
struct Turn {
    began: Duration,
    basis: Basis,
    decided: Decided,
    /// Metadata that the members get afterwards.
    meta: Option<Meta>,
}

/// The agent of one node.
#[derive(Debug)]
pub struct Agent {
    known: Situation,
    agenda: Agenda,
    stage: Stage,
    /// None if everything has to be decided.
    basis: Option<Basis>,
    /// Whether the last look was only about VIPs of nodes that had just died. The next one is about everything.
    has_hurried: bool,
    configuration: Configuration,
    participation: Participation,
    liveness: Liveness,
    vips: VipPlanner,
    dataplane: DataPlane,
    report: NodeReport,
}

impl Agent {
    /// An agent that knows nothing yet. `generation` is greater than that of any process before it on this node, and no 0.
    pub fn new(settings: Settings, metrics: Metrics, generation: u64) -> Self {
        Self {
            known: Situation::new(settings, metrics),
            agenda: Agenda::default(),
            stage: Stage::default(),
            basis: None,
            has_hurried: false,
            configuration: Configuration::default(),
            participation: Participation::new(generation),
            liveness: Liveness::default(),
            vips: VipPlanner::default(),
            dataplane: DataPlane::default(),
            report: NodeReport::default(),
        }
    }

    // ---- input ------------------------------------------------------------------------------------

    /// Notes an event. The next [`Agent::turn`] decides about all events since the last one.
    pub fn take(&mut self, now: Now, input: Input) {
        let Self { known, agenda, .. } = self;
        known.now = now;
        match input {
            Input::Seen(seen) => {
                if known.see(seen, agenda) {
                    self.report.belong(known, agenda);
                }
            }
            Input::Asked(places, answer) => self.vips.answered(known, &places, answer, agenda),
            Input::Claimed(place, mac) => {
                if let Some(basis) = &self.basis {
                    self.vips.claimed(known, basis, place, mac, agenda);
                }
            }
        }
    }

    /// Notes the families in which other nodes probe this one, and the number of gossip bytes received since the start. Returns whether a
    /// turn about everything is necessary.
    pub fn looks_round(&mut self, asked_in: BTreeSet<Family>, received: u64) -> bool {
        self.liveness.listen(asked_in, received)
    }

    // ---- output -----------------------------------------------------------------------------------

    /// The next effect. If it has an [`Outcome`], call [`Agent::done`] before the next call.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.agenda.next_effect()
    }

    /// When the next turn is due if nothing happens.
    pub fn wake_at(&self) -> Option<Duration> {
        // Only turns with a basis do these.
        let of_basis = self
            .basis
            .as_ref()
            .map(|_| [self.report.due(), self.vips.conflicts().ahead()]);
        let of_basis = of_basis.into_iter().flatten().flatten();
        of_basis.chain(self.agenda.next_look()).min()
    }

    // ---- a turn -----------------------------------------------------------------------------------

    /// Begins a turn: about everything if `is_about_all`, or if an event or the time requires it, and else about single VIPs. `facts` is
    /// called for a turn about everything.
    pub fn turn(&mut self, now: Now, is_about_all: bool, facts: impl FnOnce() -> Facts) {
        let Self { known, agenda, .. } = self;
        known.now = now;
        let touched = known.cluster.touched();
        let scope = agenda.due(now.at, touched, is_about_all || self.basis.is_none());
        if scope == Scope::All {
            known.learn(facts(), agenda);
            self.liveness.admit(known, agenda);
        }
        match (scope, self.basis.take()) {
            (Scope::Vips(vips), Some(basis)) if vips.is_empty() => self.end(basis, false),
            (Scope::Vips(vips), Some(basis)) => {
                agenda.act(Effect::Recall(vips.clone()));
                self.stage = Stage::Recalling(Box::new(basis), vips);
            }
            _ => {
                if known.cluster.is_ready() && self.participation.settle(known, agenda) {
                    agenda.act(Effect::Look);
                    let (began, has_dummy) = (now.at, false);
                    self.stage = Stage::Looking { began, has_dummy };
                } else {
                    self.direct_connections(true);
                }
            }
        }
    }

    /// Takes the result of an effect, and goes on with the turn.
    pub fn done(&mut self, now: Now, outcome: Outcome) {
        let Self { known, agenda, .. } = self;
        known.now = now;
        match (outcome, std::mem::take(&mut self.stage)) {
            (Outcome::Looked(Ok(kernel)), Stage::Looking { began, has_dummy }) => {
                self.look_at_all(began, kernel, has_dummy);
            }
            (Outcome::DummyThere(name, Ok(link)), Stage::Looking { began, .. }) => {
                self.configuration.use_dummy(&name, &link, agenda);
                agenda.act(Effect::Look);
                let has_dummy = true;
                self.stage = Stage::Looking { began, has_dummy };
            }
            (Outcome::Looked(Err(error)) | Outcome::DummyThere(_, Err(error)), Stage::Looking { .. }) => {
                self.fail(&error);
            }
            (Outcome::Recalled(held), Stage::Recalling(basis, vips)) => self.look_at(*basis, held, vips),
            (Outcome::Applied(applied), Stage::Applying(turn)) => self.conclude(*turn, &applied),
            (Outcome::Looked(kernel), Stage::Leaving { has_others }) => self.withdraw_all(kernel.ok(), has_others),
            (Outcome::Applied(applied), Stage::Left) => {
                leaving::log(&applied);
                self.stage = Stage::Left;
            }
            (Outcome::SentOn(result), stage) => {
                self.dataplane.sent_on(known, result, agenda);
                // The end of a turn does this too.
                if matches!(stage, Stage::Resting) {
                    self.participation
                        .answers(self.dataplane.is_answering(), self.dataplane.directs(known), agenda);
                }
                self.stage = stage;
            }
            (_, stage) => self.stage = stage,
        }
    }

    /// Looks at everything.
    fn look_at_all(&mut self, began: Duration, mut kernel: Snapshot, has_dummy: bool) {
        let Self { known, agenda, .. } = self;
        let (config, told) = self.configuration.choose(known, &kernel);
        self.report.tell_of_configuration(known, told, agenda);
        let Some(config) = config else {
            return self.idle(&kernel);
        };
        if !has_dummy && !self.configuration.has_dummy(&config, &kernel) {
            agenda.act(Effect::EnsureDummy(config.dummy));
            self.stage = Stage::Looking { began, has_dummy };
            return;
        }
        known.metrics.looked("all");
        self.configuration.stand_in(known, &mut kernel);
        self.vips.claim_leftovers(known, &config, &mut kernel);
        self.liveness.calm(known, &mut kernel, agenda);
        let Some(this) = self.participation.introduce(known, &kernel, &config, agenda) else {
            let others = self.liveness.others(known, false);
            self.vips.look_around(known, &kernel, &config, &others);
            return self.direct_connections(true);
        };
        let families = self.vips.families(known);
        let electorate = self.liveness.judge(known, &kernel, &config, &this, families, agenda);
        self.dataplane.meet(known, &kernel, &config, &this);
        let reserved = self.vips.prepare(known, &kernel, &electorate);
        let mut basis = Basis {
            config,
            kernel,
            electorate,
            reserved,
        };
        let orphans = self.vips.of(&self.liveness.died(known));
        self.has_hurried = !self.has_hurried && !orphans.is_empty();
        if !self.has_hurried {
            return self.decide(began, basis, Scope::All, Some(this.meta));
        }
        // All other VIPs can wait until those of dead nodes are announced again.
        agenda.look_at_all(known.now.at);
        let addresses = &mut basis.kernel.addresses;
        addresses.retain(|address| !address.is_ours || orphans.contains(&address.ip));
        self.decide(began, basis, Scope::Vips(orphans), None);
    }

    /// Looks at single VIPs, of which the kernel holds these addresses.
    fn look_at(&mut self, mut basis: Basis, held: Vec<Address>, vips: BTreeSet<IpAddr>) {
        self.known.metrics.looked("some");
        basis.kernel.addresses.extend(held);
        self.decide(self.known.now.at, basis, Scope::Vips(vips), None);
    }

    /// Decides about VIPs, and has the kernel hold them.
    fn decide(&mut self, began: Duration, basis: Basis, scope: Scope, meta: Option<Meta>) {
        let Self { known, agenda, .. } = self;
        let (decided, changes) = self.vips.decide(known, &basis, scope, self.report.memory(), agenda);
        self.liveness
            .watch(&decided.plan, &decided.scope, &basis.electorate, agenda);
        self.dataplane.prepare(known, &decided, agenda);
        agenda.act(Effect::Apply(changes));
        self.stage = Stage::Applying(Box::new(Turn {
            began,
            basis,
            decided,
            meta,
        }));
    }

    /// Reports the decisions, once the kernel has carried them out as far as possible.
    fn conclude(&mut self, turn: Turn, applied: &[Applied]) {
        let Turn {
            began,
            mut basis,
            decided,
            meta,
        } = turn;
        let Self { known, agenda, .. } = self;
        let begun = self.vips.applied(known, &basis, &decided, applied, agenda);
        self.report.tell(known, &self.vips, &decided, &begun, agenda);
        self.report.count_takeovers(known, &decided.takeovers, began);
        let is_about_all = decided.scope == Scope::All;
        self.vips.remember(known, decided);
        if !self.vips.families(known).is_subset(&basis.electorate.families) {
            // The first VIP of its family: from now on nodes monitor each other by that family all the time.
            agenda.look_at_all(known.now.at);
        }
        if is_about_all {
            agenda.look_at_all(known.now.at + LOOK_AT_ALL);
            self.write_status(&basis.kernel, Some(&basis.config));
        } else {
            if !applied.is_empty() {
                agenda.gather(known.now.at);
            }
            self.report.write_soon(known.now.at);
        }
        if let Some(meta) = meta {
            let meta = Meta {
                is_starting: false,
                is_answering: self.dataplane.is_answering(),
                directs: self.dataplane.directs(&self.known),
                given_back: self.vips.given_back(),
                ..meta
            };
            self.participation.tell(meta, &mut self.agenda);
        }
        basis.kernel.addresses.retain(|address| !address.is_ours);
        self.end(basis, is_about_all);
    }

    /// Ends a turn with tasks that need a look at all VIPs, and do not follow every change.
    fn end(&mut self, basis: Basis, is_about_all: bool) {
        if self.report.is_due(self.known.now.at, self.vips.plan().verdicts.len()) {
            self.write_status(&basis.kernel, Some(&basis.config));
        }
        self.vips.look_ahead(&self.known, &basis, &mut self.agenda);
        self.basis = Some(basis);
        self.direct_connections(is_about_all);
    }

    /// Directs connections to living nodes, and new ones away from Pods of dead nodes.
    fn direct_connections(&mut self, is_about_all: bool) {
        let Self {
            known,
            agenda,
            dataplane,
            ..
        } = self;
        // The result of the last change of the table.
        self.participation
            .answers(dataplane.is_answering(), dataplane.directs(known), agenda);
        let moved = known.cluster.moved();
        dataplane.follow_pods(known, &moved, &self.vips.plan().verdicts);
        let is_settled = self.participation.is_settled();
        if !known.settings.bypasses {
            if is_about_all && is_settled {
                dataplane.suspect(known, agenda);
            }
            dataplane.bypass_nothing(agenda);
        } else if is_settled && dataplane.bypass_dead_pods(known, is_about_all, &moved, agenda) {
            self.report.write_soon(known.now.at);
        }
        if is_about_all || self.has_hurried {
            dataplane.give_up(known);
        }
        dataplane.direct(known, agenda);
    }

    /// Ends a turn in which the kernel's addresses could not be listed.
    fn fail(&mut self, error: &KernelError) {
        tracing::error!(%error, "reconciling failed, will try again");
        self.agenda.look_at_all(self.known.now.at + RETRY);
        self.direct_connections(true);
    }
}
