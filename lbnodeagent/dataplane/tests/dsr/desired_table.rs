//! The tables that the tests write.

use dataplane::dsr::tunnel::TunnelPaths;
use linux::kernel::KernelClient;

use super::*;

/// Desired state of a kernel: an address of each family, whose ports have the same backends.
#[derive(Clone, Default)]
pub(super) struct DesiredTable {
    pub(super) vips: BTreeMap<IpAddr, ForwardedVip>,
    pub(super) nodes: DsrNodes,
    pub(super) backends: BackendNodes,
    pub(super) slots: u8,
    /// Whether all hops have passed their probes.
    pub(super) is_verified: bool,
    pub(super) unreachable: BTreeSet<u32>,
    pub(super) returned: BTreeSet<PeerHop>,
    pub(super) bridges: LocalBridges,
    pub(super) tunnel: Option<TunnelPaths>,
}

impl DesiredTable {
    pub(super) fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    pub(super) fn with_vips(self, change: impl Fn(&mut ForwardedVip)) -> Self {
        self.with(|desired| desired.vips.values_mut().for_each(change))
    }

    /// The same in mode Auto, after the probes.
    pub(super) fn in_auto_mode(self) -> Self {
        self.with(|desired| (desired.backends.is_forced, desired.is_verified) = (false, true))
    }

    pub(super) fn remote_only(self) -> Self {
        self.with(|desired| desired.backends.is_remote_only = true)
    }

    fn backends_id(&self) -> BackendsId {
        BackendsId::new(1, &self.backends, self.slots)
    }

    fn vips_with_backends(&self) -> BTreeMap<IpAddr, ForwardedVip> {
        let mut vips = self.vips.clone();
        for port in vips.values_mut().flat_map(|vip| &mut vip.ports) {
            port.backends = self.backends_id();
        }
        vips
    }
}

/// Writes the difference from `previous`, or everything.
pub(super) fn apply_table(
    desired: &DesiredTable,
    previous: Option<&DesiredTable>,
    timeout: Duration,
) -> std::io::Result<()> {
    let families = |table: &DesiredTable| table.vips.keys().map(|vip| Family::of(*vip)).collect();
    let (current_vips, previous_vips) = (
        desired.vips_with_backends(),
        previous.map(DesiredTable::vips_with_backends).unwrap_or_default(),
    );
    let difference = |left: &BTreeMap<IpAddr, ForwardedVip>, right: &BTreeMap<IpAddr, ForwardedVip>| {
        let changed = left.iter().filter(|(ip, vip)| right.get(*ip) != Some(*vip));
        changed.map(|(ip, vip)| (*ip, vip.clone())).collect()
    };

    let mut peers: Vec<&DsrPeer> = desired.nodes.peers.iter().filter(|peer| peer.has_table).collect();
    peers.sort_by_key(|peer| peer.seems_dead);
    let verified = peers.iter().filter(|_| desired.is_verified).flat_map(|peer| {
        peer.addresses
            .keys()
            .map(|(link, family)| PeerHop::new(*link, peer, *family))
    });
    let ports = current_vips.values().flat_map(|vip| &vip.ports);

    let update = TableUpdate {
        added: difference(&current_vips, &previous_vips),
        removed: difference(&previous_vips, &current_vips),
        is_full_sync: previous.is_none(),
        new_marks: [].into(),
        families: families(desired),
        previous_families: previous.map(families),
        nodes: Arc::new(desired.nodes.clone()),
        paths: PeerReachability {
            verified: verified.collect(),
            unreachable: desired.unreachable.clone(),
            returned: desired.returned.clone(),
            tunnel: desired.tunnel.clone(),
            search_order: peers.iter().map(|peer| peer.number).collect(),
            ..PeerReachability::default()
        },
        have_peers_changed: true,
        bridges: desired.bridges.clone(),
        have_bridges_changed: true,
        backends: [(desired.backends_id(), desired.backends.clone())].into(),
        replaces_backends: true,
        shapes: (desired.slots > 0)
            .then(|| desired.backends_id().slot_layout())
            .into_iter()
            .collect(),
        local_pod_counts: ports
            .map(|port| port.local_pods.len())
            .filter(|count| *count > 0)
            .collect(),
    };

    // Only tables with local Pods stand for a node whose kube-proxy translates addresses.
    let mark = (!update.local_pod_counts.is_empty()).then_some(0x4000);
    nft::apply(&update, |_| mark, timeout)
}

