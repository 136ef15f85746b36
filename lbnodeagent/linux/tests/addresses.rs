//! Addresses in the real kernel: their marks, order and lifetimes, and the node's source address.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_linux as linux;

#[path = "addresses/anycast.rs"]
mod anycast;
mod common;
#[path = "addresses/hidden.rs"]
mod hidden;

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use common::{
    FrameCapture, add_vip, addr, create_veth_pair, find_link, in_namespace, ip, ip_addresses, kernel_with_eth0,
};
use decisions::placement::config::NodeConfig;
use decisions::placement::kernel::ADDRESS_METRIC;
use decisions::placement::plan::subnets_by_interface;
use linux::kernel::{
    AddressChange, AddressLifetime, AddressMark, KernelAddress, KernelClient, KernelSnapshot, KernelVips, VipAddress,
    diff_addresses, next_refresh_in,
};
use serde_json::json;

const NODE_V4: &str = "10.31.0.1";
const NODE_V6: &str = "2001:db8::1";

/// Applies the difference to the desired addresses, and checks that none remains.
async fn reconcile(
    kernel: &KernelClient,
    desired: &BTreeSet<VipAddress>,
    should_adopt: impl Fn(&KernelAddress) -> bool,
) -> Vec<AddressChange> {
    let held = KernelVips::adopting(&kernel.snapshot().await.unwrap(), should_adopt);
    let changes = diff_addresses(desired, &held);
    for applied in kernel.apply(&changes).await {
        applied.result.unwrap();
    }
    assert_eq!(
        diff_addresses(desired, &KernelVips::from(&kernel.snapshot().await.unwrap())),
        []
    );
    changes
}

fn adopt_none(_: &KernelAddress) -> bool {
    false
}

/// Addresses of eth0 in the kernel's order, without link-local ones.
fn eth0_addresses() -> Vec<String> {
    ip_addresses("eth0")
        .into_iter()
        .filter(|info| info["scope"] == "global")
        .map(|info| info["local"].as_str().unwrap().to_owned())
        .collect()
}

fn local_vips(link: u32) -> BTreeSet<VipAddress> {
    [
        ("10.31.0.64", 16),
        ("10.31.0.65", 16),
        ("10.31.0.66", 16),
        ("2001:db8::64", 64),
    ]
    .map(|(text, prefix)| VipAddress::local(link, addr(text), prefix))
    .into()
}

#[test]
fn metric_marks_addresses_on_old_kernels() {
    in_namespace(async || {
        create_veth_pair();
        let routes = ip("-6 route show dev eth0");
        let kernel = KernelClient::connect_with_mark(AddressMark::Metric).unwrap();
        let eth0 = find_link("eth0").await.index;
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap().index;
        let mut desired = local_vips(eth0);
        desired.insert(VipAddress::routed(dummy, addr("10.190.0.5"), 24));
        desired.insert(VipAddress::routed(dummy, addr("fd00:9::5"), 64));
        assert_eq!(reconcile(&kernel, &desired, adopt_none).await.len(), 6);

        let snapshot = kernel.snapshot().await.unwrap();
        let managed: Vec<&KernelAddress> = snapshot.managed_addresses().collect();
        assert_eq!(managed.len(), 6);
        assert!(managed.iter().all(|address| address.protocol.is_none()));
        assert!(
            ip("route show dev kube-lb0").contains("10.190.0.0/24"),
            "routed VIPs have their route"
        );
        assert_eq!(
            ip("-6 route show dev eth0"),
            routes,
            "those on the node's own interface add none"
        );

        // A process with the other mark recognises them too. Foreign addresses stay.
        let kernel = KernelClient::connect_with_mark(AddressMark::Protocol).unwrap();
        assert_eq!(reconcile(&kernel, &BTreeSet::new(), adopt_none).await.len(), 6);
        assert_eq!(eth0_addresses(), [NODE_V4, NODE_V6]);
    });
}

