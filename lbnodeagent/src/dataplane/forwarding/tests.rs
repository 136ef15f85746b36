use std::sync::LazyLock;

use decisions::placement::plan::{Placed, Reason, User};
use decisions::placement::slice::{self, NodeId, TCP, UDP};

use super::backend_ids::{MAX_FULL_TABLES, MAX_SLOTS};
use super::peers::{ABSENCE_TIMEOUT, LocalNode, Node};
use super::ports::{MAX_OWN_PODS, MAX_PORTS_PER_VIP};
use super::slots::FULL_SLOTS;
use super::vips::{MAX_OWN_PAIRS, MAX_OWN_PAIRS_PER_VIP, MAX_PORTS, MOVE_TIMEOUT, SHORT_MOVE_TIMEOUT};
use super::*;
use crate::liveness::members::{Member, Meta};
use crate::vips::kernel::VipAddress;

const SECOND: Duration = Duration::from_secs(1);
const DEAD_TIMEOUT: Duration = Duration::from_secs(30);
const ROUTED: &str = "10.200.0.1";
const LOCAL: &str = "10.0.0.9";

static HTTP: LazyLock<slice::Port> = LazyLock::new(|| port("http", TCP, 80));
static DNS: LazyLock<slice::Port> = LazyLock::new(|| port("dns", UDP, 53));

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn port(name: &str, protocol: u8, port: u16) -> slice::Port {
    let name = name.into();
    slice::Port { name, protocol, port }
}

/// A member with these addresses, all at one Ethernet address.
fn member(name: &str, number: u8, subnets: &[&str]) -> Member {
    let subnets: BTreeSet<ipnet::IpNet> = subnets.iter().map(|net| net.parse().unwrap()).collect();
    let macs = subnets.iter().map(|net| (net.addr(), [2, 0, 0, 0, 0, number]));
    let meta = Meta {
        generation: 1,
        is_answering: true,
        answers_probes: true,
        macs: macs.collect(),
        subnets,
        ..Meta::default()
    };
    Member {
        name: name.to_owned(),
        addr: ([10, 0, 0, number], 7934).into(),
        meta,
    }
}

fn beside() -> Member {
    member("beside", 2, &["10.0.0.2/24", "2001:db8::2/64", "192.168.0.2/24"])
}

fn changed(mut member: Member, change: impl FnOnce(&mut Meta)) -> Member {
    change(&mut member.meta);
    member
}

fn placed() -> Placed {
    Placed {
        address: VipAddress::routed(9, ip(ROUTED), 32),
        interface: "kube-lb0".into(),
    }
}

fn on_nodes(numbers: impl IntoIterator<Item = usize>) -> Backends {
    let weights = numbers
        .into_iter()
        .map(|number| (NodeId::of(&format!("node{number}")), 1));
    Backends {
        weights: weights.collect(),
        ..Backends::default()
    }
}

fn served(port: &slice::Port, backends: Backends) -> ServedPort<'_> {
    ServedPort {
        port,
        mode: ForwardingMode::Auto,
        backends: Some(backends),
        own: Vec::new(),
    }
}

fn http() -> Vec<ServedPort<'static>> {
    vec![served(&HTTP, on_nodes([1, 2]))]
}

/// A forwarder in virtual time.
#[derive(Default)]
struct Bench {
    forwarder: Forwarder,
    now: Duration,
}

impl Bench {
    /// The kernel has one routed address and one peer.
    fn new() -> Self {
        let mut bench = Self::default();
        bench.members([beside()]);
        assert_eq!(bench.apply(), None, "the kernel goes on with its table");

        bench.decide(ROUTED, Verdict::Routed(placed()), &http());
        let update = bench.apply().unwrap();
        assert!(update.is_complete && update.families_before.is_none());
        assert_eq!(
            (update.added.len(), update.nodes.peers.len(), update.backends.len()),
            (1, 1, 1)
        );
        assert_eq!(bench.apply(), None);
        bench
    }

    fn members(&mut self, members: impl IntoIterator<Item = Member>) {
        let subnets = [("10.0.0.1/24", 2), ("2001:db8::1/64", 2), ("192.168.0.1/24", 3)];
        let local = LocalNode {
            node: Node::new("this", true),
            subnets: subnets.map(|(net, link)| (net.parse().unwrap(), link)).into(),
            links: [2, 3].into(),
        };
        let living = members.into_iter().map(|member| (member.name.clone(), member));
        self.forwarder.peers.update(self.now, local, &living.collect());
    }

