mod hidden;
mod holders;
mod pod_preference;
mod routed;

use std::sync::Arc;

use crds::ServiceKey;
use crds::servicegroup::Group;
use proptest::prelude::*;
use serde_json::json;

use super::DepartureAge::{JustNow, LongAgo, Recently};
use super::interfaces::usable_interfaces;
use super::*;
use crate::fixtures::{parse_group, parse_groups};
use crate::placement::api_cache::{ApiCache, WatchEvent};
use crate::placement::eligibility::Restriction;
use crate::placement::kernel::{DefaultRoute, IPVS_INTERFACE, KernelAddress, KernelSnapshot, Link, RouteOrigin};
use crate::placement::node_identity::IdentityProgram;
use crate::placement::peer_state::PeerState::{Agent, Node, Silent, Unheard, Unknown};
use crate::placement::peer_state::ProbeTarget;
use crate::{Uptime, endpoint_slice};

const NODES: [&str; 3] = [
    "tiny-cilium-master-188-1.k8s.tcinternal",
    "tiny-cilium-worker-188-11.k8s.tcinternal",
    "tiny-cilium-worker-188-12.k8s.tcinternal",
];
const WORKER_11: &str = NODES[1];

/// A node with eth0 (default route, 10.31.188.11/16 and `fd00::11/64`), eth1 (172.16.0.11/24) and kube-lb0.
fn kernel_snapshot() -> KernelSnapshot {
    let link = |index, name: &str| Link {
        index,
        name: name.into(),
        is_up: true,
        has_carrier: true,
        ..Link::default()
    };
    let address = |link, text: &str| {
        let net: IpNet = text.parse().unwrap();
        KernelAddress::new(link, net.addr(), net.prefix_len())
    };
    let route = |family| DefaultRoute {
        family,
        link: 2,
        metric: 0,
        gateway: None,
        origin: RouteOrigin::Other,
    };

    KernelSnapshot {
        links: vec![link(2, "eth0"), link(3, "eth1"), link(9, "kube-lb0")],
        addresses: vec![
            address(2, "10.31.188.11/16"),
            address(2, "fd00::11/64"),
            address(3, "172.16.0.11/24"),
        ],
        default_routes: vec![route(Family::V4), route(Family::V6)],
        ..KernelSnapshot::default()
    }
}

/// Builds the network of a node whose agent has the given history.
fn network_after(history: &mut UplinkHistory, kernel: KernelSnapshot, node_ips: &[IpAddr]) -> NodeNetwork {
    let mut network = NodeNetwork::from(kernel);
    network.uplinks = history.update(&network, node_ips);
    network
}

fn node_config(spec: serde_json::Value) -> NodeConfig {
    NodeConfig::from_spec(&serde_json::from_value(spec).unwrap()).unwrap()
}

struct PlannedCluster {
    node: &'static str,
    groups: GroupIndex,
    candidates: BTreeMap<String, CandidateNode>,
    netmasks: NetmaskVotes,
    election: ElectionCache,
    network: NodeNetwork,
    config: NodeConfig,
    peer_states: PeerStates,
    uncontested: BTreeSet<IpAddr>,
    holders: HolderTable,
    previous_placements: BTreeMap<IpAddr, Placement>,
    conflicts: ConflictDetector,
    reserved: BTreeMap<IpAddr, ReservedBy>,
}

impl PlannedCluster {
    /// Three nodes on one network segment, as seen from worker 11. There are three ServiceGroups: "v1" (with
    /// `announce: Auto`), "local" and "remote".
    fn new() -> Self {
        let candidate = |(name, number): (&&str, u8)| {
            let addresses = [format!("10.31.188.{number}/16"), format!("fd00::{number}/64")];
            let candidate = CandidateNode {
                addresses: addresses.map(|text| text.parse().unwrap()).into(),
                ..CandidateNode::default()
            };
            ((*name).to_owned(), candidate)
        };
        let v1 = "{announce: Auto, local: {v4pools: [{pool: 10.31.188.64/26, subnet: 10.31.188.64/26, aggregation: \
            /32}, {pool: 10.189.0.0/16, subnet: 10.189.0.0/16, aggregation: /32}, {pool: 10.190.0.0/16, subnet: \
            10.190.0.0/16, aggregation: default}]}}";
        let local = "local: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}";
        let remote = "remote: {v6pool: {pool: 'fd00:9::/64', subnet: 'fd00:9::/64', aggregation: default}}";
        let groups = parse_groups(&[("v1", v1), ("local", local), ("remote", remote)]);

        Self {
            node: WORKER_11,
            groups: GroupIndex::new(groups, BTreeMap::new()),
            candidates: NODES.iter().zip([1, 11, 12]).map(candidate).collect(),
            netmasks: NetmaskVotes::default(),
            election: ElectionCache::for_nodes(NODES.map(ToOwned::to_owned).iter()),
            peer_states: PeerStates::new(),
            uncontested: BTreeSet::new(),
            holders: HolderTable::default(),
            previous_placements: BTreeMap::new(),
            conflicts: ConflictDetector::default(),
            reserved: BTreeMap::new(),
            network: kernel_snapshot().into(),
            config: node_config(json!({})),
        }
    }

    /// Turns DSR off on all nodes.
    fn without_forwarding(mut self) -> Self {
        for candidate in self.candidates.values_mut() {
            candidate.lacks_dsr = true;
        }
        self
    }

    fn restrict(&mut self, restriction: Restriction) {
        self.network.eligibility.extend([restriction]);
    }

    /// Replaces the VIPs on eth0.
    fn hold(&mut self, vips: &[IpAddr]) {
        let addresses = vips.iter().map(|ip| VipAddress::local(2, *ip, 16).to_kernel_address());
        self.network.vips = addresses.collect::<Vec<_>>().into();
    }

    fn isolate(&mut self, family: Family) {
        self.restrict(Restriction::release_contested(family, RestrictionReason::Isolated));
    }

    fn place(&self, group: &str, vip: &str) -> Placement {
        self.place_service(&ManagedService {
            vips: [vip.parse().unwrap()].into(),
            groups: [group.into()].into(),
            ..ManagedService::default()
        })
    }

    fn describe(&self, group: &str, vip: &str) -> String {
        describe(&self.place(group, vip))
    }

    fn place_service(&self, service: &ManagedService) -> Placement {
        let services = BTreeMap::from([(ServiceKey::new("default", "web"), service.clone())]);
        self.plan(&services).placements.into_values().next().unwrap()
    }

    fn plan(&self, services: &BTreeMap<ServiceKey, ManagedService>) -> VipPlan {
        plan_all(&self.input(&services.clone().into_iter().collect()))
    }

    fn input<'a>(&'a self, services: &'a ServiceIndex) -> PlanInput<'a> {
        PlanInput {
            delays_handovers: false,
            local_node: self.node,
            services,
            groups: &self.groups,
            candidates: &self.candidates,
            netmasks: &self.netmasks,
            election: &self.election,
            peer_states: &self.peer_states,
            uncontested: &self.uncontested,
            holders: &self.holders,
            previous_placements: &self.previous_placements,
            network: &self.network,
            config: &self.config,
            conflicts: &self.conflicts,
            reserved: &self.reserved,
        }
    }
}

fn describe(placement: &Placement) -> String {
    match placement {
        Placement::Local(placed) => format!(
            "local {}/{} {}",
            placed.address.ip, placed.address.prefix_len, placed.interface
        ),
        Placement::Routed(placed) => format!(
            "routed {}/{} {}",
            placed.address.ip, placed.address.prefix_len, placed.interface
        ),
        Placement::PendingHandover(placed) => format!("handover {} {}", placed.address.ip, placed.interface),
        Placement::PendingProbe(placed) => format!("pending {} {}", placed.address.ip, placed.interface),
        Placement::Conflict(placed, mac) => format!("conflict {} {} {}", placed.address.ip, placed.interface, mac[5]),
        Placement::OtherNode(node) => format!("other {node}"),
        Placement::Unannounced(UnannouncedReason::Restricted(_, reason)) => format!("nobody {reason:?}"),
        Placement::Unannounced(reason) => format!("nobody {reason:?}"),
    }
}

#[test]
fn unused_interfaces_have_a_reason() {
    let unused_for = |local: &str, change: &dyn Fn(&mut KernelSnapshot)| {
        let mut kernel = kernel_snapshot();
        change(&mut kernel);
        let config = node_config(json!({"localInterface": local}));
        unused_interfaces(&kernel.into(), &config)
            .into_iter()
            .map(|(link, reason)| format!("{}: {reason}", link.name))
            .collect::<Vec<_>>()
    };

    let no_route = "eth1: localInterface is default, no default route leads there, and it has no address of the Node";
    assert_eq!(unused_for("default", &|_| ()), [no_route]);
    assert_eq!(
        unused_for("^eth1$", &|_| ()),
        ["eth0: localInterface \"^eth1$\" does not match it"]
    );
    assert_eq!(unused_for("^eth", &|_| ()), [""; 0]);

    for (change, reason) in [
        (
            &(|kernel: &mut KernelSnapshot| kernel.links[1].is_up = false) as &dyn Fn(&mut KernelSnapshot),
            "it is down",
        ),
        (&|kernel| kernel.links[1].has_carrier = false, "it has no carrier"),
        (
            &|kernel| kernel.addresses.truncate(2),
            "the node has no address with a subnet on it",
        ),
        (
            &|kernel| {
                kernel.links[0].kind = "bridge".into();
                kernel.links[1].master = Some(2);
            },
            "it is a part of eth0",
        ),
    ] {
        assert_eq!(unused_for("^eth", change), [format!("eth1: {reason}")]);
    }
}

