//! Schemas for the Kubernetes types that the CRDs embed. `k8s-openapi` can generate schemas, but only for all of its
//! hundreds of types at once. Compiling those would take longer than compiling this whole crate.

use schemars::{Schema, SchemaGenerator, json_schema};

pub(crate) fn time(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": "string", "format": "date-time"})
}

pub(crate) fn conditions(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "items": {
            "description": "One aspect of the object's current state.",
            "type": "object",
            "properties": {
                "type": {"description": "Name of the condition.", "type": "string"},
                "status": {"description": "Status of the condition: `True`, `False` or `Unknown`.", "type": "string"},
                "reason": {"description": "Reason as one word.", "type": "string"},
                "message": {"description": "Reason as a sentence.", "type": "string"},
                "lastTransitionTime": {
                    "description": "When `status` changed last.",
                    "type": "string",
                    "format": "date-time",
                },
                "observedGeneration": {
                    "description": "The `metadata.generation` that the condition refers to.",
                    "type": "integer",
                    "format": "int64",
                },
            },
            "required": ["lastTransitionTime", "message", "reason", "status", "type"],
        },
    })
}

pub(crate) fn label_selector(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "properties": {
            "matchLabels": {
                "description": "Required labels, each with its value.",
                "type": "object",
                "additionalProperties": {"type": "string"},
            },
            "matchExpressions": {
                "description": "Additional requirements that the labels must all meet.",
                "type": "array",
                "items": {
                    "type": "object",
                    "properties": {
                        "key": {"description": "Name of the label.", "type": "string"},
                        "operator": {"description": "`In`, `NotIn`, `Exists` or `DoesNotExist`.", "type": "string"},
                        "values": {
                            "description": "At least one value for `In` and `NotIn`. Must be empty for other \
                                operators.",
                            "type": "array",
                            "items": {"type": "string"},
                        },
                    },
                    "required": ["key", "operator"],
                },
            },
        },
    })
}
