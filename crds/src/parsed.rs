//! Parses each object in a list or watch response separately, so that one invalid object cannot fail the whole
//! response.
//!
//! The API server stores some values that the Rust types cannot represent. Examples are an oversized number that was
//! stored before the schema had a maximum, a timestamp on the last day of the year 9999, and a condition without a
//! timestamp. The parser omits the unparsable field, reports it as a [`ParseFault`], and keeps the rest of the object.
//! Services therefore keep their addresses and groups keep their pools, even in a process that has just started.
//!
//! kube decodes a response as UTF-8 before any object is parsed, so each client also needs [`with_text_repair`].

mod json_copy;
mod text_repair;

use std::borrow::Cow;
use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_path_to_error::Segment;

use self::json_copy::{PathSegment, copy_without};
pub use self::text_repair::with_text_repair;
use crate::event::truncate;

/// Limits the total number of bytes parsed for one object. The whole object is parsed again each time a field is
/// omitted. Once this budget is used up, the parser omits whole top-level sections such as `status` instead of single
/// fields.
const REPAIR_BUDGET_BYTES: usize = 4 << 20;
/// Maximum number of individual fields omitted from one object.
const MAX_OMITTED_FIELDS: usize = 256;
/// Maximum number of top-level sections, such as `status`, omitted from one object.
const MAX_OMITTED_PARTS: usize = 4;
/// Maximum length of a [`ParseFault`]'s field path, and also of its cause. Both can contain user-supplied text.
const MAX_FAULT_TEXT_BYTES: usize = 200;
/// The annotation in which [`Parsed::into_marked`] records a parse error. The key can't collide with a real annotation,
/// because the API server rejects keys that contain a space.
const SPEC_FAULT_ANNOTATION: &str = "spec fault";

/// An object of type `K` that was parsed leniently. Any field that `K` cannot represent is omitted, and so is
/// `metadata.managedFields`.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct Parsed<K> {
    /// The object, with the fields that could be parsed.
    pub object: K,
    /// Describes one field that couldn't be parsed, if there was any. This is the first error in the spec or, if the
    /// spec has no errors, the first error in the rest of the object.
    #[serde(skip)]
    pub fault: Option<ParseFault>,
}

/// A field that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ParseFault {
    /// Path of the field, such as `spec.routes[0].med`.
    field: String,
    /// The parser's message.
    cause: String,
    is_in_spec: bool,
}

impl ParseFault {
    fn new(error: &serde_path_to_error::Error<serde_json::Error>, is_in_spec: bool) -> Self {
        let message = error.inner().to_string();
        let (cause, _position) = message.rsplit_once(" at line ").unwrap_or((&message, ""));
        let field = match error.path().iter().next() {
            Some(_) => error.path().to_string(),
            None => "the object".to_owned(),
        };
        Self {
            field: truncate(&field, MAX_FAULT_TEXT_BYTES),
            cause: truncate(cause, MAX_FAULT_TEXT_BYTES),
            is_in_spec,
        }
    }
}

impl fmt::Display for ParseFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = if self.is_in_spec {
            "running components keep the last readable version, and restarted ones ignore the field"
        } else {
            "it is ignored"
        };
        write!(
            f,
            "{} cannot be read ({}). Correct the field. Until then, {effect}",
            self.field, self.cause
        )
    }
}

impl<K: Resource> Parsed<K> {
    /// Returns the object. If part of its spec couldn't be parsed, the error is recorded in an in-memory annotation,
    /// which [`spec_fault`] reads.
    pub fn into_marked(mut self) -> K {
        if let Some(fault) = self.fault.filter(|fault| fault.is_in_spec) {
            let annotations = self.object.annotations_mut();
            annotations.insert(SPEC_FAULT_ANNOTATION.to_owned(), fault.to_string());
        }
        self.object
    }
}

/// Returns the spec's parse error, if [`Parsed::into_marked`] recorded one in this metadata.
pub fn spec_fault(metadata: &ObjectMeta) -> Option<&str> {
    Some(metadata.annotations.as_ref()?.get(SPEC_FAULT_ANNOTATION)?.as_str())
}

