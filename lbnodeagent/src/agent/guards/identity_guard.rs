//! Detects when the kubelet or a CNI plugin has mistaken a VIP for the node IP, which makes this node unreachable for
//! other nodes.
//!
//! Calico and the kubelet keep re-detecting the node IP, so they would just pick another VIP if only that one were
//! removed. If it is a local VIP, [`hiding_guard`](super::hiding_guard) hides all in its family. Otherwise, or if that
//! fails, the node stops holding all VIPs of the same kind (local or routed) and IP family. The Node object doesn't show
//! when the program's configuration has been fixed, so the restriction lasts until the agent restarts. Flannel only
//! detects the node IP at startup, so no VIPs are withheld for it.
//!
//! If Calico is known to use `first-found`, [`calico_guard`](super::calico_guard) moves the routed VIPs out of its sight
//! instead, and a restriction on local VIPs ends when another method has rolled out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use crds::problem::{NodeProblem, ProblemReason};
use decisions::Uptime;
use decisions::placement::eligibility::{Restriction, RestrictionReason, Scope, VipKind};
use decisions::placement::node_identity::IdentityProgram;
use decisions::placement::node_network::NodeNetwork;
use linux::kernel::KernelSnapshot;

use crate::agent::context::Context;
use crate::agent::effect_queue::EffectQueue;

type TakenVip = (IdentityProgram, IpAddr);

const LOCAL_VIPS: [(Family, VipKind); 2] = [(Family::V4, VipKind::Local), (Family::V6, VipKind::Local)];
/// How long a program may keep using a VIP that is out of its sight. Calico detects the node IP once a minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(3);

#[derive(Debug, Default)]
pub(crate) struct IdentityGuard {
    /// The kinds of VIP (local or routed, in each IP family) that are kept off this node. Each entry names the program
    /// that first mistook such a VIP for the node IP, and that VIP.
    withheld: BTreeMap<(Family, VipKind), TakenVip>,
    /// A VIP that the kubelet or the CNI plugin is currently using as the node IP.
    taken: Option<TakenVip>,
    /// The IP families in which Calico's restrictions end once it no longer uses `first-found`.
    awaits_new_method: BTreeSet<Family>,
    recovery: RecoveryTimer,
}

/// Detects a program that keeps using a VIP although it should be out of its sight.
#[derive(Debug, Default)]
struct RecoveryTimer {
    deadline: Option<Uptime>,
    /// Once set, this stays set, because the program evidently finds hidden VIPs too.
    has_expired: bool,
}

impl RecoveryTimer {
    fn update(&mut self, now: Uptime, is_vip_in_use: bool) {
        self.has_expired |= is_vip_in_use && self.deadline.is_some_and(|deadline| deadline <= now);
        let deadline = self.deadline.unwrap_or(now + RECOVERY_TIMEOUT);
        self.deadline = (is_vip_in_use && !self.has_expired).then_some(deadline);
    }
}

impl IdentityGuard {
    /// If Calico or the kubelet has mistaken a VIP for the node IP, releases all VIPs of the same IP family and kind
    /// (local or routed). See `should_withhold` for the exceptions. `first_found` has the IP families that Calico
    /// detects with that method.
    pub(crate) fn find_restrictions(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        first_found: &BTreeSet<Family>,
        effects: &mut EffectQueue,
    ) -> Vec<Restriction> {
        let previous_problem = self.problem();
        let mut taken_vips = find_taken_vips(ctx, &network.kernel);
        self.taken = taken_vips.first().copied();

        // Agents find each other by their InternalIPs, so an agent whose InternalIP is a VIP may never find its peers.
        // Until it finds them, it may only hold local VIPs if its node name sorts before all others.
        let is_kubelet = |(program, _): &TakenVip| *program == IdentityProgram::Kubelet;
        let yields_local_vips = taken_vips.iter().any(is_kubelet)
            && ctx.other_members().next().is_none()
            && ctx.peers.keys().any(|name| name.as_str() < ctx.node_name());

        taken_vips.retain(|(program, _)| should_withhold(ctx, *program));
        self.resume_after_new_method(first_found, &taken_vips);
        self.await_recovery(ctx, network, &mut taken_vips, effects);
        for (program, ip) in taken_vips {
            let mut places = vec![(Family::of(ip), vip_kind(network, ip))];
            // Removing the gossip address cuts this agent off from its peers, and an agent without peers would take
            // every local VIP.
            if ip == ctx.settings.host {
                places.extend(LOCAL_VIPS);
            }
            for place in places {
                self.withheld.entry(place).or_insert((program, ip));
            }
        }
        // Routed VIPs can stay if they are on `dummy-lb0`, or may be about to move there.
        self.withheld.retain(|(family, kind), (program, _)| {
            let scope = Scope::Family(*family, VipKind::Routed);
            let may_move = first_found.contains(family) || network.eligibility.keep_only_reason(scope).is_some();
            !(*program == IdentityProgram::Calico && *kind == VipKind::Routed && may_move)
        });

        let problem = self.problem();
        if let Some(NodeProblem { message, .. }) = problem.as_ref().filter(|_| problem != previous_problem) {
            tracing::warn!("{message}");
        }

        let mut withheld: Vec<_> = self.withheld.iter().map(|(place, (by, _))| (*place, *by)).collect();
        if yields_local_vips {
            withheld.extend(LOCAL_VIPS.map(|place| (place, IdentityProgram::Kubelet)));
        }
        let release = |((family, kind), program)| {
            Restriction::release(
                Scope::Family(family, kind),
                RestrictionReason::MistakenForNodeIp(program),
            )
        };
        withheld.into_iter().map(release).collect()
    }

