//! Determines the nodes that serve each port of a Service, from its EndpointSlices and its group's forwarding mode.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crds::Family;
use decisions::endpoint_slice::{self, NodeNameHash, SliceEndpoints, TCP, UDP};
use decisions::placement::plan::{DsrMode, ManagedService, excluded_pods_rest};

use super::slots::BackendNodes;
use crate::endpoint_lookup::{MAX_SLICE_SEARCHES, endpoints_in_family, extra_searches, target_port};

/// The maximum number of ports per VIP. A limit is needed because anyone who can create a Service controls this number.
pub const MAX_PORTS_PER_VIP: usize = crds::limits::VIP_PORTS.max;
/// The maximum number of local Pods over which the table spreads a port's connections. If there are more, kube-proxy
/// chooses among all Pods.
pub(super) const MAX_LOCAL_PODS: usize = crds::limits::LOCAL_PODS.max;
/// The maximum number of [`BackendNodes::weights`] entries, summed over one Service's ports. The same limit applies to
/// the sum over all distinct [`BackendNodes`] in the table.
pub(super) const MAX_BACKEND_NODES: usize = 1 << 17;

/// The number of Pods on each node.
type PodCounts = BTreeMap<NodeNameHash, u32>;

/// The inputs, other than the Service itself, that decide which nodes serve one of the Service's VIPs.
#[derive(Clone, Copy, Debug)]
pub struct BackendSelectionInput<'a> {
    pub vip: IpAddr,
    pub local_node: NodeNameHash,
    /// The nodes that could announce the VIP, among this node and its peers.
    pub eligible: &'a BTreeSet<NodeNameHash>,
    /// The nodes that are about to go down. With the Cluster traffic policy, their Pods get traffic only if no other
    /// Pod is ready.
    pub draining: &'a BTreeSet<NodeNameHash>,
    /// The remaining nodes that are excluded from load balancers. Their firewalls may not expect clients, so with the
    /// Cluster traffic policy they get connections only if DSR is forced.
    pub excluded: &'a BTreeSet<NodeNameHash>,
    /// The forwarding mode of the Service's groups.
    pub mode: DsrMode,
    /// Whether ports in Auto mode may use DSR. This is true unless there are signs that DSR fails on this node, or the
    /// Service has an [unusual endpoint](decisions::placement::unusual_endpoints::UnusualEndpoint).
    pub is_auto_mode_active: bool,
    /// The VIPs and ports that have [fallen back](super::fallback) to kube-proxy, for both TCP and QUIC.
    pub fallback_ports: &'a BTreeSet<SocketAddr>,
}

/// A port of a VIP with the nodes that serve it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortWithBackends<'a> {
    pub port: &'a endpoint_slice::NamedPort,
    /// The forwarding mode of the Service's groups.
    pub mode: DsrMode,
    /// The nodes that serve the port. `None` if the Service has too many ports and endpoints.
    pub backends: Option<BackendNodes>,
    /// This node's own Pods, each with its port. Empty if kube-proxy chooses the Pod.
    pub local_pods: Vec<(IpAddr, u16)>,
}

/// The Pods behind one Service port, and the EndpointSlices that list them.
struct PortPods<'a> {
    slices: Vec<&'a SliceEndpoints>,
    backends: BackendNodes,
    /// This node's own Pods, each with the index of its slice.
    local_pods: Vec<(usize, IpAddr)>,
}