/// Removes all annotations, except for a parse error that [`Parsed::into_marked`] has recorded.
pub fn clear_annotations(metadata: &mut ObjectMeta) {
    let mut annotations = metadata.annotations.take().unwrap_or_default();
    let mark = annotations.remove_entry(SPEC_FAULT_ANNOTATION);
    metadata.annotations = mark.map(|mark| [mark].into());
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for Parsed<K> {
    // Don't use kube's `DeserializeGuard`. It builds two value trees per object, and those trees take a hundred times
    // as much memory as the JSON text.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let managed_fields = ["metadata", "managedFields"].map(|key| PathSegment::Key(key.to_owned()));
        let mut repair = JsonRepairer::new(copy_without(deserializer, &managed_fields)?);
        loop {
            match serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_slice(&repair.json)) {
                Ok(object) => {
                    let fault = repair.fault;
                    return Ok(Self { object, fault });
                }
                Err(error) => repair.omit_field(error).map_err(D::Error::custom)?,
            }
        }
    }
}

/// Holds an object's JSON text, and removes unparsable fields from it one at a time.
struct JsonRepairer {
    json: Vec<u8>,
    fault: Option<ParseFault>,
    /// The remaining number of individual fields that may be omitted.
    fields_left: usize,
    /// The remaining number of whole top-level sections that may be omitted once `fields_left` is zero.
    parts_left: usize,
    /// Whether the object has been reduced to a [`BareObject`], so that nothing more can be removed.
    is_bare: bool,
}

impl JsonRepairer {
    fn new(json: Vec<u8>) -> Self {
        Self {
            fields_left: (REPAIR_BUDGET_BYTES / json.len().max(1)).clamp(1, MAX_OMITTED_FIELDS),
            parts_left: MAX_OMITTED_PARTS,
            json,
            fault: None,
            is_bare: false,
        }
    }

    /// Removes the field that caused `error`. If too many fields have been removed already, removes the field's whole
    /// top-level section instead. Fails if nothing is left to remove.
    fn omit_field(&mut self, error: serde_path_to_error::Error<serde_json::Error>) -> serde_json::Result<()> {
        if self.is_bare {
            return Err(error.into_inner());
        }

        let segments = error.path().iter().map_while(|segment| match segment {
            Segment::Map { key } => Some(PathSegment::Key(key.clone())),
            Segment::Seq { index } => Some(PathSegment::Index(*index)),
            Segment::Enum { .. } | Segment::Unknown => None,
        });
        let mut path: Vec<PathSegment> = segments.collect();
        if self.fields_left > 0 {
            self.fields_left -= 1;
        } else if self.parts_left > 0 {
            self.parts_left -= 1;
            path.truncate(1);
        } else {
            path.clear();
        }

        // `metadata` and `spec` are required, so neither can be removed as a whole. Fall back to a `BareObject`
        // instead.
        self.is_bare = match path.as_slice() {
            [] => true,
            [part] => part.is_key("metadata") || part.is_key("spec"),
            _ => false,
        };
        let is_in_spec = self.is_bare || path.first().is_some_and(|part| part.is_key("spec"));
        if self.fault.as_ref().is_none_or(|first| is_in_spec && !first.is_in_spec) {
            self.fault = Some(ParseFault::new(&error, is_in_spec));
        }

        self.json = if self.is_bare {
            serde_json::to_vec(&serde_json::from_slice::<BareObject>(&self.json)?)?
        } else {
            copy_without(&mut serde_json::Deserializer::from_slice(&self.json), &path)?
        };
        Ok(())
    }
}

