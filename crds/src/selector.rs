//! Label selectors in ServiceGroups. The CRD schema rejects most invalid selectors, and [`read`] catches the rest.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use kube::core::Selector;
use schemars::{Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

/// Maximum length of a label key: a DNS prefix, a slash and a name.
const MAX_LABEL_KEY_BYTES: usize = 253 + 1 + 63;
/// Maximum length of a label value. The same limit applies to a label key, excluding its prefix.
const MAX_LABEL_PART_BYTES: usize = 63;

/// CEL validation rule that rejects an empty selector, which would match everything.
const NOT_EMPTY_RULE: &str = "(has(self.matchLabels) && size(self.matchLabels) > 0) || (has(self.matchExpressions) && \
    size(self.matchExpressions) > 0)";

/// The label in which the API server repeats a namespace's name.
pub const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Returns the selector that matches every namespace. A ServiceGroup's selector must not be empty.
pub fn all_namespaces_selector() -> LabelSelector {
    let has_name = LabelSelectorRequirement {
        key: NAMESPACE_NAME_LABEL.into(),
        operator: "Exists".into(),
        values: None,
    };
    LabelSelector {
        match_expressions: Some(vec![has_name]),
        match_labels: None,
    }
}

/// Why a selector is invalid. Each variant names the spec field that contains the selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    /// The selector is empty, so it would match everything.
    #[error("spec.{0} does not specify a label: add one to matchLabels or matchExpressions, or remove the field")]
    Empty(&'static str),
    /// A label key has invalid syntax.
    #[error(
        "spec.{field}: {name:?} is not a valid label name: use letters, digits, -, _ and ., such as app or \
         example.org/app"
    )]
    Name {
        /// The spec field that contains the selector.
        field: &'static str,
        /// The label key as written.
        name: String,
    },
    /// A label value has invalid syntax.
    #[error("spec.{field}: no label can have the value {value:?}: write at most 63 letters, digits, -, _ and .")]
    Value {
        /// The spec field that contains the selector.
        field: &'static str,
        /// The value as written.
        value: String,
    },
    /// A `matchExpressions` entry is invalid, for example because its operator is unknown.
    #[error("spec.{field}: {why}")]
    Requirement {
        /// The spec field that contains the selector.
        field: &'static str,
        /// The parser's message.
        why: String,
    },
}

/// Parses and validates a ServiceGroup's selector. `field` names the spec field that contains the selector, for error
/// messages.
///
/// # Errors
/// Fails if the selector is empty, or has an invalid label key, value or expression.
pub fn read(field: &'static str, selector: &LabelSelector) -> Result<Selector, SelectorError> {
    let labels = selector.match_labels.iter().flatten();
    let requirements = selector.match_expressions.iter().flatten();
    let mut names = labels
        .clone()
        .map(|(name, _)| name)
        .chain(requirements.clone().map(|requirement| &requirement.key));
    if let Some(name) = names.find(|name| !is_label_name(name)) {
        let name = name.clone();
        return Err(SelectorError::Name { field, name });
    }

    let values = requirements.flat_map(|requirement| requirement.values.iter().flatten());
    let mut values = labels.map(|(_, value)| value).chain(values);
    if let Some(value) = values.find(|value| !is_label_value(value)) {
        let value = value.clone();
        return Err(SelectorError::Value { field, value });
    }

    let parsed = Selector::try_from(selector.clone()).map_err(|error| SelectorError::Requirement {
        field,
        why: error.to_string(),
    })?;
    if parsed.selects_all() {
        return Err(SelectorError::Empty(field));
    }
    Ok(parsed)
}

/// Whether `name` is a valid label key, with or without a prefix such as `example.org/`.
pub fn is_label_name(name: &str) -> bool {
    let (prefix, name) = name.split_once('/').unwrap_or(("prefix", name));
    let is_dns_char = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '.';
    !name.is_empty()
        && is_label_value(name)
        && !prefix.is_empty()
        && prefix.len() <= 253
        && prefix.chars().all(is_dns_char)
}

/// Whether `value` is a valid label value. The empty string is valid.
pub fn is_label_value(value: &str) -> bool {
    const SEPARATORS: [char; 3] = ['-', '_', '.'];
    let mut letters = value.chars().filter(|letter| !SEPARATORS.contains(letter));
    let has_plain_ends = !value.starts_with(SEPARATORS) && !value.ends_with(SEPARATORS);
    value.len() <= MAX_LABEL_PART_BYTES && has_plain_ends && letters.all(|letter| letter.is_ascii_alphanumeric())
}

/// Schema for `nodeSelector`, which may be empty.
pub(crate) fn node_selector_schema(_: &mut SchemaGenerator) -> Schema {
    selector_schema("a node", &json!([]))
}

/// Schema for the `preference` selector in a `preferredNodes` entry. The selector must not be empty.
pub(crate) fn node_preference_schema(_: &mut SchemaGenerator) -> Schema {
    let message = "preference must name a label in matchLabels or matchExpressions";
    selector_schema("a node", &json!([{"rule": NOT_EMPTY_RULE, "message": message}]))
}

