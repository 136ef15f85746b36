use linux::kernel::{DefaultRoute, KernelAddress, KernelSnapshot, RouteOrigin};

use super::mark::PacketKind;
use super::*;

fn network_with(assigned_ranges: Vec<GroupRange>) -> NodeNetwork {
    let link = |index: u32| Link {
        index,
        name: format!("eth{index}"),
        is_up: index != 3,
        ..Link::default()
    };
    let kernel = KernelSnapshot {
        links: (1..=3).map(link).collect(),
        addresses: vec![KernelAddress::new(1, "10.0.1.15".parse().unwrap(), 24)],
        default_routes: vec![DefaultRoute {
            family: Family::V4,
            link: 1,
            metric: 0,
            gateway: None,
            origin: RouteOrigin::Other,
        }],
        ..KernelSnapshot::default()
    };
    NodeNetwork {
        assigned_ranges,
        ..kernel.into()
    }
}

fn routing_for(network: &NodeNetwork) -> ReturnRouting {
    routing_with(network, ServiceProxy::KubeProxy, &CalicoAddresses::default())
}

fn routing_with(network: &NodeNetwork, proxy: ServiceProxy, calico: &CalicoAddresses) -> ReturnRouting {
    ReturnRouting::for_network(network, &GroupIndex::default(), proxy, calico)
}

fn range(link: u32, subnet: usize, hosts: [u8; 2], has_gateway: bool) -> GroupRange {
    let [first, last] = hosts;
    GroupRange {
        range: format!("10.0.{subnet}.{first}-10.0.{subnet}.{last}").parse().unwrap(),
        link,
        subnet: format!("10.0.{subnet}.0/24").parse().unwrap(),
        is_numbered: link == 1,
        gateway: has_gateway.then(|| format!("10.0.{subnet}.1").parse().unwrap()),
    }
}

#[test]
fn ranges_share_the_route_of_their_subnet_and_gateway() {
    let routing = routing_for(&network_with(vec![
        range(1, 1, [10, 19], true),
        range(1, 1, [20, 29], true),
        // Two of these ranges get no route: the first is in a subnet that the node can already reach, and the last is
        // on a link that is down.
        range(1, 1, [30, 39], false),
        range(2, 2, [10, 19], false),
        range(3, 3, [10, 19], true),
    ]));

    let describe = |route: &ReturnRoute| (route.link, route.ranges.len(), route.needs_source_marks());
    assert_eq!(
        routing.routes.iter().map(describe).collect::<Vec<_>>(),
        [(1, 2, false), (2, 1, true)]
    );
    assert_eq!(routing.node_addresses, ["10.0.1.15".parse().unwrap()].into());
}

#[test]
fn subnet_without_a_table_is_reported() {
    let ranges = (0..=MAX_TABLES).map(|subnet| range(2, subnet, [10, 19], true));
    let routing = routing_for(&network_with(ranges.collect()));
    assert_eq!(routing.routes.len(), MAX_TABLES);
    assert_eq!(routing.omitted, "10.0.32.0/24".parse().ok());
}

#[test]
fn marks_use_only_the_bits_of_the_mask() {
    let default = MarkMask::DEFAULT;
    assert_eq!(
        (default.connection_flag(), default.table_selector(3)),
        (0x1000, (0x209f, 0x2083))
    );
    assert_eq!(default.mark(PacketKind::Crossing(3)), 0x3083);

    let scattered: MarkMask = "0x80F0000E".parse().unwrap();
    assert_eq!(scattered.mark(PacketKind::ReturningRequest), 0x80b0_000e);
    assert_eq!(scattered.connection_flag(), 0x8000_0000);
    for invalid in ["", "4223", "0x", "0xfff", "0x7f", "0x1ff000000"] {
        assert!(invalid.parse::<MarkMask>().is_err(), "{invalid}");
    }
}

