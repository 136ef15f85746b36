//! A simulated node: its kernel, its faults, and the process of its agent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use crds::Family;
use decisions::Uptime;
use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;
use lbnodeagent::agent::{Agent, AgentInput, Effect, Now};
use lbnodeagent::report::metrics::AgentMetrics;
use linux::kernel::{
    AddressChange, AddressLifetime, DefaultRoute, KernelAddress, KernelSnapshot, Link, RouteOrigin, VipAddress,
};
use linux::reannounce::AnnouncedVips;
use liveness::detector::FailureDetector;
use liveness::gossip::{Member, NodeMeta};
use liveness::health::round::HealthReadings;
use serde_json::json;

use super::inbound::InboundTraffic;
use super::scenario::{Illness, TIERS};
use super::topology::{NodeSetup, Topology, address, link_index, link_of};
use super::watches::{ApiFault, WatchBacklog};
use super::yielding::YieldTable;

pub(crate) const ETH_LINK: u32 = 2;
pub(crate) const DUMMY_LINK: u32 = 99;

#[allow(clippy::struct_excessive_bools)] // Independent faults.
pub(crate) struct SimNode {
    pub(crate) name: String,
    /// Its addresses on all links. Gossip uses the first.
    pub(crate) addresses: Vec<IpNet>,
    /// Nodes with the same number can gossip.
    pub(crate) gossip_side: usize,
    /// Whether its main table has default routes, on the first link and on the others.
    has_default_routes: [bool; 2],
    pub(crate) is_disconnected: bool,
    pub(crate) has_carrier: bool,
    links: usize,
    pub(crate) illnesses: BTreeSet<Illness>,
    pub(crate) api_faults: BTreeSet<ApiFault>,
    pub(crate) is_drained: bool,
    /// The hosts that have replied to its last round of health checks.
    pub(crate) health_answers: HealthReadings,
    pub(crate) answers_probes: bool,
    /// Families of which it has lost its addresses.
    pub(crate) lost_families: BTreeSet<Family>,
    /// When it last got each back.
    pub(crate) regained_at: BTreeMap<Family, Uptime>,
    /// By IPv4 only its gossip is reachable, by IPv6 only its kernel.
    pub(crate) is_firewalled: bool,
    /// Its agent exchanges no IP packets with other hosts.
    pub(crate) is_agent_blocked: bool,
    /// Its kernel runs.
    pub(crate) is_up: bool,
    /// kube-proxy's rules are in its kernel.
    pub(crate) has_proxy_rules: bool,
    pub(crate) process: Option<AgentProcess>,
    /// Its agent does not run until then.
    pub(crate) paused_until: Uptime,
    pub(crate) detector: FailureDetector,
    pub(crate) poll_at: Option<Uptime>,
    /// The revision of the detector that the agent knows.
    pub(crate) published_revision: u64,
    /// Polls in a row that ended with work due.
    pub(crate) busy_loops: u32,
    /// Its label `place`, by which the ServiceGroup selects it.
    pub(crate) tier: &'static str,
    /// Its kernel cannot forward packets.
    pub(crate) cannot_forward: bool,
    /// Grows with every start of the agent.
    pub(crate) generation: u64,
    pub(crate) meta: NodeMeta,
    /// Live members according to this node's gossip, with their metadata.
    pub(crate) live_members: BTreeMap<usize, NodeMeta>,
    /// When its gossip last removed each peer.
    pub(crate) departed_at: BTreeMap<usize, Uptime>,
    /// Addresses in the kernel, apart from the node's own.
    pub(crate) vips: BTreeMap<(u32, IpAddr), KernelAddress>,
    /// When the VIPs with a lifetime expire. No scenario runs long enough to need their removal.
    pub(crate) expiries: BTreeMap<(u32, IpAddr), Uptime>,
    pub(crate) yield_table: Option<YieldTable>,
    pub(crate) has_dummy: bool,
    pub(crate) dummy_kind: &'static str,
    pub(crate) has_cilium: bool,
    /// Its kernel refuses to create a dummy interface.
    pub(crate) refuses_dummy: bool,
    /// Its kernel refuses to list links, addresses and routes.
    pub(crate) refuses_snapshots: bool,
    pub(crate) next_announcement_at: Uptime,
}

