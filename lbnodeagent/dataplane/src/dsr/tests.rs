mod tunnel;

use std::sync::LazyLock;

use decisions::endpoint_slice::{self, NodeNameHash, TCP, UDP};
use decisions::placement::plan::{InterfaceVip, ReservedBy, UnannouncedReason};
use linux::kernel::VipAddress;
use liveness::gossip::{Member, NodeMeta};

use super::backend_ids::{MAX_FULL_SLOT_TABLES, MAX_SLOTS};
use super::peers::{ABSENCE_TIMEOUT, BackendNode, DeadPeerTimeouts, LocalNode, OFF_LINK_TIMEOUT};
use super::port_backends::{MAX_LOCAL_PODS, MAX_PORTS_PER_VIP};
use super::slots::FULL_TABLE_SLOTS;
use super::vip_table::{MAX_LOCAL_TARGETS, MAX_LOCAL_TARGETS_PER_VIP, MAX_PORTS, MOVE_TIMEOUT, SHORT_MOVE_TIMEOUT};
use super::*;
use crate::owned_table::OwnedTable;

const SECOND: Duration = Duration::from_secs(1);
const DEAD_TIMEOUT: Duration = Duration::from_secs(30);
const ROUTED_VIP: &str = "10.200.0.1";
const LOCAL_VIP: &str = "10.0.0.9";

static HTTP_PORT: LazyLock<endpoint_slice::NamedPort> = LazyLock::new(|| port("http", TCP, 80));
static DNS_PORT: LazyLock<endpoint_slice::NamedPort> = LazyLock::new(|| port("dns", UDP, 53));

fn timeouts(reset_after: Duration) -> DeadPeerTimeouts {
    DeadPeerTimeouts::from_setting(Some(reset_after.as_secs().try_into().unwrap()))
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn port(name: &str, protocol: u8, port: u16) -> endpoint_slice::NamedPort {
    let name = name.into();
    endpoint_slice::NamedPort { name, protocol, port }
}

/// A member with these addresses, which all share one MAC address.
fn member(name: &str, number: u8, subnets: &[&str]) -> Member {
    let subnets: BTreeSet<ipnet::IpNet> = subnets.iter().map(|net| net.parse().unwrap()).collect();
    let macs = subnets.iter().map(|net| (net.addr(), [2, 0, 0, 0, 0, number]));
    let meta = NodeMeta {
        generation: 1,
        has_forwarding_table: true,
        macs: macs.collect(),
        subnets,
        ..NodeMeta::default()
    };
    Member {
        name: name.to_owned(),
        addr: ([10, 0, 0, number], 7934).into(),
        meta,
    }
}

fn on_link_member() -> Member {
    member("on-link", 2, &["10.0.0.2/24", "2001:db8::2/64", "192.168.0.2/24"])
}

fn with_meta(mut member: Member, change: impl FnOnce(&mut NodeMeta)) -> Member {
    change(&mut member.meta);
    member
}

fn routed_placement() -> InterfaceVip {
    InterfaceVip {
        address: VipAddress::routed(9, ip(ROUTED_VIP), 32),
        interface: "kube-lb0".into(),
        hidden: None,
    }
}

fn backends_on_nodes(numbers: impl IntoIterator<Item = usize>) -> BackendNodes {
    let weights = numbers
        .into_iter()
        .map(|number| (NodeNameHash::from_name(&format!("node{number}")), 1));
    BackendNodes {
        weights: weights.collect(),
        ..BackendNodes::default()
    }
}

fn served_port(port: &endpoint_slice::NamedPort, backends: BackendNodes) -> PortWithBackends<'_> {
    PortWithBackends {
        port,
        mode: DsrMode::Auto,
        backends: Some(backends),
        local_pods: Vec::new(),
    }
}

fn http_ports() -> Vec<PortWithBackends<'static>> {
    vec![served_port(&HTTP_PORT, backends_on_nodes([1, 2]))]
}

/// A [`DsrPlanner`] in virtual time.
#[derive(Default)]
struct PlannerFixture {
    planner: DsrPlanner,
    now: Uptime,
}

