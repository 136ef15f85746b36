//! The kernel module against the real kernel, each test in a network namespace of its own.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_linux as linux;

mod common;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use common::{add_vip, addr, create_veth_pair, in_namespace, ip, ip_addresses, kernel_with_eth0};
use crds::Family;
use linux::kernel::{
    ADDRESS_PROTOCOL, AddAddressOutcome, AddressChange, AddressLifetime, DummyKind, KernelClient, KernelSnapshot,
    KernelVips, LinkSelection, VipAddress, diff_addresses,
};
use serde_json::{Value, json};
use tokio::time::timeout;

const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Removes an address with each mask that the kernel lists.
async fn remove_address(kernel: &KernelClient, link: u32, ip: IpAddr) {
    let listed = kernel.snapshot().await.unwrap();
    let masks = listed
        .addresses_on(link)
        .filter(|address| address.ip == ip)
        .map(|address| address.prefix_len);
    let changes: Vec<_> = masks
        .map(|prefix_len| AddressChange::Remove { link, ip, prefix_len })
        .collect();
    for applied in kernel.apply(&changes).await {
        applied.result.unwrap();
    }
}

fn address_infos(link: &str, local: &str) -> Vec<Value> {
    ip_addresses(link)
        .into_iter()
        .filter(|info| info["local"] == local)
        .collect()
}

/// The entry of an address, which must exist exactly once.
fn find_address(snapshot: &KernelSnapshot, text: &str) -> linux::kernel::KernelAddress {
    let mut found = snapshot.addresses.iter().filter(|address| address.ip == addr(text));
    let address = *found.next().unwrap();
    assert!(found.next().is_none(), "{text} is there twice");
    address
}

#[test]
fn local_ipv4_vip_is_secondary_in_its_subnet() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let added = add_vip(&kernel, &VipAddress::local(eth0, addr("10.31.188.64"), 16))
            .await
            .unwrap();
        assert_eq!(added, AddAddressOutcome::New);

        let info = address_infos("eth0", "10.31.188.64").remove(0);
        assert_eq!(info["prefixlen"], 16);
        assert_eq!(info["broadcast"], "10.31.255.255");
        assert_eq!(info["scope"], "global");
        assert_eq!(info["secondary"], true);
        assert_eq!(info["label"], "eth0");
        assert_eq!(info["valid_life_time"], u32::MAX);

        let address = find_address(&kernel.snapshot().await.unwrap(), "10.31.188.64");
        // Kernels before 6.4 get a metric as the mark.
        let has_metric = info.get("metric").is_some();
        assert_eq!(address.protocol, (!has_metric).then_some(ADDRESS_PROTOCOL));
        assert!(address.is_managed && address.is_secondary);
    });
}

#[test]
fn routed_host_vip_has_no_broadcast() {
    in_namespace(async || {
        let kernel = KernelClient::connect().unwrap();
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap();
        add_vip(&kernel, &VipAddress::routed(dummy.index, addr("10.189.0.0"), 32))
            .await
            .unwrap();
        add_vip(&kernel, &VipAddress::routed(dummy.index, addr("10.190.0.5"), 24))
            .await
            .unwrap();

        let info = address_infos("kube-lb0", "10.189.0.0").remove(0);
        assert_eq!((&info["prefixlen"], &info["scope"]), (&json!(32), &json!("global")));
        assert_eq!(info.get("broadcast"), None);
        assert!(
            ip("route show dev kube-lb0").contains("10.190.0.0/24"),
            "the kernel's prefix route"
        );
    });
}

#[test]
fn local_ipv6_vip_is_deprecated_and_skips_dad() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        add_vip(&kernel, &VipAddress::local(eth0, addr("2001:db8::64"), 64))
            .await
            .unwrap();

        let info = address_infos("eth0", "2001:db8::64").remove(0);
        assert_eq!(info["deprecated"], true);
        assert_eq!(info["nodad"], true);
        assert_eq!(info.get("tentative"), None);
        assert_eq!(info["valid_life_time"], u32::MAX);
        assert_eq!(info["preferred_life_time"], 0);
        assert!(
            ip("route get 2001:db8::99").contains("src 2001:db8::1 "),
            "the node's own address stays the source"
        );
        assert!(find_address(&kernel.snapshot().await.unwrap(), "2001:db8::64").is_managed);
    });
}