/// The TCP and UDP ports of a Service, each with the nodes that serve it.
pub fn served_ports<'a>(
    service: &'a ManagedService,
    slices: &[&SliceEndpoints],
    ctx: &BackendSelectionInput<'_>,
) -> Vec<PortWithBackends<'a>> {
    let mut served = Vec::new();
    // There may be thousands of ports and endpoints. A Service's ports nearly always share the same slices, so reuse
    // the previous port's Pods if possible.
    let mut cached: Option<PortPods> = None;
    let mut searches = 0;
    let mut node_count = 0;

    let ports = service.ports.iter().take(MAX_PORTS_PER_VIP);
    for port in ports.filter(|port| matches!(port.protocol, TCP | UDP)) {
        let mut entry = PortWithBackends {
            port,
            mode: ctx.mode,
            backends: None,
            local_pods: Vec::new(),
        };
        searches += slices.len();
        if searches > MAX_SLICE_SEARCHES || node_count > MAX_BACKEND_NODES {
            served.push(entry);
            continue;
        }

        let port_slices = slices
            .iter()
            .filter_map(|slice| Some((*slice, target_port(slice, port)?)));
        let (port_slices, target_ports): (Vec<&SliceEndpoints>, Vec<u16>) = port_slices.unzip();
        cached.take_if(|cached| !are_same_slices(&cached.slices, &port_slices));
        let pods = cached.get_or_insert_with(|| {
            searches += extra_searches(&port_slices);
            find_pods(service, port_slices, ctx)
        });
        node_count += pods.backends.weights.len();

        let has_fallen_back =
            pods.backends.may_fall_back && ctx.fallback_ports.contains(&SocketAddr::new(ctx.vip, port.port));
        if has_fallen_back || (!ctx.mode.is_safe_for(port) && !pods.backends.is_remote_only) {
            entry.backends = Some(BackendNodes {
                is_restricted: service.is_restricted,
                // Peers may still forward to this node.
                may_fall_back: has_fallen_back,
                ..BackendNodes::default()
            });
        } else if node_count <= MAX_BACKEND_NODES {
            entry.backends = Some(pods.backends.clone());
            let with_port = |&(slice, pod): &(usize, IpAddr)| Some((pod, *target_ports.get(slice)?));
            entry.local_pods = pods.local_pods.iter().filter_map(with_port).collect();
        }
        served.push(entry);
    }
    served
}

fn are_same_slices(left: &[&SliceEndpoints], right: &[&SliceEndpoints]) -> bool {
    left.len() == right.len() && left.iter().zip(right).all(|(left, right)| std::ptr::eq(*left, *right))
}

fn find_pods<'a>(
    service: &ManagedService,
    slices: Vec<&'a SliceEndpoints>,
    ctx: &BackendSelectionInput<'_>,
) -> PortPods<'a> {
    let pod_counts = count_pods(&slices, Family::of(ctx.vip));
    // The port filter runs after DSR, so a flow that it must refuse has to stay on this node.
    let is_closed = service.is_closed_on(ctx.vip);
    let is_remote_only =
        !is_closed && service.is_traffic_local && !pod_counts.is_empty() && !pod_counts.contains_key(&ctx.local_node);
    // kube-proxy applies topology hints on the node that serves a connection, so forwarding would change their effect.
    // Hints are ignored with the Local traffic policy.
    let has_hints = !service.is_traffic_local && slices.iter().any(|slice| slice.has_hints);
    let has_usable = slices.iter().any(|slice| slice.has_usable);
    let forwards = match ctx.mode {
        DsrMode::Never => false,
        _ if is_closed || has_hints || !has_usable => false,
        _ if service.has_other_proxy || service.has_ftp_port() => is_remote_only,
        DsrMode::Always => true,
        // In Auto mode, this node may serve a connection itself at any time, which would break session affinity.
        DsrMode::Auto => is_remote_only || (ctx.is_auto_mode_active && !service.is_sticky),
    };

    let mut local_pods = Vec::new();
    let mut uses_excluded_nodes = false;
    let weights = if !forwards {
        BTreeMap::new()
    } else if service.is_traffic_local {
        prefer_eligible(pod_counts, ctx.eligible)
    } else if let Some(pod_counts) = weights_for_local_pods(service, &slices, pod_counts, ctx) {
        local_pods = find_local_pods(&slices, ctx);
        uses_excluded_nodes = true;
        pod_counts
    } else {
        ctx.eligible.iter().map(|node| (*node, 1)).collect()
    };

    let backends = BackendNodes {
        is_sticky: forwards && service.is_sticky,
        is_forced: forwards && ctx.mode == DsrMode::Always,
        is_remote_only,
        is_restricted: service.is_restricted,
        // This doesn't depend on `forwards`, because peers may forward to a node that has turned DSR off for itself.
        may_fall_back: ctx.mode == DsrMode::Auto && !service.is_traffic_local && has_usable,
        uses_excluded_nodes,
        weights,
    };
    PortPods {
        slices,
        backends,
        local_pods,
    }
}

