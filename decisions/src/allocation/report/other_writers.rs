//! Builds the warning event that is emitted when another client keeps reverting the allocator's changes to a Service.
//!
//! The API server doesn't record who removes a field. The event therefore lists the likely culprits: another load
//! balancer, the controller that owns the Service, and the Service's other field managers.

use std::cmp::Reverse;

use crds::event::{ALLOCATOR, Notice, Reason, truncate};
use crds::slim_service::parse_truncated;
use serde::Deserialize;

use crate::allocation::message_parts::join_all;
use crate::allocation::service_status::other_balancers::OtherBalancer;
use crate::lists::unique;

/// These three limits are needed because users control how many owners and field managers a Service has, and how long
/// their names are.
const MAX_NAME_BYTES: usize = 64;
const MAX_READ_ENTRIES: usize = 64;
const MAX_NAMED_MANAGERS: usize = 4;

/// The part of a Service that another client reverts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UndonePart {
    Annotations,
    Status,
    Finalizers,
}

/// The metadata that shows which other clients write to a Service.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct OtherWriters {
    metadata: WriterMetadata,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WriterMetadata {
    #[serde(deserialize_with = "parse_truncated::<_, _, MAX_READ_ENTRIES>")]
    managed_fields: Option<Vec<FieldManager>>,
    #[serde(deserialize_with = "parse_truncated::<_, _, MAX_READ_ENTRIES>")]
    owner_references: Option<Vec<OwnerObject>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct FieldManager {
    manager: String,
    /// When the manager last changed the Service. The timestamp is in UTC, so it can be sorted as a string.
    time: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct OwnerObject {
    kind: String,
    name: String,
    controller: Option<bool>,
}

impl OtherWriters {
    /// `balancer` is named only for the status, because other load balancers leave the other parts alone.
    pub fn to_event(&self, part: UndonePart, balancer: Option<&OtherBalancer>) -> Notice {
        let suspect = match balancer {
            Some(OtherBalancer { name, .. }) if part == UndonePart::Status => format!(
                "If {name} is still running, it is the likely cause, because it clears addresses that it didn't \
                 assign: remove it, or restore its pools. "
            ),
            _ => String::new(),
        };
        let (part, effect) = match part {
            UndonePart::Annotations => (
                "annotations of purelb.io",
                "The Service keeps its addresses, but backups will lack them: request a static IP to keep it after a \
                 restore",
            ),
            UndonePart::Status => ("status", "Between repairs, the Service can be unreachable"),
            UndonePart::Finalizers => (
                "finalizers of ipam.purelb.io",
                "Without them, the provider may keep the address of a deleted Service",
            ),
        };
        let message = format!(
            "Another client keeps reverting the {part} of this Service, so the allocator restores them at most once a \
             minute. {effect}. {suspect}{}Configure that client to leave the {part} alone. If it is none of these, look \
             for a mutating webhook, or in the audit log",
            self.describe()
        );
        Notice::warning(Reason::WriteUndone, message)
    }

    /// Describes the Service's owner and field managers. Each sentence ends with a space.
    fn describe(&self) -> String {
        let quote = |name: &str| format!("\"{}\"", truncate(name, MAX_NAME_BYTES).replace('"', "'"));
        let owner = self
            .metadata
            .owner_references
            .iter()
            .flatten()
            .min_by_key(|owner| owner.controller != Some(true));
        let owner = owner.map(|owner| quote(&format!("{} {}", owner.kind, owner.name)));

        let mut managers: Vec<&FieldManager> = self.metadata.managed_fields.iter().flatten().collect();
        managers.retain(|entry| entry.manager != ALLOCATOR);
        managers.sort_by_key(|entry| Reverse(&entry.time));
        let names = unique(managers.iter().map(|entry| quote(&entry.manager)));
        let names = join_all(names.iter().take(MAX_NAMED_MANAGERS), ", ");

        let owner = owner.map(|owner| format!("The Service belongs to {owner}. "));
        let managers = (!names.is_empty()).then(|| format!("Its other writers are {names}, the latest first. "));
        join_all(owner.into_iter().chain(managers), "")
    }
}

#[cfg(test)]
mod tests {
    use crds::event::MAX_MESSAGE_BYTES;
    use serde_json::{Value, json};

    use super::*;

    fn message_for(metadata: &Value) -> String {
        let writers: OtherWriters = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        writers.to_event(UndonePart::Annotations, None).message
    }

    #[test]
    fn event_names_controller_and_latest_manager_first() {
        let message = message_for(&json!({
            "ownerReferences": [{"kind": "Team", "name": "a"}, {"kind": "Gateway", "name": "web", "controller": true}],
            "managedFields": [
                {"manager": "helm", "time": "2026-01-01T00:00:00Z", "fieldsV1": {"f:spec": {}}},
                {"manager": ALLOCATOR, "time": "2026-01-03T00:00:00Z"},
                {"manager": "operator", "time": "2026-01-02T00:00:00Z"},
                {"manager": "operator"},
            ],
        }));
        let expected = r#"belongs to "Gateway web". Its other writers are "operator", "helm", the latest first."#;
        assert!(message.contains(expected), "{message}");
    }

    #[test]
    fn event_about_annotations_warns_of_incomplete_backups() {
        let message = message_for(&json!({}));
        assert!(message.contains("backups will lack them"), "{message}");
    }

    #[test]
    fn names_are_limited_and_stay_text() {
        let name = |number: usize| format!("{number}\"\n\u{1b}[2J{}", "é".repeat(500));
        let managers: Vec<Value> = (0..500).map(|number| json!({"manager": name(number)})).collect();
        let message = message_for(&json!({"managedFields": managers, "ownerReferences": [{"kind": name(0)}]}));

        assert!(message.len() <= MAX_MESSAGE_BYTES, "{}", message.len());
        assert!(!message.contains(char::is_control), "{message}");
        assert_eq!(message.matches('"').count(), 2 * (1 + MAX_NAMED_MANAGERS), "{message}");
    }
}
