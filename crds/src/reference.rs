//! Fields and annotations as a page of the book, `docs/reference.md`, generated from the types.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crds::state::{AgentState, AllocatorState};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSONSchemaProps, JSONSchemaPropsOrArray,
};

/// Path of the page, from this crate's directory.
pub(crate) const PAGE: &str = "../docs/reference.md";

/// Path of the schema of `GET /state`, from this crate's directory.
pub(crate) const STATE: &str = "../docs/state.schema.json";

/// Source that names the annotations. Its comments become the page's texts.
const ANNOTATIONS: &str = include_str!("annotations.rs");

/// Object types that several fields have, recognised by their properties. The page has one table for each.
const SHARED: [(&str, &[&str]); 3] = [
    ("Selector", &["matchExpressions", "matchLabels"]),
    ("Pool", &["aggregation", "pool", "subnet"]),
    (
        "AddressOptions",
        &["noPrefixRoute", "preferredLifetime", "validLifetime"],
    ),
];

/// Table of fields, and the shared types that they refer to.
#[derive(Default)]
struct Tables {
    text: String,
    shared: BTreeMap<&'static str, JSONSchemaProps>,
}

/// The page.
pub(crate) fn page() -> String {
    let mut tables = Tables {
        text: String::from(
            "# Fields and annotations\n\n\
             <!-- Generated from the Rust types by `make crds`: edit those. -->\n\n\
             `kubectl explain servicegroup.spec` prints the same texts. For the fields that the programs write, run `kubectl explain` with\n\
             `servicegroup.status`, `lbnodeagent.status` or `lbnode.status`. The [definitions](../crds) also contain the validation rules.\n",
        ),
        shared: BTreeMap::new(),
    };
    annotations(&mut tables.text);
    for (_, definition) in crds::manifest::definitions() {
        kind(&mut tables, &definition);
    }
    while let Some((name, schema)) = tables.shared.pop_first() {
        let _ = writeln!(tables.text, "\n## {name}");
        table(&mut tables, "", &schema, &|_| String::new());
    }
    tables.text
}

/// JSON Schema of the state that the programs return.
pub(crate) fn state_schema() -> String {
    let mut generator = schemars::SchemaGenerator::default();
    let schema = schemars::json_schema!({
        "$schema": generator.settings().meta_schema,
        "title": format!("GET {}, version {}", crds::state::PATH, crds::state::VERSION),
        "anyOf": [generator.subschema_for::<AgentState>(), generator.subschema_for::<AllocatorState>()],
        "$defs": generator.definitions(),
    });
    serde_json::to_string_pretty(&schema).unwrap_or_default() + "\n"
}

fn kind(tables: &mut Tables, definition: &CustomResourceDefinition) {
    let names = &definition.spec.names;
    let short = names.short_names.iter().flatten().map(|name| format!("`{name}`"));
    let schemas: Vec<_> = definition
        .spec
        .versions
        .iter()
        .filter_map(|version| {
            Some((
                version.name.as_str(),
                version.schema.as_ref()?.open_api_v3_schema.as_ref()?,
            ))
        })
        .collect();
    // Both versions have the same fields. Only defaults and rules differ.
    let Some((_, latest)) = schemas.last() else { return };
    let _ = writeln!(
        tables.text,
        "\n## {}\n\n{} Short names for kubectl: {}.",
        names.kind,
        latest.description.as_deref().unwrap_or_default(),
        short.collect::<Vec<_>>().join(", ")
    );
    if let Some(spec) = find(latest, "spec") {
        table(tables, "spec", spec, &|path| default_of(&schemas, path));
    }
}

