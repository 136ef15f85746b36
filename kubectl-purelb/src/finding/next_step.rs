//! Suggests the next step when no finding explains a symptom. The counters show only what happens on the nodes and
//! can't prove a cause, so a step says where to look instead of naming one.

use std::collections::BTreeSet;

use crds::source_ranges::RangeOrigin;
use crds::{Family, ServiceKey};
use decisions::placement::plan::ManagedService;

use super::causes::Diagnosis;
use crate::output::render::{join_first, text_if};
use crate::view::verdict::{Health, MIN_ATTEMPTS, PortVerdict, Verdict};
use crate::view::{AgentLiveness, AssignedVip, ClusterView, Symptom};

/// How long a router may keep sending to a VIP's former node, if it has missed the gratuitous ARP.
const STALE_NEIGHBOR_SECONDS: i64 = 300;

/// The Service's health, and the next step. The step is empty if the Service works.
pub(crate) fn step_for_symptom(diagnosis: &Diagnosis<'_>) -> (Health, String) {
    let &Diagnosis { view, key, managed, .. } = diagnosis;
    let port = &diagnosis.port;
    match diagnosis.symptom {
        Symptom::NoAddress | Symptom::NotAnnounced => {
            return (Health::Degraded, "If this lasts, run kubectl purelb check".to_owned());
        }
        Symptom::NoEndpoints if let Some((_, step)) = view.endpoint_fault(key) => {
            return (view.health_without_pods(key), step);
        }
        Symptom::NoPackets | Symptom::Answered | Symptom::Unknown => {
            if let Some(node) = view.dead_nodes.iter().find(|node| may_lose_clients(diagnosis, node)) {
                let step = format!("Check node {node}: the other nodes can't reach it");
                return (Health::Degraded, step);
            }
            if let Some(gap) = view.service_traffic_gaps(key, managed).first() {
                return (Health::Unknown, format!("Traffic counters are {gap}"));
            }
        }
        Symptom::NoEndpoints | Symptom::Refused | Symptom::NoReply | Symptom::RepliesLost => {}
    }
    (port.health, suggest_step(view, key, port))
}

/// Whether some of a Service's traffic may still be sent to a dead node, where it isn't counted.
fn may_lose_clients(diagnosis: &Diagnosis<'_>, node: &str) -> bool {
    let view = diagnosis.view;
    let had_vip = |vip: &AssignedVip| {
        let Some(owner) = vip.announcement.owner() else {
            // The VIP has no single owner, so it may be routed. Routers may still send to the dead node while its
            // report is current. By the time the report is overdue, they have dropped the node's routes.
            let agent = view.agents.get(node);
            return agent.is_some_and(|it| it.routing_daemon().is_some() && it.liveness == AgentLiveness::Reporting);
        };
        let status = view.agents.get(owner).and_then(|agent| agent.status);
        let last_move = status.and_then(|status| status.moves.iter().find(|moved| moved.ip.parse() == Ok(vip.ip)));
        let moved_at = last_move.and_then(|it| it.time.as_ref().filter(|_| it.from.as_deref() == Some(node)));
        owner == node || moved_at.is_some_and(|time| view.seconds_since(time.0) <= STALE_NEIGHBOR_SECONDS)
    };

    let has_pod = view
        .announced_service(diagnosis.key)
        .is_some_and(|it| it.has_pod_on(node));
    diagnosis.managed.vips.iter().any(had_vip) || has_pod && diagnosis.symptom != Symptom::NoPackets
}

pub(super) fn suggest_step(view: &ClusterView<'_>, key: &ServiceKey, port: &PortVerdict<'_>) -> String {
    if let Some((fault, step)) = view.endpoint_fault(key) {
        return format!("It has {fault}. {step}");
    }
    let Some((service, managed)) = view.announced_service(key).zip(view.services.get(key)) else {
        return "Check the Service's endpoints".to_owned();
    };

    let target = view.target_port(key, port.port.into(), port.protocol);
    let target = target.map_or("the targetPort".to_owned(), |port| format!("port {port} (targetPort)"));
    let step = match port.verdict {
        Verdict::Refused => after_refusals(port, &target),
        Verdict::NoReply if port.protocol != "TCP" => {
            let family = port.family.map(|family| format!(" over {family}")).unwrap_or_default();
            format!("Unless the traffic is one-way, like syslog, check that the Pods listen on {target}{family}")
        }
        Verdict::NoReply => after_no_reply(view, key, service, port),
        Verdict::Unacknowledged => after_lost_replies(port, &managed.vips),
        Verdict::Answered => after_answers(view.idle_family(key)),
        _ if port.counts.is_zero() => without_packets(view, key, &managed.vips),
        _ => "Long-lived connections look like this".to_owned(),
    };
    mention_latest_attempts(port, step)
}

/// Adds the result of the latest attempts to a step, because the totals for the last minute lag behind a repair or a
/// new fault.
fn mention_latest_attempts(port: &PortVerdict<'_>, step: String) -> String {
    let latest = match port.latest_answered {
        0 if port.latest_failed >= MIN_ATTEMPTS && port.counts.answered > 0 => {
            return format!("The latest {} attempts all failed. {step}", port.latest_failed);
        }
        0 => return step,
        1 => "The latest attempt was".to_owned(),
        count => format!("The latest {count} attempts were"),
    };
    if step.starts_with("If ") {
        return format!("{latest} answered. {step}");
    }

    let cause = text_if(
        port.verdict == Verdict::Refused,
        ", so a Pod may have restarted or been fixed",
    );
    let (first, rest) = step.split_at_checked(1).unwrap_or_default();
    format!(
        "{latest} answered{cause}. If clients still fail, {}{rest}",
        first.to_lowercase()
    )
}