#[test]
fn vip_in_node_subnet_has_one_local_owner() {
    let cluster = PlannedCluster::new();
    assert_eq!(cluster.describe("v1", "10.31.188.64"), "local 10.31.188.64/16 eth0");
    assert_eq!(cluster.describe("v1", "10.31.188.65"), format!("other {}", NODES[0]));
}

#[test]
fn vip_outside_subnets_is_routed_by_all() {
    for node in NODES {
        let cluster = PlannedCluster {
            node,
            ..PlannedCluster::new()
        };
        assert_eq!(cluster.describe("v1", "10.189.0.0"), "routed 10.189.0.0/32 kube-lb0");
        assert_eq!(cluster.describe("v1", "10.190.0.7"), "routed 10.190.0.7/16 kube-lb0");
        assert_eq!(cluster.describe("remote", "fd00:9::1"), "routed fd00:9::1/64 kube-lb0");
    }
}

#[test]
fn local_group_without_subnet_is_unannounced() {
    assert_eq!(
        describe(&PlannedCluster::new().place("local", "10.9.0.1")),
        "nobody NoSubnet"
    );
}

#[test]
fn one_node_in_subnet_makes_vip_local() {
    let mut cluster = PlannedCluster::new();
    let rack = "10.189.0.9/16".parse().unwrap();
    let w12 = cluster.candidates.get_mut(NODES[2]).unwrap();
    w12.addresses.insert(rack);
    assert_eq!(cluster.describe("v1", "10.189.0.0"), format!("other {}", NODES[2]));
}

#[test]
fn withdrawn_node_gets_no_vips() {
    let mut cluster = PlannedCluster::new();
    cluster.candidates.get_mut(WORKER_11).unwrap().is_withdrawn = true;
    assert_eq!(cluster.describe("v1", "10.31.188.64"), format!("other {}", NODES[2]));
    assert_eq!(cluster.describe("v1", "10.189.0.0"), "nobody Withdrawn");
    cluster.candidates.remove(NODES[2]);
    cluster.candidates.remove(NODES[0]);
    assert_eq!(cluster.describe("local", "10.9.0.1"), "nobody NoSubnet");
}

#[test]
fn deleted_group_keeps_vips_announced() {
    let mut cluster = PlannedCluster::new();
    cluster.groups = GroupIndex::default();
    assert_eq!(cluster.describe("v1", "10.31.188.64"), "local 10.31.188.64/16 eth0");
    assert_eq!(cluster.describe("v1", "10.189.0.0"), "routed 10.189.0.0/32 kube-lb0");
    let service = ManagedService {
        vips: ["10.189.0.0".parse().unwrap()].into(),
        pool_type: Some(Announce::Local),
        ..ManagedService::default()
    };
    assert_eq!(describe(&cluster.place_service(&service)), "nobody NoSubnet");
}

/// A cluster with a local and a remote group. `rules` is YAML that is added to both groups' specs. The master is in
/// zone a, and the workers are in zone b.
fn cluster_with_node_rules(node: &'static str, rules: &str) -> PlannedCluster {
    let group = |pools: &str| {
        let spec = format!("{{{pools}, {rules}}}");
        parse_group(&spec)
    };
    let local = "local: {v4pool: {pool: 10.31.188.0/24, subnet: 10.31.0.0/16}}";
    let remote = "remote: {v4pool: {pool: 10.189.0.0/16, subnet: 10.189.0.0/16, aggregation: /32}}";
    let groups = [("local".to_owned(), group(local)), ("remote".to_owned(), group(remote))];

    let labels = NODES.iter().zip(["a", "b", "b"]).map(|(node, zone)| {
        let labels = [("zone", zone), ("name", *node)].map(|(name, value)| (name.to_owned(), value.to_owned()));
        ((*node).to_owned(), LabelDigests::from_labels(&labels.into()))
    });

    PlannedCluster {
        node,
        groups: GroupIndex::new(groups.into(), labels.collect()),
        ..PlannedCluster::new()
    }
}

