//! Decides which VIPs a node hides from its other programs.
//!
//! A local VIP is normally an address of its *uplink*, the interface on which it is announced. A *hidden* VIP is a host
//! address on a link that stays down, so programs that look for the node IP skip it. Linux still answers ARP for it on
//! the uplink.
//!
//! Linux answers neighbour solicitations only for the uplink's own addresses, so a hidden IPv6 VIP is also an *anycast
//! address* of the uplink. That ends with the agent's process, so IPv6 VIPs are hidden only where the node could
//! otherwise not hold them at all.

mod distributions;

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::{AddressRange, Family};
use ipnet::{IpNet, Ipv6Net};
use strum::{Display, EnumString};

pub use self::distributions::{
    KUBESPAN_INTERFACE, MICROK8S_LABEL, has_control_plane_label, is_talos_image, k3s_node_ip_interface,
};
use crate::placement::calico::AddressDetection;
use crate::placement::node_identity::IdentityProgram;

/// Why a VIP is hidden. LBNodes store the variants' names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString)]
pub enum HidingReason {
    Configured,
    AdoptedByCalico,
    AdoptedByFlannel,
    AdoptedByKubelet,
    MicroK8s,
    TalosControlPlane,
    KubeSpan,
    Talos,
    K3s,
    CalicoFirstFound,
}

impl HidingReason {
    pub const fn for_adoption(program: IdentityProgram) -> Self {
        match program {
            IdentityProgram::Calico => Self::AdoptedByCalico,
            IdentityProgram::Flannel => Self::AdoptedByFlannel,
            IdentityProgram::Kubelet => Self::AdoptedByKubelet,
        }
    }

    /// The reason as a phrase for messages.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Configured => "the LBNodeAgent has hidden: true",
            Self::AdoptedByCalico => "Calico has taken a VIP for the node IP before",
            Self::AdoptedByFlannel => "Flannel has taken a VIP for the node IP before",
            Self::AdoptedByKubelet => "the kubelet has taken a VIP for the node IP before",
            Self::MicroK8s => "a single MicroK8s node restarts its containers when its addresses change",
            Self::TalosControlPlane => "Talos restarts etcd when a control-plane node's addresses change",
            Self::KubeSpan => "Talos's KubeSpan would route DSR traffic for it into the tunnel",
            Self::Talos => "Talos would take it for the node IP",
            Self::K3s => "k3s without --node-ip can't start while its --flannel-iface has a second IPv4 address",
            Self::CalicoFirstFound => "Calico's method first-found would take it for the node IP",
        }
    }
}

/// Why a VIP stays on its uplink although there is a reason to hide it. LBNodes store the variants' names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString)]
pub enum HidingObstacle {
    /// Nobody would answer ARP requests for the VIP, or the node's own requests would come from another subnet.
    ArpIgnore,
    /// The node would have no source IP for its own neighbour solicitations.
    NoLinkLocalAddress,
    /// Calico doesn't skip links that are down, and its method would choose the VIP there.
    CalicoMethod,
    CalicoUnreadable,
    NoLink,
}

impl HidingObstacle {
    /// The obstacle as a phrase for messages.
    pub const fn description(self) -> &'static str {
        match self {
            Self::ArpIgnore => "the sysctl arp_ignore, or arp_announce on a link without a node IP, would break ARP",
            Self::NoLinkLocalAddress => "the interface has no IPv6 link-local address",
            Self::CalicoMethod => "Calico's autodetection method would take a hidden VIP for the node IP",
            Self::CalicoUnreadable => "the agent can't read Calico's autodetection method",
            Self::NoLink => "the kernel refuses to set up the link dummy-vip0",
        }
    }

    /// Tells the user how to remove the obstacle.
    pub const fn advice(self, family: Family) -> &'static str {
        match self {
            Self::ArpIgnore => "Set both to 0, unless kube-proxy runs in IPVS mode, whose strictARP sets them",
            Self::NoLinkLocalAddress => "Enable IPv6 link-local addressing on the interface",
            Self::CalicoMethod | Self::CalicoUnreadable => IdentityProgram::Calico.advice(family),
            Self::NoLink => "Load the dummy kernel module, and check the agent's log",
        }
    }
}

/// A distribution whose own programs read the node's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Platform {
    /// Talos gives the kubelet and etcd the lowest address that has global scope and is on a link that is up.
    Talos {
        node_ip: IpAddr,
        /// etcd listens on every visible address in its subnets, and restarts when they change.
        is_control_plane: bool,
        /// `KubeSpan` routes every visible address of another node through its tunnel.
        has_kubespan: bool,
    },
    /// k3s takes the node IP from this uplink. See [`k3s_node_ip_interface`].
    K3s { uplink: u32 },
    /// A single MicroK8s node restarts all containers whenever the output of `hostname -I` changes.
    SingleMicroK8s,
}

/// Everything that determines which of a node's VIPs are hidden. The default value hides none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VipHiding {
    /// The LBNodeAgent's `hidden` field.
    pub configured: Option<bool>,
    pub platform: Option<Platform>,
    pub ipv4: FamilyHiding,
    pub ipv6: FamilyHiding,
    /// Index of the link for hidden VIPs, if it has been set up.
    pub link: Option<u32>,
}

/// The part of [`VipHiding`] that differs between the IP families.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FamilyHiding {
    /// Set once a program has taken a local VIP for this node's IP.
    pub adoption: Option<HidingReason>,
    pub calico: AddressDetection,
    /// The uplinks on which `first-found` would take a VIP, whether or not Calico uses that method.
    pub exposed_links: BTreeSet<u32>,
    /// The uplinks that have [`HidingObstacle::ArpIgnore`] or [`HidingObstacle::NoLinkLocalAddress`].
    pub unsuitable_links: BTreeSet<u32>,
}

