//! Collects the inputs for [`decisions::placement::hiding`], and manages the link for hidden VIPs.
//!
//! The link's alias records that a program has adopted a VIP, so that the next agent keeps hiding the VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::lbnode::HidingStatus;
use crds::lbnodeagent::HIDDEN_INTERFACE;
use crds::problem::NodeProblem;
use crds::servicegroup::Group;
use crds::{AddressRange, Announce, Family};
use decisions::Uptime;
use decisions::placement::calico::{exposes_ipv4_vips, exposes_ipv6_vips};
use decisions::placement::config::NodeConfig;
use decisions::placement::hiding::{
    FamilyHiding, HidingObstacle, HidingReason, KUBESPAN_INTERFACE, MICROK8S_LABEL, Platform, VipHiding,
    has_control_plane_label,
};
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan;
use ipnet::IpNet;
use linux::kernel::{KernelSnapshot, Link};

use super::calico_guard::{CalicoGuard, calico_ips};
use super::identity_guard::find_local_adopter;
use crate::agent::context::Context;
use crate::agent::effect::Effect;
use crate::agent::effect_queue::{EffectQueue, RETRY_DELAY};
use crate::agent::host_operations::HostOperations;

/// The time between readings of `arp_ignore`. The kernel doesn't report its changes.
const ARP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time between attempts to set up the link.
const LINK_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The link's alias while it records no IPv4 adoption. Otherwise the alias is the [`HidingReason`].
const PLAIN_ALIAS: &str = "HiddenVIPs";
/// Precedes the reason for an IPv6 adoption at the end of the alias.
const IPV6_ALIAS_SEPARATOR: &str = " IPv6:";

#[derive(Debug, Default)]
pub(crate) struct HidingGuard {
    adoptions: Adoptions,
    /// `None` unless this node has a reason to hide VIPs.
    active: Option<ActiveHiding>,
}

/// For each IP family, the first program that has taken a local VIP for the node IP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Adoptions {
    ipv4: Option<HidingReason>,
    ipv6: Option<HidingReason>,
}

impl Adoptions {
    fn from_alias(alias: &str) -> Self {
        let (ipv4, ipv6) = alias.split_once(IPV6_ALIAS_SEPARATOR).unwrap_or((alias, ""));
        Self {
            ipv4: ipv4.parse().ok(),
            ipv6: ipv6.parse().ok(),
        }
    }

    fn from_kernel(kernel: &KernelSnapshot) -> Self {
        kernel
            .hidden_link()
            .map(|link| Self::from_alias(&link.alias))
            .unwrap_or_default()
    }

    fn to_alias(self) -> String {
        let ipv4 = self.ipv4.map_or_else(|| PLAIN_ALIAS.to_owned(), |it| it.to_string());
        match self.ipv6 {
            Some(ipv6) => format!("{ipv4}{IPV6_ALIAS_SEPARATOR}{ipv6}"),
            None => ipv4,
        }
    }

    /// Adds the adoptions that an earlier agent has recorded, and those that the Node shows now.
    fn update(&mut self, ctx: &Context, network: &NodeNetwork) {
        let recorded = Self::from_kernel(&network.kernel);
        let current = |family| find_local_adopter(ctx, network, family).map(HidingReason::for_adoption);
        self.ipv4 = recorded.ipv4.or(self.ipv4).or_else(|| current(Family::V4));
        self.ipv6 = recorded.ipv6.or(self.ipv6).or_else(|| current(Family::V6));
    }
}

#[derive(Debug)]
struct ActiveHiding {
    reason: HidingReason,
    ipv4_obstacle: Option<HidingObstacle>,
    ipv6_obstacle: Option<HidingObstacle>,
    /// The names of the links on which IPv4 VIPs are announced. Empty if only IPv6 VIPs are hidden.
    uplinks: BTreeMap<u32, String>,
    /// The uplinks that have an IPv4 address of the node.
    numbered: BTreeSet<u32>,
    links_ignoring_arp: BTreeSet<u32>,
    next_check: Uptime,
}

