//! Renders reports as tables and text, or as JSON and YAML.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write as _};
use std::io::Write as _;

use anyhow::Context;
use crds::event::sanitize_line;
pub use crds::list::join_first;
pub(crate) use daemon::describe_causes;
pub(crate) use decisions::allocation::message_parts::join_all;
pub(crate) use decisions::diagnosis::nodes::{describe_dsr, describe_dsr_state};
use serde::Serialize;
use serde_json::{Value, json};

use super::word_wrap::wrap_line;

/// Output format of a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// Tables and text
    #[default]
    Table,
    /// Tables with more columns
    Wide,
    /// JSON
    Json,
    /// YAML
    Yaml,
    /// Names only, one per line
    Name,
}

impl OutputFormat {
    /// Whether the format is human-readable rather than machine-readable.
    pub(crate) const fn is_table(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }
}

/// A color, used if the terminal supports it. Its value is its ANSI code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextColor {
    /// Healthy.
    Green = 32,
    /// Needs attention.
    Yellow = 33,
    /// Something is broken.
    Red = 31,
    /// Less important than the rest.
    Gray = 90,
    /// A heading.
    Bold = 1,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct TextStyle {
    pub has_colors: bool,
    /// Whether tables have the extra columns of `-o wide`.
    pub is_wide: bool,
    /// The number of columns, or `None` if the output is not a terminal.
    pub terminal_width: Option<usize>,
}

impl TextStyle {
    pub fn paint(self, color: TextColor, text: &str) -> String {
        if !self.has_colors || text.is_empty() {
            return text.to_owned();
        }
        format!("\u{1b}[{}m{text}\u{1b}[0m", color as u8)
    }

    /// Formats a line of prose, with a final newline. In a terminal, it is word-wrapped with a hanging indent.
    pub(crate) fn paragraph(self, indent: usize, text: &str) -> String {
        let line = terminal_line(text);
        match self.terminal_width {
            Some(width) => wrap_line(line.trim_end(), width, indent) + "\n",
            None => line,
        }
    }
}

/// Result of a command.
pub trait Report: Serialize {
    /// The `kind` field of the JSON output.
    const KIND: &'static str;
    /// The `version` field of the JSON output. It is incremented when a field is removed or changes its meaning.
    const VERSION: u32 = 1;

    fn to_text(&self, style: TextStyle) -> String;

    /// Returns the names that `-o name` prints.
    fn object_names(&self) -> Vec<String> {
        Vec::new()
    }
}

/// A report with its kind and version.
#[derive(Serialize)]
struct ReportEnvelope<'a, R> {
    kind: &'static str,
    version: u32,
    #[serde(flatten)]
    report: &'a R,
}

/// # Errors
/// If the report cannot be serialized.
pub fn render_as<R: Report>(report: &R, format: OutputFormat, style: TextStyle) -> anyhow::Result<String> {
    let envelope = ReportEnvelope {
        kind: R::KIND,
        version: R::VERSION,
        report,
    };
    Ok(match format {
        OutputFormat::Table | OutputFormat::Wide => sanitize(&report.to_text(style)),
        OutputFormat::Json => to_json(&envelope)?,
        OutputFormat::Yaml => to_yaml(&envelope)?,
        OutputFormat::Name => report
            .object_names()
            .iter()
            .map(|name| sanitize_line(name) + "\n")
            .collect(),
    })
}

/// Whether a character must be escaped, because a terminal or a YAML parser would interpret it or YAML forbids it.
fn needs_escape(c: char) -> bool {
    let is_replaced = |c: char| matches!(sanitize_line(c.encode_utf8(&mut [0; 4])), Cow::Owned(_));
    matches!(c, '\u{feff}' | '\u{fffe}' | '\u{ffff}') || !matches!(c, ' '..='~') && is_replaced(c)
}

