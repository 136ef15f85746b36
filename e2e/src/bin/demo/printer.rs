//! How the demo looks: headings, commands and what they print, colours where the terminal has them, and the summary.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

const LINE_WIDTH: usize = 100;
/// Longest time of a step, whatever its own deadlines are.
const STEP_TIMEOUT: Duration = Duration::from_mins(1);
/// Indentation of a step's output.
const OUTPUT_INDENT: &str = "   ";

/// The width of the longest reason of an event.
const REASON_WIDTH: usize = "AnnouncingNonLocal".len();

/// ANSI's "select graphic rendition" parameters.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AnsiStyle {
    /// Headings and commands.
    Bold,
    /// Text that can be skipped.
    Dim,
    /// VIPs, and what went well.
    Green,
    /// Nodes.
    Yellow,
    /// Prompts.
    Cyan,
    /// Failures.
    Red,
}

impl AnsiStyle {
    fn code(self) -> &'static str {
        match self {
            Self::Bold => "1",
            Self::Dim => "2",
            Self::Green => "32",
            Self::Yellow => "33",
            Self::Cyan => "36",
            Self::Red => "31",
        }
    }
}

pub(crate) struct DemoPrinter {
    use_color: bool,
    /// Words that stand out wherever they are printed.
    highlights: Vec<(String, AnsiStyle)>,
    started: Instant,
    /// Title, result and duration of each step.
    summary_rows: Vec<(String, String, Duration)>,
}

impl DemoPrinter {
    /// Standard output, in colours where it is a terminal and `NO_COLOR` is unset or empty.
    pub(crate) fn new() -> Self {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_some_and(|terminal| terminal == "dumb");
        Self {
            use_color: std::io::stdout().is_terminal() && !no_color && !is_dumb,
            highlights: Vec::new(),
            started: Instant::now(),
            summary_rows: Vec::new(),
        }
    }

    /// Makes a word stand out wherever it is printed from now on.
    pub(crate) fn highlight(&mut self, word: impl Into<String>, style: AnsiStyle) {
        self.highlights.push((word.into(), style));
    }

    pub(crate) fn paint(&self, style: AnsiStyle, text: &str) -> String {
        if self.use_color {
            format!("\x1b[{}m{text}\x1b[0m", style.code())
        } else {
            text.to_owned()
        }
    }

    #[expect(clippy::unused_self, reason = "whoever prints has been handed the screen")]
    pub(crate) fn print_line(&self, line: &str) {
        println!("{line}");
    }

    /// Shows one step: its heading, one sentence on what to look at, the work, and how long it took.
    ///
    /// The work returns what it found in a few words, for the summary.
    pub(crate) async fn run_step(
        &mut self,
        title: &str,
        explanation: &str,
        work: impl AsyncFnOnce(&mut Self) -> Result<String>,
    ) -> Result<()> {
        self.begin_step(title, explanation);
        let started = Instant::now();
        let result = tokio::time::timeout(STEP_TIMEOUT, work(self))
            .await
            .with_context(|| format!("not done within {} s", STEP_TIMEOUT.as_secs()))
            .flatten()
            .with_context(|| title.to_owned())?;
        self.end_step(title, result, started.elapsed());
        Ok(())
    }

    /// The heading of a step, and the sentence that says what to look at.
    pub(crate) fn begin_step(&self, title: &str, explanation: &str) {
        let heading = heading_rule(&format!("{}. {title}", self.summary_rows.len() + 1));
        println!("\n{}", self.paint(AnsiStyle::Bold, &heading));
        self.print_paragraph(explanation);
    }

    /// Prints wrapped text, and an empty line.
    pub(crate) fn print_paragraph(&self, text: &str) {
        for line in wrap_text(text, LINE_WIDTH - OUTPUT_INDENT.len()) {
            self.print_note(&line);
        }
        println!();
    }

    /// The end of a step that went well.
    pub(crate) fn end_step(&mut self, title: &str, result: String, elapsed: Duration) {
        let mark = self.paint(AnsiStyle::Green, "✓");
        let time = self.paint(AnsiStyle::Dim, &format!("({:.1} s)", elapsed.as_secs_f64()));
        println!("{OUTPUT_INDENT}{mark} {} {time}", self.apply_highlights(&result));
        self.summary_rows.push((title.to_owned(), result, elapsed));
    }

    /// A command, as if typed on a host of the lab.
    pub(crate) fn print_command(&self, host: &str, print_command: &str) {
        let prompt = self.paint(AnsiStyle::Cyan, &format!("{host}$"));
        println!("{OUTPUT_INDENT}{prompt} {}", self.paint(AnsiStyle::Bold, print_command));
    }

    /// Prints the output of a command, or a table, and an empty line.
    pub(crate) fn print_output<Line: AsRef<str>>(&self, lines: impl IntoIterator<Item = Line>) {
        for line in lines {
            println!("{OUTPUT_INDENT}{}", self.apply_highlights(line.as_ref().trim_end()));
        }
        println!();
    }

