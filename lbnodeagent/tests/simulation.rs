//! Whole agents in virtual time: thousands of clusters, each with its own luck.
//!
//! Every run is decided by a seed: which nodes are cut off, lose a family, are killed, paused, stopped and restarted when, what is lost, late
//! or out of order. Each node runs the real [`Agent`] and the real [`Standby`]; what is around them is a model. Its kernel holds addresses.
//! Its gossip tells of a death, or of an agent that does not run, after half a second to a second, of a return after some more, of what a
//! node says about itself within a fifth of one, and lies for a while when a partition heals, as the real one does. Its API has one Service,
//! and writes into that who announces it.
//!
//! A failing seed is printed; `SIMULATION_SEED=<it>` runs it alone, with everything that happens (`--nocapture`).
//! `SIMULATION_TIMES=20` runs twenty times as many as usual; in release that takes seconds.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use crds::event::Reason;
use crds::record::{Announced, Granted, Voice};
use crds::{Announce, Family};
use decisions::placement::api_cache::Seen;
use decisions::placement::plan::Candidate;
use futures::FutureExt;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::watcher::Event as Watched;
use lbnodeagent::agent::{Agent, Effect, Facts, Host, Input, Job, JobResult, Now, SentOn, Settings};
use lbnodeagent::dataplane::forwarding::nft::Counts;
use lbnodeagent::dataplane::forwarding::{Check, TableUpdate};
use lbnodeagent::dataplane::port_filter::{FilterChange, Fingerprint};
use lbnodeagent::liveness::members::{Living, Member, Meta};
use lbnodeagent::liveness::standby::packet::node_id;
use lbnodeagent::liveness::standby::{self, Assignment, Message, PORT, Pace, Standby, Verdict as Direct, Verdicts};
use lbnodeagent::liveness::watch_assignment::{self, WATCHERS};
use lbnodeagent::report::metrics::Metrics;
use lbnodeagent::vips::kernel::{
    Added, Address, Applied, Change, DefaultRoute, DummyKind, DummyLink, KernelError, Lifetime, Link, Snapshot,
    VipAddress,
};
use lbnodeagent::vips::refresh::Held;
use serde_json::json;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// The link with the nodes' own addresses, and the dummy interface.
const ETH: u32 = 2;
const DUMMY: u32 = 3;

/// `SplitMix64`: small, and the same everywhere.
struct Lot(u64);

impl Lot {
    fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.draw() % bound
    }

    fn between(&mut self, least: Duration, most: Duration) -> Duration {
        let range = u64::try_from((most.saturating_sub(least)).as_micros()).unwrap();
        least + Duration::from_micros(self.below(range + 1))
    }

    fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// The node's watcher has something to do.
    Wake(usize),
    /// A question arrives, and then its answer: that of a kernel has the address that was asked about.
    Asked {
        by: usize,
        at: usize,
        family: Family,
        what: Asked,
    },
    Answered {
        to: usize,
        by: usize,
        family: Family,
        what: Answer,
    },
    /// Somebody calls a node missing, for this long.
    Called {
        to: usize,
        node: usize,
        silence: Duration,
    },
    /// Gossip at a node changes its mind about another, or hears what that says about itself.
    Gossip {
        at: usize,
        about: usize,
        epoch: u64,
    },
    Heard {
        at: usize,
        about: usize,
    },
    /// An agent's turn, about everything or about what it has taken note of.
    Turn(usize, bool),
    /// The neighbours receive a node's announcement of a VIP.
    Greet {
        by: usize,
        vip: IpAddr,
        verifies: bool,
    },
    Greeted {
        by: usize,
        vip: IpAddr,
    },
    /// Time for it to do something though nothing happens, and the end of a pause while it leaves.
    Due(usize),
    GoOn(usize),
    /// An agent's report is written to the API, and reaches the Service.
    Write(usize),
    See(usize),
    /// The Service is deleted and made anew, with the same addresses, while no watch runs.
    Remake,
    /// The Service has one VIP more of each family.
    Grow,
    /// Trouble, and its end.
    Cut(usize),
    Heal(usize),
    Lose(usize, Family),
    Regain(usize, Family),
    Kill(usize),
    Stop(usize),
    Restart(usize),
    Pause(usize, Duration),
    Resume(usize),
    Crash(usize),
    /// The node's kube-proxy has written its rules.
    Serve(usize),
    /// The allocator has recorded the Service's addresses.
    Record,
    /// A firewall lets neither the standby watch nor ARP in to a node any more.
    Close(usize),
    /// A node's label changes, or the nodes that the Service prefers, and a watch shows that to each agent.
    Label(usize),
    Prefer,
    /// The Service's Pods are on other nodes, and a watch shows that to an agent.
    MovePods,
    SeePods(usize),
    Relabelled {
        at: usize,
        about: usize,
    },
}

