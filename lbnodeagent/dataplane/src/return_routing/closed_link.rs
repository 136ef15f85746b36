//! Filters traffic from *closed links*, which carry VIPs but have none of the node's own addresses. Hosts on a closed
//! link can reach only that link's Services. Any of those hosts can send a router advertisement, so the IPv6 addresses
//! and routes that result from one don't open a link that is closed for IPv4.
//!
//! The filter runs after routing, because a frame's MAC address doesn't show what the node will do with the frame. A
//! bridge also accepts frames for its ports' MAC addresses, and `br_netfilter` applies NAT to frames that are addressed
//! to other hosts. Frames that only cross a bridge have the same input and output link, and are allowed. ARP, packet
//! sockets and macvlan interfaces are unaffected, because they get their frames before the filter runs.
//!
//! DSR forwards packets to other nodes before routing, which would bypass the filter. Frames that are clearly addressed
//! to this node are therefore also filtered on arrival.
//!
//! Calico's default method can choose an autoconfigured address for the IPv6 Pod network. Its link then forwards all
//! IPv6 packets, because the agent doesn't know Calico's IP pools, and admits the other nodes' Calico addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::{Announce, Family};
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan::GroupIndex;
use ipnet::IpNet;
use linux::kernel::{KernelAddress, RouteOrigin};
use linux::neighbor::Mac;
use linux::netfilter::NftBatch;
use linux::netfilter::expr::*;
use linux::netfilter::table::{ChainHook, NftTable, SetSpec, address_bytes, set_element};
use linux::netfilter::uapi::{IPPROTO_UDP, NF_INET_FORWARD, NF_INET_LOCAL_IN};
use liveness::detector::DETECTOR_PORT;
use liveness::gossip::GOSSIP_PORT;

use super::matches::{is_connection_to, is_frame_to, is_icmpv6, is_packet_to};

/// The filter runs before kube-proxy and firewalls, because their rejections would reveal what is behind the node.
const PRIORITY: i32 = -310;
const INPUT_CHAIN: &str = "closed-input";
const FORWARD_CHAIN: &str = "closed-forward";
const CALICO_PEERS_SET: &str = "calico-peers";

const DHCP_CLIENT_PORT: u16 = 68;
const DHCPV6_CLIENT_PORT: u16 = 546;
/// The first and last allowed `ICMPv6` type. The range covers echo replies, multicast listener discovery, and neighbour
/// discovery without redirects (RFC 4443, 2710, 4861).
const LINK_ICMPV6_TYPES: [u8; 2] = [129, 136];

/// The IPv6 addresses that Calico has chosen for the nodes.
#[derive(Clone, Debug, Default)]
pub struct CalicoAddresses {
    pub own: Option<IpAddr>,
    pub peers: BTreeSet<IpAddr>,
}

/// A link on which the node has no address in one IP family. That family's traffic is filtered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClosedLink {
    pub link: u32,
    pub family: Family,
    /// The MAC address of the link, if it is a bridge.
    pub(crate) bridge_mac: Option<Mac>,
    /// The subnets that contain the link's VIP ranges. The filter allows traffic to the whole subnet, because a Service
    /// can keep its VIP after the range has shrunk.
    pub subnets: BTreeSet<IpNet>,
    /// The node's autoconfigured IPv6 addresses on the link. They accept no connections, even inside `subnets`, but get
    /// the replies to the node's own.
    pub(crate) node_addresses: BTreeSet<IpAddr>,
    /// Whether other agents may probe the `node_addresses`.
    pub(crate) admits_agents: bool,
    /// The other nodes' Calico addresses, if Calico uses one of the `node_addresses`.
    pub(crate) calico_peers: Option<BTreeSet<IpAddr>>,
}