#[test]
fn existing_address_is_present_or_foreign() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;

        for (ip_text, prefix) in [("10.31.0.64", 16), ("2001:db8::64", 64)] {
            let vip = VipAddress::local(eth0, addr(ip_text), prefix);
            assert_eq!(add_vip(&kernel, &vip).await.unwrap(), AddAddressOutcome::New);
            assert_eq!(add_vip(&kernel, &vip).await.unwrap(), AddAddressOutcome::Present);
        }

        for (ip_text, prefix) in [("10.31.0.1", 16), ("2001:db8::1", 64)] {
            let vip = VipAddress::local(eth0, addr(ip_text), prefix);
            assert_eq!(
                add_vip(&kernel, &vip).await.unwrap(),
                AddAddressOutcome::Foreign,
                "{ip_text}"
            );
            let snapshot = kernel.snapshot().await.unwrap();
            let address = find_address(&snapshot, ip_text);
            assert!(
                !address.is_managed && !address.is_deprecated,
                "{ip_text} is left as it was"
            );
        }

        let snapshot = kernel.snapshot().await.unwrap();
        let removed: Vec<IpAddr> = diff_addresses(&BTreeSet::new(), &KernelVips::from(&snapshot))
            .iter()
            .map(|change| change.key().1)
            .collect();
        assert_eq!(
            removed,
            [addr("10.31.0.64"), addr("2001:db8::64")],
            "only ours are removed"
        );
    });
}

#[test]
fn wrong_prefix_or_flags_are_replaced() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;

        let rows = [
            (
                VipAddress::local(eth0, addr("10.31.0.64"), 32),
                VipAddress::local(eth0, addr("10.31.0.64"), 16),
            ),
            (
                VipAddress::local(eth0, addr("2001:db8::64"), 128),
                VipAddress::local(eth0, addr("2001:db8::64"), 64),
            ),
            (
                VipAddress::routed(eth0, addr("2001:db8::65"), 64),
                VipAddress::local(eth0, addr("2001:db8::65"), 64),
            ),
            (
                VipAddress::local(eth0, addr("10.31.0.66"), 16),
                VipAddress {
                    no_prefix_route: true,
                    ..VipAddress::local(eth0, addr("10.31.0.66"), 16)
                },
            ),
        ];

        for (old, new) in rows {
            add_vip(&kernel, &old).await.unwrap();
            let snapshot = kernel.snapshot().await.unwrap();
            let desired: BTreeSet<VipAddress> = snapshot
                .managed_addresses()
                .filter(|address| address.ip != new.ip)
                .map(|address| VipAddress {
                    is_deprecated: address.is_deprecated,
                    no_prefix_route: address.has_no_prefix_route,
                    ..VipAddress::local(address.link, address.ip, address.prefix_len)
                })
                .chain([new])
                .collect();

            let changes = diff_addresses(&desired, &KernelVips::from(&snapshot));
            assert_eq!(
                changes,
                [AddressChange::Replace {
                    old_prefix_len: old.prefix_len,
                    new
                }]
            );

            for applied in kernel.apply(&changes).await {
                applied.result.unwrap();
            }
            let after = kernel.snapshot().await.unwrap();
            assert_eq!(diff_addresses(&desired, &KernelVips::from(&after)), [], "{new:?}");
            find_address(&after, &new.ip.to_string());
        }
    });
}

#[test]
fn adding_replaces_managed_ipv6_prefix() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;

        add_vip(&kernel, &VipAddress::local(eth0, addr("2001:db8::64"), 128))
            .await
            .unwrap();
        let added = add_vip(&kernel, &VipAddress::local(eth0, addr("2001:db8::64"), 64))
            .await
            .unwrap();
        assert_eq!(added, AddAddressOutcome::Replaced);
        assert_eq!(
            find_address(&kernel.snapshot().await.unwrap(), "2001:db8::64").prefix_len,
            64
        );
    });
}

#[test]
fn adding_again_refreshes_lifetime() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;

        for (text, prefix) in [("10.31.0.64", 16), ("2001:db8::64", 64)] {
            let with_lifetime = |seconds| VipAddress {
                valid: AddressLifetime::Seconds(seconds),
                ..VipAddress::local(eth0, addr(text), prefix)
            };
            add_vip(&kernel, &with_lifetime(100)).await.unwrap();
            assert!(
                address_infos("eth0", text).remove(0)["valid_life_time"]
                    .as_u64()
                    .unwrap()
                    <= 100
            );
            assert_eq!(
                add_vip(&kernel, &with_lifetime(300)).await.unwrap(),
                AddAddressOutcome::Present
            );
            assert!(
                address_infos("eth0", text).remove(0)["valid_life_time"]
                    .as_u64()
                    .unwrap()
                    > 290
            );
        }
    });
}