/// Target of a query: the agent, or the kernel for one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Asked {
    /// With the question, and whether it was replaced.
    Agent(standby::Question, bool),
    Kernel(IpAddr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Answer {
    Agent { session: u64, sequence: u64 },
    Kernel(IpAddr),
}

/// An agent that runs.
struct Running {
    /// None during a turn.
    agent: Option<Agent>,
    started: Duration,
    /// When it is due.
    due: Option<Duration>,
    is_leaving: bool,
    /// How many turns in a row ended with something due, all at the same time, and when that was.
    hurries: u32,
    turned: Duration,
    /// The steps that are left of an agent that leaves.
    last_steps: VecDeque<Step>,
    /// Whether its Pod is ready.
    is_ready: bool,
    /// The VIPs that it announces to the neighbours, and says that it does.
    held: Held,
    said: BTreeSet<IpAddr>,
}

#[allow(clippy::struct_excessive_bools)] // What may be wrong with it, each by itself.
struct Node {
    name: String,
    /// IPv4, by which gossip goes, and IPv6.
    addresses: [IpAddr; 2],
    is_cut: bool,
    /// Families of which it has lost its addresses.
    lost: BTreeSet<Family>,
    /// When it last got each back.
    regained: BTreeMap<Family, Duration>,
    /// Of its IPv4 only gossip is heard, of its IPv6 only its kernel.
    is_closed: bool,
    /// Its kernel runs.
    is_up: bool,
    /// kube-proxy's rules are in its kernel.
    has_rules: bool,
    running: Option<Running>,
    /// Its agent does not run until then.
    paused_until: Duration,
    standby: Standby,
    wake_at: Option<Duration>,
    /// How many polls of it in a row ended with something due.
    hurries: u32,
    /// Its label `place`, by which the ServiceGroup selects it.
    place: &'static str,
    /// Its agent is of a release that does not read selectors of ServiceGroups, and has addresses follow the Pods of Services with policy Local.
    is_old: bool,
    /// Its kernel cannot forward packets.
    lacks_dup: bool,
    /// Grows with every start of the agent.
    generation: u64,
    /// Metadata of its agent.
    meta: Meta,
    /// Living members according to this node's gossip, with their metadata.
    living: BTreeMap<usize, Meta>,
    /// Addresses in the kernel, apart from the node's own.
    vips: BTreeMap<(u32, IpAddr), Address>,
    has_dummy: bool,
}

struct Options {
    nodes: usize,
    vips: u8,
    loss_percent: u64,
    trouble: Trouble,
    time: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Trouble {
    /// Nothing but a bad network and busy processors.
    Load,
    /// Cuts, kills, crashes and returns, within [`TROUBLED`].
    Failures,
    /// One agent after the other is stopped and started again, as when they are upgraded.
    Upgrade,
    /// Another Service comes in place of the one there was.
    Replaced,
    /// One VIP of each family comes after the other, [`MANY`] of them every 5 ms from [`TROUBLED`] on and then one by itself.
    Growth,
    /// A node answers nobody any more, and lives.
    Closed,
    /// A node boots anew, and its kube-proxy starts long after its agent.
    LateProxy,
    /// There is no kube-proxy anywhere.
    NoProxy,
    /// An agent is replaced by one of a release whose allocator does not run yet: [`UNRECORDED`] later it does.
    Unrecorded,
    /// The Service has policy Local, and its ServiceGroup selects and prefers nodes, as in the next ones. One agent after the other is replaced by
    /// one that knows of that.
    Selecting,
    /// The other way: each is replaced by one that does not know of it.
    Unselecting,
    /// Nodes get other labels, and the Service prefers other nodes.
    Labels,
    /// Preferred nodes crash and come back.
    Preferred,
    /// The Pods of a Service with policy Local move. With odd seeds one kernel cannot forward packets.
    Pods,
}

impl Trouble {
    /// Whether the ServiceGroup selects and prefers nodes.
    fn has_selectors(self) -> bool {
        [Self::Selecting, Self::Unselecting, Self::Labels, Self::Preferred].contains(&self)
    }

    /// Whether the Service has `externalTrafficPolicy: Local`.
    fn is_traffic_local(self) -> bool {
        [Self::Selecting, Self::Unselecting, Self::Pods].contains(&self)
    }
}

/// The places of nodes: all but the last are selected, the first before the second.
const PLACES: [&str; 3] = ["first", "second", "excluded"];

/// How long the allocator of a new release is away.
const UNRECORDED: Duration = Duration::from_secs(90);

/// When trouble begins, and by when: agents have started, and the VIPs have owners.
const TROUBLED: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(6));

/// How many VIPs come one right after the other.
const MANY: u8 = 40;

/// How long a node that has just started, or whose subnet is back, waits for the others at most.
const STEADY: Duration = Duration::from_secs(4);

struct World {
    seed: u64,
    lot: Lot,
    options: Options,
    now: Duration,
    queue: BinaryHeap<Reverse<(Duration, u64, Event)>>,
    count: u64,
    nodes: Vec<Node>,
    /// Addresses that each node reports as announced, and since when.
    reports: BTreeMap<usize, BTreeMap<IpAddr, Duration>>,
    /// The node whose agent needs a record of the Service's addresses that there is not yet.
    unrecorded: Option<usize>,
    /// How often the Service was made anew.
    remade: u64,
    /// Events about announcements: the Service's uid, the node, the message.
    told: Vec<(String, usize, String)>,
    /// Announcing node of each address, according to the Service.
    announcers: BTreeMap<IpAddr, String>,
    /// The place of the nodes that the Service prefers.
    affinity: Option<&'static str>,
    /// The nodes with its Pods.
    pods: BTreeSet<usize>,
    epoch: u64,
    is_loud: bool,
    /// To which node each VIP's neighbours send.
    neighbours: BTreeMap<IpAddr, usize>,
    /// Owners that were replaced although they were there.
    wrong: u32,
    /// How long a VIP was without an owner that a client could reach.
    unowned_since: BTreeMap<IpAddr, Duration>,
    longest_outage: Duration,
    /// How long a VIP was announced by two nodes that reach each other.
    doubled_since: BTreeMap<IpAddr, Duration>,
    longest_double: Duration,
    /// Effects of agents that came too early or too late.
    misordered: u32,
    /// Whether the first node that changed addresses in the time of trouble has listed its kernel before.
    looked_first: Option<bool>,
    /// When kernels were told to change addresses, and how many.
    changed: Vec<(Duration, usize)>,
}

impl World {
    fn new(seed: u64, options: Options) -> Self {
        let nodes = (0..options.nodes).map(Node::new).collect();
        let count = options.nodes;
        let mut world = Self {
            seed,
            lot: Lot(seed),
            options,
            now: Duration::ZERO,
            queue: BinaryHeap::new(),
            count: 0,
            nodes,
            reports: BTreeMap::new(),
            unrecorded: None,
            remade: 0,
            told: Vec::new(),
            announcers: BTreeMap::new(),
            affinity: None,
            pods: BTreeSet::from([1.min(count - 1)]),
            neighbours: BTreeMap::new(),
            epoch: 0,
            is_loud: std::env::var_os("SIMULATION_SEED").is_some(),
            wrong: 0,
            unowned_since: BTreeMap::new(),
            longest_outage: Duration::ZERO,
            doubled_since: BTreeMap::new(),
            longest_double: Duration::ZERO,
            misordered: 0,
            looked_first: None,
            changed: Vec::new(),
        };
        for index in 0..count {
            world.nodes[index].has_rules = world.options.trouble != Trouble::NoProxy;
            world.nodes[index].is_old = world.options.trouble == Trouble::Selecting;
            world.nodes[index].lacks_dup = world.options.trouble == Trouble::Pods && seed % 2 == 1 && index == 0;
            world.start(index);
        }
        world
    }

    fn vips(&self) -> Vec<IpAddr> {
        vips(self.options.vips)
    }

    fn after(&mut self, wait: Duration, event: Event) {
        self.count += 1;
        self.queue.push(Reverse((self.now + wait, self.count, event)));
    }

    fn say(&self, what: impl FnOnce() -> String) {
        if self.is_loud {
            println!("{:9.3} {}", self.now.as_secs_f64(), what());
        }
    }

    fn are_connected(&self, one: usize, other: usize, family: Family) -> bool {
        let is_there = |index: usize| self.nodes[index].is_reached_by(family);
        is_there(one) && is_there(other)
    }

    /// A packet on its way: lost, late, or just sent.
    fn send(&mut self, from: usize, to: usize, family: Family, event: Event) {
        if !self.are_connected(from, to, family) || self.lot.percent(self.options.loss_percent) {
            return;
        }
        let mut delay = self.lot.between(MS / 10, 2 * MS);
        if self.options.loss_percent > 0 && self.lot.percent(2) {
            delay += self.lot.between(MS, 60 * MS);
        }
        self.after(delay, event);
    }

    fn run(&mut self) {
        self.plan_trouble();
        while let Some(Reverse((at, _, event))) = self.queue.pop() {
            if at > self.options.time {
                break;
            }
            self.now = at;
            self.handle(event);
        }
        self.now = self.options.time;
    }

    fn plan_trouble(&mut self) {
        let count = u64::try_from(self.options.nodes).unwrap();
        let (begin, end) = TROUBLED;
        match self.options.trouble {
            Trouble::Load => {
                for _ in 0..count * 10 {
                    let node = usize::try_from(self.lot.below(count)).unwrap();
                    let at = self.lot.between(begin, end);
                    let time = self.lot.between(MS, 400 * MS);
                    self.after(at, Event::Pause(node, time));
                }
            }
            Trouble::Failures => {
                for _ in 0..=self.lot.below(4) {
                    let node = usize::try_from(self.lot.below(count)).unwrap();
                    let at = self.lot.between(begin, end);
                    let time = self.lot.between(20 * MS, 3000 * MS);
                    let (begin, finish) = match self.lot.below(7) {
                        6 => (Event::Stop(node), Event::Restart(node)),
                        4 => (Event::Lose(node, Family::V4), Event::Regain(node, Family::V4)),
                        5 => (Event::Lose(node, Family::V6), Event::Regain(node, Family::V6)),
                        0 => (Event::Cut(node), Event::Heal(node)),
                        1 => (Event::Kill(node), Event::Restart(node)),
                        2 => (Event::Crash(node), Event::Restart(node)),
                        _ => (Event::Pause(node, time), Event::Resume(node)),
                    };
                    self.after(at, begin);
                    self.after(at + time, finish);
                }
            }
            Trouble::Replaced => {
                let at = self.lot.between(begin, end);
                self.after(at, Event::Remake);
            }
            Trouble::Growth => {
                for i in 0..MANY {
                    self.after(begin + 5 * MS * i.into(), Event::Grow);
                }
                self.after(end, Event::Grow);
            }
            Trouble::Closed => {
                let node = usize::try_from(self.lot.below(count)).unwrap();
                let at = self.lot.between(begin, end);
                self.after(at, Event::Close(node));
            }
            Trouble::LateProxy => {
                let node = usize::try_from(self.lot.below(count)).unwrap();
                let at = self.lot.between(begin, end);
                let back = at + self.lot.between(SECOND, 5 * SECOND);
                self.after(at, Event::Crash(node));
                self.after(back, Event::Restart(node));
                let wait = self.lot.between(4 * SECOND, 10 * SECOND);
                self.after(back + wait, Event::Serve(node));
            }
            Trouble::NoProxy => {}
            Trouble::Unrecorded => {
                self.after(begin, Event::Stop(0));
                self.after(begin + 2 * SECOND, Event::Restart(0));
                self.after(begin + UNRECORDED, Event::Record);
            }
            Trouble::Labels => {
                for _ in 0..8 {
                    let node = usize::try_from(self.lot.below(count)).unwrap();
                    let event = if self.lot.percent(60) {
                        Event::Label(node)
                    } else {
                        Event::Prefer
                    };
                    let at = self.lot.between(begin, end);
                    self.after(at, event);
                }
            }
            Trouble::Pods => {
                for _ in 0..6 {
                    let at = self.lot.between(begin, end);
                    self.after(at, Event::MovePods);
                }
            }
            Trouble::Preferred => {
                for node in (0..self.options.nodes).step_by(PLACES.len()) {
                    let at = self.lot.between(begin, end);
                    self.after(at, Event::Crash(node));
                    self.after(at + 4 * SECOND, Event::Restart(node));
                }
            }
            Trouble::Upgrade | Trouble::Selecting | Trouble::Unselecting => {
                let mut at = begin;
                for node in 0..self.options.nodes {
                    self.after(at, Event::Stop(node));
                    let time = self.lot.between(1000 * MS, 3000 * MS);
                    self.after(at + time, Event::Restart(node));
                    // A DaemonSet goes on when the Pod is ready.
                    at += time + 4 * SECOND;
                }
            }
        }
    }

    fn handle(&mut self, event: Event) {
        let is_watching = matches!(
            event,
            Event::Wake(_) | Event::Asked { .. } | Event::Answered { .. } | Event::Called { .. } | Event::Greet { .. }
        );
        if !is_watching && !matches!(event, Event::Turn(..) | Event::Due(_)) {
            self.say(|| format!("{event:?}"));
        }
        match event {
            Event::Wake(node) => {
                if self.nodes[node].wake_at == Some(self.now) {
                    self.nodes[node].wake_at = None;
                    self.poll(node);
                }
            }
            Event::Asked { by, at, family, what } => self.asked(by, at, family, what),
            Event::Answered { to, by, family, what } => {
                if !self.is_listening(to, family, event) {
                    return;
                }
                let (now, mac) = (self.now, mac(by));
                let this = &mut self.nodes[to];
                match what {
                    Answer::Kernel(ip) => this.standby.kernel_answered(now, ETH, ip, mac),
                    Answer::Agent { session, sequence } if session == this.generation => {
                        this.standby.agent_answered(now, sequence);
                    }
                    // Of the process before this one.
                    Answer::Agent { .. } => {}
                }
                self.poll(to);
            }
            Event::Called { to, node, silence } => {
                // By IPv4, as gossip goes.
                if !self.is_listening(to, Family::V4, event) {
                    return;
                }
                let name = node_id(&self.nodes[node].name);
                self.nodes[to].standby.called(self.now, &name, silence);
                self.poll(to);
            }
            Event::Gossip { at, about, epoch } => self.gossip(at, about, epoch),
            Event::Heard { at, about } => {
                let news = self.nodes[about].meta.clone();
                if self.can_gossip(at, about)
                    && let Some(known) = self.nodes[at].living.get_mut(&about)
                    && *known != news
                {
                    *known = news;
                    self.after(Duration::ZERO, Event::Turn(at, true));
                }
            }
            Event::Turn(node, is_about_all) => self.turn(node, is_about_all, event),
            Event::Due(node) => {
                if self.nodes[node]
                    .running
                    .as_ref()
                    .is_some_and(|it| it.due == Some(self.now))
                {
                    self.turn(node, false, event);
                }
            }
            Event::Greet { by, vip, verifies } => self.greet(by, vip, verifies),
            Event::Greeted { by, vip } => _ = self.neighbours.insert(vip, by),
            Event::GoOn(node) => self.go_on(node),
            Event::Write(node) => self.write(node),
            Event::See(node) => self.see(node),
            Event::Remake => {
                self.remade += 1;
                for node in 0..self.nodes.len() {
                    let wait = self.lot.between(MS, SECOND);
                    self.after(wait, Event::See(node));
                }
            }
            Event::Grow => {
                self.options.vips += 1;
                for node in 0..self.nodes.len() {
                    self.see(node);
                }
            }
            Event::Label(_) | Event::Relabelled { .. } | Event::Prefer | Event::MovePods | Event::SeePods(_) => {
                self.object_changes(event);
            }
            trouble => self.trouble(trouble),
        }
        if !is_watching {
            self.judge_owners();
        }
    }

    fn asked(&mut self, by: usize, at: usize, family: Family, what: Asked) {
        let asked = &self.nodes[at];
        if !asked.is_reached_by(family) {
            return;
        }
        match what {
            Asked::Kernel(ip) => {
                let is_closed = asked.is_closed && ip.is_ipv4();
                if !is_closed && (asked.own().any(|own| own.addr() == ip) || asked.holds(ip)) {
                    self.answer(at, by, family, Answer::Kernel(ip));
                }
            }
            Asked::Agent(question, has_taken_over) => {
                let event = Event::Asked { by, at, family, what };
                if asked.is_closed || !self.is_listening(at, family, event) {
                    return;
                }
                if has_taken_over {
                    // Its neighbours were told otherwise meanwhile.
                    self.input(at, Input::TakenOver);
                }
                self.nodes[at].standby.asked(self.now, question);
                self.poll(at);
            }
        }
    }

    fn answer(&mut self, by: usize, to: usize, family: Family, what: Answer) {
        let answered = Event::Answered { to, by, family, what };
        self.send(by, to, family, answered);
    }

    /// Whether a node takes in now what was sent to it; where its agent does not run for a while it waits in the socket.
    fn is_listening(&mut self, node: usize, family: Family, event: Event) -> bool {
        let this = &self.nodes[node];
        if this.running.is_none() || !this.is_reached_by(family) {
            return false;
        }
        let wait = this.paused_until.saturating_sub(self.now);
        if !wait.is_zero() {
            self.after(wait, event);
        }
        wait.is_zero()
    }

    /// Something breaks, or is whole again.
    fn trouble(&mut self, event: Event) {
        match event {
            Event::Cut(node) => {
                self.nodes[node].is_cut = true;
                self.gossip_changes(node);
            }
            Event::Heal(node) => {
                self.nodes[node].is_cut = false;
                self.gossip_changes(node);
                self.after(100 * MS, Event::Write(node));
                self.after(100 * MS, Event::See(node));
                // The node reports all unreachable peers as dead, and the others accept that for a while.
                for about in 0..self.nodes.len() {
                    for at in 0..self.nodes.len() {
                        if at != about && at != node && about != node && !self.nodes[node].living.contains_key(&about) {
                            self.nodes[at].living.remove(&about);
                            let wait = self.lot.between(50 * MS, 400 * MS);
                            let epoch = self.epoch;
                            self.after(wait, Event::Gossip { at, about, epoch });
                            self.after(MS, Event::Turn(at, true));
                        }
                    }
                }
            }
            // Its own addresses, and with them the VIPs, as `ip address flush` takes them off.
            Event::Lose(node, family) => {
                let this = &mut self.nodes[node];
                this.lost.insert(family);
                this.vips.retain(|(_, vip), _| Family::of(*vip) != family);
                if family == Family::V4 {
                    self.gossip_changes(node);
                }
                self.after(MS, Event::Turn(node, true));
            }
            Event::Regain(node, family) => {
                let now = self.now;
                self.nodes[node].lost.remove(&family);
                self.nodes[node].regained.insert(family, now);
                if family == Family::V4 {
                    self.gossip_changes(node);
                    self.after(100 * MS, Event::Write(node));
                    self.after(100 * MS, Event::See(node));
                }
                self.after(MS, Event::Turn(node, true));
            }
            Event::Kill(node) => {
                self.nodes[node].running = None;
                self.gossip_changes(node);
            }
            Event::Stop(node) => {
                let (now, has_others) = (self.now, self.nodes[node].living.len() > 1);
                let wait = self.nodes[node].paused_until.saturating_sub(now);
                if !wait.is_zero() {
                    return self.after(wait, event);
                }
                if let Some(running) = self.nodes[node].running.as_mut().filter(|it| !it.is_leaving) {
                    running.is_leaving = true;
                    self.with_host(node, async |agent, host| agent.leave(host, has_others).await);
                    self.go_on(node);
                }
            }
            Event::Serve(node) => self.nodes[node].has_rules = true,
            Event::Record => {
                if let Some(node) = self.unrecorded.take() {
                    self.after(MS, Event::See(node));
                }
            }
            Event::Crash(node) => {
                let is_late = self.options.trouble == Trouble::LateProxy;
                let this = &mut self.nodes[node];
                this.has_rules &= !is_late;
                this.is_up = false;
                this.running = None;
                this.vips.clear();
                this.has_dummy = false;
                self.gossip_changes(node);
            }
            Event::Restart(node) => match &self.nodes[node].running {
                Some(running) if running.is_leaving => self.after(100 * MS, event),
                Some(_) => {}
                None => {
                    let trouble = self.options.trouble;
                    self.nodes[node].is_old = trouble == Trouble::Unselecting;
                    self.start(node);
                }
            },
            Event::Pause(node, time) => {
                let until = self.now + time;
                let this = &mut self.nodes[node];
                this.paused_until = this.paused_until.max(until);
                // Its part of the gossip is paused too.
                self.gossip_changes(node);
                self.after(time, Event::Resume(node));
            }
            Event::Resume(node) => self.gossip_changes(node),
            Event::Close(node) => self.nodes[node].is_closed = true,
            _ => {}
        }
    }

    /// A Node, the Service or its Pods change, and agents see that.
    fn object_changes(&mut self, event: Event) {
        match event {
            Event::Label(node) => self.label(node),
            Event::Relabelled { at, about } => self.relabelled(at, about),
            Event::MovePods => {
                let count = u64::try_from(self.nodes.len()).unwrap();
                let nodes = (0..2).map(|_| usize::try_from(self.lot.below(count)).unwrap());
                self.pods = nodes.collect();
                for node in 0..self.nodes.len() {
                    let wait = self.lot.between(MS, 500 * MS);
                    self.after(wait, Event::SeePods(node));
                }
            }
            Event::SeePods(node) => {
                let slice = Seen::Slice(Watched::Apply(object(&self.slice())));
                self.show(node, slice);
            }
            Event::Prefer => {
                self.affinity = Some(self.place());
                for node in 0..self.nodes.len() {
                    let wait = self.lot.between(MS, 500 * MS);
                    self.after(wait, Event::See(node));
                }
            }
            _ => {}
        }
    }

    fn place(&mut self) -> &'static str {
        PLACES[usize::try_from(self.lot.below(3)).unwrap()]
    }

    /// A node gets another label, which each agent sees within half a second. The first node is always selected.
    fn label(&mut self, node: usize) {
        let place = self.place();
        if node == 0 && place == "excluded" {
            return;
        }
        self.nodes[node].place = place;
        for at in 0..self.nodes.len() {
            let wait = self.lot.between(MS, 500 * MS);
            self.after(wait, Event::Relabelled { at, about: node });
        }
    }

    fn relabelled(&mut self, at: usize, about: usize) {
        let node = Seen::Node(Watched::Apply(object(&self.nodes[about].object())));
        self.show(at, node);
    }

    /// A watch shows an agent an object.
    fn show(&mut self, node: usize, seen: Seen) {
        self.input(node, Input::Seen(seen));
    }

    fn input(&mut self, node: usize, input: Input) {
        let now = self.now;
        if let Some(running) = &mut self.nodes[node].running {
            running.take(now, input);
            self.after(Duration::ZERO, Event::Turn(node, false));
        }
    }

    fn can_gossip(&self, one: usize, other: usize) -> bool {
        let runs = |node: usize| self.nodes[node].running.is_some() && !self.is_paused(node);
        one == other || (self.are_connected(one, other, Family::V4) && runs(one) && runs(other))
    }

    fn is_paused(&self, node: usize) -> bool {
        self.nodes[node].paused_until > self.now
    }

    /// Something happened to a node: everybody else hears of it in time, and it of everybody else.
    fn gossip_changes(&mut self, node: usize) {
        self.gossip_within(node, 1500 * MS);
    }

    /// The same, of what is no bad news within that time: an agent that starts joins all others it can, and need not be found.
    fn gossip_within(&mut self, node: usize, time: Duration) {
        self.epoch += 1;
        let epoch = self.epoch;
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            let is_good_news = self.can_gossip(node, other);
            for (at, about) in [(other, node), (node, other)] {
                let wait = if is_good_news {
                    self.lot.between(20 * MS, time)
                } else {
                    self.lot.between(500 * MS, 950 * MS)
                };
                self.after(wait, Event::Gossip { at, about, epoch });
            }
        }
    }

    fn gossip(&mut self, at: usize, about: usize, epoch: u64) {
        if self.nodes[at].running.is_none() {
            return;
        }
        if self.is_paused(at) {
            // A paused node misses others only when it runs again.
            let wait = self.nodes[at].paused_until.saturating_sub(self.now);
            let wait = wait + self.lot.between(500 * MS, 950 * MS);
            self.after(wait, Event::Gossip { at, about, epoch });
            return;
        }
        let is_alive = self.can_gossip(at, about);
        let meta = self.nodes[about].meta.clone();
        let living = &mut self.nodes[at].living;
        let is_news = if is_alive {
            living.insert(about, meta.clone()) != Some(meta)
        } else {
            living.remove(&about).is_some()
        };
        if is_news {
            self.after(Duration::ZERO, Event::Turn(at, true));
        }
    }

    fn poll(&mut self, node: usize) {
        let now = self.now;
        if self.nodes[node].running.is_none() {
            return;
        }
        let wait = self.nodes[node].paused_until.saturating_sub(now);
        if !wait.is_zero() {
            // Behind what waits in the socket.
            self.wake(node, now + wait + MS / 100);
            return;
        }
        let before = self.nodes[node].standby.changes();
        let messages = self.nodes[node].standby.poll(now);
        for message in messages {
            let (at, ip, what) = match message {
                Message::Answer { to, session, sequence } => {
                    let mut nodes = self.nodes.iter();
                    let asked = nodes.position(|other| other.addresses.contains(&to.ip()));
                    self.answer(
                        node,
                        asked.unwrap(),
                        Family::of(to.ip()),
                        Answer::Agent { session, sequence },
                    );
                    continue;
                }
                Message::Call {
                    node: missing, silence, ..
                } => {
                    let missing = self.nodes.iter().position(|other| other.name == missing).unwrap();
                    for to in (0..self.nodes.len()).filter(|to| *to != node) {
                        let called = Event::Called {
                            to,
                            node: missing,
                            silence,
                        };
                        self.send(node, to, Family::V4, called);
                    }
                    continue;
                }
                Message::Probe {
                    address,
                    sequence,
                    every,
                    has_taken_over,
                    ..
                } => {
                    let mut nodes = self.nodes.iter();
                    let at = nodes.position(|other| other.addresses.contains(&address));
                    let this = &self.nodes[node];
                    let question = standby::Question {
                        by: (this.addresses[usize::from(address.is_ipv6())], PORT).into(),
                        session: this.generation,
                        sequence,
                        every,
                    };
                    (at.unwrap(), address, Asked::Agent(question, has_taken_over))
                }
                Message::Kernel { inquiry, .. } => {
                    let at = (0..self.nodes.len()).find(|index| mac(*index) == inquiry.mac);
                    (at.unwrap(), inquiry.ip, Asked::Kernel(inquiry.ip))
                }
            };
            let family = Family::of(ip);
            let asked = Event::Asked {
                by: node,
                at,
                family,
                what,
            };
            self.send(node, at, family, asked);
        }
        if self.nodes[node].standby.changes() != before {
            self.say(|| format!("node{node} hears {:?}", self.nodes[node].standby.verdicts()));
            self.after(Duration::ZERO, Event::Turn(node, true));
        }
        if let Some(at) = self.nodes[node].standby.wake_at() {
            let this = &mut self.nodes[node];
            this.hurries = if at <= now { this.hurries + 1 } else { 0 };
            assert!(this.hurries < 3, "seed {}: what was due is done", self.seed);
            self.wake(node, at.max(now));
        }
    }

    fn wake(&mut self, node: usize, at: Duration) {
        self.nodes[node].wake_at = Some(at);
        self.after(at.saturating_sub(self.now), Event::Wake(node));
    }

    // ---- the agent ------------------------------------------------------------------------------

    /// Starts a node's agent, and its kernel if that does not run. It joins before it decides anything.
    fn start(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        this.is_up = true;
        this.generation += 1;
        this.standby = Standby::default();
        this.meta = Meta::default();
        this.wake_at = None;
        let settings = Settings {
            node: this.name.clone(),
            host: this.addresses[0],
            api_server: None,
            namespace: "purelb".into(),
            routers_follow_in: Duration::ZERO,
            routing_daemon: None,
            bypasses: true,
            forwards: true,
            reset_after: None,
            proxy_port: None,
        };
        this.running = Some(Running {
            agent: Some(Agent::new(settings, Metrics::default(), this.generation)),
            started: self.now,
            due: None,
            is_leaving: false,
            hurries: 0,
            turned: Duration::ZERO,
            last_steps: VecDeque::new(),
            is_ready: false,
            held: Held::new(),
            said: BTreeSet::new(),
        });
        if self.options.trouble == Trouble::Unrecorded && self.now > Duration::ZERO {
            self.unrecorded = Some(node);
        }
        let others = (0..self.nodes.len()).filter(|other| self.can_gossip(node, *other));
        let living = others.map(|other| (other, self.nodes[other].meta.clone())).collect();
        self.nodes[node].living = living;
        self.gossip_within(node, 300 * MS);
        let objects = [Seen::Node(Watched::Init)]
            .into_iter()
            .chain(
                (0..self.nodes.len()).map(|index| Seen::Node(Watched::InitApply(object(&self.nodes[index].object())))),
            )
            .chain([
                Seen::Node(Watched::InitDone),
                Seen::Slice(Watched::Init),
                Seen::Slice(Watched::InitApply(object(&self.slice()))),
                Seen::Slice(Watched::InitDone),
            ])
            .chain([
                Seen::Group(Watched::Init),
                Seen::Group(Watched::InitApply(object(&self.group_for(node)))),
                Seen::Group(Watched::InitDone),
            ])
            .chain([
                Seen::Agent(Watched::Init),
                Seen::Agent(Watched::InitApply(object(&configuration()))),
                Seen::Agent(Watched::InitDone),
            ])
            .chain([
                Seen::Service(Watched::Init),
                Seen::Service(Watched::InitApply(object(&self.service_for(node)))),
                Seen::Service(Watched::InitDone),
            ])
            .collect::<Vec<_>>();
        let rules = JobResult::ProxyRules(Some(self.nodes[node].has_rules));
        let running = self.nodes[node].running.as_mut().unwrap();
        running.take(self.now, Input::Done(rules));
        for seen in objects {
            running.take(self.now, Input::Seen(seen));
        }
        self.after(20 * MS, Event::Turn(node, true));
    }

    fn turn(&mut self, node: usize, is_about_all: bool, event: Event) {
        let now = self.now;
        let this = &self.nodes[node];
        if this.running.as_ref().is_none_or(|it| it.is_leaving) {
            return;
        }
        let wait = this.paused_until.saturating_sub(now);
        if !wait.is_zero() {
            let again = Event::Turn(node, is_about_all || matches!(event, Event::Turn(_, true)));
            return self.after(wait, again);
        }
        self.with_host(node, async |agent, host| agent.turn(host, is_about_all).await.unwrap());
        self.sleep(node);
        self.poll(node);
    }

    fn facts(&self, node: usize, started: Duration) -> Facts {
        let this = &self.nodes[node];
        let signs = this.standby.last_signs();
        Facts {
            living: this
                .living
                .iter()
                .map(|(index, meta)| {
                    let directs = meta.directs && !this.is_old;
                    self.member(
                        *index,
                        &Meta {
                            directs,
                            ..meta.clone()
                        },
                    )
                })
                .collect(),
            heard: this.standby.verdicts(),
            last_signs: signs.map(|(who, at)| (who, at.saturating_sub(started))).collect(),
            ..Facts::default()
        }
    }

    /// Runs a node's agent. Its host answers at once, and its jobs end afterwards.
    fn with_host(&mut self, node: usize, run: impl AsyncFnOnce(&mut Agent, &mut Model<'_>)) {
        let running = self.nodes[node].running.as_mut().unwrap();
        let (mut agent, started) = (running.agent.take().unwrap(), running.started);
        let mut host = Model {
            world: self,
            node,
            started,
            place: 0,
            has_looked: false,
            results: Vec::new(),
        };
        run(&mut agent, &mut host).now_or_never().unwrap();
        let results = host.results;
        self.nodes[node].running.as_mut().unwrap().agent = Some(agent);
        for result in results {
            self.input(node, Input::Done(result));
        }
    }

    /// Takes the steps of an agent that leaves, up to its next pause.
    fn go_on(&mut self, node: usize) {
        while let Some(running) = self.nodes[node].running.as_mut().filter(|it| it.is_leaving) {
            match running.last_steps.pop_front() {
                Some(Step::Act(Effect::Pause(pause))) => return self.after(pause, Event::GoOn(node)),
                Some(Step::Act(effect)) => _ = self.act(node, effect),
                Some(Step::Apply(change)) => _ = self.apply(node, change),
                None => {
                    assert!(
                        running.said.is_empty(),
                        "seed {}: the last status is written",
                        self.seed
                    );
                    self.nodes[node].running = None;
                    self.gossip_leaves(node);
                }
            }
        }
    }

    /// Schedules the next turn of an agent.
    fn sleep(&mut self, node: usize) {
        let (now, running) = (self.now, self.nodes[node].running.as_mut().unwrap());
        let due = running.agent.as_ref().unwrap().wake_at().map(|at| running.started + at);
        // The next turn does the work that a turn leaves.
        let before = if running.turned == now { running.hurries } else { 0 };
        running.hurries = due.filter(|due| *due <= now).map_or(0, |_| before + 1);
        running.turned = now;
        assert!(running.hurries < 3, "seed {}: what was due is done", self.seed);
        let due = due.map(|due| due.max(now));
        if running.due != due {
            running.due = due;
            if let Some(due) = due {
                self.after(due.saturating_sub(now), Event::Due(node));
            }
        }
    }

    fn act(&mut self, node: usize, effect: Effect) -> Option<JobResult> {
        match effect {
            Effect::RemoveDummy(_) => self.nodes[node].has_dummy = false,
            Effect::SetHeldVips(news) => {
                let held = &mut self.nodes[node].running.as_mut().unwrap().held;
                news.apply(held);
            }
            Effect::Announce {
                target,
                repetition,
                verifies,
            } => {
                let mut wait = Duration::ZERO;
                for more in repetition.waits() {
                    wait += more;
                    let (by, vip) = (node, target.ip);
                    self.after(wait, Event::Greet { by, vip, verifies });
                }
            }
            Effect::AnnounceAgain(targets) => {
                for target in targets {
                    self.greet(node, target.ip, true);
                }
            }
            Effect::Ready(ready) => self.nodes[node].running.as_mut().unwrap().is_ready = ready.is_ok(),
            Effect::EmitEvent(about, notice) if notice.reason == Reason::AnnouncingLocal => {
                self.told.push((about.uid.unwrap_or_default(), node, notice.message));
            }
            Effect::UpdateMeta(mut meta) => {
                meta.reads_selectors &= !self.nodes[node].is_old;
                meta.directs &= !self.nodes[node].is_old;
                self.say(|| format!("node{node} says {meta:?}"));
                self.nodes[node].meta = meta.clone();
                self.nodes[node].living.insert(node, meta);
                self.after(Duration::ZERO, Event::Turn(node, true));
                for at in (0..self.nodes.len()).filter(|at| *at != node) {
                    let wait = self.lot.between(MS, 200 * MS);
                    self.after(wait, Event::Heard { at, about: node });
                }
            }
            Effect::Watch(watching) => self.nodes[node].standby.watch(self.now, &watching),
            Effect::Forget(watched) => self.nodes[node].standby.forget(self.now, &watched),
            Effect::Start(job) => return Some(self.work(node, job)),
            _ => {}
        }
        None
    }

    fn work(&mut self, node: usize, job: Job) -> JobResult {
        match job {
            Job::WriteLbNode(_, status) => {
                let local = status.announcing.iter().filter(|all| all.interface == "eth0");
                let addresses = local.flat_map(|all| &all.addresses);
                let said = addresses.map(|held| held.ip.parse().unwrap()).collect();
                self.nodes[node].running.as_mut().unwrap().said = said;
                let wait = self.lot.between(10 * MS, 150 * MS);
                self.after(wait, Event::Write(node));
                JobResult::LbNode(Ok(()))
            }
            Job::ProbeSuspect(name, suspect) => {
                let other = self.nodes.iter().position(|other| other.name == name).unwrap();
                JobResult::Suspect(name, suspect, self.are_connected(node, other, Family::V4))
            }
            Job::Bypass(_) => JobResult::Bypass(Ok(())),
            Job::CheckForwarding(probes) => JobResult::Forwarding(Check {
                tables: [Family::V4, Family::V6]
                    .map(|family| (family, Counts::default()))
                    .into(),
                probes: probes.into_iter().map(|probe| (probe, Ok(()))).collect(),
            }),
            Job::ProbeApiServer => JobResult::ApiServer(self.nodes[node].is_reached_by(Family::V4)),
            Job::ReadProxyRules => JobResult::ProxyRules(Some(self.nodes[node].has_rules)),
            Job::CheckPortFilter(_) | Job::ProbeProxy(_) | Job::ReadRoutes(..) => panic!("{job:?} is not configured"),
        }
    }

    fn greet(&mut self, by: usize, vip: IpAddr, verifies: bool) {
        let this = &self.nodes[by];
        let Some(running) = &this.running else { return };
        if !this.is_reached_by(Family::of(vip)) || self.is_paused(by) || (verifies && !running.held.contains_key(&vip))
        {
            return;
        }
        let wait = self.lot.between(MS / 10, 2 * MS);
        self.after(wait, Event::Greeted { by, vip });
    }

    fn apply(&mut self, node: usize, change: Change) -> Applied {
        self.say(|| format!("node{node}: {change:?}"));
        let this = &mut self.nodes[node];
        let result = match change {
            Change::Add(vip) => {
                let is_new = this.vips.insert(change.key(), made(&vip)).is_none();
                Some(if is_new { Added::New } else { Added::Present })
            }
            Change::Refresh(vip) | Change::Replace { new: vip, .. } => {
                this.vips.insert(change.key(), made(&vip));
                None
            }
            Change::Remove { .. } => {
                this.vips.remove(&change.key());
                None
            }
        };
        if result == Some(Added::New) {
            self.is_taken(node, change.key().1);
        }
        Applied {
            change,
            result: Ok(result),
        }
    }

    /// An agent has said goodbye.
    fn gossip_leaves(&mut self, node: usize) {
        self.epoch += 1;
        let epoch = self.epoch;
        for at in (0..self.nodes.len()).filter(|at| *at != node) {
            let wait = self.lot.between(MS, 200 * MS);
            let about = node;
            self.after(wait, Event::Gossip { at, about, epoch });
        }
    }

    // ---- the API --------------------------------------------------------------------------------

    /// The allocator has read what an agent says, and writes into the Service who announces what: of several the one that began last.
    fn write(&mut self, node: usize) {
        let now = self.now;
        let this = &self.nodes[node];
        let is_reached = this.is_reached_by(Family::V4);
        let Some(running) = this.running.as_ref().filter(|_| is_reached) else {
            return;
        };
        let report = self.reports.entry(node).or_default();
        report.retain(|vip, _| running.said.contains(vip));
        for vip in &running.said {
            report.entry(*vip).or_insert(now);
        }
        let before = self.announcers.clone();
        for vip in self.vips() {
            let says = self
                .reports
                .iter()
                .filter_map(|(node, report)| Some((report.get(&vip)?, *node)));
            if let Some((_, last)) = says.max() {
                self.announcers.insert(vip, self.nodes[last].name.clone());
            }
        }
        if self.announcers != before {
            for other in 0..self.nodes.len() {
                self.after(30 * MS, Event::See(other));
            }
        }
    }

    /// The watch shows an agent the Service as it is now.
    fn see(&mut self, node: usize) {
        let service = self.service_for(node);
        let (now, this) = (self.now, &mut self.nodes[node]);
        let is_reached = this.is_reached_by(Family::V4);
        if let Some(running) = this.running.as_mut().filter(|_| is_reached) {
            let seen = Input::Seen(Seen::Service(Watched::Apply(object(&service))));
            running.take(now, seen);
            self.after(Duration::ZERO, Event::Turn(node, false));
        }
    }

    /// Which Service it is that there is now.
    fn uid(&self) -> String {
        format!("web{}", self.remade)
    }

    /// The Service as a node sees it: as an earlier release has written it, where that node's agent waits for a record.
    fn service_for(&self, node: usize) -> serde_json::Value {
        let mut service = self.service();
        if self.unrecorded == Some(node) {
            service["metadata"]["annotations"] = json!({"purelb.io/allocated-by": "PureLB"});
            service["status"]["conditions"] = json!([]);
        }
        service
    }

    /// The ServiceGroup as a node reads it.
    fn group_for(&self, node: usize) -> serde_json::Value {
        let mut group = group();
        if self.options.trouble.has_selectors() && !self.nodes[node].is_old {
            let excluded = json!({"key": "place", "operator": "NotIn", "values": ["excluded"]});
            let first = json!({"matchLabels": {"place": "first"}});
            group["spec"]["nodeSelector"] = json!({"matchExpressions": [excluded]});
            group["spec"]["preferredNodes"] = json!([{"weight": 10, "preference": first}]);
        }
        group
    }

    /// Where the Service's Pods are.
    fn slice(&self) -> serde_json::Value {
        let endpoints = self.pods.iter().map(|node| {
            let address = format!("10.244.{node}.1");
            json!({"addresses": [address], "nodeName": self.nodes[*node].name, "conditions": {"ready": true}})
        });
        json!({
            "metadata": {
                "namespace": "default", "name": "web", "resourceVersion": (self.count + 1).to_string(),
                "labels": {"kubernetes.io/service-name": "web"},
            },
            "addressType": "IPv4",
            "ports": [{"port": 80, "protocol": "TCP"}],
            "endpoints": endpoints.collect::<Vec<_>>(),
        })
    }

    /// The nodes with these names in the order of their claim to a VIP, when all agents are of one release.
    fn order<'a>(&self, names: impl IntoIterator<Item = &'a str>, vip: IpAddr) -> Vec<&'a str> {
        let mut order = decisions::placement::election::order(names, vip);
        let is_selecting = self.options.trouble.has_selectors() && self.nodes.iter().all(|node| !node.is_old);
        if is_selecting {
            let place = |name: &str| self.nodes.iter().find(|node| node.name == name).unwrap().place;
            order.retain(|name| place(name) != "excluded");
            order.sort_by_key(|name| (self.affinity != Some(place(name)), place(name) != "first"));
        }
        let follows_pods = self.nodes.iter().any(|node| node.is_old || node.lacks_dup);
        let has_pods = |name: &&str| self.pods.iter().any(|node| self.nodes[*node].name == *name);
        if self.options.trouble.is_traffic_local() && follows_pods && order.iter().any(has_pods) {
            order.retain(has_pods);
        }
        order
    }

    fn service(&self) -> serde_json::Value {
        let ips = self.vips();
        let is_local = self.options.trouble.is_traffic_local();
        let policy = if is_local { "Local" } else { "Cluster" };
        let mut service: Service = object(&json!({
            "metadata": {"namespace": "default", "name": "web", "uid": self.uid(), "resourceVersion": (self.count + 1).to_string()},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 80, "protocol": "TCP"}], "externalTrafficPolicy": policy},
            "status": {"loadBalancer": {"ingress": ips.iter().map(|ip| json!({"ip": ip})).collect::<Vec<_>>()}},
        }));
        let granted = Granted {
            announce: Announce::Local,
            addresses: ips.iter().map(|ip| (*ip, Some("default".into()))).collect(),
        };
        let voices = self.announcers.iter().map(|(ip, node)| {
            let (node, interface) = (node.clone(), "eth0".into());
            (*ip, Voice::Local { node, interface })
        });
        let announced = Announced(voices.collect());
        let now = Timestamp::UNIX_EPOCH;
        let conditions = vec![granted.condition(&service, now), announced.condition(&service, now)];
        service.status.as_mut().unwrap().conditions = Some(conditions);
        let affinity = self.affinity.map(|place| format!("place={place}"));
        let affinity = affinity.map(|affinity| ("purelb.io/node-affinity".to_owned(), affinity));
        service.metadata.annotations = Some(affinity.into_iter().collect());
        serde_json::to_value(service).unwrap()
    }

    // ---- what is looked at ----------------------------------------------------------------------

    /// An owner must not lose a VIP to one behind it in the election while it is there and both are connected.
    fn is_taken(&mut self, taker: usize, vip: IpAddr) {
        self.say(|| format!("node{taker} takes {vip}"));
        let is_wronged = |owner: usize| {
            let (taker, owner) = (&self.nodes[taker], &self.nodes[owner]);
            let is_held = owner.running.as_ref().is_some_and(|it| it.held.contains_key(&vip));
            let is_there = owner.holds(vip) && !owner.is_cut && !taker.is_cut && is_held;
            let order = decisions::placement::election::order([taker.name.as_str(), owner.name.as_str()], vip);
            is_there && order[0] == owner.name
        };
        let mut others = (0..self.nodes.len()).filter(|other| *other != taker);
        // While all of them start at once some take what another is about to give up again.
        if self.now < TROUBLED.0 {
            return;
        }
        if let Some(owner) = others.find(|other| is_wronged(*other)) {
            self.wrong += 1;
            self.say(|| format!("node{taker} takes {vip} from node{owner}, which is there"));
        }
    }

    fn member(&self, index: usize, meta: &Meta) -> (String, Member) {
        let node = &self.nodes[index];
        let member = Member {
            name: node.name.clone(),
            addr: (node.addresses[0], 7934).into(),
            meta: meta.clone(),
        };
        (node.name.clone(), member)
    }

    /// Follows for how long the neighbours send to no node that has a VIP and is reached, once all have started.
    fn judge_owners(&mut self) {
        if self.now < TROUBLED.0 {
            return;
        }
        let is_without_proxy = self.options.trouble == Trouble::NoProxy;
        for vip in self.vips() {
            let family = Family::of(vip);
            let is_served = self.neighbours.get(&vip).is_some_and(|node| {
                let node = &self.nodes[*node];
                node.is_reached_by(family) && node.holds(vip) && (node.has_rules || is_without_proxy)
            });
            // An agent that does not run, for want of CPU time or frozen, takes nothing over, nor does one that has just started, or whose
            // subnet has just come back: somebody else may hold the VIPs, and it waits to hear of it.
            let can_take = |node: usize| {
                let it = &self.nodes[node];
                let has_begun = |running: &Running| {
                    let is_introduced = it.meta.generation > 0 && !it.meta.is_starting;
                    !running.is_leaving && (is_introduced || running.started + STEADY <= self.now)
                };
                let is_there = it.running.as_ref().is_some_and(has_begun);
                let is_steady = it.regained.get(&family).is_none_or(|at| *at + STEADY <= self.now);
                let has_record = self.unrecorded != Some(node);
                is_there && is_steady && has_record && it.is_reached_by(family) && !self.is_paused(node)
            };
            let is_possible = (0..self.nodes.len()).any(can_take);
            let announces = |node: &&Node| {
                let running = node.running.as_ref();
                node.holds(vip) && running.is_some_and(|it| it.held.contains_key(&vip))
            };
            if self.nodes.iter().filter(announces).count() > 1 {
                let since = *self.doubled_since.entry(vip).or_insert(self.now);
                self.longest_double = self.longest_double.max(self.now.saturating_sub(since));
            } else {
                self.doubled_since.remove(&vip);
            }
            if is_served || !is_possible {
                self.unowned_since.remove(&vip);
            } else {
                let since = *self.unowned_since.entry(vip).or_insert(self.now);
                self.longest_outage = self.longest_outage.max(self.now.saturating_sub(since));
            }
        }
    }

    /// Once messages flow again: every VIP with one owner, the one the election names, who announces it, and no address left behind.
    fn check_the_end(&self) {
        for vip in self.vips() {
            let holders: Vec<&str> = self
                .nodes
                .iter()
                .filter(|node| node.holds(vip))
                .map(|node| node.name.as_str())
                .collect();
            let agents = self.nodes.iter().filter(|node| node.running.is_some());
            let order = self.order(agents.clone().map(|node| node.name.as_str()), vip);
            let owner = order.first().copied();
            assert_eq!(
                holders,
                owner.into_iter().collect::<Vec<_>>(),
                "seed {}: {vip}",
                self.seed
            );
            let announcers = agents.filter(|node| node.running.as_ref().is_some_and(|it| it.held.contains_key(&vip)));
            assert!(
                announcers.map(|node| node.name.as_str()).eq(owner),
                "seed {}: {vip} is announced by its owner",
                self.seed
            );
            assert_eq!(
                self.neighbours.get(&vip).map(|node| self.nodes[*node].name.as_str()),
                owner,
                "seed {}: {vip}'s neighbours send there",
                self.seed
            );
            assert_eq!(
                self.announcers.get(&vip).map(String::as_str),
                owner,
                "seed {}: {vip}'s Service says so",
                self.seed
            );
        }
        self.check_what_agents_say();
        assert_eq!(self.misordered, 0, "seed {}", self.seed);
    }

    /// Checks that every agent reports the owner of each VIP, and the owner its standby.
    fn check_what_agents_say(&self) {
        let running = self
            .nodes
            .iter()
            .filter_map(|node| Some((&node.name, node.running.as_ref()?)));
        let names: Vec<&str> = running.clone().map(|(name, _)| name.as_str()).collect();
        for (name, running) in running {
            let state = running.agent.as_ref().unwrap().state(moment(self.now, running.started));
            assert_eq!(state.members.len(), names.len(), "seed {}: {name}", self.seed);
            let said = state.vips.iter().map(|vip| {
                let is_here = vip.interface.is_some() && vip.since.is_some();
                (
                    vip.ip.parse::<IpAddr>().unwrap(),
                    vip.owner.as_deref(),
                    vip.standby.as_deref(),
                    is_here,
                )
            });
            let expected = self.vips().into_iter().map(|vip| {
                let owner = self.order(names.iter().copied(), vip).first().copied();
                let others = names.iter().copied().filter(|name| Some(*name) != owner);
                let standby = self.order(others, vip).first().copied();
                let is_here = owner == Some(name.as_str());
                (vip, owner, standby.filter(|_| is_here), is_here)
            });
            let (said, expected): (BTreeSet<_>, BTreeSet<_>) = (said.collect(), expected.collect());
            assert_eq!(said, expected, "seed {}: {name}", self.seed);
        }
    }
}