/// Returns the links that the node uses only for Services. A link is listed once for each IP family that has neither a
/// node address nor a default route on it. Links that are down are included, so that the filter is already in place
/// when they come up.
pub(super) fn find_closed_links(
    network: &NodeNetwork,
    groups: &GroupIndex,
    calico: &CalicoAddresses,
) -> Vec<ClosedLink> {
    let kernel = &network.kernel;
    let isolated = find_isolated_links(network);
    let own_ips = kernel.foreign_addresses();
    let own: Vec<(u32, IpAddr)> = kernel
        .addresses
        .iter()
        .filter(|address| own_ips.contains(&address.ip))
        .filter(|address| !(isolated.contains(&address.link) && is_autoconfigured(address)))
        .map(|address| (address.link, address.ip))
        .collect();

    // A link with a default route is in use even if it has no address, as with BGP unnumbered.
    let mut used: BTreeSet<(Family, u32)> = own.iter().map(|(link, ip)| (Family::of(*ip), *link)).collect();
    let routes = kernel.default_routes.iter();
    let routes =
        routes.filter(|route| !(isolated.contains(&route.link) && route.origin == RouteOrigin::RouterAdvertisement));
    used.extend(routes.map(|route| (route.family, route.link)));
    // A link is also a fallback after its advertised default route has expired.
    used.extend(
        network
            .uplinks
            .fallbacks
            .iter()
            .filter(|(_, link)| !isolated.contains(link)),
    );

    let unused = network
        .group_ranges()
        .filter(|range| !used.contains(&(range.range.family(), range.link)));
    let mut links: BTreeSet<u32> = unused.map(|range| range.link).collect();

    // Don't filter a second NIC that is attached to one of the node's own subnets. That NIC also replies to ARP
    // requests for the node IP, so it receives some of the node's own traffic.
    for range in network.group_ranges() {
        let is_on_other_card = |(link, ip): &(u32, IpAddr)| *link != range.link && range.subnet.contains(ip);
        if own.iter().any(is_on_other_card) {
            links.remove(&range.link);
        }
    }

    let mut closed = Vec::new();
    for family in [Family::V4, Family::V6] {
        let unused = links.iter().filter(|link| !used.contains(&(family, **link)));
        closed.extend(unused.map(|link| ClosedLink::new(network, groups, *link, family)));
    }

    let has_calico_address =
        |closed: &&mut ClosedLink| calico.own.is_some_and(|ip| closed.node_addresses.contains(&ip));
    if let Some(closed) = closed.iter_mut().find(has_calico_address) {
        closed.calico_peers = Some(calico.peers.clone());
    }
    closed
}

/// Returns the links that router advertisements must not open: those that have ranges, and that the node doesn't use
/// for IPv4. A link with a node IP is never among them, because it is a fallback in both IP families.
fn find_isolated_links(network: &NodeNetwork) -> BTreeSet<u32> {
    let kernel = &network.kernel;
    let own_ips = kernel.foreign_addresses();
    let addresses = kernel.addresses.iter().filter(|address| own_ips.contains(&address.ip));
    let mut used: BTreeSet<(Family, u32)> = addresses.map(|it| (Family::of(it.ip), it.link)).collect();
    used.extend(kernel.default_routes.iter().map(|route| (route.family, route.link)));
    used.extend(&network.uplinks.fallbacks);

    // A link with only IPv6 ranges may be an IPv6-only node's uplink, if the node IP is on a tunnel or on loopback.
    let has_other_uplink = |link| kernel.default_routes.iter().any(|route| route.link != link);
    network
        .group_ranges()
        .filter(|range| !used.contains(&(Family::V4, range.link)))
        .filter(|range| range.range.family() == Family::V4 || has_other_uplink(range.link))
        .map(|range| range.link)
        .collect()
}

const fn is_autoconfigured(address: &KernelAddress) -> bool {
    address.is_dynamic && !address.is_control_plane_vip
}

const fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

