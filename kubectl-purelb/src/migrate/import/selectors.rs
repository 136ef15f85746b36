//! Label selectors and interface patterns.

use crds::selector::SelectorError;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt as _};

use super::tracked_field::InputField;
use crate::output::render::join_all;

/// Builds a regular expression that matches exactly these interface names.
pub(super) fn exact_name_regex(names: &[&str]) -> Option<String> {
    let escape = |c: char| {
        let is_plain = c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '@' | ':');
        (!is_plain).then_some('\\').into_iter().chain([c])
    };
    let escaped = names
        .iter()
        .map(|name| name.chars().flat_map(escape).collect::<String>());
    (!names.is_empty()).then(|| format!("^({})$", join_all(escaped, "|")))
}

/// Validates a selector for use as a ServiceGroup's `serviceSelector`. Returns `None` if it selects all Services, and
/// an error if ServiceGroups don't support it.
pub(super) fn to_service_selector(selector: LabelSelector) -> Result<Option<LabelSelector>, SelectorError> {
    match crds::selector::read("serviceSelector", &selector) {
        Ok(_) => Ok(Some(selector)),
        Err(SelectorError::Empty(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether a label selector matches an object. An invalid selector matches nothing, because the other load balancer
/// rejects it.
pub(super) fn selects_object(selector: &LabelSelector, object: &InputField) -> bool {
    let selector = Selector::try_from(selector.clone());
    selector.is_ok_and(|selector| selector.matches(&object.labels("metadata.labels")))
}
