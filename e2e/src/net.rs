//! The lab's network: a switch, its hosts, a router with an outside host behind it, and their addresses.
//!
//! ```text
//!   outside 172.31.0.2 ── router 10.31.254.251 ─┐
//!   client 10.31.188.200 ───────────────────────┤
//!   m 10.31.188.1, w11 10.31.188.11, w12 … ─────┼─ bridge `lan`, in the root namespace, 10.31.188.250
//! ```
//!
//! Every host's `eth0` is one end of a veth pair; the other end, named after the host's namespace, is its port on the
//! switch.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result};

use crate::process::CommandSpec;
use crate::sandbox::{ROOT, Sandbox};

pub mod calico;
pub mod racks;

use calico::Encapsulation;

/// The router's address on the LAN; every host's default gateway.
pub const ROUTER_IPV4: Ipv4Addr = Ipv4Addr::new(10, 31, 254, 251);
/// The router's IPv6 address on the LAN.
pub const ROUTER_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0x254, 0x251);
/// The address of the namespace `client`, a host on the LAN that is no node.
pub const CLIENT_IPV4: Ipv4Addr = Ipv4Addr::new(10, 31, 188, 200);
/// The IPv6 address of the namespace `client`.
pub const CLIENT_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0x188, 0x200);
/// The address of the namespace `outside`, a host behind the router.
pub const OUTSIDE_IPV4: Ipv4Addr = Ipv4Addr::new(172, 31, 0, 2);
/// The IPv6 address of the namespace `outside`.
pub const OUTSIDE_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x172, 0x31, 0, 0, 0, 0, 2);
pub(crate) const ADMIN_IPV4: Ipv4Addr = Ipv4Addr::new(10, 31, 188, 250);
const ADMIN_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0x188, 0x250);
const OUTSIDE_GATEWAY_IPV4: Ipv4Addr = Ipv4Addr::new(172, 31, 0, 1);
const OUTSIDE_GATEWAY_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x172, 0x31, 0, 0, 0, 0, 1);

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabNode {
    /// The name of its Node object, for example `tiny-cilium-worker-188-11.k8s.tcinternal`.
    pub name: String,
    /// The name of its network namespace and of its port on the switch: `m`, `w11`, `w12` …
    pub ns: String,
    /// Its `InternalIP`, with a /16 on `eth0`.
    pub ipv4: Ipv4Addr,
    /// Its IPv6 `InternalIP`, with a /64 on `eth0`.
    pub ipv6: Ipv6Addr,
    /// Distinguishes the node's pod networks: 10.244.INDEX.0/24 and `fd00:10:244:INDEX::/64`.
    index: u8,
}

impl LabNode {
    /// The node with this last byte of its IPv4 address: the control plane is 1, the workers count from 11.
    pub(crate) fn from_number(number: u8) -> Self {
        let (name, ns) = match number {
            1 => ("tiny-cilium-master-188-1.k8s.tcinternal".to_owned(), "m".to_owned()),
            _ => (
                format!("tiny-cilium-worker-188-{number}.k8s.tcinternal"),
                format!("w{number}"),
            ),
        };
        // The last group shows the same digits as the IPv4 address: fd00:10:31::188:11.
        let digits = u16::from_str_radix(&number.to_string(), 16).unwrap_or_default();
        Self {
            name,
            ns,
            ipv4: Ipv4Addr::new(10, 31, 188, number),
            ipv6: Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0x188, digits),
            index: number,
        }
    }

    /// `count` nodes, the control plane first.
    pub(crate) fn first_n(count: u8) -> Vec<Self> {
        std::iter::once(1)
            .chain(11..)
            .take(count.into())
            .map(Self::from_number)
            .collect()
    }

    /// The networks of the node's pods, IPv4 and IPv6.
    pub fn pod_networks(&self) -> [String; 2] {
        [
            format!("10.244.{}.0/24", self.index),
            format!("fd00:10:244:{}::/64", self.index),
        ]
    }

    /// The addresses of the node's `number`th pod.
    pub(crate) fn pod_addresses(&self, number: u8) -> (Ipv4Addr, Ipv6Addr) {
        let group = u16::from_str_radix(&self.index.to_string(), 16).unwrap_or_default();
        (
            Ipv4Addr::new(10, 244, self.index, number),
            Ipv6Addr::new(0xfd00, 0x10, 0x244, group, 0, 0, 0, number.into()),
        )
    }

    /// The MAC address of its `eth0`.
    pub fn mac(&self) -> String {
        mac_for(self.ipv4)
    }

    /// The labels of its Node object.
    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        let role = self
            .is_control_plane()
            .then_some(("node-role.kubernetes.io/control-plane", ""));
        [
            ("kubernetes.io/hostname", self.name.as_str()),
            ("kubernetes.io/os", "linux"),
            ("kubernetes.io/arch", "amd64"),
        ]
        .into_iter()
        .chain(role)
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
    }

    pub fn is_control_plane(&self) -> bool {
        self.index == 1
    }
}