#[test]
fn default_marks_differ_from_those_of_other_programs() {
    let mask = MarkMask::DEFAULT;
    let kinds = (0..)
        .take(MAX_TABLES)
        .flat_map(|table| [PacketKind::Crossing(table), PacketKind::ReturningAnswer(table)]);
    let own: BTreeSet<u32> = kinds
        .chain([PacketKind::ReturningRequest])
        .map(|kind| mask.mark(kind))
        .collect();
    assert_eq!(own.len(), 2 * MAX_TABLES + 1);

    let cilium = (0..=0xff).map(|key_and_kind| key_and_kind << 8);
    let ovn = 0x1000..=0x2000;
    let netbird = [0x1_bd00, 0x1_bd01, 0x1_bd10, 0x1_bd11, 0x1_bd20, 0x1_bd21, 0x1_bd22];
    for foreign in cilium
        .chain(ovn)
        .chain(netbird)
        .chain([0x20, 0x40, 0x80, 0x539, 0xca6c])
    {
        assert!(!own.contains(&(foreign & mask.bits())), "{foreign:#x}");
    }
}

#[test]
fn link_is_closed_in_the_families_that_the_node_does_not_use_there() {
    use Family::{V4, V6};

    let closed = |network: &NodeNetwork| -> Vec<Family> {
        routing_for(network)
            .closed_links
            .iter()
            .map(|closed| closed.family)
            .collect()
    };
    let on_link = |link| network_with(vec![range(link, 2, [10, 19], false)]);
    assert_eq!(closed(&on_link(1)), []);
    assert_eq!(closed(&on_link(3)), [V4, V6], "a link that is down");
    assert_eq!(
        routing_with(&on_link(2), ServiceProxy::Cilium, &CalicoAddresses::default()).closed_links,
        []
    );

    for (link, ip, expected) in [
        (2, "169.254.0.9", &[V4, V6][..]),
        (2, "fe80::9", &[V4, V6]),
        (2, "fd00::9", &[V4]),
        (2, "10.9.0.9", &[]),
        (1, "10.0.2.9", &[]),
    ] {
        let mut network = on_link(2);
        network
            .kernel
            .addresses
            .push(KernelAddress::new(link, ip.parse().unwrap(), 24));
        assert_eq!(closed(&network), expected, "{ip} on link {link}");
    }

    let mut uplink = on_link(2);
    uplink.kernel.default_routes[0].link = 2;
    assert_eq!(closed(&uplink), []);
}

/// Link 2 has `range`, and has got an address and a default route from a router advertisement.
fn advertised_network(range: GroupRange) -> NodeNetwork {
    let mut network = network_with(vec![range]);
    network.kernel.addresses.push(KernelAddress {
        is_dynamic: true,
        ..KernelAddress::new(2, "fd00:2::9".parse().unwrap(), 64)
    });
    network.kernel.default_routes.push(DefaultRoute {
        family: Family::V6,
        link: 2,
        metric: 1024,
        gateway: None,
        origin: RouteOrigin::RouterAdvertisement,
    });
    network
}

fn ipv6_range(link: u32) -> GroupRange {
    GroupRange {
        range: "fd00:2::100-fd00:2::1ff".parse().unwrap(),
        link,
        subnet: "fd00:2::/64".parse().unwrap(),
        is_numbered: link == 2,
        gateway: None,
    }
}

fn closed_families(network: &NodeNetwork, link: u32) -> Vec<Family> {
    let closed = routing_for(network).closed_links.into_iter();
    closed.filter(|it| it.link == link).map(|it| it.family).collect()
}

