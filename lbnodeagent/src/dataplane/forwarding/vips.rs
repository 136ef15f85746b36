//! The VIPs in the kernel's table, and their changes since the last update. The change of one VIP needs no look at the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;
use std::time::Duration;

use crds::Family;
use decisions::placement::plan::{ForwardingMode, Reason, Verdict};
use decisions::placement::scope::Scope;
use decisions::placement::slice::{TCP, UDP};
use ipnet::IpNet;

use super::TableUpdate;
use super::backend_ids::{BackendIds, BackendsId};
use super::peers::PeerList;
use super::ports::{MAX_PORTS_PER_VIP, ServedPort, is_quic};

/// Ports of all VIPs together.
pub(super) const MAX_PORTS: usize = 1 << 16;
/// Pairs of a port and a Pod of this node, for all VIPs and for one. For further ports kube-proxy chooses among all Pods.
pub(super) const MAX_OWN_PAIRS: usize = 1 << 15;
pub(super) const MAX_OWN_PAIRS_PER_VIP: usize = MAX_OWN_PAIRS / 8;
/// How long peers are queried for unknown UDP flows after packets of a VIP have begun to arrive here.
pub(super) const MOVE_TIMEOUT: Duration = Duration::from_mins(1);
/// The same without a setting, while the agent of a peer has stopped. Its node may be about to go down, and new flows would be lost there.
pub(super) const SHORT_MOVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A port of a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The number of its protocol: TCP or UDP.
    pub protocol: u8,
    /// The port.
    pub port: u16,
    /// Whether it is QUIC's. Only QUIC's first byte shows whether a datagram begins a connection.
    pub is_quic: bool,
    /// The setting of its groups.
    pub mode: ForwardingMode,
    /// The nodes that serve it.
    pub backends: BackendsId,
    /// This node's own Pods, each with its port. Empty if kube-proxy chooses the Pod.
    pub own: Box<[(IpAddr, u16)]>,
}

/// The kernel's data about an address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vip {
    /// Its ports.
    pub ports: Box<[Port]>,
    /// The number of the peer that had the address before this node.
    pub former: Option<u32>,
    /// Whether its packets have lately arrived at another node, which may track flows that look new here.
    pub has_moved: bool,
    /// Whether routers choose the node that receives its packets.
    pub is_routed: bool,
    /// Whether this node announces it as a local address.
    pub is_owned: bool,
}

impl Vip {
    /// Whether its UDP flows are forwarded by a setting.
    fn has_forced_udp(&self) -> bool {
        self.ports
            .iter()
            .any(|port| port.protocol == UDP && port.mode == ForwardingMode::Always)
    }

    /// Whether its UDP flows are searched when next hops change. A next hop usually leaves just before its node or Pod ends, and a search
    /// there would lose new flows.
    fn has_routed_udp(&self) -> bool {
        self.is_routed && self.has_forced_udp()
    }
}

/// Sums over the ports of all VIPs.
#[derive(Debug, Default)]
struct PortTotals {
    /// The number of ports, by their number of own Pods.
    by_own: BTreeMap<usize, usize>,
    by_mode: BTreeMap<ForwardingMode, usize>,
    without_room: usize,
}

impl PortTotals {
    /// Adds the ports of a VIP (1), or removes them (-1).
    fn count(&mut self, vip: &Vip, step: isize) {
        let change = |total: &mut usize| *total = total.saturating_add_signed(step);
        for port in &vip.ports {
            change(self.by_own.entry(port.own.len()).or_default());
            change(self.by_mode.entry(port.mode).or_default());
            if port.backends == BackendsId::NO_ROOM {
                change(&mut self.without_room);
            }
        }
        self.by_own.retain(|_, ports| *ports > 0);
    }

    fn ports(&self) -> usize {
        self.by_own.values().sum()
    }

    fn own_pairs(&self) -> usize {
        self.by_own.iter().map(|(own, ports)| own * ports).sum()
    }
}

#[derive(Debug, Default)]
pub(super) struct VipTable {
    vips: BTreeMap<IpAddr, Vip>,
    totals: PortTotals,
    backends: BackendIds,
    /// The end of [`Vip::has_moved`].
    moves: BTreeMap<IpAddr, Duration>,
    /// The kernel's data about VIPs that have changed since the last update.
    changed: BTreeMap<IpAddr, Option<Vip>>,
}