/// Counts the ready Pods on each node. If no Pod is ready, terminating Pods count instead, as in kube-proxy.
fn count_pods(slices: &[&SliceEndpoints], family: Family) -> PodCounts {
    let all_endpoints = || slices.iter().flat_map(|slice| endpoints_in_family(slice, family));
    let is_any_ready = all_endpoints().any(|endpoint| endpoint.is_ready);

    let mut counts = BTreeMap::new();
    for endpoint in all_endpoints().filter(|endpoint| endpoint.is_ready || !is_any_ready) {
        if let Some(node) = endpoint.node {
            *counts.entry(node).or_default() += 1;
        }
    }

    // A large slice's endpoint list is truncated, but its node lists still cover all endpoints.
    let truncated = slices.iter().filter(|slice| !slice.is_complete);
    for slice in truncated.filter(|slice| endpoints_in_family(slice, family).next().is_some()) {
        for node in if is_any_ready { &slice.ready } else { &slice.serving } {
            counts.entry(*node).or_insert(1);
        }
    }
    counts
}

/// Keeps only the nodes that could announce the VIP. If none of them has a Pod, all nodes are kept, because that is
/// better than not serving the VIP.
fn prefer_eligible(mut pod_counts: PodCounts, eligible: &BTreeSet<NodeNameHash>) -> PodCounts {
    if pod_counts.keys().any(|node| eligible.contains(node)) {
        pod_counts.retain(|node, _| eligible.contains(node));
    }
    pod_counts
}

/// Returns the node weights for a Service with the Cluster traffic policy, if each node can use only its own Pods.
/// Returns `None` if kube-proxy must choose among all Pods instead. Only kube-proxy implements session affinity and
/// source ranges, and only kube-proxy can reach Pods on ineligible and excluded nodes.
fn weights_for_local_pods(
    service: &ManagedService,
    slices: &[&SliceEndpoints],
    mut pod_counts: PodCounts,
    ctx: &BackendSelectionInput<'_>,
) -> Option<PodCounts> {
    let is_admitted = |node: &NodeNameHash| ctx.mode == DsrMode::Always || !ctx.excluded.contains(node);
    let is_draining = |node: &NodeNameHash| ctx.draining.contains(node);
    let has_other_pods = !pod_counts.keys().all(is_draining);
    let count_staying = |admitted: bool| -> u32 {
        let staying = pod_counts.iter().filter(|(node, _)| !is_draining(node));
        let selected = staying.filter(|(node, _)| is_admitted(node) == admitted);
        selected.map(|(_, pods)| pods).sum()
    };
    let skips_excluded =
        pod_counts.keys().any(is_draining) && excluded_pods_rest(count_staying(false), count_staying(true));
    let is_skipped =
        |node: &NodeNameHash| (has_other_pods && is_draining(node)) || (skips_excluded && !is_admitted(node));
    pod_counts.retain(|node, _| !is_skipped(node));

    let family = Family::of(ctx.vip);
    let all_endpoints = || slices.iter().flat_map(|slice| endpoints_in_family(slice, family));
    let is_covered = |node: NodeNameHash| (ctx.eligible.contains(&node) && is_admitted(&node)) || is_skipped(&node);
    let uses_local_pods = !service.is_sticky
        && !service.is_restricted
        && slices.iter().all(|slice| slice.is_complete)
        && all_endpoints().all(|endpoint| endpoint.node.is_some_and(is_covered))
        && all_endpoints().any(|endpoint| endpoint.is_ready);
    uses_local_pods.then_some(pod_counts)
}