/// So many of each family.
fn vips(count: u8) -> Vec<IpAddr> {
    let v4 = (0..count).map(|last| IpAddr::from([10, 31, 255, last]));
    let v6 = (0..count).map(|last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 9, last.into()]));
    v4.chain(v6).collect()
}

/// The Ethernet address of a node.
fn mac(node: usize) -> [u8; 6] {
    [2, 0, 0, 0, 0, u8::try_from(node).unwrap()]
}

impl Running {
    fn take(&mut self, now: Duration, input: Input) {
        self.agent.as_mut().unwrap().take(moment(now, self.started), input);
    }
}

/// A step of an agent that leaves. Its pauses take virtual time, so the steps are recorded first.
enum Step {
    Act(Effect),
    Apply(Change),
}

/// A node as the host of its agent, for one turn.
struct Model<'a> {
    world: &'a mut World,
    node: usize,
    started: Duration,
    /// The place of the last step.
    place: u32,
    has_looked: bool,
    results: Vec<JobResult>,
}

impl Model<'_> {
    /// Checks the order of steps: rules for open connections, addresses, neighbours and users, members, and at last Pods of dead nodes.
    fn reach(&mut self, place: u32) {
        self.world.misordered += u32::from(place < self.place);
        self.place = place;
    }

    fn last_steps(&mut self) -> Option<&mut VecDeque<Step>> {
        let running = self.world.nodes[self.node].running.as_mut()?;
        running.is_leaving.then_some(&mut running.last_steps)
    }
}

