//! `check`: all findings, and the checks that passed.

use serde::Serialize;

use crate::cluster::ClusterSnapshot;
use crate::finding::{self, CODES, Finding, FindingArea, Severity};
use crate::manifests::CheckedManifests;
use crate::render::{Report, TextColor, TextStyle, add_line, pluralize};
use crate::traffic_check::TrafficReport;
use crate::view::{AgentLiveness, ClusterView};

const MAX_FINDINGS_PER_CODE: usize = 10;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckReport {
    pub(crate) errors: usize,
    pub(crate) warnings: usize,
    pub(crate) notes: usize,
    pub(crate) findings: Vec<Finding>,
    #[serde(skip)]
    pub(crate) well: Vec<(FindingArea, String)>,
    pub(crate) not_asked: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) files: Option<FileScope>,
}

/// The part of the files that `check -f` has checked.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FileScope {
    /// The number of checked objects.
    checked: usize,
    /// The kinds that were not checked.
    other_kinds: Vec<String>,
}

impl CheckReport {
    fn new(findings: Vec<Finding>, passed: Vec<(FindingArea, String)>, cluster: &ClusterSnapshot) -> Self {
        let count = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
        Self {
            errors: count(Severity::Error),
            warnings: count(Severity::Warning),
            notes: count(Severity::Note),
            findings,
            well: passed,
            not_asked: failed_read_messages(cluster),
            files: None,
        }
    }

    /// Whether there is no error, and with `strict` no warning.
    pub const fn is_healthy(&self, strict: bool) -> bool {
        self.errors == 0 && (!strict || self.warnings == 0)
    }

    /// Adds the results of the connection test.
    #[must_use]
    pub fn with_traffic(mut self, traffic: TrafficReport) -> Self {
        self.errors += traffic.findings.len();
        self.findings.extend(traffic.findings);
        self.well
            .extend(traffic.passed.into_iter().map(|text| (FindingArea::Services, text)));
        self.not_asked.extend(traffic.skipped);
        self
    }

    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }
}

pub fn failed_read_messages(cluster: &ClusterSnapshot) -> Vec<String> {
    let failed = cluster.failed_reads.iter();
    let failed = failed.map(|failed| format!("{}: {}", failed.resource, failed.reason));
    failed.chain(cluster.program_states.failure_messages()).collect()
}

pub fn check_cluster(view: &ClusterView<'_>) -> CheckReport {
    let findings = finding::collect_findings(view);
    let passed = passed_checks(view, &findings);
    CheckReport::new(findings, passed, view.cluster)
}

pub fn check_before_install(view: &ClusterView<'_>) -> CheckReport {
    let findings = finding::preinstall_findings(view);
    let lacks_codes = |codes: &[&str]| !findings.iter().any(|finding| codes.contains(&finding.code));
    let mut passed = Vec::new();

    if let Some(version) = view
        .cluster
        .kubernetes_version
        .as_ref()
        .filter(|_| lacks_codes(&["PLB107"]))
    {
        passed.push((FindingArea::Installation, format!("Kubernetes {version} is new enough")));
    }
    if lacks_codes(&["PLB106"]) && view.cluster.was_read("workloads") {
        passed.push((
            FindingArea::Installation,
            "no other load balancer is in the cluster".to_owned(),
        ));
    }
    if lacks_codes(&["PLB211"]) && view.cluster.kube_proxy.is_some() {
        passed.push((
            FindingArea::Nodes,
            "kube-proxy does not answer ARP for Services".to_owned(),
        ));
    }

    CheckReport::new(findings, passed, view.cluster)
}

/// Problems of the files, and those that they would add to a cluster. Objects without a namespace are in `namespace`.
pub fn check_manifests(before: &ClusterView<'_>, manifests: &CheckedManifests, namespace: &str) -> CheckReport {
    let existing = finding::collect_findings(before);
    let after = manifests.apply_to(before.cluster, namespace);
    let mut findings = finding::collect_findings(&ClusterView::new(&after));
    findings.retain(|finding| !existing.contains(finding));
    findings.extend(manifests.findings.iter().cloned());
    findings.sort();

    let scope = FileScope {
        checked: manifests.checked_count,
        other_kinds: manifests.other_kinds.iter().cloned().collect(),
    };
    CheckReport {
        files: Some(scope),
        ..CheckReport::new(findings, Vec::new(), &after)
    }
}