/// Returns the owners of 20 VIPs, and asserts that all nodes agree on each one.
fn agreed_owners(cluster: impl Fn(&'static str) -> PlannedCluster, service: &ManagedService) -> Vec<&'static str> {
    let owner = |last: u8| {
        let vip = IpAddr::from([10, 31, 188, last]);
        let service = ManagedService {
            vips: [vip].into(),
            groups: ["local".into()].into(),
            ..service.clone()
        };

        let placements = NODES.map(|node| cluster(node).place_service(&service));
        let owner = NODES
            .iter()
            .zip(&placements)
            .find(|(_, placement)| matches!(placement, Placement::Local(_)));
        let owner = owner.map_or("nobody", |(node, _)| *node);

        for (node, placement) in NODES.iter().zip(&placements).filter(|(node, _)| **node != owner) {
            let expected = if owner == "nobody" {
                Placement::Unannounced(UnannouncedReason::NotSelected)
            } else {
                Placement::OtherNode(owner.to_owned())
            };
            assert_eq!(*placement, expected, "{vip} at {node}");
        }
        owner
    };

    (64..84).map(owner).collect()
}

#[test]
fn selected_and_preferred_nodes_announce_local_vips() {
    let [master, w11, w12] = NODES;
    let baseline = agreed_owners(
        |node| cluster_with_node_rules(node, "disabled: false"),
        &ManagedService::default(),
    );
    let all_nodes = BTreeSet::from(NODES);
    assert_eq!(baseline.iter().copied().collect::<BTreeSet<_>>(), all_nodes);

    let preference =
        |weight: u8, label: &str| format!("{{weight: {weight}, preference: {{matchLabels: {{{label}}}}}}}");
    let (a, b) = (preference(10, "zone: a"), preference(10, "zone: b"));
    let w12_more = preference(1, &format!("name: {w12}"));
    let workers = &BTreeSet::from([w11, w12]);

    for (rules, expected) in [
        (
            "nodeSelector: {matchLabels: {zone: a}}".to_owned(),
            &BTreeSet::from([master]),
        ),
        ("nodeSelector: {matchLabels: {zone: b}}".to_owned(), workers),
        ("nodeSelector: {}".to_owned(), &all_nodes),
        (
            "nodeSelector: {matchLabels: {zone: c}}".to_owned(),
            &BTreeSet::from(["nobody"]),
        ),
        (format!("preferredNodes: [{a}]"), &BTreeSet::from([master])),
        (format!("preferredNodes: [{b}]"), workers),
        (format!("preferredNodes: [{b}, {w12_more}]"), &BTreeSet::from([w12])),
        (format!("preferredNodes: [{}]", preference(1, "zone: c")), &all_nodes),
    ] {
        let elected = agreed_owners(|node| cluster_with_node_rules(node, &rules), &ManagedService::default());
        assert_eq!(elected.iter().copied().collect::<BTreeSet<_>>(), *expected, "{rules}");
        // A VIP stays with its previous owner if the rules still allow that node.
        for (before, elected) in baseline.iter().zip(&elected) {
            assert!(before == elected || !expected.contains(before), "{rules}");
        }
    }
}

#[test]
fn label_affinity_applies_within_group_selector() {
    let [master, w11, w12] = NODES;
    let selector = "nodeSelector: {matchLabels: {zone: b}}";

    for (rules, labels, expected) in [
        ("disabled: false", vec![("name", master)], BTreeSet::from([master])),
        (
            "disabled: false",
            vec![("zone", "b"), ("name", w12)],
            BTreeSet::from([w12]),
        ),
        (
            "disabled: false",
            vec![("zone", "a"), ("name", w12)],
            BTreeSet::from(NODES),
        ),
        (selector, vec![("name", master)], BTreeSet::from([w11, w12])),
        (selector, vec![("name", w11)], BTreeSet::from([w11])),
    ] {
        let preferred = labels.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        let mut service = ManagedService {
            preferred_labels: preferred.collect(),
            ..ManagedService::default()
        };

        let elected = agreed_owners(|node| cluster_with_node_rules(node, rules), &service);
        assert_eq!(
            elected.into_iter().collect::<BTreeSet<_>>(),
            expected,
            "{rules} {labels:?}"
        );

        // Without DSR, the `Local` policy requires an endpoint on the node, which overrides the preferences.
        service.is_traffic_local = true;
        service.endpoint_nodes = [w11.into()].into();
        let elected = agreed_owners(
            |node| cluster_with_node_rules(node, rules).without_forwarding(),
            &service,
        );
        assert_eq!(elected.into_iter().collect::<BTreeSet<_>>(), BTreeSet::from([w11]));

        // With DSR, endpoints only break ties between equally preferred nodes.
        let expected = if expected.contains(w11) { [w11].into() } else { expected };
        let elected = agreed_owners(|node| cluster_with_node_rules(node, rules), &service);
        assert_eq!(elected.into_iter().collect::<BTreeSet<_>>(), expected);
    }
}

/// A Service whose group has been deleted. The group's recorded selector matches the nodes in `zone`.
fn service_of_deleted_group(vip: &str, zone: &'static str) -> ManagedService {
    let vip = vip.parse().unwrap();
    ManagedService {
        vips: [vip].into(),
        groups: ["deleted".into()].into(),
        node_selectors: [(vip, Arc::new([("zone", zone)].into_iter().collect()))].into(),
        owners: [(vip, WORKER_11.into())].into(),
        ..ManagedService::default()
    }
}

#[test]
fn ungrouped_vip_uses_recorded_selector() {
    let cluster = cluster_with_node_rules(WORKER_11, "disabled: false");
    let owners = |cluster: &PlannedCluster| -> BTreeSet<String> {
        let services = (1..40).map(|last| service_of_deleted_group(&format!("10.31.7.{last}"), "a"));
        services
            .map(|service| describe(&cluster.place_service(&service)))
            .collect()
    };
    assert_eq!(owners(&cluster), [format!("other {}", NODES[0])].into());

    let routed = |zone| describe(&cluster.place_service(&service_of_deleted_group("198.18.0.1", zone)));
    assert_eq!(routed("a"), "nobody EndpointElsewhere");
    assert_eq!(routed("b"), "routed 198.18.0.1/32 kube-lb0");
}

#[test]
fn vip_lacks_successor_if_no_peer_is_selected() {
    let mut cluster = cluster_with_node_rules(NODES[0], "disabled: false");
    cluster.candidates.remove(NODES[0]);
    for (vip, interface) in [("10.31.7.1", "eth0"), ("198.18.0.1", "kube-lb0")] {
        let link = cluster.network.kernel.link_by_name(interface).unwrap().index;
        let held = [KernelAddress::new(link, vip.parse().unwrap(), 32)];
        for (zone, expected) in [("a", 1), ("b", 0)] {
            let services = [(ServiceKey::new("default", "web"), service_of_deleted_group(vip, zone))];
            let orphans = vips_without_successor(&cluster.input(&services.into_iter().collect()), &held);
            assert_eq!(orphans.len(), expected, "{vip} in zone {zone}");
        }
        assert!(vips_without_successor(&cluster.input(&ServiceIndex::default()), &held).is_empty());
    }
}

#[test]
fn only_selected_nodes_route_vips() {
    for (rules, expected) in [
        (
            "nodeSelector: {matchLabels: {zone: b}}",
            "routed 10.189.0.1/32 kube-lb0",
        ),
        ("nodeSelector: {matchLabels: {zone: a}}", "nobody EndpointElsewhere"),
        ("nodeSelector: {matchLabels: {zone: c}}", "nobody NotSelected"),
        (
            "preferredNodes: [{weight: 1, preference: {matchLabels: {zone: a}}}]",
            "routed 10.189.0.1/32 kube-lb0",
        ),
    ] {
        assert_eq!(
            describe(&cluster_with_node_rules(WORKER_11, rules).place("remote", "10.189.0.1")),
            expected,
            "{rules}"
        );
    }
}

#[test]
fn thousand_nodes_elect_same_stable_owners() {
    const NODE_COUNT: u16 = 1_000;
    let name = |index: u16| format!("node{index}");
    let preferred =
        "[{weight: 5, preference: {matchLabels: {zone: z1}}}, {weight: 3, preference: {matchLabels: {disk: fast}}}]";
    let spec = format!(
        "{{local: {{v4pool: {{pool: 10.31.255.0/24, subnet: 10.31.0.0/16}}}}, preferredNodes: {preferred}, \
         nodeSelector: {{matchExpressions: [{{key: zone, operator: NotIn, values: [z0]}}]}}}}"
    );
    let group: Group = parse_group(&spec);

    // There are ten zones. Zone 0 is excluded and zone 1 is preferred, especially its nodes with a fast disk.
    let labels = (0..NODE_COUNT).map(|index| {
        let disk = if index % 4 == 1 { "fast" } else { "slow" };
        let labels = [("zone", format!("z{}", index % 10)), ("disk", disk.to_owned())];
        let labels = labels.map(|(name, value)| (name.to_owned(), value));
        (name(index), LabelDigests::from_labels(&labels.into()))
    });
    let groups = GroupIndex::new([("local".to_owned(), group)].into(), labels.collect());

    let candidates: BTreeMap<String, CandidateNode> = (0..NODE_COUNT)
        .map(|index| {
            let [high, low] = (index + 1).to_be_bytes();
            let candidate = CandidateNode {
                addresses: [IpNet::new(IpAddr::from([10, 31, high, low]), 16).unwrap()].into(),
                ..CandidateNode::default()
            };
            (name(index), candidate)
        })
        .collect();

    let services: ServiceIndex = (0..100)
        .map(|last| {
            let service = ManagedService {
                vips: [IpAddr::from([10, 31, 255, last])].into(),
                groups: ["local".into()].into(),
                ..ManagedService::default()
            };
            (ServiceKey::new("default", format!("s{last}")), service)
        })
        .collect();

    let base = PlannedCluster::new();
    let config = NodeConfig {
        detects_conflicts: false,
        ..base.config.clone()
    };
    let election = ElectionCache::for_nodes(candidates.keys());

    let elect = |node: &str, candidates: &BTreeMap<String, CandidateNode>| -> BTreeMap<IpAddr, String> {
        let input = PlanInput {
            local_node: node,
            groups: &groups,
            candidates,
            election: &election,
            config: &config,
            ..base.input(&services)
        };

        let placements = plan_all(&input).placements.into_iter();
        let owner = |placement| match placement {
            Placement::Local(_) => node.to_owned(),
            Placement::OtherNode(owner) => owner,
            other => panic!("{node}: {other:?}"),
        };
        placements.map(|(ip, placement)| (ip, owner(placement))).collect()
    };

    let before = elect("node0", &candidates);
    assert!(
        (1..NODE_COUNT)
            .step_by(7)
            .all(|index| elect(&name(index), &candidates) == before)
    );

    // The best nodes are those of zone 1 with a fast disk: 1, 21, 41, …
    let best: BTreeSet<String> = (1..NODE_COUNT).step_by(20).map(name).collect();
    let owners: BTreeSet<String> = before.values().cloned().collect();
    assert!(owners.is_subset(&best) && owners.len() > best.len() / 2, "{owners:?}");

    for lost in best.iter().take(5) {
        let mut candidates = candidates.clone();
        candidates.remove(lost);
        let after = elect("node0", &candidates);
        for (ip, owner) in &before {
            assert_eq!(after[ip] == *owner, owner != lost, "{ip}");
        }
    }

    // Removing a node that owns no VIP changes nothing.
    let mut fewer = candidates.clone();
    fewer.remove("node2");
    assert_eq!(elect("node0", &fewer), before);
}

#[test]
fn local_policy_routes_only_on_endpoint_nodes() {
    let mut service = ManagedService {
        vips: ["10.189.0.0".parse().unwrap()].into(),
        groups: ["v1".into()].into(),
        is_traffic_local: true,
        ..ManagedService::default()
    };
    assert_eq!(
        describe(&PlannedCluster::new().place_service(&service)),
        "nobody NoEndpoint"
    );
    service.endpoint_nodes = [WORKER_11.into()].into();
    assert_eq!(
        describe(&PlannedCluster::new().place_service(&service)),
        "routed 10.189.0.0/32 kube-lb0"
    );
}

#[test]
fn local_policy_needs_endpoint_unless_forwarded() {
    // The Service prefers w11, so its VIP moves to the Pod's node only if the owner is required to have an endpoint.
    let pinned = || cluster_with_node_rules(WORKER_11, "preempt: true");
    let mut service = ManagedService {
        vips: ["10.31.188.64".parse().unwrap()].into(),
        groups: ["local".into()].into(),
        preferred_labels: [("name".into(), WORKER_11.into())].into(),
        is_traffic_local: true,
        ..ManagedService::default()
    };
    let (here, elsewhere) = ("local 10.31.188.64/16 eth0", format!("other {}", NODES[0]));

    assert_eq!(describe(&pinned().without_forwarding().place_service(&service)), here);
    service.endpoint_nodes = [NODES[0].into()].into();
    assert_eq!(
        describe(&pinned().without_forwarding().place_service(&service)),
        elsewhere
    );
    assert_eq!(describe(&pinned().place_service(&service)), here);

    let port = |protocol| endpoint_slice::NamedPort {
        name: "p".into(),
        protocol,
        port: 80,
    };
    for (protocol, expected) in [
        (endpoint_slice::TCP, here),
        (endpoint_slice::UDP, &*elsewhere),
        (132, &*elsewhere),
    ] {
        let service = ManagedService {
            ports: [port(endpoint_slice::TCP), port(protocol)].into(),
            ..service.clone()
        };
        assert_eq!(describe(&pinned().place_service(&service)), expected, "{protocol}");
    }

    for (count, expected) in [(1_000, here), (1_001, &*elsewhere)] {
        let service = ManagedService {
            ports: vec![port(endpoint_slice::TCP); count].into(),
            ..service.clone()
        };
        assert_eq!(describe(&pinned().place_service(&service)), expected, "{count} ports");
    }

    let cluster = cluster_with_node_rules(WORKER_11, "directServerReturn: false");
    assert_eq!(
        describe(&cluster.place_service(&service)),
        elsewhere,
        "the group wants no forwarding"
    );

    for (state, is_withdrawn, expected) in [
        (MemberState::Member, false, &*elsewhere),
        (MemberState::Departed(LongAgo), false, here),
        (MemberState::Member, true, here),
    ] {
        let mut cluster = pinned();
        let old = CandidateNode {
            addresses: ["10.31.188.99/16".parse().unwrap()].into(),
            lacks_dsr: true,
            state,
            is_withdrawn,
            ..CandidateNode::default()
        };
        cluster.candidates.insert("old".into(), old);
        assert_eq!(
            describe(&cluster.place_service(&service)),
            expected,
            "{state:?} {is_withdrawn}"
        );
    }
}

#[test]
fn unreachable_pods_are_detected() {
    let unreachable = |cluster: &PlannedCluster, nodes: &[&str]| {
        let service = |node: &&str| {
            let service = ManagedService {
                vips: ["10.31.188.64".parse().unwrap()].into(),
                groups: ["v1".into()].into(),
                is_traffic_local: true,
                has_endpoints: true,
                endpoint_nodes: [(*node).into()].into(),
                ..ManagedService::default()
            };
            (ServiceKey::new("default", *node), service)
        };

        let services = nodes.iter().map(service).collect();
        let input = cluster.input(&services);
        unreachable_services(&input, &plan_all(&input))
            .into_values()
            .collect::<Vec<_>>()
    };

    let mut cluster = PlannedCluster::new();
    let nodes = [cluster.node, NODES[0]];
    assert_eq!(unreachable(&cluster, &nodes), []);
    assert_eq!(
        unreachable(&PlannedCluster::new().without_forwarding(), &nodes),
        [UnreachableReason::NoCommonNode]
    );
    assert_eq!(unreachable(&cluster, &[NODES[0]]), []);
    cluster.candidates.get_mut(NODES[0]).unwrap().addresses = ["192.0.2.1/24".parse().unwrap()].into();
    assert_eq!(unreachable(&cluster, &[NODES[0]]), [UnreachableReason::OtherSubnet]);

    // The Pod is on a drained node, which can't own the VIP. The Pod is reachable only if DSR to that node works.
    for (unable_node, expected) in [(NODES[0], &[UnreachableReason::IneligibleNodes][..]), (NODES[2], &[])] {
        let mut cluster = PlannedCluster::new();
        cluster.candidates.get_mut(NODES[0]).unwrap().is_withdrawn = true;
        cluster.candidates.get_mut(unable_node).unwrap().lacks_dsr = true;
        assert_eq!(unreachable(&cluster, &[NODES[0]]), expected);
    }

    // The Pod's node has no agent, as during an upgrade.
    assert_eq!(unreachable(&PlannedCluster::new(), &["absent"]), []);
    assert_eq!(
        unreachable(&PlannedCluster::new().without_forwarding(), &["absent"]),
        [UnreachableReason::IneligibleNodes]
    );
}

#[test]
fn aggregated_vip_is_misrouted_if_this_node_cannot_forward() {
    // This node has index 1. The first Service has its Pods on `nodes`, and the second Service has its Pod here.
    let misrouted = |cluster: &PlannedCluster, vips: [&str; 2], nodes: &[usize]| {
        let service = |(vip, nodes): (&str, &[usize])| {
            let service = ManagedService {
                vips: [vip.parse().unwrap()].into(),
                groups: ["v1".into()].into(),
                is_traffic_local: true,
                has_endpoints: true,
                endpoint_nodes: node_names(nodes),
                ..ManagedService::default()
            };
            (ServiceKey::new("default", vip), service)
        };
        let services = vips.into_iter().zip([nodes, &[1]]).map(service).collect();

        // The second Service is added later, and only its VIP is planned at that point.
        let input = cluster.input(&services);
        let [first, second] = vips.map(|vip| vip.parse().unwrap());
        let mut plan = plan_vips(&input, [first]);
        assert_eq!(misrouted_vips(&plan).count(), 0);
        plan.merge(&[second].into(), plan_vips(&input, [second]));
        misrouted_vips(&plan).map(|(_, message)| message).collect::<String>()
    };

    let aggregated = ["10.190.0.1", "10.190.0.2"];
    let mut cluster = PlannedCluster::new().without_forwarding();
    assert!(misrouted(&cluster, aggregated, &[2]).contains("learn 10.190.0.0/16"));
    assert!(misrouted(&cluster, ["fd00:9::1", "fd00:9::2"], &[2]).contains("aggregation: /128"));
    assert_eq!(misrouted(&cluster, aggregated, &[1, 2]), "", "a Pod is here");
    assert_eq!(
        misrouted(&cluster, ["10.189.0.1", "10.189.0.2"], &[2]),
        "",
        "host routes"
    );
    assert_eq!(
        misrouted(&cluster, ["10.190.0.1", "10.189.0.2"], &[2]),
        "",
        "another prefix"
    );
    cluster.candidates.get_mut(WORKER_11).unwrap().lacks_routes = true;
    assert_eq!(misrouted(&cluster, aggregated, &[2]), "", "no routing daemon");

    let mut cluster = PlannedCluster::new();
    assert_eq!(misrouted(&cluster, aggregated, &[2]), "", "forwarded");
    cluster.candidates.get_mut(NODES[2]).unwrap().addresses = ["192.0.2.1/24".parse().unwrap()].into();
    assert_ne!(misrouted(&cluster, aggregated, &[2]), "", "another rack");
}

/// Converts node indexes to names, sorted and without duplicates as `ManagedService` requires.
fn node_names(numbers: &[usize]) -> Box<[SmolStr]> {
    let nodes: BTreeSet<SmolStr> = numbers.iter().map(|number| NODES[*number].into()).collect();
    nodes.into_iter().collect()
}

/// Generates a Service update or deletion. Services can share VIPs, and one Service's VIP can be another Service's
/// cluster IP.
fn any_change() -> impl Strategy<Value = (u8, Option<ManagedService>)> {
    let address = |index: usize| -> IpAddr {
        let addresses = ["10.31.188.64", "10.31.188.65", "10.189.0.0", "10.9.0.1", "fd00:9::1"];
        addresses[index % addresses.len()].parse().unwrap()
    };

    let service = (
        prop::collection::vec(0..5_usize, 1..4),
        prop::option::weighted(0.2, 0..5_usize),
        any::<(bool, bool, bool)>(),
        prop::collection::vec(0..3_usize, 0..2),
    );

    let service = service.prop_map(
        move |(vips, cluster_ip, (is_traffic_local, needs_endpoints, prefers_endpoints), endpoint_nodes)| {
            ManagedService {
                vips: vips.into_iter().map(address).collect(),
                groups: ["v1".into()].into(),
                is_traffic_local,
                needs_endpoints,
                prefers_endpoint_nodes: prefers_endpoints,
                has_endpoints: !endpoint_nodes.is_empty(),
                endpoint_nodes: node_names(&endpoint_nodes),
                cluster_ips: cluster_ip.into_iter().map(address).collect(),
                ..ManagedService::default()
            }
        },
    );
    (0..4_u8, prop::option::weighted(0.8, service))
}

proptest! {
    #[test]
    fn incremental_plan_equals_full_plan(
        changes in prop::collection::vec(any_change(), 1..12),
    ) {
        let cluster = PlannedCluster::new();
        let mut services = ServiceIndex::default();
        let mut incremental = VipPlan::default();

        for (name, service) in changes {
            let key = ServiceKey::new("default", format!("web-{name}"));
            let touched = match service {
                Some(service) => services.insert(key, service),
                None => services.remove(&key),
            };

            let update = plan_vips(&cluster.input(&services), touched.iter().copied());
            incremental.merge(&touched, update);
            let full = plan_all(&cluster.input(&services));
            prop_assert_eq!(&incremental.placements, &full.placements);
            for target in full.probe_targets.keys() {
                prop_assert!(incremental.probe_targets.contains_key(target), "{:?} is not watched", target);
            }
        }

        let same = services.iter().map(|(key, service)| (key.clone(), service.clone())).collect();
        prop_assert_eq!(services, same, "what is left of what was forgotten");
    }
}

#[test]
fn interfaces_follow_configuration() {
    let kernel = kernel_snapshot().into();
    let names = |config: serde_json::Value, family| {
        let config = node_config(config);
        let found = usable_interfaces(&kernel, &config, family);
        found
            .into_iter()
            .map(|link| link.name.clone())
            .collect::<Vec<_>>()
            .join(" ")
    };

    assert_eq!(names(json!({}), Family::V4), "eth0");
    assert_eq!(names(json!({"localInterface": "eth"}), Family::V4), "eth0 eth1");
    assert_eq!(names(json!({"localInterface": "eth1$"}), Family::V6), "eth1");
    assert_eq!(
        names(json!({"interfaces": ["eth1", "gone", "eth0"]}), Family::V4),
        "eth0 eth1"
    );
    assert_eq!(
        names(json!({"localInterface": "."}), Family::V4),
        "eth0 eth1",
        "never the dummy"
    );
}

#[test]
fn lost_default_route_uses_fallback_interfaces() {
    let names = |network: &NodeNetwork| {
        let config = node_config(json!({}));
        let names_for = |family| {
            usable_interfaces(network, &config, family)
                .into_iter()
                .map(|link| link.name.clone())
        };
        names_for(Family::V4)
            .chain(names_for(Family::V6))
            .collect::<Vec<_>>()
            .join(" ")
    };

    let without_routes = |history: &mut UplinkHistory, own: &str| {
        let mut kernel = kernel_snapshot();
        kernel.default_routes.clear();
        names(&network_after(history, kernel, &[own.parse().unwrap()]))
    };

    let unknown_ip = "192.0.2.1";
    let mut history = UplinkHistory::default();
    assert_eq!(without_routes(&mut history, unknown_ip), "");
    assert_eq!(
        without_routes(&mut history, "10.31.188.11"),
        "eth0 eth0",
        "for both families"
    );

    network_after(&mut history, kernel_snapshot(), &[]);
    assert_eq!(without_routes(&mut history, unknown_ip), "eth0 eth0");
    assert_eq!(without_routes(&mut history, "172.16.0.11"), "eth0 eth1 eth0 eth1");

    let mut kernel = kernel_snapshot();
    kernel.default_routes[0].link = 3;
    let network = network_after(&mut history, kernel, &[]);
    assert_eq!(
        names(&network),
        "eth1 eth0",
        "while there is a route its last interface does not count"
    );
}

#[test]
fn loopback_is_no_uplink_and_has_no_subnet() {
    let node_ips = ["10.255.0.11", "fd00:ff::11"].map(|ip| ip.parse::<IpAddr>().unwrap());
    let mut kernel = kernel_snapshot();
    kernel.links.push(Link {
        index: 1,
        name: "lo".into(),
        is_loopback: true,
        ..kernel.links[0].clone()
    });
    for text in ["127.0.0.1/8", "::1/128", "10.255.0.11/32", "fd00:ff::11/64"] {
        let net: IpNet = text.parse().unwrap();
        kernel
            .addresses
            .push(KernelAddress::new(1, net.addr(), net.prefix_len()));
    }
    let published = |kernel: &KernelSnapshot, spec| -> Vec<String> {
        let network = network_after(&mut UplinkHistory::default(), kernel.clone(), &node_ips);
        local_subnets(&network, &node_config(spec))
            .iter()
            .map(ToString::to_string)
            .collect()
    };

    assert!(kernel.usable_subnets(1).is_empty());
    for spec in [json!({}), json!({"interfaces": ["lo"]})] {
        assert_eq!(published(&kernel, spec), ["10.31.188.11/16", "fd00::11/64"]);
    }

    // With BGP unnumbered, the uplinks have no address.
    kernel.addresses.retain(|address| address.link == 1);
    assert_eq!(published(&kernel, json!({})), ["10.255.0.11/32", "fd00:ff::11/128"]);
}

#[test]
fn new_default_route_keeps_existing_subnets() {
    let own = ["10.31.188.11".parse().unwrap()];
    let route = |link, metric| DefaultRoute {
        family: Family::V4,
        link,
        metric,
        gateway: None,
        origin: RouteOrigin::Other,
    };
    let before = kernel_snapshot();

    for (name, routes) in [
        ("beside the one there was", vec![route(2, 100), route(3, 50)]),
        ("in its place", vec![route(3, 50)]),
    ] {
        // Test both an agent that started after the route change and one that saw the previous routes.
        for mut history in [UplinkHistory::default(), {
            let mut history = UplinkHistory::default();
            network_after(&mut history, before.clone(), &own);
            history
        }] {
            let mut kernel = before.clone();
            kernel.default_routes.retain(|route| route.family == Family::V6);
            kernel.default_routes.extend(&routes);

            let network = network_after(&mut history, kernel, &own);
            let offered = subnets_by_interface(&network, &PlannedCluster::new().config);
            assert!(
                offered["eth0"].contains(&"10.31.188.11/16".parse().unwrap()),
                "{name}: {offered:?}"
            );
            assert!(
                offered["eth1"].contains(&"172.16.0.11/24".parse().unwrap()),
                "{name}: {offered:?}"
            );
        }
    }

    // An interface without a node IP can hold VIPs as long as it has a default route.
    let mut kernel = before.clone();
    kernel.default_routes = vec![route(2, 50), route(3, 100)];
    let network = network_after(&mut UplinkHistory::default(), kernel, &[]);
    assert_eq!(subnets_by_interface(&network, &PlannedCluster::new().config).len(), 2);
}

#[test]
fn interface_without_carrier_has_no_subnets() {
    let mut cluster = PlannedCluster::new();
    assert_eq!(subnets_by_interface(&cluster.network, &cluster.config)["eth0"].len(), 2);
    cluster.network.kernel.links[0].has_carrier = false;
    assert!(subnets_by_interface(&cluster.network, &cluster.config).is_empty());
}

#[test]
fn vip_of_down_link_is_not_routed() {
    let mut cluster = PlannedCluster::new();
    cluster.candidates.clear();
    cluster.network.kernel.links[0].has_carrier = false;
    assert_eq!(cluster.describe("v1", "10.31.188.64"), "nobody LinkDown");
}

/// In IPVS mode, kube-proxy adds the Service addresses to an interface that it leaves down.
#[test]
fn vip_on_ipvs_interface_stays_routed() {
    let mut cluster = PlannedCluster::new();
    let before = cluster.describe("v1", "10.189.0.3");
    assert!(!before.starts_with("nobody"), "{before}");

    cluster.network.kernel.links.push(Link {
        index: 99,
        name: IPVS_INTERFACE.to_owned(),
        ..Link::default()
    });
    cluster.network.kernel.addresses.push(KernelAddress {
        link: 99,
        ip: "10.189.0.3".parse().unwrap(),
        prefix_len: 32,
        ..cluster.network.kernel.addresses[0]
    });
    assert_eq!(cluster.describe("v1", "10.189.0.3"), before);
}

#[test]
fn shared_vip_prefers_node_serving_all() {
    // For 10.31.188.64, the hash ranks w11 first, then w12, then the master.
    let service = |is_traffic_local, endpoint_nodes: &[usize]| ManagedService {
        vips: ["10.31.188.64".parse().unwrap(), "10.189.0.0".parse().unwrap()].into(),
        groups: ["v1".into()].into(),
        is_traffic_local,
        endpoint_nodes: node_names(endpoint_nodes),
        ..ManagedService::default()
    };
    let other = |node: usize| format!("other {}", NODES[node]);
    let (here, routed) = ("local 10.31.188.64/16 eth0", "routed 10.189.0.0/32 kube-lb0");

    for (name, a, b, local, remote) in [
        ("anywhere", service(false, &[]), service(false, &[0]), here, routed),
        (
            "one is particular",
            service(true, &[0]),
            service(false, &[1]),
            &*other(0),
            "nobody EndpointElsewhere",
        ),
        (
            "both are",
            service(true, &[0, 2]),
            service(true, &[1, 2]),
            &*other(2),
            "nobody EndpointElsewhere",
        ),
        (
            "both are, of different nodes",
            service(true, &[0]),
            service(true, &[1]),
            here,
            routed,
        ),
        (
            "one has none",
            service(true, &[]),
            service(true, &[2]),
            &*other(2),
            "nobody EndpointElsewhere",
        ),
        (
            "one has none, the other does not mind",
            service(true, &[]),
            service(false, &[]),
            here,
            routed,
        ),
        (
            "the endpoints of one are on no node",
            service(true, &[]),
            ManagedService {
                are_endpoints_nodeless: true,
                ..service(true, &[])
            },
            here,
            routed,
        ),
        (
            "neither has any",
            service(true, &[]),
            service(true, &[]),
            here,
            "nobody NoEndpoint",
        ),
    ] {
        let services = BTreeMap::from([
            (ServiceKey::new("default", "a"), a),
            (ServiceKey::new("default", "b"), b),
        ]);

        for cluster in [PlannedCluster::new(), PlannedCluster::new().without_forwarding()] {
            let placements = cluster.plan(&services).placements;
            assert_eq!(
                placements.values().map(describe).collect::<Vec<_>>(),
                [local, remote],
                "{name}"
            );
        }
    }
}

#[test]
fn endpoint_affinity_applies_unless_shared() {
    let service = ManagedService {
        vips: ["10.31.188.64".parse().unwrap()].into(),
        groups: ["v1".into()].into(),
        prefers_endpoint_nodes: true,
        endpoint_nodes: [NODES[0].into()].into(),
        ..ManagedService::default()
    };

    let cluster = PlannedCluster::new();
    assert_eq!(
        describe(&cluster.place_service(&service)),
        format!("other {}", NODES[0])
    );

    let services = BTreeMap::from([
        (ServiceKey::new("default", "a"), service.clone()),
        (ServiceKey::new("default", "b"), service),
    ]);
    for placement in cluster.plan(&services).placements.values() {
        assert_eq!(describe(placement), "local 10.31.188.64/16 eth0");
    }
}

#[test]
fn vip_without_endpoints_announced_by_default() {
    for (needs_endpoints, has_endpoints, expected) in [
        (false, false, "local 10.31.188.64/16 eth0"),
        (true, true, "local 10.31.188.64/16 eth0"),
        (true, false, "nobody NoEndpoint"),
    ] {
        let service = ManagedService {
            vips: ["10.31.188.64".parse().unwrap()].into(),
            groups: ["v1".into()].into(),
            needs_endpoints,
            has_endpoints,
            ..ManagedService::default()
        };
        assert_eq!(describe(&PlannedCluster::new().place_service(&service)), expected);
    }
}

#[test]
fn new_vip_is_probed_before_announcement() {
    let ip: IpAddr = "10.31.188.64".parse().unwrap();
    let (here, pending) = ("local 10.31.188.64/16 eth0", "pending 10.31.188.64 eth0");
    let mut cluster = PlannedCluster::new();
    cluster.network.kernel.links[0].mac = Some([2; 6]);
    assert_eq!(cluster.describe("v1", "10.31.188.64"), pending);
    assert_eq!(cluster.describe("v1", "10.189.0.0"), "routed 10.189.0.0/32 kube-lb0");

    cluster
        .conflicts
        .record_results(Uptime::ZERO, &[(2, ip)], &BTreeMap::from([(ip, [7; 6])]));
    assert_eq!(cluster.describe("v1", "10.31.188.64"), "conflict 10.31.188.64 eth0 7");
    assert_eq!(
        describe(&cluster.place_service(&service_owned_by(NODES[0]))),
        here,
        "it was announced before"
    );
    cluster
        .conflicts
        .record_results(Uptime::ZERO, &[(2, ip)], &BTreeMap::new());
    assert_eq!(cluster.describe("v1", "10.31.188.64"), here);

    cluster.conflicts = ConflictDetector::default();
    cluster.hold(&[ip]);
    assert_eq!(cluster.describe("v1", "10.31.188.64"), here, "this node has it");
    cluster.hold(&[]);
    cluster.network.kernel.addresses.push(KernelAddress::new(2, ip, 16));
    assert_eq!(
        cluster.describe("v1", "10.31.188.64"),
        "conflict 10.31.188.64 eth0 2",
        "it is the node's own"
    );

    cluster.network.kernel.addresses.pop();
    cluster.config.detects_conflicts = false;
    assert_eq!(cluster.describe("v1", "10.31.188.64"), here);
    cluster.config.detects_conflicts = true;
}

#[test]
fn skip_ipv6_dad_skips_only_ipv6_probes() {
    let mut cluster = PlannedCluster::new();
    cluster.network.kernel.links[0].mac = Some([2; 6]);
    let group = |skips: bool| {
        let spec = format!(
            "local: {{skipIPv6DAD: {skips}, v4pool: {{pool: 10.31.188.0/24, subnet: 10.31.0.0/16}}, v6pool: {{pool: \
             'fd00::/64', subnet: 'fd00::/64'}}}}"
        );
        parse_group(&spec)
    };

    for node in NODES {
        cluster.node = node;
        for (vip, may_skip) in [("fd00::64:1", true), ("10.31.188.64", false)] {
            let placements = [false, true].map(|skips| {
                cluster.groups = GroupIndex::new([("g".to_owned(), group(skips))].into(), BTreeMap::new());
                cluster.place("g", vip)
            });
            let is_owner = matches!(placements[0], Placement::PendingProbe(_));
            assert_eq!(
                matches!(placements[1], Placement::Local(_)),
                is_owner && may_skip,
                "{placements:?}"
            );

            // The group skips DAD now, which also stops the probes of announced VIPs.
            let service = ManagedService {
                vips: [vip.parse().unwrap()].into(),
                groups: ["g".into()].into(),
                ..ManagedService::default()
            };
            let services: ServiceIndex = [(ServiceKey::new("default", "web"), service)].into_iter().collect();
            let (probed, _) = plan_all(&cluster.input(&services)).conflict_probe_addresses(&cluster.groups, &services);
            assert_eq!(probed.len(), usize::from(is_owner && !may_skip), "{vip}");
        }
    }
}

fn address_on_eth0(kernel: KernelSnapshot, options: &serde_json::Value, vip: &str) -> VipAddress {
    let config = node_config(json!({"addressConfig": {"localInterface": options}}));
    let subnets = super::interfaces::LocalSubnets::new(&kernel.into(), &config);
    subnets.address_for(&config, vip.parse().unwrap()).unwrap().address
}

#[test]
fn ipv6_vip_has_the_subnets_prefix_length_only_for_its_route() {
    for (options, vip, expected) in [
        (json!({}), "fd00::64", 128),
        (json!({"noPrefixRoute": true}), "fd00::64", 128),
        (json!({"noPrefixRoute": false}), "fd00::64", 64),
        (json!({"noPrefixRoute": true}), "10.31.188.64", 16),
    ] {
        let address = address_on_eth0(kernel_snapshot(), &options, vip);
        assert_eq!(address.prefix_len, expected, "{vip} with {options}");
    }
}

#[test]
fn ipv4_vip_has_no_default_lifetime_beside_a_permanent_lease() {
    let dhcp = RouteOrigin::Dhcp([10, 31, 188, 11].into());
    let (ipv4, ipv6, unset) = ("10.31.188.64", "fd00::64", json!({}));
    for (name, origin, lease, options, vip, expected) in [
        ("KeepConfiguration", dhcp, None, &unset, ipv4, None),
        ("an ordinary lease", dhcp, Some(3600), &unset, ipv4, Some(1200)),
        ("a static IP", RouteOrigin::Other, None, &unset, ipv4, Some(1200)),
        ("IPv6", dhcp, None, &unset, ipv6, Some(1200)),
        ("configured", dhcp, None, &json!({"validLifetime": 90}), ipv4, Some(90)),
    ] {
        let mut kernel = kernel_snapshot();
        kernel.default_routes[0].origin = origin;
        kernel.addresses[0].expires_in = lease;
        let address = address_on_eth0(kernel, options, vip).to_kernel_address();
        assert_eq!(address.expires_in, expected, "{name}");
    }
}

#[test]
fn only_the_leased_address_tells_dhcp_clients_apart() {
    // The link's other address has the opposite flag.
    for (client, has_no_prefix_route, expected) in [("dhcpcd", true, Some(1200)), ("systemd-networkd", false, None)] {
        let mut kernel = kernel_snapshot();
        kernel.default_routes[0].origin = RouteOrigin::Dhcp([10, 31, 188, 11].into());
        kernel.addresses[0].has_no_prefix_route = has_no_prefix_route;
        kernel.addresses.push(KernelAddress {
            has_no_prefix_route: !has_no_prefix_route,
            ..KernelAddress::new(2, [10, 31, 188, 99].into(), 16)
        });

        let address = address_on_eth0(kernel, &json!({}), "10.31.188.64").to_kernel_address();
        assert_eq!(address.expires_in, expected, "{client}");
    }
}

/// The time to plan 2,000 VIPs, in batches of `batch_size`.
fn time_to_plan_in_batches(batch_size: u16) -> std::time::Duration {
    let mut cluster = PlannedCluster::new();
    let vips: Vec<IpAddr> = (0..batch_size)
        .map(|host| {
            let [high, low] = host.to_be_bytes();
            IpAddr::from([10, 31, high, low])
        })
        .collect();

    cluster.hold(&vips);

    let services = vips.iter().enumerate().map(|(number, ip)| {
        let service = ManagedService {
            vips: [*ip].into(),
            groups: ["v1".into()].into(),
            owners: [(*ip, WORKER_11.into())].into(),
            ..ManagedService::default()
        };
        (ServiceKey::new("default", format!("web-{number}")), service)
    });
    let services = services.collect();

    let start = std::time::Instant::now();
    for _ in 0..2_000 / batch_size {
        assert_eq!(cluster.plan(&services).placements.len(), vips.len());
    }
    start.elapsed()
}

#[test]
fn planning_time_grows_linearly_with_vips() {
    // The fastest of several rounds is the least disturbed by other processes.
    let rounds = [(); 3].map(|()| [125, 2_000].map(time_to_plan_in_batches));
    let [small, large] = [0, 1].map(|size| rounds.iter().map(|round| round[size]).min().unwrap());

    // The ratio is 1 if the time grows linearly, and 16 if it grows quadratically.
    let ratio = large.div_duration_f64(small);
    println!("a VIP among 2,000 takes {ratio:.2} times as long as one among 125 ({large:?} and {small:?} in total)");
    assert!(ratio < 4.0, "{ratio}");
}

// For 10.31.188.64, the hash ranks w11 first, then w12, then the master.

fn service_owned_by(owner: &str) -> ManagedService {
    let vip: IpAddr = "10.31.188.64".parse().unwrap();
    ManagedService {
        vips: [vip].into(),
        groups: ["v1".into()].into(),
        owners: [(vip, owner.into())].into(),
        ..ManagedService::default()
    }
}

fn target_on_eth0(node: &str) -> ProbeTarget {
    let last = node.rsplit_once('-').unwrap().1;
    ProbeTarget {
        node: node.into(),
        link: 2,
        address: format!("10.31.188.{}", last.trim_end_matches(".k8s.tcinternal"))
            .parse()
            .unwrap(),
    }
}

#[test]
fn only_standby_probes_the_owner() {
    let services = BTreeMap::from([(ServiceKey::new("default", "web"), service_owned_by(WORKER_11))]);
    for (node, expected) in [
        (NODES[0], vec![]),
        (NODES[1], vec![]),
        (NODES[2], vec![target_on_eth0(WORKER_11)]),
    ] {
        let plan = PlannedCluster {
            node,
            ..PlannedCluster::new()
        }
        .plan(&services);
        assert_eq!(plan.probe_targets.into_keys().collect::<Vec<_>>(), expected, "{node}");
    }
}

#[test]
fn one_probe_target_covers_vips_of_family() {
    let v4: Vec<IpAddr> = (64..128).map(|last| IpAddr::from([10, 31, 188, last])).collect();
    let v6 = (0..64).map(|last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 9, last]));
    let service = ManagedService {
        vips: v4.into_iter().chain(v6).collect(),
        ..service_owned_by(WORKER_11)
    };
    let services = BTreeMap::from([(ServiceKey::new("default", "web"), service)]);

    let targets = PlannedCluster::new().plan(&services).probe_targets;
    let addresses: Vec<String> = targets.keys().map(|target| target.address.to_string()).collect();
    assert_eq!(addresses, ["10.31.188.1", "fd00::1", "10.31.188.12", "fd00::12"]);
}

