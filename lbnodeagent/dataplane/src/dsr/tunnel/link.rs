//! Creates, repairs and removes the tunnel's VXLAN links. All entries are static, so nothing is flooded or learned.
//!
//! ```text
//! ip link add purelb-tunnel address MAC mtu 9000 type vxlan id 7940 dstport 7940 local NODE_IP nolearning
//! ip address add 169.254.80.1/20 dev purelb-tunnel scope link
//! ip route add 100:0:0:1:1::/116 dev purelb-tunnel
//! ip neighbour add NEXT_HOP lladdr PEER_MAC dev purelb-tunnel      # for each peer and IP family
//! bridge fdb add PEER_MAC dst PEER_IP dev purelb-tunnel
//! ```

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use crds::Family;
use linux::kernel::{BatchSocket, address_family};
use linux::neighbor::frame::Mac;
use linux::netfilter::parse_address;
use linux::netfilter::uapi::IFLA_INET_CONF;
use linux::sysctl::read_sysctl;
use nix::errno::Errno;
use rtnetlink::packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{
    DelLink, DelNeighbour, GetLink, GetNeighbour, NewAddress, NewLink, NewNeighbour, NewRoute, SetLink,
};
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage, AddressScope};
use rtnetlink::packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InfoData, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteFlags, RouteProtocol};
use rtnetlink::{LinkUnspec, LinkVxlan, RouteMessageBuilder};

use super::addresses::{
    CARRIER_LINK, LOCAL_INDEX, PEER_INDICES, TUNNEL_LINK, TUNNEL_PORT, TUNNEL_VNI, carrier_hop, next_hop,
    next_hop_network,
};
use super::config::VxlanLink;

/// The outer source ports. There are enough to spread flows over the network's paths, and few enough that flow queries
/// don't fill the conntrack table.
const SOURCE_PORTS: (u16, u16) = (61_000, 61_064);
/// The ID of the `rp_filter` setting, from `linux/ip.h`.
const IPV4_DEVCONF_RP_FILTER: u16 = 8;
/// The kernel uses the higher of a link's `rp_filter` and the global one, so this overrides a strict global setting.
const LOOSE_RP_FILTER: u32 = 2;

/// A static entry of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Entry {
    /// Whether it maps `mac` to an outer destination. Otherwise it is a neighbour entry, which maps a next hop to `mac`.
    is_fdb: bool,
    ip: IpAddr,
    mac: Mac,
}

/// Returns the link's index. An existing link is kept if it has the right settings. A new one is down.
pub(super) fn create(link: &VxlanLink) -> io::Result<u32> {
    let socket = BatchSocket::open()?;
    if let Some(present) = find_link(&socket, link.name)? {
        if parse_endpoint(&present) == Some((link.mac, link.source)) {
            return Ok(present.header.index);
        }
        remove(link.name)?;
    }

    let builder = LinkVxlan::new(link.name, TUNNEL_VNI).port(TUNNEL_PORT).learning(false);
    let builder = match link.source {
        // The guard changes the addresses of packets that leave the carrier link, which would invalidate a checksum.
        IpAddr::V4(ip) => builder.local(ip).udp_csum(false),
        IpAddr::V6(ip) => builder.local6(ip),
    };
    let builder = builder.port_range(SOURCE_PORTS.0, SOURCE_PORTS.1);
    let request = NewLink(builder.address(link.mac.to_vec()).build());
    let result = socket.request(NLM_F_CREATE | NLM_F_EXCL, request);
    result.map_err(|error| explain(&error, Errno::EOPNOTSUPP, "Load the kernel module vxlan"))?;

    let created = find_link(&socket, link.name)?.ok_or(Errno::ENODEV)?;
    Ok(created.header.index)
}

