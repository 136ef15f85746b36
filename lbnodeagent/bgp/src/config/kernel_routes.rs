//! Reads this node's gateways and subnets from the kernel's routing tables in `/proc/net`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The routing information that determines how a node reaches its BGP neighbors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewaysAndSubnets {
    /// The default gateway for each IP family, with the name of its interface.
    pub(super) gateways: Vec<(IpAddr, String)>,
    /// The subnets that the node is directly connected to.
    subnets: Vec<IpNet>,
    /// Other directly reachable destinations: the peers of point-to-point links, and subnets that have no route in the
    /// main table.
    pub(super) other_connected: Vec<IpNet>,
}

struct KernelRoute {
    prefix: IpNet,
    gateway: IpAddr,
    metric: u32,
    interface: String,
}

impl GatewaysAndSubnets {
    /// Reads the routing tables. If the kernel doesn't support an IP family, that family has no routes.
    pub(super) fn read() -> Self {
        let [ipv4, ipv6] = ["/proc/net/route", "/proc/net/ipv6_route"].map(std::fs::read_to_string);
        Self::parse(&ipv4.unwrap_or_default(), &ipv6.unwrap_or_default())
    }

    /// Parses the contents of `/proc/net/route` and `/proc/net/ipv6_route`.
    pub fn parse(ipv4: &str, ipv6: &str) -> Self {
        let ipv4: Vec<KernelRoute> = ipv4.lines().filter_map(parse_ipv4_route).collect();
        let ipv6 = ipv6.lines().filter_map(parse_ipv6_route).collect();

        let mut node_routes = Self::default();
        for routes in [ipv4, ipv6] {
            let is_default = |route: &&KernelRoute| route.prefix.prefix_len() == 0 && !route.gateway.is_unspecified();
            if let Some(best) = routes.iter().filter(is_default).min_by_key(|route| route.metric) {
                node_routes.gateways.push((best.gateway, best.interface.clone()));
            }

            let subnets = routes.iter().filter(|route| {
                let length = route.prefix.prefix_len();
                route.gateway.is_unspecified() && length > 0 && length < route.prefix.max_prefix_len()
            });
            node_routes.subnets.extend(subnets.map(|route| route.prefix));

            let direct = routes.iter().filter(|route| route.gateway.is_unspecified());
            let hosts = direct
                .map(|route| route.prefix)
                .filter(|net| net.prefix_len() == net.max_prefix_len());
            node_routes.other_connected.extend(hosts);
        }
        node_routes
    }

    /// Whether the node reaches an address without a router.
    pub(super) fn is_connected(&self, ip: IpAddr) -> bool {
        self.subnets
            .iter()
            .chain(&self.other_connected)
            .any(|net| net.contains(&ip))
            || self.gateways.iter().any(|(gateway, _)| *gateway == ip)
    }

    /// Returns the most specific of the node's subnets that contains `ip`.
    pub(super) fn subnet_of(&self, ip: IpAddr) -> Option<IpNet> {
        self.subnets
            .iter()
            .filter(|subnet| subnet.contains(&ip))
            .copied()
            .max_by_key(IpNet::prefix_len)
    }
}

/// Parses a line of `/proc/net/route`. The columns are interface, destination, gateway, flags, …, metric and mask.
/// Addresses are little-endian hexadecimal numbers.
fn parse_ipv4_route(line: &str) -> Option<KernelRoute> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let address = |text: &str| Some(Ipv4Addr::from(u32::from_str_radix(text, 16).ok()?.swap_bytes()));
    let mask = address(fields.get(7)?)?;
    Some(KernelRoute {
        prefix: IpNet::with_netmask(address(fields.get(1)?)?.into(), mask.into()).ok()?,
        gateway: address(fields.get(2)?)?.into(),
        metric: fields.get(6)?.parse().ok()?,
        interface: (*fields.first()?).to_owned(),
    })
}

/// Parses a line of `/proc/net/ipv6_route`. The columns are destination, prefix length, source, prefix length, gateway,
/// metric, … and interface.
fn parse_ipv6_route(line: &str) -> Option<KernelRoute> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let address = |text: &str| Some(IpAddr::V6(Ipv6Addr::from(u128::from_str_radix(text, 16).ok()?)));
    let interface = *fields.get(9)?;
    let length = u8::from_str_radix(fields.get(1)?, 16).ok()?;
    (interface != "lo").then_some(KernelRoute {
        prefix: IpNet::new(address(fields.first()?)?, length).ok()?,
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
fd000010003100000000000000000000 40 00000000000000000000000000000000 00 \
    00000000000000000000000000000000 00000100 00000001 00000000 00000001     eth0
00000000000000000000000000000000 00 00000000000000000000000000000000 00 \
    fe800000000000000000000000000001 00000400 00000002 00000000 00000003     eth0
fd000010003100000000000001880011 80 00000000000000000000000000000000 00 \
    00000000000000000000000000000000 00000000 00000002 00000000 80200001     eth0
00000000000000000000000000000000 00 00000000000000000000000000000000 00 \
    00000000000000000000000000000000 ffffffff 00000001 00000000 00200200       lo
";

    #[test]
    fn proc_routes_yield_gateways_and_subnets() {
        let node_routes = GatewaysAndSubnets::parse(IPV4, IPV6);
        let gateway = |ip: &str| (ip.parse().unwrap(), "eth0".to_owned());
        assert_eq!(node_routes.gateways, [gateway("10.31.254.251"), gateway("fe80::1")]);

        for (ip, expected) in [
            ("10.31.188.11", true),
            ("10.244.11.5", false),
            ("192.168.1.1", false),
            ("fd00:10:31::254:251", true),
            ("fd00:10:31:1::1", false),
        ] {
            assert_eq!(node_routes.subnet_of(ip.parse().unwrap()).is_some(), expected, "{ip}");
        }
        assert_eq!(
            GatewaysAndSubnets::parse("", "nonsense 1 2\n"),
            GatewaysAndSubnets::default()
        );
    }
}