/// The bridges that an agent would find in this namespace.
fn read_bridges(external_link: u32) -> LocalBridges {
    // This thread's runtime may be busy with the caller. A new thread inherits the namespace.
    let read_snapshot = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let snapshot = async { KernelClient::connect().unwrap().snapshot().await.unwrap() };
        runtime.unwrap().block_on(snapshot)
    };
    let kernel = std::thread::spawn(read_snapshot).join().unwrap();
    LocalBridges::from_snapshot(&kernel, &[external_link].into())
}

fn backend_node(number: u8) -> BackendNode {
    BackendNode::new(&format!("node{number}"), true)
}

/// So many peers, and `directServerReturn: true` for Pods on these nodes. 0 is this node.
pub(super) fn table_with_peers(count: u8, pods: &[u8]) -> DesiredTable {
    let link = nix::net::if_::if_nametoindex("eth0").unwrap_or(99);
    let peer = |number: u8| DsrPeer {
        node: backend_node(number),
        number: u32::from(number),
        addresses: BTreeMap::from([
            ((link, Family::V4), address(&format!("10.31.0.{}", number + 1))),
            ((link, Family::V6), address(&format!("2001:db8::{}", number + 1))),
        ]),
        macs: BTreeSet::from([[2, 0, 0, 0, 0, number]]),
        has_table: true,
        ..DsrPeer::default()
    };

    let port = |protocol, port, is_quic| ForwardedPort {
        protocol,
        port,
        is_quic,
        mode: DsrMode::Always,
        backends: BackendsId::default(),
        local_pods: Box::default(),
    };
    let vip = ForwardedVip {
        ports: [port(6, 80, false), port(17, 443, true), port(17, 53, false)].into(),
        ..ForwardedVip::default()
    };

    DesiredTable {
        vips: VIPS.map(|ip| (address(ip), vip.clone())).into(),
        nodes: DsrNodes {
            local: backend_node(0),
            peers: (1..=count).map(peer).collect(),
            links: [link].into(),
            ..DsrNodes::default()
        },
        backends: BackendNodes {
            weights: pods
                .iter()
                .map(|number| (backend_node(*number).id.unwrap(), 1))
                .collect(),
            is_forced: true,
            ..BackendNodes::default()
        },
        slots: if pods.is_empty() { 0 } else { FULL_TABLE_SLOTS },
        is_verified: false,
        unreachable: BTreeSet::new(),
        returned: BTreeSet::new(),
        bridges: read_bridges(link),
        tunnel: None,
    }
}

/// The table of a node in a [`TestNetwork`].
pub(super) fn table_of_node(node: u8, search_order: &[u8], pods: &[u8]) -> DesiredTable {
    table_with_peers(search_order.iter().copied().max().unwrap_or(0), pods).with(|table| {
        let peers = search_order.iter().filter(|peer| **peer != node);
        table.nodes.peers = peers
            .map(|peer| table.nodes.peers[usize::from(peer - 1)].clone())
            .collect();
        table.nodes.local = backend_node(node);
    })
}

pub(super) fn table_with_pods(pods: &[u8]) -> DesiredTable {
    table_with_peers(2, pods)
}

/// Writes the table as a starting agent does.
pub(super) fn write_table(desired: &DesiredTable) {
    apply_table(desired, None, OwnedTable::Dsr.element_timeout()).unwrap();
}
