//! A Service's verdict in words, and the finding about failing connections.

use crds::ServiceKey;

use super::codes::PLB449;
use super::model::Finding;
use crate::cluster_view::ClusterView;
use crate::render::{TextColor, join_all, join_first, pluralize, text_if};
use crate::verdict::{PortVerdict, Verdict};

pub(super) fn check_traffic(view: &ClusterView<'_>, key: &ServiceKey) -> Option<Finding> {
    let port = Some(view.service_verdict(key)).filter(|port| port.is_conclusive)?;
    let message = [describe_verdict(view, key, &port), suggest_step(view, key, &port)].join(". ");
    Some(PLB449.finding(format!("Service {key}"), message))
}

/// Describes the connection results of a port with traffic.
pub(crate) fn describe_verdict(view: &ClusterView<'_>, key: &ServiceKey, port: &PortVerdict<'_>) -> String {
    let (attempts, answered, refused) = (port.counts.attempts, port.counts.answered, port.counts.refused);
    let (failed, percent) = (port.failed, port.failed_percent());
    let name = format!("{}/{}", port.port, port.protocol);
    let share = format!("{failed} of {attempts} connection attempts to {name} ({percent}%)");
    let passed = attempts.saturating_sub(failed);
    let observed = match port.verdict {
        Verdict::Unknown | Verdict::NoNewConnections => format!("{name} had traffic, but no new connections"),
        Verdict::Answered if port.protocol != "TCP" => format!("{name} received packets and sent replies"),
        Verdict::Answered => format!("{passed} of {attempts} connections to {name} were answered"),
        _ if port.protocol != "TCP" => format!("{name} received packets, but sent no replies"),
        Verdict::Unacknowledged => {
            format!("clients didn't acknowledge replies from {name} ({answered} replies to {attempts} attempts)")
        }
        _ if (1..failed).contains(&refused) => format!("{share} were refused ({refused}) or got no reply"),
        Verdict::Refused => format!("{share} were refused"),
        Verdict::NoReply => format!("{share} got no reply"),
    };

    let nodes = format!(", mostly on {}", join_first(&port.nodes, 1, " and "));
    let nodes = text_if(!port.nodes.is_empty() && port.verdict > Verdict::Answered, nodes);
    format!("{observed} in the {}{nodes}", view.counted_period(key, port.is_recent))
}

/// The next step towards the cause.
pub(crate) fn suggest_step(view: &ClusterView<'_>, key: &ServiceKey, port: &PortVerdict<'_>) -> String {
    if let Some((fault, step)) = view.endpoint_fault(key) {
        return format!("It has {fault}. {step}");
    }
    let Some(service) = view.announced_service(key) else {
        return "Check the Service's endpoints".to_owned();
    };

    let target = view.target_port(key, port.port.into(), port.protocol);
    let target = target.map_or("the targetPort".to_owned(), |port| format!("port {port} (targetPort)"));
    let dead = view.dead_nodes.iter().find(|node| service.has_pod_on(node));
    let mut failing = view.traffic_by_node(key).iter().map(|traffic| traffic.node);
    let has_local_pod =
        failing.any(|node| (port.nodes.is_empty() || port.nodes.contains(&node)) && service.has_pod_on(node));
    let step = match port.verdict {
        Verdict::Refused if port.counts.answered > 0 => &format!("Check that every Pod listens on {target}"),
        Verdict::Refused => &format!("Check that the Pods listen on {target}, and not only on localhost"),
        Verdict::Unacknowledged => "Check the return route from the nodes to the clients, and any firewall on it",
        Verdict::NoReply if let Some(node) = dead => &format!("Check node {node}, which has a Pod and is unreachable"),
        Verdict::NoReply if port.protocol != "TCP" => {
            &format!("Unless the traffic is one-way, like syslog, check that the Pods listen on {target}")
        }
        Verdict::NoReply if service.is_restricted => {
            "If real clients fail, check loadBalancerSourceRanges, then NetworkPolicies"
        }
        Verdict::NoReply if service.is_traffic_local && !has_local_pod && !service.endpoint_nodes.is_empty() => {
            "externalTrafficPolicy is Local: check why clients reach a node without a ready Pod"
        }
        Verdict::NoReply => {
            "Look for a NetworkPolicy, a firewall, a hung Pod, or a broken Pod network between the nodes"
        }
        Verdict::Answered => "If clients fail, check the port that they use, and the application's logs",
        _ if port.counts.is_zero() => "If clients fail, check their port (other ports are dropped), DNS and routes",
        _ => "Long-lived connections look like this. If new clients fail, check their address and port",
    };
    text_if(
        port.may_have_recovered,
        "None failed in the last 5 s, so a Pod may have restarted. ",
    ) + step
}

pub(crate) fn count_failing_services(findings: &[Finding]) -> usize {
    findings.iter().filter(|finding| finding.code == PLB449.name).count()
}

pub(crate) fn describe_failing_services(count: usize) -> String {
    format!("{} with failed connections", pluralize(count, "Service"))
}

/// Such as `1 Service with failed connections, 2 warnings`. `None` without any problem.
pub(crate) fn summarize_problems(errors: usize, failing: usize, warnings: usize) -> Option<(String, TextColor)> {
    let parts = [
        (errors > 0).then(|| pluralize(errors, "error")),
        (failing > 0).then(|| describe_failing_services(failing)),
        (warnings > 0).then(|| pluralize(warnings, "warning")),
    ];
    let color = if errors > 0 { TextColor::Red } else { TextColor::Yellow };
    (errors + failing + warnings > 0).then(|| (join_all(parts.iter().flatten(), ", "), color))
}
