//! A node's network as the agent uses it: what the kernel has reported, together with what the agent remembers and has
//! decided. The parts are stored separately, and the methods here combine them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use crds::pool::AddressRange;
use ipnet::IpNet;

use crate::placement::calico;
use crate::placement::dummy_interface::DivertedFamilies;
use crate::placement::eligibility::{Eligibility, Restriction, RestrictionReason, Scope, VipKind};
use crate::placement::hiding::{FamilyHiding, VipHiding};
use crate::placement::kernel::{KernelAddress, KernelSnapshot, KernelVips, Link};

#[derive(Clone, Debug, Default)]
pub struct NodeNetwork {
    /// The kernel's links, addresses and default routes, except for the addresses in `vips`.
    pub kernel: KernelSnapshot,
    /// The VIPs on this node. The agent lists only those that it is currently reconciling, because there can be
    /// thousands.
    pub vips: KernelVips,
    /// The links that have lost their carrier, but count as usable until the takeover delay has expired.
    pub paused_links: BTreeSet<u32>,
    pub uplinks: Uplinks,
    /// The IPv6 prefixes that routers have stopped advertising, each with its link. They count as deprecated.
    pub stale_prefixes: BTreeSet<(u32, IpNet)>,
    /// The ranges that ServiceGroups assign to this node's links. See [`Self::group_ranges`].
    pub assigned_ranges: Vec<GroupRange>,
    pub diverted: DivertedFamilies,
    pub hiding: VipHiding,
    pub eligibility: Eligibility,
}

/// What the agent remembers about the links that lead to the rest of the network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uplinks {
    /// Additional links that are treated as if they had a default route, in order of preference.
    pub fallbacks: Vec<(Family, u32)>,
    /// Links that have had a default route since the agent started.
    pub known: BTreeSet<(Family, u32)>,
    /// The subnets of the node IP's link, if that link has been deleted. They are remembered until another link gets a
    /// node IP, so that their VIPs aren't mistaken for routed VIPs.
    pub deleted_subnets: BTreeSet<IpNet>,
    /// The node IPs that are on loopback, as in a routed fabric. They say nothing about the uplinks.
    pub loopback_ips: BTreeSet<IpAddr>,
}

/// An address range from a ServiceGroup that specifies an interface or a gateway, together with the link that this node
/// uses for the range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupRange {
    pub range: AddressRange,
    pub link: u32,
    /// The node's own subnet on the link if `is_numbered` is set, and otherwise the pool's subnet.
    pub subnet: IpNet,
    /// Whether the node has an address of its own in the subnet.
    pub is_numbered: bool,
    pub gateway: Option<IpAddr>,
}

impl From<KernelSnapshot> for NodeNetwork {
    fn from(kernel: KernelSnapshot) -> Self {
        Self::adopting(kernel, |_| false)
    }
}

impl NodeNetwork {
    /// Builds an unrestricted network whose VIPs include the unmarked addresses that satisfy `should_adopt`. See
    /// [`KernelVips::adopting`].
    pub fn adopting(kernel: KernelSnapshot, should_adopt: impl Fn(&KernelAddress) -> bool) -> Self {
        let vips = KernelVips::adopting(&kernel, should_adopt);
        let adopted: BTreeSet<&KernelAddress> = vips.adopted().collect();
        let others = kernel.addresses.iter();
        let others = others.filter(|address| !address.is_managed && !adopted.contains(address));
        Self {
            kernel: KernelSnapshot {
                addresses: others.copied().collect(),
                ..kernel
            },
            vips,
            ..Self::default()
        }
    }

    /// Whether a link is up, has a carrier or is paused, and isn't released.
    pub fn is_usable(&self, link: &Link) -> bool {
        let has_carrier = link.has_carrier || self.paused_links.contains(&link.index);
        link.is_up && has_carrier && self.eligibility.release_reason(Scope::Link(link.index)).is_none()
    }

    /// The [`KernelSnapshot::usable_subnets`] of a link, without the released ones.
    pub fn usable_subnets(&self, link: u32) -> BTreeSet<IpNet> {
        let mut subnets = self.kernel.usable_subnets(link);
        subnets.retain(|subnet| self.eligibility.subnet_release_reason(link, *subnet).is_none());
        subnets
    }