    /// Drops the VIPs that are now out of the programs' sight from `taken_vips`, and ends their restrictions.
    fn await_recovery(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        taken_vips: &mut Vec<TakenVip>,
        effects: &mut EffectQueue,
    ) {
        // The agent only gets a new host address by restarting, and it does that when the VIP leaves.
        let is_cured = |(_, ip): &TakenVip| *ip != ctx.settings.host && is_out_of_sight(network, *ip);
        self.recovery.update(ctx.now.uptime, taken_vips.iter().any(is_cured));
        if let Some(deadline) = self.recovery.deadline {
            effects.requeue_all(deadline);
        }

        if !self.recovery.has_expired {
            taken_vips.retain(|taken| !is_cured(taken));
            self.withheld.retain(|_, taken| !is_cured(taken));
        }
    }

    /// Ends the restrictions that Calico caused with `first-found`, once it uses another method and has the real node IP.
    fn resume_after_new_method(&mut self, first_found: &BTreeSet<Family>, taken_vips: &[TakenVip]) {
        let is_by_calico = |(program, _): &TakenVip| *program == IdentityProgram::Calico;
        for family in &self.awaits_new_method - first_found {
            if !taken_vips
                .iter()
                .any(|it| is_by_calico(it) && Family::of(it.1) == family)
            {
                self.awaits_new_method.remove(&family);
                self.withheld
                    .retain(|(other, _), by| *other != family || !is_by_calico(by));
            }
        }
        self.awaits_new_method.extend(first_found);
    }

    /// Describes the first VIP that the kubelet or the CNI plugin mistook for the node IP, and how to fix that
    /// program's configuration.
    pub(crate) fn problem(&self) -> Option<NodeProblem> {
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
            return Some(reason.with_message(format!("{cause}. {advice}")));
        }

        let places: Vec<_> = self
            .withheld
            .keys()
            .map(|(family, kind)| format!("{kind} {family}"))
            .collect();
        let mut message = format!(
            "{cause}. So the node announces no {} address. {advice}",
            places.join(" or ")
        );
        if program != IdentityProgram::Calico || !self.awaits_new_method.contains(&Family::of(ip)) {
            message.push_str(". Then restart the DaemonSet lbnodeagent");
        }
        Some(reason.with_message(message))
    }
}

/// Returns a program that is using a local VIP as this node's IP, and from which the node should hide an IP family's
/// VIPs. An IPv6 VIP counts only if the alternative is to withhold them.
pub(crate) fn find_local_adopter(ctx: &Context, network: &NodeNetwork, family: Family) -> Option<IdentityProgram> {
    let taken = find_taken_vips(ctx, &network.kernel).into_iter();
    let local = taken.filter(|(_, ip)| Family::of(*ip) == family && vip_kind(network, *ip) == VipKind::Local);
    let mut programs = local.map(|(program, _)| program);
    programs.find(|program| family == Family::V4 || should_withhold(ctx, *program))
}

/// Whether this node hides a VIP, or keeps its range off the link on which Calico has found it.
fn is_out_of_sight(network: &NodeNetwork, vip: IpAddr) -> bool {
    let mut ranges = network.assigned_ranges.iter();
    let is_hidden = |uplink| network.hiding.hide(vip, uplink, false).is_some();
    network.uplink_of(vip).is_some_and(is_hidden)
        || ranges.any(|range| range.subnet.contains(&vip) && network.is_kept_from_calico(range))
}

/// Returns the VIPs that the kubelet or a CNI plugin is using as this node's IP. An address that really belongs to the
/// node doesn't count, even if a Service has it too.
fn find_taken_vips(ctx: &Context, kernel: &KernelSnapshot) -> Vec<TakenVip> {
    let Some(node) = ctx.cluster.node(ctx.node_name()) else {
        return Vec::new();
    };
    let is_vip = |ip: IpAddr| ctx.cluster.managed_services().has_vip(ip) && !kernel.foreign_addresses().contains(&ip);

    // Some cloud providers list all of a node's addresses as InternalIPs. A VIP among them is harmless if the real node
    // IP is listed too.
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
        // In a single-node cluster, a VIP never moves, so it works as the node IP.
        IdentityProgram::Kubelet => !ctx.cluster.peer_addresses().is_empty(),
        IdentityProgram::Flannel => false,
    }
}

fn vip_kind(network: &NodeNetwork, ip: IpAddr) -> VipKind {
    let links = network.kernel.links.iter();
    let on_links = links.flat_map(|link| network.usable_subnets(link.index));
    let released = network.released_subnets().into_iter().map(|(_, subnet, _)| subnet);
    let of_groups = network.assigned_ranges.iter().map(|range| range.subnet);
    let is_local = on_links.chain(released).chain(of_groups).any(|net| net.contains(&ip));
    if is_local { VipKind::Local } else { VipKind::Routed }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_fails_only_after_an_uninterrupted_wait() {
        let mut timer = RecoveryTimer::default();
        for (minute, is_vip_in_use, has_expired) in [
            (0, true, false),
            (2, true, false),
            (3, false, false),
            (4, true, false),
            (6, true, false),
            (7, true, true),
            (8, false, true),
        ] {
            timer.update(Uptime::ZERO + Duration::from_mins(minute), is_vip_in_use);
            assert_eq!(timer.has_expired, has_expired, "minute {minute}");
        }
    }
}
