//! Creates the objects that an installation needs but its manifest can't contain: the gossip key and the default
//! LBNodeAgent.
//!
//! `kubectl apply` can't create an object whose CRD is in the same file, and a manifest can't contain a random key. The
//! allocator creates both objects if they are missing, so that a single apply is enough.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use crds::{LBNodeAgent, Parsed};
use daemon::{ApiError, Backoff};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, ListParams, ObjectList, ObjectMeta, PostParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::{Instant, sleep};

const GOSSIP_SECRET_NAME: &str = "purelb-memberlist";
/// The Secret entry that holds the gossip key. The key is 32 printable characters, so that it can be passed in an
/// environment variable.
const GOSSIP_SECRET_KEY: &str = "secretkey";
/// The maximum delay between attempts, unless `Retry-After` asks for more. It is short because new Services are
/// waiting, and a few allocators put little load on the server.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long to keep retrying rejected requests after an API server outage. A starting API server may not have loaded
/// its RBAC roles and CRDs yet.
const SERVER_STARTUP_TIME: Duration = Duration::from_secs(10);

/// Creates the missing objects, retrying for as long as the API server is unavailable. `client` must not retry by
/// itself.
///
/// # Errors
/// Fails if the API server rejects a request, for example because a permission is missing.
pub async fn ensure_objects(client: &Client, namespace: &str, with_lbnodeagent: bool) -> anyhow::Result<()> {
    ensure_gossip_secret(client, namespace)
        .await
        .context("creating the gossip key")?;
    if with_lbnodeagent {
        ensure_default_lbnodeagent(client, namespace)
            .await
            .context("creating the default LBNodeAgent")?;
    }
    Ok(())
}

async fn retry_while_unavailable<T>(send: impl AsyncFn() -> Result<T, ApiError>) -> Result<T, ApiError> {
    let mut backoff = Backoff::default();
    let mut rejected_since = None;
    loop {
        let error = match send().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };

        // Retry after a 500 too. After a cold boot, it can come from a webhook whose Pod isn't running yet.
        if matches!(error.code(), None | Some(408 | 409 | 429 | 500..)) {
            rejected_since = None;
        } else if !backoff.is_failing()
            || rejected_since.get_or_insert_with(Instant::now).elapsed() > SERVER_STARTUP_TIME
        {
            return Err(error);
        }

        let retry = backoff.record_failure(&error);
        if retry.is_new_cause {
            tracing::warn!(%error, "waiting for the API server");
        }
        let max_delay = MAX_RETRY_DELAY.max(error.retry_after().unwrap_or_default());
        sleep(retry.delay.min(max_delay)).await;
    }
}

/// Creates an object, and returns false if it already existed.
async fn create_if_missing(client: &Client, requests: &Request, object: &impl Serialize) -> anyhow::Result<bool> {
    let body = serde_json::to_vec(object)?;
    let create = async || {
        let request = requests.create(&PostParams::default(), body.clone());
        match daemon::send_request::<IgnoredAny>(client, request).await {
            // A 409 usually means that the object exists, but a concurrent update of the namespace's resource quota
            // causes one too.
            Err(ApiError::Rejected { code: 409, message, .. }) if !message.contains("resourcequotas") => Ok(false),
            result => result.map(|_| true),
        }
    };
    Ok(retry_while_unavailable(create).await?)
}

/// Creates the Secret with the gossip key if it is missing. The allocator has no permission to read Secrets, so it
/// always tries to create it, and ignores `AlreadyExists`.
async fn ensure_gossip_secret(client: &Client, namespace: &str) -> anyhow::Result<()> {
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(GOSSIP_SECRET_NAME.into()),
            ..ObjectMeta::default()
        },
        string_data: Some(BTreeMap::from([(GOSSIP_SECRET_KEY.to_owned(), random_key()?)])),
        ..Secret::default()
    };

    let requests = Request::new(Secret::url_path(&(), Some(namespace)));
    if create_if_missing(client, &requests, &secret).await? {
        tracing::info!(namespace, secret = GOSSIP_SECRET_NAME, "gossip key generated");
    }
    Ok(())
}

/// Generates 32 random letters and digits, which gives 190 bits of entropy.
fn random_key() -> anyhow::Result<String> {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

    let mut key = String::new();
    while key.len() < 32 {
        let mut byte = [0];
        getrandom::fill(&mut byte)?;
        // To avoid modulo bias, skip the bytes that are beyond the last full multiple of the alphabet's length.
        let [byte] = byte;
        if usize::from(byte) < 256 / ALPHABET.len() * ALPHABET.len()
            && let Some(letter) = ALPHABET.get(usize::from(byte) % ALPHABET.len())
        {
            key.push(char::from(*letter));
        }
    }
    Ok(key)
}

/// Creates the LBNodeAgent `default`, unless the namespace already has an LBNodeAgent. An LBNodeAgent that only
/// configures `bgp` doesn't count.
async fn ensure_default_lbnodeagent(client: &Client, namespace: &str) -> anyhow::Result<()> {
    let requests = Request::new(LBNodeAgent::url_path(&(), Some(namespace)));
    let list = async || daemon::send_request(client, requests.list(&ListParams::default())).await;
    let agents: ObjectList<Parsed<LBNodeAgent>> = retry_while_unavailable(list).await?;
    let mut specs = agents.items.iter().map(|agent| &agent.object.spec);
    if !specs.all(|spec| spec.bgp.is_some() && spec.local.is_none()) {
        return Ok(());
    }

    // Create it through the v1 API, so that it gets the default `localint` and `extlbint` fields that v1 users expect.
    let v1 = ApiResource {
        version: "v1".into(),
        api_version: format!("{}/v1", crds::API_GROUP),
        ..ApiResource::erase::<LBNodeAgent>(&())
    };
    let requests = Request::new(DynamicObject::url_path(&v1, Some(namespace)));
    let agent = DynamicObject::new("default", &v1).data(json!({"spec": {"local": {"localint": "default"}}}));

    if create_if_missing(client, &requests, &agent).await? {
        tracing::info!(namespace, lbnodeagent = "default", "default LBNodeAgent created");
    }
    Ok(())
}
