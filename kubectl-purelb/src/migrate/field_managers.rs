//! Gives the fields that a class change has touched back to their managers.
//!
//! A patch transfers the ownership of each changed field to the plugin. If the plugin kept it, Helm 4 and other users
//! of server-side apply would get a conflict when they change the field, and couldn't remove it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use serde_json::Value;

use crate::cluster::api_client::patch_params;

/// The `managedFields` that a Service should have after its type was changed and restored. Other managers get their
/// entries from `before` back. The plugin gives up the `restored` fields, each named by its parent's path and its name.
pub(super) fn restore_managers(
    before: &[ManagedFieldsEntry],
    mut current: Vec<ManagedFieldsEntry>,
    restored: &[(&str, &str)],
) -> Vec<ManagedFieldsEntry> {
    let plugin = patch_params().field_manager;
    let is_for_spec = |entry: &ManagedFieldsEntry| entry.subresource.as_deref().unwrap_or_default().is_empty();

    for old in before.iter().filter(|old| is_for_spec(old) && old.manager != plugin) {
        current.retain(|new| !(is_for_spec(new) && new.manager == old.manager && new.operation == old.operation));
        current.push(old.clone());
    }

    let own = current.iter_mut().filter(|entry| entry.manager == plugin);
    for fields in own.filter_map(|entry| entry.fields_v1.as_mut()) {
        for (parent, name) in restored {
            if let Some(siblings) = fields.0.pointer_mut(parent).and_then(Value::as_object_mut) {
                siblings.remove(&format!("f:{name}"));
            }
        }
    }
    current
}