impl Host for Model<'_> {
    fn now(&self) -> Now {
        moment(self.world.now, self.started)
    }

    fn facts(&mut self) -> Facts {
        self.world.facts(self.node, self.started)
    }

    async fn look(&mut self) -> Result<Snapshot, KernelError> {
        // Only a failover comes before the first look, and it does not inform the members.
        self.reach(if self.has_looked { 0 } else { 3 });
        (self.place, self.has_looked) = (0, true);
        Ok(self.world.nodes[self.node].kernel(self.node))
    }

    fn held(&mut self, vips: &BTreeSet<IpAddr>) -> Vec<Address> {
        self.reach(0);
        let held = self.world.nodes[self.node].vips.values();
        held.filter(|address| vips.contains(&address.ip)).copied().collect()
    }

    async fn ensure_dummy(&mut self, _: &str) -> Result<DummyLink, KernelError> {
        self.reach(0);
        let is_new = !std::mem::replace(&mut self.world.nodes[self.node].has_dummy, true);
        Ok(DummyLink {
            index: DUMMY,
            kind: DummyKind::Dummy,
            is_new,
        })
    }

    async fn forward(&mut self, update: TableUpdate) -> SentOn {
        if update.added.values().any(|vip| vip.former.is_some()) {
            self.reach(1);
        }
        if self.world.nodes[self.node].lacks_dup {
            return SentOn::Refused(std::io::ErrorKind::Unsupported.into());
        }
        SentOn::Done
    }

    async fn filter_ports(&mut self, _: FilterChange) -> std::io::Result<Fingerprint> {
        Ok(Fingerprint::default())
    }

    async fn apply(&mut self, changes: Vec<Change>) -> Vec<Applied> {
        if let Some(steps) = self.last_steps() {
            steps.extend(changes.into_iter().map(Step::Apply));
            return Vec::new();
        }
        self.reach(2);
        let world = &mut *self.world;
        if !changes.is_empty() {
            world.changed.push((world.now, changes.len()));
            if world.now >= TROUBLED.0 {
                world.looked_first.get_or_insert(self.has_looked);
            }
        }
        changes
            .into_iter()
            .map(|change| world.apply(self.node, change))
            .collect()
    }

    async fn expects_restart(&mut self) -> bool {
        true
    }

    async fn act(&mut self, effect: Effect) {
        if let Some(steps) = self.last_steps() {
            return steps.push_back(Step::Act(effect));
        }
        match &effect {
            Effect::SetHeldVips(_) | Effect::Announce { .. } | Effect::EmitEvent(..) => self.reach(3),
            // An agent that begins is introduced before it takes anything.
            Effect::UpdateMeta(meta) if !meta.is_starting => self.reach(4),
            Effect::Start(_) => self.reach(5),
            _ => {}
        }
        self.results.extend(self.world.act(self.node, effect));
    }
}

