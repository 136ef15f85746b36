//! Detects a program that has taken a VIP for the node's own address. Other nodes then lose their way to this one.
//!
//! Calico and the kubelet choose again while they run, and would take the next VIP. So the node withholds all VIPs of
//! that kind and family. Nothing on the Node shows that their setting was corrected, so this lasts until the agent
//! restarts. Flannel chooses only at its start, so the guard only reports it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::Family;
use crds::problem::ProblemReason;
use decisions::placement::node_identity::IdentityProgram;
use ipnet::IpNet;

use super::context::Context;
use crate::vips::kernel::KernelSnapshot;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum VipKind {
    Local,
    Routed,
}

type TakenVip = (IdentityProgram, IpAddr);

const LOCAL_VIPS: [(Family, VipKind); 2] = [(Family::V4, VipKind::Local), (Family::V6, VipKind::Local)];

#[derive(Debug, Default)]
pub(super) struct IdentityGuard {
    /// The VIPs that stay off this node, each with the first cause.
    withheld: BTreeMap<(Family, VipKind), TakenVip>,
    /// A VIP that is taken now.
    taken: Option<TakenVip>,
}

impl IdentityGuard {
    /// Hides the places in `kernel` from which a program has taken a VIP.
    pub(super) fn withhold_vips(&mut self, ctx: &Context, kernel: &mut KernelSnapshot) {
        let previous_problem = self.problem();
        let mut taken_vips = find_taken_vips(ctx, kernel);
        self.taken = taken_vips.first().copied();

        // Agents find each other by their InternalIPs. Of those that stay alone, only the first may have local VIPs.
        let is_kubelet = |(program, _): &TakenVip| *program == IdentityProgram::Kubelet;
        let yields_local_vips = taken_vips.iter().any(is_kubelet)
            && ctx.other_members().next().is_none()
            && ctx.peers.keys().any(|name| name.as_str() < ctx.node_name());

        taken_vips.retain(|(program, _)| should_withhold(ctx, *program));
        for (program, ip) in taken_vips {
            let mut places = vec![(Family::of(ip), vip_kind(kernel, ip))];
            // The gossip ends with this address, and an agent without members would take all local VIPs.
            if ip == ctx.settings.host {
                places.extend(LOCAL_VIPS);
            }
            for place in places {
                self.withheld.entry(place).or_insert((program, ip));
            }
        }

        let yielded = LOCAL_VIPS.iter().filter(|_| yields_local_vips);
        for &(family, kind) in self.withheld.keys().chain(yielded) {
            match kind {
                VipKind::Routed => _ = kernel.withheld_routed.insert(family),
                VipKind::Local => {
                    let mut subnets = link_subnets(kernel);
                    subnets.retain(|(_, net)| Family::of(net.addr()) == family);
                    kernel.damped_subnets.extend(subnets);
                    kernel.group_ranges.retain(|range| range.range.family() != family);
                }
            }
        }

        let problem = self.problem();
        if let Some((_, message)) = problem.as_ref().filter(|_| problem != previous_problem) {
            tracing::warn!("{message}");
        }
    }

    /// Describes the first VIP that a program took, and the correction.
    pub(super) fn problem(&self) -> Option<(ProblemReason, String)> {
        let (program, ip) = self.withheld.values().next().copied().or(self.taken)?;
        let (reason, effect) = match program {
            IdentityProgram::Calico => (ProblemReason::Calico, "breaks the Pod network"),
            IdentityProgram::Flannel => (ProblemReason::NodeAddress, "cuts its Pods off from other nodes"),
            IdentityProgram::Kubelet => (ProblemReason::NodeAddress, "makes it the Node's InternalIP"),
        };
        let cause = format!(
            "{} took {ip}, an address of a Service, for this node's own, which {effect}",
            program.name()
        );
        let advice = program.advice(Family::of(ip));
        if self.withheld.is_empty() {
            return Some((reason, format!("{cause}. {advice}")));
        }

        let places: Vec<_> = self
            .withheld
            .keys()
            .map(|(family, kind)| format!("{kind} {family}"))
            .collect();
        let message = format!(
            "{cause}. So the node announces no {} address. {advice}. Then restart the DaemonSet lbnodeagent",
            places.join(" or ")
        );
        Some((reason, message))
    }
}

/// The VIPs among the addresses that programs use for this node. A Service may also have one of the node's real
/// addresses.
fn find_taken_vips(ctx: &Context, kernel: &KernelSnapshot) -> Vec<TakenVip> {
    let Some(node) = ctx.cluster.node(ctx.node_name()) else {
        return Vec::new();
    };
    let is_vip = |ip: IpAddr| ctx.cluster.managed_services().has_vip(ip) && !kernel.foreign_addresses().contains(&ip);

    // Some cloud providers list all addresses of a node, and its own is still among them.
    let internal_ips = || node.internal_ips.iter().copied();
    let lacks_own = |ip: &IpAddr| internal_ips().all(|other| other.is_ipv4() != ip.is_ipv4() || is_vip(other));
    let kubelet_ips = internal_ips().filter(lacks_own).chain([ctx.settings.host]);

    let by_kubelet = kubelet_ips.map(|ip| (IdentityProgram::Kubelet, ip));
    by_kubelet
        .chain(node.plugin_ips.iter().copied())
        .filter(|(_, ip)| is_vip(*ip))
        .collect()
}

fn should_withhold(ctx: &Context, program: IdentityProgram) -> bool {
    match program {
        IdentityProgram::Calico => true,
        // The only node of a cluster is reachable at any VIP.
        IdentityProgram::Kubelet => !ctx.cluster.peer_addresses().is_empty(),
        IdentityProgram::Flannel => false,
    }
}

fn vip_kind(kernel: &KernelSnapshot, ip: IpAddr) -> VipKind {
    let on_links = link_subnets(kernel);
    let on_links = on_links.iter().chain(&kernel.damped_subnets).map(|(_, net)| *net);
    let of_groups = kernel.group_ranges.iter().map(|range| range.subnet);
    let is_local = on_links.chain(of_groups).any(|net| net.contains(&ip));
    if is_local { VipKind::Local } else { VipKind::Routed }
}

fn link_subnets(kernel: &KernelSnapshot) -> Vec<(u32, IpNet)> {
    let links = kernel.links.iter().map(|link| link.index);
    let subnets = |link| kernel.usable_subnets(link).into_iter().map(move |net| (link, net));
    links.flat_map(subnets).collect()
}