/// Serializes a value as JSON. Special characters in strings are escaped, so the result is also valid YAML.
fn to_json(value: &impl Serialize) -> anyhow::Result<String> {
    let mut escaped = String::new();
    for text in serde_json::to_string_pretty(value)?.split('\n') {
        for c in text.chars() {
            if needs_escape(c) {
                let _ = write!(escaped, "\\u{:04x}", u32::from(c));
            } else {
                escaped.push(c);
            }
        }
        escaped.push('\n');
    }
    Ok(escaped)
}

/// Serializes a value as YAML. If the value contains characters that YAML parsers treat as line breaks or that a
/// terminal would interpret, it is written as JSON instead, which is also valid YAML.
///
/// # Errors
/// If the value cannot be serialized.
pub(crate) fn to_yaml(value: &impl Serialize) -> anyhow::Result<String> {
    let value = serde_json::to_value(value)?;
    let text = serde_saphyr::to_string(&value)?;
    if text.chars().any(|c| c != '\n' && needs_escape(c)) {
        return to_json(&value);
    }
    Ok(text.trim_end_matches('\n').to_owned() + "\n")
}

/// Formats an object as a separate YAML document, with its top-level fields in the conventional order.
pub fn yaml_document(object: &Value) -> anyhow::Result<String> {
    let mut text = String::from("---\n");
    for field in ["apiVersion", "kind", "metadata", "spec"] {
        if let Some(value) = object.get(field) {
            let part = to_yaml(&json!({field: value}))?;
            // A field that was written as JSON can't be mixed with block-style fields, so write the whole object as
            // JSON.
            if part.starts_with('{') {
                return Ok(format!("---\n{}", to_json(object)?));
            }
            text.push_str(&part);
        }
    }
    Ok(text)
}

/// Sanitizes a text and turns it into one line with a final newline. The only escape sequences that remain are the
/// colors of [`TextStyle`].
pub(crate) fn terminal_line(text: &str) -> String {
    sanitize(&text.replace('\n', " ")) + "\n"
}

/// Appends a line to a text, with the same arguments as `format!`. Untrusted arguments cannot start a new line.
macro_rules! add_line {
    ($text:expr, $($arguments:tt)*) => {
        $text.push_str(&$crate::output::render::terminal_line(&format!($($arguments)*)))
    };
}
pub(crate) use add_line;

/// Formats any text as a single-line YAML comment.
pub fn yaml_comment(text: &impl Display) -> String {
    format!("# {}\n", sanitize_line(&text.to_string()))
}

/// Formats a command that the user can copy into a shell. Words with shell metacharacters are quoted.
pub fn shell_command(words: &[&str]) -> String {
    join_all(words.iter().map(|word| quote_word(&sanitize_line(word))), " ")
}

fn quote_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}

/// Annotations to add to a Service.
pub type AnnotationMap = BTreeMap<&'static str, String>;

/// Builds a `kubectl annotate` command, which changes a Service's annotations and nothing else.
///
/// The plugin never prints a partial Service manifest instead, because `kubectl apply` would remove the missing fields
/// from the Service, even with `--server-side`.
pub fn annotate_command(namespace: Option<&str>, name: &str, annotations: &AnnotationMap) -> String {
    let mut words = vec![format!("service/{name}")];
    words.extend(namespace.map(|namespace| format!("--namespace={namespace}")));
    words.extend(annotations.iter().map(|(key, value)| format!("{key}={value}")));

    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    format!("kubectl annotate --overwrite {}", shell_command(&words))
}

/// Prints a text from [`render_as`]. A closed pipe is not an error, because it only means that the reader has stopped
/// reading.
pub fn print_stdout(text: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        result => result.context("writing"),
    }
}

/// An error with its causes.
pub fn describe_error(error: &anyhow::Error) -> String {
    describe_causes(&**error)
}

/// Writes a message to standard error. No other code may write there. Continuation lines are indented, so that they
/// can't be mistaken for separate messages.
#[expect(clippy::print_stderr, reason = "everything else has to come through here")]
pub fn print_stderr(message: impl Display) {
    eprintln!("{}", sanitize(message.to_string().trim_end()).replace('\n', "\n  "));
}

