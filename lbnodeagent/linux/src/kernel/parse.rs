//! Converts netlink messages to plain values. Unknown attributes are ignored.

use std::net::IpAddr;

use crds::Family;
use crds::lbnodeagent::HIDDEN_INTERFACE;
use decisions::placement::kernel::{
    ADDRESS_METRIC, ADDRESS_PROTOCOL, CONTROL_PLANE_VIP_METRIC, CONTROL_PLANE_VIP_PROTOCOL, DefaultRoute,
    KernelAddress, Link, RouteOrigin,
};
use rtnetlink::packet_core::NetlinkBuffer;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};

/// The lifetime value that marks an address as permanent (`net/addrconf.h`).
pub(super) const INFINITY_LIFE_TIME: u32 = u32::MAX;

/// Parses an `RTM_NEWLINK` message.
pub(super) fn link(message: &LinkMessage) -> Link {
    let flags = message.header.flags;
    let mut link = Link {
        index: message.header.index,
        is_up: flags.contains(LinkFlags::Up),
        has_carrier: flags.contains(LinkFlags::LowerUp),
        is_loopback: flags.contains(LinkFlags::Loopback),
        is_noarp: flags.contains(LinkFlags::Noarp),
        ..Link::default()
    };

    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Address(mac) => link.mac = mac.as_slice().try_into().ok(),
            LinkAttribute::IfAlias(alias) => link.alias.clone_from(alias),
            LinkAttribute::Mtu(mtu) => link.mtu = Some(*mtu),
            LinkAttribute::Controller(index) => link.master = Some(*index),
            LinkAttribute::LinkInfo(infos) => {
                for info in infos {
                    if let LinkInfo::Kind(kind) = info {
                        link.kind = kind.to_string();
                    }
                }
            }
            _ => {}
        }
    }
    if link.name != HIDDEN_INTERFACE {
        link.alias = String::new();
    }
    link
}

/// Parses an `RTM_NEWADDR` message. Returns `None` for multicast and anycast addresses.
pub(super) fn address(message: &AddressMessage) -> Option<KernelAddress> {
    let mut local = None;
    let mut address = None;
    let mut flags = AddressFlags::from_bits_retain(message.header.flags.bits().into());
    let mut protocol = None;
    let mut metric = None;
    let mut expires_in = None;

    for attribute in &message.attributes {
        match attribute {
            // On a point-to-point link, the address attribute is the peer's address.
            AddressAttribute::Local(ip) => local = Some(*ip),
            AddressAttribute::Address(ip) => address = Some(*ip),
            AddressAttribute::Flags(extended) => flags = *extended,
            AddressAttribute::Protocol(origin) => protocol = Some(u8::from(*origin)).filter(|p| *p != 0),
            AddressAttribute::RoutePriority(priority) => metric = Some(*priority),
            AddressAttribute::CacheInfo(cache) => {
                expires_in = Some(cache.ifa_valid).filter(|seconds| *seconds != INFINITY_LIFE_TIME);
            }
            _ => {}
        }
    }

    let ip: IpAddr = local.or(address)?;
    let is_managed = protocol == Some(ADDRESS_PROTOCOL) || metric == Some(ADDRESS_METRIC);
    let is_static = flags.contains(AddressFlags::Permanent) && !flags.contains(AddressFlags::Managetempaddr);
    Some(KernelAddress {
        protocol,
        is_managed,
        is_control_plane_vip: protocol == Some(CONTROL_PLANE_VIP_PROTOCOL) || metric == Some(CONTROL_PLANE_VIP_METRIC),
        expires_in,
        is_secondary: flags.contains(AddressFlags::Secondary),
        is_tentative: flags.contains(AddressFlags::Tentative),
        is_dad_failed: flags.contains(AddressFlags::Dadfailed),
        is_deprecated: flags.contains(AddressFlags::Deprecated),
        has_no_prefix_route: flags.contains(AddressFlags::Noprefixroute),
        is_link_scoped: ip.is_ipv4() && message.header.scope == AddressScope::Link,
        is_dynamic: ip.is_ipv6() && !is_static && !is_managed,
        ..KernelAddress::new(message.header.index, ip, message.header.prefix_len)
    })
}

/// Whether a route message can be about a default route. This is much faster than parsing the message.
pub(super) fn may_be_default(message: &NetlinkBuffer<&[u8]>) -> bool {
    // The second byte of `struct rtmsg` is the prefix length of the destination.
    message.payload().get(1).is_none_or(|prefix_len| *prefix_len == 0)
}

/// Returns the link of a unicast route that has no gateway in either IP family.
pub(super) fn direct_link(message: &RouteMessage) -> Option<u32> {
    let is_indirect = |attribute: &RouteAttribute| {
        matches!(
            attribute,
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) | RouteAttribute::MultiPath(_)
        )
    };
    if message.attributes.iter().any(is_indirect) {
        return None;
    }
    routes(message).first().map(|hop| hop.link)
}

/// Parses an `RTM_NEWROUTE` message. Returns one entry per next hop if it is a default route in the main table, and
/// nothing otherwise.
pub(super) fn default_routes(message: &RouteMessage) -> Vec<DefaultRoute> {
    // Checking the header is enough, because it holds any table ID below 256, including the main table's.
    let is_default =
        message.header.destination_prefix_length == 0 && message.header.table == RouteHeader::RT_TABLE_MAIN;
    if is_default { routes(message) } else { Vec::new() }
}

/// Returns one entry per next hop of a unicast route, regardless of the route's destination.
pub fn routes(message: &RouteMessage) -> Vec<DefaultRoute> {
    let header = &message.header;
    let family = match header.address_family {
        _ if header.kind != RouteType::Unicast => return Vec::new(),
        AddressFamily::Inet => Family::V4,
        AddressFamily::Inet6 => Family::V6,
        _ => return Vec::new(),
    };

    let mut metric = 0;
    let mut source = None;
    let mut links = Vec::new();
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => source = Some(*ip),
            RouteAttribute::Priority(priority) => metric = *priority,
            RouteAttribute::Oif(index) => links.push((*index, gateway(&message.attributes))),
            RouteAttribute::MultiPath(hops) => {
                links.extend(hops.iter().map(|hop| (hop.interface_index, gateway(&hop.attributes))));
            }
            _ => {}
        }
    }

    let origin = match header.protocol {
        RouteProtocol::Ra => RouteOrigin::RouterAdvertisement,
        RouteProtocol::Dhcp => source.map_or(RouteOrigin::Other, RouteOrigin::Dhcp),
        _ => RouteOrigin::Other,
    };
    let to_route = |(link, gateway)| DefaultRoute {
        family,
        link,
        metric,
        gateway,
        origin,
    };
    links.into_iter().map(to_route).collect()
}

fn gateway(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(ip)) => Some((*ip).into()),
        RouteAttribute::Gateway(RouteAddress::Inet6(ip)) => Some((*ip).into()),
        _ => None,
    })
}
