//! Searches logs and messages for a name or an address.

use std::net::IpAddr;

/// Whether a line contains a term, and not only as a part of a longer name or address.
pub(crate) fn contains_term(line: &str, term: &str) -> bool {
    line.match_indices(term).any(|(index, _)| {
        let before = line.get(..index).unwrap_or_default();
        let after = line.get(index + term.len()..).unwrap_or_default();
        is_term_boundary(term, before.chars().rev()) && is_term_boundary(term, after.chars())
    })
}

/// Whether a match of `term` ends at a word boundary on one side. `chars` yields the characters on that side, starting
/// with the nearest.
fn is_term_boundary(term: &str, mut chars: impl Iterator<Item = char>) -> bool {
    let may_continue = match chars.next() {
        Some(c) if c.is_ascii_alphanumeric() => return false,
        Some('.') => true,
        Some(':') => term.contains(':'),
        Some('-') => term.parse::<IpAddr>().is_err(),
        _ => false,
    };
    // Punctuation can end a sentence or continue a longer name, so check the character after it.
    !may_continue || chars.next().is_none_or(|c| !c.is_ascii_alphanumeric() && c != ':')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn term_does_not_match_inside_longer_name() {
        for (line, term, expected) in [
            ("taken over vip=10.0.0.1 from=a", "10.0.0.1", true),
            ("vip=10.0.0.10", "10.0.0.1", false),
            ("vip=110.0.0.1", "10.0.0.1", false),
            ("It has 10.0.0.1.", "10.0.0.1", true),
            ("10.0.0.1:80 and 10.0.0.1/24", "10.0.0.1", true),
            ("addresses=[10.0.0.1, 10.0.0.2]", "10.0.0.2", true),
            ("vip=fd00::1", "fd00::1", true),
            ("vip=fd00::1:2", "fd00::1", false),
            ("vip=fd00::12", "fd00::1", false),
            ("service=default/web addresses=[]", "default/web", true),
            ("{\"service\":\"default/web\"}", "default/web", true),
            ("service=default/web-2", "default/web", false),
            ("service=my-default/web", "default/web", false),
            ("", "default/web", false),
        ] {
            assert_eq!(contains_term(line, term), expected, "{term} in {line:?}");
        }
    }
}