/// A host on the LAN, with the addresses of its `eth0`.
struct LanHost<'a> {
    ns: &'a str,
    ipv4: Ipv4Addr,
    ipv6: Ipv6Addr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Topology {
    /// All on one switch.
    #[default]
    Lan,
    /// Four nodes in two racks: see [`racks`].
    Racks,
    /// Four nodes in three racks.
    ThreeRacks,
}

impl Topology {
    /// Whether the nodes reach each other without a router.
    fn share_subnet(self, node: &LabNode, other: &LabNode) -> bool {
        self == Self::Lan
            || self
                .racks()
                .iter()
                .any(|rack| rack.contains(node) && rack.contains(other))
    }

    pub(crate) const fn racks(self) -> &'static [racks::Rack] {
        match self {
            Self::Lan => &[],
            Self::Racks => &racks::RACKS,
            Self::ThreeRacks => &racks::THREE_RACKS,
        }
    }
}

/// The IP families of a lab's hosts, control plane and Pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IpFamilies {
    #[default]
    DualStack,
    /// Only loopback interfaces have IPv4. The lab needs a dedicated API server, the default topology and Pod network,
    /// and no kubelets.
    Ipv6Only,
}

impl IpFamilies {
    /// The values for the families in use, the primary family first.
    pub(crate) fn select<T>(self, [ipv4, ipv6]: [T; 2]) -> Vec<T> {
        match self {
            Self::DualStack => vec![ipv4, ipv6],
            Self::Ipv6Only => vec![ipv6],
        }
    }

    pub(crate) const fn primary(self, ipv4: Ipv4Addr, ipv6: Ipv6Addr) -> IpAddr {
        match self {
            Self::DualStack => IpAddr::V4(ipv4),
            Self::Ipv6Only => IpAddr::V6(ipv6),
        }
    }
}

/// How Pods reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PodNetwork {
    /// By routes that the lab sets up, on nodes that know the Pods' MAC addresses.
    #[default]
    Static,
    /// As Calico does it: see [`calico`].
    Calico(Encapsulation),
    /// By a real CNI plugin. The lab needs a dedicated API server.
    Cni(CniPlugin),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CniPlugin {
    /// Calico with a BGP mesh, without encapsulation.
    Calico,
    /// Calico with VXLAN, without BGP.
    CalicoVxlan,
    /// Cilium with VXLAN and its BGP control plane. In a lab without kube-proxy it has `kubeProxyReplacement=true`.
    Cilium,
    /// Cilium with native routing, Maglev and DSR, for a lab without kube-proxy.
    CiliumDsr,
    /// Cilium with VXLAN and L2 announcements, for a lab without kube-proxy.
    CiliumL2,
    /// Flannel with VXLAN.
    Flannel,
}

/// The nodes of a lab, the control plane first.
pub(crate) fn lab_nodes(topology: Topology, count: u8) -> Vec<LabNode> {
    match topology {
        Topology::Lan => LabNode::first_n(count),
        Topology::Racks | Topology::ThreeRacks => racks::nodes(topology.racks()),
    }
}

/// Wires up all hosts.
pub(crate) fn build(sandbox: &Sandbox, topology: Topology, pods: PodNetwork, nodes: &[LabNode]) -> Result<()> {
    match topology {
        Topology::Lan => build_lan(sandbox, pods, nodes),
        Topology::Racks | Topology::ThreeRacks => racks::build(sandbox, topology.racks(), pods, nodes),
    }?;

    if let PodNetwork::Calico(encapsulation) = pods {
        calico::build(sandbox, encapsulation, topology, nodes).context("wiring up as Calico does")?;
    }

    // Restore the kernel's default, so that the product is tested with duplicate address detection.
    for node in nodes {
        set_sysctls(
            sandbox,
            &node.ns,
            &[
                ("ipv6/conf/default/accept_dad", "1"),
                ("ipv6/conf/eth0/accept_dad", "1"),
            ],
        )?;
    }
    Ok(())
}

