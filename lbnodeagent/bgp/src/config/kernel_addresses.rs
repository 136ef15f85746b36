//! Reads a kernel snapshot to find the node addresses and VIP prefixes that the routing daemon's configuration depends
//! on.

use std::collections::BTreeSet;
use std::iter::successors;
use std::net::IpAddr;

use crds::Family;
use decisions::placement::dummy_interface::dummy_interfaces;
use decisions::placement::kernel::{IPVS_INTERFACE, KernelAddress, KernelSnapshot};
use ipnet::IpNet;

use super::is_ipv6_link_local;
use crate::status::DaemonKind;

/// Returns the addresses that can be a session's source IP. Addresses on the default route's interface come first, and
/// permanent addresses come before expiring ones.
pub(super) fn host_addresses(kernel: &KernelSnapshot) -> Vec<(IpAddr, String)> {
    let ipvs = kernel.link_by_name(IPVS_INTERFACE).map(|link| link.index);
    let mut addresses: Vec<&KernelAddress> = kernel.addresses.iter().collect();
    addresses.retain(|address| Some(address.link) != ipvs && is_stable_source(address));

    addresses.sort_by_cached_key(|address| {
        let default = kernel.default_interface(Family::of(address.ip));
        let is_on_other_link = default.is_none_or(|link| link.index != address.link);
        let expires = address.expires_in.is_some();
        (is_on_other_link, address.is_secondary, expires, address.ip)
    });

    let with_interface = |address: &KernelAddress| {
        let link = kernel.links.iter().find(|link| link.index == address.link);
        (address.ip, link.map(|link| link.name.clone()).unwrap_or_default())
    };
    addresses.into_iter().map(with_interface).collect()
}

fn is_stable_source(address: &KernelAddress) -> bool {
    let can_move = address.is_managed || address.is_control_plane_vip;
    let has_local_scope = address.ip.is_loopback() || is_ipv6_link_local(address.ip);
    let is_transient = address.ip.is_ipv6()
        && (address.is_secondary || address.is_deprecated || address.is_tentative || address.is_dad_failed);
    !can_move && !has_local_scope && !is_transient
}

fn advertised_addresses<'a>(
    kernel: &'a KernelSnapshot,
    interface: &str,
) -> impl Iterator<Item = &'a KernelAddress> + use<'a> {
    let links: Vec<_> = dummy_interfaces(interface)
        .filter_map(|name| kernel.link_by_name(name))
        .collect();
    links
        .into_iter()
        .filter(|link| link.is_up)
        .flat_map(|link| kernel.addresses_on(link.index))
        .filter(|address| !is_ipv6_link_local(address.ip))
}

const fn is_aggregated(address: &KernelAddress) -> bool {
    address.prefix_len < Family::of(address.ip).bits()
}

/// Returns the addresses on `interface` that are advertised as part of a wider prefix. The results keep their host
/// bits.
pub(super) fn aggregated_addresses(kernel: &KernelSnapshot, interface: &str) -> Vec<IpNet> {
    advertised_addresses(kernel, interface)
        .filter(|address| is_aggregated(address))
        .filter_map(|address| IpNet::new(address.ip, address.prefix_len).ok())
        .collect()
}

/// Returns the subnets of all VIPs whose prefix is shorter than /32 or /128. VIPs on every interface count, because a
/// local VIP can later become a routed one.
pub(super) fn vip_subnets(kernel: &KernelSnapshot) -> BTreeSet<IpNet> {
    let vips = kernel.managed_addresses().filter(|address| is_aggregated(address));
    vips.filter_map(KernelAddress::subnet).collect()
}

/// Returns the prefixes on `interface` that must be listed explicitly in the daemon's configuration. `seen_subnets`
/// holds all [`vip_subnets`] seen since the Pod started.
///
/// For FRR, the list is kept as short as possible, because FRR doesn't withdraw a listed prefix until the sidecar
/// removes it.
pub(super) fn explicit_prefixes(
    kernel: &KernelSnapshot,
    interface: &str,
    kind: DaemonKind,
    seen_subnets: &BTreeSet<IpNet>,
) -> BTreeSet<IpNet> {
    let was_aggregated =
        |ip: IpAddr| successors(Some(ip.into()), IpNet::supernet).any(|net| seen_subnets.contains(&net));
    let needed = advertised_addresses(kernel, interface).filter(|address| match kind {
        // BIRD withdraws a connected prefix when any one of its addresses is removed, even if others remain.
        DaemonKind::Bird => is_aggregated(address),
        // FRR 10 doesn't create a connected route for an address with the `noprefixroute` flag.
        DaemonKind::Frr if address.has_no_prefix_route => true,
        // In FRR 10, zebra keeps a removed address's local route if the subnet still has other addresses. If the
        // address is later added back with a host prefix, that stale route hides the connected route from
        // `redistribute connected`.
        DaemonKind::Frr => !is_aggregated(address) && was_aggregated(address.ip),
    });
    needed.filter_map(KernelAddress::subnet).collect()
}

#[cfg(test)]
mod tests {
    use decisions::placement::kernel::Link;

    use super::*;

    #[test]
    fn vips_and_api_address_are_no_session_source() {
        let [vip, api_address, own] =
            ["fd00::1", "fd00::2", "fd00::11"].map(|ip| KernelAddress::new(1, ip.parse().unwrap(), 64));
        let vip = KernelAddress {
            is_managed: true,
            ..vip
        };
        let api_address = KernelAddress {
            is_control_plane_vip: true,
            ..api_address
        };

        let kernel = KernelSnapshot {
            addresses: vec![vip, api_address, own],
            ..KernelSnapshot::default()
        };
        assert_eq!(host_addresses(&kernel), [(own.ip, String::new())]);
    }

    #[test]
    fn frr_lists_only_host_routes_that_were_aggregated() {
        let kernel_with = |vips: [&str; 4]| {
            let addresses = vips.map(|vip| vip.parse::<IpNet>().unwrap()).map(|vip| KernelAddress {
                is_managed: true,
                ..KernelAddress::new(1, vip.addr(), vip.prefix_len())
            });
            let link = Link {
                index: 1,
                name: "kube-lb0".into(),
                is_up: true,
                ..Link::default()
            };
            KernelSnapshot {
                links: vec![link],
                addresses: addresses.into(),
                ..KernelSnapshot::default()
            }
        };
        let before = kernel_with(["10.0.0.5/24", "fd00::5/64", "10.1.0.5/32", "10.2.0.5/24"]);
        let after = kernel_with(["10.0.0.5/32", "fd00::5/128", "10.1.0.5/32", "10.2.0.5/24"]);

        let listed = explicit_prefixes(&after, "kube-lb0", DaemonKind::Frr, &vip_subnets(&before));
        assert_eq!(format!("{listed:?}"), "{10.0.0.5/32, fd00::5/128}");
    }
}
