//! The other nodes: which of them live, which this one monitors, and whether it reaches any.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use decisions::placement::config::NodeConfig;
use decisions::placement::plan::{self, Candidate, Plan};
use decisions::placement::scope::Scope;
use ipnet::IpNet;

use super::Effect;
use super::agenda::Agenda;
use super::participation::Introduced;
use super::situation::{Facts, Situation};
use crate::liveness::candidates::Presence;
use crate::liveness::isolation::{Evidence, GossipRx, Isolation, Stand};
use crate::liveness::link_damping::{Others, Steadiness};
use crate::liveness::members::Addresses;
use crate::liveness::standby::{Assignment, Pace, Verdict, Watched, Watches};
use crate::liveness::unanswered::UnansweredPeers;
use crate::liveness::watch_assignment;
use crate::vips::kernel::Snapshot;

/// Judges the other nodes by gossip, the standby watch and the API server.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    addresses: Addresses,
    presence: Presence,
    steadiness: Steadiness,
    /// Members that answer gossip but not the standby watch.
    closed: UnansweredPeers,
    isolation: Isolation,
    /// Whether any gossip arrives.
    ear: GossipRx,
    /// The families in which other nodes probe this one.
    asked_in: BTreeSet<Family>,
    /// Whether no other node is heard, though there should be some.
    is_alone: bool,
    /// The nodes from which this one would take over VIPs.
    watches: Watches,
    /// All that the standby watch monitors.
    watching: Assignment,
    /// Members that the standby watch alerts if a node does not answer.
    alerted: Vec<IpAddr>,
}

/// The nodes at the last look at everything. Until the next one, single VIPs are decided by it.
#[derive(Debug)]
pub(super) struct Electorate {
    /// All nodes that may announce VIPs, this one included.
    pub(super) candidates: BTreeMap<String, Candidate>,
    /// Families in which this node is isolated and yields its local VIPs to other hosts.
    pub(super) let_go: BTreeSet<Family>,
    /// Families in which nodes monitor each other all the time.
    pub(super) families: BTreeSet<Family>,
    /// The nodes that this one monitors independently of VIPs.
    rounds: Assignment,
}

impl Liveness {
    /// Updates the hosts that may contact this agent.
    pub(super) fn admit(&mut self, known: &Situation, agenda: &mut Agenda) {
        if let Some(nodes) = known.cluster.node_addresses() {
            let addresses = self.addresses.of(&nodes, &known.facts.living);
            agenda.act(Effect::SetAllowlist(addresses));
        }
    }

    /// Updates the families in which other nodes probe this one, and the number of gossip bytes received since the start. Returns whether
    /// everything has to be decided again.
    pub(super) fn listen(&mut self, asked_in: BTreeSet<Family>, received: u64) -> bool {
        let is_news = self.asked_in != asked_in;
        self.asked_in = asked_in;
        self.ear.listen(received) || is_news
    }

    /// Whether no gossip arrives, so that the members may be outdated.
    pub(super) const fn is_deaf(&self) -> bool {
        self.ear.is_deaf()
    }

    /// The problem that members do not answer the standby watch.
    pub(super) fn problem(&self) -> Option<String> {
        self.closed.problem()
    }

    /// All that the standby watch monitors.
    pub(super) const fn watching(&self) -> &Assignment {
        &self.watching
    }

    /// Corrects the picture of links that are not steady.
    pub(super) fn calm(&mut self, known: &Situation, kernel: &mut Snapshot, agenda: &mut Agenda) {
        let others = match known.facts.living.len() {
            _ if known.peers.is_empty() => Others::None,
            0 | 1 => Others::Missing,
            _ => Others::Heard,
        };
        if let Some(wait) = self.steadiness.calm(known.now.at, kernel, others) {
            agenda.look_at_all(known.now.at + wait);
        }
    }

    /// The other nodes that may announce VIPs. `is_new` says whether this node has just begun to take part.
    pub(super) fn others(&mut self, known: &Situation, is_new: bool) -> BTreeMap<String, Candidate> {
        let Facts { living, heard, .. } = &known.facts;
        self.presence
            .candidates(known.now.at, known.node(), is_new, living, heard)
    }

    /// Judges all nodes. `families` are those of VIPs and of gossip.
    pub(super) fn judge(
        &mut self,
        known: &mut Situation,
        kernel: &Snapshot,
        config: &NodeConfig,
        this: &Introduced,
        families: BTreeSet<Family>,
        agenda: &mut Agenda,
    ) -> Electorate {
        let mut candidates = self.others(known, this.is_new);
        candidates.insert(known.node().to_owned(), this.candidate.clone());
        if let Some(wait) = self.presence.wake_in(known.now.at) {
            agenda.look_at_all(known.now.at + wait);
        }
        self.overrule(known, agenda);
        let let_go = self.let_go(known, &families, agenda);
        self.count(known, &this.subnets, &candidates);
        let offered = plan::offered(kernel, config);
        let subnets = offered.iter().filter_map(|(name, nets)| {
            let link = kernel.link_named(name)?.index;
            Some(nets.iter().map(move |net| (link, *net)))
        });
        let subnets: Vec<_> = subnets.flatten().collect();
        let rounds = watch_assignment::assign(&watch_assignment::Nodes {
            this: known.node(),
            subnets: &subnets,
            families: &families,
            candidates: &candidates,
            living: &known.facts.living,
            heard: &known.facts.heard,
            kernel,
        });
        let members: Vec<IpAddr> = known.others().map(|member| member.addr.ip()).collect();
        if self.alerted != members {
            self.alerted.clone_from(&members);
            agenda.act(Effect::SetAlerted(members));
        }
        Electorate {
            candidates,
            let_go,
            families,
            rounds,
        }
    }