impl PlannerFixture {
    /// A planner that has written one routed VIP and one peer to the kernel.
    fn new() -> Self {
        let mut fixture = Self::default();
        fixture.set_members([on_link_member()]);
        assert_eq!(fixture.apply_next_update(), None, "the kernel goes on with its table");

        fixture.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &http_ports());
        let update = fixture.apply_next_update().unwrap();
        assert!(update.is_full_sync && update.previous_families.is_none());
        assert_eq!(
            (update.added.len(), update.nodes.peers.len(), update.backends.len()),
            (1, 1, 1)
        );
        assert_eq!(fixture.apply_next_update(), None);
        fixture
    }

    fn set_members(&mut self, members: impl IntoIterator<Item = Member>) {
        let subnets = [("10.0.0.1/24", 2), ("2001:db8::1/64", 2), ("192.168.0.1/24", 3)];
        let local = LocalNode {
            node: BackendNode::new("this", true),
            subnets: subnets.map(|(net, link)| (net.parse().unwrap(), link)).into(),
            links: [2, 3].into(),
            ethernet_links: [2, 3].into(),
        };
        let by_name = members.into_iter().map(|member| (member.name.clone(), member));
        self.planner.peers.update(self.now, local, &by_name.collect());
    }

    fn update_vip(&mut self, vip: &str, placement: Placement, ports: &[PortWithBackends<'_>]) {
        let scope = ReconcileScope::Vips([ip(vip)].into());
        let placements = [(ip(vip), placement)].into();
        self.planner
            .update_vips(self.now, &scope, &placements, |_, _| ports.to_vec());
    }

    fn apply_next_update(&mut self) -> Option<TableUpdate> {
        let is_first = self.planner.last_applied.is_none();
        let mode = if is_first {
            WriteMode::Replace
        } else {
            WriteMode::Update
        };
        self.planner.next_update(self.now, mode)
    }

    /// Returns the name of each peer in the kernel's table, and whether that peer is queried about unknown flows.
    fn written_peers(&mut self) -> Vec<(String, bool)> {
        self.apply_next_update();
        let last_applied = self.planner.last_applied.as_ref().unwrap();
        let is_queried = |peer: &DsrPeer| last_applied.paths.search_order.contains(&peer.number);
        last_applied
            .nodes
            .peers
            .iter()
            .map(|peer| (peer.node.name.clone(), is_queried(peer)))
            .collect()
    }

    /// Advances the time by a second, runs a DSR check, and returns the probes that the check sends.
    fn run_check(&mut self, result: Result<(), ProbeFault>, counters: &[(FlowCounter, u64)]) -> Vec<HopProbe> {
        self.now += SECOND;
        let probes = self.planner.begin_check(self.now, true);
        let check = DsrCheckResult {
            counters: [(Family::V4, counters.iter().copied().collect())].into(),
            probes: probes.iter().map(|probe| (*probe, result)).collect(),
            ..DsrCheckResult::default()
        };
        self.planner.finish_check(self.now, &check);
        probes
    }

    /// Moves a local VIP from the peer to this node.
    fn take_over_vip(&mut self, ports: &[PortWithBackends<'_>]) -> ForwardedVip {
        self.update_vip(LOCAL_VIP, Placement::Local(routed_placement()), ports);
        self.planner.record_takeover(self.now, ip(LOCAL_VIP), Some("on-link"));
        self.next_vip_update(LOCAL_VIP).unwrap()
    }

    /// Applies the next update, and returns the VIP's new state if the update adds or changes it.
    fn next_vip_update(&mut self, vip: &str) -> Option<ForwardedVip> {
        self.apply_next_update()?.added.remove(&ip(vip))
    }
}

#[test]
fn changed_bridge_updates_neither_peers_nor_vips() {
    let mut fixture = PlannerFixture::new();
    fixture.planner.bridges.macs.insert([2; 6]);

    let update = fixture.apply_next_update().unwrap();
    assert!(update.have_bridges_changed && update.bridges == fixture.planner.bridges);
    assert!(!update.have_peers_changed && !update.replaces_backends && update.added.is_empty());
    assert_eq!(fixture.apply_next_update(), None);
}

#[test]
fn peers_have_address_on_each_shared_link() {
    let mut fixture = PlannerFixture::new();
    fixture.set_members([
        member("this", 1, &["10.0.0.1/24"]),
        on_link_member(),
        member("rack", 3, &["10.0.1.3/24"]),
        member("wider", 4, &["10.0.0.4/16"]),
        with_meta(member("without-mac", 5, &["10.0.0.5/24"]), |meta| meta.macs.clear()),
        with_meta(member("without-table", 6, &["10.0.0.6/24"]), |meta| {
            meta.has_forwarding_table = false;
        }),
    ]);

    assert_eq!(
        fixture.written_peers(),
        [("on-link".into(), true), ("without-table".into(), false)]
    );

    let peer = fixture.planner.peers.get("on-link").unwrap();
    assert_eq!(
        peer.link_addresses(Family::V4).collect::<Vec<_>>(),
        [(2, ip("10.0.0.2")), (3, ip("192.168.0.2"))]
    );
    assert_eq!(
        peer.number,
        PlannerFixture::new().planner.peers.get("on-link").unwrap().number
    );
}

#[test]
fn peer_survives_restart_until_absence_timeout() {
    let mut fixture = PlannerFixture::new();
    let restarted = |is_starting, generation| {
        let restart = |meta: &mut NodeMeta| {
            (meta.is_starting, meta.generation, meta.has_forwarding_table) = (is_starting, generation, false);
        };
        Some(with_meta(on_link_member(), restart))
    };
    for (name, member, is_queried) in [
        ("it has left", None, true),
        ("it has no metadata yet", restarted(false, 0), true),
        ("it starts", restarted(true, 2), true),
        (
            "its interface is down",
            Some(with_meta(on_link_member(), |meta| meta.subnets.clear())),
            true,
        ),
        ("its kernel has no table", restarted(false, 2), false),
        ("nor when it starts again", restarted(true, 2), false),
    ] {
        fixture.set_members(member);
        assert_eq!(fixture.written_peers(), [("on-link".into(), is_queried)], "{name}");
    }

    fixture.set_members([]);
    fixture.now += ABSENCE_TIMEOUT;
    fixture.set_members([]);
    assert_eq!(fixture.written_peers(), []);
    assert!(
        ABSENCE_TIMEOUT < OwnedTable::Dsr.element_timeout() * 2 / 3,
        "the time that a renewal leaves"
    );
}

#[test]
fn large_segment_has_limited_peers() {
    let mut fixture = PlannerFixture::new();
    fixture.set_members(
        (3..=200).map(|number| member(&format!("node{number}"), number, &[&format!("10.0.0.{number}/24")])),
    );
    assert_eq!(
        fixture
            .written_peers()
            .iter()
            .filter(|(_, is_queried)| *is_queried)
            .count(),
        MAX_PEERS
    );
    assert!(!fixture.planner.has_room());
}

#[test]
fn failover_marks_the_dead_peer_before_it_rewrites_the_slots() {
    let mut fixture = PlannerFixture::new();
    fixture
        .planner
        .peers
        .mark_dead(fixture.now, timeouts(DEAD_TIMEOUT), |_| true);
    fixture.planner.defer_slot_rewrite();

    let first = fixture.apply_next_update().unwrap();
    assert!(first.have_peers_changed && first.nodes.peers[0].seems_dead);
    assert!(!first.replaces_backends);
    assert!(fixture.apply_next_update().unwrap().replaces_backends);
    assert_eq!(fixture.apply_next_update(), None);
}

#[test]
fn dead_peer_is_queried_last_and_then_removed() {
    let mut fixture = PlannerFixture::new();
    let members = [on_link_member(), member("other", 3, &["10.0.0.3/24"])];
    fixture.set_members(members.clone());
    let number = |name| fixture.planner.peers.get(name).unwrap().number;
    let (on_link, other) = (number("on-link"), number("other"));
    let mut search_order_after = |after: Duration, dead: &str| {
        fixture.now += after;
        fixture
            .planner
            .peers
            .mark_dead(fixture.now, timeouts(DEAD_TIMEOUT), |name| name == dead);
        // Gossip hasn't noticed the failure yet, so the peer is still a member.
        fixture.set_members(members.clone());
        fixture.apply_next_update().map(|update| update.paths.search_order)
    };

    assert_eq!(search_order_after(SECOND, "on-link"), Some(vec![other, on_link]));
    assert_eq!(search_order_after(SECOND, "on-link"), None);
    assert_eq!(
        search_order_after(SECOND, ""),
        Some(vec![on_link, other]),
        "the alarm was false"
    );
    search_order_after(SECOND, "on-link");
    assert_eq!(search_order_after(DEAD_TIMEOUT, "on-link"), Some(vec![other]));
    assert_eq!(search_order_after(SECOND, ""), Some(vec![on_link, other]));
}

#[test]
fn peer_behind_a_closed_link_is_queried_last() {
    let mut fixture = PlannerFixture::new();
    fixture.set_members([on_link_member(), member("far", 3, &["192.168.0.3/24"])]);
    assert_eq!(fixture.written_search_order(), ["far", "on-link"]);

    fixture.planner.peers.set_closed_links([(3, Family::V4)].into());
    assert_eq!(fixture.written_search_order(), ["on-link", "far"]);
}

/// Returns how long open connections wait for a silent peer, in seconds, as (ports without DSR, ports with DSR).
/// Assumes that the agent wakes only at its deadlines.
fn waits_for_silent_peer(reset_after: Option<u16>, is_leaving: bool) -> (u64, u64) {
    let mut fixture = PlannerFixture::new();
    fixture.set_members([with_meta(on_link_member(), |meta| meta.is_leaving = is_leaving)]);
    fixture.set_members([]);
    let peers = &mut fixture.planner.peers;
    let timeouts = DeadPeerTimeouts::from_setting(reset_after);

    let (mut now, mut late_until) = (Uptime::ZERO, Uptime::ZERO);
    loop {
        peers.mark_dead(now, timeouts, |_| true);
        let Some(peer) = peers.get("on-link") else {
            return (late_until.since_start().as_secs(), now.since_start().as_secs());
        };
        now = peers.next_dead_timeout(now, timeouts).unwrap();
        if peer.may_be_late {
            late_until = now;
        }
    }
}

#[test]
fn silent_peer_may_pause_for_ten_seconds_unless_its_agent_has_stopped() {
    assert_eq!(waits_for_silent_peer(None, false), (10, 20));
    assert_eq!(waits_for_silent_peer(None, true), (1, 20));
    assert_eq!(waits_for_silent_peer(Some(30), true), (1, 30));
}

#[test]
fn custom_reset_time_applies_to_all_connections() {
    for (setting, seconds) in [
        (Some(5), 5),
        (Some(20), 20),
        (Some(30), 30),
        (Some(999), 300),
        (Some(0), 300),
    ] {
        assert_eq!(waits_for_silent_peer(setting, false), (seconds, seconds));
    }
}

#[test]
fn update_has_only_changed_vips() {
    let ports = [
        port("https", TCP, 443),
        port("", UDP, 443),
        port("edge-h3", UDP, 8444),
        port("quick", UDP, 8445),
        port("of another Service", UDP, 8445),
    ];

    let mut fixture = PlannerFixture::new();
    fixture.update_vip(
        LOCAL_VIP,
        Placement::OtherNode("on-link".into()),
        &ports
            .each_ref()
            .map(|port| served_port(port, backends_on_nodes([1, 2]))),
    );
    fixture.update_vip(
        "10.200.0.4",
        Placement::Unannounced(UnannouncedReason::InUse(ReservedBy::Node)),
        &http_ports(),
    );

    let update = fixture.apply_next_update().unwrap();
    assert_eq!(update.added.keys().copied().collect::<Vec<_>>(), [ip(LOCAL_VIP)]);
    let is_quic = update.added[&ip(LOCAL_VIP)].ports.iter().map(|port| port.is_quic);
    assert_eq!(is_quic.collect::<Vec<_>>(), [false, true, true, false]);
    assert!(
        update.removed.is_empty() && update.backends.is_empty() && !update.is_full_sync && !update.have_peers_changed
    );

    // The VIP is removed and added again before the next update.
    fixture.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &[]);
    fixture.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &http_ports());
    assert_eq!(fixture.apply_next_update(), None);

    fixture.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &[]);
    assert_eq!(
        fixture
            .apply_next_update()
            .unwrap()
            .removed
            .into_keys()
            .collect::<Vec<_>>(),
        [ip(ROUTED_VIP)]
    );
}

