//! `check`: all findings, and the checks that passed.

pub(crate) mod manifest_effects;
pub mod manifests;
pub mod traffic;

use crds::service::{ingress, is_load_balancer};
use decisions::allocation::service_status::ingress_ownership::foreign_entries;
use serde::Serialize;
use strum::IntoEnumIterator as _;

use super::check::manifest_effects::{
    added_findings, apply_requested_moves, missing_reservations, self_contained_findings,
};
use super::check::manifests::CheckedManifests;
use super::check::traffic::TrafficReport;
use crate::cluster::snapshot::{ClusterSnapshot, without_group_references};
use crate::finding::FindingArea::{Groups, Installation, Nodes, Services};
use crate::finding::{self, Check, CodeProperty, Finding, FindingArea, FindingCode, ProblemCounts, Severity};
use crate::output::render::{Report, TextColor, TextStyle, add_line, failed_read_lines, pluralize};
use crate::view::{AgentView, ClusterView};

const MAX_FINDINGS_PER_CODE: usize = 10;

const NO_FOREIGN_BALANCER: &str = "no other load balancer is in the cluster";

/// What `check -f` skips for users who may not read the cluster.
const CLUSTER_CHECKS: [&str; 3] = [
    "whether a Service's group and class exist, and whether its namespace may use the group",
    "free addresses, namespace limits, and conflicts over static IPs and shared ports",
    "whether nodes can announce the addresses. These checks need the plugin's role (docs/kubectl.md#install)",
];

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckReport {
    pub(crate) errors: usize,
    pub(crate) warnings: usize,
    pub(crate) notes: usize,
    pub findings: Vec<Finding>,
    #[serde(skip)]
    passed: Vec<(FindingArea, String)>,
    #[serde(rename = "notAsked")]
    pub(crate) failed_reads: Vec<String>,
    /// Why the traffic of some nodes wasn't checked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    traffic_gaps: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) files: Option<FileCheckSummary>,
}

/// Describes which objects in the files `check -f` has checked.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FileCheckSummary {
    /// The number of checked objects.
    checked: usize,
    /// The kinds that were not checked.
    other_kinds: Vec<String>,
    /// Whether the files were checked against the cluster. This is false if the user may not read the cluster.
    against_cluster: bool,
}

impl CheckReport {
    fn new(findings: Vec<Finding>, passed: Vec<(FindingArea, String)>, cluster: &ClusterSnapshot) -> Self {
        Self {
            errors: Severity::Error.count_in(&findings),
            warnings: Severity::Warning.count_in(&findings),
            notes: Severity::Note.count_in(&findings),
            findings,
            passed,
            failed_reads: cluster.failed_read_messages(),
            traffic_gaps: Vec::new(),
            files: None,
        }
    }

    /// Whether the report has no errors. With `strict`, it must have no warnings either.
    pub const fn is_healthy(&self, strict: bool) -> bool {
        self.errors == 0 && (!strict || self.warnings == 0)
    }

    /// Adds the results of the connection test.
    #[must_use]
    pub fn with_traffic(mut self, traffic: TrafficReport) -> Self {
        self.errors += traffic.findings.len();
        self.findings.extend(traffic.findings);
        let passed = traffic.passed.into_iter().map(|text| (Services, text));
        self.passed.extend(passed);
        self.failed_reads.extend(traffic.skipped);
        self
    }

    fn summary(&self, style: TextStyle) -> String {
        let advice = ". kubectl purelb check --explain CODE explains a code";
        if let Some((summary, color)) = ProblemCounts::from_findings(&self.findings).summarize(advice) {
            let counts = summary.strip_suffix(advice).unwrap_or(&summary);
            return summary.replacen(counts, &style.paint(color, counts), 1);
        }

        if let Some(files) = self.files.as_ref().filter(|files| !files.against_cluster) {
            let objects = pluralize(files.checked, "object");
            return format!("no problem in {objects}, but you aren't allowed to check against the cluster");
        }

        let checked = self.files.as_ref().map(|files| files.checked);
        let scope = checked.map(|count| format!(" with {}", pluralize(count, "checked object")));
        style.paint(TextColor::Green, &format!("all is well{}", scope.unwrap_or_default()))
    }
}

pub fn check_cluster(view: &ClusterView<'_>) -> CheckReport {
    let findings = finding::collect_findings(view);
    let passed = passed_area_summaries(view, &findings);
    CheckReport {
        traffic_gaps: view.traffic_gaps(),
        ..CheckReport::new(findings, passed, view.cluster)
    }
}