#[test]
fn leftovers_are_adopted_or_removed() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;

        // As PureLB has them: permanent, without flags, with the interface's mask.
        for text in ["10.31.0.64/16", "10.31.0.99/16", "2001:db8::64/64", "2001:db8::99/64"] {
            ip(&format!("address add {text} dev eth0 nodad"));
        }
        let desired: BTreeSet<VipAddress> = local_vips(eth0)
            .into_iter()
            .filter(|vip| ["10.31.0.64", "2001:db8::64"].contains(&&*vip.ip.to_string()))
            .collect();
        let is_leftover = |address: &KernelAddress| {
            !["10.31.0.1", "2001:db8::1"].contains(&&*address.ip.to_string())
                && address.link == eth0
                && !address.ip.to_string().starts_with("fe80")
        };

        let changes = reconcile(&kernel, &desired, is_leftover).await;
        let refreshed = changes
            .iter()
            .any(|change| matches!(change, AddressChange::Refresh(vip) if vip.ip.is_ipv4()));
        assert!(refreshed, "marked in place: {changes:?}");

        let snapshot = kernel.snapshot().await.unwrap();
        let managed: BTreeSet<IpAddr> = snapshot.managed_addresses().map(|address| address.ip).collect();
        assert_eq!(managed, [addr("10.31.0.64"), addr("2001:db8::64")].into());
        let mut remaining = eth0_addresses();
        remaining.sort();
        assert_eq!(remaining, [NODE_V4, "10.31.0.64", NODE_V6, "2001:db8::64"]);
    });
}

#[test]
fn readded_node_address_becomes_primary() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let desired = local_vips(eth0);
        reconcile(&kernel, &desired, adopt_none).await;

        std::fs::write("/proc/sys/net/ipv4/conf/eth0/promote_secondaries", "1").unwrap();
        ip("address del 10.31.0.1/16 dev eth0");
        ip("address add 10.31.0.1/16 dev eth0");
        assert_eq!(eth0_addresses()[0], "10.31.0.64", "a VIP is primary now");
        assert_eq!(
            source_addresses(&kernel).await[0],
            addr("10.31.0.64"),
            "and the node sends from it"
        );

        let changes = reconcile(&kernel, &desired, adopt_none).await;
        assert_eq!(changes.len(), 3, "{changes:?}");
        assert_eq!(eth0_addresses()[0], NODE_V4);
        assert_eq!(source_addresses(&kernel).await, [addr(NODE_V4), addr(NODE_V6)]);
    });
}

#[test]
fn bridge_gets_vips_instead_of_its_port() {
    in_namespace(async || {
        create_veth_pair();
        ip("link add br0 type bridge");
        ip("link set br0 up");
        ip("link set eth0 master br0");
        ip("address add 10.31.0.7/16 dev br0");

        let kernel = KernelClient::connect().unwrap();
        let snapshot = kernel.snapshot().await.unwrap();
        let is_port = |name| snapshot.is_enslaved(snapshot.link_by_name(name).unwrap());
        assert_eq!(["eth0", "br0", "far0"].map(is_port), [true, false, false]);

        let config =
            NodeConfig::from_spec(&serde_json::from_value(json!({"localInterface": "eth0|br0"})).unwrap()).unwrap();
        let subnets: Vec<String> = subnets_by_interface(&snapshot.clone().into(), &config)
            .into_values()
            .flatten()
            .map(|subnet| subnet.to_string())
            .collect();
        assert_eq!(
            subnets,
            ["10.31.0.7/16"],
            "that of eth0 is left out though it still has one"
        );
    });
}

#[test]
fn extra_node_address_causes_no_change() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        reconcile(&kernel, &local_vips(eth0), adopt_none).await;
        ip("address add 10.31.0.2/16 dev eth0");
        ip("address add 10.31.0.3/24 dev eth0");
        assert_eq!(reconcile(&kernel, &local_vips(eth0), adopt_none).await, []);
    });
}

