//! `import`: what other load balancers were told, as objects of ours, and what is left to do by hand.

use std::collections::BTreeMap;

use crds::event::line;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::import::{Annotated, Import, Remark};
use crate::render::{Colour, Ink, Report, add_line, annotate_command, comment, count, document, to_yaml};

/// Objects in YAML, with remarks.
#[derive(Debug, Serialize)]
pub struct Imported {
    /// Whole objects, for `kubectl apply`. Services are never among them: see [`annotate_command`].
    items: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    services: Vec<Annotated>,
    #[serde(skip_serializing_if = "Option::is_none")]
    values: Option<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remarks: Vec<Remark>,
}

/// Builds the report of an import.
pub fn imported(import: &Import) -> Imported {
    let groups = import.groups.iter().map(|group| json!(group));
    let agents = import.agents.iter().map(|agent| json!(agent));
    Imported {
        items: groups.chain(agents).collect(),
        services: import.services.clone(),
        values: import.values.clone(),
        remarks: import.remarks.clone(),
    }
}

impl Imported {
    /// Steps that the user has to take by hand.
    pub fn remarks(&self) -> &[Remark] {
        &self.remarks
    }

    /// BGP sessions as a file of values for the chart; `None` where there is none.
    pub fn values(&self) -> Option<String> {
        to_yaml(self.values.as_ref()?).ok()
    }

    /// A shell script that annotates the Services.
    pub fn commands(&self) -> String {
        let mut text = String::new();
        for service in &self.services {
            let command = annotate_command(service.namespace.as_deref(), &service.name, &service.annotations);
            add_line!(text, "{command}");
        }
        text
    }

    /// How to take the Services over; `None` if there is none.
    pub fn services_hint(&self) -> Option<String> {
        (!self.services.is_empty()).then(|| {
            format!(
                "Applying the objects takes no Service over. For {}, run kubectl purelb move, or the output of import --commands",
                count(self.services.len(), "Service")
            )
        })
    }

    /// Whether nothing was found.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty() && self.services.is_empty() && self.remarks.is_empty()
    }

    /// The objects, and the changed parts of the Services.
    fn changes(&self) -> impl Iterator<Item = Value> {
        let services = self.services.iter();
        let services = services.map(|service| json!({"kind": "Service", "metadata": service}));
        self.items.iter().cloned().chain(services)
    }
}

impl Report for Imported {
    const KIND: &'static str = "List";
    const VERSION: u32 = 2;

    fn text(&self, _: Ink) -> String {
        let mut text =
            String::from("# Apply with: kubectl apply --server-side --field-manager purelb-import -f FILE\n");
        text.extend(self.remarks.iter().map(comment));

        if let Some(values) = self.values() {
            text.push_str("# Values of the chart, which --values prints alone:\n");
            text.extend(values.lines().map(|line| comment(&format!("  {line}"))));
        }
        if let Some(hint) = self.services_hint() {
            text.push_str(&comment(&format!("{hint}:")));
            text.extend(self.commands().lines().map(|line| comment(&format!("  {line}"))));
        }

        text.extend(self.items.iter().filter_map(|item| document(item).ok()));
        text
    }

    fn names(&self) -> Vec<String> {
        self.changes().map(|item| id(&item).to_lowercase()).collect()
    }
}

fn id(item: &Value) -> String {
    let part = |at: &str| item.pointer(at).and_then(Value::as_str).unwrap_or_default();
    format!(
        "{}/{}/{}",
        part("/kind"),
        part("/metadata/namespace"),
        part("/metadata/name")
    )
}

/// Changes that an import would make.
#[derive(Debug, Serialize)]
pub struct Difference {
    objects: Vec<Changed>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remarks: Vec<Remark>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Changed {
    object: String,
    /// The object does not exist yet.
    is_new: bool,
    fields: Vec<ChangedField>,
}

#[derive(Debug, Serialize)]
struct ChangedField {
    path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    was: Option<String>,
    is: String,
}

/// Compares with what is there.
pub fn difference(imported: &Imported, there: &[Value]) -> Difference {
    let known: BTreeMap<String, &Value> = there.iter().map(|object| (id(object), object)).collect();
    let changed = imported.changes().filter_map(|item| {
        let object = id(&item);
        let was = known.get(&object).copied();
        let mut fields = Vec::new();
        for part in ["metadata", "spec"] {
            let before = was.and_then(|was| was.get(part));
            if let Some(is) = item.get(part) {
                walk(part, is, before, &mut fields);
            }
        }
        if was.is_none() {
            fields.retain(|field| !["metadata.name", "metadata.namespace"].contains(&field.path.as_str()));
        }
        (was.is_none() || !fields.is_empty()).then_some(Changed {
            object,
            is_new: was.is_none(),
            fields,
        })
    });
    Difference {
        objects: changed.collect(),
        remarks: imported.remarks.clone(),
    }
}

fn walk(path: &str, is: &Value, was: Option<&Value>, fields: &mut Vec<ChangedField>) {
    let empty = Map::new();
    match is {
        Value::Object(entries) => {
            let before = was.and_then(Value::as_object).unwrap_or(&empty);
            for (key, value) in entries {
                let path = if key.contains(['.', '/']) {
                    format!("{path}[{key}]")
                } else {
                    format!("{path}.{key}")
                };
                walk(&path, value, before.get(key), fields);
            }
        }
        Value::Null => {}
        is if Some(is) != was => fields.push(ChangedField {
            path: path.to_owned(),
            was: was.filter(|was| !was.is_null()).map(ToString::to_string),
            is: is.to_string(),
        }),
        _ => {}
    }
}

impl Difference {
    /// Steps that the user has to take by hand.
    pub fn remarks(&self) -> &[Remark] {
        &self.remarks
    }
}

impl Report for Difference {
    const KIND: &'static str = "Difference";

    fn text(&self, ink: Ink) -> String {
        let mut text = String::new();
        for changed in &self.objects {
            let sign = if changed.is_new { "+" } else { "~" };
            add_line!(
                text,
                "{}",
                ink.paint(Colour::Bold, &line(&format!("{sign} {}", changed.object)))
            );
            for field in &changed.fields {
                if let Some(was) = &field.was {
                    add_line!(
                        text,
                        "{}",
                        ink.paint(Colour::Red, &line(&format!("  - {}: {was}", field.path)))
                    );
                }
                add_line!(
                    text,
                    "{}",
                    ink.paint(Colour::Green, &line(&format!("  + {}: {}", field.path, field.is)))
                );
            }
        }
        if text.is_empty() {
            "no difference\n".clone_into(&mut text);
        }
        text
    }

    fn names(&self) -> Vec<String> {
        self.objects
            .iter()
            .map(|changed| changed.object.to_lowercase())
            .collect()
    }
}