#[test]
fn router_advertisement_opens_only_links_that_the_node_uses() {
    use Family::{V4, V6};
    type Edit = fn(&mut NodeNetwork);
    fn add_address(network: &mut NodeNetwork, ip: &str) {
        network
            .kernel
            .addresses
            .push(KernelAddress::new(2, ip.parse().unwrap(), 24));
    }

    // Each row has the closed families if the link has an IPv4 range, and if it has an IPv6 range.
    let rows: [(&str, Edit, [&[Family]; 2]); 7] = [
        ("advertised", |_| {}, [&[V4, V6], &[V4, V6]]),
        (
            "expired route",
            |it| it.uplinks.fallbacks = vec![(V6, 2)],
            [&[V4, V6], &[V4, V6]],
        ),
        (
            "node IP",
            |it| it.uplinks.fallbacks = vec![(V4, 2), (V6, 2)],
            [&[], &[]],
        ),
        ("IPv4 address", |it| add_address(it, "10.9.0.9"), [&[], &[]]),
        ("static address", |it| add_address(it, "fd00:9::9"), [&[V4], &[]]),
        (
            "static route",
            |it| it.kernel.default_routes[1].origin = RouteOrigin::Other,
            [&[V4], &[]],
        ),
        ("only uplink", |it| it.kernel.default_routes[0].link = 2, [&[], &[]]),
    ];
    for (name, edit, expected) in rows {
        for (range, expected) in [range(2, 2, [10, 19], false), ipv6_range(2)].into_iter().zip(expected) {
            let mut network = advertised_network(range);
            edit(&mut network);
            assert_eq!(closed_families(&network, 2), expected, "{name}: {}", range.subnet);
        }
    }

    let mut ipv6_only = advertised_network(ipv6_range(2));
    ipv6_only.kernel.default_routes.remove(0);
    assert_eq!(closed_families(&ipv6_only, 2), []);
}

#[test]
fn advertising_another_links_prefix_opens_neither_link() {
    let mut network = advertised_network(range(2, 2, [10, 19], false));
    network.assigned_ranges.push(ipv6_range(3));
    for link in [2, 3] {
        assert_eq!(closed_families(&network, link), [Family::V4, Family::V6]);
    }
}

#[test]
fn calico_opens_only_ipv6_on_the_link_that_has_its_address() {
    let mut network = advertised_network(range(2, 2, [10, 19], false));
    network.assigned_ranges.push(ipv6_range(3));
    let peers: BTreeSet<IpAddr> = ["fd00:2::8".parse().unwrap()].into();

    for (own, is_opened) in [(None, false), (Some("fd00:1::9"), false), (Some("fd00:2::9"), true)] {
        let own = own.map(|ip| ip.parse().unwrap());
        let calico = CalicoAddresses {
            own,
            peers: peers.clone(),
        };
        let routing = routing_with(&network, ServiceProxy::KubeProxy, &calico);

        assert_eq!(routing.closed_links.len(), 4);
        for closed in &routing.closed_links {
            let has_peers = is_opened && (closed.link, closed.family) == (2, Family::V6);
            assert_eq!(closed.calico_peers.as_ref(), has_peers.then_some(&peers), "{closed:?}");
        }
        assert_eq!(routing.calico_link(), is_opened.then_some(2));
    }
}

#[test]
fn only_link_without_any_ipv4_address_needs_a_gateway_for_rp_filter() {
    type Edit = fn(&mut NodeNetwork);
    let rows: [(&str, Edit, bool, bool); 5] = [
        ("hidden", |_| {}, false, true),
        ("visible VIP", |_| {}, true, false),
        (
            "gateway",
            |it| it.assigned_ranges = vec![range(2, 2, [10, 19], true)],
            false,
            false,
        ),
        ("default route", |it| it.kernel.default_routes[0].link = 2, false, false),
        ("node address", |it| it.kernel.addresses[0].link = 2, false, false),
    ];
    for (name, edit, has_visible_vip, expected) in rows {
        let mut network = network_with(vec![range(2, 2, [10, 19], false)]);
        edit(&mut network);
        let route = &routing_for(&network).routes[0];
        assert_eq!(
            route.needs_gateway_for_rp_filter(&network.kernel, || has_visible_vip),
            expected,
            "{name}"
        );
    }
}