/// A moment, for an agent that has started then.
fn moment(now: Duration, started: Duration) -> Now {
    Now {
        at: now.saturating_sub(started),
        clock: Timestamp::UNIX_EPOCH + now,
    }
}

fn object<K: serde::de::DeserializeOwned>(value: &serde_json::Value) -> K {
    serde_json::from_value(value.clone()).unwrap()
}

fn group() -> serde_json::Value {
    json!({
        "metadata": {"namespace": "purelb", "name": "default", "resourceVersion": "1"},
        "spec": {"local": {
            "v4pools": [{"pool": "10.31.255.0/24", "subnet": "10.31.0.0/16"}],
            "v6pools": [{"pool": "fd00::9:0/120", "subnet": "fd00::/64"}],
        }},
    })
}

fn configuration() -> serde_json::Value {
    json!({
        "metadata": {"namespace": "purelb", "name": "default", "resourceVersion": "1"},
        "spec": {"local": {"detectConflicts": false}},
    })
}

/// The address as the kernel lists it once it was told to hold it.
fn made(vip: &VipAddress) -> Address {
    Address {
        is_ours: true,
        expires_in: match vip.valid {
            Lifetime::Forever => None,
            Lifetime::Seconds(seconds) => Some(seconds),
        },
        is_deprecated: vip.is_deprecated && vip.ip.is_ipv6(),
        has_no_prefix_route: vip.no_prefix_route,
        ..Address::new(vip.link, vip.ip, vip.prefix_len)
    }
}