/// Default of a field, in one version or in all.
fn default_of(schemas: &[(&str, &JSONSchemaProps)], path: &str) -> String {
    let defaults: Vec<_> = schemas
        .iter()
        .filter_map(|(version, schema)| {
            let default = find(schema, path)?.default.as_ref()?;
            Some((*version, default.0.to_string().trim_matches('"').to_owned()))
        })
        .collect();
    match defaults.as_slice() {
        [] => String::new(),
        [(_, first), others @ ..]
            if others.len() + 1 == schemas.len() && others.iter().all(|(_, one)| one == first) =>
        {
            format!(" Default: `{first}`.")
        }
        some => some.iter().fold(String::new(), |mut text, (version, default)| {
            let _ = write!(text, " Default in {version}: `{default}`.");
            text
        }),
    }
}

/// Writes a table, unless the object has no fields.
fn table(tables: &mut Tables, path: &str, schema: &JSONSchemaProps, defaults: &dyn Fn(&str) -> String) {
    if schema.properties.iter().flatten().next().is_some() {
        tables.text.push_str("\n| Field | Type | Meaning |\n|---|---|---|\n");
        fields(tables, path, schema, defaults);
    }
}

/// Writes one row for each field. Fields of an object follow it, unless its type is shared.
fn fields(tables: &mut Tables, path: &str, schema: &JSONSchemaProps, defaults: &dyn Fn(&str) -> String) {
    let required = schema.required.as_deref().unwrap_or_default();
    for (name, field) in schema.properties.iter().flatten() {
        let path = if path.is_empty() {
            name.clone()
        } else {
            format!("{path}.{name}")
        };
        let needed = if required.contains(name) { ", required" } else { "" };
        let text = field.description.as_deref().unwrap_or_default().replace('\n', " ");
        let items = match &field.items {
            Some(JSONSchemaPropsOrArray::Schema(items)) => Some(items.as_ref()),
            _ => None,
        };
        let shared = shared(items.unwrap_or(field));
        let kind = match (shared, items) {
            (Some(name), Some(_)) => format!("list of [{name}](#{})", name.to_lowercase()),
            (Some(name), None) => format!("[{name}](#{})", name.to_lowercase()),
            (None, _) => kind_of(field),
        };
        let _ = writeln!(
            tables.text,
            "| `{path}` | {kind}{needed} | {}{} |",
            escape(&plain(&text)),
            defaults(&path)
        );
        match (shared, items) {
            (Some(name), _) => {
                let mut schema = items.unwrap_or(field).clone();
                // A field counts as required only if it is required wherever the type is used.
                if let (Some(required), Some(known)) = (&mut schema.required, tables.shared.get(name)) {
                    required.retain(|field| known.required.iter().flatten().any(|other| other == field));
                }
                tables.shared.insert(name, schema);
            }
            (None, Some(items)) => fields(tables, &format!("{path}[]"), items, defaults),
            (None, None) => fields(tables, &path, field, defaults),
        }
    }
}

/// Name of a shared type.
fn shared(schema: &JSONSchemaProps) -> Option<&'static str> {
    let properties: Vec<&str> = schema
        .properties
        .iter()
        .flatten()
        .map(|(name, _)| name.as_str())
        .collect();
    let is_it = |(_, names): &&(&str, &[&str])| *names == properties;
    SHARED.iter().find(is_it).map(|(name, _)| *name)
}

fn kind_of(field: &JSONSchemaProps) -> String {
    if let Some(values) = &field.enum_ {
        let values: Vec<_> = values
            .iter()
            .map(|value| format!("`{}`", value.0.to_string().trim_matches('"')))
            .collect();
        return values.join(", ");
    }
    let kind = field.type_.as_deref().unwrap_or("any");
    if let Some(JSONSchemaPropsOrArray::Schema(items)) = &field.items {
        return format!("list of {}", items.type_.as_deref().unwrap_or("any"));
    }
    match (field.minimum, field.maximum) {
        (Some(least), Some(most)) => format!("{kind} {least}–{most}"),
        _ => kind.to_owned(),
    }
}

