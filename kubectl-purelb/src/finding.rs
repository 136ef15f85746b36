//! Findings: problems of a cluster, each with a code and a correction.

mod codes;
mod groups;
mod installation;
mod nodes;
mod services;

use serde::Serialize;

pub use codes::*;
pub use installation::lease;

use crate::view::{Holding, View};
use crds::ServiceKey;
use crds::event::line;

/// How bad a finding is.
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
    /// The sign before it.
    pub const fn sign(self) -> &'static str {
        match self {
            Self::Error => "×",
            Self::Warning => "‼",
            Self::Note => "·",
        }
    }

    /// Its name.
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
pub enum Area {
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

impl Area {
    /// All of them, in the order in which they are shown.
    pub const ALL: [Self; 5] = [
        Self::Installation,
        Self::Nodes,
        Self::Groups,
        Self::Services,
        Self::Files,
    ];

    /// The heading.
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
pub struct Code {
    /// Its name, such as `PLB301`.
    pub name: &'static str,
    /// How bad it is.
    pub severity: Severity,
    /// The problem in a few words.
    pub title: &'static str,
    /// The cause and its effect, in Markdown.
    pub cause: &'static str,
    /// How to see it.
    pub see: &'static str,
    /// Correction.
    pub fix: &'static str,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    /// Subject of a finding.
    pub area: Area,
    /// How bad it is.
    pub severity: Severity,
    /// The code, as the docs explain it.
    pub code: &'static str,
    /// The object, such as `Service shop/web`.
    pub object: String,
    /// Problem and correction.
    pub message: String,
}

impl Finding {
    /// A finding about an object.
    pub fn new(code: &'static Code, object: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            area: area(code.name),
            severity: code.severity,
            code: code.name,
            object: line(&object.into()).into_owned(),
            message: line(&message.into()).into_owned(),
        }
    }
}

fn area(code: &str) -> Area {
    match code.as_bytes().get(3) {
        Some(b'1') => Area::Installation,
        Some(b'2') => Area::Nodes,
        Some(b'3') => Area::Groups,
        Some(b'5') => Area::Files,
        _ => Area::Services,
    }
}

/// Everything that is wrong, by area and severity.
pub fn findings(view: &View<'_>) -> Vec<Finding> {
    let mut found = installation::findings(view);
    if view.cluster.has_kinds {
        found.extend(nodes::findings(view));
        found.extend(groups::findings(view));
        found.extend(services::findings(view));
    }
    found.sort();
    found.dedup();
    found
}

/// Findings that matter before an installation.
pub fn before_install(view: &View<'_>) -> Vec<Finding> {
    let mut found = installation::of_cluster(view);
    found.extend(nodes::of_proxy(view));
    if view.cluster.has_kinds {
        found.extend(groups::elsewhere(view));
        found.extend(services::not_taken_over(view));
    }
    found.sort();
    found
}

/// All that is wrong with one Service.
pub fn of_service(view: &View<'_>, key: &ServiceKey, holding: &Holding<'_>) -> Vec<Finding> {
    services::of(view, key, holding)
}

/// Whether a node could announce all of a pool on an interface of its own.
pub fn is_near(view: &View<'_>, pool: &crds::Pool) -> bool {
    groups::is_near(view, pool)
}

/// Addresses that came from a group that has them no more, by group, each with its Service.
pub(crate) fn left_over(view: &View<'_>) -> std::collections::BTreeMap<String, Vec<(std::net::IpAddr, String)>> {
    groups::left_over(view)
}
