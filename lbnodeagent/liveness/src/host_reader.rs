//! Reads the kernel settings, routes and counters that the health checks need.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use crds::Family;
use linux::kernel::{ADDRESS_PROTOCOL, BatchSocket, DefaultRoute, address_family, parse_routes};
use linux::sysctl::{read_conntrack_count, read_sysctl};
use rtnetlink::packet_route::RouteNetlinkMessage::{GetLink, GetRoute, NewLink, NewRoute};
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::packet_route::route::{RouteFlags, RouteMessage, RouteProtocol, RouteType};

use crate::health::round::{FirewallReading, HostQuery, HostReading, PodNextHops};

/// Longest prefix that still counts as a default route. This includes substitutes such as `0.0.0.0/1` and `2000::/3`.
const MAX_WIDE_PREFIX_LEN: u8 = 3;

pub(crate) fn read_host(family: Family, query: &HostQuery, firewall: Option<FirewallReading>) -> HostReading {
    let table = read_conntrack_count().zip(read_sysctl("netfilter/nf_conntrack_max"));
    let pod_route = |pod: &IpAddr| Some((*pod, has_own_route(*pod)?));
    // If the routes can't be read, the node must not appear to have no router.
    let finds_router = |pod_hops| has_router(family, pod_hops).unwrap_or(true);

    HostReading {
        firewall,
        has_router: query.pod_next_hops.as_ref().is_some_and(finds_router),
        pod_routes: query.remote_pods.iter().filter_map(pod_route).collect(),
        is_conntrack_full: table.is_some_and(|(count, max)| max > 0 && count >= max - max / 100),
    }
}

/// Whether any routing table has a default route, or a route whose gateway doesn't lead to Pods. The agent's own routes
/// for return routing don't count. The search stops at the first match, because a router can send 100,000 routes.
fn has_router(family: Family, pod_hops: &PodNextHops) -> io::Result<bool> {
    let mut request = RouteMessage::default();
    request.header.address_family = address_family(family);
    request.header.kind = RouteType::Unicast;

    BatchSocket::open()?.dump_contains(GetRoute(request), |entry| {
        let NewRoute(route) = entry else { return false };
        let is_wide = route.header.destination_prefix_length <= MAX_WIDE_PREFIX_LEN;
        let leads_to_router = |hop: &DefaultRoute| {
            let is_other_gateway = hop.gateway.is_some_and(|ip| !pod_hops.nodes.contains(&ip));
            is_wide || (is_other_gateway && !pod_hops.tunnels.contains(&hop.link))
        };
        route.header.protocol != RouteProtocol::Other(ADDRESS_PROTOCOL)
            && parse_routes(&route).iter().any(leads_to_router)
    })
}

/// Whether the kernel reaches an address through a route other than the default route.
fn has_own_route(ip: IpAddr) -> Option<bool> {
    let route = BatchSocket::open().ok()?.query_route(ip, RouteFlags::FibMatch);
    Some(route.is_some_and(|route| route.header.destination_prefix_length > 0))
}

/// Whether the kernel refuses to forward packets that arrive on an interface. IPv4 has a setting per interface. IPv6
/// has a global setting, which an interface can override with `force_forwarding` (see the kernel's ip-sysctl
/// documentation).
pub(crate) fn is_forwarding_off(family: Family, interface: &str) -> bool {
    match family {
        Family::V4 => read_sysctl(&format!("ipv4/conf/{interface}/forwarding")) == Some(0),
        Family::V6 => {
            read_sysctl("ipv6/conf/all/forwarding") == Some(0)
                && read_sysctl(&format!("ipv6/conf/{interface}/force_forwarding")) != Some(1)
        }
    }
}

/// Reads how many bytes each interface has sent and received. `/proc/net/dev` would list all Pod links too.
pub(crate) fn read_traffic(interfaces: &BTreeSet<(Family, String)>) -> BTreeMap<String, u64> {
    let read_bytes = |name: &String| {
        let mut request = LinkMessage::default();
        request.attributes.push(LinkAttribute::IfName(name.clone()));
        let NewLink(link) = BatchSocket::open().ok()?.request(0, GetLink(request)).ok()?? else {
            return None;
        };
        link.attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::Stats64(stats) => Some((name.clone(), stats.rx_bytes.saturating_add(stats.tx_bytes))),
            _ => None,
        })
    };
    interfaces.iter().filter_map(|(_, name)| read_bytes(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_read_for_the_named_interfaces_only() {
        let interfaces = ["lo", "missing0"].map(|name| (Family::V4, name.to_owned()));
        assert!(read_traffic(&interfaces.into()).keys().eq(["lo"]));
    }
}