    /// The subnets that are released by name or by IP family, each with its link and the reason.
    pub fn released_subnets(&self) -> Vec<(u32, IpNet, RestrictionReason)> {
        let mut subnets: BTreeSet<(u32, IpNet)> = self.eligibility.released_subnets().collect();
        if [Family::V4, Family::V6].iter().any(|it| self.is_released(*it)) {
            let on_link = |link: &Link| std::iter::repeat(link.index).zip(self.kernel.usable_subnets(link.index));
            subnets.extend(self.kernel.links.iter().flat_map(on_link));
        }

        let with_reason = |(link, subnet)| Some((link, subnet, self.eligibility.subnet_release_reason(link, subnet)?));
        subnets.into_iter().filter_map(with_reason).collect()
    }

    /// The links that aren't [usable](Self::is_usable).
    pub fn unusable_links(&self) -> impl Iterator<Item = &Link> {
        self.kernel.links.iter().filter(|link| !self.is_usable(link))
    }

    fn is_released(&self, family: Family) -> bool {
        let scope = Scope::Family(family, VipKind::Local);
        self.eligibility.release_reason(scope).is_some()
    }

    /// The assigned ranges, without those in a released IP family.
    pub fn group_ranges(&self) -> impl Iterator<Item = &GroupRange> + Clone {
        let ranges = self.assigned_ranges.iter();
        ranges.filter(|range| !self.is_released(range.range.family()))
    }

    /// The [`Self::group_ranges`] that can be used now, each with its link.
    pub fn usable_group_ranges(&self) -> impl Iterator<Item = (&GroupRange, &Link)> {
        self.group_ranges()
            .filter_map(|range| Some((range, self.usable_link_of(range)?)))
    }

    /// Index of the link for hidden VIPs. It may be newer than the snapshot, or no longer be in use.
    pub fn hidden_link(&self) -> Option<u32> {
        let existing = || self.kernel.hidden_link().map(|link| link.index);
        self.hiding.link.or_else(existing)
    }

    /// The subnets in which this node holds no VIPs because a program has taken one for the node IP, or would.
    pub fn withheld_subnets(&self) -> BTreeSet<IpNet> {
        let of_groups = self.assigned_ranges.iter().filter_map(|range| {
            let reason = self.eligibility.subnet_release_reason(range.link, range.subnet)?;
            Some((range.link, range.subnet, reason))
        });
        let released = self.released_subnets().into_iter().chain(of_groups);
        let withheld = released.filter(|(.., reason)| {
            reason.prevents_adoption() || matches!(reason, RestrictionReason::MistakenForNodeIp(_))
        });
        withheld.map(|(_, subnet, _)| subnet).collect()
    }

    /// The link on which this node would announce a local VIP, even if the link is down or its subnet is released.
    pub fn uplink_of(&self, vip: IpAddr) -> Option<u32> {
        let assigned = self.assigned_ranges.iter().find(|range| range.subnet.contains(&vip));
        let has_subnet = |link: &u32| self.kernel.usable_subnets(*link).iter().any(|net| net.contains(&vip));
        let mut links = self.kernel.links.iter().map(|link| link.index);
        assigned.map(|range| range.link).or_else(|| links.find(has_subnet))
    }

    /// Returns the subnets in which this node's VIPs are anycast addresses.
    pub fn anycast_subnets(&self, subnets: impl Iterator<Item = IpNet>) -> BTreeSet<IpNet> {
        let is_hidden = |subnet: &IpNet| {
            self.uplink_of(subnet.addr())
                .is_some_and(|link| self.hiding.hides_ipv6_on(link))
        };
        subnets
            .filter(|subnet| subnet.addr().is_ipv6() && is_hidden(subnet))
            .collect()
    }

