//! Validates objects as the API server would, but offline, using the CRDs and CEL rules that the plugin was built with.
//! A server-side dry run isn't used, because it needs write permission and installed CRDs.
//!
//! The error messages name the invalid fields, but never quote their values.

use std::fmt::Write as _;
use std::sync::{LazyLock, OnceLock};

use jsonschema::error::ValidationErrorKind as Violation;
use jsonschema::paths::LocationSegment;
use jsonschema::{PatternOptions, ValidationError};
use kube_cel::{CompiledSchema, ErrorKind, Validator, compile_schema};
use serde_json::{Value, json};

use crate::output::render::join_first;

const MAX_LISTED_ERRORS: usize = 10;

static RULE_VALIDATOR: LazyLock<Validator> = LazyLock::new(Validator::new);

/// A version of a kind, with its `OpenAPI` schema.
#[derive(Debug)]
pub struct KindSchema {
    /// The API version, such as `purelb.io/v2`.
    pub api_version: String,
    pub kind: String,
    schema: Value,
    /// The validator, which is compiled on first use.
    validator: OnceLock<Option<jsonschema::Validator>>,
    rules: OnceLock<CompiledSchema>,
}

/// Result of a validation.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SchemaViolations {
    /// Reasons why the API server rejects the object.
    pub errors: Vec<String>,
    /// Rules that could not be evaluated.
    pub unchecked: Vec<String>,
}

/// The schemas of Services and of all served versions of the custom resources.
pub static SCHEMAS: LazyLock<Vec<KindSchema>> = LazyLock::new(|| {
    let embedded = |text| serde_saphyr::from_str::<Value>(text).unwrap_or_default();
    let metadata = embedded(include_str!("schema/metadata.yaml"));

    let mut service_metadata = metadata.clone();
    if let Some(name) = service_metadata.pointer_mut("/properties/name") {
        *name = json!({"type": "string", "maxLength": 63, "pattern": "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"});
    }
    let service = embedded(include_str!("schema/service.yaml"));
    let mut schemas = vec![KindSchema::new("v1".to_owned(), "Service", service, service_metadata)];

    for (_, definition) in crds::manifest::definitions() {
        let spec = definition.spec;
        for version in spec.versions {
            let schema = json!(version.schema.and_then(|schema| schema.open_api_v3_schema));
            let api_version = format!("{}/{}", spec.group, version.name);
            schemas.push(KindSchema::new(api_version, &spec.names.kind, schema, metadata.clone()));
        }
    }
    schemas
});

impl KindSchema {
    fn new(api_version: String, kind: &str, mut schema: Value, metadata: Value) -> Self {
        if let Some(properties) = schema.get_mut("properties").and_then(Value::as_object_mut) {
            // The API server ignores the status in a manifest.
            properties.extend(["apiVersion", "kind", "status"].map(|key| (key.to_owned(), json!({}))));
            properties.insert("metadata".to_owned(), metadata);
        }
        Self {
            api_version,
            kind: kind.to_owned(),
            schema,
            validator: OnceLock::new(),
            rules: OnceLock::new(),
        }
    }

    /// The schema for the `apiVersion` and `kind` of an object.
    pub fn for_object(object: &Value) -> Option<&'static Self> {
        let version = object.get("apiVersion")?;
        let kind = object.get("kind")?;
        SCHEMAS
            .iter()
            .find(|schema| schema.api_version == *version && schema.kind == *kind)
    }

    /// The object as the API server stores it: without null fields and status, and with defaults.
    pub fn with_defaults(&self, object: &Value) -> Value {
        let mut object = without_nulls(object);
        if let Some(fields) = object.as_object_mut() {
            fields.remove("status");
            fields.entry("metadata").or_insert_with(|| json!({}));
        }
        kube_cel::apply_defaults(&self.schema, &object)
    }

    /// Checks names, types and limits of the fields.
    pub fn check_fields(&self, object: &Value) -> Vec<String> {
        self.describe_violations(object, |_| true)
    }

    fn describe_violations(&self, object: &Value, is_wanted: fn(&Violation) -> bool) -> Vec<String> {
        let Some(validator) = self.validator.get_or_init(|| compile(self.schema.clone())) else {
            return vec![format!("the plugin cannot read its definition of {}", self.kind)];
        };
        let object = self.with_defaults(object);
        let mut errors: Vec<ValidationError<'_>> = validator.iter_errors(&object).collect();

        // A value of the wrong type also violates the field's other rules, so report only the type error.
        errors.dedup_by(|next, first| {
            matches!(first.kind(), Violation::Type { .. }) && first.instance_path() == next.instance_path()
        });
        errors.retain(|error| is_wanted(error.kind()));
        errors.iter().flat_map(|error| self.describe(error)).collect()
    }

    /// The messages of [`Self::check_fields`] about fields that the schema lacks.
    pub(crate) fn unknown_fields(&self, object: &Value) -> Vec<String> {
        self.describe_violations(object, |kind| matches!(kind, Violation::AdditionalProperties { .. }))
    }

    fn describe(&self, error: &ValidationError<'_>) -> Vec<String> {
        let (parent, _) = error.schema_path().as_str().rsplit_once('/').unwrap_or_default();
        let schema = self.schema.pointer(parent).unwrap_or(&Value::Null);
        match error.kind() {
            Violation::AdditionalProperties { unexpected } => unexpected
                .iter()
                .map(|key| {
                    format!(
                        "unknown field {}{}",
                        field_path(error, Some(key)),
                        suggestion(schema, key)
                    )
                })
                .collect(),
            Violation::Required { property } => vec![format!("{} is missing", field_path(error, property.as_str()))],
            Violation::PropertyNames { error: name } => {
                let path = field_path(error, name.instance().as_str());
                vec![format!("the key of {path} must {}", requirement(name, schema))]
            }
            _ => {
                let is_variable = error.instance().as_str().is_some_and(|text| text.contains("${"));
                let hint = if is_variable { " (fill in variables first)" } else { "" };
                vec![format!(
                    "{} must {}{hint}",
                    field_path(error, None),
                    requirement(error, schema)
                )]
            }
        }
    }

    /// Checks the fields. If they are valid, it also checks the CEL rules.
    pub fn validate(&self, object: &Value) -> SchemaViolations {
        let mut violations = SchemaViolations {
            errors: self.check_fields(object),
            unchecked: Vec::new(),
        };
        if !violations.errors.is_empty() {
            return violations;
        }

        let rules = self.rules.get_or_init(|| compile_schema(&self.schema));
        let result = RULE_VALIDATOR.validate_compiled(rules, &self.with_defaults(object), None);
        let mut failed = result
            .err()
            .map(kube_cel::ValidationErrors::into_vec)
            .unwrap_or_default();
        // Sort the errors, because the validator visits the fields in a random order.
        failed.sort_by(|a, b| a.field_path.cmp(&b.field_path));
        for rule in failed {
            let path = if rule.field_path.is_empty() {
                "the object"
            } else {
                &rule.field_path
            };
            if rule.kind == ErrorKind::ValidationFailure {
                violations.errors.push(format!("{path}: {}", rule.message));
            } else {
                violations
                    .unchecked
                    .push(format!("{path}: the rule {} cannot be evaluated", rule.rule));
            }
        }
        violations
    }
}

