//! Operations on short lists.

use std::str::FromStr;

/// The items in their order, without repetitions.
pub(crate) fn unique<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut unique = Vec::new();
    for item in items {
        if !unique.contains(&item) {
            unique.push(item);
        }
    }
    unique
}

/// Parses texts, and skips malformed ones.
pub(crate) fn parse_valid<'a, T: FromStr>(texts: impl IntoIterator<Item = &'a String>) -> impl Iterator<Item = T> {
    texts.into_iter().filter_map(|text| text.parse().ok())
}
