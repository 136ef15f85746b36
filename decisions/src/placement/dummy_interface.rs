//! Chooses the dummy interface for a routed VIP.
//!
//! A node normally has one, which its LBNodeAgent names. If that is `kube-lb0`, the node can also have `dummy-lb0`,
//! which keeps VIPs out of Calico's sight. See [`calico`](super::calico).
//!
//! On a node with Cilium, the interface is a veth pair. Cilium's kube-proxy replacement serves all node ports and host
//! ports on one address per IP family of each dummy link that is up, and it does so before the port filter runs. It
//! skips a veth without a default route, whereas routing daemons treat both kinds alike.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use crds::lbnodeagent::{CALICO_DUMMY_INTERFACE, DUMMY_INTERFACE};

use super::kernel::{KernelAddress, KernelSnapshot};

/// Returns the interfaces that can hold routed VIPs, given the LBNodeAgent's `dummyInterface`.
pub fn dummy_interfaces(configured: &str) -> impl Iterator<Item = &str> + Clone {
    let second = (configured == DUMMY_INTERFACE).then_some(CALICO_DUMMY_INTERFACE);
    std::iter::once(configured).chain(second)
}

/// Whether the interface `name` must be created as a veth pair, on a node with Cilium.
///
/// Replacing a dummy link withdraws its routes for a moment, so a link with VIPs stays until it is empty. The exception
/// is a link from before Cilium's first start, as after a boot, because the node's Pods had no network until then.
pub fn needs_veth_pair(kernel: &KernelSnapshot, name: &str, has_cilium_just_started: bool) -> bool {
    let Some(link) = kernel.link_by_name(name) else {
        return true;
    };
    let can_be_dropped = |address: &KernelAddress| {
        let is_link_local = matches!(address.ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        is_link_local || (address.is_managed && has_cilium_just_started)
    };
    link.kind == "dummy" && link.master.is_none() && kernel.addresses_on(link.index).all(can_be_dropped)
}

/// The IP families whose routed VIPs go to `dummy-lb0` instead of `kube-lb0`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DivertedFamilies {
    /// The families whose new VIPs go there.
    pub new: BTreeSet<Family>,
    /// The families whose VIPs go there even if they are already on `kube-lb0`.
    pub existing: BTreeSet<Family>,
}

impl DivertedFamilies {
    /// Returns the interface for a routed VIP. `is_on` says whether the VIP is already on an interface. A VIP normally
    /// stays where it is, because the routing daemon is known to advertise it from there.
    pub fn interface_for<'a>(&self, configured: &'a str, vip: IpAddr, is_on: impl Fn(&str) -> bool) -> &'a str {
        let family = Family::of(vip);
        let is_diverted = self.existing.contains(&family)
            || is_on(CALICO_DUMMY_INTERFACE)
            || (self.new.contains(&family) && !is_on(DUMMY_INTERFACE));
        if is_diverted && configured == DUMMY_INTERFACE {
            CALICO_DUMMY_INTERFACE
        } else {
            configured
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::kernel::Link;

    #[test]
    fn dummy_link_is_replaced_only_if_nothing_depends_on_it() {
        assert!(needs_veth_pair(&KernelSnapshot::default(), "kube-lb0", false));

        for (name, kind, master, ip, is_managed, has_cilium_just_started, expected) in [
            ("empty", "dummy", None, "fe80::1", false, false, true),
            ("after an upgrade", "dummy", None, "192.0.2.1", true, false, false),
            ("after a boot", "dummy", None, "192.0.2.1", true, true, true),
            ("the user's address", "dummy", None, "192.0.2.1", false, true, false),
            ("in a VRF", "dummy", Some(3), "fe80::1", false, true, false),
            ("already replaced", "veth", None, "fe80::1", false, true, false),
        ] {
            let kernel = KernelSnapshot {
                links: vec![Link {
                    index: 9,
                    name: "kube-lb0".into(),
                    kind: kind.into(),
                    master,
                    ..Link::default()
                }],
                addresses: vec![KernelAddress {
                    is_managed,
                    ..KernelAddress::new(9, ip.parse().unwrap(), 32)
                }],
                ..KernelSnapshot::default()
            };
            let is_needed = needs_veth_pair(&kernel, "kube-lb0", has_cilium_just_started);
            assert_eq!(is_needed, expected, "{name}");
        }
    }

    #[test]
    fn vip_stays_on_its_interface_unless_existing_ones_are_diverted() {
        use Family::{V4, V6};

        for (configured, new, existing, current, expected) in [
            ("kube-lb0", None, None, "", "kube-lb0"),
            ("kube-lb0", Some(V4), None, "", "dummy-lb0"),
            ("kube-lb0", Some(V6), Some(V6), "", "kube-lb0"),
            ("kube-lb0", Some(V4), None, "kube-lb0", "kube-lb0"),
            ("kube-lb0", Some(V4), Some(V4), "kube-lb0", "dummy-lb0"),
            ("kube-lb0", None, None, "dummy-lb0", "dummy-lb0"),
            ("lb1", Some(V4), Some(V4), "dummy-lb0", "lb1"),
        ] {
            let diverted = DivertedFamilies {
                new: new.into_iter().collect(),
                existing: existing.into_iter().collect(),
            };
            let interface = diverted.interface_for(configured, [192, 0, 2, 1].into(), |name| name == current);
            assert_eq!(interface, expected, "{configured}, {diverted:?}, on {current:?}");
        }
    }
}
