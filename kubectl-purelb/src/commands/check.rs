//! `check`: all findings, and the checks that passed.

pub(crate) mod manifest_effects;
pub mod manifests;
pub mod traffic;

use crds::Announce;
use crds::service::{ingress, is_load_balancer};
use crds::servicegroup::Group;
use decisions::allocation::service_status::ingress_ownership::foreign_entries;
use decisions::diagnosis::nodes::down_sessions;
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
use crate::output::render::{
    Report, TextColor, TextStyle, add_line, failed_read_lines, join_first, pluralize, text_if,
};
use crate::view::{AgentLiveness, AgentView, AnnouncementState, ClusterView};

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
    /// The things that the plugin can't verify in this cluster, even with all permissions.
    #[serde(skip)]
    unverified: Vec<String>,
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
            unverified: Vec::new(),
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
        let is_complete = self.failed_reads.is_empty();
        let (summary, color) =
            finding::describe_no_problems(&scope.unwrap_or_default(), is_complete, &self.traffic_gaps);
        style.paint(color, &summary)
    }
}

pub fn check_cluster(view: &ClusterView<'_>) -> CheckReport {
    let findings = finding::collect_findings(view);
    let passed = passed_area_summaries(view, &findings);
    let mut report = CheckReport::new(findings, passed, view.cluster);
    report.traffic_gaps = view.traffic_gaps();

    let unqueried = view
        .reporting_agents()
        .filter(|(_, agent)| agent.has_unqueried_daemon());
    let nodes = join_first(unqueried.map(|(name, _)| name), 4, ", ");
    if !nodes.is_empty() {
        let gap =
            format!("the BGP sessions of {nodes}, whose agents query them only for routed VIPs. Upgrade the agents");
        report.failed_reads.push(gap);
    }

    let mut vips = view.services.values().flat_map(|managed| &managed.vips);
    if !view.has_bgp_session() && vips.any(|vip| matches!(vip.announcement, AnnouncementState::Routed { .. })) {
        let gap = "whether routers have routes to the routed VIPs, because no agent reports an established BGP session";
        report.unverified.push(gap.to_owned());
    }
    report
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

    let reporting = view.reporting_agents().count();
    // A check passes if its resources were read, and no finding fails it.
    let mut add = |area: FindingArea, resources: &[&str], check: Check, text: &str| {
        let is_known = |resource: &&str| cluster.was_read(resource) && (*resource != "lbnodes" || reporting > 0);
        if resources.iter().all(is_known) && passes(check, findings) {
            passed.push((area, text.to_owned()));
        }
    };

    let lease = cluster.leader_lease();
    let text = lease.map(|lease| format!("{} is active (Lease renewed {} s ago)", lease.holder, lease.age_seconds));
    let text = text.unwrap_or_default();
    add(Installation, &["leases"], Check::Allocator, &text);
    let text = format!("{} running, all of the same version", pluralize(reporting, "agent"));
    add(Installation, &["lbnodes"], Check::Agents, &text);
    if !has_foreign_services(view) {
        add(Installation, &["workloads"], Check::OtherBalancers, NO_FOREIGN_BALANCER);
    }

    let text = format!("each agent receives gossip from all {reporting}");
    add(Nodes, &["lbnodes"], Check::Gossip, &text);
    let is_unread = |agent: &AgentView<'_>| agent.is_expected && agent.liveness != AgentLiveness::Reporting;
    let interfaces = text_if(!view.agents.values().any(is_unread), " and names existing interfaces");
    let text = format!("an LBNodeAgent applies to every node{interfaces}");
    add(Nodes, &["lbnodeagents", "nodes", "lbnodes"], Check::AgentConfigs, &text);

    let daemons = view.reporting_agents().filter_map(|(_, agent)| agent.routing_daemon());
    let established = daemons.filter(|daemon| !daemon.sessions.is_empty() && down_sessions(daemon).next().is_none());
    if let count @ 1.. = established.count() {
        let text = format!("the sessions of {} are established", pluralize(count, "routing daemon"));
        add(Nodes, &["lbnodes"], Check::BgpSessions, &text);
    }

    let usable = view.valid_groups().filter(|(_, group)| can_announce(view, group));
    if let Some(groups) = count_of(usable.count(), view.valid_groups().count(), "group", ["has", "have"]) {
        let text = format!("{groups} addresses that nodes can announce");
        add(Groups, &["servicegroups", "lbnodes"], Check::Groups, &text);
    }

    let services = || view.services.values();
    let served = services().filter(|managed| !managed.vips.is_empty() && !managed.has_unapplied_request());
    if let Some(served) = count_of(
        served.count(),
        view.services.len(),
        "Service",
        ["has its", "have their"],
    ) && services().all(|managed| managed.pending.is_none())
    {
        add(
            Services,
            &["services"],
            Check::Allocation,
            &format!("{served} requested VIPs"),
        );
    }

    let by_address = view.services_by_address();
    let has_bgp_session = view.has_bgp_session();
    let vips = by_address
        .values()
        .filter_map(|holders| Some(&holders.first()?.1.announcement));
    let announced = vips.filter(|state| state.is_announced() && (has_bgp_session || !state.is_routed()));
    if let Some(vips) = count_of(announced.count(), by_address.len(), "VIP", ["is", "are"]) {
        add(
            Services,
            &["services", "lbnodes"],
            Check::Announcement,
            &format!("{vips} announced"),
        );
    }
    passed
}

/// Whether the nodes' reports show that they can announce all of a group's pools.
fn can_announce(view: &ClusterView<'_>, group: &Group) -> bool {
    let is_routable = group.announce != Announce::Local && view.has_bgp_session();
    let mut pools = group.pools().iter().peekable();
    pools.peek().is_some() && pools.all(|pool| is_routable || view.is_pool_on_link(pool))
}

/// Begins a sentence such as `2 of 3 VIPs are`, or returns `None` if nothing passed. The verbs are the singular and the
/// plural.
fn count_of(passed: usize, total: usize, noun: &str, [singular, plural]: [&str; 2]) -> Option<String> {
    let part = text_if(passed < total, format!("{passed} of "));
    let verb = if passed == 1 { singular } else { plural };
    (passed > 0).then(|| format!("{part}{} {verb}", pluralize(total, noun)))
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
        text.push_str(&failed_read_lines(&self.unverified, style));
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