#[test]
fn ports_and_local_pods_are_limited() {
    let ports: Vec<endpoint_slice::NamedPort> = (1..=2_000).map(|number| port("", TCP, number)).collect();
    let with_local_pods = |port| PortWithBackends {
        local_pods: vec![(ip("10.244.0.1"), 80); MAX_LOCAL_PODS],
        ..served_port(port, BackendNodes::default())
    };
    let ports: Vec<_> = ports.iter().map(with_local_pods).collect();

    let mut fixture = PlannerFixture::new();
    for number in 1..=70 {
        fixture.update_vip(
            &format!("10.200.0.{number}"),
            Placement::Routed(routed_placement()),
            &ports,
        );
    }

    let vips = fixture.apply_next_update().unwrap().added;
    let ports = || vips.values().map(|vip| vip.ports.len());
    assert_eq!((ports().max(), ports().sum()), (Some(MAX_PORTS_PER_VIP), MAX_PORTS));
    let local_pod_counts = || {
        vips.values()
            .map(|vip| vip.ports.iter().map(|port| port.local_pods.len()).sum::<usize>())
    };
    assert_eq!(
        (local_pod_counts().max(), local_pod_counts().sum()),
        (Some(MAX_LOCAL_TARGETS_PER_VIP), MAX_LOCAL_TARGETS)
    );
    assert!(!fixture.planner.has_room());
}

