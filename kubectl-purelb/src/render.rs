//! How reports are shown: tables for people, JSON and YAML for programs.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::io::Write as _;

use anyhow::Context;
use crds::event::line;
use serde::Serialize;
use serde_json::{Value, json};

/// Output format of a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Tables and text
    #[default]
    Table,
    /// Tables with more columns
    Wide,
    /// JSON
    Json,
    /// YAML
    Yaml,
    /// Only names, one on each line
    Name,
}

/// A colour, where the terminal has any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Colour {
    /// All is well.
    Green,
    /// Something is to be looked at.
    Yellow,
    /// Something is broken.
    Red,
    /// Less important than the rest.
    Grey,
    /// A heading.
    Bold,
}

/// How text is written.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ink {
    /// With colours.
    pub has_colours: bool,
    /// With more columns.
    pub is_wide: bool,
}

impl Ink {
    /// A text in a colour.
    pub fn paint(self, colour: Colour, text: &str) -> String {
        if !self.has_colours || text.is_empty() {
            return text.to_owned();
        }
        let code = match colour {
            Colour::Green => "32",
            Colour::Yellow => "33",
            Colour::Red => "31",
            Colour::Grey => "90",
            Colour::Bold => "1",
        };
        format!("\u{1b}[{code}m{text}\u{1b}[0m")
    }
}

/// Result of a verb.
pub trait Report: Serialize {
    /// Its kind in JSON.
    const KIND: &'static str;
    /// Version of its JSON. It is raised when a field is removed or changes its meaning.
    const VERSION: u32 = 1;

    /// Renders the report as text.
    fn text(&self, ink: Ink) -> String;

    /// The names of the objects in it.
    fn names(&self) -> Vec<String> {
        Vec::new()
    }
}

/// A report with what says how to read it.
#[derive(Serialize)]
struct Envelope<'a, R> {
    /// Its kind.
    kind: &'static str,
    version: u32,
    #[serde(flatten)]
    report: &'a R,
}

/// A report in a format.
///
/// # Errors
/// When it cannot be written as JSON or YAML, which does not happen.
pub fn render<R: Report>(report: &R, format: Format, ink: Ink) -> anyhow::Result<String> {
    let envelope = Envelope {
        kind: R::KIND,
        version: R::VERSION,
        report,
    };
    Ok(match format {
        Format::Table | Format::Wide => harmless(&report.text(ink)),
        Format::Json => to_json(&envelope)?,
        Format::Yaml => to_yaml(&envelope)?,
        Format::Name => report
            .names()
            .iter()
            .fold(String::new(), |text, name| text + &line(name) + "\n"),
    })
}

/// Whether a terminal or a YAML parser acts on a letter, or YAML does not allow it as it is.
fn is_wild(letter: char) -> bool {
    let is_replaced = |letter: char| matches!(line(letter.encode_utf8(&mut [0; 4])), Cow::Owned(_));
    matches!(letter, '\u{feff}' | '\u{fffe}' | '\u{ffff}') || !matches!(letter, ' '..='~') && is_replaced(letter)
}

/// JSON that is YAML as well: in its strings such letters are escaped.
fn to_json(value: &impl Serialize) -> anyhow::Result<String> {
    let mut safe = String::new();
    for text in serde_json::to_string_pretty(value)?.split('\n') {
        for letter in text.chars() {
            if is_wild(letter) {
                let _ = write!(safe, "\\u{:04x}", u32::from(letter));
            } else {
                safe.push(letter);
            }
        }
        safe.push('\n');
    }
    Ok(safe)
}

/// YAML for the API server and for people. A value with characters that YAML parsers take for line ends, or that a terminal acts on, is
/// written as JSON, which is YAML as well.
///
/// # Errors
/// When the value cannot be written, which does not happen.
pub(crate) fn to_yaml(value: &impl Serialize) -> anyhow::Result<String> {
    let value = serde_json::to_value(value)?;
    let text = serde_saphyr::to_string(&value)?;
    if text.chars().any(|letter| letter != '\n' && is_wild(letter)) {
        return to_json(&value);
    }
    Ok(text.trim_end_matches('\n').to_owned() + "\n")
}

/// An object as a YAML document of its own, with its fields in the order in which people write them.
pub fn document(object: &Value) -> anyhow::Result<String> {
    let mut text = String::from("---\n");
    for field in ["apiVersion", "kind", "metadata", "spec"] {
        if let Some(value) = object.get(field) {
            let part = to_yaml(&json!({field: value}))?;
            // Fields in braces cannot stand beside others: then the whole object is JSON.
            if part.starts_with('{') {
                return Ok(format!("---\n{}", to_json(object)?));
            }
            text.push_str(&part);
        }
    }
    Ok(text)
}