/// Sets the link up, with its address, its route and exactly the desired entries.
pub(super) fn configure(link: &VxlanLink, index: u32) -> io::Result<()> {
    let socket = BatchSocket::open()?;
    let set_family_option = |option| {
        let attribute = LinkAttribute::AfSpecUnspec(vec![option]);
        let change = LinkUnspec::new_with_index(index).append_extra_attribute(attribute);
        socket.request(0, SetLink(change.build()))
    };

    // Encode a netlink attribute by hand: length, type and value.
    let header = [8_u16, IPV4_DEVCONF_RP_FILTER].map(u16::to_ne_bytes);
    let setting = [header.as_flattened(), &LOOSE_RP_FILTER.to_ne_bytes()].concat();
    let setting = AfSpecInet::Other(DefaultNla::new(IFLA_INET_CONF, setting));
    set_family_option(AfSpecUnspec::Inet(vec![setting]))?;
    // This fails if the link has no IPv6, and then it gets no link-local address either.
    let _ = set_family_option(AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(
        In6AddrGenMode::None,
    )]));

    let change = LinkUnspec::new_with_index(index).mtu(link.mtu).arp(false).up();
    let result = socket.request(0, SetLink(change.build()));
    result.map_err(|error| explain(&error, Errno::EADDRINUSE, "Stop the program that uses its UDP port"))?;

    add_networks(&socket, link, index)?;
    let desired = desired_entries(link);
    let present = read_entries(&socket, index)?;
    for entry in present.difference(&desired) {
        socket.request(0, DelNeighbour(entry.to_message(index)))?;
    }
    for entry in desired.difference(&present) {
        socket.request(NLM_F_CREATE | NLM_F_REPLACE, NewNeighbour(entry.to_message(index)))?;
    }
    Ok(())
}

/// Routes the next hops to the link. Without an IPv4 address, a link also fails a loose reverse path filter.
fn add_networks(socket: &BatchSocket, link: &VxlanLink, index: u32) -> io::Result<()> {
    let ip = (link.ipv4_hop)(LOCAL_INDEX);
    let mut address = AddressMessage::default();
    address.header.family = AddressFamily::Inet;
    address.header.prefix_len = next_hop_network(Family::V4).prefix_len();
    address.header.scope = AddressScope::Link;
    address.header.index = index;
    address.attributes = vec![AddressAttribute::Local(ip), AddressAttribute::Address(ip)];
    socket.request(NLM_F_CREATE | NLM_F_REPLACE, NewAddress(address))?;

    if let (true, ipnet::IpNet::V6(network)) = (link.has_ipv6, next_hop_network(Family::V6)) {
        // Calico removes unknown routes that have the agent's usual protocol number.
        let route = RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(network.addr(), network.prefix_len());
        let route = route.output_interface(index).protocol(RouteProtocol::Static);
        socket.request(NLM_F_CREATE | NLM_F_REPLACE, NewRoute(route.build()))?;
    }
    Ok(())
}

/// Removes the link if it exists. Another kind of link with this name is left alone.
pub(super) fn remove(name: &str) -> io::Result<()> {
    let socket = BatchSocket::open()?;
    if let Some(link) = find_link(&socket, name)?.filter(|link| vxlan_settings(link).is_some()) {
        socket.request(0, DelLink(LinkUnspec::new_with_index(link.header.index).build()))?;
    }
    Ok(())
}

/// Returns the MAC address and the outer source address of [`TUNNEL_LINK`], if it exists.
pub(super) fn read_local_endpoint() -> io::Result<Option<(Mac, IpAddr)>> {
    let link = find_link(&BatchSocket::open()?, TUNNEL_LINK)?;
    Ok(link.as_ref().and_then(parse_endpoint))
}

/// Returns a value that changes if another program changes a link, its routes, its entries or its `rp_filter`.
pub(crate) fn read_digest() -> io::Result<usize> {
    let socket = BatchSocket::open()?;
    let mut hasher = DefaultHasher::new();
    for name in [TUNNEL_LINK, CARRIER_LINK] {
        if let Some(link) = find_link(&socket, name)? {
            let mtu = link.attributes.iter().find_map(|attribute| match attribute {
                LinkAttribute::Mtu(mtu) => Some(*mtu),
                _ => None,
            });
            let rp_filter = read_sysctl(&format!("ipv4/conf/{name}/rp_filter"));
            let index = link.header.index;
            (
                index,
                mtu,
                rp_filter,
                parse_endpoint(&link),
                read_entries(&socket, index)?,
            )
                .hash(&mut hasher);

            // A link that is down has no routes.
            let first = PEER_INDICES.start;
            for ip in [
                next_hop(first, Family::V4),
                next_hop(first, Family::V6),
                carrier_hop(first),
            ] {
                let route = socket.query_route(ip, RouteFlags::empty());
                let uses_link = route.is_some_and(|route| route.attributes.contains(&RouteAttribute::Oif(index)));
                uses_link.hash(&mut hasher);
            }
        }
    }
    Ok(usize::try_from(hasher.finish() >> 33).unwrap_or(0))
}

