use decisions::endpoint_slice::NodeNameHash;

use super::*;

const VIP: &str = "10.31.188.64";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Builds a slice from pairs of Pod IP and node name. A `!` before the node name marks a terminating Pod.
fn endpoint_slice(pods: &[(&str, &str)]) -> SliceEndpoints {
    let endpoint = |(address, node): &(&str, &str)| Endpoint {
        address: ip(address),
        node: (!node.is_empty()).then(|| NodeNameHash::from_name(node.trim_start_matches('!'))),
        is_ready: !node.starts_with('!'),
    };
    SliceEndpoints {
        endpoints: pods.iter().map(endpoint).collect(),
        ports: [http_port(8080)].into(),
        is_complete: true,
        ..SliceEndpoints::default()
    }
}

fn http_port(port: u16) -> NamedPort {
    NamedPort {
        name: "http".into(),
        protocol: 6,
        port,
    }
}

fn service() -> ManagedService {
    ManagedService {
        vips: [ip(VIP), ip("fd00::64")].into(),
        ports: [http_port(80)].into(),
        ..ManagedService::default()
    }
}

fn dead_nodes(nodes: &[&str], resetting: &[&str]) -> DeadNodes {
    let ids = |names: &[&str]| names.iter().map(|name| NodeNameHash::from_name(name)).collect();
    DeadNodes {
        nodes: ids(nodes),
        resetting: ids(resetting),
        ..DeadNodes::default()
    }
}

/// Counts the live, dead and resetting Pods over all ports.
fn count_pods(bypassed: &BypassedPorts) -> (usize, usize, usize) {
    let add = |(live, dead, resetting): (usize, usize, usize), pods: &Arc<PortPods>| {
        (
            live + pods.live.len(),
            dead + pods.dead.len(),
            resetting + pods.resetting.len(),
        )
    };
    bypassed.values().fold((0, 0, 0), add)
}

/// Plans the bypass for a Service with these Pods, and counts its live, dead and resetting Pods.
fn count_service_pods(service: &ManagedService, pods: &[(&str, &str)], dead: &DeadNodes) -> (usize, usize, usize) {
    let (bypassed, _) = ports_to_bypass(service, &[&endpoint_slice(pods)], dead, MAX_POD_ENTRIES);
    for (port, pods) in &bypassed {
        assert_eq!((port.vip, port.protocol, port.port), (ip(VIP), 6, 80));
        assert!(
            pods.live
                .iter()
                .all(|(pod, port)| *pod != ip("10.0.0.1") && *port == 8080)
        );
    }
    count_pods(&bypassed)
}

const THREE_PODS: [(&str, &str); 3] = [("10.0.0.1", "a"), ("10.0.0.2", "b"), ("10.0.0.3", "c")];

#[test]
fn new_connections_go_to_live_pods() {
    let many: Vec<String> = (0..200).map(|i| format!("10.1.0.{i}")).collect();
    let many: Vec<(&str, &str)> = many
        .iter()
        .map(|ip| (ip.as_str(), "b"))
        .chain([THREE_PODS[0]])
        .collect();
    let external = [("10.0.0.1", "a"), ("192.0.2.1", "")];
    let all_terminating = [("10.0.0.1", "!a"), ("10.0.0.2", "!b")];
    let one_terminating = [("10.0.0.1", "a"), ("10.0.0.2", "!b"), ("10.0.0.3", "c")];

    for (name, pods, dead, expected) in [
        ("none is dead", &THREE_PODS[..], dead_nodes(&[], &[]), (0, 0, 0)),
        ("another node is", &THREE_PODS, dead_nodes(&["x"], &[]), (0, 0, 0)),
        ("one is", &THREE_PODS, dead_nodes(&["a"], &[]), (2, 1, 0)),
        (
            "two are, one for long",
            &THREE_PODS,
            dead_nodes(&["a", "b"], &["b"]),
            (1, 2, 1),
        ),
        ("all are", &THREE_PODS, dead_nodes(&["a", "b", "c"], &["a"]), (0, 0, 0)),
        (
            "external endpoints never die",
            &external,
            dead_nodes(&["a"], &[]),
            (1, 1, 0),
        ),
        ("all terminate", &all_terminating, dead_nodes(&["a"], &[]), (1, 1, 0)),
        ("one terminates", &one_terminating, dead_nodes(&["a"], &[]), (1, 1, 0)),
        (
            "more than enough",
            &many,
            dead_nodes(&["a"], &[]),
            (MAX_LIVE_PODS, 1, 0),
        ),
    ] {
        assert_eq!(count_service_pods(&service(), pods, &dead), expected, "{name}");
    }
}