#[test]
fn removal_is_idempotent_for_any_mask() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        ip("address add 10.31.0.64/16 dev eth0");
        ip("address add 10.31.0.64/32 dev eth0");
        ip("address add 2001:db8::64/64 dev eth0");

        for text in ["10.31.0.64", "2001:db8::64"] {
            remove_address(&kernel, eth0, addr(text)).await;
            assert_eq!(address_infos("eth0", text), Vec::<Value>::new());
            remove_address(&kernel, eth0, addr(text)).await;
        }

        let missing = AddressChange::Remove {
            link: eth0,
            ip: addr("10.31.0.99"),
            prefix_len: 16,
        };
        let no_link = AddressChange::Remove {
            link: 4711,
            ip: addr("2001:db8::99"),
            prefix_len: 64,
        };
        for applied in kernel.apply(&[missing, no_link]).await {
            applied.result.unwrap();
        }
        assert_eq!(
            address_infos("eth0", "10.31.0.1").len(),
            1,
            "the node's own address stays"
        );
    });
}

#[test]
fn failed_change_does_not_block_others() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let changes = [
            AddressChange::Add(VipAddress::local(4711, addr("10.31.0.64"), 16)),
            AddressChange::Add(VipAddress::local(eth0, addr("10.31.0.65"), 16)),
        ];

        let applied = kernel.apply(&changes).await;
        let error = applied[0].result.as_ref().unwrap_err();
        assert_eq!(
            error.to_string(),
            "the kernel refuses to add 10.31.0.64/16 on link 4711: No such device (os error 19)"
        );
        assert_eq!(error.errno(), Some(nix::errno::Errno::ENODEV));
        assert!(matches!(applied[1].result, Ok(Some(AddAddressOutcome::New))));
    });
}

#[test]
fn batched_changes_get_individual_results() {
    in_namespace(async || {
        let kernel = KernelClient::connect().unwrap();
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap().index;
        let is_refused = |host: u16| host % 7 == 3;
        let changes = (0..300_u16).map(|host| {
            let [high, low] = host.to_be_bytes();
            let link = if is_refused(host) { 4711 } else { dummy };
            AddressChange::Add(VipAddress::routed(link, IpAddr::from([10, 190, high, low]), 32))
        });
        let changes: Vec<AddressChange> = changes.collect();

        let applied = kernel.apply(&changes).await;
        assert_eq!(applied.len(), changes.len());
        for ((host, change), applied) in (0..).zip(&changes).zip(&applied) {
            assert_eq!(applied.change, *change);
            match &applied.result {
                Ok(added) => assert_eq!(
                    (*added, is_refused(host)),
                    (Some(AddAddressOutcome::New), false),
                    "{change:?}"
                ),
                Err(error) => {
                    let expected = format!("add {}/32 on link 4711", change.key().1);
                    assert!(
                        is_refused(host) && error.to_string().contains(&expected),
                        "{expected}: {error}"
                    );
                }
            }
        }
    });
}

#[test]
fn dummy_link_is_created_and_removed() {
    in_namespace(async || {
        let kernel = KernelClient::connect().unwrap();
        let before = kernel.snapshot().await.unwrap().links.len();
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap();
        assert!(dummy.is_new);
        println!("kube-lb0 is made as {:?}", dummy.kind);
        let second = kernel.ensure_dummy("kube-lb0").unwrap();
        assert_eq!((second.index, second.is_new), (dummy.index, false));
        assert_eq!(second.kind, dummy.kind);

        let snapshot = kernel.snapshot().await.unwrap();
        let link = snapshot.link_by_name("kube-lb0").unwrap();
        assert!(link.is_running() && link.is_noarp, "{link:?}");

        kernel.remove_dummy("kube-lb0").unwrap();
        kernel.remove_dummy("kube-lb0").unwrap();
        assert_eq!(kernel.snapshot().await.unwrap().links.len(), before);
    });
}

/// On a kernel without dummy links, the first link is already a veth pair. `make old-kernel` has the real driver.
#[test]
fn veth_pair_replaces_a_dummy_link_and_is_kept() {
    in_namespace(async || {
        let kernel = KernelClient::connect().unwrap();
        let before = kernel.snapshot().await.unwrap().links.len();
        let first = kernel.ensure_dummy("kube-lb0").unwrap();
        println!("kube-lb0 starts as {:?}", first.kind);

        let pair = kernel.ensure_veth_pair("kube-lb0").unwrap();
        assert_eq!(pair.kind, DummyKind::VethPair);
        assert_eq!(pair.is_new, first.kind == DummyKind::Dummy);
        let snapshot = kernel.snapshot().await.unwrap();
        let link = snapshot.link(pair.index).unwrap();
        assert!(link.is_running() && link.is_noarp && link.kind == "veth", "{link:?}");

        // A restarted agent keeps the link, and so does an older release.
        assert_eq!(kernel.ensure_veth_pair("kube-lb0").unwrap().index, pair.index);
        assert_eq!(kernel.ensure_dummy("kube-lb0").unwrap().index, pair.index);

        kernel.remove_dummy("kube-lb0").unwrap();
        assert_eq!(kernel.snapshot().await.unwrap().links.len(), before);
    });
}