    fn decide(&mut self, vip: &str, verdict: Verdict, ports: &[ServedPort<'_>]) {
        let scope = Scope::Vips([ip(vip)].into());
        let verdicts = [(ip(vip), verdict)].into();
        self.forwarder
            .update_vips(self.now, &scope, &verdicts, |_, _| ports.to_vec());
    }

    fn apply(&mut self) -> Option<TableUpdate> {
        self.forwarder
            .next_update(self.now)
            .inspect(|_| self.forwarder.applied())
    }

    /// Each peer in the kernel, and whether it is queried.
    fn peers(&mut self) -> Vec<(String, bool)> {
        self.apply();
        let written = self.forwarder.written.as_ref().unwrap();
        let is_asked = |peer: &Peer| written.paths.search_order.contains(&peer.number);
        let peers = written.nodes.peers.iter();
        peers.map(|peer| (peer.node.name.clone(), is_asked(peer))).collect()
    }

    /// Runs a check a second later, and returns its probes.
    fn check(&mut self, result: Result<(), ProbeFault>, counters: &[(Counter, u64)]) -> Vec<Probe> {
        self.now += SECOND;
        let probes = self.forwarder.begin_check(self.now, true);
        let check = Check {
            tables: [(Family::V4, counters.iter().copied().collect())].into(),
            probes: probes.iter().map(|probe| (*probe, result)).collect(),
        };
        self.forwarder.finish_check(self.now, &check);
        probes
    }

    /// A local address has come from the peer.
    fn take_over(&mut self, ports: &[ServedPort<'_>]) -> Vip {
        self.decide(LOCAL, Verdict::Local(placed()), ports);
        self.forwarder.take_over(self.now, ip(LOCAL), Some("beside"));
        self.vip(LOCAL).unwrap()
    }

    /// The address in the next update.
    fn vip(&mut self, vip: &str) -> Option<Vip> {
        self.apply()?.added.remove(&ip(vip))
    }
}

#[test]
fn peers_share_a_subnet_and_have_an_address_on_each_shared_link() {
    let mut bench = Bench::new();
    bench.members([
        member("this", 1, &["10.0.0.1/24"]),
        beside(),
        member("rack", 3, &["10.0.1.3/24"]),
        member("wider", 4, &["10.0.0.4/16"]),
        changed(member("without-mac", 5, &["10.0.0.5/24"]), |meta| meta.macs.clear()),
        changed(member("without-table", 6, &["10.0.0.6/24"]), |meta| {
            meta.is_answering = false;
        }),
    ]);
    assert_eq!(
        bench.peers(),
        [("beside".into(), true), ("without-table".into(), false)]
    );

    let peer = bench.forwarder.peers.get("beside").unwrap();
    assert_eq!(
        peer.hops(Family::V4).collect::<Vec<_>>(),
        [(2, ip("10.0.0.2")), (3, ip("192.168.0.2"))]
    );
    assert_eq!(peer.number, Bench::new().forwarder.peers.get("beside").unwrap().number);
}

#[test]
fn peer_stays_while_its_agent_restarts_and_goes_before_its_kernel_forgets() {
    let mut bench = Bench::new();
    let restarted = |is_starting, generation| {
        let restart =
            |meta: &mut Meta| (meta.is_starting, meta.generation, meta.is_answering) = (is_starting, generation, false);
        Some(changed(beside(), restart))
    };
    for (name, member, is_asked) in [
        ("it has left", None, true),
        ("it has no metadata yet", restarted(false, 0), true),
        ("it starts", restarted(true, 2), true),
        (
            "its interface is down",
            Some(changed(beside(), |meta| meta.subnets.clear())),
            true,
        ),
        ("its kernel has no table", restarted(false, 2), false),
        ("nor when it starts again", restarted(true, 2), false),
    ] {
        bench.members(member);
        assert_eq!(bench.peers(), [("beside".into(), is_asked)], "{name}");
    }

    bench.members([]);
    bench.now += ABSENCE_TIMEOUT;
    bench.members([]);
    assert_eq!(bench.peers(), []);
    assert!(ABSENCE_TIMEOUT + RENEW_INTERVAL < ELEMENT_TIMEOUT);
}

#[test]
fn large_segment_has_a_limited_number_of_peers() {
    let mut bench = Bench::new();
    bench.members((3..=200).map(|number| member(&format!("node{number}"), number, &[&format!("10.0.0.{number}/24")])));
    assert_eq!(
        bench.peers().iter().filter(|(_, is_asked)| *is_asked).count(),
        MAX_PEERS
    );
    assert!(!bench.forwarder.has_room());
}

#[test]
fn dead_peer_is_queried_last_and_then_removed() {
    let mut bench = Bench::new();
    let members = [beside(), member("other", 3, &["10.0.0.3/24"])];
    bench.members(members.clone());
    let number = |name| bench.forwarder.peers.get(name).unwrap().number;
    let (beside, other) = (number("beside"), number("other"));
    let mut order = |after: Duration, dead: &str| {
        bench.now += after;
        bench
            .forwarder
            .peers
            .mark_dead(bench.now, DEAD_TIMEOUT, |name| name == dead);
        // Gossip is slower: it is a member still.
        bench.members(members.clone());
        bench.apply().map(|update| update.paths.search_order)
    };

    assert_eq!(order(SECOND, "beside"), Some(vec![other, beside]));
    assert_eq!(order(SECOND, "beside"), None);
    assert_eq!(order(SECOND, ""), Some(vec![beside, other]), "the alarm was false");
    order(SECOND, "beside");
    assert_eq!(order(DEAD_TIMEOUT, "beside"), Some(vec![other]));
    assert_eq!(order(SECOND, ""), Some(vec![beside, other]));
}

#[test]
fn update_has_only_the_addresses_that_have_changed() {
    let ports = [
        port("https", TCP, 443),
        port("", UDP, 443),
        port("edge-h3", UDP, 8444),
        port("quick", UDP, 8445),
        port("of another Service", UDP, 8445),
    ];
    let mut bench = Bench::new();
    bench.decide(
        LOCAL,
        Verdict::Other("beside".into()),
        &ports.each_ref().map(|port| served(port, on_nodes([1, 2]))),
    );
    bench.decide("10.200.0.4", Verdict::Nobody(Reason::InUse(User::Node)), &http());
    let update = bench.apply().unwrap();
    assert_eq!(update.added.keys().copied().collect::<Vec<_>>(), [ip(LOCAL)]);
    let is_quic = update.added[&ip(LOCAL)].ports.iter().map(|port| port.is_quic);
    assert_eq!(is_quic.collect::<Vec<_>>(), [false, true, true, false]);
    assert!(update.removed.is_empty() && update.backends.is_empty() && !update.is_complete && !update.are_peers_new);

    // Gone, and back before the next update.
    bench.decide(ROUTED, Verdict::Routed(placed()), &[]);
    bench.decide(ROUTED, Verdict::Routed(placed()), &http());
    assert_eq!(bench.apply(), None);

    bench.decide(ROUTED, Verdict::Routed(placed()), &[]);
    assert_eq!(
        bench.apply().unwrap().removed.into_keys().collect::<Vec<_>>(),
        [ip(ROUTED)]
    );
}

#[test]
fn ports_and_own_pods_are_limited_for_each_address_and_for_all() {
    let ports: Vec<slice::Port> = (1..=2_000).map(|number| port("", TCP, number)).collect();
    let with_own = |port| ServedPort {
        own: vec![(ip("10.244.0.1"), 80); MAX_OWN_PODS],
        ..served(port, Backends::default())
    };
    let ports: Vec<_> = ports.iter().map(with_own).collect();
    let mut bench = Bench::new();
    for number in 1..=70 {
        bench.decide(&format!("10.200.0.{number}"), Verdict::Routed(placed()), &ports);
    }

    let vips = bench.apply().unwrap().added;
    let ports = || vips.values().map(|vip| vip.ports.len());
    assert_eq!((ports().max(), ports().sum()), (Some(MAX_PORTS_PER_VIP), MAX_PORTS));
    let own = || {
        vips.values()
            .map(|vip| vip.ports.iter().map(|port| port.own.len()).sum::<usize>())
    };
    assert_eq!((own().max(), own().sum()), (Some(MAX_OWN_PAIRS_PER_VIP), MAX_OWN_PAIRS));
    assert!(!bench.forwarder.has_room());
}

#[test]
fn ten_thousand_services_on_different_nodes_of_a_hundred_fit() {
    let mut bench = Bench::new();
    let (mut slots, mut rewrites) = (BTreeMap::new(), 0);
    for number in 0..10_000 {
        let backends = on_nodes([number % 100, number / 100, number * 7 % 97, number * 11 % 89]);
        let vip = format!("10.201.{}.{}", number / 256, number % 256);
        bench.decide(&vip, Verdict::Routed(placed()), &[served(&HTTP, backends)]);

        let update = bench.apply().unwrap();
        if update.are_backends_complete {
            slots.clear();
            rewrites += 1;
        }
        slots.extend(update.backends.keys().map(|id| (*id, usize::from(id.slots()))));
        assert!(slots[&update.added[&ip(&vip)].ports[0].backends] > 0);
    }

    assert!(bench.forwarder.has_room() && rewrites == 0);
    assert!(slots.values().sum::<usize>() <= MAX_SLOTS);
    let full = slots.values().filter(|slots| **slots == usize::from(FULL_SLOTS));
    assert_eq!(full.count(), MAX_FULL_TABLES - 1, "beside the first address");
}

#[test]
fn unused_backends_are_removed_and_make_room_again() {
    let mut bench = Bench::new();
    let mut known = BTreeSet::new();
    for round in 0..1_000 {
        bench.decide(
            ROUTED,
            Verdict::Routed(placed()),
            &[served(&HTTP, on_nodes([round, 5_000]))],
        );
        let update = bench.apply().unwrap();
        if update.are_backends_complete {
            known.clear();
        }
        assert!(
            update
                .backends
                .keys()
                .all(|id| known.insert(*id) && id.slots() == FULL_SLOTS)
        );
        assert!(known.len() < 100);
    }

    let ports: Vec<slice::Port> = (0..1_000).map(|number| port("", TCP, number)).collect();
    let large = |port| served(port, on_nodes(usize::from(port.port)..1_200));
    bench.decide(
        ROUTED,
        Verdict::Routed(placed()),
        &ports.iter().map(large).collect::<Vec<_>>(),
    );
    bench.apply();
    assert!(!bench.forwarder.has_room());
    bench.decide(ROUTED, Verdict::Routed(placed()), &http());
    assert!(bench.forwarder.has_room());
}

#[test]
fn former_owner_is_tried_while_it_can_answer() {
    let changes: [fn(&mut Bench); 3] = [
        |bench| bench.decide(LOCAL, Verdict::Other("another".into()), &http()),
        |bench| bench.forwarder.peers.mark_dead(bench.now, Duration::ZERO, |_| true),
        |bench| (0..3).for_each(|_| _ = bench.check(Err(ProbeFault::Dropped), &[])),
    ];
    for change in changes {
        let mut bench = Bench::new();
        let number = bench.forwarder.peers.get("beside").unwrap().number;
        assert_eq!(bench.take_over(&http()).former, Some(number));
        bench.decide(LOCAL, Verdict::Local(placed()), &http());
        assert_eq!(bench.apply(), None);

        change(&mut bench);
        assert_eq!(bench.vip(LOCAL).unwrap().former, None);
    }
}

#[test]
fn udp_flows_are_searched_after_a_move_unless_no_answer_comes() {
    let dns = [served(&DNS, on_nodes([1, 2]))];
    let mut bench = Bench::new();
    assert!(bench.take_over(&dns).has_moved);
    bench.now += MOVE_TIMEOUT;
    bench.check(Ok(()), &[]);
    assert!(!bench.vip(LOCAL).unwrap().has_moved);

    // The node of an agent that stops may go down next.
    bench.members([changed(beside(), |meta| meta.is_leaving = true)]);
    assert!(bench.take_over(&dns).has_moved);
    bench.now += SHORT_MOVE_TIMEOUT;
    bench.check(Ok(()), &[]);
    assert!(!bench.vip(LOCAL).unwrap().has_moved);

    // Routers choose other next hops when a node comes.
    bench.decide(ROUTED, Verdict::Routed(placed()), &dns);
    assert!(!bench.vip(ROUTED).unwrap().has_moved);
    let forced = dns.map(|port| ServedPort {
        mode: ForwardingMode::Always,
        ..port
    });
    bench.decide(ROUTED, Verdict::Routed(placed()), &forced);
    assert!(bench.vip(ROUTED).unwrap().has_moved);
    bench.check(Ok(()), &[(Counter::Searched, 9), (Counter::Resolved, 1)]);
    assert!(!bench.vip(ROUTED).unwrap().has_moved);
    bench.members([beside(), member("other", 3, &["10.0.0.3/24"])]);
    assert!(bench.vip(ROUTED).unwrap().has_moved);
}

#[test]
fn probes_use_the_link_of_an_address_and_spare_groups_without_forwarding() {
    let never = [ServedPort {
        mode: ForwardingMode::Never,
        ..served(&HTTP, Backends::default())
    }];
    let links = |probes: Vec<Probe>| {
        probes
            .iter()
            .map(|probe| (probe.hop.link, probe.target.ip()))
            .collect::<Vec<_>>()
    };
    let mut bench = Bench::new();
    assert_eq!(links(bench.check(Ok(()), &[])), [(2, ip(ROUTED)), (3, ip(ROUTED))]);
    assert_eq!(bench.apply().unwrap().paths.verified.len(), 2);

    let mut bench = Bench::new();
    bench.decide(ROUTED, Verdict::Routed(placed()), &never);
    bench.decide(LOCAL, Verdict::Local(placed()), &never);
    assert_eq!(bench.check(Ok(()), &[]), []);
    bench.take_over(&never);
    assert_eq!(links(bench.check(Ok(()), &[])), [(2, ip(LOCAL))]);

    // The table of an earlier release would pass them on to Pods.
    let mut bench = Bench::new();
    bench.members([changed(beside(), |meta| meta.answers_probes = false)]);
    assert_eq!(bench.check(Ok(()), &[]), []);
}

#[test]
fn failed_probes_stop_forwarding_while_their_peer_lives() {
    let mut bench = Bench::new();
    for _ in 0..3 {
        assert_eq!(bench.forwarder.failure(), None);
        bench.check(Err(ProbeFault::DscpRewritten), &[]);
    }
    assert!(matches!(
        bench.forwarder.failure(),
        Some(Failure::Probe(_, ProbeFault::DscpRewritten))
    ));
    assert_eq!(bench.peers(), [("beside".into(), false)]);

    bench.forwarder.peers.mark_dead(bench.now, DEAD_TIMEOUT, |_| true);
    assert_eq!(bench.forwarder.failure(), None);
}

#[test]
fn table_is_renewed_in_time_while_addresses_keep_changing() {
    let mut bench = Bench::new();
    assert_eq!(bench.forwarder.wake_at(DEAD_TIMEOUT), Some(RENEW_INTERVAL));
    let mut renewed = bench.now;
    for minute in 1..60 {
        bench.now = Duration::from_mins(minute);
        bench.decide(&format!("10.200.1.{minute}"), Verdict::Routed(placed()), &http());
        if bench.vip(ROUTED).is_some() {
            renewed = bench.now;
        }
        assert!(bench.now < renewed + RENEW_INTERVAL, "minute {minute}");
    }

    bench.forwarder.clear();
    assert!(bench.apply().unwrap().families.is_empty() && !bench.forwarder.has_table());
    assert_eq!(bench.forwarder.wake_at(DEAD_TIMEOUT), None);
}

#[test]
fn lost_table_is_written_again_at_once_and_a_refused_one_later() {
    let is_rewritten = |update: Option<TableUpdate>| update.is_some_and(|update| update.families_before.is_none());
    let mut bench = Bench::new();
    bench.forwarder.begin_check(bench.now, true);
    bench.forwarder.finish_check(bench.now, &Check::default());
    assert!(is_rewritten(bench.apply()));

    assert!(bench.forwarder.refused(bench.now, "changed".into()));
    assert!(is_rewritten(bench.forwarder.next_update(bench.now)));
    assert!(
        !bench.forwarder.refused(bench.now, "unsupported".into()),
        "it is logged once"
    );
    assert_eq!(bench.forwarder.wake_at(DEAD_TIMEOUT), Some(RETRY_INTERVAL));
    assert_eq!(bench.apply(), None);

    bench.now += RETRY_INTERVAL;
    assert!(is_rewritten(bench.apply()) && bench.forwarder.error().is_none());
}
