//! The codes of all findings, each with its explanation. `check --explain` prints it, and docs/codes.md is made from
//! it.

use std::fmt::Write as _;

use strum::IntoEnumIterator as _;

use super::model::{FindingArea, FindingCode, Severity, area_of_code};

/// Each entry has a name, a severity, the symptoms that the problem can cause, a title, the cause, a check and a fix.
macro_rules! codes {
    ($($name:ident $severity:ident [$($symptom:ident),*]
       $title:literal $cause:literal $see:literal $fix:literal;)*) => {
        $(
            #[doc = $title]
            pub const $name: $crate::finding::FindingCode = $crate::finding::FindingCode {
                name: stringify!($name),
                severity: $crate::finding::Severity::$severity,
                symptoms: &[$($crate::cluster_view::Symptom::$symptom),*],
                title: $title,
                cause: $cause,
                how_to_check: $see,
                fix: $fix,
            };
        )*
        pub(super) const LIST: &[$crate::finding::FindingCode] = &[$($name),*];
    };
}

mod allocation;
mod announcing;
mod files;
mod groups;
mod installation;
mod nodes;

pub use allocation::*;
pub use announcing::*;
pub use files::*;
pub use groups::*;
pub use installation::*;
pub use nodes::*;

/// All codes, in numerical order.
pub fn all_codes() -> impl Iterator<Item = &'static FindingCode> {
    let lists = [
        installation::LIST,
        nodes::LIST,
        groups::LIST,
        allocation::LIST,
        announcing::LIST,
        files::LIST,
    ];
    lists.into_iter().flatten()
}

impl FindingCode {
    /// Such as `docs/codes.md#plb404`.
    pub fn docs_url(&self) -> String {
        format!("docs/codes.md#{}", self.name.to_lowercase())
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

/// docs/codes.md.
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

        for code in all_codes().filter(|code| area_of_code(code.name) == section) {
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
