use super::*;
use crate::fixtures::{ip, service_key};

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn reason_text(reserved: &ReservedAddresses, address: &str) -> Option<String> {
    reserved
        .reason_to_refuse(ip(address), &service_key("a"))
        .map(ToString::to_string)
}

#[test]
fn special_purpose_addresses_are_reserved() {
    let reserved = ReservedAddresses::default();
    for (address, description) in [
        ("0.0.0.0", Some("\"this network\"")),
        ("0.1.2.3", Some("\"this network\"")),
        ("127.0.0.10", Some("loopback")),
        ("169.254.1.1", Some("link-local")),
        ("224.0.0.1", Some("multicast")),
        ("239.255.255.255", Some("multicast")),
        ("240.0.0.1", Some("class E")),
        ("255.255.255.255", Some("limited broadcast")),
        ("::", Some("unspecified")),
        ("::1", Some("loopback")),
        ("::ffff:10.0.0.1", Some("IPv4-mapped")),
        ("fe80::a000", Some("link-local")),
        ("febf::1", Some("link-local")),
        ("ff02::1", Some("multicast")),
        ("1.0.0.0", None),
        ("10.0.0.0", None),
        ("100.64.0.1", None),
        ("128.0.0.1", None),
        ("169.253.255.255", None),
        ("223.255.255.255", None),
        ("fd00::", None),
        ("fec0::1", None),
        ("2001:db8::1", None),
    ] {
        let text = reason_text(&reserved, address);
        let is_expected = description.map_or(text.is_none(), |description| {
            text.as_ref().is_some_and(|text| text.contains(description))
        });
        assert!(is_expected, "{address}: {text:?}");
    }
}

#[test]
fn cluster_addresses_are_reserved_with_reason() {
    let mut reserved = ReservedAddresses::default();
    reserved.set_subnets(vec![
        net("10.31.0.0/16"),
        net("10.32.0.5/24"),
        net("10.9.0.0/31"),
        net("fd00::/64"),
        net("fd01::100/120"),
        net("fd02::/127"),
    ]);
    let node = NodeAddresses {
        addresses: vec![ip("10.31.188.11"), ip("fd00::11")],
        pod_networks: vec![net("10.244.1.0/24"), net("0.0.0.0/0")],
        ..NodeAddresses::default()
    };
    reserved.set_node("w11", Some(node));
    reserved.set_api_server("kubernetes", vec![ip("10.31.188.1")]);
    reserved.set_service_network("kubernetes", vec![net("10.96.0.0/12")]);
    assert!(reserved.refresh() && !reserved.refresh());

    let web_addresses = ServiceSpecAddresses {
        cluster_ips: vec![ip("10.96.0.1")],
        external_ips: vec![ip("10.31.200.9")],
        claim: None,
    };
    assert_eq!(
        reserved.set_service(&service_key("web"), web_addresses.clone()),
        [ip("10.96.0.1"), ip("10.31.200.9")]
    );
    assert!(
        reserved.set_service(&service_key("web"), web_addresses).is_empty(),
        "no news"
    );

    for (address, expected, is_revoked) in [
        ("10.31.255.255", "is the broadcast address of 10.31.0.0/16", false),
        ("10.32.0.255", "is the broadcast address of 10.32.0.0/24", false),
        (
            "fd00::",
            "is the Subnet-Router anycast address of fd00::/64 (RFC 4291, 2.6.1)",
            false,
        ),
        (
            "fd00::fdff:ffff:ffff:ff80",
            "is reserved for anycast in fd00::/64 (RFC 2526)",
            false,
        ),
        (
            "fd00::fdff:ffff:ffff:ffff",
            "is reserved for anycast in fd00::/64 (RFC 2526)",
            false,
        ),
        (
            "fd01::100",
            "is the Subnet-Router anycast address of fd01::100/120 (RFC 4291, 2.6.1)",
            false,
        ),
        ("240.0.0.1", "is a class E address (RFC 1112)", false),
        ("255.255.255.255", "is the limited broadcast address (RFC 919)", true),
        ("239.0.0.1", "is a multicast address (RFC 5771)", true),
        ("10.31.188.11", "is an address of Node w11", true),
        ("fd00::11", "is an address of Node w11", true),
        ("10.31.188.1", "is an address of the API server", true),
        ("10.96.0.1", "is the cluster IP of Service default/web", true),
        ("10.96.0.2", "is in the Service CIDR 10.96.0.0/12", false),
        ("10.244.1.7", "is in Node w11's Pod CIDR 10.244.1.0/24", false),
        ("10.31.200.9", "is in spec.externalIPs of Service default/web", false),
    ] {
        assert_eq!(reason_text(&reserved, address).as_deref(), Some(expected), "{address}");
        assert_eq!(
            reserved.reason_to_revoke(ip(address), &service_key("a")).is_some(),
            is_revoked,
            "{address}"
        );
    }

    // These addresses aren't reserved. The first address of an IPv4 subnet is usable. A subnet with only two addresses
    // has no broadcast or router anycast address. A /0 Pod CIDR is ignored. A Service may be assigned its own external
    // IP.
    for address in [
        "10.31.0.0",
        "10.9.0.1",
        "fd00::ffff:ffff:ffff:ffff",
        "fd00::fdff:ffff:ffff:ff7f",
        "fd01::1ff",
        "fd02::",
        "10.31.188.12",
        "10.32.0.5",
    ] {
        assert_eq!(reason_text(&reserved, address), None, "{address}");
    }
    assert_eq!(reserved.reason_to_refuse(ip("10.31.200.9"), &service_key("web")), None);

    reserved.set_service(&service_key("web"), ServiceSpecAddresses::default());
    reserved.set_node("w11", None);
    reserved.refresh();
    for address in ["10.31.200.9", "10.31.188.11"] {
        assert_eq!(reason_text(&reserved, address), None, "{address}");
    }
}

