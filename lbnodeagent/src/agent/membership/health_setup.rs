//! Gathers the inputs for the health checks: which subnets to check, which hosts to probe, and the other nodes'
//! results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::Family;
use decisions::endpoint_slice::NodeNameHash;
use decisions::placement::config::NodeConfig;
use decisions::placement::health::HealthCheck;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan;
use ipnet::IpNet;
use linux::kernel::{KernelSnapshot, Link};
use linux::neighbor::claim_listener::BEACON_ADDRESS;
use liveness::detector::PeerState;
use liveness::health::loss_monitor::EchoPeer;
use liveness::health::round::{NeighborRequest, PodNextHops};
use liveness::health::subnet_monitor::{SubnetFacts, SubnetMonitor, SubnetSetup};

use crate::agent::context::Context;

/// The maximum number of hosts of each kind to probe: gateways, peers, local Pods and remote Pods.
pub(crate) const MAX_PROBED_HOSTS: usize = 2;
/// The maximum number of Services to search for Pods to probe.
const MAX_SAMPLED_SERVICES: usize = 64;
/// The standard Ethernet MTU, without jumbo frames.
const ETH_DATA_LEN: u32 = 1500;
/// The checks that depend on the host rather than on a link. In the node network, this node's results for these checks
/// are compared with those of peers in any subnet of the same IP family.
const HOST_CHECKS: u8 = HealthCheck::IpForward.bit() | HealthCheck::Firewall.bit();

/// Builds the health check configuration for each of this node's subnets. The keys match the subnets in its gossip
/// metadata.
pub(crate) fn subnet_setups(ctx: &Context, network: &NodeNetwork, config: &NodeConfig) -> BTreeMap<IpNet, SubnetSetup> {
    let kernel = &network.kernel;
    let mut subnets = plan::unnumbered_subnets(network);
    for (name, numbered) in plan::subnets_by_interface(network, config) {
        let link = kernel.link_by_name(&name);
        subnets.extend(numbered.into_iter().filter_map(|subnet| Some((subnet, link?))));
    }

    let setups = subnets.into_iter().map(|(subnet, link)| {
        let setup = SubnetSetup {
            link: link.index,
            interface: link.name.clone(),
            long_probe_len: link.mtu.map_or(ETH_DATA_LEN, |mtu| mtu.min(ETH_DATA_LEN)),
            gateways: gateway_addresses(network, link, subnet)
                .into_iter()
                .filter_map(|ip| request(kernel, link, ip))
                .filter(|gateway| !probes_peer(ctx, gateway))
                .take(MAX_PROBED_HOSTS)
                .collect(),
            beacon: request(kernel, link, BEACON_ADDRESS.into()),
            is_node_network: ctx.gossip_link(kernel) == Some(link),
            holds_vip: network.vips.iter().any(|vip| subnet.contains(&vip.ip)),
        };
        (subnet, setup)
    });
    setups.collect()
}

/// Whether a request would be an ARP probe from 0.0.0.0 for another node's own IP, which the node could mistake for a
/// conflict.
fn probes_peer(ctx: &Context, request: &NeighborRequest) -> bool {
    let published = ctx.other_members().flat_map(|member| &member.meta.subnets);
    let mut peer_ips = ctx.peers.values().flatten().copied().chain(published.map(IpNet::addr));
    request.own_ip.is_unspecified() && peer_ips.any(|ip| ip == request.ip)
}

/// Returns the gateways that ServiceGroups configure for `subnet`. If there are none, returns the gateways of the
/// default routes on `link`.
fn gateway_addresses(network: &NodeNetwork, link: &Link, subnet: IpNet) -> BTreeSet<IpAddr> {
    let configured: BTreeSet<IpAddr> = network
        .group_ranges()
        .filter(|range| range.subnet.trunc() == subnet.trunc())
        .filter_map(|range| range.gateway)
        .collect();
    if !configured.is_empty() {
        return configured;
    }

    network
        .kernel
        .default_routes
        .iter()
        .filter(|route| route.link == link.index && route.family == Family::of(subnet.addr()))
        .filter_map(|route| route.gateway)
        .collect()
}

