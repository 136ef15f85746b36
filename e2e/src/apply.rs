//! Applying manifests without a process: kubectl asks the API server for the descriptions of all kinds that there are, each time anew,
//! which is a sixth of what a lab's API server does. Tests of what users see run kubectl itself.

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

/// Name of the fields' manager for the API server.
const MANAGER: &str = "lab";

/// Annotation of a definition: the hash of the manifest that was applied.
const APPLIED: &str = "lab.example.org/manifest";

/// How long a definition that was just applied takes until its kind is served, at most.
const SERVED: Duration = Duration::from_secs(30);

/// Applies manifests, in their order, and returns what they name, a line each. What the API server does not know of is refused.
pub(crate) async fn apply(client: &Client, manifests: &str) -> Result<String> {
    // Tests write them: they may be as many as they like.
    let options = serde_saphyr::options! { budget: None };
    let documents: Vec<Value> =
        serde_saphyr::from_multiple_with_options(manifests, options).context("reading manifests")?;
    let mut kinds = HashMap::new();
    let mut named = String::new();
    for document in documents.into_iter().filter(|document| !document.is_null()) {
        let object: DynamicObject = serde_json::from_value(document)?;
        let types = object.types.clone().context("an object without a kind")?;
        let gvk = GroupVersionKind::try_from(&types)?;
        if !kinds.contains_key(&gvk) {
            kinds.insert(gvk.clone(), served(client, &gvk).await?);
        }
        let (kind, capabilities) = kinds.get(&gvk).context("a kind that was just found")?;
        let api: Api<DynamicObject> = match (&capabilities.scope, object.namespace()) {
            (Scope::Cluster, _) => Api::all_with(client.clone(), kind),
            (Scope::Namespaced, None) => Api::namespaced_with(client.clone(), "default", kind),
            (Scope::Namespaced, Some(namespace)) => Api::namespaced_with(client.clone(), &namespace, kind),
        };
        let name = write(&api, object).await?;
        let _ = writeln!(named, "{}/{name}", kind.plural);
    }
    Ok(named)
}

async fn write(api: &Api<DynamicObject>, mut object: DynamicObject) -> Result<String> {
    let Some(name) = object.metadata.name.clone() else {
        let how = PostParams {
            field_manager: Some(MANAGER.into()),
            ..PostParams::default()
        };
        return Ok(api.create(&how, &object).await?.name_any());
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
        if stored
            .is_some_and(|stored| is_unchanged(&stored.metadata) && stored.annotations().get(APPLIED) == Some(&hash))
        {
            return Ok(name);
        }
        object.annotations_mut().insert(APPLIED.to_owned(), hash);
    }
    let how = PatchParams {
        field_validation: Some(ValidationDirective::Strict),
        ..PatchParams::apply(MANAGER).force()
    };
    api.patch(&name, &how, &Patch::Apply(&object)).await?;
    Ok(name)
}

/// Whether an object, as the API server keeps it, is what [`apply`] made: nobody has changed it since.
pub(crate) fn is_as_applied(object: &[u8]) -> Result<bool> {
    let DynamicObject { metadata, .. } = serde_json::from_slice(object)?;
    Ok(is_unchanged(&metadata))
}

fn is_unchanged(metadata: &ObjectMeta) -> bool {
    let mut managers = metadata.managed_fields.iter().flatten();
    let is_ours = managers.all(|entry| entry.subresource.is_some() || entry.manager.as_deref() == Some(MANAGER));
    is_ours && metadata.generation == Some(1)
}

/// Resource and capabilities of a kind, once it is served.
async fn served(client: &Client, gvk: &GroupVersionKind) -> Result<(ApiResource, ApiCapabilities)> {
    wait_until(
        &format!("{} is served", gvk.kind),
        SERVED,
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