#[test]
fn address_in_use_is_never_announced() {
    let mut cluster = PlannedCluster::new();
    for (ip, user) in [
        ("10.31.188.64", ReservedBy::ApiServer),
        ("10.189.0.3", ReservedBy::Node),
    ] {
        cluster.reserved.insert(ip.parse().unwrap(), user);
    }
    cluster
        .candidates
        .get_mut(NODES[2])
        .unwrap()
        .addresses
        .insert("10.190.0.9/24".parse().unwrap());

    for (ip, expected) in [
        ("10.31.188.64", "nobody InUse(ApiServer)"),
        ("10.189.0.3", "nobody InUse(Node)"),
        ("10.31.188.1", "nobody InUse(Node)"),
        ("fd00::12", "nobody InUse(Node)"),
        ("10.31.255.255", "nobody InUse(Broadcast)"),
        ("10.190.0.255", "nobody InUse(Broadcast)"),
        ("10.189.7.7", "nobody InUse(ClusterIp)"),
        ("10.31.188.66", "local 10.31.188.66/16 eth0"),
        ("10.189.255.255", "routed 10.189.255.255/32 kube-lb0"),
    ] {
        let vip: IpAddr = ip.parse().unwrap();
        let service = ManagedService {
            vips: [vip].into(),
            groups: ["v1".into()].into(),
            owners: [(vip, "x".into())].into(),
            cluster_ips: ["10.189.7.7".parse().unwrap()].into(),
            ..ManagedService::default()
        };
        assert_eq!(describe(&cluster.place_service(&service)), expected, "{ip}");
    }

    // A subnet's first address isn't reserved.
    assert!(!cluster.describe("v1", "10.31.0.0").contains("InUse"));
}

