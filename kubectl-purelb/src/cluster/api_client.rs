//! Connects to the API server, and lists objects.

use std::fmt::{self, Debug};

use anyhow::{Context, Result, anyhow, ensure};
use crds::parsed::Parsed;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::fmt::rfc2822;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams, PatchParams};
use kube::client::Body;
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;

use super::kubeconfig::{load_config, read_kubeconfig};
use crate::input::global_options::GlobalOptions;
use crate::output::render::describe_causes;

const PAGE_SIZE: u32 = 500;
const FORBIDDEN_ADVICE: &str = ". Only explain SERVICE and check -f work without reading all namespaces. Ask an \
    administrator for the role in kubectl-purelb/role.yaml (docs/kubectl.md#install)";

/// A type that the API server's objects are parsed into.
pub(crate) trait ApiObject: Clone + DeserializeOwned + Debug {}
impl<K: Clone + DeserializeOwned + Debug> ApiObject for K {}

/// Returns a client for the kubeconfig context's API server, and the context's namespace.
///
/// # Errors
/// If no kubeconfig can be read, or it lacks the context.
pub(crate) fn connect(options: &GlobalOptions) -> Result<(Client, String)> {
    let mut config = load_config(options.kubeconfig.as_deref(), options.context.as_deref())?;
    let auth = &mut config.auth_info;
    auth.impersonate = options.as_user.clone().or(auth.impersonate.take());
    if !options.as_group.is_empty() {
        ensure!(auth.impersonate.is_some(), "--as-group requires --as");
        auth.impersonate_groups = Some(options.as_group.clone());
    }
    let namespace = config.default_namespace.clone();
    let credential_plugin = config.auth_info.exec.as_ref().and_then(|exec| exec.command.clone());

    let client = daemon::connect(config).map_err(|error| match (error.downcast_ref(), credential_plugin) {
        (Some(kube::Error::Auth(_)), Some(command)) => error.context(format!("cannot log in with {command}")),
        _ => error,
    });
    Ok((client?, namespace))
}

/// Returns the name to display for the cluster, which is its kubeconfig context if it has one.
pub(crate) fn context_name(options: &GlobalOptions) -> String {
    let current = || read_kubeconfig(options.kubeconfig.as_deref()).ok()?.current_context;
    let chosen = options.context.clone().or_else(current);
    chosen.unwrap_or_else(|| "cluster".to_owned())
}

/// Builds the error for a failed list request that a command can't do without. `kinds` is a plural, such as `Services`.
pub(crate) fn listing_error(kinds: &str, error: &kube::Error) -> anyhow::Error {
    let message = format!("{kinds} cannot be read: {}", describe_causes(error));
    match error {
        kube::Error::Api(status) if status.code == 403 => anyhow!(ForbiddenListing(message)),
        _ => anyhow!(message),
    }
}

/// A list request that failed for lack of permissions.
#[derive(Debug)]
struct ForbiddenListing(String);

impl fmt::Display for ForbiddenListing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{FORBIDDEN_ADVICE}", self.0)
    }
}

/// Whether a [`listing_error`] is due to missing permissions.
pub(crate) fn is_forbidden_listing(error: &anyhow::Error) -> bool {
    error.is::<ForbiddenListing>()
}

/// Returns the current time according to the API server, or the local time if the response has no valid `Date`.
pub(crate) async fn server_time(client: &Client) -> Result<Timestamp> {
    let request = http::Request::get("/version").body(Body::empty())?;
    let response = client.send(request).await.context("the API server does not answer")?;
    let date = response.headers().get("date").and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| rfc2822::parse(date).ok());
    Ok(date.map_or_else(Timestamp::now, |date| date.timestamp()))
}

/// Gets an object if it exists. Fields that can't be parsed are left out.
pub(crate) async fn get_object<K: ApiObject>(api: Api<Parsed<K>>, name: &str) -> kube::Result<Option<K>> {
    Ok(api.get_opt(name).await?.map(|parsed| parsed.object))
}

/// Lists objects. Fields that can't be parsed are left out.
pub(crate) async fn list_objects<K: ApiObject>(api: Api<Parsed<K>>, params: &ListParams) -> kube::Result<Vec<K>> {
    let parsed = list_parsed(api, params).await?;
    Ok(parsed.into_iter().map(|parsed| parsed.object).collect())
}

/// Lists the objects of all namespaces in which `field` equals `value`.
pub(crate) async fn list_by_field<K>(client: &Client, field: &str, value: &str) -> kube::Result<Vec<K>>
where
    K: ApiObject + Resource<DynamicType = ()>,
{
    let params = ListParams::default().fields(&format!("{field}={value}"));
    list_objects(Api::all(client.clone()), &params).await
}

/// Lists objects page by page. Each object is parsed separately, so one invalid object doesn't fail the whole list.
pub(crate) async fn list_parsed<K: ApiObject>(
    api: Api<Parsed<K>>,
    params: &ListParams,
) -> kube::Result<Vec<Parsed<K>>> {
    let mut objects = Vec::new();
    let mut params = params.clone().limit(PAGE_SIZE);
    loop {
        let page = api.list(&params).await?;
        objects.extend(page.items);
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => params = params.continue_token(&token),
            None => return Ok(objects),
        }
    }
}

/// Lists the objects of a kind in the newest API version that is served, and returns them with that version. The list
/// is empty if the API server doesn't know the kind.
pub(crate) async fn list_newest_version(
    client: &Client,
    group: &str,
    versions: &[&str],
    kind: &str,
    selector: &str,
) -> kube::Result<(String, Vec<DynamicObject>)> {
    let params = ListParams::default().fields(selector);
    for version in versions {
        let kind = GroupVersionKind::gvk(group, version, kind);
        let resource = match kind.kind.as_str() {
            "BGPConfiguration" if group == "bgp.purelb.io" => ApiResource::from_gvk_with_plural(&kind, "configs"),
            _ => ApiResource::from_gvk(&kind),
        };
        match list_objects(Api::all_with(client.clone(), &resource), &params).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            found => return found.map(|found| (kind.api_version(), found)),
        }
    }
    Ok((String::new(), Vec::new()))
}

/// Returns patch parameters that name the plugin as the field manager.
pub(crate) fn patch_params() -> PatchParams {
    PatchParams {
        field_manager: Some("kubectl-purelb".to_owned()),
        ..PatchParams::default()
    }
}

/// Returns the object's key as `namespace/name`.
pub(crate) fn object_key(object: &impl ResourceExt) -> String {
    format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
}