#[test]
fn too_many_local_pods_are_reported_while_it_lasts() {
    let http = port("", TCP, 80);
    let mut fixture = PlannerFixture::new();
    for (pods, is_reported) in [(250, false), (MAX_LOCAL_PODS + 1, true), (MAX_LOCAL_PODS, false)] {
        let served = PortWithBackends {
            local_pods: vec![(ip("10.244.0.1"), 80); pods],
            ..served_port(&http, BackendNodes::default())
        };
        fixture.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &[served]);

        let vips = fixture.apply_next_update().unwrap().added;
        assert_eq!(vips[&ip(ROUTED_VIP)].ports[0].local_pods.is_empty(), is_reported);
        assert_eq!(fixture.planner.exceeded_limit().is_some(), is_reported);
    }
}

#[test]
fn ten_thousand_distinct_backends_fit() {
    let mut fixture = PlannerFixture::new();
    let (mut slots, mut rewrites) = (BTreeMap::new(), 0);
    for number in 0..10_000 {
        let backends = backends_on_nodes([number % 100, number / 100, number * 7 % 97, number * 11 % 89]);
        let vip = format!("10.201.{}.{}", number / 256, number % 256);
        fixture.update_vip(
            &vip,
            Placement::Routed(routed_placement()),
            &[served_port(&HTTP_PORT, backends)],
        );

        let update = fixture.apply_next_update().unwrap();
        if update.replaces_backends {
            slots.clear();
            rewrites += 1;
        }
        slots.extend(update.backends.keys().map(|id| (*id, usize::from(id.slot_count()))));
        assert!(slots[&update.added[&ip(&vip)].ports[0].backends] > 0);
    }

    assert!(fixture.planner.has_room() && rewrites == 0);
    assert!(slots.values().sum::<usize>() <= MAX_SLOTS);
    let full = slots.values().filter(|slots| **slots == usize::from(FULL_TABLE_SLOTS));
    assert_eq!(full.count(), MAX_FULL_SLOT_TABLES - 1, "beside the first address");
}

