//! The links, routers and cuts of a simulated network.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use ipnet::IpNet;

use super::event::SimEvent;
use super::node::{ETH_LINK, SimNode};
use super::scenario::{FAULT_WINDOW, Illness, Scenario};
use super::{MS, SECOND, Simulation};

/// The number of the router among the hosts of a link.
pub(crate) const ROUTER: usize = usize::MAX;

pub(crate) const ROUTED_VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 200, 0, 1));

/// When a router reboots. The gateways of all subnets have replied by then, so none can have missed a first
/// announcement.
const REBOOT_AT: Uptime = Uptime::from_secs(9);

/// A link, and two hosts that do not reach each other there, the lower number first.
pub(crate) type Cut = (usize, usize, usize);

/// Link 0 carries the gossip. With two links all VIPs are on the second, and with more they are on all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent settings.
pub(crate) struct Topology {
    pub(crate) links: usize,
    pub(crate) has_ipv6: bool,
    /// Whether the other links have a router too.
    pub(crate) has_all_routers: bool,
    /// Whether the second link is a VLAN without node addresses.
    pub(crate) is_unnumbered: bool,
    /// Whether a second Service has [`ROUTED_VIP`].
    pub(crate) has_routed_pool: bool,
    /// Whether the Service has `externalTrafficPolicy: Local`.
    pub(crate) is_traffic_local: bool,
    /// The initial `spec.preempt` of the ServiceGroup.
    pub(crate) preempt: bool,
    pub(crate) takeover_delay: Duration,
    /// Whether the kernels accept the yield table.
    pub(crate) has_yield_rules: bool,
    /// Paces announcements only.
    pub(crate) arp_burst_rate: u32,
    pub(crate) setup: NodeSetup,
    pub(crate) arp: ArpHandling,
    pub(crate) cuts: CutPlan,
    /// Begins after [`FAULT_WINDOW`].
    pub(crate) router: RouterFault,
    /// Events, each with its time.
    pub(crate) script: &'static [(Uptime, SimEvent)],
}

impl Topology {
    pub(crate) const PLAIN: Self = Self {
        links: 1,
        has_ipv6: true,
        has_all_routers: true,
        is_unnumbered: false,
        has_routed_pool: false,
        is_traffic_local: false,
        preempt: true,
        takeover_delay: Duration::ZERO,
        has_yield_rules: true,
        arp_burst_rate: 0,
        setup: NodeSetup::Usual,
        arp: ArpHandling::Plain,
        cuts: CutPlan::None,
        router: RouterFault::None,
        script: &[],
    };

    /// Without DSR, a `Local` VIP can only fail over to a node with another Pod.
    pub(crate) fn needs_two_pods(&self) -> bool {
        self.is_traffic_local && self.is_unnumbered
    }

    /// The number of links on which the nodes have addresses.
    pub(crate) fn numbered_links(&self) -> usize {
        self.links - usize::from(self.is_unnumbered)
    }
}

/// How the switch and the nodes treat the failure detectors' ARP packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArpHandling {
    Plain,
    /// The switch answers ordinary requests, even for dead nodes, and passes probes on.
    Suppression,
    /// The switch drops probes.
    Inspection,
    /// The nodes ignore ordinary requests.
    StrictRpFilter,
}