#[test]
fn pods_of_living_nodes_are_avoided_and_never_dropped() {
    let unreachable = |names: &[&str], family, dead| DeadNodes {
        unreachable: names
            .iter()
            .map(|name| (NodeNameHash::from_name(name), family))
            .collect(),
        ..dead_nodes(dead, &[])
    };
    let sticky = ManagedService {
        is_sticky: true,
        ..service()
    };

    for (name, service, nodes, expected) in [
        ("avoided", service(), unreachable(&["a"], Family::V4, &[]), (2, 0, 0)),
        (
            "other family",
            service(),
            unreachable(&["a"], Family::V6, &[]),
            (0, 0, 0),
        ),
        ("sticky", sticky, unreachable(&["a"], Family::V4, &[]), (0, 0, 0)),
        (
            "all",
            service(),
            unreachable(&["a", "b", "c"], Family::V4, &[]),
            (0, 0, 0),
        ),
        (
            "better than dead",
            service(),
            unreachable(&["b", "c"], Family::V4, &["a"]),
            (2, 1, 0),
        ),
    ] {
        assert_eq!(count_service_pods(&service, &THREE_PODS, &nodes), expected, "{name}");
    }
}

#[test]
fn local_sticky_restricted_stay_with_kube_proxy() {
    let dead = dead_nodes(&["a"], &["a"]);
    let count_with = |change: fn(&mut ManagedService)| {
        let mut service = service();
        change(&mut service);
        count_service_pods(&service, &THREE_PODS, &dead)
    };

    assert_eq!(count_with(|_| {}), (2, 1, 1));
    assert_eq!(
        count_with(|service| service.is_traffic_local = true),
        (0, 1, 1),
        "policy Local"
    );
    assert_eq!(count_with(|service| service.is_sticky = true), (0, 1, 1), "affinity");
    assert_eq!(count_with(|service| service.is_restricted = true), (0, 1, 1), "ranges");
    assert_eq!(
        count_with(|service| service.ports[0].protocol = 17),
        (0, 0, 0),
        "another port"
    );
}

#[test]
fn truncated_slice_selects_no_live_pod() {
    let mut slice = endpoint_slice(&[("10.0.0.1", "a"), ("10.0.0.2", "b")]);
    slice.is_complete = false;
    let (bypassed, _) = ports_to_bypass(&service(), &[&slice], &dead_nodes(&["a"], &[]), MAX_POD_ENTRIES);
    assert_eq!(count_pods(&bypassed), (0, 1, 0), "{bypassed:?}");
}

#[test]
fn slices_are_matched_by_family_and_port() {
    let ipv6_slice = endpoint_slice(&[("fd00::1", "a"), ("fd00::2", "b")]);
    let mut other = endpoint_slice(&[("10.0.0.4", "b")]);
    other.ports = [http_port(9090)].into();
    let ipv4_slice = endpoint_slice(&[("10.0.0.1", "a"), ("10.0.0.2", "b")]);

    let (bypassed, _) = ports_to_bypass(
        &service(),
        &[&ipv6_slice, &other, &ipv4_slice],
        &dead_nodes(&["a"], &[]),
        MAX_POD_ENTRIES,
    );
    let pods = |live: &[(&str, u16)], dead: &str| PortPods {
        live: live.iter().map(|(pod, port)| (ip(pod), *port)).collect(),
        dead: vec![ip(dead)],
        resetting: Vec::new(),
    };

    let found: Vec<(IpAddr, PortPods)> = bypassed
        .iter()
        .map(|(port, pods)| (port.vip, (**pods).clone()))
        .collect();
    assert_eq!(
        found,
        [
            (ip(VIP), pods(&[("10.0.0.2", 8080), ("10.0.0.4", 9090)], "10.0.0.1")),
            (ip("fd00::64"), pods(&[("fd00::2", 8080)], "fd00::1")),
        ]
    );
}

/// Two Services share a VIP, and one Service's author lists the other Service's Pod in an EndpointSlice.
#[test]
fn forged_slice_does_not_affect_other_port() {
    let mut other = service();
    other.ports = [http_port(81)].into();
    let own = endpoint_slice(&[("10.0.0.2", "b"), ("10.0.0.3", "c")]);
    let forged = endpoint_slice(&[("10.0.0.2", "a"), ("10.9.0.1", "b")]);

    let mut bypass = BypassPlanner::default();
    bypass.set_dead_nodes(dead_nodes(&["a"], &["a"]));
    bypass.reconcile_service(&ServiceKey::new("shop", "web"), Some(&service()), [&own].into_iter());
    assert!(bypass.reconcile_service(&ServiceKey::new("evil", "x"), Some(&other), [&forged].into_iter()));

    let bypassed = bypass.desired_ports(true).unwrap();
    let ports: Vec<u16> = bypassed.keys().map(|port| port.port).collect();
    assert_eq!(ports, [81]);
    assert_eq!(count_pods(&bypassed), (1, 1, 1));
}