#[test]
fn late_node_address_is_not_revoked() {
    let mut reserved = ReservedAddresses::default();
    let mut report_addresses = |addresses: &[&str]| {
        let addresses = addresses.iter().map(|address| ip(address)).collect();
        reserved.set_node(
            "n",
            Some(NodeAddresses {
                addresses,
                ..NodeAddresses::default()
            }),
        );
        reserved.refresh();
        ["10.0.0.1", "10.0.0.2"].map(|address| {
            let is_assignable = reserved.reason_to_refuse(ip(address), &service_key("a")).is_none();
            (
                is_assignable,
                reserved.reason_to_revoke(ip(address), &service_key("a")).is_none(),
            )
        })
    };

    let (free, blocked, revoked) = ((true, true), (false, true), (false, false));
    for (addresses, expected) in [
        (&[] as &[&str], [free, free]),
        (&["10.0.0.1"], [revoked, free]),
        (&["10.0.0.1", "10.0.0.2"], [revoked, blocked]),
        (&["10.0.0.2"], [free, blocked]),
        // A cloud provider lists a VIP again when it returns to the node.
        (&["10.0.0.1"], [blocked, free]),
    ] {
        assert_eq!(report_addresses(addresses), expected, "{addresses:?}");
    }
}

#[test]
fn recorded_address_beats_node_at_startup() {
    let mut reserved = ReservedAddresses::default();
    let addresses = vec![ip("10.0.0.1"), ip("10.0.0.2")];
    let node = NodeAddresses {
        addresses,
        ..NodeAddresses::default()
    };
    reserved.set_node("n", Some(node));
    reserved.exempt_assigned_vips(&BTreeSet::from([ip("10.0.0.2")]));
    reserved.refresh();

    let stays = |address: &str| reserved.reason_to_revoke(ip(address), &service_key("a")).is_none();
    assert_eq!([stays("10.0.0.1"), stays("10.0.0.2")], [false, true]);
    assert!(
        reserved.reason_to_refuse(ip("10.0.0.2"), &service_key("a")).is_some(),
        "nobody gets it anew"
    );
}

#[test]
fn interface_address_reserved_unless_foreign_vip() {
    let mut reserved = ReservedAddresses::default();
    let (vip, kube_vip) = (ip("10.0.0.100"), ip("10.0.0.101"));
    let reason_for = |reserved: &ReservedAddresses, ip| {
        reserved
            .reason_to_refuse(ip, &service_key("a"))
            .map(ToString::to_string)
    };

    reserved.set_interfaces(Uptime::ZERO, "n1", vec![vip, kube_vip]);
    reserved.mark_foreign_vip(kube_vip);
    reserved.mark_foreign_vip(ip("10.0.0.102"));
    reserved.refresh();
    assert_eq!(
        reason_for(&reserved, vip).as_deref(),
        Some("is on an interface of Node n1")
    );
    assert_eq!(
        reserved.reason_to_revoke(vip, &service_key("a")),
        None,
        "nothing is taken away for it"
    );

    // During a migration, the other load balancer's VIP stays unreserved even though no Service holds it.
    assert_eq!(reason_for(&reserved, kube_vip), None);
    let range: AddressRange = "10.0.0.90-10.0.0.110".parse().unwrap();
    assert_eq!(reserved.in_range(&range).len(), 1);

    // keepalived moves the address to another node. It stays reserved, whichever node reports first.
    reserved.set_interfaces(Uptime::from_secs(1), "n1", Vec::new());
    reserved.refresh();
    assert_eq!(
        reason_for(&reserved, vip).as_deref(),
        Some("is on an interface of Node n1")
    );
    assert_eq!(reason_for(&reserved, kube_vip), None, "its Service may have it at once");
    assert_eq!(
        reserved.expire_removed(Uptime::from_secs(1)),
        Some(Uptime::from_secs(1) + MOVE_GRACE_PERIOD)
    );

    reserved.set_interfaces(Uptime::from_secs(2), "n2", vec![vip]);
    assert_eq!(reserved.expire_removed(Uptime::from_secs(2)), None);
    reserved.refresh();
    assert_eq!(
        reason_for(&reserved, vip).as_deref(),
        Some("is on an interface of Node n2")
    );

    // If the other load balancer's old VIP reappears on an interface, it is reserved like any other address.
    reserved.set_interfaces(Uptime::from_secs(2), "n1", vec![kube_vip]);
    reserved.refresh();
    assert!(reason_for(&reserved, kube_vip).is_some());

    for (seconds, node) in [(3, "n1"), (4, "n2")] {
        reserved.set_interfaces(Uptime::from_secs(seconds), node, Vec::new());
    }
    reserved.refresh();
    assert_eq!(reserved.in_range(&range).len(), 2);
    assert_eq!(
        reserved.expire_removed(Uptime::from_secs(3) + MOVE_GRACE_PERIOD),
        Some(Uptime::from_secs(4) + MOVE_GRACE_PERIOD)
    );
    assert_eq!(reserved.expire_removed(Uptime::from_secs(4) + MOVE_GRACE_PERIOD), None);
    reserved.refresh();
    assert_eq!(reserved.in_range(&range), []);
}

