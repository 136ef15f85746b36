//! Formats lists for messages. Users control how many objects there are, so a message names only the first few.

/// How a list shows that it leaves items out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omission {
    /// `a, b, 3 more`
    Count,
    /// `a, b, …`. The text stays the same when the list grows, so a stored message needn't be rewritten.
    Ellipsis,
}

/// Joins the first `limit` items. If there are more, a last item says so.
pub fn format_list<T: ToString>(
    items: impl IntoIterator<Item = T>,
    limit: usize,
    separator: &str,
    omission: Omission,
) -> String {
    let mut items = items.into_iter();
    let mut texts: Vec<String> = items.by_ref().take(limit).map(|item| item.to_string()).collect();
    match (items.count(), omission) {
        (0, _) => {}
        (more, Omission::Count) => texts.push(format!("{more} more")),
        (_, Omission::Ellipsis) => texts.push("…".to_owned()),
    }
    texts.join(separator)
}

/// Joins the first `limit` items, and adds how many more there are.
pub fn join_first<T: ToString>(items: impl IntoIterator<Item = T>, limit: usize, separator: &str) -> String {
    format_list(items, limit, separator, Omission::Count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_list_above_the_limit_shows_an_omission() {
        for (length, counted, with_ellipsis) in [(0, "", ""), (2, "1, 2", "1, 2"), (5, "1, 2, 3 more", "1, 2, …")] {
            assert_eq!(join_first(1..=length, 2, ", "), counted);
            assert_eq!(format_list(1..=length, 2, ", ", Omission::Ellipsis), with_ellipsis);
        }
    }
}
