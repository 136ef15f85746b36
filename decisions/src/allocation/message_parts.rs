//! Helpers that limit the length of lists and quoted text in messages. An event message can hold only 1 KiB, and users
//! control how many objects there are and what they contain.

use std::collections::BTreeSet;
use std::fmt;

use crds::event::truncate;
use crds::lbnode::MAX_TEXT_BYTES;
use crds::list::{Omission, format_list};
use crds::{Family, ServiceKey};
use ipnet::IpNet;

/// Maximum number of items that a message lists.
pub const MAX_LISTED: usize = 8;

/// Maximum number of bytes that a message quotes from an annotation's key or value.
const MAX_QUOTED_LEN: usize = 80;

pub(crate) fn truncate_quoted(text: &str) -> &str {
    text.get(..text.floor_char_boundary(MAX_QUOTED_LEN)).unwrap_or_default()
}

pub fn join_all<T: ToString>(items: impl IntoIterator<Item = T>, separator: &str) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(separator)
}

/// Joins the first [`MAX_LISTED`] items, with an ellipsis if there are more.
pub fn join_limited(items: &[impl fmt::Display], separator: &str) -> String {
    format_list(items, MAX_LISTED, separator, Omission::Ellipsis)
}

/// Joins the first few `subnets` of an IP family.
pub(crate) fn join_subnets(subnets: &BTreeSet<IpNet>, family: Family) -> String {
    let in_family = subnets.iter().filter(|subnet| Family::of(subnet.addr()) == family);
    format_list(in_family, MAX_LISTED, ", ", Omission::Ellipsis)
}

/// Truncates text that a node reported, for use in a message.
pub(crate) fn truncate_node_text(text: &str) -> String {
    truncate(text, MAX_TEXT_BYTES)
}

/// A list of Services, for use in a message about another Service. Services outside that Service's namespace are
/// counted but not named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedactedServices {
    named: Box<[ServiceKey]>,
    hidden_count: usize,
    has_more: bool,
}

impl RedactedServices {
    /// Takes the first [`MAX_LISTED`] entries of `services`, and hides the name of any that isn't in the same namespace
    /// as `service`.
    pub fn visible_to<'a>(service: &ServiceKey, services: impl IntoIterator<Item = &'a ServiceKey>) -> Self {
        let mut services = services.into_iter();
        let first: Vec<&ServiceKey> = services.by_ref().take(MAX_LISTED).collect();
        let visible = first.iter().filter(|other| other.namespace == service.namespace);
        let named: Box<[ServiceKey]> = visible.copied().cloned().collect();
        Self {
            hidden_count: first.len() - named.len(),
            named,
            has_more: services.next().is_some(),
        }
    }

    pub fn named(&self) -> &[ServiceKey] {
        &self.named
    }

    pub(crate) fn join(&self, separator: &str) -> String {
        let hidden = match self.hidden_count {
            0 => None,
            1 => Some("a Service in another namespace".to_owned()),
            count => Some(format!("{count} Services in other namespaces")),
        };

        let mut parts: Vec<String> = self.named.iter().map(ToString::to_string).collect();
        if self.has_more {
            parts.extend(hidden);
            parts.push("…".to_owned());
            return parts.join(separator);
        }

        let named = (!parts.is_empty()).then(|| parts.join(separator));
        join_all(named.into_iter().chain(hidden), " and ")
    }
}

impl fmt::Display for RedactedServices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.join(", "))
    }
}