#[test]
fn probe_results_override_gossip() {
    let departed = MemberState::Departed(JustNow);
    let recently = MemberState::Departed(Recently);
    let long_gone = MemberState::Departed(LongAgo);
    let (here, elsewhere) = ("local 10.31.188.64/16 eth0", &*format!("other {WORKER_11}"));

    for (name, state, probed, owner, expected) in [
        ("well", MemberState::Member, Some(Agent), WORKER_11, elsewhere),
        ("not watched yet", MemberState::Member, None, WORKER_11, elsewhere),
        ("never heard", MemberState::Member, Some(Unheard), WORKER_11, elsewhere),
        ("agent killed", MemberState::Member, Some(Node), WORKER_11, elsewhere),
        ("cut off", MemberState::Member, Some(Silent), WORKER_11, here),
        ("hearsay", departed, Some(Agent), NODES[2], elsewhere),
        ("hearsay for long", long_gone, Some(Agent), NODES[2], elsewhere),
        ("agent killed, given up", recently, Some(Node), WORKER_11, elsewhere),
        (
            "agent killed, and not back in time",
            long_gone,
            Some(Node),
            WORKER_11,
            here,
        ),
        ("a VIP it never had", recently, Some(Node), NODES[2], here),
        ("given up, not listened for yet", departed, None, WORKER_11, elsewhere),
        ("given up, listening", departed, Some(Unknown), WORKER_11, elsewhere),
        ("given up and silent", departed, Some(Silent), WORKER_11, here),
        ("given up and never heard", departed, Some(Unheard), WORKER_11, here),
        ("long gone", long_gone, None, WORKER_11, here),
    ] {
        let mut cluster = PlannedCluster {
            node: NODES[2],
            ..PlannedCluster::new()
        };
        cluster.candidates.get_mut(WORKER_11).unwrap().state = state;

        cluster
            .peer_states
            .extend(probed.map(|peer_state| (target_on_eth0(WORKER_11), peer_state)));
        assert_eq!(
            describe(&cluster.place_service(&service_owned_by(owner))),
            expected,
            "{name}"
        );
    }
}