/// Removes the IPv4 addresses of all hosts, and with them the IPv4 routes.
pub(crate) fn remove_ipv4(sandbox: &Sandbox, nodes: &[LabNode]) -> Result<()> {
    let nodes = nodes.iter().map(|node| node.ns.as_str());
    for ns in nodes.chain([ROOT, "client", "router", "outside"]) {
        run_ip_batch(sandbox, ns, ["addr flush to 10.0.0.0/8", "addr flush to 172.16.0.0/12"])?;
    }
    Ok(())
}

/// Wires up the switch, the nodes, the client, the router and the outside.
fn build_lan(sandbox: &Sandbox, pods: PodNetwork, nodes: &[LabNode]) -> Result<()> {
    let mut hosts: Vec<_> = nodes
        .iter()
        .map(|node| LanHost {
            ns: &node.ns,
            ipv4: node.ipv4,
            ipv6: node.ipv6,
        })
        .collect();
    hosts.push(LanHost {
        ns: "client",
        ipv4: CLIENT_IPV4,
        ipv6: CLIENT_IPV6,
    });
    hosts.push(LanHost {
        ns: "router",
        ipv4: ROUTER_IPV4,
        ipv6: ROUTER_IPV6,
    });

    create_namespaces(sandbox, nodes, &hosts, &["router"])?;
    let ports = hosts.iter().flat_map(|LanHost { ns, ipv4, .. }| {
        let mac = mac_for(*ipv4);
        [
            format!("link add name {ns} type veth peer name eth0 address {mac} netns {ns}"),
            format!("link set dev {ns} master lan up"),
        ]
    });
    run_ip_batch(sandbox, ROOT, switch_commands().into_iter().chain(ports))?;

    for host in &hosts {
        let is_node = nodes.iter().any(|node| node.ns == host.ns);
        let mut commands = address_commands("eth0", (host.ipv4, 16), host.ipv6).to_vec();
        if host.ns != "router" {
            commands.extend(default_route_commands(ROUTER_IPV4.into(), ROUTER_IPV6.into()));
        }
        // The pod networks are known to the nodes only, as with most network plugins.
        let needs_pod_routes = is_node && pods == PodNetwork::Static;
        for node in nodes.iter().filter(|node| needs_pod_routes && node.ns != host.ns) {
            let [ipv4, ipv6] = node.pod_networks();
            commands.push(format!("route add {ipv4} via {}", node.ipv4));
            commands.push(format!("route add {ipv6} via {}", node.ipv6));
        }
        run_ip_batch(sandbox, host.ns, commands)?;
    }

    connect_outside(sandbox, "router")?;
    run_ip_batch(
        sandbox,
        ROOT,
        default_route_commands(ROUTER_IPV4.into(), ROUTER_IPV6.into()),
    )
}

/// The link between a router and the outside.
fn connect_outside(sandbox: &Sandbox, router: &str) -> Result<()> {
    let mac = mac_for(OUTSIDE_IPV4);
    let mut commands = vec![format!(
        "link add name outside type veth peer name eth0 address {mac} netns outside"
    )];
    commands.extend(address_commands(
        "outside",
        (OUTSIDE_GATEWAY_IPV4, 24),
        OUTSIDE_GATEWAY_IPV6,
    ));
    run_ip_batch(sandbox, router, commands)?;
    let gateways = default_route_commands(OUTSIDE_GATEWAY_IPV4.into(), OUTSIDE_GATEWAY_IPV6.into());
    let host_addresses = address_commands("eth0", (OUTSIDE_IPV4, 24), OUTSIDE_IPV6);
    run_ip_batch(sandbox, "outside", host_addresses.into_iter().chain(gateways))
}

/// Makes the namespaces and sets what has to be set before they have links.
fn create_namespaces<'a>(
    sandbox: &Sandbox,
    nodes: &[LabNode],
    hosts: impl IntoIterator<Item = &'a LanHost<'a>>,
    routers: &[&str],
) -> Result<()> {
    let namespaces: Vec<_> = hosts.into_iter().map(|host| host.ns).chain(["outside"]).collect();
    run_ip_batch(sandbox, ROOT, namespaces.iter().map(|ns| format!("netns add {ns}")))?;

    for ns in namespaces.into_iter().chain([ROOT]) {
        // Duplicate address detection would hold every address up for a second or two; there are no duplicates yet.
        set_sysctls(sandbox, ns, &[("ipv6/conf/default/accept_dad", "0")])?;
        if ns != ROOT {
            run_ip_batch(sandbox, ns, ["link set dev lo up"])?;
        }
    }

    for ns in nodes.iter().map(|node| node.ns.as_str()).chain(routers.iter().copied()) {
        set_sysctls(sandbox, ns, &FORWARDING_SYSCTLS)?;
    }
    for router in routers {
        set_sysctls(sandbox, router, &ROUTER_SYSCTLS)?;
    }
    Ok(())
}

