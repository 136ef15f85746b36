//! The codes of all findings, each with its explanation. `check --explain` prints the explanations, and docs/codes.md
//! is generated from them.

mod table;

use std::fmt::Write as _;

use serde::Serialize;
use strum::{Display, EnumIter, IntoEnumIterator as _};
pub use table::FindingCode;
pub use table::FindingCode::*;

use super::severity::Severity;
use crate::view::Symptom;

/// A section of the report. The areas are shown in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, EnumIter, Serialize)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum FindingArea {
    /// The CRDs, the allocator, the agents and other load balancers.
    Installation,
    /// Nodes, gossip, LBNodeAgents, routing daemons.
    Nodes,
    /// ServiceGroups.
    Groups,
    /// Services and their addresses.
    #[strum(to_string = "Services")]
    Services,
    /// The manifests that `check -f` reads.
    Files,
}

/// Everything that the code table says about a code.
#[derive(Debug)]
pub struct CodeEntry {
    /// The code's name, such as `PLB301`.
    pub name: &'static str,
    pub severity: Severity,
    /// The symptoms that this problem can cause. `explain` never presents it as the cause of any other symptom.
    pub symptoms: &'static [Symptom],
    properties: &'static [CodeProperty],
    /// The problem in a few words.
    pub title: &'static str,
    /// The cause and its effect, in Markdown.
    pub cause: &'static str,
    pub how_to_check: &'static str,
    pub fix: &'static str,
}

/// A property that makes the commands handle a code's findings specially. Most codes have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CodeProperty {
    /// If there is a finding with this code, `check` doesn't list the given check as passed.
    Fails(Check),
    /// The finding is based on what the allocator, the agents or the Pods have done so far. `check -f` omits the
    /// finding, because those components haven't acted on the files yet.
    Observed,
    /// The harm occurs when the files are applied, so `check -f` reports the finding even if the cluster already has
    /// it.
    HarmsOnApply,
    /// `check -f` can detect the problem from the files alone, so it reports the problem even to users who may not read
    /// the cluster.
    SelfContained,
    /// The finding's message is a list of remarks, which `check -f` compares one by one.
    ListsRemarks,
    /// The finding only describes the given symptom, so `explain` doesn't mention it as a second problem.
    Restates(Symptom),
    RestatesAnySymptom,
    /// `explain` prefers this finding to a general fault on some node, which may be unrelated.
    Specific,
    /// The node keeps its VIPs although it can't serve them, so `explain` fails for their Services.
    BreaksOwnedVips,
    /// The finding's message doesn't name its subject, so `explain` adds the subject.
    NeedsSubject,
    /// The problem has no effect yet, so the Service remains healthy.
    Latent,
    /// The finding is a note about a group or a node, and can explain why the Services of that group or node fail.
    /// Without this property, such a note is never linked to a Service.
    SharedNote,
    /// `vips` shows the finding's title as the state of the Service's VIPs.
    SetsVipState,
    /// The finding can describe a real failure, but has the severity `Note` so that it doesn't affect the exit code.
    /// The dashboard therefore colours it by its Service's health instead of by its severity.
    ReflectsHealth,
}

/// A check that `check` lists as passed, unless an error or warning [fails](CodeProperty::Fails) it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Check {
    KubernetesVersion,
    Allocator,
    Agents,
    OtherBalancers,
    Gossip,
    AgentConfigs,
    BgpSessions,
    ProxyArp,
    Groups,
    Allocation,
    Announcement,
}

/// All codes, in numerical order.
pub fn all_codes() -> impl Iterator<Item = FindingCode> {
    FindingCode::iter()
}

impl FindingCode {
    /// Returns the code's name, such as `PLB301`.
    pub const fn name(self) -> &'static str {
        self.entry().name
    }

    pub const fn title(self) -> &'static str {
        self.entry().title
    }

    pub(crate) fn has(self, property: CodeProperty) -> bool {
        self.entry().properties.contains(&property)
    }

    /// Returns the code's area, which its first digit determines.
    pub(crate) fn area(self) -> FindingArea {
        match self.name().as_bytes().get(3) {
            Some(b'1') => FindingArea::Installation,
            Some(b'2') => FindingArea::Nodes,
            Some(b'3') => FindingArea::Groups,
            Some(b'5') => FindingArea::Files,
            _ => FindingArea::Services,
        }
    }

    /// Returns the link to the code's documentation, such as `docs/codes.md#plb404`.
    pub fn docs_url(self) -> String {
        format!("docs/codes.md#{}", self.name().to_lowercase())
    }
}

/// Converts Markdown for a terminal: a link becomes its text, followed by the file.
pub fn markdown_to_text(markdown: &str) -> String {
    let mut text = String::new();
    let mut rest = markdown;
    while let Some((before, after)) = rest.split_once('[')
        && let Some((name, after)) = after.split_once("](")
        && let Some((target, after)) = after.split_once(')')
    {
        let _ = write!(text, "{before}{name} (docs/{target})");
        rest = after;
    }
    text + rest
}

/// Renders docs/codes.md.
pub fn render_codes_page() -> String {
    let mut page = String::from(
        "# Codes\n\n<!-- made by `make crds` -->\n\n`kubectl purelb check` reports these problems. `kubectl purelb \
         check --explain CODE` prints the same text.\n\n| Severity | Meaning |\n|---|---|\n",
    );
    for severity in [Severity::Error, Severity::Warning, Severity::Note] {
        let _ = writeln!(page, "| {} {severity} | {} |", severity.symbol(), severity.meaning());
    }

    page.push_str("\nThe examples assume the namespace `purelb`.\n");

    for section in FindingArea::iter() {
        let title = capitalize(&section.to_string());
        let _ = writeln!(page, "\n## {title}\n\n| Problem | Check and fix |\n|---|---|");

        for code in all_codes()
            .filter(|code| code.area() == section)
            .map(FindingCode::entry)
        {
            let symbol = code.severity.symbol();
            let name = code.name;
            let title = capitalize(code.title);
            let anchor = name.to_lowercase();
            let [cause, check, fix] = [code.cause, code.how_to_check, code.fix].map(|text| text.replace('|', "\\|"));
            let _ = writeln!(
                page,
                "| <a id=\"{anchor}\"></a>{symbol} **{name}: {title}.** {cause} | {check}<br>**Fix:** {fix} |"
            );
        }
    }

    page
}

fn capitalize(text: &str) -> String {
    let (first, rest) = text.split_at_checked(1).unwrap_or(("", text));
    first.to_ascii_uppercase() + rest
}