impl Node {
    fn new(index: usize) -> Self {
        let [high, low] = u16::try_from(index + 1).unwrap().to_be_bytes();
        Self {
            name: format!("node{index}"),
            addresses: [
                IpAddr::from([10, 31, high, low]),
                IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 1, u16::from_be_bytes([high, low])]),
            ],
            is_cut: false,
            is_closed: false,
            lost: BTreeSet::new(),
            regained: BTreeMap::new(),
            is_up: true,
            has_rules: true,
            running: None,
            paused_until: Duration::ZERO,
            standby: Standby::default(),
            wake_at: None,
            hurries: 0,
            place: PLACES[index % PLACES.len()],
            is_old: false,
            lacks_dup: false,
            generation: 0,
            meta: Meta::default(),
            living: BTreeMap::new(),
            vips: BTreeMap::new(),
            has_dummy: false,
        }
    }

    fn is_reached_by(&self, family: Family) -> bool {
        self.is_up && !self.is_cut && !self.lost.contains(&family)
    }

    fn holds(&self, vip: IpAddr) -> bool {
        self.is_up && self.vips.contains_key(&(ETH, vip))
    }

    fn own(&self) -> impl Iterator<Item = IpNet> {
        let own = self.addresses.iter();
        let own = own.filter(|ip| !self.lost.contains(&Family::of(**ip)));
        own.map(|ip| IpNet::new(*ip, if ip.is_ipv4() { 16 } else { 64 }).unwrap())
    }

    fn object(&self) -> serde_json::Value {
        let addresses = self
            .addresses
            .iter()
            .map(|ip| json!({"type": "InternalIP", "address": ip}));
        json!({
            "metadata": {"name": self.name, "uid": self.name, "resourceVersion": "1", "labels": {"place": self.place}},
            "status": {"addresses": addresses.collect::<Vec<_>>()},
        })
    }

    fn kernel(&self, index: usize) -> Snapshot {
        let mut snapshot = kernel(index, &self.own().collect());
        snapshot.addresses.extend(self.vips.values());
        if self.has_dummy {
            snapshot.links.push(Link {
                index: DUMMY,
                name: "kube-lb0".into(),
                kind: "dummy".into(),
                is_up: true,
                has_carrier: true,
                is_noarp: true,
                ..Link::default()
            });
        }
        snapshot
    }
}

fn kernel(node: usize, own: &BTreeSet<IpNet>) -> Snapshot {
    Snapshot {
        links: vec![Link {
            index: ETH,
            name: "eth0".into(),
            is_up: true,
            has_carrier: true,
            mac: Some(mac(node)),
            ..Link::default()
        }],
        addresses: own
            .iter()
            .map(|net| Address::new(ETH, net.addr(), net.prefix_len()))
            .collect(),
        default_routes: own
            .iter()
            .map(|net| DefaultRoute {
                family: Family::of(net.addr()),
                link: ETH,
                metric: 0,
            })
            .collect(),
        ..Snapshot::default()
    }
}

/// The seeds to run: so many times `count` as `SIMULATION_TIMES` says, or one, where it is named.
fn seeds(count: u64) -> Vec<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    match number("SIMULATION_SEED") {
        Some(seed) => vec![seed],
        None => (0..count * number("SIMULATION_TIMES").unwrap_or(1)).collect(),
    }
}

