//! The other way to wire a lab: two racks, a switch on top of each, and a spine between them.
//!
//! ```text
//!                     outside 172.31.0.2
//!                        │
//!                     router (the spine)
//!       10.31.251.0/24 ┌─┴─┐ 10.31.252.0/24
//!                   tor1   tor2
//!     10.31.188.254 │         │ 10.31.189.254
//!     ══════════════╪═══ lan1 │ lan2 ═══════════
//!       m .1  w11 .11  client .200     w21 .21  w22 .22
//! ```
//!
//! The subnets and the Pod networks are routed statically, as if by an overlay or the network plugin. BGP carries only
//! VIPs. With Calico's Pod network, the switches have no routes to Pods.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result};

use super::{
    ADMIN_IPV4, ADMIN_IPV6, CLIENT_IPV4, CLIENT_IPV6, LabNode, LanHost, PodNetwork, address_commands, connect_outside,
    create_namespaces, default_route_commands, mac_for, run_ip_batch, set_sysctls,
};
use crate::sandbox::{ROOT, Sandbox};

/// A rack: its switch, the subnets of its nodes, and its link to the spine.
#[derive(Clone, Copy, Debug)]
pub struct Rack {
    /// The namespace of its switch.
    pub tor: &'static str,
    /// The switch's address on the nodes' side.
    pub ipv4: Ipv4Addr,
    /// The switch's IPv6 address on the nodes' side.
    pub ipv6: Ipv6Addr,
    /// The nodes' subnet.
    pub subnet_ipv4: &'static str,
    /// The nodes' IPv6 subnet.
    pub subnet_ipv6: &'static str,
    /// The spine's address on the link to the switch; the switch's is the next.
    pub spine_ipv4: Ipv4Addr,
    /// The spine's IPv6 address on the link to the switch; the switch's is the next.
    pub spine_ipv6: Ipv6Addr,
    /// The autonomous system of the switch and its nodes.
    pub autonomous_system: u32,
}

/// Source, destination, protocol, source port and destination port, for `fib_multipath_hash_fields` (the kernel's
/// ip-sysctl).
const FIVE_TUPLE_HASH_FIELDS: &str = "0x37";

/// The two racks.
pub const RACKS: [Rack; 2] = [
    Rack {
        tor: "tor1",
        ipv4: Ipv4Addr::new(10, 31, 188, 254),
        ipv6: Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0x188, 0x254),
        subnet_ipv4: "10.31.188.0/24",
        subnet_ipv6: "fd00:10:31::/64",
        spine_ipv4: Ipv4Addr::new(10, 31, 251, 1),
        spine_ipv6: Ipv6Addr::new(0xfd00, 0x10, 0x31, 0x251, 0, 0, 0, 1),
        autonomous_system: 64601,
    },
    Rack {
        tor: "tor2",
        ipv4: Ipv4Addr::new(10, 31, 189, 254),
        ipv6: Ipv6Addr::new(0xfd00, 0x10, 0x31, 1, 0, 0, 0x189, 0x254),
        subnet_ipv4: "10.31.189.0/24",
        subnet_ipv6: "fd00:10:31:1::/64",
        spine_ipv4: Ipv4Addr::new(10, 31, 252, 1),
        spine_ipv6: Ipv6Addr::new(0xfd00, 0x10, 0x31, 0x252, 0, 0, 0, 1),
        autonomous_system: 64602,
    },
];

pub(crate) const THREE_RACKS: [Rack; 3] = [
    RACKS[0],
    RACKS[1],
    Rack {
        tor: "tor3",
        ipv4: Ipv4Addr::new(10, 31, 190, 254),
        ipv6: Ipv6Addr::new(0xfd00, 0x10, 0x31, 2, 0, 0, 0x190, 0x254),
        subnet_ipv4: "10.31.190.0/24",
        subnet_ipv6: "fd00:10:31:2::/64",
        spine_ipv4: Ipv4Addr::new(10, 31, 253, 1),
        spine_ipv6: Ipv6Addr::new(0xfd00, 0x10, 0x31, 0x253, 0, 0, 0, 1),
        autonomous_system: 64603,
    },
];