#[test]
fn removing_primary_vip_keeps_node_address() {
    in_namespace(async || {
        create_veth_pair();
        // The kernel's default, and the dangerous one.
        std::fs::write("/proc/sys/net/ipv4/conf/eth0/promote_secondaries", "0").unwrap();
        let kernel = KernelClient::connect().unwrap();
        let eth0 = find_link("eth0").await.index;

        ip("address del 10.31.0.1/16 dev eth0");
        let vip = VipAddress::local(eth0, addr("10.31.0.64"), 16);
        add_vip(&kernel, &vip).await.unwrap();
        ip("address add 10.31.0.1/16 dev eth0");

        reconcile(&kernel, &BTreeSet::new(), adopt_none).await;
        assert_eq!(eth0_addresses(), [NODE_V4, NODE_V6]);
    });
}

#[test]
fn lifetime_is_refreshed_in_place() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let with_lifetime = |seconds: u32| -> BTreeSet<VipAddress> {
            local_vips(eth0)
                .into_iter()
                .map(|vip| VipAddress {
                    valid: AddressLifetime::Seconds(seconds),
                    preferred: AddressLifetime::Seconds(seconds),
                    is_deprecated: vip.ip.is_ipv6(),
                    ..vip
                })
                .collect()
        };

        reconcile(&kernel, &local_vips(eth0), adopt_none).await;
        let snapshot = kernel.snapshot().await.unwrap();
        assert_eq!(
            next_refresh_in(&local_vips(eth0), &KernelVips::from(&snapshot)),
            None,
            "they stay until removed"
        );

        let changes = reconcile(&kernel, &with_lifetime(300), adopt_none).await;
        assert!(
            changes.iter().all(|change| matches!(change, AddressChange::Refresh(_))),
            "{changes:?}"
        );
        for info in ip_addresses("eth0") {
            let (local, valid) = (
                info["local"].as_str().unwrap(),
                info["valid_life_time"].as_u64().unwrap(),
            );
            let is_vip = local_vips(eth0).iter().any(|vip| vip.ip == addr(local));
            assert_eq!(is_vip, valid <= 300, "{info}");
            if is_vip {
                assert_eq!(info["preferred_life_time"] == 0, local.contains(':'), "{info}");
            }
        }

        let snapshot = kernel.snapshot().await.unwrap();
        let wait = next_refresh_in(&with_lifetime(300), &KernelVips::from(&snapshot)).unwrap();
        assert!(
            (Duration::from_secs(100)..=Duration::from_secs(152)).contains(&wait),
            "{wait:?}"
        );

        // For a desired lifetime of 700 s, more than a quarter is over.
        assert_eq!(
            diff_addresses(&with_lifetime(700), &KernelVips::from(&snapshot)).len(),
            4
        );
        assert_eq!(
            diff_addresses(&with_lifetime(330), &KernelVips::from(&snapshot)).len(),
            0
        );
        reconcile(&kernel, &with_lifetime(700), adopt_none).await;
        reconcile(&kernel, &local_vips(eth0), adopt_none).await;
        assert!(
            kernel
                .snapshot()
                .await
                .unwrap()
                .managed_addresses()
                .all(|address| address.expires_in.is_none())
        );
    });
}

