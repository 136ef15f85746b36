//! The converters' input, as a tree of fields that each record whether a converter has read them.
//!
//! Converters get values only through this type. [`super::unread_fields`] then reports every unread field, so a setting
//! that no converter knows is never dropped silently.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::str::FromStr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use serde_json::Value;

/// An input object, or a part of one. A path such as `spec.addresses` refers to a nested field, and the empty path
/// refers to the field itself.
#[derive(Clone, Debug)]
pub(super) struct InputField {
    content: FieldContent,
    state: Cell<FieldReadState>,
}

#[derive(Clone, Debug)]
pub(super) enum FieldContent {
    /// A string, number or boolean. It is kept as text, because templates quote values inconsistently, and the
    /// converter decides which type to parse.
    Scalar(String),
    List(Vec<InputField>),
    Map(BTreeMap<String, InputField>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldReadState {
    Unread,
    /// A converter has used the field and everything nested in it.
    Read,
    /// The value has the wrong form. The text says what the converter expected, such as `a number`.
    Invalid(&'static str),
}

impl From<FieldContent> for InputField {
    fn from(content: FieldContent) -> Self {
        let state = Cell::new(FieldReadState::Unread);
        Self { content, state }
    }
}

impl From<&str> for InputField {
    fn from(text: &str) -> Self {
        FieldContent::Scalar(text.to_owned()).into()
    }
}

impl From<&Value> for InputField {
    fn from(value: &Value) -> Self {
        match value {
            Value::Null => "".into(),
            Value::String(text) => text.as_str().into(),
            Value::Bool(_) | Value::Number(_) => FieldContent::Scalar(value.to_string()).into(),
            Value::Array(items) => FieldContent::List(items.iter().map(Self::from).collect()).into(),
            Value::Object(fields) => fields
                .iter()
                .filter(|(_, value)| !value.is_null())
                .map(|(key, value)| (key.as_str(), value.into()))
                .collect(),
        }
    }
}

impl<K: Into<String>> FromIterator<(K, Self)> for InputField {
    fn from_iter<I: IntoIterator<Item = (K, Self)>>(fields: I) -> Self {
        let fields = fields.into_iter().map(|(key, field)| (key.into(), field));
        FieldContent::Map(fields.collect()).into()
    }
}

/// Methods for navigating the tree. They don't mark anything as read.
impl InputField {
    pub(super) const fn content(&self) -> &FieldContent {
        &self.content
    }

    pub(super) fn state(&self) -> FieldReadState {
        self.state.get()
    }

    /// Returns the direct child with this key. Unlike a path, the key may contain dots.
    pub(super) fn child(&self, key: &str) -> Option<&Self> {
        match &self.content {
            FieldContent::Map(fields) => fields.get(key),
            _ => None,
        }
    }

    pub(super) fn get_path(&self, path: &str) -> Option<&Self> {
        path.split('.')
            .filter(|key| !key.is_empty())
            .try_fold(self, Self::child)
    }

    /// Returns a text without marking it as read. Use it for values that only identify an object, such as a name or an
    /// image.
    pub(super) fn peek_text(&self, path: &str) -> Option<&str> {
        match &self.get_path(path)?.content {
            FieldContent::Scalar(text) if !text.is_empty() => Some(text),
            _ => None,
        }
    }

    pub(super) fn list(&self, path: &str) -> &[Self] {
        let Some(field) = self.get_path(path) else { return &[] };
        if let FieldContent::List(items) = &field.content {
            return items;
        }
        field.mark_invalid("a list");
        &[]
    }

    pub(super) fn entries(&self, path: &str) -> Vec<(&str, &Self)> {
        let Some(field) = self.get_path(path) else {
            return Vec::new();
        };
        if let FieldContent::Map(fields) = &field.content {
            return fields.iter().map(|(key, field)| (key.as_str(), field)).collect();
        }
        field.mark_invalid("a map");
        Vec::new()
    }

    /// Whether the field has no value at any depth.
    pub(super) fn is_empty(&self) -> bool {
        match &self.content {
            FieldContent::Scalar(text) => text.is_empty(),
            FieldContent::List(items) => items.iter().all(Self::is_empty),
            FieldContent::Map(fields) => fields.values().all(Self::is_empty),
        }
    }

    fn mark_invalid(&self, expected: &'static str) {
        if !self.is_empty() {
            self.state.set(FieldReadState::Invalid(expected));
        }
    }
}

/// Methods that read values. They return `None` for a field that is absent, empty or invalid, and mark an invalid field
/// as such.
impl InputField {
    /// Marks the field and everything nested in it as read. Call it after converting the field or adding a remark about
    /// it.
    pub(super) fn mark_read(&self) {
        if self.state() == FieldReadState::Unread {
            self.state.set(FieldReadState::Read);
        }
    }

    pub(super) fn parse_value<'a, T>(
        &'a self,
        path: &str,
        expected: &'static str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Option<T> {
        let field = self.get_path(path)?;
        let value = field.peek_text("").and_then(parse);
        match value {
            Some(_) => field.mark_read(),
            None => field.mark_invalid(expected),
        }
        value
    }

    pub(super) fn text(&self, path: &str) -> Option<&str> {
        self.parse_value(path, "a single value", Some)
    }

    pub(super) fn texts(&self, path: &str) -> Vec<&str> {
        self.list(path).iter().filter_map(|item| item.text("")).collect()
    }

    /// The item of a list that has this `name`.
    pub(super) fn named_item(&self, path: &str, name: &str) -> Option<&Self> {
        self.list(path).iter().find(|item| item.text("name") == Some(name))
    }

    pub(super) fn number<T: FromStr>(&self, path: &str) -> Option<T> {
        self.parse_value(path, "a number in the allowed range", |text| text.trim().parse().ok())
    }

    /// Reads a number, and treats 0 as unset.
    pub(super) fn positive_number<T: FromStr + Default + PartialEq>(&self, path: &str) -> Option<T> {
        self.number(path).filter(|number| *number != T::default())
    }

    /// A boolean in one of the forms that Go's `strconv.ParseBool` accepts.
    pub(super) fn flag(&self, path: &str) -> Option<bool> {
        self.parse_value(path, "true or false", |text| match text {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
            _ => None,
        })
    }

    pub(super) fn is_enabled(&self, path: &str) -> bool {
        self.flag(path) == Some(true)
    }

    /// Reads one of the words in `choices`, which has the form `a or b or c`.
    pub(super) fn choice(&self, path: &str, choices: &'static str) -> Option<&'static str> {
        self.parse_value(path, choices, |text| choices.split(" or ").find(|word| *word == text))
    }

    /// Whether a secret field, such as a password, is set. The value itself is not returned, so it cannot be printed.
    pub(super) fn has_secret(&self, path: &str) -> bool {
        self.get_path(path).is_some_and(|field| {
            field.mark_read();
            !field.is_empty()
        })
    }

    pub(super) fn labels(&self, path: &str) -> BTreeMap<String, String> {
        self.entries(path)
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value.text("").unwrap_or_default().to_owned()))
            .collect()
    }

    /// Reads a label selector, including the spelling that MetalLB's `ConfigMap` uses. A selector that matches
    /// everything is returned as the default value.
    pub(super) fn selector(&self, path: &str) -> Option<LabelSelector> {
        let field = self.get_path(path)?;
        if !matches!(field.content, FieldContent::Map(_)) {
            field.mark_invalid("a label selector");
        }

        let mut labels = field.labels("matchLabels");
        labels.append(&mut field.labels("match-labels"));
        let expressions: Vec<_> = field
            .list("matchExpressions")
            .iter()
            .chain(field.list("match-expressions"))
            .filter_map(Self::selector_requirement)
            .collect();

        Some(LabelSelector {
            match_expressions: Some(expressions).filter(|expressions| !expressions.is_empty()),
            match_labels: Some(labels).filter(|labels| !labels.is_empty()),
        })
    }

    fn selector_requirement(&self) -> Option<LabelSelectorRequirement> {
        let values: Vec<String> = self.texts("values").into_iter().map(ToOwned::to_owned).collect();
        let operator = self.choice("operator", "In or NotIn or Exists or DoesNotExist")?;
        Some(LabelSelectorRequirement {
            operator: operator.to_owned(),
            key: self.text("key")?.to_owned(),
            values: Some(values).filter(|values| !values.is_empty()),
        })
    }

    pub(super) fn selectors(&self, path: &str) -> Vec<LabelSelector> {
        self.list(path).iter().filter_map(|item| item.selector("")).collect()
    }

    /// Reads a list of alternative selectors. The result is empty if they match everything.
    pub(super) fn narrowing_selectors(&self, path: &str) -> Vec<LabelSelector> {
        let mut selectors = self.selectors(path);
        if selectors.contains(&LabelSelector::default()) {
            selectors.clear();
        }
        selectors
    }
}

/// Methods that identify an object.
impl InputField {
    /// The API group; empty for the core group.
    pub(super) fn api_group(&self) -> &str {
        let version = self.peek_text("apiVersion").unwrap_or_default();
        version.split_once('/').map_or("", |(group, _)| group)
    }

    pub(super) fn kind(&self) -> &str {
        self.peek_text("kind").unwrap_or_default()
    }

    pub(super) fn is_kind(&self, group: &str, kind: &str) -> bool {
        self.api_group() == group && self.kind() == kind
    }

    pub(super) fn name(&self) -> &str {
        self.peek_text("metadata.name").unwrap_or_default()
    }

    pub(super) fn namespace(&self) -> Option<&str> {
        self.peek_text("metadata.namespace")
    }

    /// Returns the object's name in the form that remarks use, such as `Service shop/web`.
    pub(super) fn title(&self) -> String {
        let kind = self.peek_text("kind").unwrap_or("document without a kind");
        match self.namespace() {
            Some(namespace) => format!("{kind} {namespace}/{}", self.name()),
            None => format!("{kind} {}", self.name()).trim_end().to_owned(),
        }
    }
}

/// The objects of a kind, in any version.
pub(super) fn filter_by_kind<'a>(
    objects: impl IntoIterator<Item = &'a InputField>,
    group: &str,
    kind: &str,
) -> Vec<&'a InputField> {
    objects
        .into_iter()
        .filter(|object| object.is_kind(group, kind))
        .collect()
}
