//! Finds the interface for the control-plane VIP in a snapshot of the kernel's state.

use std::net::IpAddr;

use anyhow::bail;
use ipnet::IpNet;
use linux::kernel::{AddressLifetime, IPVS_INTERFACE, KernelAddress, KernelSnapshot, Link, VipAddress};
use linux::neighbor::{AnnounceTarget, Mac};

use crate::election::ADDRESS_LIFETIME;

/// This node's attachment to the first VIP's subnet. The election restarts if any of these values changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) link: u32,
    pub(crate) interface: String,
    pub(crate) mac: Mac,
    pub(crate) own_address: IpNet,
}

/// The current state of the VIPs on a [`Segment`].
#[derive(Clone, Debug)]
pub(crate) struct SegmentState {
    pub(crate) has_carrier: bool,
    /// The configured VIPs that are in one of the interface's subnets.
    pub(crate) vips: Vec<VipAddress>,
    /// Whether the interface already has an address that `api-address` added.
    pub(crate) is_held: bool,
    /// Whether the IPv4 VIP is the subnet's primary address, in which case the node would use it as its source IP.
    pub(crate) is_primary: bool,
    /// A VIP that another program has added to this node, with the name of its interface.
    pub(crate) foreign: Option<(IpAddr, String)>,
}

impl Segment {
    /// Selects the interface with the most specific subnet that contains the first VIP.
    pub(crate) fn find(mut snapshot: KernelSnapshot, addresses: &[IpAddr]) -> anyhow::Result<(Self, SegmentState)> {
        let (existing, mut own): (Vec<_>, Vec<_>) = std::mem::take(&mut snapshot.addresses)
            .into_iter()
            .partition(|address| addresses.contains(&address.ip));
        // Sort the addresses for a stable choice. The kernel lists the newest IPv6 address first, so this node's
        // identity would otherwise keep changing.
        own.sort_by_key(|address| (address.is_secondary, address.ip));
        snapshot.addresses = own;

        let is_candidate = |link: &&Link| !snapshot.is_enslaved(link) && link.name != IPVS_INTERFACE;
        let candidates = snapshot.links.iter().filter(is_candidate).filter_map(|link| {
            let target = AnnounceTarget::new(link, *addresses.first()?)?;
            let subnet = find_subnet(&snapshot, link.index, target.ip)?;
            Some((link, target.mac, snapshot.own_address_in(link.index, subnet)?))
        });
        let best = candidates
            .rev()
            .max_by_key(|(link, _, own)| (own.prefix_len(), link.is_running()));
        let Some((link, mac, own_address)) = best else {
            bail!(no_subnet_message(&snapshot, addresses));
        };

        let valid = AddressLifetime::Seconds(ADDRESS_LIFETIME.as_secs().try_into()?);
        let vips = addresses.iter().filter_map(|ip| {
            let prefix_len = find_subnet(&snapshot, link.index, *ip)?.prefix_len();
            Some(VipAddress {
                valid,
                ..VipAddress::local(link.index, *ip, prefix_len)
            })
        });
        let (mut held, foreign): (Vec<KernelAddress>, _) =
            existing.into_iter().partition(|address| address.is_control_plane_vip);
        held.retain(|address| address.link == link.index);
        let state = SegmentState {
            has_carrier: link.is_running(),
            vips: vips.collect(),
            is_held: !held.is_empty(),
            is_primary: held.iter().any(|address| address.ip.is_ipv4() && !address.is_secondary),
            // Ignore kube-proxy's IPVS interface, because anyone who can create a Service can get an address added
            // there.
            foreign: foreign
                .into_iter()
                .filter_map(|address| Some((address.ip, snapshot.link(address.link)?.name.clone())))
                .find(|(_, interface)| interface != IPVS_INTERFACE),
        };

        let segment = Self {
            link: link.index,
            interface: link.name.clone(),
            mac,
            own_address,
        };
        Ok((segment, state))
    }

