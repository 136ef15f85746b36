//! The nodes that serve each port of a Service, from its EndpointSlices and its group's setting.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use decisions::placement::plan::{Announced, ForwardingMode};
use decisions::placement::slice::{self, NodeId, TCP, UDP, Usable};

use super::slots::Backends;

/// Ports of a VIP. Authors of Services decide how many there are.
pub const MAX_PORTS_PER_VIP: usize = crds::slim::MOST_PORTS;
/// Pods of this node that connections to a port are spread over. If there are more, kube-proxy chooses among all Pods.
pub(super) const MAX_OWN_PODS: usize = 32;
/// Names of nodes in the [`Backends`] of all ports of a Service, and in all different ones.
pub(super) const MAX_NAMES: usize = 1 << 17;
/// EndpointSlices that are searched for a Service, counted again for each port.
pub(super) const MAX_SEARCHES: usize = 1 << 14;
/// The port of HTTP/3.
const HTTPS: u16 = 443;

/// The facts beside a Service that decide which nodes serve one of its VIPs.
#[derive(Clone, Copy, Debug)]
pub struct VipContext<'a> {
    /// The address.
    pub vip: IpAddr,
    /// This node.
    pub this: NodeId,
    /// The nodes that could announce the address, as far as they are this node or its peers.
    pub eligible: &'a BTreeSet<NodeId>,
    /// The setting of the Service's groups.
    pub mode: ForwardingMode,
    /// Whether nothing shows that forwarding fails on this node.
    pub has_evidence: bool,
}

/// A port of a VIP with the nodes that serve it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedPort<'a> {
    /// The port.
    pub port: &'a slice::Port,
    /// The setting of its groups.
    pub mode: ForwardingMode,
    /// None if its Service has too many ports and endpoints.
    pub backends: Option<Backends>,
    /// This node's own Pods, each with its port. Empty if kube-proxy chooses the Pod.
    pub own: Vec<(IpAddr, u16)>,
}

/// The Pods in the slices of a port.
struct Pods<'a> {
    slices: Vec<&'a Usable>,
    backends: Backends,
    /// This node's own Pods, each with the index of its slice.
    own: Vec<(usize, IpAddr)>,
}

/// The TCP and UDP ports of a Service, each with the nodes that serve it.
pub fn serve<'a>(service: &'a Announced, slices: &[&Usable], context: &VipContext<'_>) -> Vec<ServedPort<'a>> {
    let mut served = Vec::new();
    // Nearly always, all ports have the same slices. There may be thousands of ports and of endpoints.
    let mut last: Option<Pods> = None;
    let (mut searches, mut names) = (0, 0);

    let ports = service.ports.iter().take(MAX_PORTS_PER_VIP);
    for port in ports.filter(|port| matches!(port.protocol, TCP | UDP)) {
        let mut entry = ServedPort {
            port,
            mode: context.mode,
            backends: None,
            own: Vec::new(),
        };
        searches += slices.len();
        if searches > MAX_SEARCHES || names > MAX_NAMES {
            served.push(entry);
            continue;
        }

        let of_port = slices
            .iter()
            .filter_map(|slice| Some((*slice, target_port(slice, port)?)));
        let (of_port, numbers): (Vec<&Usable>, Vec<u16>) = of_port.unzip();
        last.take_if(|last| !are_same(&last.slices, &of_port));
        let pods = last.get_or_insert_with(|| find_pods(service, of_port, context));
        names += pods.backends.weights.len();

        if is_unsafe(port, context.mode) && !pods.backends.is_remote_only {
            entry.backends = Some(Backends::default());
        } else if names <= MAX_NAMES {
            entry.backends = Some(pods.backends.clone());
            let own = pods
                .own
                .iter()
                .filter_map(|(slice, pod)| Some((*pod, *numbers.get(*slice)?)));
            entry.own = own.collect();
        }
        served.push(entry);
    }
    served
}

/// Whether a port is QUIC's, by its number or its name.
pub(super) fn is_quic(port: &slice::Port) -> bool {
    let is_named = port.name.split('-').any(|word| matches!(word, "quic" | "http3" | "h3"));
    port.protocol == UDP && (port.port == HTTPS || is_named)
}