#[test]
fn default_lifetime_disturbs_no_route_order_or_source_address() {
    for config in [
        json!({}),
        json!({"addressConfig": {"localInterface": {"noPrefixRoute": false}}}),
    ] {
        in_namespace(async move || {
            let (kernel, eth0) = kernel_with_eth0().await;
            let settings = NodeConfig::from_spec(&serde_json::from_value(config).unwrap()).unwrap();
            let configure = |vip| settings.local_addresses.apply_to_local(vip);
            let vips: BTreeSet<VipAddress> = local_vips(eth0).into_iter().map(configure).collect();
            // Before Linux 6.4, a VIP with a prefix route adds its own copy, whose metric marks the address.
            let routes = || -> Vec<String> {
                let all = ip("-4 route show") + &ip("-6 route show");
                let is_copy = |route: &str| route.contains(&format!("metric {ADDRESS_METRIC}"));
                all.lines().filter(|it| !is_copy(it)).map(str::to_owned).collect()
            };
            let before = routes();

            reconcile(&kernel, &vips, adopt_none).await;
            let order = eth0_addresses();
            let expiring = vips.iter().filter(|vip| vip.valid != AddressLifetime::Forever);
            let renewals: Vec<_> = expiring.copied().map(AddressChange::Refresh).collect();
            for applied in kernel.apply(&renewals).await {
                applied.result.unwrap();
            }
            assert_eq!((eth0_addresses(), routes()), (order, before.clone()));
            assert_eq!(source_addresses(&kernel).await, [addr(NODE_V4), addr(NODE_V6)]);
            for vip in kernel.snapshot().await.unwrap().managed_addresses() {
                let expires = vip.ip.is_ipv4() || vip.has_no_prefix_route;
                assert!(vip.is_deprecated && vip.expires_in.is_some() == expires, "{vip:?}");
            }

            reconcile(&kernel, &BTreeSet::new(), adopt_none).await;
            assert_eq!(routes(), before);
        });
    }
}

#[test]
fn vip_is_never_a_source_address() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap().index;

        let mut desired = local_vips(eth0);
        // Closer to the destination than the node's own addresses (RFC 6724 rule 8).
        for text in ["2001:db8::2:1", "2001:db8:ffff::2"] {
            desired.insert(VipAddress::routed(dummy, addr(text), 128));
        }
        desired.insert(VipAddress::local(eth0, addr("2001:db8::2:2"), 64));
        for text in ["10.31.0.3", "198.51.100.1"] {
            desired.insert(VipAddress::routed(dummy, addr(text), 32));
        }

        reconcile(&kernel, &desired, adopt_none).await;
        assert_eq!(source_addresses(&kernel).await, [addr(NODE_V4), addr(NODE_V6)]);

        // A node whose own address is on no interface to the outside, as with BGP to the host.
        ip("address del 2001:db8::1/64 dev eth0");
        common::add_usable_address("2001:db8::1", "lo");
        ip("-6 route add 2001:db8::/64 dev eth0");
        assert_eq!(source_addresses(&kernel).await[1], addr(NODE_V6));
    });
}

/// The addresses from which packets to a neighbour leave eth0, IPv4 and IPv6, as seen at the other end of the wire.
async fn source_addresses(kernel: &KernelClient) -> [IpAddr; 2] {
    let snapshot: KernelSnapshot = kernel.snapshot().await.unwrap();
    let far0 = snapshot.link_by_name("far0").unwrap();
    let mac = far0.mac.unwrap().map(|byte| format!("{byte:02x}")).join(":");

    let capture = FrameCapture::open();
    for neighbor in ["10.31.0.2", "2001:db8::2"] {
        ip(&format!("neigh replace {neighbor} lladdr {mac} dev eth0 nud permanent"));
        let any = if neighbor.contains(':') { "[::]:0" } else { "0.0.0.0:0" };
        UdpSocket::bind(any)
            .unwrap()
            .send_to(b"hello", (addr(neighbor), 9))
            .unwrap();
    }

    let frames = capture.frames(far0.index, |frame| {
        (frame[12..14] == [8, 0] && frame[23] == 17) || (frame[12..14] == [0x86, 0xdd] && frame[20] == 17)
    });
    let v4 = frames.iter().find(|frame| frame[12] == 8).unwrap();
    let v6 = frames.iter().find(|frame| frame[12] == 0x86).unwrap();
    [
        IpAddr::from(<[u8; 4]>::try_from(&v4[26..30]).unwrap()),
        IpAddr::from(<[u8; 16]>::try_from(&v6[22..38]).unwrap()),
    ]
}
