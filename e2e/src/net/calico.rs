//! A small model of Calico's Felix: the links of Pods, tunnels between nodes, and masquerading.
//!
//! With [`PodNetwork::Calico`](super::PodNetwork), a Pod's veth ends in `cali…`, where the node replies to ARP for the
//! gateway 169.254.1.1 (proxy ARP). Every node has a /26 and a /122 block. Without encapsulation, BIRD installs the
//! routes to other nodes' blocks, and the test starts it on each node. With tunnels, the routes exist from the start,
//! as Felix would add them.
//!
//! ```text
//!  m    Pod 10.244.1.2 ── calim-pod2      10.244.1.0/26  blackhole
//!                                         10.244.11.0/26 via 10.31.188.11   eth0                 same subnet
//!                                         10.244.21.0/26 via 10.244.21.1    vxlan.calico onlink  another rack's
//! ```

use std::net::Ipv4Addr;

use anyhow::Result;

use super::{LabNode, Topology, mac_for, run_ip_batch, set_sysctls};
use crate::process::CommandSpec;
use crate::sandbox::Sandbox;

/// How packets between Pods of different nodes travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encapsulation {
    /// No encapsulation.
    Direct,
    /// VXLAN between subnets, none within a subnet: `vxlanMode: CrossSubnet`.
    VxlanCrossSubnet,
    /// IPv4 in IPv4 between all nodes: `ipipMode: Always`, Calico's default. IPv6 is not encapsulated, since Calico has
    /// no such mode for it.
    IpIp,
}

/// All Pods' addresses.
pub const POD_POOLS: [&str; 2] = ["10.244.0.0/16", "fd00:10:244::/48"];

const ETHERNET_MTU: u16 = 1500;

/// The number of `Felix` for `ip route`'s `proto`.
const CALICO_ROUTE_PROTO: u8 = 80;
/// The device of IP-in-IP. Some kernels make a `tunl0` of their own.
const IPIP_DEVICE: &str = "tunl1";
/// Calico's VXLAN network identifier and port.
const VXLAN_OPTIONS: &str = "id 4096 dstport 4789 nolearning";

impl Encapsulation {
    /// MTU of a Pod's interface: both families have to fit.
    pub(crate) const fn mtu(self) -> u16 {
        match self {
            Self::Direct => ETHERNET_MTU,
            Self::VxlanCrossSubnet => ETHERNET_MTU - 70,
            Self::IpIp => ETHERNET_MTU - 20,
        }
    }
}

impl LabNode {
    /// The node's block of each family.
    pub fn pod_blocks(&self) -> [String; 2] {
        let (ipv4, ipv6) = self.pod_addresses(0);
        [format!("{ipv4}/26"), format!("{ipv6}/122")]
    }
}

/// The program that carries a node's packets to the other nodes in IP-in-IP.
pub(crate) fn ipip_tunnel(node: &LabNode, nodes: &[LabNode]) -> CommandSpec {
    let local_ip = node.ipv4.to_string();
    let argv = [concat!(env!("CARGO_MANIFEST_DIR"), "/ipip"), IPIP_DEVICE, &local_ip].map(ToOwned::to_owned);
    let peers = nodes.iter().filter(|peer| peer.ns != node.ns);
    let routes = peers.map(|peer| format!("{}={}", peer.pod_blocks()[0], peer.ipv4));
    CommandSpec::new(argv.into_iter().chain(routes))
}