/// Whether forwarding could break a port unnoticed. UDP has no handshake that shows a failure; clients of QUIC fall back to TCP, which has.
fn is_unsafe(port: &slice::Port, mode: ForwardingMode) -> bool {
    port.needs_helper() || (mode == ForwardingMode::Auto && port.protocol == UDP && !is_quic(port))
}

/// The port of the Pods of a slice behind a port of the Service. Of a slice with many ports not all are kept.
fn target_port(slice: &Usable, port: &slice::Port) -> Option<u16> {
    let mut ports = slice.ports.iter();
    let found = ports.find(|there| there.name == port.name && there.protocol == port.protocol);
    found.map(|there| there.port).or((!slice.is_whole).then_some(port.port))
}

fn are_same(one: &[&Usable], other: &[&Usable]) -> bool {
    one.len() == other.len() && one.iter().zip(other).all(|(one, other)| std::ptr::eq(*one, *other))
}

fn find_pods<'a>(service: &Announced, slices: Vec<&'a Usable>, context: &VipContext<'_>) -> Pods<'a> {
    let with_pods = count_pods(&slices, Family::of(context.vip));
    let is_remote_only = service.is_traffic_local && !with_pods.is_empty() && !with_pods.contains_key(&context.this);
    // kube-proxy follows topology hints from the node that serves a connection. The policy Local ignores them.
    let has_hints = !service.is_traffic_local && slices.iter().any(|slice| slice.has_hints);
    let forwards = match context.mode {
        ForwardingMode::Never => false,
        _ if has_hints || !slices.iter().any(|slice| slice.is_any) => false,
        _ if service.has_other_proxy => is_remote_only,
        ForwardingMode::Always => true,
        // The fallback to this node would move a sticky client to another Pod.
        ForwardingMode::Auto => is_remote_only || (context.has_evidence && !service.is_sticky),
    };

    let mut own = Vec::new();
    let weights = if !forwards {
        BTreeMap::new()
    } else if service.is_traffic_local {
        prefer_eligible(with_pods, context.eligible)
    } else if uses_own_pods(service, &slices, context) {
        own = own_pods(&slices, context);
        with_pods
    } else {
        context.eligible.iter().map(|node| (*node, 1)).collect()
    };

    let backends = Backends {
        is_sticky: forwards && service.is_sticky,
        is_forced: forwards && context.mode == ForwardingMode::Always,
        is_remote_only,
        weights,
    };
    Pods { slices, backends, own }
}

fn endpoints(slice: &Usable, family: Family) -> impl Iterator<Item = &slice::Place> {
    let endpoints = slice.endpoints.iter();
    endpoints.filter(move |endpoint| Family::of(endpoint.address) == family)
}

/// The number of Pods on each node. As with kube-proxy, terminating ones serve if none is ready.
fn count_pods(slices: &[&Usable], family: Family) -> BTreeMap<NodeId, u32> {
    let all = || slices.iter().flat_map(|slice| endpoints(slice, family));
    let is_any_ready = all().any(|endpoint| endpoint.is_ready);

    let mut counts = BTreeMap::new();
    for endpoint in all().filter(|endpoint| endpoint.is_ready || !is_any_ready) {
        if let Some(node) = endpoint.node {
            *counts.entry(node).or_default() += 1;
        }
    }

    // Of a slice with many endpoints not all are kept, but all of their nodes.
    let cut = slices.iter().filter(|slice| !slice.is_whole);
    for slice in cut.filter(|slice| endpoints(slice, family).next().is_some()) {
        for node in if is_any_ready { &slice.ready } else { &slice.serving } {
            counts.entry(*node).or_insert(1);
        }
    }
    counts
}

/// The nodes that could announce the address. If none of them has a Pod, another node is better than no answer.
fn prefer_eligible(mut with_pods: BTreeMap<NodeId, u32>, eligible: &BTreeSet<NodeId>) -> BTreeMap<NodeId, u32> {
    if with_pods.keys().any(|node| eligible.contains(node)) {
        with_pods.retain(|node, _| eligible.contains(node));
    }
    with_pods
}