/// A text on one line that ends there, with the colours of [`Ink`]: whatever its parts are.
pub(crate) fn one_line(text: &str) -> String {
    harmless(&text.replace('\n', " ")) + "\n"
}

/// Adds a line to a text, formatted as by `format!`. What others wrote begins no line of its own by it.
macro_rules! add_line {
    ($text:expr, $($arguments:tt)*) => {
        $text.push_str(&$crate::render::one_line(&format!($($arguments)*)))
    };
}
pub(crate) use add_line;

/// A YAML comment of one line, whatever is in the text.
pub fn comment(text: &impl Display) -> String {
    format!("# {}\n", line(&text.to_string()))
}

/// A command to copy into a shell. Words with characters that a shell acts on are quoted.
pub fn command(words: &[&str]) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./:=,@+".contains(letter);
    let quoted = |word: &&str| {
        let word = line(word);
        if !word.is_empty() && word.chars().all(is_plain) {
            word.into_owned()
        } else {
            format!("'{}'", word.replace('\'', "'\\''"))
        }
    };
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// The command that writes annotations of a Service, and nothing else of it.
///
/// No verb prints a Service with only some fields: `kubectl apply` removes the other fields from the Service, also with `--server-side`.
pub fn annotate_command(namespace: Option<&str>, name: &str, annotations: &BTreeMap<&'static str, String>) -> String {
    let mut words = vec![format!("service/{name}")];
    words.extend(namespace.map(|namespace| format!("--namespace={namespace}")));
    words.extend(annotations.iter().map(|(key, value)| format!("{key}={value}")));

    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    format!("kubectl annotate --overwrite {}", command(&words))
}

/// Writes a text that [`render`] made to the standard output. A reader that has seen enough closes the pipe: that is no error.
///
/// # Errors
/// When it cannot be written.
pub fn print(text: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        result => result.context("writing"),
    }
}

/// Writes a message to the standard error: the only place that does. Further lines of the message are indented, so that none of them
/// passes for a message of its own.
#[expect(clippy::print_stderr, reason = "everything else has to come through here")]
pub fn tell(message: impl Display) {
    eprintln!("{}", harmless(message.to_string().trim_end()).replace('\n', "\n  "));
}

/// A text without what moves the cursor of a terminal or turns the direction of writing, but for lines and the colours of [`Ink`]: whoever
/// may write an object or an event decides what is in it.
pub fn harmless(text: &str) -> String {
    const COLOURS: [&str; 6] = ["32m", "33m", "31m", "90m", "1m", "0m"];
    let mut parts = text.split("\u{1b}[");
    let lines = |text: &str| text.split('\n').map(line).collect::<Vec<_>>().join("\n");
    let mut safe = lines(parts.next().unwrap_or_default());
    for part in parts {
        safe.push_str(if COLOURS.iter().any(|colour| part.starts_with(colour)) {
            "\u{1b}["
        } else {
            " ["
        });
        safe.push_str(&lines(part));
    }
    safe
}

/// Rows with columns that stand below each other.
#[derive(Debug, Default)]
pub struct Table {
    rows: Vec<(Vec<String>, Option<Colour>)>,
}

impl Table {
    /// A table with a heading.
    pub fn new(heading: &[&str]) -> Self {
        let heading = heading.iter().map(|text| (*text).to_owned()).collect();
        Self {
            rows: vec![(heading, Some(Colour::Bold))],
        }
    }