#[test]
fn health_decides_only_against_a_silent_member() {
    use crate::placement::health::{HealthCheck, SubnetHealth};

    let passing = SubnetHealth {
        passed: HealthCheck::Link.bit(),
        demoted: 0,
    };
    let (unproven, failing) = (SubnetHealth::default(), SubnetHealth::failing(HealthCheck::Link));
    let (here, elsewhere) = ("local 10.31.188.64/16 eth0", &*format!("other {WORKER_11}"));

    for (name, probed, peer, local, expected) in [
        ("isolated ports", Unheard, unproven, unproven, elsewhere),
        ("it has demoted itself", Unheard, failing, passing, here),
        ("it is dead", Silent, passing, passing, here),
        ("this node's link is dead", Silent, passing, failing, elsewhere),
    ] {
        let mut cluster = PlannedCluster {
            node: NODES[2],
            ..PlannedCluster::new()
        };
        cluster
            .candidates
            .retain(|name, _| name == WORKER_11 || name == NODES[2]);
        for (node, health) in [(WORKER_11, peer), (NODES[2], local)] {
            let node = cluster.candidates.get_mut(node).unwrap();
            node.health = node.addresses.iter().map(|net| (*net, health)).collect();
        }

        cluster.peer_states.insert(target_on_eth0(WORKER_11), probed);
        assert_eq!(
            describe(&cluster.place_service(&service_owned_by(WORKER_11))),
            expected,
            "{name}"
        );
    }
}