fn passed_checks(view: &ClusterView<'_>, findings: &[Finding]) -> Vec<(FindingArea, String)> {
    let cluster = view.cluster;
    let lacks_codes = |codes: &[&str]| {
        !findings
            .iter()
            .any(|finding| codes.contains(&finding.code) && finding.severity != Severity::Note)
    };

    let mut passed = Vec::new();
    let mut add = |area: FindingArea, resources: &[&str], codes: &[&str], text: String| {
        if resources.iter().all(|resource| cluster.was_read(resource)) && lacks_codes(codes) {
            passed.push((area, text));
        }
    };

    if !cluster.has_crds {
        return passed;
    }

    let lease = finding::lease_state(cluster);
    let leader =
        lease.map(|(holder, age_seconds, _)| format!("{holder} is active (Lease renewed {age_seconds} s ago)"));
    add(
        FindingArea::Installation,
        &["leases"],
        &["PLB101", "PLB102"],
        leader.unwrap_or_default(),
    );

    let reporting = view
        .agents
        .values()
        .filter(|agent| agent.liveness == AgentLiveness::Reporting)
        .count();
    add(
        FindingArea::Installation,
        &["lbnodes"],
        &["PLB103", "PLB104", "PLB105"],
        format!("{} running, all of the same version", pluralize(reporting, "agent")),
    );

    let text = "no other load balancer is in the cluster".to_owned();
    add(FindingArea::Installation, &["workloads"], &["PLB106"], text);

    add(
        FindingArea::Nodes,
        &["lbnodes"],
        &["PLB201", "PLB104"],
        format!("each agent receives gossip from all {reporting}"),
    );

    let text = "an LBNodeAgent applies to every node and names existing interfaces".to_owned();
    add(
        FindingArea::Nodes,
        &["lbnodeagents", "nodes", "lbnodes"],
        &["PLB202", "PLB203", "PLB205", "PLB206", "PLB208"],
        text,
    );

    let daemons = view
        .agents
        .values()
        .filter(|agent| agent.status.is_some_and(|status| status.routing_daemon.is_some()));
    let daemons = daemons.count();
    if daemons > 0 {
        let text = format!(
            "the sessions of {} are established",
            pluralize(daemons, "routing daemon")
        );
        add(FindingArea::Nodes, &["lbnodes"], &["PLB209", "PLB210"], text);
    }

    let groups = view.valid_groups().count();
    add(
        FindingArea::Groups,
        &["servicegroups", "lbnodes"],
        &["PLB301", "PLB302", "PLB305", "PLB306", "PLB308"],
        format!(
            "{} {} out addresses that nodes can announce",
            pluralize(groups, "group"),
            if groups == 1 { "gives" } else { "give" }
        ),
    );

    let pending_count = view
        .services
        .values()
        .filter(|managed| managed.pending.is_some())
        .count();
    if pending_count == 0 {
        let text = match view.services.len() {
            1 => "1 Service has the addresses that it asks for".to_owned(),
            several => format!("{several} Services have the addresses that they ask for"),
        };
        add(
            FindingArea::Services,
            &["services"],
            &["PLB420", "PLB421", "PLB419"],
            text,
        );
    }

    let addresses = view.services_by_address().len();
    add(
        FindingArea::Services,
        &["services"],
        &["PLB430", "PLB431", "PLB432", "PLB433", "PLB434"],
        format!(
            "{} announced",
            if addresses == 1 {
                "1 address is".to_owned()
            } else {
                format!("{} are", pluralize(addresses, "address"))
            }
        ),
    );

    passed
}

impl Report for CheckReport {
    const KIND: &'static str = "Check";

