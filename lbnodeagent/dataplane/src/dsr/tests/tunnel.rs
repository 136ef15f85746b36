//! The planner with the tunnel between racks.

use super::*;
use crate::dsr::tunnel::addresses::tunnel_mac;
use crate::dsr::tunnel::config::LocalEndpoint;

const LINK: u32 = 9;
const NODE_IP: &str = "10.0.0.1";

fn with_tunnel(member: Member) -> Member {
    with_meta(member, |meta| meta.has_tunnel = true)
}

fn far_member(name: &str, number: u8) -> Member {
    let mut far = with_tunnel(member(name, number, &[&format!("10.1.0.{number}/24")]));
    far.addr.set_ip([10, 1, 0, number].into());
    far
}

impl PlannerFixture {
    /// A planner with one rack mate and two far peers.
    fn with_racks() -> Self {
        let mut fixture = Self::new();
        fixture.set_rack_members([far_member("far1", 1), far_member("far2", 2)]);
        assert_eq!(fixture.queried_far_peers(), ["far1", "far2"]);
        fixture
    }

    /// The rack mate is always a member.
    fn set_rack_members(&mut self, others: impl IntoIterator<Item = Member>) {
        let members: Vec<Member> = others.into_iter().chain([with_tunnel(on_link_member())]).collect();
        self.set_members(members.clone());

        let local = LocalEndpoint {
            mac: tunnel_mac("this"),
            address: ip(NODE_IP),
            uplinks: [2].into(),
        };
        let members = members.into_iter().map(Member::into_entry).collect();
        self.planner.tunnel.set_local(Some(local), Some(LINK));
        self.planner
            .tunnel
            .peers
            .update(self.now, ("this", ip(NODE_IP)), &members);
    }

    fn queried_far_peers(&mut self) -> Vec<String> {
        self.apply_next_update();
        let paths = &self.planner.last_applied.as_ref().unwrap().paths;
        let tunnel = paths.tunnel.as_ref().unwrap();
        let name_of = |number: &u32| {
            tunnel
                .peers
                .iter()
                .find(|it| it.number == *number)
                .unwrap()
                .name
                .clone()
        };
        tunnel.search_order[&Family::V4].iter().map(name_of).collect()
    }

    /// Runs enough checks to confirm a fault. Only the probes to `far1` have this result.
    fn probe_first_peer(&mut self, result: Result<(), ProbeFault>, passes_filter: bool) {
        let first = BackendNode::new("far1", true).first_number();
        for _ in 0..health::MAX_MISSED_PROBES {
            self.now += SECOND;
            let probes = self.planner.begin_check(self.now, true).into_iter();
            let with_result = |probe: HopProbe| (probe, if probe.hop.peer == first { result } else { Ok(()) });
            let check = DsrCheckResult {
                probes: probes.map(with_result).collect(),
                filter_probes: [(Family::V4, passes_filter)].into(),
                ..DsrCheckResult::default()
            };
            self.planner.finish_check(self.now, &check);
        }
    }

    fn force_routed_udp(&mut self) {
        let port = PortWithBackends {
            mode: DsrMode::Always,
            ..served_port(&DNS_PORT, backends_on_nodes([1]))
        };
        self.update_vip(ROUTED_VIP, Placement::Routed(routed_placement()), &[port]);
        self.apply_next_update();
    }
}

#[test]
fn disabled_tunnel_is_only_removed() {
    let mut fixture = PlannerFixture::new();
    fixture.set_members([far_member("far1", 1)]);
    assert_eq!(fixture.apply_next_update().and_then(|update| update.paths.tunnel), None);

    let removal = fixture.planner.next_tunnel_change(WriteMode::Replace);
    assert!(removal.unwrap().desired.is_none());
    assert!(fixture.planner.next_tunnel_change(WriteMode::Update).is_none());
}

#[test]
fn link_follows_members_and_vips() {
    assert!(DsrPlanner::default().next_tunnel_change(WriteMode::Replace).is_none());

    let mut fixture = PlannerFixture::with_racks();
    let next_counts = |fixture: &mut PlannerFixture| {
        fixture.apply_next_update();
        let desired = fixture.planner.next_tunnel_change(WriteMode::Update)?.desired?;
        Some((desired.link.remotes.len(), desired.vips.len()))
    };
    assert_eq!(next_counts(&mut fixture), Some((3, 1)));
    assert_eq!(next_counts(&mut fixture), None);

    fixture.update_vip("10.200.0.2", Placement::Routed(routed_placement()), &http_ports());
    assert_eq!(next_counts(&mut fixture), Some((3, 2)));

    // Without a guard, a node's Pods can send from its IP.
    let turned_off = with_meta(far_member("far2", 2), |meta| meta.has_tunnel = false);
    fixture.set_rack_members([far_member("far1", 1), turned_off]);
    assert_eq!(next_counts(&mut fixture), Some((2, 2)));
    assert_eq!(fixture.queried_far_peers(), ["far1"]);
}

#[test]
fn far_peer_outlasts_its_agent_for_a_while() {
    let mut fixture = PlannerFixture::with_racks();
    let starting = with_meta(far_member("far1", 1), |meta| {
        (meta.is_starting, meta.has_tunnel) = (true, false);
    });
    fixture.set_rack_members([starting, far_member("far2", 2)]);
    assert_eq!(fixture.queried_far_peers(), ["far2", "far1"]);

    fixture.probe_first_peer(Err(ProbeFault::Dropped), true);
    assert_eq!(fixture.planner.tunnel_faults(), [""; 0], "it may have rebooted");

    fixture.now += ABSENCE_TIMEOUT;
    fixture.set_rack_members([far_member("far2", 2)]);
    assert_eq!(fixture.planner.tunnel.peers.remotes().len(), 2);
}