/// Removes the characters that move a terminal's cursor or change the text direction, because objects and events are
/// untrusted input. Newlines and the colors of [`TextStyle`] are kept.
pub fn sanitize(text: &str) -> String {
    const COLOR_CODES: [&str; 6] = ["32m", "33m", "31m", "90m", "1m", "0m"];
    let mut escaped = String::new();
    for (index, part) in text.split("\u{1b}[").enumerate() {
        if index > 0 {
            let is_color = COLOR_CODES.iter().any(|color| part.starts_with(color));
            escaped.push_str(if is_color { "\u{1b}[" } else { " [" });
        }
        escaped.push_str(&join_all(part.split('\n').map(sanitize_line), "\n"));
    }
    escaped
}

/// A table with aligned columns.
#[derive(Debug, Default)]
pub struct TextTable {
    rows: Vec<(Vec<String>, Option<TextColor>)>,
    /// The column that gets a row's colour, if it isn't the last one.
    pub(crate) colored_column: Option<usize>,
}

impl TextTable {
    /// Creates a table. `heading` contains the column titles, separated by commas.
    pub fn new(heading: &str) -> Self {
        let heading = heading.split(", ").map(ToOwned::to_owned).collect();
        Self {
            rows: vec![(heading, Some(TextColor::Bold))],
            colored_column: None,
        }
    }

    pub fn add_row(&mut self, cells: impl IntoIterator<Item: AsRef<str>>) {
        self.add_colored_row(cells, None);
    }

    /// Adds a row with one coloured cell.
    pub(crate) fn add_colored_row(&mut self, cells: impl IntoIterator<Item: AsRef<str>>, color: Option<TextColor>) {
        let cells = cells.into_iter().map(|cell| sanitize_line(cell.as_ref()).into_owned());
        self.rows.push((cells.collect(), color));
    }

    fn column_widths(&self) -> Vec<usize> {
        let mut widths: Vec<usize> = Vec::new();
        for (cells, _) in &self.rows {
            widths.resize(widths.len().max(cells.len()), 0);
            for (width, cell) in widths.iter_mut().zip(cells) {
                *width = cell.chars().count().max(*width);
            }
        }
        widths
    }