/// How healthy nodes differ from each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeSetup {
    Usual,
    /// The default route of node 0 is in another table.
    RouteInOtherTable,
    /// Only node 0 has a route at all.
    Bastion,
    /// Node 0 has a second link without VIPs, from which it forwards nothing.
    ManagementCard,
    /// No LBNodeAgent selects node 0.
    Unselected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CutPlan {
    None,
    /// A bit for each of [`all_cuts`].
    Mask(u64),
    /// Each link splits in two, or loses single pairs.
    Random,
    /// The nodes never reach each other on the last link.
    IsolatedPorts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouterFault {
    None,
    /// The router replies to at most this number of ARP requests a second.
    Limit(u32),
    /// The router drops this percentage of ARP requests.
    Loss(u64),
    /// The router reboots for this time. The nodes lose and regain it one second apart.
    Reboot(Duration),
}

pub(crate) fn all_cuts(nodes: usize, links: usize) -> Vec<Cut> {
    let pairs = (0..nodes).flat_map(|first| (first + 1..nodes).chain([ROUTER]).map(move |second| (first, second)));
    (0..links)
        .flat_map(|link| pairs.clone().map(move |(first, second)| (link, first, second)))
        .collect()
}

/// An address on a link: `host` is 1 and more for nodes, and 0xff00 and more for VIPs.
pub(crate) fn address(link: usize, family: Family, host: u16) -> IpNet {
    let link = u8::try_from(link).unwrap();
    let [high, low] = host.to_be_bytes();
    match family {
        Family::V4 => IpNet::new([10, 31 + link, high, low].into(), 16).unwrap(),
        Family::V6 => IpNet::new([0xfd00, link.into(), 0, 0, 0, 0, 0, host].into(), 64).unwrap(),
    }
}

pub(crate) fn link_of(ip: IpAddr) -> usize {
    match ip {
        IpAddr::V4(ip) => usize::from(ip.octets()[1] - 31),
        IpAddr::V6(ip) => ip.segments()[1].into(),
    }
}

/// The index of a link in the kernel.
pub(crate) fn link_index(link: usize) -> u32 {
    ETH_LINK + u32::try_from(link).unwrap()
}

impl Simulation {
    pub(crate) fn topology(&self) -> Topology {
        match self.options.scenario {
            Scenario::Network(topology) => topology,
            _ => Topology::PLAIN,
        }
    }

    /// With half of the seeds, most Nodes of a cluster have no agent. Seed 0 is among them, since every test runs it.
    /// Tests choose other things by the seed's remainders.
    pub(crate) fn nodes_without_agents(&self) -> impl Iterator<Item = serde_json::Value> {
        // A single agent would wait for the others into `FAULT_WINDOW`.
        let has_any = self.seed.count_ones().is_multiple_of(2) && self.nodes.len() > 1;
        let count = if has_any { self.nodes.len() + 1 } else { 0 };
        (0..count).map(|index| {
            let mut node = SimNode::new(0x1000 + index, self.topology());
            node.name = format!("agentless{index}");
            node.to_json()
        })
    }

    pub(crate) fn is_cut(&self, link: usize, first: usize, second: usize) -> bool {
        self.cuts.contains(&(link, first.min(second), first.max(second)))
    }

    pub(crate) fn reaches_router(&self, node: usize, ip: IpAddr) -> bool {
        !self.is_cut(link_of(ip), node, ROUTER) && !self.nodes[node].has_illness(Illness::NoRouter)
    }

    /// Whether the router replies to an ARP request that it has received.
    pub(crate) fn router_answers(&mut self, family: Family) -> bool {
        match self.topology().router {
            _ if self.now < FAULT_WINDOW.1 => true,
            RouterFault::Limit(rate) if family == Family::V4 => {
                let has_token = self.router_busy_until <= self.now + SECOND;
                if has_token {
                    self.router_busy_until = self.router_busy_until.max(self.now) + SECOND / rate;
                }
                has_token
            }
            RouterFault::Loss(percent) => !self.rng.with_percent_chance(percent),
            _ => true,
        }
    }

    pub(crate) fn schedule_network_faults(&mut self, topology: Topology) {
        let all = all_cuts(self.nodes.len(), topology.links);
        let cuts: Vec<Cut> = match topology.cuts {
            CutPlan::None | CutPlan::IsolatedPorts => Vec::new(),
            CutPlan::Mask(mask) => (0..)
                .zip(all)
                .filter(|(bit, _)| mask >> bit & 1 == 1)
                .map(|(_, cut)| cut)
                .collect(),
            CutPlan::Random => self.random_cuts(all),
        };
        for cut in cuts {
            let at = self
                .rng
                .time_between(FAULT_WINDOW.0 + SECOND, FAULT_WINDOW.0 + SECOND + 50 * MS);
            self.schedule_at(at, SimEvent::SetCut(cut, true));
        }

        if let RouterFault::Reboot(time) = topology.router {
            for (link, node, _) in all_cuts(self.nodes.len(), topology.links)
                .into_iter()
                .filter(|cut| cut.2 == ROUTER)
            {
                let delay = SECOND * u32::try_from(node % 3).unwrap();
                self.schedule_at(REBOOT_AT + delay, SimEvent::SetCut((link, node, ROUTER), true));
                self.schedule_at(
                    REBOOT_AT + time + (4 * SECOND).saturating_sub(delay),
                    SimEvent::SetCut((link, node, ROUTER), false),
                );
            }
        }
        for (at, event) in topology.script {
            self.schedule_at(*at, *event);
        }
    }

    fn random_cuts(&mut self, mut cuts: Vec<Cut>) -> Vec<Cut> {
        let nodes: Vec<(usize, usize)> = (0..self.topology().links)
            .flat_map(|link| (0..self.options.nodes).map(move |node| (link, node)))
            .collect();
        let far_side: BTreeSet<_> = nodes.into_iter().filter(|_| self.rng.with_percent_chance(35)).collect();
        let split_link = self.rng.index_below(3);

        cuts.retain(|&(link, first, second)| {
            let is_split =
                link == split_link && far_side.contains(&(link, first)) != far_side.contains(&(link, second));
            (is_split && second != ROUTER) || self.rng.with_percent_chance(10)
        });
        cuts
    }

    pub(crate) fn set_cut(&mut self, cut: Cut, is_cut: bool) {
        if is_cut {
            self.cuts.insert(cut);
        } else {
            self.cuts.remove(&cut);
        }

        if let (0, _, ..ROUTER) = cut {
            self.update_gossip_sides();
        }
    }

    /// Gossip passes through other members, so it splits only between parts without any connection.
    fn update_gossip_sides(&mut self) {
        let count = self.nodes.len();
        let mut sides: Vec<usize> = (0..count).collect();
        for (_, first, second) in all_cuts(count, 1)
            .into_iter()
            .filter(|cut| cut.2 != ROUTER && !self.cuts.contains(cut))
        {
            let (kept, merged) = (sides[first].min(sides[second]), sides[first].max(sides[second]));
            sides
                .iter_mut()
                .filter(|side| **side == merged)
                .for_each(|side| *side = kept);
        }

        for (node, side) in sides.iter().enumerate() {
            self.nodes[node].gossip_side = *side;
        }
        for node in 0..count {
            let is_outdated = |other: usize| {
                let current = self.can_gossip(node, other).then_some(&self.nodes[other].meta);
                current != self.nodes[node].live_members.get(&other)
            };
            if (0..count).any(is_outdated) {
                self.spread_membership(node);
            }
        }
    }
}