#[test]
fn unused_backends_are_pruned() {
    let mut fixture = PlannerFixture::new();
    let mut written_ids = BTreeSet::new();
    for round in 0..1_000 {
        fixture.update_vip(
            ROUTED_VIP,
            Placement::Routed(routed_placement()),
            &[served_port(&HTTP_PORT, backends_on_nodes([round, 5_000]))],
        );
        let update = fixture.apply_next_update().unwrap();
        if update.replaces_backends {
            written_ids.clear();
        }
        assert!(
            update
                .backends
                .keys()
                .all(|id| written_ids.insert(*id) && id.slot_count() == FULL_TABLE_SLOTS)
        );
        assert!(written_ids.len() < 100);
    }

    let ports: Vec<endpoint_slice::NamedPort> = (0..1_000).map(|number| port("", TCP, number)).collect();
    let large = |port| served_port(port, backends_on_nodes(usize::from(port.port)..1_200));
    fixture.update_vip(
        ROUTED_VIP,
        Placement::Routed(routed_placement()),
        &ports.iter().map(large).collect::<Vec<_>>(),
    );
    fixture.apply_next_update();
    assert!(!fixture.planner.has_room());
    fixture.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &http_ports());
    assert!(fixture.planner.has_room());
}

#[test]
fn previous_owner_is_tried_while_reachable() {
    let changes: [fn(&mut PlannerFixture); 3] = [
        |fixture| fixture.update_vip(LOCAL_VIP, Placement::OtherNode("another".into()), &http_ports()),
        |fixture| {
            for now in [fixture.now, fixture.now + SECOND] {
                fixture.planner.peers.mark_dead(now, timeouts(SECOND), |_| true);
            }
        },
        |fixture| (0..3).for_each(|_| _ = fixture.run_check(Err(ProbeFault::Dropped), &[])),
    ];
    for change in changes {
        let mut fixture = PlannerFixture::new();
        let number = fixture.planner.peers.get("on-link").unwrap().number;
        assert_eq!(fixture.take_over_vip(&http_ports()).previous_owner, Some(number));
        fixture.update_vip(LOCAL_VIP, Placement::Local(routed_placement()), &http_ports());
        assert_eq!(fixture.apply_next_update(), None);

        change(&mut fixture);
        assert_eq!(fixture.next_vip_update(LOCAL_VIP).unwrap().previous_owner, None);
    }
}

#[test]
fn udp_search_after_move_ends_without_replies() {
    let dns = [served_port(&DNS_PORT, backends_on_nodes([1, 2]))];
    let mut fixture = PlannerFixture::new();
    assert!(fixture.take_over_vip(&dns).has_moved);
    fixture.now += MOVE_TIMEOUT;
    fixture.run_check(Ok(()), &[]);
    assert!(!fixture.next_vip_update(LOCAL_VIP).unwrap().has_moved);

    // A node whose agent is stopping may go down next.
    fixture.set_members([with_meta(on_link_member(), |meta| meta.is_leaving = true)]);
    assert!(fixture.take_over_vip(&dns).has_moved);
    fixture.now += SHORT_MOVE_TIMEOUT;
    fixture.run_check(Ok(()), &[]);
    assert!(!fixture.next_vip_update(LOCAL_VIP).unwrap().has_moved);

    // Routers choose other next hops when a node joins.
    fixture.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &dns);
    assert!(!fixture.next_vip_update(ROUTED_VIP).unwrap().has_moved);
    let forced = dns.map(|port| PortWithBackends {
        mode: DsrMode::Always,
        ..port
    });
    fixture.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &forced);
    assert!(fixture.next_vip_update(ROUTED_VIP).unwrap().has_moved);
    fixture.run_check(Ok(()), &[(FlowCounter::Searched, 9), (FlowCounter::Resolved, 1)]);
    assert!(!fixture.next_vip_update(ROUTED_VIP).unwrap().has_moved);
    fixture.set_members([on_link_member(), member("other", 3, &["10.0.0.3/24"])]);
    assert!(fixture.next_vip_update(ROUTED_VIP).unwrap().has_moved);
}