impl Rack {
    /// The switch's addresses on the link to the spine.
    pub fn uplink_addresses(&self) -> (Ipv4Addr, Ipv6Addr) {
        let next = |address: u128| address + 1;
        let ipv4 = Ipv4Addr::from(u32::from(self.spine_ipv4) + 1);
        (ipv4, Ipv6Addr::from(next(self.spine_ipv6.into())))
    }

    pub fn contains(&self, node: &LabNode) -> bool {
        self.ipv4.octets()[..3] == node.ipv4.octets()[..3]
    }
}

/// `m` and `w11` in the first rack, and `w21` in the second. The last rack also has `w22`, or `w31` if it is the third.
pub(crate) fn nodes(racks: &[Rack]) -> Vec<LabNode> {
    let last = racks
        .get(2)
        .map_or_else(|| rack_node(&RACKS[1], 22), |third| rack_node(third, 31));
    vec![
        LabNode::from_number(1),
        LabNode::from_number(11),
        rack_node(&RACKS[1], 21),
        last,
    ]
}

fn rack_node(rack: &Rack, number: u8) -> LabNode {
    let (mut ipv4, mut ipv6) = (rack.ipv4.octets(), rack.ipv6.segments());
    ipv4[3] = number;
    ipv6[7] = u16::from_str_radix(&number.to_string(), 16).unwrap_or_default();
    LabNode {
        name: format!("tiny-cilium-worker-{}-{number}.k8s.tcinternal", ipv4[2]),
        ipv4: ipv4.into(),
        ipv6: ipv6.into(),
        ..LabNode::from_number(number)
    }
}

pub(super) fn build(sandbox: &Sandbox, racks: &[Rack], pods: PodNetwork, nodes: &[LabNode]) -> Result<()> {
    let node_addresses =
        |node_addresses: &'_ LabNode| -> (Ipv4Addr, Ipv6Addr) { (node_addresses.ipv4, node_addresses.ipv6) };
    let mut hosts: Vec<LanHost<'_>> = Vec::new();
    for (ns, (ipv4, ipv6)) in nodes.iter().map(|node| (node.ns.as_str(), node_addresses(node))) {
        hosts.push(LanHost { ns, ipv4, ipv6 });
    }
    hosts.push(LanHost {
        ns: "client",
        ipv4: CLIENT_IPV4,
        ipv6: CLIENT_IPV6,
    });
    for rack in racks {
        let (ns, ipv4, ipv6) = (rack.tor, rack.ipv4, rack.ipv6);
        hosts.push(LanHost { ns, ipv4, ipv6 });
    }

    let spine = LanHost {
        ns: "router",
        ipv4: RACKS[0].spine_ipv4,
        ipv6: RACKS[0].spine_ipv6,
    };

    let routers: Vec<&str> = racks.iter().map(|rack| rack.tor).chain(["router"]).collect();
    create_namespaces(sandbox, nodes, hosts.iter().chain([&spine]), &routers)?;

    for (number, router) in (1..).zip(&routers) {
        // If all switches hashed alike, the traffic of one spine link would all reach one node of a rack. A seed per
        // switch helps only with policy 3, which computes the hash. With policy 1, a packet that has only crossed veth
        // pairs keeps the hash from the client's kernel.
        let seed: u32 = number;
        let mut values = vec![("ipv4/fib_multipath_hash_seed", seed.to_string())];
        for (policy, fields) in [
            ("ipv4/fib_multipath_hash_policy", "ipv4/fib_multipath_hash_fields"),
            ("ipv6/fib_multipath_hash_policy", "ipv6/fib_multipath_hash_fields"),
        ] {
            values.push((policy, "3".to_owned()));
            values.push((fields, FIVE_TUPLE_HASH_FIELDS.to_owned()));
        }
        let values: Vec<_> = values.iter().map(|(name, value)| (*name, value.as_str())).collect();
        set_sysctls(sandbox, router, &values)?;
    }

    let mut commands = Vec::new();
    for lan in racks.iter().map(|rack| bridge_for(rack.ipv4)) {
        commands.push(format!(
            "link add name {lan} type bridge stp_state 0 forward_delay 0 mcast_snooping 0"
        ));
        commands.push(format!("link set dev {lan} up"));
    }
    commands.extend(address_commands("lan1", (ADMIN_IPV4, 24), ADMIN_IPV6));

    for LanHost { ns, ipv4, .. } in &hosts {
        let (mac, lan) = (mac_for(*ipv4), bridge_for(*ipv4));
        commands.push(format!(
            "link add name {ns} type veth peer name eth0 address {mac} netns {ns}"
        ));
        commands.push(format!("link set dev {ns} master {lan} up"));
    }
    commands.extend(default_route_commands(RACKS[0].ipv4.into(), RACKS[0].ipv6.into()));
    run_ip_batch(sandbox, ROOT, commands)?;

    connect_outside(sandbox, "router")?;
    for rack in racks {
        connect_rack(sandbox, rack, pods, nodes)?;
    }

    for host in hosts.iter().filter(|host| !routers.contains(&host.ns)) {
        let rack = racks.iter().find(|rack| bridge_for(rack.ipv4) == bridge_for(host.ipv4));
        let rack = rack.context("a host outside the racks")?;
        let mut commands = address_commands("eth0", (host.ipv4, 24), host.ipv6).to_vec();
        commands.extend(default_route_commands(rack.ipv4.into(), rack.ipv6.into()));
        run_ip_batch(sandbox, host.ns, commands)?;
    }
    Ok(())
}