impl SimNode {
    pub(crate) fn new(index: usize, topology: Topology) -> Self {
        let host = u16::try_from(index + 1).unwrap();
        let families = &[Family::V4, Family::V6][..=usize::from(topology.has_ipv6)];
        let addresses = (0..topology.numbered_links())
            .flat_map(|link| families.iter().map(move |family| address(link, *family, host)));
        let has_route = match topology.setup {
            NodeSetup::RouteInOtherTable => index > 0,
            NodeSetup::Bastion => index == 0,
            _ => true,
        };
        Self {
            name: format!("node{index}"),
            addresses: addresses.collect(),
            gossip_side: 0,
            has_default_routes: [has_route, has_route && topology.has_all_routers],
            is_disconnected: false,
            has_carrier: true,
            links: topology.links,
            illnesses: BTreeSet::new(),
            api_faults: BTreeSet::new(),
            is_drained: false,
            health_answers: HealthReadings::default(),
            answers_probes: false,
            is_firewalled: false,
            is_agent_blocked: false,
            lost_families: BTreeSet::new(),
            regained_at: BTreeMap::new(),
            is_up: true,
            has_proxy_rules: true,
            process: None,
            paused_until: Uptime::ZERO,
            detector: FailureDetector::default(),
            poll_at: None,
            published_revision: 0,
            busy_loops: 0,
            tier: TIERS[index % TIERS.len()],
            cannot_forward: false,
            generation: 0,
            meta: NodeMeta::default(),
            live_members: BTreeMap::new(),
            departed_at: BTreeMap::new(),
            vips: BTreeMap::new(),
            expiries: BTreeMap::new(),
            yield_table: None,
            has_dummy: false,
            dummy_kind: "dummy",
            has_cilium: false,
            refuses_dummy: false,
            refuses_snapshots: false,
            next_announcement_at: Uptime::ZERO,
        }
    }

    pub(crate) fn is_reachable_by(&self, family: Family) -> bool {
        self.is_up && self.has_carrier && !self.is_disconnected && !self.lost_families.contains(&family)
    }

    pub(crate) fn has_illness(&self, illness: Illness) -> bool {
        self.illnesses.contains(&illness)
    }

    pub(crate) fn holds(&self, vip: IpAddr) -> bool {
        self.is_up && self.vips.contains_key(&(link_index(link_of(vip)), vip))
    }

    pub(crate) fn node_addresses(&self) -> impl Iterator<Item = IpNet> {
        self.addresses
            .iter()
            .copied()
            .filter(|net| !self.lost_families.contains(&Family::of(net.addr())))
    }

    pub(crate) fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|net| net.addr() == ip)
    }

    /// Whether it has the VIP, and its agent announces it to the neighbours.
    pub(crate) fn announces(&self, vip: IpAddr) -> bool {
        let process = self.process.as_ref();
        self.holds(vip) && process.is_some_and(|process| process.announced.contains_key(&vip))
    }

    pub(crate) fn to_member(&self, meta: NodeMeta) -> Member {
        let (name, addr) = (self.name.clone(), (self.addresses[0].addr(), 7934).into());
        Member { name, addr, meta }
    }

    pub(crate) fn to_json(&self) -> serde_json::Value {
        let addresses = self
            .addresses
            .iter()
            .filter(|net| link_of(net.addr()) == 0)
            .map(|net| json!({"type": "InternalIP", "address": net.addr()}));
        let mut labels = json!({"place": self.tier, "name": self.name});
        if self.is_drained {
            labels["node.kubernetes.io/exclude-from-external-load-balancers"] = json!("");
        }

        json!({
            "metadata": {"name": self.name, "uid": self.name, "resourceVersion": "1", "labels": labels},
            "status": {"addresses": addresses.collect::<Vec<_>>()},
        })
    }

    pub(crate) fn snapshot(&self, index: usize, now: Uptime) -> KernelSnapshot {
        let mut snapshot = base_snapshot(index, &self.node_addresses().collect());
        let unnumbered = snapshot.links.len()..self.links;
        snapshot.links.extend(unnumbered.map(|link| ethernet_link(index, link)));
        for link in &mut snapshot.links {
            link.has_carrier = self.has_carrier;
        }
        snapshot.addresses.extend(self.vips.iter().map(|(key, address)| {
            let left = self.expiries.get(key).map(|at| at.saturating_duration_since(now));
            KernelAddress {
                expires_in: left.map(|left| u32::try_from(left.as_secs()).unwrap()),
                ..*address
            }
        }));
        snapshot.default_routes.retain(|route| {
            !self.has_illness(Illness::NoRoute) && self.has_default_routes[usize::from(route.link != ETH_LINK)]
        });
        if self.has_cilium {
            snapshot.links.push(Link {
                index: DUMMY_LINK - 1,
                name: "cilium_host".into(),
                kind: "veth".into(),
                ..Link::default()
            });
        }
        if self.has_dummy {
            snapshot.links.push(Link {
                index: DUMMY_LINK,
                name: "kube-lb0".into(),
                kind: self.dummy_kind.into(),
                is_up: true,
                has_carrier: true,
                is_noarp: true,
                ..Link::default()
            });
        }
        snapshot
    }
}