pub fn check_before_install(view: &ClusterView<'_>) -> CheckReport {
    let cluster = view.cluster;
    let findings = finding::preinstall_findings(view);

    let mut passed = Vec::new();
    if let Some(version) = cluster
        .kubernetes_version
        .as_ref()
        .filter(|_| passes(Check::KubernetesVersion, &findings))
    {
        passed.push((Installation, format!("Kubernetes {version} is new enough")));
    }
    if passes(Check::OtherBalancers, &findings) && cluster.was_read("workloads") && !has_foreign_services(view) {
        passed.push((Installation, NO_FOREIGN_BALANCER.to_owned()));
    }
    if passes(Check::ProxyArp, &findings) && cluster.kube_proxy.is_some() {
        passed.push((Nodes, "kube-proxy does not answer ARP for Services".to_owned()));
    }
    CheckReport::new(findings, passed, cluster)
}

/// Reports the problems in the files, and the problems that applying them would add to the cluster. Objects without a
/// namespace are placed in `namespace`.
pub fn check_manifests(before: &ClusterView<'_>, manifests: &CheckedManifests, namespace: &str) -> CheckReport {
    let mut after = manifests.apply_to(before.cluster, namespace);
    apply_requested_moves(&mut after);
    let view = ClusterView::new(&after);
    let mut findings = added_findings(before, &view);
    findings.extend(missing_reservations(&view, &manifests.service_keys(namespace)));
    report_on_files(findings, manifests, &after, true)
}

/// Like [`check_manifests`], for users who may not read the cluster.
pub fn check_manifests_alone(manifests: &CheckedManifests, namespace: &str, install_namespace: &str) -> CheckReport {
    let empty = ClusterSnapshot {
        namespace: install_namespace.to_owned(),
        ..ClusterSnapshot::default()
    };
    let mut cluster = manifests.apply_to(&empty, namespace);
    for service in &mut cluster.services {
        *service = without_group_references(service);
    }

    let view = ClusterView::new(&cluster);
    let mut findings = self_contained_findings(&view);
    findings.extend(missing_reservations(&view, &manifests.service_keys(namespace)));
    CheckReport {
        failed_reads: CLUSTER_CHECKS.map(ToOwned::to_owned).into(),
        ..report_on_files(findings, manifests, &cluster, false)
    }
}

fn report_on_files(
    mut findings: Vec<Finding>,
    manifests: &CheckedManifests,
    cluster: &ClusterSnapshot,
    against_cluster: bool,
) -> CheckReport {
    findings.extend(manifests.findings.iter().cloned());
    findings.sort();

    let scope = FileCheckSummary {
        checked: manifests.checked_count,
        other_kinds: manifests.other_kinds.iter().cloned().collect(),
        against_cluster,
    };
    CheckReport {
        files: Some(scope),
        ..CheckReport::new(findings, Vec::new(), cluster)
    }
}

/// Whether another controller has given any Service an address. This also detects load balancers whose workloads the
/// plugin doesn't recognise.
fn has_foreign_services(view: &ClusterView<'_>) -> bool {
    let mut services = view.cluster.services.iter().filter(|service| is_load_balancer(service));
    services.any(|service| {
        !foreign_entries(service).is_empty() || (view.classes.excludes(service) && !ingress(service).is_empty())
    })
}

fn passes(check: Check, findings: &[Finding]) -> bool {
    let fails = |finding: &Finding| finding.code.has(CodeProperty::Fails(check)) && finding.severity != Severity::Note;
    !findings.iter().any(fails)
}

fn passed_area_summaries(view: &ClusterView<'_>, findings: &[Finding]) -> Vec<(FindingArea, String)> {
    let cluster = view.cluster;
    let mut passed = Vec::new();
    if !cluster.has_crds {
        return passed;
    }

    // A check passes if its resources were read, and no finding fails it.
    let mut add = |area: FindingArea, resources: &[&str], check: Check, text: &str| {
        let is_known = |resource: &&str| cluster.was_read(resource) && (*resource != "lbnodes" || cluster.has_agents());
        if resources.iter().all(is_known) && passes(check, findings) {
            passed.push((area, text.to_owned()));
        }
    };

    let lease = cluster.leader_lease();
    let text = lease.map(|lease| format!("{} is active (Lease renewed {} s ago)", lease.holder, lease.age_seconds));
    let text = text.unwrap_or_default();
    add(Installation, &["leases"], Check::Allocator, &text);
    let reporting = view.reporting_agents().count();
    let text = format!("{} running, all of the same version", pluralize(reporting, "agent"));
    add(Installation, &["lbnodes"], Check::Agents, &text);
    if !has_foreign_services(view) {
        add(Installation, &["workloads"], Check::OtherBalancers, NO_FOREIGN_BALANCER);
    }

    let text = format!("each agent receives gossip from all {reporting}");
    add(Nodes, &["lbnodes"], Check::Gossip, &text);
    let text = "an LBNodeAgent applies to every node and names existing interfaces";
    add(Nodes, &["lbnodeagents", "nodes", "lbnodes"], Check::AgentConfigs, text);
    let daemons = view.agents.values().filter_map(AgentView::routing_daemon).count();
    if daemons > 0 {
        let daemons = pluralize(daemons, "routing daemon");
        let text = format!("the sessions of {daemons} are established");
        add(Nodes, &["lbnodes"], Check::BgpSessions, &text);
    }

    let text = match view.valid_groups().count() {
        1 => "1 group has addresses that nodes can announce".to_owned(),
        several => format!("{several} groups have addresses that nodes can announce"),
    };
    add(Groups, &["servicegroups", "lbnodes"], Check::Groups, &text);

    if view.services.values().all(|managed| managed.pending.is_none()) {
        let text = match view.services.len() {
            1 => "1 Service has its requested VIPs".to_owned(),
            several => format!("{several} Services have their requested VIPs"),
        };
        add(Services, &["services"], Check::Allocation, &text);
    }
    let text = match view.services_by_address().len() {
        1 => "1 VIP is announced".to_owned(),
        several => format!("{several} VIPs are announced"),
    };
    if cluster.has_agents() {
        add(Services, &["services"], Check::Announcement, &text);
    }
    passed
}