    /// Adds a row.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.painted(cells, None);
    }

    /// Adds a row whose last cell has a colour.
    pub(crate) fn painted(&mut self, cells: impl IntoIterator<Item = String>, colour: Option<Colour>) {
        let cells = cells.into_iter().map(|cell| line(&cell).into_owned());
        self.rows.push((cells.collect(), colour));
    }

    /// How many rows there are below the heading.
    pub const fn len(&self) -> usize {
        self.rows.len().saturating_sub(1)
    }

    /// Whether there is no row below the heading.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The text.
    pub fn text(&self, ink: Ink) -> String {
        let mut widths: Vec<usize> = Vec::new();
        for (cells, _) in &self.rows {
            for (column, cell) in cells.iter().enumerate() {
                let width = cell.chars().count();
                match widths.get_mut(column) {
                    Some(known) => *known = (*known).max(width),
                    None => widths.push(width),
                }
            }
        }
        let mut text = String::new();
        for (number, (cells, colour)) in self.rows.iter().enumerate() {
            let mut line = String::new();
            for (column, cell) in cells.iter().enumerate() {
                let is_last = column + 1 == cells.len();
                let shown = match colour {
                    Some(colour) if is_last || number == 0 => ink.paint(*colour, cell),
                    _ => cell.clone(),
                };
                line.push_str(&shown);
                if !is_last {
                    let width = widths.get(column).copied().unwrap_or_default();
                    let fill = width.saturating_sub(cell.chars().count()) + 2;
                    line.push_str(&" ".repeat(fill));
                }
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// A cell of many: the first few of a list.
pub fn some<T: ToString>(items: impl IntoIterator<Item = T>, most: usize, separator: &str) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    let more = items.len().saturating_sub(most);
    let mut shown: Vec<String> = items.into_iter().take(most).collect();
    if more > 0 {
        shown.push(format!("{more} more"));
    }
    shown.join(separator)
}

/// A dash where there is nothing.
pub(crate) fn or_dash(text: Option<impl Into<String>>) -> String {
    text.map(Into::into)
        .filter(|text: &String| !text.is_empty())
        .unwrap_or_else(|| "–".to_owned())
}

/// A length of time as people say it: the largest unit, and the next one where it is small.
pub fn age(seconds: i64) -> String {
    let seconds = seconds.max(0);
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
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

/// How many: `1 Service`, `2 Services`.
pub fn count(number: usize, one: &str) -> String {
    if number == 1 {
        format!("1 {one}")
    } else {
        let end = if one.ends_with('s') { "es" } else { "s" };
        format!("{number} {one}{end}")
    }
}

/// A bar of ten cells.
pub(crate) fn bar(used: u64, all: u64) -> String {
    let full = if all == 0 {
        0
    } else {
        // Show even the smallest use.
        let tenths = u128::from(used).saturating_mul(10).div_ceil(u128::from(all));
        usize::try_from(tenths.min(10)).unwrap_or(10)
    };
    let full = if full == 10 && used < all { 9 } else { full };
    format!("{}{}", "▇".repeat(full), "░".repeat(10 - full))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_bars_are_short_and_not_wrong() {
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
            assert_eq!(age(seconds), expected);
        }
        assert_eq!(bar(0, 0), "░░░░░░░░░░");
        assert_eq!(bar(1, 1000), "▇░░░░░░░░░");
        assert_eq!(bar(999, 1000), "▇▇▇▇▇▇▇▇▇░");
        assert_eq!(bar(3, 3), "▇▇▇▇▇▇▇▇▇▇");
        assert_eq!(bar(u64::MAX / 2, u64::MAX), "▇▇▇▇▇░░░░░");
    }

    #[test]
    fn nothing_in_a_text_writes_into_the_terminal_but_our_colours() {
        let ink = Ink {
            has_colours: true,
            ..Ink::default()
        };
        let painted = format!("{}\n{}", ink.paint(Colour::Red, "a"), ink.paint(Colour::Bold, "b"));
        assert_eq!(harmless(&painted), painted);
        for (text, expected) in [
            ("\u{1b}[2J\u{1b}[1;1Hall is well\r\n", " [2J [1;1Hall is well \n"),
            ("\u{1b}]0;title\u{7}", " ]0;title "),
            ("\u{9b}2J\u{1b}\u{1b}[2J", " 2J  [2J"),
            ("a\u{202e}b", "a b"),
        ] {
            assert_eq!(harmless(text), expected);
        }
    }

    #[test]
    fn a_value_with_any_letter_is_one_line_of_yaml_and_json_and_reads_as_it_was() {
        for letter in ('\0'..='\u{3000}').chain(['\u{feff}', '\u{fffe}', '\u{1f980}']) {
            let text = format!("a: b{letter}---{letter}kind: x #");
            let object = json!({"kind": "Service", "metadata": {"annotations": {"key": text}}});
            for written in [to_yaml(&object), to_json(&object), document(&object)] {
                let written = written.unwrap();
                let read: Vec<Value> = serde_saphyr::from_multiple(&written).unwrap();
                assert_eq!(read, std::slice::from_ref(&object), "{letter:?}: {written}");
                assert!(
                    written
                        .lines()
                        .all(|text| matches!(line(text), Cow::Borrowed(_)) && !text.starts_with("kind: x")),
                    "{letter:?}: {written:?}"
                );
            }
            let comment = comment(&text);
            assert_eq!(comment.lines().count(), 1, "{comment:?}");
            assert!(matches!(line(comment.trim_end()), Cow::Borrowed(_)), "{comment:?}");
        }
    }

    #[test]
    fn a_command_has_the_words_that_it_was_made_of() {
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
            assert_eq!(command(words), expected);
        }
    }

    #[test]
    fn columns_stand_below_each_other_and_lines_end_with_text() {
        let mut table = Table::new(&["A", "LONG"]);
        table.row(["äöü…".to_owned(), String::new()]);
        table.row(["x".to_owned(), "y".to_owned()]);
        assert_eq!(table.text(Ink::default()), "A     LONG\näöü…\nx     y\n");
    }
}
