//! The nftables table `purelb-replies`, which marks packets for the return routing rules.
//!
//! Firewalls that do reverse path filtering use the packet's mark to look up its source IP. A client's IP must be
//! looked up in a return routing table, but a Pod's IP must be looked up in the node's normal routes. Requests are
//! therefore marked before any firewall runs, and replies are marked after the firewalls.
//!
//! A conntrack mark bit, the *connection flag*, identifies the connections whose replies must be marked.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use crds::Family;
use linux::netfilter::NftBatch;
use linux::netfilter::expr::*;
use linux::netfilter::table::{ChainHook, NftTable};
use linux::netfilter::uapi::*;

use super::closed_link::{ClosedLink, add_filter};
use super::mark::{MarkMask, PacketKind};
use super::matches::*;
use super::{ReturnRoute, ReturnRouting};
use crate::owned_table::OwnedTable;

/// Runs before `raw` (-300), which is the earliest point at which firewalls validate source IPs.
const REQUESTS_HOOK: ChainHook = ChainHook("filter", NF_INET_PRE_ROUTING, -310);
/// Runs after connection tracking (-200), and before the port filter (-160).
const EARLY_FLAG_HOOK: ChainHook = ChainHook("filter", NF_INET_PRE_ROUTING, -170);
const EARLY_FLAG_CHAIN: &str = "early-flag";
/// Runs after kube-proxy's DNAT (-100), and after firewalld has validated source IPs (10).
const PREROUTING_HOOK: ChainHook = ChainHook("filter", NF_INET_PRE_ROUTING, 200);
/// Handles replies that the node itself sends. In a `route` chain, the kernel reroutes a packet if its mark changes.
const OUTPUT_HOOK: ChainHook = ChainHook("route", NF_INET_LOCAL_OUT, -140);
/// The chains that clear the packet mark once it is no longer needed. If the mark stayed, tunnels and IPVS would use it
/// to route their own packets, and `hostPort` rules would masquerade the packet.
const CLEARING_CHAINS: [(&str, Option<ChainHook>); 3] = [
    ("input", Some(ChainHook("filter", NF_INET_LOCAL_IN, -140))),
    ("postrouting", Some(ChainHook("filter", NF_INET_POST_ROUTING, -140))),
    (UNMARK_CHAIN, None),
];
/// Clears the mark of packets that must use the node's normal routes.
const UNMARK_CHAIN: &str = "unmark";
/// Handles requests from clients that are on the same link but in another subnet.
const NEIGHBOR_CHAIN: &str = "neighbor";

/// The `ICMPv6` types for neighbour solicitations and advertisements (RFC 4861).
const NEIGHBOR_DISCOVERY_TYPES: [u8; 2] = [135, 136];
/// The initial TTLs that common operating systems use. A packet that arrives with one of these TTLs hasn't passed
/// through a router.
const INITIAL_TTLS: [u8; 3] = [64, 128, 255];

/// Replaces one IP family's table, or deletes it if it isn't needed. `routes` is keyed by routing table number.
pub(super) fn replace_table(
    family: Family,
    routing: &ReturnRouting,
    routes: &BTreeMap<u8, &ReturnRoute>,
    mask: MarkMask,
) -> io::Result<()> {
    let table = OwnedTable::ReturnRouting.in_family(family);
    let is_needed = routing.families().contains(&family);
    if !is_needed && table.read_handle_and_flags().unwrap_or_default().is_none() {
        return Ok(());
    }

    let mut batch = NftBatch::new();
    table.delete_table(&mut batch);
    if !is_needed {
        return batch.commit();
    }

    table.add_table(&mut batch);
    let closed: Vec<&ClosedLink> = routing
        .closed_links
        .iter()
        .filter(|closed| closed.family == family)
        .collect();

    let mut writer = MarkChainWriter { table, batch, mask };
    writer.add_clearing_chains(routes);
    writer.add_neighbor_chain();
    writer.add_marking_chains(&routing.node_addresses);
    for (number, route) in routes {
        let is_closed = closed
            .iter()
            .any(|it| it.link == route.link && it.calico_peers.is_none());
        writer.add_route(*number, route, is_closed);
        writer.add_early_flag(route);
    }
    rules! { writer, "prerouting"; go_to(UNMARK_CHAIN); }

    add_filter(table, &mut writer.batch, "requests", &closed);
    writer.batch.commit()
}