#[test]
fn link_of_the_node_is_not_removed_as_a_dummy() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        kernel.remove_dummy("eth0").unwrap();
        assert!(kernel.snapshot().await.unwrap().link(eth0).is_some());
    });
}

fn arp_announce(link: &str) -> String {
    let value = std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{link}/arp_announce"));
    value.unwrap().trim().to_owned()
}

#[test]
fn routed_vip_raises_arp_announce_of_links_with_node_addresses() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap().index;
        add_vip(&kernel, &VipAddress::local(eth0, addr("10.31.188.64"), 16))
            .await
            .unwrap();
        kernel.correct_routed_vips(&kernel.snapshot().await.unwrap());
        assert_eq!(arp_announce("eth0"), "0");

        add_vip(&kernel, &VipAddress::routed(dummy, addr("10.200.0.1"), 32))
            .await
            .unwrap();
        assert_eq!(arp_announce("eth0"), "1");

        for link in ["later", "strict", "empty"] {
            ip(&format!("link add {link} type bridge"));
        }
        ip("address add 192.168.1.2/24 dev later");
        ip("address add 192.168.2.2/24 dev strict");
        std::fs::write("/proc/sys/net/ipv4/conf/strict/arp_announce", "2").unwrap();
        kernel.correct_routed_vips(&kernel.snapshot().await.unwrap());
        assert_eq!(["later", "strict", "empty"].map(arp_announce), ["1", "2", "0"]);
    });
}

#[test]
fn routed_prefix_has_no_broadcast_address() {
    // The kernel refuses a broadcast destination for a socket without `SO_BROADCAST`.
    let is_broadcast = |ip: &str| {
        std::net::UdpSocket::bind("0.0.0.0:0")
            .unwrap()
            .connect((ip, 80))
            .is_err()
    };
    in_namespace(async move || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap().index;
        add_vip(&kernel, &VipAddress::local(eth0, addr("10.31.188.64"), 16))
            .await
            .unwrap();
        for ip in ["10.200.0.1", "10.200.0.2"] {
            add_vip(&kernel, &VipAddress::routed(dummy, addr(ip), 24))
                .await
                .unwrap();
            assert!(!is_broadcast("10.200.0.255"), "with {ip}");
        }

        remove_address(&kernel, dummy, addr("10.200.0.1")).await;
        assert!(!is_broadcast("10.200.0.255"));

        ip("link set kube-lb0 down");
        ip("link set kube-lb0 up");
        assert!(is_broadcast("10.200.0.255"));
        kernel.correct_routed_vips(&kernel.snapshot().await.unwrap());
        assert!(!is_broadcast("10.200.0.255") && is_broadcast("10.31.255.255"));
    });
}

#[test]
fn renamed_dummy_link_is_recreated() {
    in_namespace(async || {
        let kernel = KernelClient::connect().unwrap();
        kernel.ensure_dummy("kube-lb0").unwrap();
        ip("link set kube-lb0 down");
        ip("link set kube-lb0 name other0");

        let dummy = kernel.ensure_dummy("kube-lb0").unwrap();
        assert!(dummy.is_new);
        let snapshot = kernel.snapshot().await.unwrap();
        assert!(snapshot.link_by_name("kube-lb0").unwrap().is_running());
    });
}

#[test]
fn existing_link_of_any_kind_is_reused() {
    in_namespace(async || {
        ip("link add kube-lb0 type bridge");
        let kernel = KernelClient::connect().unwrap();
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap();
        assert_eq!(dummy.kind, DummyKind::Other("bridge".to_owned()));
        assert!(!dummy.is_new);
        assert!(kernel.snapshot().await.unwrap().link_by_name("kube-lb0").unwrap().is_up);
    });
}