/// Runs seeds on all processors and returns what `look` makes of each world.
fn simulate<T: Send>(count: u64, options: impl Fn(u64) -> Options + Sync, look: impl Fn(&World) -> T + Sync) -> Vec<T> {
    let seeds = seeds(count);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let run = |seed: &u64| {
        let mut world = World::new(*seed, options(*seed));
        world.run();
        look(&world)
    };
    std::thread::scope(|scope| {
        let chunks: Vec<_> = seeds
            .chunks(seeds.len().div_ceil(threads))
            .map(|chunk| scope.spawn(move || chunk.iter().map(run).collect::<Vec<_>>()))
            .collect();
        let results = chunks.into_iter().map(std::thread::ScopedJoinHandle::join);
        results
            .flat_map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

#[test]
fn whatever_fails_every_vip_has_one_owner_in_the_end_and_is_not_long_without_one() {
    let options = |seed: u64| Options {
        // Of more than four not everybody watches everybody.
        nodes: if seed % 16 == 15 {
            8
        } else {
            2 + usize::try_from(seed % 4).unwrap()
        },
        vips: 3,
        loss_percent: [0, 0, 1, 5][usize::try_from(seed / 4 % 4).unwrap()],
        trouble: Trouble::Failures,
        time: Duration::from_secs(16),
    };
    let outages = simulate(120, options, |world| {
        world.check_the_end();
        // A single failed node is replaced in a tenth of a second. If several fail or freeze together, the outage takes up to a second: the
        // next node in the election waits until gossip has given up those before it.
        assert!(
            world.longest_outage < 2 * SECOND,
            "seed {}: nobody for {:?}",
            world.seed,
            world.longest_outage
        );
        (world.longest_outage, world.seed)
    });
    let mut outages: Vec<(Duration, u64)> = outages.into_iter().filter(|(outage, _)| !outage.is_zero()).collect();
    outages.sort();
    println!(
        "{} outages: median {:?}, 99 % {:?}, worst, with their seeds, {:?}",
        outages.len(),
        outages[outages.len() / 2].0,
        outages[outages.len() * 99 / 100].0,
        &outages[outages.len().saturating_sub(5)..]
    );
}

#[test]
fn vips_of_a_dead_node_are_taken_over_before_the_kernel_is_listed() {
    let options = |_| Options {
        nodes: 3,
        vips: 8,
        loss_percent: 0,
        trouble: Trouble::LateProxy,
        time: TROUBLED.1 + SECOND,
    };
    simulate(10, options, |world| {
        assert_eq!(world.looked_first, Some(false), "seed {}", world.seed);
    });
}

#[test]
fn no_living_owner_is_replaced_under_loss_delay_and_pauses() {
    let options = |seed: u64| Options {
        nodes: if seed % 8 == 7 { 8 } else { 3 },
        vips: 3,
        loss_percent: [0, 1, 5, 10][usize::try_from(seed % 4).unwrap()],
        trouble: Trouble::Load,
        time: Duration::from_secs(15),
    };
    let wrong = simulate(40, options, |world| {
        world.check_the_end();
        world.wrong
    });
    println!("{} clusters, {} wrong", wrong.len(), wrong.iter().sum::<u32>());
    assert_eq!(wrong.iter().sum::<u32>(), 0);
}

#[test]
fn agents_that_are_upgraded_one_after_the_other_leave_no_vip_without_an_owner() {
    let options = |seed: u64| Options {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: [0, 1][usize::try_from(seed / 4 % 2).unwrap()],
        trouble: Trouble::Upgrade,
        time: Duration::from_secs(45),
    };
    simulate(40, options, |world| {
        world.check_the_end();
        assert_eq!(
            world.longest_outage,
            Duration::ZERO,
            "seed {}: a VIP was without an owner",
            world.seed
        );
    });
}

/// The others think it dead and take over, until gossip knows better. Then nobody but them knows that neighbours were told otherwise.
#[test]
fn neighbours_send_to_an_owner_again_that_was_thought_dead_and_could_not_be_told() {
    let options = |seed: u64| Options {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        trouble: Trouble::Closed,
        time: Duration::from_secs(25),
    };
    simulate(20, options, World::check_the_end);
}

#[test]
fn a_node_that_boots_gets_its_vips_back_when_kube_proxy_can_pass_connections_on() {
    let options = |seed: u64| Options {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        trouble: Trouble::LateProxy,
        time: Duration::from_secs(30),
    };
    simulate(12, options, |world| {
        world.check_the_end();
        // Only the node's failure causes an outage; kube-proxy takes four seconds and more.
        assert!(
            world.longest_outage < 2 * SECOND,
            "seed {}: nobody for {:?}",
            world.seed,
            world.longest_outage
        );
    });
}

#[test]
fn without_kube_proxy_on_any_node_all_stand_for_election() {
    let options = |seed: u64| Options {
        nodes: 1 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        trouble: Trouble::NoProxy,
        time: Duration::from_secs(10),
    };
    simulate(8, options, World::check_the_end);
}

/// The DaemonSet replaces no other agent while one is not ready, so the others go on announcing.
#[test]
fn an_agent_without_the_allocator_of_its_release_is_not_ready_and_leaves_the_vips_to_the_others() {
    for (time, is_ready) in [(UNRECORDED, false), (UNRECORDED + 20 * SECOND, true)] {
        let options = |seed: u64| Options {
            nodes: 2 + usize::try_from(seed % 3).unwrap(),
            vips: 3,
            loss_percent: 0,
            trouble: Trouble::Unrecorded,
            time,
        };
        simulate(3, options, |world| {
            let agents = world.nodes.iter().map(|node| node.running.as_ref().unwrap().is_ready);
            let expected = (0..world.nodes.len()).map(|node| node > 0 || is_ready);
            assert!(agents.eq(expected), "seed {}: {is_ready}", world.seed);
            assert_eq!(world.longest_outage, Duration::ZERO, "seed {}", world.seed);
            if is_ready {
                world.check_the_end();
            }
        });
    }
}

/// A VIP that moves is on two nodes until the one that has won it is known, and [`LINGER`] after that.
const OVERLAP: Duration = Duration::from_millis(1_500);

#[test]
fn an_address_stays_when_its_pods_move_if_all_nodes_forward_packets_and_follows_them_otherwise() {
    let options = |seed: u64| Options {
        nodes: 3 + usize::try_from(seed / 2 % 4).unwrap(),
        vips: 4,
        loss_percent: 0,
        trouble: Trouble::Pods,
        time: 20 * SECOND,
    };
    let moved = simulate(40, options, |world| {
        world.check_the_end();
        let (outage, double) = (world.longest_outage, world.longest_double);
        assert!(outage < SECOND, "seed {}: {outage:?}", world.seed);
        assert!(double < OVERLAP, "seed {}: {double:?}", world.seed);
        let changes = world.changed.iter().filter(|(at, _)| *at >= TROUBLED.0);
        (world.seed % 2 == 1, changes.count())
    });
    for (lacks_dup, changes) in &moved {
        assert!(*lacks_dup || *changes == 0, "{moved:?}");
    }
    let follows = moved.iter().any(|(lacks_dup, changes)| *lacks_dup && *changes > 0);
    assert!(follows || moved.len() == 1, "{moved:?}");
}

/// Only new agents read which nodes a group selects, and leave an address where it is when its Pods move.
#[test]
fn old_and_new_agents_agree_on_one_owner_during_an_upgrade_and_a_rollback() {
    for trouble in [Trouble::Selecting, Trouble::Unselecting] {
        let options = |seed: u64| {
            let nodes = 3 + usize::try_from(seed % 4).unwrap();
            Options {
                nodes,
                vips: 4,
                loss_percent: 0,
                trouble,
                time: TROUBLED.0 + 7 * SECOND * u32::try_from(nodes).unwrap() + 15 * SECOND,
            }
        };
        simulate(12, options, |world| {
            world.check_the_end();
            assert_eq!(world.longest_outage, Duration::ZERO, "seed {}", world.seed);
            assert!(
                world.longest_double < OVERLAP,
                "seed {}: {:?}",
                world.seed,
                world.longest_double
            );
        });
    }
}

/// A node that sees one of two changes later than the others takes a VIP for a moment, and the neighbours send there. Its right owner
/// announces it again before that node lets go of it.
#[test]
fn vips_and_their_neighbours_follow_the_labels_of_nodes() {
    let options = |seed: u64| Options {
        nodes: 4 + usize::try_from(seed % 4).unwrap(),
        vips: 4,
        loss_percent: 0,
        trouble: Trouble::Labels,
        time: 20 * SECOND,
    };
    simulate(60, options, |world| {
        world.check_the_end();
        let (outage, double) = (world.longest_outage, world.longest_double);
        // Several changes at nearly the same time may reach the last owner after the first one has let go.
        assert!(outage < SECOND, "seed {}: {outage:?}", world.seed);
        assert!(double < OVERLAP, "seed {}: {double:?}", world.seed);
    });
}

#[test]
fn a_preferred_node_that_returns_gets_its_vips_back_by_a_planned_move() {
    let options = |seed: u64| Options {
        nodes: 3 + usize::try_from(seed % 5).unwrap(),
        vips: 4,
        loss_percent: 0,
        trouble: Trouble::Preferred,
        time: 30 * SECOND,
    };
    simulate(20, options, |world| {
        world.check_the_end();
        assert!(
            world.longest_outage < SECOND,
            "seed {}: {:?}",
            world.seed,
            world.longest_outage
        );
        assert!(
            world.longest_double < OVERLAP,
            "seed {}: {:?}",
            world.seed,
            world.longest_double
        );
    });
}

#[test]
fn a_service_that_was_made_anew_while_no_watch_ran_is_told_once_who_announces_each_of_its_addresses() {
    let options = |seed: u64| Options {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        trouble: Trouble::Replaced,
        time: Duration::from_secs(15),
    };
    simulate(20, options, |world| {
        world.check_the_end();
        let told = world.told.iter().filter(|(uid, ..)| *uid == world.uid());
        let mut told: Vec<_> = told.map(|(_, node, words)| (*node, words.clone())).collect();
        told.sort();
        let owner = |vip: &IpAddr| world.nodes.iter().position(|node| node.holds(*vip)).unwrap();
        let told_of = |vip: &IpAddr| {
            let is_of = |(node, words): &&(usize, String)| *node == owner(vip) && words.contains(&format!("{vip} "));
            told.iter().filter(is_of).count()
        };
        assert!(
            world.vips().iter().all(|vip| told_of(vip) == 1),
            "seed {}: {told:?}",
            world.seed
        );
        assert_eq!(told.len(), world.vips().len(), "seed {}: {told:?}", world.seed);
    });
}

#[test]
fn addresses_that_come_one_right_after_the_other_are_added_together_and_one_alone_at_once() {
    let options = |_| Options {
        nodes: 1,
        vips: 1,
        loss_percent: 0,
        trouble: Trouble::Growth,
        time: Duration::from_secs(8),
    };
    simulate(1, options, |world| {
        let (begin, end) = TROUBLED;
        let changed: Vec<_> = world.changed.iter().filter(|(at, _)| *at >= begin).collect();
        let (Some(first), Some(last)) = (changed.first(), changed.last()) else {
            panic!("nothing changed")
        };
        assert_eq!((*first, *last), (&(begin, 2), &(end, 2)), "{changed:?}");
        let (times, added) = (changed.len(), changed.iter().map(|(_, count)| count).sum::<usize>());
        assert_eq!(added, 2 * (usize::from(MANY) + 1), "{changed:?}");
        assert!(times <= 4, "a look each 100 ms is enough: {changed:?}");
    });
}

/// A segment on which one node dies, and of the others those who watch it and some that take over from it: what all the others do is
/// none of their business.
struct Segment {
    candidates: BTreeMap<String, Candidate>,
    living: Living,
}

/// The node that dies.
const DEAD: &str = "node0";
/// How many of those on call are looked at.
const SOME: usize = 12;

impl Segment {
    fn new(size: usize) -> Self {
        let (mut candidates, mut living) = (BTreeMap::new(), Living::new());
        for index in 0..size {
            let [high, low] = u16::try_from(index + 1).unwrap().to_be_bytes();
            let (name, ip) = (format!("node{index}"), IpAddr::from([10, 31, high, low]));
            let candidate = Candidate {
                addresses: [ipnet::IpNet::new(ip, 16).unwrap()].into(),
                macs: [(ip, [2, 0, 0, 0, high, low])].into(),
                ..Candidate::default()
            };
            let member = Member {
                name: name.clone(),
                addr: (ip, 7934).into(),
                meta: Meta::default(),
            };
            candidates.insert(name.clone(), candidate);
            living.insert(name, member);
        }
        Self { candidates, living }
    }

    /// Nodes that a node watches, given these verdicts.
    fn assign(&self, this: &str, heard: &Verdicts) -> Assignment {
        let own = &self.candidates[this];
        let subnets: Vec<_> = own.addresses.iter().map(|net| (2, *net)).collect();
        let kernel = kernel(0, &own.addresses);
        watch_assignment::assign(&watch_assignment::Nodes {
            this,
            subnets: &subnets,
            families: &BTreeSet::from([Family::V4]),
            candidates: &self.candidates,
            living: &self.living,
            heard,
            kernel: &kernel,
        })
    }

    /// All in the order in which they watch each other, [`DEAD`] first.
    fn ring(&self) -> Vec<&str> {
        let mut ring: Vec<&str> = self.candidates.keys().map(String::as_str).collect();
        ring.sort_by_key(|name| node_id(name));
        let dead = ring.iter().position(|name| *name == DEAD).unwrap();
        ring.rotate_left(dead);
        ring
    }

    /// Watchers after some healthy seconds, and the number of queries and answers that each sent in the last one.
    fn nodes(&self) -> (Vec<Watcher>, usize) {
        // Of very many only those near it in the ring, since each of the others would have to look at all of them.
        let names: Vec<&str> = self.ring().into_iter().skip(1).rev().take(NEAR).collect();
        let unheard = Verdicts::new();
        let assigned: Vec<Assignment> = names.iter().map(|name| self.assign(name, &unheard)).collect();
        let is_watcher = |all: &Assignment| {
            all.iter()
                .any(|(watched, it)| watched.node == DEAD && it.pace == Pace::Steady)
        };
        let (watchers, others): (Vec<_>, Vec<_>) = assigned.into_iter().partition(is_watcher);
        assert_eq!(watchers.len(), WATCHERS.min(names.len()));
        // These take over from it.
        let successors = others.into_iter().take(SOME).map(|all| {
            let of_dead = all.keys().filter(|watched| watched.node == DEAD);
            let dead = of_dead.map(|watched| (watched.clone(), None)).collect();
            watch_assignment::extend(&all, &dead)
        });
        let looked_at = watchers.into_iter().chain(successors);
        let (watchers, sent): (Vec<Watcher>, Vec<usize>) = looked_at.map(|all| while_well(&all)).unzip();
        let each = sent.iter().sum::<usize>() / watchers.len();
        (watchers, each)
    }
}

/// How many nodes are asked whom they watch.
const NEAR: usize = 100;
/// How long all is well.
const WELL: Duration = Duration::from_secs(6);

/// A node that watches others, and what it has asked their agents.
#[derive(Clone, Default)]
struct Watcher {
    standby: Standby,
    asked: BTreeMap<String, Standby>,
}

impl Watcher {
    /// Sends the due packets. Living nodes answer the queries.
    fn poll(&mut self, now: Duration, is_alive: impl Fn(&str) -> bool) -> (Vec<Message>, Vec<u64>) {
        let sent = self.standby.poll(now);
        for message in &sent {
            if let Message::Probe {
                node,
                address,
                sequence,
                every,
                ..
            } = message
            {
                let asked = standby::Question {
                    by: (*address, PORT).into(),
                    session: 0,
                    sequence: *sequence,
                    every: *every,
                };
                self.asked.entry(node.clone()).or_default().asked(now, asked);
            }
        }
        self.asked.retain(|name, _| is_alive(name));
        let answers = self.asked.values_mut().flat_map(|agent| agent.poll(now));
        let answers = answers.filter_map(|message| match message {
            Message::Answer { sequence, .. } => Some(sequence),
            _ => None,
        });
        let answers = answers.collect();
        self.asked.retain(|_, agent| agent.wake_at().is_some());
        (sent, answers)
    }

    fn wake_at(&self) -> Option<Duration> {
        let agents = self.asked.values().filter_map(Standby::wake_at);
        agents.chain(self.standby.wake_at()).min()
    }
}

/// A watcher after some seconds in which all are well, and how many questions and answers there were in the last one.
fn while_well(all: &Assignment) -> (Watcher, usize) {
    let (mut watcher, mut now, mut packets) = (Watcher::default(), Duration::ZERO, 0);
    watcher.standby.watch(now, all);
    while now < WELL {
        let (sent, answers) = watcher.poll(now, |_| true);
        if now + SECOND >= WELL {
            packets += sent.len() + answers.len();
        }
        for sequence in answers {
            watcher.standby.agent_answered(now + MS / 10, sequence);
        }
        now = watcher.wake_at().unwrap().max(now + MS / 5);
    }
    (watcher, packets)
}

/// When each of the nodes knows of all that die at once that they are dead, after their death. Whoever has heard something else watches
/// from then on whom `assign` says, if it does. Of the calls so many in a hundred are lost.
fn missed(
    mut nodes: Vec<Watcher>,
    dead: &[&str],
    assign: impl Fn(usize, &Verdicts) -> Option<Assignment>,
    loss_percent: u64,
    lot: &mut Lot,
) -> Vec<Duration> {
    let death = WELL + lot.between(MS, 50 * MS);
    let mut queue = BinaryHeap::new();
    // The node, and what comes to it: an answer, a call.
    let mut count = 0_u64;
    let mut push =
        |queue: &mut BinaryHeap<_>, at: Duration, to: usize, what: (Option<u64>, Option<([u8; 16], Duration)>)| {
            count += 1;
            queue.push(Reverse((at, count, to, what)));
        };
    for node in 0..nodes.len() {
        push(&mut queue, WELL, node, (None, None));
    }
    let mut known: Vec<Option<Duration>> = vec![None; nodes.len()];
    while known.contains(&None) {
        let Reverse((now, _, node, (answer, call))) = queue.pop().expect("everybody knows in the end");
        assert!(now < death + Duration::from_secs(10), "{known:?}");
        let watcher = &mut nodes[node];
        let standby = &mut watcher.standby;
        if let Some(sequence) = answer {
            standby.agent_answered(now, sequence);
        }
        if let Some((missing, silence)) = call {
            standby.called(now, &missing, silence);
        }
        let before = standby.changes();
        let is_alive = |name: &str| now < death || !dead.contains(&name);
        let (mut sent, mut answers) = watcher.poll(now, is_alive);
        if known[node].is_none() && watcher.standby.changes() != before {
            let heard = watcher.standby.verdicts();
            let silent = heard.iter().filter(|(_, verdict)| **verdict == Direct::Silent);
            if silent.filter(|(it, _)| dead.contains(&it.node.as_str())).count() == dead.len() {
                known[node] = Some(now.saturating_sub(death));
            }
            if let Some(all) = assign(node, &heard) {
                watcher.standby.watch(now, &all);
                let more = watcher.poll(now, is_alive);
                sent.extend(more.0);
                answers.extend(more.1);
            }
        }
        let wake = watcher.wake_at().map(|at| at.max(now + MS / 100));
        for sequence in answers {
            let at = now + lot.between(MS / 5, 4 * MS);
            push(&mut queue, at, node, (Some(sequence), None));
        }
        for message in sent {
            if let Message::Call {
                node: missing, silence, ..
            } = message
                && dead.contains(&missing.as_str())
            {
                for to in (0..known.len()).filter(|to| *to != node) {
                    if !lot.percent(loss_percent) {
                        let at = now + lot.between(MS / 10, 2 * MS);
                        push(&mut queue, at, to, (None, Some((node_id(&missing), silence))));
                    }
                }
            }
        }
        if let Some(at) = wake {
            push(&mut queue, at, node, (None, None));
        }
    }
    known.into_iter().flatten().collect()
}

/// Every node is watched by as many others, and misses as soon whoever dies, however many nodes there are. `SIMULATION_TIMES=20` has
/// it die a thousand times.
#[test]
fn packets_per_node_and_the_time_until_a_dead_one_is_missed_are_the_same_at_any_size() {
    for (size, most) in [(2_usize, 55), (3, 105), (30, 105), (300, 105), (1000, 105)] {
        let (nodes, sent) = Segment::new(size).nodes();
        let mut all: Vec<Duration> = seeds(50)
            .into_iter()
            .flat_map(|seed| missed(nodes.clone(), &[DEAD], |_, _| None, 1, &mut Lot(seed)))
            .collect();
        all.sort_unstable();
        let (median, worst) = (all[all.len() / 2], all[all.len() - 1]);
        // Its questions and their answers, and the others' questions and its answers.
        let packets = 2 * sent;
        println!(
            "{size:5} nodes: {packets} packets/s in and out of each; one that dies is missed after {median:?} at the median, {worst:?} at worst"
        );
        assert!(packets <= most, "{size} nodes: {packets} packets/s");
        assert!(
            median < 150 * MS && worst < 400 * MS,
            "{size} nodes: {median:?}, {worst:?}"
        );
    }
}

/// As when a rack loses its power: those who watched a node are dead as well, and whoever passes them over watches it then.
#[test]
fn nodes_that_die_at_once_with_all_who_watch_them_are_missed_one_after_the_other() {
    let segment = Segment::new(12);
    for row in 1..=6 {
        let ring = segment.ring();
        let (dead, alive) = ring.split_at(row);
        let nodes: Vec<Watcher> = alive
            .iter()
            .map(|name| while_well(&segment.assign(name, &Verdicts::new())).0)
            .collect();
        // As the agent does on every change.
        let assign = |node: usize, heard: &Verdicts| Some(segment.assign(alive[node], heard));
        let mut all: Vec<Duration> = seeds(10)
            .into_iter()
            .filter_map(|seed| missed(nodes.clone(), dead, assign, 0, &mut Lot(seed)).into_iter().max())
            .collect();
        all.sort_unstable();
        let (median, worst) = (all[all.len() / 2], all[all.len() - 1]);
        println!("{row} of 12 nodes: missed after {median:?} at the median, {worst:?} at worst");
        let watched_anew = u32::try_from((row - 1).div_ceil(WATCHERS)).unwrap();
        assert!(worst < 160 * MS * (1 + watched_anew), "{row} nodes: {worst:?}");
    }
}
