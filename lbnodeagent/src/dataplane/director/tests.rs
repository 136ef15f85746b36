use std::sync::LazyLock;

use decisions::placement::plan::{Placed, User};

use super::*;
use crate::liveness::members::Meta;
use crate::vips::kernel::VipAddress;

const NOW: Duration = Duration::from_secs(100);
const SECOND: Duration = Duration::from_secs(1);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn own() -> BTreeSet<IpNet> {
    ["10.0.0.1/24", "2001:db8::1/64"].map(|net| net.parse().unwrap()).into()
}

/// A member with these addresses, all at one Ethernet address.
fn member(name: &str, number: u8, subnets: &[&str]) -> Member {
    let subnets: BTreeSet<IpNet> = subnets.iter().map(|net| net.parse().unwrap()).collect();
    let meta = Meta {
        generation: 1,
        is_answering: true,
        macs: subnets
            .iter()
            .map(|net| (net.addr(), [2, 0, 0, 0, 0, number]))
            .collect(),
        subnets,
        ..Meta::default()
    };
    Member {
        name: name.to_owned(),
        addr: ([10, 0, 0, number], 7934).into(),
        meta,
    }
}

fn living(members: impl IntoIterator<Item = Member>) -> Living {
    members
        .into_iter()
        .map(|member| (member.name.clone(), member))
        .collect()
}

fn beside() -> Member {
    member("beside", 2, &["10.0.0.2/24", "2001:db8::2/64"])
}

fn routed() -> Verdict {
    Verdict::Routed(Placed {
        address: VipAddress::routed(9, ip("10.200.0.1"), 32),
        interface: "kube-lb0".into(),
    })
}

fn one_routed() -> BTreeMap<IpAddr, Verdict> {
    [(ip("10.200.0.1"), routed())].into()
}

const PATIENCE: Duration = Duration::from_secs(30);

fn port(name: &str, protocol: u8, port: u16) -> slice::Port {
    slice::Port {
        name: name.into(),
        protocol,
        port,
    }
}

/// One port, which every node serves.
fn http(_: IpAddr) -> Vec<ServedPort<'static>> {
    static HTTP: LazyLock<slice::Port> = LazyLock::new(|| port("http", TCP, 80));
    vec![by(&HTTP, Servers::default())]
}

const fn by(port: &slice::Port, servers: Servers) -> ServedPort<'_> {
    let own = Vec::new();
    let servers = Some(servers);
    ServedPort { port, servers, own }
}

/// Has the kernel told, if there is news.
fn tell(director: &mut Director, now: Duration) -> Option<News> {
    let news = director.news(now);
    if news.is_some() {
        director.told();
    }
    news
}

/// One routed address, and one peer, of which the kernel was told.
fn started() -> Director {
    let mut director = Director::default();
    director.set_this("this", true, [2].into());
    director.meet(NOW, "this", &own(), &living([beside()]));
    assert_eq!(tell(&mut director, NOW), None, "the kernel goes on with what it knows");
    director.decided(&Scope::All, &one_routed(), http);
    let news = tell(&mut director, NOW).unwrap();
    assert!(news.is_all && news.families_before.is_none());
    assert_eq!((news.new.len(), news.nodes.peers.len(), news.servers.len()), (1, 1, 1));
    assert_eq!(tell(&mut director, NOW), None);
    director
}

fn peers(director: &mut Director, now: Duration) -> Vec<(IpAddr, bool)> {
    tell(director, now);
    let first = |peer: &Peer| (*peer.addresses.values().next().unwrap(), peer.is_asked);
    director.told.as_ref().unwrap().nodes.peers.iter().map(first).collect()
}

