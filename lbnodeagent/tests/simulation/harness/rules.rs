//! The rules that hold in every scenario, at all times.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::placement::api_cache::WatchEvent;

use super::scenario::{FAULT_WINDOW, Illness};
use super::topology::{ROUTER, link_of};
use super::{SECOND, Simulation};

/// ARP frames that a node may send in any second, and as many of neighbour discovery.
const MAX_FRAMES: usize = 10;
/// A node whose agent has stalled replies to the probes of its peers. So many probes of its own may come on top.
const MAX_KERNEL_PROBES: usize = 3;
/// Two nodes that hear each other again need three replies, a step, and the overlap of a planned move.
const MAX_SHARED_TIME: Duration = Duration::from_secs(3);
/// With `preempt: false`, nodes that exchange heartbeats but no gossip first wait this long for each other's lists.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Bursts may follow a disturbance for this long. The last one comes 10 s after a claim from outside the gossip.
const SETTLE_TIME: Duration = Duration::from_secs(15);
/// Peers learn of a change in a node's metadata within this time.
const GOSSIP_DELAY: Duration = Duration::from_millis(200);
/// By so much the outages of two runs differ by chance.
const OUTAGE_TOLERANCE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct RuleMonitor {
    /// The frames of the last second, by node and family.
    frames: BTreeMap<(usize, Family), VecDeque<(Uptime, &'static str)>>,
    /// The most frames of a node in a second, without any exception.
    pub(crate) peak_frames: usize,
    /// The kinds of all frames since the end of `FAULT_WINDOW`.
    pub(crate) frame_kinds: BTreeSet<&'static str>,
    all_frames: BTreeMap<(usize, Family), VecDeque<(Uptime, &'static str)>>,
    /// The most kernel probes of a node in a second and family, including bursts.
    pub(crate) peak_kernel_probes: usize,
    /// The last time at which a fault began or ended, a VIP moved or had two holders, or a link was lossy.
    pub(crate) disturbed_at: Uptime,
    /// The last alert about each node. Every other node then probes its kernel.
    pub(crate) alerted_at: BTreeMap<usize, Uptime>,
    /// Pairs of nodes of which one still considers the other drained.
    missed_undrains: BTreeSet<(usize, usize)>,
    /// Pairs of nodes that may have missed each other's announcements on a link without heartbeats.
    missed_claims: BTreeSet<(usize, usize)>,
    /// By when two holders of a VIP must agree.
    shared_until: BTreeMap<(IpAddr, usize, usize), Uptime>,
    /// For how long each VIP has not served clients behind the router.
    downtime: BTreeMap<IpAddr, Duration>,
    unserved: Vec<IpAddr>,
    /// Nodes, each with a peer that it lost from the gossip while that peer's agent was still starting.
    pub(crate) unmet_peers: BTreeSet<(usize, usize)>,
    /// Nodes, each with a VIP for which such a peer has replied to its conflict probe, and the peer.
    pub(crate) answers_of_unmet_peers: BTreeSet<(usize, IpAddr, usize)>,
    /// The number of conflicts in each LBNode that has ever listed one.
    pub(crate) reported_conflicts: BTreeMap<usize, usize>,
    /// Nodes, each with a peer that it lost from the gossip while that peer was drained.
    pub(crate) lost_drained_peers: BTreeSet<(usize, usize)>,
    checked_at: Uptime,
}

impl Simulation {
    /// Counts a frame of ARP or neighbour discovery. Bursts may exceed the budget until the cluster has settled.
    pub(crate) fn count_frame(&mut self, node: usize, family: Family, kind: &'static str) {
        let (now, seed) = (self.now, self.seed);
        let all = self.rules.all_frames.entry((node, family)).or_default();
        all.retain(|(at, _)| now < *at + SECOND);
        all.push_back((now, kind));
        let kernel_probes = all.iter().filter(|(_, kind)| *kind == "kernel").count();
        self.rules.peak_kernel_probes = self.rules.peak_kernel_probes.max(kernel_probes);
        if now >= FAULT_WINDOW.1 {
            self.rules.peak_frames = self.rules.peak_frames.max(all.len());
            self.rules.frame_kinds.insert(kind);
        }

        let is_burst = match kind {
            "health" => false,
            "kernel" | "reply" if self.options.scenario.is_paced() => false,
            _ => !self.has_settled(),
        };
        let frames = self.rules.frames.entry((node, family)).or_default();
        frames.retain(|(at, _)| now < *at + SECOND);
        frames.extend((!is_burst).then_some((now, kind)));
        let count = |kind| frames.iter().filter(|(_, other)| *other == kind).count();
        let on_top = count("kernel").min(count("reply")).min(MAX_KERNEL_PROBES);
        assert!(
            frames.len() <= MAX_FRAMES + on_top,
            "seed {seed}: node{node} exceeds the budget: {frames:?}"
        );
    }

    /// A cluster also settles while a fault lasts.
    fn has_settled(&self) -> bool {
        self.now >= self.rules.disturbed_at + SETTLE_TIME
    }

    fn has_packet_loss(&self) -> bool {
        self.options.loss_percent > 0 || self.nodes.iter().any(|node| node.has_illness(Illness::PacketLoss))
    }

    /// Whether clients behind the router get replies from a VIP.
    pub(crate) fn is_served(&self, vip: IpAddr) -> bool {
        self.neighbor_cache
            .get(&vip)
            .is_some_and(|index| self.can_serve(*index, vip))
    }

    /// Whether they would if the router sent the VIP to this node.
    pub(crate) fn can_serve(&self, index: usize, vip: IpAddr) -> bool {
        let node = &self.nodes[index];
        node.illnesses.is_empty()
            && node.is_reachable_by(Family::of(vip))
            && self.answers_for(index, vip)
            && self.reaches_router(index, vip)
            && (node.has_proxy_rules || self.options.scenario.lacks_kube_proxy())
    }

    /// Whether the router sends to a node that has released a VIP, and is cut off from its owner on both links. Only the
    /// owner's paced announcements end that (docs/design.md). The VIP must still be served at the end.
    pub(crate) fn awaits_refresh(&self, vip: IpAddr) -> bool {
        let Some(&former) = self.neighbor_cache.get(&vip) else {
            return false;
        };
        let is_uninformed_owner = |owner: usize| {
            self.nodes[owner].holds(vip)
                && self.reaches_router(owner, vip)
                && self.is_cut(link_of(vip), former, owner)
                && !self.can_gossip(former, owner)
        };
        link_of(vip) > 0 && !self.nodes[former].holds(vip) && (0..self.nodes.len()).any(is_uninformed_owner)
    }

    /// Whether a node was cut off just after taking a VIP, before the previous owner learned of the move. That owner's
    /// paced announcements end this outage too (docs/design.md).
    fn is_interrupted_handover(&self, vip: IpAddr) -> bool {
        let times = self.overlap_since.get(&vip).zip(self.unowned_since.get(&vip));
        let next_hop = self.neighbor_cache.get(&vip);
        times.is_some_and(|(taken_at, down_at)| taken_at < down_at && *down_at < *taken_at + GOSSIP_DELAY)
            && next_hop.is_some_and(|node| self.nodes[*node].is_disconnected)
    }

    /// Heartbeats don't say that a drain has ended, so both nodes keep a VIP until they can gossip again.
    pub(crate) fn record_missed_undrain(&mut self, at: usize, about: usize) {
        let seems_drained = match self.nodes[at].live_members.get(&about) {
            Some(meta) => meta.is_drained,
            None => self.rules.lost_drained_peers.contains(&(at, about)),
        };
        if seems_drained && !self.nodes[about].meta.is_drained && !self.can_gossip(at, about) {
            self.rules.missed_undrains.insert((at.min(about), at.max(about)));
        }
    }

    /// No heartbeats cross a link without node addresses, so nodes that can't gossip don't notice when a cut there ends.
    fn track_missed_claims(&mut self) {
        if !self.topology().is_unnumbered {
            return;
        }

        let mut pairs = std::mem::take(&mut self.rules.missed_claims);
        for &(link, first, second) in &self.cuts {
            if link > 0 && second != ROUTER {
                pairs.insert((first, second));
            }
        }
        pairs.retain(|(first, second)| !self.can_gossip(*first, *second));
        self.rules.missed_claims = pairs;
    }

    pub(crate) fn check_rules(&mut self) {
        let connected = || self.nodes.iter().filter(|node| !node.is_disconnected);
        let is_shared = |vip: &IpAddr| connected().filter(|node| node.holds(*vip)).count() > 1;
        if self.vips.iter().any(is_shared) || self.has_packet_loss() {
            self.rules.disturbed_at = self.now;
        }

        self.track_missed_claims();
        let mut missed_undrains = std::mem::take(&mut self.rules.missed_undrains);
        missed_undrains.retain(|(first, second)| !self.can_gossip(*first, *second));
        self.rules.missed_undrains = missed_undrains;

        let elapsed = self
            .now
            .saturating_duration_since(std::mem::replace(&mut self.rules.checked_at, self.now));
        for vip in &self.rules.unserved {
            *self.rules.downtime.entry(*vip).or_default() += elapsed;
        }
        let is_down =
            |vip: &IpAddr| !self.is_served(*vip) && !self.awaits_refresh(*vip) && !self.is_interrupted_handover(*vip);
        self.rules.unserved = self.vips().into_iter().filter(is_down).collect();

        let before = std::mem::take(&mut self.rules.shared_until);
        for pair in self
            .vips()
            .into_iter()
            .flat_map(|vip| self.holders_that_hear_each_other(vip))
            .collect::<Vec<_>>()
        {
            let awaits_lists = !self.preempt && !self.passes_ip(pair.1, pair.2, 0, Family::V4);
            let limit = MAX_SHARED_TIME + (LIST_TIMEOUT + self.topology().takeover_delay) * u32::from(awaits_lists);
            let until = before.get(&pair).copied().unwrap_or(self.now + limit);
            assert!(
                self.now < until,
                "seed {}: {pair:?} is still shared at {until:?}",
                self.seed
            );
            self.rules.shared_until.insert(pair, until);
        }
    }

    fn holders_that_hear_each_other(&self, vip: IpAddr) -> Vec<(IpAddr, usize, usize)> {
        let is_listening = |index: &usize| {
            let node = &self.nodes[*index];
            let is_pod_change = |(_, event): &(Uptime, WatchEvent)| matches!(event, WatchEvent::Slice(_));
            let has_outdated_pods = self.topology().is_traffic_local
                && node
                    .process
                    .iter()
                    .flat_map(|process| &process.watches)
                    .any(is_pod_change);
            node.announces(vip)
                && !has_outdated_pods
                && !self.is_paused(*index)
                && !node.is_firewalled
                && !node.has_illness(Illness::PacketLoss)
        };
        let holders: Vec<usize> = (0..self.nodes.len()).filter(is_listening).collect();
        let pairs = holders
            .iter()
            .flat_map(|first| holders.iter().map(move |second| (vip, *first, *second)));
        let is_connected =
            |&(_, first, second): &_| first < second && self.passes_ip(first, second, link_of(vip), Family::of(vip));

        // After a restart, or once an address is back, an agent learns only from the gossip whom to probe.
        let is_unchanged = |index: usize| {
            let node = &self.nodes[index];
            node.generation == 1 && (vip.is_ipv4() || !node.regained_at.contains_key(&Family::V6))
        };
        let probes = |by: usize, at: usize| {
            self.nodes[by]
                .detector
                .peer_states()
                .into_keys()
                .any(|it| it.node == self.nodes[at].name && Family::of(it.address) == Family::of(vip))
        };
        let know_each_other = |&(_, first, second): &_| {
            self.can_gossip(first, second)
                || (is_unchanged(first) && is_unchanged(second))
                || (probes(first, second) && probes(second, first))
        };
        let agree_on_drain = |&(_, first, second): &_| !self.rules.missed_undrains.contains(&(first, second));
        pairs
            .filter(is_connected)
            .filter(know_each_other)
            .filter(agree_on_drain)
            .filter(|&(_, first, second)| !self.rules.missed_claims.contains(&(first, second)))
            .collect()
    }

    /// One holder needs no ranking by health. Cuts are exempt: without ranks, the sides of a split cannot agree.
    pub(crate) fn assert_one_holder_like(&self, ranked: &Self) {
        for vip in self.vips().into_iter().filter(|_| self.cuts.is_empty()) {
            let count_holders = |sim: &Self| sim.nodes.iter().filter(|node| node.holds(vip)).count();
            let expected = count_holders(ranked);
            assert!(
                (expected.min(1)..=expected.max(1)).contains(&count_holders(self)),
                "seed {}: {vip} has {} holders without the ranking",
                self.seed,
                count_holders(self)
            );
        }
    }

    pub(crate) fn downtime(&self, vip: IpAddr) -> Duration {
        self.rules.downtime.get(&vip).copied().unwrap_or_default()
    }

    /// Whether a VIP has served less than in the same run without the ranking by health.
    pub(crate) fn has_served_less(&self, unranked: &Self, vip: IpAddr) -> bool {
        self.downtime(vip) > unranked.downtime(vip) + OUTAGE_TOLERANCE
            || (!self.is_served(vip) && unranked.is_served(vip))
    }

    /// Describes the first VIP that has served less.
    pub(crate) fn find_cost_of_ranking(&self, unranked: &Self) -> Option<String> {
        let vip = self.vips.iter().find(|vip| self.has_served_less(unranked, **vip))?;
        let [ranked, plain] = [self, unranked].map(|sim| sim.downtime(*vip));
        Some(format!(
            "{vip} was down for {ranked:?}, and for {plain:?} without the ranking"
        ))
    }
}
