//! Creates the objects that an installation needs but its manifest can't contain: the gossip key and the default
//! LBNodeAgent.
//!
//! `kubectl apply` can't create an object whose CRD is in the same file, and a manifest can't contain a random key. The
//! allocator creates both objects if they are missing, so that a single apply is enough.
//!
//! The allocator serves Services in the meantime. A quota, a policy or a webhook can refuse to create an object even if
//! it exists, so a refusal must not stop the allocator.

use std::collections::BTreeMap;

use crds::{LBNodeAgent, Parsed};
use daemon::{ApiError, Backoff};
use futures::future::OptionFuture;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, ListParams, ObjectList, ObjectMeta, PostParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::sleep;

const GOSSIP_SECRET_NAME: &str = "purelb-memberlist";
/// The Secret entry that holds the gossip key. The key is 32 printable characters, so that it can be passed in an
/// environment variable.
const GOSSIP_SECRET_KEY: &str = "secretkey";

/// Creates the missing objects in the background, and retries until they exist. `client` must not retry by itself.
///
/// # Errors
/// Fails if the system has no random numbers.
pub fn spawn_creation(client: Client, namespace: String, with_lbnodeagent: bool) -> anyhow::Result<()> {
    let key = random_key()?;
    tokio::spawn(async move {
        let secret = retry_until_done(
            "cannot create the Secret purelb-memberlist, will try again. The agents cannot start without it. If it \
             already exists, nothing is affected",
            || ensure_gossip_secret(&client, &namespace, &key),
        );
        let lbnodeagent = with_lbnodeagent.then(|| {
            retry_until_done("cannot create the default LBNodeAgent, will try again", || {
                ensure_default_lbnodeagent(&client, &namespace)
            })
        });
        tokio::join!(secret, OptionFuture::from(lbnodeagent));
    });
    Ok(())
}

/// Logs `warning` once for each cause of failure.
async fn retry_until_done<F: Future<Output = Result<(), ApiError>>>(warning: &str, attempt: impl Fn() -> F) {
    let mut backoff = Backoff::default();
    while let Err(error) = attempt().await {
        let retry = backoff.record_failure(&error);
        if retry.is_new_cause {
            tracing::warn!(%error, "{warning}");
        }
        sleep(retry.delay).await;
    }
}

/// Creates an object, and returns false if it already existed.
async fn create_if_missing(client: &Client, requests: &Request, object: &impl Serialize) -> Result<bool, ApiError> {
    let request = requests.create(&PostParams::default(), serde_json::to_vec(object).unwrap_or_default());
    match daemon::send_request::<IgnoredAny>(client, request).await {
        // A 409 usually means that the object exists, but a concurrent update of the namespace's resource quota causes
        // one too.
        Err(ApiError::Rejected { code: 409, message, .. }) if !message.contains("resourcequotas") => Ok(false),
        result => result.map(|_| true),
    }
}

/// Creates the Secret with the gossip key if it is missing. The allocator has no permission to read Secrets, so it
/// always tries to create it, and ignores `AlreadyExists`.
async fn ensure_gossip_secret(client: &Client, namespace: &str, key: &str) -> Result<(), ApiError> {
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(GOSSIP_SECRET_NAME.into()),
            ..ObjectMeta::default()
        },
        string_data: Some(BTreeMap::from([(GOSSIP_SECRET_KEY.to_owned(), key.to_owned())])),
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
async fn ensure_default_lbnodeagent(client: &Client, namespace: &str) -> Result<(), ApiError> {
    let requests = Request::new(LBNodeAgent::url_path(&(), Some(namespace)));
    let list = requests.list(&ListParams::default());
    let agents: ObjectList<Parsed<LBNodeAgent>> = daemon::send_request(client, list).await?;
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