    pub(crate) const fn announce_target(&self, ip: IpAddr) -> AnnounceTarget {
        AnnounceTarget {
            link: self.link,
            mac: self.mac,
            ip,
            is_router: false,
        }
    }
}

/// Returns the most specific subnet on `link` in which `ip` is a valid host address.
fn find_subnet(snapshot: &KernelSnapshot, link: u32, ip: IpAddr) -> Option<IpNet> {
    let is_reserved = |subnet: &IpNet| ip == subnet.network() || (ip.is_ipv4() && ip == subnet.broadcast());
    let containing = snapshot
        .usable_subnets(link)
        .into_iter()
        .filter(|subnet| subnet.contains(&ip) && !is_reserved(subnet));
    containing.max_by_key(IpNet::prefix_len)
}

fn no_subnet_message(snapshot: &KernelSnapshot, addresses: &[IpAddr]) -> String {
    const MAX_NAMED_SUBNETS: usize = 8;

    let subnets = snapshot
        .links
        .iter()
        .filter(|link| !link.is_loopback && !link.is_noarp)
        .flat_map(|link| {
            snapshot
                .usable_subnets(link.index)
                .into_iter()
                .map(|subnet| format!("{subnet} on {}", link.name))
        });
    let subnets = subnets
        .take(MAX_NAMED_SUBNETS)
        .reduce(|list, next| format!("{list}, {next}"));
    format!(
        "{} is not in any subnet of this node: choose an unused host address in the control-plane nodes' subnet, not a \
         node's own (this node has {})",
        addresses.first().map(ToString::to_string).unwrap_or_default(),
        subnets.as_deref().unwrap_or("no other address"),
    )
}

#[cfg(test)]
mod tests {
    use linux::kernel::{KernelAddress, Link};

    use super::*;

    const LINKS: [&str; 8] = ["eth0", "eth1", "down0", "br0", "port0", "lo", "wg0", IPVS_INTERFACE];

    /// Each entry has a link name, an address with its prefix length, and optional flags.
    fn find(entries: &[&str], addresses: &str) -> anyhow::Result<(Segment, SegmentState)> {
        let index = |name: &str| (1..).zip(LINKS).find(|(_, link)| *link == name).unwrap().0;
        let links = LINKS.map(|name| Link {
            index: index(name),
            name: name.to_owned(),
            kind: if name == "br0" { "bridge" } else { "" }.to_owned(),
            is_up: true,
            has_carrier: name != "down0",
            is_loopback: name == "lo",
            is_noarp: name == "wg0",
            mac: Some([2; 6]),
            mtu: None,
            master: (name == "port0").then(|| index("br0")),
            alias: String::new(),
        });
        let entries = entries.iter().map(|entry| {
            let words: Vec<&str> = entry.split(' ').collect();
            let prefix: IpNet = words[1].parse().unwrap();
            KernelAddress {
                is_control_plane_vip: words.contains(&"api"),
                is_managed: words.contains(&"service"),
                is_secondary: words.contains(&"secondary"),
                is_tentative: words.contains(&"tentative"),
                ..KernelAddress::new(index(words[0]), prefix.addr(), prefix.prefix_len())
            }
        });

        let snapshot = KernelSnapshot {
            links: links.into(),
            addresses: entries.collect(),
            ..KernelSnapshot::default()
        };
        let addresses: Vec<IpAddr> = addresses.split(',').map(|ip| ip.parse().unwrap()).collect();
        Segment::find(snapshot, &addresses)
    }

