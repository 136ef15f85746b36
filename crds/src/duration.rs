//! Parses the durations in resources and settings, such as `500ms` or `1m30s`.

use std::time::Duration;

/// Parses a non-negative duration in Go's syntax: either `0`, or a sequence of decimal numbers that each have a unit
/// (`ns`, `us`, `ms`, `s`, `m` or `h`), such as `1m30s`. Unlike Go, this parser also accepts `d` for days.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    match rest {
        "" => return None,
        "0" => return Some(Duration::ZERO),
        _ => {}
    }

    let mut total = Duration::ZERO;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (digits, tail) = rest.split_at_checked(end)?;
        let length = tail
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(tail.len());
        let (unit, tail) = tail.split_at_checked(length)?;

        let seconds = match unit {
            "ns" => 1e-9,
            "us" | "µs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            "d" => 86_400.0,
            _ => return None,
        };

        let number: f64 = digits.parse().ok()?;
        total = total.checked_add(Duration::try_from_secs_f64(number * seconds).ok()?)?;
        rest = tail;
    }
    Some(total)
}

/// Like [`parse_duration`], but also accepts a plain integer, which is read as seconds.
pub fn parse_seconds_or_duration(text: &str) -> Option<Duration> {
    let seconds = text.parse().ok().map(Duration::from_secs);
    seconds.or_else(|| parse_duration(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn go_durations_parse() {
        for (text, expected) in [
            ("100ms", Some(100)),
            ("1s", Some(1000)),
            ("1m30s", Some(90_000)),
            ("1.5s", Some(1500)),
            ("1d1h", Some(90_000_000)),
            ("", None),
            ("5", None),
            ("ms", None),
            ("5 parsecs", None),
            ("0", Some(0)),
            ("fast", None),
        ] {
            assert_eq!(parse_duration(text), expected.map(Duration::from_millis), "{text}");
        }
    }

    proptest! {
        #[test]
        fn duration_parser_never_panics(text in ".{0,20}") {
            let _ = parse_seconds_or_duration(&text);
        }
    }
}