    /// Overrules the standby watch if it alone considers a member silent.
    fn overrule(&mut self, known: &mut Situation, agenda: &mut Agenda) {
        let is_steady = |watched: &Watched| {
            let watching = self.watching.get(watched);
            watching.is_some_and(|watching| watching.pace == Pace::Steady)
        };
        let Facts { living, heard, .. } = &mut known.facts;
        let looked = self.closed.look(known.now.at, living, heard, is_steady);
        if let Some(wait) = looked.look_again {
            agenda.look_at_all(known.now.at + wait);
        }
        for watched in looked.overruled {
            let Watched { node, link, address } = &watched;
            tracing::warn!(node, link, %address, "member answers gossip but not the standby watch: is UDP port 7935 closed?");
            agenda.act(Effect::Forget(watched));
        }
    }

    /// Families in which this node is isolated.
    fn let_go(&mut self, known: &Situation, families: &BTreeSet<Family>, agenda: &mut Agenda) -> BTreeSet<Family> {
        let mut let_go = BTreeSet::new();
        let mut is_alone = false;
        for family in [Family::V4, Family::V6] {
            let evidence = self.evidence(known, family, families.contains(&family));
            is_alone |= evidence.is_alone();
            match self.isolation.judge(known.now.at, family, evidence) {
                Stand::LetGo => _ = let_go.insert(family),
                Stand::HoldFor(left) => agenda.look_at_all(known.now.at + left),
                Stand::Hold => {}
            }
        }
        self.is_alone = is_alone;
        let_go
    }

    /// Evidence of contact to other nodes by a family. Without VIPs of it (`is_used`) no node probes another one.
    fn evidence(&self, known: &Situation, family: Family, is_used: bool) -> Evidence {
        let Facts { living, heard, .. } = &known.facts;
        let is_of_gossip = Family::of(known.settings.host) == family;
        let has_address = |ips: &Vec<IpAddr>| ips.iter().any(|ip| Family::of(*ip) == family);
        let is_watched = |watched: &Watched| Family::of(watched.address) == family;
        let mut heard = heard.iter().filter(|(watched, _)| is_watched(watched));
        let api = known.settings.api_server;
        Evidence {
            has_others: !known.peers.is_empty()
                && is_used
                && (is_of_gossip || known.peers.values().any(has_address) || self.watching.keys().any(is_watched)),
            is_of_gossip,
            is_heard: (is_of_gossip && living.len() > 1 && !self.ear.is_deaf())
                // Any host can answer ARP: it proves that the cable works, not which node answers.
                || heard.any(|(_, verdict)| *verdict == Verdict::Agent)
                || self.asked_in.contains(&family),
            is_api_reachable: known.observed.is_api_reachable && api.is_none_or(|api| Family::of(api) == family),
        }
    }

    fn count(&self, known: &Situation, own: &BTreeSet<IpNet>, candidates: &BTreeMap<String, Candidate>) {
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let distinct = |nets: &mut dyn Iterator<Item = &IpNet>| {
            let nets: BTreeSet<IpNet> = nets.map(IpNet::trunc).collect();
            count(nets.len())
        };
        let metrics = &known.metrics;
        metrics.members.set(count(known.facts.living.len()));
        metrics.is_member.set(i64::from(!self.is_alone));
        metrics.local_subnets.set(distinct(&mut own.iter()));
        let mut all = candidates.values().flat_map(|candidate| &candidate.addresses);
        metrics.subnets.set(distinct(&mut all));
        let steady = self.watching.values().filter(|watching| watching.pace == Pace::Steady);
        metrics.watched.set(count(steady.count()));
    }

    /// Whether no other node is heard, though there should be some.
    pub(super) const fn is_alone(&self) -> bool {
        self.is_alone
    }

    /// Monitors the nodes from which this one would take over VIPs.
    pub(super) fn watch(&mut self, plan: &Plan, scope: &Scope, electorate: &Electorate, agenda: &mut Agenda) {
        let mut watches = plan.watches.clone();
        if *scope != Scope::All {
            // Nodes that need no monitoring are removed when everything is decided again.
            for (watched, inquiry) in &self.watches {
                let news = watches.entry(watched.clone()).or_insert(*inquiry);
                *news = inquiry.or(*news);
            }
            if self.watches == watches {
                return;
            }
        }
        self.watches = watches;
        let watching = watch_assignment::extend(&electorate.rounds, &self.watches);
        if self.watching != watching {
            self.watching.clone_from(&watching);
            agenda.act(Effect::Watch(watching));
        }
    }
}