/// Configures both sides of a rack's switch, and the routes through it.
fn connect_rack(sandbox: &Sandbox, rack: &Rack, pods: PodNetwork, nodes: &[LabNode]) -> Result<()> {
    let tor = rack.tor;
    let (ipv4, ipv6) = rack.uplink_addresses();
    let mut spine_commands = vec![format!(
        "link add name {tor} address {} type veth peer name spine address {} netns {tor}",
        mac_for(rack.spine_ipv4),
        mac_for(ipv4)
    )];
    spine_commands.extend(address_commands(tor, (rack.spine_ipv4, 24), rack.spine_ipv6));

    let mut tor_commands = address_commands("eth0", (rack.ipv4, 24), rack.ipv6).to_vec();
    tor_commands.extend(address_commands("spine", (ipv4, 24), ipv6));
    tor_commands.extend(default_route_commands(rack.spine_ipv4.into(), rack.spine_ipv6.into()));
    spine_commands.push(format!("route add {} via {ipv4}", rack.subnet_ipv4));
    spine_commands.push(format!("route add {} via {ipv6}", rack.subnet_ipv6));

    let has_static_routes = pods == PodNetwork::Static;
    for node in nodes.iter().filter(|node| has_static_routes && rack.contains(node)) {
        let [pods_ipv4, pods_ipv6] = node.pod_networks();
        spine_commands.push(format!("route add {pods_ipv4} via {ipv4}"));
        spine_commands.push(format!("route add {pods_ipv6} via {ipv6}"));
        tor_commands.push(format!("route add {pods_ipv4} via {}", node.ipv4));
        tor_commands.push(format!("route add {pods_ipv6} via {}", node.ipv6));
    }

    run_ip_batch(sandbox, "router", spine_commands)?;
    run_ip_batch(sandbox, tor, tor_commands)
}

fn bridge_for(address: Ipv4Addr) -> &'static str {
    match address.octets()[2] {
        189 => "lan2",
        190 => "lan3",
        _ => "lan1",
    }
}