/// Schema for `serviceSelector`, which must not be empty.
pub(crate) fn service_selector_schema(_: &mut SchemaGenerator) -> Schema {
    let message = "serviceSelector must name a label in matchLabels or matchExpressions; \
        to open the group to all Services, set order instead";
    selector_schema("a Service", &json!([{"rule": NOT_EMPTY_RULE, "message": message}]))
}

/// Schema for `namespaceSelector`. It must not be empty, because a template that lost its labels would otherwise bind
/// every namespace to the group.
pub(crate) fn namespace_selector_schema(_: &mut SchemaGenerator) -> Schema {
    let message = "namespaceSelector must name a label in matchLabels or matchExpressions; \
        to open the group to all namespaces, remove it";
    selector_schema("a namespace", &json!([{"rule": NOT_EMPTY_RULE, "message": message}]))
}

fn selector_schema(object: &str, rules: &Value) -> Schema {
    let value_pattern = "^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$";
    let has_values = "self.operator in ['In', 'NotIn'] ? has(self.values) && size(self.values) > 0 : \
        !has(self.values) || size(self.values) == 0";

    json_schema!({
        "type": "object",
        "properties": {
            "matchLabels": {
                "description": format!("Labels that {object} must have, each with this value."),
                "type": "object",
                "maxProperties": 32,
                "additionalProperties": {"type": "string", "maxLength": MAX_LABEL_PART_BYTES, "pattern": value_pattern},
            },
            "matchExpressions": {
                "description": "Additional requirements that the labels must all meet.",
                "type": "array",
                "maxItems": 16,
                "items": {
                    "type": "object",
                    "properties": {
                        "key": {
                            "description": "Name of the label.",
                            "type": "string",
                            "minLength": 1,
                            "maxLength": MAX_LABEL_KEY_BYTES,
                        },
                        "operator": {
                            "description": "`In`, `NotIn`, `Exists` or `DoesNotExist`.",
                            "type": "string",
                            "enum": ["In", "NotIn", "Exists", "DoesNotExist"],
                        },
                        "values": {
                            "description": "At least one value for `In` and `NotIn`. Must be empty for other \
                                operators.",
                            "type": "array",
                            "maxItems": 64,
                            "items": {"type": "string", "maxLength": MAX_LABEL_PART_BYTES, "pattern": value_pattern},
                        },
                    },
                    "required": ["key", "operator"],
                    "x-kubernetes-validations": [{
                        "rule": has_values,
                        "message": "values must have an entry if operator is In or NotIn, and none otherwise",
                    }],
                },
            },
        },
        "x-kubernetes-validations": rules,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube::core::SelectorExt;
    use proptest::prelude::*;

    fn selector(yaml: &str) -> LabelSelector {
        serde_saphyr::from_str(yaml).unwrap()
    }

    #[test]
    fn invalid_selector_error_names_the_field() {
        for (yaml, expected) in [
            ("{}", "spec.f does not specify a label: add one"),
            (
                "{matchLabels: {}, matchExpressions: []}",
                "spec.f does not specify a label: add one",
            ),
            ("{matchLabels: {'a b': c}}", "spec.f: \"a b\" is not a valid label name"),
            ("{matchLabels: {'/a': c}}", "spec.f: \"/a\" is not a valid label name"),
            (
                "{matchLabels: {'a/b/c': c}}",
                "spec.f: \"a/b/c\" is not a valid label name",
            ),
            ("{matchLabels: {a: -c}}", "spec.f: no label can have the value \"-c\""),
            (
                "{matchExpressions: [{key: a, operator: In, values: ['b,c']}]}",
                "spec.f: no label can have the value \"b,c\"",
            ),
            ("{matchExpressions: [{key: a, operator: Near}]}", "spec.f: "),
        ] {
            let error = read("f", &selector(yaml)).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{yaml}: {error}");
        }
    }

    #[test]
    fn selector_matches_like_kubernetes() {
        let labels = [("app", "web"), ("example.org/tier", "")];
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();

        for (yaml, expected) in [
            ("{matchLabels: {app: web}}", true),
            ("{matchLabels: {app: web, example.org/tier: ''}}", true),
            ("{matchLabels: {app: api}}", false),
            (
                "{matchLabels: {app: web}, matchExpressions: [{key: b, operator: Exists}]}",
                false,
            ),
            (
                "{matchExpressions: [{key: app, operator: In, values: [api, web]}]}",
                true,
            ),
            (
                "{matchExpressions: [{key: app, operator: NotIn, values: [web]}]}",
                false,
            ),
            ("{matchExpressions: [{key: b, operator: DoesNotExist}]}", true),
        ] {
            let parsed = read("f", &selector(yaml)).unwrap();
            assert_eq!(parsed.matches(&labels), expected, "{yaml}");
        }
    }

    proptest! {
        #[test]
        fn label_value_check_matches_schema(value in "[a_.-]{0,4}") {
            let pattern = regex::Regex::new("^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$").unwrap();
            prop_assert_eq!(is_label_value(&value), pattern.is_match(&value), "{}", value);
        }
    }
}
