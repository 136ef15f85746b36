//! `import`: prints the converted objects of other load balancers, and the steps that remain to do by hand.

use std::collections::BTreeMap;

use crds::annotations::ALLOCATED_BY;
use crds::event::sanitize_line;
use serde::Serialize;
use serde_json::{Value, json};

use super::import::{ImportRemark, ImportResult, ServiceAnnotations};
use crate::input::files::string_at;
use crate::output::render::{
    AnnotationMap, Report, TextColor, TextStyle, add_line, annotate_command, pluralize, to_yaml, yaml_comment,
    yaml_document,
};

/// The converted objects, with remarks about the conversion.
#[derive(Debug, Serialize)]
pub struct ImportReport {
    /// Complete objects for `kubectl apply`. Services are never included, because they are changed with an
    /// [`annotate_command`] instead.
    items: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    services: Vec<ServiceAnnotations>,
    #[serde(skip_serializing_if = "Option::is_none")]
    values: Option<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remarks: Vec<ImportRemark>,
}

pub fn build_report(import: &ImportResult) -> ImportReport {
    ImportReport {
        items: import.objects().collect(),
        services: import.services.clone(),
        values: import.chart_values.clone(),
        remarks: import.remarks.clone(),
    }
}

impl ImportReport {
    /// Returns the BGP sessions as a values file for the chart, or `None` if there are no sessions.
    pub fn chart_values(&self) -> Option<String> {
        to_yaml(self.values.as_ref()?).ok()
    }

    /// A shell script that annotates the Services. It first writes the sharing settings of all Services on shared
    /// addresses, and only then hands Services over to the allocator. In the other order, the allocator would see the
    /// shared addresses as conflicts.
    pub fn annotate_script(&self) -> String {
        let mut settings = String::new();
        let mut handovers = String::new();
        for service in &self.services {
            let annotations = service.annotations.clone().into_iter();
            let (early, late): (AnnotationMap, AnnotationMap) =
                annotations.partition(|(key, _)| service.shares_address && *key != ALLOCATED_BY);

            for (text, annotations) in [(&mut settings, early), (&mut handovers, late)] {
                if !annotations.is_empty() {
                    let command = annotate_command(service.namespace.as_deref(), &service.name, &annotations);
                    add_line!(text, "{command}");
                }
            }
        }
        settings + &handovers
    }

    /// Explains how to take over the Services. Returns `None` if there are no Services.
    pub fn services_hint(&self) -> Option<String> {
        (!self.services.is_empty()).then(|| {
            format!(
                "Applying the objects does not take over any Service. For {}, run kubectl purelb move, or the output \
                 of import --commands",
                pluralize(self.services.len(), "Service")
            )
        })
    }

    /// Whether nothing was found.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty() && self.services.is_empty() && self.remarks.is_empty()
    }

    /// Returns the converted objects, followed by the parts of the Services that change.
    fn changed_objects(&self) -> impl Iterator<Item = Value> {
        let services = self
            .services
            .iter()
            .map(|service| json!({"kind": "Service", "metadata": service}));
        self.items.iter().cloned().chain(services)
    }
}

impl Report for ImportReport {
    const KIND: &'static str = "List";
    const VERSION: u32 = 2;

    fn to_text(&self, _: TextStyle) -> String {
        let mut text =
            String::from("# Apply with: kubectl apply --server-side --field-manager purelb-import -f FILE\n");
        text.extend(self.remarks.iter().map(yaml_comment));

        if let Some(values) = self.chart_values() {
            text.push_str("# Values of the chart, which --values prints alone:\n");
            text.extend(values.lines().map(|line| yaml_comment(&format!("  {line}"))));
        }
        if let Some(hint) = self.services_hint() {
            text.push_str(&yaml_comment(&format!("{hint}:")));
            let script = self.annotate_script();
            text.extend(script.lines().map(|line| yaml_comment(&format!("  {line}"))));
        }

        text.extend(self.items.iter().filter_map(|item| yaml_document(item).ok()));
        text
    }

    fn object_names(&self) -> Vec<String> {
        self.changed_objects()
            .map(|item| object_id(&item).to_lowercase())
            .collect()
    }
}

fn object_id(item: &Value) -> String {
    let parts = ["/kind", "/metadata/namespace", "/metadata/name"];
    parts.map(|pointer| string_at(item, pointer)).join("/")
}

/// Changes that an import would make.
#[derive(Debug, Serialize)]
pub struct DiffReport {
    objects: Vec<ObjectDiff>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remarks: Vec<ImportRemark>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ObjectDiff {
    object: String,
    /// The object does not exist yet.
    is_new: bool,
    fields: Vec<FieldDiff>,
}

#[derive(Debug, Serialize)]
struct FieldDiff {
    path: String,
    #[serde(rename = "was", skip_serializing_if = "Option::is_none")]
    old: Option<String>,
    #[serde(rename = "is")]
    new: String,
}

/// Compares the result of an import with the existing objects.
pub fn diff_with_cluster(report: &ImportReport, existing: &[Value]) -> DiffReport {
    let by_id: BTreeMap<String, &Value> = existing.iter().map(|object| (object_id(object), object)).collect();
    let changed = report.changed_objects().filter_map(|item| {
        let object = object_id(&item);
        let current = by_id.get(&object).copied();

        let mut fields = Vec::new();
        for part in ["metadata", "spec"] {
            let before = current.and_then(|current| current.get(part));
            if let Some(desired) = item.get(part) {
                diff_values(part, desired, before, &mut fields);
            }
        }
        if current.is_none() {
            fields.retain(|field| !["metadata.name", "metadata.namespace"].contains(&field.path.as_str()));
        }

        (current.is_none() || !fields.is_empty()).then_some(ObjectDiff {
            object,
            is_new: current.is_none(),
            fields,
        })
    });

    DiffReport {
        objects: changed.collect(),
        remarks: report.remarks.clone(),
    }
}

fn diff_values(path: &str, new: &Value, old: Option<&Value>, fields: &mut Vec<FieldDiff>) {
    match new {
        Value::Object(entries) => {
            for (key, value) in entries {
                let path = if key.contains(['.', '/']) {
                    format!("{path}[{key}]")
                } else {
                    format!("{path}.{key}")
                };
                diff_values(&path, value, old.and_then(|old| old.get(key)), fields);
            }
        }
        Value::Null => {}
        _ if Some(new) != old => fields.push(FieldDiff {
            path: path.to_owned(),
            old: old.filter(|old| !old.is_null()).map(ToString::to_string),
            new: new.to_string(),
        }),
        _ => {}
    }
}

impl Report for DiffReport {
    const KIND: &'static str = "Difference";

    fn to_text(&self, style: TextStyle) -> String {
        if self.objects.is_empty() {
            return "no difference\n".to_owned();
        }

        let mut text = String::new();
        let mut add = |color, content: String| add_line!(text, "{}", style.paint(color, &sanitize_line(&content)));
        for changed in &self.objects {
            let sign = if changed.is_new { "+" } else { "~" };
            add(TextColor::Bold, format!("{sign} {}", changed.object));
            for field in &changed.fields {
                if let Some(old) = &field.old {
                    add(TextColor::Red, format!("  - {}: {old}", field.path));
                }
                add(TextColor::Green, format!("  + {}: {}", field.path, field.new));
            }
        }
        text
    }

    fn object_names(&self) -> Vec<String> {
        self.objects
            .iter()
            .map(|changed| changed.object.to_lowercase())
            .collect()
    }
}
