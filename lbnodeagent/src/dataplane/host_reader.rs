//! Reads the kernel settings, routes and counters that the health checks need.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use rtnetlink::packet_core::NLM_F_DUMP;
use rtnetlink::packet_route::RouteNetlinkMessage::{GetRoute, NewRoute};
use rtnetlink::packet_route::route::{RouteFlags, RouteMessage, RouteProtocol, RouteType};

use super::forwarding::hop_probe::probe_firewall;
use super::reply_routing::policy::address_family;
use super::sysctl::read_sysctl;
use crate::liveness::health::round::{HostQuery, HostReading};
use crate::vips::kernel::{ADDRESS_PROTOCOL, BatchSocket, parse_routes};
use crate::vips::neighbor::NeighborAnnouncer;

/// Longest prefix that still counts as a default route. This includes substitutes such as `0.0.0.0/1` and `2000::/3`.
const MAX_WIDE_PREFIX_LEN: u8 = 3;
const CONNTRACK_COUNT: &str = "netfilter/nf_conntrack_count";

pub(super) fn read_host(socket: &NeighborAnnouncer, family: Family, query: &HostQuery) -> HostReading {
    let table = read_sysctl(CONNTRACK_COUNT).zip(read_sysctl("netfilter/nf_conntrack_max"));
    let pod_route = |pod: &IpAddr| Some((*pod, has_own_route(*pod)?));
    let firewall = query.probes_firewall.then(|| probe_firewall(socket, family, query));
    // If the routes can't be read, report a placeholder next hop, so that the node doesn't appear to have no routes.
    let next_hops = || list_next_hops(family).unwrap_or([(0, None)].into());

    HostReading {
        firewall: firewall.flatten(),
        next_hops: query.lists_next_hops.then(next_hops).unwrap_or_default(),
        pod_routes: query.remote_pods.iter().filter_map(pod_route).collect(),
        is_conntrack_full: table.is_some_and(|(count, max)| max > 0 && count >= max - max / 100),
    }
}

/// Lists the node's next hops as (link, gateway) pairs. A default route is listed without its gateway, and any other
/// route is listed only if it has a gateway. The agent's own routes for reply routing are skipped.
fn list_next_hops(family: Family) -> Option<BTreeSet<(u32, Option<IpAddr>)>> {
    let mut request = RouteMessage::default();
    request.header.address_family = address_family(family);
    request.header.kind = RouteType::Unicast;

    let mut next_hops = BTreeSet::new();
    let socket = BatchSocket::open().ok()?;
    let dump = socket.exchange(NLM_F_DUMP, GetRoute(request), |entry| {
        if let NewRoute(route) = entry
            && route.header.protocol != RouteProtocol::Other(ADDRESS_PROTOCOL)
        {
            let is_wide = route.header.destination_prefix_length <= MAX_WIDE_PREFIX_LEN;
            let mut hops = parse_routes(&route);
            hops.retain(|hop| is_wide || hop.gateway.is_some());
            next_hops.extend(hops.iter().map(|hop| (hop.link, hop.gateway.filter(|_| !is_wide))));
        }
    });
    dump.ok().map(|_| next_hops)
}

/// Whether the kernel reaches an address through a route other than the default route.
fn has_own_route(ip: IpAddr) -> Option<bool> {
    let route = BatchSocket::open().ok()?.query_route(ip, RouteFlags::FibMatch);
    Some(route.is_some_and(|route| route.header.destination_prefix_length > 0))
}

/// Whether connection tracking is active on this node. The kernel turns it on as soon as any rule needs it, as
/// kube-proxy's rules do.
pub(super) fn is_conntrack_active() -> bool {
    read_sysctl(CONNTRACK_COUNT).is_some_and(|count| count > 0)
}

/// Whether the kernel refuses to forward packets that arrive on an interface. IPv4 has a setting per interface. IPv6
/// has a global setting, which an interface can override with `force_forwarding` (see the kernel's ip-sysctl
/// documentation).
pub(super) fn is_forwarding_off(family: Family, interface: &str) -> bool {
    match family {
        Family::V4 => read_sysctl(&format!("ipv4/conf/{interface}/forwarding")) == Some(0),
        Family::V6 => {
            read_sysctl("ipv6/conf/all/forwarding") == Some(0)
                && read_sysctl(&format!("ipv6/conf/{interface}/force_forwarding")) != Some(1)
        }
    }
}

pub(super) fn read_traffic() -> BTreeMap<String, u64> {
    let table = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let interfaces = table.lines().filter_map(|line| {
        let (name, counters) = line.split_once(':')?;
        // Each direction has eight columns, and bytes are the first.
        let bytes = counters.split_whitespace().step_by(8).flat_map(str::parse::<u64>);
        Some((name.trim().to_owned(), bytes.fold(0, u64::saturating_add)))
    });
    interfaces.collect()
}