/// The last resort for an object that can't be parsed. It keeps only the metadata that identifies the object, and has
/// an empty spec.
#[derive(Deserialize, Serialize)]
struct BareObject {
    metadata: BareMetadata,
    #[serde(skip_deserializing)]
    spec: serde_json::Map<String, serde_json::Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct BareMetadata {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
}

impl<K: Resource> Resource for Parsed<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic_type)
    }

    fn group(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::group(dynamic_type)
    }

    fn version(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::version(dynamic_type)
    }

    fn api_version(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::api_version(dynamic_type)
    }

    fn plural(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic_type)
    }

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        self.object.meta()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.object.meta_mut()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{LBNodeAgent, ServiceGroup, SlimService};

    /// A time that the API server accepts but `Timestamp` cannot represent.
    const OUT_OF_RANGE_TIME: &str = "9999-12-31T23:59:59Z";

    fn parse<K: DeserializeOwned>(object: &Value) -> Parsed<K> {
        serde_json::from_str(&object.to_string()).unwrap()
    }

    #[test]
    fn unreadable_number_is_left_out_and_named() {
        let routes = json!([{"neighbors": ["backup"], "med": 1_u64 << 32, "localPreference": 1_u64 << 40}, {"med": 7}]);
        let group: Parsed<ServiceGroup> = parse(&json!({"metadata": {"name": "a"}, "spec": {"routes": routes}}));

        let spec = serde_json::to_value(&group.object.spec).unwrap();
        assert_eq!(spec, json!({"routes": [{"neighbors": ["backup"]}, {"med": 7}]}));
        let marked = group.into_marked();
        let fault = spec_fault(&marked.metadata).unwrap();
        assert!(
            fault.starts_with("spec.routes[0].") && fault.contains("expected u32)"),
            "{fault}"
        );
    }

    #[test]
    fn unreadable_condition_leaves_address_and_other_conditions() {
        let condition = |type_: &str, time: Value| {
            json!({
                "type": type_, "status": "True", "reason": "R", "message": "", "lastTransitionTime": time,
            })
        };
        let conditions = [
            condition("late", json!(OUT_OF_RANGE_TIME)),
            condition("ours", json!("2026-01-01T00:00:00Z")),
            condition("timeless", Value::Null),
        ];
        let service: Parsed<SlimService> = parse(&json!({
            "metadata": {"name": "web"}, "spec": {"type": "LoadBalancer"},
            "status": {"conditions": conditions, "loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}},
        }));

        assert_eq!(
            service.fault.as_ref().unwrap().field,
            "status.conditions[0].lastTransitionTime"
        );
        let SlimService(service) = service.into_marked();
        assert_eq!(spec_fault(&service.metadata), None);
        assert_eq!(crate::service::ingress(&service).len(), 1);
        assert!(crate::record::condition(&service, "ours").is_some());
    }

    #[test]
    fn managed_fields_are_never_parsed() {
        let deep = format!("{}{{}}{}", r#"{"f:a":"#.repeat(1_000), "}".repeat(1_000));
        let entry = format!(r#"{{"time": "{OUT_OF_RANGE_TIME}", "fieldsV1": {deep}}}"#);
        let text = format!(r#"{{"metadata": {{"name": "a", "managedFields": [{entry}]}}, "spec": {{"order": 1}}}}"#);
        let group: Parsed<ServiceGroup> = serde_json::from_str(&text).unwrap();
        assert_eq!((group.fault, group.object.spec.order), (None, Some(1)));
    }

    #[test]
    fn too_many_faults_drop_only_their_section() {
        let status = json!({"interfaces": vec![1; 10 * MAX_OMITTED_FIELDS]});
        let object = json!({"metadata": {"name": "a"}, "spec": {"ignoreExcludeLabel": true}, "status": status});
        let agent = parse::<LBNodeAgent>(&object).into_marked();
        assert_eq!((agent.spec.ignore_exclude_label, agent.status), (Some(true), None));
    }

    #[test]
    fn object_without_readable_spec_keeps_its_name() {
        for object in [
            json!({"metadata": {"name": "a"}}),
            json!({"metadata": {"name": "a"}, "spec": 5}),
        ] {
            let group = parse::<ServiceGroup>(&object).into_marked();
            assert_eq!(group.name_any(), "a");
            assert!(spec_fault(&group.metadata).is_some(), "{object}");
        }
    }
}