impl HidingGuard {
    /// Decides which VIPs are hidden, and creates or removes their link.
    pub(crate) fn decide(
        &mut self,
        ctx: &Context,
        (network, config): (&NodeNetwork, &NodeConfig),
        calico: &CalicoGuard,
        host: &mut impl HostOperations,
        effects: &mut EffectQueue,
    ) -> VipHiding {
        let (now, kernel) = (ctx.now.uptime, &network.kernel);
        self.adoptions.update(ctx, network);
        if config.hides_vips == Some(false) {
            self.adoptions = Adoptions::default();
        }

        let mut hiding = self.collect_reasons(ctx, network, config, calico);
        let ipv4_reason = hiding.node_reason(Family::V4);
        let Some(reason) = ipv4_reason.or_else(|| hiding.node_reason(Family::V6)) else {
            self.active = None;
            remove_unused_link(now, network, effects);
            return hiding;
        };

        match host.ensure_hidden_link(&self.adoptions.to_alias()) {
            Ok(index) => hiding.link = Some(index),
            Err(error) => {
                tracing::error!(%error, "cannot set up the link for hidden VIPs, will try again");
                effects.requeue_all(now + LINK_RETRY_DELAY);
            }
        }
        let links = plan::uplinks_in_family(network, config, Family::V4);
        let ipv4_links = links.iter().filter(|_| ipv4_reason.is_some());
        let uplinks: BTreeMap<u32, String> = ipv4_links.map(|(index, link)| (*index, link.name.clone())).collect();
        let own = kernel.addresses.iter().filter(|address| address.ip.is_ipv4());
        let numbered = own
            .map(|address| address.link)
            .filter(|link| uplinks.contains_key(link));
        let numbered = numbered.collect();
        hiding.ipv4.unsuitable_links = find_links_ignoring_arp(&uplinks, &numbered, host);

        let [ipv4_obstacle, ipv6_obstacle] =
            [Family::V4, Family::V6].map(|family| find_obstacle(ctx, (network, config), &hiding, family));
        let previous = self
            .active
            .as_ref()
            .map(|it| (it.reason, it.ipv4_obstacle, it.ipv6_obstacle));
        if previous != Some((reason, ipv4_obstacle, ipv6_obstacle)) {
            tracing::info!(%reason, ?ipv4_obstacle, ?ipv6_obstacle, "hiding local VIPs on {HIDDEN_INTERFACE}");
        }
        self.active = Some(ActiveHiding {
            reason,
            ipv4_obstacle,
            ipv6_obstacle,
            uplinks,
            numbered,
            links_ignoring_arp: hiding.ipv4.unsuitable_links.clone(),
            next_check: now + ARP_CHECK_INTERVAL,
        });
        hiding
    }

