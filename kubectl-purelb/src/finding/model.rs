//! A finding, with its code, severity, area and scope.

use std::fmt;
use std::net::IpAddr;

use crds::Family;
use crds::event::sanitize_line;
use ipnet::IpNet;
use serde::Serialize;
use strum::{Display, EnumIter};

use crate::cluster_view::Symptom;
use crate::logs::contains_term;
use crate::render::{TextColor, TextStyle};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, Serialize)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// Something does not work, or soon will not.
    Error,
    /// Works, but probably not as intended.
    Warning,
    /// Information, which never counts.
    Note,
}

impl Severity {
    pub const fn symbol(self) -> &'static str {
        match self {
            Self::Error => "×",
            Self::Warning => "‼",
            Self::Note => "·",
        }
    }

    /// Consequence of this severity.
    pub const fn meaning(self) -> &'static str {
        match self {
            Self::Error => "Something does not work, or soon will not. The exit code is 1.",
            Self::Warning => "It works, but probably not as intended. The exit code is 1 with `--strict`.",
            Self::Note => "Information. It never changes the exit code.",
        }
    }

    pub(crate) fn painted_symbol(self, style: TextStyle) -> String {
        let color = match self {
            Self::Error => TextColor::Red,
            Self::Warning => TextColor::Yellow,
            Self::Note => TextColor::Gray,
        };
        style.paint(color, self.symbol())
    }

    pub(crate) fn count_in(self, findings: &[Finding]) -> usize {
        findings.iter().filter(|finding| finding.severity == self).count()
    }
}

/// Subject of a finding. The areas are shown in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, EnumIter, Serialize)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum FindingArea {
    /// Definitions, allocator, agents, other load balancers.
    Installation,
    /// Nodes, gossip, LBNodeAgents, routing daemons.
    Nodes,
    /// ServiceGroups.
    Groups,
    /// Services and their addresses.
    #[strum(to_string = "Services")]
    Services,
    /// Manifests of `check -f`.
    Files,
}

/// A kind of finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FindingCode {
    /// Such as `PLB301`.
    pub name: &'static str,
    pub severity: Severity,
    /// The symptoms that this problem can cause. `explain` presents it as the cause of no other symptom.
    pub symptoms: &'static [Symptom],
    /// The problem in a few words.
    pub title: &'static str,
    /// The cause and its effect, in Markdown.
    pub cause: &'static str,
    pub how_to_check: &'static str,
    pub fix: &'static str,
}

impl FindingCode {
    /// A finding with this code.
    pub fn finding(&self, object: impl AsRef<str>, message: impl AsRef<str>) -> Finding {
        Finding {
            area: area_of_code(self.name),
            severity: self.severity,
            code: self.name,
            object: sanitize_line(object.as_ref()).into_owned(),
            message: sanitize_line(message.as_ref()).into_owned(),
            scope: Scope::for_object(self, object.as_ref()),
            symptoms: self.symptoms.to_vec(),
        }
    }
}

/// The Services that a finding can affect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    NoService,
    /// The Service with this `namespace/name`.
    Service(String),
    /// The Services of the group with this name.
    Group(String),
    /// Services that lack an address, or a node that announces it.
    Unserved,
    /// Those, and the Services whose VIPs these nodes announce. PLB451 covers the routes of stopped agents.
    Announcers(Vec<String>),
    /// Services whose VIPs or Pods are on these nodes.
    DataPath(Vec<String>),
    /// The same for one node, if their traffic uses one of these subnets.
    Subnets(String, Vec<IpNet>),
    /// Services whose routed VIPs this node holds, optionally only those of one family.
    NextHop(String, Option<Family>),
    /// Services with one of these VIPs, which are sorted.
    Addresses(Vec<IpAddr>),
    /// Services with a layer 2 VIP.
    Layer2,
    AllServices,
}

impl Scope {
    /// The scope that a finding has unless it names another one, so that `explain` misses no new code.
    fn for_object(code: &FindingCode, object: &str) -> Self {
        let (kind, name) = object.split_once(' ').unwrap_or((object, ""));
        match kind {
            "Service" => Self::Service(name.to_owned()),
            // The only such note that can explain failures.
            _ if code.severity == Severity::Note && code.name != "PLB311" => Self::NoService,
            "ServiceGroup" => Self::Group(name.rsplit('/').next().unwrap_or(name).to_owned()),
            // A node's Pods work without its agent.
            "Node" if area_of_code(code.name) == FindingArea::Installation => Self::Announcers(vec![name.to_owned()]),
            "Node" => Self::DataPath(vec![name.to_owned()]),
            _ => Self::Unserved,
        }
    }
}

/// A problem of one object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    pub area: FindingArea,
    pub severity: Severity,
    /// The code, as the docs explain it.
    pub code: &'static str,
    /// The object, such as `Service shop/web`.
    pub object: String,
    /// Problem and correction.
    pub message: String,
    #[serde(skip)]
    pub(crate) scope: Scope,
    /// The symptoms of its code, without those that this instance can't cause.
    #[serde(skip)]
    pub(super) symptoms: Vec<Symptom>,
}

impl Finding {
    /// Replaces the scope that follows from the object.
    pub(super) fn with_scope(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    /// Rules out one of the code's symptoms.
    pub(super) fn without_symptom(mut self, symptom: Symptom) -> Self {
        self.symptoms.retain(|it| *it != symptom);
        self
    }

    /// Whether the agents act independently. They then also take each other for foreign hosts.
    pub(crate) fn is_split_brain(&self) -> bool {
        self.severity == Severity::Error && matches!(self.scope, Scope::Layer2 | Scope::AllServices)
    }

    /// A sort key. Failed connections come before warnings, although they never change the exit code.
    pub(crate) fn urgency(&self) -> (bool, bool, Severity) {
        (self.severity != Severity::Error, self.code != "PLB449", self.severity)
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

pub(super) fn area_of_code(code: &str) -> FindingArea {
    match code.as_bytes().get(3) {
        Some(b'1') => FindingArea::Installation,
        Some(b'2') => FindingArea::Nodes,
        Some(b'3') => FindingArea::Groups,
        Some(b'5') => FindingArea::Files,
        _ => FindingArea::Services,
    }
}