impl ClosedLink {
    fn new(network: &NodeNetwork, groups: &GroupIndex, link: u32, family: Family) -> Self {
        let kernel = &network.kernel;
        let ranges = network.group_ranges();
        let ranges = ranges.filter(|range| range.link == link && range.range.family() == family);
        let mut subnets: BTreeSet<IpNet> = ranges.map(|range| range.subnet).collect();

        let mut node_addresses = BTreeSet::new();
        if family == Family::V6 {
            // BGP unnumbered needs the link-local address to get a lost default route back.
            let was_uplink = network.uplinks.known.contains(&(family, link));
            let needs_replies = |it: &&KernelAddress| is_autoconfigured(it) || (was_uplink && is_link_local(it.ip));
            node_addresses.extend(kernel.addresses_on(link).filter(needs_replies).map(|it| it.ip));
            subnets.extend(advertised_pool_subnets(network, groups, link));
        }

        // An advertised default route makes the agents use the link, even if it has no IPv6 range.
        let has_ipv6_pool = groups.values().any(|group| {
            !group.following.pools.is_empty() || group.pools().iter().any(|pool| pool.range.family() == Family::V6)
        });
        let bridge = kernel.link(link).filter(|link| link.kind == "bridge");
        Self {
            link,
            family,
            bridge_mac: bridge.and_then(|bridge| bridge.mac),
            admits_agents: family == Family::V6 && (has_ipv6_pool || !subnets.is_empty()),
            subnets,
            node_addresses,
            calico_peers: None,
        }
    }
}

/// Returns a link's IPv6 subnets that contain a local pool without an `interface`. Another link's subnet is left out,
/// or a host could reach that link's Services by advertising its prefix.
fn advertised_pool_subnets(network: &NodeNetwork, groups: &GroupIndex, link: u32) -> BTreeSet<IpNet> {
    let has_pool = |subnet: IpNet| {
        let local = groups.values().filter(|group| group.announce != Announce::Remote);
        local.filter(|group| group.interface.is_none()).any(|group| {
            !group.following.pools.is_empty() || group.pools().iter().any(|pool| pool.range.is_inside(subnet))
        })
    };
    let is_on_other_link = |subnet: IpNet| {
        let addresses = network.kernel.addresses.iter().map(|it| (it.link, it.ip));
        let ranges = network.group_ranges().map(|it| (it.link, it.range.first()));
        addresses
            .chain(ranges)
            .any(|(other, ip)| other != link && subnet.contains(&ip))
    };

    let mut subnets = network.kernel.usable_subnets(link);
    subnets.retain(|subnet| subnet.addr().is_ipv6() && has_pool(*subnet) && !is_on_other_link(*subnet));
    subnets
}

/// Adds the filter rules for `links`, which must have the same IP family as `table`. `arrival_chain` must be a base
/// chain that runs before DSR forwards packets.
pub(super) fn add_filter(table: NftTable, batch: &mut NftBatch, arrival_chain: &str, links: &[&ClosedLink]) {
    if links.is_empty() {
        return;
    }
    for (chain, hook) in [(INPUT_CHAIN, NF_INET_LOCAL_IN), (FORWARD_CHAIN, NF_INET_FORWARD)] {
        table.add_chain(batch, chain, Some(ChainHook("filter", hook, PRIORITY)));
    }

    for closed in links {
        let link = closed.link;
        let bounds = closed.subnets.iter().map(|net| (net.network(), net.broadcast()));
        let is_translated = |(first, last)| sequence([is_ct_dnat(), is_connection_to(first, last)]);
        let translated = bounds.clone().map(is_translated);
        let untranslated = bounds.map(|(first, last)| is_packet_to(table, first, last));
        let is_bridged = has_meta(SCRATCH_REG, MetaKey::OutputInterface, &link.to_ne_bytes());

        let calico_peers = closed.calico_peers.as_ref();
        let is_from_calico = calico_peers.map(|peers| add_calico_peers(table, batch, peers));
        let for_node = link_protocols(table.family)
            .into_iter()
            .chain(agent_ports(table, closed))
            .chain(is_from_calico);
        let received = untranslated.chain(translated.clone());
        let input_chain = add_link_chain(table, batch, INPUT_CHAIN, closed, for_node, received);
        if calico_peers.is_some() {
            continue;
        }
        add_link_chain(table, batch, FORWARD_CHAIN, closed, [], translated.chain([is_bridged]));

        // Connection tracking hasn't run on arrival, so only the later chains can tell replies from new connections.
        for &ip in &closed.node_addresses {
            rules! { table, batch, arrival_chain; is_from_link(link), is_packet_to(table, ip, ip), accept_packet(); }
        }
        let is_for_node = sequence(closed.bridge_mac.map(is_frame_to));
        rules! { table, batch, arrival_chain; is_from_link(link), is_for_node, go_to(&input_chain); }
    }
}