struct MarkChainWriter {
    table: NftTable,
    batch: NftBatch,
    mask: MarkMask,
}

impl MarkChainWriter {
    /// Adds the chains that clear the mark. They match only the exact values that the agent sets, because other
    /// programs also use individual bits of the mask.
    fn add_clearing_chains(&mut self, routes: &BTreeMap<u8, &ReturnRoute>) {
        let mask = self.mask;
        let mut marks: Vec<(u32, u32)> = routes.keys().map(|number| mask.table_selector(*number)).collect();
        if routes.values().any(|route| route.needs_source_marks()) {
            marks.push((mask.bits(), mask.mark(PacketKind::ReturningRequest)));
        }

        for (chain, hook) in CLEARING_CHAINS {
            self.add_chain(chain, hook);
            if routes.len() > 1 {
                rules! { self, chain; has_mark(mask.flag(), 0), accept_packet(); }
            }
            for (bits, value) in &marks {
                rules! { self, chain; has_mark(*bits, *value), set_mark_bits(mask.bits(), 0), accept_packet(); }
            }
        }
    }

    /// Adds the chain that turns return routing off for a connection whose client sends directly to the node.
    ///
    /// A client on the same link starts to bypass the gateway when it gets an ICMP redirect, which can happen in the
    /// middle of a connection. If the replies still went through the gateway, the gateway would see only one direction
    /// of the connection and drop them.
    fn add_neighbor_chain(&mut self) {
        self.add_chain(NEIGHBOR_CHAIN, None);
        for ttl in INITIAL_TTLS {
            rules! { self, NEIGHBOR_CHAIN;
                self.table.compare_ttl(KEY_REG, CmpOp::Equal, ttl), set_ct_mark_bits(self.mask.connection_flag(), 0),
                    set_mark_bits(self.mask.bits(), 0), accept_packet();
            }
        }
    }

    /// Adds the base chains that set marks, starting with the rules that exempt packets from marking.
    fn add_marking_chains(&mut self, node_addresses: &BTreeSet<IpAddr>) {
        let Self { table, mask, .. } = *self;
        self.add_chain("requests", Some(REQUESTS_HOOK));
        self.add_chain(EARLY_FLAG_CHAIN, Some(EARLY_FLAG_HOOK));
        self.add_chain("prerouting", Some(PREROUTING_HOOK));
        self.add_chain("output", Some(OUTPUT_HOOK));

        // To keep the overhead low, each chain's first rule accepts most of the traffic that needs no mark.
        let lacks_flag = || lacks_ct_mark(mask.connection_flag());
        rules! { self, "prerouting"; lacks_flag(), has_ct_state(CT_ESTABLISHED | CT_RELATED), accept_packet(); }
        rules! { self, "output"; lacks_flag(), accept_packet(); }
        rules! { self, EARLY_FLAG_CHAIN; is_ct_confirmed(), accept_packet(); }

        for &ip in node_addresses.iter().filter(|ip| Family::of(**ip) == table.family) {
            for chain in ["requests", EARLY_FLAG_CHAIN] {
                rules! { self, chain; is_packet_to(table, ip, ip), accept_packet(); }
            }
            rules! { self, "prerouting"; is_connection_to(ip, ip), accept_packet(); }
        }
    }

    fn add_route(&mut self, number: u8, route: &ReturnRoute, is_closed: bool) {
        let chain = self.add_route_chain(number, route, is_closed);
        let mark = self.mark_and_accept(PacketKind::Crossing(number));
        for range in &route.ranges {
            let (first, last) = (range.first(), range.last());
            rules! { self, "requests"; is_from_link(route.link), is_packet_to(self.table, first, last), mark.clone(); }
            rules! { self, "prerouting"; is_connection_to(first, last), go_to(&chain); }
            rules! { self, "output"; is_connection_to(first, last), is_ct_reply(), mark.clone(); }
        }

        // Mark neighbour discovery packets too, because firewalls also validate their source IPs.
        for neighbors in route.unrouted_neighbors().filter(|_| route.family() == Family::V6) {
            rules! { self, "requests";
                is_from_link(route.link), is_icmpv6(NEIGHBOR_DISCOVERY_TYPES), is_packet_from(self.table, neighbors),
                    mark.clone();
            }
        }
    }