#[test]
fn isolated_node_withdraws_only_local_vips() {
    let mut cluster = PlannedCluster::new();
    cluster.isolate(Family::V6);
    assert_eq!(cluster.describe("v1", "10.31.188.64"), "local 10.31.188.64/16 eth0");
    cluster.isolate(Family::V4);
    assert_eq!(cluster.describe("v1", "10.31.188.64"), "nobody Isolated");
    cluster.uncontested.insert("10.31.188.64".parse().unwrap());
    assert!(!matches!(
        cluster.place("v1", "10.31.188.64"),
        Placement::Unannounced(_)
    ));
    assert_eq!(cluster.describe("v1", "10.189.0.0"), "routed 10.189.0.0/32 kube-lb0");
}

#[test]
fn probe_failure_on_other_link_is_ignored() {
    let other_addresses = ["fd00::11", "10.99.0.11"].map(|address| ProbeTarget {
        address: address.parse().unwrap(),
        ..target_on_eth0(WORKER_11)
    });
    for other_target in [ProbeTarget {
        link: 3,
        ..target_on_eth0(WORKER_11)
    }]
    .into_iter()
    .chain(other_addresses)
    {
        let mut cluster = PlannedCluster {
            node: NODES[2],
            ..PlannedCluster::new()
        };
        cluster.peer_states.insert(other_target.clone(), Silent);
        let description = describe(&cluster.place_service(&service_owned_by(WORKER_11)));
        assert_eq!(description, format!("other {WORKER_11}"), "{other_target:?}");
    }
}

#[test]
fn probe_uses_vip_only_for_departed_owner() {
    let services = BTreeMap::from([(ServiceKey::new("default", "web"), service_owned_by(WORKER_11))]);
    let own: IpAddr = "10.31.188.11".parse().unwrap();

    for (name, state, owner, mac, expected) in [
        ("a member", MemberState::Member, WORKER_11, true, Some("10.31.188.11")),
        (
            "departed",
            MemberState::Departed(Recently),
            WORKER_11,
            true,
            Some("10.31.188.64"),
        ),
        (
            "it announces nothing",
            MemberState::Departed(JustNow),
            NODES[0],
            true,
            None,
        ),
        (
            "it does not say its Ethernet address",
            MemberState::Member,
            WORKER_11,
            false,
            None,
        ),
    ] {
        let mut cluster = PlannedCluster {
            node: NODES[2],
            ..PlannedCluster::new()
        };
        cluster.network.kernel.links[0].mac = Some([2, 0, 0, 0, 0, 12]);
        let w11 = cluster.candidates.get_mut(WORKER_11).unwrap();
        w11.state = state;
        w11.macs.extend(mac.then_some((own, [2, 0, 0, 0, 0, 11])));
        cluster.peer_states.insert(target_on_eth0(WORKER_11), Node);

        let services = if owner == WORKER_11 {
            services.clone()
        } else {
            BTreeMap::from([(ServiceKey::new("default", "web"), service_owned_by(owner))])
        };

        let probe = cluster.plan(&services).probe_targets[&target_on_eth0(WORKER_11)];
        assert_eq!(
            probe.map(|probe| probe.ip),
            expected.map(|ip| ip.parse().unwrap()),
            "{name}"
        );
        assert!(probe.is_none_or(|probe| probe.mac == [2, 0, 0, 0, 0, 11]), "{name}");
    }
}

#[test]
fn third_ranked_node_probes_after_owner_departs() {
    let services = BTreeMap::from([(ServiceKey::new("default", "web"), service_owned_by(WORKER_11))]);
    let mut cluster = PlannedCluster {
        node: NODES[0],
        ..PlannedCluster::new()
    };
    cluster.candidates.get_mut(WORKER_11).unwrap().state = MemberState::Departed(JustNow);
    assert_eq!(cluster.plan(&services).probe_targets.len(), 2);

    let w12 = cluster.candidates.get_mut(NODES[2]).unwrap();
    w12.state = MemberState::Departed(JustNow);
    cluster.peer_states.insert(target_on_eth0(WORKER_11), Node);
    cluster.peer_states.insert(target_on_eth0(NODES[2]), Silent);

    let plan = cluster.plan(&services);
    assert_eq!(plan.probe_targets.len(), 2, "both could come back");
    assert_eq!(
        describe(plan.placements.values().next().unwrap()),
        format!("other {WORKER_11}"),
        "its kernel holds it"
    );
}

#[test]
fn neighbor_probe_is_not_sent_from_api_address() {
    let mut kernel = kernel_snapshot();
    kernel.links[0].mac = Some([2, 0, 0, 0, 0, 11]);
    // The kernel lists the newest IPv6 address first.
    let api_address = KernelAddress {
        is_control_plane_vip: true,
        ..KernelAddress::new(2, "fd00::100".parse().unwrap(), 64)
    };
    kernel.addresses.insert(0, api_address);

    let address: IpAddr = "fd00::12".parse().unwrap();
    let peer = CandidateNode {
        macs: [(address, [2, 0, 0, 0, 0, 12])].into(),
        ..CandidateNode::default()
    };
    let probe = peer.neighbor_probe(&kernel, 2, address, address).unwrap();
    assert_eq!(probe.own_ip.to_string(), "fd00::11");
}

#[test]
fn peer_with_two_cards_is_probed_at_its_gossip_address() {
    for host in [12, 13] {
        let peer = CandidateNode {
            addresses: ["10.0.0.12/24", "10.0.0.13/24"].map(|net| net.parse().unwrap()).into(),
            gossip_address: Some([10, 0, 0, host].into()),
            ..CandidateNode::default()
        };
        assert_eq!(peer.address_in_subnet_of([10, 0, 0, 99].into()), peer.gossip_address);
    }
}

#[test]
fn peer_with_two_cards_gets_ordinary_requests_for_its_own_ip() {
    let mut kernel = kernel_snapshot();
    kernel.links[0].mac = Some([2, 0, 0, 0, 0, 11]);
    kernel
        .addresses
        .push(KernelAddress::new(2, [198, 51, 100, 11].into(), 24));

    let address: IpAddr = [198, 51, 100, 12].into();
    let mut peer = CandidateNode::default();
    for host in [12, 13] {
        let ip = IpAddr::from([198, 51, 100, host]);
        peer.addresses.insert(ipnet::IpNet::new(ip, 24).unwrap());
        peer.macs.insert(ip, [2, 0, 0, 0, 0, host]);
        let probe = peer.neighbor_probe(&kernel, 2, address, address).unwrap();
        assert_eq!(probe.own_ip.to_string(), "198.51.100.11");
        assert_eq!(peer.has_two_nics(address), host == 13);
    }
}