    pub fn to_text(&self, style: TextStyle) -> String {
        let widths = self.column_widths();
        let mut text = String::new();
        for (row_index, (cells, color)) in self.rows.iter().enumerate() {
            let mut line = String::new();
            for (column, (cell, width)) in cells.iter().zip(&widths).enumerate() {
                let is_colored = row_index == 0 || column == self.colored_column.unwrap_or(cells.len() - 1);
                match color {
                    Some(color) if is_colored => line += &style.paint(*color, cell),
                    _ => line += cell,
                }
                line += &" ".repeat(width - cell.chars().count() + 2);
            }

            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Maps node names to short, unique names. Each name is cut at its first dot, unless that creates duplicates. If the
/// names are still long, the prefix that all of them share is removed too.
pub(crate) fn short_node_names<'a>(names: impl Iterator<Item = &'a String> + Clone) -> BTreeMap<String, String> {
    let host = |name: &'a String| name.split('.').next().unwrap_or(name);
    let are_unique = names.clone().map(host).collect::<BTreeSet<_>>().len() == names.clone().count();
    let hosts = names.clone().map(|name| if are_unique { host(name) } else { name });

    let first = hosts.clone().next().unwrap_or_default();
    let mut prefixes = first.rmatch_indices('-').filter_map(|(index, _)| first.get(..=index));
    let is_long = hosts.clone().count() > 1 && hosts.clone().any(|host| host.len() > 16);
    let prefix = prefixes.find(|prefix| is_long && hosts.clone().all(|host| host.starts_with(prefix)));
    let short = hosts.map(|host| host.replacen(prefix.unwrap_or_default(), "", 1));
    names.cloned().zip(short).collect()
}

/// Returns `text` if the condition holds, and an empty string otherwise.
pub(crate) fn text_if(condition: bool, text: impl Into<String>) -> String {
    if condition { text.into() } else { String::new() }
}

/// Formats a number of addresses. `u64::MAX` means that there are too many to count.
pub(crate) fn format_count(count: u64) -> String {
    match count {
        u64::MAX => "many".to_owned(),
        count => count.to_string(),
    }
}

/// A rate with about three digits and an SI prefix, such as `0.25`, `12` or `3.4M`.
pub(crate) fn format_rate(rate: f64) -> String {
    let (divisor, prefix) = [(1e9, "G"), (1e6, "M"), (1e3, "k")]
        .into_iter()
        .find(|(divisor, _)| rate >= *divisor)
        .unwrap_or((1.0, ""));
    let scaled = rate / divisor;
    let decimals = match scaled {
        ..=0.0 | 9.95.. => 0,
        1.0.. => 1,
        _ => 2,
    };
    format!("{scaled:.decimals$}{prefix}")
}

/// Formats a bit rate, such as `3.4 Mbit/s`.
pub(crate) fn format_bit_rate(rate: f64) -> String {
    append_unit(format_rate(rate), "bit/s")
}

/// Formats a size, such as `3.4 MB`.
#[expect(clippy::cast_precision_loss, reason = "the amount is rounded")]
pub(crate) fn format_bytes(bytes: u64) -> String {
    append_unit(format_rate(bytes as f64), "B")
}

fn append_unit(mut amount: String, unit: &str) -> String {
    amount.insert(amount.trim_end_matches(char::is_alphabetic).len(), ' ');
    amount + unit
}

/// One line for each request that failed.
pub(crate) fn failed_read_lines(failures: &[String], style: TextStyle) -> String {
    let symbol = style.paint(TextColor::Yellow, "?");
    let describe = |failure| style.paragraph(2, &format!("{symbol} not checked: {failure}"));
    failures.iter().map(describe).collect()
}

/// The placeholder for a missing value.
pub(crate) const DASH: &str = "–";

pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    let text = value.map(|value| value.to_string());
    text.filter(|text| !text.is_empty()).unwrap_or_else(|| DASH.to_owned())
}

/// Formats an age, such as `45s`, `3m20s` or `12h`. A second unit is added only if the first number is below 10.
pub fn format_age(seconds: i64) -> String {
    let seconds = seconds.max(0);
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, 1..=9) if seconds % 60 != 0 => format!("{minutes}m{}s", seconds % 60),
        (0, 0, _) => format!("{minutes}m"),
        (0, 1..=9, _) if minutes % 60 != 0 => format!("{hours}h{}m", minutes % 60),
        (0, _, _) => format!("{hours}h"),
        (1..=9, _, _) if hours % 24 != 0 => format!("{days}d{}h", hours % 24),
        _ => format!("{days}d"),
    }
}

/// Returns the suffix for a move's description that says how long the address was unreachable, if that is known.
pub(crate) fn outage_note(milliseconds: Option<u32>) -> String {
    milliseconds.map_or_else(String::new, |milliseconds| format!(", {milliseconds} ms outage"))
}

/// Describes why a VIP moved, given the cause that its new owner reports.
pub(crate) fn describe_move_cause(cause: &str) -> &str {
    match cause {
        "silent" => "owner unresponsive",
        "departed" => "owner's agent gone",
        "handed-over" => "handed over",
        "elected" => "new owner preferred",
        other => other,
    }
}

/// Formats a count with its noun, such as `1 Service` or `2 Services`.
pub fn pluralize(number: usize, noun: &str) -> String {
    if number == 1 {
        format!("1 {noun}")
    } else {
        let suffix = if noun.ends_with('s') { "es" } else { "s" };
        format!("{number} {noun}{suffix}")
    }
}