pub(crate) const FORWARDING_SYSCTLS: [(&str, &str); 4] = [
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/all/forwarding", "1"),
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "0"),
];

pub(crate) const ROUTER_SYSCTLS: [(&str, &str); 4] = [
    // By addresses and ports, so that the connections of one client spread.
    ("ipv4/fib_multipath_hash_policy", "1"),
    ("ipv6/fib_multipath_hash_policy", "1"),
    // Clients must keep using the router, although some destinations are on their link.
    ("ipv4/conf/all/send_redirects", "0"),
    ("ipv4/conf/default/send_redirects", "0"),
];

/// The bridge that is the switch, and the address on it of the tests themselves.
fn switch_commands() -> Vec<String> {
    let mut commands = vec!["link add name lan type bridge stp_state 0 forward_delay 0 mcast_snooping 0".to_owned()];
    commands.extend(address_commands("lan", (ADMIN_IPV4, 16), ADMIN_IPV6));
    commands
}

/// Commands that bring a link up with an address of each family.
pub(crate) fn address_commands(link: &str, (ipv4, prefix_len): (Ipv4Addr, u8), ipv6: Ipv6Addr) -> [String; 3] {
    [
        format!("link set dev {link} up"),
        format!("addr add {ipv4}/{prefix_len} brd + dev {link}"),
        format!("addr add {ipv6}/64 dev {link} nodad"),
    ]
}

pub(crate) fn default_route_commands(ipv4: IpAddr, ipv6: IpAddr) -> [String; 2] {
    [
        format!("route add default via {ipv4}"),
        format!("route add default via {ipv6}"),
    ]
}

/// A locally administered MAC address that shows the IPv4 address.
pub(crate) fn mac_for(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("02:00:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Runs commands of `ip`, in one process.
pub(crate) fn run_ip_batch<S: AsRef<str>>(
    sandbox: &Sandbox,
    ns: &str,
    commands: impl IntoIterator<Item = S>,
) -> Result<()> {
    let mut batch = String::new();
    for command in commands {
        batch.push_str(command.as_ref());
        batch.push('\n');
    }

    let mut program = CommandSpec::new(["ip", "-batch", "-"]);
    program.stdin = Some(batch.clone());
    program
        .output(&sandbox.namespaces(ns)?)?
        .into_stdout()
        .with_context(|| format!("in namespace {ns}, of the commands\n{batch}"))?;
    Ok(())
}

/// Sets values under `/proc/sys/net` of a namespace.
pub(crate) fn set_sysctls(sandbox: &Sandbox, ns: &str, values: &[(&str, &str)]) -> Result<()> {
    sandbox.namespaces(ns)?.in_netns(|| {
        for (name, value) in values {
            let path = format!("/proc/sys/net/{name}");
            std::fs::write(&path, value).with_context(|| format!("writing {value} to {path} in namespace {ns}"))?;
        }
        Ok(())
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_names_and_addresses_match_walkthrough() {
        let nodes = LabNode::first_n(4);
        let actual: Vec<_> = nodes
            .iter()
            .map(|node| (node.ns.as_str(), node.ipv4.to_string(), node.ipv6.to_string()))
            .collect();

        let expected = [("m", "1"), ("w11", "11"), ("w12", "12"), ("w13", "13")]
            .map(|(ns, number)| (ns, format!("10.31.188.{number}"), format!("fd00:10:31::188:{number}")));
        assert_eq!(actual, expected);
        assert_eq!(nodes[1].name, "tiny-cilium-worker-188-11.k8s.tcinternal");
        assert_eq!(nodes[1].pod_networks(), ["10.244.11.0/24", "fd00:10:244:11::/64"]);

        let (ipv4, ipv6) = nodes[1].pod_addresses(2);
        assert_eq!(
            (ipv4.to_string(), ipv6.to_string()),
            ("10.244.11.2".to_owned(), "fd00:10:244:11::2".to_owned())
        );
        assert_eq!(mac_for(nodes[1].ipv4), "02:00:0a:1f:bc:0b");
    }
}