/// Makes everything that precedes the Pods.
pub(super) fn build(
    sandbox: &Sandbox,
    encapsulation: Encapsulation,
    topology: Topology,
    nodes: &[LabNode],
) -> Result<()> {
    for node in nodes {
        add_masquerade_rule(sandbox, node)?;
        let peers = nodes.iter().filter(|peer| peer.ns != node.ns);
        match encapsulation {
            Encapsulation::Direct => {}
            Encapsulation::VxlanCrossSubnet => {
                let (same_subnet, other_subnets) =
                    peers.partition::<Vec<_>, _>(|peer| topology.share_subnet(node, peer));
                create_vxlan_devices(sandbox, node, &other_subnets)?;
                run_ip_batch(
                    sandbox,
                    &node.ns,
                    same_subnet
                        .iter()
                        .flat_map(|peer| [direct_route(peer, 0), direct_route(peer, 1)]),
                )?;
            }
            Encapsulation::IpIp => {
                let [block, _] = node.pod_blocks();
                let (local_ip, _) = node.pod_addresses(1);
                let mut commands = vec![
                    format!("tuntap add dev {IPIP_DEVICE} mode tun"),
                    format!(
                        "link set dev {IPIP_DEVICE} addrgenmode none mtu {} up",
                        Encapsulation::IpIp.mtu()
                    ),
                    format!("addr add {local_ip}/32 dev {IPIP_DEVICE}"),
                    format!("route add blackhole {block} proto {CALICO_ROUTE_PROTO}"),
                ];

                for peer in peers {
                    let ([block, _], via) = (peer.pod_blocks(), peer.ipv4);
                    commands.push(format!(
                        "route add {block} via {via} dev {IPIP_DEVICE} onlink proto {CALICO_ROUTE_PROTO}"
                    ));
                    commands.push(direct_route(peer, 1));
                }

                let [_, block] = node.pod_blocks();
                commands.push(format!("route add blackhole {block} proto {CALICO_ROUTE_PROTO}"));
                run_ip_batch(sandbox, &node.ns, commands)?;
            }
        }
    }
    Ok(())
}

/// The route to another node's block, without encapsulation.
fn direct_route(peer: &LabNode, family: usize) -> String {
    let block = &peer.pod_blocks()[family];
    let via = [peer.ipv4.to_string(), peer.ipv6.to_string()];
    format!(
        "route add {block} via {} dev eth0 proto {CALICO_ROUTE_PROTO}",
        via[family]
    )
}

/// `natOutgoing`, as Calico's pools of IPv4 have it: what Pods send elsewhere carries their node's address.
fn add_masquerade_rule(sandbox: &Sandbox, node: &LabNode) -> Result<()> {
    let [pool, _] = POD_POOLS;
    let rule = format!("ip saddr {pool} ip daddr != {pool} masquerade");
    let mut program = CommandSpec::new(["nft", "-f", "-"]);
    program.stdin = Some(format!(
        "table ip cali-nat {{ chain outgoing {{ type nat hook postrouting priority srcnat + 1; {rule}; }}; }}"
    ));
    program.output(&sandbox.namespaces(&node.ns)?)?.into_stdout().map(drop)
}

/// Creates a VXLAN device for each family, with static entries for the given nodes.
fn create_vxlan_devices(sandbox: &Sandbox, node: &LabNode, other_subnets: &[&LabNode]) -> Result<()> {
    let (mut commands, mut fdb_commands) = (Vec::new(), Vec::new());
    for (family, device) in ["vxlan.calico", "vxlan-v6.calico"].into_iter().enumerate() {
        let underlay = |node: &LabNode| [node.ipv4.to_string(), node.ipv6.to_string()][family].clone();
        let overlay = |node: &LabNode| {
            let (ipv4, ipv6) = node.pod_addresses(1);
            [ipv4.to_string(), ipv6.to_string()][family].clone()
        };
        let prefix_len = [32, 128][family];
        let mtu = ETHERNET_MTU - [50, 70][family];
        let mac = tunnel_mac(node, family);

        commands.extend([
            format!(
                "link add {device} address {mac} mtu {mtu} type vxlan {VXLAN_OPTIONS} local {} dev eth0",
                underlay(node)
            ),
            format!("link set dev {device} up"),
            format!(
                "addr add {}/{prefix_len} dev {device}{}",
                overlay(node),
                ["", " nodad"][family]
            ),
            format!(
                "route add blackhole {} proto {CALICO_ROUTE_PROTO}",
                node.pod_blocks()[family]
            ),
        ]);

        for peer in other_subnets {
            let (via, mac) = (overlay(peer), tunnel_mac(peer, family));
            commands.push(format!("neigh add {via} lladdr {mac} dev {device} nud permanent"));
            let block = &peer.pod_blocks()[family];
            commands.push(format!(
                "route add {block} via {via} dev {device} onlink proto {CALICO_ROUTE_PROTO}"
            ));
            fdb_commands.push(format!(
                "fdb add {mac} dev {device} dst {} self permanent\n",
                underlay(peer)
            ));
        }
    }

    run_ip_batch(sandbox, &node.ns, commands)?;
    let mut program = CommandSpec::new(["bridge", "-batch", "-"]);
    program.stdin = Some(fdb_commands.concat());
    program.output(&sandbox.namespaces(&node.ns)?)?.into_stdout().map(drop)
}

