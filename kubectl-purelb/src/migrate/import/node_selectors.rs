//! Converts node selectors. Other load balancers accept a list of alternatives, but a ServiceGroup has a single
//! selector.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use kube::core::{Selector, SelectorExt as _};

use super::draft::ImportDraft;
use super::input::ExistingObjects;

const CONTROL_PLANE_LABELS: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];
const EXCLUDE_LABEL_ADVICE: &str = "Bellwether skips nodes labeled \
                                    node.kubernetes.io/exclude-from-external-load-balancers, which kubeadm sets on the \
                                    control plane: remove the label, or set ignoreExcludeLabel in an LBNodeAgent";

/// A selector requirement, as its key, operator and values.
type Requirement<'a> = (&'a str, &'a str, BTreeSet<&'a str>);

/// A selector's requirements, with `matchLabels` written as `In`.
pub(super) fn selector_requirements(selector: &LabelSelector) -> impl Iterator<Item = Requirement<'_>> {
    let labels = selector
        .match_labels
        .iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), "In", BTreeSet::from([value.as_str()])));
    let expressions = selector.match_expressions.iter().flatten().map(|requirement| {
        let values = requirement.values.iter().flatten().map(String::as_str);
        (&*requirement.key, &*requirement.operator, values.collect())
    });
    labels.chain(expressions)
}

pub(super) fn with_requirement(mut selector: LabelSelector, (key, operator, values): Requirement<'_>) -> LabelSelector {
    selector
        .match_expressions
        .get_or_insert_default()
        .push(LabelSelectorRequirement {
            key: key.to_owned(),
            operator: operator.to_owned(),
            values: (!values.is_empty()).then(|| values.into_iter().map(ToOwned::to_owned).collect()),
        });
    selector
}

/// Joins lists of alternative selectors. An empty list selects all nodes, so the result is empty if any list is.
pub(super) fn join_alternatives(lists: impl IntoIterator<Item = Vec<LabelSelector>>) -> Vec<LabelSelector> {
    let mut joined = Vec::new();
    for mut list in lists {
        if list.is_empty() {
            return list;
        }
        list.retain(|selector| !joined.contains(selector));
        joined.append(&mut list);
    }
    joined
}

/// Tries to merge alternative selectors into one valid selector that matches exactly the same nodes.
pub(super) fn merge_alternatives(alternatives: &[LabelSelector]) -> Option<LabelSelector> {
    let mut merged: Vec<LabelSelector> = Vec::new();
    for mut next in alternatives.iter().cloned() {
        while let Some((index, union)) = merged
            .iter()
            .enumerate()
            .find_map(|(index, other)| Some((index, merge_pair(other, &next)?)))
        {
            merged.remove(index);
            next = union;
        }
        merged.push(next);
    }

    let [only] = <[LabelSelector; 1]>::try_from(merged).ok()?;
    crds::selector::read("nodeSelector", &only).is_ok().then_some(only)
}

/// Merges two selectors if one includes the other, or if they differ only in the allowed values of one label.
fn merge_pair(first: &LabelSelector, second: &LabelSelector) -> Option<LabelSelector> {
    let [in_first, in_second] =
        [first, second].map(|selector| selector_requirements(selector).collect::<BTreeSet<_>>());
    let only_first: Vec<_> = in_first.difference(&in_second).collect();
    let only_second: Vec<_> = in_second.difference(&in_first).collect();

    match (only_first.as_slice(), only_second.as_slice()) {
        ([], _) => Some(first.clone()),
        (_, []) => Some(second.clone()),
        ([(key, "In", values)], [(other_key, "In", other_values)]) if key == other_key => {
            let mut requirements = &in_first & &in_second;
            requirements.insert((key, "In", values | other_values));
            Some(
                requirements
                    .into_iter()
                    .fold(LabelSelector::default(), with_requirement),
            )
        }
        _ => None,
    }
}

pub(super) fn requires_control_plane(selector: &LabelSelector) -> bool {
    selector_requirements(selector)
        .any(|(key, operator, _)| CONTROL_PLANE_LABELS.contains(&key) && matches!(operator, "In" | "Exists"))
}

/// Whether a selector requires the control plane's label, or matches only known Nodes that have it.
fn selects_only_control_plane(selector: &LabelSelector, existing: &ExistingObjects) -> bool {
    let Ok(parsed) = Selector::try_from(selector.clone()) else {
        return false;
    };
    let mut nodes = existing
        .node_labels
        .values()
        .filter(|labels| parsed.matches(labels))
        .peekable();
    requires_control_plane(selector)
        || nodes.peek().is_some()
            && nodes.all(|labels| CONTROL_PLANE_LABELS.iter().any(|key| labels.contains_key(*key)))
}

/// Warns about BGP sessions and pools that select only control plane nodes, because Bellwether usually doesn't use
/// those nodes.
pub(super) fn warn_of_control_plane(draft: &mut ImportDraft, existing: &ExistingObjects) {
    let is_limited = |selectors: &[LabelSelector]| {
        !selectors.is_empty()
            && selectors
                .iter()
                .all(|selector| selects_only_control_plane(selector, existing))
    };

    if draft.sessions.iter().any(|session| is_limited(&session.selectors)) {
        let message = format!(
            "a neighbor peers only with control plane nodes. If they are tainted, set the chart's bird.tolerations or \
             frr.tolerations, or no routing daemon runs there. {EXCLUDE_LABEL_ADVICE}"
        );
        draft.add_warning("LBNodeAgent bgp", message);
    }

    let pools = draft.pools.iter().filter(|pool| is_limited(&pool.node_selectors));
    for origin in pools.map(|pool| pool.origin.clone()).collect::<Vec<_>>() {
        draft.add_warning(
            origin,
            format!("only control plane nodes announce it. {EXCLUDE_LABEL_ADVICE}"),
        );
    }
}