    fn to_text(&self, style: TextStyle) -> String {
        let mut text = String::new();
        for area in FindingArea::ALL {
            let findings: Vec<&Finding> = self.findings.iter().filter(|finding| finding.area == area).collect();
            let passed: Vec<&str> = self
                .well
                .iter()
                .filter(|(passed_area, _)| *passed_area == area)
                .map(|(_, text)| text.as_str())
                .collect();
            if findings.is_empty() && passed.is_empty() {
                continue;
            }

            add_line!(text, "{}", style.paint(TextColor::Bold, area.title()));
            for line in passed {
                add_line!(text, "  {} {line}", style.paint(TextColor::Green, "√"));
            }
            text.push_str(&render_findings(&findings, style));
        }

        for failure in &self.not_asked {
            add_line!(text, "{} not asked: {failure}", style.paint(TextColor::Yellow, "?"));
        }
        if let Some(files) = self.files.as_ref().filter(|files| !files.other_kinds.is_empty()) {
            add_line!(text, "kinds that were not checked: {}", files.other_kinds.join(", "));
        }

        let scope = self
            .files
            .as_ref()
            .map(|files| format!(" with {}", pluralize(files.checked, "checked object")));
        let summary = match (self.errors, self.warnings) {
            (0, 0) => style.paint(TextColor::Green, &format!("all is well{}", scope.unwrap_or_default())),
            (errors, warnings) => {
                let errors = (errors > 0).then(|| style.paint(TextColor::Red, &pluralize(errors, "error")));
                let warnings = (warnings > 0).then(|| style.paint(TextColor::Yellow, &pluralize(warnings, "warning")));
                let counts: Vec<String> = errors.into_iter().chain(warnings).collect();
                format!(
                    "{}. kubectl purelb check --explain CODE explains a code",
                    counts.join(", ")
                )
            }
        };
        add_line!(text, "{summary}");
        text
    }

    fn object_names(&self) -> Vec<String> {
        self.findings
            .iter()
            .map(|finding| format!("{} {}", finding.code, finding.object))
            .collect()
    }
}

/// Renders the findings of an area, with a limit for each code.
fn render_findings(findings: &[&Finding], style: TextStyle) -> String {
    let mut text = String::new();
    let mut codes: Vec<&str> = findings.iter().map(|finding| finding.code).collect();
    codes.dedup();
    for code in codes {
        let with_code = || findings.iter().filter(|finding| finding.code == code);
        for finding in with_code().take(MAX_FINDINGS_PER_CODE) {
            let color = match finding.severity {
                Severity::Error => TextColor::Red,
                Severity::Warning => TextColor::Yellow,
                Severity::Note => TextColor::Gray,
            };
            let symbol = style.paint(color, finding.severity.symbol());
            add_line!(
                text,
                "  {symbol} {} {}: {}",
                finding.code,
                finding.object,
                finding.message
            );
        }

        let more = with_code().count().saturating_sub(MAX_FINDINGS_PER_CODE);
        if more > 0 {
            add_line!(text, "    {code} {more} more; -o json has all");
        }
    }
    text
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CodeExplanation {
    code: &'static str,
    severity: Severity,
    title: &'static str,
    cause: String,
    see: String,
    fix: String,
    page: String,
}

/// The explanation of a code; `None` if there is no such code.
pub fn explain_code(code: &str) -> Option<CodeExplanation> {
    let code = code.to_uppercase();
    let entry = CODES.iter().find(|entry| entry.name == code)?;
    Some(CodeExplanation {
        code: entry.name,
        severity: entry.severity,
        title: entry.title,
        cause: finding::markdown_to_text(entry.cause),
        see: finding::markdown_to_text(entry.how_to_check),
        fix: finding::markdown_to_text(entry.fix),
        page: entry.docs_url(),
    })
}

impl Report for CodeExplanation {
    const KIND: &'static str = "Code";

    fn to_text(&self, style: TextStyle) -> String {
        let code = style.paint(TextColor::Bold, self.code);
        format!(
            "{code} ({}): {}\n\n{}\n\nCheck: {}\nFix:   {}\n\nThis text is also in {}.\n",
            self.severity.name(),
            self.title,
            self.cause,
            self.see,
            self.fix,
            self.page
        )
    }
}
