//! Parses a ServiceGroup's `interface` field, which is either an interface name or a regular expression.

use regex::Regex;

/// Whether `pattern` is meant as an exact interface name rather than a regular expression. For example, `eth1` must not
/// match `eth10` or `veth1a`, even on a node that has no `eth1`.
pub fn is_plain_name(pattern: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_');
    pattern.chars().all(is_plain) && pattern.ends_with(|letter: char| letter.is_ascii_digit())
}

/// Compiles an interface pattern. A list of plain names, such as `eth1|ens19`, is anchored so that each name must match
/// exactly.
pub(crate) fn parse_pattern(pattern: &str) -> Option<Regex> {
    let inner = pattern.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    if inner.unwrap_or(pattern).split('|').all(is_plain_name) {
        return Regex::new(&format!("^(?:{pattern})$")).ok();
    }
    Regex::new(pattern).ok()
}