#[test]
fn removed_vip_moves_to_ipvs_interface() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        let vips = [("10.31.0.64", 16, 32), ("2001:db8::64", 64, 128)];
        let add_all = || async {
            for (vip, prefix, _) in vips {
                add_vip(&kernel, &VipAddress::local(eth0, addr(vip), prefix))
                    .await
                    .unwrap();
            }
        };
        let removals = vips.map(|(vip, prefix_len, _)| AddressChange::Remove {
            link: eth0,
            ip: addr(vip),
            prefix_len,
        });
        let remaining =
            || vips.map(|(vip, ..)| (address_infos("eth0", vip).len(), address_infos("kube-ipvs0", vip).len()));

        add_all().await;
        ip("link add kube-ipvs0 type veth peer name kube-ipvs0-peer");
        // The second round finds the addresses on kube-proxy's interface already.
        for _ in 0..2 {
            for applied in kernel.apply(&removals).await {
                applied.result.unwrap();
            }
            assert_eq!(remaining(), [(0, 1); 2]);
            add_all().await;
        }

        // There they belong to kube-proxy, which removes them when no Service has them.
        let snapshot = kernel.snapshot().await.unwrap();
        let ipvs = snapshot.link_by_name("kube-ipvs0").unwrap().index;
        assert!(snapshot.addresses_on(ipvs).all(|address| !address.is_managed));
        for (vip, _, host) in vips {
            assert_eq!(address_infos("kube-ipvs0", vip)[0]["prefixlen"], host);
        }
    });
}

#[test]
fn removing_primary_vip_keeps_secondaries() {
    in_namespace(async || {
        let kernel = KernelClient::connect().unwrap();
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap();
        for host in 1..=3 {
            let vip = VipAddress::routed(dummy.index, IpAddr::from([10, 190, 0, host]), 24);
            add_vip(&kernel, &vip).await.unwrap();
        }

        remove_address(&kernel, dummy.index, addr("10.190.0.1")).await;
        let remaining: Vec<IpAddr> = kernel
            .snapshot()
            .await
            .unwrap()
            .managed_addresses()
            .map(|address| address.ip)
            .collect();
        assert_eq!(remaining, [addr("10.190.0.2"), addr("10.190.0.3")]);
        assert!(
            ip("route show dev kube-lb0").contains("10.190.0.0/24"),
            "the prefix route stays"
        );
    });
}

#[test]
fn default_interface_has_lowest_metric() {
    in_namespace(async || {
        create_veth_pair();
        ip("address add 192.0.2.1/24 dev far0");
        let kernel = KernelClient::connect().unwrap();
        let default_interface = async |family| {
            let snapshot = kernel.snapshot().await.unwrap();
            snapshot.default_interface(family).map(|link| link.name.clone())
        };

        assert_eq!(default_interface(Family::V4).await, None);
        ip("route add default via 10.31.0.2 metric 200");
        ip("route add default via 10.31.0.3 table 100");
        ip("route add unreachable default metric 5");
        assert_eq!(default_interface(Family::V4).await.as_deref(), Some("eth0"));

        ip("route add default via 192.0.2.2 metric 100");
        assert_eq!(default_interface(Family::V4).await.as_deref(), Some("far0"));

        assert_eq!(default_interface(Family::V6).await, None);
        ip("-6 route add default via 2001:db8::2 dev eth0");
        assert_eq!(default_interface(Family::V6).await.as_deref(), Some("eth0"));

        ip("route add default metric 50 nexthop via 10.31.0.2 nexthop via 192.0.2.2");
        let snapshot = kernel.snapshot().await.unwrap();
        let hops = snapshot
            .default_routes
            .iter()
            .filter(|route| route.metric == 50)
            .count();
        assert_eq!(hops, 2, "one entry per next hop");
    });
}

#[test]
fn subnet_is_unusable_while_its_route_leaves_by_a_dead_link() {
    in_namespace(async || {
        create_veth_pair();
        ip("link add wlan0 up type veth peer name far1");
        ip("link set far1 up");
        ip("address add 10.31.0.9/16 dev wlan0 metric 600");
        let kernel = KernelClient::connect().unwrap();
        let is_offered = async |name: &str| {
            let snapshot = kernel.snapshot().await.unwrap();
            let subnets = snapshot.usable_subnets(snapshot.link_by_name(name).unwrap().index);
            subnets.contains(&"10.31.0.0/16".parse().unwrap())
        };
        assert!(is_offered("eth0").await && is_offered("wlan0").await, "both cards work");

        ip("link set far0 down");
        assert!(!is_offered("wlan0").await, "the first card keeps its route");
        ip("route del 10.31.0.0/16 dev eth0");
        assert!(is_offered("wlan0").await, "that route is gone");

        ip("address add 10.31.7.1/24 dev eth0");
        assert!(
            is_offered("wlan0").await,
            "a dead bridge has a remote part of the subnet"
        );
        ip("address add 10.31.0.3/28 dev eth0");
        assert!(!is_offered("wlan0").await, "the dead card has the node's neighbours");

        ip("link set far0 up");
        ip("link set far1 down");
        assert!(is_offered("eth0").await, "the second card is dead");
    });
}

