use super::*;
use crate::placement::node_network::NodeNetwork;

fn address(link: u32, text: &str) -> KernelAddress {
    let net: IpNet = text.parse().unwrap();
    KernelAddress::new(link, net.addr(), net.prefix_len())
}

fn nets(texts: &[&str]) -> BTreeSet<IpNet> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

fn link(index: u32, name: &str) -> Link {
    Link {
        index,
        name: name.to_owned(),
        is_up: true,
        has_carrier: true,
        ..Link::default()
    }
}

#[test]
fn deprecated_prefix_is_usable_until_expiry() {
    let expiring = |text| KernelAddress {
        is_deprecated: true,
        expires_in: Some(7200),
        ..address(2, text)
    };
    let snapshot = KernelSnapshot {
        addresses: vec![
            expiring("2001:db8:1::1/64"),
            expiring("2001:db8:2::9/64"),
            address(2, "2001:db8:2::1/64"),
        ],
        ..KernelSnapshot::default()
    };

    let [old, new] = ["2001:db8:1::/64", "2001:db8:2::/64"].map(|net| net.parse().unwrap());
    assert_eq!(snapshot.usable_subnets(2), [old, new].into());
    let network = NodeNetwork::from(snapshot.clone());
    assert!(network.is_deprecated(old) && !network.is_deprecated(new));
    assert_eq!(snapshot.own_address_in(2, new), "2001:db8:2::1/64".parse().ok());
}

#[test]
fn usable_subnets_need_working_own_address() {
    let flagged = |text: &str, change: fn(&mut KernelAddress)| {
        let mut address = address(2, text);
        change(&mut address);
        address
    };

    let rows: [(&str, Vec<KernelAddress>, &[&str]); 11] = [
        ("truncated", vec![address(2, "10.0.0.7/24")], &["10.0.0.0/24"]),
        ("nothing", vec![], &[]),
        ("another link's", vec![address(3, "10.0.0.7/24")], &[]),
        (
            "no duplicates",
            vec![address(2, "10.0.0.7/24"), address(2, "10.0.0.8/24")],
            &["10.0.0.0/24"],
        ),
        (
            "ours does not count",
            vec![
                address(2, "10.0.0.7/24"),
                flagged("10.9.0.1/24", |address| address.is_managed = true),
            ],
            &["10.0.0.0/24"],
        ),
        (
            "link-local does not count",
            vec![address(2, "fe80::1/64"), address(2, "169.254.1.1/16")],
            &[],
        ),
        (
            "tentative, failed and deprecated IPv6 do not count",
            vec![
                flagged("2001:db8:1::1/64", |address| address.is_tentative = true),
                flagged("2001:db8:2::1/64", |address| address.is_dad_failed = true),
                flagged("2001:db8:3::1/64", |address| address.is_deprecated = true),
                address(2, "2001:db8:4::1/64"),
            ],
            &["2001:db8:4::/64"],
        ),
        (
            "deprecated IPv4 counts: its routes stay",
            vec![flagged("10.0.0.7/24", |address| address.is_deprecated = true)],
            &["10.0.0.0/24"],
        ),
        (
            "a host address beside a subnet does not count",
            vec![address(2, "10.0.0.7/24"), address(2, "10.1.0.1/32")],
            &["10.0.0.0/24"],
        ),
        (
            "a host address alone counts",
            vec![address(2, "10.1.0.1/32")],
            &["10.1.0.1/32"],
        ),
        (
            "host addresses are judged per family",
            vec![address(2, "10.1.0.1/32"), address(2, "2001:db8::1/64")],
            &["10.1.0.1/32", "2001:db8::/64"],
        ),
    ];

    for (name, addresses, expected) in rows {
        let snapshot = KernelSnapshot {
            addresses,
            ..KernelSnapshot::default()
        };
        assert_eq!(snapshot.usable_subnets(2), nets(expected), "{name}");
    }
}

#[test]
fn default_interface_has_lowest_metric() {
    let route = |family, link, metric| DefaultRoute {
        family,
        link,
        metric,
        gateway: None,
        origin: RouteOrigin::Other,
    };
    let rows: [(&str, Vec<DefaultRoute>, Option<&str>); 5] = [
        ("no route", vec![], None),
        ("only of the other family", vec![route(Family::V6, 2, 1)], None),
        (
            "lowest metric",
            vec![route(Family::V4, 2, 200), route(Family::V4, 3, 100)],
            Some("eth1"),
        ),
        (
            "first of equals",
            vec![route(Family::V4, 2, 0), route(Family::V4, 3, 0)],
            Some("eth0"),
        ),
        (
            "a link that is gone",
            vec![route(Family::V4, 9, 0), route(Family::V4, 3, 1)],
            None,
        ),
    ];

    for (name, default_routes, expected) in rows {
        let snapshot = KernelSnapshot {
            links: vec![link(2, "eth0"), link(3, "eth1")],
            default_routes,
            ..KernelSnapshot::default()
        };
        let interface = snapshot.default_interface(Family::V4).map(|link| link.name.as_str());
        assert_eq!(interface, expected, "{name}");
    }
}

#[test]
fn link_matching_skips_loopback() {
    let snapshot = KernelSnapshot {
        links: vec![
            Link {
                is_loopback: true,
                ..link(1, "lo")
            },
            link(2, "eth0"),
            link(3, "wlan0"),
        ],
        ..KernelSnapshot::default()
    };

    let names: Vec<&str> = snapshot
        .links_matching(|name| name != "wlan0")
        .map(|link| link.name.as_str())
        .collect();
    assert_eq!(names, ["eth0"]);
}

#[test]
fn adopted_address_counts_as_a_vip() {
    let [own, leftover] = [address(2, "10.0.0.7/24"), address(3, "10.1.0.1/32")];
    let snapshot = KernelSnapshot {
        addresses: vec![own, leftover],
        ..KernelSnapshot::default()
    };

    let network = NodeNetwork::adopting(snapshot, |address| address.link == 3);
    assert!(network.vips.iter().eq([&leftover]) && network.vips.adopted().eq([&leftover]));
    assert_eq!(network.kernel.addresses, [own]);
}