    /// Prints an event as `kubectl describe` does, without its type, age and reporter.
    pub(crate) fn print_event(&self, reason: &str, message: &str) {
        for (number, line) in wrap_text(message, LINE_WIDTH - OUTPUT_INDENT.len() - REASON_WIDTH - 1)
            .iter()
            .enumerate()
        {
            let reason = if number == 0 { reason } else { "" };
            println!(
                "{OUTPUT_INDENT}{reason:width$} {}",
                self.apply_highlights(line),
                width = REASON_WIDTH
            );
        }
    }

    /// Prints what has just happened.
    pub(crate) fn print_note(&self, text: &str) {
        println!("{OUTPUT_INDENT}{}", self.apply_highlights(text));
    }

    /// The table of all steps, and the time it took.
    pub(crate) fn print_summary(&self) {
        println!("\n{}", self.paint(AnsiStyle::Bold, &heading_rule("Summary")));
        let widest = self.summary_rows.iter().map(|(title, ..)| title.chars().count()).max();
        let widest = widest.unwrap_or_default();

        for (number, (title, result, elapsed)) in self.summary_rows.iter().enumerate() {
            let result = wrap_text(result, LINE_WIDTH - OUTPUT_INDENT.len() - widest - 15);
            for (line, result) in result.iter().enumerate() {
                let (title, time) = match line {
                    0 => (
                        format!("{:>2}. {title}", number + 1),
                        format!("{:>5.1} s", elapsed.as_secs_f64()),
                    ),
                    _ => (String::new(), String::new()),
                };

                let time = self.paint(AnsiStyle::Dim, &format!("{time:7}"));
                println!(
                    "{title:width$}  {time}  {}",
                    self.apply_highlights(result),
                    width = widest + 4
                );
            }
        }

        let total = self.started.elapsed().as_secs_f64();
        println!(
            "\n{}",
            self.paint(
                AnsiStyle::Green,
                &format!("Everything shown was checked. {total:.0} s.")
            )
        );
    }

    pub(crate) fn print_failure(&self, error: &anyhow::Error) {
        let text = format!("✗ Failed: {error:#}");
        let lines = text.lines().flat_map(|line| wrap_text(line, LINE_WIDTH));
        println!();
        for line in lines {
            println!("{}", self.paint(AnsiStyle::Red, &line));
        }
    }

    fn apply_highlights(&self, text: &str) -> String {
        if !self.use_color {
            return text.to_owned();
        }
        self.highlights.iter().fold(text.to_owned(), |text, (word, style)| {
            replace_words(&text, word, &self.paint(*style, word))
        })
    }
}

/// A line across the screen with a title in it.
fn heading_rule(title: &str) -> String {
    let heading = format!("── {title} ");
    let rest = LINE_WIDTH.saturating_sub(heading.chars().count());
    heading + &"─".repeat(rest)
}

/// Replaces `word` where it is no part of a longer word: `m` is a node, and not the one in `from`.
fn replace_words(text: &str, word: &str, replacement: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(index) = rest.find(word) {
        let (before, from_match) = rest.split_at(index);
        let after = from_match.strip_prefix(word).unwrap_or_default();
        let is_whole_word = !before.ends_with(is_word_char) && !after.starts_with(is_word_char);
        out.push_str(before);
        out.push_str(if is_whole_word { replacement } else { word });
        rest = after;
    }
    out + rest
}

/// `.` ends sentences as well; what matters is that 10.31.188.1 is not found in 10.31.188.100.
fn is_word_char(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '-' | '_' | '\x1b' | '[')
}

/// Breaks a text into lines of at most `width` characters between its words.
fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        if let Some(line) = lines.last_mut() {
            if line.is_empty() {
                word.clone_into(line);
                continue;
            }
            if line.chars().count() + 1 + word.chars().count() <= width {
                line.push(' ');
                line.push_str(word);
                continue;
            }
        }
        lines.push(word.to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replace_words_matches_whole_words() {
        for (name, text, expected) in [
            ("alone", "m", "<m>"),
            ("part of another", "from w11m m-pod2", "from w11m m-pod2"),
            ("twice, and at the end", "m, then m.", "<m>, then <m>."),
        ] {
            assert_eq!(replace_words(text, "m", "<m>"), expected, "{name}");
        }
        assert_eq!(replace_words("10.31.188.100", "10.31.188.1", "x"), "10.31.188.100");
        assert_eq!(replace_words("10.31.188.64/16", "10.31.188.64", "x"), "x/16");
    }

    #[test]
    fn lines_break_between_words() {
        for (name, text, expected) in [
            ("short", "one two", &["one two"][..]),
            ("long", "one two three", &["one two", "three"]),
            ("a word too long", "one enormously", &["one", "enormously"]),
            ("nothing", "", &[""]),
        ] {
            assert_eq!(wrap_text(text, 8), expected, "{name}");
        }
    }
}
