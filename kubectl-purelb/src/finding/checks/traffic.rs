//! Describes a Service's traffic verdict, reports failing connections as a finding, and summarizes the problems for the
//! overview commands.

use crds::ServiceKey;

use crate::finding::codes::{FindingCode, PLB435, PLB448, PLB449};
use crate::finding::model::Finding;
use crate::finding::next_step::suggest_step;
use crate::finding::severity::Severity;
use crate::output::render::{TextColor, format_bytes, join_all, join_first, pluralize, text_if};
use crate::view::ClusterView;
use crate::view::verdict::{PortVerdict, Verdict};

pub(crate) fn check_traffic(view: &ClusterView<'_>, key: &ServiceKey) -> Option<Finding> {
    let port = view.service_verdict(key);
    if !port.is_conclusive {
        return check_earlier_refusals(view, key);
    }

    let mut sentences = vec![describe_verdict(view, key, &port), suggest_step(view, key, &port)];
    let others = list_failing_ports(port.other_ports.iter().filter(|it| it.is_conclusive));
    sentences.extend(others.map(|ports| format!("Also: {ports}")));
    Some(PLB449.finding(key, sentences.join(". ")))
}

/// A wrong `targetPort` remains a problem after the clients have given up.
fn check_earlier_refusals(view: &ClusterView<'_>, key: &ServiceKey) -> Option<Finding> {
    let port = view.undeclared_target_port(key).filter(|port| port.has_refused)?;
    let message = format!(
        "the last connections to port {} were refused, and no Pod declares its targetPort {}. Correct the targetPort: \
         the Pods declare {}",
        port.port, port.target, port.declared
    );
    Some(PLB448.finding(key, message))
}

/// Lists failing ports in the form `8080/TCP refused (1 of 1)`. Returns `None` if there are no ports.
pub(crate) fn list_failing_ports<'a>(ports: impl Iterator<Item = &'a PortVerdict<'a>>) -> Option<String> {
    let labels = ports.map(|it| format!("{}/{} {}", it.port, it.protocol, it.label_with_counts()));
    Some(join_first(labels, 3, ", ")).filter(|text| !text.is_empty())
}

/// Describes the connection results of a port with traffic.
pub(crate) fn describe_verdict(view: &ClusterView<'_>, key: &ServiceKey, port: &PortVerdict<'_>) -> String {
    let (attempts, answered, refused) = (port.counts.attempts, port.counts.answered, port.counts.refused);
    let (failed, percent) = (port.failed, port.failed_percent());
    let family = port.family.map(|family| format!(" over {family}"));
    let name = format!("{}/{}{}", port.port, port.protocol, family.unwrap_or_default());
    let share = format!("{failed} of {attempts} connection attempts to {name} ({percent}%)");
    let passed = attempts.saturating_sub(failed);
    if port.may_be_denied {
        let period = view.counted_period(key, port.is_recent);
        return format!(
            "{passed} of {attempts} connections to {name} were answered in the {period}. The others got no reply, \
             which is normal for clients outside the source ranges"
        );
    }

    let observed = match port.verdict {
        Verdict::Unknown | Verdict::NoNewConnections => format!("{name} had traffic, but no new connections"),
        Verdict::Answered if port.protocol != "TCP" => {
            let [received, sent] = [port.counts.received_bytes, port.counts.sent_bytes].map(format_bytes);
            let flows = pluralize(usize::try_from(attempts).unwrap_or(usize::MAX), "new flow");
            format!("{name} had {flows}, received {received} and sent {sent}")
        }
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

pub(crate) fn describe_failing_services(count: usize) -> String {
    format!("{} with failed connections", pluralize(count, "Service"))
}

pub(crate) fn describe_missing_endpoints(count: usize) -> String {
    format!("{} without endpoints", pluralize(count, "Service"))
}

/// The summary if nothing is wrong. `scope` says what was checked, and `is_complete` whether all of it could be read.
pub(crate) fn describe_no_problems(scope: &str, is_complete: bool, traffic_gaps: &[String]) -> (String, TextColor) {
    if !is_complete {
        (
            format!("no problem found{scope}, but not everything was checked"),
            TextColor::Bold,
        )
    } else if traffic_gaps.is_empty() {
        (format!("all is well{scope}"), TextColor::Green)
    } else {
        (format!("all is well{scope}, but traffic is unchecked"), TextColor::Bold)
    }
}

/// The counts of all problems that prevent an overview command from saying "all is well".
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProblemCounts {
    pub(crate) errors: usize,
    pub(crate) warnings: usize,
    pub(crate) failing_services: usize,
    pub(crate) services_without_endpoints: usize,
}

impl ProblemCounts {
    pub(crate) fn from_findings(findings: &[Finding]) -> Self {
        let count = |code: FindingCode| findings.iter().filter(|finding| finding.code == code).count();
        Self {
            errors: Severity::Error.count_in(findings),
            warnings: Severity::Warning.count_in(findings),
            failing_services: count(PLB449),
            services_without_endpoints: count(PLB435),
        }
    }

    /// Returns a summary such as `1 Service with failed connections, 2 warnings`, followed by `advice`. Returns `None`
    /// if there are no problems.
    pub(crate) fn summarize(self, advice: &str) -> Option<(String, TextColor)> {
        let (failing, without_endpoints) = (self.failing_services, self.services_without_endpoints);
        if self.errors + failing + self.warnings == 0 {
            // Don't count Services without endpoints as warnings, because they may be scaled to zero on purpose.
            let verb = if without_endpoints == 1 { "has" } else { "have" };
            let services = pluralize(without_endpoints, "Service");
            let text = format!("no errors or warnings, but {services} {verb} no ready endpoint");
            return (without_endpoints > 0).then_some((text, TextColor::Bold));
        }

        let parts = [
            (self.errors > 0).then(|| pluralize(self.errors, "error")),
            (failing > 0).then(|| describe_failing_services(failing)),
            (self.warnings > 0).then(|| pluralize(self.warnings, "warning")),
            (without_endpoints > 0).then(|| describe_missing_endpoints(without_endpoints)),
        ];
        let color = if self.errors > 0 {
            TextColor::Red
        } else {
            TextColor::Yellow
        };
        Some((join_all(parts.iter().flatten(), ", ") + advice, color))
    }
}