fn after_refusals(port: &PortVerdict<'_>, target: &str) -> String {
    let pods = if port.counts.answered > 0 {
        "every Pod listens"
    } else {
        "the Pods listen"
    };
    match port.family {
        Some(Family::V6) => format!("Check that {pods} on {target} over IPv6: bind to [::], not only to 0.0.0.0"),
        Some(family) if port.working_family.is_some() => format!("Check that {pods} on {target} over {family}"),
        _ if port.counts.answered > 0 => format!("Check that {pods} on {target}"),
        _ => format!("Check that {pods} on {target}, and not only on localhost"),
    }
}

fn after_no_reply(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    service: &ManagedService,
    port: &PortVerdict<'_>,
) -> String {
    if let Some(node) = view.dead_nodes.iter().find(|node| service.has_pod_on(node)) {
        return format!("Check node {node}, which has a Pod and is unreachable");
    }
    if let Some(origin) = service.range_origin() {
        let setting = match origin {
            RangeOrigin::Field => "loadBalancerSourceRanges",
            RangeOrigin::Annotation => "the source ranges annotation",
        };
        return format!("If real clients fail, check {setting}, then NetworkPolicies");
    }

    let mut failing = view.traffic_by_node(key).iter().map(|traffic| traffic.node);
    let has_local_pod =
        failing.any(|node| (port.nodes.is_empty() || port.nodes.contains(&node)) && service.has_pod_on(node));
    if service.is_traffic_local && !has_local_pod && !service.endpoint_nodes.is_empty() {
        return "Check why clients reach a node without a ready Pod, although externalTrafficPolicy is Local"
            .to_owned();
    }

    match port.family.filter(|_| port.working_family.is_some()) {
        Some(family) => format!("Check the nodes' {family} routes, forwarding and firewall, and any NetworkPolicy"),
        None if service.is_traffic_local => "Look for a NetworkPolicy that doesn't allow the client IPs, a kube-proxy \
                                             with the wrong node name, a firewall, or a hung Pod"
            .to_owned(),
        None => "Look for a NetworkPolicy that doesn't allow the client and node IPs, a firewall, a hung Pod, a \
                 kube-proxy fault, or a broken Pod network between the nodes"
            .to_owned(),
    }
}

fn after_lost_replies(port: &PortVerdict<'_>, vips: &[AssignedVip]) -> String {
    let step = if port.health < Health::Degraded {
        "A few clients may have gone offline. If others fail, check the return route and any firewall on it"
    } else if vips.iter().any(|vip| vip.announcement.is_routed()) {
        "For clients in the node subnet, routing is asymmetric: exempt them from the router's firewall \
         (docs/routers.md). For others, check the return route"
    } else {
        "Check the return route from the nodes to the clients, and any firewall on it"
    };
    step.to_owned()
}

/// A Service that serves its clients needs no next step, unless one of its IP families has none.
fn after_answers(idle_family: Option<Family>) -> String {
    let step =
        idle_family.map(|family| format!("If you expect {family} clients, check firewalls and routes on their way"));
    step.unwrap_or_default()
}

fn without_packets(view: &ClusterView<'_>, key: &ServiceKey, vips: &[AssignedVip]) -> String {
    let Some(vip) = vips.first() else {
        return "If clients fail, check their address and port".to_owned();
    };

    let ip = vip.ip;
    let step = if vip.announcement.is_routed() {
        format!("check that the router has a route to {ip}, and that its import filter accepts it")
    } else {
        let (command, protocol) = if ip.is_ipv4() {
            ("arping", "ARP")
        } else {
            ("ndisc6", "NDP")
        };
        let owner = vip.announcement.owner().and_then(|owner| view.agents.get(owner));
        let subnet = owner.and_then(|owner| owner.subnets().into_iter().find(|(_, net)| net.contains(&ip)));
        let subnet = subnet.map_or("its subnet".to_owned(), |(_, net)| net.trunc().to_string());
        format!(
            "run {command} {ip} on a host in {subnet}: silence means that a switch, hypervisor or Wi-Fi drops \
             {protocol}, and a reply points to a firewall or DNS"
        )
    };
    let step = match view.undeclared_target_port(key) {
        Some(port) => format!(
            "check that the Pods listen on {} (targetPort), because they declare only {}. If they do, {step}",
            port.target, port.declared
        ),
        None => step,
    };
    format!(
        "If clients fail, {step}. {}, and requests from nodes or from the last 6 s aren't counted",
        describe_open_ports(view, vip)
    )
}

/// Describes the open ports of all Services that share the VIP.
fn describe_open_ports(view: &ClusterView<'_>, vip: &AssignedVip) -> String {
    let holders = view.ledger.services_holding(vip.ip);
    let ports: BTreeSet<_> = holders.flat_map(|key| view.service_ports(key)).collect();
    let list = join_first(
        ports.iter().map(|(port, protocol)| format!("{port}/{protocol}")),
        4,
        ", ",
    );
    let verb = if ports.len() == 1 { "is" } else { "are" };

    // Point out that no UDP port is open, because TCP is the default and `protocol: UDP` is easy to forget. Services
    // with only web ports need no such hint.
    let is_web = ports.iter().all(|(port, _)| matches!(port, 80 | 443));
    let lacks_udp = !is_web && ports.iter().all(|(_, protocol)| *protocol != "UDP");
    format!("Only {list} {verb} open{}", text_if(lacks_udp, " (no UDP)"))
}