/// Where a VIP is hidden, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HiddenVip {
    pub link: u32,
    pub reason: HidingReason,
}

/// The local VIPs that a reason applies to.
#[derive(Clone, Copy)]
enum Selection {
    All,
    Below(IpAddr),
    OnLink(u32),
    OnExposedLinks,
}

impl VipHiding {
    pub const fn in_family(&self, family: Family) -> &FamilyHiding {
        match family {
            Family::V4 => &self.ipv4,
            Family::V6 => &self.ipv6,
        }
    }

    /// The reasons that apply to an IP family on this node, in order of precedence.
    fn rules(&self, family: Family) -> impl Iterator<Item = (HidingReason, Selection)> {
        let by_platform = self.platform.map(|platform| match platform {
            Platform::SingleMicroK8s => (HidingReason::MicroK8s, Selection::All),
            Platform::Talos {
                is_control_plane: true, ..
            } => (HidingReason::TalosControlPlane, Selection::All),
            Platform::Talos { has_kubespan: true, .. } => (HidingReason::KubeSpan, Selection::All),
            Platform::Talos { node_ip, .. } => (HidingReason::Talos, Selection::Below(node_ip)),
            Platform::K3s { uplink } => (HidingReason::K3s, Selection::OnLink(uplink)),
        });
        let FamilyHiding {
            adoption,
            calico,
            exposed_links,
            ..
        } = self.in_family(family);
        let by_calico = ((calico.is_first_found || calico.is_pending) && !exposed_links.is_empty())
            .then_some((HidingReason::CalicoFirstFound, Selection::OnExposedLinks));
        let by_adoption = adoption.map(|reason| (reason, Selection::All));

        let rules = match (self.configured, family) {
            (Some(false), _) => [None; 3],
            (_, Family::V6) => [by_adoption, by_calico, None],
            (Some(true), Family::V4) => [Some((HidingReason::Configured, Selection::All)), None, None],
            (None, Family::V4) => [by_adoption, by_platform, by_calico],
        };
        rules.into_iter().flatten()
    }

    /// The first reason to hide any VIP of an IP family on this node.
    pub fn node_reason(&self, family: Family) -> Option<HidingReason> {
        self.rules(family).map(|(reason, _)| reason).next()
    }

    /// Decides whether to hide a local VIP. `is_on_uplink` says whether the uplink has it now.
    pub fn hide(&self, vip: IpAddr, uplink: u32, is_on_uplink: bool) -> Option<HiddenVip> {
        // The previous agent may have had an obstacle that this one hasn't read yet.
        if is_on_uplink && self.in_family(Family::of(vip)).calico.is_pending {
            return None;
        }
        self.hide_range(IpNet::from(vip).into(), uplink)
    }

    /// Whether the node hides every IPv6 VIP that it adds for an uplink, which makes it an anycast address.
    pub fn hides_ipv6_on(&self, uplink: u32) -> bool {
        self.hide_range(IpNet::V6(Ipv6Net::default()).into(), uplink).is_some()
    }

    /// Returns `None` unless all VIPs of a range are hidden.
    fn hide_range(&self, range: AddressRange, uplink: u32) -> Option<HiddenVip> {
        let family = range.family();
        let (reason, _) = self.rules(family).find(|(_, selection)| match selection {
            Selection::All => true,
            Selection::Below(node_ip) => range.last() < *node_ip,
            Selection::OnLink(link) => *link == uplink,
            Selection::OnExposedLinks => self.in_family(family).exposed_links.contains(&uplink),
        })?;

        if self.obstacle(range, uplink).is_some() {
            return None;
        }
        self.link.map(|link| HiddenVip { link, reason })
    }

    /// Why some VIPs of a range on `uplink` can't be hidden.
    pub fn obstacle(&self, range: AddressRange, uplink: u32) -> Option<HidingObstacle> {
        let FamilyHiding {
            calico,
            unsuitable_links,
            ..
        } = self.in_family(range.family());
        let by_uplink = match range.family() {
            Family::V4 => HidingObstacle::ArpIgnore,
            Family::V6 => HidingObstacle::NoLinkLocalAddress,
        };
        let is_in_cidr = calico.cidrs.iter().any(|cidr| range.overlaps(&(*cidr).into()));
        [
            (unsuitable_links.contains(&uplink), by_uplink),
            (calico.sees_hidden_link || is_in_cidr, HidingObstacle::CalicoMethod),
            (calico.is_unreadable, HidingObstacle::CalicoUnreadable),
            (self.link.is_none(), HidingObstacle::NoLink),
        ]
        .into_iter()
        .find_map(|(applies, obstacle)| applies.then_some(obstacle))
    }

    /// Whether a routed VIP gets `link` scope, which Talos skips. Its link must be up, so it can't be hidden.
    ///
    /// An aggregated VIP never does. Linux requires one scope for all addresses of a prefix, so they could only change
    /// together, and an agent that doesn't know the scope could add no further VIP.
    pub fn narrows_scope(&self, vip: IpAddr, prefix_len: u8) -> bool {
        let is_below_node = matches!(self.platform, Some(Platform::Talos { node_ip, .. }) if vip < node_ip);
        is_below_node && vip.is_ipv4() && prefix_len == 32 && self.configured != Some(false)
    }
}

#[cfg(test)]
mod tests;
