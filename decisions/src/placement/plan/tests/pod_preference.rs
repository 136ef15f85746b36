//! The preference for nodes with a Pod. For the VIP in these tests, the hash ranks w11 first, then w12, then the
//! master.

use super::*;
use crate::placement::health::{HealthCheck, SubnetHealth};

const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 31, 188, 64));
const MASTER: &str = NODES[0];
const WORKER_12: &str = NODES[2];
const DEFAULTS: &str = "preempt: true";

fn local_service(ready: &[&str], unready: &[&str]) -> ManagedService {
    ManagedService {
        vips: [VIP].into(),
        groups: ["local".into()].into(),
        is_traffic_local: true,
        endpoint_nodes: ready.iter().copied().map(SmolStr::from).collect(),
        unready_nodes: unready.iter().copied().map(SmolStr::from).collect(),
        ..ManagedService::default()
    }
}

/// All eligible nodes, with the owner first.
fn ranking(cluster: &PlannedCluster, services: &[&ManagedService]) -> Vec<String> {
    let index = ServiceIndex::default();
    let input = cluster.input(&index);
    let shared = SharedVip::for_services(input.groups, services.to_vec(), VIP, input.forwarding().for_vip(VIP));
    ranking::rank_by_health(&input, &shared)
        .map(|(name, _)| name.to_owned())
        .collect()
}

#[test]
fn pods_rank_after_preferences_and_before_the_hash() {
    let prefer_workers = "preferredNodes: [{weight: 1, preference: {matchLabels: {zone: b}}}]";
    #[rustfmt::skip]
    let rows: [(_, &[_], &[_], &[_]); 9] = [
        (DEFAULTS, &[], &[], &[WORKER_11, WORKER_12, MASTER]),
        (DEFAULTS, &[MASTER], &[], &[MASTER, WORKER_11, WORKER_12]),
        (DEFAULTS, &[MASTER, WORKER_12], &[], &[WORKER_12, MASTER, WORKER_11]),
        (DEFAULTS, &[], &[MASTER], &[MASTER, WORKER_11, WORKER_12]),
        (DEFAULTS, &["no-agent"], &[], &[WORKER_11, WORKER_12, MASTER]),
        (prefer_workers, &[MASTER, WORKER_12], &[], &[WORKER_12, WORKER_11, MASTER]),
        ("nodeSelector: {matchLabels: {zone: b}}", &[MASTER], &[], &[WORKER_11, WORKER_12]),
        ("directServerReturn: true", &[MASTER], &[], &[WORKER_11, WORKER_12, MASTER]),
        ("directServerReturn: false", &[], &[MASTER], &[MASTER, WORKER_11, WORKER_12]),
    ];

    for (rules, ready, unready, expected) in rows {
        let actual = ranking(
            &cluster_with_node_rules(WORKER_11, rules),
            &[&local_service(ready, unready)],
        );
        assert_eq!(actual, expected, "{rules}, {ready:?}, {unready:?}");
    }
}

#[test]
fn health_and_node_affinity_outrank_pods() {
    let mut cluster = cluster_with_node_rules(WORKER_11, DEFAULTS);
    let service = ManagedService {
        preferred_labels: [("zone".into(), "b".into())].into(),
        ..local_service(&[MASTER, WORKER_12], &[])
    };
    assert_eq!(ranking(&cluster, &[&service]), [WORKER_12, WORKER_11, MASTER]);

    let health = [(
        "10.31.188.12/16".parse().unwrap(),
        SubnetHealth::failing(HealthCheck::Gateway),
    )];
    cluster.candidates.get_mut(WORKER_12).unwrap().health = health.into();
    assert_eq!(ranking(&cluster, &[&service]), [WORKER_11, MASTER, WORKER_12]);
}

#[test]
fn shared_vip_prefers_the_node_with_all_local_services() {
    let cluster_policy = ManagedService {
        is_traffic_local: false,
        ..local_service(&[WORKER_11], &[])
    };
    let services = [
        &local_service(&[MASTER, WORKER_12], &[]),
        &local_service(&[MASTER], &[]),
        &cluster_policy,
    ];
    let cluster = cluster_with_node_rules(WORKER_11, DEFAULTS);
    assert_eq!(ranking(&cluster, &services), [MASTER, WORKER_12, WORKER_11]);
}

#[test]
fn holder_without_a_pod_stays_without_preemption() {
    let mut cluster = cluster_with_node_rules(WORKER_11, "preempt: false");
    let service = local_service(&[MASTER], &[]);
    assert_eq!(cluster.place_service(&service), Placement::OtherNode(MASTER.to_owned()));

    cluster.holders.local.vips.insert(VIP);
    assert!(matches!(cluster.place_service(&service), Placement::Local(_)));
}

#[test]
fn crashed_node_with_the_only_pod_is_skipped_unless_it_owns_the_vip() {
    let unchanged: fn(&mut CandidateNode) = |_| ();
    let (skipped, awaited): (&[_], &[_]) = (&[WORKER_11, WORKER_12], &[MASTER]);
    for (name, owner, change, expected) in [
        ("another node is the owner", WORKER_11, unchanged, skipped),
        ("it is the owner", MASTER, unchanged, awaited),
        (
            "its agent may be paused",
            WORKER_11,
            |it| it.has_exited = false,
            awaited,
        ),
        ("DSR has failed", WORKER_11, |it| it.lacks_evidence = true, awaited),
        ("it can't yield", WORKER_11, |it| it.yields_vips = false, awaited),
        (
            "others would drop the traffic",
            WORKER_11,
            |it| it.lacks_dsr = true,
            awaited,
        ),
    ] {
        let mut cluster = cluster_with_node_rules(WORKER_11, DEFAULTS);
        let crashed = cluster.candidates.get_mut(MASTER).unwrap();
        crashed.state = MemberState::Departed(DepartureAge::JustNow);
        (crashed.has_exited, crashed.yields_vips) = (true, true);
        change(crashed);

        // With session affinity, only nodes with a Pod are normally eligible.
        let service = ManagedService {
            is_sticky: true,
            owners: [(VIP, owner.into())].into(),
            ..local_service(&[MASTER], &[])
        };
        assert_eq!(ranking(&cluster, &[&service]), expected, "{name}");
    }
}
