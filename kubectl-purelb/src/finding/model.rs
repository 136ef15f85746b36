//! A finding, with its code, subject and scope.

use std::fmt;
use std::net::IpAddr;

use crds::event::sanitize_line;
use crds::{Family, ServiceKey};
use ipnet::IpNet;
use serde::Serialize;

use super::codes::{CodeProperty, FindingArea, FindingCode};
use super::severity::Severity;
use crate::cluster::subject::Subject;
use crate::output::search::contains_term;
use crate::view::Symptom;

impl Severity {
    pub(crate) fn count_in(self, findings: &[Finding]) -> usize {
        findings.iter().filter(|finding| finding.severity == self).count()
    }
}

impl FindingCode {
    /// A finding with this code.
    pub fn finding(self, subject: impl Into<Subject>, message: impl AsRef<str>) -> Finding {
        let subject = subject.into();
        Finding {
            area: self.area(),
            severity: self.entry().severity,
            code: self,
            object: sanitize_line(&subject.to_string()).into_owned(),
            message: sanitize_line(message.as_ref()).into_owned(),
            scope: Scope::for_subject(self, &subject),
            subject,
            symptoms: self.entry().symptoms.to_vec(),
        }
    }
}

/// The Services that a finding can affect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    NoService,
    Service(ServiceKey),
    /// The Services of the group with this name.
    Group(String),
    /// Services that have no address, or whose address no node announces.
    Unserved,
    /// The [`Self::Unserved`] Services, and the Services whose VIPs these nodes announce. Routed VIPs that a stopped
    /// agent left on a node don't count, because PLB451 reports those.
    Announcers(Vec<String>),
    /// Services whose VIPs or Pods are on these nodes.
    DataPath(Vec<String>),
    /// Services whose VIPs or Pods are on this node, if their traffic uses one of these subnets.
    Subnets(String, Vec<IpNet>),
    /// Services whose routed VIPs this node holds, optionally only those of one family.
    NextHop(String, Option<Family>),
    /// Services that have one of these VIPs. The list is sorted.
    Addresses(Vec<IpAddr>),
    /// Services with a layer 2 VIP.
    Layer2,
    AllServices,
}

impl Scope {
    /// Derives a finding's default scope from its subject. This way, `explain` shows the findings of a new code even if
    /// the code's author sets no scope.
    fn for_subject(code: FindingCode, subject: &Subject) -> Self {
        match subject {
            Subject::Service(key) => Self::Service(key.clone()),
            _ if code.entry().severity == Severity::Note && !code.has(CodeProperty::SharedNote) => Self::NoService,
            Subject::Group { name, .. } => Self::Group(name.clone()),
            // An installation problem on a node affects the VIPs that the node announces. It doesn't affect Services
            // that only have Pods there, because Pods work without the agent.
            Subject::Nodes(nodes) if code.area() == FindingArea::Installation => Self::Announcers(nodes.clone()),
            Subject::Nodes(nodes) => Self::DataPath(nodes.clone()),
            Subject::AllNodes | Subject::Object { .. } | Subject::Software(_) | Subject::Input(_) => Self::Unserved,
        }
    }
}

/// A problem of one object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    pub area: FindingArea,
    pub severity: Severity,
    pub code: FindingCode,
    /// The subject as users see it, such as `Service shop/web`.
    pub object: String,
    /// Describes the problem and how to fix it.
    pub message: String,
    #[serde(skip)]
    pub(crate) subject: Subject,
    #[serde(skip)]
    pub(crate) scope: Scope,
    /// The symptoms that this finding can cause, which may be fewer than its code lists.
    #[serde(skip)]
    pub(super) symptoms: Vec<Symptom>,
}

impl Finding {
    /// Overrides the default scope, which is derived from the subject.
    pub(super) fn with_scope(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    pub(super) fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    /// Rules out one of the code's symptoms.
    pub(super) fn without_symptom(mut self, symptom: Symptom) -> Self {
        self.symptoms.retain(|it| *it != symptom);
        self
    }

    /// Whether the finding indicates split brain, in which agents announce VIPs without coordinating. The agents then
    /// also report each other as hosts with a conflicting address.
    pub(crate) fn is_split_brain(&self) -> bool {
        self.severity == Severity::Error && matches!(self.scope, Scope::Layer2 | Scope::AllServices)
    }

    /// Returns a key that sorts the most urgent finding first. Errors come first, then failed connections (PLB449,
    /// although it is only a note), then warnings and the other notes.
    pub(crate) fn urgency(&self) -> (bool, bool, Severity) {
        (
            self.severity != Severity::Error,
            self.code != FindingCode::PLB449,
            self.severity,
        )
    }

    pub(crate) fn is_error_about(&self, vip: IpAddr) -> bool {
        self.severity == Severity::Error && contains_term(&self.message, &vip.to_string())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.code, self.object, self.message)
    }
}