/// Builds a Service with `ports` named ports, and its EndpointSlices. Each slice has up to 100 of the ports, and 100
/// endpoints.
fn large_service(ports: u16) -> (ManagedService, Vec<SliceEndpoints>) {
    let named = |number: u16| NamedPort {
        name: format!("p{number}").into(),
        protocol: 6,
        port: number,
    };
    let all_ports: Vec<NamedPort> = (1..=ports).map(named).collect();

    let slices = all_ports.chunks(100).map(|ports| {
        let pods: Vec<String> = (0..100).map(|n| format!("10.1.0.{n}")).collect();
        let pods = pods.iter().zip(["a", "b"].into_iter().cycle());
        let mut slice = endpoint_slice(&pods.map(|(ip, node)| (ip.as_str(), node)).collect::<Vec<_>>());
        slice.ports = ports.iter().cloned().collect();
        slice
    });
    let slices = slices.collect();

    let service = ManagedService {
        ports: all_ports.into(),
        ..service()
    };
    (service, slices)
}

#[test]
fn excess_ports_and_pods_stay_with_kube_proxy() {
    let mut bypass = BypassPlanner::default();
    bypass.set_dead_nodes(dead_nodes(&["a"], &[]));
    let web = endpoint_slice(&THREE_PODS);
    let key = |number: usize| ServiceKey::new("evil", format!("s{number:03}"));

    for (ports, expected) in [(10, 10), (100, 100), (8_000, MAX_BYPASSED_PORTS)] {
        let (service, slices) = large_service(ports);
        bypass.reconcile_service(&key(0), Some(&service), slices.iter());
        let bypassed = bypass.desired_ports(true).unwrap();
        assert!(
            bypassed.len() <= expected && bypassed.len() >= expected.min(100),
            "{}",
            bypassed.len()
        );
        assert!(count_entries(&bypassed) <= MAX_ENTRIES_PER_SERVICE);
    }

    // A single author creates many Services with 1,000 ports each.
    let (service, slices) = large_service(1_000);
    for number in 0..12 {
        bypass.reconcile_service(&key(number), Some(&service), slices.iter());
        let entry_count: usize = bypass.by_service.values().map(count_entries).sum();
        assert!(
            entry_count <= MAX_POD_ENTRIES && entry_count == bypass.entry_count,
            "{entry_count}, and {} counted",
            bypass.entry_count
        );
    }

    assert!(bypass.exceeded_limit().is_some());

    for number in 0..12 {
        bypass.reconcile_service(&key(number), None, std::iter::empty());
    }
    assert_eq!((bypass.entry_count, bypass.exceeded_limit()), (0, None));
    assert!(bypass.reconcile_service(&key(0), Some(&self::service()), [&web].into_iter()));
}

/// The EndpointSlice controller puts all of a Service's ports into one slice, but the agent stores only the first
/// 1,000. Connections to dead Pods must still be dropped on every port.
#[test]
fn dead_pods_are_dropped_on_thousand_ports() {
    let (service, mut slices) = large_service(1_000);
    slices.truncate(1);
    slices[0].is_complete = false;
    slices[0].endpoints = endpoint_slice(&THREE_PODS).endpoints;
    let (bypassed, _) = ports_to_bypass(&service, &[&slices[0]], &dead_nodes(&["a"], &["a"]), MAX_POD_ENTRIES);
    assert_eq!((bypassed.len(), count_pods(&bypassed)), (1_000, (0, 1_000, 1_000)));
}

#[test]
fn previous_table_stays_until_synced() {
    let key = ServiceKey::new("default", "web");
    let slice = endpoint_slice(&[("10.0.0.1", "a"), ("10.0.0.2", "b")]);
    let mut bypass = BypassPlanner::default();
    assert_eq!(bypass.desired_ports(false), None);

    assert!(bypass.set_dead_nodes(dead_nodes(&["a"], &[])));
    assert!(!bypass.set_dead_nodes(dead_nodes(&["a"], &[])));
    assert!(bypass.reconcile_service(&key, Some(&service()), [&slice].into_iter()));
    assert!(
        !bypass.reconcile_service(&key, Some(&service()), [&slice].into_iter()),
        "nothing new"
    );
    let bypassed = bypass.desired_ports(false).unwrap();
    assert_eq!(count_pods(&bypassed), (1, 1, 0));

    // The dead Pod leaves the slice.
    let without = endpoint_slice(&[("10.0.0.2", "b")]);
    assert!(bypass.reconcile_service(&key, Some(&service()), [&without].into_iter()));
    assert_eq!(bypass.desired_ports(false), Some(Arc::default()), "known to be nothing");

    assert!(bypass.reconcile_service(&key, Some(&service()), [&slice].into_iter()));
    assert!(
        bypass.reconcile_service(&key, None, std::iter::empty()),
        "the Service goes"
    );
    assert_eq!(BypassPlanner::default().desired_ports(true), Some(Arc::default()));
}