#[test]
fn next_agent_adopts_far_peers_without_an_agent() {
    let mut fixture = PlannerFixture::new();
    fixture.set_rack_members([]);
    let previous = DsrPeer {
        macs: [tunnel_mac("far1")].into(),
        ..DsrPeer::default()
    };
    let nodes = ["far1", "far2"].map(|name| (name.to_owned(), vec![ip("2001:db8:1::1"), ip("10.1.0.1")]));

    let peers = &mut fixture.planner.tunnel.peers;
    assert_eq!(
        peers.adopt(fixture.now, &[previous], &nodes.into(), Family::V4),
        ["far1"]
    );
    assert_eq!(fixture.queried_far_peers(), ["far1"]);
}

#[test]
fn dead_far_peer_is_given_up_and_returns() {
    let mut fixture = PlannerFixture::with_racks();
    let mark_dead = |fixture: &mut PlannerFixture, dead: &str| {
        let peers = &mut fixture.planner.tunnel.peers;
        peers.mark_dead(fixture.now, timeouts(DEAD_TIMEOUT), |name| name == dead)
    };
    assert_eq!(mark_dead(&mut fixture, "far1"), Some(fixture.now + DEAD_TIMEOUT));
    fixture.probe_first_peer(Err(ProbeFault::Dropped), true);
    assert_eq!(fixture.queried_far_peers(), ["far2", "far1"]);
    assert_eq!(fixture.planner.tunnel_faults(), [""; 0]);

    fixture.now += DEAD_TIMEOUT;
    mark_dead(&mut fixture, "far1");
    assert_eq!(fixture.queried_far_peers(), ["far2"]);
    mark_dead(&mut fixture, "");
    assert_eq!(fixture.queried_far_peers().len(), 2);
}

#[test]
fn broken_tunnel_is_reported_and_leaves_dsr_on() {
    let large = Err(ProbeFault::LargePacketDropped);
    for (result, passes_filter, has_udp, queried, message) in [
        (
            Err(ProbeFault::Dropped),
            true,
            false,
            &["far2"][..],
            "doesn't reach far1, so",
        ),
        (large, true, false, &["far2", "far1"], "to far1 loses full-size packets"),
        (large, true, true, &["far2"], "to far1 loses full-size packets"),
        (Ok(()), false, false, &[], "drops IPv4 packets"),
    ] {
        let mut fixture = PlannerFixture::with_racks();
        if has_udp {
            fixture.force_routed_udp();
        }
        fixture.probe_first_peer(result, passes_filter);
        assert_eq!(fixture.queried_far_peers(), queried, "{message}");
        let faults = fixture.planner.tunnel_faults();
        assert!(faults.len() == 1 && faults[0].contains(message), "{faults:?}");
        assert!(!fixture.planner.has_recent_failure() && fixture.planner.has_verified_hop());

        fixture.probe_first_peer(Ok(()), true);
        assert_eq!(fixture.queried_far_peers(), ["far1", "far2"]);
        assert_eq!(fixture.planner.tunnel_faults(), [""; 0]);
    }
}

#[test]
fn refused_link_has_no_peers() {
    let mut fixture = PlannerFixture::with_racks();
    fixture.planner.set_tunnel_refused(true);
    assert_eq!(fixture.apply_next_update().unwrap().paths.tunnel.unwrap().peers, []);
}

#[test]
fn peer_limit_prefers_the_own_subnet() {
    let mut fixture = PlannerFixture::new();
    for (count, is_exceeded) in [(127, false), (128, true)] {
        fixture.set_rack_members((1..=count).map(|number| far_member(&format!("a{number}"), number)));
        assert_eq!(fixture.queried_far_peers().len(), MAX_PEERS - 1);
        assert_eq!(fixture.written_peers(), [("on-link".to_owned(), true)]);
        assert_eq!(fixture.planner.exceeded_tunnel_limit().is_some(), is_exceeded);
        assert!(fixture.planner.has_room());

        let remotes = fixture.planner.tunnel.peers.remotes();
        let indices: BTreeSet<u16> = remotes.iter().map(|remote| remote.index).collect();
        assert_eq!(indices.len(), usize::from(count) + 1, "every node gets its replies");
    }
}

#[test]
fn far_changes_start_udp_searches() {
    let changes: [fn(&mut PlannerFixture); 2] = [
        |fixture| fixture.planner.record_pod_change(fixture.now, ip(ROUTED_VIP)),
        |fixture| {
            let drained = with_meta(far_member("far2", 2), |meta| meta.is_drained = true);
            fixture.set_rack_members([far_member("far1", 1), drained]);
        },
    ];
    for change in changes {
        let mut fixture = PlannerFixture::with_racks();
        fixture.force_routed_udp();
        fixture.now += MOVE_TIMEOUT;
        fixture.run_check(Ok(()), &[]);
        assert!(!fixture.next_vip_update(ROUTED_VIP).unwrap().has_moved);

        change(&mut fixture);
        assert!(fixture.next_vip_update(ROUTED_VIP).unwrap().has_moved);
    }
}
