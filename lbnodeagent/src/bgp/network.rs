//! The gateways and subnets of this node, from the kernel's routing tables in `/proc/net`, and its addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::Family;
use decisions::placement::kernel::{Address, IPVS_INTERFACE, Snapshot};
use ipnet::IpNet;

use super::is_link_local;
use crate::report::routing::Kind;

/// The routes of a node that matter for its neighbours.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeRoutes {
    /// The default gateway of each family, and the interface that leads to it.
    pub(super) gateways: Vec<(IpAddr, String)>,
    /// The subnets that the node is in.
    subnets: Vec<IpNet>,
}

/// A route: its prefix, next hop, metric and interface.
struct KernelRoute {
    net: IpNet,
    gateway: IpAddr,
    metric: u32,
    interface: String,
}

impl NodeRoutes {
    /// Reads the tables. A family that the kernel does not have has none.
    pub(super) fn read() -> Self {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default();
        Self::parse(&read("route"), &read("ipv6_route"))
    }

    /// Reads the contents of `/proc/net/route` and `/proc/net/ipv6_route`.
    pub fn parse(ipv4: &str, ipv6: &str) -> Self {
        let mut network = Self::default();
        for routes in [
            ipv4.lines().filter_map(ipv4_route).collect::<Vec<_>>(),
            ipv6.lines().filter_map(ipv6_route).collect(),
        ] {
            let defaults = routes
                .iter()
                .filter(|route| route.net.prefix_len() == 0 && !route.gateway.is_unspecified());
            if let Some(best) = defaults.min_by_key(|route| route.metric) {
                network.gateways.push((best.gateway, best.interface.clone()));
            }
            let subnets = routes.iter().filter(|route| {
                let length = route.net.prefix_len();
                route.gateway.is_unspecified() && length > 0 && length < route.net.max_prefix_len()
            });
            network.subnets.extend(subnets.map(|route| route.net));
        }
        network
    }

    /// The narrowest subnet of the node that has this address.
    pub(super) fn subnet_of(&self, ip: IpAddr) -> Option<IpNet> {
        let subnets = self.subnets.iter().filter(|subnet| subnet.contains(&ip));
        subnets.copied().max_by_key(IpNet::prefix_len)
    }
}

/// The addresses that a session can start from. Those of the default interface are first, and permanent ones before others.
pub(super) fn host_addresses(kernel: &Snapshot) -> Vec<IpAddr> {
    let ipvs = kernel.link_named(IPVS_INTERFACE).map(|link| link.index);
    let is_usable = |address: &&Address| {
        let is_passing = address.is_secondary || address.is_deprecated || address.is_tentative || address.is_dad_failed;
        let is_of_service = address.is_ours || Some(address.link) == ipvs;
        !(is_of_service || address.ip.is_loopback() || is_link_local(address.ip) || address.ip.is_ipv6() && is_passing)
    };
    let mut addresses: Vec<&Address> = kernel.addresses.iter().filter(is_usable).collect();
    addresses.sort_by_cached_key(|address| {
        let default = kernel.default_interface(Family::of(address.ip));
        let is_elsewhere = default.is_none_or(|link| link.index != address.link);
        (
            is_elsewhere,
            address.is_secondary,
            address.expires_in.is_some(),
            address.ip,
        )
    });
    addresses.into_iter().map(|address| address.ip).collect()
}

/// The prefixes of an interface that have to be in the daemon's configuration.
pub(super) fn explicit_prefixes(kernel: &Snapshot, interface: &str, kind: Kind) -> BTreeSet<IpNet> {
    let link = kernel.link_named(interface).filter(|link| link.is_up);
    let addresses = link.into_iter().flat_map(|link| kernel.addresses_on(link.index));
    let needed = addresses.filter(|address| match kind {
        _ if is_link_local(address.ip) => false,
        // BIRD withdraws a prefix when any of its addresses goes, even if others stay.
        Kind::Bird => address.prefix_len < Family::of(address.ip).bits(),
        // FRR 10 makes no connected route for these.
        Kind::Frr => address.has_no_prefix_route,
    });
    needed.filter_map(Address::subnet).collect()
}

/// A line of `/proc/net/route`: interface, destination, gateway, flags, …, metric, mask. Numbers have the lowest byte first.
fn ipv4_route(line: &str) -> Option<KernelRoute> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let address = |text: &str| Some(Ipv4Addr::from(u32::from_str_radix(text, 16).ok()?.swap_bytes()));
    let mask = address(fields.get(7)?)?;
    Some(KernelRoute {
        net: IpNet::with_netmask(address(fields.get(1)?)?.into(), mask.into()).ok()?,
        gateway: address(fields.get(2)?)?.into(),
        metric: fields.get(6)?.parse().ok()?,
        interface: (*fields.first()?).to_owned(),
    })
}

/// A line of `/proc/net/ipv6_route`: destination, its length, source, its length, gateway, metric, …, interface.
fn ipv6_route(line: &str) -> Option<KernelRoute> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let address = |text: &str| Some(IpAddr::V6(Ipv6Addr::from(u128::from_str_radix(text, 16).ok()?)));
    let interface = *fields.get(9)?;
    let length = u8::from_str_radix(fields.get(1)?, 16).ok()?;
    (interface != "lo").then_some(KernelRoute {
        net: IpNet::new(address(fields.first()?)?, length).ok()?,
        gateway: address(fields.get(4)?)?,
        metric: u32::from_str_radix(fields.get(5)?, 16).ok()?,
        interface: interface.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const IPV4: &str = "\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
wlan0\t00000000\t0101A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0
eth0\t00000000\tFBFE1F0A\t0003\t0\t0\t100\t00000000\t0\t0\t0
eth0\t00001F0A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
pods\t000BF40A\tFBFE1F0A\t0003\t0\t0\t0\t00FFFFFF\t0\t0\t0
";
    const IPV6: &str = "\
fd000010003100000000000000000000 40 00000000000000000000000000000000 00 00000000000000000000000000000000 00000100 00000001 00000000 00000001     eth0
00000000000000000000000000000000 00 00000000000000000000000000000000 00 fe800000000000000000000000000001 00000400 00000002 00000000 00000003     eth0
fd000010003100000000000001880011 80 00000000000000000000000000000000 00 00000000000000000000000000000000 00000000 00000002 00000000 80200001     eth0
00000000000000000000000000000000 00 00000000000000000000000000000000 00 00000000000000000000000000000000 ffffffff 00000001 00000000 00200200       lo
";

    #[test]
    fn gateways_and_subnets_are_read_from_the_kernels_tables() {
        let network = NodeRoutes::parse(IPV4, IPV6);
        let gateway = |ip: &str| (ip.parse().unwrap(), "eth0".to_owned());
        assert_eq!(network.gateways, [gateway("10.31.254.251"), gateway("fe80::1")]);
        for (ip, expected) in [
            ("10.31.188.11", true),
            ("10.244.11.5", false),
            ("192.168.1.1", false),
            ("fd00:10:31::254:251", true),
            ("fd00:10:31:1::1", false),
        ] {
            assert_eq!(network.subnet_of(ip.parse().unwrap()).is_some(), expected, "{ip}");
        }
        assert_eq!(NodeRoutes::parse("", "nonsense 1 2\n"), NodeRoutes::default());
    }
}