/// Joins an object's first errors into one message.
pub(crate) fn join_errors(errors: &[String]) -> String {
    join_first(errors, MAX_LISTED_ERRORS, "; ")
}

/// Whether `written` is `name`, or differs from it by case, separators or one letter.
pub(crate) fn is_misspelling(written: &str, name: &str) -> bool {
    let normalize = |text: &str| text.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
    strsim::damerau_levenshtein(&normalize(written), &normalize(name)) <= 1
}

fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| (key.clone(), without_nulls(value)))
            .collect(),
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        other => other.clone(),
    }
}

fn compile(mut schema: Value) -> Option<jsonschema::Validator> {
    add_structural_rules(&mut schema);
    let options = jsonschema::draft7::options().should_validate_formats(false);
    options
        .with_pattern_options(PatternOptions::regex())
        .build(&schema)
        .ok()
}

/// Adds the rules that Kubernetes applies implicitly, but that JSON Schema needs to have stated.
fn add_structural_rules(schema: &mut Value) {
    let Some(rules) = schema.as_object_mut() else { return };
    if rules.contains_key("x-kubernetes-int-or-string") {
        rules.insert("type".to_owned(), json!(["integer", "string"]));
    }
    if rules.contains_key("properties") && !rules.contains_key("x-kubernetes-preserve-unknown-fields") {
        rules.entry("additionalProperties").or_insert(Value::Bool(false));
    }

    for (keyword, value) in rules {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(fields)) => fields.values_mut().for_each(add_structural_rules),
            ("items" | "additionalProperties", value) => add_structural_rules(value),
            _ => {}
        }
    }
}

/// The path of the invalid value, or of one of its fields, such as `spec.ports[0].port`.
fn field_path(error: &ValidationError<'_>, field: Option<&str>) -> String {
    let mut path = String::new();
    for segment in error.instance_path().into_iter().chain(field.map(Into::into)) {
        let _ = match segment {
            LocationSegment::Property(name) => write!(path, ".{name}"),
            LocationSegment::Index(index) => write!(path, "[{index}]"),
        };
    }
    path.trim_start_matches('.').to_owned()
}

fn suggestion(schema: &Value, key: &str) -> String {
    let known = schema.get("properties").and_then(Value::as_object);
    let similar = known.and_then(|known| known.keys().find(|known| is_misspelling(key, known)));
    similar.map(|known| format!(": write {known}")).unwrap_or_default()
}

/// The requirement that a value does not meet, such as `be at most 255`.
fn requirement(error: &ValidationError<'_>, schema: &Value) -> String {
    match error.kind() {
        Violation::Type { .. } => format!("be {}", type_description(schema)),
        Violation::Enum { options } => {
            let words: Vec<&str> = options
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .filter(|word| !word.is_empty())
                .collect();
            format!("be one of {}", words.join(", "))
        }
        Violation::Pattern { pattern } => format!("match {pattern}"),
        Violation::Minimum { limit } => format!("be at least {}", limit.as_f64().unwrap_or_default()),
        Violation::Maximum { limit } => format!("be at most {}", limit.as_f64().unwrap_or_default()),
        Violation::MinLength { limit } => format!("have at least {limit} characters"),
        Violation::MaxLength { limit } => format!("have at most {limit} characters"),
        Violation::MinItems { limit } | Violation::MinProperties { limit } => format!("have at least {limit} entries"),
        Violation::MaxItems { limit } | Violation::MaxProperties { limit } => format!("have at most {limit} entries"),
        _ => format!("be valid: {}", error.masked()),
    }
}

fn type_description(schema: &Value) -> &'static str {
    match schema.get("type").and_then(Value::as_str) {
        Some("array") => "a list",
        Some("boolean") => "true or false, without quotes",
        Some("integer") => "a whole number, without quotes",
        Some("number") => "a number, without quotes",
        Some("object") => "a map",
        Some("string") => "a string; quote numbers and booleans",
        _ => "a number or a string",
    }
}