/// Draws a usage bar that is ten cells wide.
pub(crate) fn usage_bar(used: u64, total: u64) -> String {
    // Round up to show even the smallest use. Only a full pool has a full bar.
    let tenths = (u128::from(used) * 10).div_ceil(total.max(1).into());
    let filled = match total {
        0 => 0,
        _ if used >= total => 10,
        _ => usize::try_from(tenths.min(9)).unwrap_or(9),
    };
    format!("{}{}", "▇".repeat(filled), "░".repeat(10 - filled))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_and_usage_bars_are_compact() {
        for (seconds, expected) in [
            (-3, "0s"),
            (59, "59s"),
            (60, "1m"),
            (90, "1m30s"),
            (3_599, "59m"),
            (3_660, "1h1m"),
            (86_400, "1d"),
            (90_000, "1d1h"),
            (8_640_000, "100d"),
        ] {
            assert_eq!(format_age(seconds), expected);
        }

        assert_eq!(usage_bar(0, 0), "░░░░░░░░░░");
        assert_eq!(usage_bar(1, 1000), "▇░░░░░░░░░");
        assert_eq!(usage_bar(999, 1000), "▇▇▇▇▇▇▇▇▇░");
        assert_eq!(usage_bar(3, 3), "▇▇▇▇▇▇▇▇▇▇");
        assert_eq!(usage_bar(u64::MAX / 2, u64::MAX), "▇▇▇▇▇░░░░░");
    }

    #[test]
    fn sanitize_keeps_only_color_escapes() {
        let style = TextStyle {
            has_colors: true,
            ..TextStyle::default()
        };
        let painted = format!(
            "{}\n{}",
            style.paint(TextColor::Red, "a"),
            style.paint(TextColor::Bold, "b")
        );

        assert_eq!(sanitize(&painted), painted);
        for (text, expected) in [
            ("\u{1b}[2J\u{1b}[1;1Hall is well\r\n", " [2J [1;1Hall is well \n"),
            ("\u{1b}]0;title\u{7}", " ]0;title "),
            ("\u{9b}2J\u{1b}\u{1b}[2J", " 2J  [2J"),
            ("a\u{202e}b", "a b"),
        ] {
            assert_eq!(sanitize(text), expected);
        }
    }

    #[test]
    fn any_character_round_trips_on_one_line() {
        for c in ('\0'..='\u{3000}').chain(['\u{feff}', '\u{fffe}', '\u{1f980}']) {
            let text = format!("a: b{c}---{c}kind: x #");
            let object = json!({"kind": "Service", "metadata": {"annotations": {"key": text}}});
            for written in [to_yaml(&object), to_json(&object), yaml_document(&object)] {
                let written = written.unwrap();
                let parsed: Vec<Value> = serde_saphyr::from_multiple(&written).unwrap();
                assert_eq!(parsed, std::slice::from_ref(&object), "{c:?}: {written}");
                assert!(
                    written
                        .lines()
                        .all(|text| matches!(sanitize_line(text), Cow::Borrowed(_)) && !text.starts_with("kind: x")),
                    "{c:?}: {written:?}"
                );
            }

            let comment = yaml_comment(&text);
            assert_eq!(comment.lines().count(), 1, "{comment:?}");
            assert!(
                matches!(sanitize_line(comment.trim_end()), Cow::Borrowed(_)),
                "{comment:?}"
            );
        }
    }

    #[test]
    fn shell_command_quotes_special_words() {
        for (words, expected) in [
            (
                &["kubectl", "-n", "shop", "a.b/c=10.0.0.1,fd00::1"][..],
                "kubectl -n shop a.b/c=10.0.0.1,fd00::1",
            ),
            (
                &["echo", "$(reboot)", "it's", "", "a\nb"][..],
                r"echo '$(reboot)' 'it'\''s' '' 'a b'",
            ),
        ] {
            assert_eq!(shell_command(words), expected);
        }
    }

    #[test]
    fn table_aligns_columns_and_trims_lines() {
        let mut table = TextTable::new("A, LONG");
        table.add_row(["äöü…".to_owned(), String::new()]);
        table.add_row(["x".to_owned(), "y".to_owned()]);
        assert_eq!(table.to_text(TextStyle::default()), "A     LONG\näöü…\nx     y\n");
    }
}