impl Report for CheckReport {
    const KIND: &'static str = "Check";

    fn to_text(&self, style: TextStyle) -> String {
        let mut text = String::new();
        for area in FindingArea::iter() {
            let findings: Vec<&Finding> = self.findings.iter().filter(|finding| finding.area == area).collect();
            let passed: Vec<_> = self.passed.iter().filter(|(of_area, _)| *of_area == area).collect();
            if findings.is_empty() && passed.is_empty() {
                continue;
            }

            add_line!(text, "{}", style.paint(TextColor::Bold, &area.to_string()));
            for (_, line) in passed {
                text += &style.paragraph(4, &format!("  {} {line}", style.paint(TextColor::Green, "√")));
            }
            text.push_str(&render_findings(&findings, style));
        }

        text.push_str(&failed_read_lines(&self.failed_reads, style));
        let note = Severity::Note.painted_symbol(style);
        for gap in &self.traffic_gaps {
            text += &style.paragraph(2, &format!("{note} traffic counters are {gap}"));
        }
        if let Some(files) = self.files.as_ref().filter(|files| !files.other_kinds.is_empty()) {
            text += &style.paragraph(
                2,
                &format!("kinds that were not checked: {}", files.other_kinds.join(", ")),
            );
        }

        text + &style.paragraph(2, &self.summary(style))
    }

    fn object_names(&self) -> Vec<String> {
        let name = |finding: &Finding| format!("{} {}", finding.code, finding.object);
        self.findings.iter().map(name).collect()
    }
}

/// Renders an area's findings. Only a limited number of findings is shown for each code.
fn render_findings(findings: &[&Finding], style: TextStyle) -> String {
    let mut text = String::new();
    for with_code in findings.chunk_by(|a, b| a.code == b.code) {
        for finding in with_code.iter().take(MAX_FINDINGS_PER_CODE) {
            text += &style.paragraph(4, &format!("  {} {finding}", finding.severity.painted_symbol(style)));
        }

        if let Some(omitted @ [first, ..]) = with_code.get(MAX_FINDINGS_PER_CODE..) {
            add_line!(text, "    {} {} more; -o json has all", first.code, omitted.len());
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
    #[serde(rename = "see")]
    how_to_check: String,
    fix: String,
    page: String,
}

/// The explanation of a code; `None` if there is no such code.
pub fn explain_code(code: &str) -> Option<CodeExplanation> {
    let code: FindingCode = code.to_uppercase().parse().ok()?;
    let entry = code.entry();
    Some(CodeExplanation {
        code: entry.name,
        severity: entry.severity,
        title: entry.title,
        cause: finding::markdown_to_text(entry.cause),
        how_to_check: finding::markdown_to_text(entry.how_to_check),
        fix: finding::markdown_to_text(entry.fix),
        page: code.docs_url(),
    })
}

impl Report for CodeExplanation {
    const KIND: &'static str = "Code";

    fn to_text(&self, style: TextStyle) -> String {
        let code = style.paint(TextColor::Bold, self.code);
        let paragraphs = [
            style.paragraph(0, &format!("{code} ({}): {}", self.severity, self.title)),
            style.paragraph(0, &self.cause),
            style.paragraph(7, &format!("Check: {}", self.how_to_check))
                + &style.paragraph(7, &format!("Fix:   {}", self.fix)),
            format!("This text is also in {}.\n", self.page),
        ];
        paragraphs.join("\n")
    }
}