#[test]
fn peers_are_those_on_the_same_segment_that_say_where_their_packets_come_from() {
    let mute = Member {
        meta: Meta {
            macs: BTreeMap::new(),
            ..member("mute", 5, &["10.0.0.5/24"]).meta
        },
        ..member("mute", 5, &[])
    };
    let silent = Member {
        meta: Meta {
            is_answering: false,
            ..member("silent", 6, &["10.0.0.6/24"]).meta
        },
        ..member("silent", 6, &[])
    };
    let mut director = started();
    let all = [
        member("this", 1, &["10.0.0.1/24"]),
        beside(),
        member("rack", 3, &["10.0.1.3/24"]),
        member("wider", 4, &["10.0.0.4/16"]),
        mute,
        silent,
    ];
    director.meet(NOW, "this", &own(), &living(all));
    assert_eq!(
        peers(&mut director, NOW),
        [(ip("10.0.0.2"), true), (ip("10.0.0.6"), false)]
    );
    let peer = &director.known["beside"].peer;
    assert_eq!(peer.addresses[&Family::V6], ip("2001:db8::2"));
    assert_eq!(peer.macs, [[2, 0, 0, 0, 0, 2]].into());
}

#[test]
fn packets_go_to_a_node_while_its_agent_restarts() {
    let mut director = started();
    let starting = |is_starting, generation| Member {
        meta: Meta {
            is_starting,
            generation,
            is_answering: false,
            ..beside().meta
        },
        ..beside()
    };
    let asked = [(ip("10.0.0.2"), true)];
    let not_asked = [(ip("10.0.0.2"), false)];
    for (name, members, expected) in [
        ("it has left", living([]), &asked[..]),
        ("it has no data yet", living([starting(false, 0)]), &asked),
        ("it starts", living([starting(true, 2)]), &asked),
        ("it is there", living([beside()]), &asked),
        (
            "its kernel has no table any more",
            living([starting(false, 2)]),
            &not_asked,
        ),
        ("nor when it starts again", living([starting(true, 2)]), &not_asked),
    ] {
        director.meet(NOW, "this", &own(), &members);
        assert_eq!(peers(&mut director, NOW), expected, "{name}");
    }
}

#[test]
fn a_node_without_an_agent_is_removed_before_its_kernel_forgets() {
    let mut director = started();
    director.meet(NOW, "this", &own(), &living([]));
    assert_eq!(tell(&mut director, NOW), None);
    director.meet(NOW + ABSENCE / 2, "this", &own(), &living([]));
    assert_eq!(peers(&mut director, NOW + ABSENCE / 2).len(), 1);
    director.meet(NOW + ABSENCE, "this", &own(), &living([]));
    assert_eq!(peers(&mut director, NOW + ABSENCE), []);
    assert!(ABSENCE + REFRESH < TIMEOUT);
}

#[test]
fn a_node_whose_interface_was_down_keeps_its_connections_and_gets_no_new_ones() {
    let mut director = started();
    let serves = |director: &Director| director.known["beside"].peer.node.serves;
    let mut down = beside();
    down.meta.subnets.clear();
    // Also if it is this node's own.
    for (own, other) in [(own(), down), (BTreeSet::new(), beside())] {
        director.meet(NOW, "this", &own, &living([other]));
        assert_eq!(peers(&mut director, NOW), [(ip("10.0.0.2"), true)]);
        assert!(!serves(&director));
        director.meet(NOW, "this", &super::tests::own(), &living([beside()]));
        assert!(serves(&director));
    }
}

#[test]
fn on_a_large_segment_some_nodes_get_packets() {
    let mut director = started();
    let all = (0..=200).map(|number| member(&format!("node{number:03}"), number, &[&format!("10.0.0.{number}/24")]));
    director.meet(NOW, "node001", &own(), &living(all));
    let peers = peers(&mut director, NOW);
    assert_eq!(peers.len(), 201, "with the one that was there");
    assert_eq!(peers.iter().filter(|(_, is_asked)| *is_asked).count(), MOST_PEERS);
}