/// Builds an ARP or NDP request for `ip`, whose source is a permanent node address rather than a VIP. If there is no
/// such address, IPv4 uses 0.0.0.0, and IPv6 returns `None`.
fn request(kernel: &KernelSnapshot, link: &Link, ip: IpAddr) -> Option<NeighborRequest> {
    let fixed: Vec<_> = kernel
        .addresses_on(link.index)
        .filter(|own| !own.is_control_plane_vip && !own.is_tentative)
        .collect();
    let in_subnet = fixed
        .iter()
        .find(|own| own.subnet().is_some_and(|net| net.contains(&ip)));
    let link_local = fixed
        .iter()
        .find(|own| matches!(own.ip, IpAddr::V6(own) if own.is_unicast_link_local()));

    Some(NeighborRequest {
        link: link.index,
        ip,
        own_ip: match ip {
            IpAddr::V4(_) => in_subnet.map_or(Ipv4Addr::UNSPECIFIED.into(), |own| own.ip),
            IpAddr::V6(_) => in_subnet.or(link_local)?.ip,
        },
        own_mac: link.mac.filter(|_| !link.is_noarp)?,
    })
}

pub(crate) fn has_vips(ctx: &Context, subnet: IpNet) -> bool {
    let first = ctx.cluster.managed_services().vips_from(subnet.network()).next();
    first.is_some_and(|vip| subnet.contains(&vip))
}

/// Returns the subnets that VIPs depend on: each subnet with a VIP, and the node network in each IP family that has
/// VIPs. If a VIP is outside all subnets, it may depend on any subnet in its family.
pub(crate) fn subnets_in_use(ctx: &Context, subnets: &BTreeMap<IpNet, SubnetMonitor>) -> BTreeSet<IpNet> {
    // Avoid scanning all VIPs. To find a VIP outside the subnets, it is enough to check the first VIP in each family,
    // and the first VIP after the end of each subnet.
    let vips: Vec<IpAddr> = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()]
        .into_iter()
        .chain(subnets.keys().map(IpNet::broadcast))
        .flat_map(|ip| ctx.cluster.managed_services().vips_from(ip).take(2))
        .collect();
    let is_outside = |vip: &IpAddr| !subnets.keys().any(|net| net.contains(vip));

    let in_use = subnets.iter().filter(|(subnet, monitor)| {
        let mut in_family = vips.iter().filter(|vip| vip.is_ipv4() == subnet.addr().is_ipv4());
        has_vips(ctx, **subnet) || in_family.any(|vip| monitor.setup.is_node_network || is_outside(vip))
    });
    in_use.map(|(subnet, _)| *subnet).collect()
}

/// Collects the facts about a subnet that come from gossip and the failure detector.
pub(crate) fn subnet_facts(ctx: &Context, subnet: IpNet, setup: &SubnetSetup) -> SubnetFacts {
    let is_same = |net: &IpNet| net.trunc() == subnet.trunc();
    let sends_probes = setup.gateways.iter().any(|gateway| gateway.own_ip.is_unspecified());
    let mut facts = SubnetFacts::default();

    // Gossip takes about a second to remove a dead member, so also consult the failure detector.
    let silent: BTreeSet<IpAddr> = ctx
        .peer_view
        .peer_states
        .iter()
        .filter(|(_, state)| **state == PeerState::Silent)
        .map(|(target, _)| target.address)
        .collect();
    facts.silent_targets = silent.len();
    for member in ctx.other_members().filter(|member| member.meta.takes_part()) {
        let meta = &member.meta;
        if !silent.contains(&member.addr.ip()) {
            facts.peer_count += usize::from(meta.subnets.iter().chain(&meta.unnumbered_subnets).any(is_same));
            facts.has_peer_traffic |= subnet.contains(&member.addr.ip()) && subnet.contains(&ctx.settings.host);
        }

        // Use a member's results even if it doesn't answer probes, because other nodes may relay its gossip.
        for (net, health) in meta
            .health
            .iter()
            .filter(|(net, _)| net.addr().is_ipv4() == subnet.addr().is_ipv4())
        {
            let comparable = if !is_same(net) {
                HOST_CHECKS * u8::from(setup.is_node_network)
            } else if sends_probes && meta.subnets.contains(net) {
                // Ignore the peer's gateway result. This node has no IP in the subnet, so it sends ARP probes. A router
                // may ignore those even though it answers the peer's normal requests.
                !HealthCheck::Gateway.bit()
            } else {
                u8::MAX
            };
            facts.witnessed |= health.passed & comparable;
            facts.gateway_witnesses += usize::from(health.passed & comparable & HealthCheck::Gateway.bit() != 0);
        }
    }

    facts.is_gossip_split = ctx.peer_view.peer_states.iter().any(|(target, state)| {
        let is_member = ctx.peer_view.live_members.contains_key(&target.node);
        *state == PeerState::Agent && subnet.contains(&target.address) && !is_member
    });
    facts.has_peer_traffic |= ctx.hears_peer_on(setup.link);

    // Nodes must broadcast beacons if two conditions hold: some node can't be probed because it has no IP in the
    // subnet, and some node can't confirm its link through a gateway.
    let mut metas = ctx.peer_view.live_members.values().map(|member| &member.meta);
    let mut health = metas
        .clone()
        .flat_map(|meta| &meta.health)
        .filter(|(net, _)| is_same(net));
    facts.needs_beacon = facts.peer_count > 0
        && metas.any(|meta| meta.unnumbered_subnets.iter().any(is_same))
        && health.any(|(_, health)| !health.passes(HealthCheck::Gateway));

    // A booting router may mistake an ARP probe for an address conflict (RFC 5227). Only keep sending probes to a
    // silent gateway if there is some sign that it is up.
    let is_resolved = |it: &NeighborRequest| !ctx.job_results.silent_gateways.contains(&(it.link, it.ip));
    facts.retries_gateway =
        !sends_probes || facts.gateway_witnesses > 0 || (setup.holds_vip && setup.gateways.iter().all(is_resolved));
    facts
}

