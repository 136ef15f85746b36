//! Converts other load balancers' per-neighbor route attributes to a ServiceGroup's `spec.routes`.

use crds::bgp::RouteAttributes;

use super::bgp::truncate_name;
use super::draft::ImportDraft;

/// The highest `prepend` that a ServiceGroup accepts.
pub(super) const MAX_PREPEND_COUNT: u64 = 10;

/// Whether a BGP neighbor receives a group's routes, and with which attributes.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct NeighborRoutes {
    /// The neighbor's name, or `None` for all other neighbors.
    pub(super) neighbor: Option<String>,
    /// The attributes of the routes, or `None` if the neighbor learns none of them.
    pub(super) attributes: Option<RouteAttributes>,
}

/// Whether a condition holds for none, some or all of a set of Services or routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MatchCoverage {
    None,
    Some,
    All,
}

/// Builds `spec.routes` for these neighbors. Returns `None` if all of them learn all routes without attributes.
pub(super) fn route_entries(
    origin: &str,
    learned: &[NeighborRoutes],
    draft: &mut ImportDraft,
) -> Option<Vec<RouteAttributes>> {
    let plain = RouteAttributes::default();
    let first = learned.first()?;
    if learned.iter().all(|routes| routes.attributes == first.attributes) {
        let entries: Vec<RouteAttributes> = first.attributes.clone().into_iter().collect();
        return Some(entries).filter(|entries| *entries != [plain]);
    }

    let mut entries: Vec<RouteAttributes> = Vec::new();
    let mut seen: Vec<&NeighborRoutes> = Vec::new();
    for routes in learned.iter().filter(|routes| routes.neighbor.is_some()) {
        if let Some(same) = seen.iter().find(|seen| seen.neighbor == routes.neighbor) {
            if same.attributes != routes.attributes {
                let name = routes.neighbor.as_deref().unwrap_or_default();
                let message = format!(
                    "several neighbors are called {name}, but they learned different routes. spec.routes has only the \
                     first neighbor's routes. Give the neighbors unique names in the LBNodeAgent, and add an entry for \
                     each"
                );
                draft.add_warning(origin, message);
            }
            continue;
        }
        seen.push(routes);

        let (Some(name), Some(attributes)) = (&routes.neighbor, &routes.attributes) else {
            continue;
        };
        let without_names = |entry: &RouteAttributes| RouteAttributes {
            neighbors: None,
            ..entry.clone()
        };
        if let Some(entry) = entries.iter_mut().find(|entry| without_names(entry) == *attributes) {
            entry.neighbors.get_or_insert_default().push(truncate_name(name));
        } else {
            entries.push(RouteAttributes {
                neighbors: Some(vec![truncate_name(name)]),
                ..attributes.clone()
            });
        }
    }

    // A neighbor uses the first entry that matches it, so the entry for all other neighbors goes last.
    let others = learned.iter().find(|routes| routes.neighbor.is_none());
    entries.extend(others.and_then(|others| others.attributes.clone()));
    Some(entries)
}

/// Merges the attributes of several advertisements of the same routes. The result has all communities, the highest
/// local preference and the shortest AS path.
pub(super) fn merge_attributes<'a>(advertised: impl IntoIterator<Item = &'a RouteAttributes>) -> RouteAttributes {
    let mut merged = RouteAttributes::default();
    let mut prepends = Vec::new();
    for attributes in advertised {
        for community in attributes.communities.iter().flatten() {
            let communities = merged.communities.get_or_insert_default();
            if !communities.contains(community) {
                communities.push(community.clone());
            }
        }
        merged.local_preference = merged.local_preference.max(attributes.local_preference);
        prepends.push(attributes.prepend);
    }
    merged.prepend = prepends.into_iter().min().flatten();
    merged
}

/// Converts a BGP community to the form that ServiceGroups use. Returns `None` if the text isn't a valid community.
pub(super) fn parse_community(text: &str) -> Option<String> {
    /// Names that other load balancers accept, and ServiceGroups do not.
    const COMMUNITY_ALIASES: [(&str, &str); 10] = [
        ("internet", "0:0"),
        ("planned-shut", "graceful-shutdown"),
        ("accept-own", "65535:1"),
        ("route-filter-translated-v4", "65535:2"),
        ("route-filter-v4", "65535:3"),
        ("route-filter-translated-v6", "65535:4"),
        ("route-filter-v6", "65535:5"),
        ("llgr-stale", "65535:6"),
        ("no-llgr", "65535:7"),
        ("no-export-sub-confed", "no-export-subconfed"),
    ];
    const WELL_KNOWN_COMMUNITIES: [&str; 6] = [
        "blackhole",
        "graceful-shutdown",
        "no-advertise",
        "no-export",
        "no-export-subconfed",
        "no-peer",
    ];

    let name = text.to_lowercase().replace('_', "-");
    if let Some((_, value)) = COMMUNITY_ALIASES.iter().find(|(known, _)| *known == name) {
        return Some((*value).to_owned());
    }
    if WELL_KNOWN_COMMUNITIES.contains(&name.as_str()) {
        return Some(name);
    }

    if let Ok(number) = text.parse::<u32>() {
        return Some(format!("{}:{}", number >> 16, number & 0xffff));
    }
    let text = text.strip_prefix("large:").unwrap_or(text);
    let parts: Vec<Option<u32>> = text.split(':').map(|part| part.parse().ok()).collect();
    let is_valid = match parts.as_slice() {
        [Some(high), Some(low)] => high.max(low) <= &0xffff,
        [Some(_), Some(_), Some(_)] => true,
        _ => false,
    };
    is_valid.then(|| text.to_owned())
}