#[test]
fn a_node_that_seems_dead_is_tried_last_for_a_while() {
    let mut director = started();
    director.give_up(NOW, PATIENCE, |name| name == "another");
    assert_eq!(tell(&mut director, NOW), None);
    let seems_dead =
        |news: Option<News>| news.map(|news| news.nodes.peers.iter().map(|peer| peer.seems_dead).collect());
    director.give_up(NOW, PATIENCE, |name| name == "beside");
    assert_eq!(seems_dead(tell(&mut director, NOW)), Some(vec![true]));
    assert_eq!(director.wake_in(NOW, PATIENCE), Some(PATIENCE));
    // Gossip is slower: it is a member still.
    director.meet(NOW, "this", &own(), &living([beside()]));
    director.give_up(NOW + SECOND, PATIENCE, |name| name == "beside");
    assert_eq!(tell(&mut director, NOW + SECOND), None);
    // The alarm was false.
    director.give_up(NOW + SECOND, PATIENCE, |_| false);
    assert_eq!(seems_dead(tell(&mut director, NOW + SECOND)), Some(vec![false]));
    // The peer is dead.
    director.give_up(NOW + SECOND, PATIENCE, |name| name == "beside");
    director.give_up(NOW + SECOND + PATIENCE, PATIENCE, |name| name == "beside");
    assert_eq!(seems_dead(tell(&mut director, NOW + SECOND + PATIENCE)), Some(vec![]));
    director.meet(NOW + 2 * PATIENCE, "this", &own(), &living([beside()]));
    assert_eq!(tell(&mut director, NOW + 2 * PATIENCE), None);
    // The peer is back.
    director.give_up(NOW + 2 * PATIENCE, PATIENCE, |_| false);
    director.meet(NOW + 2 * PATIENCE, "this", &own(), &living([beside()]));
    assert_eq!(seems_dead(tell(&mut director, NOW + 2 * PATIENCE)), Some(vec![false]));
}

#[test]
fn the_kernel_knows_the_ports_of_addresses_that_a_node_announces() {
    let ports = [
        port("https", TCP, 443),
        port("", UDP, 443),
        port("dns", UDP, 53),
        port("quic", UDP, 8443),
        port("edge-h3", UDP, 8444),
        port("quick", UDP, 8445),
        port("http3", TCP, 8446),
        port("sctp", 132, 99),
    ];
    let verdict = |reason| Verdict::Nobody(reason);
    let verdicts = BTreeMap::from([
        (ip("10.200.0.1"), routed()),
        (ip("10.200.0.2"), verdict(Reason::Withdrawn)),
        (ip("10.200.0.3"), verdict(Reason::EndpointElsewhere)),
        (ip("10.200.0.4"), verdict(Reason::InUse(User::Node))),
        (ip("10.200.0.5"), Verdict::Other("beside".into())),
        (ip("10.200.0.6"), routed()),
    ]);
    let mut director = started();
    director.decided(&Scope::All, &verdicts, |vip| match vip {
        _ if vip == ip("10.200.0.1") => ports.iter().map(|port| by(port, Servers::default())).collect(),
        _ if vip == ip("10.200.0.6") => Vec::new(),
        _ => http(vip),
    });
    let news = tell(&mut director, NOW).unwrap();
    let known = |vips: &BTreeMap<IpAddr, Vip>| -> Vec<(IpAddr, Vec<(u16, bool)>)> {
        let ports = |vip: &Vip| vip.ports.iter().map(|port| (port.port, port.is_quic)).collect();
        vips.iter().map(|(ip, vip)| (*ip, ports(vip))).collect()
    };
    let all = vec![
        (443, false),
        (443, true),
        (53, false),
        (8443, true),
        (8444, true),
        (8445, false),
        (8446, false),
    ];
    let http_alone = vec![(80, false)];
    let expected = [
        (ip("10.200.0.1"), all.clone()),
        (ip("10.200.0.2"), http_alone.clone()),
        (ip("10.200.0.3"), http_alone.clone()),
        (ip("10.200.0.5"), http_alone.clone()),
    ];
    assert_eq!(known(&news.new), expected);
    assert_eq!(known(&news.old), [(ip("10.200.0.1"), http_alone.clone())]);
    assert!(news.servers.is_empty(), "the kernel knows the only set of nodes");

    // One address of two is gone, and one is new. The change is about these alone.
    let scope = Scope::Vips([ip("10.200.0.1"), ip("10.200.0.2"), ip("10.200.0.9")].into());
    let verdicts = BTreeMap::from([(ip("10.200.0.1"), routed()), (ip("10.200.0.9"), routed())]);
    director.decided(&scope, &verdicts, http);
    let news = tell(&mut director, NOW).unwrap();
    let expected = [
        (ip("10.200.0.1"), http_alone.clone()),
        (ip("10.200.0.9"), http_alone.clone()),
    ];
    assert_eq!(known(&news.new), expected);
    assert_eq!(
        known(&news.old),
        [(ip("10.200.0.1"), all), (ip("10.200.0.2"), http_alone)]
    );
    assert!(!news.is_all && !news.are_nodes_new);
    director.decided(&scope, &verdicts, http);
    assert_eq!(tell(&mut director, NOW), None, "nothing is new");
    // Gone, and back before the kernel was told.
    director.decided(&scope, &BTreeMap::new(), http);
    director.decided(&scope, &verdicts, http);
    assert_eq!(tell(&mut director, NOW), None);
}

