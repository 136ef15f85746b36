//! Tracks the VIPs in the kernel's DSR table, and how they have changed since the last update. Changing one VIP doesn't
//! rewrite any other VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;
use std::time::Duration;

use crds::Family;
use crds::limits::{self, Limit};
use decisions::Uptime;
use decisions::endpoint_slice::{TCP, UDP};
use decisions::placement::plan::{DsrMode, Placement, UnannouncedReason};
use decisions::placement::reconcile_scope::ReconcileScope;
use ipnet::IpNet;

use super::TableUpdate;
use super::backend_ids::{BackendsId, BackendsIdAllocator};
use super::peers::PeerList;
use super::port_backends::{MAX_LOCAL_PODS, MAX_PORTS_PER_VIP, PortWithBackends};

/// The maximum number of ports, summed over all VIPs.
pub(super) const MAX_PORTS: usize = 1 << 16;
/// The maximum number of (port, local Pod) pairs, in total and per VIP. If a port's Pods don't fit, kube-proxy chooses
/// among all Pods for that port.
pub(super) const MAX_LOCAL_TARGETS: usize = limits::LOCAL_TARGETS.max;
pub(super) const MAX_LOCAL_TARGETS_PER_VIP: usize = limits::LOCAL_TARGETS_PER_VIP.max;
/// After a VIP's traffic has moved to this node, peers are queried about unknown UDP flows for this long.
pub(super) const MOVE_TIMEOUT: Duration = Duration::from_mins(1);
/// Replaces [`MOVE_TIMEOUT`] while a peer's agent is stopping, unless the VIP forces DSR for UDP. The peer may be about
/// to go down, and a new flow's datagram would be lost if it were sent there as a query.
pub(super) const SHORT_MOVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedPort {
    /// The IP protocol number: TCP or UDP.
    pub protocol: u8,
    pub port: u16,
    /// Whether the port carries QUIC. Unlike other UDP protocols, QUIC shows in its first byte whether a datagram can
    /// begin a connection.
    pub is_quic: bool,
    /// The forwarding mode of the Service's groups.
    pub mode: DsrMode,
    /// Identifies the set of nodes that serve this port.
    pub backends: BackendsId,
    /// The IP and target port of each Pod on this node. Empty if kube-proxy chooses the Pod.
    pub local_pods: Box<[(IpAddr, u16)]>,
}

/// A VIP's state in the kernel's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardedVip {
    pub ports: Box<[ForwardedPort]>,
    /// The number of the peer that owned the VIP before this node.
    pub previous_owner: Option<u32>,
    /// Whether the VIP's traffic went to another node until recently. That node may still track flows that look new
    /// here.
    pub has_moved: bool,
    /// Whether routers choose the node that receives the VIP's packets.
    pub is_routed: bool,
    /// Whether this node announces the VIP as a local VIP.
    pub is_owned: bool,
}

impl ForwardedVip {
    /// Whether the VIP has a UDP port that forces DSR.
    fn has_forced_udp(&self) -> bool {
        self.ports
            .iter()
            .any(|port| port.protocol == UDP && port.mode == DsrMode::Always)
    }

    /// Whether peers are queried about the VIP's unknown UDP flows after routers may have changed their next hops. This
    /// requires Always mode, because it is risky: a node usually stops being a next hop just before the node or its Pod
    /// stops, and datagrams that are sent to it as queries would be lost.
    fn has_routed_udp(&self) -> bool {
        self.is_routed && self.has_forced_udp()
    }
}

/// Sums over the ports of all VIPs.
#[derive(Debug, Default)]
struct PortTotals {
    /// Maps a number of local Pods to the number of ports that have that many.
    by_local_pods: BTreeMap<usize, usize>,
    by_mode: BTreeMap<DsrMode, usize>,
    without_room: usize,
}

impl PortTotals {
    /// Adds a VIP's ports to the totals if `delta` is 1, or subtracts them if it is -1.
    fn adjust(&mut self, vip: &ForwardedVip, delta: isize) {
        let change = |total: &mut usize| *total = total.saturating_add_signed(delta);
        for port in &vip.ports {
            change(self.by_local_pods.entry(port.local_pods.len()).or_default());
            change(self.by_mode.entry(port.mode).or_default());
            if port.backends == BackendsId::OVER_LIMIT {
                change(&mut self.without_room);
            }
        }
        self.by_local_pods.retain(|_, ports| *ports > 0);
    }

    fn port_count(&self) -> usize {
        self.by_local_pods.values().sum()
    }