#[test]
fn hop_that_returns_after_takeover_is_not_searched() {
    let dns = [served_port(&DNS_PORT, backends_on_nodes([1, 2]))];
    let returned_links = |fixture: &mut PlannerFixture, members: &[Member]| {
        fixture.set_members(members.iter().cloned());
        fixture.apply_next_update();
        let returned = &fixture.planner.last_applied.as_ref().unwrap().paths.returned;
        returned.iter().map(|hop| hop.link).collect::<Vec<_>>()
    };
    let one_link = [member("on-link", 2, &["10.0.0.2/24", "2001:db8::2/64"])];
    let both_links = [on_link_member()];

    let mut fixture = PlannerFixture::new();
    fixture.take_over_vip(&dns);
    assert!(returned_links(&mut fixture, &both_links).is_empty());
    assert!(returned_links(&mut fixture, &one_link).is_empty());
    assert_eq!(returned_links(&mut fixture, &both_links), [3]);

    // The next VIP that moves here may have flows on the link that has come back, so the peer is queried over that link
    // again.
    fixture.planner.record_takeover(fixture.now, ip(LOCAL_VIP), None);
    assert!(returned_links(&mut fixture, &both_links).is_empty());

    let with_new_node = [on_link_member(), member("other", 3, &["10.0.0.3/24"])];
    assert_eq!(returned_links(&mut fixture, &with_new_node), [2]);
}

#[test]
fn probes_use_vip_link_and_skip_mode_never() {
    let never = [PortWithBackends {
        mode: DsrMode::Never,
        ..served_port(&HTTP_PORT, BackendNodes::default())
    }];
    let links = |probes: Vec<HopProbe>| {
        probes
            .iter()
            .map(|probe| (probe.hop.link, probe.target.ip()))
            .collect::<Vec<_>>()
    };

    let mut fixture = PlannerFixture::new();
    assert_eq!(
        links(fixture.run_check(Ok(()), &[])),
        [(2, ip(ROUTED_VIP)), (3, ip(ROUTED_VIP))]
    );
    assert_eq!(fixture.apply_next_update().unwrap().paths.verified.len(), 2);

    let mut fixture = PlannerFixture::new();
    fixture.planner.peers.set_closed_links([(3, Family::V4)].into());
    assert_eq!(links(fixture.run_check(Ok(()), &[])), [(2, ip(ROUTED_VIP))]);

    let mut fixture = PlannerFixture::new();
    fixture.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &never);
    fixture.update_vip(LOCAL_VIP, Placement::Local(routed_placement()), &never);
    assert_eq!(fixture.run_check(Ok(()), &[]), []);
    fixture.take_over_vip(&never);
    assert_eq!(links(fixture.run_check(Ok(()), &[])), [(2, ip(LOCAL_VIP))]);
}

#[test]
fn failed_probes_of_live_peer_stop_forwarding() {
    let mut fixture = PlannerFixture::new();
    for _ in 0..3 {
        assert_eq!(fixture.planner.failure(), None);
        fixture.run_check(Err(ProbeFault::DscpRewritten), &[]);
    }
    assert!(matches!(
        fixture.planner.failure(),
        Some(DsrFailure::HopProbe(_, ProbeFault::DscpRewritten))
    ));
    assert_eq!(fixture.written_peers(), [("on-link".into(), false)]);

    fixture
        .planner
        .peers
        .mark_dead(fixture.now, timeouts(DEAD_TIMEOUT), |_| true);
    assert_eq!(fixture.planner.failure(), None);
}

#[test]
fn renewal_and_replacement_have_all_vips() {
    let mut fixture = PlannerFixture::new();
    for mode in [WriteMode::Renew, WriteMode::Replace] {
        let update = fixture.planner.next_update(fixture.now, mode).unwrap();
        assert!(update.is_full_sync && update.added.contains_key(&ip(ROUTED_VIP)));
        assert_eq!(update.previous_families.is_none(), mode == WriteMode::Replace);
        assert_eq!(fixture.apply_next_update(), None);
    }

    fixture.planner.clear();
    assert!(fixture.apply_next_update().unwrap().families.is_empty());
}

