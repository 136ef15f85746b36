//! The VIPs of this node: which ones it announces, and the addresses that its kernel has to hold.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::servicegroup::Group;
use crds::{Family, ServiceKey};
use decisions::placement::config::NodeConfig;
use decisions::placement::election::Orders;
use decisions::placement::plan::{self, Candidate, OutOfReach, Plan, PlanInput, User, Verdict};
use decisions::placement::scope::{Place, Scope};
use smol_str::SmolStr;

use super::agenda::Agenda;
use super::announcements::Announcements;
use super::conflicts::Conflicts;
use super::liveness::Electorate;
use super::owners::{Owners, Takeover};
use super::rivals::Rivals;
use super::situation::Situation;
use super::{Basis, RETRY};
use crate::report::lbnode::Memory;
use crate::vips::kernel::{Added, Address, Applied, Change, Snapshot, VipAddress, difference, refresh_in};
use crate::vips::neighbor::Target;
use crate::vips::neighbor::frame::Mac;

/// How long an address stays after another node has won its election: the winner adds it and tells the neighbours first, so that a planned
/// move loses nothing.
const LINGER: Duration = Duration::from_millis(500);
/// The wait before a change that the kernel refuses is tried again doubles up to this.
const LONGEST_RETRY: Duration = Duration::from_secs(30);

/// Decides about VIPs, and follows what the kernel makes of it.
#[derive(Debug, Default)]
pub(super) struct VipPlanner {
    /// Whether this process has decided yet. If not, marked addresses are those of the process before it.
    has_begun: bool,
    /// In which order nodes stand for election.
    orders: Orders,
    /// The decision about every VIP.
    plan: Plan,
    owners: Owners,
    conflicts: Conflicts,
    announcing: BTreeMap<IpAddr, Announcement>,
    /// The changes that the kernel refuses.
    refused: BTreeMap<IpAddr, RefusedChange>,
    /// Addresses that another node has won, and until when they stay here.
    lingering: BTreeMap<Place, Duration>,
    rivals: Rivals,
    announcements: Announcements,
}

/// An address that this node announces.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Announcement {
    /// Name of the interface.
    interface: SmolStr,
    /// The Services that have it, and their uids: one that is created again under the same name is news.
    services: Box<[(ServiceKey, Option<Arc<str>>)]>,
}

/// A change that the kernel has refused.
#[derive(Clone, Debug)]
struct RefusedChange {
    change: Change,
    error: String,
    /// The wait before it is tried again, and when that is.
    wait: Duration,
    until: Duration,
}

/// The decisions of a turn.
#[derive(Debug)]
pub(super) struct Decided {
    pub(super) scope: Scope,
    /// The decisions about the VIPs in `scope`.
    pub(super) plan: Plan,
    /// VIPs that this node takes over.
    pub(super) takeovers: BTreeMap<IpAddr, Takeover>,
    /// Services whose Pods get no packets from this node.
    pub(super) out_of_reach: BTreeMap<(IpAddr, ServiceKey), OutOfReach>,
    /// Addresses that were there when this process started, which is no news.
    adopted: BTreeSet<Place>,
    /// Addresses that were lingering here. If this node has won one back, another node may have announced it meanwhile.
    lingered: BTreeSet<Place>,
}

impl VipPlanner {
    /// The decision about every VIP.
    pub(super) const fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Why the kernel refuses an address.
    pub(super) fn refusal(&self, ip: IpAddr) -> Option<&str> {
        self.refused.get(&ip).map(|refused| refused.error.as_str())
    }

    /// The addresses that the kernel refuses, and why.
    pub(super) fn refusals(&self) -> BTreeMap<IpAddr, String> {
        let refused = self.refused.iter();
        refused.map(|(ip, refused)| (*ip, refused.error.clone())).collect()
    }

    pub(super) const fn conflicts(&self) -> &Conflicts {
        &self.conflicts
    }

