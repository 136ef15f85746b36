//! Word-wraps lines for a terminal. A command is never split, so that it can be copied.

/// The programs that messages tell users to run.
const PROGRAMS: [&str; 9] = [
    "kubectl", "helm", "ip", "nft", "arping", "ndisc6", "curl", "sysctl", "modprobe",
];
/// These words mark the end of a command in a message. No suggested command has one of them as an argument.
const PROSE_WORDS: [&str; 12] = [
    "and", "or", "on", "first", "says", "shows", "explains", "checks", "connects", "has", "there", "to",
];

/// Wraps a line to `width` columns, and indents its continuations. A longer word or command gets a line of its own.
pub(crate) fn wrap_line(line: &str, width: usize, indent: usize) -> String {
    let mut text = String::new();
    let mut column = 0;
    for (index, part) in unbreakable_parts(line).iter().enumerate() {
        let length = visible_length(part);
        if column > indent && length > 0 && column + 1 + length > width {
            text.push('\n');
            text.push_str(&" ".repeat(indent));
            column = indent;
        } else if index > 0 {
            text.push(' ');
            column += 1;
        }
        text.push_str(part);
        column += length;
    }
    text
}

/// Splits a line at spaces, except inside commands and backticks.
fn unbreakable_parts(line: &str) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    let mut is_in_command = false;
    for word in line.split(' ') {
        let is_quoted = |part: &str| {
            let is_open = |quote| part.matches(quote).count() % 2 == 1;
            // A shell escapes a single quote as '\''.
            is_open('`') || is_in_command && part.replace("\\'", "").matches('\'').count() % 2 == 1
        };
        let continues_command =
            |part: &str| is_in_command && !part.ends_with(['.', ',', ':', ')', '`']) && !PROSE_WORDS.contains(&word);

        match parts.last_mut() {
            Some(part) if is_quoted(part) || continues_command(part) => {
                part.push(' ');
                part.push_str(word);
            }
            _ => {
                is_in_command = PROGRAMS.contains(&word.trim_start_matches('('));
                parts.push(word.to_owned());
            }
        }
    }
    parts
}

/// The number of characters, without colour codes.
fn visible_length(text: &str) -> usize {
    let mut parts = text.split('\u{1b}');
    let first = parts.next().unwrap_or_default();
    let others = parts.map(|part| part.split_once('m').map_or(part, |(_, visible)| visible));
    others.chain([first]).map(|part| part.chars().count()).sum()
}