    /// Keeps VIPs off the links on which Calico's `first-found` would adopt them, unless they can be hidden.
    ///
    /// A range on a link without a node IP is released. The node's own IPv6 subnet isn't, because failure detection and
    /// DSR need it, so the node only refuses new VIPs there.
    pub fn restrict_exposed_ranges(&self) -> Vec<Restriction> {
        let is_exposed = |range: &&GroupRange| {
            let family = range.range.family();
            let hiding = self.hiding.in_family(family);
            hiding.calico.is_first_found
                && !range.is_numbered
                && hiding.exposed_links.contains(&range.link)
                && calico::is_searched_first(&self.kernel, range.link, family)
                && self.hiding.hide(range.range.first(), range.link, false).is_none()
        };
        let scope = |range: &GroupRange| Scope::Subnet(range.link, range.subnet);
        let exposed = self.assigned_ranges.iter().filter(is_exposed).map(scope);
        let release = |scope| Restriction::release(scope, RestrictionReason::CalicoFirstFound);
        let mut restrictions: Vec<Restriction> = exposed.map(release).collect();

        let FamilyHiding {
            calico, exposed_links, ..
        } = &self.hiding.ipv6;
        let reason = if calico.is_first_found {
            RestrictionReason::CalicoFirstFound
        } else if calico.is_pending {
            RestrictionReason::CalicoUnread
        } else {
            return restrictions;
        };
        let visible = exposed_links.iter().filter(|link| !self.hiding.hides_ipv6_on(**link));
        restrictions.extend(visible.map(|link| Restriction::keep_only_ipv6(*link, reason)));
        restrictions
    }

    /// Whether [`Self::restrict_exposed_ranges`] has released a range.
    pub fn is_kept_from_calico(&self, range: &GroupRange) -> bool {
        let reason = self.eligibility.release_reason(Scope::Subnet(range.link, range.subnet));
        !range.is_numbered && reason == Some(RestrictionReason::CalicoFirstFound)
    }

    /// A range's link, if it is usable, and the range is neither kept from Calico nor in one of the
    /// [`KernelSnapshot::misrouted_subnets`].
    pub(super) fn usable_link_of(&self, range: &GroupRange) -> Option<&Link> {
        let mut misrouted = self.kernel.misrouted_subnets.iter();
        let is_misrouted = misrouted.any(|(link, subnet)| *link == range.link && range.range.is_inside(*subnet));
        if is_misrouted || self.is_kept_from_calico(range) {
            return None;
        }
        self.kernel.link(range.link).filter(|link| self.is_usable(link))
    }

    /// The links that have a default route in an IP family, followed by that family's [`Uplinks::fallbacks`].
    pub(super) fn default_or_fallback_links(&self, family: Family) -> Vec<&Link> {
        let fallbacks = self.uplinks.fallbacks.iter().filter(|(other, _)| *other == family);
        let fallbacks = fallbacks.filter_map(|(_, index)| self.kernel.link(*index));
        let defaults = self.kernel.default_interfaces(family);
        defaults.into_iter().chain(fallbacks).collect()
    }

    /// The node's own address in `subnet`, which should be one of the [`Self::usable_subnets`]. If the node has
    /// several, returns the kernel's choice of source IP: the first address listed, with deprecated IPv6 addresses as a
    /// last resort.
    pub fn own_address_in(&self, link: u32, subnet: IpNet) -> Option<IpNet> {
        self.kernel
            .preferred_address_in(link, subnet, |address| self.counts_as_deprecated(address))
    }

    /// Whether the node has only deprecated addresses in an IPv6 prefix.
    pub fn is_deprecated(&self, prefix: IpNet) -> bool {
        let own = self.kernel.addresses.iter();
        let mut own = own.filter(|address| address.makes_subnet_usable() && address.subnet() == Some(prefix));
        prefix.addr().is_ipv6() && own.all(|address| self.counts_as_deprecated(address))
    }

    /// A static address stays preferred even if its prefix is stale.
    fn counts_as_deprecated(&self, address: &KernelAddress) -> bool {
        let is_stale = |subnet| self.stale_prefixes.contains(&(address.link, subnet));
        address.is_deprecated || (address.expires_in.is_some() && address.subnet().is_some_and(is_stale))
    }
}