#[test]
fn ports_are_limited_for_each_address_and_for_all() {
    let ports: Vec<slice::Port> = (1..=8_000).map(|number| port("", TCP, number)).collect();
    let verdicts = (0..100).map(|number| (ip(&format!("10.200.0.{number}")), routed()));
    let verdicts: BTreeMap<IpAddr, Verdict> = verdicts.collect();
    let all = |_| ports.iter().map(|port| by(port, Servers::default())).collect();
    let mut director = started();
    director.decided(&Scope::All, &verdicts, all);
    let sizes = |director: &Director| -> Vec<usize> { director.vips.values().map(|vip| vip.ports.len()).collect() };
    let first = sizes(&director);
    assert_eq!(first[0], MOST_PORTS);
    assert_eq!(first.iter().sum::<usize>(), MOST_PORTS_OF_ALL);
    // One address changes.
    let scope = Scope::Vips([ip("10.200.0.0")].into());
    let one = [(ip("10.200.0.0"), routed())].into();
    director.decided(&scope, &one, all);
    assert_eq!(sizes(&director), first);
}

/// An endpoint: its address, its node, and whether it is ready.
fn place(address: &str, node: &str, is_ready: bool) -> slice::Place {
    slice::Place {
        address: ip(address),
        node: Some(slice::NodeId::of(node)),
        is_ready,
    }
}

fn endpoints(ports: &[slice::Port], places: &[slice::Place], resting: &[&str]) -> Usable {
    let ids = |is_ready| {
        places
            .iter()
            .filter(move |place| place.is_ready == is_ready)
            .filter_map(|place| place.node)
    };
    Usable {
        ports: ports.into(),
        ready: ids(true).collect(),
        serving: ids(false).collect(),
        resting: resting.iter().map(|name| slice::NodeId::of(name)).collect(),
        endpoints: places.into(),
        is_whole: true,
        ..Usable::default()
    }
}