    pub(super) const fn rivals(&mut self) -> &mut Rivals {
        &mut self.rivals
    }

    pub(super) const fn announcements(&mut self) -> &mut Announcements {
        &mut self.announcements
    }

    /// When announcements are repeated.
    pub(super) const fn announced_again_at(&self) -> Option<Duration> {
        self.announcements.due()
    }

    /// See [`Owners::given_back`].
    pub(super) const fn given_back(&self) -> u8 {
        self.owners.given_back()
    }

    /// Families in which nodes monitor each other all the time: the family of gossip, and those of VIPs.
    pub(super) fn families(&self, known: &Situation) -> BTreeSet<Family> {
        let vips = &self.plan.verdicts;
        // IPv4 addresses come before all others.
        let (first, last) = (vips.first_key_value(), vips.last_key_value());
        let of_vips = first.into_iter().chain(last).map(|(vip, _)| Family::of(*vip));
        of_vips.chain([Family::of(known.settings.host)]).collect()
    }

    /// The VIPs that these nodes announce.
    pub(super) fn of(&self, nodes: &BTreeSet<String>) -> BTreeSet<IpAddr> {
        let is_theirs = |verdict: &Verdict| matches!(verdict, Verdict::Other(owner) if nodes.contains(owner));
        let verdicts = self.plan.verdicts.iter();
        let vips = verdicts.filter(|(_, verdict)| is_theirs(verdict));
        vips.map(|(ip, _)| *ip).collect()
    }

    // ---- before an election ---------------------------------------------------------------------

    /// Claims addresses that `PureLB`, which marks nothing, left on this node when it was killed: addresses that a Service has, and on the
    /// dummy interface every address that lies in a pool. The node's own addresses are none of these, even if a pool contains them.
    pub(super) fn claim_leftovers(&self, known: &Situation, config: &NodeConfig, kernel: &mut Snapshot) {
        if self.has_begun {
            return;
        }
        let cluster = &known.cluster;
        let services = cluster.announced();
        let own = cluster.addresses_of(known.node());
        let is_own = |ip: IpAddr| ip == known.settings.host || own.contains(&ip);
        let is_pooled = |ip| {
            let mut pools = cluster.groups().values().flat_map(Group::pools);
            pools.any(|pool| pool.range.contains(ip))
        };
        let names: BTreeMap<u32, String> = kernel
            .links
            .iter()
            .map(|link| (link.index, link.name.clone()))
            .collect();
        let is_left = |address: &Address| {
            if is_own(address.ip) {
                return false;
            }
            if names.get(&address.link) == Some(&config.dummy) {
                return services.has(address.ip) || is_pooled(address.ip);
            }
            let is_first = address.ip.is_ipv4() && !address.is_secondary;
            !is_first && services.has(address.ip)
        };
        kernel.claim(is_left);
        for address in kernel.ours().filter(|address| address.is_claimed) {
            let interface = names.get(&address.link);
            tracing::info!(address = %address.ip, interface, "found an address of another load balancer: taken over");
        }
    }

    /// Notes which nodes announce VIPs, while this one does not take part yet. `others` are the candidates.
    pub(super) fn look_around(
        &mut self,
        known: &Situation,
        kernel: &Snapshot,
        config: &NodeConfig,
        others: &BTreeMap<String, Candidate>,
    ) {
        let plan = plan::plan(&PlanInput {
            node: known.node(),
            services: known.cluster.announced(),
            groups: known.cluster.groups(),
            candidates: others,
            orders: &Orders::among(others.keys()),
            heard: &known.facts.heard,
            let_go: &BTreeSet::new(),
            uncontested: &BTreeSet::new(),
            kernel,
            config,
            findings: self.conflicts.findings(),
            reserved: &known.cluster.reserved(),
        });
        let held = kernel.ours().map(|address| address.ip).collect();
        self.owners.look_around(plan, &held);
    }