#[test]
fn removed_interface_addresses_are_bounded() {
    let mut reserved = ReservedAddresses::default();
    for net in 0..10 {
        let addresses = (0..=u16::MAX).map(|last| IpAddr::from([0xfd00, net, 0, 0, 0, 0, 0, last]));
        reserved.set_interfaces(Uptime::ZERO, "n", addresses.take(MAX_HOST_ADDRESSES).collect());
    }
    reserved.refresh();
    assert_eq!(reserved.interface_ips.len(), 2 * MAX_HOST_ADDRESSES);
}

#[test]
fn node_or_namespace_cannot_reserve_whole_pool() {
    let mut reserved = ReservedAddresses::default();
    let range: AddressRange = "10.0.0.0-10.0.0.99".parse().unwrap();
    let addresses: Vec<IpAddr> = (0..100).map(|last| IpAddr::from([10, 0, 0, last])).collect();

    reserved.set_node(
        "n",
        Some(NodeAddresses {
            addresses: addresses.clone(),
            ..NodeAddresses::default()
        }),
    );
    reserved.refresh();
    assert_eq!(reserved.in_range(&range).len(), MAX_NODE_ADDRESSES);

    reserved.set_node("n", None);
    reserved.set_interfaces(Uptime::ZERO, "n", addresses.clone());
    reserved.refresh();
    assert_eq!(reserved.in_range(&range).len(), 5);

    reserved.set_interfaces(Uptime::ZERO, "n", Vec::new());
    reserved.expire_removed(Uptime::ZERO + MOVE_GRACE_PERIOD);
    reserved.refresh();
    let external_ips = addresses;
    for name in ["one", "two"] {
        let external_ips = external_ips.clone();
        reserved.set_service(
            &service_key(name),
            ServiceSpecAddresses {
                external_ips,
                ..ServiceSpecAddresses::default()
            },
        );
    }
    assert_eq!(reserved.in_range(&range).len(), 5);
}

#[test]
fn api_address_is_revoked_despite_weaker_reasons() {
    let mut reserved = ReservedAddresses::default();
    let (address, service) = (ip("10.0.0.100"), service_key("a"));
    let node = |addresses| NodeAddresses {
        addresses,
        is_control_plane: true,
        ..NodeAddresses::default()
    };
    reserved.set_node("n", Some(node(vec![ip("10.0.0.1")])));
    reserved.set_node("n", Some(node(vec![ip("10.0.0.1"), address])));
    reserved.set_interfaces(Uptime::ZERO, "n", vec![address]);
    reserved.mark_foreign_vip(address);

    assert!(reserved.add_control_plane_vip("n", address));
    assert!(!reserved.add_control_plane_vip("n", address));
    reserved.refresh();
    assert_eq!(
        reserved.reason_to_revoke(address, &service),
        Some(&ReservedReason::ControlPlaneVip)
    );
}

#[test]
fn worker_reserves_few_api_addresses_and_revokes_none() {
    let mut reserved = ReservedAddresses::default();
    for last in 0..100 {
        reserved.add_control_plane_vip("n", IpAddr::from([10, 0, 0, last]));
    }
    reserved.refresh();

    let range: AddressRange = "10.0.0.0-10.0.0.99".parse().unwrap();
    assert_eq!(reserved.in_range(&range).len(), MAX_API_ADDRESSES_PER_NODE);
    assert_eq!(reserved.reason_to_revoke(ip("10.0.0.1"), &service_key("a")), None);
}