/// Whether each node serves the policy Cluster by its own Pods. Otherwise all nodes serve, and kube-proxy chooses among all Pods: only it
/// knows which client belongs to which Pod and which clients are allowed, and only it reaches Pods of other nodes.
fn uses_own_pods(service: &Announced, slices: &[&Usable], context: &VipContext<'_>) -> bool {
    let all = || {
        slices
            .iter()
            .flat_map(|slice| endpoints(slice, Family::of(context.vip)))
    };
    let is_eligible = |endpoint: &slice::Place| endpoint.node.is_some_and(|node| context.eligible.contains(&node));

    !service.is_sticky
        && !service.is_restricted
        && slices.iter().all(|slice| slice.is_whole)
        && all().all(is_eligible)
        && all().any(|endpoint| endpoint.is_ready)
}

fn own_pods(slices: &[&Usable], context: &VipContext<'_>) -> Vec<(usize, IpAddr)> {
    let own = slices.iter().enumerate().flat_map(|(index, slice)| {
        let all = endpoints(slice, Family::of(context.vip));
        let own = all.filter(|endpoint| endpoint.is_ready && endpoint.node == Some(context.this));
        own.map(move |endpoint| (index, endpoint.address))
    });
    let own: Vec<_> = own.take(MAX_OWN_PODS + 1).collect();
    if own.len() > MAX_OWN_PODS { Vec::new() } else { own }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [&str; 4] = ["a", "b", "c", "d"];

    fn port(name: &str, protocol: u8, port: u16) -> slice::Port {
        let name = name.into();
        slice::Port { name, protocol, port }
    }

    /// A slice of the port `http`. Each Pod is its node's name, and whether it is ready.
    fn slice(pods: &[(&str, bool)]) -> Usable {
        let endpoints = pods.iter().zip(1..).map(|((node, is_ready), host)| slice::Place {
            address: [10, 244, 0, host].into(),
            node: Some(NodeId::of(node)),
            is_ready: *is_ready,
        });
        Usable {
            ports: [port("http", TCP, 8080)].into(),
            endpoints: endpoints.collect(),
            is_any: !pods.is_empty(),
            is_whole: true,
            ..Usable::default()
        }
    }

    /// A Service on node a.
    struct Case {
        service: Announced,
        slices: Vec<Usable>,
        eligible: &'static [&'static str],
        mode: ForwardingMode,
        has_evidence: bool,
    }

    impl Case {
        /// Two Pods on a, one on b, and a terminating one on c.
        fn new() -> Self {
            Self {
                service: Announced {
                    ports: [port("http", TCP, 80)].into(),
                    ..Announced::default()
                },
                slices: vec![slice(&[("a", true), ("a", true), ("b", true), ("c", false)])],
                eligible: &NODES,
                mode: ForwardingMode::Auto,
                has_evidence: true,
            }
        }

        fn serve(&self) -> Vec<ServedPort<'_>> {
            let context = VipContext {
                vip: [10, 0, 0, 9].into(),
                this: NodeId::of("a"),
                eligible: &self.eligible.iter().map(|name| NodeId::of(name)).collect(),
                mode: self.mode,
                has_evidence: self.has_evidence,
            };
            serve(&self.service, &self.slices.iter().collect::<Vec<_>>(), &context)
        }

        /// A letter for each share of a node, a `+` for each own Pod, and a `!` if this node cannot serve.
        fn outcome(&self) -> String {
            let served = self.serve().remove(0);
            let backends = served.backends.unwrap();
            let weight = |name: &str| backends.weights.get(&NodeId::of(name)).copied().unwrap_or(0);
            let shares = NODES.map(|name| name.repeat(weight(name).try_into().unwrap()));
            shares.concat() + &"+".repeat(served.own.len()) + &"!".repeat(backends.is_remote_only.into())
        }
    }

    type Change = fn(&mut Case);

    const LOCAL: Change = |case| case.service.is_traffic_local = true;
    const STICKY: Change = |case| case.service.is_sticky = true;
    const ALWAYS: Change = |case| case.mode = ForwardingMode::Always;
    const NEVER: Change = |case| case.mode = ForwardingMode::Never;
    const NO_EVIDENCE: Change = |case| case.has_evidence = false;
    const HINTS: Change = |case| case.slices[0].has_hints = true;
    const FTP: Change = |case| case.service.ports[0].port = 21;
    const DATAGRAMS: Change = |case| (case.service.ports[0].protocol, case.slices[0].ports[0].protocol) = (UDP, UDP);
    const ELSEWHERE: Change = |case| case.slices = vec![slice(&[("b", true), ("d", true)])];
    const EDGE_NODES: Change = |case| case.eligible = &["a", "c"];

    #[test]
    fn setting_policy_and_pods_decide_which_nodes_serve() {
        let rows: [(&[Change], &str); 27] = [
            (&[], "aab++"),
            (&[LOCAL], "aab"),
            (&[ELSEWHERE], "bd"),
            (&[|case| case.service.is_restricted = true], "abcd"),
            (&[|case| case.slices = vec![slice(&[])]], ""),
            (&[LOCAL, |case| case.slices = vec![slice(&[("c", false)])]], "c!"),
            (&[NEVER], ""),
            (&[NEVER, LOCAL, ELSEWHERE], "!"),
            (&[NO_EVIDENCE], ""),
            (&[NO_EVIDENCE, ALWAYS], "aab++"),
            (&[NO_EVIDENCE, LOCAL, ELSEWHERE], "bd!"),
            (&[STICKY], ""),
            (&[STICKY, ALWAYS], "abcd"),
            (&[STICKY, LOCAL, ELSEWHERE], "bd!"),
            (&[HINTS, ALWAYS], ""),
            (&[ALWAYS, |case| case.service.has_other_proxy = true], ""),
            (&[HINTS, LOCAL], "aab"),
            (&[FTP, ALWAYS], ""),
            (&[FTP, LOCAL, ELSEWHERE], "bd!"),
            (&[DATAGRAMS], ""),
            (&[DATAGRAMS, ALWAYS], "aab++"),
            (&[LOCAL, ELSEWHERE, DATAGRAMS], "bd!"),
            (&[DATAGRAMS, |case| case.service.ports[0].port = HTTPS], "aab++"),
            (&[EDGE_NODES, ALWAYS], "ac"),
            (&[EDGE_NODES, LOCAL], "aa"),
            (&[EDGE_NODES, LOCAL, ELSEWHERE], "bd!"),
            (&[LOCAL, ELSEWHERE, |case| case.eligible = &["a", "b"]], "b!"),
        ];
        for (row, (changes, expected)) in rows.into_iter().enumerate() {
            let mut case = Case::new();
            for change in changes {
                change(&mut case);
            }
            assert_eq!(case.outcome(), expected, "row {row}");
        }
    }

    #[test]
    fn each_port_has_the_pods_of_its_own_slices() {
        let mut case = Case::new();
        ALWAYS(&mut case);
        case.service.ports = [port("http", TCP, 80), port("dns", UDP, 53), port("sctp", 132, 9)].into();
        case.slices.push(Usable {
            ports: [port("dns", UDP, 5353)].into(),
            ..slice(&[("a", true)])
        });

        let served = case.serve();
        let targets = served
            .iter()
            .map(|port| port.own.iter().map(|(_, port)| *port).collect());
        assert_eq!(targets.collect::<Vec<Vec<u16>>>(), [vec![8080, 8080], vec![5353]]);
    }

    #[test]
    fn nodes_and_slices_are_limited_for_each_service() {
        for (nodes, slices, expected) in [(128, 10, 900), (250, 1, MAX_NAMES / 250), (1, 100, MAX_SEARCHES / 100)] {
            let names: Vec<String> = (0..nodes).map(|number| format!("node{number}")).collect();
            let pods: Vec<_> = names.iter().map(|name| (name.as_str(), true)).collect();
            let mut case = Case::new();
            case.service.ports = (100..1_000).map(|number| port("http", TCP, number)).collect();
            case.slices = vec![slice(&pods); slices];
            LOCAL(&mut case);

            assert_eq!(
                case.serve().iter().filter(|port| port.backends.is_some()).count(),
                expected
            );
        }
    }
}