fn find_local_pods(slices: &[&SliceEndpoints], ctx: &BackendSelectionInput<'_>) -> Vec<(usize, IpAddr)> {
    let pods = slices.iter().enumerate().flat_map(|(index, slice)| {
        let ready = endpoints_in_family(slice, Family::of(ctx.vip)).filter(|endpoint| endpoint.is_ready);
        let local = ready.filter(|endpoint| endpoint.node == Some(ctx.local_node));
        local.map(move |endpoint| (index, endpoint.address))
    });
    // The extra Pod shows that the limit is exceeded.
    pods.take(MAX_LOCAL_PODS + 1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [&str; 4] = ["a", "b", "c", "d"];

    fn port(name: &str, protocol: u8, port: u16) -> endpoint_slice::NamedPort {
        let name = name.into();
        endpoint_slice::NamedPort { name, protocol, port }
    }

    /// A slice with the port `http`. Each Pod is given as its node's name and whether it is ready.
    fn http_slice(pods: &[(&str, bool)]) -> SliceEndpoints {
        let endpoints = pods
            .iter()
            .zip(1..)
            .map(|((node, is_ready), host)| endpoint_slice::Endpoint {
                address: [10, 244, 0, host].into(),
                node: Some(NodeNameHash::from_name(node)),
                is_ready: *is_ready,
            });
        SliceEndpoints {
            ports: [port("http", TCP, 8080)].into(),
            endpoints: endpoints.collect(),
            has_usable: !pods.is_empty(),
            is_complete: true,
            ..SliceEndpoints::default()
        }
    }

    /// A Service as seen from node `a`.
    struct ServiceFixture {
        service: ManagedService,
        slices: Vec<SliceEndpoints>,
        eligible: &'static [&'static str],
        draining: &'static [&'static str],
        excluded: &'static [&'static str],
        mode: DsrMode,
        is_auto_mode_active: bool,
        fallback_ports: BTreeSet<SocketAddr>,
    }

    impl ServiceFixture {
        /// A Service with two ready Pods on node `a`, one on `b`, and a terminating Pod on `c`.
        fn new() -> Self {
            Self {
                service: ManagedService {
                    ports: [port("http", TCP, 80)].into(),
                    ..ManagedService::default()
                },
                slices: vec![http_slice(&[("a", true), ("a", true), ("b", true), ("c", false)])],
                eligible: &NODES,
                draining: &[],
                excluded: &[],
                mode: DsrMode::Auto,
                is_auto_mode_active: true,
                fallback_ports: BTreeSet::new(),
            }
        }

        fn served_ports(&self) -> Vec<PortWithBackends<'_>> {
            let ctx = BackendSelectionInput {
                vip: [10, 0, 0, 9].into(),
                local_node: NodeNameHash::from_name("a"),
                eligible: &self.eligible.iter().map(|name| NodeNameHash::from_name(name)).collect(),
                draining: &self.draining.iter().map(|name| NodeNameHash::from_name(name)).collect(),
                excluded: &self.excluded.iter().map(|name| NodeNameHash::from_name(name)).collect(),
                mode: self.mode,
                is_auto_mode_active: self.is_auto_mode_active,
                fallback_ports: &self.fallback_ports,
            };
            served_ports(&self.service, &self.slices.iter().collect::<Vec<_>>(), &ctx)
        }

        /// Summarizes the first port: each node's name once per unit of weight, a `+` for each local Pod, and a `!` if
        /// this node cannot serve the port.
        fn outcome(&self) -> String {
            let served = self.served_ports().remove(0);
            let backends = served.backends.unwrap();
            let weight = |name: &str| {
                backends
                    .weights
                    .get(&NodeNameHash::from_name(name))
                    .copied()
                    .unwrap_or(0)
            };
            let shares = NODES.map(|name| name.repeat(weight(name).try_into().unwrap()));
            shares.concat() + &"+".repeat(served.local_pods.len()) + &"!".repeat(backends.is_remote_only.into())
        }
    }

    type FixtureChange = fn(&mut ServiceFixture);

    const POLICY_LOCAL: FixtureChange = |fixture| fixture.service.is_traffic_local = true;
    const STICKY: FixtureChange = |fixture| fixture.service.is_sticky = true;
    const MODE_ALWAYS: FixtureChange = |fixture| fixture.mode = DsrMode::Always;
    const MODE_NEVER: FixtureChange = |fixture| fixture.mode = DsrMode::Never;
    const AUTO_INACTIVE: FixtureChange = |fixture| fixture.is_auto_mode_active = false;
    const TOPOLOGY_HINTS: FixtureChange = |fixture| fixture.slices[0].has_hints = true;
    const FTP_PORT: FixtureChange = |fixture| fixture.service.ports[0].port = 21;
    const BESIDE_FTP: FixtureChange =
        |fixture| fixture.service.ports = [port("http", TCP, 80), port("ftp", TCP, 21)].into();
    const BESIDE_TFTP: FixtureChange =
        |fixture| fixture.service.ports = [port("http", TCP, 80), port("tftp", UDP, 69)].into();
    const UDP_PORT: FixtureChange = |fixture| {
        fixture.service.ports[0].protocol = UDP;
        fixture.slices[0].ports = [port("http", UDP, 8080)].into();
    };
    const REMOTE_PODS: FixtureChange = |fixture| fixture.slices = vec![http_slice(&[("b", true), ("d", true)])];
    const EDGE_NODES: FixtureChange = |fixture| fixture.eligible = &["a", "c"];

    #[test]
    fn mode_policy_and_pods_select_backends() {
        let rows: [(&[FixtureChange], &str); 32] = [
            (&[], "aab++"),
            (&[POLICY_LOCAL], "aab"),
            (&[REMOTE_PODS], "bd"),
            (&[|fixture| fixture.service.is_restricted = true], "abcd"),
            (&[|fixture| fixture.service.closed_family = Some(Family::V4)], ""),
            (&[|fixture| fixture.slices = vec![http_slice(&[])]], ""),
            (
                &[POLICY_LOCAL, |fixture| {
                    fixture.slices = vec![http_slice(&[("c", false)])];
                }],
                "c!",
            ),
            (&[MODE_NEVER], ""),
            (&[MODE_NEVER, POLICY_LOCAL, REMOTE_PODS], "!"),
            (&[AUTO_INACTIVE], ""),
            (&[AUTO_INACTIVE, MODE_ALWAYS], "aab++"),
            (&[AUTO_INACTIVE, POLICY_LOCAL, REMOTE_PODS], "bd!"),
            (&[STICKY], ""),
            (&[STICKY, MODE_ALWAYS], "abcd"),
            (&[STICKY, POLICY_LOCAL, REMOTE_PODS], "bd!"),
            (&[TOPOLOGY_HINTS, MODE_ALWAYS], ""),
            (&[MODE_ALWAYS, |fixture| fixture.service.has_other_proxy = true], ""),
            (&[TOPOLOGY_HINTS, POLICY_LOCAL], "aab"),
            (&[FTP_PORT, MODE_ALWAYS], ""),
            (&[FTP_PORT, POLICY_LOCAL, REMOTE_PODS], "bd!"),
            (&[BESIDE_FTP, POLICY_LOCAL], ""),
            (&[BESIDE_FTP, MODE_ALWAYS], ""),
            (&[BESIDE_FTP, POLICY_LOCAL, REMOTE_PODS], "bd!"),
            (&[BESIDE_TFTP], "aab++"),
            (&[UDP_PORT], ""),
            (&[UDP_PORT, MODE_ALWAYS], "aab++"),
            (&[POLICY_LOCAL, REMOTE_PODS, UDP_PORT], "bd!"),
            (&[UDP_PORT, |fixture| fixture.service.ports[0].port = 443], "aab++"),
            (&[EDGE_NODES, MODE_ALWAYS], "ac"),
            (&[EDGE_NODES, POLICY_LOCAL], "aa"),
            (&[EDGE_NODES, POLICY_LOCAL, REMOTE_PODS], "bd!"),
            (
                &[POLICY_LOCAL, REMOTE_PODS, |fixture| fixture.eligible = &["a", "b"]],
                "b!",
            ),
        ];

        for (row, (changes, expected)) in rows.into_iter().enumerate() {
            let mut fixture = ServiceFixture::new();
            for change in changes {
                change(&mut fixture);
            }
            assert_eq!(fixture.outcome(), expected, "row {row}");
        }
    }

    #[test]
    fn only_cluster_services_in_auto_mode_fall_back() {
        let rows: [(FixtureChange, bool); 6] = [
            (|_| (), true),
            (AUTO_INACTIVE, true),
            (POLICY_LOCAL, false),
            (MODE_ALWAYS, false),
            (MODE_NEVER, false),
            (|fixture| fixture.slices = vec![http_slice(&[])], false),
        ];
        for (row, (change, expected)) in rows.into_iter().enumerate() {
            let mut fixture = ServiceFixture::new();
            change(&mut fixture);
            let backends = fixture.served_ports().remove(0).backends.unwrap();
            assert_eq!(backends.may_fall_back, expected, "row {row}");
        }
    }

    #[test]
    fn fallback_leaves_one_port_number_to_kube_proxy() {
        let rows: [(FixtureChange, [bool; 3]); 3] = [
            (|_| (), [true, false, false]),
            (POLICY_LOCAL, [true; 3]),
            (MODE_ALWAYS, [true; 3]),
        ];
        for (row, (change, expected)) in rows.into_iter().enumerate() {
            let mut fixture = ServiceFixture::new();
            let ports = [port("http", TCP, 80), port("https", TCP, 443), port("quic", UDP, 443)];
            fixture.slices[0].ports = ports.clone().into();
            fixture.service.ports = ports.into();
            fixture.fallback_ports = [([10, 0, 0, 9], 443).into(), ([10, 0, 0, 8], 80).into()].into();
            change(&mut fixture);

            let uses_dsr = |port: PortWithBackends<'_>| {
                let backends = port.backends.unwrap();
                assert_eq!(backends.may_fall_back, row == 0);
                !backends.weights.is_empty() || !port.local_pods.is_empty()
            };
            let actual: Vec<_> = fixture.served_ports().into_iter().map(uses_dsr).collect();
            assert_eq!(actual, expected, "row {row}");
        }
    }

    #[test]
    fn pods_on_draining_nodes_are_last_resort() {
        let rows: [(&[&str], &[&str], &str); 4] = [
            (&["b"], &NODES, "aa++"),
            // The node has rebooted, and its agent is not back yet.
            (&["b"], &["a", "c", "d"], "aa++"),
            (&["a", "b"], &NODES, "aab++"),
            (&["a", "b"], &["a", "c", "d"], "acd"),
        ];
        for (draining, eligible, expected) in rows {
            let fixture = ServiceFixture {
                eligible,
                draining,
                ..ServiceFixture::new()
            };
            assert_eq!(fixture.outcome(), expected, "{draining:?} of {eligible:?}");
        }
    }

    #[test]
    fn excluded_nodes_serve_only_their_own_pods_with_policy_cluster() {
        let rows: [(FixtureChange, bool); 3] = [(MODE_ALWAYS, true), (POLICY_LOCAL, false), (EDGE_NODES, false)];
        for (change, expected) in rows {
            let mut fixture = ServiceFixture::new();
            change(&mut fixture);
            let backends = fixture.served_ports().remove(0).backends.unwrap();
            assert_eq!(backends.uses_excluded_nodes, expected);
        }
    }

    /// If kube-proxy chooses the Pod, all nodes are listed, and the slots leave out the excluded ones.
    #[test]
    fn pods_on_excluded_nodes_are_reached_through_kube_proxy() {
        let rows: [(&[&str], FixtureChange, &str, bool); 5] = [
            (&["b"], |_| (), "abcd", false),
            (&["d"], |_| (), "aab++", true),
            (&["b"], MODE_ALWAYS, "aab++", true),
            (&["b"], POLICY_LOCAL, "aab", false),
            (&["b"], REMOTE_PODS, "abcd", false),
        ];
        for (excluded, change, expected, uses_excluded_nodes) in rows {
            let mut fixture = ServiceFixture {
                excluded,
                ..ServiceFixture::new()
            };
            change(&mut fixture);
            assert_eq!(fixture.outcome(), expected, "{excluded:?}");
            let backends = fixture.served_ports().remove(0).backends.unwrap();
            assert_eq!(backends.uses_excluded_nodes, uses_excluded_nodes, "{excluded:?}");
        }
    }

    #[test]
    fn excluded_pods_rest_during_a_drain_unless_they_are_the_majority() {
        let rows: [(&[&str], &str); 6] = [
            (&["a", "b", "c", "d"], "ad+"),
            (&["a", "a", "b", "c"], "aa++"),
            (&["a", "b", "c"], "a+"),
            (&["a", "b", "b", "c", "d"], "ad+"),
            (&["a", "b", "b", "c"], "abcd"),
            (&["b", "c"], "abcd"),
        ];
        for (nodes, expected) in rows {
            let pods: Vec<_> = nodes.iter().map(|node| (*node, true)).collect();
            let fixture = ServiceFixture {
                slices: vec![http_slice(&pods)],
                excluded: &["b"],
                draining: &["c"],
                ..ServiceFixture::new()
            };
            assert_eq!(fixture.outcome(), expected, "{nodes:?}");
        }
    }

    #[test]
    fn ports_get_pods_of_their_own_slices() {
        let mut fixture = ServiceFixture::new();
        MODE_ALWAYS(&mut fixture);
        fixture.service.ports = [port("http", TCP, 80), port("dns", UDP, 53), port("sctp", 132, 9)].into();
        fixture.slices.push(SliceEndpoints {
            ports: [port("dns", UDP, 5353)].into(),
            ..http_slice(&[("a", true)])
        });

        let served = fixture.served_ports();
        let targets = served
            .iter()
            .map(|port| port.local_pods.iter().map(|(_, port)| *port).collect());
        assert_eq!(targets.collect::<Vec<Vec<u16>>>(), [vec![8080, 8080], vec![5353]]);
    }

    #[test]
    fn nodes_and_slices_are_limited_per_service() {
        for (nodes, slices, expected) in [
            (128, 10, 900),
            (250, 1, MAX_BACKEND_NODES / 250),
            (1, 100, MAX_SLICE_SEARCHES / 100),
        ] {
            let names: Vec<String> = (0..nodes).map(|number| format!("node{number}")).collect();
            let pods: Vec<_> = names.iter().map(|name| (name.as_str(), true)).collect();
            let mut fixture = ServiceFixture::new();
            fixture.service.ports = (100..1_000).map(|number| port("http", TCP, number)).collect();
            fixture.slices = vec![http_slice(&pods); slices];
            POLICY_LOCAL(&mut fixture);

            assert_eq!(
                fixture
                    .served_ports()
                    .iter()
                    .filter(|port| port.backends.is_some())
                    .count(),
                expected
            );
        }
    }
}