/// The MAC address of a node's tunnel for a family.
fn tunnel_mac(node: &LabNode, family: usize) -> String {
    let [.., third, last] = node.ipv4.octets();
    mac_for(Ipv4Addr::new(66, [4, 6][family], third, last))
}

/// The MAC address of the node's end of each Pod's cable, and the link-local address that follows from it.
const GATEWAY_MAC: &str = "ee:ee:ee:ee:ee:ee";
const GATEWAY_IPV6: &str = "fe80::ecee:eeff:feee:eeee";

/// Creates a Pod's veth pair, with one end in the existing namespace `ns`.
pub(crate) fn connect_pod(
    sandbox: &Sandbox,
    encapsulation: Encapsulation,
    node: &LabNode,
    ns: &str,
    number: u8,
) -> Result<()> {
    let (device, mtu) = (pod_device(ns), encapsulation.mtu());
    let (ipv4, ipv6) = node.pod_addresses(number);
    let mac = mac_for(ipv4);

    run_ip_batch(
        sandbox,
        &node.ns,
        [format!(
            "link add name {device} mtu {mtu} address {GATEWAY_MAC} type veth peer name eth0 mtu {mtu} address {mac} \
             netns {ns}"
        )],
    )?;

    let sysctl_path = |family: &str, value: &str| format!("{family}/conf/{device}/{value}");
    let values = [
        (sysctl_path("ipv4", "rp_filter"), "1"),
        (sysctl_path("ipv4", "route_localnet"), "1"),
        (sysctl_path("ipv4", "proxy_arp"), "1"),
        (sysctl_path("ipv4", "forwarding"), "1"),
        (format!("ipv4/neigh/{device}/proxy_delay"), "0"),
        (sysctl_path("ipv6", "proxy_ndp"), "1"),
        (sysctl_path("ipv6", "forwarding"), "1"),
        // Calico's plugin waits until the address is no longer tentative.
        (sysctl_path("ipv6", "accept_dad"), "0"),
    ];
    set_sysctls(
        sandbox,
        &node.ns,
        &values.each_ref().map(|(name, value)| (name.as_str(), *value)),
    )?;

    run_ip_batch(
        sandbox,
        &node.ns,
        [
            format!("link set dev {device} up"),
            format!("route add {ipv4}/32 dev {device} scope link proto {CALICO_ROUTE_PROTO}"),
            format!("route add {ipv6}/128 dev {device} proto {CALICO_ROUTE_PROTO}"),
        ],
    )?;

    run_ip_batch(
        sandbox,
        ns,
        [
            "link set dev lo up".to_owned(),
            "link set dev eth0 up".to_owned(),
            format!("addr add {ipv4}/32 dev eth0"),
            format!("addr add {ipv6}/128 dev eth0 nodad"),
            "route add 169.254.1.1 dev eth0 scope link".to_owned(),
            "route add default via 169.254.1.1 dev eth0".to_owned(),
            format!("route add default via {GATEWAY_IPV6} dev eth0"),
        ],
    )
}

/// The node's end of the cable of a Pod in this namespace.
pub(crate) fn pod_device(ns: &str) -> String {
    format!("cali{ns}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_has_one_block_per_family() {
        let nodes = LabNode::first_n(2);
        assert_eq!(nodes[1].pod_blocks(), ["10.244.11.0/26", "fd00:10:244:11::/122"]);
    }

    #[test]
    fn pod_device_names_fit_ifnamsiz() {
        assert!(pod_device("w11-pod61").len() < 16);
        assert!(pod_device("allocator").len() < 16);
    }
}