fn explain(error: &io::Error, errno: Errno, fix: &str) -> io::Error {
    let has_errno = error.raw_os_error().map(Errno::from_raw) == Some(errno);
    let message = if has_errno {
        format!("{error}. {fix}")
    } else {
        error.to_string()
    };
    io::Error::new(error.kind(), message)
}

fn find_link(socket: &BatchSocket, name: &str) -> io::Result<Option<LinkMessage>> {
    match socket.request(0, GetLink(LinkUnspec::new_with_name(name).build())) {
        Ok(Some(NewLink(link))) => Ok(Some(link)),
        Err(error) if error.raw_os_error().map(Errno::from_raw) != Some(Errno::ENODEV) => Err(error),
        _ => Ok(None),
    }
}

fn vxlan_settings(link: &LinkMessage) -> Option<&[InfoVxlan]> {
    let infos = link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    });
    infos?.iter().find_map(|info| match info {
        LinkInfo::Data(InfoData::Vxlan(settings)) => Some(settings.as_slice()),
        _ => None,
    })
}

/// Returns the MAC address and the outer source address, unless the link has other settings than the agent's.
fn parse_endpoint(link: &LinkMessage) -> Option<(Mac, IpAddr)> {
    let settings = vxlan_settings(link)?;
    let source = settings.iter().find_map(|setting| match setting {
        InfoVxlan::Local(ip) => Some(IpAddr::V4(*ip)),
        InfoVxlan::Local6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    });
    let mac = link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Address(mac) => mac.first_chunk().copied(),
        _ => None,
    });

    let expected = [
        InfoVxlan::Id(TUNNEL_VNI),
        InfoVxlan::Port(TUNNEL_PORT),
        InfoVxlan::Learning(false),
    ];
    let is_own = expected.iter().all(|setting| settings.contains(setting));
    is_own.then_some((mac?, source?))
}

fn desired_entries(link: &VxlanLink) -> BTreeSet<Entry> {
    let mut entries = BTreeSet::new();
    for remote in &link.remotes {
        let mut add = |is_fdb, ip| {
            entries.insert(Entry {
                is_fdb,
                ip,
                mac: remote.mac,
            })
        };
        add(true, remote.address);
        add(false, (link.ipv4_hop)(remote.index));
        if link.has_ipv6 {
            add(false, next_hop(remote.index, Family::V6));
        }
    }
    entries
}

fn read_entries(socket: &BatchSocket, index: u32) -> io::Result<BTreeSet<Entry>> {
    // The kernel filters the two tables by different fields.
    let mut neighbors = NeighbourMessage::default();
    neighbors.attributes.push(NeighbourAttribute::IfIndex(index));
    let mut fdb = NeighbourMessage::default();
    (fdb.header.family, fdb.header.ifindex) = (AddressFamily::Bridge, index);

    let mut entries = BTreeSet::new();
    for request in [neighbors, fdb] {
        socket.exchange(NLM_F_DUMP, GetNeighbour(request), |message| match message {
            NewNeighbour(message) if message.header.ifindex == index => entries.extend(Entry::parse(&message)),
            _ => {}
        })?;
    }
    Ok(entries)
}

impl Entry {
    fn parse(message: &NeighbourMessage) -> Option<Self> {
        let (mut ip, mut mac) = (None, None);
        for attribute in &message.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => ip = Some((*address).into()),
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => ip = Some((*address).into()),
                NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => ip = parse_address(bytes),
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.first_chunk().copied(),
                _ => {}
            }
        }

        // The kernel adds neighbour entries of its own, which aren't permanent.
        let is_fdb = message.header.family == AddressFamily::Bridge;
        let is_static = is_fdb || message.header.state == NeighbourState::Permanent;
        is_static.then_some(Self {
            is_fdb,
            ip: ip?,
            mac: mac?,
        })
    }

    fn to_message(self, index: u32) -> NeighbourMessage {
        let mut message = NeighbourMessage::default();
        message.header.ifindex = index;
        message.header.state = NeighbourState::Permanent;
        message.header.family = address_family(Family::of(self.ip));
        if self.is_fdb {
            (message.header.family, message.header.flags) = (AddressFamily::Bridge, NeighbourFlags::Own);
        }

        let destination = match self.ip {
            IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
            IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
        };
        message.attributes = vec![
            NeighbourAttribute::Destination(destination),
            NeighbourAttribute::LinkLayerAddress(self.mac.to_vec()),
        ];
        message
    }
}