    #[test]
    fn segment_has_narrowest_subnet_and_stable_own_address() {
        // In each case, the last entry is the one that should be selected.
        for (address, entries) in [
            ("10.0.0.5", &["eth0 10.1.0.1/24", "eth1 10.0.0.1/24"][..]),
            ("10.0.0.5", &["eth0 10.0.0.1/16", "eth1 10.0.0.2/24"]),
            ("10.0.0.5", &["eth0 10.0.0.1/16", "eth0 10.0.0.2/24"]),
            ("10.0.0.5", &["eth1 10.0.0.1/24", "eth0 10.0.0.2/24"]),
            ("10.0.0.5", &["down0 10.0.0.1/24", "br0 10.0.0.2/24"]),
            ("10.0.0.5", &["eth0 10.0.0.1/8", "down0 10.0.0.2/24"]),
            ("10.0.0.5", &["port0 10.0.0.1/25", "br0 10.0.0.2/24"]),
            ("10.0.0.5", &["eth0 10.0.0.1/24 secondary", "eth0 10.0.0.2/24"]),
            ("10.0.0.5", &["eth0 10.0.0.1/24 service", "eth0 10.0.0.2/24"]),
            ("10.0.0.255", &["eth0 10.0.0.1/24", "eth0 10.0.0.2/23"]),
            ("fd00::a", &["eth0 fd00::2/64", "eth0 fd00::1/64"]),
            ("fd00::a", &["eth0 fd00::1/64 secondary", "eth0 fd00::2/64"]),
            ("fd00::a", &["eth0 fd00::1/128", "eth0 fd00::2/64"]),
        ] {
            let (segment, state) = find(entries, address).unwrap();
            let found = format!("{} {}", segment.interface, segment.own_address);
            assert_eq!(Some(&found.as_str()), entries.last());
            assert_eq!(state.vips[0].prefix_len, segment.own_address.prefix_len());
            assert_eq!(state.has_carrier, segment.interface != "down0");
        }
    }

    #[test]
    fn address_outside_usable_subnets_is_rejected() {
        for (address, entry) in [
            ("10.0.1.5", "eth0 10.0.0.1/24"),
            ("10.0.0.0", "eth0 10.0.0.1/24"),
            ("10.0.0.255", "eth0 10.0.0.1/24"),
            ("10.0.0.1", "eth0 10.0.0.1/24"),
            ("10.0.0.5", "eth0 10.0.0.5/24 api"),
            ("10.0.0.5", "eth0 10.0.0.1/32"),
            ("10.0.0.5", "lo 10.0.0.1/24"),
            ("10.0.0.5", "wg0 10.0.0.1/24"),
            ("fd00::", "eth0 fd00::1/64"),
            ("fd00::a", "eth0 fd00::1/64 tentative"),
        ] {
            let error = find(&[entry, "eth1 10.9.0.1/24"], address).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{address} is not in any subnet")), "{error}");
            assert!(error.contains("10.9.0.0/24 on eth1"), "{error}");
        }
    }

    #[test]
    fn state_shows_who_added_address() {
        for (entry, is_held, is_primary, foreign) in [
            ("eth0 10.0.0.5/24 api secondary", true, false, None),
            ("eth0 10.0.0.5/24 api", true, true, None),
            ("eth0 fd00::a/64 api", true, false, None),
            ("eth1 10.0.0.5/24 api", false, false, None),
            ("eth0 10.0.0.5/32", false, false, Some("eth0")),
            ("eth0 10.0.0.5/24 service secondary", false, false, Some("eth0")),
            ("lo fd00::a/128", false, false, Some("lo")),
            ("kube-ipvs0 10.0.0.5/32", false, false, None),
        ] {
            let (_, state) = find(&["eth0 10.0.0.1/24", "eth0 fd00::1/64", entry], "10.0.0.5,fd00::a").unwrap();
            let interface = state.foreign.as_ref().map(|(_, interface)| interface.as_str());
            let found = (state.is_held, state.is_primary, interface);
            assert_eq!(found, (is_held, is_primary, foreign), "{entry}");
        }
    }

    #[test]
    fn second_address_needs_subnet_on_same_interface() {
        for (entry, count) in [("eth0 fd00::1/64", 2), ("eth1 fd00::1/64", 1)] {
            let (_, state) = find(&["eth0 10.0.0.1/24", entry], "10.0.0.5,fd00::a").unwrap();
            assert_eq!(state.vips.len(), count, "{entry}");
        }
    }
}