    fn local_target_count(&self) -> usize {
        self.by_local_pods.iter().map(|(pods, ports)| pods * ports).sum()
    }
}

#[derive(Debug, Default)]
pub(super) struct VipTable {
    vips: BTreeMap<IpAddr, ForwardedVip>,
    totals: PortTotals,
    /// The VIPs whose ports or local Pods don't all fit, each with a limit that it exceeds.
    exceeded: BTreeMap<IpAddr, Limit>,
    backends: BackendsIdAllocator,
    /// When to clear each VIP's [`ForwardedVip::has_moved`].
    move_deadlines: BTreeMap<IpAddr, Uptime>,
    /// The VIPs that have changed since the last update, each with the state that the kernel still has. `None` for a
    /// new VIP.
    changed: BTreeMap<IpAddr, Option<ForwardedVip>>,
}

impl VipTable {
    pub(super) fn update<'a>(
        &mut self,
        now: Uptime,
        scope: &ReconcileScope,
        placements: &BTreeMap<IpAddr, Placement>,
        peers: &PeerList,
        mut ports: impl FnMut(&PeerList, IpAddr) -> Vec<PortWithBackends<'a>>,
    ) {
        scope.extract_from(&mut self.exceeded);
        let mut previous_vips = scope.extract_from(&mut self.vips);
        for vip in previous_vips.values() {
            self.totals.adjust(vip, -1);
        }

        for (ip, placement) in placements.iter().filter(|(_, placement)| is_service_address(placement)) {
            let ports = self.limit_ports(*ip, ports(peers, *ip));
            if ports.is_empty() {
                continue;
            }

            let previous = previous_vips.remove(ip);
            let is_owned = matches!(
                placement,
                Placement::Local(_) | Placement::PendingProbe(_) | Placement::PendingHandover(_)
            );
            let previous_owner = previous.as_ref().and_then(|vip| vip.previous_owner);
            let mut vip = ForwardedVip {
                ports,
                previous_owner: previous_owner.filter(|_| is_owned),
                has_moved: self.move_deadlines.contains_key(ip),
                is_routed: is_routed(*ip, placement, peers),
                is_owned,
            };

            if previous.as_ref() != Some(&vip) {
                // With the Local policy, a VIP's next hops change when its Pods do.
                if vip.has_routed_udp() {
                    self.move_deadlines.insert(*ip, now + MOVE_TIMEOUT);
                    vip.has_moved = true;
                }
                self.changed.entry(*ip).or_insert(previous);
            }

            self.totals.adjust(&vip, 1);
            self.vips.insert(*ip, vip);
        }
        self.remove(previous_vips);
    }

    /// Converts a VIP's ports to table entries, and drops the ports that don't fit.
    fn limit_ports(&mut self, ip: IpAddr, mut served: Vec<PortWithBackends<'_>>) -> Box<[ForwardedPort]> {
        // Two Services that share a VIP can use the same port until the allocator moves one of them. The kernel would
        // reject a batch that contains the port twice.
        let mut seen_ports = BTreeSet::new();
        served.retain(|served| seen_ports.insert((served.port.protocol, served.port.port)));
        if served.len() > MAX_PORTS_PER_VIP {
            self.exceeded.insert(ip, limits::VIP_PORTS);
        }
        served.truncate(MAX_PORTS_PER_VIP.min(MAX_PORTS.saturating_sub(self.totals.port_count())));

        let local_room = MAX_LOCAL_TARGETS.saturating_sub(self.totals.local_target_count());
        let (mut local_room, room_limit) = if local_room < MAX_LOCAL_TARGETS_PER_VIP {
            (local_room, limits::LOCAL_TARGETS)
        } else {
            (MAX_LOCAL_TARGETS_PER_VIP, limits::LOCAL_TARGETS_PER_VIP)
        };
        let ports = served.into_iter().map(|mut served| {
            let pod_count = served.local_pods.len();
            if pod_count > local_room.min(MAX_LOCAL_PODS) {
                let limit = if pod_count > MAX_LOCAL_PODS {
                    limits::LOCAL_PODS
                } else {
                    room_limit
                };
                self.exceeded.entry(ip).or_insert(limit);
                served.local_pods.clear();
            }
            local_room -= served.local_pods.len();

            let id = served.backends.map(|backends| self.backends.get_or_allocate(backends));
            ForwardedPort {
                protocol: served.port.protocol,
                port: served.port.port,
                is_quic: served.port.is_quic(),
                mode: served.mode,
                backends: id.unwrap_or(BackendsId::OVER_LIMIT),
                local_pods: served.local_pods.into(),
            }
        });
        ports.collect()
    }

    fn remove(&mut self, vips: BTreeMap<IpAddr, ForwardedVip>) {
        for (ip, previous) in vips {
            self.move_deadlines.remove(&ip);
            self.changed.entry(ip).or_insert(Some(previous));
        }
    }

    pub(super) fn clear(&mut self) {
        self.totals = PortTotals::default();
        self.exceeded.clear();
        let vips = std::mem::take(&mut self.vips);
        self.remove(vips);
    }

    fn modify(&mut self, ip: IpAddr, change: impl FnOnce(&mut ForwardedVip)) {
        if let Some(vip) = self.vips.get_mut(&ip) {
            self.changed.entry(ip).or_insert_with(|| Some(vip.clone()));
            change(vip);
        }
    }

    fn matching_vips(&self, predicate: impl Fn(&ForwardedVip) -> bool) -> Vec<IpAddr> {
        self.vips
            .iter()
            .filter(|(_, vip)| predicate(vip))
            .map(|(ip, _)| *ip)
            .collect()
    }

    /// Records that traffic for a VIP has started arriving at this node.
    pub(super) fn record_takeover(&mut self, now: Uptime, ip: IpAddr, previous_owner: Option<u32>) {
        if self.contains(ip) {
            self.move_deadlines.insert(ip, now + MOVE_TIMEOUT);
            self.modify(ip, |vip| (vip.previous_owner, vip.has_moved) = (previous_owner, true));
        }
    }

    /// Records that nodes have joined or left. Routers may then send existing flows to different nodes.
    pub(super) fn record_next_hop_change(&mut self, now: Uptime) {
        for ip in self.matching_vips(ForwardedVip::has_routed_udp) {
            self.record_takeover(now, ip, None);
        }
    }

    /// Makes each VIP's [`ForwardedVip::has_moved`] expire within [`SHORT_MOVE_TIMEOUT`], unless the VIP forces DSR for
    /// UDP.
    pub(super) fn shorten_move_timeouts(&mut self, now: Uptime) {
        for (ip, until) in &mut self.move_deadlines {
            if !self.vips.get(ip).is_some_and(ForwardedVip::has_forced_udp) {
                *until = (*until).min(now + SHORT_MOVE_TIMEOUT);
            }
        }
    }

    /// Clears [`ForwardedVip::has_moved`] for each VIP whose deadline has been reached.
    pub(super) fn expire_moves(&mut self, now: Uptime) {
        let ended: Vec<_> = self.move_deadlines.extract_if(.., |_, until| *until <= now).collect();
        for (ip, _) in ended {
            self.modify(ip, |vip| vip.has_moved = false);
        }
    }

    pub(super) fn retain_previous_owners(&mut self, should_retain: impl Fn(u32) -> bool) {
        for ip in self.matching_vips(|vip| vip.previous_owner.is_some_and(|owner| !should_retain(owner))) {
            self.modify(ip, |vip| vip.previous_owner = None);
        }
    }

    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        self.vips.contains_key(&ip)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.vips.keys().copied()
    }

    pub(super) fn routed_families(&self) -> BTreeSet<Family> {
        let routed = self.vips.iter().filter(|(_, vip)| vip.is_routed);
        routed.map(|(ip, _)| Family::of(*ip)).collect()
    }

    /// Records that a VIP's next hops may have changed in another subnet.
    pub(super) fn record_far_change(&mut self, now: Uptime, ip: IpAddr) {
        if self.vips.get(&ip).is_some_and(ForwardedVip::has_routed_udp) {
            self.record_takeover(now, ip, None);
        }
    }

    /// Whether a routed VIP's peers can be queried about new UDP flows.
    pub(super) fn has_routed_udp(&self) -> bool {
        self.has_mode(DsrMode::Always) && self.vips.values().any(ForwardedVip::has_routed_udp)
    }

    pub(super) fn has_moves(&self) -> bool {
        !self.move_deadlines.is_empty()
    }

    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Whether all ports and their backends fit. Ignores [`MAX_PORTS_PER_VIP`], because the election checks that limit
    /// itself.
    pub(super) fn has_room(&self) -> bool {
        self.totals.port_count() < MAX_PORTS && self.totals.without_room == 0
    }

    pub(super) fn exceeded_limit(&self) -> Option<String> {
        let (ip, limit) = self.exceeded.first_key_value()?;
        Some(format!("{} (VIP {ip})", limit.describe()))
    }

    pub(super) fn has_mode(&self, mode: DsrMode) -> bool {
        self.totals.by_mode.get(&mode).is_some_and(|ports| *ports > 0)
    }

    pub(super) fn families(&self) -> BTreeSet<Family> {
        crate::vip_families(&self.vips)
    }

    /// Builds the next kernel update. It contains all VIPs for a full sync, and otherwise only the VIPs that have
    /// changed.
    pub(super) fn take_changes(&mut self, is_full_sync: bool, rewrites_slots: bool) -> TableUpdate {
        let mut update = TableUpdate {
            is_full_sync,
            replaces_backends: rewrites_slots,
            local_pod_counts: self.totals.by_local_pods.range(1..).map(|(pods, _)| *pods).collect(),
            ..TableUpdate::default()
        };

        let changed = std::mem::take(&mut self.changed);
        if is_full_sync {
            update.added.clone_from(&self.vips);
        }
        for (ip, previous) in changed.into_iter().filter(|_| !is_full_sync) {
            let vip = self.vips.get(&ip);
            if vip != previous.as_ref() {
                update.added.extend(vip.map(|vip| (ip, vip.clone())));
                update.removed.extend(previous.map(|previous| (ip, previous)));
            }
        }

        if rewrites_slots || self.backends.needs_pruning() {
            let ports = self.vips.values().flat_map(|vip| &vip.ports);
            update.replaces_backends |= self.backends.prune(&ports.map(|port| port.backends).collect());
        }
        update.backends = self.backends.take_for_update(update.replaces_backends);
        update.shapes.clone_from(self.backends.slot_layouts());
        update
    }

    /// Chooses the VIP and port to probe for each link and IP family. Equally good VIPs are probed round-robin.
    ///
    /// Ports in Auto mode are preferred, especially those that depend on DSR because this node has none of their Pods.
    /// If a VIP's group has turned DSR off, the VIP is probed only just after it has moved, because that group's
    /// network may raise alarms about unknown source IPs.
    pub(super) fn probe_targets(
        &self,
        subnets: &BTreeMap<IpNet, u32>,
        closed_links: &BTreeSet<(u32, Family)>,
        previous_targets: &BTreeMap<(u32, Family), SocketAddr>,
    ) -> BTreeMap<(u32, Family), SocketAddr> {
        let mut targets = BTreeMap::new();
        for key @ (link, family) in subnets.iter().map(|(subnet, link)| (*link, Family::of(subnet.addr()))) {
            let is_on_link = |ip: &IpAddr| subnets.iter().any(|(net, index)| *index == link && net.contains(ip));
            // Autoconfigured addresses make peers of the nodes on a closed link, whose filter drops routed VIPs.
            let is_open = !closed_links.contains(&key);
            let previous = previous_targets.get(&key);
            let after = previous.map_or(Bound::Unbounded, |target| Bound::Excluded(target.ip()));
            let ports = self
                .vips
                .range((after, Bound::Unbounded))
                .chain(&self.vips)
                .filter(|(ip, vip)| Family::of(**ip) == family && ((vip.is_routed && is_open) || is_on_link(ip)))
                .flat_map(|(ip, vip)| vip.ports.iter().map(move |port| (*ip, vip, port)));
            let best = ports
                .filter(|(_, vip, port)| port.mode != DsrMode::Never || vip.has_moved)
                .min_by_key(|(_, vip, port)| {
                    let needs_dsr = vip.is_owned && port.backends.has_flag(BackendsId::REMOTE_ONLY_FLAG);
                    let is_auto = port.mode == DsrMode::Auto;
                    (!is_auto, !needs_dsr, port.protocol != TCP)
                });
            targets.extend(best.map(|(ip, _, port)| (key, SocketAddr::new(ip, port.port))));
        }
        targets
    }
}

fn is_routed(ip: IpAddr, placement: &Placement, peers: &PeerList) -> bool {
    match placement {
        // The VIP can be in one of this node's subnets, if the other nodes have outvoted its netmask.
        Placement::Routed(_) | Placement::Unannounced(UnannouncedReason::EndpointElsewhere) => true,
        Placement::Local(_) | Placement::PendingProbe(_) | Placement::PendingHandover(_) | Placement::OtherNode(_) => {
            false
        }
        _ => !peers.local().subnets.keys().any(|subnet| subnet.contains(&ip)),
    }
}

/// Whether Services may use the address, because no foreign host has it and it isn't reserved for anything else. This
/// stays true on a node that is isolated or no longer announces the VIP, because that node still tracks the VIP's
/// connections.
const fn is_service_address(placement: &Placement) -> bool {
    !matches!(
        placement,
        Placement::Conflict(..) | Placement::Unannounced(UnannouncedReason::InUse(_))
    )
}
