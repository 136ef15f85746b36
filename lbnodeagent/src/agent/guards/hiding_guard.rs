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
use crds::{AddressRange, Announce};
use decisions::Uptime;
use decisions::placement::calico::{Ipv4Detection, is_unnumbered_candidate};
use decisions::placement::config::NodeConfig;
use decisions::placement::hiding::{
    HidingObstacle, HidingReason, KUBESPAN_INTERFACE, MICROK8S_LABEL, Platform, VipHiding, has_control_plane_label,
};
use decisions::placement::node_identity::IdentityProgram;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan;
use ipnet::IpNet;
use linux::kernel::{KernelSnapshot, Link};

use crate::agent::context::Context;
use crate::agent::effect::Effect;
use crate::agent::effect_queue::{EffectQueue, RETRY_DELAY};
use crate::agent::host_operations::HostOperations;

/// The time between readings of `arp_ignore`. The kernel doesn't report its changes.
const ARP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time between attempts to set up the link.
const LINK_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The link's alias while it records no adoption. Otherwise the alias is the [`HidingReason`].
const PLAIN_ALIAS: &str = "HiddenVIPs";

#[derive(Debug, Default)]
pub(crate) struct HidingGuard {
    adoption: Option<HidingReason>,
    /// `None` unless this node has a reason to hide VIPs.
    active: Option<ActiveHiding>,
}

#[derive(Debug)]
struct ActiveHiding {
    reason: HidingReason,
    obstacle: Option<HidingObstacle>,
    /// The names of the links on which IPv4 VIPs are announced.
    uplinks: BTreeMap<u32, String>,
    /// The uplinks that have an IPv4 address of the node.
    numbered: BTreeSet<u32>,
    links_ignoring_arp: BTreeSet<u32>,
    next_check: Uptime,
}

impl HidingGuard {
    /// Remembers that a program has taken a local IPv4 VIP for the node IP.
    pub(crate) fn record_adoption(&mut self, program: IdentityProgram) {
        self.adoption.get_or_insert(HidingReason::for_adoption(program));
    }

    /// Decides which VIPs are hidden, and creates or removes their link.
    pub(crate) fn decide(
        &mut self,
        ctx: &Context,
        (network, config): (&NodeNetwork, &NodeConfig),
        calico: &Ipv4Detection,
        host: &mut impl HostOperations,
        effects: &mut EffectQueue,
    ) -> VipHiding {
        let (now, kernel) = (ctx.now.uptime, &network.kernel);
        let adoption = recorded_adoption(kernel).or(self.adoption);
        self.adoption = adoption.filter(|_| config.hides_vips != Some(false));

        let uplinks = plan::ipv4_uplinks(network, config);
        let assigned = network.assigned_ranges.iter().map(|range| range.link);
        let is_unnumbered = |index: &u32| uplinks.get(index).is_some_and(|it| is_unnumbered_candidate(kernel, it));
        let mut hiding = VipHiding {
            configured: config.hides_vips,
            platform: detect_platform(ctx, kernel, &uplinks),
            adoption: self.adoption,
            calico: calico.clone(),
            unnumbered_links: assigned.filter(is_unnumbered).collect(),
            ..VipHiding::default()
        };
        let Some(reason) = hiding.node_reason() else {
            self.active = None;
            remove_unused_link(now, network, effects);
            return hiding;
        };

        let alias = self
            .adoption
            .map_or_else(|| PLAIN_ALIAS.to_owned(), |it| it.to_string());
        match host.ensure_hidden_link(&alias) {
            Ok(index) => hiding.link = Some(index),
            Err(error) => {
                tracing::error!(%error, "cannot set up the link for hidden VIPs, will try again");
                effects.requeue_all(now + LINK_RETRY_DELAY);
            }
        }
        let uplinks = uplinks.iter().map(|(index, link)| (*index, link.name.clone()));
        let uplinks: BTreeMap<u32, String> = uplinks.collect();
        let own = kernel.addresses.iter().filter(|address| address.ip.is_ipv4());
        let numbered = own
            .map(|address| address.link)
            .filter(|link| uplinks.contains_key(link));
        let numbered = numbered.collect();
        hiding.links_ignoring_arp = find_links_ignoring_arp(&uplinks, &numbered, host);

        let obstacle = find_obstacle(ctx, network, &hiding, &uplinks);
        if self.active.as_ref().map(|it| (it.reason, it.obstacle)) != Some((reason, obstacle)) {
            tracing::info!(%reason, ?obstacle, "hiding local IPv4 VIPs on {HIDDEN_INTERFACE}");
        }
        self.active = Some(ActiveHiding {
            reason,
            obstacle,
            uplinks,
            numbered,
            links_ignoring_arp: hiding.links_ignoring_arp.clone(),
            next_check: now + ARP_CHECK_INTERVAL,
        });
        hiding
    }

    pub(crate) fn next_deadline(&self) -> Option<Uptime> {
        self.active.as_ref().map(|active| active.next_check)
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
            obstacle: active.obstacle.map(|obstacle| obstacle.to_string()),
        })
    }

    /// Reports that `hidden: true` can't be applied.
    pub(crate) fn problem(&self, node: &str) -> Option<NodeProblem> {
        let active = self
            .active
            .as_ref()
            .filter(|it| it.reason == HidingReason::Configured)?;
        let obstacle = active.obstacle?;
        let message = format!(
            "node {node} leaves VIPs visible despite hidden: true, because {}. {}. Or remove hidden from the LBNodeAgent",
            obstacle.description(),
            obstacle.advice()
        );
        Some(NodeProblem::in_lbnodeagent(None, message))
    }
}

/// The adoption that an agent has recorded on the link for hidden VIPs.
pub(crate) fn recorded_adoption(kernel: &KernelSnapshot) -> Option<HidingReason> {
    kernel.hidden_link()?.alias.parse().ok()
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

/// Returns the first obstacle for any of this node's local IPv4 pools. The node's own addresses stand in for the pools
/// if it has none, or if they come from an external IPAM system.
fn find_obstacle(
    ctx: &Context,
    network: &NodeNetwork,
    hiding: &VipHiding,
    uplinks: &BTreeMap<u32, String>,
) -> Option<HidingObstacle> {
    let groups = ctx
        .cluster
        .groups()
        .values()
        .filter(|it| it.announce != Announce::Remote);
    let pools = groups.flat_map(Group::pools).map(|pool| pool.range);
    let pools = pools.filter(|range| range.first().is_ipv4());
    let placed = pools.filter_map(|range| Some((range, network.uplink_of(range.first())?)));
    let mut ranges: Vec<(AddressRange, u32)> = placed.filter(|(_, link)| uplinks.contains_key(link)).collect();

    if ranges.is_empty() {
        let own = uplinks.keys().flat_map(|link| network.kernel.addresses_on(*link));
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