/// The nodes of a port with ready Pods, with their number, and those with others.
type WithTheirPods = Option<(Vec<(&'static str, u32)>, Vec<&'static str>)>;

/// Nodes that serve a Service with these slices, by port, and how many own Pods of node `a` do.
fn served(service: &Announced, slices: &[Usable], near: &[&str]) -> Vec<(u16, WithTheirPods, usize)> {
    let slices: Vec<&Usable> = slices.iter().collect();
    let near = near.iter().map(|name| slice::NodeId::of(name)).collect();
    let served = serve(service, ip("10.0.0.9"), &slices, Some(slice::NodeId::of("a")), &near);
    let names = ["a", "b", "c", "d"];
    let nodes = |pods: WithPods| {
        let ready = names
            .iter()
            .filter_map(|name| Some((*name, *pods.ready.get(&slice::NodeId::of(name))?)));
        let others = names
            .iter()
            .filter(|name| pods.others.contains(&slice::NodeId::of(name)));
        (ready.collect(), others.copied().collect())
    };
    let one = |served: ServedPort| {
        (
            served.port.port,
            served.servers.unwrap().with_pods.map(nodes),
            served.own.len(),
        )
    };
    served.into_iter().map(one).collect()
}

#[test]
fn nodes_with_pods_of_a_port_serve_it() {
    let (http, dns) = (port("http", TCP, 8080), port("dns", UDP, 53));
    let both = [http.clone(), dns.clone()];
    let cluster = Announced {
        ports: [port("http", TCP, 80), port("dns", UDP, 53)].into(),
        ..Announced::default()
    };
    let local = Announced {
        is_traffic_local: true,
        ..cluster.clone()
    };
    let places = [
        place("10.244.0.1", "a", true),
        place("10.244.0.2", "a", true),
        place("10.244.1.1", "b", true),
        place("fd00::1", "d", true),
        place("10.244.2.1", "c", false),
    ];
    let all = [endpoints(&both, &places, &["a", "d"])];
    let nodes = || Some((vec![("a", 2), ("b", 1)], vec!["c", "d"]));
    assert_eq!(
        served(&local, &all, &["a", "b", "c"]),
        [(80, nodes(), 0), (53, nodes(), 0)]
    );
    assert_eq!(served(&local, &all, &[]), [(80, nodes(), 0), (53, nodes(), 0)]);
    assert_eq!(
        served(&cluster, &all, &["a", "b", "c"]),
        [(80, nodes(), 2), (53, nodes(), 2)]
    );
    // kube-proxy passes connections on to any Pod: if one is on another segment, since it knows the clients, and if there is no Pod.
    let any = [(80, None, 0), (53, None, 0)];
    assert_eq!(served(&cluster, &all, &["a", "b"]), any);
    for change in [(|service| service.is_sticky = true) as fn(&mut Announced), |service| {
        service.is_restricted = true;
    }] {
        let mut service = cluster.clone();
        change(&mut service);
        assert_eq!(served(&service, &all, &["a", "b", "c"]), any);
    }
    assert_eq!(served(&cluster, &[], &["a"]), any);
    // The ports have different Pods, and one has none that is ready.
    let apart = [
        endpoints(&[http], &places[..1], &[]),
        endpoints(&[dns], &places[4..], &["b"]),
    ];
    let nodes = [
        (80, Some((vec![("a", 1)], vec![])), 0),
        (53, Some((vec![("c", 1)], vec!["b"])), 0),
    ];
    assert_eq!(served(&local, &apart, &["a"]), nodes);
}

#[test]
fn sets_of_nodes_are_new_once_and_forgotten_when_nobody_needs_them() {
    let on = |name: &str| Servers {
        with_pods: Some(WithPods {
            ready: [(slice::NodeId::of(name), 1)].into(),
            others: BTreeSet::new(),
        }),
        is_sticky: false,
    };
    let mut director = started();
    let web = port("", TCP, 80);
    let mut known = BTreeMap::new();
    for round in 0..2 * MOST_SETS {
        let servers = on(&format!("node{round}"));
        director.decided(&Scope::All, &one_routed(), |_| vec![by(&web, servers.clone())]);
        let mut news = tell(&mut director, NOW).unwrap();
        let number = news.new[&ip("10.200.0.1")].ports[0].servers;
        assert_eq!(news.servers.len(), 1, "round {round}");
        assert_eq!(news.servers[&number], servers);
        if news.are_servers_all {
            known.clear();
        }
        assert!(!known.contains_key(&number), "a number is used again");
        known.append(&mut news.servers);
        assert!(known.len() <= MOST_SETS);
    }
    // If there are too many at once, some are left out.
    let many: Vec<Servers> = (0..2 * MOST_SETS).map(|number| on(&format!("node{number}"))).collect();
    let ports: Vec<slice::Port> = (1..=1_000).map(|number| port("", TCP, number)).collect();
    director.decided(&Scope::All, &one_routed(), |_| {
        let both = ports.iter().zip(&many);
        both.map(|(port, servers)| by(port, servers.clone())).collect()
    });
    let news = tell(&mut director, NOW).unwrap();
    assert_eq!((news.servers.len(), news.are_servers_all), (MOST_SETS, true));
    // A client's connections go to one node.
    let sticky = Servers {
        is_sticky: true,
        ..Servers::default()
    };
    director.decided(&Scope::All, &one_routed(), |_| vec![by(&web, sticky.clone())]);
    let news = tell(&mut director, NOW + REFRESH).unwrap();
    assert!(news.servers.keys().all(|number| number & BY_ADDRESS != 0));
}

#[test]
fn the_node_that_had_an_address_may_track_its_connections_while_both_are_there() {
    let vip = ip("10.0.0.9");
    let placed = |interface: &str| Placed {
        address: VipAddress::routed(2, vip, 24),
        interface: interface.into(),
    };
    let decide = |director: &mut Director, verdict| director.decided(&Scope::All, &[(vip, verdict)].into(), http);
    let former = |news: Option<News>| news.map(|news| news.new[&vip].former);
    let begin = || {
        let mut director = started();
        let number = director.known["beside"].peer.number;
        decide(&mut director, Verdict::Other("beside".into()));
        assert_eq!(former(tell(&mut director, NOW)), Some(None));
        decide(&mut director, Verdict::Local(placed("eth0")));
        director.take_over(vip, "beside");
        assert_eq!(former(tell(&mut director, NOW)), Some(Some(number)));
        decide(&mut director, Verdict::Local(placed("eth0")));
        assert_eq!(former(tell(&mut director, NOW)), None, "it stays so");
        director
    };
    let mut director = begin();
    decide(&mut director, Verdict::Other("another".into()));
    assert_eq!(former(tell(&mut director, NOW)), Some(None), "it has moved on");

    let mut director = begin();
    director.give_up(NOW, Duration::ZERO, |name| name == "beside");
    assert_eq!(former(tell(&mut director, NOW)), Some(None), "it is dead");
    director.take_over(vip, "beside");
    assert_eq!(tell(&mut director, NOW), None);

    let mut director = begin();
    director.meet(NOW, "this", &own(), &living([]));
    assert_eq!(former(tell(&mut director, NOW)), None, "its kernel goes on");
    director.meet(NOW + ABSENCE, "this", &own(), &living([]));
    assert_eq!(former(tell(&mut director, NOW + ABSENCE)), Some(None));
}

#[test]
fn the_kernel_is_told_once_and_again_before_it_forgets_and_what_it_refuses_later() {
    let mut director = started();
    assert!(director.is_answering());
    assert_eq!(director.wake_in(NOW + SECOND, PATIENCE), REFRESH.checked_sub(SECOND));
    let news = tell(&mut director, NOW + REFRESH).unwrap();
    assert!(news.is_all && !news.are_nodes_new && news.families_before == Some([Family::V4].into()));
    assert_eq!(tell(&mut director, NOW + REFRESH), None);

    director.clear();
    let news = tell(&mut director, NOW + REFRESH).unwrap();
    assert!(news.families.is_empty() && news.nodes.peers.is_empty());
    assert!(!director.is_answering());
    assert_eq!(
        director.news(NOW + 9 * REFRESH),
        None,
        "there is nothing to be forgotten"
    );

    assert!(
        director.failed(NOW) && !director.failed(NOW + SECOND),
        "it is told once"
    );
    assert_eq!(director.news(NOW + 2 * SECOND), None);
    assert_eq!(director.wake_in(NOW + 2 * SECOND, PATIENCE), RETRY.checked_sub(SECOND));
    assert_eq!(director.news(NOW + SECOND + RETRY).unwrap().families_before, None);
    // A postponed change is repeated a moment later, in full.
    director.not_now(NOW + REFRESH);
    assert_eq!(director.news(NOW + REFRESH), None);
    assert!(director.news(NOW + REFRESH + PUT_OFF).unwrap().is_all);
}

#[test]
fn a_starting_agent_replaces_the_table_once_it_knows_better() {
    let mut director = Director::default();
    assert_eq!(director.news(NOW), None);
    director.decided(&Scope::All, &BTreeMap::new(), http);
    let news = director.news(NOW).unwrap();
    assert!(news.families.is_empty() && news.families_before.is_none());
}

#[test]
fn the_table_is_complete_while_the_kernel_has_room_for_all_ports_and_their_nodes() {
    let mut director = started();
    assert!(director.is_complete());
    let ports: Vec<slice::Port> = (0..1_000).map(|number| port("p", TCP, number)).collect();
    let on_node = |port: &slice::Port| WithPods {
        ready: [(slice::NodeId::of(&format!("node{}", port.port)), 1)].into(),
        others: BTreeSet::new(),
    };
    for (name, count, has_own_nodes) in [("ports", 1_000, false), ("sets of nodes", MOST_SETS + 1, true)] {
        let served = |port| {
            let with_pods = has_own_nodes.then(|| on_node(port));
            let is_sticky = false;
            by(port, Servers { with_pods, is_sticky })
        };
        director.decided(&Scope::All, &one_routed(), |_| {
            ports.iter().take(count).map(served).collect()
        });
        tell(&mut director, NOW);
        assert_eq!(director.is_complete(), !has_own_nodes, "{name}");
        director.decided(&Scope::All, &one_routed(), http);
        tell(&mut director, NOW);
        assert!(director.is_complete(), "{name}");
    }
}

#[test]
fn an_address_is_renewed_in_time_while_others_keep_changing() {
    let mut director = started();
    let mut renewed = NOW;
    for minute in 1..60 {
        let now = NOW + Duration::from_mins(minute);
        let other = ip(&format!("10.200.1.{minute}"));
        director.decided(&Scope::Vips([other].into()), &[(other, routed())].into(), http);
        if tell(&mut director, now).unwrap().new.contains_key(&ip("10.200.0.1")) {
            renewed = now;
        }
        assert!(now < renewed + REFRESH, "minute {minute}");
    }
}

#[test]
fn a_port_that_two_services_of_an_address_have_is_in_the_table_once() {
    let ports = [port("a", TCP, 53), port("a", UDP, 53), port("b", TCP, 53)];
    let mut director = started();
    director.decided(&Scope::All, &one_routed(), |_| {
        ports.iter().map(|port| by(port, Servers::default())).collect()
    });
    let news = tell(&mut director, NOW).unwrap();
    let ports = news.new[&ip("10.200.0.1")].ports.iter();
    let ports: Vec<_> = ports.map(|port| (port.protocol, port.port)).collect();
    assert_eq!(ports, [(TCP, 53), (UDP, 53)]);
}

#[test]
fn own_pods_are_limited_for_each_address_and_for_all() {
    let ports: Vec<slice::Port> = (1..=900).map(|number| port("", TCP, number)).collect();
    let with_own = |port| ServedPort {
        own: vec![(ip("10.244.0.1"), 80); MOST_OWN],
        ..by(port, Servers::default())
    };
    let mut director = started();
    for number in 1..=20 {
        let vip = ip(&format!("10.200.0.{number}"));
        director.decided(&Scope::Vips([vip].into()), &[(vip, routed())].into(), |_| {
            ports.iter().map(with_own).collect()
        });
    }
    let news = tell(&mut director, NOW).unwrap();
    let own = |vip: &Vip| vip.ports.iter().map(|port| port.own.len()).sum::<usize>();
    assert_eq!(news.new.values().map(own).max(), Some(MOST_OWN_OF_VIP));
    assert_eq!(news.new.values().map(own).sum::<usize>(), MOST_OWN_OF_ALL);
    assert!(director.is_complete(), "all ports reach a node with a Pod");
}

/// Nodes with these numbers, each with a Pod.
fn on_nodes(numbers: std::ops::Range<u16>) -> Servers {
    let ready = numbers.map(|number| (slice::NodeId::of(&format!("node{number}")), 1));
    let with_pods = WithPods {
        ready: ready.collect(),
        others: BTreeSet::new(),
    };
    Servers {
        with_pods: Some(with_pods),
        is_sticky: false,
    }
}

#[test]
fn nodes_and_slices_are_limited_for_each_service_and_for_all() {
    let service = Announced {
        ports: (1..=900).map(|number| port("", TCP, number)).collect(),
        is_traffic_local: true,
        ..Announced::default()
    };
    for (nodes, slices, expected) in [
        (128, 10, 900),
        (1_000, 1, MOST_NAMES / 1_000),
        (1, 100, MOST_SEARCHES / 100),
    ] {
        let places = (0..nodes).map(|number| place("10.244.0.1", &format!("node{number}"), true));
        let slice = endpoints(&[port("", TCP, 80)], &places.collect::<Vec<_>>(), &[]);
        let served = serve(
            &service,
            ip("10.200.0.1"),
            &vec![&slice; slices],
            None,
            &BTreeSet::new(),
        );
        assert_eq!(served.iter().filter(|port| port.servers.is_some()).count(), expected);
        let mut director = started();
        director.decided(&Scope::All, &one_routed(), |_| served.clone());
        assert_eq!(director.is_complete(), expected == 900);
    }
    // Each port has other nodes.
    let mut director = started();
    director.decided(&Scope::All, &one_routed(), |_| {
        let ports = service.ports.iter().take(100);
        ports.map(|port| by(port, on_nodes(port.port..2_000))).collect()
    });
    tell(&mut director, NOW);
    assert!(director.servers.keys().map(Servers::size).sum::<usize>() <= MOST_NAMES);
    assert!(!director.is_complete());
    director.decided(&Scope::All, &one_routed(), http);
    tell(&mut director, NOW);
    assert!(director.is_complete() && director.servers.len() == 1);
}

#[test]
fn fewer_peers_are_tried_while_many_services_have_pods_on_many_nodes() {
    let mut director = started();
    let all = (3..=120).map(|number| member(&format!("node{number}"), number, &[&format!("10.0.0.{number}/24")]));
    director.meet(NOW, "this", &own(), &living(all));
    let ports: Vec<slice::Port> = (1..=100).map(|number| port("", TCP, number)).collect();
    let (mut in_kernel, mut replaced) = (0, 0);
    for count in 1..=ports.len() {
        director.decided(&Scope::All, &one_routed(), |_| {
            let ports = ports.iter().take(count);
            ports
                .map(|port| by(port, on_nodes(port.port..port.port + 20)))
                .collect()
        });
        let news = tell(&mut director, NOW).unwrap();
        if news.are_servers_all {
            (in_kernel, replaced) = (0, replaced + 1);
        }
        in_kernel += news.servers.len() * (1 + news.tried);
        assert!(in_kernel <= MOST_IN_SLOT, "{count} sets");
        assert!(count > 30 || news.tried == MOST_TRIED, "{count} sets");
    }
    assert!(replaced < 8 && director.is_complete(), "{replaced}");
    director.decided(&Scope::All, &one_routed(), http);
    assert_eq!(tell(&mut director, NOW + REFRESH).unwrap().tried, MOST_TRIED);
}