/// The schema at a path such as `spec.local.v4pools[].pool`.
fn find<'a>(schema: &'a JSONSchemaProps, path: &str) -> Option<&'a JSONSchemaProps> {
    let mut at = schema;
    for name in path.split('.') {
        at = at.properties.as_ref()?.get(name.trim_end_matches("[]"))?;
        if let Some(JSONSchemaPropsOrArray::Schema(items)) = &at.items
            && name.ends_with("[]")
        {
            at = items;
        }
    }
    Some(at)
}

/// Annotations of Services: each constant with its comment.
fn annotations(page: &mut String) {
    let _ = write!(
        page,
        "\n## Annotations of a Service\n\n| Annotation | Meaning |\n|---|---|\n"
    );
    let mut comment = String::new();
    for line in ANNOTATIONS.lines() {
        if let Some(text) = line.strip_prefix("///") {
            comment += text;
        } else {
            if let Some((_, value)) = line.split_once("&str = \"purelb.io/")
                && let Some(key) = value.strip_suffix("\";").filter(|key| !key.is_empty())
            {
                let _ = writeln!(page, "| `purelb.io/{key}` | {} |", escape(&plain(&comment)));
            }
            comment.clear();
        }
    }
}

/// Removes the links of rustdoc.
fn plain(comment: &str) -> String {
    let text = comment
        .trim()
        .replace(" See [`announcing`].", "")
        .replace("[`BRAND`]", "`PureLB`");
    text.replace("[`", "`").replace("`]", "`")
}

/// Escapes a text for a cell.
fn escape(text: &str) -> String {
    text.replace('|', "\\|")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_up_to_date() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(PAGE);
        let kept = std::fs::read_to_string(path).unwrap_or_default();
        assert_eq!(kept, page(), "docs/reference.md is outdated: run `make crds`");
    }

    #[test]
    fn the_schema_of_the_state_is_up_to_date() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(STATE);
        let parse = |text: String| serde_json::from_str::<serde_json::Value>(&text).unwrap();
        let kept = parse(std::fs::read_to_string(path).unwrap());
        assert_eq!(
            kept,
            parse(state_schema()),
            "docs/state.schema.json is outdated: run `make crds`"
        );
    }

    /// Schema of a type, in the form that definitions use.
    fn schema<T: schemars::JsonSchema>() -> JSONSchemaProps {
        let settings =
            schemars::generate::SchemaSettings::openapi3().with(|settings| settings.inline_subschemas = true);
        let schema = settings.into_generator().into_root_schema_for::<T>();
        serde_json::from_value(schema.to_value()).unwrap()
    }

    #[test]
    fn every_field_is_explained() {
        fn look(path: &str, schema: &JSONSchemaProps, missing: &mut Vec<String>) {
            if schema.description.as_deref().is_none_or(str::is_empty) {
                missing.push(path.to_owned());
            }
            for (name, field) in schema.properties.iter().flatten() {
                look(&format!("{path}.{name}"), field, missing);
            }
            if let Some(JSONSchemaPropsOrArray::Schema(items)) = &schema.items {
                for (name, field) in items.properties.iter().flatten() {
                    look(&format!("{path}[].{name}"), field, missing);
                }
            }
        }
        let mut missing = Vec::new();
        for (title, schema) in [
            ("Node agent", schema::<AgentState>()),
            ("Allocator", schema::<AllocatorState>()),
        ] {
            assert!(schema.properties.iter().flatten().count() > 5, "{title}: {schema:?}");
            look(title, &schema, &mut missing);
        }
        for (_, definition) in crds::manifest::definitions() {
            for version in &definition.spec.versions {
                let schema = version.schema.as_ref().unwrap().open_api_v3_schema.as_ref().unwrap();
                look(
                    &format!("{} {}", definition.spec.names.kind, version.name),
                    schema,
                    &mut missing,
                );
            }
        }
        assert!(missing.is_empty(), "kubectl explain has no text for {missing:#?}");
    }
}
