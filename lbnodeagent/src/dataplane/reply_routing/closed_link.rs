//! Links on which the node has no address: their hosts reach the link's Services, and nothing else.
//!
//! The filter runs after routing, because a MAC address does not show what the node would receive or route. A bridge
//! also receives at the addresses of its ports, and `br_netfilter` translates frames for other hosts. Frames that stay
//! on a bridge leave by the link on which they have arrived, and pass. ARP, packet sockets and macvlan interfaces get
//! their frames before these hooks.
//!
//! Forwarding sends packets to other nodes before routing. So what is clearly for this node is also filtered on arrival.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;

use super::matches::{is_connection_to, is_frame_to, is_icmpv6, is_packet_to};
use crate::dataplane::netfilter::NftBatch;
use crate::dataplane::netfilter::expr::*;
use crate::dataplane::netfilter::table::{ChainHook, NftTable};
use crate::dataplane::netfilter::uapi::{IPPROTO_UDP, NF_INET_FORWARD, NF_INET_LOCAL_IN};
use crate::vips::kernel::KernelSnapshot;
use crate::vips::neighbor::Mac;

/// Before kube-proxy and firewalls, whose rejections would show what exists behind the node.
const PRIORITY: i32 = -310;
const INPUT_CHAIN: &str = "closed-input";
const FORWARD_CHAIN: &str = "closed-forward";

const DHCP_CLIENT_PORT: u16 = 68;
const DHCPV6_CLIENT_PORT: u16 = 546;
/// Echo replies, multicast listener discovery, and neighbour discovery without redirects (RFC 4443, 2710, 4861).
const LINK_ICMPV6_TYPES: [u8; 2] = [129, 136];

/// A link that is closed for one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClosedLink {
    pub link: u32,
    pub family: Family,
    /// The MAC address of the link, if it is a bridge.
    pub bridge_mac: Option<Mac>,
    /// The subnets of its ranges. A Service can keep an address there that its range no longer has.
    pub subnets: BTreeSet<IpNet>,
}

/// The links that exist only for Services, in each family that the node does not use there. A link that is down counts,
/// so that it is closed when it comes up.
pub(super) fn find_closed_links(kernel: &KernelSnapshot) -> Vec<ClosedLink> {
    let own_ips = kernel.foreign_addresses();
    let own: Vec<(u32, IpAddr)> = kernel
        .addresses
        .iter()
        .filter(|address| own_ips.contains(&address.ip))
        .map(|address| (address.link, address.ip))
        .collect();

    // With unnumbered BGP, the node's address is not on the links of its default routes.
    let mut used: BTreeSet<(Family, u32)> = own.iter().map(|(link, ip)| (Family::of(*ip), *link)).collect();
    used.extend(kernel.default_routes.iter().map(|route| (route.family, route.link)));
    used.extend(&kernel.fallback_links);

    let unused = kernel
        .group_ranges
        .iter()
        .filter(|range| !used.contains(&(range.range.family(), range.link)));
    let mut links: BTreeSet<u32> = unused.map(|range| range.link).collect();

    // A second card in a network of the node answers ARP for the node's address too, and then receives its packets.
    for range in &kernel.group_ranges {
        let is_on_other_card = |(link, ip): &(u32, IpAddr)| *link != range.link && range.subnet.contains(ip);
        if own.iter().any(is_on_other_card) {
            links.remove(&range.link);
        }
    }

    let mut closed = Vec::new();
    for family in [Family::V4, Family::V6] {
        for &link in links.iter().filter(|link| !used.contains(&(family, **link))) {
            let subnets = kernel
                .group_ranges
                .iter()
                .filter(|range| range.link == link && range.range.family() == family)
                .map(|range| range.subnet)
                .collect();
            let bridge = kernel.link(link).filter(|link| link.kind == "bridge");
            closed.push(ClosedLink {
                link,
                family,
                bridge_mac: bridge.and_then(|bridge| bridge.mac),
                subnets,
            });
        }
    }
    closed
}

/// Adds the filter of these links to the table of their family. `arrival_chain` is a base chain before forwarding.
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

        let received = untranslated
            .chain(translated.clone())
            .chain(link_protocols(table.family));
        let input_chain = add_link_chain(table, batch, INPUT_CHAIN, link, received);
        add_link_chain(table, batch, FORWARD_CHAIN, link, translated.chain([is_bridged]));

        let is_for_node = sequence(closed.bridge_mac.map(is_frame_to));
        rules! { table, batch, arrival_chain; is_from_link(link), is_for_node, go_to(&input_chain); }
    }
}

/// Drops the packets of a link in a base chain, unless they match one of the conditions. Returns the new chain.
fn add_link_chain(
    table: NftTable,
    batch: &mut NftBatch,
    base: &str,
    link: u32,
    passing: impl Iterator<Item = NftExpr>,
) -> String {
    let chain = format!("{base}-{link}");
    table.add_chain(batch, &chain, None);
    for condition in passing {
        rules! { table, batch, chain; condition, accept_packet(); }
    }
    rules! { table, batch, chain; rule_counter(), drop_packet(); }
    rules! { table, batch, base; is_from_link(link), go_to(&chain); }
    chain
}

/// Conditions of the packets by which the node finds its neighbours, or gets an address.
fn link_protocols(family: Family) -> Vec<NftExpr> {
    let is_udp_to = |port| sequence([is_protocol(IPPROTO_UDP), has_destination_port(port)]);
    match family {
        Family::V4 => vec![is_udp_to(DHCP_CLIENT_PORT)],
        Family::V6 => vec![is_udp_to(DHCPV6_CLIENT_PORT), is_icmpv6(LINK_ICMPV6_TYPES)],
    }
}
