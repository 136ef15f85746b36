//! How packets reach the nodes: BGP for routed VIPs, and static entries for the twins.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;
use e2e::net::{ROUTER_IPV4, ROUTER_IPV6};
use e2e::{Lab, LabNode, Rack};

use super::services::{Pool, Side, TestService};

const NO_HOST_MAC: &str = "02:00:00:00:00:00";

/// Without BFD, the hold time decides when routers stop using a dead node. This is the shortest that BGP allows.
const BGP_TIMERS: &str = "hold time 3; connect delay time 1; connect retry time 1; error wait time 1, 2;";
const NODE_PROTOCOLS: &str = "protocol direct { ipv4; ipv6; interface \"kube-lb0\", \"dummy-lb0\"; }";
const ROUTER_PROTOCOLS: &str = "protocol kernel { merge paths on; ipv4 { export all; }; }
    protocol kernel { merge paths on; ipv6 { export all; }; }";

/// A host, and its addresses on one link.
#[derive(Clone, Copy)]
struct Hop<'a> {
    host: &'a str,
    ips: [IpAddr; 2],
}

/// A link on the way from the outside to the nodes.
struct Downlink<'a> {
    router: Hop<'a>,
    next: Hop<'a>,
    /// The nodes that it leads to.
    nodes: Vec<&'a str>,
}

fn hop(host: &str, ipv4: Ipv4Addr, ipv6: Ipv6Addr) -> Hop<'_> {
    let ips = [ipv4.into(), ipv6.into()];
    Hop { host, ips }
}

fn downlinks(lab: &Lab) -> Vec<Downlink<'_>> {
    let to_nodes = lab.nodes().iter().map(|node| {
        let rack = lab.racks().iter().find(|rack| rack.contains(node));
        Downlink {
            router: rack.map_or(hop("router", ROUTER_IPV4, ROUTER_IPV6), |rack| {
                hop(rack.tor, rack.ipv4, rack.ipv6)
            }),
            next: hop(&node.ns, node.ipv4, node.ipv6),
            nodes: vec![&node.ns],
        }
    });
    let to_racks = lab.racks().iter().map(|rack: &Rack| {
        let (ipv4, ipv6) = rack.uplink_addresses();
        let nodes = lab.nodes().iter().filter(|node| rack.contains(node));
        Downlink {
            router: hop("router", rack.spine_ipv4, rack.spine_ipv6),
            next: hop(rack.tor, ipv4, ipv6),
            nodes: nodes.map(|node| node.ns.as_str()).collect(),
        }
    });
    to_nodes.chain(to_racks).collect()
}

pub(super) fn bird_socket(host: &str) -> String {
    format!("/run/lab/bird-{host}.ctl")
}

/// Starts BIRD on all nodes and routers.
pub(super) fn start_bgp(lab: &Lab) -> Result<()> {
    let mut configs = BTreeMap::new();
    for Downlink { router, next, .. } in downlinks(lab) {
        for (local, neighbor, filters) in [
            (router, next, "import all; export none;"),
            (next, router, "import none; export all;"),
        ] {
            let rack = lab.racks().iter().find(|rack| rack.tor == local.host);
            let (autonomous_system, protocols) = match rack {
                Some(rack) => (rack.autonomous_system, ROUTER_PROTOCOLS),
                None if local.host == "router" => (64512, ROUTER_PROTOCOLS),
                None => (64515, NODE_PROTOCOLS),
            };
            let header = || {
                format!(
                    "log stderr all; router id {}; protocol device {{}}\n{protocols}\n",
                    local.ips[0]
                )
            };
            let config = configs.entry(local.host).or_insert_with(header);

            for (family, channel) in ["ipv4", "ipv6"].into_iter().enumerate() {
                let (local_ip, neighbor_ip) = (local.ips[family], neighbor.ips[family]);
                writeln!(
                    config,
                    "protocol bgp {{ local {local_ip} as {autonomous_system}; neighbor {neighbor_ip} external; \
                     {BGP_TIMERS} {channel} {{ {filters} }}; }}"
                )?;
            }
        }
    }

    for (host, config) in configs {
        let path = format!("/run/lab/bird-{host}.conf");
        std::fs::write(lab.host_path(&path), config)?;
        lab.start_process(
            host,
            &format!("bird-{host}"),
            ["bird", "-f", "-c", &path, "-s", &bird_socket(host)],
            &[],
        )?;
    }
    Ok(())
}

/// Sends each twin's traffic to its nodes, with permanent neighbour entries or static routes.
pub(super) async fn steer_twins(lab: &Lab, twins: &[(TestService, Vec<&LabNode>)]) -> Result<()> {
    let mut batches = BTreeMap::<&str, String>::new();
    for (service, nodes) in twins {
        for (family, ip) in service.addresses(Side::Twin).into_iter().enumerate() {
            let commands = if service.pool == Pool::Routed {
                route_commands(lab, (family, ip), nodes)
            } else {
                neighbor_commands(lab, (service.pool, ip), nodes.first().copied())
            };
            for (host, command) in commands {
                writeln!(batches.entry(host).or_default(), "{command}")?;
            }
        }
    }

    for (host, batch) in batches {
        lab.exec(host, ["sh", "-ec", &format!("echo '{batch}' | ip -batch -")])
            .await?;
    }
    Ok(())
}

fn neighbor_commands(lab: &Lab, (pool, ip): (Pool, IpAddr), owner: Option<&LabNode>) -> Vec<(&'static str, String)> {
    let (router, link) = match pool.vlan(Side::Twin) {
        Some(id) => ("router", format!("eth0.{id}")),
        None => (lab.racks().first().map_or("router", |rack| rack.tor), "eth0".to_owned()),
    };
    let mac = owner.map_or_else(|| NO_HOST_MAC.to_owned(), LabNode::mac);
    let command = format!("neighbour replace {ip} lladdr {mac} dev {link} nud permanent");
    vec![("client", command.clone()), (router, command)]
}

fn route_commands<'a>(lab: &'a Lab, (family, ip): (usize, IpAddr), nodes: &[&LabNode]) -> Vec<(&'a str, String)> {
    let mut next_hops = BTreeMap::<&str, Vec<IpAddr>>::new();
    for link in downlinks(lab) {
        let is_used = nodes.iter().any(|node| link.nodes.contains(&node.ns.as_str()));
        let hops = next_hops.entry(link.router.host).or_default();
        hops.extend(is_used.then_some(link.next.ips[family]));
    }

    // A rack without such a node uses the spine.
    for rack in lab.racks() {
        let hops = next_hops.entry(rack.tor).or_default();
        if hops.is_empty() {
            hops.push(hop("router", rack.spine_ipv4, rack.spine_ipv6).ips[family]);
        }
    }

    let to_command = |hops: Vec<IpAddr>| {
        let kind = if hops.is_empty() { "unreachable" } else { "unicast" };
        let hops: Vec<_> = hops.iter().map(|hop| format!("nexthop via {hop}")).collect();
        format!("route replace {kind} {ip} {}", hops.join(" "))
    };
    next_hops
        .into_iter()
        .map(|(router, hops)| (router, to_command(hops)))
        .collect()
}