#[test]
fn every_node_probes_a_vip_only_while_its_owner_has_announced_it() {
    let target = target_on_eth0(WORKER_11);
    for node in [NODES[0], NODES[2]] {
        let mut cluster = PlannedCluster {
            node,
            ..PlannedCluster::new()
        };
        cluster.network.kernel.links[0].mac = Some([2; 6]);
        let w11 = cluster.candidates.get_mut(WORKER_11).unwrap();
        w11.macs.insert(target.address, [11; 6]);
        let plan_for = |owner| cluster.plan(&[(ServiceKey::new("default", "web"), service_owned_by(owner))].into());

        let mut peer_vips = plan_for(WORKER_11).peer_vips;
        let (link, probe) = peer_vips.get(&target).unwrap();
        assert_eq!((link, probe.mac), (target.link, [11; 6]));
        assert_eq!(
            [probe.ip, probe.own_ip].map(|ip| ip.to_string()),
            ["10.31.188.64", "0.0.0.0"]
        );

        let moved = plan_for(NODES[0]).peer_vips;
        assert!(peer_vips.merge(&[[10, 31, 188, 65].into()].into(), &moved).is_empty());
        assert_eq!(
            peer_vips.merge(&[probe.ip].into(), &moved),
            [WORKER_11.to_owned()].into()
        );
        assert_eq!(peer_vips.get(&target), None);
    }
}

/// A cluster with one group, after the agent has selected that group's links. eth2 has no address.
fn cluster_with_vlan(local: &str) -> PlannedCluster {
    let mut cluster = PlannedCluster::new();
    for (index, name) in [(4, "veth2a"), (5, "eth2"), (6, "eth30")] {
        let link = cluster.network.kernel.links[0].clone();
        let name = name.to_owned();
        cluster.network.kernel.links.push(Link { index, name, ..link });
    }
    cluster.groups = GroupIndex::new(parse_groups(&[("vlan", &format!("local: {local}"))]), BTreeMap::new());
    cluster.network.assigned_ranges = GroupLinkSelector::default().select_links(
        &cluster.groups,
        &ServiceIndex::default(),
        &cluster.config,
        &cluster.network,
    );
    cluster
}

#[test]
fn new_agent_uses_the_recorded_link_of_a_deleted_group() {
    let pool = json!({"pool": "10.56.0.100-10.56.0.109", "subnet": "10.56.0.0/24", "gateway": "10.56.0.1"});
    let record = json!({"vlan": {"interface": "eth2", "pools": [pool]}});
    let restrictions = crds::restrictions::Restrictions(serde_json::from_value(record).unwrap());
    let service = ManagedService {
        vips: [[10, 56, 0, 100].into()].into(),
        groups: ["vlan".into()].into(),
        recorded: RecordedRestrictions::from_record(&restrictions),
        ..ManagedService::default()
    };
    let services = [(ServiceKey::new("default", "web"), service)].into_iter().collect();

    for (pool, expected) in [
        ("{pool: 10.57.0.0/30}", vec![(5, Some([10, 56, 0, 1].into()))]),
        // Another group has taken the VIP over.
        ("{pool: 10.56.0.96/28}", vec![]),
    ] {
        let cluster = cluster_with_vlan(&format!("{{v4pool: {pool}}}"));
        let ranges =
            GroupLinkSelector::default().select_links(&cluster.groups, &services, &cluster.config, &cluster.network);
        let links: Vec<_> = ranges.iter().map(|range| (range.link, range.gateway)).collect();
        assert_eq!(links, expected, "{pool}");
    }
}

#[test]
fn group_interface_selects_one_link() {
    let off_link = "v4pool: {pool: 10.56.0.100/30, subnet: 10.56.0.0/24}";
    let on_eth1 = "v4pool: {pool: 172.16.0.100/30, subnet: 172.16.0.0/24}";
    for (interface, pool, expected) in [
        ("eth2", off_link, Some((5, false))),
        ("default", off_link, Some((2, false))),
        ("default", on_eth1, Some((3, true))),
        ("^eth", on_eth1, Some((3, true))),
        ("^eth", off_link, Some((2, false))),
        ("^eth[23]", off_link, Some((5, false))),
        ("eth3", off_link, None),
        ("eth3|ens19", off_link, None),
        ("(eth3|ens19)", off_link, None),
        ("ens19|eth2", off_link, Some((5, false))),
        ("eth2[a-f]", off_link, None),
        ("veth2a", off_link, Some((4, false))),
        ("kube-lb0", off_link, None),
    ] {
        let cluster = cluster_with_vlan(&format!("{{interface: '{interface}', {pool}}}"));
        let range = cluster.network.assigned_ranges.first();
        assert_eq!(
            range.map(|range| (range.link, range.is_numbered)),
            expected,
            "{interface} {pool}"
        );
    }
    assert_eq!(cluster_with_vlan(&format!("{{{on_eth1}}}")).network.assigned_ranges, []);
}

#[test]
fn unnumbered_vip_has_a_host_prefix_and_its_owner_is_probed_on_another_link() {
    let mut cluster = cluster_with_vlan("{interface: eth2, v4pool: {pool: 10.56.0.0/25, subnet: 10.56.0.0/24}}");
    cluster.config.detects_conflicts = false;
    for name in [WORKER_11, NODES[2]] {
        let candidate = cluster.candidates.get_mut(name).unwrap();
        candidate.unnumbered_subnets = unnumbered_subnets(&cluster.network).into_keys().collect();
    }
    let vip = (1..50)
        .map(|host| format!("10.56.0.{host}"))
        .find(|vip| cluster.describe("vlan", vip) == format!("other {}", NODES[2]))
        .unwrap();

    let target = ProbeTarget {
        node: NODES[2].to_owned(),
        link: 2,
        address: "10.31.188.12".parse().unwrap(),
    };
    cluster.peer_states.insert(target, Silent);
    assert_eq!(cluster.describe("vlan", &vip), format!("local {vip}/32 eth2"));

    cluster
        .network
        .kernel
        .links
        .iter_mut()
        .for_each(|link| link.has_carrier = link.name != "eth2");
    assert!(unnumbered_subnets(&cluster.network).is_empty());
}

#[test]
fn blocked_takeover_and_isolation_have_different_reasons() {
    let mut cluster = PlannedCluster::new();
    cluster.restrict(Restriction::keep_only(2, RestrictionReason::NoReplyOnLink));
    assert_eq!(cluster.describe("v1", "10.31.188.64"), "nobody NoReplyOnLink");

    cluster.hold(&[[10, 31, 188, 64].into()]);
    assert!(matches!(cluster.place("v1", "10.31.188.64"), Placement::Local(_)));

    cluster.isolate(Family::V4);
    assert_eq!(cluster.describe("v1", "10.31.188.64"), "nobody Isolated");
}

#[test]
fn calico_keeps_only_new_vips_of_one_family_off_the_node() {
    let reason = RestrictionReason::CalicoUnread;
    let refused = Placement::Unannounced(UnannouncedReason::Restricted(RestrictionEffect::KeepOnly, reason));
    for (restriction, link, vip, other) in [
        (Restriction::keep_only_ipv6(2, reason), 2, "fd00::64", "10.31.188.64"),
        (
            Restriction::keep_only_routed(Family::V6, reason),
            9,
            "fd00:9::1",
            "10.189.0.1",
        ),
    ] {
        let mut cluster = PlannedCluster::new();
        cluster.candidates.retain(|name, _| name == WORKER_11);
        cluster.config.detects_conflicts = false;
        cluster.restrict(restriction);
        assert_eq!(cluster.place("", vip), refused);
        assert!(cluster.place("", other).announced().is_some(), "{other}");

        cluster.network.vips = vec![VipAddress::local(link, vip.parse().unwrap(), 128).to_kernel_address()].into();
        assert!(cluster.place("", vip).announced().is_some(), "{vip}");
    }
}

#[test]
fn restricted_interface_and_vip_have_the_real_reason() {
    let calico = RestrictionReason::MistakenForNodeIp(IdentityProgram::Calico);
    let on_eth1 = "{v4pool: {pool: 172.16.0.100/30, subnet: 172.16.0.0/24}}";
    let subnet = "172.16.0.0/24".parse().unwrap();
    for (scope, reason, expected) in [
        (Scope::Family(Family::V4, VipKind::Local), calico, "Calico took a VIP"),
        (Scope::Link(3), RestrictionReason::HoldDown, "its link has just come up"),
        (
            Scope::Subnet(3, subnet),
            RestrictionReason::HoldDown,
            "its link has just come up",
        ),
    ] {
        let mut cluster = cluster_with_vlan(on_eth1);
        cluster.config = node_config(json!({"localInterface": "^eth[01]$"}));
        cluster.restrict(Restriction::release(scope, reason));

        let unused = unused_interfaces(&cluster.network, &cluster.config);
        let (_, message) = unused.iter().find(|(link, _)| link.name == "eth1").unwrap();
        assert!(message.starts_with(expected), "{scope:?}: {message}");

        let released = Placement::Unannounced(UnannouncedReason::released(reason));
        assert_eq!(cluster.place("", "172.16.0.200"), released, "{scope:?}");
        let is_named_for_local_group = cluster.place("vlan", "172.16.0.100") == released;
        assert_eq!(is_named_for_local_group, reason == calico, "{scope:?}");
    }
}