#[test]
fn snapshot_reflects_link_state() {
    in_namespace(async || {
        create_veth_pair();
        ip("link set eth0 address 02:00:00:00:00:07 arp off");
        let kernel = KernelClient::connect().unwrap();

        let snapshot = kernel.snapshot().await.unwrap();
        let eth0 = snapshot.link_by_name("eth0").unwrap();
        assert_eq!((eth0.kind.as_str(), eth0.mac), ("veth", Some([2, 0, 0, 0, 0, 7])));
        assert!(eth0.is_running() && eth0.is_noarp && !eth0.is_loopback);
        assert!(snapshot.link_by_name("lo").unwrap().is_loopback);
        assert_eq!(
            snapshot.usable_subnets(eth0.index),
            ["10.31.0.0/16", "2001:db8::/64"]
                .iter()
                .map(|text| text.parse().unwrap())
                .collect()
        );

        ip("link set far0 down");
        let snapshot = kernel.snapshot().await.unwrap();
        assert!(!snapshot.link_by_name("eth0").unwrap().is_running(), "no carrier");
    });
}

#[test]
fn only_relevant_kernel_changes_wake_agent() {
    in_namespace(async || {
        create_veth_pair();
        let kernel = KernelClient::connect().unwrap();

        for command in [
            "address add 10.31.0.64/16 dev eth0",
            "address del 10.31.0.64/16 dev eth0",
            "address add 2001:db8::64/64 dev eth0 nodad",
            "route add default via 10.31.0.2",
            "-6 route add default via 2001:db8::2 dev eth0",
            "link set far0 down",
            "link set far0 up",
        ] {
            wait_until_quiet(&kernel).await;
            ip(command);
            timeout(WAIT_TIMEOUT, kernel.changed())
                .await
                .unwrap_or_else(|_| panic!("not woken by ip {command}"));
        }

        // Other changes may come late, such as the link-local address of the link that came up: a few tries.
        for _ in 0..5 {
            wait_until_quiet(&kernel).await;
            ip("route add 203.0.113.0/24 via 10.31.0.2");
            ip("-6 route add 2001:db8:1::/48 via 2001:db8::2");
            if timeout(Duration::from_millis(300), kernel.changed()).await.is_err() {
                return;
            }
            ip("route del 203.0.113.0/24");
            ip("-6 route del 2001:db8:1::/48");
        }
        panic!("woken by every other route");
    });
}

#[test]
fn only_foreign_address_changes_wake_agent() {
    in_namespace(async || {
        let (kernel, eth0) = kernel_with_eth0().await;
        wait_until_quiet(&kernel).await;

        let v4 = VipAddress::local(eth0, addr("10.31.0.64"), 16);
        let v6 = VipAddress::local(eth0, addr("2001:db8::64"), 64);
        let host_route = VipAddress::routed(eth0, addr("10.99.0.1"), 32);
        let finite = VipAddress {
            valid: AddressLifetime::Seconds(600),
            ..VipAddress::local(eth0, addr("10.31.0.65"), 16)
        };
        let wider = VipAddress { prefix_len: 24, ..v4 };
        let remove = |vip: VipAddress| AddressChange::Remove {
            link: vip.link,
            ip: vip.ip,
            prefix_len: vip.prefix_len,
        };

        for changes in [
            vec![
                AddressChange::Add(v4),
                AddressChange::Add(v6),
                AddressChange::Add(host_route),
                AddressChange::Add(finite),
            ],
            vec![AddressChange::Refresh(finite)],
            vec![AddressChange::Replace {
                old_prefix_len: 16,
                new: wider,
            }],
            vec![remove(wider), remove(host_route), remove(finite)],
            vec![remove(wider)],
            vec![AddressChange::Add(v4), AddressChange::Add(v4)],
        ] {
            for outcome in kernel.apply(&changes).await {
                outcome.result.unwrap();
            }
            let woken = timeout(Duration::from_millis(300), kernel.changed()).await;
            assert!(woken.is_err(), "woken by {changes:?}");
        }

        let cached: Vec<IpAddr> = kernel
            .cached_addresses([v4.ip, v6.ip, host_route.ip])
            .into_iter()
            .map(|address| address.ip)
            .collect();
        assert_eq!(cached, [v4.ip, v6.ip]);

        for command in [
            "address del 10.31.0.64/16 dev eth0",
            "address add 10.31.0.64/16 dev eth0",
            "address del 10.31.0.64/16 dev eth0",
            "address change 2001:db8::64/64 dev eth0 preferred_lft forever valid_lft forever",
            "address del 2001:db8::64/64 dev eth0",
        ] {
            ip(command);
            timeout(WAIT_TIMEOUT, kernel.changed())
                .await
                .unwrap_or_else(|_| panic!("not woken by ip {command}"));
            kernel.snapshot().await.unwrap();
        }
        assert!(kernel.cached_addresses([v4.ip, v6.ip]).is_empty());
    });
}