#[test]
fn full_flow_table_is_reported_for_a_minute() {
    let mut fixture = PlannerFixture::new();
    fixture.run_check(Ok(()), &[(FlowCounter::Overflowed, 70)]);
    assert!(
        !fixture.planner.is_flow_table_full(),
        "the previous agent has counted these"
    );

    for second in 0..=60 {
        fixture.run_check(Ok(()), &[(FlowCounter::Overflowed, 80)]);
        assert_eq!(fixture.planner.is_flow_table_full(), second < 60, "{second}");
    }
}

#[test]
fn occasional_failed_insertions_are_no_full_flow_table() {
    for (failures_per_minute, is_full) in [(1, false), (30, false), (120, true)] {
        let mut fixture = PlannerFixture::new();
        for second in 0..200 {
            fixture.run_check(Ok(()), &[(FlowCounter::Overflowed, second * failures_per_minute / 60)]);
        }
        assert_eq!(fixture.planner.is_flow_table_full(), is_full, "{failures_per_minute}");
    }
}

#[test]
fn new_agent_gives_early_retry_and_resets_the_kernels_evidence() {
    let mut fixture = PlannerFixture::new();
    fixture.run_check(Ok(()), &[(FlowCounter::Completed, 5)]);
    fixture.apply_next_update();

    let mut changes = Vec::new();
    for second in 0..60 {
        fixture.run_check(Ok(()), &[(FlowCounter::Completed, 5), (FlowCounter::Rescued, 10)]);
        let update = fixture.apply_next_update().filter(|update| update.have_peers_changed);
        changes.extend(update.map(|update| (second, update.paths.has_failed, update.paths.client_retries)));
    }
    assert_eq!(changes, [(0, true, 0), (20, false, 1)]);
}

#[test]
fn new_mark_of_kube_proxy_rewrites_its_rules_once() {
    let mut fixture = PlannerFixture::new();
    let rows: [(&[_], Option<Family>); 7] = [
        (&[], None),
        (&[(Family::V4, 0x4000)], Some(Family::V4)),
        (&[(Family::V4, 0x4000), (Family::V6, 0x4000)], Some(Family::V6)),
        (&[(Family::V4, 0x4000), (Family::V6, 0x4000)], None),
        (&[], None),
        (&[(Family::V4, 0x4000)], Some(Family::V4)),
        (&[(Family::V4, 0x2000)], Some(Family::V4)),
    ];

    for (marks, family) in rows {
        let check = DsrCheckResult {
            marks: marks.iter().copied().collect(),
            ..DsrCheckResult::default()
        };
        fixture.planner.finish_check(fixture.now, &check);
        let rewritten = fixture.apply_next_update().map(|update| update.new_marks);
        assert_eq!(rewritten, family.map(|family| [family].into()), "{marks:?}");
    }
}

impl PlannerFixture {
    /// A planner with two peers that have passed their probes. The first peer's agent has since stopped.
    fn with_agentless_peer(first: Member) -> Self {
        let mut fixture = Self::new();
        fixture.set_members([first, second_member()]);
        fixture.run_check(Ok(()), &[]);
        fixture.set_members([second_member()]);
        fixture
    }

    /// Runs one DSR check per second. In each check, only the first peer fails to reply to its probes.
    fn drop_probes_of_first_peer(&mut self, seconds: u32) {
        let first = self.planner.peers.get("on-link").unwrap().number;
        for _ in 0..seconds {
            self.now += SECOND;
            let mut check = DsrCheckResult::default();
            for probe in self.planner.begin_check(self.now, true) {
                let result = if probe.hop.peer == first {
                    Err(ProbeFault::Dropped)
                } else {
                    Ok(())
                };
                check.probes.push((probe, result));
            }
            self.planner.finish_check(self.now, &check);
        }
    }

    fn written_search_order(&mut self) -> Vec<&str> {
        self.apply_next_update();
        let order = &self.planner.last_applied.as_ref().unwrap().paths.search_order;
        let peers = order.iter().map(|number| self.planner.peer_by_number(*number).unwrap());
        peers.map(|peer| peer.node.name.as_str()).collect()
    }

    fn set_first_peer_dead(&mut self, is_dead: bool) {
        let peers = &mut self.planner.peers;
        peers.mark_dead(self.now, timeouts(DEAD_TIMEOUT), |name| is_dead && name == "on-link");
    }
}

fn second_member() -> Member {
    member("other", 3, &["10.0.0.3/24"])
}

