//! Applies manifests without kubectl, whose discovery of all kinds on each run is a sixth of the API server's work.
//! Tests of what users see run kubectl itself.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use kube::api::{DynamicObject, ObjectMeta, Patch, PatchParams, PostParams, ValidationDirective};
use kube::core::GroupVersionKind;
use kube::discovery::{ApiCapabilities, ApiResource, Scope, pinned_kind};
use kube::{Api, Client, ResourceExt};
use serde_json::Value;

use crate::wait::wait_until;

const FIELD_MANAGER: &str = "lab";

/// Annotation of a definition: the hash of the manifest that was applied.
const MANIFEST_HASH_ANNOTATION: &str = "lab.example.org/manifest";

/// How long a definition that was just applied takes until its kind is served, at most.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Applies manifests in order, and returns the objects' names, one per line. Unknown fields are rejected.
pub(crate) async fn apply_manifests(client: &Client, manifests: &str) -> Result<String> {
    // Tests may pass any number of manifests.
    let options = serde_saphyr::options! { budget: None };
    let documents: Vec<Value> =
        serde_saphyr::from_multiple_with_options(manifests, options).context("reading manifests")?;

    let mut kinds = HashMap::new();
    let mut applied_names = String::new();
    for document in documents.into_iter().filter(|document| !document.is_null()) {
        let object: DynamicObject = serde_json::from_value(document)?;
        let types = object.types.clone().context("an object without a kind")?;
        let gvk = GroupVersionKind::try_from(&types)?;
        if !kinds.contains_key(&gvk) {
            kinds.insert(gvk.clone(), discover_kind(client, &gvk).await?);
        }

        let (kind, capabilities) = kinds.get(&gvk).context("a kind that was just found")?;
        let api: Api<DynamicObject> = match (&capabilities.scope, object.namespace()) {
            (Scope::Cluster, _) => Api::all_with(client.clone(), kind),
            (Scope::Namespaced, None) => Api::namespaced_with(client.clone(), "default", kind),
            (Scope::Namespaced, Some(namespace)) => Api::namespaced_with(client.clone(), &namespace, kind),
        };

        let name = apply_object(&api, object).await?;
        let _ = writeln!(applied_names, "{}/{name}", kind.plural);
    }
    Ok(applied_names)
}

async fn apply_object(api: &Api<DynamicObject>, mut object: DynamicObject) -> Result<String> {
    let Some(name) = object.metadata.name.clone() else {
        let params = PostParams {
            field_manager: Some(FIELD_MANAGER.into()),
            ..PostParams::default()
        };
        return Ok(api.create(&params, &object).await?.name_any());
    };

    // The API server compiles all rules of a definition for each write, even if nothing changes.
    if object
        .types
        .as_ref()
        .is_some_and(|types| types.kind == "CustomResourceDefinition")
    {
        let mut hasher = DefaultHasher::new();
        serde_json::to_vec(&object)?.hash(&mut hasher);
        let hash = hasher.finish().to_string();
        let stored = api.get_metadata_opt(&name).await?;
        if stored.is_some_and(|stored| {
            is_unchanged(&stored.metadata) && stored.annotations().get(MANIFEST_HASH_ANNOTATION) == Some(&hash)
        }) {
            return Ok(name);
        }
        object
            .annotations_mut()
            .insert(MANIFEST_HASH_ANNOTATION.to_owned(), hash);
    }

    let params = PatchParams {
        field_validation: Some(ValidationDirective::Strict),
        ..PatchParams::apply(FIELD_MANAGER).force()
    };
    api.patch(&name, &params, &Patch::Apply(&object)).await?;
    Ok(name)
}

/// Whether a stored object is unchanged since [`apply_manifests`] created it.
pub(crate) fn is_unchanged_json(object: &[u8]) -> Result<bool> {
    let DynamicObject { metadata, .. } = serde_json::from_slice(object)?;
    Ok(is_unchanged(&metadata))
}

fn is_unchanged(metadata: &ObjectMeta) -> bool {
    let has_only_lab_manager = metadata
        .managed_fields
        .iter()
        .flatten()
        .all(|entry| entry.subresource.is_some() || entry.manager.as_deref() == Some(FIELD_MANAGER));
    has_only_lab_manager && metadata.generation == Some(1)
}

/// Resource and capabilities of a kind, once it is served.
async fn discover_kind(client: &Client, gvk: &GroupVersionKind) -> Result<(ApiResource, ApiCapabilities)> {
    wait_until(
        &format!("{} is served", gvk.kind),
        DISCOVERY_TIMEOUT,
        async || match pinned_kind(client, gvk).await {
            Ok(found) => Ok(Ok(found)),
            Err(error @ kube::Error::Discovery(_)) => bail!(error),
            Err(kube::Error::Api(status)) if status.code == 404 => bail!(status.message),
            Err(error) => Ok(Err(error)),
        },
    )
    .await?
    .with_context(|| format!("looking for {}", gvk.kind))
}