    /// Prepares elections among these nodes. Returns the addresses that no Service may have, since nodes and API servers have them.
    ///
    /// A kubelet without `--node-ip` may list an address of a Service, and nodes may reach the API server through a Service. Such
    /// addresses stay announced: see [`ApiCache::reserved`](decisions::placement::api_cache::ApiCache::reserved).
    pub(super) fn prepare(
        &mut self,
        known: &Situation,
        kernel: &Snapshot,
        electorate: &Electorate,
    ) -> BTreeMap<IpAddr, User> {
        self.orders.keep(electorate.candidates.keys());
        self.rivals
            .isolate(&electorate.let_go, &self.plan, &electorate.candidates);

        let cluster = &known.cluster;
        let own = kernel.foreign_addresses();
        let members = known.facts.living.values().map(|member| member.addr.ip());
        let of_nodes = cluster.listed().map(|(_, ip)| ip).chain(members);
        let of_nodes = of_nodes.filter(|ip| !cluster.announced().has(*ip) || own.contains(ip));
        let mut reserved: BTreeMap<IpAddr, User> = of_nodes.map(|ip| (ip, User::Node)).collect();

        let configured = known.settings.api_server.filter(|ip| !cluster.is_announced(*ip));
        let api_servers = cluster.api_servers().chain(configured);
        reserved.extend(api_servers.map(|ip| (ip, User::ApiServer)));
        reserved
    }

    // ---- an election ----------------------------------------------------------------------------