/// Adds a chain that drops a link's packets unless they match one of the `exempt` or `passing` conditions. The
/// `passing` conditions don't apply to the node's own addresses. Also adds a rule to `base` that sends the link's
/// packets to the new chain. Returns the new chain's name.
fn add_link_chain(
    table: NftTable,
    batch: &mut NftBatch,
    base: &str,
    closed: &ClosedLink,
    exempt: impl IntoIterator<Item = NftExpr>,
    passing: impl Iterator<Item = NftExpr>,
) -> String {
    let chain = format!("{base}-{}", closed.link);
    table.add_chain(batch, &chain, None);
    let is_reply = (!closed.node_addresses.is_empty()).then(is_ct_reply);
    for condition in exempt.into_iter().chain(is_reply) {
        rules! { table, batch, chain; condition, accept_packet(); }
    }

    let is_in_subnet = |ip: &&IpAddr| closed.subnets.iter().any(|subnet| subnet.contains(*ip));
    for &ip in closed.node_addresses.iter().filter(is_in_subnet) {
        rules! { table, batch, chain;
            is_packet_to(table, ip, ip), rule_counter(), drop_packet();
            // NAT has already changed the destination of a connection to a node port or a host port.
            is_connection_to(ip, ip), rule_counter(), drop_packet();
        }
    }

    for condition in passing {
        rules! { table, batch, chain; condition, accept_packet(); }
    }
    rules! { table, batch, chain; rule_counter(), drop_packet(); }
    rules! { table, batch, base; is_from_link(closed.link), go_to(&chain); }
    chain
}

/// Adds the set of the other nodes' Calico addresses, and returns a condition that matches their packets.
fn add_calico_peers(table: NftTable, batch: &mut NftBatch, peers: &BTreeSet<IpAddr>) -> NftExpr {
    table.add_set(batch, 1, SetSpec::new(CALICO_PEERS_SET, table.address_type(), None));
    table.add_elements(
        batch,
        CALICO_PEERS_SET,
        peers.iter().map(|ip| set_element(&address_bytes(*ip))),
    );
    sequence([table.load_source(KEY_REG), is_in_set(CALICO_PEERS_SET)])
}

/// Returns conditions that match other agents' packets to the node's addresses on a link.
fn agent_ports(table: NftTable, closed: &ClosedLink) -> Vec<NftExpr> {
    if !closed.admits_agents {
        return Vec::new();
    }

    let mut conditions = Vec::new();
    for &ip in closed.node_addresses.iter().filter(|ip| !is_link_local(**ip)) {
        let is_to_port = |port| sequence([is_packet_to(table, ip, ip), has_destination_port(port)]);
        conditions.extend([GOSSIP_PORT, DETECTOR_PORT].map(is_to_port));
    }
    conditions
}

/// Returns conditions that match DHCP replies and, for IPv6, neighbour discovery and the related `ICMPv6` messages.
fn link_protocols(family: Family) -> Vec<NftExpr> {
    let is_udp_to = |port| sequence([is_protocol(IPPROTO_UDP), has_destination_port(port)]);
    match family {
        Family::V4 => vec![is_udp_to(DHCP_CLIENT_PORT)],
        Family::V6 => vec![is_udp_to(DHCPV6_CLIENT_PORT), is_icmpv6(LINK_ICMPV6_TYPES)],
    }
}