/// Adds the veth pair `uplink`–`far0`, whose first end has the default route, and returns a client that ignores Pod
/// links.
async fn ignore_pod_links(kernel: KernelClient) -> KernelClient {
    ip("link add uplink up type veth peer name far0");
    ip("link set far0 up");
    ip("address add 10.31.0.1/16 dev uplink");
    ip("route add default via 10.31.0.2");
    kernel.ignore_pod_links(LinkSelection::default()).await;
    kernel
}

/// Adds a link for a Pod as a routing, a bridging and a `ptp` CNI plugin would.
fn start_pods(number: u8) {
    for link in ["routed", "bridged", "ptp"] {
        ip(&format!(
            "link add {link}{number} up type veth peer name {link}{number}-pod"
        ));
        ip(&format!("link set {link}{number}-pod up"));
    }
    ip(&format!("route add 10.245.0.{number}/32 dev routed{number}"));
    ip(&format!("link set bridged{number} master cni0"));
    ip(&format!("address add 10.246.0.1/32 dev ptp{number}"));
    ip(&format!("address add 2001:db8:246::1/128 dev ptp{number}"));
}

#[test]
fn pods_and_learned_routes_cause_no_resync_and_no_scan() {
    in_namespace(async || {
        let kernel = ignore_pod_links(KernelClient::connect_with_direct_routes().unwrap()).await;
        ip("link add cni0 address 02:00:00:00:00:01 up type bridge");
        ip("address add 10.244.0.1/24 dev cni0");
        start_pods(1);
        wait_until_quiet(&kernel).await;
        // The kernel adds a link-local address only after it has reported the carrier, which can take a second.
        tokio::time::sleep(WAIT_TIMEOUT).await;
        wait_until_quiet(&kernel).await;
        let (before, scans) = (kernel.snapshot().await.unwrap(), kernel.scan_count());

        start_pods(2);
        ip("route add 203.0.113.0/24 via 10.31.0.2");
        assert!(timeout(WAIT_TIMEOUT, kernel.changed()).await.is_err(), "Pods start");
        for link in ["routed2", "bridged2", "ptp2"] {
            ip(&format!("link delete {link}"));
        }
        assert!(timeout(WAIT_TIMEOUT / 4, kernel.changed()).await.is_err(), "Pods stop");

        let after = kernel.snapshot().await.unwrap();
        let names: Vec<&str> = after.links.iter().map(|link| link.name.as_str()).collect();
        assert!(!names.contains(&"routed1") && names.contains(&"uplink"), "{names:?}");
        assert_eq!((after, kernel.scan_count()), (before, scans));

        ip("route add 198.51.100.1/32 dev uplink");
        timeout(WAIT_TIMEOUT, kernel.changed()).await.expect("a direct route");
        kernel.snapshot().await.unwrap();
        assert_eq!(kernel.scan_count(), scans + 1);
    });
}

#[test]
fn changes_to_the_nodes_own_veths_are_noticed() {
    in_namespace(async || {
        let kernel = ignore_pod_links(KernelClient::connect().unwrap()).await;
        let complete = KernelClient::connect().unwrap();
        for link in ["second", "third"] {
            ip(&format!("link add {link} up type veth peer name {link}-far"));
        }
        ip("nexthop add id 7 via 10.31.0.7 dev uplink");

        for (command, link) in [
            ("route add default nhid 7 metric 7", "uplink"),
            ("nexthop delete id 7", "uplink"),
            ("address add 10.31.0.9/16 dev uplink", "uplink"),
            ("route replace default via 10.31.0.3", "uplink"),
            ("link set uplink mtu 1400", "uplink"),
            ("link set far0 down", "uplink"),
            // The kernel doesn't report that it removes the default route too.
            ("-4 address flush dev uplink", "uplink"),
            ("link set uplink down", "uplink"),
            ("address add 192.0.2.1/24 dev second", "second"),
            ("route add default dev third", "third"),
            ("link set third down", "third"),
            ("link add br0 type bridge", "br0"),
            ("link add eth1 type veth peer name far1", "eth1"),
            ("link delete second", "second"),
            ("link set third name renamed", "renamed"),
        ] {
            wait_until_quiet(&kernel).await;
            ip(command);
            assert!(timeout(WAIT_TIMEOUT, kernel.changed()).await.is_ok(), "ip {command}");
            wait_until_quiet(&kernel).await;

            let describe = |snapshot: KernelSnapshot| {
                let link = snapshot.link_by_name(link).cloned();
                let on_link = snapshot.addresses_on(link.as_ref().map_or(0, |link| link.index));
                let ipv4: Vec<_> = on_link.filter(|address| address.ip.is_ipv4()).copied().collect();
                (link, ipv4, snapshot.default_routes)
            };
            let expected = describe(complete.snapshot().await.unwrap());
            assert_eq!(describe(kernel.snapshot().await.unwrap()), expected, "ip {command}");
        }
    });
}