    /// Sets the connection flag before the port filter runs, so that its refusals take the route too. All other
    /// connections to this node's VIPs would get the flag later.
    fn add_early_flag(&mut self, route: &ReturnRoute) {
        let flag = self.mask.connection_flag();
        for range in &route.ranges {
            let is_request = sequence([
                is_from_link(route.link),
                is_packet_to(self.table, range.first(), range.last()),
            ]);
            // These clients may have bypassed the gateway.
            for subnet in &route.adjacent_subnets {
                rules! { self, EARLY_FLAG_CHAIN; is_request.clone(), is_packet_from(self.table, *subnet), accept_packet(); }
            }
            rules! { self, EARLY_FLAG_CHAIN;
                is_request, has_ct_state(CT_NEW), is_local_destination(), set_ct_mark_bits(flag, flag), accept_packet();
            }
        }
    }

    /// Adds the chain that marks requests and replies in the `prerouting` hook for one reply route. Returns the chain's
    /// name.
    fn add_route_chain(&mut self, number: u8, route: &ReturnRoute, is_closed: bool) -> String {
        let new_chain = self.add_new_connection_chain(number, route);
        let chain = format!("table-{number}");
        self.add_chain(&chain, None);
        let crossing = self.mark_and_accept(PacketKind::Crossing(number));

        // A reply reaches this chain only if its connection has the connection flag.
        rules! { self, chain;
            is_from_link(route.link), is_ct_reply(), self.mark_and_accept(PacketKind::ReturningAnswer(number));
            is_ct_reply(), crossing.clone();
        }

        rules! { self, chain; lacks_ct_mark(self.mask.connection_flag()), jump(&new_chain); }
        for subnet in &route.adjacent_subnets {
            rules! { self, chain; is_packet_from(self.table, *subnet), is_from_link(route.link), jump(NEIGHBOR_CHAIN); }
        }

        // Detecting a request that will leave through its input link takes a slow route lookup. Skip the lookup if
        // `rp_filter` needs no mark, or if the link is closed, because no Pod is reached through a closed link.
        if route.needs_source_marks() && !is_closed {
            let is_returning = sequence([is_from_link(route.link), is_destination_on_input_link()]);
            let mark_returning = sequence([is_returning, self.mark_and_accept(PacketKind::ReturningRequest)]);
            for subnet in &route.vlan_subnets {
                rules! { self, chain; is_packet_from(self.table, *subnet), mark_returning.clone(); }
            }
            if !route.is_default_link {
                rules! { self, chain; mark_returning; }
            }
        }

        // Mark the request again, because programs such as Tailscale overwrite the mark that the `requests` chain set.
        rules! { self, chain; is_from_link(route.link), crossing; }
        chain
    }

    /// Adds the chain that sets the connection flag (a conntrack mark bit) on new connections, and returns the chain's
    /// name. A connection gets the flag only if this node DNATs it or is its destination. Flagging other connections
    /// would turn the node into a router for the link.
    fn add_new_connection_chain(&mut self, number: u8, route: &ReturnRoute) -> String {
        let chain = format!("new-{number}");
        self.add_chain(&chain, None);
        let flag = self.mask.connection_flag();
        let is_new = || sequence([has_ct_state(CT_NEW), is_from_link(route.link)]);
        rules! { self, chain;
            is_new(), is_ct_dnat(), set_ct_mark_bits(flag, flag), return_to_caller();
            is_new(), is_local_destination(), set_ct_mark_bits(flag, flag), return_to_caller();
            jump(UNMARK_CHAIN);
            accept_packet();
        }
        chain
    }

    fn mark_and_accept(&self, kind: PacketKind) -> NftExpr {
        sequence([set_mark_bits(self.mask.bits(), self.mask.mark(kind)), accept_packet()])
    }

    fn add_chain(&mut self, chain: &str, hook: Option<ChainHook>) {
        self.table.add_chain(&mut self.batch, chain, hook);
    }
}
