//! Findings: problems of a cluster, each with a code and a correction.

mod codes;
mod groups;
mod installation;
mod nodes;
mod services;

use serde::Serialize;

pub use codes::*;
pub use installation::lease_state;

use crate::view::{ClusterView, ServiceView};
use crds::ServiceKey;
use crds::event::line;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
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

    pub const fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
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
}

/// Subject of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FindingArea {
    /// Definitions, allocator, agents, other load balancers.
    Installation,
    /// Nodes, gossip, LBNodeAgents, routing daemons.
    Nodes,
    /// ServiceGroups.
    Groups,
    /// Services and their addresses.
    Services,
    /// Manifests of `check -f`.
    Files,
}

impl FindingArea {
    /// In the order in which they are shown.
    pub const ALL: [Self; 5] = [
        Self::Installation,
        Self::Nodes,
        Self::Groups,
        Self::Services,
        Self::Files,
    ];

    pub const fn title(self) -> &'static str {
        match self {
            Self::Installation => "installation",
            Self::Nodes => "nodes",
            Self::Groups => "groups",
            Self::Services => "Services",
            Self::Files => "files",
        }
    }
}

/// A kind of finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FindingCode {
    /// Such as `PLB301`.
    pub name: &'static str,
    pub severity: Severity,
    /// The problem in a few words.
    pub title: &'static str,
    /// The cause and its effect, in Markdown.
    pub cause: &'static str,
    pub how_to_check: &'static str,
    pub fix: &'static str,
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
}

impl Finding {
    pub fn new(code: &'static FindingCode, object: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            area: area_of_code(code.name),
            severity: code.severity,
            code: code.name,
            object: line(&object.into()).into_owned(),
            message: line(&message.into()).into_owned(),
        }
    }
}

fn area_of_code(code: &str) -> FindingArea {
    match code.as_bytes().get(3) {
        Some(b'1') => FindingArea::Installation,
        Some(b'2') => FindingArea::Nodes,
        Some(b'3') => FindingArea::Groups,
        Some(b'5') => FindingArea::Files,
        _ => FindingArea::Services,
    }
}

/// All findings, sorted by area and severity.
pub fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = installation::collect(view);
    if view.cluster.has_crds {
        findings.extend(nodes::collect(view));
        findings.extend(groups::collect(view));
        findings.extend(services::collect(view));
    }
    findings.sort();
    findings.dedup();
    findings
}

/// Findings that matter before an installation.
pub fn preinstall_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = installation::check_prerequisites(view);
    findings.extend(nodes::check_kube_proxy(view));
    if view.cluster.has_crds {
        findings.extend(groups::check_out_of_scope(view));
        findings.extend(services::check_purelb_takeover(view));
    }
    findings.sort();
    findings
}

pub fn service_findings(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<Finding> {
    services::check_service(view, key, managed)
}

/// Whether a node could announce all of a pool on an interface of its own.
pub fn is_pool_on_link(view: &ClusterView<'_>, pool: &crds::Pool) -> bool {
    groups::is_pool_on_link(view, pool)
}

/// Addresses that their group no longer contains, by group, each with its Service.
pub(crate) fn out_of_range_vips(
    view: &ClusterView<'_>,
) -> std::collections::BTreeMap<String, Vec<(std::net::IpAddr, String)>> {
    groups::out_of_range_vips(view)
}
