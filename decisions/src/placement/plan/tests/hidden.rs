//! Tests how hidden VIPs are planned.

use super::*;
use crate::fixtures::ip;
use crate::placement::hiding::VipHiding;
use crate::placement::node_network::GroupRange;

const HIDDEN: u32 = 12;
/// Worker 11 wins this VIP.
const VIP: &str = "10.31.188.64";

fn hiding_cluster() -> PlannedCluster {
    let mut cluster = PlannedCluster::new();
    cluster.network.hiding = VipHiding {
        configured: Some(true),
        link: Some(HIDDEN),
        ..VipHiding::default()
    };
    cluster
}

#[test]
fn hidden_vip_keeps_its_uplink_and_its_lifetime() {
    let Placement::Local(visible) = PlannedCluster::new().place("v1", VIP) else {
        panic!("{VIP} isn't local");
    };
    // On this uplink, a VIP would get no lifetime.
    let mut cluster = hiding_cluster();
    cluster.network.kernel.default_routes[0].origin = RouteOrigin::Dhcp([10, 31, 188, 11].into());
    let Placement::Local(hidden) = cluster.place("v1", VIP) else {
        panic!("{VIP} isn't local");
    };

    assert_eq!((hidden.address.link, hidden.interface.as_str()), (2, "eth0"));
    let address = hidden.kernel_address();
    assert_eq!((address.link, address.prefix_len), (HIDDEN, 32));
    assert_eq!(address.valid, visible.address.valid);
}

#[test]
fn hidden_vip_counts_as_held_while_takeovers_are_blocked() {
    let mut cluster = hiding_cluster();
    cluster.restrict(Restriction::keep_only(2, RestrictionReason::NoReplyOnLink));
    assert_eq!(cluster.describe("v1", VIP), "nobody NoReplyOnLink");

    let held = VipAddress::local(2, ip(VIP), 16).hidden_on(HIDDEN);
    cluster.network.vips = vec![held.to_kernel_address()].into();
    assert_eq!(cluster.describe("v1", VIP), "local 10.31.188.64/16 eth0");
}

#[test]
fn range_is_kept_from_calico_only_if_it_cannot_be_hidden() {
    const VLAN: u32 = 10;
    let subnet: IpNet = "10.9.0.0/24".parse().unwrap();

    for (is_first_found, ignores_arp, is_withheld) in [(true, false, false), (false, true, false), (true, true, true)] {
        let mut cluster = hiding_cluster();
        let network = &mut cluster.network;
        let vlan = Link {
            index: VLAN,
            name: "eth0.56".into(),
            ..network.kernel.links[0].clone()
        };
        network.kernel.links.push(vlan);
        network.assigned_ranges = vec![GroupRange {
            range: subnet.into(),
            link: VLAN,
            subnet,
            is_numbered: false,
            gateway: None,
        }];
        network.hiding.ipv4.calico.is_first_found = is_first_found;
        network.hiding.ipv4.exposed_links.insert(VLAN);
        network.hiding.ipv4.unsuitable_links.extend(ignores_arp.then_some(VLAN));
        let exposed = network.restrict_exposed_ranges();
        network.eligibility.extend(exposed);

        assert_eq!(unnumbered_subnets(network).is_empty(), is_withheld);
        assert_eq!(network.withheld_subnets().contains(&subnet), is_withheld);
        assert_eq!(
            cluster.describe("local", "10.9.0.1") == "nobody CalicoFirstFound",
            is_withheld
        );
        assert_eq!(cluster.describe("v1", VIP), "local 10.31.188.64/16 eth0");
    }
}

#[test]
fn ipv6_vip_in_calicos_sight_is_an_anycast_address_or_unannounced() {
    const VIP6: &str = "fd00::64";
    let anycast = VipAddress::local(2, ip(VIP6), 128).hidden_on(HIDDEN);

    for (configured, expected) in [(None, Some((HIDDEN, Some(2)))), (Some(false), None)] {
        let mut cluster = hiding_cluster();
        cluster.candidates.retain(|name, _| name == WORKER_11);
        let network = &mut cluster.network;
        network.hiding.configured = configured;
        network.hiding.ipv6.calico.is_first_found = true;
        network.hiding.ipv6.exposed_links.insert(2);
        network.vips = vec![anycast.to_kernel_address()].into();
        let exposed = network.restrict_exposed_ranges();
        network.eligibility.extend(exposed);

        let address = cluster.place("", VIP6).announced().map(InterfaceVip::kernel_address);
        assert_eq!(address.map(|it| (it.link, it.anycast_link)), expected);
    }
}