impl VipTable {
    pub(super) fn update<'a>(
        &mut self,
        now: Duration,
        scope: &Scope,
        verdicts: &BTreeMap<IpAddr, Verdict>,
        peers: &PeerList,
        mut ports: impl FnMut(&PeerList, IpAddr) -> Vec<ServedPort<'a>>,
    ) {
        let mut before = scope.take(&mut self.vips);
        for vip in before.values() {
            self.totals.count(vip, -1);
        }

        for (ip, verdict) in verdicts.iter().filter(|(_, verdict)| is_announced(verdict)) {
            let ports = self.admit(ports(peers, *ip));
            if ports.is_empty() {
                continue;
            }
            let was = before.remove(ip);
            let is_owned = matches!(verdict, Verdict::Local(_) | Verdict::Unclear(_));
            let is_near = peers.local().subnets.keys().any(|subnet| subnet.contains(ip));
            let mut vip = Vip {
                ports,
                former: was.as_ref().and_then(|was| was.former).filter(|_| is_owned),
                has_moved: self.moves.contains_key(ip),
                is_routed: !is_near && !is_owned && !matches!(verdict, Verdict::Other(_)),
                is_owned,
            };

            if was.as_ref() != Some(&vip) {
                // The next hops of an address with the policy Local change with its Pods.
                if vip.has_routed_udp() {
                    self.moves.insert(*ip, now + MOVE_TIMEOUT);
                    vip.has_moved = true;
                }
                self.changed.entry(*ip).or_insert(was);
            }
            self.totals.count(&vip, 1);
            self.vips.insert(*ip, vip);
        }
        self.remove(before);
    }

    /// The ports of a VIP that the table has room for.
    fn admit(&mut self, served: Vec<ServedPort<'_>>) -> Box<[Port]> {
        let room = MAX_PORTS.saturating_sub(self.totals.ports()).min(MAX_PORTS_PER_VIP);
        let mut own_room = MAX_OWN_PAIRS
            .saturating_sub(self.totals.own_pairs())
            .min(MAX_OWN_PAIRS_PER_VIP);
        // Services on one VIP can have the same port until the allocator moves one. The kernel rejects a batch with both.
        let mut seen = BTreeSet::new();
        let distinct = served
            .into_iter()
            .filter(|served| seen.insert((served.port.protocol, served.port.port)));

        let ports = distinct.take(room).map(|served| {
            let own = if served.own.len() <= own_room {
                served.own
            } else {
                Vec::new()
            };
            own_room -= own.len();
            Port {
                protocol: served.port.protocol,
                port: served.port.port,
                is_quic: is_quic(served.port),
                mode: served.mode,
                backends: served
                    .backends
                    .map_or(BackendsId::NO_ROOM, |backends| self.backends.id(backends)),
                own: own.into(),
            }
        });
        ports.collect()
    }

    fn remove(&mut self, vips: BTreeMap<IpAddr, Vip>) {
        for (ip, was) in vips {
            self.moves.remove(&ip);
            self.changed.entry(ip).or_insert(Some(was));
        }
    }

    pub(super) fn clear(&mut self) {
        self.totals = PortTotals::default();
        let vips = std::mem::take(&mut self.vips);
        self.remove(vips);
    }

    fn edit(&mut self, ip: IpAddr, edit: impl FnOnce(&mut Vip)) {
        if let Some(vip) = self.vips.get_mut(&ip) {
            self.changed.entry(ip).or_insert_with(|| Some(vip.clone()));
            edit(vip);
        }
    }

    /// The VIPs that `is_meant` accepts.
    fn select(&self, is_meant: impl Fn(&Vip) -> bool) -> Vec<IpAddr> {
        self.vips
            .iter()
            .filter(|(_, vip)| is_meant(vip))
            .map(|(ip, _)| *ip)
            .collect()
    }

    /// Notes that packets of a VIP begin to arrive here.
    pub(super) fn take_over(&mut self, now: Duration, ip: IpAddr, former: Option<u32>) {
        if self.contains(ip) {
            self.moves.insert(ip, now + MOVE_TIMEOUT);
            self.edit(ip, |vip| (vip.former, vip.has_moved) = (former, true));
        }
    }

    /// Notes that nodes have come or gone, so that routers may choose other next hops.
    pub(super) fn reroute(&mut self, now: Duration) {
        for ip in self.select(Vip::has_routed_udp) {
            self.take_over(now, ip, None);
        }
    }

    /// Applies [`SHORT_MOVE_TIMEOUT`].
    pub(super) fn shorten_moves(&mut self, now: Duration) {
        for (ip, until) in &mut self.moves {
            if !self.vips.get(ip).is_some_and(Vip::has_forced_udp) {
                *until = (*until).min(now + SHORT_MOVE_TIMEOUT);
            }
        }
    }

    /// Ends the moves that last until `now` at most.
    pub(super) fn end_moves(&mut self, now: Duration) {
        let ended: Vec<_> = self.moves.extract_if(.., |_, until| *until <= now).collect();
        for (ip, _) in ended {
            self.edit(ip, |vip| vip.has_moved = false);
        }
    }

    /// Forgets the former owners that `is_kept` rejects.
    pub(super) fn retain_formers(&mut self, is_kept: impl Fn(u32) -> bool) {
        for ip in self.select(|vip| vip.former.is_some_and(|former| !is_kept(former))) {
            self.edit(ip, |vip| vip.former = None);
        }
    }

    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        self.vips.contains_key(&ip)
    }

    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Elections know by themselves which VIPs exceed [`MAX_PORTS_PER_VIP`].
    pub(super) fn has_room(&self) -> bool {
        self.totals.ports() < MAX_PORTS && self.totals.without_room == 0
    }

    pub(super) fn has_mode(&self, mode: ForwardingMode) -> bool {
        self.totals.by_mode.get(&mode).is_some_and(|ports| *ports > 0)
    }

    pub(super) fn families(&self) -> BTreeSet<Family> {
        // IPv4 comes first.
        let ends = [self.vips.first_key_value(), self.vips.last_key_value()];
        ends.into_iter().flatten().map(|(ip, _)| Family::of(*ip)).collect()
    }

    /// The VIPs and backends of the next update: those that have changed, or all.
    pub(super) fn take_changes(&mut self, is_complete: bool, rewrites_slots: bool) -> TableUpdate {
        let mut update = TableUpdate {
            is_complete,
            are_backends_complete: rewrites_slots,
            own_counts: self.totals.by_own.range(1..).map(|(own, _)| *own).collect(),
            ..TableUpdate::default()
        };

        let changed = std::mem::take(&mut self.changed);
        if is_complete {
            update.added.clone_from(&self.vips);
        }
        for (ip, was) in changed.into_iter().filter(|_| !is_complete) {
            let vip = self.vips.get(&ip);
            if vip != was.as_ref() {
                update.added.extend(vip.map(|vip| (ip, vip.clone())));
                update.removed.extend(was.map(|was| (ip, was)));
            }
        }

        if rewrites_slots || self.backends.needs_pruning() {
            let ports = self.vips.values().flat_map(|vip| &vip.ports);
            update.are_backends_complete |= self.backends.prune(&ports.map(|port| port.backends).collect());
        }
        update.backends = self.backends.take(update.are_backends_complete);
        update.shapes.clone_from(self.backends.shapes());
        update
    }

    /// A port of a VIP for the probes of each link and family: of the next VIP after the `last` one.
    ///
    /// Addresses that depend on forwarding come first, because this node has none of their Pods. A group that has turned forwarding off is
    /// probed only after a move: its network may raise alarms for foreign source addresses.
    pub(super) fn probe_targets(
        &self,
        subnets: &BTreeMap<IpNet, u32>,
        last: &BTreeMap<(u32, Family), SocketAddr>,
    ) -> BTreeMap<(u32, Family), SocketAddr> {
        let mut targets = BTreeMap::new();
        for key @ (link, family) in subnets.iter().map(|(subnet, link)| (*link, Family::of(subnet.addr()))) {
            let is_on_link = |ip: &IpAddr| subnets.iter().any(|(subnet, on)| *on == link && subnet.contains(ip));
            let after = last
                .get(&key)
                .map_or(Bound::Unbounded, |last| Bound::Excluded(last.ip()));
            let vips = self.vips.range((after, Bound::Unbounded)).chain(&self.vips);
            let vips = vips.filter(|(ip, vip)| Family::of(**ip) == family && (vip.is_routed || is_on_link(ip)));
            let ports = vips.flat_map(|(ip, vip)| vip.ports.iter().map(move |port| (*ip, vip, port)));
            let ports = ports.filter(|(_, vip, port)| port.mode != ForwardingMode::Never || vip.has_moved);

            let best = ports.min_by_key(|(_, vip, port)| {
                let depends = vip.is_owned && port.backends.has(BackendsId::REMOTE_ONLY);
                (port.mode != ForwardingMode::Auto, !depends, port.protocol != TCP)
            });
            targets.extend(best.map(|(ip, _, port)| (key, SocketAddr::new(ip, port.port))));
        }
        targets
    }
}

/// Whether an address is for Services. Also a node that no longer announces it, or is cut off, tracks connections of it.
const fn is_announced(verdict: &Verdict) -> bool {
    !matches!(verdict, Verdict::Taken(..) | Verdict::Nobody(Reason::InUse(_)))
}