/// Returns a few peers whose agents respond in `subnet`.
pub(crate) fn answering_peers(ctx: &Context, subnet: IpNet) -> Vec<EchoPeer> {
    let answering = ctx
        .peer_view
        .peer_states
        .iter()
        .filter(|(target, state)| **state == PeerState::Agent && subnet.contains(&target.address));
    let peers = answering.take(MAX_PROBED_HOSTS).map(|(target, _)| {
        let member = ctx.peer_view.live_members.get(&target.node);
        EchoPeer {
            node: target.node.clone(),
            ip: target.address,
            is_member: member.is_some_and(|member| member.meta.generation > 0),
        }
    });
    peers.collect()
}

/// Returns the IPs of a few ready Service Pods on this node, and of a few on other members.
pub(crate) fn sample_pods(ctx: &Context, family: Family) -> (Vec<IpAddr>, Vec<IpAddr>) {
    let slices = ctx
        .cluster
        .managed_services()
        .iter()
        .take(MAX_SAMPLED_SERVICES)
        .flat_map(|(key, _)| ctx.cluster.endpoints(key).take(2));
    let endpoints = slices.flat_map(|slice| &slice.endpoints);

    let local_node = NodeNameHash::from_name(ctx.node_name());
    let members: BTreeSet<NodeNameHash> = ctx
        .other_members()
        .map(|member| NodeNameHash::from_name(&member.name))
        .collect();
    let node_ips: BTreeSet<&IpAddr> = ctx.peers.values().flatten().collect();
    let (mut local, mut remote) = (Vec::new(), Vec::new());
    for endpoint in endpoints.filter(|it| Family::of(it.address) == family && it.is_ready) {
        let pods = match endpoint.node {
            Some(node) if node == local_node => &mut local,
            Some(node) if members.contains(&node) && !node_ips.contains(&endpoint.address) => &mut remote,
            _ => continue,
        };
        if pods.len() < MAX_PROBED_HOSTS && !pods.contains(&endpoint.address) {
            pods.push(endpoint.address);
        }
    }
    (local, remote)
}

/// The routing information from the last kernel snapshot that the gateway check needs.
#[derive(Debug, Default)]
pub(crate) struct NodeRoutes {
    default_families: BTreeSet<Family>,
    /// The VXLAN links. A route through one of them leads to Pods rather than to a router, and so does a route whose
    /// gateway is in `own_addresses`.
    tunnels: BTreeSet<u32>,
    own_addresses: BTreeSet<IpAddr>,
}

impl NodeRoutes {
    pub(crate) fn new(kernel: &KernelSnapshot) -> Self {
        Self {
            default_families: kernel.default_routes.iter().map(|route| route.family).collect(),
            tunnels: kernel
                .links
                .iter()
                .filter(|link| link.kind == "vxlan")
                .map(|link| link.index)
                .collect(),
            own_addresses: kernel.foreign_addresses(),
        }
    }

    pub(crate) fn has_default(&self, family: Family) -> bool {
        self.default_families.contains(&family)
    }

    pub(crate) fn pod_next_hops(&self, ctx: &Context) -> PodNextHops {
        let nodes = ctx.peers.values().flatten().chain(&self.own_addresses);
        PodNextHops {
            tunnels: self.tunnels.clone(),
            nodes: nodes.copied().collect(),
        }
    }
}