    /// The input of an election.
    pub(super) fn picture<'a>(&'a self, known: &'a Situation, basis: &'a Basis) -> PlanInput<'a> {
        PlanInput {
            node: known.node(),
            services: known.cluster.announced(),
            groups: known.cluster.groups(),
            candidates: &basis.electorate.candidates,
            orders: &self.orders,
            heard: &known.facts.heard,
            let_go: &basis.electorate.let_go,
            uncontested: self.rivals.kept(),
            kernel: &basis.kernel,
            config: &basis.config,
            findings: self.conflicts.findings(),
            reserved: &basis.reserved,
        }
    }

    /// Decides about the VIPs in `scope`. Also returns the changes that the kernel has to make.
    pub(super) fn decide(
        &mut self,
        known: &Situation,
        basis: &Basis,
        scope: Scope,
        memory: &Memory,
        agenda: &mut Agenda,
    ) -> (Decided, Vec<Change>) {
        let now = known.now.at;
        self.conflicts.expire(now);
        let picture = self.picture(known, basis);
        let plan = match &scope {
            Scope::All => plan::plan(&picture),
            Scope::Vips(vips) => plan::decide(&picture, vips.iter().copied()),
        };
        let out_of_reach = plan::out_of_reach(&picture, &plan);
        if scope == Scope::All && !basis.electorate.let_go.is_empty() {
            let places = plan::at_stake(&picture, &plan);
            self.probe_rivals(now, &places, basis, agenda);
        }
        self.conflicts.probe(known, &plan, basis, &scope, agenda);
        let candidates = &basis.electorate.candidates;
        let owners = &mut self.owners;
        let takeovers = owners.decided(known, &plan, candidates, &scope, memory, agenda);
        let mut desired = plan.addresses();
        let lingered = self.lingering.keys().copied().collect();
        self.linger(now, &plan, &basis.kernel, &mut desired, &scope, agenda);
        let found = basis.kernel.ours().filter(|_| !self.has_begun);
        let adopted = found.map(|address| (address.link, address.ip)).collect();
        self.has_begun = true;
        let mut changes = difference(&desired, &basis.kernel);
        // Without those that the kernel has refused a moment ago.
        changes.retain(|change| {
            let refused = self.refused.get(&change.key().1);
            refused.is_none_or(|refused| refused.change != *change || refused.until <= now)
        });
        if let Some(wait) = refresh_in(&desired, &basis.kernel) {
            agenda.look_at_all(now + wait);
        }
        let decided = Decided {
            scope,
            plan,
            takeovers,
            out_of_reach,
            adopted,
            lingered,
        };
        (decided, changes)
    }

    /// Probes whether other hosts answer for the VIPs that this isolated node would announce.
    fn probe_rivals(&mut self, now: Duration, places: &[Place], basis: &Basis, agenda: &mut Agenda) {
        let Basis { kernel, config, .. } = basis;
        let targets = places
            .iter()
            .filter_map(|(link, ip)| Target::new(kernel.link(*link)?, *ip));
        let own = kernel.links.iter().filter_map(|link| link.mac).collect();
        self.rivals
            .probe(now, targets.collect(), own, config.detects_conflicts, agenda);
    }

    /// Keeps addresses that another node has won for [`LINGER`], until it has told the neighbours.
    fn linger(
        &mut self,
        now: Duration,
        plan: &Plan,
        kernel: &Snapshot,
        desired: &mut BTreeSet<VipAddress>,
        scope: &Scope,
        agenda: &mut Agenda,
    ) {
        let lost = plan.lost();
        let wanted: BTreeSet<Place> = desired.iter().map(|vip| (vip.link, vip.ip)).collect();
        let mut lingering = BTreeMap::new();
        for address in kernel.ours().filter(|address| lost.contains(&address.ip)) {
            let place = (address.link, address.ip);
            if wanted.contains(&place) {
                continue;
            }
            let until = *self.lingering.get(&place).unwrap_or(&(now + LINGER));
            lingering.insert(place, until);
            if until > now {
                desired.insert(VipAddress::held(address));
                agenda.look_at(address.ip, until);
            }
        }
        self.lingering.retain(|(_, ip), _| !scope.has(*ip));
        self.lingering.extend(lingering);
    }

    // ---- after the kernel's changes -------------------------------------------------------------

    /// Handles the results of the kernel's changes, and informs neighbours and routers. Returns the addresses that this node announces
    /// newly, each with its Services.
    pub(super) fn applied(
        &mut self,
        known: &Situation,
        basis: &Basis,
        decided: &Decided,
        applied: &[Applied],
        agenda: &mut Agenda,
    ) -> BTreeMap<IpAddr, Vec<ServiceKey>> {
        let Decided { scope, plan, .. } = decided;
        let added = self.note_results(known.now.at, applied, scope, agenda);
        let before = scope.take(&mut self.announcing);
        let after = self.announced(known, plan);
        self.count(known, plan, applied, &before, &after);
        let announcements = &mut self.announcements;
        announcements.inform_neighbors(basis, plan, scope, &(&added | &decided.lingered), agenda);
        if known.settings.routing_daemon.is_some() {
            let verdicts = plan.verdicts.iter();
            let routed = verdicts.filter(|(_, verdict)| matches!(verdict, Verdict::Routed(_)));
            let routed = routed.map(|(ip, _)| *ip).filter(|ip| !self.refused.contains_key(ip));
            announcements.route(scope, routed);
        }
        let mut begun = BTreeMap::new();
        for (ip, here) in &after {
            let place = plan.verdicts.get(ip).and_then(place);
            let is_added = place.is_some_and(|place| added.contains(&place));
            let is_adopted = place.is_some_and(|place| decided.adopted.contains(&place));
            let before = before.get(ip).filter(|before| before.interface == here.interface);
            let services = here.services.iter().filter(|service| {
                let was_here = before.is_some_and(|before| before.services.contains(service));
                is_added || (!was_here && !is_adopted)
            });
            let services: Vec<ServiceKey> = services.map(|(key, _)| key.clone()).collect();
            if !services.is_empty() {
                begun.insert(*ip, services);
            }
        }
        self.announcing.extend(after);
        if !decided.adopted.is_empty() {
            // While no agent ran here others may have taken them over, and told the neighbours so.
            agenda.announce_again();
        }
        begun
    }

    /// Notes which changes the kernel refuses, and returns the addresses that it has newly.
    fn note_results(
        &mut self,
        now: Duration,
        applied: &[Applied],
        scope: &Scope,
        agenda: &mut Agenda,
    ) -> BTreeSet<Place> {
        let mut added = BTreeSet::new();
        let refused_before = self.refused.clone();
        // Changes that were not tried this time are refused still.
        let is_tried = |refused: &RefusedChange| applied.iter().any(|step| step.change == refused.change);
        self.refused
            .retain(|ip, refused| !scope.has(*ip) || (refused.until > now && !is_tried(refused)));
        for step in applied {
            let (link, ip) = step.change.key();
            match (&step.change, &step.result) {
                (change, Err(error)) => {
                    tracing::error!(vip = %ip, %error, "the kernel refused a change");
                    let before = refused_before.get(&ip).filter(|before| before.change == *change);
                    let wait = before.map_or(RETRY, |before| (before.wait * 2).min(LONGEST_RETRY));
                    let refused = RefusedChange {
                        change: *change,
                        error: error.to_string(),
                        wait,
                        until: now + wait,
                    };
                    self.refused.insert(ip, refused);
                }
                (Change::Add(_), Ok(Some(Added::New | Added::Replaced))) => _ = added.insert((link, ip)),
                (Change::Remove { .. }, Ok(_)) => {
                    self.lingering.remove(&(link, ip));
                    tracing::info!(vip = %ip, "an address was withdrawn");
                }
                _ => {}
            }
        }
        for (ip, refused) in self.refused.iter().filter(|(ip, _)| scope.has(**ip)) {
            agenda.look_at(*ip, refused.until);
        }
        added.retain(|(_, ip)| !self.refused.contains_key(ip));
        added
    }

    /// The addresses that this node announces, of those that were decided.
    fn announced(&self, known: &Situation, plan: &Plan) -> BTreeMap<IpAddr, Announcement> {
        let verdicts = plan.verdicts.iter().filter(|(ip, _)| !self.refused.contains_key(ip));
        let here = verdicts.filter_map(|(ip, verdict)| match verdict {
            Verdict::Local(placed) | Verdict::Routed(placed) => {
                let services = known.cluster.announced().users(*ip);
                let services = services.map(|(key, _)| (key.clone(), known.cluster.service_uid(key)));
                let here = Announcement {
                    interface: placed.interface.clone(),
                    services: services.collect(),
                };
                Some((*ip, here))
            }
            _ => None,
        });
        here.collect()
    }

    /// Counts changes of addresses and elections. The kernel was corrected if it had lost an address that this process announced, or held one
    /// that this process never did.
    fn count(
        &self,
        known: &Situation,
        plan: &Plan,
        applied: &[Applied],
        before: &BTreeMap<IpAddr, Announcement>,
        after: &BTreeMap<IpAddr, Announcement>,
    ) {
        let metrics = &known.metrics;
        for step in applied {
            let ip = step.change.key().1;
            let is_known = before.contains_key(&ip);
            match (&step.change, &step.result) {
                (Change::Add(_), Ok(Some(Added::New | Added::Replaced))) => {
                    metrics.additions.inc();
                    if is_known {
                        metrics.corrected("restored");
                    }
                }
                (Change::Refresh(_), Ok(_)) => _ = metrics.renewals.inc(),
                (Change::Refresh(_), Err(_)) => _ = metrics.renewal_errors.inc(),
                (Change::Remove { .. }, Ok(_)) => {
                    metrics.withdrawals.inc();
                    if !is_known && !self.owners.has(ip) {
                        metrics.corrected("leftover");
                    }
                }
                _ => {}
            }
        }
        for (ip, verdict) in &plan.verdicts {
            match verdict {
                Verdict::Local(_) if !before.contains_key(ip) => _ = metrics.wins.inc(),
                Verdict::Other(_) if before.contains_key(ip) => _ = metrics.losses.inc(),
                _ => {}
            }
        }
        let services = |here: Option<&'_ Announcement>| here.map_or_else(Box::default, |here| here.services.clone());
        for ip in before.keys().chain(after.keys()).collect::<BTreeSet<&IpAddr>>() {
            let (before, after) = (before.get(ip), after.get(ip));
            if before == after {
                continue;
            }
            let (before, after) = (services(before), services(after));
            for (ended, _) in before.iter().filter(|service| !after.contains(service)) {
                metrics.announcing(ended, known.node(), *ip, false);
            }
            for (begun, _) in after.iter().filter(|service| !before.contains(service)) {
                metrics.announcing(begun, known.node(), *ip, true);
            }
        }
    }

    /// Ends a turn: these decisions are part of the plan now.
    pub(super) fn remember(&mut self, known: &Situation, decided: Decided) {
        match decided.scope {
            Scope::All => self.plan = decided.plan,
            Scope::Vips(vips) => self.plan.revise(&vips, decided.plan),
        }
        self.conflicts.look_ahead_soon(known.now.at);
    }

    // ---- between elections ----------------------------------------------------------------------

    /// Probes the addresses that Services will get next, if that is due.
    pub(super) fn look_ahead(&mut self, known: &Situation, basis: &Basis, agenda: &mut Agenda) {
        if self.conflicts.ahead().is_some_and(|at| at <= known.now.at) {
            let is_asked = basis.config.detects_conflicts;
            let upcoming = is_asked.then(|| plan::upcoming(&self.picture(known, basis)));
            let upcoming = upcoming.unwrap_or_default();
            self.conflicts.probe_ahead(known, &upcoming, basis, agenda);
        }
    }

    /// Handles that a host claims an address that this node announces.
    pub(super) fn claimed(&mut self, known: &Situation, basis: &Basis, place: Place, mac: Mac, agenda: &mut Agenda) {
        self.conflicts
            .claimed(known, place, mac, self.announcements.held(), basis, agenda);
    }

    /// Handles the result of a probe.
    pub(super) fn answered(
        &mut self,
        known: &Situation,
        asked: &[Place],
        answer: io::Result<BTreeMap<IpAddr, Mac>>,
        agenda: &mut Agenda,
    ) {
        self.conflicts
            .answered(known, asked, answer, self.announcements.held(), agenda);
    }

    // ---- the end --------------------------------------------------------------------------------

    /// The addresses among `held` that none of the `others` takes over when this agent stops.
    pub(super) fn without_successor(
        &self,
        known: &Situation,
        (kernel, config): (&Snapshot, &NodeConfig),
        others: &BTreeMap<String, Candidate>,
        held: &[Address],
    ) -> Vec<Address> {
        let picture = PlanInput {
            node: known.node(),
            services: known.cluster.announced(),
            groups: known.cluster.groups(),
            candidates: others,
            orders: &Orders::among(others.keys()),
            heard: &known.facts.heard,
            let_go: &BTreeSet::new(),
            uncontested: &BTreeSet::new(),
            kernel,
            config,
            findings: self.conflicts.findings(),
            reserved: &BTreeMap::new(),
        };
        let orphans = plan::without_successor(&picture, held);
        held.iter()
            .filter(|address| orphans.contains(&address.ip))
            .copied()
            .collect()
    }

    /// Forgets all VIPs, as no LBNodeAgent applies to this node.
    pub(super) fn withdraw(&mut self, known: &Situation, agenda: &mut Agenda) {
        for (ip, here) in std::mem::take(&mut self.announcing) {
            for (service, _) in &here.services {
                known.metrics.announcing(service, known.node(), ip, false);
            }
        }
        self.plan = Plan::default();
        self.refused.clear();
        self.announcements.end_local(agenda);
        self.announcements.route(&Scope::All, []);
    }
}

/// The place of an address that this node announces.
fn place(verdict: &Verdict) -> Option<Place> {
    match verdict {
        Verdict::Local(placed) | Verdict::Routed(placed) => Some((placed.address.link, placed.address.ip)),
        _ => None,
    }
}