    /// Collects the inputs that need no access to the host.
    fn collect_reasons(
        &self,
        ctx: &Context,
        network: &NodeNetwork,
        config: &NodeConfig,
        calico: &CalicoGuard,
    ) -> VipHiding {
        let kernel = &network.kernel;
        let uplinks = plan::uplinks_in_family(network, config, Family::V4);
        let assigned = network.assigned_ranges.iter().map(|range| range.link);
        let is_exposed = |index: &u32| uplinks.get(index).is_some_and(|link| exposes_ipv4_vips(kernel, link));
        let ipv4 = FamilyHiding {
            adoption: self.adoptions.ipv4,
            calico: calico.detection(Family::V4).clone(),
            exposed_links: assigned.filter(is_exposed).collect(),
            unsuitable_links: BTreeSet::new(),
        };

        let own_ips: Vec<IpAddr> = calico_ips(ctx, ctx.node_name()).collect();
        let ipv6_uplinks = plan::uplinks_in_family(network, config, Family::V6);
        let exposed = ipv6_uplinks
            .values()
            .filter(|link| exposes_ipv6_vips(kernel, link, &own_ips));
        let unsuitable = ipv6_uplinks
            .values()
            .filter(|link| lacks_link_local_address(kernel, link));
        let ipv6 = FamilyHiding {
            adoption: self.adoptions.ipv6,
            calico: calico.detection(Family::V6).clone(),
            exposed_links: exposed.map(|link| link.index).collect(),
            unsuitable_links: unsuitable.map(|link| link.index).collect(),
        };

        VipHiding {
            configured: config.hides_vips,
            platform: detect_platform(ctx, kernel, &uplinks),
            ipv4,
            ipv6,
            link: None,
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Uptime> {
        let active = self.active.as_ref().filter(|active| !active.uplinks.is_empty());
        active.map(|active| active.next_check)
    }

    /// Requests a full sync if `arp_ignore` has changed. kube-proxy's `strictARP` can set it at any time.
    pub(crate) fn check_arp(&mut self, now: Uptime, host: &mut impl HostOperations, effects: &mut EffectQueue) {
        if let Some(active) = self.active.as_mut().filter(|active| active.next_check <= now) {
            active.next_check = now + ARP_CHECK_INTERVAL;
            if find_links_ignoring_arp(&active.uplinks, &active.numbered, host) != active.links_ignoring_arp {
                effects.requeue_all(now);
            }
        }
    }

    /// Removes the link together with its record of an adoption.
    pub(crate) fn remove_link(&mut self, kernel: &KernelSnapshot, effects: &mut EffectQueue) {
        *self = Self::default();
        if kernel.hidden_link().is_some() {
            effects.push(Effect::RemoveDummy(HIDDEN_INTERFACE.to_owned()));
        }
    }

    pub(crate) fn status(&self) -> Option<HidingStatus> {
        self.active.as_ref().map(|active| HidingStatus {
            reason: active.reason.to_string(),
            obstacle: active.ipv4_obstacle.or(active.ipv6_obstacle).map(|it| it.to_string()),
        })
    }

    /// Reports that `hidden: true` can't be applied.
    pub(crate) fn problem(&self, node: &str) -> Option<NodeProblem> {
        let active = self
            .active
            .as_ref()
            .filter(|it| it.reason == HidingReason::Configured)?;
        let obstacle = active.ipv4_obstacle?;
        let message = format!(
            "node {node} leaves VIPs visible despite hidden: true, because {}. {}. Or remove hidden from the LBNodeAgent",
            obstacle.description(),
            obstacle.advice(Family::V4)
        );
        Some(NodeProblem::in_lbnodeagent(None, message))
    }
}

/// An adoption that an agent has recorded on the link for hidden VIPs.
pub(crate) fn recorded_adoption(kernel: &KernelSnapshot) -> Option<HidingReason> {
    let recorded = Adoptions::from_kernel(kernel);
    recorded.ipv4.or(recorded.ipv6)
}

/// A link without carrier doesn't count, because the kernel adds the address when the carrier arrives.
fn lacks_link_local_address(kernel: &KernelSnapshot, link: &Link) -> bool {
    let mut ips = kernel.addresses_on(link.index).map(|address| address.ip);
    link.is_running() && !ips.any(|ip| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
}

fn detect_platform(ctx: &Context, kernel: &KernelSnapshot, uplinks: &BTreeMap<u32, &Link>) -> Option<Platform> {
    let node = ctx.cluster.node(ctx.node_name())?;
    if node.is_talos {
        // Talos may already have replaced the InternalIP with a VIP, but the agent's host address is older.
        let ips = node.internal_ips.iter().copied().chain([ctx.settings.host]);
        let node_ip = ips.filter(IpAddr::is_ipv4).max()?;
        return Some(Platform::Talos {
            node_ip,
            is_control_plane: has_control_plane_label(ctx.cluster.local_labels()),
            has_kubespan: kernel.link_by_name(KUBESPAN_INTERFACE).is_some(),
        });
    }
    if let Some(name) = node.k3s_interface.as_deref() {
        let uplink = uplinks.values().find(|link| link.name == name)?;
        return Some(Platform::K3s { uplink: uplink.index });
    }

    let is_single = ctx.cluster.nodes().nth(1).is_none();
    (is_single && ctx.cluster.local_labels().contains_key(MICROK8S_LABEL)).then_some(Platform::SingleMicroK8s)
}

fn find_links_ignoring_arp(
    uplinks: &BTreeMap<u32, String>,
    numbered: &BTreeSet<u32>,
    host: &mut impl HostOperations,
) -> BTreeSet<u32> {
    let ignoring = uplinks
        .iter()
        .filter(|(index, name)| host.breaks_arp(name, numbered.contains(index)));
    ignoring.map(|(index, _)| *index).collect()
}

/// Returns the first obstacle for any of this node's local pools in an IP family. The node's own addresses stand in for
/// the pools if it has none, or if they come from an external IPAM system.
fn find_obstacle(
    ctx: &Context,
    (network, config): (&NodeNetwork, &NodeConfig),
    hiding: &VipHiding,
    family: Family,
) -> Option<HidingObstacle> {
    hiding.node_reason(family)?;
    let uplinks = plan::uplinks_in_family(network, config, family);
    let groups = ctx
        .cluster
        .groups()
        .values()
        .filter(|it| it.announce != Announce::Remote);
    let pools = groups.flat_map(Group::pools).map(|pool| pool.range);
    let pools = pools.filter(|range| range.family() == family);
    let placed = pools.filter_map(|range| Some((range, network.uplink_of(range.first())?)));
    let mut ranges: Vec<(AddressRange, u32)> = placed.filter(|(_, link)| uplinks.contains_key(link)).collect();

    if ranges.is_empty() {
        let own = uplinks.keys().flat_map(|link| network.kernel.addresses_on(*link));
        let own = own.filter(|address| Family::of(address.ip) == family);
        ranges.extend(own.map(|address| (IpNet::from(address.ip).into(), address.link)));
    }
    ranges
        .into_iter()
        .find_map(|(range, link)| hiding.obstacle(range, link))
}

/// Removes the link for hidden VIPs, once they have returned to their uplinks.
fn remove_unused_link(now: Uptime, network: &NodeNetwork, effects: &mut EffectQueue) {
    let Some(link) = network.kernel.hidden_link() else {
        return;
    };
    if network.vips.iter().any(|vip| vip.link == link.index) {
        effects.requeue_all(now + RETRY_DELAY);
    } else {
        effects.push(Effect::RemoveDummy(HIDDEN_INTERFACE.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use HidingReason::{AdoptedByCalico, AdoptedByKubelet};

    use super::*;

    #[test]
    fn alias_records_the_adoptions_of_both_families() {
        for (alias, ipv4, ipv6) in [
            ("HiddenVIPs", None, None),
            ("AdoptedByCalico", Some(AdoptedByCalico), None),
            ("HiddenVIPs IPv6:AdoptedByKubelet", None, Some(AdoptedByKubelet)),
            (
                "AdoptedByKubelet IPv6:AdoptedByCalico",
                Some(AdoptedByKubelet),
                Some(AdoptedByCalico),
            ),
        ] {
            let adoptions = Adoptions { ipv4, ipv6 };
            assert_eq!(Adoptions::from_alias(alias), adoptions);
            assert_eq!(adoptions.to_alias(), alias);
        }
    }
}