#[test]
fn snapshot_needs_no_notification_for_carrier_dummy_or_selection() {
    in_namespace(async || {
        let kernel = ignore_pod_links(KernelClient::connect().unwrap()).await;
        ip("link add routed type veth peer name dmz");
        wait_until_quiet(&kernel).await;
        let find = async |name| kernel.snapshot().await.unwrap().link_by_name(name).cloned();
        assert_eq!((find("routed").await, find("dmz").await), (None, None));

        ip("link set far0 down");
        assert!(!find("uplink").await.unwrap().has_carrier);

        kernel.ensure_dummy("routed").unwrap();
        assert!(find("routed").await.unwrap().is_up);

        let selection = LinkSelection {
            interfaces: ["dmz".to_owned()].into(),
            ..LinkSelection::default()
        };
        kernel.ignore_pod_links(selection).await;
        assert!(find("dmz").await.is_some());
    });
}

/// Waits until no more changes are pending: a link that comes up sends several notifications, and its link-local
/// addresses pass duplicate address detection a second or two later.
async fn wait_until_quiet(kernel: &KernelClient) {
    // The last notification may come just before a snapshot, so a quiet time follows the first good one.
    let mut settled_snapshots = 0;
    while settled_snapshots < 2 {
        while timeout(Duration::from_millis(100), kernel.changed()).await.is_ok() {}
        let snapshot = kernel.snapshot().await.unwrap();
        let is_tentative = snapshot.addresses.iter().any(|address| address.is_tentative);
        settled_snapshots = if is_tentative { 0 } else { settled_snapshots + 1 };
    }
}

#[test]
fn dropped_notifications_count_as_change() {
    in_namespace(async || {
        create_veth_pair();
        let kernel = KernelClient::connect().unwrap();
        wait_until_quiet(&kernel).await;

        // More than the socket's buffer holds. Nothing reads meanwhile, since this blocks the runtime's only thread.
        let mut child = Command::new("ip")
            .args(["-batch", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        {
            use std::io::Write;
            let mut stdin = child.stdin.take().unwrap();
            for round in 0..20_000 {
                let verb = if round % 2 == 0 { "add" } else { "del" };
                writeln!(stdin, "address {verb} 10.31.7.7/16 dev eth0").unwrap();
            }
        }
        assert!(child.wait().unwrap().success());

        timeout(WAIT_TIMEOUT, kernel.changed()).await.unwrap();
        wait_until_quiet(&kernel).await;

        ip("address add 10.31.0.64/16 dev eth0");
        timeout(WAIT_TIMEOUT, kernel.changed())
            .await
            .expect("the subscription lives on");
        assert_eq!(
            find_address(&kernel.snapshot().await.unwrap(), "10.31.0.64").prefix_len,
            16
        );
    });
}

#[test]
fn two_thousand_addresses_change_in_one_batch() {
    in_namespace(async || {
        let kernel = KernelClient::connect().unwrap();
        let dummy = kernel.ensure_dummy("kube-lb0").unwrap();
        let desired: BTreeSet<VipAddress> = (0..1_000_u16)
            .flat_map(|host| {
                let [high, low] = host.to_be_bytes();
                [
                    VipAddress::routed(dummy.index, IpAddr::from([10, 190, high, low]), 32),
                    VipAddress::routed(dummy.index, IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, host]), 128),
                ]
            })
            .collect();

        for (name, desired) in [("added", &desired), ("removed", &BTreeSet::new())] {
            let before = kernel.snapshot().await.unwrap();
            let changes = diff_addresses(desired, &KernelVips::from(&before));
            assert_eq!(changes.len(), 2_000);
            for applied in kernel.apply(&changes).await {
                applied.result.unwrap();
            }

            assert_eq!(
                diff_addresses(desired, &KernelVips::from(&kernel.snapshot().await.unwrap())),
                [],
                "{name}"
            );
        }
    });
}