#[allow(clippy::struct_excessive_bools)] // Independent states.
pub(crate) struct AgentProcess {
    /// `None` during a step.
    pub(crate) agent: Option<Agent>,
    pub(crate) started: Uptime,
    pub(crate) deadline: Option<Uptime>,
    pub(crate) is_leaving: bool,
    /// Steps in a row, at the same time, that ended with work due.
    pub(crate) busy_loops: u32,
    pub(crate) last_step_at: Uptime,
    /// The remaining steps of an agent that shuts down.
    pub(crate) shutdown_steps: VecDeque<ShutdownStep>,
    pub(crate) is_ready: bool,
    /// The VIPs that it announces to the neighbours, and those in its LBNode.
    pub(crate) announced: AnnouncedVips,
    pub(crate) reported: BTreeSet<IpAddr>,
    pub(crate) inbound: InboundTraffic,
    pub(crate) watches: WatchBacklog,
    pub(crate) are_watches_interrupted: bool,
    /// Whether its DSR table has Pods of this node.
    pub(crate) chooses_pods: bool,
    pub(crate) metrics: AgentMetrics,
}

impl AgentProcess {
    pub(crate) fn handle_input(&mut self, now: Uptime, input: AgentInput) {
        self.agent
            .as_mut()
            .unwrap()
            .handle_input(agent_time(now, self.started), input);
    }
}

/// Pauses during a shutdown take virtual time, so its steps are recorded first and executed later.
pub(crate) enum ShutdownStep {
    Execute(Effect),
    Apply(AddressChange),
}

pub(crate) fn mac(node: usize) -> [u8; 6] {
    [2, 0, 0, 0, 0, u8::try_from(node).unwrap()]
}

/// The time as an agent that was `started` then sees it.
pub(crate) fn agent_time(now: Uptime, started: Uptime) -> Now {
    Now {
        uptime: Uptime::ZERO + (now - started),
        wall_clock: Timestamp::UNIX_EPOCH + now.since_start(),
    }
}

fn ethernet_link(node: usize, link: usize) -> Link {
    Link {
        index: link_index(link),
        name: format!("eth{link}"),
        is_up: true,
        has_carrier: true,
        mac: Some(mac(node)),
        ..Link::default()
    }
}

pub(crate) fn base_snapshot(node: usize, addresses: &BTreeSet<IpNet>) -> KernelSnapshot {
    let last_link = addresses.iter().map(|net| link_of(net.addr())).max().unwrap_or(0);
    let to_address = |net: &IpNet| KernelAddress::new(link_index(link_of(net.addr())), net.addr(), net.prefix_len());
    let to_route = |net: &IpNet| DefaultRoute {
        family: Family::of(net.addr()),
        link: link_index(link_of(net.addr())),
        metric: link_index(link_of(net.addr())),
        gateway: net.hosts().next_back(),
        origin: RouteOrigin::Other,
    };

    KernelSnapshot {
        links: (0..=last_link).map(|link| ethernet_link(node, link)).collect(),
        addresses: addresses.iter().map(to_address).collect(),
        default_routes: addresses.iter().map(to_route).collect(),
        ..KernelSnapshot::default()
    }
}

/// The address as the kernel lists it after it was added.
pub(crate) fn to_kernel_address(vip: &VipAddress) -> KernelAddress {
    KernelAddress {
        is_managed: true,
        expires_in: match vip.valid {
            AddressLifetime::Forever => None,
            AddressLifetime::Seconds(seconds) => Some(seconds),
        },
        is_deprecated: vip.is_deprecated,
        has_no_prefix_route: vip.no_prefix_route,
        ..KernelAddress::new(vip.link, vip.ip, vip.prefix_len)
    }
}