#[test]
fn agentless_peer_is_queried_only_while_its_table_answers() {
    let mut fixture = PlannerFixture::with_agentless_peer(on_link_member());
    fixture.drop_probes_of_first_peer(2);
    assert_eq!(fixture.written_search_order(), ["other", "on-link"]);
    fixture.drop_probes_of_first_peer(1);
    assert_eq!(fixture.written_search_order(), ["other"]);
    fixture.run_check(Ok(()), &[]);
    assert_eq!(fixture.written_search_order(), ["other", "on-link"]);

    fixture.drop_probes_of_first_peer(60);
    assert_eq!(fixture.written_search_order(), ["other"]);
    assert!(!fixture.planner.has_recent_failure());

    fixture.set_members([on_link_member(), second_member()]);
    assert_eq!(fixture.written_search_order(), ["on-link", "other"]);
    fixture.run_check(Ok(()), &[]);
    assert!(!fixture.planner.has_recent_failure());
}

#[test]
fn paused_agentless_peer_is_still_queried() {
    let mut fixture = PlannerFixture::with_agentless_peer(on_link_member());
    fixture.drop_probes_of_first_peer(3);
    for is_paused in [true, false] {
        fixture.set_first_peer_dead(is_paused);
        assert_eq!(fixture.written_search_order(), ["other", "on-link"]);
        fixture.drop_probes_of_first_peer(5);
    }
}

#[test]
fn member_off_the_subnet_is_queried_unless_it_would_answer_through_a_router() {
    for (subnets, is_queried) in [(&[][..], true), (&["10.0.0.2/25"], true), (&["10.0.0.2/31"], false)] {
        let mut fixture = PlannerFixture::new();
        fixture.set_members([member("on-link", 2, subnets)]);
        fixture.drop_probes_of_first_peer(10);
        assert_eq!(fixture.written_peers(), [("on-link".into(), is_queried)], "{subnets:?}");
    }
}

#[test]
fn peer_behind_the_router_is_neither_kept_nor_adopted() {
    let far = member("far", 200, &["10.0.0.200/24"]);
    for (subnet, is_kept) in [(Some("10.0.0.1/25"), false), (Some("10.0.0.1/16"), true), (None, true)] {
        let mut fixture = PlannerFixture::default();
        fixture.set_members([far.clone()]);
        let mut running = fixture.planner.peers;
        let previous = running.nodes().peers;
        let local = LocalNode {
            subnets: subnet.iter().map(|net| (net.parse().unwrap(), 2)).collect(),
            ..running.local().clone()
        };

        let members = [(far.name.clone(), far.clone())].into();
        running.update(Uptime::ZERO, local.clone(), &members);
        assert!(running.get("far").unwrap().has_table, "the address may return");
        let deadline = Uptime::ZERO + OFF_LINK_TIMEOUT;
        assert_eq!(running.next_removal() > Some(deadline), is_kept, "{subnet:?}");
        running.update(deadline, local.clone(), &members);
        assert_eq!(running.get("far").is_some(), is_kept, "{subnet:?}");

        let mut restarted = PeerList::default();
        restarted.update(Uptime::ZERO, local, &[].into());
        restarted.adopt(Uptime::ZERO, &previous, std::iter::once(&far.name));
        assert_eq!(restarted.get("far").is_some(), is_kept, "{subnet:?}");
    }
}

#[test]
fn peer_address_that_becomes_local_is_neither_kept_nor_adopted() {
    let peer = member("peer", 2, &["10.0.0.2/24", "2001:db8::2/64"]);
    // The node gets the peer's IPv4 address instead of its own, or in addition.
    for own in [&["10.0.0.2/24"][..], &["10.0.0.1/24", "10.0.0.2/24"]] {
        for members in [vec![], vec![peer.clone()]] {
            let mut fixture = PlannerFixture::default();
            fixture.set_members([peer.clone()]);
            let mut running = fixture.planner.peers;
            let previous = running.nodes().peers;

            let subnets = own.iter().chain(&["2001:db8::1/64"]);
            let local = LocalNode {
                subnets: subnets.map(|net| (net.parse().unwrap(), 2)).collect(),
                ..running.local().clone()
            };
            let members = members.into_iter().map(|member| (member.name.clone(), member));
            running.update(Uptime::ZERO, local.clone(), &members.collect());
            let mut restarted = PeerList::default();
            restarted.update(Uptime::ZERO, local, &[].into());
            restarted.adopt(Uptime::ZERO, &previous, std::iter::once(&peer.name));

            for peers in [running, restarted] {
                let addresses: Vec<_> = peers.get("peer").unwrap().addresses.values().collect();
                assert_eq!(addresses, [&ip("2001:db8::2")], "{own:?}");
            }
        }
    }
}
